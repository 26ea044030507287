//! Holds the env, settings and limits that all uploads of a node share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_backup::{Bucket, BucketUrl, Buckets, Keys, Pacer};
use coracle_raft::host::Host;
use coracle_server_base::clock::Clock;
use coracle_server_base::metrics::Metrics;
use coracle_storage::state::Engines;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Space;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{OwnedMutexGuard, Semaphore, SemaphorePermit, oneshot};
use tokio_util::sync::CancellationToken;

/// Checkpoints being made at a time; further ones wait. Each takes milliseconds plus a flush, and
/// a node runs few flushes at once. The same limit applies to checkpoints being checked.
const CHECKPOINTS_MAX: usize = 8;
/// Uploads that transfer at a time; further ones wait. Each holds two data files in memory. They
/// belong to different backups, so that one unreachable bucket does not stop the others.
const TRANSFERS_MAX: usize = 2;
/// Unused time that later reads may make up for. It covers the duration of a read and a late
/// timer. With more, a burst would follow each pause.
pub(super) const READ_SLACK: Duration = Duration::from_millis(10);

/// The env and settings of an [`Uploader`](super::Uploader).
pub struct UploaderParts {
    /// The local replicas.
    pub host: Arc<Host>,
    /// Their stores' factory, which also reads checkpoints.
    pub engines: Arc<dyn Engines>,
    /// Tasks and background jobs.
    pub exec: Arc<dyn Exec>,
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Object storage.
    pub buckets: Arc<dyn Buckets>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// The directory for checkpoints, on the file system of the stores.
    pub dir: PathBuf,
    /// `backup.allow`.
    pub allow: Vec<BucketUrl>,
    /// The keys in the files of `backup.keys`.
    pub keys: Keys,
    /// Whether there are none although the data directory is encrypted.
    pub lacks_key: bool,
    /// `backup.rate`, in bytes per second.
    pub rate: u64,
    /// `test.small_deltas`.
    pub small_deltas: bool,
    /// `storage.compare_rate`, in bytes per second.
    pub compare_rate: u64,
    /// `storage.forget_after`.
    pub forget_after: Duration,
    /// Returns the space on the directory's file system.
    pub disk_space: Arc<dyn Fn() -> Option<Space> + Send + Sync>,
    /// `storage.disk_reserve_bytes`.
    pub reserve_bytes: u64,
    /// The node's random seed.
    pub seed: u64,
    /// The node's id.
    pub node: u64,
    /// Number of this start of the node.
    pub start_count: u64,
    /// Cancelled when the node ends.
    pub stop: CancellationToken,
}

/// State shared by all uploads.
pub(super) struct Env {
    pub(super) parts: UploaderParts,
    pub(super) pacer: Pacer,
    pub(super) checkpoint_slots: Semaphore,
    /// Separate, or no checkpoint would be reported before all queued ones are made.
    pub(super) check_slots: Semaphore,
    transfer_slots: Semaphore,
    /// One lock for each backup with a waiting or running transfer, by URL.
    backup_turns: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    draws: AtomicU64,
}

impl Env {
    pub(super) fn new(parts: UploaderParts) -> Env {
        Env {
            pacer: Pacer::new(parts.rate, READ_SLACK),
            parts,
            checkpoint_slots: Semaphore::new(CHECKPOINTS_MAX),
            check_slots: Semaphore::new(CHECKPOINTS_MAX),
            transfer_slots: Semaphore::new(TRANSFERS_MAX),
            backup_turns: Mutex::default(),
            draws: AtomicU64::new(0),
        }
    }

    /// Opens a URL that `backup.allow` covers. No other code of a node opens one to write.
    pub(super) fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, String> {
        let url = BucketUrl::parse(url).map_err(|error| error.to_string())?;
        if !self.parts.allow.iter().any(|allowed| allowed.covers(&url)) {
            return Err(format!(
                "backup.allow of n{} does not cover {url}: add this URL or one above it on every \
                 node that writes this backup, and restart them",
                self.parts.node
            ));
        }
        self.parts.buckets.open(&url).map_err(|error| error.to_string())
    }

    /// Returns random bytes. They also depend on the node, its start and the time, so that a seed
    /// that repeats, as in a cloned virtual machine, repeats no salt.
    pub(super) fn salt(&self) -> [u8; 32] {
        let UploaderParts { seed, node, start_count, clock, .. } = &self.parts;
        let draw = self.draws.fetch_add(1, Ordering::Relaxed);
        let inputs = [*seed, node.rotate_left(32) ^ start_count, clock.now_ms(), draw];
        let mut rng_seed = [0; 32];
        for (bytes, input) in rng_seed.as_chunks_mut::<8>().0.iter_mut().zip(inputs) {
            *bytes = input.to_le_bytes();
        }
        StdRng::from_seed(rng_seed).random()
    }

    /// Returns a random number that makes a name unique.
    pub(super) fn tag(&self) -> u64 {
        u64::from_le_bytes(*self.salt().first_chunk().expect("a salt has 32 bytes"))
    }

    /// Waits until an upload to this backup may transfer, which it may while it holds the result.
    pub(super) async fn turn(&self, url: &str) -> (OwnedMutexGuard<()>, SemaphorePermit<'_>) {
        let lock = {
            let mut turns = self.backup_turns.lock();
            turns.retain(|_, lock| lock.strong_count() > 0);
            let lock = turns.get(url).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(url.to_owned(), Arc::downgrade(&lock));
            lock
        };
        let turn = lock.lock_owned().await;
        (turn, self.transfer_slots.acquire().await.expect("the semaphore is never closed"))
    }

    /// Spawns a task that is dropped when the node stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.parts.stop.clone();
        let task = async move {
            stop.run_until_cancelled(task).await;
        };
        self.parts.exec.spawn("upload", Box::pin(task));
    }

    /// Runs a job on a thread of low priority. The job continues if the caller gives up.
    pub(super) async fn background<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let (sender, done) = oneshot::channel();
        self.parts.exec.background(Box::new(move || drop(sender.send(job()))));
        match done.await {
            Ok(result) => result,
            // A failure would delete a checkpoint that the next start can use.
            Err(_) if self.parts.stop.is_cancelled() => std::future::pending().await,
            Err(_) => Err("a background job ended unexpectedly: see the node's log".to_owned()),
        }
    }
}
