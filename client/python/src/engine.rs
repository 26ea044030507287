//! Holds the process's engine, and stops its thread around a fork.

use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use coracle_bridge::Engine;
use pyo3::prelude::*;

/// The engine of all clients. Nothing stops it at exit, so `atexit` callbacks can make calls.
pub(crate) static ENGINE: LazyLock<Engine> = LazyLock::new(Engine::new);

/// The forks in progress, oldest first. Locked only under the GIL.
static FORKS: Mutex<Vec<Fork>> = Mutex::new(Vec::new());

/// Age from which a fork probably waits for a call. The hooks of most take far less.
const STUCK_AFTER: Duration = Duration::from_millis(100);

/// Time for which [`run_briefly`] holds the GIL: the interpreter's own switch interval.
const BRIEF_RUN: Duration = Duration::from_millis(5);

/// A fork for which the engine is paused.
struct Fork {
    process: u32,
    thread: ThreadId,
    paused_at: Instant,
}

/// Releases all named locks at the program's end, and waits up to 1 s for that.
#[pyfunction]
pub(crate) fn release_locks() {
    ENGINE.release_locks();
}

/// Ends the thread and closes its descriptors if no client is open. Returns whether it did.
#[pyfunction]
pub(crate) fn stop_if_unused() -> bool {
    ENGINE.stop_if_unused()
}

/// Joins the engine's thread before a fork.
#[pyfunction]
pub(crate) fn pause() {
    ENGINE.pause();
    let (process, thread) = (std::process::id(), thread::current().id());
    forks().push(Fork { process, thread, paused_at: Instant::now() });
}

/// Continues the engine in the parent.
#[pyfunction]
pub(crate) fn resume() {
    let mut forks = forks();
    let this = (std::process::id(), thread::current().id());
    if let Some(index) = forks.iter().position(|fork| (fork.process, fork.thread) == this) {
        forks.remove(index);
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

/// Lets calls advance if a fork is stuck, and returns whether one is. Another module's hook may
/// make a call, or need a lock that a caller holds. Holding the GIL postpones the fork itself.
#[pyfunction]
pub(crate) fn run_briefly() -> bool {
    notice_fork();
    let forks = forks();
    let is_stuck = forks.first().is_some_and(|fork| fork.paused_at.elapsed() >= STUCK_AFTER);
    if is_stuck {
        forks.iter().for_each(|_| drop(ENGINE.resume()));
        thread::sleep(BRIEF_RUN);
        forks.iter().for_each(|_| ENGINE.pause());
    }
    is_stuck
}

/// Runs [`abandon`] early if another module's hook uses this one in the child. Running later, it
/// would also leak what that hook has created.
pub(crate) fn notice_fork() {
    let is_child = forks().first().is_some_and(|fork| fork.process != std::process::id());
    if is_child {
        abandon();
    }
}

fn forks() -> MutexGuard<'static, Vec<Fork>> {
    FORKS.lock().unwrap_or_else(PoisonError::into_inner)
}
