//! Runs the thread and the runtime that all clients of an engine share, and stops that thread
//! around a fork.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_client::{ErrorKind, Outcome};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use crate::failure::Failure;
use crate::log;
use crate::pending::{PendingCalls, RELEASE_WAIT_MAX};
use crate::process::{PerProcess, Process, lock};

/// Maximum wait for name lookups and file reads before a fork or at shutdown. One that takes longer
/// probably hangs, and is left running.
const BLOCKING_WAIT_MAX: Duration = Duration::from_secs(1);

/// Interval at which the end of a program looks whether its locks are released.
const RELEASE_POLL: Duration = Duration::from_millis(1);

/// One thread with its runtime, both started by the first call. Clones share them; dropping the
/// last clone and the last handle shuts them down.
///
/// In a child process the engine and its handles start again by themselves, with new connections
/// and client ids. Calls that were pending at the fork are answered only in the parent.
#[derive(Clone, Default)]
pub struct Engine(Arc<PerProcess<Core>>);

/// The engine's state in one process.
#[derive(Default)]
pub(crate) struct Core {
    state: Mutex<State>,
    /// Whether `state.thread` is set, for calls to read without the lock.
    is_running: AtomicBool,
    blocking: Arc<BlockingThreads>,
    /// The clients that have made a call, and so may hold locks.
    clients: Mutex<Vec<Weak<PendingCalls>>>,
}

#[derive(Default)]
struct State {
    runtime: Option<Arc<Runtime>>,
    /// The thread, which ends when the sender is dropped.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    /// Forks in progress. No thread runs while there is one.
    pauses: usize,
    is_shut_down: bool,
    /// Whether an in-memory cluster may have tasks on the runtime.
    has_cluster: bool,
}

/// The number of the runtime's threads for name lookups and file reads.
#[derive(Default)]
struct BlockingThreads {
    count: Mutex<usize>,
    ended: Condvar,
}

impl Engine {
    /// Creates an engine. Starts no thread.
    pub fn new() -> Engine {
        Engine::default()
    }

    /// Prepares for a fork: joins the thread, then waits up to 1 s for name lookups and file reads,
    /// which hold locks of the C library. Connections and calls stay, and new calls wait.
    pub fn pause(&self) {
        let core = self.core(Process::current());
        let mut state = lock(&core.state);
        state.pauses += 1;
        core.join(&mut state);
        drop(state);
        let count = lock(&core.blocking.count);
        drop(core.blocking.ended.wait_timeout_while(count, BLOCKING_WAIT_MAX, |count| *count > 0));
    }

    /// Ends one [`Engine::pause`] in the parent. After the last, a new thread continues the
    /// runtime. If it cannot be started, the next call tries again.
    pub fn resume(&self) -> Result<(), Failure> {
        let core = self.core(Process::current());
        let mut state = lock(&core.state);
        state.pauses = state.pauses.saturating_sub(1);
        match state.runtime {
            Some(_) => core.start(&mut state).map(drop),
            None => Ok(()),
        }
    }

    /// Leaks what a child has inherited, from all engines. Call it there, right after the fork.
    /// A new process id has the same effect, but ids can repeat.
    pub fn abandon(&self) {
        Process::record_fork();
    }

    /// Releases the locks of all handles at the program's end, and waits up to 1 s for that. Calls
    /// that wait for a lock fail with `Closed`. The handles stay usable.
    pub fn release_locks(&self) {
        self.core(Process::current()).release_locks();
    }

    /// Releases all locks, closes all handles, joins the thread, and waits up to 1 s for name
    /// lookups and file reads. Pending and later calls fail with `Closed`.
    pub fn shutdown(&self) {
        self.core(Process::current()).shutdown();
    }

    /// Ends the thread and closes the runtime's descriptors, unless a client is open. The next call
    /// starts both again. Returns whether it did.
    pub fn stop_if_unused(&self) -> bool {
        self.core(Process::current()).stop_if_unused()
    }

    pub(crate) fn core(&self, process: Process) -> &Core {
        self.0.get_or_init(process, Core::default)
    }
}

impl Core {
    /// Starts the thread, unless it runs or is paused.
    pub(crate) fn ensure_started(&self) -> Result<(), Failure> {
        match self.is_running.load(Ordering::Relaxed) {
            true => Ok(()),
            false => self.runtime().map(drop),
        }
    }

    /// Returns the runtime, after [`Core::ensure_started`].
    pub(crate) fn runtime(&self) -> Result<tokio::runtime::Handle, Failure> {
        self.start(&mut lock(&self.state))
    }

    /// Keeps the runtime for an in-memory cluster, also without clients.
    pub(crate) fn keep_for_cluster(&self) {
        lock(&self.state).has_cluster = true;
    }

