//! Tests the retries and errors after `UNAUTHENTICATED`, `RATE_LIMITED`, `QUOTA_EXCEEDED` and
//! `NOT_ALLOWED`.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::testing::{Act, FakeCluster, Refusal};
use coracle_client::{Consistency, ErrorKind, Outcome};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::harness::{N1, refuse, until};

const MS: Duration = Duration::from_millis(1);

/// Starts a cluster whose nodes forward requests, as real ones do.
fn start(nodes: u32) -> FakeCluster {
    FakeCluster::shape().nodes(nodes).shards(1).led_by(N1).page_entries(2).start()
}

fn distinct_nodes(cluster: &FakeCluster) -> usize {
    cluster.take_requests().iter().map(|request| request.node).collect::<BTreeSet<_>>().len()
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_refuse_are_bypassed_under_one_request_id() {
    let cluster = start(3);
    let kv = cluster.client().await;
    cluster.refuse(2, Refusal::new("UNAUTHENTICATED"));
    assert_eq!(kv.increment("n", 1).await.unwrap().value, 1);
    let requests = cluster.take_requests();
    assert_eq!(requests.iter().map(|request| request.node).collect::<BTreeSet<_>>().len(), 3);
    assert!(requests.iter().all(|request| request.request_id == requests[0].request_id));
}

#[tokio::test(start_paused = true)]
async fn call_fails_after_three_nodes_or_all_have_refused() {
    for (nodes, attempts) in [(1, 1), (5, 3)] {
        let cluster = start(nodes);
        let kv = cluster.client().await;
        cluster.refuse(u64::MAX, Refusal::new("UNAUTHENTICATED"));
        let put = kv.put("k", "v").await.unwrap_err();
        assert_eq!(distinct_nodes(&cluster), attempts as usize);
        let get = kv.with_consistency(Consistency::Any).get("k").await.unwrap_err();
        assert_eq!(distinct_nodes(&cluster), attempts as usize);
        let scan = kv.scan(..).stream().try_next().await.unwrap_err();
        assert_eq!(distinct_nodes(&cluster), attempts as usize);
        for error in [put, get, scan] {
            let actual = (error.kind(), error.outcome(), error.attempts());
            assert_eq!(actual, (ErrorKind::Unauthenticated, Outcome::NotApplied, attempts));
            assert!(!error.is_retryable());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unresolved_write_stays_unknown_after_a_refusal() {
    for reason in ["UNAUTHENTICATED", "NOT_ALLOWED", "QUOTA_EXCEEDED"] {
        let cluster = start(3);
        let kv = cluster.client().await;
        cluster.script(N1, [Act::LoseAnswer]);
        cluster.refuse(u64::MAX, Refusal::new(reason));
        let error = kv.put("k", "v").await.unwrap_err();
        assert_eq!((error.reason(), error.outcome()), (Some(reason), Outcome::Unknown));
    }
}

#[tokio::test(start_paused = true)]
async fn delete_range_continues_elsewhere_after_a_refusal_in_midstream() {
    let cluster = start(3);
    let kv = cluster.client().await;
    try_join_all((0..6).map(|key| kv.put(key.to_string(), "v").into_future())).await.unwrap();
    let mut progress = kv.delete_range(..).all().step_keys(1).stream();
    progress.try_next().await.unwrap().expect("the report that fixes the version");
    for node in cluster.nodes() {
        cluster.script(node, [Act::RefuseAfterPages(1, Refusal::new("UNAUTHENTICATED"))]);
    }
    while progress.try_next().await.unwrap().is_some() {}
    assert!(cluster.counts().refused > 0);
    for key in 0..6 {
        assert_eq!(kv.get(key.to_string()).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn quota_and_missing_grant_fail_at_once() {
    let cluster = start(3);
    let kv = cluster.client().await;
    let cases =
        [("QUOTA_EXCEEDED", ErrorKind::QuotaExceeded), ("NOT_ALLOWED", ErrorKind::NotAllowed)];
    for (reason, kind) in cases {
        cluster.script(N1, [refuse(reason)]);
        let error = kv.put("k", "v").await.unwrap_err();
        assert_eq!(
            (error.kind(), error.outcome(), error.attempts()),
            (kind, Outcome::NotApplied, 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limited_calls_wait_and_need_no_retry_budget() {
    let cluster = start(3);
    let kv = cluster.client().await;
    // More retries than the budget's 500 tokens.
    cluster.refuse(800, Refusal::rate_limited(200 * MS));
    let started = Instant::now();
    try_join_all((0..200).map(|_| kv.get("k").into_future())).await.unwrap();
    assert!(started.elapsed() >= 4 * 200 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn rate_limit_beyond_the_deadline_fails_the_call() {
    let cluster = start(3);
    let kv = cluster.client_builder().operation_timeout(1_000 * MS).connect().await.unwrap();
    cluster.refuse(u64::MAX, Refusal::rate_limited(400 * MS));
    let error = kv.put("k", "v").await.unwrap_err();
    let actual = (error.kind(), error.outcome(), error.attempts(), error.retry_after());
    assert_eq!(actual, (ErrorKind::RateLimited, Outcome::NotApplied, 3, Some(400 * MS)));
    assert!(error.is_retryable());
}

#[tokio::test(start_paused = true)]
async fn rate_limited_read_is_neither_hedged_nor_moved() {
    let cluster = start(3);
    let kv = cluster.client().await.with_consistency(Consistency::Any);
    cluster.delay(2 * MS);
    // Earn the latency samples and the credit for a hedge.
    for _ in 0..300 {
        kv.get("k").await.unwrap();
    }
    cluster.delay(Duration::ZERO);
    cluster.refuse(1, Refusal::rate_limited(100 * MS));
    let read = tokio::spawn(kv.get("k").into_future());
    until(&cluster, |cluster| cluster.counts().refused == 1).await;
    let hedges = kv.stats().hedges;
    cluster.delay(200 * MS);
    read.await.unwrap().unwrap();
    assert_eq!((kv.stats().hedges, kv.stats().moved_on), (hedges, 0));
    kv.get("k").await.unwrap();
    assert_eq!(kv.stats().hedges, hedges + 1, "another slow read is hedged");
}
