//! Defines the planner's input (nodes, shards, settings) and output (steps, spread, stalls).
//!
//! [`ClusterView::after`] computes the cluster that results from a plan.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use coracle_proto::shard_map::{Epoch, META_SHARD, NodeId, NodeState, ReplicaId, ShardId};

/// Default node weight.
pub const WEIGHT_ONE: u16 = 1_000;

/// Role of a node in placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeRole {
    /// Keeps and accepts replicas, and may lead.
    Serving,
    /// Keeps its replicas but accepts none and may not lead, as before a restart.
    Cordoned,
    /// Like [`NodeRole::Cordoned`], but unreachable: its shards have elected other leaders.
    Unreachable,
    /// Must be emptied, but still counts for quorums.
    Departing,
    /// Permanently lost: its replicas are rebuilt from others.
    Lost,
}

impl NodeRole {
    /// Maps a node state to a role. The caller overrides two cases: a node *down* past its grace
    /// period is [`NodeRole::Lost`], and one about to be decommissioned is [`NodeRole::Departing`].
    pub fn of(state: NodeState) -> NodeRole {
        match state {
            NodeState::Active => NodeRole::Serving,
            NodeState::Unspecified | NodeState::Joining | NodeState::Draining => NodeRole::Cordoned,
            NodeState::Down => NodeRole::Unreachable,
            NodeState::Decommissioning | NodeState::Decommissioned => NodeRole::Departing,
            NodeState::Gone => NodeRole::Lost,
        }
    }
}

/// Disk space of a node, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Total size.
    pub capacity: u64,
    /// Used space, including other programs' files.
    pub used: u64,
    /// Free space below which the node refuses writes; 0 if unknown.
    pub reserve: u64,
}

impl Disk {
    /// Returns the headroom that moves leave free. A node filled up to its reserve would have to
    /// shed replicas again.
    pub(crate) fn headroom(self) -> u64 {
        self.reserve.saturating_mul(2)
    }

    /// Returns the bytes to free in order to restore the headroom.
    pub fn shortfall(self) -> u64 {
        self.headroom().saturating_sub(self.capacity.saturating_sub(self.used))
    }
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// Its id.
    pub id: NodeId,
    /// Its failure domain, under a name that no other region uses.
    pub zone: String,
    /// The region that contains its zone; empty if it names none.
    pub region: String,
    /// Relative share, [`WEIGHT_ONE`] by default; 0 counts as 1. 16-bit integers let shares be
    /// compared exactly.
    pub weight: u16,
    /// Its role in placement.
    pub role: NodeRole,
    /// `None` if unknown, which means no limit.
    pub disk: Option<Disk>,
}

/// A replica and its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Voter {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
}

/// A data shard or the meta group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardView {
    /// Its id.
    pub id: ShardId,
    /// Voters, on distinct nodes.
    pub voters: Vec<Voter>,
    /// Nodes with current or future read replicas. No voter is placed there.
    pub learners: Vec<NodeId>,
    /// Leader node, if known.
    pub leader: Option<NodeId>,
    /// Size of one replica.
    pub bytes: u64,
    /// Load on its leader, in any unit, such as requests per second.
    pub load: u64,
}

/// The planner's input apart from [`PlanSettings`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterView {
    /// Epoch of the underlying shard map.
    pub epoch: Epoch,
    /// The nodes.
    pub nodes: Vec<NodeView>,
    /// The shards.
    pub shards: Vec<ShardView>,
}

/// Scope of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Only replace replicas that are missing or on departing or lost nodes.
    Repair,
    /// Also optimize zone spread and balance.
    Balance,
}

