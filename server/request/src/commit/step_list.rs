//! Sends the small steps for one shard in lists, which share the choice of the leader, one message
//! and its timers.
//!
//! The first step opens a list and starts a task. That task yields, so that the rest of a burst
//! joins, and then sends the list. Later steps open the next list, and never wait for this one.
//!
//! Like a run of writes, a list is only a first attempt. A step that it leaves without a result is
//! sent alone, which follows elections and splits and reports any error. That is safe, because
//! every step may be repeated. A list ends at the earliest deadline of its steps, and the leader
//! leaves out those that would make the others wait.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{NodeId, RingId, ShardId, ShardMap};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Action, Change, Step, StepOutcome};
use coracle_raft::group::Group;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Commits;
use super::step;
use crate::call::context::{Origin, RequestContext};
use crate::call::error::mismatched;
use crate::call::response::decode_error;
use crate::route::rings;
use crate::route::target::{AttemptHistory, RouteTarget, choose_target};

/// Steps per list; further ones begin another.
const LIST_STEPS_MAX: usize = 64;
/// Largest step of a list; larger ones are sent alone. A list responds when its last step is
/// applied, so on a narrow link it must stay small.
const STEP_BYTES_MAX: usize = 2 << 10;

/// A step, and for a prepare the name of its keyspace.
pub(super) type NamedStep = (Step, String);
/// A step's outcome, or `OVERLOADED`. `None` if it must be sent alone.
pub(super) type Listed = Option<Result<StepOutcome, Fault>>;
/// A step with its deadline, and the recipient of its result.
pub(super) type PendingStep = (NamedStep, (Instant, oneshot::Sender<Listed>));

/// The items of the lists that no task has taken yet. They stay only while a task yields, and each
/// belongs to a coordinator, a lock or a record, whose limits bound them.
///
/// Invariant: a key has one such task for every [`LIST_STEPS_MAX`] items or part of that.
pub(super) struct OpenLists<K, T>(Mutex<BTreeMap<K, Vec<T>>>);

