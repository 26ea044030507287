//! Lists the problems that a cluster can have. Each has one name in `coracle doctor`, in the metric
//! `coracle_problem`, in its alert and in `docs/runbooks.md`.

use std::fmt;
use std::time::Duration;

use coracle_proto::v1::Severity;

/// Defines [`Problem`] from rows of variant, name, severity, minutes pending and summary.
macro_rules! problems {
    ($($variant:ident $name:literal $severity:ident $minutes:literal $summary:literal)*) => {
        /// A kind of problem. The names are a public interface: add, but never rename.
        #[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
        pub enum Problem {
            $(#[doc = $summary] $variant,)*
        }

        impl Problem {
            /// Every problem, in the order of the runbooks.
            pub const ALL: [Problem; [$($name),*].len()] = [$(Problem::$variant),*];

            /// Returns the name, such as `disk_full`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Problem::$variant => $name,)*
                }
            }

            /// Returns the severity of the alert. `Info` has none. A single finding can differ.
            pub fn severity(self) -> Severity {
                match self {
                    $(Problem::$variant => Severity::$severity,)*
                }
            }

            /// Describes the problem in one sentence.
            pub fn summary(self) -> &'static str {
                match self {
                    $(Problem::$variant => $summary,)*
                }
            }

            /// Returns the `for` of the alert. Alerts take the maximum over two minutes, so only
            /// the part beyond two minutes filters out short episodes.
            pub fn pending(self) -> Duration {
                Duration::from_mins(match self {
                    $(Problem::$variant => $minutes,)*
                })
            }
        }
    };
}

