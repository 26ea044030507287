//! Measures the CPU time and the memory of idle nodes, by number of shards.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::page::{self, NONE};
use crate::report;
use crate::results::Results;
use crate::rounds::{ROUNDS, RoundsOptions, announced, turns};

/// Nodes of each cluster.
const NODES: usize = 5;
/// Shards of the clusters.
const SHARDS: [u32; 2] = [16, 64];

/// Measures each cluster for `window` in each round, and publishes the table.
pub async fn run(
    opts: &RoundsOptions,
    window: Duration,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    for (_, &shards) in turns(&SHARDS, announced(opts.rounds(1, ROUNDS), progress)) {
        let cluster = Cluster::start(&opts.cluster(NODES, shards)?).await?;
        // Let elections and leader balancing finish.
        tokio::time::sleep(window).await;
        let (began, before) = (Instant::now(), cluster.cpu_time());
        tokio::time::sleep(window).await;
        let used = cluster.cpu_time().saturating_sub(before).as_secs_f64();
        let each = used / began.elapsed().as_secs_f64() / NODES as f64;
        let memory = cluster.memory_bytes() as f64 / f64::from(1 << 20);
        progress(&format!("idle, {shards} shards: {:.1} % of a core per node", each * 100.0));
        results.record_figure(&format!("idle {shards}/percent"), each * 100.0);
        results.record_figure(&format!("idle {shards}/memory"), memory);
        cluster.stop().await;
    }
    opts.page.publish("idle", &table(results))
}

fn table(results: &Results) -> String {
    let [few, many] = SHARDS;
    let memory = |shards: u32| results.rate(&format!("idle {shards}/memory"));
    let rows = SHARDS.map(|shards| {
        // Each further shard has three replicas.
        let added = memory(many).zip(memory(few)).filter(|_| shards == many);
        let each = added.map(|(more, less)| (more - less) / f64::from(3 * (many - few)));
        let [percent, mib] =
            ["percent", "memory"].map(|it| results.shown(&format!("idle {shards}/{it}")));
        vec![shards.to_string(), percent, mib, each.map_or(NONE.to_owned(), report::rate)]
    });
    let total = format!("MiB of {NODES} nodes");
    page::table(&["shards", "% of a core per node", &total, "MiB per added replica"], 0, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_added_memory_is_divided_among_the_added_replicas() {
        let mut results = Results::default();
        results.record_figure("idle 16/memory", 70.0);
        results.record_figure("idle 64/memory", 142.0);
        let text = table(&results).replace(' ', "");
        assert!(text.ends_with("|16|–|70.0|–|\n|64|–|142|0.50|\n"), "{text}");
    }
}
