//! Sends and receives snapshots as checkpoint files, which are fully verified before use.
//!
//! Limits concurrent transfers and their bandwidth. `storage::state::checkpoint` implements
//! manifests and the directory swap; the state machine creates the checkpoints.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::ReplicaId;
use coracle_storage::state::{Engine, IncomingCheckpoint, Manifest};
use coracle_storage_env::Failpoint;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::{Fs, OpenMode, read_exact_at};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::message::{PeerRequest, PeerResponse};
use super::transport::{Address, Lane, Transport, TransportError};
use crate::job::blocking;
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// Unacknowledged chunks per transfer. Keeps the link busy, and stays within the bulk lane's 8 MiB
/// with all send slots on one peer. The lane refuses chunks beyond that.
const CHUNKS_IN_FLIGHT: usize = 3;
/// Timeout of an offer, which needs no slow work on the receiver.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial and maximum retry delay for a receiver that is offline or declines a snapshot.
const OFFER_PAUSE: Duration = Duration::from_millis(100);
const OFFER_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Timeout of a chunk from its arrival, which takes one write. The chunk is then resent, because
/// the disk may just be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reserving space for a large shard, or verifying and installing it. Installation is
/// polled again indefinitely, because a new transfer would take as long.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum delay that a throttled transfer makes up by bursting.
const BURST_MAX: Duration = Duration::from_secs(1);
/// Idle time after which the receiver drops a transfer and frees its slot. The sender retries an
/// unreachable receiver for as long.
const TRANSFER_IDLE_MAX: Duration = Duration::from_secs(30);
/// Interval at which a sender shows that it is not idle. On a slow link, a chunk may take longer
/// than [`TRANSFER_IDLE_MAX`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Poll interval while waiting for chunk writes to finish.
const WRITTEN_POLL: Duration = Duration::from_millis(2);
/// Time for which the entries after a snapshot are retained once it is installed.
const RETAIN_AFTER: Duration = Duration::from_secs(10);
/// Time for which a checkpoint is reused. A refused snapshot is retried ten times a second.
pub(crate) const CHECKPOINT_TTL: Duration = Duration::from_secs(10);

/// Concurrent snapshots per node, in each direction.
const SLOTS: usize = 2;

const NO_RECEIVE_SLOT: &str = "all receive slots are taken";

/// Node-wide snapshot limits, so that repairs leave disk and network capacity for clients.
pub(crate) struct SnapshotSlots {
    pub(crate) send: Arc<Semaphore>,
    pub(crate) receive: Arc<Semaphore>,
    /// Bytes per second per throttled transfer.
    pub(crate) rate: u64,
    /// Disables throttling while the log is far over budget and growing for snapshot receivers.
    pub(crate) unthrottled: AtomicBool,
    /// Chunk bytes acknowledged since the node started.
    pub(crate) sent_bytes: AtomicU64,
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
            rate: 64 << 20,
            unthrottled: AtomicBool::new(false),
            sent_bytes: AtomicU64::new(0),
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

    /// Returns the approximate size of the files.
    fn bytes(&self) -> std::io::Result<u64> {
        let names = self.fs.read_dir(&self.path)?;
        names.iter().map(|name| self.fs.open(&self.path.join(name), OpenMode::Read)?.len()).sum()
    }

