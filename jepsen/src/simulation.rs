//! Runs one seed: a cluster, a workload and a fault mix, with checks during and after the faults.
//! The run uses one thread and the runtime's paused clock, and depends only on the seed; any
//! nondeterminism is a bug.
//!
//! The paused clock jumps to the next timer whenever all tasks are idle. Nodes, clients, openraft
//! (through `coracle_raft::runtime`) and the C library's `getrandom` (`entropy.rs`) all draw from
//! the seed. Real time is stopped (`real_time.rs`).
//!
//! The load is two to five register clients with up to eight calls in flight each, one read-only
//! client, the callers of `plain_calls`, and the clients of `side_workload`. Replicas are flushed and
//! compacted throughout, so that reads at old versions meet the GC threshold. Some seeds end with
//! the pipelines of `bulk_writer`.
//!
//! A run with `--slow` has one lasting slowness instead of faults, and also checks `progress`.
//! One with `--disaster` adds a backup during the faults, or a lost majority after them.
//! One with `--transactions` has a workload of transactions, and a single register client.
//! One with `--regions` has its own faults and checks, in `regions`.
//! So has one with `--scaling`, in `scaling`, one with `--claims`, in `claims`, one with `--rings`,
//! in `rings`, and one with `--disaster composed`. Every disaster ends with the epilogue.

mod params;
mod draw;
mod side_workload;
mod plain_calls;
mod state;
mod leaks;
mod write_delays;
mod contention;
mod bulk_writer;
mod final_checks;
mod regions;
mod scaling;
mod claims;
mod rings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Error;
use coracle_jepsen_check::checker::{Violation, search, witness};
use coracle_jepsen_check::history::calls::CallEnd;
use coracle_jepsen_check::history::{Action, EventKind, History, Outcome, Response, SeenValue};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::situation::Situation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::closed_output;
use crate::disaster::backup::ContinuousBackup;
use crate::disaster::{Disaster, composed, epilogue, majority, shrink_deltas};
use crate::nemesis::{self, Nemesis};
use crate::progress::{self, PATIENCE};
pub use claims::{CIRCUMSTANCES, CLAIMS};
pub use params::{FeedWorkload, Options, RunParams, Scaling, TransactionWorkload};
pub use regions::{EPISODES, FAILOVER, INTERRUPTED_WORK, LATE_FAILOVER, REGION_LOST};
pub(crate) use rings::{RARE_RING_EVENTS, RING_EVENTS};
use state::{OPERATION_TIMEOUT, Run, SAMPLE_INTERVAL, client_name};

/// Bootstrap timeout; healthy machines need a second or two.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(40);

/// Timeout for stopping the clients. Each first finishes its call, which has its own timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum pause between forced compactions of a replica, so that versions below the GC threshold
/// disappear soon.
const RECLAIM_PAUSE_MS_MAX: u64 = 1_000;

/// Largest value that counts as small: well below the limit of a node's put batches.
const SMALL_VALUE_BYTES_MAX: usize = 1 << 10;

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The violations; empty if the run passed.
    pub violations: Vec<String>,
    /// Hash of all events and messages.
    pub trace_hash: String,
    /// Messages delivered.
    pub messages: u64,
    /// Duration in virtual time.
    pub virtual_ms: u64,
    /// Operations that succeeded.
    pub ok: u64,
    /// Operations that definitely did not happen.
    pub failed: u64,
    /// Operations with unknown outcome.
    pub unknown: u64,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Elections in all groups.
    pub elections: u64,
    /// Faults applied, by kind.
    pub faults: BTreeMap<String, u64>,
    /// The fault mix, as command-line names.
    #[serde(default)]
    pub mix: Vec<String>,
    /// How often each situation was reached.
    #[serde(default)]
    pub situations: BTreeMap<String, u64>,
    /// How often each failpoint was reached and triggered.
    #[serde(default)]
    pub points: BTreeMap<String, [u64; 2]>,
    /// The draws that decide most of the run's cost, such as its side workload.
    #[serde(default)]
    pub draws: Vec<String>,
    /// Duration in real time. Only a sweep sets it, because real time is stopped within a run.
    #[serde(skip)]
    pub real_ms: u64,
}

