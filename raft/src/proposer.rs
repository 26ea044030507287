//! Batches a group's queued writes into log entries and proposes them.
//!
//! The proposer assigns leader timestamps and fixes versions for reads. `apply` checks conditions
//! and duplicates after commit.
//!
//! One task per group proposes all queued writes as one entry. While an entry is in flight the next
//! one fills, and briefly waits for the callers just answered to write again: on every replica, an
//! entry costs a hundred times as much as a write in it. Under light load a write is proposed
//! immediately.
//!
//! Each write gets exactly one reply: its result if applied, *not applied* only if the entry was
//! certainly not appended, and *unknown* otherwise.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::Mutant;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use openraft::impls::ProgressResponder;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::apply::Reply;
use crate::clock::{CEILING_AHEAD, CEILING_AHEAD_OF_STAMP, Circumstances, Clock, HybridTime};
use crate::command::{Command, Request, Stamped};
use crate::error::GroupError;
use crate::leadership::{Leadership, Raft};
use crate::observer::{Observer, Stage};
use crate::state_machine::SharedState;
use crate::types::{Position, Proposal, Replies, log_id};

mod answers;
mod queue;

use answers::{Proposed, answer_all, applied, refuse};
use queue::{ENTRY_REQUESTS_MAX, Fix, Item, QUEUE_BYTES_MAX, Queue, SMALL, Waiting};

/// Entries in flight, reached with distant followers. Beyond it writes wait for an entry to
/// complete.
const ENTRIES_IN_FLIGHT_MAX: usize = 8;
/// Maximum batching delay while an entry is in flight. With nearby followers, that entry completes
/// first.
const GATHER_BEHIND_MAX: Duration = Duration::from_millis(20);
/// Maximum wait for new writes from the callers just answered; also limited to half the last
/// entry's latency.
const GATHER_AFTER_MAX: Duration = Duration::from_millis(10);
/// Writes per entry from which batching delays pay off. Below it there are few callers, and a
/// second entry is proposed immediately.
const MANY: usize = 4;
/// Poll interval while the log has no space.
const ROOM_POLL: Duration = Duration::from_millis(5);
/// Time that writes wait for a new leader to apply its term's first entry.
const FIRST_ENTRY_WAIT: Duration = Duration::from_millis(20);

type Answer = oneshot::Sender<Result<Written, GroupError>>;

/// An applied write and its latency breakdown.
#[derive(Debug, Clone)]
pub struct Written {
    /// The write's reply.
    pub reply: Reply,
    /// Time spent in the queue.
    pub queued: Duration,
    /// Time from proposal to local apply.
    pub replicated: Duration,
}

/// The version to fix for reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// Exactly this version.
    At(u64),
    /// The newest version: at least the leader's clock and every write's version.
    Newest,
    /// The lowest version at or above this one that covers all acknowledged writes and revives no
    /// key that a read saw as expired.
    From(u64),
}

/// The proposer's reply to a request to fix a version.
pub(crate) struct Stood {
    pub(crate) version: u64,
    /// An applied index that covers all writes up to the version; `None` while timestamped entries
    /// may still be in flight.
    pub(crate) settled: Option<u64>,
}

/// The handle for submitting writes to the proposer task.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: Arc<Mutex<Queue>>,
    wake: Arc<Notify>,
}

impl Proposer {
    /// Returns the handle and the task to spawn.
    pub(crate) fn new(
        raft: Raft,
        leadership: Leadership,
        state: SharedState,
        environment: Arc<dyn Circumstances>,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let handle = Self { queue: Arc::default(), wake: Arc::default() };
        let task = Task {
            handle: handle.clone(),
            raft,
            leadership,
            state,
            clock: environment.clock(),
            observer: environment.observer(),
            environment,
            stamps: Stamps::default(),
            fixes: Vec::new(),
            raises: false,
            waits_since: None,
            gathers_until: Instant::now(),
            last_writes: 0,
            now: 0,
        };
        (handle, task.run(stop))
    }

