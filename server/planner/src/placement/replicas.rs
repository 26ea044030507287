//! Chooses each shard's voters by running [`super::flow`] and [`super::even`] on a view.
//!
//! Translates node roles and settings into constraints, and computes stalls and the lower bound on
//! copies. [`super::order`] orders the moves.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_storage_env::Mutant;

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
    serving: Vec<usize>,
    /// On cordoned or unreachable nodes.
    cordoned: Vec<usize>,
    /// On departing nodes, then on lost ones. Without a replacement they are kept in this order.
    departing: Vec<NodeId>,
    /// On serving nodes, but pinned for this round.
    pinned: Vec<usize>,
    quorum_lost: bool,
}

/// Nodes sorted and indexed by id, so that their order in the view does not matter.
pub(super) struct NodeIndex<'a> {
    pub(super) views: Vec<&'a NodeView>,
    by_id: BTreeMap<NodeId, usize>,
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
            by_id: views.iter().enumerate().map(|(at, node)| (node.id, at)).collect(),
            zones: views.iter().map(|node| zones[node.zone.as_str()]).collect(),
            views,
        }
    }

    pub(super) fn index(&self, id: NodeId) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn role(&self, id: NodeId) -> NodeRole {
        self.index(id).map_or(NodeRole::Lost, |at| self.views[at].role)
    }

    pub(super) fn region(&self, id: NodeId) -> &str {
        self.index(id).map_or("", |at| self.views[at].region.as_str())
    }

    /// Converts the nodes for an assignment, without disk limits.
    pub(super) fn assignable(&self) -> Vec<NodeSlots> {
        let entry = |(at, node): (usize, &&NodeView)| NodeSlots {
            zone: self.zones[at],
            weight: u64::from(node.weight.max(1)),
            open: node.role == NodeRole::Serving,
            disk: None,
            fixed: 0,
        };
        self.views.iter().enumerate().map(entry).collect()
    }
}

/// Returns a node's disk usage and limit.
pub(super) fn disk_usage(node: &NodeView, settings: &PlanSettings) -> Option<DiskUsage> {
    let disk = node.disk?;
    Some(DiskUsage { used: disk.used, limit: settings.disk_limit(disk) })
}

/// Chooses the voters of every shard. `pinned` shards keep their voters on eligible nodes.
pub(super) fn choose(
    view: &ClusterView,
    settings: &PlanSettings,
    pinned: &BTreeSet<ShardId>,
) -> ChosenVoters {
    let nodes = NodeIndex::of(view);
    let lost = view.shards.iter().filter(|shard| quorum_lost(shard, &nodes));
    let frozen: BTreeSet<ShardId> = lost.map(|shard| shard.id).collect();
    let strays = Mutant::RepairsAbroad.enabled()
        && view.nodes.iter().any(|node| node.role == NodeRole::Lost);
    match settings.regions.is_empty() || strays {
        true => choose_among(view, settings, pinned, &frozen),
        false => super::regions::choose(view, settings, pinned, &frozen),
    }
}

/// Chooses voters among the view's nodes, regardless of regions. `frozen` shards have lost their
/// quorum, which a view of one region does not show.
pub(super) fn choose_among(
    view: &ClusterView,
    settings: &PlanSettings,
    pinned: &BTreeSet<ShardId>,
    frozen: &BTreeSet<ShardId>,
) -> ChosenVoters {
    let nodes = NodeIndex::of(view);
    let mut shards: Vec<&ShardView> = view.shards.iter().collect();
    shards.sort_by_key(|shard| shard.id);
    let classify = |shard: &&ShardView| {
        let mut by_role =
            group_by_role(shard, &nodes, settings.voters(), frozen.contains(&shard.id));
        if pinned.contains(&shard.id) && !by_role.quorum_lost {
            by_role.pinned = std::mem::take(&mut by_role.serving);
            by_role.pinned.truncate(settings.voters());
        }
        by_role
    };
    let by_role: Vec<VotersByRole> = shards.iter().map(classify).collect();
    let mut node_slots = nodes.assignable();
    for (entry, node) in node_slots.iter_mut().zip(&nodes.views) {
        entry.disk = disk_usage(node, settings);
    }
    for shard in &by_role {
        let fixed: &[usize] = if shard.quorum_lost { &shard.serving } else { &shard.pinned };
        fixed.iter().for_each(|node| node_slots[*node].fixed += 1);
    }
    let items: Vec<Item> = shards
        .iter()
        .zip(&by_role)
        .map(|(shard, by_role)| item(shard, by_role, &nodes, settings.voters()))
        .collect();
    let mut assignment = Assignment::new(node_slots, items, settings.goal, true);
    let proof = optimize(&mut assignment);
    assignment.disk_limited |= !pinned.is_empty();
    let lower_bound = lower_bound(&assignment, &proof, settings.goal);
    let fewest = assignment.moved();
    even_out(&mut assignment, settings);
    let mut chosen = ChosenVoters {
        voters: BTreeMap::new(),
        lower_bound,
        extra_copies: assignment.moved().saturating_sub(fewest),
        stalls: Vec::new(),
    };
    for ((shard, by_role), item) in shards.iter().zip(&by_role).zip(&assignment.items) {
        let mut voters: Vec<NodeId> = match by_role.quorum_lost {
            true => shard.voters.iter().map(|voter| voter.node).collect(),
            false => {
                let slots = item.nodes.iter().chain(&item.pinned);
                slots.map(|node| nodes.views[*node].id).collect()
            }
        };
        // A replica on a departing node is better than a missing one.
        let minimum = settings.voters().min(shard.voters.len());
        let stay = by_role.departing.iter().filter(|_| !by_role.quorum_lost);
        let missing = minimum.saturating_sub(voters.len());
        voters.extend(stay.take(missing));
        voters.sort_unstable();
        chosen.voters.insert(shard.id, voters);
    }
    chosen.stalls = stalls(&chosen, &assignment, &shards, &by_role, &nodes, settings);
    chosen
}

