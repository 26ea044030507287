//! Provides the controller's calls for merging a group R into its left neighbour L. Each runs on a
//! group's leader, at the planned epoch.
//!
//! 1. [`Group::prepare_merge`] on L (`absorbs`), then on R. Both now refuse splits and membership
//!    changes. Their replicas drop out-of-range keys and report it ([`MergeStatus::clean_epoch`]).
//!    R must not be frozen before all have: L would drop them while both groups are blocked, and
//!    R's would be read needlessly.
//! 2. [`Group::freeze`] on R. A replica that has applied it serves nothing, even after a crash, and
//!    reports it ([`MergeStatus::frozen`]).
//! 3. The controller records its decision once: absorb or cancel.
//! 4. [`Group::absorb`] on L, once every replica of R is frozen. Each replica of L copies its
//!    node's replica of R and reports when that is durable ([`MergeStatus::absorbed`]). To cancel
//!    at any stage, [`Group::thaw`] on R and [`Group::end_merge`] on L; both raise the epoch, so
//!    delayed commands fail.
//! 5. Once every replica of L reports absorbed, R is destroyed and [`Group::end_merge`] on L ends
//!    the merge.
//!
//! Both groups are blocked while step 4 copies R, so its size is limited to [`MERGE_BYTES_MAX`] and
//! its dedup table to [`crate::apply::dedup::MERGE_DEDUP_MAX`].
//!
//! Copying beforehand would need paused compactions and a filter on versions, for a rare operation.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::limits::MERGE_BYTES_MAX;
use coracle_storage::ReplicaId;
use tokio::time::Instant;

use super::Group;
use super::membership::not_proposed;
use crate::apply::dedup::DedupSize;
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;
use crate::command::{AbsorbShard, AnnounceMerge, Command, EndMerge, FreezeShard};
use crate::error::ChangeError;
pub use crate::merge_status::{Absorbed, Frozen, MergeStatus};
use crate::state_machine::local_groups::FrozenReplica;
use crate::types::ShardId;

/// The announcement of a merge to one of its groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrepareMerge {
    /// The merge id, unique to each attempt of an operation.
    pub merge: u64,
    /// This group's epoch.
    pub epoch: u64,
    /// The other group.
    pub other: ShardId,
    /// Whether this group is the absorbing side (L) or the absorbed one (R).
    pub absorbs: bool,
    /// All of this group's replicas in the shard map. Membership is fixed from then on, so it still
    /// matches the merge decision.
    pub replicas: BTreeSet<ReplicaId>,
    /// Entity rules of all keyspaces, read after the epoch: see [`EntityRules::of`].
    pub rules: EntityRules,
}

/// The decision to absorb a frozen neighbour.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergePlan {
    /// The merge id.
    pub merge: u64,
    /// L's epoch.
    pub epoch: u64,
    /// R's frozen descriptor. Its arc begins where L's ends.
    pub other: Descriptor,
    /// The index of R's freeze ([`Frozen::index`]).
    pub frozen_at: u64,
    /// For each replica of L, that of R on the same node.
    pub replicas: BTreeMap<ReplicaId, ReplicaId>,
    /// Entity rules of all keyspaces, read after observing the freeze.
    pub rules: EntityRules,
}

