//! Verifies that a plan is valid and as good as it claims.
//!
//! Shares only types with the planner, so that the two do not share bugs. Executes the steps in
//! order as a cluster would, then checks the result. `best` proves optimality where the planner
//! claims it.

mod state;
mod best;
mod layout;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{NodeId, ShardId};

use super::model::{
    ClusterView, Groups, Move, NodeRole, NodeView, PlacementPlan, PlanSettings, PlanStep,
    ShardPlacement, ShardView, Spread, Stall, Transfer, Voter,
};
pub use state::PlanError;
use state::{PlanChecker, ShardState};

/// Verifies a plan from [`super::plan()`].
pub fn check(
    view: &ClusterView,
    settings: &PlanSettings,
    plan: &PlacementPlan,
) -> Result<(), PlanError> {
    let nodes = view.nodes.iter().map(|node| (node.id, node)).collect();
    let checker = PlanChecker { view, settings, plan, nodes };
    if plan.epoch != view.epoch {
        return Err(PlanError::Epoch);
    }
    if !settings.regions.is_empty() {
        return layout::check(view, settings, plan);
    }
    let states = checker.execute()?;
    checker.check_placement(&states)?;
    checker.check_summary(&states)?;
    checker.check_replicas(&states)?;
    checker.check_stalls(&states)?;
    best::prove(&checker, &states)
}

