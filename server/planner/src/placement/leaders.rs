//! Plans each shard's preferred leader among its voters. Raft elects leaders;
//! `control::reconcile::leaders` requests the transfers.
//!
//! A leader is on a serving node, in a preferred zone if the shard has a voter there. With
//! light load, leaders are balanced by count, exactly and with the fewest transfers
//! ([`super::flow`]). Otherwise they are balanced by load, but only while a node deviates from its
//! share by more than the slack: load fluctuates, and transfers for small gains would never end.

use std::collections::BTreeMap;

use coracle_proto::shard_map::{NodeId, ShardId};

use super::assignment::{Assignment, Item};
use super::flow::optimize;
use super::model::{ClusterView, Goal, Groups, NodeRole, PlanSettings, ShardView, Stall};
use super::replicas::{NodeIndex, quorum_lost};

/// An idle shard counts as the mean load divided by this, so that idle leaders are spread too.
const IDLE_DIVISOR: u64 = 4;

/// The chosen leader of every shard that can have one.
pub(super) struct ChosenLeaders {
    pub(super) leaders: BTreeMap<ShardId, NodeId>,
    pub(super) stalls: Vec<Stall>,
}

/// A shard as input to leader placement.
struct LeaderOptions {
    shard: ShardId,
    /// Indexes of eligible nodes, all equally preferred by zone.
    eligible: Vec<usize>,
    /// Current leader if known, eligible or not.
    current: Option<usize>,
    /// The group has lost its quorum, so it can neither elect nor transfer.
    quorum_lost: bool,
    load: u64,
}

/// Chooses leaders for shards whose voters are given.
pub(super) fn choose(
    view: &ClusterView,
    voters: &BTreeMap<ShardId, Vec<NodeId>>,
    settings: &PlanSettings,
) -> ChosenLeaders {
    let nodes = NodeIndex::of(view);
    let mut shards: Vec<&ShardView> = view.shards.iter().collect();
    shards.sort_by_key(|shard| shard.id);
    let candidates =
        shards.iter().map(|shard| options_for(shard, &voters[&shard.id], &nodes, settings));
    let candidates: Vec<LeaderOptions> = candidates.collect();
    let chosen = match settings.counts_leaders(view) {
        false => {
            let mut loads = LeaderLoads::new(&candidates, &nodes);
            // A share for nodes that may not lead would make every other one look overloaded.
            if !settings.regions.is_empty() {
                let may_lead =
                    |node: usize| candidates.iter().any(|it| it.eligible.contains(&node));
                loads.open = (0..nodes.views.len()).map(may_lead).collect();
            }
            loads.balance(settings)
        }
        true => by_count(&candidates, &nodes, settings.goal),
    };
    let mut result = ChosenLeaders { leaders: BTreeMap::new(), stalls: Vec::new() };
    for (candidate, leader) in candidates.iter().zip(chosen) {
        // Without an eligible node, the current leader stays if it remains a voter.
        let stays = candidate
            .current
            .filter(|current| voters[&candidate.shard].contains(&nodes.views[*current].id));
        if let Some(leader) = leader.or(stays) {
            result.leaders.insert(candidate.shard, nodes.views[leader].id);
        }
    }
    let groups: Groups = candidates
        .iter()
        .filter(|candidate| candidate.eligible.is_empty() && !candidate.quorum_lost)
        .map(|candidate| candidate.shard)
        .collect();
    if groups != Groups::default() {
        result.stalls.push(Stall::NoEligibleLeader { groups });
    }
    result
}

/// Returns a shard's leader if it is reachable and so can transfer leadership.
pub(super) fn known_leader(shard: &ShardView, nodes: &NodeIndex) -> Option<NodeId> {
    let leader =
        shard.leader.filter(|leader| shard.voters.iter().any(|voter| voter.node == *leader));
    leader.filter(|leader| !matches!(nodes.role(*leader), NodeRole::Unreachable | NodeRole::Lost))
}

