# Alerting rules for Prometheus. CoracleNodeDown expects a job whose name begins with "coracle".
groups:
  - name: coracle
    rules:
      - alert: CoracleNodeDown
        expr: up{job=~"coracle.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Start the node, or check its machine.

      - alert: CoracleMemberUnreachable
        expr: coracle_member_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach node {{ $labels.member }}"
          description: Start it or check the network. If it is lost, use coraclectl replace.

      - alert: CoracleShardsWithoutLeader
        expr: coracle_replicas_leaderless > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} shards on {{ $labels.instance }} have no leader"
          description: A majority of their voters is down or cut off. Start the missing nodes.

      - alert: CoracleCoreFailed
        expr: coracle_core_up == 0 or coracle_log_failed == 1 or coracle_disk_stalled == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} hangs or cannot write"
          description: Check the disk and the log of the node.

      - alert: CoracleReplicasStopped
        expr: coracle_replicas_stopped > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} have stopped"
          description: coraclectl status gives the reason.

      - alert: CoracleDiskFull
        expr: coracle_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of space"
          description: Delete data, enlarge the disk, or raise log_disk_mib.

      - alert: CoracleDiskNearlyFull
        expr: coracle_disk_used_bytes / (coracle_disk_limit_bytes > 0) > 0.85
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its disk space"
          description: Delete data, enlarge the disk, or raise log_disk_mib.

      - alert: CoracleSlowFlushes
        expr: histogram_quantile(0.99, rate(coracle_flush_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 of flushes on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: The disk is overloaded or failing. coraclectl drain moves the leaders away.

      - alert: CoracleFrequentElections
        expr: increase(coracle_elections_won_total[15m]) > 3 * (coracle_replicas > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Leaders change often on {{ $labels.instance }}"
          description: Check network and processor load, or raise election_timeout_ms.

      - alert: CoracleSnapshotsFail
        expr: increase(coracle_snapshots_failed_total[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Snapshots keep failing on {{ $labels.instance }}"
          description: The log grows until one succeeds. The messages of the node give the reason.
