//! Takes tasks without the leader's help: scans for due keys, and moves each by its version.
//!
//! Workers do that below the active version 6, and a subscription does it to take one dead letter.
//! A scan passes all keys deleted since the last compaction, so its keys serve many takes.

use std::collections::VecDeque;

use bytes::Bytes;
use coracle_proto::queue::{Fate, Stagger, StoredTask, TAKE_TASKS_MAX, Terms, after};
use coracle_proto::queue_keys::{QueueKey, parse_due};
use coracle_proto::v1;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use prost::Message;

use super::Queue;
use super::store::{read_all, time_ms};
use super::task::{Lease, Task, TaskId, Tasks};
use crate::error::Error;

/// Factor by which each lost race widens the draw, so that workers rarely want the same task.
const WIDENING: usize = 8;

/// What the clones of a handle share.
#[derive(Default)]
pub(super) struct OwnMoves {
    /// The due keys of the last scan that no take has tried, oldest first.
    found: Mutex<VecDeque<Bytes>>,
    stagger: Mutex<Stagger>,
}

/// The result of a take of one key.
enum Move {
    Taken(Box<Task>),
    /// The task is now dead or delayed.
    SetAside,
    /// Another worker was faster.
    Lost,
}

impl Queue {
    /// Returns the keys of the first tasks that are due up to `upto_ms`, in their order.
    pub(crate) async fn due_upto(&self, upto_ms: u64) -> Result<Vec<(Bytes, TaskId)>, Error> {
        let due = first_tasks(&self.tasks().await?).await?.0.into_iter();
        Ok(due.filter(|it| it.0 <= upto_ms).map(|(_, key, id)| (key, id)).collect())
    }

    /// Takes a task that [`Queue::due_upto`] has found, unless another worker was faster.
    pub(crate) async fn take_key(&self, key: Bytes, _: TaskId) -> Result<Option<Task>, Error> {
        let terms = Terms::of(&self.take_request(1)?).map_err(Error::of_check)?;
        let tasks = self.tasks().await?;
        Ok(match Box::pin(take_one(&tasks, &terms, key, None)).await? {
            Move::Taken(task) => Some(*task),
            Move::SetAside | Move::Lost => None,
        })
    }
}

impl OwnMoves {
    /// Returns whether a task is probably due.
    pub(super) async fn has_due(&self, tasks: &Tasks) -> Result<bool, Error> {
        let has_found = !self.found.lock().is_empty();
        Ok(has_found || Box::pin(self.find(tasks)).await?)
    }

    /// Takes the oldest due tasks, or others after a lost race. Fails only if it has taken none.
    pub(super) fn take<'a>(
        &'a self,
        tasks: &'a Tasks,
        request: &'a v1::TakeRequest,
    ) -> BoxFuture<'a, Result<Vec<Task>, Error>> {
        Box::pin(async move {
            let terms = Terms::of(request).map_err(Error::of_check)?;
            let mut has_scanned = false;
            let (mut taken, mut failure, mut width) = (Vec::new(), None, 1);
            while taken.len() < terms.tasks_max && failure.is_none() {
                let is_stale = width > 1 || self.found.lock().len() < terms.tasks_max;
                if is_stale && !has_scanned {
                    if !taken.is_empty() {
                        break;
                    }
                    self.find(tasks).await?;
                    has_scanned = true;
                }
                let keys = self.draw(tasks, terms.tasks_max - taken.len(), width);
                if keys.is_empty() {
                    break;
                }
                let take = |(others, key)| {
                    take_one(tasks, &terms, key, Some((&self.stagger, others == 0)))
                };
                for result in join_all(Vec::from_iter((taken.len()..).zip(keys).map(take))).await {
                    match result {
                        Ok(Move::Taken(task)) => taken.push(*task),
                        Ok(Move::SetAside) => {}
                        Ok(Move::Lost) => width = (width * WIDENING).min(TAKE_TASKS_MAX),
                        Err(error) => failure = Some(error),
                    }
                }
            }
            failure.filter(|_| taken.is_empty()).map_or(Ok(taken), Err)
        })
    }

    /// Scans for the first due keys, and returns whether there are any.
    async fn find(&self, tasks: &Tasks) -> Result<bool, Error> {
        let (first, scanned_ms) = first_tasks(tasks).await?;
        let now_ms = tasks.now_ms().await?.max(scanned_ms);
        let mut found = self.found.lock();
        *found = first.into_iter().filter(|it| it.0 <= now_ms).map(|it| it.1).collect();
        Ok(!found.is_empty())
    }

    /// Removes up to `count` found keys, each at random from the first `width`.
    fn draw(&self, tasks: &Tasks, count: usize, width: usize) -> Vec<Bytes> {
        let mut found = self.found.lock();
        let draw = |_| {
            let index = (tasks.driver.watcher.random_bits() as usize)
                .checked_rem(width.min(found.len()))?;
            found.remove(index)
        };
        (0..count).map_while(draw).collect()
    }
}

/// Returns the due times, keys and ids of the first tasks, and the time of the scan.
async fn first_tasks(tasks: &Tasks) -> Result<(Vec<(u64, Bytes, TaskId)>, u64), Error> {
    let scan = tasks.keyspace.scan(..).prefix(format!("{}/due/", tasks.queue)).keys_only();
    let (entries, version) = read_all(scan.limit(TAKE_TASKS_MAX as u64)).await?;
    let first = entries.into_iter().filter_map(|entry| {
        let (due_ms, id) = parse_due(&entry.key)?;
        Some((due_ms, entry.key, TaskId(id)))
    });
    Ok((first.collect(), time_ms(version)))
}

/// Takes the task at `key`. Without a `stagger`, it never delays the task instead. The flag
/// says that the take has no other task.
async fn take_one(
    tasks: &Tasks,
    terms: &Terms,
    key: Bytes,
    stagger: Option<(&Mutex<Stagger>, bool)>,
) -> Result<Move, Error> {
    let (due_ms, id) = parse_due(&key).expect("a scan for tasks has parsed the key");
    let Some(entry) = tasks.keyspace.get(key.clone()).await? else { return Ok(Move::Lost) };
    let now_ms = tasks.now_ms().await?.max(due_ms);
    let mut task = StoredTask { key, due_ms, id, version: entry.version.0, value: entry.value };
    let fate = match stagger {
        Some((stagger, is_alone)) => terms.judge(&task, now_ms, is_alone, &mut stagger.lock()),
        None => {
            if let Ok(record) = v1::TaskRecord::decode(task.value.clone()) {
                task.value = v1::TaskRecord { taken_ms: 0, ..record }.encode_to_vec().into();
            }
            terms.judge(&task, now_ms, true, &mut Stagger::default())
        }
    };
    let (operations, record) = match fate {
        Fate::Moved(operations) => (operations, None),
        Fate::Taken(record) => {
            (task.relocate(QueueKey::Due(after(now_ms, terms.lease_ms), id), &record), Some(record))
        }
    };
    if !tasks.apply(&mut task, operations).await? {
        return Ok(Move::Lost);
    }
    let Some(v1::TaskRecord { body, attempts: attempt, .. }) = record else {
        return Ok(Move::SetAside);
    };
    let receipt = terms.receipt((task.due_ms, id), task.version, attempt);
    let lease = Lease::Own(Box::new(task), receipt);
    Ok(Move::Taken(Box::new(Task { tasks: tasks.clone(), id: TaskId(id), body, attempt, lease })))
}
