//! Declares all metrics in one table, which generates the registry, the typed handles and
//! `docs/metrics.md`.
//!
//! Each node has its own registry, because the simulation runs many nodes in one process. Handles
//! are cheap to clone; hot paths fetch theirs once ([`Metrics::method`], [`Family::with`]) to avoid
//! lookups by name. Labels never contain a key, client id or request id.

mod family;
mod handles;
mod reference;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::encoding::text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

pub use family::Family;
pub use handles::{Consistency, Method, ReadCounters, ReadServed, Stage, Stages};
pub use reference::page;

/// An integer gauge.
pub type Gauge = prometheus_client::metrics::gauge::Gauge;
/// A floating-point gauge.
pub type GaugeF64 = prometheus_client::metrics::gauge::Gauge<f64, AtomicU64>;
/// A floating-point counter.
pub type CounterF64 = Counter<f64, AtomicU64>;

/// Type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only rises; its name ends in `_total`.
    Counter,
    /// Rises and falls.
    Gauge,
    /// Distribution of durations, in seconds.
    Histogram,
}

/// One metric, as the table declares it.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// Exported name.
    pub name: &'static str,
    /// Metric type.
    pub kind: Kind,
    /// The names of its labels.
    pub labels: &'static [&'static str],
    /// One sentence, without its full stop.
    pub help: &'static str,
}

/// Histogram buckets from 100 µs, faster than any sync, to 10 s, by which requests have timed out.
const DURATION_BUCKETS: [f64; 16] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0,
];

/// A metric type that the table can declare and construct.
trait Metric {
    const KIND: Kind;
    type Labels;

    fn make(labels: Self::Labels) -> Self;
}

