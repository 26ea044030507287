//! Keeps a group's entity locks and transaction records equal in memory and in its store
//! (FORMAT.md).

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_storage::state::{IndexedBatch, Kind, PhysicalKey, View, key, mark_locks_format};
use coracle_storage_env::Mutant;

use super::reply::ApplyError;
use crate::command::descriptor::Descriptor;
use crate::command::transaction_bytes::{decode_record, encode_record, get_counters, put_counters};
use crate::command::{
    Entity, Lifetime, MemberVote, RequestId, TransactionRecord, get_list, put_bytes, put_list,
};
use crate::locks::{Lock, Locks, ProvisionalWrite, record_name};
use crate::wire::{Malformed, Reader};

/// The locks and records in a group's replicated state.
///
/// Invariant: all of them lie in the group's arc.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntityLockState {
    pub(super) table: Locks,
    /// Whether the store has the format that allows locks and records.
    pub(super) has_format: bool,
    /// The keys that a split gave to the other side. A child has no batch until it is stored.
    given_away: Vec<PhysicalKey>,
}

/// Reads the locks and records of a store.
pub fn stored_locks(view: &dyn View) -> Result<Locks, ApplyError> {
    let mut locks = Locks::default();
    let mut cursor = view.seek(Kind::Lock.range(), false)?;
    while let Some((_, bytes)) = cursor.next()? {
        let lock = decode_record(bytes, get_lock)
            .map_err(|source| ApplyError::Record { record: "lock", source })?;
        locks.insert(Arc::new(lock));
    }
    let mut cursor = view.seek(Kind::Transaction.range(), false)?;
    while let Some((_, bytes)) = cursor.next()? {
        let record = decode_record(bytes, TransactionRecord::get)
            .map_err(|source| ApplyError::Record { record: "transaction", source })?;
        locks.insert_record(Arc::new(record));
    }
    Ok(locks)
}

impl EntityLockState {
    /// Returns a state whose table is yet to be read.
    pub(super) fn new(has_format: bool) -> EntityLockState {
        EntityLockState { has_format, ..EntityLockState::default() }
    }

    /// Adds a lock that the group does not have.
    pub(super) fn lock(&mut self, batch: &mut IndexedBatch, lock: &Lock) {
        self.raise_format(batch);
        let bytes = encode_record(|out| put_lock(lock, out));
        batch.put_new(lock_key(lock), bytes.clone());
        // The keys and values of `lock` may be slices that keep a whole entry in memory.
        let copy = decode_record(bytes, get_lock).expect("a lock decodes from its own encoding");
        self.table.insert(Arc::new(copy));
    }

    pub(super) fn unlock(&mut self, batch: &mut IndexedBatch, lock: &Lock) {
        batch.delete_raw(lock_key(lock));
        self.table.remove(lock.entity, lock.version);
    }

    /// Adds a record that the group does not have.
    pub(super) fn record(&mut self, batch: &mut IndexedBatch, record: Arc<TransactionRecord>) {
        self.raise_format(batch);
        batch.put_new(record_key(record.home, &record.id), encode_record(|out| record.put(out)));
        self.table.insert_record(record);
    }

    pub(super) fn forget(&mut self, batch: &mut IndexedBatch, home: Entity, id: &RequestId) {
        if self.table.record(home, id).is_some() {
            batch.delete_raw(record_key(home, id));
            self.table.remove_record(home, id);
        }
    }

    /// Drops what lies outside the arc after a split or rebuild. [`EntityLockState::store`]
    /// deletes it.
    pub(super) fn keep_arc(&mut self, descriptor: &Descriptor) {
        if Mutant::SplitKeepsLocks.enabled() {
            return;
        }
        let is_foreign = |entity: Entity| !descriptor.owns(entity.keyspace, entity.position);
        let before = self.table.clone();
        for lock in before.iter().filter(|lock| is_foreign(lock.entity)) {
            self.given_away.push(lock_key(lock));
            self.table.remove(lock.entity, lock.version);
        }
        for record in before.records().filter(|record| is_foreign(record.home)) {
            self.given_away.push(record_key(record.home, &record.id));
            self.table.remove_record(record.home, &record.id);
        }
    }

    /// Copies the locks and records of an absorbed group.
    pub(super) fn merge(&mut self, batch: &mut IndexedBatch, other: &EntityLockState) {
        for lock in other.table.iter() {
            self.lock(batch, lock);
        }
        for record in other.table.records().filter(|_| !Mutant::AbsorbsNoRecords.enabled()) {
            self.record(batch, record.clone());
        }
    }

    /// Deletes what a split gave away. All other changes are in their batches already.
    pub(super) fn store(&mut self, batch: &mut IndexedBatch) {
        for key in std::mem::take(&mut self.given_away) {
            batch.delete_raw(key);
        }
    }

    fn raise_format(&mut self, batch: &mut IndexedBatch) {
        if !std::mem::replace(&mut self.has_format, true) {
            mark_locks_format(batch);
        }
    }
}

fn lock_key(lock: &Lock) -> PhysicalKey {
    key::lock(lock.entity.keyspace, lock.entity.position, lock.version)
}

fn record_key(home: Entity, id: &RequestId) -> PhysicalKey {
    key::transaction(home.keyspace, home.position, record_name(home, id).1)
}

fn put_lock(lock: &Lock, out: &mut BytesMut) {
    lock.entity.put(out);
    out.put_u64(lock.version);
    lock.id.put(out);
    lock.home.put(out);
    out.put_u64(lock.deadline);
    out.put_u64(lock.expiry);
    out.put_u32(lock.checksum);
    put_counters(out, &lock.counters);
    put_list(out, &lock.writes, |write, out| {
        put_bytes(out, &write.key);
        out.put_u8(u8::from(write.value.is_some()));
        if let Some(value) = &write.value {
            put_bytes(out, value);
        }
        out.put_u8(u8::from(matches!(write.lifetime, Lifetime::Until(_))));
        out.put_u64(write.lifetime.number());
    });
    if !lock.members.is_empty() {
        put_list(out, &lock.members, MemberVote::put);
    }
}

fn get_lock(reader: &mut Reader) -> Result<Lock, Malformed> {
    Ok(Lock {
        entity: Entity::get(reader)?,
        version: reader.u64()?,
        id: RequestId::get(reader)?,
        home: Entity::get(reader)?,
        deadline: reader.u64()?,
        expiry: reader.u64()?,
        checksum: reader.u32()?,
        counters: get_counters(reader)?,
        writes: get_list(reader, |reader| {
            let key = reader.bytes()?;
            let value: Option<Bytes> = reader.option(Reader::bytes)?;
            let lifetime = match reader.bool()? {
                true => Lifetime::Until(reader.u64()?),
                false => Lifetime::Ttl(reader.u64()?),
            };
            Ok(ProvisionalWrite { key, value, lifetime })
        })?,
        members: if reader.is_at_end() { Vec::new() } else { get_list(reader, MemberVote::get)? },
    })
}
