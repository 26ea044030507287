//! All groups of a node: which there are, their common resources, and the node-wide duties.
//!
//! Owns creating, opening, stopping and destroying replicas, the disk's health, and the purging of
//! the shared log. Does not know why a replica is created: that is placement's business.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::META_SHARD;
use coracle_storage::exec::Exec;
use coracle_storage::log::{Done, Log, LogStats};
use coracle_storage::state::{Engines, OpenState, ReplicaState};
use coracle_storage::{Error, ReplicaId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::{Circumstances, Clock, HybridTime};
use crate::descriptor::Descriptor;
use crate::environment::Environment;
use crate::error::GroupError;
use crate::group::{Group, Reclaimed, Start, bootstrap_entry};
use crate::health::{Disk, PROBE_INTERVAL, Probe};
use crate::leadership::Standing;
use crate::lease::Timing;
use crate::observer::Observer;
use crate::runtime::Ticks;
use crate::snapshot::blocking;
use crate::state_machine::{SharedState, store_dir};
use crate::transport::{Answering, Transport, TransportError};
use crate::turns::Turns;
use crate::types::{NodeId, ShardId};

mod birth;
mod bound_log;
mod expected;
mod garbage;
mod log_budget;
mod lost;
mod opening;
mod removal;
mod tidy;

use expected::Expected;
pub use log_budget::LogBudget;
use opening::{home_bytes, make_room, write_home};
use removal::Destroying;

/// How often the shared log's size is looked at.
const COMPACT_INTERVAL: Duration = Duration::from_secs(1);
/// When to come back while another replica's store is being rewritten.
const RECLAIM_RETRY: Duration = Duration::from_secs(5);
/// For so long a leader whose clock strays looks for a successor, before it looks at the clock again.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// While groups are stamped with a later time than clocks show, only their own clocks keep it over a restart of all
/// nodes. So that of the meta group is no further behind than this, whether anybody writes or not.
const TIME_KEPT_MS: u64 = 60_000;

/// What a node hands to its host.
pub struct Options {
    /// The directory that holds one store per replica.
    pub shards: PathBuf,
    /// Times of consensus, the same on all nodes.
    pub timing: Timing,
    /// The node's shared log.
    pub log: Log,
    /// What the shared log may take before the oldest unflushed replica is flushed.
    pub log_budget: LogBudget,
    /// Opens stores.
    pub engines: Arc<dyn Engines>,
    /// Where work runs.
    pub exec: Arc<dyn Exec>,
    /// Source of stamps.
    pub clock: Arc<dyn Clock>,
    /// The way to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Hears where time goes.
    pub observer: Arc<dyn Observer>,
    /// Seeds the numbers of streams and transfers; different at every start of a node.
    pub incarnation: u64,
    /// Ends everything when cancelled.
    pub stop: CancellationToken,
    /// Called when the disk hangs for good.
    pub on_hang: Arc<dyn Fn() + Send + Sync>,
}

/// What is created and destroyed in turn. Whoever takes both turns takes the shard's first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Shard(ShardId),
    Replica(ReplicaId),
}

/// How a replica is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// It runs, or is about to.
    Runs,
    /// It is there and does not run: its log or its state is damaged, or it has stopped by itself.
    Damaged,
    /// It is not there: never made, or destroyed.
    Absent,
}

/// All groups of a node.
pub struct Host {
    environment: Arc<Environment>,
    shards: PathBuf,
    log_budget: LogBudget,
    groups: RwLock<BTreeMap<ShardId, Arc<Group>>>,
    /// One creation or destruction at a time, of one shard and of one replica: one that takes long
    /// holds up no other shard's.
    turns: Turns<Key>,
    destroying: Destroying,
    /// Of splits that are about to come.
    expected: Mutex<BTreeMap<ReplicaId, Expected>>,
    on_hang: Arc<dyn Fn() + Send + Sync>,
    /// Replicas that did not open, and why.
    failed: Mutex<Vec<(ReplicaId, String)>>,
    /// Replicas that will be opened once the disk has room.
    without_room: Mutex<BTreeSet<ReplicaId>>,
    /// See [`Host::reclaim`].
    reclaiming: Arc<tokio::sync::Mutex<()>>,
}

