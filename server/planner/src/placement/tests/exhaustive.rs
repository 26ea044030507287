//! Compares plans with exhaustive search on all small clusters.

use super::super::model::{Goal, PlacementPlan};
use super::worlds::{node, shard, view};
use super::*;

/// Cost of a placement, compared lexicographically.
type Score = [u64; 5];

/// A common multiple of the weights in these tests.
const MULTIPLE: u64 = 6_000;

/// Reference implementation of the placement objective.
struct Scorer<'a> {
    view: &'a ClusterView,
    settings: &'a PlanSettings,
    /// The serving nodes.
    serving: Vec<&'a NodeView>,
}

impl<'a> Scorer<'a> {
    fn new(view: &'a ClusterView, settings: &'a PlanSettings) -> Scorer<'a> {
        let serving = view.nodes.iter().filter(|node| node.role == NodeRole::Serving).collect();
        Scorer { view, settings, serving }
    }

    /// Scores a shard: missing replicas, same-zone pairs, copies.
    fn shard(&self, shard: &ShardView, voters: &[NodeId]) -> [u64; 3] {
        let zone = |id: &NodeId| self.serving.iter().find(|node| node.id == *id).map(|n| &n.zone);
        let good: Vec<NodeId> = voters.iter().copied().filter(|id| zone(id).is_some()).collect();
        let same = |at: usize| good[..at].iter().filter(|id| zone(id) == zone(&good[at])).count();
        let zones: usize = (0..good.len()).map(same).sum();
        let new =
            good.iter().filter(|id| shard.voters.iter().all(|voter| voter.node != **id)).count();
        [(self.settings.replicas.saturating_sub(good.len())) as u64, zones as u64, new as u64]
    }

    /// Scores node counts: replicas outside the rounded shares, and the scaled sum of count² ÷
    /// weight.
    fn balance(&self, counts: &[u64]) -> [u64; 2] {
        let weights: u64 = self.serving.iter().map(|node| u64::from(node.weight)).sum();
        let all: u64 = counts.iter().sum();
        let mut balance = [0, 0];
        for (node, count) in self.serving.iter().zip(counts) {
            let share = all * u64::from(node.weight);
            balance[0] += (share / weights).saturating_sub(*count);
            balance[0] += count.saturating_sub(share.div_ceil(weights));
            balance[1] += count * count * (MULTIPLE / u64::from(node.weight));
        }
        balance
    }

    fn combine(&self, [missing, zones, moves]: [u64; 3], [outside, squares]: [u64; 2]) -> Score {
        match self.settings.goal {
            Goal::Balance => [missing, zones, outside, squares, moves],
            Goal::Repair => [missing, moves, zones, outside, squares],
        }
    }

    fn count(&self, counts: &mut [u64], voters: &[NodeId]) {
        for (node, count) in self.serving.iter().zip(counts) {
            *count += u64::from(voters.contains(&node.id));
        }
    }

    fn plan(&self, plan: &PlacementPlan) -> Score {
        let (mut sum, mut counts) = ([0; 3], vec![0; self.serving.len()]);
        for shard in &self.view.shards {
            let voters = &plan.placement[&shard.id].voters;
            sum = add(sum, self.shard(shard, voters));
            self.count(&mut counts, voters);
        }
        self.combine(sum, self.balance(&counts))
    }

    /// Returns the best score of all placements.
    fn best_score(&self) -> Score {
        let serving: Vec<NodeId> = self.serving.iter().map(|node| node.id).collect();
        let options = subsets(&serving, self.settings.replicas.min(serving.len()));
        // A number holds the counts of all nodes, one digit each, so that one addition counts a
        // shard's voters. Tests are not optimized, and this search visits millions of placements.
        let base = self.view.shards.len() + 1;
        let digits: Vec<usize> = (0..serving.len()).map(|at| base.pow(at as u32)).collect();
        let number = |voters: &[NodeId]| -> usize {
            let held = serving.iter().zip(&digits).filter(|(node, _)| voters.contains(node));
            held.map(|(_, digit)| digit).sum()
        };
        let mut placements = vec![([0_u64; 3], 0_usize)];
        for shard in &self.view.shards {
            let before = std::mem::take(&mut placements);
            for voters in &options {
                let (cost, added) = (self.shard(shard, voters), number(voters));
                for &(sum, counts) in &before {
                    placements.push((add(sum, cost), counts + added));
                }
            }
        }
        let mut balances = vec![None; base.pow(serving.len() as u32)];
        let mut best = [u64::MAX; 5];
        for &(sum, counts) in &placements {
            let balance = balances[counts].get_or_insert_with(|| {
                let counts = digits.iter().map(|digit| (counts / digit % base) as u64);
                self.balance(&counts.collect::<Vec<_>>())
            });
            best = best.min(self.combine(sum, *balance));
        }
        best
    }

    /// Scores leaders by count outside shares, squares and transfers, in the goal's order.
    fn leaders(&self, leaders: &[Option<NodeId>]) -> [u64; 3] {
        let mut counts = vec![0; self.serving.len()];
        leaders.iter().flatten().for_each(|leader| self.count(&mut counts, &[*leader]));
        let [outside, squares] = self.balance(&counts);
        let kept = self.view.shards.iter().zip(leaders).filter(|(shard, on)| shard.leader == **on);
        let transfers = (leaders.len() - kept.count()) as u64;
        match self.settings.goal {
            Goal::Balance => [outside, squares, transfers],
            Goal::Repair => [transfers, outside, squares],
        }
    }

    fn best_leaders(&self, plan: &PlacementPlan) -> [u64; 3] {
        let serves = |id: &&NodeId| self.serving.iter().any(|node| node.id == **id);
        let options = |shard: &ShardView| -> Vec<Option<NodeId>> {
            let voters = plan.placement[&shard.id].voters.iter().filter(serves);
            let options: Vec<Option<NodeId>> = voters.copied().map(Some).collect();
            // Without an eligible node, the current leader stays.
            if options.is_empty() { vec![shard.leader] } else { options }
        };
        let options: Vec<Vec<Option<NodeId>>> = self.view.shards.iter().map(options).collect();
        let most = options.iter().map(Vec::len).max().unwrap_or(1);
        let mut chosen = vec![0_usize; options.len()];
        let mut best = [u64::MAX; 3];
        loop {
            let leaders =
                options.iter().zip(&chosen).map(|(options, at)| options.get(*at).copied());
            if let Some(leaders) = leaders.collect::<Option<Vec<_>>>() {
                best = best.min(self.leaders(&leaders));
            }
            if !increment(&mut chosen, most) {
                return best;
            }
        }
    }
}

