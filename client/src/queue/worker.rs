//! Finds due tasks, takes them, and waits for more.
//!
//! Deleted tasks pile up before the first live one until compaction removes them, so a scan begins
//! shortly before the last find. A task written with an earlier due time is found by an idle
//! worker's watch, or by the sweep, in which one worker a minute begins at the start.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::store::{millis, read_all, time_ms};
use super::task::{self, Task, Tasks};
use crate::answer::{Cas, Version};
use crate::error::Error;
use crate::queue_layout::{QueueKey, TaskId, parse_due};
use crate::scan::Scan;
use crate::watch::{Event, WatchStream};

/// Due tasks among which a worker draws, so that workers rarely want the same one. It also limits
/// the tasks of one take.
const CANDIDATES_MAX: u64 = 256;

/// How far before the last find a scan begins: more than clock skew and a usual write's delay.
const OVERLAP_MS: u64 = 2_000;

/// How far a scan reaches beyond the estimated time, which is slightly low. A larger error costs a
/// second scan.
const ESTIMATE_ERROR_MS: u64 = 250;

/// Time between sweeps, and so the longest wait of a task that was written late.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Idle time before a worker looks for delayed tasks. In a busy queue it takes another task first,
/// and need not skip the keys of finished ones.
const FIRST_LOOK_MS: u64 = 100;

/// How far an idle worker looks ahead. It looks again after that time.
const LOOK_AHEAD_MS: u64 = 5_000;

/// Wait of an idle worker whose watch has failed, before it scans and watches again.
const UNWATCHED_WAIT: Duration = Duration::from_secs(1);

/// Longest random wait before an idle worker takes, so that not all scan at once.
const JITTER_MS_MAX: u64 = 20;

/// The taking side of a queue. Clones share their position.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) tasks: Tasks,
    pub(super) visibility_timeout: Duration,
    position: Arc<Mutex<WorkerPosition>>,
}

#[derive(Default)]
struct WorkerPosition {
    /// The due time at which the next scan begins.
    from_ms: u64,
    /// When to try for the next sweep; `None` before the first scan, which begins at the start.
    sweep_ms: Option<u64>,
}

/// The result of a scan for due tasks.
struct Found {
    due: Vec<(Bytes, TaskId)>,
    now_ms: u64,
    version: Version,
}

impl Worker {
    pub(super) fn new(tasks: Tasks, visibility_timeout: Duration) -> Worker {
        Worker { tasks, visibility_timeout, position: Arc::default() }
    }

