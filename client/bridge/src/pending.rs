//! Tracks a client's calls from submission to answer. Callers and the engine's thread share it.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use coracle_client::{ErrorKind, Outcome};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::answer::Answer;
use crate::call::Call;
use crate::failure::{Failure, interrupted};
use crate::mailbox::Inbox;
use crate::process::lock;

/// Maximum pending calls of one client, which bounds its memory if a program does not await them.
/// Further calls fail with `Overloaded`.
pub const PENDING_MAX: usize = 65_536;

/// Maximum calls that the worker starts at once. The rest wait until timers and sockets have had
/// their turn, so that a burst does not make other calls miss their timeouts.
const START_MAX: usize = 1_024;

/// The pending calls of one client.
///
/// Invariant: only the code that removes a call from `State::calls` may answer it, so no call is
/// answered twice, or after it was cancelled.
#[derive(Default)]
pub(crate) struct PendingCalls {
    state: Mutex<State>,
    /// Notified when the queue gets its first call, and when the worker should end.
    pub(crate) changed: Notify,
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
    /// `None` as long as nothing can have been sent.
    task: Option<AbortHandle>,
}

impl PendingCalls {
    /// Queues a call, and wakes the worker if it is the first.
    pub(crate) fn add(&self, id: u64, call: Call, inbox: Arc<Inbox>) -> Result<(), Failure> {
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
        place.insert(Pending { inbox, is_write: call.is_write(), task: None });
        state.queue.push_back(Queued { id, call, submitted });
        let is_first = state.queue.len() == 1;
        drop(state);
        if is_first {
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Moves the oldest queued calls to `taken`.
    pub(crate) fn take(&self, taken: &mut Vec<Queued>) -> Next {
        let mut state = lock(&self.state);
        if state.is_closed && state.calls.is_empty() {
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

    /// Ends a call without an answer. Returns whether it was pending.
    pub(crate) fn cancel(&self, id: u64) -> bool {
        let Some(call) = self.remove(&mut lock(&self.state), id) else { return false };
        if let Some(task) = call.task {
            task.abort();
        }
        true
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.state).calls.len()
    }

    /// Returns when the client last had a call: now, if one is pending.
    pub(crate) fn last_used(&self) -> Option<Instant> {
        let state = lock(&self.state);
        if state.calls.is_empty() { state.last_used } else { Some(Instant::now()) }
    }

    /// Fails all calls, and refuses further ones. `failure` gets each call's outcome.
    pub(crate) fn close(&self, failure: impl Fn(Outcome) -> Failure) {
        let mut wake_ups = Vec::new();
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.queue.clear();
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

    /// Lets the worker end after the last pending call.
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
