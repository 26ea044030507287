//! Opens a node's replicas at startup and handles incomplete or damaged ones.
//!
//! Also decides when a directory unknown to the log may be deleted.

use std::collections::BTreeSet;
use std::path::PathBuf;

use coracle_storage::log::Recovery;
use coracle_storage::state::{OpenState, ReplicaState, checkpoint};
use coracle_storage::{Error, ReplicaId};
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;

use super::replica_dir::{read_initial, was_never_active};
use super::{Host, LockKey};
use crate::job::blocking;
use crate::state_machine::{AppliedState, store_dir};

/// Memory of one replica's replay: the entries that it has read, and their batch. One with a
/// shorter log needs no more than that log's size.
const REPLAY_BYTES: u64 = 24 << 20;
/// Memory of all replays together. Further replicas wait for their turn.
const REPLAYS_BYTES_MAX: usize = 2 * REPLAY_BYTES as usize;

impl Host {
    /// Starts every intact replica, as many at once as their replays have memory. Removes the
    /// leftovers of creations and destructions that a crash interrupted. Call it once, before
    /// creating or destroying any replica.
    pub fn open_all<'a>(&'a self, recovery: &'a Recovery) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.open_all_unboxed(recovery))
    }

    async fn open_all_unboxed(&self, recovery: &Recovery) -> Result<(), Error> {
        let (engines, shards) = (self.context.engines.clone(), self.shards_dir.clone());
        let recover = move || {
            let fs = engines.fs();
            let created = fs.create_dir_all(&shards).and_then(|()| match shards.parent() {
                // Otherwise a power loss could drop the directory entry, and all stores with it.
                Some(parent) => fs.sync_dir(parent),
                None => Ok(()),
            });
            created.map_err(|error| Error::io(&shards, error))?;
            checkpoint::recover(&*fs, &shards)
        };
        let names = blocking(&*self.context.exec, recover).await.map_err(Error::invalid)??;
        let damaged: Vec<ReplicaId> = recovery.recovering.iter().map(|d| d.replica).collect();
        // A damaged log may have lost replicas without a trace.
        let may_have_lost = recovery.lossy || !damaged.is_empty();
        let mut intact = Vec::new();
        let mut missing: BTreeSet<ReplicaId> = recovery.replicas.iter().copied().collect();
        for name in names {
            let id = u64::from_str_radix(&name, 16).map(ReplicaId);
            let Ok(replica) = id else {
                tracing::warn!(name, "ignoring a directory that is not a replica's");
                continue;
            };
            if damaged.contains(&replica) || self.has_failed(replica) {
                missing.remove(&replica);
                continue;
            }
            if recovery.replicas.contains(&replica) {
                missing.remove(&replica);
                intact.push(replica);
            } else if recovery.destroyed.contains(&replica) {
                let (engines, dir) = (self.context.engines.clone(), self.shards_dir.join(&name));
                let removed = blocking(&*self.context.exec, move || engines.destroy(&dir));
                removed.await.map_err(Error::invalid)??;
            } else if may_have_lost {
                self.mark_failed(replica, "its state exists, but the log has lost some replicas");
            } else {
                self.remove_unknown(replica, self.shards_dir.join(&name)).await?;
            }
        }
        // Mark these first: an opening replica may look one of them up.
        for replica in missing {
            self.mark_failed(replica, "its log exists, but its state is missing");
        }
        // Open only after the cleanup, because a parent recreates its child as soon as it runs.
        self.open_intact(intact).await;
        // A crash, or an earlier release, may have left the entries of a destroyed replica.
        if may_have_lost || !recovery.destroyed.is_empty() {
            self.note_dead_entries();
        }
        Ok(())
    }

    /// Opens replicas. None of them waits for another: `start_core` postpones such an entry.
    async fn open_intact(&self, replicas: Vec<ReplicaId>) {
        let (memory, pins) = (&Semaphore::new(REPLAYS_BYTES_MAX), &self.log_stats().pins);
        let opened = replicas.into_iter().map(|replica| async move {
            let log_bytes = pins.iter().find(|pin| pin.replica == replica).map(|it| it.live_bytes);
            let _turn = memory.acquire_many(log_bytes.unwrap_or(0).min(REPLAY_BYTES) as u32).await;
            // The node serves its other replicas.
            if let Err(error) = self.open(replica).await {
                self.on_open_error(replica, &error).await;
            }
        });
        futures_util::future::join_all(opened).await;
    }

    /// Handles a failed open. On a full disk the replica may be intact, so it is retried once space
    /// is free.
    async fn on_open_error(&self, replica: ReplicaId, error: &Error) {
        if matches!(error, Error::Full { .. }) || !self.has_space(0).await {
            tracing::error!(replica = replica.0, %error, "replica needs free disk space to open");
            self.awaiting_space.lock().insert(replica);
        } else {
            self.mark_failed(replica, &error.to_string());
        }
    }

    /// Opens the replicas that lacked disk space at startup.
    pub(super) async fn open_awaiting_space(&self) {
        let waiting: Vec<ReplicaId> = self.awaiting_space.lock().iter().copied().collect();
        for replica in waiting {
            let _guard = self.locks.lock(LockKey::Replica(replica)).await;
            // The disk is still full, or the replica was destroyed meanwhile.
            if !self.has_space(0).await || !self.awaiting_space.lock().remove(&replica) {
                continue;
            }
            match self.open(replica).await {
                Ok(()) => {
                    tracing::info!(replica = replica.0, "replica opened after disk space was freed")
                }
                Err(error) => self.on_open_error(replica, &error).await,
            }
        }
    }

    pub(super) fn mark_failed(&self, replica: ReplicaId, why: &str) {
        if self.has_failed(replica) {
            return;
        }
        tracing::error!(replica = replica.0, why, "replica is not running");
        self.failed.lock().push((replica, format!("replica {}: {why}", replica.0)));
    }

    /// Removes a directory unknown to the log as an interrupted creation. If it has applied entries
    /// or cannot be read, the log has lost the replica: it is marked as failed and kept for
    /// inspection. Requires an intact log, because the state shows a replica's activity only after
    /// a flush.
    async fn remove_unknown(&self, replica: ReplicaId, dir: PathBuf) -> Result<(), Error> {
        let engines = self.context.engines.clone();
        let removed = blocking(&*self.context.exec, move || {
            let was_never_active = was_never_active(&*engines, &dir);
            if was_never_active {
                tracing::info!(dir = %dir.display(), "removing a replica whose creation was interrupted");
                engines.destroy(&dir)?;
            }
            Ok::<bool, Error>(was_never_active)
        });
        if !removed.await.map_err(Error::invalid)?? {
            self.mark_failed(replica, "its state exists, but the log has lost it");
        }
        Ok(())
    }

    async fn open(&self, replica: ReplicaId) -> Result<(), Error> {
        let store_path = store_dir(&self.shards_dir, replica.0);
        let (engines, dir) = (self.context.engines.clone(), store_path.clone());
        let opened = blocking(&*self.context.exec, move || {
            let store = ReplicaState::open(&*engines, &dir, OpenState { create: false })?;
            let initial = read_initial(&store, &dir)?;
            let state = AppliedState::open(store).map_err(|error| Error::io(&dir, error))?;
            Ok::<_, Error>((initial, state))
        });
        let (initial, state) = opened.await.map_err(Error::invalid)??;
        let purged = self.context.log.state(replica)?.purged.map(|(index, _)| index);
        let applied = state.applied().index;
        if purged.is_some_and(|purged| purged > applied) {
            return Err(Error::invalid(format!(
                "its state is at index {applied}, but its log is purged up to {purged:?}"
            )));
        }
        self.start(replica, store_path, state, initial, true).await.map(drop)
    }
}
