//! Tests appends and absolute expiry on their way from a request to the log.

use std::sync::atomic::Ordering;

use coracle_proto::formats::FLOOR;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{append, v1};
use coracle_server_request::call::context::RequestContext;
use futures_util::future::join_all;

use crate::service_commit::{add, batch, commit, item};
use crate::service_counters::write;
use crate::service_harness::{Node, Nodes, get, key_on, put, shard_of};
use crate::service_scan::{keys, pages};

fn kind(counter: &str) -> Kind {
    let counter = counter.to_owned().into();
    Kind::Append(v1::AppendOperation { counter, value: "v".into(), ..Default::default() })
}

fn appends(prefix: &str, counter: &str, count: usize) -> Operation {
    let (key, kind) = (prefix.to_owned().into(), Some(kind(counter)));
    let operations = vec![v1::Operation { key, condition: None, kind }; count];
    Operation::Write(v1::WriteRequest { keyspace: "rows".into(), operations, ..Default::default() })
}

fn append_item(entity: &str) -> v1::CommitItem {
    let item = item(&format!("{entity}msg/"), kind(&format!("{entity}last")), None);
    v1::CommitItem { keyspace: "rows".to_owned(), ..item }
}

fn entity_on(shard: u64) -> String {
    (0..).map(|n| format!("e{n}/")).find(|it| shard_of("rows", it) == shard).unwrap()
}

async fn numbers(node: &Node, operation: Operation) -> Result<Vec<i64>, Fault> {
    match node.execute(operation).await? {
        Answer::Write(it) if it.applied => Ok(it.results.iter().map(|it| it.counter).collect()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn appends_get_successive_numbers_also_if_an_answer_is_lost() {
    let (nodes, entity) = (Nodes::start().await, entity_on(3));
    let (prefix, counter) = (format!("{entity}msg/"), format!("{entity}last"));
    nodes.net.lose.store(1, Ordering::SeqCst);
    assert_eq!(numbers(&nodes.one, appends(&prefix, &counter, 2)).await.unwrap(), [1, 2]);
    assert_eq!(numbers(&nodes.two, appends(&prefix, &counter, 1)).await.unwrap(), [3]);
    let (keyspace, prefix) = ("rows".to_owned(), prefix.into_bytes());
    let scan = v1::ScanRequest { keyspace, prefix: prefix.clone().into(), ..Default::default() };
    let stored = keys(&pages(&nodes.one, scan).await.unwrap());
    assert_eq!(stored, [1, 2, 3].map(|number| append::key(&prefix, number)));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn batches_that_share_rounds_are_numbered_in_the_order_of_their_versions() {
    let (nodes, entity, total) = (Nodes::start().await, entity_on(1), key_on(3));
    for node in [&nodes.one, &nodes.two] {
        node.apply_delay_ms.store(10, Ordering::SeqCst);
    }
    let post = async |_| {
        let answer = commit(&nodes.one, batch(vec![append_item(&entity), add(&total, 1)])).await;
        answer.map(|answer| (answer.version, answer.results[0].counter)).unwrap()
    };
    let mut posts = join_all((0..100).map(post)).await;
    posts.sort_unstable();
    assert!(posts.iter().map(|(_, number)| *number).eq(1..=100), "{posts:?}");
    assert!((1..50).contains(&nodes.one.metrics.transaction_rounds.get()));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_append_changes_nothing() {
    let (nodes, entity) = (Nodes::start().await, entity_on(1));
    let (node, prefix, counter) = (&nodes.one, format!("{entity}msg/"), format!("{entity}last"));
    let refusal = async |operation| node.execute(operation).await.unwrap_err().reason;
    assert_eq!(refusal(appends(&prefix, "other/last", 1)).await, Reason::CrossEntity);
    assert_eq!(refusal(appends("msg", "msg", 1)).await, Reason::CrossEntity);
    let away = batch(vec![add(&key_on(1), 1), append_item(&entity)]);
    assert_eq!(refusal(Operation::Commit(away)).await, Reason::InvalidArgument);
    let without_id = node.enter(appends(&prefix, &counter, 1), RequestContext::client(None)).await;
    assert!(without_id.unwrap_err().message.contains("request_id"));
    node.gate.0.store(true, Ordering::SeqCst);
    assert_eq!(refusal(appends(&prefix, &counter, 1)).await, Reason::DiskFull);
    node.gate.0.store(false, Ordering::SeqCst);
    assert_eq!(numbers(node, appends(&prefix, &counter, 1)).await.unwrap(), [1]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn writes_take_an_absolute_expiry() {
    let (nodes, key) = (Nodes::start().await, key_on(3));
    let (node, soon) = (&nodes.one, nodes.one.router.now_ms() + 60_000);
    let expiry = async || node.get(get(&key)).await.unwrap().entry.map(|it| it.expires_at_ms);
    node.put(v1::PutRequest { expires_at_ms: soon, ..put(&key, "v") }).await.unwrap();
    assert_eq!(expiry().await, Some(soon));
    let touch = |expires_at_ms| Kind::Touch(v1::TouchOperation { ttl_ms: 0, expires_at_ms });
    let both = batch(vec![add(&key_on(1), 1), item(&key, touch(soon + 1), None)]);
    commit(node, both).await.unwrap();
    assert_eq!(expiry().await, Some(soon + 1));
    let in_seconds = node.execute(write(&key, touch(soon / 1_000))).await;
    assert_eq!(in_seconds.unwrap_err().reason, Reason::InvalidArgument);
    node.execute(write(&key, touch(soon - 120_000))).await.unwrap();
    assert_eq!(expiry().await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn neither_is_forwarded_or_proposed_before_finalizing() {
    let (nodes, entity, key) = (Nodes::start_at(FLOOR).await, entity_on(3), key_on(3));
    let expires_at_ms = nodes.one.router.now_ms() + 60_000;
    let expiring = Kind::Put(v1::PutOperation { expires_at_ms, ..Default::default() });
    let forwards = nodes.net.forwards.load(Ordering::SeqCst);
    for operation in [
        appends(&format!("{entity}msg/"), &format!("{entity}last"), 1),
        Operation::Commit(batch(vec![append_item(&entity)])),
        Operation::Put(v1::PutRequest { expires_at_ms, ..put(&key, "v") }),
        write(&key, expiring.clone()),
        Operation::Commit(batch(vec![add(&key_on(1), 1), item(&key, expiring, None)])),
    ] {
        let fault = nodes.one.execute(operation).await.unwrap_err();
        assert!(
            fault.reason == Reason::Unsupported && fault.message.contains("finalize"),
            "{fault}"
        );
    }
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), forwards);
    nodes.stop().await;
}
