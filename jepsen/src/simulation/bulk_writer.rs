//! Checks that a bulk writer leaves room for other clients: a shard drops its results as fast as it
//! releases them. A table that fills would take minutes to simulate, so this counts the results.
//!
//! All writes of a pipeline carry the same client watermark, and go to one counter. A node loses its
//! power in one of the pipelines, so that retries meet a replica that is dropping results.

use std::time::Duration;

use coracle_jepsen_check::rng;
use coracle_storage_env::fs::faulty::Loss;
use futures_util::future::{join, try_join_all};
use tokio::time::sleep;

use super::state::Run;
use crate::cluster::SimCluster;
use crate::cluster::net::Down;
use crate::invariant::replicas_agree;

const PIPELINES: u64 = 6;
/// Writes of a pipeline: several times what one write drops.
const WRITES: u64 = 250;
/// Timeout of a write, and for the replicas to agree: enough for a restart and an election.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks a healthy cluster, in a quarter of the seeds.
pub(super) async fn check(run: &Run) -> Result<(), String> {
    let (cluster, mut rng) = (&run.cluster, rng::of(run.seed, "bulk writer"));
    if !rng.one_in(4) {
        return Ok(());
    }
    let failed = |error| format!("a bulk writer is served: {error}");
    let client = cluster.client("bulk writer").connect().await.map_err(failed)?;
    let (before, at) = (stored_results(cluster), rng.below(cluster.len() as u64) as usize);
    let (faulty, delay) = (rng.below(PIPELINES), Duration::from_millis(rng.below(20)));
    let mut sums = Vec::new();
    for pipeline in 0..PIPELINES {
        let writes =
            (0..WRITES).map(|_| client.increment("bulk", 1).timeout(TIMEOUT).into_future());
        let restart = async {
            if pipeline != faulty {
                return Ok(());
            }
            sleep(delay).await;
            cluster.crash(at, Down::Process, Loss::All);
            cluster.boot(at).await
        };
        let (written, restarted) = join(try_join_all(writes), restart).await;
        restarted?;
        sums.extend(written.map_err(failed)?.iter().map(|it| it.value));
    }
    client.close().await;
    sums.sort_unstable();
    if !sums.into_iter().eq(1..=(PIPELINES * WRITES) as i64) {
        return Err("each write of a bulk writer is applied once: its sums have gaps".to_owned());
    }
    replicas_agree::check(cluster, TIMEOUT).await.into_iter().next().map_or(Ok(()), Err)?;
    // Nothing releases the last pipeline, nor the one after which a client takes a new id.
    let kept = stored_results(cluster).saturating_sub(before);
    run.trace.event(format_args!("a bulk writer has left {kept} results"));
    if kept >= 3 * WRITES {
        return Err(format!("released results are dropped: a bulk writer has left {kept}"));
    }
    Ok(())
}

/// Returns the results of all data shards, each by its fullest replica.
fn stored_results(cluster: &SimCluster) -> u64 {
    let mut by_shard = std::collections::BTreeMap::new();
    let hosts = (0..cluster.len()).filter_map(|at| cluster.node(at)?.host());
    for group in hosts.flat_map(|host| host.groups()).filter(|group| group.shard().0 != 0) {
        let results = by_shard.entry(group.shard()).or_default();
        *results = group.dedup_size().results.max(*results);
    }
    by_shard.into_values().sum()
}
