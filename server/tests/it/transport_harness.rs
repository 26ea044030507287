//! Provides a test node: a transport whose fake groups record requests and respond on demand.
//!
//! The network is in `transport_net`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{CommandDone, GroupMessage, KnownNode, Memory, NodeFacts};
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use coracle_raft::types::{NodeId, ShardId};
use coracle_server::transport::{Inbound, PeerEvents, PeerTransport, Settings};
use coracle_server_base::net::{Listener, Net};
use coracle_server_security::tls::Tls;
use coracle_storage::ReplicaId;
use coracle_storage_env::exec::RealExec;
use coracle_storage_env::testing::until_within;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::transport_net::MemoryNet;

pub(crate) const LONG: Duration = Duration::from_secs(20);

/// The requests and events that a node received.
#[derive(Default)]
pub(crate) struct Recorder {
    pub(crate) requests: Mutex<Vec<(NodeId, Bytes)>>,
    pub(crate) commands: Mutex<Vec<(KnownNode, Kind)>>,
    pub(crate) lost: Mutex<Vec<NodeId>>,
    pub(crate) known: Mutex<Vec<KnownNode>>,
    pub(crate) forgotten: Mutex<Vec<NodeId>>,
    pub(crate) facts: Mutex<Vec<(NodeId, u64)>>,
    pub(crate) superseded: Mutex<Vec<KnownNode>>,
    pub(crate) histories: Mutex<Vec<(NodeId, Memory)>>,
    /// The nodes that have left the cluster.
    pub(crate) left: Mutex<Vec<NodeId>>,
    /// Whether the node's data directory is a copy.
    pub(crate) copied: AtomicBool,
    /// Release signals of the held requests.
    held: Mutex<Vec<oneshot::Sender<()>>>,
    node: u64,
}

impl Inbound for Recorder {
    /// Echoes the request, except that "hold…" waits for `release`, "never…" hangs, and "refuse…"
    /// fails.
    fn group_request(
        &self,
        from: NodeId,
        question: GroupMessage,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let body = question.body;
        self.requests.lock().push((from, body.clone()));
        if body.starts_with(b"hold") {
            let (release, released) = oneshot::channel();
            self.held.lock().push(release);
            return Box::pin(async move {
                released.await.map_err(|_| "the node stopped".to_owned())?;
                Ok(body)
            });
        }
        if body.starts_with(b"never") {
            return Box::pin(std::future::pending());
        }
        if body.starts_with(b"refuse") {
            return Box::pin(async { Err("no such group".to_owned()) });
        }
        Box::pin(async move { Ok(body) })
    }

    fn forward(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async move {
            if body.starts_with(b"refuse") {
                return Err(String::new());
            }
            Ok([format!("{from}:").as_bytes(), &body].concat().into())
        })
    }

    fn command(&self, from: KnownNode, command: Kind) -> BoxFuture<'static, Kind> {
        self.commands.lock().push((from, command));
        let error = format!("from {}", self.node);
        Box::pin(async move { Kind::Done(CommandDone { error, ..Default::default() }) })
    }
}

impl Recorder {
    /// Releases the most recently held request.
    pub(crate) fn release_last(&self) {
        let last = self.held.lock().pop().expect("a request is held");
        last.send(()).expect("the response is awaited");
    }

    pub(crate) fn held(&self) -> usize {
        self.held.lock().len()
    }

    pub(crate) fn received(&self) -> Vec<Bytes> {
        self.requests.lock().iter().map(|(_, body)| body.clone()).collect()
    }
}

impl PeerEvents for Recorder {
    fn on_disconnect(&self, node: NodeId) {
        self.lost.lock().push(node);
    }

    fn on_discovered(&self, node: &KnownNode) {
        self.known.lock().push(node.clone());
    }

    fn on_removed(&self, node: NodeId) {
        self.forgotten.lock().push(node);
    }

    fn facts(&self) -> NodeFacts {
        NodeFacts { map_epoch: self.node, ..Default::default() }
    }

    fn on_facts(&self, node: NodeId, facts: NodeFacts, at: Instant) {
        assert!(at <= Instant::now());
        self.facts.lock().push((node, facts.map_epoch));
    }

    fn has_left(&self, node: NodeId) -> bool {
        self.left.lock().contains(&node)
    }

