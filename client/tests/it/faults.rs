//! Tests retries and reported write outcomes under node failures, leader changes and evicted
//! results.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::{Act, FakeCluster, Refusal, address};
use coracle_client::{Consistency, ErrorKind, NodeId, Outcome};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::harness::{N1, N2, N3, elect, number, refuse, start, until};

const MS: Duration = Duration::from_millis(1);

fn nodes(cluster: &FakeCluster) -> Vec<u64> {
    cluster.take_requests().iter().map(|seen| seen.node.0).collect()
}

async fn stored(cluster: &FakeCluster) -> i64 {
    let entry = cluster.client().await.get("n").await.expect("a get");
    number(&entry.expect("the counter exists").value)
}

fn points_to(leader: NodeId) -> Act {
    Act::Refuse(Refusal::not_leader(Some(leader)))
}

#[tokio::test(start_paused = true)]
async fn a_redirect_is_followed_at_once_and_remembered() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    elect(&cluster, Some(N2));
    let started = Instant::now();
    kv.put("a", "1").await.expect("a put");
    assert_eq!(nodes(&cluster), [1, 2]);
    assert!(started.elapsed() < 10 * MS, "without a wait: {:?}", started.elapsed());
    kv.put("b", "1").await.expect("a put");
    assert_eq!(nodes(&cluster), [2]);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_point_at_each_other_are_not_hammered() {
    let cluster = start(2, 1);
    let kv = cluster.client().await;
    for _ in 0..4 {
        cluster.script(N1, [points_to(N2)]);
        cluster.script(N2, [points_to(N1)]);
    }
    let started = Instant::now();
    kv.put("a", "1").await.expect("the put eventually succeeds");
    let seen = nodes(&cluster);
    assert_eq!(seen[..6], [1, 2, 1, 2, 1, 2], "five redirects without backoff");
    assert!(seen.len() >= 9);
    assert!(started.elapsed() > 3 * MS, "then a wait");
}

#[tokio::test(start_paused = true)]
async fn without_a_known_leader_the_replicas_are_asked_in_turn() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    elect(&cluster, None);
    let put = tokio::spawn(kv.put("a", "1").into_future());
    until(&cluster, |seen| seen.requests_seen() >= 4).await;
    elect(&cluster, Some(N3));
    put.await.expect("no panic").expect("a put");
    let seen = nodes(&cluster);
    for node in 1..=3 {
        assert!(seen.contains(&node), "{seen:?}");
    }
    assert!(seen.windows(2).all(|pair| pair[0] != pair[1]), "never the same twice: {seen:?}");
}

#[tokio::test(start_paused = true)]
async fn lost_response_is_retried_under_the_same_id() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseAnswer]);
    let started = Instant::now();
    let counter = kv.increment("n", 1).await.expect("the first result");
    assert_eq!(counter.value, 1);
    let ids: Vec<_> =
        cluster.take_requests().iter().map(|seen| seen.request_id.expect("a write")).collect();
    assert_eq!((stored(&cluster).await, cluster.counts().duplicates), (1, 1), "applied once");
    assert!(ids.len() >= 2);
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    assert!(started.elapsed() >= Duration::from_secs(1), "one attempt's timeout");
    assert!(started.elapsed() < 1_500 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_broken_stream_ends_its_calls_at_once() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::ApplyAndCut]);
    let started = Instant::now();
    assert_eq!(kv.increment("n", 1).await.expect("the first result").value, 1);
    assert_eq!(stored(&cluster).await, 1, "applied once");
    assert!(started.elapsed() < 500 * MS, "fails before the timeout: {:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_answers_are_all_lost_is_unknown() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    for node in 1..=3 {
        cluster.script(NodeId(node), vec![Act::LoseRequest; 50]);
    }
    let started = Instant::now();
    let error = kv.put("a", "1").await.expect_err("no answer");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::TimedOut, Outcome::Unknown));
    assert!(!error.is_retryable());
    assert!(error.attempts() >= 5, "{error}");
    let id = error.request_id().expect("a write has an id");
    let seen = cluster.take_requests();
    assert!(seen.iter().all(|seen| seen.request_id.expect("a write").sequence == id.sequence));
    assert_eq!(started.elapsed().as_secs(), 5);
    let read = kv.get("a").timeout(1_500 * MS).await.expect_err("no answer either");
    assert_eq!((read.kind(), read.outcome()), (ErrorKind::TimedOut, Outcome::NotApplied));
    assert!(read.is_retryable() && read.request_id().is_none());
}