impl<K, T> Default for OpenLists<K, T> {
    fn default() -> Self {
        OpenLists(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord, T> OpenLists<K, T> {
    /// Adds an item. Returns whether it opens a list, for which the caller must start a task.
    pub(super) fn join(&self, key: K, item: T) -> bool {
        let mut lists = self.0.lock();
        let items = lists.entry(key).or_default();
        items.push(item);
        items.len() % LIST_STEPS_MAX == 1
    }

    /// Removes the oldest list of a key.
    pub(super) fn take(&self, key: K) -> Vec<T> {
        let mut lists = self.0.lock();
        let mut items = lists.remove(&key).unwrap_or_default();
        if items.len() <= LIST_STEPS_MAX {
            return items;
        }
        let list = items.drain(..LIST_STEPS_MAX).collect();
        lists.insert(key, items);
        list
    }
}

/// Returns whether a step may join others. An inquiry waits for the clock, the deletion of a record
/// for the end of a period, and a range check for a scan.
pub(super) fn fits_list(Step { write, action }: &Step) -> bool {
    matches!(action, Action::Prepare { .. } | Action::Resolve { .. } | Action::Discard { .. })
        && write.size() <= STEP_BYTES_MAX
        && !write.operations.iter().any(|it| matches!(it.change, Change::CheckRange(_)))
}

/// Returns whether a forwarded message is a `StepsRequest`: its first field is 110.
pub(crate) fn is_steps_request(body: &[u8]) -> bool {
    matches!(body, [0xf2, 0x06, ..])
}

impl Commits {
    /// Sends a step in the next list for its shard.
    pub(super) async fn send_in_list(
        &self,
        step: NamedStep,
        ring: RingId,
        deadline: Instant,
    ) -> Listed {
        let shard = self.shard_of_entity(ring, step.0.write.entity())?;
        let (sender, receiver) = oneshot::channel();
        if self.steps.join(shard, (step, (deadline, sender))) {
            self.spawn("steps", move |commits| async move {
                tokio::task::yield_now().await;
                let (steps, callers): (Vec<_>, Vec<_>) =
                    commits.steps.take(shard).into_iter().unzip();
                let Some(deadline) = callers.iter().map(|caller| caller.0).min() else { return };
                let results = commits.send_list(shard, steps, deadline).await;
                for ((_, sender), result) in callers.into_iter().zip(results) {
                    // The node may be shutting down.
                    let _ = sender.send(result);
                }
            });
        }
        receiver.await.ok().flatten()
    }

    /// Makes one attempt to have steps applied by `deadline`. Returns a result for each.
    pub(super) async fn send_list(
        &self,
        shard: ShardId,
        steps: Vec<NamedStep>,
        deadline: Instant,
    ) -> Vec<Listed> {
        let count = steps.len();
        let results = match self.target_of_list(shard) {
            Some(RouteTarget::Local) => {
                let timeout = deadline.saturating_duration_since(Instant::now());
                let ctx = RequestContext { deadline, ..RequestContext::internal(timeout) };
                self.serve_list(shard, steps, &ctx).await
            }
            Some(RouteTarget::Node(node)) => self.forward_list(node, shard, steps, deadline).await,
            Some(RouteTarget::Unknown) | None => None,
        };
        results.filter(|results| results.len() == count).unwrap_or_else(|| vec![None; count])
    }

    fn target_of_list(&self, shard: ShardId) -> Option<RouteTarget> {
        let (map, history) = (self.router.parts.map.current()?, AttemptHistory::default());
        let status = self.router.parts.host.group(shard).map(|group| group.brief_status());
        Some(choose_target(map.shard(shard)?, self.router.node(), status.as_ref(), &history, 0))
    }

    async fn forward_list(
        &self,
        to: NodeId,
        shard: ShardId,
        steps: Vec<NamedStep>,
        deadline: Instant,
    ) -> Option<Vec<Listed>> {
        let timeout = deadline.checked_duration_since(Instant::now())?;
        self.router.parts.metrics.forwarded_requests.inc_by(steps.len() as u64);
        let encode =
            |(step, keyspace): NamedStep| peer::ListedStep { step: step.encode(), keyspace };
        let request = peer::StepsRequest {
            steps: steps.into_iter().map(encode).collect(),
            shard: shard.0,
            timeout_ms: (timeout.as_millis() as u64).max(1),
        };
        let sent = self.router.parts.forwarder.forward(to, request.encode_to_vec().into(), timeout);
        // The transport's own timeout does not end a request whose bytes still move.
        let body = tokio::select! {
            biased;
            response = timeout_at(deadline, sent) => response.ok()?.ok()?,
            () = self.router.leader_changed(shard, to) => return None,
        };
        let response = peer::StepsResponse::decode(body).ok()?;
        Some(response.results.into_iter().map(from_wire).collect())
    }

    /// Serves an encoded `StepsRequest` from another node.
    pub(crate) async fn serve_steps_request(
        &self,
        from: NodeId,
        body: Bytes,
    ) -> Result<Bytes, String> {
        let invalid = |why: String| format!("invalid steps from node {from}: {why}");
        let request = peer::StepsRequest::decode(body).map_err(|it| invalid(it.to_string()))?;
        let mut steps = Vec::with_capacity(request.steps.len());
        for peer::ListedStep { step, keyspace } in request.steps {
            steps.push((Step::decode(step).map_err(|it| invalid(it.to_string()))?, keyspace));
        }
        let ctx = RequestContext::forwarded(request.timeout_ms);
        let ctx = step::forwarded(ctx, request.timeout_ms);
        let results = self.serve_list(ShardId(request.shard), steps, &ctx).await;
        let results = results.into_iter().flatten().map(to_wire).collect();
        Ok(peer::StepsResponse { results }.encode_to_vec().into())
    }

    /// Proposes steps to a local replica. Returns `None` if it does not lead.
    async fn serve_list(
        &self,
        shard: ShardId,
        steps: Vec<NamedStep>,
        ctx: &RequestContext,
    ) -> Option<Vec<Listed>> {
        // Before the map is read: see `await_older_requests`.
        let (_tracked, began) = (self.router.writes.begin(), Instant::now());
        let map = self.router.parts.map.current()?;
        let group = self.router.parts.host.group(shard).filter(|group| group.leads())?;
        let (has_others, mut served) = (steps.len() > 1, Vec::with_capacity(steps.len()));
        for step in steps {
            served.push(self.serve_listed(&map, &group, step, has_others, ctx));
        }
        let results = join_all(served).await;
        let mut trace = self.router.new_trace(None);
        trace.shard = Some(shard);
        self.router.log_if_slow("step", began, None, 0, ctx, &trace);
        Some(results)
    }

    async fn serve_listed(
        &self,
        map: &ShardMap,
        group: &Group,
        (step, keyspace): NamedStep,
        has_others: bool,
        ctx: &RequestContext,
    ) -> Listed {
        step::check(map, &step, &keyspace, ctx.origin).ok()?;
        let (descriptor, entity) = (group.descriptor()?, step.write.entity());
        // Only a step that ends a lock may lack its keyspace. The sender knows its ring.
        let ring = RingId(descriptor.ring);
        let is_here = rings::may_serve(ring, rings::of_entity(map, entity, ring).id())
            && descriptor.owns(entity.keyspace, entity.position);
        if !is_here || (has_others && self.would_wait(group, &step)) {
            return None;
        }
        // A local prepare belongs to an admitted batch. For the others, see `step::is_cleanup`.
        let needs_permit = ctx.origin == Origin::Peer && !step.action.is_cleanup();
        let permit = needs_permit.then(|| self.router.admission().admit(step.write.size() as u64));
        let result = match permit.transpose() {
            Ok(_permit) => self.propose_step(map, group, step, ctx).await,
            Err(fault) => Err(fault),
        };
        match result {
            Err(fault) if fault.reason != Reason::Overloaded => None,
            result => Some(result),
        }
    }

    /// Returns whether a step must wait for this node's clock.
    fn would_wait(&self, group: &Group, Step { action, .. }: &Step) -> bool {
        let allowed = HybridTime::at_ms(self.router.now_ms()).0 + HybridTime::BOUND;
        !matches!(action, Action::Prepare { .. })
            && action.above() > allowed
            && action.above() > group.clock()
    }
}

fn to_wire(listed: Listed) -> peer::StepResult {
    let mut result = peer::StepResult::default();
    match listed {
        Some(Ok(outcome)) => result.outcome = outcome.encode(),
        Some(Err(fault)) => result.error = fault.to_pipeline().encode_to_vec().into(),
        None => {}
    }
    result
}

fn from_wire(peer::StepResult { outcome, error }: peer::StepResult) -> Listed {
    if !error.is_empty() {
        return Some(Err(decode_error(&error)));
    }
    (!outcome.is_empty()).then(|| StepOutcome::decode(outcome).map_err(|_| mismatched()))
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;

    #[test]
    fn every_list_has_one_task_and_a_limit() {
        let lists = OpenLists::default();
        let opened: Vec<usize> = (0..LIST_STEPS_MAX + 2).filter(|it| lists.join(1, *it)).collect();
        assert_eq!(opened, [0, LIST_STEPS_MAX]);
        assert!(lists.join(2, 0), "another shard has its own list");
        assert_eq!(lists.take(1), (0..LIST_STEPS_MAX).collect::<Vec<_>>());
        assert!(!lists.join(1, 7));
        assert_eq!(lists.take(1), [LIST_STEPS_MAX, LIST_STEPS_MAX + 1, 7]);
        assert!(lists.join(1, 8));
    }

    #[test]
    fn results_and_refusals_survive_the_wire() {
        let overloaded = Fault::new(Reason::Overloaded, "a test");
        let sent = [Some(Ok(StepOutcome::Done)), Some(Err(overloaded)), None];
        let received = sent.map(|it| from_wire(to_wire(it)).map(|it| it.map_err(|it| it.reason)));
        assert_eq!(received, [Some(Ok(StepOutcome::Done)), Some(Err(Reason::Overloaded)), None]);
        let steps = vec![peer::ListedStep::default()];
        let request = peer::StepsRequest { steps, shard: 1, timeout_ms: 1 };
        assert!(is_steps_request(&request.encode_to_vec()));
        // A node that is starting refuses any request like this.
        let refusal: v1::PipelineResponse =
            crate::call::response::to_pipeline(0, Err(mismatched()));
        let response = peer::StepsResponse::decode(&refusal.encode_to_vec()[..]).unwrap();
        assert!(response.results.is_empty());
    }
}
