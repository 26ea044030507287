//! Executes a request on a local replica: checks the write gate, calls the group, and builds the
//! response.

use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, ShardId, ShardMap};
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use coracle_raft::apply::Reply;
use coracle_raft::apply::history::{PIN_MS_MAX, PINS_MAX, PinOutcome, REVISION_DELETED};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{self, Pin};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use coracle_server_base::activity::Access;
use coracle_server_base::metrics::{ReadServed, Stage};
use tokio::time::Instant;

use super::Router;
use super::shard_request::{ShardOp, ShardRequest};
use super::target::leader_in;
use crate::call::context::RequestContext;
use crate::call::error::{self, ServeError};
use crate::call::growth::{Growth, growth_of};
use crate::call::response;
use crate::call::trace::{RequestTrace, TraceStep};
use crate::delete_range::step;
use crate::get::consistency::{Lookup, ReadConsistency};
use crate::get::read;
use crate::holds::scans::UNTIL_SCANS_END;
use crate::import;
use crate::scan::page::{self, PageSpec};

/// Retry delay when a group is at its pin limit; pins expire continually.
const PIN_LIMIT_RETRY: Duration = Duration::from_secs(1);

impl Router {
    /// Serves a request on a local replica, and traces a failed attempt.
    pub(crate) async fn serve_local(
        &self,
        map: &ShardMap,
        group: &Group,
        request: ShardRequest,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let began = Instant::now();
        let served = self.serve_op(map, group, request, ctx, trace).await;
        if served.is_err() {
            trace.add(TraceStep::FailedAttempt, began.elapsed());
        }
        served
    }

    async fn serve_op(
        &self,
        map: &ShardMap,
        group: &Group,
        request: ShardRequest,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let (began, deadline) = (Instant::now(), ctx.deadline);
        let to_fault = |error: ServeError| self.to_api_error(map, request.shard, group, error);
        match request.op {
            ShardOp::Get(lookup) => {
                let found = self.serve_read(group, request.keyspace, &lookup, deadline);
                let (mut entries, served, _) = found.await.map_err(to_fault)?;
                self.count_lookup(request.shard, request.keyspace, &lookup, began);
                trace.add(TraceStep::Read, began.elapsed());
                let (entry, served) = (entries.pop().flatten(), Some(served));
                Ok(Answer::Get(v1::GetResponse { entry, served }))
            }
            ShardOp::BatchGet(lookup) => {
                let found = self.serve_read(group, request.keyspace, &lookup, deadline);
                let (entries, served, validity) = found.await.map_err(to_fault)?;
                self.count_lookup(request.shard, request.keyspace, &lookup, began);
                trace.add(TraceStep::Read, began.elapsed());
                let item = |entry| v1::BatchGetItem { entry, served: Some(served) };
                let items = entries.into_iter().map(item).collect();
                let is_newest = matches!(lookup.consistency, ReadConsistency::Linearizable { .. });
                let versions = is_newest.then(|| validity.span(group, served.index));
                Ok(Answer::BatchGet(v1::BatchGetResponse { items, versions }))
            }
            ShardOp::Write { write, kind } => {
                self.check_writable(map, group, request.keyspace, growth_of(map, &write))?;
                let writes = std::slice::from_ref(&write);
                self.sample_writes(request.shard, request.keyspace, writes, began);
                let reply = self.write(group, request.shard, write, deadline, trace);
                let reply = reply.await.map_err(to_fault)?;
                let served = self.served(group, Position::default(), true);
                response::write_response(reply, kind, served, map)
            }
            ShardOp::Import(part) => {
                self.check_writable(map, group, request.keyspace, Growth::Adds)?;
                import::check_rule(map, group, &part)?;
                import::check_version(self, &part).map_err(to_fault)?;
                let served = Box::pin(import::serve(group, part, deadline));
                Ok(Answer::ImportArc(served.await.map_err(to_fault)?))
            }
            ShardOp::Commit(batch) => {
                Box::pin(self.serve_commit(map, group, (batch, request.epoch), ctx)).await
            }
            ShardOp::Step(step) => Box::pin(self.serve_step(map, group, *step, ctx)).await,
            ShardOp::Queue(call) => {
                let served =
                    self.serve_queue((map, group), (*call, request.epoch), deadline, trace);
                Box::pin(served).await.map(Answer::Queue)
            }
            _ => Box::pin(self.serve_uncommon(map, group, request, ctx, trace)).await,
        }
    }

