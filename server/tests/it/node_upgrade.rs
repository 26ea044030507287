//! Tests the cluster's active version: where it starts, what prevents raising it, and which
//! programs are refused afterwards. A node that claims release 0.6.0 knows only the floor.

use std::path::Path;
use std::time::Duration;

use coracle_proto::feed_keys::QUEUES;
use coracle_proto::formats::{FLOOR, NEWEST};
use coracle_proto::queue::Receipt;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::feed_service_client::FeedServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::queue_service_client::QueueServiceClient;
use coracle_server::node::Node;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::read_file;
use coracle_storage_env::testing::eventually;
use tonic::transport::Channel;

use crate::backup_harness::until;
use crate::node_pods::Pods;

const LONG: Duration = Duration::from_secs(30);
pub(crate) const OLD: (&str, &str) = ("test.version", "0.6.0");
const NEW: (&str, &str) = ("test.version", "0.7.0");

async fn admin(pods: &Pods) -> AdminServiceClient<Channel> {
    AdminServiceClient::connect(pods.url(0)).await.unwrap()
}

/// Starts one pod for each release, and forms a cluster with a replica on each.
pub(crate) async fn cluster(pods: &Pods, releases: &[(&str, &str)]) -> Vec<Node> {
    let mut nodes = Vec::new();
    for (pod, release) in releases.iter().enumerate() {
        nodes.push(pods.start(pod, *release).await.unwrap());
    }
    let count = releases.len() as u32;
    until("the nodes meet", || (nodes[0].status().peers.len() + 1 == nodes.len()).then_some(()))
        .await;
    let init = v1::InitRequest { shards: 1, replicas: count, nodes: count, ..Default::default() };
    admin(pods).await.init(init).await.unwrap();
    nodes
}

fn marked(pods: &Pods, pod: usize) -> u32 {
    let bytes = read_file(&pods.volumes[pod], Path::new("/data/IDENTITY")).unwrap();
    let text = String::from_utf8(bytes).unwrap();
    text.lines().find_map(|line| line.strip_prefix("format = ")?.parse().ok()).unwrap()
}

async fn expect_active(node: &Node, version: u32) {
    until("the version is active", || (node.map()?.active_version() == version).then_some(()))
        .await;
}

/// Repeats finalizing until its result passes the test, since nodes reconnect in the background.
async fn finalize_until(pods: &Pods, passes: impl Fn(&Result<u32, Fault>) -> bool) {
    let mut admin = admin(pods).await;
    eventually(LONG, Duration::from_millis(20), async || {
        let result = admin.finalize_upgrade(v1::FinalizeUpgradeRequest::default()).await;
        let result = result.map(|response| response.into_inner().active_version);
        let result = result.map_err(|status| Fault::from_status(&status));
        if passes(&result) { Ok(()) } else { Err(format!("{result:?}")) }
    })
    .await;
}

async fn expect_refusal(pods: &Pods, part: &str) {
    finalize_until(pods, |result| {
        let fault = result.as_ref().expect_err("a node is not ready");
        fault.reason == Reason::Conflict && fault.message.contains(part)
    })
    .await;
}

/// Returns how many of a node's groups have a change log, and thus a store of format 2.
fn change_logs(node: &Node) -> usize {
    let groups = node.host().map_or_else(Vec::new, |host| host.groups());
    groups.iter().filter(|group| group.change_log_from().is_some()).count()
}

/// Opens a watch on the first pod, and returns the version at which it starts.
async fn watch(pods: &Pods) -> Result<u64, Fault> {
    let mut feed = FeedServiceClient::connect(pods.url(0)).await.unwrap();
    let opened = feed.watch(tokio_stream::iter([v1::WatchRequest::default()])).await;
    let mut responses = opened.map_err(|status| Fault::from_status(&status))?.into_inner();
    let first = responses.message().await.map_err(|status| Fault::from_status(&status))?;
    Ok(first.unwrap().resolved_version)
}

