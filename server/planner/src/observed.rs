//! Holds the controller's observed state: node liveness, disk usage, shard sizes and loads, lost
//! replicas.
//!
//! Node reports update it; the balancer reads it.

mod arc_bytes;
mod regions;
mod reported_shards;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use arc_bytes::Sampled;
use coracle_proto::{peer, rings, v1};
use prost::Message;
pub use regions::REGION_ROUND_TRIP_MAX;
pub use reported_shards::ReportedShards;
use tokio::time::Instant;
use v1::NodeState;

use super::operations_record::Operations;
use super::replica_status::{is_damaged_voter, is_lost_role};
use crate::decide::scale::ScaleState;
use crate::decide::shard_count;
use crate::obstacle::Obstacle;
use crate::placement::model::{Disk, NodeRole};
use crate::plan_cache::PlanCache;
use crate::record_set::RecordSet;
use crate::size::{self, MISSING_ONE_IN};

/// Time for which the node set must be unchanged before rebalancing, since nodes join and restart
/// one by one. All nodes must also be reachable.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Time for which some node may always be missing before one of them no longer delays rebalancing.
const OUTAGES_AWAITED_FOR: Duration = Duration::from_secs(30 * 60);
/// Time without contact after which a node is unreachable and gets no replicas or leaderships.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);
/// Time for which a node must be reachable again before leaders come home to it. A link that flaps
/// would otherwise cost an election each time.
const STEADY_AFTER: Duration = Duration::from_secs(30);
/// Shortest silence that shows a broken link. An idle connection carries a message every second.
const SILENCE_MIN: Duration = Duration::from_millis(1_500);
/// Time for which a voter must be reported damaged or absent before it is replaced. Its node's map
/// may briefly differ from the controller's.
const REPLICA_LOST_AFTER: Duration = Duration::from_secs(10);
/// Hysteresis against flapping: a full node takes replicas again once its free space exceeds the
/// reserve by the reserve divided by this.
pub(crate) const HYSTERESIS_DIVISOR: u64 = 4;

/// The store of a lost replica that still runs, which is kept until a new one has room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OldCopy {
    /// Bytes that its removal frees.
    pub freed_bytes: u64,
    /// Free space above the reserve that a new replica needs; 0 if its node does not know.
    pub needed_bytes: u64,
}

/// Balancer settings for metrics. All zero on nodes other than the controller.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BalancerSettings {
    /// Number of active operations.
    pub active: usize,
    /// Whether automatic balancing is on.
    pub automatic: bool,
    /// Size threshold of automatic splits.
    pub split_bytes: u64,
    /// Load threshold of automatic splits, in keys per second.
    pub split_load: u64,
}

/// Observed state of the cluster, during one term of the controller.
#[derive(Debug, Clone, Default)]
pub struct ObservedState {
    /// Balancer settings.
    pub settings: BalancerSettings,
    /// Slots, processor use and the last decision about the size.
    pub scale: ScaleState,
    /// Unreachable nodes, and since when.
    pub unreachable: BTreeMap<u64, Instant>,
    /// The time since which some expected node has always been unreachable, by ring.
    pub outages_since: BTreeMap<u64, Instant>,
    /// Rings of which no shard has a reachable majority. Empty with one ring.
    pub stopped_rings: BTreeSet<u64>,
    /// The last time at which one of each node's rings regained a majority.
    pub resumed_at: BTreeMap<u64, Instant>,
    /// Nodes that measure more than [`REGION_ROUND_TRIP_MAX`] to most of their region.
    pub far: BTreeSet<u64>,
    /// The last time at which each node was unreachable, or silent for long enough to be deposed.
    pub missed_at: BTreeMap<u64, Instant>,
    /// Unreachable nodes whose peer address belongs to a node that joined later.
    pub replaced: BTreeSet<u64>,
    /// Unreachable nodes with a replica for which the layout has no place in their region.
    pub dropped: BTreeSet<u64>,
    /// Last reported disk usage of each node.
    pub disks: BTreeMap<u64, Disk>,
    /// Cores of each node. Releases up to 0.3 report none.
    pub cores: BTreeMap<u64, u32>,
    /// Recent work of each node that has busy replicas.
    pub work: BTreeMap<u64, peer::NodeWork>,
    /// Use of each node's processors in the last seconds. Releases up to 0.6 report none.
    pub usage: BTreeMap<u64, peer::ProcessorUsage>,
    /// Nodes whose free disk space is below the reserve.
    pub full: BTreeSet<u64>,
    /// Leaving replicas that their groups have removed. Only their files remain to be deleted.
    pub removed: BTreeSet<u64>,
    /// Size of each shard in bytes, as reported by its leader.
    pub bytes: BTreeMap<u64, u64>,
    /// Size of the parent's files in each active split, by operation.
    pub splitting_bytes: BTreeMap<u64, u64>,
    /// Size of the files that each half of a split has from its parent; 0 after its cleanup.
    pub inherited_bytes: BTreeMap<u64, u64>,
    /// Shards whose leaders have recently found fewer bytes in their arcs than they report.
    pub sampled: BTreeMap<u64, Sampled>,
    /// Shards whose leaders report no out-of-range keys.
    pub cleaned: BTreeSet<u64>,
    /// The halves of recent splits, with the wall clock time of their split.
    pub split_at_ms: BTreeMap<u64, u64>,
    /// Keys read and written per second, by shard and node. Idle replicas are absent.
    pub loads: BTreeMap<(u64, u64), u64>,
    /// Leader node of each shard.
    pub leaders: BTreeMap<u64, u64>,
    /// Shards to check again because their leader or membership may have changed.
    pub to_recheck: BTreeSet<u64>,
    /// Reason why each large or hot shard is not split automatically.
    pub split_refusals: BTreeMap<u64, Obstacle>,
    /// Replicas reported as damaged, absent, stopped or unable to catch up, and since when.
    pub damaged: BTreeMap<u64, Instant>,
    /// Damaged replicas that still vote.
    pub damaged_voting: BTreeSet<u64>,
    /// The stores of those, and of the replicas that cannot catch up for lack of disk space.
    pub old_copies: BTreeMap<u64, OldCopy>,
    /// Lost replicas in each node's last report.
    pub reported_lost: BTreeMap<u64, BTreeSet<u64>>,
    /// The shards in each node's last report.
    pub reported_shards: BTreeMap<u64, ReportedShards>,
    /// The latest plans of a large cluster.
    pub plans: PlanCache,
    /// Nodes that get no new replicas for now.
    pub avoided_nodes: BTreeSet<u64>,
    /// The (shard, node) pairs that get no new replicas for now.
    pub avoided_targets: BTreeSet<(u64, u64)>,
    /// The node ids, and when they last changed.
    pub nodes: Option<(Vec<u64>, Instant)>,
    /// The last time at which the nodes lacked shards even without their spares, by ring.
    pub outgrown_at: BTreeMap<u64, Instant>,
    /// Time of each node's last report.
    pub reported_at: BTreeMap<u64, Instant>,
    /// Nodes that respond but have not opened their replicas yet, and since when.
    pub starting: BTreeMap<u64, Instant>,
    /// Latest time at which any reporting node had, or before a restart may have had, contact with
    /// each node.
    pub last_contact: BTreeMap<u64, Instant>,
}

