//! Receives a snapshot: takes a slot, writes the chunks, and verifies the files.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::state::{IncomingCheckpoint, Manifest};
use coracle_storage_env::Failpoint;
use tokio::time::Instant;

use super::{CheckpointDir, Receiving, Snapshot, SnapshotData, Snapshots};
use crate::job::blocking;
use crate::room::{NO_ROOM, SnapshotRoom};
use crate::space_wait::Work;
use crate::types::{SnapshotMeta, Vote};

/// Poll interval while waiting for chunk writes to finish.
const WRITTEN_POLL: Duration = Duration::from_millis(2);

const NO_RECEIVE_SLOT: &str = "all receive slots are taken";

impl Snapshots {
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
            let fits = room.check(bytes, space.free_bytes).and_then(|()| {
                let fits = IncomingCheckpoint::check_space(&*fs, &dir, bytes);
                fits.map_err(|error| format!("{NO_ROOM}: {error}"))
            });
            Ok::<_, String>((fits, IncomingCheckpoint::headroom_bytes(space.total_bytes)))
        });
        let (fits, headroom) = checked.await??;
        let needed_bytes = bytes.saturating_add(headroom.saturating_sub(room.reserve_bytes));
        match &fits {
            Ok(()) => self.space.end(),
            Err(why) => self.space.note(Work::Snapshot { needed_bytes }, why),
        }
        fits
    }

    /// Starts receiving. Preempts a transfer from the same or an older leader: a leader sends one
    /// at a time, so that one was abandoned.
    pub(crate) async fn begin(
        &self,
        vote: Vote,
        transfer: u64,
        meta: SnapshotMeta,
        manifest: Bytes,
        room: SnapshotRoom,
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
}

/// Checks that a leader with `vote` may preempt the current transfer.
fn can_preempt(other: &Receiving, vote: &Vote) -> Result<bool, String> {
    match vote.partial_cmp(&other.vote) {
        Some(std::cmp::Ordering::Greater | std::cmp::Ordering::Equal) => Ok(true),
        _ => Err("another snapshot is being received".to_owned()),
    }
}