    /// Queues a write and waits for its result. When `deadline` passes before it was proposed, it
    /// is not applied; afterwards the outcome is unknown.
    pub(crate) async fn write(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Written, GroupError> {
        let bytes = request.weight();
        let (answer, mut receiver) = oneshot::channel();
        let waiting = Waiting { request, bytes, deadline, queued: Instant::now(), answer };
        self.push(bytes, |queue| queue.add(Item::Write(waiting)))?;
        match tokio::time::timeout_at(deadline, &mut receiver).await {
            Ok(Ok(result)) => result,
            // The task replies to every write that it takes, unless it is dropped with entries in
            // flight.
            Ok(Err(_)) => Err(GroupError::Unknown("the group stopped".to_owned())),
            Err(_) if Mutant::UnknownIsNotApplied.is_in() => Err(GroupError::Expired),
            Err(_) => {
                // If no entry can be proposed, as on a full disk, only this reports the write as
                // not applied.
                self.queue.lock().expire(Instant::now());
                let unknown = || Err(GroupError::Unknown("the deadline passed".to_owned()));
                receiver.try_recv().unwrap_or_else(|_| unknown())
            }
        }
    }

    /// Proposes an internal command and waits until it is applied.
    pub(crate) async fn own(&self, command: Command) -> Result<Replies, GroupError> {
        self.own_above(0, command).await
    }

    /// Like `own`, but this and all later entries get timestamps above `version`. That holds even
    /// before the local apply, when another replica may already have applied it.
    pub(crate) async fn own_above(
        &self,
        version: u64,
        command: Command,
    ) -> Result<Replies, GroupError> {
        let (answer, receiver) = oneshot::channel();
        self.push(SMALL, |queue| {
            // Internal commands are not batched.
            queue.enough = 0;
            queue.add(Item::Own(command, version, answer));
            true
        })?;
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Fixes a version for reads: every write proposed from now on gets a higher one, under any
    /// leader. Unless the reply has an index, the caller must wait for the current last log entry
    /// to be applied before reading.
    pub(crate) async fn fix(&self, wanted: Wanted) -> Result<Stood, GroupError> {
        let (answer, receiver) = oneshot::channel();
        self.push(SMALL, |queue| {
            queue.fixes.push(Fix { wanted, answer });
            queue.fixes.len() == 1
        })?;
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Returns the queued bytes and the number of versions waiting to be fixed.
    pub(crate) fn waiting(&self) -> [u64; 2] {
        let queue = self.queue.lock();
        [queue.bytes as u64, queue.fixes.len() as u64]
    }

    /// Enqueues an item through `add`, which returns whether to wake the task.
    fn push(&self, bytes: usize, add: impl FnOnce(&mut Queue) -> bool) -> Result<(), GroupError> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(GroupError::Stopped);
        }
        if queue.bytes + bytes > QUEUE_BYTES_MAX {
            return Err(GroupError::Overloaded { retry_after: Duration::from_millis(100) });
        }
        queue.bytes += bytes;
        let wakes = add(&mut queue);
        drop(queue);
        if wakes {
            self.wake.notify_one();
        }
        Ok(())
    }
}

/// The completion of an entry.
struct Ended {
    is_applied: bool,
    /// Number of writes, whose callers may write again immediately.
    writes: usize,
    took: Duration,
}

impl Ended {
    /// Returns the completion of an entry without writes.
    fn own(is_applied: bool) -> Ended {
        Ended { is_applied, writes: 0, took: Duration::ZERO }
    }
}

/// Bounds for the next leader timestamp. Reset in every term.
#[derive(Default)]
struct Stamps {
    term: u64,
    last: u64,
    /// The highest version that may have been read at, under this leader or another.
    read: u64,
    /// The highest version ceiling known to be committed. Reads may be served up to it.
    committed_ceiling: u64,
    /// The highest proposed version ceiling.
    ceiling: u64,
    /// Whether an entry of this term had an unknown outcome and may still be applied. If so, fixing
    /// a version must ask the Raft core for the last index, at a small cost.
    doubtful: bool,
}

struct Task {
    handle: Proposer,
    raft: Raft,
    leadership: Leadership,
    state: SharedState,
    clock: Arc<dyn Clock>,
    observer: Arc<dyn Observer>,
    environment: Arc<dyn Circumstances>,
    stamps: Stamps,
    /// Dequeued requests whose versions exceed the committed version ceiling.
    fixes: Vec<Fix>,
    /// Whether to raise the version ceiling before readers reach it.
    raises: bool,
    /// When readers began waiting for the term's first entry.
    waits_since: Option<Instant>,
    /// End of the current batching delay.
    gathers_until: Instant,
    /// Number of writes in the last entry.
    last_writes: usize,
    /// The clock at the last readiness check, as a version; the base of the next timestamps.
    now: u64,
}

impl Task {
    async fn run(mut self, stop: CancellationToken) {
        let mut under_way = FuturesUnordered::<BoxFuture<'static, Ended>>::new();
        loop {
            self.fix(under_way.is_empty()).await;
            let (mut waits_for_room, mut fills_up) = (false, false);
            while under_way.len() < ENTRIES_IN_FLIGHT_MAX {
                // Without log space, an entry would block the Raft core, including heartbeats.
                if !self.environment.log_has_room() {
                    self.refuse_unless_leading();
                    // A disk may be full for days, so idle groups do not poll.
                    waits_for_room = self.still_waits();
                    break;
                }
                let Some(entry) = self.step(under_way.is_empty()).await else {
                    fills_up = self.handle.queue.lock().fills_up();
                    break;
                };
                under_way.push(entry);
                if self.last_writes >= MANY || under_way.len() > 1 {
                    self.gather(ENTRY_REQUESTS_MAX, GATHER_BEHIND_MAX);
                }
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(ended) = under_way.next(), if !under_way.is_empty() => {
                    self.ended(&ended, under_way.is_empty());
                }
                () = tokio::time::sleep_until(self.gathers_until), if fills_up => {}
                () = self.handle.wake.notified() => {}
                () = tokio::time::sleep(ROOM_POLL), if waits_for_room => {}
            }
            // Writes arrive in bursts, from one client message or after one entry's replies. Yield
            // so that the rest of the burst joins the batch.
            tokio::task::yield_now().await;
        }
        let items = {
            let mut queue = self.handle.queue.lock();
            queue.closed = true;
            self.fixes.append(&mut queue.fixes);
            std::mem::take(&mut queue.items)
        };
        items.into_iter().for_each(|item| refuse(item, &GroupError::Stopped));
        self.refuse_fixes(&GroupError::Stopped);
    }