fn add(a: [u64; 3], b: [u64; 3]) -> [u64; 3] {
    [a[0] + b[0], a[1] + b[1], a[2] + b[2]]
}

/// Increments a number in `base`. Returns false on overflow.
fn increment(digits: &mut [usize], base: usize) -> bool {
    let Some(at) = digits.iter().position(|digit| digit + 1 < base) else { return false };
    digits[at] += 1;
    digits[..at].fill(0);
    true
}

/// Scores a plan's result. Returns `None` if a weight does not divide [`MULTIPLE`].
pub(super) fn score(
    view: &ClusterView,
    settings: &PlanSettings,
    plan: &PlacementPlan,
) -> Option<Score> {
    let odd = |node: &NodeView| {
        node.role == NodeRole::Serving
            && (node.weight == 0 || !MULTIPLE.is_multiple_of(u64::from(node.weight)))
    };
    (!view.nodes.iter().any(odd)).then(|| Scorer::new(view, settings).plan(plan))
}

/// Returns whether a plan's result is at least as good as its start, ignoring moves.
pub(super) fn is_no_worse(
    view: &ClusterView,
    settings: &PlanSettings,
    plan: &PlacementPlan,
) -> bool {
    let mut unchanged = plan.clone();
    for shard in &view.shards {
        let placed = unchanged.placement.get_mut(&shard.id).expect("a plan names every shard");
        placed.voters = shard.voters.iter().map(|voter| voter.node).collect();
    }
    let cost = |plan: &PlacementPlan| score(view, settings, plan).map(|score| score[..4].to_vec());
    // Scores are not comparable if replica counts differ or replicas are pinned.
    let surplus = view.shards.iter().any(|shard| shard.voters.len() > settings.replicas);
    let pinned = |node: &NodeView| matches!(node.role, NodeRole::Cordoned | NodeRole::Unreachable);
    let incomparable = settings.goal == Goal::Repair || surplus || view.nodes.iter().any(pinned);
    incomparable || cost(plan) <= cost(&unchanged)
}

/// Returns all subsets of `size` nodes.
fn subsets(nodes: &[NodeId], size: usize) -> Vec<Vec<NodeId>> {
    let all = (0..1_u32 << nodes.len()).filter(|set| set.count_ones() as usize == size);
    let pick = |set: u32| {
        let picked = nodes.iter().enumerate().filter(move |(at, _)| set >> at & 1 == 1);
        picked.map(|(_, node)| *node).collect()
    };
    all.map(pick).collect()
}

