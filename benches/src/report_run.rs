//! Runs the parts of a report. It publishes each part's tables when the part ends, so that a later
//! failure loses no finished measurement.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::cluster::program;
use crate::failure::Failure;
use crate::overload::{self, Overload};
use crate::page::{self, NONE};
use crate::peer::etcd::Etcd;
use crate::peer::redis::Redis;
use crate::report;
use crate::results::{Quantile, Results};
use crate::rounds::RoundsOptions;
use crate::suite::{self, IDLE_NODES, IDLE_SHARDS, Suite, Timing};
use crate::systems::{ComparedSystems, SystemsOptions};
use crate::versus;
use crate::workload::{Distribution, Mix, Workload};

/// The rows of the table `peers`: label, and start of the cells.
const PEERS: [(&str, &str); 12] = [
    ("bulk gets", "batch get"),
    ("bulk puts", "batch put"),
    ("concurrent gets", "get"),
    ("concurrent puts", "put"),
    ("plain gets", "unary get"),
    ("plain puts", "unary put"),
    ("lone gets", "one get"),
    ("lone puts", "one put"),
    ("YCSB A", "ycsb a"),
    ("YCSB B", "ycsb b"),
    ("YCSB E", "ycsb e"),
    ("scan, MB", "scan"),
];

/// The rows of the table `limits`: label and cell.
const LIMITS: [(&str, &str); 12] = [
    ("gRPC alone: pipelined gets", "get/echo"),
    ("gRPC alone: pipelined puts", "put/echo"),
    ("gRPC alone: plain gets", "unary get/echo"),
    ("gRPC alone: plain puts", "unary put/echo"),
    ("RocksDB alone: gets", "get/rocksdb"),
    ("RocksDB alone: scan, MB", "scan/rocksdb"),
    ("RocksDB alone: synced puts of one thread", "rocksdb singly"),
    ("RocksDB alone: synced puts of 64 threads", "rocksdb 64 threads"),
    ("RocksDB alone: synced puts in batches of 256", "rocksdb batches of 256"),
    ("three RocksDBs that sync like the concurrent puts", "put/rocksdb"),
    ("three RocksDBs that sync like the bulk puts", "batch put/rocksdb"),
    ("the disk: synced writes of 4 KiB", "disk"),
];

/// Options of `report`.
#[derive(Debug, Args)]
pub struct ReportOptions {
    /// Measure only this part
    #[arg(long, value_enum, value_name = "PART")]
    only: Option<Part>,
    /// Longer measurements, except beside PostgreSQL
    #[arg(long, conflicts_with = "quick")]
    long: bool,
    /// Keys to preload beside etcd [default: 1,000,000, quick: 100,000]
    #[arg(long, value_name = "K")]
    keys: Option<u64>,
    /// Output file for all measured rows, as NDJSON
    #[arg(long, default_value = "bench-rows.ndjson", value_name = "FILE")]
    rows: PathBuf,
    #[command(flatten)]
    run: RoundsOptions,
}

/// A part of the report.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Part {
    /// Rates and latencies beside etcd and Valkey, and the limits of gRPC, RocksDB and the disk
    Peers,
    /// Goodput at twice the peak, beside etcd; requires root
    Overload,
    /// Processor time and memory of five idle nodes
    Idle,
    /// Gets, puts, transfers, votes, a queue and cold data, beside PostgreSQL
    Postgres,
}

