//! Tests invalid input end to end: the error names the limit and a remedy, nothing changes, and the
//! server keeps running or refuses to start.

use std::net::TcpListener;
use std::time::Duration;

use coracle_cli_commands::demo::process::{NodeProcess, NodeSpec};

use super::{Fixture, free_ports, plan, until};

/// Timeout for a server to refuse to start.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the configuration of a standalone node.
fn node(dir: &std::path::Path) -> NodeSpec {
    NodeSpec {
        program: env!("CARGO_BIN_EXE_coracle").into(),
        data_dir: dir.to_owned(),
        ports: free_ports(),
        zone: "a".to_owned(),
        join: Vec::new(),
        settings: vec!["storage.disk_reserve_bytes=64MiB".to_owned()],
    }
}

/// Asserts that the node fails to start and logs all of `words`.
async fn refuses(plan: NodeSpec, words: &[&str]) {
    let mut process = NodeProcess::new(plan);
    process.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    let status = process.wait(TIMEOUT).await;
    let log = process.log_tail();
    assert_eq!(status.and_then(|status| status.code()), Some(1), "{log}");
    for word in words {
        assert!(log.contains(word), "{word:?} in:\n{log}");
    }
    assert!(!log.contains("panicked"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_keys_and_values_are_refused_and_nothing_changes() {
    let bench = Fixture::start(1).await;
    bench.expect(&["put", "kept", "1"], 0).await;
    let long_key = "k".repeat(4_097);
    let (_, err) = bench.expect(&["put", &long_key, "v"], 2).await;
    assert!(err.contains("KEY_BYTES_MAX") && err.contains("4096"), "{err}");
    let (_, err) = bench.expect(&["put", "", "v"], 2).await;
    assert!(err.contains("KEY_BYTES"), "{err}");
    let big = vec![b'v'; (1 << 20) + 1];
    let refused = bench.run_with(&["put", "kept", "--value-file", "-"], &big).await;
    let err = crate::offline::text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{err}");
    assert!(err.contains("VALUE_BYTES_MAX"), "{err}");
    let whole = bench.run_with(&["put", "whole", "--value-file", "-"], &big[..1 << 20]).await;
    assert!(whole.status.success(), "{whole:?}");

    let (_, err) = bench.expect(&["put", "kept", "2", "-k", "nowhere"], 1).await;
    assert!(err.contains("nowhere") && err.contains("keyspace create"), "{err}");
    bench.expect(&["put", "kept", "2", "-k", "system"], 1).await;
    bench.expect(&["keyspace", "create", "Not A Name"], 2).await;
    bench.expect(&["put", "kept", "2", "--ttl", "999999d"], 2).await;
    bench.expect(&["scan", "--start", &long_key], 2).await;
    for read in [&["scan", "--at", "0"][..], &["get", "kept", "--at", "0"]] {
        let (_, err) = bench.expect(read, 2).await;
        assert!(err.contains("--at"), "there is no version 0: {err}");
    }
    bench.expect(&["delete-range", "-k", "", "--yes"], 2).await;
    bench.expect(&["put", "kept", "--ifabsent", "--ttl", "30s"], 2).await;
    bench.expect(&["get", "kept", "--timeout", "0s"], 2).await;
    assert_eq!(bench.expect(&["get", "kept"], 0).await.0, "1");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_taken_port_is_named() {
    let dir = tempfile::tempdir().unwrap();
    for which in 0..3 {
        let mut plan = node(&dir.path().join(format!("data{which}")));
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = held.local_addr().unwrap();
        let ports = &mut plan.ports;
        *[&mut ports.client, &mut ports.peer, &mut ports.http][which] = address;
        refuses(plan, &[&address.to_string(), "in use"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_cannot_be_used_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let foreign = dir.path().join("foreign");
    std::fs::create_dir(&foreign).unwrap();
    std::fs::write(foreign.join("letter.txt"), "dear").unwrap();
    refuses(node(&foreign), &["not a data directory", "letter.txt", "--data-dir"]).await;
    assert_eq!(std::fs::read_dir(&foreign).unwrap().count(), 1, "nothing was left behind");

    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let under_a_file = file.join("data");
    let mut plan = node(&dir.path().join("log"));
    // The log file goes next to the configured directory, so that path must stay valid.
    plan.settings.push(format!("node.data_dir={}", under_a_file.display()));
    let mut process = tokio::process::Command::new(&plan.program);
    let args = plan.args().into_iter().filter(|arg| !arg.starts_with("--data-dir"));
    let ended = process.args(args).kill_on_drop(true).output();
    let ended = tokio::time::timeout(TIMEOUT, ended).await.unwrap().unwrap();
    let err = crate::offline::text(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{err}");
    assert!(err.contains(&under_a_file.display().to_string()), "{err}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_is_in_use_is_refused() {
    let mut bench = Fixture::start(1).await;
    let data_dir = bench.cluster.process(0).spec().data_dir.clone();
    // Use a symlink so that the second process gets its own log file.
    let alias = bench.home.path().join("alias");
    std::os::unix::fs::symlink(&data_dir, &alias).unwrap();
    refuses(node(&alias), &["is in use by process"]).await;
    bench.expect(&["put", "alive", "1"], 0).await;
    bench.stop().await;
}

/// A node never switches clusters. It logs the foreign cluster's id and keeps serving its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_of_another_cluster_is_rejected() {
    let mut bench = Fixture::start(1).await;
    let other_dir = bench.home.path().join("other");
    let other = plan(1, Some(&other_dir), &[]);
    let mut other = coracle_cli_commands::demo::cluster::LocalCluster::prepare(&other).unwrap();
    other.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    other.stop().await;

    let here = bench.cluster.client().admin().map().await.unwrap();
    let mut stray = node(&other_dir.join("node1"));
    stray.join = vec![bench.cluster.process(0).spec().ports.peer.to_string()];
    stray.settings.push("observability.log_filter=warn,openraft=off".to_owned());
    let address = stray.ports.client.to_string();
    let mut stray = NodeProcess::new(stray);
    stray.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    let line = format!("this is a node of cluster {}", here.cluster_id);
    until("the stray node logs the cluster", TIMEOUT, async || stray.log_tail().contains(&line))
        .await;
    until("the stray node serves its own cluster", TIMEOUT, async || {
        bench.cluster.client().admin().map_of(&address).await.is_ok()
    })
    .await;
    let there = bench.cluster.client().admin().map_of(&address).await.unwrap();
    assert_ne!(there.cluster_id, here.cluster_id);
    let after = bench.cluster.client().admin().map().await.unwrap();
    // Do not compare the whole map: leader hints may arrive later.
    assert_eq!((&after.cluster_id, &after.nodes), (&here.cluster_id, &here.nodes));
    bench.expect(&["put", "alive", "1"], 0).await;
    stray.stop(Duration::from_secs(40)).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_writes_and_recovers() {
    let mut bench = Fixture::start(1).await;
    bench.expect(&["put", "kept", "1"], 0).await;
    bench.expect(&["queue", "create", "mail"], 0).await;
    let queue = bench.cluster.client().queue("mail");
    for _ in 0..20 {
        queue.push("task").await.unwrap();
    }
    bench.cluster.process(0).stop(Duration::from_secs(40)).await;
    // Simulate a full disk with a reserve that is larger than the disk.
    bench.cluster.set(0, "storage.disk_reserve_bytes=15TiB");
    bench.cluster.restart(&[0]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let (_, err) = bench.expect(&["put", "kept", "2"], 9).await;
    assert!(err.contains("DISK_FULL"), "{err}");
    assert_eq!(bench.expect(&["get", "kept"], 0).await.0, "1");
    bench.expect(&["delete", "kept"], 0).await;
    bench.expect(&["queue", "push", "mail", "new"], 9).await;
    let tasks = queue.try_take(20).await.unwrap();
    assert_eq!(tasks.len(), 20, "workers drain a queue on a full disk");
    for task in tasks {
        assert!(task.done().await.unwrap());
    }
    bench.cluster.process(0).stop(Duration::from_secs(40)).await;
    bench.cluster.set(0, "storage.disk_reserve_bytes=64MiB");
    bench.cluster.restart(&[0]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    bench.expect(&["put", "kept", "2"], 0).await;
    bench.stop().await;
}
