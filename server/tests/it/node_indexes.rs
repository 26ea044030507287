//! Tests indexes on whole nodes: their calls, the gate, and the loss of a leader.

use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_server::node::Node;
use coracle_storage_env::testing::eventually;

use crate::backup_harness::until;
use crate::node_pods::Pods;
use crate::node_upgrade::{OLD, cluster};
use crate::service_harness::put;

const LONG: Duration = Duration::from_secs(30);
const KEYS: usize = 100;
/// Makes the fill of [`KEYS`] take two seconds.
const SLOW: (&str, &str) = ("test.index_step_keys", "1");

async fn create(pods: &Pods, pod: usize, field: &str) -> Result<Option<v1::Index>, Fault> {
    let (name, fields) = ("ranks".to_owned(), vec![field.to_owned()]);
    let request = v1::CreateIndexRequest { name, fields, ..Default::default() };
    let mut service = ClusterServiceClient::connect(pods.url(pod)).await.unwrap();
    let created = service.create_index(request).await;
    created.map(|it| it.into_inner().index).map_err(|status| Fault::from_status(&status))
}

/// Polls the list of indexes until it passes a test.
async fn list_until(pods: &Pods, pod: usize, passes: impl Fn(&[v1::IndexStatus]) -> bool) {
    let mut service = ClusterServiceClient::connect(pods.url(pod)).await.unwrap();
    eventually(LONG, Duration::from_millis(10), async || {
        match service.list_indexes(v1::ListIndexesRequest::default()).await {
            Ok(listed) if passes(&listed.get_ref().indexes) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Returns the next page of a query for all keys.
async fn page(
    pods: &Pods,
    pod: usize,
    after: &v1::ScanResponse,
) -> Result<v1::ScanResponse, Fault> {
    let index = Some(Box::new(v1::IndexQuery { name: "ranks".to_owned(), ..Default::default() }));
    let (resume_token, page_entries) = (after.resume_token.clone(), KEYS as u32 / 2);
    let request = v1::ScanRequest { index, resume_token, page_entries, ..Default::default() };
    let mut kv = KvServiceClient::connect(pods.url(pod)).await.unwrap();
    let first = async { kv.scan(request).await?.into_inner().message().await };
    first.await.map(Option::unwrap).map_err(|status| Fault::from_status(&status))
}

/// Stops the node that leads the data shard. Returns it and another.
async fn stop_leader(pods: &Pods, nodes: &[Node]) -> (usize, usize) {
    let leads = |node: &Node| {
        node.status().groups.iter().any(|group| group.shard != 0 && group.role == "leader")
    };
    let leader = until("the shard has a leader", || nodes.iter().position(leads)).await;
    pods.stop(leader, &nodes[leader]).await;
    (leader, (leader + 1) % nodes.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fill_and_a_query_continue_under_a_new_leader() {
    let pods = Pods::new(1);
    let mut nodes = cluster(&pods, &[SLOW; 3]).await;
    pods.write(0).await;
    pods.write(1).await;
    let mut kv = KvServiceClient::connect(pods.url(0)).await.unwrap();
    for n in 0..KEYS {
        kv.put(put(&format!("k{n:03}"), &format!(r#"{{"rank":-{n}}}"#))).await.unwrap();
    }
    let created = create(&pods, 0, "$.rank").await.unwrap();
    assert_eq!(create(&pods, 1, "$.rank").await.unwrap(), created);
    assert_eq!(create(&pods, 1, "$.other").await.unwrap_err().reason, Reason::Conflict);
    assert_eq!(create(&pods, 1, "rank").await.unwrap_err().reason, Reason::InvalidArgument);
    list_until(&pods, 0, |all| all.iter().any(|it| it.keys_read > 0)).await;
    let start = v1::ScanResponse::default();
    assert_eq!(page(&pods, 0, &start).await.unwrap_err().reason, Reason::IndexNotFilled);

    let (stopped, other) = stop_leader(&pods, &nodes).await;
    list_until(&pods, other, |all| all.iter().any(|it| it.filled && it.shards_filled == 1)).await;
    let first = page(&pods, other, &start).await.unwrap();
    nodes[stopped] = pods.start(stopped, SLOW).await.unwrap();
    pods.write(stopped).await;
    let (stopped, other) = stop_leader(&pods, &nodes).await;
    pods.write(other).await;
    let second = page(&pods, other, &first).await.unwrap();
    let keys: Vec<_> = first.entries.into_iter().chain(second.entries).map(|it| it.key).collect();
    assert_eq!(keys, Vec::from_iter((0..KEYS).rev().map(|n| format!("k{n:03}"))));

    nodes[stopped] = pods.start(stopped, SLOW).await.unwrap();
    let mut service = ClusterServiceClient::connect(pods.url(other)).await.unwrap();
    eventually(LONG, Duration::from_millis(20), async || {
        let id = created.as_ref().unwrap().id;
        let request = v1::DropIndexRequest { name: "ranks".to_owned(), id, ..Default::default() };
        service.drop_index(request).await.map(drop).map_err(|status| status.to_string())
    })
    .await;
    list_until(&pods, other, <[v1::IndexStatus]>::is_empty).await;
    assert_eq!(page(&pods, other, &start).await.unwrap_err().reason, Reason::IndexNotFound);
    for (pod, node) in nodes.iter().enumerate() {
        pods.stop(pod, node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_index_is_created_before_finalizing() {
    let pods = Pods::new(1);
    let nodes = cluster(&pods, &[OLD]).await;
    pods.write(0).await;
    let refused = create(&pods, 0, "$.rank").await.unwrap_err();
    assert!(refused.reason == Reason::Unsupported && refused.message.contains("finalize"));
    list_until(&pods, 0, <[v1::IndexStatus]>::is_empty).await;
    pods.stop(0, &nodes[0]).await;
}
