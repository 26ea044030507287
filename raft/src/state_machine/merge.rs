//! Implements the storage side of merges: progress, copying the neighbour's keys, and dropping
//! out-of-range keys.
//!
//! The state machine orders the steps.

use std::io;

use coracle_proto::entity::EntityRule;
use coracle_proto::index;
use coracle_storage::state::{Batch, Kind, MetaName, ReplicaState, View, key};
use coracle_storage_env::Mutant;

use super::applied_state::{AppliedState, no_store};
use super::live_state::encode_clean_epoch;
use super::local_groups::FrozenReplica;
use crate::apply::dedup::{DedupSize, RefusedClient};
use crate::apply::{GroupState, Neighbour};
use crate::command::AbsorbShard;
use crate::merge_status::{Absorbed, Frozen, MergeStatus};
use crate::types::{Entry, Replies};

/// Bytes per write batch when copying a neighbour's keys.
const INGEST_BATCH_BYTES: usize = 1 << 20;

/// A store compacted to the arc in `group`.
pub(crate) struct Compacted {
    pub(super) store: ReplicaState,
    pub(super) group: GroupState,
    /// The compaction filter's pause count when the compaction began.
    pub(super) pause_count: u64,
}

impl AppliedState {
    /// Returns this replica's merge progress.
    pub(crate) fn merge_status(&self) -> MergeStatus {
        let summary = self.0.summary.read();
        let durable = summary.durable;
        let frozen = durable.frozen.filter(|_| durable.frozen == summary.merge.frozen);
        let absorbed = summary
            .merge
            .absorbed
            .map(|merge| Absorbed { merge, flushed: durable.absorbed == Some(merge) });
        let clean_epoch = summary.clean_epoch.filter(|epoch| durable.clean_epoch == Some(*epoch));
        MergeStatus {
            merging: summary.merge.merging.map(|(merge, _)| merge),
            frozen: frozen.map(|(merge, index)| Frozen { merge, index }),
            clean_epoch: clean_epoch.or(summary.provisional_epoch),
            absorbed,
        }
    }

    /// Returns the log index at which the group last inherited another group's data; 0 if it never
    /// did.
    pub(crate) fn inherited_at(&self) -> u64 {
        *self.0.inherited_at.borrow()
    }

    /// Waits until the group inherits data after `index`.
    pub(crate) async fn wait_inherited_after(&self, index: u64) {
        let mut at = self.0.inherited_at.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        let _ = at.wait_for(|at| *at > index).await;
    }

    /// Returns this replica's state for the absorbing group, if it is frozen for `merge`.
    pub(crate) fn frozen_replica(&self, merge: u64) -> Option<FrozenReplica> {
        // Async tasks poll this, and must not wait for a slow write. A frozen group writes no data.
        self.0.summary.read().merge.frozen?;
        let current = self.0.current.read();
        let frozen = current.group.merge.frozen.is_some_and(|(id, _)| id == merge);
        let store = current.store.clone().filter(|_| frozen)?;
        Some(FrozenReplica { state: current.group.clone(), store })
    }

    /// Fails if the disk has no space for the neighbour's data, which would otherwise all stay in
    /// memory.
    pub(super) fn check_space_for(&self, frozen_replica: &FrozenReplica) -> io::Result<()> {
        let bytes = frozen_replica.store.engine().approximate_bytes();
        self.store()?.engine().check_space_for(bytes).map_err(io::Error::other)
    }

