//! Tests encryption at rest: what a copy of a directory reveals, and starts with other keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_server_base::net::http_get;
use serde_json::Value;

use super::site::{Encryption, Site, TIMEOUT, entries};
use crate::e2e::{run, until};
use crate::offline::text;

/// Parts of a keyspace's name, of keys, of values and of the access policy.
const MARKS: [&str; 4] = ["qzkeyspacejx", "wvuserkeyhq", "xjvaluepzk", "kqprincipalvw"];

/// Writes a key file, and returns its path.
fn key_file(site: &Site, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = site.dir.path().join(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}

/// Reads every file below `path`.
fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match path.is_dir() {
        true => entries(path).iter().flat_map(|it| files(it)).collect(),
        false => [(path.to_owned(), fs::read(path).unwrap())].into(),
    }
}

/// Returns the marks in a file: raw, in hex, or in base64 at any alignment.
fn marks_in(content: &[u8]) -> Vec<&'static str> {
    let content = String::from_utf8_lossy(content);
    let is_found = |mark: &&str| {
        let hex: String = mark.bytes().map(|byte| format!("{byte:02x}")).collect();
        let base64 = (0..3).map(|skipped| STANDARD.encode(&mark[skipped..skipped + 6]));
        base64.chain([(*mark).to_owned(), hex.to_uppercase(), hex]).any(|it| content.contains(&it))
    };
    MARKS.into_iter().filter(is_found).collect()
}

async fn kill(site: &mut Site, node: usize) {
    let process = site.bench.cluster.process(node);
    process.kill();
    process.reap().await;
}

/// Returns a node's row of `node ls`, once it answers.
async fn listed(site: &Site, node: usize) -> Value {
    let (address, mut row) = (site.specs[node].ports.client.to_string(), None);
    until("the node answers", TIMEOUT, async || {
        let output = site.bench.run_with(&["node", "ls", "-o", "jsonl"], b"").await;
        let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        row = rows.flatten().find(|it| it["address"] == address && it["answers"] == true);
        row.is_some()
    })
    .await;
    row.unwrap()
}

/// Asserts that the first node exits with `message`, reports no damage and changes no file,
/// and that `doctor --here` agrees.
async fn assert_refused(site: &Site, settings: &[String], message: &str) {
    let mut spec = site.specs[0].clone();
    spec.settings.extend_from_slice(settings);
    let (before, args) = (files(&spec.data_dir), spec.args());
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let output = run(site.dir.path(), &args, b"").await;
    let err = text(&output.stderr);
    assert!(!output.status.success() && err.contains(message), "{settings:?}: {err}");
    assert!(!err.contains("damaged"), "{settings:?}: {err}");
    let flags = args.iter().skip(1).filter(|it| !it.starts_with("--exit-with-parent"));
    let doctor: Vec<&str> = ["doctor", "--here"].into_iter().chain(flags.copied()).collect();
    let checks = text(&run(site.dir.path(), &doctor, b"").await.stdout);
    let verdict = match message {
        // The service may have a credential.
        "storage.keys is empty" => "unknown",
        _ => "CRITICAL",
    };
    assert!(checks.contains(&format!("{verdict:8} storage_key")), "{settings:?}: {checks}");
    assert!(files(&spec.data_dir) == before, "{settings:?} changes the directory");
}

