//! Divides a `BatchGet` among its shards, and joins their responses at one version. See
//! [`coracle_proto::versions`].

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{META_SHARD, ShardId};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1, versions};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};

use super::Gets;
use super::consistency::required_consistency;
use crate::call::context::{Origin, RequestContext};
use crate::call::error::mismatched;
use crate::call::trace::RequestTrace;
use crate::route::attempts::Routed;
use crate::route::keyspaces::open_keyspace;

/// Maximum shards that one `BatchGet` reads concurrently.
const SHARD_CONCURRENCY: usize = 32;
/// Maximum times that a `BatchGet` is partitioned by shard while ownership keeps changing.
const PARTITIONINGS_MAX: usize = 3;

/// The keys of one shard, by their indexes in the request, and its response.
type Part = (Vec<usize>, v1::BatchGetResponse);

impl Gets {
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
        self.router.check_fence(&request.keyspace, ctx).await?;
        for _ in 1..PARTITIONINGS_MAX {
            match self.batch_get_once(request, ctx, trace).await {
                Err(fault) if fault.reason == Reason::StaleRoute && ctx.origin != Origin::Peer => {
                    self.router.refresh(ctx.deadline).await;
                }
                Err(fault) if fault.reason == Reason::UnknownKeyspace => {
                    self.router.refresh(ctx.deadline).await;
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
        let map = self.router.current_map()?;
        let keyspace = open_keyspace(&map, &request.keyspace, ctx.origin)?;
        let mut parts: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (index, key) in request.keys.iter().enumerate() {
            parts.entry(map.locate_key(keyspace, key).id).or_default().push(index);
        }
        let parts: Vec<_> = parts.into_values().collect();
        let mut oldest = 0;
        for _ in 0..versions::READS_MAX {
            let mut found = Vec::new();
            self.read_parts(request, parts.clone(), &mut found, ctx, trace).await?;
            let shared = versions::shared(found.iter().map(|(_, part)| part.versions));
            // The node that a request has entered chooses the version.
            let disagree = |it: &v1::VersionSpan| it.first > it.last && ctx.origin != Origin::Peer;
            let Some(at_version) = shared.filter(disagree).map(|it| it.first.max(oldest)) else {
                return Ok(joined(found, shared));
            };
            let behind =
                found.extract_if(.., |(_, part)| versions::ends_before(part.versions, at_version));
            let behind = behind.map(|(indexes, _)| indexes).collect();
            let read = Some(v1::ReadOptions { at_version, ..Default::default() });
            let again = v1::BatchGetRequest { read, ..request.clone() };
            match self.read_parts(&again, behind, &mut found, ctx, trace).await {
                Err(fault) if fault.reason == Reason::VersionGone => {
                    oldest = fault.number(metadata::OLDEST_VERSION).unwrap_or(0);
                }
                Err(fault) => return Err(fault),
                Ok(()) => {
                    let shared = v1::VersionSpan { first: at_version, last: at_version };
                    return Ok(joined(found, Some(shared)));
                }
            }
        }
        Err(versions::history_too_short())
    }

    /// Reads the keys of each part, and adds the responses to `found`.
    async fn read_parts(
        &self,
        request: &v1::BatchGetRequest,
        parts: Vec<Vec<usize>>,
        found: &mut Vec<Part>,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<(), Fault> {
        let read_part = |indexes: Vec<usize>| async move {
            let keys = indexes.iter().map(|index| request.keys[*index].clone()).collect();
            let (keyspace, read) = (request.keyspace.clone(), request.read.clone());
            let part = Operation::BatchGet(v1::BatchGetRequest { keyspace, keys, read });
            let mut trace = self.router.new_trace(ctx.trace);
            let response = self
                .router
                .execute_with_retries(
                    Routed { feature: self, operation: &part, ctx },
                    false,
                    None,
                    &mut trace,
                )
                .await;
            response.map(|response| (indexes, response, trace))
        };
        let mut responses =
            stream::iter(parts.into_iter().map(read_part)).buffer_unordered(SHARD_CONCURRENCY);
        let mut bytes: usize = found.iter().map(|(_, part)| value_bytes(part)).sum();
        let mut gone = Ok(());
        while let Some(part) = responses.next().await {
            let (indexes, response, part_trace) = match part {
                // The read wakes a quiet shard. All must have had one before the next attempt.
                Err(fault) if fault.reason == Reason::VersionGone => {
                    gone = Err(fault);
                    continue;
                }
                part => part?,
            };
            // Keep the trace of the slowest part.
            *trace = part_trace;
            let Answer::BatchGet(part) = response else {
                return Err(mismatched());
            };
            bytes += value_bytes(&part);
            limits::check_batch_get_answer(bytes)?;
            if part.items.len() != indexes.len() {
                return Err(mismatched());
            }
            found.push((indexes, part));
        }
        gone
    }
}

fn value_bytes(part: &v1::BatchGetResponse) -> usize {
    part.items.iter().flat_map(|item| &item.entry).map(|entry| entry.value.len()).sum()
}

/// Puts the items of all parts into the order of the request.
fn joined(parts: Vec<Part>, versions: Option<v1::VersionSpan>) -> Answer {
    let keys = parts.iter().map(|(indexes, _)| indexes.len()).sum();
    let mut items = vec![v1::BatchGetItem::default(); keys];
    for (indexes, part) in parts {
        indexes.into_iter().zip(part.items).for_each(|(index, item)| items[index] = item);
    }
    Answer::BatchGet(v1::BatchGetResponse { items, versions })
}
