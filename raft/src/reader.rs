//! Serves reads in batches: gets a read index, waits until it is applied, and reads the state.
//!
//! A leadership check or read index request serves only the reads that arrived before it. Otherwise
//! a paused and deposed leader could serve new reads from an old check. Peers' requests join the
//! leader's own batches. `read_point` obtains the index.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::exec::Exec;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::error::GroupError;
use crate::looks::{self, Look, Looks};
use crate::message::Answer;
use crate::observer::ReadWay;
use crate::proposer::Wanted;
use crate::read_point::{Age, Fixed, ReadPoints, refusal_of};
use crate::state_machine::{ReadState, SharedState};

/// Queued reads and peer requests per group; each holds a closure of about 1 KB. Further ones fail
/// with `Overloaded`.
const READS_WAITING_MAX: usize = 8_192;
/// Concurrent batches, so that a batch need not wait for the previous one's heartbeat round.
const BATCHES_UNDER_WAY_MAX: usize = 4;
/// Time for a non-leader to apply the read index: a few heartbeats, which carry the commit index.
/// After it the read fails with `TooStale` and can go to the leader.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// Batches waiting for a fixed version, which pile up on a leader that cannot commit. Further ones
/// fail with `Overloaded`.
const FIXES_UNDER_WAY_MAX: usize = 64;
/// Retry delay after `Overloaded`.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Time for which reads fail fast after one timed out catching up, unless its index is applied
/// first. Keeps a lagging replica from delaying every read.
const LAG_KNOWN: Duration = Duration::from_secs(1);

type Sender<T> = oneshot::Sender<Result<T, GroupError>>;

struct Waiting {
    deadline: Instant,
    look: Look,
}

enum Item {
    Read(Waiting),
    /// Fixes the newest version for a local read.
    Fix(Sender<Fixed>),
    /// Fixes a version at or above this one. Leader only.
    FixFrom(u64, Sender<Fixed>),
    /// Fixes the newest version for a peer. Never forwarded.
    FixForPeer(Sender<Fixed>),
    /// Gets a read index for a peer.
    PointForPeer(Sender<u64>),
    /// Gets a read index for future bounded reads.
    Refresh,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Item>,
    /// Whether a refresh is queued or in flight.
    refreshing: bool,
    closed: bool,
}

/// The handle for submitting reads to the reader task.
#[derive(Clone)]
pub(crate) struct Reads {
    queue: Arc<Mutex<Queue>>,
    wake: Arc<Notify>,
    state: SharedState,
    exec: Arc<dyn Exec>,
    looks: Looks,
    points: ReadPoints,
    fixing: Arc<Semaphore>,
    /// The index that was not applied in time, and the time until which reads fail fast.
    lag: Arc<Mutex<Option<(u64, Instant)>>>,
}

impl Reads {
    /// Returns the handle and the task to spawn.
    pub(crate) fn new(
        points: ReadPoints,
        state: SharedState,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let exec = points.environment().exec();
        let fixing = Arc::new(Semaphore::new(FIXES_UNDER_WAY_MAX));
        let (queue, wake) = (Arc::default(), Arc::default());
        let lag = Arc::default();
        let looks = Looks::new(state.clone(), exec.clone());
        let handle = Self { queue, wake, state, exec, looks, points, fixing, lag };
        (handle.clone(), run(handle, stop))
    }

    /// Returns the number of queued reads and of versions being fixed.
    pub(crate) fn waiting(&self) -> [u64; 2] {
        let fixing = FIXES_UNDER_WAY_MAX - self.fixing.available_permits();
        [self.queue.lock().waiting.len() as u64, (fixing + self.points.fixing()) as u64]
    }