/// Returns a lower bound on the time since the last contact. Without contact since this node
/// started, there may have been some just before.
pub fn contact_age(age: Option<Duration>, uptime: Duration) -> Duration {
    age.unwrap_or(uptime)
}

impl ObservedState {
    /// Returns what this node's next controller starts with. Only the missed nodes stay, because a
    /// failure of the home is often what makes this node the controller.
    pub fn for_next_term(&self, now: Instant) -> ObservedState {
        let mut missed_at = self.missed_at.clone();
        missed_at.retain(|_, at| now.duration_since(*at) < STEADY_AFTER);
        ObservedState { missed_at, ..ObservedState::default() }
    }

    /// Notes the nodes that have been silent for a lease, given the time since the last contact with
    /// each. That is enough for a failover, and long before they count as unreachable. Only the
    /// `followed` leaders send heartbeats, so the others may also be silent for `SILENCE_MIN`.
    ///
    /// Notes none unless most of the `meta` voters are heard: the fault may be this node's own.
    pub fn note_silences(
        &mut self,
        silences: &BTreeMap<u64, Duration>,
        followed: &BTreeSet<u64>,
        meta: &[u64],
        lease: Duration,
        now: Instant,
    ) {
        let idle = lease.max(SILENCE_MIN);
        // Links that broke together fell silent at slightly different times.
        let is_heard = |node: &&u64| silences.get(*node).is_some_and(|it| *it < idle * 2 / 3);
        if 2 * meta.iter().filter(is_heard).count() > meta.len() {
            let limit = |node: &u64| if followed.contains(node) { lease } else { idle };
            let silent = silences.iter().filter(|(node, silence)| **silence >= limit(node));
            self.missed_at.extend(silent.map(|(node, _)| (*node, now)));
        }
    }

