//! Destroys a replica: stops it, closes its store, removes it from the log, then deletes its files.
//!
//! Concurrent requests for a replica share one destruction, which blocks no other replica.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::{Error, ReplicaId};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::{Host, LockKey, log_callback, log_result};
use crate::job::blocking;
use crate::state_machine::store_dir;
use crate::types::ShardId;

/// Number of newest destroyed replica ids that a node always remembers. A delayed create command is
/// only minutes old, so it refers to one of these.
const REMEMBERED_IDS_MIN: usize = 1_024;
/// Interval at which older ids are forgotten, and the minimum time that each is remembered.
const FORGET_INTERVAL: Duration = Duration::from_secs(3_600);

/// A guard that releases a destruction's waiters, even if its task is dropped.
struct DestroyGuard {
    host: Arc<Host>,
    replica: ReplicaId,
    result: Option<Result<(), Arc<Error>>>,
}

impl DestroyGuard {
    fn finish(mut self, result: Result<(), Error>) {
        self.result = Some(result.map_err(Arc::new));
    }
}

impl Drop for DestroyGuard {
    fn drop(&mut self) {
        for waiter in self.host.destroying.end(self.replica) {
            // Without a result, dropping the sender wakes the waiter.
            if let Some(result) = &self.result {
                let _ = waiter.send(result.clone());
            }
        }
    }
}

impl Host {
    /// Stops and deletes a replica, running or not. Records its id, even if it was never created,
    /// so that it cannot return. Idempotent. Continues if the caller gives up; concurrent calls
    /// wait for the same destruction. After the node's last data shard, it also waits for the
    /// removal of the log's old segments.
    pub fn destroy(
        self: &Arc<Self>,
        shard: ShardId,
        replica: ReplicaId,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let (waiter, destroyed) = oneshot::channel();
            if self.destroying.join(replica, waiter) {
                let guard = DestroyGuard { host: self.clone(), replica, result: None };
                let destroy = async move {
                    let result = guard.host.destroy_replica(shard, replica).await;
                    guard.host.await_dead_entries().await;
                    guard.finish(result);
                };
                self.context.exec.spawn("destroy", Box::pin(destroy));
            }
            let destroyed =
                destroyed.await.map_err(|_| Error::invalid("the node is stopping".to_owned()))?;
            destroyed.map_err(|error| Error::invalid(error.to_string()))
        })
    }

    async fn destroy_replica(&self, shard: ShardId, replica: ReplicaId) -> Result<(), Error> {
        let _shard = self.locks.lock(LockKey::Shard(shard)).await;
        let _replica = self.locks.lock(LockKey::Replica(replica)).await;
        self.remove_prepared(replica).await?;
        let running = self.groups().into_iter().find(|group| group.replica() == replica);
        if let Some(group) = running {
            let owner = group.shard();
            if owner != shard {
                let why = format!("replica {} belongs to {owner}, not to {shard}", replica.0);
                return Err(Error::invalid(why));
            }
            self.groups.write().remove(&shard);
            group.shutdown().await;
            group.close().await?;
        }
        let log = &self.context.log;
        if !log.was_destroyed(replica)? {
            if matches!(log.state(replica), Err(Error::UnknownReplica(_))) {
                // Never created. A delayed create command must find it destroyed.
                let (done, created) = oneshot::channel();
                log.create(replica, log_callback(done));
                log_result(created.await)?;
            }
            let (done, destroyed) = oneshot::channel();
            log.destroy(replica, log_callback(done));
            log_result(destroyed.await)?;
            self.note_dead_entries();
        }
        self.failed.lock().retain(|(failed, _)| *failed != replica);
        self.awaiting_space.lock().remove(&replica);
        // After a crash here, the next start sees the destroy record and deletes the directory.
        self.remove_dir(store_dir(&self.shards_dir, replica.0)).await
    }

    /// Forgets long-destroyed replicas, whose records would otherwise use log space forever.
    pub(super) async fn forget_destroyed(self: Arc<Self>) {
        let mut seen = BTreeSet::new();
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = tokio::time::sleep(FORGET_INTERVAL) => {}
            }
            let destroyed = self.context.log.destroyed();
            for replica in forgettable(&destroyed, &seen) {
                // A failure is retried in the next round.
                self.context.log.forget(replica, Box::new(|_| {}));
            }
            seen = destroyed.into_iter().collect();
        }
    }

    async fn remove_dir(&self, dir: PathBuf) -> Result<(), Error> {
        let engines = self.context.engines.clone();
        let removed = blocking(&*self.context.exec, move || engines.destroy(&dir)).await;
        removed.map_err(Error::invalid)?
    }
}

/// Returns the ids in `destroyed` (ascending) that were seen in the previous round and are not
/// among the newest.
fn forgettable(destroyed: &[ReplicaId], seen: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
    let old = &destroyed[..destroyed.len().saturating_sub(REMEMBERED_IDS_MIN)];
    old.iter().filter(|replica| seen.contains(replica)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_and_recently_destroyed_ids_are_kept() {
        let ids = |range: std::ops::Range<u64>| range.map(ReplicaId).collect::<Vec<_>>();
        let all = REMEMBERED_IDS_MIN as u64 + 10;
        let seen = ids(5..all).into_iter().collect();
        assert_eq!(forgettable(&ids(0..all), &seen), ids(5..10));
        assert_eq!(forgettable(&ids(0..all), &BTreeSet::new()), []);
        assert_eq!(forgettable(&ids(5..10), &seen), []);
    }
}
