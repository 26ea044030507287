//! Tests increments that keep a TTL, and the small operations: full disks and request ids.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_request::call::context::RequestContext;

use crate::service_harness::{Nodes, get, key_on, put};

pub(crate) fn increment(key: &str, ttl_ms: u64) -> Operation {
    write(
        key,
        Kind::IncrementKeepTtl(v1::IncrementKeepTtlOperation { by: 1, ttl_ms, expires_at_ms: 0 }),
    )
}

pub(crate) fn write(key: &str, kind: Kind) -> Operation {
    let kind = Some(kind);
    let operations = vec![v1::Operation { key: key.to_owned().into(), condition: None, kind }];
    Operation::Write(v1::WriteRequest { operations, ..Default::default() })
}

#[tokio::test(start_paused = true)]
async fn counter_keeps_its_expiry_and_needs_disk_space() {
    let nodes = Nodes::start().await;
    let (node, key) = (&nodes.one, key_on(1));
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
        nodes.one.enter(operation, ctx).await.map(drop)
    };
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    let take = v1::queue_request::Kind::Take(v1::TakeRequest {
        keyspace: "rows".to_owned(),
        queue: "jobs".to_owned(),
        ..Default::default()
    });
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
