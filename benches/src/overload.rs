//! Measures goodput under overload: offers a CPU-limited Coracle cluster three times its peak load.

use std::sync::Arc;
use std::time::Duration;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, connect};
use crate::failure::Failure;
use crate::load::{self, LoadOptions, read_all};
use crate::process::Quota;
use crate::report::{self, Row};
use crate::results::Results;
use crate::testbed::{SHARDS, Testbed, TestbedOptions, cluster_options, preload};
use crate::workload::{Distribution, Mix, Workload};

/// CPU quota of all nodes together, so low that the rest of two cores lets the load generator
/// offer three times their peak.
const CORES: f64 = 0.25;

/// Callers for measuring the peak. More callers fill Raft entries better and raise throughput.
const CALLERS: usize = 8_192;

/// Time for which each operation can occupy its own caller; equals the client's timeout. The excess
/// load therefore reaches clients and servers instead of queueing in the generator.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Recovery time between the overload and the next peak measurement.
const PAUSE: Duration = Duration::from_secs(10);

/// Options of the overload benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Overload {
    /// Rounds of peak, overload and peak. Several are needed because compactions come in bursts and
    /// hit the phases unevenly.
    pub rounds: usize,
    /// Measurement time per phase.
    pub window: Duration,
}

impl Overload {
    /// Measures a new cluster.
    pub async fn run(
        self,
        opts: &TestbedOptions,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let cluster = Cluster::start(&cluster_options(opts, 3, SHARDS)).await?;
        let clients = connect(&cluster.addresses(), 1)?;
        let checker = Arc::new(AnswerChecker::new(opts.workload.keys));
        let system = System::from_clients(&clients, "default", checker);
        preload(&system, &opts.workload, progress).await?;
        self.measure(&cluster, &system, &opts.workload, results, progress).await?;
        cluster.stop().await;
        Ok(())
    }

    /// Measures the cluster of a testbed, which saves the preload.
    pub async fn run_on(
        self,
        testbed: &Testbed,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        self.measure(&testbed.cluster, &testbed.coracle, &testbed.workload, results, progress).await
    }

    /// Measures `overload/before`, `during` and `after`, and the nodes' memory. Skipped without
    /// permission to set a CPU quota.
    async fn measure(
        self,
        cluster: &Cluster,
        system: &System,
        workload: &Workload,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        // Warm the caches first, so that cache misses do not distort the result.
        read_all(system, workload).await?;
        let quota = match Quota::limit(&cluster.pids(), CORES) {
            Ok(quota) => quota,
            Err(failure) => {
                progress(&format!("skipping overload: {failure}"));
                return Ok(());
            }
        };
        let workload = workload.with_mix(Mix::reads(50), Distribution::Uniform);
        // A new cluster is unrepresentatively fast until its first compactions.
        let (callers, window) = (CALLERS, self.window * 2);
        let settling = LoadOptions { callers, rate: 0, warmup: Duration::ZERO, window, batch: 1 };
        load::run(system, &workload, settling).await?;
        let measure = async |cell: &str, rate: f64| {
            // After this warm-up, queueing delay under overload has reached its maximum.
            let warmup = if rate > 0.0 { WAIT_MAX } else { self.window / 10 };
            let (rate, window) = (rate as u64, self.window);
            let callers = CALLERS.max(rate as usize * WAIT_MAX.as_secs() as usize);
            let load = LoadOptions { callers, rate, warmup, window, batch: 1 };
            let tallies = load::run(system, &workload, load).await?;
            let mut row = Row::new(cell, &tallies.all(), window);
            row.per_second = tallies.answered as f64 / window.as_secs_f64();
            let (rate, latency) = (row.per_second, report::duration(row.latencies[0]));
            let memory = cluster.memory_bytes() as f64 / f64::from(1 << 20);
            progress(&format!("{cell}: {rate:.0}/s, p50 {latency}, memory {memory:.0} MiB"));
            Ok::<(Row, f64), Failure>((row, memory))
        };
        let mut record = |cell: &str, (row, memory): (Row, f64)| {
            results.record(cell, row);
            results.record_figure(&format!("{cell}, MiB"), memory);
        };
        // The peak after one overload is also the peak before the next.
        let mut peak = measure("overload/before", 0.0).await?;
        for _ in 0..self.rounds {
            let rate = peak.0.per_second * 3.0;
            record("overload/before", peak);
            record("overload/during", measure("overload/during", rate).await?);
            tokio::time::sleep(PAUSE).await;
            peak = measure("overload/after", 0.0).await?;
            record("overload/after", peak.clone());
        }
        drop(quota);
        Ok(())
    }
}