#[tokio::test(start_paused = true)]
async fn an_unknown_attempt_is_not_forgotten_when_later_ones_are_refused() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseRequest, refuse("DISK_FULL")]);
    let error = kv.put("a", "1").await.expect_err("the disk is full");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::DiskFull, Outcome::Unknown));
    cluster.script(N1, [refuse("DISK_FULL")]);
    let error = kv.put("a", "1").await.expect_err("the disk is full");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::DiskFull, Outcome::NotApplied));
    assert_eq!(error.reason(), Some("DISK_FULL"));
}

#[tokio::test(start_paused = true)]
async fn a_stored_rejection_resolves_an_unknown_attempt() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let stored = Refusal::new("TOO_LARGE").fact("index", 7);
    cluster.script(N1, [Act::LoseRequest, Act::Refuse(stored)]);
    let error = kv.put("a", "1").await.expect_err("the log entry rejected it");
    assert_eq!((error.reason(), error.outcome()), (Some("TOO_LARGE"), Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn attempts_grow_until_a_slow_node_can_answer() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, vec![Act::Delay(1_500 * MS); 10]);
    assert_eq!(kv.increment("n", 1).await.expect("a longer attempt").value, 1);
}

#[tokio::test(start_paused = true)]
async fn a_longer_attempt_ends_when_its_node_freezes() {
    let cluster = start(1, 1);
    let kv = cluster.client_builder().attempt_timeout(200 * MS).connect().await.expect("a client");
    // The late response makes the third attempt 400 ms long.
    cluster.script(N1, [Act::Delay(300 * MS), Act::LoseRequest, Act::LoseRequest]);
    let put = tokio::spawn(kv.put("a", "1").into_future());
    until(&cluster, |seen| seen.requests_seen() == 3).await;
    let (frozen_at, sent) = (Instant::now(), kv.stats().requests);
    cluster.freeze(N1);
    until(&cluster, |_| kv.stats().requests > sent).await;
    assert!(frozen_at.elapsed() < 250 * MS, "{:?}", frozen_at.elapsed());
    put.abort();
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_a_write_is_not_applied() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    for node in 1..=3 {
        cluster.script(NodeId(node), vec![refuse("NO_QUORUM"); 200]);
    }
    let started = Instant::now();
    let error = kv.put("a", "1").await.expect_err("no quorum");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
    assert_eq!(error.reason(), Some("NO_QUORUM"));
    assert!(error.is_retryable());
    assert!(started.elapsed() <= Duration::from_secs(5));
    assert!(started.elapsed() > Duration::from_secs(4), "retries until the deadline");
    assert!((8..60).contains(&error.attempts()), "retries back off: {}", error.attempts());
}

#[tokio::test(start_paused = true)]
async fn unsent_write_is_not_applied() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    [N1, N2, N3].into_iter().for_each(|node| cluster.stop(node));
    let error = kv.put("a", "1").timeout(2_000 * MS).await.expect_err("no node is up");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn passed_retry_window_gives_a_resolved_write_a_new_id() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let written = kv.put("a", "1").await.expect("a put");
    cluster.advance(Duration::from_secs(60));
    cluster.take_requests();
    let now_ms = (written.version.0 >> 16) + 60_000;
    let passed = Refusal::new("RETRY_WINDOW_PASSED").fact("server_time_ms", now_ms);
    cluster.script(N1, [Act::Refuse(passed)]);
    kv.increment("n", 1).await.expect("under a new id");
    let seen = cluster.take_requests();
    let ids: Vec<_> = seen.iter().map(|seen| seen.request_id.expect("a write")).collect();
    assert_eq!(ids.len(), 2);
    assert_ne!(ids[1].client, ids[0].client, "a copy of this process may use the old one");
    assert_eq!(ids[1].birth, now_ms);
    assert_eq!(seen[1].lowest_unanswered, ids[1].sequence, "the old id is closed");
}

#[tokio::test(start_paused = true)]
async fn a_passed_window_leaves_an_open_write_unknown() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseAnswer, refuse("RETRY_WINDOW_PASSED")]);
    let error = kv.increment("n", 1).await.expect_err("the result was evicted");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::RetryWindowPassed, Outcome::Unknown));
    assert_eq!(stored(&cluster).await, 1, "never twice");
}

