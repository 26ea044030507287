//! Checks the log's crash consistency by running random histories on a faulty disk against a model.
//! Used by this crate's tests and the fault harness. Bit flips have separate tests.
//!
//! The property: after any crash, the log equals the model after some prefix of the submitted
//! operations, across all replicas, that includes all acknowledged ones. There are no gaps, partial
//! operations or altered bytes, and the log never ends before a batch that it reported as durable.

mod model;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use coracle_storage_env::exec::{Exec, Job, NextStep, Task, Wake, WorkerStep};
use coracle_storage_env::fs::Fs;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss, SeededRng};
use coracle_storage_env::mutant::Mutant;
use parking_lot::Mutex;

use super::{Done, Log, LogEntry, ReplicaId};
use crate::encryption::{DataKey, Entropy};
use crate::error::Error;
use crate::options::LogOptions;
use model::{Change, Model};

/// A manually driven [`Exec`]: [`StepExec::run`] steps the workers on the caller's thread.
#[derive(Default)]
pub struct StepExec {
    workers: Mutex<Vec<Worker>>,
    jobs: Mutex<Vec<Job>>,
}

struct Worker {
    woken: Arc<AtomicBool>,
    step: Arc<Mutex<WorkerStep>>,
}

impl StepExec {
    /// Creates an executor without workers.
    pub fn new() -> Arc<StepExec> {
        Arc::new(StepExec::default())
    }

    /// Runs every worker that was woken and every job, until none is left.
    pub fn run(&self) {
        while self.run_once() {}
    }

    /// Removes the jobs that wait to be run, and returns them.
    pub fn take_jobs(&self) -> Vec<Job> {
        std::mem::take(&mut *self.jobs.lock())
    }

    /// Runs the queued jobs and one step of each woken worker. Returns false if there were none.
    pub fn run_once(&self) -> bool {
        let jobs = self.take_jobs();
        let ran = !jobs.is_empty();
        jobs.into_iter().for_each(|job| job());
        let due: Vec<(Arc<Mutex<WorkerStep>>, Arc<AtomicBool>)> = {
            let mut workers = self.workers.lock();
            // A count of 1 means that every wake handle was dropped.
            workers.retain(|worker| {
                Arc::strong_count(&worker.woken) > 1 || worker.woken.load(Ordering::SeqCst)
            });
            let woken = workers.iter().filter(|worker| worker.woken.swap(false, Ordering::SeqCst));
            woken.map(|worker| (worker.step.clone(), worker.woken.clone())).collect()
        };
        for (step, woken) in &due {
            let next = (step.lock())();
            match next {
                NextStep::Immediately => woken.store(true, Ordering::SeqCst),
                NextStep::AfterWake => {}
                NextStep::Never => {
                    self.workers.lock().retain(|worker| !Arc::ptr_eq(&worker.step, step));
                }
            }
        }
        ran || !due.is_empty()
    }
}

impl Exec for StepExec {
    fn worker(&self, _name: &str, step: WorkerStep) -> Wake {
        let woken = Arc::new(AtomicBool::new(false));
        let worker = Worker { woken: woken.clone(), step: Arc::new(Mutex::new(step)) };
        self.workers.lock().push(worker);
        Wake::new(move || woken.store(true, Ordering::SeqCst))
    }

    fn blocking(&self, job: Job) {
        self.jobs.lock().push(job);
    }

    fn spawn(&self, _name: &'static str, _task: Task) {
        unreachable!("storage spawns no tasks");
    }
}

/// Coverage counters of a history.
#[derive(Copy, Clone, Default, Debug)]
pub struct HistoryReport {
    /// Operations submitted.
    pub submitted: u64,
    /// Operations acknowledged.
    pub acknowledged: u64,
    /// Machine crashes and process kills.
    pub crashes: u64,
    /// Crashes while the log was being opened.
    pub crashes_in_open: u64,
    /// Segments freed.
    pub freed: u64,
    /// Unacknowledged operations that survived a crash.
    pub kept_unacknowledged: u64,
    /// Bytes truncated from torn tails.
    pub torn_bytes: u64,
    /// Times the log found no space for another segment.
    pub full: u64,
    /// Times the log also filled its last segment and blocked.
    pub waited: u64,
    /// Starts on a disk that was still full.
    pub opened_full: u64,
}

