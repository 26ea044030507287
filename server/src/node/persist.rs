//! Persists the latest shard map and the peers' start histories for the next start.
//!
//! `start_history` in `identity` explains how the histories detect rollbacks.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer;
use coracle_raft::types::NodeId;
use coracle_server_base::identity::{PeerStarts, Start};
use coracle_server_base::rounds::Rounds;
use coracle_server_base::shard_map::MapCache;
use coracle_storage_env::exec::Exec;
use tokio_util::sync::CancellationToken;

use super::context::NodeContext;
use super::data_dir::DataDir;

/// Interval for persisting the start histories. A crash loses the peers' progress since the last
/// write.
const INTERVAL: Duration = Duration::from_secs(2);
/// Wait before retrying a failed write of the shard map. Each failure logs a warning.
const RETRY_AFTER: Duration = Duration::from_secs(2);

impl NodeContext {
    /// Persists the shard map whenever its epoch changes.
    pub(crate) async fn persist_maps(&self) {
        save_maps(&self.map, &self.data_dir, &self.parts.exec, &self.metrics.rounds, &self.stop)
            .await;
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

/// Writes each new epoch of the shard map, and retries failed writes, until `stop` is cancelled.
async fn save_maps(
    cache: &MapCache,
    data_dir: &Arc<DataDir>,
    exec: &Arc<dyn Exec>,
    rounds: &Rounds,
    stop: &CancellationToken,
) {
    let mut changes = cache.watch();
    let mut saved = 0;
    loop {
        if let Some(map) = cache.current()
            && map.epoch().0 != saved
        {
            let (data_dir, proto) = (data_dir.clone(), map.to_proto());
            let (done, written) = tokio::sync::oneshot::channel();
            exec.blocking(Box::new(move || {
                let _ = done.send(data_dir.save_map(&proto));
            }));
            // Write one at a time, so that the newest map is written last.
            let written = written.await.unwrap_or(false).then_some(()).ok_or("its log says why");
            rounds.record("store the shard map", &written);
            if written.is_err() {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(RETRY_AFTER) => {}
                }
                continue;
            }
            saved = map.epoch().0;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use std::path::Path;

    use coracle_proto::v1;
    use coracle_server_base::identity::Locking;
    use coracle_storage_env::exec::RealExec;
    use coracle_storage_env::fs::faulty::FaultyFs;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn failed_map_write_is_retried_without_a_new_epoch() {
        let shard = |id| {
            let replicas = vec![v1::Replica { id: id + 1, node: 1, role: 1, ..Default::default() }];
            v1::Shard { id, epoch: 1, replicas, ..Default::default() }
        };
        let shards = vec![shard(0), shard(1)];
        let map = v1::ShardMap { cluster_id: "c".into(), epoch: 2, shards, ..Default::default() };
        let (cache, stop) = (MapCache::new(), CancellationToken::new());
        cache.update_from_proto(&map).unwrap();
        let fs = Arc::new(FaultyFs::new(7));
        let data_dir = DataDir::open(fs.clone(), Path::new("/data"), Locking::None).unwrap();
        let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
        fs.fail_write(1);
        let written = async {
            let deadline = Instant::now() + 10 * RETRY_AFTER;
            while data_dir.map().is_none() {
                assert!(Instant::now() < deadline, "the write was not retried");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            stop.cancel();
        };
        let rounds = Rounds::default();
        tokio::join!(save_maps(&cache, &data_dir, &exec, &rounds, &stop), written);
        assert_eq!(data_dir.map().map(|map| map.epoch), Some(2));
    }
}
