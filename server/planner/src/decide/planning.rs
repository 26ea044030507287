//! Runs the placement planner on the records and the observed state, and converts its plans.
//!
//! Each ring is planned on its own, from its shards, its nodes and its layout.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{Epoch, NodeId, ReplicaId, ShardId};
use coracle_proto::{layout, rings, v1};
use coracle_storage_env::Mutant;
use tokio::time::Instant;

use super::operations;
use crate::observed::ObservedState;
use crate::placement::model::{
    ClusterView, Goal, NodeRole, NodeView, PlacementPlan, PlanSettings, ShardView, Stall, Voter,
    WEIGHT_ONE,
};
use crate::plan_cache::PlanInputs;
use crate::record_set::{RecordSet, is_voter};
use crate::{placement, size};

/// Free space that suffices on a disk of any size, subject to [`FREE_SHARDS`].
const FREE_ENOUGH: u64 = 8 << 30;
/// Minimum of that free space, in multiples of the largest shard: one for a full compaction, one
/// for an incoming snapshot.
const FREE_SHARDS: u64 = 2;

/// Builds the planner's view of a ring, without lost voters. If `promote`, caught-up read replicas
/// may be promoted, so they do not block a voter from their node.
pub fn view(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
    promote: bool,
) -> ClusterView {
    let nodes = node_views(records, ring, observed, now);
    let lost_nodes: BTreeSet<u64> =
        nodes.iter().filter(|node| node.role == NodeRole::Lost).map(|node| node.id.0).collect();
    let shards = records.groups_of(ring).filter(|shard| !shard.forming).map(|shard| {
        let (voters, others): (Vec<&v1::Replica>, Vec<&v1::Replica>) =
            shard.replicas.iter().partition(|replica| is_voter(replica));
        let to_voter =
            |voter: &v1::Replica| Voter { replica: ReplicaId(voter.id), node: NodeId(voter.node) };
        let voters = staying_voters(voters, observed, &lost_nodes, now);
        let blocks = |replica: &&v1::Replica| !promote || replica.joining;
        ShardView {
            id: ShardId(shard.id),
            voters: voters.into_iter().map(to_voter).collect(),
            learners: {
                let avoided = observed.avoided_targets.iter().filter(|(id, _)| *id == shard.id);
                let avoided = avoided.map(|(_, node)| *node);
                let others = others.into_iter().filter(blocks).map(|replica| replica.node);
                others.chain(avoided).map(NodeId).collect()
            },
            leader: observed.leaders.get(&shard.id).copied().map(NodeId),
            bytes: observed.bytes.get(&shard.id).copied().unwrap_or(0),
            load: observed.load(shard.id),
        }
    });
    ClusterView { epoch: Epoch(records.map.epoch), nodes, shards: shards.collect() }
}

fn node_views(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
) -> Vec<NodeView> {
    let mut cordoned = layout::nodes_abroad(&records.map);
    cordoned.extend(observed.mislabelled(&records.map));
    if rings::has_several(&records.map) && !observed.reported_at.is_empty() {
        // Only its report tells whether a new node is in the region that it names.
        let ids = records.map.nodes.iter().map(|node| node.id);
        cordoned.extend(ids.filter(|id| !observed.reported_at.contains_key(id)));
    }
    let zones = layout::zones(&records.map.nodes);
    let nodes = records.nodes_of(placed_as(ring)).map(|node| NodeView {
        id: NodeId(node.id),
        zone: zones[&node.id].to_string(),
        region: node.region.clone(),
        weight: weight(node.weight),
        role: match observed.role(node, &records.operations, now) {
            NodeRole::Serving if cordoned.contains(&node.id) => NodeRole::Cordoned,
            role => role,
        },
        disk: observed.disks.get(&node.id).copied(),
    });
    nodes.collect()
}

