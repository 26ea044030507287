//! Tests the requests, results and routing of single calls.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::EntityRule;
use coracle_client::testing::{FakeCluster, Hold};
use coracle_client::{
    Cas, Client, Consistency, Error, ErrorKind, NodeId, Operation, Outcome, ShardId, Version,
    WhenFull, Written,
};
use futures_util::TryStreamExt;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::harness::{N1, N2, refuse, start, until};
use coracle_client::testing::Act;

#[tokio::test(start_paused = true)]
async fn put_get_and_delete() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    let written = kv.put("a", "1").await.expect("a put");
    assert!(written.version > Version(0));
    assert_eq!((written.served.node, written.served.leader), (NodeId(1), true));
    let entry = kv.get("a").await.expect("a get").expect("present");
    assert_eq!((&entry.value[..], entry.expires_at_ms), (&b"1"[..], None));
    kv.delete("a").await.expect("a delete");
    assert_eq!(kv.get("a").await.expect("a get"), None);
    let read = kv.get("a").read().await.expect("a get");
    assert_eq!(read.entry, None);
    assert_ne!(read.served.shard, ShardId(0), "set even for an absent key");
}

#[tokio::test(start_paused = true)]
async fn failed_condition_is_not_an_error() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let first = kv.put("lock", "me").if_absent().await.expect("an answer");
    assert!(first.is_applied());
    let Cas::Mismatch { current, .. } = kv.put("lock", "you").if_absent().await.expect("an answer")
    else {
        panic!("the lock is held");
    };
    let current = current.expect("present");
    assert_eq!(&current.value[..], b"me");
    let second = kv.put("lock", "you").ttl(Duration::from_secs(1)).if_version(current.version);
    assert!(second.await.expect("an answer").is_applied());
    let stale = kv.delete("lock").if_value("me").await.expect("an answer");
    assert!(!stale.is_applied());
    assert!(kv.delete("lock").if_value("you").await.expect("an answer").is_applied());
}

#[tokio::test(start_paused = true)]
async fn batches_and_counters() {
    let cluster = start(1, 1);
    cluster.create_keyspace("orders", EntityRule::Delimiter(b'/'));
    let kv = cluster.client().await.keyspace("orders");
    let operations = [
        Operation::put("7/a", "1").ttl(Duration::from_micros(1_500)),
        Operation::increment("7/n", -3),
        Operation::delete("7/b"),
        Operation::check("7/c").if_absent(),
    ];
    let outcome = kv.batch(operations).await.expect("a batch");
    assert!(outcome.applied.is_some());
    assert_eq!(outcome.results.len(), 4);
    assert_eq!(outcome.results[1].counter, -3);
    assert_eq!(kv.increment("7/n", 10).await.expect("a counter").value, 7);
    let entry = kv.get("7/a").await.expect("a get").expect("the TTL is 2 ms");
    let written_ms = entry.version.0 >> 16;
    assert_eq!(entry.expires_at_ms, Some(written_ms + 2), "the TTL is rounded up");
}

#[tokio::test(start_paused = true)]
async fn multi_get_keeps_the_callers_order_over_shards() {
    let cluster = start(3, 8);
    let kv = cluster.client().await;
    for n in 0..50 {
        kv.put(format!("k{n}"), format!("v{n}")).await.expect("a put");
    }
    let wanted: Vec<u32> = [49, 7, 7, 100, 0].into_iter().chain(10..40).collect();
    let got = kv.multi_get(wanted.iter().map(|n| format!("k{n}"))).await.expect("a multi-get");
    let got: Vec<_> = got.into_iter().map(|entry| entry.map(|entry| entry.value)).collect();
    let expected: Vec<_> =
        wanted.iter().map(|n| (*n < 50).then(|| format!("v{n}").into())).collect();
    assert_eq!(got, expected);
    // The first read has brought all shards to the last write's version.
    cluster.take_requests();
    kv.multi_get(wanted.iter().map(|n| format!("k{n}"))).await.expect("a multi-get");
    let parts = cluster.take_requests().len();
    assert!((2..=8).contains(&parts), "one request per shard: {parts}");
    assert_eq!(kv.multi_get(Vec::<&str>::new()).await.expect("nothing").len(), 0);
}

