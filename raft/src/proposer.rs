//! Batches a group's queued writes into log entries and proposes them.
//!
//! The proposer assigns leader timestamps and fixes versions for reads. `apply` checks conditions
//! and duplicates after commit.
//!
//! One task per group proposes all queued writes as one entry. While an entry is in flight the next
//! one fills, and lingers briefly so that closed-loop callers can join it: on every replica, an
//! entry costs a hundred times as much as a write in it. Under light load a write is proposed
//! immediately. On a saturated node, small entries wait for the node's batch interval instead.
//!
//! If entries are late, `window` limits the bytes in flight, and writes that would wait too long
//! are refused. On a slow disk, `loads` reads a write's keys before it is proposed.
//!
//! Each write gets exactly one reply: its result if applied, *not applied* only if the entry was
//! certainly not appended, and *unknown* otherwise.

mod loads;
mod queue;
mod replies;
mod unanswered;
mod window;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use coracle_storage_env::Mutant;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use openraft::impls::ProgressResponder;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::apply::history::REVISION_DELETED;
use crate::batch_interval::Pacer;
use crate::clock::{CEILING_AHEAD, CEILING_AHEAD_MIN, Clock, HostServices, HybridTime};
use crate::command::{Action, Change, Command, TimestampedCommand, Write};
use crate::error::GroupError;
use crate::observer::{Observer, Stage};
use crate::raft_status::{Raft, RaftStatus};
use crate::state_machine::AppliedState;
use crate::types::{EncodedCommand, Position, Replies, log_id};
use loads::Loader;
use queue::{
    ENTRY_WRITES_MAX, FixRequest, ITEM_BYTES, PendingWrite, QUEUE_BYTES_MAX, Queue, QueueItem,
};
use replies::{Proposed, refuse, reply_all, wait_applied};
use unanswered::Unanswered;
use window::Flight;

pub use queue::Written;
pub(crate) use queue::{FixReply, FixTarget};

/// Entries in flight, reached with distant followers. Beyond it writes wait for an entry to
/// complete.
const ENTRIES_IN_FLIGHT_MAX: usize = 8;
/// Maximum batching delay while an entry is in flight. With nearby followers, that entry completes
/// first.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(20);
/// The same on a saturated node, whose entries are slow because there are too many of them.
const SATURATED_DELAY_MAX: Duration = Duration::from_millis(200);
/// Maximum wait for new writes from the callers just answered; also limited to half the last
/// entry's latency.
const LINGER_MAX: Duration = Duration::from_millis(10);
/// Writes per entry from which batching delays pay off. Below it there are few callers, and a
/// second entry is proposed immediately.
const BATCH_WRITES_MIN: usize = 4;
/// Writes from which an entry waits for no batch interval: they cost more than the entry itself.
const LARGE_ENTRY_WRITES: usize = 16;
/// Poll interval while the log has no space.
const SPACE_POLL: Duration = Duration::from_millis(5);
/// Time that writes wait for a new leader to apply its term's first entry.
const FIRST_ENTRY_WAIT: Duration = Duration::from_millis(20);

/// The handle for submitting writes to the proposer task.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: Arc<Mutex<Queue>>,
    wake: Arc<Notify>,
    unanswered: Arc<Mutex<Unanswered>>,
    loader: Arc<Loader>,
    state: AppliedState,
}

