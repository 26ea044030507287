//! Decides how many shards a ring's nodes need.
//!
//! Fewer shards have larger log entries and fewer two-phase commits, which make a write cheaper. So
//! the default is one shard while every node holds all data anyway, and `spread` splits that one
//! for its load. With more nodes it is the least number that occupies them, whatever their cores.
//! A number that an operator or an earlier release chose rises only from 16 on, by a rule of
//! its own.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::limits::SHARDS_MAX;
use coracle_proto::{layout, rings, v1};
use tokio::time::Instant;
use v1::NodeState;

use crate::observed::ObservedState;
use crate::record_set::RecordSet;

/// Shards for each node if a requested count follows the nodes. One more leader than the others
/// then means a quarter more work.
const PER_NODE: u64 = 4;
/// Cores of a node for each of its default shards that automatic merges leave, up to [`PER_NODE`].
/// Releases 0.4 and 0.5 split that far without recording it, and an upgrade must start no merges.
const CORES_PER_KEPT_SHARD: u32 = 4;
/// Fewest shards by default with more nodes than voters. Up to release 0.6, every ring had as many.
const DEFAULT_MIN: u64 = 3;
/// Shards per node by default, with more than [`DEFAULT_MIN`] nodes. Splits leave arcs of two
/// widths, so with one each, some nodes would lead twice as much as others.
const GROWN_PER_NODE: u64 = 2;
/// Shards per node with which the requested count is left alone.
const PER_NODE_ENOUGH: u64 = 3;
/// The default count of releases up to 0.3. A lower requested count does not follow the nodes.
const REQUESTED_MIN: u64 = 16;
/// Time for which the nodes must be the same, so that a passing one causes no splits.
pub(super) const SPLIT_AFTER: Duration = Duration::from_secs(120);
/// The same time if the shards lack only for spare nodes. A replacement joins before the old node
/// leaves, and shards that hold data never merge again.
const SPARE_FOR: Duration = Duration::from_secs(24 * 3_600);

/// Returns the default number of shards for a map with nodes and layout.
pub fn for_new_cluster(map: &v1::ShardMap) -> u64 {
    for_new_ring(map, rings::DEFAULT)
}

/// Returns the default number of shards for a ring whose layout is in the map.
pub(super) fn for_new_ring(map: &v1::ShardMap, ring: u64) -> u64 {
    let (nodes, voters) = counted_nodes(map, ring, |_| false);
    default_count(nodes.len() as u64, voters)
}

/// Returns the number of shards in the ring `default` if it may be a default that only the default's
/// rule raises.
pub fn possible_default(map: &v1::ShardMap) -> Option<u64> {
    let shards = rings::shards(map, rings::DEFAULT).count() as u64;
    (for_new_cluster(map)..REQUESTED_MIN).contains(&shards).then_some(shards)
}

/// Returns the fewest shards that automatic merges leave; 0 if the requested count is unknown. An
/// operator's splits raise that count, which must not undo the splits for the nodes.
pub(super) fn floor(records: &RecordSet, ring: u64, observed: &ObservedState, now: Instant) -> u64 {
    needed(records, ring, observed, REQUESTED_MIN, Spares::Counted, now)
        .max(records.operations.shards_asked(ring).requested)
        .max(kept_on_upgrade(records, ring, observed, now))
}

/// Returns the default shards that merges leave because an earlier release may have made them, for
/// the nodes or for the cores of the smallest. None of those began with fewer than [`DEFAULT_MIN`].
fn kept_on_upgrade(records: &RecordSet, ring: u64, observed: &ObservedState, now: Instant) -> u64 {
    let (operations, asked) = (&records.operations, records.operations.shards_asked(ring));
    if !asked.is_default || (1..DEFAULT_MIN).contains(&asked.requested) {
        return 0;
    }
    let (nodes, _) =
        counted_nodes(&records.map, ring, |node| observed.is_node_lost(node, operations, now));
    let cores = nodes.iter().filter_map(|node| observed.cores.get(node)).min().unwrap_or(&0);
    let nodes = nodes.len() as u64;
    count_to_occupy(nodes).max(nodes * PER_NODE.min((cores / CORES_PER_KEPT_SHARD).into()))
}