#[tokio::test(start_paused = true)]
async fn multi_get_reports_each_key_by_itself() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    kv.put("k", "v").await.expect("a put");
    let each = kv.multi_get(["k", "", "none"]).each().await;
    assert!(matches!(&each[0], Ok(Some(entry)) if entry.value == "v"));
    assert_eq!(each[1].as_ref().expect_err("empty").kind(), ErrorKind::InvalidArgument);
    assert!(matches!(each[2], Ok(None)));
    let whole = kv.multi_get(["k", ""]).await.expect_err("one bad key fails the call");
    assert_eq!(whole.kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn oversized_multi_get_is_split() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    for n in 0..5 {
        kv.put(format!("k{n}"), format!("v{n}")).await.expect("a put");
    }
    cluster.take_requests();
    cluster.script(N1, [refuse("TOO_LARGE"), refuse("TOO_LARGE")]);
    let got = kv.multi_get((0..5).map(|n| format!("k{n}"))).await.expect("in parts");
    let got: Vec<_> = got.into_iter().map(|entry| entry.expect("present").value).collect();
    assert_eq!(got, ["v0", "v1", "v2", "v3", "v4"]);
    assert_eq!(cluster.take_requests().len(), 5, "5 = 2 + 3, 2 = 1 + 1");
    cluster.script(N1, [refuse("TOO_LARGE")]);
    let single = kv.multi_get(["k0"]).await.expect_err("one key cannot be split");
    assert_eq!(single.kind(), ErrorKind::TooLarge);
}

#[tokio::test(start_paused = true)]
async fn request_over_a_limit_is_never_sent() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let long = kv.put(vec![b'k'; 4097], "v").await.expect_err("too long");
    assert_eq!((long.kind(), long.outcome()), (ErrorKind::TooLarge, Outcome::NotApplied));
    assert!(long.to_string().contains("KEY_BYTES_MAX"), "{long}");
    let empty = kv.get("").await.expect_err("empty");
    assert_eq!(empty.kind(), ErrorKind::InvalidArgument);
    let ttl = kv.put("k", "v").ttl(Duration::ZERO).await.expect_err("zero would mean no expiry");
    assert_eq!(ttl.kind(), ErrorKind::InvalidArgument);
    let ttl = kv.batch([Operation::put("k", "v").ttl(Duration::ZERO)]).await;
    assert!(ttl.is_err());
    let batch = kv.batch([]).await.expect_err("nothing to do");
    assert_eq!((batch.kind(), batch.attempts()), (ErrorKind::InvalidArgument, 0));
    assert!(cluster.take_requests().is_empty());
}

#[tokio::test(start_paused = true)]
async fn unknown_keyspace_refetches_the_map() {
    let cluster = start(1, 4);
    let kv = cluster.client().await;
    let missing = kv.keyspace("orders").get("k").await.expect_err("no such keyspace");
    assert_eq!(missing.kind(), ErrorKind::NotFound);
    // Create the keyspace without notifying the client's watch.
    cluster.hold_map();
    cluster.create_keyspace("orders", EntityRule::Delimiter(b'/'));
    kv.keyspace("orders").put("7/a", "1").await.expect("found by refetching the map");
    let seen = cluster.take_requests();
    assert_eq!((seen[0].method, seen[0].keyspace.as_str()), ("put", "orders"));
}

#[tokio::test(start_paused = true)]
async fn keyspace_lookup_without_nodes_is_unavailable() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.stop(N1);
    let error = kv.keyspace("orders").get("k").await.expect_err("no node is reachable");
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Unavailable, true), "{error}");
}

