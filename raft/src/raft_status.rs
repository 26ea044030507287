//! Reads a replica's role, leader and progress from openraft's metrics.
//!
//! The values may be stale. That is safe for writes: a proposal carries its term, and openraft
//! refuses an outdated one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::VoteProgress;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics, RaftState};

use crate::error::GroupError;
use crate::state_machine::StateMachine;
use crate::types::{NodeId, Position, Role, TypeConfig, Vote, position};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Reads the state of openraft's core, after all earlier messages to it. Unlike with openraft's own
/// call, a caller that gives up causes no error in the log.
pub(crate) async fn read_core<T: Send + 'static>(
    raft: &Raft,
    read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
) -> Result<T, GroupError> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let sent = raft.external_request(move |state| drop(sender.send(read(state))));
    sent.await.map_err(|_| GroupError::Stopped)?;
    result.await.map_err(|_| GroupError::Stopped)
}

/// A cheap view of one replica's metrics.
///
/// openraft rebuilds them on every turn of its core, at most 4 % of a put on 64 shards. Publishing
/// them less often needs a fork of openraft.
#[derive(Clone)]
pub(crate) struct RaftStatus(WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>);

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's node.
    pub node: NodeId,
    /// Voter or learner.
    pub role: Role,
    /// The last entry known to be replicated to it. Leader only.
    pub matched: Option<Position>,
    /// Time since its last heartbeat response. Leader only.
    pub last_contact: Option<Duration>,
}

/// A replica's current Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// The leader of its term.
    Leader,
    /// A voter that follows a leader.
    Follower,
    /// A voter that is campaigning.
    Candidate,
    /// A non-voting member.
    Learner,
    /// Stopped.
    Stopped,
}

/// A replica's view of its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// This replica's role.
    pub state: RaftRole,
    /// Its term.
    pub term: u64,
    /// The leader's replica id, if known.
    pub leader_replica: Option<u64>,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// Last index in the log.
    pub last_index: Option<u64>,
    /// The last entry known to be committed.
    pub committed: Option<Position>,
    /// The last applied entry.
    pub applied: Option<Position>,
    /// The last purged entry.
    pub purged: Option<Position>,
    /// All members by replica id.
    pub members: BTreeMap<u64, Member>,
    /// Whether the group is in a joint configuration.
    pub joint: bool,
    /// The fatal error that stopped the replica.
    pub failed: Option<String>,
}

impl RaftStatus {
    pub(crate) fn new(raft: &Raft) -> Self {
        Self(raft.metrics())
    }

    /// Returns the term if this replica leads, or an error with the known leader.
    pub(crate) fn leader_term(&self) -> Result<u64, GroupError> {
        let metrics = self.0.borrow_watched();
        if metrics.running_state.is_err() {
            return Err(GroupError::Stopped);
        }
        if metrics.state == ServerState::Leader {
            return Ok(metrics.current_term);
        }
        let membership = metrics.membership_config.membership();
        let leader = metrics.current_leader.and_then(|id| membership.get_node(&id));
        Err(GroupError::NotLeader { leader: leader.map(|location| location.node) })
    }

    /// Returns whether no quorum has responded to this replica for a lease. Another leader may then
    /// exist, and local proposals may never commit.
    pub(crate) fn has_lost_quorum(&self, lease: Duration) -> bool {
        let metrics = self.0.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids().count();
        let acked = metrics.last_quorum_acked.as_ref();
        voters > 1 && acked.is_none_or(|acked| acked.elapsed() > lease)
    }

    /// Returns whether this replica and the voters on matching nodes form a majority, in both sets
    /// of a joint configuration.
    pub(crate) fn has_majority_on(&self, is_counted: impl Fn(NodeId) -> bool) -> bool {
        self.has_majority(|_, node| is_counted(node))
    }

    /// Like [`RaftStatus::has_majority_on`], by each voter's replica id and node.
    pub(crate) fn has_majority(&self, is_counted: impl Fn(u64, NodeId) -> bool) -> bool {
        let metrics = self.0.borrow_watched();
        let membership = metrics.membership_config.membership();
        let counts = |voter: &&u64| {
            let location = membership.get_node(voter);
            **voter == metrics.id
                || location.is_some_and(|location| is_counted(**voter, location.node))
        };
        let has_majority =
            |voters: &BTreeSet<u64>| 2 * voters.iter().filter(counts).count() > voters.len();
        membership.get_joint_config().iter().all(has_majority)
    }

    /// Returns the applied and purged indexes; 0 if there is none.
    pub(crate) fn applied_and_purged(&self) -> (u64, u64) {
        let metrics = self.0.borrow_watched();
        let index = |id: &Option<crate::types::LogId>| id.as_ref().map_or(0, |id| id.index());
        (index(&metrics.last_applied), index(&metrics.purged))
    }

