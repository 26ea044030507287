//! Proves a plan optimal on the full flow network and, where possible, by counting.
//!
//! Every shard, each of its zones and every node is a vertex; none of the planner's shortcuts is
//! used. A placement is optimal exactly when the residual graph has no negative cycle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coracle_proto::shard_map::{NodeId, ShardId};

use super::state::{PlanChecker, PlanError, ShardState};
use crate::placement::model::{Goal, NodeRole, ShardView};

/// Cost components, by priority.
type Cost = [i128; 4];

/// Fraction bits of slots ÷ weight. Enough to keep distinct values distinct.
const FRACTION: u32 = 64;

/// A shard in a network.
struct Flow {
    /// Eligible nodes.
    eligible: BTreeSet<NodeId>,
    /// Nodes where a slot needs no move.
    initial: BTreeSet<NodeId>,
    assigned: BTreeSet<NodeId>,
    pinned: Vec<NodeId>,
}

struct FlowNetwork<'a> {
    checker: &'a PlanChecker<'a>,
    flows: Vec<Flow>,
    /// Total and fixed slots of each serving node.
    slots: BTreeMap<NodeId, (u64, u64)>,
    /// Each node's share of all slots, rounded down and up.
    shares: BTreeMap<NodeId, (u64, u64)>,
    /// Whether zones count.
    zones: bool,
    /// Whether moves count.
    moves: bool,
}

pub(super) fn prove(
    checker: &PlanChecker,
    states: &BTreeMap<ShardId, ShardState>,
) -> Result<(), PlanError> {
    let bytes: u128 = checker.view.shards.iter().map(|shard| u128::from(shard.bytes)).sum();
    let tight =
        checker.nodes.values().filter_map(|node| node.disk).any(|disk| {
            u128::from(disk.used) + bytes > u128::from(checker.settings.disk_limit(disk))
        });
    // Near a disk limit, feasibility depends on the search path, so optimality is not claimed.
    if !tight {
        let replicas = replica_network(checker, states);
        if !replicas.is_optimal() {
            return Err(PlanError::NotOptimal { what: "replicas" });
        }
        if minimum_copies(checker).is_some_and(|fewest| {
            let fewest = fewest + checker.plan.extra_copies;
            checker.plan.copies() != fewest
                || checker.plan.lower_bound != fewest - checker.plan.extra_copies
        }) {
            return Err(PlanError::Summary { what: "number of moves" });
        }
    }
    check_leaders(checker, states)
}

fn replica_network<'a>(
    checker: &'a PlanChecker<'a>,
    states: &BTreeMap<ShardId, ShardState>,
) -> FlowNetwork<'a> {
    let mut fixed: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut flows = Vec::new();
    for state in states.values() {
        let serving = |node: &NodeId| checker.role(*node) == NodeRole::Serving;
        if checker.quorum_lost(state.shard) {
            let kept = state.voters.keys().filter(|node| serving(node));
            kept.for_each(|node| *fixed.entry(*node).or_default() += 1);
            continue;
        }
        let assigned = state.voters.keys().copied();
        let pinned = |node: &NodeId| {
            matches!(checker.role(*node), NodeRole::Cordoned | NodeRole::Unreachable)
        };
        flows.push(Flow {
            eligible: checker.eligible(state.shard),
            initial: state.shard.voters.iter().map(|voter| voter.node).filter(serving).collect(),
            assigned: assigned.clone().filter(serving).collect(),
            pinned: assigned.filter(pinned).collect(),
        });
    }
    // Copies that balance bytes are in addition to the minimum.
    let moves = checker.plan.extra_copies == 0;
    FlowNetwork::new(checker, flows, &fixed, true, moves)
}

