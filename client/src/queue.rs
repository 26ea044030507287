//! Provides work queues: tasks that one worker at a time takes, until one finishes them.
//!
//! A queue is one entity of the keyspace `queues`, so it lives on one shard. A task is a key that
//! begins with its due time. Taking it moves it to the end of its visibility timeout, so the task
//! of a dead worker comes due by itself. Tasks are handed out at least once, roughly by due time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::v1;
use futures_util::TryStreamExt;

use crate::client::Client;
use crate::error::Error;
use crate::queue_layout::{self as layout, NAME_MAX, QueueKey};

pub(crate) mod retries;
pub(crate) mod store;
mod task;
mod worker;

pub use crate::queue_layout::{BODY_BYTES_MAX, TaskId};
pub use retries::Retries;
pub use task::Task;

use task::Tasks;
use worker::Worker;

/// Default time for which a taken task is hidden from other workers.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to a queue. Keep it or clone it: it remembers where the due tasks begin.
#[derive(Clone)]
pub struct Queue {
    worker: Worker,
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
pub struct DeadTask {
    /// The id that the push returned.
    pub id: TaskId,
    /// The body.
    pub body: Bytes,
    /// How often it was taken.
    pub attempts: u32,
    /// When it was pushed, in milliseconds since 1970.
    pub created_ms: u64,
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
        Queue { worker: Worker::new(Tasks::new(self, &name.into()), VISIBILITY_TIMEOUT) }
    }

    /// Lists the queues that were created or have tasks, by name. Reads the key of every task.
    pub async fn queues(&self) -> Result<Vec<QueueInfo>, Error> {
        count(self, String::new()).await.map_err(explain)
    }
}

impl Queue {
    /// Sets how long the tasks that this handle takes are hidden from other workers. Default 30 s.
    #[must_use]
    pub fn visibility_timeout(mut self, timeout: Duration) -> Queue {
        self.worker.visibility_timeout = timeout;
        self
    }

    /// Sets the attempts at the tasks that this handle takes, and the backoff of [`Task::fail`].
    /// Give all workers of a queue the same: the one with the fewest attempts ends a task.
    #[must_use]
    pub fn retries(mut self, retries: Retries) -> Queue {
        self.worker.tasks.retries = retries;
        self
    }

    /// Creates the queue unless it exists. The first queue of a cluster also creates the keyspace
    /// `queues`, which needs the role `admin`.
    pub async fn create(&self) -> Result<(), Error> {
        let tasks = self.tasks()?;
        store::create(&tasks.client, QUEUES).await?;
        tasks.keyspace.put(QueueKey::Created.encode(&tasks.queue), "").await?;
        Ok(())
    }

