# Alerting rules for Prometheus. CoracleNodeDown expects a job whose name begins with "coracle".
# `coracle_problems` counts the problems that the live page and `coraclectl health` show.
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
          description: Start it or check the network. coraclectl health names the cause and what to do.

      - alert: CoracleLinkDown
        expr: coracle_problems{kind="link_down"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not connected to another running node"
          description: coraclectl health names the link. Check the network and firewall.

      - alert: CoracleShardsWithoutLeader
        expr: coracle_problems{kind=~"no_quorum|no_leader"} > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Shards on {{ $labels.instance }} accept no writes ({{ $labels.kind }})"
          description: coraclectl health names the cause and what to do.

      - alert: CoracleShardsUnderReplicated
        expr: max without (instance) (coracle_shards_under_replicated) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards are under-replicated"
          description: coraclectl health names the cause and what to do.

      - alert: CoracleReplicasLag
        expr: coracle_problems{kind=~"replicas_behind|replicas_recovering|no_contact"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Replicas on {{ $labels.instance }} do not keep up ({{ $labels.kind }})"
          description: Do not stop another node. See coracle_replication_lag_entries, and check the disk and network.

      - alert: CoracleNodeNotTakingPart
        expr: coracle_problems{kind=~"removed|no_cluster|no_report|former_member"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports a node that does not take part in the cluster ({{ $labels.kind }})"
          description: coraclectl health names the cause and what to do.

      - alert: CoracleNodeFlapping
        expr: coracle_problems{kind="flapping"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps losing contact with another node"
          description: coraclectl health names the node. Check its log, its machine and its network.

      - alert: CoracleClockWrong
        expr: coracle_problems{kind="clock_wrong"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is far from those of the other nodes"
          description: Correct it. The node needs no restart.

      - alert: CoracleTimeDisputed
        expr: coracle_problems{kind="time_disputed"} > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot tell the time, and refuses the writes that need it"
          description: coraclectl health names the other node. Correct the wrong clock, or start another node.

      - alert: CoracleCoreFailed
        expr: coracle_problems{kind=~"core_hung|log_failed|disk_stalled"} > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A core of {{ $labels.instance }} hangs or cannot write ({{ $labels.kind }})"
          description: Check the disk and the log of the node.

      - alert: CoracleReplicasStopped
        expr: coracle_problems{kind="replicas_stopped"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Replicas on {{ $labels.instance }} have stopped"
          description: coraclectl status gives the reason.

      - alert: CoracleReplicasSuspended
        expr: coracle_problems{kind="replicas_suspended"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The program on {{ $labels.instance }} cannot read the data of some shards"
          description: Stop the rollout. coraclectl health names the shard, the index and the cause.

      - alert: CoracleReplicasDiverged
        expr: coracle_problems{kind="replicas_diverged"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Replicas on {{ $labels.instance }} differ from those on other nodes"
          description: Run coraclectl verify, fix the state machine, and rebuild the odd replicas.

      - alert: CoracleCommandsSkipped
        expr: coracle_problems{kind="commands_skipped"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has skipped commands that it cannot read"
          description: coraclectl health names them. If the previous program could read them, go back to it.

      - alert: CoracleCommandsInLog
        expr: coracle_problems{kind="commands_in_log"} > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has commands in its log that a release with other rules would run again"
          description: Finish the upgrade on all nodes, and change no rule of a machine until this ends.

      - alert: CoracleLargeFields
        expr: coracle_problems{kind="large_fields"} > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Machines on {{ $labels.instance }} have large fields, which make each command slow"
          description: coraclectl health names them. Move the data into a table, or make the kind replayed.

      - alert: CoracleRehearsalFailed
        expr: coracle_problems{kind="rehearsal_failed"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The program on {{ $labels.instance }} cannot take some shards to its machine version"
          description: They keep serving at their old version. coraclectl health names the shards and the cause.

      - alert: CoracleShardsWithoutSnapshots
        expr: coracle_problems{kind="snapshots_failing"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Some shards on {{ $labels.instance }} cannot take a snapshot"
          description: Their log grows until one succeeds. coraclectl health names the shards and the cause.

      - alert: CoracleFilesUnreadable
        expr: coracle_problems{kind="files_unreadable"} > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has stored data that it can neither read nor repair"
          description: Take a backup before you restart the node. coraclectl health names the shards and the cause.

      - alert: CoracleFeedFull
        expr: coracle_problems{kind="feed_full"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Shards on {{ $labels.instance }} refuse writes, because their feeds are full"
          description: coraclectl health names them. Restart their consumers, or use coraclectl trim.

      - alert: CoracleReaderBehind
        expr: coracle_problems{kind="reader_behind"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Shards on {{ $labels.instance }} hold many unread events, and will refuse writes"
          description: coraclectl health names the reader. Restart it, or remove its position with coraclectl consumers.

      - alert: CoracleShardObstructed
        expr: coracle_problems{kind=~"writes_refused|timers_late"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Shards on {{ $labels.instance }} keep refusing writes, or their timers are late"
          description: coraclectl health names the shards and the cause.

      - alert: CoracleMessagesStuck
        expr: coracle_problems{kind="messages_stuck"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Messages from shards on {{ $labels.instance }} do not get through"
          description: coraclectl health names the sender and the cause, and coraclectl messages its targets.

      - alert: CoracleCallsRefused
        expr: sum without (core) (rate(coracle_refused_total[2m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing calls"
          description: If coraclectl health shows no cause, a shard is overloaded. coraclectl shards --top lists the busiest.

      - alert: CoracleDiskFull
        expr: coracle_problems{kind="disk_full"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of space"
          description: Delete data, enlarge the disk, or raise log_disk_mib.

      - alert: CoracleDiskNearlyFull
        expr: coracle_problems{kind="disk_nearly_full"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of disk space"
          description: Delete data, enlarge the disk, or raise log_disk_mib.

      - alert: CoracleMemoryFull
        expr: coracle_problems{kind="memory_full"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has reached its memory limit, and writes that add data fail"
          description: Delete data, or raise maxmemory.

      - alert: CoracleMemoryNearlyFull
        expr: sum without (kind) (coracle_problems{kind=~"memory_nearly_full|memory_full"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to its memory limit"
          description: Delete data, or raise maxmemory.

      - alert: CoracleCertificateExpired
        expr: coracle_problems{kind=~"certificate_expired|certificate_invalid"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired or is invalid, and new connections fail"
          description: Replace the file. The node reloads it without a restart.

      - alert: CoracleCertificateExpiring
        expr: coracle_problems{kind="certificate_expiring"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 30 days"
          description: coraclectl health names the file. Replace it; the node reloads it without a restart.

      - alert: CoracleFileRejected
        expr: coracle_problems{kind="file_rejected"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has rejected a changed certificate, password or user file"
          description: coraclectl health names the error. Correct it before the node restarts.

      - alert: CoracleClientsNearLimit
        expr: coracle_clients / (coracle_clients_limit > 0) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its client connections"
          description: Look for leaked connections with CLIENT LIST, or raise clients_max.

      - alert: CoracleClientsRejected
        expr: increase(coracle_clients_rejected_total[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses clients at its limit"
          description: Look for leaked connections with CLIENT LIST, or raise clients_max.

      - alert: CoracleFailedLogins
        expr: increase(coracle_failed_logins_total[10m]) > 20
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Logins keep failing on {{ $labels.instance }}"
          description: ACL LOG shows the users and their addresses.

      - alert: CoracleKeysDropped
        expr: coracle_keys < 0.5 * (coracle_keys offset 15m > 1000)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost more than half of its keys in 15 minutes"
          description: Check whether they expired, were deleted on purpose, or the node is being rebuilt.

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