fn options_for(
    shard: &ShardView,
    voters: &[NodeId],
    nodes: &NodeIndex,
    settings: &PlanSettings,
) -> LeaderOptions {
    let lost = quorum_lost(shard, nodes);
    let serving = voters.iter().filter(|node| nodes.role(**node) == NodeRole::Serving && !lost);
    let mut eligible: Vec<usize> = serving.filter_map(|node| nodes.index(*node)).collect();
    eligible.sort_unstable();
    let rank = |index: &usize| settings.region_rank(&nodes.views[*index].region);
    let first = eligible.iter().map(rank).min();
    eligible.retain(|index| Some(rank(index)) == first);
    let preferred = |index: &usize| settings.leader_zones.contains(&nodes.views[*index].zone);
    if eligible.iter().any(preferred) {
        eligible.retain(preferred);
    }
    let current = known_leader(shard, nodes).and_then(|leader| nodes.index(leader));
    LeaderOptions { shard: shard.id, eligible, current, quorum_lost: lost, load: shard.load }
}

fn by_count(candidates: &[LeaderOptions], nodes: &NodeIndex, goal: Goal) -> Vec<Option<usize>> {
    let item = |candidate: &LeaderOptions| Item {
        needed: usize::from(!candidate.eligible.is_empty()),
        // If the leader is unknown, no choice costs a transfer.
        initial: match candidate.current {
            Some(current) => {
                candidate.eligible.iter().copied().filter(|node| *node == current).collect()
            }
            None => candidate.eligible.clone(),
        },
        pinned: Vec::new(),
        eligible: (0..nodes.views.len()).map(|node| candidate.eligible.contains(&node)).collect(),
        bytes: 0,
        load: 0,
        nodes: Vec::new(),
    };
    let items = candidates.iter().map(item).collect();
    let mut assignment = Assignment::new(nodes.assignable(), items, goal, false);
    optimize(&mut assignment);
    assignment.items.iter().map(|item| item.nodes.first().copied()).collect()
}

/// Load-based leader assignment. A shard weighs its load times [`IDLE_DIVISOR`], plus the mean
/// load.
struct LeaderLoads<'a> {
    candidates: &'a [LeaderOptions],
    sizes: Vec<i128>,
    weights: Vec<i128>,
    /// Whether each node takes part.
    open: Vec<bool>,
    leaders: Vec<Option<usize>>,
    load: Vec<i128>,
}

/// New leaders of some shards, and the change in the sum of load² ÷ weight.
struct Reassignment {
    delta: i128,
    to: Vec<(usize, usize)>,
}

