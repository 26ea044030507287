//! Tests two rings whose arcs overlap on both nodes. Catches a key that reaches a replica of the
//! other ring, and work in one ring that waits for the other.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::feed_keys::{SubscriptionKey, subscription_key};
use coracle_proto::peer::ChangesRequest;
use coracle_proto::queue::new_record;
use coracle_proto::queue_keys::QueueKey;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::queue_request::Kind;
use coracle_raft::command::{Action, Entity, RequestId, Step};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use coracle_server_request::feed::queues::TaskCounts;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::feed::watch::Watch;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::feed_changes::{read, request};
use crate::service_commit::{add, batch, commit};
use crate::service_harness::{Node, Nodes, US, get, key_on, put, ring_map};
use crate::service_scan::{keys, pages};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The keyspace of the ring `us`, and its id.
const USERS: &str = "users-us";
const USERS_ID: u32 = 4;

/// Returns a key of [`USERS`] whose position lies in this shard of `default`.
fn user_at(shard: u64) -> String {
    let map = ShardMap::from_proto(&ring_map(1)).unwrap();
    let users = map.keyspace(USERS).unwrap();
    let position = |key: &String| map.position_of(users, key.as_bytes());
    let is_there = |key: &String| map.default_ring().locate(position(key)).id.0 == shard;
    (0..).map(|number| format!("user-{number}")).find(is_there).unwrap()
}

fn put_user(key: &str) -> v1::PutRequest {
    v1::PutRequest { keyspace: USERS.to_owned(), ..put(key, "1") }
}

fn get_user(key: &str) -> v1::GetRequest {
    v1::GetRequest { keyspace: USERS.to_owned(), ..get(key) }
}

fn count_user(key: &str) -> v1::CommitItem {
    v1::CommitItem { keyspace: USERS.to_owned(), ..add(key, 1) }
}

/// Returns the applied index of each of these shards, once they are idle.
async fn applied(nodes: &Nodes, shards: &[u64]) -> Vec<Option<u64>> {
    sleep(Duration::from_secs(1)).await;
    let group = |id| nodes.one.host.group(id).or_else(|| nodes.two.host.group(id)).unwrap();
    shards.iter().map(|id| group(ShardId(*id)).status().applied.map(|at| at.index)).collect()
}

async fn watch(node: &Node, keyspace: &str) -> Watch {
    let request = v1::WatchRequest { keyspace: keyspace.to_owned(), ..Default::default() };
    node.feed.watches.open(request, RequestContext::client(None)).await.unwrap()
}

/// Returns the number of changes that arrive until a version is resolved.
async fn changes_upto(watch: &mut Watch, version: u64) -> usize {
    let (mut changes, mut resolved) = (0, 0);
    let deadline = Instant::now() + TIMEOUT;
    while resolved < version {
        let response = tokio::time::timeout_at(deadline, watch.next()).await.unwrap().unwrap();
        (changes, resolved) = (changes + response.changes.len(), response.resolved_version);
    }
    changes
}

