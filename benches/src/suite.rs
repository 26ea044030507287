//! Runs the rounds of a report: every cell in turn, with compared systems back to back. `rig`
//! starts the systems and `aims` evaluates the results.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::limit::alone;
use crate::limit::disk;
use crate::limit::echo::{self, Frames};
use crate::load::{self, Plan, Tallies};
use crate::port::System;
use crate::report::Row;
use crate::results::Results;
use crate::rig::{Rig, RigPlan, cluster_plan, scan};
use crate::stages::{self, Seen};
use crate::workload::{Distribution, Kind, Mix, Workload, ycsb};

/// Number of callers in most cells.
pub const CALLERS: usize = 256;

/// Callers in the batch cells: as many operations in flight as eight maximum-size etcd batches.
const CALLERS_WIDE: usize = 1_024;
const BATCH: usize = 128;

/// Duration and repetition of the measurements.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Rounds over all cells.
    pub rounds: usize,
    /// Measurement time per cell.
    pub window: Duration,
    /// Warm-up time per cell.
    pub warmup: Duration,
    /// Duration of the overload.
    pub overload: Duration,
    /// Measurement time for an idle cluster.
    pub idle: Duration,
}

impl Pace {
    /// Finishes within 8 minutes.
    pub const QUICK: Pace = Pace {
        rounds: 1,
        window: Duration::from_secs(3),
        warmup: Duration::from_secs(1),
        overload: Duration::from_secs(10),
        idle: Duration::from_secs(8),
    };
    /// Finishes within 75 minutes, including the scaling axes.
    pub const FULL: Pace = Pace {
        rounds: 3,
        window: Duration::from_secs(8),
        warmup: Duration::from_secs(2),
        overload: Duration::from_secs(30),
        idle: Duration::from_secs(30),
    };
}

/// A run of the suite.
pub struct Suite<'a> {
    /// The systems under test.
    pub rig: &'a Rig,
    /// Durations and rounds.
    pub pace: Pace,
    /// Destination of the results.
    pub results: &'a mut Results,
    /// Callback for progress messages.
    pub said: &'a dyn Fn(&str),
}

