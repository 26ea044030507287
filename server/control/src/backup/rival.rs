//! Notices what others do to a backup's series: a copy of this cluster that writes there too, or
//! the deletion of the latest base.
//!
//! A copy has the same cluster id and record, so it would continue the same series. The names in
//! the bucket give it away, without any clock. A cluster records a cursor before it writes a delta
//! from there, and a base's version before it uploads. So a delta from a cursor that it has never
//! recorded, or a base above its last version, is another cluster's. The late delta of a deposed
//! controller is not, nor one whose end was never recorded.
//!
//! Whichever cluster finds such an object stops. That is the copy, unless it began to write before
//! the original's next delta. Then the original stops too, because the series holds writes of both.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_backup::delta::{DeltaName, Series};
use coracle_backup::{Bucket, Error, layout};
use coracle_proto::reason::Fault;
use coracle_server_planner::record_set::RecordsError;
use coracle_storage_env::Mutant;
use tokio::time::timeout;

use super::jobs::{self, Failure, same_backup};
use super::record::{Backups, Entry};
use super::state::BackupControl;

/// Time for which work that does not depend on the answer waits for the bucket. Beyond it, the work
/// goes on.
pub(super) const LOOK_WAIT: Duration = Duration::from_secs(3);
/// Cursors that a writer remembers: over two minutes of a busy cluster. Beyond: a delta from
/// before them counts as its own.
const CURSORS_MAX: usize = 64;

/// The latest cursors of a chain, with none missing between them. Only the task that writes the
/// deltas can know that, because it reads the cursor before each change of it.
#[derive(Debug, Default)]
pub(super) struct Cursors(BTreeSet<u64>);

impl Cursors {
    /// Adds the cursor that the record has now.
    pub(super) fn add(&mut self, cursor: u64) {
        self.0.insert(cursor);
        if self.0.len() > CURSORS_MAX {
            self.0.pop_first();
        }
    }

    /// Returns whether the cursor has moved since the first one.
    pub(super) fn have_moved(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns whether a delta begins at a cursor that this cluster has never recorded.
    pub(super) fn is_foreign(&self, delta: DeltaName) -> bool {
        !is_blind()
            && self.0.first().is_some_and(|first| delta.from > *first)
            && !self.0.contains(&delta.from)
    }
}

/// Explains why a backup writes nothing.
pub(super) fn message(entry: &Entry) -> String {
    let (name, url) = (&entry.settings.name, &entry.job.url);
    format!(
        "another cluster with this id has written to {url}, so these nodes write nothing there: \
         one of the two runs on copied or older disks. On the copy: coracle backup end {name}. If \
         these nodes are the ones to go on, stop the others, end the backup here, and create it \
         again"
    )
}

impl BackupControl {
    /// Refuses a series in which another cluster has gone beyond this one's record. Passes if the
    /// bucket cannot be listed.
    pub(super) async fn check_sole_writer(&self, entry: &Entry) -> Result<(), String> {
        // If both clusters have stopped, either may have the higher cursor.
        let delta_error = self.delta_errors.lock().get(&entry.settings.name).cloned();
        if entry.chain.cursor != 0 && delta_error == Some(jobs::shortened(message(entry))) {
            return Err(message(entry));
        }
        let Some(map) = self.map.current() else { return Ok(()) };
        let Ok(bucket) = self.open_bucket(entry) else { return Ok(()) };
        let (series, is_continuous) = (entry.series(map.cluster_id()), entry.settings.continuous);
        let written = if is_continuous {
            let newest = Series::new(bucket, &series, self.uploader.keys()).newest().await;
            newest.ok().flatten().map(|delta| delta.from)
        } else {
            base_versions(&*bucket, &series).await.ok().and_then(|all| all.into_iter().max())
        };
        let Some(written) = written else { return Ok(()) };
        // Only now, because the record moves on during the listing.
        let Ok(backups) = self.load_backups().await else { return Ok(()) };
        let now = backups.entries.get(&entry.settings.name);
        let now = now.filter(|it| it.created_ms == entry.created_ms);
        let recorded =
            now.map_or(0, |it| if is_continuous { it.chain.cursor } else { it.last_version });
        // A backup that is created again within a second finds the objects of the ended one.
        if recorded != 0 && written > recorded && !is_blind() {
            Err(message(entry))
        } else {
            Ok(())
        }
    }

    /// Starts a base if a cloud bucket has lost the latest one, and returns whether it has. In a
    /// folder, the controller may only lack the mount.
    pub(super) async fn replace_lost_base(&self, entry: &Entry) -> Result<bool, Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let (Some(base), Ok(bucket)) = (&entry.complete, self.open_bucket(entry)) else {
            return Ok(false);
        };
        if bucket.url().is_folder() || entry.is_superseded() {
            return Ok(false);
        }
        let series = entry.series(map.cluster_id());
        if timeout(LOOK_WAIT, has_base(&*bucket, &series, base.version)).await != Ok(Ok(false)) {
            return Ok(false);
        }
        let (name, version) = (&entry.settings.name, base.version);
        tracing::warn!(backup = name, version, "the latest base is gone; starting another");
        let (id, now_ms) = (self.records.next_operation_id().await?, self.records.now_ms());
        let forget = |backups: &mut Backups| {
            let same = same_backup(backups, entry).filter(|it| it.base_version() == version);
            let Some(same) = same else { return };
            same.complete = None;
            let (attempt, is_running) = (same.attempt(), same.is_running());
            if is_running {
                // Its files may be gone too.
                let failure = Failure::new("objects were deleted from the bucket");
                jobs::fail(backups, attempt, &failure, now_ms);
            } else {
                jobs::start_next(backups, attempt.job, id, now_ms);
            }
        };
        self.change_backups(forget).await.map(|()| true)
    }
}

/// Returns whether a mutant turns the checks off. They would hide a recovery that keeps its series.
fn is_blind() -> bool {
    Mutant::CopyWritesBackup.enabled() || Mutant::RecoveryKeepsSeries.enabled()
}

async fn has_base(bucket: &dyn Bucket, series: &str, version: u64) -> Result<bool, Error> {
    match bucket.size(&layout::manifest(&layout::base(series, version))).await {
        // Nodes may have the right to list without that to read.
        Err(Error::Denied { .. }) => Ok(base_versions(bucket, series).await?.contains(&version)),
        size => size.map(|size| size.is_some()),
    }
}

/// Lists the versions of a series' bases, complete or not.
async fn base_versions(bucket: &dyn Bucket, series: &str) -> Result<Vec<u64>, Error> {
    let folders = bucket.list(&layout::bases(series)).await?.folders;
    Ok(folders.iter().filter_map(|folder| layout::parse_version(folder)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_delta_from_a_cursor_that_was_never_recorded_is_foreign() {
        let mut cursors = Cursors::default();
        cursors.add(20);
        cursors.add(30);
        let is_foreign = |from, to| cursors.is_foreign(DeltaName { to, from });
        assert!(!is_foreign(10, 99), "a controller that was deposed long ago has written it");
        assert!(!is_foreign(20, 99), "the last controller has");
        assert!(!is_foreign(30, 99), "its end was not recorded");
        assert!(is_foreign(31, 99), "the other cluster is ahead");
        assert!(is_foreign(25, 99), "the two write in turns");
    }
}
