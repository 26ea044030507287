//! Compares the read throughput of three replicas with that of the leader alone, with each server
//! limited to a quarter of a core.
//!
//! Both modes use the same cluster, keys and readers, with all leaderships on one node. They
//! alternate, and their medians are compared. Leader reads with spread leaderships also use three
//! servers; that rate is printed for reference only.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::{Client, Consistency};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::process::Setup;
use crate::cluster::quota::Quota;
use crate::testbed::Testbed;
use crate::testbed::servers::{Servers, put_all};

/// CPU quota per server, in cores.
const SHARE: f64 = 0.25;

/// Number of keys. They fit in any cache, so the comparison measures the servers' CPU work.
const KEYS: u64 = 1_000;

/// Number of clients and of reads in flight per client: enough to saturate three servers.
const CLIENTS: usize = 8;
const IN_FLIGHT: usize = 32;

/// Duration of a round and of the warm-up at its start.
const ROUND: Duration = Duration::from_secs(6);
const WARM: Duration = Duration::from_secs(1);

const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the comparison, prints it, and returns whether the required ratio is reached.
pub(super) fn run(servers: &Servers, rounds: u32, ratio_min: f64) -> Result<bool, String> {
    if !rustix::process::geteuid().is_root() {
        return Err("the comparison of throughput needs root: skip it with --rounds 0".to_owned());
    }
    let setup = Setup { nodes: 3, ..Setup::default() };
    servers.run("reads", setup, async |testbed| {
        let ratio = compare(testbed, rounds).await?;
        let claim = format!("three replicas serve {ratio:.2} times as much, at least {ratio_min}");
        testbed.require(&claim, ratio >= ratio_min);
        Ok(())
    })
}

async fn compare(testbed: &Testbed, rounds: u32) -> Result<f64, String> {
    let cluster = &testbed.cluster;
    let spread = cluster.leaders().await;
    cluster.lead_all(0).await?;
    let clients = (0..CLIENTS).map(|_| testbed.new_client()).collect::<Result<Vec<_>, _>>()?;
    put_all((0..KEYS).map(|key| clients[0].put(format!("rate-{key}"), "x".repeat(100)))).await?;
    let pids: Option<Vec<u32>> = (0..cluster.len()).map(|at| cluster.pid(at)).collect();
    let quota = Quota::limit(&pids.ok_or("a server is not running")?, SHARE)?;
    testbed.say(&format!("each server is limited to {SHARE} of a core; n1 leads all shards"));
    let (mut leader, mut all) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let one = rate(&clients, Consistency::Linearizable).await?;
        let three = rate(&clients, Consistency::Session).await?;
        testbed.say(&format!("the leader: {one:.0}/s; session reads at all three: {three:.0}/s"));
        leader.push(one);
        all.push(three);
    }
    for (shard, leads) in spread {
        let to = cluster.status(leads.at).await?.node.id;
        // A failed transfer cannot inflate the reference figure.
        let _ = cluster.client().admin().transfer_leader(shard, Some(to)).await;
    }
    let reference = rate(&clients, Consistency::Linearizable).await?;
    drop(quota);
    let (leader, all) = (median(leader), median(all));
    println!("medians: the leader alone {leader:.0}/s, three replicas {all:.0}/s");
    println!("for reference, linearizable with spread leaderships: {reference:.0}/s");
    Ok(all / leader.max(f64::MIN_POSITIVE))
}

/// Measures reads per second.
async fn rate(clients: &[Client], consistency: Consistency) -> Result<f64, String> {
    let (counted, failed) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let from = Instant::now() + WARM;
    let until = Instant::now() + ROUND;
    let mut readers = JoinSet::new();
    for number in 0..CLIENTS * IN_FLIGHT {
        let client = clients[number % clients.len()].clone();
        let (counted, failed) = (counted.clone(), failed.clone());
        readers.spawn(async move {
            let mut key = number as u64;
            while Instant::now() < until {
                key = (key * 31 + 7) % KEYS;
                let get = client.get(format!("rate-{key}")).consistency(consistency);
                let counter = match get.timeout(TIMEOUT).await {
                    Ok(Some(_)) => &counted,
                    _ => &failed,
                };
                let now = Instant::now();
                if from <= now && now < until {
                    counter.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
    }
    while let Some(ended) = readers.join_next().await {
        ended.map_err(|error| format!("a reader: {error}"))?;
    }
    match failed.load(Ordering::Relaxed) {
        0 => Ok(counted.load(Ordering::Relaxed) as f64 / (ROUND - WARM).as_secs_f64()),
        failed => Err(format!("{failed} reads failed or found nothing")),
    }
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates.get(rates.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_median_is_the_one_in_the_middle() {
        assert_eq!(median(vec![9.0, 1.0, 5.0]), 5.0);
        assert_eq!(median(vec![]), 0.0);
    }
}
