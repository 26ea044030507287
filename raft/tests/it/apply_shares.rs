//! Tests a dedup table that its clients share: released results make room, and a client that
//! releases none is refused first.

use std::ops::Range;

use coracle_proto::formats::{FLOOR, SAFE_DEFAULTS};
use coracle_raft::apply::Outcome;
use coracle_raft::apply::dedup::{AGE_MS_MIN, Bounds};
use coracle_raft::command::{Command, RequestId, Write};
use coracle_storage::state::key;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::apply_harness::{TestGroup, increment, request};
use crate::apply_histories::check_shares;
use crate::apply_store::Store;

const BOUNDS: Bounds = Bounds { results: 2_000, result_bytes: 1 << 20, watermarks: 100 };

fn sharing(bounds: Bounds) -> TestGroup {
    TestGroup { active_version: SAFE_DEFAULTS, ..TestGroup::new(bounds) }
}

/// Returns a client's increments with these numbers. Its sequences leave gaps.
fn writes(group: &TestGroup, client: u64, numbers: Range<u64>, lowest: u64) -> Vec<Write> {
    let id = |n: u64| RequestId { lowest_unanswered: lowest << 32, ..group.id(client, n << 32) };
    numbers.map(|n| request(id(n), vec![increment("n", 1)])).collect()
}

/// Applies [`writes`] in one entry, and returns how many had room.
fn send(group: &mut TestGroup, client: u64, numbers: Range<u64>, lowest: u64) -> usize {
    let replies = group.entry(Command::Writes(writes(group, client, numbers, lowest)));
    replies.iter().filter(|it| !matches!(it.outcome, Outcome::Overloaded { .. })).count()
}

fn results(group: &TestGroup) -> u64 {
    group.store.state().dedup.results
}

#[test]
fn bulk_writer_keeps_only_its_last_pipeline() {
    for (active_version, kept, served) in [(FLOOR, BOUNDS.results, 0), (SAFE_DEFAULTS, 500, 1)] {
        let mut group = TestGroup { active_version, ..TestGroup::new(BOUNDS) };
        for first in (0..4_000).step_by(500) {
            send(&mut group, 1, first..first + 500, first);
        }
        if active_version == FLOOR {
            send(&mut group, 3, 0..BOUNDS.results, 0);
        }
        assert_eq!((results(&group), send(&mut group, 2, 0..1, 0)), (kept, served));
    }
}

#[test]
fn writes_of_others_drop_what_a_silent_client_has_released() {
    let mut group = sharing(BOUNDS);
    send(&mut group, 1, 0..1_000, 0);
    assert_eq!(send(&mut group, 1, 1_000..1_001, 1_000), 1, "released results are no share");
    for number in 0..15 {
        let before = results(&group);
        send(&mut group, 2, number..number + 1, number);
        assert!(before <= results(&group) + 64, "the work of a write is bounded");
    }
    assert_eq!((results(&group), group.store.state().dedup.evicted_ms), (2, 0));
    let late = group.write(writes(&group, 1, 7..8, 0).remove(0));
    assert_eq!(late.outcome, Outcome::RetryWindowPassed);
}

#[test]
fn clients_that_release_nothing_are_refused_first() {
    let by_bytes = Bounds { results: 1 << 20, result_bytes: 2_000 * 146, ..BOUNDS };
    for mut group in [BOUNDS, by_bytes].map(sharing) {
        let served = [1, 2, 3].map(|client| send(&mut group, client, 0..2_000, 0));
        assert_eq!(served, [1_000, 500, 250]);
        assert_eq!(send(&mut group, 1, 0..1_000, 0), 1_000, "retries find their results");
        for first in (0..1_000).step_by(50) {
            assert_eq!(send(&mut group, 4, first..first + 50, first), 50);
        }
        assert_eq!(send(&mut group, 5, 0..100, 0), 16, "the last tenth is for small clients");
        group.now_ms += AGE_MS_MIN + 1;
        // Each write evicts only a few, also one that is refused.
        send(&mut group, 1, 2_000..2_010, 0);
        assert_eq!(send(&mut group, 1, 2_010..2_510, 0), 500, "old results make room");
        check_shares(&group.store.raw());
    }
}