fn new_id() -> Option<v1::RequestId> {
    let birth = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    Some(v1::RequestId { client: rand::random(), sequence: 1, birth, lowest_unanswered: 1 })
}

/// Calls Take, Extend, Finish, Fail and Wait on the first pod, and returns their errors.
async fn queue_faults(pods: &Pods) -> [Option<Fault>; 5] {
    let mut service = QueueServiceClient::connect(pods.url(0)).await.unwrap();
    let queue = || "jobs".to_owned();
    let receipt = || Receipt { id: 1, due_ms: 1, version: 1, backoff_ms: None }.encode();
    let extend = v1::ExtendRequest { queue: queue(), receipt: receipt(), ..Default::default() };
    let finish = v1::FinishRequest {
        keyspace: String::new(),
        queue: queue(),
        receipt: receipt(),
        request_id: None,
    };
    let fail = v1::FailRequest { queue: queue(), receipt: receipt(), ..Default::default() };
    let errors = [
        service
            .take(v1::TakeRequest { queue: queue(), request_id: new_id(), ..Default::default() })
            .await
            .err(),
        service.extend(extend).await.err(),
        service.finish(finish).await.err(),
        service.fail(fail).await.err(),
        service.wait(v1::WaitRequest { queue: queue(), ..Default::default() }).await.err(),
    ];
    errors.map(|error| error.as_ref().map(Fault::from_status))
}

