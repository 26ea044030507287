//! Provides the controller's calls for merging a group R into its left neighbour L. Each runs on a
//! group's leader, at the planned epoch.
//!
//! 1. [`Group::prepare_merge`] on L (`absorbs`), then on R. Both now refuse splits and membership
//!    changes. Their replicas drop out-of-range keys and report it ([`MergeStatus::foreign_free`]).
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
//! its dedup table to [`crate::dedup::MERGE_MEMORY_MAX`].

use std::collections::{BTreeMap, BTreeSet};

use coracle_storage::ReplicaId;
use tokio::time::Instant;

use super::members::unchanged;
use crate::birth::Sealed;
use crate::command::{AbsorbShard, AnnounceMerge, Command, EndMerge, FreezeShard};
use crate::dedup::Remembered;
use crate::descriptor::Descriptor;
use crate::error::ChangeError;
use crate::group::Group;
pub use crate::merge_status::{Absorbed, Frozen, MergeStatus};
use crate::rules::Rules;
use crate::types::ShardId;

/// Maximum size of an absorbed group. Neither group serves during the copy: a few seconds on a 100
/// MB/s disk.
pub const MERGE_BYTES_MAX: u64 = 256 << 20;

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
    /// Entity rules of all keyspaces, read after the epoch: see [`Rules::of`].
    pub rules: Rules,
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
    pub rules: Rules,
}

impl Group {
    /// Announces a merge, blocking splits and membership changes. Returns the unchanged epoch.
    /// Refused if the merge is already known to be too large. Idempotent.
    pub async fn prepare_merge(
        &self,
        plan: PrepareMerge,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        let Ok(_one) = self.changing.try_lock() else {
            return Err(ChangeError::UnderWay);
        };
        let planned = self.planned(plan.epoch, deadline).await?;
        if self.merge_status().merging != Some(plan.merge) {
            self.size().may_be_announced(plan.absorbs).map_err(ChangeError::Refused)?;
        }
        let PrepareMerge { merge, absorbs, replicas, rules, .. } = plan;
        let replicas = replicas.into_iter().map(|replica| replica.0).collect();
        let announce = AnnounceMerge { planned, merge, absorbs, replicas, rules };
        let reshaped = self.reshape(Command::Announce(announce), deadline).await?;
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
        let Ok(_one) = self.changing.try_lock() else {
            return Err(ChangeError::UnderWay);
        };
        let planned = self.planned(epoch, deadline).await?;
        if self.merge_status().frozen.is_none() {
            self.size().may_be_frozen().map_err(ChangeError::Refused)?;
        }
        let freeze = Command::Freeze(FreezeShard { planned, merge });
        let reshaped = self.reshape(freeze, deadline).await?;
        Ok(Frozen { merge, index: reshaped.place })
    }

    /// Cancels the merge on R, frozen or not. Raises the epoch and returns it.
    pub async fn thaw(
        &self,
        merge: u64,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        self.leads_here()?;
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
        let Ok(_one) = self.changing.try_lock() else {
            return Err(ChangeError::UnderWay);
        };
        let planned = self.planned(plan.epoch, deadline).await?;
        if self.merge_status().merging != Some(plan.merge) {
            return Err(ChangeError::UnderWay);
        }
        let above = self.check_neighbour(&plan, deadline).await?;
        let replicas = plan.replicas.iter().map(|(own, other)| (own.0, other.0)).collect();
        let MergePlan { merge, other, frozen_at, rules, .. } = plan;
        let absorb = AbsorbShard { planned, merge, other, frozen_at, replicas, rules };
        let reshaped = self.reshape_above(above, Command::Absorb(absorb), deadline).await?;
        Ok(reshaped.descriptor)
    }

