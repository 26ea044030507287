//! Creates a split child on this node: checkpoints the parent, here or in advance
//! (`prepared_child`), rewrites the metadata, and registers the child in the log.
//!
//! `Failpoint::SPLIT` lists the steps. A crash before registration leaves a directory that the next
//! start removes; the parent's batch is not written yet, so it recreates the child. After
//! registration, replaying the split leaves the child alone. A child destroyed in the meantime is
//! remembered by id and not recreated.
//!
//! The parent is blocked meanwhile, mostly by creating and opening the store. So the store is
//! prepared in advance if possible and stays open.
//!
//! If the parent applied further entries before the child exists, it might flush them, and a replay
//! could no longer create the child.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::state::{MetaName, ReplicaState, checkpoint, key};
use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::{Failpoint, Mutant};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::replica_dir::{INITIAL_DESCRIPTOR, copy_store, initial_bytes};
use super::{Host, LockKey, ReplicaCondition, log_callback, log_result};
use crate::apply::{CHILD_START, GroupState};
use crate::command::descriptor::Descriptor;
use crate::entry::encode_stored_membership;
use crate::group::Group;
use crate::job::blocking;
use crate::keyed_lock::KeyGuard;
use crate::raft_status::RaftRole;
use crate::state_machine::local_groups::{ChildSpec, FrozenReplica, LocalGroups, StartChild};
use crate::state_machine::{AppliedState, applied_bytes, store_dir};
use crate::types::{ShardId, StoredMembership, id_bytes, log_id};

/// Time for which the child campaigns on the node of the parent's leader; other replicas apply the
/// split a heartbeat later. Then normal election timeouts take over.
const CAMPAIGN_MAX: Duration = Duration::from_secs(3);
/// Initial pause between campaigns, short because the child's clients are waiting. Doubles up to
/// the maximum, because a campaign restarts the election if the previous votes are not synced yet.
const CAMPAIGN_PAUSE_MIN: Duration = Duration::from_millis(5);
const CAMPAIGN_PAUSE_MAX: Duration = Duration::from_millis(200);

/// After a data directory rollback, the child may have existed here under the same id and
/// acknowledged entries that it would now lack. The caller that quarantines the parent may
/// not know of the child yet.
const PARENT_LOST: &str = "its parent was lost while it was being created";

/// A created child that is not running yet. Holds its locks, so it cannot be created, opened or
/// destroyed concurrently.
struct CreatedChild {
    replica: ReplicaId,
    parent_id: ReplicaId,
    descriptor: Descriptor,
    store_path: PathBuf,
    state: AppliedState,
    _guards: [KeyGuard; 2],
}

impl LocalGroups for Host {
    fn create_child(
        self: Arc<Self>,
        spec: ChildSpec,
    ) -> BoxFuture<'static, Result<Option<StartChild>, Error>> {
        Box::pin(async move {
            let created_child = self.create_child_once(spec).await?;
            Ok(created_child.map(|created| -> StartChild {
                let exec = self.context.exec.clone();
                Box::new(move || {
                    exec.spawn(
                        "start child",
                        Box::pin(async move { self.start_child(created).await }),
                    )
                })
            }))
        })
    }

    fn wait_frozen(
        self: Arc<Self>,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> BoxFuture<'static, Result<FrozenReplica, Error>> {
        Box::pin(async move { self.poll_frozen(shard, replica, merge).await })
    }
}

/// Poll interval while waiting for the local neighbour to freeze.
const FROZEN_POLL: Duration = Duration::from_millis(5);

