# A cache of 2 GiB on four machines: two groups of a primary and a replica. For Kubernetes 1.30 or later.
# It needs an image, a secret and a seccomp profile first: see docs/installing.md.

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
# Gives each pod a stable name. Pods must find each other before they are ready.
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
  # No pod is ready until all of --cluster run. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Longer than DNS caches a pod's former address (30 s in CoreDNS).
  minReadySeconds: 35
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
      # Required, because a node cannot see which pods share a machine when it chooses replicas.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: ringcache
      securityContext:
        runAsNonRoot: true
        fsGroup: 11211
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
            # The pods that form the cluster. Leave the list as it is when you add more.
            - "--cluster=ringcache-0.ringcache-nodes:12211,ringcache-1.ringcache-nodes:12211,\
              ringcache-2.ringcache-nodes:12211,ringcache-3.ringcache-nodes:12211"
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: memcached, containerPort: 11211 }
            - { name: replication, containerPort: 12211 }
            - { name: http, containerPort: 9150 }
          # --memory-limit and what comes on top of it (docs/memory.md). A CPU limit would add tail latency.
          resources:
            requests: { cpu: "2", memory: 1280Mi }
            limits: { memory: 1280Mi }
          # A new pod is ready when it has a full copy. Rolling updates and the budget wait for that.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          # Patient, because a restart empties the pod.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          # The pod first leaves the Service. At SIGTERM, a primary then hands its role to its replica.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: Localhost, localhostProfile: ringcache.json }
          volumeMounts:
            - { name: state, mountPath: /var/lib/ringcache }
            - { name: run, mountPath: /run/ringcached }
            - { name: secret, mountPath: /etc/ringcache, readOnly: true }
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        - name: secret
          secret: { secretName: ringcache, defaultMode: 0440 }
  # The node's votes, less than 1 MB. Records are only in memory.
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
