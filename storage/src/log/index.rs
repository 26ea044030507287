//! Maintains the log's in-memory index: each replica's vote, positions and entries, record
//! locations, live bytes per segment, and cached payloads.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;

use super::cache::{CacheKey, EntryCache, PayloadState, Payloads};
use super::record::{HEADER_LEN, Kind, LogEntry, RecordHeader, ReplicaId, u64_at};
use crate::error::Error;

/// Loss of acknowledged data in one replica. The replica must not vote, acknowledge or serve; it is
/// destroyed and rebuilt from its group under a fresh id.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct Damage {
    /// The affected replica.
    pub replica: ReplicaId,
    /// The damaged file.
    pub file: PathBuf,
    /// Byte offset in the file.
    pub offset: u64,
    /// The check that failed.
    pub why: String,
}

impl Damage {
    /// Extracts the damage from an error.
    pub(crate) fn from_error(replica: ReplicaId, error: &Error) -> Damage {
        let (file, offset, why) = match error {
            Error::Corruption { file, offset, why } => (file.clone(), *offset, why.clone()),
            Error::Io { path, source } => (path.clone(), 0, source.to_string()),
            other => (PathBuf::new(), 0, other.to_string()),
        };
        Damage { replica, file, offset, why }
    }

    /// Returns the error for any call on this replica.
    pub(crate) fn error(&self) -> Error {
        let Damage { replica, file, offset, why } = self;
        let why = format!("{} is damaged at byte {offset}: {why}", file.display());
        Error::Recovering { replica: *replica, why }
    }

    /// Encodes the record body: the offset, then file and reason separated by a newline.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = self.offset.to_le_bytes().to_vec();
        body.extend_from_slice(format!("{}\n{}", self.file.display(), self.why).as_bytes());
        body
    }

    /// Decodes a record body. Unreadable fields stay empty, since only the fact of the damage
    /// matters.
    pub(crate) fn decode(replica: ReplicaId, body: &[u8]) -> Damage {
        let offset = u64_at(body, 0).unwrap_or(0);
        let text = String::from_utf8_lossy(body.get(8..).unwrap_or_default()).into_owned();
        let (file, why) = text.split_once('\n').unwrap_or(("", &text));
        Damage { replica, file: PathBuf::from(file), offset, why: why.to_owned() }
    }
}

/// Sequence number of a queued operation.
pub(crate) type OpSeq = u64;

/// Location of a record on disk.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    /// Offset of the record header.
    pub(crate) offset: u64,
    pub(crate) body_len: u32,
    pub(crate) body_crc: u32,
}

impl Location {
    pub(crate) fn new(segment: u64, offset: u64, header: &RecordHeader) -> Location {
        Location { segment, offset, body_len: header.body_len, body_crc: header.body_crc }
    }

    pub(crate) fn body_offset(&self) -> u64 {
        self.offset + HEADER_LEN as u64
    }

    pub(crate) fn record_len(&self) -> u64 {
        HEADER_LEN as u64 + u64::from(self.body_len)
    }
}

/// One entry in the index.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) id: [u8; 16],
    pub(crate) payload_len: u32,
    /// Sequence number of the append. Distinguishes entries at an index that was truncated and
    /// appended again.
    pub(crate) seq: OpSeq,
    /// None until it is written.
    pub(crate) location: Option<Location>,
    /// None once evicted, which happens only after the entry is written.
    pub(crate) payload: Option<Bytes>,
}

/// Memory per entry besides its payload: its slot and its key in the eviction queue.
pub(crate) const SLOT_BYTES: u64 = (size_of::<Slot>() + size_of::<CacheKey>()) as u64;
/// Slot capacity that a short log keeps allocated.
const SLOTS_KEPT: usize = 1024;

/// A value whose newest record supersedes all earlier ones.
#[derive(Clone, Debug)]
pub(crate) struct Stored<T> {
    pub(crate) value: T,
    pub(crate) seq: OpSeq,
    /// None until it is written.
    pub(crate) location: Option<Location>,
}

impl<T> Stored<T> {
    pub(crate) fn queued(value: T, seq: OpSeq) -> Stored<T> {
        Stored { value, seq, location: None }
    }
}

