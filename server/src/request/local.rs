//! Executes a request on a local replica: checks the write gate, calls the group, and builds the
//! response.

use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{KeyspaceId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::Reply;
use coracle_raft::apply::history::Pin;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{self, Change};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use tokio::time::Instant;

use crate::metrics::{ReadServed, Stage};
use crate::request::admission::RequestContext;
use crate::request::error::{self, ServeError};
use crate::request::router::Router;
use crate::request::scan_page::PageSpec;
use crate::request::shard_request::{Lookup, ReadConsistency, ShardOp, ShardRequest};
use crate::request::target::leader_in;
use crate::request::trace::{RequestTrace, TraceStep};
use crate::request::{delete_step, pin, read, response, scan_page};

impl Router {
    /// Serves a request on a local replica.
    pub(super) async fn serve(
        &self,
        map: &ShardMap,
        group: &Group,
        plan: ShardRequest,
        call: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let (began, deadline) = (Instant::now(), call.deadline);
        let to_fault = |refusal: ServeError| self.refused(map, plan.shard, group, refusal);
        match plan.task {
            ShardOp::Get(lookup) => {
                let found = self.look_up(group, plan.keyspace, &lookup, deadline);
                let (mut entries, served) = found.await.map_err(to_fault)?;
                self.parts.loads.count(plan.shard, 1, 0);
                trace.add(TraceStep::Read, began.elapsed());
                let (entry, served) = (entries.pop().flatten(), Some(served));
                Ok(Answer::Get(v1::GetResponse { entry, served }))
            }
            ShardOp::BatchGet(lookup) => {
                let found = self.look_up(group, plan.keyspace, &lookup, deadline);
                let (entries, served) = found.await.map_err(to_fault)?;
                self.parts.loads.count(plan.shard, entries.len() as u64, 0);
                trace.add(TraceStep::Read, began.elapsed());
                let item = |entry| v1::BatchGetItem { entry, served: Some(served) };
                let items = entries.into_iter().map(item).collect();
                Ok(Answer::BatchGet(v1::BatchGetResponse { items }))
            }
            ShardOp::UnroutedWrite { request, answer } => {
                self.parts.gate.check(plan.shard, only_deletes(&request))?;
                let reply = self.write(group, plan.shard, request, deadline, trace);
                let reply = reply.await.map_err(to_fault)?;
                let served = self.served(group, Position::default(), true);
                response::write_response(reply, answer, served, map)
            }
            _ => Box::pin(self.serve_uncommon(map, group, plan, call, trace)).await,
        }
    }

    /// Serves the less common request types, in a separate boxed future: see [`Router::execute`].
    async fn serve_uncommon(
        &self,
        map: &ShardMap,
        group: &Group,
        plan: ShardRequest,
        call: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let (began, deadline) = (Instant::now(), call.deadline);
        let to_fault = |refusal: ServeError| self.refused(map, plan.shard, group, refusal);
        match plan.task {
            ShardOp::Get(_) | ShardOp::BatchGet(_) | ShardOp::UnroutedWrite { .. } => {
                unreachable!("handled by the caller")
            }
            ShardOp::DeleteRange(spec) => {
                self.parts.gate.check(plan.shard, true)?;
                let next = delete_step::step(group, &spec, plan.epoch, deadline)
                    .await
                    .map_err(to_fault)?;
                trace.add(TraceStep::Read, began.elapsed());
                let reply = match next {
                    delete_step::PreparedStep::Decided(reply) => reply,
                    delete_step::PreparedStep::Propose(request) => {
                        let reply = self.write(group, plan.shard, request, deadline, trace);
                        reply.await.map_err(to_fault)?
                    }
                };
                let served = self.served(group, Position::default(), true);
                response::range_deleted(reply, &spec, served, map)
            }
            ShardOp::Page(spec) => {
                let page =
                    scan_page::read_page(group, &spec, None, plan.epoch, plan.position, deadline)
                        .await;
                let (page, at) = page.map_err(to_fault)?;
                self.parts.loads.count(plan.shard, PageSpec::keys(&page), 0);
                self.stages.observe(Stage::Read, began.elapsed());
                trace.add(TraceStep::Read, began.elapsed());
                Ok(Answer::Scan(spec.response(page, self.served(group, at, group.leads()))))
            }
            ShardOp::Fix(spec) => {
                let fixed = scan_page::fix_version(group, &spec, plan.epoch, deadline).await;
                let (fixed, page, at) = fixed.map_err(to_fault)?;
                let served = self.served(group, at, group.leads());
                let page = spec.page.zip(page).map(|(spec, page)| {
                    self.parts.loads.count(plan.shard, PageSpec::keys(&page), 0);
                    Box::new(spec.response(page, served))
                });
                self.stages.observe(Stage::Read, began.elapsed());
                trace.add(TraceStep::Read, began.elapsed());
                let served = Some(served);
                Ok(Answer::FixVersion(v1::FixVersionResponse { served, page, ..fixed }))
            }
            ShardOp::Pin { version, until_ms } => {
                let pin = Pin { keyspace: plan.keyspace.0, version, until_ms };
                let until_ms = pin::pin_version(group, pin, plan.epoch, deadline).await;
                let until_ms = until_ms.map_err(to_fault)?;
                let served = Some(self.served(group, Position::default(), true));
                Ok(Answer::PinVersion(v1::PinVersionResponse { until_ms, served }))
            }
        }
    }

    /// Proposes a write to a local replica and waits for its result.
    async fn write(
        &self,
        group: &Group,
        shard: ShardId,
        request: command::Write,
        deadline: Instant,
        trace: &mut RequestTrace,
    ) -> Result<Reply, ServeError> {
        self.parts.loads.count(shard, 0, request.operations.len() as u64);
        let written = group.write(request, deadline).await?;
        trace.add(TraceStep::Queue, written.queued);
        trace.add(TraceStep::Replicate, written.replicated);
        Ok(written.reply)
    }

    /// Reads keys from a local replica.
    pub(super) async fn look_up(
        &self,
        group: &Group,
        keyspace: KeyspaceId,
        lookup: &Lookup,
        deadline: Instant,
    ) -> Result<(Vec<Option<v1::Entry>>, v1::Served), ServeError> {
        let (began, now_ms) = (Instant::now(), self.now_ms());
        // Do not evaluate expiry with a clock that is out of bounds. The group clock can only be
        // behind.
        let judged_ms = self.parts.clock.check().map_or(0, |()| now_ms);
        let found = read::look_up(group, keyspace.0, lookup, judged_ms, deadline).await?;
        group.count_reads(lookup.keys.iter().map(|(position, _)| *position));
        self.stages.observe(Stage::Read, began.elapsed());
        let mut served = self.served(group, found.at, group.leads());
        served.judged_at = found.judged_at;
        served.staleness_ms = match found.age {
            Some(age) => u64::try_from(age.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX),
            None => {
                match lookup.freshness {
                    ReadConsistency::Any => self.reads.count(ReadServed::Any, 1),
                    _ => self.reads.count(ReadServed::Session, 1),
                }
                // This replica may lack any write acknowledged after its group clock.
                let age_ms = now_ms.saturating_sub(HybridTime(found.clock).ms());
                age_ms + limits::CLOCK_BOUND.as_millis() as u64
            }
        };
        let entries = found.entries.into_iter().map(|found| found.map(response::entry));
        Ok((entries.collect(), served))
    }

    /// Converts a local replica's error, adding its leader hint.
    fn refused(&self, map: &ShardMap, shard: ShardId, group: &Group, refusal: ServeError) -> Fault {
        let leader = leader_in(&group.status()).filter(|leader| leader.node != self.parts.node);
        let refused = refusal.fault(Some(map), shard, leader);
        if group.leads() { refused } else { defer_to_leader(Some(map), shard, refused) }
    }

    /// Returns whether this node leads the shard but cannot reach a quorum.
    pub(super) fn leads_without_quorum(&self, shard: Option<ShardId>) -> bool {
        let group = shard.and_then(|shard| self.parts.host.group(shard));
        group.is_some_and(|group| group.leads_without_quorum())
    }

    /// Finalizes an error: if retries found no leader, `NOT_LEADER` becomes `NO_QUORUM`.
    pub(super) fn final_error(&self, fault: Fault, retried: bool) -> Fault {
        let nowhere = fault.reason == Reason::NotLeader && error::leader_of(&fault).is_none();
        match fault.number(metadata::SHARD) {
            Some(shard) if nowhere && retried => {
                let map = self.parts.map.current();
                error::no_quorum(map.as_deref(), ShardId(shard)).with_outcome(fault.outcome)
            }
            _ => fault,
        }
    }

    /// Builds the response metadata for the log position `at`.
    fn served(&self, group: &Group, at: Position, leader: bool) -> v1::Served {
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

/// Turns a follower's storage failure (corruption, I/O error, no file descriptor) into `TOO_STALE`, so
/// that the request is retried on the leader.
fn defer_to_leader(map: Option<&ShardMap>, shard: ShardId, refused: Fault) -> Fault {
    if !matches!(refused.reason, Reason::Corruption | Reason::Internal) {
        return refused;
    }
    let elsewhere = error::from_group(map, shard, None, GroupError::TooStale);
    Fault { message: refused.message, ..elsewhere }
}

fn only_deletes(request: &command::Write) -> bool {
    let deletes = |change: &Change| matches!(change, Change::Delete | Change::Check);
    request.operations.iter().all(|operation| deletes(&operation.change))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_failure_on_a_follower_is_retried_on_the_leader() {
        let reason = |refusal: ServeError| {
            let refused = refusal.fault(None, ShardId(1), None);
            defer_to_leader(None, ShardId(1), refused).reason
        };
        assert_eq!(reason(GroupError::Storage("EMFILE".into()).into()), Reason::TooStale);
        assert_eq!(reason(Fault::new(Reason::Corruption, "checksum").into()), Reason::TooStale);
        assert_eq!(reason(ServeError::Gone { oldest: 7 }), Reason::VersionGone);
    }
}
