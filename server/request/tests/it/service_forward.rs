//! Tests which requests a node forwards, and what the caller sees when the other node rejects one.

use std::time::Duration;

use coracle_proto::reason::{Outcome, Reason};
use coracle_proto::shard_map::{KeyspaceId, NodeId, ShardId};
use coracle_proto::token::{DeleteToken, ScanToken};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use coracle_storage::ReplicaId;

use crate::service_harness::{Nodes, get, key_on, put, shard_map};
use crate::service_scan::pages;

#[tokio::test(start_paused = true)]
async fn forward_timeout_is_retried_until_the_callers_deadline() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    *nodes.net.reject_next.lock() = Some(Reason::DeadlineNotApplied);
    assert!(nodes.one.put(put(&key, "v")).await.unwrap().applied);

    // With a short timeout, the attempt's deadline is the caller's.
    *nodes.net.reject_next.lock() = Some(Reason::DeadlineNotApplied);
    let call = RequestContext::client(Some(Duration::from_secs(1)));
    let fault = nodes.one.execute_in(Operation::Get(get(&key)), &call).await.unwrap_err();
    assert_eq!(fault.reason, Reason::DeadlineNotApplied);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn delete_range_that_fails_on_one_shard_has_an_unknown_outcome() {
    let nodes = Nodes::start().await;
    let key = key_on(1);
    nodes.one.put(put(&key, "v")).await.unwrap();
    let begin = |request| {
        DeleteRange::begin(nodes.one.router.clone(), request, RequestContext::client(None))
    };
    let mut first =
        begin(v1::DeleteRangeRequest { all: true, ..Default::default() }).await.unwrap();
    let resume_token = first.next_round().await.unwrap().unwrap().resume_token;

    *nodes.net.reject_next.lock() = Some(Reason::UnknownKeyspace);
    let request = v1::DeleteRangeRequest { resume_token, all: true, ..Default::default() };
    let fault = begin(request).await.unwrap().next_round().await.unwrap_err();
    assert_eq!(nodes.one.value(&key).await, None, "the other shards applied their steps");
    assert_eq!((fault.reason, fault.outcome), (Reason::UnknownKeyspace, Outcome::Unknown));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_replica_is_still_empty_forwards_reads() {
    let nodes = Nodes::start().await;
    let key = key_on(3);
    nodes.two.put(put(&key, "v")).await.unwrap();
    let initial = nodes.two.host.group(ShardId(3)).unwrap().descriptor().unwrap();
    nodes.one.host.create(ReplicaId(903), initial).await.unwrap();
    nodes.one.map.observe_leader(ShardId(3), 1, NodeId(2));
    for consistency in [v1::Consistency::Any, v1::Consistency::Session] {
        let read = Some(v1::ReadOptions { consistency: consistency.into(), ..Default::default() });
        let answer = nodes.one.get(v1::GetRequest { read, ..get(&key) }).await.unwrap();
        assert_eq!(answer.entry.map(|entry| entry.value), Some("v".into()));
    }
    nodes.stop().await;
}

/// Returns the map after `rows` was deleted and created again with id 3.
fn map_with_new_rows() -> v1::ShardMap {
    let mut map = shard_map(2);
    map.keyspaces.iter_mut().find(|keyspace| keyspace.name == "rows").unwrap().id = 3;
    map
}

#[tokio::test(start_paused = true)]
async fn a_token_of_a_keyspace_that_is_newer_than_the_map_is_a_stale_route() {
    let nodes = Nodes::start().await;
    let mut scan = v1::ScanRequest { keyspace: "rows".to_owned(), ..Default::default() };
    scan.resume_token = ScanToken::begin(&scan, KeyspaceId(3), 0).encode();
    assert_eq!(pages(&nodes.one, scan.clone()).await.unwrap_err().reason, Reason::StaleRoute);

    let mut delete =
        v1::DeleteRangeRequest { keyspace: "rows".to_owned(), all: true, ..Default::default() };
    let token = DeleteToken { version: 1, ..DeleteToken::begin(&delete, KeyspaceId(3)) };
    delete.resume_token = token.encode();
    let begun = DeleteRange::begin(nodes.one.router.clone(), delete, RequestContext::client(None));
    assert_eq!(begun.await.err().map(|fault| fault.reason), Some(Reason::StaleRoute));

    for node in [&nodes.one, &nodes.two] {
        *node.source.newer.lock() = Some(map_with_new_rows());
    }
    pages(&nodes.one, scan).await.expect("both nodes refresh their maps");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_scan_on_a_node_with_an_old_keyspace_id_is_a_stale_route() {
    let nodes = Nodes::start().await;
    nodes.two.map.update_from_proto(&map_with_new_rows()).unwrap();
    let scan = v1::ScanRequest { keyspace: "rows".to_owned(), ..Default::default() };
    assert_eq!(pages(&nodes.one, scan).await.unwrap_err().reason, Reason::StaleRoute);
    nodes.stop().await;
}
