//! Prepares a child's store before a split, while the parent keeps serving.
//!
//! The split then writes only the latest batches and the child's metadata. This is only an
//! optimization: if the store is missing or incomplete, the split creates one. An unused store is
//! removed, at the latest on the next start.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::state::ReplicaState;
use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::Failpoint;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::replica_dir::{clear_dir, copy_store};
use super::{Host, LockKey, PreparedChild};
use crate::job::background;
use crate::state_machine::store_dir;
use crate::types::ShardId;

/// Lifetime of an unused prepared store; the split is proposed as soon as all replicas are ready.
/// The store pins files that the parent may have replaced.
const PREPARED_TTL: Duration = Duration::from_secs(10);
/// Unflushed bytes from which the parent flushes before its backlog begins. The writes during so
/// long a flush could exceed the backlog's limit.
const EARLY_FLUSH_BYTES: u64 = 8 << 20;

impl Host {
    /// Prepares the store for a child replica of this shard. Idempotent. Continues if the caller
    /// gives up; the split waits for it.
    pub fn prepare_child(
        self: &Arc<Self>,
        shard: ShardId,
        child: ReplicaId,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let (sender, created) = oneshot::channel();
            let host = self.clone();
            let prepare = async move {
                let _ = sender.send(host.create_prepared(shard, child).await);
                tokio::select! {
                    () = host.context.stop.cancelled() => {}
                    () = tokio::time::sleep(PREPARED_TTL) => host.expire_prepared(child).await,
                }
            };
            self.context.exec.spawn("prepare child", Box::pin(prepare));
            created.await.unwrap_or_else(|_| Err(Error::invalid("the node is stopping")))
        })
    }

    async fn create_prepared(&self, shard: ShardId, child: ReplicaId) -> Result<(), Error> {
        let _guard = self.locks.lock(LockKey::Replica(child)).await;
        if self.prepared.lock().contains_key(&child) || self.ever_existed(child)? {
            return Ok(());
        }
        let group = self.group(shard);
        let group = group.ok_or_else(|| Error::invalid(format!("{shard} is not on this node")))?;
        let (parent, dir) = (group.state().clone(), store_dir(&self.shards_dir, child.0));
        let engines = self.context.engines.clone();
        let create = move || {
            if parent.unflushed_bytes() >= EARLY_FLUSH_BYTES {
                // The checkpoint flushes too, and reports a failure.
                let _ = parent.flush();
            }
            let failed = |error| Error::io(&dir, error);
            let copied = || {
                let store =
                    copy_store(&*engines, &parent.start_backlog(child).map_err(failed)?, &dir)?;
                parent.replay_backlog(child, &store).map_err(failed)?;
                Ok(store)
            };
            let copied = copied().inspect_err(|_| {
                parent.drop_backlog(child);
                // A partial checkpoint would pin the parent's files until the next start.
                let _ = clear_dir(&*engines, &dir);
            });
            copied.map(|store| PreparedChild { store, parent })
        };
        let created = background(&*self.context.exec, create).await.map_err(Error::invalid)??;
        {
            let mut prepared = self.prepared.lock();
            // Shutdown has already closed the other stores.
            if self.context.stop.is_cancelled() {
                return Err(Error::invalid("the node is stopping"));
            }
            prepared.insert(child, created);
        }
        self.context.exec.failpoint(Failpoint::SplitExpected, group.replica().0).await;
        Ok(())
    }

    /// Takes the prepared store and brings it up to the parent's applied index. Returns `None` if
    /// there is none or it cannot catch up. The caller holds the child's lock.
    pub(super) async fn take_prepared(
        &self,
        child: ReplicaId,
    ) -> Result<Option<ReplicaState>, Error> {
        let Some(PreparedChild { store, parent }) = self.prepared.lock().remove(&child) else {
            return Ok(None);
        };
        let dir = store_dir(&self.shards_dir, child.0);
        let catch_up = move || {
            let caught_up = parent.replay_backlog(child, &store)? && parent.is_caught_up(&store)?;
            parent.drop_backlog(child);
            Ok(caught_up.then_some(store))
        };
        self.run_blocking(move || catch_up().map_err(|error| Error::io(&dir, error))).await
    }

    /// Discards the prepared store if no split has used it.
    async fn expire_prepared(&self, child: ReplicaId) {
        let _guard = self.locks.lock(LockKey::Replica(child)).await;
        if let Err(error) = self.remove_prepared(child).await {
            tracing::warn!(replica = child.0, %error, "failed to remove an unused prepared child store");
        }
    }

    /// Removes a child's prepared store, if any. The caller holds the child's lock.
    pub(super) async fn remove_prepared(&self, child: ReplicaId) -> Result<(), Error> {
        let Some(PreparedChild { store, parent }) = self.prepared.lock().remove(&child) else {
            return Ok(());
        };
        let (engines, dir) = (self.context.engines.clone(), store_dir(&self.shards_dir, child.0));
        let remove = move || {
            parent.drop_backlog(child);
            drop(store);
            clear_dir(&*engines, &dir)
        };
        self.run_blocking(remove).await
    }
}
