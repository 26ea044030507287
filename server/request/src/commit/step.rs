//! Sends a step to the leader of its entity, and serves it there.
//!
//! A small step is first tried in a list (`step_list`). Otherwise a step passes through the router
//! like a write, so it follows elections, splits and merges. Every step may be repeated. But a
//! repeat needs an entry of its own, and would be just as late. So an attempt may take all of the
//! step's time, unless the connection breaks or the leader changes.

use std::time::Duration;

use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, RingId, ShardMap};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::Outcome;
use coracle_raft::command::{Action, Step, StepOutcome, Write};
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use coracle_storage_env::failpoint::Failpoint;
use tokio::time::{Instant, sleep_until};

use super::Commits;
use super::Work;
use super::batch::check_open;
use super::batch_name;
use super::step_list::fits_list;
use crate::call::context::{Origin, RequestContext};
use crate::call::error::{ServeError, mismatched};
use crate::call::growth::growth_of;
use crate::call::response::rejection;
use crate::delete_range::step::check_ranges;
use crate::route::place::Place;
use crate::route::rings;

/// Period at whose end records are deleted, so that many share one log entry. Nobody waits for
/// that. A shard would have to commit 500,000 batches a second to reach its limit of records.
const FORGET_PERIOD_MS: u64 = 20;
/// That period on a shard with few records, where a short one would give each its own entry.
const QUIET_FORGET_PERIOD_MS: u64 = 240;
/// Records that may wait for the long period. Apply is slower with more than 256 locks and records.
const QUIET_RECORDS_MAX: usize = 32;

/// Longest wait for a forwarded step: more than `pace` gives the largest among distant nodes.
const FORWARDED_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Validates a step and finds its shard.
pub(crate) fn resolve(
    map: &ShardMap,
    request: &v1::StepRequest,
    origin: Origin,
) -> Result<(Place, Work), Fault> {
    if origin == Origin::Client {
        return Err(Fault::new(Reason::NotAllowed, "only nodes send steps: call Commit"));
    }
    let step = Step::decode(request.step.clone());
    let step = step.map_err(|error| Fault::invalid("step", error.to_string()))?;
    check(map, &step, &request.keyspace, origin)?;
    let ring = rings::of_entity(map, step.write.entity(), RingId(request.ring));
    Ok((Place::of_entity(ring, step.write.entity(), request.route), Work::Step(Box::new(step))))
}

/// Validates a step from a node. Only a prepare needs an open keyspace: the other steps end locks,
/// which nothing may prevent.
pub(super) fn check(
    map: &ShardMap,
    step: &Step,
    keyspace: &str,
    origin: Origin,
) -> Result<(), Fault> {
    if matches!(step.action, Action::Prepare { .. }) {
        check_open(map, keyspace, Some(step.write.keyspace), &step.write.id, origin)?;
    } else if !step.action.is_cleanup() {
        return Err(Fault::invalid("step", "only the home's own leader proposes a commit"));
    }
    Ok(())
}

/// Returns whether an operation is a step that only helps a lock or a record to end. It needs no
/// admission: it is small, and each lock, record or round has one at a time.
pub(crate) fn is_cleanup(operation: &Operation) -> bool {
    let Operation::Step(request) = operation else { return false };
    Step::decode(request.step.clone()).is_ok_and(|step| step.action.is_cleanup())
}

/// Returns the context of a forwarded step, which may wait longer than a client's request.
pub(crate) fn forwarded(ctx: RequestContext, timeout_ms: u64) -> RequestContext {
    let timeout = Duration::from_millis(timeout_ms).min(FORWARDED_TIMEOUT_MAX);
    match timeout > DEADLINE_MAX {
        true => RequestContext { deadline: Instant::now() + timeout, ..ctx },
        false => ctx,
    }
}

impl Commits {
    /// Has a step applied that helps a lock or a record to end.
    pub(super) async fn send_cleanup(
        &self,
        step: &Step,
        ring: RingId,
        trace: Option<TraceContext>,
    ) -> Result<StepOutcome, Fault> {
        self.send_step(step, (ring, ""), Instant::now() + self.timeouts(0).step, trace).await
    }