    /// Reads a state that includes every write acknowledged before the call.
    pub(crate) async fn linearizable<T: Send + 'static>(
        &self,
        deadline: Instant,
        look: impl FnOnce(&ReadState) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        let (answer, receiver) = oneshot::channel();
        self.ask_to_look(deadline, looks::look(answer, look), receiver).await
    }

    /// Like `linearizable`, for point lookups. Tries a cached read and calls the closure again on a
    /// miss.
    pub(crate) async fn linearizable_at_keys<T: Send + 'static>(
        &self,
        deadline: Instant,
        look: impl Fn(&ReadState) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        let (answer, receiver) = oneshot::channel();
        self.ask_to_look(deadline, looks::look_at_keys(answer, look), receiver).await
    }

    async fn ask_to_look<T>(
        &self,
        deadline: Instant,
        look: Look,
        answer: oneshot::Receiver<Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        self.push(Item::Read(Waiting { deadline, look }))?;
        match tokio::time::timeout_at(deadline, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(GroupError::Stopped),
            Err(_) => Err(GroupError::Expired),
        }
    }

    /// Reads a state no older than `bound` and returns its maximum staleness. Skips the leader if
    /// the state is known to be fresh enough.
    pub(crate) async fn bounded<T: Send + 'static>(
        &self,
        bound: Duration,
        deadline: Instant,
        look: impl FnOnce(&ReadState) -> T + Send + 'static,
    ) -> Result<(T, Duration), GroupError> {
        if self.points.leads() {
            // Staleness counts from the leadership check, so a pause before the read ages the view
            // on a leader too.
            let read = self.linearizable(deadline, self.judged(bound, look)).await?;
            return read.map_err(|_| GroupError::TooStale);
        }
        let look = match self.at_hand(bound, look).await? {
            Ok(read) => return Ok(read),
            Err(look) => look,
        };
        let until = Instant::now().checked_add(bound).map_or(deadline, |end| deadline.min(end));
        let asked = self.linearizable(until, self.judged(bound, look)).await;
        match asked {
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
    async fn at_hand<T, L>(
        &self,
        bound: Duration,
        look: L,
    ) -> Result<Result<(T, Duration), L>, GroupError>
    where
        T: Send + 'static,
        L: FnOnce(&ReadState) -> T + Send + 'static,
    {
        let age = self.points.age(self.state.applied().index);
        let Some(age) = age.filter(|age| age.is_within(bound)) else {
            return Ok(Err(look));
        };
        if !age.is_within(bound / 2) {
            self.refresh();
        }
        let (answer, receiver) = oneshot::channel();
        self.looks.push([looks::look(answer, self.judged(bound, look))]);
        let read = receiver.await.unwrap_or(Err(GroupError::Stopped))?;
        if read.is_ok() {
            self.points.environment().observer().read_points(ReadWay::Known, 1);
        }
        Ok(read)
    }

    /// Wraps a closure to check the staleness of the actual view. Returns the closure unused if the
    /// view is too old.
    fn judged<T, L>(
        &self,
        bound: Duration,
        look: L,
    ) -> impl FnOnce(&ReadState) -> Result<(T, Duration), L> + Send + 'static
    where
        T: Send + 'static,
        L: FnOnce(&ReadState) -> T + Send + 'static,
    {
        let points = self.points.clone();
        move |state| {
            let age = points.age(state.position.index).filter(|age| age.is_within(bound));
            match age.map(Age::told) {
                Some(told) => Ok((look(state), told)),
                None => Err(look),
            }
        }
    }

    /// Reads the local state once `index` is applied; 0 reads immediately.
    pub(crate) async fn local<T: Send + 'static>(
        &self,
        index: u64,
        deadline: Instant,
        look: impl FnOnce(&ReadState) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.reached(index, deadline).await?;
        let (answer, receiver) = oneshot::channel();
        self.looks.push([looks::look(answer, look)]);
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    async fn reached(&self, index: u64, deadline: Instant) -> Result<(), GroupError> {
        let applied = self.state.wait_for_index(index);
        let applied = tokio::time::timeout_at(deadline, applied).await;
        applied.map_err(|_| GroupError::TooStale)
    }

    /// Waits until an index from the leader is applied. See [`Reads::caught_up`].
    pub(crate) async fn catches_up(&self, index: u64, deadline: Instant) -> Result<(), GroupError> {
        self.reached(index, self.catch_up(deadline)).await
    }

    /// Reads once an index from the leader is applied. A non-leader waits only briefly.
    pub(crate) async fn caught_up<T: Send + 'static>(
        &self,
        index: u64,
        deadline: Instant,
        look: impl FnOnce(&ReadState) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.local(index, self.catch_up(deadline), look).await
    }

    fn catch_up(&self, deadline: Instant) -> Instant {
        if self.points.leads() { deadline } else { deadline.min(Instant::now() + CATCH_UP_MAX) }
    }

    /// Fixes a version for reads. `None` fixes the newest, which covers every write acknowledged
    /// before the call.
    pub(crate) async fn fix(&self, version: Option<u64>) -> Result<Fixed, GroupError> {
        match version {
            Some(at) if self.points.leads() => self.points.fix(Wanted::At(at)).await,
            Some(_) => self.points.fix_asked(version).await,
            None => self.ask(Item::Fix).await,
        }
    }

    /// Fixes the lowest version at or above `version` that covers every write acknowledged before
    /// the call. Leader only.
    pub(crate) async fn fix_from(&self, version: u64) -> Result<Fixed, GroupError> {
        self.ask(|answer| Item::FixFrom(version, answer)).await
    }

    /// Returns whether a read recently timed out on an index that is still not applied.
    fn lags(&self) -> bool {
        let lag = *self.lag.lock();
        lag.is_some_and(|(index, until)| {
            self.state.applied().index < index && Instant::now() < until
        })
    }

    /// Handles a peer's read index request.
    pub(crate) async fn point_for_peer(&self) -> Answer {
        match self.ask(Item::PointForPeer).await {
            Ok(index) => Answer::ReadPoint { index },
            Err(error) => refusal_of(&error),
        }
    }

    /// Handles a peer's request to fix a version.
    pub(crate) async fn fix_for_peer(&self, version: Option<u64>) -> Answer {
        let fixed = match version {
            Some(at) => self.points.fix(Wanted::At(at)).await,
            None => self.ask(Item::FixForPeer).await,
        };
        match fixed {
            Ok(Fixed { version, index }) => Answer::Fixed { version, index },
            Err(error) => refusal_of(&error),
        }
    }

    async fn ask<T>(&self, item: impl FnOnce(Sender<T>) -> Item) -> Result<T, GroupError> {
        let (answer, receiver) = oneshot::channel();
        self.push(item(answer))?;
        receiver.await.unwrap_or(Err(GroupError::Stopped))
    }

    /// Requests a read index in the background, unless a refresh is in flight.
    fn refresh(&self) {
        let mut queue = self.queue.lock();
        if queue.closed || std::mem::replace(&mut queue.refreshing, true) {
            return;
        }
        queue.waiting.push(Item::Refresh);
        drop(queue);
        self.wake.notify_one();
    }

    fn push(&self, item: Item) -> Result<(), GroupError> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(GroupError::Stopped);
        }
        if queue.waiting.len() >= READS_WAITING_MAX {
            return Err(GroupError::Overloaded { retry_after: RETRY_AFTER });
        }
        queue.waiting.push(item);
        drop(queue);
        self.wake.notify_one();
        Ok(())
    }
}

