//! Tests each exactly-once rule: known, expired and new ids, client watermarks, the eviction
//! watermark, and memory limits.

use bytes::Bytes;
use coracle_raft::apply::dedup::{AGE_MS_MAX, AGE_MS_MIN, Bounds, CREATED_AHEAD_MS_MAX};
use coracle_raft::apply::{CurrentValue, Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Command, Condition, RequestId};
use coracle_storage::state::Kind;

use crate::apply_harness::{
    START_MS, TestGroup, applied_version, counter, increment, put, request, when,
};

const SMALL: Bounds = Bounds { results: 10, result_bytes: 1 << 20, watermarks: 10 };

/// Increments a counter, which exposes a write applied twice.
fn count(group: &mut TestGroup, id: RequestId) -> Reply {
    group.write(request(id, vec![increment("n", 1)]))
}

#[test]
fn retry_gets_the_original_reply() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let id = group.id(1, 1);
    let first = count(&mut group, id);
    assert_eq!((first.term, first.index, first.duplicate), (1, 2, false));
    count(&mut group, RequestId { sequence: 2, ..id });
    group.term = 4;
    group.now_ms += 1_000;
    let again = count(&mut group, id);
    assert_eq!(again, Reply { duplicate: true, ..first });
    assert_eq!(group.read("n").as_deref(), Some(b"2".as_slice()));
    // Also when both are in one entry.
    let twice = request(RequestId { sequence: 3, ..id }, vec![increment("n", 1)]);
    let replies = group.entry(Command::Writes(vec![twice.clone(), twice]));
    assert_eq!(replies[1], Reply { duplicate: true, ..replies[0].clone() });
    assert_eq!(counter(&replies[0]), Some(3));
}

#[test]
fn retried_failed_condition_returns_the_original_value() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let version = applied_version(&group.write(request(group.id(1, 1), vec![put("k", "old")])));
    let late = request(group.id(1, 2), vec![when(Condition::IfAbsent, put("k", "mine"))]);
    let first = group.write(late.clone());
    let Outcome::ConditionFailed { results } = &first.outcome else { panic!("{first:?}") };
    let met = CurrentValue { version, expires_at: 0, value: Some(Bytes::from_static(b"old")) };
    assert_eq!(results[0].current, Some(met));
    group.write(request(group.id(1, 3), vec![put("k", "new")]));
    assert_eq!(group.write(late.clone()), Reply { duplicate: true, ..first });
    // Below the GC threshold only the version is returned.
    group.now_ms += 61_000;
    group.write(request(group.id(1, 4), vec![put("k", "newest")]));
    let Outcome::ConditionFailed { results } = group.write(late).outcome else {
        panic!("the stored result is lost")
    };
    assert_eq!(results[0].current, Some(CurrentValue { version, expires_at: 0, value: None }));
}

#[test]
fn id_is_client_sequence_and_creation_time() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let id = group.id(1, 1);
    count(&mut group, id);
    for other in [
        RequestId { client: 2, ..id },
        RequestId { sequence: 2, ..id },
        RequestId { created_ms: id.created_ms - 1, ..id },
    ] {
        assert!(!count(&mut group, other).duplicate);
    }
    assert_eq!(group.read("n").as_deref(), Some(b"4".as_slice()));
}

#[test]
fn client_watermark_refuses_lower_ids_and_only_rises() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let id = group.id(1, 1);
    count(&mut group, id);
    count(&mut group, RequestId { sequence: 9, lowest_unanswered: 5, ..id });
    for below in [id, RequestId { sequence: 4, ..id }] {
        assert_eq!(count(&mut group, below).outcome, Outcome::RetryWindowPassed);
    }
    // An older retry carries a lower client watermark.
    let reply = count(&mut group, RequestId { sequence: 6, lowest_unanswered: 2, ..id });
    assert_eq!(counter(&reply), Some(3));
    assert_eq!(
        count(&mut group, RequestId { sequence: 4, ..id }).outcome,
        Outcome::RetryWindowPassed
    );
    // A duplicate raises the client watermark too.
    assert!(count(&mut group, RequestId { sequence: 9, lowest_unanswered: 7, ..id }).duplicate);
    assert_eq!(
        count(&mut group, RequestId { sequence: 6, ..id }).outcome,
        Outcome::RetryWindowPassed
    );
    assert_eq!(group.store.state().dedup.evicted_ms, 0, "the eviction watermark is unchanged");
}

#[test]
fn future_creation_times_are_refused() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let id = group.id(1, 1);
    let bound = START_MS + CREATED_AHEAD_MS_MAX;
    let beyond = RequestId { created_ms: bound + 1, ..id };
    assert_eq!(count(&mut group, beyond).outcome, Outcome::CreatedInFuture);
    applied_version(&count(&mut group, RequestId { created_ms: bound, ..id }));
    // If the leader's clock is behind, the group clock applies.
    group.now_ms -= 400;
    let again = RequestId { created_ms: bound, sequence: 2, ..id };
    applied_version(&count(&mut group, again));
}