impl Host {
    /// Bytes of snapshots that were sent to other nodes and taken there, since the node started.
    pub fn snapshot_bytes_sent(&self) -> u64 {
        self.environment.slots.sent_bytes.load(Ordering::Relaxed)
    }

    /// A host without groups, and its duties running.
    pub fn new(options: Options) -> Arc<Self> {
        let environment = Arc::new(Environment {
            timing: options.timing,
            ticks: Ticks::new(options.timing.heartbeat),
            log: options.log,
            engines: options.engines,
            exec: options.exec,
            clock: options.clock,
            transport: options.transport,
            observer: options.observer,
            slots: Arc::default(),
            stop: options.stop,
            healthy: AtomicBool::new(true),
            leaving: AtomicBool::new(false),
            numbers: AtomicU64::new(options.incarnation << 16),
            births: Arc::default(),
        });
        let host = Arc::new(Self {
            environment,
            shards: options.shards,
            log_budget: options.log_budget,
            groups: RwLock::default(),
            turns: Turns::default(),
            destroying: Destroying::default(),
            expected: Mutex::default(),
            on_hang: options.on_hang,
            failed: Mutex::default(),
            without_room: Mutex::default(),
            reclaiming: Arc::default(),
        });
        let nursery: Weak<Self> = Arc::downgrade(&host);
        host.environment.births.set_nursery(nursery);
        let exec = host.environment.exec.clone();
        exec.spawn("health", Box::pin(host.clone().watch_health()));
        exec.spawn("clock", Box::pin(host.clone().watch_writes()));
        exec.spawn("stores", Box::pin(host.clone().watch_stores()));
        exec.spawn("compact", Box::pin(host.clone().bound_log()));
        exec.spawn("forget", Box::pin(host.clone().forget_destroyed()));
        exec.spawn("tidy", Box::pin(host.clone().tidy()));
        exec.spawn("garbage", Box::pin(host.clone().clear_garbage()));
        exec.spawn("growth", Box::pin(host.clone().sample_growth()));
        host
    }

    /// Creates a replica on this node, or finds the one that is there. Durable when it returns. Goes
    /// on when the caller gives up waiting: half a creation would block the shard.
    pub async fn create(
        self: &Arc<Self>,
        replica: ReplicaId,
        initial: Descriptor,
    ) -> Result<Arc<Group>, Error> {
        self.create_with_members(replica, initial, None).await
    }

    /// Creates a replica like [`Host::create`]. With `members`, a new replica starts with the group's initial
    /// membership, and can be elected if the replica that calls [`Group::initialize`] fails. Both must be
    /// given the same members.
    pub async fn create_with_members(
        self: &Arc<Self>,
        replica: ReplicaId,
        initial: Descriptor,
        members: Option<BTreeMap<u64, NodeId>>,
    ) -> Result<Arc<Group>, Error> {
        let (answer, created) = oneshot::channel();
        let host = self.clone();
        let create = async move {
            let _ = answer.send(host.create_whole(replica, initial, members).await);
        };
        self.environment.exec.spawn("create", Box::pin(create));
        created.await.unwrap_or_else(|_| Err(Error::invalid("the node is stopping")))
    }

