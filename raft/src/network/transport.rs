//! Defines the network interface that the node supplies to its groups.
//!
//! The implementation handles addresses, connections, framing and coalescing.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::ReplicaId;
use futures_util::future::BoxFuture;

use super::message::PeerRequest;
use crate::lease::Timing;
use crate::types::{NodeId, ShardId, position};

/// The connection that a message uses. Separate lanes keep snapshots from delaying heartbeats.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    /// Votes, leadership transfers, and requests for read indexes and fixed versions.
    Control,
    /// Heartbeats. Like control messages, but may wait a few milliseconds to be batched across
    /// groups.
    Heartbeat,
    /// Entries.
    Appends,
    /// Snapshots.
    Bulk,
}

/// A message's destination.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The node that holds the replica.
    pub node: NodeId,
    /// The group.
    pub shard: ShardId,
    /// The replica. A node with a different replica of the group responds "unreachable".
    pub replica: ReplicaId,
}

/// A request got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request never left this node.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The node is down, its queue is full, or it does not hold the replica.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The request timed out; it may have been received.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

/// A link that moves bytes, but fewer than wait for it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct SlowLink {
    /// The receiving node.
    pub node: NodeId,
    /// The measured rate of entries and snapshots.
    pub bytes_per_second: u64,
}

/// A test of the link between two other nodes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct LinkTest {
    /// The node that sends.
    pub from: NodeId,
    /// The node that receives.
    pub to: NodeId,
    /// The bytes to send.
    pub bytes: u32,
    /// The time in which they must be acknowledged.
    pub within: Duration,
}

impl LinkTest {
    /// Maximum bytes of a test, as many as a large entry has. A larger test sends no more.
    pub const BYTES_MAX: u32 = 4 << 20;
}

/// Returns the leader's commit index from an encoded append; `None` for other requests.
pub fn append_committed(message: &Bytes) -> Option<u64> {
    match PeerRequest::decode(message.clone()) {
        Ok(PeerRequest::Append { request, .. }) => {
            Some(request.leader_commit.map_or(0, |committed| position(&committed).index))
        }
        _ => None,
    }
}

/// A future for an encoded response.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send>>;

/// A carrier of encoded requests to other nodes.
///
/// Requests on one lane to one replica arrive in the order of the `ask` calls, or not at all. `ask`
/// enqueues immediately; its future only awaits the response, for at most `timeout`. On
/// [`Lane::Appends`] and [`Lane::Bulk`] that time runs from the request's arrival, which may take any
/// time while the link moves bytes. In-flight bytes are bounded per lane, and requests beyond the
/// bound fail immediately.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request and returns a future for its response.
    fn ask(&self, to: Address, lane: Lane, message: Bytes, timeout: Duration) -> ResponseFuture;

    /// Returns the lease that a node named when it last connected; the default one if it named
    /// none.
    fn lease_of(&self, _node: NodeId) -> Duration {
        Timing::default().lease()
    }

    /// Widens a window of chunks as much as the bulk lane has grown: see [`Timing::widen`].
    fn widen(&self, window: usize) -> usize {
        window
    }

    /// Returns the links from this node that are slow now.
    fn slow_links(&self) -> Vec<SlowLink> {
        Vec::new()
    }

    /// Returns whether a link passes `test`; `None` if its nodes cannot run it.
    fn test_link(&self, _test: LinkTest) -> BoxFuture<'static, Option<bool>> {
        Box::pin(std::future::ready(None))
    }
}