    /// Adds a task that is due now.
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
        layout::check_body(&body)?;
        self.push_of_any_size(body, delay).await
    }

    /// Adds a task whose size only the limit of a value bounds.
    pub(crate) async fn push_of_any_size(
        &self,
        body: Bytes,
        delay: Duration,
    ) -> Result<TaskId, Error> {
        let tasks = self.tasks()?;
        let created_ms = tasks.now_ms().await.map_err(explain)?;
        let id =
            TaskId(u128::from(tasks.client.random()) << 64 | u128::from(tasks.client.random()));
        let key = QueueKey::Due(created_ms.saturating_add(store::millis(delay)), id);
        let value = layout::new_record(body, created_ms);
        tasks.keyspace.put(key.encode(&tasks.queue), value).await.map_err(explain)?;
        Ok(id)
    }

    /// Waits for a due task and takes it. A call that fails or is dropped may have taken one, which
    /// then loses an attempt and comes again after the visibility timeout.
    pub async fn take(&self) -> Result<Task, Error> {
        self.checked_worker()?.take().await.map_err(explain)
    }

    /// Takes up to `max` due tasks, and at most 256, without waiting for any.
    pub async fn try_take(&self, max: usize) -> Result<Vec<Task>, Error> {
        self.checked_worker()?.try_take(max).await.map_err(explain)
    }

    /// Returns up to `limit` tasks that are not dead, by due time, without taking them.
    pub async fn peek(&self, limit: usize) -> Result<Vec<WaitingTask>, Error> {
        let tasks = self.tasks()?;
        let scan = tasks.keyspace.scan(..).prefix(format!("{}/due/", tasks.queue));
        let (entries, _) = store::read_all(scan.limit(limit as u64)).await.map_err(explain)?;
        let waiting = entries.into_iter().filter_map(|entry| {
            let (due_ms, id) = layout::parse_due(&entry.key)?;
            let v1::TaskRecord { body, attempts, created_ms } = task::decode(entry.value);
            Some(WaitingTask { id, body, attempts, created_ms, due_ms })
        });
        Ok(waiting.collect())
    }

    /// Returns up to `limit` dead tasks, by id.
    pub async fn dead(&self, limit: usize) -> Result<Vec<DeadTask>, Error> {
        let tasks = self.tasks()?;
        let scan = tasks.keyspace.scan(..).prefix(format!("{}/dead/", tasks.queue));
        let (entries, _) = store::read_all(scan.limit(limit as u64)).await.map_err(explain)?;
        let dead = entries.into_iter().filter_map(|entry| {
            let (_, QueueKey::Dead(id)) = QueueKey::parse(&entry.key)? else { return None };
            let v1::TaskRecord { body, attempts, created_ms } = task::decode(entry.value);
            Some(DeadTask { id, body, attempts, created_ms })
        });
        Ok(dead.collect())
    }

    /// Makes a dead task due now, with all its attempts. Returns false if no such task is dead.
    pub async fn retry_dead(&self, id: TaskId) -> Result<bool, Error> {
        let tasks = self.tasks()?;
        let dead = QueueKey::Dead(id).encode(&tasks.queue);
        let Some(entry) = tasks.keyspace.get(dead.clone()).await.map_err(explain)? else {
            return Ok(false);
        };
        let record = v1::TaskRecord { attempts: 0, ..task::decode(entry.value) };
        let due = QueueKey::Due(tasks.now_ms().await?, id).encode(&tasks.queue);
        Ok(tasks.relocate(dead, entry.version, due, &record).await?.is_some())
    }

    /// Deletes a dead task. Returns false if no such task is dead.
    pub async fn discard_dead(&self, id: TaskId) -> Result<bool, Error> {
        let tasks = self.tasks()?;
        let dead = QueueKey::Dead(id).encode(&tasks.queue);
        let Some(entry) = tasks.keyspace.get(dead.clone()).await.map_err(explain)? else {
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

    /// Deletes the queue with all its tasks. Returns false if it does not exist. A later push
    /// creates it again.
    pub async fn remove(&self) -> Result<bool, Error> {
        Ok(self.delete_keys("").await? > 0)
    }

    /// Counts the tasks, by reading all their keys.
    pub async fn info(&self) -> Result<QueueInfo, Error> {
        let Tasks { client, queue, .. } = self.tasks()?;
        let info = count(client, format!("{queue}/")).await.map_err(explain)?.pop();
        Ok(info.unwrap_or_else(|| QueueInfo { name: queue.to_string(), ..Default::default() }))
    }

    /// Returns the keys of the first tasks that are due up to `upto_ms`, in their order.
    pub(crate) async fn due_upto(&self, upto_ms: u64) -> Result<Vec<(Bytes, TaskId)>, Error> {
        self.checked_worker()?.due_upto(upto_ms).await
    }

    /// Takes a task that [`Queue::due_upto`] has found, unless another worker was faster.
    pub(crate) async fn take_key(&self, key: Bytes, id: TaskId) -> Result<Option<Task>, Error> {
        self.checked_worker()?.take_one(key, id, 0).await
    }

    /// Deletes the keys that continue with `part` after the queue's name, and returns their number.
    async fn delete_keys(&self, part: &str) -> Result<u64, Error> {
        let tasks = self.tasks()?;
        let range = tasks.keyspace.delete_range(..).prefix(format!("{}/{part}", tasks.queue));
        Ok(range.await.map_err(explain)?.deleted)
    }

    fn tasks(&self) -> Result<&Tasks, Error> {
        store::check_name("queue", &self.worker.tasks.queue, NAME_MAX)?;
        Ok(&self.worker.tasks)
    }

    fn checked_worker(&self) -> Result<&Worker, Error> {
        self.tasks()?.retries.check()?;
        if self.worker.visibility_timeout.is_zero() {
            return Err(Error::invalid("visibility_timeout is zero: allow time for the work"));
        }
        Ok(&self.worker)
    }
}

/// Counts the tasks of the queues whose keys have this prefix.
async fn count(client: &Client, prefix: String) -> Result<Vec<QueueInfo>, Error> {
    let keyspace = store::open(client, QUEUES);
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
                QueueKey::Created | QueueKey::Sweep => {}
            }
        }
    }
    Ok(queues.into_iter().map(|(name, info)| QueueInfo { name, ..info }).collect())
}

fn explain(error: Error) -> Error {
    store::explain(error, "queue")
}