impl<'a> LeaderLoads<'a> {
    fn new(candidates: &'a [LeaderOptions], nodes: &NodeIndex) -> LeaderLoads<'a> {
        let total: u128 = candidates.iter().map(|candidate| u128::from(candidate.load)).sum();
        let mean = (total / candidates.len().max(1) as u128) as i128 + 1;
        let size = |candidate: &LeaderOptions| {
            i128::from(candidate.load) * i128::from(IDLE_DIVISOR) + mean
        };
        let mut loads = LeaderLoads {
            candidates,
            sizes: candidates.iter().map(size).collect(),
            weights: nodes.views.iter().map(|node| i128::from(node.weight.max(1))).collect(),
            open: nodes.views.iter().map(|node| node.role == NodeRole::Serving).collect(),
            leaders: candidates
                .iter()
                .map(|it| it.current.filter(|current| it.eligible.contains(current)))
                .collect(),
            load: vec![0; nodes.views.len()],
        };
        for (shard, node) in loads.assigned().collect::<Vec<_>>() {
            loads.load[node] += loads.sizes[shard];
        }
        // Reassign ineligible leaders. Unknown leaders cannot be transferred and are left out of
        // balancing, or replanning would give a different result.
        loads.assign(|candidate| candidate.current.is_some());
        loads
    }

    /// Assigns unassigned shards, largest first, each to the node that ends up least loaded.
    fn assign(&mut self, filter: impl Fn(&LeaderOptions) -> bool) {
        let mut unassigned: Vec<usize> = (0..self.candidates.len()).collect();
        unassigned
            .retain(|shard| self.leaders[*shard].is_none() && filter(&self.candidates[*shard]));
        unassigned.sort_by_key(|shard| (std::cmp::Reverse(self.sizes[*shard]), *shard));
        for shard in unassigned {
            let size = self.sizes[shard];
            let load_after =
                |node: &usize| (self.relative_load(*node, self.load[*node] + size), *node);
            let lightest = self.candidates[shard].eligible.iter().copied().min_by_key(load_after);
            lightest.into_iter().for_each(|node| self.set_leader(shard, node));
        }
    }

    /// Returns load divided by weight, in fixed point.
    fn relative_load(&self, node: usize, load: i128) -> i128 {
        (load << 16) / self.weights[node]
    }

    fn balance(mut self, settings: &PlanSettings) -> Vec<Option<usize>> {
        if settings.goal == Goal::Balance {
            let shares = self.shares();
            self.improve(&shares, settings);
            // A full reassignment may escape a local minimum. Accept it only if it is better, so
            // that the result is a fixed point and replanning changes nothing.
            while !self.outliers(&shares, settings).is_empty() {
                let mut other = self.reassigned(&shares, settings);
                other.improve(&shares, settings);
                if other.imbalance() >= self.imbalance() {
                    break;
                }
                self = other;
            }
        }
        self.assign(|_| true);
        self.leaders
    }

    /// Returns the nodes too far from their share, busiest first.
    fn outliers(&self, shares: &[i128], settings: &PlanSettings) -> Vec<usize> {
        let deviation = |node: &usize| self.load[*node] - shares[*node];
        let open = (0..self.open.len()).filter(|node| self.open[*node]);
        let outliers = open.filter(|node| {
            let slack = shares[*node] * i128::from(settings.load_slack) / 1_000;
            let slack_min = i128::from(settings.load_slack_min) * i128::from(IDLE_DIVISOR);
            deviation(node).abs() > slack.max(slack_min)
        });
        let mut outliers: Vec<usize> = outliers.collect();
        outliers.sort_by_key(|node| {
            (std::cmp::Reverse(self.relative_load(*node, deviation(node))), *node)
        });
        outliers
    }

    fn improve(&mut self, shares: &[i128], settings: &PlanSettings) {
        loop {
            let outliers = self.outliers(shares, settings);
            let Some(change) =
                outliers.into_iter().find_map(|node| self.best_transfer(node, shares))
            else {
                return;
            };
            change.to.into_iter().for_each(|(shard, node)| self.set_leader(shard, node));
        }
    }

    fn set_leader(&mut self, shard: usize, node: usize) {
        if let Some(from) = self.leaders[shard].replace(node) {
            self.load[from] -= self.sizes[shard];
        }
        self.load[node] += self.sizes[shard];
    }

    /// Reassigns all shards, largest first. A leader stays unless its node would be overloaded.
    fn reassigned(&self, shares: &[i128], settings: &PlanSettings) -> LeaderLoads<'a> {
        let mut reassigned = LeaderLoads {
            candidates: self.candidates,
            sizes: self.sizes.clone(),
            weights: self.weights.clone(),
            open: self.open.clone(),
            leaders: vec![None; self.leaders.len()],
            load: vec![0; self.load.len()],
        };
        let mut order: Vec<(usize, usize)> = self.assigned().collect();
        order.sort_by_key(|(shard, _)| (std::cmp::Reverse(self.sizes[*shard]), *shard));
        for (shard, current) in order {
            let slack = shares[current] * i128::from(settings.load_slack) / 2_000;
            let size = self.sizes[shard];
            let stays = reassigned.load[current] + size <= shares[current] + slack;
            let load_after = |node: &usize| {
                (reassigned.relative_load(*node, reassigned.load[*node] + size), *node)
            };
            let lightest = self.candidates[shard].eligible.iter().copied().min_by_key(load_after);
            reassigned.set_leader(shard, if stays { current } else { lightest.unwrap_or(current) });
        }
        reassigned
    }

