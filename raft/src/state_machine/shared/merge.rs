//! Implements the storage side of merges: progress, copying the neighbour's keys, and dropping
//! out-of-range keys.
//!
//! Tracks which progress is durable and when compaction is paused. The state machine orders the
//! steps.

use std::io;
use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_storage::Mutant;
use coracle_storage::state::{Batch, FilterState, Kind, MetaName, ReplicaState, key};

use super::{Current, SharedState, no_store};
use crate::apply::{GroupState, Neighbour};
use crate::birth::Sealed;
use crate::command::AbsorbShard;
use crate::dedup::Remembered;
use crate::merge_status::{Absorbed, Frozen, MergeStatus};
use crate::state_machine::flush;
use crate::types::{Entry, Replies};
use crate::wire::{Malformed, Reader};

/// Bytes per write batch when copying a neighbour's keys.
const INGEST_BATCH_BYTES: usize = 1 << 20;

/// A store compacted to the arc in `group`.
pub(crate) struct Rewritten {
    store: ReplicaState,
    group: GroupState,
    /// The compaction filter's pause count when the compaction began.
    holds: u64,
}

/// A pending flush and the state that it will make durable.
pub(crate) struct Sealing {
    shared: SharedState,
    /// Keeps the store open.
    store: ReplicaState,
    filter: FilterState,
    durable: Durable,
}

/// The merge progress that survives a crash of this replica.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Durable {
    frozen: Option<(u64, u64)>,
    absorbed: Option<u64>,
    foreign_free: Option<u64>,
}

impl Current {
    /// Returns the progress that a flush would make durable.
    pub(super) fn once_durable(&self) -> Durable {
        let merge = self.group.merge;
        let foreign_free = self.foreign_free;
        Durable { frozen: merge.frozen, absorbed: merge.absorbed, foreign_free }
    }

    /// Records a completed flush. Flushes may finish out of order, so values that have changed
    /// since are ignored.
    fn note_flushed(&mut self, flushed: Durable) {
        let (now, durable) = (self.once_durable(), &mut self.durable);
        if flushed.frozen == now.frozen {
            durable.frozen = now.frozen;
        }
        if flushed.absorbed == now.absorbed {
            durable.absorbed = now.absorbed;
        }
        if flushed.foreign_free == now.foreign_free {
            durable.foreign_free = now.foreign_free;
        }
    }

    /// Returns whether compaction may resume: the durable arc covers all keys copied from a
    /// neighbour.
    pub(super) fn owns_all_that_is_durable(&self) -> bool {
        self.durable.absorbed == self.group.merge.absorbed && !self.may_be_taking_in()
    }

    /// Returns whether the store may have a neighbour's keys that are still outside the arc, as
    /// after a crash before the absorb batch was durable. Only a replica that is durably free of
    /// out-of-range keys starts copying.
    pub(super) fn may_be_taking_in(&self) -> bool {
        let merge = self.group.merge;
        let takes_in = |(of, absorbs)| absorbs && merge.absorbed != Some(of);
        merge.merging.is_some_and(takes_in) && self.foreign_free.is_some()
    }
}

impl Sealing {
    /// Flushes, and returns whether this made an absorb durable. Blocks.
    pub(crate) fn end(self) -> io::Result<bool> {
        let flushed = flush(&self.store, self.filter);
        let lacks_room = matches!(flushed, Err(coracle_storage::Error::Full { .. }));
        self.shared.0.lacks_room.store(lacks_room, Ordering::Release);
        flushed.map_err(io::Error::other)?;
        let mut current = self.shared.0.current.write();
        if current.store.is_none() {
            // The store is closing.
            return Ok(false);
        }
        let before = current.durable.absorbed;
        current.note_flushed(self.durable);
        if current.owns_all_that_is_durable() {
            self.store.filter().hold(false);
        }
        *self.shared.0.seen.write() = current.seen();
        Ok(current.durable.absorbed != before)
    }
}

