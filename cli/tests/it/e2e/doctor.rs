//! Runs `coracle doctor` and `coracle support` through a cluster's life: before init, healthy,
//! without a node, and without a quorum.

use std::time::Duration;

use serde_json::Value;

use super::{Fixture, finish, run, until};
use crate::offline::{doctor_command, text};

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_the_cause_and_support_reports_what_it_can() {
    let mut bench = Fixture::prepare(3, &[]).await;
    before_init(&mut bench).await;

    let (healthy, _) = bench.expect(&["doctor", "--wait", "50s"], 0).await;
    assert_eq!(healthy, "healthy: 3 nodes, 2 shards\n");
    bench.expect(&["put", "private-key", "private-value"], 0).await;
    ports_are_held_by_the_node(&mut bench).await;

    bench.kill(2).await;
    // The other nodes may still share the good diagnosis from before the kill.
    bench.expect(&["doctor"], 4).await;
    let diagnosis = diagnosis_with(&bench, "node_down").await;
    assert_eq!(diagnosis["findings"][0]["problem"], "node_down", "{diagnosis}");
    assert_eq!(diagnosis["nodesHeard"], 2, "{diagnosis}");
    let (out, err) = bench.expect(&["doctor", "--wait", "0s"], 4).await;
    assert!(out.contains("more: coracle doctor --explain node_down"), "{out}");
    assert!(err.contains("not healthy after"), "{err}");
    support_lacks_only_the_dead_node(&bench).await;

    bench.kill(1).await;
    let diagnosis = diagnosis_with(&bench, "quorum_lost").await;
    assert_eq!(diagnosis["nodesHeard"], 1, "{diagnosis}");
    bench.stop().await;
}

/// Starts the nodes, and initializes the cluster with the command that `doctor` prints.
async fn before_init(bench: &mut Fixture) {
    for index in 0..3 {
        bench.cluster.process(index).start().unwrap_or_else(|failure| panic!("{failure:?}"));
    }
    let cluster = &bench.cluster;
    until("all nodes answer", TIMEOUT, async || {
        cluster.statuses().await.iter().all(Option::is_some)
    })
    .await;
    let diagnosis = diagnosis_with(bench, "not_initialized").await;
    let command = diagnosis["findings"][0]["command"].as_str().unwrap().replace('\'', "");
    // Without the endpoints, the command would go to the default address.
    assert!(command.ends_with(&format!("--endpoints {}", bench.endpoints())), "{command}");
    let args: Vec<&str> = command.split(' ').skip(1).chain(["--nodes=3", "--shards=2"]).collect();
    let init = run(bench.home.path(), &args, b"").await;
    assert!(init.status.success(), "{command}: {}", text(&init.stderr));
}

/// Polls until `doctor` reports `problem`, as a cause or as a consequence.
async fn diagnosis_with(bench: &Fixture, problem: &str) -> Value {
    let mut json = String::new();
    until(problem, TIMEOUT, async || {
        let output = bench.run_with(&["doctor", "-o", "json", "--timeout", "10s"], b"").await;
        json = text(&output.stdout);
        output.status.code() == Some(4) && json.contains(&format!("\"problem\":\"{problem}\""))
    })
    .await;
    serde_json::from_str(&json).unwrap()
}

async fn ports_are_held_by_the_node(bench: &mut Fixture) {
    let spec = bench.cluster.process(0).spec();
    let (ports, data_dir, join) = (spec.ports, spec.data_dir.clone(), spec.join.join(","));
    let args = ["--here", "-o", "json", "--join", &join];
    let output = finish(doctor_command(bench.home.path(), ports, &data_dir, &args), b"").await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let count = |words: &str| {
        let is_match = |check: &&Value| {
            check["result"] == "ok" && check["evidence"].as_str().unwrap().contains(words)
        };
        report["checks"].as_array().unwrap().iter().filter(is_match).count()
    };
    let counts = ["is held by node n", "is this node", "accepts connections"].map(count);
    assert_eq!(counts, [3, 1, 2], "{report}");
}

async fn support_lacks_only_the_dead_node(bench: &Fixture) {
    let (json, _) = bench.expect(&["support", "--timeout", "10s"], 0).await;
    assert!(!json.contains("private-"), "the report contains a key or a value");
    let report: Value = serde_json::from_str(&json).unwrap();
    // Operations may be missing too, while the meta group elects a leader.
    let missing = report["missing"].as_array().unwrap().iter();
    let addresses: Vec<&str> = missing.filter_map(|gap| gap["address"].as_str()).collect();
    assert_eq!(addresses, [bench.cluster.nodes()[2].address()], "{}", report["missing"]);
    assert_eq!(report["diagnosis"]["healthy"], false);
    assert_eq!(report["shardMap"]["shards"].as_array().unwrap().len(), 3);
    let nodes = report["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 2);
    for node in nodes {
        assert_eq!(node["version"], env!("CARGO_PKG_VERSION"));
        assert!(!node["status"]["groups"].as_array().unwrap().is_empty());
        assert!(node["support"]["settings"].as_str().unwrap().contains("data_dir"));
        assert!(node["support"]["metrics"].as_str().unwrap().contains("coracle_"));
    }
}
