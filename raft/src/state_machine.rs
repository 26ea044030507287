//! Implements openraft's state machine on `apply` and one state store.
//!
//! Entries are applied one batch at a time. Each batch is written atomically with its applied
//! position, and only then becomes visible to reads and is acknowledged.

pub mod local_groups;
mod child_backlog;
mod recent_imports;
mod live_state;
mod lookups;
mod applied_state;
mod lock_waits;
pub(crate) mod key_observers;
mod inline;
mod replay;
mod durability;
mod read_view;
mod index_reader;
mod merge;
mod cleanup;
mod arc_size;
mod sweep;
mod backlog;
mod dead_ranges;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_storage::ReplicaId;
use coracle_storage::state::{Engines, OpenState, ReplicaState, checkpoint};
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use coracle_storage_env::{Failpoint, Mutant};
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::apply::{CHILD_START, SplitChild};
use crate::command::AbsorbShard;
use crate::entry::entry_bytes;
use crate::job::blocking;
use crate::log_store::LogStore;
use crate::network::snapshot::{CHECKPOINT_TTL, CheckpointDir, SnapshotData};
use crate::observer::{EntryWork, Observer, Stage};
use crate::space_wait::{SpaceWatch, Work};
use crate::types::{
    Entry, LogId, Membership, Replies, ShardId, SnapshotMeta, StoredMembership, TypeConfig, log_id,
    position,
};
use applied_state::{BATCH_BYTES_MAX, BusyGuard, ExtraStep, PreparedBatch, no_store};
use durability::PendingFlush;
use inline::{Attempt, BATCHES_PER_YIELD};
use live_state::LiveState;
use local_groups::{ChildSpec, LocalGroupsRef, StartChild};

pub(crate) use applied_state::AppliedState;
pub(crate) use backlog::STALLED_AFTER;
pub(crate) use cleanup::clean_family;
pub use index_reader::IndexReader;
pub(crate) use live_state::{applied_bytes, decode_applied};
pub(crate) use merge::Compacted;
pub use read_view::ReadView;
pub(crate) use sweep::SweepSchedule;

type Responder = ApplyResponder<TypeConfig>;

/// Retry interval for work that is blocked on disk space.
const SPACE_POLL: Duration = Duration::from_secs(1);

/// One replica's state machine.
pub struct StateMachine {
    parts: MachineParts,
    fs: Arc<dyn Fs>,
    /// The log from which openraft reads the entries, if it runs this machine.
    log: Option<LogStore>,
    /// Batches applied on this task.
    inline_batches: u64,
    /// Counter for naming checkpoints.
    checkpoints: u64,
    /// The latest checkpoint. Weak, so that it does not pin obsolete files; senders keep it alive
    /// briefly (`Snapshots::last_sent`).
    pub(crate) last_checkpoint: Option<(Instant, SnapshotMeta, Weak<CheckpointDir>)>,
}

/// A state machine's dependencies.
pub(crate) struct MachineParts {
    pub(crate) state: AppliedState,
    pub(crate) exec: Arc<dyn Exec>,
    pub(crate) engines: Arc<dyn Engines>,
    pub(crate) store_path: PathBuf,
    pub(crate) startup: Arc<Startup>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) replica: ReplicaId,
    pub(crate) local_groups: Arc<LocalGroupsRef>,
    pub(crate) space: Arc<SpaceWatch>,
    /// Cancelled when the group stops.
    pub(crate) stop: CancellationToken,
}

/// Startup state shared between a state machine and the code that starts it.
#[derive(Default)]
pub(crate) struct Startup {
    /// Whether openraft has finished recovery. No snapshot is sent before that.
    ended: AtomicBool,
    /// Whether replay reached an entry that waits for another group or for disk space.
    replay_postponed: AtomicBool,
    /// The position at which the store was opened, which is durable.
    durable: OnceLock<SnapshotMeta>,
}