    /// Returns the manifest after verifying the checkpoint. The receiver can only check the
    /// transfer, so source corruption would otherwise spread to all replicas. Checksums are
    /// computed first, so later corruption fails them.
    fn manifest(&self) -> Result<Manifest, coracle_storage::Error> {
        if let Some(manifest) = self.manifest.get() {
            return Ok(manifest.clone());
        }
        let manifest = Manifest::of(&*self.fs, &self.path)?;
        if let Some(source) = &self.source {
            let closed = || coracle_storage::Error::Stopped { why: "the store was closed".into() };
            let source = source.upgrade().ok_or_else(closed)?;
            if let Err(error) = source.verify_checkpoint(&self.path) {
                // Most files are hard links into the store, so let the store detect the corruption
                // too.
                source.verify()?;
                return Err(error);
            }
        }
        Ok(self.manifest.get_or_init(|| manifest).clone())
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
    /// The store's directory. Each incoming snapshot gets its own sibling directory, so it cannot
    /// disturb one awaiting installation.
    store_path: PathBuf,
    next_incoming: AtomicU64,
    next_transfer: AtomicU64,
    receiving: Mutex<Option<Receiving>>,
    retained: Mutex<Recipients>,
    /// See [`Snapshots::abandon`].
    abandoned: Mutex<BTreeMap<u64, u64>>,
    /// The last checkpoint sent and its send time, cached for retries.
    last_sent: Mutex<Option<(Instant, Arc<CheckpointDir>)>>,
}

struct Receiving {
    vote: Vote,
    transfer: u64,
    meta: SnapshotMeta,
    incoming: Arc<IncomingCheckpoint>,
    dir: Arc<CheckpointDir>,
    last_contact: Instant,
    _slot: OwnedSemaphorePermit,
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
    /// Start of the wait for the next chunk to arrive; `None` while either side verifies the files.
    waits_since: Option<Instant>,
}

/// A guard that retains the entries after a snapshot during its transfer, and briefly after a
/// successful one.
struct RetainGuard<'a> {
    retained: &'a Mutex<Recipients>,
    transfer: u64,
    installed: bool,
}

impl<'a> RetainGuard<'a> {
    fn new(
        retained: &'a Mutex<Recipients>,
        transfer: u64,
        replica: ReplicaId,
        meta: &SnapshotMeta,
    ) -> Self {
        let index = meta.last_log_id.map_or(0, |id| id.index());
        let new = Recipient { replica: replica.0, index, installed_at: None, waits_since: None };
        retained.lock().insert(transfer, new);
        Self { retained, transfer, installed: false }
    }
}

impl Drop for RetainGuard<'_> {
    fn drop(&mut self) {
        let mut retained = self.retained.lock();
        let ended = self.installed.then(Instant::now);
        match retained.get_mut(&self.transfer) {
            Some(follower) if self.installed => follower.installed_at = ended,
            _ => drop(retained.remove(&self.transfer)),
        }
    }
}

