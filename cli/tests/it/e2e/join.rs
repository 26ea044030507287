//! Tests joining a running cluster: the new node serves every key, keeps its id across a restart,
//! and cannot bootstrap another cluster.

use std::path::Path;
use std::time::Duration;

use coracle_cli_commands::demo::process::{NodeProcess, NodeSpec};

use super::{Fixture, free_ports, run, until};
use crate::offline::text;

const TIMEOUT: Duration = Duration::from_secs(30);

impl Fixture {
    /// Prepares a new node that joins through one existing node.
    pub(super) fn joining_node(&mut self, data_dir: &Path) -> NodeProcess {
        let seed = usize::from(self.cluster.nodes().len() > 1);
        let other = self.cluster.process(seed).spec().clone();
        NodeProcess::new(NodeSpec {
            data_dir: data_dir.to_owned(),
            ports: free_ports(),
            // One seed is enough to discover the other nodes.
            join: vec![other.ports.peer.to_string()],
            ..other
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_seeds_can_be_added() {
    let mut bench = Fixture::start(3).await;
    let dir = tempfile::tempdir().expect("a scratch directory");
    let plan = bench.joining_node(&dir.path().join("n4")).spec().clone();
    let address = plan.ports.peer.to_string();
    let (_, err) = bench.expect(&["node", "add", &address], 8).await;
    assert!(err.contains("no node without a cluster answers"), "{err}");
    let mut node = NodeProcess::new(NodeSpec { join: Vec::new(), ..plan });
    node.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    let client_address = node.spec().ports.client.to_string();
    until("the peer address is suggested", TIMEOUT, async || {
        let refused = bench.run_with(&["node", "add", &client_address], b"").await;
        text(&refused.stderr).contains(&format!("coracle node add {address}"))
    })
    .await;
    // The second add finds the node already in the cluster.
    for _ in 0..2 {
        until("the node is added", TIMEOUT, async || {
            bench.run_with(&["node", "add", &address], b"").await.status.success()
        })
        .await;
        // Any node that is queried knows the new member.
        let (nodes, _) = bench.expect(&["node", "ls"], 0).await;
        assert!(nodes.contains("n4 ") && !nodes.contains("n5 "), "{nodes}");
    }
    until("the node gets replicas", TIMEOUT, async || {
        let nodes = bench.expect(&["node", "ls", "-o", "json"], 0).await.0;
        let nodes: serde_json::Value = serde_json::from_str(&nodes).expect("JSON");
        nodes["items"][3]["replicas"].as_u64().is_some_and(|replicas| replicas > 0)
    })
    .await;
    let ended = node.stop(TIMEOUT).await;
    assert!(ended.is_some_and(|status| status.success()), "{ended:?}: {}", node.log_tail());
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_address_in_join_causes_a_warning() {
    let mut bench = Fixture::start(2).await;
    let dir = tempfile::tempdir().expect("a scratch directory");
    let plan = bench.joining_node(&dir.path().join("n3")).spec().clone();
    let ports = bench.cluster.process(1).spec().ports;
    let mut node = NodeProcess::new(NodeSpec { join: vec![ports.client.to_string()], ..plan });
    node.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    let meant = format!("restart this node with --join {}", ports.peer);
    until("the peer address is logged", TIMEOUT, async || node.log_tail().contains(&meant)).await;
    node.stop(TIMEOUT).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_joins_a_running_cluster() {
    let mut bench = Fixture::start(3).await;
    bench.expect(&["put", "early", "1"], 0).await;
    let dir = tempfile::tempdir().expect("a scratch directory");
    let mut node = bench.joining_node(&dir.path().join("n4"));
    let endpoint = node.spec().ports.client.to_string();
    for round in 0..2 {
        node.start().unwrap_or_else(|failure| panic!("{failure:?}"));
        until("the node is listed once", TIMEOUT, async || {
            let (nodes, _) = bench.expect(&["node", "ls"], 0).await;
            let listed = nodes.lines().filter(|line| line.starts_with("n4 ")).count();
            assert!(!nodes.contains("n5"), "{nodes}");
            listed == 1
        })
        .await;
        let key = format!("through-{round}");
        let at_it = |args: &[&str]| {
            let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            let (home, endpoint) = (bench.home.path().to_owned(), endpoint.clone());
            async move {
                let mut all: Vec<&str> = args.iter().map(String::as_str).collect();
                all.extend(["--endpoints", &endpoint]);
                run(&home, &all, b"").await
            }
        };
        until("n4 serves", TIMEOUT, async || at_it(&["put", &key, "x"]).await.status.success())
            .await;
        assert_eq!(at_it(&["get", "early"]).await.stdout, b"1");
        assert_eq!(bench.expect(&["get", &key], 0).await.0, "x");
        let init = at_it(&["init"]).await;
        assert_eq!(init.status.code(), Some(8), "{}", text(&init.stderr));
        assert!(text(&init.stderr).contains("; nothing was changed"), "{}", text(&init.stderr));
        let ended = node.stop(TIMEOUT).await;
        assert!(ended.is_some_and(|status| status.success()), "{ended:?}: {}", node.log_tail());
    }
    bench.stop().await;
}
