//! Verifies a plan under a layout after every move, and its result.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::NodeId;

use super::state::PlanError;
use crate::placement::model::{
    ClusterView, Move, NodeRole, PlacementPlan, PlanSettings, PlanStep, ShardView,
};

/// One shard's voters while the plan executes.
struct Voters<'a> {
    view: &'a ClusterView,
    settings: &'a PlanSettings,
    nodes: BTreeSet<NodeId>,
}

impl<'a> Voters<'a> {
    fn region(&self, node: NodeId) -> &'a str {
        let view: &'a ClusterView = self.view;
        view.node(node).map_or("", |node| node.region.as_str())
    }

    fn has(&self, region: &str) -> usize {
        self.nodes.iter().filter(|node| self.region(**node) == region).count()
    }

    fn wants(&self, region: &str) -> usize {
        self.settings.regions.iter().find(|(name, _)| name == region).map_or(0, |it| it.1)
    }

    fn serves(&self, node: NodeId) -> bool {
        self.view.node(node).is_some_and(|node| node.role == NodeRole::Serving)
    }

    /// Returns whether every majority spans two regions.
    fn is_spread(&self) -> bool {
        self.nodes.iter().all(|node| 2 * self.has(self.region(*node)) <= self.nodes.len())
    }

    fn apply(&mut self, change: &Move) -> Result<(), &'static str> {
        let (from, before) = (change.from.map(|voter| voter.node), self.nodes.len());
        let (source, target) =
            (from.map(|it| self.region(it)), change.to.map(|it| self.region(it)));
        if source != target && source.is_some_and(|it| self.has(it) <= self.wants(it)) {
            return Err("a voter leaves a region that needs it");
        }
        if source != target && target.is_some_and(|it| self.has(it) >= self.wants(it)) {
            return Err("a voter enters a region that has enough");
        }
        if change.to.is_some_and(|to| !self.serves(to) || !self.nodes.insert(to)) {
            return Err("target cannot take the voter");
        }
        if from.is_some_and(|from| !self.nodes.remove(&from)) {
            return Err("source is not a voter");
        }
        match self.nodes.len() < before.min(self.settings.voters()) {
            true => Err("move leaves too few replicas"),
            false => Ok(()),
        }
    }

    fn check_result(&self, shard: &ShardView, plan: &PlacementPlan) -> Result<(), &'static str> {
        let placed = plan.placement.get(&shard.id).ok_or("the plan omits it")?;
        if !placed.voters.iter().eq(&self.nodes) {
            return Err("stated voters differ from the result of the steps");
        }
        if !plan.stalls.is_empty() {
            return Ok(());
        }
        let regions = &self.settings.regions;
        if self.nodes.len() != self.settings.voters()
            || regions.iter().any(|(region, voters)| self.has(region) != *voters)
        {
            return Err("the layout is not met, and no stall says so");
        }
        let rank = |node: NodeId| regions.iter().position(|(name, _)| name == self.region(node));
        let best = self.nodes.iter().copied().filter(|node| self.serves(*node)).map(rank).min();
        match best == placed.leader.map(rank) {
            true => Ok(()),
            false => Err("the leader is not in the first region that can lead"),
        }
    }
}

pub(super) fn check(
    view: &ClusterView,
    settings: &PlanSettings,
    plan: &PlacementPlan,
) -> Result<(), PlanError> {
    let mut shards = BTreeMap::new();
    for shard in &view.shards {
        let nodes = shard.voters.iter().map(|voter| voter.node).collect();
        let voters = Voters { view, settings, nodes };
        let stays_spread =
            settings.regions.len() > 1 && voters.nodes.len() > 2 && voters.is_spread();
        shards.insert(shard.id, (shard, voters, stays_spread));
    }
    for (at, step) in plan.steps.iter().enumerate() {
        let PlanStep::Move(change) = step else { continue };
        let error = |why| PlanError::Step { at, shard: change.shard, why };
        let (_, voters, stays_spread) =
            shards.get_mut(&change.shard).ok_or(error("there is no such shard"))?;
        voters.apply(change).map_err(error)?;
        if *stays_spread && !voters.is_spread() {
            return Err(error("one region becomes a quorum"));
        }
    }
    shards.into_values().try_for_each(|(shard, voters, _)| {
        voters.check_result(shard, plan).map_err(|why| PlanError::Shard { shard: shard.id, why })
    })
}
