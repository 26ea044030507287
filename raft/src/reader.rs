//! Serves reads in batches: gets a read index, waits until it is applied, and reads the state.
//!
//! A leadership check or read index request serves only the reads that arrived before it. Otherwise
//! a paused and deposed leader could serve new reads from an old check. Peers' requests join the
//! leader's own batches. `read_index` obtains the index.
//!
//! A point lookup or a choice of a version joins no batch if the leader's lease covers it
//! ([`crate::lease_reads`]).

pub(crate) mod read_index;
mod read_pool;

use std::sync::Arc;
use std::time::Duration;

use coracle_storage_env::Mutant;
use coracle_storage_env::exec::Exec;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::error::GroupError;
use crate::network::message::PeerResponse;
use crate::observer::ReadPath;
use crate::proposer::FixTarget;
use crate::state_machine::{AppliedState, ReadView};
use read_index::{FixedVersion, ReadIndex, Staleness, error_to_response};
use read_pool::{ReadFn, ReadPool};

/// Queued reads and peer requests per group; each holds a closure of about 1 KB. Further ones fail
/// with `Overloaded`.
const READS_QUEUED_MAX: usize = 8_192;
/// Concurrent batches, so that a batch need not wait for the previous one's heartbeat round.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// Units of a task's 128 that a cached read takes. One can last 0.2 ms, so a task yields within 3 ms.
const CACHED_READ_BUDGET: usize = 8;
/// Time for a non-leader to apply the read index: a few heartbeats, which carry the commit index.
/// After it the read fails with `TooStale` and can go to the leader.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// Batches waiting for a fixed version, which pile up on a leader that cannot commit. Further ones
/// fail with `Overloaded`.
const FIXES_IN_FLIGHT_MAX: usize = 64;
/// Retry delay after `Overloaded`.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Time for which reads fail fast after one timed out catching up, unless its index is applied
/// first. Keeps a lagging replica from delaying every read.
const LAG_FAIL_FAST: Duration = Duration::from_secs(1);

type Sender<T> = oneshot::Sender<Result<T, GroupError>>;

struct PendingRead {
    deadline: Instant,
    read_fn: ReadFn,
}

enum ReadItem {
    Read(PendingRead),
    /// Fixes the newest version for a local read.
    Fix(Sender<FixedVersion>),
    /// Fixes a version at or above this one. Leader only.
    FixFrom(u64, Sender<FixedVersion>),
    /// Fixes the newest version for a peer. Never forwarded.
    FixForPeer(Sender<FixedVersion>),
    /// Gets a read index for a peer.
    IndexForPeer(Sender<u64>),
    /// Gets a read index for future bounded reads.
    Refresh,
}

#[derive(Default)]
struct Queue {
    items: Vec<ReadItem>,
    /// Whether a refresh is queued or in flight.
    refreshing: bool,
    closed: bool,
}

/// The handle for submitting reads to the reader task.
#[derive(Clone)]
pub(crate) struct ReadBatcher {
    queue: Arc<Mutex<Queue>>,
    wake: Arc<Notify>,
    state: AppliedState,
    exec: Arc<dyn Exec>,
    pool: ReadPool,
    /// For cached reads at a version. Large pages always miss, which must not slow down the gets.
    fixed_pool: ReadPool,
    read_index: ReadIndex,
    fix_permits: Arc<Semaphore>,
    /// The index that was not applied in time, and the time until which reads fail fast.
    lag: Arc<Mutex<Option<(u64, Instant)>>>,
}

impl ReadBatcher {
    /// Returns the handle and the task to spawn.
    pub(crate) fn new(
        read_index: ReadIndex,
        state: AppliedState,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let exec = read_index.context().exec();
        let fix_permits = Arc::new(Semaphore::new(FIXES_IN_FLIGHT_MAX));
        let (queue, wake) = (Arc::default(), Arc::default());
        let lag = Arc::default();
        let [pool, fixed_pool] = [(); 2].map(|()| ReadPool::new(state.clone(), exec.clone()));
        let handle =
            Self { queue, wake, state, exec, pool, fixed_pool, read_index, fix_permits, lag };
        (handle.clone(), run(handle, stop))
    }

