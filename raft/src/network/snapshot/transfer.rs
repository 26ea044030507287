//! Carries the requests of one snapshot transfer, and streams its chunks at a limited rate.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::state::CHUNK_BYTES;
use coracle_storage_env::fs::{Fs, OpenMode, read_exact_at};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::{CHUNK_TIMEOUT, CheckpointDir, Delivery, Recipient, Snapshots, TRANSFER_IDLE_MAX};
use crate::job::blocking;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::transport::{Address, Lane, Transport, TransportError};
use crate::types::Vote;

/// Unacknowledged chunks per transfer. Keeps the link busy, and stays within the bulk lane's 8 MiB
/// with all send slots on one peer. The lane refuses chunks beyond that.
const CHUNKS_IN_FLIGHT: usize = 3;
/// Timeout of an offer, which needs no slow work on the receiver.
pub(super) const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial retry delay for a receiver that is offline or declines a snapshot.
pub(super) const OFFER_PAUSE: Duration = Duration::from_millis(100);
/// Timeout for making room for a large shard, or verifying and installing its files. The latter
/// are polled again indefinitely, because a new transfer would take as long.
pub(super) const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum delay that a throttled transfer makes up by bursting.
const BURST_MAX: Duration = Duration::from_secs(1);
/// Interval at which a sender shows that it is not idle. On a slow link, a chunk may take longer
/// than [`TRANSFER_IDLE_MAX`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The sender's side of a transfer. It retains the entries after its snapshot while it exists, and
/// briefly after an installation.
pub(super) struct Transfer<'a> {
    pub(super) snapshots: &'a Snapshots,
    transport: &'a dyn Transport,
    pub(super) to: Address,
    pub(super) vote: Vote,
    pub(super) id: u64,
    pub(super) checkpoint: Arc<CheckpointDir>,
}

impl<'a> Transfer<'a> {
    /// Starts to retain the entries after `index`, which is the checkpoint's last.
    pub(super) fn new(
        snapshots: &'a Snapshots,
        transport: &'a dyn Transport,
        (to, vote): (Address, Vote),
        checkpoint: Arc<CheckpointDir>,
        index: u64,
    ) -> Self {
        let id = snapshots.next_transfer.fetch_add(1, Ordering::Relaxed);
        let replica = to.replica.0;
        let recipient = Recipient {
            replica,
            index,
            installed_at: None,
            waits_since: None,
            may_lose_log: false,
        };
        snapshots.retained.lock().insert(id, recipient);
        Self { snapshots, transport, to, vote, id, checkpoint }
    }

    pub(super) fn with_recipient(&self, change: impl FnOnce(&mut Recipient)) {
        if let Some(recipient) = self.snapshots.retained.lock().get_mut(&self.id) {
            change(recipient);
        }
    }

    pub(super) fn set_waiting(&self, waits: bool) {
        self.with_recipient(|recipient| recipient.waits_since = waits.then(Instant::now));
    }

    pub(super) fn with_delivery<T>(&self, change: impl FnOnce(&mut Delivery) -> T) -> T {
        let mut deliveries = self.snapshots.deliveries.lock();
        let delivery = deliveries.entry(self.to.replica.0).or_default();
        delivery.used_at = Some(Instant::now());
        change(delivery)
    }

    /// Sends the chunks of files, each given by its number, name and length. `due` is the time at
    /// which the rate allows the next chunk.
    pub(super) async fn send_chunks(
        &self,
        files: &[(u32, &str, u64)],
        due: &mut Instant,
    ) -> Result<(), String> {
        self.set_waiting(true);
        let (slots, mut in_flight) = (&self.snapshots.slots, FuturesUnordered::new());
        for &(file, name, bytes) in files {
            for chunk in 0..bytes.div_ceil(CHUNK_BYTES) {
                if in_flight.len() == self.transport.widen(CHUNKS_IN_FLIGHT) {
                    in_flight.next().await.expect("chunks are in flight")?;
                }
                let offset = chunk * CHUNK_BYTES;
                let len = (bytes - offset).min(CHUNK_BYTES);
                // The bytes already sent determine when this chunk is due.
                if slots.unthrottled.load(Ordering::Relaxed) {
                    // The log may shrink again, and these bytes must not be waited for then.
                    *due = Instant::now();
                } else {
                    tokio::time::sleep_until(*due).await;
                }
                let earliest = Instant::now().checked_sub(BURST_MAX).unwrap_or(*due);
                let rate = slots.rate.load(Ordering::Relaxed);
                *due = (*due).max(earliest) + Duration::from_micros(len * 1_000_000 / rate);
                let source = self.checkpoint.clone();
                let path = source.path.join(name);
                let read = move || read_chunk(&*source.fs, &path, offset, len as usize);
                in_flight.push(self.send_chunk(file, chunk as u32, read));
            }
        }
        while let Some(result) = in_flight.next().await {
            result?;
        }
        Ok(())
    }

    async fn send_chunk(
        &self,
        file: u32,
        chunk: u32,
        read: impl FnOnce() -> std::io::Result<Bytes> + Send + 'static,
    ) -> Result<(), String> {
        let data = blocking(&*self.snapshots.exec, read).await?;
        let data = data.map_err(|error| error.to_string())?;
        let bytes = data.len() as u64;
        let request = PeerRequest::SnapshotChunk { transfer: self.id, file, chunk, data };
        match self.call_with_retry(request, CHUNK_TIMEOUT).await? {
            PeerResponse::SnapshotAccepted => {
                self.snapshots.slots.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
                self.snapshots.note_progress();
                self.with_delivery(|delivery| {
                    delivery.sent_bytes += bytes;
                    delivery.held_bytes += bytes;
                });
                self.set_waiting(true);
                Ok(())
            }
            other => Err(refusal_reason(other)),
        }
    }

    /// Keeps the receiver from dropping a transfer as idle. Every release counts a chunk as
    /// contact, even one of no file, which it refuses.
    pub(super) async fn keep_alive(&self) -> ! {
        let (transfer, data) = (self.id, Bytes::new());
        let chunk = PeerRequest::SnapshotChunk { transfer, file: u32::MAX, chunk: 0, data };
        let chunk = chunk.encode();
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            // The real chunks find out whether the receiver is gone.
            let _ = self.transport.ask(self.to, Lane::Control, chunk.clone(), OFFER_TIMEOUT).await;
        }
    }

    pub(super) async fn call(
        &self,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, String> {
        call(self.transport, self.to, request, timeout).await
    }

    /// Like [`call`], but retries while the receiver is slow or briefly unreachable. The requests
    /// are idempotent; a receiver that restarted or dropped the transfer refuses them.
    pub(super) async fn call_with_retry(
        &self,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, String> {
        let request = request.encode();
        let mut offline_since: Option<Instant> = None;
        loop {
            match self.transport.ask(self.to, Lane::Bulk, request.clone(), timeout).await {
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
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        let mut retained = self.snapshots.retained.lock();
        if retained.get(&self.id).is_some_and(|recipient| recipient.installed_at.is_none()) {
            retained.remove(&self.id);
        }
    }
}

pub(super) async fn call(
    transport: &dyn Transport,
    to: Address,
    request: PeerRequest,
    timeout: Duration,
) -> Result<PeerResponse, String> {
    let response = transport.ask(to, Lane::Bulk, request.encode(), timeout).await;
    PeerResponse::decode(response.map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())
}

pub(super) fn refusal_reason(response: PeerResponse) -> String {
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