/// Returns all multisets of `length` options.
fn multisets<T: Clone>(options: &[T], length: usize) -> Vec<Vec<T>> {
    if length == 0 {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (at, first) in options.iter().enumerate() {
        for mut rest in multisets(&options[at..], length - 1) {
            rest.insert(0, first.clone());
            all.push(rest);
        }
    }
    all
}

/// Node kinds: ordinary, double weight, departing.
const KINDS: [(NodeRole, u16); 3] = [
    (NodeRole::Serving, WEIGHT_ONE),
    (NodeRole::Serving, 2 * WEIGHT_ONE),
    (NodeRole::Departing, WEIGHT_ONE),
];

/// Returns all node lists, up to renaming of nodes and zones.
fn clusters(count: usize) -> Vec<Vec<NodeView>> {
    let kinds: Vec<(usize, usize)> =
        (0..count).flat_map(|zone| (0..KINDS.len()).map(move |kind| (zone, kind))).collect();
    let canonical = |nodes: &Vec<(usize, usize)>| {
        let zone = |zone: usize| -> Vec<usize> {
            nodes.iter().filter(|node| node.0 == zone).map(|node| node.1).collect()
        };
        let zones: Vec<Vec<usize>> = (0..count).map(zone).collect();
        zones.is_sorted_by(|a, b| a >= b)
    };
    let build = |nodes: Vec<(usize, usize)>| {
        let node = |((zone, kind), id): ((usize, usize), u64)| {
            let (role, weight) = KINDS[kind];
            NodeView { role, weight, ..node(id, &format!("z{zone}")) }
        };
        nodes.into_iter().zip(1..).map(node).collect()
    };
    multisets(&kinds, count).into_iter().filter(canonical).map(build).collect()
}

/// Returns all shard placements, up to order. With few shards, under-replicated ones are included.
fn placements(nodes: usize, shards: usize, replicas: usize) -> Vec<Vec<Vec<NodeId>>> {
    let ids: Vec<NodeId> = (1..=nodes as u64).map(NodeId).collect();
    let full = replicas.min(nodes);
    let least = if shards <= 2 { 1 } else { full };
    let options: Vec<Vec<NodeId>> = (least..=full).flat_map(|size| subsets(&ids, size)).collect();
    multisets(&options, shards)
}

fn compare(nodes: usize, goals: &[Goal]) -> usize {
    let mut compared = 0;
    for (replicas, shards) in (1..=nodes.min(3)).flat_map(|r| (1..=4).map(move |s| (r, s))) {
        let placements = placements(nodes, shards, replicas);
        for nodes in clusters(nodes) {
            for placement in &placements {
                let shards = placement.iter().zip(1..).map(|(voters, id)| {
                    shard(id, &voters.iter().map(|node| node.0).collect::<Vec<u64>>())
                });
                let view = view(nodes.clone(), shards.collect());
                for &goal in goals {
                    let settings = PlanSettings { replicas, goal, ..PlanSettings::default() };
                    let scorer = Scorer::new(&view, &settings);
                    let planned = plan(&view, &settings);
                    if !scorer.serving.is_empty() {
                        assert_eq!(
                            scorer.plan(&planned),
                            scorer.best_score(),
                            "{view:?} {planned:?}"
                        );
                    }
                    let leaders: Vec<Option<NodeId>> = view
                        .shards
                        .iter()
                        .map(|shard| planned.placement[&shard.id].leader)
                        .collect();
                    let (leaders, least) =
                        (scorer.leaders(&leaders), scorer.best_leaders(&planned));
                    assert!(scorer.serving.is_empty() || leaders == least, "{view:?} {planned:?}");
                    compared += 1;
                }
            }
        }
    }
    compared
}

#[test]
fn up_to_three_nodes_and_four_shards_nothing_is_better() {
    let compared = (1..=3).map(|nodes| compare(nodes, &[Goal::Balance, Goal::Repair]));
    assert!(compared.sum::<usize>() > 5_000);
}

#[test]
fn with_four_nodes_and_up_to_four_shards_no_balance_is_better() {
    assert!(compare(4, &[Goal::Balance]) > 25_000);
}

#[test]
fn with_four_nodes_and_up_to_four_shards_no_repair_is_better() {
    assert!(compare(4, &[Goal::Repair]) > 25_000);
}
