//! Tracks node latencies and orders a shard's replicas for reads that any of them may serve.
//!
//! Replicas sort by recent failure, then region, zone and latency. Similar latencies count as
//! equal; among equals, followers take turns ahead of the leader, which is busy with writes.
//! Occasionally a replica without a recent sample goes first, so that its recovery is noticed.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::limits::NODES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::topology::{NodeId, ShardId};

/// Latencies count as equal within this margin, or within half of the lowest. Momentary load causes
/// larger differences.
const EQUAL_WITHIN: Duration = Duration::from_micros(500);

/// Time constant of the latency moving average.
const DECAY: Duration = Duration::from_secs(1);

/// Minimum weight of a new sample, however soon it follows the last.
const WEIGHT_MIN: f64 = 0.05;

/// Age of the last sample at which a replica becomes eligible for exploration.
const UNMEASURED_AFTER: Duration = Duration::from_secs(1);

/// Fraction of reads that explore such a replica.
const EXPLORE_RATE: f64 = 1.0 / 16.0;

/// How long a failed or stale replica sorts last. Several times a replica's catch-up wait, so that
/// few reads wait on a lagging one.
const PENALTY: Duration = Duration::from_secs(1);

/// Maximum stored penalties. Further ones are dropped, so their replicas are retried sooner.
const PENALTIES_MAX: usize = 1_024;

/// Latencies and penalties of the nodes.
#[derive(Debug, Default)]
pub(crate) struct ReplicaSelector {
    state: Mutex<SelectorState>,
}

#[derive(Debug, Default)]
struct SelectorState {
    latencies: BTreeMap<NodeId, Latency>,
    penalties: BTreeMap<(ShardId, NodeId), Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Latency {
    seconds: f64,
    /// Only the first sample exists. It is ignored because it may include connecting.
    is_first: bool,
    measured_at: Instant,
}

/// A replica that may answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadableReplica {
    pub(crate) node: NodeId,
    /// Whether it is in the client's zone. True if the client has none.
    pub(crate) is_in_zone: bool,
    /// Whether it is in the client's region. True if the client has none.
    pub(crate) is_in_region: bool,
    pub(crate) is_leader: bool,
}

/// A replica with its latency and penalty.
#[derive(Clone, Copy, Debug)]
struct ScoredReplica {
    replica: ReadableReplica,
    latency: Option<Duration>,
    is_unmeasured: bool,
    is_penalized: bool,
}

impl ReplicaSelector {
    /// Records a node's latency, or a lower bound if the request was abandoned.
    pub(crate) fn record(&self, node: NodeId, elapsed: Duration, now: Instant) {
        let mut state = self.state.lock();
        if state.latencies.len() >= NODES_MAX && !state.latencies.contains_key(&node) {
            return;
        }
        let sample = elapsed.as_secs_f64();
        let Some(latency) = state.latencies.get_mut(&node) else {
            let first = Latency { seconds: sample, is_first: true, measured_at: now };
            state.latencies.insert(node, first);
            return;
        };
        if std::mem::take(&mut latency.is_first) {
            latency.seconds = sample;
        }
        let age = now.saturating_duration_since(latency.measured_at);
        let decays = age.as_secs_f64() / DECAY.as_secs_f64();
        // The weight never exceeds `decays`, so a busy client needs no exponential.
        let weight = if decays > WEIGHT_MIN { 1.0 - (-decays).exp() } else { WEIGHT_MIN };
        latency.seconds += (sample - latency.seconds) * weight.max(WEIGHT_MIN);
        latency.measured_at = now;
    }

    /// Penalizes a node that failed to serve the shard.
    pub(crate) fn penalize(&self, shard: ShardId, node: NodeId, now: Instant) {
        let mut state = self.state.lock();
        state.penalties.retain(|_, until| *until > now);
        if state.penalties.len() < PENALTIES_MAX {
            state.penalties.insert((shard, node), now + PENALTY);
        }
    }

    /// Returns the replicas in the order to try them. `rotation` rotates among equals; `random`,
    /// uniform in `[0, 1)`, decides whether to explore.
    pub(crate) fn order(
        &self,
        shard: ShardId,
        replicas: &[ReadableReplica],
        rotation: usize,
        random: f64,
        now: Instant,
    ) -> Vec<NodeId> {
        let state = self.state.lock();
        let scored = |replica: &ReadableReplica| {
            let latency = state.latencies.get(&replica.node).filter(|scored| !scored.is_first);
            let age = latency.map(|scored| now.saturating_duration_since(scored.measured_at));
            let until = state.penalties.get(&(shard, replica.node));
            ScoredReplica {
                replica: *replica,
                latency: latency.map(|scored| Duration::from_secs_f64(scored.seconds.max(0.0))),
                is_unmeasured: age.is_none_or(|age| age >= UNMEASURED_AFTER),
                is_penalized: until.is_some_and(|until| *until > now),
            }
        };
        let mut candidates: Vec<ScoredReplica> = replicas.iter().map(scored).collect();
        drop(state);
        let count = candidates.len().max(1);
        candidates.rotate_left(rotation % count);
        sort_replicas(candidates, random)
    }
}