impl SharedState {
    /// Returns this replica's merge progress.
    pub(crate) fn merge_status(&self) -> MergeStatus {
        let seen = self.0.seen.read();
        let durable = seen.durable;
        let frozen = durable.frozen.filter(|_| durable.frozen == seen.merge.frozen);
        let absorbed = seen
            .merge
            .absorbed
            .map(|merge| Absorbed { merge, flushed: durable.absorbed == Some(merge) });
        MergeStatus {
            merging: seen.merge.merging.map(|(merge, _)| merge),
            frozen: frozen.map(|(merge, index)| Frozen { merge, index }),
            foreign_free: seen.foreign_free.filter(|_| durable.foreign_free == seen.foreign_free),
            absorbed,
        }
    }

    /// Returns the log index at which the group last inherited another group's data; 0 if it never
    /// did.
    pub(crate) fn taken_over_at(&self) -> u64 {
        *self.0.taken_over_at.borrow()
    }

    /// Waits until the group inherits data after `index`.
    pub(crate) async fn takes_over_after(&self, index: u64) {
        let mut at = self.0.taken_over_at.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        let _ = at.wait_for(|at| *at > index).await;
    }

    /// Flushes the state and publishes it as durable to compaction and the controller.
    pub(crate) fn seal(&self) -> io::Result<()> {
        self.sealing()?.end().map(|_| ())
    }

    /// Captures the current state for a later flush.
    pub(crate) fn sealing(&self) -> io::Result<Sealing> {
        let current = self.0.current.read();
        let store = current.store.clone().ok_or_else(no_store)?;
        let (filter, durable) = (current.filter(), current.once_durable());
        Ok(Sealing { shared: self.clone(), store, filter, durable })
    }

    /// Returns this replica's state for the absorbing group, if it is frozen for `merge`.
    pub(crate) fn sealed(&self, merge: u64) -> Option<Sealed> {
        let current = self.0.current.read();
        let frozen = current.group.merge.frozen.is_some_and(|(by, _)| by == merge);
        let store = current.store.clone().filter(|_| frozen)?;
        Some(Sealed { state: current.group.clone(), store })
    }

    /// Fails if the disk has no space for the neighbour's data, which would otherwise all stay in
    /// memory.
    pub(in crate::state_machine) fn check_room_for(&self, sealed: &Sealed) -> io::Result<()> {
        let bytes = sealed.store.engine().approximate_bytes();
        self.store()?.engine().check_room_for(bytes).map_err(io::Error::other)
    }

    /// Copies the keys inside the neighbour's arc. Idempotent.
    pub(in crate::state_machine) fn ingest(
        &self,
        sealed: &Sealed,
        plan: &AbsorbShard,
    ) -> io::Result<()> {
        if Mutant::TakesNothingIn.is_in() {
            return Ok(());
        }
        let store = self.store()?;
        let view = sealed.store.engine().data_view().map_err(io::Error::other)?;
        let mut cursor = view.seek(Kind::Data.range(), false).map_err(io::Error::other)?;
        let (mut batch, mut bytes) = (Batch::new(), 0);
        let (mut prefix, mut own) = (Vec::new(), false);
        while let Some((physical, stored)) = cursor.next().map_err(io::Error::other)? {
            let not_data = || io::Error::other("the neighbour has an invalid data key");
            let (now, _) = key::split_data(&physical).ok_or_else(not_data)?;
            if prefix != now {
                prefix = now.to_vec();
                let (keyspace, user_key) = key::decode_prefix(now).ok_or_else(not_data)?;
                // The first release sends no rules for deleted keyspaces. Their remaining keys are
                // never read.
                let position = plan.rules.position(keyspace, &user_key);
                own = position.is_some_and(|position| plan.other.owns(keyspace, position));
            }
            if own {
                bytes += physical.len() + stored.len();
                batch.put(physical, stored);
            }
            if bytes >= INGEST_BATCH_BYTES {
                store.write(std::mem::take(&mut batch)).map_err(io::Error::other)?;
                bytes = 0;
            }
        }
        store.write(batch).map_err(io::Error::other)?;
        // These writes bypass the backlog, so a prepared child store may lack them.
        self.0.current.write().later = None;
        Ok(())
    }

    /// Pauses compaction until the merged arc is durable (see [`Sealing::end`]).
    pub(in crate::state_machine) fn hold_compaction(&self) -> io::Result<()> {
        self.store()?.filter().hold(true);
        Ok(())
    }