    /// Records a client, so that the runtime stays for it, and its locks are released at the end.
    pub(crate) fn register(&self, calls: &Arc<PendingCalls>) {
        let mut clients = lock(&self.clients);
        clients.retain(|client| client.strong_count() > 0);
        clients.push(Arc::downgrade(calls));
    }

    fn release_locks(&self) {
        let clients: Vec<_> = lock(&self.clients).iter().filter_map(Weak::upgrade).collect();
        clients.iter().for_each(|client| client.give_up_locks());
        let started = Instant::now();
        while clients.iter().any(|client| client.keepers.receiver_count() > 0)
            && started.elapsed() < RELEASE_WAIT_MAX
        {
            std::thread::sleep(RELEASE_POLL);
        }
    }

    fn start(&self, state: &mut State) -> Result<tokio::runtime::Handle, Failure> {
        if state.is_shut_down {
            return Err(Failure::closed(Outcome::NotApplied));
        }
        let runtime = match &state.runtime {
            Some(runtime) => runtime.clone(),
            None => state.runtime.insert(self.build_runtime().map_err(cannot_start)?).clone(),
        };
        let handle = runtime.handle().clone();
        if state.thread.is_none() && state.pauses == 0 {
            let (stop, stopped) = oneshot::channel();
            let thread = std::thread::Builder::new().name("coracle".to_owned());
            let thread = thread.spawn(move || drop(runtime.block_on(stopped)));
            state.thread = Some((stop, thread.map_err(cannot_start)?));
            self.is_running.store(true, Ordering::Relaxed);
        }
        Ok(handle)
    }

    fn build_runtime(&self) -> io::Result<Arc<Runtime>> {
        log::install();
        let (starting, ending) = (self.blocking.clone(), self.blocking.clone());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            // An idle thread would delay `pause`, and Python warns of a fork while one exists.
            .thread_keep_alive(Duration::ZERO)
            // Unlike `on_thread_start`, this runs before the thread exists, so `pause` misses none.
            .thread_name_fn(move || {
                *lock(&starting.count) += 1;
                "coracle-io".to_owned()
            })
            .on_thread_stop(move || {
                *lock(&ending.count) -= 1;
                ending.ended.notify_all();
            })
            .build()?;
        Ok(Arc::new(runtime))
    }

    fn join(&self, state: &mut State) {
        self.is_running.store(false, Ordering::Relaxed);
        if let Some((stop, thread)) = state.thread.take() {
            drop(stop);
            // The runtime catches the panics of its tasks, and the thread runs nothing else.
            drop(thread.join());
        }
    }

    fn stop_if_unused(&self) -> bool {
        let mut state = lock(&self.state);
        let clients: Vec<_> = lock(&self.clients).iter().filter_map(Weak::upgrade).collect();
        if state.has_cluster || !clients.iter().all(|client| client.has_ended()) {
            return false;
        }
        self.join(&mut state);
        if let Some(runtime) = state.runtime.take().and_then(Arc::into_inner) {
            runtime.shutdown_background();
        }
        true
    }

    fn shutdown(&self) {
        self.release_locks();
        let mut state = lock(&self.state);
        state.is_shut_down = true;
        self.join(&mut state);
        let runtime = state.runtime.take().and_then(Arc::into_inner);
        drop(state);
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(BLOCKING_WAIT_MAX);
        }
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        self.shutdown();
    }
}

fn cannot_start(error: io::Error) -> Failure {
    let message = format!(
        "cannot start the client's thread: {error}; check the limits on threads and open files"
    );
    Failure::new(ErrorKind::Unavailable, Outcome::NotApplied, message)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn the_runtime_ends_only_after_the_last_client_and_starts_again() {
        let (engine, client) = (Engine::new(), Arc::new(PendingCalls::default()));
        let core = engine.core(Process::current());
        core.register(&client);
        core.ensure_started().unwrap();
        assert!(!engine.stop_if_unused());
        client.end();
        assert!(engine.stop_if_unused() && lock(&core.state).runtime.is_none());

        let (ran, has_run) = mpsc::channel();
        core.runtime().unwrap().spawn(async move { ran.send(()) });
        has_run.recv_timeout(Duration::from_secs(60)).unwrap();
        core.keep_for_cluster();
        assert!(!engine.stop_if_unused());
    }

    #[test]
    fn pause_waits_for_blocking_work_but_not_forever() {
        let engine = Engine::new();
        let core = engine.core(Process::current());
        let (release, released) = mpsc::channel::<()>();
        core.runtime().unwrap().spawn_blocking(move || released.recv());
        let started = Instant::now();
        engine.pause();
        assert!((BLOCKING_WAIT_MAX..BLOCKING_WAIT_MAX * 3).contains(&started.elapsed()));
        drop(release);
        engine.pause();
        assert_eq!(*lock(&core.blocking.count), 0, "an idle thread ends at once");
    }
}