    /// Counts the keys of a read that a local replica has served, and samples them.
    pub(crate) fn count_lookup(
        &self,
        shard: ShardId,
        keyspace: KeyspaceId,
        lookup: &Lookup,
        began: Instant,
    ) {
        self.parts.loads.count(shard, lookup.keys.len() as u64, 0);
        let keys = lookup.keys.iter().map(|(position, key)| (*position, &key[..]));
        self.activity().sample(shard, Access::read(keyspace), began, keys);
    }

    /// Checks that a local replica accepts writes to a keyspace.
    pub(crate) fn check_writable(
        &self,
        map: &ShardMap,
        group: &Group,
        keyspace: KeyspaceId,
        growth: Growth,
    ) -> Result<(), Fault> {
        let to_fault = |error: ServeError| self.to_api_error(map, group.shard(), group, error);
        check_not_deleted(group, keyspace).map_err(to_fault)?;
        check_fence_is_current(map, group, keyspace).map_err(to_fault)?;
        self.parts.gate.check(group.shard(), growth).map_err(|it| self.name_holders(it, keyspace))
    }

    /// Samples the keys of writes that a local replica begins to serve.
    pub(crate) fn sample_writes(
        &self,
        shard: ShardId,
        keyspace: KeyspaceId,
        writes: &[command::Write],
        began: Instant,
    ) {
        let keys = writes.iter().flat_map(|write| {
            write.operations.iter().map(move |operation| (write.position, &operation.key[..]))
        });
        self.activity().sample(shard, Access::write(keyspace), began, keys);
    }

    /// Proposes a write to a local replica and waits for its result.
    pub(crate) async fn write(
        &self,
        group: &Group,
        shard: ShardId,
        write: command::Write,
        deadline: Instant,
        trace: &mut RequestTrace,
    ) -> Result<Reply, ServeError> {
        self.parts.loads.count(shard, 0, write.operations.len() as u64);
        let written = group.write(write, deadline).await?;
        self.trace_write(trace.context(), shard, &written);
        trace.add(TraceStep::Queue, written.queued);
        trace.add(TraceStep::Replicate, written.replicated);
        Ok(written.reply)
    }

    /// Reads keys from a local replica.
    pub(crate) async fn serve_read(
        &self,
        group: &Group,
        keyspace: KeyspaceId,
        lookup: &Lookup,
        deadline: Instant,
    ) -> Result<(Vec<Option<v1::Entry>>, v1::Served, read::Validity), ServeError> {
        let (began, now_ms) = (Instant::now(), self.now_ms());
        // Do not evaluate expiry with a clock that is out of bounds. The group clock can only be
        // behind.
        let trusted_now_ms = self.parts.clock.check().map_or(0, |()| now_ms);
        let found = read::look_up(group, keyspace.0, lookup, trusted_now_ms, deadline).await?;
        // The replica may have applied the deletion while the read waited.
        check_not_deleted(group, keyspace)?;
        group.count_reads(lookup.keys.iter().map(|(position, _)| *position));
        self.stages.observe(Stage::Read, began.elapsed());
        let mut served = self.served(group, found.position, group.leads());
        served.judged_at = found.expiry_version;
        served.staleness_ms = match found.staleness {
            Some(age) => u64::try_from(age.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX),
            None => {
                match lookup.consistency {
                    ReadConsistency::Any => self.reads.count(ReadServed::Any, 1),
                    _ => self.reads.count(ReadServed::Session, 1),
                }
                // This replica may lack any write acknowledged after its group clock.
                let age_ms = now_ms.saturating_sub(HybridTime(found.clock).ms());
                age_ms + limits::CLOCK_BOUND.as_millis() as u64
            }
        };
        let entries = found.entries.into_iter().map(|found| found.map(response::entry));
        Ok((entries.collect(), served, found.validity))
    }

