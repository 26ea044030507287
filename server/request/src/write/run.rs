//! Batches the puts of one pipeline message. Puts for a shard led by this node share their first
//! attempt: its checks of the shard, its timer and its wake-up.
//!
//! Each put keeps its own id, deadline, grants, charge, turn, permit and response. A put that the
//! batch does not accept takes the single-operation path, which reports any error. One whose
//! attempt fails continues in the router's retry loop, after the others have their responses.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{KeyspaceId, ShardId, ShardMap};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::command::Write;
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use coracle_server_security::access::Rights;
use coracle_server_security::limit::Turn;
use coracle_storage_env::Mutant;
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use tokio::time::Instant;

use crate::admission::Permit;
use crate::call::context::RequestContext;
use crate::call::growth::Growth;
use crate::call::response::{self, WriteKind, payload_bytes};
use crate::call::trace::{RequestTrace, TraceStep};
use crate::entry::authorize::may_batch;
use crate::route::Router;
use crate::route::shard_request::{self, ShardOp};
use crate::route::spans::RequestSpan;
use crate::route::write_tracker::Period;

/// Puts per batch; further ones begin another. A batch starts only once its pipeline has room for
/// all of its puts.
const PUT_BATCH_MAX: usize = 64;
/// Largest value of a batched put, with its condition; larger ones are served individually. A batch
/// responds when its last put is applied, so it should fit one entry.
const VALUE_BYTES_MAX: usize = 8 << 10;

/// The result of a put, like that of [`Router::serve_client`].
pub type PutResult = Result<(Answer, Permit), Fault>;

/// Groups the puts of a message by shard, keyspace and timeout. Returns each batch's shard and the
/// indexes of its puts. Leaves out puts without a request id.
pub fn group_puts(
    map: Option<&ShardMap>,
    message: &[v1::PipelineRequest],
) -> Vec<(ShardId, Vec<usize>)> {
    let (mut open, mut batches) = (BTreeMap::new(), Vec::new());
    for (index, request) in message.iter().enumerate() {
        let Some(operation @ Operation::Put(put)) = &request.operation else { continue };
        let bytes = put.value.len() + put.condition.as_ref().map_or(0, Message::encoded_len);
        if request.needs != 0 || put.request_id.is_none() || bytes > VALUE_BYTES_MAX {
            continue;
        }
        let routed = put.route.map(|route| route.shard).filter(|shard| *shard != 0).map(ShardId);
        let located = || shard_request::shard_of_first_key(map?, operation);
        let Some(shard) = routed.or_else(located) else { continue };
        let indexes: &mut Vec<usize> =
            open.entry((shard, request.timeout_ms, put.keyspace.as_str())).or_default();
        if indexes.len() == PUT_BATCH_MAX {
            batches.push((shard, std::mem::take(indexes)));
        }
        indexes.push(index);
    }
    batches.extend(open.into_iter().map(|((shard, ..), indexes)| (shard, indexes)));
    batches
}

/// Admitted puts of one shard, keyspace and deadline. Each has a tag `T` that returns with its
/// result.
pub struct PutBatch<'a, T> {
    router: &'a Router,
    rights: &'a Rights,
    ctx: RequestContext,
    began: Instant,
    map: Arc<ShardMap>,
    group: Arc<Group>,
    /// The epoch in the replica's descriptor.
    epoch: u64,
    keyspace: KeyspaceId,
    puts: Vec<AdmittedPut<T>>,
    /// The write of each of `puts`.
    writes: Vec<Write>,
    /// Set until the shared attempt ends.
    tracked: Option<Arc<Period>>,
}

struct AdmittedPut<T> {
    tag: T,
    operation: Operation,
    permit: Permit,
    span: RequestSpan,
    _turn: Turn,
}

