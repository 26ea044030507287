# Prometheus alerting rules, most severe first. See docs/troubleshooting.md for remedies.
# The rules assume that the job `coracle` scrapes every node.
groups:
  - name: coracle
    rules:
      - alert: CoracleShardsWithoutLeader
        expr: max by (instance) (coracle_raft_groups_without_leader) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} shards have no leader; their keys are unavailable"
          next: coracle status
      - alert: CoracleNodeDown
        expr: up{job="coracle"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is unreachable; the controller replaces its replicas after five minutes"
          next: "start the node or, if it is permanently lost: coracle node gone"
      - alert: CoracleDiskNearlyFull
        # Fires well before the node reaches storage.disk_reserve_bytes (default 1 GiB).
        expr: coracle_disk_free_bytes < 4 * 1024 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free space"
          next: free disk space, or add a node
      - alert: CoracleClockStrays
        expr: max by (instance) (abs(coracle_clock_offset_seconds)) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees a clock that is {{ $value }} s off; beyond 0.5 s a node refuses writes as leader"
          next: run NTP; coracle status names the node
      - alert: CoracleReplicaLags
        expr: max by (shard, peer) (coracle_replica_lag_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "shard {{ $labels.shard }}: the replica on {{ $labels.peer }} is {{ $value }} s behind"
          next: coracle replica ls
      - alert: CoracleLogDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(coracle_log_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: p99 log sync latency is {{ $value }} s"
          next: check the node's disk and other processes that write to it
      - alert: CoracleFileHandlesLow
        expr: process_open_fds{job="coracle"} / process_max_fds{job="coracle"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file handles"
          next: "raise the limit (ulimit -Hn) and restart the node"
      - alert: CoracleCredentialExpiring
        # Lower the threshold if credentials are renewed less than a week before they end.
        expr: min by (kind) (coracle_credentials_end_timestamp_seconds) - time() < 7 * 24 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a {{ $labels.kind }} credential expires in {{ $value | humanizeDuration }}"
          next: coracle cert show and coracle usage list the end dates
      - alert: CoracleAuditEventsLost
        expr: increase(coracle_audit_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} loses audit events"
          next: check the node's log and the destination in observability.audit
      - alert: CoracleBackupLate
        # One and a half intervals and ten minutes, like the warning backup_late.
        expr: time() - (max by (backup) (coracle_backup_base_timestamp_seconds > 0) or max by (backup) (coracle_backup_created_timestamp_seconds)) > 1.5 * max by (backup) (coracle_backup_interval_seconds > 0) + 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "backup {{ $labels.backup }} has no complete base from the last {{ $value | humanizeDuration }}"
          next: coracle backup status
      - alert: CoracleBackupUnverified
        # Nodes learn of a verification only if they may list the bucket.
        expr: time() - (max by (backup) (coracle_backup_verified_timestamp_seconds > 0) or max by (backup) (coracle_backup_created_timestamp_seconds)) > 14 * 24 * 3600 and max by (backup) (coracle_backup_interval_seconds) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "backup {{ $labels.backup }} has passed no verification for {{ $value | humanizeDuration }}"
          next: coracle backup verify URL, on a machine outside the cluster
