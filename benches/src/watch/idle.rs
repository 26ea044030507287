//! Measures the CPU time and memory of a node that holds as many idle watches as it allows.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed::{RESOLVED_INTERVAL, WATCHES_MAX};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::page;
use crate::rounds::{self, RoundsOptions};

use super::readers::Source;

const SHARDS: u32 = 64;

/// A node's use of resources.
struct Usage {
    cores: f64,
    memory_bytes: u64,
}

/// Measures one node without and with the watches, and returns the table.
pub(super) async fn run(
    opts: &RoundsOptions,
    window: Duration,
    progress: &dyn Fn(&str),
) -> Result<String, Failure> {
    progress(&format!("one node, without and with {WATCHES_MAX} idle watches"));
    let cluster = Cluster::start(&opts.cluster(1, SHARDS)?).await?;
    rounds::preloaded(cluster.client()).await?;
    // Whole intervals, so that each watch gets the same number of resolved versions.
    let intervals = (3 * window.as_secs()).div_ceil(RESOLVED_INTERVAL.as_secs());
    let window = RESOLVED_INTERVAL * intervals as u32;
    let without = measure(&cluster, window).await;

    let prefix = |number: usize| Bytes::from(format!("idle/{number:05}/"));
    let (source, began) = (Source::of_cluster(&cluster)?, Instant::now());
    let mut readers = source.open((0..WATCHES_MAX).map(prefix).collect()).await?;
    progress(&format!("opened the watches in {:.2?}", began.elapsed()));
    let with = measure(&cluster, window).await;
    let held = cluster.metrics().await?.sum("coracle_watches");
    if held != WATCHES_MAX as f64 {
        return Err(Failure::new(format!("the node holds {held} of {WATCHES_MAX} watches")));
    }

    let began = Instant::now();
    let put = cluster.client().put(prefix(WATCHES_MAX / 2), "value").await;
    put.map_err(Failure::of("put a key"))?;
    readers.wait_for(1).await?;
    progress(&format!("a put reached its watch in {:.2?}", began.elapsed()));
    readers.close().await;
    cluster.stop().await;

    let rows = [(0, without), (WATCHES_MAX, with)].map(|(watches, usage)| {
        let (percent, mib) = (usage.cores * 100.0, usage.memory_bytes >> 20);
        vec![watches.to_string(), format!("{percent:.1}"), mib.to_string()]
    });
    Ok(page::table(&["idle watches", "% of a core", "MiB"], 0, &rows))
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
