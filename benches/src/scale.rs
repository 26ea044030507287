//! Measures whether rates rise with the number of nodes, and what idle clients cost.
//!
//! All nodes share one machine, so each is held to the same share of a core. They also share its
//! disk, which can only lower the gain.

mod idle_clients;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use idle_clients::IdleOptions;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::chart::BarChart;
use crate::cluster::{Cluster, ClusterOptions, connect, program};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::metrics::cpu_time;
use crate::process::Quota;
use crate::report::{self, Row};
use crate::results::Results;
use crate::rounds::{announced, turns};
use crate::section::Section;
use crate::testbed::preload;
use crate::workload::{Distribution, Mix, Workload};

/// The sizes of the clusters.
const NODES: [usize; 3] = [3, 6, 9];
/// Shards per node. Every size then has the same number of replicas and leaders on a node.
const SHARDS_PER_NODE: u32 = 2;
/// Callers per node: enough to keep it busy, and as many in every size.
const CALLERS_PER_NODE: usize = 128;
/// Rounds over all sizes, without `--quick`.
const ROUNDS: usize = 3;
/// Keys of the load.
const KEYS: u64 = 20_000;
/// Part of the machine that the largest cluster gets. Gets cost the load more than the nodes, and
/// a machine without spare time would set the rate.
const MACHINE_SHARE: f64 = 0.3;
/// Least rise of a rate, as a fraction of the rise of the nodes.
const GAIN_MIN: f64 = 0.8;
/// The loads, each with its percentage of reads.
const LOADS: [(&str, u32); 2] = [("puts", 0), ("gets", 100)];

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct ScaleOptions {
    /// Measure briefly and with 1,000 clients
    #[arg(long)]
    pub quick: bool,
    /// Measure only this part
    #[arg(long, value_enum, value_name = "PART")]
    pub only: Option<Part>,
    /// Cores per node [default: a thirtieth of the machine's]
    #[arg(long, value_name = "CORES")]
    pub share: Option<f64>,
    /// Also write the results and a chart into the performance pages in this directory
    #[arg(long, value_name = "D")]
    pub docs: Option<PathBuf>,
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
    if opts.only != Some(Part::Clients) {
        is_met &= compare_sizes(&opts, &cluster, progress).await?.publish(&opts, "Nodes")?;
    }
    if opts.only != Some(Part::Nodes) {
        let findings = idle_clients::run(&cluster, opts.quick, progress).await?;
        is_met &= findings.publish(&opts, "Idle clients")?;
    }
    if is_met { Ok(()) } else { Err(Failure::new("an aim is missed")) }
}

/// The results of one part.
struct Findings {
    /// The method and the figures that have no aim, as Markdown.
    text: String,
    /// The figures that have one: each with its aim, and whether that is met.
    aims: Vec<(String, String, bool)>,
}

impl Findings {
    /// Prints the results, and saves them under `title` if `--docs` is given. Returns whether all
    /// aims are met.
    fn publish(self, opts: &ScaleOptions, title: &str) -> Result<bool, Failure> {
        let mut text = format!("{}\n| measured | aim | met |\n|---|---|---|\n", self.text);
        for (figure, aim, is_met) in &self.aims {
            let verdict = if *is_met { "met" } else { "missed" };
            let _ = writeln!(text, "| {figure} | {aim} | {verdict} |");
        }
        println!("{text}");
        if let Some(docs) = &opts.docs {
            Section::Scale.save(docs, title, &text)?;
        }
        Ok(self.aims.iter().all(|(_, _, is_met)| *is_met))
    }
}

fn cell(load: &str, nodes: usize) -> String {
    format!("{load} of {nodes} nodes")
}

async fn compare_sizes(
    opts: &ScaleOptions,
    base: &ClusterOptions,
    progress: &dyn Fn(&str),
) -> Result<Findings, Failure> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let share = opts.share.unwrap_or(cores * MACHINE_SHARE / NODES[2] as f64);
    let window = Duration::from_secs(if opts.quick { 4 } else { 15 });
    let (rounds, mut results) = (if opts.quick { 1 } else { ROUNDS }, Results::default());
    for (_, &nodes) in turns(&NODES, announced(rounds, progress)) {
        progress(&format!("{nodes} nodes with {share:.3} cores each"));
        let shards = SHARDS_PER_NODE * nodes as u32;
        let cluster = ClusterOptions { nodes, shards, ..base.clone() };
        measure(&cluster, share, window, &mut results, progress).await?;
    }
    results.check_responses()?;
    if let Some(docs) = &opts.docs {
        let group = |nodes: usize| {
            let rates = LOADS.map(|(load, _)| results.rate(&cell(load, nodes)));
            (format!("{nodes} nodes"), rates.to_vec())
        };
        let chart = BarChart {
            title: format!("Nodes with {share:.3} cores each (logarithmic)"),
            y_label: "operations a second".to_owned(),
            names: LOADS.iter().map(|(name, _)| (*name).to_owned()).collect(),
            groups: NODES.map(group).to_vec(),
        };
        let dir = docs.join("performance");
        let written = std::fs::create_dir_all(&dir)
            .and_then(|()| std::fs::write(dir.join("nodes.svg"), chart.svg()));
        written.map_err(Failure::of(format!("write nodes.svg in {}", dir.display())))?;
    }
    Ok(Findings { text: describe(&results, share, window), aims: judge(&results) })
}

