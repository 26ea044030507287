//! Tests `coracle server --dev`: its first and later starts, the image's variables, and refusals.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::tools::succeeded;
use super::{CLUSTER_LOCK, free_ports, run};
use crate::offline::{coracle, text};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a node in `home`, and returns it with the address that it tells clients to use.
async fn start(home: &Path, flags: &[&str], variables: &[(&str, &str)]) -> (Child, String) {
    let mut command = Command::from(coracle(home, &[&["server", "--dev"], flags].concat()));
    command.current_dir(home).envs(variables.iter().copied());
    let mut node = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(node.stderr.as_mut().unwrap()).lines();
    let mut log = String::new();
    let address = loop {
        let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await;
        let Ok(Ok(Some(line))) = line else { panic!("the node does not serve: {log}") };
        match line.split_once("clients connect to:") {
            Some((_, address)) => break address.trim().to_owned(),
            None => log.extend([line.as_str(), "\n"]),
        }
    };
    (node, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_initializes_itself_and_keeps_its_keys_at_later_starts() {
    let (home, _alone) = (tempfile::tempdir().unwrap(), CLUSTER_LOCK.lock().await);
    let on = async |address: &str, args: &[&str]| {
        succeeded(args[0], run(home.path(), &[args, &["--endpoints", address]].concat(), b"").await)
    };
    let listen = free_ports().client.to_string();
    let (mut node, address) = start(home.path(), &["--listen", &listen], &[]).await;
    assert_eq!(address, listen);
    on(&address, &["put", "greeting", "hello"]).await;
    node.kill().await.unwrap();

    // As in a container whose port is published under another number, nothing answers at the
    // advertised address.
    let (ports, unpublished) = (free_ports(), free_ports().client.to_string());
    let (listen, http) = (ports.client.to_string(), ports.http.to_string());
    let variables = [
        ("CORACLE__LISTEN__CLIENT", listen.as_str()),
        ("CORACLE__LISTEN__PEER", "0.0.0.0:7500"),
        ("CORACLE__LISTEN__HTTP", http.as_str()),
    ];
    let (mut node, address) = start(home.path(), &["--advertise", &unpublished], &variables).await;
    assert_eq!(address, unpublished);
    assert_eq!(on(&listen, &["get", "greeting"]).await, "hello");
    on(&listen, &["put", "greeting", "again"]).await;
    node.kill().await.unwrap();
}

#[tokio::test]
async fn settings_and_directories_of_real_nodes_are_refused() {
    let home = tempfile::tempdir().unwrap();
    let (dir, listen) = (home.path().join("data"), free_ports().client.to_string());
    let refused = async |flags: &[&str], code, why: &str| {
        let base = ["server", "--dev", "--listen", &listen, "--data-dir", dir.to_str().unwrap()];
        let output = run(home.path(), &[&base[..], flags].concat(), b"").await;
        let said = text(&output.stderr);
        assert!(output.status.code() == Some(code) && said.contains(why), "{flags:?}: {said}");
        assert!(!dir.join("dev-node").exists());
    };
    let peer = free_ports().peer.to_string();
    refused(&["--join", &peer], 2, "does not take cluster.join").await;
    refused(&["--peer-listen", &peer], 2, "does not take listen.peer").await;
    refused(&["--config", "coracle.toml"], 2, "does not take a file of settings").await;
    fs::create_dir(&dir).unwrap();
    for (file, why) in [("notes.txt", "is not empty"), ("IDENTITY", "a node of a cluster")] {
        fs::write(dir.join(file), "").unwrap();
        refused(&[], 8, why).await;
    }
}
