//! Exchanges disk and clock status with the other nodes as often as heartbeats, and acts on it.
//!
//! A leader refuses writes that add data while no majority of voters has its disk reserve free
//! (`disk_space`). This takes effect before disks are full, because a full disk can neither flush
//! nor compact to recover.

pub(crate) mod rollback;
mod disk_space;
mod stalled;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::peer::{KnownNode, Memory, NodeFacts};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{NodeState, Ring, ShardId, ShardMap};
use coracle_raft::error::GroupError;
use coracle_raft::host::{Collected, Host};
use coracle_raft::network::transport::append_committed;
use coracle_raft::types::NodeId;
use coracle_server_base::clock::{OutOfBound, PeerClocks, RoundTrips};
use coracle_server_base::lateness::{self, Lateness};
use coracle_server_base::shard_map::MapCache;
use coracle_server_control::IdentityStore;
use coracle_server_request::call::growth::Growth;
use coracle_server_request::route::WriteGate;
use coracle_storage_env::exec::{Exec, NextStep};
use coracle_storage_env::fs::{Fs, Space};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::data_dir::DataDir;
use crate::transport::PeerEvents;
use disk_space::{Disk, PACE_INTERVAL, Pacer};
use rollback::RollbackDetector;
use stalled::StalledShards;

/// Interval between readings of the free space. The writes of this time must fit into half of the
/// smallest reserve.
const SPACE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a node with a critically full disk checks for leaderships to transfer.
const SHED_INTERVAL: Duration = Duration::from_secs(1);
/// Least pause between attempts to free space on a full disk.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// Limit of that pause, which doubles after each attempt whose compactions do not fit.
const FUTILE_PAUSE_MAX: Duration = Duration::from_secs(120);
/// Further attempts once the disk has its reserve again. The last deletes leave the history later
/// than those that ended the outage, and without their space the next one would follow at once.
const FREE_SPACE_EXTRA_ATTEMPTS: u32 = 6;
/// Multiple of an attempt's duration that the next one waits, because each samples all stores.
const FREE_SPACE_PAUSE_FACTOR: u32 = 2;
/// Least pause between sweeps of finished tasks on a full disk. One that fails reads all queues again.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(30);
/// Intervals to wait first for the controller, which can choose better leaders.
const SHED_AFTER: usize = 5;
/// Maximum concurrent leadership transfers.
const SHED_CONCURRENCY: usize = 32;
/// Time after a pause in which the node may still read messages that waited it out.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

/// Disk, clock and rollback state shared between this node and its peers.
pub(crate) struct Gossip {
    fs: Arc<dyn Fs>,
    exec: Arc<dyn Exec>,
    dir: PathBuf,
    reserve_bytes: u64,
    /// Clock samples of all nodes.
    pub(crate) clocks: Arc<PeerClocks>,
    round_trips: Mutex<RoundTrips>,
    lateness: Arc<Lateness>,
    map: Arc<MapCache>,
    data_dir: Arc<DataDir>,
    host: OnceCell<Arc<Host>>,
    /// The last reading of [`Gossip::watch_space`].
    space: Mutex<Option<(Space, u64)>>,
    pacer: Mutex<Pacer>,
    /// For each connected peer, its spare bytes if its disk is full.
    peer_disks: Mutex<BTreeMap<NodeId, Option<u64>>>,
    stalled: Mutex<StalledShards>,
    rollback: Arc<RollbackDetector>,
    on_fatal: Arc<dyn Fn(String) + Send + Sync>,
    started: Instant,
}

