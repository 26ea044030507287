//! Provides work queues: tasks that one worker at a time takes, until one finishes them.
//!
//! A queue is one entity of the keyspace `queues`, or `queues-RING` in another ring than
//! `default`, so it lives on one shard. A task is a key that begins with its due time. Taking it
//! moves it to the end of its visibility timeout, so the task of a dead worker comes due by itself.
//! The queue's leader hands out each task at least once, in the order of their due times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::queue::{KnownQueues, LEASE_MS_DEFAULT, after, new_record};
use coracle_proto::queue_keys::{self, NAME_MAX, QueueKey, parse_due};
use coracle_proto::v1;
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use prost::Message;

use crate::answer::Version;
use crate::client::{Client, Keyspace};
use crate::error::Error;
use crate::request::Operation;

pub(crate) mod existence;
mod own_moves;
pub(crate) mod retries;
pub(crate) mod store;
mod take;
mod task;
mod worker;

pub use coracle_proto::queue_keys::BODY_BYTES_MAX;
pub use retries::Retries;
pub(crate) use take::Backlogs;
pub use task::{Task, TaskId};
#[doc(hidden)]
pub use worker::{Answer, Interruption};
pub use worker::{TakenTask, Worker};

use task::Tasks;

/// Dead tasks that [`Queue::retry_all_dead`] reads and moves at a time: 8 MiB of full bodies.
const RETRIED_AT_ONCE: u64 = 128;

/// A handle to a queue. Keep it or clone it: it remembers whether tasks are waiting.
#[derive(Clone)]
pub struct Queue {
    /// A keyspace of the queue's ring.
    owner: Keyspace,
    /// Whether the caller has named that keyspace.
    names_ring: bool,
    name: Arc<str>,
    visibility_timeout: Duration,
    retries: Retries,
}

/// A task that is due, delayed or taken.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct WaitingTask {
    /// The id that the push returned.
    pub id: TaskId,
    /// The body.
    pub body: Bytes,
    /// How often it was taken.
    pub attempts: u32,
    /// When it was pushed, in milliseconds since 1970.
    pub created_ms: u64,
    /// From when a worker may take it, in milliseconds since 1970.
    pub due_ms: u64,
}

/// A task that has used up its attempts.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct DeadTask {
    /// The id that the push returned.
    pub id: TaskId,
    /// The body.
    pub body: Bytes,
    /// How often it was taken.
    pub attempts: u32,
    /// When it was pushed, in milliseconds since 1970.
    pub created_ms: u64,
    /// Why its last attempt has failed; empty if that is not known.
    pub reason: String,
}

/// The numbers of a queue's tasks.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct QueueInfo {
    /// The queue's name.
    pub name: String,
    /// Tasks that wait for a worker.
    pub due: u64,
    /// Tasks that are delayed or taken.
    pub later: u64,
    /// Tasks that have used up their attempts.
    pub dead: u64,
}

impl Client {
    /// Returns a handle to a queue. The name is `[a-z0-9_-]{1,64}`, and is checked on use.
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { names_ring: false, ..self.default.queue(name) }
    }

    /// Lists the queues that were created or have tasks, by name. Reads the key of every task.
    pub async fn queues(&self) -> Result<Vec<QueueInfo>, Error> {
        self.default.queues().await
    }
}

impl Keyspace {
    /// Like [`Client::queue`], for a queue in this keyspace's ring. All keyspaces of a ring share
    /// its queues, and those of [`Client`] are in the ring `default`.
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue {
            owner: self.clone(),
            names_ring: true,
            name: Arc::from(name.into()),
            visibility_timeout: Duration::from_millis(LEASE_MS_DEFAULT),
            retries: Retries::OF_TASKS,
        }
    }

    /// Like [`Client::queues`], for the queues in this keyspace's ring.
    pub async fn queues(&self) -> Result<Vec<QueueInfo>, Error> {
        count(&store::locate(self, QUEUES).await?, String::new())
            .await
            .map_err(|error| store::explain(error, "queue", self))
    }
}