/// Runs a seed.
pub fn run(seed: u64, options: &Options) -> Report {
    coracle_raft::runtime::seed_thread(Some(seed));
    let panics: Arc<Mutex<Vec<String>>> = Arc::default();
    let recorded = panics.clone();
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        closed_output::exit_if_cause(panic);
        recorded.lock().push(format!("panic: {panic}"));
        eprintln!("{panic}");
    }));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without sockets needs nothing from the system");
    let mut report = runtime.block_on(async { Run::new(seed, options).execute().await });
    drop(runtime);
    std::panic::set_hook(hook);
    coracle_raft::runtime::seed_thread(None);
    report.violations.extend(panics.lock().drain(..));
    report
}

impl Run {
    async fn execute(mut self) -> Report {
        if let Some(world) = self.world {
            regions::execute(&mut self, world).await;
            return self.report();
        }
        if let Some(kind) = self.options.params.scaling {
            scaling::execute(&mut self, kind).await;
            return self.report();
        }
        if self.options.params.claims {
            claims::execute(&mut self).await;
            return self.report();
        }
        if self.options.params.rings {
            rings::execute(&mut self).await;
            return self.report();
        }
        match self.options.params.disaster {
            // Each large value would make a file, which every check of a moment reads.
            Some(Disaster::Backup) if self.load.value_bytes > SMALL_VALUE_BYTES_MAX => {}
            Some(Disaster::Backup | Disaster::Composed) => shrink_deltas(&self.cluster, self.seed),
            _ => {}
        }
        if self.options.params.disaster == Some(Disaster::Composed) {
            return self.run_composed().await;
        }
        let is_skewed = nemesis::skew_initial_clock(&self.cluster, &self.mix, self.seed);
        match tokio::time::timeout(BOOTSTRAP_TIMEOUT, self.cluster.bootstrap()).await {
            Ok(Ok(())) => {
                self.trace.event(format_args!("the cluster is bootstrapped"));
                self.set_keyspaces().await;
                if !is_skewed {
                    let contended = contention::check(&self).await;
                    self.violations.extend(contended.err());
                }
                let disaster = self.options.params.disaster;
                if disaster == Some(Disaster::Backup) {
                    let backed_up = self.run_with_backup().await;
                    self.violations.extend(backed_up.err());
                } else {
                    self.run_with_faults().await;
                }
                final_checks::check(&mut self).await;
                if disaster.is_none() && self.slowness.is_none() && self.violations.is_empty() {
                    let written = bulk_writer::check(&self).await;
                    self.violations.extend(written.err());
                }
                // Last, because the other checks allow no write to be lost.
                let in_faults = disaster == Some(Disaster::MajorityInFaults);
                let loses_majority = in_faults || disaster == Some(Disaster::Majority);
                if loses_majority && self.violations.is_empty() {
                    let (cluster, trace) = (&self.cluster, &self.trace);
                    cluster.observer.stop();
                    let recovered =
                        majority::destroy_and_recover(cluster, self.seed, trace, in_faults).await;
                    self.violations.extend(recovered.err());
                }
                if disaster.is_some() {
                    self.run_epilogue().await;
                }
            }
            Ok(Err(why)) => self.violations.push(format!("bootstrap failed: {why}")),
            Err(_) => self.violations.push("bootstrap timed out".to_owned()),
        }
        self.report()
    }

    /// Runs composed disasters, which have their own clusters, clients and checks.
    async fn run_composed(mut self) -> Report {
        let composed::Outcome { violation, counts, acknowledged } =
            composed::run(&self.cluster, self.seed, &self.trace).await;
        self.faults = counts;
        self.violations.extend(violation);
        self.run_epilogue().await;
        let draws = vec!["composed disasters".to_owned()];
        Report { ok: acknowledged, acknowledged, draws, ..self.report() }
    }

    /// Ends a disaster with the epilogue, unless a violation is known.
    async fn run_epilogue(&mut self) {
        if self.violations.is_empty() {
            let ended = epilogue::run(&mut self.cluster, self.seed, &self.trace).await;
            self.violations.extend(ended.err());
        }
    }

    /// Sets the drawn retention on the registers' keyspace, and creates the side workloads'
    /// keyspaces.
    async fn set_keyspaces(&mut self) {
        let setup = async {
            let client = self.cluster.client("settings").connect_lazy()?;
            let admin = client.admin();
            if let Some(history_ms) = self.retention_ms {
                let history = Duration::from_millis(history_ms);
                admin.set_history("default", history, false).await?;
            }
            for side in &self.sides {
                side.set_up(&client).await?;
            }
            client.close().await;
            Ok::<(), Error>(())
        };
        let setup = tokio::time::timeout(BOOTSTRAP_TIMEOUT, setup).await;
        match setup {
            Ok(Ok(())) => {}
            Ok(Err(why)) => self.violations.push(format!("keyspace setup failed: {why}")),
            Err(_) => self.violations.push("keyspace setup timed out".to_owned()),
        }
    }

