# Values for one cache of Loki, Mimir, Tempo or Thanos, whose clients connect directly. Helm prints
# the list for their `addresses`. See docs/client-hashing.md.

# Three primaries and their replicas.
replicaCount: 6
allocatedMemory: 4096
# Loki's results need the largest values.
maxItemMemory: 5
cluster:
  clientHashing: jump
  settings:
    # Below the clients' timeout, which is 200 ms in dskit.
    command-wait: 80ms
