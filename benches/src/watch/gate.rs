//! Measures what the change log costs puts that nobody watches. One binary runs with and without
//! it. Each turn has a new cluster, so that no turn pays for the compactions of another.

use coracle_client::ErrorKind;
use futures_util::TryStreamExt;

use crate::aims::{self, Aim, GATE_SHARDS};
use crate::failure::Failure;
use crate::page::aims_table;
use crate::results::Results;
use crate::rounds::turns;
use crate::suite::CALLERS;

use super::harness::{Harness, Target};

/// Measures both variants in turn. Returns the text of the page, and the aims.
pub(super) async fn run(
    harness: &Harness<'_>,
    rounds: usize,
    results: &mut Results,
) -> Result<(String, Vec<Aim>), Failure> {
    for shards in GATE_SHARDS {
        (harness.progress)(&format!("{shards} shards, with and without the log: {rounds} rounds"));
        for has_log in (0..rounds).flat_map(|round| turns(&[true, false], round)) {
            turn(harness, shards, *has_log, results).await?;
        }
    }
    let aims = aims::of_change_log(results);
    let text = format!(
        "{CALLERS} callers put values of 256 bytes on three nodes, with the change log and with \
         `test.change_log = false`. Each turn of {:?} has a new cluster. The figures are medians \
         of {rounds} rounds, with the quartiles of the change in brackets.\n\n{}",
        harness.window,
        aims_table(&aims)
    );
    Ok((text, aims))
}

async fn turn(
    harness: &Harness<'_>,
    shards: u32,
    has_log: bool,
    results: &mut Results,
) -> Result<(), Failure> {
    let target = harness.start(3, shards, vec![format!("test.change_log={has_log}")]).await?;
    let before = target.cluster.cpu_time();
    let puts = harness.write(&target.writers).await?;
    let cpu_time = target.cluster.cpu_time().saturating_sub(before);
    // After the turn, because an open watch costs time.
    check_log(&target, has_log).await?;
    target.stop().await;
    if !puts.errors.is_empty() {
        return Err(Failure::new(format!("{shards} shards: puts failed: {:?}", puts.errors)));
    }
    let (variant, count) = (if has_log { "with" } else { "without" }, puts.ok as f64);
    let per_second = count / harness.window.as_secs_f64();
    results.record_figure(&format!("log puts {shards}/{variant}"), per_second);
    let micros = cpu_time.as_secs_f64() * 1e6 / count;
    results.record_figure(&format!("log cpu {shards}/{variant}"), micros);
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
