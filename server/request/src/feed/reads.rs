//! Reads pages of changes from leaders for the watches of a node, a limited number at a time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{RingId, ShardId, ShardMap};
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::pages::{Page, Query};
use super::peers::FeedPeers;
use super::registry::{Read, Registry};

/// Concurrent reads that catch up. Each may walk a page of the log; further ones queue.
const CATCH_UP_READS_MAX: usize = 16;
/// Concurrent reads of recent changes. They queue apart, so that catching up delays none.
const RECENT_READS_MAX: usize = 64;
/// Concurrent reads of either kind on one shard, so that a stuck shard leaves places to others.
const SHARD_READS_MAX: usize = 8;
/// Time after which a read gives up its place among the node's reads: its shard is likely stuck.
const SLOW_READ: Duration = Duration::from_millis(500);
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
        let (recent, catching_up) =
            (ReadPlaces::new(RECENT_READS_MAX), ReadPlaces::new(CATCH_UP_READS_MAX));
        Arc::new(Reads { peers, ring, registry, exec, recent, catching_up })
    }

    /// Runs each read in a task of its own.
    pub(super) fn start(self: &Arc<Self>, reads: Vec<Read>) {
        for read in reads {
            self.exec.spawn("watch-read", Box::pin(self.clone().run(read)));
        }
    }

    /// Reads a page into the registry. Retries until no watch needs it or the node shuts down.
    async fn run(self: Arc<Self>, read: Read) {
        let attempts = async { while !self.attempt(&read).await {} };
        tokio::select! {
            biased;
            () = attempts => {}
            () = self.peers.router().admission().shutdown().cancelled() => {}
        }
    }

    /// Makes one attempt. Returns whether the read is over.
    async fn attempt(&self, read: &Read) -> bool {
        let router = self.peers.router();
        let map = router.current_map().expect("a node with watches has a map");
        let shard = map.ring(self.ring).locate(Position(read.query.span.first)).id;
        let queue = if read.is_catching_up { &self.catching_up } else { &self.recent };
        let shard_places = queue.of_shard(shard, &map);
        // Held through the pause, which thus limits the attempts of all reads on a failing shard.
        let _shard_place = shard_places.acquire().await.expect("never closed");
        let place = queue.node.acquire().await.expect("never closed");
        if self.registry.lock().abandon_if_unneeded(&read.query) {
            return true;
        }
        let mut fetch = pin!(self.fetch(shard, read));
        let early = timeout(SLOW_READ, &mut fetch).await;
        drop(place);
        let result = match early {
            Ok(result) => result,
            Err(_) => {
                self.registry.lock().slow_shards.insert(shard);
                fetch.await
            }
        };
        match result {
            Err(fault) if !matches!(fault.reason, Reason::VersionGone | Reason::Corruption) => {
                let is_first = self.registry.lock().slow_shards.insert(shard);
                if fault.reason == Reason::StaleRoute {
                    router.refresh(Instant::now() + READ_TIMEOUT).await;
                } else if is_first {
                    tracing::info!(%shard, %fault, "cannot read changes for watches, retrying");
                }
                sleep(RETRY_PAUSE).await;
                false
            }
            result => {
                let mut registry = self.registry.lock();
                registry.slow_shards.remove(&shard);
                registry.finish(&read.query, result, Instant::now());
                true
            }
        }
    }

    async fn fetch(&self, shard: ShardId, read: &Read) -> Result<Page, Fault> {
        let (Query { span, cursor, .. }, selection) = (&read.query, &read.selection);
        let (start, end, after) = (span.first, span.end(), cursor.version);
        let request = peer::ChangesRequest {
            cursor: Some(peer::ShardCursor { shard: shard.0, start, end, after }),
            after_key: cursor.key.clone(),
            reach: read.target,
            timeout_ms: READ_TIMEOUT.as_millis() as u64,
            ..selection.to_request()
        };
        let answer = Box::pin(self.peers.changes(request, Instant::now() + READ_TIMEOUT)).await?;
        Page::decode(&read.query, answer)
    }
}

/// The places for one kind of read. A read takes one of its shard, then one of the node.
struct ReadPlaces {
    node: Semaphore,
    shards: Mutex<BTreeMap<ShardId, Arc<Semaphore>>>,
}

impl ReadPlaces {
    fn new(reads_max: usize) -> ReadPlaces {
        ReadPlaces { node: Semaphore::new(reads_max), shards: Mutex::default() }
    }

    fn of_shard(&self, shard: ShardId, map: &ShardMap) -> Arc<Semaphore> {
        let mut shards = self.shards.lock();
        if shards.len() > map.data_shards().len() {
            shards.retain(|id, _| map.shard(*id).is_some());
        }
        shards.entry(shard).or_insert_with(|| Arc::new(Semaphore::new(SHARD_READS_MAX))).clone()
    }
}
