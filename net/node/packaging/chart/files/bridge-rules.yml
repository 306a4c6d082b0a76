# Alerts for ringcache-bridge. Scrape the address in its `http` setting.
groups:
  - name: ringcache-bridge
    rules:
      - alert: RingcacheBridgeGone
        expr: up == 0 and on (job, instance) last_over_time(ringcache_bridge_up[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The bridge {{ $labels.instance }} does not answer."
          description: Start it soon. The nodes keep unread changes only as long as their memory allows.
      - alert: RingcachePipelineDown
        expr: ringcache_bridge_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Pipeline {{ $labels.pipeline }} of {{ $labels.instance }} delivers nothing."
          description: The bridge's log and its /health name the cause.
      - alert: RingcacheSiteLags
        expr: ringcache_bridge_lag_seconds > 10 and ringcache_bridge_spool_bytes
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Site {{ $labels.pipeline }} is {{ $value | humanizeDuration }} behind."
          description: It serves old values. Check the network, and the load of both sites.
      - alert: RingcacheSpoolFills
        expr: ringcache_bridge_spool_bytes > 0.5 * ringcache_bridge_spool_max_bytes
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The spool for site {{ $labels.pipeline }} is more than half full."
          description: Restore the link, or raise spool_max.
      - alert: RingcacheSiteLacksValues
        expr: increase(ringcache_bridge_dropped_values_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Values for site {{ $labels.pipeline }} were dropped, for lack of room."
          description: "`ringcache-bridge compare FILE --repair` copies them."
      # Not increase(): a gap is often found at the start, before the first scrape.
      - alert: RingcacheSiteGap
        expr: ringcache_bridge_gaps_total > 0 and ringcache_bridge_spool_bytes
        labels: { severity: critical }
        annotations:
          summary: "Site {{ $labels.pipeline }} may have missed changes, and serve old values."
          description: "Run `ringcache-bridge compare FILE --repair --prune`. A restart of the bridge ends this alert."
