//! Lets reads wait for the locks of batches over several entities.
//!
//! A batch is acknowledged before its participants have written it, so a read waits in two ways:
//!
//! 1. A get, or a choice of a version, waits for the write locks that it finds, because their
//!    batches may have been acknowledged.
//! 2. A read at a fixed version waits for the locks that block that version.
//!
//! Later locks have higher versions and prolong neither wait, so no reader starves.

use std::sync::Arc;

use coracle_storage_env::Mutant;
use tokio::time::{Instant, timeout_at};

use super::{FixedVersion, Group};
use crate::command::Entity;
use crate::command::descriptor::Descriptor;
use crate::error::GroupError;
use crate::lease::Timing;
use crate::locks::{Lock, Locks};
use crate::state_machine::ReadView;
use crate::types::Position;

/// Reads that wait for locks, per replica. Each wakes at every change of the locks. Further ones
/// fail as if they had waited in vain.
pub(super) const WAITERS_MAX: usize = 1_000;
/// Longest wait on a leader, in leases; several times the life of a healthy lock. Another replica
/// may have missed the release, and sends the read to the leader after one lease.
const WAIT_LEASES: u32 = 2;

/// The entities that a read covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockScope {
    /// All of the shard.
    Shard,
    /// Those of one keyspace.
    Keyspace(u32),
    /// The listed ones.
    Entities(Arc<[Entity]>),
}

/// The locks that a read waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The write locks up to this version.
    Writes(u64),
    /// The locks that block this version.
    Blocking(u64),
}

impl LockScope {
    /// Returns whether the scope has an awaited lock.
    pub fn has(&self, locks: &Locks, awaited: Awaited) -> bool {
        let is_awaited = |lock: &Arc<Lock>| match awaited {
            Awaited::Writes(_) if Mutant::GetsIgnoreLocks.enabled() => false,
            Awaited::Blocking(_) if Mutant::FixedReadsIgnoreLocks.enabled() => false,
            Awaited::Writes(version) => lock.is_write() && lock.version <= version,
            Awaited::Blocking(version) => lock.blocks(version),
        };
        match self {
            LockScope::Shard => locks.iter().any(is_awaited),
            LockScope::Keyspace(keyspace) => locks.in_keyspace(*keyspace).any(is_awaited),
            LockScope::Entities(all) => all.iter().flat_map(|it| locks.on(*it)).any(is_awaited),
        }
    }

    /// Returns whether no lock of a view blocks the version. Even after a wait for all locks, a
    /// merge may bring older ones.
    fn is_readable(&self, view: &ReadView, fixed: FixedVersion) -> bool {
        !self.has(&view.locks, Awaited::Blocking(fixed.version))
    }
}

impl Group {
    /// Waits until this replica has none of the awaited locks. Fails with [`GroupError::Locked`] if
    /// they last, and with [`GroupError::TooStale`] if the request must be routed again: this
    /// replica does not lead, or a freeze or a new epoch may have moved a lock to another shard.
    pub async fn await_release(
        &self,
        scope: &LockScope,
        awaited: Awaited,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        if !scope.has(&self.state.locks(), awaited) {
            return Ok(());
        }
        let gave_up = || if self.leads() { GroupError::Locked } else { GroupError::TooStale };
        let _waiter = self.lock_waiters.try_acquire().map_err(|_| gave_up())?;
        let lease = self.timing.distant_lease().max(Timing::default().lease());
        let wait = if self.leads() { lease * WAIT_LEASES } else { lease };
        self.reads.announce_reads();
        let epoch = self.descriptor().map(|descriptor| descriptor.epoch);
        let mut has_moved = false;
        let ended = self.state.wait_for_locks(|locks: &Locks, descriptor: Option<&Descriptor>| {
            has_moved = descriptor.is_none_or(|descriptor| Some(descriptor.epoch) != epoch);
            has_moved || !scope.has(locks, awaited)
        });
        let ended = timeout_at(deadline.min(Instant::now() + wait), ended);
        let ended = self.stop.run_until_cancelled(ended).await.ok_or(GroupError::Stopped)?;
        ended.map_err(|_| gave_up())?;
        has_moved &= !Mutant::WaitsAcrossEpochs.enabled();
        if has_moved { Err(GroupError::TooStale) } else { Ok(()) }
    }