    /// Returns the number of queued reads and of versions being fixed.
    pub(crate) fn pending_counts(&self) -> [u64; 2] {
        let fixing = FIXES_IN_FLIGHT_MAX - self.fix_permits.available_permits();
        [self.queue.lock().items.len() as u64, (fixing + self.read_index.fixes_in_flight()) as u64]
    }

    /// Reads a state that includes every write acknowledged before the call.
    pub(crate) async fn linearizable<T: Send + 'static>(
        &self,
        deadline: Instant,
        read_fn: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        let (sender, receiver) = oneshot::channel();
        self.submit(deadline, read_pool::read_fn(sender, read_fn), receiver).await
    }

    /// Like `linearizable`, for point lookups. Tries a cached read and calls the closure again on a
    /// miss.
    pub(crate) async fn read_cached_first<T: Send + 'static>(
        &self,
        deadline: Instant,
        read_fn: impl Fn(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        if self.index_under_lease().is_some() {
            self.read_index.context().observer().read_indexes(ReadPath::Lease, 1);
            self.read_index.after_check().await;
            return self.local_cached_first(deadline, read_fn).await;
        }
        let (sender, receiver) = oneshot::channel();
        self.submit(deadline, read_pool::cached_read_fn(sender, read_fn), receiver).await
    }

    /// Returns the applied index if a linearizable read needs no other.
    pub(crate) fn index_under_lease(&self) -> Option<u64> {
        let applied = self.state.applied();
        self.read_index.lease_covers(applied).then_some(applied.index)
    }

    /// Reads the local state in the caller's task, or after a cache miss on a blocking thread.
    pub(crate) async fn local_cached_first<T: Send + 'static>(
        &self,
        deadline: Instant,
        read_fn: impl Fn(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        cached_first(&self.pool, deadline, read_fn).await
    }

    /// Like `local_cached_first`, for a read at a fixed version.
    pub(crate) async fn fixed_cached_first<T: Send + 'static>(
        &self,
        deadline: Instant,
        read_fn: impl Fn(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        cached_first(&self.fixed_pool, deadline, read_fn).await
    }

    async fn submit<T>(
        &self,
        deadline: Instant,
        read_fn: ReadFn,
        receiver: oneshot::Receiver<Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        self.push(ReadItem::Read(PendingRead { deadline, read_fn }))?;
        receive(deadline, receiver).await
    }

    /// Reads a state no older than `bound` and returns its maximum staleness. Skips the leader if
    /// the state is known to be fresh enough.
    pub(crate) async fn bounded<T: Send + 'static>(
        &self,
        bound: Duration,
        deadline: Instant,
        read_fn: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<(T, Duration), GroupError> {
        if self.read_index.leads() {
            // Staleness counts from the leadership check, so a pause before the read ages the view
            // on a leader too.
            let read = self.linearizable(deadline, self.within_bound(bound, read_fn)).await?;
            return read.map_err(|_| GroupError::TooStale);
        }
        let read_fn = match self.read_if_fresh(bound, read_fn).await? {
            Ok(read) => return Ok(read),
            Err(read_fn) => read_fn,
        };
        let until = Instant::now().checked_add(bound).map_or(deadline, |end| deadline.min(end));
        let result = self.linearizable(until, self.within_bound(bound, read_fn)).await;
        match result {
            Ok(Ok(read)) => Ok(read),
            Err(GroupError::Expired) if until == deadline => Err(GroupError::Expired),
            // This replica cannot reach a leader in time.
            Ok(Err(_)) | Err(GroupError::Expired | GroupError::NotLeader { .. }) => {
                Err(GroupError::TooStale)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads immediately if an earlier read index proves the state fresh enough; otherwise returns
    /// the closure.
    async fn read_if_fresh<T, L>(
        &self,
        bound: Duration,
        read_fn: L,
    ) -> Result<Result<(T, Duration), L>, GroupError>
    where
        T: Send + 'static,
        L: FnOnce(&ReadView) -> T + Send + 'static,
    {
        let age = self.read_index.staleness(self.state.applied().index);
        let Some(age) = age.filter(|age| age.is_within(bound)) else {
            return Ok(Err(read_fn));
        };
        if !age.is_within(bound / 2) {
            self.refresh();
        }
        let (sender, receiver) = oneshot::channel();
        self.pool.push([read_pool::read_fn(sender, self.within_bound(bound, read_fn))]);
        let read = receiver.await.unwrap_or(Err(GroupError::Stopped))?;
        if read.is_ok() {
            self.read_index.context().observer().read_indexes(ReadPath::Bounded, 1);
        }
        Ok(read)
    }

    /// Wraps a closure to check the staleness of the actual view. Returns the closure unused if the
    /// view is too old.
    fn within_bound<T, L>(
        &self,
        bound: Duration,
        read_fn: L,
    ) -> impl FnOnce(&ReadView) -> Result<(T, Duration), L> + Send + 'static
    where
        T: Send + 'static,
        L: FnOnce(&ReadView) -> T + Send + 'static,
    {
        let read_index = self.read_index.clone();
        move |view| {
            let age = read_index.staleness(view.position.index).filter(|age| age.is_within(bound));
            match age.map(Staleness::with_margin) {
                Some(staleness) => Ok((read_fn(view), staleness)),
                None => Err(read_fn),
            }
        }
    }

    /// Reads the local state once `index` is applied; 0 reads immediately.
    pub(crate) async fn local<T: Send + 'static>(
        &self,
        index: u64,
        deadline: Instant,
        read_fn: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.wait_applied(index, deadline).await?;
        let (sender, receiver) = oneshot::channel();
        self.pool.push([read_pool::read_fn(sender, read_fn)]);
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<(), GroupError> {
        if index > 0 && self.state.applied().index < index {
            self.announce_reads();
        }
        let applied = self.state.wait_for_index(index);
        let applied = tokio::time::timeout_at(deadline, applied).await;
        applied.map_err(|_| GroupError::TooStale)
    }

    /// Tells a follower's leader that a read waits here, so that it delays no commit notice.
    pub(crate) fn announce_reads(&self) {
        if self.read_index.should_announce_reads() {
            self.refresh();
        }
    }

    /// Waits until an index from the leader is applied. A non-leader waits only briefly.
    pub(crate) async fn wait_for_index(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        self.wait_applied(index, self.catch_up_deadline(deadline)).await
    }

    fn catch_up_deadline(&self, deadline: Instant) -> Instant {
        if self.read_index.leads() { deadline } else { deadline.min(self.catch_up_end()) }
    }

    /// Allows a round trip for the commit, and one for its notice.
    fn catch_up_end(&self) -> Instant {
        Instant::now() + self.read_index.context().timing().stretch(CATCH_UP_MAX, 2)
    }

    /// Fixes a version for reads. `None` fixes the newest, which covers every write acknowledged
    /// before the call.
    pub(crate) async fn fix_version(
        &self,
        version: Option<u64>,
    ) -> Result<FixedVersion, GroupError> {
        match version {
            Some(at) if self.read_index.leads() => {
                self.read_index.fix_version(FixTarget::At(at)).await
            }
            Some(_) => self.read_index.fix_on_leader(version).await,
            None => self.choose_version(FixTarget::Newest, ReadItem::Fix).await,
        }
    }

    /// Fixes the lowest version at or above `version` that covers every write acknowledged before
    /// the call. Leader only.
    pub(crate) async fn fix_version_from(&self, version: u64) -> Result<FixedVersion, GroupError> {
        let queued = |sender| ReadItem::FixFrom(version, sender);
        self.choose_version(FixTarget::From(version), queued).await
    }

    /// Asks the proposer directly if the lease confirms the leadership, and otherwise joins a batch.
    async fn choose_version(
        &self,
        target: FixTarget,
        queued: impl FnOnce(Sender<FixedVersion>) -> ReadItem,
    ) -> Result<FixedVersion, GroupError> {
        let is_confirmed = self.index_under_lease().is_some()
            || Mutant::ChoosesWithoutLease.enabled() && self.read_index.leads();
        if !is_confirmed {
            return self.request(queued).await;
        }
        self.read_index.after_check().await;
        self.read_index.fix_version(target).await
    }

    /// Returns whether a read recently timed out on an index that is still not applied.
    fn is_lagging(&self) -> bool {
        let lag = *self.lag.lock();
        lag.is_some_and(|(index, until)| {
            self.state.applied().index < index && Instant::now() < until
        })
    }

    /// Returns whether the leader has committed entries that this replica does not apply within
    /// `patience`. Without a leader that answers, nothing is known to be missing.
    pub(crate) async fn stays_behind(&self, patience: Duration) -> bool {
        let deadline = Instant::now() + patience;
        if self.linearizable(deadline, |_| ()).await != Err(GroupError::TooStale) {
            return false;
        }
        let Some((index, _)) = *self.lag.lock() else { return false };
        tokio::time::timeout_at(deadline, self.state.wait_for_index(index)).await.is_err()
    }

    /// Handles a peer's read index request.
    pub(crate) async fn read_index_for_peer(&self) -> PeerResponse {
        match self.request(ReadItem::IndexForPeer).await {
            Ok(index) => PeerResponse::ReadIndex { index },
            Err(error) => error_to_response(&error),
        }
    }

    /// Handles a peer's request to fix a version.
    pub(crate) async fn fix_for_peer(&self, version: Option<u64>) -> PeerResponse {
        let fixed = match version {
            Some(at) => self.read_index.fix_version(FixTarget::At(at)).await,
            None => self.request(ReadItem::FixForPeer).await,
        };
        match fixed {
            Ok(FixedVersion { version, index }) => PeerResponse::Fixed { version, index },
            Err(error) => error_to_response(&error),
        }
    }

    async fn request<T>(&self, item: impl FnOnce(Sender<T>) -> ReadItem) -> Result<T, GroupError> {
        let (sender, receiver) = oneshot::channel();
        self.push(item(sender))?;
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Requests a read index in the background, unless a refresh is in flight.
    fn refresh(&self) {
        let mut queue = self.queue.lock();
        if queue.closed || std::mem::replace(&mut queue.refreshing, true) {
            return;
        }
        queue.items.push(ReadItem::Refresh);
        drop(queue);
        self.wake.notify_one();
    }

    fn push(&self, item: ReadItem) -> Result<(), GroupError> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(GroupError::Stopped);
        }
        if queue.items.len() >= READS_QUEUED_MAX {
            return Err(GroupError::Overloaded { retry_after: RETRY_AFTER });
        }
        queue.items.push(item);
        drop(queue);
        self.wake.notify_one();
        Ok(())
    }
}

async fn cached_first<T: Send + 'static>(
    pool: &ReadPool,
    deadline: Instant,
    read_fn: impl Fn(&ReadView) -> T + Send + 'static,
) -> Result<T, GroupError> {
    // A task whose reads never wait must still leave its thread to the heartbeats.
    for _ in 0..CACHED_READ_BUDGET {
        tokio::task::coop::consume_budget().await;
    }
    if let Some(found) = pool.run_cached(&read_fn) {
        return Ok(found);
    }
    let (sender, receiver) = oneshot::channel();
    pool.push([read_pool::read_fn(sender, read_fn)]);
    receive(deadline, receiver).await
}

