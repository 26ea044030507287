//! Provides request builders and a test group for the apply tests.

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{
    Change, Command, Condition, Lifetime, Operation, RequestId, TimestampedCommand, Write,
};

use crate::apply_store::{Payload, Store};

pub(crate) const KEYSPACE: u32 = 1;
pub(crate) const START_MS: u64 = 1_700_000_000_000;

/// A replica with a fake leader, which timestamps entries with `now_ms` and applies them one at a
/// time.
pub(crate) struct TestGroup {
    pub(crate) store: Store,
    pub(crate) now_ms: u64,
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) active_version: u32,
}

impl TestGroup {
    /// Creates a group that owns the whole ring at epoch 1.
    pub(crate) fn new(bounds: Bounds) -> TestGroup {
        let mut group = TestGroup::fresh(bounds);
        let descriptor = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
        group.entry(Command::InitDescriptor(descriptor));
        group
    }

    /// Creates a group without a descriptor.
    pub(crate) fn fresh(bounds: Bounds) -> TestGroup {
        let (store, active_version) = (Store::new(bounds), coracle_proto::formats::FLOOR);
        TestGroup { store, now_ms: START_MS, term: 1, index: 0, active_version }
    }

    pub(crate) fn entry(&mut self, command: Command) -> Vec<Reply> {
        let timestamp = self.now_ms << 16;
        self.index += 1;
        let entry = TimestampedCommand { timestamp, ceiling: timestamp + (250 << 16), command }
            .encode_at(self.active_version);
        let log = [(self.term, self.index, Payload::Command(entry))];
        self.store.apply(&log).expect("a valid entry")
    }

    pub(crate) fn write(&mut self, request: Write) -> Reply {
        let mut replies = self.entry(Command::Writes(vec![request]));
        assert_eq!(replies.len(), 1, "one reply per request");
        replies.remove(0)
    }

    /// Reads a key at the group clock.
    pub(crate) fn read(&self, key: &str) -> Option<Bytes> {
        self.read_at(key, self.store.state().clock)
    }

    pub(crate) fn read_at(&self, key: &str, version: u64) -> Option<Bytes> {
        self.store.read(KEYSPACE, key.as_bytes(), version).map(|(_, value)| value)
    }

    /// Returns an id created now, whose client watermark retains all results.
    pub(crate) fn id(&self, client: u64, sequence: u64) -> RequestId {
        RequestId { client, sequence, created_ms: self.now_ms, lowest_unanswered: 0 }
    }
}

pub(crate) fn request(id: RequestId, operations: Vec<Operation>) -> Write {
    Write { id, keyspace: KEYSPACE, position: 5, epoch: 0, operations }
}

pub(crate) fn operation(key: &str, change: Change) -> Operation {
    Operation { key: Bytes::copy_from_slice(key.as_bytes()), condition: None, change }
}

pub(crate) fn put(key: &str, value: &str) -> Operation {
    put_for(key, value, 0)
}

pub(crate) fn put_for(key: &str, value: &str, ttl_ms: u64) -> Operation {
    operation(
        key,
        Change::Put {
            value: Bytes::copy_from_slice(value.as_bytes()),
            lifetime: Lifetime::Ttl(ttl_ms),
        },
    )
}

pub(crate) fn increment(key: &str, by: i64) -> Operation {
    operation(key, Change::Increment { by })
}

pub(crate) fn when(condition: Condition, operation: Operation) -> Operation {
    Operation { condition: Some(condition), ..operation }
}

pub(crate) fn applied_version(reply: &Reply) -> u64 {
    match &reply.outcome {
        Outcome::Applied { version, .. } => *version,
        other => panic!("not applied: {other:?}"),
    }
}

pub(crate) fn counter(reply: &Reply) -> Option<i64> {
    match &reply.outcome {
        Outcome::Applied { results, .. } => results.last().and_then(|result| result.counter),
        other => panic!("not applied: {other:?}"),
    }
}