impl<'a, T> PutBatch<'a, T> {
    /// Begins an empty batch for a result of [`group_puts`]. Returns `None` if this node does not
    /// lead the shard, or the puts would be refused or audited.
    pub fn begin(
        router: &'a Router,
        rights: &'a Rights,
        shard: ShardId,
        requests: &[v1::PipelineRequest],
        ctx: RequestContext,
    ) -> Option<Self> {
        let first = requests.first()?;
        let name = shard_request::requested_keyspace(first.operation.as_ref()?)?;
        // Before the map is read: see `await_older_requests`.
        let tracked = Some(router.writes.begin());
        let map = router.map().current()?;
        let keyspace = shard_request::open_keyspace(&map, name, ctx.origin).ok()?.id;
        let group = router.parts.host.group(shard).filter(|group| group.leads())?;
        let epoch = group.descriptor()?.epoch;
        router.check_writable(&map, &group, keyspace, Growth::Adds).ok()?;
        (!rights.audits(keyspace.0, true)).then(|| PutBatch {
            router,
            rights,
            ctx: ctx.pipelined(first.timeout_ms).authorized_for(rights, keyspace.0),
            began: Instant::now(),
            map,
            group,
            epoch,
            keyspace,
            puts: Vec::with_capacity(requests.len()),
            writes: Vec::with_capacity(requests.len()),
            tracked,
        })
    }

    /// Takes the put out of `request`, and charges it. Returns false, with `request` unchanged and
    /// not charged, if the put needs the single-operation path. Fails if a limit refuses it, which
    /// is final: each refusal counts as demand and reserves a time for the retry.
    pub fn add(
        &mut self,
        request: &mut v1::PipelineRequest,
        tag: impl FnOnce(&Operation) -> T,
    ) -> Result<bool, Fault> {
        let bytes = request.encoded_len() as u64;
        let Some(put) = &request.operation else { return Ok(false) };
        let Some((mut write, permit, _turn)) = self.admit(put, bytes) else { return Ok(false) };
        // Last, because the single-operation path would charge the put again.
        self.router.charge(self.rights, put, self.keyspace.0, bytes)?;
        let mut operation = request.operation.take().expect("it was admitted");
        if let Some(Some(id)) = shard_request::request_id(&mut operation) {
            self.rights.separate_id(id, self.ctx.id_secret);
            write.id.client = id.client;
        }
        if Mutant::BatchSharesId.enabled()
            && let Some(first) = self.writes.first()
        {
            write.id = first.id;
        }
        self.writes.push(write);
        let parent = TraceContext::decode(&request.trace_context);
        let span = self.router.begin_span(parent, self.ctx.origin);
        self.puts.push(AdmittedPut { tag: tag(&operation), operation, permit, span, _turn });
        Ok(true)
    }

    fn admit(&self, operation: &Operation, bytes: u64) -> Option<(Write, Permit, Turn)> {
        let keyspace = self.keyspace.0;
        if !matches!(operation, Operation::Put(_)) || !may_batch(self.rights, operation, keyspace) {
            return None;
        }
        let resolved = shard_request::resolve(&self.map, operation, self.ctx.origin).ok()?;
        let is_here = resolved.shard == self.group.shard() && resolved.keyspace == self.keyspace;
        if !is_here || resolved.differs_from(&self.map) {
            return None;
        }
        shard_request::check_epoch(&self.map, &resolved, Some(self.epoch)).ok()?;
        let ShardOp::Write { write, .. } = resolved.op else { return None };
        let turn = self.rights.account().try_turn(keyspace)?;
        let permit = self.router.admission().admit(bytes).ok()?;
        Some((write, permit, turn))
    }

    /// Serves the puts, and passes their results to `respond` as they become ready.
    pub async fn serve(mut self, mut respond: impl FnMut(Vec<(T, PutResult)>)) {
        if self.puts.is_empty() {
            return;
        }
        let (router, shard) = (self.router, self.group.shard());
        let writes = std::mem::take(&mut self.writes);
        router.sample_writes(shard, self.keyspace, &writes, self.began);
        router.parts.loads.count(shard, 0, writes.len() as u64);
        let mut results = self.group.write_all(writes, self.ctx.deadline).await;
        if Mutant::BatchSwapsAnswers.enabled() {
            results.reverse();
        }
        drop(self.tracked.take());
        let served = router.served(&self.group, Position::default(), true);
        let is_slow = self.began.elapsed() >= router.parts.slow_threshold;
        let (mut ready, mut failed) = (Vec::with_capacity(results.len()), Vec::new());
        for (put, written) in std::mem::take(&mut self.puts).into_iter().zip(results) {
            let mut trace = router.new_trace(put.span.context);
            trace.shard = Some(shard);
            let result = match written {
                Ok(written) => {
                    router.trace_write(put.span.context, shard, &written);
                    // A trace allocates, and only a slow request shows it.
                    if is_slow {
                        trace.add(TraceStep::Queue, written.queued);
                        trace.add(TraceStep::Replicate, written.replicated);
                    }
                    response::write_response(written.reply, WriteKind::Put, served, &self.map)
                }
                Err(error) => Err(router.to_api_error(&self.map, shard, &self.group, error.into())),
            };
            match result {
                Ok(response) => {
                    ready.push(self.finish(put, Ok(response), is_slow.then_some(trace)))
                }
                Err(fault) => failed.push((put, fault, trace)),
            }
        }
        respond(ready);
        if failed.is_empty() {
            return;
        }
        let mut retries = FuturesUnordered::new();
        for (put, fault, trace) in failed {
            retries.push(self.retry(put, fault, trace));
        }
        while let Some(result) = retries.next().await {
            respond(vec![result]);
        }
    }

