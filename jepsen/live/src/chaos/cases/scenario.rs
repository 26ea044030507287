//! Runs the cluster of one case: processes, disks, clocks, a checked load, and a supervisor that
//! restarts exited nodes as systemd does. Defines the recovery deadlines and the checks common to
//! all cases: no panic, no lost write, no crash loop.
//!
//! While one node of three is sick, `coracle status` must name it, and the other two must serve
//! within [`RESUME_MAX`]. Once the cause is removed, all reads and writes must succeed within the
//! same deadline. Within [`RECOVERY_MAX`], every replica must be in place and `coracle status` must
//! report no problem. Only the supervisor intervenes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use super::case::{CaseContext, CaseError, CaseReport};
use super::status::{self, CliStatus};
use crate::chaos::clock::FakeClock;
use crate::chaos::disk::Disk;
use crate::chaos::load::Load;
use crate::chaos::{testbed, workloads};
use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, NodeEnv, Setup, http_get};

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

/// Initial configuration of a scenario.
#[derive(Clone, Debug, Default)]
pub(super) struct ScenarioSetup {
    pub(super) nodes: usize,
    /// Size of each node's disk; `None` for plain directories.
    pub(super) disk_bytes: Option<u64>,
    /// Clock offset of each node in seconds; empty to use the machine's clock.
    pub(super) clocks: Vec<i64>,
    pub(super) settings: Vec<String>,
    /// Data directories of an existing cluster to start from.
    pub(super) copies: Vec<PathBuf>,
}

/// A running scenario.
pub(super) struct Scenario {
    began: Instant,
    pub(super) cluster: Cluster,
    pub(super) disks: Vec<Disk>,
    pub(super) clocks: Vec<FakeClock>,
    pub(super) dir: PathBuf,
    operator: Operator,
    start_load: Option<Load>,
    /// Nodes that are intentionally down.
    down: BTreeSet<usize>,
    /// Nodes with a duplicated data directory, which may exit any number of times.
    duplicates: BTreeSet<usize>,
    /// Times at which the supervisor restarts exited nodes.
    restart_at: BTreeMap<usize, Instant>,
    exits: BTreeMap<usize, Vec<String>>,
    notes: Vec<String>,
    wrong: Vec<String>,
}

/// Returns a node's loopback address. A copied cluster gets different addresses from its original.
fn address(config: &ScenarioSetup, at: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, if config.copies.is_empty() { 1 } else { 2 }, at as u8 + 1)
}

impl Scenario {
    /// Starts a cluster. Failing to form in time is a violation.
    pub(super) async fn open(
        ctx: &CaseContext,
        config: &ScenarioSetup,
    ) -> Result<Scenario, CaseError> {
        let (mut disks, mut clocks, mut envs) = (Vec::new(), Vec::new(), Vec::new());
        for at in 0..config.nodes {
            let node_env = prepare_node(ctx, config, at, &mut disks, &mut clocks)?;
            if let Some(copy) = config.copies.get(at) {
                fs::rename(copy, &node_env.dir).map_err(inconclusive)?;
            }
            envs.push(node_env);
        }
        let settings = SETTINGS.iter().copied().map(str::to_owned).chain(config.settings.clone());
        let setup = Setup {
            program: Some(ctx.program.clone()),
            nodes: config.nodes,
            shards: 4,
            settings: settings.collect(),
            envs,
            exists: !config.copies.is_empty(),
            ..Setup::default()
        };
        let cluster =
            Cluster::start_with(setup).await.map_err(|why| format!("startup failed: {why}"))?;
        let program = std::path::absolute(&ctx.program).map_err(inconclusive)?;
        let mut operator = Operator::new(&program, &ctx.dir);
        operator.endpoints = cluster.addresses();
        Ok(Scenario {
            began: Instant::now(),
            cluster,
            disks,
            clocks,
            dir: ctx.dir.clone(),
            operator,
            start_load: None,
            down: BTreeSet::new(),
            duplicates: BTreeSet::new(),
            restart_at: BTreeMap::new(),
            exits: BTreeMap::new(),
            notes: Vec::new(),
            wrong: Vec::new(),
        })
    }