impl Queue {
    /// Sets how long the tasks that this handle takes are hidden from other workers. Default 30 s.
    #[must_use]
    pub fn visibility_timeout(mut self, timeout: Duration) -> Queue {
        self.visibility_timeout = timeout;
        self
    }

    /// Sets the attempts at the tasks that this handle takes, and the backoff of [`Task::fail`].
    /// Give all workers of a queue the same: the one with the fewest attempts ends a task.
    #[must_use]
    pub fn retries(mut self, retries: Retries) -> Queue {
        self.retries = retries.or(Retries::OF_TASKS);
        self
    }

    /// Creates the queue unless it exists. The first queue of a cluster also creates the keyspace
    /// `queues`, which needs the role `operate`. With several rings, a new queue needs a handle from
    /// [`Keyspace::queue`].
    pub async fn create(&self) -> Result<(), Error> {
        let tasks = &self.tasks().await?;
        if !self.names_ring
            && let Err(refusal) = store::check_only_ring(&self.owner, "queue", &self.name)
        {
            let exists = existence::find(&tasks.keyspace, &self.name, tasks.deadline()).await?;
            return if exists { Ok(()) } else { Err(refusal) };
        }
        store::create(&self.owner, QUEUES).await?;
        tasks.keyspace.put(QueueKey::Created.encode(&tasks.queue), "").await?;
        Ok(())
    }

    /// Adds a task that is due now. The tasks of one client are due in the order of their pushes.
    /// Fails with [`NotFound`](crate::ErrorKind::NotFound) unless the queue was created.
    pub async fn push(&self, body: impl Into<Bytes>) -> Result<TaskId, Error> {
        self.push_after(body, Duration::ZERO).await
    }

    /// Adds a task that is due after `delay`.
    pub async fn push_after(
        &self,
        body: impl Into<Bytes>,
        delay: Duration,
    ) -> Result<TaskId, Error> {
        let body = body.into();
        queue_keys::check_body(&body).map_err(Error::of_check)?;
        let tasks = &self.tasks().await?;
        // The time and id come first, so that the check does not reorder pushes.
        let stamp = self.stamp(tasks).await?;
        existence::require(&tasks.keyspace, &self.name, self.owner.name(), tasks.deadline())
            .await?;
        self.put_task(tasks, stamp, body, delay).await
    }

    /// Adds a dead letter. Its queue need not exist, and only the limit of a value bounds its size.
    pub(crate) async fn push_letter(&self, body: Bytes) -> Result<TaskId, Error> {
        let tasks = &self.tasks().await?;
        self.put_task(tasks, self.stamp(tasks).await?, body, Duration::ZERO).await
    }

    /// Returns the time and id of a new task.
    async fn stamp(&self, tasks: &Tasks) -> Result<(u64, u128), Error> {
        Ok(tasks.driver.next_push(tasks.now_ms().await.map_err(self.explain())?))
    }

    async fn put_task(
        &self,
        tasks: &Tasks,
        (created_ms, id): (u64, u128),
        body: Bytes,
        delay: Duration,
    ) -> Result<TaskId, Error> {
        let key = QueueKey::Due(after(created_ms, store::millis(delay)), id).encode(&tasks.queue);
        tasks.keyspace.put(key, new_record(body, created_ms)).await.map_err(self.explain())?;
        Ok(TaskId(id))
    }

    /// Returns up to `limit` tasks that are not dead, by due time, without taking them.
    pub async fn peek(&self, limit: usize) -> Result<Vec<WaitingTask>, Error> {
        let tasks = &self.tasks().await?;
        let scan = tasks.keyspace.scan(..).prefix(format!("{}/due/", tasks.queue));
        let (entries, _) =
            store::read_all(scan.limit(limit as u64)).await.map_err(self.explain())?;
        let waiting = entries.into_iter().filter_map(|entry| {
            let (due_ms, id) = parse_due(&entry.key)?;
            let v1::TaskRecord { body, attempts, created_ms, .. } = decode(entry.value);
            Some(WaitingTask { id: TaskId(id), body, attempts, created_ms, due_ms })
        });
        Ok(waiting.collect())
    }

