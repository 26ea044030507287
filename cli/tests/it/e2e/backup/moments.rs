//! Undoes a mistaken delete from a continuous backup, and restores its newest moment into a new
//! cluster. Also hides a gap in an outage of the bucket.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::site::{Encryption, Site, TIMEOUT};

/// Time in which the shards adopt a keyspace's settings, which no command shows.
const ADOPTION: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_that_begins_and_ends_while_the_deltas_are_stalled_is_named() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    site.back_up(" --continuous").await;
    site.expect("put order/17 paid -k users", 0).await;
    changes(&site, "--key order/17", 1).await;
    let aside = site.dir.path().join("aside");
    // A file takes the folder's place, because a node would create a missing one.
    fs::rename(&site.url, &aside).and_then(|()| fs::write(&site.url, "")).unwrap();
    site.expect("put order/18 open -k users", 0).await;
    until(&site, "backup status", "cannot write deltas").await;

    site.expect("keyspace set users --change-log off", 2).await;
    site.expect("keyspace create cache --change-log off", 0).await;
    site.expect("keyspace set cache --change-log off", 0).await;
    tokio::time::sleep(ADOPTION).await;
    site.expect("put order/19 unlogged -k cache", 0).await;
    site.expect("keyspace set cache --change-log on", 0).await;
    tokio::time::sleep(ADOPTION).await;
    fs::remove_file(&site.url).and_then(|()| fs::rename(&aside, &site.url)).unwrap();

    until(&site, &format!("backup ls {}", site.url), "in keyspace cache").await;
    until(&site, &format!("backup export {} -k cache", site.url), "order/19").await;
    site.backed_up("-k users").await.assert_equals(&site.live("users").await);
    site.bench.stop().await;
}

/// Repeats a command until it prints `text`, whatever its exit code.
async fn until(site: &Site, command: &str, text: &str) {
    let (args, deadline) = (command.split(' ').collect::<Vec<_>>(), Instant::now() + TIMEOUT);
    loop {
        let output = site.bench.run_with(&args, b"").await;
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if printed.contains(text) {
            return;
        }
        assert!(Instant::now() < deadline, "{command} does not print {text:?}: {printed}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_continuous_backup_undoes_a_delete_and_fills_a_new_cluster() {
    let site = Site::start(1, Encryption::On, &[]).await;
    site.back_up(" --continuous").await;
    let source = &site.source;
    for command in [
        "put 1/name changed -k users",
        "put order/17 paid -k users",
        "keyspace create later",
        "put a 1 -k later",
    ] {
        site.expect(command, 0).await;
    }
    let before = site.live("users").await;
    site.expect("delete order/17 -k users", 0).await;
    site.expect("put order/18 open -k users", 0).await;
    changes(&site, "--key order/18", 1).await;

    let found = changes(&site, "--key order/17", 2).await;
    assert!(found[0]["change"] == "put" && found[1]["change"] == "delete", "{found:?}");
    let at = format!("--at {}", found[1]["before"].as_str().unwrap());
    site.backed_up(&format!("-k users {at}")).await.assert_equals(&before);
    site.expect(&format!("restore {source} -k users --as then {at}"), 0).await;
    assert_eq!(value(&site, "order/17 -k then").await, "paid");
    assert_eq!(value(&site, "1/name -k then").await, "changed");
    assert_eq!(site.live("then").await.count(), before.count());

    let summary = site.json(&format!("restore {source} -k users --in-place {at}")).await;
    assert_eq!(summary["restored"], 1, "{summary}");
    let (_, err) = site.expect(&format!("restore {source} --all --at 2999-01-01"), 8).await;
    assert!(err.contains("--at latest"), "{err}");
    changes(&site, "--key order/17", 3).await;
    let users = site.live("users").await;
    site.bench.stop().await;

    let mut new = Site::prepare(1, Encryption::Off, &[]).await;
    new.start_nodes();
    new.init().await;
    new.expect(&format!("restore {source} --all"), 0).await;
    assert_eq!(new.live("users").await.count(), users.count());
    for (key, expected) in
        [("order/17 -k users", "paid"), ("order/18 -k users", "open"), ("a -k later", "1")]
    {
        assert_eq!(value(&new, key).await, expected, "{key}");
    }
    new.bench.stop().await;
}

async fn value(site: &Site, key: &str) -> String {
    site.expect(&format!("get {key}"), 0).await.0.trim_end().to_owned()
}

/// Waits until the bucket holds this many changes of `users`, and returns them.
async fn changes(site: &Site, selection: &str, count: usize) -> Vec<Value> {
    let command = format!("backup changes {} -k users {selection} -o json", site.source);
    let args: Vec<&str> = command.split(' ').collect();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        // It fails until the first delta is there.
        let output = site.bench.run_with(&args, b"").await;
        let listed = serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default();
        let found = listed["items"].as_array().cloned().unwrap_or_default();
        if output.status.success() && found.len() >= count {
            return found;
        }
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(Instant::now() < deadline, "{command} lists only {found:?}: {error}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
