//! Runs the attempts of one operation, until one succeeds or `retry` gives up.
//!
//! Rare paths are boxed, here and in the callees. A future is as large as its largest state, and
//! one is created, moved and freed per operation.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{META_SHARD, NodeId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::group::Group;
use coracle_server_base::metrics::Stage;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::Router;
use super::feature::{AnyFeature, Replica, Serve};
use super::place::{Place, ServedBy};
use super::retry::{RetryAction, RetryState};
use super::spans::Observed;
use super::target::{
    self, AttemptHistory, RouteTarget, choose_target, leader_in, leads, reads_locally,
};
use crate::call::context::{Origin, RequestContext};
use crate::call::error::{self, LeaderHint};
use crate::call::fields::{self, is_write};
use crate::call::request_ids::IssuedId;
use crate::call::trace::{RequestTrace, TraceStep};

/// An operation with the feature that serves it.
#[derive(Clone, Copy)]
pub(crate) struct Routed<'a> {
    pub(crate) feature: &'a dyn AnyFeature,
    pub(crate) operation: &'a Operation,
    pub(crate) ctx: &'a RequestContext,
}

/// The request path, in call order.
impl Router {
    /// Serves one operation of `feature`, locally or by forwarding.
    pub(crate) async fn execute(
        &self,
        feature: &dyn AnyFeature,
        mut operation: Operation,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        self.execute_in_place(feature, &mut operation, ctx).await
    }

    /// Like [`Router::execute`]. A write without a request id gets one.
    pub(crate) async fn execute_in_place(
        &self,
        feature: &dyn AnyFeature,
        operation: &mut Operation,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        let observed = self.observe(operation, ctx, Instant::now());
        let issued = self.assign_id(operation);
        self.complete(feature, operation, issued, None, observed).await
    }

    /// Makes an operation's attempts, after the one that has `failed`. An id that this node has
    /// `issued` is held until the end, so that the client watermark cannot pass it.
    pub(crate) async fn complete(
        &self,
        feature: &dyn AnyFeature,
        operation: &mut Operation,
        issued: Option<IssuedId>,
        failed: Option<Fault>,
        mut observed: Observed,
    ) -> Result<Answer, Fault> {
        let (ctx, trace) = (&observed.ctx, &mut observed.trace);
        let (routed, is_own) = (Routed { feature, operation, ctx }, issued.is_some());
        let result = match self.execute_with_retries(routed, is_own, failed, trace).await {
            Err(fault) if is_own && fault.reason == Reason::RetryWindowPassed => {
                self.repeat_under_new_id(feature, operation, fault, ctx, trace).await
            }
            result => result,
        };
        self.conclude(&observed, &result);
        result
    }

    /// Assigns a request id to a write that has none.
    pub(crate) fn assign_id(&self, operation: &mut Operation) -> Option<IssuedId> {
        fields::request_id(operation).filter(|id| id.is_none())?;
        let map = self.parts.map.current();
        let shard = map.and_then(|map| fields::shard_of_first_key(&map, operation));
        let issued = self.parts.ids.issue(shard.unwrap_or(META_SHARD));
        *fields::request_id(operation)? = Some(issued.id);
        Some(issued)
    }

