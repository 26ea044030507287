//! Holds a group's indexes with their progress, and keeps them equal in memory and in its store
//! (FORMAT.md). `indexes` explains the phases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_proto::index::Index;
use coracle_storage::state::{IndexedBatch, Kind, MetaName, View, key};
use coracle_storage_env::Mutant;

use super::reply::ApplyError;
use crate::command::entity_rules::EntityRules;
use crate::command::index::{get_definition, put_definition};
use crate::command::transaction_bytes::{decode_record, encode_record};
use crate::command::{IndexSet, KeyHashing, put_bytes};
use crate::wire::{Malformed, Reader};

/// The record [`MetaName::HAS_HAD_INDEXES`], which holds only its format version.
const HAS_HAD_INDEXES: &[u8] = &[1];

const PHASE_CLEARING: u8 = 1;
const PHASE_FILLING: u8 = 2;
const PHASE_FILLED: u8 = 3;

/// A group's indexes at one log position. Part of the replicated state. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// `None` while there is no index, so that other groups pay nothing for clones.
    keyspaces: Option<Arc<BTreeMap<u32, Arc<KeyspaceIndexes>>>>,
    /// The keyspaces whose records are out of date.
    changed: BTreeSet<u32>,
}

/// The progress of one index on one replica.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct IndexFill {
    /// The keyspace.
    pub keyspace: u32,
    /// The id of the index.
    pub id: u32,
    /// Whether it only waits for the deletion of its entries.
    pub is_dropped: bool,
    /// The lowest version at which it answers queries. `None` while it needs steps.
    pub filled_at: Option<u64>,
    /// The keys that its fill has read. A split leaves them with the parent.
    pub keys_read: u64,
}

/// The indexes of one keyspace; at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyspaceIndexes {
    hashing: KeyHashing,
    by_id: BTreeMap<u32, IndexState>,
}

/// One index.
///
/// Invariant: without a `definition`, its `phase` is `Clearing`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IndexState {
    /// `None` once it is dropped.
    pub(super) definition: Option<Arc<Index>>,
    pub(super) phase: Phase,
    pub(super) keys_read: u64,
}

/// What the entries of an index are worth.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No entry before this one is live, and the others may be wrong. Writes ignore the index.
    Clearing(Bytes),
    /// Every live entry is right, and the keys before this one have theirs.
    Filling(Bytes),
    /// The entries are exact from this version on.
    Filled(u64),
}

impl Indexes {
    /// Returns the progress of each index, ordered by keyspace and id.
    pub fn fills(&self) -> Vec<IndexFill> {
        let all =
            self.iter().flat_map(|(keyspace, it)| it.by_id.keys().map(move |id| (keyspace, id)));
        all.filter_map(|(keyspace, id)| self.fill(keyspace, *id)).collect()
    }

    pub(crate) fn fill(&self, keyspace: u32, id: u32) -> Option<IndexFill> {
        let state = self.state(keyspace, id)?;
        let (is_dropped, keys_read) = (state.definition.is_none(), state.keys_read);
        Some(IndexFill { keyspace, id, is_dropped, filled_at: state.filled_at(), keys_read })
    }

    pub(super) fn filled(&self) -> impl Iterator<Item = (u32, &Index)> {
        self.iter().flat_map(|(keyspace, indexes)| {
            let filled = indexes.by_id.values().filter(|state| state.filled_at().is_some());
            filled.filter_map(move |state| Some((keyspace, state.definition.as_deref()?)))
        })
    }

    /// Returns whether the entries of an index with this definition are exact at `version`.
    pub fn is_filled(&self, keyspace: u32, index: &Index, version: u64) -> bool {
        self.state(keyspace, index.id()).is_some_and(|state| {
            let is_filled = state.filled_at().is_some_and(|filled_at| filled_at <= version);
            state.definition.as_deref() == Some(index)
                && (is_filled || Mutant::QueriesUnfilled.enabled())
        })
    }

