//! Retains the batches that a parent writes while its child's store is prepared from a checkpoint.
//!
//! Replaying them brings that store up to the parent's applied index. The host manages the store's
//! lifetime.

use coracle_storage::ReplicaId;
use coracle_storage::state::Batch;

use crate::types::LogId;

/// Backlog bytes per child; preparing a store takes a few hundred milliseconds. Beyond it the
/// backlog is dropped and the split creates a new store.
const BACKLOG_BYTES_MAX: u64 = 8 << 20;

/// Batches that a child's store may lack.
pub(super) struct ChildBacklog {
    pub(super) child: ReplicaId,
    /// The last entry before the backlog.
    pub(super) base: Option<LogId>,
    /// Batches in order, each with its last log id.
    pub(super) batches: Vec<(LogId, Batch)>,
    pub(super) bytes: u64,
}

impl ChildBacklog {
    /// Copies a batch into the backlog; returns false if that exceeds the limit.
    pub(super) fn push(&mut self, last: LogId, batch: &Batch) -> bool {
        self.bytes += batch.bytes();
        if self.bytes > BACKLOG_BYTES_MAX {
            return false;
        }
        self.batches.push((last, batch.clone()));
        true
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use coracle_storage::state::{MapEngines, OpenState, ReplicaState};
    use coracle_storage_env::fs::faulty::FaultyFs;
    use openraft::EntryPayload;

    use super::*;
    use crate::state_machine::AppliedState;
    use crate::types::{Entry, Position, log_id};

    const CHILD: ReplicaId = ReplicaId(21);

    fn apply(state: &AppliedState, index: u64) {
        let log_id = log_id(Position { term: 1, index });
        let entry = Entry { log_id, payload: EntryPayload::Blank };
        state.apply_batch(&[entry]).expect("a healthy disk");
    }

    #[test]
    fn child_catches_up_only_from_a_complete_backlog() {
        let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
        let open = |dir: &str, create| {
            ReplicaState::open(&engines, Path::new(dir), OpenState { create }).expect("healthy")
        };
        let parent = AppliedState::open(open("/parent", true)).expect("a new store");
        apply(&parent, 1);
        let store = parent.start_backlog(CHILD).expect("open");
        apply(&parent, 2);
        store.checkpoint(Path::new("/child")).expect("a healthy disk");
        apply(&parent, 3);
        let child = open("/child", false);
        assert!(!parent.is_caught_up(&child).expect("readable"));
        for index in [4, 5] {
            assert!(parent.replay_backlog(CHILD, &child).expect("writable"));
            assert!(parent.is_caught_up(&child).expect("readable"));
            apply(&parent, index);
            assert!(!parent.is_caught_up(&child).expect("readable"));
        }
        assert!(parent.replay_backlog(CHILD, &child).expect("writable"));
        apply(&parent, 6);
        let late = open("/late", true);
        assert!(!parent.replay_backlog(CHILD, &late).expect("writable"), "the backlog has a gap");
        assert!(parent.replay_backlog(CHILD, &child).expect("writable"), "the backlog is intact");
        assert!(parent.is_caught_up(&child).expect("readable"));
        apply(&parent, 7);
        parent.start_backlog(ReplicaId(22)).expect("open");
        assert!(
            !parent.replay_backlog(CHILD, &child).expect("writable"),
            "it lacks the last entry"
        );
        parent.drop_backlog(CHILD);
        apply(&parent, 8);
        assert!(!parent.replay_backlog(ReplicaId(22), &child).expect("writable"), "7 is missing");
    }

    #[test]
    fn backlog_is_bounded() {
        let mut backlog = ChildBacklog { child: CHILD, base: None, batches: Vec::new(), bytes: 0 };
        let mut batch = Batch::new();
        batch.put(&b"k"[..], vec![0; (BACKLOG_BYTES_MAX / 2) as usize]);
        let kept = [1, 2].map(|index| backlog.push(log_id(Position { term: 1, index }), &batch));
        assert_eq!(kept, [true, false]);
    }
}