    async fn create_whole(
        &self,
        replica: ReplicaId,
        initial: Descriptor,
        members: Option<BTreeMap<u64, NodeId>>,
    ) -> Result<Arc<Group>, Error> {
        let shard = ShardId(initial.shard);
        let _shard = self.turns.take(Key::Shard(shard)).await;
        let _replica = self.turns.take(Key::Replica(replica)).await;
        if let Some(group) = self.group(shard) {
            if group.replica() == replica {
                return Ok(group);
            }
            return Err(Error::invalid(format!(
                "{shard} has replica {} on this node already",
                group.replica().0
            )));
        }
        if let Some(parent) = self.holder_of(&initial) {
            return Err(Error::invalid(format!(
                "{parent} still holds keys of {shard} on this node: it has to pass the split first, and brings \
                 this replica along"
            )));
        }
        // What did not open is not made anew: its log, or its state, is still here.
        if self.is_kept(replica) {
            let why = format!("replica {} of {shard} is here, and does not run", replica.0);
            return Err(Error::invalid(why));
        }
        match self.environment.log.state(replica) {
            Err(Error::UnknownReplica(_)) => {
                if self.environment.log.was_destroyed(replica)? {
                    let why = format!("replica {} of {shard} was destroyed here", replica.0);
                    return Err(Error::invalid(why));
                }
            }
            Err(error) => return Err(error),
            Ok(_) => {
                let why = format!("replica {} of {shard} is here, and does not run", replica.0);
                return Err(Error::invalid(why));
            }
        }
        self.remove_expected(replica).await?;
        let live = store_dir(&self.shards, replica.0);
        let (engines, dir, home) =
            (self.environment.engines.clone(), live.clone(), initial.clone());
        let made = blocking(&*self.environment.exec, move || {
            make_room(&*engines, &dir)?;
            let store = ReplicaState::open(&*engines, &dir, OpenState { create: true })?;
            write_home(&store, &home)?;
            SharedState::open(store).map_err(|error| Error::io(&dir, error))
        });
        let state = made.await.map_err(Error::invalid)??;
        // The store first: a crash in between leaves a directory that the log does not know.
        let (done, created) = oneshot::channel();
        self.environment.log.create(replica, told(done));
        ended(created.await)?;
        if let Some(members) = members {
            let (done, appended) = oneshot::channel();
            self.environment.log.append(replica, vec![bootstrap_entry(members)], told(done));
            ended(appended.await)?;
        }
        self.start(replica, live, state, initial, false).await
    }

    /// The group on this node, of another shard, that holds a part of an arc. An empty replica of a child
    /// beside a parent that has not passed the split would keep the parent from bringing the child
    /// along: what the parent then drops would be left to those who made it themselves.
    fn holder_of(&self, initial: &Descriptor) -> Option<ShardId> {
        let overlaps = |group: &&Arc<Group>| {
            group
                .descriptor()
                .is_some_and(|held| held.shard != initial.shard && held.overlaps(initial))
        };
        self.groups().iter().find(overlaps).map(|group| group.shard())
    }

    async fn start(
        &self,
        replica: ReplicaId,
        live: PathBuf,
        state: SharedState,
        initial: Descriptor,
        restarted: bool,
    ) -> Result<Arc<Group>, Error> {
        let shard = ShardId(initial.shard);
        if let Some(other) = self.group(shard) {
            let other = other.replica().0;
            return Err(Error::invalid(format!("replica {other} of {shard} runs already")));
        }
        let start = Start { shard, replica, live, state, initial, restarted };
        let group = Group::start(start, self.environment.clone()).await?;
        // Before anybody is told the time.
        self.environment.clock.reached(HybridTime(group.clock()).ms());
        let stopping = {
            let mut groups = self.groups.write();
            // Or it was lost while it was opened.
            let stopping = self.environment.stop.is_cancelled() || self.is_kept(replica);
            if !stopping {
                let before = groups.insert(shard, group.clone());
                assert!(before.is_none(), "a node holds at most one replica of a shard");
            }
            stopping
        };
        if stopping {
            // Whoever stops the node's groups has passed: nobody else would stop this one.
            group.shutdown().await;
            return Err(Error::invalid("the node is stopping"));
        }
        Ok(group)
    }

    /// The group of a shard, where this node holds a replica.
    pub fn group(&self, shard: ShardId) -> Option<Arc<Group>> {
        self.groups.read().get(&shard).cloned()
    }

    /// Replicas that are on this node and do not run, or are damaged, and why.
    pub fn failed(&self) -> Vec<String> {
        let stopped = self.groups().into_iter().filter_map(|group| {
            let damage = || group.damage().map(|error| error.to_string());
            let why = group.status().failed.or_else(damage)?;
            Some(format!("replica {}: {why}", group.replica().0))
        });
        let failed: Vec<String> = self.failed.lock().iter().map(|(_, why)| why.clone()).collect();
        failed.into_iter().chain(stopped).collect()
    }

