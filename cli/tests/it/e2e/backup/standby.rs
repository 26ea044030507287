//! Fills a standby from a folder, and switches over to it while a client stays connected.

use std::time::Duration;

use coracle_cli_commands::demo::cluster::LocalCluster;
use coracle_client::{Client, Entry, Event};
use futures_util::StreamExt;
use serde_json::Value;

use super::records::Records;
use super::site::{Encryption, Site, TIMEOUT};
use crate::e2e::tools::succeeded;
use crate::e2e::{plan, run};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_keeps_versions_expiry_times_locks_and_watches() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    // A second testbed would wait for the lock that the first one holds.
    let allow = format!("backup.allow={}", site.bucket);
    let mut standby = LocalCluster::prepare(&plan(1, None, &[&allow])).unwrap();
    standby.process(0).start().unwrap();
    let (east, west) = (site.bench.endpoints(), standby.nodes()[0].address());
    let (url, both) = (&site.url, format!("{west},{east}"));
    let on = async |endpoints: &str, command: &str| {
        let line = format!("{command} --endpoints {endpoints}");
        run(site.dir.path(), &line.split(' ').collect::<Vec<_>>(), b"").await
    };

    let builder = Client::builder().seeds([west.clone(), east.clone()]);
    let client = builder.operation_timeout(TIMEOUT).connect().await.unwrap();
    client.put("in the base", "1").ttl(HOUR).await.unwrap();
    client.put("deleted", "1").await.unwrap();
    site.back_up(" --continuous").await;
    let init = format!("init --nodes 1 --replicas 1 --shards 2 --standby-of {url}");
    let made = succeeded("init", on(&west, &format!("{init} --timeout 50s -o json")).await);
    let made: Value = serde_json::from_str(&made).unwrap();
    succeeded("follow", on(&west, &format!("standby follow {url} --once")).await);
    assert!(!on(&west, "put early 1 --timeout 1s").await.status.success());

    succeeded("put through both clusters", on(&both, "put listed 1").await);
    client.put("in a delta", "2").ttl(HOUR).await.unwrap();
    client.delete("deleted").await.unwrap();
    let lock = client.lock("lock", HOUR).acquire().await.unwrap();
    let mut watch = client.watch(..).prefix("after").stream();
    watch.next().await.unwrap().unwrap();
    let (before, users) = (entries(&client).await, site.live("users").await);

    let (id, to) = (made["clusterId"].as_str().unwrap(), format!("{}/west", site.bucket));
    let promote = format!("standby promote {url} --from {east} --to {to} --yes-i-mean {id}");
    succeeded("promote", on(&west, &promote).await);
    assert_eq!(entries(&client).await, before);
    assert_eq!(client.known_cluster().unwrap().id(), id);
    let exported = succeeded("export", on(&both, "export -k users").await);
    Records::parse(&exported).assert_equals(&users);
    assert!(!on(&east, "put late 1 --timeout 1s").await.status.success());

    let written = client.put("after", "3").await.unwrap();
    assert!(written.version > lock.token());
    let change = async {
        loop {
            if let Event::Change(change) = watch.next().await.unwrap().unwrap() {
                return change.version;
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, change).await, Ok(written.version));
    assert!(lock.release().await.unwrap(), "the holder has kept its lock");
    client.close().await;
    standby.stop().await;
    site.bench.stop().await;
}

async fn entries(client: &Client) -> Vec<Option<Entry>> {
    let mut entries = Vec::new();
    for key in ["in the base", "in a delta", "deleted", "listed", "early", "lock"] {
        entries.push(client.get(key).await.unwrap());
    }
    entries
}
