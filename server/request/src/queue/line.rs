//! Keeps a queue's *line* on its leader: its first keys and its waiting workers.
//!
//! A line has one task, which scans and wakes workers. It is valid for one term and epoch, because
//! the observation of keys is. A restore ends it too, since imports come in any order. The next call
//! then begins another, whose first scans pass the queue's deleted keys once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::queue::{Fate, Stagger, StoredTask, Terms, WAIT_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, ShardId};
use coracle_proto::v1;
use coracle_raft::command::{Entity, RequestId};
use coracle_raft::error::GroupError;
use coracle_raft::group::{Group, KeyObserver};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::head::{Head, due_prefix};
use super::waiters::{Place, Waiters, Woken};
use super::{Attempt, queue_time_ms};
use crate::call::error::ServeError;
use crate::route::Router;
use crate::route::keyspaces::recreated_keyspace;
use crate::scan::page::{PageSpec, read_page};

/// Lines of a node, each with a task. A call that needs another gets `OVERLOADED`.
const LINES_MAX: usize = 20_000;
/// Time for which an unused line is kept: long enough for compaction to remove its deleted keys. It
/// falls as the node's lines approach [`LINES_MAX`].
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Keys in all heads of a node, about 50 MiB. Each line gets an equal share, within the next two.
const KEYS_MAX: usize = 1 << 19;
/// Keys in one head: four full takes.
const HEAD_KEYS_MAX: usize = 1_024;
/// The smallest head.
const HEAD_KEYS_MIN: usize = 16;
/// Calls that wait on a node, for its own queues or those of others. Further ones get `OVERLOADED`.
const WAITS_MAX: usize = 20_000;
/// Longest time until a line notices an election, a split or a jump of the clock.
const TICK: Duration = Duration::from_secs(1);
/// That time while nobody uses the line.
const IDLE_TICK: Duration = Duration::from_secs(10);
/// How far beyond the present a head should be complete: past the next tick.
const LOOK_AHEAD_MS: u64 = 2_000;
/// Time for one page of a scan. The takes that wait for it then fail, and it is tried again.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The lines of a node.
pub(super) struct Lines {
    by_name: Mutex<BTreeMap<LineName, Arc<Line>>>,
    /// A permit for each call that may wait.
    pub(super) waits: Arc<Semaphore>,
}

/// The shard, the keyspace and the queue's name.
type LineName = (ShardId, u32, String);

/// What the leader knows of one queue.
pub(super) struct Line {
    name: LineName,
    entity: Entity,
    /// What [`tenure_of`] returns while it is valid.
    tenure: (u64, u64, u64),
    state: Mutex<State>,
    /// Wakes the line's task.
    has_work: Notify,
    /// The result of the last scan, or the error with which the line has ended.
    scanned: watch::Sender<Result<(), Fault>>,
}

struct State {
    head: Head,
    waiters: Waiters,
    stagger: Stagger,
    /// When a take has first read a task since the line began, or since a take's write failed.
    serves_since_ms: Option<u64>,
    used: Instant,
    has_ended: bool,
}

/// Keys that a take has removed from the head. Dropping it puts them back.
pub(super) struct Claim {
    pub(super) line: Arc<Line>,
    pub(super) keys: Vec<Bytes>,
    /// The take, once it is proposed. Its waiting retries then learn that it has ended.
    pub(super) take: Option<RequestId>,
}

/// Ends a line when its task is dropped.
struct Running(Arc<Line>);

/// Removes a waiter when its call is dropped.
struct Waiting<'a>(&'a Line, Place);

impl Default for Lines {
    fn default() -> Lines {
        Lines { by_name: Mutex::default(), waits: Arc::new(Semaphore::new(WAITS_MAX)) }
    }
}

/// Returns the term and epoch in which a replica leads the owner of an entity, and the version of
/// its keyspace's last restore.
fn tenure_of(
    router: &Router,
    group: &Group,
    entity: Entity,
) -> Result<(u64, u64, u64), ServeError> {
    let (term, map) = (group.leader_term()?, router.current_map()?);
    let restored = map.keyspace_by_id(KeyspaceId(entity.keyspace)).map_or(0, |it| it.readable_from);
    let descriptor = group.descriptor();
    match descriptor.as_ref().filter(|it| it.owns(entity.keyspace, entity.position)) {
        Some(owner) => Ok((term, owner.epoch, restored)),
        None => Err(ServeError::StaleRoute(descriptor)),
    }
}

