//! Quarantines replicas that are intact but must not run, because the data directory was rolled
//! back.
//!
//! Such a replica takes no part in Raft. It is reported as damaged and replaced under a new id. The
//! server's `identity` detects the rollback.

use std::sync::Arc;

use coracle_storage::{Error, ReplicaId};
use futures_util::future::join_all;

use super::Host;
use crate::group::Group;
use crate::job::blocking;

impl Host {
    /// Stops these replicas and prevents unopened ones from starting.
    pub async fn quarantine(&self, replicas: &[ReplicaId], why: &str) {
        let is_local = |replica: &&ReplicaId| {
            !matches!(self.context.log.state(**replica), Err(Error::UnknownReplica(_)))
        };
        let local: Vec<ReplicaId> = replicas.iter().filter(is_local).copied().collect();
        let removed: Vec<Arc<Group>> = {
            // Hold the lock over both steps, so that none can start in between, or appear absent
            // and be recreated under its id.
            let mut groups = self.groups.write();
            local.iter().for_each(|replica| self.mark_failed(*replica, why));
            let is_quarantined = |group: &Arc<Group>| local.contains(&group.replica());
            let removed = groups.values().filter(|group| is_quarantined(group)).cloned().collect();
            groups.retain(|_, group| !is_quarantined(group));
            removed
        };
        // Stop them concurrently, so that none votes while waiting for another.
        let stops = removed.iter().map(|group| async move {
            group.shutdown().await;
            if let Err(error) = group.close().await {
                tracing::warn!(shard = %group.shard(), %error, "failed to close a replica's store");
            }
        });
        join_all(stops).await;
    }

    /// Returns all replicas with a local store, including split children being created.
    pub async fn stores(&self) -> Vec<ReplicaId> {
        let (engines, shards) = (self.context.engines.clone(), self.shards_dir.clone());
        let names = blocking(&*self.context.exec, move || engines.fs().read_dir(&shards)).await;
        let names = names.ok().and_then(Result::ok).unwrap_or_default();
        names.iter().filter_map(|name| u64::from_str_radix(name, 16).ok().map(ReplicaId)).collect()
    }

    /// Returns the number of the log's newest durable batch.
    pub fn log_end(&self) -> u64 {
        self.context.log.durable_batch()
    }
}
