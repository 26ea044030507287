//! Tests the gRPC services over a socket: statuses, streams, deadlines and health.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::cluster::{HAVE_EPOCH, HEADER};
use coracle_proto::feed::UNREAD_MAX;
use coracle_proto::limits::{MESSAGE_BYTES_MAX, SCAN_PAGE_BYTES};
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::v1;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::cluster_service_server::ClusterServiceServer;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::kv_service_server::KvServiceServer;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server::rpc::authenticate::authenticated;
use coracle_server::rpc::cluster::{ClusterApi, Keyspaces};
use coracle_server::rpc::handler::Handler;
use coracle_server::rpc::health::{Health, HealthStatus, reflection};
use coracle_server::rpc::kv::Kv;
use coracle_server::rpc::{cluster_check, request_bytes, response_bytes};
use coracle_server_request::call::context::{NO_FORWARD, RequestContext};
use coracle_server_request::scan::RELEASE_AFTER;
use coracle_server_security::access::{Access, AccessParts};
use coracle_storage_env::exec::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::service_harness::{Nodes, advance_time, get, key_on, put, until};

/// HTTP/2's initial window, so that a client that does not read causes backpressure soon.
const WINDOW: u32 = 65_535;

pub(crate) struct FailingKeyspaces;

impl Keyspaces for FailingKeyspaces {
    fn create(
        &self,
        request: v1::CreateKeyspaceRequest,
        _: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let exists = Fault::new(Reason::KeyspaceExists, request.name);
        Box::pin(std::future::ready(Err(exists)))
    }

    fn update(
        &self,
        request: v1::UpdateKeyspaceRequest,
        _: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let unknown = Fault::new(Reason::UnknownKeyspace, request.name);
        Box::pin(std::future::ready(Err(unknown)))
    }

    fn delete(
        &self,
        request: v1::DeleteKeyspaceRequest,
        _: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let unknown = Fault::new(Reason::UnknownKeyspace, request.name);
        Box::pin(std::future::ready(Err(unknown)))
    }

