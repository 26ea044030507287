//! Tests read replicas in real processes: they are added and removed while the controller is
//! killed, serve session reads, and leave no files after removal.

use std::time::Duration;

use coracle_client::{Client, Consistency};
use serde_json::Value;

use super::{Fixture, MANY_SHARDS, Writers, until};
use crate::offline::text;

const TIMEOUT: Duration = Duration::from_secs(90);
const SHARDS: usize = MANY_SHARDS as usize;

impl Fixture {
    async fn replicas(&self) -> Vec<Value> {
        let (out, _) = self.expect(&["replica", "ls", "-o", "json"], 0).await;
        let list: Value = serde_json::from_str(&out).expect("one document");
        list["items"].as_array().expect("a list").clone()
    }

    /// Returns the shard and node of each read replica that can serve reads.
    async fn learners(&self) -> Vec<(u64, u64)> {
        let replicas = self.replicas().await;
        let learners = replicas
            .iter()
            .filter(|replica| replica["role"] == "learner" && replica["state"] == "following");
        let place = |replica: &Value| {
            let number = |field: &str| replica[field].as_u64().expect("a number");
            (number("shard"), number("node"))
        };
        learners.map(place).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_replica_changes_survive_a_controller_kill() {
    // Zones are a, b, c, a, b. In zone a, each shard has a voter on n1 or n4, leaving the other
    // free.
    let mut bench = Fixture::start_with_shards(5, MANY_SHARDS).await;
    let before = bench.directories();
    let client = bench.new_client();
    let load = Writers::start(&client, 1, 200);

    let set = ["replica", "set", "--read-replicas", "1", "--zone", "a"];
    let (planned, _) = bench.expect(&[&set[..], &["--dry-run"]].concat(), 0).await;
    assert!(planned.contains("16 would be created"), "{planned}");
    assert_eq!(bench.learners().await, []);
    let (_, warned) =
        bench.expect(&["replica", "set", "--read-replicas", "1", "--zone", "c"], 0).await;
    assert!(
        warned.contains("zone c: 16 shards get fewer read replicas than the 1 requested"),
        "{warned}"
    );
    settings_are_shown(&bench).await;
    bench.expect(&["replica", "set", "--read-replicas", "0", "--zone", "c"], 0).await;

    bench.expect(&set, 0).await;
    until("a learner exists", TIMEOUT, async || !bench.learners().await.is_empty()).await;
    bench.restart_controller().await;
    bench.expect(&[&set[..], &["--wait", "--timeout", "50s"]].concat(), 0).await;
    let learners = bench.learners().await;
    assert_eq!(learners.len(), SHARDS, "{learners:?}");
    assert!(learners.iter().all(|(_, node)| [1, 4].contains(node)), "{learners:?}");
    assert_eq!(bench.directories(), before + SHARDS);

    // A learner's node serves session reads locally.
    let learner = bench.cluster.nodes()[3].address();
    let reader = Client::builder().seeds([learner]).connect().await.expect("a healthy cluster");
    let reader = reader.with_consistency(Consistency::Session);
    let mut by_learners = 0;
    for number in 0..100 {
        let key = format!("session-{number}");
        client.put(key.clone(), "x").await.expect("a healthy cluster");
        reader.take_in(&client.session_mark()).expect("a mark");
        let read = reader.get(key).read().await.expect("a healthy cluster");
        assert_eq!(read.entry.expect("the write is visible").value, "x");
        by_learners += u32::from(learners.contains(&(read.served.shard.0, read.served.node.0)));
    }
    assert!(by_learners > 0, "no learner served a read");
    let mut status = String::new();
    // During an election some keys are unavailable and `status` exits with an error.
    until("all keys are available", TIMEOUT, async || {
        let run = bench.run_with(&["status"], b"").await;
        status = text(&run.stdout);
        run.status.success()
    })
    .await;
    assert!(status.contains("16 read replicas"), "{status}");

    let none = ["replica", "set", "--read-replicas", "0", "--zone", "a"];
    bench.expect(&none, 0).await;
    bench.restart_controller().await;
    bench.expect(&[&none[..], &["--wait", "--timeout", "50s"]].concat(), 0).await;
    assert_eq!(bench.learners().await, []);
    until("their files are deleted", TIMEOUT, async || bench.directories() == before).await;

    load.assert_no_loss().await;
    bench.stop().await;
}

/// Checks the output of `replica set`, given one read replica configured in zone c.
async fn settings_are_shown(bench: &Fixture) {
    let (shown, _) = bench.expect(&["replica", "set"], 0).await;
    assert!(shown.lines().any(|line| line.split_whitespace().eq(["c", "1"])), "{shown}");
    let (kept, _) = bench.expect(&["replica", "set", "--read-replicas", "0"], 0).await;
    let hint = "zone c keeps 1: coracle replica set --read-replicas 0 --zone c";
    assert!(kept.contains(hint), "{kept}");
    let mistyped = ["replica", "set", "--read-replicas", "1", "--zone", "cc"];
    let (_, err) = bench.expect(&mistyped, 2).await;
    assert!(err.contains("no node is in zone cc; known zones: a, b, c"), "{err}");
    bench.expect(&["replica", "set", "--zone", "c"], 2).await;
}

/// Returns the shard and replica id of a learner on `node`.
fn learner_on(replicas: &[Value], node: u64) -> Option<(u64, u64)> {
    let on_node = |replica: &&Value| replica["role"] == "learner" && replica["node"] == node;
    let number = |replica: &Value, field: &str| replica[field].as_u64().expect("a number");
    let found = replicas.iter().find(on_node);
    found.map(|replica| (number(replica, "shard"), number(replica, "replica")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_read_replica_is_replaced() {
    let mut bench = Fixture::start_with_shards(4, MANY_SHARDS).await;
    // Each shard has three voters. n4, in zone a, gets learners for the shards with a voter on n1.
    let set =
        ["replica", "set", "--read-replicas", "1", "--zone", "a", "--wait", "--timeout", "50s"];
    bench.expect(&set, 0).await;
    let replicas = bench.replicas().await;
    let (at, node) = (3, 4);
    let (shard, damaged) = learner_on(&replicas, node).expect("n4 has a learner");
    bench.kill(at).await;
    let shards = bench.cluster.process(at).spec().data_dir.join("shards");
    let store = shards.join(format!("{damaged:016x}"));
    std::fs::remove_dir_all(&store).expect("the directory exists");
    bench.cluster.restart(&[at]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let mut reported = false;
    until("the replica is replaced", TIMEOUT, async || {
        let replicas = bench.replicas().await;
        let its = |replica: &&Value| replica["shard"] == shard && replica["node"] == node;
        let found: Vec<&Value> = replicas.iter().filter(its).collect();
        let is = |state: &str, old: bool| {
            let wanted = |replica: &&&Value| {
                replica["state"] == state && (replica["replica"] == damaged) == old
            };
            found.iter().any(|replica| wanted(&replica))
        };
        reported |= is("damaged", true);
        is("following", false)
    })
    .await;
    assert!(reported, "replica ls never reported the damage");
    assert!(!store.exists(), "the old replica left no files");
    until("the cluster is healthy", TIMEOUT, async || {
        let run = bench.run_with(&["status"], b"").await;
        run.status.success()
    })
    .await;
    bench.expect(&set, 0).await;
    bench.stop().await;
}