    /// Copies the keys inside the neighbour's arc, and its change log if both groups have one.
    /// Idempotent.
    pub(super) fn ingest(
        &self,
        frozen_replica: &FrozenReplica,
        plan: &AbsorbShard,
    ) -> io::Result<()> {
        if Mutant::AbsorbsNothing.enabled() {
            return Ok(());
        }
        let store = self.store()?;
        // Rows from before a split would hide what the neighbour has done with their keys since.
        store.invalidate_rows();
        let view = frozen_replica.store.engine().data_view().map_err(io::Error::other)?;
        let mut cursor = view.seek(Kind::Data.range(), false).map_err(io::Error::other)?;
        let (mut batch, mut bytes) = (Batch::new(), 0);
        let (mut prefix, mut in_arc) = (Vec::new(), false);
        while let Some((raw_key, stored)) = cursor.next().map_err(io::Error::other)? {
            let not_data = || io::Error::other("the neighbour has an invalid data key");
            let (key_prefix, _) = key::split_data(&raw_key).ok_or_else(not_data)?;
            if prefix != key_prefix {
                // A key's versions share a batch, and so a file. A compaction that saw a tombstone
                // without the older versions would drop it.
                if bytes >= INGEST_BATCH_BYTES {
                    store.write(std::mem::take(&mut batch)).map_err(io::Error::other)?;
                    bytes = 0;
                }
                prefix = key_prefix.to_vec();
                let (keyspace, user_key) = key::decode_prefix(key_prefix).ok_or_else(not_data)?;
                // A keyspace without a rule has left the shard map, so its keys are never read.
                let position = plan.rules.position(keyspace, &user_key);
                in_arc = position.is_some_and(|position| plan.other.owns(keyspace, position));
            }
            if in_arc {
                bytes += raw_key.len() + stored.len();
                batch.put(raw_key, stored);
            }
        }
        let mark = frozen_replica.store.meta(MetaName::HAS_HAD_INDEXES);
        if let Some(mark) = mark.map_err(io::Error::other)? {
            batch.put(key::meta(MetaName::HAS_HAD_INDEXES), mark);
        }
        store.write(batch).map_err(io::Error::other)?;
        let has_log = self.change_log_from().is_some();
        if has_log && frozen_replica.state.change_log_from().is_some() {
            ingest_change_log(&store, &*view).map_err(io::Error::other)?;
        }
        // These writes bypass the backlog, so a prepared child store may lack them.
        self.0.current.write().backlog = None;
        Ok(())
    }

    /// Pauses compaction until the merged arc is durable (see `PendingFlush::run`).
    pub(super) fn pause_compaction(&self) -> io::Result<()> {
        self.store()?.filter().set_paused(true);
        Ok(())
    }

    /// Applies the absorb entry after the neighbour's keys are copied.
    pub(super) fn absorb(
        &self,
        entry: &Entry,
        frozen_replica: &FrozenReplica,
    ) -> io::Result<Vec<Replies>> {
        let view = frozen_replica.store.engine().view().map_err(io::Error::other)?;
        let neighbour = Neighbour { state: &frozen_replica.state, view: &*view };
        let prepared = self.prepare(std::slice::from_ref(entry), Some(&neighbour))?;
        self.write_and_publish(prepared)
    }

    /// Returns whether out-of-range keys may exist and can be identified.
    pub(crate) fn needs_cleanup(&self) -> bool {
        let summary = self.0.summary.read();
        let has_rules = !summary.rules.keyspaces.is_empty();
        // A frozen replica is being copied and will be destroyed.
        !summary.is_cleaned() && has_rules && summary.merge.frozen.is_none()
    }

    /// Returns the rule that a split or merge has stored for a keyspace.
    pub(crate) fn entity_rule(&self, keyspace: u32) -> Option<EntityRule> {
        self.0.summary.read().rules.keyspaces.get(&keyspace).copied()
    }

    /// Drops out-of-range keys and records that none remain. Returns false if a stored keyspace has
    /// no known rule, except during a merge, which supplies all relevant rules. Blocks for a full
    /// compaction.
    pub(crate) fn drop_out_of_range(&self) -> io::Result<bool> {
        let compacted = self.compact_to_arc()?;
        self.mark_clean(&compacted)
    }

