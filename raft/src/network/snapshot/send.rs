//! Sends a snapshot: offers it, sends its files, and awaits its installation.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_storage::state::{Engine, ListedFile};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::pass::PassEnd;
use super::transfer::{
    INSTALL_TIMEOUT, OFFER_PAUSE, OFFER_TIMEOUT, Transfer, call, refusal_reason,
};
use super::{Snapshot, SnapshotData, Snapshots};
use crate::job::blocking;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::transport::{Address, Transport};
use crate::room::NO_ROOM;
use crate::types::{SnapshotMeta, Vote};

/// Maximum retry delay for a receiver that is offline or declines a snapshot.
const OFFER_PAUSE_MAX: Duration = Duration::from_secs(1);

impl Snapshots {
    /// Sends a snapshot and waits until it is installed. Counts an accepted offer in `attempts`.
    ///
    /// Sends an offer first: openraft retries an offline receiver indefinitely, and each attempt
    /// would read files. If the transfer cannot start, drops the checkpoint, which pins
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
        let files = blocking(&*self.exec, move || source.files()).await?;
        let bytes = ListedFile::total_bytes(&files.map_err(|error| error.to_string())?);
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
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index());
        let transfer = Transfer::new(self, transport, (to, vote), checkpoint, index);
        let files = async {
            match self.slots.resumes.load(Ordering::Relaxed) {
                true => transfer.send_pass(&snapshot.meta).await,
                false => transfer.send_whole(&snapshot.meta).await,
            }
        };
        let end = tokio::select! {
            biased;
            end = files => end?,
            never = transfer.keep_alive() => never,
        };
        let PassEnd::Complete { reused_bytes } = end else {
            // Nothing has failed, so the next pass begins at once.
            *attempts = 0;
            return Err("the log has moved on, so another pass follows".to_owned());
        };
        // Only the receiver has work left, so free the slot for another follower.
        drop(slot);
        transfer.set_waiting(false);
        let end = PeerRequest::SnapshotEnd { vote, transfer: transfer.id };
        match transfer.call_with_retry(end, INSTALL_TIMEOUT).await? {
            PeerResponse::SnapshotInstalled(vote) => {
                transfer.with_recipient(|recipient| recipient.installed_at = Some(Instant::now()));
                self.deliveries.lock().remove(&to.replica.0);
                self.slots.reused_bytes.fetch_add(reused_bytes, Ordering::Relaxed);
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
}

impl Transfer<'_> {
    /// Sends a manifest and then all files, as a peer below `formats::RESUMED_SNAPSHOTS` expects.
    async fn send_whole(&self, meta: &SnapshotMeta) -> Result<PassEnd, String> {
        let (source, started) = (self.checkpoint.clone(), Instant::now());
        let manifest = blocking(&*self.snapshots.exec, move || source.manifest())
            .await?
            .map_err(|error| error.to_string())?;
        self.set_waiting(true);
        // Other senders may have taken the receiver's slots. Wait for one rather than read the
        // whole store again.
        let until = Instant::now() + started.elapsed();
        loop {
            let (meta, manifest) = (meta.clone(), manifest.encode().into());
            let begin =
                PeerRequest::SnapshotBegin { vote: self.vote, transfer: self.id, meta, manifest };
            match self.call(begin, INSTALL_TIMEOUT).await? {
                PeerResponse::SnapshotAccepted => break,
                PeerResponse::SnapshotRefused(_) if Instant::now() < until => {
                    tokio::time::sleep(OFFER_PAUSE_MAX).await;
                }
                other => return Err(refusal_reason(other)),
            }
        }
        self.with_delivery(|delivery| delivery.held_bytes = 0);
        let files = (0_u32..).zip(&manifest.files);
        let files: Vec<_> = files.map(|(at, file)| (at, file.name.as_str(), file.bytes)).collect();
        self.send_chunks(&files, &mut Instant::now()).await?;
        Ok(PassEnd::Complete { reused_bytes: 0 })
    }
}
