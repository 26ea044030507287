//! Tests request routing: local, forwarded, lost and refused requests.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::feed_keys::QUEUES;
use coracle_proto::reason::{Outcome, Reason, metadata};
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::token::{Seen, SessionToken};
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{features, v1};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::command::Settings;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::scan::Scan;
use futures_util::FutureExt;
use prost::Message;
use tokio::time::Instant;

use crate::service_harness::{Nodes, get, key_on, put, shard_map, shard_of, until};

fn increment(key: &str, id: Option<v1::RequestId>) -> Operation {
    let by = v1::IncrementOperation { by: 1 };
    let kind = Some(v1::operation::Kind::Increment(by));
    let operation = v1::Operation { key: key.to_owned().into(), condition: None, kind };
    let operations = vec![operation];
    Operation::Write(v1::WriteRequest { operations, request_id: id, ..Default::default() })
}

/// Makes an unreachable node a voter of shard 3.
fn add_a_voter_on_node_9(nodes: &Nodes) {
    let mut map = shard_map(2);
    map.nodes.push(v1::Node { id: 9, ..map.nodes[0].clone() });
    let voter = v1::Replica { id: 903, node: 9, ..map.shards[3].replicas[0] };
    map.shards[3].replicas.push(voter);
    nodes.one.map.update_from_proto(&map).expect("a valid map");
}

#[tokio::test(start_paused = true)]
async fn any_node_serves_any_key() {
    let nodes = Nodes::start().await;
    for shard in 1..=4 {
        let key = key_on(shard);
        let holder = if shard <= 2 { 1 } else { 2 };
        let written = nodes.one.put(put(&key, "v")).await.unwrap();
        let served = written.served.unwrap();
        assert!(written.applied && served.leader);
        assert_eq!((served.shard, served.node), (shard, holder));
        for node in [&nodes.one, &nodes.two] {
            let found = node.get(get(&key)).await.unwrap();
            let entry = found.entry.unwrap();
            assert_eq!((&entry.value[..], entry.version), (&b"v"[..], written.version));
            let at = found.served.unwrap();
            assert_eq!((at.shard, at.node), (shard, holder));
            assert!((at.term, at.index) >= (served.term, served.index), "{at:?} {served:?}");
        }
        assert_eq!(nodes.two.value("absent").await, None);
    }
    assert!(nodes.one.metrics.forwarded_requests.get() >= 4);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_response_is_retried_and_applied_once() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    for expected in 1..=3 {
        nodes.net.lose.store(2, Ordering::SeqCst);
        let Answer::Write(written) = nodes.one.execute(increment(&key, None)).await.unwrap() else {
            panic!("a write's answer")
        };
        assert_eq!(written.results[0].counter, expected);
    }
    assert_eq!(nodes.two.value(&key).await.as_deref(), Some("3"));
    nodes.stop().await;
}

/// The silent node was partitioned, and the new leader knows the write's outcome.
#[tokio::test(start_paused = true)]
async fn silent_node_is_abandoned_for_a_new_leader() {
    let nodes = Nodes::start().await;
    let (key, shard) = (key_on(3), ShardId(3));
    add_a_voter_on_node_9(&nodes);
    nodes.one.map.observe_leader(shard, 50, NodeId(2));
    nodes.net.ignore.store(1, Ordering::SeqCst);
    let elected = async {
        until(|| nodes.net.forwards.load(Ordering::SeqCst) == 1).await;
        assert!(nodes.one.map.observe_leader(shard, 51, NodeId(9)));
    };
    let (written, ()) = tokio::join!(nodes.one.execute(increment(&key, None)), elected);
    // Node 9 does not exist, so node 2 is tried again.
    let Answer::Write(written) = written.unwrap() else { panic!("a write's answer") };
    assert_eq!(written.results[0].counter, 1);
    nodes.stop().await;
}