    /// Has a step applied in `ring` by `deadline`. Only a prepare needs the name of its `keyspace`.
    pub(super) async fn send_step(
        &self,
        step: &Step,
        (ring, keyspace): (RingId, &str),
        deadline: Instant,
        trace: Option<TraceContext>,
    ) -> Result<StepOutcome, Fault> {
        // A list belongs to no trace.
        if fits_list(step)
            && trace.is_none_or(|trace| !trace.sampled)
            && let Some(result) =
                self.send_in_list((step.clone(), keyspace.into()), ring, deadline).await
        {
            return result;
        }
        let (step, keyspace) = (step.encode(), keyspace.to_owned());
        let operation =
            Operation::Step(v1::StepRequest { step, keyspace, route: None, ring: ring.0 });
        let ctx = RequestContext::internal(deadline.saturating_duration_since(Instant::now()));
        let ctx = RequestContext { trace, deadline, ..ctx };
        match Box::pin(self.router.execute(self, operation, &ctx)).await? {
            Answer::Step(answer) => StepOutcome::decode(answer.outcome).map_err(|_| mismatched()),
            _ => Err(mismatched()),
        }
    }

    /// Proposes a step to a local replica.
    pub(super) async fn propose_step(
        &self,
        map: &ShardMap,
        group: &Group,
        step: Step,
        ctx: &RequestContext,
    ) -> Result<StepOutcome, Fault> {
        let deadline = ctx.deadline;
        if !step.action.is_cleanup() {
            self.admit_part(map, group, &step.write, deadline).await?;
        }
        let name = batch_name(step.write.entity(), &step.write.id);
        if step.action == Action::Recall && self.rounds.lock().contains(&name) {
            return Err(Fault::new(Reason::KeyLocked, "the round is still running"));
        }
        if step.action == Action::Forget {
            let is_quiet = group.locks().records().len() <= QUIET_RECORDS_MAX;
            let period_ms = if is_quiet { QUIET_FORGET_PERIOD_MS } else { FORGET_PERIOD_MS };
            let started = self.started;
            let periods = started.elapsed().as_millis() as u64 / period_ms + 1;
            sleep_until(started + Duration::from_millis(periods * period_ms)).await;
        }
        let failpoint = match step.action {
            Action::Prepare { .. } => Some(Failpoint::PrepareApplied),
            Action::Resolve { .. } | Action::Discard { .. } => Some(Failpoint::LockEnded),
            _ => None,
        };
        let written = group.step(step, deadline).await;
        if let Ok(written) = &written {
            self.router.trace_write(ctx.trace, group.shard(), written);
        }
        let written =
            written.map_err(|it| self.router.to_api_error(map, group.shard(), group, it.into()));
        let outcome = match written?.reply.outcome {
            Outcome::Step(outcome) => outcome,
            rejected => {
                return Err(rejection(
                    rejected,
                    map,
                    self.router.served(group, Position::default(), true),
                ));
            }
        };
        if let Some(failpoint) = failpoint {
            self.failpoint(failpoint, group).await;
        }
        Ok(outcome)
    }

    /// Checks that a local replica accepts an entity's share of a batch, and counts its load.
    pub(super) async fn admit_part(
        &self,
        map: &ShardMap,
        group: &Group,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let (shard, keyspace) = (group.shard(), KeyspaceId(write.keyspace));
        self.router.check_writable(map, group, keyspace, growth_of(map, write))?;
        let checked = check_ranges(group, write, deadline).await;
        checked.map_err(|error: ServeError| {
            self.router.explain(self.router.to_api_error(map, shard, group, error), keyspace)
        })?;
        self.router.sample_writes(shard, keyspace, std::slice::from_ref(write), Instant::now());
        self.router.parts.loads.count(shard, 0, write.operations.len() as u64);
        Ok(())
    }
}
