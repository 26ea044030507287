//! Adds a checked load to the testbed, and a supervisor that restarts exited nodes as systemd does.
//! Defines the recovery deadlines and the checks common to all cases: no panic, no lost write, no
//! crash loop.
//!
//! While one node of three is sick, `coracle status` must name it, and the other two must serve
//! within [`RESUME_MAX`]. Once the cause is removed, all reads and writes must succeed within the
//! same deadline. Within [`RECOVERY_MAX`], every replica must be in place and `coracle status` must
//! report no problem. Only the supervisor intervenes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::Instant;

use super::status::{self, CliStatus};
use crate::case::{Case, Report};
use crate::chaos::load::Load;
use crate::chaos::{health, workloads};
use crate::cluster::operator::Operator;
use crate::cluster::process::{NodeEnv, Setup, http_get};
use crate::machines::{Hardware, Machines};
use crate::testbed::Testbed;

/// Deadline for reads and writes to resume once nothing prevents them.
pub(super) const RESUME_MAX: Duration = Duration::from_secs(10);
/// Deadline for all replicas to be in place and caught up.
pub(super) const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// Longest allowed gap between responses while available: a few elections on a busy machine.
const GAP_MAX: Duration = Duration::from_secs(5);
/// `RestartSec` of `deploy/coracle.service`.
const RESTART: Duration = Duration::from_secs(2);
/// Number of exits above which a node counts as crash-looping.
const EXITS_MAX: usize = 3;
const POLL: Duration = Duration::from_millis(50);
/// Workloads that detect lost writes, refused writes that were applied, and duplicates.
const WORKLOADS: &[&str] = &["register", "set", "counter"];
/// Server settings; the sizes are a sixteenth of the shipped defaults.
const SETTINGS: &[&str] = &[
    "observability.log_filter=info,openraft=warn",
    "storage.log_segment_bytes=4MiB",
    "storage.log_bytes_target=64MiB",
    "storage.disk_reserve_bytes=64MiB",
];

/// Gauges that must be zero on an idle node.
const IDLE_GAUGES: &[&str] = &[
    "coracle_requests_in_flight",
    "coracle_memory_bytes{part=\"requests\"}",
    "coracle_memory_bytes{part=\"log_queue\"}",
];

/// What a case does with its cluster.
pub(super) type Run = for<'a> fn(&'a mut Supervised) -> LocalBoxFuture<'a, Result<(), CaseError>>;

/// The cluster of a case, and what the case does with it.
pub(super) struct Steps {
    layout: Layout,
    run: Run,
}

/// The shape of a cluster at its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) nodes: usize,
    /// Size of each node's disk; `None` for plain directories.
    pub(super) disk_bytes: Option<u64>,
    /// Extra server settings, as `key=value`.
    pub(super) settings: &'static [&'static str],
    pub(super) is_encrypted: bool,
    /// Whether the load starts before the case's steps.
    pub(super) is_loaded: bool,
}

/// The reason a case did not pass.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum CaseError {
    /// The cluster violated a guarantee.
    Violation(String),
    /// The machine or the harness failed, so the result is inconclusive.
    Inconclusive(String),
}

/// A testbed whose nodes are supervised.
pub(super) type Supervised = Testbed<Supervisor>;

/// The load, and what the supervisor knows of the nodes.
#[derive(Default)]
pub(super) struct Supervisor {
    pub(super) seed: u64,
    /// The settings of `--set`.
    set: Vec<String>,
    /// The load, and the time at which it started.
    load: Option<(Load, Instant)>,
    /// Nodes that are intentionally down.
    down: BTreeSet<usize>,
    /// Nodes with a duplicated data directory, which may exit any number of times.
    duplicates: BTreeSet<usize>,
    /// Times at which the supervisor restarts exited nodes.
    restart_at: BTreeMap<usize, Instant>,
    exits: BTreeMap<usize, Vec<String>>,
}

