//! Hosts all groups of a node, with their shared resources and background tasks.
//!
//! The host creates, opens, stops and destroys replicas and purges the shared log. It transfers
//! leaderships away if the disk or clock is faulty. The controller decides which replicas exist.

mod log_budget;
mod replica_dir;
mod destroying;
mod opening;
mod removal;
mod leftovers;
mod quarantine;
mod prepared_child;
mod split_child;
mod survivor;
mod log_purge;
mod full_disk;
mod garbage;
mod cleanup;
mod old_entries;
mod forgetting;
mod keyspace_reclaim;
mod commit_watch;
mod apply_watch;
mod space_waits;
mod slow_watch;
mod short_leases;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::META_SHARD;
use coracle_storage::log::{Done, Log, LogStats};
use coracle_storage::state::{Engines, OpenState, ReplicaState};
use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::exec::Exec;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::batch_interval::BatchInterval;
use crate::clock::{Clock, HostServices, HybridTime};
use crate::command::descriptor::Descriptor;
use crate::disk_health::{DiskHealth, DiskProbe, PROBE_INTERVAL};
use crate::error::GroupError;
use crate::group::{Group, GroupSpec, Reclaimed, bootstrap_entry};
use crate::host_context::HostContext;
use crate::job::blocking;
use crate::keyed_lock::KeyedLock;
use crate::lease::{TRANSFER_ROUND_TRIPS, Timing};
use crate::network::transport::{ResponseFuture, Transport, TransportError};
use crate::observer::Observer;
use crate::raft_status::RaftRole;
use crate::room::Room;
use crate::runtime::Ticks;
use crate::state_machine::{AppliedState, store_dir};
use crate::types::{NodeId, ShardId};
use destroying::Destroying;
use leftovers::DeadEntries;
use replica_dir::{clear_dir, write_initial};

pub use apply_watch::StalledApply;
pub use garbage::Collected;
pub use log_budget::LogBudget;
pub use space_waits::StuckReplica;
pub use survivor::{LogSurvey, Rebuild};

/// Interval between checks of the shared log's size.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Retry delay while another replica's store is being compacted.
const RECLAIM_RETRY: Duration = Duration::from_secs(5);
/// Time that a leader with a skewed clock spends on a leadership transfer before rechecking the
/// clock.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

fn transfer_deadline(timing: Timing) -> Instant {
    Instant::now() + timing.stretch(TRANSFER_TIMEOUT, TRANSFER_ROUND_TRIPS)
}

/// Maximum lag of the meta group's clock while cluster time is ahead of the wall clocks, even
/// without writes. Only group clocks preserve cluster time across a restart of all nodes.
const META_CLOCK_LAG_MS: u64 = 60_000;

/// The host's configuration and dependencies.
pub struct HostOptions {
    /// The directory that holds one store per replica.
    pub shards: PathBuf,
    /// Raft timeouts.
    pub timing: Timing,
    /// The node's shared log.
    pub log: Log,
    /// Size of the shared log beyond which the replica with the oldest entries is flushed.
    pub log_budget: LogBudget,
    /// Opens stores.
    pub engines: Arc<dyn Engines>,
    /// Executor for tasks and blocking work.
    pub exec: Arc<dyn Exec>,
    /// Source of leader timestamps.
    pub clock: Arc<dyn Clock>,
    /// Transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Receiver of metrics.
    pub observer: Arc<dyn Observer>,
    /// Seed for stream and transfer ids; differs on every start of the node.
    pub incarnation: u64,
    /// Stops the host when cancelled.
    pub stop: CancellationToken,
    /// Called when the disk is hung.
    pub on_hang: Arc<dyn Fn() + Send + Sync>,
}

/// Lock key for creating and destroying replicas. Lock order: shard, then replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LockKey {
    Shard(ShardId),
    Replica(ReplicaId),
}

/// The condition of a replica on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaCondition {
    /// Running or starting.
    Running,
    /// Present but not running: its log or state is damaged, or it has failed.
    Damaged,
    /// Never created, or destroyed.
    Absent,
}

