//! Takes a chosen task without the leader's help, by moving its key on the condition of its version.
//! A subscription does that to take one dead letter.

use bytes::Bytes;
use coracle_proto::queue::{Fate, Stagger, StoredTask, TAKE_TASKS_MAX, Terms, after};
use coracle_proto::queue_keys::{QueueKey, parse_due};
use coracle_proto::v1;
use prost::Message;

use super::Queue;
use super::store::read_all;
use super::task::{Lease, Task, TaskId, Tasks};
use crate::error::Error;

impl Queue {
    /// Returns the keys of the first tasks that are due up to `upto_ms`, in their order.
    pub(crate) async fn due_upto(&self, upto_ms: u64) -> Result<Vec<(Bytes, TaskId)>, Error> {
        let due = first_tasks(&self.tasks().await?).await?.into_iter();
        Ok(due.filter(|it| it.0 <= upto_ms).map(|(_, key, id)| (key, id)).collect())
    }

    /// Takes a task that [`Queue::due_upto`] has found, unless another worker was faster.
    pub(crate) async fn take_key(&self, key: Bytes, _: TaskId) -> Result<Option<Task>, Error> {
        let terms = Terms::of(&self.take_request(1)?).map_err(Error::of_check)?;
        let tasks = self.tasks().await?;
        Box::pin(take_one(&tasks, &terms, key)).await
    }
}

/// Returns the due times, keys and ids of the first tasks.
async fn first_tasks(tasks: &Tasks) -> Result<Vec<(u64, Bytes, TaskId)>, Error> {
    let scan = tasks.keyspace.scan(..).prefix(format!("{}/due/", tasks.queue)).keys_only();
    let (entries, _) = read_all(scan.limit(TAKE_TASKS_MAX as u64)).await?;
    let first = entries.into_iter().filter_map(|entry| {
        let (due_ms, id) = parse_due(&entry.key)?;
        Some((due_ms, entry.key, TaskId(id)))
    });
    Ok(first.collect())
}

/// Takes the task at `key`. Returns `None` if it is now dead, or another worker was faster.
async fn take_one(tasks: &Tasks, terms: &Terms, key: Bytes) -> Result<Option<Task>, Error> {
    let (due_ms, id) = parse_due(&key).expect("a scan for tasks has parsed the key");
    let Some(entry) = tasks.keyspace.get(key.clone()).await? else { return Ok(None) };
    let now_ms = tasks.now_ms().await?.max(due_ms);
    let mut task = StoredTask { key, due_ms, id, version: entry.version.0, value: entry.value };
    // Without the time of its last take, the task is not delayed.
    if let Ok(record) = v1::TaskRecord::decode(task.value.clone()) {
        task.value = v1::TaskRecord { taken_ms: 0, ..record }.encode_to_vec().into();
    }
    let fate = terms.judge(&task, now_ms, true, &mut Stagger::default());
    let (operations, record) = match fate {
        Fate::Moved(operations) => (operations, None),
        Fate::Taken(record) => {
            (task.relocate(QueueKey::Due(after(now_ms, terms.lease_ms), id), &record), Some(record))
        }
    };
    if !tasks.apply(&mut task, operations).await? {
        return Ok(None);
    }
    let Some(v1::TaskRecord { body, attempts: attempt, .. }) = record else {
        return Ok(None);
    };
    let receipt = terms.receipt((task.due_ms, id), task.version, attempt);
    let lease = Lease::Own(Box::new(task), receipt);
    Ok(Some(Task { tasks: tasks.clone(), id: TaskId(id), body, attempt, lease }))
}
