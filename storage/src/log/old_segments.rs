//! Removes old segments on request, so that purged entries leave the disk of an idle node too.
//!
//! The caller rolls the log, purges the entries before the new segment, and then frees the old
//! segments. The writer and the log cleaner do the work, by their usual rules.

use std::path::PathBuf;

use super::queue::{Change, Done};
use super::segment::segment_number;
use super::{Log, OP_BYTES, OpClass, ReplicaId};

impl Log {
    /// Starts a new segment and returns its number. On a full disk the log stays in the active
    /// segment until that is used up, although `done` reports success.
    pub fn roll(&self, done: Done) -> u64 {
        let active = self.shared.state.lock().segments.keys().next_back().copied();
        self.submit(ReplicaId(0), OP_BYTES, done, OpClass::Control, |_, _| Ok(Change::Roll));
        active.expect("there is always an active segment") + 1
    }

    /// Makes the log cleaner remove the segments before `segment`, except the active one. It copies
    /// all their live records forward, so purge first. `done` runs when the work has begun; it has
    /// ended once `LogStats::oldest_segment` reaches `segment`. A restart cancels it, and a full
    /// disk may suspend it.
    pub fn free_before(&self, segment: u64, done: Done) {
        self.submit(ReplicaId(0), OP_BYTES, done, OpClass::Control, |state, _| {
            state.free_before = state.free_before.max(segment);
            // The cleaner runs after each batch.
            Ok(Change::Probe)
        });
    }

    /// Returns the file of a segment before `segment`, or the log's directory if that cannot be
    /// listed. Unlike `LogStats`, it also finds a freed segment whose removal has failed.
    pub fn file_before(&self, segment: u64) -> Option<PathBuf> {
        let dir = &self.shared.dir;
        let Ok(names) = self.shared.fs.read_dir(dir) else { return Some(dir.clone()) };
        let is_before = |name: &&String| segment_number(name).is_some_and(|it| it < segment);
        names.iter().find(is_before).map(|name| dir.join(name))
    }
}