    /// Whether a replica did not open, and is left for whoever has to look.
    fn is_kept(&self, replica: ReplicaId) -> bool {
        self.failed.lock().iter().any(|(failed, _)| *failed == replica)
    }

    /// How a replica of this node is, as far as the node knows.
    pub fn condition(&self, replica: ReplicaId) -> Condition {
        let running = self.groups().into_iter().find(|group| group.replica() == replica);
        match running {
            Some(group) if group.status().failed.is_some() => return Condition::Damaged,
            Some(_) => return Condition::Runs,
            None => {}
        }
        if self.is_kept(replica) {
            return Condition::Damaged;
        }
        match self.environment.log.state(replica) {
            Err(Error::UnknownReplica(_)) => Condition::Absent,
            Err(Error::Recovering { .. }) => Condition::Damaged,
            // It is being made, or removed, or the node ends.
            Ok(_) | Err(_) => Condition::Runs,
        }
    }

    /// Figures of the node's shared log.
    pub fn log_stats(&self) -> LogStats {
        self.environment.log.stats()
    }

    /// What waits or is under way in all groups, by name. Where nobody asks for anything, each number comes back to zero.
    pub fn under_way(&self) -> Vec<(&'static str, u64)> {
        let mut sums = [0; 4];
        for group in self.groups() {
            sums.iter_mut().zip(group.waiting()).for_each(|(sum, number)| *sum += number);
        }
        let names = ["bytes of writes", "versions to fix", "reads", "versions being fixed"];
        let slots = ["snapshots being sent", "snapshots being received"];
        let taken = slots.into_iter().zip(self.environment.slots.taken());
        names.into_iter().zip(sums).chain(taken).collect()
    }