impl Suite<'_> {
    /// Runs all rounds.
    pub async fn run(&mut self) -> Result<(), Failure> {
        let idle = self.rig.idle_cores(self.pace.warmup * 3).await;
        for (name, cores) in ["coracle", "etcd", "redis"].iter().zip(idle) {
            self.results.note_figure(&format!("idle neighbour/{name}"), cores);
        }
        for round in 1..=self.pace.rounds {
            (self.said)(&format!("round {round} of {}", self.pace.rounds));
            self.disk().await?;
            self.gets().await?;
            // Scan before the puts, whose compactions continue into the following cells.
            self.scans().await?;
            self.puts().await?;
            self.unary().await?;
            self.one_caller().await?;
            self.half_rate().await?;
            self.batches().await?;
            for letter in 'a'..='f' {
                self.ycsb(letter).await?;
            }
        }
        Ok(())
    }

    fn plan(&self, callers: usize) -> Plan {
        let (warmup, window) = (self.pace.warmup, self.pace.window);
        Plan { callers, rate: 0, warmup, window, batch: 1 }
    }

    /// Runs a load, records one row for all its operations, and returns the rate.
    async fn cell(
        &mut self,
        cell: &str,
        system: &System,
        workload: &Workload,
        plan: Plan,
    ) -> Result<f64, Failure> {
        let tallies = load::run(system, workload, plan).await?;
        Ok(self.keep(cell, &tallies, plan))
    }

    /// Runs a cell on Coracle and also records the node metrics.
    async fn seen(
        &mut self,
        cell: &str,
        system: &System,
        workload: &Workload,
        plan: Plan,
    ) -> Result<Seen, Failure> {
        let warmup = Plan { window: plan.warmup, warmup: Duration::ZERO, ..plan };
        load::run(system, workload, warmup).await?;
        let plan = Plan { warmup: Duration::ZERO, ..plan };
        let doing = load::run(system, workload, plan);
        let (tallies, seen) = stages::watch(&self.rig.cluster, self.rig.clients(), doing).await?;
        self.keep(cell, &tallies, plan);
        self.results.note_seen(cell, seen.clone());
        Ok(seen)
    }

    fn keep(&mut self, cell: &str, tallies: &Tallies, plan: Plan) -> f64 {
        let row = Row::new(cell, &tallies.all(), plan.window);
        let rate = row.per_second;
        let failed: u64 = row.errors.values().sum();
        let errors = if failed > 0 { format!(", failed: {:?}", row.errors) } else { String::new() };
        let [p50, p99, ..] = row.latencies;
        (self.said)(&format!("{cell}: {rate:.0}/s, p50 {p50:.1?}, p99 {p99:.1?}{errors}"));
        self.results.note(cell, row);
        rate
    }

    fn figure(&mut self, cell: &str, figure: f64) {
        (self.said)(&format!("{cell}: {figure:.0}/s"));
        self.results.note_figure(cell, figure);
    }

    async fn disk(&mut self) -> Result<(), Failure> {
        let (dir, window) = (self.rig.dir().to_owned(), self.pace.window);
        let measured = tokio::task::spawn_blocking(move || disk::run(&dir, 1, 4 << 10, window));
        let tally = measured.await.map_err(Failure::of("measure the disk"))??;
        self.results.note("disk", Row::new("disk", &tally, window));
        let (window, alone) = (self.pace.window / 2, &self.rig.alone);
        let singly = tokio::task::block_in_place(|| alone::singly(alone, window))?;
        self.results.note("rocksdb singly", Row::new("rocksdb singly", &singly, window));
        for (cell, threads, batch) in [("64 threads", 64, 1), ("batches of 256", 1, 256)] {
            let rate = tokio::task::block_in_place(|| alone.puts(threads, batch, window))?;
            self.figure(&format!("rocksdb {cell}"), rate);
        }
        Ok(())
    }

    async fn gets(&mut self) -> Result<(), Failure> {
        let rig = self.rig;
        let workload = rig.workload.doing(Mix::reads(100), Distribution::Uniform);
        let plan = self.plan(CALLERS);
        self.cell("get/etcd", &rig.etcd_callers, &workload, plan).await?;
        self.seen("get/coracle", &rig.coracle, &workload, plan).await?;
        self.echo(Kind::Get, &workload).await?;
        let (window, threads) = (self.pace.window, cores());
        let rate = tokio::task::block_in_place(|| rig.alone.gets(threads, window))?;
        self.figure("get/rocksdb", rate);
        self.cell("get/redis", &rig.redis_callers, &workload, plan).await?;
        Ok(())
    }

    /// Measures the echo server with the frames that pipelines to three nodes would carry.
    async fn echo(&mut self, kind: Kind, workload: &Workload) -> Result<(), Failure> {
        let window = self.pace.window;
        let (streams, in_flight) = (3, 2);
        let operations = CALLERS / streams / in_flight;
        let frames = Frames { streams, in_flight, operations, kind, window };
        let rate = echo::frames(self.rig.echo, workload, frames).await?;
        self.figure(&format!("{}/echo", kind.name()), rate);
        Ok(())
    }

    async fn puts(&mut self) -> Result<(), Failure> {
        let rig = self.rig;
        let workload = rig.workload.doing(Mix::reads(0), Distribution::Uniform);
        let plan = self.plan(CALLERS);
        self.cell("put/etcd", &rig.etcd_callers, &workload, plan).await?;
        let seen = self.seen("put/coracle", &rig.coracle, &workload, plan).await?;
        self.three("put", &seen, &workload)?;
        self.echo(Kind::Put, &workload).await?;
        self.cell("put/redis", &rig.redis_callers, &workload, plan).await?;
        Ok(())
    }

    /// Measures three plain RocksDBs at the puts per sync that the nodes reached.
    fn three(&mut self, cell: &str, seen: &Seen, workload: &Workload) -> Result<(), Failure> {
        let puts = self.results.rate(&format!("{cell}/coracle")).unwrap_or(0.0);
        let batch = seen.syncs_per_second.map_or(1.0, |syncs| (puts / syncs).round().max(1.0));
        self.results.note_figure(&format!("{cell}/puts per sync"), batch);
        let (dir, window) = (self.rig.dir(), self.pace.window);
        let rate =
            tokio::task::block_in_place(|| alone::three(dir, workload, batch as usize, window))?;
        self.figure(&format!("{cell}/rocksdb"), rate);
        Ok(())
    }

    async fn unary(&mut self) -> Result<(), Failure> {
        let (rig, plan) = (self.rig, self.plan(CALLERS));
        for kind in [Kind::Get, Kind::Put] {
            let reads = if kind == Kind::Get { 100 } else { 0 };
            let workload = rig.workload.doing(Mix::reads(reads), Distribution::Uniform);
            let cell = |system: &str| format!("unary {}/{system}", kind.name());
            self.cell(&cell("etcd"), &rig.etcd_callers, &workload, plan).await?;
            self.cell(&cell("coracle"), &rig.unary, &workload, plan).await?;
            self.cell(&cell("echo"), &rig.echo_callers, &workload, plan).await?;
        }
        Ok(())
    }

    async fn one_caller(&mut self) -> Result<(), Failure> {
        let (rig, plan) = (self.rig, self.plan(1));
        for (name, reads) in [("one put", 0), ("one get", 100)] {
            let workload = rig.workload.doing(Mix::reads(reads), Distribution::Uniform);
            self.cell(&format!("{name}/etcd"), &rig.etcd_callers, &workload, plan).await?;
            self.cell(&format!("{name}/coracle"), &rig.coracle, &workload, plan).await?;
        }
        Ok(())
    }

    /// Measures an open loop at half of etcd's peak rate.
    async fn half_rate(&mut self) -> Result<(), Failure> {
        let rig = self.rig;
        for (name, reads) in [("put", 0), ("get", 100)] {
            let workload = rig.workload.doing(Mix::reads(reads), Distribution::Uniform);
            let peak = self.results.rate(&format!("{name}/etcd")).unwrap_or(0.0);
            let plan = Plan { rate: (peak / 2.0).max(1.0) as u64, ..self.plan(CALLERS) };
            self.cell(&format!("half {name}/etcd"), &rig.etcd_callers, &workload, plan).await?;
            self.cell(&format!("half {name}/coracle"), &rig.coracle, &workload, plan).await?;
        }
        Ok(())
    }

    async fn batches(&mut self) -> Result<(), Failure> {
        let rig = self.rig;
        for (name, reads) in [("put", 0), ("get", 100)] {
            let workload = rig.workload.doing(Mix::reads(reads), Distribution::Uniform);
            let plan = Plan { batch: BATCH, ..self.plan(CALLERS_WIDE / BATCH) };
            self.cell(&format!("batch {name}/etcd"), &rig.etcd_callers, &workload, plan).await?;
            let (cell, plan) = (format!("batch {name}/coracle"), self.plan(CALLERS_WIDE));
            let seen = self.seen(&cell, &rig.coracle, &workload, plan).await?;
            if name == "put" {
                self.three("batch put", &seen, &workload)?;
            }
        }
        Ok(())
    }

    async fn scans(&mut self) -> Result<(), Failure> {
        let (rig, pace) = (self.rig, self.pace);
        let alone = async || tokio::task::block_in_place(|| rig.alone.scan());
        let rate = bytes_per_second(pace, alone).await?;
        self.figure("scan/rocksdb", rate / 1e6);
        let ours = async || scan(&rig.clients()[0]).await.map(|(_, bytes)| bytes);
        let rate = bytes_per_second(pace, ours).await?;
        self.figure("scan/coracle", rate / 1e6);
        Ok(())
    }

    async fn ycsb(&mut self, letter: char) -> Result<(), Failure> {
        let Some((mix, distribution)) = ycsb(letter) else { return Ok(()) };
        let (rig, plan) = (self.rig, self.plan(CALLERS));
        let workload = rig.workload.doing(mix, distribution);
        for system in [&rig.etcd_callers, &rig.coracle] {
            let name = if system.name == "etcd" { "etcd" } else { "coracle" };
            self.cell(&format!("ycsb {letter}/{name}"), system, &workload, plan).await?;
        }
        Ok(())
    }
}

