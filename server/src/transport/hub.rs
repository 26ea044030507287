//! Holds the state shared by all peer connections: the directory, the peers, the handlers and
//! injected partitions.
//!
//! The tasks that do I/O are in `dial`, `accept` and `seed`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{Envelope, GroupMessage, Hello, KnownNode, Memory, NodeFacts, Start};
use coracle_raft::lease::Timing;
use coracle_raft::types::NodeId;
use coracle_server_base::net::{Names, Net};
use coracle_server_security::tls::Tls;
use coracle_storage_env::exec::Exec;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::directory::{Directory, DirectoryChanges, LinkAccess};
use super::frame::LinkError;
use super::gate::Gates;
use super::leases::Leases;
use super::message::Connection;
use super::peer::Peer;

/// Silence after which a peer is listed as unreached. It is less than the 5 s after which the others
/// miss that peer, so that they do not take a node that is down for a broken link of their own.
const UNREACHED_AFTER: Duration = Duration::from_secs(3);

/// Refusals remembered so that each is logged once.
const REFUSALS_MAX: usize = 1024;

/// Handler of requests from other nodes.
///
/// Methods are called in each connection's arrival order and must not block: the call enqueues the
/// request, and the returned future awaits the response. All futures of a connection run on one
/// task, so long computations belong elsewhere. A future is dropped when its connection breaks. The
/// call itself, unlike the future, must not use `learn_node`, `forget` or `partition`, which would
/// deadlock.
pub trait Inbound: Send + Sync + 'static {
    /// Handles a request to a replica. The sender sees an error as `Unreachable`.
    fn group_request(
        &self,
        from: NodeId,
        request: GroupMessage,
    ) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Handles a forwarded client request.
    fn forward(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Handles a cluster command. `from.node` is 0 while the sender has no cluster; none of `from`
    /// is authenticated.
    fn command(&self, from: KnownNode, command: Kind) -> BoxFuture<'static, Kind>;
}

/// Callbacks for peer events. They run on the connections' tasks and must not block.
pub trait PeerEvents: Send + Sync + 'static {
    /// Reports a broken control or appends connection. Called once until the node reconnects.
    fn on_disconnect(&self, node: NodeId);

    /// Reports a new or restarted node. Persist it, and pass it in
    /// [`Settings::known_peers`](super::Settings::known_peers) after a restart. Calls can arrive out of order;
    /// the higher start count is newer.
    fn on_discovered(&self, node: &KnownNode);

    /// Reports a node's removal ([`PeerTransport::forget`](super::PeerTransport::forget)). Its
    /// state can be dropped, since ids are never reused.
    fn on_removed(&self, node: NodeId);

    /// Returns the status to send with heartbeats.
    fn facts(&self) -> NodeFacts;

    /// Handles another node's status.
    fn on_facts(&self, node: NodeId, facts: NodeFacts, at: Instant);

    /// Returns the last durable batch of this node's log; 0 if there is none.
    fn log_end(&self) -> u64 {
        0
    }

    /// Returns the version of formats that another node's program must know to connect.
    fn required_version(&self) -> u32 {
        0
    }

    /// Returns whether this node runs on an unverified copy of a data directory. Peers treat it as
    /// a guest meanwhile.
    fn is_copy(&self) -> bool {
        false
    }

    /// Returns whether a recovery has given a node up as lost.
    fn is_lost(&self, _node: NodeId) -> bool {
        false
    }

    /// Returns whether a node is decommissioned or gone.
    fn has_left(&self, _node: NodeId) -> bool {
        false
    }

    /// Reports that a node of this cluster refuses this one, which a recovery has given up.
    fn on_shut_out(&self, _by: NodeId) {}

    /// Handles a peer's record of this node's starts.
    fn on_start_history(&self, _by: NodeId, _history: &Memory) {}

    /// Reports another process with this node's id and an equal or higher start count. One of the
    /// two directories is a copy, and peers reject one of them.
    fn on_superseded(&self, by: &KnownNode);
}