#[tokio::test(start_paused = true)]
async fn watermark_is_the_oldest_open_write() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let go = Hold::new();
    cluster.script(N1, [Act::Hold(go.clone())]);
    let held = tokio::spawn(kv.put("held", "1").into_future());
    until(&cluster, |seen| seen.requests_seen() == 1).await;
    kv.put("a", "1").await.expect("a put");
    kv.put("b", "1").await.expect("a put");
    go.release();
    held.await.expect("no panic").expect("a put");
    cluster.advance(Duration::from_secs(1));
    kv.get("c").await.expect("a get, which updates the cluster time");
    kv.put("c", "1").await.expect("a put");
    let seen = cluster.take_requests();
    let writes = seen.iter().filter_map(|seen| Some((seen.request_id?, seen.lowest_unanswered)));
    let (ids, lowest): (Vec<_>, Vec<_>) = writes.unzip();
    assert!(ids.is_sorted_by(|earlier, later| earlier.sequence < later.sequence));
    assert_eq!(lowest, [0, 0, 0, 3].map(|oldest| ids[oldest].sequence));
    assert!(ids.iter().all(|id| id.client == ids[0].client && id.client != 0));
    assert!(ids.iter().all(|id| id.birth >= 1_000_000), "ids carry cluster time: {ids:?}");
    assert!(ids[3].birth > ids[0].birth, "creation times advance");
}

#[tokio::test(start_paused = true)]
async fn in_flight_is_bounded_and_calls_wait() {
    let cluster = start(1, 1);
    let kv = cluster.client_builder().max_in_flight_per_node(4).connect().await.expect("a client");
    let calls: Vec<_> =
        (0..40).map(|n| tokio::spawn(kv.put(format!("k{n}"), "v").into_future())).collect();
    for call in calls {
        call.await.expect("no panic").expect("a put");
    }
    let most = cluster.most_at_once(N1);
    assert!((1..=4).contains(&most), "{most} at once");
    let seen = cluster.take_requests();
    let sequences = || seen.iter().filter_map(|seen| Some(seen.request_id?.sequence));
    let open = seen.iter().filter_map(|seen| {
        let older = seen.lowest_unanswered..seen.request_id?.sequence;
        Some(sequences().filter(|sequence| older.contains(sequence)).count())
    });
    let open = open.max().expect("the puts were seen");
    assert!(open < 4, "queued writes do not hold back the client watermark");
}

#[tokio::test(start_paused = true)]
async fn full_pipeline_rejects_calls_if_configured() {
    let cluster = start(1, 1);
    let builder = cluster.client_builder().max_in_flight_per_node(1).when_full(WhenFull::Refuse);
    let kv = builder.connect().await.expect("a client");
    let go = Hold::new();
    cluster.script(N1, [Act::Hold(go.clone())]);
    let first = tokio::spawn(kv.put("a", "1").into_future());
    until(&cluster, |seen| seen.requests_seen() == 1).await;
    let full = kv.put("b", "1").await.expect_err("no free slot");
    assert_eq!((full.kind(), full.outcome()), (ErrorKind::Overloaded, Outcome::NotApplied));
    assert!(full.is_retryable());
    go.release();
    first.await.expect("no panic").expect("a put");
    kv.put("b", "1").await.expect("a slot is free again");
}

/// Starts ten puts against a leader that serves one at a time, in 700 ms each.
async fn ten_puts_at_a_busy_leader() -> (FakeCluster, Vec<JoinHandle<Result<Written, Error>>>) {
    let cluster = start(3, 1);
    let kv = cluster.client_builder().max_in_flight_per_node(1).connect().await.expect("a client");
    cluster.delay_node(N1, Duration::from_millis(700));
    let put = |n| tokio::spawn(kv.put(format!("k{n}"), "v").into_future());
    (cluster, (0..10).map(put).collect())
}

/// Other nodes would only forward the calls to the same leader and add to its load.
#[tokio::test(start_paused = true)]
async fn calls_queue_for_a_busy_leader() {
    let (cluster, calls) = ten_puts_at_a_busy_leader().await;
    let mut late = 0;
    for call in calls {
        if let Err(error) = call.await.expect("no panic") {
            assert_eq!((error.kind(), error.outcome()), (ErrorKind::TimedOut, Outcome::NotApplied));
            assert!(error.to_string().contains("the node is overloaded"), "{error}");
            late += 1;
        }
    }
    // One of the five seconds is reserved for the response.
    assert_eq!(late, 4, "six calls get a slot within four seconds");
    let seen = cluster.take_requests();
    assert!(seen.len() == 6 && seen.iter().all(|seen| seen.node == N1), "{seen:?}");
}