impl Group {
    /// Announces a merge, blocking splits and membership changes. Returns the unchanged epoch.
    /// Refused if the merge is already known to be too large. Idempotent.
    pub async fn prepare_merge(
        &self,
        plan: PrepareMerge,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Err(ChangeError::InProgress);
        };
        let planned = self.check_planned(plan.epoch, deadline).await?;
        if self.merge_status().merging != Some(plan.merge) {
            self.merge_size().check_announce(plan.absorbs).map_err(ChangeError::Refused)?;
        }
        let PrepareMerge { merge, absorbs, replicas, rules, .. } = plan;
        let replicas = replicas.into_iter().map(|replica| replica.0).collect();
        let announce = AnnounceMerge { planned, merge, absorbs, replicas, rules };
        let reshaped = self.reshape(Command::AnnounceMerge(announce), deadline).await?;
        Ok(reshaped.descriptor.epoch)
    }

    /// Freezes the group (R). Fails if the epoch differs at apply time or the group is too large to
    /// absorb. Idempotent.
    pub async fn freeze(
        &self,
        merge: u64,
        epoch: u64,
        deadline: Instant,
    ) -> Result<Frozen, ChangeError> {
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Err(ChangeError::InProgress);
        };
        let planned = self.check_planned(epoch, deadline).await?;
        if self.merge_status().frozen.is_none() {
            self.merge_size().check_freeze().map_err(ChangeError::Refused)?;
        }
        let freeze = Command::Freeze(FreezeShard { planned, merge });
        let reshaped = self.reshape(freeze, deadline).await?;
        Ok(Frozen { merge, index: reshaped.index })
    }

    /// Cancels the merge on R, frozen or not. Raises the epoch and returns it.
    pub async fn thaw(
        &self,
        merge: u64,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        self.check_leader()?;
        let reshaped = self.reshape(Command::Thaw(EndMerge { merge, epoch }), deadline).await?;
        Ok(reshaped.descriptor.epoch)
    }

    /// Absorbs the frozen neighbour into L and returns L's new descriptor. The decision must
    /// already be recorded, and every replica of R frozen.
    pub async fn absorb(
        &self,
        plan: MergePlan,
        deadline: Instant,
    ) -> Result<Descriptor, ChangeError> {
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Err(ChangeError::InProgress);
        };
        let planned = self.check_planned(plan.epoch, deadline).await?;
        if self.merge_status().merging != Some(plan.merge) {
            return Err(ChangeError::InProgress);
        }
        let ceiling = self.check_neighbour(&plan, deadline).await?;
        let replicas = plan.replicas.iter().map(|(left, other)| (left.0, other.0)).collect();
        let MergePlan { merge, other, frozen_at, rules, .. } = plan;
        let absorb = AbsorbShard { planned, merge, other, frozen_at, replicas, rules };
        let reshaped = self.reshape_above(ceiling, Command::Absorb(absorb), deadline).await?;
        Ok(reshaped.descriptor)
    }

    /// Ends a completed or cancelled merge on L. Raises the epoch and returns it.
    pub async fn end_merge(
        &self,
        merge: u64,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        self.check_leader()?;
        let end = Command::EndMerge(EndMerge { merge, epoch });
        Ok(self.reshape(end, deadline).await?.descriptor.epoch)
    }

    /// Returns this replica's merge progress.
    pub fn merge_status(&self) -> MergeStatus {
        let mut status = self.state.merge_status();
        if let Some(absorbed) = &mut status.absorbed {
            absorbed.flushed &= !self.log_has_absorb_entry();
        }
        status
    }

    fn merge_size(&self) -> MergeSize {
        MergeSize {
            shard: self.shard,
            bytes: self.state.store_bytes(),
            is_clean: self.merge_status().clean_epoch.is_some(),
            dedup_size: self.state.dedup_size(),
        }
    }

    /// See [`crate::state_machine::local_groups::LocalGroups::wait_frozen`].
    pub(crate) fn frozen_replica(&self, merge: u64) -> Option<FrozenReplica> {
        self.state.frozen_replica(merge)
    }

    /// Validates the local neighbour before proposing, because the entry blocks every replica until
    /// its neighbour is available. Returns the highest version at which the neighbour may have
    /// served reads.
    async fn check_neighbour(
        &self,
        plan: &MergePlan,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let refused = |why: &str| Err(ChangeError::Refused(why.to_owned()));
        let Some(replica) = plan.replicas.get(&self.replica()) else {
            return refused("the plan has no neighbour replica for this replica");
        };
        let shard = ShardId(plan.other.shard);
        let frozen_replica = self.context.local_groups.wait_frozen(shard, *replica, plan.merge);
        let frozen_replica = match tokio::time::timeout_at(deadline, frozen_replica).await {
            Ok(Ok(frozen_replica)) => frozen_replica,
            Ok(Err(error)) => return Err(ChangeError::Refused(error.to_string())),
            Err(_) => return refused("the neighbour is not frozen on this node"),
        };
        let frozen = (plan.merge, plan.frozen_at);
        if frozen_replica.state.merge.frozen != Some(frozen)
            || frozen_replica.state.descriptor.as_ref() != Some(&plan.other)
        {
            return refused("the neighbour does not match the plan");
        }
        Ok(frozen_replica.state.ceiling.max(frozen_replica.state.clock))
    }

    fn check_leader(&self) -> Result<(), ChangeError> {
        self.raft_status.leader_term().map(drop).map_err(not_proposed)
    }
}

