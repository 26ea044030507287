//! Measures what the change log costs puts that nobody watches. One binary runs with and without
//! it, as two clusters that take short turns, so that both meet the same noise.
//!
//! A cluster's processor time counts through the other's turns too, so it pays for its own flushes
//! and compactions. Its rate does not: they slow both clusters. Neither figure includes flushing
//! what the write buffers still hold at the end.

use std::time::Duration;

use coracle_client::ErrorKind;
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::aims::{self, Aim, GATE_SHARDS};
use crate::failure::Failure;
use crate::page::aims_table;
use crate::results::Results;
use crate::rounds::order;
use crate::suite::CALLERS;

use super::harness::{Harness, Target};

/// Length of a turn: shorter than most bursts of noise, and several times the latency of a put.
const TURN: Duration = Duration::from_millis(250);
/// Length of a round, in the harness's windows. A flush more or less must count for little.
const ROUND_WINDOWS: u32 = 4;
/// Pause before each reading of processor time, in which running flushes and compactions end.
/// Otherwise the second cluster pays for its preload, and the last turn's work is not all counted.
const SETTLE: Duration = Duration::from_secs(2);

/// A cluster, and the sums of its turns.
struct Variant {
    has_log: bool,
    target: Target,
    puts: u64,
    took: Duration,
}

/// Measures both variants in turn. Returns the text of the page, and the aims.
pub(super) async fn run(
    harness: &Harness<'_>,
    rounds: usize,
    results: &mut Results,
) -> Result<(String, Vec<Aim>), Failure> {
    for shards in GATE_SHARDS {
        (harness.progress)(&format!("{shards} shards, with and without the log: {rounds} rounds"));
        for round in 0..rounds {
            let mut variants = Vec::new();
            for &has_log in order(&[true, false], round) {
                let settings = vec![format!("test.change_log={has_log}")];
                let target = harness.start(3, shards, settings).await?;
                variants.push(Variant { has_log, target, puts: 0, took: Duration::ZERO });
            }
            measure(harness, shards, variants, results).await?;
        }
    }
    let aims = aims::of_change_log(results);
    let text = format!(
        "{CALLERS} callers put values of 256 bytes on three nodes, with the change log and with \
         `test.change_log = false`. In each round two new clusters take turns of {TURN:?} for \
         {:?}, and get equally many puts. Processor time includes a cluster's background work \
         during the other's turns, which slows the rates of both. It excludes flushing what is \
         still buffered at the end. The figures are medians of {rounds} rounds, with the \
         quartiles of the change in brackets.\n\n{}",
        harness.window * ROUND_WINDOWS,
        aims_table(&aims)
    );
    Ok((text, aims))
}

/// Runs one round, and stops its clusters.
async fn measure(
    harness: &Harness<'_>,
    shards: u32,
    mut variants: Vec<Variant>,
    results: &mut Results,
) -> Result<(), Failure> {
    let cpu_times = |variants: &[Variant]| -> Vec<Duration> {
        variants.iter().map(|variant| variant.target.cluster.cpu_time()).collect()
    };
    sleep(SETTLE).await;
    let (before, end) = (cpu_times(&variants), Instant::now() + harness.window * ROUND_WINDOWS);
    while Instant::now() < end {
        // With equal work, only the log can cause one store more flushes and compactions.
        let next = variants.iter_mut().min_by_key(|variant| variant.puts).expect("two variants");
        let began = Instant::now();
        let puts = harness.write_for(&next.target.writers, TURN).await?;
        if !puts.errors.is_empty() {
            return Err(Failure::new(format!("{shards} shards: puts failed: {:?}", puts.errors)));
        }
        next.puts += puts.ok;
        next.took += began.elapsed();
    }
    sleep(SETTLE).await;
    let after = cpu_times(&variants);
    for (variant, (before, after)) in variants.into_iter().zip(before.into_iter().zip(after)) {
        let Variant { has_log, target, puts, took } = variant;
        // After the round, because an open watch costs time.
        check_log(&target, has_log).await?;
        target.stop().await;
        let (name, count) = (if has_log { "with" } else { "without" }, puts as f64);
        results.record_figure(&format!("log puts {shards}/{name}"), count / took.as_secs_f64());
        let micros = after.saturating_sub(before).as_secs_f64() * 1e6 / count;
        results.record_figure(&format!("log cpu {shards}/{name}"), micros);
    }
    Ok(())
}

/// Fails unless the setting had its effect. Two equal variants would always meet the aim.
async fn check_log(target: &Target, has_log: bool) -> Result<(), Failure> {
    let serves_watches = match target.client.watch(..).stream().try_next().await {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => false,
        Err(error) => return Err(Failure::new(format!("open a watch: {error}"))),
    };
    match serves_watches == has_log {
        true => Ok(()),
        false => Err(Failure::new(format!("the nodes ignore test.change_log={has_log}"))),
    }
}
