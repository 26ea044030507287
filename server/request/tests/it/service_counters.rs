//! Tests increments that keep a TTL, and the small operations: the active version that they need,
//! full disks, and request ids.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::reason::{Outcome, Reason};
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::{formats, v1};
use coracle_server_request::context::RequestContext;

use crate::service_harness::{Nodes, get, key_on, put, shard_map};

fn increment(key: &str, ttl_ms: u64) -> Operation {
    write(key, Kind::IncrementKeepTtl(v1::IncrementKeepTtlOperation { by: 1, ttl_ms }))
}

fn write(key: &str, kind: Kind) -> Operation {
    let kind = Some(kind);
    let operations = vec![v1::Operation { key: key.to_owned().into(), condition: None, kind }];
    Operation::Write(v1::WriteRequest { operations, ..Default::default() })
}

fn map_at(epoch: u64, active_version: u32) -> v1::ShardMap {
    v1::ShardMap { active_version, ..shard_map(epoch) }
}

#[tokio::test(start_paused = true)]
async fn node_that_proposes_needs_the_active_version() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    nodes.one.map.update_from_proto(&map_at(2, formats::COUNTER_TTL)).expect("a valid map");
    nodes.two.map.update_from_proto(&map_at(2, formats::FIRST)).expect("a valid map");
    // Node 1 accepts the write and forwards it to node 2.
    for node in [&nodes.one, &nodes.two] {
        let fault = node.execute(increment(&key, 60_000)).await.unwrap_err();
        assert_eq!((fault.reason, fault.outcome), (Reason::Unsupported, Outcome::NotApplied));
        assert!(fault.message.contains("coracle upgrade finalize"), "{fault}");
    }
    assert_eq!(nodes.two.value(&key).await, None);

    // A node refreshes its map before it refuses.
    *nodes.two.source.newer.lock() = Some(map_at(3, formats::COUNTER_TTL));
    nodes.one.execute(increment(&key, 60_000)).await.unwrap();
    assert_eq!(nodes.two.value(&key).await.as_deref(), Some("1"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn small_operations_need_the_active_version() {
    let nodes = Nodes::start().await;
    let if_present = Some(v1::Condition { kind: Some(v1::condition::Kind::IfPresent(true)) });
    let cases = [
        (Kind::PutKeepTtl(v1::PutOperation { value: "1".into(), ttl_ms: 0 }), None),
        (Kind::Touch(Default::default()), None),
        (Kind::IncrementWithin(Default::default()), None),
        (Kind::Get(Default::default()), None),
        (Kind::Check(Default::default()), if_present),
    ];
    for (epoch, active) in [(2, formats::CHANGE_LOG), (3, formats::FULLER_RECORDS)] {
        nodes.one.map.update_from_proto(&map_at(epoch, active)).expect("a valid map");
        for (kind, condition) in cases.clone() {
            let operation = v1::Operation { key: key_on(1).into(), condition, kind: Some(kind) };
            let write = v1::WriteRequest { operations: vec![operation], ..Default::default() };
            let refusal = nodes.one.execute(Operation::Write(write)).await.err();
            let expected = (active < formats::FULLER_RECORDS).then_some(Reason::Unsupported);
            assert_eq!(refusal.map(|fault| fault.reason), expected);
        }
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn counter_keeps_its_expiry_and_needs_disk_space() {
    let nodes = Nodes::start().await;
    let (node, key) = (&nodes.one, key_on(1));
    node.map.update_from_proto(&map_at(2, formats::COUNTER_TTL)).expect("a valid map");
    let count = async || {
        node.execute(increment(&key, 60_000)).await.unwrap();
        node.get(get(&key)).await.unwrap().entry.unwrap()
    };
    let first = count().await;
    assert_eq!(first.expires_at_ms, (first.version >> 16) + 60_000);
    nodes.clock.advance(Duration::from_secs(10));
    let second = count().await;
    assert_eq!((&second.value[..], second.expires_at_ms), (&b"2"[..], first.expires_at_ms));
    let by = v1::IncrementOperation { by: 1 };
    for (kind, expiry) in
        [(Kind::Increment(by), first.expires_at_ms), (Kind::IncrementClearTtl(by), 0)]
    {
        node.execute(write(&key, kind)).await.unwrap();
        assert_eq!(node.get(get(&key)).await.unwrap().entry.unwrap().expires_at_ms, expiry);
    }

    node.gate.0.store(true, Ordering::SeqCst);
    assert_eq!(node.execute(increment(&key, 0)).await.unwrap_err().reason, Reason::DiskFull);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_a_retry_would_falsify_needs_a_request_id() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let serve = async |operation| {
        let ctx = RequestContext::client(None);
        nodes.one.router.admit_and_execute(0, Some(operation), &ctx).await.map(drop)
    };
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    let take = v1::queue_request::Kind::Take(v1::TakeRequest::default());
    for operation in [
        increment(&key, 0),
        write(&key, Kind::Get(Default::default())),
        Operation::Put(v1::PutRequest { condition, ..put(&key, "1") }),
        Operation::Queue(v1::QueueRequest { route: None, kind: Some(take) }),
    ] {
        let fault = serve(operation).await.unwrap_err();
        assert!(fault.reason == Reason::InvalidArgument && fault.message.contains("request_id"));
    }
    assert_eq!(nodes.one.value(&key).await, None);
    serve(write(&key, Kind::Put(Default::default()))).await.unwrap();
    nodes.stop().await;
}