impl Startup {
    /// Returns the state for another attempt on the same store.
    pub(crate) fn for_retry(&self) -> Self {
        Self { durable: self.durable.clone(), ..Self::default() }
    }

    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    fn postpone_replay(&self) {
        self.replay_postponed.store(true, Ordering::Release);
    }

    pub(crate) fn is_replay_postponed(&self) -> bool {
        self.replay_postponed.load(Ordering::Acquire)
    }
}

impl StateMachine {
    pub(crate) fn new(parts: MachineParts) -> Self {
        let fs = parts.engines.fs();
        parts.state.prefetch_on(parts.exec.clone());
        let machine =
            Self { fs, parts, log: None, inline_batches: 0, checkpoints: 0, last_checkpoint: None };
        machine
            .parts
            .startup
            .durable
            .get_or_init(|| snapshot_meta(&machine.parts.state.0.current.read()));
        machine
    }

    /// Reads from `log` the commands that openraft was not given to hold.
    pub(crate) fn reading_from(self, log: LogStore) -> Self {
        Self { log: Some(log), ..self }
    }

    async fn restore(&self, entry: Entry, following: &mut VecDeque<Entry>) -> io::Result<Entry> {
        match &self.log {
            Some(log) => log.restore(entry, following).await,
            None => Ok(entry),
        }
    }

    #[cfg(test)]
    pub(crate) fn state(&self) -> &AppliedState {
        &self.parts.state
    }

    async fn meta(&self) -> SnapshotMeta {
        self.parts.state.read_without_blocking(snapshot_meta).await
    }

    async fn failpoint(&self, failpoint: Failpoint) {
        self.parts.exec.failpoint(failpoint, self.parts.replica.0).await;
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        blocking(&*self.parts.exec, job).await.map_err(io::Error::other)?
    }