    /// Runs the compaction of [`AppliedState::drop_out_of_range`], without holding a lock.
    pub(crate) fn compact_to_arc(&self) -> io::Result<Compacted> {
        let compacted = self.begin_cleanup()?;
        // The cached rows stay, because a split for load is cleaned up during its spike.
        compacted.store.engine().compact(None).map_err(io::Error::other)?;
        Ok(compacted)
    }

    /// Passes the arc to the compaction filter. The result is valid once all files have been
    /// through it.
    pub(super) fn begin_cleanup(&self) -> io::Result<Compacted> {
        let (store, group) = {
            let current = self.0.current.read();
            (current.store.clone().ok_or_else(no_store)?, current.group.clone())
        };
        self.flush()?;
        let pause_count = store.filter().pause_count();
        if store.filter().state().paused {
            // A paused filter would drop nothing, yet the store would be marked as clean.
            return Err(io::Error::other("absorbed data is not durable yet"));
        }
        Ok(Compacted { store, group, pause_count })
    }

    /// Marks the store as free of out-of-range keys, if the compaction is still valid. Returns
    /// false if it is not, or if the mark is only provisional.
    pub(crate) fn mark_clean(&self, compacted: &Compacted) -> io::Result<bool> {
        let Compacted { store, group, pause_count } = compacted;
        let rules = group.known_keyspaces();
        let keyspaces = store.keyspaces().map_err(io::Error::other)?;
        let has_rule = |id: &u32| rules.contains_key(&index::owner_of(*id).unwrap_or(*id));
        let has_all_rules = group.merge.merging.is_some() || keyspaces.iter().all(has_rule);
        let epoch = group.descriptor.as_ref().map_or(0, |descriptor| descriptor.epoch);
        {
            // The lock keeps batches from changing the arc.
            let mut current = self.0.current.write();
            if current.store.is_none() || !current.group.has_same_arc(group) {
                return Ok(false);
            }
            if store.filter().pause_count() != *pause_count {
                // Copying a neighbour's keys began before the compaction finished.
                return Ok(false);
            }
            if !has_all_rules {
                // A merge that was announced meanwhile has supplied them for another cleanup.
                current.provisional_epoch = current.group.merge.merging.is_none().then_some(epoch);
                *self.0.summary.write() = current.summary();
                return Ok(false);
            }
            let mut batch = store.indexed_batch();
            batch.put_meta(MetaName::IN_RANGE_SINCE, encode_clean_epoch(epoch));
            store.write(batch.into_batch()).map_err(io::Error::other)?;
            current.clean_epoch = Some(epoch);
            *self.0.summary.write() = current.summary();
        }
        // Merge decisions rely on this record, so it must survive a crash.
        store.flush().map_err(io::Error::other)?;
        let mut current = self.0.current.write();
        if current.store.is_some() && current.clean_epoch == Some(epoch) {
            current.durable.clean_epoch = Some(epoch);
            *self.0.summary.write() = current.summary();
        }
        Ok(true)
    }

    /// Returns the size of the dedup table.
    pub(crate) fn dedup_size(&self) -> DedupSize {
        self.0.summary.read().dedup_size
    }

    /// Returns a recent write for which the dedup table had no room.
    pub(crate) fn refused_client(&self) -> Option<RefusedClient> {
        self.0.summary.read().refused_client
    }
}

