//! Checks for leaks: in an idle cluster every queue, permit and byte count must return to zero. A
//! run of seconds would never hit the limit that a leak exhausts.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::SimCluster;

/// Time for all gauges to reach zero. Nodes release a vanished client's state and abandoned
/// transfers within 30 s, and a connection within 40 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Sampling interval. Short and odd, because peer traffic continues and each gauge is zero at a
/// different moment.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(7);
/// Samples at that interval. Gauges that remain after them wait for a timeout, such as a poll's.
const FAST_SAMPLES: u32 = 150;
/// Interval of the later samples, which bounds their cost.
const SLOW_INTERVAL: Duration = Duration::from_millis(53);

/// Waits until every gauge of every node has been zero; returns those that have not.
pub(super) async fn check(cluster: &SimCluster) -> Vec<String> {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    let (mut held, mut samples) = (in_flight(cluster), 0);
    while !held.is_empty() && Instant::now() < deadline {
        samples += 1;
        let interval = if samples <= FAST_SAMPLES { SAMPLE_INTERVAL } else { SLOW_INTERVAL };
        tokio::time::sleep(interval).await;
        let current = in_flight(cluster);
        held.retain(|gauge, value| {
            *value = current.get(gauge).copied().unwrap_or(0);
            *value > 0
        });
    }
    let leaks = held.into_iter().map(|((at, gauge), value)| {
        format!("an idle node holds no resources: n{} has {gauge}: {value}", at + 1)
    });
    leaks.collect()
}

/// Returns the nonzero gauges by machine and name.
fn in_flight(cluster: &SimCluster) -> BTreeMap<(usize, &'static str), u64> {
    let mut held = BTreeMap::new();
    for at in 0..cluster.len() {
        let gauges = cluster.node(at).map(|node| node.in_flight());
        let gauges = gauges.into_iter().flatten().filter(|(_, value)| *value > 0);
        held.extend(gauges.map(|(gauge, value)| ((at, gauge), value)));
    }
    held
}

#[cfg(test)]
mod tests {
    use coracle_jepsen_check::trace::{Detail, Trace};

    use super::*;
    use crate::cluster::seeded_runtime;
    use crate::simulation::{RunParams, draw};

    #[test]
    fn leak_is_found() {
        seeded_runtime(7).block_on(async {
            let settings =
                draw::settings(7, &RunParams { nodes: Some(3), ..RunParams::seconds(1) });
            let cluster = SimCluster::new(settings, 7, Trace::begin(Detail::Silent));
            cluster.bootstrap().await.expect("a cluster");
            let client = cluster.client("load").connect().await.expect("a client");
            client.put("k", "v").await.expect("a put");
            let held = check(&cluster).await;
            assert!(held.iter().any(|held| held.contains("connections of clients")), "{held:?}");
            client.close().await;
            assert_eq!(check(&cluster).await, [""; 0]);
        });
    }
}