/// Planner settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlanSettings {
    /// Voters of a shard; 0 counts as 1.
    pub replicas: usize,
    /// The regions that have voters, with their numbers, which add up to `replicas`. Leaders prefer
    /// earlier ones. Empty without a layout.
    pub regions: Vec<(String, usize)>,
    /// Scope of the plan.
    pub goal: Goal,
    /// Preferred leader zones; empty means any.
    pub leader_zones: Vec<String>,
    /// Maximum disk usage that moves may cause, in thousandths.
    pub fill_max: u32,
    /// Free bytes that always suffice. Relaxes `fill_max` on large disks.
    pub free_enough: u64,
    /// Tolerated excess over a node's share of bytes, in thousandths, before replicas move just for
    /// that.
    pub bytes_slack: u32,
    /// Minimum of [`PlanSettings::bytes_slack`] in bytes. Less is not worth a move.
    pub bytes_slack_min: u64,
    /// Tolerated deviation from a node's share of load, in thousandths, before leaders move.
    pub load_slack: u32,
    /// Minimum of [`PlanSettings::load_slack`] in units of load.
    pub load_slack_min: u64,
    /// Copy rate of one move.
    pub bytes_per_second: u64,
    /// Concurrent moves.
    pub moves_at_a_time: usize,
    /// Duration of a move apart from copying.
    pub move_overhead: Duration,
}

impl PlanSettings {
    /// Returns the voters per shard.
    pub fn voters(&self) -> usize {
        self.replicas.max(1)
    }

    /// Returns whether leaders are balanced by count: if neither a shard's load nor a node's share
    /// exceeds the least slack. By load, even a node that leads nothing would seem balanced then.
    pub(crate) fn counts_leaders(&self, view: &ClusterView) -> bool {
        let slack = self.load_slack_min.max(1);
        let serving = view.nodes.iter().filter(|node| node.role == NodeRole::Serving).count();
        let loads = || view.shards.iter().map(|shard| shard.load);
        let share = loads().fold(0, u64::saturating_add) / serving.max(1) as u64;
        share <= slack && loads().all(|load| load <= slack)
    }

    /// Returns how much leaders prefer a region; 0 is the most.
    pub(super) fn region_rank(&self, region: &str) -> usize {
        self.regions.iter().position(|(name, _)| name == region).unwrap_or(self.regions.len())
    }

    /// Returns the bytes up to which moves may fill a disk.
    pub fn disk_limit(&self, disk: Disk) -> u64 {
        let part = u128::from(disk.capacity) * u128::from(self.fill_max) / 1_000;
        let part = u64::try_from(part).unwrap_or(u64::MAX);
        let limit = part.max(disk.capacity.saturating_sub(self.free_enough));
        limit.min(disk.capacity.saturating_sub(disk.headroom()))
    }
}

impl Default for PlanSettings {
    fn default() -> PlanSettings {
        PlanSettings {
            replicas: 3,
            regions: Vec::new(),
            goal: Goal::Balance,
            leader_zones: Vec::new(),
            // Compaction and checkpoints need the rest.
            fill_max: 850,
            free_enough: u64::MAX,
            bytes_slack: 200,
            bytes_slack_min: 1 << 30,
            load_slack: 200,
            load_slack_min: 100,
            bytes_per_second: 32 << 20,
            moves_at_a_time: 4,
            move_overhead: Duration::from_secs(1),
        }
    }
}

/// Reason for a move, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// The shard is under-replicated.
    Missing,
    /// The node is being decommissioned.
    Leaving,
    /// The shard could span more zones.
    Zones,
    /// Another node holds less.
    Balance,
    /// The shard is over-replicated.
    Surplus,
}

/// One change of a shard's voters: `to` is added and caught up, then `from` leaves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// Voter to remove, if any.
    pub from: Option<Voter>,
    /// Node that gets a new replica under a fresh id, if any.
    pub to: Option<NodeId>,
    /// Successor if `from` is the leader. It is a voter by then.
    pub successor: Option<NodeId>,
    /// Bytes to copy; 0 without `to`.
    pub bytes: u64,
    /// The reason.
    pub reason: MoveReason,
}

/// A leadership transfer between voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// The shard.
    pub shard: ShardId,
    /// Current leader.
    pub from: NodeId,
    /// New leader.
    pub to: NodeId,
}

/// One step of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanStep {
    /// A replica move.
    Move(Move),
    /// A leadership transfer.
    Transfer(Transfer),
}