    /// All groups, by shard.
    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.groups.read().values().cloned().collect()
    }

    /// Whether the log's disk finishes its syncs in time.
    pub fn healthy(&self) -> bool {
        self.environment.healthy()
    }

    /// Takes a question of a peer's replica. The call itself gives it its place in the order.
    pub fn answer(
        &self,
        from: NodeId,
        shard: ShardId,
        to_replica: ReplicaId,
        question: Bytes,
    ) -> Answering {
        match self.group(shard).filter(|group| group.replica() == to_replica) {
            Some(group) => group.answer(from, question),
            None => Box::pin(std::future::ready(Err(TransportError::Unreachable(format!(
                "replica {} of {shard} is not on this node",
                to_replica.0
            ))))),
        }
    }

    /// The connections to a node broke: the groups that it led may campaign sooner.
    pub fn peer_lost(&self, node: NodeId) {
        for group in self.groups() {
            group.peer_lost(node);
        }
    }

    /// From now on nobody hands a leadership over to this node, which is about to stop. It may still be elected: where no
    /// other can lead.
    pub fn take_no_leads(&self) {
        self.environment.leaving.store(true, Ordering::Release);
    }

    /// Hands over every leadership that can be handed over before `deadline`; returns how many are
    /// left.
    pub async fn hand_over_all(&self, deadline: Instant) -> usize {
        let leading = |group: &Arc<Group>| group.status().state == Standing::Leader;
        let led: Vec<_> = self.groups().into_iter().filter(leading).collect();
        let handed = led.iter().map(|group| group.hand_over(None, deadline));
        let results = futures_util::future::join_all(handed).await;
        results.iter().filter(|result| result.is_err()).count()
    }

    /// See [`Group::reclaim`]. One at a time on a node, since each takes what the disk gives; another
    /// is refused meanwhile.
    pub async fn reclaim(&self, group: Arc<Group>) -> Result<Reclaimed, GroupError> {
        let Ok(turn) = self.reclaiming.clone().try_lock_owned() else {
            return Err(GroupError::Overloaded { retry_after: RECLAIM_RETRY });
        };
        let (answer, done) = oneshot::channel();
        let reclaim = async move {
            let reclaimed = group.reclaim().await;
            // Kept until here, whether anybody waits or not; whoever hears the answer may ask again.
            drop(turn);
            let _ = answer.send(reclaimed);
        };
        self.environment.exec.spawn("reclaim", Box::pin(reclaim));
        done.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Stops every group. Nothing is flushed: the log holds it all.
    pub async fn shutdown(&self) {
        let groups = std::mem::take(&mut *self.groups.write());
        for group in groups.values() {
            group.shutdown().await;
        }
        let expected = std::mem::take(&mut *self.expected.lock());
        // Nobody else holds them: with this they are closed.
        let _ = blocking(&*self.environment.exec, move || drop(expected)).await;
    }

    async fn watch_health(self: Arc<Self>) {
        let mut probe = Probe::new(self.environment.log.clone());
        loop {
            tokio::select! {
                () = self.environment.stop.cancelled() => return,
                () = tokio::time::sleep(PROBE_INTERVAL) => {}
            }
            let disk = probe.tick();
            if disk == Disk::Hung {
                tracing::error!("the log's disk has not finished a sync for 20 s: stopping");
                (self.on_hang)();
                return;
            }
            let well = disk == Disk::Well;
            let changed = self.environment.healthy.swap(well, Ordering::AcqRel) != well;
            if changed {
                tracing::warn!(well, "the log's disk changed");
            }
            // While it stalls again and again: a leadership that could not be handed over at first
            // can be once the follower has caught up. Beside this task, which must see a hang.
            if changed || !well {
                let groups = self.groups();
                let set = async move {
                    for group in groups {
                        group.follow_health().await;
                    }
                };
                self.environment.exec.spawn("set healthy", Box::pin(set));
            }
        }
    }

    /// A leader whose clock strays refuses writes, for as long as nobody sets the clock right, and one whose log has no
    /// room keeps them waiting. So it hands over to voters who can take writes, as they say themselves. Where none can, it
    /// goes on: it still serves reads. And the node hears how far the clocks of groups have come that others lead.
    async fn watch_writes(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.environment.stop.cancelled() => return,
                () = tokio::time::sleep(PROBE_INTERVAL) => {}
            }
            for group in self.groups() {
                self.environment.clock.reached(HybridTime(group.clock()).ms());
            }
            if self.environment.clock.is_ahead() {
                self.keep_time().await;
            }
            if !self.environment.takes_writes() {
                self.hand_over_all(Instant::now() + HAND_OVER_MAX).await;
            }
        }
    }

    /// See [`TIME_KEPT_MS`].
    async fn keep_time(&self) {
        let Some(meta) = self.group(META_SHARD).filter(|meta| meta.leads()) else { return };
        let kept_ms = HybridTime(meta.clock()).ms().saturating_add(TIME_KEPT_MS);
        if self.environment.clock.now_ms() > kept_ms {
            // Where it fails, the next look finds it as late.
            let _ = tokio::time::timeout(HAND_OVER_MAX, meta.adopt(Vec::new())).await;
        }
    }

    /// A leader whose state is damaged hands over: others can read what it cannot. And opens what found no room.
    async fn watch_stores(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.environment.stop.cancelled() => return,
                () = tokio::time::sleep(COMPACT_INTERVAL) => {}
            }
            self.open_what_waits_for_room().await;
            for group in self.groups() {
                group.check_store();
                if group.is_damaged() && group.leads() {
                    // Without a voter that may lead it goes on, and is asked again.
                    let _ = group.hand_over(None, Instant::now() + HAND_OVER_MAX).await;
                }
            }
        }
    }

    /// Lets every leader remember when its log reached which index: what lag is measured by.
    async fn sample_growth(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.environment.stop.cancelled() => return,
                () = tokio::time::sleep(self.environment.timing.heartbeat) => {}
            }
            for group in self.groups() {
                group.sample_growth();
            }
        }
    }
}

/// Tells whoever waits for the log.
fn told(done: oneshot::Sender<Result<(), Arc<Error>>>) -> Done {
    // Whoever gave up waiting wants to know no more.
    Box::new(move |result| drop(done.send(result)))
}

fn ended(result: Result<Result<(), Arc<Error>>, oneshot::error::RecvError>) -> Result<(), Error> {
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(Error::invalid(error.to_string())),
        Err(_) => Err(Error::invalid("the log's writer has stopped")),
    }
}