/// Returns whether too many voters are lost for a membership change.
pub(super) fn quorum_lost(shard: &ShardView, nodes: &NodeIndex) -> bool {
    let lost = shard.voters.iter().filter(|voter| nodes.role(voter.node) == NodeRole::Lost).count();
    lost > 0 && 2 * lost >= shard.voters.len()
}

fn group_by_role(
    shard: &ShardView,
    nodes: &NodeIndex,
    replicas: usize,
    quorum_lost: bool,
) -> VotersByRole {
    let mut by_role = VotersByRole { quorum_lost, ..VotersByRole::default() };
    let (mut unreachable, mut lost) = (Vec::new(), Vec::new());
    let mut voters: Vec<NodeId> = shard.voters.iter().map(|voter| voter.node).collect();
    voters.sort_unstable();
    for voter in voters {
        match (nodes.role(voter), nodes.index(voter)) {
            (NodeRole::Serving, Some(at)) => by_role.serving.push(at),
            (NodeRole::Cordoned, Some(at)) => by_role.cordoned.push(at),
            (NodeRole::Unreachable, Some(at)) => unreachable.push(at),
            (NodeRole::Departing, _) => by_role.departing.push(voter),
            _ => lost.push(voter),
        }
    }
    by_role.departing.extend(lost);
    by_role.cordoned.extend(unreachable);
    if !by_role.quorum_lost {
        // If over-replicated, drop unreachable voters first.
        by_role.cordoned.truncate(replicas.saturating_sub(by_role.serving.len()));
    }
    by_role
}

fn item(shard: &ShardView, by_role: &VotersByRole, nodes: &NodeIndex, replicas: usize) -> Item {
    let eligible = |(at, node): (usize, &&NodeView)| {
        let free = !shard.learners.contains(&node.id) || by_role.serving.contains(&at);
        node.role == NodeRole::Serving
            && free
            && !by_role.quorum_lost
            && !by_role.pinned.contains(&at)
    };
    let eligible: Vec<bool> = nodes.views.iter().enumerate().map(eligible).collect();
    if by_role.quorum_lost {
        let bytes = shard.bytes;
        let load = shard.load;
        return Item {
            needed: 0,
            initial: vec![],
            pinned: vec![],
            eligible,
            bytes,
            load,
            nodes: vec![],
        };
    }
    let possible = eligible.iter().filter(|eligible| **eligible).count();
    let pinned = [&by_role.pinned[..], &by_role.cordoned[..]].concat();
    Item {
        needed: replicas.saturating_sub(pinned.len()).min(possible),
        initial: by_role.serving.clone(),
        pinned,
        eligible,
        bytes: shard.bytes,
        load: shard.load,
        nodes: Vec::new(),
    }
}