/// Runs the history of a seed; an odd one is encrypted. The error names the violation and the seed.
pub fn run_history(seed: u64, mutant: Option<Mutant>) -> Result<HistoryReport, String> {
    let outcome = catch_unwind(AssertUnwindSafe(|| CrashHistory::new(seed, mutant).run()));
    let outcome = outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    });
    outcome.map_err(|why| format!("seed {seed}: {why}"))
}

const DIR: &str = "log";
/// Capacity of a disk that is not full.
const DISK_BYTES: u64 = 1 << 40;

struct CrashHistory {
    rng: SeededRng,
    fs: FaultyFs,
    options: LogOptions,
    fatal_calls: Arc<AtomicUsize>,
    /// State known to be durable.
    base: Model,
    /// Operations submitted since `base`, in order.
    submitted: Vec<Change>,
    /// Committed positions since, each with the number of operations submitted before it.
    hints: Vec<(usize, ReplicaId, Bytes)>,
    /// `base` plus all submitted operations: the state that readers must see.
    current: Model,
    /// How many of `submitted` were acknowledged, and whether one was out of order.
    acknowledged: Arc<AtomicUsize>,
    out_of_order: Arc<AtomicBool>,
    next_replica: u64,
    /// Newest batch reported as durable, across restarts.
    durable_batch: u64,
    /// Whether the log was full at the previous step.
    was_full: bool,
    was_blocked: bool,
    report: HistoryReport,
}

impl CrashHistory {
    fn new(seed: u64, mutant: Option<Mutant>) -> CrashHistory {
        let mut rng = SeededRng::new(seed);
        let fatal_calls = Arc::new(AtomicUsize::new(0));
        let counter = fatal_calls.clone();
        let options = LogOptions {
            segment_bytes: [16 << 10, 32 << 10, 64 << 10][rng.below(3) as usize],
            log_bytes_target: [48 << 10, 128 << 10][rng.below(2) as usize],
            cache_bytes: [0, 2 << 10, 1 << 20][rng.below(3) as usize],
            batch_bytes: [8 << 10, 64 << 10][rng.below(2) as usize],
            salt: rng.next_u64(),
            key: (seed % 2 == 1)
                .then(|| DataKey::new([1; 32], Entropy::predictable_for_tests(seed))),
            on_fatal: Arc::new(move |_| {
                counter.fetch_add(1, Ordering::SeqCst);
            }),
            mutant,
            ..LogOptions::test_min()
        };
        let fs = FaultyFs::new(rng.next_u64());
        CrashHistory {
            rng,
            fs,
            options,
            fatal_calls,
            base: Model::default(),
            submitted: Vec::new(),
            hints: Vec::new(),
            current: Model::default(),
            acknowledged: Arc::new(AtomicUsize::new(0)),
            out_of_order: Arc::new(AtomicBool::new(false)),
            next_replica: 1,
            durable_batch: 0,
            was_full: false,
            was_blocked: false,
            report: HistoryReport::default(),
        }
    }

    fn run(mut self) -> Result<HistoryReport, String> {
        let runs = 2 + self.rng.below(5);
        for _ in 0..runs {
            if !self.rng.one_in(4) {
                let ops = 1 + self.rng.below(80);
                self.fs.crash_at(self.fs.ops() + ops);
            }
            if self.fs.capacity() != DISK_BYTES && !self.has_log() {
                // Only a new log needs free space to open.
                self.fs.set_capacity(DISK_BYTES);
            }
            let exec = StepExec::new();
            let log = match self.open(exec.clone()) {
                Ok(log) => log,
                Err(_) if self.fs.crashed() => {
                    self.report.crashes_in_open += 1;
                    self.crash();
                    continue;
                }
                Err(error) => return Err(format!("the log does not open: {error}")),
            };
            let steps = self.rng.below(120);
            for _ in 0..steps {
                self.step(&log, &exec)?;
                if self.fs.crashed() {
                    break;
                }
            }
            if !self.fs.crashed() && self.rng.one_in(3) {
                self.free_space(&log, &exec)?;
                self.close(&log, &exec)?;
            }
            drop(log);
            self.crash();
        }
        if !self.has_log() {
            self.fs.set_capacity(DISK_BYTES);
        }
        let exec = StepExec::new();
        let log = self.open(exec.clone()).map_err(|error| format!("the last open: {error}"))?;
        self.free_space(&log, &exec)?;
        self.close(&log, &exec)?;
        Ok(self.report)
    }

    fn has_log(&self) -> bool {
        let names = self.fs.read_dir(Path::new(DIR)).unwrap_or_default();
        // The newest segment may be torn, in which case recovery removes it.
        names.iter().filter(|name| name.ends_with(".log")).count() > 1
    }