/// Creates a case of a suite.
pub(super) const fn case(
    name: &'static str,
    about: &'static str,
    layout: Layout,
    run: Run,
) -> Case<Steps> {
    Case::new(name, about, Steps { layout, run })
}

impl From<String> for CaseError {
    fn from(why: String) -> CaseError {
        CaseError::Violation(why)
    }
}

impl Layout {
    /// Three nodes under load, with plain directories.
    pub(super) const PLAIN: Layout =
        Layout { nodes: 3, disk_bytes: None, settings: &[], is_encrypted: false, is_loaded: true };
}

impl Steps {
    /// Runs the case in the operator's directory. Fails if its result is inconclusive.
    pub(super) async fn perform(
        &self,
        operator: Operator,
        seed: u64,
        set: &[String],
    ) -> Result<Report, String> {
        let (mut machines, mut report) = (Machines::new(&operator), Report::default());
        for _ in 0..self.layout.nodes {
            machines.add(Hardware { disk_bytes: self.layout.disk_bytes, ..Hardware::default() })?;
        }
        let mut setup = setup(self.layout.settings, set);
        if self.layout.is_encrypted {
            // The key is outside the nodes' disks, so `status` reports no `key_beside_data`.
            setup.settings.push(operator.storage_keys()?);
        }
        let supervisor = Supervisor { seed, set: set.to_vec(), ..Supervisor::default() };
        let mut testbed = match Supervised::start_on(machines, operator, setup, supervisor).await {
            Ok(testbed) => testbed,
            Err(why) => {
                report.check(Err(format!("startup failed: {why}")));
                return Ok(report);
            }
        };
        let mut result = if self.layout.is_loaded { testbed.start_load().await } else { Ok(()) };
        if result.is_ok() {
            result = (self.run)(&mut testbed).await;
        }
        match result {
            Err(CaseError::Inconclusive(why)) => return Err(why),
            Err(CaseError::Violation(why)) => testbed.violation(why),
            Ok(()) => {}
        }
        if let Some((load, began)) = testbed.extras.load.take() {
            report.fail_with(load.probes.lost(began));
            let checked = load.finish(&testbed.cluster, &testbed.operator.root).await?;
            report.figure("operations checked", checked.operations);
            report.fail_with(checked.missing);
            report.fail_with(checked.found.into_iter().map(|finding| finding.text));
        }
        if report.outcome.is_good() {
            report.check(testbed.run_epilogue().await);
        }
        testbed.check_nodes().await;
        report.fail_with(testbed.take_violations());
        Ok(report)
    }
}

fn setup(settings: &[&str], set: &[String]) -> Setup {
    let settings = SETTINGS.iter().chain(settings).map(ToString::to_string);
    Setup { shards: 4, settings: settings.chain(set.iter().cloned()).collect(), ..Setup::default() }
}

impl Supervised {
    /// Starts the load. Its first writes must succeed.
    pub(super) async fn start_load(&mut self) -> Result<(), CaseError> {
        let began = Instant::now();
        let mut workloads = workloads::all(began);
        workloads.retain(|workload| WORKLOADS.contains(&workload.name()));
        let load = Load::start(&self.cluster, workloads, self.extras.seed).await;
        let load = load.map_err(|why| format!("cannot start the load: {why}"))?;
        self.extras.load = Some((load, began));
        self.wait_available("initially", RESUME_MAX).await
    }

    /// Adds a node on a new machine; [`Supervised::start_node`] starts it.
    pub(super) fn join(&mut self, hardware: Hardware) -> Result<usize, CaseError> {
        let at = self.add_machine(hardware).map_err(CaseError::Inconclusive)?;
        self.extras.down.insert(at);
        Ok(at)
    }

