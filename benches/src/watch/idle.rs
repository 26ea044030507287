//! Measures the CPU time and memory of a node that holds as many idle watches as it allows.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed::{RESOLVED_INTERVAL, WATCHES_MAX};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::report;

use super::harness::Harness;

const SHARDS: u32 = 64;

/// A node's use of resources.
struct Usage {
    cores: f64,
    memory_bytes: u64,
}

/// Measures one node without and with the watches. Returns the text of the page.
pub(super) async fn run(harness: &Harness<'_>) -> Result<String, Failure> {
    (harness.progress)(&format!("one node, without and with {WATCHES_MAX} idle watches"));
    let target = harness.start(1, SHARDS, Vec::new()).await?;
    // Whole intervals, so that each watch gets the same number of resolved versions.
    let intervals = (3 * harness.window.as_secs()).div_ceil(RESOLVED_INTERVAL.as_secs());
    let window = RESOLVED_INTERVAL * intervals as u32;
    let without = measure(&target.cluster, window).await;

    let prefix = |number: usize| Bytes::from(format!("idle/{number:05}/"));
    let (source, began) = (target.source()?, Instant::now());
    let mut readers = source.open((0..WATCHES_MAX).map(prefix).collect()).await?;
    let opening = report::duration(began.elapsed());
    let with = measure(&target.cluster, window).await;
    let held = target.cluster.metrics().await?.sum("coracle_watches");
    if held != WATCHES_MAX as f64 {
        return Err(Failure::new(format!("the node holds {held} of {WATCHES_MAX} watches")));
    }

    let began = Instant::now();
    target.client.put(prefix(WATCHES_MAX / 2), "value").await.map_err(Failure::of("put a key"))?;
    readers.wait_for(1).await?;
    let waking = report::duration(began.elapsed());
    readers.close().await;
    target.stop().await;

    let row = |watches: usize, usage: &Usage| {
        format!("| {watches} | {:.1} | {} |", usage.cores * 100.0, usage.memory_bytes >> 20)
    };
    let each_kib = with.memory_bytes.saturating_sub(without.memory_bytes) as f64 / 1024.0 / held;
    Ok(format!(
        "One node with {SHARDS} shards, measured for {window:?}. Each watch has its own prefix and \
         stream.\n\n| watches | % of a core | MiB |\n|---|---|---|\n{}\n{}\n\nA watch takes \
         {each_kib:.1} KiB, with its gRPC stream. Opening all took {opening}. A put then reached \
         its watch {waking} after it was sent.\n",
        row(0, &without),
        row(WATCHES_MAX, &with)
    ))
}

/// Lets the preceding work end, then measures for `window`.
async fn measure(cluster: &Cluster, window: Duration) -> Usage {
    sleep(window / 3).await;
    let (began, before) = (Instant::now(), cluster.cpu_time());
    sleep(window).await;
    let used = cluster.cpu_time().saturating_sub(before);
    let cores = used.as_secs_f64() / began.elapsed().as_secs_f64();
    Usage { cores, memory_bytes: cluster.memory_bytes() }
}