    fn imbalance(&self) -> i128 {
        let node = |(load, weight): (&i128, &i128)| load * load / weight;
        self.load.iter().zip(&self.weights).map(node).sum()
    }

    fn shares(&self) -> Vec<i128> {
        let total: i128 = self.load.iter().sum();
        let open = || (0..self.open.len()).filter(|node| self.open[*node]);
        let weights: i128 = open().map(|node| self.weights[node]).sum::<i128>().max(1);
        self.weights.iter().map(|weight| total * weight / weights).collect()
    }

    /// Returns the transfer, or chain of two, that brings a node closest to its share. One alone
    /// often fails, since each shard has few eligible leaders.
    fn best_transfer(&self, node: usize, shares: &[i128]) -> Option<Reassignment> {
        let overloaded = self.load[node] > shares[node];
        let mut best: Option<Reassignment> = None;
        let mut consider = |to: &[(usize, usize)]| {
            let delta = self.cost_delta(to);
            // A chain that gains no more than one transfer would cost a further election.
            if (delta, to.len()) < best.as_ref().map_or((0, 0), |it| (it.delta, it.to.len())) {
                best = Some(Reassignment { delta, to: to.to_vec() });
            }
        };
        let mut by_leader: Vec<Vec<usize>> = vec![Vec::new(); self.load.len()];
        self.assigned().for_each(|(shard, leader)| by_leader[leader].push(shard));
        for (shard, from) in self.assigned() {
            let targets = self.candidates[shard].eligible.iter().copied().filter(|to| *to != from);
            for to in targets.filter(|to| if overloaded { from == node } else { *to == node }) {
                consider(&[(shard, to)]);
                if overloaded {
                    // The target passes one of its leaderships on.
                    for next in &by_leader[to] {
                        let eligible = self.candidates[*next].eligible.iter();
                        let onward = eligible.filter(|onward| **onward != to);
                        onward.for_each(|onward| consider(&[(shard, to), (*next, *onward)]));
                    }
                } else {
                    // The source receives another leadership.
                    let incoming = self.candidates.iter().zip(&self.leaders).enumerate();
                    let incoming = incoming.filter(|(next, (candidate, leader))| {
                        let leads = leader.is_some_and(|leader| leader != from);
                        *next != shard && leads && candidate.eligible.contains(&from)
                    });
                    incoming.for_each(|(next, _)| consider(&[(shard, to), (next, from)]));
                }
            }
        }
        best
    }

    fn assigned(&self) -> impl Iterator<Item = (usize, usize)> {
        self.leaders.iter().enumerate().filter_map(|(shard, leader)| Some((shard, (*leader)?)))
    }

    /// Returns the change in the sum of load² ÷ weight.
    fn cost_delta(&self, to: &[(usize, usize)]) -> i128 {
        let mut after: Vec<(usize, i128)> = Vec::with_capacity(2 * to.len());
        let mut change = |node: usize, by: i128| match after.iter_mut().find(|it| it.0 == node) {
            Some(it) => it.1 += by,
            None => after.push((node, by)),
        };
        for (shard, to) in to {
            self.leaders[*shard].into_iter().for_each(|from| change(from, -self.sizes[*shard]));
            change(*to, self.sizes[*shard]);
        }
        let cost = |node: usize, load: i128| load * load / self.weights[node];
        after
            .into_iter()
            .map(|(node, by)| cost(node, self.load[node] + by) - cost(node, self.load[node]))
            .sum()
    }
}