/// Returns the number of shards to which the cluster splits for its nodes; 0 if it does not.
fn goal(records: &RecordSet, ring: u64, observed: &ObservedState, now: Instant) -> u64 {
    let requested = records.operations.shards_asked(ring).requested;
    needed(records, ring, observed, requested, Spares::Counted, now)
}

/// Returns whether the nodes lack shards even without their spares.
pub(crate) fn is_outgrown(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
) -> bool {
    let requested = records.operations.shards_asked(ring).requested;
    needed(records, ring, observed, requested, Spares::Ignored, now) > present(records, ring)
}

/// How to treat the nodes that may be replacements: one for each unreachable node, and at least one.
#[derive(Clone, Copy)]
enum Spares {
    Counted,
    Ignored,
}

/// Returns the shards that the nodes need. With a requested count, that is 0 if it does not follow
/// the nodes, or if `shards` are enough.
fn needed(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    shards: u64,
    spares: Spares,
    now: Instant,
) -> u64 {
    let (map, operations) = (&records.map, &records.operations);
    let (nodes, voters) =
        counted_nodes(map, ring, |node| observed.is_node_lost(node, operations, now));
    let unreachable = nodes.iter().filter(|node| observed.unreachable.contains_key(node));
    let ignored = match spares {
        Spares::Counted => 0,
        Spares::Ignored => unreachable.count().max(1),
    };
    let nodes = nodes.len().saturating_sub(ignored) as u64;
    let asked = operations.shards_asked(ring);
    if asked.is_default {
        return default_count(nodes, voters);
    }
    let follows = asked.requested >= REQUESTED_MIN;
    match follows && nodes * PER_NODE_ENOUGH > shards {
        true => (nodes * PER_NODE).min(SHARDS_MAX as u64),
        false => 0,
    }
}

/// Returns the default number of shards for nodes that share `voters` voters of each.
fn default_count(nodes: u64, voters: u32) -> u64 {
    if nodes <= u64::from(voters) { 1 } else { count_to_occupy(nodes) }
}

/// Returns the number of shards with which all nodes lead about as much.
fn count_to_occupy(nodes: u64) -> u64 {
    let per_node = if nodes > DEFAULT_MIN { GROWN_PER_NODE } else { 1 };
    (nodes * per_node).clamp(DEFAULT_MIN, SHARDS_MAX as u64)
}

/// Returns the nodes that the shards follow, and the voters that a shard has among them. Under a
/// layout, each region shares out its own replicas, so these are the nodes of the largest region
/// with voters.
fn counted_nodes(
    map: &v1::ShardMap,
    ring: u64,
    is_lost: impl Fn(&v1::Node) -> bool,
) -> (Vec<u64>, u32) {
    let (layout, abroad) = (layout::of(map, ring), layout::nodes_abroad(map));
    let mut regions: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for node in &map.nodes {
        let votes = layout.iter().any(|it| it.region == node.region && it.voters > 0);
        let counts = matches!(node.state(), NodeState::Active | NodeState::Draining)
            && !is_lost(node)
            && !abroad.contains(&node.id)
            && (votes || layout.is_empty());
        if counts {
            regions.entry(if votes { node.region.as_str() } else { "" }).or_default().push(node.id);
        }
    }
    // Of equally large regions, the one nearest to the home leads.
    let size =
        |(region, nodes): &(&str, Vec<u64>)| (nodes.len(), Reverse(layout::rank(layout, region)));
    let (region, nodes) = regions.into_iter().max_by_key(size).unwrap_or_default();
    let share = layout.iter().find(|it| it.region == region);
    (nodes, share.map_or_else(|| rings::voters(map, ring), |it| it.voters))
}