/// A node that started after the election knows only the previous leader, which may be slow to open
/// its replicas, or hang.
#[tokio::test(start_paused = true)]
async fn node_without_a_leader_hint_is_not_retried() {
    let nodes = Nodes::start().await;
    let (key, shard) = (key_on(3), ShardId(3));
    add_a_voter_on_node_9(&nodes);
    assert!(nodes.one.map.observe_leader(shard, 50, NodeId(9)));
    nodes.net.starting.store(9, Ordering::SeqCst);
    let written = nodes.one.put(put(&key, "v")).await.expect("the other voter leads");
    assert_eq!(written.served.map(|served| served.node), Some(2));
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), 2);
    // A slow voter is not abandoned in favour of the node that it replaced as the target.
    nodes.net.get_delay_ms.store(300, Ordering::SeqCst);
    assert_eq!(nodes.one.value(&key).await.as_deref(), Some("v"));
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), 4);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn forwarded_read_avoids_a_stale_replica() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    nodes.two.put(put(&key, "v")).await.unwrap();
    add_a_voter_on_node_9(&nodes);
    assert!(nodes.one.map.observe_leader(ShardId(3), 50, NodeId(9)));
    *nodes.net.reject_next.lock() = Some(Reason::TooStale);
    assert_eq!(nodes.one.value(&key).await.as_deref(), Some("v"));
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), 2, "node 9 gets only one attempt");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn clients_retry_gets_the_first_result_at_any_node() {
    let nodes = Nodes::start().await;
    let key = key_on(2);
    let birth = nodes.one.router.now_ms();
    let id = v1::RequestId { client: 5, sequence: 9, birth, lowest_unanswered: 9 };
    let first = nodes.one.execute(increment(&key, Some(id))).await.unwrap();
    let Answer::Write(first) = first else { panic!("a write's answer") };
    let Answer::Write(again) = nodes.two.execute(increment(&key, Some(id))).await.unwrap() else {
        panic!("a write's answer")
    };
    assert_eq!((again.version, &again.results), (first.version, &first.results));
    assert_eq!(nodes.one.value(&key).await.as_deref(), Some("1"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_link_makes_writes_unknown_and_reads_unavailable() {
    let nodes = Nodes::start().await;
    let key = key_on(4);
    nodes.net.cut.store(true, Ordering::SeqCst);
    let call = RequestContext::client(Some(Duration::from_millis(400)));
    let write = nodes.one.execute_in(increment(&key, None), &call).await.unwrap_err();
    assert_eq!(write.outcome, Outcome::Unknown, "{write}");
    let call = RequestContext::client(Some(Duration::from_millis(400)));
    let read = nodes.one.execute_in(Operation::Get(get(&key)), &call).await.unwrap_err();
    assert_eq!(read.code_name(), "Unavailable", "{read}");
    nodes.stop().await;
}

trait CodeName {
    fn code_name(&self) -> String;
}

impl CodeName for coracle_proto::reason::Fault {
    fn code_name(&self) -> String {
        format!("{:?}", self.reason.code())
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_forwarded_once_and_only_if_allowed() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    let call = RequestContext { may_forward: false, ..RequestContext::client(None) };
    let fault = nodes.one.execute_in(Operation::Get(get(&key)), &call).await.unwrap_err();
    assert_eq!((fault.reason, fault.number(metadata::SHARD)), (Reason::NotLeader, Some(3)));
    let request = v1::PipelineRequest {
        id: 1,
        timeout_ms: 1_000,
        needs: 0,
        keyspace_id: 0,
        trace_context: Default::default(),
        operation: Some(Operation::Get(get(&key))),
    };
    let body = request.encode_to_vec().into();
    let from = nodes.two.router.node();
    let answer = nodes.one.door.serve_forwarded(from, body).await.unwrap();
    let answer = v1::PipelineResponse::decode(answer).unwrap();
    let Some(Answer::Error(error)) = answer.result else { panic!("{answer:?}") };
    assert_eq!((answer.id, error.reason.as_str()), (1, "NOT_LEADER"));
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), 0);

    // The error carries a leader hint once the map has one.
    nodes.one.map.observe_leader(coracle_proto::shard_map::ShardId(3), 1, nodes.two.router.node());
    let fault = nodes.one.execute_in(Operation::Get(get(&key)), &call).await.unwrap_err();
    assert_eq!(fault.text(metadata::LEADER_ADDR), Some("node-2:7400"));
    assert_eq!(fault.number(metadata::LEADER_NODE), Some(2));
    nodes.stop().await;
}

/// A forwarding node drops fields that it does not know.
#[tokio::test(start_paused = true)]
async fn every_hop_checks_required_features() {
    let nodes = Nodes::start().await;
    let newer = RequestContext::client(None).with_features(1 << 40);
    let key = key_on(3);
    // Act as a node that supports the feature.
    let write = nodes.one.execute_in(Operation::Put(put(&key, "v")), &newer);
    let fault = write.await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::Unsupported, Outcome::NotApplied));
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), 1, "the other node refused");
    assert_eq!(nodes.two.value(&key).await, None);
    let entering = nodes.one.enter(Operation::Get(get(&key)), newer).await;
    assert_eq!(entering.err().map(|fault| fault.reason), Some(Reason::Unsupported));
    let mut metadata = tonic::metadata::MetadataMap::new();
    for (needs, reason) in [("1024", Reason::Unsupported), ("all", Reason::InvalidArgument)] {
        metadata.insert(features::HEADER, needs.parse().unwrap());
        assert_eq!(RequestContext::from_metadata(&metadata).unwrap_err().reason, reason);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stale_routes_are_refused_and_valid_ones_served() {
    let nodes = Nodes::start().await;
    let key = key_on(1);
    let routed = |shard, shard_epoch| {
        let route = Some(v1::Route { shard, shard_epoch });
        nodes.one.get(v1::GetRequest { route, ..get(&key) })
    };
    routed(1, 0).await.unwrap();
    routed(1, 1).await.unwrap();
    // A membership change that the local map lacks leaves the arc unchanged.
    routed(1, 2).await.unwrap();
    for (shard, epoch) in [(2, 1), (3, 1), (9, 1)] {
        let fault = routed(shard, epoch).await.unwrap_err();
        assert_eq!(fault.reason, Reason::StaleRoute, "{shard} {epoch}: {fault}");
        assert_eq!(fault.number(metadata::MAP_EPOCH), Some(1));
    }
    assert!(
        nodes.one.source.asked.load(Ordering::SeqCst) > 0,
        "the router refreshes the map first"
    );

    let route = Some(v1::Route { shard: 1, shard_epoch: 7 });
    let written = nodes.one.put(v1::PutRequest { route, ..put(&key, "v") }).await.unwrap_err();
    assert_eq!((written.reason, written.outcome), (Reason::StaleRoute, Outcome::NotApplied));
    assert_eq!(nodes.one.value(&key).await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn membership_change_refuses_no_read() {
    let nodes = Nodes::start().await;
    let route = |key: &str| Some(v1::Route { shard: shard_of("", key), shard_epoch: 1 });
    let keys = [key_on(1), key_on(3)];
    for key in &keys {
        nodes.one.put(put(key, "v")).await.unwrap();
    }
    // Each group adds a learner, which no map shows yet.
    assert_eq!((nodes.one.add_learner(1).await, nodes.two.add_learner(3).await), (2, 2));
    for (key, consistency) in keys.iter().flat_map(|key| {
        use v1::Consistency::{Any, Linearizable, Session};
        [Any, Linearizable, Session].map(|consistency| (key, consistency))
    }) {
        let read = v1::ReadOptions { consistency: consistency.into(), ..Default::default() };
        let asked = v1::GetRequest { route: route(key), read: Some(read), ..get(key) };
        let answer = nodes.one.get(asked).await;
        let answer = answer.unwrap_or_else(|fault| panic!("{key} {consistency:?}: {fault}"));
        assert_eq!(&answer.entry.unwrap().value[..], b"v");
    }
    // A write with the old epoch is refused, so that its caller refreshes the route.
    let written = v1::PutRequest { route: route(&keys[0]), ..put(&keys[0], "w") };
    let fault = nodes.one.put(written).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::StaleRoute, Outcome::NotApplied));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_get_a_reason() {
    let nodes = Nodes::start().await;
    let refused = async |operation| {
        let fault = nodes.one.execute(operation).await.unwrap_err();
        assert_eq!(fault.outcome, Outcome::NotApplied, "{fault}");
        fault
    };
    let in_keyspace =
        |keyspace: &str| v1::PutRequest { keyspace: keyspace.into(), ..put("k", "v") };
    let empty = refused(Operation::Get(get(""))).await;
    assert_eq!(empty.text(metadata::FIELD), Some("key"));
    let large = put("k", &"v".repeat((1 << 20) + 1));
    assert_eq!(refused(Operation::Put(large)).await.reason, Reason::TooLarge);
    let system = refused(Operation::Put(in_keyspace("system"))).await;
    assert_eq!(system.reason, Reason::NotAllowed);
    let unknown = refused(Operation::Put(in_keyspace("later"))).await;
    assert_eq!(unknown.reason, Reason::UnknownKeyspace);

    let increments = ["a/1", "a/2", "b/1"].map(|key| {
        let Operation::Write(write) = increment(key, None) else { unreachable!() };
        write.operations.into_iter().next().unwrap()
    });
    let write = v1::WriteRequest {
        keyspace: "rows".into(),
        operations: increments.to_vec(),
        ..Default::default()
    };
    let crossing = refused(Operation::Write(write.clone())).await;
    assert_eq!(crossing.reason, Reason::CrossEntity);
    assert!(crossing.message.contains("a/1") && crossing.message.contains("b/1"), "{crossing}");
    let one_entity = v1::WriteRequest { operations: increments[..2].to_vec(), ..write };
    nodes.one.execute(Operation::Write(one_entity)).await.unwrap();

    let condition = Some(v1::Condition { kind: None });
    let newer = v1::PutRequest { condition, ..put("k", "v") };
    assert_eq!(refused(Operation::Put(newer)).await.reason, Reason::InvalidArgument);
    assert_eq!(nodes.one.value("k").await, None, "an unknown condition is not ignored");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_keyspace_refreshes_the_map() {
    let nodes = Nodes::start().await;
    let mut newer = shard_map(2);
    let rows = newer.keyspaces[2].clone();
    newer.keyspaces.push(v1::Keyspace { id: 3, name: "later".into(), ..rows });
    *nodes.one.source.newer.lock() = Some(newer.clone());
    *nodes.two.source.newer.lock() = Some(newer);
    for shard in 1..=4 {
        let request = v1::PutRequest { keyspace: "later".into(), ..put(&key_on(shard), "v") };
        assert!(nodes.one.put(request).await.unwrap().applied);
    }
    let keys = (1..=4).map(|shard| key_on(shard).into()).collect();
    let request = v1::BatchGetRequest { keyspace: "later".into(), keys, read: None };
    let Answer::BatchGet(found) = nodes.two.execute(Operation::BatchGet(request)).await.unwrap()
    else {
        panic!("a batch's answer")
    };
    assert!(found.items.iter().all(|item| item.entry.is_some()));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn batch_is_answered_in_the_callers_order() {
    let nodes = Nodes::start().await;
    for shard in 1..=4 {
        let key = key_on(shard);
        nodes.one.put(put(&key, &key)).await.unwrap();
    }
    let order = [3, 1, 4, 2, 1].map(key_on);
    let mut keys: Vec<_> = order.iter().map(|key| key.clone().into()).collect();
    keys.insert(2, "absent".into());
    let request = v1::BatchGetRequest { keys, ..Default::default() };
    let answer = nodes.two.execute(Operation::BatchGet(request)).await.unwrap();
    let Answer::BatchGet(found) = answer else { panic!("a batch's answer") };
    let value = |item: &v1::BatchGetItem| {
        item.entry.as_ref().map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    };
    let values: Vec<_> = found.items.iter().map(value).collect();
    let mut expected: Vec<_> = order.into_iter().map(Some).collect();
    expected.insert(2, None);
    assert_eq!(values, expected);
    assert!(found.items.iter().all(|item| item.served.is_some()));

    let none = v1::BatchGetRequest::default();
    let answer = nodes.one.execute(Operation::BatchGet(none)).await.unwrap();
    assert!(matches!(answer, Answer::BatchGet(found) if found.items.is_empty()));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_condition_returns_the_current_state() {
    let nodes = Nodes::start().await;
    let first = nodes.one.put(put("k", "old")).await.unwrap();
    let if_absent = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    let condition = if_absent.clone();
    let second = nodes.two.put(v1::PutRequest { condition, ..put("k", "new") }).await.unwrap();
    let current = second.current.unwrap();
    assert!(!second.applied && second.version == 0);
    assert_eq!((&current.value[..], current.version), (&b"old"[..], first.version));
    let delete = v1::DeleteRequest { key: "k".into(), condition: if_absent, ..Default::default() };
    let Answer::Delete(third) = nodes.two.execute(Operation::Delete(delete)).await.unwrap() else {
        panic!("a delete's answer")
    };
    assert!(!third.applied && third.current.is_some());
    assert_eq!(nodes.one.value("k").await.as_deref(), Some("old"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn entry_expires_after_its_ttl() {
    let nodes = Nodes::start().await;
    let written = nodes.one.put(v1::PutRequest { ttl_ms: 60_000, ..put("k", "v") }).await.unwrap();
    let entry = nodes.one.get(get("k")).await.unwrap().entry.unwrap();
    assert_eq!(entry.expires_at_ms, (written.version >> 16) + 60_000);
    nodes.clock.advance(Duration::from_secs(61));
    assert_eq!(nodes.one.value("k").await, None);
    let read = v1::ReadOptions { at_version: written.version, ..Default::default() };
    let then = nodes.two.get(v1::GetRequest { read: Some(read), ..get("k") }).await;
    assert!(then.unwrap().entry.is_some(), "the key existed, and no write advanced the clock");
    nodes.one.put(put("k", "again")).await.unwrap();
    assert_eq!(nodes.two.value("k").await.as_deref(), Some("again"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn older_versions_are_read_until_the_history_ends() {
    let nodes = Nodes::start().await;
    let old = nodes.one.put(put("k", "old")).await.unwrap();
    nodes.one.put(put("k", "new")).await.unwrap();
    let read = |at_version| {
        let read = Some(v1::ReadOptions { at_version, ..Default::default() });
        nodes.two.get(v1::GetRequest { read, ..get("k") })
    };
    assert_eq!(&read(old.version).await.unwrap().entry.unwrap().value[..], b"old");
    assert!(read(old.version - 1).await.unwrap().entry.is_none());
    let ahead = old.version + (60_000 << 16);
    let refused = read(ahead).await.unwrap_err();
    assert_eq!(refused.reason, Reason::InvalidArgument, "{refused:?}");
    let scan = v1::ScanRequest {
        read: Some(v1::ReadOptions { at_version: ahead, ..Default::default() }),
        ..Default::default()
    };
    let call = RequestContext::client(None);
    let refused = Scan::begin(nodes.one.router.clone(), scan, call).await.err();
    assert_eq!(refused.map(|fault| fault.reason), Some(Reason::InvalidArgument));
    nodes.clock.advance(Duration::from_secs(120));
    nodes.one.put(put("k", "newest")).await.unwrap();
    let gone = read(old.version).await.unwrap_err();
    assert_eq!(gone.reason, Reason::VersionGone);
    assert!(gone.number(metadata::OLDEST_VERSION) > Some(old.version));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pinned_version_is_read_beyond_the_history_until_its_pin_runs_out() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    let old = nodes.one.put(put(&key, "old")).await.unwrap().version;
    let written_ms = old >> 16;
    let pin = |shard: u64, version: u64, until_ms: u64| {
        let route = Some(v1::Route { shard, shard_epoch: 1 });
        let keyspace = String::new();
        // Shard 3 is led by the other node.
        let request =
            v1::PinVersionRequest { route, keyspace, version, until_ms, ..Default::default() };
        let call = RequestContext::internal(Duration::from_secs(20));
        let node = &nodes.one;
        async move { node.execute_in(Operation::PinVersion(request), &call).await }
    };
    let read = |at_version| {
        let read = Some(v1::ReadOptions { at_version, ..Default::default() });
        nodes.one.get(v1::GetRequest { read, ..get(&key) })
    };
    let until_ms = written_ms + 200_000;
    match pin(3, old, until_ms).await.unwrap() {
        Answer::PinVersion(pinned) => assert_eq!(pinned.until_ms, until_ms),
        other => panic!("{other:?}"),
    }
    let route = Some(v1::Route { shard: 3, shard_epoch: 1 });
    let asked = v1::PinVersionRequest { route, version: old, until_ms, ..Default::default() };
    let refused = nodes.one.execute(Operation::PinVersion(asked)).await.unwrap_err();
    assert_eq!(refused.reason, Reason::NotAllowed, "clients cannot pin");
    let far = pin(3, old, written_ms + 700_000).await.unwrap_err();
    assert_eq!(far.reason, Reason::InvalidArgument);
    nodes.clock.advance(Duration::from_secs(120));
    nodes.one.put(put(&key, "new")).await.unwrap();
    assert_eq!(&read(old).await.unwrap().entry.unwrap().value[..], b"old");
    let gone = pin(3, old - 1, until_ms).await.unwrap_err();
    assert_eq!(
        (gone.reason, gone.number(metadata::OLDEST_VERSION)),
        (Reason::VersionGone, Some(old))
    );
    nodes.clock.advance(Duration::from_secs(120));
    nodes.one.put(put(&key, "newest")).await.unwrap();
    let gone = read(old).await.unwrap_err();
    let oldest = gone.number(metadata::OLDEST_VERSION).unwrap();
    assert_eq!(gone.reason, Reason::VersionGone);
    assert!(gone.message.contains(&oldest.to_string()), "{gone}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_disk_takes_deletes_and_no_puts() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    nodes.one.put(put(&key, "v")).await.unwrap();
    nodes.two.gate.0.store(true, Ordering::SeqCst);
    let fault = nodes.one.put(put(&key, "w")).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::DiskFull, Outcome::NotApplied));
    assert_eq!(nodes.one.value(&key).await.as_deref(), Some("v"));
    let delete = v1::DeleteRequest { key: key.clone().into(), ..Default::default() };
    nodes.one.execute(Operation::Delete(delete)).await.unwrap();
    assert_eq!(nodes.one.value(&key).await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_disk_lets_a_worker_take_a_task() {
    let nodes = Nodes::start().await;
    let mut map = shard_map(2);
    map.keyspaces[2].name = QUEUES.to_owned();
    let both = [&nodes.one, &nodes.two];
    for node in both {
        node.map.update_from_proto(&map).expect("a valid map");
    }
    let push = |key| v1::PutRequest { keyspace: QUEUES.to_owned(), ..put(key, "task") };
    let version = nodes.one.put(push("mail/due")).await.unwrap().version;
    both.iter().for_each(|node| node.gate.0.store(true, Ordering::SeqCst));
    assert_eq!(nodes.one.put(push("mail/new")).await.unwrap_err().reason, Reason::DiskFull);
    let take = |condition| {
        let (kind, key) = (Some(Kind::Delete(Default::default())), "mail/due".into());
        let taken =
            Some(Kind::Put(v1::PutOperation { value: "task".into(), ..Default::default() }));
        let operations = vec![
            v1::Operation { key, condition, kind },
            v1::Operation { key: "mail/taken".into(), condition: None, kind: taken },
        ];
        let keyspace = QUEUES.to_owned();
        Operation::Write(v1::WriteRequest { keyspace, operations, ..Default::default() })
    };
    assert_eq!(nodes.one.execute(take(None)).await.unwrap_err().reason, Reason::DiskFull);
    let condition = v1::Condition { kind: Some(v1::condition::Kind::IfVersion(version)) };
    let taken = nodes.one.execute(take(Some(condition))).await.unwrap();
    assert!(matches!(taken, Answer::Write(written) if written.applied));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn any_consistency_is_served_locally_and_reports_staleness() {
    let nodes = Nodes::start().await;
    let key = key_on(1);
    nodes.one.put(put(&key, "v")).await.unwrap();
    let read = v1::ReadOptions { consistency: v1::Consistency::Any.into(), ..Default::default() };
    let any = v1::GetRequest { read: Some(read), ..get(&key) };
    let found = nodes.one.get(any).await.unwrap();
    let served = found.served.unwrap();
    assert!(found.entry.is_some() && served.leader);
    assert!((500..10_000).contains(&served.staleness_ms), "{served:?}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_reads_respect_the_session_mark() {
    let nodes = Nodes::start().await;
    let key = key_on(1);
    let put = nodes.one.put(put(&key, "v")).await.unwrap().served.unwrap();
    let in_session = |index, version| {
        let mut token = SessionToken::default();
        token.observe(ShardId(put.shard), Seen { epoch: put.shard_epoch, index }, version);
        let (consistency, session) = (v1::Consistency::Session.into(), token.encode());
        let read = v1::ReadOptions { consistency, session, ..Default::default() };
        v1::GetRequest { read: Some(read), ..get(&key) }
    };
    let found = nodes.one.get(in_session(put.index, 7 << 60)).await.unwrap();
    let served = found.served.unwrap();
    assert!(found.entry.is_some() && served.index >= put.index);
    assert_eq!(served.judged_at, 7 << 60, "no earlier than the session has seen");
    // No replica waits for an index that the shard never had.
    for node in [&nodes.one, &nodes.two] {
        let began = Instant::now();
        let fault = node.get(in_session(put.index + 1_000, 0)).await.unwrap_err();
        assert_eq!(fault.reason, Reason::InvalidArgument, "{fault}");
        assert!(fault.message.contains("another cluster"), "{fault}");
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    }
    let damaged = v1::ReadOptions {
        consistency: v1::Consistency::Session.into(),
        session: "not a token".into(),
        ..Default::default()
    };
    let damaged = v1::GetRequest { read: Some(damaged), ..get(&key) };
    assert_eq!(nodes.one.get(damaged).await.unwrap_err().reason, Reason::InvalidArgument);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn state_dependent_error_reports_its_log_position() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    let put = nodes.one.put(put(&key, "no number")).await.unwrap().served.unwrap();
    let fault = nodes.one.execute(increment(&key, None)).await.unwrap_err();
    assert_eq!(fault.reason, Reason::InvalidArgument, "{fault}");
    assert_eq!(fault.number(metadata::SHARD), Some(put.shard));
    assert!(fault.number(metadata::INDEX) > Some(put.index), "{fault:?}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn overload_is_refused_and_draining_node_serves() {
    let nodes = Nodes::start().await;
    let ask = || nodes.one.enter(Operation::Get(get("k")), RequestContext::client(None));
    ask().await.unwrap();
    let permit = nodes.one.router.admission().admit(64 << 20).unwrap();
    assert_eq!(ask().await.unwrap_err().reason, Reason::Overloaded);
    drop(permit);
    ask().await.unwrap();
    nodes.one.draining.cancel();
    ask().await.unwrap();
    let late = nodes.one.put(put(&key_on(4), "v")).await.unwrap();
    assert_eq!(late.served.map(|served| served.node), Some(2), "a draining node forwards");
    let written = nodes.two.put(put(&key_on(1), "v")).await.unwrap();
    assert_eq!(written.served.map(|served| served.node), Some(1), "a draining node still leads");
    until(|| nodes.one.router.admission().in_flight() == (0, 0)).await;
    nodes.stop().await;
}

/// Makes shard 1 apply the deletion of a keyspace that stays in the nodes' maps.
async fn apply_deletion(nodes: &Nodes, name: &str) {
    let keyspace = nodes.one.map.current().unwrap().keyspace(name).unwrap().id.0;
    let deleted = Settings {
        keyspace,
        history_ms: 0,
        revision: REVISION_DELETED,
        change_log_off: false,
        indexes: None,
    };
    nodes.one.host.group(ShardId(1)).unwrap().update_settings(vec![deleted]).await.unwrap();
}

/// The group has applied the deletion under an earlier leader, and this node's map lacks it.
#[tokio::test(start_paused = true)]
async fn a_leader_with_an_old_map_does_not_serve_a_deleted_keyspace() {
    let nodes = Nodes::start().await;
    let key = key_on(1);
    nodes.one.put(put(&key, "old")).await.unwrap();
    apply_deletion(&nodes, "default").await;
    let refused = nodes.one.put(put(&key, "new")).await.unwrap_err();
    assert_eq!((refused.reason, refused.outcome), (Reason::StaleRoute, Outcome::NotApplied));
    assert_eq!(nodes.one.get(get(&key)).await.unwrap_err().reason, Reason::StaleRoute);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_an_old_map_does_not_scan_a_deleted_keyspace() {
    let nodes = Nodes::start().await;
    apply_deletion(&nodes, "rows").await;
    let request = v1::ScanRequest { keyspace: "rows".to_owned(), ..Default::default() };
    let scan = Scan::begin(nodes.one.router.clone(), request, RequestContext::client(None)).await;
    assert_eq!(scan.unwrap().next_page().await.unwrap_err().reason, Reason::StaleRoute);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_read_is_refused_if_its_replica_applies_the_deletion_meanwhile() {
    let nodes = Nodes::start().await;
    let mut read = Box::pin(nodes.one.get(get(&key_on(1))));
    assert!((&mut read).now_or_never().is_none(), "it waits for its read index");
    apply_deletion(&nodes, "default").await;
    assert_eq!(read.await.unwrap_err().reason, Reason::StaleRoute);
    nodes.stop().await;
}
