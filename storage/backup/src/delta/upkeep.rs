//! Verifies and deletes deltas.

use futures_util::StreamExt;

use super::{ChangeFile, Delta, DeltaName, Series, Size};
use crate::catalog::COUNTER_BITS;
use crate::error::Error;
use crate::layout;
use crate::prune::{delete_all, empty_folder};
use crate::verify::Report;

/// How far a delta that is being written can lie behind a base: the 24 hours for which shards hold
/// changes and one more, as versions. Beyond it, files without a delta count as abandoned.
const BACKLOG_MAX: u64 = (25 * 3_600_000) << COUNTER_BITS;

impl Series {
    /// Reads every delta with changes above `after` and up to `up_to`, with its state and files.
    /// Adds each missing or damaged object to `report`, and goes on unless the bucket is
    /// unreachable. Calls `progress` with the deltas that are done, and with their total.
    pub async fn verify(
        &self,
        after: u64,
        up_to: u64,
        report: &mut Report,
        progress: impl Fn(u64, u64),
    ) -> Size {
        let mut size = Size::default();
        let mut names = self.list(after, up_to).await.unwrap_or_else(|problem| {
            report.add(problem);
            Vec::new()
        });
        let following = names.iter().copied().find(|name| name.from >= up_to);
        names.retain(|name| name.from < up_to);
        // Pruning leaves an old base without deltas, except the one that spans the next base.
        let is_pruned = names.first().is_some_and(|first| first.to >= up_to);
        let mut end = if is_pruned { up_to } else { after };
        let (mut opened, mut state) = (self.open_all(names.clone()), None);
        for (done, name) in names.iter().enumerate() {
            progress(done as u64, names.len() as u64);
            let Some(delta) = opened.next().await else { break };
            let mut problems = Vec::new();
            match delta {
                Ok(delta) => {
                    if name.from > end && !delta.begins {
                        problems.push(self.missing(end, name.from));
                    }
                    if state.replace(delta.state.clone()).as_ref() != Some(&delta.state) {
                        problems.extend(self.state(&delta).await.err());
                    }
                    self.verify_files(&delta, &mut problems).await;
                    size.add(&delta);
                }
                Err(problem) => problems.push(problem),
            }
            end = name.to;
            // Each of the many other deltas would fail in the same way.
            let stops = problems.iter().any(is_general);
            problems.into_iter().for_each(|problem| report.add(problem));
            if stops {
                return size;
            }
        }
        // The delta that follows shows whether the last ones before `up_to` were ever written.
        if let Some(next) = following.filter(|_| !names.is_empty() && end < up_to) {
            match self.hole(end, next).await {
                Ok(Error::Invalid(_)) => {}
                Ok(problem) | Err(problem) => report.add(problem),
            }
        }
        size
    }

    async fn verify_files(&self, delta: &Delta, problems: &mut Vec<Error>) {
        for file in &delta.files {
            if problems.last().is_some_and(is_general) {
                return;
            }
            problems.extend(self.verify_file(file, delta.name).await.err());
        }
    }

    async fn verify_file(&self, file: &ChangeFile, name: DeltaName) -> Result<(), Error> {
        let mut reader = self.open_file(file, name).await?;
        while reader.next_block()?.is_some() {}
        Ok(())
    }

    /// Returns whether the series has a folder of deltas.
    pub async fn has_deltas(&self) -> Result<bool, Error> {
        Ok(!self.hours().await?.is_empty())
    }

    /// Deletes the deltas that end at or below `version`, oldest first, with their files, those of
    /// failed attempts, and the states of earlier hours. It reads no object. After an interruption,
    /// call it again.
    ///
    /// In a backlog, even a delta below `version` may be unfinished. This stops at its files.
    pub async fn remove_up_to(&self, version: u64) -> Result<(), Error> {
        // The newest delta's end may be unrecorded, so that the writer goes on from its beginning.
        let newest = self.newest().await?.unwrap_or_default();
        let may_be_unfinished =
            |to: u64| to > newest.from && to != newest.to && version - to < BACKLOG_MAX;
        let last_hour = layout::delta_hour(&self.folder, version);
        let last_minute = layout::delta_minute(&self.folder, version);
        for hour in self.hours_of(0, version).await? {
            let mut minutes = self.subfolders(&hour).await?;
            minutes.retain(|minute| *minute <= last_minute);
            for minute in minutes {
                let objects = self.bucket.list(&minute).await?.objects;
                // Deltas go first, so that none outlives its files.
                let (deltas, files): (Vec<String>, Vec<String>) = objects
                    .into_iter()
                    .map(|(last, _)| format!("{minute}/{last}"))
                    .filter(|name| layout::parse_delta_end(name).is_some_and(|to| to <= version))
                    .partition(|name| layout::parse_delta(name).is_some());
                let (unfinished, files): (Vec<String>, Vec<String>) = files
                    .into_iter()
                    .partition(|name| layout::parse_delta_end(name).is_some_and(may_be_unfinished));
                delete_all(&*self.bucket, deltas).await?;
                delete_all(&*self.bucket, files).await?;
                if !unfinished.is_empty() {
                    return Ok(());
                }
            }
            if hour < last_hour {
                empty_folder(&*self.bucket, &hour).await?;
            }
        }
        Ok(())
    }
}

/// Returns whether a problem is not one of its object alone.
fn is_general(problem: &Error) -> bool {
    !matches!(problem, Error::Missing { .. } | Error::Damaged { .. })
}
