//! Chooses each shard's voters by running [`super::flow`] and [`super::even`] on a view.
//!
//! Translates node roles and settings into constraints, and computes stalls and the lower bound on
//! copies. [`super::order`] orders the moves.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{NodeId, ShardId};

use super::assignment::{Assignment, DiskUsage, Item, NodeSlots};
use super::even::even_out;
use super::flow::{Proof, optimize};
use super::model::{ClusterView, Goal, NodeRole, NodeView, PlanSettings, ShardView, Stall};

/// Voters of every shard.
pub(super) struct ChosenVoters {
    pub(super) voters: BTreeMap<ShardId, Vec<NodeId>>,
    pub(super) lower_bound: usize,
    pub(super) extra_copies: usize,
    pub(super) stalls: Vec<Stall>,
}

/// A shard's voters, grouped by the role of their node.
#[derive(Default)]
struct VotersByRole {
    /// On serving nodes.
    stays: Vec<usize>,
    /// On nodes that only keep their replicas.
    kept: Vec<usize>,
    /// On departing nodes, then on lost ones. Without a replacement they are kept in this order.
    goes: Vec<NodeId>,
    /// On serving nodes, but pinned for this round.
    frozen: Vec<usize>,
    quorum_lost: bool,
}

/// Nodes sorted and indexed by id, so that their order in the view does not matter.
pub(super) struct NodeIndex<'a> {
    pub(super) views: Vec<&'a NodeView>,
    places: BTreeMap<NodeId, usize>,
    /// Zone index of each node.
    pub(super) zones: Vec<usize>,
}

