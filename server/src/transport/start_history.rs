//! Exchanges the nodes' records of each other's starts during the handshake.
//!
//! A later start of a node must wait until the earlier one has disconnected, so a copied data
//! directory never displaces its running original. `identity` evaluates the records.

use std::borrow::Cow;
use std::time::Duration;

use coracle_proto::peer::{Hello, KnownNode, Memory, Start};
use coracle_raft::types::NodeId;

use super::hub::Hub;

/// Time without contact before a copy may replace a node. The original may be paused or restarting.
const GONE_AFTER: Duration = Duration::from_secs(10);
/// The same wait if this process never had contact with the node. A running node connects to a
/// newly started one within half a second.
const GONE_AFTER_START: Duration = Duration::from_secs(2);

impl Hub {
    /// Returns a node's start history as loaded at startup.
    pub(crate) fn restored_starts(&self, node: NodeId) -> Vec<Start> {
        self.restored_starts
            .lock()
            .iter()
            .filter(|(id, _)| *id == node)
            .map(|(_, start)| *start)
            .collect()
    }

    /// Adds the copy flag to a Hello, and the recipient's start history if the recipient is known.
    pub(crate) fn complete_hello(&self, hello: &mut Hello, to: u64) {
        // There are no handlers before the transport starts; only dialling by address is possible
        // then.
        hello.copied = self.started() && self.handlers().events.is_copy();
        hello.lease_ms = self.leases.own_ms();
        if to != 0 && !hello.cluster_id.is_empty() {
            hello.memory = Some(self.start_history(NodeId(to)));
        }
    }

    fn start_history(&self, node: NodeId) -> Memory {
        let Some(known) = self.directory(|directory| directory.get(node).cloned()) else {
            return Memory { starts: self.restored_starts(node), connected: false, gone: true };
        };
        let peer = self.peer(node);
        let mut starts = peer.as_ref().map_or_else(Vec::new, |peer| peer.starts());
        if !starts.iter().any(|start| start.start_count == known.start_count) {
            let KnownNode { start_count, incarnation, .. } = known;
            starts.push(Start { start_count, incarnation, log_end: 0 });
        }
        let connected = self.is_connected(node, known.start_count);
        let is_unreachable = peer.is_none_or(|peer| match peer.since_contact() {
            Some(silence) => silence >= GONE_AFTER,
            None => peer.age() >= GONE_AFTER_START,
        });
        // Restored peers have no incarnation, so a rolled-back node that repeats a recorded start
        // is admitted. It must not take its own connection for that of the recorded process.
        let latest = starts.iter().max_by_key(|start| start.start_count);
        let is_latest = latest.is_some_and(|latest| latest.incarnation == known.incarnation);
        Memory { starts, connected: connected && is_latest, gone: !connected && is_unreachable }
    }

    fn is_connected(&self, node: NodeId, start_count: u64) -> bool {
        let dialled =
            || self.peer(node).is_some_and(|peer| peer.lanes().iter().any(|lane| lane.is_up()));
        self.gates.is_connected(node, start_count) || dialled()
    }

    /// Returns the start count of the connected process, if `claimed` claims a later start of the
    /// same node. An exited process closes its connections immediately, and a vanished one times
    /// out within three seconds. A process that only raised its start count does not conflict with
    /// itself.
    pub(crate) fn connected_start(&self, claimed: &KnownNode) -> Option<u64> {
        let node = NodeId(claimed.node);
        let known = self.directory(|directory| directory.get(node).cloned())?;
        let other_process = claimed.incarnation == 0 || claimed.incarnation != known.incarnation;
        let is_later = claimed.start_count > known.start_count && other_process;
        (is_later && self.is_connected(node, known.start_count)).then_some(known.start_count)
    }

    /// Returns why the sender may not replace the connected start yet. An unverified copy connects
    /// as a guest and never waits.
    pub(crate) fn wait_reason(&self, hello: &Hello) -> Option<String> {
        let from = hello.from.as_ref().filter(|_| self.is_same_cluster(hello) && !hello.copied)?;
        self.connected_start(from).map(|start| {
            let node = from.node;
            format!(
                "start {start} of node {node} is connected: a later one has to wait until it is gone"
            )
        })
    }

    /// Removes from a Hello all starts that would displace a connected one, including the sender if
    /// it has to wait.
    pub(crate) fn without_duplicates<'a>(
        &self,
        hello: &'a Hello,
        must_wait: bool,
    ) -> Cow<'a, Hello> {
        let is_duplicate = |known: &KnownNode| self.connected_start(known).is_some();
        if !must_wait && (!self.is_same_cluster(hello) || !hello.known.iter().any(is_duplicate)) {
            return Cow::Borrowed(hello);
        }
        let mut hello = hello.clone();
        hello.from = hello.from.filter(|_| !must_wait);
        hello.known.retain(|known| !is_duplicate(known));
        Cow::Owned(hello)
    }

    /// Passes the peer's record of this node to the event handler. Ignores records meant for an
    /// earlier node at this address, and those from this node itself (through a seed) or from a
    /// copy of it.
    pub(crate) fn report_start_history(&self, hello: &Hello) {
        let local_node = self.directory(|directory| directory.local().node);
        if let (true, Some(history), Some(from)) = (self.started(), &hello.memory, &hello.from)
            && self.is_same_cluster(hello)
            && (hello.to_node == 0 || hello.to_node == local_node)
            && from.node != local_node
        {
            if let Some(peer) = self.peer(NodeId(from.node)).filter(|_| hello.copied) {
                peer.mark_copied();
            }
            self.handlers().events.on_start_history(NodeId(from.node), history);
        }
    }

    fn is_same_cluster(&self, hello: &Hello) -> bool {
        !hello.cluster_id.is_empty()
            && self.directory(|directory| directory.cluster_id() == hello.cluster_id)
    }
}