impl Snapshots {
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        exec: Arc<dyn Exec>,
        slots: Arc<SnapshotSlots>,
        store_path: &Path,
        first_transfer: u64,
    ) -> Self {
        Self {
            fs,
            exec,
            slots,
            store_path: store_path.to_owned(),
            next_incoming: AtomicU64::new(0),
            next_transfer: AtomicU64::new(first_transfer),
            receiving: Mutex::default(),
            retained: Mutex::default(),
            abandoned: Mutex::default(),
            last_sent: Mutex::default(),
        }
    }

    /// Sends a snapshot and waits until it is installed. Counts an accepted offer in `attempts`.
    ///
    /// Sends an offer first: openraft retries an offline receiver indefinitely, and each attempt
    /// would read the whole store. If the transfer cannot start, drops the checkpoint, which pins
    /// obsolete files, and fails only once a retry could succeed.
    pub(crate) async fn send(
        &self,
        transport: &dyn Transport,
        to: Address,
        vote: Vote,
        snapshot: Snapshot,
        attempts: &mut u32,
    ) -> Result<Vote, String> {
        let SnapshotData::Checkpoint(checkpoint) = snapshot.snapshot else {
            return Err("the snapshot holds no files".to_owned());
        };
        let source = checkpoint.clone();
        let bytes = blocking(&*self.exec, move || source.bytes()).await?;
        let bytes = bytes.map_err(|error| error.to_string())?;
        let slot = match self.acquire_slot(transport, to, vote, bytes).await {
            Ok(slot) => slot,
            Err(why) => {
                tracing::info!(node = to.node.0, shard = %to.shard, %why, "snapshot transfer postponed");
                drop(checkpoint);
                let mut pause = OFFER_PAUSE;
                loop {
                    tokio::time::sleep(pause).await;
                    if self.acquire_slot(transport, to, vote, bytes).await.is_ok() {
                        return Err(format!("{why}; ready to retry"));
                    }
                    pause = (pause * 2).min(OFFER_PAUSE_MAX);
                }
            }
        };
        *attempts += 1;
        *self.last_sent.lock() = Some((Instant::now(), checkpoint.clone()));
        let transfer = self.next_transfer.fetch_add(1, Ordering::Relaxed);
        let mut guard = RetainGuard::new(&self.retained, transfer, to.replica, &snapshot.meta);
        let (source, started) = (checkpoint.clone(), Instant::now());
        let manifest = blocking(&*self.exec, move || source.manifest())
            .await?
            .map_err(|error| error.to_string())?;
        self.set_waiting(transfer, true);
        // Other senders may have taken the receiver's slots. Wait for one rather than read the
        // whole store again.
        let until = Instant::now() + started.elapsed();
        loop {
            let (meta, manifest) = (snapshot.meta.clone(), manifest.encode().into());
            let begin = PeerRequest::SnapshotBegin { vote, transfer, meta, manifest };
            match call(transport, to, begin, INSTALL_TIMEOUT).await? {
                PeerResponse::SnapshotAccepted => break,
                PeerResponse::SnapshotRefused(_) if Instant::now() < until => {
                    tokio::time::sleep(OFFER_PAUSE_MAX).await;
                }
                other => return Err(refusal_reason(other)),
            }
        }
        tokio::select! {
            biased;
            sent = self.send_files(transport, to, transfer, &checkpoint, &manifest) => sent?,
            never = keep_alive(transport, to, transfer) => match never {},
        }
        // Only the receiver has work left, so free the slot for another follower.
        drop(slot);
        self.set_waiting(transfer, false);
        let end = PeerRequest::SnapshotEnd { vote, transfer };
        match call_with_retry(transport, to, end, INSTALL_TIMEOUT).await? {
            PeerResponse::SnapshotInstalled(vote) => {
                guard.installed = true;
                Ok(vote)
            }
            other => Err(refusal_reason(other)),
        }
    }

    /// Sends the chunks of all files at the configured rate.
    async fn send_files(
        &self,
        transport: &dyn Transport,
        to: Address,
        transfer: u64,
        source: &Arc<CheckpointDir>,
        manifest: &Manifest,
    ) -> Result<(), String> {
        let mut due = Instant::now();
        let mut in_flight = FuturesUnordered::new();
        for (file, entry) in manifest.files.iter().enumerate() {
            for chunk in 0..entry.chunk_crcs.len() {
                if in_flight.len() == CHUNKS_IN_FLIGHT {
                    in_flight.next().await.expect("chunks are in flight")?;
                }
                let (offset, len) = entry.chunk(chunk).expect("a chunk that the manifest lists");
                // The bytes already sent determine when this chunk is due.
                if !self.slots.unthrottled.load(Ordering::Relaxed) {
                    tokio::time::sleep_until(due).await;
                }
                let earliest = Instant::now().checked_sub(BURST_MAX).unwrap_or(due);
                let send_time = Duration::from_micros(len as u64 * 1_000_000 / self.slots.rate);
                due = due.max(earliest) + send_time;
                let source = source.clone();
                let path = source.path.join(&entry.name);
                let read = move || read_chunk(&*source.fs, &path, offset, len);
                let (file, chunk) = (file as u32, chunk as u32);
                in_flight.push(self.send_chunk(transport, to, (transfer, file, chunk), read));
            }
        }
        while let Some(result) = in_flight.next().await {
            result?;
        }
        Ok(())
    }

    /// Checks that the receiver accepts a snapshot and acquires a send slot.
    async fn acquire_slot(
        &self,
        transport: &dyn Transport,
        to: Address,
        vote: Vote,
        bytes: u64,
    ) -> Result<SemaphorePermit<'_>, String> {
        if self.slots.send.available_permits() > 0 {
            let offer = PeerRequest::SnapshotOffer { vote, bytes };
            match call(transport, to, offer, OFFER_TIMEOUT).await {
                Ok(PeerResponse::SnapshotAccepted) => {}
                Ok(other) => return Err(refusal_reason(other)),
                // Older releases do not understand offers. Probe liveness with a request that they
                // support.
                Err(why) => {
                    let probe = call(transport, to, PeerRequest::MayLead, OFFER_TIMEOUT).await;
                    probe.map_err(|_| why)?;
                }
            }
        }
        self.slots.send.try_acquire().map_err(|_| "all send slots are taken".to_owned())
    }

    async fn send_chunk(
        &self,
        transport: &dyn Transport,
        to: Address,
        (transfer, file, chunk): (u64, u32, u32),
        read: impl FnOnce() -> std::io::Result<Bytes> + Send + 'static,
    ) -> Result<(), String> {
        let data = blocking(&*self.exec, read).await?.map_err(|error| error.to_string())?;
        let bytes = data.len() as u64;
        let request = PeerRequest::SnapshotChunk { transfer, file, chunk, data };
        match call_with_retry(transport, to, request, CHUNK_TIMEOUT).await? {
            PeerResponse::SnapshotAccepted => {
                self.slots.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
                self.set_waiting(transfer, true);
                Ok(())
            }
            other => Err(refusal_reason(other)),
        }
    }

    fn set_waiting(&self, transfer: u64, waits: bool) {
        if let Some(recipient) = self.retained.lock().get_mut(&transfer) {
            recipient.waits_since = waits.then(Instant::now);
        }
    }

    /// Returns whether a transfer to this replica is in progress, with no chunk overdue.
    pub(crate) fn is_advancing(&self, replica: u64) -> bool {
        self.retained.lock().values().any(|it| {
            let is_overdue = it.waits_since.is_some_and(|since| since.elapsed() >= CHUNK_TIMEOUT);
            it.replica == replica && it.installed_at.is_none() && !is_overdue
        })
    }

    /// Returns the lowest index after which current or recent snapshot receivers need the log.
    /// Ignores those below `purged`, which need another snapshot anyway.
    pub(crate) fn retained(&self, purged: u64) -> Option<u64> {
        let retained = self.retained.lock();
        retained.values().map(|follower| follower.index).filter(|index| *index >= purged).min()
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

    /// Checks whether a snapshot of this size would be accepted now.
    pub(crate) async fn check_offer(&self, vote: Vote, bytes: u64) -> Result<(), String> {
        let is_free = match &*self.receiving.lock() {
            // Preempting the current transfer frees its slot.
            Some(other) => can_preempt(other, &vote)?,
            None => false,
        };
        if !is_free && self.slots.receive.available_permits() == 0 {
            return Err(NO_RECEIVE_SLOT.to_owned());
        }
        let (fs, store_path) = (self.fs.clone(), self.store_path.clone());
        let space = blocking(&*self.exec, move || {
            IncomingCheckpoint::check_space(&*fs, &store_path, bytes)
        })
        .await?;
        space.map_err(|error| error.to_string())
    }

    /// Starts receiving. Preempts a transfer from the same or an older leader: a leader sends one
    /// at a time, so that one was abandoned.
    pub(crate) async fn begin(
        &self,
        vote: Vote,
        transfer: u64,
        meta: SnapshotMeta,
        manifest: Bytes,
    ) -> Result<(), String> {
        let slot = {
            let mut receiving = self.receiving.lock();
            if let Some(other) = &*receiving {
                can_preempt(other, &vote)?;
            }
            *receiving = None;
            self.slots.receive.clone().try_acquire_owned()
        };
        let slot = slot.map_err(|_| NO_RECEIVE_SLOT)?;
        let mut path = self.store_path.as_os_str().to_os_string();
        path.push(format!(".incoming-{}", self.next_incoming.fetch_add(1, Ordering::Relaxed)));
        let dir =
            Arc::new(CheckpointDir::new(self.fs.clone(), self.exec.clone(), path.into(), None));
        let (fs, into) = (self.fs.clone(), dir.clone());
        let incoming = blocking(&*self.exec, move || {
            let manifest = Manifest::decode(&into.path, &manifest)?;
            IncomingCheckpoint::begin(fs, &into.path, manifest)
        });
        let incoming = incoming.await?.map_err(|error| error.to_string())?;
        let begun = self.exec.try_failpoint(Failpoint::SnapshotBegun, 0).await;
        begun.map_err(|error| error.to_string())?;
        *self.receiving.lock() = Some(Receiving {
            vote,
            transfer,
            meta,
            incoming: Arc::new(incoming),
            dir,
            last_contact: Instant::now(),
            _slot: slot,
        });
        Ok(())
    }

    /// Returns whether this transfer is being received.
    pub(crate) fn is_receiving(&self, transfer: u64) -> bool {
        self.receiving.lock().as_ref().is_some_and(|receiving| receiving.transfer == transfer)
    }

    /// Writes one chunk. Chunks may arrive out of order or repeatedly.
    pub(crate) async fn chunk(
        &self,
        transfer: u64,
        file: u32,
        chunk: u32,
        data: Bytes,
    ) -> Result<(), String> {
        let incoming = {
            let mut receiving = self.receiving.lock();
            let receiving = receiving.as_mut().filter(|receiving| receiving.transfer == transfer);
            let receiving = receiving.ok_or("unknown snapshot transfer")?;
            receiving.last_contact = Instant::now();
            receiving.incoming.clone()
        };
        let written =
            blocking(&*self.exec, move || incoming.write(file as usize, chunk as usize, &data));
        written.await?.map_err(|error| error.to_string())
    }

    /// Verifies the received files and returns the snapshot to install.
    pub(crate) async fn end(&self, transfer: u64) -> Result<Snapshot, String> {
        let receiving = {
            let mut receiving = self.receiving.lock();
            if receiving.as_ref().is_none_or(|receiving| receiving.transfer != transfer) {
                return Err("unknown snapshot transfer".to_owned());
            }
            receiving.take().expect("checked under the same lock")
        };
        let Receiving { meta, incoming, dir, .. } = receiving;
        // A resent chunk may still be being written. No new ones are accepted.
        while Arc::strong_count(&incoming) > 1 {
            tokio::time::sleep(WRITTEN_POLL).await;
        }
        let incoming = Arc::into_inner(incoming).ok_or("chunks are still being written")?;
        let finished = blocking(&*self.exec, move || incoming.finish()).await?;
        finished.map_err(|error| error.to_string())?;
        let received = self.exec.try_failpoint(Failpoint::SnapshotReceived, 0).await;
        received.map_err(|error| error.to_string())?;
        Ok(Snapshot { meta, snapshot: SnapshotData::Received(dir) })
    }

    /// Drops an idle incoming transfer, freeing its slot, and an expired cached checkpoint.
    pub(crate) fn expire_idle(&self) {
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
    }
}