impl Gossip {
    /// Creates the state. `on_superseded` stops the node if its identity is taken or lost.
    pub(crate) fn new(
        (fs, exec): (Arc<dyn Fs>, Arc<dyn Exec>),
        reserve_bytes: u64,
        (clocks, lateness): (Arc<PeerClocks>, Arc<Lateness>),
        map: Arc<MapCache>,
        data_dir: Arc<DataDir>,
        on_superseded: Arc<dyn Fn(String) + Send + Sync>,
    ) -> Arc<Self> {
        let dir = data_dir.dir().to_owned();
        let on_fatal = on_superseded.clone();
        let rollback =
            RollbackDetector::new(data_dir.clone(), exec.clone(), map.clone(), on_superseded);
        let space = Mutex::new(fs.space(&dir).ok().map(|space| (space, 0)));
        Arc::new(Self {
            fs,
            exec,
            dir,
            reserve_bytes,
            clocks,
            round_trips: Mutex::new(RoundTrips::new(Instant::now())),
            lateness,
            map,
            data_dir,
            host: OnceCell::new(),
            space,
            pacer: Mutex::default(),
            peer_disks: Mutex::default(),
            stalled: Mutex::default(),
            rollback,
            on_fatal,
            started: Instant::now(),
        })
    }

    /// Registers the host, whose groups campaign when a peer disconnects.
    pub(crate) fn set_host(&self, host: Arc<Host>) {
        // Once per node; a second call would be the same host.
        let _ = self.host.set(host);
    }

    /// Returns the rollback detector.
    pub(crate) fn rollback(&self) -> &Arc<RollbackDetector> {
        &self.rollback
    }

    /// Returns the last space reading of the data directory's file system.
    pub(crate) fn space(&self) -> Option<Space> {
        self.space_and_unflushed().map(|(space, _)| space)
    }

    /// Returns that reading, and the bytes that awaited a flush at its time.
    fn space_and_unflushed(&self) -> Option<(Space, u64)> {
        *self.space.lock()
    }

    /// Keeps that reading up to date, on a thread of its own. A hung file system never answers, and
    /// the async threads must go on to notice that.
    pub(crate) async fn watch_space(self: Arc<Self>, stop: CancellationToken) {
        let exec = self.exec.clone();
        let read = move || {
            let unflushed_bytes = self.host.get().map_or(0, |host| host.write_buffer_bytes());
            let reading = self.fs.space(&self.dir).ok().map(|space| (space, unflushed_bytes));
            *self.space.lock() = reading;
            NextStep::AfterWake
        };
        let reader = exec.worker("free space", Box::new(read));
        while stop.run_until_cancelled(tokio::time::sleep(SPACE_INTERVAL)).await.is_some() {
            reader.wake();
        }
    }

    /// Returns the free space that the pending flushes will leave.
    fn spare_bytes(&self) -> Option<u64> {
        let (space, unflushed_bytes) = self.space_and_unflushed()?;
        Some(space.free_bytes.saturating_sub(unflushed_bytes))
    }

    /// Returns the disk space to keep free.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }

    /// Whether this node's disk is under its reserve, or will be far under it after its flushes.
    pub(crate) fn disk_full(&self) -> bool {
        self.space_and_unflushed().is_some_and(|(space, unflushed_bytes)| {
            disk_space::is_full(space.free_bytes, unflushed_bytes, self.reserve_bytes)
        })
    }

    /// Names the voters of a shard whose disks are full, if the others are no majority.
    pub(crate) fn full_majority(&self, shard: ShardId) -> Option<String> {
        let voters = self.voter_disks(shard);
        let disks: Vec<Disk> = voters.iter().map(|(_, disk)| *disk).collect();
        disk_space::is_mostly_full(&disks).then(|| full_nodes(&voters).join(", "))
    }

    /// Returns the peers whose shortest recent round trip took `least` or longer, with that time.
    pub(crate) fn distant_peers(&self, least: Duration) -> Vec<(NodeId, Duration)> {
        self.round_trips.lock().distant_peers(Instant::now(), least)
    }

    /// Returns the shortest recent round trip to a peer, if one was measured.
    pub(crate) fn round_trip(&self, peer: NodeId) -> Option<Duration> {
        self.round_trips.lock().shortest(Instant::now(), peer)
    }

    /// Returns how long a message can have waited for this node, if it has just paused.
    fn backlog_age(&self) -> Option<Duration> {
        let paused = self.lateness.recent_pauses(BACKLOG_TIME);
        (!paused.is_zero()).then(|| paused + lateness::TICK + BACKLOG_TIME)
    }

    fn is_any_peer_full(&self) -> bool {
        self.peer_disks.lock().values().any(Option::is_some)
    }