impl<'a> NodeIndex<'a> {
    pub(super) fn of(view: &'a ClusterView) -> NodeIndex<'a> {
        let mut views: Vec<&NodeView> = view.nodes.iter().collect();
        views.sort_by_key(|node| node.id);
        let zones: BTreeSet<&str> = views.iter().map(|node| node.zone.as_str()).collect();
        let zones: BTreeMap<&str, usize> = zones.into_iter().zip(0..).collect();
        NodeIndex {
            places: views.iter().enumerate().map(|(at, node)| (node.id, at)).collect(),
            zones: views.iter().map(|node| zones[node.zone.as_str()]).collect(),
            views,
        }
    }

    pub(super) fn index(&self, id: NodeId) -> Option<usize> {
        self.places.get(&id).copied()
    }

    pub(super) fn role(&self, id: NodeId) -> NodeRole {
        self.index(id).map_or(NodeRole::Lost, |at| self.views[at].role)
    }

    /// Converts the nodes for an assignment, without disk limits.
    pub(super) fn assignable(&self) -> Vec<NodeSlots> {
        let place = |(at, node): (usize, &&NodeView)| NodeSlots {
            zone: self.zones[at],
            weight: u64::from(node.weight.max(1)),
            open: node.role == NodeRole::Serves,
            disk: None,
            base: 0,
        };
        self.views.iter().enumerate().map(place).collect()
    }
}

/// Returns a node's disk usage and limit.
pub(super) fn fill(node: &NodeView, settings: &PlanSettings) -> Option<DiskUsage> {
    let disk = node.disk?;
    Some(DiskUsage { used: disk.used, limit: settings.limit(disk) })
}

/// Chooses the voters of every shard. `frozen` shards keep their voters on eligible nodes.
pub(super) fn choose(
    view: &ClusterView,
    settings: &PlanSettings,
    frozen: &BTreeSet<ShardId>,
) -> ChosenVoters {
    let nodes = NodeIndex::of(view);
    let mut shards: Vec<&ShardView> = view.shards.iter().collect();
    shards.sort_by_key(|shard| shard.id);
    let sort = |shard: &&ShardView| {
        let mut sorted = sort(shard, &nodes, settings.voters());
        if frozen.contains(&shard.id) && !sorted.quorum_lost {
            sorted.frozen = std::mem::take(&mut sorted.stays);
            sorted.frozen.truncate(settings.voters());
        }
        sorted
    };
    let sorted: Vec<VotersByRole> = shards.iter().map(sort).collect();
    let mut places = nodes.assignable();
    for (place, node) in places.iter_mut().zip(&nodes.views) {
        place.disk = fill(node, settings);
    }
    for shard in &sorted {
        let stays: &[usize] = if shard.quorum_lost { &shard.stays } else { &shard.frozen };
        stays.iter().for_each(|node| places[*node].base += 1);
    }
    let items: Vec<Item> = shards
        .iter()
        .zip(&sorted)
        .map(|(shard, sorted)| item(shard, sorted, &nodes, settings.voters()))
        .collect();
    let mut assignment = Assignment::new(places, items, settings.goal, true);
    let proof = optimize(&mut assignment);
    assignment.refused |= !frozen.is_empty();
    let lower_bound = lower_bound(&assignment, &proof, settings.goal);
    let fewest = assignment.moved();
    even_out(&mut assignment, settings);
    let mut chosen = ChosenVoters {
        voters: BTreeMap::new(),
        lower_bound,
        extra_copies: assignment.moved().saturating_sub(fewest),
        stalls: Vec::new(),
    };
    for ((shard, sorted), item) in shards.iter().zip(&sorted).zip(&assignment.items) {
        let mut voters: Vec<NodeId> = match sorted.quorum_lost {
            true => shard.voters.iter().map(|voter| voter.node).collect(),
            false => {
                let slots = item.on.iter().chain(&item.pinned);
                slots.map(|node| nodes.views[*node].id).collect()
            }
        };
        // A replica on a departing node is better than a missing one.
        let least = settings.voters().min(shard.voters.len());
        let stay = sorted.goes.iter().filter(|_| !sorted.quorum_lost);
        let missing = least.saturating_sub(voters.len());
        voters.extend(stay.take(missing));
        voters.sort_unstable();
        chosen.voters.insert(shard.id, voters);
    }
    chosen.stalls = stalls(&chosen, &assignment, &shards, &sorted, &nodes, settings);
    chosen
}

/// Returns whether too many voters are lost for a membership change.
pub(super) fn quorum_lost(shard: &ShardView, nodes: &NodeIndex) -> bool {
    let lost = shard.voters.iter().filter(|voter| nodes.role(voter.node) == NodeRole::Lost).count();
    lost > 0 && 2 * lost >= shard.voters.len()
}

fn sort(shard: &ShardView, nodes: &NodeIndex, replicas: usize) -> VotersByRole {
    let mut sorted = VotersByRole::default();
    let (mut absent, mut lost) = (Vec::new(), Vec::new());
    let mut voters: Vec<NodeId> = shard.voters.iter().map(|voter| voter.node).collect();
    voters.sort_unstable();
    for voter in voters {
        match (nodes.role(voter), nodes.index(voter)) {
            (NodeRole::Serves, Some(at)) => sorted.stays.push(at),
            (NodeRole::Keeps, Some(at)) => sorted.kept.push(at),
            (NodeRole::Absent, Some(at)) => absent.push(at),
            (NodeRole::Leaves, _) => sorted.goes.push(voter),
            _ => lost.push(voter),
        }
    }
    sorted.quorum_lost = quorum_lost(shard, nodes);
    sorted.goes.extend(lost);
    sorted.kept.extend(absent);
    if !sorted.quorum_lost {
        // If over-replicated, drop unreachable voters first.
        sorted.kept.truncate(replicas.saturating_sub(sorted.stays.len()));
    }
    sorted
}

fn item(shard: &ShardView, sorted: &VotersByRole, nodes: &NodeIndex, replicas: usize) -> Item {
    let may = |(at, node): (usize, &&NodeView)| {
        let free = !shard.learners.contains(&node.id) || sorted.stays.contains(&at);
        node.role == NodeRole::Serves && free && !sorted.quorum_lost && !sorted.frozen.contains(&at)
    };
    let may: Vec<bool> = nodes.views.iter().enumerate().map(may).collect();
    if sorted.quorum_lost {
        let bytes = shard.bytes;
        let load = shard.load;
        return Item {
            want: 0,
            initial: vec![],
            pinned: vec![],
            eligible: may,
            bytes,
            load,
            on: vec![],
        };
    }
    let possible = may.iter().filter(|may| **may).count();
    let pinned = [&sorted.frozen[..], &sorted.kept[..]].concat();
    Item {
        want: replicas.saturating_sub(pinned.len()).min(possible),
        initial: sorted.stays.clone(),
        pinned,
        eligible: may,
        bytes: shard.bytes,
        load: shard.load,
        on: Vec::new(),
    }
}

/// Returns a lower bound on the copies for any placement as good by zones and balance. It is the
/// maximum of three counts: slots that nodes must gain, that must move for balance, and that must
/// move for zones.
fn lower_bound(assignment: &Assignment, proof: &Proof, goal: Goal) -> usize {
    let wanted: usize = assignment.items.iter().map(|item| item.want).sum();
    let kept = |item: &Item| item.initial.len().min(item.want);
    let lacking = |item: &Item| item.on.len().saturating_sub(kept(item));
    let least = assignment.items.iter().map(lacking).sum();
    if goal == Goal::Repair || assignment.refused {
        return least;
    }
    let (mut gain, mut stay) = (0, 0);
    for node in (0..assignment.nodes.len()).filter(|node| assignment.nodes[*node].open) {
        let existing =
            assignment.items.iter().filter(|item| item.initial.contains(&node)).count() as u64;
        let (low, high) = proof.slot_range(assignment, node);
        let base = assignment.nodes[node].base;
        gain += low.saturating_sub(base + existing) as usize;
        stay += existing.min(high - base) as usize;
    }
    let stay_by_zones: usize =
        assignment.items.iter().map(|item| kept_by_zones(item, assignment)).sum();
    least.max(gain).max(wanted - stay.min(wanted)).max(wanted - stay_by_zones)
}

/// Returns the most slots that an item can keep under an optimal zone spread.
fn kept_by_zones(item: &Item, assignment: &Assignment) -> usize {
    let zone = |node: usize| assignment.nodes[node].zone;
    let zones = assignment.nodes.iter().map(|node| node.zone + 1).max().unwrap_or(0);
    let mut slots = vec![0_usize; zones];
    let (mut existing, mut free) = (vec![0_usize; zones], vec![0_usize; zones]);
    item.pinned.iter().for_each(|node| slots[zone(*node)] += 1);
    item.initial.iter().for_each(|node| existing[zone(*node)] += 1);
    let may = (0..assignment.nodes.len()).filter(|node| item.eligible[*node]);
    may.for_each(|node| free[zone(node)] += 1);
    let mut kept = 0;
    for _ in 0..item.want {
        let zones = (0..zones).filter(|zone| free[*zone] > 0);
        // The emptiest zone, preferring one with an existing slot.
        let Some(zone) = zones.min_by_key(|zone| (slots[*zone], existing[*zone] == 0)) else {
            break;
        };
        slots[zone] += 1;
        free[zone] -= 1;
        if existing[zone] > 0 {
            existing[zone] -= 1;
            kept += 1;
        }
    }
    kept
}

fn stalls(
    chosen: &ChosenVoters,
    assignment: &Assignment,
    shards: &[&ShardView],
    sorted: &[VotersByRole],
    nodes: &NodeIndex,
    settings: &PlanSettings,
) -> Vec<Stall> {
    let lost = shards.iter().zip(sorted).filter(|(_, sorted)| sorted.quorum_lost);
    let mut stalls: Vec<Stall> =
        lost.map(|(shard, _)| Stall::QuorumLost { shard: shard.id }).collect();
    let alive = assignment.items.iter().zip(sorted).filter(|(_, sorted)| !sorted.quorum_lost);
    let possible: Vec<usize> = alive.map(|(item, _)| item.want + item.pinned.len()).collect();
    let few = possible.iter().copied().filter(|possible| *possible < settings.voters());
    if let Some(possible) = few.clone().min() {
        stalls.push(Stall::TooFewNodes {
            wanted: settings.voters(),
            possible,
            shards: few.count(),
        });
    }
    let waiting = (0..assignment.items.len())
        .filter(|item| assignment.items[*item].on.len() < assignment.items[*item].want);
    let waiting: Vec<usize> = waiting.collect();
    if !waiting.is_empty() {
        let full = |node: &usize| {
            waiting
                .iter()
                .any(|item| assignment.admits(*item, *node) && !assignment.fits(*item, *node))
        };
        let full = (0..nodes.views.len()).filter(full);
        stalls.push(disks_full(waiting.len(), full.map(|node| nodes.views[node]), settings));
    }
    for node in nodes.views.iter().filter(|node| node.role == NodeRole::Leaves) {
        let holds = chosen.voters.values().filter(|voters| voters.contains(&node.id)).count();
        if holds > 0 {
            stalls.push(Stall::NotEmptied { node: node.id, replicas: holds });
        }
    }
    stalls
}

/// Builds the stall for full nodes, with their current usage.
pub(super) fn disks_full<'a>(
    shards: usize,
    nodes: impl Iterator<Item = &'a NodeView>,
    settings: &PlanSettings,
) -> Stall {
    let full = |node: &NodeView| {
        let disk = node.disk?;
        let fill = u128::from(disk.used) * 1_000 / u128::from(disk.capacity.max(1));
        Some((node.id, u64::try_from(fill).unwrap_or(u64::MAX)))
    };
    Stall::DisksFull {
        shards,
        fill_max: settings.fill_max,
        nodes: nodes.filter_map(full).collect(),
    }
}