/// Measures the throughput of back-to-back full scans, after a warm-up.
async fn bytes_per_second(
    pace: Pace,
    scan: impl AsyncFn() -> Result<u64, Failure>,
) -> Result<f64, Failure> {
    let warm = Instant::now() + pace.warmup;
    while Instant::now() < warm {
        scan().await?;
    }
    let (began, mut bytes) = (Instant::now(), 0);
    while began.elapsed() < pace.window {
        bytes += scan().await?;
    }
    Ok(bytes as f64 / began.elapsed().as_secs_f64())
}

/// Returns the number of cores on this machine.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Measures five idle nodes by shard count: CPU per node and total memory.
pub async fn idle(
    plan: &RigPlan,
    window: Duration,
    results: &mut Results,
    said: &dyn Fn(&str),
) -> Result<(), Failure> {
    for shards in [16, 64] {
        let cluster = Cluster::start(&cluster_plan(plan, 5, shards)).await?;
        // Let elections and leader balancing finish.
        tokio::time::sleep(window).await;
        let (began, before) = (Instant::now(), cluster.processor_time());
        tokio::time::sleep(window).await;
        let used = cluster.processor_time().saturating_sub(before).as_secs_f64();
        let each = used / began.elapsed().as_secs_f64() / 5.0;
        let memory = cluster.memory_bytes() as f64 / f64::from(1 << 20);
        said(&format!("idle, {shards} shards: {:.1} % of a core per node", each * 100.0));
        results.note_figure(&format!("idle {shards}/cores"), each);
        results.note_figure(&format!("idle {shards}/memory"), memory);
        cluster.stop().await;
    }
    Ok(())
}
