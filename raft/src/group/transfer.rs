//! Transfers leadership to another voter.
//!
//! Checks the target before the transfer and waits for the result. `successor` selects the
//! eligible voters.

use std::time::Duration;

use coracle_storage::ReplicaId;
use futures_util::future::{BoxFuture, join_all};
use openraft::raft::VoteRequest;
use tokio::time::Instant;

use super::Group;
use crate::error::GroupError;
use crate::lease::Timing;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::transport::{Address, Lane};
use crate::raft_status::{GroupStatus, RaftRole, read_core};
use crate::successor;
use crate::types::{NodeId, Role, Vote};

/// Leases without contact to any other voter after which a transfer gives up.
const GIVE_UP_LEASES: u32 = 2;
/// Time without applying after which a replica declines to lead. It is well below the time after
/// which a leader gives up, so that an entry that is slow on every replica moves nothing.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for the wait of its oldest committed entry, while it does apply.
const APPLY_LAG_MAX: Duration = Duration::from_secs(2);

/// A leader's progress towards committing its pending entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitProgress {
    term: u64,
    committed: u64,
    /// Committed entries that the voters have, summed. The next commit may need one that lags.
    replicated: u64,
}

impl Group {
    /// Returns the node's timeouts.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// Transfers leadership to the replica on `to`, or to the best voter. The target must be a
    /// voter, have the log as of about a heartbeat ago, and confirm that it can be elected.
    /// Returns once this replica knows the new leader.
    pub fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<NodeId, GroupError>> {
        Box::pin(self.transfer_leadership_unboxed(to, deadline))
    }