/// Checks that leaders are eligible and, if balanced by count, optimal.
fn check_leaders(
    checker: &PlanChecker,
    states: &BTreeMap<ShardId, ShardState>,
) -> Result<(), PlanError> {
    let mut flows = Vec::new();
    for state in states.values().filter(|state| !checker.quorum_lost(state.shard)) {
        let serving = state.voters.keys().filter(|node| checker.role(**node) == NodeRole::Serving);
        let mut eligible: BTreeSet<NodeId> = serving.copied().collect();
        let is_preferred =
            |node: &NodeId| checker.settings.leader_zones.contains(&checker.nodes[node].zone);
        if eligible.iter().any(is_preferred) {
            eligible.retain(is_preferred);
        }
        let leader = checker.plan.placement[&state.shard.id].leader;
        if !eligible.is_empty() && !leader.is_some_and(|leader| eligible.contains(&leader)) {
            return Err(PlanError::Shard { shard: state.shard.id, why: "leader is not eligible" });
        }
        if eligible.is_empty() {
            continue;
        }
        let initial = match checker.leader(state.shard) {
            Some(leader) => BTreeSet::from([leader]),
            None => eligible.clone(),
        };
        flows.push(Flow {
            eligible,
            initial,
            assigned: leader.into_iter().collect(),
            pinned: Vec::new(),
        });
    }
    let by_count = checker.settings.counts_leaders(checker.view);
    if by_count && !FlowNetwork::new(checker, flows, &BTreeMap::new(), false, true).is_optimal() {
        return Err(PlanError::NotOptimal { what: "leaders" });
    }
    Ok(())
}

impl<'a> FlowNetwork<'a> {
    fn new(
        checker: &'a PlanChecker<'a>,
        flows: Vec<Flow>,
        fixed: &BTreeMap<NodeId, u64>,
        zones: bool,
        moves: bool,
    ) -> FlowNetwork<'a> {
        let serving = checker.nodes.values().filter(|node| node.role == NodeRole::Serving);
        let mut slots: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
        for node in serving {
            let base = fixed.get(&node.id).copied().unwrap_or(0);
            let assigned =
                flows.iter().filter(|flow| flow.assigned.contains(&node.id)).count() as u64;
            slots.insert(node.id, (base + assigned, base));
        }
        let weight = |node: &NodeId| u64::from(checker.nodes[node].weight.max(1));
        let total: u64 = slots.values().map(|(slots, _)| slots).sum();
        let weights: u64 = slots.keys().map(weight).sum();
        let share = |node: &NodeId| {
            let share = total * weight(node);
            (*node, (share / weights, share.div_ceil(weights)))
        };
        let shares = slots.keys().map(share).collect();
        FlowNetwork { checker, flows, slots, shares, zones, moves }
    }

    fn cost(&self, zones: i128, outside: i128, square: i128, moves: i128) -> Cost {
        let moves = if self.moves { moves } else { 0 };
        match self.checker.goal() {
            Goal::Balance => [zones, outside, square, moves],
            Goal::Repair => [moves, zones, outside, square],
        }
    }

    /// Returns the marginal cost of a node's next slot.
    fn marginal_cost(&self, node: NodeId, slots: u64) -> Cost {
        let (low, high) = self.shares[&node];
        let outside = i128::from(slots >= high) - i128::from(slots < low);
        let weight = i128::from(self.checker.nodes[&node].weight.max(1));
        self.cost(0, outside, (i128::from(2 * slots + 1) << FRACTION) / weight, 0)
    }

    /// Returns the vertex count and each vertex's residual edges (to, cost). Vertex 0 is the sink,
    /// then nodes, then shards and their zones.
    fn edges(&self) -> (usize, Vec<Vec<(usize, Cost)>>) {
        let vertex: BTreeMap<NodeId, usize> = self.slots.keys().copied().zip(1..).collect();
        let zone = |node: NodeId| self.checker.nodes[&node].zone.as_str();
        let mut edges: Vec<Vec<(usize, Cost)>> = vec![Vec::new(); vertex.len() + 1];
        for (node, (slots, base)) in &self.slots {
            edges[vertex[node]].push((0, self.marginal_cost(*node, *slots)));
            if slots > base {
                edges[0].push((vertex[node], negated(self.marginal_cost(*node, slots - 1))));
            }
        }
        for flow in &self.flows {
            let shard = edges.len();
            edges.push(Vec::new());
            let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
            for node in &flow.eligible {
                let at = *zones.entry(zone(*node)).or_insert(edges.len());
                if at == edges.len() {
                    edges.push(Vec::new());
                }
                let new = self.cost(0, 0, 0, i128::from(!flow.initial.contains(node)));
                match flow.assigned.contains(node) {
                    true => edges[vertex[node]].push((at, negated(new))),
                    false => edges[at].push((vertex[node], new)),
                }
            }
            for (zone_of, at) in zones {
                let in_zone =
                    flow.assigned.iter().filter(|node| zone(**node) == zone_of).count() as i128;
                let pinned = flow.pinned.iter().filter(|node| zone(**node) == zone_of).count();
                let (mut more, mut fewer) =
                    (in_zone + pinned as i128, in_zone + pinned as i128 - 1);
                if !self.zones {
                    (more, fewer) = (0, 0);
                }
                edges[shard].push((at, self.cost(more, 0, 0, 0)));
                if in_zone > 0 {
                    edges[at].push((shard, self.cost(-fewer, 0, 0, 0)));
                }
            }
        }
        (edges.len(), edges)
    }

    /// Returns whether there is no negative cycle.
    fn is_optimal(&self) -> bool {
        let (vertices, edges) = self.edges();
        let mut distance: Vec<Cost> = vec![[0; 4]; vertices];
        // Path length to each vertex. It reaches the vertex count only through a cycle.
        let mut length = vec![0_usize; vertices];
        let mut queued = vec![true; vertices];
        let mut queue: VecDeque<usize> = (0..vertices).collect();
        while let Some(from) = queue.pop_front() {
            queued[from] = false;
            for (to, cost) in &edges[from] {
                let candidate = sum(distance[from], *cost);
                if candidate < distance[*to] {
                    distance[*to] = candidate;
                    length[*to] = length[from] + 1;
                    if length[*to] >= vertices {
                        return false;
                    }
                    if !std::mem::replace(&mut queued[*to], true) {
                        queue.push_back(*to);
                    }
                }
            }
        }
        true
    }
}