async fn run(reads: Reads, stop: CancellationToken) {
    let mut under_way = FuturesUnordered::new();
    loop {
        let room = under_way.len() < BATCHES_UNDER_WAY_MAX;
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(()) = under_way.next(), if !under_way.is_empty() => {}
            () = reads.wake.notified(), if room => {}
        }
        if under_way.len() < BATCHES_UNDER_WAY_MAX {
            let items = std::mem::take(&mut reads.queue.lock().waiting);
            if !items.is_empty() {
                under_way.push(serve(Batch::of(items), &reads));
            }
        }
    }
    let waiting = {
        let mut queue = reads.queue.lock();
        queue.closed = true;
        std::mem::take(&mut queue.waiting)
    };
    Batch::of(waiting).refuse(&GroupError::Stopped);
}

/// Requests that all arrived before their read index is requested.
#[derive(Default)]
struct Batch {
    reads: Vec<Waiting>,
    fixes: Vec<Sender<Fixed>>,
    fixes_from: Vec<(u64, Sender<Fixed>)>,
    peers_fixes: Vec<Sender<Fixed>>,
    peers_points: Vec<Sender<u64>>,
    refreshes: bool,
}

impl Batch {
    fn of(items: Vec<Item>) -> Self {
        let mut batch = Self::default();
        for item in items {
            match item {
                Item::Read(waiting) => batch.reads.push(waiting),
                Item::Fix(answer) => batch.fixes.push(answer),
                Item::FixFrom(version, answer) => batch.fixes_from.push((version, answer)),
                Item::FixForPeer(answer) => batch.peers_fixes.push(answer),
                Item::PointForPeer(answer) => batch.peers_points.push(answer),
                Item::Refresh => batch.refreshes = true,
            }
        }
        batch
    }

    fn refuse(self, error: &GroupError) {
        let mut batch = self;
        batch.refuse_for_leader(error);
        refuse_all(batch.fixes, error);
        refuse_reads(batch.reads, error);
    }

    /// Refuses the requests that only a leader can serve.
    fn refuse_for_leader(&mut self, error: &GroupError) {
        refuse_all(std::mem::take(&mut self.peers_fixes), error);
        let from = std::mem::take(&mut self.fixes_from);
        refuse_all(from.into_iter().map(|(_, answer)| answer).collect(), error);
        refuse_all(std::mem::take(&mut self.peers_points), error);
    }
}

fn refuse_reads(reads: Vec<Waiting>, error: &GroupError) {
    for mut read in reads {
        (read.look)(Err(error.clone()));
    }
}

fn refuse_all<T>(answers: Vec<Sender<T>>, error: &GroupError) {
    // The caller may have timed out, here and below.
    answers.into_iter().for_each(|answer| drop(answer.send(Err(error.clone()))));
}