    /// Runs a mandatory job, blocking the group and retrying while the disk is full.
    async fn run_with_space<T: Send + 'static>(
        &self,
        job: impl Fn(&AppliedState) -> io::Result<T> + Clone + Send + 'static,
    ) -> io::Result<T> {
        loop {
            let (state, job) = (self.parts.state.clone(), job.clone());
            match self.run_blocking(move || job(&state)).await {
                Err(error) if is_disk_full(&error) => self.wait_for_space(error).await?,
                done => return done,
            }
        }
    }

    /// Pauses before a retry on a full disk. Startup must not block, so there it defers the entry
    /// and fails.
    async fn wait_for_space(&self, error: io::Error) -> io::Result<()> {
        self.parts.space.note(Work::Reshape, format_args!("waiting for disk space: {error}"));
        if !self.parts.startup.has_ended() {
            self.parts.startup.postpone_replay();
            return Err(error);
        }
        tokio::select! {
            () = self.parts.stop.cancelled() => Err(error),
            () = tokio::time::sleep(SPACE_POLL) => Ok(()),
        }
    }

    /// Returns a current or recent checkpoint. Called between batches, so files and position agree.
    async fn checkpoint(&mut self) -> io::Result<(SnapshotMeta, Arc<CheckpointDir>)> {
        if Mutant::SnapshotBehindIndex.enabled()
            && let Some(dir) = self.last_checkpoint.as_ref().and_then(|(_, _, dir)| dir.upgrade())
        {
            return Ok((self.meta().await, dir));
        }
        if let Some((created, meta, dir)) = &self.last_checkpoint
            && created.elapsed() < CHECKPOINT_TTL
            && let Some(dir) = dir.upgrade()
        {
            return Ok((meta.clone(), dir));
        }
        self.last_checkpoint = None;
        self.checkpoints += 1;
        let mut path = self.parts.store_path.as_os_str().to_os_string();
        path.push(format!(".checkpoint-{}", self.checkpoints));
        let path = PathBuf::from(path);
        let capture = |current: &LiveState| (current.store.clone(), snapshot_meta(current));
        let (store, meta) = self.parts.state.read_without_blocking(capture).await;
        let (store, fs, target) = (store.ok_or_else(no_store)?, self.fs.clone(), path.clone());
        // Dropping the handle removes a partial checkpoint.
        let source = Some(Arc::downgrade(store.engine()));
        let dir = CheckpointDir::new(self.fs.clone(), self.parts.exec.clone(), path, source);
        let dir = Arc::new(dir);
        self.run_blocking(move || {
            if fs.exists(&target) {
                fs.remove_dir_all(&target)?;
            }
            store.engine().checkpoint(&target).map_err(io::Error::other)
        })
        .await?;
        self.failpoint(Failpoint::SnapshotMade).await;
        self.last_checkpoint = Some((Instant::now(), meta.clone(), Arc::downgrade(&dir)));
        Ok((meta, dir))
    }

    /// Applies entries in order and replies to each as soon as it is applied.
    async fn apply_all(
        &mut self,
        entries: Vec<Entry>,
        mut responders: VecDeque<Option<Responder>>,
    ) -> io::Result<()> {
        let mut respond = |replies: Vec<Replies>| {
            for replies in replies {
                let responder = responders.pop_front().expect("one responder per entry");
                if let Some(responder) = responder {
                    responder.send(replies);
                }
            }
        };
        let (entries, mut applied) = (Arc::new(entries), 0);
        self.failpoint(Failpoint::Apply).await;
        while applied < entries.len() {
            let (replies, unwritten) = self.apply_batch(&entries, applied).await?;
            if replies.iter().zip(&entries[applied..]).any(repeats_an_earlier_term) {
                self.failpoint(Failpoint::RetryKnown).await;
            }
            self.failpoint(Failpoint::Applied).await;
            applied += replies.len();
            respond(replies);
            if let Some(prepared) = unwritten {
                let replies = self.reshape(prepared, &entries[applied]).await?;
                applied += replies.len();
                respond(replies);
            }
        }
        Ok(())
    }

    /// Runs [`AppliedState::apply_batch`] on `entries[from..]`, on this task if it need not block.
    async fn apply_batch(
        &mut self,
        entries: &Arc<Vec<Entry>>,
        from: usize,
    ) -> io::Result<(Vec<Replies>, Option<PreparedBatch>)> {
        match inline::try_apply(&self.parts.state, &entries[from..])? {
            Attempt::Applied(replies) => {
                self.inline_batches += 1;
                if self.inline_batches.is_multiple_of(BATCHES_PER_YIELD) {
                    tokio::task::yield_now().await;
                }
                Ok((replies, None))
            }
            Attempt::Unwritten(prepared) => {
                let state = self.parts.state.clone();
                Ok((self.run_blocking(move || state.write_and_publish(*prepared)).await?, None))
            }
            attempt @ (Attempt::Declined | Attempt::Discarded) => {
                if matches!(attempt, Attempt::Discarded) {
                    self.failpoint(Failpoint::InlineDiscarded).await;
                }
                let (state, entries) = (self.parts.state.clone(), entries.clone());
                self.run_blocking(move || state.apply_batch(&entries[from..])).await
            }
        }
    }

    /// Performs the extra steps of a split, freeze or absorb entry and writes its batch.
    async fn reshape(
        &mut self,
        mut prepared: PreparedBatch,
        entry: &Entry,
    ) -> io::Result<Vec<Replies>> {
        match prepared.extra_step.take() {
            Some(ExtraStep::Child(child)) => {
                let _busy = BusyGuard::new(&self.parts.state);
                self.split(prepared, *child).await
            }
            Some(ExtraStep::Neighbour(plan)) => {
                drop(prepared);
                if !self.parts.startup.has_ended() {
                    self.parts.startup.postpone_replay();
                    return Err(io::Error::other(
                        "absorbing a neighbour is deferred until after startup",
                    ));
                }
                let _busy = BusyGuard::new(&self.parts.state);
                self.absorb(&plan, entry.clone()).await
            }
            Some(ExtraStep::Flush) | None => {
                let state = self.parts.state.clone();
                let replies = self.run_blocking(move || state.write_and_publish(prepared)).await?;
                self.failpoint(Failpoint::FreezeWritten).await;
                self.run_with_space(AppliedState::flush).await?;
                self.failpoint(Failpoint::FreezeSealed).await;
                Ok(replies)
            }
        }
    }

    /// Absorbs a frozen neighbour. Its keys are copied first and count as out of range until the
    /// absorb batch is durable, so compaction is paused. After a crash they are copied again; the
    /// neighbour stays until every replica is done. The group serves before the flush, which comes
    /// with the log purge ([`crate::group::Group`]).
    async fn absorb(&mut self, plan: &AbsorbShard, entry: Entry) -> io::Result<Vec<Replies>> {
        // Never send an older checkpoint: its receiver would have to apply this entry.
        self.last_checkpoint = None;
        let (local_groups, replica) = (&self.parts.local_groups, self.parts.replica);
        let other = plan.replicas.get(&replica.0).copied().map(ReplicaId).ok_or_else(|| {
            io::Error::other("this replica is not a member of the absorbing group")
        })?;
        let frozen = tokio::select! {
            // The neighbour may never freeze, so shutdown must interrupt the wait.
            () = self.parts.stop.cancelled() => return Err(io::Error::other("the replica is stopped")),
            frozen = local_groups.wait_frozen(ShardId(plan.other.shard), other, plan.merge) => frozen,
        };
        let frozen = Arc::new(frozen.map_err(io::Error::other)?);
        self.failpoint(Failpoint::NeighbourFound).await;
        if self.parts.state.merge_status().clean_epoch.is_none() {
            // Stale keys that an earlier split left in the neighbour's arc would reappear.
            if !self.run_with_space(AppliedState::drop_out_of_range).await? {
                return Err(io::Error::other("failed to drop out-of-range keys"));
            }
        }
        self.failpoint(Failpoint::ForeignDropped).await;
        let (from, ingested) = (frozen.clone(), plan.clone());
        self.run_with_space(move |state| {
            // Check before pausing compaction, which frees space.
            state.check_space_for(&from)?;
            state.pause_compaction()?;
            state.ingest(&from, &ingested)
        })
        .await?;
        self.failpoint(Failpoint::NeighbourIngested).await;
        let state = self.parts.state.clone();
        let replies = self.run_blocking(move || state.absorb(&entry, &frozen)).await?;
        self.failpoint(Failpoint::NeighbourAbsorbed).await;
        Ok(replies)
    }

    /// Creates this replica's child, then writes the split's batch.
    async fn split(&self, prepared: PreparedBatch, child: SplitChild) -> io::Result<Vec<Replies>> {
        self.failpoint(Failpoint::SplitJudged).await;
        // A removed member gets no child: its peers would not know of it.
        let start = match child.replicas.get(&self.parts.replica.0) {
            Some(replica) => self.create_child(&prepared, &child, ReplicaId(*replica)).await?,
            None => None,
        };
        let state = self.parts.state.clone();
        let replies = self.run_blocking(move || state.write_and_publish(prepared)).await;
        if replies.is_ok() {
            self.failpoint(Failpoint::SplitApplied).await;
        }
        // Start the child even if the parent is stopping and failed to write its batch: the child
        // is already durable.
        if let Some(start) = start {
            start();
        }
        replies
    }

    /// Creates this replica's child, blocking the group while the disk is full.
    async fn create_child(
        &self,
        prepared: &PreparedBatch,
        child: &SplitChild,
        replica: ReplicaId,
    ) -> io::Result<Option<StartChild>> {
        let membership = child_membership(&prepared.membership, &child.replicas)?;
        loop {
            let spec = ChildSpec {
                descriptor: child.state.descriptor.clone().expect("a child has a descriptor"),
                replica,
                membership: membership.clone(),
                state: child.state.clone(),
                arc_bytes: self.parts.state.bytes_of_part(&child.state),
                parent: self.parts.replica,
                store: prepared.store.clone(),
            };
            match self.parts.local_groups.create_child(spec).await.map_err(io::Error::other) {
                Err(error) if is_disk_full(&error) => self.wait_for_space(error).await?,
                created => return created,
            }
        }
    }

    /// Closes the live store and waits for the last reader to release it.
    async fn close_store(&self) {
        let Some(store) = self.parts.state.take_store() else { return };
        let open = store.engine().open_marker();
        // Skipped if the node is stopping, when nothing waits for it.
        let _ = blocking(&*self.parts.exec, move || store.engine().cancel_compactions()).await;
        // Only reads and flushes still hold it, and they finish.
        while open.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = DurableBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let current = self.parts.state.0.current.read();
        Ok((current.last_applied, (*current.membership).clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut entries, mut following) = (entries.fuse(), VecDeque::new());
        while let Some(first) = entries.next().await {
            let (entry, responder) = first?;
            let entry = self.restore(entry, &mut following).await?;
            let mut bytes = entry_bytes(&entry);
            let (mut batch, mut responders) = (vec![entry], VecDeque::from([responder]));
            while bytes < BATCH_BYTES_MAX
                && let Some(Some(next)) = entries.next().now_or_never()
            {
                let (entry, responder) = next?;
                let entry = self.restore(entry, &mut following).await?;
                bytes += entry_bytes(&entry);
                batch.push(entry);
                responders.push_back(responder);
            }
            if Mutant::AppliesOutOfOrder.enabled()
                && let [first, second, ..] = &mut batch[..]
            {
                std::mem::swap(&mut first.payload, &mut second.payload);
            }
            let started = Instant::now();
            let indexes = batch[0].log_id.index()..=batch[batch.len() - 1].log_id.index();
            self.apply_all(batch, responders).await?;
            self.parts.observer.entries(self.parts.replica, EntryWork::Apply, indexes, started);
            let took = started.elapsed();
            self.parts.observer.stage(Stage::Apply, took);
            *self.parts.state.0.apply_time.lock() += took;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<DurableBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> DurableBuilder {
        let exec = self.parts.exec.clone();
        // Senders have their own handle. Reusing this checkpoint would pin obsolete files, and the
        // log is about to be purged beyond it.
        self.last_checkpoint = None;
        let state = &self.parts.state;
        // Captured between batches; the later flush includes at least this state.
        let capture = |current: &LiveState| (snapshot_meta(current), state.pending_flush(current));
        let (meta, pending_flush) = state.read_without_blocking(capture).await;
        DurableBuilder { meta, pending_flush, exec, replica: self.parts.replica }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let SnapshotData::Received(received) = &snapshot else {
            return Err(io::Error::other("only a received snapshot is installed"));
        };
        self.last_checkpoint = None;
        self.close_store().await;
        self.failpoint(Failpoint::SnapshotSwap).await;
        let (engines, fs, store_path) =
            (self.parts.engines.clone(), self.fs.clone(), self.parts.store_path.clone());
        let (received, expected) = (received.clone(), meta.last_log_id);
        let open = move || {
            checkpoint::swap_in(&*fs, &received.path, &store_path).map_err(io::Error::other)?;
            let store = ReplicaState::open(&*engines, &store_path, OpenState { create: false });
            let current = LiveState::load(store.map_err(io::Error::other)?)?;
            assert_eq!(
                current.last_applied, expected,
                "a snapshot's files must match its log position"
            );
            Ok(current)
        };
        let state = self.parts.state.clone();
        self.run_blocking(move || state.swap(open)).await?;
        self.failpoint(Failpoint::SnapshotInstalled).await;
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::alias::SnapshotOf<TypeConfig, SnapshotData>>, io::Error> {
        if self.meta().await.last_log_id.is_none() {
            return Ok(None);
        }
        if !self.parts.startup.has_ended() {
            // At startup openraft needs only the position, and may purge up to it. The entries just
            // replayed are not durable, and flushing them needs time and space that a full disk
            // lacks.
            let meta = self.parts.startup.durable.get().expect("set by the constructor").clone();
            let snapshot = SnapshotData::Durable;
            let is_some = meta.last_log_id.is_some();
            return Ok(is_some.then_some(openraft::Snapshot { meta, snapshot }));
        }
        let (meta, snapshot) = match self.checkpoint().await {
            Ok((meta, dir)) => (meta, SnapshotData::Checkpoint(dir)),
            Err(error) => {
                // An error would stop the group because of one follower. A snapshot without files
                // is not sent, and openraft retries.
                tracing::warn!(%error, live = %self.parts.store_path.display(), "failed to create a checkpoint");
                (self.meta().await, SnapshotData::Durable)
            }
        };
        Ok(Some(openraft::Snapshot { meta, snapshot }))
    }
}

fn snapshot_meta(current: &LiveState) -> SnapshotMeta {
    let last_membership = (*current.membership).clone();
    SnapshotMeta { last_log_id: current.last_applied, last_membership }
}

/// Returns the parent's membership with the child's replica ids.
fn child_membership(
    parent: &StoredMembership,
    replicas: &BTreeMap<u64, u64>,
) -> io::Result<StoredMembership> {
    let membership = parent.membership();
    let child = |id: &u64| *replicas.get(id).expect("a split names a child for every member");
    let voters = membership.voter_ids().map(|id| child(&id)).collect();
    let nodes = membership.nodes().map(|(id, member)| (child(id), *member));
    let members = Membership::new(vec![voters], nodes.collect::<BTreeMap<_, _>>());
    Ok(StoredMembership::new(Some(log_id(CHILD_START)), members.map_err(io::Error::other)?))
}

/// Returns whether an entry has a duplicate of a write from an earlier term.
fn repeats_an_earlier_term((replies, entry): (&Replies, &Entry)) -> bool {
    let term = position(&entry.log_id).term;
    cfg!(debug_assertions) && replies.0.iter().any(|reply| reply.duplicate && reply.term < term)
}

/// A snapshot builder that only flushes the state, so that the log can be purged and compaction can
/// drop obsolete data.
pub struct DurableBuilder {
    meta: SnapshotMeta,
    /// Captured between batches. A later store swap waits for it.
    pending_flush: io::Result<PendingFlush>,
    exec: Arc<dyn Exec>,
    replica: ReplicaId,
}

impl RaftSnapshotBuilder<TypeConfig> for DurableBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(
        &mut self,
    ) -> Result<openraft::alias::SnapshotOf<TypeConfig, SnapshotData>, io::Error> {
        let closed = || Err(io::Error::other("snapshot already built"));
        let pending_flush = std::mem::replace(&mut self.pending_flush, closed())?;
        self.exec.failpoint(Failpoint::Flush, self.replica.0).await;
        let flushed =
            blocking(&*self.exec, move || pending_flush.run()).await.map_err(io::Error::other)?;
        let absorbed = match flushed {
            // An error would stop the group. An empty snapshot has no effect, and the flush is
            // retried.
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(replica = self.replica.0, %error, "failed to flush the state");
                let (meta, snapshot) = (SnapshotMeta::default(), SnapshotData::Durable);
                return Ok(openraft::Snapshot { meta, snapshot });
            }
            flushed => flushed?,
        };
        self.exec.failpoint(Failpoint::Flushed, self.replica.0).await;
        if absorbed {
            self.exec.failpoint(Failpoint::NeighbourFlushed, self.replica.0).await;
        }
        let (meta, snapshot) = (self.meta.clone(), SnapshotData::Durable);
        Ok(openraft::Snapshot { meta, snapshot })
    }
}

/// Returns whether an error is due to a full disk and can be retried.
fn is_disk_full(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<coracle_storage::Error>());
    matches!(inner, Some(coracle_storage::Error::Full { .. }))
}

/// Returns the directory of a replica's store.
pub(crate) fn store_dir(shards: &Path, replica: u64) -> PathBuf {
    shards.join(format!("{replica:016x}"))
}
