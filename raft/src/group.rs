//! Provides the handle for reading, writing and watching one Raft group on this node.
//!
//! It runs the replica's tasks and handles requests from its peers. The host manages the set of
//! groups.

mod start;
mod apply_limit;
mod append_receiver;
mod heartbeat;
mod install_state;
mod install;
mod bootstrap;
mod write;
mod lock_wait;
mod transfer;
mod membership;
mod history;
mod change_log;
mod import;
mod indexes;
mod mark;
mod purge;
mod split;
mod merge;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::Mutant;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::apply::dedup::{DedupSize, RefusedClient};
use crate::campaigns::Campaigns;
use crate::clock::HostServices;
use crate::command::Command;
use crate::command::descriptor::Descriptor;
use crate::error::GroupError;
use crate::host_context::HostContext;
use crate::job::blocking;
use crate::lag::{LogGrowth, Stragglers};
use crate::lease::{Timing, VoteEmbargo};
use crate::load_histogram::LoadHistogram;
use crate::network::NetworkFactory;
use crate::network::acks::Acks;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::outgoing::CommitNotices;
use crate::network::snapshot::Snapshots;
use crate::network::transport::{ResponseFuture, TransportError};
use crate::proposer::Proposer;
use crate::raft_status::{GroupStatus, Raft, RaftRole, RaftStatus, RoleWatch};
use crate::reader::ReadBatcher;
use crate::reader::read_index::ReadIndex;
use crate::state_machine::{AppliedState, ReadView};
use crate::turns::Turns;
use crate::types::{MemberNode, NodeId, ShardId};
use append_receiver::AppendReceiver;
use apply_limit::ApplyLimit;
use install_state::Installs;
use start::{config, has_only_bootstrap_entry, start_core};

pub use crate::apply::INDEX_STEP_KEYS;
pub use crate::proposer::Written;
pub use crate::reader::read_index::FixedVersion;
pub use crate::state_machine::key_observers::{KeyObserver, Observation};
pub use crate::turns::Turn;
pub(crate) use bootstrap::bootstrap_entry;
pub use history::Reclaimed;
pub use indexes::IndexProgress;
pub use lock_wait::{Awaited, LockScope};
pub use mark::Agreement;
pub use membership::Members;
pub use merge::{Absorbed, Frozen, MergePlan, MergeStatus, PrepareMerge};
pub(crate) use purge::{Keep, Purge, WaitsFor};
pub use split::{Split, SplitPlan, SplitPoints};
pub(crate) use start::GroupSpec;
pub(crate) use transfer::CommitProgress;
pub use write::RESERVATION_LEASES;

/// Poll interval while waiting for a store to close.
const CLOSE_POLL: Duration = Duration::from_millis(2);

/// A running replica.
pub struct Group {
    shard: ShardId,
    replica: ReplicaId,
    raft: Raft,
    state: AppliedState,
    raft_status: RaftStatus,
    proposer: Proposer,
    reads: ReadBatcher,
    /// See [`Group::await_release`].
    lock_waiters: Semaphore,
    turns: Turns,
    snapshots: Arc<Snapshots>,
    notices: Arc<CommitNotices>,
    acks: Arc<Acks>,
    campaigns: Arc<Campaigns>,
    installs: Installs,
    timing: Timing,
    embargo: VoteEmbargo,
    /// Set while an initial follower leaves the first election to the planned leader.
    defers_election: AtomicBool,
    /// The last term in which this replica began a requested leadership transfer.
    transferred_term: Mutex<Option<u64>>,
    /// The highest result of [`Group::fix_version`].
    highest_fixed: Mutex<FixedVersion>,
    appends: AppendReceiver,
    toggle_lock: Mutex<()>,
    /// Serializes membership changes and reshapes.
    change_lock: tokio::sync::Mutex<()>,
    growth: Mutex<LogGrowth>,
    stragglers: Mutex<Stragglers>,
    load: LoadHistogram,
    /// See [`Group::is_damaged`].
    damaged: AtomicBool,
    marks: Mutex<mark::ReplicaMarks>,
    context: Arc<HostContext>,
    initial: Descriptor,
    stop: CancellationToken,
}