impl Attempt<'_> {
    /// Returns the queue's line, and begins one if it has none.
    pub(super) fn line(&self) -> Result<Arc<Line>, ServeError> {
        let (router, entity) = (self.router, self.entity);
        let name = (self.group.shard(), entity.keyspace, self.queue.to_owned());
        let tenure = tenure_of(router, self.group, entity)?;
        let mut lines = self.lines.by_name.lock();
        if let Some(line) = lines.get(&name).filter(|line| line.tenure >= tenure && line.touch()) {
            return Ok(line.clone());
        } else if router.admission().shutdown().is_cancelled() {
            return Err(Fault::new(Reason::Draining, "this node is shutting down").into());
        } else if lines.len() >= LINES_MAX {
            let message = format!("the node serves {LINES_MAX} queues at once, which is its limit");
            return Err(Fault::new(Reason::Overloaded, message).with_retry_after(TICK).into());
        }
        let (head, used) = (Head::new(self.queue, HEAD_KEYS_MIN), Instant::now());
        let (waiters, stagger, serves_since_ms, has_ended) = Default::default();
        let state = Mutex::new(State { head, waiters, stagger, serves_since_ms, used, has_ended });
        let (has_work, scanned) = (Notify::new(), watch::Sender::new(Ok(())));
        let line = Arc::new(Line { name: name.clone(), entity, tenure, state, has_work, scanned });
        lines.insert(name, line.clone());
        drop(lines);
        let (running, own, lines) = (Running(line.clone()), router.clone(), self.lines.clone());
        router.spawn("queue", async move { running.run(&own, &lines).await });
        Ok(line)
    }

    /// Waits until a task is due for this caller, or until its take has a result.
    pub(super) async fn wait(
        &self,
        wait_ms: u64,
        take_id: Option<RequestId>,
    ) -> Result<v1::QueueResponse, ServeError> {
        let wait = Duration::from_millis(wait_ms).min(WAIT_MAX);
        let until = self.deadline.min(Instant::now() + wait);
        let woken = loop {
            let line = self.line()?;
            let now_ms = self.now_ms()?;
            let (place, mut woken) = line
                .once_scanned(now_ms, self.deadline, |state| {
                    let joined = state.waiters.join(take_id);
                    state.wake_workers(now_ms);
                    joined
                })
                .await?;
            let _waiting = Waiting(&line, place);
            // Its task may sleep beyond the next due time.
            line.has_work.notify_one();
            if let Ok(woken) = woken.try_recv() {
                break Some(woken);
            } else if let Some(id) = take_id
                && self.earlier_result(id).await?.is_some()
            {
                break Some(Woken::Decided);
            }
            match timeout_at(until, woken).await {
                Ok(Ok(woken)) => break Some(woken),
                // The line has ended.
                Ok(Err(_)) => {}
                Err(_) => break None,
            }
        };
        let mut response = self.response(woken.is_some());
        response.served.iter_mut().for_each(|it| it.decided_before = woken == Some(Woken::Decided));
        Ok(response)
    }
}

impl Line {
    /// Claims up to `count` of the oldest due keys; none only if no task is due.
    pub(super) async fn claim(
        self: &Arc<Line>,
        count: usize,
        now_ms: u64,
        deadline: Instant,
    ) -> Result<Claim, ServeError> {
        let claim = |state: &mut State| {
            let keys = state.head.claim(count, now_ms);
            state.waiters.count_take();
            if state.waiters.len() > 0 || state.head.wants_scan(now_ms + LOOK_AHEAD_MS) {
                self.has_work.notify_one();
            }
            keys
        };
        let keys = self.once_scanned(now_ms, deadline, claim).await?;
        Ok(Claim { line: self.clone(), keys, take: None })
    }

    /// Decides what a take does with a due task.
    pub(super) fn judge(
        &self,
        terms: &Terms,
        task: &StoredTask,
        now_ms: u64,
        is_alone: bool,
    ) -> Fate {
        terms.judge(task, now_ms, is_alone, &mut self.state.lock().stagger)
    }

    /// Returns the time from which the queue has had no outage. Call it after a successful read.
    pub(super) fn serves_since_ms(&self, now_ms: u64) -> u64 {
        *self.state.lock().serves_since_ms.get_or_insert(now_ms)
    }

    /// Calls `act` once the head knows which task is due next at `now_ms`.
    async fn once_scanned<T>(
        &self,
        now_ms: u64,
        deadline: Instant,
        act: impl FnOnce(&mut State) -> T,
    ) -> Result<T, ServeError> {
        let mut scanned = self.scanned.subscribe();
        loop {
            {
                let mut state = self.state.lock();
                if state.has_ended {
                    return Err(GroupError::TooStale.into());
                } else if !state.head.is_behind(now_ms) {
                    return Ok(act(&mut state));
                }
            }
            self.has_work.notify_one();
            // The sender lives in `self`, so only the time can run out.
            let _ =
                timeout_at(deadline, scanned.changed()).await.map_err(|_| GroupError::Expired)?;
            scanned.borrow_and_update().clone()?;
        }
    }

    /// Marks the line as used. Returns false if it has ended.
    fn touch(&self) -> bool {
        let mut state = self.state.lock();
        state.used = Instant::now();
        !state.has_ended
    }

    /// Returns the replica, while the line is valid.
    fn group(&self, router: &Router) -> Option<Arc<Group>> {
        let group = router.parts.host.group(self.name.0)?;
        (tenure_of(router, &group, self.entity).ok()? == self.tenure).then_some(group)
    }

