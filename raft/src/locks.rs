//! Holds a group's entity locks and transaction records, and answers who must wait for them.
//!
//! A lock covers a whole entity. If it covered only keys, a later write to another key could get a
//! version below an acknowledged commit version. `apply` changes and stores the table.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::command::{Action, Entity, Lifetime, MemberVote, RequestId, Step, TransactionRecord};

/// Locks per shard, and also its records. A batch with steps copies their index, in well under a
/// millisecond. A merge may exceed this limit and the next.
pub const LOCKS_MAX: usize = 10_000;
/// Bytes of provisional writes per shard, which every replica keeps in memory.
pub const PROVISIONAL_BYTES_MAX: usize = 16 << 20;

/// A prepared participant. With provisional writes it is a *write lock*, which keeps out all other
/// writes and checks. Without, it is a *check lock*, which other checks can share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The locked entity.
    pub entity: Entity,
    /// The version of the prepare. The commit version is higher.
    pub version: u64,
    /// The id of the batch or the round.
    pub id: RequestId,
    /// The entity that decides.
    pub home: Entity,
    /// The commit version is lower. Once the leader's clock passes it, recovery begins.
    pub deadline: u64,
    /// The earliest expiry of a checked or incremented key; `u64::MAX` if none expires.
    pub expiry: u64,
    /// A checksum of the operations, which tells a repeat from another use of the id.
    pub(crate) checksum: u32,
    pub(crate) counters: Vec<(u32, i64)>,
    /// Ordered by member, and then by key.
    pub(crate) writes: Vec<ProvisionalWrite>,
    /// Empty unless the lock is a round's.
    pub(crate) members: Vec<MemberVote>,
}

/// The final state of a key, if its batch commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProvisionalWrite {
    pub(crate) key: Bytes,
    /// `None` deletes the key.
    pub(crate) value: Option<Bytes>,
    pub(crate) lifetime: Lifetime,
}

/// A record's home, and the client, sequence and creation time of its id.
pub(crate) type RecordName = (Entity, [u64; 3]);

/// A group's locks and records at one log position. Clones are cheap and never change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locks {
    /// `None` while there is no lock and no record, so that other groups pay nothing for clones.
    tables: Option<Arc<Tables>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Tables {
    locks: BTreeMap<(Entity, u64), Arc<Lock>>,
    records: BTreeMap<RecordName, Arc<TransactionRecord>>,
    /// The sum of [`Lock::bytes`].
    bytes: usize,
}

static NO_TABLES: Tables = Tables { locks: BTreeMap::new(), records: BTreeMap::new(), bytes: 0 };

impl Lock {
    /// Returns whether it is a write lock.
    pub fn is_write(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns whether a read or check at `version` must wait: the batch may write at or below it,
    /// or may yet commit on the strength of a key that has expired by then.
    pub fn blocks(&self, version: u64) -> bool {
        version >= if self.is_write() { self.version } else { self.expiry }
    }

    /// Returns the keys that the batch writes here.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.iter().map(|write| &write.key)
    }

    /// Returns the step that asks the home about this lock.
    pub fn inquiry(&self) -> Step {
        Step::at(self.home, self.id, Action::Inquire { deadline: self.deadline })
    }

    /// Returns the step that asks the home before the deadline, which only a round allows.
    pub fn recall(&self) -> Option<Step> {
        (!self.members.is_empty()).then(|| Step::at(self.home, self.id, Action::Recall))
    }

    /// Returns the step that ends this lock, given the answer to an inquiry or a recall.
    pub fn ending(&self, found: Option<&TransactionRecord>) -> Step {
        let prepared = self.version;
        let listed = found.filter(|record| record.participants.contains(&(self.entity, prepared)));
        let action = match listed {
            Some(record) => {
                Action::Resolve { prepared, committed: record.version, members: record.members }
            }
            None => Action::Discard { prepared },
        };
        Step::at(self.entity, self.id, action)
    }

