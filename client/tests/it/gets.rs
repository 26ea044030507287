//! Tests that a linearizable get, whose first attempt bypasses the retry loop, ends like any call,
//! and that several keys are read at one version.

use std::time::Duration;

use coracle_client::testing::{Act, FakeCluster};
use coracle_client::{Client, ErrorKind, Operation};
use tokio::time::{Instant, sleep};

use crate::harness::{N1, N2, elect, refuse, start};

const MS: Duration = Duration::from_millis(1);

/// Starts a cluster with the key `a`, whose client knows the leader.
async fn with_key() -> (FakeCluster, Client) {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    kv.put("a", "1").await.expect("a put");
    cluster.take_requests();
    (cluster, kv)
}

#[tokio::test(start_paused = true)]
async fn a_get_is_one_call_however_its_first_attempt_ends() {
    for (act, requests) in [
        (Act::Serve, 1),
        (Act::Delay(300 * MS), 1),
        (refuse("OVERLOADED"), 2),
        (refuse("STALE_ROUTE"), 2),
    ] {
        let (cluster, kv) = with_key().await;
        let before = kv.stats();
        cluster.script(N1, [act.clone()]);
        assert_eq!(kv.get("a").await.expect("a get").expect("an entry").value, "1");
        let after = kv.stats();
        let counts = (after.calls - before.calls, after.requests - before.requests);
        assert_eq!(counts, (1, requests), "{act:?}");
        assert_eq!(cluster.take_requests().len() as u64, requests, "{act:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_get_survives_a_lost_first_attempt() {
    for act in [Act::Cut, Act::LoseRequest, Act::LoseAnswer] {
        let (cluster, kv) = with_key().await;
        cluster.script(N1, [act.clone()]);
        assert!(kv.get("a").await.expect("a get").is_some(), "{act:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_get_times_out_from_its_start() {
    for (timeout, attempts) in [(Duration::ZERO, 0), (10 * MS, 1), (300 * MS, 1)] {
        let (cluster, kv) = with_key().await;
        cluster.script(N1, [Act::LoseRequest]);
        let started = Instant::now();
        let error = kv.get("a").timeout(timeout).await.expect_err("no response");
        assert_eq!((error.kind(), error.attempts()), (ErrorKind::TimedOut, attempts));
        assert!((timeout..timeout + 3 * MS).contains(&started.elapsed()), "{timeout:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_change_interrupts_a_get() {
    for after in [5 * MS, 200 * MS] {
        let (cluster, kv) = with_key().await;
        cluster.script(N1, [Act::LoseRequest]);
        let in_flight = tokio::spawn(kv.get("a").read());
        sleep(after).await;
        let changed = Instant::now();
        elect(&cluster, Some(N2));
        cluster.publish_map();
        assert_eq!(in_flight.await.expect("no panic").expect("a get").served.node, N2);
        assert!(changed.elapsed() < 60 * MS, "{:?}", changed.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_get_advances_the_session() {
    let (cluster, kv) = with_key().await;
    cluster.client().await.put("a", "2").await.expect("a put");
    let before = kv.session_mark();
    kv.get("a").await.expect("a get");
    assert_ne!(kv.session_mark(), before);
}

/// Every get allocates and copies its future, and glibc caches only blocks of up to 1 KiB.
#[tokio::test(start_paused = true)]
async fn the_future_of_a_get_is_small() {
    let (_cluster, kv) = with_key().await;
    let bytes = size_of_val(&*kv.get("a").into_future());
    assert!(bytes <= 1_024, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn a_multi_get_shows_no_half_of_a_batch_between_its_parts() {
    let cluster = start(3, 2);
    let (kv, writer) = (cluster.client().await, cluster.client().await);
    let mut others = (0..).map(|n| format!("b{n}"));
    let shard_of = |key: &str| kv.keyspace("default").shard_of(key);
    let other = others.find(|key| shard_of(key) != shard_of("a")).expect("a second shard");
    let keys = ["a".to_owned(), other];
    let write = |value| writer.batch(keys.clone().map(|key| Operation::put(key, value)));
    assert!(write("old").await.expect("a batch").applied.is_some());
    cluster.script(N1, [Act::Serve, Act::Delay(30 * MS)]);
    let meanwhile = async {
        sleep(10 * MS).await;
        write("new").await
    };
    let (found, written) = tokio::join!(kv.multi_get(keys.clone()).into_future(), meanwhile);
    assert!(written.expect("a batch").applied.is_some());
    let values: Vec<_> = found.expect("a read").into_iter().flatten().map(|it| it.value).collect();
    assert_eq!(values, ["new", "new"]);
}
