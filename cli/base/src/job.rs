//! Formats jobs, the operations that back up or restore, and waits for them.

use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::{Job, JobKind, OperationId, OperationState};
use serde::Serialize;

use crate::args::Global;
use crate::failure::Failure;
use crate::output::{Output, bytes, count_of, duration};
use crate::quote::printable;

use crate::wait::{self, WaitMessages, WaitState};
use crate::world::now_ms;

/// JSON form of what a job has in addition to other operations.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct JobDetails {
    url: String,
    /// The base's version; `None` until it is fixed.
    version: Option<String>,
    records_done: u64,
    /// Shards of a backup, or files of a restore.
    parts_done: u64,
    parts_all: u64,
    stored_bytes: u64,
    attempts: u32,
    keyspaces: Vec<String>,
    /// The job's line in a table.
    #[serde(skip)]
    pub summary: String,
}

impl JobDetails {
    pub(crate) fn of(job: &Job) -> JobDetails {
        JobDetails {
            url: job.url.clone(),
            version: (job.version != 0).then(|| job.version.to_string()),
            records_done: job.records_done,
            parts_done: job.parts_done,
            parts_all: job.parts_all,
            stored_bytes: job.stored_bytes,
            attempts: job.attempts,
            keyspaces: job.keyspaces.clone(),
            summary: match job.state {
                OperationState::Done => {
                    format!("{}: {}", job.url, count_of(job.records_done, "record"))
                }
                _ if job.has_ended() => format!("{}{}", job.url, reason(job)),
                // The table has its own column for the remaining time.
                _ => format!("{}: {}", job.url, describe(job, None)),
            },
        }
    }
}

/// Formats a job's progress: `3 of 16 shards, 63 666 records, 40 MiB, about 20 s left`.
pub fn progress(job: &Job, now_ms: u64) -> String {
    describe(job, estimate(job, now_ms))
}

fn describe(job: &Job, remaining: Option<Duration>) -> String {
    let unit = if job.kind == JobKind::Backup { "shard" } else { "file" };
    let mut parts = Vec::new();
    if job.parts_all > 0 {
        parts.push(format!("{} of {}", job.parts_done, count_of(job.parts_all, unit)));
    }
    if job.records_done > 0 {
        parts.extend([count_of(job.records_done, "record"), bytes(job.bytes_done)]);
    }
    parts.extend(remaining.map(|remaining| format!("about {} left", duration(remaining))));
    if job.state == OperationState::Paused {
        parts.push("paused".to_owned());
    }
    if job.attempts > 1 {
        parts.push(format!("attempt {}", job.attempts));
    }
    if !job.message.is_empty() {
        parts.push(printable(&job.message));
    }
    if parts.is_empty() { "starting".to_owned() } else { parts.join(", ") }
}

/// Extrapolates the remaining time from the bytes copied so far. After another attempt, the time
/// since the start says nothing about the rate.
pub fn estimate(job: &Job, now_ms: u64) -> Option<Duration> {
    let left = job.bytes_all.saturating_sub(job.bytes_done);
    // The total is an estimate from file sizes, and the first bytes include the start's delay.
    let is_early = job.bytes_done <= job.bytes_all / 100;
    if job.state != OperationState::Running || job.attempts > 1 || is_early || left == 0 {
        return None;
    }
    let elapsed_ms = now_ms.checked_sub(job.began_ms)?;
    Some(Duration::from_millis((elapsed_ms as f64 * left as f64 / job.bytes_done as f64) as u64))
}

/// Formats what a job has copied: `63 666 records, 40 MiB in 2.4 s`.
pub fn totals(job: &Job) -> String {
    let elapsed = job.ended_ms.map(|ended| ended.saturating_sub(job.began_ms));
    let elapsed = elapsed.map(|ms| format!(" in {}", duration(Duration::from_millis(ms))));
    let (records, size) = (count_of(job.records_done, "record"), bytes(job.bytes_done));
    format!("{records}, {size}{}", elapsed.unwrap_or_default())
}

/// Formats a job's state, and for one that did not complete, what that leaves.
pub fn ended_text(job: &Job) -> String {
    let head = format!("operation {} ({}) is {}", job.id, job.kind, job.state);
    match job.state {
        OperationState::Done => format!("{head}: {}", totals(job)),
        _ => format!("{head}. Next: {}", remedy(job)),
    }
}

fn reason(job: &Job) -> String {
    if job.message.is_empty() { String::new() } else { format!(": {}", printable(&job.message)) }
}

/// Returns the next step after a job was cancelled or has failed.
fn remedy(job: &Job) -> &'static str {
    match job.kind {
        JobKind::Restore => {
            "coracle keyspace ls shows which keyspaces stay closed; delete them, or open them as \
             they are"
        }
        JobKind::RestoreInPlace => {
            "the keys restored so far are kept; coracle restore does the rest"
        }
        _ => "earlier bases are kept; coracle backup status shows them and the schedule",
    }
}

/// Waits for a job to end, and fails if it did not complete. Calls `on_change` with each new state.
pub async fn wait(
    client: &Client,
    id: OperationId,
    global: &Global,
    output: &Output,
    mut on_change: impl FnMut(&Job) -> Result<(), Failure>,
) -> Result<Job, Failure> {
    let messages = WaitMessages::of_operation(id);
    let admin = client.admin();
    let mut last: Option<Job> = None;
    let ended = wait::until(&messages, global, output, async || {
        let current = wait::found(id, admin.job(id).await)?;
        if last.as_ref() != Some(&current) {
            on_change(&current)?;
            last = Some(current.clone());
        }
        match current.has_ended() {
            true => Ok(WaitState::Done(current)),
            false => Ok(WaitState::Pending(progress(&current, now_ms()))),
        }
    })
    .await?;
    match ended.state {
        OperationState::Done => Ok(ended),
        state => {
            let what = format!("operation {id} ({}) is {state}{}", ended.kind, reason(&ended));
            Err(Failure::failed(what).next(remedy(&ended)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_the_work_and_what_blocks_it() {
        let mut job = Job::default();
        (job.kind, job.state) = (JobKind::Backup, OperationState::Running);
        assert_eq!(progress(&job, 0), "starting");
        (job.parts_done, job.parts_all, job.records_done) = (3, 16, 1_000);
        (job.bytes_done, job.bytes_all) = (145, 4 << 20);
        assert_eq!(estimate(&job, 10_000), None);
        job.bytes_done = 1 << 20;
        assert_eq!(
            progress(&job, 10_000),
            "3 of 16 shards, 1 000 records, 1.0 MiB, about 30.0 s left"
        );
        (job.kind, job.state, job.attempts) = (JobKind::Restore, OperationState::Paused, 2);
        job.message = "no\nclient".to_owned();
        assert_eq!(
            progress(&job, 10_000),
            r"3 of 16 files, 1 000 records, 1.0 MiB, paused, attempt 2, no\u{a}client"
        );
    }
}