/// Returns the voters that are neither being removed nor lost. A damaged one that still votes stays
/// while the quorum depends on it, so that the voters on lost nodes are replaced first.
fn staying_voters<'a>(
    voters: Vec<&'a v1::Replica>,
    observed: &ObservedState,
    lost_nodes: &BTreeSet<u64>,
    now: Instant,
) -> Vec<&'a v1::Replica> {
    let voters = voters.into_iter().filter(|voter| !voter.goes);
    let (lost, mut staying): (Vec<&v1::Replica>, Vec<&v1::Replica>) =
        voters.partition(|voter| observed.is_replica_lost(voter.id, now));
    let on_lost_nodes = staying.iter().filter(|voter| lost_nodes.contains(&voter.node)).count();
    if on_lost_nodes > 0 && 2 * on_lost_nodes >= staying.len() {
        let voting = lost.into_iter().filter(|voter| observed.damaged_voting.contains(&voter.id));
        staying.extend(voting);
    }
    staying
}

/// Converts a recorded weight, where 0 means the default.
pub fn weight(recorded: u32) -> u16 {
    match recorded {
        0 => WEIGHT_ONE,
        weight => u16::try_from(weight).unwrap_or(u16::MAX),
    }
}

/// Converts a layout to [`PlanSettings::regions`].
pub fn voting_regions(layout: &[v1::RegionReplicas]) -> Vec<(String, usize)> {
    let voting = layout.iter().filter(|region| region.voters > 0);
    voting.map(|it| (it.region.clone(), it.voters as usize)).collect()
}

/// Returns the ring whose layout places the replicas of `ring`: itself, except under a mutant.
pub(crate) fn placed_as(ring: u64) -> u64 {
    if Mutant::PlansByDefaultLayout.enabled() { rings::DEFAULT } else { ring }
}

/// Derives the settings of a ring's plan from the records and the shards' sizes.
pub fn settings(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    goal: Goal,
) -> PlanSettings {
    let largest = observed.bytes.values().copied().max().unwrap_or(0);
    let (map, ring) = (&records.map, placed_as(ring));
    PlanSettings {
        replicas: (rings::voters(map, ring) as usize).min(operations::REPLICAS_AT_REST_MAX),
        regions: voting_regions(layout::of(map, ring)),
        goal,
        fill_max: records.operations.disk_fill_max(),
        free_enough: FREE_ENOUGH.max(largest.saturating_mul(FREE_SHARDS)),
        moves_at_a_time: size::moves_at_a_time(records) as usize,
        ..PlanSettings::default()
    }
}

/// Returns whether one node is decommissioned in favour of the only other, and no shard has more
/// than two voters. That is how a single node is replaced, whose shards take any newcomer as their
/// second voter. Two voters tolerate no more failures than one.
pub fn replaces_single_node(map: &v1::ShardMap) -> bool {
    use v1::NodeState::{Active, Decommissioned, Decommissioning, Gone};
    let states = map.nodes.iter().map(v1::Node::state);
    let states: Vec<_> = states.filter(|it| !matches!(it, Decommissioned | Gone)).take(3).collect();
    let voters = |shard: &v1::Shard| shard.replicas.iter().filter(|it| is_voter(it)).count();
    matches!(states[..], [Active, Decommissioning] | [Decommissioning, Active])
        && map.rings.is_empty()
        && map.shards.iter().all(|shard| voters(shard) <= 2)
}

/// Returns the settings to plan with. The recorded number of voters stays while a single node is
/// replaced, so that the shards take later nodes as voters.
fn settings_now(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    goal: Goal,
) -> PlanSettings {
    let recorded = settings(records, ring, observed, goal);
    match replaces_single_node(&records.map) {
        true => PlanSettings { replicas: 1, ..recorded },
        false => recorded,
    }
}

/// Plans a ring from the records and the observed state. A large cluster reuses its latest plans.
pub fn make_plan(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    goal: Goal,
    now: Instant,
) -> PlacementPlan {
    if !size::is_large(&records.map) {
        return plan_anew(records, ring, observed, goal, now);
    }
    let (epoch, nodes) = (Epoch(records.map.epoch), node_views(records, ring, observed, now));
    if goal == Goal::Balance
        && let Some(plan) = observed.plans.still_balanced(ring, epoch, &nodes, now)
    {
        return plan;
    }
    let inputs = PlanInputs {
        ring,
        view: view(records, ring, observed, now, false),
        settings: settings_now(records, ring, observed, goal),
        threshold: threshold(records),
    };
    observed.plans.get_or_plan(inputs, now, || plan_anew(records, ring, observed, goal, now))
}

