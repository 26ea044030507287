//! Implements RPC and discovery between nodes.
//!
//! Provides the raft crate's `Transport`, and treats the groups' messages as opaque bytes.
//!
//! # How it works
//!
//! Every node keeps four connections, or lanes, to every other node (see [`Connection`]), so that
//! snapshots do not delay entries and entries do not delay heartbeats. A node sends requests on the
//! connections that it dialled and receives the responses on the same ones.
//!
//! *Requests* are enqueued under one lock and return a future. The lane's task sends everything
//! queued as one `Envelope`, in one frame and one write. Responses return the same way, in any
//! order, matched by call id. Each lane limits the requests and bytes in flight, and every request
//! has a timeout. When a connection breaks or times out, all its requests fail immediately, as do
//! new ones while the peer is down. Requests are never resent, so none arrives twice or out of
//! order: on reconnect, the old connection is closed before the first request of the new one is
//! dispatched.
//!
//! *Entries and snapshots* are paced by a `window`, so that they do not fill the buffers of a slow
//! link, where heartbeats would wait behind them. Their order holds within each shard, and their
//! timeouts run from their arrival.
//!
//! *Identity* is tracked in `directory`. The first frame in each direction carries the cluster id,
//! node id, start count, incarnation, and the recipient's recorded start history (`start_history`).
//! Addresses are not identity: a node's latest start wins once the previous one has disconnected.
//! Known nodes are gossiped with every Hello, and changes with the next control envelope. A cluster
//! that restarts at new addresses therefore reconnects as long as one known address is still valid.
//!
//! *Names* are looked up for each dial, but their last known addresses serve while the name server
//! is late. `padding` finds links that drop only large packets, and `outage` records why a peer
//! cannot be dialled.
//!
//! *Versions* are in the Hello too. Both ends refuse a node two or more minor versions away.
//!
//! *Encryption* lies below the framing, in `socket`. A certificate proves that the other end is a
//! node; which one, its Hello says. `renewal` replaces connections when a certificate changes.
//! Without credentials, or with `listen.insecure`, any process that reaches the peer listener is
//! trusted.

mod frame;

mod directory;

mod message;

mod window;

mod pieces;

mod pacer;

mod meter;

mod lane;

mod gate;

mod peer;

mod leases;
mod hub;

mod start_history;

mod socket;

mod padding;

mod handshake;

mod outage;

mod renewal;

mod dial;

mod outbox;

mod link_test;

mod accept;

mod seed;

mod inquiry;

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{KnownNode, Start};
use coracle_raft::lease::Timing;
use coracle_raft::network::transport::{
    Address, LinkTest, ResponseFuture, SlowLink, Transport, TransportError,
};
use coracle_raft::types::NodeId;
use coracle_storage_env::exec::Exec;
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use hub::{Inbound, PeerEvents};
pub use inquiry::Introduction;
pub use message::Connection;
pub use outage::Reach;
pub use peer::PeerStatus;

use coracle_server_base::net::{Listener, Net};
use coracle_server_security::tls::Tls;

use directory::{Directory, DirectoryChanges};
use hub::{Handlers, Hub};
use lane::ResponseHandle;
use message::{PeerRequest, PeerResponse};

/// Bytes per second from which a congested link is merely busy: it empties a full lane within the
/// time for which a leader waits for a commit.
const FAST_RATE: u64 = 8 << 20;

/// Round trips of a request to a group: its own, and one in which the group confirms or commits.
const REQUEST_ROUND_TRIPS: u32 = 2;
/// Round trips of a cluster command: its own, and three for the entries of a membership change.
const COMMAND_ROUND_TRIPS: u32 = 4;
/// Round trips that open a connection: TCP, TLS and the Hellos.
const DIAL_ROUND_TRIPS: u32 = 3;

/// Initial settings of a transport.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The cluster; empty before `init` or `join`.
    pub cluster_id: String,
    /// This node: its id (0 before `init` or `join`), advertised addresses, synced start count, and
    /// a random non-zero incarnation for this process.
    pub local: KnownNode,
    /// Nodes reported through [`PeerEvents::on_discovered`] before the restart.
    pub known_peers: Vec<KnownNode>,
    /// Seed for the reconnect jitter.
    pub seed: u64,
    /// Whether [`PeerTransport::partition_from`] does anything.
    pub fault_injection: bool,
}

/// Recipient of a cluster command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// A known node, over its control connection.
    Node(NodeId),
    /// The node at this peer address, over a dedicated connection.
    Address(String),
}

/// A node's transport to its peers. Cheap to clone; stops when its token is cancelled.
#[derive(Clone)]
pub struct PeerTransport {
    hub: Arc<Hub>,
    fault_injection: bool,
}

