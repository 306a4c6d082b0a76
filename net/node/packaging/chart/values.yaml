# The manual is docs/kubernetes.md.

# cluster, or standalone for a single node.
architecture: cluster
# The number of pods: by default 4 in a cluster. Each record is on 1 + cluster.replicas of them.
replicaCount: null

image:
  # Required. No image is published: build one, and push it to your registry.
  repository: ""
  # By default the release of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets.
  pullSecrets: []

# Megabytes for records and their index in each pod (-m), or auto: what resources.limits.memory
# allows.
allocatedMemory: 1024
# The largest value, in megabytes (-I).
maxItemMemory: 1
compression:
  # Compress cold values in a full cache (--compress). Read docs/compression.md first.
  enabled: false
  # The prefixes of keys that are never compressed.
  except: []
# Connections of each pod (-c).
connectionLimit: 10000
# Workers of each pod (-t).
threads: 2
# Further flags of ringcached.
extraArgs: []
# By default a core for each worker, and the memory that allocatedMemory needs. A limit of the
# CPU adds tail latency.
resources: {}

cluster:
  # Copies of each record in addition to the first.
  replicas: 1
  # async, or semi-sync to lose no acknowledged write in a failover.
  replicationMode: async
  # Refuse writes while fewer replicas are in sync.
  minReplicas: 0
  # serve or stop while most voters do not answer.
  withoutMajority: serve
  # The clients' library, such as gomemcache, so that no command takes a hop. It can only be set at
  # the installation. Clients then list the first pods: see docs/client-hashing.md.
  clientHashing: ""
  # Further settings of docs/reference/settings.md, such as read-lag: 100ms, except warm-from. A
  # setting that you remove here keeps its value.
  settings: {}
  # Spread the pods over at least this number of zones, and keep each replica in another zone than
  # its primary. 0 ignores zones.
  zones: 0
  # Count the zones at the installation, which needs the right to list nodes.
  checkZones: true
  # Set this before Kubernetes 1.35 if pods get the label topology.kubernetes.io/zone of their node.
  hasZoneLabels: false

# A secret whose key "secret" all pods share. By default the chart creates one. Name your own if a
# tool renders the chart without access to the cluster, as Argo CD does.
existingSecret: ""

auth:
  # A secret whose key "users" has lines of user:password. Clients must then log in.
  usersSecret: ""
  # Log in with SASL in the binary protocol, instead of the text protocol.
  sasl: false
  # A secret whose key "password" opens the dashboard and /metrics, in place of the nodes' secret.
  pageSecret: ""

# Secrets with tls.crt, tls.key and ca.crt, as cert-manager writes them. Renewals need no restart.
tls:
  # Encrypts the connections of clients.
  secretName: ""
  requireClientCertificates: false
  # Encrypts the connections between pods.
  nodesSecretName: ""

# The volume of each pod: 4 MiB of votes, and the files of warmRestart and flash. Kubernetes cannot
# change it later without the steps in the manual.
persistence:
  enabled: true
  size: 1Gi
  storageClass: ""
  # Whether global.storageClass or global.defaultStorageClass is the default of that.
  useGlobalClass: true

# Keeps the records of a pod over restarts and crashes. The volume should be a fast disk with
# ext4 or XFS: on NFS and the like, a crash loses them.
warmRestart:
  enabled: false

# Moves evicted records to the volume, which should be a local SSD.
flash:
  enabled: false
  size: 10Gi

# A proxy on each machine, behind the Service NAME-proxy. It keeps copies of hot keys.
proxy:
  enabled: false
  allocatedMemory: 256
  threads: 1
  # A secret whose key "secret" is from `ringctl secret proxy`. By default that of the nodes.
  existingSecret: ""
  resources: {}
  nodeSelector: {}
  tolerations: []

bridge:
  enabled: false
  # The image of ringcache-bridge, which backups need too.
  image:
    repository: ""
    tag: ""
  # The pipelines of docs/bridge.md, as TOML. The chart sets state, http, and the variables
  # RINGCACHE_SERVER, RINGCACHE_NODES and RINGCACHE_SECRET_FILE.
  config: ""
  # A secret whose keys become variables, for passwords.
  envFromSecret: ""
  resources: {}

backup:
  enabled: false
  schedule: "0 3 * * *"
  # Either s3://BUCKET/PATH, or a PersistentVolumeClaim.
  url: ""
  existingClaim: ""
  # For a store other than Amazon S3.
  endpoint: ""
  # A secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  envFromSecret: ""
  # The number of complete backups to keep.
  keep: 7
  resources: {}

metrics:
  # Adds the annotations prometheus.io/* to the pods. They always serve /metrics on port 9150.
  enabled: false
  # These two need the Prometheus Operator.
  serviceMonitor:
    enabled: false
    labels: {}
    # Further fields of the endpoint, such as interval, basicAuth or tlsConfig.
    endpoint: {}
  prometheusRule:
    enabled: false
    labels: {}

service:
  type: ClusterIP
  ports:
    memcached: 11211
  annotations: {}

pdb:
  create: true

# hard allows one pod on each machine; soft only prefers that.
podAntiAffinityPreset: soft
# Replaces that preset.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# For all pods. The sections proxy, bridge and backup may have these two values as well.
podAnnotations: {}
podLabels: {}
# Any fields of a pod's securityContext. On OpenShift, the user and the groups are left out.
podSecurityContext:
  enabled: true
  fsGroup: 11211
# text or json.
logFormat: text
extraEnvVars: []
extraVolumes: []
extraVolumeMounts: []
# The default profile forbids io_uring, so the pods serve with epoll. For io_uring, install
# seccomp.json on each machine, and use { type: Localhost, localhostProfile: ringcache.json }.
seccompProfile:
  type: RuntimeDefault
# A stopping pod waits for others to take its records over. The last 120 s are for saving them.
terminationGracePeriodSeconds: 720
# The pause after each pod of an update. It outlasts the pod's former address in CoreDNS.
minReadySeconds: 35
# If it is empty, names end with .svc, which the search path of every pod completes.
clusterDomain: cluster.local
# The name of the pods and of the Service. It cannot be changed later.
fullnameOverride: ""
# Whether selectors also name the release. By default they do if another chart may use that name. It
# cannot be changed later either.
selectInstance: null