fn plan_anew(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    goal: Goal,
    now: Instant,
) -> PlacementPlan {
    let settings = settings_now(records, ring, observed, goal);
    let planned =
        plan_within(&view(records, ring, observed, now, false), &settings, threshold(records));
    let shortages = |plan: &PlacementPlan| {
        let short = |stall: &Stall| {
            matches!(
                stall,
                Stall::TooFewNodes { .. } | Stall::RegionShort { .. } | Stall::NotEmptied { .. }
            )
        };
        plan.stalls.iter().filter(|stall| short(stall)).count()
    };
    // Promote read replicas only if no other node can take a voter.
    if goal == Goal::Balance || shortages(&planned) == 0 {
        return planned;
    }
    let promote = placement::plan(&view(records, ring, observed, now, true), &settings);
    match shortages(&promote) < shortages(&planned) || promote.copies() > planned.copies() {
        true => promote,
        false => planned,
    }
}

fn threshold(records: &RecordSet) -> u64 {
    u64::from(records.operations.threshold)
}

/// Reports the balancing moves that full disks prevent.
fn disk_stall(
    view: &ClusterView,
    settings: &PlanSettings,
    planned: &PlacementPlan,
) -> Option<Stall> {
    let largest = view.shards.iter().map(|shard| shard.bytes).max().unwrap_or(0);
    let is_tight = |node: &&NodeView| {
        let disk = node.disk.filter(|_| node.role == NodeRole::Serving);
        disk.is_some_and(|disk| disk.used.saturating_add(largest) > settings.disk_limit(disk))
    };
    let tight: Vec<&NodeView> = view.nodes.iter().filter(is_tight).collect();
    let is_reported = planned.stalls.iter().any(|stall| matches!(stall, Stall::DisksFull { .. }));
    if settings.goal == Goal::Repair || tight.is_empty() || is_reported {
        return None;
    }
    let mut unlimited = view.clone();
    unlimited.nodes.iter_mut().for_each(|node| node.disk = None);
    let wanted = placement::plan(&unlimited, settings).copies();
    let full = |node: &NodeView| {
        let disk = node.disk?;
        let usage = u128::from(disk.used) * 1_000 / u128::from(disk.capacity.max(1));
        Some((node.id, u64::try_from(usage).unwrap_or(u64::MAX)))
    };
    (wanted > planned.copies()).then(|| Stall::DisksFull {
        replicas: wanted - planned.copies(),
        fill_max: settings.fill_max,
        nodes: tight.into_iter().filter_map(full).collect(),
    })
}

/// Plans, but only repairs if the imbalance is within `threshold` thousandths of a node's share.
pub fn plan_within(view: &ClusterView, settings: &PlanSettings, threshold: u64) -> PlacementPlan {
    let mut planned = placement::plan(view, settings);
    planned.stalls.extend(disk_stall(view, settings, &planned));
    let imbalance = planned.before.replicas.max(planned.before.bytes);
    if settings.goal == Goal::Repair || threshold == 0 || imbalance > 1_000 + threshold {
        return planned;
    }
    placement::plan(view, &PlanSettings { goal: Goal::Repair, ..settings.clone() })
}

/// Puts the ring's name before a text about it, if there are several rings.
pub fn about_ring(map: &v1::ShardMap, ring: u64, text: &str) -> String {
    match rings::has_several(map) {
        true => format!("ring {}: {text}", rings::name(map, ring)),
        false => text.to_owned(),
    }
}

/// Describes the stalls of a ring's plan.
pub fn stalls_of(map: &v1::ShardMap, ring: u64, plan: &PlacementPlan) -> Vec<String> {
    plan.stalls.iter().map(|stall| about_ring(map, ring, &stall.to_string())).collect()
}