#[test]
fn writes_are_refused_until_results_can_be_evicted() {
    let mut group = TestGroup::new(SMALL);
    let first = group.id(1, 1);
    for sequence in 1..=10 {
        count(&mut group, RequestId { sequence, ..first });
    }
    let late = RequestId { sequence: 11, ..first };
    assert!(matches!(count(&mut group, late).outcome, Outcome::Overloaded { .. }));
    assert!(count(&mut group, first).duplicate, "a retry needs no capacity");
    group.now_ms += AGE_MS_MIN;
    assert!(matches!(count(&mut group, late).outcome, Outcome::Overloaded { .. }), "60 s: young");
    // One more millisecond.
    group.now_ms += 1;
    let late = RequestId { created_ms: group.now_ms, ..late };
    applied_version(&count(&mut group, late));
    assert_eq!(group.store.state().dedup.evicted_ms, first.created_ms);
    assert_eq!(count(&mut group, first).outcome, Outcome::RetryWindowPassed);
    assert_eq!(group.read("n").as_deref(), Some(b"11".as_slice()));
    // A new id created at the eviction watermark is indistinguishable from an evicted one.
    let unseen = RequestId { client: 7, ..first };
    assert_eq!(count(&mut group, unseen).outcome, Outcome::RetryWindowPassed);
    let younger = RequestId { client: 7, created_ms: first.created_ms + 1, ..first };
    applied_version(&count(&mut group, younger));
}

#[test]
fn eviction_clock_is_monotonic() {
    let mut group = TestGroup::new(SMALL);
    for sequence in 1..=10 {
        let id = group.id(1, sequence);
        count(&mut group, id);
    }
    // A refused write gets no version, but ids still age to its leader timestamp, even if a later
    // leader's clock is behind.
    group.now_ms += AGE_MS_MIN;
    let mut future = group.id(2, 1);
    future.created_ms += CREATED_AHEAD_MS_MAX + 1;
    assert_eq!(count(&mut group, future).outcome, Outcome::CreatedInFuture);
    let clock = group.store.state().clock;
    assert_eq!(clock, group.now_ms << 16);
    group.now_ms -= 400;
    let behind = group.id(2, 1);
    assert!(matches!(count(&mut group, behind).outcome, Outcome::Overloaded { .. }));
    assert_eq!(group.store.state().clock, clock);
}

#[test]
fn result_bytes_are_bounded() {
    let mut group = TestGroup::new(Bounds { result_bytes: 2_000, ..Bounds::DEFAULT });
    let mut sequence = 0;
    let overloaded = loop {
        sequence += 1;
        let id = group.id(1, sequence);
        match count(&mut group, id).outcome {
            Outcome::Applied { .. } => assert!(sequence < 30, "the limit is never reached"),
            other => break other,
        }
    };
    assert!(matches!(overloaded, Outcome::Overloaded { .. }), "{overloaded:?}");
    assert!(sequence > 5);
}

#[test]
fn client_watermark_frees_results_without_eviction() {
    let mut group = TestGroup::new(SMALL);
    for sequence in 1..=10 {
        let id = group.id(1, sequence);
        count(&mut group, id);
    }
    let id = RequestId { lowest_unanswered: 11, ..group.id(1, 11) };
    applied_version(&count(&mut group, id));
    let dedup = group.store.state().dedup;
    assert_eq!((dedup.results, dedup.evicted_ms), (1, 0));
}

#[test]
fn client_limit_refuses_only_new_clients() {
    let mut group = TestGroup::new(Bounds { watermarks: 3, ..Bounds::DEFAULT });
    for client in 1..=3 {
        let id = group.id(client, 1);
        count(&mut group, id);
    }
    let id = group.id(4, 1);
    assert!(matches!(count(&mut group, id).outcome, Outcome::Overloaded { .. }));
    let id = group.id(3, 2);
    applied_version(&count(&mut group, id));
    assert_eq!(group.store.count(Kind::Watermark), 3);
    // Client watermarks age in whole minutes.
    group.now_ms += 2 * AGE_MS_MIN + 1;
    let id = group.id(4, 1);
    applied_version(&count(&mut group, id));
}

#[test]
fn evicting_a_client_raises_the_eviction_watermark() {
    let mut group = TestGroup::new(Bounds { watermarks: 1, ..Bounds::DEFAULT });
    let id = group.id(1, 1);
    count(&mut group, id);
    // Drop the result of sequence 1, so that only the client watermark covers it. The remaining
    // result has an earlier creation time.
    for sequence in [100, 300] {
        let above = RequestId {
            sequence,
            lowest_unanswered: sequence,
            created_ms: id.created_ms - 1_000,
            ..id
        };
        count(&mut group, above);
    }
    assert_eq!(group.store.state().dedup.results, 1);
    group.now_ms += 3 * AGE_MS_MIN;
    let other = group.id(2, 1);
    applied_version(&count(&mut group, other));
    let state = group.store.state();
    assert!(
        state.dedup.evicted_ms >= id.created_ms,
        "the eviction watermark covers the client's ids"
    );
    assert!(state.dedup.evicted_ms < group.now_ms - AGE_MS_MIN, "recent ids are not covered");
    assert_eq!(count(&mut group, id).outcome, Outcome::RetryWindowPassed);
}