    /// Handles a completed entry, whose callers may write again. `idle` means that no other entry
    /// is in flight.
    fn ended(&mut self, ended: &Ended, idle: bool) {
        if !ended.is_applied {
            self.stamps.doubtful = true;
            // The version ceiling that readers wait for may never commit.
            self.refuse_fixes(&GroupError::NotLeader { leader: None });
        }
        let waiting = self.handle.queue.lock().items.len();
        let enough = (waiting + ended.writes).min(ENTRY_REQUESTS_MAX);
        if ended.writes >= MANY {
            self.gather(enough, (ended.took / 2).min(GATHER_AFTER_MAX));
        } else if idle || self.last_writes < MANY {
            self.gather(0, Duration::ZERO);
        }
    }

    /// Delays the next entry until `enough` writes are queued or `at_most` has passed.
    fn gather(&mut self, enough: usize, at_most: Duration) {
        // Timers have millisecond resolution.
        let is_worth_it = at_most >= Duration::from_millis(1);
        self.handle.queue.lock().enough = if is_worth_it { enough } else { 0 };
        self.gathers_until = Instant::now() + at_most;
    }

    /// Returns whether the queued writes should wait for more.
    fn waits_for_more(&self) -> bool {
        let mut queue = self.handle.queue.lock();
        if queue.is_enough() || Instant::now() >= self.gathers_until {
            queue.enough = 0;
        }
        queue.fills_up()
    }

