//! Holds the state of snapshot transfers, whose checkpoint files are fully verified before use.
//!
//! `send` and `receive` are the two sides, and share the limits of concurrent transfers and their
//! bandwidth. `pass` explains how a large snapshot resumes, and keeps the log short.
//! `storage::state::checkpoint` implements the directory swap; the state machine creates the
//! checkpoints.

mod transfer;
mod pass;
mod send;
mod receive;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_storage::Error;
use coracle_storage::state::{Engine, IncomingCheckpoint, ListedFile, Manifest, StagedFiles};
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::space_wait::SpaceWatch;
use crate::types::{ShardId, SnapshotMeta, TypeConfig, Vote};

/// Timeout of a chunk from its arrival, which takes one write. The chunk is then resent, because
/// the disk may just be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time after which the receiver drops a transfer and frees its slot. The sender retries an
/// unreachable receiver for as long.
const TRANSFER_IDLE_MAX: Duration = Duration::from_secs(30);
/// Time for which the files that have arrived wait for another transfer, from the last one or from
/// the node's start. The sender may have to wait for a slot. The values in them outlive their
/// erasure by at most this long after that.
const STAGED_TTL: Duration = Duration::from_secs(3_600);
/// Time for which the entries after a snapshot are retained once it is installed.
const RETAIN_AFTER: Duration = Duration::from_secs(10);
/// Longest time without progress after which a snapshot still counts as being sent. It covers the
/// start of another pass, and a restart of the receiver.
const SENDING_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time for which a checkpoint is reused. A refused snapshot is retried ten times a second.
pub(crate) const CHECKPOINT_TTL: Duration = Duration::from_secs(10);

/// Concurrent snapshots per node, in each direction.
const SLOTS: usize = 2;

/// Node-wide snapshot limits, so that repairs leave disk and network capacity for clients.
pub(crate) struct SnapshotSlots {
    pub(crate) send: Arc<Semaphore>,
    pub(crate) receive: Arc<Semaphore>,
    /// Bytes per second per throttled transfer.
    pub(crate) rate: AtomicU64,
    /// Disables throttling while the log is far over budget and growing for snapshot receivers.
    pub(crate) unthrottled: AtomicBool,
    /// Chunk bytes acknowledged since the node started.
    pub(crate) sent_bytes: AtomicU64,
    /// Bytes of installed snapshots that had arrived before their last pass.
    pub(crate) reused_bytes: AtomicU64,
    /// Whether the cluster has reached `formats::RESUMED_SNAPSHOTS`.
    pub(crate) resumes: AtomicBool,
}

impl SnapshotSlots {
    /// Returns the send and receive slots in use.
    pub(crate) fn in_use(&self) -> [u64; 2] {
        [&self.send, &self.receive].map(|slots| (SLOTS - slots.available_permits()) as u64)
    }
}

impl Default for SnapshotSlots {
    fn default() -> Self {
        Self {
            send: Arc::new(Semaphore::new(SLOTS)),
            receive: Arc::new(Semaphore::new(SLOTS)),
            rate: AtomicU64::new(64 << 20),
            unthrottled: AtomicBool::new(false),
            sent_bytes: AtomicU64::new(0),
            reused_bytes: AtomicU64::new(0),
            resumes: AtomicBool::new(false),
        }
    }
}

/// A snapshot's contents.
#[derive(Debug, Clone)]
pub(crate) enum SnapshotData {
    /// No files. Only marks the state as durable up to the snapshot's position, so the log may be
    /// purged.
    Durable,
    /// A checkpoint on this node, removed with its last handle.
    Checkpoint(Arc<CheckpointDir>),
    /// Received, verified and synced; ready to install.
    Received(Arc<CheckpointDir>),
}