    /// Returns the indexes whose entries a write of this key may have to change.
    pub(crate) fn of_key<'a>(
        &'a self,
        keyspace: u32,
        key: &'a [u8],
    ) -> impl Iterator<Item = &'a Index> + Clone {
        self.of_keyspace(keyspace).filter(move |index| index.selects(key))
    }

    /// Returns the indexes whose entries the writes into a keyspace keep current.
    pub fn of_keyspace(&self, keyspace: u32) -> impl Iterator<Item = &Index> + Clone {
        let states = self.of(keyspace).into_iter().flat_map(|indexes| indexes.by_id.values());
        let kept = states.filter(|state| !matches!(state.phase, Phase::Clearing(_)));
        kept.filter_map(|state| state.definition.as_deref())
    }

    /// Returns whether a write of this key reads its old value.
    pub(crate) fn covers(&self, keyspace: u32, key: &[u8]) -> bool {
        self.of_key(keyspace, key).next().is_some()
    }

    /// Returns what gives the keys of a keyspace with indexes their positions.
    pub(crate) fn hashing(&self, keyspace: u32) -> Option<KeyHashing> {
        self.of(keyspace).map(|indexes| indexes.hashing)
    }

    /// Returns the entity rules of the keyspaces with indexes, dropped ones included.
    pub(super) fn rules(&self) -> EntityRules {
        let hash_seed = self.iter().next().map_or(0, |(_, it)| it.hashing.hash_seed);
        let keyspaces = self.iter().map(|(keyspace, it)| (keyspace, it.hashing.rule)).collect();
        EntityRules { hash_seed, keyspaces }
    }

    pub(super) fn state(&self, keyspace: u32, id: u32) -> Option<&IndexState> {
        self.of(keyspace)?.by_id.get(&id)
    }

    /// Replaces the state of an index that the group has, or forgets the index.
    pub(super) fn set_state(&mut self, keyspace: u32, id: u32, state: Option<IndexState>) {
        self.update(keyspace, |by_id| {
            by_id.remove(&id);
            by_id.extend(state.map(|state| (id, state)));
        });
    }

    /// Adopts the definitions of a keyspace's newer settings, and drops all others.
    pub(super) fn define(&mut self, keyspace: u32, set: Option<&IndexSet>) {
        let known = self.of(keyspace);
        let Some(hashing) = set.map(|set| set.hashing).or(known.map(|it| it.hashing)) else {
            return;
        };
        let wanted = set.iter().flat_map(|set| &set.indexes);
        let mut wanted: BTreeMap<u32, Arc<Index>> =
            wanted.map(|index| (index.id(), Arc::new(index.clone()))).collect();
        let mut by_id = known.map(|it| it.by_id.clone()).unwrap_or_default();
        for (id, state) in &mut by_id {
            let definition = wanted.remove(id);
            if definition != state.definition {
                *state = IndexState::new(definition);
            }
        }
        by_id.extend(wanted.into_iter().map(|(id, index)| (id, IndexState::new(Some(index)))));
        self.replace(keyspace, KeyspaceIndexes { hashing, by_id });
    }

    /// Starts a keyspace's indexes anew, after its keys have changed without their entries.
    pub(super) fn invalidate(&mut self, keyspace: u32) {
        self.update(keyspace, |by_id| {
            for state in by_id.values_mut().filter(|it| !matches!(it.phase, Phase::Clearing(_))) {
                *state = IndexState::new(state.definition.take());
            }
        });
    }

    /// Turns a copy of a parent's indexes into those of its child. Both continue at the same key.
    pub(super) fn inherit(&mut self, version: u64) {
        for keyspace in Vec::from_iter(self.iter().map(|(keyspace, _)| keyspace)) {
            self.update(keyspace, |by_id| {
                for state in by_id.values_mut() {
                    state.keys_read = 0;
                    if Mutant::SplitEndsFill.enabled() && matches!(state.phase, Phase::Filling(_)) {
                        state.phase = Phase::Filled(version);
                    }
                }
            });
        }
    }

    /// Merges the indexes of an absorbed group. `is_newer` says whether it has the newer settings
    /// of a keyspace, whose definitions then win.
    pub(super) fn merge(&mut self, other: &Indexes, is_newer: impl Fn(u32) -> bool) {
        let sides = self.iter().chain(other.iter());
        let all: BTreeMap<u32, KeyHashing> = sides.map(|(id, it)| (id, it.hashing)).collect();
        for (keyspace, hashing) in all {
            let sides = self.of(keyspace).into_iter().chain(other.of(keyspace));
            let merge = |&id: &u32| {
                let [ours, theirs] = [&*self, other].map(|side| side.state(keyspace, id));
                let newer = if is_newer(keyspace) { theirs } else { ours };
                let anew = || IndexState::new(newer.and_then(|state| state.definition.clone()));
                let both = ours.zip(theirs).and_then(|(ours, theirs)| ours.merged(theirs));
                (id, both.unwrap_or_else(anew))
            };
            let by_id = sides.flat_map(|side| side.by_id.keys()).map(merge).collect();
            self.replace(keyspace, KeyspaceIndexes { hashing, by_id });
        }
    }

    /// Reads the indexes of a store.
    pub(super) fn load(view: &dyn View) -> Result<Indexes, ApplyError> {
        let (mut cursor, mut all) = (view.seek(Kind::Indexes.range(), false)?, BTreeMap::new());
        while let Some((_, bytes)) = cursor.next()? {
            let (keyspace, indexes) = decode_record(bytes, KeyspaceIndexes::get)
                .map_err(|source| ApplyError::Record { record: "indexes", source })?;
            all.insert(keyspace, Arc::new(indexes));
        }
        let keyspaces = (!all.is_empty()).then(|| Arc::new(all));
        Ok(Indexes { keyspaces, changed: BTreeSet::new() })
    }

    /// Writes the records that have changed.
    pub(super) fn store(&mut self, batch: &mut IndexedBatch) {
        if !self.changed.is_empty() {
            batch.put_meta(MetaName::HAS_HAD_INDEXES, Bytes::from_static(HAS_HAD_INDEXES));
        }
        for keyspace in std::mem::take(&mut self.changed) {
            match self.of(keyspace) {
                Some(indexes) => {
                    let bytes = encode_record(|out| indexes.put(keyspace, out));
                    batch.put_raw(key::indexes(keyspace), bytes);
                }
                None => batch.delete_raw(key::indexes(keyspace)),
            }
        }
    }

    /// Marks all records as changed, for writing them to another store.
    pub(super) fn mark_changed(&mut self) {
        self.changed.extend(self.keyspaces.iter().flat_map(|all| all.keys()));
    }

    fn of(&self, keyspace: u32) -> Option<&KeyspaceIndexes> {
        self.keyspaces.as_ref()?.get(&keyspace).map(Arc::as_ref)
    }

    fn iter(&self) -> impl Iterator<Item = (u32, &KeyspaceIndexes)> {
        let all = self.keyspaces.iter().flat_map(|all| all.iter());
        all.map(|(keyspace, indexes)| (*keyspace, &**indexes))
    }

    /// Changes a keyspace's indexes, if it has any.
    fn update(&mut self, keyspace: u32, change: impl FnOnce(&mut BTreeMap<u32, IndexState>)) {
        if let Some(mut indexes) = self.of(keyspace).cloned() {
            change(&mut indexes.by_id);
            self.replace(keyspace, indexes);
        }
    }

    fn replace(&mut self, keyspace: u32, indexes: KeyspaceIndexes) {
        let indexes = Some(indexes).filter(|indexes| !indexes.by_id.is_empty());
        if self.of(keyspace) == indexes.as_ref() {
            return;
        }
        let all = Arc::make_mut(self.keyspaces.get_or_insert_default());
        match indexes {
            Some(indexes) => all.insert(keyspace, Arc::new(indexes)),
            None => all.remove(&keyspace),
        };
        self.keyspaces.take_if(|all| all.is_empty());
        self.changed.insert(keyspace);
    }
}

