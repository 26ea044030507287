//! Installs a received snapshot exactly once, however often the sender retries.
//!
//! `snapshot` receives the files, and the state machine swaps the stores.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;

use super::Group;
use super::install_state::{Install, InstallResult};
use crate::network::message::{PeerRequest, PeerResponse};
use crate::room::SnapshotRoom;
use crate::space_wait::SpaceWatch;
use crate::types::Vote;

impl Group {
    /// Returns the record of this replica's wait for disk space.
    pub(crate) fn space(&self) -> &SpaceWatch {
        &self.snapshots.space
    }

    /// Returns whether a receiver has lacked the space for this replica's snapshot since the last
    /// call.
    pub(crate) fn take_snapshot_refusal(&self) -> bool {
        self.snapshots.was_too_large.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn snapshot_room(&self) -> SnapshotRoom {
        let reserve_bytes = self.context.reserve_bytes.load(Ordering::Relaxed);
        // Until its cleanup, the half of a split frees nothing: the other half links its files.
        let store_bytes = if self.needs_cleanup() { 0 } else { self.state.store_bytes() };
        SnapshotRoom { reserve_bytes, store_bytes }
    }

    /// Returns the bytes of its snapshot that a member is known to have; 0 if it receives none.
    pub fn snapshot_bytes_of(&self, replica: u64) -> u64 {
        self.snapshots.held_bytes(replica)
    }

    /// Serves a request that offers or brings a snapshot's files.
    pub(super) async fn receive_snapshot(&self, request: PeerRequest) -> PeerResponse {
        if matches!(request, PeerRequest::SnapshotOffer { .. })
            && let Some(why) = self.status().failed
        {
            // It would repeatedly receive the whole snapshot and fail to install it.
            return PeerResponse::SnapshotRefused(format!("the replica has failed: {why}"));
        }
        // A chunk takes no further space, and is too frequent to measure the store for.
        let is_chunk = matches!(request, PeerRequest::SnapshotChunk { .. });
        let room = if is_chunk { SnapshotRoom::default() } else { self.snapshot_room() };
        self.snapshots.receive(request, room).await
    }

    /// Installs a transfer's snapshot. Continues if the sender times out or disconnects; a retry
    /// waits for the same installation.
    pub(super) async fn install(self: &Arc<Self>, vote: Vote, transfer: u64) -> PeerResponse {
        let mut outcome = {
            let mut latest = self.installs.0.lock();
            let is_this = |other: &&Install| (other.vote, other.transfer) == (vote, transfer);
            match latest.as_ref().filter(is_this) {
                Some(running) => running.outcome.clone(),
                None if !self.snapshots.is_receiving(transfer) => {
                    return PeerResponse::SnapshotRefused("unknown snapshot transfer".to_owned());
                }
                None => {
                    let outcome = self.start_install(vote, transfer);
                    *latest = Some(Install { vote, transfer, outcome: outcome.clone() });
                    outcome
                }
            }
        };
        let result = outcome.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        match result {
            Some(Ok(vote)) => PeerResponse::SnapshotInstalled(vote),
            Some(Err(why)) => PeerResponse::SnapshotRefused(why),
            None => PeerResponse::SnapshotRefused("the replica is being stopped".to_owned()),
        }
    }

    fn start_install(
        self: &Arc<Self>,
        vote: Vote,
        transfer: u64,
    ) -> watch::Receiver<Option<InstallResult>> {
        let (sender, outcome) = watch::channel(None);
        let group = self.clone();
        let install = async move {
            let received = group.snapshots.end(transfer).await?;
            let installed = group.raft.install_full_snapshot(vote, received).await;
            installed.map(|response| response.vote).map_err(|error| error.to_string())
        };
        let stop = self.stop.clone();
        let run = async move {
            if let Some(result) = stop.run_until_cancelled(install).await {
                // The sender may have disconnected.
                let _ = sender.send(Some(result));
            }
        };
        self.context.exec.spawn("install", Box::pin(run));
        outcome
    }
}