    /// Serves a single-shard operation, with retries. `failed` is the error of a first attempt that
    /// the caller made itself.
    pub(crate) fn execute_with_retries<'a>(
        &'a self,
        routed: Routed<'a>,
        id_assigned_here: bool,
        failed: Option<Fault>,
        trace: &'a mut RequestTrace,
    ) -> BoxFuture<'a, Result<Answer, Fault>> {
        // One allocation for each request, so that all callers share one copy of the request path.
        Box::pin(async move {
            let result = self.retry_loop(routed, id_assigned_here, failed, trace).await;
            self.count_conflict(routed.operation, routed.ctx, &result);
            result
        })
    }

    async fn retry_loop(
        &self,
        routed @ Routed { operation, ctx, .. }: Routed<'_>,
        id_assigned_here: bool,
        mut failed: Option<Fault>,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let may_retry = ctx.origin != Origin::Peer && ctx.may_forward;
        let caller_routed = fields::has_route(operation);
        let mut retry =
            RetryState::new(is_write(operation), id_assigned_here, may_retry, caller_routed);
        let mut history = AttemptHistory::default();
        loop {
            let (failed, attempt) = (failed.take(), retry.failures());
            let mut fault = match self.attempt(failed, routed, &mut history, attempt, trace).await {
                Ok(response) => return Ok(response),
                Err(fault) => fault,
            };
            if fault.reason == Reason::KeyLocked {
                fault = match Box::pin(self.outwait_locks(fault, routed, &mut history, trace)).await
                {
                    Ok(response) => return Ok(response),
                    Err(fault) => fault,
                };
            }
            let shard = fault.number(metadata::SHARD).map(ShardId);
            let new_leader = self.update_hints(&fault, &mut history);
            // A leader without a quorum fails fast, so that a routing client tries another replica
            // immediately.
            let (may_retry, remaining) = match caller_routed && self.leads_without_quorum(shard) {
                true => (false, Duration::ZERO),
                false => (may_retry, ctx.remaining()),
            };
            let stale = fault.reason == Reason::StaleRoute;
            match retry.on_failure(fault, new_leader, remaining) {
                RetryAction::Fail(fault) => return Err(self.final_error(fault, may_retry)),
                RetryAction::Retry { backoff } => {
                    let began = Instant::now();
                    Box::pin(async {
                        if stale {
                            self.refresh(ctx.deadline).await;
                        }
                        self.back_off(shard, backoff).await;
                    })
                    .await;
                    trace.add(TraceStep::Backoff, began.elapsed());
                }
            }
        }
    }

    /// Tries the shard from the shard map, then the key's new owner if a local replica is ahead of
    /// the map. `failed` stands for the first of the two.
    pub(super) async fn attempt(
        &self,
        failed: Option<Fault>,
        routed: Routed<'_>,
        history: &mut AttemptHistory,
        attempt: u32,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let result = match failed {
            Some(fault) => Err(fault),
            None => self.attempt_at(None, routed, history, attempt, trace).await,
        };
        let Err(Fault { reason: Reason::StaleRoute, .. }) = &result else { return result };
        self.refresh(routed.ctx.deadline).await;
        match Box::pin(self.await_newer_owner(routed)).await {
            None => result,
            owner => Box::pin(self.attempt_at(owner, routed, history, attempt, trace)).await,
        }
    }

    /// Makes one attempt: resolves the shard, then serves the request locally or forwards it.
    async fn attempt_at(
        &self,
        owner: Option<v1::Route>,
        routed @ Routed { operation, ctx, .. }: Routed<'_>,
        history: &mut AttemptHistory,
        attempt: u32,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        if ctx.remaining().is_zero() {
            self.stages.count_expired(Stage::Queue);
            return Err(error::expired());
        }
        // Before the map is read: see `await_older_requests`.
        let _tracked = is_write(operation).then(|| self.writes.begin());
        let (map, place, serve) = self.resolve_route(owner, routed).await?;
        trace.shard = Some(place.shard);
        let group = self.parts.host.group(place.shard);
        // Fast path: most requests arrive at the leader, so skip reading the group's status.
        let (target, local) = match group.as_deref() {
            Some(group) if history.term == 0 && group.leads() => (RouteTarget::Local, None),
            group => self.target_of(&map, &place, group, ctx, history, attempt),
        };
        let began = Instant::now();
        match (target, group) {
            (RouteTarget::Local, Some(group)) => {
                let (router, leader) = (self, local.filter(|_| attempt == 0));
                let at = Replica { router, map, group, place, leader, operation, ctx, trace };
                let served = serve(at).await;
                if served.is_err() {
                    trace.add(TraceStep::FailedAttempt, began.elapsed());
                }
                served
            }
            (RouteTarget::Node(node), _) if ctx.may_forward => {
                drop(serve);
                let operation = fields::with_route(operation, place.route());
                let known = target::latest_leader(Some(&map), place.shard, local);
                let late = &mut history.late_forwards;
                let response =
                    Box::pin(self.forward(node, operation, place.shard, known, late, ctx)).await;
                trace.add(TraceStep::Forward(node), began.elapsed());
                response
            }
            (_, _) => {
                let leader = local.into_iter().chain(target::hinted_leader(&map, place.shard));
                let leader = leader.filter(|leader| leader.node != self.parts.node);
                let leader = leader.max_by_key(|leader| leader.term);
                Err(error::not_leader(Some(&map), place.shard, leader))
            }
        }
    }

    /// Returns where an attempt goes, and the leader that the local replica knows.
    fn target_of(
        &self,
        map: &ShardMap,
        place: &Place,
        group: Option<&Group>,
        ctx: &RequestContext,
        history: &AttemptHistory,
        attempt: u32,
    ) -> (RouteTarget, Option<LeaderHint>) {
        let status = group.map(Group::brief_status);
        // After a restart, a replica that has had no contact with its leader would only block the
        // read.
        let would_block =
            self.parts.admission.is_starting() && place.served_by != ServedBy::AnyReplica;
        let in_map = map.shard(place.shard).is_some();
        let relays = place.served_by == ServedBy::Relay && ctx.may_forward && in_map;
        // A joining replica owns no keys until it has its first entries or a snapshot.
        let has_state = group.is_some_and(|group| group.descriptor().is_some());
        let is_local = place.served_by != ServedBy::Leader
            && has_state
            && !group.is_some_and(Group::defers_reads)
            && !relays
            && reads_locally(status.as_ref(), history, would_block);
        let target = match map.shard(place.shard) {
            _ if is_local => RouteTarget::Local,
            Some(shard) => choose_target(shard, self.parts.node, status.as_ref(), history, attempt),
            None if status.as_ref().is_some_and(leads) => RouteTarget::Local,
            None => RouteTarget::Unknown,
        };
        (target, status.as_ref().and_then(leader_in))
    }

    /// Resolves an operation against the cached shard map. Refreshes the map and tries once more if
    /// the keyspace is unknown or closed, the active version is too low, or the route disagrees.
    async fn resolve_route<'a>(
        &self,
        owner: Option<v1::Route>,
        Routed { feature, operation, ctx }: Routed<'a>,
    ) -> Result<(Arc<ShardMap>, Place, Serve<'a>), Fault> {
        let resolve = |map: Arc<ShardMap>| {
            let (mut place, serve) = feature.prepare(&map, operation, ctx.origin)?;
            if let Some(v1::Route { shard, shard_epoch: epoch }) = owner {
                place = Place { shard: ShardId(shard), epoch, is_new_owner: true, ..place };
            }
            let descriptor = self.parts.host.group(place.shard).and_then(|it| it.descriptor());
            place.check(&map, descriptor.as_ref(), ctx.keyspace_id)?;
            Ok((map, place, serve))
        };
        let resolved = match resolve(self.current_map()?) {
            Err(Fault { reason: Reason::UnknownKeyspace | Reason::StaleRoute, .. }) => {
                self.refresh(ctx.deadline).await;
                resolve(self.current_map()?)
            }
            Err(Fault { reason: Reason::KeyspaceClosed | Reason::Unsupported, .. }) => {
                let name = fields::requested_keyspace(operation).unwrap_or_default();
                Box::pin(self.refresh_before_refusal(name, ctx)).await;
                resolve(self.current_map()?)
            }
            result => result,
        };
        resolved.map_err(|fault| match fault.reason {
            Reason::RetryWindowPassed => self.with_time_for_new_id(fault),
            _ => fault,
        })
    }
}

