//! Retains the batches that a parent writes while its child's store is prepared from a checkpoint.
//!
//! Replaying them brings that store up to the parent's applied index. The host manages the store's
//! lifetime.

use std::io;

use coracle_storage::state::{Batch, ReplicaState};
use coracle_storage::{Mutant, ReplicaId};

use super::{SharedState, no_store, stands_at};
use crate::types::LogId;

/// Backlog bytes per child; preparing a store takes a few hundred milliseconds. Beyond it the
/// backlog is dropped and the split creates a new store.
const LATER_BYTES_MAX: u64 = 8 << 20;

/// Batches that a child's store may lack.
pub(super) struct Later {
    child: ReplicaId,
    /// The last entry before the backlog.
    behind: Option<LogId>,
    /// Batches in order, each with its last log id.
    batches: Vec<(LogId, Batch)>,
    bytes: u64,
}

impl Later {
    /// Copies a batch into the backlog; returns false if that exceeds the limit.
    pub(super) fn keep(&mut self, last: LogId, batch: &Batch) -> bool {
        self.bytes += batch.bytes();
        if self.bytes > LATER_BYTES_MAX {
            return false;
        }
        self.batches.push((last, batch.clone()));
        true
    }
}

impl SharedState {
    /// Starts a backlog for `child`, replacing any other. Returns the store to checkpoint.
    pub(crate) fn keep_for(&self, child: ReplicaId) -> io::Result<ReplicaState> {
        let mut current = self.0.current.write();
        let store = current.store.clone().ok_or_else(no_store)?;
        let behind = current.last_applied;
        current.later = Some(Later { child, behind, batches: Vec::new(), bytes: 0 });
        Ok(store)
    }

    /// Drops the backlog of `child`.
    pub(crate) fn keep_no_more(&self, child: ReplicaId) {
        let mut current = self.0.current.write();
        current.later.take_if(|later| later.child == child);
    }

    /// Replays the backlog into `store`, a checkpoint taken after [`SharedState::keep_for`].
    /// Returns false if the backlog is incomplete, which makes the store unusable. Blocks.
    pub(crate) fn bring_along(&self, child: ReplicaId, store: &ReplicaState) -> io::Result<bool> {
        let has = stands_at(store)?;
        let batches = {
            let mut current = self.0.current.write();
            let now = current.last_applied;
            let later = current.later.as_mut();
            // An earlier replay into another store leaves a gap.
            let Some(later) = later.filter(|it| it.child == child && it.behind <= has) else {
                return Ok(false);
            };
            (later.behind, later.bytes) = (now, 0);
            std::mem::take(&mut later.batches)
        };
        // The checkpoint may already contain the first batches.
        let lost = usize::from(Mutant::LosesWhatCameMeanwhile.is_in() && batches.len() > 1);
        for (_, batch) in batches.into_iter().filter(|(last, _)| has < Some(*last)).skip(lost) {
            store.write(batch).map_err(io::Error::other)?;
        }
        Ok(true)
    }

    /// Returns whether `store` is at exactly this replica's applied position.
    pub(crate) fn is_as_far(&self, store: &ReplicaState) -> io::Result<bool> {
        Ok(stands_at(store)? == self.0.current.read().last_applied)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use coracle_storage::fs::faulty::FaultyFs;
    use coracle_storage::state::{MapEngines, OpenState};
    use openraft::EntryPayload;

    use super::*;
    use crate::types::{Entry, Position, log_id};

    const CHILD: ReplicaId = ReplicaId(21);

    fn apply(state: &SharedState, index: u64) {
        let log_id = log_id(Position { term: 1, index });
        let entry = Entry { log_id, payload: EntryPayload::Blank };
        state.apply_batch(&[entry]).expect("a healthy disk");
    }

    #[test]
    fn a_store_follows_for_as_long_as_all_is_kept_for_it() {
        let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
        let open = |dir: &str, create| {
            ReplicaState::open(&engines, Path::new(dir), OpenState { create }).expect("healthy")
        };
        let parent = SharedState::open(open("/parent", true)).expect("a new store");
        apply(&parent, 1);
        let store = parent.keep_for(CHILD).expect("open");
        apply(&parent, 2);
        store.checkpoint(Path::new("/child")).expect("a healthy disk");
        apply(&parent, 3);
        let child = open("/child", false);
        assert!(!parent.is_as_far(&child).expect("readable"));
        for index in [4, 5] {
            assert!(parent.bring_along(CHILD, &child).expect("writable"));
            assert!(parent.is_as_far(&child).expect("readable"));
            apply(&parent, index);
            assert!(!parent.is_as_far(&child).expect("readable"));
        }
        assert!(parent.bring_along(CHILD, &child).expect("writable"));
        apply(&parent, 6);
        let late = open("/late", true);
        assert!(!parent.bring_along(CHILD, &late).expect("writable"), "the backlog has a gap");
        assert!(parent.bring_along(CHILD, &child).expect("writable"), "the backlog is intact");
        assert!(parent.is_as_far(&child).expect("readable"));
        apply(&parent, 7);
        parent.keep_for(ReplicaId(22)).expect("open");
        assert!(!parent.bring_along(CHILD, &child).expect("writable"), "it lacks the last entry");
        parent.keep_no_more(CHILD);
        apply(&parent, 8);
        assert!(!parent.bring_along(ReplicaId(22), &child).expect("writable"), "7 is missing");
    }

    #[test]
    fn what_is_kept_has_an_end() {
        let mut later = Later { child: CHILD, behind: None, batches: Vec::new(), bytes: 0 };
        let mut batch = Batch::new();
        batch.put(&b"k"[..], vec![0; (LATER_BYTES_MAX / 2) as usize]);
        let kept = [1, 2].map(|index| later.keep(log_id(Position { term: 1, index }), &batch));
        assert_eq!(kept, [true, false]);
    }
}