impl IndexState {
    /// Returns the state that assumes nothing about the stored entries.
    fn new(definition: Option<Arc<Index>>) -> IndexState {
        IndexState { definition, phase: Phase::Clearing(Bytes::new()), keys_read: 0 }
    }

    fn filled_at(&self) -> Option<u64> {
        match self.phase {
            Phase::Filled(version) => Some(version),
            Phase::Clearing(_) | Phase::Filling(_) => None,
        }
    }

    /// Returns what holds for the arcs of two groups together; `None` if nothing does.
    fn merged(&self, other: &IndexState) -> Option<IndexState> {
        let phase = match (&self.phase, &other.phase) {
            _ if self.definition != other.definition => return None,
            (Phase::Filled(ours), Phase::Filled(theirs)) => Phase::Filled(*ours.max(theirs)),
            (ours @ Phase::Filled(_), _) if Mutant::MergeEndsFill.enabled() => ours.clone(),
            (Phase::Filling(ours), Phase::Filling(theirs)) => {
                Phase::Filling(Ord::min(ours, theirs).clone())
            }
            (filling @ Phase::Filling(_), Phase::Filled(_))
            | (Phase::Filled(_), filling @ Phase::Filling(_)) => filling.clone(),
            (Phase::Clearing(ours), Phase::Clearing(theirs)) => {
                Phase::Clearing(Ord::min(ours, theirs).clone())
            }
            (Phase::Clearing(_), _) | (_, Phase::Clearing(_)) => return None,
        };
        let keys_read = self.keys_read + other.keys_read;
        Some(IndexState { definition: self.definition.clone(), phase, keys_read })
    }
}

