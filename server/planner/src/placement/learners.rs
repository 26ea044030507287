//! Places read replicas as a pure function of nodes, shards and settings.
//!
//! Existing learners stay if a setting needs them. New ones go to the nodes with the fewest.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coracle_proto::shard_map::{NodeId, ReadReplicas, ReplicaId, ShardId};

/// Maximum improvement rounds per plan. They terminate anyway, since each relieves an overloaded
/// node, but requests wait during planning.
const IMPROVEMENTS_MAX: usize = 4_096;

/// A node that holds, or may hold, read replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LearnerNode {
    /// Its id.
    pub node: NodeId,
    /// Its failure domain.
    pub zone: String,
    /// Whether it accepts new read replicas. Existing ones stay either way.
    pub accepts: bool,
}

/// A shard as input to read replica placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LearnerShard {
    /// Its id.
    pub shard: ShardId,
    /// Nodes of its voters.
    pub voters: Vec<NodeId>,
    /// Its read replicas.
    pub learners: Vec<(ReplicaId, NodeId)>,
    /// Nodes that get no new read replica for now.
    pub avoided: Vec<NodeId>,
    /// Read replicas to remove once they are replaced.
    pub departing: Vec<ReplicaId>,
}

/// Changes that satisfy every setting as far as the nodes allow.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnerPlan {
    /// Read replicas to add. A leaving replica on the same node must be destroyed first.
    pub add: Vec<(ShardId, NodeId)>,
    /// Read replicas that no setting needs.
    pub remove: Vec<(ShardId, ReplicaId, NodeId)>,
    /// Settings that cannot be met.
    pub shortfalls: Vec<Shortfall>,
}

/// A setting that cannot be met.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortfall {
    /// The setting.
    pub rule: ReadReplicas,
    /// Number of shards that fall short.
    pub shards: usize,
    /// Whether any node is in the zone.
    pub zone_exists: bool,
}

/// A new learner and its eligible nodes.
struct NewLearner {
    shard: ShardId,
    eligible: Vec<NodeId>,
    /// Index of the setting that requires it.
    rule: usize,
    /// Whether it replaces a learner, which stays if this one cannot be placed.
    replaces: bool,
    node: Option<NodeId>,
}

/// Plans read replicas deterministically. Replanning after execution gives an empty plan.
pub fn plan(nodes: &[LearnerNode], shards: &[LearnerShard], rules: &[ReadReplicas]) -> LearnerPlan {
    let zones: BTreeMap<NodeId, &str> = nodes.iter().map(|h| (h.node, h.zone.as_str())).collect();
    // Zone settings first: their surplus may satisfy the any-zone setting.
    let mut rules: Vec<&ReadReplicas> = rules.iter().filter(|rule| rule.learners > 0).collect();
    rules.sort_by(|a, b| (a.zone.is_empty(), &a.zone).cmp(&(b.zone.is_empty(), &b.zone)));
    let mut plan = LearnerPlan::default();
    let mut load: BTreeMap<NodeId, u64> = nodes.iter().map(|h| (h.node, 0)).collect();
    let mut items = Vec::new();
    for input in shards {
        let (kept, missing) = keep_or_replace(input, &zones, &rules);
        for (replica, node) in &input.learners {
            match kept.contains(replica) {
                true => *load.entry(*node).or_default() += 1,
                false => plan.remove.push((input.shard, *replica, *node)),
            }
        }
        let occupied = input.learners.iter().filter(|(replica, _)| kept.contains(replica));
        let occupied: BTreeSet<NodeId> =
            occupied.map(|(_, node)| *node).chain(input.voters.iter().copied()).collect();
        for (at, count, unmet) in missing {
            let eligible = nodes.iter().filter(|host| {
                let zone = &rules[at].zone;
                host.accepts
                    && (zone.is_empty() || *zone == host.zone)
                    && !occupied.contains(&host.node)
                    && !input.avoided.contains(&host.node)
            });
            let eligible: Vec<NodeId> = eligible.map(|host| host.node).collect();
            for number in 0..count {
                let (shard, eligible) = (input.shard, eligible.clone());
                let replaces = number >= unmet;
                items.push(NewLearner { shard, eligible, rule: at, replaces, node: None });
            }
        }
    }
    spread(&mut items, &mut load);
    let mut unmet: BTreeMap<usize, BTreeSet<ShardId>> = BTreeMap::new();
    for item in &items {
        match item.node {
            Some(node) => plan.add.push((item.shard, node)),
            None if item.replaces => {}
            None => drop(unmet.entry(item.rule).or_default().insert(item.shard)),
        }
    }
    plan.add.sort_unstable();
    plan.shortfalls = unmet
        .into_iter()
        .map(|(at, shards)| Shortfall {
            rule: rules[at].clone(),
            shards: shards.len(),
            zone_exists: nodes
                .iter()
                .any(|h| rules[at].zone.is_empty() || h.zone == rules[at].zone),
        })
        .collect();
    plan
}

