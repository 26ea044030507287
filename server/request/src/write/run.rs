//! Lets the writes of a run share their first attempt, if this node leads their shard: its checks of
//! the shard, its timer and its wake-up.
//!
//! Each write keeps its own id and response. One that the attempt does not accept goes through the
//! router, which reports any error. One whose attempt fails continues in the router's retry loop,
//! after the others have their responses.

use std::sync::Arc;

use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_raft::command::Write;
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use coracle_storage_env::Mutant;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::Writes;
use crate::call::fields::{request_id, requested_keyspace, shard_of};
use crate::call::growth::Growth;
use crate::call::request_ids::IssuedId;
use crate::call::response::{WriteKind, write_response};
use crate::call::trace::TraceStep;
use crate::call::{Call, Respond};
use crate::route::Router;
use crate::route::feature::Feature;
use crate::route::write_tracker::Period;

/// The writes of a run that share an attempt.
pub(crate) struct SharedWrite<'a> {
    router: &'a Router,
    map: Arc<ShardMap>,
    group: Arc<Group>,
    keyspace: KeyspaceId,
    /// With the id that this node has issued, if the call came without one.
    calls: Vec<(&'a mut Call, WriteKind, Option<IssuedId>)>,
    /// The write of each of `calls`. Never empty.
    writes: Vec<Write>,
    tracked: Arc<Period>,
}

impl Writes {
    /// Takes the writes that can share an attempt out of a run, whose calls have one deadline.
    pub(crate) fn share<'a>(
        router: &'a Router,
        run: &mut Vec<&'a mut Call>,
    ) -> Option<SharedWrite<'a>> {
        let first = run.first().filter(|call| !call.ctx.remaining().is_zero())?;
        // Before the map is read: see `await_older_requests`.
        let tracked = router.writes.begin();
        let map = router.map().current()?;
        let shard = shard_of(Some(&map), &first.operation)?;
        let group = router.parts.host.group(shard).filter(|group| group.leads())?;
        let keyspace = map.requested_keyspace(requested_keyspace(&first.operation)?)?.0.id;
        // A shard that accepts new data accepts every write.
        router.check_writable(&map, &group, keyspace, Growth::Adds).ok()?;
        let descriptor = group.descriptor()?;
        let resolve = |Call { operation, ctx, .. }: &Call| {
            let (place, work) = Writes.resolve(&map, operation, ctx.origin).ok()?;
            let is_here = place.shard == shard && place.keyspace == keyspace;
            (is_here && place.check(&map, Some(&descriptor), ctx.keyspace_id).is_ok())
                .then_some(work)
        };
        let (mut calls, mut writes) =
            (Vec::with_capacity(run.len()), Vec::with_capacity(run.len()));
        for call in std::mem::take(run) {
            let issued = router.assign_id(&mut call.operation);
            let Some((write, kind)) = resolve(call) else {
                // The router must know that the id is this node's, so it issues another.
                if let Some((id, _)) = request_id(&mut call.operation).zip(issued) {
                    *id = None;
                }
                run.push(call);
                continue;
            };
            calls.push((call, kind, issued));
            writes.push(write);
        }
        let first_id = writes.first()?.id;
        if Mutant::BatchSharesId.enabled() {
            writes.iter_mut().for_each(|write| write.id = first_id);
        }
        Some(SharedWrite { router, map, group, keyspace, calls, writes, tracked })
    }
}

impl SharedWrite<'_> {
    /// Proposes the writes, and responds as their results become ready.
    pub(crate) async fn serve(self, respond: Respond<'_>) {
        let SharedWrite { router, map, group, keyspace, calls, writes, tracked } = self;
        let (shard, began) = (group.shard(), Instant::now());
        router.sample_writes(shard, keyspace, &writes, began);
        router.parts.loads.count(
            shard,
            0,
            writes.iter().map(|it| it.operations.len() as u64).sum(),
        );
        let mut results = group.write_all(writes, calls[0].0.ctx.deadline).await;
        if Mutant::BatchSwapsAnswers.enabled() {
            results.reverse();
        }
        drop(tracked);
        let served = router.served(&group, Position::default(), true);
        let is_slow = began.elapsed() >= router.parts.slow_threshold;
        let (mut ready, mut failed) = (Vec::with_capacity(results.len()), Vec::new());
        for ((call, kind, issued), written) in calls.into_iter().zip(results) {
            let mut observed = router.observe(&call.operation, &call.ctx, began);
            observed.trace.shard = Some(shard);
            let result = match written {
                Ok(written) => {
                    router.trace_write(observed.ctx.trace, shard, &written);
                    // A trace allocates, and only a slow request shows it.
                    if is_slow {
                        observed.trace.add(TraceStep::Queue, written.queued);
                        observed.trace.add(TraceStep::Replicate, written.replicated);
                    }
                    write_response(written.reply, kind, served, &map)
                }
                Err(error) => Err(router.to_api_error(&map, shard, &group, error.into())),
            };
            if let Err(fault) = result {
                observed.trace.add(TraceStep::FailedAttempt, began.elapsed());
                failed.push(async move {
                    let Call { index, operation, .. } = call;
                    (
                        *index,
                        router.complete(&Writes, operation, issued, Some(fault), observed).await,
                    )
                });
                continue;
            }
            router.count_conflict(&call.operation, &call.ctx, &result);
            router.conclude(&observed, &result);
            ready.push((call.index, result));
        }
        respond(ready);
        if failed.is_empty() {
            return;
        }
        let mut retries: FuturesUnordered<_> = failed.into_iter().collect();
        while let Some(result) = retries.next().await {
            respond(vec![result]);
        }
    }
}
