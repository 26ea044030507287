//! Starts the current program on whole clusters that 0.6.0 has written, in `golden/clusters`. They
//! are never made anew.
//!
//! Each archive has the nodes' directories `n1` and so on, and in `expected-KEYSPACE.ndjson` what
//! 0.6.0 has exported. The nodes were killed with batches in flight, which hold locks in the keyspace
//! `bank`. The values of each of those batches add up to 0.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use coracle_proto::v1::queue_service_client::QueueServiceClient;
use coracle_proto::v1::{FinishRequest, RequestId};
use futures_util::TryStreamExt;
use serde_json::Value;

use super::{Fixture, finish};
use crate::offline::{coracle, text};

/// Unpacks an archive in place of the fixture's directories. Returns the folder with its other files.
fn unpack(bench: &mut Fixture, name: &str) -> PathBuf {
    let archive = format!("{}/tests/it/golden/clusters/{name}.tar.zst", env!("CARGO_MANIFEST_DIR"));
    let home = bench.home.path().to_owned();
    assert!(
        Command::new("tar").args(["-xf", &archive]).current_dir(&home).status().unwrap().success()
    );
    for at in 0..bench.cluster.nodes().len() {
        let data_dir = &bench.cluster.process(at).spec().data_dir;
        std::fs::rename(home.join(format!("n{}", at + 1)), data_dir).unwrap();
    }
    home
}

fn records(lines: &str) -> BTreeSet<String> {
    lines.lines().map(|line| line.parse::<Value>().unwrap().to_string()).collect()
}

/// Asserts that a command, run in a region, prints the records of an `expected` file.
async fn assert_exports(bench: &Fixture, region: &str, line: &str, expected: &str) {
    let home = bench.home.path();
    let mut command = coracle(home, &line.split(' ').collect::<Vec<_>>());
    command.current_dir(home).env("CORACLE_ENDPOINTS", bench.endpoints());
    command.env("CORACLE_REGION", region);
    let output = finish(command, b"").await;
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    let found = records(&text(&output.stdout));
    let expected = records(&read(home, &format!("expected-{expected}.ndjson")));
    assert_eq!(found.symmetric_difference(&expected).next(), None, "{line}");
}

fn read(home: &Path, name: &str) -> String {
    std::fs::read_to_string(home.join(name)).unwrap()
}

async fn assert_batches_are_whole(bench: &Fixture) {
    let bank = bench.new_client().keyspace("bank");
    let entries: Vec<_> = bank.scan(..).stream().try_collect().await.unwrap();
    let balances = entries.iter().map(|entry| text(&entry.value).parse::<i64>().unwrap());
    assert_eq!((balances.sum::<i64>(), entries.len() > 8), (0, true));
    bench.expect(&["batch", "-k", "bank", "increment busy1 -1", "increment quiet1"], 0).await;
}

/// Nodes 1 to 3 hold the ring `default`, and the others `us`. Node 4 is encrypted. Batches
/// have shared rounds, a restore has loaded a keyspace, and each ring has a continuous backup with
/// deltas in parts. Two tasks are leased for a century, and `receipts` has theirs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rings_with_leased_tasks_and_open_locks_open_whole() {
    let mut bench = Fixture::prepare(6, &["storage.allow_unencrypted=true"]).await;
    let home = unpack(&mut bench, "0.6.0-rings");
    for (at, region) in ["fra", "fra", "fra", "iad", "iad", "iad"].into_iter().enumerate() {
        bench.cluster.set(at, &format!("node.region={region}"));
        let key = home.join(format!("n{}.key", at + 1));
        if key.exists() {
            bench.cluster.set(at, &format!("storage.keys={}", key.display()));
        }
        bench.cluster.process(at).start().unwrap();
    }
    let in_default = ["default", "orders", "users", "restored", "subscriptions", "queues"];
    let in_us = ["users-us", "subscriptions-us", "queues-us"];
    for (region, keyspaces) in [("fra", &in_default[..]), ("iad", &in_us)] {
        for name in keyspaces {
            assert_exports(&bench, region, &format!("export -k {name} --timeout 60s"), name).await;
        }
    }
    let export = "backup export --key-file backup.key";
    assert_exports(&bench, "fra", &format!("{export} bucket/main - -k orders"), "backup").await;
    assert_exports(&bench, "iad", &format!("{export} bucket/us - -k users-us"), "backup-us").await;
    assert_batches_are_whole(&bench).await;

    let url = format!("http://{}", bench.cluster.nodes()[0].address());
    let mut service = QueueServiceClient::connect(url).await.unwrap();
    let mut finished = Vec::new();
    for line in read(&home, "receipts").lines() {
        let (hex, body) = line.split_once(' ').unwrap();
        let receipt = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap().into();
        let birth = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let id = RequestId { client: rand::random(), sequence: 1, birth, lowest_unanswered: 1 };
        let (queue, request_id) = ("thumbnails".to_owned(), Some(id));
        let request = FinishRequest { queue, receipt, request_id, ..Default::default() };
        assert!(service.finish(request).await.unwrap().into_inner().applied, "{body}");
        finished.push(body.to_owned());
    }
    assert_eq!(finished, ["leased.jpg", "extended.jpg"]);
    bench.stop().await;
}

/// The nodes claimed 0.5.0, so the cluster is at active version 5. Node 3 died early, and is far behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_never_finalized_serves_everything_with_a_node_lost() {
    let mut bench = Fixture::prepare(3, &[]).await;
    unpack(&mut bench, "0.6.0-unfinalized");
    for at in [0, 2] {
        // These are copies, which would wait for the lost node to verify them.
        let dir = bench.cluster.process(at).spec().data_dir.display().to_string();
        let trusted = finish(coracle(bench.home.path(), &["node", "trust", &dir]), b"").await;
        assert!(trusted.status.success(), "{}", text(&trusted.stderr));
        bench.cluster.process(at).start().unwrap();
    }
    for name in ["orders", "later", "subscriptions", "queues"] {
        assert_exports(&bench, "", &format!("export -k {name} --timeout 60s"), name).await;
    }
    assert_batches_are_whole(&bench).await;
    let queue = bench.new_client().keyspace("default").queue("thumbnails");
    assert_eq!(queue.take().await.unwrap().body(), "photo.jpg");
    bench.stop().await;
}