/// Returns the learners to keep and, per setting, how many to add and how many of those are not
/// replacements.
fn keep_or_replace(
    input: &LearnerShard,
    zones: &BTreeMap<NodeId, &str>,
    rules: &[&ReadReplicas],
) -> (BTreeSet<ReplicaId>, Vec<(usize, u32, u32)>) {
    let (mut kept, unmet) = keep(input, zones, rules);
    if input.departing.is_empty() {
        return (kept, unmet.into_iter().map(|(at, count)| (at, count, count)).collect());
    }
    let mut others = input.clone();
    others.learners.retain(|(replica, _)| !input.departing.contains(replica));
    let (stay, missing) = keep(&others, zones, rules);
    if missing.is_empty() {
        return (stay, Vec::new());
    }
    kept.extend(stay);
    let unmet_for = |rule: usize| unmet.iter().find(|(at, _)| *at == rule).map_or(0, |it| it.1);
    (kept, missing.into_iter().map(|(at, count)| (at, count, unmet_for(at))).collect())
}

/// Returns the learners to keep and each setting's shortfall.
fn keep(
    input: &LearnerShard,
    zones: &BTreeMap<NodeId, &str>,
    rules: &[&ReadReplicas],
) -> (BTreeSet<ReplicaId>, Vec<(usize, u32)>) {
    let mut kept = BTreeSet::new();
    let mut missing = Vec::new();
    // Oldest first: the newest may not have caught up.
    let learners: BTreeMap<ReplicaId, NodeId> = input.learners.iter().copied().collect();
    for (at, rule) in rules.iter().enumerate() {
        let mut wanted = rule.learners;
        for (replica, node) in &learners {
            let node_zone = zones.get(node);
            let fits = node_zone.is_some_and(|zone| rule.zone.is_empty() || *zone == rule.zone);
            // A node that now has a voter cannot keep a learner.
            let free = !kept.contains(replica) && !input.voters.contains(node);
            if wanted > 0 && fits && free {
                kept.insert(*replica);
                wanted -= 1;
            }
        }
        if wanted > 0 {
            missing.push((at, wanted));
        }
    }
    (kept, missing)
}

/// Assigns items to eligible nodes as evenly as possible, at most one per shard and node.
fn spread(items: &mut [NewLearner], load: &mut BTreeMap<NodeId, u64>) {
    // Most constrained first.
    let mut order: Vec<usize> = (0..items.len()).collect();
    order.sort_by_key(|at| (items[*at].eligible.len(), items[*at].shard, items[*at].rule));
    let mut taken: BTreeSet<(ShardId, NodeId)> = BTreeSet::new();
    for at in order {
        let item = &mut items[at];
        let free = item.eligible.iter().filter(|node| !taken.contains(&(item.shard, **node)));
        let Some(node) = free.min_by_key(|node| (load[*node], **node)).copied() else {
            continue;
        };
        item.node = Some(node);
        taken.insert((item.shard, node));
        *load.entry(node).or_default() += 1;
    }
    for _ in 0..IMPROVEMENTS_MAX {
        if !improve(items, &mut taken, load) {
            return;
        }
    }
}

/// Relieves one node along an augmenting path of moves. Returns false if there is none.
fn improve(
    items: &mut [NewLearner],
    taken: &mut BTreeSet<(ShardId, NodeId)>,
    load: &mut BTreeMap<NodeId, u64>,
) -> bool {
    let mut sources: Vec<(u64, NodeId)> = load.iter().map(|(node, load)| (*load, *node)).collect();
    sources.sort_unstable_by(|a, b| b.cmp(a));
    let load_min = sources.last().map_or(0, |(load, _)| *load);
    let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (at, item) in items.iter().enumerate() {
        if let Some(node) = item.node {
            by_node.entry(node).or_default().push(at);
        }
    }
    for (source_load, source) in sources {
        if source_load < load_min + 2 {
            return false;
        }
        // Predecessor of each reached node: the item that would move there, and its source.
        let mut reached: BTreeMap<NodeId, Option<(usize, NodeId)>> =
            BTreeMap::from([(source, None)]);
        let mut queue = VecDeque::from([source]);
        while let Some(from) = queue.pop_front() {
            if load[&from] + 2 <= source_load {
                let mut node = from;
                while let Some((at, before)) = reached[&node] {
                    items[at].node = Some(node);
                    taken.remove(&(items[at].shard, before));
                    taken.insert((items[at].shard, node));
                    node = before;
                }
                *load.entry(from).or_default() += 1;
                *load.entry(source).or_default() -= 1;
                return true;
            }
            for at in by_node.get(&from).into_iter().flatten() {
                let item = &items[*at];
                for to in &item.eligible {
                    if !reached.contains_key(to) && !taken.contains(&(item.shard, *to)) {
                        reached.insert(*to, Some((*at, from)));
                        queue.push_back(*to);
                    }
                }
            }
        }
    }
    false
}

impl std::fmt::Display for Shortfall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ReadReplicas { zone, learners } = &self.rule;
        let scope = if zone.is_empty() { "any zone".to_owned() } else { format!("zone {zone}") };
        let shards = match self.shards {
            1 => "1 shard gets".to_owned(),
            many => format!("{many} shards get"),
        };
        write!(f, "{scope}: {shards} fewer read replicas than the {learners} requested")?;
        match self.zone_exists {
            true => {
                write!(f, ": the nodes there hold the shard already, or do not answer. Add nodes")
            }
            false => write!(f, ": no node is there"),
        }
    }
}

#[cfg(test)]
mod tests;
