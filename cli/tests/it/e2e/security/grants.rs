//! Tests grants on prefixes for every kind of request. Each request goes to all three nodes, so one
//! of them leads its shard and two forward it.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::DEFAULT_KEYSPACE;
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;

use super::cluster::{Cluster, DENIED, Login, NODE};
use super::wire::{self, DEADLINE, Wire, bytes, refused};
use crate::e2e::until;

/// May scan and write [`GRANTED`].
const CHECKOUT: Login<'static> = Login::Certificate("checkout");
/// May only write them.
const WRITER: Login<'static> = Login::Certificate("writer");
/// May only read them by key.
const READER: Login<'static> = Login::Certificate("reader");

/// A prefix that spans entities and shards, and one within the entity `user`.
const GRANTED: [&str; 2] = ["order-", "user/public/"];

const ORDERS: [&str; 4] = ["order-1", "order-2", "order-3", "order-4"];
/// Keys around the granted ones. `order.` is the first key after the prefix `order-`.
const HIDDEN: [&str; 5] = ["audit", "order", "order.", "user/public", "user/secret"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_covers_only_its_prefix_on_every_node() {
    let cluster = Cluster::start(3, &["checkout", "writer", "reader"]).await;
    for (name, roles) in [("checkout", "scan,write"), ("writer", "write"), ("reader", "read")] {
        for prefix in GRANTED {
            let line = format!("access grant {roles} shop --prefix {prefix} --to cert:{name}");
            cluster.admin(&line).await;
        }
    }
    let node = cluster.wire(0, NODE);
    for key in ORDERS.into_iter().chain(HIDDEN).chain(["user/public/a", "user/public/b"]) {
        node.put(key, key).await.unwrap();
    }

    let before = node.scan(&wire::scan("")).await.unwrap();
    for at in 0..3 {
        let [checkout, writer, reader] = [CHECKOUT, WRITER, READER].map(|it| cluster.wire(at, it));
        gets(&reader, &writer).await;
        pipelined_gets(&reader).await;
        refused_writes(&checkout, &writer, &reader).await;
        scans(&checkout, &reader).await;
        forged_resume_tokens(&checkout, &node).await;
    }
    assert_eq!(node.scan(&wire::scan("")).await.unwrap(), before, "refusals change nothing");

    for at in 0..3 {
        allowed_writes(&cluster.wire(at, CHECKOUT), &cluster.wire(at, WRITER)).await;
    }
    request_ids(&cluster).await;
    delete_ranges(&cluster).await;
    recreated_keyspace(&cluster).await;
    cluster.stop().await;
}

#[track_caller]
fn lacks<T: std::fmt::Debug>(role: &str, result: Result<T, Fault>) -> Fault {
    refused(result, Reason::NotAllowed, &format!("coracle access grant {role} "))
}

fn keys(entries: Vec<v1::KeyValue>) -> Vec<Bytes> {
    entries.into_iter().map(|entry| entry.key).collect()
}

async fn gets(reader: &Wire, writer: &Wire) {
    assert_eq!(reader.get("order-1").await, Ok(Some(bytes("order-1"))));
    assert_eq!(reader.get("order-none").await, Ok(None));
    let missing = lacks("read", reader.get("user/none").await);
    for key in HIDDEN {
        assert_eq!(reader.get(key).await, Err(missing.clone()), "{key} exists");
    }
    lacks("read", writer.get("order-1").await);
    let elsewhere = v1::GetRequest { keyspace: "default".into(), ..wire::get("order-1") };
    lacks("read", reader.call::<()>("KvService/Get", &elsewhere).await);

    let batch_get = async |keys: &[&str]| {
        reader.call::<v1::BatchGetResponse>("KvService/BatchGet", &wire::batch_get(keys)).await
    };
    let items = batch_get(&ORDERS).await.unwrap().items;
    assert_eq!(items.into_iter().map(|it| it.entry.unwrap().value).collect::<Vec<_>>(), ORDERS);
    for key in ["user/secret", "user/none"] {
        assert_eq!(batch_get(&["order-1", key, "order-2"]).await, Err(missing.clone()));
    }
}

/// The keys share a shard, so its leader serves them as one batch.
async fn pipelined_gets(reader: &Wire) {
    let keys = ["user/public/a", "user/secret", "user/public/b", "user/none"];
    let gets = keys.map(|key| Operation::Get(wire::get(key)));
    let results = reader.pipeline().await.unwrap().send(&gets).await;
    for at in [0, 2] {
        let Ok(Answer::Get(response)) = &results[at] else { panic!("{results:?}") };
        assert_eq!(response.entry.as_ref().unwrap().value, keys[at]);
    }
    assert_eq!(lacks("read", results[1].clone()), lacks("read", results[3].clone()));
}

fn condition() -> Option<v1::Condition> {
    Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) })
}

