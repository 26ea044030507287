//! Chooses each shard's leader among its given voters.
//!
//! A leader is on a serving node, in a preferred zone if the shard has a voter there. With
//! negligible load, leaders are balanced by count, exactly and with the fewest transfers
//! ([`super::flow`]). Otherwise they are balanced by load, but only while a node deviates from its
//! share by more than the slack: load fluctuates, and transfers for small gains would never end.

use std::collections::BTreeMap;

use coracle_proto::shard_map::{NodeId, ShardId};

use super::assignment::{Assignment, Item};
use super::flow::optimize;
use super::model::{ClusterView, Goal, NodeRole, PlanSettings, ShardView, Stall};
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
    now: Option<usize>,
    /// The group has lost its quorum, so it can neither elect nor transfer.
    lost: bool,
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
        shards.iter().map(|shard| candidate(shard, &voters[&shard.id], &nodes, settings));
    let candidates: Vec<LeaderOptions> = candidates.collect();
    let load: u64 = candidates.iter().fold(0, |all, one| all.saturating_add(one.load));
    let chosen = match load > settings.load_gap.max(1) {
        true => LeaderLoads::new(&candidates, &nodes).balance(settings),
        false => by_count(&candidates, &nodes, settings.goal),
    };
    let mut led = ChosenLeaders { leaders: BTreeMap::new(), stalls: Vec::new() };
    for (candidate, leader) in candidates.iter().zip(chosen) {
        // Without an eligible node, the current leader stays if it remains a voter.
        let stays =
            candidate.now.filter(|now| voters[&candidate.shard].contains(&nodes.views[*now].id));
        if let Some(leader) = leader.or(stays) {
            led.leaders.insert(candidate.shard, nodes.views[leader].id);
        }
    }
    let leaderless = candidates
        .iter()
        .filter(|candidate| candidate.eligible.is_empty() && !candidate.lost)
        .count();
    if leaderless > 0 {
        led.stalls.push(Stall::NoEligibleLeader { shards: leaderless });
    }
    led
}

/// Returns a shard's leader if it is reachable and so can transfer leadership.
pub(super) fn known_leader(shard: &ShardView, nodes: &NodeIndex) -> Option<NodeId> {
    let leader =
        shard.leader.filter(|leader| shard.voters.iter().any(|voter| voter.node == *leader));
    leader.filter(|leader| !matches!(nodes.role(*leader), NodeRole::Absent | NodeRole::Lost))
}

fn candidate(
    shard: &ShardView,
    voters: &[NodeId],
    nodes: &NodeIndex,
    settings: &PlanSettings,
) -> LeaderOptions {
    let lost = quorum_lost(shard, nodes);
    let serving = voters.iter().filter(|node| nodes.role(**node) == NodeRole::Serves && !lost);
    let mut eligible: Vec<usize> = serving.filter_map(|node| nodes.index(*node)).collect();
    eligible.sort_unstable();
    let preferred = |place: &usize| settings.leader_zones.contains(&nodes.views[*place].zone);
    if eligible.iter().any(preferred) {
        eligible.retain(preferred);
    }
    let now = known_leader(shard, nodes).and_then(|leader| nodes.index(leader));
    LeaderOptions { shard: shard.id, eligible, now, lost, load: shard.load }
}

fn by_count(candidates: &[LeaderOptions], nodes: &NodeIndex, goal: Goal) -> Vec<Option<usize>> {
    let item = |candidate: &LeaderOptions| Item {
        want: usize::from(!candidate.eligible.is_empty()),
        // If the leader is unknown, no choice costs a transfer.
        initial: match candidate.now {
            Some(now) => candidate.eligible.iter().copied().filter(|node| *node == now).collect(),
            None => candidate.eligible.clone(),
        },
        pinned: Vec::new(),
        eligible: (0..nodes.views.len()).map(|node| candidate.eligible.contains(&node)).collect(),
        bytes: 0,
        load: 0,
        on: Vec::new(),
    };
    let items = candidates.iter().map(item).collect();
    let mut assignment = Assignment::new(nodes.assignable(), items, goal, false);
    optimize(&mut assignment);
    assignment.items.iter().map(|item| item.on.first().copied()).collect()
}