    fn is_critically_full(&self) -> bool {
        let space = self.space();
        space.is_some_and(|space| {
            disk_space::is_critically_full(space.free_bytes, self.reserve_bytes)
        })
    }

    /// Returns the disk state of each voter of `shard`.
    fn voter_disks(&self, shard: ShardId) -> Vec<(NodeId, Disk)> {
        let local = self.data_dir.node_identity().map(|local| local.node);
        let peers = self.peer_disks.lock();
        let disk = |node: NodeId| {
            let is_full = if Some(node) == local {
                Some(self.disk_full())
            } else {
                peers.get(&node).map(Option::is_some)
            };
            match is_full {
                Some(true) => Disk::Full,
                Some(false) => Disk::HasSpace,
                None => Disk::Unknown,
            }
        };
        let map = self.map.current();
        let shard = map.as_ref().and_then(|map| map.shard(shard));
        shard
            .iter()
            .flat_map(|shard| shard.voters())
            .map(|voter| (voter.node, disk(voter.node)))
            .collect()
    }

    /// Returns whether disk space allows the local replica to accept a message. A critically full
    /// node rejects entries that its group can commit without it.
    pub(crate) fn accepts_message(&self, shard: ShardId, request: &Bytes) -> bool {
        if !self.is_critically_full() {
            return true;
        }
        let Some(committed) = append_committed(request) else { return true };
        let disks: Vec<Disk> = self.voter_disks(shard).into_iter().map(|(_, disk)| disk).collect();
        let group = self.host.get().and_then(|host| host.group(shard));
        let last = group.and_then(|group| group.status().last_index).unwrap_or(0);
        !disk_space::accepts_writes(&disks)
            || disk_space::accepts_entries(committed, last, self.started.elapsed())
            || self.stalled.lock().is_reported(Instant::now(), shard)
    }

    /// Returns the shards led by this node that have pending entries but commit nothing. Tracked
    /// only while a peer's disk is full.
    fn stalled(&self) -> Vec<u64> {
        let pending = || {
            let host = self.host.get().filter(|_| self.is_any_peer_full());
            let led = host.iter().flat_map(|host| host.groups()).filter(|group| group.leads());
            let pending = led.filter_map(|group| {
                let status = group.status();
                let committed = status.committed.map_or(0, |at| at.index);
                (status.last_index > Some(committed)).then_some((group.shard(), committed))
            });
            pending.collect()
        };
        self.stalled.lock().local(Instant::now(), pending)
    }
}

impl PeerEvents for Gossip {
    fn on_disconnect(&self, node: NodeId) {
        // Its disk status is now stale, and a majority may exist without it.
        self.peer_disks.lock().remove(&node);
        if let Some(host) = self.host.get() {
            host.peer_lost(node);
        }
    }

    fn on_discovered(&self, node: &KnownNode) {
        let (data_dir, node) = (self.data_dir.clone(), node.clone());
        self.exec.blocking(Box::new(move || data_dir.save_peer(&node)));
    }

    fn on_removed(&self, node: NodeId) {
        self.peer_disks.lock().remove(&node);
        self.clocks.forget(node);
        self.round_trips.lock().forget(node);
        let data_dir = self.data_dir.clone();
        self.exec.blocking(Box::new(move || data_dir.remove_peer(node)));
    }

    fn facts(&self) -> NodeFacts {
        let stamped = self.round_trips.lock().stamp(Instant::now());
        NodeFacts {
            wall_ms: self.clocks.now_ms(),
            // Leaders pace writes by it.
            disk_free_bytes: self.spare_bytes().unwrap_or(0),
            disk_full: self.disk_full(),
            map_epoch: self.map.current().map_or(0, |map| map.epoch().0),
            elected: self.map.leader_changes(),
            shards_ms: self.clocks.ahead_ms(),
            stalled: self.stalled(),
            ..stamped
        }
    }

