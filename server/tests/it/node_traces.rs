//! Tests the span trees that three in-process nodes record for writes.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use coracle_proto::trace_context::{HEADER, TraceContext};
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server::node::{Node, NodeParts};
use coracle_server_base::net::{QUIET_PORTS, free_addresses};
use coracle_server_base::spans::{Sampler, Span, SpanQueue};
use coracle_storage_env::fs::faulty::FaultyFs;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};

use crate::backup_harness::node_parts;
use crate::service_harness::put;

const LONG: Duration = Duration::from_secs(20);
const LOCAL: &str = "queue replicate(apply apply apply log sync log sync log sync))";

struct Cluster {
    nodes: Vec<Node>,
    clients: Vec<KvServiceClient<Channel>>,
    queues: Vec<SpanQueue>,
    spans: Vec<Span>,
}

impl Cluster {
    async fn start() -> Cluster {
        let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let free = free_addresses(localhost, QUIET_PORTS, 3, &mut rand::rng()).unwrap();
        let (mut nodes, mut channels, mut queues) = (Vec::new(), Vec::new(), Vec::new());
        for address in &free {
            let (peer, join) = (address.to_string(), free[0].to_string());
            let set = [
                ("listen.peer", peer.as_str()),
                ("cluster.join", join.as_str()),
                ("storage.disk_reserve_bytes", "64MiB"),
            ];
            let parts = node_parts(&FaultyFs::new(7), &set);
            let node = Node::start(NodeParts { seed: address.port().into(), ..parts }).await;
            let node = node.unwrap();
            queues.push(node.trace(Sampler { follows_parent: true, ratio: 0.0 }));
            let endpoint = Endpoint::from_shared(format!("http://{}", node.addresses().client));
            channels.push(endpoint.unwrap().connect().await.unwrap());
            nodes.push(node);
        }
        let init = v1::InitRequest { shards: 1, replicas: 3, nodes: 3, ..Default::default() };
        AdminServiceClient::new(channels[0].clone()).init(init).await.unwrap();
        let mut clients: Vec<_> = channels.into_iter().map(KvServiceClient::new).collect();
        let deadline = Instant::now() + LONG;
        for client in &mut clients {
            while let Err(status) = client.put(put("first", "v")).await {
                assert!(Instant::now() < deadline, "{status}");
                sleep(Duration::from_millis(20)).await;
            }
        }
        Cluster { nodes, clients, queues, spans: Vec::new() }
    }

    /// Waits until the tree below `parent` contains `wanted`, and returns it.
    async fn tree_with(&mut self, parent: TraceContext, wanted: &str) -> String {
        let deadline = Instant::now() + LONG;
        loop {
            for queue in &mut self.queues {
                self.spans.extend(std::iter::from_fn(|| queue.spans.try_recv().ok()));
            }
            let tree = self.tree(parent);
            if tree.contains(wanted) {
                return tree;
            }
            assert!(Instant::now() < deadline, "no {wanted} in {tree}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn tree(&self, parent: TraceContext) -> String {
        let below = self.spans.iter().filter(|span| {
            span.parent == Some(parent.span_id) && span.context.trace_id == parent.trace_id
        });
        let named = below.map(|span| format!("{}({})", span.work.name, self.tree(span.context)));
        let mut named: Vec<String> = named.map(|text| text.replace("()", "")).collect();
        named.sort();
        named.join(" ")
    }
}

fn parent(trace: u8) -> TraceContext {
    TraceContext { trace_id: [trace; 16], span_id: [9; 8], sampled: true }
}

fn traced<T>(message: T, header: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(HEADER, header.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sampled_put_is_traced_from_any_node_to_every_replica() {
    let (mut cluster, mut forwarded) = (Cluster::start().await, 0);
    let unsampled = TraceContext { sampled: false, ..parent(99) }.to_string();
    for (at, mut client) in (1u8..).zip(cluster.clients.clone()) {
        for ignored in [unsampled.as_str(), "malformed"] {
            client.put(traced(put("secret", "secret"), ignored)).await.unwrap();
        }
        client.put(traced(put("secret", "secret"), &parent(at).to_string())).await.unwrap();
        let tree = cluster.tree_with(parent(at), LOCAL).await;
        forwarded += usize::from(tree.contains("forward"));

        // With a request id, the leader serves it in a batch.
        let served = client.put(put("clock", "v")).await.unwrap().into_inner().served.unwrap();
        let id = v1::RequestId {
            client: at.into(),
            sequence: 1,
            birth: served.server_time_ms,
            ..Default::default()
        };
        let write = v1::PutRequest { request_id: Some(id), ..put("secret", "secret") };
        let requests = vec![v1::PipelineRequest {
            operation: Some(Operation::Put(write)),
            trace_context: parent(10 + at).encode(),
            ..Default::default()
        }];
        let messages = futures_util::stream::iter([v1::PipelineRequests { requests }]);
        client.pipeline(messages).await.unwrap().into_inner().message().await.unwrap();
        cluster.tree_with(parent(10 + at), LOCAL).await;
    }
    assert!(forwarded > 0, "no put was forwarded");
    assert!(
        cluster.spans.iter().all(|span| span.context.trace_id[0] < 20 && span.parent.is_some())
    );
    assert!(!format!("{:?}", cluster.spans).contains("secret"));
    for node in &cluster.nodes {
        node.stop().await;
    }
}