/// Copies all change records under their own keys, so those from before a split are not doubled.
fn ingest_change_log(store: &ReplicaState, from: &dyn View) -> Result<(), coracle_storage::Error> {
    let mut cursor = from.seek(Kind::Change.range(), false)?;
    let (mut batch, mut bytes) = (Batch::new(), 0);
    while let Some((raw_key, stored)) = cursor.next()? {
        if bytes >= INGEST_BATCH_BYTES {
            store.write(std::mem::take(&mut batch))?;
            bytes = 0;
        }
        bytes += raw_key.len() + stored.len();
        batch.put(raw_key, stored);
    }
    store.write(batch)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use coracle_storage::state::{MapEngines, OpenState, ReplicaState};
    use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
    use openraft::EntryPayload;

    use super::*;
    use crate::apply::GroupState;
    use crate::command::PlannedState;
    use crate::command::descriptor::Descriptor;
    use crate::command::entity_rules::EntityRules;
    use crate::state_machine::live_state::DurableProgress;
    use crate::types::{Position, log_id};

    const AT: u64 = 1 << 63;
    const KEYSPACE: u32 = 1;

    /// Returns a store as left by a crash in this merge state, with one key inside the arc and one
    /// outside.
    fn crashed_state(merging: Option<(u64, bool)>, absorbed: Option<u64>) -> AppliedState {
        new_state((merging, absorbed), Some(4), &FaultyFs::new(0))
    }

    fn new_state(
        (merging, absorbed): (Option<(u64, bool)>, Option<u64>),
        clean_epoch: Option<u64>,
        disk: &FaultyFs,
    ) -> AppliedState {
        let rules = EntityRules {
            hash_seed: 7,
            keyspaces: BTreeMap::from([(KEYSPACE, EntityRule::Whole)]),
        };
        let engines = MapEngines::new(Arc::new(disk.clone()));
        let store = ReplicaState::open(&engines, Path::new("/state"), OpenState { create: true });
        let store = store.expect("an empty disk");
        let mut batch = store.indexed_batch();
        let mut state = GroupState { clock: 9, ceiling: 9, ..GroupState::default() };
        state.descriptor = Some(Descriptor { shard: 1, ring: 0, arc: Some((0, AT)), epoch: 4 });
        state.lineage.add_rules(&rules);
        (state.merge.merging, state.merge.absorbed) = (merging, absorbed);
        for upper in [false, true] {
            let name = (0..).map(|n: u32| n.to_be_bytes()).find(|key| {
                rules.position(KEYSPACE, key).is_some_and(|position| (position >= AT) == upper)
            });
            batch.put(KEYSPACE, &name.expect("half of all keys match"), 5, b"v", 0);
        }
        if let Some(epoch) = clean_epoch {
            batch.put_meta(MetaName::IN_RANGE_SINCE, encode_clean_epoch(epoch));
        }
        state.store_all(&mut batch);
        store.write(batch.into_batch()).expect("a healthy disk");
        store.flush().expect("a healthy disk");
        AppliedState::open(store).expect("valid records")
    }

    fn keys(state: &AppliedState) -> usize {
        let view = state.store().expect("open").engine().view().expect("a healthy disk");
        let mut cursor = view.seek(Kind::Data.range(), false).expect("a healthy disk");
        std::iter::from_fn(|| cursor.next().expect("a healthy disk")).count()
    }

    #[test]
    fn partially_absorbed_keys_survive_compaction_after_a_crash() {
        for (merging, absorbed, kept) in [
            (Some((7, true)), None, 2),
            (Some((7, true)), Some(6), 2),
            (Some((7, true)), Some(7), 1),
            (Some((7, false)), None, 1),
            (None, Some(7), 1),
        ] {
            let state = crashed_state(merging, absorbed);
            state.reclaim().expect("a healthy disk");
            assert_eq!(keys(&state), kept, "{merging:?} {absorbed:?}");
            state.store().expect("open").filter().set_paused(false);
            state.reclaim().expect("a healthy disk");
            assert_eq!(keys(&state), 1, "{merging:?} {absorbed:?}");
        }
    }

    #[test]
    fn cleanup_fails_while_compaction_is_paused() {
        let state = crashed_state(Some((7, true)), None);
        assert!(state.drop_out_of_range().is_err(), "the keys may be from a partial absorb");
        assert_eq!(keys(&state), 2);
        // The merge ended and a split was applied before the absorbed data was flushed.
        {
            let mut current = state.0.current.write();
            (current.group.merge.merging, current.group.merge.absorbed) = (None, Some(7));
            current.clean_epoch = None;
            assert!(!current.may_resume_compaction(), "recovery would absorb again");
        }
        assert!(state.drop_out_of_range().expect("a healthy disk"));
        assert_eq!(keys(&state), 1);
    }

    #[test]
    fn late_flush_does_not_revert_durable_progress() {
        let state = crashed_state(Some((7, true)), None);
        let reported = |state: &AppliedState| {
            let status = state.merge_status();
            (status.absorbed.is_some_and(|it| it.flushed), status.clean_epoch)
        };
        let early = {
            let mut current = state.0.current.write();
            let early = DurableProgress { clean_epoch: None, ..current.progress() };
            current.group.merge.absorbed = Some(7);
            (current.clean_epoch, current.durable) = (Some(5), DurableProgress::default());
            *state.0.summary.write() = current.summary();
            early
        };
        assert_eq!(reported(&state), (false, None), "not before it is flushed");
        state.flush().expect("a healthy disk");
        assert_eq!(reported(&state), (true, Some(5)));
        {
            let mut current = state.0.current.write();
            current.record_flush(early);
            *state.0.summary.write() = current.summary();
        }
        assert_eq!(reported(&state), (true, Some(5)));
    }

    #[test]
    fn clean_epoch_is_reported_once_durable() {
        let disk = FaultyFs::new(0);
        let state = new_state((None, None), None, &disk);
        assert!(state.needs_cleanup() && state.merge_status().clean_epoch.is_none());
        assert!(state.drop_out_of_range().expect("a healthy disk"), "all rules are known");
        assert_eq!((keys(&state), state.merge_status().clean_epoch), (1, Some(4)));
        assert!(!state.needs_cleanup());
        drop(state);
        let engines = MapEngines::new(Arc::new(disk.crash(Loss::All)));
        let store = ReplicaState::open(&engines, Path::new("/state"), OpenState { create: false });
        let after = AppliedState::open(store.expect("the store exists")).expect("valid records");
        assert_eq!(after.merge_status().clean_epoch, Some(4));
    }

    /// The keyspace may have been created and written just before the split was applied.
    #[test]
    fn keyspace_without_a_rule_delays_no_balancing_but_is_cleaned_for_a_merge() {
        let state = new_state((None, None), None, &FaultyFs::new(0));
        let keyspaces = BTreeMap::from([(KEYSPACE + 1, EntityRule::Whole)]);
        let rules = EntityRules { hash_seed: 7, keyspaces };
        let is_outside = |key: &[u8; 4]| rules.position(KEYSPACE + 1, key) >= Some(AT);
        let outside = (0..).map(u32::to_be_bytes).find(is_outside).expect("half of all keys match");
        let store = state.store().expect("open");
        let mut batch = store.indexed_batch();
        batch.put(KEYSPACE + 1, &outside, 5, b"v", 0);
        store.write(batch.into_batch()).expect("a healthy disk");
        let progress = || (keys(&state), state.needs_cleanup(), state.merge_status().clean_epoch);
        assert!(!state.drop_out_of_range().expect("a healthy disk"));
        assert_eq!(progress(), (2, false, Some(4)));

        let overtaken = state.compact_to_arc().expect("a healthy disk");
        let entry =
            Entry { log_id: log_id(Position { term: 1, index: 1 }), payload: EntryPayload::Blank };
        let mut announced = state.prepare(&[entry], None).expect("a valid entry");
        announced.group.merge.merging = Some((7, true));
        announced.group.lineage.add_rules(&rules);
        state.write_and_publish(announced).expect("a healthy disk");
        assert_eq!(progress(), (2, true, None));
        assert!(!state.mark_clean(&overtaken).expect("a healthy disk"));
        assert_eq!(progress(), (2, true, None));
        assert!(state.drop_out_of_range().expect("a healthy disk"));
        assert_eq!(progress(), (1, false, Some(4)));
    }

    #[test]
    fn deleted_keyspace_does_not_block_a_merge() {
        let [into, from] =
            [1, 2].map(|disk| new_state((Some((7, true)), None), None, &FaultyFs::new(disk)));
        ingest(&into, &from);
    }

    #[test]
    fn cached_rows_outlast_a_cleanup_but_not_a_merge() {
        let [into, from] =
            [1, 2].map(|disk| new_state((Some((7, true)), None), None, &FaultyFs::new(disk)));
        let store = into.store().expect("open");
        let names = || (0..64).map(u32::to_be_bytes);
        let rows = || names().filter(|name| store.cached_reads().has_row(KEYSPACE, name)).count();
        for name in names() {
            store.indexed_batch().get_newest(KEYSPACE, &name).expect("a healthy disk");
        }
        assert!(into.drop_out_of_range().expect("a healthy disk"));
        assert_eq!((keys(&into), rows()), (1, 2));
        ingest(&into, &from);
        assert_eq!(rows(), 0);
    }

    /// Copies a neighbour under a plan without rules.
    fn ingest(into: &AppliedState, from: &AppliedState) {
        let store = from.store().expect("open");
        let state = from.0.current.read().group.clone();
        let plan = AbsorbShard {
            planned: PlannedState { epoch: 4, membership: Position::default() },
            merge: 7,
            other: Descriptor { shard: 2, ring: 0, arc: Some((AT, 0)), epoch: 4 },
            frozen_at: 3,
            replicas: BTreeMap::new(),
            rules: EntityRules::default(),
        };
        into.ingest(&FrozenReplica { state, store }, &plan)
            .expect("keys without a rule are skipped");
    }

    #[test]
    fn concurrent_ingest_invalidates_cleanup() {
        let state = new_state((Some((7, true)), None), None, &FaultyFs::new(0));
        let compacted = state.compact_to_arc().expect("a healthy disk");
        // Concurrently, the state machine starts copying the neighbour's keys.
        state.pause_compaction().expect("open");
        assert!(!state.mark_clean(&compacted).expect("a healthy disk"));
        assert_eq!(state.merge_status().clean_epoch, None);
    }

    #[test]
    fn clean_epoch_survives_a_batch_prepared_earlier() {
        let state = new_state((None, None), None, &FaultyFs::new(0));
        let entry =
            Entry { log_id: log_id(Position { term: 1, index: 1 }), payload: EntryPayload::Blank };
        let prepared = state.prepare(std::slice::from_ref(&entry), None).expect("a valid entry");
        assert!(state.drop_out_of_range().expect("a healthy disk"), "all rules are known");
        state.write_and_publish(prepared).expect("a healthy disk");
        assert_eq!(state.merge_status().clean_epoch, Some(4));
        assert!(!state.needs_cleanup(), "the store would be compacted again");
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "only another thread can wait for the lock")]
    fn polling_for_a_freeze_does_not_wait_for_a_write() {
        let state = new_state((Some((7, false)), None), None, &FaultyFs::new(0));
        let mut writing = state.0.current.write();
        let (polled, (answer, answered)) = (state.clone(), mpsc::channel());
        std::thread::spawn(move || answer.send(polled.frozen_replica(7).is_some()));
        assert_eq!(answered.recv_timeout(Duration::from_secs(10)), Ok(false));
        writing.group.merge.frozen = Some((7, 3));
        *state.0.summary.write() = writing.summary();
        drop(writing);
        assert!(state.frozen_replica(7).is_some());
        assert!(state.frozen_replica(8).is_none(), "it is frozen for another merge");
    }

    #[test]
    fn absorbed_side_needs_cleanup_until_frozen() {
        let state = new_state((Some((7, false)), None), None, &FaultyFs::new(0));
        assert!(state.needs_cleanup(), "the merge would read out-of-range keys");
        {
            let mut current = state.0.current.write();
            current.group.merge.frozen = Some((7, 3));
            *state.0.summary.write() = current.summary();
        }
        assert!(!state.needs_cleanup());
    }
}
