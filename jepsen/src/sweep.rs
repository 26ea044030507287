//! Runs many seeds and summarizes them. One process per seed isolates the runs, lets a hung run be
//! killed, and uses all cores.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use coracle_jepsen_check::situation::Situation;
use coracle_storage_env::Failpoint;
use rustix::process::Signal;

use crate::simulation::{Report, RunParams};

/// Real-time limit after which a run counts as hung; a normal run takes seconds.
const SEED_TIMEOUT: Duration = Duration::from_secs(600);

/// Makes glibc keep the memory that a run frees. Each flush of a simulated store allocates several
/// copies of the whole store, whose pages the kernel would otherwise map and clear again.
const MALLOC_TUNABLES: &str = "glibc.malloc.arena_max=1:glibc.malloc.mmap_max=0:\
    glibc.malloc.top_pad=67108864:glibc.malloc.trim_threshold=1073741824:\
    glibc.malloc.tcache_count=512";

/// The prefix of the report line in a child's output.
pub const REPORT_PREFIX: &str = "report: ";

/// This path still leads to the running program after a build has replaced its file.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// The parameters of a sweep.
#[derive(Clone, Debug)]
pub struct Sweep {
    /// The first seed.
    pub from: u64,
    /// Number of seeds.
    pub seeds: u64,
    /// Number of concurrent processes.
    pub jobs: usize,
    /// Whether to start no more seeds after a failure.
    pub until_failure: bool,
    /// The parameters of every run.
    pub params: RunParams,
}

/// The results of a sweep.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Reports, by seed.
    pub reports: BTreeMap<u64, Report>,
    /// Elapsed real time.
    pub elapsed: Duration,
}

impl Sweep {
    /// Runs all seeds and calls `on_report` with every report. Fails if a seed has no verdict.
    pub fn run(&self, on_report: impl Fn(&Report) + Sync) -> Result<Summary, String> {
        let began = Instant::now();
        let (next, stop) = (AtomicU64::new(0), AtomicBool::new(false));
        let (reports, first_error) = (Mutex::new(BTreeMap::new()), OnceLock::new());
        thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| {
                    loop {
                        let at = next.fetch_add(1, Ordering::SeqCst);
                        if at >= self.seeds || stop.load(Ordering::SeqCst) {
                            return;
                        }
                        let seed_began = Instant::now();
                        let mut report = match run_seed(self.from + at, &self.params) {
                            Ok(report) => report,
                            Err(error) => {
                                first_error.get_or_init(|| error);
                                stop.store(true, Ordering::SeqCst);
                                return;
                            }
                        };
                        report.real_ms = seed_began.elapsed().as_millis() as u64;
                        on_report(&report);
                        let failed = !report.violations.is_empty();
                        stop.fetch_or(self.until_failure && failed, Ordering::SeqCst);
                        let mut reports = reports.lock().expect("the lock is not poisoned");
                        reports.insert(report.seed, report);
                    }
                });
            }
        });
        if let Some(error) = first_error.into_inner() {
            return Err(error);
        }
        let reports = reports.into_inner().expect("the lock is not poisoned");
        Ok(Summary { reports, elapsed: began.elapsed() })
    }
}

/// Runs one seed. A run that crashes or hangs has a violation. One that cannot start, or that
/// another process kills, is an error, because it says nothing about the cluster.
pub fn run_seed(seed: u64, params: &RunParams) -> Result<Report, String> {
    let child = spawn(seed, params).map_err(|error| {
        format!("seed {seed} cannot start: {error}; lower --jobs, or check `ulimit -a`")
    })?;
    let failed = |why: String| Report { seed, violations: vec![why], ..Report::default() };
    Ok(match output_of(child) {
        Ok((status, _)) if is_killed(status) => {
            let again = reproduction(seed, params);
            return Err(format!(
                "seed {seed} was killed from outside ({status}); if memory ran out, lower --jobs, \
                 or try it alone: {again}"
            ));
        }
        Ok((_, output)) => {
            let line = output.lines().rev().find_map(|line| line.strip_prefix(REPORT_PREFIX));
            let report = line.and_then(|line| serde_json::from_str(line).ok());
            report.unwrap_or_else(|| failed(format!("the run ended without a report:\n{output}")))
        }
        Err(error) => failed(error.to_string()),
    })
}

/// Returns whether a process has ended by a signal that no defect of its own raises.
pub(crate) fn is_killed(status: ExitStatus) -> bool {
    let sent = [Signal::KILL, Signal::TERM, Signal::INT, Signal::HUP];
    sent.iter().any(|signal| status.signal() == Some(signal.as_raw()))
}

fn spawn(seed: u64, params: &RunParams) -> io::Result<Child> {
    let tunables = std::env::var_os("GLIBC_TUNABLES").unwrap_or_else(|| MALLOC_TUNABLES.into());
    Command::new(THIS_PROGRAM)
        .env("GLIBC_TUNABLES", tunables)
        .args(["sim", "--seed", &seed.to_string(), "--report"])
        .args(params.args())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
}

fn output_of(mut child: Child) -> io::Result<(ExitStatus, String)> {
    let mut out = child.stdout.take().expect("stdout is piped");
    let mut err = child.stderr.take().expect("stderr is piped");
    let (out, err, ended) = thread::scope(|scope| {
        let out = scope.spawn(move || text(&mut out));
        let err = scope.spawn(move || text(&mut err));
        let ended = wait(&mut child);
        (out.join().unwrap_or_default(), err.join().unwrap_or_default(), ended)
    });
    match ended? {
        Some(status) => Ok((status, format!("{err}{out}"))),
        None => {
            Err(io::Error::other(format!("the run did not end within {SEED_TIMEOUT:?}\n{err}")))
        }
    }
}

