//! Tests that the default number of shards follows the nodes of a simulated cluster.

use std::time::Duration;

use coracle_client::admin::Init;
use coracle_jepsen::cluster::SimCluster;
use tokio::time::{Instant, sleep};

use crate::clocks::{assert_writable, run};

/// Waits until the first `nodes` lead `shards` together, and each leads one besides the meta group.
async fn until_all_lead(cluster: &SimCluster, nodes: usize, shards: usize) {
    let deadline = Instant::now() + Duration::from_secs(600);
    let led_by = |at: usize| {
        let host = cluster.node(at).and_then(|node| node.host());
        let groups = host.map(|host| host.groups()).unwrap_or_default();
        groups.iter().filter(|group| group.leads() && group.shard().0 != 0).count()
    };
    loop {
        sleep(Duration::from_secs(2)).await;
        let led: Vec<usize> = (0..nodes).map(led_by).collect();
        if !led.contains(&0) && led.iter().sum::<usize>() == shards {
            return;
        }
        assert!(Instant::now() < deadline, "the nodes lead {led:?} of {shards} shards");
    }
}

#[test]
fn default_cluster_of_three_grows_to_six_that_all_lead() {
    run(6, async |cluster| {
        for at in 0..3 {
            cluster.boot(at).await.expect("the node starts");
        }
        let admin = cluster.client("operator").connect_lazy().expect("a client").admin();
        let made = admin.init(Init { nodes: 3, ..Init::default() }).await.expect("a cluster");
        assert_eq!(made.shards, 1);
        // The splits for the nodes would have begun after two minutes.
        sleep(Duration::from_secs(150)).await;
        assert_eq!(admin.map().await.expect("a map").shards.len(), 2, "with the meta group");
        for at in 3..6 {
            cluster.boot(at).await.expect("the node starts");
        }
        until_all_lead(cluster, 6, 12).await;
        assert_writable(cluster).await;
    });
}