/// Raises the requested count after an operator's split, unless it is unknown.
pub(super) fn note_split(records: &mut RecordSet, ring: u64) {
    let mut asked = records.operations.shards_asked(ring);
    asked.requested += u64::from(asked.requested > 0);
    records.operations.ask_shards(asked);
}

/// Lowers the requested count after an operator's merge, but only to the shards that remain.
/// With fewer than three left, the count stops following nodes that need more.
pub(super) fn note_merge(records: &mut RecordSet, ring: u64) {
    let (present, mut asked) = (present(records, ring), records.operations.shards_asked(ring));
    asked.requested = asked.requested.min(present);
    asked.is_default &= present >= DEFAULT_MIN.min(for_new_ring(&records.map, ring));
    records.operations.ask_shards(asked);
}

/// Returns the number of a ring's shards.
fn present(records: &RecordSet, ring: u64) -> u64 {
    rings::shards(&records.map, ring).count() as u64
}

/// Returns the widest of `candidates` that may split, as far as the nodes need further shards.
pub(super) fn to_split<'a>(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    candidates: &[&'a v1::Shard],
    may_split: impl Fn(&v1::Shard) -> bool,
    now: Instant,
) -> Vec<&'a v1::Shard> {
    let mut widest = candidates.to_vec();
    widest.sort_by_key(|shard| Reverse((last_offset(shard), shard.start)));
    // Narrower shards wait for the halves of the widest one.
    let half = widest.first().map_or(0, |shard| last_offset(shard) / 2);
    let running: Vec<u64> = records.splits_in(ring).iter().map(|it| it.shard).collect();
    widest.retain(|shard| last_offset(shard) >= half && !running.contains(&shard.id));
    let due = (splits_due(records, ring, observed, now) as usize).saturating_sub(running.len());
    widest.into_iter().filter(|shard| may_split(shard)).take(due).collect()
}

/// Returns the number of shards that the nodes lack, once they are here to stay.
fn splits_due(records: &RecordSet, ring: u64, observed: &ObservedState, now: Instant) -> u64 {
    let regions = layout::of(&records.map, ring);
    let is_own = |name: &str| {
        !rings::has_several(&records.map) || regions.iter().any(|it| it.region == name)
    };
    let sizes: Vec<_> = observed.scale.watches.iter().filter(|(name, _)| is_own(name)).collect();
    // A missing node still counts, although another may have taken its slot.
    let has_size = !sizes.is_empty()
        && sizes.iter().all(|(_, it)| it.status.serving == it.status.target)
        && observed.missing_nodes(records, ring, now).next().is_none();
    let is_settled = |(_, since): &(_, Instant)| {
        // Splits that have begun go on until the spares have their shards too.
        let has_grown = observed.outgrown_at.get(&ring) >= Some(since)
            || is_outgrown(records, ring, observed, now);
        has_size || now.duration_since(*since) >= if has_grown { SPLIT_AFTER } else { SPARE_FOR }
    };
    match observed.nodes.as_ref().is_some_and(is_settled) {
        true => goal(records, ring, observed, now).saturating_sub(present(records, ring)),
        false => 0,
    }
}

/// Returns the middle of a shard's arc. Keys are hashed, so it halves even future data.
pub fn middle(shard: &v1::Shard) -> u64 {
    shard.start + last_offset(shard).div_ceil(2)
}

/// Returns the width of a shard's arc, less one.
pub(super) fn last_offset(shard: &v1::Shard) -> u64 {
    shard.end.wrapping_sub(1).wrapping_sub(shard.start)
}

#[cfg(test)]
mod tests {
    use coracle_proto::peer;
    use v1::OperationState;

    use super::*;
    use crate::decide::balancer;
    use crate::obstacle::Obstacle;
    use crate::testing;

    fn cluster(requested: u64, nodes: u64) -> RecordSet {
        let mut records = testing::records((0..=requested).map(testing::shard), nodes);
        records.operations.shards_requested = requested;
        records
    }