impl Host {
    async fn poll_frozen(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> Result<FrozenReplica, Error> {
        loop {
            let group = self.group(shard).filter(|group| group.replica() == replica);
            if let Some(frozen) = group.as_ref().and_then(|group| group.frozen_replica(merge)) {
                return Ok(frozen);
            }
            // A neighbour that is opening or catching up will freeze soon. If it is absent or
            // damaged, this replica cannot continue and is replaced.
            if self.condition(replica) != ReplicaCondition::Running {
                let why = format!(
                    "replica {} of {shard}, to be absorbed, is not on this node",
                    replica.0
                );
                return Err(Error::invalid(why));
            }
            tokio::select! {
                () = self.context.stop.cancelled() => {
                    return Err(Error::invalid("the node is stopping"));
                }
                () = tokio::time::sleep(FROZEN_POLL) => {}
            }
        }
    }

    async fn create_child_once(&self, spec: ChildSpec) -> Result<Option<CreatedChild>, Error> {
        let ChildSpec { descriptor, replica, parent: parent_id, .. } = &spec;
        let (replica, parent_id, shard) = (*replica, *parent_id, ShardId(descriptor.shard));
        let guards = [
            self.locks.lock(LockKey::Shard(shard)).await,
            self.locks.lock(LockKey::Replica(replica)).await,
        ];
        if let Some(running) = self.group(shard) {
            // A plan that reuses a shard id would leave the arc without an owner.
            let start = |existing: &Descriptor| existing.arc.map(|(start, _)| start);
            let existing = running.descriptor();
            if existing.as_ref().is_some_and(|existing| start(existing) != start(descriptor)) {
                let why =
                    format!("split child {shard} already exists on this node with {existing:?}");
                return Err(Error::invalid(why));
            }
        }
        if self.group(shard).is_some() || self.ever_existed(replica)? {
            tracing::info!(%shard, replica = replica.0, "split child already exists or was destroyed");
            self.context.exec.failpoint(Failpoint::SplitRepeated, parent_id.0).await;
            return Ok(None);
        }
        let (store_path, descriptor) = (store_dir(&self.shards_dir, replica.0), descriptor.clone());
        let state = self.create_child_store(spec, &store_path).await?;
        self.context.exec.failpoint(Failpoint::SplitMade, parent_id.0).await;
        if self.has_failed(parent_id) {
            return Err(Error::invalid(format!("replica {}: {PARENT_LOST}", replica.0)));
        }
        let log = &self.context.log;
        let (done, created) = oneshot::channel();
        log.create(replica, log_callback(done));
        let (done, purged) = oneshot::channel();
        log.purge(replica, CHILD_START.index, id_bytes(&log_id(CHILD_START)), log_callback(done));
        log_result(created.await)?;
        log_result(purged.await)?;
        self.context.exec.failpoint(Failpoint::SplitCreated, parent_id.0).await;
        Ok(Some(CreatedChild {
            replica,
            parent_id,
            descriptor,
            store_path,
            state,
            _guards: guards,
        }))
    }

    /// Returns whether a replica is in the log, was destroyed, or has only its state left.
    pub(super) fn ever_existed(&self, replica: ReplicaId) -> Result<bool, Error> {
        if self.has_failed(replica) {
            return Ok(true);
        }
        match self.context.log.state(replica) {
            Err(Error::UnknownReplica(_)) => self.context.log.was_destroyed(replica),
            Ok(_) | Err(Error::Recovering { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Creates and opens the child's store in `store_path`; durable when it returns. A restart discards
    /// the checkpoint until the child's metadata is flushed, so it is never opened with the
    /// parent's.
    async fn create_child_store(
        &self,
        spec: ChildSpec,
        store_path: &Path,
    ) -> Result<AppliedState, Error> {
        let ChildSpec {
            descriptor,
            replica,
            state,
            arc_bytes,
            membership,
            parent: parent_id,
            store,
        } = spec;
        let child = match self.take_prepared(replica).await? {
            Some(child) => child,
            None => {
                let (engines, dir) = (self.context.engines.clone(), store_path.to_owned());
                let copy = move || copy_store(&*engines, &store, &dir);
                self.run_blocking(copy).await?
            }
        };
        self.context.exec.failpoint(Failpoint::SplitCheckpointed, parent_id.0).await;
        let (fs, dir) = (self.context.engines.fs(), store_path.to_owned());
        let mut state = state;
        if Mutant::ChildClockGoesBack.enabled() {
            (state.clock, state.ceiling) = (0, 0);
        }
        let rewrite = move || {
            write_records(&child, &descriptor, state, &membership)?;
            child.flush()?;
            AppliedState::open(child).map_err(|error| Error::io(&dir, error))
        };
        let child = self.run_blocking(rewrite).await?;
        child.inherit_arc_bytes(arc_bytes);
        self.context.exec.failpoint(Failpoint::SplitRewritten, parent_id.0).await;
        let dir = store_path.to_owned();
        self.run_blocking(move || checkpoint::finish_create(&*fs, &dir)).await?;
        Ok(child)
    }

    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        blocking(&*self.context.exec, job).await.map_err(Error::invalid)?
    }

    async fn start_child(self: Arc<Self>, created: CreatedChild) {
        let CreatedChild { replica, parent_id, descriptor, store_path, state, _guards } = created;
        let shard = ShardId(descriptor.shard);
        if self.has_failed(parent_id) {
            return self.mark_failed(replica, PARENT_LOST);
        }
        match self.start(replica, store_path, state, descriptor, false).await {
            Ok(child) => {
                self.context.exec.failpoint(Failpoint::SplitStarted, parent_id.0).await;
                let parent = self.groups().into_iter().find(|group| group.replica() == parent_id);
                let parent_leads = parent.is_some_and(|parent| parent.leads());
                if parent_leads {
                    campaign_until_elected(&child).await;
                }
            }
            Err(error) => self.mark_failed(replica, &format!("{shard}: {error}")),
        }
    }
}

/// Campaigns until the child has a leader. Its replicas are identical, and its clients are
/// connected to the parent's leader.
pub(super) async fn campaign_until_elected(child: &Arc<Group>) {
    let timing = child.timing();
    let until = tokio::time::Instant::now() + timing.stretch(CAMPAIGN_MAX, 12);
    let mut pause = CAMPAIGN_PAUSE_MIN;
    while child.status().leader.is_none() && tokio::time::Instant::now() < until {
        // Another campaign would end the election that is under way.
        if child.status().state != RaftRole::Candidate {
            child.campaign().await;
        }
        // A campaign also ends the pre-vote that is under way.
        tokio::time::sleep(timing.stretch(pause, 1)).await;
        pause = CAMPAIGN_PAUSE_MAX.min(pause * 2);
    }
}

/// Writes the metadata that turns the parent's checkpoint into the child's store.
pub(super) fn write_records(
    store: &ReplicaState,
    descriptor: &Descriptor,
    mut state: GroupState,
    membership: &StoredMembership,
) -> Result<(), Error> {
    let mut batch = store.indexed_batch();
    batch.delete_raw(key::meta(MetaName::IN_RANGE_SINCE));
    state.store_all(&mut batch);
    batch.put_meta(MetaName::APPLIED, applied_bytes(&log_id(CHILD_START)));
    batch.put_meta(MetaName::MEMBERSHIP, encode_stored_membership(membership));
    let initial: Bytes = initial_bytes(descriptor);
    batch.put_meta(INITIAL_DESCRIPTOR, initial);
    store.write(batch.into_batch())
}
