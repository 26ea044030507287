//! Accepts, cancels and closes the calls of one client, from any thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_client::Outcome;

use crate::answer::{Answer, Reply};
use crate::call::{Call, Kind};
use crate::engine::Engine;
use crate::failure::Failure;
use crate::mailbox::Mailbox;
use crate::pending::PendingCalls;
use crate::process::{Owned, PerProcess, Process};
use crate::settings::{Settings, Target};
use crate::worker::Worker;

/// One client. It connects at its first call, and again after an idle time or a fork. Dropping the
/// handle closes the client once its pending calls and its locks have ended.
pub struct Handle {
    local: PerProcess<Local>,
    target: Scope,
    /// Outside `local`, so that a child inherits it.
    is_closed: AtomicBool,
    engine: Engine,
}

/// The processes that can use a target.
pub(crate) enum Scope {
    /// All, because it consists of settings.
    All(Arc<Target>),
    /// Only the one whose memory holds the cluster.
    One(Owned<Arc<Target>>),
}

/// The handle's state in one process.
#[derive(Default)]
struct Local {
    calls: Arc<PendingCalls>,
    /// Set once the worker has been spawned.
    worker: OnceLock<()>,
}

impl Handle {
    /// Creates a client. Fails if a setting, the credentials or the token are unusable. Reads their
    /// files, but starts no thread and opens no connection.
    pub fn new(engine: &Engine, settings: Settings) -> Result<Handle, Failure> {
        Ok(Handle::of(engine, Scope::All(Arc::new(Target::new(settings, None)?))))
    }

    pub(crate) fn of(engine: &Engine, target: Scope) -> Handle {
        let (local, is_closed) = (PerProcess::default(), AtomicBool::new(false));
        Handle { local, target, is_closed, engine: engine.clone() }
    }

    /// Starts a call without blocking. Exactly one answer with this `id` reaches the mailbox,
    /// unless the call is cancelled or refused here. A handle's calls must all differ in `id`.
    ///
    /// Refuses with `InvalidArgument` if options contradict each other, with `Overloaded` beyond
    /// [`PENDING_MAX`](crate::PENDING_MAX) calls, and with `Closed`.
    pub fn submit(&self, id: u64, call: Call, mailbox: &Arc<Mailbox>) -> Result<(), Failure> {
        self.submit_all([(id, call)], mailbox).pop().map_or(Ok(()), |(_, result)| result.map(drop))
    }

    /// Starts calls like [`Handle::submit`], and returns the failures of those that it refuses.
    /// They share one check for a fork and one wake-up of the engine, each a system call.
    #[must_use]
    pub fn submit_all(
        &self,
        calls: impl IntoIterator<Item = (u64, Call)>,
        mailbox: &Arc<Mailbox>,
    ) -> Vec<Reply> {
        let (process, mut refused, mut must_wake) = (Process::current(), Vec::new(), false);
        for (id, call) in calls {
            match self.queue(process, id, call, mailbox) {
                Ok(is_first) => must_wake |= is_first,
                Err(failure) => refused.push((id, Err(failure))),
            }
        }
        if must_wake {
            self.local(process).calls.changed.notify_one();
        }
        refused
    }

    /// Queues a call, and returns whether the worker must be woken for it.
    fn queue(
        &self,
        process: Process,
        id: u64,
        call: Call,
        mailbox: &Arc<Mailbox>,
    ) -> Result<bool, Failure> {
        call.check()?;
        let inbox = mailbox.inbox(process).cloned().ok_or_else(|| {
            Failure::invalid("the mailbox belongs to the parent process: create one after the fork")
        })?;
        let local = self.local(process);
        if matches!(call.kind, Kind::Close) {
            self.close();
            match local.worker.get().is_some() {
                true => local.calls.answer_when_ended(id, inbox),
                false => drop(inbox.put((id, Ok(Answer::Done)))),
            }
            return Ok(false);
        }
        if self.is_closed() {
            return Err(Failure::closed(Outcome::NotApplied));
        }
        let target = match &self.target {
            Scope::All(target) => target,
            Scope::One(target) => target.get(process).ok_or_else(inherited_cluster)?,
        };
        let core = self.engine.core(process);
        core.ensure_started()?;
        if local.worker.get().is_none() {
            // First, or the runtime could be stopped as unused before the worker is on it.
            core.register(&local.calls);
            let runtime = core.runtime()?;
            local.worker.get_or_init(|| {
                runtime.spawn(Worker::new(target.clone(), local.calls.clone()).run());
            });
        }
        local.calls.add(id, call, inbox)
    }

    /// Stops a call and frees its place at once. The outcome of a write is then unknown. Returns
    /// false if the call is not pending: its answer is in the mailbox, or was taken.
    ///
    /// Also after its answer, this gives up the call's lock or transaction. The lock is released in
    /// the background.
    pub fn cancel(&self, id: u64) -> bool {
        self.local(Process::current()).calls.cancel(id)
    }

    /// Notes that the program has got the task that this call has answered. Until then, giving the
    /// task up costs it no attempt.
    pub fn accept(&self, id: u64) {
        self.local(Process::current()).calls.accept(id);
    }

    /// Returns whether the lock that this call acquired is still held. A child process holds none
    /// of its parent's locks.
    pub fn is_held(&self, id: u64) -> bool {
        self.local(Process::current()).calls.kept_lock(id).is_some_and(|kept| kept.is_held())
    }

    /// Returns the number of calls that have neither ended nor been cancelled.
    pub fn pending(&self) -> usize {
        self.local(Process::current()).calls.len()
    }

    /// Closes the client without blocking. Pending and later calls fail with `Closed`. The outcome
    /// of a write that has started is unknown. Locks are released in the background.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.local(Process::current()).calls.close(Failure::closed);
    }

    /// Returns whether the handle has been closed.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    fn local(&self, process: Process) -> &Local {
        self.local.get_or_init(process, Local::default)
    }
}

/// A garbage collector may free a client while the program still awaits its calls, or works under
/// its lock.
impl Drop for Local {
    fn drop(&mut self) {
        self.calls.close_when_empty();
    }
}

pub(crate) fn inherited_cluster() -> Failure {
    Failure::invalid(
        "the in-memory cluster belongs to the parent process: create one after the fork",
    )
}