    #[test]
    fn a_requested_count_follows_the_nodes_from_16_on() {
        let (observed, now) = (ObservedState::default(), Instant::now());
        let of = |it: &RecordSet| goal(it, 0, &observed, now).max(it.operations.shards_requested);
        for (requested, nodes, shards) in
            [(16, 5, 16), (16, 6, 24), (16, 20, 80), (15, 20, 15), (64, 21, 64), (0, 9, 0)]
        {
            assert_eq!(of(&cluster(requested, nodes)), shards, "{requested} on {nodes} nodes");
        }
        for (requested, nodes, shards) in [(18, 6, 24), (18, 5, 18), (64, 9, 64), (15, 9, 15)] {
            let kept = floor(&cluster(requested, nodes), 0, &observed, now);
            assert_eq!(kept, shards, "{requested} on {nodes} nodes");
        }
        let mut records = cluster(16, 9);
        records.map.nodes[8].state = NodeState::Decommissioned.into();
        assert_eq!(of(&records), 32);
        let mut records = cluster(16, 9);
        records.map.nodes.iter_mut().for_each(|it| it.region = (it.id % 3).to_string());
        let share =
            |at: u32| v1::RegionReplicas { region: at.to_string(), voters: 1, read_replicas: 0 };
        layout::set(&mut records.map, 0, (0..3).map(share).collect());
        assert_eq!(of(&records), 16, "three nodes in each region");
    }

    /// Returns the goal and the floor of a default cluster whose nodes report these cores; 0 stands
    /// for none.
    fn default_bounds(cores: &[u32], change: impl Fn(&mut v1::ShardMap)) -> (u64, u64) {
        let (mut records, now) = (cluster(3, cores.len() as u64), Instant::now());
        records.operations.has_default_shards = true;
        change(&mut records.map);
        let mut observed = ObservedState::default();
        for (node, &cores) in (1..).zip(cores) {
            observed.apply_report(node, &peer::NodeReport { cores, ..Default::default() }, now);
        }
        let goal = goal(&records, 0, &observed, now);
        assert_eq!(for_new_cluster(&records.map), goal);
        (goal, floor(&records, 0, &observed, now))
    }

    #[test]
    fn the_default_follows_the_nodes_and_only_merges_heed_their_cores() {
        for (nodes, goal, floors) in
            [(1, 1, [3, 3, 4]), (3, 1, [3, 6, 12]), (4, 8, [8, 8, 16]), (6, 12, [12, 12, 24])]
        {
            let bounds = [2, 8, 96].map(|cores| default_bounds(&vec![cores; nodes], |_| ()));
            assert_eq!(bounds, floors.map(|floor| (goal, floor)), "{nodes} nodes");
        }
        assert_eq!(default_bounds(&[16, 7, 16], |_| ()), (1, 3), "the smallest node counts");
        assert_eq!(default_bounds(&[8, 0, 8], |_| ()), (1, 6), "one runs release 0.3");
        assert_eq!(default_bounds(&[0; 6], |_| ()), (12, 12));
        assert_eq!(default_bounds(&[2; 5], |map| map.replicas = 5), (1, 10));
        assert_eq!(default_bounds(&[2; 2], |map| map.replicas = 1), (3, 3));
    }

    #[test]
    fn the_default_counts_only_one_region_with_voters() {
        let regions = |map: &mut v1::ShardMap| {
            let names = "bbbaaacdddd".chars().map(String::from);
            map.nodes.iter_mut().zip(names).for_each(|(node, name)| node.region = name);
            let share = |(region, voters): (&str, u32)| v1::RegionReplicas {
                region: region.to_owned(),
                voters,
                read_replicas: 1 - voters,
            };
            layout::set(map, 0, [("a", 1), ("b", 1), ("c", 1), ("d", 0)].map(share).to_vec());
        };
        assert_eq!(default_bounds(&[2, 2, 2, 8, 8, 8, 2, 2, 2, 2, 2], regions), (3, 6));
    }

