//! Obtains read indexes and fixed versions: locally on the leader, by a request to the leader
//! elsewhere.
//!
//! Also tracks past read indexes for bounded reads. `reader` batches and executes the reads.
//!
//! **A read index is fresh as of the time it was requested.** The leader confirms its leadership
//! after receiving the request, so the index covers every write acknowledged before the request was
//! sent. The replica records the index and the send time by its own clock. Once the index is
//! applied, its state is at least that fresh, whatever happens to the leader. Clocks of different
//! nodes are never compared.
//!
//! **A fixed version comes with an index that covers all writes up to it.** This and all later
//! leaders assign only higher timestamps, and entries with lower ones are already in the leader's
//! log. The leader has applied an entry of its own term, so no entry that it lacks can commit below
//! the index.
//!
//! Suspending a machine together with its monotonic clock breaks the bound, as it breaks leases.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use coracle_storage_env::{Failpoint, Mutant};
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::clock::HostServices;
use crate::error::GroupError;
use crate::lease_reads::LeaseReads;
use crate::network::acks::Acks;
use crate::network::message::{PeerRequest, PeerResponse, Refused};
use crate::network::outgoing::READER_PERIOD;
use crate::network::transport::{Address, Lane, Transport};
use crate::observer::ReadPath;
use crate::proposer::{FixTarget, Proposer};
use crate::raft_status::{Raft, RaftStatus, read_core};
use crate::types::{NodeId, Position, ShardId, TypeConfig, position};

/// Concurrent requests to the leader to fix a version, per replica. Further ones fail with
/// `Overloaded`.
const REMOTE_FIXES_MAX: usize = 256;
/// Timeout for fixing a version, in leases. The leader may need to commit an entry.
const FIX_LEASES: u32 = 2;
/// Timeout for a read index from the leader, in leases: two round trips of a slow link. By then the
/// followers of a silent leader have elected another, which ends the wait too.
const REQUEST_LEASES: u32 = 2;
/// Longest wait for a slow quorum to confirm a leader, in leases.
const CONFIRM_LEASES: u32 = 10;
/// Read indexes that a lagging replica tracks before applying them. Beyond it a new one replaces
/// the newest, keeping both the next to be reached and the freshest.
const SAMPLES_MAX: usize = 64;
/// Divisor for the safety margin on staleness, which covers clock drift.
const DRIFT_DIVISOR: u32 = 100;
/// Retry delay after `Overloaded`.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A version that is fixed for reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FixedVersion {
    /// No later write gets a version at or below it, under any leader.
    pub version: u64,
    /// A log index that covers all writes up to the version.
    pub index: u64,
}

/// A group's source of read indexes. Clones share state.
#[derive(Clone)]
pub(crate) struct ReadIndex(Arc<Inner>);

struct Inner {
    shard: ShardId,
    raft: Raft,
    raft_status: RaftStatus,
    proposer: Proposer,
    transport: Arc<dyn Transport>,
    acks: Arc<Acks>,
    lease_reads: Arc<LeaseReads>,
    context: Arc<dyn HostServices>,
    samples: Mutex<FreshnessLog>,
    remote_fixes: Semaphore,
    /// The leader's replica id and the time when this replica last announced its reads.
    announced: Mutex<Option<(u64, Instant)>>,
}

impl ReadIndex {
    pub(crate) fn new(
        shard: ShardId,
        raft: Raft,
        raft_status: RaftStatus,
        proposer: Proposer,
        (transport, acks, lease_reads): (Arc<dyn Transport>, Arc<Acks>, Arc<LeaseReads>),
        context: Arc<dyn HostServices>,
    ) -> Self {
        let (samples, remote_fixes) = (Mutex::default(), Semaphore::new(REMOTE_FIXES_MAX));
        Self(Arc::new(Inner {
            shard,
            raft,
            raft_status,
            proposer,
            transport,
            acks,
            lease_reads,
            context,
            samples,
            remote_fixes,
            announced: Mutex::default(),
        }))
    }

    pub(crate) fn context(&self) -> &dyn HostServices {
        &*self.0.context
    }

    /// Returns the number of in-flight requests to fix a version.
    pub(crate) fn fixes_in_flight(&self) -> usize {
        REMOTE_FIXES_MAX - self.0.remote_fixes.available_permits()
    }

    /// Returns whether this replica believes it is the leader. Only a hint for which path to try
    /// first.
    pub(crate) fn leads(&self) -> bool {
        self.0.raft_status.leader_term().is_ok()
    }