/// Placement of a shard after a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardPlacement {
    /// Voter nodes, sorted by id.
    pub voters: Vec<NodeId>,
    /// Leader node; `None` only if no node can lead.
    pub leader: Option<NodeId>,
}

/// Highest ratio of a serving node's total to its weighted share, in thousandths. 1,000 is
/// balanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spread {
    /// By replica count.
    pub replicas: u64,
    /// By bytes.
    pub bytes: u64,
    /// By leader count.
    pub leaders: u64,
    /// By leader load.
    pub load: u64,
}

/// A number of groups. It counts the meta group apart, which users do not take for a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Groups {
    /// Number of data shards.
    pub shards: usize,
    /// Whether the meta group is among them.
    pub has_meta: bool,
}

/// A goal that the plan cannot reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stall {
    /// Shards stay under-replicated because too few nodes are eligible.
    TooFewNodes {
        /// Replication factor.
        wanted: usize,
        /// Replicas possible for the worst affected shard.
        possible: usize,
        /// The affected groups.
        groups: Groups,
    },
    /// Too few nodes of a region are eligible for its voters.
    RegionShort {
        /// The region.
        region: String,
        /// Its voters per shard in the layout.
        wanted: usize,
        /// The affected groups.
        groups: Groups,
    },
    /// Replicas cannot be placed because all eligible disks would exceed the limit.
    DisksFull {
        /// Number of replicas that wait.
        replicas: usize,
        /// The limit, in thousandths.
        fill_max: u32,
        /// The full nodes and their usage, in thousandths.
        nodes: Vec<(NodeId, u64)>,
    },
    /// A departing node cannot be emptied.
    NotEmptied {
        /// The node.
        node: NodeId,
        /// Number of remaining replicas.
        replicas: usize,
    },
    /// Half of the voters or more are lost: the group cannot change its members.
    QuorumLost {
        /// The shard.
        shard: ShardId,
    },
    /// Shards have no voter on a node that may lead.
    NoEligibleLeader {
        /// The affected groups.
        groups: Groups,
    },
}

/// Ordered steps and their expected result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementPlan {
    /// The only shard map epoch for which the plan is valid.
    pub epoch: Epoch,
    /// Final placement of every shard.
    pub placement: BTreeMap<ShardId, ShardPlacement>,
    /// Steps in execution order.
    pub steps: Vec<PlanStep>,
    /// Total bytes to copy.
    pub bytes: u64,
    /// Estimated duration at the rates in [`PlanSettings`].
    pub estimate: Duration,
    /// Imbalance before the plan.
    pub before: Spread,
    /// Imbalance after the plan.
    pub after: Spread,
    /// Lower bound on the copies needed for a placement as good by zones and counts.
    pub lower_bound: usize,
    /// Extra copies that balance bytes or load.
    pub extra_copies: usize,
    /// Goals that the plan cannot reach.
    pub stalls: Vec<Stall>,
}

impl PlacementPlan {
    /// Returns whether the plan has no steps.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns the replica moves, in order.
    pub fn moves(&self) -> impl Iterator<Item = &Move> {
        self.steps.iter().filter_map(|step| match step {
            PlanStep::Move(change) => Some(change),
            PlanStep::Transfer(_) => None,
        })
    }

    /// Returns the leadership transfers that are not part of a move, in order.
    pub fn transfers(&self) -> impl Iterator<Item = &Transfer> {
        self.steps.iter().filter_map(|step| match step {
            PlanStep::Transfer(transfer) => Some(transfer),
            PlanStep::Move(_) => None,
        })
    }

    /// Counts the replicas to copy, which [`PlacementPlan::lower_bound`] bounds.
    pub fn copies(&self) -> usize {
        self.moves().filter(|change| change.to.is_some()).count()
    }
}

