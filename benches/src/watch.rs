//! Measures the change feed: its rate and delay beside etcd's, and what idle watches cost a node.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::rounds::RoundsOptions;

pub(crate) mod readers;
mod rates;
mod idle;

/// Measurement time per turn, with and without `--quick`.
const WINDOW_QUICK: Duration = Duration::from_secs(2);
const WINDOW_FULL: Duration = Duration::from_secs(10);

/// Options of `watch`.
#[derive(Debug, Args)]
pub struct WatchOptions {
    /// Parts to run [default: all]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// A part of the benchmark, with its own clusters and table.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Part {
    /// Changes per second and their delay, to 1, 100 and 1,000 watches, beside etcd
    Rates,
    /// CPU time and memory of 10,000 idle watches
    Idle,
}

/// Runs the benchmark. Fails if a watch fails or misses a change.
pub async fn run(opts: WatchOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let window = if opts.run.quick { WINDOW_QUICK } else { WINDOW_FULL };
    let parts = if opts.parts.is_empty() { Part::value_variants() } else { &opts.parts[..] };
    for part in parts {
        let (name, table) = match part {
            Part::Rates => ("watch-rates", rates::run(&opts.run, window, progress).await?),
            Part::Idle => ("watch-idle", idle::run(&opts.run, window, progress).await?),
        };
        opts.run.page.publish(name, &table)?;
    }
    Ok(())
}
