//! Tests which nodes get new shard maps while links or meta voters are down.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_proto::shard_map::META_SHARD;
use coracle_storage_env::fs::faulty::Loss;

use super::net::Down;
use super::rollback_tests::run;

#[test]
fn node_cut_off_from_the_controller_gets_new_maps() {
    run(1, 5, async |cluster, client| {
        client.put("k", "v").await.expect("the cluster serves writes");
        let meta = |at: usize| cluster.node(at)?.host()?.group(META_SHARD);
        let controller = (0..5).find(|at| meta(*at).is_some_and(|group| group.leads()));
        let controller = cluster.name(controller.expect("the meta group has a leader"));
        let at = (0..5).find(|at| meta(*at).is_none()).expect("two nodes have no meta replica");
        cluster.net.block(&controller, &cluster.name(at));
        cluster.net.block(&cluster.name(at), &controller);
        tokio::time::sleep(Duration::from_secs(10)).await;

        let created = client.admin().create_keyspace(NewKeyspace::new("orders")).await;
        created.expect("a majority is connected");
        tokio::time::sleep(Duration::from_secs(5)).await;
        let map = cluster.node(at).and_then(|node| node.map()).expect("the node runs");
        assert!(map.keyspace("orders").is_some());
    });
}

#[test]
fn controller_without_a_quorum_sends_no_map() {
    run(1, 5, async |cluster, client| {
        client.put("k", "v").await.expect("the cluster serves writes");
        let meta = |at: usize| cluster.node(at)?.host()?.group(META_SHARD);
        let at = (0..5).find(|at| meta(*at).is_none()).expect("two nodes have no meta replica");
        cluster.crash(at, Down::Process, Loss::All);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let created = client.admin().create_keyspace(NewKeyspace::new("orders")).await;
        created.expect("a majority is up");
        for follower in (0..5).filter(|at| meta(*at).is_some_and(|group| !group.leads())) {
            cluster.crash(follower, Down::Process, Loss::All);
        }
        tokio::time::sleep(Duration::from_secs(10)).await;

        cluster.boot(at).await.expect("an ordinary restart");
        tokio::time::sleep(Duration::from_secs(5)).await;
        let map = cluster.node(at).and_then(|node| node.map());
        assert!(map.is_none_or(|map| map.keyspace("orders").is_none()));
    });
}
