//! Runs the parts of a report. It publishes each part's tables when the part ends, so that a later
//! failure loses no finished measurement.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::idle;
use crate::overload::{self, Overload};
use crate::results::Results;
use crate::rounds::{MANY_KEYS, ROUNDS, RoundsOptions, SHARDS};
use crate::versus;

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
    /// Rates and latencies beside etcd and Valkey
    Peers,
    /// Goodput at twice the peak, beside etcd; requires root
    Overload,
    /// Processor time and memory of five idle nodes
    Idle,
    /// Gets, puts, transfers, votes, a queue, a chat and cold data, beside PostgreSQL
    Postgres,
    /// Peak rates beside PostgreSQL, with the same CPU quota for every server; requires root
    Machines,
}

/// Runs the report. Fails if a response was wrong.
pub async fn run(args: ReportOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let keys = args.keys.unwrap_or(if args.run.quick { MANY_KEYS / 10 } else { MANY_KEYS });
    let time = |usual, long| Duration::from_secs(if args.long { long } else { usual });
    let nodes = args.run.cluster(3, SHARDS)?;
    if matches!(args.only, Some(Part::Overload | Part::Machines)) {
        // A whole report only skips these parts.
        overload::check_permission()?;
    }
    let runs = |part: Part| args.only.is_none_or(|only| only == part);
    let mut results = Results::to_file(&args.rows)?;
    if runs(Part::Peers) {
        versus::beside_peers(&args.run, keys, args.long, &mut results, progress).await?;
    }
    if runs(Part::Overload) {
        let (rounds, window) = (args.run.rounds(1, ROUNDS), time(12, 30));
        let overload = Overload { rounds, window, keys, has_streams: false };
        overload.run(&nodes, &mut results, progress).await?;
        results.check_responses()?;
        if let Some(text) = overload::text(&results) {
            args.run.page.publish("overload", &text)?;
        }
    }
    if runs(Part::Idle) {
        idle::run(&args.run, time(8, 30), &mut results, progress).await?;
    }
    if runs(Part::Postgres) {
        versus::beside_postgres(&args.run, &mut results, progress).await?;
    }
    if runs(Part::Machines) {
        match overload::check_permission() {
            Ok(()) => versus::on_equal_machines(&args.run, &mut results, progress).await?,
            Err(failure) => progress(&format!("skipping the equal machines: {failure}")),
        }
    }
    Ok(())
}
