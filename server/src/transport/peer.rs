//! Holds the state of one peer: its four lanes, last contact and recent starts.
//!
//! Addresses are in `directory`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use coracle_proto::credentials::Sha256;
use coracle_proto::peer::{KnownNode, Start};
use coracle_raft::types::NodeId;
use coracle_server_security::tls::PeerSession;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::lane::LaneQueue;
use super::message::Connection;
use super::outage::Outage;

/// Starts recorded per peer. More than one, because a start may exit before it has been checked
/// against the previous one.
const STARTS_MAX: usize = 4;

/// Connection status of a peer.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The node, with its newest addresses. Its version is empty until this process learns it.
    pub known: KnownNode,
    /// Open outbound connections.
    pub dialled: Vec<Connection>,
    /// Open inbound connections.
    pub accepted: Vec<Connection>,
    /// Monotonic time since the last message; `None` if there was none since startup.
    pub since_contact: Option<Duration>,
    /// Bytes of requests and responses recently sent to it.
    pub sent_bytes_per_second: u64,
    /// The nodes to which it has no working link; `None` if it has not listed them.
    pub unreached: Option<Vec<u64>>,
    /// Why the last dial of the control connection failed; `None` if it succeeded.
    pub dial_error: Option<String>,
}

pub(crate) struct Peer {
    pub(crate) node: NodeId,
    lanes: [Arc<LaneQueue>; Connection::ALL.len()],
    /// Ends the tasks of the lanes: the node was forgotten, or the transport ends.
    pub(crate) stop: CancellationToken,
    /// Closes the current connections; the lanes' tasks then redial.
    close_token: Mutex<CancellationToken>,
    created: Instant,
    /// Last contact in milliseconds after `created`, plus one; 0 means never.
    last_contact_ms: AtomicU64,
    /// Recent starts, oldest first.
    starts: Mutex<Vec<Start>>,
    /// Whether its disconnect was reported and it has not reconnected since.
    disconnected: AtomicBool,
    /// Whether it has reported a copied data directory.
    copied: AtomicBool,
    /// Fingerprint of the chain in its latest inbound TLS connection, and when that was accepted.
    presented: Mutex<Option<(Sha256, Instant)>>,
    /// See [`PeerStatus::unreached`].
    pub(crate) unreached: Mutex<Option<Vec<u64>>>,
    /// `None` unless the last dial of the control connection has failed.
    pub(crate) outage: Mutex<Option<Outage>>,
    /// The host from which it has last dialled this node.
    pub(crate) dials_from: Mutex<Option<String>>,
    /// Calls of [`Peer::suspect`].
    suspicions: AtomicU64,
}

impl Peer {
    pub(crate) fn new(node: NodeId, stop: CancellationToken, starts: Vec<Start>) -> Self {
        Self {
            node,
            lanes: Connection::ALL.map(|connection| Arc::new(LaneQueue::new(connection))),
            close_token: Mutex::new(stop.child_token()),
            stop,
            created: Instant::now(),
            last_contact_ms: AtomicU64::new(0),
            starts: Mutex::new(starts),
            disconnected: AtomicBool::new(false),
            copied: AtomicBool::new(false),
            presented: Mutex::new(None),
            unreached: Mutex::new(None),
            outage: Mutex::new(None),
            dials_from: Mutex::new(None),
            suspicions: AtomicU64::new(0),
        }
    }

    pub(crate) fn lane(&self, connection: Connection) -> &Arc<LaneQueue> {
        &self.lanes[connection as usize]
    }

    pub(crate) fn lanes(&self) -> &[Arc<LaneQueue>] {
        &self.lanes
    }

    /// Returns the token that closes connections dialled from now on.
    pub(crate) fn close_token(&self) -> CancellationToken {
        self.close_token.lock().clone()
    }

    /// Closes the outbound connections and redials immediately, after a peer restart or an injected
    /// partition.
    pub(crate) fn redial(&self) {
        let old = std::mem::replace(&mut *self.close_token.lock(), self.stop.child_token());
        old.cancel();
        self.skip_backoff();
    }

    /// Ends the reconnect backoff of all lanes.
    pub(crate) fn skip_backoff(&self) {
        for lane in &self.lanes {
            lane.skip_backoff();
        }
    }

    /// Has the next envelope on each control connection padded, to test the link.
    pub(crate) fn suspect(&self) {
        self.suspicions.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn suspicions(&self) -> u64 {
        self.suspicions.load(Ordering::Relaxed)
    }

    pub(crate) fn record_contact(&self) {
        let ms = self.created.elapsed().as_millis();
        self.last_contact_ms
            .store(u64::try_from(ms).unwrap_or(u64::MAX - 1) + 1, Ordering::Relaxed);
    }

    pub(crate) fn since_contact(&self) -> Option<Duration> {
        let ms = self.last_contact_ms.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.created.elapsed().saturating_sub(Duration::from_millis(ms)))
    }

    /// Returns how long this process has known the peer.
    pub(crate) fn age(&self) -> Duration {
        self.created.elapsed()
    }

    /// Records the last durable log batch that this start of the peer reported.
    pub(crate) fn record_start(&self, from: &KnownNode, log_end: u64) {
        let (start_count, incarnation) = (from.start_count, from.incarnation);
        let mut starts = self.starts.lock();
        match starts.iter_mut().find(|start| start.start_count == start_count) {
            // Keep the first incarnation: it proves the rollback of a node that repeats this start.
            Some(start) => start.log_end = start.log_end.max(log_end),
            None => {
                // The new process may be of a release that sends no list.
                *self.unreached.lock() = None;
                starts.push(Start { start_count, incarnation, log_end });
                starts.sort_by_key(|start| start.start_count);
                let excess = starts.len().saturating_sub(STARTS_MAX);
                starts.drain(..excess);
            }
        }
    }

    pub(crate) fn starts(&self) -> Vec<Start> {
        self.starts.lock().clone()
    }

    /// Records the certificate of an inbound connection.
    pub(crate) fn record_certificate(&self, session: &PeerSession) {
        *self.presented.lock() = Some((session.remote, Instant::now()));
    }

    /// Returns whether the peer has presented another certificate since `session` began.
    pub(crate) fn has_renewed_since(&self, session: &PeerSession) -> bool {
        let presented = *self.presented.lock();
        presented.is_some_and(|(chain, at)| chain != session.remote && at >= session.started_at)
    }

    pub(crate) fn mark_copied(&self) {
        self.copied.store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_copy(&self) -> bool {
        self.copied.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_connected(&self) {
        self.disconnected.store(false, Ordering::Relaxed);
    }

    /// Marks the peer as disconnected. Returns true only for the first of its connections to break.
    pub(crate) fn mark_disconnected(&self) -> bool {
        !self.disconnected.swap(true, Ordering::Relaxed)
    }
}