fn part(key: &str, kind: Kind) -> v1::Operation {
    let condition = condition().filter(|_| matches!(kind, Kind::Check(_)));
    v1::Operation { key: bytes(key), condition, kind: Some(kind) }
}

fn put(key: &str) -> v1::Operation {
    part(key, Kind::Put(v1::PutOperation { value: "new".into(), ..Default::default() }))
}

fn check(key: &str) -> v1::Operation {
    part(key, Kind::Check(Default::default()))
}

fn increment(key: &str) -> v1::Operation {
    part(key, Kind::Increment(v1::IncrementOperation { by: 1 }))
}

async fn batch(wire: &Wire, operations: Vec<v1::Operation>) -> Result<v1::WriteResponse, Fault> {
    let (keyspace, request_id) = ("shop".into(), wire::new_id());
    let request = v1::WriteRequest { keyspace, operations, request_id, route: None };
    wire.call("KvService/Write", &request).await
}

async fn refused_writes(checkout: &Wire, writer: &Wire, reader: &Wire) {
    lacks("write", reader.put("order-1", "new").await);
    let delete = async |key| checkout.call::<()>("KvService/Delete", &wire::delete(key)).await;
    assert_eq!(lacks("write", delete("user/secret").await), lacks("write", delete("none").await));
    lacks("write", checkout.put("order", "new").await);
    lacks("write", batch(checkout, vec![put("user/public/a"), put("user/secret")]).await);
    lacks("read", batch(checkout, vec![put("user/public/a"), check("user/secret")]).await);

    // These would return a value to a caller that may not read.
    let mut refusals = Vec::new();
    for key in ["order-1", "order-none"] {
        let put_if = v1::PutRequest { condition: condition(), ..wire::put(key, "new") };
        let delete_if = v1::DeleteRequest { condition: condition(), ..wire::delete(key) };
        refusals.push(lacks("read", writer.call::<()>("KvService/Put", &put_if).await));
        refusals.push(lacks("read", writer.call::<()>("KvService/Delete", &delete_if).await));
        for part in
            [check(key), increment(key), v1::Operation { condition: condition(), ..put(key) }]
        {
            refusals.push(lacks("read", batch(writer, vec![part]).await));
        }
    }
    assert!(refusals.iter().all(|refusal| *refusal == refusals[0]), "{refusals:?}");
    lacks("write", batch(reader, vec![increment("order-count")]).await);

    for prefix in ["", "order", "user/"] {
        for atomic in [true, false] {
            let range = v1::DeleteRangeRequest { atomic, ..wire::delete_range(prefix) };
            lacks("write", checkout.call::<()>("KvService/DeleteRange", &range).await);
        }
    }
}

async fn scans(checkout: &Wire, reader: &Wire) {
    let between = |start: &str, end: &str| v1::ScanRequest {
        start: bytes(start),
        end: bytes(end),
        ..wire::scan("")
    };
    for scan in [wire::scan("order-"), between("order-", "order.")] {
        assert_eq!(keys(checkout.scan(&scan).await.unwrap()), ORDERS);
        lacks("scan", reader.scan(&scan).await);
    }
    for scan in [
        wire::scan(""),
        wire::scan("order"),
        between("order-", ""),
        between("order-", "order.\0"),
        // Both ends are granted, but not the keys between them.
        between("order-1", "user/public/b"),
    ] {
        lacks("scan", checkout.scan(&scan).await);
    }
}

