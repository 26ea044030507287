//! Measures whether rates rise with the number of nodes.
//!
//! All nodes share one machine, so each is held to the same share of a core. They also share its
//! disk, which can only lower the gain.

use std::sync::Arc;
use std::time::Duration;

use coracle_jepsen_cluster::quota::Quota;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::load::{self, LoadOptions, preload};
use crate::metrics::cpu_time;
use crate::page::{self, NONE};
use crate::report::{self, Row};
use crate::results::Results;
use crate::rounds::{RoundsOptions, announced, turns};
use crate::workload::{Distribution, Mix, Workload};

/// The sizes of the clusters.
const NODES: [usize; 3] = [3, 6, 9];
/// Shards per node. Every size then has the same number of replicas and leaders on a node.
const SHARDS_PER_NODE: u32 = 2;
/// Callers per node: enough to keep it busy, and as many in every size.
const CALLERS_PER_NODE: usize = 128;
/// Rounds, without `--quick`.
const ROUNDS: usize = 3;
/// Keys of the load.
const KEYS: u64 = 20_000;
/// Part of the machine that the largest cluster gets. Gets cost the load more than the nodes, and
/// a machine without spare time would set the rate.
const MACHINE_SHARE: f64 = 0.3;
/// The loads, each with its percentage of reads.
const LOADS: [(&str, u32); 2] = [("puts", 0), ("gets", 100)];

/// Options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct ScaleOptions {
    /// Cores per node [default: a thirtieth of the machine's]
    #[arg(long, value_name = "CORES")]
    share: Option<f64>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// Runs the benchmark. Fails if a response is wrong.
pub async fn run(opts: ScaleOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let cluster = opts.run.cluster(3, 0)?.with_setting("storage.memory_budget=512MiB");
    let rounds = opts.run.rounds(1, ROUNDS);
    let table = compare_sizes(&opts, &cluster, rounds, progress).await?;
    opts.run.page.publish("nodes", &table)
}

fn cell(load: &str, nodes: usize) -> String {
    format!("{load} of {nodes} nodes")
}

async fn compare_sizes(
    opts: &ScaleOptions,
    base: &ClusterOptions,
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<String, Failure> {
    let share = opts.share.unwrap_or(report::cores() as f64 * MACHINE_SHARE / NODES[2] as f64);
    let window = Duration::from_secs(if opts.run.quick { 4 } else { 15 });
    let mut results = Results::default();
    for (_, &nodes) in turns(&NODES, announced(rounds, progress)) {
        progress(&format!("{nodes} nodes with {share:.3} cores each"));
        let shards = SHARDS_PER_NODE * nodes as u32;
        let cluster = ClusterOptions { nodes, shards, ..base.clone() };
        measure(&cluster, share, window, &mut results, progress).await?;
    }
    eprint!("{}", results.failures_text());
    results.check_responses()?;
    Ok(table(&results))
}

/// Compares the larger clusters' medians with the smallest's, and counts all rounds' failed calls.
fn table(results: &Results) -> String {
    let rows = NODES.map(|nodes| {
        let mut row = vec![nodes.to_string()];
        for (load, _) in LOADS {
            let (name, first) = (cell(load, nodes), cell(load, NODES[0]));
            let rise = results.ratio(&name, &first).filter(|_| name != first);
            let rise = rise.map_or(NONE.to_owned(), report::rate);
            row.extend([results.shown(&name), rise, results.shown(&format!("{name}/percent"))]);
        }
        let failed: u64 = LOADS.iter().map(|(load, _)| results.failed(&cell(load, nodes))).sum();
        row.push(failed.to_string());
        row
    });
    let heading = ["nodes", "puts/s", "ratio", "% used", "gets/s", "ratio", "% used", "failed"];
    page::table(&heading, 0, &rows)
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
    let quotas = cluster.pids().into_iter().map(|pid| Quota::together(&[pid], share));
    let quotas = quotas.collect::<Result<Vec<Quota>, String>>().map_err(Failure::new)?;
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
        let own = cores(cpu_time(None), load_before);
        progress(&format!("{name}: the load used {own:.2} cores"));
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
    fn the_rise_and_every_failure_are_shown() {
        let mut results = Results::default();
        // The median of the rounds' ratios would be 3.
        for (first, rate) in [(50.0, 150.0), (100.0, 900.0), (200.0, 200.0)] {
            results.record_figure("puts of 3 nodes", first);
            let mut row = Row::figure("puts", rate);
            row.errors.insert("TimedOut".to_owned(), 2);
            results.record("puts of 6 nodes", row);
        }
        let text = table(&results);
        assert!(text.replace(' ', "").contains("|6|200|2.00|–|–|–|–|6|"), "{text}");
    }
}
