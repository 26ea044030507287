//! Persists the latest shard map and the peers' start histories for the next start.
//!
//! `start_history` in `identity` explains how the histories detect rollbacks.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer;
use coracle_raft::types::NodeId;

use super::context::NodeContext;
use crate::identity::{PeerStarts, Start};

/// Interval for persisting the start histories. A crash loses the peers' progress since the last
/// write.
const INTERVAL: Duration = Duration::from_secs(2);

impl NodeContext {
    /// Persists the shard map whenever its epoch changes.
    pub(crate) async fn persist_maps(&self) {
        let mut changes = self.map.watch();
        let mut saved = 0;
        loop {
            if let Some(map) = self.map.current()
                && map.epoch().0 != saved
            {
                saved = map.epoch().0;
                let (data_dir, map) = (self.data_dir.clone(), map.to_proto());
                let (done, saved) = tokio::sync::oneshot::channel();
                self.parts.exec.blocking(Box::new(move || {
                    data_dir.save_map(&map);
                    let _ = done.send(());
                }));
                // Write one at a time, so that the newest map is written last.
                let _ = saved.await;
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(Duration::from_millis(100)) => {}
            }
        }
    }

    /// Announces each increase of this node's start count to its peers.
    pub(crate) async fn publish_start_count(self: Arc<Self>) {
        self.gossip.rollback().set_transport(self.transport.clone());
        let mut identity = self.data_dir.watch_identity();
        loop {
            let start =
                identity.borrow_and_update().as_ref().map_or(0, |identity| identity.start_count);
            self.transport.raise_start_count(start);
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = identity.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Periodically persists the peers' start histories.
    pub(crate) async fn persist_peer_starts(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(INTERVAL) => {}
            }
            let ctx = self.clone();
            self.parts.exec.blocking(Box::new(move || ctx.save_peer_starts()));
        }
    }

    /// Persists the peers' start histories if they changed. Blocks on disk I/O.
    pub(crate) fn save_peer_starts(&self) {
        let start = |(node, start): (NodeId, peer::Start)| {
            let peer::Start { start_count, incarnation, log_end } = start;
            (node, Start { start_count, incarnation, log_end })
        };
        let starts = PeerStarts(self.transport.peer_starts().into_iter().map(start).collect());
        self.data_dir.save_peer_starts(starts);
    }
}
