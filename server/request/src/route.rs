//! Routes an operation: to a local replica, to another node, or back with an error. It knows no
//! feature. Each hands it a `Feature`, which validates the operation and serves it on a replica.
//!
//! `attempts` runs the retry loop, in which `target` chooses the node, `forward` reaches another one,
//! and `retry` decides whether to go on. Only the node at which a request enters the cluster forwards
//! and retries it: a bounded number of times, within its deadline, and always with the same request
//! id. The receiver never forwards it again, so stale shard maps cannot cause loops.

pub(crate) mod feature;
pub(crate) mod keyspaces;
pub(crate) mod place;
pub(crate) mod rings;
pub(crate) mod attempts;
pub(crate) mod target;
mod retry;
mod forward;
pub(crate) mod replica;
mod newer_owner;
mod locked;
mod closed;
mod refresh_pacer;
pub(crate) mod write_tracker;
pub(crate) mod spans;
mod conflict;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, META_SHARD, NodeId, ShardId, ShardMap};
use coracle_proto::{limits, v1};
use coracle_raft::clock::{Clock, HybridTime};
use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_server_base::activity::Activity;
use coracle_server_base::load::Loads;
use coracle_server_base::metrics::{Metrics, Stages};
use coracle_server_base::shard_map::{MapCache, MapSource};
use coracle_server_base::spans::Tracer;
use coracle_storage_env::Exec;
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::admission::Admission;
use crate::call::growth::Growth;
use crate::call::request_ids::RequestIds;
use crate::call::trace::SlowLog;
use refresh_pacer::RefreshPacer;
use write_tracker::WriteTracker;

/// Maximum concurrent requests of an operation that spans shards.
pub const FAN_OUT_MAX: usize = 32;

/// Timeout for refreshing the shard map.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum lead of a read's version over this node's time. Two clocks differ by at most two bounds,
/// and a reader can push a leader one bound further.
pub(crate) const VERSION_AHEAD_MS: u64 = 4 * limits::CLOCK_BOUND.as_millis() as u64;

/// Reason why a forwarded request got no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardError {
    /// It did not leave this node.
    NotSent(String),
    /// It may have been served.
    Lost(String),
}

/// Transport for forwarded requests.
pub trait Forwarder: Send + Sync + 'static {
    /// Sends an encoded `PipelineRequest` to a node and waits for the encoded `PipelineResponse`.
    fn forward(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>>;

    /// Like [`Forwarder::forward`], for a request that may take long, and is safe to repeat.
    fn forward_wait(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>> {
        self.forward(to, body, timeout)
    }

    /// Returns the shortest recent round trip to a node, if one was measured.
    fn round_trip(&self, _to: NodeId) -> Option<Duration> {
        None
    }
}

/// Check of whether a shard currently accepts writes.
pub trait WriteGate: Send + Sync + 'static {
    /// Fails with `DISK_FULL` if a write adds data while no majority of the shard's voters has free
    /// space. Rewrites and range deletes may then get `OVERLOADED`; other deletes always pass.
    fn check(&self, shard: ShardId, growth: Growth) -> Result<(), Fault>;
}

/// Dependencies of a router.
pub struct RouterParts {
    /// This node.
    pub node: NodeId,
    /// The cached map.
    pub map: Arc<MapCache>,
    /// Source of newer shard maps.
    pub source: Arc<dyn MapSource>,
    /// The groups of this node.
    pub host: Arc<Host>,
    /// Transport to the other nodes.
    pub forwarder: Arc<dyn Forwarder>,
    /// Source of cluster time.
    pub clock: Arc<dyn Clock>,
    /// Refuses writes when disks are full.
    pub gate: Arc<dyn WriteGate>,
    /// Generator of request ids for writes that have none.
    pub ids: Arc<RequestIds>,
    /// Admission control.
    pub admission: Arc<Admission>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Load counters of the local replicas.
    pub loads: Arc<Loads>,
    /// Requests that take longer are logged (`observability.slow_request`).
    pub slow_threshold: Duration,
    /// Runs the tasks of batches over several entities.
    pub exec: Arc<dyn Exec>,
    /// The Raft lease, in which those batches count their timeouts.
    pub lease: Duration,
}

/// Adds to an error about a keyspace's space or size what may have caused it.
pub(crate) type Explain = Box<dyn Fn(&Router, Fault, KeyspaceId) -> Fault + Send + Sync>;

/// A node's way to the replicas of all shards.
pub struct Router {
    pub(crate) parts: RouterParts,
    pub(crate) stages: Stages,
    pub(crate) writes: WriteTracker,
    explain: Explain,
    pacer: RefreshPacer,
    /// A permit for each forwarded request that waits for long.
    forwarded_waits: Arc<Semaphore>,
    /// Set if the node exports spans.
    tracer: OnceLock<Arc<Tracer>>,
    activity: Arc<Activity>,
    slow_log: SlowLog,
    /// Serializes shard map refreshes; holds the start time of the last one.
    refreshing: tokio::sync::Mutex<Option<Instant>>,
}