/// A directory being sent, received or installed. Deleted on drop, unless installation has renamed
/// it.
pub(crate) struct CheckpointDir {
    pub(crate) fs: Arc<dyn Fs>,
    exec: Arc<dyn Exec>,
    pub(crate) path: PathBuf,
    /// The checkpointed store. Weak, so that a cached checkpoint does not keep it open.
    source: Option<Weak<dyn Engine>>,
    /// Computed by the first sender, so that retries do not read the whole shard again.
    manifest: OnceLock<Manifest>,
}

impl CheckpointDir {
    /// Creates the handle. `source` is the store to be checkpointed.
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        exec: Arc<dyn Exec>,
        path: PathBuf,
        source: Option<Weak<dyn Engine>>,
    ) -> Self {
        Self { fs, exec, path, source, manifest: OnceLock::new() }
    }

    fn files(&self) -> std::io::Result<Vec<ListedFile>> {
        ListedFile::all_in(&*self.fs, &self.path)
    }

    /// Returns [`Engine::tables_by_stability`] of the store, if that is still open.
    fn tables_by_stability(&self) -> Result<Vec<String>, Error> {
        let source = self.source.as_ref().and_then(Weak::upgrade);
        source.map_or(Ok(Vec::new()), |source| source.tables_by_stability())
    }

    /// Returns the manifest after verifying the checkpoint.
    fn manifest(&self) -> Result<Manifest, Error> {
        if let Some(manifest) = self.manifest.get() {
            return Ok(manifest.clone());
        }
        let manifest = Manifest::of(&*self.fs, &self.path)?;
        self.verify(|source| source.verify_checkpoint(&self.path))?;
        Ok(self.manifest.get_or_init(|| manifest).clone())
    }

    /// Returns the hash of a file after verifying it.
    fn verified_hash(&self, name: &str) -> Result<u128, Error> {
        let path = self.path.join(name);
        let hash = ListedFile::read_hash(&*self.fs, &path).map_err(|it| Error::io(&path, it))?;
        self.verify(|source| source.verify_checkpoint_file(&self.path, name))?;
        Ok(hash)
    }

    /// Has the store check files. The receiver can only check the transfer, so source corruption
    /// would otherwise spread to all replicas. Compute the transfer's checksums first, so that
    /// later corruption fails them.
    fn verify(&self, check: impl FnOnce(&dyn Engine) -> Result<(), Error>) -> Result<(), Error> {
        let Some(source) = &self.source else { return Ok(()) };
        let closed = || Error::Stopped { why: "the store was closed".into() };
        let source = source.upgrade().ok_or_else(closed)?;
        // Most files are hard links into the store, so let the store detect the corruption too.
        check(&*source).or_else(|error| source.verify().and(Err(error)))
    }
}

impl std::fmt::Debug for CheckpointDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "checkpoint {}", self.path.display())
    }
}

impl Drop for CheckpointDir {
    fn drop(&mut self) {
        // The drop may run on an async thread. The next start removes anything left by a shutdown.
        let (fs, path) = (self.fs.clone(), std::mem::take(&mut self.path));
        self.exec.blocking(Box::new(move || {
            if fs.exists(&path)
                && let Err(error) = fs.remove_dir_all(&path)
            {
                tracing::warn!(%error, path = %path.display(), "failed to remove a checkpoint");
            }
        }));
    }
}

pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// A group's snapshot transfers.
pub(crate) struct Snapshots {
    fs: Arc<dyn Fs>,
    exec: Arc<dyn Exec>,
    slots: Arc<SnapshotSlots>,
    pub(crate) space: Arc<SpaceWatch>,
    /// Set whenever a receiver refuses an offer for lack of space.
    pub(crate) was_too_large: AtomicBool,
    /// The store's directory. Each incoming snapshot gets its own sibling directory, so it cannot
    /// disturb one awaiting installation.
    store_path: PathBuf,
    next_incoming: AtomicU64,
    next_transfer: AtomicU64,
    receiving: Mutex<Option<Receiving>>,
    /// Locked before `receiving` is read or changed for a list of files, so that the two always
    /// belong to one transfer.
    staged: Arc<tokio::sync::Mutex<StagedFiles>>,
    /// The time at which the staged files are removed; `None` if there are none.
    staged_until: Mutex<Option<Instant>>,
    retained: Mutex<Recipients>,
    /// By replica.
    deliveries: Mutex<BTreeMap<u64, Delivery>>,
    /// The highest index up to which a purge of the log was requested.
    purged: AtomicU64,
    /// See [`Snapshots::abandon`].
    abandoned: Mutex<BTreeMap<u64, u64>>,
    /// The last checkpoint sent and its send time, cached for retries.
    last_sent: Mutex<Option<(Instant, Arc<CheckpointDir>)>>,
    /// See [`Snapshots::note_progress`].
    last_progress: Mutex<Option<Instant>>,
}

struct Receiving {
    vote: Vote,
    transfer: u64,
    meta: SnapshotMeta,
    files: Incoming,
    last_contact: Instant,
    _slot: OwnedSemaphorePermit,
}

/// The place of a transfer's files.
#[derive(Clone)]
enum Incoming {
    /// The staged files, of which the snapshot has this many bytes.
    Staged { bytes: u64 },
    /// A directory of its own, for a sender below `formats::RESUMED_SNAPSHOTS`.
    Whole(Arc<IncomingCheckpoint>, Arc<CheckpointDir>),
}

/// What a sender remembers from one transfer to the next, until the receiver installs a snapshot.
#[derive(Default)]
struct Delivery {
    /// The store to which `hashes` belong.
    source: Option<Weak<dyn Engine>>,
    /// The hash of each table that has arrived, by name, so that no pass reads it again.
    hashes: BTreeMap<String, u128>,
    /// Bytes that all transfers have sent.
    sent_bytes: u64,
    /// Bytes of the latest checkpoint that the receiver is known to have.
    held_bytes: u64,
    used_at: Option<Instant>,
}

/// Snapshot receivers, by transfer id.
type Recipients = BTreeMap<u64, Recipient>;

/// A current or recent snapshot receiver.
struct Recipient {
    replica: u64,
    /// The snapshot's last index.
    index: u64,
    /// When installation completed.
    installed_at: Option<Instant>,
    /// Start of the wait for the receiver's next answer; `None` while the sender verifies files, or
    /// the receiver syncs them.
    waits_since: Option<Instant>,
    /// Whether a log that is far over its budget is purged beyond `index`, so that another pass
    /// follows.
    may_lose_log: bool,
}

