//! Prepares a child's store before a split, while the parent keeps serving.
//!
//! The split then writes only the latest batches and the child's metadata. This is only an
//! optimization: if the store is missing or incomplete, the split creates one. An unused store is
//! removed, at the latest on the next start.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::state::ReplicaState;
use coracle_storage::{Error, Point, ReplicaId};
use tokio::sync::oneshot;

use super::birth::copy_store;
use super::opening::make_room;
use super::{Host, Key};
use crate::snapshot::background;
use crate::state_machine::{SharedState, store_dir};
use crate::types::ShardId;

/// Lifetime of an unused prepared store; the split is proposed as soon as all replicas are ready.
/// The store pins files that the parent may have replaced.
const EXPECTED_MAX: Duration = Duration::from_secs(10);

/// A prepared child store.
pub(super) struct Expected {
    store: ReplicaState,
    /// The state that the store was copied from.
    parent: SharedState,
}

impl Host {
    /// Prepares the store for a child replica of this shard. Idempotent. Continues if the caller
    /// gives up; the split waits for it.
    pub async fn expect_child(
        self: &Arc<Self>,
        shard: ShardId,
        child: ReplicaId,
    ) -> Result<(), Error> {
        let (answer, made) = oneshot::channel();
        let host = self.clone();
        let expect = async move {
            let _ = answer.send(host.make_expected(shard, child).await);
            tokio::select! {
                () = host.environment.stop.cancelled() => {}
                () = tokio::time::sleep(EXPECTED_MAX) => host.expect_no_more(child).await,
            }
        };
        self.environment.exec.spawn("expected child", Box::pin(expect));
        made.await.unwrap_or_else(|_| Err(Error::invalid("the node is stopping")))
    }

    async fn make_expected(&self, shard: ShardId, child: ReplicaId) -> Result<(), Error> {
        let _turn = self.turns.take(Key::Replica(child)).await;
        if self.expected.lock().contains_key(&child) || self.is_or_was_here(child)? {
            return Ok(());
        }
        let group = self.group(shard);
        let group = group.ok_or_else(|| Error::invalid(format!("{shard} is not on this node")))?;
        let (parent, dir) = (group.state().clone(), store_dir(&self.shards, child.0));
        let engines = self.environment.engines.clone();
        let make = move || {
            let failed = |error| Error::io(&dir, error);
            let copied = || {
                let store = copy_store(&*engines, &parent.keep_for(child).map_err(failed)?, &dir)?;
                parent.bring_along(child, &store).map_err(failed)?;
                Ok(store)
            };
            let copied = copied().inspect_err(|_| {
                parent.keep_no_more(child);
                // A partial checkpoint would pin the parent's files until the next start.
                let _ = make_room(&*engines, &dir);
            });
            copied.map(|store| Expected { store, parent })
        };
        let made = background(&*self.environment.exec, make).await.map_err(Error::invalid)??;
        {
            let mut expected = self.expected.lock();
            // Shutdown has already closed the other stores.
            if self.environment.stop.is_cancelled() {
                return Err(Error::invalid("the node is stopping"));
            }
            expected.insert(child, made);
        }
        self.environment.exec.reach(Point::SplitExpected, group.replica().0).await;
        Ok(())
    }

    /// Takes the prepared store and brings it up to the parent's applied index. Returns `None` if
    /// there is none or it cannot catch up. The caller holds the child's lock.
    pub(super) async fn take_expected(
        &self,
        child: ReplicaId,
    ) -> Result<Option<ReplicaState>, Error> {
        let Some(Expected { store, parent }) = self.expected.lock().remove(&child) else {
            return Ok(None);
        };
        let dir = store_dir(&self.shards, child.0);
        let brought = move || {
            let followed = parent.bring_along(child, &store)? && parent.is_as_far(&store)?;
            parent.keep_no_more(child);
            Ok(followed.then_some(store))
        };
        self.off_thread(move || brought().map_err(|error| Error::io(&dir, error))).await
    }

    /// Discards the prepared store if no split has used it.
    async fn expect_no_more(&self, child: ReplicaId) {
        let _turn = self.turns.take(Key::Replica(child)).await;
        if let Err(error) = self.remove_expected(child).await {
            tracing::warn!(replica = child.0, %error, "failed to remove an unused prepared child store");
        }
    }

    /// Removes a child's prepared store, if any. The caller holds the child's lock.
    pub(super) async fn remove_expected(&self, child: ReplicaId) -> Result<(), Error> {
        let Some(Expected { store, parent }) = self.expected.lock().remove(&child) else {
            return Ok(());
        };
        let (engines, dir) = (self.environment.engines.clone(), store_dir(&self.shards, child.0));
        let remove = move || {
            parent.keep_no_more(child);
            drop(store);
            make_room(&*engines, &dir)
        };
        self.off_thread(remove).await
    }
}
