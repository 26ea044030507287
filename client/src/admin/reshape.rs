//! Provides the admin calls that split and merge shards.

use std::sync::Arc;

use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;

use super::operations::ClusterOperation;
use super::plan::PlannedMove;
use super::{Admin, Effect, invalid_map};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::ShardId;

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
        let effect = if dry_run { Effect::Read } else { Effect::Change };
        let response = self.call_any(effect, |node: Arc<Pipeline>| async move {
            node.connection().admin().split_shard(request).await
        });
        let response = response.await?;
        Ok(Split {
            operation: response.operation.map(ClusterOperation::from_wire),
            at: response.at,
            start: response.start,
            end: response.end,
            bytes: response.bytes,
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
        let effect = if dry_run { Effect::Read } else { Effect::Change };
        let response = self.call_any(effect, |node: Arc<Pipeline>| async move {
            node.connection().admin().merge_shards(request).await
        });
        let response = response.await?;
        Ok(Merge {
            operation: response.operation.map(ClusterOperation::from_wire),
            moves: response.moves.iter().map(PlannedMove::from_wire).collect(),
            start: response.start,
            end: response.end,
        })
    }

    /// Returns the ring position of a key's entity, or `None` if the keyspace does not exist.
    pub async fn position(&self, keyspace: &str, key: &[u8]) -> Result<Option<u64>, Error> {
        let map = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        let map = ShardMap::for_client(&map.await?.map.unwrap_or_default());
        let map = map.map_err(invalid_map)?;
        let keyspace = map.keyspace(keyspace);
        Ok(keyspace.map(|keyspace| map.position_of(keyspace, key).0))
    }
}