impl Snapshots {
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        exec: Arc<dyn Exec>,
        slots: Arc<SnapshotSlots>,
        shard: ShardId,
        store_path: &Path,
        first_transfer: u64,
    ) -> Self {
        Self {
            staged: Arc::new(StagedFiles::new(fs.clone(), store_path).into()),
            // An earlier process may have left some.
            staged_until: Mutex::new(Some(Instant::now() + STAGED_TTL)),
            fs,
            exec,
            slots,
            space: Arc::new(SpaceWatch::new(shard)),
            was_too_large: AtomicBool::new(false),
            store_path: store_path.to_owned(),
            next_incoming: AtomicU64::new(0),
            next_transfer: AtomicU64::new(first_transfer),
            receiving: Mutex::default(),
            retained: Mutex::default(),
            deliveries: Mutex::default(),
            purged: AtomicU64::new(0),
            abandoned: Mutex::default(),
            last_sent: Mutex::default(),
            last_progress: Mutex::default(),
        }
    }

    /// Returns whether a transfer to this replica is in progress, with no chunk overdue.
    pub(crate) fn is_advancing(&self, replica: u64) -> bool {
        self.retained.lock().values().any(|it| {
            let is_overdue = it.waits_since.is_some_and(|since| since.elapsed() >= CHUNK_TIMEOUT);
            it.replica == replica && it.installed_at.is_none() && !is_overdue
        })
    }

    /// Notes that a receiver has taken a chunk, or has found a file among those that it kept.
    fn note_progress(&self) {
        *self.last_progress.lock() = Some(Instant::now());
    }

    /// Returns whether a snapshot has made progress within [`SENDING_PAUSE_MAX`].
    pub(crate) fn is_sending(&self) -> bool {
        self.last_progress.lock().is_some_and(|at| at.elapsed() < SENDING_PAUSE_MAX)
    }

    /// Returns the lowest index after which current or recent snapshot receivers need the log.
    /// Ignores those below `purged`, which need another snapshot anyway. If the log `is_far_over`
    /// its budget, it also ignores those that are better served by another pass.
    pub(crate) fn retained(&self, purged: u64, is_far_over: bool) -> Option<u64> {
        let retained = self.retained.lock();
        let holding = retained.values().filter(|follower| !(is_far_over && follower.may_lose_log));
        holding.map(|follower| follower.index).filter(|index| *index >= purged).min()
    }

    /// Notes that the entries up to `upto` are being purged.
    pub(crate) fn note_purge(&self, upto: u64) {
        self.purged.fetch_max(upto, Ordering::Relaxed);
    }

    /// Returns the bytes of its snapshot that a replica is known to have; 0 if it receives none.
    pub(crate) fn held_bytes(&self, replica: u64) -> u64 {
        self.deliveries.lock().get(&replica).map_or(0, |delivery| delivery.held_bytes)
    }

    /// Returns whether a replica is a current or recent snapshot receiver, whose lag is not
    /// meaningful yet.
    pub(crate) fn is_recipient(&self, replica: u64) -> bool {
        self.retained.lock().values().any(|follower| follower.replica == replica)
    }

    /// Marks entries up to `upto` for purging regardless of this replica. If it lacks them, it gets
    /// a snapshot.
    pub(crate) fn abandon(&self, replica: u64, upto: u64) {
        self.abandoned.lock().insert(replica, upto);
    }

    /// Returns whether a replica at `matched` needs entries that are no longer retained for it.
    pub(crate) fn is_abandoned(&self, replica: u64, matched: Option<u64>) -> bool {
        self.abandoned.lock().get(&replica).is_some_and(|upto| matched.unwrap_or(0) < *upto)
    }

    /// Drops the incoming transfer and the cached checkpoint, and with them their files. The staged
    /// files get no further one, and are removed with the store.
    pub(crate) async fn discard(&self) {
        self.staged.lock().await.close();
        *self.receiving.lock() = None;
        *self.last_sent.lock() = None;
    }

    /// Drops an idle incoming transfer, freeing its slot, and whatever else has expired.
    pub(crate) fn expire_idle(&self) {
        let is_in_use = |used_at: Instant| used_at.elapsed() < STAGED_TTL;
        self.deliveries.lock().retain(|_, delivery| delivery.used_at.is_some_and(is_in_use));
        let mut last_sent = self.last_sent.lock();
        if last_sent.as_ref().is_some_and(|(sent, _)| sent.elapsed() >= CHECKPOINT_TTL) {
            *last_sent = None;
        }
        drop(last_sent);
        let is_recent = |installed_at: Option<Instant>| {
            installed_at.is_none_or(|at| at.elapsed() < RETAIN_AFTER)
        };
        self.retained.lock().retain(|_, follower| is_recent(follower.installed_at));
        let mut receiving = self.receiving.lock();
        if receiving.as_ref().is_some_and(|other| other.last_contact.elapsed() >= TRANSFER_IDLE_MAX)
        {
            *receiving = None;
        }
        let mut until = self.staged_until.lock();
        if receiving.is_none()
            && until.is_some_and(|until| until <= Instant::now())
            && let Ok(mut staged) = self.staged.clone().try_lock_owned()
        {
            *until = None;
            self.exec.blocking(Box::new(move || staged.clear()));
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
mod tests;
