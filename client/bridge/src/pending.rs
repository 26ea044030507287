//! Tracks a client's calls from submission to answer, and the named locks, transactions and streams
//! that outlast their calls. Callers and the engine's thread share it.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_client::{ErrorKind, Outcome};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::answer::Answer;
use crate::call::{Call, Kind};
use crate::failure::{Failure, interrupted};
use crate::kept_lock::KeptLock;
use crate::kept_transaction::KeptTransaction;
use crate::mailbox::Inbox;
use crate::named::{Named, Value};
use crate::process::lock;

/// Maximum pending calls of one client, which bounds its memory if a program does not await them.
/// Further calls fail with `Overloaded`.
pub const PENDING_MAX: usize = 65_536;

/// Maximum calls that the worker starts at once. The rest wait until timers and sockets have had
/// their turn, so that a burst does not make other calls miss their timeouts.
const START_MAX: usize = 1_024;

/// Maximum wait for releases when a client closes or the program ends, so that an unreachable
/// cluster delays neither for long. A lock that takes longer expires after its TTL.
pub(crate) const RELEASE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The pending calls of one client.
///
/// Invariant: only the code that removes a call from `State::calls` may answer it, so no call is
/// answered twice, or after it was cancelled.
#[derive(Default)]
pub(crate) struct PendingCalls {
    state: Mutex<State>,
    /// Notified when the queue gets its first call, and when the worker should end.
    pub(crate) changed: Notify,
    /// Has a receiver for each task that may still have a lock to release.
    pub(crate) keepers: watch::Sender<()>,
    /// The numbers of the members that have not left.
    pub(crate) members: watch::Sender<HashSet<u64>>,
}

/// The number of a call, and the client's calls, among which it may leave a lock or transaction.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) calls: &'a Arc<PendingCalls>,
    pub(crate) id: u64,
    /// Whether the program has chosen the call's keyspace, and with it a ring.
    pub(crate) names_keyspace: bool,
}

/// What a call leaves behind, under its number. Dropping it gives that up.
pub(crate) enum Holding {
    Lock(Arc<KeptLock>),
    Transaction(Arc<KeptTransaction>),
    /// The only sender to the owner of a stream, a delivery or a queue's task.
    Feed(mpsc::UnboundedSender<Request>),
}

/// A call for the owner of a [`Holding::Feed`]. Pending calls bound their number.
pub(crate) struct Request {
    pub(crate) named: Named,
    pub(crate) calls: Arc<PendingCalls>,
    pub(crate) id: u64,
    pub(crate) reply: oneshot::Sender<Result<Value, Failure>>,
}

/// A call that has not started.
pub(crate) struct Queued {
    pub(crate) id: u64,
    pub(crate) call: Call,
    pub(crate) submitted: Instant,
}

/// What the worker does after starting the calls that it took.
pub(crate) enum Next {
    /// Takes more calls.
    Take,
    /// Waits for [`PendingCalls::changed`].
    Wait,
    /// Closes the client.
    End,
}

#[derive(Default)]
struct State {
    calls: HashMap<u64, Pending>,
    /// At most [`PENDING_MAX`].
    holdings: HashMap<u64, Holding>,
    /// May also hold cancelled calls, whose tasks are aborted before they run.
    queue: VecDeque<Queued>,
    /// The end of the last call that had a task.
    last_used: Option<Instant>,
    /// No further call is accepted.
    is_closed: bool,
    /// The worker has ended.
    has_ended: bool,
    /// The close calls that wait for `has_ended`.
    closers: Vec<(u64, Arc<Inbox>)>,
}

struct Pending {
    inbox: Arc<Inbox>,
    is_write: bool,
    is_acquire: bool,
    /// `None` as long as nothing can have been sent.
    task: Option<AbortHandle>,
}