    /// Adds a process that uses a copy of another node's directory at a new address.
    pub(super) fn add_clone(&mut self, dir: PathBuf) -> Result<usize, CaseError> {
        let machine = self.machines.add(Hardware::default()).map_err(CaseError::Inconclusive)?;
        let log = dir.with_extension("log");
        let at = self.cluster.add_with_env(NodeEnv { dir, log, ..machine });
        self.extras.down.insert(at);
        self.extras.duplicates.insert(at);
        Ok(at)
    }

    /// Checks the nodes, which must be down and have no load. Then replaces them by a cluster at
    /// other addresses, which starts from what `copy` makes of each data directory.
    pub(super) async fn relocate(
        &mut self,
        copy: impl Fn(&Path, &Path) -> Result<(), CaseError>,
    ) -> Result<(), CaseError> {
        self.check_nodes().await;
        // Use a sibling directory, because logs are collected at a fixed depth.
        let root = self.operator.root.with_extension("after");
        fs::create_dir(&root).map_err(inconclusive)?;
        let operator = Operator::new(&self.operator.program, &root);
        let mut machines = Machines::new(&operator);
        machines.subnet += 1;
        for at in 0..self.cluster.len() {
            let machine = machines.add(Hardware::default()).map_err(CaseError::Inconclusive)?;
            copy(self.cluster.dir(at), &machine.dir)?;
        }
        let (seed, set) = (self.extras.seed, self.extras.set.clone());
        let setup = Setup { exists: true, ..setup(&[], &set) };
        let supervisor = Supervisor { seed, set, ..Supervisor::default() };
        let moved = Supervised::start_on(machines, operator, setup, supervisor).await;
        let moved = moved.map_err(|why| format!("startup failed: {why}"))?;
        let earlier = std::mem::replace(self, moved).take_violations();
        self.check("the original nodes ended well", &earlier);
        self.say(&format!("the cluster runs in {}", root.display()));
        Ok(())
    }

    /// Marks a node as duplicated: it or its clone has to exit.
    pub(super) fn allow_exit(&mut self, at: usize) {
        self.extras.duplicates.insert(at);
    }

    /// Returns how often a node has exited on its own.
    pub(super) fn exits(&self, at: usize) -> usize {
        self.extras.exits.get(&at).map_or(0, Vec::len)
    }