    /// Returns whether a follower must request a read index now, so that its leader delays no
    /// commit notice. True at most twice per [`READER_PERIOD`] and leader.
    pub(crate) fn should_announce_reads(&self) -> bool {
        let Some((leader, _)) = self.0.raft_status.other_leader() else { return false };
        let mut announced = self.0.announced.lock();
        let is_known =
            announced.is_some_and(|(to, at)| to == leader && at.elapsed() < READER_PERIOD / 2);
        if !is_known {
            *announced = Some((leader, Instant::now()));
        }
        !is_known
    }

    /// Returns whether the lease alone makes a read of a state at `applied` linearizable. See
    /// [`crate::lease_reads`].
    pub(crate) fn lease_covers(&self, applied: Position) -> bool {
        let Inner { acks, context, lease_reads, raft_status, .. } = &*self.0;
        let Ok(term) = raft_status.leader_term() else { return false };
        context.healthy() && acks.holds_lease(term) && lease_reads.allows(term, applied)
    }

    /// Passes the failpoint between a check of leadership and its read.
    pub(crate) async fn after_check(&self) {
        let replica = self.0.raft_status.replica_id();
        self.0.context.exec().failpoint(Failpoint::ReadChecked, replica).await;
    }

    /// Confirms leadership and returns the read index. A non-leader fails with the known leader.
    pub(crate) async fn confirm_leadership(&self) -> Result<(u64, ReadPath), GroupError> {
        let term = self.0.raft_status.leader_term()?;
        self.0
            .context
            .exec()
            .failpoint(Failpoint::ReadAsked, self.0.raft_status.replica_id())
            .await;
        if Mutant::SkipsReadIndex.enabled() {
            return Ok((0, ReadPath::Lease));
        }
        let sent_at = Instant::now();
        let path = match self.0.acks.holds_lease(term) {
            true => ReadPath::Lease,
            false => self.await_quorum(term).await.map(|()| ReadPath::Quorum)?,
        };
        if let Some(committed) = self.mutant_read_index().await {
            return Ok((committed, path));
        }
        // This comes last, because it fails once a transfer has begun, which overrides leases.
        let option = LinearizerOption::new(None, true);
        let checked = self.0.raft.get_read_linearizer(option).await.map_err(to_group_error)?;
        let Position { term: read_term, index } = position(checked.read_log_id().log_id());
        if read_term != term {
            return Err(GroupError::NotLeader { leader: None });
        }
        self.after_check().await;
        self.sample(sent_at, index);
        Ok((if Mutant::ReadsBeforeApply.enabled() { 0 } else { index }, path))
    }

    /// Waits until a quorum has acknowledged the leader of `term`. Slow responses are awaited for as
    /// long as any arrive.
    async fn await_quorum(&self, term: u64) -> Result<(), GroupError> {
        let Inner { acks, raft, raft_status, context, .. } = &*self.0;
        let (mark, timing, started) = (acks.mark(), context.timing(), Instant::now());
        raft.trigger().heartbeat().await.map_err(|_| GroupError::Stopped)?;
        loop {
            let changed = acks.changed();
            if acks.holds_lease(term) || acks.confirms(term, mark) {
                return Ok(());
            }
            let waited = started.elapsed();
            let is_cut_off =
                waited >= timing.lease() && raft_status.has_lost_quorum(timing.lease());
            let is_late = waited >= timing.lease() * CONFIRM_LEASES;
            if raft_status.leader_term()? != term || is_cut_off || is_late {
                return Err(GroupError::NotLeader { leader: None });
            }
            let _ = tokio::time::timeout(timing.heartbeat, changed).await;
        }
    }

    /// Returns the commit index under `Mutant::LeaseTooLong`, which openraft's own check would hide.
    async fn mutant_read_index(&self) -> Option<u64> {
        let lease = self.0.context.timing().lease();
        if !(Mutant::LeaseTooLong.enabled() && self.0.raft_status.has_lost_quorum(lease)) {
            return None;
        }
        let committed = read_core(&self.0.raft, |state| {
            state.cluster_committed().map_or(0, |committed| committed.index())
        });
        committed.await.ok()
    }

    /// Requests a read index from the leader, following leader changes.
    pub(crate) async fn request_from_leader(&self) -> Result<u64, GroupError> {
        if Mutant::FollowersDoNotAsk.enabled() {
            return Ok(0);
        }
        let until = Instant::now() + self.0.context.timing().distant_lease() * REQUEST_LEASES;
        loop {
            let leader = self.0.raft_status.other_leader();
            let leader = leader.ok_or(GroupError::NotLeader { leader: None })?;
            let sent_at = Instant::now();
            let remaining = until.saturating_duration_since(sent_at);
            if remaining.is_zero() {
                return Err(GroupError::NotLeader { leader: None });
            }
            let response = tokio::select! {
                biased;
                response = self.call(leader, PeerRequest::ReadIndex, remaining) => response?,
                () = self.leader_changed(leader) => continue,
            };
            return match response {
                PeerResponse::ReadIndex { index } => {
                    self.sample(sent_at, index);
                    Ok(index)
                }
                other => Err(response_to_error(other)),
            };
        }
    }