impl PendingCalls {
    /// Queues a call. Returns whether it is the first, for which the caller must notify `changed`.
    pub(crate) fn add(&self, id: u64, call: Call, inbox: Arc<Inbox>) -> Result<bool, Failure> {
        let submitted = Instant::now();
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(Failure::closed(Outcome::NotApplied));
        }
        if state.calls.len() >= PENDING_MAX {
            let message = format!(
                "the client has {PENDING_MAX} pending calls: await some before making more"
            );
            return Err(Failure::new(ErrorKind::Overloaded, Outcome::NotApplied, message));
        }
        let Entry::Vacant(place) = state.calls.entry(id) else {
            return Err(Failure::invalid(format!("call {id} is pending: use another number")));
        };
        let is_acquire = matches!(call.kind, Kind::Acquire(_));
        place.insert(Pending { inbox, is_write: call.is_write(), is_acquire, task: None });
        state.queue.push_back(Queued { id, call, submitted });
        Ok(state.queue.len() == 1)
    }

    /// Moves the oldest queued calls to `taken`.
    pub(crate) fn take(&self, taken: &mut Vec<Queued>) -> Next {
        let mut state = lock(&self.state);
        let is_held = |it: &Holding| matches!(it, Holding::Lock(kept) if kept.is_held());
        if state.is_closed && state.calls.is_empty() && !state.holdings.values().any(is_held) {
            return Next::End;
        }
        let count = state.queue.len().min(START_MAX);
        taken.extend(state.queue.drain(..count));
        if state.queue.is_empty() { Next::Wait } else { Next::Take }
    }

    /// Records the tasks of calls, and aborts those of calls that have ended. The worker must not
    /// yield between spawning them and this, so that none has run.
    pub(crate) fn record_tasks(&self, tasks: impl Iterator<Item = (u64, AbortHandle)>) {
        let mut state = lock(&self.state);
        for (id, task) in tasks {
            match state.calls.get_mut(&id) {
                Some(call) => call.task = Some(task),
                None => task.abort(),
            }
        }
    }

    /// Answers a call, unless it has ended. Must be called on the engine's thread.
    pub(crate) fn finish(&self, id: u64, result: Result<Answer, Failure>) {
        let mut state = lock(&self.state);
        // Under the lock, so that a `cancel` that comes too late finds the answer in the mailbox.
        let wake_up = self.remove(&mut state, id).and_then(|call| call.inbox.put((id, result)));
        drop(state);
        if let Some(wake_up) = wake_up {
            wake_up.after_ready_tasks();
        }
    }

    /// Keeps what a pending call has created. A call that has ended keeps nothing, because nobody
    /// would give it up.
    pub(crate) fn hold(&self, id: u64, holding: Holding) -> Result<(), Failure> {
        let mut state = lock(&self.state);
        if !state.calls.contains_key(&id) {
            return Err(Failure::closed(Outcome::NotApplied));
        }
        if state.holdings.len() >= PENDING_MAX {
            let message = format!(
                "the client has {PENDING_MAX} locks, transactions and streams: end some first"
            );
            return Err(Failure::new(ErrorKind::Overloaded, Outcome::NotApplied, message));
        }
        state.holdings.insert(id, holding);
        Ok(())
    }

    pub(crate) fn kept_lock(&self, id: u64) -> Option<Arc<KeptLock>> {
        match lock(&self.state).holdings.get(&id)? {
            Holding::Lock(kept) => Some(kept.clone()),
            _ => None,
        }
    }

    pub(crate) fn kept_transaction(&self, id: u64) -> Option<Arc<KeptTransaction>> {
        match lock(&self.state).holdings.get(&id)? {
            Holding::Transaction(kept) => Some(kept.clone()),
            _ => None,
        }
    }

    /// Hands a request to the owner with this number, or drops it if there is none.
    pub(crate) fn pass(&self, id: u64, request: Request) {
        if let Some(Holding::Feed(owner)) = lock(&self.state).holdings.get(&id) {
            drop(owner.send(request));
        }
    }

    /// Tells the owner of a task that the program has got it.
    pub(crate) fn accept(self: &Arc<Self>, id: u64) {
        let named = Named { call: "accept".to_owned(), arguments: Vec::new() };
        self.pass(id, Request { named, calls: self.clone(), id, reply: oneshot::channel().0 });
    }

    /// Gives up what a call has left behind.
    pub(crate) fn give_up(&self, id: u64) {
        let holding = lock(&self.state).holdings.remove(&id);
        drop(holding);
    }

    /// Gives up all locks, streams and tasks, and fails the calls that would acquire a lock.
    pub(crate) fn give_up_locks(&self) {
        let mut wake_ups = Vec::new();
        let mut state = lock(&self.state);
        let acquiring = state.calls.iter().filter(|(_, call)| call.is_acquire);
        let acquiring: Vec<u64> = acquiring.map(|(id, _)| *id).collect();
        for id in acquiring {
            let Some(call) = self.remove(&mut state, id) else { continue };
            if let Some(task) = call.task {
                task.abort();
            }
            let message = "the program is ending, so it no longer waits for the lock";
            let failure = Failure::new(ErrorKind::Closed, Outcome::NotApplied, message);
            wake_ups.extend(call.inbox.put((id, Err(failure))));
        }
        state.holdings.retain(|_, holding| matches!(holding, Holding::Transaction(_)));
        drop(state);
        drop(wake_ups);
    }

    /// Ends a call without an answer, and gives up what it has left behind. Returns whether it was
    /// pending.
    pub(crate) fn cancel(&self, id: u64) -> bool {
        let call = self.remove(&mut lock(&self.state), id);
        self.give_up(id);
        let Some(call) = call else { return false };
        if let Some(task) = call.task {
            task.abort();
        }
        true
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.state).calls.len()
    }

    /// Returns when the client last had a call: now, if one is pending or has left something.
    pub(crate) fn last_used(&self) -> Option<Instant> {
        let state = lock(&self.state);
        let is_unused = state.calls.is_empty() && state.holdings.is_empty();
        if is_unused { state.last_used } else { Some(Instant::now()) }
    }

    /// Fails all calls, and refuses further ones. `failure` gets each call's outcome.
    pub(crate) fn close(&self, failure: impl Fn(Outcome) -> Failure) {
        let mut wake_ups = Vec::new();
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.queue.clear();
        state.holdings.clear();
        for (id, call) in state.calls.drain() {
            let outcome = interrupted(call.is_write && call.task.is_some());
            if let Some(task) = call.task {
                task.abort();
            }
            wake_ups.extend(call.inbox.put((id, Err(failure(outcome)))));
        }
        drop(state);
        self.changed.notify_one();
        drop(wake_ups);
    }

    /// Lets the worker end once no call is pending and no lock is held.
    pub(crate) fn close_when_empty(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_one();
    }

    /// Answers a close call once the worker has ended.
    pub(crate) fn answer_when_ended(&self, id: u64, inbox: Arc<Inbox>) {
        let mut state = lock(&self.state);
        state.closers.push((id, inbox));
        let has_ended = state.has_ended;
        drop(state);
        if has_ended {
            self.end();
        }
    }

    /// Gives up all locks, and waits briefly until they are released.
    pub(crate) async fn release_locks(&self) {
        self.give_up_locks();
        let _ = tokio::time::timeout(RELEASE_WAIT_MAX, self.keepers.closed()).await;
    }

    pub(crate) fn has_ended(&self) -> bool {
        lock(&self.state).has_ended
    }

    /// Records that the worker has ended, and answers the close calls.
    pub(crate) fn end(&self) {
        let mut state = lock(&self.state);
        state.has_ended = true;
        let closers = std::mem::take(&mut state.closers);
        drop(state);
        for (id, inbox) in closers {
            drop(inbox.put((id, Ok(Answer::Done))));
        }
    }

    fn remove(&self, state: &mut State, id: u64) -> Option<Pending> {
        let call = state.calls.remove(&id)?;
        if call.task.is_some() {
            state.last_used = Some(Instant::now());
        }
        if state.is_closed && state.calls.is_empty() {
            self.changed.notify_one();
        }
        Some(call)
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        if let Holding::Lock(kept) = self {
            kept.give_up();
        }
    }
}
