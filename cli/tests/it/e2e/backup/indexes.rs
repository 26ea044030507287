//! Brings indexes back by restores and by a promotion, after one was created and another dropped
//! since the base.

use coracle_client::{Client, KeyValue};
use futures_util::TryStreamExt;
use serde_json::{Value, json};

use super::site::{Encryption, Site, TIMEOUT};
use super::standby::{delta_reaching, empty_node, make_standby, run_on};
use crate::e2e::until;
use crate::offline::text;

/// The keys of team 1 after [`change_indexes_and_keys`], the youngest first.
const TEAM: [&str; 8] = ["15", "13", "11", "09", "07", "05", "03", "01"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indexes_are_filled_again_after_a_restore() {
    let (site, client, base) = back_up_an_index().await;
    let shown = site.json(&format!("backup show {}", site.url)).await;
    let default = &shown["keyspaces"][0];
    assert_eq!((&default["indexes"], &default["records"]), (&json!(["by-age"]), &json!(20)));
    change_indexes_and_keys(&site, &client).await;

    let restore = format!("restore {} -k default --as copy", site.url);
    let (_, said) = site.expect(&restore, 0).await;
    assert!(said.contains("until they are filled again: copy/by-team."), "{said}");
    assert_eq!(site.keyspace("copy").await.unwrap()["indexes"], json!(["by-team"]));
    assert_eq!(team_1(&client, "copy").await, TEAM);

    // The keyspace keeps its index, which must follow the keys that this restore replaces.
    let version = base["job"]["version"].as_str().unwrap();
    let older = site.json(&format!("{restore} --base {version} --replace --yes")).await;
    assert_eq!(older["indexesFilling"], json!(["copy/by-age", "copy/by-team"]));
    assert_eq!(team_1(&client, "copy").await, [&["19", "17"][..], &TEAM].concat());
    closed_keyspace_is_mentioned(&site, &client).await;
    client.close().await;
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indexes_are_filled_again_after_a_promotion() {
    let (site, client, _) = back_up_an_index().await;
    let standby = empty_node(&site, &[]);
    let (east, west) = (site.bench.endpoints(), standby.nodes()[0].address());
    let id = make_standby(&site, &west).await;
    change_indexes_and_keys(&site, &client).await;
    client.close().await;

    let promote = format!("standby promote {} --from {east} --no-backup", site.url);
    let promoted = run_on(&site, &west, &format!("{promote} --yes-i-mean {id}")).await;
    let said = text(&promoted.stderr);
    assert!(promoted.status.success(), "{said}");
    assert!(said.contains("until they are filled again: default/by-team."), "{said}");
    let client = Client::connect(&west).await.unwrap();
    assert_eq!(team_1(&client, "default").await, TEAM);
    let later = client.create_index("by-age", ["$.age"]).timeout(TIMEOUT).await.unwrap();
    assert!(later.id > client.index("by-team").info().await.unwrap().id);
    client.close().await;
    standby.stop().await;
    site.bench.stop().await;
}

/// Starts a cluster with 20 keys and the index `by-age`, and returns its first base.
async fn back_up_an_index() -> (Site, Client, Value) {
    let site = Site::start(1, Encryption::Off, &[]).await;
    let client = Client::connect(&site.bench.endpoints()).await.unwrap();
    for number in 0..20 {
        let value = json!({"team": number % 2, "age": 40 - number}).to_string();
        client.put(format!("{number:02}"), value).await.unwrap();
    }
    client.create_index("by-age", ["$.age"]).timeout(TIMEOUT).await.unwrap();
    let base = site.back_up(" --continuous").await;
    (site, client, base)
}

/// Replaces that index with `by-team`, takes two keys from team 1, and waits for their delta.
async fn change_indexes_and_keys(site: &Site, client: &Client) {
    client.create_index("by-team", ["$.team", "$.age"]).timeout(TIMEOUT).await.unwrap();
    assert!(client.drop_index("by-age").await.unwrap());
    client.delete("19").await.unwrap();
    let last = client.put("17", r#"{"team": 0, "age": 1}"#).await.unwrap();
    delta_reaching(site, last.version.0).await;
}

/// Checks that `doctor` names an index that cannot be filled yet.
async fn closed_keyspace_is_mentioned(site: &Site, client: &Client) {
    site.expect("keyspace close users", 0).await;
    client.admin().begin_index("users", "by-kind", &["key[1]".to_owned()], "").await.unwrap();
    until("doctor mentions the index", TIMEOUT, async || {
        let said = text(&site.bench.run_with(&["doctor"], b"").await.stdout);
        said.contains("INFO index_filling: index by-kind of keyspace users ")
    })
    .await;
    site.expect("keyspace open users", 0).await;
    let users = client.keyspace("users");
    users.create_index("by-kind", ["key[1]"]).timeout(TIMEOUT).await.unwrap();
}

/// Waits for the index `by-team`, and returns the keys of team 1, the youngest first.
async fn team_1(client: &Client, keyspace: &str) -> Vec<String> {
    let index = client.keyspace(keyspace).index("by-team");
    let is_filled = async || index.info().await.is_ok_and(|info| info.filled);
    until("the index is filled", TIMEOUT, is_filled).await;
    let found: Vec<KeyValue> = index.scan(1).stream().try_collect().await.unwrap();
    found.iter().map(|entry| text(&entry.key)).collect()
}
