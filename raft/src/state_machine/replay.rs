//! Applies log entries to a store that no group runs on: the copy of a survivor.

use std::io;

use coracle_storage::state::ReplicaState;

use super::applied_state::{AppliedState, ExtraStep};
use crate::apply::GroupState;
use crate::types::Entry;

impl AppliedState {
    /// Returns the index of the next entry to apply.
    pub(crate) fn next_index(&self) -> u64 {
        self.0.current.read().last_applied.map_or(0, |id| id.index() + 1)
    }

    /// Applies entries as if they were committed. A split creates no child, so the caller must know
    /// that the child exists. Blocks.
    pub(crate) fn replay(&self, mut entries: &[Entry]) -> io::Result<()> {
        while !entries.is_empty() {
            let (replies, unwritten) = self.apply_batch(entries)?;
            entries = &entries[replies.len()..];
            let Some(mut prepared) = unwritten else { continue };
            if matches!(prepared.extra_step.take(), Some(ExtraStep::Neighbour(_))) {
                return Err(io::Error::other("its log holds a merge whose keys it has not stored"));
            }
            entries = &entries[self.write_and_publish(prepared)?.len()..];
        }
        Ok(())
    }

    /// Returns the store and the replicated metadata as of the last batch.
    pub(crate) fn into_parts(self) -> io::Result<(ReplicaState, GroupState)> {
        let group = self.0.current.read().group.clone();
        Ok((self.store()?, group))
    }
}
