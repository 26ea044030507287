//! Runs the cluster of one case: processes, disks, clocks, a checked load, and a supervisor that
//! restarts exited nodes as systemd does. Defines the recovery deadlines and the checks common to
//! all cases: no panic, no lost write, no crash loop.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use super::status::{self, Status};
use super::{Broke, Room, Shown};
use crate::chaos::clock::Clock;
use crate::chaos::disk::Disk;
use crate::chaos::load::Load;
use crate::chaos::{desk, site};
use crate::cluster::process::{Cluster, Place, Setup, http_get};

/// Deadline for reads and writes to resume once nothing prevents them.
pub(super) const BACK_MAX: Duration = Duration::from_secs(10);
/// Deadline for all replicas to be in place and caught up.
pub(super) const WELL_MAX: Duration = Duration::from_secs(60);
/// Longest allowed gap between responses while available: a few elections on a busy machine.
const GAP_MAX: Duration = Duration::from_secs(5);
/// `RestartSec` of `deploy/coracle.service`.
const RESTART: Duration = Duration::from_secs(2);
/// Number of exits above which a node counts as crash-looping.
const ENDS_MAX: usize = 3;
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
const HELD: &[&str] = &[
    "coracle_requests_in_flight",
    "coracle_memory_bytes{part=\"requests\"}",
    "coracle_memory_bytes{part=\"log_queue\"}",
];

/// Initial configuration of a scenario.
#[derive(Clone, Debug, Default)]
pub(super) struct Opening {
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
pub(super) struct Scene {
    began: Instant,
    pub(super) cluster: Cluster,
    pub(super) disks: Vec<Disk>,
    pub(super) clocks: Vec<Clock>,
    pub(super) dir: PathBuf,
    program: PathBuf,
    load: Option<Load>,
    /// Nodes that are intentionally down.
    down: BTreeSet<usize>,
    /// Nodes with a duplicated data directory, which may exit any number of times.
    doubles: BTreeSet<usize>,
    /// Times at which the supervisor restarts exited nodes.
    again: BTreeMap<usize, Instant>,
    ends: BTreeMap<usize, Vec<String>>,
    told: Vec<String>,
    wrong: Vec<String>,
}

/// Returns a node's loopback address. A copied cluster gets different addresses from its original.
fn address(opening: &Opening, at: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, if opening.copies.is_empty() { 1 } else { 2 }, at as u8 + 1)
}

impl Scene {
    /// Starts a cluster. Failing to form in time is a violation.
    pub(super) async fn open(room: &Room, opening: &Opening) -> Result<Scene, Broke> {
        let (mut disks, mut clocks, mut places) = (Vec::new(), Vec::new(), Vec::new());
        for at in 0..opening.nodes {
            let place = seat(room, opening, at, &mut disks, &mut clocks)?;
            if let Some(copy) = opening.copies.get(at) {
                fs::rename(copy, &place.dir).map_err(untried)?;
            }
            places.push(place);
        }
        let settings = SETTINGS.iter().copied().map(str::to_owned).chain(opening.settings.clone());
        let setup = Setup {
            program: Some(room.program.clone()),
            nodes: opening.nodes,
            shards: 4,
            settings: settings.collect(),
            places,
            exists: !opening.copies.is_empty(),
            ..Setup::default()
        };
        let cluster =
            Cluster::start_as(setup).await.map_err(|why| format!("startup failed: {why}"))?;
        Ok(Scene {
            began: Instant::now(),
            cluster,
            disks,
            clocks,
            dir: room.dir.clone(),
            program: room.program.clone(),
            load: None,
            down: BTreeSet::new(),
            doubles: BTreeSet::new(),
            again: BTreeMap::new(),
            ends: BTreeMap::new(),
            told: Vec::new(),
            wrong: Vec::new(),
        })
    }

    /// Starts the load. Its first writes must succeed.
    pub(super) async fn load(&mut self, room: &Room) -> Result<(), Broke> {
        let mut desks = desk::all(Instant::now());
        desks.retain(|desk| WORKLOADS.contains(&desk.name()));
        let load = Load::start(&self.cluster, desks, room.seed).await;
        self.load = Some(load.map_err(|why| format!("cannot start the load: {why}"))?);
        self.flows("initially", BACK_MAX).await
    }

