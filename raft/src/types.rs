//! Defines basic Raft types and openraft's type configuration.
//!
//! Replicas refer to nodes by id; the transport resolves addresses.

use std::fmt;

use bytes::Bytes;
pub use coracle_proto::shard_map::{NodeId, ShardId};

pub use crate::position::Position;

use crate::apply::Reply;
use crate::runtime::Runtime;

/// A member's role in its group.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Votes, and counts for the quorum.
    Voter,
    /// A read replica.
    Learner,
}

/// A member's location, used as openraft's `Node`. It has no address, so a cluster can restart at
/// new addresses without a membership change.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MemberNode {
    /// The node that holds the replica.
    pub node: NodeId,
}

/// A placeholder that openraft requires; we never use it.
impl Default for MemberNode {
    fn default() -> Self {
        Self { node: NodeId(0) }
    }
}

impl fmt::Display for MemberNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node.fmt(f)
    }
}

/// A `TimestampedCommand` that the proposer has encoded. The log, the network and apply share its
/// bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedCommand(pub Bytes);

impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal of {} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The replies to an entry's writes, in order; empty if it has none.
#[derive(Debug, Default)]
pub struct Replies(pub Vec<Reply>);

impl fmt::Display for Replies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} replies", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// One leader per term (`leader_id_std`); node ids of openraft are our replica ids.
    pub(crate) TypeConfig:
        D = EncodedCommand,
        R = Replies,
        NodeId = u64,
        Node = MemberNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, MemberNode>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

pub(crate) fn log_id(position: Position) -> LogId {
    LogId::new(openraft::vote::leader_id_std::CommittedLeaderId::new(position.term), position.index)
}

pub(crate) fn position(id: &LogId) -> Position {
    Position { term: id.committed_leader_id().term, index: id.index() }
}

/// Encodes a log id for the shared log: term and index, big-endian.
pub(crate) fn id_bytes(id: &LogId) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&id.committed_leader_id().term.to_be_bytes());
    bytes[8..].copy_from_slice(&id.index().to_be_bytes());
    bytes
}

pub(crate) fn id_from_bytes(bytes: &[u8; 16]) -> LogId {
    let half = |at: usize| {
        u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight of sixteen bytes"))
    };
    log_id(Position { term: half(0), index: half(8) })
}
