//! Measures one watch of all keys at full write load: whether it keeps up, and what it costs the
//! writers. It must receive exactly one change per put.

use std::fmt::Write as _;

use bytes::Bytes;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::results::Results;
use crate::rounds::{change, turns};
use crate::suite::CALLERS;
use crate::testbed::SHARDS;

use super::harness::{Harness, Target};

/// The figures of a turn, as cells and as headings.
const PUTS: &str = "puts per s";
const CPU: &str = "µs of the nodes' CPU per put";
const MEMORY: &str = "MiB of all nodes";

/// The cell with the milliseconds from the last put's answer to the last change.
const BEHIND: &str = "behind";

/// Alternates turns with and without the watch. Returns the text of the page.
pub(super) async fn run(
    harness: &Harness<'_>,
    rounds: usize,
    results: &mut Results,
) -> Result<String, Failure> {
    (harness.progress)(&format!("full load, with and without a watch: {rounds} rounds"));
    let target = harness.start(3, SHARDS, Vec::new()).await?;
    for (_, is_watched) in turns(&[false, true], 0..rounds) {
        turn(harness, &target, *is_watched, results).await?;
    }
    target.stop().await;
    let mut text = format!(
        "{CALLERS} callers put values of 256 bytes on three nodes. The figures are medians of \
         {rounds} rounds, with quartiles in brackets.\n\n\
         | | no watch | one watch of all keys | change, % |\n|---|---|---|---|\n"
    );
    for figure in [PUTS, CPU, MEMORY] {
        let cells = [false, true].map(|is_watched| cell(figure, is_watched));
        let ratio = results.ratio_spread(&cells[1], &cells[0]);
        let ratio = ratio.map(|ratio| ratio.format(change)).unwrap_or_default();
        let [without, with] = cells.map(|cell| results.rate(&cell).unwrap_or_default());
        let _ = writeln!(text, "| {figure} | {without:.0} | {with:.0} | {ratio} |");
    }
    let behind_ms = results.rate(BEHIND).unwrap_or_default();
    let _ = writeln!(
        text,
        "\nThe watch received one change per put, the last {behind_ms:.0} ms after the load ended."
    );
    Ok(text)
}

fn cell(figure: &str, is_watched: bool) -> String {
    format!("{figure}/{}", if is_watched { "watched" } else { "unwatched" })
}

async fn turn(
    harness: &Harness<'_>,
    target: &Target,
    is_watched: bool,
    results: &mut Results,
) -> Result<(), Failure> {
    let source = target.source()?;
    let mut readers = source.open(vec![Bytes::new(); usize::from(is_watched)]).await?;
    let before = target.cluster.cpu_time();
    let puts = harness.write(&target.writers).await?;
    let (ended, memory_bytes) = (Instant::now(), target.cluster.memory_bytes());
    if !puts.errors.is_empty() {
        return Err(Failure::new(format!("puts failed: {:?}", puts.errors)));
    }
    if is_watched {
        let changes = readers.wait_for(puts.ok).await?;
        if changes != puts.ok {
            return Err(Failure::new(format!("{changes} changes arrived for {} puts", puts.ok)));
        }
        results.record_figure(BEHIND, ended.elapsed().as_secs_f64() * 1e3);
    }
    let cpu_time = target.cluster.cpu_time().saturating_sub(before);
    readers.close().await;
    for (figure, value) in [
        (PUTS, puts.ok as f64 / harness.window.as_secs_f64()),
        (CPU, cpu_time.as_secs_f64() * 1e6 / puts.ok as f64),
        (MEMORY, (memory_bytes >> 20) as f64),
    ] {
        results.record_figure(&cell(figure, is_watched), value);
    }
    Ok(())
}