pub(crate) struct Handlers {
    pub(crate) inbound: Arc<dyn Inbound>,
    pub(crate) events: Arc<dyn PeerEvents>,
}

pub(crate) struct Hub {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) names: Names,
    /// Empty on a node without credentials.
    pub(crate) tls: OnceLock<Arc<Tls>>,
    exec: Arc<dyn Exec>,
    pub(crate) seed: u64,
    /// The origin of the periods that the windows of all connections share.
    pub(crate) started: Instant,
    pub(crate) stop: CancellationToken,
    /// Wakes the seed tasks, which can connect as a member once the node has an identity.
    pub(crate) identity_set: Notify,
    tasks: TaskTracker,
    handlers: OnceLock<Handlers>,
    directory: Mutex<Directory>,
    peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    /// Held while `peers` changes.
    peers_lock: Mutex<()>,
    pub(crate) gates: Gates,
    pub(crate) leases: Leases,
    pub(crate) timing: OnceLock<Timing>,
    /// See [`PeerTransport::guard_seed`](super::PeerTransport::guard_seed).
    pub(crate) guarded: Mutex<BTreeSet<String>>,
    /// The advertised names that have led to a member, each with the address that it had then.
    pub(crate) proven_names: Mutex<BTreeMap<String, String>>,
    partition: Mutex<BTreeSet<NodeId>>,
    refusals: Mutex<BTreeSet<(String, String)>>,
    /// Peers' start histories loaded at startup.
    pub(crate) restored_starts: Mutex<Vec<(NodeId, Start)>>,
}

impl Hub {
    pub(crate) fn new(
        directory: Directory,
        net: Arc<dyn Net>,
        exec: Arc<dyn Exec>,
        seed: u64,
        stop: CancellationToken,
    ) -> Self {
        Self {
            net,
            names: Names::new(),
            tls: OnceLock::new(),
            exec,
            seed,
            started: Instant::now(),
            stop,
            identity_set: Notify::new(),
            tasks: TaskTracker::new(),
            handlers: OnceLock::new(),
            directory: Mutex::new(directory),
            peers: ArcSwap::default(),
            peers_lock: Mutex::new(()),
            gates: Gates::default(),
            leases: Leases::default(),
            timing: OnceLock::new(),
            guarded: Mutex::default(),
            proven_names: Mutex::default(),
            partition: Mutex::new(BTreeSet::new()),
            refusals: Mutex::default(),
            restored_starts: Mutex::default(),
        }
    }

    pub(crate) fn set_handlers(&self, handlers: Handlers) {
        assert!(self.handlers.set(handlers).is_ok(), "a transport is started once");
    }

    pub(crate) fn handlers(&self) -> &Handlers {
        self.handlers.get().expect("tasks begin after the start, which sets the handlers")
    }

    pub(crate) fn started(&self) -> bool {
        self.handlers.get().is_some()
    }

