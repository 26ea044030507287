//! Assembles plans from the results of [`super::replicas`], [`super::order`] and
//! [`super::leaders`].
//!
//! Also computes their bytes, duration and spread. All functions are deterministic, and replanning
//! after execution gives an empty plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{NodeId, ShardId};

use super::leaders::{self, known_leader};
use super::model::{
    ClusterView, Goal, Move, NodeRole, NodeView, PlacementPlan, PlanSettings, PlanStep,
    ShardPlacement, Spread, Stall, Transfer,
};
use super::order::{OrderedMoves, order};
use super::replicas::{self, NodeIndex};

/// Maximum rounds of pinning shards whose moves never fit and replanning the rest. The last round
/// only repairs. Only full disks need any, and usually one.
const REPLANS_MAX: usize = 8;

/// Plans the moves and transfers that satisfy the settings.
pub fn plan(view: &ClusterView, settings: &PlanSettings) -> PlacementPlan {
    let mut pinned = BTreeSet::new();
    let mut chosen = replicas::choose(view, settings, &pinned);
    let mut ordered = order(view, &chosen.voters, settings);
    let stall = ordered.stall.clone();
    for round in 0..REPLANS_MAX {
        if ordered.blocked.is_empty() {
            break;
        }
        pinned.append(&mut ordered.blocked);
        let goal = if round + 1 == REPLANS_MAX { Goal::Repair } else { settings.goal };
        chosen = replicas::choose(view, &PlanSettings { goal, ..settings.clone() }, &pinned);
        ordered = order(view, &chosen.voters, settings);
    }
    let leadership = leaders::choose(view, &ordered.voters, settings);
    let mut plan = assemble(view, &ordered, &leadership.leaders, settings);
    (plan.lower_bound, plan.extra_copies) = (chosen.lower_bound, chosen.extra_copies);
    if !ordered.blocked.is_empty() {
        // Moves that did not fit copy nothing.
        plan.lower_bound = plan.lower_bound.min(plan.copies());
        plan.extra_copies = plan.extra_copies.min(plan.copies() - plan.lower_bound);
    }
    plan.stalls = chosen.stalls;
    plan.stalls.extend(stall);
    plan.stalls.extend(leadership.stalls);
    plan
}

/// Plans leadership transfers only.
pub fn plan_leaders(view: &ClusterView, settings: &PlanSettings) -> PlacementPlan {
    let ordered = order(view, &BTreeMap::new(), settings);
    let leadership = leaders::choose(view, &ordered.voters, settings);
    PlacementPlan {
        stalls: leadership.stalls,
        ..assemble(view, &ordered, &leadership.leaders, settings)
    }
}

/// Plans the steps to a given placement, for example to undo a plan. Unlisted shards stay. A given
/// leader that is not a voter is replaced.
pub fn plan_towards(
    view: &ClusterView,
    placement: &BTreeMap<ShardId, ShardPlacement>,
    settings: &PlanSettings,
) -> PlacementPlan {
    let voters = placement.iter().map(|(shard, placed)| (*shard, placed.voters.clone())).collect();
    let ordered = order(view, &voters, settings);
    let mut leadership = leaders::choose(view, &ordered.voters, settings);
    for (shard, leader) in &mut leadership.leaders {
        let before = placement.get(shard).and_then(|placed| placed.leader);
        let votes = before.filter(|node| ordered.voters[shard].contains(node));
        let serves = votes
            .filter(|node| view.node(*node).is_some_and(|node| node.role == NodeRole::Serving));
        *leader = serves.unwrap_or(*leader);
    }
    let stalls = ordered.stall.clone().into_iter().chain(leadership.stalls).collect();
    let mut plan = assemble(view, &ordered, &leadership.leaders, settings);
    plan.lower_bound = plan.copies();
    plan.stalls = stalls;
    plan
}

/// Truncates a plan to its first moves and recomputes its result and leaders.
pub fn truncate_plan(
    view: &ClusterView,
    plan: &PlacementPlan,
    settings: &PlanSettings,
    moves_max: usize,
) -> PlacementPlan {
    if plan.moves().count() <= moves_max {
        return plan.clone();
    }
    let steps = plan.steps.iter().filter(|step| matches!(step, PlanStep::Move(_))).take(moves_max);
    let first = PlacementPlan { steps: steps.cloned().collect(), ..plan.clone() };
    let after = view.after(&first).shards.into_iter().map(|shard| {
        let voters = shard.voters.iter().map(|voter| voter.node).collect();
        (shard.id, ShardPlacement { voters, leader: None })
    });
    let truncated = plan_towards(view, &after.collect(), settings);
    PlacementPlan {
        lower_bound: plan.lower_bound.min(truncated.copies()),
        extra_copies: plan.extra_copies.min(truncated.copies()),
        stalls: plan.stalls.clone(),
        ..truncated
    }
}

