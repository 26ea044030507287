//! Proposes splits and finds split points. `apply` changes the state, and the host creates the
//! child on each node.

use std::collections::BTreeMap;

use coracle_storage::ReplicaId;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::Group;
use super::membership::not_proposed;
use crate::apply::{Outcome, ReshapeRefusal, Reshaped};
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;
use crate::command::{Command, PlannedState, SplitShard};
use crate::error::{ChangeError, GroupError};
use crate::job::blocking;
use crate::load_histogram::LoadBucket;
use crate::state_machine::AppliedState;
use crate::types::{ShardId, position};

/// The parameters of a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPlan {
    /// The parent's epoch.
    pub epoch: u64,
    /// The child's first position: inside the parent's arc, after its start.
    pub at: u64,
    /// The child's shard id, never used before.
    pub child: ShardId,
    /// For each voter and learner of the parent, an unused id for the child's replica on the same
    /// node.
    pub replicas: BTreeMap<ReplicaId, ReplicaId>,
    /// Entity rules of all keyspaces: see [`EntityRules::of`].
    pub rules: EntityRules,
}

/// A split that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The parent's new descriptor.
    pub parent: Descriptor,
    /// The child's descriptor.
    pub child: Descriptor,
    /// The version of the split. The parent assigned all earlier versions.
    pub version: u64,
}

/// Statistics for choosing a split point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SplitPoints {
    /// The position that halves the bytes; `None` if there are too few keys or only one entity.
    pub by_size: Option<u64>,
    /// Approximate size of the keys inside the arc.
    pub bytes: u64,
    /// Recent load on this replica per part of the arc, in order.
    pub load: Vec<LoadBucket>,
}

impl Group {
    /// Moves the arc from a position onward to a new group with replicas on the same nodes. Leader
    /// only. Has no effect unless epoch and membership match the plan. After an unknown outcome,
    /// check the group's epoch.
    pub async fn split(&self, plan: SplitPlan, deadline: Instant) -> Result<Split, ChangeError> {
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Err(ChangeError::InProgress);
        };
        // Without a prepared child store, reads and writes wait for a checkpoint, which starts with
        // a flush. Flushing now keeps that one small.
        let state = self.state.clone();
        let flushed = blocking(&*self.context.exec, move || state.flush()).await;
        flushed
            .map_err(ChangeError::Refused)?
            .map_err(|why| ChangeError::Refused(why.to_string()))?;
        let planned = self.check_planned(plan.epoch, deadline).await?;
        let replicas = plan.replicas.iter().map(|(parent, child)| (parent.0, child.0)).collect();
        let SplitPlan { at, child, rules, .. } = plan;
        let command = SplitShard { planned, at, child: child.0, replicas, rules };
        let reshaped = self.reshape(Command::Split(command), deadline).await?;
        let child = reshaped.child.expect("a split has a child");
        Ok(Split { parent: reshaped.descriptor, child, version: reshaped.version })
    }

    /// Checks the planned epoch and returns it with the quorum-confirmed membership position.
    /// Leader only; the caller excludes membership changes.
    pub(super) async fn check_planned(
        &self,
        epoch: u64,
        deadline: Instant,
    ) -> Result<PlannedState, ChangeError> {
        let (current_epoch, stored) = self.confirm_membership(deadline).await?;
        if current_epoch != epoch {
            return Err(ChangeError::StaleEpoch { epoch: current_epoch });
        }
        let membership = stored.log_id().as_ref().map(position);
        let membership = membership.ok_or(ChangeError::InProgress)?;
        Ok(PlannedState { epoch, membership })
    }

    /// Proposes a reshape command and waits for its result.
    pub(super) async fn reshape(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Reshaped, ChangeError> {
        self.reshape_above(0, command, deadline).await
    }

    /// Like `reshape`, with a leader timestamp above `version`.
    pub(super) fn reshape_above(
        &self,
        version: u64,
        command: Command,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Reshaped, ChangeError>> {
        Box::pin(async move {
            let unknown = || {
                ChangeError::Unknown("the change was proposed but is not applied yet".to_owned())
            };
            let proposed = self.proposer.propose_above(version, command);
            let replies = match tokio::time::timeout_at(deadline, proposed).await {
                Ok(Ok(replies)) => replies,
                Ok(Err(GroupError::Unknown(why))) => return Err(ChangeError::Unknown(why)),
                Ok(Err(error)) => return Err(not_proposed(error)),
                Err(_) => return Err(unknown()),
            };
            match replies.0.into_iter().next().map(|reply| reply.outcome) {
                Some(Outcome::Reshaped(Ok(reshaped))) => Ok(reshaped),
                Some(Outcome::Reshaped(Err(refused))) => Err(to_change_error(refused)),
                other => panic!("unexpected reply to a reshape command: {other:?}"),
            }
        })
    }

    /// Returns this replica's statistics for choosing a split point. Keyspaces missing from `rules`
    /// are ignored.
    pub async fn split_points(&self, rules: EntityRules) -> Result<SplitPoints, GroupError> {
        let state = self.state.clone();
        let sampled = blocking(&*self.context.exec, move || state.median(&rules));
        let sampled = sampled.await.map_err(|_| GroupError::Stopped)?;
        let (by_size, bytes) = sampled.map_err(|error| GroupError::Storage(error.to_string()))?;
        let arc = self.descriptor().and_then(|descriptor| descriptor.arc);
        let load = arc.map_or_else(Vec::new, |arc| self.load.buckets(arc));
        Ok(SplitPoints { by_size, bytes, load })
    }

    /// Records that this many keys were read at each of these positions.
    pub fn count_reads(&self, positions: impl IntoIterator<Item = u64>, keys: u64) {
        if let Some(arc) = self.descriptor().and_then(|descriptor| descriptor.arc) {
            positions.into_iter().for_each(|position| self.load.record_reads(arc, position, keys));
        }
    }

    /// Decays the load histogram.
    pub(crate) fn decay_load(&self) {
        self.load.decay();
    }

    /// Returns whether this replica may have out-of-range keys.
    pub(crate) fn needs_cleanup(&self) -> bool {
        self.state.needs_cleanup()
    }

    /// Returns the replica's applied state.
    pub(crate) fn state(&self) -> &AppliedState {
        &self.state
    }

    /// Returns an id of the store that changes when a snapshot replaces it.
    pub(crate) fn store_id(&self) -> usize {
        self.state.store_marker().as_ptr().addr()
    }
}

/// Converts a refused reshape to an error.
fn to_change_error(refused: ReshapeRefusal) -> ChangeError {
    let why = match refused {
        ReshapeRefusal::Epoch { epoch } => return ChangeError::StaleEpoch { epoch },
        ReshapeRefusal::Members | ReshapeRefusal::Merging => return ChangeError::InProgress,
        ReshapeRefusal::Replicas => "the plan does not list exactly the group's replicas",
        ReshapeRefusal::Position => "the position is outside the group's arc or at its start",
        ReshapeRefusal::Child => "the child's shard id is that of the parent or the meta group",
    };
    ChangeError::Refused(why.to_owned())
}
