//! Provides executors, a clock and polling for tests, most of which run on tokio's paused clock.
//! The test pauses it, with `#[tokio::test(start_paused = true)]`.
//!
//! That clock advances only while all tasks wait, so a loop that polls must sleep.

#![allow(clippy::disallowed_methods, reason = "this implements the env")]

use std::cell::RefCell;
use std::fmt::Display;
use std::panic::{Location, resume_unwind};
use std::sync::{Arc, LazyLock, mpsc};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::exec::{Exec, Job, NextStep, NumberedRead, Task, Wake, WorkerStep};
use crate::failpoint::{FailAction, Failpoint};

/// Longest single sleep within a sync, so that a jump of the clock does not complete a long one.
const SYNC_STEP: Duration = Duration::from_millis(10);

/// Returns the milliseconds since 1970 by a wall clock that advances with the runtime's clock,
/// whether or not that is paused.
pub fn now_ms() -> u64 {
    static START: LazyLock<(Instant, Duration)> = LazyLock::new(|| {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
        (std::time::Instant::now().into(), since_1970)
    });
    let ((start, since_1970), now) = (*START, Instant::now());
    // A clock that was paused before the first call is behind `start`.
    let time = since_1970 + now.duration_since(start) - start.duration_since(now);
    time.as_millis() as u64
}

/// Polls every 10 ms until the condition holds. Panics after 30 s.
#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
    until_within(what, Duration::from_secs(30), Duration::from_millis(10), holds)
}

/// Polls until the condition holds. Panics after `limit`, with `what` and the caller's line.
#[track_caller]
pub fn until_within(
    what: &str,
    limit: Duration,
    pause: Duration,
    mut holds: impl FnMut() -> bool,
) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let deadline = Instant::now() + limit;
        while !holds() {
            assert!(Instant::now() < deadline, "timed out after {limit:?} at {caller}: {what}");
            sleep(pause).await;
        }
    }
}

/// Repeats `attempt` until it succeeds. Panics after `limit`, with the last error.
pub async fn eventually<T, E: Display>(
    limit: Duration,
    pause: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(why) => assert!(Instant::now() < deadline, "timed out after {limit:?}: {why}"),
        }
        sleep(pause).await;
    }
}

/// An executor that runs all work as tasks of the current runtime. By default, work takes no
/// virtual time.
#[derive(Clone, Default)]
pub struct VirtualExec {
    /// Time between two steps of a worker that follow each other immediately. The log's writer asks
    /// for such a step between a write and its sync. Clones share it.
    pub sync_time: Arc<Mutex<Duration>>,
    /// Time before a background job runs.
    pub background_time: Duration,
    /// Whether jobs and workers may call [`block_for`]. Each job and step then costs a thread.
    pub may_block: bool,
    /// Whether the node acts as if its CPUs were saturated.
    pub is_overloaded: bool,
    /// The count of each [`Exec::read_in_parallel`] so far. Clones share it.
    pub parallel_reads: Arc<Mutex<Vec<usize>>>,
}

impl VirtualExec {
    /// Creates an executor whose syncs and background jobs take a little time. A test then meets
    /// unsynced writes and unfinished jobs, and timers fire during a series of writes.
    pub fn with_fast_disk() -> VirtualExec {
        VirtualExec {
            sync_time: Arc::new(Mutex::new(Duration::from_millis(1))),
            background_time: Duration::from_millis(5),
            ..VirtualExec::default()
        }
    }
}

impl Exec for VirtualExec {
    fn worker(&self, _name: &str, mut step: WorkerStep) -> Wake {
        // Capacity 1: if the channel is full, the pending step covers this wakeup too.
        let (sender, mut woken) = tokio::sync::mpsc::channel::<()>(1);
        let (sync_time, may_block) = (self.sync_time.clone(), self.may_block);
        tokio::spawn(async move {
            let mut next = NextStep::AfterWake;
            loop {
                match next {
                    NextStep::Immediately => wait_for_sync(&sync_time).await,
                    NextStep::AfterWake if woken.recv().await.is_some() => {}
                    NextStep::AfterWake | NextStep::Never => return,
                }
                (next, step) = run(may_block, move || (step(), step)).await;
            }
        });
        Wake::new(move || {
            let _ = sender.try_send(());
        })
    }