    /// Applies a node's report. Returns the term of each shard that the node leads.
    pub fn apply_report(
        &mut self,
        node: u64,
        report: &peer::NodeReport,
        now: Instant,
    ) -> BTreeMap<u64, u64> {
        self.reported_at.insert(node, now);
        self.starting.remove(&node);
        self.scale.slots.extend(report.slot.map(|slot| (node, slot)));
        self.note_processors(node, report);
        match report.far_from_region {
            true => self.far.insert(node),
            false => self.far.remove(&node),
        };
        for contact in &report.heard {
            let at = now.checked_sub(Duration::from_millis(contact.silent_ms)).unwrap_or(now);
            let last = self.last_contact.entry(contact.node).or_insert(at);
            *last = at.max(*last);
        }
        if report.disk_total_bytes > 0 {
            let (capacity, reserve) = (report.disk_total_bytes, report.disk_reserve_bytes);
            let used = capacity.saturating_sub(report.disk_free_bytes);
            self.disks.insert(node, Disk { capacity, used, reserve });
            let hysteresis =
                if self.full.contains(&node) { reserve / HYSTERESIS_DIVISOR } else { 0 };
            match report.disk_free_bytes < reserve.saturating_add(hysteresis) {
                true => self.full.insert(node),
                false => self.full.remove(&node),
            };
        }
        let (mut led_terms, mut lost) = (BTreeMap::new(), BTreeSet::new());
        let mut shards = Vec::with_capacity(report.replicas.len());
        // Reused, so that thousands of statuses a second allocate nothing.
        let mut replica = v1::GroupStatus::default();
        for encoded in &report.replicas {
            replica.clear();
            let Ok(()) = replica.merge(&encoded[..]) else { continue };
            match is_damaged_voter(&replica) {
                true => self.damaged_voting.insert(replica.replica),
                false => self.damaged_voting.remove(&replica.replica),
            };
            let copy = old_copy(report, &replica);
            match copy {
                Some(copy) => self.old_copies.insert(replica.replica, copy),
                None => self.old_copies.remove(&replica.replica),
            };
            if is_lost_role(&replica.role) || copy.is_some() {
                self.damaged.entry(replica.replica).or_insert(now);
                lost.insert(replica.replica);
                continue;
            }
            self.damaged.remove(&replica.replica);
            match replica.reads_per_second.saturating_add(replica.writes_per_second) {
                0 => self.loads.remove(&(replica.shard, node)),
                load => self.loads.insert((replica.shard, node), load),
            };
            shards.push(reported_shards::entry(&replica));
            if replica.role == "leader" {
                led_terms.insert(replica.shard, replica.term);
                self.note_bytes(replica.shard, replica.state_bytes, now);
                self.note_cleaned(replica.shard, replica.foreign_free > 0);
            }
        }
        self.note_shards(node, shards);
        // A freshly started node may briefly report the child of a pending split as absent.
        let before = self.reported_lost.insert(node, lost.clone()).unwrap_or_default();
        for replica in before.difference(&lost) {
            self.damaged.remove(replica);
        }
        led_terms
    }

    fn note_processors(&mut self, node: u64, report: &peer::NodeReport) {
        self.scale.cpu.extend(report.cpu_permille.map(|cpu| (node, cpu)));
        match report.cores {
            0 => self.cores.remove(&node),
            cores => self.cores.insert(node, cores),
        };
        match &report.work {
            None => self.work.remove(&node),
            Some(work) => self.work.insert(node, work.clone()),
        };
        match &report.usage {
            None => self.usage.remove(&node),
            Some(usage) => self.usage.insert(node, usage.clone()),
        };
    }

    /// Notes what follows from the records, once the unreachable nodes are known.
    pub fn note_records(&mut self, records: &RecordSet, now: Instant, now_ms: u64) {
        let operations = &records.operations;
        self.note_splits(operations, now_ms);
        self.note_inherited(operations);
        for ring in rings::ids(&records.map) {
            if self.missing_nodes(records, ring, now).next().is_some() {
                self.outages_since.entry(ring).or_insert(now);
            } else {
                self.outages_since.remove(&ring);
            }
            if self.knows_all_nodes(records, ring, now)
                && shard_count::is_outgrown(records, ring, self, now)
            {
                self.outgrown_at.insert(ring, now);
            }
        }
        self.scale.is_managed = !operations.scales.is_empty();
        self.settings = BalancerSettings {
            active: operations.active().count(),
            automatic: !operations.balancing_off,
            split_bytes: size::split_bytes(records, rings::DEFAULT, self),
            split_load: operations.split_load(),
        };
    }

    /// Drops the state of nodes and shards that have left the map.
    pub fn prune(&mut self, map: &v1::ShardMap) {
        // Use sets: there may be thousands of entries, several times a second.
        let nodes: BTreeSet<u64> = map.nodes.iter().map(|node| node.id).collect();
        let shards: BTreeSet<u64> = map.shards.iter().map(|shard| shard.id).collect();
        let is_node = |id: &u64| nodes.contains(id);
        let is_shard = |id: &u64| shards.contains(id);
        self.disks.retain(|node, _| is_node(node));
        self.cores.retain(|node, _| is_node(node));
        self.work.retain(|node, _| is_node(node));
        self.usage.retain(|node, _| is_node(node));
        self.scale.slots.retain(|node, _| is_node(node));
        self.scale.cpu.retain(|node, _| is_node(node));
        // An unreachable node takes no replicas anyway, and reports its disk when it returns.
        self.full.retain(|node| is_node(node) && !self.unreachable.contains_key(node));
        self.reported_at.retain(|node, _| is_node(node));
        self.last_contact.retain(|node, _| is_node(node));
        self.missed_at.retain(|node, _| is_node(node));
        self.resumed_at.retain(|node, _| is_node(node));
        self.far.retain(is_node);
        let is_ring = |ring: &u64| rings::ids(map).any(|id| id == *ring);
        self.outages_since.retain(|ring, _| is_ring(ring));
        self.outgrown_at.retain(|ring, _| is_ring(ring));
        self.reported_lost.retain(|node, _| is_node(node));
        self.reported_shards.retain(|node, _| is_node(node));
        self.starting.retain(|node, _| is_node(node));
        self.bytes.retain(|shard, _| is_shard(shard));
        self.sampled.retain(|shard, _| is_shard(shard));
        self.inherited_bytes.retain(|shard, _| is_shard(shard));
        self.cleaned.retain(is_shard);
        self.loads.retain(|(shard, node), _| is_shard(shard) && is_node(node));
        if self.damaged.is_empty() && self.damaged_voting.is_empty() && self.old_copies.is_empty() {
            return;
        }
        // An unreachable node's last report either reflected its shutdown or will be repeated.
        let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        let replicas = replicas.filter(|replica| !self.unreachable.contains_key(&replica.node));
        let replicas: BTreeSet<u64> = replicas.map(|replica| replica.id).collect();
        self.damaged.retain(|replica, _| replicas.contains(replica));
        self.damaged_voting.retain(|replica| replicas.contains(replica));
        self.old_copies.retain(|replica, _| replicas.contains(replica));
    }