    fn is_copy(&self) -> bool {
        self.copied.load(Ordering::SeqCst)
    }

    fn on_start_history(&self, by: NodeId, memory: &Memory) {
        self.histories.lock().push((by, memory.clone()));
    }

    fn on_superseded(&self, by: &KnownNode) {
        self.superseded.lock().push(by.clone());
    }
}

/// One process.
pub(crate) struct Node {
    pub(crate) transport: PeerTransport,
    pub(crate) recorder: Arc<Recorder>,
    ended: CancellationToken,
}

/// Describes a member of cluster "c" with the given start count.
pub(crate) fn known(node: u64, start_count: u64) -> KnownNode {
    KnownNode {
        node,
        peer_address: format!("n{node}:1"),
        address: format!("n{node}:2"),
        zone: format!("zone{node}"),
        start_count,
        incarnation: 1000 * (node + 1) + start_count,
        version: "0.2.0".to_owned(),
        ..Default::default()
    }
}

pub(crate) fn settings(own: KnownNode, others: &[KnownNode]) -> Settings {
    Settings {
        cluster_id: if own.node == 0 { "" } else { "c" }.to_owned(),
        local: own,
        known_peers: others.to_vec(),
        seed: 7,
        fault_injection: true,
    }
}

impl Node {
    /// Starts a node on the host named in its peer address.
    pub(crate) async fn start(net: &MemoryNet, settings: Settings) -> Self {
        let address = settings.local.peer_address.clone();
        let host = net.host(address.split(':').next().expect("the part before the port"));
        let listener = host.listen(&address).await.expect("an in-memory listener");
        Self::start_on(host, listener, settings)
    }

    pub(crate) fn start_on(
        net: Arc<dyn Net>,
        listener: Box<dyn Listener>,
        settings: Settings,
    ) -> Self {
        Self::start_with(net, listener, settings, None)
    }

    pub(crate) fn start_with(
        net: Arc<dyn Net>,
        listener: Box<dyn Listener>,
        settings: Settings,
        tls: Option<Arc<Tls>>,
    ) -> Self {
        let recorder = Arc::new(Recorder { node: settings.local.node, ..Default::default() });
        let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
        let ended = CancellationToken::new();
        let transport = PeerTransport::new(settings, net, exec, ended.clone());
        if let Some(tls) = tls {
            transport.use_tls(tls);
        }
        transport.start(listener, recorder.clone(), recorder.clone());
        Self { transport, recorder, ended }
    }

    pub(crate) async fn stop(&self) {
        self.ended.cancel();
        self.transport.stopped().await;
    }

    pub(crate) fn ask(&self, to: u64, lane: Lane, body: &str, timeout: Duration) -> ResponseFuture {
        let to = Address { node: NodeId(to), shard: ShardId(3), replica: ReplicaId(4) };
        self.transport.ask(to, lane, Bytes::copy_from_slice(body.as_bytes()), timeout)
    }

    /// Retries a request until it succeeds; the connection may not exist yet.
    pub(crate) async fn reach(&self, to: u64) {
        let deadline = Instant::now() + LONG;
        while let Err(error) = self.ask(to, Lane::Appends, "reach", LONG).await {
            assert!(Instant::now() < deadline, "n{to} is unreachable: {error}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Starts nodes 1 to `count` and waits until they reach each other.
pub(crate) async fn cluster(net: &MemoryNet, count: u64) -> Vec<Node> {
    let all: Vec<_> = (1..=count).map(|node| known(node, 1)).collect();
    let mut nodes = Vec::new();
    for own in &all {
        nodes.push(Node::start(net, settings(own.clone(), &all)).await);
    }
    for from in &nodes {
        for to in (1..=count).filter(|to| *to != from.transport.local_node().node) {
            from.reach(to).await;
        }
    }
    nodes
}

/// Polls until the condition holds.
pub(crate) async fn until(what: &str, holds: impl FnMut() -> bool) {
    until_within(what, LONG, Duration::from_millis(1), holds).await;
}

pub(crate) fn unreachable(answer: Result<Bytes, TransportError>) -> String {
    match answer {
        Err(TransportError::Unreachable(why) | TransportError::NotSent(why)) => why,
        other => panic!("expected an unreachable error: {other:?}"),
    }
}