/// Sorts replicas as the module documentation describes.
fn sort_replicas(candidates: Vec<ScoredReplica>, random: f64) -> Vec<NodeId> {
    let group = |scored: &ScoredReplica| {
        (scored.is_penalized, !scored.replica.is_in_region, !scored.replica.is_in_zone)
    };
    let Some(best_group) = candidates.iter().map(group).min() else { return Vec::new() };
    // Replicas close to the best of their group rank equally, as do unmeasured ones.
    let best = |wanted| {
        let same = candidates.iter().filter(|scored| group(scored) == wanted);
        same.filter_map(|scored| scored.latency).min().unwrap_or_default()
    };
    let rank = |scored: &ScoredReplica| {
        let best = best(group(scored));
        let equal_max = best + (best / 2).max(EQUAL_WITHIN);
        let slow_latency =
            scored.latency.filter(|latency| *latency > equal_max).unwrap_or_default();
        (group(scored), slow_latency, scored.replica.is_leader)
    };
    let ranks: Vec<_> = candidates.iter().map(rank).collect();
    let can_explore = |scored: &ScoredReplica| group(scored) == best_group && scored.is_unmeasured;
    let mut indexes: Vec<usize> = (0..candidates.len()).collect();
    indexes.sort_by_key(|index| ranks[*index]);
    // Explore the last one; the others are more likely to get a turn anyway.
    if random < EXPLORE_RATE
        && let Some(at) = indexes.iter().rposition(|index| can_explore(&candidates[*index]))
    {
        let index = indexes.remove(at);
        indexes.insert(0, index);
    }
    indexes.into_iter().map(|index| candidates[index].replica.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);
    const MS: Duration = Duration::from_millis(1);
    const NO_EXPLORE: f64 = 0.9;

    fn replica(node: u64, is_in_zone: bool, is_leader: bool) -> ReadableReplica {
        ReadableReplica { node: NodeId(node), is_in_zone, is_in_region: true, is_leader }
    }

    fn three() -> [ReadableReplica; 3] {
        [replica(1, true, true), replica(2, true, false), replica(3, true, false)]
    }

    fn order(
        selector: &ReplicaSelector,
        replicas: &[ReadableReplica],
        rotation: usize,
        now: Instant,
    ) -> Vec<u64> {
        let order = selector.order(SHARD, replicas, rotation, NO_EXPLORE, now);
        order.into_iter().map(|node| node.0).collect()
    }

    fn measure(selector: &ReplicaSelector, node: NodeId, elapsed: Duration, now: Instant) {
        // The first sample is ignored.
        selector.record(node, elapsed, now);
        selector.record(node, elapsed, now);
    }

    #[test]
    fn among_equals_the_followers_take_turns_and_the_leader_is_last() {
        let (selector, now) = (ReplicaSelector::default(), Instant::now());
        assert_eq!(order(&selector, &three(), 0, now), [2, 3, 1]);
        assert_eq!(order(&selector, &three(), 1, now), [2, 3, 1]);
        assert_eq!(order(&selector, &three(), 2, now), [3, 2, 1]);
        measure(&selector, NodeId(1), 10 * MS, now);
        measure(&selector, NodeId(2), 14 * MS, now);
        measure(&selector, NodeId(3), 12 * MS, now);
        assert_eq!(order(&selector, &three(), 2, now), [3, 2, 1], "similar latencies are equal");
    }

    #[test]
    fn sorts_by_zone_then_latency() {
        let (selector, now) = (ReplicaSelector::default(), Instant::now());
        let replicas = [replica(1, true, true), replica(2, false, false), replica(3, false, false)];
        measure(&selector, NodeId(1), 50 * MS, now);
        measure(&selector, NodeId(2), 9 * MS, now);
        measure(&selector, NodeId(3), 2 * MS, now);
        assert_eq!(order(&selector, &replicas, 0, now), [1, 3, 2], "even if it leads");
        assert_eq!(order(&selector, &three(), 0, now), [3, 2, 1]);
        measure(&selector, NodeId(1), MS, now + 10 * DECAY);
        measure(&selector, NodeId(3), 9 * MS, now + 10 * DECAY);
        assert_eq!(order(&selector, &three(), 0, now)[0], 1, "a leader that is much nearer");
    }

    #[test]
    fn another_region_is_asked_last_and_never_explored() {
        let (selector, now) = (ReplicaSelector::default(), Instant::now());
        let abroad = ReadableReplica { is_in_region: false, ..replica(3, false, false) };
        let replicas = [abroad, replica(2, false, true), replica(1, true, false)];
        assert_eq!(selector.order(SHARD, &replicas, 0, 0.0, now), [1, 2, 3].map(NodeId));
    }

    #[test]
    fn failed_replica_sorts_last_until_its_penalty_ends() {
        let (selector, now) = (ReplicaSelector::default(), Instant::now());
        selector.penalize(SHARD, NodeId(2), now);
        assert_eq!(order(&selector, &three(), 0, now), [3, 1, 2]);
        let other = selector.order(ShardId(2), &three(), 0, NO_EXPLORE, now);
        assert_eq!(other[0], NodeId(2), "penalties are per shard");
        assert_eq!(order(&selector, &three(), 0, now + PENALTY), [2, 3, 1]);
    }

    #[test]
    fn unmeasured_replica_is_explored() {
        let (selector, now) = (ReplicaSelector::default(), Instant::now());
        measure(&selector, NodeId(1), MS, now);
        measure(&selector, NodeId(2), MS, now);
        measure(&selector, NodeId(3), 80 * MS, now);
        let first = |random, now| selector.order(SHARD, &three(), 0, random, now)[0];
        assert_eq!(first(0.0, now), NodeId(2), "all were measured");
        let later = now + UNMEASURED_AFTER;
        measure(&selector, NodeId(1), MS, later);
        measure(&selector, NodeId(2), MS, later);
        assert_eq!(first(NO_EXPLORE, later), NodeId(2));
        assert_eq!(first(0.0, later), NodeId(3));
        for _ in 0..3 {
            measure(&selector, NodeId(3), MS, later + 10 * DECAY);
        }
        assert_eq!(order(&selector, &three(), 2, later), [3, 2, 1], "fast again");
    }
}
