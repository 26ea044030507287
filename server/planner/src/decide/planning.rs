//! Runs the placement planner on the records and the observed state, and converts its plans.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{Epoch, NodeId, ReplicaId, ShardId};
use coracle_proto::{layout, v1};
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

/// Builds the planner's view, without lost voters. If `promote`, caught-up read replicas may be
/// promoted, so they do not block a voter from their node.
pub fn view(
    records: &RecordSet,
    observed: &ObservedState,
    now: Instant,
    promote: bool,
) -> ClusterView {
    let nodes = node_views(records, observed, now);
    let lost_nodes: BTreeSet<u64> =
        nodes.iter().filter(|node| node.role == NodeRole::Lost).map(|node| node.id.0).collect();
    let shards = records.map.shards.iter().filter(|shard| !shard.forming).map(|shard| {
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

fn node_views(records: &RecordSet, observed: &ObservedState, now: Instant) -> Vec<NodeView> {
    let abroad = layout::nodes_abroad(&records.map);
    let zones = layout::zones(&records.map.nodes);
    let nodes = records.map.nodes.iter().map(|node| NodeView {
        id: NodeId(node.id),
        zone: zones[&node.id].to_string(),
        region: node.region.clone(),
        weight: weight(node.weight),
        role: match observed.role(node, &records.operations, now) {
            NodeRole::Serving if abroad.contains(&node.id) => NodeRole::Cordoned,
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

/// Derives the settings of a plan from the records and the shards' sizes.
pub fn settings(records: &RecordSet, observed: &ObservedState, goal: Goal) -> PlanSettings {
    let largest = observed.bytes.values().copied().max().unwrap_or(0);
    PlanSettings {
        replicas: match records.map.replicas {
            0 => PlanSettings::default().replicas,
            count => (count as usize).min(operations::REPLICAS_AT_REST_MAX),
        },
        regions: voting_regions(layout::of(&records.map)),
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
        && layout::of(map).is_empty()
        && map.shards.iter().all(|shard| voters(shard) <= 2)
}

/// Returns the settings to plan with. The recorded number of voters stays while a single node is
/// replaced, so that the shards take later nodes as voters.
fn settings_now(records: &RecordSet, observed: &ObservedState, goal: Goal) -> PlanSettings {
    let recorded = settings(records, observed, goal);
    match replaces_single_node(&records.map) {
        true => PlanSettings { replicas: 1, ..recorded },
        false => recorded,
    }
}

/// Plans from the records and the observed state. A large cluster reuses its latest plans.
pub fn make_plan(
    records: &RecordSet,
    observed: &ObservedState,
    goal: Goal,
    now: Instant,
) -> PlacementPlan {
    if !size::is_large(&records.map) {
        return plan_anew(records, observed, goal, now);
    }
    let (epoch, nodes) = (Epoch(records.map.epoch), node_views(records, observed, now));
    if goal == Goal::Balance
        && let Some(plan) = observed.plans.still_balanced(epoch, &nodes, now)
    {
        return plan;
    }
    let inputs = PlanInputs {
        view: view(records, observed, now, false),
        settings: settings_now(records, observed, goal),
        threshold: threshold(records),
    };
    observed.plans.get_or_plan(inputs, now, || plan_anew(records, observed, goal, now))
}

fn plan_anew(
    records: &RecordSet,
    observed: &ObservedState,
    goal: Goal,
    now: Instant,
) -> PlacementPlan {
    let settings = settings_now(records, observed, goal);
    let planned = plan_within(&view(records, observed, now, false), &settings, threshold(records));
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
    let promote = placement::plan(&view(records, observed, now, true), &settings);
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

/// Converts a plan for the API.
pub fn to_proto(
    records: &RecordSet,
    view: &ClusterView,
    plan: &PlacementPlan,
) -> v1::RebalancePlan {
    let mut nodes: BTreeMap<u64, v1::PlannedNode> = BTreeMap::new();
    for node in &view.nodes {
        nodes.insert(node.id.0, v1::PlannedNode { node: node.id.0, ..Default::default() });
    }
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
    v1::RebalancePlan {
        cluster_id: records.map.cluster_id.clone(),
        epoch: records.map.epoch,
        bytes: plan.bytes,
        moves: moves_of(plan),
        transfers: transfers_of(plan),
        nodes: nodes.into_values().collect(),
        moves_min: plan.lower_bound as u32,
        estimate_ms: u64::try_from(plan.estimate.as_millis()).unwrap_or(u64::MAX),
        stalled: plan.stalls.iter().map(ToString::to_string).collect(),
    }
}