    /// Returns the last index known to be committed; 0 if there is none or the replica has failed.
    pub(crate) fn committed(&self) -> u64 {
        let metrics = self.0.borrow_watched();
        let committed = metrics.local_committed.as_ref().filter(|_| metrics.running_state.is_ok());
        committed.map_or(0, |id| id.index())
    }

    /// Returns this replica's id.
    pub(crate) fn replica_id(&self) -> u64 {
        self.0.borrow_watched().id
    }

    /// Returns the leader's replica id and term.
    pub(crate) fn leader(&self) -> Option<(u64, u64)> {
        let metrics = self.0.borrow_watched();
        metrics.current_leader.map(|leader| (leader, metrics.current_term))
    }

    /// Returns the leader's replica id and node, unless this replica leads.
    pub(crate) fn other_leader(&self) -> Option<(u64, NodeId)> {
        let metrics = self.0.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != metrics.id)?;
        let location = metrics.membership_config.membership().get_node(&leader)?;
        Some((leader, location.node))
    }

    pub(crate) fn status(&self) -> GroupStatus {
        self.status_of(true)
    }

    /// Returns the status. Its members are empty unless `with_members`.
    pub(crate) fn status_of(&self, with_members: bool) -> GroupStatus {
        let metrics = self.0.borrow_watched();
        let membership = metrics.membership_config.membership();
        let is_voter = |id| membership.get_joint_config().iter().any(|set| set.contains(&id));
        let matched = |id: &u64| {
            let replication = metrics.replication.as_ref()?;
            replication.get(id)?.as_ref().map(position)
        };
        let last_contact =
            |id: &u64| Some(metrics.heartbeat.as_ref()?.get(id)?.as_ref()?.elapsed());
        let member = |(id, location): (&u64, &crate::types::MemberNode)| {
            let role = if is_voter(*id) { Role::Voter } else { Role::Learner };
            (
                *id,
                Member {
                    node: location.node,
                    role,
                    matched: matched(id),
                    last_contact: last_contact(id),
                },
            )
        };
        GroupStatus {
            state: match (&metrics.running_state, metrics.state) {
                (Err(_), _) | (_, ServerState::Shutdown) => RaftRole::Stopped,
                (_, ServerState::Leader) => RaftRole::Leader,
                (_, ServerState::Follower) => RaftRole::Follower,
                (_, ServerState::Candidate) => RaftRole::Candidate,
                (_, ServerState::Learner) => RaftRole::Learner,
            },
            term: metrics.current_term,
            leader_replica: metrics.current_leader,
            leader: metrics
                .current_leader
                .and_then(|id| membership.get_node(&id))
                .map(|location| location.node),
            last_index: metrics.last_log_index,
            committed: metrics.local_committed.as_ref().map(position),
            applied: metrics.last_applied.as_ref().map(position),
            purged: metrics.purged.as_ref().map(position),
            members: match with_members {
                true => membership.nodes().map(member).collect(),
                false => BTreeMap::new(),
            },
            joint: membership.get_joint_config().len() > 1,
            failed: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    /// Waits for any change; returns false if the replica has stopped. Wakes on every message,
    /// hundreds of times a second, so long-lived tasks should avoid it.
    pub(crate) async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

/// A view of whether a replica leads, which wakes only for elections and a leader's membership.
pub(crate) struct RoleWatch {
    metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    votes: VoteProgress<TypeConfig>,
    /// The vote of the leader that the replica followed when it was last read.
    followed: Option<Vote>,
}

/// A replica's time as the leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leadership {
    pub(crate) vote: Vote,
    /// Whether a membership without this replica is committed.
    pub(crate) is_removed: bool,
}

impl RoleWatch {
    pub(crate) fn new(raft: &Raft) -> Self {
        Self { metrics: raft.server_metrics(), votes: raft.watch_vote_progress(), followed: None }
    }

    /// Returns the replica's leadership, if it leads.
    pub(crate) fn leadership(&mut self) -> Option<Leadership> {
        let metrics = self.metrics.borrow_and_update();
        self.followed = metrics.last_leader_contact.is_some().then_some(metrics.vote);
        let membership = &metrics.membership_config;
        let is_removed = membership.get_node(&metrics.id).is_none()
            && membership.log_id() == metrics.committed_membership_config.log_id();
        let leadership = Leadership { vote: metrics.vote, is_removed };
        (metrics.state == ServerState::Leader).then_some(leadership)
    }

    /// Waits for a change; returns false if the replica has stopped. The full metrics have the
    /// cause.
    pub(crate) async fn changed(&mut self) -> bool {
        // A follower's metrics change with every append. It can lead only under a higher vote.
        if let Some(followed) = self.followed {
            let _ = self.votes.wait_until(move |vote| *vote > Some(followed)).await;
        }
        self.metrics.changed().await.is_ok()
    }
}
