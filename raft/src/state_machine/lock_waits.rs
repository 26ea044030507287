//! Lets tasks wait for changes of a group's entity locks, and counts the writes that wait for a
//! release.

use super::applied_state::AppliedState;
use crate::command::Entity;
use crate::command::descriptor::Descriptor;
use crate::locks::Locks;

/// Writes per group that wait for a release. Each wakes at every change of the locks.
const WRITERS_MAX: usize = 1_000;

/// A write's claim on an entity that it found locked. While it exists, this replica proposes no new
/// prepare there, so a series of batches cannot starve the write.
pub struct WriterTurn {
    state: AppliedState,
    entity: Entity,
}

impl AppliedState {
    /// Returns the locks and records as of the last batch.
    pub(crate) fn locks(&self) -> Locks {
        self.0.summary.read().locks.clone()
    }

    /// Waits until `is_over` accepts the locks and the descriptor, which is `None` while frozen.
    pub(crate) async fn wait_for_locks(
        &self,
        mut is_over: impl FnMut(&Locks, Option<&Descriptor>) -> bool,
    ) {
        let mut changed = self.0.locks_changed.subscribe();
        loop {
            let (locks, descriptor) = self.locks_and_descriptor();
            if is_over(&locks, descriptor.as_ref()) {
                return;
            }
            drop(locks);
            // The sender lives in `self`, so the wait cannot fail.
            let _ = changed.changed().await;
        }
    }

    /// Returns a claim on the entity, unless too many writes wait.
    pub(crate) fn writer_turn(&self, entity: Entity) -> Option<WriterTurn> {
        let mut writers = self.0.waiting_writers.lock();
        if writers.values().sum::<usize>() >= WRITERS_MAX {
            return None;
        }
        *writers.entry(entity).or_default() += 1;
        Some(WriterTurn { state: self.clone(), entity })
    }

    /// Returns whether a write has a claim on the entity.
    pub(crate) fn has_waiting_writer(&self, entity: Entity) -> bool {
        self.0.waiting_writers.lock().contains_key(&entity)
    }

    fn locks_and_descriptor(&self) -> (Locks, Option<Descriptor>) {
        let summary = self.0.summary.read();
        let descriptor = summary.descriptor.clone().filter(|_| summary.merge.frozen.is_none());
        (summary.locks.clone(), descriptor)
    }
}

impl Drop for WriterTurn {
    fn drop(&mut self) {
        let mut writers = self.state.0.waiting_writers.lock();
        if let Some(count) = writers.remove(&self.entity).filter(|count| *count > 1) {
            writers.insert(self.entity, count - 1);
        }
    }
}
