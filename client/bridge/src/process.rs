//! Keeps a child process away from the state that it inherits in a fork.
//!
//! A thread that the child lacks may hold a lock of that state. Its descriptors are shared with the
//! parent: dropping a socket would remove it from the parent's epoll instance. So the child neither
//! uses nor drops it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// Number of forks that hooks have reported in this process and its ancestors.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Identity of a process. The id detects a fork that ran no hooks. The count detects a child with
/// an ancestor's id, which was reused or belongs to another namespace.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Process {
    id: u32,
    forks: u32,
}

impl Process {
    /// Returns the calling process. Costs a system call.
    pub(crate) fn current() -> Process {
        Process { id: std::process::id(), forks: FORKS.load(Ordering::Relaxed) }
    }

    /// Makes all existing state count as inherited.
    pub(crate) fn record_fork() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }
}

/// A value that only the process that created it can reach or drop.
pub(crate) struct Owned<T> {
    owner: Process,
    /// `None` only while it is dropped.
    value: Option<T>,
}

impl<T> Owned<T> {
    pub(crate) fn new(owner: Process, value: T) -> Owned<T> {
        Owned { owner, value: Some(value) }
    }

    /// Returns the value, unless `process` has inherited it.
    pub(crate) fn get(&self, process: Process) -> Option<&T> {
        self.value.as_ref().filter(|_| self.owner == process)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.owner != Process::current() {
            std::mem::forget(self.value.take());
        }
    }
}

/// One value for each process that uses it: a list from the oldest ancestor to this process. It
/// only grows, so reading it takes no lock.
pub(crate) struct PerProcess<T>(OnceLock<Box<(Owned<T>, PerProcess<T>)>>);

impl<T> PerProcess<T> {
    /// Returns the value of `process`, which it creates at the first use.
    pub(crate) fn get_or_init(&self, process: Process, create: impl Fn() -> T) -> &T {
        let (value, rest) = &**self
            .0
            .get_or_init(|| Box::new((Owned::new(process, create()), PerProcess::default())));
        value.get(process).unwrap_or_else(|| rest.get_or_init(process, create))
    }
}

impl<T> Default for PerProcess<T> {
    fn default() -> PerProcess<T> {
        PerProcess(OnceLock::new())
    }
}

/// Locks a mutex, also after a panic. The crate avoids `parking_lot`, whose mutexes share a table
/// of locks that a fork could copy while one is held.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