    /// Returns whether a node counts as reachable. One that is slow to open its replicas, or
    /// crash-loops before that, serves nothing and counts as unreachable until it reports.
    pub fn is_reachable(&self, node: u64, age: Option<Duration>, now: Instant) -> bool {
        let since = self.starting.get(&node);
        age.is_some_and(|age| age < UNREACHABLE_AFTER)
            && since.is_none_or(|since| now.duration_since(*since) < UNREACHABLE_AFTER)
    }

    /// Returns whether a node has been reachable for long enough to take leaders from other regions.
    pub fn is_steady(&self, node: u64, now: Instant) -> bool {
        self.missed_at.get(&node).is_none_or(|at| now.duration_since(*at) >= STEADY_AFTER)
    }

    /// Returns whether any node may be in contact with this one. True until the first reports.
    pub fn may_have_contact(&self, node: u64, now: Instant) -> bool {
        let last = self.last_contact.get(&node);
        self.reported_at.is_empty()
            || last.is_some_and(|last| now.duration_since(*last) < UNREACHABLE_AFTER)
    }

    /// Returns the shards whose leader is unreachable, but in contact with other nodes.
    pub fn cut_off_shards(&self, now: Instant) -> BTreeSet<u64> {
        let is_cut_off =
            |node: u64| self.unreachable.contains_key(&node) && self.may_have_contact(node, now);
        let cut_off = self.leaders.iter().filter(|(_, node)| is_cut_off(**node));
        cut_off.map(|(shard, _)| *shard).collect()
    }

    /// Returns a shard's load summed over its replicas, so that leader changes do not affect it.
    pub(crate) fn load(&self, shard: u64) -> u64 {
        let loads = self.loads.range((shard, 0)..=(shard, u64::MAX));
        loads.fold(0, |sum, (_, load)| sum.saturating_add(*load))
    }

    /// Returns whether a replica has been reported lost for long enough to replace it.
    pub fn is_replica_lost(&self, replica: u64, now: Instant) -> bool {
        let since = self.damaged.get(&replica);
        since.is_some_and(|since| now.duration_since(*since) >= REPLICA_LOST_AFTER)
    }

    /// Returns whether a replica lacks the disk space to catch up.
    pub(crate) fn is_stuck(&self, replica: u64) -> bool {
        self.old_copies.get(&replica).is_some_and(|copy| copy.needed_bytes > 0)
    }

    /// Finds the nodes that a new one has replaced, as when a pod returns with an empty volume.
    ///
    /// `is_new` tells whether a node is in its first start. One that has restarted may merely have
    /// been handed the address, as when containers start in another order.
    pub fn note_replaced(
        &mut self,
        map: &v1::ShardMap,
        is_new: impl Fn(u64) -> bool,
        now: Instant,
    ) {
        let is_replaced = |old: &&v1::Node| {
            let succeeds = |new: &v1::Node| self.succeeds(new, old) && is_new(new.id);
            self.unreachable.contains_key(&old.id)
                && !self.may_have_contact(old.id, now)
                && map.nodes.iter().any(succeeds)
        };
        self.replaced = map.nodes.iter().filter(is_replaced).map(|node| node.id).collect();
    }

    /// Returns whether `new` has joined after `old`, and runs at its peer address.
    pub(crate) fn succeeds(&self, new: &v1::Node, old: &v1::Node) -> bool {
        new.id > old.id
            && new.join_nonce != 0
            && new.peer_address == old.peer_address
            && self.is_available(new.id)
    }

    /// Returns whether a node has been unreachable for as long as the cluster waits for one.
    pub(crate) fn is_overdue(&self, node: u64, operations: &Operations, now: Instant) -> bool {
        let down_after = Duration::from_millis(operations.down_after_ms());
        let has_waited = |since: &Instant| now.duration_since(*since) >= down_after;
        self.unreachable.get(&node).is_some_and(has_waited)
            && self.resumed_at.get(&node).is_none_or(has_waited)
    }

    /// Returns whether a node counts as permanently lost.
    pub fn is_node_lost(&self, node: &v1::Node, operations: &Operations, now: Instant) -> bool {
        node.state() == NodeState::Gone
            || self.replaced.contains(&node.id)
            || self.dropped.contains(&node.id)
            || self.is_overdue(node.id, operations, now)
    }