    /// Serves the less common request types, in a separate boxed future: see [`Router::execute`].
    async fn serve_uncommon(
        &self,
        map: &ShardMap,
        group: &Group,
        request: ShardRequest,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let (began, deadline) = (Instant::now(), ctx.deadline);
        let to_fault = |error: ServeError| self.to_api_error(map, request.shard, group, error);
        // The cleanup of a deleted keyspace addresses it on purpose.
        let check_keyspace = || match map.keyspace_by_id(request.keyspace) {
            Some(keyspace) if keyspace.is_deleted() => Ok(()),
            _ => check_not_deleted(group, request.keyspace).map_err(to_fault),
        };
        check_keyspace()?;
        match request.op {
            ShardOp::DeleteRange(spec) => {
                check_fence_is_current(map, group, request.keyspace).map_err(to_fault)?;
                self.parts.gate.check(request.shard, Growth::DeletesRange)?;
                let prepared = step::prepare(group, &spec, request.epoch, deadline)
                    .await
                    .map_err(|error| self.name_holders(to_fault(error), request.keyspace))?;
                trace.add(TraceStep::Read, began.elapsed());
                let reply = match prepared {
                    step::PreparedStep::Stored(reply) => reply,
                    step::PreparedStep::Propose(write) => {
                        let reply = self.write(group, request.shard, write, deadline, trace);
                        reply.await.map_err(to_fault)?
                    }
                };
                let served = self.served(group, Position::default(), true);
                response::range_deleted(reply, &spec, served, map)
            }
            ShardOp::Page(spec) => {
                let page =
                    page::read_page(group, &spec, None, request.epoch, request.position, deadline)
                        .await;
                let page = page.map_err(|error| Self::explain(Some(&spec), error));
                let (page, at) = page.map_err(to_fault)?;
                check_keyspace()?;
                self.parts.loads.count(request.shard, PageSpec::load_keys(&page), 0);
                self.stages.observe(Stage::Read, began.elapsed());
                trace.add(TraceStep::Read, began.elapsed());
                Ok(Answer::Scan(spec.response(page, self.served(group, at, group.leads()))))
            }
            ShardOp::Fix(spec) => {
                let fixed = page::fix_version(group, &spec, request.epoch, deadline).await;
                let fixed = fixed.map_err(|error| Self::explain(spec.page.as_ref(), error));
                let (fixed, page, at) = fixed.map_err(to_fault)?;
                check_keyspace()?;
                let served = self.served(group, at, group.leads());
                let page = spec.page.zip(page).map(|(spec, page)| {
                    self.parts.loads.count(request.shard, PageSpec::load_keys(&page), 0);
                    Box::new(spec.response(page, served))
                });
                self.stages.observe(Stage::Read, began.elapsed());
                trace.add(TraceStep::Read, began.elapsed());
                let served = Some(served);
                Ok(Answer::FixVersion(v1::FixVersionResponse { served, page, ..fixed }))
            }
            ShardOp::Pin { version, until_ms, holder, keep_ms } => {
                let pin = Pin { keyspace: request.keyspace.0, version, until_ms };
                let until_ms =
                    self.pin_version(group, pin, (holder, keep_ms), request.epoch, deadline);
                let until_ms = until_ms.await.map_err(to_fault)?;
                let served = Some(self.served(group, Position::default(), true));
                Ok(Answer::PinVersion(v1::PinVersionResponse { until_ms, served }))
            }
            _ => unreachable!("handled by the caller"),
        }
    }

    /// Pins a version on the shard's leader, or keeps it for scans. Returns the expiry time.
    async fn pin_version(
        &self,
        group: &Group,
        pin: Pin,
        (holder, keep_ms): (u64, u64),
        epoch: u64,
        deadline: Instant,
    ) -> Result<u64, ServeError> {
        let descriptor = group.descriptor();
        let matching = descriptor.as_ref().filter(|current| epoch == 0 || epoch == current.epoch);
        if matching.is_none_or(|current| current.arc.is_none()) {
            return Err(ServeError::StaleRoute(descriptor));
        }
        if pin.until_ms != UNTIL_SCANS_END {
            return propose_pin(group, pin, deadline).await;
        }
        if !group.leads() {
            return Err(GroupError::NotLeader { leader: None }.into());
        }
        let time = self.scans.keep(group.shard(), (pin.keyspace, pin.version), holder, keep_ms);
        Ok(self.now_ms() + time.as_millis() as u64)
    }

    /// Says why a scan in progress has lost its version.
    fn explain(page: Option<&PageSpec>, error: ServeError) -> ServeError {
        match (error, page.filter(|page| !page.token().last_key.is_empty())) {
            (ServeError::VersionGone { oldest }, Some(_)) => {
                crate::holds::scans::gone(oldest).into()
            }
            (error, _) => error,
        }
    }