impl PeerTransport {
    /// Creates a transport that can be passed to the group host, but is inactive until
    /// [`start`](Self::start). Its tasks stop when `stop` is cancelled.
    pub fn new(
        settings: Settings,
        net: Arc<dyn Net>,
        exec: Arc<dyn Exec>,
        stop: CancellationToken,
    ) -> Self {
        let Settings { cluster_id, local, known_peers, seed, fault_injection } = settings;
        let mut directory = Directory::new(cluster_id, local);
        directory.learn_all(&known_peers, Instant::now(), &mut DirectoryChanges::default());
        Self { hub: Arc::new(Hub::new(directory, net, exec, seed, stop)), fault_injection }
    }

    /// Names this node's lease to its peers. Call it before starting the transport.
    pub fn name_lease(&self, lease: Duration) {
        assert!(self.hub.leases.own.set(lease).is_ok(), "a process has one lease");
    }

    /// Lengthens the timeouts for the round trip of `timing`, so that callers name those that suit
    /// nearby nodes. Only [`Self::forward`] keeps its timeout, which is a client's. Call it before
    /// starting the transport.
    pub fn set_timing(&self, timing: Timing) {
        assert!(self.hub.timing.set(timing).is_ok(), "a process has one timing");
    }

    /// Encrypts all connections. Call it before starting the transport.
    pub fn use_tls(&self, tls: Arc<Tls>) {
        assert!(!self.hub.started(), "TLS is enabled before the start");
        assert!(self.hub.tls.set(tls).is_ok(), "TLS is enabled once");
    }

    /// Restores the result of [`Self::peer_starts`] from before the restart. Call it before
    /// starting the transport.
    pub fn restore_starts(&self, starts: Vec<(NodeId, Start)>) {
        *self.hub.restored_starts.lock() = starts;
    }

    /// Returns the peers' recent start histories.
    pub fn peer_starts(&self) -> Vec<(NodeId, Start)> {
        let peers = self.hub.peers();
        let starts = |(node, peer): (&NodeId, &Arc<peer::Peer>)| {
            let node = *node;
            peer.starts().into_iter().map(move |start| (node, start))
        };
        peers.iter().flat_map(starts).collect()
    }

    /// Begins to dial the known nodes and to accept. Call it once.
    pub fn start(
        &self,
        listener: Box<dyn Listener>,
        inbound: Arc<dyn Inbound>,
        events: Arc<dyn PeerEvents>,
    ) {
        self.hub.set_handlers(Handlers { inbound, events });
        self.hub.add_peers();
        self.hub.spawn("peer listener", accept::run(self.hub.clone(), listener));
    }

    /// Gives the node its identity, once. Call it when the identity is durable.
    pub fn set_identity(&self, cluster_id: &str, node: NodeId) {
        let changes = self.hub.directory(|directory| directory.set_identity(cluster_id, node));
        self.hub.identity_set.notify_waiters();
        self.hub.apply_changes(&changes);
    }

    /// Raises this node's start count. Reopens all connections, so that no peer keeps recording it
    /// under the old count.
    pub fn raise_start_count(&self, start_count: u64) {
        if !self.hub.directory(|directory| directory.raise_start_count(start_count)) {
            return;
        }
        for peer in self.hub.peers().values() {
            self.hub.gates.close(peer.node, u64::MAX);
            peer.redial();
        }
    }

    /// Closes the connections to nodes whose program does not know `version`. Call it once
    /// [`PeerEvents::required_version`] has reached that, so that they cannot return.
    pub fn disconnect_older(&self, version: u32) {
        // Without an incarnation, the node has not shaken hands.
        let is_older = |known: &KnownNode| known.incarnation != 0 && known.newest_version < version;
        for known in self.peers().into_iter().filter(is_older) {
            self.hub.gates.close(NodeId(known.node), u64::MAX);
            if let Some(peer) = self.hub.peer(NodeId(known.node)) {
                peer.redial();
            }
        }
    }

    /// Never slows the dials of a seed because it is silent or its node has left. An empty node
    /// there would create a second cluster by itself, unless a member dials it within seconds.
    pub fn guard_seed(&self, address: &str) {
        self.hub.guarded.lock().insert(address.to_owned());
    }

    /// Keeps dialling this seed address until a member of the cluster answers.
    pub fn dial_seed(&self, address: &str) {
        assert!(self.hub.started(), "seeds are dialled after the start");
        self.hub.spawn("seed", seed::run(self.hub.clone(), address.to_owned()));
    }