/// Compares the larger clusters with the smallest within each round, and counts the failures.
fn judge(results: &Results) -> Vec<(String, String, bool)> {
    let mut aims = Vec::new();
    for &nodes in &NODES[1..] {
        for (load, _) in LOADS {
            let (larger, first) = (cell(load, nodes), cell(load, NODES[0]));
            let rise = results.ratio(&larger, &first).unwrap_or(f64::NAN);
            let least = GAIN_MIN * nodes as f64 / NODES[0] as f64;
            let figure = format!("{larger}: {rise:.2} times the {first}");
            aims.push((figure, format!("at least {least:.1}"), rise >= least));
        }
    }
    let failed: u64 = results.rows().map(|(cell, _)| results.failed(cell)).sum();
    aims.push((format!("failed calls: {failed}"), "none".to_owned(), failed == 0));
    aims
}

/// Renders the method and the rates as Markdown.
fn describe(results: &Results, share: f64, window: Duration) -> String {
    let mut text = format!(
        "All nodes share one machine and its disk, so each is held to {share:.3} cores. Only the \
         ratios carry over to real machines. There are {SHARDS_PER_NODE} shards and \
         {CALLERS_PER_NODE} callers for each node. In every round, each size gets a new cluster, \
         and each load runs for {window:?}. Failures are totals. The chart, the ratios and the \
         other figures are medians of the rounds.\n\n\
         ![puts and gets, by nodes](nodes.svg)\n\n\
         | load | per s, in each round | failed | shares used | load's cores |\n\
         |---|---|---|---|---|\n"
    );
    for name in NODES.into_iter().flat_map(|nodes| LOADS.map(|(load, _)| cell(load, nodes))) {
        let rates: Vec<String> =
            results.of(&name).iter().map(|row| report::rate(row.per_second)).collect();
        let (rates, failed) = (rates.join(", "), results.failed(&name));
        let [percent, cores] = ["percent", "cores"]
            .map(|figure| results.rate(&format!("{name}/{figure}")).unwrap_or_default());
        let _ = writeln!(text, "| {name} | {rates} | {failed} | {percent:.0} % | {cores:.2} |");
    }
    text.push_str(&results.failures_text());
    text
}

/// Measures each of [`LOADS`] on a new cluster.
async fn measure(
    opts: &ClusterOptions,
    share: f64,
    window: Duration,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let cluster = Cluster::start(opts).await?;
    let clients = connect(&cluster.addresses(), 1)?;
    let system = System::from_clients(&clients, "default", Arc::new(AnswerChecker::new(KEYS)));
    let workload = Workload::new(Mix::reads(0), Distribution::Uniform, KEYS, 256, 1)?;
    preload(&system, &workload, progress).await?;
    let quotas = cluster.pids().into_iter().map(|pid| Quota::limit(&[pid], share));
    let quotas: Vec<Quota> = quotas.collect::<Result<_, _>>()?;
    let callers = CALLERS_PER_NODE * opts.nodes;
    for (name, reads) in LOADS {
        let workload = workload.with_mix(Mix::reads(reads), Distribution::Uniform);
        let load = LoadOptions { callers, rate: 0, warmup: window / 3, window, batch: 1 };
        let (nodes_before, load_before) = (cluster.cpu_time(), cpu_time(None));
        let began = std::time::Instant::now();
        let tallies = load::run(&system, &workload, load).await?;
        let cores =
            |now: Duration, before| now.saturating_sub(before).div_duration_f64(began.elapsed());
        // Far less than all of the shares means that the disk or the load set the rate.
        let used = cores(cluster.cpu_time(), nodes_before) / (share * opts.nodes as f64);
        let name = cell(name, opts.nodes);
        results.record_figure(&format!("{name}/percent"), 100.0 * used);
        results.record_figure(&format!("{name}/cores"), cores(cpu_time(None), load_before));
        results.record(&name, Row::new(name.as_str(), &tallies.all(), window));
    }
    drop(quotas);
    for client in clients {
        client.close().await;
    }
    cluster.stop().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_round_and_every_failure_is_shown() {
        let mut results = Results::default();
        for rate in [150.0, 900.0, 200.0] {
            results.record_figure("puts of 3 nodes", 100.0);
            let mut row = Row::figure("puts", rate);
            row.errors.insert("TimedOut".to_owned(), 2);
            results.record("puts of 6 nodes", row);
        }
        let text = describe(&results, 0.1, Duration::from_secs(1));
        assert!(text.contains("| puts of 6 nodes | 150, 900, 200 | 6 |"), "{text}");
        assert!(text.contains("- puts of 6 nodes: `TimedOut` (6)"), "{text}");
        let aims = judge(&results);
        assert!(aims[0].0.contains("2.00 times") && aims[0].2 && !aims[4].2, "{aims:?}");
    }
}