/// Bytes of live records per segment. Invariant: the sum over all live records, and no segment with
/// 0.
#[derive(Clone, Default, Debug)]
pub(crate) struct LiveBytes(BTreeMap<u64, u64>);

impl LiveBytes {
    pub(crate) fn add(&mut self, location: Location) {
        *self.0.entry(location.segment).or_default() += location.record_len();
    }

    pub(crate) fn remove(&mut self, location: Option<Location>) {
        let Some(location) = location else { return };
        let bytes =
            self.0.get_mut(&location.segment).expect("the record was counted in its segment");
        *bytes = bytes
            .checked_sub(location.record_len())
            .expect("a segment's live bytes include this record");
        if *bytes == 0 {
            self.0.remove(&location.segment);
        }
    }

    pub(crate) fn bytes_in(&self, segment: u64) -> u64 {
        self.0.get(&segment).copied().unwrap_or(0)
    }

    pub(crate) fn oldest(&self) -> Option<u64> {
        self.0.keys().next().copied()
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().sum()
    }
}

/// Index state of one replica.
///
/// Invariants: entries are consecutive from `first`; with a purge position and entries, `first` is
/// the one after it; a replica with `damage` has no entries.
#[derive(Debug)]
pub(crate) struct ReplicaLog {
    /// Number of the batch that created the replica; 0 until that batch is written.
    pub(crate) created: Stored<u64>,
    pub(crate) vote: Option<Stored<Bytes>>,
    pub(crate) committed: Option<Stored<Bytes>>,
    pub(crate) purged: Option<Stored<(u64, [u8; 16])>>,
    /// Reason why the replica is recovering.
    pub(crate) damage: Option<Stored<Damage>>,
    pub(crate) first: u64,
    pub(crate) entries: VecDeque<Slot>,
    pub(crate) payload_bytes: u64,
    /// Live entries only, by segment.
    pub(crate) entries_live: LiveBytes,
}

impl ReplicaLog {
    pub(crate) fn new(created: Stored<u64>) -> ReplicaLog {
        ReplicaLog {
            created,
            vote: None,
            committed: None,
            purged: None,
            damage: None,
            first: 0,
            entries: VecDeque::new(),
            payload_bytes: 0,
            entries_live: LiveBytes::default(),
        }
    }

    /// Returns the index after the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub(crate) fn slot(&self, index: u64) -> Option<&Slot> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.entries.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(crate) fn purged(&self) -> Option<(u64, [u8; 16])> {
        self.purged.as_ref().map(|purged| purged.value)
    }

    pub(crate) fn last(&self) -> Option<(u64, [u8; 16])> {
        match self.entries.back() {
            Some(slot) => Some((self.end() - 1, slot.id)),
            None => self.purged(),
        }
    }

    /// Returns the locations of all records other than entries.
    fn locations(&self) -> impl Iterator<Item = Location> + '_ {
        let stored = [
            self.created.location,
            self.vote.as_ref().and_then(|stored| stored.location),
            self.committed.as_ref().and_then(|stored| stored.location),
            self.purged.as_ref().and_then(|stored| stored.location),
            self.damage.as_ref().and_then(|stored| stored.location),
        ];
        stored.into_iter().flatten()
    }
}

/// The log's in-memory index.
pub(crate) struct Index {
    pub(crate) replicas: BTreeMap<ReplicaId, ReplicaLog>,
    /// Tombstones of destroyed replicas.
    pub(crate) destroyed: BTreeMap<ReplicaId, Stored<()>>,
    pub(crate) live: LiveBytes,
    pub(crate) cache: EntryCache,
}

impl Index {
    pub(crate) fn new(cache_bytes: u64) -> Index {
        Index {
            replicas: BTreeMap::new(),
            destroyed: BTreeMap::new(),
            live: LiveBytes::default(),
            cache: EntryCache::new(cache_bytes),
        }
    }

    fn replica_mut(&mut self, id: ReplicaId) -> &mut ReplicaLog {
        self.replicas.get_mut(&id).expect("the caller has checked that the replica is known")
    }

    pub(crate) fn create(&mut self, id: ReplicaId, seq: OpSeq) {
        let previous = self.replicas.insert(id, ReplicaLog::new(Stored::queued(0, seq)));
        assert!(previous.is_none(), "a replica is created once");
    }

