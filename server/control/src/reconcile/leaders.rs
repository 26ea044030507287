//! Transfers leadership off draining or full nodes, to their ring's home region, and as operations
//! request.
//!
//! Only a few groups transfer at a time. Without a target, a leader chooses its own successor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{META_SHARD, NodeId};
use coracle_proto::{layout, peer, rings, v1};
use coracle_server_planner::decide::operations;
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::record_set::RecordSet;
use tokio::time::Instant;
use v1::NodeState;

use crate::controller::Controller;

/// Interval between checks for due transfers.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Concurrent transfers. Each makes its group unavailable for one election.
const CONCURRENCY: usize = 4;
/// Concurrent transfers off full nodes, which would soon stop serving writes anyway, and under a
/// layout, where each takes several distant round trips.
const FULL_CONCURRENCY: usize = 32;
/// Minimum interval between transfer requests for one shard.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Attempts per planned transfer.
const ATTEMPTS_MAX: u32 = 5;

/// Recent transfer requests.
#[derive(Debug, Default)]
pub(crate) struct TransferAttempts {
    /// Time of the last request, by shard.
    recent: BTreeMap<u64, Instant>,
    /// Attempts, by shard and target node.
    tries: BTreeMap<(u64, u64), u32>,
    /// Cleared once no leader has to leave its node.
    failures: Failures,
    /// Whether the rings have layouts.
    has_layout: bool,
}

/// Number of failed transfers, by shard and target node.
type Failures = BTreeMap<(u64, u64), u32>;

impl TransferAttempts {
    /// Reduces `wanted` to the next batch: leaders on full disks first, then the least recently
    /// tried, so that transfers that keep timing out do not starve the others.
    fn select_batch(
        &mut self,
        wanted: &mut Vec<(u64, u64, u64)>,
        observed: &ObservedState,
        now: Instant,
    ) {
        let is_recent = |at: &Instant| now.duration_since(*at) < RETRY_AFTER;
        let mut shards = BTreeSet::new();
        wanted.retain(|(shard, _, _)| {
            shards.insert(*shard) && !self.recent.get(shard).is_some_and(is_recent)
        });
        self.recent.retain(|shard, at| shards.contains(shard) || is_recent(at));
        wanted.sort_by_key(|(shard, from, _)| {
            (!observed.full.contains(from), self.recent.get(shard).copied())
        });
        let count = if self.has_layout { FULL_CONCURRENCY } else { concurrency(wanted, observed) };
        wanted.truncate(count);
    }
}

impl Controller {
    /// Transfers leaderships until the term ends.
    pub(crate) async fn reconcile_leaders(&self) {
        let mut attempts = TransferAttempts::default();
        while self.next_round(CHECK_INTERVAL).await {
            if let Ok(records) = self.records.load_shared().await {
                self.transfer_round(&records, &mut attempts).await;
            }
        }
    }

    /// Requests one round of transfers: off unfit nodes, and those of operations.
    async fn transfer_round(&self, records: &RecordSet, attempts: &mut TransferAttempts) {
        let now = Instant::now();
        let (wanted, done, open) = {
            let observed = self.observed.lock();
            let mut wanted = evictions(records, &observed, &attempts.failures);
            attempts.has_layout = !records.map.rings.is_empty();
            if wanted.is_empty() {
                attempts.failures.clear();
            }
            let transfers = operations::due_transfers(records);
            let leader = |due: &v1::PlannedTransfer| observed.leaders.get(&due.shard).copied();
            let (done, open): (Vec<_>, Vec<_>) =
                transfers.into_iter().partition(|due| leader(due) == Some(due.to_node));
            // The leader may have changed since the plan.
            let from = |due: &v1::PlannedTransfer| leader(due).unwrap_or(due.from_node);
            wanted.extend(open.iter().map(|due| (due.shard, from(due), due.to_node)));
            attempts.select_batch(&mut wanted, &observed, now);
            (wanted, done, open)
        };
        let requests = wanted.iter().map(|(shard, from, to_node)| {
            let transfer = peer::HandOver { shard: *shard, to_node: *to_node };
            let sent = self.nodes.send_transfer(NodeId(*from), transfer);
            async move {
                let why = sent.await.err()?;
                tracing::info!(shard, from, why, "leadership transfer failed");
                Some((*shard, *to_node))
            }
        });
        for failed in futures_util::future::join_all(requests).await.into_iter().flatten() {
            *attempts.failures.entry(failed).or_default() += 1;
        }
        attempts.recent.extend(wanted.iter().map(|(shard, _, _)| (*shard, now)));
        let mut finished = done;
        for due in open {
            let tries = attempts.tries.entry((due.shard, due.to_node)).or_default();
            *tries += u32::from(wanted.iter().any(|(shard, _, _)| *shard == due.shard));
            // Give up; a later plan may propose the transfer again.
            if *tries > ATTEMPTS_MAX {
                finished.push(due);
            }
        }
        attempts.tries.retain(|(shard, to), _| {
            finished.iter().all(|due| (due.shard, due.to_node) != (*shard, *to))
        });
        let shards = wanted.iter().map(|(shard, _, _)| *shard);
        self.observed.lock().to_recheck.extend(shards);
        if finished.is_empty() {
            return;
        }
        let recorded =
            self.records.change_all(|records| Ok(operations::forget_transfers(records, &finished)));
        let recorded = recorded.await;
        self.note_round("record leadership transfers", &recorded);
        if let Err(error) = recorded {
            tracing::info!(%error, "transfers could not be recorded");
        }
    }
}

