//! Applies log entries to a store that no group runs on: the copy of a survivor.

use std::io;

use coracle_storage::state::ReplicaState;
use openraft::EntryPayload;

use super::applied_state::{AppliedState, ExtraStep};
use super::local_groups::FrozenReplica;
use crate::apply::GroupState;
use crate::command::{AbsorbShard, Command, TimestampedCommand};
use crate::types::Entry;

impl AppliedState {
    /// Returns the index of the next entry to apply.
    pub(crate) fn next_index(&self) -> u64 {
        self.0.current.read().last_applied.map_or(0, |id| id.index() + 1)
    }

    /// Applies entries as if they were committed. A split creates no child. A merge is completed
    /// if `neighbour` finds the frozen replica, and cancelled otherwise. Returns false at a split
    /// that would give the position `kept` away, before it. Blocks.
    pub(crate) fn replay(
        &self,
        mut entries: &[Entry],
        kept: u64,
        neighbour: impl Fn(&AbsorbShard) -> io::Result<Option<FrozenReplica>>,
    ) -> io::Result<bool> {
        while !entries.is_empty() {
            let (replies, unwritten) = self.apply_batch(entries)?;
            entries = &entries[replies.len()..];
            let Some(mut prepared) = unwritten else { continue };
            match prepared.extra_step.take() {
                Some(ExtraStep::Neighbour(plan)) => {
                    if let Some(frozen) = neighbour(&plan)? {
                        self.replay_absorb(&entries[0], &plan, &frozen)?;
                        entries = &entries[1..];
                        continue;
                    }
                    let blank = Entry { log_id: entries[0].log_id, payload: EntryPayload::Blank };
                    prepared = self.prepare(&[blank], None)?;
                    // Later writes to the first half carry the merged shard's epoch.
                    if let Some(own) = &mut prepared.group.descriptor {
                        own.epoch = plan.merged_epoch(own);
                    }
                }
                Some(ExtraStep::Child(_)) if splits_off(&entries[0], kept) => return Ok(false),
                _ => {}
            }
            entries = &entries[self.write_and_publish(prepared)?.len()..];
        }
        Ok(true)
    }

    /// Takes the steps of `StateMachine::absorb`.
    fn replay_absorb(
        &self,
        entry: &Entry,
        plan: &AbsorbShard,
        frozen: &FrozenReplica,
    ) -> io::Result<()> {
        if self.merge_status().clean_epoch.is_none() && !self.drop_out_of_range()? {
            return Err(io::Error::other("failed to drop out-of-range keys"));
        }
        self.check_space_for(frozen)?;
        self.pause_compaction()?;
        self.ingest(frozen, plan)?;
        self.absorb(entry, frozen)?;
        // This resumes compaction, with the merged arc.
        self.flush()
    }

    /// Returns the store and the replicated metadata as of the last batch.
    pub(crate) fn into_parts(self) -> io::Result<(ReplicaState, GroupState)> {
        let group = self.0.current.read().group.clone();
        Ok((self.store()?, group))
    }
}

fn splits_off(entry: &Entry, position: u64) -> bool {
    let EntryPayload::Normal(command) = &entry.payload else { return false };
    let command = TimestampedCommand::decode(&command.0).map(|it| it.command);
    matches!(command, Ok(Command::Split(split)) if split.at <= position)
}