    pub(crate) fn role(&self, node: &v1::Node, operations: &Operations, now: Instant) -> NodeRole {
        match node.state() {
            _ if self.is_node_lost(node, operations, now) => NodeRole::Lost,
            NodeState::Decommissioning | NodeState::Decommissioned => NodeRole::Departing,
            _ if self.unreachable.contains_key(&node.id) => NodeRole::Unreachable,
            NodeState::Active if !self.accepts_replicas(node.id) => NodeRole::Cordoned,
            state => NodeRole::of(state),
        }
    }

    /// Returns whether a node's disk space and recent failures allow new replicas.
    pub(crate) fn accepts_replicas(&self, node: u64) -> bool {
        !self.full.contains(&node) && !self.avoided_nodes.contains(&node)
    }

    /// Returns the (shard, node) pairs without space for the read replicas that the `shedding` nodes
    /// shed. Without this check, two nearly full disks would fill each other in turn.
    pub fn without_space(
        &self,
        map: &v1::ShardMap,
        shedding: &BTreeSet<u64>,
    ) -> BTreeSet<(u64, u64)> {
        let is_shed = |replica: &v1::Replica| {
            replica.role() == v1::ReplicaRole::Learner && shedding.contains(&replica.node)
        };
        let shards = map.shards.iter().filter(|shard| shard.replicas.iter().any(is_shed));
        let is_tight = |shard: u64, disk: &Disk| {
            // A shard of unknown size fits nowhere. Nothing fits on a node with an unknown reserve;
            // the first release does not report it.
            let bytes = self.bytes.get(&shard).copied().unwrap_or(u64::MAX);
            let used = disk.used.saturating_add(bytes);
            disk.reserve == 0 || Disk { used, ..*disk }.shortfall() > 0
        };
        let tight = shards.flat_map(|shard| {
            let disks = self.disks.iter().filter(move |(_, disk)| is_tight(shard.id, disk));
            disks.map(move |(node, _)| (shard.id, *node))
        });
        tight.collect()
    }

    /// Returns whether a node is reachable and has reported. Such a node sheds only replicas that
    /// do not fit.
    pub(crate) fn is_available(&self, node: u64) -> bool {
        self.reported_at.contains_key(&node) && !self.unreachable.contains_key(&node)
    }

    /// Returns whether a majority of a shard's voters is reachable, as membership changes require.
    pub fn has_majority(&self, shard: &v1::Shard) -> bool {
        has_majority(shard, &self.unreachable.keys().copied().collect())
    }

    /// Returns the leaving replicas that only await deletion on unreachable nodes.
    pub fn stranded(&self, leaving: &[peer::LeavingReplica]) -> BTreeSet<u64> {
        let is_stranded = |leaving: &&peer::LeavingReplica| {
            self.removed.contains(&leaving.replica) && self.unreachable.contains_key(&leaving.node)
        };
        leaving.iter().filter(is_stranded).map(|leaving| leaving.replica).collect()
    }

    /// Notes when the map's nodes change. A join counts as a contact, because the others report a
    /// node that they have never heard as silent since their own start.
    pub fn note_nodes(&mut self, map: &v1::ShardMap, now: Instant) {
        let nodes: Vec<u64> = map.nodes.iter().map(|node| node.id).collect();
        match &self.nodes {
            Some((before, _)) if *before == nodes => return,
            Some((before, _)) => {
                let joined = nodes.iter().filter(|node| !before.contains(node));
                self.last_contact.extend(joined.map(|node| (*node, now)));
            }
            None => {}
        }
        self.nodes = Some((nodes, now));
    }

    /// Backdates each node's outage from this controller's first observation (`noticed`) to the last
    /// possible contact with any node, so that the grace period survives a change of controller.
    /// Applies only once all reachable nodes have reported. Another unreachable node may have had
    /// contact until it dropped out itself, so a report of it can move the start forward.
    pub fn unreachable_since(
        &self,
        map: &v1::ShardMap,
        noticed: &BTreeMap<u64, Instant>,
    ) -> BTreeMap<u64, Instant> {
        let is_removed =
            |node: &v1::Node| matches!(node.state(), NodeState::Gone | NodeState::Decommissioned);
        let has_reported = |node: &v1::Node| {
            is_removed(node)
                || noticed.contains_key(&node.id)
                || self.reported_at.contains_key(&node.id)
        };
        if !map.nodes.iter().all(has_reported) {
            return noticed.clone();
        }
        let observers: Vec<u64> = map
            .nodes
            .iter()
            .filter(|node| !is_removed(node) && noticed.contains_key(&node.id))
            .map(|node| node.id)
            .collect();
        let since = |(node, noticed): (&u64, &Instant)| {
            // The node's own last contact, and that of other unreachable nodes that may have
            // reached it until then.
            let contacts = std::iter::once(node)
                .chain(&observers)
                .map(|observer| self.last_contact.get(observer));
            let last = contacts.map(|last_contact| last_contact.copied().unwrap_or(*noticed)).max();
            (*node, last.map_or(*noticed, |last| last.min(*noticed)))
        };
        noticed.iter().map(since).collect()
    }