fn answer_all<T: Clone>(answers: Vec<Sender<T>>, result: &Result<T, GroupError>) {
    answers.into_iter().for_each(|answer| drop(answer.send(result.clone())));
}

async fn serve(mut batch: Batch, reads: &Reads) {
    let refreshes = batch.refreshes;
    if !reads.points.environment().healthy() {
        // Renewing the lease needs heartbeats, which a node with a stalled disk must not send.
        batch.refuse(&GroupError::NotLeader { leader: None });
    } else {
        match reads.points.confirmed().await {
            Ok((index, way)) => serve_leading(batch, reads, index, way).await,
            Err(error @ GroupError::NotLeader { .. }) => {
                // Peer requests are never forwarded; the sender retries on the current leader.
                batch.refuse_for_leader(&error);
                serve_following(batch, reads).await;
            }
            Err(error) => batch.refuse(&error),
        }
    }
    if refreshes {
        reads.queue.lock().refreshing = false;
    }
}

/// Serves a batch on the leader, which confirmed its leadership after all requests arrived.
async fn serve_leading(mut batch: Batch, reads: &Reads, index: u64, way: ReadWay) {
    answer_all(batch.peers_points, &Ok(index));
    batch.fixes.append(&mut batch.peers_fixes);
    let from = batch.fixes_from.into_iter();
    let from = from.map(|(version, answer)| (Wanted::From(version), vec![answer]));
    let newest = (Wanted::Newest, batch.fixes);
    fix_all([newest].into_iter().chain(from).collect(), reads, Some(index));
    look_all(batch.reads, reads, index, way).await;
}

async fn serve_following(batch: Batch, reads: &Reads) {
    fix_all(vec![(Wanted::Newest, batch.fixes)], reads, None);
    if batch.reads.is_empty() && !batch.refreshes {
        return;
    }
    if reads.lags() {
        return refuse_reads(batch.reads, &GroupError::TooStale);
    }
    match reads.points.asked().await {
        Ok(index) => look_all(batch.reads, reads, index, ReadWay::Asked).await,
        Err(error) => refuse_reads(batch.reads, &error),
    }
}

/// Fixes the requested versions. `point` is the leader's read index; a non-leader passes `None` and
/// fixes the newest version. Runs in its own task, because it may need an entry and must not delay
/// reads.
fn fix_all(mut wanted: Vec<(Wanted, Vec<Sender<Fixed>>)>, reads: &Reads, point: Option<u64>) {
    wanted.retain(|(_, answers)| !answers.is_empty());
    if wanted.is_empty() {
        return;
    }
    let Ok(permit) = reads.fixing.clone().try_acquire_owned() else {
        let answers = wanted.into_iter().flat_map(|(_, answers)| answers).collect();
        return refuse_all(answers, &GroupError::Overloaded { retry_after: RETRY_AFTER });
    };
    let own = reads.clone();
    let fix = async move {
        let reads = &own;
        let fix = |(wanted, mut answers): (Wanted, Vec<Sender<Fixed>>)| async move {
            if let (Some(point), Wanted::From(_)) = (point, wanted) {
                // Another replica may already have served committed writes that are not applied
                // here.
                let given_up = join_all(answers.iter_mut().map(Sender::closed));
                tokio::select! {
                    () = reads.state.wait_for_index(point) => {}
                    _ = given_up => return,
                }
            }
            let fixed = match point {
                Some(_) => reads.points.fix(wanted).await,
                None => reads.points.fix_asked(None).await,
            };
            answer_all(answers, &fixed);
        };
        join_all(wanted.into_iter().map(fix)).await;
        drop(permit);
    };
    reads.exec.spawn("fix", Box::pin(fix));
}

/// Runs the reads once the read index is applied.
async fn look_all(batch: Vec<Waiting>, reads: &Reads, point: u64, way: ReadWay) {
    let Some(last_deadline) = batch.iter().map(|read| read.deadline).max() else { return };
    reads.points.environment().observer().read_points(way, batch.len());
    let deadline = match way {
        ReadWay::Asked => last_deadline.min(Instant::now() + CATCH_UP_MAX),
        _ => last_deadline,
    };
    let applied = reads.state.wait_for_index(point);
    if tokio::time::timeout_at(deadline, applied).await.is_err() {
        if deadline < last_deadline {
            *reads.lag.lock() = Some((point, Instant::now() + LAG_KNOWN));
        }
        return refuse_reads(batch, &GroupError::TooStale);
    }
    reads.looks.at_hand_or_push(batch.into_iter().map(|read| read.look).collect());
}
