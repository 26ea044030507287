//! Defines a taken task, and moves tasks between keys. The version of a task's key is its lease.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::v1;
use prost::Message;

use super::layout::{QueueKey, TaskId};
use super::store;
use crate::answer::Version;
use crate::client::{Client, Keyspace};
use crate::error::Error;
use crate::request::Operation;

/// Attempts at a task or a change. What fails this often goes to the dead letters.
pub(crate) const ATTEMPTS_MAX: u32 = 10;

/// A task that this worker has taken. Dropping it leaves it hidden until its visibility timeout.
#[must_use = "a task comes again unless it is done"]
pub struct Task {
    pub(super) tasks: Tasks,
    pub(super) id: TaskId,
    pub(super) record: v1::TaskRecord,
    pub(super) key: Bytes,
    pub(super) lease: Version,
}

/// The keys of one queue.
#[derive(Clone)]
pub(super) struct Tasks {
    pub(super) client: Client,
    pub(super) keyspace: Keyspace,
    pub(super) queue: Arc<str>,
}

impl Task {
    /// Returns the id that the push returned.
    pub fn id(&self) -> TaskId {
        self.id
    }

    /// Returns the body.
    pub fn body(&self) -> &Bytes {
        &self.record.body
    }

    /// Returns the number of this attempt, from 1 to 10.
    pub fn attempt(&self) -> u32 {
        self.record.attempts
    }

    /// Deletes the task. Returns false if the lease is lost: the visibility timeout has passed, and
    /// another take has moved the task.
    pub async fn done(self) -> Result<bool, Error> {
        Ok(self.tasks.keyspace.delete(self.key).if_version(self.lease).await?.is_applied())
    }

    /// Makes the task due again after `delay`, or moves it to the dead tasks if this was its tenth
    /// attempt. Returns false if the lease is lost.
    pub async fn retry_after(self, delay: Duration) -> Result<bool, Error> {
        let to = match self.record.attempts < ATTEMPTS_MAX {
            true => QueueKey::Due(self.tasks.due_ms(delay).await?, self.id),
            false => QueueKey::Dead(self.id),
        };
        let to = to.encode(&self.tasks.queue);
        Ok(self.tasks.relocate(self.key, self.lease, to, &self.record).await?.is_some())
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = out.debug_struct("Task");
        out.field("id", &self.id).field("attempt", &self.attempt()).finish_non_exhaustive()
    }
}

impl Tasks {
    pub(super) fn new(client: &Client, queue: &str) -> Tasks {
        Tasks { client: client.clone(), keyspace: store::open(client, QUEUES), queue: queue.into() }
    }

    /// Estimates the cluster time. Asks a node if none has responded yet.
    pub(super) async fn now_ms(&self) -> Result<u64, Error> {
        if self.keyspace.server_time_ms().is_none() {
            self.keyspace.get(QueueKey::Created.encode(&self.queue)).await?;
        }
        self.keyspace.server_time_ms().ok_or_else(|| Error::wrong_response(false))
    }

    /// Returns the cluster time after `delay`.
    pub(super) async fn due_ms(&self, delay: Duration) -> Result<u64, Error> {
        Ok(self.now_ms().await?.saturating_add(store::millis(delay)))
    }

    /// Moves a task atomically. Returns its new lease, or `None` if `lease` is not the current one.
    pub(super) async fn relocate(
        &self,
        from: Bytes,
        lease: Version,
        to: Bytes,
        record: &v1::TaskRecord,
    ) -> Result<Option<Version>, Error> {
        let put = Operation::put(to.clone(), record.encode_to_vec());
        let operations = match from == to {
            true => vec![put.if_version(lease)],
            false => vec![Operation::delete(from).if_version(lease), put],
        };
        Ok(self.keyspace.batch(operations).await?.applied)
    }
}

/// Decodes a task. Any other value becomes the body of a task without attempts left, so that it
/// neither blocks the queue nor gets lost.
pub(super) fn decode(value: Bytes) -> v1::TaskRecord {
    let unusable = v1::TaskRecord { body: value.clone(), attempts: ATTEMPTS_MAX, created_ms: 0 };
    v1::TaskRecord::decode(value).unwrap_or(unusable)
}
