//! Tests voter moves between real processes: automatic moves to a new node, a manual move, a
//! decommission while the controller is killed, a rebalance plan, and repair of a lost node. No
//! acknowledged write is lost, and removed replicas leave no files.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::Plan;
use coracle_client::topology::{NodeId, Shard};

use super::{Fixture, MANY_SHARDS, Writers, until};

const TIMEOUT: Duration = Duration::from_secs(120);
const SHARDS: usize = MANY_SHARDS as usize;

/// Returns each shard's voter nodes, starting with the meta group.
async fn voters(client: &Client) -> Vec<BTreeSet<u64>> {
    let map = client.admin().map().await.expect("the shard map");
    let voters = |shard: &Shard| {
        let voters = shard.replicas.iter().filter(|replica| replica.voter);
        voters.map(|replica| replica.node.0).collect()
    };
    map.shards.iter().map(voters).collect()
}

async fn holds(client: &Client, node: u64) -> usize {
    voters(client).await.iter().filter(|voters| voters.contains(&node)).count()
}

impl Fixture {
    /// Asserts that a new plan moves no replica, and is not kept from moving one.
    async fn assert_balanced(&self) {
        let (text, _) = self.expect(&["rebalance", "plan", "-o", "json"], 0).await;
        let plan: Plan = serde_json::from_str(&text).expect("a plan");
        assert!(plan.moves.is_empty() && plan.stalled.is_empty(), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_move_and_nodes_leave_without_a_loss() {
    // Zones a, b, c, a, b.
    let mut bench = Fixture::start_with_shards(5, MANY_SHARDS).await;
    bench.expect(&["rebalance", "set", "--automatic", "off"], 0).await;
    let client = bench.new_client();
    let load = Writers::start(&client, 1, 200);

    let before = voters(&client).await;
    assert!(before.len() == SHARDS + 1 && before.iter().all(|voters| voters.len() == 3));
    let from = *before[3].first().expect("three voters");
    let to = (1..=5).find(|node| !before[3].contains(node)).expect("two other nodes");
    let (from_name, to_name) = (format!("n{from}"), format!("n{to}"));
    let shard = client.admin().map().await.expect("the shard map").shards[3].id.0.to_string();
    let one = ["shard", "move", &shard, "--from", &from_name, "--to", &to_name, "--wait"];
    bench.expect(&one, 0).await;
    let moved = &voters(&client).await[3];
    assert!(moved.contains(&to) && !moved.contains(&from) && moved.len() == 3, "{moved:?}");
    let (_, stderr) = bench.expect(&["rebalance", "undo"], 0).await;
    assert!(stderr.contains("coracle rebalance set --automatic on"), "{stderr}");
    until("the move is undone", TIMEOUT, async || voters(&client).await == before).await;

    // Decommission n5 and kill the controller midway.
    let held = holds(&client, 5).await;
    assert!(held > 0);
    bench.expect(&["node", "decommission", "n5"], 0).await;
    until("some replicas moved", TIMEOUT, async || holds(&client, 5).await < held).await;
    bench.restart_controller().await;
    let wait = ["node", "decommission", "n5", "--wait", "--timeout", "50s"];
    let (out, err) = bench.expect(&wait, 0).await;
    assert!(format!("{out}{err}").contains("holds no data"), "{out}{err}");
    assert_eq!(holds(&client, 5).await, 0);
    assert!(voters(&client).await.iter().all(|voters| voters.len() == 3));
    until("n5 has no replica files", TIMEOUT, async || bench.directories_of(4) == 0).await;

    // Return n5 to service. A plan gives it its share.
    bench.expect(&["node", "undrain", "n5"], 0).await;
    bench.expect(&["rebalance", "plan", "--exit-code"], 10).await;
    bench.expect(&["rebalance", "apply", "--yes", "--wait", "--timeout", "50s"], 0).await;
    assert!(holds(&client, 5).await > 0);
    bench.assert_balanced().await;

    // Kill n4. Its replicas are rebuilt elsewhere automatically.
    bench.kill(3).await;
    bench.expect(&["rebalance", "set", "--down-after", "10s"], 0).await;
    until("all replicas of n4 are replaced", TIMEOUT, async || {
        let voters = voters(&client).await;
        voters.iter().all(|voters| voters.len() == 3 && !voters.contains(&4))
    })
    .await;
    // When n4 returns, it deletes its obsolete replicas.
    bench.cluster.restart(&[3]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    until("n4 deleted its replicas", TIMEOUT, async || bench.directories_of(3) == 0).await;
    assert!(client.admin().map().await.expect("known").node(NodeId(4)).is_some());

    load.assert_no_loss().await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_voters_changes_under_load() {
    let bench = Fixture::start_with_shards(5, MANY_SHARDS).await;
    bench.expect(&["rebalance", "set", "--automatic", "off"], 0).await;
    let client = bench.new_client();
    let load = Writers::start(&client, 1, 50);
    let (plan, _) = bench.expect(&["scale", "voters", "5", "--dry-run"], 0).await;
    assert!(plan.contains("from 3 to 5 voters per shard: 34 replicas to copy"), "{plan}");
    for count in [1_usize, 5] {
        bench.expect(&["scale", "voters", &count.to_string(), "--yes"], 0).await;
        until("every shard has the new number of voters", TIMEOUT, async || {
            voters(&client).await.iter().all(|voters| voters.len() == count)
        })
        .await;
    }
    load.assert_no_loss().await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_is_replaced() {
    let mut bench = Fixture::prepare(1, &[]).await;
    bench.cluster.process(0).start().unwrap_or_else(|failure| panic!("{failure:?}"));
    bench.expect(&["init", "--nodes", "1", "--shards", "2", "--timeout", "50s"], 0).await;
    bench.expect(&["put", "a", "kept"], 0).await;
    let client = bench.new_client();
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut node = bench.joining_node(&dir.path().join("n2"));
    node.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    until("every shard has two voters", TIMEOUT, async || {
        voters(&client).await.iter().all(|voters| voters.len() == 2)
    })
    .await;
    let wait = ["node", "decommission", "n1", "--wait", "--timeout", "50s"];
    let (out, err) = bench.expect(&wait, 0).await;
    assert!(out.contains("safe to stop") && err.contains("only copy"), "{out}{err}");
    assert_eq!(holds(&client, 1).await, 0);
    assert_eq!(bench.expect(&["get", "a"], 0).await.0, "kept");
    client.close().await;
    node.kill();
    node.reap().await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_gets_replicas_automatically() {
    let mut bench = Fixture::start_with_shards(3, MANY_SHARDS).await;
    let client = bench.new_client();
    let load = Writers::start(&client, 1, 100);
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut node = bench.joining_node(&dir.path().join("n4"));
    node.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    // The new node automatically shares its zone's 17 voters with one other node.
    until("n4 has its share", TIMEOUT, async || holds(&client, 4).await >= 8).await;
    until("all operations ended", TIMEOUT, async || {
        let list = client.admin().operations().await.expect("the operation list");
        list.operations.iter().all(|operation| operation.has_ended())
    })
    .await;
    let (operations, _) = bench.expect(&["operation", "ls"], 0).await;
    assert!(operations.contains("balance") && operations.contains("done"), "{operations}");
    assert!(voters(&client).await.iter().all(|voters| voters.len() == 3));
    bench.assert_balanced().await;
    // Halving the weight moves some replicas away.
    bench.expect(&["node", "weight", "n4", "0.5"], 0).await;
    until("n4 has fewer replicas", TIMEOUT, async || holds(&client, 4).await < 8).await;
    load.assert_no_loss().await;
    let ended = node.stop(TIMEOUT).await;
    assert!(ended.is_some(), "{}", node.log_tail());
    bench.stop().await;
}
