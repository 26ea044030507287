//! Divides a `BatchGet` among its shards, and joins their responses.

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{META_SHARD, ShardId};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};

use super::consistency::required_consistency;
use super::context::{Origin, RequestContext};
use super::error::mismatched;
use super::response::payload_bytes;
use super::router::Router;
use super::shard_request;
use super::trace::RequestTrace;

/// Maximum shards that one `BatchGet` reads concurrently.
const SHARD_CONCURRENCY: usize = 32;
/// Maximum times that a `BatchGet` is partitioned by shard while ownership keeps changing.
const PARTITIONINGS_MAX: usize = 3;

impl Router {
    /// Reads keys from any shards and returns them in request order.
    pub(super) fn batch_get<'a>(
        &'a self,
        request: &'a v1::BatchGetRequest,
        ctx: &'a RequestContext,
        trace: &'a mut RequestTrace,
    ) -> BoxFuture<'a, Result<Answer, Fault>> {
        Box::pin(self.batch_get_unboxed(request, ctx, trace))
    }

    async fn batch_get_unboxed(
        &self,
        request: &v1::BatchGetRequest,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        limits::check_batch_get(&request.keys)?;
        // Invalid read options are invalid for every shard.
        required_consistency(request.read.as_ref(), (META_SHARD, 0), None)?;
        self.check_fence(&request.keyspace, ctx).await?;
        for _ in 1..PARTITIONINGS_MAX {
            match self.batch_get_once(request, ctx, trace).await {
                Err(fault) if fault.reason == Reason::StaleRoute && ctx.origin != Origin::Peer => {
                    self.refresh(ctx.deadline).await;
                }
                Err(fault) if fault.reason == Reason::UnknownKeyspace => {
                    self.refresh(ctx.deadline).await;
                }
                result => return result,
            }
        }
        self.batch_get_once(request, ctx, trace).await
    }

    async fn batch_get_once(
        &self,
        request: &v1::BatchGetRequest,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let map = self.current_map()?;
        let keyspace = shard_request::open_keyspace(&map, &request.keyspace, ctx.origin)?;
        let mut parts: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (index, key) in request.keys.iter().enumerate() {
            parts.entry(map.locate_key(keyspace, key).id).or_default().push(index);
        }
        let parts: Vec<_> = parts.into_values().collect();
        let read_part = |indexes: Vec<usize>| async move {
            let keys = indexes.iter().map(|index| request.keys[*index].clone()).collect();
            let (keyspace, read) = (request.keyspace.clone(), request.read.clone());
            let part = Operation::BatchGet(v1::BatchGetRequest { keyspace, keys, read });
            let mut trace = self.new_trace(ctx.trace);
            let response = self.execute_with_retries(&part, ctx, false, None, &mut trace).await;
            response.map(|response| (indexes, response, trace))
        };
        let mut responses =
            stream::iter(parts.into_iter().map(read_part)).buffer_unordered(SHARD_CONCURRENCY);
        let mut items = vec![v1::BatchGetItem::default(); request.keys.len()];
        let mut bytes = 0;
        while let Some(part) = responses.next().await {
            let (indexes, response, part_trace) = part?;
            // Keep the trace of the slowest part.
            *trace = part_trace;
            bytes += payload_bytes(&response) as usize;
            limits::check_batch_get_answer(bytes)?;
            let Answer::BatchGet(found) = response else {
                return Err(mismatched());
            };
            if found.items.len() != indexes.len() {
                return Err(mismatched());
            }
            indexes.into_iter().zip(found.items).for_each(|(index, item)| items[index] = item);
        }
        Ok(Answer::BatchGet(v1::BatchGetResponse { items }))
    }
}