/// Returns the command that reproduces a run.
pub fn reproduction(seed: u64, params: &RunParams) -> String {
    format!("coracle-jepsen sim --seed {seed} {} --trace", params.args().join(" "))
}

fn text(pipe: &mut dyn Read) -> String {
    let mut bytes = Vec::new();
    // If the pipe breaks, keep the partial output.
    let _ = pipe.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Waits for the child; returns `None` if it had to be killed.
fn wait(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + SEED_TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        thread::sleep(Duration::from_millis(10));
    }
    child.try_wait()
}

impl Summary {
    /// Returns the seeds with violations.
    pub fn failed(&self) -> Vec<u64> {
        let failed = self.reports.values().filter(|report| !report.violations.is_empty());
        failed.map(|report| report.seed).collect()
    }

    /// Returns the number of faults in all runs, by kind.
    pub fn faults(&self) -> BTreeMap<&str, u64> {
        let mut faults = BTreeMap::new();
        for report in self.reports.values() {
            for (kind, times) in &report.faults {
                *faults.entry(kind.as_str()).or_default() += times;
            }
        }
        faults
    }

    /// Returns the median of a count over the seeds.
    pub fn median(&self, of: fn(&Report) -> u64) -> u64 {
        let mut counts: Vec<u64> = self.reports.values().map(of).collect();
        counts.sort_unstable();
        counts.get(counts.len() / 2).copied().unwrap_or(0)
    }

    /// Returns how many runs reached a situation, and how often in total.
    pub fn reached(&self, situation: Situation) -> (usize, u64) {
        let times = |report: &Report| report.situations.get(situation.name()).copied();
        let times: Vec<u64> = self.reports.values().filter_map(times).collect();
        (times.len(), times.iter().sum())
    }

    /// Returns how often a failpoint was reached and triggered.
    pub fn hit_counts(&self, failpoint: Failpoint) -> [u64; 2] {
        let name = failpoint.name();
        let times = self.reports.values().filter_map(|report| report.points.get(&name));
        times.fold([0, 0], |sum, times| [sum[0] + times[0], sum[1] + times[1]])
    }

    /// Formats the situation counts as a table.
    pub fn situations(&self) -> String {
        let row = |it: &Situation| {
            let (runs, times) = self.reached(*it);
            format!("{runs:>6} {times:>8}  {:29} {}", it.name(), it.what())
        };
        let rows: Vec<String> = Situation::ALL.iter().map(row).collect();
        format!("  runs    times  situation\n{}", rows.join("\n"))
    }

    /// Formats the failpoint counts.
    pub fn failpoints(&self) -> String {
        let row = |failpoint: &Failpoint| {
            let [reached, triggered] = self.hit_counts(*failpoint);
            format!("{} {reached}/{triggered}", failpoint.name())
        };
        let rows: Vec<String> = Failpoint::ALL.iter().map(row).collect();
        format!("failpoints, reached/triggered: {}", rows.join(", "))
    }

    /// Formats the mean real and virtual time of the seeds that share a draw.
    fn costs(&self) -> String {
        let mut by_draw: BTreeMap<&str, Vec<&Report>> = BTreeMap::new();
        for report in self.reports.values() {
            report.draws.iter().for_each(|draw| by_draw.entry(draw).or_default().push(report));
        }
        let cost = |(draw, reports): (&str, Vec<&Report>)| {
            let mean_s = |of: fn(&Report) -> u64| {
                reports.iter().copied().map(of).sum::<u64>() as f64 / reports.len() as f64 / 1_000.0
            };
            format!("{draw} {:.1}/{:.0}", mean_s(|it| it.real_ms), mean_s(|it| it.virtual_ms))
        };
        by_draw.into_iter().map(cost).collect::<Vec<_>>().join(", ")
    }

    /// Formats the summary.
    pub fn text(&self) -> String {
        let sum = |of: fn(&Report) -> u64| self.reports.values().map(of).sum::<u64>();
        let median = self.median(|report| report.acknowledged);
        let faults = self.faults().into_iter().map(|(kind, times)| format!("{kind} {times}"));
        format!(
            "{} seeds, {} failed; {} virtual seconds in {:.1} s\n\
             operations: {} ok, {} failed, {} unknown; acknowledged writes {} (median seed {median})\n\
             elections: {}; faults: {}\n\
             seconds per seed, real/virtual: {}",
            self.reports.len(),
            self.failed().len(),
            sum(|report| report.virtual_ms) / 1_000,
            self.elapsed.as_secs_f64(),
            sum(|report| report.ok),
            sum(|report| report.failed),
            sum(|report| report.unknown),
            sum(|report| report.acknowledged),
            sum(|report| report.elections),
            faults.collect::<Vec<_>>().join(", "),
            self.costs(),
        )
    }
}

/// Formats a report as one line.
pub fn line(report: &Report) -> String {
    let verdict = if report.violations.is_empty() { "ok" } else { "FAILED" };
    let faults: u64 = report.faults.values().sum();
    format!(
        "seed {:>6} {verdict}: {} ok, {} failed, {} unknown, {} acknowledged, {faults} faults, \
         {} elections, {} messages, {:.1} virtual s, trace {}",
        report.seed,
        report.ok,
        report.failed,
        report.unknown,
        report.acknowledged,
        report.elections,
        report.messages,
        report.virtual_ms as f64 / 1_000.0,
        report.trace_hash,
    )
}