/// Returns a lower bound on the copies for any placement as good by zones and balance. It is the
/// maximum of three counts: slots that nodes must gain, that must move for balance, and that must
/// move for zones.
fn lower_bound(assignment: &Assignment, proof: &Proof, goal: Goal) -> usize {
    let wanted: usize = assignment.items.iter().map(|item| item.needed).sum();
    let kept = |item: &Item| item.initial.len().min(item.needed);
    let missing = |item: &Item| item.nodes.len().saturating_sub(kept(item));
    let minimum = assignment.items.iter().map(missing).sum();
    if goal == Goal::Repair || assignment.disk_limited {
        return minimum;
    }
    let (mut gain, mut stay) = (0, 0);
    for node in (0..assignment.nodes.len()).filter(|node| assignment.nodes[*node].open) {
        let existing =
            assignment.items.iter().filter(|item| item.initial.contains(&node)).count() as u64;
        let (low, high) = proof.slot_range(assignment, node);
        let fixed = assignment.nodes[node].fixed;
        gain += low.saturating_sub(fixed + existing) as usize;
        stay += existing.min(high - fixed) as usize;
    }
    let stay_by_zones: usize =
        assignment.items.iter().map(|item| kept_by_zones(item, assignment)).sum();
    minimum.max(gain).max(wanted - stay.min(wanted)).max(wanted - stay_by_zones)
}

/// Returns the most slots that an item can keep under an optimal zone spread.
fn kept_by_zones(item: &Item, assignment: &Assignment) -> usize {
    let zone = |node: usize| assignment.nodes[node].zone;
    let zones = assignment.nodes.iter().map(|node| node.zone + 1).max().unwrap_or(0);
    let mut slots = vec![0_usize; zones];
    let (mut existing, mut free) = (vec![0_usize; zones], vec![0_usize; zones]);
    item.pinned.iter().for_each(|node| slots[zone(*node)] += 1);
    item.initial.iter().for_each(|node| existing[zone(*node)] += 1);
    let eligible = (0..assignment.nodes.len()).filter(|node| item.eligible[*node]);
    eligible.for_each(|node| free[zone(node)] += 1);
    let mut kept = 0;
    for _ in 0..item.needed {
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
    by_role: &[VotersByRole],
    nodes: &NodeIndex,
    settings: &PlanSettings,
) -> Vec<Stall> {
    let lost = shards.iter().zip(by_role).filter(|(_, by_role)| by_role.quorum_lost);
    let mut stalls: Vec<Stall> =
        lost.map(|(shard, _)| Stall::QuorumLost { shard: shard.id }).collect();
    let all = assignment.items.iter().zip(shards).zip(by_role);
    let alive = all.filter(|(_, by_role)| !by_role.quorum_lost);
    let possible = alive.map(|((item, shard), _)| (item.needed + item.pinned.len(), shard.id));
    let few = possible.filter(|(possible, _)| *possible < settings.voters());
    if let Some((possible, _)) = few.clone().min() {
        let groups = few.map(|(_, shard)| shard).collect();
        stalls.push(Stall::TooFewNodes { wanted: settings.voters(), possible, groups });
    }
    let waiting = (0..assignment.items.len())
        .filter(|item| assignment.items[*item].nodes.len() < assignment.items[*item].needed);
    let waiting: Vec<usize> = waiting.collect();
    if !waiting.is_empty() {
        let full = |node: &usize| {
            waiting
                .iter()
                .any(|item| assignment.admits(*item, *node) && !assignment.fits(*item, *node))
        };
        let full = (0..nodes.views.len()).filter(full);
        let items = waiting.iter().map(|item| &assignment.items[*item]);
        let replicas = items.map(|item| item.needed - item.nodes.len()).sum();
        stalls.push(disks_full(replicas, full.map(|node| nodes.views[node]), settings));
    }
    stalls.extend(not_emptied(chosen, nodes));
    stalls
}

/// Returns a stall for each departing node that keeps voters.
pub(super) fn not_emptied(chosen: &ChosenVoters, nodes: &NodeIndex) -> Vec<Stall> {
    let departing = nodes.views.iter().filter(|node| node.role == NodeRole::Departing);
    let stalls = departing.filter_map(|node| {
        let replicas = chosen.voters.values().filter(|voters| voters.contains(&node.id)).count();
        (replicas > 0).then_some(Stall::NotEmptied { node: node.id, replicas })
    });
    stalls.collect()
}

/// Builds the stall for full nodes, with their current usage.
pub(super) fn disks_full<'a>(
    replicas: usize,
    nodes: impl Iterator<Item = &'a NodeView>,
    settings: &PlanSettings,
) -> Stall {
    let full = |node: &NodeView| {
        let disk = node.disk?;
        let fill = u128::from(disk.used) * 1_000 / u128::from(disk.capacity.max(1));
        Some((node.id, u64::try_from(fill).unwrap_or(u64::MAX)))
    };
    Stall::DisksFull {
        replicas,
        fill_max: settings.fill_max,
        nodes: nodes.filter_map(full).collect(),
    }
}