    /// Adds a replica recovered from disk.
    pub(crate) fn restore(&mut self, id: ReplicaId, replica: ReplicaLog) {
        for location in replica.locations() {
            self.live.add(location);
        }
        for slot in &replica.entries {
            // Replay has already filled the replica's own `entries_live`.
            self.live.add(slot.location.expect("a recovered entry has a location"));
        }
        self.replicas.insert(id, replica);
    }

    pub(crate) fn restore_destroyed(&mut self, id: ReplicaId, location: Location) {
        self.live.add(location);
        self.destroyed.insert(id, Stored { value: (), seq: 0, location: Some(location) });
    }

    pub(crate) fn destroy(&mut self, id: ReplicaId, seq: OpSeq) {
        self.truncate(id, 0);
        let replica = self.replicas.remove(&id).expect("the caller has checked that it is known");
        for location in replica.locations() {
            self.live.remove(Some(location));
        }
        self.destroyed.insert(id, Stored::queued((), seq));
    }

    pub(crate) fn forget(&mut self, id: ReplicaId) {
        if let Some(stored) = self.destroyed.remove(&id) {
            self.live.remove(stored.location);
        }
    }

    pub(crate) fn append(&mut self, id: ReplicaId, entries: &[LogEntry], seq: OpSeq) {
        let replica =
            self.replicas.get_mut(&id).expect("the caller has checked that the replica is known");
        for entry in entries {
            if replica.entries.is_empty() {
                replica.first = entry.index;
            }
            assert_eq!(entry.index, replica.end(), "entries of a replica are consecutive");
            replica.payload_bytes += entry.payload.len() as u64;
            replica.entries.push_back(Slot {
                id: entry.id,
                payload_len: entry.payload.len() as u32,
                seq,
                location: None,
                payload: Some(entry.payload.clone()),
            });
            self.cache.added((id, entry.index, seq), entry.payload.len() as u64);
        }
    }

    /// Removes all entries from `from` on.
    pub(crate) fn truncate(&mut self, id: ReplicaId, from: u64) {
        while self
            .replicas
            .get(&id)
            .is_some_and(|replica| !replica.entries.is_empty() && replica.end() > from)
        {
            let slot = self.replica_mut(id).entries.pop_back();
            self.release_slot(id, slot);
        }
    }

    pub(crate) fn purge(&mut self, id: ReplicaId, upto: (u64, [u8; 16]), seq: OpSeq) {
        let old = self.replica_mut(id).purged.replace(Stored::queued(upto, seq));
        self.live.remove(old.and_then(|old| old.location));
        while self.replica_mut(id).entries.front().is_some() && self.replica_mut(id).first <= upto.0
        {
            let replica = self.replica_mut(id);
            let slot = replica.entries.pop_front();
            replica.first += 1;
            self.release_slot(id, slot);
        }
        // Release memory after a long log has shrunk.
        let entries = &mut self.replica_mut(id).entries;
        if entries.capacity() > 4 * entries.len().max(SLOTS_KEPT) {
            entries.shrink_to(2 * entries.len().max(SLOTS_KEPT));
        }
    }

    /// Returns the memory used by all entries, excluding payloads.
    pub(crate) fn bytes(&self) -> u64 {
        self.replicas.values().map(|replica| replica.entries.len() as u64 * SLOT_BYTES).sum()
    }

    fn release_slot(&mut self, id: ReplicaId, slot: Option<Slot>) {
        let slot = slot.expect("the caller has checked that an entry exists");
        self.live.remove(slot.location);
        if slot.payload.is_some() {
            self.cache.removed(u64::from(slot.payload_len));
        }
        let replica = self.replica_mut(id);
        replica.entries_live.remove(slot.location);
        replica.payload_bytes -= u64::from(slot.payload_len);
    }

    pub(crate) fn set_vote(&mut self, id: ReplicaId, vote: Bytes, seq: OpSeq) {
        let old = self.replica_mut(id).vote.replace(Stored::queued(vote, seq));
        self.live.remove(old.and_then(|old| old.location));
    }