/// The amount of data that a merge would copy, as one replica measures it.
struct MergeSize {
    shard: ShardId,
    bytes: u64,
    is_clean: bool,
    dedup_size: DedupSize,
}

impl MergeSize {
    fn check_announce(&self, absorbs: bool) -> Result<(), String> {
        match absorbs {
            true if !self.dedup_size.can_absorb() => Err(self.dedup_too_large()),
            // The size is unknown until out-of-range keys are dropped.
            false if self.is_clean => self.check_freeze(),
            _ => Ok(()),
        }
    }

    fn check_freeze(&self) -> Result<(), String> {
        let shard = self.shard;
        if !self.is_clean {
            return Err(format!(
                "shard {shard} still has out-of-range keys left behind by earlier splits: \
                 they must be dropped first"
            ));
        }
        if self.bytes > MERGE_BYTES_MAX {
            let (mib, mib_max) = (self.bytes >> 20, MERGE_BYTES_MAX >> 20);
            return Err(format!(
                "shard {shard} has {mib} MiB, but a merge absorbs at most {mib_max} MiB: both \
                 shards are unavailable during the copy"
            ));
        }
        if !self.dedup_size.can_be_absorbed() {
            return Err(self.dedup_too_large());
        }
        Ok(())
    }

    fn dedup_too_large(&self) -> String {
        let (shard, DedupSize { results, watermarks, .. }) = (self.shard, self.dedup_size);
        format!(
            "shard {shard} stores {results} request results of {watermarks} clients, too many for \
             a merge: try again in a few minutes"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::dedup::MERGE_DEDUP_MAX;

    #[test]
    fn oversized_merge_is_refused_before_the_freeze() {
        let small = || MergeSize {
            shard: ShardId(4),
            bytes: MERGE_BYTES_MAX,
            is_clean: true,
            dedup_size: MERGE_DEDUP_MAX,
        };
        for absorbs in [false, true] {
            assert_eq!(small().check_announce(absorbs), Ok(()));
        }
        assert_eq!(small().check_freeze(), Ok(()));
        let refused = |size: MergeSize, why: &str| {
            let error = size.check_freeze().expect_err(why);
            assert!(error.contains(why) && error.starts_with("shard 4 "), "{error}");
        };
        refused(MergeSize { bytes: MERGE_BYTES_MAX + 1, ..small() }, "at most 256 MiB");
        refused(MergeSize { is_clean: false, ..small() }, "left behind");
        let clients = DedupSize { watermarks: MERGE_DEDUP_MAX.watermarks + 1, ..MERGE_DEDUP_MAX };
        refused(MergeSize { dedup_size: clients, ..small() }, "too many for a merge");
        let large = || MergeSize { bytes: MERGE_BYTES_MAX + 1, ..small() };
        assert!(large().check_announce(false).is_err(), "refused once the size is known");
        let unclean = MergeSize { is_clean: false, ..large() };
        assert_eq!(unclean.check_announce(false), Ok(()), "most keys may be out of range");
        assert_eq!(large().check_announce(true), Ok(()), "only the absorbed side is copied");
        let full = DedupSize { results: crate::apply::dedup::RESULTS_MAX, ..DedupSize::default() };
        let full = MergeSize { dedup_size: full, ..small() };
        assert!(full.check_announce(true).is_err(), "no space for the neighbour's results");
    }
}