async fn stop_all(pods: &Pods, nodes: &[Node]) {
    for (pod, node) in nodes.iter().enumerate() {
        pods.stop(pod, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalizing_waits_for_every_node_and_then_keeps_older_programs_out() {
    let pods = Pods::new(1);
    let mut nodes = cluster(&pods, &[NEW, NEW, OLD]).await;
    expect_active(&nodes[0], FLOOR).await;
    pods.write(0).await;
    assert!(watch(&pods).await.unwrap() > 0);
    expect_refusal(&pods, "n3 runs a program that knows versions up to 6: upgrade it").await;
    pods.stop(2, &nodes[2]).await;
    expect_refusal(&pods, "coracle node gone n3").await;
    assert_eq!([0, 1, 2].map(|pod| marked(&pods, pod)), [FLOOR; 3], "a refusal changes nothing");

    // Until then, a node can go back and forth.
    for release in [NEW, OLD] {
        pods.stop(2, &pods.start(2, release).await.unwrap()).await;
    }
    nodes[2] = pods.start(2, NEW).await.unwrap();
    finalize_until(&pods, |result| *result == Ok(NEWEST)).await;
    assert_eq!([0, 1, 2].map(|pod| marked(&pods, pod)), [NEWEST; 3]);
    for node in &nodes {
        expect_active(node, NEWEST).await;
        until("only the data shard has a change log", || (change_logs(node) == 1).then_some(()))
            .await;
    }
    pods.write(0).await;
    assert!(watch(&pods).await.unwrap() > 0);

    pods.stop(2, &nodes[2]).await;
    let refused = pods.start(2, OLD).await.err().unwrap();
    assert!(refused.contains("start the newer release"), "{refused}");
    let again = admin(&pods).await.finalize_upgrade(v1::FinalizeUpgradeRequest::default()).await;
    assert_eq!(again.unwrap().into_inner().active_version, NEWEST, "even with a silent node");
    pods.write(0).await;
    stop_all(&pods, &nodes[..2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_mark_leaves_the_version_and_finalizing_can_be_repeated() {
    let pods = Pods::new(1);
    let mut nodes = cluster(&pods, &[NEW, NEW, OLD]).await;
    pods.stop(2, &nodes[2]).await;
    nodes[2] = pods.start(2, NEW).await.unwrap();
    until("the node serves", || nodes[2].map()).await;
    pods.volumes[2].fail_writes_as_full(u64::MAX);
    expect_refusal(&pods, "finalizing is incomplete").await;
    assert_eq!([0, 2].map(|pod| marked(&pods, pod)), [NEWEST, FLOOR]);
    assert_eq!(nodes[0].map().unwrap().active_version(), FLOOR);

    pods.volumes[2].fail_writes_as_full(0);
    pods.stop(0, &nodes[0]).await;
    nodes[0] = pods.start(0, NEW).await.unwrap();
    finalize_until(&pods, |result| *result == Ok(NEWEST)).await;
    assert_eq!(marked(&pods, 2), NEWEST);
    stop_all(&pods, &nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_starts_at_the_newest_version_and_admits_only_nodes_that_know_it() {
    let pods = Pods::new(1);
    let mut nodes = cluster(&pods, &[NEW, NEW]).await;
    expect_active(&nodes[0], NEWEST).await;
    assert_eq!([0, 1].map(|pod| marked(&pods, pod)), [NEWEST; 2]);

    // The old node starts first, so it has had its chance once the new one has joined.
    let old = pods.start(3, OLD).await.unwrap();
    nodes.push(pods.start(2, NEW).await.unwrap());
    expect_active(&nodes[2], NEWEST).await;
    assert_eq!(marked(&pods, 2), NEWEST);
    assert_eq!(nodes[2].map().unwrap().nodes().count(), 3);
    assert!(!pods.volumes[3].exists(Path::new("/data/IDENTITY")));
    pods.stop(3, &old).await;
    stop_all(&pods, &nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_serves_all_calls_before_finalizing() {
    let pods = Pods::new(1);
    let nodes = cluster(&pods, &[OLD]).await;
    expect_active(&nodes[0], FLOOR).await;
    pods.write(0).await;
    let kind = Some(v1::entity_rule::Kind::Delimiter(b'/'.into()));
    let (name, entity_rule) = (QUEUES.to_owned(), Some(v1::EntityRule { kind }));
    let create = v1::CreateKeyspaceRequest { name, entity_rule, ..Default::default() };
    let mut service = ClusterServiceClient::connect(pods.url(0)).await.unwrap();
    service.create_keyspace(create).await.unwrap();
    until("the node has the keyspace", || nodes[0].map()?.keyspace(QUEUES).map(drop)).await;

    let mut service = QueueServiceClient::connect(pods.url(0)).await.unwrap();
    let push = v1::PushRequest { queue: "jobs".into(), request_id: new_id(), ..Default::default() };
    let refused = Fault::from_status(&service.push(push.clone()).await.unwrap_err());
    assert!(refused.message.contains("coracle queue create jobs"), "{refused}");
    let (keyspace, key) = (QUEUES.to_owned(), "jobs/created".into());
    let mut kv = KvServiceClient::connect(pods.url(0)).await.unwrap();
    kv.put(v1::PutRequest { keyspace, key, ..Default::default() }).await.unwrap();
    service.push(push).await.unwrap();
    let take = v1::TakeRequest {
        queue: "jobs".into(),
        wait_ms: 10_000,
        request_id: new_id(),
        ..Default::default()
    };
    assert_eq!(service.take(take).await.unwrap().into_inner().tasks[0].attempt, 1);
    assert_eq!(queue_faults(&pods).await, [const { None }; 5]);
    stop_all(&pods, &nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_change_log_watches_are_refused_and_snapshots_work() {
    let pods = Pods::new(1);
    let nodes = cluster(&pods, &[("test.change_log", "false")]).await;
    expect_active(&nodes[0], NEWEST).await;
    pods.write(0).await;
    let mut feed = FeedServiceClient::connect(pods.url(0)).await.unwrap();
    assert!(feed.snapshot(v1::SnapshotRequest::default()).await.unwrap().into_inner().version > 0);
    let refused = watch(&pods).await.unwrap_err();
    assert!(refused.reason == Reason::Unsupported && refused.message.contains("test.change_log"));
    assert_eq!(change_logs(&nodes[0]), 0);
    stop_all(&pods, &nodes).await;
}
