//! Applies splits to a group's replicated state and defines the types shared with merges. Pure: the
//! state machine and the host handle files and the other group.
//!
//! # Splits
//!
//! A split applies only at the planned epoch and membership, outside a joint configuration, with
//! one child replica per parent replica, at a position inside the arc. Otherwise nothing changes.
//!
//! The child inherits the clock, version ceiling, retention settings, pins, results and watermarks.
//! So later versions exceed all that were served, pinned versions stay readable on both sides, and
//! retries find their results. The parent's arc ends where the child's begins. Both get a new
//! epoch, so requests with the old one are rerouted.

use std::collections::BTreeSet;

use super::{Entry, GroupState};
use crate::command::{Planned, SplitShard};
use crate::descriptor::Descriptor;
use crate::position::Position;

/// The initial log position of a split child. No leader has term 0, so the first elected leader's
/// entries compare higher. The log is purged up to here, so new members need a snapshot.
pub const BIRTH: Position = Position { term: 0, index: 1 };

/// The membership as commands see it. Derived from the Raft membership, not stored separately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// Log position of the membership entry.
    pub at: Position,
    /// Whether this is a joint configuration.
    pub joint: bool,
    /// All members.
    pub replicas: BTreeSet<u64>,
}

/// The result of a successful reshape command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reshaped {
    /// The group's new descriptor.
    pub descriptor: Descriptor,
    /// For a split, the child's descriptor.
    pub child: Option<Descriptor>,
    /// The version of the change.
    pub version: u64,
    /// For a freeze or absorb, the entry's index; otherwise 0.
    pub place: u64,
}

/// The reason why a reshape command had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotReshaped {
    /// The command was planned for another epoch.
    Epoch {
        /// The group's current epoch.
        epoch: u64,
    },
    /// The command was planned for another membership, or the group is in a joint configuration.
    Members,
    /// The listed replicas do not map one-to-one to the members.
    Replicas,
    /// The position is outside the arc or at its start.
    Position,
    /// The child is the group itself, or the meta group.
    Child,
    /// The command conflicts with a merge in progress.
    Merging,
}

/// The group created by a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Child {
    /// Its replicated state.
    pub state: GroupState,
    /// Child replica ids, by parent replica id.
    pub replicas: std::collections::BTreeMap<u64, u64>,
}

/// Splits a group; `state` becomes the parent's. A refusal leaves it unchanged.
pub(super) fn split(
    state: &mut GroupState,
    at: &Entry,
    plan: &SplitShard,
) -> Result<(Reshaped, Child), NotReshaped> {
    let descriptor = planned(state, &plan.planned)?;
    if state.merge.merging.is_some() || state.merge.frozen.is_some() {
        return Err(NotReshaped::Merging);
    }
    let (start, end) = descriptor.arc.ok_or(NotReshaped::Position)?;
    if plan.at <= start || end != 0 && plan.at >= end {
        return Err(NotReshaped::Position);
    }
    if plan.child == descriptor.shard || plan.child == coracle_proto::shard_map::META_SHARD.0 {
        return Err(NotReshaped::Child);
    }
    let children: BTreeSet<u64> = plan.replicas.values().copied().collect();
    if !plan.replicas.keys().eq(&state.membership.replicas)
        || children.len() < plan.replicas.len()
        || !children.is_disjoint(&state.membership.replicas)
    {
        return Err(NotReshaped::Replicas);
    }
    let epoch = descriptor.epoch + 1;
    let version = at.stamp.max(state.clock + 1);
    state.clock = version;
    state.ceiling = state.ceiling.max(version);
    state.kin.learn(&plan.rules);
    let mut child = state.clone();
    let born = Descriptor { shard: plan.child, arc: Some((plan.at, end)), epoch };
    let parent = Descriptor { arc: Some((start, plan.at)), epoch, ..descriptor };
    state.descriptor = Some(parent.clone());
    child.descriptor = Some(born.clone());
    child.kin.take_over(version, BIRTH);
    child.history.end_entry(version);
    let reshaped = Reshaped { descriptor: parent, child: Some(born), version, place: 0 };
    Ok((reshaped, Child { state: child, replicas: plan.replicas.clone() }))
}

/// Checks that the group still has the epoch and membership that a command was planned for.
pub(super) fn planned(state: &GroupState, planned: &Planned) -> Result<Descriptor, NotReshaped> {
    let descriptor = state.descriptor.clone().ok_or(NotReshaped::Epoch { epoch: 0 })?;
    if descriptor.epoch != planned.epoch {
        return Err(NotReshaped::Epoch { epoch: descriptor.epoch });
    }
    if state.membership.joint || state.membership.at != planned.membership {
        return Err(NotReshaped::Members);
    }
    Ok(descriptor)
}