    /// Continues a put whose first attempt ended with `fault`, under the same id.
    async fn retry(
        &self,
        put: AdmittedPut<T>,
        fault: Fault,
        mut trace: RequestTrace,
    ) -> (T, PutResult) {
        trace.add(TraceStep::FailedAttempt, self.began.elapsed());
        let ctx = RequestContext { trace: put.span.context, ..self.ctx };
        let (operation, ctx) = (&put.operation, &ctx);
        let result =
            self.router.execute_with_retries(operation, ctx, false, Some(fault), &mut trace).await;
        self.finish(put, result, Some(trace))
    }

    /// Charges a put's response and ends its turn. `trace` is set if the put may have been slow.
    fn finish(
        &self,
        put: AdmittedPut<T>,
        result: Result<Answer, Fault>,
        trace: Option<RequestTrace>,
    ) -> (T, PutResult) {
        let reason = result.as_ref().err().map(|fault| fault.reason);
        self.router.end_span(&put.span, "put", self.began, reason, Some(self.group.shard()));
        if let Some(trace) = trace {
            let ctx = RequestContext { trace: put.span.context, ..self.ctx };
            let key_bytes = shard_request::first_key(&put.operation).map_or(0, |(_, it)| it.len());
            self.router.log_if_slow("put", self.began, reason, key_bytes, &ctx, &trace);
        }
        if let Ok(response) = &result {
            self.rights.charge_response(self.keyspace.0, (0, payload_bytes(response)));
        }
        let AdmittedPut { tag, permit, .. } = put;
        (tag, result.map(|response| (response, permit)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(shard: u64, timeout_ms: u64, change: fn(&mut v1::PutRequest)) -> v1::PipelineRequest {
        let mut put = v1::PutRequest {
            route: Some(v1::Route { shard, shard_epoch: 1 }),
            request_id: Some(v1::RequestId::default()),
            ..Default::default()
        };
        change(&mut put);
        let operation = Some(Operation::Put(put));
        v1::PipelineRequest { timeout_ms, operation, ..Default::default() }
    }

    #[test]
    fn a_batch_has_one_shard_keyspace_and_timeout() {
        let message = [
            put(1, 50, |_| {}),
            put(2, 50, |_| {}),
            put(1, 51, |_| {}),
            put(1, 50, |put| put.keyspace = "other".to_owned()),
            put(1, 50, |put| put.request_id = None),
            put(1, 50, |put| put.value = vec![0; VALUE_BYTES_MAX + 1].into()),
            v1::PipelineRequest { needs: 1, ..put(1, 50, |_| {}) },
            put(1, 50, |_| {}),
            put(1, 50, |put| {
                let kind = Some(v1::condition::Kind::IfValue(vec![0; VALUE_BYTES_MAX].into()));
                put.condition = Some(v1::Condition { kind });
            }),
        ];
        let expected = [(1, vec![0, 7]), (1, vec![3]), (1, vec![2]), (2, vec![1])];
        let expected = expected.map(|(shard, indexes)| (ShardId(shard), indexes));
        assert_eq!(group_puts(None, &message), expected);
    }

    #[test]
    fn a_full_batch_begins_another() {
        let batches = group_puts(None, &vec![put(1, 50, |_| {}); PUT_BATCH_MAX + 1]);
        let sizes: Vec<usize> = batches.iter().map(|(_, indexes)| indexes.len()).collect();
        assert_eq!(sizes, [PUT_BATCH_MAX, 1]);
    }
}