#[test]
fn write_that_holds_back_the_watermark_passes_once() {
    let mut group = sharing(BOUNDS);
    assert_eq!(send(&mut group, 1, 1..2_000, 0), 1_000);
    assert_eq!(send(&mut group, 1, 0..1, 0), 1);
    group.now_ms += 1;
    assert_eq!(send(&mut group, 1, 0..1, 0), 0, "the same sequence with another creation time");
}

#[test]
fn earlier_results_deduplicate_and_are_dropped_but_count_in_no_share() {
    let mut group = TestGroup::new(BOUNDS);
    let old = writes(&group, 1, 0..600, 0);
    group.entry(Command::Writes(old.clone()));
    group.active_version = SAFE_DEFAULTS;
    assert!(group.entry(Command::Writes(old)).iter().all(|reply| reply.duplicate));
    // A leader that learns of the version late does not end the sharing.
    (group.active_version, group.now_ms) = (FLOOR, group.now_ms + 1_000);
    assert_eq!(send(&mut group, 1, 600..2_000, 0), 700);
    assert_eq!(send(&mut group, 1, 2_000..2_020, 2_000), 20);
    assert_eq!(results(&group), 20);
    check_shares(&group.store.raw());
}

/// One replica keeps its cache, and the other starts from a copy of the records before each entry.
#[test]
fn replicas_agree_and_apply_no_retry_twice() {
    for seed in 0..4 {
        let mut random = SmallRng::seed_from_u64(seed);
        let bounds = Bounds { results: 600, watermarks: 4, ..BOUNDS };
        let (mut warm, mut cold) = (TestGroup::new(bounds), TestGroup::new(bounds));
        warm.store.keeps_state = true;
        let (mut clients, mut sent) = ([(0, 0); 5], Vec::<Vec<Write>>::new());
        let mut applied = std::collections::BTreeSet::new();
        for round in 0..80 {
            let client = random.random_range(0..clients.len());
            let (next, lowest) = &mut clients[client];
            let count = [1, 2, 200][random.random_range(0..3)];
            *lowest = [*lowest, *next, random.random_range(*lowest..=*next)][round % 3];
            sent.push(writes(&warm, client as u64, *next..*next + count, *lowest));
            *next += count;
            let retried = sent[sent.len() - 1 - random.random_range(0..sent.len().min(8))].clone();
            let entry = [sent[sent.len() - 1].clone(), retried].concat();
            warm.now_ms += random.random_range(0..10_000);
            warm.active_version = if round < 10 { FLOOR } else { SAFE_DEFAULTS };
            (cold.now_ms, cold.active_version) = (warm.now_ms, warm.active_version);
            cold.store = Store::from_raw(&cold.store.raw(), bounds);
            let replies = warm.entry(Command::Writes(entry.clone()));
            assert_eq!(replies, cold.entry(Command::Writes(entry.clone())));
            assert_eq!(warm.store.raw(), cold.store.raw());
            check_shares(&warm.store.raw());
            for (Write { id, .. }, reply) in entry.iter().zip(replies) {
                let is_first = matches!(reply.outcome, Outcome::Applied { .. }) && !reply.duplicate;
                assert!(!is_first || applied.insert((id.client, id.sequence)), "{id:?}");
            }
        }
    }
}

#[test]
fn golden_bytes_of_the_shared_records() {
    let mut group = TestGroup::new(BOUNDS);
    send(&mut group, 0xC1, 0..200, 0);
    (group.active_version, group.now_ms) = (SAFE_DEFAULTS, group.now_ms + 1_000);
    send(&mut group, 0xC1, 200..201, 200);
    group.now_ms += 1_000;
    let raw = group.store.raw();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let table = &raw[&b"\x01\x06"[..]];
    let shares = "0000018bcfe56ddd".to_owned() + "00000001" + "00000000000000c1";
    assert_eq!((table[0], hex(&table[41..])), (2, shares));
    send(&mut group, 0xC1, 201..202, 200);
    let watermark = &group.store.raw()[&key::watermark(0xC1)[..]];
    let share = "0000000000000001".to_owned() + "0000000000000092";
    assert_eq!((watermark[0], hex(&watermark[25..])), (2, share));
}