    /// Fixes a version on the leader. If the leader chooses the version, the caller must have
    /// confirmed leadership after the request arrived, so that no other leader can have
    /// acknowledged a higher one.
    pub(crate) async fn fix_version(&self, target: FixTarget) -> Result<FixedVersion, GroupError> {
        let term = self.0.raft_status.leader_term()?;
        let reply = self.0.proposer.fix_version(target).await.map_err(|error| match error {
            // This concerns the entry that raises the ceiling. No data was written, so the reader
            // can retry elsewhere.
            GroupError::Unknown(_) => GroupError::NotLeader { leader: None },
            error => error,
        })?;
        let version = reply.version;
        if let Some(index) = reply.covering_index {
            // Any later leader's timestamps exceed the ceiling, and thus this version.
            return Ok(FixedVersion { version, index });
        }
        // The Raft core handles messages in order, so it has appended every entry timestamped so
        // far. Require unbroken leadership in this term: another leader may have truncated entries
        // here that a third later commits.
        let self_id = self.0.raft_status.replica_id();
        let last = read_core(&self.0.raft, move |state| {
            let vote = state.vote_ref();
            let is_own_vote = vote.leader_id.term == term && vote.leader_id.voted_for == self_id;
            (vote.committed && is_own_vote).then(|| state.log_ids.last().map_or(0, |id| id.index()))
        });
        let index = last.await?;
        let index = index.ok_or(GroupError::NotLeader { leader: None })?;
        Ok(FixedVersion { version, index })
    }

    /// Asks the leader to fix a version.
    pub(crate) async fn fix_on_leader(
        &self,
        version: Option<u64>,
    ) -> Result<FixedVersion, GroupError> {
        let leader = self.0.raft_status.other_leader();
        let leader = leader.ok_or(GroupError::NotLeader { leader: None })?;
        let permit = self.0.remote_fixes.try_acquire();
        let permit = permit.map_err(|_| GroupError::Overloaded { retry_after: RETRY_AFTER })?;
        let timeout = self.0.context.timing().distant_lease() * FIX_LEASES;
        let response = tokio::select! {
            biased;
            response = self.call(leader, PeerRequest::Fix { version }, timeout) => response?,
            () = self.leader_changed(leader) => {
                if Mutant::LosesPermits.enabled() {
                    permit.forget();
                }
                return Err(GroupError::NotLeader { leader: None });
            }
        };
        match response {
            PeerResponse::Fixed { version, index } => Ok(FixedVersion { version, index }),
            other => Err(response_to_error(other)),
        }
    }

    async fn call(
        &self,
        (replica, node): (u64, NodeId),
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, GroupError> {
        let to = Address { node, shard: self.0.shard, replica: ReplicaId(replica) };
        let response = self.0.transport.ask(to, Lane::Control, request.encode(), timeout).await;
        let response = response.ok().and_then(|bytes| PeerResponse::decode(bytes).ok());
        // Without a response, the current leader is unknown.
        response.ok_or(GroupError::NotLeader { leader: None })
    }

    /// Waits until `leader` is no longer the known leader.
    async fn leader_changed(&self, leader: (u64, NodeId)) {
        let mut raft_status = self.0.raft_status.clone();
        while raft_status.other_leader() == Some(leader) {
            if !raft_status.changed().await {
                // The replica has stopped; the caller learns that elsewhere.
                std::future::pending::<()>().await;
            }
        }
    }

    fn sample(&self, sent_at: Instant, index: u64) {
        let sent_at =
            if Mutant::StalenessFromResponse.enabled() { Instant::now() } else { sent_at };
        self.0.samples.lock().record(sent_at, index);
    }

    /// Returns the maximum staleness of a state applied up to `applied`.
    pub(crate) fn staleness(&self, applied: u64) -> Option<Staleness> {
        let fresh = self.0.samples.lock().fresh_as_of(applied)?;
        Some(Staleness(fresh.elapsed()))
    }
}

/// A state's maximum staleness, by this node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Staleness(Duration);

impl Staleness {
    /// Returns whether the staleness is within `bound`, allowing for clock drift.
    pub(crate) fn is_within(self, bound: Duration) -> bool {
        self.with_margin() <= bound || Mutant::IgnoresBounds.enabled()
    }