    /// Applies the absorb entry after the neighbour's keys are copied.
    pub(in crate::state_machine) fn absorb(
        &self,
        entry: &Entry,
        sealed: &Sealed,
    ) -> io::Result<Vec<Replies>> {
        let view = sealed.store.engine().view().map_err(io::Error::other)?;
        let neighbour = Neighbour { state: &sealed.state, view: &*view };
        let prepared = self.prepare(std::slice::from_ref(entry), Some(&neighbour))?;
        self.commit(prepared)
    }

    /// Returns whether out-of-range keys may exist and can be identified.
    pub(crate) fn is_untidy(&self) -> bool {
        let seen = self.0.seen.read();
        // A frozen replica is being copied and will be destroyed.
        seen.foreign_free.is_none() && seen.can_tell && seen.merge.frozen.is_none()
    }

    /// Drops out-of-range keys and records that none remain. Returns false if a stored keyspace has
    /// no known rule, except during a merge, which supplies all relevant rules. Blocks for a full
    /// compaction.
    pub(crate) fn drop_foreign(&self) -> io::Result<bool> {
        let rewritten = self.rewrite()?;
        self.is_free_of_foreign(&rewritten)
    }

    /// Runs the compaction of [`SharedState::drop_foreign`], without holding a lock.
    pub(crate) fn rewrite(&self) -> io::Result<Rewritten> {
        let (store, group) = {
            let current = self.0.current.read();
            (current.store.clone().ok_or_else(no_store)?, current.group.clone())
        };
        self.seal()?;
        let holds = store.filter().holds();
        if store.filter().state().paused {
            // A paused filter would drop nothing, yet the store would be marked as clean.
            return Err(io::Error::other("absorbed data is not durable yet"));
        }
        store.compact(None).map_err(io::Error::other)?;
        Ok(Rewritten { store, group, holds })
    }

    /// Marks the store as free of out-of-range keys, if the compaction is still valid.
    pub(crate) fn is_free_of_foreign(&self, rewritten: &Rewritten) -> io::Result<bool> {
        let Rewritten { store, group, holds } = rewritten;
        let all_known = group.merge.merging.is_some();
        let known = group.known_keyspaces();
        let keyspaces = store.keyspaces().map_err(io::Error::other)?;
        if !all_known && !keyspaces.iter().all(|keyspace| known.contains_key(keyspace)) {
            return Ok(false);
        }
        let epoch = group.descriptor.as_ref().map_or(0, |descriptor| descriptor.epoch);
        {
            // The lock keeps batches from changing the arc.
            let mut current = self.0.current.write();
            if current.store.is_none() || !current.group.has_the_arc_of(group) {
                return Ok(false);
            }
            if store.filter().holds() != *holds {
                // Copying a neighbour's keys began before the compaction finished.
                return Ok(false);
            }
            let mut overlay = store.overlay();
            overlay.put_meta(MetaName::FOREIGN_FREE, foreign_free_bytes(epoch));
            store.write(overlay.into_batch()).map_err(io::Error::other)?;
            current.foreign_free = Some(epoch);
            *self.0.seen.write() = current.seen();
        }
        // Merge decisions rely on this record, so it must survive a crash.
        store.flush().map_err(io::Error::other)?;
        let mut current = self.0.current.write();
        if current.store.is_some() && current.foreign_free == Some(epoch) {
            current.durable.foreign_free = Some(epoch);
            *self.0.seen.write() = current.seen();
        }
        Ok(true)
    }

    /// Returns the size of the dedup table.
    pub(crate) fn remembered(&self) -> Remembered {
        self.0.seen.read().remembered
    }
}

fn foreign_free_bytes(epoch: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(9);
    bytes.put_u8(1);
    bytes.put_u64(epoch);
    bytes.freeze()
}