pub(crate) fn moves_of(plan: &PlacementPlan) -> Vec<v1::PlannedMove> {
    let moves = plan.moves().map(|change| v1::PlannedMove {
        shard: change.shard.0,
        from_node: change.from.map_or(0, |voter| voter.node.0),
        to_node: change.to.map_or(0, |node| node.0),
        bytes: change.bytes,
    });
    moves.collect()
}

/// Returns the transfers that follow the moves. A leader whose replica moves hands over to any
/// voter, before its replacement votes, so its planned successor needs a transfer too.
pub(crate) fn transfers_of(plan: &PlacementPlan) -> Vec<v1::PlannedTransfer> {
    let transfers = plan.transfers().map(|transfer| v1::PlannedTransfer {
        shard: transfer.shard.0,
        from_node: transfer.from.0,
        to_node: transfer.to.0,
    });
    let successions = plan.moves().filter_map(|change| {
        let (from_node, to_node) = (change.from?.node.0, change.successor?.0);
        Some(v1::PlannedTransfer { shard: change.shard.0, from_node, to_node })
    });
    transfers.chain(successions).collect()
}

/// Plans the rebalance that an operator asks for: that of each ring, one after the other.
pub fn plan_rebalance(
    records: &RecordSet,
    observed: &ObservedState,
    request: &v1::PlanRebalanceRequest,
    now: Instant,
) -> v1::RebalancePlan {
    let map = &records.map;
    let (cluster_id, epoch) = (map.cluster_id.clone(), map.epoch);
    let mut all = v1::RebalancePlan { cluster_id, epoch, ..Default::default() };
    let totals = |node: u64| (node, v1::PlannedNode { node, ..Default::default() });
    let mut nodes: BTreeMap<u64, v1::PlannedNode> =
        map.nodes.iter().map(|it| totals(it.id)).collect();
    let threshold = request.threshold.unwrap_or(records.operations.threshold);
    for ring in rings::ids(map) {
        let mut view = view(records, ring, observed, now, false);
        for assumed in &request.weights {
            let node = view.nodes.iter_mut().find(|node| node.id.0 == assumed.node);
            node.into_iter().for_each(|node| node.weight = weight(assumed.weight));
        }
        let settings = settings(records, ring, observed, Goal::Balance);
        let mut plan = plan_within(&view, &settings, u64::from(threshold));
        if request.moves_max > 0 {
            let left = (request.moves_max as usize).saturating_sub(all.moves.len());
            plan = placement::truncate_plan(&view, &plan, &settings, left);
        }
        add_totals(&mut nodes, &view, &plan);
        let estimate_ms = u64::try_from(plan.estimate.as_millis()).unwrap_or(u64::MAX);
        all.bytes = all.bytes.saturating_add(plan.bytes);
        all.estimate_ms = all.estimate_ms.saturating_add(estimate_ms);
        all.moves_min += plan.lower_bound as u32;
        all.moves.extend(moves_of(&plan));
        all.transfers.extend(transfers_of(&plan));
        all.stalled.extend(stalls_of(map, ring, &plan));
    }
    v1::RebalancePlan { nodes: nodes.into_values().collect(), ..all }
}

/// Adds what a ring has on each node before and after its plan.
fn add_totals(
    nodes: &mut BTreeMap<u64, v1::PlannedNode>,
    view: &ClusterView,
    plan: &PlacementPlan,
) {
    for shard in &view.shards {
        for voter in &shard.voters {
            let node = nodes.entry(voter.node.0).or_default();
            node.replicas_before += 1;
            node.bytes_before += shard.bytes;
        }
        if let Some(leader) = shard.leader {
            let node = nodes.entry(leader.0).or_default();
            node.leaders_before += 1;
            node.load_before += shard.load;
        }
        let Some(placed) = plan.placement.get(&shard.id) else { continue };
        for voter in &placed.voters {
            let node = nodes.entry(voter.0).or_default();
            node.replicas_after += 1;
            node.bytes_after += shard.bytes;
        }
        if let Some(leader) = placed.leader {
            let node = nodes.entry(leader.0).or_default();
            node.leaders_after += 1;
            node.load_after += shard.load;
        }
    }
}