    /// Returns the staleness to report, including the drift margin.
    pub(crate) fn with_margin(self) -> Duration {
        self.0 + self.0 / DRIFT_DIVISOR
    }
}

/// Request times and their read indexes, ascending in both. A sample counts only once its index is
/// applied.
#[derive(Debug, Default)]
struct FreshnessLog(VecDeque<(Instant, u64)>);

impl FreshnessLog {
    fn record(&mut self, sent_at: Instant, index: u64) {
        // A sample with a later time and no higher index supersedes this one.
        let supersedes = |sample: &&(Instant, u64)| sample.0 >= sent_at && sample.1 <= index;
        if self.0.iter().any(|sample| supersedes(&sample)) {
            return;
        }
        self.0.retain(|sample| !(sample.0 <= sent_at && sample.1 >= index));
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_back();
        }
        let slot = self.0.partition_point(|sample| sample.0 <= sent_at);
        self.0.insert(slot, (sent_at, index));
    }

    /// Returns the latest request time whose read index is applied, and drops older samples.
    fn fresh_as_of(&mut self, applied: u64) -> Option<Instant> {
        let reached = self.0.partition_point(|sample| sample.1 <= applied);
        self.0.drain(..reached.saturating_sub(1));
        self.0.front().filter(|sample| sample.1 <= applied).map(|sample| sample.0)
    }
}

/// Converts an error to a response for a peer.
pub(crate) fn error_to_response(error: &GroupError) -> PeerResponse {
    PeerResponse::Refused(match error {
        GroupError::NotLeader { leader } => Refused::NotLeader(*leader),
        GroupError::Overloaded { retry_after } => {
            Refused::Overloaded(retry_after.as_millis() as u64)
        }
        GroupError::ClockOutOfBound => Refused::ClockOutOfBound,
        // The peer retries, here or elsewhere.
        _ => Refused::NotLeader(None),
    })
}

fn response_to_error(response: PeerResponse) -> GroupError {
    match response {
        PeerResponse::Refused(Refused::NotLeader(leader)) => GroupError::NotLeader { leader },
        PeerResponse::Refused(Refused::Overloaded(ms)) => {
            GroupError::Overloaded { retry_after: Duration::from_millis(ms) }
        }
        PeerResponse::Refused(Refused::ClockOutOfBound) => GroupError::ClockOutOfBound,
        // A response of the wrong kind.
        _ => GroupError::NotLeader { leader: None },
    }
}

fn to_group_error(error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> GroupError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            GroupError::NotLeader { leader: forward.leader_node.map(|member| member.node) }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
            GroupError::NotLeader { leader: None }
        }
        RaftError::Fatal(_) => GroupError::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_applied_samples_prove_freshness() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut samples = FreshnessLog::default();
        assert_eq!(samples.fresh_as_of(u64::MAX), None);
        samples.record(at(10), 5);
        samples.record(at(30), 9);
        // A late, out-of-order response.
        samples.record(at(20), 7);
        assert_eq!(samples.fresh_as_of(4), None);
        assert_eq!(samples.fresh_as_of(5), Some(at(10)));
        assert_eq!(samples.fresh_as_of(8), Some(at(20)));
        assert_eq!(samples.fresh_as_of(8), Some(at(20)), "unchanged until more is applied");
        samples.record(at(25), 9);
        assert_eq!(samples.0.len(), 2, "a later sample with the same index supersedes it");
        assert_eq!(samples.fresh_as_of(9), Some(at(30)));
        samples.record(at(40), 9);
        assert_eq!(samples.fresh_as_of(9), Some(at(40)), "an idle group stays fresh");
        assert_eq!(samples.0.len(), 1);
    }

    #[test]
    fn lagging_replica_keeps_oldest_and_newest_samples() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut samples = FreshnessLog::default();
        (1..=1_000).for_each(|n| samples.record(at(n), n));
        assert_eq!(samples.0.len(), SAMPLES_MAX);
        assert_eq!(samples.fresh_as_of(1), Some(at(1)));
        assert_eq!(samples.fresh_as_of(999), Some(at(SAMPLES_MAX as u64 - 1)));
        assert_eq!(samples.fresh_as_of(1_000), Some(at(1_000)));
    }

    #[test]
    fn staleness_bound_allows_for_clock_drift() {
        let bound = Duration::from_millis(100);
        assert!(Staleness(Duration::from_millis(99)).is_within(bound));
        assert!(!Staleness(Duration::from_micros(99_500)).is_within(bound));
        assert!(Staleness(Duration::from_millis(99)).with_margin() > Duration::from_micros(99_900));
    }
}
