//! Defines a taken task, and settles it: by its receipt, or by a move if a move has taken it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::queue::{Receipt, Settlement, StoredTask};
use coracle_proto::queue_keys::{QueueKey, parse_due, parse_id};
use coracle_proto::v1;
use coracle_proto::v1::queue_request::Kind;
use tokio::time::Instant;

use super::store::{self, millis};
use crate::client::Keyspace;
use crate::driver::Driver;
use crate::error::Error;
use crate::request::Operation;

/// The random id of a task. Its text is 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct TaskId(pub u128);

/// A task that this worker has taken. Dropping it leaves it hidden until its visibility timeout.
#[must_use = "a task comes again unless it is done"]
pub struct Task {
    pub(super) tasks: Tasks,
    pub(super) id: TaskId,
    pub(super) body: Bytes,
    pub(super) attempt: u32,
    pub(super) lease: Lease,
}

/// The proof that a worker holds a task.
pub(super) enum Lease {
    /// The receipt from the queue's leader.
    Receipt(Bytes),
    /// The key that this client has written last, and the receipt for it. It works at any active
    /// version.
    Own(Box<StoredTask>, Receipt),
}

/// The keys of one queue.
#[derive(Clone)]
pub(super) struct Tasks {
    pub(super) driver: Arc<Driver>,
    pub(super) keyspace: Keyspace,
    pub(super) queue: Arc<str>,
}

impl fmt::Display for TaskId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:032x}", self.0)
    }
}

impl FromStr for TaskId {
    type Err = Error;

    fn from_str(text: &str) -> Result<TaskId, Error> {
        let invalid = || Error::invalid(format!("task id {text:?} is not 32 hexadecimal digits"));
        parse_id(text).map(TaskId).ok_or_else(invalid)
    }
}

impl Task {
    /// Returns the id that the push returned.
    pub fn id(&self) -> TaskId {
        self.id
    }

    /// Returns the body.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the number of this attempt, from 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Hides the task until `timeout` from now, so that long work does not run twice. Returns false
    /// if the lease is lost. Before an upgrade from 0.5.0 is finalized, a call that fails or is
    /// dropped may lose it.
    pub async fn extend(&mut self, timeout: Duration) -> Result<bool, Error> {
        // 0 would mean the default.
        self.settle(Settlement::Extend(millis(timeout).max(1))).await
    }

    /// Deletes the task. Returns false if the lease is lost: the visibility timeout has passed, and
    /// another take has moved the task.
    pub async fn done(mut self) -> Result<bool, Error> {
        self.settle(Settlement::Finish).await
    }

    /// Like [`Task::retry_after`], with the backoff of [`Queue::retries`](super::Queue::retries).
    pub async fn fail(mut self) -> Result<bool, Error> {
        self.settle(Settlement::Fail(None)).await
    }

    /// Makes the task due again after `delay`, or moves it to the dead tasks if this was its last
    /// attempt. Returns false if the lease is lost.
    pub async fn retry_after(mut self, delay: Duration) -> Result<bool, Error> {
        self.settle(Settlement::Fail(Some(millis(delay)))).await
    }

    async fn settle(&mut self, how: Settlement) -> Result<bool, Error> {
        let receipt = match &mut self.lease {
            Lease::Receipt(receipt) => receipt.clone(),
            Lease::Own(task, receipt) => {
                return Box::pin(self.tasks.settle(task, receipt, how)).await;
            }
        };
        let (queue, request_id) = (self.tasks.queue.to_string(), None);
        let keyspace = self.tasks.wire_keyspace();
        let kind = match how {
            Settlement::Extend(lease_ms) => {
                Kind::Extend(v1::ExtendRequest { queue, request_id, receipt, lease_ms, keyspace })
            }
            Settlement::Finish => {
                Kind::Finish(v1::FinishRequest { queue, request_id, receipt, keyspace })
            }
            Settlement::Fail(delay_ms) => {
                Kind::Fail(v1::FailRequest { queue, request_id, receipt, delay_ms, keyspace })
            }
        };
        Ok(self.tasks.call(kind).await?.applied)
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = out.debug_struct("Task");
        out.field("id", &self.id).field("attempt", &self.attempt).finish_non_exhaustive()
    }
}

impl Tasks {
    /// Finds a queue in the ring of `owner`.
    pub(super) async fn locate(owner: &Keyspace, queue: Arc<str>) -> Result<Tasks, Error> {
        let keyspace = store::locate(owner, QUEUES).await?;
        Ok(Tasks { driver: keyspace.context.driver.clone(), keyspace, queue })
    }

    /// Returns the field `keyspace` of the queue's calls, which is empty in the ring `default`.
    pub(super) fn wire_keyspace(&self) -> String {
        Some(self.keyspace.name()).filter(|name| *name != QUEUES).unwrap_or_default().to_owned()
    }

    /// Runs a call of the queue's leader.
    pub(super) async fn call(&self, kind: Kind) -> Result<v1::QueueResponse, Error> {
        self.driver.call_queue(self.keyspace.name(), kind).await
    }

    /// Estimates the cluster time. Asks a node if none has responded yet, or after a suspension.
    pub(super) async fn now_ms(&self) -> Result<u64, Error> {
        if self.keyspace.server_time_ms().is_none() {
            self.keyspace.get(QueueKey::Created.encode(&self.queue)).await?;
        }
        match self.driver.checked_time_ms(self.deadline()).await? {
            0 => Err(Error::wrong_response(false)),
            now_ms => Ok(now_ms),
        }
    }

    /// Returns the deadline of a call that begins now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.driver.operation_timeout()
    }

    /// Moves or deletes a task, and makes `task` its new key. Returns false if it had changed.
    pub(super) async fn apply(
        &self,
        task: &mut StoredTask,
        operations: Vec<v1::Operation>,
    ) -> Result<bool, Error> {
        let last = operations.last().expect("a move has an operation").clone();
        let operations = Vec::from_iter(operations.into_iter().map(Operation::from_wire));
        let Some(version) = self.keyspace.batch(operations).await?.applied else {
            return Ok(false);
        };
        if let (Some((due_ms, id)), Some(v1::operation::Kind::Put(put))) =
            (parse_due(&last.key), last.kind)
        {
            *task = StoredTask { key: last.key, due_ms, id, version: version.0, value: put.value };
        }
        Ok(true)
    }

    /// Settles a task that this client has moved itself.
    async fn settle(
        &self,
        task: &mut StoredTask,
        receipt: &mut Receipt,
        how: Settlement,
    ) -> Result<bool, Error> {
        let mut operations = receipt.settle(task, how, self.now_ms().await?);
        if let Settlement::Extend(_) = how {
            // An older server would refuse the lease record above a quota.
            operations.pop();
        }
        let is_applied = self.apply(task, operations).await?;
        (receipt.due_ms, receipt.version) = (task.due_ms, task.version);
        Ok(is_applied)
    }
}
