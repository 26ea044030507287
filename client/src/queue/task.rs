//! Defines a taken task, and settles it: by its receipt, or by a move if a move has taken it.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::formats::TASK_RELEASE;
use coracle_proto::queue::{REASON_BYTES_MAX, Receipt, Settlement, StoredTask};
use coracle_proto::queue_keys::{QueueKey, parse_due, parse_id};
use coracle_proto::v1;
use coracle_proto::v1::queue_request::Kind;
use tokio::time::Instant;

use super::store::{self, millis};
use crate::client::Keyspace;
use crate::driver::{Driver, Patience};
use crate::error::{Error, ErrorKind};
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
    pub(super) patience: Patience,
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
    /// if the lease is lost.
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
    pub async fn fail(self) -> Result<bool, Error> {
        self.fail_with("", None).await
    }

    /// Makes the task due again after `delay`, or moves it to the dead tasks if this was its last
    /// attempt. Returns false if the lease is lost.
    pub async fn retry_after(self, delay: Duration) -> Result<bool, Error> {
        self.fail_with("", Some(delay)).await
    }

    /// Like [`Task::retry_after`], or without a `delay` like [`Task::fail`]. If this was the last
    /// attempt, the dead task keeps the first 1,024 bytes of the `reason`.
    pub async fn fail_with(mut self, reason: &str, delay: Option<Duration>) -> Result<bool, Error> {
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
        self.settle(Settlement::Fail(delay.map(millis), reason)).await
    }

    /// Hands the task back: it is due again after `delay`, and this attempt does not count. Returns
    /// false if the lease is lost.
    pub async fn release(mut self, delay: Duration) -> Result<bool, Error> {
        let (tasks, how) = (self.tasks.clone(), Settlement::Release(millis(delay)));
        let Lease::Receipt(receipt) = &self.lease else { return self.settle(how).await };
        let mut receipt = Receipt::decode(receipt).map_err(|_| Error::wrong_response(false))?;
        let active = tasks.driver.active_version(tasks.keyspace.name(), tasks.deadline()).await?;
        if active >= TASK_RELEASE {
            match self.settle(how.clone()).await {
                // A node may learn of a finished upgrade later than this client.
                Err(error) if error.kind() == ErrorKind::Unsupported => {}
                result => return result,
            }
        }
        let Some(mut task) = Box::pin(tasks.find(&receipt)).await? else { return Ok(false) };
        Box::pin(tasks.settle(&mut task, &mut receipt, how)).await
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
            Settlement::Fail(delay_ms, reason) => {
                let fail = v1::FailRequest { queue, receipt, keyspace, ..Default::default() };
                Kind::Fail(v1::FailRequest { delay_ms, reason, ..fail })
            }
            Settlement::Release(delay_ms) => {
                let fail = v1::FailRequest { queue, receipt, keyspace, ..Default::default() };
                Kind::Fail(v1::FailRequest { delay_ms: Some(delay_ms), release: true, ..fail })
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
        Ok(Tasks {
            driver: keyspace.context.driver.clone(),
            keyspace,
            queue,
            patience: Patience::None,
        })
    }

    /// Returns the field `keyspace` of the queue's calls, which is empty in the ring `default`.
    pub(super) fn wire_keyspace(&self) -> String {
        Some(self.keyspace.name()).filter(|name| *name != QUEUES).unwrap_or_default().to_owned()
    }

    /// Runs a call of the queue's leader.
    pub(super) async fn call(&self, kind: Kind) -> Result<v1::QueueResponse, Error> {
        self.driver.call_queue(self.keyspace.name(), kind, self.patience).await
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

    /// Reads the task that a receipt of the leader still holds.
    async fn find(&self, receipt: &Receipt) -> Result<Option<StoredTask>, Error> {
        let mut read: BTreeMap<Bytes, Option<v1::Entry>> = BTreeMap::new();
        loop {
            let key =
                match receipt.find(&self.queue, |key| read.get(key).cloned().ok_or(key.clone())) {
                    Ok(task) => return Ok(task),
                    Err(unread) => unread,
                };
            let entry = self.keyspace.get(key.clone()).await?.map(|it| v1::Entry {
                value: it.value,
                version: it.version.0,
                ..Default::default()
            });
            read.insert(key, entry);
        }
    }

    /// Settles a task by a move of this client.
    async fn settle(
        &self,
        task: &mut StoredTask,
        receipt: &mut Receipt,
        how: Settlement,
    ) -> Result<bool, Error> {
        let operations = receipt.settle(task, &how, self.now_ms().await?);
        let is_applied = self.apply(task, operations).await?;
        (receipt.due_ms, receipt.version) = (task.due_ms, task.version);
        Ok(is_applied)
    }
}
