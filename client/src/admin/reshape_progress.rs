//! Defines the progress that a split or merge operation reports.

use std::fmt;

use coracle_proto::v1;

use crate::topology::{ReplicaId, ShardId};

/// Progress of a split.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum SplitStep {
    /// Unspecified, or added by a newer version.
    #[default]
    Unknown,
    /// Waiting for the shard's replica moves to finish.
    Plan,
    /// The controller asks the group to split.
    Split,
    /// Both shards are in the map.
    Done,
}

/// Progress of a merge.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum MergeStep {
    /// Unspecified, or added by a newer version.
    #[default]
    Unknown,
    /// The right shard's replicas move to the left shard's nodes.
    Gather,
    /// The controller announces the merge to both shards.
    Prepare,
    /// The right shard stops serving for at most half a second.
    Freeze,
    /// The merge is decided: the left shard absorbs the right one.
    Absorb,
    /// The map shows one shard; waiting until the absorbed data is durable on every replica.
    Flush,
    /// The right shard's replicas are removed.
    End,
    /// The merge is aborted: both shards continue unchanged.
    Cancel,
    /// The merge has ended.
    Done,
}

/// Details of a split operation.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ShardSplit {
    /// The shard.
    pub shard: ShardId,
    /// First position of the new shard.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::position"))]
    pub at: u64,
    /// Current step.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::text"))]
    pub step: SplitStep,
    /// The new shard; `None` until it has an id.
    pub child: Option<ShardId>,
    /// The new shard's replicas.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub replicas: Vec<ReplicaId>,
    /// Whether the cluster started the split automatically.
    pub automatic: bool,
}

/// Details of a merge operation.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ShardMerge {
    /// The surviving shard.
    pub left: ShardId,
    /// The absorbed shard.
    pub right: ShardId,
    /// Current step.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::text"))]
    pub step: MergeStep,
    /// Number of attempts that were aborted automatically for a retry.
    pub attempts: u32,
}

impl ShardSplit {
    pub(super) fn from_wire(split: v1::ShardSplit) -> ShardSplit {
        ShardSplit {
            step: match split.step() {
                v1::SplitStep::Unspecified => SplitStep::Unknown,
                v1::SplitStep::Plan => SplitStep::Plan,
                v1::SplitStep::Split => SplitStep::Split,
                v1::SplitStep::Done => SplitStep::Done,
            },
            shard: ShardId(split.shard),
            at: split.at,
            child: (split.child != 0).then_some(ShardId(split.child)),
            replicas: split.replicas.iter().map(|replica| ReplicaId(replica.id)).collect(),
            automatic: split.automatic,
        }
    }
}

impl ShardMerge {
    pub(super) fn from_wire(merge: &v1::ShardMerge) -> ShardMerge {
        ShardMerge {
            left: ShardId(merge.left),
            right: ShardId(merge.right),
            step: match merge.step() {
                v1::MergeStep::Unspecified => MergeStep::Unknown,
                v1::MergeStep::Gather => MergeStep::Gather,
                v1::MergeStep::Prepare => MergeStep::Prepare,
                v1::MergeStep::Freeze => MergeStep::Freeze,
                v1::MergeStep::Absorb => MergeStep::Absorb,
                v1::MergeStep::Flush => MergeStep::Flush,
                v1::MergeStep::End => MergeStep::End,
                v1::MergeStep::Cancel => MergeStep::Cancel,
                v1::MergeStep::Done => MergeStep::Done,
            },
            attempts: merge.attempts,
        }
    }
}

impl fmt::Display for SplitStep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            SplitStep::Unknown => "unknown",
            SplitStep::Plan => "plan",
            SplitStep::Split => "split",
            SplitStep::Done => "done",
        })
    }
}

impl fmt::Display for MergeStep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            MergeStep::Unknown => "unknown",
            MergeStep::Gather => "gather",
            MergeStep::Prepare => "prepare",
            MergeStep::Freeze => "freeze",
            MergeStep::Absorb => "absorb",
            MergeStep::Flush => "flush",
            MergeStep::End => "end",
            MergeStep::Cancel => "cancel",
            MergeStep::Done => "done",
        })
    }
}