    /// Returns the size of its keys and values.
    pub(crate) fn bytes(&self) -> usize {
        let bytes = |it: &ProvisionalWrite| it.key.len() + it.value.as_ref().map_or(0, Bytes::len);
        self.writes.iter().map(bytes).sum()
    }
}

impl Locks {
    /// Returns the number of locks.
    pub fn len(&self) -> usize {
        self.tables().locks.len()
    }

    /// Returns whether there is no lock. There may be records.
    pub fn is_empty(&self) -> bool {
        self.tables().locks.is_empty()
    }

    /// Returns all locks, ordered by entity and version.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Lock>> {
        self.tables().locks.values()
    }

    /// Returns an entity's locks, oldest first: one write lock, or any number of check locks.
    pub fn on(&self, entity: Entity) -> impl Iterator<Item = &Arc<Lock>> {
        self.tables().locks.range((entity, 0)..=(entity, u64::MAX)).map(|(_, lock)| lock)
    }

    /// Returns the locks of a keyspace.
    pub fn in_keyspace(&self, keyspace: u32) -> impl Iterator<Item = &Arc<Lock>> {
        let bound = |number| (Entity { keyspace, position: number }, number);
        self.tables().locks.range(bound(0)..=bound(u64::MAX)).map(|(_, lock)| lock)
    }

    /// Returns the lock of the prepare at `version`, if it lasts.
    pub fn get(&self, entity: Entity, version: u64) -> Option<&Arc<Lock>> {
        self.tables().locks.get(&(entity, version))
    }

    /// Returns the version of the oldest write lock. Changes may still appear above it.
    pub fn oldest_write(&self) -> Option<u64> {
        self.iter().filter(|lock| lock.is_write()).map(|lock| lock.version).min()
    }

    /// Returns the records of committed batches whose participants may not all have resolved.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &Arc<TransactionRecord>> {
        self.tables().records.values()
    }

    /// Returns the record of a batch.
    pub fn record(&self, home: Entity, id: &RequestId) -> Option<&Arc<TransactionRecord>> {
        self.tables().records.get(&record_name(home, id))
    }

    /// Returns the size of all provisional keys and values.
    pub fn provisional_bytes(&self) -> usize {
        self.tables().bytes
    }

    /// Returns true only if both have the same content, without comparing it.
    pub fn is_same(&self, other: &Locks) -> bool {
        std::ptr::eq(self.tables(), other.tables())
    }

    pub(crate) fn insert(&mut self, lock: Arc<Lock>) {
        let tables = self.tables_mut();
        tables.bytes += lock.bytes();
        if let Some(replaced) = tables.locks.insert((lock.entity, lock.version), lock) {
            tables.bytes -= replaced.bytes();
        }
    }

    pub(crate) fn remove(&mut self, entity: Entity, version: u64) {
        let tables = self.tables_mut();
        if let Some(lock) = tables.locks.remove(&(entity, version)) {
            tables.bytes -= lock.bytes();
        }
        self.drop_if_unused();
    }

    pub(crate) fn insert_record(&mut self, record: Arc<TransactionRecord>) {
        self.tables_mut().records.insert(record_name(record.home, &record.id), record);
    }

    pub(crate) fn remove_record(&mut self, home: Entity, id: &RequestId) {
        self.tables_mut().records.remove(&record_name(home, id));
        self.drop_if_unused();
    }

    fn tables(&self) -> &Tables {
        self.tables.as_deref().unwrap_or(&NO_TABLES)
    }

    fn tables_mut(&mut self) -> &mut Tables {
        Arc::make_mut(self.tables.get_or_insert_default())
    }

    fn drop_if_unused(&mut self) {
        self.tables.take_if(|tables| tables.locks.is_empty() && tables.records.is_empty());
    }
}

/// Returns what identifies a record. The client watermark may rise between attempts.
pub(crate) fn record_name(home: Entity, id: &RequestId) -> RecordName {
    (home, [id.client, id.sequence, id.created_ms])
}
