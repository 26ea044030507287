//! Orders the moves from the current voters to the chosen ones.
//!
//! Pairs additions with removals, sorts them by urgency and keeps disks within their limits
//! throughout. Additions come first, so a shard never drops below both its initial and its target
//! voter count.
//!
//! Under a layout, each region's voters go straight from their initial to their target number. So
//! if both placements survive the loss of a region, none becomes a quorum in between.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{NodeId, ShardId};

use super::assignment::DiskUsage;
use super::model::{
    ClusterView, Move, MoveReason, NodeRole, PlanSettings, ShardView, Stall, Voter,
};
use super::replicas::{NodeIndex, disk_usage, disks_full};

/// Ordered moves and the resulting voters.
pub(super) struct OrderedMoves {
    pub(super) moves: Vec<Move>,
    pub(super) voters: BTreeMap<ShardId, Vec<NodeId>>,
    /// Shards with moves that never fit on their target disks.
    pub(super) blocked: BTreeSet<ShardId>,
    pub(super) stall: Option<Stall>,
}

/// Orders the moves. Shards missing from `target` are unchanged.
pub(super) fn order(
    view: &ClusterView,
    target: &BTreeMap<ShardId, Vec<NodeId>>,
    settings: &PlanSettings,
) -> OrderedMoves {
    let nodes = NodeIndex::of(view);
    let mut queue: Vec<(Move, usize)> = Vec::new();
    let mut voters = BTreeMap::new();
    for shard in &view.shards {
        let current = shard.voters.iter().map(|voter| voter.node);
        voters.insert(shard.id, current.collect::<Vec<NodeId>>());
        let Some(target) = target.get(&shard.id) else { continue };
        let moves = shard_moves(shard, target, &nodes, settings);
        queue.extend(moves.into_iter().zip(0..));
    }
    // All moves of a shard share its highest urgency, so that they stay together.
    let mut urgency: BTreeMap<ShardId, MoveReason> = BTreeMap::new();
    for (change, _) in &queue {
        let reason = urgency.entry(change.shard).or_insert(change.reason);
        *reason = change.reason.min(*reason);
    }
    queue.sort_by_key(|(change, at)| (urgency[&change.shard], *at, change.shard));
    // Interleave targets round-robin, so that no node gets all its replicas at once.
    let mut nth: BTreeMap<(MoveReason, Option<NodeId>), usize> = BTreeMap::new();
    let mut ranked: Vec<_> = queue
        .into_iter()
        .map(|(change, at)| {
            let reason = urgency[&change.shard];
            let nth = nth.entry((reason, change.to)).or_default();
            *nth += 1;
            ((reason, at, *nth, change.shard), change)
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let queue = ranked.into_iter().map(|(_, change)| change).collect();
    let sizes = view.shards.iter().map(|shard| (shard.id, shard.bytes)).collect();
    let (moves, blocked) = order_by_space(queue, &sizes, &nodes, settings);
    for change in &moves {
        let voters = voters.entry(change.shard).or_default();
        voters.extend(change.to);
        voters.retain(|node| change.from.is_none_or(|from| from.node != *node));
    }
    voters.values_mut().for_each(|voters| voters.sort_unstable());
    let full: BTreeSet<NodeId> = blocked.iter().filter_map(|change| change.to).collect();
    let full = full.iter().filter_map(|node| nodes.index(*node)).map(|at| nodes.views[at]);
    let stall = (!blocked.is_empty()).then(|| disks_full(blocked.len(), full, settings));
    let blocked: BTreeSet<ShardId> = blocked.iter().map(|change| change.shard).collect();
    OrderedMoves { moves, voters, blocked, stall }
}

/// Returns one shard's moves: additions, replacements, then removals. The leader is removed last.
fn shard_moves(
    shard: &ShardView,
    target: &[NodeId],
    nodes: &NodeIndex,
    settings: &PlanSettings,
) -> Vec<Move> {
    let is_voter = |node: &NodeId| shard.voters.iter().any(|voter| voter.node == *node);
    let mut additions: Vec<NodeId> =
        target.iter().copied().filter(|node| !is_voter(node)).collect();
    let removals = shard.voters.iter().copied().filter(|voter| !target.contains(&voter.node));
    let mut removals: Vec<Voter> = removals.collect();
    removals.sort_by_key(|voter| {
        (shard.leader == Some(voter.node), removal_reason(voter.node, nodes), voter.node)
    });
    let zone = |node: NodeId| nodes.index(node).map(|at| nodes.zones[at]);
    let change = |from: Option<Voter>, to: Option<NodeId>, reason| Move {
        shard: shard.id,
        from,
        to,
        successor: None,
        bytes: if to.is_some() { shard.bytes } else { 0 },
        reason,
    };
    if !settings.regions.is_empty() {
        let steps = regional_steps(shard, removals, additions, nodes).into_iter();
        return steps
            .map(|(from, to)| change(from, to, regional_reason(from, to, nodes)))
            .collect();
    }
    let mut pairs = Vec::new();
    let mut unpaired = Vec::new();
    for from in removals {
        // Pair within a zone if possible, to preserve zone spread between steps.
        let same_zone = additions.iter().position(|to| zone(*to) == zone(from.node));
        match same_zone.or((!additions.is_empty()).then_some(0)) {
            Some(at) => {
                let to = additions.remove(at);
                let reason = match removal_reason(from.node, nodes) {
                    RemovalReason::Lost => MoveReason::Missing,
                    RemovalReason::Departing => MoveReason::Leaving,
                    RemovalReason::Chosen if zone(to) == zone(from.node) => MoveReason::Balance,
                    RemovalReason::Chosen => zones_or_balance(shard, target, &zone),
                };
                pairs.push(change(Some(from), Some(to), reason));
            }
            None => unpaired.push(change(Some(from), None, MoveReason::Surplus)),
        }
    }
    let short = settings.voters() > shard.voters.len();
    let reason = if short { MoveReason::Missing } else { MoveReason::Balance };
    let additions = additions.into_iter().map(|to| change(None, Some(to), reason));
    additions.chain(pairs).chain(unpaired).collect()
}

/// Pairs and orders one shard's removals and additions under a layout: replacements of lost voters,
/// additions, other replacements, then removals. The region with the fewest voters gains first.
fn regional_steps(
    shard: &ShardView,
    mut removals: Vec<Voter>,
    mut additions: Vec<NodeId>,
    nodes: &NodeIndex,
) -> Vec<(Option<Voter>, Option<NodeId>)> {
    let is_out =
        |voter: &Voter| matches!(nodes.role(voter.node), NodeRole::Lost | NodeRole::Unreachable);
    removals.sort_by_key(|voter| !is_out(voter));
    let (mut steps, mut crossing) = (Vec::new(), Vec::new());
    let zone = |node: NodeId| nodes.index(node).map(|at| nodes.zones[at]);
    for from in removals {
        let in_region = |at: &usize| nodes.region(additions[*at]) == nodes.region(from.node);
        let near = (0..additions.len()).filter(in_region);
        let nearest = near.min_by_key(|at| zone(additions[*at]) != zone(from.node));
        match nearest {
            Some(at) => steps.push((Some(from), Some(additions.remove(at)))),
            None => crossing.push(from),
        }
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for voter in &shard.voters {
        *counts.entry(nodes.region(voter.node)).or_default() += 1;
    }
    // Sorts by the number of voters that each addition finds in its region.
    let mut gains: Vec<(usize, NodeId)> = Vec::new();
    for to in additions {
        let count = counts.entry(nodes.region(to)).or_default();
        gains.push((*count, to));
        *count += 1;
    }
    gains.sort_unstable();
    let growth = gains.len().saturating_sub(crossing.len());
    let mut gains = gains.into_iter().map(|(_, to)| to);
    let (out, working): (Vec<Voter>, Vec<Voter>) = crossing.into_iter().partition(is_out);
    steps.extend(out.into_iter().map(|from| (Some(from), gains.next())));
    steps.extend(gains.by_ref().take(growth).map(|to| (None, Some(to))));
    steps.extend(working.into_iter().map(|from| (Some(from), gains.next())));
    steps.sort_by_key(|(from, to)| (to.is_none(), !from.as_ref().is_some_and(is_out)));
    steps
}

fn regional_reason(from: Option<Voter>, to: Option<NodeId>, nodes: &NodeIndex) -> MoveReason {
    match from.map(|from| removal_reason(from.node, nodes)) {
        _ if to.is_none() => MoveReason::Surplus,
        None | Some(RemovalReason::Lost) => MoveReason::Missing,
        Some(RemovalReason::Departing) => MoveReason::Leaving,
        Some(RemovalReason::Chosen) => MoveReason::Balance,
    }
}

/// Reason for removing a voter, in removal order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RemovalReason {
    Lost,
    Departing,
    Chosen,
}

fn removal_reason(node: NodeId, nodes: &NodeIndex) -> RemovalReason {
    match nodes.role(node) {
        NodeRole::Lost => RemovalReason::Lost,
        NodeRole::Departing => RemovalReason::Departing,
        NodeRole::Serving | NodeRole::Cordoned | NodeRole::Unreachable => RemovalReason::Chosen,
    }
}

fn zones_or_balance(
    shard: &ShardView,
    target: &[NodeId],
    zone: &impl Fn(NodeId) -> Option<usize>,
) -> MoveReason {
    let pairs = |on: &mut dyn Iterator<Item = NodeId>| -> usize {
        let zones: Vec<_> = on.map(zone).collect();
        let pair = |at: usize| zones[..at].iter().filter(|other| **other == zones[at]).count();
        (0..zones.len()).map(pair).sum()
    };
    let current = pairs(&mut shard.voters.iter().map(|voter| voter.node));
    if pairs(&mut target.iter().copied()) < current {
        MoveReason::Zones
    } else {
        MoveReason::Balance
    }
}

/// Orders moves so that each fits on its target disk. Also returns those that never fit.
fn order_by_space(
    queue: Vec<Move>,
    sizes: &BTreeMap<ShardId, u64>,
    nodes: &NodeIndex,
    settings: &PlanSettings,
) -> (Vec<Move>, Vec<Move>) {
    let disks = nodes.views.iter().filter_map(|node| Some((node.id, disk_usage(node, settings)?)));
    let mut disks: BTreeMap<NodeId, DiskUsage> = disks.collect();
    let mut moves = Vec::with_capacity(queue.len());
    let mut waiting = queue;
    loop {
        let mut later = Vec::new();
        let mut blocked: BTreeSet<ShardId> = BTreeSet::new();
        let before = moves.len();
        for change in waiting {
            let disk = change.to.and_then(|to| disks.get_mut(&to));
            let fits = disk.as_ref().is_none_or(|disk| disk.fits(change.bytes));
            // Preserve the order of each shard's moves.
            if blocked.contains(&change.shard) || !fits {
                blocked.insert(change.shard);
                later.push(change);
                continue;
            }
            disk.into_iter().for_each(|disk| disk.add(change.bytes));
            let source = change.from.and_then(|from| disks.get_mut(&from.node));
            source.into_iter().for_each(|disk| disk.remove(sizes[&change.shard]));
            moves.push(change);
        }
        if later.is_empty() || moves.len() == before {
            return (moves, later);
        }
        waiting = later;
    }
}
