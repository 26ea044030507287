//! Tests that inline applies match those of a blocking thread, and when they are declined.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_storage::fs::faulty::FaultyFs;
use coracle_storage::state::{Engines, MapEngines, OpenState, RocksEngines, StateOptions};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::command::descriptor::Descriptor;
use crate::command::{Condition, Operation, RequestId, Write};
use crate::types::{EncodedCommand, Position, log_id};

const NOW_MS: u64 = 1_000_000;

fn entry(index: u64, command: Command) -> Entry {
    let timestamp = (NOW_MS + index) << 16;
    let bytes = TimestampedCommand { timestamp, ceiling: timestamp, command }.encode();
    let payload = EntryPayload::Normal(EncodedCommand(bytes));
    Entry { log_id: log_id(Position { term: 1, index }), payload }
}

fn write(client: u64, sequence: u64, condition: Option<Condition>, change: Change) -> Write {
    let lowest_unanswered = sequence.saturating_sub(8);
    let id = RequestId { client, sequence, created_ms: NOW_MS, lowest_unanswered };
    let operations = vec![Operation { key: (sequence % 7).to_string().into(), condition, change }];
    Write { id, keyspace: 1, position: 5, epoch: 0, operations }
}

fn put(bytes: usize) -> Change {
    Change::Put { value: vec![b'1'; bytes].into(), ttl_ms: 0 }
}

/// Opens a shard that has applied entry 1.
fn shard(engines: &dyn Engines, dir: &str) -> AppliedState {
    let store = ReplicaState::open(engines, Path::new(dir), OpenState { create: true });
    let state = AppliedState::open(store.expect("a healthy disk")).expect("a new store");
    let descriptor = Descriptor { shard: 1, arc: Some((0, 0)), epoch: 1 };
    state.apply_batch(&[entry(1, Command::InitDescriptor(descriptor))]).expect("a healthy disk");
    state
}

fn rocks() -> RocksEngines {
    let fs = Arc::new(FaultyFs::new(0));
    RocksEngines::in_memory(&StateOptions::test_min(), fs, Arc::new(|_| {})).expect("valid options")
}

/// Applies like the state machine. Counts batches that were applied, unwritten and declined.
fn apply(
    (inline, state): (&mut Inline, &AppliedState),
    entries: &[Entry],
    counts: &mut [u64; 3],
) -> Vec<Replies> {
    let (outcome, replies) = match inline.apply(state, entries).expect("a healthy disk") {
        Attempt::Applied(replies) => (0, Ok(replies)),
        Attempt::Unwritten(prepared) => (1, state.write_and_publish(*prepared)),
        Attempt::Declined => (2, state.apply_batch(entries).map(|(replies, _)| replies)),
    };
    counts[outcome] += 1;
    replies.expect("a healthy disk")
}

fn dump(state: &AppliedState) -> Vec<(Bytes, Bytes)> {
    let view = state.store().expect("open").engine().view().expect("a view");
    let mut cursor = view.seek(vec![0]..vec![0xff], false).expect("a cursor");
    std::iter::from_fn(|| cursor.next().expect("readable")).collect()
}

#[test]
fn every_path_gives_the_same_replies_and_bytes() {
    let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
    let (state, model) = (shard(&engines, "/inline"), shard(&engines, "/blocking"));
    let (mut inline, mut rng) = (Inline::default(), SmallRng::seed_from_u64(1));
    let (mut counts, mut misses) = ([0; 3], 0);
    for index in 2..3_000 {
        let mut random_write = || {
            // Many are retries, and some clients are new.
            let (client, sequence) = (rng.random_range(0..2 + index / 100), index / 4);
            match rng.random_range(0..8) {
                0 => write(client, sequence, Some(Condition::IfAbsent), put(2)),
                1 => write(client, sequence, None, Change::Increment { by: 1 }),
                2 => write(client, sequence, None, Change::Delete),
                _ => write(client, sequence, None, put(3)),
            }
        };
        let entries = [entry(index, Command::Writes(vec![random_write(), random_write()]))];
        let debt = inline.debt;
        let replies = apply((&mut inline, &state), &entries, &mut counts);
        misses += u64::from(inline.debt > debt);
        let (expected, _) = model.apply_batch(&entries).expect("a healthy disk");
        assert_eq!(replies[0].0, expected[0].0, "entry {index}");
        assert_eq!(state.applied(), model.applied());
    }
    assert_eq!(dump(&state), dump(&model));
    assert!(counts.iter().all(|count| *count > 10), "{counts:?}");
    assert!((1..=u64::from(MISSES_MAX + 3_000 / BATCHES_PER_MISS)).contains(&misses), "{misses}");
}

#[test]
fn puts_of_known_and_new_clients_stay_inline_across_flushes() {
    let engines = rocks();
    let (state, mut inline, mut counts) = (shard(&engines, "/1"), Inline::default(), [0; 3]);
    for index in 2..2_002 {
        // With many shards, a client's sequence numbers in one of them are far apart.
        let known = write(index % 5, index * 64, None, put(256));
        let new = write(100 + index, 1, None, put(256));
        let entries = [entry(index, Command::Writes(vec![known, new]))];
        apply((&mut inline, &state), &entries, &mut counts);
        if index % 500 == 0 {
            state.flush().expect("a healthy disk");
        }
    }
    assert!(counts[0] > 1_400, "{counts:?}");
}

#[test]
fn large_batches_and_a_held_lock_are_declined() {
    let engines = rocks();
    let (state, mut inline) = (shard(&engines, "/1"), Inline::default());
    let mut is_declined = |writes: Vec<Write>| {
        let attempt = inline.apply(&state, &[entry(2, Command::Writes(writes))]);
        matches!(attempt.expect("a healthy disk"), Attempt::Declined)
    };
    let puts = |count: usize, bytes: usize| -> Vec<Write> {
        (0..count as u64).map(|client| write(client, 1, None, put(bytes))).collect()
    };
    assert!(is_declined(puts(OPERATIONS_MAX + 1, 1)));
    assert!(is_declined(puts(1, BYTES_MAX)));
    let reader = state.0.current.read();
    assert!(is_declined(puts(1, 1)));
    drop(reader);
    assert!(!is_declined(puts(OPERATIONS_MAX, 1)));
}