/// Waiting for a leader, and for a newer map.
impl Router {
    /// Sleeps for `backoff`, or until a new leader of the shard is known.
    pub(crate) async fn back_off(&self, shard: Option<ShardId>, backoff: Duration) {
        if backoff.is_zero() {
            return;
        }
        let hint = || {
            let map = self.parts.map.current()?;
            map.shard(shard?).map(|shard| (shard.leader, shard.leader_term))
        };
        let mut changes = self.parts.map.watch();
        let before = hint();
        let hinted = async { while hint() == before && changes.changed().await.is_ok() {} };
        let group = shard.and_then(|shard| self.parts.host.group(shard));
        let elected = async {
            match &group {
                Some(group) => group.next_leader().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! { () = hinted => {}, () = elected => {}, () = tokio::time::sleep(backoff) => {} }
    }

    /// Refreshes the shard map. A caller that arrives during a refresh waits for the next one, so
    /// it sees every change made before its call.
    pub async fn refresh(&self, deadline: Instant) {
        self.refresh_since(Instant::now(), deadline).await;
    }

    /// Refreshes the shard map, unless a refresh has begun since `called_at`.
    pub(crate) fn refresh_since(&self, called_at: Instant, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let refresh = async {
                let mut last = self.refreshing.lock().await;
                if last.is_none_or(|last| last < called_at) {
                    *last = Some(Instant::now());
                    self.parts.source.refresh().await;
                }
            };
            // On timeout the caller uses the cached map.
            let _ = tokio::time::timeout_at(
                deadline.min(called_at + self.timing().stretch(REFRESH_TIMEOUT, 2)),
                refresh,
            )
            .await;
        })
    }
}

impl Router {
    pub(crate) fn new(parts: RouterParts, explain: Explain) -> Arc<Router> {
        Arc::new(Router {
            stages: parts.metrics.stages(),
            writes: WriteTracker::default(),
            explain,
            pacer: RefreshPacer::new(),
            forwarded_waits: Arc::new(Semaphore::new(forward::FORWARDED_WAITS_MAX)),
            tracer: OnceLock::new(),
            activity: Activity::new(&parts.metrics, parts.loads.clone(), parts.map.clone()),
            slow_log: SlowLog::default(),
            refreshing: tokio::sync::Mutex::default(),
            parts,
        })
    }

    /// Runs a task until it ends or the node shuts down. Another leader then continues its work.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let shutdown = self.admission().shutdown().clone();
        let until_shutdown = async move {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                () = task => {}
            }
        };
        self.parts.exec.spawn(name, Box::pin(until_shutdown));
    }

    /// Returns a number of leases, the unit of the timeouts around locks. A shorter lease counts as
    /// the clock bound, because deadlines are compared across clocks.
    pub(crate) fn leases(&self, count: u32) -> Duration {
        self.parts.lease.max(limits::CLOCK_BOUND) * count
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.parts.node
    }

    /// Returns the node's timeouts.
    pub fn timing(&self) -> coracle_raft::lease::Timing {
        self.parts.host.timing()
    }

    /// Returns the shard map cache.
    pub fn map(&self) -> &Arc<MapCache> {
        &self.parts.map
    }

    /// Returns the cached shard map, or `NOT_INITIALIZED`.
    pub fn current_map(&self) -> Result<Arc<ShardMap>, Fault> {
        let message = "the cluster is not initialized: run `coracle init`";
        self.parts.map.current().ok_or_else(|| Fault::new(Reason::NotInitialized, message))
    }

    /// Returns the node's admission control.
    pub fn admission(&self) -> &Arc<Admission> {
        &self.parts.admission
    }

    /// Returns the data shards that this node leads.
    pub(crate) fn led_groups(&self) -> Vec<Arc<Group>> {
        let mut groups = self.parts.host.groups();
        groups.retain(|group| group.shard() != META_SHARD && group.leads());
        groups
    }

    /// Returns the node's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.parts.metrics
    }

    /// Returns the node's hot keys, slow requests and request counts.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Returns the generator of request ids.
    pub(crate) fn ids(&self) -> &Arc<RequestIds> {
        &self.parts.ids
    }

    /// Returns cluster time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.parts.clock.now_ms()
    }

    /// Rejects a read at a version that no shard can have assigned yet. If this node's clock is out
    /// of bounds, the check is left to the shard's leader.
    pub fn check_read_version(&self, read: &v1::ReadOptions) -> Result<(), Fault> {
        let version_ms = HybridTime(read.at_version).ms();
        let ahead_ms = version_ms.saturating_sub(self.now_ms());
        if ahead_ms <= VERSION_AHEAD_MS || self.parts.clock.check().is_err() {
            return Ok(());
        }
        let (version, seconds) = (read.at_version, ahead_ms / 1_000);
        let message = format!("version {version} is {seconds} s in the future");
        Err(Fault::invalid("read.at_version", message))
    }

    /// Returns the highest version at this node's current time, or 0 if its clock is out of bounds.
    pub(crate) fn newest_version(&self) -> u64 {
        let clock = &self.parts.clock;
        clock.check().map_or(0, |()| HybridTime::last_of_ms(clock.now_ms()).0)
    }
}

/// Returns whether a replica leads and has a quorum. Without one it would hear of no later change.
pub(crate) fn is_serving(group: &Group) -> bool {
    group.leads() && !group.leads_without_quorum()
}