    /// Returns up to `limit` dead tasks, by id.
    pub async fn dead(&self, limit: usize) -> Result<Vec<DeadTask>, Error> {
        let tasks = &self.tasks().await?;
        let scan = tasks.keyspace.scan(..).prefix(format!("{}/dead/", tasks.queue));
        let (entries, _) =
            store::read_all(scan.limit(limit as u64)).await.map_err(self.explain())?;
        let dead = entries.into_iter().filter_map(|entry| {
            let (_, QueueKey::Dead(id)) = QueueKey::parse(&entry.key)? else { return None };
            let v1::TaskRecord { body, attempts, created_ms, reason, .. } = decode(entry.value);
            Some(DeadTask { id: TaskId(id), body, attempts, created_ms, reason })
        });
        Ok(dead.collect())
    }

    /// Makes a dead task due now, with all its attempts. Returns false if no such task is dead.
    pub async fn retry_dead(&self, id: TaskId) -> Result<bool, Error> {
        let tasks = &self.tasks().await?;
        let dead = QueueKey::Dead(id.0).encode(&tasks.queue);
        let Some(entry) = tasks.keyspace.get(dead.clone()).await.map_err(self.explain())? else {
            return Ok(false);
        };
        revive(tasks, dead, entry.value, entry.version).await
    }

    /// Retries each task that is dead now once, and returns their number. A task that dies
    /// meanwhile stays dead. After an error, some may have been retried.
    pub async fn retry_all_dead(&self) -> Result<u64, Error> {
        let tasks = &self.tasks().await?;
        let (mut start, mut began, mut retried) = (Bytes::new(), None, 0);
        loop {
            // Each scan has a version of its own, so the run can outlast the keyspace's history.
            let scan = tasks.keyspace.scan(start..).prefix(format!("{}/dead/", tasks.queue));
            let scan = scan.limit(RETRIED_AT_ONCE);
            let (entries, version) = store::read_all(scan).await.map_err(self.explain())?;
            let Some(last) = entries.last() else { return Ok(retried) };
            start = [&last.key[..], b"\0"].concat().into();
            let began = *began.get_or_insert(version);
            let dead = entries.into_iter().filter(|it| it.version <= began);
            let moves = Vec::from_iter(dead.map(|it| revive(tasks, it.key, it.value, it.version)));
            retried += try_join_all(moves).await?.into_iter().map(u64::from).sum::<u64>();
        }
    }

    /// Deletes a dead task. Returns false if no such task is dead.
    pub async fn discard_dead(&self, id: TaskId) -> Result<bool, Error> {
        let tasks = &self.tasks().await?;
        let dead = QueueKey::Dead(id.0).encode(&tasks.queue);
        let Some(entry) = tasks.keyspace.get(dead.clone()).await.map_err(self.explain())? else {
            return Ok(false);
        };
        Ok(tasks.keyspace.delete(dead).if_version(entry.version).await?.is_applied())
    }

    /// Deletes the dead tasks, and returns their number.
    pub async fn purge_dead(&self) -> Result<u64, Error> {
        self.delete_keys("dead/").await
    }

    /// Deletes the tasks that are not dead, and returns their number. Workers lose their leases.
    /// A task that is pushed or taken meanwhile may stay.
    pub async fn purge(&self) -> Result<u64, Error> {
        self.delete_keys("due/").await
    }

    /// Deletes the queue with all its tasks. Returns false if it does not exist. Stop its
    /// producers first: for up to a minute, a push of another client creates it again.
    pub async fn remove(&self) -> Result<bool, Error> {
        let deleted = self.delete_keys("").await?;
        *self.owner.context.driver.known_queues.lock() = KnownQueues::default();
        Ok(deleted > 0)
    }