impl ClusterView {
    /// Looks up a node.
    pub fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the view after a plan, with fresh replica ids, a higher epoch and updated disk
    /// usage.
    pub fn after(&self, plan: &PlacementPlan) -> ClusterView {
        let mut view = self.clone();
        view.epoch.0 += 1;
        let voters = self.shards.iter().flat_map(|shard| &shard.voters);
        let mut next = voters.map(|voter| voter.replica.0).max().unwrap_or(0);
        let index: BTreeMap<ShardId, usize> =
            view.shards.iter().enumerate().map(|(at, shard)| (shard.id, at)).collect();
        for step in &plan.steps {
            match step {
                PlanStep::Transfer(transfer) => {
                    view.shards[index[&transfer.shard]].leader = Some(transfer.to);
                }
                PlanStep::Move(change) => {
                    let shard = &mut view.shards[index[&change.shard]];
                    if let Some(node) = change.to {
                        next += 1;
                        shard.voters.push(Voter { replica: ReplicaId(next), node });
                    }
                    if let Some(from) = change.from {
                        shard.voters.retain(|voter| *voter != from);
                        if shard.leader == Some(from.node) {
                            shard.leader = change.successor;
                        }
                    }
                    let bytes = shard.bytes;
                    view.update_disks(change, bytes);
                }
            }
        }
        view
    }

    fn update_disks(&mut self, change: &Move, bytes: u64) {
        for node in &mut self.nodes {
            let Some(disk) = &mut node.disk else { continue };
            if change.to == Some(node.id) {
                disk.used = disk.used.saturating_add(bytes);
            }
            if change.from.is_some_and(|from| from.node == node.id) {
                disk.used = disk.used.saturating_sub(bytes);
            }
        }
    }
}

/// Displays thousandths as a percentage: `850` as `85 %`.
struct Percent(u64);

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 % 10 {
            0 => write!(f, "{} %", self.0 / 10),
            tenths => write!(f, "{}.{tenths} %", self.0 / 10),
        }
    }
}

impl FromIterator<ShardId> for Groups {
    fn from_iter<I: IntoIterator<Item = ShardId>>(ids: I) -> Groups {
        ids.into_iter().fold(Groups::default(), |groups, id| match id == META_SHARD {
            true => Groups { has_meta: true, ..groups },
            false => Groups { shards: groups.shards + 1, ..groups },
        })
    }
}

impl Groups {
    /// Names the groups, followed by the form of a verb that agrees with them.
    fn with_verb(self, singular: &str, plural: &str) -> String {
        match (self.shards, self.has_meta) {
            (0, true) => format!("the meta group {singular}"),
            (1, false) => format!("1 shard {singular}"),
            (1, true) => format!("1 shard and the meta group {plural}"),
            (shards, true) => format!("{shards} shards and the meta group {plural}"),
            (shards, false) => format!("{shards} shards {plural}"),
        }
    }
}

/// Describes the problem and its remedy.
impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stall::TooFewNodes { wanted, possible, groups } => write!(
                f,
                "{} fewer than {wanted} replicas: only {possible} nodes may hold them. Add nodes",
                groups.with_verb("gets", "get")
            ),
            Stall::RegionShort { region, wanted, groups } => write!(
                f,
                "{} fewer than {wanted} voters in region {region}. Add nodes there, or see coracle ring set",
                groups.with_verb("gets", "get")
            ),
            Stall::DisksFull { replicas, fill_max, nodes } => {
                let wait = if *replicas == 1 { "replica waits" } else { "replicas wait" };
                write!(f, "{replicas} {wait} for disk space:")?;
                for (at, (node, fill)) in nodes.iter().enumerate() {
                    let comma = if at == 0 { "" } else { "," };
                    write!(f, "{comma} the disk of n{node} is {} full", Percent(*fill))?;
                }
                let limit = Percent(u64::from(*fill_max));
                write!(f, " (the limit is {limit}). Add nodes or disks")
            }
            Stall::NotEmptied { node, replicas } => write!(
                f,
                "n{node} still holds {replicas} replicas: no other node can take them. Add nodes"
            ),
            Stall::QuorumLost { shard } => write!(
                f,
                "shard {shard} has lost its quorum: its members cannot change before a majority is back"
            ),
            Stall::NoEligibleLeader { groups } => {
                write!(f, "{} no voter on a node that may lead", groups.with_verb("has", "have"))
            }
        }
    }
}
