//! Tests the choice of shards for automatic merges.

use coracle_proto::peer;

use super::*;
use crate::operations_record::Operations;
use crate::testing;

const SHARDS: u64 = 5;

/// Builds five small, idle shards on one node, with a requested count of four.
fn world() -> (RecordSet, ObservedState, Instant) {
    let part = 1_u64 << 61;
    let shard = |id: u64| v1::Shard {
        id,
        start: id.saturating_sub(1) * part,
        end: if id == 0 || id == SHARDS { 0 } else { id * part },
        ..Default::default()
    };
    let node = v1::Node { id: 1, state: v1::NodeState::Active.into(), ..Default::default() };
    let map = v1::ShardMap {
        shards: (0..=SHARDS).map(shard).collect(),
        nodes: vec![node],
        ..Default::default()
    };
    let start = Instant::now();
    let observed = ObservedState {
        bytes: (0..=SHARDS).map(|shard| (shard, shard << 20)).collect(),
        loads: (0..=SHARDS).map(|shard| ((shard, 1), 10)).collect(),
        reported_at: [(1, start)].into(),
        nodes: Some((vec![1], start)),
        ..ObservedState::default()
    };
    let operations = Operations { shards_requested: SHARDS - 1, ..Operations::default() };
    let (leaving, ids) = (Vec::new(), peer::IdCounters::default());
    let records = RecordSet { map, ids, leaving, operations, version: 1 };
    (records, observed, start + Duration::from_secs(60))
}

/// Polls once a minute. Returns the first choice and its minute.
fn first_choice(
    merges: &mut AutoMerge,
    (records, observed): (&RecordSet, &ObservedState),
    from: Instant,
    minutes: u64,
) -> Option<(u64, Pair)> {
    (0..minutes).find_map(|minute| {
        let at = from + Duration::from_secs(60 * minute);
        let next = merges.next(records, observed, (at, 60_000 * minute));
        next.map(|pair| (minute, pair))
    })
}

#[test]
fn the_smallest_neighbours_are_merged_when_they_were_idle_for_an_hour() {
    let (mut records, mut observed, now) = world();
    let replica = v1::Replica { id: 9, node: 1, ..Default::default() };
    records.map.shards.iter_mut().for_each(|shard| shard.replicas.push(replica));
    observed.full.insert(1);
    let none = first_choice(&mut AutoMerge::default(), (&records, &observed), now, 600);
    assert_eq!(none, None, "no space to copy a shard");
    observed.full.clear();
    let mut merges = AutoMerge::default();
    assert_eq!(first_choice(&mut merges, (&records, &observed), now, 600), Some((60, (1, 2))));
    let later = now + Duration::from_secs(61 * 60);
    observed.loads.insert((1, 1), 600);
    assert_eq!(first_choice(&mut merges, (&records, &observed), later, 2), Some((0, (2, 3))));
    observed.loads.insert((1, 1), 10);
    let once_more = later + Duration::from_secs(120);
    for shard in 3..=SHARDS {
        observed.bytes.insert(shard, 1 << 30);
    }
    let next = first_choice(&mut merges, (&records, &observed), once_more, 600);
    assert_eq!(next, Some((60, (1, 2))), "the pair must stay idle");
}

#[test]
fn no_merge_if_large_busy_requested_or_disabled() {
    let choice = |change: &dyn Fn(&mut RecordSet, &mut ObservedState)| {
        let (mut records, mut observed, now) = world();
        change(&mut records, &mut observed);
        first_choice(&mut AutoMerge::default(), (&records, &observed), now, 600)
            .map(|(_, pair)| pair)
    };
    assert_eq!(choice(&|_, _| ()), Some((1, 2)));
    assert_eq!(choice(&|records, _| records.operations.shards_requested = SHARDS), None);
    assert_eq!(choice(&|records, _| records.operations.shards_requested = 0), None, "unknown");
    assert_eq!(choice(&|records, _| records.operations.balancing_off = true), None);
    assert_eq!(choice(&|records, _| records.operations.split_bytes = 4 << 20), None);
    assert_eq!(choice(&|records, _| records.operations.split_load = 40), None);
    let large = |_: &mut RecordSet, observed: &mut ObservedState| {
        observed.bytes.values_mut().for_each(|bytes| *bytes += MERGE_BYTES_MAX / 2);
    };
    assert_eq!(choice(&large), None, "above the merge size limit");
    let unknown = |_: &mut RecordSet, observed: &mut ObservedState| {
        observed.bytes.remove(&2);
    };
    assert_eq!(choice(&unknown), None, "not before every size is known");
    let busy = |records: &mut RecordSet, _: &mut ObservedState| {
        let state = v1::OperationState::Running.into();
        records.operations.list.push(v1::ClusterOperation { state, ..Default::default() });
    };
    assert_eq!(choice(&busy), None, "one operation at a time");
}