    /// Proposes the next entry. The returned future replies to its callers and yields its
    /// completion. `idle` means that no entry is in flight.
    async fn step(&mut self, idle: bool) -> Option<BoxFuture<'static, Ended>> {
        let highest = self.highest_fix();
        // An entry in flight may already raise the version ceiling enough.
        let waits = highest > self.stamps.ceiling || (idle && highest > 0);
        if !waits && !self.raises && self.waits_for_more() {
            return None;
        }
        let items = self.handle.queue.lock().take();
        if items.is_empty() && !waits && !self.raises {
            return None;
        }
        let term = match self.ready().await {
            Ok(term) => term,
            Err(error) => {
                items.into_iter().for_each(|item| refuse(item, &error));
                self.raises = false;
                return Some(Box::pin(std::future::ready(Ended::own(true))));
            }
        };
        self.raises = false;
        if items.is_empty() {
            let raised = self.propose(term, Command::Advance, highest).await;
            // A frozen group commits the entry but refuses it in apply.
            return Some(Box::pin(async move {
                Ended::own(applied(raised).await.is_ok_and(|replies| replies.0.is_empty()))
            }));
        }
        let mut answers = Vec::with_capacity(items.len());
        let mut requests = Vec::with_capacity(items.len());
        let mut own = None;
        let now = Instant::now();
        for item in items {
            match item {
                Item::Write(waiting) if waiting.deadline <= now => {
                    let _ = waiting.answer.send(Err(GroupError::Expired));
                }
                Item::Write(waiting) => {
                    let queued = now.duration_since(waiting.queued);
                    self.observer.stage(Stage::Queue, queued);
                    requests.push(waiting.request);
                    answers.push((waiting.answer, queued));
                }
                Item::Own(command, above, answer) => own = Some((command, above, answer)),
            }
        }
        if let Some((command, above, answer)) = own {
            self.stamps.last = self.stamps.last.max(above);
            let result = self.propose(term, command, highest).await;
            return Some(Box::pin(async move {
                let result = applied(result).await;
                let is_applied = result.is_ok();
                let _ = answer.send(result);
                Ended::own(is_applied)
            }));
        }
        if requests.is_empty() {
            return Some(Box::pin(std::future::ready(Ended::own(true))));
        }
        self.last_writes = requests.len();
        let result = self.propose(term, Command::Requests(requests), highest).await;
        // Each write gets its own version.
        self.stamps.last += self.last_writes as u64 - 1;
        self.observer.stage(Stage::Propose, now.elapsed());
        let observer = self.observer.clone();
        Some(Box::pin(async move {
            let result = applied(result).await;
            let replicated = now.elapsed();
            observer.stage(Stage::Replicate, replicated);
            let (is_applied, writes) = (result.is_ok(), answers.len());
            answer_all(answers, result, replicated);
            Ended { is_applied, writes, took: replicated }
        }))
    }

    /// Returns the highest version that a reader waits for; 0 if there is none.
    fn highest_fix(&self) -> u64 {
        let Some(highest) = self.fixes.iter().map(Fix::at_least).max() else { return 0 };
        // Requests that arrived before the leader was ready are not validated yet.
        highest.min(self.furthest(HybridTime::at_ms(self.clock.now_ms()).0))
    }

    /// Expires overdue writes and returns whether anything still waits for an entry.
    fn still_waits(&self) -> bool {
        let mut queue = self.handle.queue.lock();
        queue.expire(Instant::now());
        !(self.fixes.is_empty() && queue.items.is_empty())
    }

    /// Refuses everything queued if this replica is not the leader. None of it was proposed.
    fn refuse_unless_leading(&mut self) {
        let Err(error) = self.leads() else { return };
        self.refuse_fixes(&error);
        loop {
            let items = self.handle.queue.lock().take();
            if items.is_empty() {
                return;
            }
            items.into_iter().for_each(|item| refuse(item, &error));
        }
    }

    /// Returns the term if this replica leads and may assign timestamps. It must have applied its
    /// term's first entry, so that it knows all earlier versions and ceilings, and its clock must
    /// be verified.
    async fn ready(&mut self) -> Result<u64, GroupError> {
        let term = self.leads()?;
        if self.state.applied().term < term {
            // Just elected: the first entry is in flight.
            self.state.wait_for_term(term, FIRST_ENTRY_WAIT).await;
            if self.state.applied().term < term {
                return Err(GroupError::NotLeader { leader: None });
            }
        }
        // After a restart of all nodes, the leader may know only its own, possibly wrong, clock. So
        // may a partitioned leader: its entries cannot commit, but its node would spread their
        // timestamps as cluster time.
        if !self.leadership.has_majority_on(|node| self.clock.knows(node)) {
            return Err(GroupError::NotLeader { leader: None });
        }
        if self.stamps.term != term {
            let group = self.state.clock_and_ceiling();
            self.clock.reached(HybridTime(group.clock).ms());
            self.stamps = Stamps {
                term,
                last: match Mutant::IgnoresCeilings.is_in() {
                    true => group.clock,
                    false => group.clock.max(group.ceiling),
                },
                read: group.ceiling,
                committed_ceiling: group.ceiling,
                ceiling: group.ceiling,
                doubtful: false,
            };
        }
        self.now = HybridTime::at_ms(self.clock.stamp_ms()?).0;
        Ok(term)
    }

    fn leads(&self) -> Result<u64, GroupError> {
        if !self.environment.healthy() {
            // Entries would renew the followers' leases and queue up for the stalled disk.
            // Leadership should move to a healthy node.
            return Err(GroupError::NotLeader { leader: None });
        }
        self.leadership.leads()
    }

    /// Returns the highest version that readers may fix. It is relative to this node's clock, so
    /// repeated requests cannot push the group clock further and further ahead.
    fn furthest(&self, now: u64) -> u64 {
        self.stamps.last.max(now + HybridTime::BOUND)
    }