async fn receive<T>(
    deadline: Instant,
    receiver: oneshot::Receiver<Result<T, GroupError>>,
) -> Result<T, GroupError> {
    match tokio::time::timeout_at(deadline, receiver).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(GroupError::Stopped),
        Err(_) => Err(GroupError::Expired),
    }
}

async fn run(reads: ReadBatcher, stop: CancellationToken) {
    let mut in_flight = FuturesUnordered::new();
    let batches_max = reads.read_index.context().timing().widen(BATCHES_IN_FLIGHT_MAX);
    loop {
        let has_capacity = in_flight.len() < batches_max;
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            () = reads.wake.notified(), if has_capacity => {}
        }
        if in_flight.len() < batches_max {
            let items = std::mem::take(&mut reads.queue.lock().items);
            if !items.is_empty() {
                in_flight.push(serve(ReadBatch::of(items), &reads));
            }
        }
    }
    let pending = {
        let mut queue = reads.queue.lock();
        queue.closed = true;
        std::mem::take(&mut queue.items)
    };
    ReadBatch::of(pending).refuse(&GroupError::Stopped);
}

/// Requests that all arrived before their read index is requested.
#[derive(Default)]
struct ReadBatch {
    reads: Vec<PendingRead>,
    fix_newest: Vec<Sender<FixedVersion>>,
    fix_from: Vec<(u64, Sender<FixedVersion>)>,
    fix_for_peers: Vec<Sender<FixedVersion>>,
    peer_indexes: Vec<Sender<u64>>,
    refreshes: bool,
}