    /// Adds a node with a disk and a clock like the others; [`Scene::start`] starts it.
    pub(super) fn join(&mut self, room: &Room, opening: &Opening) -> Result<usize, Broke> {
        let at = self.cluster.len();
        let place = seat(room, opening, at, &mut self.disks, &mut self.clocks)?;
        self.down.insert(at);
        Ok(self.cluster.place(place))
    }

    /// Adds a process that uses a copy of another node's directory at a new address.
    pub(super) fn add_clone(&mut self, dir: PathBuf) -> usize {
        let at = self.cluster.len();
        self.down.insert(at);
        self.doubles.insert(at);
        let (address, log) = (address(&Opening::default(), at), dir.with_extension("log"));
        self.cluster.place(Place { address, dir, log, through: Vec::new() })
    }

    /// Marks a node as duplicated: it or its clone has to exit.
    pub(super) fn may_end(&mut self, at: usize) {
        self.doubles.insert(at);
    }

    /// Returns how often a node has exited on its own.
    pub(super) fn ends(&self, at: usize) -> usize {
        self.ends.get(&at).map_or(0, Vec::len)
    }

    /// Stops a node with SIGTERM.
    pub(super) async fn stop(&mut self, at: usize) -> Result<(), Broke> {
        self.down.insert(at);
        self.again.remove(&at);
        Ok(self.cluster.terminate(at).await.map(drop)?)
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, at: usize) -> Result<(), Broke> {
        self.down.insert(at);
        self.again.remove(&at);
        Ok(self.cluster.kill(at)?)
    }

    pub(super) fn start(&mut self, at: usize) -> Result<(), Broke> {
        self.down.remove(&at);
        self.cluster.restart(at).map_err(Broke::Untried)
    }

    /// Adds an informational line to the report.
    pub(super) fn tell(&mut self, line: impl Into<String>) {
        self.told.push(line.into());
    }

    /// Records a violation; the case continues.
    pub(super) fn wrong(&mut self, line: impl Into<String>) {
        self.wrong.push(line.into());
    }

    /// Runs one supervisor pass: detects exits and restarts the nodes that are due.
    fn tend(&mut self) -> Result<(), Broke> {
        let now = Instant::now();
        for at in (0..self.cluster.len()).filter(|at| !self.down.contains(at)) {
            if let Some(why) = site::ended(&mut self.cluster, at) {
                self.ends.entry(at).or_default().push(why);
                self.cluster.kill(at)?;
                self.again.insert(at, now + RESTART);
            }
            if self.again.get(&at).is_some_and(|due| *due <= now) {
                self.again.remove(&at);
                self.cluster.restart(at).map_err(Broke::Untried)?;
            }
        }
        Ok(())
    }

