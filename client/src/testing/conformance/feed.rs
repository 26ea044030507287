//! Checks watches, snapshots and their meeting point. Only the Rust client has them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use tokio::time::timeout;

use super::harness::{KEYSPACE, ok, refused, run_id};
use crate::answer::{Entry, Version};
use crate::client::Client;
use crate::error::ErrorKind;
use crate::request::Operation;
use crate::watch::{Change, Event, WatchStream};

/// Time allowed for one event: twice the longest regular silence.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the changes up to the first resolved version that is at least `version`, and that one.
async fn read_to(events: &mut WatchStream, version: Version) -> (Vec<Change>, Version) {
    let mut changes = Vec::new();
    loop {
        let event = timeout(EVENT_TIMEOUT, events.try_next()).await.expect("an event in time");
        match ok(event).expect("a watch ends only with an error") {
            Event::Change(change) => changes.push(change),
            Event::Resolved(resolved) if resolved >= version => return (changes, resolved),
            Event::Resolved(_) => {}
        }
    }
}

fn text(entry: &Option<Entry>) -> Option<&str> {
    entry.as_ref().map(|entry| std::str::from_utf8(&entry.value).expect("the checks write text"))
}

pub(super) async fn watches_report_each_write(client: &Client) {
    let (kv, prefix) = (client.keyspace(KEYSPACE), format!("w{}/", run_id()));
    let key = |name: &str| Bytes::from(format!("{prefix}{name}"));
    let watch = || kv.watch(..).prefix(prefix.clone());
    ok(kv.put(key("a"), "0").await);
    let mut events = watch().with_before().stream();
    let (earlier, start) = read_to(&mut events, Version(0)).await;
    assert!(earlier.is_empty(), "a watch starts from now on: {earlier:?}");

    let put = ok(kv.put(key("a"), "1").ttl(Duration::from_secs(600)).await).version;
    assert!(!ok(kv.put(key("a"), "x").if_absent().await).is_applied());
    ok(kv.put(format!("x{prefix}"), "outside").await);
    let batch = [Operation::put(key("b"), "2"), Operation::increment(key("c"), 3)];
    let batch = ok(kv.batch(batch).await).applied.expect("it has no condition");
    let absent = ok(kv.delete(key("d")).await).version;
    let range = ok(kv.delete_range(key("a")..key("c")).atomic().await).version;
    let (changes, _) = read_to(&mut events, range).await;
    let found: Vec<_> = changes
        .iter()
        .map(|change| {
            (change.key.clone(), change.version, text(&change.before), text(&change.entry))
        })
        .collect();
    let expected = [
        (key("a"), put, Some("0"), Some("1")),
        (key("b"), batch, None, Some("2")),
        (key("c"), batch, None, Some("3")),
        (key("d"), absent, None, None),
        (key("a"), range, Some("1"), None),
        (key("b"), range, Some("2"), None),
    ];
    assert_eq!(found, expected);
    assert!(changes[0].entry.as_ref().is_some_and(|entry| entry.expires_at_ms.is_some()));
    assert!(start < put, "{start} is fixed, so {put} is higher");

    let (resumed, _) = read_to(&mut watch().after(put).keys_only().stream(), range).await;
    let place = |change: &Change| (change.version, change.key.clone());
    assert!(resumed.iter().map(place).eq(changes[1..].iter().map(place)), "{resumed:?}");
    assert_eq!((text(&resumed[0].entry), text(&resumed[3].before)), (Some(""), None));
    let future = Version(range.0 + (3_600_000 << 16));
    refused(watch().after(future).stream().try_next().await, ErrorKind::InvalidArgument);
}

pub(super) async fn snapshots_span_keyspaces(client: &Client) {
    let (other, key) = (client.keyspace(KEYSPACE), "conformance-snapshot");
    let first = ok(client.put(key, "old").await).version;
    let second = ok(other.put(key, "other").await).version;
    let snapshot = ok(client.snapshot().await);
    assert!(snapshot.version() >= first.max(second), "it covers acknowledged writes");
    assert!(ok(client.put(key, "new").await).version > snapshot.version());
    assert!(ok(other.delete(key).await).version > snapshot.version());
    assert_eq!(text(&ok(snapshot.get(key).await)), Some("old"));
    assert_eq!(text(&ok(snapshot.keyspace(KEYSPACE).multi_get([key]).await)[0]), Some("other"));
    let pair = ok(snapshot.scan(..).prefix(key).stream().try_next().await);
    assert_eq!(pair.map(|pair| pair.version), Some(first));
}

pub(super) async fn watches_continue_snapshots(client: &Client) {
    let (kv, prefix) = (client.keyspace(KEYSPACE), format!("v{}-", run_id()));
    // Several entities, so that the keys span shards.
    let keys: Vec<Bytes> = (0..8).map(|entity| format!("{prefix}{entity}/k").into()).collect();
    for key in &keys {
        ok(kv.put(key.clone(), "x").await);
    }
    let mut events = kv.watch(..).prefix(prefix.clone()).with_snapshot().stream();
    let (entries, _) = read_to(&mut events, Version(0)).await;
    assert!(entries.iter().map(|change| &change.key).eq(&keys), "{entries:?}");
    ok(kv.delete_range(..).prefix(prefix).await);
    let (mut changes, _) = read_to(&mut events, ok(client.snapshot().await).version()).await;
    changes.sort_by(|a, b| a.key.cmp(&b.key));
    assert!(changes.iter().map(|change| &change.key).eq(&keys), "each key once: {changes:?}");
    assert!(changes.iter().all(|change| change.entry.is_none()), "{changes:?}");
}