    #[test]
    fn a_small_count_that_suffices_for_the_nodes_may_be_the_default() {
        let of = |(shards, nodes)| possible_default(&cluster(shards, nodes).map);
        let clusters = [(3, 3), (12, 6), (2, 3), (8, 5), (16, 3)];
        assert_eq!(clusters.map(of), [Some(3), Some(12), Some(2), None, None]);
    }

    #[test]
    fn an_operators_merge_ends_the_default_only_below_three_shards_that_the_nodes_need() {
        for (present, nodes, is_default) in [(3, 4, true), (2, 4, false), (1, 3, true)] {
            let mut records = cluster(present, nodes);
            (records.operations.shards_requested, records.operations.has_default_shards) =
                (4, true);
            note_merge(&mut records, 0);
            let operations = records.operations;
            assert_eq!(
                (operations.shards_requested, operations.has_default_shards),
                (present, is_default)
            );
        }
    }

    #[test]
    fn the_widest_shards_are_halved_together_once_the_nodes_have_settled() {
        let (mut records, start) = (cluster(22, 6), Instant::now());
        records.operations.shards_requested = 16;
        let mut observed = ObservedState { nodes: Some((Vec::new(), start)), ..Default::default() };
        observed.outgrown_at.insert(0, start);
        let shard = |start: u64, end: u64| v1::Shard { start, end, ..Default::default() };
        let (narrow, wide) = (shard(0, 1 << 60), shard(1 << 63, 0));
        let (second, third) = (shard(1 << 60, 7 << 60), shard(1 << 60, 6 << 60));
        let points = |observed: &ObservedState, candidates: &[&v1::Shard], now| -> Vec<u64> {
            to_split(&records, 0, observed, candidates, |_| true, now)
                .into_iter()
                .map(middle)
                .collect()
        };
        let (all, later) = ([&third, &wide, &narrow, &second], start + SPLIT_AFTER);
        assert!(points(&observed, &all, start).is_empty());
        assert_eq!(points(&observed, &all, later), [3 << 62, 1 << 62]);
        assert_eq!(points(&observed, &[&narrow, &wide], later), [3 << 62]);
        let size = observed.scale.watches.entry(String::new()).or_default();
        (size.status.target, size.status.serving) = (6, 6);
        assert_eq!(points(&observed, &all, start).len(), 2, "a size that is set has been reached");
    }

    #[test]
    fn the_balancer_waits_for_due_splits_unless_they_fail() {
        let (records, start) = (cluster(16, 6), Instant::now());
        let observed = ObservedState {
            nodes: Some((Vec::new(), start)),
            outgrown_at: [(0, start)].into(),
            bytes: (0..=16).map(|shard| (shard, 1 << 20)).collect(),
            reported_at: (1..=6).map(|node| (node, start)).collect(),
            ..Default::default()
        };
        let balances = |change: fn(&mut RecordSet, &mut ObservedState)| {
            let (mut records, mut observed) = (records.clone(), observed.clone());
            change(&mut records, &mut observed);
            balancer::schedule(&mut records, &observed, start + SPLIT_AFTER, 1_000_000)
        };
        assert!(!balances(|_, _| ()));
        assert!(balances(|records, _| records.operations.shards_requested = 15));
        assert!(!balances(
            |_, observed| _ = observed.split_refusals.insert(1, Obstacle::other("why"))
        ));
        assert!(balances(|_, observed| {
            observed.split_refusals.extend((1..=16).map(|shard| (shard, Obstacle::other("why"))));
        }));
        assert!(balances(|_, observed| _ = observed.full.insert(1)), "no shard has room to split");
        assert!(balances(|records, _| {
            let (split, state) = (Some(v1::ShardSplit::default()), OperationState::Failed.into());
            records.operations.list.push(v1::ClusterOperation {
                split,
                state,
                ..Default::default()
            });
        }));
    }
}
