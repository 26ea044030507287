//! Tracks a load's acknowledged, unknown and in-flight writes per key, and checks reads against
//! them. Performs no I/O and reads no clock.
//!
//! **Why the check is sound.** Each key has one writer, which waits for a response before it writes
//! again. A key's acknowledged writes are therefore totally ordered, and a later read must return
//! the last one. A write with an unknown outcome may take effect at any time after it was sent, so
//! its key is *retired* and never written again. A retired key may hold the last acknowledged value
//! or that of the unknown write. Any other value is a lost write.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_client::NodeId;
use coracle_client::topology::ShardId;

/// Value size, typical of a small record.
const VALUE_BYTES: usize = 128;

/// A key of the load.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct KeyId(pub u64);

/// A write in flight.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The key's id.
    pub id: KeyId,
    /// Sequence number among the key's writes, starting at 1.
    pub sequence: u64,
    /// The key's bytes.
    pub key: Bytes,
    /// The value's bytes.
    pub value: Bytes,
    number: u64,
}

/// The values that a read of a key may return.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Expected {
    /// Sequence number of the last acknowledged write, or 0 if there is none.
    pub acknowledged: u64,
    /// Number of acknowledged writes.
    pub acknowledgements: u64,
    /// A later write that may have been applied.
    pub unknown: Option<u64>,
}

/// Result of checking a read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// The read returned the last acknowledged write, or nothing if there was none.
    Kept,
    /// The read returned the write with the unknown outcome.
    UnknownApplied,
    /// An acknowledged write is missing.
    Lost,
}

/// Write statistics of one shard.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ShardWrites {
    /// The node that acknowledged the latest write.
    pub node: NodeId,
    /// Acknowledged writes.
    pub writes: u64,
}

/// Recovery of the shards that a killed node led.
#[derive(Clone, Debug)]
pub struct Failover {
    /// The killed node.
    pub victim: NodeId,
    /// Time of the kill.
    pub killed_at: Instant,
    /// The shards that it led.
    pub led: BTreeSet<ShardId>,
    /// Per shard, the time from the kill to the first write acknowledged by another node.
    pub first_writes: BTreeMap<ShardId, Duration>,
    /// Whether the node was restored, so that its own answers count again.
    pub has_returned: bool,
}

/// What the writers have found when they read their keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReadBack {
    /// Keys read back since the last fault.
    pub read: usize,
    /// Keys still to be read back.
    pub left: usize,
    /// Acknowledged writes that any read found missing.
    pub lost: usize,
}

/// The record of all writes, shared by the writers. See the module documentation.
pub struct Ledger {
    /// Key prefix that separates this run from others.
    run: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: Vec<Expected>,
    next_sequence: HashMap<KeyId, u64>,
    /// The shard that last acknowledged each key.
    shard_of: HashMap<KeyId, ShardId>,
    shards: BTreeMap<ShardId, ShardWrites>,
    in_flight: BTreeMap<u64, KeyId>,
    attempts: u64,
    acknowledged: u64,
    failover: Option<Failover>,
    /// Keys to be read before their next write, which would hide a loss.
    unread: BTreeSet<KeyId>,
    read_back: usize,
    /// Missing writes, by key and sequence number.
    lost: BTreeSet<(KeyId, u64)>,
}

impl Ledger {
    /// Creates an empty ledger. `run` must be unique among runs on the same cluster.
    pub fn new(run: impl Into<String>) -> Ledger {
        Ledger { run: run.into(), state: Mutex::default() }
    }

    /// Allocates an unused key for a single writer.
    pub fn new_key(&self) -> KeyId {
        let mut state = self.state();
        state.keys.push(Expected::default());
        KeyId(state.keys.len() as u64 - 1)
    }

    /// Returns the key's bytes.
    pub fn key(&self, id: KeyId) -> Bytes {
        Bytes::from(format!("load/{}/{:06}", self.run, id.0))
    }

    /// Records the start of a key's next write.
    pub fn begin(&self, id: KeyId) -> Attempt {
        let mut state = self.state();
        assert!(state.keys[id.0 as usize].unknown.is_none(), "write to a retired key");
        let sequence = state.next_sequence.entry(id).or_insert(0);
        *sequence += 1;
        let sequence = *sequence;
        state.attempts += 1;
        let number = state.attempts;
        state.in_flight.insert(number, id);
        Attempt { id, sequence, key: self.key(id), value: value(id, sequence), number }
    }

    /// Records that `node` acknowledged the write.
    pub fn acknowledged(&self, attempt: &Attempt, shard: ShardId, node: NodeId, at: Instant) {
        let mut state = self.state();
        state.in_flight.remove(&attempt.number);
        let key = &mut state.keys[attempt.id.0 as usize];
        key.acknowledged = attempt.sequence;
        key.acknowledgements += 1;
        state.acknowledged += 1;
        state.shard_of.insert(attempt.id, shard);
        let stats = state.shards.entry(shard).or_insert(ShardWrites { node, writes: 0 });
        stats.node = node;
        stats.writes += 1;
        if let Some(failover) = &mut state.failover {
            // A response from the killed node may still have been in flight.
            if (node != failover.victim || failover.has_returned) && failover.led.contains(&shard) {
                let after = at.saturating_duration_since(failover.killed_at);
                failover.first_writes.entry(shard).or_insert(after);
            }
        }
    }

