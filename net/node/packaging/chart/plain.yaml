# The values of ../container/kubernetes.yaml, which ../container/write-manifest generates.
image:
  repository: registry.example/ringcache
existingSecret: ringcache
podAntiAffinityPreset: hard
clusterDomain: ""
