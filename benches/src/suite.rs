//! Runs the rounds of a report: every cell in turn, with compared systems back to back. `systems`
//! starts the systems and `report_run` publishes the results.

use std::time::{Duration, Instant};

use crate::binding::System;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::limit::disk;
use crate::limit::echo::{self, FrameOptions};
use crate::limit::rocksdb;
use crate::load::{self, LoadOptions, Tallies};
use crate::report::{Row, cores};
use crate::results::Results;
use crate::rounds::{announced, turns};
use crate::stages::{self, ClusterStats};
use crate::systems::{ComparedSystems, SystemsOptions, cluster_options, scan};
use crate::workload::{Distribution, Mix, OpKind, Workload, ycsb};

/// Number of callers in most cells.
pub const CALLERS: usize = 256;

/// Callers in the batch cells: as many operations in flight as eight maximum-size etcd batches.
pub const CALLERS_WIDE: usize = 1_024;
/// Keys in one such batch.
pub const BATCH: usize = 128;

/// Callers of YCSB E. etcd's scans are slow, so those of more callers could
/// outlast the measurement.
pub const CALLERS_SCANNING: usize = 8;

/// Nodes of the idle clusters.
pub const IDLE_NODES: usize = 5;
/// Shards of the idle clusters.
pub const IDLE_SHARDS: [u32; 2] = [16, 64];

/// Duration and repetition of the measurements.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Rounds over all cells.
    pub rounds: usize,
    /// Measurement time per cell; half of it for YCSB.
    pub window: Duration,
    /// Warm-up time per cell.
    pub warmup: Duration,
    /// Duration of the overload.
    pub overload: Duration,
    /// Measurement time for an idle cluster.
    pub idle: Duration,
}

impl Timing {
    /// The timing of `report --quick`.
    pub const QUICK: Timing = Timing { rounds: 1, window: Duration::from_secs(3), ..Timing::FULL };
    /// The default timing.
    pub const FULL: Timing = Timing {
        rounds: 3,
        window: Duration::from_secs(4),
        warmup: Duration::from_secs(1),
        overload: Duration::from_secs(12),
        idle: Duration::from_secs(8),
    };
    /// The timing of `report --long`.
    pub const LONG: Timing = Timing {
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
    pub systems: &'a ComparedSystems,
    /// Durations and rounds.
    pub timing: Timing,
    /// Destination of the results.
    pub results: &'a mut Results,
    /// Callback for progress messages.
    pub progress: &'a dyn Fn(&str),
}

impl Suite<'_> {
    /// Runs all rounds.
    pub async fn run(&mut self) -> Result<(), Failure> {
        let idle = self.systems.idle_cores(self.timing.warmup * 3).await;
        for (name, cores) in ["coracle", "etcd", "valkey"].iter().zip(idle) {
            (self.progress)(&format!("{name} uses {cores:.3} cores while it is idle"));
        }
        // Before any write, so that both stores hold the preloaded data in every round.
        for _ in 0..self.timing.rounds {
            self.scans().await?;
        }
        for _ in announced(self.timing.rounds, self.progress) {
            self.gets().await?;
            self.puts().await?;
            self.unary().await?;
            self.one_caller("one put", 0).await?;
            self.one_caller("one get", 100).await?;
            self.batches().await?;
            self.valkey().await?;
            for letter in ['a', 'b'] {
                self.ycsb(letter, self.opts(CALLERS)).await?;
            }
        }
        self.limits().await?;
        // Last, because its inserts change the data set.
        for _ in 0..self.timing.rounds {
            self.ycsb('e', self.opts(CALLERS_SCANNING)).await?;
        }
        Ok(())
    }

    async fn valkey(&mut self) -> Result<(), Failure> {
        let (systems, opts) = (self.systems, self.opts(CALLERS));
        for (name, reads) in [("get", 100), ("put", 0)] {
            let workload = systems.workload.with_mix(Mix::reads(reads), Distribution::Uniform);
            let batches = LoadOptions { batch: BATCH, ..self.opts(CALLERS_WIDE / BATCH) };
            for (load, opts) in [("batch", batches), ("unary", opts), ("one", self.opts(1))] {
                let cell = format!("{load} {name}/valkey");
                self.cell(&cell, &systems.redis_callers, &workload, opts).await?;
            }
        }
        Ok(())
    }

    /// Measures the limits that have only one round. The page does not show them.
    async fn limits(&mut self) -> Result<(), Failure> {
        let (systems, opts) = (self.systems, self.opts(CALLERS));
        for (name, reads) in [("get", 100), ("put", 0)] {
            let workload = systems.workload.with_mix(Mix::reads(reads), Distribution::Uniform);
            self.cell(&format!("unary {name}/echo"), &systems.echo_callers, &workload, opts)
                .await?;
        }
        self.echo(OpKind::Put, &systems.workload).await?;
        self.disk().await
    }

    fn opts(&self, callers: usize) -> LoadOptions {
        let (warmup, window) = (self.timing.warmup, self.timing.window);
        LoadOptions { callers, rate: 0, warmup, window, batch: 1 }
    }

