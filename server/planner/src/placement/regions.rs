//! Chooses voters under a layout, by solving each region as a cluster of its own.
//!
//! So no repair or balancing move takes a voter out of its region.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{NodeId, ShardId};

use super::model::{ClusterView, NodeRole, PlanSettings, ShardView, Stall};
use super::replicas::{ChosenVoters, NodeIndex, choose_among, not_emptied};

/// Chooses the voters of every shard; see [`choose_among`].
pub(super) fn choose(
    view: &ClusterView,
    settings: &PlanSettings,
    pinned: &BTreeSet<ShardId>,
    frozen: &BTreeSet<ShardId>,
) -> ChosenVoters {
    let nodes = NodeIndex::of(view);
    let mut all = ChosenVoters {
        voters: BTreeMap::new(),
        lower_bound: 0,
        extra_copies: 0,
        stalls: frozen.iter().map(|shard| Stall::QuorumLost { shard: *shard }).collect(),
    };
    for (region, replicas) in &settings.regions {
        let mut part = view.clone();
        part.nodes.retain(|node| node.region == *region);
        for shard in &mut part.shards {
            shard.voters.retain(|voter| nodes.region(voter.node) == region.as_str());
        }
        let settings = PlanSettings { replicas: *replicas, ..settings.clone() };
        if part.nodes.is_empty() {
            let (region, groups) = (region.clone(), view.shards.iter().map(|it| it.id).collect());
            all.stalls.push(Stall::RegionShort { region, wanted: *replicas, groups });
            continue;
        }
        let chosen = choose_among(&part, &settings, pinned, frozen);
        for (shard, voters) in chosen.voters {
            all.voters.entry(shard).or_default().extend(voters);
        }
        all.lower_bound += chosen.lower_bound;
        all.extra_copies += chosen.extra_copies;
        all.stalls.extend(chosen.stalls.into_iter().filter_map(|stall| match stall {
            Stall::TooFewNodes { wanted, groups, .. } => {
                Some(Stall::RegionShort { region: region.clone(), wanted, groups })
            }
            Stall::QuorumLost { .. } | Stall::NotEmptied { .. } => None,
            other => Some(other),
        }));
    }
    for shard in &view.shards {
        let voters = all.voters.entry(shard.id).or_default();
        if frozen.contains(&shard.id) {
            *voters = shard.voters.iter().map(|voter| voter.node).collect();
        } else if voters.len() < settings.voters() {
            keep_surplus(shard, voters, &nodes, settings.voters());
        }
        voters.sort_unstable();
    }
    let not_emptied = not_emptied(&all, &nodes);
    all.stalls.extend(not_emptied);
    all
}

/// Keeps voters that the layout has no place for, while a region cannot take its own. A shard must
/// not shrink on a way that it cannot finish.
fn keep_surplus(shard: &ShardView, voters: &mut Vec<NodeId>, nodes: &NodeIndex, wanted: usize) {
    while voters.len() < wanted.max(shard.voters.len()) {
        let rank = |node: &NodeId| {
            let is_neighbour = |other: &&NodeId| nodes.region(**other) == nodes.region(*node);
            let is_leaving = nodes.role(*node) >= NodeRole::Departing;
            (is_leaving, voters.iter().filter(is_neighbour).count(), *node)
        };
        let surplus = shard.voters.iter().map(|it| it.node).filter(|it| !voters.contains(it));
        let Some(kept) = surplus.min_by_key(rank) else { return };
        voters.push(kept);
    }
}
