//! Tests cached reads: when they hit, and that they are never older than their bound or than what
//! the client has seen.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::testing::{Act, FakeCluster, Hold, Refusal};
use coracle_client::{Client, EntityRule, Error, ErrorKind, Operation, Version, key};
use futures_util::TryStreamExt;
use tokio::time::sleep;

use crate::harness::{N1, N2, N3, start, until};

const BOUND: Duration = Duration::from_secs(1);

/// Returns a client whose near cache is watching.
async fn caching_client(cluster: &FakeCluster, bytes: usize) -> Client {
    let kv = cluster.client_builder().near_cache(bytes).connect().await.expect("a client");
    read(&kv, "first").await.expect("a read");
    sleep(BOUND).await;
    kv
}

async fn read(kv: &Client, key: &str) -> Result<Option<Bytes>, Error> {
    Ok(kv.get(key.to_owned()).cached(BOUND).await?.map(|entry| entry.value))
}

/// Reads a key, and returns whether the cache answered.
async fn hits(kv: &Client, key: &str) -> bool {
    let before = kv.cache_stats().hits;
    read(kv, key).await.is_ok() && kv.cache_stats().hits > before
}

/// Reads a key until the cache has it.
async fn warm(kv: &Client, key: &str) {
    assert!(hits(kv, key).await || hits(kv, key).await || hits(kv, key).await, "{key}");
}

/// Breaks the watch and keeps it from resuming, so that no change reaches the cache.
async fn break_watch(cluster: &FakeCluster) {
    cluster.refuse_watches(Some(Refusal::overloaded(BOUND)));
    [N1, N2, N3].into_iter().for_each(|node| cluster.cut(node));
    sleep(Duration::from_millis(10)).await;
}

#[tokio::test(start_paused = true)]
async fn entries_and_absence_serve_without_requests_until_they_change() {
    let cluster = start(3, 4);
    let (kv, writer) = (caching_client(&cluster, 1 << 20).await, cluster.client().await);
    writer.put("a", "1").await.expect("a put");
    warm(&kv, "a").await;
    warm(&kv, "absent").await;
    cluster.take_requests();
    for _ in 0..100 {
        sleep(BOUND / 3).await;
        assert_eq!(read(&kv, "a").await.expect("a read"), Some("1".into()));
        assert_eq!(read(&kv, "absent").await.expect("a read"), None);
    }
    assert_eq!(cluster.take_requests(), []);
    writer.delete("a").await.expect("a delete");
    writer.put("absent", "2").await.expect("a put");
    sleep(BOUND).await;
    assert_eq!(read(&kv, "a").await.expect("a read"), None);
    assert_eq!(read(&kv, "absent").await.expect("a read"), Some("2".into()));
}

#[tokio::test(start_paused = true)]
async fn without_its_watch_an_entry_serves_no_longer_than_the_bound() {
    let cluster = start(3, 4);
    let (kv, writer) = (caching_client(&cluster, 1 << 20).await, cluster.client().await);
    warm(&kv, "a").await;
    break_watch(&cluster).await;
    writer.put("a", "1").await.expect("a put");
    assert!(hits(&kv, "a").await, "within the bound");
    sleep(BOUND).await;
    assert_eq!(read(&kv, "a").await.expect("a read"), Some("1".into()));

    warm(&kv, "b").await;
    sleep(10 * BOUND).await;
    assert_eq!(kv.cache_stats().entries, 0, "the watch has given up");
    writer.put("b", "2").await.expect("a put");
    cluster.refuse_watches(None);
    sleep(5 * BOUND).await;
    assert_eq!(read(&kv, "b").await.expect("a read"), Some("2".into()));
    assert!(hits(&kv, "b").await, "a new watch is open");
}