/// Runs the report. Fails if a response was wrong.
pub async fn run(args: ReportOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let (timing, keys) = match (args.run.quick, args.long) {
        (true, _) => (Timing::QUICK, 100_000),
        (_, true) => (Timing::LONG, 1_000_000),
        _ => (Timing::FULL, 1_000_000),
    };
    let timing = Timing { rounds: args.run.rounds(timing.rounds, timing.rounds), ..timing };
    let keys = args.keys.unwrap_or(keys);
    let opts = SystemsOptions {
        program: program(args.run.program.clone())?,
        dir: args.run.dir.clone(),
        workload: Workload::new(Mix::reads(0), Distribution::Uniform, keys, 256, 1)?,
    };
    if args.only == Some(Part::Overload) {
        // A whole report only skips this part.
        overload::check_permission()?;
    }
    let runs = |part: Part| args.only.is_none_or(|only| only == part);
    let (page, mut results) = (&args.run.page, Results::to_file(&args.rows)?);
    if runs(Part::Peers) || runs(Part::Overload) {
        let systems = ComparedSystems::start(&opts, progress).await?;
        if runs(Part::Peers) {
            Suite { systems: &systems, timing, results: &mut results, progress }.run().await?;
            results.check_responses()?;
            let versions = format!("Beside {}, and Valkey {}.", Etcd::version(), Redis::number());
            let failures = results.failures_text();
            page.publish("peers", &format!("{}\n{versions}\n{failures}", peers(&results)))?;
            page.publish("limits", &limits(&results))?;
        }
        if runs(Part::Overload) {
            let overload =
                Overload { rounds: timing.rounds, window: timing.overload, has_streams: false };
            overload.run_on(&systems, &mut results, progress).await?;
            results.check_responses()?;
            if let Some(text) = overload::text(&results) {
                page.publish("overload", &text)?;
            }
        }
    }
    if runs(Part::Idle) {
        suite::idle(&opts, timing, &mut results, progress).await?;
        page.publish("idle", &idle(&results))?;
    }
    if runs(Part::Postgres) {
        versus::beside_postgres(&args.run, &mut results, progress).await?;
    }
    Ok(())
}

fn peers(results: &Results) -> String {
    let rows = PEERS.map(|(label, load)| {
        let [ours, etcd, valkey] = ["coracle", "etcd", "valkey"].map(|it| format!("{load}/{it}"));
        let range = results.ratio_range(&ours, &etcd);
        let range = range.map(|(low, high)| [low, high].map(report::rate).join("–"));
        vec![
            label.to_owned(),
            results.shown(&ours),
            results.shown_latency(&ours, Quantile::P99),
            results.shown(&etcd),
            range.unwrap_or_else(|| NONE.to_owned()),
            results.shown(&valkey),
        ]
    });
    page::table(&["per second", "Coracle", "p99, ms", "etcd", "× etcd", "Valkey"], 1, &rows)
}

fn limits(results: &Results) -> String {
    let rows = LIMITS.map(|(label, cell)| vec![label.to_owned(), results.shown(cell)]);
    page::table(&["limit", "per second"], 1, &rows)
}

fn idle(results: &Results) -> String {
    let [few, many] = IDLE_SHARDS;
    let memory = |shards: u32| results.rate(&format!("idle {shards}/memory"));
    let rows = IDLE_SHARDS.map(|shards| {
        // Each further shard has three replicas.
        let added = memory(many).zip(memory(few)).filter(|_| shards == many);
        let each = added.map(|(more, less)| (more - less) / f64::from(3 * (many - few)));
        let [percent, mib] =
            ["percent", "memory"].map(|it| results.shown(&format!("idle {shards}/{it}")));
        vec![shards.to_string(), percent, mib, each.map_or(NONE.to_owned(), report::rate)]
    });
    let total = format!("MiB of {IDLE_NODES} nodes");
    page::table(&["shards", "% of a core per node", &total, "MiB per added replica"], 0, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_show_what_was_measured() {
        let mut results = Results::default();
        for (cell, figure) in [
            ("batch get/coracle", 300.0),
            ("batch get/valkey", 900.0),
            ("put/coracle", 600.0),
            ("put/coracle", 400.0),
            ("put/etcd", 100.0),
            ("put/etcd", 200.0),
            ("idle 16/memory", 70.0),
            ("idle 64/memory", 142.0),
        ] {
            results.record_figure(cell, figure);
        }
        let text = (peers(&results) + &idle(&results)).replace(' ', "");
        assert!(text.contains("|bulkgets|300|–|–|–|900|"), "{text}");
        assert!(text.contains("|concurrentputs|500|–|150|2.00–6.00|–|"), "{text}");
        assert!(text.ends_with("|16|–|70.0|–|\n|64|–|142|0.50|\n"), "{text}");
    }
}