pub(super) fn foreign_free_from(bytes: Bytes) -> io::Result<u64> {
    let mut reader = Reader::new(bytes);
    let epoch = match reader.u8() {
        Ok(1) => reader.u64(),
        _ => Err(Malformed("unknown cleanup record format version")),
    };
    epoch.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::Arc;

    use coracle_proto::entity::EntityRule;
    use coracle_storage::fs::faulty::{FaultyFs, Loss};
    use coracle_storage::state::{MapEngines, OpenState, ReplicaState};
    use openraft::EntryPayload;

    use super::*;
    use crate::apply::GroupState;
    use crate::command::Planned;
    use crate::descriptor::Descriptor;
    use crate::rules::Rules;
    use crate::types::{Position, log_id};

    const AT: u64 = 1 << 63;
    const KEYSPACE: u32 = 1;

    /// Returns a store as left by a crash in this merge state, with one key inside the arc and one
    /// outside.
    fn left_behind(merging: Option<(u64, bool)>, absorbed: Option<u64>) -> SharedState {
        made((merging, absorbed), Some(4), &FaultyFs::new(0))
    }

    fn made(
        (merging, absorbed): (Option<(u64, bool)>, Option<u64>),
        foreign_free: Option<u64>,
        disk: &FaultyFs,
    ) -> SharedState {
        let rules =
            Rules { hash_seed: 7, keyspaces: BTreeMap::from([(KEYSPACE, EntityRule::Whole)]) };
        let engines = MapEngines::new(Arc::new(disk.clone()));
        let store = ReplicaState::open(&engines, Path::new("/state"), OpenState { create: true });
        let store = store.expect("an empty disk");
        let mut overlay = store.overlay();
        let mut state = GroupState { clock: 9, ceiling: 9, ..GroupState::default() };
        state.descriptor = Some(Descriptor { shard: 1, arc: Some((0, AT)), epoch: 4 });
        state.kin.learn(&rules);
        (state.merge.merging, state.merge.absorbed) = (merging, absorbed);
        for upper in [false, true] {
            let name = (0..).map(|n: u32| n.to_be_bytes()).find(|key| {
                rules.position(KEYSPACE, key).is_some_and(|position| (position >= AT) == upper)
            });
            overlay.put(KEYSPACE, &name.expect("half of all keys match"), 5, b"v", 0);
        }
        if let Some(epoch) = foreign_free {
            overlay.put_meta(MetaName::FOREIGN_FREE, foreign_free_bytes(epoch));
        }
        state.store_whole(&mut overlay);
        store.write(overlay.into_batch()).expect("a healthy disk");
        store.flush().expect("a healthy disk");
        SharedState::open(store).expect("valid records")
    }

    fn keys(state: &SharedState) -> usize {
        let view = state.store().expect("open").engine().view().expect("a healthy disk");
        let mut cursor = view.seek(Kind::Data.range(), false).expect("a healthy disk");
        std::iter::from_fn(|| cursor.next().expect("a healthy disk")).count()
    }

    #[test]
    fn after_a_crash_what_may_be_half_taken_in_is_kept_until_it_is_taken_in_again() {
        for (merging, absorbed, kept) in [
            (Some((7, true)), None, 2),
            (Some((7, true)), Some(6), 2),
            (Some((7, true)), Some(7), 1),
            (Some((7, false)), None, 1),
            (None, Some(7), 1),
        ] {
            let state = left_behind(merging, absorbed);
            state.reclaim().expect("a healthy disk");
            assert_eq!(keys(&state), kept, "{merging:?} {absorbed:?}");
            state.store().expect("open").filter().hold(false);
            state.reclaim().expect("a healthy disk");
            assert_eq!(keys(&state), 1, "{merging:?} {absorbed:?}");
        }
    }

    #[test]
    fn no_store_is_said_to_be_free_of_foreign_keys_while_compaction_is_held_back() {
        let state = left_behind(Some((7, true)), None);
        assert!(state.drop_foreign().is_err(), "the keys may be from a partial absorb");
        assert_eq!(keys(&state), 2);
        // The merge ended and a split was applied before the absorbed data was flushed.
        {
            let mut current = state.0.current.write();
            (current.group.merge.merging, current.group.merge.absorbed) = (None, Some(7));
            current.foreign_free = None;
            assert!(!current.owns_all_that_is_durable(), "recovery would absorb again");
        }
        assert!(state.drop_foreign().expect("a healthy disk"));
        assert_eq!(keys(&state), 1);
    }

    #[test]
    fn a_flush_that_ends_late_takes_back_nothing_that_is_durable() {
        let state = left_behind(Some((7, true)), None);
        let said = |state: &SharedState| {
            let status = state.merge_status();
            (status.absorbed.is_some_and(|it| it.flushed), status.foreign_free)
        };
        let early = {
            let mut current = state.0.current.write();
            let early = Durable { foreign_free: None, ..current.once_durable() };
            current.group.merge.absorbed = Some(7);
            (current.foreign_free, current.durable) = (Some(5), Durable::default());
            *state.0.seen.write() = current.seen();
            early
        };
        assert_eq!(said(&state), (false, None), "not before it is flushed");
        state.seal().expect("a healthy disk");
        assert_eq!(said(&state), (true, Some(5)));
        {
            let mut current = state.0.current.write();
            current.note_flushed(early);
            *state.0.seen.write() = current.seen();
        }
        assert_eq!(said(&state), (true, Some(5)));
    }

    #[test]
    fn that_no_foreign_key_is_left_is_said_once_it_survives_a_crash() {
        let disk = FaultyFs::new(0);
        let state = made((None, None), None, &disk);
        assert!(state.is_untidy() && state.merge_status().foreign_free.is_none());
        assert!(state.drop_foreign().expect("a healthy disk"), "all rules are known");
        assert_eq!((keys(&state), state.merge_status().foreign_free), (1, Some(4)));
        assert!(!state.is_untidy());
        drop(state);
        let engines = MapEngines::new(Arc::new(disk.crash(Loss::All)));
        let store = ReplicaState::open(&engines, Path::new("/state"), OpenState { create: false });
        let after = SharedState::open(store.expect("the store exists")).expect("valid records");
        assert_eq!(after.merge_status().foreign_free, Some(4));
    }

    #[test]
    fn what_is_left_of_a_deleted_keyspace_does_not_keep_a_merge_from_ending() {
        let [into, from] =
            [1, 2].map(|disk| made((Some((7, true)), None), None, &FaultyFs::new(disk)));
        let store = from.store().expect("open");
        let state = from.0.current.read().group.clone();
        let plan = AbsorbShard {
            planned: Planned { epoch: 4, membership: Position::default() },
            merge: 7,
            other: Descriptor { shard: 2, arc: Some((AT, 0)), epoch: 4 },
            frozen_at: 3,
            replicas: BTreeMap::new(),
            rules: Rules::default(),
        };
        into.ingest(&Sealed { state, store }, &plan).expect("keys without a rule are skipped");
    }

    #[test]
    fn that_no_foreign_key_is_left_is_not_said_of_keys_that_came_in_since() {
        let state = made((Some((7, true)), None), None, &FaultyFs::new(0));
        let rewritten = state.rewrite().expect("a healthy disk");
        // Concurrently, the state machine starts copying the neighbour's keys.
        state.hold_compaction().expect("open");
        assert!(!state.is_free_of_foreign(&rewritten).expect("a healthy disk"));
        assert_eq!(state.merge_status().foreign_free, None);
    }

    #[test]
    fn that_no_foreign_key_is_left_is_not_forgotten_over_a_batch_that_was_judged_before() {
        let state = made((None, None), None, &FaultyFs::new(0));
        let entry =
            Entry { log_id: log_id(Position { term: 1, index: 1 }), payload: EntryPayload::Blank };
        let prepared = state.prepare(std::slice::from_ref(&entry), None).expect("a valid entry");
        assert!(state.drop_foreign().expect("a healthy disk"), "all rules are known");
        state.commit(prepared).expect("a healthy disk");
        assert_eq!(state.merge_status().foreign_free, Some(4));
        assert!(!state.is_untidy(), "the store would be compacted again");
    }

    #[test]
    fn who_is_to_be_taken_in_drops_others_keys_too_until_it_is_frozen() {
        let state = made((Some((7, false)), None), None, &FaultyFs::new(0));
        assert!(state.is_untidy(), "the merge would read out-of-range keys");
        {
            let mut current = state.0.current.write();
            current.group.merge.frozen = Some((7, 3));
            *state.0.seen.write() = current.seen();
        }
        assert!(!state.is_untidy());
    }
}