#[test]
fn shards_that_were_split_for_nodes_merge_when_these_have_left() {
    let (mut records, mut observed, now) = world();
    let end = |id: u64| if id == 24 { 0 } else { id << 59 };
    let shard = |id: u64| v1::Shard {
        id,
        start: end(id.saturating_sub(1)),
        end: end(id),
        ..Default::default()
    };
    let node = |id| v1::Node { id, state: v1::NodeState::Active.into(), ..Default::default() };
    records.map.shards = (0..=24).map(shard).collect();
    records.map.nodes = (1..=6).map(node).collect();
    records.operations.shards_requested = 16;
    observed.bytes = (0..=24).map(|shard| (shard, shard << 10)).collect();
    observed.reported_at = (1..=6).map(|node| (node, now)).collect();
    let choice = |records: &RecordSet| {
        first_choice(&mut AutoMerge::default(), (records, &observed), now, 600)
    };
    assert_eq!(choice(&records), None, "six nodes need them all");
    for node in &mut records.map.nodes[3..] {
        node.set_state(v1::NodeState::Decommissioned);
    }
    assert_eq!(choice(&records), Some((60, (1, 2))));
}

#[test]
fn idle_shards_that_release_0_5_made_for_cores_stay() {
    let merges = |shards: u64, shards_requested, cores| {
        let end = |id: u64| (id % shards) << 60;
        let shard = |id: u64| v1::Shard {
            start: end(id.saturating_sub(1)),
            end: end(id),
            ..testing::shard(id)
        };
        let (mut records, start) = (testing::records((0..=shards).map(shard), 3), Instant::now());
        records.operations =
            Operations { shards_requested, has_default_shards: true, ..Operations::default() };
        let observed = ObservedState {
            bytes: (0..=shards).map(|shard| (shard, 0)).collect(),
            cores: (1..=3).map(|node| (node, cores)).collect(),
            reported_at: (1..=3).map(|node| (node, start)).collect(),
            nodes: Some((vec![1, 2, 3], start)),
            ..ObservedState::default()
        };
        first_choice(&mut AutoMerge::default(), (&records, &observed), start, 600).is_some()
    };
    assert!(!merges(12, 12, 16), "formed on these nodes");
    assert!(!merges(12, 4, 16), "grown from one of them");
    assert!(!merges(12, 3, 16), "moved from small machines");
    assert!(merges(13, 3, 16), "one was split for its load");
    assert!(merges(12, 3, 2), "shrunk from six small nodes");
    assert!(!merges(3, 3, 2), "formed by release 0.6");
    assert!(merges(3, 1, 16) && merges(2, 1, 16), "began with one shard, and split for a spike");
}

#[test]
fn a_shard_that_applies_imports_is_not_idle() {
    let (records, mut observed, now) = world();
    let replicas = vec![peer::BusyReplica { shard: 1, applying_permille: 200 }];
    observed.work.insert(1, peer::NodeWork { replicas, ..Default::default() });
    let choice = first_choice(&mut AutoMerge::default(), (&records, &observed), now, 600);
    assert_eq!(choice, Some((60, (2, 3))));
}

#[test]
fn default_shards_merge_the_narrowest_pair_first() {
    let (mut records, mut observed, now) = world();
    // The last shard has half of the ring.
    observed.bytes.insert(SHARDS, 0);
    observed.bytes.insert(1, 9 << 20);
    let choice = |records: &RecordSet| {
        first_choice(&mut AutoMerge::default(), (records, &observed), now, 600)
    };
    assert_eq!(choice(&records), Some((60, (4, 5))));
    records.operations.has_default_shards = true;
    assert_eq!(choice(&records), Some((60, (2, 3))));
}

#[test]
fn refused_merge_backs_off() {
    let (records, observed, now) = world();
    let mut merges = AutoMerge::default();
    assert_eq!(first_choice(&mut merges, (&records, &observed), now, 61), Some((60, (1, 2))));
    let then = now + Duration::from_secs(60 * 60);
    merges.refused((1, 2), then);
    let next = then + Duration::from_secs(60);
    assert_eq!(first_choice(&mut merges, (&records, &observed), next, 1), Some((0, (2, 3))));
    let hour = then + Duration::from_secs(3_600);
    assert_eq!(first_choice(&mut merges, (&records, &observed), hour, 1), Some((0, (1, 2))));
}

#[test]
fn merge_backoff_grows_across_controllers() {
    const HOUR_MS: u64 = 3_600_000;
    for state in [v1::OperationState::Failed, v1::OperationState::Cancelled] {
        let (mut records, observed, start) = world();
        let mut now_ms = 1_000_000;
        // A new controller that has seen all shards idle for an hour.
        let next = |records: &RecordSet, now_ms: u64| {
            let mut merges = AutoMerge::default();
            merges.next(records, &observed, (start, now_ms));
            merges.next(records, &observed, (start + IDLE_FOR, now_ms))
        };
        for wait in [1, 2, 4, 8, 16, 24, 24].map(|hours| hours * HOUR_MS) {
            assert_eq!(next(&records, now_ms), Some((1, 2)));
            begin(&mut records, (1, 2), now_ms).expect("no conflict");
            assert_eq!(next(&records, now_ms), None, "a merge is running");
            let operation = records.operations.list.last_mut().expect("merge started");
            (operation.state, operation.ended_ms) = (state.into(), now_ms);
            assert_eq!(
                next(&records, now_ms + wait - 1),
                Some((2, 3)),
                "other pairs are unaffected"
            );
            assert!(begin(&mut records.clone(), (1, 2), now_ms + wait - 1).is_err());
            now_ms += wait;
        }
        // An operator's merge does not affect the backoff.
        records
            .operations
            .list
            .last_mut()
            .expect("operation exists")
            .merge
            .as_mut()
            .expect("a merge")
            .automatic = false;
        records.operations.list.drain(..6);
        assert_eq!(check_backoff(&records.operations, (1, 2), 0), Some(0));
    }
}