#[test]
fn client_raised_and_evicted_in_one_entry_leaves_no_watermark() {
    let mut group = TestGroup::new(Bounds { watermarks: 1, ..Bounds::DEFAULT });
    let id = group.id(1, 5);
    count(&mut group, id);
    group.now_ms += 3 * AGE_MS_MIN;
    let ids = [RequestId { lowest_unanswered: 3, ..id }, group.id(2, 1)];
    let writes = ids.map(|id| request(id, vec![increment("n", 1)]));
    let replies = group.entry(Command::Writes(writes.into()));
    assert!(replies[0].duplicate);
    assert_eq!(counter(&replies[1]), Some(2));
    assert_eq!(group.store.count(Kind::Watermark), 1);
}

#[test]
fn retry_in_the_same_entry_is_known_after_its_client_left_the_cache() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    // More clients than the cache holds, then the first one again.
    let ids = (1..=1_100).chain([1]).map(|client| group.id(client, 1));
    let writes = ids.map(|id| request(id, vec![put("k", "v")])).collect();
    let replies = group.entry(Command::Writes(writes));
    assert!(replies[1_100].duplicate);
    assert_eq!(group.store.count(Kind::Watermark), 1_100);
}

#[test]
fn results_and_client_watermarks_expire_by_age() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    for client in 1..=5 {
        let id = group.id(client, 1);
        count(&mut group, id);
    }
    group.now_ms += AGE_MS_MAX + 70_000;
    // Each write scans one section of the age index.
    for sequence in 1..=300 {
        let id = group.id(9, sequence);
        count(&mut group, id);
    }
    let dedup = group.store.state().dedup;
    assert_eq!((dedup.results, dedup.watermarks), (300, 1));
    assert!(dedup.evicted_ms >= START_MS && dedup.evicted_ms < group.now_ms - AGE_MS_MAX);
}

#[test]
fn cleanup_per_request_is_bounded_and_catches_up() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let many = 1_000;
    let ids: Vec<_> = (0..many).map(|sequence| group.id(1, sequence)).collect();
    let writes = ids.iter().map(|id| request(*id, vec![increment("n", 1)]));
    group.entry(Command::Writes(writes.collect()));
    let mut before = group.store.count(Kind::Result);
    assert_eq!(before as u64, many);
    // The client watermark passes all results at once; later writes continue the cleanup.
    let mut sequence = many;
    while before > 10 {
        let id = RequestId { lowest_unanswered: sequence, ..group.id(1, sequence) };
        count(&mut group, id);
        let left = group.store.count(Kind::Result);
        assert!(left + 64 >= before, "one request dropped {} results", before - left);
        assert!(sequence < many + 200, "cleanup never catches up: {left} are left");
        (before, sequence) = (left, sequence + 1);
    }

    // The same for eviction by age.
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let writes = ids.iter().map(|id| request(*id, vec![increment("n", 1)]));
    group.entry(Command::Writes(writes.collect()));
    group.now_ms += AGE_MS_MAX + 10_000;
    let mut before = group.store.count(Kind::Result);
    let mut sequence = 0;
    while before > 100 {
        let id = group.id(2, sequence);
        count(&mut group, id);
        let left = group.store.count(Kind::Result);
        assert!(left + 64 >= before, "one request evicted {} results", before - left);
        assert!(sequence < 300, "eviction never catches up: {left} are left");
        (before, sequence) = (left, sequence + 1);
    }
}

#[test]
fn golden_bytes_of_the_records() {
    let mut group = TestGroup::fresh(Bounds::DEFAULT);
    group.now_ms = 0x1_0000;
    let descriptor = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
    group.entry(Command::InitDescriptor(descriptor));
    let id = RequestId { client: 0xC1, sequence: 9, created_ms: 0x1_0000, lowest_unanswered: 3 };
    count(&mut group, id);
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let lines: Vec<_> = group
        .store
        .raw()
        .iter()
        .filter(|(key, _)| key[0] != Kind::Data as u8 && key[..] != b"\x01\x01"[..])
        .map(|(key, value)| format!("{} = {}", hex(key), hex(value)))
        .collect();
    let golden = [
        // Clock, version ceiling, eviction watermark with the counters, descriptor.
        "0104 = 010000000100000000",
        "0105 = 010000000100fa0000",
        "0106 = 0100000000000000000000000000000001000000000000009200000000000000010000000000010000",
        "0107 = 01000000000000000100000000000000010100000000000000000000000000000000",
        // Result, its age entry, the client watermark's age entry, the client watermark.
        "0200000000000000c100000000000000090000000000010000 = \
         0100000000000000010000000000000002000000010000000001\
         0000000100000001000000000000000000000001",
        "03000000000001000000000000000000c10000000000000009 = 010000000000000092",
        "03000000000001d4bf00000000000000c1ffffffffffffffff = 01",
        "0400000000000000c1 = 0100000000000000030000000000000003000000000001d4bf",
    ];
    assert_eq!(lines, golden);
}
