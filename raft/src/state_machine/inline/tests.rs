//! Tests that inline applies and those with parallel reads match those of one blocking thread, and
//! when they are declined.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::index::Index;
use coracle_proto::v1;
use coracle_storage::state::{Engines, MapEngines, OpenState, RocksEngines, StateOptions};
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::testing::VirtualExec;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::apply::Outcome;
use crate::apply::dedup::AGE_MS_MAX;
use crate::command::descriptor::Descriptor;
use crate::command::{
    Condition, Entity, IndexSet, KeyHashing, Lifetime, Operation, RangeCheck, RequestId, Settings,
    StepOutcome,
};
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
    Change::Put { value: vec![b'1'; bytes].into(), lifetime: Lifetime::FOREVER }
}

/// Opens a shard that has applied entry 1.
fn shard(engines: &dyn Engines, dir: &str) -> AppliedState {
    let store = ReplicaState::open(engines, Path::new(dir), OpenState { create: true });
    let state = AppliedState::open(store.expect("a healthy disk")).expect("a new store");
    let descriptor = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
    state.apply_batch(&[entry(1, Command::InitDescriptor(descriptor))]).expect("a healthy disk");
    state
}

fn rocks() -> RocksEngines {
    let fs = Arc::new(FaultyFs::new(0));
    RocksEngines::in_memory(&StateOptions::test_min(), fs, Arc::new(|_| {})).expect("valid options")
}

/// Applies like the state machine. Counts batches that were applied, unwritten and declined.
fn apply(state: &AppliedState, entries: &[Entry], counts: &mut [u64; 3]) -> Vec<Replies> {
    let (outcome, replies) = match try_apply(state, entries).expect("a healthy disk") {
        Attempt::Applied(replies) => (0, Ok(replies)),
        Attempt::Unwritten(prepared) => (1, state.write_and_publish(*prepared)),
        Attempt::Declined | Attempt::Discarded => {
            (2, state.apply_batch(entries).map(|(replies, _)| replies))
        }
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
    let (mut rng, mut counts) = (SmallRng::seed_from_u64(1), [0; 3]);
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
        let replies = apply(&state, &entries, &mut counts);
        let (expected, _) = model.apply_batch(&entries).expect("a healthy disk");
        assert_eq!(replies[0].0, expected[0].0, "entry {index}");
        assert_eq!(state.applied(), model.applied());
    }
    assert_eq!(dump(&state), dump(&model));
    assert!(counts.iter().all(|count| *count > 10), "{counts:?}");
}

#[test]
fn slow_store_loads_what_entries_read_in_parallel_with_the_same_result() {
    let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
    let (state, model) = (shard(&engines, "/slow"), shard(&engines, "/fast"));
    let exec = VirtualExec::default();
    [&state, &model].iter().for_each(|it| it.prefetch_on(Arc::new(exec.clone())));
    (0..3).for_each(|_| state.store().expect("open").read_speed().record(Duration::from_secs(1)));
    let nth = |n: u64| {
        let range = RangeCheck { end: format!("{n}!").into(), keys: 0, version: 0 };
        let mut write = match n % 5 {
            0 => write(n, 1, Some(Condition::IfAbsent), put(2)),
            1 => write(n, 1, None, Change::Increment { by: 1 }),
            2 => write(n, 1, None, Change::Touch { lifetime: Lifetime::Ttl(9) }),
            3 => write(n, 1, None, Change::CheckRange(range)),
            _ => write(n, 1, None, put(3)),
        };
        write.operations[0].key = n.to_string().into();
        write
    };
    let writes = |index: u64| Command::Writes((5 * index..5 * index + 5).map(nth).collect());
    let entries: Vec<Entry> = (2..302).map(|index| entry(index, writes(index))).collect();
    let replies = |state: &AppliedState| -> Vec<_> {
        let (replies, _) = state.apply_batch(&entries).expect("a healthy disk");
        replies.into_iter().map(|replies| replies.0).collect()
    };
    let expected = replies(&model);
    assert_eq!(*exec.parallel_reads.lock(), [0; 0], "a fast store reads on one thread");
    assert_eq!(replies(&state), expected);
    assert_eq!(dump(&state), dump(&model));
    let windows = exec.parallel_reads.lock().clone();
    assert_eq!(windows[..3], [32, 256, 256]);
    assert!(windows.iter().sum::<usize>() >= 4 * entries.len(), "{windows:?}");
}

