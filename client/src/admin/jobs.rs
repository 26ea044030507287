//! Provides the calls that list and cancel jobs: the operations that copy data to or from a bucket.

use std::fmt;

use coracle_proto::v1;

use super::Admin;
use super::operations::{OperationId, OperationState, Operations};
use crate::error::Error;

/// Purpose of a job.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum JobKind {
    /// Unspecified, or added by a newer version.
    #[default]
    Unknown,
    /// One base of a backup.
    Backup,
    /// A restore into closed keyspaces.
    Restore,
    /// A restore into open keyspaces.
    RestoreInPlace,
}

/// An operation that copies data to or from a bucket. It moves no replicas, so it neither waits for
/// other operations nor delays them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Job {
    /// The id, from the same sequence as those of other operations.
    pub id: OperationId,
    /// Purpose of the job.
    pub kind: JobKind,
    /// Current state. A restore is paused while no client runs it.
    pub state: OperationState,
    /// The backup's URL, including its name.
    pub url: String,
    /// The version of the base; 0 until it is fixed.
    pub version: u64,
    /// Start time in milliseconds since 1970.
    pub began_ms: u64,
    /// End time in milliseconds; `None` until the job ends.
    pub ended_ms: Option<u64>,
    /// Bytes of keys and values copied.
    pub bytes_done: u64,
    /// Bytes to copy; an estimate while a backup runs.
    pub bytes_all: u64,
    /// Records copied.
    pub records_done: u64,
    /// Arcs of a backup, or files of a restore, that are complete.
    pub parts_done: u64,
    /// Their total number.
    pub parts_all: u64,
    /// Bytes written to the bucket.
    pub stored_bytes: u64,
    /// Why the job is blocked, or how it ended.
    pub message: String,
    /// Number of times the job was started.
    pub attempts: u32,
    /// Names of the keyspaces of a restore.
    pub keyspaces: Vec<String>,
}

impl Admin {
    /// Returns [`Admin::operations`] and the running and recently ended jobs, newest first.
    pub async fn operations_and_jobs(&self) -> Result<(Operations, Vec<Job>), Error> {
        let (operations, jobs, _) = self.operations_with_wire().await?;
        Ok((operations, jobs))
    }

    /// Like [`Admin::operations_and_jobs`], and also returns the list as it was sent, without its
    /// jobs. Not a stable API.
    #[doc(hidden)]
    pub async fn operations_with_wire(
        &self,
    ) -> Result<(Operations, Vec<Job>, v1::ListOperationsResponse), Error> {
        let mut list = self.list_operations(0).await?;
        let jobs = std::mem::take(&mut list.jobs).into_iter().map(Job::from_wire).collect();
        Ok((Operations::from_wire(list.clone()), jobs, list))
    }

    /// Returns one job, or `None` if the id names no job or one that is no longer retained.
    pub async fn job(&self, id: OperationId) -> Result<Option<Job>, Error> {
        let jobs = self.list_operations(id.0).await?.jobs;
        Ok(jobs.into_iter().find(|job| job.id == id.0).map(Job::from_wire))
    }

    /// Cancels a job and returns it. Returns `None`, and changes nothing, if the id names no job.
    /// The keyspaces of a cancelled restore stay closed.
    pub async fn cancel_job(&self, id: OperationId) -> Result<Option<Job>, Error> {
        // The same request cancels other operations.
        if self.job(id).await?.is_none() {
            return Ok(None);
        }
        let response = self.control_operation(id.0, v1::OperationControl::Cancel).await?;
        Ok(response.job.map(Job::from_wire))
    }
}

impl Job {
    /// Returns whether the job is done, cancelled or failed.
    pub fn has_ended(&self) -> bool {
        use OperationState::{Cancelled, Done, Failed};
        matches!(self.state, Done | Cancelled | Failed)
    }

    pub(super) fn from_wire(job: v1::Job) -> Job {
        Job {
            kind: match job.kind() {
                v1::JobKind::Unspecified => JobKind::Unknown,
                v1::JobKind::Backup => JobKind::Backup,
                v1::JobKind::Restore => JobKind::Restore,
                v1::JobKind::RestoreInPlace => JobKind::RestoreInPlace,
            },
            state: OperationState::from_wire(job.state()),
            id: OperationId(job.id),
            url: job.url,
            version: job.version,
            began_ms: job.began_ms,
            ended_ms: (job.ended_ms != 0).then_some(job.ended_ms),
            bytes_done: job.bytes_done,
            bytes_all: job.bytes_all,
            records_done: job.records_done,
            parts_done: job.parts_done,
            parts_all: job.parts_all,
            stored_bytes: job.stored_bytes,
            message: job.message,
            attempts: job.attempts,
            keyspaces: job.keyspaces,
        }
    }
}

impl fmt::Display for JobKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            JobKind::Unknown => "unknown",
            JobKind::Backup => "backup",
            JobKind::Restore => "restore",
            JobKind::RestoreInPlace => "restore_in_place",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_of_a_newer_release_is_unknown_and_has_not_ended() {
        let job = Job::from_wire(v1::Job { id: 7, kind: 99, state: 99, ..Default::default() });
        assert_eq!(job, Job { id: OperationId(7), ..Job::default() });
        assert!(!job.has_ended());
    }
}