    /// Runs a load, records one row for all its operations, and returns the rate.
    async fn cell(
        &mut self,
        cell: &str,
        system: &System,
        workload: &Workload,
        opts: LoadOptions,
    ) -> Result<f64, Failure> {
        let tallies = load::run(system, workload, opts).await?;
        Ok(self.record_row(cell, &tallies, opts))
    }

    /// Runs a cell on Coracle, and returns the node metrics.
    async fn cell_with_stats(
        &mut self,
        cell: &str,
        system: &System,
        workload: &Workload,
        opts: LoadOptions,
    ) -> Result<ClusterStats, Failure> {
        let warmup = LoadOptions { window: opts.warmup, warmup: Duration::ZERO, ..opts };
        load::run(system, workload, warmup).await?;
        let opts = LoadOptions { warmup: Duration::ZERO, ..opts };
        let work = load::run(system, workload, opts);
        let (tallies, seen) = stages::with_stats(&self.systems.cluster, work).await?;
        self.record_row(cell, &tallies, opts);
        Ok(seen)
    }

    fn record_row(&mut self, cell: &str, tallies: &Tallies, opts: LoadOptions) -> f64 {
        let row = Row::new(cell, &tallies.all(), opts.window);
        let rate = row.per_second;
        let failed: u64 = row.errors.values().sum();
        let errors = if failed > 0 { format!(", failed: {:?}", row.errors) } else { String::new() };
        let [p50, p99, ..] = row.latencies;
        (self.progress)(&format!("{cell}: {rate:.0}/s, p50 {p50:.1?}, p99 {p99:.1?}{errors}"));
        self.results.record(cell, row);
        rate
    }

    fn figure(&mut self, cell: &str, figure: f64) {
        (self.progress)(&format!("{cell}: {figure:.0}/s"));
        self.results.record_figure(cell, figure);
    }

    async fn disk(&mut self) -> Result<(), Failure> {
        let (dir, window) = (self.systems.dir().to_owned(), self.timing.window / 2);
        let measured = tokio::task::spawn_blocking(move || disk::run(&dir, 1, 4 << 10, window));
        let tally = measured.await.map_err(Failure::of("measure the disk"))??;
        self.results.record("disk", Row::new("disk", &tally, window));
        let plain = &self.systems.plain;
        let singly = tokio::task::block_in_place(|| rocksdb::single_puts(plain, window))?;
        self.results.record("rocksdb singly", Row::new("rocksdb singly", &singly, window));
        for (cell, threads, batch) in [("64 threads", 64, 1), ("batches of 256", 1, 256)] {
            let rate = tokio::task::block_in_place(|| plain.puts(threads, batch, window))?;
            self.figure(&format!("rocksdb {cell}"), rate);
        }
        Ok(())
    }

    async fn gets(&mut self) -> Result<(), Failure> {
        let systems = self.systems;
        let workload = systems.workload.with_mix(Mix::reads(100), Distribution::Uniform);
        let opts = self.opts(CALLERS);
        self.cell("get/etcd", &systems.etcd_callers, &workload, opts).await?;
        self.cell("get/coracle", &systems.coracle, &workload, opts).await?;
        self.echo(OpKind::Get, &workload).await?;
        let (window, threads) = (self.timing.window, cores());
        let rate = tokio::task::block_in_place(|| systems.plain.gets(threads, window))?;
        self.figure("get/rocksdb", rate);
        Ok(())
    }

    /// Measures the echo server with the frames that pipelines to three nodes would carry.
    async fn echo(&mut self, kind: OpKind, workload: &Workload) -> Result<(), Failure> {
        let window = self.timing.window;
        let (streams, in_flight) = (3, 2);
        let operations = CALLERS / streams / in_flight;
        let frames = FrameOptions { streams, in_flight, operations, kind, window };
        let rate = echo::frames(self.systems.echo, workload, frames).await?;
        self.figure(&format!("{}/echo", kind.name()), rate);
        Ok(())
    }

    async fn puts(&mut self) -> Result<(), Failure> {
        let systems = self.systems;
        let workload = systems.workload.with_mix(Mix::reads(0), Distribution::Uniform);
        let opts = self.opts(CALLERS);
        self.cell("put/etcd", &systems.etcd_callers, &workload, opts).await?;
        let seen = self.cell_with_stats("put/coracle", &systems.coracle, &workload, opts).await?;
        self.three_replicas("put", &seen, &workload)
    }

    /// Measures three plain RocksDBs at the puts per sync that the nodes reached.
    fn three_replicas(
        &mut self,
        cell: &str,
        seen: &ClusterStats,
        workload: &Workload,
    ) -> Result<(), Failure> {
        let puts = self.results.rate(&format!("{cell}/coracle")).unwrap_or(0.0);
        let batch = seen.syncs_per_second.map_or(1.0, |syncs| (puts / syncs).round().max(1.0));
        self.results.record_figure(&format!("{cell}/puts per sync"), batch);
        let (dir, window) = (self.systems.dir(), self.timing.window);
        let rate = tokio::task::block_in_place(|| {
            rocksdb::three_replicas(dir, workload, batch as usize, window)
        })?;
        self.figure(&format!("{cell}/rocksdb"), rate);
        Ok(())
    }