    fn on_facts(&self, node: NodeId, facts: NodeFacts, at: Instant) {
        let local = self.data_dir.node_identity().map(|local| local.node);
        if let (Some(map), Some(local)) = (self.map.current(), local) {
            let voters =
                || map.all_shards().flat_map(|shard| shard.voters()).map(|voter| voter.node);
            self.clocks.set_voters(map.epoch().0, local, || voters().collect());
        }
        let ends = (node, local.unwrap_or(NodeId(0)));
        let round_trip = self.round_trips.lock().receive(at, ends, &facts);
        self.clocks.record(at, node, facts.wall_ms, round_trip.or_else(|| self.backlog_age()));
        self.clocks.observe_cluster_time(facts.shards_ms);
        self.peer_disks.lock().insert(node, facts.disk_full.then_some(facts.disk_free_bytes));
        self.stalled.lock().record(at, &facts.stalled);
        self.map.observe_leaders(&facts.elected);
    }

    fn log_end(&self) -> u64 {
        self.host.get().map_or(0, |host| host.log_end())
    }

    fn required_version(&self) -> u32 {
        let active = self.map.current().map_or(0, |map| map.active_version());
        self.data_dir.marked_version().max(active)
    }

    fn is_copy(&self) -> bool {
        self.data_dir.is_unverified()
    }

    fn is_lost(&self, node: NodeId) -> bool {
        let map = self.map.current();
        map.is_some_and(|map| map.losses().is_some_and(|losses| losses.nodes.contains(&node.0)))
    }

    fn has_left(&self, node: NodeId) -> bool {
        let state = self.map.current().and_then(|map| Some(map.node(node)?.state));
        matches!(state, Some(NodeState::Decommissioned | NodeState::Gone))
    }

    fn on_shut_out(&self, by: NodeId) {
        (self.on_fatal)(format!(
            "n{by} refuses this node, because `coracle recover` has given it up as lost: move {} \
             away, and start with an empty data directory to join as a new node",
            self.dir.display()
        ));
    }

    fn on_start_history(&self, by: NodeId, memory: &Memory) {
        self.rollback.on_report(by, memory);
    }

    fn on_superseded(&self, by: &KnownNode) {
        self.rollback.on_superseded(by);
    }
}

impl WriteGate for Gossip {
    fn check(&self, shard: ShardId, growth: Growth) -> Result<(), Fault> {
        // A critically full disk is under its reserve too.
        if !(self.disk_full() || self.is_any_peer_full()) {
            return Ok(());
        }
        let voters = self.voter_disks(shard);
        let disks: Vec<Disk> = voters.iter().map(|(_, disk)| *disk).collect();
        if disk_space::accepts_writes(&disks) {
            return match growth {
                Growth::Adds | Growth::Rewrites => self.check_leader_disk(shard),
                Growth::DeletesRange | Growth::Deletes => Ok(()),
            };
        }
        if growth != Growth::Adds {
            return self.pace(growth, &voters);
        }
        let full = full_nodes(&voters);
        let message = format!(
            "shard {shard} accepts no new data: no majority of its voters has free space, the \
             disks of {} are under their reserve. Delete keys, free space there, or add a node",
            full.join(", ")
        );
        let fault = Fault::new(Reason::DiskFull, message);
        Err(fault
            .with(metadata::SHARD, shard)
            .with(metadata::NODE, full[0].trim_start_matches('n')))
    }
}

impl Gossip {
    /// Slows down the writes that pass a full disk, once they could prevent their own flush.
    /// The fullest voter decides, because a replica that cannot flush frees no space either.
    fn pace(&self, growth: Growth, voters: &[(NodeId, Disk)]) -> Result<(), Fault> {
        let own = self.spare_bytes().unwrap_or(u64::MAX);
        let spare_bytes = {
            let peers = self.peer_disks.lock();
            voters.iter().filter_map(|(node, _)| *peers.get(node)?).fold(own, u64::min)
        };
        if self.pacer.lock().admits(growth, (spare_bytes, self.reserve_bytes), Instant::now()) {
            return Ok(());
        }
        let message = "the shard's disks are nearly full, so this write waits until deleted values \
                       have left the history: try again, or see coracle doctor";
        Err(Fault::new(Reason::Overloaded, message).with_retry_after(PACE_INTERVAL))
    }