    /// Spawns a task that ends with the transport.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        let task = async move {
            stop.run_until_cancelled(task).await;
        };
        self.exec.spawn(name, Box::pin(self.tasks.track_future(task)));
    }

    /// Waits until all tasks are gone.
    pub(crate) async fn stopped(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    pub(crate) fn directory<T>(&self, access: impl FnOnce(&mut Directory) -> T) -> T {
        access(&mut self.directory.lock())
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.load().get(&node).cloned()
    }

    pub(crate) fn peers(&self) -> Arc<BTreeMap<NodeId, Arc<Peer>>> {
        self.peers.load_full()
    }

    /// Lists the peers that this node has not dialled, that have not dialled it, or that are silent.
    /// With these lists, a peer tells a broken link from a node that is down.
    pub(crate) fn unreached(&self) -> Vec<u64> {
        let is_linked = |peer: &Peer| {
            peer.lane(Connection::Control).is_up()
                && peer.since_contact().is_some_and(|silence| silence <= UNREACHED_AFTER)
                && self.gates.lanes_of(peer.node).contains(&Connection::Control)
        };
        self.peers().values().filter(|peer| !is_linked(peer)).map(|peer| peer.node.0).collect()
    }

    /// Returns the node's timeouts; the default ones if none were set.
    pub(crate) fn timing(&self) -> Timing {
        self.timing.get().copied().unwrap_or_default()
    }

    /// Checks and records a Hello atomically, so that of two copies of a node that connect at once,
    /// one is rejected.
    pub(crate) fn admit(
        self: &Arc<Self>,
        hello: &Hello,
        expected: u64,
    ) -> Result<LinkAccess, LinkError> {
        if hello.from.as_ref().is_some_and(|from| self.is_partitioned(NodeId(from.node))) {
            return Err(LinkError::Cut);
        }
        let now = Instant::now();
        let wait_reason = self.wait_reason(hello);
        let filtered = &self.without_duplicates(hello, wait_reason.is_some());
        let required = self.handlers.get().map_or(0, |it| it.events.required_version());
        let (access, changes) = self.directory(|directory| {
            let access = directory.check_hello(hello, expected);
            let access = access.and_then(|access| check_version(hello, required).map(|()| access));
            let access = wait_reason.map_or(access, |why| Err(LinkError::Refused(why)));
            let changes = directory.learn_hello(filtered, access.is_ok(), now);
            (access, changes)
        });
        self.apply_changes(&changes);
        self.report_start_history(hello);
        // An unverified copy is a guest, whichever side dialled.
        let is_copy = self.started() && self.handlers().events.is_copy();
        access.map(|access| if is_copy { LinkAccess::Guest } else { access })
    }

    /// Processes the gossip and status in a member's envelope.
    pub(crate) fn on_envelope(
        self: &Arc<Self>,
        peer: &Peer,
        from: &KnownNode,
        envelope: &mut Envelope,
    ) {
        peer.record_start(from, envelope.log_end);
        envelope.known.retain(|known| self.connected_start(known).is_none());
        if !envelope.known.is_empty() {
            let mut changes = DirectoryChanges::default();
            let now = Instant::now();
            self.directory(|directory| directory.learn_all(&envelope.known, now, &mut changes));
            self.apply_changes(&changes);
        }
        peer.record_contact();
        if let Some(mut facts) = envelope.facts.take() {
            if facts.lists_unreached {
                self.record_unreached(peer, std::mem::take(&mut facts.unreached));
            }
            self.handlers().events.on_facts(peer.node, facts, Instant::now());
        } else if !envelope.messages.is_empty() {
            // Requests and responses both arrive here, so both nodes send their status. It uses the
            // control connection, where no entries delay the clock reading.
            peer.lane(Connection::Control).request_facts();
        }
    }

    /// Stores the sorted list of the nodes that `peer` does not reach, and suspects the new ones.
    fn record_unreached(&self, peer: &Peer, unreached: Vec<u64>) {
        let mut stored = peer.unreached.lock();
        if let Some(before) = &*stored {
            let new = unreached.iter().filter(|node| before.binary_search(node).is_err());
            new.filter_map(|node| self.peer(NodeId(*node))).for_each(|lost| lost.suspect());
        }
        *stored = Some(unreached);
    }

    /// Applies directory changes: adds peers, redials new addresses, and triggers gossip.
    pub(crate) fn apply_changes(self: &Arc<Self>, changes: &DirectoryChanges) {
        if !self.started() {
            return;
        }
        if let Some(by) = &changes.superseded {
            self.handlers().events.on_superseded(by);
        }
        if changes.changed.is_empty() {
            return;
        }
        for known in &changes.changed {
            self.handlers().events.on_discovered(known);
            self.gates.close(NodeId(known.node), known.start_count);
            match self.peer(NodeId(known.node)) {
                Some(peer) => peer.redial(),
                None => self.add_peer(NodeId(known.node)),
            }
        }
        for peer in self.peers().values() {
            peer.lane(Connection::Control).force_send();
        }
    }

    /// Creates the peer of a known node. Returns `None` if it exists or the node is unknown.
    pub(super) fn insert_peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        let _guard = self.peers_lock.lock();
        let mut peers = BTreeMap::clone(&self.peers.load());
        // The node may have been removed meanwhile.
        let is_known = self.directory(|directory| directory.get(node).is_some());
        if peers.contains_key(&node) || !is_known {
            return None;
        }
        let peer = Arc::new(Peer::new(node, self.stop.child_token(), self.restored_starts(node)));
        peers.insert(node, peer.clone());
        self.peers.store(Arc::new(peers));
        Some(peer)
    }

    /// See [`PeerTransport::forget`](super::PeerTransport::forget).
    pub(crate) fn forget(&self, node: NodeId) {
        // Update the directory first, so that the peer cannot be re-added concurrently.
        if !self.directory(|directory| directory.forget(node)) {
            return;
        }
        let removed = {
            let _guard = self.peers_lock.lock();
            let mut peers = BTreeMap::clone(&self.peers.load());
            let removed = peers.remove(&node);
            self.peers.store(Arc::new(peers));
            removed
        };
        if let Some(peer) = removed {
            peer.stop.cancel();
        }
        self.gates.close(node, u64::MAX);
        if let Some(handlers) = self.handlers.get() {
            handlers.events.on_removed(node);
        }
    }

    /// Handles a broken connection to `peer`.
    pub(crate) fn on_disconnect(&self, peer: &Peer, lane: Connection, why: &LinkError) {
        peer.suspect();
        let is_reported = matches!(lane, Connection::Control | Connection::Appends);
        if is_reported
            && !self.stop.is_cancelled()
            && !peer.stop.is_cancelled()
            && peer.mark_disconnected()
        {
            tracing::info!(node = %peer.node, connection = ?lane, %why, "connection lost");
            self.handlers().events.on_disconnect(peer.node);
        }
    }

    pub(crate) fn is_partitioned(&self, node: NodeId) -> bool {
        self.partition.lock().contains(&node)
    }

    pub(crate) fn partition(&self, nodes: BTreeSet<NodeId>) {
        let before = std::mem::replace(&mut *self.partition.lock(), nodes.clone());
        for node in nodes.union(&before) {
            if nodes.contains(node) {
                self.gates.close(*node, u64::MAX);
            }
            if let Some(peer) = self.peer(*node) {
                peer.redial();
            }
        }
    }

    /// Returns why this side closed a connection.
    pub(crate) fn close_reason(&self, node: NodeId) -> LinkError {
        if self.is_partitioned(node) { LinkError::Cut } else { LinkError::Replaced }
    }

    /// Logs a refusal, once for each party and reason. One host can alternate between reasons.
    pub(crate) fn log_refusal(&self, who: &str, why: &LinkError) {
        let LinkError::Refused(why) = why else { return };
        let (mut refusals, refusal) = (self.refusals.lock(), (who.to_owned(), why.clone()));
        if refusals.contains(&refusal) {
            return;
        }
        if refusals.len() >= REFUSALS_MAX {
            refusals.clear();
        }
        refusals.insert(refusal);
        tracing::warn!(who, why, "a connection between nodes was refused");
    }

    pub(crate) fn clear_refusal(&self, who: &str) {
        self.refusals.lock().retain(|(party, _)| party != who);
    }
}

/// Refuses a sender whose program does not know the `required` version of formats. Both ends log
/// the error, so it takes neither's view.
fn check_version(hello: &Hello, required: u32) -> Result<(), LinkError> {
    let newest = hello.from.as_ref().map_or(0, |from| from.newest_version);
    if newest >= required {
        return Ok(());
    }
    Err(LinkError::Refused(format!(
        "the cluster requires version {required}, but one of the two nodes runs a program that \
         knows versions up to {newest}: upgrade that node"
    )))
}
