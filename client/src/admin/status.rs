//! Defines the status that a node reports about itself, its replicas and its peers.

use std::time::Duration;

use coracle_proto::v1;

use crate::topology::{Node, NodeId, ReplicaId, ShardId};

/// Status that a node reports about itself.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeStatus {
    /// The node.
    pub node: Node,
    /// Empty before init.
    pub cluster_id: String,
    /// Number of process starts on this data directory.
    pub start_count: u64,
    /// Replicas on the node.
    pub groups: Vec<GroupStatus>,
    /// The node's view of its peers.
    pub peers: Vec<PeerStatus>,
    /// Free bytes on the data directory's file system.
    pub disk_free_bytes: u64,
    /// Size of that file system in bytes.
    pub disk_total_bytes: u64,
    /// Bytes of the shared log.
    pub log_bytes: u64,
    /// Replicas found damaged at startup, with file and offset.
    pub recovering: Vec<String>,
    /// Time since the process started.
    pub uptime: Duration,
    /// Whether the node is shutting down.
    pub draining: bool,
}

/// One replica on a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupStatus {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// One of leader, follower, candidate, learner, recovering.
    pub role: String,
    /// Current term.
    pub term: u64,
    /// The leader known to this replica.
    pub leader: Option<NodeId>,
    /// Last index in its log.
    pub last_index: u64,
    /// Last index applied.
    pub applied_index: u64,
    /// First index still in its log.
    pub first_index: u64,
    /// The shard's epoch.
    pub epoch: u64,
    /// Approximate bytes of state.
    pub state_bytes: u64,
    /// Replication progress of each member. Set only on the leader.
    pub members: Vec<MemberStatus>,
    /// Whether the group is in a joint configuration.
    pub joint: bool,
    /// Recent rate of keys read from this replica.
    pub reads_per_second: u64,
    /// Recent rate of keys written through this replica.
    pub writes_per_second: u64,
}

/// A member of a group, as the group's leader sees it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MemberStatus {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Whether it counts for the quorum.
    pub voter: bool,
    /// Highest log index known to be replicated to the member.
    pub matched_index: u64,
    /// Entries that the member is not known to have.
    pub lag_entries: u64,
    /// Age of the oldest such entry.
    pub lag: Duration,
    /// Time since the member last responded; `None` if it never has.
    pub heard: Option<Duration>,
}

/// A node's view of one peer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerStatus {
    /// The peer.
    pub node: NodeId,
    /// Address of its peer listener.
    pub address: String,
    /// Whether all connections are established.
    pub connected: bool,
    /// Time since the peer's last message.
    pub silent: Duration,
}

impl NodeStatus {
    pub(super) fn from_wire(status: v1::NodeStatusResponse) -> NodeStatus {
        NodeStatus {
            node: Node::from_wire(status.node.unwrap_or_default()),
            cluster_id: status.cluster_id,
            start_count: status.start_count,
            groups: status.groups.into_iter().map(GroupStatus::from_wire).collect(),
            peers: status.peers.into_iter().map(PeerStatus::from_wire).collect(),
            disk_free_bytes: status.disk_free_bytes,
            disk_total_bytes: status.disk_total_bytes,
            log_bytes: status.log_bytes,
            recovering: status.recovering,
            uptime: Duration::from_millis(status.uptime_ms),
            draining: status.draining,
        }
    }
}

impl GroupStatus {
    fn from_wire(group: v1::GroupStatus) -> GroupStatus {
        GroupStatus {
            shard: ShardId(group.shard),
            replica: ReplicaId(group.replica),
            role: group.role,
            term: group.term,
            leader: (group.leader_node != 0).then_some(NodeId(group.leader_node)),
            last_index: group.last_index,
            applied_index: group.applied_index,
            first_index: group.first_index,
            epoch: group.epoch,
            state_bytes: group.state_bytes,
            members: group.members.iter().map(MemberStatus::from_wire).collect(),
            joint: group.joint,
            reads_per_second: group.reads_per_second,
            writes_per_second: group.writes_per_second,
        }
    }
}

impl MemberStatus {
    fn from_wire(member: &v1::MemberStatus) -> MemberStatus {
        MemberStatus {
            replica: ReplicaId(member.replica),
            node: NodeId(member.node),
            voter: member.role() == v1::ReplicaRole::Voter,
            matched_index: member.matched_index,
            lag_entries: member.lag_entries,
            lag: Duration::from_millis(member.lag_ms),
            heard: (member.heard_ms != u64::MAX).then(|| Duration::from_millis(member.heard_ms)),
        }
    }
}

impl PeerStatus {
    fn from_wire(peer: v1::PeerStatus) -> PeerStatus {
        PeerStatus {
            node: NodeId(peer.node),
            address: peer.address,
            connected: peer.connected,
            silent: Duration::from_millis(peer.silent_ms),
        }
    }
}
