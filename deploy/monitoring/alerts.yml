# Prometheus alerts for Coracle. They need rules.yml; see README.md.
# `critical` should page, and `warning` can wait. The label `problem` names the runbook.
groups:
  # What only Prometheus can see.
  - name: coracle.symptoms
    rules:
      # Burn rates of 14.4 and 6 against an objective of 99.9 %. The short window ends the alert
      # soon after the failures, and the minimum of ten keeps a nearly idle cluster quiet.
      - alert: CoracleErrors
        expr: |
          (
            job:coracle_request_failures:ratio1h > 14.4 * 0.001
            and job:coracle_request_failures:ratio5m > 14.4 * 0.001
            and job:coracle_request_failures:increase1h >= 10
          ) or (
            job:coracle_request_failures:ratio6h > 6 * 0.001
            and job:coracle_request_failures:ratio30m > 6 * 0.001
            and job:coracle_request_failures:increase6h >= 10
          )
        for: 2m
        labels:
          severity: critical
          problem: errors
        annotations:
          summary: "Requests fail faster than an objective of 99.9 % allows."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#errors"
      - alert: CoracleSlow
        expr: job:coracle_slow_requests:ratio5m > 0.01
        for: 10m
        labels:
          severity: warning
          problem: slow
        annotations:
          summary: "{{ $value | humanizePercentage }} of gets and puts take over 250 ms."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#slow"
      # The trend of a mostly empty disk means little. 4 GiB is well above the default reserve.
      - alert: CoracleDiskFilling
        expr: |
          coracle_disk_free_bytes < 0.4 * coracle_disk_total_bytes
          and (
            predict_linear(coracle_disk_free_bytes[6h], 4 * 24 * 3600) < 0
            or coracle_disk_free_bytes < 4 * 1024 * 1024 * 1024
          )
        for: 1h
        labels:
          severity: warning
          problem: disk_filling
        annotations:
          summary: "{{ $labels.instance }}: The disk is filling, and has {{ $value | humanize1024 }}B left."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#disk_filling"
      - alert: CoracleNotScraped
        expr: up == 0 and on (job, namespace, instance) instance:coracle_scraped:max1d
        for: 5m
        labels:
          severity: warning
          problem: not_scraped
        annotations:
          summary: "{{ $labels.instance }}: Prometheus cannot scrape the node."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#not_scraped"
      # Each start excuses a node's problems for a while, so a crash loop raises no other alert.
      - alert: CoracleRestarting
        expr: |
          changes(process_start_time_seconds[15m]) >= 5
          and on (job, namespace, instance) instance:coracle_scraped:max1d
        labels:
          severity: warning
          problem: node_down
        annotations:
          summary: "{{ $labels.instance }}: The node keeps restarting."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#node_down"
      # No node is left to report a problem. Pods that do not run are no targets, so this ignores `up`.
      - alert: CoracleNoNodeScraped
        expr: |
          count by (job, namespace) (instance:coracle_scraped:max1d)
          unless count by (job, namespace) (coracle_build_info)
        for: 3m
        labels:
          severity: critical
          problem: not_scraped
        annotations:
          summary: "Prometheus reaches no node of the cluster."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#not_scraped"

  # What the nodes diagnose. Without the maximum over two minutes, a restart or a new controller
  # would leave a gap and reset `for`.
  # ./x fix generates the rest of this file.
  - name: coracle.problems
    rules:
      - alert: CoracleQuorumLost
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="quorum_lost"}[2m])) > 0
        for: 1m
        labels:
          severity: critical
          problem: quorum_lost
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Shards have lost the majority of their voters, and serve no writes."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#quorum_lost"
      - alert: CoracleShardsWithoutLeader
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="no_leader"}[2m])) > 0
        for: 3m
        labels:
          severity: critical
          problem: no_leader
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Shards have enough voters, but elect no leader."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#no_leader"
      - alert: CoracleNodeDown
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="node_down"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: node_down
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node does not answer."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#node_down"
      - alert: CoracleIsolated
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="isolated"}[2m])) > 0
        for: 3m
        labels:
          severity: critical
          problem: isolated
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node runs, but reaches no majority of the nodes."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#isolated"
      - alert: CoracleNetworkSlow
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="network_slow"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: network_slow
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's messages reach other nodes late or never."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#network_slow"
      - alert: CoracleAddressUnreachable
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="address_unreachable"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: address_unreachable
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node runs, but the others cannot dial the peer address that it advertises."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#address_unreachable"
      - alert: CoracleOldCopy
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="old_copy"}[2m])) > 0
        for: 3m
        labels:
          severity: critical
          problem: old_copy
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node runs on a copy of its data directory, and waits for the others to verify it."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#old_copy"
      - alert: CoracleUnderReplicated
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="under_replicated"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: under_replicated
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Shards have fewer working voters than configured."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#under_replicated"
      - alert: CoracleReplicaLags
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="replica_lagging"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: replica_lagging
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's voters are far behind their leaders."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#replica_lagging"
      - alert: CoracleReplicaStalled
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="replica_stalled"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: replica_stalled
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node has replicas that cannot apply their committed entries."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#replica_stalled"
      - alert: CoracleReplicaDamaged
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="replica_damaged"}[2m])) > 0
        for: 1m
        labels:
          severity: warning
          problem: replica_damaged
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node has replicas with damaged files."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#replica_damaged"
      - alert: CoracleReplicasDiffer
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="replicas_differ"}[2m])) > 0
        for: 1m
        labels:
          severity: critical
          problem: replicas_differ
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node has replicas whose keys differ from those of the shard's other replicas."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#replicas_differ"
      - alert: CoracleDiskFull
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="disk_full"}[2m])) > 0
        for: 1m
        labels:
          severity: critical
          problem: disk_full
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node has less free disk space than its reserve."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#disk_full"
      - alert: CoracleWaitingForSpace
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="waiting_for_space"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: waiting_for_space
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's replicas lack the disk space to catch up, move, split or merge."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#waiting_for_space"
      - alert: CoracleLogDiskSlow
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="disk_slow"}[2m])) > 0
        for: 5m
        labels:
          severity: critical
          problem: disk_slow
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's disk takes too long to sync the log."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#disk_slow"
      - alert: CoracleCpuStarved
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="cpu_starved"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: cpu_starved
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node gets too little processor time, so its timers run late."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#cpu_starved"
      - alert: CoracleClockStrays
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="clock_skew"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: clock_skew
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's clock is 100 ms or more off the others."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#clock_skew"
      - alert: CoracleMemoryLow
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="memory_low"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: memory_low
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node uses nearly all the memory of its machine or container."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#memory_low"
      - alert: CoracleFileHandlesLow
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="file_handles_low"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: file_handles_low
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node is short of file handles, and refuses new clients."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#file_handles_low"
      - alert: CoracleOverloaded
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="overloaded"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: overloaded
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node refuses requests because it has too many."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#overloaded"
      - alert: CoracleWritesRefused
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="writes_refused"}[2m])) > 0
        for: 3m
        labels:
          severity: critical
          problem: writes_refused
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Shards have a leader, but refuse writes."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#writes_refused"
      - alert: CoracleLeaderFlapping
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="leader_flapping"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: leader_flapping
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node keeps losing its leaderships."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#leader_flapping"
      - alert: CoracleRebalanceStalled
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="rebalance_stalled"}[2m])) > 0
        for: 15m
        labels:
          severity: warning
          problem: rebalance_stalled
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Replicas need to move, but the balancer cannot move them."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#rebalance_stalled"
      - alert: CoracleOperationStuck
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="operation_stuck"}[2m])) > 0
        for: 15m
        labels:
          severity: warning
          problem: operation_stuck
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}An operation has been blocked or failing for a long time."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#operation_stuck"
      - alert: CoracleRoundFailing
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="round_failing"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: round_failing
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's background work fails every time."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#round_failing"
      - alert: CoracleKeysLocked
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="keys_locked"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: keys_locked
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Keys stay locked by batches whose outcome their shard cannot learn."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#keys_locked"
      - alert: CoracleKeysContended
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="keys_contended"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: keys_contended
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Transactions or batches keep conflicting on one entity."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#keys_contended"
      - alert: CoracleResultsUnreleased
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="results_unreleased"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: results_unreleased
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A shard refuses writes of clients that do not release the results of earlier ones."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#results_unreleased"
      - alert: CoracleCapacityLow
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="capacity_low"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: capacity_low
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The cluster lacks the disk space or processors to do without one node."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#capacity_low"
      - alert: CoracleZoneToleranceLost
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="zone_tolerance_lost"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: zone_tolerance_lost
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The cluster has several zones, but shards would lose their quorum with one of them."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#zone_tolerance_lost"
      - alert: CoracleRegionDown
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="region_down"}[2m])) > 0
        for: 3m
        labels:
          severity: critical
          problem: region_down
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}No node of a region that holds replicas answers."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#region_down"
      - alert: CoracleControllerUnreachable
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="controller_unreachable"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: controller_unreachable
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A ring serves without the controller, and so has no backups, repairs, splits or scaling."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#controller_unreachable"
      - alert: CoracleReplicaAbroad
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="replica_abroad"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: replica_abroad
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A ring has replicas in a region that its layout does not name."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#replica_abroad"
      - alert: CoracleLayoutUnmet
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="layout_unmet"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: layout_unmet
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Shards lack the voters that the ring's layout asks for in each region."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#layout_unmet"
      - alert: CoracleLeadersAway
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="leaders_away"}[2m])) > 0
        for: 15m
        labels:
          severity: warning
          problem: leaders_away
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Shards are led from another region than the first one that could lead them."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#leaders_away"
      - alert: CoracleRoundTripTooLong
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="round_trip_too_long"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: round_trip_too_long
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The round trip between two regions is longer than the timeouts allow for."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#round_trip_too_long"
      - alert: CoracleScaleStalled
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="scale_stalled"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: scale_stalled
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The cluster cannot reach the number of nodes that it needs or was given."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#scale_stalled"
      - alert: CoracleNodeUnused
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="node_unused"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: node_unused
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node that has left the cluster is running."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#node_unused"
      - alert: CoracleSettingsDiffer
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="settings_differ"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: settings_differ
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Nodes have different values of a setting that must be the same on all."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#settings_differ"
      - alert: CoracleRestartBlocked
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="restart_blocked"}[2m])) > 0
        for: 10m
        labels:
          severity: critical
          problem: restart_blocked
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node runs, but its settings, keys or data directory would not let it start again."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#restart_blocked"
      - alert: CoracleNotInitialized
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="not_initialized"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: not_initialized
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node runs, but belongs to no cluster."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#not_initialized"
      - alert: CoracleCredentialExpiring
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="credential_expiring"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: credential_expiring
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A certificate or token has at most a quarter of its life left."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#credential_expiring"
      - alert: CoracleCredentialsRejected
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="credentials_rejected"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: credentials_rejected
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node cannot use its changed credential files, and keeps the previous ones."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#credentials_rejected"
      - alert: CoracleIssuerUnreachable
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="issuer_unreachable"}[2m])) > 0
        for: 15m
        labels:
          severity: warning
          problem: issuer_unreachable
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The controller cannot fetch a JWT issuer's keys, and keeps the previous ones."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#issuer_unreachable"
      - alert: CoracleInsecure
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="insecure"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: insecure
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}Others can pose as a node, in plain text or with a certificate from a client CA."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#insecure"
      - alert: CoracleGrantsIgnored
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="grants_ignored"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: grants_ignored
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The nodes require TLS, but the access mode lets every credential use all data."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#grants_ignored"
      - alert: CoracleNotEncrypted
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="not_encrypted"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: not_encrypted
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The cluster encrypts data at rest, but not a node's directory or its backups."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#not_encrypted"
      - alert: CoracleKeyBesideData
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="key_beside_data"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: key_beside_data
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node's storage key is on the same file system as its data."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#key_beside_data"
      - alert: CoracleAuditEventsLost
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="audit_lost"}[2m])) > 0
        for: 1m
        labels:
          severity: warning
          problem: audit_lost
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A node has lost audit events."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#audit_lost"
      - alert: CoracleBackupLate
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="backup_late"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: backup_late
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A scheduled backup has no recent complete base."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#backup_late"
      - alert: CoracleBackupUnverified
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="backup_unverified"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: backup_unverified
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A scheduled backup has passed no verification for two weeks."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#backup_unverified"
      - alert: CoracleBackupPartial
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="backup_partial"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: backup_partial
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The latest base of a scheduled backup lacks a keyspace whose restore was unfinished."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#backup_partial"
      - alert: CoracleBackupBehind
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="backup_behind"}[2m])) > 0
        for: 1m
        labels:
          severity: warning
          problem: backup_behind
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}The deltas of a continuous backup lack more than the last minute."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#backup_behind"
      - alert: CoracleBackupGap
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="backup_gap"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: backup_gap
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A continuous backup lacks changes of a keyspace until its next base is complete."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#backup_gap"
      - alert: CoracleRingWithoutBackup
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="ring_without_backup"}[2m])) > 0
        for: 30m
        labels:
          severity: warning
          problem: ring_without_backup
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A ring has keyspaces but no backup, although another ring has one."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#ring_without_backup"
      - alert: CoracleStandbyBehind
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="standby_behind"}[2m])) > 0
        for: 1m
        labels:
          severity: warning
          problem: standby_behind
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A standby lacks more than the last minute of its primary's writes."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#standby_behind"
      - alert: CoracleRestorePaused
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="restore_paused"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: restore_paused
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A restore is unfinished, and no client runs it."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#restore_paused"
      - alert: CoracleSubscriptionStalled
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="subscription_stalled"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: subscription_stalled
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A subscription does not advance, although changes wait for it."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#subscription_stalled"
      - alert: CoracleSubscriptionLate
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="subscription_late"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: subscription_late
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A subscription lags by half of the time for which it keeps changes."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#subscription_late"
      - alert: CoracleSubscriptionGap
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="subscription_gap"}[2m])) > 0
        for: 1m
        labels:
          severity: critical
          problem: subscription_gap
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A subscription has lost changes that its members had not acknowledged."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#subscription_gap"
      - alert: CoracleSubscriptionNotHeld
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="subscription_not_held"}[2m])) > 0
        for: 3m
        labels:
          severity: warning
          problem: subscription_not_held
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A subscription's keyspace is gone, or the nodes cannot read its cursors."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#subscription_not_held"
      - alert: CoracleDeadLetters
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="dead_letters"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: dead_letters
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A subscription has changes that used up their attempts."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#dead_letters"
      - alert: CoracleQueueLate
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="queue_late"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: queue_late
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A queue has a task that has been due for 15 minutes or more."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#queue_late"
      - alert: CoracleDeadTasks
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="dead_tasks"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
          problem: dead_tasks
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A queue has tasks that used up their attempts."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#dead_tasks"
      - alert: CoracleQuotaExceeded
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="quota_exceeded"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: quota_exceeded
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}A keyspace is above its quota, and takes no new data."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#quota_exceeded"
      - alert: CoracleIndexStuck
        expr: max by (job, namespace, cluster_id, subject) (max_over_time(coracle_problem{problem="index_stuck"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
          problem: index_stuck
        annotations:
          summary: "{{ with $labels.subject }}{{ . }}: {{ end }}An index refuses queries, and its fill makes no progress."
          runbook_url: "file:///usr/share/doc/coracle/runbooks.md#index_stuck"
