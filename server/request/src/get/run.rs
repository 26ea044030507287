//! Batches the gets of one pipeline message. Gets for a shard led by this node share one read,
//! which costs little more than a single get. Special cases (read options, a moving shard, a limit,
//! an entity lock, a key that may wait for a slow disk) fall back to the single-operation path.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::limits;
use coracle_proto::shard_map::{Keyspace, KeyspaceId, ShardId};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::group::Group;
use coracle_server_security::access::Rights;
use tokio::time::Instant;

use super::consistency::{Lookup, ReadConsistency};
use super::read::GET_BATCH_MAX;
use crate::admission::Permit;
use crate::call::context::{Origin, RequestContext};
use crate::call::response::value_bytes;
use crate::call::trace::{RequestTrace, TraceStep};
use crate::entry::authorize::may_batch;
use crate::route::Router;
use crate::route::rings;
use crate::route::shard_request::open_keyspace;

/// Gets of one shard and keyspace, at least two.
pub struct GetBatch {
    group: Arc<Group>,
    shard: ShardId,
    keyspace: KeyspaceId,
    lookup: Lookup,
    /// Whether it takes only cached keys, because any other could delay them all.
    is_selective: bool,
    /// Index of each get in its message.
    pub indexes: Vec<usize>,
}

impl GetBatch {
    fn new(group: Arc<Group>, shard: ShardId, keyspace: KeyspaceId, gets_max: usize) -> GetBatch {
        let capacity = gets_max.min(GET_BATCH_MAX);
        let lookup = Lookup {
            keys: Vec::with_capacity(capacity),
            consistency: ReadConsistency::Linearizable { expiry_version_min: 0 },
            // A linearizable read does not use it.
            readable_from: 0,
            // One locked key must not delay the other gets.
            waits: false,
        };
        let (is_selective, indexes) = (group.are_misses_slow(), Vec::with_capacity(capacity));
        GetBatch { group, shard, keyspace, lookup, is_selective, indexes }
    }

    /// Charges the gets, whose requests total `bytes`. Returns false if a limit refuses them.
    pub fn charge(&self, rights: &Rights, bytes: u64) -> bool {
        rights.charge(self.keyspace.0, (self.indexes.len() as u64, bytes), false).is_ok()
    }
}

impl Router {
    /// Groups the gets of a message into batches. Leaves out those that are refused or audited.
    pub fn batch_gets(&self, message: &[v1::PipelineRequest], rights: &Rights) -> Vec<GetBatch> {
        let Some(map) = self.map().current().filter(|_| message.len() > 1) else {
            return Vec::new();
        };
        let (mut open, mut full) = (BTreeMap::new(), Vec::new());
        // Consecutive gets nearly always name the same keyspace.
        let mut last: Option<(&str, &Keyspace)> = None;
        for (index, request) in message.iter().enumerate() {
            let Some(operation @ Operation::Get(get @ v1::GetRequest { read: None, .. })) =
                request.operation.as_ref().filter(|_| request.needs == 0)
            else {
                continue;
            };
            if last.is_none_or(|(name, _)| name != get.keyspace) {
                let opened = open_keyspace(&map, &get.keyspace, Origin::Client).ok();
                last = opened.map(|keyspace| (get.keyspace.as_str(), keyspace));
            }
            let Some((_, keyspace)) = last else { continue };
            if limits::check_key(&get.key).is_err() || !may_batch(rights, operation, keyspace.id.0)
            {
                continue;
            }
            let shard = match get.route {
                Some(route) if route.shard != 0 => ShardId(route.shard),
                _ => map.locate_key(keyspace, &get.key).id,
            };
            let remaining = message.len() - index;
            let batch_if_leader = || {
                let group = self.parts.host.group(shard).filter(|group| group.leads())?;
                let is_in_ring = rings::may_serve(rings::of_group(&group)?, keyspace.ring);
                is_in_ring.then(|| GetBatch::new(group, shard, keyspace.id, remaining))
            };
            let gets = open.entry((shard, keyspace.id)).or_insert_with(batch_if_leader);
            let Some(batch) = gets else { continue };
            if batch.is_selective && !batch.group.has_row(keyspace.id.0, &get.key) {
                continue;
            }
            batch.lookup.keys.push((map.position_of(keyspace, &get.key).0, get.key.clone()));
            batch.indexes.push(index);
            if batch.indexes.len() == GET_BATCH_MAX {
                let next = GetBatch::new(batch.group.clone(), shard, keyspace.id, remaining - 1);
                full.push(std::mem::replace(batch, next));
            }
        }
        let rest = open.into_values().flatten().filter(|gets| gets.indexes.len() > 1);
        full.into_iter().chain(rest).collect()
    }

    /// Records the spans of the sampled gets in a batch that was just served.
    pub fn trace_gets(&self, batch: &GetBatch, requests: &[v1::PipelineRequest], began: Instant) {
        if self.tracer.get().is_none() {
            return;
        }
        for request in requests {
            let parent = TraceContext::decode(&request.trace_context);
            let span = self.begin_span(parent, Origin::Client);
            self.end_span(&span, "get", began, None, Some(batch.shard));
        }
    }

    /// Serves a charged batch of `bytes`, and returns the responses with their permit. On `None`,
    /// the caller serves each get individually, which reports any error.
    pub async fn serve_get_batch(
        &self,
        rights: &Rights,
        batch: &GetBatch,
        bytes: u64,
        ctx: &RequestContext,
    ) -> Option<(Vec<v1::GetResponse>, Permit)> {
        let began = Instant::now();
        let count = batch.indexes.len();
        let keyspace = batch.keyspace.0;
        let mut turn = self.take_turn(rights, keyspace, bytes, ctx).await.ok()?;
        turn.add_operations(count - 1);
        let mut permit = self.parts.admission.admit_all(count, bytes).ok()?;
        let read = self.serve_read(&batch.group, batch.keyspace, &batch.lookup, ctx.deadline);
        let (entries, served, _) = read.await.ok()?;
        let response_bytes = entries.iter().map(value_bytes).sum::<usize>() as u64;
        permit.charge(response_bytes).ok()?;
        rights.charge_response(keyspace, (0, response_bytes));
        self.count_lookup(batch.shard, batch.keyspace, &batch.lookup, began);
        let mut trace = RequestTrace::default();
        trace.shard = Some(batch.shard);
        trace.add(TraceStep::Read, began.elapsed());
        let (_, first) = &batch.lookup.keys[0];
        self.log_if_slow("get", began, None, first.len(), ctx, &trace);
        let response = |entry| v1::GetResponse { entry, served: Some(served) };
        Some((entries.into_iter().map(response).collect(), permit))
    }
}