    /// Sleeps while running the supervisor.
    pub(super) async fn pass(&mut self, lasts: Duration) -> Result<(), Broke> {
        let until = Instant::now() + lasts;
        while Instant::now() < until {
            self.tend()?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until every shard serves reads and writes. A timeout is a violation.
    pub(super) async fn flows(&mut self, when: &str, within: Duration) -> Result<(), Broke> {
        self.flow(when, (true, true), within).await
    }

    /// Waits until every shard serves the selected kinds of request.
    pub(super) async fn flow(
        &mut self,
        when: &str,
        (reads, writes): (bool, bool),
        within: Duration,
    ) -> Result<(), Broke> {
        let took = self.wait_flow(when, (reads, writes), within).await?.as_secs_f64();
        self.tell(format!("{when}: available after {took:.1} s"));
        Ok(())
    }

    /// Returns the time until requests sent from now on succeed.
    async fn wait_flow(
        &mut self,
        when: &str,
        (reads, writes): (bool, bool),
        within: Duration,
    ) -> Result<Duration, Broke> {
        let began = Instant::now();
        loop {
            self.tend()?;
            let flows = self.load.as_ref().map_or((true, true), |load| load.probes.flow(began));
            if (flows.0 || !reads) && (flows.1 || !writes) {
                return Ok(began.elapsed());
            }
            if began.elapsed() >= within {
                let (reads, writes) = flows;
                let why =
                    format!("{when}: after {within:?}, readable: {reads}, writable: {writes}");
                return Err(Broke::Finding(why));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Checks that every shard serves reads and writes for `lasts` without a long gap, and still
    /// does at the end.
    pub(super) async fn go_on(&mut self, when: &str, lasts: Duration) -> Result<(), Broke> {
        let began = Instant::now();
        self.pass(lasts).await?;
        self.wait_flow(when, (true, true), GAP_MAX).await?;
        let Some(load) = &self.load else { return Ok(()) };
        let gaps = load.probes.gaps(began, Instant::now());
        if gaps.reads.max(gaps.writes) > GAP_MAX {
            let (reads, writes) = (gaps.reads.as_secs_f64(), gaps.writes.as_secs_f64());
            self.wrong(format!("{when}: no reads for {reads:.1} s, no writes for {writes:.1} s"));
        }
        Ok(())
    }

    /// Waits until all nodes that should run are ready, all shards are fully replicated, and
    /// `coracle status` reports no problem. Only the supervisor intervenes.
    pub(super) async fn well(&mut self, when: &str) -> Result<(), Broke> {
        let began = Instant::now();
        loop {
            self.tend()?;
            let Some(why) = self.ill().await else {
                let took = began.elapsed().as_secs_f64();
                self.tell(format!("{when}: healthy after {took:.1} s"));
                return Ok(());
            };
            if began.elapsed() >= WELL_MAX {
                let why = format!("{when}: still unhealthy after {WELL_MAX:?}: {why}");
                return Err(Broke::Finding(why));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn ill(&self) -> Option<String> {
        let up = (0..self.cluster.len()).filter(|at| !self.down.contains(at));
        if let Some(ill) = site::ill(&self.cluster, up).await {
            return Some(ill.into());
        }
        // The status command rightly reports a node that stays down.
        if self.down.iter().any(|at| !self.doubles.contains(at)) {
            return None;
        }
        match self.status() {
            Ok(status) => status.wrong(),
            Err(why) => Some(why),
        }
    }

    fn status(&self) -> Result<Status, String> {
        let members = (0..self.cluster.len()).filter(|at| !self.doubles.contains(at));
        let addresses: Vec<&str> = members.map(|at| self.cluster.address(at)).collect();
        status::ask(&self.program, &addresses)
    }

    /// Checks that `coracle status` reports `problem` for a node in time.
    pub(super) async fn is_named(&mut self, at: usize, problem: &str) -> Result<(), Broke> {
        let began = Instant::now();
        loop {
            self.tend()?;
            let status = self.status().map_err(Broke::Untried)?;
            // Node ids were assigned in address order.
            if status.names(at + 1, problem) {
                return Ok(());
            }
            if began.elapsed() >= BACK_MAX {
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
    async fn at_rest(&mut self) {
        let began = Instant::now();
        for at in 0..self.cluster.len() {
            loop {
                // Other checks detect unreachable nodes.
                let metrics = http_get(self.cluster.http(at), "/metrics").await;
                let held = metrics.map_or_else(|_| Vec::new(), |metrics| held(&metrics));
                if held.is_empty() {
                    break;
                }
                if began.elapsed() >= BACK_MAX {
                    self.wrong(format!("n{} holds while idle: {}", at + 1, held.join(", ")));
                    break;
                }
                tokio::time::sleep(POLL).await;
            }
        }
    }

    /// Stops the load and checks the histories and logs.
    pub(super) async fn end(mut self, played: Result<(), Broke>) -> Result<Shown, Broke> {
        match played {
            Err(Broke::Untried(why)) => return Err(Broke::Untried(why)),
            Err(Broke::Finding(why)) => self.wrong(why),
            Ok(()) => {}
        }
        let mut operations = 0;
        if let Some(load) = self.load.take() {
            self.wrong.extend(load.probes.lost(self.began));
            let judged = load.end(&self.cluster, &self.dir).await.map_err(Broke::Untried)?;
            operations = judged.operations;
            self.wrong.extend(judged.missing);
            self.wrong.extend(judged.found.into_iter().map(|finding| finding.text));
        }
        self.at_rest().await;
        for (at, ends) in &self.ends {
            let (count, last) = (ends.len(), ends.last().map_or("", String::as_str));
            let line = format!("n{} exited on its own {count} times: {last}", at + 1);
            match count > ENDS_MAX && !self.doubles.contains(at) {
                true => self.wrong.push(line),
                false => self.told.push(line),
            }
        }
        for at in 0..self.cluster.len() {
            let log = fs::read_to_string(self.cluster.log(at)).unwrap_or_default();
            self.wrong.extend(panics(&log).map(|panic| format!("n{}: {panic}", at + 1)));
        }
        Ok(Shown { operations, told: self.told, wrong: self.wrong })
    }
}

/// Prepares a node's address, directory, disk and clock.
fn seat(
    room: &Room,
    opening: &Opening,
    at: usize,
    disks: &mut Vec<Disk>,
    clocks: &mut Vec<Clock>,
) -> Result<Place, Broke> {
    let name = format!("n{}", at + 1);
    let mut place = Place {
        address: address(opening, at),
        dir: room.dir.join(&name),
        log: room.dir.join(&name).with_extension("log"),
        through: Vec::new(),
    };
    if let Some(bytes) = opening.disk_bytes {
        let disk = Disk::make(&room.dir, &name, bytes).map_err(Broke::Untried)?;
        disk.is_real().map_err(Broke::Untried)?;
        place.dir = disk.folder().join("data");
        disks.push(disk);
    }
    if let Some(seconds) = opening.clocks.get(at) {
        let clock = Clock::make(room.dir.join(&name).with_extension("clock"));
        let clock = clock.map_err(Broke::Untried)?;
        clock.is_ours().map_err(Broke::Untried)?;
        clock.set(*seconds).map_err(Broke::Untried)?;
        place.through = clock.through();
        clocks.push(clock);
    }
    Ok(place)
}

/// Lists the request and log queue gauges that are nonzero or missing.
fn held(metrics: &str) -> Vec<String> {
    let told: BTreeMap<&str, &str> =
        metrics.lines().filter_map(|line| line.rsplit_once(' ')).collect();
    let of = |name: &&str| match told.get(name) {
        Some(&"0") => None,
        value => Some(format!("{name} {}", value.unwrap_or(&"is missing"))),
    };
    HELD.iter().filter_map(of).collect()
}

/// Converts an I/O error of the harness into an inconclusive result.
pub(super) fn untried(error: std::io::Error) -> Broke {
    Broke::Untried(error.to_string())
}

/// Returns the distinct panics in a log, with location and message.
fn panics(log: &str) -> impl Iterator<Item = String> {
    let lines: Vec<&str> = log.lines().collect();
    let at = (0..lines.len()).filter(|at| lines[*at].contains("panicked at"));
    let told: BTreeSet<String> = at
        .map(|at| format!("{} {}", lines[at], lines.get(at + 1).copied().unwrap_or_default()))
        .collect();
    told.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_held_at_rest_is_found() {
        let metrics = "# HELP coracle_requests_in_flight Requests being worked on.\n\
            coracle_requests_in_flight 0\ncoracle_memory_bytes{part=\"rows\"} 7\n\
            coracle_memory_bytes{part=\"requests\"} 31\n";
        let queue = "coracle_memory_bytes{part=\"log_queue\"} is missing";
        assert_eq!(held(metrics), ["coracle_memory_bytes{part=\"requests\"} 31", queue]);
    }

    #[test]
    fn each_panic_is_told_once() {
        let log = "INFO started\nthread 'a' panicked at src/a.rs:1:2:\nno\nINFO\n\
            thread 'a' panicked at src/a.rs:1:2:\nno\nthread 'b' panicked at src/b.rs:3:4:";
        let told: Vec<String> = panics(log).collect();
        assert_eq!(told.len(), 2);
        assert!(told[0].ends_with("src/a.rs:1:2: no"), "{told:?}");
    }
}