    /// Ends a completed or cancelled merge on L. Raises the epoch and returns it.
    pub async fn end_merge(
        &self,
        merge: u64,
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ChangeError> {
        self.leads_here()?;
        let end = Command::EndMerge(EndMerge { merge, epoch });
        Ok(self.reshape(end, deadline).await?.descriptor.epoch)
    }

    /// Returns this replica's merge progress.
    pub fn merge_status(&self) -> MergeStatus {
        let mut status = self.state.merge_status();
        if let Some(absorbed) = &mut status.absorbed {
            absorbed.flushed &= !self.may_send_what_it_took();
        }
        status
    }

    fn size(&self) -> Size {
        Size {
            shard: self.shard,
            bytes: self.state_bytes(),
            is_foreign_free: self.merge_status().foreign_free.is_some(),
            remembered: self.state.remembered(),
        }
    }

    /// See [`crate::birth::Nursery::sealed`].
    pub(crate) fn sealed(&self, merge: u64) -> Option<Sealed> {
        self.state.sealed(merge)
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
        let sealed = self.environment.births.sealed(shard, *replica, plan.merge);
        let sealed = match tokio::time::timeout_at(deadline, sealed).await {
            Ok(Ok(sealed)) => sealed,
            Ok(Err(error)) => return Err(ChangeError::Refused(error.to_string())),
            Err(_) => return refused("the neighbour is not frozen on this node"),
        };
        let frozen = (plan.merge, plan.frozen_at);
        if sealed.state.merge.frozen != Some(frozen)
            || sealed.state.descriptor.as_ref() != Some(&plan.other)
        {
            return refused("the neighbour does not match the plan");
        }
        Ok(sealed.state.ceiling.max(sealed.state.clock))
    }

    fn leads_here(&self) -> Result<(), ChangeError> {
        self.leadership.leads().map(drop).map_err(unchanged)
    }
}

/// The amount of data that a merge would copy, as one replica measures it.
struct Size {
    shard: ShardId,
    bytes: u64,
    is_foreign_free: bool,
    remembered: Remembered,
}

impl Size {
    fn may_be_announced(&self, absorbs: bool) -> Result<(), String> {
        match absorbs {
            true if !self.remembered.has_room_for_another() => Err(self.remembers_too_much()),
            // The size is unknown until out-of-range keys are dropped.
            false if self.is_foreign_free => self.may_be_frozen(),
            _ => Ok(()),
        }
    }

    fn may_be_frozen(&self) -> Result<(), String> {
        let shard = self.shard;
        if !self.is_foreign_free {
            return Err(format!(
                "shard {shard} still has out-of-range keys left behind by earlier splits: \
                 they must be dropped first"
            ));
        }
        if self.bytes > MERGE_BYTES_MAX {
            let (mib, most) = (self.bytes >> 20, MERGE_BYTES_MAX >> 20);
            return Err(format!(
                "shard {shard} has {mib} MiB, but a merge absorbs at most {most} MiB: both \
                 shards are unavailable during the copy"
            ));
        }
        if !self.remembered.may_come_along() {
            return Err(self.remembers_too_much());
        }
        Ok(())
    }

    fn remembers_too_much(&self) -> String {
        let (shard, Remembered { results, marks, .. }) = (self.shard, self.remembered);
        format!(
            "shard {shard} stores {results} request results of {marks} clients, too many for \
             a merge: try again in a few minutes"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dedup::MERGE_MEMORY_MAX;

    #[test]
    fn what_is_too_much_is_refused_before_the_freeze() {
        let small = || Size {
            shard: ShardId(4),
            bytes: MERGE_BYTES_MAX,
            is_foreign_free: true,
            remembered: MERGE_MEMORY_MAX,
        };
        for absorbs in [false, true] {
            assert_eq!(small().may_be_announced(absorbs), Ok(()));
        }
        assert_eq!(small().may_be_frozen(), Ok(()));
        let refused = |size: Size, why: &str| {
            let error = size.may_be_frozen().expect_err(why);
            assert!(error.contains(why) && error.starts_with("shard 4 "), "{error}");
        };
        refused(Size { bytes: MERGE_BYTES_MAX + 1, ..small() }, "at most 256 MiB");
        refused(Size { is_foreign_free: false, ..small() }, "left behind");
        let clients = Remembered { marks: MERGE_MEMORY_MAX.marks + 1, ..MERGE_MEMORY_MAX };
        refused(Size { remembered: clients, ..small() }, "too many for a merge");
        let fat = || Size { bytes: MERGE_BYTES_MAX + 1, ..small() };
        assert!(fat().may_be_announced(false).is_err(), "refused once the size is known");
        let untidy = Size { is_foreign_free: false, ..fat() };
        assert_eq!(untidy.may_be_announced(false), Ok(()), "most keys may be out of range");
        assert_eq!(fat().may_be_announced(true), Ok(()), "only the absorbed side is copied");
        let full = Remembered { results: crate::dedup::RESULTS_MAX, ..Remembered::default() };
        let full = Size { remembered: full, ..small() };
        assert!(full.may_be_announced(true).is_err(), "no space for the neighbour's results");
    }
}
