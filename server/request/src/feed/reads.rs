//! Reads pages of changes from leaders for the watches of a node, a limited number at a time.
//! Reads that wait for the same shard form `batches`, each of which counts as one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{RingId, ShardId, ShardMap};
use coracle_proto::{formats, peer};
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use super::batches::{self, BatchKind, WaitingBatches};
use super::pages::Page;
use super::peers::FeedPeers;
use super::registry::{Read, Registry};

/// Concurrent reads that catch up. Each may walk a page of the log; further ones queue.
const CATCH_UP_READS_MAX: usize = 16;
/// Concurrent reads of recent changes. They queue apart, so that catching up delays none.
const RECENT_READS_MAX: usize = 64;
/// Concurrent reads of each kind on one shard, so that a stuck shard leaves places to others.
const SHARD_CATCH_UP_READS_MAX: usize = 8;
const SHARD_RECENT_READS_MAX: usize = 24;
/// Time after which a read gives up its place among the node's reads: its shard is likely stuck.
const SLOW_READ: Duration = Duration::from_millis(500);
/// Wait of a batch that catches up for further reads, if other ranges are being read. Watches that
/// resume together arrive over some time, and a pass over the log takes milliseconds.
const GATHER_PAUSE: Duration = Duration::from_millis(25);
/// Time for one attempt, which spans an election. The next one uses the newest map.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed attempt: about the time in which a split reaches the map.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The queues of a node's reads in one ring.
pub(super) struct Reads {
    peers: Arc<FeedPeers>,
    ring: RingId,
    registry: Arc<Mutex<Registry>>,
    exec: Arc<dyn Exec>,
    waiting: Mutex<WaitingBatches>,
    recent: ReadPlaces,
    catching_up: ReadPlaces,
}

impl Reads {
    pub(super) fn new(
        peers: Arc<FeedPeers>,
        ring: RingId,
        registry: Arc<Mutex<Registry>>,
        exec: Arc<dyn Exec>,
    ) -> Arc<Reads> {
        let recent = ReadPlaces::new(RECENT_READS_MAX, SHARD_RECENT_READS_MAX);
        let catching_up = ReadPlaces::new(CATCH_UP_READS_MAX, SHARD_CATCH_UP_READS_MAX);
        Arc::new(Reads {
            peers,
            ring,
            registry,
            exec,
            waiting: Mutex::default(),
            recent,
            catching_up,
        })
    }

    /// Adds each read to a batch that has not begun, and runs each new batch in a task of its own.
    pub(super) fn start(self: &Arc<Self>, reads: Vec<Read>) {
        for mut read in reads {
            let map = self.map();
            read.is_shared &= map.active_version() >= formats::SHARED_PAGES;
            let kind = BatchKind::of(&read, self.shard_of(&read, &map));
            let is_new = self.waiting.lock().add(kind, read);
            if is_new {
                self.exec.spawn("watch-read", Box::pin(self.clone().run(kind)));
            }
        }
    }

    async fn run(self: Arc<Self>, kind: BatchKind) {
        tokio::select! {
            biased;
            () = self.read_batch(kind) => {}
            () = self.peers.router().admission().shutdown().cancelled() => {}
        }
    }

    /// Reads a page into the registry for each read of a batch. Retries until no watch needs one.
    async fn read_batch(self: &Arc<Self>, kind: BatchKind) {
        if kind.is_catching_up && kind.is_shared && self.registry.lock().has_different_reads() {
            sleep(GATHER_PAUSE).await;
        }
        let queue = if kind.is_catching_up { &self.catching_up } else { &self.recent };
        let (mut shard, mut taken) = (kind.shard, None);
        loop {
            let shard_places = queue.of_shard(shard, &self.map());
            // Held through a pause, which thus limits the attempts of all reads on a failing shard.
            let _shard_place = shard_places.acquire().await.expect("never closed");
            let place = queue.node.acquire().await.expect("never closed");
            let batch = taken.get_or_insert_with(|| self.waiting.lock().take(kind));
            batch.retain(|read| !self.registry.lock().abandon_if_unneeded(&read.query));
            let map = self.map();
            let Some(first) = batch.first() else { return };
            shard = self.shard_of(first, &map);
            self.start(batch.extract_if(.., |read| self.shard_of(read, &map) != shard).collect());
            self.attempt(shard, batch, place).await;
            if batch.is_empty() {
                return;
            }
        }
    }

