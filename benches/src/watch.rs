//! Measures the change feed: its rate and delay beside etcd's.

use std::time::Duration;

use crate::failure::Failure;
use crate::rounds::RoundsOptions;

mod readers;
mod rates;

/// Measurement time per turn, with and without `--quick`.
const WINDOW_QUICK: Duration = Duration::from_secs(2);
const WINDOW_FULL: Duration = Duration::from_secs(10);

/// Runs the benchmark. Fails if a watch fails or misses a change.
pub async fn run(opts: RoundsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let window = if opts.quick { WINDOW_QUICK } else { WINDOW_FULL };
    opts.page.publish("watch-rates", &rates::run(&opts, window, progress).await?)
}