/// Returns how many of these transfers to request now.
fn concurrency(wanted: &[(u64, u64, u64)], observed: &ObservedState) -> usize {
    let full = wanted.iter().take_while(|(_, from, _)| observed.full.contains(from)).count();
    full.clamp(CONCURRENCY, FULL_CONCURRENCY)
}

/// Ranks how unfit a node is to lead; 0 is fit. A full disk is worse than draining, because a
/// leader must store every write.
fn unfitness(node: &v1::Node, observed: &ObservedState) -> u8 {
    let is_draining = matches!(node.state(), NodeState::Draining | NodeState::Decommissioning);
    2 * u8::from(observed.full.contains(&node.id)) + u8::from(is_draining)
}

/// Returns (shard, from, to) for leaders that have a reachable voter that is fitter, or as fit,
/// steady and in an earlier region of the layout. Other transfers would only cost elections.
fn evictions(
    records: &RecordSet,
    observed: &ObservedState,
    failures: &Failures,
) -> Vec<(u64, u64, u64)> {
    let of_ring = |ring: u64| evictions_in(records, ring, observed, failures);
    let mut wanted: Vec<(u64, u64, u64)> = rings::ids(&records.map).flat_map(of_ring).collect();
    wanted.sort_by_key(|(shard, from, _)| (*shard == META_SHARD.0, !observed.full.contains(from)));
    wanted
}

