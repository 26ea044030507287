//! Creates a split child on this node: checkpoints the parent, here or in advance (`expected`),
//! rewrites the metadata, and registers the child in the log.
//!
//! `Point::SPLIT` lists the steps. A crash before registration leaves a directory that the next
//! start removes; the parent's batch is not written yet, so it recreates the child. After
//! registration, replaying the split leaves the child alone. A child destroyed in the meantime is
//! remembered by id and not recreated.
//!
//! The parent is blocked meanwhile, mostly by creating and opening the store. So the store is
//! prepared in advance if possible and stays open.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::state::{Engines, MetaName, OpenState, ReplicaState, checkpoint, key};
use coracle_storage::{Error, Mutant, Point, ReplicaId};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::opening::HOME;
use super::{Condition, Host, Key, ended, home_bytes, make_room, told};
use crate::apply::{BIRTH, GroupState};
use crate::birth::{Birth, Nursery, Sealed, Start};
use crate::descriptor::Descriptor;
use crate::entry::encode_stored_membership;
use crate::group::Group;
use crate::snapshot::blocking;
use crate::state_machine::{SharedState, applied_bytes, store_dir};
use crate::turns::Turn;
use crate::types::{ShardId, StoredMembership, id_bytes, log_id};

/// Time for which the child campaigns on the node of the parent's leader; other replicas apply the
/// split a heartbeat later. Then normal election timeouts take over.
const CAMPAIGN_MAX: Duration = Duration::from_secs(3);
/// Initial pause between campaigns, short because the child's clients are waiting. Doubles up to
/// the maximum, because a campaign restarts the election if the previous votes are not synced yet.
const CAMPAIGN_PAUSE_MIN: Duration = Duration::from_millis(5);
const CAMPAIGN_PAUSE_MAX: Duration = Duration::from_millis(200);

/// After a data directory rollback, the child may have existed here under the same id and
/// acknowledged entries that it would now lack. The caller that quarantines the parent (`lost`) may
/// not know of the child yet.
const PARENT_LOST: &str = "its parent was lost while it was being created";

/// A created child that is not running yet. Holds its locks, so it cannot be created, opened or
/// destroyed concurrently.
struct Newborn {
    replica: ReplicaId,
    of: ReplicaId,
    descriptor: Descriptor,
    live: PathBuf,
    state: SharedState,
    _turns: [Turn; 2],
}

impl Nursery for Host {
    fn bear(self: Arc<Self>, birth: Birth) -> BoxFuture<'static, Result<Option<Start>, Error>> {
        Box::pin(async move {
            let born = self.bear_once(birth).await?;
            Ok(born.map(|newborn| -> Start {
                let exec = self.environment.exec.clone();
                Box::new(move || {
                    exec.spawn("birth", Box::pin(async move { self.start_child(newborn).await }))
                })
            }))
        })
    }

    fn sealed(
        self: Arc<Self>,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> BoxFuture<'static, Result<Sealed, Error>> {
        Box::pin(async move { self.sealed_here(shard, replica, merge).await })
    }
}

/// Poll interval while waiting for the local neighbour to freeze.
const SEALED_POLL: Duration = Duration::from_millis(5);

