//! Loads and stores a group's replicated metadata (FORMAT.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_proto::entity::EntityRule;
use coracle_proto::index::Index;
use coracle_storage::state::{ArcFilter, IndexedBatch, MetaName, Sample, is_locks_format};

use super::change_log::ChangeLog;
use super::dedup::Dedup;
use super::history::{History, Keyspaces, Pins};
use super::hold::Holds;
use super::import_state::ImportState;
use super::index_state::Indexes;
use super::lineage::{Lineage, LineageRecord};
use super::lock_state::{EntityLockState, stored_locks};
use super::merge_state::MergeState;
use super::reply::ApplyError;
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;
use crate::locks::Locks;
use crate::position::Position;
use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

/// A lookup of `Meta` records.
type MetaSource<'a> = dyn FnMut(MetaName) -> Result<Option<Bytes>, coracle_storage::Error> + 'a;

/// A group's replicated metadata. Loaded once, changed by `apply`, and stored in every write batch.
/// After an error it must be discarded with the batch.
///
/// Invariants:
/// - `clock`, `ceiling`, eviction watermark and epoch never decrease; GC thresholds only when an
///   empty group begins imports
/// - `clock ≤ ceiling`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// The group clock: at least every assigned version and the leader timestamp of every entry
    /// with writes.
    pub clock: u64,
    /// The highest version at which any leader may have served reads. The next leader's timestamps
    /// start above it.
    pub ceiling: u64,
    /// Retention settings, pins and holds, which determine each keyspace's GC threshold.
    pub history: History,
    /// The shard's arc and epoch. `None` until the first descriptor is applied; until then the
    /// group serves nothing.
    pub descriptor: Option<Descriptor>,
    /// Request deduplication state.
    pub dedup: Dedup,
    /// The group's lineage and entity rules.
    pub(crate) lineage: Lineage,
    /// The start of the change log.
    pub(crate) change_log: ChangeLog,
    /// Entity locks and transaction records.
    pub(crate) locks: EntityLockState,
    /// Index definitions, and how far each is filled.
    pub indexes: Indexes,
    /// Merge progress.
    pub merge: MergeState,
    /// The membership as of the last applied entry. Set by the state machine.
    pub membership: Membership,
    /// The descriptor last written to the store.
    pub(crate) stored_descriptor: Option<Descriptor>,
}

/// The membership as commands see it. Derived from the Raft membership, not stored separately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// Log position of the membership entry.
    pub at: Position,
    /// Whether this is a joint configuration.
    pub joint: bool,
    /// All members.
    pub replicas: BTreeSet<u64>,
}

impl GroupState {
    /// Reads the state written by [`GroupState::store`]. An empty store yields a new group's state.
    pub fn load(batch: &mut IndexedBatch) -> Result<GroupState, ApplyError> {
        let mut state = GroupState::read(&mut |name| batch.meta(name))?;
        let reader = batch.reader()?;
        state.indexes = Indexes::load(reader.view())?;
        if state.locks.has_format {
            state.locks.table = stored_locks(reader.view())?;
        }
        Ok(state)
    }

    /// Like [`GroupState::load`], from any source of `Meta` records, without locks and indexes.
    pub(crate) fn read(meta: &mut MetaSource<'_>) -> Result<GroupState, ApplyError> {
        let mut number = |name, record| {
            read_record(meta, name, record, |reader| {
                check_format(reader)?;
                reader.u64()
            })
        };
        let clock = number(MetaName::CLOCK, "clock")?.unwrap_or_default();
        let ceiling = number(MetaName::VERSION_CEILING, "ceiling")?.unwrap_or_default();
        let keyspaces = read_record(meta, MetaName::KEYSPACES, "keyspaces", Keyspaces::get)?;
        let pins = read_record(meta, MetaName::PINS, "pins", Pins::get)?;
        let (keyspaces, pins) = (keyspaces.unwrap_or_default(), pins.unwrap_or_default());
        let holds = read_record(meta, MetaName::HOLDS, "holds", Holds::get)?;
        let imports = read_record(meta, MetaName::IMPORTS, "imports", ImportState::get)?;
        let history = History::load(clock, keyspaces, pins, holds).with_imports(imports);
        let change_log = read_record(meta, MetaName::CHANGE_LOG, "change log", ChangeLog::get)?;
        let descriptor = read_record(meta, MetaName::DESCRIPTOR, "descriptor", Descriptor::get)?;
        let dedup = read_record(meta, MetaName::EVICTION_WATERMARK, "floor", Dedup::get)?
            .unwrap_or_default();
        let lineage = read_record(meta, MetaName::LINEAGE, "lineage", LineageRecord::get)?;
        let rules = read_record(meta, MetaName::RULES, "rules", EntityRules::get)?;
        let lineage = Lineage::load(lineage.unwrap_or_default(), rules.unwrap_or_default());
        let merge = read_record(meta, MetaName::MERGE, "merge", MergeState::get)?;
        let (merge, membership) = (merge.unwrap_or_default(), Membership::default());
        let has_locks = meta(MetaName::FORMAT)?.is_some_and(|format| is_locks_format(&format));
        let stored_descriptor = descriptor.clone();
        Ok(GroupState {
            clock,
            ceiling,
            history,
            descriptor,
            dedup,
            lineage,
            change_log: change_log.unwrap_or_default(),
            locks: EntityLockState::new(has_locks),
            indexes: Indexes::default(),
            merge,
            membership,
            stored_descriptor,
        })
    }