    /// Has the host free space while a disk is full. Leaders with free space take part, because
    /// only they can make their followers' deletes leave the history.
    pub(crate) async fn free_space(self: Arc<Self>, stop: CancellationToken) {
        let attempts = async {
            let (mut pause, mut remaining) = (FREE_SPACE_INTERVAL, 0_u32);
            let mut reclaim_at = Instant::now();
            loop {
                tokio::time::sleep(pause).await;
                let Some(host) = self.host.get() else { continue };
                remaining = match self.disk_full() {
                    true => 1 + FREE_SPACE_EXTRA_ATTEMPTS,
                    false => remaining.saturating_sub(1),
                };
                let began = Instant::now();
                if remaining > 0 || self.is_any_peer_full() {
                    host.age_history().await;
                }
                let is_futile = remaining > 0 && host.free_disk_space().await == Collected::InVain;
                // Workers wait for the space of their finished tasks, even if that is too little of
                // the backlog for a garbage scan.
                let map = self.map.current().filter(|_| self.disk_full() && began >= reclaim_at);
                for queues in map.iter().flat_map(|map| map.rings()).filter_map(Ring::queues) {
                    host.reclaim_keyspace(queues.id.0);
                    reclaim_at = Instant::now() + RECLAIM_INTERVAL;
                }
                let least = if is_futile { pause * 2 } else { FREE_SPACE_INTERVAL };
                pause = least.min(FUTILE_PAUSE_MAX).max(began.elapsed() * FREE_SPACE_PAUSE_FACTOR);
            }
        };
        stop.run_until_cancelled(attempts).await;
    }

    /// Refuses writes on a leader with a critically full disk, since a leader must store every
    /// entry. The controller or `shed_leaderships` will soon transfer the leadership.
    fn check_leader_disk(&self, shard: ShardId) -> Result<(), Fault> {
        let leads = || self.host.get()?.group(shard).map(|group| group.leads());
        if !self.is_critically_full() || leads() != Some(true) {
            return Ok(());
        }
        let message = "this node's disk is nearly full: another node will lead the shard";
        Err(Fault::new(Reason::NotLeader, message).with(metadata::SHARD, shard))
    }

    /// Transfers remaining leaderships once the disk has been critically full for a while. The meta
    /// group may have no leader, or a first-release one that ignores disk space.
    pub(crate) async fn shed_leaderships(self: Arc<Self>, stop: CancellationToken) {
        let mut rounds = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(SHED_INTERVAL) => {}
            }
            rounds = if self.is_critically_full() { rounds + 1 } else { 0 };
            let Some(host) = self.host.get().filter(|_| rounds > SHED_AFTER) else { continue };
            let led = host.groups().into_iter().filter(|group| group.leads());
            let within =
                host.timing().stretch(SHED_INTERVAL, coracle_raft::lease::TRANSFER_ROUND_TRIPS);
            let deadline = Instant::now() + within;
            let batch = shed_batch(led, |group| {
                disk_space::successor(&self.voter_disks(group.shard()), rounds)
            });
            let mut transfers = Vec::new();
            for (group, to) in batch {
                transfers.push(async move {
                    (group.shard(), group.transfer_leadership(Some(to), deadline).await)
                });
            }
            for (shard, result) in futures_util::future::join_all(transfers).await {
                if let Err(error) = result {
                    tracing::info!(%shard, %error, "disk nearly full and leadership transfer failed");
                }
            }
        }
    }
}

/// Names the voters whose disks are full.
fn full_nodes(voters: &[(NodeId, Disk)]) -> Vec<String> {
    let full = voters.iter().filter(|(_, disk)| *disk == Disk::Full);
    full.map(|(node, _)| format!("n{node}")).collect()
}

/// Pairs the next groups to transfer with their successors. Groups without a successor do not count
/// against the limit, or they would starve the others.
fn shed_batch<G>(
    led: impl Iterator<Item = G>,
    successor: impl Fn(&G) -> Option<NodeId>,
) -> Vec<(G, NodeId)> {
    led.filter_map(|group| successor(&group).map(|to| (group, to))).take(SHED_CONCURRENCY).collect()
}