impl ReadBatch {
    fn of(items: Vec<ReadItem>) -> Self {
        let mut batch = Self::default();
        for item in items {
            match item {
                ReadItem::Read(pending) => batch.reads.push(pending),
                ReadItem::Fix(sender) => batch.fix_newest.push(sender),
                ReadItem::FixFrom(version, sender) => batch.fix_from.push((version, sender)),
                ReadItem::FixForPeer(sender) => batch.fix_for_peers.push(sender),
                ReadItem::IndexForPeer(sender) => batch.peer_indexes.push(sender),
                ReadItem::Refresh => batch.refreshes = true,
            }
        }
        batch
    }

    fn refuse(self, error: &GroupError) {
        let mut batch = self;
        batch.refuse_leader_only(error);
        refuse_all(batch.fix_newest, error);
        refuse_reads(batch.reads, error);
    }

    /// Refuses the requests that only a leader can serve.
    fn refuse_leader_only(&mut self, error: &GroupError) {
        refuse_all(std::mem::take(&mut self.fix_for_peers), error);
        let from = std::mem::take(&mut self.fix_from);
        refuse_all(from.into_iter().map(|(_, sender)| sender).collect(), error);
        refuse_all(std::mem::take(&mut self.peer_indexes), error);
    }
}

fn refuse_reads(reads: Vec<PendingRead>, error: &GroupError) {
    for mut read in reads {
        (read.read_fn)(Err(error.clone()));
    }
}

