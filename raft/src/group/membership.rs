//! Reads and changes a group's membership: adds and removes learners, and replaces voters.
//!
//! The controller plans changes and waits for new members to catch up. It passes the epoch that it
//! planned for, so a controller that resumes after a pause changes nothing.
//!
//! A change first reads the committed membership linearizably, so that a deposed leader cannot
//! report a member as removed. It is then proposed on the condition that this is still the last
//! membership in the log and that the replica still leads the same term. So changes run one at a
//! time and never start from a joint configuration.
//!
//! A voter change takes one entry if every old majority overlaps every new one. Otherwise, as when
//! one of three or five voters is replaced, it uses a joint configuration and takes two. If the
//! leader fails between them, that remains until [`Group::finish_change`] ends it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use futures_util::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::Instant;

use super::Group;
use crate::error::{ChangeError, GroupError};
use crate::lag::Lag;
use crate::raft_status::{GroupStatus, RaftRole};
use crate::types::{MemberNode, NodeId, Role, StoredMembership, TypeConfig};

/// A requested membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberChange {
    Add { replica: u64, node: NodeId },
    Remove { replica: u64 },
    Voters { add: Option<u64>, remove: Option<u64> },
    Finish,
}

/// Entries that a learner may lack when promoted. A quorum may then depend on it and must wait
/// until it catches up.
const PROMOTE_LAG_MAX: u64 = 1_000;

/// A group's membership, confirmed by a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// The group's epoch.
    pub epoch: u64,
    /// Whether the group is in a joint configuration.
    pub joint: bool,
    /// Node and role, by replica id.
    pub members: BTreeMap<u64, (NodeId, Role)>,
}

impl Group {
    /// Returns the membership, confirmed by a quorum so that callers never act on a deposed
    /// leader's view. Leader only.
    pub async fn members(&self, deadline: Instant) -> Result<Members, ChangeError> {
        let (epoch, stored) = self.confirm_membership(deadline).await?;
        let membership = stored.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let role = |id| if voters.contains(id) { Role::Voter } else { Role::Learner };
        let members = membership.nodes().map(|(id, member)| (*id, (member.node, role(id))));
        Ok(Members { epoch, joint: is_joint(&stored), members: members.collect() })
    }

    /// Returns whether the voters outside the `lost` nodes are a majority, by the last membership
    /// in this replica's log.
    pub fn has_majority_without(&self, lost: &[u64]) -> bool {
        self.raft_status.has_majority_on(|node| !lost.contains(&node.0))
    }

    pub(super) async fn confirm_membership(
        &self,
        deadline: Instant,
    ) -> Result<(u64, Arc<StoredMembership>), ChangeError> {
        // Any replica can read linearizably, but only the leader knows replication progress.
        self.raft_status.leader_term().map_err(not_proposed)?;
        let read = |state: &crate::state_machine::ReadView| {
            (state.raw_descriptor.as_ref().map(|it| it.epoch), state.membership.clone())
        };
        match self.reads.linearizable(deadline, read).await.map_err(not_proposed)? {
            (Some(epoch), stored) => Ok((epoch, stored)),
            // The first leader has not applied the descriptor yet.
            (None, _) => Err(ChangeError::InProgress),
        }
    }

    /// Adds a learner without waiting for it to catch up (see [`Group::lags`]). Its id must never
    /// have been used with another log. Returns the resulting epoch. Leader only; idempotent.
    pub async fn add_learner(
        &self,
        replica: ReplicaId,
        node: NodeId,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        self.change(MemberChange::Add { replica: replica.0, node }, epoch, deadline).await
    }

    /// Removes a learner without notifying it. Returns the resulting epoch. Leader only;
    /// idempotent.
    pub async fn remove_learner(
        &self,
        replica: ReplicaId,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        self.change(MemberChange::Remove { replica: replica.0 }, epoch, deadline).await
    }

    /// Promotes a learner, removes a voter without notifying it, or both. Returns the resulting
    /// epoch. Leader only; idempotent. The leader cannot remove itself and must transfer leadership
    /// first.
    ///
    /// Refused if the change would stall the group: the learner lags by more than a few entries, no
    /// majority of the new voters is reachable, or too many clocks would disagree
    /// ([`Clock::may_vote`](crate::clock::Clock::may_vote)).
    pub async fn change_voters(
        &self,
        add: Option<ReplicaId>,
        remove: Option<ReplicaId>,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let (add, remove) = (add.map(|id| id.0), remove.map(|id| id.0));
        self.change(MemberChange::Voters { add, remove }, epoch, deadline).await
    }