/// Source of leader timestamps; fails while this node's clock is out of bounds.
pub(crate) struct LeaderClock {
    gossip: Arc<Gossip>,
    /// Last logged state, so that only changes are logged.
    out_of_bounds: AtomicBool,
}

impl LeaderClock {
    /// Creates the clock, initially assumed to be within bounds.
    pub(crate) fn new(gossip: Arc<Gossip>) -> LeaderClock {
        LeaderClock { gossip, out_of_bounds: AtomicBool::new(false) }
    }

    fn log_transition<T>(&self, checked: Result<T, OutOfBound>) -> Result<T, GroupError> {
        let was_out = self.out_of_bounds.swap(checked.is_err(), Ordering::Relaxed);
        match (&checked, was_out) {
            (Err(out), false) => tracing::warn!(%out, "writes are refused"),
            (Ok(_), true) => tracing::info!("the clock is within bounds again: accepting writes"),
            _ => {}
        }
        checked.map_err(|_| GroupError::ClockOutOfBound)
    }
}

impl coracle_raft::clock::Clock for LeaderClock {
    fn now_ms(&self) -> u64 {
        self.gossip.clocks.cluster_ms()
    }

    fn check(&self) -> Result<(), GroupError> {
        self.log_transition(self.gossip.clocks.check(CLOCK_BOUND))
    }

    fn timestamp_ms(&self) -> Result<u64, GroupError> {
        let Gossip { clocks, map, data_dir, .. } = &*self.gossip;
        let has_others = || match map.current() {
            Some(map) => has_others(&map),
            None => !data_dir.known_peers().is_empty(),
        };
        if clocks.awaits_first_sample() && has_others() {
            // A single-voter shard could be led by the one node whose clock is wrong.
            return Err(GroupError::NotLeader { leader: None });
        }
        self.log_transition(clocks.timestamp_ms(CLOCK_BOUND))
    }

    fn observe(&self, ms: u64) {
        self.gossip.clocks.observe_shard_clock(ms);
    }

    fn is_ahead(&self) -> bool {
        self.gossip.clocks.ahead_ms() > 0
    }

    fn has_reading(&self, node: NodeId) -> bool {
        self.gossip.clocks.has_sample(node)
    }

    fn may_vote(&self, node: NodeId) -> bool {
        self.gossip.clocks.may_vote(node)
    }
}

/// Returns whether the cluster has more than one node. Removed nodes send no clock samples and do
/// not count.
fn has_others(map: &ShardMap) -> bool {
    let has_left = |state| matches!(state, NodeState::Gone | NodeState::Decommissioned);
    map.nodes().filter(|node| !has_left(node.state)).nth(1).is_some()
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;

    #[test]
    fn shards_without_a_successor_do_not_starve_the_others() {
        let successor = |shard: &usize| (*shard >= SHED_CONCURRENCY).then_some(NodeId(2));
        let batch = shed_batch(0..3 * SHED_CONCURRENCY, successor);
        assert_eq!(batch.len(), SHED_CONCURRENCY);
        assert_eq!(batch[0], (SHED_CONCURRENCY, NodeId(2)));
    }

    #[test]
    fn last_remaining_node_needs_no_peer_clock() {
        let shard = |id| {
            let replicas = vec![v1::Replica { id: id + 1, node: 1, role: 1, ..Default::default() }];
            v1::Shard { id, epoch: 1, replicas, ..Default::default() }
        };
        let has_others = |state: NodeState| {
            let node =
                |id, state: NodeState| v1::Node { id, state: state.into(), ..Default::default() };
            let map = v1::ShardMap {
                cluster_id: "c".to_owned(),
                shards: vec![shard(0), shard(1)],
                nodes: vec![node(1, NodeState::Active), node(2, state)],
                ..Default::default()
            };
            has_others(&ShardMap::from_proto(&map).expect("a valid map"))
        };
        assert!(has_others(NodeState::Active) && has_others(NodeState::Draining));
        assert!(!has_others(NodeState::Gone) && !has_others(NodeState::Decommissioned));
    }
}