    async fn unary(&mut self) -> Result<(), Failure> {
        let (systems, opts) = (self.systems, self.opts(CALLERS));
        for kind in [OpKind::Get, OpKind::Put] {
            let reads = if kind == OpKind::Get { 100 } else { 0 };
            let workload = systems.workload.with_mix(Mix::reads(reads), Distribution::Uniform);
            let cell = |system: &str| format!("unary {}/{system}", kind.name());
            self.cell(&cell("etcd"), &systems.etcd_callers, &workload, opts).await?;
            self.cell(&cell("coracle"), &systems.unary, &workload, opts).await?;
        }
        Ok(())
    }

    async fn one_caller(&mut self, name: &str, reads: u32) -> Result<(), Failure> {
        let (systems, opts) = (self.systems, self.opts(1));
        let workload = systems.workload.with_mix(Mix::reads(reads), Distribution::Uniform);
        self.cell(&format!("{name}/etcd"), &systems.etcd_callers, &workload, opts).await?;
        self.cell(&format!("{name}/coracle"), &systems.coracle, &workload, opts).await?;
        Ok(())
    }

    async fn batches(&mut self) -> Result<(), Failure> {
        let systems = self.systems;
        for (name, reads) in [("put", 0), ("get", 100)] {
            let workload = systems.workload.with_mix(Mix::reads(reads), Distribution::Uniform);
            let opts = LoadOptions { batch: BATCH, ..self.opts(CALLERS_WIDE / BATCH) };
            self.cell(&format!("batch {name}/etcd"), &systems.etcd_callers, &workload, opts)
                .await?;
            let (cell, opts) = (format!("batch {name}/coracle"), self.opts(CALLERS_WIDE));
            let seen = self.cell_with_stats(&cell, &systems.coracle, &workload, opts).await?;
            if name == "put" {
                self.three_replicas("batch put", &seen, &workload)?;
            }
        }
        Ok(())
    }

    async fn scans(&mut self) -> Result<(), Failure> {
        let (systems, timing) = (self.systems, self.timing);
        let plain = async || tokio::task::block_in_place(|| systems.plain.scan());
        let rate = bytes_per_second(timing, plain).await?;
        self.figure("scan/rocksdb", rate / 1e6);
        let ours = async || scan(&systems.clients()[0]).await.map(|(_, bytes)| bytes);
        let rate = bytes_per_second(timing, ours).await?;
        self.figure("scan/coracle", rate / 1e6);
        Ok(())
    }

    async fn ycsb(&mut self, letter: char, opts: LoadOptions) -> Result<(), Failure> {
        let Some((mix, distribution)) = ycsb(letter) else { return Ok(()) };
        let (systems, opts) = (self.systems, LoadOptions { window: opts.window / 2, ..opts });
        let workload = systems.workload.with_mix(mix, distribution);
        for system in [&systems.etcd_callers, &systems.coracle] {
            let name = if system.name == "etcd" { "etcd" } else { "coracle" };
            self.cell(&format!("ycsb {letter}/{name}"), system, &workload, opts).await?;
        }
        Ok(())
    }
}

/// Measures the throughput of back-to-back full scans, after a warm-up.
async fn bytes_per_second(
    timing: Timing,
    scan: impl AsyncFn() -> Result<u64, Failure>,
) -> Result<f64, Failure> {
    let warm = Instant::now() + timing.warmup;
    while Instant::now() < warm {
        scan().await?;
    }
    let (began, mut bytes) = (Instant::now(), 0);
    while began.elapsed() < timing.window {
        bytes += scan().await?;
    }
    Ok(bytes as f64 / began.elapsed().as_secs_f64())
}

/// Measures idle nodes by shard count: CPU per node and total memory.
pub async fn idle(
    opts: &SystemsOptions,
    timing: Timing,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let window = timing.idle;
    for (_, &shards) in turns(&IDLE_SHARDS, announced(timing.rounds, progress)) {
        let cluster = Cluster::start(&cluster_options(opts, IDLE_NODES, shards)).await?;
        // Let elections and leader balancing finish.
        tokio::time::sleep(window).await;
        let (began, before) = (Instant::now(), cluster.cpu_time());
        tokio::time::sleep(window).await;
        let used = cluster.cpu_time().saturating_sub(before).as_secs_f64();
        let each = used / began.elapsed().as_secs_f64() / IDLE_NODES as f64;
        let memory = cluster.memory_bytes() as f64 / f64::from(1 << 20);
        progress(&format!("idle, {shards} shards: {:.1} % of a core per node", each * 100.0));
        results.record_figure(&format!("idle {shards}/percent"), each * 100.0);
        results.record_figure(&format!("idle {shards}/memory"), memory);
        cluster.stop().await;
    }
    Ok(())
}
