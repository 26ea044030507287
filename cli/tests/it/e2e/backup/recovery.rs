//! Backs up a cluster, reads the backup in every way, loses all disks, and restores it.

use std::fs;

use coracle_client::Client;
use serde_json::{Value, json};

use super::records::{self, Records, USERS};
use super::site::{Encryption, Reader, SHARDS, Site, TIMEOUT};
use crate::e2e::tools::succeeded;
use crate::e2e::until;

/// Records of `default`: a greeting, and some with empty values.
const DEFAULT: usize = 4;
/// Records of `users` that together fill several blocks of a data file.
const LARGE: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_replaces_a_lost_cluster() {
    let reader = Reader::install();
    let mut site = Site::start(3, Encryption::Off, &[]).await;
    site.import("users", &records::entity("large", LARGE, 200 << 10)).await;
    site.import("default", &records::entity("empty", DEFAULT - 1, 0)).await;
    let seeds = site.specs.iter().map(|spec| spec.ports.client.to_string());
    let client = Client::builder().seeds(seeds).connect_lazy().unwrap();
    client.put("greeting", "overwritten").await.unwrap();
    client.put("greeting", "hello").await.unwrap();
    site.expect("put deleted 1", 0).await;
    site.expect("delete deleted", 0).await;
    site.expect("keyspace create cache", 0).await;
    site.expect("put page 1 -k cache", 0).await;
    let (default, users) = (site.live("default").await, site.live("users").await);
    assert_eq!((default.count(), users.count()), (DEFAULT, USERS + LARGE));
    assert_eq!(users.count_expiring(), 100);

    let base = site.back_up(" --without cache").await;
    site.expect("put later 1", 0).await;
    assert_reported(&site, &base).await;
    assert_importable(&site, &users).await;

    lose_all_nodes(&mut site).await;
    for (selection, original) in [("-k default", &default), ("-k users", &users)] {
        site.backed_up(selection).await.assert_equals(original);
        reader.records(&site, selection).await.assert_equals(original);
    }
    let listed = succeeded("list the bases with Python", reader.run(&site.url).await);
    assert_eq!(serde_json::from_str::<Value>(&listed).unwrap()["version"], base["job"]["version"]);

    restore_as_shown(&mut site).await;
    site.live("default").await.assert_equals(&default);
    site.live("users").await.assert_restores(&users);
    let is_served = async || {
        client.get("greeting").await.is_ok_and(|entry| entry.is_some_and(|it| it.value == "hello"))
    };
    until("a client of the lost cluster uses the new one", TIMEOUT, is_served).await;
    client.put("greeting", "hello again").await.unwrap();
    client.close().await;
    site.bench.stop().await;
}

/// Checks what the cluster and the bucket say about the only base.
async fn assert_reported(site: &Site, base: &Value) {
    let (url, version, records) = (&site.url, &base["job"]["version"], DEFAULT + USERS + LARGE);
    assert_eq!((&base["state"], &base["job"]["recordsDone"]), (&json!("done"), &json!(records)));

    let status = site.items("backup status").await.remove(0);
    assert_eq!((&status["state"], &status["url"]), (&json!("ok"), &json!(url)));
    assert_eq!((&status["encrypted"], &status["verifiedMs"]), (&json!(false), &Value::Null));
    assert_eq!(status["complete"]["job"]["version"], *version);

    let listed = site.items(&format!("backup ls {url}")).await;
    let listed: Vec<_> =
        listed.iter().map(|it| json!([it["version"], it["state"], it["records"]])).collect();
    assert_eq!(listed, [json!([version, "complete", records])]);

    let shown = site.json(&format!("backup show {url}")).await;
    let keyspaces = shown["keyspaces"].as_array().unwrap().iter();
    let keyspaces: Vec<_> = keyspaces.map(|it| json!([it["name"], it["records"]])).collect();
    assert_eq!(keyspaces, [json!(["default", DEFAULT]), json!(["users", USERS + LARGE])]);
    assert_eq!((&shown["shards"], &shown["without"]), (&json!(SHARDS), &json!(["cache"])));

    let verified = site.json(&format!("backup verify {url}")).await;
    assert!(verified["intact"] == true && verified["recorded"] == true, "{verified}");
    assert_eq!(verified["bases"][0]["records"], records);
    let is_known = async || site.items("backup status").await[0]["verifiedMs"].is_u64();
    until("the cluster learns of the verification", TIMEOUT, is_known).await;
}

async fn assert_importable(site: &Site, users: &Records) {
    let file = site.dir.path().join("users.ndjson").display().to_string();
    site.expect(&format!("backup export {} -k users {file}", site.url), 0).await;
    site.expect("keyspace create imported", 0).await;
    site.expect(&format!("import {file} -k imported"), 0).await;
    site.live("imported").await.assert_restores(users);
}

async fn lose_all_nodes(site: &mut Site) {
    for (node, spec) in site.specs.iter().enumerate() {
        site.bench.kill(node).await;
        fs::remove_dir_all(&spec.data_dir).unwrap();
    }
}

/// Starts empty nodes, and runs the two commands that `backup show` prints.
async fn restore_as_shown(site: &mut Site) {
    let shown = site.json(&format!("backup show {}", site.url)).await;
    let command = |field: &str| shown[field].as_str().unwrap().strip_prefix("coracle ").unwrap();
    site.start_nodes();
    let cluster = site.json(&format!("{} --shards 3 --timeout 50s", command("initCommand"))).await;
    assert!(cluster["clusterId"].is_string() && cluster["clusterId"] != shown["clusterId"]);
    site.assert_closed("default").await;
    site.expect("queue create early", 8).await;

    let restored = site.json(&format!("{} --accept-lost", command("restoreCommand"))).await;
    assert_eq!(restored["keyspaces"], json!(["default", "users", "cache"]));
    assert_eq!(restored["restored"], DEFAULT + USERS + LARGE);
    assert_eq!(site.operation(&restored["operation"]).await["state"], "done");
    let users = site.keyspace("users").await.unwrap();
    let settings = json!([users["state"], users["entity"], users["historyMs"]]);
    assert_eq!(settings, json!(["open", "delimiter:/", 7_200_000]));
    assert_eq!(site.keyspace("cache").await.unwrap()["state"], "open");
    assert_eq!(site.live("cache").await.count(), 0);
}