async fn prepare(nodes: usize, backups: Encryption) -> Site {
    Site::prepare(nodes, backups, &["storage.log_segment_bytes=1MiB"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn marked_data_is_found_only_on_the_plain_node() {
    let [keyspace, key, value, principal] = MARKS;
    let mut site = prepare(2, Encryption::Off).await;
    let keys = format!("storage.keys={}", key_file(&site, "key", "ab".repeat(32)));
    site.bench.cluster.process(0).set(&keys);
    site.start_nodes();
    site.expect("init --nodes 2 --voters 1 --shards 2 --timeout 50s", 0).await;
    site.expect("rebalance set --automatic off", 0).await;
    site.expect(&format!("keyspace create {keyspace}"), 0).await;
    site.expect(&format!("access grant scan {keyspace} --to cert:{principal}"), 0).await;
    let row = |n| format!("{{\"key\":\"{key}{n}\",\"value\":\"{value}{n}\"}}\n");
    site.import(keyspace, &(0..200).map(row).collect::<String>()).await;
    let written = site.live(keyspace).await;
    let (encrypted, plain) = (listed(&site, 0).await, listed(&site, 1).await);
    for shard in [1, 2] {
        site.expect(&format!("shard split {shard} --wait --timeout 50s"), 0).await;
    }
    // The log of a split's child lacks its keys, so each direction has a snapshot.
    for replica in site.items("replica ls").await.iter().filter(|it| it["shard"].as_u64() > Some(2))
    {
        let (shard, from) = (&replica["shard"], &replica["node"]);
        let to = if *from == plain["id"] { &encrypted["id"] } else { &plain["id"] };
        let moving = format!("shard move {shard} --from n{from} --to n{to} --wait --timeout 50s");
        site.expect(&moving, 0).await;
    }
    let shards = site.items("shard ls").await;
    let data = || shards.iter().filter(|it| it["id"] != 0);
    let mut pairs = data().flat_map(|left| data().map(move |right| (left, right)));
    // The left shard's node merges the stores.
    let pair = pairs.find(|(left, right)| {
        left["voters"][0] == encrypted["id"]
            && left["end"] == right["start"]
            && left["start"].as_str() < right["start"].as_str()
    });
    let (left, right) = pair.unwrap();
    site.expect(&format!("shard merge {} {} --wait --timeout 50s", left["id"], right["id"]), 0)
        .await;
    let (_, refusal) = site.expect(&format!("backup create main --to {}", site.bucket), 8).await;
    assert!(refusal.contains("in plain text"), "{refusal}");
    site.back_up(" --accept-plain").await;
    site.expect("backup now main", 0).await;
    assert!(site.backed_up(&format!("-k {keyspace}")).await == written);

    let (table, _) = site.expect("node ls", 0).await;
    assert!(table.contains(encrypted["storageKeyId"].as_str().unwrap()) && table.contains("none"));
    let doctor = text(&site.bench.run_with(&["doctor", "-o", "json"], b"").await.stdout);
    for finding in ["not encrypted, unlike on", "its backups are not", "key_beside_data"] {
        assert!(doctor.contains(finding), "{finding}: {doctor}");
    }

    kill(&mut site, 0).await;
    kill(&mut site, 1).await;
    for (path, content) in files(&site.specs[0].data_dir) {
        assert_eq!(marks_in(&content), [""; 0], "{}", path.display());
    }
    let control = files(&site.specs[1].data_dir);
    let found: BTreeSet<&str> = control.values().flat_map(|it| marks_in(it)).collect();
    assert_eq!(found, MARKS.into());
    for suffix in ["sst", "log"] {
        let mut of_kind =
            control.iter().filter(|(path, _)| path.extension() == Some(suffix.as_ref()));
        assert!(of_kind.any(|(_, content)| marks_in(content).contains(&value)), "{suffix}");
    }
    site.start_nodes();
    listed(&site, 0).await;
    listed(&site, 1).await;
    assert!(site.live(keyspace).await == written);
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_right_key_starts_a_node_and_one_restart_changes_it() {
    let mut site = prepare(1, Encryption::On).await;
    let keys = |files: &str| format!("storage.keys={files}");
    let old = key_file(&site, "old", "ab".repeat(32));
    let new = key_file(&site, "new", "cd".repeat(32) + "\n");
    site.bench.cluster.process(0).set(&keys(&old));
    site.start_nodes();
    site.init().await;
    site.expect("put k kept", 0).await;
    let old_id = listed(&site, 0).await["storageKeyId"].as_str().unwrap().to_owned();
    let page = http_get(site.specs[0].ports.http, "/metrics").await.unwrap().into_body();
    assert!(page.contains(&format!("coracle_storage_key_info{{key_id=\"{old_id}\"}} 1")), "{page}");
    let dir = site.specs[0].data_dir.clone();
    let pid = fs::read_to_string(dir.join("LOCK")).unwrap();
    let limits = fs::read_to_string(format!("/proc/{}/limits", pid.trim())).unwrap();
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().collect::<Vec<_>>(), ["0", "0", "bytes"]);
    kill(&mut site, 0).await;

    for (file, message) in [
        (String::new(), "storage.keys is empty"),
        (new.clone(), &format!("encrypted with the key {old_id}")),
        (format!("{old}.missing"), "old.missing (storage.keys): No such file"),
        (key_file(&site, "empty", ""), "has 0 bytes"),
        (key_file(&site, "malformed", "xy".repeat(32)), "64 hex digits"),
        (key_file(&site, "half", "ab".repeat(16)), "32 characters of text"),
        (format!("{}/key", dir.display()), "is inside the data directory"),
    ] {
        assert_refused(&site, &[keys(&file)], message).await;
    }
    let audit = format!("observability.audit={}/audit.log", dir.display());
    let inside = "(observability.audit) is inside the data directory";
    assert_refused(&site, &[keys(&old), audit], inside).await;
    let envelope = fs::read(dir.join("ENCRYPTION")).unwrap();
    fs::remove_file(dir.join("ENCRYPTION")).unwrap();
    let settings = [keys(&old), "storage.allow_unencrypted=true".to_owned()];
    for count in 0..=2 {
        assert_refused(&site, &settings[..count], "ENCRYPTION is missing").await;
    }
    fs::write(dir.join("ENCRYPTION"), &envelope).unwrap();

    let retyped = key_file(&site, "retyped", format!("\u{feff}{}\r\n", "AB".repeat(32)));
    // A start that fails after the rotation names the new key.
    let (mut spec, both) = (site.specs[0].clone(), format!("{new},{retyped}"));
    spec.settings.extend([keys(&both), format!("observability.audit={old}/audit.log")]);
    let args = spec.args();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let err = text(&run(site.dir.path(), &args, b"").await.stderr);
    assert!(!err.contains("nothing was changed"), "{err}");
    let new_id = &err.split_once("now needs the key ").expect(&err).1[..16];
    assert_refused(&site, &[keys(&old)], &format!("encrypted with the key {new_id}")).await;
    fs::write(dir.join("ENCRYPTION"), envelope).unwrap();

    for files in [both, new] {
        site.bench.cluster.process(0).set(&keys(&files));
        site.start_nodes();
        assert_ne!(listed(&site, 0).await["storageKeyId"].as_str().unwrap(), old_id);
        assert_eq!(site.expect("get k --timeout 30s", 0).await.0.trim(), "kept");
        kill(&mut site, 0).await;
    }
    assert_refused(&site, &[keys(&old)], &format!("has only {old_id}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_key_uses_a_plain_directory_only_if_allowed() {
    let mut site = prepare(1, Encryption::On).await;
    site.start_nodes();
    site.init().await;
    kill(&mut site, 0).await;
    let keys = format!("storage.keys={}", key_file(&site, "key", [0x80; 32]));
    site.bench.cluster.process(0).set(&keys);
    assert_refused(&site, &[keys], "set storage.allow_unencrypted").await;
    site.bench.cluster.process(0).set("storage.allow_unencrypted=true");
    site.start_nodes();
    assert_eq!(listed(&site, 0).await["storageKeyId"], Value::Null);
    let doctor = text(&site.bench.run_with(&["doctor"], b"").await.stdout);
    assert!(doctor.contains("not_encrypted"), "{doctor}");
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_key_that_is_overwritten_while_its_node_runs() {
    let mut site = prepare(1, Encryption::On).await;
    let key = key_file(&site, "key", "ab".repeat(32));
    // A start does not need the second file.
    site.bench.cluster.process(0).set(&format!("storage.keys={key},{key}.removed"));
    site.start_nodes();
    site.init().await;
    for (digits, is_blocked) in [("cd", true), ("ab", false)] {
        key_file(&site, "key", digits.repeat(32));
        until("doctor notices the key", TIMEOUT, async || {
            let doctor = text(&site.bench.run_with(&["doctor"], b"").await.stdout);
            doctor.contains("key_beside_data") && doctor.contains("restart_blocked") == is_blocked
        })
        .await;
    }
    site.bench.stop().await;
}