    async fn transfer_leadership_unboxed(
        &self,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> Result<NodeId, GroupError> {
        let mut raft_status = self.raft_status.clone();
        let silence_max = self.timing.lease() * GIVE_UP_LEASES;
        let started = Instant::now();
        // Under steady writes, a distant voter never has the very last entry. It receives the rest
        // once writes stop, and openraft's target waits for that.
        let (mut required, mut required_since) = (self.status().last_index, started);
        loop {
            let status = self.status();
            if status.state != RaftRole::Leader {
                return match status.leader {
                    Some(leader) => Ok(leader),
                    None => Err(GroupError::NotLeader { leader: None }),
                };
            }
            if !successor::has_other_voter(&status, self.replica, to) {
                return Err(GroupError::NotLeader { leader: None });
            }
            // Where all voters are slow, the heartbeat counts from when a quorum has the entry.
            if status.committed.map(|at| at.index) < required {
                required_since = Instant::now();
            }
            let is_outdated = required_since.elapsed() >= self.timing.heartbeat;
            if let Some(target) = self.ready_target(to, required).await {
                *self.transferred_term.lock() = Some(status.term);
                self.start_transfer(target).await?;
                break;
            }
            // Raised only after a last check: a nearer voter that declines takes up the whole
            // heartbeat in which the others reach this index.
            if is_outdated {
                (required, required_since) = (self.status().last_index, Instant::now());
            }
            // A new leader has had no heartbeat responses yet.
            let isolated = successor::is_isolated(&status, self.replica, silence_max);
            if Instant::now() >= deadline || isolated && started.elapsed() >= silence_max {
                return Err(GroupError::TooStale);
            }
            let next_check = deadline.min(Instant::now() + self.timing.heartbeat);
            // The loop checks again after a change or a timeout.
            if let Ok(false) = tokio::time::timeout_at(next_check, raft_status.changed()).await {
                return Err(GroupError::Stopped);
            }
        }
        let deadline = deadline.min(Instant::now() + self.transfer_timeout());
        loop {
            let status = self.status();
            if let (false, Some(leader)) = (status.state == RaftRole::Leader, status.leader) {
                return Ok(leader);
            }
            if !matches!(tokio::time::timeout_at(deadline, raft_status.changed()).await, Ok(true)) {
                return Err(GroupError::TooStale);
            }
        }
    }

    /// Checks whether this replica applies, `elapsed` after the previous check.
    pub(crate) fn check_apply(&self, elapsed: Duration) {
        self.state.check_progress(self.raft_status.committed(), elapsed);
    }

    /// Returns how long committed entries have waited while none was applied.
    pub(crate) fn apply_stalled_for(&self) -> Duration {
        self.state.stalled_for()
    }

    /// Returns how long the oldest committed entry has waited to be applied.
    pub(crate) fn apply_behind_for(&self) -> Duration {
        self.state.behind_for()
    }

    /// Returns whether this replica applies well enough to take over. It may still be elected after
    /// a timeout, because no other may have the whole log.
    pub(super) fn applies_in_time(&self) -> bool {
        self.apply_stalled_for() < APPLY_WAIT_MAX && self.apply_behind_for() < APPLY_LAG_MAX
    }

    /// Answers a slow peer that compares itself with this node.
    pub(super) fn report_delay(&self) -> PeerResponse {
        PeerResponse::Delay(self.context.delay.lock().reported(Instant::now()))
    }

    /// Returns the progress of a leader that has a quorum's heartbeat responses and uncommitted
    /// entries.
    pub(crate) fn commit_progress(&self) -> Option<CommitProgress> {
        if !self.leads() || self.leads_without_quorum() {
            return None;
        }
        let status = self.status();
        let committed = status.committed.map_or(0, |at| at.index);
        let voters = status.members.values().filter(|member| member.role == Role::Voter);
        let matched = voters.filter_map(|member| member.matched);
        let replicated = matched.map(|at| at.index.min(committed)).sum();
        let progress = CommitProgress { term: status.term, committed, replicated };
        (status.last_index > Some(committed)).then_some(progress)
    }

    /// Returns whether this replica leads over a link so slow that a round trip to a quorum takes
    /// most of a lease. The gap between heartbeats explains half of a lease at most.
    pub(crate) fn leads_over_slow_link(&self) -> bool {
        let Ok(term) = self.raft_status.leader_term() else { return false };
        !self.leads_without_quorum()
            && !self.acks.is_fresher_than(term, self.timing.lease() * 3 / 5)
    }

    /// Returns whether a quorum responds within a heartbeat interval to a request that needs no
    /// disk.
    pub(crate) async fn reaches_quorum_quickly(&self) -> bool {
        let mut asks = Vec::new();
        for (id, member) in self.status().members {
            if id != self.replica.0 && member.role == Role::Voter {
                let to = Address { node: member.node, shard: self.shard, replica: ReplicaId(id) };
                let (request, timeout) = (PeerRequest::MayLead.encode(), self.timing.heartbeat);
                let response = self.context.transport.ask(to, Lane::Control, request, timeout);
                asks.push(async move { response.await.is_ok().then_some(to.node) });
            }
        }
        let responded = join_all(asks).await;
        self.raft_status.has_majority_on(|node| responded.contains(&Some(node)))
    }

    /// Returns whether a voter is receiving a snapshot and could receive entries afterwards. An
    /// election would restart that transfer.
    pub(crate) async fn awaits_snapshot(&self) -> bool {
        for (id, member) in self.status().members {
            if member.role != Role::Voter || !self.snapshots.is_advancing(id) {
                continue;
            }
            // Snapshots have their own connection. Any response shows that the entries' works too.
            let to = Address { node: member.node, shard: self.shard, replica: ReplicaId(id) };
            let (request, timeout) = (PeerRequest::MayLead.encode(), self.timing.lease());
            if self.context.transport.ask(to, Lane::Appends, request, timeout).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Stops leading if a majority without this replica could accept writes, and returns whether it
    /// did. Among followers with full disks it stays, because it still serves reads.
    pub(crate) async fn resign(&self) -> bool {
        let members = self.status().members.into_iter();
        let voters: Vec<(u64, NodeId)> = members
            .filter_map(|(id, member)| (member.role == Role::Voter).then_some((id, member.node)))
            .collect();
        // The link may be saturated, so the timeout allows for a long round trip.
        let ask = |(id, node): (u64, NodeId)| async move {
            let timeout = self.timing.lease() * 2;
            (id != self.replica.0 && self.may_lead(id, node, timeout).await).then_some(id)
        };
        let count = voters.len();
        let asks: Vec<_> = voters.into_iter().map(ask).collect();
        let ready: Vec<u64> = join_all(asks).await.into_iter().flatten().collect();
        // The target may lack entries and refuse. Heartbeats end anyway, so the others elect one of
        // themselves.
        2 * ready.len() > count && self.leads() && self.start_transfer(ready[0]).await.is_ok()
    }

    /// Returns the time within which the target or another voter will have campaigned.
    fn transfer_timeout(&self) -> Duration {
        (self.timing.lease() + self.timing.election_max) * 2
    }

    /// Starts a transfer. From then on openraft's leader irreversibly stops writes, reads and
    /// heartbeats. If the target misses the request or dies, a third voter that is still catching
    /// up blocks elections for as long as it receives entries. So this leader steps down after a
    /// timeout; it may be re-elected. Until then it does not campaign ([`crate::campaigns`]).
    pub(super) fn start_transfer(&self, target: u64) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(self.start_transfer_unboxed(target))
    }

    async fn start_transfer_unboxed(&self, target: u64) -> Result<(), GroupError> {
        let Ok(term) = self.raft_status.leader_term() else { return Ok(()) };
        self.campaigns.transfer_began(term);
        let request = self.raft.trigger().transfer_leader(target).await;
        request.map_err(|_| GroupError::Stopped)?;
        let (raft, raft_status, wait) =
            (self.raft.clone(), self.raft_status.clone(), self.transfer_timeout());
        let replica = self.replica.0;
        let step_down = async move {
            tokio::time::sleep(wait).await;
            if raft_status.leader_term() != Ok(term) {
                return;
            }
            tracing::warn!(term, target, "leadership transfer timed out: stepping down");
            let last = read_core(&raft, |state| state.log_ids.last().copied()).await;
            // Cast the vote that the target would have requested. A late request from it is still
            // granted.
            let vote = Vote::new(term + 1, target);
            if let Ok(last_log_id) = last {
                let leadership_transfer_from = Some(Vote::new_committed(term, replica));
                let _ =
                    raft.vote(VoteRequest { vote, last_log_id, leadership_transfer_from }).await;
            }
        };
        let stop = self.stop.clone();
        let run = async move {
            let _ = stop.run_until_cancelled(step_down).await;
        };
        self.context.exec.spawn("transfer", Box::pin(run));
        Ok(())
    }

    /// Ends the leadership of a replica that is not a member, as after it has completed a joint
    /// configuration that removes it.
    pub(super) fn step_down_after_removal(&self, vote: Vote) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The followers learn of the commit meanwhile.
            tokio::time::sleep(self.timing.heartbeat).await;
            let members = self.status().members.into_iter();
            let voters = members.filter(|(_, member)| member.role == Role::Voter);
            if let Some((target, _)) = voters.max_by_key(|(_, it)| it.matched.map(|at| at.index)) {
                let _ = self.start_transfer(target).await;
            }
            tokio::time::sleep(self.timing.heartbeat).await;
            // This has no effect if the transfer has changed the vote.
            let _ = self.raft.trigger().refresh_server_state(Some(vote), None).await;
        })
    }

    /// Returns the vote of the leader that has asked for the election of `term`, if this replica
    /// follows it. The message does not name that leader, but it has led the term before, and a
    /// term has one leader. The lease of any other leader stays in force.
    pub(super) async fn transferring_leader(&self, term: u64) -> Option<Vote> {
        let vote = read_core(&self.raft, |state| *state.vote_ref()).await.ok()?;
        (vote.committed && vote.leader_id.term + 1 == term).then_some(vote)
    }

    /// Returns the first eligible voter that has the log up to `required` and confirms it can be
    /// elected. Writes stop once the transfer starts, so a target under vote embargo would cost a
    /// full election timeout.
    async fn ready_target(&self, to: Option<NodeId>, required: Option<u64>) -> Option<u64> {
        // Over a slow link, or on a starved node, responses take several heartbeat intervals.
        let silence_max = self.timing.lease();
        let eligible = || {
            let status = GroupStatus { last_index: required, ..self.status() };
            let mut targets = successor::transfer_targets(&status, self.replica, to, silence_max);
            let preferred = self.context.leader_ranks.lock();
            targets.sort_by_key(|(_, node)| successor::leader_rank(&preferred, *node));
            targets
        };
        let mut has_declined = false;
        for (target, node) in eligible() {
            if !self.may_lead(target, node, silence_max).await {
                has_declined = true;
                continue;
            }
            // Leadership or membership may have changed meanwhile.
            return eligible().into_iter().map(|(id, _)| id).find(|id| *id == target);
        }
        if has_declined {
            // If all disks are full, voters may decline for days while reads keep waking the
            // caller.
            tokio::time::sleep(self.timing.heartbeat).await;
        }
        None
    }

    async fn may_lead(&self, replica: u64, node: NodeId, timeout: Duration) -> bool {
        let to = Address { node, shard: self.shard, replica: ReplicaId(replica) };
        let request = PeerRequest::MayLead.encode();
        let response = self.context.transport.ask(to, Lane::Control, request, timeout).await;
        let response = response.ok().and_then(|bytes| PeerResponse::decode(bytes).ok());
        matches!(response, Some(PeerResponse::Transfer(true)))
    }
}