    pub(crate) fn set_committed(&mut self, id: ReplicaId, committed: Bytes, seq: OpSeq) {
        let stored = &mut self.replica_mut(id).committed;
        // The previous record stays live until this one is written, which may take long because no
        // caller waits for it.
        let location = stored.as_ref().and_then(|stored| stored.location);
        *stored = Some(Stored { value: committed, seq, location });
    }

    /// Marks a replica as damaged and drops everything but its id and the reason.
    pub(crate) fn set_damage(&mut self, damage: Damage, seq: OpSeq) {
        let id = damage.replica;
        self.truncate(id, 0);
        let replica = self.replica_mut(id);
        let old = [
            replica.vote.take().and_then(|stored| stored.location),
            replica.committed.take().and_then(|stored| stored.location),
            replica.purged.take().and_then(|stored| stored.location),
            replica.damage.replace(Stored::queued(damage, seq)).and_then(|stored| stored.location),
        ];
        for location in old {
            self.live.remove(location);
        }
    }

    /// Stores the location of a written record and marks the record it replaces as dead. A record
    /// that a newer operation has already superseded is dead immediately, except for a committed
    /// position.
    pub(crate) fn set_location(&mut self, written: &WrittenRecord, batch: u64) {
        let WrittenRecord { replica: id, kind, index, seq, location } = *written;
        if kind == Kind::Destroy {
            let stored = self.destroyed.get_mut(&id).filter(|stored| stored.seq == seq);
            if let Some(stored) = stored {
                self.live.remove(stored.location.replace(location));
                self.live.add(location);
            }
            return;
        }
        let Some(replica) = self.replicas.get_mut(&id) else {
            return;
        };
        let target = match kind {
            Kind::Entry => replica.slot_mut(index).map(|slot| (slot.seq, &mut slot.location)),
            Kind::Vote => replica.vote.as_mut().map(|stored| (stored.seq, &mut stored.location)),
            Kind::Committed => {
                replica.committed.as_mut().map(|stored| (stored.seq, &mut stored.location))
            }
            Kind::Purge => replica.purged.as_mut().map(|stored| (stored.seq, &mut stored.location)),
            Kind::Damaged => {
                replica.damage.as_mut().map(|stored| (stored.seq, &mut stored.location))
            }
            Kind::Create => {
                if replica.created.value == 0 {
                    replica.created.value = batch;
                }
                Some((replica.created.seq, &mut replica.created.location))
            }
            Kind::Batch | Kind::Truncate | Kind::Destroy | Kind::Forget => None,
        };
        let Some((newest_seq, target)) = target else { return };
        // Under load every committed position is superseded before its sync ends. Its predecessor
        // is still live (see `set_committed`) and would retain its segment.
        if newest_seq != seq && kind != Kind::Committed {
            return;
        }
        let old = target.replace(location);
        self.live.remove(old);
        self.live.add(location);
        if kind == Kind::Entry {
            replica.entries_live.remove(old);
            replica.entries_live.add(location);
        }
    }

    /// Evicts payloads over the cache budget, oldest first. Never evicts an unwritten payload.
    pub(crate) fn evict(&mut self) {
        self.cache.evict(&mut self.replicas);
    }
}

impl Payloads for BTreeMap<ReplicaId, ReplicaLog> {
    fn state(&self, (id, index, seq): CacheKey) -> PayloadState {
        let slot = self.get(&id).and_then(|replica| replica.slot(index));
        match slot.filter(|slot| slot.seq == seq && slot.payload.is_some()) {
            None => PayloadState::Gone,
            Some(slot) if slot.location.is_none() => PayloadState::Pinned,
            Some(slot) => PayloadState::Cached(u64::from(slot.payload_len)),
        }
    }

    fn release(&mut self, (id, index, seq): CacheKey) {
        let slot = self.get_mut(&id).and_then(|replica| replica.slot_mut(index));
        if let Some(slot) = slot.filter(|slot| slot.seq == seq) {
            slot.payload = None;
        }
    }
}

/// A written record and the index item that it belongs to.
#[derive(Copy, Clone, Debug)]
pub(crate) struct WrittenRecord {
    pub(crate) replica: ReplicaId,
    pub(crate) kind: Kind,
    pub(crate) index: u64,
    pub(crate) seq: OpSeq,
    pub(crate) location: Location,
}