    /// Starts the clients of all workloads.
    fn start_workers(&mut self, stopped: &watch::Receiver<bool>) -> JoinSet<()> {
        let mut workers = JoinSet::new();
        for number in 1..=self.clients {
            let stopped = stopped.clone();
            let started = match self.slowness {
                Some(_) => self.patient_worker(number).map(|it| workers.spawn(it.run(stopped))),
                None => self.worker(number).map(|it| workers.spawn(it.run(stopped))),
            };
            self.violations.extend(started.err());
        }
        let reader = self.clients + 1;
        match self.worker(reader) {
            Ok(worker) => drop(workers.spawn(worker.run_read_only(stopped.clone()))),
            Err(why) => self.violations.push(why),
        }
        for side in &self.sides {
            let started =
                side.start(&self.cluster, self.seed, OPERATION_TIMEOUT, stopped, &mut workers);
            self.violations.extend(started.err());
        }
        workers
    }

    /// Runs the workloads and the faults beside a continuous backup, and checks the backup.
    async fn run_with_backup(&mut self) -> Result<(), String> {
        let backup = ContinuousBackup::start(&self.cluster, self.seed, &self.trace).await?;
        self.run_with_faults().await;
        backup.check(&self.cluster, &self.trace).await
    }

    /// Runs the workloads while injecting faults.
    async fn run_with_faults(&mut self) {
        let (stop, stopped) = watch::channel(false);
        let mut workers = self.start_workers(&stopped);
        // The read-only client must be last.
        let side = self.sides.iter().flat_map(|side| side.clients.iter().cloned());
        let clients = side.chain((1..=self.clients + 1).map(client_name)).collect();
        let seed = rng::of(self.seed, "nemesis").next_u64();
        let (trace, mix) = (self.trace.clone(), self.mix.clone());
        let nemesis =
            Nemesis::new(&self.cluster, &self.monitor, trace, mix, self.slowness, clients, seed)
                .with_transactions(self.options.params.transactions.is_some());
        let sample = async {
            loop {
                self.monitor.borrow_mut().sample(&self.cluster);
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        let mut reclaim_rng = rng::of(self.seed, "reclaim");
        let reclaim = async {
            loop {
                let pause = Duration::from_millis(reclaim_rng.below(RECLAIM_PAUSE_MS_MAX));
                tokio::time::sleep(pause).await;
                let node = self.cluster.node(reclaim_rng.below(self.cluster.len() as u64) as usize);
                let Some(host) = node.and_then(|node| node.host()) else { continue };
                let groups = host.groups();
                let at = reclaim_rng.below(groups.len().max(1) as u64);
                if let Some(group) = groups.get(at as usize) {
                    // Fails if the node crashes meanwhile or has no quorum.
                    let reclaimed = host.reclaim(group.clone());
                    let _ = tokio::time::timeout(OPERATION_TIMEOUT, reclaimed).await;
                }
            }
        };
        let inject = async {
            nemesis.inject(Duration::from_secs(self.options.params.seconds)).await;
            stop.send_replace(true);
            if self.slowness.is_some() {
                // The last repeat of a refused call may itself take the whole timeout.
                let finished = async { while workers.join_next().await.is_some() {} };
                let _ = tokio::time::timeout(2 * PATIENCE, finished).await;
            }
            nemesis.heal_all().await;
            let finished = async { while workers.join_next().await.is_some() {} };
            tokio::time::timeout(STOP_TIMEOUT, finished).await.is_ok()
        };
        let finished = tokio::select! {
            biased;
            finished = inject => finished,
            () = sample => unreachable!("the sampling loop never ends"),
            () = reclaim => unreachable!("the reclaim loop never ends"),
            () = plain_calls::run(self, &stopped) => unreachable!("the callers never end"),
            () = self.probe_reads() => unreachable!("the reads never end"),
        };
        if !finished {
            self.violations.push("every call ends within its timeout: clients hang".to_owned());
        }
        let injected = nemesis.injected();
        self.violations.extend(nemesis.unexplained());
        self.faults = injected.into_iter().map(|(kind, times)| (kind.to_owned(), times)).collect();
    }

    fn report(mut self) -> Report {
        let history = self.recorder.history();
        let violations = witness::check(&history);
        self.violations.extend(violations.iter().map(ToString::to_string));
        let unexplained = search::check(&history).into_iter().map(Violation::from);
        self.violations.extend(unexplained.map(|violation| violation.to_string()));
        self.violations.extend(self.sides.iter().flat_map(|side| side.check()));
        self.violations.extend(self.monitor.borrow().violations().iter().cloned());
        self.violations.extend(self.cluster.observer.violations());
        if self.slowness.is_some() {
            self.violations.extend(progress::check(&history, self.clients));
        }
        if let (Some(workload), Some(_)) = (self.options.params.feed, self.options.params.mutant) {
            let prefix = format!("{}: ", workload.name());
            self.violations.retain(|violation| violation.starts_with(&prefix));
        }
        if let Some(path) = &self.options.history
            && let Err(error) = write_history(&history, path)
        {
            self.violations.push(format!("{}: {error}", path.display()));
        }
        let coverage = &self.cluster.failpoints.coverage;
        coverage.record_times(Situation::UnknownWasApplied, unknown_applied(&history) as u64);
        coverage.record_times(Situation::PutsSentTogether, puts_sent_together(&history) as u64);
        self.sides.iter().flat_map(|side| (side.situations)()).for_each(|it| coverage.record(it));
        let half_open = self.cluster.net.half_open();
        coverage.record_times(Situation::HalfOpenConnection, half_open);
        let hit_counts = self.cluster.failpoints.hit_counts();
        // With transactions, the side workload is the main load.
        let main = self.sides.first().filter(|_| self.options.params.transactions.is_some());
        let count_of = |kind: EventKind, end: CallEnd| match main {
            Some(side) => (side.ends)().iter().filter(|(it, _)| *it == end).count() as u64,
            None => history.events.iter().filter(|event| event.kind == kind).count() as u64,
        };
        let mut draws: Vec<String> =
            self.sides.iter().map(|side| format!("workload {}", side.name)).collect();
        draws.extend(self.slowness.map(|slowness| format!("slow {}", slowness.name())));
        draws.extend(self.world.iter().flat_map(|world| world.draws()));
        draws.push(format!("{} nodes", self.cluster.initial_len()));
        draws.push(format!("values of {} bytes", self.load.value_bytes));
        Report {
            seed: self.seed,
            violations: self.violations,
            trace_hash: format!("{:016x}", self.trace.hash()),
            messages: self.trace.messages(),
            virtual_ms: self.trace.elapsed().as_millis() as u64,
            ok: count_of(EventKind::Ok, CallEnd::Ok),
            failed: count_of(EventKind::Fail, CallEnd::Fail),
            unknown: count_of(EventKind::Info, CallEnd::Unknown),
            acknowledged: final_checks::acknowledged(&history).count() as u64,
            elections: self.monitor.borrow().elections(),
            faults: self.faults,
            mix: self.mix.names(),
            situations: coverage.counts(),
            points: hit_counts.into_iter().map(|(point, times)| (point.name(), times)).collect(),
            draws,
            real_ms: 0,
        }
    }
}

/// Counts the writes with unknown outcome whose value was read. All values are unique.
fn unknown_applied(history: &History) -> usize {
    let seen = history.events.iter().filter_map(|event| match &event.answer {
        Some(Response::Read { seen: Some(SeenValue { value, .. }), .. }) => Some(value.as_str()),
        _ => None,
    });
    let seen: BTreeSet<&str> = seen.collect();
    let unknown = history.events.iter().filter(|event| event.kind == EventKind::Info);
    let written = unknown.filter_map(|event| match &event.action {
        Action::Put { value }
        | Action::PutIfAbsent { value }
        | Action::PutIfVersion { value, .. } => Some(value.as_str()),
        _ => None,
    });
    written.filter(|value| seen.contains(value)).count()
}

/// Counts the groups of small puts that one client started at one instant and one entry applied.
fn puts_sent_together(history: &History) -> usize {
    let mut groups: BTreeMap<(u32, u64, u64, u64), usize> = BTreeMap::new();
    for put in history.operations() {
        if let Outcome::Ok(Response::Written { at, .. }) = &put.outcome
            && put.action.value().is_some_and(|value| value.len() <= SMALL_VALUE_BYTES_MAX)
        {
            *groups.entry((put.client, put.begin_us, at.shard, at.index)).or_default() += 1;
        }
    }
    groups.values().filter(|puts| **puts > 1).count()
}

fn write_history(history: &History, path: &std::path::Path) -> std::io::Result<()> {
    let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
    history.write(&mut file)?;
    std::io::Write::flush(&mut file)
}
