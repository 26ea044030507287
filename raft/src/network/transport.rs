//! Defines the network interface that the node supplies to its groups.
//!
//! The implementation handles addresses, connections, framing and coalescing.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::ReplicaId;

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
/// Requests on one lane to one node arrive in the order of the `ask` calls, or not at all. `ask`
/// enqueues immediately; its future only awaits the response, for at most `timeout`. In-flight
/// bytes are bounded per lane, and requests beyond the bound fail immediately.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request and returns a future for its response.
    fn ask(&self, to: Address, lane: Lane, message: Bytes, timeout: Duration) -> ResponseFuture;

    /// Returns the lease that a node named when it last connected; the default one if it named
    /// none.
    fn lease_of(&self, _node: NodeId) -> Duration {
        Timing::default().lease()
    }
}