    /// Completes a joint configuration left by a failed leader, if any, and returns the resulting
    /// epoch. Leader only. Needs no epoch, because the change was already decided.
    pub async fn finish_change(&self, deadline: Instant) -> Result<u64, ChangeError> {
        self.change(MemberChange::Finish, 0, deadline).await
    }

    /// Returns each member's replication lag; empty on a non-leader.
    pub fn lags(&self) -> BTreeMap<u64, Lag> {
        let status = self.status();
        let (RaftRole::Leader, Some(last)) = (status.state, status.last_index) else {
            return BTreeMap::new();
        };
        let (now, growth) = (Instant::now(), self.growth.lock());
        let lag = |(id, member): (&u64, &crate::raft_status::Member)| {
            let matched = member.matched.map(|at| at.index);
            // Lag is measured against the leader's own log.
            let is_self = *id == self.replica.0;
            (*id, if is_self { Lag::default() } else { growth.lag(now, last, matched) })
        };
        status.members.iter().map(lag).collect()
    }

    /// Samples the last log index and the followers' progress, if this replica leads.
    pub(crate) fn sample_growth(&self) {
        if !self.leads() {
            return self.growth.lock().clear();
        }
        let status = self.status();
        match (status.state, status.last_index) {
            (RaftRole::Leader, Some(last)) => {
                let (now, mut growth) = (Instant::now(), self.growth.lock());
                growth.sample(now, status.term, last);
                let others = status.members.iter().filter(|(id, _)| **id != self.replica.0);
                growth.record_matched(
                    now,
                    others.filter_map(|(id, it)| Some((*id, it.matched?.index))),
                );
            }
            _ => self.growth.lock().clear(),
        }
    }

    /// Builds the openraft change. Fails if it would stall the group.
    fn build_change(
        &self,
        stored: &StoredMembership,
        change: MemberChange,
    ) -> Result<ChangeMembers<u64, MemberNode>, ChangeError> {
        Ok(match change {
            MemberChange::Add { replica, node } => {
                ChangeMembers::AddNodes(BTreeMap::from([(replica, MemberNode { node })]))
            }
            MemberChange::Remove { replica } => {
                ChangeMembers::RemoveNodes(BTreeSet::from([replica]))
            }
            MemberChange::Finish => ChangeMembers::AddVoterIds(BTreeSet::new()),
            MemberChange::Voters { add, remove } => {
                let mut voters: BTreeSet<u64> = stored.membership().voter_ids().collect();
                voters.extend(add);
                voters.retain(|id| Some(*id) != remove);
                let lease = self.timing.lease();
                check_voters(&self.status(), self.replica, add, &voters, lease)?;
                let promoted = add.and_then(|add| stored.membership().get_node(&add));
                if let Some(MemberNode { node }) =
                    promoted.filter(|at| !self.context.clock.may_vote(at.node))
                {
                    return Err(ChangeError::Refused(format!(
                        "the clock of n{node} disagrees with the cluster's clocks: check \
                         that NTP runs there"
                    )));
                }
                ChangeMembers::ReplaceAllVoters(voters)
            }
        })
    }

    fn change(
        &self,
        change: MemberChange,
        epoch: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, ChangeError>> {
        Box::pin(self.change_unboxed(change, epoch, deadline))
    }

    async fn change_unboxed(
        &self,
        change: MemberChange,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Err(ChangeError::InProgress);
        };
        let term = self.raft_status.leader_term().map_err(not_proposed)?;
        let (current_epoch, stored) = self.confirm_membership(deadline).await?;
        let (joint, finish) = (is_joint(&stored), change == MemberChange::Finish);
        let merge = self.merge_status();
        // A merge requires stable membership.
        let is_merging = merge.merging.is_some() || merge.frozen.is_some();
        if (joint || is_merging) && !finish {
            return Err(ChangeError::InProgress);
        }
        if is_done(&stored, change)? {
            return Ok(current_epoch);
        }
        if matches!(change, MemberChange::Add { .. }) && self.log_has_absorb_entry() {
            // The learner would receive the absorb entry, which only the original members can
            // apply. The purge is in progress.
            return Err(ChangeError::InProgress);
        }
        if !finish && current_epoch != epoch {
            return Err(ChangeError::StaleEpoch { epoch: current_epoch });
        }
        let change = self.build_change(&stored, change)?;
        let conditions = [
            Precondition::LastMembershipLogId { last_membership_log_id: *stored.log_id() },
            Precondition::CommittedLeaderId {
                committed_leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term),
            },
        ];
        // A replaced voter is not retained as a learner.
        let proposed = self.raft.change_membership_if(change, false, conditions);
        match tokio::time::timeout_at(deadline, proposed).await {
            // The entry has been applied locally.
            Ok(Ok(_)) => Ok(self.descriptor().map_or(current_epoch, |descriptor| descriptor.epoch)),
            Ok(Err(error)) => Err(to_change_error(error)),
            Err(_) => {
                Err(ChangeError::Unknown("the change was proposed but is not applied yet".into()))
            }
        }
    }
}

