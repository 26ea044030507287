//! Removes the entries of destroyed replicas from a node that has given up its last data shard, and
//! finds the files that may still hold a value.
//!
//! A destruction only marks a replica's entries as dead. The active segment keeps their bytes, and
//! an empty node never fills it. So the host starts a new segment and frees the older ones. The log
//! cleaner copies the tombstones and the meta group's records forward, as it always does. A node
//! that keeps a data shard leaves this to `old_entries`, because it would copy that shard's log.

use std::path::PathBuf;
use std::time::Duration;

use coracle_proto::shard_map::META_SHARD;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::full_disk::newest;
use super::{Host, log_callback};

/// Longest wait of a destruction for the old segments. Their removal takes a few syncs, and
/// continues afterwards.
const FREE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Interval between checks during that wait.
const FREE_POLL: Duration = Duration::from_millis(20);

/// The part of the log that may have entries of destroyed replicas.
#[derive(Clone, Copy)]
pub(super) struct DeadEntries {
    /// The first segment without any.
    before_segment: u64,
    noted_at: Instant,
}

impl Host {
    /// Returns a file or directory of the log or the stores that may hold a key or a value. It
    /// lists two directories, but only on a node without running replicas.
    pub fn remaining_data(&self) -> Option<PathBuf> {
        if !self.groups.read().is_empty() {
            return Some(self.shards_dir.clone());
        }
        // A destruction notes its segments before it deletes the store, so the stores come first.
        match self.context.engines.fs().read_dir(&self.shards_dir).as_deref() {
            Ok([]) => {}
            Ok([name, ..]) => return Some(self.shards_dir.join(name)),
            Err(_) => return Some(self.shards_dir.clone()),
        }
        // The log may have entries of a replica whose store is missing.
        let has_failed = !self.failed.lock().is_empty();
        let dead = *self.dead_entries.lock();
        let before = if has_failed { u64::MAX } else { dead?.before_segment };
        self.context.log.file_before(before)
    }

    /// Notes that every segment so far may have entries of a destroyed replica.
    pub(super) fn note_dead_entries(&self) {
        let mut dead = self.dead_entries.lock();
        let before_segment = newest(&self.context.log.stats()) + 1;
        *dead = Some(DeadEntries { before_segment, noted_at: Instant::now() });
    }

    /// Has the log remove the segments with such entries, unless a data shard remains. Returns
    /// whether that is under way. Called every second, to resume after a restart or a full disk.
    pub(super) fn free_dead_entries(&self) -> bool {
        let Some(DeadEntries { before_segment, .. }) = *self.dead_entries.lock() else {
            return false;
        };
        let groups = self.groups();
        if groups.iter().any(|group| group.shard() != META_SHARD) {
            return false;
        }
        let (log, meta) = (&self.context.log, groups.first().map(|group| group.replica()));
        let stats = log.stats();
        // A replica that does not run may still have entries.
        let has_others = stats.pins.iter().any(|pin| Some(pin.replica) != meta);
        // A full log cannot start a segment, and each attempt would use up a block of its last one.
        if stats.oldest_segment >= before_segment || has_others || stats.full {
            return false;
        }
        // After a failure, the next call tries again.
        if newest(&stats) < before_segment {
            log.roll(Box::new(|_| {}));
        }
        log.free_before(before_segment, Box::new(|_| {}));
        true
    }

    /// Calls [`Host::free_dead_entries`], and waits until the segments are gone. The controller
    /// counts a replica as leaving until then.
    pub(super) async fn await_dead_entries(&self) {
        let dead = *self.dead_entries.lock();
        let Some(dead) = dead.filter(|_| self.free_dead_entries()) else { return };
        let log = &self.context.log;
        while log.stats().oldest_segment < dead.before_segment {
            if dead.noted_at.elapsed() >= FREE_WAIT_MAX || self.context.stop.is_cancelled() {
                return;
            }
            tokio::time::sleep(FREE_POLL).await;
        }
        // The writer deletes the files and syncs their directory before it takes the next batch.
        let (done, deleted) = oneshot::channel();
        log.probe(log_callback(done));
        let _ = deleted.await;
    }
}