    /// Starts the load. Its first writes must succeed.
    pub(super) async fn start_load(&mut self, ctx: &CaseContext) -> Result<(), CaseError> {
        let mut workloads = workloads::all(Instant::now());
        workloads.retain(|workload| WORKLOADS.contains(&workload.name()));
        let load = Load::start(&self.cluster, workloads, ctx.seed).await;
        self.start_load = Some(load.map_err(|why| format!("cannot start the load: {why}"))?);
        self.wait_available("initially", RESUME_MAX).await
    }

    /// Adds a node with a disk and a clock like the others; [`Scenario::start`] starts it.
    pub(super) fn join(
        &mut self,
        ctx: &CaseContext,
        config: &ScenarioSetup,
    ) -> Result<usize, CaseError> {
        let at = self.cluster.len();
        let node_env = prepare_node(ctx, config, at, &mut self.disks, &mut self.clocks)?;
        self.down.insert(at);
        Ok(self.cluster.add_with_env(node_env))
    }

    /// Adds a process that uses a copy of another node's directory at a new address.
    pub(super) fn add_clone(&mut self, dir: PathBuf) -> usize {
        let at = self.cluster.len();
        self.down.insert(at);
        self.duplicates.insert(at);
        let (address, log) = (address(&ScenarioSetup::default(), at), dir.with_extension("log"));
        self.cluster.add_with_env(NodeEnv { address, dir, log, wrapper: Vec::new() })
    }

    /// Marks a node as duplicated: it or its clone has to exit.
    pub(super) fn allow_exit(&mut self, at: usize) {
        self.duplicates.insert(at);
    }

    /// Returns how often a node has exited on its own.
    pub(super) fn exits(&self, at: usize) -> usize {
        self.exits.get(&at).map_or(0, Vec::len)
    }

    /// Stops a node with SIGTERM.
    pub(super) async fn stop(&mut self, at: usize) -> Result<(), CaseError> {
        self.down.insert(at);
        self.restart_at.remove(&at);
        Ok(self.cluster.terminate(at).await.map(drop)?)
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, at: usize) -> Result<(), CaseError> {
        self.down.insert(at);
        self.restart_at.remove(&at);
        Ok(self.cluster.kill(at)?)
    }

    pub(super) fn start(&mut self, at: usize) -> Result<(), CaseError> {
        self.down.remove(&at);
        self.cluster.restart(at).map_err(CaseError::Inconclusive)
    }

    /// Adds an informational line to the report.
    pub(super) fn note(&mut self, line: impl Into<String>) {
        self.notes.push(line.into());
    }

    /// Records a violation; the case continues.
    pub(super) fn wrong(&mut self, line: impl Into<String>) {
        self.wrong.push(line.into());
    }

