# A cache of 2 GiB on four machines: two groups of a primary and a replica. For Kubernetes 1.30 or later.
# It needs an image and a secret first: see docs/installing.md.

# Clients connect to ringcache:11211. Any pod serves any key.
apiVersion: v1
kind: Service
metadata:
  name: ringcache
spec:
  selector:
    app.kubernetes.io/name: ringcache
  ports:
    - { name: memcached, port: 11211 }
---
# One name for all pods, and a stable name for each. Pods must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: ringcache-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ringcache
  ports:
    - { name: replication, port: 12211 }
    - { name: http, port: 9150 }
---
# Each record is on two pods, so only one may be missing.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringcache
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: ringcache
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringcache
spec:
  serviceName: ringcache-nodes
  replicas: 4
  # No pod is ready until --cluster-size of them run.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update would stop a pod while another one is down, and it ignores the budget.
  # Evict the pods instead: see docs/installing.md.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      app.kubernetes.io/name: ringcache
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ringcache
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      # The budget allows one missing pod, so no machine may have two.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: ringcache
      # A replica can only be in another zone than its primary if no zone has more than half of the pods.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ringcache
      securityContext:
        runAsNonRoot: true
        fsGroup: 11211
        # Otherwise each start opens all files to the group, and the node discards a memory file that others can read.
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: ringcached
          image: registry.example/ringcache:0.1.0
          args:
            - --memory-limit=1024
            - --threads=2
            - --conn-limit=10000
            - --verbose
            - --http=0.0.0.0:9150
            - --replicas=1
            - --replication-secret=/etc/ringcache/secret
            - --advertise=$(POD_NAME).ringcache-nodes:12211
            - --cluster=ringcache-nodes:12211
            # The pods that form the cluster. Leave it as it is when you add more.
            - --cluster-size=4
            - --machine=$(NODE_NAME)
            # Enable this if the machines have zones and Kubernetes is 1.35 or later. An empty zone is refused.
            # - --zone=$(ZONE)
            # Enable this to keep the records when all pods stop. The volume must be a local disk larger than
            # --memory-limit, and terminationGracePeriodSeconds must allow the time to write it.
            # - --memory-file=/var/lib/ringcache/memory
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - name: ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
          ports:
            - { name: memcached, containerPort: 11211 }
            - { name: replication, containerPort: 12211 }
            - { name: http, containerPort: 9150 }
          # --memory-limit and what comes on top of it (docs/operating.md). A CPU limit would add tail latency.
          resources:
            requests: { cpu: "2", memory: 1280Mi }
            limits: { memory: 1280Mi }
          # A new pod is ready when it has a full copy. The budget waits for that.
          # Without the scope, all pods would leave the Service while the keys of one group fail.
          readinessProbe:
            httpGet: { path: "/readyz?scope=node", port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          # A pod answers no probe while it loads a memory file.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 900
          # Patient, because the pod may lose its records.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          # The pod first leaves the Service. At the image's stop signal, a primary then hands its role to its replica.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            # The default profile forbids io_uring, so the pods serve with epoll. To save CPU, install seccomp.json
            # on each machine and use { type: Localhost, localhostProfile: ringcache.json }.
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: state, mountPath: /var/lib/ringcache }
            - { name: run, mountPath: /run/ringcached }
            - { name: secret, mountPath: /etc/ringcache, readOnly: true }
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        - name: secret
          secret: { secretName: ringcache, defaultMode: 0440 }
  # The node's votes, 4 MiB. Request 2Gi for --memory-file.
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
