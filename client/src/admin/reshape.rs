//! Provides the admin calls that split and merge shards.

use std::fmt;
use std::sync::Arc;

use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;

use super::operations::ClusterOperation;
use super::plan::PlannedMove;
use super::{Admin, invalid_map};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::{ReplicaId, ShardId};

/// Choice of the split position.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SplitAt {
    /// At this position, which must be inside the arc and after its start.
    Position(u64),
    /// With equal bytes on both sides.
    Size,
    /// With equal recent load on both sides.
    Load,
}

/// A split that was started, or previewed by a dry run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Split {
    /// The started operation; `None` for a dry run.
    pub operation: Option<ClusterOperation>,
    /// The first position of the new shard.
    pub at: u64,
    /// First position of the shard.
    pub start: u64,
    /// Exclusive end of the shard; 0 means 2^64.
    pub end: u64,
    /// Approximate current size of the shard.
    pub bytes: u64,
}

/// A merge that was started, or previewed by a dry run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Merge {
    /// The started operation; `None` for a dry run.
    pub operation: Option<ClusterOperation>,
    /// Replicas of the right shard that must move first.
    pub moves: Vec<PlannedMove>,
    /// First position of the merged shard.
    pub start: u64,
    /// Exclusive end of the merged shard; 0 means 2^64.
    pub end: u64,
}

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
pub struct ShardSplit {
    /// The shard.
    pub shard: ShardId,
    /// First position of the new shard.
    pub at: u64,
    /// Current step.
    pub step: SplitStep,
    /// The new shard; `None` until it has an id.
    pub child: Option<ShardId>,
    /// The new shard's replicas.
    pub replicas: Vec<ReplicaId>,
    /// Whether the cluster started the split automatically.
    pub automatic: bool,
}

/// Details of a merge operation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ShardMerge {
    /// The surviving shard.
    pub left: ShardId,
    /// The absorbed shard.
    pub right: ShardId,
    /// Current step.
    pub step: MergeStep,
    /// Number of attempts that were aborted automatically for a retry.
    pub attempts: u32,
}

impl Admin {
    /// Starts splitting a shard. Returns once the operation is recorded; it runs in the background.
    /// With `dry_run`, only reports what would happen.
    pub async fn split_shard(
        &self,
        shard: ShardId,
        at: SplitAt,
        dry_run: bool,
    ) -> Result<Split, Error> {
        let (at, by) = match at {
            SplitAt::Position(at) => (Some(at), v1::SplitBy::Unspecified),
            SplitAt::Size => (None, v1::SplitBy::Size),
            SplitAt::Load => (None, v1::SplitBy::Load),
        };
        let (shard, by, validate_only) = (shard.0, by.into(), dry_run);
        let request = v1::SplitShardRequest { shard, at, by, validate_only };
        let begun = self.on_any(self.timeout(), !dry_run, |node: Arc<Pipeline>| async move {
            node.connection().admin().split_shard(request).await
        });
        let begun = begun.await?;
        Ok(Split {
            operation: begun.operation.map(ClusterOperation::from_wire),
            at: begun.at,
            start: begun.start,
            end: begun.end,
            bytes: begun.bytes,
        })
    }

    /// Starts merging a shard with its right neighbour. Returns once the operation is recorded; it
    /// runs in the background. With `dry_run`, only reports what would happen.
    pub async fn merge_shards(
        &self,
        left: ShardId,
        right: ShardId,
        dry_run: bool,
    ) -> Result<Merge, Error> {
        let (left, right, validate_only) = (left.0, right.0, dry_run);
        let request = v1::MergeShardsRequest { left, right, validate_only };
        let begun = self.on_any(self.timeout(), !dry_run, |node: Arc<Pipeline>| async move {
            node.connection().admin().merge_shards(request).await
        });
        let begun = begun.await?;
        Ok(Merge {
            operation: begun.operation.map(ClusterOperation::from_wire),
            moves: begun.moves.iter().map(PlannedMove::from_wire).collect(),
            start: begun.start,
            end: begun.end,
        })
    }

    /// Returns the ring position of a key's entity, or `None` if the keyspace does not exist.
    pub async fn position(&self, keyspace: &str, key: &[u8]) -> Result<Option<u64>, Error> {
        let map = self.on_any(self.timeout(), false, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        let map = ShardMap::for_client(&map.await?.map.unwrap_or_default());
        let map = map.map_err(invalid_map)?;
        let keyspace = map.keyspace(keyspace);
        Ok(keyspace.map(|keyspace| map.position_of(keyspace, key).0))
    }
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