impl Group {
    pub(crate) async fn start(
        spec: GroupSpec,
        context: Arc<HostContext>,
    ) -> Result<Arc<Self>, Error> {
        let (timing, stop) = (context.timing, context.stop.child_token());
        let embargo = context.embargo(spec.restarted);
        let first_id = context.next_id_range();
        let (fs, slots) = (context.engines.fs(), context.snapshot_slots.clone());
        let (exec, path) = (context.exec.clone(), &spec.store_path);
        let snapshots = Arc::new(Snapshots::new(fs, exec, slots, spec.shard, path, first_id));
        let networks = start::networks(spec.shard, &context, snapshots.clone(), first_id);
        let NetworkFactory { notices, acks, lease_reads, campaigns, .. } = networks.clone();
        let defers = !spec.restarted && has_only_bootstrap_entry(&context.log, spec.replica)?;
        let config = config(&timing, !embargo.is_active() && !defers);
        let raft = start_core(&spec, &context, networks, config, &stop).await?;
        let raft_status = RaftStatus::new(&raft);
        let (proposer, propose) = Proposer::new(
            raft.clone(),
            raft_status.clone(),
            spec.state.clone(),
            context.clone(),
            stop.clone(),
        );
        let read_index = ReadIndex::new(
            spec.shard,
            raft.clone(),
            raft_status.clone(),
            proposer.clone(),
            (context.transport.clone(), acks.clone(), lease_reads),
            context.clone(),
        );
        let (reads, read) = ReadBatcher::new(read_index, spec.state.clone(), stop.clone());
        let (log, exec) = (context.log.clone(), context.exec.clone());
        let limit = ApplyLimit::new(spec.state.clone(), raft_status.clone());
        let appends = AppendReceiver::new(raft.clone(), log, limit, exec, stop.clone());
        let group = Arc::new(Self {
            shard: spec.shard,
            replica: spec.replica,
            raft,
            state: spec.state,
            raft_status,
            proposer,
            reads,
            lock_waiters: Semaphore::new(lock_wait::WAITERS_MAX),
            turns: Turns::default(),
            snapshots,
            notices,
            acks,
            campaigns,
            installs: Installs::default(),
            timing,
            embargo,
            defers_election: AtomicBool::new(defers),
            transferred_term: Mutex::default(),
            highest_fixed: Mutex::new(FixedVersion { version: 0, index: 0 }),
            appends,
            toggle_lock: Mutex::default(),
            change_lock: tokio::sync::Mutex::default(),
            growth: Mutex::default(),
            stragglers: Mutex::default(),
            load: LoadHistogram::default(),
            damaged: AtomicBool::new(false),
            marks: Mutex::default(),
            context: context.clone(),
            initial: spec.initial,
            stop,
        });
        context.exec.spawn("propose", Box::pin(propose));
        context.exec.spawn("read", Box::pin(read));
        let supervised = group.clone();
        context.exec.spawn("group", Box::pin(async move { supervised.supervise().await }));
        Ok(group)
    }

    /// Returns the shard id.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the local replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns this replica's view of the group.
    pub fn status(&self) -> GroupStatus {
        self.raft_status.status()
    }

    /// Like [`Group::status`], but with no members, so that it allocates nothing.
    pub fn brief_status(&self) -> GroupStatus {
        self.raft_status.status_of(false)
    }

    /// Returns whether this replica believes it is the leader.
    pub fn leads(&self) -> bool {
        self.raft_status.leader_term().is_ok()
    }

    /// Returns the term in which this replica believes it is the leader.
    pub fn leader_term(&self) -> Result<u64, GroupError> {
        self.raft_status.leader_term()
    }

