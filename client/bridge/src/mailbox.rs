//! Collects answers for one owner, and wakes it once for all that arrive together.

use std::sync::{Arc, Mutex};

use crate::answer::Reply;
use crate::process::{Owned, Process, lock};

/// The answers that await one thread or event loop. It may serve any number of handles.
///
/// Invariant: a wake-up follows each answer that finds the mailbox empty. So the owner must consume
/// the wake-up first and call [`Mailbox::take`] second. It may then find nothing.
pub struct Mailbox(Owned<Arc<Inbox>>);

/// The part of a mailbox that pending calls refer to.
pub(crate) struct Inbox {
    replies: Mutex<Vec<Reply>>,
    wake: Box<dyn Fn() + Send + Sync>,
}

/// A wake-up that is due. Dropping it wakes the owner, so none is lost with a task.
#[must_use = "drop it once no lock is held"]
pub(crate) struct WakeUp(Arc<Inbox>);

impl Mailbox {
    /// Creates a mailbox. `wake` must not block. It runs on the engine's thread, or on one that
    /// closes a handle or shuts the engine down.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Mailbox {
        let inbox = Inbox { replies: Mutex::default(), wake: Box::new(wake) };
        Mailbox(Owned::new(Process::current(), Arc::new(inbox)))
    }

    /// Removes and returns all answers, oldest first. An inherited mailbox has none.
    pub fn take(&self) -> Vec<Reply> {
        let inbox = self.inbox(Process::current());
        inbox.map(|inbox| std::mem::take(&mut *lock(&inbox.replies))).unwrap_or_default()
    }

    /// Returns whether the mailbox was created before a fork, in the parent. It would wake the
    /// parent, so handles refuse it. Dropping it leaks `wake`.
    pub fn is_inherited(&self) -> bool {
        self.inbox(Process::current()).is_none()
    }

    pub(crate) fn inbox(&self, process: Process) -> Option<&Arc<Inbox>> {
        self.0.get(process)
    }
}

impl Inbox {
    /// Adds an answer. Returns a wake-up if the mailbox was empty.
    pub(crate) fn put(self: Arc<Self>, reply: Reply) -> Option<WakeUp> {
        let mut replies = lock(&self.replies);
        replies.push(reply);
        let was_empty = replies.len() == 1;
        drop(replies);
        was_empty.then(|| WakeUp(self))
    }
}

impl WakeUp {
    /// Wakes the owner after the tasks that are ready now, whose answers then share the wake-up.
    /// Must be called on the engine's thread.
    pub(crate) fn after_ready_tasks(self) {
        tokio::spawn(async move { drop(self) });
    }
}

impl Drop for WakeUp {
    fn drop(&mut self) {
        (self.0.wake)();
    }
}
