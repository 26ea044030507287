//! Holds the process's engine, and stops its thread around a fork.

use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};

use coracle_bridge::Engine;
use pyo3::prelude::*;

/// The engine of all clients. Nothing stops it at exit, so `atexit` callbacks can make calls.
pub(crate) static ENGINE: LazyLock<Engine> = LazyLock::new(Engine::new);

/// The process and thread of each fork in progress. Locked only under the GIL.
static FORKS: Mutex<Vec<(u32, ThreadId)>> = Mutex::new(Vec::new());

/// Joins the engine's thread before a fork.
#[pyfunction]
pub(crate) fn pause() {
    forks().push((std::process::id(), thread::current().id()));
    ENGINE.pause();
}

/// Continues the engine in the parent.
#[pyfunction]
pub(crate) fn resume() {
    let mut forks = forks();
    let this = (std::process::id(), thread::current().id());
    if let Some(index) = forks.iter().position(|fork| *fork == this) {
        forks.swap_remove(index);
        // If the thread cannot start, the next call tries again and reports it.
        drop(ENGINE.resume());
    }
}

/// Leaks in a child what it has inherited. Has no effect the second time.
#[pyfunction]
pub(crate) fn abandon() {
    if !std::mem::take(&mut *forks()).is_empty() {
        ENGINE.abandon();
    }
}

/// Returns whether the calling thread has paused the engine for a fork.
#[pyfunction]
pub(crate) fn is_forking() -> bool {
    notice_fork();
    let forks = forks();
    !forks.is_empty() && forks.contains(&(std::process::id(), thread::current().id()))
}

/// Runs [`abandon`] early if another module's hook uses this one in the child. Running later, it
/// would also leak what that hook has created.
pub(crate) fn notice_fork() {
    let is_child = forks().first().is_some_and(|(process, _)| *process != std::process::id());
    if is_child {
        abandon();
    }
}

fn forks() -> MutexGuard<'static, Vec<(u32, ThreadId)>> {
    FORKS.lock().unwrap_or_else(PoisonError::into_inner)
}