    pub(super) fn try_take(&self, max: usize) -> BoxFuture<'_, Result<Vec<Task>, Error>> {
        Box::pin(async move {
            let found = self.find(u64::MAX).await?;
            self.take_among(found, max).await
        })
    }

    pub(super) fn take(&self) -> BoxFuture<'_, Result<Task, Error>> {
        Box::pin(self.take_unboxed())
    }

    async fn take_unboxed(&self) -> Result<Task, Error> {
        let (mut watch, mut look_ms, mut written_ms) = (None, None, u64::MAX);
        loop {
            let found = self.find(written_ms).await?;
            written_ms = u64::MAX;
            if !found.due.is_empty() {
                match self.take_among(found, 1).await?.pop() {
                    Some(task) => return Ok(task),
                    None => continue,
                }
            }
            let look_ms = look_ms.get_or_insert(found.now_ms + FIRST_LOOK_MS);
            if *look_ms <= found.now_ms {
                *look_ms = self.next_due_ms(found.now_ms).await?;
            }
            let events = watch.get_or_insert_with(|| {
                let watch = self.tasks.keyspace.watch(..).keys_only().after(found.version);
                watch.prefix(format!("{}/due/", self.tasks.queue)).stream()
            });
            match wait(events, found.now_ms, look_ms).await {
                Some(due_ms) => written_ms = due_ms,
                // An error that matters also fails the next scan.
                None => {
                    (watch, *look_ms) = (None, 0);
                    sleep(UNWATCHED_WAIT).await;
                }
            }
            sleep(Duration::from_millis(self.tasks.client.random() % (JITTER_MS_MAX + 1))).await;
        }
    }

    /// Returns the keys of the first tasks that are due up to `upto_ms`, in their order.
    pub(super) async fn due_upto(&self, upto_ms: u64) -> Result<Vec<(Bytes, TaskId)>, Error> {
        let (entries, _) = read_all(self.scan(0, upto_ms.saturating_add(1))).await?;
        let due = entries.into_iter().filter_map(|entry| {
            let (_, id) = parse_due(&entry.key)?;
            Some((entry.key, id))
        });
        Ok(due.collect())
    }

    /// Reads the keys of the first due tasks, beginning at `written_ms` or earlier.
    async fn find(&self, written_ms: u64) -> Result<Found, Error> {
        let mut now_ms = self.tasks.now_ms().await?;
        let start_ms = if self.wins_sweep(now_ms).await? { 0 } else { written_ms };
        let from_ms = self.position.lock().from_ms;
        let start_ms = start_ms.min(from_ms).min(now_ms);
        let mut end_ms = now_ms + ESTIMATE_ERROR_MS;
        let (mut entries, mut version) = read_all(self.scan(start_ms, end_ms)).await?;
        if time_ms(version) >= end_ms {
            end_ms = time_ms(version) + ESTIMATE_ERROR_MS;
            (entries, version) = read_all(self.scan(start_ms, end_ms)).await?;
        }
        now_ms = now_ms.max(time_ms(version)).min(end_ms - 1);
        let (mut due, mut first_ms) = (Vec::new(), now_ms);
        for entry in entries {
            if let Some((due_ms, id)) = parse_due(&entry.key).filter(|(at, _)| *at <= now_ms) {
                first_ms = first_ms.min(due_ms);
                due.push((entry.key, id));
            }
        }
        let (mut position, next_ms) = (self.position.lock(), first_ms.saturating_sub(OVERLAP_MS));
        // A concurrent scan may have found earlier tasks.
        if position.from_ms == from_ms || next_ms < position.from_ms {
            position.from_ms = next_ms;
        }
        Ok(Found { due, now_ms, version })
    }

    /// Returns whether a sweep is due, and this worker is the one to do it.
    async fn wins_sweep(&self, now_ms: u64) -> Result<bool, Error> {
        let next_ms = now_ms + millis(SWEEP_INTERVAL);
        if now_ms < *self.position.lock().sweep_ms.get_or_insert(next_ms) {
            return Ok(false);
        }
        let put = self.tasks.keyspace.put(QueueKey::Sweep.encode(&self.tasks.queue), "");
        let outcome = put.ttl(SWEEP_INTERVAL).if_absent().await?;
        let expiry_ms = match &outcome {
            Cas::Mismatch { current: Some(current), .. } => current.expires_at_ms,
            _ => None,
        };
        self.position.lock().sweep_ms = Some(expiry_ms.unwrap_or(next_ms).min(next_ms));
        Ok(outcome.is_applied())
    }

    /// Returns when the first task after `now_ms` is due, or else when to look again.
    async fn next_due_ms(&self, now_ms: u64) -> Result<u64, Error> {
        let end_ms = now_ms + LOOK_AHEAD_MS;
        let (entries, _) = read_all(self.scan(now_ms + 1, end_ms).limit(1)).await?;
        let first = entries.first().and_then(|entry| parse_due(&entry.key));
        Ok(first.map_or(end_ms, |(due_ms, _)| due_ms))
    }

    fn scan(&self, start_ms: u64, end_ms: u64) -> Scan {
        let bound = |due_ms| QueueKey::Due(due_ms, TaskId(0)).encode(&self.tasks.queue);
        self.tasks.keyspace.scan(bound(start_ms)..bound(end_ms)).keys_only().limit(CANDIDATES_MAX)
    }

    /// Takes tasks at random until it has `max` or has tried all. Fails only if it has taken none.
    async fn take_among(&self, found: Found, max: usize) -> Result<Vec<Task>, Error> {
        let Found { mut due, now_ms, .. } = found;
        let (mut taken, mut failure) = (Vec::new(), None);
        while taken.len() < max && !due.is_empty() && failure.is_none() {
            let mut takes = Vec::new();
            for _ in 0..due.len().min(max - taken.len()) {
                let index = self.tasks.client.random() % due.len() as u64;
                let (key, id) = due.swap_remove(index as usize);
                takes.push(self.take_one(key, id, now_ms));
            }
            for result in join_all(takes).await {
                match result {
                    Ok(task) => taken.extend(task),
                    Err(error) => failure = Some(error),
                }
            }
        }
        match failure {
            Some(error) if taken.is_empty() => Err(error),
            _ => Ok(taken),
        }
    }

    /// Takes a task. Returns `None` if another worker was faster, or the task has no attempt left.
    pub(super) async fn take_one(
        &self,
        from: Bytes,
        id: TaskId,
        now_ms: u64,
    ) -> Result<Option<Task>, Error> {
        let tasks = &self.tasks;
        let Some(entry) = tasks.keyspace.get(from.clone()).await? else { return Ok(None) };
        let mut record = match task::try_decode(entry.value) {
            Ok(record) if !tasks.retries.is_used_up(record.attempts) => record,
            Ok(record) | Err(record) => {
                let dead = QueueKey::Dead(id).encode(&tasks.queue);
                tasks.relocate(from, entry.version, dead, &record).await?;
                return Ok(None);
            }
        };
        record.attempts = record.attempts.saturating_add(1);
        let now_ms = now_ms.max(tasks.now_ms().await?);
        let due_ms = now_ms.saturating_add(millis(self.visibility_timeout));
        let key = QueueKey::Due(due_ms, id).encode(&tasks.queue);
        let lease = tasks.relocate(from, entry.version, key.clone(), &record).await?;
        Ok(lease.map(|lease| Task { tasks: tasks.clone(), id, record, key, lease }))
    }
}

/// Waits until `look_ms`, which tasks written meanwhile lower, or until a due task is written.
/// Returns the due time at which to look, or `None` if the watch has failed.
async fn wait(events: &mut WatchStream, start_ms: u64, look_ms: &mut u64) -> Option<u64> {
    let started = Instant::now();
    loop {
        let deadline = started + Duration::from_millis(look_ms.saturating_sub(start_ms));
        let Ok(event) = timeout_at(deadline, events.next()).await else { return Some(*look_ms) };
        let Event::Change(change) = event?.ok()? else { continue };
        let Some((due_ms, _)) = change.entry.and(parse_due(&change.key)) else { continue };
        if due_ms <= start_ms.max(time_ms(change.version)) {
            return Some(due_ms);
        }
        *look_ms = due_ms.min(*look_ms);
    }
}
