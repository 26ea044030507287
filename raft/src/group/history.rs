//! Provides a group's retention calls: keyspace settings, pins, checkpoints and garbage collection.
//! `apply::history` defines their semantics.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_storage::state::OldVersions;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Group;
use crate::apply::Outcome;
use crate::apply::history::PinOutcome;
use crate::command::descriptor::Descriptor;
use crate::command::{Command, Pin, Settings};
use crate::error::GroupError;
use crate::job::{background, blocking};
use crate::raft_status::RaftRole;
use crate::room::Room;
use crate::state_machine::AppliedState;

/// A store's size before and after a full compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reclaimed {
    /// Bytes before.
    pub before: u64,
    /// Bytes after.
    pub after: u64,
}

impl Group {
    /// Returns a keyspace's GC threshold as applied on this replica.
    pub fn threshold(&self, keyspace: u32) -> u64 {
        self.state.history().threshold(keyspace)
    }

    /// Returns the GC threshold and the descriptor, which is `None` while frozen. Never older than
    /// a previously read view.
    pub fn threshold_and_descriptor(&self, keyspace: u32) -> (u64, Option<Descriptor>) {
        self.state.threshold_and_descriptor(keyspace)
    }

    /// Returns the applied revision of a keyspace's settings; 0 if there are none.
    pub fn settings_revision(&self, keyspace: u32) -> u64 {
        self.state.settings_revision(keyspace)
    }

    /// Replicates keyspace settings. Outdated revisions have no effect. Leader only.
    pub async fn update_settings(&self, settings: Vec<Settings>) -> Result<(), GroupError> {
        self.proposer.propose(Command::Settings(settings)).await.map(drop)
    }

    /// Keeps a version of a keyspace readable for a time. Leader only. Safe to retry after an
    /// unknown outcome, because pins are shared.
    pub async fn pin(&self, pin: Pin) -> Result<PinOutcome, GroupError> {
        let replies = self.proposer.propose(Command::Pin(pin)).await?;
        match replies.0.into_iter().next().map(|reply| reply.outcome) {
            Some(Outcome::Pinned(pinned)) => Ok(pinned),
            // The group is frozen; it will soon be absorbed or thawed.
            Some(Outcome::StaleRoute { .. }) => Err(GroupError::TooStale),
            other => panic!("unexpected reply to a pin: {other:?}"),
        }
    }

    /// Waits until this replica has applied `index`; [`GroupError::TooStale`] at the deadline.
    pub async fn wait_for_index(&self, index: u64, deadline: Instant) -> Result<(), GroupError> {
        let applied = tokio::time::timeout_at(deadline, self.state.wait_for_index(index));
        let applied = self.stop.run_until_cancelled(applied).await.ok_or(GroupError::Stopped)?;
        applied.map_err(|_| GroupError::TooStale)
    }

    /// Creates a durable checkpoint of the applied state, for an
    /// [`ArcReader`](crate::arc_reader::ArcReader). It keeps its versions readable, and outlives
    /// the replica. `dir` must not exist; its parent must, on the file system of the stores.
    /// Continues if the caller gives up.
    pub async fn checkpoint(&self, dir: PathBuf) -> Result<(), GroupError> {
        self.with_state(move |state| state.checkpoint(&dir)).await
    }

    /// Returns whether this replica may have imported records at or below `version` after `index`.
    /// What it reads at that version then depends on how far it has applied.
    pub async fn has_imported(&self, index: u64, version: u64) -> Result<bool, GroupError> {
        self.with_state(move |state| Ok(state.has_imported(index, version))).await
    }

    /// Compacts the whole store, dropping superseded versions, tombstones and expired values that
    /// can no longer be read. Continues if the caller gives up; ends early if the replica stops or
    /// installs a snapshot. A leader first advances the group clock, because data in an idle group
    /// does not age.
    pub async fn reclaim(self: &Arc<Self>) -> Result<Reclaimed, GroupError> {
        self.reclaim_within(None).await
    }