    /// Runs one supervisor pass: detects exits and restarts the nodes that are due.
    fn supervise(&mut self) -> Result<(), CaseError> {
        let now = Instant::now();
        for at in (0..self.cluster.len()).filter(|at| !self.down.contains(at)) {
            if let Some(why) = testbed::exit_reason(&mut self.cluster, at) {
                self.exits.entry(at).or_default().push(why);
                self.cluster.kill(at)?;
                self.restart_at.insert(at, now + RESTART);
            }
            if self.restart_at.get(&at).is_some_and(|due| *due <= now) {
                self.restart_at.remove(&at);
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
        self.note(format!("{when}: available after {took:.1} s"));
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
            let serving =
                self.start_load.as_ref().map_or((true, true), |load| load.probes.available(began));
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
        let Some(load) = &self.start_load else { return Ok(()) };
        let gaps = load.probes.gaps(began, Instant::now());
        if gaps.reads.max(gaps.writes) > GAP_MAX {
            let (reads, writes) = (gaps.reads.as_secs_f64(), gaps.writes.as_secs_f64());
            self.wrong(format!("{when}: no reads for {reads:.1} s, no writes for {writes:.1} s"));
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
                self.note(format!("{when}: healthy after {took:.1} s"));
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
        let up = (0..self.cluster.len()).filter(|at| !self.down.contains(at));
        if let Some(ill) = testbed::health_problem(&self.cluster, up).await {
            return Some(ill.into());
        }
        // The status command rightly reports a node that stays down.
        if self.down.iter().any(|at| !self.duplicates.contains(at)) {
            return None;
        }
        match self.status().await {
            Ok(status) => status.problems(),
            Err(why) => Some(why),
        }
    }

    async fn status(&self) -> Result<CliStatus, String> {
        let members = (0..self.cluster.len()).filter(|at| !self.duplicates.contains(at));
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
                self.wrong(format!(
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
                    self.wrong(format!("n{} holds while idle: {}", at + 1, held.join(", ")));
                    break;
                }
                tokio::time::sleep(POLL).await;
            }
        }
    }

    /// Stops the load and checks the histories and logs.
    pub(super) async fn finish(
        mut self,
        result: Result<(), CaseError>,
    ) -> Result<CaseReport, CaseError> {
        match result {
            Err(CaseError::Inconclusive(why)) => return Err(CaseError::Inconclusive(why)),
            Err(CaseError::Violation(why)) => self.wrong(why),
            Ok(()) => {}
        }
        let mut operations = 0;
        if let Some(load) = self.start_load.take() {
            self.wrong.extend(load.probes.lost(self.began));
            let checked =
                load.finish(&self.cluster, &self.dir).await.map_err(CaseError::Inconclusive)?;
            operations = checked.operations;
            self.wrong.extend(checked.missing);
            self.wrong.extend(checked.found.into_iter().map(|finding| finding.text));
        }
        self.check_idle().await;
        for (at, exits) in &self.exits {
            let (count, last) = (exits.len(), exits.last().map_or("", String::as_str));
            let line = format!("n{} exited on its own {count} times: {last}", at + 1);
            match count > EXITS_MAX && !self.duplicates.contains(at) {
                true => self.wrong.push(line),
                false => self.notes.push(line),
            }
        }
        for at in 0..self.cluster.len() {
            let log = fs::read_to_string(self.cluster.log(at)).unwrap_or_default();
            self.wrong.extend(panics(&log).map(|panic| format!("n{}: {panic}", at + 1)));
        }
        Ok(CaseReport { operations, notes: self.notes, wrong: self.wrong })
    }
}

/// Prepares a node's address, directory, disk and clock.
fn prepare_node(
    ctx: &CaseContext,
    config: &ScenarioSetup,
    at: usize,
    disks: &mut Vec<Disk>,
    clocks: &mut Vec<FakeClock>,
) -> Result<NodeEnv, CaseError> {
    let name = format!("n{}", at + 1);
    let mut node_env = NodeEnv {
        address: address(config, at),
        dir: ctx.dir.join(&name),
        log: ctx.dir.join(&name).with_extension("log"),
        wrapper: Vec::new(),
    };
    if let Some(bytes) = config.disk_bytes {
        let disk = Disk::make(&ctx.dir, &name, bytes).map_err(CaseError::Inconclusive)?;
        disk.check_supported().map_err(CaseError::Inconclusive)?;
        node_env.dir = disk.folder().join("data");
        disks.push(disk);
    }
    if let Some(seconds) = config.clocks.get(at) {
        let clock = FakeClock::make(ctx.dir.join(&name).with_extension("clock"));
        let clock = clock.map_err(CaseError::Inconclusive)?;
        clock.check_supported().map_err(CaseError::Inconclusive)?;
        clock.set(*seconds).map_err(CaseError::Inconclusive)?;
        node_env.wrapper = clock.wrapper();
        clocks.push(clock);
    }
    Ok(node_env)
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
