//! Tests simulated clusters in three regions whose nodes all name the same zone. Each test is a
//! fixed scenario.

use std::time::Duration;

use coracle_client::admin::{Admin, Control, ForRestore, Init, Layout};
use coracle_jepsen::cluster::SimCluster;
use coracle_jepsen::cluster::net::Down;
use coracle_proto::shard_map::{NodeId, Shard};
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::{Instant, sleep};

use crate::clocks::{led_by, new_client, run};
use crate::sick_nodes::until;

const SECOND: Duration = Duration::from_secs(1);
/// The regions of the first layout, which has one voter in each.
const REGIONS: [&str; 3] = ["fra", "ams", "lon"];
/// The meta group and two shards.
const GROUPS: usize = 3;

async fn boot_in(cluster: &SimCluster, at: usize, region: &str) {
    cluster.set(at, "node.region", region.to_owned());
    cluster.set(at, "node.zone", "default".to_owned());
    cluster.boot(at).await.expect("the node starts");
}

/// Forms a cluster of a node in each of [`REGIONS`], and of `more`.
async fn form(cluster: &SimCluster, more: &[&str]) -> Admin {
    for (at, region) in REGIONS.iter().chain(more).enumerate() {
        boot_in(cluster, at, region).await;
    }
    let admin = cluster.client("operator").connect_lazy().expect("a client").admin();
    let init = Init { shards: 2, replicas: 3, nodes: cluster.len() as u32 };
    let layout = Layout::new(REGIONS).voters(3);
    admin.init_with_layout(init, ForRestore::default(), &layout).await.expect("a cluster");
    admin
}

fn id_of(cluster: &SimCluster, at: usize) -> NodeId {
    NodeId(cluster.node(at).and_then(|node| node.status().node).expect("a member").id)
}

/// Returns whether every group has one voter in each of these regions, and no other.
fn has_voters_in(cluster: &SimCluster, regions: [&str; 3]) -> bool {
    let Some(map) = cluster.node(1).and_then(|node| node.map()) else { return false };
    let fits = |shard: &Shard| {
        let found: Vec<&str> = shard.voters().map(|voter| map.region_of(voter.node)).collect();
        found.len() == regions.len() && regions.iter().all(|region| found.contains(region))
    };
    map.all_shards().all(fits)
}

#[test]
fn voters_follow_a_corrected_region() {
    run(4, async |cluster| {
        form(cluster, &["ln"]).await;
        until("the first layout", || has_voters_in(cluster, REGIONS)).await;
        cluster.stop(2, 10 * SECOND).await;
        boot_in(cluster, 2, "ams").await;
        until("the new region is recorded", || !has_voters_in(cluster, REGIONS)).await;
        cluster.stop(3, 10 * SECOND).await;
        boot_in(cluster, 3, "lon").await;
        until("the voters move to the corrected node", || has_voters_in(cluster, REGIONS)).await;
    });
}

#[test]
fn lost_region_is_replaced_while_an_operation_is_paused() {
    run(5, async |cluster| {
        let admin = form(cluster, &["fra", "par"]).await;
        until("the first layout", || has_voters_in(cluster, REGIONS)).await;
        let (_, operation) = admin.decommission(id_of(cluster, 3)).await.expect("a decommission");
        let id = operation.expect("the node has replicas").id;
        admin.control(Some(id), Control::Pause).await.expect("a pause");
        cluster.crash(2, Down::Power, Loss::All);
        sleep(10 * SECOND).await;
        let regions = ["fra", "ams", "par"];
        admin.set_ring("default", &Layout::new(regions), false).await.expect("a layout");
        until("the region is replaced", || has_voters_in(cluster, regions)).await;
    });
}

#[test]
fn leaders_wait_30_seconds_after_a_short_cut_of_the_home() {
    run(3, async |cluster| {
        form(cluster, &[]).await;
        (0..3).for_each(|at| cluster.net.place(&cluster.name(at), at));
        until("the leaders are at home", || led_by(cluster, 0) == GROUPS).await;
        cluster.net.cut_off(0);
        until("a failover", || led_by(cluster, 1) + led_by(cluster, 2) == GROUPS).await;
        sleep(SECOND / 4).await;
        cluster.net.heal();
        let healed = Instant::now();
        until("the home learns of the failover", || led_by(cluster, 0) == 0).await;
        until("the leaders return", || led_by(cluster, 0) > 0).await;
        assert!(healed.elapsed() >= 29 * SECOND, "after {:?}", healed.elapsed());
    });
}

/// Returns how long three near voters take to replace a lost one's leaders. Their read replica is
/// 300 ms away, and must keep up before and after.
fn failover_with_a_distant_read_replica(voter_round_trip: Option<&str>) -> Duration {
    run(4, async |cluster| {
        cluster.net.set_distance(0, 1, 150);
        cluster.net.set_distance(1, 0, 150);
        (0..4).for_each(|at| cluster.net.place(&cluster.name(at), usize::from(at == 3)));
        for (at, region) in REGIONS.into_iter().chain(["syd"]).enumerate() {
            cluster.set(at, "raft.round_trip", "330ms".to_owned());
            if let Some(value) = voter_round_trip {
                cluster.set(at, "raft.voter_round_trip", value.to_owned());
            }
            boot_in(cluster, at, region).await;
        }
        let admin = cluster.client("operator").connect_lazy().expect("a client").admin();
        let init = Init { shards: 2, replicas: 3, nodes: 4 };
        let layout = Layout::new(REGIONS).voters(3).read_replicas("syd", 1);
        admin.init_with_layout(init, ForRestore::default(), &layout).await.expect("a cluster");
        assert_read_replica_keeps_up(cluster).await;
        until("the leaders are at home", || led_by(cluster, 0) == GROUPS).await;
        cluster.crash(0, Down::Power, Loss::All);
        let crashed = Instant::now();
        until("a failover", || led_by(cluster, 1) + led_by(cluster, 2) == GROUPS).await;
        let took = crashed.elapsed();
        assert_read_replica_keeps_up(cluster).await;
        took
    })
}

/// Writes keys, and asserts that the fourth node soon has what the second has applied.
async fn assert_read_replica_keeps_up(cluster: &SimCluster) {
    let applied = |at: usize| {
        let Some(host) = cluster.node(at).and_then(|node| node.host()) else { return Vec::new() };
        let groups = host.groups().into_iter().filter(|group| group.shard().0 != 0);
        let mut all: Vec<_> = groups.map(|it| (it.shard().0, it.status().applied)).collect();
        all.sort_by_key(|(shard, _)| *shard);
        all
    };
    let is_level = || applied(3).len() == GROUPS - 1 && applied(3) == applied(1);
    until("the read replicas are filled", is_level).await;
    let client = new_client(cluster, "writer").await;
    for n in 0..40 {
        client.put(format!("k{n}"), "v").await.expect("a write");
    }
    let written = Instant::now();
    until("the read replicas catch up", is_level).await;
    assert!(written.elapsed() < 2 * SECOND, "after {:?}", written.elapsed());
    client.close().await;
}

#[test]
fn a_distant_read_replica_slows_no_failover_with_a_voter_round_trip() {
    let [near, far] = [Some("0ms"), None].map(failover_with_a_distant_read_replica);
    assert!(near < 2 * SECOND && far > 2 * SECOND, "{near:?} with it, {far:?} without");
}