    async fn propose(
        &mut self,
        term: u64,
        command: Command,
        ceiling_min: u64,
    ) -> Result<Proposed, GroupError> {
        let now = self.now;
        let stamp = now.max(self.stamps.last + 1);
        let ceiling = (now + CEILING_AHEAD).max(stamp + CEILING_AHEAD_OF_STAMP).max(ceiling_min);
        self.stamps.last = stamp;
        self.stamps.ceiling = self.stamps.ceiling.max(ceiling);
        let proposal = Proposal(Stamped { stamp, ceiling, command }.encode());
        let (responder, receiver) = ProgressResponder::complete_only();
        let leader = log_id(Position { term, index: 0 }).leader_id;
        // The timestamps are valid only in this term.
        let sent = self.raft.write(proposal).with_leader(leader).responder(responder).await;
        sent.map_err(|fatal| GroupError::Unknown(fatal.to_string()))?;
        let lease = self.environment.timing().lease();
        Ok(Proposed { receiver, leadership: self.leadership.clone(), lease })
    }

    /// Handles [`Proposer::fix`] requests. Versions up to the committed ceiling only raise later
    /// timestamps; higher ones wait for an entry to raise the ceiling. `idle` means that no entry
    /// is in flight.
    async fn fix(&mut self, idle: bool) {
        self.fixes.append(&mut self.handle.queue.lock().fixes);
        if self.fixes.is_empty() {
            return;
        }
        let term = match self.ready().await {
            Ok(term) => term,
            Err(error) => {
                // Readers wait while a new leader applies earlier entries, but at most one lease,
                // in case it cannot commit.
                let since = *self.waits_since.get_or_insert_with(Instant::now);
                let begins = self.leads().is_ok_and(|term| self.state.applied().term < term);
                match begins && since.elapsed() < self.environment.timing().lease() {
                    true => self.handle.wake.notify_one(),
                    false => self.refuse_fixes(&error),
                }
                return;
            }
        };
        self.waits_since = None;
        let (group, now) = (self.state.clock_and_ceiling(), self.now);
        if group.term != term {
            // The ceiling is from another leader, whose timestamps may be below it.
            return self.refuse_fixes(&GroupError::NotLeader { leader: None });
        }
        self.stamps.committed_ceiling = self.stamps.committed_ceiling.max(group.ceiling);
        let settled = (idle && !self.stamps.doubtful).then(|| self.state.applied().index);
        let fixes = std::mem::take(&mut self.fixes);
        let taken = fixes.len();
        for fix in fixes {
            let newest = now.max(self.stamps.last).max(group.clock);
            let version = match fix.wanted {
                Wanted::At(version) => version,
                Wanted::Newest => newest,
                // A version from a faster clock would need an entry and push all timestamps ahead.
                // An old one may soon fall below the GC threshold.
                Wanted::From(version)
                    if version > now + CEILING_AHEAD / 2
                        || version + 2 * HybridTime::BOUND < now =>
                {
                    newest
                }
                // Acknowledged writes are applied here, so the group clock covers them.
                Wanted::From(version) => version.max(group.clock).max(self.stamps.read),
            };
            if version > newest.max(self.furthest(now)) {
                let _ = fix.answer.send(Err(GroupError::ClockOutOfBound));
                continue;
            }
            if !Mutant::FixesNothing.is_in() {
                self.stamps.last = self.stamps.last.max(version);
            }
            // Raise early, or readers would keep reaching the ceiling and waiting for an entry.
            let is_near = version.min(now) + CEILING_AHEAD / 2 > self.stamps.ceiling;
            self.raises |= is_near && !group.frozen;
            if version <= self.stamps.committed_ceiling {
                self.stamps.read = self.stamps.read.max(version);
                let _ = fix.answer.send(Ok(Stood { version, settled }));
            } else if group.frozen {
                // A frozen group cannot raise the ceiling that binds the next leader.
                let _ = fix.answer.send(Err(GroupError::NotLeader { leader: None }));
            } else if !fix.answer.is_closed() {
                self.fixes.push(Fix { wanted: Wanted::At(version), ..fix });
            }
        }
        self.handle.queue.lock().bytes -= SMALL * (taken - self.fixes.len());
    }

    fn refuse_fixes(&mut self, error: &GroupError) {
        self.waits_since = None;
        self.handle.queue.lock().bytes -= SMALL * self.fixes.len();
        for fix in self.fixes.drain(..) {
            let _ = fix.answer.send(Err(error.clone()));
        }
    }
}