fn sum(a: Cost, b: Cost) -> Cost {
    std::array::from_fn(|at| a[at] + b[at])
}

fn negated(cost: Cost) -> Cost {
    cost.map(|part| -part)
}

/// Counts the minimum copies of a uniform cluster: all shards are fully replicated on serving
/// nodes, weights are equal, and zones either do not matter or hold equal parts of each shard.
fn minimum_copies(checker: &PlanChecker) -> Option<usize> {
    let (view, replicas) = (checker.view, checker.settings.voters());
    let serving = || view.nodes.iter().filter(|node| node.role == NodeRole::Serving);
    let weight = serving().next()?.weight.max(1);
    let is_complete = |shard: &ShardView| {
        let all = shard.voters.iter().all(|voter| checker.role(voter.node) == NodeRole::Serving);
        all && shard.voters.len() == replicas && shard.learners.is_empty()
    };
    let equal = serving().all(|node| node.weight.max(1) == weight);
    if checker.goal() == Goal::Repair || !equal || !view.shards.iter().all(is_complete) {
        return None;
    }
    let mut zones: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    serving().for_each(|node| zones.entry(node.zone.as_str()).or_default().push(node.id));
    let in_zone = |shard: &ShardView, nodes: &[NodeId]| {
        shard.voters.iter().filter(|voter| nodes.contains(&voter.node)).count()
    };
    let parts: Vec<Vec<NodeId>> = match zones.values().all(|nodes| nodes.len() == 1) {
        // Every node is in its own zone.
        true => vec![zones.into_values().flatten().collect()],
        false => {
            let each = replicas / zones.len();
            let even =
                |nodes: &Vec<NodeId>| view.shards.iter().all(|shard| in_zone(shard, nodes) == each);
            if replicas % zones.len() != 0 || !zones.values().all(even) {
                return None;
            }
            zones.into_values().collect()
        }
    };
    let fewest = |nodes: &Vec<NodeId>| {
        let held = |node: &NodeId| {
            let assigned =
                |shard: &&ShardView| shard.voters.iter().any(|voter| voter.node == *node);
            view.shards.iter().filter(assigned).count()
        };
        let held: Vec<usize> = nodes.iter().map(held).collect();
        let all: usize = held.iter().sum();
        let (low, more) = (all / nodes.len(), all % nodes.len());
        let kept: usize = held.iter().map(|held| *held.min(&low)).sum();
        all - kept - more.min(held.iter().filter(|held| **held > low).count())
    };
    Some(parts.iter().map(fewest).sum())
}