    fn blocking(&self, job: Job) {
        tokio::spawn(run(self.may_block, job));
    }

    fn background(&self, job: Job) {
        let (time, may_block) = (self.background_time, self.may_block);
        tokio::spawn(async move {
            if !time.is_zero() {
                sleep(time).await;
            }
            run(may_block, job).await;
        });
    }

    fn read_in_parallel(&self, count: usize, read: NumberedRead) {
        self.parallel_reads.lock().push(count);
        (0..count).for_each(read);
    }

    fn spawn(&self, _name: &'static str, task: Task) {
        tokio::spawn(task);
    }

    fn simulates_overload(&self) -> bool {
        self.is_overloaded
    }
}

async fn wait_for_sync(sync_time: &Mutex<Duration>) {
    let mut left = *sync_time.lock();
    while !left.is_zero() {
        sleep(left.min(SYNC_STEP)).await;
        left = left.saturating_sub(SYNC_STEP);
    }
}

/// The duration of a [`block_for`], and the channel whose closing ends it.
type Block = (Duration, mpsc::Sender<()>);

thread_local! {
    static BLOCKS: RefCell<Option<mpsc::Sender<Block>>> = const { RefCell::new(None) };
}

/// Blocks the calling job or worker for some virtual time, while other work goes on. Panics unless
/// the caller runs on a [`VirtualExec`] with `may_block`.
pub fn block_for(time: Duration) {
    let blocks = BLOCKS.with_borrow(Clone::clone).expect("the caller's executor lets it block");
    let (end, ended) = mpsc::channel();
    blocks.send((time, end)).expect("the runtime still runs");
    let _ = ended.recv();
}

/// Runs `work`. If it may block, it gets a thread, for which the runtime waits except during a
/// [`block_for`]. So one thread runs at a time, and the work itself takes no virtual time.
async fn run<T: Send + 'static>(may_block: bool, work: impl FnOnce() -> T + Send + 'static) -> T {
    if !may_block {
        return work();
    }
    let ((sender, blocks), runtime) = (mpsc::channel(), Handle::current());
    let thread = thread::spawn(move || {
        let _entered = runtime.enter();
        // The thread's exit closes the channel, even after a panic.
        BLOCKS.set(Some(sender));
        work()
    });
    loop {
        let Ok((time, _end)) = blocks.recv() else {
            return thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        };
        sleep(time).await;
    }
}

type Hook = Arc<dyn Fn(Failpoint) -> FailAction + Send + Sync>;

/// Another executor, with a hook that chooses the action at each failpoint.
pub struct HookedExec {
    below: Box<dyn Exec>,
    hook: Mutex<Hook>,
}

impl HookedExec {
    /// Wraps `below`, with a hook that goes on at every failpoint.
    pub fn new(below: impl Exec) -> HookedExec {
        HookedExec { below: Box::new(below), hook: Mutex::new(Arc::new(|_| FailAction::GoOn)) }
    }

    /// Replaces the hook.
    pub fn set_hook(&self, hook: impl Fn(Failpoint) -> FailAction + Send + Sync + 'static) {
        *self.hook.lock() = Arc::new(hook);
    }
}

impl Exec for HookedExec {
    fn worker(&self, name: &str, step: WorkerStep) -> Wake {
        self.below.worker(name, step)
    }

    fn blocking(&self, job: Job) {
        self.below.blocking(job);
    }

    fn background(&self, job: Job) {
        self.below.background(job);
    }

    fn disk_read(&self, job: Job) {
        self.below.disk_read(job);
    }

    fn read_in_parallel(&self, count: usize, read: NumberedRead) {
        self.below.read_in_parallel(count, read);
    }

    fn spawn(&self, name: &'static str, task: Task) {
        self.below.spawn(name, task);
    }

    fn simulates_overload(&self) -> bool {
        self.below.simulates_overload()
    }

    fn failpoint_action(&self, point: Failpoint, _of: u64) -> FailAction {
        // Outside the lock: a hook may block.
        let hook = self.hook.lock().clone();
        hook(point)
    }
}