fn assemble(
    view: &ClusterView,
    ordered: &OrderedMoves,
    leaders: &BTreeMap<ShardId, NodeId>,
    settings: &PlanSettings,
) -> PlacementPlan {
    let nodes = NodeIndex::of(view);
    let mut urgent = Vec::new();
    let mut others = Vec::new();
    let mut moves = ordered.moves.clone();
    let mut current: BTreeMap<ShardId, NodeId> = BTreeMap::new();
    for shard in &view.shards {
        if let Some(leader) = known_leader(shard, &nodes) {
            current.insert(shard.id, leader);
        }
    }
    for change in &mut moves {
        let leads = current
            .get(&change.shard)
            .is_some_and(|current| change.from.is_some_and(|from| from.node == *current));
        if leads {
            // This is the shard's last move, so all new voters are in place.
            change.successor = leaders.get(&change.shard).copied();
            current.extend(change.successor.map(|to| (change.shard, to)));
        }
    }
    let moving: BTreeSet<ShardId> = moves.iter().map(|change| change.shard).collect();
    for (shard, to) in leaders {
        let Some(from) = current.get(shard).copied().filter(|from| from != to) else { continue };
        let transfer = Transfer { shard: *shard, from, to: *to };
        match !moving.contains(shard) && nodes.role(from) != NodeRole::Serving {
            true => urgent.push(PlanStep::Transfer(transfer)),
            false => others.push(PlanStep::Transfer(transfer)),
        }
    }
    let bytes = moves.iter().fold(0, |sum: u64, change| sum.saturating_add(change.bytes));
    let estimate = estimate(&moves, settings);
    let steps =
        urgent.into_iter().chain(moves.into_iter().map(PlanStep::Move)).chain(others).collect();
    let placement = ordered.voters.iter().map(|(shard, voters)| {
        (*shard, ShardPlacement { voters: voters.clone(), leader: leaders.get(shard).copied() })
    });
    let placement: BTreeMap<ShardId, ShardPlacement> = placement.collect();
    let before = view.shards.iter().map(|shard| {
        let voters = shard.voters.iter().map(|voter| voter.node).collect();
        (shard.id, ShardPlacement { voters, leader: shard.leader })
    });
    PlacementPlan {
        epoch: view.epoch,
        before: spread(view, &before.collect()),
        after: spread(view, &placement),
        placement,
        steps,
        bytes,
        estimate,
        lower_bound: 0,
        extra_copies: 0,
        stalls: Vec::<Stall>::new(),
    }
}

/// Estimates the duration by giving each move to the first free worker.
fn estimate(moves: &[Move], settings: &PlanSettings) -> Duration {
    let mut free_at = vec![Duration::ZERO; settings.moves_at_a_time.clamp(1, moves.len().max(1))];
    for change in moves {
        let rate = u128::from(settings.bytes_per_second.max(1));
        let nanos = u128::from(change.bytes) * 1_000_000_000 / rate;
        let copying = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let first = free_at.iter_mut().min().expect("at least one worker");
        *first = first.saturating_add(copying).saturating_add(settings.move_overhead);
    }
    free_at.into_iter().max().unwrap_or_default()
}

/// Measures a placement's imbalance.
fn spread(view: &ClusterView, placed: &BTreeMap<ShardId, ShardPlacement>) -> Spread {
    let mut totals: BTreeMap<NodeId, [u128; 4]> = BTreeMap::new();
    for shard in &view.shards {
        let Some(placed) = placed.get(&shard.id) else { continue };
        for node in &placed.voters {
            let totals = totals.entry(*node).or_default();
            totals[0] += 1;
            totals[1] += u128::from(shard.bytes);
        }
        if let Some(leader) = placed.leader {
            let totals = totals.entry(leader).or_default();
            totals[2] += 1;
            totals[3] += u128::from(shard.load);
        }
    }
    let serving = || view.nodes.iter().filter(|node| node.role == NodeRole::Serving);
    let weights: u128 = serving().map(|node| u128::from(node.weight.max(1))).sum();
    let max_ratio = |metric: usize| -> u64 {
        let sum: u128 = totals.values().map(|totals| totals[metric]).sum();
        let ratio = |node: &NodeView| {
            let totals = totals.get(&node.id).map_or(0, |totals| totals[metric]);
            totals * weights * 1_000 / (sum.max(1) * u128::from(node.weight.max(1)))
        };
        let max_ratio = serving().map(ratio).max().filter(|_| sum > 0);
        max_ratio.map_or(1_000, |max_ratio| u64::try_from(max_ratio).unwrap_or(u64::MAX))
    };
    Spread {
        replicas: max_ratio(0),
        bytes: max_ratio(1),
        leaders: max_ratio(2),
        load: max_ratio(3),
    }
}