#[tokio::test(start_paused = true)]
async fn a_stale_route_is_refreshed() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    cluster.hold_map();
    cluster.shards().into_iter().for_each(|shard| cluster.raise_epoch(shard));
    kv.put("a", "1").await.expect("a put");
    let seen = cluster.take_requests();
    let epochs: Vec<_> = seen.iter().map(|seen| seen.shard_epoch).collect();
    assert_eq!(epochs, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn overload_is_waited_out_as_the_server_asks() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.refuse(2, Refusal::overloaded(300 * MS));
    let started = Instant::now();
    kv.put("a", "1").await.expect("a put");
    assert!(started.elapsed() >= 600 * MS, "{:?}", started.elapsed());
    assert_eq!(nodes(&cluster), [1, 1, 1], "retries stay on the leader");
    cluster.refuse(1, Refusal::overloaded(Duration::from_secs(60)));
    let started = Instant::now();
    let error = kv.put("a", "1").await.expect_err("the delay exceeds the deadline");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Overloaded, Outcome::NotApplied));
    assert_eq!(error.retry_after(), Some(Duration::from_secs(60)));
    assert!(started.elapsed() < 10 * MS);
}

#[tokio::test(start_paused = true)]
async fn retry_budget_prevents_a_retry_storm() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, vec![refuse("OVERLOADED"); 10_000]);
    let started = Instant::now();
    let calls: Vec<_> =
        (0..400).map(|n| tokio::spawn(kv.put(format!("k{n}"), "v").into_future())).collect();
    for call in calls {
        let error = call.await.expect("no panic").expect_err("overloaded");
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Overloaded, Outcome::NotApplied));
    }
    let (asked, seconds) = (nodes(&cluster).len(), started.elapsed().as_secs() as usize);
    let allowed = 400 + 500 + 10 * (seconds + 1);
    assert!((600..=allowed).contains(&asked), "{asked} requests in {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn an_empty_budget_does_not_end_an_open_write() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseAnswer]);
    let open = tokio::spawn(kv.increment("n", 1).timeout(Duration::from_secs(60)).into_future());
    until(&cluster, |seen| seen.requests_seen() == 1).await;
    cluster.script(N1, vec![refuse("OVERLOADED"); 1_300]);
    let others: Vec<_> =
        (0..700).map(|n| tokio::spawn(kv.put(format!("k{n}"), "v").into_future())).collect();
    let mut refused = 0;
    for other in others {
        refused += usize::from(other.await.expect("no panic").is_err());
    }
    assert!(refused > 0, "the budget is empty");
    let counter = open.await.expect("no panic").expect("the stored result");
    assert_eq!(counter.value, 1);
}