/// All groups of a node.
pub struct Host {
    context: Arc<HostContext>,
    shards_dir: PathBuf,
    log_budget: LogBudget,
    groups: RwLock<BTreeMap<ShardId, Arc<Group>>>,
    /// Serializes creation and destruction per shard and per replica, so a slow one blocks no other
    /// shard.
    locks: KeyedLock<LockKey>,
    destroying: Destroying,
    /// `None` if the log has never had a destroyed replica.
    dead_entries: Mutex<Option<DeadEntries>>,
    /// Child stores prepared for upcoming splits.
    prepared: Mutex<BTreeMap<ReplicaId, PreparedChild>>,
    on_hang: Arc<dyn Fn() + Send + Sync>,
    /// Replicas that did not open, and why.
    failed: Mutex<Vec<(ReplicaId, String)>>,
    /// Replicas to open once disk space is available.
    awaiting_space: Mutex<BTreeSet<ReplicaId>>,
    /// See [`Host::reclaim`].
    compaction_lock: Arc<tokio::sync::Mutex<()>>,
    /// Keyspaces that [`Host::reclaim_keyspace`] has queued; `None` while no task works on any.
    keyspaces_to_reclaim: Mutex<Option<BTreeSet<u32>>>,
}

/// A prepared child store.
struct PreparedChild {
    store: ReplicaState,
    /// The state that the store was copied from.
    parent: AppliedState,
}

impl Host {
    /// Returns the node's timeouts.
    pub fn timing(&self) -> Timing {
        self.context.timing
    }

    /// Waits for the next round of a polling loop: between half of `interval` and one and a half.
    /// Rounds start at multiples of their interval, so that the loops wake an idle node together.
    /// A loop that measures time by counting its rounds must sleep instead.
    pub fn next_round(&self, interval: Duration) -> tokio::time::Sleep {
        self.context.ticks.next_round(interval)
    }

