//! Declares what the control plane needs from its node: a command transport, identity storage and
//! the data plane.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{NodeId, RingId};
use coracle_proto::{peer, v1};
use coracle_server_planner::observed::UNREACHABLE_AFTER;
use futures_util::future::BoxFuture;
use peer::cluster_command::Kind;

/// Timeout of a cluster command. Creating a replica syncs a few files.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a probe of a node without a cluster. One that misses it is left out of init.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Recipient of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandTarget {
    /// A cluster member.
    Node(NodeId),
    /// The peer address of a node that has no id yet.
    Address(String),
}

/// Transport failure of a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct CommandError {
    /// Human-readable cause.
    pub why: String,
    /// True if the peer may have received and executed the command; false if it never left this
    /// node.
    pub was_sent: bool,
}

impl From<CommandError> for String {
    fn from(error: CommandError) -> String {
        error.why
    }
}

impl From<CommandError> for peer::CommandDone {
    fn from(error: CommandError) -> peer::CommandDone {
        peer::CommandDone { error: error.why, unknown: error.was_sent, ..Default::default() }
    }
}

/// The part of the peer transport that cluster commands need.
pub trait PeerCommands: Send + Sync + 'static {
    /// Sends a command and waits for the reply. `Err` is a transport failure, not the peer's
    /// refusal.
    fn command(
        &self,
        to: CommandTarget,
        command: Kind,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::CommandDone, CommandError>>;

    /// Returns this node's handshake details.
    fn local_node(&self) -> peer::KnownNode;

    /// Returns the known cluster members, including this node.
    fn known_nodes(&self) -> Vec<peer::KnownNode>;

    /// Returns the time since the last contact: zero for this node, `None` if there was none yet.
    fn since_contact(&self, node: NodeId) -> Option<Duration>;

    /// Returns the lowest recent round trip to a node, if one was measured.
    fn round_trip(&self, _node: NodeId) -> Option<Duration> {
        None
    }
    /// Returns whether the last contact is recent enough for a node to count as reachable.
    fn has_contact_with(&self, node: NodeId) -> bool {
        self.since_contact(node).is_some_and(|age| age < UNREACHABLE_AFTER)
    }

    /// Permanently disconnects a node that was removed from the cluster.
    fn forget(&self, node: NodeId);

    /// Returns the known nodes without a cluster, including this node while it has none.
    fn unjoined_nodes(&self) -> Vec<peer::KnownNode>;

    /// Returns the members of the cluster that this node's seeds lead to, or that has added it,
    /// while it has none itself.
    fn seed_members(&self) -> Vec<peer::KnownNode>;

    /// Returns those, and the members of any other cluster that has dialled this node.
    fn met_members(&self) -> Vec<peer::KnownNode> {
        self.seed_members()
    }

    /// Returns the advice for this node if it has met such a member, whose cluster then claims it.
    fn claim_advice(&self) -> Option<String> {
        None
    }
}

/// Cluster identity and init plan of this node, stored in its data directory.
pub trait IdentityStore: Send + Sync + 'static {
    /// Returns the cluster id and node id once the node has joined.
    fn identity(&self) -> Option<(String, NodeId)>;
    /// Returns whether `node` is this node.
    fn is_local(&self, node: NodeId) -> bool {
        self.identity().is_some_and(|(_, local)| local == node)
    }
    /// Durably makes the node a cluster member. Idempotent for the same values.
    fn adopt(&self, adopt: &peer::Adopt) -> Result<(), String>;
    /// Returns the version of formats that a program must know to start on the data directory.
    fn marked_version(&self) -> u32;
    /// Durably raises that version on a member. Never lowers it. Blocks on disk I/O.
    fn mark_version(&self, version: u32) -> Result<(), String>;
    /// Returns the stored plan of an init that this node started, if any.
    fn plan(&self) -> Option<Bytes>;
    /// Durably stores an init plan.
    fn store_plan(&self, plan: &[u8]) -> Result<(), String>;
    /// Deletes the plan, because its init has finished or lost to another one.
    fn drop_plan(&self);
}

/// The part of this node's data plane that the control plane needs.
pub trait DataPlane: Send + Sync + 'static {
    /// Fixes one version on all shards of a ring. It is at least `from`, lies above every write that
    /// the ring has acknowledged, and stays readable in `keyspaces` for a minute, unless that takes
    /// too many pins.
    fn fix_version(
        &self,
        ring: RingId,
        keyspaces: Vec<v1::Keyspace>,
        from: u64,
    ) -> BoxFuture<'static, Result<FixedRing, Fault>>;

    /// Waits until this node has answered every request that it admitted before the call.
    fn await_older_requests(&self) -> BoxFuture<'static, ()>;

    /// Makes the cached map durable on this node.
    fn store_map(&self) -> BoxFuture<'static, Result<(), String>>;

    /// Deletes all keys of a keyspace, as a client's delete-range does. It resumes from `token`,
    /// which is empty at first, and keeps that current.
    fn delete_keys<'a>(
        &self,
        keyspace: String,
        token: &'a mut Bytes,
    ) -> BoxFuture<'a, Result<(), Fault>>;
}

/// A version that is fixed on all shards of one ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedRing {
    /// The version.
    pub version: u64,
    /// The shards that fixed it. Their arcs cover the ring once.
    pub arcs: Vec<FixedArc>,
}

/// A shard that has fixed a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FixedArc {
    /// The shard.
    pub shard: u64,
    /// First position of its arc.
    pub start: u64,
    /// One past the last position; 0 means 2^64.
    pub end: u64,
    /// A replica that has applied this log index has every write up to the version.
    pub index: u64,
}
