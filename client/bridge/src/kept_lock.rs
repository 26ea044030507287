//! Holds a named lock between calls, until its holder gives it up.

use std::sync::atomic::{AtomicBool, Ordering};

use coracle_client::{Error, ErrorKind, Lock};
use tokio::sync::Notify;

/// An acquired lock, shared by the handle and the task that will release it.
pub(crate) struct KeptLock {
    pub(crate) lock: Lock,
    given_up: Notify,
    /// Whether the cluster has answered a release.
    is_released: AtomicBool,
}

impl KeptLock {
    pub(crate) fn new(lock: Lock) -> KeptLock {
        KeptLock { lock, given_up: Notify::new(), is_released: AtomicBool::new(false) }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.lock.is_held()
    }

    /// Has the lock released in the background. Any thread may call this.
    pub(crate) fn give_up(&self) {
        self.given_up.notify_one();
    }

    /// Waits for [`KeptLock::give_up`].
    pub(crate) async fn given_up(&self) {
        self.given_up.notified().await;
    }

    /// Returns whether the lock was held until this call. The loss of a lock matters more than a
    /// failure to delete its key, which expires anyway.
    pub(crate) async fn release(&self) -> Result<bool, Error> {
        if self.is_released.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let released = match self.lock.release().await {
            Err(error) if error.kind() == ErrorKind::ConditionFailed => Ok(false),
            other => other,
        };
        self.is_released.fetch_or(released.is_ok(), Ordering::Relaxed);
        released
    }
}