/// Handling of failed attempts.
impl Router {
    /// Updates the known leader and the node to avoid from an error. Returns whether the next
    /// attempt goes to a leader that is new to this request.
    fn update_hints(&self, fault: &Fault, history: &mut AttemptHistory) -> bool {
        let unusable = matches!(
            fault.reason,
            Reason::Unreachable | Reason::Draining | Reason::NotLeader | Reason::TooStale
        );
        history.avoid = fault.number(metadata::NODE).map(NodeId).filter(|_| unusable);
        history.leader_hint = None;
        // The local replica lags too far or cannot get a read index, so go to the leader.
        history.local_failed |= matches!(fault.reason, Reason::TooStale | Reason::NotLeader);
        let Some(leader) = error::leader_of(fault) else {
            return false;
        };
        if let Some(shard) = fault.number(metadata::SHARD) {
            self.parts.map.observe_leader(ShardId(shard), leader.term, leader.node);
        }
        let is_new = leader.term > history.term && leader.node != self.parts.node;
        if is_new {
            (history.leader_hint, history.term) = (Some(leader.node), leader.term);
        }
        is_new
    }

    /// Returns whether this node leads the shard but cannot reach a quorum.
    fn leads_without_quorum(&self, shard: Option<ShardId>) -> bool {
        let group = shard.and_then(|shard| self.parts.host.group(shard));
        group.is_some_and(|group| group.leads_without_quorum())
    }

    /// Finalizes an error: if retries found no leader, `NOT_LEADER` becomes `NO_QUORUM`.
    fn final_error(&self, fault: Fault, retried: bool) -> Fault {
        let no_leader = fault.reason == Reason::NotLeader && error::leader_of(&fault).is_none();
        match fault.number(metadata::SHARD) {
            Some(shard) if no_leader && retried => {
                let map = self.parts.map.current();
                error::no_quorum(map.as_deref(), ShardId(shard)).with_outcome(fault.outcome)
            }
            _ => fault,
        }
    }
}