    /// Fails with [`NotFound`](crate::ErrorKind::NotFound) unless the queue was created or has
    /// tasks. A queue `NAME-failed` passes, since nobody creates that of a subscription.
    pub async fn check_exists(&self) -> Result<(), Error> {
        let tasks = &self.tasks().await?;
        if self.name.ends_with("-failed") {
            return Ok(());
        }
        existence::require(&tasks.keyspace, &self.name, self.owner.name(), tasks.deadline()).await
    }

    /// Counts the tasks, by reading all their keys. Fails like [`Queue::check_exists`].
    pub async fn info(&self) -> Result<QueueInfo, Error> {
        let Tasks { keyspace, queue, .. } = self.tasks().await?;
        let info = count(&keyspace, format!("{queue}/")).await.map_err(self.explain())?.pop();
        if info.is_none() {
            self.check_exists().await?;
        }
        Ok(info.unwrap_or_else(|| QueueInfo { name: queue.to_string(), ..Default::default() }))
    }

    /// Deletes the keys that continue with `part` after the queue's name, and returns their number.
    async fn delete_keys(&self, part: &str) -> Result<u64, Error> {
        let tasks = &self.tasks().await?;
        let range = tasks.keyspace.delete_range(..).prefix(format!("{}/{part}", tasks.queue));
        Ok(range.await.map_err(self.explain())?.deleted)
    }

    async fn tasks(&self) -> Result<Tasks, Error> {
        self.check_name()?;
        Tasks::locate(&self.owner, self.name.clone()).await
    }

    /// Returns the function that adds the remedy to the error for a missing keyspace.
    fn explain(&self) -> impl Fn(Error) -> Error {
        |error| store::explain(error, "queue", &self.owner)
    }

    fn check_name(&self) -> Result<(), Error> {
        store::check_name("queue", &self.name, NAME_MAX)
    }
}

/// Makes the dead task at `key` due now. Returns false unless the key still has this `version`.
async fn revive(tasks: &Tasks, key: Bytes, value: Bytes, version: Version) -> Result<bool, Error> {
    let Some((_, QueueKey::Dead(id))) = QueueKey::parse(&key) else { return Ok(false) };
    let record =
        v1::TaskRecord { attempts: 0, taken_ms: 0, reason: String::new(), ..decode(value) };
    let due = QueueKey::Due(tasks.now_ms().await?, id).encode(&tasks.queue);
    let put = Operation::put(due, record.encode_to_vec());
    let outcome = tasks.keyspace.batch([Operation::delete(key).if_version(version), put]).await?;
    Ok(outcome.applied.is_some())
}

/// Decodes a task. Any other value becomes the body of a task, so that it does not get lost.
fn decode(value: Bytes) -> v1::TaskRecord {
    coracle_proto::queue::decode(value).unwrap_or_else(|wrapped| wrapped)
}

/// Counts the tasks of the queues whose keys have this prefix.
async fn count(keyspace: &Keyspace, prefix: String) -> Result<Vec<QueueInfo>, Error> {
    let mut pages = keyspace.scan(..).prefix(prefix).keys_only().pages_to_end();
    let mut queues: BTreeMap<String, QueueInfo> = BTreeMap::new();
    while let Some(page) = pages.try_next().await? {
        let now_ms = store::time_ms(page.version).max(keyspace.server_time_ms().unwrap_or(0));
        for (name, key) in page.entries.iter().filter_map(|entry| QueueKey::parse(&entry.key)) {
            let info = queues.entry(name.to_owned()).or_default();
            match key {
                QueueKey::Due(due_ms, _) if due_ms <= now_ms => info.due += 1,
                QueueKey::Due(..) => info.later += 1,
                QueueKey::Dead(_) => info.dead += 1,
                QueueKey::Created | QueueKey::Lease(_) => {}
            }
        }
    }
    Ok(queues.into_iter().map(|(name, info)| QueueInfo { name, ..info }).collect())
}