impl<'a> PlanChecker<'a> {
    /// Executes the plan.
    fn execute(&self) -> Result<BTreeMap<ShardId, ShardState<'a>>, PlanError> {
        let mut states: BTreeMap<ShardId, ShardState> = BTreeMap::new();
        for shard in &self.view.shards {
            let voters: BTreeMap<NodeId, Option<Voter>> =
                shard.voters.iter().map(|voter| (voter.node, Some(*voter))).collect();
            if voters.len() != shard.voters.len() {
                return Err(PlanError::Shard { shard: shard.id, why: "two voters on one node" });
            }
            states.insert(shard.id, ShardState { shard, voters, leader: self.leader(shard) });
        }
        let disks = self.nodes.values().filter_map(|node| Some((node.id, node.disk?.used)));
        let mut used: BTreeMap<NodeId, u64> = disks.collect();
        for (at, step) in self.plan.steps.iter().enumerate() {
            let shard = match step {
                PlanStep::Move(change) => change.shard,
                PlanStep::Transfer(transfer) => transfer.shard,
            };
            let error = |why| PlanError::Step { at, shard, why };
            let state = states.get_mut(&shard).ok_or(error("there is no such shard"))?;
            if self.quorum_lost(state.shard) {
                return Err(error("the shard has lost its quorum"));
            }
            match step {
                PlanStep::Move(change) => self.apply_move(state, change, &mut used),
                PlanStep::Transfer(transfer) => self.apply_transfer(state, *transfer),
            }
            .map_err(error)?;
        }
        Ok(states)
    }

    fn apply_move(
        &self,
        state: &mut ShardState,
        change: &Move,
        used: &mut BTreeMap<NodeId, u64>,
    ) -> Result<(), &'static str> {
        let before = state.voters.len();
        if let Some(to) = change.to {
            if self.role(to) != NodeRole::Serving {
                return Err("target accepts no replicas");
            }
            if state.shard.learners.contains(&to) {
                return Err("target holds a read replica");
            }
            if state.voters.insert(to, None).is_some() {
                return Err("target is already a voter");
            }
            if let (Some(disk), Some(used)) = (self.nodes[&to].disk, used.get_mut(&to)) {
                *used = used.saturating_add(state.shard.bytes);
                if *used > self.settings.disk_limit(disk) {
                    return Err("target disk is too full");
                }
            }
        }
        if change.bytes != change.to.map_or(0, |_| state.shard.bytes) {
            return Err("move size differs from shard size");
        }
        let Some(from) = change.from else {
            let is_empty = change.to.is_none() || change.successor.is_some();
            return if is_empty { Err("empty move") } else { Ok(()) };
        };
        if state.voters.remove(&from.node) != Some(Some(from)) {
            return Err("source is not a voter");
        }
        if state.voters.len() < before.min(self.settings.voters()) {
            return Err("move leaves too few replicas");
        }
        if let Some(used) = used.get_mut(&from.node) {
            *used = used.saturating_sub(state.shard.bytes);
        }
        match (state.leader == Some(from.node), change.successor) {
            (true, Some(to)) if !state.voters.contains_key(&to) => Err("new leader is not a voter"),
            (true, Some(to)) if self.role(to) != NodeRole::Serving => {
                Err("new leader may not lead")
            }
            (true, None)
                if state.voters.keys().any(|node| self.role(*node) == NodeRole::Serving) =>
            {
                Err("leader is removed without a successor")
            }
            (true, to) => {
                state.leader = to;
                Ok(())
            }
            (false, Some(_)) => Err("removed voter is not the leader"),
            (false, None) => Ok(()),
        }
    }

    fn apply_transfer(
        &self,
        state: &mut ShardState,
        transfer: Transfer,
    ) -> Result<(), &'static str> {
        if state.leader != Some(transfer.from) || transfer.from == transfer.to {
            return Err("source is not the leader");
        }
        if !state.voters.contains_key(&transfer.to) {
            return Err("target is not a voter");
        }
        if self.role(transfer.to) != NodeRole::Serving {
            return Err("target may not lead");
        }
        state.leader = Some(transfer.to);
        Ok(())
    }

    /// Checks that the steps produce the plan's stated placement.
    fn check_placement(&self, states: &BTreeMap<ShardId, ShardState>) -> Result<(), PlanError> {
        if !self.plan.placement.keys().eq(states.keys()) {
            return Err(PlanError::Summary { what: "list of shards" });
        }
        for (id, state) in states {
            let error = |why| PlanError::Shard { shard: *id, why };
            let ShardPlacement { voters, leader } = &self.plan.placement[id];
            if !voters.iter().eq(state.voters.keys()) {
                return Err(error("stated voters differ from the result of the steps"));
            }
            let leader_matches = state.leader.is_none() || *leader == state.leader;
            if !leader_matches || leader.is_some_and(|leader| !state.voters.contains_key(&leader)) {
                return Err(error("stated leader differs from the result of the steps"));
            }
        }
        Ok(())
    }

    fn check_summary(&self, states: &BTreeMap<ShardId, ShardState>) -> Result<(), PlanError> {
        let (plan, settings) = (self.plan, self.settings);
        let (mut bytes, mut busy, mut copies) = (0_u64, Duration::ZERO, 0);
        for step in &plan.steps {
            let PlanStep::Move(change) = step else { continue };
            let size = change.to.map_or(0, |_| states[&change.shard].shard.bytes);
            bytes = bytes.saturating_add(size);
            copies += usize::from(change.to.is_some());
            let seconds = size as f64 / settings.bytes_per_second.max(1) as f64;
            busy += settings.move_overhead + Duration::from_secs_f64(seconds);
        }
        if plan.bytes != bytes {
            return Err(PlanError::Summary { what: "number of bytes" });
        }
        let workers = settings.moves_at_a_time.max(1) as u32;
        let tolerance = Duration::from_millis(10);
        if plan.estimate + tolerance < busy / workers || plan.estimate > busy + tolerance {
            return Err(PlanError::Summary { what: "time estimate" });
        }
        if plan.lower_bound + plan.extra_copies > copies {
            return Err(PlanError::Summary { what: "lower bound" });
        }
        let before = self.view.shards.iter().map(|shard| {
            (shard, shard.voters.iter().map(|voter| voter.node).collect::<Vec<_>>(), shard.leader)
        });
        let after = states.values().map(|state| {
            let leader = plan.placement[&state.shard.id].leader;
            (state.shard, state.voters.keys().copied().collect::<Vec<_>>(), leader)
        });
        if self.spread(before) != plan.before || self.spread(after) != plan.after {
            return Err(PlanError::Summary { what: "spread" });
        }
        Ok(())
    }

    fn spread(
        &self,
        placed: impl Iterator<Item = (&'a ShardView, Vec<NodeId>, Option<NodeId>)>,
    ) -> Spread {
        let mut tables = [const { BTreeMap::<NodeId, u128>::new() }; 4];
        for (shard, voters, leader) in placed {
            for node in voters {
                *tables[0].entry(node).or_default() += 1;
                *tables[1].entry(node).or_default() += u128::from(shard.bytes);
            }
            if let Some(node) = leader {
                *tables[2].entry(node).or_default() += 1;
                *tables[3].entry(node).or_default() += u128::from(shard.load);
            }
        }
        let weight = |node: &NodeView| u128::from(node.weight.max(1));
        let serving: Vec<&NodeView> =
            self.view.nodes.iter().filter(|node| node.role == NodeRole::Serving).collect();
        let weights: u128 = serving.iter().map(|node| weight(node)).sum();
        let [replicas, bytes, leaders, load] = tables.map(|table| {
            let total: u128 = table.values().sum();
            let ratio = |node: &&NodeView| {
                let amount = table.get(&node.id).copied().unwrap_or(0);
                (amount * weights * 1_000).checked_div(total * weight(node)).unwrap_or(1_000)
            };
            serving.iter().map(ratio).max().unwrap_or(1_000) as u64
        });
        Spread { replicas, bytes, leaders, load }
    }

    /// Checks that every shard ends with as many replicas as possible, on eligible nodes.
    fn check_replicas(&self, states: &BTreeMap<ShardId, ShardState>) -> Result<(), PlanError> {
        let full = self.plan.stalls.iter().any(|stall| matches!(stall, Stall::DisksFull { .. }));
        for (id, state) in states {
            let error = |why| Err(PlanError::Shard { shard: *id, why });
            let before = state.shard.voters.len();
            if self.quorum_lost(state.shard) {
                continue;
            }
            let count = |good: bool| {
                let good = |node: NodeId| {
                    good == !matches!(self.role(node), NodeRole::Departing | NodeRole::Lost)
                };
                state.voters.keys().filter(|node| good(**node)).count()
            };
            let (good, bad) = (count(true), count(false));
            let (wanted, _) = self.possible(state.shard);
            if good > self.settings.voters() {
                return error("too many replicas");
            }
            if good < wanted && !full {
                return error("fewer replicas than possible");
            }
            if bad > 0 && good + bad > self.settings.voters().min(before) {
                return error("replica remains on a node that must be emptied");
            }
        }
        Ok(())
    }

    /// Returns how many replicas a shard can have on eligible nodes, and how many of them are
    /// pinned.
    fn possible(&self, shard: &ShardView) -> (usize, usize) {
        let count = |roles: &[NodeRole]| {
            shard.voters.iter().filter(|voter| roles.contains(&self.role(voter.node))).count()
        };
        let replicas = self.settings.voters();
        let spare = replicas.saturating_sub(count(&[NodeRole::Serving]));
        let pinned = count(&[NodeRole::Cordoned, NodeRole::Unreachable]).min(spare);
        (replicas.min(pinned + self.eligible(shard).len()), pinned)
    }

    /// Checks that the plan reports exactly the actual stalls.
    fn check_stalls(&self, states: &BTreeMap<ShardId, ShardState>) -> Result<(), PlanError> {
        let error = |what| Err(PlanError::Stalls { what });
        let alive = || states.values().filter(|state| !self.quorum_lost(state.shard));
        let few = |state: &&ShardState| self.possible(state.shard).0 < self.settings.voters();
        let few: Groups = alive().filter(few).map(|state| state.shard.id).collect();
        let (mut lost, mut reported_few) = (BTreeSet::new(), Groups::default());
        let mut holding: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut leaderless = Groups::default();
        for stall in &self.plan.stalls {
            match stall {
                Stall::QuorumLost { shard } => drop(lost.insert(*shard)),
                Stall::TooFewNodes { groups, .. } => reported_few = *groups,
                Stall::NotEmptied { node, replicas } => drop(holding.insert(*node, *replicas)),
                Stall::NoEligibleLeader { groups } => leaderless = *groups,
                Stall::RegionShort { .. } => return Err(PlanError::Stalls { what: "regions" }),
                // Depends on the search path. The final replica counts show whether it must be
                // reported.
                Stall::DisksFull { .. } => {}
            }
        }
        let dead = states.values().filter(|state| self.quorum_lost(state.shard));
        if !dead.map(|state| state.shard.id).eq(lost) {
            return error("shards without a quorum");
        }
        if few != reported_few {
            return error("shards with too few nodes");
        }
        let voters = || states.values().flat_map(|state| state.voters.keys());
        for node in self.nodes.values().filter(|node| node.role == NodeRole::Departing) {
            let holds = voters().filter(|on| **on == node.id).count();
            if holding.remove(&node.id).unwrap_or(0) != holds {
                return error("nodes that are not emptied");
            }
        }
        let has_leader = |state: &&ShardState| {
            state.voters.keys().any(|node| self.role(*node) == NodeRole::Serving)
        };
        let unled = alive().filter(|state| !has_leader(state)).map(|state| state.shard.id);
        if !holding.is_empty() || leaderless != unled.collect::<Groups>() {
            return error("shards without an eligible leader");
        }
        Ok(())
    }
}
