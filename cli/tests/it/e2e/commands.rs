//! Tests the commands' output and exit codes against a real cluster, and import/export round trips.

use std::time::Duration;

use serde_json::Value;

use super::{Fixture, until};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_get_delete_and_scan() {
    let bench = Fixture::start(3).await;
    let (stdout, _) = bench.expect(&["put", "hello", "world"], 0).await;
    assert!(stdout.starts_with("hello written, version "), "{stdout}");
    assert_eq!(bench.expect(&["get", "hello"], 0).await.0, "world");
    let (out, err) = bench.expect(&["get", "nothing"], 3).await;
    assert!(out.is_empty() && err.contains("nothing"), "{out} {err}");

    let entry = json(&bench.expect(&["get", "hello", "-o", "json"], 0).await.0);
    assert_eq!((&entry["kind"], &entry["value"]["utf8"]), (&"Entry".into(), &"world".into()));
    let version = entry["version"].as_str().unwrap().to_owned();
    bench.expect(&["put", "hello", "again", "--if-absent"], 8).await;
    bench.expect(&["put", "hello", "again", "--if-version", "1"], 8).await;
    let (_, err) = bench.expect(&["put", "nothing", "new", "--if-version", "0"], 8).await;
    assert!(err.contains("use --if-absent"), "{err}");
    bench.expect(&["put", "hello", "again", "--if-version", &version], 0).await;
    bench.expect(&["delete", "hello", "--if-value", "world"], 8).await;
    bench.expect(&["delete", "hello", "--if-value", "again"], 0).await;
    bench.expect(&["get", "hello"], 3).await;

    // The session carries across commands, so any replica that serves it returns its writes.
    let session = bench.home.path().join("session").display().to_string();
    for round in 0..6 {
        let value = round.to_string();
        bench.expect(&["put", "seen", &value, "--session-file", &session], 0).await;
        let (found, _) = bench.expect(&["get", "seen", "--session-file", &session], 0).await;
        assert_eq!(found, value);
    }
    bench.expect(&["get", "seen", "--consistency", "any"], 0).await;
    let bounded = ["get", "seen", "--consistency", "bounded"];
    let (_, err) = bench.expect(&bounded, 2).await;
    assert!(err.contains("--max-staleness"), "{err}");
    let (_, err) = bench.expect(&["get", "seen", "--max-staleness", "1s"], 2).await;
    assert!(err.contains("--consistency bounded"), "{err}");
    // Either the last write is older than the bound by now, or the leader serves the read.
    let (found, _) = bench.expect(&[&bounded[..], &["--max-staleness", "1ms"]].concat(), 0).await;
    assert_eq!(found, "5");
    std::fs::write(&session, "{\"utf8\":\"x\"}").unwrap();
    let (_, err) = bench.expect(&["get", "seen", "--session-file", &session], 1).await;
    assert!(err.contains("not a session file") && err.contains("start over"), "{err}");

    let piped = bench
        .run_with(&["put", "bin/\\x00", "--value-file", "-", "--encoding", "escape"], b"\xff\n")
        .await;
    assert!(piped.status.success(), "{piped:?}");
    let raw = bench.run_with(&["get", "62696e2f00", "--encoding", "hex"], b"").await;
    assert_eq!(raw.stdout, b"ff0a\n");
    for key in ["user/2", "user/1", "user/3"] {
        bench.expect(&["put", key, "x"], 0).await;
    }
    let scan = ["scan", "--prefix", "user/", "--keys-only"];
    assert_eq!(bench.expect(&scan, 0).await.0, "user/1\nuser/2\nuser/3\n");
    let last = [&scan[..], &["--reverse", "--limit", "1"]].concat();
    assert_eq!(bench.expect(&last, 0).await.0, "user/3\n");
    let (lines, _) = bench.expect(&[&scan[..], &["-o", "jsonl"]].concat(), 0).await;
    assert_eq!(json(lines.lines().next().unwrap())["key"]["utf8"], "user/1");
    let list = json(&bench.expect(&[&scan[..], &["-o", "json"]].concat(), 0).await.0);
    assert_eq!((list["items"].as_array().unwrap().len(), &list["kind"]), (3, &"EntryList".into()));
    bench.stop().await;
}