/// A token is not signed, so a caller can put any position into it.
async fn forged_resume_tokens(checkout: &Wire, node: &Wire) {
    let first_token = async |wire: &Wire, scan: &v1::ScanRequest| {
        let page: v1::ScanResponse = wire.call("KvService/Scan", scan).await.unwrap();
        ScanToken::decode(&page.resume_token).unwrap()
    };
    let resume = async |scan: &v1::ScanRequest, token: ScanToken| {
        checkout.scan(&v1::ScanRequest { resume_token: token.encode(), ..scan.clone() }).await
    };
    let paged =
        |prefix, reverse| v1::ScanRequest { reverse, page_entries: 1, ..wire::scan(prefix) };
    for prefix in GRANTED {
        for (reverse, position) in [(false, "a"), (true, "z")] {
            let scan = paged(prefix, reverse);
            let token = first_token(checkout, &scan).await;
            let moved = ScanToken { last_key: bytes(position), ..token.clone() };
            assert_eq!(resume(&scan, moved).await.unwrap(), checkout.scan(&scan).await.unwrap());
            let elsewhere = ScanToken { keyspace: DEFAULT_KEYSPACE, ..token };
            refused(resume(&scan, elsewhere).await, Reason::InvalidArgument, "another scan");
        }
    }
    let foreign = first_token(node, &paged("", false)).await;
    lacks("scan", resume(&paged("", false), foreign.clone()).await);
    refused(
        resume(&paged("order-", false), foreign).await,
        Reason::InvalidArgument,
        "another scan",
    );
}

async fn allowed_writes(checkout: &Wire, writer: &Wire) {
    assert!(batch(writer, vec![put("user/public/a"), put("user/public/b")]).await.unwrap().applied);
    let (condition, request_id) = (condition(), wire::new_id());
    let put_if = v1::PutRequest { condition, request_id, ..wire::put("user/public/a", "other") };
    let failed: v1::PutResponse = checkout.call("KvService/Put", &put_if).await.unwrap();
    assert_eq!(failed.current.unwrap().value, "new");
    let parts = vec![check("user/public/none"), increment("user/public/count")];
    assert!(batch(checkout, parts).await.unwrap().results[1].counter > 0);
}

/// A repeated id returns the first result, but only to the principal that used it first.
async fn request_ids(cluster: &Cluster) {
    let node = cluster.wire(0, NODE);
    let map: v1::GetMapResponse = node.call("ClusterService/GetMap", &()).await.unwrap();
    let birth = map.map.unwrap().server_time_ms;
    let put = async |at, login, value: &str, (sequence, lowest_unanswered)| {
        let id = v1::RequestId { client: 7, sequence, birth, lowest_unanswered };
        let put = v1::PutRequest { request_id: Some(id), ..wire::put("order-1", value) };
        let wire = cluster.wire(at, login);
        wire.call::<v1::PutResponse>("KvService/Put", &put).await.unwrap().version
    };
    let first = put(0, CHECKOUT, "first", (1, 1)).await;
    let second = put(1, WRITER, "second", (1, 1)).await;
    assert!(second > first);
    // This lets the shard forget the results of the writer's earlier ids.
    put(1, WRITER, "third", (9, 9)).await;
    assert_eq!(put(2, CHECKOUT, "first", (1, 1)).await, first);
    assert_eq!(node.get("order-1").await, Ok(Some(bytes("third"))));
    put(2, CHECKOUT, "fourth", (2, 2)).await;
    assert_eq!(node.get("order-1").await, Ok(Some(bytes("fourth"))));
}

async fn delete_ranges(cluster: &Cluster) {
    let range = wire::delete_range("user/public/");
    cluster.wire(1, WRITER).call::<()>("KvService/DeleteRange", &range).await.unwrap();
    // The client library must not need more than the grant for the steps of a range.
    cluster.expect(CHECKOUT, "scan -k shop --prefix order-", 0, &ORDERS).await;
    cluster.expect(CHECKOUT, "delete-range -k shop --prefix order", DENIED, &[]).await;
    // The tokens of the steps would show the names of keys.
    cluster.expect(WRITER, "delete-range -k shop --prefix order-", DENIED, &["scan"]).await;
    cluster.expect(CHECKOUT, "delete-range -k shop --prefix order-", 0, &[]).await;
    assert_eq!(keys(cluster.wire(2, NODE).scan(&wire::scan("")).await.unwrap()), HIDDEN);
}

async fn recreated_keyspace(cluster: &Cluster) {
    let readers = cluster.wires(READER);
    for reader in &readers {
        assert_eq!(reader.get("order-1").await, Ok(None));
    }
    cluster.admin("keyspace delete shop --yes").await;
    cluster.create_shop().await;
    cluster.wire(0, NODE).put("order-1", "of the new owner").await.unwrap();
    for reader in &readers {
        // A node may still have the shard map with the deleted keyspace.
        let is_refused = async || match reader.get("order-1").await {
            Ok(Some(value)) => panic!("the old grant reads {value:?}"),
            result => result.is_err_and(|fault| fault.reason == Reason::NotAllowed),
        };
        until("the new keyspace has no grants", DEADLINE, is_refused).await;
    }
}