#[tokio::test(start_paused = true)]
async fn queued_calls_move_to_the_new_leader() {
    let (cluster, calls) = ten_puts_at_a_busy_leader().await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    cluster.move_leader(cluster.shards()[0], N2);
    for call in calls {
        call.await.expect("no panic").expect("a put");
    }
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
}

/// Each call to a shard without a quorum holds its slot until it times out.
#[tokio::test(start_paused = true)]
async fn unresponsive_shard_does_not_starve_others() {
    let cluster = start(3, 4);
    let kv = cluster.client_builder().max_in_flight_per_node(64).connect().await.expect("a client");
    let mut by_shard = BTreeMap::new();
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        by_shard.insert(kv.get(key).read().await.expect("a get").served.shard, key);
    }
    let (silent, key) = by_shard.pop_first().expect("at least one shard");
    let (_, other) = by_shard.pop_first().expect("eight keys span at least two shards");
    cluster.silence(silent);
    let put = |_| tokio::spawn(kv.put(key, "v").timeout(Duration::from_secs(30)).into_future());
    let calls: Vec<_> = (0..1_000).map(put).collect();
    // Wait for one attempt timeout, from the node's report that the puts are arriving.
    tokio::time::sleep(Duration::from_millis(1_350)).await;
    for _ in 0..100 {
        let started = Instant::now();
        kv.put(other, "v").await.expect("the other shard is healthy");
        kv.get(key).consistency(Consistency::Any).await.expect("any replica serves it");
        assert!(started.elapsed() < Duration::from_millis(50), "{:?}", started.elapsed());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.unsilence(silent);
    let started = Instant::now();
    for call in calls {
        call.await.expect("no panic").expect("the put eventually succeeds");
    }
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_lazy_client_waits_for_its_cluster() {
    let cluster = start(1, 1);
    cluster.stop(N1);
    let kv = cluster.client_builder().connect_lazy().expect("nothing is sent yet");
    let put = tokio::spawn(kv.put("a", "1").into_future());
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!put.is_finished());
    cluster.restart(N1);
    put.await.expect("no panic").expect("a put");
    cluster.stop(N1);
    let started = Instant::now();
    let builder = cluster.client_builder().operation_timeout(Duration::from_secs(2));
    let error = builder.connect().await.map(drop).expect_err("no node is up");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
    assert!(error.to_string().contains("n1:7400"), "{error}");
    assert_eq!(started.elapsed().as_secs(), 2);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_last_handle_stops_the_tasks() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    let keyspace = kv.keyspace("default");
    drop(kv);
    keyspace.put("a", "1").await.expect("another handle keeps the client alive");
    assert!(cluster.connections() > 0);
    drop(keyspace);
    let gone = async {
        while cluster.connections() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(1), gone).await.expect("all connections are closed");
}

