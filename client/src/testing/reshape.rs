//! Implements instant splits and merges for the fake cluster. A split copies the stored results to
//! the child; a merge combines those of both shards.

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::v1;

use super::group::FakeGroup;
use super::model::Model;
use crate::topology::ShardId;

impl Model {
    pub(super) fn split_shard(
        &mut self,
        request: &v1::SplitShardRequest,
    ) -> Result<v1::SplitShardResponse, Fault> {
        self.check_initialized()?;
        let (shard, index) = self.shard_on_ring(request.shard)?;
        if request.at.is_none() && request.by() == v1::SplitBy::Load {
            let message = "the fake cluster does not measure load";
            return Err(Fault::new(Reason::Unsupported, message));
        }
        let half = shard.end.wrapping_sub(shard.start) / 2;
        let half = if shard.start == shard.end { 1 << 63 } else { half };
        let at = request.at.unwrap_or(shard.start.wrapping_add(half));
        if at <= shard.start || (shard.end != 0 && at >= shard.end) {
            return Err(Fault::invalid(
                "at",
                "the position must be inside the arc and after its start",
            ));
        }
        let mut response = v1::SplitShardResponse {
            operation: None,
            at,
            start: shard.start,
            end: shard.end,
            bytes: 0,
        };
        if request.validate_only {
            return Ok(response);
        }
        let map = self.wire_map();
        let ids = map.shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.id);
        let replica = 1 + ids.max().unwrap_or(0);
        let child = 1 + map.shards.iter().map(|shard| shard.id).max().unwrap_or(0);
        let mut new_shard =
            v1::Shard { id: child, start: at, epoch: shard.epoch + 1, ..shard.clone() };
        (replica..).zip(&mut new_shard.replicas).for_each(|(id, replica)| replica.id = id);
        let replicas = new_shard.replicas.clone();
        self.change_map(|map| {
            map.epoch += 1;
            (map.shards[index].end, map.shards[index].epoch) = (at, shard.epoch + 1);
            map.shards.insert(index + 1, new_shard);
        });
        let group = self.groups.get(&ShardId(shard.id)).map(FakeGroup::child).unwrap_or_default();
        self.groups.insert(ShardId(child), group);
        let split = v1::ShardSplit {
            shard: shard.id,
            at,
            step: v1::SplitStep::Done.into(),
            child,
            replicas,
            by: request.by,
            ..Default::default()
        };
        let operation = self.record(v1::ClusterOperation {
            kind: v1::OperationKind::Split.into(),
            split: Some(split),
            ..Default::default()
        });
        response.operation = Some(operation);
        Ok(response)
    }

    pub(super) fn merge_shards(
        &mut self,
        request: &v1::MergeShardsRequest,
    ) -> Result<v1::MergeShardsResponse, Fault> {
        self.check_initialized()?;
        let (left, index) = self.shard_on_ring(request.left)?;
        let (right, _) = self.shard_on_ring(request.right)?;
        if left.ring != right.ring || left.end == 0 || left.end != right.start {
            let message = "only a shard and its right neighbour merge";
            return Err(Fault::invalid("right", message));
        }
        let mut response = v1::MergeShardsResponse {
            operation: None,
            moves: Vec::new(),
            start: left.start,
            end: right.end,
        };
        if request.validate_only {
            return Ok(response);
        }
        self.change_map(|map| {
            map.epoch += 1;
            let epoch = left.epoch.max(right.epoch) + 1;
            (map.shards[index].end, map.shards[index].epoch) = (right.end, epoch);
            map.shards.remove(index + 1);
        });
        if let Some(absorbed) = self.groups.remove(&ShardId(right.id)) {
            self.groups.entry(ShardId(left.id)).or_default().absorb(absorbed);
        }
        let merge = v1::ShardMerge {
            left: left.id,
            right: right.id,
            step: v1::MergeStep::Done.into(),
            boundary: right.start,
            ..Default::default()
        };
        let operation = self.record(v1::ClusterOperation {
            kind: v1::OperationKind::Merge.into(),
            merge: Some(merge),
            ..Default::default()
        });
        response.operation = Some(operation);
        Ok(response)
    }

    /// Lists the operation `id`, or all of them for 0, newest first.
    pub(super) fn list_operations(&self, id: u64) -> Result<v1::ListOperationsResponse, Fault> {
        self.check_initialized()?;
        let matching = self.operations.iter().rev().filter(|it| id == 0 || it.id == id);
        let operations = matching.cloned().collect();
        Ok(v1::ListOperationsResponse { operations, ..Default::default() })
    }

    /// Records a completed operation under a new id.
    fn record(&mut self, operation: v1::ClusterOperation) -> v1::ClusterOperation {
        let now = self.now_ms();
        let operation = v1::ClusterOperation {
            id: self.operations.len() as u64 + 1,
            state: v1::OperationState::Done.into(),
            began_ms: now,
            ended_ms: now,
            ..operation
        };
        self.operations.push(operation.clone());
        operation
    }

    /// Returns a data shard and its index in the map.
    fn shard_on_ring(&self, id: u64) -> Result<(v1::Shard, usize), Fault> {
        let map = self.wire_map();
        let index = map.shards.iter().position(|shard| shard.id == id && id != 0);
        let unknown = || {
            let message = format!("there is no shard s{id}");
            Fault::new(Reason::UnknownShard, message).with(metadata::SHARD, id)
        };
        let index = index.ok_or_else(unknown)?;
        Ok((map.shards[index].clone(), index))
    }
}
