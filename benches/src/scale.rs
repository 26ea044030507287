//! Measures whether rates rise with the number of nodes, and what idle clients cost.
//!
//! All nodes share one machine, so each is held to the same share of a core. They also share its
//! disk, which can only lower the gain.

mod idle_clients;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::chart::BarChart;
use crate::cluster::{Cluster, ClusterOptions, connect, program};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::process::Quota;
use crate::report::{self, Row};
use crate::testbed::preload;
use crate::workload::{Distribution, Mix, Workload};

/// The sizes of the clusters.
const NODES: [usize; 3] = [3, 6, 9];
/// Shards per node. Every size then has the same number of replicas and leaders on a node.
const SHARDS_PER_NODE: u32 = 2;
/// Callers per node: enough to keep it busy, and as many in every size.
const CALLERS_PER_NODE: usize = 128;
/// Keys of the load.
const KEYS: u64 = 20_000;
/// Part of the machine that the largest cluster gets. The load needs the rest.
const MACHINE_SHARE: f64 = 0.6;
/// Least rise of a rate, as a fraction of the rise of the nodes.
const GAIN_MIN: f64 = 0.8;
/// The loads, each with its percentage of reads.
const LOADS: [(&str, u32); 2] = [("puts", 0), ("gets", 100)];

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct ScaleOptions {
    /// Measure briefly and with 1,000 clients, and draw no chart
    #[arg(long)]
    pub quick: bool,
    /// Measure only this part
    #[arg(long, value_enum, value_name = "PART")]
    pub only: Option<Part>,
    /// Cores per node [default: a fifteenth of the machine's]
    #[arg(long, value_name = "CORES")]
    pub share: Option<f64>,
    /// File for the chart
    #[arg(long, default_value = "docs/performance/nodes.svg", value_name = "FILE")]
    pub chart: PathBuf,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    pub dir: PathBuf,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Part {
    /// Memory and failover with idle clients
    Clients,
    /// Rates of 3, 6 and 9 nodes
    Nodes,
}

/// Measures and prints the figures. Fails if an aim is missed.
pub async fn run(opts: ScaleOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let cluster = ClusterOptions {
        program: program(opts.program.clone())?,
        nodes: 3,
        shards: 0,
        dir: opts.dir.clone(),
        settings: vec!["storage.memory_budget=512MiB".to_owned()],
        credentials: None,
    };
    let mut is_met = true;
    if opts.only != Some(Part::Nodes) {
        is_met &= idle_clients::run(&cluster, opts.quick, progress).await?;
    }
    if opts.only != Some(Part::Clients) {
        is_met &= compare_sizes(&opts, &cluster, progress).await?;
    }
    if is_met { Ok(()) } else { Err(Failure::new("an aim is missed")) }
}

/// Prints a figure with its aim, and returns `is_met`.
fn verdict(figure: &str, aim: &str, is_met: bool) -> bool {
    println!("{figure} (aim: {aim}): {}", if is_met { "met" } else { "MISSED" });
    is_met
}

async fn compare_sizes(
    opts: &ScaleOptions,
    base: &ClusterOptions,
    progress: &dyn Fn(&str),
) -> Result<bool, Failure> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    // The kernel's shortest quota is a tenth of the period.
    let share = opts.share.unwrap_or(cores * MACHINE_SHARE / NODES[2] as f64).max(0.1);
    let window = Duration::from_secs(if opts.quick { 4 } else { 15 });
    let mut sizes = Vec::new();
    for nodes in NODES {
        progress(&format!("{nodes} nodes with {share:.2} cores each"));
        let shards = SHARDS_PER_NODE * nodes as u32;
        let cluster = ClusterOptions { nodes, shards, ..base.clone() };
        sizes.push((nodes, rates(&cluster, share, window, progress).await?));
    }
    let rows: Vec<Row> = sizes.iter().flat_map(|(_, rows)| rows.clone()).collect();
    let title = format!("Nodes with {share:.2} cores each");
    println!("{}", report::text(&title, &rows));
    let mut is_met = true;
    for (nodes, rows) in &sizes[1..] {
        for (row, first) in rows.iter().zip(&sizes[0].1) {
            let rise = row.per_second / first.per_second;
            let least = GAIN_MIN * *nodes as f64 / NODES[0] as f64;
            let figure = format!("{}: {rise:.2} times the {}", row.name, first.name);
            is_met &= verdict(&figure, &format!("at least {least:.1}"), rise >= least);
        }
    }
    if !opts.quick {
        let group = |(nodes, rows): &(usize, Vec<Row>)| {
            (format!("{nodes} nodes"), rows.iter().map(|row| Some(row.per_second)).collect())
        };
        let chart = BarChart {
            title,
            y_label: "operations per second".to_owned(),
            names: LOADS.iter().map(|(name, _)| (*name).to_owned()).collect(),
            groups: sizes.iter().map(group).collect(),
        };
        let written = std::fs::write(&opts.chart, chart.svg());
        written.map_err(Failure::of(format!("write {}", opts.chart.display())))?;
    }
    Ok(is_met)
}

/// Returns a row for each of [`LOADS`] on a new cluster.
async fn rates(
    opts: &ClusterOptions,
    share: f64,
    window: Duration,
    progress: &dyn Fn(&str),
) -> Result<Vec<Row>, Failure> {
    let cluster = Cluster::start(opts).await?;
    let clients = connect(&cluster.addresses(), 1)?;
    let system = System::from_clients(&clients, "default", Arc::new(AnswerChecker::new(KEYS)));
    let workload = Workload::new(Mix::reads(0), Distribution::Uniform, KEYS, 256, 1)?;
    preload(&system, &workload, progress).await?;
    let quotas = cluster.pids().into_iter().map(|pid| Quota::limit(&[pid], share));
    let quotas: Vec<Quota> = quotas.collect::<Result<_, _>>()?;
    let (callers, mut rows) = (CALLERS_PER_NODE * opts.nodes, Vec::new());
    for (name, reads) in LOADS {
        let workload = workload.with_mix(Mix::reads(reads), Distribution::Uniform);
        let load = LoadOptions { callers, rate: 0, warmup: window / 3, window, batch: 1 };
        let (before, began) = (cluster.cpu_time(), std::time::Instant::now());
        let tallies = load::run(&system, &workload, load).await?;
        let used = cluster.cpu_time().saturating_sub(before).div_duration_f64(began.elapsed());
        // Far less than all of it means that the disk or the load set the rate.
        let percent = 100.0 * used / (share * opts.nodes as f64);
        progress(&format!("{name}: the nodes used {percent:.0} % of their shares"));
        rows.push(Row::new(format!("{name} of {} nodes", opts.nodes), &tallies.all(), window));
    }
    drop(quotas);
    cluster.stop().await;
    Ok(rows)
}