/// Checks that a leader with `vote` may preempt the current transfer.
fn can_preempt(other: &Receiving, vote: &Vote) -> Result<bool, String> {
    match vote.partial_cmp(&other.vote) {
        Some(std::cmp::Ordering::Greater | std::cmp::Ordering::Equal) => Ok(true),
        _ => Err("another snapshot is being received".to_owned()),
    }
}

/// Keeps the receiver from dropping a transfer as idle. Every release counts a chunk as contact,
/// even one of no file, which it refuses.
async fn keep_alive(transport: &dyn Transport, to: Address, transfer: u64) -> Infallible {
    let chunk =
        PeerRequest::SnapshotChunk { transfer, file: u32::MAX, chunk: 0, data: Bytes::new() };
    let chunk = chunk.encode();
    loop {
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        // The real chunks find out whether the receiver is gone.
        let _ = transport.ask(to, Lane::Control, chunk.clone(), OFFER_TIMEOUT).await;
    }
}

async fn call(
    transport: &dyn Transport,
    to: Address,
    request: PeerRequest,
    timeout: Duration,
) -> Result<PeerResponse, String> {
    let response = transport.ask(to, Lane::Bulk, request.encode(), timeout).await;
    PeerResponse::decode(response.map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())
}

/// Like [`ask`], but retries while the receiver is slow or briefly unreachable. The requests are
/// idempotent; a receiver that restarted or dropped the transfer refuses them.
async fn call_with_retry(
    transport: &dyn Transport,
    to: Address,
    request: PeerRequest,
    timeout: Duration,
) -> Result<PeerResponse, String> {
    let request = request.encode();
    let mut offline_since: Option<Instant> = None;
    loop {
        match transport.ask(to, Lane::Bulk, request.clone(), timeout).await {
            Ok(response) => {
                return PeerResponse::decode(response).map_err(|error| error.to_string());
            }
            Err(TransportError::Timeout(_)) => offline_since = None,
            Err(error) => {
                let since = *offline_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= TRANSFER_IDLE_MAX {
                    return Err(error.to_string());
                }
                tokio::time::sleep(OFFER_PAUSE).await;
            }
        }
    }
}

fn refusal_reason(response: PeerResponse) -> String {
    match response {
        PeerResponse::SnapshotRefused(why) => why,
        other => format!("unexpected response: {other:?}"),
    }
}

fn read_chunk(fs: &dyn Fs, path: &Path, offset: u64, len: usize) -> std::io::Result<Bytes> {
    let mut data = vec![0; len];
    read_exact_at(&*fs.open(path, OpenMode::Read)?, &mut data, offset)?;
    Ok(data.into())
}