    /// Fills the disk, now or soon, or fails writes to preallocated space.
    fn fill_disk(&mut self) {
        let free_bytes = self.rng.below(3 * self.options.segment_bytes);
        if self.rng.one_in(4) {
            self.fs.fail_writes_as_full(1 + self.rng.below(3));
        } else {
            self.fs.set_capacity(self.fs.used_bytes() + free_bytes);
        }
    }

    /// Frees disk space and checks that the queue drains.
    fn free_space(&mut self, log: &Log, exec: &StepExec) -> Result<(), String> {
        self.fs.set_capacity(DISK_BYTES);
        self.fs.fail_writes_as_full(0);
        log.probe(Box::new(|_| {}));
        exec.run();
        let stats = log.stats();
        if !self.fs.crashed() && (stats.full || stats.waits_for_space || stats.queue_bytes > 0) {
            return Err(format!("the log is still blocked although the disk has space: {stats:?}"));
        }
        Ok(())
    }

    fn open(&mut self, exec: Arc<StepExec>) -> Result<Log, String> {
        let fs = Arc::new(self.fs.clone());
        let opened = Log::open(fs, exec, Path::new(DIR), self.options.clone());
        let (log, recovery) = opened.map_err(|error| error.to_string())?;
        if recovery.last_batch < self.durable_batch {
            let (last, reported) = (recovery.last_batch, self.durable_batch);
            return Err(format!(
                "the log ends at batch {last}, but reported {reported} as durable"
            ));
        }
        self.durable_batch = log.durable_batch();
        self.report.opened_full += u64::from(log.stats().full);
        self.report.torn_bytes += recovery.torn_bytes;
        if !recovery.recovering.is_empty() {
            return Err(format!("wrongly reported as damage: {:?}", recovery.recovering));
        }
        let observed = Model::observe(&log, &recovery, &mut self.rng)?;
        self.match_prefix(observed)?;
        Ok(log)
    }

    /// Finds the prefix of the submitted operations that matches the recovered log.
    fn match_prefix(&mut self, observed: Model) -> Result<(), String> {
        let acknowledged = self.acknowledged.load(Ordering::SeqCst);
        let mut model = self.base.clone();
        for (at, change) in self.submitted.iter().enumerate().take(acknowledged) {
            model.apply(change, at);
        }
        let mut why = model.difference(&observed);
        let mut kept = why.is_none().then_some(acknowledged);
        for (at, change) in self.submitted.iter().enumerate().skip(acknowledged) {
            model.apply(change, at);
            let difference = model.difference(&observed);
            if difference.is_none() {
                // Some operations change nothing, so take the longest matching prefix.
                kept = Some(at + 1);
            }
            why = why.or(difference);
        }
        let Some(kept) = kept else {
            let (why, all) = (why.unwrap_or_default(), self.submitted.len());
            return Err(format!(
                "no prefix of {acknowledged} to {all} submitted operations matches: {why}"
            ));
        };
        observed.check_hints(&self.base, &self.hints, kept)?;
        self.report.kept_unacknowledged += (kept - acknowledged) as u64;
        self.base = observed.clone();
        self.current = observed;
        self.submitted.clear();
        self.hints.clear();
        self.acknowledged = Arc::default();
        Ok(())
    }

    fn step(&mut self, log: &Log, exec: &StepExec) -> Result<(), String> {
        match self.rng.below(20) {
            0..=1 => exec.run(),
            // Leaves a batch written but not synced for the next step.
            2..=3 => {
                exec.run_once();
            }
            4 => self.check_reads(log)?,
            5 if self.rng.one_in(3) => {
                let segment = log.roll(Box::new(|_| {}));
                log.free_before(segment, Box::new(|_| {}));
            }
            5 => {
                log.probe(Box::new(|_| {}));
            }
            6 => self.save_hint(log),
            7 => self.check_rejections(log)?,
            8 if self.rng.one_in(4) => self.fill_disk(),
            8 if self.rng.one_in(3) => self.free_space(log, exec)?,
            _ => {
                if let Some(change) =
                    self.current.random_change(&mut self.rng, &mut self.next_replica)
                {
                    self.submit(log, change);
                }
            }
        }
        if self.out_of_order.load(Ordering::SeqCst) {
            return Err("operations completed out of order".to_owned());
        }
        let fatal_calls = self.fatal_calls.load(Ordering::SeqCst);
        if fatal_calls > usize::from(self.fs.crashed()) {
            return Err(format!("on_fatal was called {fatal_calls} times"));
        }
        let reported = std::mem::replace(&mut self.durable_batch, log.durable_batch());
        if self.durable_batch < reported {
            return Err(format!(
                "the durable batch went back from {reported} to {}",
                self.durable_batch
            ));
        }
        let stats = log.stats();
        self.report.full += u64::from(stats.full && !self.was_full);
        self.report.waited += u64::from(stats.waits_for_space && !self.was_blocked);
        (self.was_full, self.was_blocked) = (stats.full, stats.waits_for_space);
        self.report.freed = self.report.freed.max(stats.oldest_segment.saturating_sub(1));
        Ok(())
    }