#[tokio::test(start_paused = true)]
async fn a_cached_read_includes_what_the_client_has_written_or_read() {
    for way in ["put", "batch", "delete", "range", "atomic", "get", "multi_get", "scan", "watch"] {
        let cluster = start(3, 1);
        let (kv, other) = (caching_client(&cluster, 1 << 20).await, cluster.client().await);
        let old = other.put("a", "old").await.expect("a put").version;
        // A long bound, so that age alone causes no miss.
        let read = async || kv.get("a").cached(60 * BOUND).await.expect("a read");
        warm(&kv, "a").await;
        break_watch(&cluster).await;
        if ["get", "multi_get", "scan", "watch"].contains(&way) {
            other.delete("a").await.expect("a delete");
        }
        assert_eq!(read().await.map(|entry| entry.version), Some(old), "{way}");
        let done = match way {
            "put" => kv.put("a", "new").await.map(drop),
            "batch" => kv.batch([Operation::put("a", "new")]).await.map(drop),
            "delete" => kv.delete("a").await.map(drop),
            "range" => kv.delete_range(..).all().await.map(drop),
            "atomic" => kv.delete_range("a".."a\0").atomic().await.map(drop),
            "get" => kv.get("a").await.map(drop),
            "multi_get" => kv.multi_get(["b", "a"]).await.map(drop),
            "scan" => kv.scan(..).stream().try_next().await.map(drop),
            _ => {
                // The cache's own watch still waits for its retry.
                cluster.refuse_watches(None);
                let mut events = kv.watch(..).after(old).stream();
                events.try_next().await.and(events.try_next().await).map(drop)
            }
        };
        done.expect(way);
        assert_ne!(read().await.map(|entry| entry.version), Some(old), "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_read_during_an_own_write_goes_with_its_answer() {
    let cluster = start(3, 1);
    let kv = caching_client(&cluster, 1 << 20).await;
    break_watch(&cluster).await;
    warm(&kv, "a").await;
    let hold = Hold::new();
    cluster.take_requests();
    cluster.script(N1, [Act::Hold(hold.clone())]);
    let read_meanwhile = async {
        until(&cluster, |cluster| cluster.requests_seen() == 1).await;
        assert!(!hits(&kv, "a").await, "sending the write removed the key");
        warm(&kv, "a").await;
        hold.release();
    };
    let (written, ()) = tokio::join!(kv.put("a", "1").into_future(), read_meanwhile);
    written.expect("a put");
    assert_eq!(read(&kv, "a").await.expect("a read"), Some("1".into()));
}

#[tokio::test(start_paused = true)]
async fn only_the_keys_of_a_silent_shard_lose_the_cache() {
    let cluster = start(3, 2);
    let (kv, silent) = (caching_client(&cluster, 1 << 20).await, cluster.shards()[0]);
    let mut keys = Vec::new();
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        warm(&kv, key).await;
        keys.push((key, kv.get(key).read().await.expect("a get").served.shard != silent));
    }
    assert!(keys.iter().any(|it| it.1) && keys.iter().any(|it| !it.1), "{keys:?}");
    cluster.silence(silent);
    sleep(BOUND).await;
    for (key, has_quorum) in keys {
        assert_eq!(hits(&kv, key).await, has_quorum, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_entry_is_not_served() {
    let cluster = start(3, 1);
    let kv = caching_client(&cluster, 1 << 20).await;
    kv.put("a", "1").ttl(5 * BOUND).await.expect("a put");
    kv.put("b", "1").ttl(3_600 * BOUND).await.expect("a put");
    warm(&kv, "a").await;
    warm(&kv, "b").await;
    sleep(5 * BOUND).await;
    assert_eq!(read(&kv, "a").await.expect("a read"), None);
    cluster.advance(3_600 * BOUND);
    sleep(BOUND).await;
    assert_eq!(read(&kv, "b").await.expect("a read"), None, "by the cluster's clock");
}

#[tokio::test(start_paused = true)]
async fn the_cache_stays_within_its_size() {
    let cluster = start(3, 1);
    let kv = caching_client(&cluster, 8 << 10).await;
    for number in 0..20 {
        kv.put(format!("k{number}"), vec![0; 1 << 10]).await.expect("a put");
        warm(&kv, &format!("k{number}")).await;
        assert!(kv.cache_stats().bytes <= 8 << 10);
    }
    kv.put("large", vec![0; 8 << 10]).await.expect("a put");
    assert!(!hits(&kv, "large").await && !hits(&kv, "large").await);
    assert!(hits(&kv, "k19").await, "a value that cannot fit does not empty the cache");
}

#[tokio::test(start_paused = true)]
async fn reads_go_uncached_while_the_watch_is_refused() {
    let cluster = start(3, 1);
    cluster.refuse_watches(Some(Refusal::new("NOT_ALLOWED")));
    let kv = caching_client(&cluster, 1 << 20).await;
    for _ in 0..3 {
        assert_eq!(read(&kv, "a").await.expect("a read"), None);
    }
    assert_eq!((kv.cache_stats().hits, kv.cache_stats().misses), (0, 4));
    cluster.refuse_watches(None);
    sleep(11 * BOUND).await;
    warm(&kv, "a").await;
}

#[tokio::test(start_paused = true)]
async fn the_watch_ends_when_unused_or_when_the_client_is_dropped() {
    let cluster = start(1, 1);
    let kv = caching_client(&cluster, 1 << 20).await;
    warm(&kv, "a").await;
    sleep(601 * BOUND).await;
    assert_eq!(kv.cache_stats().bytes, 0);
    assert!(!hits(&kv, "a").await);
    sleep(BOUND).await;
    warm(&kv, "a").await;
    drop(kv);
    until(&cluster, |cluster| cluster.connections() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_cached_reads_are_refused() {
    let cluster = start(1, 1);
    let (kv, plain) = (caching_client(&cluster, 1 << 20).await, cluster.client().await);
    for get in [
        plain.get("a").cached(BOUND),
        kv.get("a").cached(BOUND / 2),
        kv.get("a").at(Version(1)).cached(BOUND),
        kv.get("a").after_write("").cached(BOUND),
    ] {
        assert_eq!(get.await.expect_err("invalid").kind(), ErrorKind::InvalidArgument);
    }
    assert!(cluster.client_builder().near_cache(0).connect_lazy().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_cached_read_includes_the_clients_appends() {
    for other_entity in [None, Some(Operation::put("b/seen", "1"))] {
        let cluster = start(3, 4);
        cluster.create_keyspace("chat", EntityRule::Delimiter(b'/'));
        let kv = caching_client(&cluster, 1 << 20).await;
        let chat = kv.keyspace("chat");
        let read_both = async || {
            let read = |key: Vec<u8>| chat.get(key).cached(60 * BOUND);
            let counter = read(key!("a", "last")).await.expect("a read");
            [counter.is_some(), read(key!("a", "msg", 1)).await.expect("a read").is_some()]
        };
        for _ in 0..3 {
            read_both().await;
            sleep(BOUND).await;
        }
        break_watch(&cluster).await;
        let hits = kv.cache_stats().hits;
        assert_eq!((read_both().await, kv.cache_stats().hits), ([false; 2], hits + 2));
        let operations =
            other_entity.into_iter().chain([Operation::append("a/msg/", "", "a/last")]);
        assert!(chat.batch(operations).await.expect("a batch").applied.is_some());
        assert_eq!(read_both().await, [true; 2]);
    }
}
