//! Tests a cluster in which only the link between the controller and one node is down.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_proto::shard_map::META_SHARD;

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