    /// Converts a local replica's error, adding its leader hint.
    pub(crate) fn to_api_error(
        &self,
        map: &ShardMap,
        shard: ShardId,
        group: &Group,
        error: ServeError,
    ) -> Fault {
        let leader = leader_in(&group.status()).filter(|leader| leader.node != self.parts.node);
        let fault = error.into_fault(Some(map), shard, leader);
        if group.leads() { fault } else { defer_to_leader(Some(map), shard, fault) }
    }

    /// Builds the response metadata for the log position `at`.
    pub(crate) fn served(&self, group: &Group, at: Position, leader: bool) -> v1::Served {
        v1::Served {
            shard: group.shard().0,
            shard_epoch: group.descriptor().map_or(0, |descriptor| descriptor.epoch),
            term: at.term,
            index: at.index,
            node: self.parts.node.0,
            leader,
            staleness_ms: 0,
            server_time_ms: self.now_ms(),
            judged_at: 0,
            decided_before: false,
            or_earlier: false,
        }
    }
}

/// Refuses a keyspace that the group knows to be deleted. A node that was cut off has an old map,
/// in which the name of a new keyspace may still stand for the deleted one.
fn check_not_deleted(group: &Group, keyspace: KeyspaceId) -> Result<(), ServeError> {
    match group.settings_revision(keyspace.0) {
        REVISION_DELETED => Err(ServeError::StaleRoute(group.descriptor())),
        _ => Ok(()),
    }
}

/// Refuses a write to a closed keyspace whose settings the group knows better than `map`. Every new
/// fence raises the revision, and a node that was down may lead before it has the new map.
fn check_fence_is_current(map: &ShardMap, group: &Group, id: KeyspaceId) -> Result<(), ServeError> {
    let closed = map.keyspace_by_id(id).filter(|it| it.is_closed() && !it.is_deleted());
    match closed.is_some_and(|keyspace| group.settings_revision(id.0) > keyspace.revision) {
        true => Err(ServeError::StaleRoute(group.descriptor())),
        false => Ok(()),
    }
}

/// Replicates a pin. Returns its expiry time.
async fn propose_pin(group: &Group, pin: Pin, deadline: Instant) -> Result<u64, ServeError> {
    let pinned = tokio::time::timeout_at(deadline, group.pin(pin)).await;
    match pinned.unwrap_or(Err(GroupError::Expired)) {
        Ok(PinOutcome::Held { until_ms }) => Ok(until_ms),
        Ok(PinOutcome::Gone { oldest }) => Err(ServeError::VersionGone { oldest }),
        Ok(PinOutcome::Full) => {
            let message = format!("the shard is at its limit of {PINS_MAX} pinned versions");
            let fault = Fault::new(Reason::Overloaded, message);
            Err(fault.with_retry_after(PIN_LIMIT_RETRY).into())
        }
        Ok(PinOutcome::OutOfRange) => {
            let message = format!(
                "a pin must end in the future, at most {PIN_MS_MAX} ms from now and from its \
                 version"
            );
            Err(Fault::invalid("until_ms", message).into())
        }
        // Pinning is idempotent, so a retry is safe.
        Err(GroupError::Unknown(_)) => Err(GroupError::TooStale.into()),
        Err(error) => Err(error.into()),
    }
}

/// Turns a follower's storage failure (corruption, I/O error, no file descriptor) into `TOO_STALE`,
/// so that the request is retried on the leader.
fn defer_to_leader(map: Option<&ShardMap>, shard: ShardId, fault: Fault) -> Fault {
    if !matches!(fault.reason, Reason::Corruption | Reason::Internal) {
        return fault;
    }
    let too_stale = error::from_group(map, shard, None, GroupError::TooStale);
    Fault { message: fault.message, ..too_stale }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_failure_on_a_follower_is_retried_on_the_leader() {
        let reason = |error: ServeError| {
            let fault = error.into_fault(None, ShardId(1), None);
            defer_to_leader(None, ShardId(1), fault).reason
        };
        assert_eq!(reason(GroupError::Storage("EMFILE".into()).into()), Reason::TooStale);
        assert_eq!(reason(Fault::new(Reason::Corruption, "checksum").into()), Reason::TooStale);
        assert_eq!(reason(ServeError::VersionGone { oldest: 7 }), Reason::VersionGone);
    }
}