    /// Writes the state into the batch. Once per batch, after its last entry and before it is
    /// written.
    pub fn store(&mut self, batch: &mut IndexedBatch) {
        assert!(self.clock <= self.ceiling, "the group clock must not exceed the version ceiling");
        let numbers = [(MetaName::CLOCK, self.clock), (MetaName::VERSION_CEILING, self.ceiling)];
        for (name, number) in numbers {
            let mut out = BytesMut::with_capacity(9);
            out.put_u8(FORMAT_VERSION);
            out.put_u64(number);
            batch.put_meta(name, out.freeze());
        }
        if let Some((keyspaces, pins)) = self.history.take_changed() {
            batch.put_meta(MetaName::KEYSPACES, keyspaces.freeze());
            batch.put_meta(MetaName::PINS, pins.freeze());
        }
        if let Some(holds) = self.history.take_changed_holds() {
            batch.put_meta(MetaName::HOLDS, holds.freeze());
        }
        if let Some(imports) = self.history.take_changed_imports() {
            batch.put_meta(MetaName::IMPORTS, imports.freeze());
        }
        self.change_log.store(batch, self.locks.has_format);
        self.locks.store(batch);
        self.indexes.store(batch);
        if let Some((lineage, rules)) = self.lineage.take_changed() {
            batch.put_meta(MetaName::LINEAGE, lineage.freeze());
            batch.put_meta(MetaName::RULES, rules.freeze());
        }
        if let Some(merge) = self.merge.take_changed() {
            batch.put_meta(MetaName::MERGE, merge.freeze());
        }
        let mut out = BytesMut::new();
        self.dedup.put(&mut out);
        batch.put_meta(MetaName::EVICTION_WATERMARK, out.freeze());
        if let Some(descriptor) = &self.descriptor
            && self.descriptor != self.stored_descriptor
        {
            let mut out = BytesMut::new();
            descriptor.put(&mut out);
            batch.put_meta(MetaName::DESCRIPTOR, out.freeze());
            self.stored_descriptor = self.descriptor.clone();
        }
    }

    /// Returns the version above which the change log is complete; `None` until it has started.
    pub fn change_log_from(&self) -> Option<u64> {
        self.change_log.complete_above()
    }

    /// Returns the entity locks and transaction records.
    pub fn locks(&self) -> &Locks {
        &self.locks.table
    }

    /// Returns the indexes that are filled, each with its keyspace.
    pub fn filled_indexes(&self) -> impl Iterator<Item = (u32, &Index)> {
        self.indexes.filled()
    }

    /// Raises the version ceiling to an applied entry's, and moves the GC thresholds.
    pub(super) fn end_entry(&mut self, ceiling: u64) {
        self.ceiling = self.ceiling.max(ceiling).max(self.clock);
        self.history.end_entry(self.clock);
    }

    /// Starts the change log, unless it runs or the group has no arc.
    pub(crate) fn start_change_log(&mut self) {
        if self.descriptor.as_ref().is_some_and(|descriptor| descriptor.arc.is_some()) {
            self.change_log.start(self.clock);
        }
    }

    /// Returns a working copy for the next batch.
    pub(crate) fn for_next_batch(&self) -> GroupState {
        GroupState { dedup: self.dedup.for_next_batch(), ..self.clone() }
    }

    /// Returns a filter for the keys inside the arc, or `None` without an arc or entity rules. Keys
    /// of a keyspace with an unknown rule count as inside.
    pub fn arc_filter(&self) -> Option<ArcFilter> {
        let rules = self.lineage.rules().clone();
        let descriptor = self.descriptor.clone().filter(|descriptor| descriptor.arc.is_some())?;
        if rules.keyspaces.is_empty() {
            return None;
        }
        Some(Arc::new(move |keyspace, key| {
            let position = rules.position(keyspace, key);
            position.is_none_or(|position| descriptor.owns(keyspace, position))
        }))
    }

