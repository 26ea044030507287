//! Receives a snapshot: takes a slot, writes the chunks, and verifies the files.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::state::{IncomingCheckpoint, ListedFile, Manifest, StagedFiles};
use coracle_storage_env::Failpoint;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::{CheckpointDir, Incoming, Receiving, STAGED_TTL, Snapshot, SnapshotData, Snapshots};
use crate::job::blocking;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::room::{NO_ROOM, SnapshotRoom};
use crate::space_wait::Work;
use crate::types::{SnapshotMeta, Vote};

/// Poll interval while waiting for chunk writes to finish.
const WRITTEN_POLL: Duration = Duration::from_millis(2);
/// Time for which staged files stay while the rest of their snapshot does not fit. The node or
/// another snapshot needs their space more.
const STAGED_WITHOUT_ROOM: Duration = Duration::from_secs(60);

const NO_RECEIVE_SLOT: &str = "all receive slots are taken";
const UNKNOWN_TRANSFER: &str = "unknown snapshot transfer";

impl Snapshots {
    /// Serves a request that offers or brings a snapshot's files.
    pub(crate) async fn receive(&self, request: PeerRequest, room: SnapshotRoom) -> PeerResponse {
        let accepted = |()| PeerResponse::SnapshotAccepted;
        let response = match request {
            PeerRequest::SnapshotOffer { vote, bytes } => {
                self.check_offer(vote, bytes, room).await.map(accepted)
            }
            PeerRequest::SnapshotBegin { vote, transfer, meta, manifest } => {
                self.begin(vote, transfer, meta, manifest, room).await.map(accepted)
            }
            PeerRequest::SnapshotList { vote, transfer, meta, files } => {
                self.list(vote, transfer, meta, files, room).await.map(PeerResponse::SnapshotHeld)
            }
            PeerRequest::SnapshotFile { vote, transfer, file, hash } => {
                let is_held = self.complete_file(vote, transfer, file, hash, room).await;
                is_held.map(|is_held| PeerResponse::SnapshotHeld(vec![is_held]))
            }
            PeerRequest::SnapshotChunk { transfer, file, chunk, data } => {
                self.chunk(transfer, file, chunk, data).await.map(accepted)
            }
            _ => Err("the request brings no files".to_owned()),
        };
        response.unwrap_or_else(PeerResponse::SnapshotRefused)
    }

    /// Checks whether a snapshot of this size would be accepted now.
    pub(crate) async fn check_offer(
        &self,
        vote: Vote,
        bytes: u64,
        room: SnapshotRoom,
    ) -> Result<(), String> {
        let is_free = match &*self.receiving.lock() {
            // Preempting the current transfer frees its slot.
            Some(other) => can_preempt(other, &vote)?,
            None => false,
        };
        if !is_free && self.slots.receive.available_permits() == 0 {
            return Err(NO_RECEIVE_SLOT.to_owned());
        }
        self.check_space(bytes, room).await
    }

    /// Checks that a snapshot of `bytes` fits beside the store, and notes if it must wait.
    async fn check_space(&self, bytes: u64, room: SnapshotRoom) -> Result<(), String> {
        let (fs, dir) = (self.fs.clone(), self.store_path.clone());
        let checked = blocking(&*self.exec, move || {
            let space = fs.space(dir.parent().unwrap_or(&dir)).map_err(|it| it.to_string())?;
            let staged = StagedFiles::bytes(&*fs, &dir);
            let fits = room.check(bytes, space.free_bytes.saturating_add(staged)).and_then(|()| {
                let fits =
                    IncomingCheckpoint::check_space(&*fs, &dir, bytes.saturating_sub(staged));
                fits.map_err(|error| format!("{NO_ROOM}: {error}"))
            });
            Ok::<_, String>((fits, IncomingCheckpoint::headroom_bytes(space.total_bytes)))
        });
        let (fits, headroom) = checked.await??;
        let needed_bytes = bytes.saturating_add(headroom.saturating_sub(room.reserve_bytes));
        match &fits {
            Ok(()) => self.space.end(),
            Err(why) => {
                self.space.note(Work::Snapshot { needed_bytes }, why);
                let mut until = self.staged_until.lock();
                *until = until.map(|until| until.min(Instant::now() + STAGED_WITHOUT_ROOM));
            }
        }
        fits
    }

    /// Takes a slot. Preempts a transfer from the same or an older leader: a leader sends one at a
    /// time, so that one was abandoned.
    fn take_slot(&self, vote: &Vote) -> Result<OwnedSemaphorePermit, String> {
        let mut receiving = self.receiving.lock();
        if let Some(other) = &*receiving {
            can_preempt(other, vote)?;
        }
        *receiving = None;
        self.slots.receive.clone().try_acquire_owned().map_err(|_| NO_RECEIVE_SLOT.to_owned())
    }

    fn new_incoming_dir(&self) -> Arc<CheckpointDir> {
        let mut path = self.store_path.as_os_str().to_os_string();
        path.push(format!(".incoming-{}", self.next_incoming.fetch_add(1, Ordering::Relaxed)));
        Arc::new(CheckpointDir::new(self.fs.clone(), self.exec.clone(), path.into(), None))
    }