impl KeyspaceIndexes {
    fn put(&self, keyspace: u32, out: &mut BytesMut) {
        out.put_u32(keyspace);
        self.hashing.put(out);
        out.put_u32(self.by_id.len() as u32);
        for (id, IndexState { definition, phase, keys_read }) in &self.by_id {
            out.put_u32(*id);
            out.put_u8(u8::from(definition.is_some()));
            definition.iter().for_each(|index| put_definition(out, index));
            match phase {
                Phase::Clearing(next) => {
                    out.put_u8(PHASE_CLEARING);
                    put_bytes(out, next);
                }
                Phase::Filling(next) => {
                    out.put_u8(PHASE_FILLING);
                    put_bytes(out, next);
                }
                Phase::Filled(version) => {
                    out.put_u8(PHASE_FILLED);
                    out.put_u64(*version);
                }
            }
            out.put_u64(*keys_read);
        }
    }

    fn get(reader: &mut Reader) -> Result<(u32, KeyspaceIndexes), Malformed> {
        let (keyspace, hashing) = (reader.u32()?, KeyHashing::get(reader)?);
        let mut by_id = BTreeMap::new();
        for _ in 0..reader.count(4)? {
            let id = reader.u32()?;
            let definition = reader.option(|reader| get_definition(reader, id, hashing.rule))?;
            let phase = match reader.u8()? {
                PHASE_CLEARING => Phase::Clearing(reader.bytes()?),
                PHASE_FILLING => Phase::Filling(reader.bytes()?),
                PHASE_FILLED => Phase::Filled(reader.u64()?),
                _ => return Err(Malformed("unknown phase of an index")),
            };
            let (definition, keys_read) = (definition.map(Arc::new), reader.u64()?);
            by_id.insert(id, IndexState { definition, phase, keys_read });
        }
        Ok((keyspace, KeyspaceIndexes { hashing, by_id }))
    }
}