    /// Returns the snapshot bytes that other nodes have acknowledged since this node started.
    pub fn snapshot_bytes_sent(&self) -> u64 {
        self.context.snapshot_slots.sent_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of installed snapshots that their receivers had from an earlier pass.
    pub fn snapshot_bytes_reused(&self) -> u64 {
        self.context.snapshot_slots.reused_bytes.load(Ordering::Relaxed)
    }

    /// Creates a host without groups and starts its background tasks.
    pub fn new(options: HostOptions) -> Arc<Self> {
        let context = Arc::new(HostContext {
            timing: options.timing,
            earlier_lease: Mutex::default(),
            ticks: Ticks::new(options.timing.heartbeat),
            batch_interval: BatchInterval::new(),
            log: options.log,
            engines: options.engines,
            exec: options.exec,
            clock: options.clock,
            transport: options.transport,
            observer: options.observer,
            snapshot_slots: Arc::default(),
            reserve_bytes: AtomicU64::new(0),
            active_version: AtomicU32::new(coracle_proto::formats::FLOOR),
            stop: options.stop,
            healthy: AtomicBool::new(true),
            leaving: AtomicBool::new(false),
            leader_ranks: Mutex::default(),
            declines_until: Mutex::default(),
            delay: Mutex::default(),
            id_ranges: AtomicU64::new(options.incarnation << 16),
            local_groups: Arc::default(),
        });
        let host = Arc::new(Self {
            context,
            shards_dir: options.shards,
            log_budget: options.log_budget,
            groups: RwLock::default(),
            locks: KeyedLock::default(),
            destroying: Destroying::default(),
            dead_entries: Mutex::default(),
            prepared: Mutex::default(),
            on_hang: options.on_hang,
            failed: Mutex::default(),
            awaiting_space: Mutex::default(),
            compaction_lock: Arc::default(),
            keyspaces_to_reclaim: Mutex::default(),
        });
        let weak: Weak<Self> = Arc::downgrade(&host);
        host.context.local_groups.set_host(weak);
        let exec = host.context.exec.clone();
        exec.spawn("health", Box::pin(host.clone().watch_health()));
        exec.spawn("clock", Box::pin(host.clone().watch_clock_and_log_space()));
        exec.spawn("stores", Box::pin(host.clone().watch_stores()));
        exec.spawn("log purge", Box::pin(host.clone().run_log_purge()));
        exec.spawn("forget", Box::pin(host.clone().forget_destroyed()));
        exec.spawn("cleanup", Box::pin(host.clone().run_cleanup()));
        exec.spawn("garbage", Box::pin(host.clone().run_gc()));
        exec.spawn("growth", Box::pin(host.clone().sample_growth()));
        exec.spawn("commits", Box::pin(host.clone().watch_commits()));
        host.spawn_until_stopped("arc sizes", host.clone().measure_arcs());
        host.spawn_until_stopped("dead ranges", host.clone().sweep_dead_ranges());
        host.spawn_until_stopped("refused copies", host.clone().shrink_refused_copies());
        host.spawn_until_stopped("delays", host.clone().sample_delays());
        host.spawn_until_stopped("slowness", host.clone().watch_slowness());
        host.spawn_until_stopped("short leases", host.clone().serve_short_leases());
        exec.spawn("batch interval", Box::pin(host.clone().adjust_batch_interval()));
        host
    }

    /// Extends the vote embargo to the lease that the node had before this start. Call it before
    /// opening the replicas.
    pub fn honour_earlier_lease(&self, lease: Duration) {
        *self.context.earlier_lease.lock() = lease;
    }

    /// Sets the disk space that cleanups, requested compactions and incoming snapshots leave free.
    /// Call it before opening the replicas.
    pub fn set_disk_reserve(&self, bytes: u64) {
        self.context.reserve_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Lets the leaders on this node use the entries and snapshots of an active version.
    pub fn raise_active_version(&self, version: u32) {
        self.context.active_version.fetch_max(version, Ordering::Relaxed);
        let resumes = version >= coracle_proto::formats::RESUMED_SNAPSHOTS;
        self.context.snapshot_slots.resumes.fetch_or(resumes, Ordering::Relaxed);
    }

    /// Sets the bytes per second at which each snapshot is sent.
    pub fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.context.snapshot_slots.rate.store(bytes_per_second.max(1), Ordering::Relaxed);
    }

    fn room(&self) -> Room {
        let (fs, dir) = (self.context.engines.fs(), self.shards_dir.clone());
        Room {
            free_bytes: Arc::new(move || Ok(fs.space(&dir)?.free_bytes)),
            reserve_bytes: self.context.reserve_bytes.load(Ordering::Relaxed),
        }
    }

    /// Creates a replica or returns the existing one. Durable when it returns. Continues if the
    /// caller gives up, because a partial creation would block the shard.
    pub async fn create(
        self: &Arc<Self>,
        replica: ReplicaId,
        initial: Descriptor,
    ) -> Result<Arc<Group>, Error> {
        self.create_with_members(replica, initial, None).await
    }

    /// Creates a replica like [`Host::create`]. With `members`, a new replica starts with the
    /// group's initial membership, and can be elected if the replica that calls
    /// [`Group::initialize`] fails. Both must be given the same members.
    pub fn create_with_members(
        self: &Arc<Self>,
        replica: ReplicaId,
        initial: Descriptor,
        members: Option<BTreeMap<u64, NodeId>>,
    ) -> BoxFuture<'_, Result<Arc<Group>, Error>> {
        Box::pin(async move {
            let (sender, created) = oneshot::channel();
            let host = self.clone();
            let create = async move {
                let _ = sender.send(host.create_replica(replica, initial, members).await);
            };
            self.context.exec.spawn("create", Box::pin(create));
            created.await.unwrap_or_else(|_| Err(Error::invalid("the node is stopping")))
        })
    }

    async fn create_replica(
        &self,
        replica: ReplicaId,
        initial: Descriptor,
        members: Option<BTreeMap<u64, NodeId>>,
    ) -> Result<Arc<Group>, Error> {
        let shard = ShardId(initial.shard);
        let _shard = self.locks.lock(LockKey::Shard(shard)).await;
        let _replica = self.locks.lock(LockKey::Replica(replica)).await;
        if let Some(group) = self.group(shard) {
            if group.replica() == replica {
                return Ok(group);
            }
            return Err(Error::invalid(format!(
                "{shard} already has replica {} on this node",
                group.replica().0
            )));
        }
        if let Some(parent) = self.overlapping_shard(&initial) {
            return Err(Error::invalid(format!(
                "{parent} still holds keys of {shard} on this node: it will create this \
                 replica when it applies the split"
            )));
        }
        // Never recreate a replica that failed to open: its log or state still exists.
        if self.has_failed(replica) {
            let why = format!("replica {} of {shard} exists but is not running", replica.0);
            return Err(Error::invalid(why));
        }
        match self.context.log.state(replica) {
            Err(Error::UnknownReplica(_)) => {
                if self.context.log.was_destroyed(replica)? {
                    let why = format!("replica {} of {shard} was destroyed here", replica.0);
                    return Err(Error::invalid(why));
                }
            }
            Err(error) => return Err(error),
            Ok(_) => {
                let why = format!("replica {} of {shard} exists but is not running", replica.0);
                return Err(Error::invalid(why));
            }
        }
        self.remove_prepared(replica).await?;
        let store_path = store_dir(&self.shards_dir, replica.0);
        let (engines, dir, descriptor) =
            (self.context.engines.clone(), store_path.clone(), initial.clone());
        let opened = blocking(&*self.context.exec, move || {
            clear_dir(&*engines, &dir)?;
            let store = ReplicaState::open(&*engines, &dir, OpenState { create: true })?;
            write_initial(&store, &descriptor)?;
            AppliedState::open(store).map_err(|error| Error::io(&dir, error))
        });
        let state = opened.await.map_err(Error::invalid)??;
        // The store was created first, so a crash here leaves only a directory unknown to the log.
        let (done, created) = oneshot::channel();
        self.context.log.create(replica, log_callback(done));
        log_result(created.await)?;
        if let Some(members) = members {
            let (done, appended) = oneshot::channel();
            self.context.log.append(replica, vec![bootstrap_entry(members)], log_callback(done));
            log_result(appended.await)?;
        }
        self.start(replica, store_path, state, initial, false).await
    }