#[tokio::test(start_paused = true)]
async fn closed_client_fails_calls() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseRequest]);
    let in_flight = tokio::spawn(kv.put("a", "1").into_future());
    until(&cluster, |seen| seen.requests_seen() == 1).await;
    kv.clone().close().await;
    let ended = in_flight.await.expect("no panic").expect_err("closed in flight");
    assert_eq!((ended.kind(), ended.outcome()), (ErrorKind::Closed, Outcome::Unknown));
    let later = kv.put("b", "1").await.expect_err("closed");
    assert_eq!((later.kind(), later.outcome()), (ErrorKind::Closed, Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn maximum_timeouts_do_not_overflow() {
    let cluster = start(3, 1);
    let for_ever = Duration::MAX;
    let builder = cluster.client_builder().operation_timeout(for_ever).attempt_timeout(for_ever);
    let kv = builder.connect().await.expect("a client");
    kv.put("a", "1").await.expect("a put");
    kv.get("a").timeout(for_ever).await.expect("a get");
    let mut found = kv.scan(..).timeout(for_ever).stream();
    assert!(found.try_next().await.expect("a scan").is_some());
    let deleted = kv.delete_range(..).all().timeout(for_ever).await.expect("a delete-range");
    assert_eq!(deleted.deleted, 1);
}

#[tokio::test]
async fn invalid_settings_are_rejected() {
    let refused = |builder: coracle_client::Builder| {
        let error = builder.connect_lazy().map(drop).expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        error.to_string()
    };
    let seeded = || Client::builder().seeds(["n1:7400"]);
    assert!(refused(Client::builder()).contains("seed"));
    assert!(refused(Client::builder().seeds(["n1"])).contains("\"n1\""));
    assert!(refused(Client::builder().seeds(["n1:port"])).contains("host:port"));
    assert!(refused(seeded().max_in_flight_per_node(0)).contains("max_in_flight_per_node"));
    assert!(refused(seeded().max_in_flight_per_node(1_025)).contains("1024"));
    assert!(refused(seeded().attempt_timeout(Duration::ZERO)).contains("attempt_timeout"));
    assert!(refused(seeded().name("a\nb")).contains("name"));
}

#[test]
fn handles_and_calls_can_cross_threads() {
    fn check<T: Send>(_: impl FnOnce(Client) -> T) {}
    fn is_shared<T: Clone + Send + Sync + 'static>() {}
    is_shared::<Client>();
    is_shared::<coracle_client::Keyspace>();
    is_shared::<coracle_client::Admin>();
    is_shared::<coracle_client::Error>();
    check(|kv| kv.get("a").into_future());
    check(|kv| kv.get("a").read());
    check(|kv| kv.multi_get(["a"]).each());
    check(|kv| kv.scan(..).stream());
    check(|kv| async move { kv.admin().map().await });
    check(|kv| async move { kv.admin().init(Default::default()).await });
    check(|kv| async move { kv.admin().transfer_leader(ShardId(1), None).await });
}

#[tokio::test(start_paused = true)]
async fn historical_read_overrides_the_consistency_level() {
    let cluster = start(3, 4);
    let kv = cluster.client().await.with_consistency(coracle_client::Consistency::Any);
    for error in [
        kv.get("a").at(Version(7)).await.map(drop).expect_err("long gone"),
        kv.multi_get(["a"]).at(Version(8)).await.map(drop).expect_err("long gone"),
    ] {
        assert_eq!((error.kind(), error.attempts()), (ErrorKind::VersionGone, 1));
    }
    let seen = cluster.take_requests();
    let asked: Vec<_> =
        seen.iter().map(|seen| (seen.method, seen.at_version, seen.consistency)).collect();
    assert_eq!(asked, [("get", 7, None), ("batch_get", 8, None)]);
    // Only the leader serves historical reads, each at its requested version.
    let mut versions = Vec::new();
    for value in ["1", "2"] {
        versions.push(kv.put("a", value).await.expect("a put").version);
    }
    versions.push(kv.delete("a").await.expect("a delete").version);
    let nodes = || cluster.take_requests().into_iter().map(|seen| seen.node).collect::<Vec<_>>();
    nodes();
    for (version, value) in versions.iter().zip([Some("1"), Some("2"), None]) {
        let entry = kv.get("a").at(*version).await.expect("a get");
        assert_eq!(entry.map(|entry| entry.value), value.map(Into::into));
        let entries = kv.multi_get(["a"]).at(*version).await.expect("a multi-get");
        let entries = entries.into_iter().map(|entry| entry.map(|entry| entry.value));
        assert_eq!(entries.collect::<Vec<_>>(), [value.map(Into::into)]);
    }
    assert_eq!(nodes(), [N1; 6]);
    let error = kv.get("a").at(Version(0)).await.expect_err("there is no version 0");
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn a_scan_by_single_pages_stays_with_one_node() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    for number in 0..12 {
        kv.put(format!("k{number}"), vec![0; 20_000]).await.expect("a put");
    }
    cluster.take_requests();
    let mut token = None;
    while token.as_ref().is_none_or(|token: &bytes::Bytes| !token.is_empty()) {
        let scan = kv.scan(..).page_bytes(2).resume(token.unwrap_or_default());
        let page = scan.page_to_end().try_next().await.expect("a scan").expect("a page");
        token = Some(if page.is_last { Default::default() } else { page.resume_token });
    }
    let nodes: Vec<NodeId> = cluster.take_requests().iter().map(|request| request.node).collect();
    assert!(nodes.len() >= 12 && nodes.iter().all(|node| *node == nodes[0]), "{nodes:?}");
}