    /// Starts receiving a pass, and returns for each file whether it has arrived earlier.
    async fn list(
        &self,
        vote: Vote,
        transfer: u64,
        meta: SnapshotMeta,
        files: Vec<ListedFile>,
        room: SnapshotRoom,
    ) -> Result<Vec<bool>, String> {
        let mut staged = self.staged.clone().lock_owned().await;
        let (slot, bytes) = (self.take_slot(&vote)?, ListedFile::total_bytes(&files));
        self.check_space(bytes, room).await?;
        self.keep_staged();
        let (held, staged) = blocking(&*self.exec, move || (staged.list(files), staged)).await?;
        let held = held.map_err(|error| error.to_string())?;
        let (files, last_contact) = (Incoming::Staged { bytes }, Instant::now());
        *self.receiving.lock() =
            Some(Receiving { vote, transfer, meta, files, last_contact, _slot: slot });
        drop(staged);
        let begun = self.exec.try_failpoint(Failpoint::SnapshotBegun, 0).await;
        begun.map(|()| held).map_err(|error| error.to_string())
    }

    fn keep_staged(&self) {
        *self.staged_until.lock() = Some(Instant::now() + STAGED_TTL);
    }

    /// Runs [`StagedFiles::complete`]. Space is taken file by file, so it is checked for each.
    async fn complete_file(
        &self,
        vote: Vote,
        transfer: u64,
        file: u32,
        hash: u128,
        room: SnapshotRoom,
    ) -> Result<bool, String> {
        let mut staged = self.staged.clone().lock_owned().await;
        let bytes = match self.note_contact(transfer)? {
            // Two leaders may number their transfers alike, and must never mix their files.
            (current, Incoming::Staged { bytes }) if current == vote => bytes,
            _ => return Err(UNKNOWN_TRANSFER.to_owned()),
        };
        let is_held = blocking(&*self.exec, move || staged.complete(file as usize, hash)).await?;
        let is_held = is_held.map_err(|error| error.to_string())?;
        if !is_held {
            self.check_space(bytes, room).await?;
        }
        self.keep_staged();
        Ok(is_held)
    }

    /// Keeps a transfer from being dropped as idle, and returns its leader's vote and its files.
    fn note_contact(&self, transfer: u64) -> Result<(Vote, Incoming), String> {
        let mut receiving = self.receiving.lock();
        let receiving = receiving.as_mut().filter(|receiving| receiving.transfer == transfer);
        let receiving = receiving.ok_or(UNKNOWN_TRANSFER)?;
        receiving.last_contact = Instant::now();
        Ok((receiving.vote, receiving.files.clone()))
    }

    /// Starts receiving all files of a manifest.
    pub(crate) async fn begin(
        &self,
        vote: Vote,
        transfer: u64,
        meta: SnapshotMeta,
        manifest: Bytes,
        room: SnapshotRoom,
    ) -> Result<(), String> {
        let (slot, dir) = (self.take_slot(&vote)?, self.new_incoming_dir());
        let manifest = Manifest::decode(&dir.path, &manifest).map_err(|it| it.to_string())?;
        self.check_space(manifest.bytes(), room).await?;
        let (fs, into) = (self.fs.clone(), dir.clone());
        let incoming = blocking(&*self.exec, move || {
            IncomingCheckpoint::begin(fs, &into.path, manifest).map_err(|it| it.to_string())
        });
        let incoming = incoming.await??;
        let begun = self.exec.try_failpoint(Failpoint::SnapshotBegun, 0).await;
        begun.map_err(|error| error.to_string())?;
        *self.receiving.lock() = Some(Receiving {
            vote,
            transfer,
            meta,
            files: Incoming::Whole(Arc::new(incoming), dir),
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
        let (_, files) = self.note_contact(transfer)?;
        let written = match files {
            Incoming::Staged { .. } => {
                let mut staged = self.staged.clone().lock_owned().await;
                blocking(&*self.exec, move || staged.write(file as usize, chunk, &data)).await
            }
            Incoming::Whole(incoming, _) => {
                let write = move || incoming.write(file as usize, chunk as usize, &data);
                blocking(&*self.exec, write).await
            }
        };
        written?.map_err(|error| error.to_string())
    }

    /// Checks that all files have arrived intact, and returns the snapshot to install.
    pub(crate) async fn end(&self, transfer: u64) -> Result<Snapshot, String> {
        let mut staged = self.staged.clone().lock_owned().await;
        let receiving = self.receiving.lock().take_if(|receiving| receiving.transfer == transfer);
        // The slot stays in `receiving` until this returns.
        let receiving = receiving.ok_or(UNKNOWN_TRANSFER)?;
        let Receiving { meta, files, .. } = receiving;
        let (finished, dir) = match files {
            Incoming::Staged { .. } => {
                let dir = self.new_incoming_dir();
                blocking(&*self.exec, move || (staged.link_into(&dir.path), dir)).await?
            }
            Incoming::Whole(incoming, dir) => {
                drop(staged);
                // A resent chunk may still be being written. No new ones are accepted.
                while Arc::strong_count(&incoming) > 1 {
                    tokio::time::sleep(WRITTEN_POLL).await;
                }
                let incoming = Arc::into_inner(incoming).ok_or("chunks are still being written")?;
                (blocking(&*self.exec, move || incoming.finish().map(drop)).await?, dir)
            }
        };
        finished.map_err(|error| error.to_string())?;
        let received = self.exec.try_failpoint(Failpoint::SnapshotReceived, 0).await;
        received.map_err(|error| error.to_string())?;
        Ok(Snapshot { meta, snapshot: SnapshotData::Received(dir) })
    }
}

/// Checks that a leader with `vote` may preempt the current transfer.
fn can_preempt(other: &Receiving, vote: &Vote) -> Result<bool, String> {
    match vote.partial_cmp(&other.vote) {
        Some(std::cmp::Ordering::Greater | std::cmp::Ordering::Equal) => Ok(true),
        _ => Err("another snapshot is being received".to_owned()),
    }
}