problems! {
    QuorumLost "quorum_lost" Critical 1
        "Shards have lost the majority of their voters, and serve no writes."
    NoLeader "no_leader" Critical 3
        "Shards have enough voters, but elect no leader."
    NodeDown "node_down" Warning 3
        "A node does not answer."
    Isolated "isolated" Critical 3
        "A node runs, but reaches no majority of the nodes."
    NetworkSlow "network_slow" Warning 5
        "A node's messages reach other nodes late or never."
    AddressUnreachable "address_unreachable" Warning 3
        "A node runs, but the others cannot dial the peer address that it advertises."
    OldCopy "old_copy" Critical 3
        "A node runs on a copy of its data directory, and waits for the others to verify it."
    UnderReplicated "under_replicated" Warning 10
        "Shards have fewer working voters than configured."
    ReplicaLagging "replica_lagging" Warning 5
        "A node's voters are far behind their leaders."
    ReplicaStalled "replica_stalled" Warning 3
        "A node has replicas that cannot apply their committed entries."
    ReplicaDamaged "replica_damaged" Warning 1
        "A node has replicas with damaged files."
    ReplicasDiffer "replicas_differ" Critical 1
        "A node has replicas whose keys differ from those of the shard's other replicas."
    DiskFull "disk_full" Critical 1
        "A node has less free disk space than its reserve."
    WaitingForSpace "waiting_for_space" Warning 10
        "A node's replicas lack the disk space to catch up, move, split or merge."
    DiskSlow "disk_slow" Critical 5
        "A node's disk takes too long to sync the log."
    CpuStarved "cpu_starved" Warning 5
        "A node gets too little processor time, so its timers run late."
    ClockSkew "clock_skew" Warning 3
        "A node's clock is 100 ms or more off the others."
    MemoryLow "memory_low" Warning 5
        "A node uses nearly all the memory of its machine or container."
    FileHandlesLow "file_handles_low" Warning 3
        "A node is short of file handles, and refuses new clients."
    Overloaded "overloaded" Warning 5
        "A node refuses requests because it has too many."
    WritesRefused "writes_refused" Critical 3
        "Shards have a leader, but refuse writes."
    HotKey "hot_key" Info 10
        "One key takes so much of a shard's load that no split can help."
    LeaderFlapping "leader_flapping" Warning 10
        "A node keeps losing its leaderships."
    RebalanceStalled "rebalance_stalled" Warning 15
        "Replicas need to move, but the balancer cannot move them."
    OperationStuck "operation_stuck" Warning 15
        "An operation has been blocked or failing for a long time."
    RoundFailing "round_failing" Warning 5
        "A node's background work fails every time."
    KeysLocked "keys_locked" Warning 3
        "Keys stay locked by batches whose outcome their shard cannot learn."
    KeysContended "keys_contended" Warning 10
        "Transactions or batches keep conflicting on one entity."
    ResultsUnreleased "results_unreleased" Warning 5
        "A shard refuses writes of clients that do not release the results of earlier ones."
    CapacityLow "capacity_low" Warning 30
        "The cluster lacks the disk space or processors to do without one node."
    ZoneToleranceLost "zone_tolerance_lost" Warning 30
        "The cluster has several zones, but shards would lose their quorum with one of them."
    RegionDown "region_down" Critical 3
        "No node of a region that holds replicas answers."
    ControllerUnreachable "controller_unreachable" Warning 5
        "A ring serves without the controller, and so has no backups, repairs, splits or scaling."
    ReplicaAbroad "replica_abroad" Warning 10
        "A ring has replicas in a region that its layout does not name."
    LayoutUnmet "layout_unmet" Warning 30
        "Shards lack the voters that the ring's layout asks for in each region."
    LeadersAway "leaders_away" Warning 15
        "Shards are led from another region than the first one that could lead them."
    RoundTripTooLong "round_trip_too_long" Warning 10
        "The round trip between two regions is longer than the timeouts allow for."
    ScaleStalled "scale_stalled" Warning 5
        "The cluster cannot reach the number of nodes that it needs or was given."
    NodeUnused "node_unused" Warning 30
        "A node that has left the cluster is running."
    VersionMismatch "version_mismatch" Info 60
        "Nodes run different versions."
    SettingsDiffer "settings_differ" Warning 10
        "Nodes have different values of a setting that must be the same on all."
    RestartBlocked "restart_blocked" Critical 10
        "A node runs, but its settings, keys or data directory would not let it start again."
    NotInitialized "not_initialized" Warning 10
        "A node runs, but belongs to no cluster."
    CredentialExpiring "credential_expiring" Warning 10
        "A certificate or token has at most a quarter of its life left."
    CredentialsRejected "credentials_rejected" Warning 5
        "A node cannot use its changed credential files, and keeps the previous ones."
    IssuerUnreachable "issuer_unreachable" Warning 15
        "The controller cannot fetch a JWT issuer's keys, and keeps the previous ones."
    Insecure "insecure" Warning 30
        "Others can pose as a node, in plain text or with a certificate from a client CA."
    GrantsIgnored "grants_ignored" Warning 30
        "The nodes require TLS, but the access mode lets every credential use all data."
    NotEncrypted "not_encrypted" Warning 30
        "The cluster encrypts data at rest, but not a node's directory or its backups."
    KeyBesideData "key_beside_data" Warning 30
        "A node's storage key is on the same file system as its data."
    AuditLost "audit_lost" Warning 1
        "A node has lost audit events."
    BackupLate "backup_late" Warning 5
        "A scheduled backup has no recent complete base."
    BackupUnverified "backup_unverified" Warning 5
        "A scheduled backup has passed no verification for two weeks."
    BackupPartial "backup_partial" Warning 5
        "The latest base of a scheduled backup lacks a keyspace whose restore was unfinished."
    BackupBehind "backup_behind" Warning 1
        "The deltas of a continuous backup lack more than the last minute."
    BackupGap "backup_gap" Warning 5
        "A continuous backup lacks changes of a keyspace until its next base is complete."
    RingWithoutBackup "ring_without_backup" Warning 30
        "A ring has keyspaces but no backup, although another ring has one."
    StandbyBehind "standby_behind" Warning 1
        "A standby lacks more than the last minute of its primary's writes."
    RestorePaused "restore_paused" Warning 10
        "A restore is unfinished, and no client runs it."
    SubscriptionStalled "subscription_stalled" Warning 5
        "A subscription does not advance, although changes wait for it."
    SubscriptionLate "subscription_late" Warning 5
        "A subscription lags by half of the time for which it keeps changes."
    SubscriptionGap "subscription_gap" Critical 1
        "A subscription has lost changes that its members had not acknowledged."
    SubscriptionNotHeld "subscription_not_held" Warning 3
        "A subscription's keyspace is gone, or the nodes cannot read its cursors."
    DeadLetters "dead_letters" Warning 10
        "A subscription has changes that used up their attempts."
    QueueLate "queue_late" Warning 5
        "A queue has a task that has been due for 15 minutes or more."
    DeadTasks "dead_tasks" Warning 10
        "A queue has tasks that used up their attempts."
    QuotaExceeded "quota_exceeded" Warning 5
        "A keyspace is above its quota, and takes no new data."
    IndexFilling "index_filling" Info 10
        "An index is being filled, and refuses queries until then."
    IndexStuck "index_stuck" Warning 5
        "An index refuses queries, and its fill makes no progress."
}

impl Problem {
    /// Returns the usual severity of a finding, from which it raises the alert. An application's
    /// conflicts deserve an alert, but must not hold up a rolling restart.
    pub fn finding_severity(self) -> Severity {
        if self == Problem::KeysContended { Severity::Info } else { self.severity() }
    }

    /// Returns whether an application has waiting or dead work, data to delete, results to release,
    /// an index to fill, or a backup or grants to create, which says nothing against a restart.
    pub fn is_backlog(self) -> bool {
        use Problem::{
            DeadLetters, DeadTasks, GrantsIgnored, IndexStuck, QueueLate, QuotaExceeded,
            ResultsUnreleased, RingWithoutBackup, SubscriptionStalled,
        };
        matches!(
            self,
            QueueLate
                | DeadTasks
                | SubscriptionStalled
                | DeadLetters
                | QuotaExceeded
                | RingWithoutBackup
                | GrantsIgnored
                | ResultsUnreleased
                | IndexStuck
        )
    }

    /// Returns the problem with this name; `None` if this version does not know it.
    pub fn from_name(name: &str) -> Option<Problem> {
        Problem::ALL.into_iter().find(|problem| problem.name() == name)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_summaries_are_one_sentence() {
        for problem in Problem::ALL {
            assert_eq!(Problem::from_name(problem.name()), Some(problem));
            let summary = problem.summary();
            assert!(summary.ends_with('.') && !summary.contains(". "), "{summary}");
        }
        assert_eq!(Problem::from_name("disk_on_fire"), None);
    }
}
