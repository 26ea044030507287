//! Sends a snapshot: offers it, streams its chunks at a limited rate, and awaits its installation.

use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::ReplicaId;
use coracle_storage::state::{Engine, Manifest};
use coracle_storage_env::fs::{Fs, OpenMode, read_exact_at};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::{
    CHUNK_TIMEOUT, CheckpointDir, Recipient, Recipients, Snapshot, SnapshotData, Snapshots,
    TRANSFER_IDLE_MAX,
};
use crate::job::blocking;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::transport::{Address, Lane, Transport, TransportError};
use crate::room::NO_ROOM;
use crate::types::{SnapshotMeta, Vote};

/// Unacknowledged chunks per transfer. Keeps the link busy, and stays within the bulk lane's 8 MiB
/// with all send slots on one peer. The lane refuses chunks beyond that.
const CHUNKS_IN_FLIGHT: usize = 3;
/// Timeout of an offer, which needs no slow work on the receiver.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial and maximum retry delay for a receiver that is offline or declines a snapshot.
const OFFER_PAUSE: Duration = Duration::from_millis(100);
const OFFER_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Timeout for reserving space for a large shard, or verifying and installing it. Installation is
/// polled again indefinitely, because a new transfer would take as long.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum delay that a throttled transfer makes up by bursting.
const BURST_MAX: Duration = Duration::from_secs(1);
/// Interval at which a sender shows that it is not idle. On a slow link, a chunk may take longer
/// than [`TRANSFER_IDLE_MAX`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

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
                let store = checkpoint.source.clone();
                drop(checkpoint);
                return Err(self.repeat_offer(transport, (to, vote), store, bytes, why).await);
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

    /// Repeats a refused offer of `bytes` until it is accepted, and returns the error that makes
    /// openraft try again. The offered size follows that of the `store`, which the host sweeps.
    async fn repeat_offer(
        &self,
        transport: &dyn Transport,
        (to, vote): (Address, Vote),
        store: Option<Weak<dyn Engine>>,
        bytes: u64,
        mut why: String,
    ) -> String {
        let size = || Some(store.as_ref()?.upgrade()?.approximate_bytes());
        let (first_size, mut pause, mut logged) = (size(), OFFER_PAUSE, String::new());
        loop {
            // The amounts, which follow the colon, differ each time.
            let cause = why.split(':').next().unwrap_or_default();
            self.was_too_large.fetch_or(cause == NO_ROOM, Ordering::Relaxed);
            if cause != logged {
                tracing::info!(node = to.node.0, shard = %to.shard, %why, "snapshot transfer postponed");
                cause.clone_into(&mut logged);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(OFFER_PAUSE_MAX);
            // Only the change counts: an estimate below the files' size would be accepted at once,
            // and cost a checkpoint at every attempt.
            let sizes = size().zip(first_size);
            let bytes = sizes.map_or(bytes, |(now, first)| (bytes + now).saturating_sub(first));
            match self.acquire_slot(transport, to, vote, bytes).await {
                Ok(_) => return format!("{why}; ready to retry"),
                Err(latest) => why = latest,
            }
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
                if in_flight.len() == transport.widen(CHUNKS_IN_FLIGHT) {
                    in_flight.next().await.expect("chunks are in flight")?;
                }
                let (offset, len) = entry.chunk(chunk).expect("a chunk that the manifest lists");
                // The bytes already sent determine when this chunk is due.
                if !self.slots.unthrottled.load(Ordering::Relaxed) {
                    tokio::time::sleep_until(due).await;
                }
                let earliest = Instant::now().checked_sub(BURST_MAX).unwrap_or(due);
                let rate = self.slots.rate.load(Ordering::Relaxed);
                let send_time = Duration::from_micros(len as u64 * 1_000_000 / rate);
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
                // The answer to an offer waits for the follower's disk, which may only be slow.
                // Probe liveness with a request that needs none.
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

/// Like [`call`], but retries while the receiver is slow or briefly unreachable. The requests are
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