    /// Stores the rules that find the keys outside a shrinking arc. Those of the shard map lack a
    /// deleted keyspace, whose index entries the steps go on to delete only inside the arc.
    pub(crate) fn add_rules_for_smaller_arc(&mut self, of_map: &EntityRules) {
        self.lineage.add_rules(&self.indexes.rules());
        self.lineage.add_rules(of_map);
    }

    /// Returns whether the group is frozen for a merge and serves nothing.
    pub(crate) fn is_frozen(&self) -> bool {
        self.merge.frozen.is_some()
    }

    /// Returns the keyspaces whose entity rules are known.
    pub(crate) fn known_keyspaces(&self) -> &BTreeMap<u32, EntityRule> {
        &self.lineage.rules().keyspaces
    }

    pub(crate) fn has_same_arc(&self, other: &GroupState) -> bool {
        let arc = |state: &GroupState| state.descriptor.as_ref().map(|descriptor| descriptor.arc);
        arc(self) == arc(other)
    }

    /// Returns the position that best halves the bytes of the samples inside the arc, and their
    /// total bytes. There is no position unless they span several entities.
    pub(crate) fn median(&self, samples: &[Sample], rules: &EntityRules) -> (Option<u64>, u64) {
        let mut by_position: BTreeMap<u64, u64> = BTreeMap::new();
        for sample in samples {
            let position = rules.position(sample.keyspace, &sample.key);
            let owns = |position: &u64| {
                self.descriptor
                    .as_ref()
                    .is_some_and(|descriptor| descriptor.owns(sample.keyspace, *position))
            };
            if let Some(position) = position.filter(owns) {
                *by_position.entry(position).or_default() += sample.bytes;
            }
        }
        let bytes: u64 = by_position.values().sum();
        let mut below = 0_u64;
        let mut best: Option<(u64, u64)> = None;
        for (position, bytes_at) in by_position {
            let distance = (2 * below).abs_diff(bytes);
            // With nothing below, the position would leave the parent empty.
            if below > 0 && best.is_none_or(|(shortest, _)| distance < shortest) {
                best = Some((distance, position));
            }
            below += bytes_at;
        }
        (best.map(|(_, position)| position), bytes)
    }

    /// Writes all records to the batch, changed or not.
    pub(crate) fn store_all(&mut self, batch: &mut IndexedBatch) {
        self.history.mark_changed();
        self.change_log.mark_changed();
        self.lineage.mark_changed();
        self.merge.mark_changed();
        self.indexes.mark_changed();
        self.stored_descriptor = None;
        self.store(batch);
    }

    /// Turns a survivor's state into that of a new group, whose log begins at `start`. The lost
    /// replicas may have assigned versions and applied request ids up to `lost_until_ms`.
    pub(crate) fn rebuild(&mut self, descriptor: Descriptor, start: Position, lost_until_ms: u64) {
        let version = self.ceiling.max(lost_until_ms << 16) + 1;
        (self.clock, self.ceiling) = (version, version);
        // No step could reach a lock outside the new arc, so it would never end.
        self.locks.keep_arc(&descriptor);
        self.descriptor = Some(descriptor);
        self.dedup.evicted_ms = self.dedup.evicted_ms.max(lost_until_ms);
        // A merge that was only announced would forbid adding voters.
        self.merge = MergeState::default();
        self.lineage.inherit(version, start);
        self.history.end_entry(version);
    }

    /// Raises the epoch after a membership entry, so that commands planned for the old membership
    /// fail.
    pub fn apply_membership(&mut self) {
        // A frozen group must not change.
        if let Some(descriptor) = self.descriptor.as_mut().filter(|_| self.merge.frozen.is_none()) {
            descriptor.apply_membership();
        }
    }
}

fn read_record<T>(
    meta: &mut MetaSource<'_>,
    name: MetaName,
    record: &'static str,
    read: impl FnOnce(&mut Reader) -> Result<T, Malformed>,
) -> Result<Option<T>, ApplyError> {
    let Some(bytes) = meta(name)? else {
        return Ok(None);
    };
    let mut reader = Reader::new(bytes);
    let decoded = read(&mut reader).and_then(|value| reader.end().map(|()| value));
    decoded.map(Some).map_err(|source| ApplyError::Record { record, source })
}

fn check_format(reader: &mut Reader) -> Result<(), Malformed> {
    if reader.u8()? != FORMAT_VERSION {
        return Err(Malformed("unknown record format version"));
    }
    Ok(())
}
