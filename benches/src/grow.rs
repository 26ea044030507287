//! Measures how Coracle scales: varies one parameter at a time, on dedicated clusters.

use std::sync::Arc;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, connect};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::report::Row;
use crate::results::Results;
use crate::suite::{CALLERS, Timing};
use crate::testbed::{SHARDS, TestbedOptions, cluster_options, preload, scan};
use crate::workload::{Distribution, Mix, Workload};

/// Key count when another parameter varies: large enough that concurrent writes to one key are
/// rare.
pub const KEYS: u64 = 50_000;

/// Free disk space required per key: three replicas with their logs and compactions.
const DISK_BYTES_PER_KEY: u64 = 1_500;

/// The parameter that varies.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Axis {
    /// Number of shards.
    Shards,
    /// Number of keys, from fitting every cache to fitting none.
    Keys,
    /// Number of concurrent callers.
    Clients,
    /// Value size in bytes.
    Values,
}

impl Axis {
    /// All axes.
    pub const ALL: [Axis; 4] = [Axis::Shards, Axis::Keys, Axis::Clients, Axis::Values];

    /// Returns the name used in cell and file names.
    pub fn name(self) -> &'static str {
        match self {
            Axis::Shards => "shards",
            Axis::Keys => "keys",
            Axis::Clients => "clients",
            Axis::Values => "value bytes",
        }
    }

    /// Returns the parameter values to measure.
    pub fn steps(self) -> &'static [u64] {
        match self {
            Axis::Shards => &[1, 4, 16, 64],
            Axis::Keys => &[1_000, 100_000, 1_000_000, 10_000_000],
            Axis::Clients => &[1, 16, 256, 1_024],
            Axis::Values => &[16, 4 << 10, 64 << 10, 1 << 20],
        }
    }
}

/// Measures every step of an axis.
pub async fn run(
    axis: Axis,
    opts: &TestbedOptions,
    timing: Timing,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let (mut running, window) = (None, timing.window / 2);
    for step in axis.steps().iter().copied() {
        let (mut shards, mut keys, mut callers, mut value) = (SHARDS, KEYS, CALLERS, 256);
        match axis {
            Axis::Shards => shards = step as u32,
            Axis::Keys if step > timing.growth_keys_max => continue,
            Axis::Keys => keys = step,
            Axis::Clients => callers = step as usize,
            Axis::Values => {
                value = step as usize;
                // Above 4 KiB per value, keep the total data size constant.
                keys = KEYS.min(KEYS * (4 << 10) / step).max(100);
                callers = if step > 4 << 10 { 64 } else { CALLERS };
            }
        }
        let free = free_bytes(&opts.dir)?;
        if free < keys * DISK_BYTES_PER_KEY {
            progress(&format!("skipping {} {step}: only {} GiB free", axis.name(), free >> 30));
            continue;
        }
        let workload = Workload::new(Mix::reads(0), Distribution::Uniform, keys, value, 1)?;
        // Only the clients axis reuses the running cluster.
        if axis != Axis::Clients || running.is_none() {
            drop(running.take());
            let cluster = Cluster::start(&cluster_options(opts, 3, shards)).await?;
            let clients = connect(&cluster.addresses(), 1)?;
            let checker = Arc::new(AnswerChecker::new(keys));
            let system = System::from_clients(&clients, "default", checker);
            preload(&system, &workload, progress).await?;
            scan(&clients[0]).await?;
            running = Some((system, clients, cluster));
        }
        let Some((system, _, _)) = &running else { continue };
        let load = LoadOptions { callers, rate: 0, warmup: window / 3, window, batch: 1 };
        for (name, reads) in [("put", 0), ("get", 100)] {
            let workload = workload.with_mix(Mix::reads(reads), Distribution::Uniform);
            let tallies = load::run(system, &workload, load).await?;
            let row = Row::new(name, &tallies.all(), window);
            progress(&format!("{} {step}: {name} {:.0}/s", axis.name(), row.per_second));
            results.record(&format!("{}/{name}/{step}", axis.name()), row);
        }
    }
    Ok(())
}

fn free_bytes(dir: &std::path::Path) -> Result<u64, Failure> {
    let stat = rustix::fs::statvfs(dir).map_err(Failure::of("query free disk space"))?;
    Ok(stat.f_bavail * stat.f_frsize)
}