    /// Wakes workers, and scans if that is needed. Returns the time until it must be called again,
    /// or `None` if the line has ended.
    async fn tend(&self, router: &Router, lines: &Lines) -> Option<Duration> {
        let (group, lines) = (self.group(router)?, lines.by_name.lock().len());
        let (now_ms, now) = (queue_time_ms(router, &group), Instant::now());
        let (start, limit) = {
            let mut state = self.state.lock();
            state.head.capacity = (KEYS_MAX / lines.max(1)).clamp(HEAD_KEYS_MIN, HEAD_KEYS_MAX);
            state.wake_workers(now_ms);
            if state.waiters.len() > 0 || self.scanned.receiver_count() > 0 {
                state.used = now;
            }
            let free = LINES_MAX.saturating_sub(lines) as u32;
            let unused = now.saturating_duration_since(state.used);
            state.has_ended = unused > TICK + IDLE_MAX * free / LINES_MAX as u32;
            if state.has_ended {
                return None;
            } else if unused > TICK {
                return Some(IDLE_TICK);
            } else if !state.head.wants_scan(now_ms + LOOK_AHEAD_MS) {
                return Some(state.pause(now_ms, now));
            }
            (state.head.begin_scan(), state.head.capacity / 2)
        };
        let scanned = self.scan(router, &group, start.clone(), limit).await;
        let (keys, end) = scanned.clone().unwrap_or((Vec::new(), Some(start)));
        self.state.lock().head.end_scan(keys, end);
        let pause = if scanned.is_ok() { Duration::ZERO } else { TICK };
        drop(self.scanned.send_replace(scanned.map(drop)));
        Some(pause)
    }

    /// Returns the first live keys from `start`, and the end of the page unless it is the queue's.
    async fn scan(
        &self,
        router: &Router,
        group: &Group,
        start: Bytes,
        limit: usize,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), Fault> {
        let (map, deadline) = (router.current_map()?, Instant::now() + SCAN_TIMEOUT);
        let keyspace = map.keyspace_by_id(KeyspaceId(self.entity.keyspace));
        let keyspace = keyspace.ok_or_else(recreated_keyspace)?;
        let request = v1::ScanRequest {
            keyspace: keyspace.name.clone(),
            start,
            prefix: due_prefix(&self.name.2),
            limit: limit as u64,
            keys_only: true,
            ..Default::default()
        };
        let spec = PageSpec::new(&map, keyspace, &request)?;
        let page = read_page(group, &spec, None, 0, Some(self.entity.position), deadline).await;
        let (page, _) = page.map_err(|it| router.to_api_error(&map, group.shard(), group, it))?;
        Ok(page.into_keys())
    }
}

impl KeyObserver for Line {
    fn changed(&self, key: Bytes, is_put: bool) {
        let mut state = self.state.lock();
        state.head.observe(key, is_put);
        if state.waiters.len() > 0 {
            self.has_work.notify_one();
        }
    }
}

impl State {
    fn wake_workers(&mut self, now_ms: u64) {
        let due = self.head.due(now_ms).take(self.waiters.wanted()).count();
        self.waiters.wake(due, Instant::now());
    }

    /// Returns the time until a waiting worker may have to be woken.
    fn pause(&self, now_ms: u64, now: Instant) -> Duration {
        let due_ms = self.head.first_due_ms().filter(|it| *it > now_ms);
        let until_due = due_ms.map(|due_ms| Duration::from_millis(due_ms - now_ms));
        let patience = self.waiters.patient_until.map(|it| it.saturating_duration_since(now));
        let pauses = until_due.into_iter().chain(patience).filter(|_| self.waiters.len() > 0);
        pauses.fold(TICK, Duration::min)
    }
}

impl Running {
    async fn run(self, router: &Router, lines: &Lines) {
        let line = &self.0;
        if let Some(group) = line.group(router) {
            let (keyspace, prefix) = (line.entity.keyspace, due_prefix(&line.name.2));
            let _observation = group.observe(keyspace, &prefix, line.clone()).await;
            drop(group);
            while let Some(pause) = line.tend(router, lines).await {
                let _ = timeout(pause, line.has_work.notified()).await;
            }
        }
        let mut lines = lines.by_name.lock();
        if lines.get(&line.name).is_some_and(|it| Arc::ptr_eq(it, line)) {
            lines.remove(&line.name);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        (state.has_ended, state.waiters) = (true, Waiters::default());
        drop(self.0.scanned.send_replace(Ok(())));
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state.lock().waiters.leave(self.1);
    }
}

impl Claim {
    pub(super) fn new(line: Arc<Line>) -> Claim {
        Claim { line, keys: Vec::new(), take: None }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut state = self.line.state.lock();
        self.take.iter().for_each(|take| state.waiters.wake_retries(take));
        if !self.keys.is_empty() {
            state.serves_since_ms.take_if(|_| self.take.is_some());
            self.keys.drain(..).for_each(|key| state.head.insert(key));
            self.line.has_work.notify_one();
        }
    }
}