#[tokio::test(start_paused = true)]
async fn scans_pay_from_the_budget_and_outlast_it() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    kv.put("a", "1").await.expect("a put");
    cluster.take_requests();
    cluster.refuse(u64::MAX, Refusal::new("OVERLOADED"));
    let scan = || kv.scan(..).timeout(10_000 * MS).stream().try_collect::<Vec<_>>();
    let scans: Vec<_> = (0..400).map(|_| tokio::spawn(scan())).collect();
    sleep(1_000 * MS).await;
    // With the usual backoff alone, each would have asked about eight times.
    let asked = cluster.requests_seen();
    assert!((900..2_000).contains(&asked), "{asked} requests");
    cluster.refuse(0, Refusal::new("OVERLOADED"));
    for result in join_all(scans).await {
        assert_eq!(result.expect("no panic").expect("a scan").len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_budget_does_not_delay_administration_in_a_failover() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.refuse(u64::MAX, Refusal::new("OVERLOADED"));
    join_all((0..800).map(|_| kv.get("a").into_future())).await;
    let reader = kv.clone();
    tokio::spawn(async move {
        while reader.get("a").await.is_err() {
            sleep(20 * MS).await;
        }
    });
    // The order of the nodes is random.
    for _ in 0..5 {
        for node in [N1, N2, N3] {
            kv.admin().node_status(&address(node)).await.expect("a status");
        }
        [N2, N3].into_iter().for_each(|node| cluster.freeze(node));
        let started = Instant::now();
        kv.admin().keyspaces().await.expect("node 1 answers");
        assert!(started.elapsed() < 2_010 * MS, "{:?}", started.elapsed());
        [N2, N3].into_iter().for_each(|node| cluster.thaw(node));
    }
}

#[tokio::test(start_paused = true)]
async fn a_killed_leader_costs_no_more_than_the_election() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    kv.put("warm", "1").await.expect("a put");
    cluster.script(N1, [Act::ApplyAndCut]);
    let in_flight = tokio::spawn(kv.increment("n", 1).into_future());
    until(&cluster, |seen| seen.requests_seen() == 2).await;
    cluster.stop(N1);
    elect(&cluster, None);
    let started = Instant::now();
    let election = 700 * MS;
    sleep(election).await;
    elect(&cluster, Some(N3));
    cluster.publish_map();
    let counter = in_flight.await.expect("no panic").expect("survives the failover");
    assert_eq!((counter.value, counter.written.served.term), (1, 1), "the first result");
    assert_eq!(counter.written.served.node, N3, "served by the new leader");
    let gap = started.elapsed() - election;
    assert!(gap < 20 * MS, "a new leader wakes waiting calls: {gap:?}");
    let started = Instant::now();
    kv.put("b", "1").await.expect("a put");
    assert!(started.elapsed() < 5 * MS, "later calls go direct: {:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn calls_fail_over_from_an_unresponsive_leader() {
    let cluster = start(3, 1);
    let kv = cluster.client_builder().seed(7).connect().await.expect("a client");
    kv.put("warm", "1").await.expect("a put");
    cluster.freeze(N1);
    let started = Instant::now();
    let in_flight = tokio::spawn(kv.put("a", "1").into_future());
    sleep(1_400 * MS).await;
    elect(&cluster, Some(N2));
    cluster.publish_map();
    in_flight.await.expect("no panic").expect("a put");
    assert!(started.elapsed() < 1_600 * MS, "{:?}", started.elapsed());
    let started = Instant::now();
    kv.put("b", "1").await.expect("a put");
    assert!(started.elapsed() < 5 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn leader_change_interrupts_an_attempt() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseRequest]);
    let started = Instant::now();
    let in_flight = tokio::spawn(kv.put("a", "1").into_future());
    until(&cluster, |seen| seen.requests_seen() == 1).await;
    sleep(200 * MS).await;
    elect(&cluster, Some(N2));
    cluster.publish_map();
    let written = in_flight.await.expect("no panic").expect("a put");
    assert_eq!(written.served.node, NodeId(2));
    assert!(started.elapsed() < 250 * MS, "long before the timeout: {:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_comes_back_is_used_again() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    for round in 0..3 {
        cluster.stop(N1);
        let put = tokio::spawn(kv.put("a", format!("{round}")).into_future());
        sleep(500 * MS).await;
        cluster.restart(N1);
        put.await.expect("no panic").expect("a put");
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_write_releases_the_watermark() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, [Act::LoseRequest]);
    let dropped = tokio::time::timeout(10 * MS, kv.put("a", "1").into_future()).await;
    assert!(dropped.is_err());
    kv.put("b", "1").await.expect("a put");
    let seen = cluster.take_requests();
    assert_eq!(seen[1].lowest_unanswered, seen[1].request_id.expect("a write").sequence);
}

#[tokio::test(start_paused = true)]
async fn unknown_keyspace_from_a_stale_node_is_retried() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    let admin = kv.admin();
    let made = admin.create_keyspace(NewKeyspace::new("orders")).await.expect("created");
    let orders = kv.keyspace("orders");
    let not_yet = || [refuse("UNKNOWN_KEYSPACE"), refuse("UNKNOWN_KEYSPACE")];
    cluster.script(N1, not_yet());
    orders.put("a", "1").await.expect("a put");
    for node in [N1, N2, N3] {
        cluster.script(node, not_yet());
    }
    let read = orders.get("a").consistency(Consistency::Session).await.expect("a get");
    assert!(read.is_some());
    let found: Vec<_> = orders.scan(..).stream().try_collect().await.expect("a scan");
    assert_eq!(found.len(), 1);

    let (started, other) = (Instant::now(), cluster.client().await);
    other.admin().delete_keyspace(&made, false).await.expect("deleted");
    let gone = orders.get("a").await.expect_err("the keyspace is gone");
    assert_eq!(gone.kind(), ErrorKind::NotFound, "{gone}");
    assert!(started.elapsed() < 100 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn error_with_an_index_advances_the_session() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    let read = kv.get("n").read().await.expect("a get");
    let before = kv.session_mark();
    let no_number = Refusal::new("INVALID_ARGUMENT").fact("shard", read.served.shard.0);
    cluster.script(N1, [Act::Refuse(no_number.fact("index", read.served.index + 7))]);
    kv.increment("n", 1).await.expect_err("refused");
    assert_ne!(kv.session_mark(), before);
}