fn refuse_all<T>(senders: Vec<Sender<T>>, error: &GroupError) {
    // The caller may have timed out, here and below.
    senders.into_iter().for_each(|sender| drop(sender.send(Err(error.clone()))));
}

fn reply_all<T: Clone>(senders: Vec<Sender<T>>, result: &Result<T, GroupError>) {
    senders.into_iter().for_each(|sender| drop(sender.send(result.clone())));
}

async fn serve(mut batch: ReadBatch, reads: &ReadBatcher) {
    let refreshes = batch.refreshes;
    if !reads.read_index.context().healthy() {
        // Renewing the lease needs heartbeats, which a node with a stalled disk must not send.
        batch.refuse(&GroupError::NotLeader { leader: None });
    } else {
        match reads.read_index.confirm_leadership().await {
            Ok((index, path)) => serve_as_leader(batch, reads, index, path).await,
            Err(error @ GroupError::NotLeader { .. }) => {
                // Peer requests are never forwarded; the sender retries on the current leader.
                batch.refuse_leader_only(&error);
                serve_as_follower(batch, reads).await;
            }
            Err(error) => batch.refuse(&error),
        }
    }
    if refreshes {
        reads.queue.lock().refreshing = false;
    }
}

/// Serves a batch on the leader, which confirmed its leadership after all requests arrived.
async fn serve_as_leader(mut batch: ReadBatch, reads: &ReadBatcher, index: u64, path: ReadPath) {
    reply_all(batch.peer_indexes, &Ok(index));
    batch.fix_newest.append(&mut batch.fix_for_peers);
    let from = batch.fix_from.into_iter();
    let from = from.map(|(version, sender)| (FixTarget::From(version), vec![sender]));
    let newest = (FixTarget::Newest, batch.fix_newest);
    fix_versions([newest].into_iter().chain(from).collect(), reads, Some(index));
    run_reads(batch.reads, reads, index, path).await;
}

