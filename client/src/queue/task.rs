//! Defines a taken task, and moves tasks between keys. The version of a task's key is its lease.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::v1;
use prost::Message;
use tokio::time::Instant;

use super::retries::Retries;
use super::store;
use crate::answer::Version;
use crate::client::{Client, Keyspace};
use crate::error::Error;
use crate::queue_layout::{QueueKey, TaskId};
use crate::request::Operation;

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
    pub(super) retries: Retries,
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

    /// Returns the number of this attempt, from 1.
    pub fn attempt(&self) -> u32 {
        self.record.attempts
    }

    /// Hides the task until `timeout` from now, so that long work does not run twice. Returns false
    /// if the lease is lost. A call that fails or is dropped may lose it.
    pub async fn extend(&mut self, timeout: Duration) -> Result<bool, Error> {
        let tasks = &self.tasks;
        let key = QueueKey::Due(tasks.due_ms(timeout).await?, self.id).encode(&tasks.queue);
        let moved = tasks.relocate(self.key.clone(), self.lease, key.clone(), &self.record).await?;
        let Some(lease) = moved else { return Ok(false) };
        (self.key, self.lease) = (key, lease);
        Ok(true)
    }

    /// Deletes the task. Returns false if the lease is lost: the visibility timeout has passed, and
    /// another take has moved the task.
    pub async fn done(self) -> Result<bool, Error> {
        Ok(self.tasks.keyspace.delete(self.key).if_version(self.lease).await?.is_applied())
    }

    /// Like [`Task::retry_after`], with the backoff of [`Queue::retries`](super::Queue::retries).
    pub async fn fail(self) -> Result<bool, Error> {
        let delay = self.tasks.retries.backoff(self.record.attempts);
        self.retry_after(delay).await
    }

    /// Makes the task due again after `delay`, or moves it to the dead tasks if this was its last
    /// attempt. Returns false if the lease is lost.
    pub async fn retry_after(self, delay: Duration) -> Result<bool, Error> {
        let to = match self.tasks.retries.is_used_up(self.record.attempts) {
            true => QueueKey::Dead(self.id),
            false => QueueKey::Due(self.tasks.due_ms(delay).await?, self.id),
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
        let (keyspace, retries) = (store::open(client, QUEUES), Retries::default());
        Tasks { client: client.clone(), keyspace, queue: queue.into(), retries }
    }

    /// Estimates the cluster time. Asks a node if none has responded yet, or after a suspension.
    pub(super) async fn now_ms(&self) -> Result<u64, Error> {
        if self.keyspace.server_time_ms().is_none() {
            self.keyspace.get(QueueKey::Created.encode(&self.queue)).await?;
        }
        let driver = self.client.call_context(QUEUES).driver;
        match driver.checked_time_ms(Instant::now() + driver.operation_timeout()).await? {
            0 => Err(Error::wrong_response(false)),
            now_ms => Ok(now_ms),
        }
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

/// Decodes a task. Any other value becomes the body of a task, so that it does not get lost.
pub(super) fn decode(value: Bytes) -> v1::TaskRecord {
    try_decode(value).unwrap_or_else(|wrapped| wrapped)
}

/// Like [`decode`], but returns the task that wraps another value as the error.
pub(super) fn try_decode(value: Bytes) -> Result<v1::TaskRecord, v1::TaskRecord> {
    let wrapped = v1::TaskRecord { body: value.clone(), ..Default::default() };
    v1::TaskRecord::decode(value).ok().ok_or(wrapped)
}
