//! Cancels a running base, and restarts a node during its upload.

use coracle_cli_commands::demo::process::NodeSpec;
use coracle_server_base::net::http_get;
use serde_json::{Value, json};

use super::records;
use super::site::{Encryption, SHARDS, Site, TIMEOUT, entries};
use crate::e2e::until;

const DONE_BYTES: &str = "coracle_backup_done_bytes{backup=\"main\"}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_base_can_be_cancelled_and_outlasts_a_restart() {
    let mut site = Site::start(3, Encryption::Off, &["backup.rate=64KiB"]).await;
    // One shard takes a minute at this rate, and the others a fraction of a second.
    site.import("users", &records::entity("large", 256, 16 << 10)).await;
    cancelling_removes_the_checkpoints(&site).await;
    a_restarted_node_continues_its_upload(&mut site).await;
    site.bench.stop().await;
}

async fn cancelling_removes_the_checkpoints(site: &Site) {
    let (base, _) = start_slow_base(site).await;
    assert_eq!((&base["kind"], &base["state"]), (&json!("backup"), &json!("running")));
    assert_eq!(base["job"]["partsAll"], SHARDS);
    assert_eq!(site.items("backup status").await[0]["state"], "running");
    let has_progress = async || metric(site, DONE_BYTES).await > Some(0);
    until("the metrics show progress", TIMEOUT, has_progress).await;
    assert!(metric(site, "coracle_backup_uploaded_bytes_total").await > Some(0));

    site.expect(&format!("operation cancel {}", base["id"]), 0).await;
    assert_eq!(site.operation(&base["id"]).await["state"], "cancelled");
    wait_for_cleanup(site).await;
    let is_gone = async || metric(site, DONE_BYTES).await.is_none();
    until("the metrics show no running base", TIMEOUT, is_gone).await;
    // What the base has uploaded must not pass for a backup.
    assert_eq!(site.items(&format!("backup ls {}", site.url)).await[0]["state"], "incomplete");
    site.expect(&format!("restore {} -k users --as partial", site.url), 4).await;
}

async fn a_restarted_node_continues_its_upload(site: &mut Site) {
    let users = site.live("users").await;
    let (base, node) = start_slow_base(site).await;
    site.expect("put large/0 changed -k users", 0).await;
    site.expect("delete large/255 -k users", 0).await;

    let cluster = &mut site.bench.cluster;
    cluster.kill(node);
    cluster.reap(node).await;
    cluster.set(node, "backup.rate=64MiB");
    cluster.restart(&[node]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let done = site.json(&format!("operation watch {}", base["id"])).await;
    assert_eq!(done["state"], "done");
    assert_eq!(done["job"]["version"], base["job"]["version"], "no new attempt was needed");
    site.backed_up("-k users").await.assert_equals(&users);
    wait_for_cleanup(site).await;
}

/// Starts a base, and waits until it shows progress and only the node with the large shard still
/// uploads. Returns the operation and that node's index.
async fn start_slow_base(site: &Site) -> (Value, usize) {
    let id = site.back_up(" --no-wait").await["id"].take();
    let (mut base, mut nodes) = (Value::Null, Vec::new());
    until("all nodes but one have uploaded", TIMEOUT, async || {
        base = site.operation(&id).await;
        nodes = (0..site.specs.len()).filter(|node| has_checkpoint(&site.specs[*node])).collect();
        nodes.len() == 1 && base["bytesDone"].as_u64() > Some(0)
    })
    .await;
    (base, nodes[0])
}

fn has_checkpoint(spec: &NodeSpec) -> bool {
    entries(&spec.data_dir.join("backups")).iter().any(|upload| upload.join("store").exists())
}

async fn wait_for_cleanup(site: &Site) {
    let is_clean = |spec: &NodeSpec| entries(&spec.data_dir.join("backups")).is_empty();
    until("the checkpoints are gone", TIMEOUT, async || site.specs.iter().all(is_clean)).await;
}

/// Returns the highest value of a series on any node.
async fn metric(site: &Site, series: &str) -> Option<u64> {
    let mut highest = None;
    for spec in &site.specs {
        let page = http_get(spec.ports.http, "/metrics").await.unwrap().into_body();
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        highest = highest.max(value.map(|value| value.trim().parse::<u64>().unwrap()));
    }
    highest
}