    /// Fixes a version that covers every write and every batch acknowledged in `scope` before the
    /// call. With `from`, which only a leader accepts, see [`Group::fix_version_from`].
    pub async fn choose_version(
        &self,
        from: Option<u64>,
        scope: &LockScope,
        deadline: Instant,
    ) -> Result<FixedVersion, GroupError> {
        // A leader that has applied an entry of its own term knows the locks of all acknowledged
        // batches.
        let term = self.state.applied().term;
        let is_unlocked = self.raft_status.leader_term() == Ok(term)
            && !scope.has(&self.state.locks(), Awaited::Writes(u64::MAX));
        let fixed = match from {
            Some(version) => timeout_at(deadline, self.fix_version_from(version)).await,
            None => timeout_at(deadline, self.fix_version(None)).await,
        };
        let fixed = fixed.unwrap_or(Err(GroupError::Expired))?;
        self.wait_until_applied(fixed, deadline).await?;
        let is_unlocked = is_unlocked || Mutant::ChoosesPastLocks.enabled();
        if is_unlocked && self.state.position_and_clock().0.term == term {
            return Ok(fixed);
        }
        self.await_release(scope, Awaited::Writes(fixed.version), deadline).await?;
        // A home with a faster clock may have committed above the fixed version. The group clock
        // has passed that since, and is itself fixed.
        let (Position { index, .. }, clock) = self.state.position_and_clock();
        Ok(FixedVersion { version: fixed.version.max(clock), index })
    }

    /// Returns the group clock as a fixed version, once it covers the batches that have write locks
    /// in `scope` now. It asks no leader, so it is only as fresh as this replica.
    pub async fn applied_version(
        &self,
        scope: &LockScope,
        deadline: Instant,
    ) -> Result<FixedVersion, GroupError> {
        let before = self.clock();
        self.await_release(scope, Awaited::Writes(before), deadline).await?;
        let (Position { index, .. }, clock) = self.state.position_and_clock();
        let version = if Mutant::ListsPastLocks.enabled() { before } else { clock };
        Ok(FixedVersion { version, index })
    }

    /// Returns the applied version ceiling. No reader of a state up to this one has fixed a higher
    /// version.
    pub fn ceiling(&self) -> u64 {
        self.state.clock_and_ceiling().ceiling
    }

    /// Reads a state that includes all writes and batches up to a fixed version; later ones may be
    /// missing. Call it on the replica that returned `fixed`.
    pub async fn read_at<T: Send + 'static>(
        &self,
        fixed: FixedVersion,
        deadline: Instant,
        read: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.read_scope_at(fixed, LockScope::Shard, deadline, read).await
    }

    /// Like [`Group::read_at`], for a read that covers only `scope`.
    pub async fn read_scope_at<T: Send + 'static>(
        &self,
        fixed: FixedVersion,
        scope: LockScope,
        deadline: Instant,
        read: impl FnOnce(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.wait_for_scope(fixed, &scope, deadline).await?;
        let read = move |view: &ReadView| scope.is_readable(view, fixed).then(|| read(view));
        self.reads.local(0, deadline, read).await?.ok_or(GroupError::TooStale)
    }

    /// Like [`Group::read_scope_at`], for a few keys. Tries a cached read, and calls the closure
    /// again on a miss. The store may change meanwhile, but within `scope` only above the version.
    pub async fn read_scope_cached_first<T: Send + 'static>(
        &self,
        fixed: FixedVersion,
        scope: LockScope,
        deadline: Instant,
        read: impl Fn(&ReadView) -> T + Send + 'static,
    ) -> Result<T, GroupError> {
        self.wait_for_scope(fixed, &scope, deadline).await?;
        let read = move |view: &ReadView| scope.is_readable(view, fixed).then(|| read(view));
        self.reads.fixed_cached_first(deadline, read).await?.ok_or(GroupError::TooStale)
    }

    /// Waits until all writes and batches up to a fixed version are applied, and returns the
    /// applied position. Call it on the replica that returned `fixed`.
    pub async fn wait_for_version(
        &self,
        fixed: FixedVersion,
        deadline: Instant,
    ) -> Result<Position, GroupError> {
        self.wait_for_scope(fixed, &LockScope::Shard, deadline).await
    }

    /// Like [`Group::wait_for_version`], for the batches in `scope`.
    pub async fn wait_for_scope(
        &self,
        fixed: FixedVersion,
        scope: &LockScope,
        deadline: Instant,
    ) -> Result<Position, GroupError> {
        self.wait_until_applied(fixed, deadline).await?;
        self.await_release(scope, Awaited::Blocking(fixed.version), deadline).await?;
        Ok(self.state.position_and_clock().0)
    }

    /// Waits until all entries up to a fixed version are applied, but for no lock. Locked entities
    /// may still change below the version, for which [`crate::change_log`] allows.
    pub async fn wait_until_applied(
        &self,
        fixed: FixedVersion,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        self.reads.wait_for_index(fixed.index, deadline).await
    }
}