async fn delete_a_keyspace(bench: &Fixture) {
    bench.expect(&["keyspace", "create", "try-1"], 0).await;
    bench.expect(&["put", "a", "1", "-k", "try-1"], 0).await;
    let (_, err) = bench.expect(&["keyspace", "delete", "try-1"], 2).await;
    assert!(
        err.contains("deletes keyspace try-1 with all its keys") && err.contains("--yes"),
        "{err}"
    );
    bench.expect(&["keyspace", "delete", "try-1", "--dry-run"], 0).await;
    assert_eq!(bench.expect(&["get", "a", "-k", "try-1"], 0).await.0, "1");
    let deleted =
        json(&bench.expect(&["keyspace", "delete", "try-1", "--yes", "-o", "json"], 0).await.0);
    assert_eq!((&deleted["kind"], &deleted["name"]), (&"Keyspace".into(), &"try-1".into()));
    assert!(!bench.expect(&["keyspace", "ls"], 0).await.0.contains("deleted"));
    bench.expect(&["get", "a", "-k", "try-1"], 1).await;
    bench.expect(&["keyspace", "delete", "try-1", "--yes"], 1).await;
    bench.expect(&["keyspace", "delete", "default", "--yes"], 7).await;
    bench.expect(&["keyspace", "create", "_deleted-9"], 2).await;
    bench.expect(&["keyspace", "create", "try-1", "--entity", "prefix:4"], 0).await;
    bench.expect(&["get", "a", "-k", "try-1"], 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands_inspect_and_change_the_cluster() {
    let mut bench = Fixture::start(3).await;
    // The followers may still be dialling each other.
    let is_tolerant = async || {
        let status = bench.run_with(&["status"], b"").await;
        let claim = b"Fault tolerance: can lose any 1 node, or any 1 zone,";
        status.status.success() && status.stdout.starts_with(claim)
    };
    until("the cluster can lose a zone", Duration::from_secs(30), is_tolerant).await;
    let nodes = json(&bench.expect(&["node", "ls", "-o", "json"], 0).await.0);
    let nodes = nodes["items"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    assert!(nodes.iter().all(|node| node["state"] == "active"), "{nodes:?}");
    let shards = json(&bench.expect(&["shard", "ls", "-o", "json"], 0).await.0);
    let shards = shards["items"].as_array().unwrap();
    assert_eq!(shards.len(), 4, "3 and the meta group");
    let leader = shards[1]["leader"].as_u64().unwrap();
    let (id, to) = (shards[1]["id"].to_string(), format!("n{}", leader % 3 + 1));
    bench.expect(&["shard", "transfer-leader", &id, "--to", &to], 0).await;
    let again = json(&bench.expect(&["shard", "ls", "-o", "json"], 0).await.0);
    assert_eq!(again["items"][1]["leader"], leader % 3 + 1);
    bench.expect(&["shard", "transfer-leader", "9999"], 1).await;

    bench.expect(&["keyspace", "create", "orders", "--entity", "delimiter:/"], 0).await;
    let list = bench.expect(&["keyspace", "ls"], 0).await.0;
    assert!(
        list.lines().any(|line| line.starts_with("orders") && line.contains("delimiter:/")),
        "{list}"
    );
    bench.expect(&["put", "7/a", "x", "-k", "orders"], 0).await;
    bench.expect(&["get", "7/a"], 3).await;
    bench.expect(&["keyspace", "create", "orders", "--entity", "delimiter:/"], 0).await;
    let (_, exists) = bench.expect(&["keyspace", "create", "orders"], 8).await;
    assert!(exists.contains("next: coracle keyspace ls"), "{exists}");
    // A reserved name is rejected without affecting later creates.
    bench.expect(&["keyspace", "create", "system"], 2).await;
    bench.expect(&["keyspace", "create", "long", "--history", "1h"], 0).await;
    bench.expect(&["keyspace", "create", "long", "--history", "2h"], 8).await;
    bench.expect(&["keyspace", "set", "long", "--history", "2h"], 0).await;
    bench.expect(&["keyspace", "set", "long", "--history", "2h"], 0).await;
    bench.expect(&["keyspace", "set", "missing", "--history", "2h"], 1).await;
    bench.expect(&["keyspace", "set", "system", "--history", "2h"], 7).await;
    bench.expect(&["keyspace", "set", "long", "--history", "9d"], 2).await;
    let list = bench.expect(&["keyspace", "ls"], 0).await.0;
    assert!(list.lines().any(|line| line.starts_with("long") && line.contains("2h")), "{list}");
    delete_a_keyspace(&bench).await;
    let version = |put: String| json(&put)["version"].as_str().unwrap().to_owned();
    let old = version(bench.expect(&["put", "a", "1", "-k", "long", "-o", "json"], 0).await.0);
    bench.expect(&["put", "a", "2", "-k", "long"], 0).await;
    assert_eq!(bench.expect(&["get", "a", "-k", "long", "--at", &old], 0).await.0, "1");
    let scanned = bench.expect(&["scan", "-k", "long", "--at", &old, "-o", "json"], 0).await.0;
    let scanned = &json(&scanned)["items"];
    assert_eq!((&scanned[0]["version"], scanned.as_array().unwrap().len()), (&old.into(), 1));
    let (_, err) = bench.expect(&["get", "a", "-k", "long", "--at", "1"], 8).await;
    assert!(err.contains("older than the keyspace's history"), "{err}");
    let compacted = json(&bench.expect(&["shard", "compact", &id, "-o", "json"], 0).await.0);
    assert_eq!(compacted["items"].as_array().unwrap().len(), 3, "{compacted}");
    bench.expect(&["keyspace", "create", "later"], 0).await;
    bench.expect(&["init"], 8).await;

    bench.kill(2).await;
    let status = bench.expect(&["status"], 4).await;
    let settled = status.0.contains("none. Another node failure");
    assert!(settled, "{status:?}");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_does_not_suggest_a_rerun_that_cannot_succeed() {
    let bench = Fixture::start(1).await;
    let dir = bench.home.path();
    let path = |name: &str| dir.join(name).display().to_string();
    let (file, state) = (path("all.ndjson"), path("all.state"));
    let export = ["export", file.as_str(), "-k", "orders", "--resume", state.as_str()];
    let (_, err) = bench.expect(&export, 1).await;
    assert!(err.contains("coracle keyspace ls"), "{err}");

    bench.expect(&["keyspace", "create", "orders"], 0).await;
    bench.expect(&["put", "a", "1", "-k", "orders"], 0).await;
    bench.expect(&export, 0).await;
    // Recreate the files of an interrupted export.
    let saved = std::fs::read_to_string(&state).unwrap();
    std::fs::write(&state, saved.replace("\"done\": true", "\"done\": false")).unwrap();
    std::fs::rename(&file, path("all.ndjson.part")).unwrap();
    bench.expect(&["keyspace", "delete", "orders", "--yes"], 0).await;
    bench.expect(&["keyspace", "create", "orders"], 0).await;
    let (_, err) = bench.expect(&export, 2).await;
    assert!(err.contains("all.state to start over"), "{err}");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_and_export_round_trip() {
    // On a busy machine, three nodes lose their leaders under an import.
    let bench = Fixture::start(1).await;
    let dir = bench.home.path();
    let path = |name: &str| dir.join(name).display().to_string();
    let record = |number: u32| format!("key/{number:05}\tvalue {number}\\n\n");
    let table: String = (0..3_000).map(record).collect();
    std::fs::write(path("in.tsv"), &table).unwrap();
    let (source, state) = (path("in.tsv"), path("in.state"));

    let import = ["import", &source, "--escapes=on", "--resume", &state];
    bench.expect(&[&import[..], &["--limit", "1000"]].concat(), 0).await;
    let saved = json(&std::fs::read_to_string(&state).unwrap());
    assert_eq!((&saved["records"], &saved["done"]), (&1_000.into(), &false.into()));
    bench.expect(&import, 0).await;
    let saved = json(&std::fs::read_to_string(&state).unwrap());
    assert_eq!((&saved["records"], &saved["done"]), (&3_000.into(), &true.into()));

    for name in ["out.tsv", "out.ndjson"] {
        bench.expect(&["export", &path(name), "--prefix", "key/"], 0).await;
    }
    assert_eq!(std::fs::read_to_string(path("out.tsv")).unwrap(), table);
    // A failed export keeps the previous file and leaves no partial file.
    bench.expect(&["export", &path("out.tsv"), "-k", "misspelt"], 1).await;
    assert_eq!(std::fs::read_to_string(path("out.tsv")).unwrap(), table);
    assert!(!dir.join("out.tsv.part").exists());
    // Rerunning a completed export with the same state file starts a new one.
    let (again, state) = (path("again.tsv"), path("again.state"));
    let again = ["export", &again, "--prefix", "key/", "--resume", &state];
    bench.expect(&again, 0).await;
    std::fs::remove_file(path("again.tsv")).unwrap();
    bench.expect(&again, 0).await;
    assert_eq!(std::fs::read_to_string(path("again.tsv")).unwrap(), table);
    bench.expect(&["keyspace", "create", "copy"], 0).await;
    bench.expect(&["import", &path("out.ndjson"), "-k", "copy"], 0).await;
    let (piped, _) = bench.expect(&["export", "-k", "copy", "--format", "tsv"], 0).await;
    assert_eq!(piped, table);

    std::fs::write(path("bad.tsv"), "a\t1\nbad\nb\t2\n").unwrap();
    let (_, err) = bench.expect(&["import", &path("bad.tsv"), "-k", "copy"], 1).await;
    assert!(err.contains("bad.tsv:2") && err.contains("--skip-bad"), "{err}");
    assert_eq!(bench.expect(&["get", "a", "-k", "copy"], 0).await.0, "1");
    bench.expect(&["get", "b", "-k", "copy"], 3).await;
    let (_, err) = bench.expect(&["import", &path("bad.tsv"), "-k", "copy", "--skip-bad"], 0).await;
    assert!(err.contains("bad.tsv:2"), "{err}");
    assert_eq!(bench.expect(&["get", "b", "-k", "copy"], 0).await.0, "2");
    assert_eq!(std::fs::read_to_string(path("bad.bad.tsv")).unwrap(), "bad\n");
    // The reports are limited while an earlier write is in flight too.
    std::fs::write(path("many.tsv"), format!("a\t1\nb\t2\n{}", "bad\n".repeat(50))).unwrap();
    let many = ["import", &path("many.tsv"), "--format=tsv", "-k", "copy", "--skip-bad"];
    let (_, err) = bench.expect(&many, 0).await;
    assert_eq!(err.lines().filter(|line| line.starts_with("skipped ")).count(), 20, "{err}");

    // Progress stops at a failed record, even if later records were written.
    let large = "x".repeat(2 << 20);
    std::fs::write(path("large.tsv"), format!("a\t1\nlarge\t{large}\nc\t2\n")).unwrap();
    let (source, state) = (path("large.tsv"), path("large.state"));
    let (_, err) = bench.expect(&["import", &source, "-k", "copy", "--resume", &state], 1).await;
    assert!(err.contains("line 2"), "{err}");
    let saved = json(&std::fs::read_to_string(&state).unwrap());
    assert_eq!((&saved["records"], &saved["done"]), (&1.into(), &false.into()));
    // With --skip-bad the record is saved and the rest is written.
    let kept = path("kept.tsv");
    let skips = ["import", &source, "-k", "copy", "--skip-bad", "--bad-file", &kept];
    bench.expect(&[&skips[..], &["--resume", &state]].concat(), 0).await;
    assert_eq!(bench.expect(&["get", "c", "-k", "copy"], 0).await.0, "2");
    assert_eq!(std::fs::read_to_string(&kept).unwrap(), format!("large\t{large}\n"));
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_brings_erased_keys_back_only_on_request() {
    let bench = Fixture::start(1).await;
    let file = bench.home.path().join("all.ndjson").display().to_string();
    for key in ["42/name", "43/name"] {
        bench.expect(&["put", key, "x"], 0).await;
    }
    bench.expect(&["export", &file], 0).await;
    bench.expect(&["erase", "default", "--prefix", "42/", "--yes"], 0).await;
    assert!(bench.expect(&["import", &file], 8).await.1.contains("--accept-erased"));
    let summary = json(&bench.expect(&["import", &file, "--skip-bad", "-o", "json"], 0).await.0);
    assert_eq!((&summary["records"], &summary["erased"]), (&1.into(), &1.into()));
    bench.expect(&["get", "42/name"], 3).await;
    bench.expect(&["import", &file, "--accept-erased"], 0).await;
    bench.expect(&["get", "42/name"], 0).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sheet_is_imported_as_it_was_saved() {
    let bench = Fixture::start(1).await;
    let path = |name: &str| bench.home.path().join(name).display().to_string();
    let (sheet, state) = (path("people.csv"), path("state"));
    let rows = "\u{feff}id;city;name\r\n1;\"Bonn; Rhein\";Ada\r\n";
    std::fs::write(&sheet, rows).unwrap();
    let (_, err) = bench.expect(&["import", &sheet], 1).await;
    assert!(err.contains("id, city, name") && err.contains("--key-column"), "{err}");
    let columns = ["--key-column", "id", "--value-column", "city", "--resume", &state];
    let import = [&["import", &sheet][..], &columns].concat();
    bench.expect(&import, 0).await;
    assert_eq!(bench.expect(&["get", "1"], 0).await.0, "Bonn; Rhein");
    // An unchanged file imports nothing, a grown file its new rows, and a changed file all rows.
    let (stdout, _) = bench.expect(&import, 0).await;
    let result = "1 record in keyspace default, 1 of them by earlier runs";
    assert_eq!(stdout, format!("{result}; read as csv; 0 keys got an expiry\n"));
    std::fs::write(&sheet, format!("{rows}2;Kiel;Bo\r\n")).unwrap();
    bench.expect(&import, 0).await;
    assert_eq!(bench.expect(&["get", "2"], 0).await.0, "Kiel");
    std::fs::write(&sheet, "id,city\n1,Trier\n").unwrap();
    let (_, err) = bench.expect(&import, 8).await;
    assert!(err.contains("starting over") && err.contains("--replace"), "{err}");
    bench.expect(&[&import[..], &["--replace"]].concat(), 0).await;
    assert_eq!(bench.expect(&["get", "1"], 0).await.0, "Trier");

    // A third column is an expiry time only on request, and a time in 1970 is rejected.
    let table = path("table.tsv");
    std::fs::write(&table, "ada\tLondon\t36\n").unwrap();
    let (_, err) = bench.expect(&["import", &table], 1).await;
    assert!(err.contains("table.tsv:1") && err.contains("--expires-column 3"), "{err}");
    let (_, err) = bench.expect(&["import", &table, "--expires-column", "3"], 1).await;
    assert!(err.contains("long ago"), "{err}");
    bench.expect(&["get", "ada"], 3).await;
    bench.stop().await;
}
