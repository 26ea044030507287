//! Gives a new cluster a load, and then ten times that load. It prints each second, so that a split
//! shows with its cost and its gain.

use std::time::{Duration, Instant};

use futures_util::future::join;

use super::comparison::Comparison;
use super::variant::Variant;
use super::work::{Calls, Done, Target, Work};
use crate::backup::commands::Site;
use crate::failure::Failure;
use crate::load::NOT_STARTED;
use crate::page::NONE;
use crate::report::{self, Row};
use crate::results::Results;

/// Callers, by default. Each has a client of its own.
pub(super) const CALLERS: usize = 100;
/// Time before the spike, and that of the spike, by default.
const CALM: Duration = Duration::from_secs(5);
pub(super) const WINDOW: Duration = Duration::from_secs(30);
/// Rates before the spike, by default. One shard serves them on equal machines, but not the spike.
const CALLS_RATE: u64 = 3_000;
const VOTES_RATE: u64 = 500;
const FACTOR: u64 = 10;

/// Runs the spike on equal machines, and records the failed operations.
pub(super) async fn run(
    comparison: &Comparison,
    variant: &Variant,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let (_, calm, clients) = multiplied(comparison.work, 1)?;
    let variant = Variant { clients, has_quota: true, ..variant.clone() };
    let site = Site::create(&variant.nodes.dir, progress)?;
    let mut target = Target::start(&site, &variant, calm).await?;
    let (cell, began) = (format!("{}/{}", comparison.name, variant.name), Instant::now());
    println!("\n{cell}\nsecond  offered  answered  p99, ms  failed  shards");
    while began.elapsed() < CALM + comparison.window {
        let factor = if began.elapsed() < CALM { 1 } else { FACTOR };
        let (offered, work, _) = multiplied(comparison.work, factor)?;
        target.work = work;
        let mut done = Done::default();
        let second = target.run(&site, Duration::from_secs(1), &mut done);
        let (ended, shards) = join(second, target.running.shards()).await;
        ended?;
        // No call was sent for these, and the answered rate shows their lack.
        done.all.errors.remove(NOT_STARTED);
        println!(
            "{:6.0}  {offered:7}  {:8.0}  {:>7}  {:6}  {:>6}",
            began.elapsed().as_secs_f64(),
            done.answered as f64 / done.took.as_secs_f64(),
            report::rate(done.all.quantile(0.99).as_secs_f64() * 1e3),
            done.all.errors.values().sum::<u64>(),
            shards.map_or(NONE.to_owned(), |count| count.to_string()),
        );
        results.record(&cell, Row::new(cell.as_str(), &done.all, done.took));
    }
    target.stop().await
}

/// Returns a multiple of a load's rate, the load at that rate, and its callers.
fn multiplied(work: Work, factor: u64) -> Result<(u64, Work, usize), Failure> {
    let or = |rate, default| factor * if rate == 0 { default } else { rate };
    match work {
        Work::Calls(calls) => {
            let rate = or(calls.rate, CALLS_RATE);
            Ok((rate, Work::Calls(Calls { rate, is_separate: true, ..calls }), calls.callers))
        }
        Work::Votes { polls, callers, rate } => {
            let rate = or(rate, VOTES_RATE);
            Ok((rate, Work::Votes { polls, callers, rate }, callers))
        }
        _ => {
            Err(Failure::new("a spike needs a load with a rate: gets, puts, short scans or votes"))
        }
    }
}
