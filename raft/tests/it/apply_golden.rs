//! Tests that apply stores the records and gives the replies of earlier releases, whose replicas run
//! beside ours. Catches a change that is consistent in itself, and so passes the model test.
//!
//! The histories of 0.3.0 have their own generator, because the digests hold only while it stays the
//! same. The entries of 0.6.0 are a file. A new rule of apply needs a new active version, and leaves
//! all of these as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use coracle_proto::entity::EntityRule;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::history::PinOutcome;
use coracle_raft::apply::{Membership, OperationResult, Outcome, Reply, apply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::command::{
    Change, Command, Condition, DeleteRange, Lifetime, NO_FENCE, Operation, PlannedState,
    RequestId, SplitShard, TimestampedCommand, Write,
};
use coracle_raft::types::Position;
use coracle_storage::state::{RocksEngines, StateOptions};
use coracle_storage_env::fs::faulty::FaultyFs;
use crc32fast::Hasher;

use crate::apply_harness::{KEYSPACE, START_MS, operation, request, when};
use crate::apply_store::{Entry, Payload, Store};
use crate::transaction_world::Shard;

/// Limits that the histories reach.
const SMALL: Bounds = Bounds { results: 600, result_bytes: 1 << 20, watermarks: 3 };

/// Each history's seed and limits, and its digests of records and of replies in release 0.3.0.
const HISTORIES: [(u64, Bounds, [u32; 2]); 4] = [
    (1, Bounds::DEFAULT, [2_892_248_132, 1_011_057_076]),
    (2, Bounds::DEFAULT, [2_554_020_913, 19_711_139]),
    (3, SMALL, [3_041_359_612, 1_464_414_387]),
    (4, SMALL, [608_416_761, 2_519_727_810]),
];

/// Entries of every kind, with every step, change and condition, as release 0.6.0 encodes them. Each
/// follows its cluster (1 byte), shard (8), index (8) and length (4).
const ENTRIES: &[u8] = include_bytes!("apply_golden_0_6_0.bin");

/// A round writes more than a memtable of the tests holds.
const ROUND_ENTRIES: usize = 24;
const ROUNDS: usize = 8;
const CLIENTS: u64 = 4;

#[test]
fn map_engine_stores_and_replies_like_0_3_0() {
    let found = HISTORIES.map(|(seed, bounds, _)| digests(Store::new(bounds), seed, 1));
    assert_eq!(found, HISTORIES.map(|(.., digests)| digests));
}

#[test]
fn rocksdb_stores_and_replies_like_0_3_0() {
    let found = HISTORIES.map(|(seed, bounds, _)| {
        let (options, fs) = (StateOptions::test_min(), Arc::new(FaultyFs::new(0)));
        let engines = RocksEngines::in_memory(&options, fs, Arc::new(|_| {}));
        let mut store = Store::on(Box::new(engines.expect("valid options")), bounds);
        store.keeps_state = true;
        digests(store, seed, 2 * seed as usize - 1)
    });
    assert_eq!(found, HISTORIES.map(|(.., digests)| digests));
}

#[test]
fn every_kind_of_entry_stores_and_replies_like_0_6_0() {
    let (mut records, mut replies) = (Hasher::new(), Hasher::new());
    let (mut rest, mut shards, mut kinds) =
        (Bytes::from(ENTRIES), BTreeMap::new(), BTreeSet::new());
    while rest.has_remaining() {
        let (cluster, id, index, len) =
            (rest.get_u8(), rest.get_u64(), rest.get_u64(), rest.get_u32());
        let entry = rest.split_to(len as usize);
        kinds.insert(entry[1]);
        let mut shard = shards.remove(&(cluster, id)).unwrap_or_else(Shard::new);
        let checkpoint = shard.store.raw();
        let mut applied = shard.apply(index, &entry, None);
        if let Some(absorb) = applied.needs_neighbour.take() {
            let other = shards.remove(&(cluster, absorb.other.shard)).expect("a neighbour");
            shard.ingest(&other);
            applied = shard.apply(index, &entry, Some(&other));
        }
        if let Some(child) = applied.child {
            let id = child.state.descriptor.as_ref().expect("a described child").shard;
            shards.insert((cluster, id), Shard::child(&checkpoint, child.state));
        }
        applied.replies.iter().for_each(|reply| add_reply(&mut replies, reply));
        add_records(&mut records, &shard.store);
        shards.insert((cluster, id), shard);
    }
    assert!(kinds.into_iter().eq(1..=18));
    assert_eq!([records.finalize(), replies.finalize()], [2_875_690_193, 1_479_376_141]);
}

/// Applies a history in batches of `entries`, with a split and restarts. Returns the digests of all
/// records after each round, and of all replies.
fn digests(mut store: Store, seed: u64, entries: usize) -> [u32; 2] {
    let mut history = History { random: seed, now_ms: START_MS, ..History::default() };
    let (mut records, mut replies, mut duplicates) = (Hasher::new(), Hasher::new(), 0);
    let descriptor = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
    let start = [Command::InitDescriptor(descriptor), Command::StartLog];
    store.apply(&start.map(|command| history.entry(command))).expect("valid entries");
    for round in 0..ROUNDS {
        for batch in history.round(round).chunks(entries) {
            for reply in store.apply(batch).expect("valid entries") {
                duplicates += u32::from(reply.duplicate);
                add_reply(&mut replies, &reply);
            }
        }
        if round == 2 {
            split(&store, &mut history);
        }
        if round % 3 == 2 {
            store.flush();
            store = store.crash();
        }
        add_records(&mut records, &store);
    }
    assert!(duplicates > 0 && store.state().dedup.evicted_ms > 0, "results are found and evicted");
    [records.finalize(), replies.finalize()]
}

/// Splits the upper half of the ring off.
fn split(store: &Store, history: &mut History) {
    let (mut overlay, mut state) = (store.overlay(), store.state());
    let at = Position { term: 1, index: 1 };
    state.membership = Membership { at, joint: false, replicas: BTreeSet::from([11]) };
    let keyspaces = BTreeMap::from([(KEYSPACE, EntityRule::Whole)]);
    let (term, index, payload) = history.entry(Command::Split(SplitShard {
        planned: PlannedState { epoch: 1, membership: at },
        at: 1 << 63,
        child: 2,
        replicas: BTreeMap::from([(11, 21)]),
        rules: EntityRules { hash_seed: 7, keyspaces },
    }));
    let Payload::Command(entry) = payload else { unreachable!("a split is a command") };
    let applied = apply(&mut overlay, &mut state, Position { term, index }, &entry, None);
    assert!(applied.expect("a valid entry").child.is_some(), "the split is accepted");
    store.write(&mut state, overlay);
}

fn add_records(digest: &mut Hasher, store: &Store) {
    for (key, value) in store.raw() {
        add_bytes(digest, &key);
        add_bytes(digest, &value);
    }
}

fn add_reply(digest: &mut Hasher, reply: &Reply) {
    let (kind, number, results): (u64, u64, &[OperationResult]) = match &reply.outcome {
        Outcome::Applied { version, results } => (1, *version, results),
        Outcome::ConditionFailed { results } => (2, 0, results),
        Outcome::RangeDeleted { deleted, .. } => (3, u64::from(*deleted), &[]),
        Outcome::StaleRoute { .. } => (4, 0, &[]),
        Outcome::RetryWindowPassed => (5, 0, &[]),
        Outcome::Overloaded { .. } => (6, 0, &[]),
        Outcome::Invalid { .. } => (7, 0, &[]),
        Outcome::Noted { version, note } => {
            add_bytes(digest, note);
            (8, *version, &[])
        }
        Outcome::Step(outcome) => {
            add_bytes(digest, &outcome.encode());
            (9, 0, &[])
        }
        Outcome::Round(replies) => {
            replies.iter().for_each(|reply| add_reply(digest, reply));
            (10, replies.len() as u64, &[])
        }
        Outcome::Locked { entity } => (11, entity.position, &[]),
        Outcome::ImportTooOld { oldest } => (12, *oldest, &[]),
        Outcome::Pinned(PinOutcome::Held { until_ms }) => (13, *until_ms, &[]),
        Outcome::Pinned(PinOutcome::Gone { oldest }) => (14, *oldest, &[]),
        Outcome::Pinned(PinOutcome::OutOfRange) => (15, 0, &[]),
        Outcome::Reshaped(reshaped) => (16, reshaped.as_ref().map_or(0, |it| it.version), &[]),
        Outcome::RangeTooLarge { limit } => (17, u64::from(*limit), &[]),
        Outcome::CreatedInFuture => (18, 0, &[]),
        other => panic!("no request of the histories gets {other:?}"),
    };
    add_numbers(digest, &[kind, number, reply.term, reply.index]);
    add_numbers(digest, &[reply.duplicate.into(), reply.or_earlier.into()]);
    for result in results {
        let counter = result.counter.unwrap_or(i64::MIN) as u64;
        add_numbers(digest, &[result.condition_failed.into(), counter]);
        if let Some(current) = &result.current {
            add_numbers(digest, &[current.version, current.expires_at]);
            add_bytes(digest, current.value.as_deref().unwrap_or_default());
        }
    }
}

fn add_numbers(digest: &mut Hasher, numbers: &[u64]) {
    numbers.iter().for_each(|number| digest.update(&number.to_be_bytes()));
}

fn add_bytes(digest: &mut Hasher, bytes: &[u8]) {
    add_numbers(digest, &[bytes.len() as u64]);
    digest.update(bytes);
}

/// The clients and the leader of a history.
#[derive(Default)]
struct History {
    random: u64,
    now_ms: u64,
    index: u64,
    sequences: [u64; CLIENTS as usize],
    sent: Vec<Write>,
}

impl History {
    /// Returns a random number below `end`. A library's sequence could change with its version.
    fn below(&mut self, end: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % end
    }

    fn entry(&mut self, command: Command) -> Entry {
        self.index += 1;
        let timestamp = self.now_ms << 16;
        let entry = TimestampedCommand { timestamp, ceiling: timestamp + (250 << 16), command };
        (1 + self.index / 50, self.index, Payload::Command(entry.encode()))
    }

    /// Returns entries of 1 to 200 writes. Even rounds have only plain puts, whose batches are
    /// never read.
    fn round(&mut self, round: usize) -> Vec<Entry> {
        // Results become old enough to evict when space is short, and once also without that.
        self.now_ms += if round == 5 { 700_000 } else { 70_000 };
        let entry = |_| {
            self.now_ms += self.below(20);
            let most = [3, 200][self.below(2) as usize];
            let writes = (0..=self.below(most)).map(|_| self.write(round % 2 == 1)).collect();
            self.entry(Command::Writes(writes))
        };
        (0..ROUND_ENTRIES).map(entry).collect()
    }

    fn write(&mut self, is_mixed: bool) -> Write {
        if is_mixed && self.below(10) == 0 {
            let back = self.below(self.sent.len().min(1_500) as u64) as usize;
            let mut retry = self.sent[self.sent.len() - 1 - back].clone();
            // Some use the sequence again, with another creation time.
            retry.id.created_ms += u64::from(self.below(8) == 0);
            return retry;
        }
        let client = self.below(CLIENTS);
        self.sequences[client as usize] += 1;
        let sequence = self.sequences[client as usize];
        // The last client never advances its watermark.
        let lag = [0, 20, 150, u64::MAX][client as usize];
        let lowest_unanswered = sequence.saturating_sub(lag);
        let id = RequestId { client, sequence, created_ms: self.now_ms, lowest_unanswered };
        let operations = match is_mixed.then(|| self.below(30)) {
            Some(0) => vec![self.delete_range()],
            Some(1..10) => (0..=self.below(3)).map(|_| self.operation()).collect(),
            _ => vec![self.put()],
        };
        let position = if self.below(20) == 0 { u64::MAX } else { 5 };
        self.sent.push(Write { position, ..request(id, operations) });
        self.sent[self.sent.len() - 1].clone()
    }

    /// Returns a key that may be long, and may have a zero byte.
    fn key(&mut self) -> String {
        let suffix = ["", "\0", "/a-suffix-of-some-length"][self.below(3) as usize];
        format!("k{:03}{suffix}", self.below(200))
    }

    fn put(&mut self) -> Operation {
        let value = Bytes::from(vec![b'0' + self.below(10) as u8; self.below(600) as usize]);
        let ttl_ms = [0, 0, 100_000][self.below(3) as usize];
        operation(&self.key(), Change::Put { value, lifetime: Lifetime::Ttl(ttl_ms) })
    }

    fn operation(&mut self) -> Operation {
        let counter = format!("counter{}", self.below(4));
        match self.below(8) {
            0 => when(Condition::IfAbsent, self.put()),
            1 => when(Condition::IfPresent, self.put()),
            2 => operation(&self.key(), Change::Delete),
            3 => operation(&self.key(), Change::Get),
            4 => operation(&self.key(), Change::Touch { lifetime: Lifetime::Ttl(50_000) }),
            5 => operation(&self.key(), Change::Increment { by: 1 }),
            6 => operation(
                &counter,
                Change::IncrementKeepTtl { by: -3, lifetime: Lifetime::Ttl(90_000) },
            ),
            _ => operation(
                &counter,
                Change::IncrementWithin { by: 4, lifetime: Lifetime::FOREVER, min: -9, max: 9 },
            ),
        }
    }

    fn delete_range(&mut self) -> Operation {
        let (end, fence) = (Bytes::new(), NO_FENCE);
        let range = DeleteRange { end, limit: 3, fence, atomic: false, hashing: None };
        operation(&self.key(), Change::DeleteRange(range))
    }
}