async fn store(node: &Node, keyspace: &str, key: Vec<u8>, value: Vec<u8>) {
    let (keyspace, key, value) = (keyspace.to_owned(), key.into(), value.into());
    node.put(v1::PutRequest { keyspace, key, value, ..Default::default() }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn every_call_stays_in_the_ring_of_its_keyspace() {
    let nodes = Nodes::start_with_rings().await;
    let (users, before) = ([1, 2, 3, 4].map(user_at), applied(&nodes, &[1, 2, 3, 4]).await);
    for node in [&nodes.one, &nodes.two] {
        let mut watch = watch(node, USERS).await;
        for (key, shard) in users.iter().zip([7, 7, 8, 8]) {
            assert_eq!(node.put(put_user(key)).await.unwrap().served.unwrap().shard, shard);
            let found = node.get(get_user(key)).await.unwrap();
            assert_eq!((found.entry.is_some(), found.served.unwrap().shard), (true, shard));
        }
        let counted = commit(node, batch(users.iter().map(|key| count_user(key)).collect())).await;
        let counted = counted.unwrap();
        assert!(counted.results.iter().all(|result| result.counter == 2), "{counted:?}");
        assert_eq!(changes_upto(&mut watch, counted.version).await, 8);

        let scan = v1::ScanRequest { keyspace: USERS.to_owned(), ..Default::default() };
        assert_eq!(keys(&pages(node, scan.clone()).await.unwrap()).len(), 4);
        let mut range =
            v1::DeleteRangeRequest { keyspace: USERS.to_owned(), all: true, ..Default::default() };
        // The first call only returns a token, and the second deletes.
        for _ in 0..2 {
            let (router, ctx) = (node.router.clone(), RequestContext::client(None));
            let mut delete = DeleteRange::begin(router, range.clone(), ctx).await.unwrap();
            while let Some(progress) = delete.next_round().await.unwrap() {
                range.resume_token = progress.resume_token;
            }
        }
        assert_eq!(keys(&pages(node, scan).await.unwrap()).len(), 0);
    }
    assert_eq!(applied(&nodes, &[1, 2, 3, 4]).await, before);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_route_into_another_ring_is_stale() {
    let nodes = Nodes::start_with_rings().await;
    let (key, before) = (user_at(1), applied(&nodes, &[1]).await);
    let route = Some(v1::Route { shard: 1, shard_epoch: 0 });
    let scan = v1::ScanRequest { keyspace: USERS.into(), only_shard: route, ..Default::default() };
    let items = vec![count_user(&key)];
    for operation in [
        Operation::Put(v1::PutRequest { route, ..put_user(&key) }),
        Operation::Get(v1::GetRequest { route, ..get_user(&key) }),
        Operation::Commit(v1::CommitRequest { route, ..batch(items) }),
        Operation::Scan(scan),
    ] {
        for ctx in [RequestContext::client(None), RequestContext::forwarded(1_000)] {
            let refused = nodes.one.execute_in(operation.clone(), &ctx).await.unwrap_err();
            assert_eq!(refused.reason, Reason::StaleRoute, "{operation:?}");
        }
    }
    let changes = read(&nodes.two, ChangesRequest { keyspace: USERS_ID, ..request(1, 1) }).await;
    assert_eq!(changes.unwrap_err().reason, Reason::StaleRoute);
    assert_eq!(applied(&nodes, &[1]).await, before);

    let read = Operation::Get(v1::GetRequest { route, ..get_user(&key) });
    for results in nodes.one.enter_run(vec![read; 2]).await {
        assert!(
            results.iter().all(|(_, it)| it.as_ref().unwrap_err().reason == Reason::StaleRoute)
        );
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_of_another_ring_is_no_newer_owner() {
    let nodes = Nodes::start_with_rings().await;
    *nodes.net.reject_next.lock() = Some(Reason::StaleRoute);
    let written = nodes.two.put(put_user(&user_at(3))).await.unwrap();
    assert_eq!(written.served.unwrap().shard, 8);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_over_two_rings_changes_nothing() {
    let nodes = Nodes::start_with_rings().await;
    let (all, user) = ([1, 2, 3, 4, 7, 8], user_at(1));
    let before = applied(&nodes, &all).await;
    let range = v1::RangeCheck { prefix: "a/".into(), ..Default::default() };
    let kind = Some(v1::commit_item::Kind::RangeCheck(range));
    let check = v1::CommitItem { keyspace: "rows".to_owned(), kind };
    for (other, name) in [(add(&key_on(1), 1), "default"), (check, "rows")] {
        let request = Operation::Commit(batch(vec![count_user(&user), other]));
        for ctx in [RequestContext::client(None), RequestContext::forwarded(1_000)] {
            let fault = nodes.one.execute_in(request.clone(), &ctx).await.unwrap_err();
            assert_eq!((fault.reason, fault.outcome), (Reason::CrossRing, Outcome::NotApplied));
            assert_eq!(fault.number(metadata::ITEM), Some(1));
            let both = format!("keyspace users-us in ring us and keyspace {name} in ring default");
            assert!(fault.message.contains(&both), "{fault}");
        }
    }
    assert_eq!(applied(&nodes, &all).await, before);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_step_without_a_known_keyspace_goes_to_the_ring_of_its_batch() {
    let nodes = Nodes::start_with_rings().await;
    let created_ms = nodes.two.router.now_ms();
    let id = RequestId { client: 7, sequence: 1, created_ms, lowest_unanswered: 1 };
    let step = Step::at(Entity { keyspace: 99, position: u64::MAX }, id, Action::Forget).encode();
    // Node 2 has the position in `default`, and must forward it in `us`.
    for (ring, forwards) in [(0, 0), (US, 1)] {
        let request = v1::StepRequest { step: step.clone(), ring, ..Default::default() };
        let ctx = RequestContext::internal(TIMEOUT);
        nodes.two.execute_in(Operation::Step(request), &ctx).await.unwrap();
        assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), forwards);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_ring_that_is_cut_off_stalls_no_watch_or_snapshot_of_another() {
    let nodes = Nodes::start_with_rings().await;
    let (mut stalled, mut local) = (watch(&nodes.one, "").await, watch(&nodes.one, USERS).await);
    let snapshot = async |rings: &[&str]| {
        let rings: Vec<String> = rings.iter().map(|ring| (*ring).to_owned()).collect();
        nodes.one.feed.snapshots.fix(&rings, Instant::now() + TIMEOUT).await
    };
    let both = snapshot(&["us", "default"]).await.unwrap();
    assert!(nodes.two.put(put(&key_on(4), "v")).await.unwrap().version > both);
    assert!(nodes.one.put(put_user("a")).await.unwrap().version > both);
    assert_eq!(snapshot(&["mars"]).await.unwrap_err().text(metadata::FIELD), Some("rings"));

    nodes.net.cut.store(true, Ordering::SeqCst);
    sleep(TIMEOUT).await;
    let version = nodes.one.put(put_user("b")).await.unwrap().version;
    assert_eq!(changes_upto(&mut local, version).await, 2);
    assert!(snapshot(&["us"]).await.unwrap() >= version);
    assert!(snapshot(&[]).await.is_err());
    let resolves = async { while stalled.next().await.unwrap().resolved_version < version {} };
    assert!(timeout(TIMEOUT, resolves).await.is_err(), "the cut must stall `default`");
    assert_eq!(nodes.one.feed.watches.count(), 2);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_polls_of_two_rings_do_not_replace_each_other() {
    let nodes = Nodes::start_with_rings().await;
    let _watches = (watch(&nodes.two, "").await, watch(&nodes.two, USERS).await);
    sleep(Duration::from_secs(2)).await;
    let before = nodes.net.forwards.load(Ordering::SeqCst);
    sleep(Duration::from_secs(10)).await;
    let polls = nodes.net.forwards.load(Ordering::SeqCst) - before;
    assert!(polls <= 100, "{polls} polls");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_ring_has_its_own_queues() {
    let nodes = Nodes::start_with_rings().await;
    let (key, task) = (QueueKey::Due(1, 5).encode("jobs"), new_record("body".into(), 1));
    store(&nodes.two, "queues-us", key.into(), task.into()).await;
    let queues = TaskCounts::new(nodes.one.feed.peers.clone());
    queues.round().await;
    let stats: Vec<_> = queues.stats().into_iter().map(|it| (it.ring, it.name, it.tasks)).collect();
    assert_eq!(stats, [("us".to_owned(), "jobs".to_owned(), 1)]);

    let call = async |kind: Kind| -> Result<v1::QueueResponse, Fault> {
        let request = v1::QueueRequest { route: None, kind: Some(kind) };
        match nodes.two.execute(Operation::Queue(request)).await? {
            Answer::Queue(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    };
    let take = |keyspace: &str| {
        let (queue, keyspace) = ("jobs".to_owned(), keyspace.to_owned());
        Kind::Take(v1::TakeRequest { queue, keyspace, ..Default::default() })
    };
    assert_eq!(call(take("")).await.unwrap_err().reason, Reason::UnknownKeyspace);
    let refused = call(take(USERS)).await.unwrap_err();
    assert_eq!(refused.message, "keyspace users-us holds no queues: name the keyspace queues-us");

    // Workers may empty a full disk, also with plain writes.
    nodes.one.gate.0.store(true, Ordering::SeqCst);
    let marker = v1::PutRequest { ttl_ms: 1_000, ..put("jobs/sweep", "") };
    let mark = |keyspace: &str| v1::PutRequest { keyspace: keyspace.to_owned(), ..marker.clone() };
    nodes.two.put(mark("queues-us")).await.unwrap();
    assert_eq!(nodes.two.put(mark(USERS)).await.unwrap_err().reason, Reason::DiskFull);
    let task = call(take("queues-us")).await.unwrap().tasks.remove(0);
    assert_eq!(task.body, "body");
    let (queue, keyspace) = ("jobs".to_owned(), "queues-us".to_owned());
    let finish = v1::FinishRequest { queue, keyspace, receipt: task.receipt, request_id: None };
    assert!(call(Kind::Finish(finish)).await.unwrap().applied);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn subscriptions_hold_history_only_in_their_ring() {
    let nodes = Nodes::start_with_rings().await;
    let version = nodes.one.put(put_user("a")).await.unwrap().version;
    for (name, keyspace, keyspace_id) in [("mailer", USERS, USERS_ID), ("stray", "default", 1)] {
        let (keyspace, keep_ms) = (keyspace.to_owned(), 3_600_000);
        let settings =
            v1::SubscriptionRecord { keyspace, keyspace_id, keep_ms, ..Default::default() };
        let cursors = vec![v1::ArcVersion { start: 0, end: 0, version }];
        let partition = v1::PartitionRecord { cursors, ..Default::default() };
        for (key, value) in [
            (SubscriptionKey::Settings, settings.encode_to_vec()),
            (SubscriptionKey::Partition(0), partition.encode_to_vec()),
        ] {
            store(&nodes.one, "subscriptions-us", subscription_key(name, key), value).await;
        }
    }
    let held = |shard: u64| {
        let holds = nodes.one.host.group(ShardId(shard)).unwrap().holds();
        holds.iter().map(|hold| (hold.keyspace, hold.version)).collect::<Vec<_>>()
    };
    let retention = Retention::new(nodes.one.feed.peers.clone(), Arc::new(|_| None));
    retention.round().await.unwrap();
    assert_eq!([1, 7, 8].map(held), [vec![], vec![(USERS_ID, version)], vec![(USERS_ID, version)]]);
    assert!(
        retention.has_subscription("us", "mailer") && !retention.has_subscription("", "mailer")
    );
    let stray = "subscription stray of ring us keeps no changes: its keyspace \"default\" belongs \
                 to another ring";
    assert_eq!(retention.unheld(), [stray]);

    // A shard of `default` does not hold the keyspace, and that is no gap.
    nodes.clock.advance(Duration::from_mins(5));
    nodes.one.put(put(&key_on(1), "1")).await.unwrap();
    retention.round().await.unwrap();
    let lags = retention.subscriptions();
    assert!(lags[0].lag >= Duration::from_mins(4) && !lags[0].has_gap, "{lags:?}");

    // The rounds of `default` now fail, and so hold all its keyspaces, but no others.
    nodes.net.cut.store(true, Ordering::SeqCst);
    for _ in 0..2 {
        retention.round().await.unwrap_err();
    }
    assert_eq!(held(1).into_iter().map(|(keyspace, _)| keyspace).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(held(7), [(USERS_ID, version)]);
    nodes.stop().await;
}
