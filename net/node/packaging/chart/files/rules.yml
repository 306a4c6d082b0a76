# Prometheus rules for Ringcache: add this file to `rule_files`. They expect one job for each cluster.
# Send the alerts with `severity: critical` to a pager, and the others to a ticket queue.
groups:
  - name: ringcache-outages
    interval: 15s
    rules:
      # The second term covers targets that have vanished from service discovery.
      - alert: RingcacheOutage
        expr: >-
          count by (job) (up and on (job, instance) max_over_time(ringcache_ready[1d])
          or max_over_time(ringcache_ready[1h]))
          unless on (job) ringcache_ready
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} answers."
          description: Read the log of one node. A wrong flag or file may keep all of them from starting.

  - name: ringcache-nodes
    rules:
      # memcached_exporter reports memcached_up 0 for a server that is down. A node cannot do that for
      # itself, so this rule keeps existing alerts working, for a day after the last scrape.
      - record: memcached_up
        expr: up == 0 and on (job, instance) max_over_time(ringcache_ready[1d])
        labels: { source: rule }
      - alert: RingcacheDown
        expr: >-
          memcached_up{source="rule"} == 0
          unless on (job, instance) max_over_time(ringcache_cluster_has_majority[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: Read its log, and start it again.
      # Other alerts are critical if a cluster cannot replace this node.
      - alert: RingcacheDown
        expr: >-
          memcached_up{source="rule"} == 0
          and on (job, instance) max_over_time(ringcache_cluster_has_majority[1d])
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: Read its log, and start it again.
      - alert: RingcacheFileSystemFull
        expr: ringcache_memory_unusable_bytes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use {{ $value | humanize1024 }}B of its -m."
          description: The file system of -e is full, or the address space. Enlarge it, or lower -m.
      - alert: RingcacheNotReady
        expr: ringcache_node_ready == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready."
          description: /readyz?scope=node names the reason.
      - alert: RingcacheSlow
        expr: >-
          histogram_quantile(0.99, rate(ringcache_command_duration_seconds_bucket{command="get"}[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} for the slowest 1 % of its reads."
          description: Look for a busy node or a hot key on the dashboard.
      - alert: RingcacheTooSmall
        expr: histogram_quantile(0.9, rate(ringcache_eviction_age_seconds_bucket[10m])) < 60
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts most records within a minute of their last use."
          description: If the hit ratio is too low, raise -m or add nodes.
      - alert: RingcacheOutOfMemory
        expr: increase(memcached_item_no_memory_total[2m]) > 0 and ringcache_ready
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of memory."
          description: Raise -m, or remove -M.
      - alert: RingcacheNearConnectionLimit
        expr: memcached_current_connections / memcached_max_connections > 0.9 and ringcache_ready
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the clients that it accepts."
          description: Raise -c, or find the client that leaks connections with `stats conns`.
      - alert: RingcacheCorruptedMemory
        expr: increase(ringcache_damaged_records_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found corrupted records."
          description: Test the machine's memory.
      - alert: RingcacheCertificateExpires
        expr: ringcache_certificate_left_seconds < clamp_max(ringcache_certificate_lifetime_seconds / 5, 14 * 86400)
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: Renew its files. If you have, the node's log says why it cannot use them.
      - alert: RingcacheLogDropped
        expr: increase(ringcache_log_lines_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log."
          description: Check the program that reads its stderr.

  - name: ringcache-flash
    rules:
      - alert: RingcacheDiskStalled
        expr: max_over_time(ringcache_flash_stalled[1m]) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is not responding."
          description: The records on flash are misses until it does. Check the disk.
      - alert: RingcacheDiskFails
        expr: increase(ringcache_flash_corrupted_total[10m]) + ringcache_flash_paused_workers > 0
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} fails or returns other bytes."
          description: See the node's log, and replace the disk.
      - alert: RingcacheFlashSkips
        expr: rate(ringcache_flash_skipped_total[5m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts records that flash does not take."
          description: The disk is too slow or at --flash-write-limit, or a peer is down.

  - name: ringcache-replication
    rules:
      - alert: RingcacheReplicaLags
        expr: ringcache_replication_lag_seconds > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Replication of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind."
          description: A failover can lose these writes. Check the network and the load of the replica.
      - alert: RingcacheWritesFail
        expr: >-
          increase(ringcache_replication_writes_refused_total[2m])
          + increase(ringcache_replication_writes_in_doubt_total[2m]) > 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes, or its replicas do not confirm them."
          description: Start the missing replicas, or send the writes to the primary.

  - name: ringcache-clusters
    rules:
      - alert: RingcacheNoMajority
        expr: max by (job) (ringcache_cluster_has_majority) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} cannot replace failed nodes, because most voters or etcd are missing."
          description: Start them. If they are lost for good, run `ringctl cluster recover`.
      - alert: RingcacheSlotsUnserved
        expr: max by (job) (ringcache_cluster_unserved_slots) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} serves {{ $value }} slots."
          description: Clients get errors. `ringctl cluster status` shows which nodes are missing.
      - alert: RingcacheKeysFail
        expr: >-
          max by (job) (ringcache_cluster_failing_slots{at="any_node"}) > 0
          unless max by (job) (ringcache_cluster_unserved_slots) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Commands for {{ $value }} slots fail at some nodes of {{ $labels.job }}."
          description: A link is broken, or a node is blocked or has no cluster. `ringctl cluster status` names it.
      - alert: RingcacheExposed
        expr: max by (job) (ringcache_cluster_health{state="exposed"}) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The loss of one machine or zone would defeat the replicas of {{ $labels.job }}."
          description: "`ringctl cluster status` says what helps."
      - alert: RingcacheImpaired
        expr: >-
          max by (job) (ringcache_cluster_health{state="degraded"}) == 1
          unless max by (job) (ringcache_cluster_degraded_groups) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} serves all keys, but lacks a voter or a link, or refuses locks."
          description: "`ringctl cluster status` says what helps."
      - alert: RingcacheDegraded
        expr: max by (job) (ringcache_cluster_degraded_groups) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.job }} have too few replicas in sync."
          description: The next failure may lose records. Start another node.
      - alert: RingcacheForwardingFails
        expr: increase(ringcache_forward_errors_total[2m]) > 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} returns errors, because other nodes do not answer it."
          description: Check the network between the replication ports.
      - alert: RingcacheLocksFail
        expr: increase(ringcache_lock_commands_total{result="error"}[2m]) > 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} answers lock commands with errors."
          description: It lacks a majority, or has too many locks. See `ringctl cluster status` and `ringctl locks`.
      - alert: RingcacheLocksPaused
        expr: max by (job) (ringcache_cluster_quiet_slots) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} slots of {{ $labels.job }} have granted no locks for 10 minutes."
          description: Each quiet period lasts about lock-ttl-max. Look for repeated failovers or restarts, and use semi-sync.
      - alert: RingcacheRecordsLost
        expr: max by (job) (increase(ringcache_cluster_events_total{event="records_lost"}[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A group of {{ $labels.job }} was lost with its records."
          description: The log of each node names the group. Expect more misses until the cache has filled again.
      - alert: RingcacheGroupEvicted
        expr: sum by (job) (increase(ringcache_cluster_events_total{event="group_evicted"}[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A group of {{ $labels.job }} has evicted its records, because it has missed writes."
          description: "`ringctl cluster status` names the group and the remedy. Expect more misses until the cache has filled again."
      - alert: RingcacheMaybeStale
        expr: sum by (job) (increase(ringcache_cluster_events_total{event="maybe_stale"}[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A group of {{ $labels.job }} has missed writes, and may return stale values."
          description: The event maybe_stale in the log has the cause. flush_all removes the stale values.
      - alert: RingcacheFailover
        expr: max by (job) (increase(ringcache_cluster_events_total{event="failover"}[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A replica of {{ $labels.job }} has replaced a failed primary."
          description: The log of each node names both. Find out why the primary has failed.
      - alert: RingcacheFlagsDiffer
        expr: max by (job) (ringcache_cluster_differing_flags) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} runs with other settings than its flags declare."
          description: "`ringctl cluster status` names the flag, and says what helps."
