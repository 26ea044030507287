//! Undoes a mistaken delete from a continuous backup, and restores its newest moment into a new
//! cluster.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::site::{Encryption, Site, TIMEOUT};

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
    site.expect("del order/17 -k users", 0).await;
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