    /// Asks the nodes at `address`, which may include this one, to describe themselves. They record
    /// nothing. Returns the answers that arrive by `deadline`, plus the round trips of a dial.
    /// Works before the start too.
    pub fn inquire(
        &self,
        address: &str,
        deadline: Instant,
    ) -> BoxFuture<'static, Vec<Introduction>> {
        let (hub, address) = (self.hub.clone(), address.to_owned());
        let deadline = deadline + hub.timing().stretch(Duration::ZERO, DIAL_ROUND_TRIPS);
        Box::pin(async move { inquiry::run(&hub, &address, deadline).await })
    }

    /// Records a node learned from another source, if it is new or has a higher start count.
    pub fn learn_node(&self, known: &KnownNode) {
        let mut changes = DirectoryChanges::default();
        let gossip = std::slice::from_ref(known);
        self.hub.directory(|directory| directory.learn_all(gossip, Instant::now(), &mut changes));
        self.hub.apply_changes(&changes);
    }

    /// Disconnects a removed node, drops its state, and rejects it from now on, also in gossip.
    /// This is not persistent: after a restart, the caller must repeat it for removed nodes that
    /// appear in [`peers`](Self::peers). Repeated calls are cheap.
    pub fn forget(&self, node: NodeId) {
        self.hub.forget(node);
    }

    /// Returns the other known members with their latest addresses.
    pub fn peers(&self) -> Vec<KnownNode> {
        self.hub.directory(|directory| directory.nodes().cloned().collect())
    }

    /// Returns whether `node` has reported a copied data directory since this node started. The
    /// copy may have been verified since.
    pub fn was_copy(&self, node: NodeId) -> bool {
        self.hub.peer(node).is_some_and(|peer| peer.was_copy())
    }

    /// Returns recently discovered nodes without a cluster, known directly or through one hop of
    /// gossip.
    pub fn unjoined(&self) -> Vec<KnownNode> {
        self.hub.directory(|directory| directory.unjoined(Instant::now()))
    }

    /// Returns recently discovered cluster members, known directly or through gossip, while this
    /// node has no cluster.
    pub fn join_targets(&self) -> Vec<KnownNode> {
        self.hub.directory(|directory| directory.join_targets(Instant::now()))
    }

    /// Returns the [`join_targets`](Self::join_targets) in the cluster that a seed has led to, or
    /// that [`choose_cluster_of`](Self::choose_cluster_of) has named.
    pub fn chosen_targets(&self) -> Vec<KnownNode> {
        self.hub.directory(|directory| directory.chosen_targets(Instant::now()))
    }

    /// Returns the cluster of the [`join_targets`](Self::join_targets), which claims this node.
    pub fn claim(&self) -> Option<coracle_proto::v1::Claim> {
        self.hub.directory(|directory| directory.claim(Instant::now()))
    }

    /// Lets this node join the cluster of a member that has just sent it a command.
    pub fn choose_cluster_of(&self, member: &KnownNode) {
        self.hub.directory(|directory| directory.choose_cluster_of(member));
    }

    /// Returns this node's advertised identity and addresses.
    pub fn local_node(&self) -> KnownNode {
        self.hub.directory(|directory| directory.local().clone())
    }

    /// Returns the time since the last contact with `node`; `None` if there was none since startup.
    pub fn since_contact(&self, node: NodeId) -> Option<Duration> {
        self.hub.peers().get(&node)?.since_contact()
    }

    /// Returns whether another node is reached, and if not, whether it may be running.
    pub fn reach(&self, node: NodeId) -> Reach {
        self.hub.peer(node).map_or(Reach::Down, |peer| outage::reach(&self.hub, &peer))
    }

    /// Returns how many requests to the present peers have timed out.
    pub fn timeouts(&self) -> u64 {
        let peers = self.hub.peers();
        peers.values().flat_map(|peer| peer.lanes()).map(|lane| lane.timeouts()).sum()
    }

    /// Returns the number and bytes of unanswered requests to other nodes.
    pub fn in_flight(&self) -> [u64; 2] {
        let peers = self.hub.peers();
        let lanes = peers.values().flat_map(|peer| peer.lanes());
        lanes.fold([0, 0], |[requests, bytes], lane| {
            let [more, more_bytes] = lane.in_flight();
            [requests + more, bytes + more_bytes]
        })
    }

    /// Returns the connection status of every known node.
    pub fn status(&self) -> Vec<PeerStatus> {
        let peers = self.hub.peers();
        let status = |known: KnownNode| {
            let peer = peers.get(&NodeId(known.node))?;
            let up = peer.lanes().iter().filter(|lane| lane.is_up());
            Some(PeerStatus {
                dialled: up.map(|lane| lane.connection()).collect(),
                accepted: self.hub.gates.lanes_of(peer.node),
                since_contact: peer.since_contact(),
                unreached: peer.unreached.lock().clone(),
                dial_error: peer.outage.lock().as_ref().map(|outage| outage.error.clone()),
                sent_bytes_per_second: peer.lanes().iter().map(|lane| lane.sent_per_second()).sum(),
                known,
            })
        };
        self.peers().into_iter().filter_map(status).collect()
    }

    /// Returns the peers for which entries or snapshots wait because the link is too slow.
    pub fn slow_links(&self) -> Vec<SlowLink> {
        let slow_link = |peer: &Arc<peer::Peer>| {
            let rates = peer.lanes().iter().filter_map(|lane| lane.congested_rate());
            let bytes_per_second = rates.reduce(u64::saturating_add)?;
            (bytes_per_second < FAST_RATE).then_some(SlowLink { node: peer.node, bytes_per_second })
        };
        self.hub.peers().values().filter_map(slow_link).collect()
    }

    /// Forwards a client request to `node`.
    pub fn forward(&self, node: NodeId, body: Bytes, timeout: Duration) -> ResponseFuture {
        self.send_forward(node, PeerRequest::Forward(body), timeout)
    }

    /// Like [`PeerTransport::forward`], for a wait. The renewal of its connection may fail it.
    pub fn forward_wait(&self, node: NodeId, body: Bytes, timeout: Duration) -> ResponseFuture {
        self.send_forward(node, PeerRequest::Wait(body), timeout)
    }

    fn send_forward(&self, to: NodeId, request: PeerRequest, timeout: Duration) -> ResponseFuture {
        match self.enqueue(to, Connection::Forward, request, timeout) {
            Ok(handle) => Box::pin(bytes_of(handle)),
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    /// Sends a cluster command, and returns its answer.
    pub fn command(
        &self,
        target: Target,
        command: Kind,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Kind, TransportError>> {
        let timeout = self.hub.timing().stretch(timeout, COMMAND_ROUND_TRIPS);
        let node = match target {
            Target::Node(node) => node,
            Target::Address(address) => {
                let hub = self.hub.clone();
                let timeout = hub.timing().stretch(timeout, DIAL_ROUND_TRIPS);
                return Box::pin(
                    async move { seed::command(&hub, &address, command, timeout).await },
                );
            }
        };
        match self.enqueue(node, Connection::Control, PeerRequest::Command(command), timeout) {
            Ok(handle) => Box::pin(async move {
                match handle.response().await? {
                    PeerResponse::Command(kind) => Ok(kind),
                    PeerResponse::Bytes(_) => Err(mismatched()),
                }
            }),
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    /// Partitions this node from exactly `nodes`, in both directions, until the next call. Returns
    /// false if fault injection is disabled.
    pub fn partition_from(&self, nodes: BTreeSet<NodeId>) -> bool {
        if self.fault_injection {
            self.hub.partition(nodes);
        }
        self.fault_injection
    }

    /// Waits for all tasks to exit after the transport's token is cancelled.
    pub async fn stopped(&self) {
        self.hub.stopped().await;
    }

    fn enqueue(
        &self,
        node: NodeId,
        connection: Connection,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<ResponseHandle, TransportError> {
        match self.hub.peer(node) {
            Some(peer) => peer.lane(connection).enqueue(request, timeout, self.hub.timing()),
            None => Err(TransportError::NotSent(format!("node {node} is not known here"))),
        }
    }
}

impl Transport for PeerTransport {
    fn ask(
        &self,
        to: Address,
        lane: coracle_raft::network::transport::Lane,
        request: Bytes,
        timeout: Duration,
    ) -> ResponseFuture {
        use coracle_raft::network::transport::Lane;
        let (connection, lingers) = match lane {
            Lane::Control => (Connection::Control, false),
            Lane::Heartbeat => (Connection::Control, true),
            Lane::Appends => (Connection::Appends, false),
            Lane::Bulk => (Connection::Bulk, false),
        };
        let request = PeerRequest::Group { to, body: request, lingers };
        let timeout = self.hub.timing().stretch(timeout, REQUEST_ROUND_TRIPS);
        match self.enqueue(to.node, connection, request, timeout) {
            Ok(handle) => Box::pin(bytes_of(handle)),
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    fn lease_of(&self, node: NodeId) -> Duration {
        self.hub.leases.of(node)
    }

    fn widen(&self, window: usize) -> usize {
        self.hub.timing().widen(window)
    }

    fn slow_links(&self) -> Vec<SlowLink> {
        PeerTransport::slow_links(self)
    }

    fn test_link(&self, test: LinkTest) -> BoxFuture<'static, Option<bool>> {
        let hub = self.hub.clone();
        Box::pin(async move { link_test::ask(&hub, test).await })
    }
}

async fn bytes_of(handle: ResponseHandle) -> Result<Bytes, TransportError> {
    match handle.response().await? {
        PeerResponse::Bytes(bytes) => Ok(bytes),
        PeerResponse::Command(_) => Err(mismatched()),
    }
}

fn mismatched() -> TransportError {
    TransportError::Unreachable("the response kind does not match the request".into())
}