    /// Returns another local shard whose arc overlaps `initial`. An empty child replica would keep
    /// a parent that has not applied the split from creating the child. The data that the parent
    /// then drops would survive only on other nodes.
    fn overlapping_shard(&self, initial: &Descriptor) -> Option<ShardId> {
        let overlaps = |group: &&Arc<Group>| {
            group
                .descriptor()
                .is_some_and(|local| local.shard != initial.shard && local.overlaps(initial))
        };
        self.groups().iter().find(overlaps).map(|group| group.shard())
    }

    fn start(
        &self,
        replica: ReplicaId,
        store_path: PathBuf,
        state: AppliedState,
        initial: Descriptor,
        restarted: bool,
    ) -> BoxFuture<'_, Result<Arc<Group>, Error>> {
        Box::pin(self.start_unboxed(replica, store_path, state, initial, restarted))
    }

    async fn start_unboxed(
        &self,
        replica: ReplicaId,
        store_path: PathBuf,
        state: AppliedState,
        initial: Descriptor,
        restarted: bool,
    ) -> Result<Arc<Group>, Error> {
        let shard = ShardId(initial.shard);
        if let Some(other) = self.group(shard) {
            let other = other.replica().0;
            return Err(Error::invalid(format!("replica {other} of {shard} is already running")));
        }
        let spec = GroupSpec { shard, replica, store_path, state, initial, restarted };
        let group = Group::start(spec, self.context.clone()).await?;
        // Update cluster time before it is reported to clients or peers.
        self.context.clock.observe(HybridTime(group.clock()).ms());
        let stopping = {
            let mut groups = self.groups.write();
            // The replica may also have been quarantined while it was opening.
            let stopping = self.context.stop.is_cancelled() || self.has_failed(replica);
            if !stopping {
                let before = groups.insert(shard, group.clone());
                assert!(before.is_none(), "a node holds at most one replica of a shard");
            }
            stopping
        };
        if stopping {
            // Shutdown has already collected the groups and would miss this one.
            group.shutdown().await;
            return Err(Error::invalid("the node is stopping"));
        }
        Ok(group)
    }

    /// Returns a shard's group, if this node has a replica.
    pub fn group(&self, shard: ShardId) -> Option<Arc<Group>> {
        self.groups.read().get(&shard).cloned()
    }

    /// Describes the local replicas that are not running or are damaged.
    pub fn failed(&self) -> Vec<String> {
        let stopped = self.groups().into_iter().filter_map(|group| {
            let damage = || group.damage().map(|error| error.to_string());
            let why = group.status().failed.or_else(damage)?;
            Some(format!("replica {}: {why}", group.replica().0))
        });
        let failed: Vec<String> = self.failed.lock().iter().map(|(_, why)| why.clone()).collect();
        failed.into_iter().chain(stopped).collect()
    }

    /// Returns whether a replica failed to open or was quarantined. Its files are kept for
    /// inspection.
    fn has_failed(&self, replica: ReplicaId) -> bool {
        self.failed.lock().iter().any(|(failed, _)| *failed == replica)
    }

    /// Returns a local replica's condition.
    pub fn condition(&self, replica: ReplicaId) -> ReplicaCondition {
        let running = self.groups().into_iter().find(|group| group.replica() == replica);
        match running {
            Some(group) if group.status().failed.is_some() => return ReplicaCondition::Damaged,
            Some(_) => return ReplicaCondition::Running,
            None => {}
        }
        if self.has_failed(replica) {
            return ReplicaCondition::Damaged;
        }
        match self.context.log.state(replica) {
            Err(Error::UnknownReplica(_)) => ReplicaCondition::Absent,
            Err(Error::Recovering { .. }) => ReplicaCondition::Damaged,
            // It is being created or destroyed, or the node is stopping.
            Ok(_) | Err(_) => ReplicaCondition::Running,
        }
    }

    /// Returns statistics of the shared log.
    pub fn log_stats(&self) -> LogStats {
        self.context.log.stats()
    }

    /// Returns named counts of queued and in-flight work across all groups. All return to zero on
    /// an idle node.
    pub fn in_flight(&self) -> Vec<(&'static str, u64)> {
        let mut sums = [0; 4];
        for group in self.groups() {
            sums.iter_mut().zip(group.pending_counts()).for_each(|(sum, number)| *sum += number);
        }
        let names = ["bytes of writes", "versions to fix", "reads", "versions being fixed"];
        let slots = ["snapshots being sent", "snapshots being received"];
        let in_use = slots.into_iter().zip(self.context.snapshot_slots.in_use());
        names.into_iter().zip(sums).chain(in_use).collect()
    }

    /// Returns all groups in shard order.
    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.groups.read().values().cloned().collect()
    }

    /// Returns whether the log's disk completes syncs in time.
    pub fn healthy(&self) -> bool {
        self.context.healthy()
    }

    /// Dispatches a peer's request to its replica. Order is determined by the call.
    pub fn handle_request(
        &self,
        from: NodeId,
        shard: ShardId,
        to_replica: ReplicaId,
        request: Bytes,
    ) -> ResponseFuture {
        match self.group(shard).filter(|group| group.replica() == to_replica) {
            Some(group) => group.handle_request(from, request),
            None => Box::pin(std::future::ready(Err(TransportError::Unreachable(format!(
                "replica {} of {shard} is not on this node",
                to_replica.0
            ))))),
        }
    }

    /// Handles a lost connection to a node: groups that it led may campaign early.
    pub fn peer_lost(&self, node: NodeId) {
        for group in self.groups() {
            group.peer_lost(node);
        }
    }

    /// Declines leadership transfers from now on, before the node stops. It can still be elected if
    /// no other node can lead.
    pub fn decline_transfers(&self) {
        self.context.leaving.store(true, Ordering::Release);
    }

    /// Sets which nodes should succeed a leader that is lost or leaves: lower ranks first.
    pub fn rank_leaders(&self, ranks: BTreeMap<NodeId, usize>) {
        *self.context.leader_ranks.lock() = ranks;
    }

    /// Transfers as many leaderships as possible before `deadline`; returns how many remain.
    pub async fn transfer_all_leaderships(&self, deadline: Instant) -> usize {
        let leading = |group: &Arc<Group>| group.status().state == RaftRole::Leader;
        let led: Vec<_> = self.groups().into_iter().filter(leading).collect();
        let transfers = led.iter().map(|group| group.transfer_leadership(None, deadline));
        let results = futures_util::future::join_all(transfers).await;
        results.iter().filter(|result| result.is_err()).count()
    }

    /// Runs [`Group::reclaim`]. Concurrent calls on a node are refused, because each saturates the
    /// disk. It also fails if the disk has no room for the files that the replica shares.
    pub async fn reclaim(&self, group: Arc<Group>) -> Result<Reclaimed, GroupError> {
        let Ok(guard) = self.compaction_lock.clone().try_lock_owned() else {
            return Err(GroupError::Overloaded { retry_after: RECLAIM_RETRY });
        };
        let (sender, done) = oneshot::channel();
        let room = self.room();
        let reclaim = async move {
            let reclaimed = group.reclaim_within(Some(room)).await;
            // Held until now even if the caller left, and released before replying so that the
            // caller can start another.
            drop(guard);
            let _ = sender.send(reclaimed);
        };
        self.context.exec.spawn("reclaim", Box::pin(reclaim));
        done.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Stops every group. Nothing is flushed: the log holds it all.
    pub async fn shutdown(&self) {
        let groups = std::mem::take(&mut *self.groups.write());
        for group in groups.values() {
            group.shutdown().await;
        }
        let prepared = std::mem::take(&mut *self.prepared.lock());
        // These are the last handles, so dropping them closes the stores.
        let _ = blocking(&*self.context.exec, move || drop(prepared)).await;
    }

    async fn watch_health(self: Arc<Self>) {
        let mut probe = DiskProbe::new(self.context.log.clone());
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = tokio::time::sleep(PROBE_INTERVAL) => {}
            }
            let disk = probe.tick();
            if disk == DiskHealth::Hung {
                tracing::error!("the log's disk has not finished a sync for 20 s: stopping");
                (self.on_hang)();
                return;
            }
            let well = disk == DiskHealth::Healthy;
            let changed = self.context.healthy.swap(well, Ordering::AcqRel) != well;
            if changed {
                tracing::warn!(well, "the log disk's health changed");
            }
            // Repeated while stalled: a transfer may become possible once a follower catches up.
            // Spawned, because this task must keep watching for a hang.
            if changed || !well {
                let groups = self.groups();
                let notify = async move {
                    for group in groups {
                        group.on_disk_health().await;
                    }
                };
                self.context.exec.spawn("set healthy", Box::pin(notify));
            }
        }
    }

    /// Transfers leadership away while this node cannot accept writes because of a skewed clock or
    /// a full log. If no voter accepts, the leader stays and still serves reads. Also reports all
    /// group clocks to the node's clock.
    async fn watch_clock_and_log_space(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.next_round(PROBE_INTERVAL) => {}
            }
            for group in self.groups() {
                self.context.clock.observe(HybridTime(group.clock()).ms());
            }
            if self.context.clock.is_ahead() {
                self.persist_cluster_time().await;
            }
            if !self.context.accepts_writes() {
                self.transfer_all_leaderships(transfer_deadline(self.timing())).await;
            }
        }
    }

    /// See [`META_CLOCK_LAG_MS`].
    async fn persist_cluster_time(&self) {
        let Some(meta) = self.group(META_SHARD).filter(|meta| meta.leads()) else { return };
        let due_ms = HybridTime(meta.clock()).ms().saturating_add(META_CLOCK_LAG_MS);
        if self.context.clock.now_ms() > due_ms {
            // On failure, the next check retries.
            let _ = tokio::time::timeout(
                self.timing().stretch(TRANSFER_TIMEOUT, 2),
                meta.update_settings(Vec::new()),
            )
            .await;
        }
    }

    /// Transfers leadership away from suspect replicas, and opens replicas that were waiting for
    /// disk space.
    async fn watch_stores(self: Arc<Self>) {
        let mut checking = None;
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.next_round(PURGE_INTERVAL) => {}
            }
            self.open_awaiting_space().await;
            // A check asks the file system, which may hang. The transfers must not wait for that.
            let check = checking.get_or_insert_with(|| {
                let groups = self.groups();
                let check = move || groups.iter().for_each(|group| group.check_store());
                Box::pin(blocking(&*self.context.exec, check))
            });
            if tokio::time::timeout(PURGE_INTERVAL, check).await.is_ok() {
                checking = None;
            }
            for group in self.groups() {
                if group.is_suspect() && group.leads() {
                    // Without an eligible voter it stays leader until the next attempt.
                    let _ = group.transfer_leadership(None, transfer_deadline(self.timing())).await;
                }
            }
        }
    }

    /// Lets the batch interval follow the node's load.
    async fn adjust_batch_interval(self: Arc<Self>) {
        if self.context.exec.simulates_overload() {
            return self.context.batch_interval.set_longest();
        }
        tokio::select! {
            () = self.context.stop.cancelled() => {}
            () = self.context.batch_interval.follow_load() => {}
        }
    }

    /// Samples each leader's last log index over time, to measure replication lag.
    async fn sample_growth(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.next_round(self.context.timing.heartbeat) => {}
            }
            for group in self.groups() {
                group.sample_growth();
            }
        }
    }
}

/// Returns a log completion callback that sends its result to `done`.
fn log_callback(done: oneshot::Sender<Result<(), Arc<Error>>>) -> Done {
    // The caller may have timed out.
    Box::new(move |result| drop(done.send(result)))
}

fn log_result(
    result: Result<Result<(), Arc<Error>>, oneshot::error::RecvError>,
) -> Result<(), Error> {
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(Error::invalid(error.to_string())),
        Err(_) => Err(Error::invalid("the log's writer has stopped")),
    }
}