    /// Returns the nodes that a ring's balancing waits for: its own, but for removed nodes and lost
    /// nodes without voters.
    fn expected_nodes<'a>(
        &'a self,
        records: &'a RecordSet,
        ring: u64,
        now: Instant,
    ) -> impl Iterator<Item = &'a v1::Node> {
        records.nodes_of(ring).filter(move |node| {
            !matches!(node.state(), NodeState::Gone | NodeState::Decommissioned)
                && (!self.is_node_lost(node, &records.operations, now)
                    || hosts_voter(records, ring, node.id))
        })
    }

    /// Returns the expected nodes that are unreachable.
    pub(crate) fn missing_nodes<'a>(
        &'a self,
        records: &'a RecordSet,
        ring: u64,
        now: Instant,
    ) -> impl Iterator<Item = u64> + 'a {
        let expected = self.expected_nodes(records, ring, now).map(|node| node.id);
        expected.filter(move |node| self.unreachable.contains_key(node))
    }

    /// Returns the damaged replicas, without those of other rings.
    pub(crate) fn damaged_in(&self, records: &RecordSet, ring: u64) -> BTreeSet<u64> {
        let mut damaged: BTreeSet<u64> = self.damaged.keys().copied().collect();
        if !damaged.is_empty() {
            let others = records.map.shards.iter().filter(|shard| shard.ring != ring);
            others.flat_map(|shard| &shard.replicas).for_each(|it| _ = damaged.remove(&it.id));
        }
        damaged
    }

    /// Returns whether a ring is stable enough to merge or shrink: the node set is unchanged for a
    /// while, all its nodes are reachable and have reported, no replica is lost, and all shard sizes
    /// are known. Partial sizes would look like imbalance.
    pub(crate) fn is_stable(&self, records: &RecordSet, ring: u64, now: Instant) -> bool {
        self.missing_nodes(records, ring, now).next().is_none()
            && self.damaged_in(records, ring).is_empty()
            && self.may_balance(records, ring, now)
    }

    /// Returns whether the node set is unchanged for a while.
    fn has_steady_nodes(&self, now: Instant) -> bool {
        self.nodes.as_ref().is_some_and(|(_, since)| now.duration_since(*since) >= STABLE_AFTER)
    }

    /// Returns whether the node set is unchanged for a while, and each node of a ring has reported.
    pub(crate) fn knows_all_nodes(&self, records: &RecordSet, ring: u64, now: Instant) -> bool {
        let mut nodes = self.expected_nodes(records, ring, now);
        self.has_steady_nodes(now) && nodes.all(|node| self.reported_at.contains_key(&node.id))
    }

    /// Like [`Self::is_stable`], but one node in [`MISSING_ONE_IN`] may be unreachable. So may one
    /// of fewer, if waiting for all has long been in vain. Replicas may be stuck, once a repair has
    /// had its turn.
    pub(crate) fn may_balance(&self, records: &RecordSet, ring: u64, now: Instant) -> bool {
        let is_overdue = |since: &Instant| now.duration_since(*since) >= OUTAGES_AWAITED_FOR;
        let missing_max = self.expected_nodes(records, ring, now).count() / MISSING_ONE_IN;
        let missing_max =
            missing_max.max(self.outages_since.get(&ring).is_some_and(is_overdue).into());
        let is_known =
            |id: u64| self.reported_at.contains_key(&id) || self.unreachable.contains_key(&id);
        let sized = |shard: &v1::Shard| shard.forming || self.bytes.contains_key(&shard.id);
        let had_turn = |id: u64| self.is_stuck(id) && self.is_replica_lost(id, now);
        self.has_steady_nodes(now)
            && self.missing_nodes(records, ring, now).count() <= missing_max
            && self.damaged_in(records, ring).into_iter().all(had_turn)
            && records.groups_of(ring).all(sized)
            && self.expected_nodes(records, ring, now).all(|node| is_known(node.id))
    }
}

/// Returns the store of a replica that runs but should be replaced. The replacement of a read
/// replica checks no disk, so one counts only if its removal makes the room.
fn old_copy(report: &peer::NodeReport, status: &v1::GroupStatus) -> Option<OldCopy> {
    let Some(stuck) = report.stuck.iter().find(|stuck| stuck.replica == status.replica) else {
        let copy = OldCopy { freed_bytes: status.state_bytes, needed_bytes: 0 };
        return is_damaged_voter(status).then_some(copy);
    };
    let peer::StuckReplica { needed_bytes, freed_bytes, .. } = *stuck;
    let makes_room = report.disk_free_bytes.saturating_add(freed_bytes)
        >= report.disk_reserve_bytes.saturating_add(needed_bytes);
    (makes_room || status.role != "learner").then_some(OldCopy { freed_bytes, needed_bytes })
}

/// Returns whether a ring has a voter on a node. Read replicas do not count: they stay forever if
/// no other node can take them.
fn hosts_voter(records: &RecordSet, ring: u64, node: u64) -> bool {
    let mut replicas = records.groups_of(ring).flat_map(|shard| &shard.replicas);
    replicas.any(|replica| replica.node == node && replica.role() == v1::ReplicaRole::Voter)
}

