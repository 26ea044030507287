//! Validates and answers operators' split and merge requests, on the controller.
//!
//! An accepted request becomes an operation.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_server_planner::decide::reshape_records::{self, SplitSpec};
use coracle_server_planner::decide::{auto_split, merge_step, reshape};
use coracle_server_planner::record_set::RecordSet;

use crate::api::Api;
use crate::reply::{conflict, encode, invalid};

impl Api<'_> {
    /// Handles a split request.
    pub(crate) async fn handle_split(
        &self,
        request: v1::SplitShardRequest,
        request_id: u64,
    ) -> Result<Bytes, Fault> {
        let records = self.records.load().await?;
        if let Some(operation) = already_started(&records, request_id) {
            return encode(&split_retry_reply(&records, operation));
        }
        let shard = find(&records, request.shard)?;
        let points = self.controller.split_points(&records, shard.id).await;
        let bytes = points.as_ref().map_or(0, |points| points.bytes);
        let by = match (request.at, request.by()) {
            (Some(_), _) => v1::SplitBy::Unspecified,
            (None, v1::SplitBy::Load) => v1::SplitBy::Load,
            (None, _) => v1::SplitBy::Size,
        };
        let at = match request.at {
            Some(at) => at,
            None => points
                .and_then(|points| {
                    auto_split::split_point(shard, &points, by).map_err(|why| why.text)
                })
                .map_err(conflict)?,
        };
        if !reshape::is_inside(shard, at) {
            let why = format!(
                "{at:016x} is not inside the arc of s{}: it must be strictly between {:016x} \
                 and {:016x}",
                shard.id, shard.start, shard.end
            );
            return Err(invalid(why));
        }
        let mut response = v1::SplitShardResponse {
            operation: None,
            at,
            start: shard.start,
            end: shard.end,
            bytes,
        };
        if request.validate_only {
            let free = reshape_records::check_can_reshape(&records, &[shard.id]);
            free.map_err(conflict)?;
            return encode(&response);
        }
        let now_ms = self.records.now_ms();
        let spec = SplitSpec { shard: shard.id, at, by, ..SplitSpec::default() };
        let started = self.change_once(request_id, |records| {
            reshape_records::begin_split(records, spec, now_ms).map_err(conflict)
        });
        response.operation = Some(started.await?);
        encode(&response)
    }

    /// Handles a merge request.
    pub(crate) async fn handle_merge(
        &self,
        request: v1::MergeShardsRequest,
        request_id: u64,
    ) -> Result<Bytes, Fault> {
        let records = self.records.load().await?;
        if let Some(operation) = already_started(&records, request_id) {
            return encode(&merge_retry_reply(&records, operation));
        }
        let (left, right) = (find(&records, request.left)?, find(&records, request.right)?);
        let pair = (left.id, right.id);
        reshape_records::check_merge(&records, pair).map_err(invalid)?;
        let (right_bytes, is_cleaned) = {
            let observed = self.observed.lock();
            let bytes = observed.bytes.get(&right.id).copied().unwrap_or(0);
            (bytes, observed.cleaned.contains(&right.id))
        };
        // A size that includes out-of-range keys is not checked.
        let sized = merge_step::check_size(right.id, if is_cleaned { right_bytes } else { 0 });
        sized.map_err(conflict)?;
        let moves =
            merge_step::colocation_moves(left, right).into_iter().map(|(from_node, to_node)| {
                let bytes = if to_node == 0 { 0 } else { right_bytes };
                v1::PlannedMove { shard: right.id, from_node, to_node, bytes }
            });
        let mut response = v1::MergeShardsResponse {
            operation: None,
            moves: moves.collect(),
            start: left.start,
            end: right.end,
        };
        if request.validate_only {
            let free = reshape_records::check_can_reshape(&records, &[left.id, right.id]);
            free.map_err(conflict)?;
            return encode(&response);
        }
        let now_ms = self.records.now_ms();
        let started = self.change_once(request_id, |records| {
            reshape_records::begin_merge(records, pair, 0, now_ms).map_err(conflict)
        });
        response.operation = Some(started.await?);
        encode(&response)
    }
}

/// Returns the operation that this request already started, if still recorded.
fn already_started(records: &RecordSet, request: u64) -> Option<&v1::ClusterOperation> {
    records.operations.find(records.operations.find_request(request)?)
}

/// Builds the reply to a retried split request, at any stage of the split.
fn split_retry_reply(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
) -> v1::SplitShardResponse {
    let split = operation.split.clone().unwrap_or_default();
    let shard = |id: u64| find(records, id).ok();
    let (parent, child) = (shard(split.shard), shard(split.child));
    v1::SplitShardResponse {
        operation: Some(operation.clone()),
        at: split.at,
        start: parent.map_or(0, |parent| parent.start),
        end: child.filter(|_| split.child != 0).or(parent).map_or(0, |last| last.end),
        bytes: 0,
    }
}

/// Builds the reply to a retried merge request.
fn merge_retry_reply(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
) -> v1::MergeShardsResponse {
    let merge = operation.merge.clone().unwrap_or_default();
    let shard = |id: u64| find(records, id).ok();
    let (left, right) = (shard(merge.left), shard(merge.right));
    v1::MergeShardsResponse {
        operation: Some(operation.clone()),
        moves: Vec::new(),
        start: left.map_or(0, |left| left.start),
        end: right.or(left).map_or(0, |last| last.end),
    }
}

fn find(records: &RecordSet, id: u64) -> Result<&v1::Shard, Fault> {
    let shard = records.map.shards.iter().find(|shard| shard.id == id);
    shard.ok_or_else(|| Fault::new(Reason::UnknownShard, format!("there is no shard s{id}")))
}