fn evictions_in(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    failures: &Failures,
) -> Vec<(u64, u64, u64)> {
    let nodes = records.map.nodes.iter();
    let unfitness_of: BTreeMap<u64, u8> =
        nodes.map(|node| (node.id, unfitness(node, observed))).collect();
    let unfitness_of = |node: u64| unfitness_of.get(&node).copied().unwrap_or(0);
    let (regions, now) = (layout::of(&records.map, ring), Instant::now());
    let nodes = records.map.nodes.iter();
    let distances: BTreeMap<u64, usize> =
        nodes.map(|node| (node.id, layout::rank(regions, &node.region))).collect();
    let distance = |node: u64| distances.get(&node).copied().unwrap_or(0);
    // How a node ranks as a target. One that has just returned counts as the most distant.
    let standing = |node: u64| match observed.is_steady(node, now) {
        true => (unfitness_of(node), distance(node)),
        false => (unfitness_of(node), regions.len()),
    };
    // The usual case, which must not visit every shard five times a second.
    if records.nodes_of(ring).all(|node| unfitness_of(node.id) == 0 && distance(node.id) == 0) {
        return Vec::new();
    }
    let mut led: BTreeMap<u64, usize> = BTreeMap::new();
    observed.leaders.values().for_each(|leader| *led.entry(*leader).or_default() += 1);
    let merges = records.operations.active().filter_map(|operation| operation.merge.as_ref());
    let absorbing: BTreeSet<u64> =
        merges.filter(|it| it.step() == v1::MergeStep::Absorb).map(|it| it.left).collect();
    let mut wanted: Vec<(u64, u64, u64)> = Vec::new();
    for shard in records.groups_of(ring) {
        let leader = observed.leaders.get(&shard.id).copied();
        let Some(leader) = leader.filter(|leader| {
            (unfitness_of(*leader) > 0 || distance(*leader) > 0)
                && !observed.unreachable.contains_key(leader)
        }) else {
            continue;
        };
        // A leader hands over in order to be replaced, or because it cannot absorb a neighbour.
        // Being nearer to the home must not win it the leadership back.
        let must_stay_away = |id: u64| {
            absorbing.contains(&shard.id)
                || shard.replicas.iter().any(|r| r.joining && r.replaces == id)
        };
        let may_lead = |r: &&v1::Replica| {
            let is_fitter = unfitness_of(r.node) < unfitness_of(leader);
            r.role() == v1::ReplicaRole::Voter && !r.goes && (is_fitter || !must_stay_away(r.id))
        };
        let voters = shard.replicas.iter().filter(may_lead);
        let others = voters.map(|voter| voter.node).filter(|node| {
            standing(*node) < (unfitness_of(leader), distance(leader))
                && !observed.unreachable.contains_key(node)
        });
        let led_by = |node: u64| led.get(&node).copied().unwrap_or(0);
        // A node that refuses to lead (wrong clock, lagging) leads the fewest shards, and would
        // otherwise be chosen every time. Failures rank first: every candidate is fitter than the
        // leader.
        let failed = |node: u64| failures.get(&(shard.id, node)).copied().unwrap_or(0);
        let rank = |node: &u64| (failed(*node), standing(*node), led_by(*node), *node);
        if let Some(to) = others.min_by_key(rank) {
            *led.entry(to).or_default() += 1;
            wanted.push((shard.id, leader, to));
        }
    }
    // The meta group goes last, because its leader runs this loop. It waits for no other ring.
    if wanted.len() > 1 {
        wanted.retain(|(shard, _, _)| *shard != META_SHARD.0);
    }
    wanted
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_server_planner::testing;

    use super::*;

    /// The meta group and two shards on n1 to n3; n1 leads all.
    fn world() -> (RecordSet, ObservedState) {
        let records = testing::records((0..3).map(testing::shard), 3);
        let leaders = (0..3).map(|shard| (shard, 1)).collect();
        (records, ObservedState { leaders, ..ObservedState::default() })
    }

    fn first_attempts(records: &RecordSet, observed: &ObservedState) -> Vec<(u64, u64, u64)> {
        evictions(records, observed, &Failures::new())
    }

    #[test]
    fn drain_tries_another_voter_after_a_failed_transfer() {
        let (mut records, mut observed) = world();
        records.map.nodes[0].state = NodeState::Draining.into();
        observed.leaders.extend([(0, 3), (2, 3)]);
        assert_eq!(first_attempts(&records, &observed), [(1, 1, 2)]);
        assert_eq!(evictions(&records, &observed, &Failures::from([((1, 2), 1)])), [(1, 1, 3)]);
    }

    #[test]
    fn full_leader_tries_a_draining_voter_after_a_failed_transfer() {
        let (mut records, mut observed) = world();
        observed.full.insert(1);
        records.map.nodes[2].state = NodeState::Draining.into();
        observed.leaders.extend([(0, 2), (2, 2)]);
        assert_eq!(first_attempts(&records, &observed), [(1, 1, 2)]);
        assert_eq!(evictions(&records, &observed, &Failures::from([((1, 2), 1)])), [(1, 1, 3)]);
    }

    #[test]
    fn drained_node_transfers_the_meta_group_last() {
        let (mut records, mut observed) = world();
        assert_eq!(first_attempts(&records, &observed), []);
        records.map.nodes[0].state = NodeState::Draining.into();
        assert_eq!(
            first_attempts(&records, &observed),
            [(1, 1, 3), (2, 1, 2)],
            "n2 is reserved for the meta group"
        );
        observed.leaders.extend([(1, 2), (2, 3)]);
        assert_eq!(first_attempts(&records, &observed), [(0, 1, 2)]);
    }

    #[test]
    fn full_node_transfers_to_a_node_with_space() {
        let (records, mut observed) = world();
        observed.full.extend([1, 2]);
        assert_eq!(first_attempts(&records, &observed), [(1, 1, 3), (2, 1, 3)]);
        observed.full.insert(3);
        assert_eq!(first_attempts(&records, &observed), [], "all nodes are full");
    }

    #[test]
    fn leaders_on_full_disks_go_first_and_many_at_a_time() {
        let mut records = testing::records((0..80).map(testing::shard), 3);
        records.map.nodes[1].state = NodeState::Draining.into();
        let leaders = (0..80).map(|shard| (shard, if shard < 40 { 2 } else { 1 })).collect();
        let observed = ObservedState { leaders, full: [1].into(), ..ObservedState::default() };
        let wanted = first_attempts(&records, &observed);
        assert!(wanted[..40].iter().all(|(_, from, _)| *from == 1) && wanted.len() == 79);
        assert_eq!(
            (concurrency(&wanted, &observed), concurrency(&wanted[40..], &observed)),
            (32, 4)
        );
    }

    #[test]
    fn transfers_that_time_out_do_not_starve_the_others() {
        let (mut attempts, mut now) = (TransferAttempts::default(), Instant::now());
        for expected in [[1, 2, 3, 4], [5, 6, 7, 8], [9, 10, 1, 2]] {
            let mut wanted: Vec<(u64, u64, u64)> = (1..=10).map(|shard| (shard, 1, 2)).collect();
            attempts.select_batch(&mut wanted, &ObservedState::default(), now);
            let batch: Vec<u64> = wanted.iter().map(|(shard, _, _)| *shard).collect();
            assert_eq!(batch, expected);
            attempts.recent.extend(batch.into_iter().map(|shard| (shard, now)));
            now += 5 * RETRY_AFTER;
        }
    }

    #[test]
    fn draining_leader_is_preferred_to_a_full_one() {
        let (mut records, mut observed) = world();
        observed.full.insert(1);
        records.map.nodes[1].state = NodeState::Draining.into();
        observed.unreachable.insert(3, Instant::now());
        assert_eq!(first_attempts(&records, &observed), [(1, 1, 2), (2, 1, 2)]);
        observed.leaders.extend((0..3).map(|shard| (shard, 2)));
        assert_eq!(first_attempts(&records, &observed), []);
    }

    #[tokio::test(start_paused = true)]
    async fn leaders_go_to_the_first_region_that_has_been_steady_for_30_seconds() {
        let (mut records, mut observed) = world();
        let names = ["c", "b", "a"].map(str::to_owned);
        records.map.nodes.iter_mut().zip(&names).for_each(|(it, name)| it.region.clone_from(name));
        assert_eq!(first_attempts(&records, &observed), [], "no layout");
        let regions = names.into_iter().rev().collect();
        let options = v1::LayoutOptions { regions, voters: 3, ..Default::default() };
        layout::set(&mut records.map, rings::DEFAULT, layout::resolve(&[], &options).unwrap());
        observed.missed_at.insert(3, Instant::now());
        assert_eq!(first_attempts(&records, &observed), [(1, 1, 2), (2, 1, 2)]);
        observed.leaders.extend((0..3).map(|shard| (shard, 2)));
        tokio::time::sleep(Duration::from_secs(29)).await;
        assert_eq!(first_attempts(&records, &observed), []);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(first_attempts(&records, &observed), [(1, 2, 3), (2, 2, 3)]);
        records.map.nodes[2].state = NodeState::Draining.into();
        assert_eq!(first_attempts(&records, &observed), [], "the home is draining");
    }

    #[test]
    fn leaders_do_not_return_home_against_a_move_or_a_merge() {
        let mut records = testing::records((0..3).map(testing::shard), 4);
        let names = ["a", "b", "c", "a"].map(str::to_owned);
        records.map.nodes.iter_mut().zip(&names).for_each(|(it, name)| it.region.clone_from(name));
        let options =
            v1::LayoutOptions { regions: names[..3].to_vec(), voters: 3, ..Default::default() };
        layout::set(&mut records.map, rings::DEFAULT, layout::resolve(&[], &options).unwrap());
        let leaders = [(0, 1), (1, 2), (2, 1)].into();
        let observed = ObservedState { leaders, ..ObservedState::default() };
        assert_eq!(first_attempts(&records, &observed), [(1, 2, 1)]);
        let mut merging = records.clone();
        let step = v1::MergeStep::Absorb.into();
        merging.operations.list.push(v1::ClusterOperation {
            state: v1::OperationState::Running.into(),
            merge: Some(v1::ShardMerge { left: 1, right: 2, step, ..Default::default() }),
            ..Default::default()
        });
        assert_eq!(first_attempts(&merging, &observed), []);
        records.map.shards[1].replicas.push(v1::Replica {
            id: 14,
            node: 4,
            role: v1::ReplicaRole::Learner.into(),
            joining: true,
            becomes_voter: true,
            replaces: 11,
            goes: false,
        });
        assert_eq!(first_attempts(&records, &observed), []);
    }

    #[test]
    fn each_ring_has_its_own_home() {
        let (mut records, us) = testing::two_rings();
        let first_voter = |shard: &v1::Shard| (shard.id, shard.replicas[0].node);
        let leaders = records.map.shards.iter().map(first_voter).collect();
        let observed = ObservedState { leaders, ..ObservedState::default() };
        assert_eq!(first_attempts(&records, &observed), []);
        records.map.nodes[5].region = "sfo".to_owned();
        layout::set(&mut records.map, us, vec![testing::share("sfo", 1), testing::share("iad", 2)]);
        assert_eq!(first_attempts(&records, &observed), [(us, 5, 6), (us + 1, 5, 6)]);
    }

    #[test]
    fn no_transfer_to_unfit_or_unreachable_nodes() {
        let (mut records, mut observed) = world();
        records.map.nodes[0].state = NodeState::Draining.into();
        observed.unreachable.insert(2, Instant::now());
        assert_eq!(first_attempts(&records, &observed), [(1, 1, 3), (2, 1, 3)]);
        records.map.nodes[2].state = NodeState::Decommissioning.into();
        assert_eq!(first_attempts(&records, &observed), [], "no fitter voter");
    }
}
