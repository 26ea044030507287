//! Tests the commands with two rings on real processes, and that a ring's keys and values reach no
//! disk of the other region.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::{Fixture, finish, until};
use crate::offline::{coracle, text};

/// The region of each node.
const REGIONS: [&str; 6] = ["fra", "fra", "fra", "iad", "iad", "iad"];

/// Part of every key, value and task of the ring `us`, and of nothing else.
const MARK: &str = "Xq7stays9in3America";

const TIMEOUT: Duration = Duration::from_secs(60);

impl Fixture {
    /// Runs the words of `line`, and asserts the exit code. Returns all output.
    async fn line(&self, line: &str, code: i32) -> String {
        let (out, err) = self.expect(&line.split(' ').collect::<Vec<_>>(), code).await;
        out + &err
    }

    async fn items(&self, line: &str) -> Vec<Value> {
        let args: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
        let list: Value = serde_json::from_str(&self.expect(&args, 0).await.0).unwrap();
        list["items"].as_array().expect("a list").clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_keeps_its_data_in_its_region() {
    let mut bench = Fixture::prepare(REGIONS.len(), &[]).await;
    let bucket = tempfile::tempdir().unwrap();
    for (at, region) in REGIONS.into_iter().enumerate() {
        bench.cluster.set(at, &format!("node.region={region}"));
        if region == "iad" {
            bench.cluster.set(at, &format!("backup.allow={}", bucket.path().display()));
        }
        bench.cluster.process(at).start().unwrap();
    }
    bench.line("init --nodes 6 --shards 1 --regions fra --survive zone --timeout 90s", 0).await;
    assert!(!bench.line("keyspace ls", 0).await.contains("RING"));

    remove_an_empty_ring(&mut bench).await;
    create(&bench).await;
    use_keys_and_queues(&bench).await;
    back_up_and_restore(&bench, bucket.path()).await;
    export(&bench, bucket.path()).await;

    let rings = bench.items("ring ls").await;
    assert_eq!([&rings[0]["name"], &rings[1]["name"]], ["default", "us"]);
    assert_eq!(rings[0]["dataRegions"], json!(["fra"]));
    assert_eq!(rings[1]["dataRegions"], json!(["iad"]));
    assert_eq!(rings[1]["keyspaces"], json!(["users-us", "queues-us", "users-then"]));
    assert_eq!((&rings[0]["backups"], &rings[1]["backups"][0]["name"]), (&json!([]), &json!("us")));
    for (at, region) in REGIONS.into_iter().enumerate() {
        let spec = bench.cluster.process(at).spec();
        let is_marked = has_mark(&spec.data_dir) || has_mark(&spec.log());
        assert_eq!(is_marked, region == "iad", "{}", spec.data_dir.display());
    }

    refuse_removal(&bench).await;
    bench.stop().await;
}

async fn create(bench: &Fixture) {
    let refused = bench.line("ring create us --regions ida --timeout 3s", 8).await;
    assert!(refused.contains("the regions are fra, iad"), "{refused}");
    bench.line("ring create us --regions iad --dry-run", 0).await;
    assert_eq!(bench.items("ring ls").await.len(), 1);
    let created = bench.line("ring create us --regions iad --shards 2 --yes", 0).await;
    assert!(created.contains("ring us is ready, with 2 shards"), "{created}");

    for line in ["keyspace create users-us", "keyspace create a --ring su", "ring set --voters 3"] {
        let refused = bench.line(line, 2).await;
        assert!(refused.contains("default (in fra), us (in iad)"), "{line}: {refused}");
    }
    bench.line("keyspace create users-us --ring us", 0).await;
    let keyspaces = bench.items("keyspace ls").await;
    let in_us = keyspaces.iter().filter(|it| it["ring"] == "us").map(|it| &it["name"]);
    assert_eq!(in_us.collect::<Vec<_>>(), ["users-us"]);
    assert_eq!(bench.items("shard ls").await.iter().filter(|it| it["ring"] == "us").count(), 2);
}

async fn use_keys_and_queues(bench: &Fixture) {
    bench.line(&format!("put key-{MARK} value-{MARK} -k users-us"), 0).await;
    for line in [format!("get key-{MARK} -k users-us"), "scan -k users-us".to_owned()] {
        assert!(bench.line(&line, 0).await.contains(&format!("value-{MARK}")), "{line}");
    }
    assert!(bench.line("shard of a -k users-us", 0).await.contains("of ring us"));

    let abroad = format!("put torn-{MARK} {MARK} -k users-us");
    let refused = bench.run_with(&["batch", "put torn 1", &abroad], b"").await;
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    assert!(text(&refused.stderr).contains("ring"), "{}", text(&refused.stderr));
    bench.line("get torn", 3).await;
    bench.line(&format!("get torn-{MARK} -k users-us"), 3).await;

    assert!(bench.line("queue create mails", 2).await.contains("-k KEYSPACE"));
    bench.line("queue create mails -k users-us", 0).await;
    bench.line(&format!("queue push mails {MARK}"), 1).await;
    bench.line(&format!("queue push mails {MARK} -k users-us"), 0).await;
    bench.line(&format!("queue push mails {MARK} -k users-su"), 1).await;
    assert!(bench.line("queue peek mails -k users-us", 0).await.contains(MARK));
    assert!(bench.line("queue ls -k users-us", 0).await.contains("mails"));
    let forgotten = bench.run_with(&["subscription", "seek", "index", "--now"], b"").await;
    assert!(text(&forgotten.stderr).contains("concerns ring default"), "{forgotten:?}");
    let at_home = bench.line("queue ls", 0).await;
    assert!(at_home.contains("of ring default") && !at_home.contains("mails"), "{at_home}");
}

async fn back_up_and_restore(bench: &Fixture, bucket: &Path) {
    let create = format!("backup create us --to {}", bucket.display());
    assert!(bench.line(&create, 2).await.contains("--ring"));
    bench.line(&format!("{create} --ring us"), 0).await;
    let url = bucket.join("us").display().to_string();
    let shown = bench.line(&format!("backup show {url}"), 0).await;
    assert!(shown.contains("ring create us --regions iad"), "{shown}");

    let restore = format!("restore {url} -k users-us --as users-then");
    for flags in ["--region fra", "--region iad --ring default"] {
        let refused = bench.line(&format!("{restore} {flags}"), 8).await;
        assert!(refused.contains("--accept-abroad"), "{flags}: {refused}");
    }
    assert!(!bench.line("keyspace ls", 0).await.contains("users-then"));
    // A node in fra would refuse its load, for lack of backup.allow.
    let restored = bench.line(&format!("{restore} --region iad"), 0).await;
    assert!(!restored.contains("backup.read"), "{restored}");
    assert!(bench.line(&format!("get key-{MARK} -k users-then"), 0).await.contains(MARK));
}

async fn export(bench: &Fixture, bucket: &Path) {
    let (file, url) = (bench.home.path().join("users.ndjson"), bucket.join("us"));
    for command in ["export".to_owned(), format!("backup export {}", url.display())] {
        let line = format!("{command} {} -k users-us", file.display());
        assert!(bench.line(&line, 8).await.contains("--accept-abroad"), "{line}");
        assert!(!file.exists());
        bench.line(&format!("{line} --accept-abroad"), 0).await;
        assert!(has_mark(&file));
        std::fs::remove_file(&file).unwrap();
    }
    let mut local = coracle(bench.home.path(), &["export", "-k", "users-us"]);
    local.env("CORACLE_REGION", "iad").env("CORACLE_ENDPOINTS", bench.endpoints());
    let exported = finish(local, b"").await;
    assert!(text(&exported.stdout).contains(MARK), "{}", text(&exported.stderr));
}

async fn remove_an_empty_ring(bench: &mut Fixture) {
    bench.line("ring create trial --regions iad --shards 1 --yes", 0).await;
    bench.line("ring rm trial", 0).await;
    until("one ring is left", TIMEOUT, async || bench.items("ring ls").await.len() == 1).await;
    let is_empty = async || (3..REGIONS.len()).all(|at| bench.directories_of(at) == 0);
    until("the nodes of the removed ring delete its replicas", TIMEOUT, is_empty).await;
}

async fn refuse_removal(bench: &Fixture) {
    bench.line("ring rm us", 8).await;
    bench.line("ring rm su", 2).await;
    bench.line("backup end us --yes", 0).await;
    for keyspace in ["users-us", "users-then", "queues-us"] {
        bench.line(&format!("keyspace delete {keyspace} --yes"), 0).await;
    }
    assert!(bench.line("ring rm us", 8).await.contains("still removes the keys"));
}

/// Searches a file, or all files below a directory. A running node may delete some meanwhile.
fn has_mark(path: &Path) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| has_mark(&entry.path())),
        Err(_) => String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).contains(MARK),
    }
}