impl Host {
    async fn sealed_here(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> Result<Sealed, Error> {
        loop {
            let group = self.group(shard).filter(|group| group.replica() == replica);
            if let Some(sealed) = group.as_ref().and_then(|group| group.sealed(merge)) {
                return Ok(sealed);
            }
            // A neighbour that is opening or catching up will freeze soon. If it is absent or
            // damaged, this replica cannot continue and is replaced.
            if self.condition(replica) != Condition::Runs {
                let why = format!(
                    "replica {} of {shard}, to be absorbed, is not on this node",
                    replica.0
                );
                return Err(Error::invalid(why));
            }
            tokio::select! {
                () = self.environment.stop.cancelled() => {
                    return Err(Error::invalid("the node is stopping"));
                }
                () = tokio::time::sleep(SEALED_POLL) => {}
            }
        }
    }

    async fn bear_once(&self, birth: Birth) -> Result<Option<Newborn>, Error> {
        let Birth { descriptor, replica, of, .. } = &birth;
        let (replica, of, shard) = (*replica, *of, ShardId(descriptor.shard));
        let turns = [
            self.turns.take(Key::Shard(shard)).await,
            self.turns.take(Key::Replica(replica)).await,
        ];
        if let Some(running) = self.group(shard) {
            // A plan that reuses a shard id would leave the arc without an owner.
            let start = |held: &Descriptor| held.arc.map(|(start, _)| start);
            let held = running.descriptor();
            if held.as_ref().is_some_and(|held| start(held) != start(descriptor)) {
                let why = format!("split child {shard} already exists on this node with {held:?}");
                return Err(Error::invalid(why));
            }
        }
        if self.group(shard).is_some() || self.is_or_was_here(replica)? {
            tracing::info!(%shard, replica = replica.0, "split child already exists or was destroyed");
            self.environment.exec.reach(Point::SplitRepeated, of.0).await;
            return Ok(None);
        }
        let (live, descriptor) = (store_dir(&self.shards, replica.0), descriptor.clone());
        let state = self.make_store(birth, &live).await?;
        self.environment.exec.reach(Point::SplitMade, of.0).await;
        if self.is_kept(of) {
            return Err(Error::invalid(format!("replica {}: {PARENT_LOST}", replica.0)));
        }
        let log = &self.environment.log;
        let (done, created) = oneshot::channel();
        log.create(replica, told(done));
        let (done, purged) = oneshot::channel();
        log.purge(replica, BIRTH.index, id_bytes(&log_id(BIRTH)), told(done));
        ended(created.await)?;
        ended(purged.await)?;
        self.environment.exec.reach(Point::SplitCreated, of.0).await;
        Ok(Some(Newborn { replica, of, descriptor, live, state, _turns: turns }))
    }

    /// Returns whether a replica is in the log, was destroyed, or has only its state left.
    pub(super) fn is_or_was_here(&self, replica: ReplicaId) -> Result<bool, Error> {
        if self.is_kept(replica) {
            return Ok(true);
        }
        match self.environment.log.state(replica) {
            Err(Error::UnknownReplica(_)) => self.environment.log.was_destroyed(replica),
            Ok(_) | Err(Error::Recovering { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Creates and opens the child's store in `live`; durable when it returns. A restart discards
    /// the checkpoint until the child's metadata is flushed, so it is never opened with the
    /// parent's.
    async fn make_store(&self, birth: Birth, live: &Path) -> Result<SharedState, Error> {
        let Birth { descriptor, replica, state, membership, of, store } = birth;
        let child = match self.take_expected(replica).await? {
            Some(child) => child,
            None => {
                let (engines, dir) = (self.environment.engines.clone(), live.to_owned());
                let copy = move || copy_store(&*engines, &store, &dir);
                self.off_thread(copy).await?
            }
        };
        self.environment.exec.reach(Point::SplitCheckpointed, of.0).await;
        let (fs, dir) = (self.environment.engines.fs(), live.to_owned());
        let mut state = state;
        if Mutant::ChildClockGoesBack.is_in() {
            (state.clock, state.ceiling) = (0, 0);
        }
        let rewrite = move || {
            write_records(&child, &descriptor, state, &membership)?;
            child.flush()?;
            SharedState::open(child).map_err(|error| Error::io(&dir, error))
        };
        let child = self.off_thread(rewrite).await?;
        self.environment.exec.reach(Point::SplitRewritten, of.0).await;
        let dir = live.to_owned();
        self.off_thread(move || checkpoint::made(&*fs, &dir)).await?;
        Ok(child)
    }

    pub(super) async fn off_thread<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        blocking(&*self.environment.exec, job).await.map_err(Error::invalid)?
    }

    async fn start_child(self: Arc<Self>, newborn: Newborn) {
        let Newborn { replica, of, descriptor, live, state, _turns } = newborn;
        let shard = ShardId(descriptor.shard);
        if self.is_kept(of) {
            return self.does_not_run(replica, PARENT_LOST);
        }
        match self.start(replica, live, state, descriptor, false).await {
            Ok(child) => {
                self.environment.exec.reach(Point::SplitStarted, of.0).await;
                let parent = self.groups().into_iter().find(|group| group.replica() == of);
                let led_here = parent.is_some_and(|parent| parent.leads());
                if led_here {
                    lead_at_once(&child).await;
                }
            }
            Err(error) => self.does_not_run(replica, &format!("{shard}: {error}")),
        }
    }
}

/// Campaigns until the child has a leader. Its replicas are identical, and its clients are
/// connected to the parent's leader.
async fn lead_at_once(child: &Arc<Group>) {
    let until = tokio::time::Instant::now() + CAMPAIGN_MAX;
    let mut pause = CAMPAIGN_PAUSE_MIN;
    while child.status().leader.is_none() && tokio::time::Instant::now() < until {
        child.campaign().await;
        tokio::time::sleep(pause).await;
        pause = CAMPAIGN_PAUSE_MAX.min(pause * 2);
    }
}

/// Checkpoints the parent into `live` and opens it. A restart discards this store.
pub(super) fn copy_store(
    engines: &dyn Engines,
    parent: &ReplicaState,
    live: &Path,
) -> Result<ReplicaState, Error> {
    make_room(engines, live)?;
    checkpoint::making(&*engines.fs(), live)?;
    parent.checkpoint(live)?;
    ReplicaState::open(engines, live, OpenState { create: false })
}

/// Writes the metadata that turns the parent's checkpoint into the child's store.
fn write_records(
    store: &ReplicaState,
    descriptor: &Descriptor,
    mut state: GroupState,
    membership: &StoredMembership,
) -> Result<(), Error> {
    let mut overlay = store.overlay();
    overlay.delete_raw(key::meta(MetaName::FOREIGN_FREE));
    state.store_whole(&mut overlay);
    overlay.put_meta(MetaName::APPLIED, applied_bytes(&log_id(BIRTH)));
    overlay.put_meta(MetaName::MEMBERSHIP, encode_stored_membership(membership));
    let home: Bytes = home_bytes(descriptor);
    overlay.put_meta(HOME, home);
    store.write(overlay.into_batch())
}