/// One series, without labels.
type Unlabelled = [&'static str; 0];

impl Metric for Counter {
    const KIND: Kind = Kind::Counter;
    type Labels = Unlabelled;

    fn make(_: Unlabelled) -> Counter {
        Counter::default()
    }
}

impl Metric for CounterF64 {
    const KIND: Kind = Kind::Counter;
    type Labels = Unlabelled;

    fn make(_: Unlabelled) -> CounterF64 {
        CounterF64::default()
    }
}

impl Metric for Gauge {
    const KIND: Kind = Kind::Gauge;
    type Labels = Unlabelled;

    fn make(_: Unlabelled) -> Gauge {
        Gauge::default()
    }
}

impl Metric for GaugeF64 {
    const KIND: Kind = Kind::Gauge;
    type Labels = Unlabelled;

    fn make(_: Unlabelled) -> GaugeF64 {
        GaugeF64::default()
    }
}

impl Metric for Histogram {
    const KIND: Kind = Kind::Histogram;
    type Labels = Unlabelled;

    fn make(_: Unlabelled) -> Histogram {
        Histogram::new(DURATION_BUCKETS)
    }
}

impl<M: Metric<Labels = Unlabelled> + Clone, const N: usize> Metric for Family<M, N> {
    const KIND: Kind = M::KIND;
    type Labels = [&'static str; N];

    fn make(labels: [&'static str; N]) -> Family<M, N> {
        Family::new(labels, || M::make([]))
    }
}

/// Generates the table, the struct and the registration from one list, so that they cannot diverge.
macro_rules! metrics {
    ($($area:literal { $($field:ident: $type:ty, $name:literal, $labels:expr, $help:literal;)* })*) => {
        /// Every metric, by area.
        pub const TABLE: &[(&str, &[Spec])] = &[$(($area, &[$(Spec {
            name: $name,
            kind: <$type as Metric>::KIND,
            labels: &$labels,
            help: $help,
        },)*]),)*];

        /// The handles of all metrics of a node.
        pub struct Metrics {
            $($(#[doc = $help] pub $field: $type,)*)*
            /// The background rounds that fail, which `coracle_problem` reports.
            pub rounds: Arc<crate::rounds::Rounds>,
            started: Instant,
            registry: Mutex<Registry>,
        }

        impl Metrics {
            fn register() -> Metrics {
                let mut registry = Registry::default();
                $($(
                    let $field = <$type as Metric>::make($labels);
                    // The encoder appends `_total` itself.
                    let name = $name.strip_suffix("_total").unwrap_or($name);
                    registry.register(name, $help, $field.clone());
                )*)*
                let (rounds, registry) = (Arc::default(), Mutex::new(registry));
                Metrics { $($($field,)*)* rounds, started: Instant::now(), registry }
            }
        }
    };
}

metrics! {
    "Build and node" {
        build_info: Family<Gauge, 4>, "coracle_build_info", ["version", "git", "rocksdb", "engine"],
            "Always 1; the labels describe the build";
        node_info: Family<Gauge, 2>, "coracle_node_info", ["node", "zone"],
            "Always 1; the labels identify the node";
        storage_key_info: Family<Gauge, 1>, "coracle_storage_key_info", ["key_id"],
            "Always 1 on an encrypted node; the label is the id of the key that its directory needs";
        uptime_seconds: GaugeF64, "coracle_uptime_seconds", [],
            "Time since the node was started";
        open_handles: Gauge, "process_open_fds", [],
            "Open file descriptors: files, connections and listeners";
        handles_max: Gauge, "process_max_fds", [],
            "File descriptor limit of the process; client connections use at most three \
             quarters of it";
        process_start_time_seconds: GaugeF64, "process_start_time_seconds", [],
            "When the node was started, in seconds since 1970";
        process_cpu_seconds: CounterF64, "process_cpu_seconds_total", [],
            "Processor time of the process, in user and system mode";
        cpu_limit_cores: GaugeF64, "coracle_cpu_limit_cores", [],
            "Cores that the machine, the container and `node.cpu_millicores` give the process; \
             0 if unknown";
    }
    "Diagnosis" {
        problem: Family<GaugeF64, 3>, "coracle_problem", ["cluster_id", "problem", "subject"],
            "A problem that this node diagnoses, for as long as it lasts; the value is the number \
             of affected shards, and at least 1";
    }
    "Requests" {
        requests: Family<Counter, 3>, "coracle_requests_total", ["method", "code", "reason"],
            "Completed requests";
        request_duration_seconds: Family<Histogram, 2>, "coracle_request_duration_seconds", ["method", "consistency"],
            "Time from a request's arrival to its response";
        requests_in_flight: Gauge, "coracle_requests_in_flight", [],
            "Requests in flight";
        forwarded_requests: Counter, "coracle_forwarded_requests_total", [],
            "Requests forwarded to another node";
        deadline_dropped: Family<Counter, 1>, "coracle_deadline_dropped_total", ["stage"],
            "Requests dropped because their deadline had passed";
        reads: Family<Counter, 1>, "coracle_reads_total", ["served"],
            "Reads, by how the local replica established freshness";
        slow_requests: Counter, "coracle_slow_requests_total", [],
            "Requests that took longer than observability.slow_request";
        trace_spans_dropped: Counter, "coracle_trace_spans_dropped_total", [],
            "Spans of sampled requests that a limit or a failed export has dropped";
        stage_duration_seconds: Family<Histogram, 1>, "coracle_stage_duration_seconds", ["stage"],
            "Duration of each stage of a request";
    }
    "Transactions" {
        transactions: Family<Counter, 1>, "coracle_transactions_total", ["outcome"],
            "Batches over any keys that this node has coordinated: `committed`, \
             `condition_failed`, `aborted`, or `undecided` if it stored no result";
        transaction_rounds: Counter, "coracle_transaction_rounds_total", [],
            "Rounds that batches on busy entities have shared";
        transaction_round_members: Counter, "coracle_transaction_round_members_total", [],
            "Batches decided in those rounds";
        conflicts: Family<Counter, 1>, "coracle_conflicts_total", ["cause"],
            "Client requests that failed because another caller had `locked` their entity, or had \
             `changed` what their batch or transaction had read";
        provisional_writes: Gauge, "coracle_provisional_writes", [],
            "Entities with a prepared write that is not resolved yet, on the shards that this node \
             leads";
    }
    "Indexes" {
        index_steps: Family<Counter, 1>, "coracle_index_steps_total", ["work"],
            "Steps that this node has led, to `fill` an index or to `drop` its entries";
        index_strays: Counter, "coracle_index_stray_entries_total", [],
            "Entries that queries skipped because their keys do not yield them; any is a defect";
    }
    "Change feed" {
        watches: Gauge, "coracle_watches", [],
            "Open watches on this node";
        watch_changes: Counter, "coracle_watch_changes_total", [],
            "Changes sent to watches, counted once for each watch";
        watch_lag_seconds: GaugeF64, "coracle_watch_lag_seconds", [],
            "Age of the version up to which this node knows the slowest shard's changes; 0 \
             without watches";
        feed_fixed_versions: Counter, "coracle_feed_fixed_versions_total", [],
            "Versions that this node has fixed on quiet shards for watches";
        subscription_lag_seconds: Family<GaugeF64, 1>, "coracle_subscription_lag_seconds", ["subscription"],
            "Age of a subscription's lowest cursor; only on the node that leads the shard of its \
             keys";
        subscription_stalled_seconds: Family<GaugeF64, 1>, "coracle_subscription_stalled_seconds", ["subscription"],
            "Age of the oldest waiting change of a subscription that does not advance, or 0; only \
             on the node that leads the shard of its keys";
        queue_tasks: Family<Gauge, 1>, "coracle_queue_tasks", ["queue"],
            "Tasks that are due, delayed or taken, counted up to 100,000; only on the node that \
             leads the queue's shard";
        queue_dead_tasks: Family<Gauge, 1>, "coracle_queue_dead_tasks", ["queue"],
            "Tasks that have used up their attempts, counted up to 100,000; only on the node that \
             leads the queue's shard";
        queue_oldest_age_seconds: Family<GaugeF64, 1>, "coracle_queue_oldest_age_seconds", ["queue"],
            "Time for which the oldest task had been due at the last count, or 0; only on the node \
             that leads the queue's shard";
    }
    "Raft" {
        raft_groups: Gauge, "coracle_raft_groups", [],
            "Groups with a replica on this node";
        raft_leaders: Gauge, "coracle_raft_leaders", [],
            "Groups that this node leads";
        raft_groups_without_leader: Gauge, "coracle_raft_groups_without_leader", [],
            "Groups with a replica on this node that know no leader";
        raft_elections: Counter, "coracle_raft_elections_total", [],
            "Elections won by replicas on this node";
        raft_lost_leaderships: Counter, "coracle_raft_lost_leaderships_total", [],
            "Leaderships that replicas on this node lost, other than by a requested transfer";
        snapshot_sent_bytes: Counter, "coracle_snapshot_sent_bytes_total", [],
            "Snapshot bytes sent to other nodes";
        snapshot_reused_bytes: Counter, "coracle_snapshot_reused_bytes_total", [],
            "Bytes of this node's installed snapshots that their receivers had from an earlier \
             pass or attempt";
        replica_lag_entries: Family<Gauge, 2>, "coracle_replica_lag_entries", ["shard", "peer"],
            "Log entries that the peer's replica has not acknowledged, for groups led by \
             this node";
        replica_lag_seconds: Family<GaugeF64, 2>, "coracle_replica_lag_seconds", ["shard", "peer"],
            "Age of the oldest log entry that the peer's replica lacks, for groups led by \
             this node";
    }
    "Log" {
        log_fsync_duration_seconds: Histogram, "coracle_log_fsync_duration_seconds", [],
            "Duration of one Raft log sync";
        log_size_bytes: Gauge, "coracle_log_size_bytes", [],
            "Bytes of the Raft log on disk";
    }
    "Shards and disk" {
        shard_size_bytes: Family<Gauge, 1>, "coracle_shard_size_bytes", ["shard"],
            "Approximate size of a shard's replica on this node";
        shard_reads_per_second: Family<Gauge, 1>, "coracle_shard_reads_per_second", ["shard"],
            "Moving average of keys read per second from a shard's replica on this node";
        shard_writes_per_second: Family<Gauge, 1>, "coracle_shard_writes_per_second", ["shard"],
            "Moving average of keys written per second through a shard's replica on this node";
        store_throttle_seconds: CounterF64, "coracle_store_throttle_seconds_total", [],
            "Time for which the stores have delayed writes, because compactions were behind";
        store_flush_wait_seconds: CounterF64, "coracle_store_flush_wait_seconds_total", [],
            "Time for which writes to the stores have waited for a flush";
        disk_free_bytes: Gauge, "coracle_disk_free_bytes", [],
            "Free space on the data directory's file system";
        disk_total_bytes: Gauge, "coracle_disk_total_bytes", [],
            "Size of the data directory's file system";
    }
    "Memory" {
        resident_memory_bytes: Gauge, "coracle_resident_memory_bytes", [],
            "Resident memory of the process";
        process_resident_memory_bytes: Gauge, "process_resident_memory_bytes", [],
            "Resident memory of the process, under its usual name";
        memory_limit_bytes: Gauge, "coracle_memory_limit_bytes", [],
            "Memory of the machine or the container; 0 if unknown";
        memory_bytes: Family<Gauge, 1>, "coracle_memory_bytes", ["part"],
            "Memory used by each budgeted component; the rest is code, stacks and allocator \
             overhead";
    }
    "Operations" {
        operations_active: Gauge, "coracle_operations_active", [],
            "Operations in progress; only on the node that leads the meta group";
        nodes_wanted: Family<Gauge, 1>, "coracle_nodes_wanted", ["region"],
            "Nodes that an autoscaler should run; only on the node that leads the meta group";
        balancer_automatic: Gauge, "coracle_balancer_automatic", [],
            "1 if automatic balancing is on; only on the node that leads the meta group";
        balancer_split_bytes: Gauge, "coracle_balancer_split_bytes", [],
            "Shard size that triggers an automatic split; only on the node that leads the \
             meta group";
        balancer_split_keys_per_second: Gauge, "coracle_balancer_split_keys_per_second", [],
            "Shard load that triggers an automatic split; only on the node that leads the \
             meta group";
    }
    "Backups" {
        backup_base: Family<Gauge, 1>, "coracle_backup_base_timestamp_seconds", ["backup"],
            "Time of the data in the latest complete base, or 0; only on the controller";
        backup_restorable: Family<Gauge, 1>, "coracle_backup_restorable_timestamp_seconds",
            ["backup"],
            "Newest time that a continuous backup can restore, or 0; only on the controller";
        standby_applied: Family<Gauge, 1>, "coracle_standby_applied_timestamp_seconds",
            ["primary"],
            "Time up to which a standby has all writes, or 0; only on its controller";
        backup_verified: Family<Gauge, 1>, "coracle_backup_verified_timestamp_seconds", ["backup"],
            "When `coracle backup verify` last passed, or 0; only on the controller";
        backup_created: Family<Gauge, 1>, "coracle_backup_created_timestamp_seconds", ["backup"],
            "When the backup was created; only on the controller";
        backup_interval: Family<Gauge, 1>, "coracle_backup_interval_seconds", ["backup"],
            "Time between bases, or 0 without a schedule; only on the controller";
        backup_done_bytes: Family<Gauge, 1>, "coracle_backup_done_bytes", ["backup"],
            "Keys and values that the running base has uploaded; only on the controller";
        backup_all_bytes: Family<Gauge, 1>, "coracle_backup_all_bytes", ["backup"],
            "Estimated keys and values of the running base; only on the controller";
        backup_uploaded_bytes: Counter, "coracle_backup_uploaded_bytes_total", [],
            "Bytes of bases that this node has written to buckets";
        backup_upload_failures: Counter, "coracle_backup_upload_failures_total", [],
            "Failures in this node's uploads";
        backup_gaps: Counter, "coracle_backup_gaps_total", [],
            "Gaps that this node has opened as the controller, because a shard had dropped changes";
        restore_done_bytes: Family<Gauge, 1>, "coracle_restore_done_bytes", ["operation"],
            "Keys and values that an unfinished restore has written; only on the controller";
        restore_all_bytes: Family<Gauge, 1>, "coracle_restore_all_bytes", ["operation"],
            "All keys and values of an unfinished restore; only on the controller";
    }
    "Security" {
        refused: Family<Counter, 1>, "coracle_refused_total", ["reason"],
            "Requests refused for their credential, for lack of a grant, or by a limit";
        audit_lost: Counter, "coracle_audit_lost_total", [],
            "Audit events that were dropped or could not be written";
        credentials_end: Family<Gauge, 1>, "coracle_credentials_end_timestamp_seconds", ["kind"],
            "Earliest end of the credentials in use; absent if they have none";
        limit_used: Family<GaugeF64, 2>, "coracle_limit_used", ["limit", "kind"],
            "Recent use of a rate limit, as a fraction of this node's share";
        access_policy_revision: Gauge, "coracle_access_policy_revision", [],
            "Revision of the access policy that this node applies";
        issuer_keys_age_seconds: Family<GaugeF64, 1>, "coracle_issuer_keys_age_seconds", ["issuer"],
            "Time since a JWT issuer's keys were fetched; only on the node that leads the meta \
             group";
    }
    "Distance" {
        peer_round_trip_seconds: Family<GaugeF64, 1>, "coracle_peer_round_trip_seconds", ["peer"],
            "Shortest recent round trip to a peer, in steps of a millisecond";
        region_sent_bytes_per_second: Family<Gauge, 1>, "coracle_region_sent_bytes_per_second",
            ["region"],
            "Bytes that this node has recently sent to the nodes of a region";
    }
    "Clock" {
        clock_offset_seconds: Family<GaugeF64, 1>, "coracle_clock_offset_seconds", ["peer"],
            "How far a peer's wall clock is ahead of this node's";
    }
}

/// Values of each label. All are closed sets, which bounds the number of series.
const LABELS: &[(&str, &str)] = &[
    ("backup", "name of a backup"),
    ("cluster_id", "id of the cluster; empty before `coracle init`"),
    ("code", "gRPC code: `OK`, `UNAVAILABLE`, …"),
    (
        "consistency",
        "`linearizable`, `session`, `bounded`, `any`; empty for requests other than reads",
    ),
    ("engine", "storage engine: `rocksdb` or `memory`"),
    ("git", "commit of the build"),
    ("issuer", "name of a JWT issuer"),
    ("key_id", "id of a storage key, as `coracle doctor --here` prints it"),
    ("kind", "of a credential: `node`, `ca`, `client`; of a limit: `operations`, `bytes`"),
    ("limit", "name of a rate limit"),
    ("method", "gRPC method: `Get`, `Put`, …"),
    ("node", "this node: `n1`"),
    ("operation", "id of an unfinished restore"),
    ("cause", "`changed` or `locked`"),
    ("outcome", "of a batch: `committed`, `condition_failed`, `aborted`, `undecided`"),
    (
        "part",
        "memory component: `block_cache`, `write_buffers`, `rows`, `log_cache`, `log_index`, \
         `log_queue`, `requests`",
    ),
    ("peer", "another node: `n2`"),
    ("primary", "the id of the cluster that a standby follows"),
    ("problem", "name of a problem, and of its section in `docs/runbooks.md`"),
    (
        "queue",
        "name of a queue, or `*` for the highest value of all if the scraper [may not see names](../deploy/monitoring/README.md#prometheus)",
    ),
    ("reason", "error reason; empty for `OK` and for errors that do not come from Coracle"),
    ("region", "a region; empty for nodes that name none"),
    ("rocksdb", "version of RocksDB"),
    (
        "served",
        "`lease`, `heartbeats`: on the leader; `asked`: read index from the leader; \
         `bounded`: an earlier read index; `session`, `any`: no read index",
    ),
    ("shard", "a shard with a replica on this node: `s7`"),
    ("stage", "`admission`, `queue`, `propose`, `log_sync`, `replicate`, `apply`, `read`"),
    ("subject", "the node that has the problem: `n3`; empty for the cluster"),
    ("subscription", "name of a subscription, or `*` as for a queue"),
    ("version", "version of the program"),
    ("work", "what the steps of an index do: `fill` or `drop`"),
    ("zone", "this node's failure domain"),
];

/// Build information.
#[derive(Clone, Debug, Default)]
pub struct Build {
    /// The program's version.
    pub version: String,
    /// Git commit, if known.
    pub git: String,
    /// RocksDB's version.
    pub rocksdb: String,
    /// `rocksdb` or `memory`.
    pub engine: String,
}

impl Metrics {
    /// Creates a node's metrics at zero. Labelled series appear on first use, except for those of
    /// stages and reads, which always exist.
    pub fn new(build: &Build) -> Arc<Metrics> {
        let metrics = Metrics::register();
        let Build { version, git, rocksdb, engine } = build;
        metrics.build_info.with([version, git, rocksdb, engine]).set(1);
        metrics.stages();
        metrics.reads();
        Arc::new(metrics)
    }

    /// Publishes the node's id and zone.
    pub fn identify(&self, node: &str, zone: &str) {
        self.node_info.with([node, zone]).set(1);
    }

    /// Renders all metrics in the OpenMetrics text format.
    pub fn render(&self) -> String {
        self.uptime_seconds.set(self.started.elapsed().as_secs_f64());
        let mut out = String::with_capacity(16 << 10);
        let registry = self.registry.lock();
        text::encode(&mut out, &registry).expect("writing to a String cannot fail");
        out
    }
}

/// The labels whose values are names that tenants choose.
const PRIVATE_LABELS: [&str; 2] = ["queue", "subscription"];

/// Replaces the series of each rendered metric of queues or subscriptions by the highest, named `*`.
pub fn without_names(page: &str) -> String {
    fn private(line: &str) -> Option<(&str, &str, f64)> {
        let (metric, labels) = line.split_once('{')?;
        let label = labels.split('=').next().filter(|label| PRIVATE_LABELS.contains(label))?;
        Some((metric, label, labels.rsplit(' ').next()?.parse().unwrap_or(0.0)))
    }
    let (mut lines, mut out) = (page.lines().peekable(), String::with_capacity(page.len()));
    while let Some(line) = lines.next() {
        if let Some((metric, label, mut highest)) = private(line) {
            // A comment precedes the next metric.
            while let Some((.., value)) = lines.peek().and_then(|line| private(line)) {
                highest = highest.max(value);
                lines.next();
            }
            out.extend([metric, "{", label, "=\"*\"} ", &highest.to_string(), "\n"]);
        } else {
            out.extend([line, "\n"]);
        }
    }
    out
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}