fn is_joint(stored: &StoredMembership) -> bool {
    stored.membership().get_joint_config().len() > 1
}

/// Returns whether the membership already reflects the change. Fails if the change is invalid.
fn is_done(stored: &StoredMembership, change: MemberChange) -> Result<bool, ChangeError> {
    let membership = stored.membership();
    let is_voter = |replica: u64| membership.voter_ids().any(|id| id == replica);
    let refused = |why: String| Err(ChangeError::Refused(why));
    match change {
        MemberChange::Finish => Ok(!is_joint(stored)),
        MemberChange::Voters { add, remove } => {
            let is_member = |replica: u64| membership.get_node(&replica).is_some();
            let added = add.is_none_or(is_voter);
            let removed = remove.is_none_or(|replica| !is_member(replica));
            match (add, remove) {
                _ if added && removed => Ok(true),
                (Some(add), _) if !is_member(add) => {
                    refused(format!("replica {add} is not a member"))
                }
                (Some(add), Some(_)) if added => {
                    refused(format!("replica {add} is already a voter"))
                }
                (_, Some(remove)) if !is_voter(remove) => {
                    refused(format!("replica {remove} is not a voter"))
                }
                _ => Ok(false),
            }
        }
        MemberChange::Remove { replica } if is_voter(replica) => {
            refused(format!("replica {replica} is a voter, not a read replica"))
        }
        MemberChange::Remove { replica } => Ok(membership.get_node(&replica).is_none()),
        MemberChange::Add { replica, node } => {
            let other =
                membership.nodes().find(|(id, member)| **id != replica && member.node == node);
            match (membership.get_node(&replica), other) {
                (Some(member), _) if member.node != node => {
                    refused(format!("replica {replica} is already on n{}", member.node))
                }
                (Some(_), _) if is_voter(replica) => {
                    refused(format!("replica {replica} is already a voter"))
                }
                (Some(_), _) => Ok(true),
                (None, Some((id, _))) => refused(format!("replica {id} is already on n{node}")),
                (None, None) => Ok(false),
            }
        }
    }
}

/// Checks that the group can commit without delay with these voters.
fn check_voters(
    status: &GroupStatus,
    leader: ReplicaId,
    add: Option<u64>,
    voters: &BTreeSet<u64>,
    silence_max: Duration,
) -> Result<(), ChangeError> {
    let refused = |why: String| Err(ChangeError::Refused(why));
    if !voters.contains(&leader.0) {
        return refused("cannot remove the leader: transfer leadership first".to_owned());
    }
    if let Some(add) = add {
        let matched = status.members.get(&add).and_then(|member| member.matched);
        let missing =
            status.last_index.unwrap_or(0).saturating_sub(matched.map_or(0, |at| at.index));
        if matched.is_none() || missing > PROMOTE_LAG_MAX {
            return refused(format!(
                "replica {add} lacks {missing} entries: it is not ready to vote"
            ));
        }
    }
    let reachable = |id: &&u64| {
        let reachable = status.members.get(id).and_then(|member| member.last_contact);
        **id == leader.0 || reachable.is_some_and(|reachable| reachable <= silence_max)
    };
    if let Some(add) = add.filter(|add| !reachable(&add)) {
        // In an idle group a dead replica shows no lag.
        return refused(format!("replica {add} is unreachable: it is not ready to vote"));
    }
    let (reachable, all) = (voters.iter().filter(reachable).count(), voters.len());
    if reachable * 2 <= all {
        return refused(format!("only {reachable} of the {all} new voters are reachable"));
    }
    Ok(())
}

/// Converts an error that occurred before anything was proposed.
pub(super) fn not_proposed(error: GroupError) -> ChangeError {
    match error {
        GroupError::NotLeader { leader } => ChangeError::NotLeader { leader },
        GroupError::Stopped => ChangeError::NotLeader { leader: None },
        GroupError::TooLarge { .. } => ChangeError::Refused(error.to_string()),
        other => ChangeError::Unavailable(other.to_string()),
    }
}

fn to_change_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ChangeError::NotLeader { leader: forward.leader_node.map(|member| member.node) }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            ChangeError::Unknown("another leader was elected meanwhile".to_owned())
        }
        // The log has a newer membership entry, committed or not.
        RaftError::APIError(_) => ChangeError::InProgress,
        RaftError::Fatal(fatal) => ChangeError::Unknown(fatal.to_string()),
    }
}
