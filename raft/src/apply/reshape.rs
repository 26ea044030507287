//! Applies splits to a group's replicated state. Pure: the state machine and the host handle files
//! and the other group.
//!
//! # Splits
//!
//! A split applies only at the planned epoch and membership, outside a joint configuration, with
//! one child replica per parent replica, at a position inside the arc. Otherwise nothing changes.
//!
//! The child inherits the clock, version ceiling, retention settings, pins, holds, change log,
//! indexes, results and watermarks. So later versions exceed all that were served, pinned versions
//! stay readable on both sides, and retries find their results. The parent's arc ends where the
//! child's begins. Both get a new epoch, so requests with the old one are rerouted. Each side keeps
//! only the entity locks and transaction records in its own arc.

use std::collections::{BTreeMap, BTreeSet};

use super::group_state::GroupState;
use super::reply::{EntryContext, ReshapeRefusal, Reshaped};
use crate::command::descriptor::Descriptor;
use crate::command::{PlannedState, SplitShard};
use crate::position::Position;

/// The initial log position of a split child. No leader has term 0, so the first elected leader's
/// entries compare higher. The log is purged up to here, so new members need a snapshot.
pub const CHILD_START: Position = Position { term: 0, index: 1 };

/// The group created by a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// Its replicated state.
    pub state: GroupState,
    /// Child replica ids, by parent replica id.
    pub replicas: BTreeMap<u64, u64>,
}

/// Splits a group; `state` becomes the parent's. A refusal leaves it unchanged.
pub(super) fn split(
    state: &mut GroupState,
    context: &EntryContext,
    plan: &SplitShard,
) -> Result<(Reshaped, SplitChild), ReshapeRefusal> {
    let descriptor = check_planned(state, &plan.planned)?;
    if state.merge.merging.is_some() || state.merge.frozen.is_some() {
        return Err(ReshapeRefusal::Merging);
    }
    let (start, end) = descriptor.arc.ok_or(ReshapeRefusal::Position)?;
    if plan.at <= start || end != 0 && plan.at >= end {
        return Err(ReshapeRefusal::Position);
    }
    if plan.child == descriptor.shard || plan.child == coracle_proto::shard_map::META_SHARD.0 {
        return Err(ReshapeRefusal::Child);
    }
    let children: BTreeSet<u64> = plan.replicas.values().copied().collect();
    if !plan.replicas.keys().eq(&state.membership.replicas)
        || children.len() < plan.replicas.len()
        || !children.is_disjoint(&state.membership.replicas)
    {
        return Err(ReshapeRefusal::Replicas);
    }
    let epoch = descriptor.epoch + 1;
    let version = context.timestamp.max(state.clock + 1);
    state.clock = version;
    state.ceiling = state.ceiling.max(version);
    state.add_rules_for_smaller_arc(&plan.rules);
    let mut child = state.clone();
    let child_descriptor =
        Descriptor { shard: plan.child, ring: descriptor.ring, arc: Some((plan.at, end)), epoch };
    let parent = Descriptor { arc: Some((start, plan.at)), epoch, ..descriptor };
    state.descriptor = Some(parent.clone());
    child.descriptor = Some(child_descriptor.clone());
    state.locks.keep_arc(&parent);
    child.locks.keep_arc(&child_descriptor);
    child.lineage.inherit(version, CHILD_START);
    child.history.end_entry(version);
    child.indexes.inherit(version);
    let reshaped =
        Reshaped { descriptor: parent, child: Some(child_descriptor), version, index: 0 };
    Ok((reshaped, SplitChild { state: child, replicas: plan.replicas.clone() }))
}

/// Checks that the group still has the epoch and membership that a command was planned for.
pub(super) fn check_planned(
    state: &GroupState,
    planned: &PlannedState,
) -> Result<Descriptor, ReshapeRefusal> {
    let descriptor = state.descriptor.clone().ok_or(ReshapeRefusal::Epoch { epoch: 0 })?;
    if descriptor.epoch != planned.epoch {
        return Err(ReshapeRefusal::Epoch { epoch: descriptor.epoch });
    }
    if state.membership.joint || state.membership.at != planned.membership {
        return Err(ReshapeRefusal::Members);
    }
    Ok(descriptor)
}