    fn submit(&mut self, log: &Log, change: Change) {
        let at = self.submitted.len();
        let (acknowledged, out_of_order) = (self.acknowledged.clone(), self.out_of_order.clone());
        let fs = self.fs.clone();
        let done: Done = Box::new(move |outcome| match outcome {
            Ok(()) => {
                let before = acknowledged.swap(at + 1, Ordering::SeqCst);
                if before != at {
                    out_of_order.store(true, Ordering::SeqCst);
                }
            }
            Err(error) => assert!(fs.crashed(), "unexpected error: {error}"),
        });
        self.report.submitted += 1;
        change.submit(log, done);
        self.current.apply(&change, at);
        self.submitted.push(change);
    }

    /// Saves a committed position, which has no callback.
    fn save_hint(&mut self, log: &Log) {
        if let Some(id) = self.current.random_replica(&mut self.rng) {
            let hint = Bytes::copy_from_slice(&self.rng.next_u64().to_le_bytes());
            log.save_committed(id, hint.clone());
            self.current.set_committed(id, hint.clone());
            self.hints.push((self.submitted.len(), id, hint));
        }
    }

    /// Checks that invalid calls are rejected immediately and change nothing.
    fn check_rejections(&mut self, log: &Log) -> Result<(), String> {
        let Some(id) = self.current.random_replica(&mut self.rng) else {
            return Ok(());
        };
        let rejected = Arc::new(AtomicUsize::new(0));
        let done = || -> Done {
            let rejected = rejected.clone();
            Box::new(move |outcome| {
                let expected = matches!(
                    outcome.as_ref().map_err(|error| &**error),
                    Err(Error::Invalid { .. } | Error::UnknownReplica(_) | Error::Stopped { .. })
                );
                rejected.fetch_add(usize::from(expected), Ordering::SeqCst);
            })
        };
        let next = self.current.next_index(id).unwrap_or(7);
        let entry = |index| LogEntry { index, id: [0; 16], payload: Bytes::new() };
        log.append(id, vec![entry(next), entry(next + 2)], done());
        log.create(id, done());
        log.save_vote(ReplicaId(u64::MAX), Bytes::new(), done());
        match rejected.load(Ordering::SeqCst) {
            3 => Ok(()),
            rejected => Err(format!("{rejected} of 3 invalid calls were rejected")),
        }
    }

    /// Checks that readers see all submitted operations.
    fn check_reads(&mut self, log: &Log) -> Result<(), String> {
        let observed = Model::observe_replicas(log, self.current.replica_ids(), &mut self.rng);
        match observed {
            Ok(mut observed) => {
                observed.destroyed = self.current.destroyed.clone();
                match self.current.difference_with_hints(&observed) {
                    Some(why) => Err(format!("reads differ from the model: {why}")),
                    None => Ok(()),
                }
            }
            Err(_) if self.fs.crashed() => Ok(()),
            Err(why) => Err(why),
        }
    }

    fn close(&mut self, log: &Log, exec: &StepExec) -> Result<(), String> {
        log.close();
        exec.run();
        let acknowledged = self.acknowledged.load(Ordering::SeqCst);
        if !self.fs.crashed() && acknowledged != self.submitted.len() {
            return Err("close did not drain the queue".to_owned());
        }
        Ok(())
    }

    fn crash(&mut self) {
        let loss =
            [Loss::All, Loss::Subset, Loss::Subset, Loss::Nothing][self.rng.below(4) as usize];
        self.report.crashes += 1;
        self.fs = self.fs.crash(loss);
        self.fatal_calls.store(0, Ordering::SeqCst);
        self.report.acknowledged += self.acknowledged.load(Ordering::SeqCst) as u64;
    }
}