impl Proposer {
    /// Returns the handle and the task to spawn.
    pub(crate) fn new(
        raft: Raft,
        raft_status: RaftStatus,
        state: AppliedState,
        context: Arc<dyn HostServices>,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, unanswered) = Default::default();
        let wake = Arc::new(Notify::new());
        let loader = Arc::new(Loader::new(state.clone(), context.exec(), wake.clone()));
        let handle = Self { queue, wake, unanswered, loader, state: state.clone() };
        let task = ProposerTask {
            handle: handle.clone(),
            raft,
            raft_status,
            state,
            clock: context.clock(),
            observer: context.observer(),
            pacer: Pacer::new(context.batch_interval()),
            context,
            timestamps: Timestamps::default(),
            fix_requests: Vec::new(),
            raise_ceiling: false,
            waits_since: None,
            batch_deadline: Instant::now(),
            loading_until: None,
            last_writes: 0,
            now: 0,
        };
        (handle, task.run(stop))
    }

    /// Proposes an internal command and waits until it is applied.
    pub(crate) async fn propose(&self, command: Command) -> Result<Replies, GroupError> {
        self.propose_above(0, command).await
    }

    /// Proposes an internal command; it and all later entries get timestamps above `version`. That
    /// holds even before the local apply, when another replica may already have applied it.
    pub(crate) async fn propose_above(
        &self,
        version: u64,
        command: Command,
    ) -> Result<Replies, GroupError> {
        let (sender, receiver) = oneshot::channel();
        self.push(ITEM_BYTES, |queue| {
            // Internal commands are not batched.
            queue.batch_target = 0;
            queue.add(QueueItem::Internal(command, version, sender));
            true
        })?;
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Fixes a version for reads: every write proposed from now on gets a higher one, under any
    /// leader. Unless the reply has an index, the caller must wait for the current last log entry
    /// to be applied before reading.
    pub(crate) async fn fix_version(&self, target: FixTarget) -> Result<FixReply, GroupError> {
        let (sender, receiver) = oneshot::channel();
        self.push(ITEM_BYTES, |queue| {
            queue.fix_requests.push(FixRequest { target, sender });
            queue.fix_requests.len() == 1
        })?;
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Returns the queued bytes and the number of versions waiting to be fixed.
    pub(crate) fn pending_counts(&self) -> [u64; 2] {
        let queue = self.queue.lock();
        [queue.bytes as u64, queue.fix_requests.len() as u64]
    }

    /// Enqueues an item through `add`, which returns whether to wake the task.
    fn push(&self, bytes: usize, add: impl FnOnce(&mut Queue) -> bool) -> Result<(), GroupError> {
        self.push_if(bytes, |_| true, add)
    }

    /// Like [`Proposer::push`], but refuses the item unless the queue `admits` it.
    fn push_if(
        &self,
        bytes: usize,
        admits: impl FnOnce(&Queue) -> bool,
        add: impl FnOnce(&mut Queue) -> bool,
    ) -> Result<(), GroupError> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(GroupError::Stopped);
        }
        if queue.bytes + bytes > QUEUE_BYTES_MAX || !admits(&queue) {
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
struct Completion {
    is_applied: bool,
    /// Number of writes, whose callers may write again immediately.
    writes: usize,
    latency: Duration,
    /// `None` for an entry without writes.
    flight: Option<Flight>,
}

impl Completion {
    /// Returns the completion of an entry without writes.
    fn internal(is_applied: bool) -> Completion {
        Completion { is_applied, writes: 0, latency: Duration::ZERO, flight: None }
    }
}

/// Bounds for the next leader timestamp. Reset in every term.
#[derive(Default)]
struct Timestamps {
    term: u64,
    last: u64,
    /// The highest version that may have been read at, under this leader or another.
    highest_read: u64,
    /// The highest version ceiling known to be committed. Reads may be served up to it.
    committed_ceiling: u64,
    /// The highest proposed version ceiling.
    ceiling: u64,
    /// Whether an entry of this term had an unknown outcome and may still be applied. If so, fixing
    /// a version must ask the Raft core for the last index, at a small cost.
    outcome_unknown: bool,
}

struct ProposerTask {
    handle: Proposer,
    raft: Raft,
    raft_status: RaftStatus,
    state: AppliedState,
    clock: Arc<dyn Clock>,
    observer: Arc<dyn Observer>,
    context: Arc<dyn HostServices>,
    timestamps: Timestamps,
    /// Dequeued requests whose versions exceed the committed version ceiling.
    fix_requests: Vec<FixRequest>,
    /// Whether to raise the version ceiling before readers reach it.
    raise_ceiling: bool,
    /// When readers began waiting for the term's first entry.
    waits_since: Option<Instant>,
    pacer: Pacer,
    /// End of the current batching delay.
    batch_deadline: Instant,
    /// End of the first write's wait for its load, if that has just kept it in the queue.
    loading_until: Option<Instant>,
    /// Number of writes in the last entry.
    last_writes: usize,
    /// The clock at the last readiness check, as a version; the base of the next timestamps.
    now: u64,
}

impl ProposerTask {
    async fn run(mut self, stop: CancellationToken) {
        let mut in_flight = FuturesUnordered::<BoxFuture<'static, Completion>>::new();
        loop {
            self.fix_versions(in_flight.is_empty()).await;
            let (mut needs_space, mut is_batching) = (false, false);
            while in_flight.len() < ENTRIES_IN_FLIGHT_MAX {
                // Without log space, an entry would block the Raft core, including heartbeats.
                if !self.context.log_has_space() {
                    self.refuse_unless_leading();
                    // A disk may be full for days, so idle groups do not poll.
                    needs_space = self.has_pending();
                    break;
                }
                let Some(entry) = self.propose_next(in_flight.is_empty()).await else {
                    is_batching = self.handle.queue.lock().is_batching();
                    break;
                };
                in_flight.push(entry);
                if self.last_writes >= BATCH_WRITES_MIN || in_flight.len() > 1 {
                    let is_saturated = self.pacer.is_saturated();
                    let delay = if is_saturated { SATURATED_DELAY_MAX } else { BATCH_DELAY_MAX };
                    self.delay_batch(ENTRY_WRITES_MAX, delay);
                }
            }
            let has_work = is_batching || !in_flight.is_empty();
            self.pacer.set_active(has_work && self.last_writes < LARGE_ENTRY_WRITES);
            // One timer serves both delays, and the next round asks again for the later one.
            let delays = [is_batching.then_some(self.batch_deadline), self.loading_until.take()];
            let wake_at = delays.into_iter().flatten().min();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(completion) = in_flight.next(), if !in_flight.is_empty() => {
                    self.on_completion(&completion, in_flight.is_empty());
                }
                () = tokio::time::sleep_until(wake_at.unwrap_or(self.batch_deadline)),
                    if wake_at.is_some() => {}
                () = self.handle.wake.notified() => {}
                () = tokio::time::sleep(SPACE_POLL), if needs_space => {}
            }
            // Writes arrive in bursts, from one client message or after one entry's replies. Yield
            // so that the rest of the burst joins the batch.
            tokio::task::yield_now().await;
        }
        let items = {
            let mut queue = self.handle.queue.lock();
            queue.closed = true;
            self.fix_requests.append(&mut queue.fix_requests);
            std::mem::take(&mut queue.items)
        };
        items.into_iter().for_each(|item| refuse(item, &GroupError::Stopped));
        self.refuse_fix_requests(&GroupError::Stopped);
    }

    /// Handles a completed entry, whose callers may write again. `idle` means that no other entry
    /// is in flight.
    fn on_completion(&mut self, completion: &Completion, idle: bool) {
        if !completion.is_applied {
            self.timestamps.outcome_unknown = true;
            // The version ceiling that readers wait for may never commit.
            self.refuse_fix_requests(&GroupError::NotLeader { leader: None });
        }
        if let Some(flight) = completion.flight {
            let now = Instant::now();
            self.handle.queue.lock().window.end(flight, completion.is_applied, now);
            self.handle.unanswered.lock().prune(now);
        }
        // Between regions every entry is slow, and waiting for it would add a round trip.
        if completion.latency >= BATCH_DELAY_MAX && self.context.timing().voter_round_trip.is_zero()
        {
            self.pacer.report_slow_entry();
        }
        let pending = self.handle.queue.lock().items.len();
        let batch_target = (pending + completion.writes).min(ENTRY_WRITES_MAX);
        if completion.writes >= BATCH_WRITES_MIN {
            self.delay_batch(batch_target, (completion.latency / 2).min(LINGER_MAX));
        } else if idle || self.last_writes < BATCH_WRITES_MIN {
            self.delay_batch(0, Duration::ZERO);
        }
    }

    /// Delays the next entry until the target number of writes is queued or the maximum delay has
    /// passed.
    fn delay_batch(&mut self, batch_target: usize, delay_max: Duration) {
        // Timers have millisecond resolution.
        let is_worth_it = delay_max >= Duration::from_millis(1);
        self.handle.queue.lock().batch_target = if is_worth_it { batch_target } else { 0 };
        self.batch_deadline = Instant::now() + delay_max;
    }

    /// Returns whether the queued writes should wait for more.
    fn waits_for_more(&mut self) -> bool {
        let (mut queue, now) = (self.handle.queue.lock(), Instant::now());
        if self.last_writes < LARGE_ENTRY_WRITES
            && !queue.items.is_empty()
            && let Some(propose_at) = self.pacer.propose_at(now)
        {
            // This replaces the group's own delay, which could make it miss the interval's end.
            let is_urgent = queue.items.iter().any(QueueItem::is_urgent);
            let may_wait = !is_urgent && self.leader_term().is_ok();
            queue.batch_target = if may_wait { LARGE_ENTRY_WRITES } else { 0 };
            self.batch_deadline = propose_at;
        }
        if queue.is_batch_full() || now >= self.batch_deadline {
            queue.batch_target = 0;
        }
        queue.is_batching()
    }

    /// Proposes the next entry. The returned future replies to its callers and yields its
    /// completion. `idle` means that no entry is in flight.
    async fn propose_next(&mut self, idle: bool) -> Option<BoxFuture<'static, Completion>> {
        let highest = self.highest_requested_version();
        // An entry in flight may already raise the version ceiling enough.
        let needs_ceiling = highest > self.timestamps.ceiling || (idle && highest > 0);
        if !needs_ceiling && !self.raise_ceiling && self.waits_for_more() {
            return None;
        }
        let items = {
            let (mut queue, now) = (self.handle.queue.lock(), Instant::now());
            let items = queue.take_for_window(now);
            self.loading_until = queue.loading_until(now);
            items
        };
        self.pacer.reset();
        if items.is_empty() && !needs_ceiling && !self.raise_ceiling {
            return None;
        }
        let term = match self.ready_term().await {
            Ok(term) => term,
            Err(error) => {
                items.into_iter().for_each(|item| refuse(item, &error));
                self.raise_ceiling = false;
                return Some(Box::pin(std::future::ready(Completion::internal(true))));
            }
        };
        self.raise_ceiling = false;
        if items.is_empty() {
            let raised = self.propose(term, Command::RaiseCeiling, highest).await;
            // A frozen group commits the entry but refuses it in apply.
            return Some(Box::pin(async move {
                let result = wait_applied(raised).await;
                Completion::internal(result.is_ok_and(|replies| replies.0.is_empty()))
            }));
        }
        Some(self.propose_items(term, items, highest).await)
    }

    /// Proposes dequeued items as one entry, and returns the future of [`Self::propose_next`].
    async fn propose_items(
        &mut self,
        term: u64,
        items: Vec<QueueItem>,
        highest: u64,
    ) -> BoxFuture<'static, Completion> {
        let mut senders = Vec::with_capacity(items.len());
        let mut requests = Vec::with_capacity(items.len());
        let (mut internal, mut actions, mut bytes, now) = (None, Vec::new(), 0, Instant::now());
        for item in items {
            match item {
                QueueItem::Write(pending) if pending.deadline <= now => {
                    let _ = pending.sender.send(Err(GroupError::Expired));
                }
                QueueItem::Write(pending) if self.is_for_deleted_keyspace(&pending) => {
                    let _ = pending.sender.send(Err(GroupError::TooStale));
                }
                QueueItem::Write(pending) => {
                    let queued = now.duration_since(pending.queued);
                    self.observer.stage(Stage::Queue, queued);
                    bytes += pending.bytes;
                    if !matches!(pending.action, Action::Write) {
                        actions.push((requests.len(), pending.action));
                    }
                    requests.push(pending.request);
                    senders.push((pending.sender, queued));
                }
                QueueItem::Internal(command, above, tx) => internal = Some((command, above, tx)),
            }
        }
        if let Some((command, above, sender)) = internal {
            self.timestamps.last = self.timestamps.last.max(above);
            let result = self.propose(term, command, highest).await;
            return Box::pin(finish_internal(result, sender));
        }
        if requests.is_empty() {
            return Box::pin(std::future::ready(Completion::internal(true)));
        }
        self.last_writes = requests.len();
        let flight = Some(self.handle.queue.lock().window.begin(bytes, now));
        let further: u64 = actions.iter().map(|(_, action)| action.further_versions()).sum();
        let (command, above) = writes::entry_command(requests, actions);
        self.timestamps.last = self.timestamps.last.max(above);
        let result = self.propose(term, command, highest).await;
        // Each write and each member of a round gets its own version.
        // Counting only the first would let a scan miss a write that a follower has already served.
        self.timestamps.last += self.last_writes as u64 - 1 + further;
        self.observer.stage(Stage::Propose, now.elapsed());
        let observer = self.observer.clone();
        Box::pin(async move {
            let result = wait_applied(result).await;
            let replicated = now.elapsed();
            observer.stage(Stage::Replicate, replicated);
            let (is_applied, writes) = (result.is_ok(), senders.len());
            reply_all(senders, result, replicated);
            Completion { is_applied, writes, latency: replicated, flight }
        })
    }

    /// Returns the highest version that a reader waits for; 0 if there is none.
    fn highest_requested_version(&self) -> u64 {
        let Some(highest) = self.fix_requests.iter().map(FixRequest::min_version).max() else {
            return 0;
        };
        // Requests that arrived before the leader was ready are not validated yet.
        highest.min(self.max_fixable(HybridTime::at_ms(self.clock.now_ms()).0))
    }

    /// Expires overdue writes and returns whether anything still waits for an entry.
    fn has_pending(&self) -> bool {
        let mut queue = self.handle.queue.lock();
        queue.expire(Instant::now());
        !(self.fix_requests.is_empty() && queue.items.is_empty())
    }

    /// Refuses everything queued if this replica is not the leader. None of it was proposed.
    fn refuse_unless_leading(&mut self) {
        let Err(error) = self.leader_term() else { return };
        self.refuse_fix_requests(&error);
        loop {
            let items = self.handle.queue.lock().take();
            if items.is_empty() {
                return;
            }
            items.into_iter().for_each(|item| refuse(item, &error));
        }
    }

    /// Returns whether a write, other than the cleanup, is for a deleted keyspace. A new leader may
    /// have applied the deletion only after its node admitted the write.
    fn is_for_deleted_keyspace(&self, pending: &PendingWrite) -> bool {
        let PendingWrite { request: write, action, .. } = pending;
        let is_step = |change: &Change| matches!(change, Change::DeleteRange(it) if !it.atomic);
        let is_cleanup =
            action.is_cleanup() || write.operations.iter().any(|it| is_step(&it.change));
        let is_deleted = |it: &Write| self.state.settings_revision(it.keyspace) == REVISION_DELETED;
        !is_cleanup && (is_deleted(write) || action.carried().any(is_deleted))
    }

    /// Returns the term if this replica leads and may assign timestamps. It must have applied its
    /// term's first entry, so that it knows all earlier versions and ceilings, and its clock must
    /// be verified.
    async fn ready_term(&mut self) -> Result<u64, GroupError> {
        let term = self.leader_term()?;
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
        if !self.raft_status.has_majority_on(|node| self.clock.has_reading(node)) {
            return Err(GroupError::NotLeader { leader: None });
        }
        if self.timestamps.term != term {
            let group = self.state.clock_and_ceiling();
            self.clock.observe(HybridTime(group.clock).ms());
            self.timestamps = Timestamps {
                term,
                last: match Mutant::IgnoresCeilings.enabled() {
                    true => group.clock,
                    false => group.clock.max(group.ceiling),
                },
                highest_read: group.ceiling,
                committed_ceiling: group.ceiling,
                ceiling: group.ceiling,
                outcome_unknown: false,
            };
        }
        self.now = HybridTime::at_ms(self.clock.timestamp_ms()?).0;
        Ok(term)
    }

    fn leader_term(&self) -> Result<u64, GroupError> {
        if !self.context.healthy() {
            // Entries would renew the followers' leases and queue up for the stalled disk.
            // Leadership should move to a healthy node.
            return Err(GroupError::NotLeader { leader: None });
        }
        self.raft_status.leader_term()
    }

    /// Returns the highest version that readers may fix. It is relative to this node's clock, so
    /// repeated requests cannot push the group clock further and further ahead.
    fn max_fixable(&self, now: u64) -> u64 {
        self.timestamps.last.max(now + HybridTime::BOUND)
    }

    async fn propose(
        &mut self,
        term: u64,
        command: Command,
        ceiling_min: u64,
    ) -> Result<Proposed, GroupError> {
        let now = self.now;
        let timestamp = now.max(self.timestamps.last + 1);
        let ceiling = (now + CEILING_AHEAD).max(timestamp + CEILING_AHEAD_MIN).max(ceiling_min);
        let entry = TimestampedCommand { timestamp, ceiling, command };
        let encoded = EncodedCommand(entry.encode_at(self.context.active_version()));
        let (bytes, max) = (encoded.0.len() as u64, self.context.entry_bytes_max());
        if bytes > max {
            // A failed append would stop the group.
            return Err(GroupError::TooLarge { bytes, max });
        }
        self.timestamps.last = timestamp;
        self.timestamps.ceiling = self.timestamps.ceiling.max(ceiling);
        let (responder, receiver) = ProgressResponder::complete_only();
        let leader = log_id(Position { term, index: 0 }).leader_id;
        // The timestamps are valid only in this term.
        let sent = self.raft.write(encoded).with_leader(leader).responder(responder).await;
        sent.map_err(|fatal| GroupError::Unknown(fatal.to_string()))?;
        let lease = self.context.timing().lease();
        Ok(Proposed { receiver, raft_status: self.raft_status.clone(), lease })
    }

    /// Handles [`Proposer::fix_version`] requests. Versions up to the committed ceiling only raise later
    /// timestamps; higher ones wait for an entry to raise the ceiling. `idle` means that no entry
    /// is in flight.
    async fn fix_versions(&mut self, idle: bool) {
        self.fix_requests.append(&mut self.handle.queue.lock().fix_requests);
        if self.fix_requests.is_empty() {
            return;
        }
        let term = match self.ready_term().await {
            Ok(term) => term,
            Err(error) => {
                // Readers wait while a new leader applies earlier entries, but at most one lease,
                // in case it cannot commit.
                let since = *self.waits_since.get_or_insert_with(Instant::now);
                let just_elected =
                    self.leader_term().is_ok_and(|term| self.state.applied().term < term);
                match just_elected && since.elapsed() < self.context.timing().lease() {
                    true => self.handle.wake.notify_one(),
                    false => self.refuse_fix_requests(&error),
                }
                return;
            }
        };
        self.waits_since = None;
        let (group, now) = (self.state.clock_and_ceiling(), self.now);
        if group.term != term {
            // The ceiling is from another leader, whose timestamps may be below it.
            return self.refuse_fix_requests(&GroupError::NotLeader { leader: None });
        }
        self.timestamps.committed_ceiling = self.timestamps.committed_ceiling.max(group.ceiling);
        let covering_index =
            (idle && !self.timestamps.outcome_unknown).then(|| self.state.applied().index);
        let requests = std::mem::take(&mut self.fix_requests);
        let taken = requests.len();
        for fix in requests {
            let newest = now.max(self.timestamps.last).max(group.clock);
            let version = match fix.target {
                FixTarget::At(version) => version,
                FixTarget::Newest => newest,
                // A version from a faster clock would need an entry and push all timestamps ahead.
                // An old one may soon fall below the GC threshold.
                FixTarget::From(version)
                    if version > now + CEILING_AHEAD / 2
                        || version + 2 * HybridTime::BOUND < now =>
                {
                    newest
                }
                // Acknowledged writes are applied here, so the group clock covers them.
                FixTarget::From(version) => {
                    version.max(group.clock).max(self.timestamps.highest_read)
                }
            };
            if version > newest.max(self.max_fixable(now)) {
                let _ = fix.sender.send(Err(GroupError::ClockOutOfBound));
                continue;
            }
            if !Mutant::IgnoresFixedVersions.enabled() {
                self.timestamps.last = self.timestamps.last.max(version);
            }
            // Raise early, or readers would keep reaching the ceiling and waiting for an entry.
            let near_ceiling = version.min(now) + CEILING_AHEAD / 2 > self.timestamps.ceiling;
            self.raise_ceiling |= near_ceiling && !group.frozen;
            if version <= self.timestamps.committed_ceiling {
                self.timestamps.highest_read = self.timestamps.highest_read.max(version);
                let _ = fix.sender.send(Ok(FixReply { version, covering_index }));
            } else if group.frozen {
                // A frozen group cannot raise the ceiling that binds the next leader.
                let _ = fix.sender.send(Err(GroupError::NotLeader { leader: None }));
            } else if !fix.sender.is_closed() {
                self.fix_requests.push(FixRequest { target: FixTarget::At(version), ..fix });
            }
        }
        self.handle.queue.lock().bytes -= ITEM_BYTES * (taken - self.fix_requests.len());
    }

    fn refuse_fix_requests(&mut self, error: &GroupError) {
        self.waits_since = None;
        self.handle.queue.lock().bytes -= ITEM_BYTES * self.fix_requests.len();
        for fix in self.fix_requests.drain(..) {
            let _ = fix.sender.send(Err(error.clone()));
        }
    }
}

/// Waits until an internal command is applied, and replies to its caller.
async fn finish_internal(
    proposed: Result<Proposed, GroupError>,
    sender: oneshot::Sender<Result<Replies, GroupError>>,
) -> Completion {
    let result = wait_applied(proposed).await;
    let is_applied = result.is_ok();
    let _ = sender.send(result);
    Completion::internal(is_applied)
}