/// Load-based leader assignment. A shard weighs its load times [`IDLE_DIVISOR`], plus the mean
/// load.
struct LeaderLoads<'a> {
    candidates: &'a [LeaderOptions],
    sizes: Vec<i128>,
    weights: Vec<i128>,
    /// Whether each node takes part.
    open: Vec<bool>,
    on: Vec<Option<usize>>,
    load: Vec<i128>,
}

/// New leaders of some shards, and the change in the sum of load² ÷ weight.
struct Reassignment {
    gain: i128,
    to: Vec<(usize, usize)>,
}

impl<'a> LeaderLoads<'a> {
    fn new(candidates: &'a [LeaderOptions], nodes: &NodeIndex) -> LeaderLoads<'a> {
        let all: u128 = candidates.iter().map(|candidate| u128::from(candidate.load)).sum();
        let mean = (all / candidates.len().max(1) as u128) as i128 + 1;
        let size = |candidate: &LeaderOptions| {
            i128::from(candidate.load) * i128::from(IDLE_DIVISOR) + mean
        };
        let mut loads = LeaderLoads {
            candidates,
            sizes: candidates.iter().map(size).collect(),
            weights: nodes.views.iter().map(|node| i128::from(node.weight.max(1))).collect(),
            open: nodes.views.iter().map(|node| node.role == NodeRole::Serves).collect(),
            on: candidates
                .iter()
                .map(|one| one.now.filter(|now| one.eligible.contains(now)))
                .collect(),
            load: vec![0; nodes.views.len()],
        };
        for (shard, node) in loads.led().collect::<Vec<_>>() {
            loads.load[node] += loads.sizes[shard];
        }
        // Reassign ineligible leaders. Unknown leaders cannot be transferred and are left out of
        // balancing, or replanning would give a different result.
        loads.assign(|candidate| candidate.now.is_some());
        loads
    }

    /// Assigns unassigned shards, largest first, each to the node that ends up least loaded.
    fn assign(&mut self, which: impl Fn(&LeaderOptions) -> bool) {
        let mut free: Vec<usize> = (0..self.candidates.len()).collect();
        free.retain(|shard| self.on[*shard].is_none() && which(&self.candidates[*shard]));
        free.sort_by_key(|shard| (std::cmp::Reverse(self.sizes[*shard]), *shard));
        for shard in free {
            let size = self.sizes[shard];
            let busy = |node: &usize| (self.busy(*node, self.load[*node] + size), *node);
            let least = self.candidates[shard].eligible.iter().copied().min_by_key(busy);
            least.into_iter().for_each(|node| self.lead(shard, node));
        }
    }

    /// Returns load divided by weight, in fixed point.
    fn busy(&self, node: usize, load: i128) -> i128 {
        (load << 16) / self.weights[node]
    }

    fn balance(mut self, settings: &PlanSettings) -> Vec<Option<usize>> {
        if settings.goal == Goal::Balance {
            let shares = self.shares();
            self.improve(&shares, settings);
            // A full reassignment may escape a local minimum. Accept it only if it is better, so
            // that the result is a fixed point and replanning changes nothing.
            while !self.beyond(&shares, settings).is_empty() {
                let mut other = self.reassigned(&shares, settings);
                other.improve(&shares, settings);
                if other.unevenness() >= self.unevenness() {
                    break;
                }
                self = other;
            }
        }
        self.assign(|_| true);
        self.on
    }

    /// Returns the nodes too far from their share, busiest first.
    fn beyond(&self, shares: &[i128], settings: &PlanSettings) -> Vec<usize> {
        let away = |node: &usize| self.load[*node] - shares[*node];
        let open = (0..self.open.len()).filter(|node| self.open[*node]);
        let beyond = open.filter(|node| {
            let slack = shares[*node] * i128::from(settings.load_slack) / 1_000;
            let gap = i128::from(settings.load_gap) * i128::from(IDLE_DIVISOR);
            away(node).abs() > slack.max(gap)
        });
        let mut beyond: Vec<usize> = beyond.collect();
        beyond.sort_by_key(|node| (std::cmp::Reverse(self.busy(*node, away(node))), *node));
        beyond
    }

    fn improve(&mut self, shares: &[i128], settings: &PlanSettings) {
        loop {
            let beyond = self.beyond(shares, settings);
            let Some(change) = beyond.into_iter().find_map(|node| self.best(node, shares)) else {
                return;
            };
            change.to.into_iter().for_each(|(shard, node)| self.lead(shard, node));
        }
    }

    fn lead(&mut self, shard: usize, node: usize) {
        if let Some(from) = self.on[shard].replace(node) {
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
            on: vec![None; self.on.len()],
            load: vec![0; self.load.len()],
        };
        let mut order: Vec<(usize, usize)> = self.led().collect();
        order.sort_by_key(|(shard, _)| (std::cmp::Reverse(self.sizes[*shard]), *shard));
        for (shard, now) in order {
            let slack = shares[now] * i128::from(settings.load_slack) / 2_000;
            let size = self.sizes[shard];
            let stays = reassigned.load[now] + size <= shares[now] + slack;
            let busy =
                |node: &usize| (reassigned.busy(*node, reassigned.load[*node] + size), *node);
            let least = self.candidates[shard].eligible.iter().copied().min_by_key(busy);
            reassigned.lead(shard, if stays { now } else { least.unwrap_or(now) });
        }
        reassigned
    }

    fn unevenness(&self) -> i128 {
        let node = |(load, weight): (&i128, &i128)| load * load / weight;
        self.load.iter().zip(&self.weights).map(node).sum()
    }

    fn shares(&self) -> Vec<i128> {
        let all: i128 = self.load.iter().sum();
        let open = || (0..self.open.len()).filter(|node| self.open[*node]);
        let weights: i128 = open().map(|node| self.weights[node]).sum::<i128>().max(1);
        self.weights.iter().map(|weight| all * weight / weights).collect()
    }

    /// Returns the transfer, or chain of two, that brings a node closest to its share. One alone
    /// often fails, since each shard has few eligible leaders.
    fn best(&self, node: usize, shares: &[i128]) -> Option<Reassignment> {
        let over = self.load[node] > shares[node];
        let mut best: Option<Reassignment> = None;
        let mut consider = |to: &[(usize, usize)]| {
            let gain = self.gain(to);
            if gain < best.as_ref().map_or(0, |best| best.gain) {
                best = Some(Reassignment { gain, to: to.to_vec() });
            }
        };
        let mut by_leader: Vec<Vec<usize>> = vec![Vec::new(); self.load.len()];
        self.led().for_each(|(shard, on)| by_leader[on].push(shard));
        for (shard, from) in self.led() {
            let goes = self.candidates[shard].eligible.iter().copied().filter(|to| *to != from);
            for to in goes.filter(|to| if over { from == node } else { *to == node }) {
                consider(&[(shard, to)]);
                if over {
                    // The target passes one of its leaderships on.
                    for next in &by_leader[to] {
                        let eligible = self.candidates[*next].eligible.iter();
                        let goes_on = eligible.filter(|goes_on| **goes_on != to);
                        goes_on.for_each(|goes_on| consider(&[(shard, to), (*next, *goes_on)]));
                    }
                } else {
                    // The source receives another leadership.
                    let gets = self.candidates.iter().zip(&self.on).enumerate();
                    let gets = gets.filter(|(next, (candidate, on))| {
                        let leads = on.is_some_and(|on| on != from);
                        *next != shard && leads && candidate.eligible.contains(&from)
                    });
                    gets.for_each(|(next, _)| consider(&[(shard, to), (next, from)]));
                }
            }
        }
        best
    }

    fn led(&self) -> impl Iterator<Item = (usize, usize)> {
        self.on.iter().enumerate().filter_map(|(shard, on)| Some((shard, (*on)?)))
    }

    /// Returns the change in the sum of load² ÷ weight.
    fn gain(&self, to: &[(usize, usize)]) -> i128 {
        let mut after: Vec<(usize, i128)> = Vec::with_capacity(2 * to.len());
        let mut change = |node: usize, by: i128| match after.iter_mut().find(|one| one.0 == node) {
            Some(one) => one.1 += by,
            None => after.push((node, by)),
        };
        for (shard, to) in to {
            self.on[*shard].into_iter().for_each(|from| change(from, -self.sizes[*shard]));
            change(*to, self.sizes[*shard]);
        }
        let cost = |node: usize, load: i128| load * load / self.weights[node];
        after
            .into_iter()
            .map(|(node, by)| cost(node, self.load[node] + by) - cost(node, self.load[node]))
            .sum()
    }
}