    /// Stops a node with SIGTERM.
    pub(super) async fn stop_node(&mut self, at: usize) -> Result<(), CaseError> {
        self.extras.down.insert(at);
        self.extras.restart_at.remove(&at);
        Ok(self.cluster.terminate(at).await.map(drop)?)
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill_node(&mut self, at: usize) -> Result<(), CaseError> {
        self.extras.down.insert(at);
        self.extras.restart_at.remove(&at);
        Ok(self.cluster.kill(at)?)
    }

    pub(super) fn start_node(&mut self, at: usize) -> Result<(), CaseError> {
        self.extras.down.remove(&at);
        self.cluster.restart(at).map_err(CaseError::Inconclusive)
    }

    /// Runs one supervisor pass: detects exits and restarts the nodes that are due.
    fn supervise(&mut self) -> Result<(), CaseError> {
        let now = Instant::now();
        for at in (0..self.cluster.len()).filter(|at| !self.extras.down.contains(at)) {
            if let Some(why) = health::exit_reason(&mut self.cluster, at) {
                self.extras.exits.entry(at).or_default().push(why);
                self.cluster.kill(at)?;
                self.extras.restart_at.insert(at, now + RESTART);
            }
            if self.extras.restart_at.get(&at).is_some_and(|due| *due <= now) {
                self.extras.restart_at.remove(&at);
                self.cluster.restart(at).map_err(CaseError::Inconclusive)?;
            }
        }
        Ok(())
    }

    /// Sleeps while running the supervisor.
    pub(super) async fn run_for(&mut self, lasts: Duration) -> Result<(), CaseError> {
        let until = Instant::now() + lasts;
        while Instant::now() < until {
            self.supervise()?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until every shard serves reads and writes. A timeout is a violation.
    pub(super) async fn wait_available(
        &mut self,
        when: &str,
        within: Duration,
    ) -> Result<(), CaseError> {
        self.wait_serving(when, (true, true), within).await
    }

    /// Waits until every shard serves the selected kinds of request.
    pub(super) async fn wait_serving(
        &mut self,
        when: &str,
        (reads, writes): (bool, bool),
        within: Duration,
    ) -> Result<(), CaseError> {
        let took = self.time_to_serve(when, (reads, writes), within).await?.as_secs_f64();
        self.say(&format!("{when}: available after {took:.1} s"));
        Ok(())
    }

    /// Returns the time until requests sent from now on succeed.
    async fn time_to_serve(
        &mut self,
        when: &str,
        (reads, writes): (bool, bool),
        within: Duration,
    ) -> Result<Duration, CaseError> {
        let began = Instant::now();
        loop {
            self.supervise()?;
            let load = self.extras.load.as_ref();
            let serving = load.map_or((true, true), |(load, _)| load.probes.available(began));
            if (serving.0 || !reads) && (serving.1 || !writes) {
                return Ok(began.elapsed());
            }
            if began.elapsed() >= within {
                let (reads, writes) = serving;
                let why =
                    format!("{when}: after {within:?}, readable: {reads}, writable: {writes}");
                return Err(CaseError::Violation(why));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Checks that every shard serves reads and writes for `lasts` without a long gap, and still
    /// does at the end.
    pub(super) async fn check_available(
        &mut self,
        when: &str,
        lasts: Duration,
    ) -> Result<(), CaseError> {
        let began = Instant::now();
        self.run_for(lasts).await?;
        self.time_to_serve(when, (true, true), GAP_MAX).await?;
        let Some((load, _)) = &self.extras.load else { return Ok(()) };
        let gaps = load.probes.gaps(began, Instant::now());
        if gaps.reads.max(gaps.writes) > GAP_MAX {
            let (reads, writes) = (gaps.reads.as_secs_f64(), gaps.writes.as_secs_f64());
            self.violation(format!(
                "{when}: no reads for {reads:.1} s, no writes for {writes:.1} s"
            ));
        }
        Ok(())
    }

    /// Waits until all nodes that should run are ready, all shards are fully replicated, and
    /// `coracle status` reports no problem. Only the supervisor intervenes.
    pub(super) async fn wait_healthy(&mut self, when: &str) -> Result<(), CaseError> {
        let began = Instant::now();
        loop {
            self.supervise()?;
            let Some(why) = self.health_problem().await else {
                let took = began.elapsed().as_secs_f64();
                self.say(&format!("{when}: healthy after {took:.1} s"));
                return Ok(());
            };
            if began.elapsed() >= RECOVERY_MAX {
                let why = format!("{when}: still unhealthy after {RECOVERY_MAX:?}: {why}");
                return Err(CaseError::Violation(why));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn health_problem(&self) -> Option<String> {
        let up = (0..self.cluster.len()).filter(|at| !self.extras.down.contains(at));
        if let Some(ill) = health::health_problem(&self.cluster, up).await {
            return Some(ill.into());
        }
        // The status command rightly reports a node that stays down.
        if self.extras.down.iter().any(|at| !self.extras.duplicates.contains(at)) {
            return None;
        }
        match self.status().await {
            Ok(status) => status.problems(),
            Err(why) => Some(why),
        }
    }

    async fn status(&self) -> Result<CliStatus, String> {
        let members = (0..self.cluster.len()).filter(|at| !self.extras.duplicates.contains(at));
        let addresses: Vec<&str> = members.map(|at| self.cluster.address(at)).collect();
        status::query(&self.operator, &addresses).await
    }

    /// Checks that `coracle status` reports `problem` for a node in time.
    pub(super) async fn check_reported(
        &mut self,
        at: usize,
        problem: &str,
    ) -> Result<(), CaseError> {
        let began = Instant::now();
        loop {
            self.supervise()?;
            let status = self.status().await.map_err(CaseError::Inconclusive)?;
            // Node ids were assigned in address order.
            if status.reports(at + 1, problem) {
                return Ok(());
            }
            if began.elapsed() >= RESUME_MAX {
                let node = format!("n{}", at + 1);
                self.violation(format!(
                    "`coracle status` does not report {problem} for {node}: {status}"
                ));
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Checks that idle nodes hold no request resources, which would be a leak.
    async fn check_idle(&mut self) {
        let began = Instant::now();
        for at in 0..self.cluster.len() {
            loop {
                // Other checks detect unreachable nodes.
                let metrics = http_get(self.cluster.http(at), "/metrics").await;
                let held = metrics.map_or_else(|_| Vec::new(), |metrics| held(&metrics));
                if held.is_empty() {
                    break;
                }
                if began.elapsed() >= RESUME_MAX {
                    self.violation(format!("n{} holds while idle: {}", at + 1, held.join(", ")));
                    break;
                }
                tokio::time::sleep(POLL).await;
            }
        }
    }

    /// Checks that the nodes have leaked nothing, are in no crash loop, and have never panicked.
    async fn check_nodes(&mut self) {
        self.check_idle().await;
        for (at, exits) in self.extras.exits.clone() {
            let (count, last) = (exits.len(), exits.last().map_or("", String::as_str));
            let line = format!("n{} exited on its own {count} times: {last}", at + 1);
            match count > EXITS_MAX && !self.extras.duplicates.contains(&at) {
                true => self.violation(line),
                false => self.say(&line),
            }
        }
        for at in 0..self.cluster.len() {
            let log = fs::read_to_string(self.cluster.log(at)).unwrap_or_default();
            panics(&log).for_each(|panic| self.violation(format!("n{}: {panic}", at + 1)));
        }
    }
}

/// Lists the request and log queue gauges that are nonzero or missing.
fn held(metrics: &str) -> Vec<String> {
    let found: BTreeMap<&str, &str> =
        metrics.lines().filter_map(|line| line.rsplit_once(' ')).collect();
    let of = |name: &&str| match found.get(name) {
        Some(&"0") => None,
        value => Some(format!("{name} {}", value.unwrap_or(&"is missing"))),
    };
    IDLE_GAUGES.iter().filter_map(of).collect()
}

/// Converts an I/O error of the harness into an inconclusive result.
pub(super) fn inconclusive(error: std::io::Error) -> CaseError {
    CaseError::Inconclusive(error.to_string())
}

/// Returns the distinct panics in a log, with location and message.
fn panics(log: &str) -> impl Iterator<Item = String> {
    let lines: Vec<&str> = log.lines().collect();
    let at = (0..lines.len()).filter(|at| lines[*at].contains("panicked at"));
    let found: BTreeSet<String> = at
        .map(|at| format!("{} {}", lines[at], lines.get(at + 1).copied().unwrap_or_default()))
        .collect();
    found.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonzero_idle_gauges_are_found() {
        let metrics = "# HELP coracle_requests_in_flight Requests being worked on.\n\
            coracle_requests_in_flight 0\ncoracle_memory_bytes{part=\"rows\"} 7\n\
            coracle_memory_bytes{part=\"requests\"} 31\n";
        let queue = "coracle_memory_bytes{part=\"log_queue\"} is missing";
        assert_eq!(held(metrics), ["coracle_memory_bytes{part=\"requests\"} 31", queue]);
    }

    #[test]
    fn each_panic_is_reported_once() {
        let log = "INFO started\nthread 'a' panicked at src/a.rs:1:2:\nno\nINFO\n\
            thread 'a' panicked at src/a.rs:1:2:\nno\nthread 'b' panicked at src/b.rs:3:4:";
        let found: Vec<String> = panics(log).collect();
        assert_eq!(found.len(), 2);
        assert!(found[0].ends_with("src/a.rs:1:2: no"), "{found:?}");
    }
}