    fn create_index(
        &self,
        request: v1::CreateIndexRequest,
        _: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Index, Fault>> {
        Box::pin(std::future::ready(Err(Fault::new(Reason::NoQuorum, request.name))))
    }

    fn drop_index(
        &self,
        request: v1::DropIndexRequest,
        _: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Index, Fault>> {
        Box::pin(std::future::ready(Err(Fault::new(Reason::NoQuorum, request.name))))
    }

    fn replicas_on(&self, _: NodeId) -> BoxFuture<'static, Arc<[v1::GroupStatus]>> {
        Box::pin(std::future::ready(Arc::default()))
    }
}

/// Serves node one; returns a channel to it and its health reporter.
pub(crate) async fn serve(nodes: &Nodes) -> (Channel, Health) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = nodes.one.router.clone();
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let access =
        Access::open(AccessParts::plain(Arc::new(FaultyFs::new(1)), exec.clone(), "/".into()));
    let kv = KvServiceServer::new(Kv::new(nodes.one.door.clone(), exec.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let facts = ClusterApi::new(router, Arc::new(FailingKeyspaces));
    let (health, health_service) = Health::new().await;
    let (reflection, older) = reflection();
    let routes = Routes::new(ClusterServiceServer::new(facts))
        .add_service(health_service)
        .add_service(reflection)
        .add_service(older);
    let (routes, admission) = (Handler::from(routes).with_direct(kv), nodes.one.router.admission());
    let routes = request_bytes::counted(routes, admission, 64 << 20, &nodes.one.metrics);
    let routes = cluster_check::require_cluster(authenticated(routes, &access), "test");
    let routes = response_bytes::counted(routes, admission, 64 << 20, &*exec);
    tokio::spawn(Server::builder().serve_with_incoming(routes, TcpListenerStream::new(listener)));
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let endpoint =
        endpoint.initial_stream_window_size(WINDOW).initial_connection_window_size(16 * WINDOW);
    (endpoint.connect().await.unwrap(), health)
}

fn with_header<T>(message: T, name: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn unary_calls_return_results_and_error_details() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut kv = KvServiceClient::new(channel);
    for shard in [1, 4] {
        let key = key_on(shard);
        let written = kv.put(put(&key, "v")).await.unwrap().into_inner();
        let found = kv.get(get(&key)).await.unwrap().into_inner();
        assert_eq!(found.entry.unwrap().version, written.version);
    }
    let refused = kv.get(get("")).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(Fault::from_status(&refused).reason, Reason::InvalidArgument);
    let here = with_header(get(&key_on(4)), NO_FORWARD, "1");
    let fault = Fault::from_status(&kv.get(here).await.unwrap_err());
    assert_eq!((fault.reason, fault.outcome), (Reason::NotLeader, Outcome::NotApplied));
    let nonsense = with_header(get("k"), "grpc-timeout", "soon");
    assert_eq!(kv.get(nonsense).await.unwrap_err().code(), Code::InvalidArgument);
    let huge = kv.put(put("k", &"v".repeat(MESSAGE_BYTES_MAX))).await.unwrap_err();
    let fault = Fault::from_status(&huge);
    assert_eq!((fault.reason, fault.outcome), (Reason::TooLarge, Outcome::NotApplied), "{fault}");
    let counted = nodes.one.metrics.render();
    assert!(counted.contains(r#"coracle_requests_total{method="Put",code="OK",reason=""} 2"#));
    assert!(counted.contains(r#"code="UNAVAILABLE",reason="NOT_LEADER""#), "{counted}");
    assert!(counted.contains("coracle_requests_in_flight 0"));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_of_another_cluster_is_refused_by_every_method() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let (mut kv, mut facts) =
        (KvServiceClient::new(channel.clone()), ClusterServiceClient::new(channel));
    let key = key_on(1);
    let write = || put(&key, "v");
    let operation = Some(Operation::Put(write()));
    let request = v1::PipelineRequest { id: 1, timeout_ms: 0, operation, ..Default::default() };
    let requests = stream::iter([v1::PipelineRequests { requests: vec![request] }]);
    let (scan, delete) = (v1::ScanRequest::default(), v1::DeleteRangeRequest::default());
    let refused = [
        kv.put(with_header(write(), HEADER, "another")).await.map(drop),
        kv.pipeline(with_header(requests, HEADER, "another")).await.map(drop),
        kv.scan(with_header(scan, HEADER, "another")).await.map(drop),
        kv.delete_range(with_header(delete, HEADER, "another")).await.map(drop),
        facts.get_map(with_header(v1::GetMapRequest {}, HEADER, "another")).await.map(drop),
    ];
    for result in refused {
        let fault = Fault::from_status(&result.unwrap_err());
        assert_eq!((fault.reason, fault.outcome), (Reason::WrongCluster, Outcome::NotApplied));
    }
    assert_eq!(nodes.one.value(&key).await, None, "nothing was written");
    kv.put(with_header(write(), HEADER, "test")).await.unwrap();
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_deadline_is_not_reported_as_cancelled() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut kv = KvServiceClient::new(channel);
    nodes.net.cut.store(true, std::sync::atomic::Ordering::SeqCst);
    let late = with_header(put(&key_on(4), "v"), "grpc-timeout", "300m");
    let status = kv.put(late).await.unwrap_err();
    let fault = Fault::from_status(&status);
    assert_ne!(status.code(), Code::Cancelled, "{status}");
    assert_eq!(fault.outcome, Outcome::Unknown, "{fault}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipeline_answers_every_operation_and_ends_when_the_node_drains() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut kv = KvServiceClient::new(channel);
    let operation = |id: u64| {
        let key = format!("key-{}", id / 2);
        let operation = match id % 2 {
            _ if id == 77 => Some(Operation::Get(get(""))),
            _ if id == 78 => None,
            0 => Some(Operation::Put(put(&key, "v"))),
            _ => Some(Operation::Get(get(&key))),
        };
        v1::PipelineRequest { id, timeout_ms: 5_000, operation, ..Default::default() }
    };
    // The request stream stays open; only the drain ends it.
    let batch =
        |ids: std::ops::Range<u64>| v1::PipelineRequests { requests: ids.map(operation).collect() };
    let asked = [batch(0..1), batch(1..1_025), batch(1_025..2_000)];
    let asked = stream::iter(asked).chain(stream::pending());
    let answers = kv.pipeline(asked).await.unwrap().into_inner();
    let mut answers = answers.flat_map(|batch| stream::iter(batch.unwrap().responses));
    let mut seen = vec![false; 2_000];
    for _ in 0..2_000 {
        let answer = answers.next().await.unwrap();
        assert!(!std::mem::replace(&mut seen[answer.id as usize], true), "answered once");
        match (answer.id, answer.result.unwrap()) {
            (77, Answer::Error(error)) => assert_eq!(error.reason, "INVALID_ARGUMENT"),
            (78, Answer::Error(error)) => assert_eq!(error.reason, "UNSUPPORTED"),
            (id, Answer::Put(put)) => assert!(id % 2 == 0 && put.applied),
            (id, Answer::Get(_)) => assert_eq!(id % 2, 1),
            (id, other) => panic!("{id}: {other:?}"),
        }
    }
    nodes.one.draining.cancel();
    assert!(answers.next().await.is_none());
    assert_eq!(nodes.one.router.admission().in_flight(), (0, 0));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_streams_pages_and_one_that_is_dropped_holds_nothing() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut kv = KvServiceClient::new(channel);
    for number in 0..100 {
        nodes.one.put(put(&format!("k{number:03}"), &"v".repeat(1_000))).await.unwrap();
    }
    let request = v1::ScanRequest { page_bytes: 16 << 10, ..Default::default() };
    let pages = kv.scan(request.clone()).await.unwrap().into_inner();
    let pages: Vec<_> = pages.map(Result::unwrap).collect().await;
    assert!(pages.len() > 1);
    assert_eq!(pages.iter().map(|page| page.entries.len()).sum::<usize>(), 100);
    let mut dropped = kv.scan(request).await.unwrap().into_inner();
    dropped.next().await.unwrap().unwrap();
    drop(dropped);
    let admission = nodes.one.router.admission().clone();
    crate::service_harness::until(|| admission.in_flight() == (0, 0)).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn map_is_watched_with_its_leaders() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut cluster = ClusterServiceClient::new(channel);
    let map = cluster.get_map(v1::GetMapRequest {}).await.unwrap().into_inner().map.unwrap();
    assert!(map.epoch == 1 && map.server_time_ms > 0);
    let names = cluster.list_keyspaces(v1::ListKeyspacesRequest {}).await.unwrap().into_inner();
    let names: Vec<_> = names.keyspaces.into_iter().map(|keyspace| keyspace.name).collect();
    assert_eq!(names, ["default", "rows", "system"]);

    let watch = v1::WatchMapRequest { from_epoch: 0 };
    let mut watched = cluster.watch_map(watch).await.unwrap().into_inner();
    assert_eq!(watched.next().await.unwrap().unwrap().map.unwrap().epoch, 1);
    let watch = v1::WatchMapRequest { from_epoch: 1 };
    let mut newer = cluster.watch_map(watch).await.unwrap().into_inner();
    let nothing = tokio::time::timeout(Duration::from_millis(50), newer.next()).await;
    assert!(nothing.is_err(), "the caller has this map");
    assert!(nodes.one.map.observe_leader(ShardId(3), 4, NodeId(2)));
    for follower in [&mut watched, &mut newer] {
        let map = follower.next().await.unwrap().unwrap().map.unwrap();
        let shard = map.shards.iter().find(|shard| shard.id == 3).unwrap();
        assert_eq!((map.epoch, shard.leader_node, shard.leader_term), (1, 2, 4));
    }
    nodes.one.draining.cancel();
    assert!(watched.next().await.is_none());

    let create = v1::CreateKeyspaceRequest { name: "UPPER".into(), ..Default::default() };
    assert_eq!(cluster.create_keyspace(create).await.unwrap_err().code(), Code::InvalidArgument);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_that_names_its_epoch_gets_deltas() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut cluster = ClusterServiceClient::new(channel);
    let watch = with_header(v1::WatchMapRequest { from_epoch: 0 }, HAVE_EPOCH, "0");
    let mut watched = cluster.watch_map(watch).await.unwrap().into_inner();
    assert_eq!(watched.next().await.unwrap().unwrap().map.unwrap().epoch, 1);
    assert!(nodes.one.map.observe_leader(ShardId(3), 4, NodeId(2)));
    let response = watched.next().await.unwrap().unwrap();
    let (map, delta) = (response.map, response.delta.unwrap());
    assert!(delta.leaders.contains(&v1::LeaderHint { shard: 3, node: 2, term: 4 }), "{delta:?}");
    let changed = delta.changed.unwrap();
    assert!(map.is_none() && changed.shards.is_empty() && changed.server_time_ms > 0);
    for (have, is_delta) in [("1", true), ("0", false), ("none", false)] {
        let request = with_header(v1::GetMapRequest {}, HAVE_EPOCH, have);
        let response = cluster.get_map(request).await.unwrap().into_inner();
        assert_eq!((response.delta.is_some(), response.map.is_none()), (is_delta, is_delta));
    }
    let next = v1::ShardMap { epoch: 2, ..nodes.one.map.current().unwrap().to_proto() };
    nodes.one.map.update_from_proto(&next).unwrap();
    let request = with_header(v1::GetMapRequest {}, HAVE_EPOCH, "2");
    let leaders = cluster.get_map(request).await.unwrap().into_inner().delta.unwrap().leaders;
    let elected_earlier = v1::LeaderHint { shard: 3, node: 2, term: 4 };
    assert!(leaders.contains(&elected_earlier), "{leaders:?}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_reflects_the_node_condition() {
    let nodes = Nodes::start_real().await;
    let (channel, health) = serve(&nodes).await;
    let mut client = HealthClient::new(channel);
    let mut ask = async |service: &str| {
        let request = HealthCheckRequest { service: service.to_owned() };
        client.check(request).await.unwrap().into_inner().status
    };
    let (yes, no) = (1, 2);
    let of_all = ["", "liveness", "readiness", "coracle.v1.KvService"];
    let well = HealthStatus { alive: true, ready: true, stopping: false };
    for (condition, answers) in [
        (HealthStatus { ready: false, ..well }, [yes, yes, no, no]),
        (well, [yes, yes, yes, yes]),
        (HealthStatus { stopping: true, ..well }, [no, yes, no, no]),
        (HealthStatus { alive: false, ..well }, [no, no, yes, yes]),
    ] {
        health.set(condition).await;
        for (service, answer) in of_all.into_iter().zip(answers) {
            assert_eq!(ask(service).await, answer, "{service:?}: {condition:?}");
        }
    }
    nodes.stop().await;
}

#[tokio::test]
async fn scan_whose_reader_stops_holds_one_page_that_is_counted_until_it_is_sent_or_dropped() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut kv = KvServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let value = "v".repeat(64 << 10);
    let keys: Vec<String> = (0..100).map(|number| format!("k{number:03}")).collect();
    for key in &keys {
        nodes.one.put(put(key, &value)).await.unwrap();
    }
    let admission = nodes.one.router.admission().clone();
    let mut pages = kv.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    let mut found = vec![pages.message().await.unwrap().unwrap()];
    // Only the page that waits for the connection remains, and no request is in flight.
    let most = SCAN_PAGE_BYTES as u64 + (128 << 10);
    until(|| admission.in_flight().0 == 0).await;
    advance_time(2 * RELEASE_AFTER).await;
    // Wait for a stable value: the read-ahead, of about the same size, must be released.
    let (mut looks, mut held) = (0, 0);
    until(|| {
        let now = admission.in_flight().1;
        looks = if now <= most && now == held { looks + 1 } else { 0 };
        held = now;
        looks >= 100
    })
    .await;
    assert!(held > SCAN_PAGE_BYTES as u64 / 2, "{held} bytes wait for the connection");
    while let Some(page) = pages.message().await.unwrap() {
        found.push(page);
    }
    let found: Vec<_> = found.iter().flat_map(|page| &page.entries).collect();
    assert!(found.iter().map(|found| &found.key).eq(keys.iter().map(|key| key.as_bytes())));
    until(|| admission.in_flight() == (0, 0) && admission.scans_open() == 0).await;
    // A reader that stays connected loses its page at the timeout.
    let mut pages = kv.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    until(|| admission.in_flight().0 == 0 && admission.in_flight().1 > u64::from(WINDOW)).await;
    // The connection may take another piece after the first jump.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if admission.in_flight() == (0, 0) && admission.scans_open() == 0 {
            break;
        }
        advance_time(UNREAD_MAX).await;
    }
    until(|| admission.in_flight() == (0, 0) && admission.scans_open() == 0).await;
    let status = loop {
        match pages.message().await {
            Ok(page) => assert!(page.is_some(), "the scan ended without an error"),
            Err(status) => break status,
        }
    };
    // gRPC hides the node's status if part of the page has arrived.
    assert!(status.message().starts_with("Unexpected EOF"), "{status}");
    // A client that disconnects releases everything.
    let mut pages = kv.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    pages.message().await.unwrap().unwrap();
    assert_eq!(admission.scans_open(), 1);
    drop((pages, kv));
    until(|| admission.in_flight() == (0, 0) && admission.scans_open() == 0).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_pipeline_completes_requests_and_counts_responses() {
    const COUNT: u64 = 120;
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let mut kv = KvServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let key = key_on(1);
    nodes.one.put(put(&key, &"v".repeat(100 << 10))).await.unwrap();
    let operation = move |id: u64| {
        let operation = Some(Operation::Get(get(&key)));
        v1::PipelineRequest { id, timeout_ms: 5_000, operation, ..Default::default() }
    };
    let requests = v1::PipelineRequests { requests: (1..=COUNT).map(operation).collect() };
    let mut answers = kv.pipeline(stream::iter([requests])).await.unwrap().into_inner();
    let mut found = answers.message().await.unwrap().unwrap().responses;
    let admission = nodes.one.router.admission().clone();
    let served =
        format!("coracle_requests_total{{method=\"Get\",code=\"OK\",reason=\"\"}} {COUNT}");
    until(|| nodes.one.metrics.render().contains(&served)).await;
    until(|| admission.in_flight().0 == 0).await;
    let held = admission.in_flight().1;
    assert!(held > (COUNT - 20) * (100 << 10), "{held} bytes wait for their caller");
    while let Some(batch) = answers.message().await.unwrap() {
        found.extend(batch.responses);
    }
    assert!(found.iter().all(|answer| matches!(answer.result, Some(Answer::Get(_)))));
    let mut ids: Vec<u64> = found.iter().map(|answer| answer.id).collect();
    ids.sort_unstable();
    assert!(ids.into_iter().eq(1..=COUNT));
    until(|| admission.in_flight() == (0, 0)).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_resolves_the_type_of_error_details() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let symbol = MessageRequest::FileContainingSymbol("google.rpc.ErrorInfo".to_owned());
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(symbol) };
    let mut client = ServerReflectionClient::new(channel);
    let responses = client.server_reflection_info(stream::iter([request])).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap().message_response;
    assert!(matches!(response, Some(MessageResponse::FileDescriptorResponse(_))), "{response:?}");
}