    /// Makes one attempt, and leaves in `batch` the reads that need another.
    async fn attempt(
        self: &Arc<Self>,
        shard: ShardId,
        batch: &mut Vec<Read>,
        place: SemaphorePermit<'_>,
    ) {
        let (mut request, ranges) = batches::request_of(batch, shard);
        request.timeout_ms = READ_TIMEOUT.as_millis() as u64;
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut fetch = Box::pin(self.peers.changes_in(request, &ranges, deadline));
        let early = timeout(SLOW_READ, &mut fetch).await;
        drop(place);
        let answer = match early {
            Ok(answer) => answer,
            Err(_) => {
                self.registry.lock().slow_shards.insert(shard);
                fetch.await
            }
        };
        let fault = match batch.len() {
            1 => self.finish_alone(shard, batch, answer),
            _ => self.finish_shared(shard, batch, answer),
        };
        let Some(fault) = fault else { return };
        let is_first = self.registry.lock().slow_shards.insert(shard);
        if fault.reason == Reason::StaleRoute {
            self.peers.router().refresh(Instant::now() + READ_TIMEOUT).await;
        } else if is_first {
            tracing::info!(%shard, %fault, "cannot read changes for watches, retrying");
        }
        sleep(RETRY_PAUSE).await;
    }

    /// Finishes a batch's only read, unless its error may pass. Returns that error.
    fn finish_alone(&self, shard: ShardId, batch: &mut Vec<Read>, answer: Answer) -> Option<Fault> {
        match answer.and_then(|answer| Page::decode(&batch[0].query, answer)) {
            Err(fault) if !is_final(&fault) => Some(fault),
            result => {
                self.finish(shard, &batch.remove(0), result);
                None
            }
        }
    }

    /// Finishes the reads that get a part of the answer. Returns an error that may pass.
    ///
    /// A final error may concern only one read. So the first read goes on alone if it gets no page,
    /// and every attempt makes the batch smaller.
    fn finish_shared(
        self: &Arc<Self>,
        shard: ShardId,
        batch: &mut Vec<Read>,
        answer: Answer,
    ) -> Option<Fault> {
        let parts = answer.as_ref().ok().and_then(|answer| batches::divide(batch, answer));
        let mut parts = parts.unwrap_or_default().into_iter();
        for (index, read) in std::mem::take(batch).into_iter().enumerate() {
            match parts.next().flatten() {
                Some(page) => self.finish(shard, &read, Ok(page)),
                None if index == 0 => self.start(vec![Read { is_shared: false, ..read }]),
                None => batch.push(read),
            }
        }
        answer.err().filter(|fault| !is_final(fault))
    }

    fn finish(&self, shard: ShardId, read: &Read, result: Result<Page, Fault>) {
        let mut registry = self.registry.lock();
        registry.slow_shards.remove(&shard);
        registry.finish(&read.query, result, Instant::now());
    }

    fn map(&self) -> Arc<ShardMap> {
        self.peers.router().current_map().expect("a node with watches has a map")
    }

    fn shard_of(&self, read: &Read, map: &ShardMap) -> ShardId {
        map.ring(self.ring).locate(Position(read.query.span.first)).id
    }
}

/// A leader's page, or why there is none.
type Answer = Result<peer::ChangesResponse, Fault>;

/// Returns whether the error of a read ends its watches.
fn is_final(fault: &Fault) -> bool {
    matches!(fault.reason, Reason::VersionGone | Reason::Corruption)
}

/// The places for one kind of read. A read takes one of its shard, then one of the node.
struct ReadPlaces {
    node: Semaphore,
    shards: Mutex<BTreeMap<ShardId, Arc<Semaphore>>>,
    shard_reads_max: usize,
}

impl ReadPlaces {
    fn new(reads_max: usize, shard_reads_max: usize) -> ReadPlaces {
        ReadPlaces { node: Semaphore::new(reads_max), shards: Mutex::default(), shard_reads_max }
    }

    fn of_shard(&self, shard: ShardId, map: &ShardMap) -> Arc<Semaphore> {
        let mut shards = self.shards.lock();
        if shards.len() > map.data_shards().len() {
            shards.retain(|id, _| map.shard(*id).is_some());
        }
        shards
            .entry(shard)
            .or_insert_with(|| Arc::new(Semaphore::new(self.shard_reads_max)))
            .clone()
    }
}