    /// Runs [`Group::reclaim`], unless `room` is too small for the files that the store shares.
    pub(crate) async fn reclaim_within(&self, room: Option<Room>) -> Result<Reclaimed, GroupError> {
        if self.status().state == RaftRole::Leader {
            self.update_settings(Vec::new()).await?;
        }
        let (sender, done) = oneshot::channel();
        let state = self.state.clone();
        self.context.exec.blocking(Box::new(move || {
            let checked = room.map_or(Ok(()), |room| state.check_room(&room));
            let _ = sender.send(checked.and_then(|()| state.reclaim()));
        }));
        let done = done.await.map_err(|_| GroupError::Stopped)?;
        let (before, after) = done.map_err(|error| match self.stop.is_cancelled() {
            true => GroupError::Stopped,
            false => GroupError::Storage(error.to_string()),
        })?;
        Ok(Reclaimed { before, after })
    }

    /// Advances the group clock so that data ages. Leader only.
    pub(crate) async fn advance_clock(&self) -> Result<(), GroupError> {
        self.update_settings(Vec::new()).await
    }

    /// Reports that a scan skipped many dead keys in a range of physical keys. The host compacts it
    /// once the keyspace's GC threshold has reached `due`.
    pub fn report_dead_keys(&self, keyspace: u32, range: Range<Vec<u8>>, due: u64) {
        self.state.add_dead_range(keyspace, range, due);
    }

    /// Returns whether a reported range may be due once the group clock has advanced to `now`.
    pub(crate) fn has_dead_ranges(&self, now: u64) -> bool {
        self.state.has_dead_ranges(now)
    }

    /// Removes and returns the reported ranges that are due.
    pub(crate) fn take_due_dead_ranges(&self) -> Vec<Range<Vec<u8>>> {
        self.state.take_due_dead_ranges()
    }

    /// Returns the key ranges of the store that are worth compacting.
    pub(crate) async fn garbage_ranges(&self) -> Result<Vec<Range<Vec<u8>>>, GroupError> {
        let state = self.state.clone();
        self.in_background(move || state.garbage_ranges()).await
    }

    /// Compacts one such range, if the disk has room.
    pub(crate) async fn compact_range(
        &self,
        range: Range<Vec<u8>>,
        room: Room,
    ) -> Result<(), GroupError> {
        self.with_state(move |state| {
            state.check_room(&room)?;
            state.compact_range(range)
        })
        .await
    }

    /// Estimates a keyspace's bytes in this replica: compressed in files, plus its write buffers.
    /// Includes index entries, and old versions until they are compacted, but no out-of-range keys.
    /// Returns 0 while the store is closed or being replaced.
    pub async fn keyspace_bytes(&self, keyspace: u32) -> u64 {
        let state = self.state.clone();
        let bytes = blocking(&*self.context.exec, move || state.keyspace_bytes(keyspace)).await;
        bytes.ok().and_then(Result::ok).unwrap_or(0)
    }

    /// Like [`Group::keyspace_bytes`], but without what only reads below `horizon` need. It reads a
    /// sample, and so takes milliseconds.
    pub async fn recent_bytes(&self, keyspace: u32, horizon: u64) -> Option<u64> {
        let state = self.state.clone();
        let bytes = blocking(&*self.context.exec, move || state.recent_bytes(keyspace, horizon));
        bytes.await.ok()?.ok()
    }

    /// Estimates what this replica would free if a keyspace's GC threshold rose from one version to
    /// another. Finds nothing while the store is closed or being replaced.
    pub async fn old_versions(&self, keyspace: u32, between: (u64, u64)) -> OldVersions {
        let state = self.state.clone();
        let old = blocking(&*self.context.exec, move || state.old_versions(keyspace, between));
        old.await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Runs a job on the replica's state, on a background thread.
    pub(crate) async fn with_state<T: Send + 'static>(
        &self,
        job: impl FnOnce(&AppliedState) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let state = self.state.clone();
        self.in_background(move || job(&state)).await
    }

    async fn in_background<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let done = background(&*self.context.exec, job).await;
        let failed = |error: io::Error| GroupError::Storage(error.to_string());
        done.map_err(|_| GroupError::Stopped)?.map_err(failed)
    }
}
