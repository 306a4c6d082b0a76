# A cache of 2 GiB on four machines: two groups of a primary and a replica. For Kubernetes 1.30 or later.
# It needs an image and a secret first: see docs/kubernetes.md. write-manifest generates this file.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringcache
spec:
  maxUnavailable: 1
  # A pod that is not ready may have records, but its stop hook protects them.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {"app.kubernetes.io/name":"ringcache"}
---
# A stopping pod reads the size of the StatefulSet, to tell whether it is restarted or removed.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ringcache
---
# The number of pods that form a new cluster. It is not among the flags, where a change would restart all pods.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ringcache
data:
  cluster-size: "4"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ringcache
rules:
  - { apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [ringcache], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ringcache
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ringcache }
subjects:
  - { kind: ServiceAccount, name: ringcache }
---
# For clients. Any pod serves any key.
apiVersion: v1
kind: Service
metadata:
  name: ringcache
spec:
  type: ClusterIP
  selector: {"app.kubernetes.io/name":"ringcache"}
  ports:
    - { name: memcached, port: 11211, targetPort: 11211, appProtocol: tcp }
---
# One name for all pods, and a stable name for each. Pods must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: ringcache-nodes
  labels: {"app.kubernetes.io/name":"ringcache"}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {"app.kubernetes.io/name":"ringcache"}
  ports:
    - { name: replication, port: 12211, appProtocol: tcp }
    - { name: http, port: 9150 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringcache
  labels: {"app.kubernetes.io/name":"ringcache"}
spec:
  serviceName: ringcache-nodes
  replicas: 4
  # No pod of a new cluster is ready until all of them run.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  minReadySeconds: 35
  selector:
    matchLabels: {"app.kubernetes.io/name":"ringcache"}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ringcache
    spec:
      enableServiceLinks: false
      securityContext:
        fsGroup: 11211
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
      automountServiceAccountToken: true
      serviceAccountName: ringcache
      terminationGracePeriodSeconds: 720
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: {"app.kubernetes.io/name":"ringcache"} }
      # A replica can only be in another zone than its primary if no zone has more than half of the pods.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: {"app.kubernetes.io/name":"ringcache"} }
      containers:
        - name: ringcached
          image: registry.example/ringcache:0.7.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile:
              type: RuntimeDefault
          args:
            - --memory-limit=1024
            - --threads=2
            - --conn-limit=10000
            - --max-item-size=1m
            - --verbose
            - --http=[::]:9150
            - --replication-secret=/etc/secrets/ringcache/secret
            - --advertise=$(POD_NAME).ringcache-nodes.$(POD_NAMESPACE).svc:12211
            - --cluster=ringcache-nodes.$(POD_NAMESPACE).svc:12211
            - --cluster-size=$(CLUSTER_SIZE)
            - --machine=$(NODE_NAME)
            - --replicas=1
            - --replication-mode=async
            - --min-replicas=0
            - --without-majority=serve
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - name: CLUSTER_SIZE
              valueFrom:
                configMapKeyRef: { name: ringcache, key: cluster-size }
          ports:
            - { name: memcached, containerPort: 11211 }
            - { name: replication, containerPort: 12211 }
            - { name: http, containerPort: 9150 }
          resources:
            limits:
              memory: 1282Mi
            requests:
              cpu: "2"
              memory: 1282Mi
          # A new pod is ready when it has a full copy. Without the scope, all pods would leave the Service
          # while the keys of one group fail.
          readinessProbe:
            httpGet: { path: "/readyz?scope=node", port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          # A pod answers no probe while it loads a memory file.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 900
          # Patient, because the pod may lose its records. A blocked pod cannot hand them over.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              # Waits until other pods have the records, at every kind of stop.
              exec:
                command: [ringctl, cluster, leave, --stateful-set=ringcache, --timeout=600]
          volumeMounts:
            - { name: state, mountPath: /var/lib/ringcache }
            - { name: run, mountPath: /run/ringcached }
            - { name: secret-0, mountPath: /etc/secrets/ringcache, readOnly: true }
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        # A pod starts without its secret, so that its log names the missing file.
        - name: secret-0
          secret: { secretName: "ringcache", optional: true, defaultMode: 0440 }
  # Without records, old volumes would only make a new installation wait for the former voters.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Delete
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