/// Returns whether a majority of a shard's voters is outside `unreachable`.
pub fn has_majority(shard: &v1::Shard, unreachable: &BTreeSet<u64>) -> bool {
    let voters = shard.replicas.iter().filter(|replica| replica.role() == v1::ReplicaRole::Voter);
    let (reachable, total) = voters.fold((0, 0), |(reachable, total), voter| {
        (reachable + usize::from(!unreachable.contains(&voter.node)), total + 1)
    });
    2 * reachable > total
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn map(nodes: u64) -> v1::ShardMap {
        let node = |id| v1::Node { id, state: NodeState::Active.into(), ..Default::default() };
        v1::ShardMap { nodes: (1..=nodes).map(node).collect(), ..Default::default() }
    }

    fn contacts(others: &[(u64, Duration)]) -> peer::NodeReport {
        let to_proto = |(node, age): &(u64, Duration)| peer::NodeHeard {
            node: *node,
            silent_ms: age.as_millis() as u64,
        };
        peer::NodeReport { heard: others.iter().map(to_proto).collect(), ..Default::default() }
    }

    #[test]
    fn grace_period_survives_a_controller_change() {
        // n4 is down. n1 to n3 are up; n3 started a minute ago.
        let (map, now) = (map(4), Instant::now() + 1_000 * SECOND);
        let (mut observed, noticed) = (ObservedState::default(), BTreeMap::from([(4, now)]));
        observed.apply_report(1, &contacts(&[(2, SECOND), (4, 70 * SECOND)]), now);
        observed.apply_report(3, &contacts(&[(1, SECOND), (4, 60 * SECOND)]), now);
        assert_eq!(observed.unreachable_since(&map, &noticed)[&4], now, "n2 has not reported");
        observed.apply_report(2, &contacts(&[(4, 50 * SECOND)]), now);
        observed.unreachable = observed.unreachable_since(&map, &noticed);
        assert_eq!(observed.unreachable[&4], now - 50 * SECOND, "the last contact of any node");
        let (operations, later) = (Operations::default(), now + 250 * SECOND);
        assert!(
            observed.is_node_lost(&map.nodes[3], &operations, later),
            "the five minutes are over"
        );
        assert!(
            !observed.is_node_lost(&map.nodes[3], &operations, later - SECOND),
            "and not sooner"
        );
    }

    #[test]
    fn a_silence_of_one_lease_is_remembered_for_the_next_controller() {
        let now = Instant::now();
        let is_steady = |silences_ms: [u64; 3], leader: u64, wait: Duration| {
            let mut observed = ObservedState::default();
            let silences = (1..).zip(silences_ms.map(Duration::from_millis)).collect();
            observed.note_silences(&silences, &[leader].into(), &[1, 2, 3], SECOND / 2, now);
            observed.for_next_term(now + wait).is_steady(1, now + wait)
        };
        assert!(!is_steady([500, 0, 100], 1, 29 * SECOND));
        assert!(is_steady([500, 0, 100], 1, 30 * SECOND));
        assert!(is_steady([400, 0, 100], 1, SECOND), "within the lease");
        assert!(is_steady([1_100, 0, 100], 3, SECOND), "an idle connection");
        assert!(!is_steady([1_500, 0, 100], 3, SECOND));
        assert!(is_steady([1_500, 0, 1_400], 1, SECOND), "n2 itself is cut off");
    }

    #[test]
    fn node_stuck_in_startup_counts_as_unreachable() {
        let (mut observed, now) = (ObservedState::default(), Instant::now());
        assert!(observed.is_reachable(3, Some(SECOND), now));
        assert!(
            !observed.is_reachable(3, Some(UNREACHABLE_AFTER), now)
                && !observed.is_reachable(3, None, now)
        );
        observed.starting.insert(3, now);
        assert!(
            observed.is_reachable(3, Some(SECOND), now + 4 * SECOND),
            "still starting normally"
        );
        assert!(!observed.is_reachable(3, Some(SECOND), now + 5 * SECOND));
        observed.apply_report(3, &contacts(&[]), now + 9 * SECOND);
        assert!(observed.is_reachable(3, Some(SECOND), now + 9 * SECOND));
    }

    #[test]
    fn replica_is_lost_only_while_reported_lost() {
        let absent = |replica| {
            let role = crate::replica_status::ABSENT.to_owned();
            v1::GroupStatus { replica, role, ..Default::default() }.encode_to_vec().into()
        };
        let report = |replicas: &[u64]| peer::NodeReport {
            replicas: replicas.iter().copied().map(absent).collect(),
            ..Default::default()
        };
        let (mut observed, now) = (ObservedState::default(), Instant::now());
        observed.apply_report(1, &report(&[7, 8]), now);
        observed.apply_report(2, &report(&[9]), now + SECOND);
        // The node has now learned that a pending split will create replica 7.
        observed.apply_report(1, &report(&[8]), now + 2 * SECOND);
        let lost = |replica| observed.is_replica_lost(replica, now + 12 * SECOND);
        assert_eq!([7, 8, 9].map(lost), [false, true, true]);
    }

    #[test]
    fn shed_read_replicas_need_space_on_the_target() {
        let replica = |node, role: v1::ReplicaRole| v1::Replica {
            id: node,
            node,
            role: role.into(),
            ..Default::default()
        };
        let shard =
            |id, role| v1::Shard { id, replicas: vec![replica(1, role)], ..Default::default() };
        let shards = vec![shard(5, v1::ReplicaRole::Learner), shard(6, v1::ReplicaRole::Voter)];
        let map = v1::ShardMap { shards, ..map(3) };
        let disk = |used| Disk { capacity: 100, used, reserve: 10 };
        let mut observed = ObservedState {
            disks: [(1, disk(95)), (2, disk(71)), (3, disk(70))].into(),
            bytes: [(5, 10), (6, 90)].into(),
            ..ObservedState::default()
        };
        assert_eq!(observed.without_space(&map, &[1].into()), [(5, 1), (5, 2)].into());
        assert_eq!(observed.without_space(&map, &BTreeSet::new()), BTreeSet::new());
        observed.disks.insert(4, Disk { capacity: 100, used: 0, reserve: 0 });
        assert!(
            observed.without_space(&map, &[1].into()).contains(&(5, 4)),
            "a node of the first release"
        );
        observed.disks.remove(&4);
        observed.bytes.remove(&5);
        assert_eq!(
            observed.without_space(&map, &[1].into()),
            [(5, 1), (5, 2), (5, 3)].into(),
            "unknown shard size"
        );
    }

    #[test]
    fn unreachable_node_is_not_counted_as_full() {
        let (map, now) = (map(2), Instant::now());
        let mut observed = ObservedState { full: [1, 2].into(), ..ObservedState::default() };
        observed.unreachable.insert(2, now);
        observed.prune(&map);
        assert_eq!(observed.full, [1].into());
    }

    #[test]
    fn outage_is_not_backdated_if_a_peer_has_contact() {
        let (map, now) = (map(3), Instant::now() + 1_000 * SECOND);
        let (mut observed, since) = (ObservedState::default(), now - 9 * SECOND);
        observed.apply_report(1, &contacts(&[(3, 400 * SECOND)]), now);
        observed.apply_report(2, &contacts(&[(3, Duration::ZERO)]), now);
        let noticed = BTreeMap::from([(3, since)]);
        assert_eq!(observed.unreachable_since(&map, &noticed)[&3], since, "n2 still reaches n3");
    }

    #[test]
    fn unreachable_peer_may_have_had_contact() {
        // Only n2, the former controller, reaches n3. n2 drops out; n1 takes over, and n4 is up.
        let (map, now) = (map(4), Instant::now() + 1_000 * SECOND);
        let (mut observed, operations) = (ObservedState::default(), Operations::default());
        let mut noticed = BTreeMap::from([(3, now - 5 * SECOND), (2, now)]);
        observed.apply_report(1, &contacts(&[(2, 5 * SECOND), (3, 400 * SECOND)]), now);
        observed.apply_report(4, &contacts(&[(2, 6 * SECOND), (3, 400 * SECOND)]), now);
        observed.unreachable = observed.unreachable_since(&map, &noticed);
        assert_eq!(observed.unreachable[&3], now - 5 * SECOND, "n2 may have reached n3 until then");
        assert_eq!(observed.unreachable[&2], now - 5 * SECOND);
        assert!(!observed.is_node_lost(&map.nodes[2], &operations, now));
        // Both stay unreachable, and n3's grace period keeps running.
        noticed.insert(3, now);
        let later = now + 200 * SECOND;
        observed.apply_report(1, &contacts(&[(2, 205 * SECOND), (3, 600 * SECOND)]), later);
        observed.apply_report(4, &contacts(&[(2, 206 * SECOND), (3, 600 * SECOND)]), later);
        assert_eq!(observed.unreachable_since(&map, &noticed)[&3], now - 5 * SECOND);
        // n2 was only partitioned, and reached n3 all along.
        noticed.remove(&2);
        observed.apply_report(2, &contacts(&[(1, SECOND), (3, SECOND)]), later);
        assert_eq!(
            observed.unreachable_since(&map, &noticed)[&3],
            now,
            "this controller's first observation"
        );
    }

    #[test]
    fn restarted_peer_may_have_had_contact() {
        // As above, but n2 only restarted a second ago, after three seconds down.
        let (map, now) = (map(4), Instant::now() + 1_000 * SECOND);
        let (mut observed, noticed) = (ObservedState::default(), BTreeMap::from([(3, now)]));
        observed.apply_report(1, &contacts(&[(2, SECOND), (3, 400 * SECOND)]), now);
        observed.apply_report(4, &contacts(&[(2, SECOND), (3, 400 * SECOND)]), now);
        observed.apply_report(2, &contacts(&[(1, SECOND), (3, contact_age(None, SECOND))]), now);
        assert_eq!(observed.unreachable_since(&map, &noticed)[&3], now - SECOND);
        assert_eq!(contact_age(Some(9 * SECOND), 70 * SECOND), 9 * SECOND, "known contact");
    }
}