async fn serve_as_follower(batch: ReadBatch, reads: &ReadBatcher) {
    fix_versions(vec![(FixTarget::Newest, batch.fix_newest)], reads, None);
    if batch.reads.is_empty() && !batch.refreshes {
        return;
    }
    if reads.is_lagging() {
        return refuse_reads(batch.reads, &GroupError::TooStale);
    }
    match reads.read_index.request_from_leader().await {
        Ok(index) => run_reads(batch.reads, reads, index, ReadPath::FromLeader).await,
        Err(error) => refuse_reads(batch.reads, &error),
    }
}

/// Fixes the requested versions. `index` is the leader's read index; a non-leader passes `None` and
/// fixes the newest version. Runs in its own task, because it may need an entry and must not delay
/// reads.
fn fix_versions(
    mut requested: Vec<(FixTarget, Vec<Sender<FixedVersion>>)>,
    reads: &ReadBatcher,
    index: Option<u64>,
) {
    requested.retain(|(_, senders)| !senders.is_empty());
    if requested.is_empty() {
        return;
    }
    let Ok(permit) = reads.fix_permits.clone().try_acquire_owned() else {
        let senders = requested.into_iter().flat_map(|(_, senders)| senders).collect();
        return refuse_all(senders, &GroupError::Overloaded { retry_after: RETRY_AFTER });
    };
    let batcher = reads.clone();
    let fix = async move {
        let reads = &batcher;
        let fix = |(requested, mut senders): (FixTarget, Vec<Sender<FixedVersion>>)| async move {
            if let (Some(index), FixTarget::From(_)) = (index, requested) {
                // Another replica may already have served committed writes that are not applied
                // here.
                let cancelled = join_all(senders.iter_mut().map(Sender::closed));
                tokio::select! {
                    () = reads.state.wait_for_index(index) => {}
                    _ = cancelled => return,
                }
            }
            let fixed = match index {
                Some(_) => reads.read_index.fix_version(requested).await,
                None => reads.read_index.fix_on_leader(None).await,
            };
            reply_all(senders, &fixed);
        };
        join_all(requested.into_iter().map(fix)).await;
        drop(permit);
    };
    reads.exec.spawn("fix", Box::pin(fix));
}

/// Runs the reads once the read index is applied.
async fn run_reads(batch: Vec<PendingRead>, reads: &ReadBatcher, index: u64, path: ReadPath) {
    let Some(last_deadline) = batch.iter().map(|read| read.deadline).max() else { return };
    reads.read_index.context().observer().read_indexes(path, batch.len());
    let deadline = match path {
        ReadPath::FromLeader => last_deadline.min(reads.catch_up_end()),
        _ => last_deadline,
    };
    let applied = reads.state.wait_for_index(index);
    if tokio::time::timeout_at(deadline, applied).await.is_err() {
        if deadline < last_deadline {
            *reads.lag.lock() = Some((index, Instant::now() + LAG_FAIL_FAST));
        }
        return refuse_reads(batch, &GroupError::TooStale);
    }
    reads.pool.run_cached_or_push(batch.into_iter().map(|read| read.read_fn).collect());
}