    /// Reports to `observer` every change of the keys with `prefix` that later reads do not already
    /// see. That holds while the replica leads in the same term and epoch. No other observed prefix
    /// may begin with this one, unless it is equal.
    pub async fn observe(
        &self,
        keyspace: u32,
        prefix: &[u8],
        observer: Arc<dyn KeyObserver>,
    ) -> Observation {
        self.state.observe(keyspace, prefix, observer).await
    }

    /// Returns whether this replica believes it is the leader but has had no quorum acknowledgement
    /// for a lease. It can serve nothing and may be the last to learn of its successor.
    pub fn leads_without_quorum(&self) -> bool {
        self.leads() && self.raft_status.has_lost_quorum(self.timing.lease())
    }

    /// Returns whether the vote embargo after a restart still prevents voting and campaigning.
    pub fn is_under_embargo(&self) -> bool {
        self.embargo.is_active()
    }

    /// Returns counts of queued and in-flight work, in the order of
    /// [`Host::in_flight`](crate::host::Host::in_flight).
    pub(crate) fn pending_counts(&self) -> [u64; 4] {
        let ([bytes, fixes], [reads, fixing]) =
            (self.proposer.pending_counts(), self.reads.pending_counts());
        [bytes, fixes, reads, fixing]
    }

    /// Returns the replicated arc and epoch; `None` until the first descriptor is applied.
    pub fn descriptor(&self) -> Option<Descriptor> {
        self.state.descriptor()
    }

    /// Returns the size of this replica's dedup table.
    pub fn dedup_size(&self) -> DedupSize {
        self.state.dedup_size()
    }

    /// Returns the last write for which the dedup table had no room, unless a client with more
    /// results was refused just before.
    pub fn refused_client(&self) -> Option<RefusedClient> {
        self.state.refused_client()
    }

    /// Returns the applied group clock: the highest version assigned so far.
    pub fn clock(&self) -> u64 {
        self.state.clock_and_ceiling().clock
    }

    /// Returns the approximate size of the state inside the arc. After a split, the store is larger
    /// until its cleanup.
    pub fn state_bytes(&self) -> u64 {
        self.state.arc_bytes()
    }

    /// Returns the time spent applying entries since the replica started, including waits.
    pub fn apply_time(&self) -> Duration {
        self.state.apply_time()
    }

    /// Checks for corruption found by background work or reads. Blocks.
    pub(crate) fn check_store(&self) {
        let damage = corruption(self.state.check_store());
        let was_damaged = self.damaged.swap(damage.is_some(), Ordering::AcqRel);
        if let Some(error) = damage.filter(|_| !was_damaged) {
            tracing::error!(shard = %self.shard, %error, "this replica's state is damaged");
        }
    }

    /// Returns the corruption found in the store's files, if any.
    pub(crate) fn damage(&self) -> Option<Error> {
        corruption(self.state.known_failure())
    }