#[test]
fn only_cold_keys_of_a_slow_store_are_loaded_before_a_proposal() {
    let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
    let state = shard(&engines, "/slow");
    state.prefetch_on(Arc::new(VirtualExec::default()));
    let (blind, reading) =
        (write(1, 1, None, put(1)), write(2, 1, Some(Condition::IfAbsent), put(1)));
    state.apply_batch(&[entry(2, Command::Writes(vec![blind.clone()]))]).expect("a healthy disk");
    let cold = |write: &Write| state.cold_lookups(write, &Action::Write);
    assert_eq!(cold(&reading).len(), 0, "the store is fast");
    (0..9).for_each(|_| state.store().expect("open").read_speed().record(Duration::from_secs(1)));
    assert_eq!([cold(&blind).len(), cold(&reading).len()], [0, 1]);
    // A load does not wait for a write, which holds this lock.
    let (lookups, writing) = (cold(&reading), state.0.current.write());
    state.load(lookups);
    drop(writing);
    assert_eq!(cold(&reading).len(), 0, "its row is cached");
}

#[test]
fn old_values_that_an_index_needs_are_probed_and_loaded_in_parallel() {
    let (engines, exec) = (rocks(), VirtualExec::default());
    let state = shard(&engines, "/1");
    let hashing = KeyHashing { rule: EntityRule::Whole, hash_seed: 7 };
    let index =
        v1::Index { id: 1, name: "i".into(), fields: vec!["$.a".into()], r#match: "".into() };
    let indexes = vec![Index::parse(&index, hashing.rule).expect("a valid definition")];
    let indexes = Some(IndexSet { hashing, indexes });
    let settings =
        Settings { keyspace: 1, history_ms: 0, revision: 1, change_log_off: false, indexes };
    let puts = |sequences: std::ops::Range<u64>, bytes| {
        Command::Writes(sequences.map(|sequence| write(1, sequence, None, put(bytes))).collect())
    };
    let entries =
        [entry(2, Command::Settings(vec![settings])), entry(3, puts(1..2, BYTES_MAX + 1))];
    state.apply_batch(&entries).expect("a healthy disk");
    let view = state.read().expect("open");
    let step = view.indexes.next_step((view.reader.view(), view.clock), (1, 1), 1);
    let step = Command::IndexStep(step.expect("readable").expect("the index is new"));
    state.apply_batch(&[entry(4, step)]).expect("a healthy disk");

    // The key of sequence 8 has the large value, and 9 overwrites the key of 2.
    for (index, sequence, is_declined) in [(5, 2, false), (6, 8, true), (7, 9, false)] {
        let mut counts = [0; 3];
        apply(&state, &[entry(index, puts(sequence..sequence + 1, 1))], &mut counts);
        assert_eq!(counts[2] == 1, is_declined, "sequence {sequence}");
    }
    state.prefetch_on(Arc::new(exec.clone()));
    (0..9).for_each(|_| state.store().expect("open").read_speed().record(Duration::from_secs(1)));
    state.apply_batch(&[entry(8, puts(10..14, 1))]).expect("a healthy disk");
    assert_eq!(*exec.parallel_reads.lock(), [4]);
}

#[test]
fn appends_are_applied_inline() {
    let engines = rocks();
    let (state, model) = (shard(&engines, "/inline"), shard(&engines, "/blocking"));
    let append = |sequence: u64| {
        let (counter, value) = (Bytes::from("last"), Bytes::from("v"));
        write(1, sequence, None, Change::Append { counter, value, lifetime: Lifetime::FOREVER })
    };
    let mut counts = [0; 3];
    for index in 2..5 {
        let entries =
            [entry(index, Command::Writes(vec![append(2 * index), append(2 * index + 1)]))];
        let (expected, _) = model.apply_batch(&entries).expect("a healthy disk");
        assert_eq!(apply(&state, &entries, &mut counts)[0].0, expected[0].0, "entry {index}");
    }
    assert_eq!(counts[2], 1, "only the client's first entry is declined");
    assert_eq!(dump(&state), dump(&model));
}

#[test]
fn entries_with_too_many_requests_are_not_decoded() {
    let writes = |count| vec![write(1, 1, None, put(1)); count];
    let step = |write| Step { write, action: Action::Write };
    let steps = |count| entry(3, Command::Steps(writes(count).into_iter().map(step).collect()));
    let first = entry(2, Command::Writes(writes(OPERATIONS_MAX - 2)));
    assert!(is_short(&[first.clone(), steps(2), entry(4, Command::RaiseCeiling)]));
    assert!(!is_short(&[first, steps(3)]));
}

#[test]
fn steps_are_applied_inline_unless_they_resolve_a_large_write() {
    let engines = rocks();
    let (state, model) = (shard(&engines, "/inline"), shard(&engines, "/blocking"));
    let (home, mut index) = (Entity { keyspace: 1, position: 6 }, 1);
    // Returns the outcome, and whether the step was declined.
    let mut run = |step: Step| {
        index += 1;
        let (entries, mut counts) = ([entry(index, Command::Steps(vec![step]))], [0; 3]);
        let replies = apply(&state, &entries, &mut counts);
        let (expected, _) = model.apply_batch(&entries).expect("a healthy disk");
        assert_eq!(replies[0].0, expected[0].0, "entry {index}");
        (replies[0].0[0].outcome.clone(), counts[2] == 1)
    };
    run(Step { write: write(1, 1, None, put(1)), action: Action::Write });
    for (sequence, bytes) in [(2, 1), (3, BYTES_MAX)] {
        let (part, is_large) = (write(1, sequence, None, put(bytes)), bytes == BYTES_MAX);
        let (id, entity) = (part.id, part.entity());
        let voted = run(Step {
            write: part,
            action: Action::Prepare { home, span_ms: 3_000, members: Vec::new() },
        });
        let Outcome::Step(StepOutcome::Voted(Ok(vote))) = voted.0 else { panic!("{voted:?}") };
        let (prepared, action) = (vote.version, Action::commit(vec![Ok(vote)]));
        let own = Write { position: home.position, ..write(1, sequence, None, put(1)) };
        let decided = run(Step { write: own, action });
        let Outcome::Step(StepOutcome::Decided(Ok(done))) = decided.0 else { panic!("aborted") };
        let resolve = Action::Resolve { prepared, committed: done.version, members: 0 };
        let resolved = run(Step::at(entity, id, resolve));
        let forgotten = run(Step::at(home, id, Action::Forget));
        let declined = [voted.1, decided.1, resolved.1, forgotten.1];
        assert_eq!(declined, [is_large, false, is_large, false], "{bytes} bytes");
        assert_eq!(dump(&state), dump(&model));
    }
    assert!(state.locks().is_empty() && state.locks().records().next().is_none());
}

#[test]
fn miss_during_evaluation_changes_no_reply_or_byte() {
    let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
    let (state, model) = (shard(&engines, "/inline"), shard(&engines, "/blocking"));
    let (first, second) = (write(1, 1, None, put(1)), write(1, 100, None, put(2)));
    // Its sequence is cached only after the probes, and its result is not in the batch.
    let mut twin = second.clone();
    twin.id.created_ms += 1;
    let mut counts = [0; 3];
    for (index, writes) in (2..).zip([vec![first], vec![second.clone(), twin], vec![second]]) {
        let entries = [entry(index, Command::Writes(writes))];
        let (expected, _) = model.apply_batch(&entries).expect("a healthy disk");
        assert_eq!(apply(&state, &entries, &mut counts)[0].0, expected[0].0, "entry {index}");
    }
    assert_eq!(counts, [0, 0, 3]);
    assert_eq!(dump(&state), dump(&model));
}

#[test]
fn puts_stay_inline_across_flushes_evictions_and_other_clients() {
    let engines = rocks();
    let (state, mut counts) = (shard(&engines, "/1"), [0; 3]);
    let mut apply_put = |index: u64, client: u64| {
        let mut request = write(client, index, None, put(256));
        request.id.created_ms += index;
        apply(&state, &[entry(index, Command::Writes(vec![request]))], &mut counts);
    };
    apply_put(2, 1);
    // Entry times follow the indexes: 50 a second, from just before the first eviction.
    for step in 0..2_000 {
        let is_new_client = step % 100 == 50;
        apply_put(AGE_MS_MAX - 1_000 + step * 20, if is_new_client { step } else { 1 });
        if step % 500 == 499 {
            state.flush().expect("a healthy disk");
        }
    }
    assert!(counts[0] > 1_600 && (50..70).contains(&counts[2]), "{counts:?}");
}

#[test]
fn large_batches_unknown_clients_retries_and_a_held_lock_are_declined() {
    let engines = rocks();
    let state = shard(&engines, "/1");
    let first = entry(2, Command::Writes(vec![write(1, 1, None, put(1))]));
    state.apply_batch(&[first]).expect("a healthy disk");
    let is_declined = |writes: Vec<Write>| {
        let attempt = try_apply(&state, &[entry(3, Command::Writes(writes))]);
        matches!(attempt.expect("a healthy disk"), Attempt::Declined)
    };
    let puts = |count: usize, bytes: usize| -> Vec<Write> {
        (0..count as u64).map(|at| write(1, 2 + at, None, put(bytes))).collect()
    };
    assert!(is_declined(puts(OPERATIONS_MAX + 1, 1)));
    assert!(is_declined(puts(1, BYTES_MAX)));
    assert!(is_declined(vec![write(2, 1, None, put(1))]));
    assert!(is_declined(vec![write(1, 1, None, put(1))]));
    let reader = state.0.current.read();
    assert!(is_declined(puts(1, 1)));
    drop(reader);
    // So the dedup cache has survived.
    assert!(!is_declined(puts(OPERATIONS_MAX, 1)));
}