    /// Records that the write was not applied and never will be.
    pub fn refused(&self, attempt: &Attempt) {
        self.state().in_flight.remove(&attempt.number);
    }

    /// Records that the write's outcome is unknown, and retires the key.
    pub fn unknown(&self, attempt: &Attempt) {
        let mut state = self.state();
        state.in_flight.remove(&attempt.number);
        state.keys[attempt.id.0 as usize].unknown = Some(attempt.sequence);
        state.unread.remove(&attempt.id);
    }

    /// Returns the values that a read of the key may return now.
    pub fn expected(&self, id: KeyId) -> Expected {
        self.state().keys[id.0 as usize]
    }

    /// Returns every written key with its expected values.
    pub fn all(&self) -> Vec<(KeyId, Expected)> {
        let state = self.state();
        let keys =
            state.keys.iter().enumerate().map(|(id, expected)| (KeyId(id as u64), *expected));
        keys.filter(|(_, expected)| *expected != Expected::default()).collect()
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledgements(&self) -> u64 {
        self.state().acknowledged
    }

    /// Returns the statistics of each shard that acknowledged a write.
    pub fn shards(&self) -> BTreeMap<ShardId, ShardWrites> {
        self.state().shards.clone()
    }

    /// Returns the numbers of the in-flight writes whose key was last seen on one of `shards`.
    pub fn in_flight_on(&self, shards: &BTreeSet<ShardId>) -> BTreeSet<u64> {
        let state = self.state();
        let on = |id: &KeyId| state.shard_of.get(id).is_some_and(|shard| shards.contains(shard));
        state.in_flight.iter().filter(|(_, id)| on(id)).map(|(number, _)| *number).collect()
    }

    /// Starts recording the first write on each shard that a killed node led.
    pub fn watch_failover(&self, victim: NodeId, led: BTreeSet<ShardId>, killed_at: Instant) {
        let first_writes = BTreeMap::new();
        self.state().failover =
            Some(Failover { victim, killed_at, led, first_writes, has_returned: false });
    }

    /// Records that a node runs freely again. If no election took place, it still leads.
    pub fn returned(&self, node: NodeId) {
        if let Some(failover) = &mut self.state().failover {
            failover.has_returned |= failover.victim == node;
        }
    }

    /// Counts an acknowledged write to a key that is not checked, for its shard's load.
    pub fn add_load(&self, shard: ShardId, node: NodeId) {
        let mut state = self.state();
        let stats = state.shards.entry(shard).or_insert(ShardWrites { node, writes: 0 });
        *stats = ShardWrites { node, writes: stats.writes + 1 };
    }

    /// Makes the writers read each written key that is not retired before they write it again.
    pub fn ask_read_back(&self) {
        let keys = self.all().into_iter().map(|(id, _)| id);
        let mut state = self.state();
        let unread = keys.filter(|id| state.keys[id.0 as usize].unknown.is_none()).collect();
        state.unread = unread;
        state.read_back = 0;
    }

    /// Returns whether the key must be read before its next write.
    pub fn is_unread(&self, id: KeyId) -> bool {
        self.state().unread.contains(&id)
    }

    /// Checks and records a writer's read. It counts as a read-back only if the key `was_unread`
    /// when the read began.
    pub fn record_read(&self, id: KeyId, found: Option<&[u8]>, was_unread: bool) -> Verdict {
        let mut state = self.state();
        let expected = state.keys[id.0 as usize];
        let verdict = check_read(id, &expected, found);
        if verdict == Verdict::Lost {
            state.lost.insert((id, expected.acknowledged));
        }
        if was_unread && state.unread.remove(&id) {
            state.read_back += 1;
        }
        verdict
    }

    /// Returns what the writers' reads have found.
    pub fn read_back(&self) -> ReadBack {
        let state = self.state();
        ReadBack { read: state.read_back, left: state.unread.len(), lost: state.lost.len() }
    }

    /// Returns the failover measurements so far.
    pub fn failover(&self) -> Option<Failover> {
        self.state().failover.clone()
    }

    /// Checks a value that was read while no write to the key was in flight.
    pub fn check_read(&self, id: KeyId, found: Option<&[u8]>) -> Verdict {
        check_read(id, &self.expected(id), found)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No method panics partway through an update, so poisoned state is still consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn check_read(id: KeyId, expected: &Expected, found: Option<&[u8]>) -> Verdict {
    let is = |sequence: u64| match sequence {
        0 => found.is_none(),
        written => found.is_some_and(|found| found == value(id, written)),
    };
    if is(expected.acknowledged) {
        Verdict::Kept
    } else if expected.unknown.is_some_and(is) {
        Verdict::UnknownApplied
    } else {
        Verdict::Lost
    }
}

/// Returns the unique value of one write.
fn value(id: KeyId, sequence: u64) -> Bytes {
    let mut text = format!("{:06}:{sequence}:", id.0).into_bytes();
    text.resize(VALUE_BYTES.max(text.len()), b'.');
    Bytes::from(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);
    const NODE: NodeId = NodeId(1);

    fn acknowledge(ledger: &Ledger, id: KeyId) -> Attempt {
        let attempt = ledger.begin(id);
        ledger.acknowledged(&attempt, SHARD, NODE, Instant::now());
        attempt
    }

    #[test]
    fn only_the_last_acknowledged_write_is_right() {
        let ledger = Ledger::new("t");
        let id = ledger.new_key();
        assert_eq!(ledger.check_read(id, None), Verdict::Kept);
        assert_eq!(ledger.check_read(id, Some(b"x")), Verdict::Lost);
        let first = acknowledge(&ledger, id);
        let second = acknowledge(&ledger, id);
        assert_eq!(ledger.check_read(id, Some(&second.value)), Verdict::Kept);
        for wrong in [None, Some(&first.value[..]), Some(&second.value[1..])] {
            assert_eq!(ledger.check_read(id, wrong), Verdict::Lost);
        }
        assert_eq!(ledger.acknowledgements(), 2);
        assert_eq!(ledger.all().len(), 1);
    }

    #[test]
    fn a_loss_found_after_a_fault_counts_once_and_outlasts_the_next_write() {
        let ledger = Ledger::new("t");
        let (kept, deleted, _unwritten) = (ledger.new_key(), ledger.new_key(), ledger.new_key());
        let written = acknowledge(&ledger, kept);
        acknowledge(&ledger, deleted);
        ledger.ask_read_back();
        ledger.record_read(kept, Some(&written.value), false);
        assert!(ledger.is_unread(kept), "that read began before the fault");
        ledger.record_read(kept, Some(&written.value), true);
        assert_eq!(ledger.read_back(), ReadBack { read: 1, left: 1, lost: 0 });
        ledger.record_read(deleted, None, true);
        ledger.record_read(deleted, None, false);
        acknowledge(&ledger, deleted);
        assert_eq!(ledger.read_back(), ReadBack { read: 2, left: 0, lost: 1 });
    }

    #[test]
    fn a_refused_write_must_not_be_there() {
        let ledger = Ledger::new("t");
        let id = ledger.new_key();
        let refused = ledger.begin(id);
        ledger.refused(&refused);
        assert_eq!(ledger.check_read(id, Some(&refused.value)), Verdict::Lost);
        let kept = acknowledge(&ledger, id);
        assert_eq!(ledger.check_read(id, Some(&kept.value)), Verdict::Kept);
    }

    #[test]
    fn an_unknown_write_may_be_there_and_retires_the_key() {
        let ledger = Ledger::new("t");
        let id = ledger.new_key();
        let acknowledged = acknowledge(&ledger, id);
        let unknown = ledger.begin(id);
        ledger.unknown(&unknown);
        assert_eq!(ledger.check_read(id, Some(&acknowledged.value)), Verdict::Kept);
        assert_eq!(ledger.check_read(id, Some(&unknown.value)), Verdict::UnknownApplied);
        assert_eq!(ledger.check_read(id, None), Verdict::Lost);
        let again = std::panic::catch_unwind(|| ledger.begin(id));
        assert!(again.is_err(), "a retired key was written again");
    }

    #[test]
    fn an_unknown_first_write_may_also_be_absent() {
        let ledger = Ledger::new("t");
        let id = ledger.new_key();
        let unknown = ledger.begin(id);
        ledger.unknown(&unknown);
        assert_eq!(ledger.check_read(id, None), Verdict::Kept);
        assert_eq!(ledger.check_read(id, Some(&unknown.value)), Verdict::UnknownApplied);
        assert_eq!(ledger.all().len(), 1);
    }

    #[test]
    fn in_flight_writes_are_tracked_by_shard() {
        let ledger = Ledger::new("t");
        let (id, other) = (ledger.new_key(), ledger.new_key());
        acknowledge(&ledger, id);
        let (pending, _unseen) = (ledger.begin(id), ledger.begin(other));
        let shards = BTreeSet::from([SHARD]);
        let before = ledger.in_flight_on(&shards);
        assert_eq!(before.len(), 1);
        assert!(ledger.in_flight_on(&BTreeSet::from([ShardId(2)])).is_empty());
        ledger.refused(&pending);
        assert!(ledger.in_flight_on(&shards).is_empty());
    }

    #[test]
    fn a_failover_ends_with_another_nodes_answer() {
        let ledger = Ledger::new("t");
        let id = ledger.new_key();
        let killed = Instant::now();
        ledger.watch_failover(NODE, BTreeSet::from([SHARD]), killed);
        acknowledge(&ledger, id);
        assert!(ledger.failover().unwrap().first_writes.is_empty());
        for ms in [300, 400] {
            let attempt = ledger.begin(id);
            ledger.acknowledged(&attempt, SHARD, NodeId(2), killed + Duration::from_millis(ms));
        }
        let first = ledger.failover().unwrap().first_writes;
        assert_eq!(first, BTreeMap::from([(SHARD, Duration::from_millis(300))]));
    }
}