    /// Returns whether the store's files are corrupt, or an operator has asked for a rebuild. The
    /// replica keeps running as far as it can and should be replaced.
    pub fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Acquire) || self.marks.lock().awaits_rebuild
    }

    /// Returns the bytes that recovery would replay; 0 if the state is fully durable.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.state.unflushed_bytes()
    }

    /// Reads a state that includes every write acknowledged before the call. Works on any replica:
    /// a non-leader gets a read index from the leader, waits briefly to apply it, and reads
    /// locally. A batch may still be among the view's locks: see [`Group::await_release`].
    pub async fn read<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.reads.linearizable(deadline, read).await
    }

    /// Asks the leader what is committed, and returns whether this replica still lacks some of it
    /// after `patience`, which must exceed a second. It is false if no leader answers.
    pub async fn stays_behind(&self, patience: Duration) -> bool {
        self.reads.stays_behind(patience).await
    }

    /// Like [`Group::read`], but tries a cached read first; for the newest versions of a few keys.
    /// On a cache miss the reader returns an error, which `read` must propagate, and `read` runs
    /// again on a full view. The cached attempt blocks an async thread.
    pub async fn read_cached_first<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl Fn(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.reads.read_cached_first(deadline, read).await
    }

    /// Returns whether the reads that miss the caches currently wait for a slow disk.
    pub fn are_misses_slow(&self) -> bool {
        self.state.are_misses_slow()
    }

    /// Returns whether the row cache has a key, so that reading it will not wait for the disk.
    pub fn has_row(&self, keyspace: u32, key: &[u8]) -> bool {
        self.state.has_row(keyspace, key)
    }

    /// Returns the index at which [`Group::read_cached_first`] would now read in the caller's task,
    /// or `None` if it would ask for a read index.
    pub fn index_under_lease(&self) -> Option<u64> {
        self.reads.index_under_lease()
    }

    /// Like [`Group::read_cached_first`], but reads the local state, however stale.
    pub async fn read_local_cached_first<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl Fn(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.reads.local_cached_first(deadline, read).await
    }

    /// Reads a state that includes every write acknowledged more than `bound` ago, and returns its
    /// maximum staleness. Works on any replica: immediately if an earlier read index is recent
    /// enough, otherwise like [`Group::read`], failing with [`GroupError::TooStale`] if that takes
    /// too long.
    pub async fn read_bounded<T: Send + 'static>(
        &self,
        bound: Duration,
        deadline: Instant,
        read: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<(T, Duration), GroupError> {
        self.reads.bounded(bound, deadline, read).await
    }

    /// Reads the local state once `index` is applied; 0 reads immediately.
    pub async fn read_local<T: Send + 'static>(
        &self,
        index: u64,
        deadline: Instant,
        read: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.reads.local(index, deadline, read).await
    }

    /// Fixes a version for [`Group::read_at`]: no later write gets it or a lower one, under any
    /// leader. `None` fixes the newest version, which covers every write acknowledged before the
    /// call, but not every batch: see [`Group::choose_version`]. A non-leader forwards the request
    /// to the leader.
    pub async fn fix_version(&self, version: Option<u64>) -> Result<FixedVersion, GroupError> {
        let fixed = self.reads.fix_version(version).await?;
        let mut highest = self.highest_fixed.lock();
        if fixed.version > highest.version {
            *highest = fixed;
        }
        Ok(fixed)
    }

    /// Returns a version at or below which no entry after `index` writes, or 0. Unlike the group
    /// clock, it counts the versions that were fixed without an entry.
    pub fn fixed_upto(&self, index: u64) -> u64 {
        let highest = *self.highest_fixed.lock();
        if highest.index <= index { highest.version } else { 0 }
    }

    /// Fixes the lowest version at or above `version` that covers every write acknowledged before
    /// the call. Leader only.
    pub async fn fix_version_from(&self, version: u64) -> Result<FixedVersion, GroupError> {
        self.reads.fix_version_from(version).await
    }

    /// Bootstraps the group. Call it on exactly one initial replica. Idempotent.
    pub fn initialize(
        &self,
        members: BTreeMap<u64, NodeId>,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            let initialized = self.raft.is_initialized().await;
            if initialized.map_err(|_| GroupError::Stopped)? {
                return Ok(());
            }
            let members: BTreeMap<u64, MemberNode> =
                members.into_iter().map(|(replica, node)| (replica, MemberNode { node })).collect();
            let result = self.raft.initialize(members).await;
            result.map_err(|error| GroupError::Storage(format!("group {}: {error}", self.shard)))
        })
    }

    /// Waits until anything in [`Group::status`] changes; false when the replica has stopped.
    pub fn watch(&self) -> impl Future<Output = bool> + Send + 'static {
        let mut raft_status = self.raft_status.clone();
        async move { raft_status.changed().await }
    }

    /// Waits until this replica learns of a new leader; never returns if it has stopped. Use only
    /// for short waits, because it wakes on all Raft activity.
    pub async fn next_leader(&self) {
        let mut raft_status = self.raft_status.clone();
        let before = raft_status.leader();
        while raft_status.changed().await {
            let current = raft_status.leader();
            if current.is_some() && current != before {
                return;
            }
        }
        std::future::pending().await
    }

    /// Handles a peer's request. Order is determined by the call. Never blocks: a full queue is
    /// reported as unreachable.
    pub(crate) fn handle_request(self: &Arc<Self>, from: NodeId, message: Bytes) -> ResponseFuture {
        let message = match PeerRequest::decode(message) {
            Ok(message) => message,
            Err(error) => return failed(error.to_string()),
        };
        match message {
            PeerRequest::Append { session, first, request } => {
                self.campaigns.heard_leader();
                self.appends.receive(from, session, first, request)
            }
            // Frequent, and its future is much smaller than that of the others.
            PeerRequest::ReadIndex => {
                self.notices.release(from);
                let group = self.clone();
                Box::pin(async move { Ok(group.reads.read_index_for_peer().await.encode()) })
            }
            other => {
                if matches!(other, PeerRequest::Fix { .. }) {
                    self.notices.release(from);
                }
                let group = self.clone();
                Box::pin(async move {
                    let response = group.handle_unary(other).await;
                    response.map(|response| response.encode()).map_err(TransportError::Unreachable)
                })
            }
        }
    }

    async fn handle_unary(self: &Arc<Self>, message: PeerRequest) -> Result<PeerResponse, String> {
        let why = |error: &dyn std::fmt::Display| error.to_string();
        match message {
            PeerRequest::Append { .. } | PeerRequest::ReadIndex => unreachable!("handled earlier"),
            PeerRequest::Heartbeat(request) => self.receive_heartbeat(request).await,
            PeerRequest::Vote { .. }
                if self.embargo.is_active() && !Mutant::VotesUnderEmbargo.enabled() =>
            {
                Err("the node has just restarted and is under vote embargo".to_owned())
            }
            PeerRequest::Vote { pre: true, request, .. } => {
                let rival = request.vote.leader_id;
                let response = self.raft.pre_vote(request).await.map_err(|e| why(&e))?;
                if response.vote_granted && rival.voted_for < self.replica.0 {
                    self.campaigns.granted_to_rival(rival.term);
                }
                Ok(PeerResponse::Vote(response))
            }
            PeerRequest::Vote { pre: false, is_transfer, mut request } => {
                let term = request.vote.leader_id.term;
                if is_transfer {
                    request.leadership_transfer_from = self.transferring_leader(term).await;
                } else {
                    self.campaigns.election_began(term);
                }
                Ok(PeerResponse::Vote(self.raft.vote(request).await.map_err(|e| why(&e))?))
            }
            PeerRequest::Transfer(request) => {
                if !self.may_campaign() {
                    return Ok(PeerResponse::Transfer(false));
                }
                self.appends.limit.pause_for_transfer();
                let accepted = self.raft.handle_transfer_leader(request).await;
                Ok(PeerResponse::Transfer(accepted.map_err(|e| why(&e))?.is_ok()))
            }
            PeerRequest::SnapshotOffer { .. }
            | PeerRequest::SnapshotBegin { .. }
            | PeerRequest::SnapshotList { .. }
            | PeerRequest::SnapshotFile { .. }
            | PeerRequest::SnapshotChunk { .. } => Ok(self.receive_snapshot(message).await),
            PeerRequest::SnapshotEnd { vote, transfer } => Ok(self.install(vote, transfer).await),
            // With a skewed clock or a full log it could not accept writes, and with corrupt files
            // some reads would fail.
            PeerRequest::MayLead => {
                let is_healthy = self.context.accepts_writes() && !self.is_suspect();
                let accepts = !self.context.declines_transfers() && self.status().failed.is_none();
                Ok(PeerResponse::Transfer(self.may_campaign() && is_healthy && accepts))
            }
            PeerRequest::Delay => Ok(self.report_delay()),
            PeerRequest::Fix { version } => Ok(self.reads.fix_for_peer(version).await),
        }
    }

    /// Handles a lost peer connection. If the peer was the leader, campaigns once its lease
    /// expires, staggered by rank so that the first candidate usually wins. Pre-vote stays on, so a
    /// partition between just two nodes does not depose a healthy leader.
    ///
    /// The lease runs from the leader's last request, which may be well before the close: a killed
    /// process first frees its memory and its clients' connections. Another voter may have had a
    /// later request and refuse, so a second campaign follows a whole lease after the close.
    pub(crate) fn peer_lost(self: &Arc<Self>, node: NodeId) {
        let status = self.status();
        if status.leader != Some(node) {
            return;
        }
        let Some(pause) = self.campaign_pause(&status) else { return };
        let group = self.clone();
        let late = Instant::now() + self.timing.lease() + pause;
        // The core renews the lease a little after a request has arrived.
        let lead = self.campaigns.silence().saturating_sub(self.timing.heartbeat / 10);
        // The second campaign would abandon a pre-vote that is still under way.
        let has_time = lead > self.timing.stretch_for_voters(self.timing.heartbeat / 10, 1);
        // A worse rank would overtake the best one's second campaign.
        let early = (has_time && pause.is_zero()).then(|| late - lead.min(self.timing.lease()));
        let campaign = async move {
            for due in early.into_iter().chain([late]) {
                tokio::time::sleep_until(due).await;
                let current = group.status();
                if current.leader != Some(node) || current.term != status.term {
                    return;
                }
                group.campaigns.allow();
                group.campaign().await;
            }
        };
        let stop = self.stop.clone();
        self.context.exec.spawn(
            "campaign",
            Box::pin(async move {
                tokio::select! { () = stop.cancelled() => {}, () = campaign => {} }
            }),
        );
    }

    /// Returns the time that a voter leaves to the campaigns of those with a better rank.
    fn campaign_pause(&self, status: &GroupStatus) -> Option<Duration> {
        let preferred = self.context.leader_ranks.lock().clone();
        let rank = crate::successor::campaign_rank(status, self.replica, &preferred)?;
        // A campaign takes one round trip for the pre-vote, and one for the vote.
        Some(self.timing.stretch_for_voters(self.timing.heartbeat / 2, 2) * rank)
    }

    /// Lifts the vote embargo at `end`, and campaigns unless a leader has been heard. openraft gives
    /// the stored leader a new lease when it starts, and would wait an election timeout beyond it.
    async fn lift_embargo(&self, end: Instant) {
        // The core may start a little later than this task.
        let lease_end = Instant::now() + self.timing.lease() + self.timing.heartbeat / 4;
        tokio::time::sleep_until(end).await;
        let status = self.status();
        self.update_toggles();
        let Some(pause) = self.campaign_pause(&status) else { return };
        tokio::time::sleep_until(end.max(lease_end) + pause).await;
        // openraft ignores the request during a leader's lease.
        if self.status().term == status.term {
            self.campaign().await;
        }
    }

    /// Campaigns now, unless the vote embargo, a stalled disk or a late apply prevents it.
    pub(crate) fn campaign(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.may_campaign() {
                // A stopped group needs no leader.
                let _ = self.raft.trigger().elect(true).await;
            }
        })
    }

    fn may_campaign(&self) -> bool {
        !self.embargo.is_active() && self.context.healthy() && self.applies_in_time()
    }

    /// Enables or disables heartbeats and elections, under a lock because callers may race. Returns
    /// whether the disk is healthy.
    fn update_toggles(&self) -> bool {
        let _guard = self.toggle_lock.lock();
        let healthy = self.context.healthy();
        let config = self.raft.runtime_config();
        config.heartbeat(healthy);
        let defers = self.defers_election.load(Ordering::Acquire);
        config.elect(healthy && !self.embargo.is_active() && !defers);
        healthy
    }

    /// Reacts to the node's disk stalling or recovering.
    pub(crate) async fn on_disk_health(&self) {
        let healthy = self.update_toggles();
        if !healthy && self.status().state == RaftRole::Leader {
            let (status, silence_max) = (self.status(), self.timing.heartbeat * 10);
            // Skip asking the target: this leader can no longer serve anyway.
            let targets =
                crate::successor::transfer_targets(&status, self.replica, None, silence_max);
            let preferred = self.context.leader_ranks.lock().clone();
            let rank = |(_, node): &(u64, NodeId)| crate::successor::leader_rank(&preferred, *node);
            if let Some((target, _)) = targets.into_iter().min_by_key(rank) {
                let _ = self.start_transfer(target).await;
            }
        }
    }

    /// Stops the replica's tasks and compactions.
    pub(crate) fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.stop.cancel();
            self.appends.clear();
            let state = self.state.clone();
            // Skipped if the node is stopping, when nothing waits for it.
            let _ = blocking(&*self.context.exec, move || state.cancel_compactions()).await;
            if let Err(error) = self.raft.shutdown().await {
                tracing::error!(shard = %self.shard, %error, "the group's Raft core had failed");
            }
        })
    }

    /// Closes the store permanently and waits until all handles are released. Call it after
    /// [`Group::shutdown`] and before deleting the directory.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        let state = self.state.clone();
        let closed = blocking(&*self.context.exec, move || state.close()).await;
        closed.map_err(Error::invalid)?;
        // openraft's worker and in-flight reads release the store asynchronously.
        let open = self.state.store_marker();
        while open.strong_count() > 0 {
            tokio::time::sleep(CLOSE_POLL).await;
        }
        // A caller may keep this group for long, and nothing expires its transfers any more.
        self.snapshots.discard().await;
        Ok(())
    }

    /// Releases the resources of an abandoned snapshot transfer.
    pub(crate) fn expire_idle_transfer(&self) {
        self.snapshots.expire_idle();
    }

    /// Counts won elections and lost leaderships, makes a removed leader step down, and logs a fatal
    /// replica error. A failed replica stays down until a restart, and its entries stay in the log.
    async fn watch_role(&self) {
        let mut role = RoleWatch::new(&self.raft);
        let (mut last_term, mut led_term) = (None, None);
        loop {
            let leadership = role.leadership();
            let term = leadership.map(|it| it.vote.leader_id.term);
            let has_ended = led_term.is_some() && led_term != term && !self.stop.is_cancelled();
            if has_ended && led_term != *self.transferred_term.lock() {
                self.context.observer.deposed();
            }
            led_term = term;
            if term.is_some() && term != last_term {
                last_term = term;
                self.context.observer.elected();
            }
            if let Some(removed) = leadership.filter(|it| it.is_removed) {
                self.step_down_after_removal(removed.vote).await;
            }
            if !role.changed().await {
                break;
            }
        }
        if let Some(why) = self.status().failed.filter(|_| !self.stop.is_cancelled()) {
            tracing::error!(shard = %self.shard, why, "the replica has failed");
        }
    }

    /// Lifts the vote embargo, proposes the first descriptor when this replica leads, and purges
    /// entries that must no longer be replicated.
    async fn supervise(self: Arc<Self>) {
        let mut raft_status = self.raft_status.clone();
        let embargo = self.embargo.end();
        let lift_embargo = async {
            self.await_planned_leader().await;
            if let Some(end) = embargo {
                self.lift_embargo(end).await;
            }
        };
        let init_descriptor = async {
            while self.descriptor().is_none() {
                if self.status().state == RaftRole::Leader {
                    let proposed =
                        self.proposer.propose(Command::InitDescriptor(self.initial.clone()));
                    if proposed.await.is_ok() {
                        continue;
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                } else if !raft_status.changed().await {
                    return;
                }
            }
        };
        let all = async {
            tokio::join!(
                lift_embargo,
                init_descriptor,
                self.watch_role(),
                self.purge_after_merges()
            )
        };
        tokio::select! { () = self.stop.cancelled() => {}, _ = all => {} }
    }
}

/// Keeps only corruption. After any other error, the engine factory's handler stops the node.
fn corruption(checked: Result<(), Error>) -> Option<Error> {
    checked.err().filter(|error| matches!(error, Error::Corruption { .. }))
}

fn failed(why: String) -> ResponseFuture {
    Box::pin(std::future::ready(Err(TransportError::Unreachable(why))))
}
