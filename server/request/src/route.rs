//! Routes a request: to a local replica, to another node, or back with an error. `shard_request`
//! validates and locates it; `retry` decides about retries.
//!
//! Only the node at which a request enters the cluster forwards and retries it: a bounded number
//! of times, within its deadline, and always with the same request id. The receiver never forwards
//! it again, so stale shard maps cannot cause loops.

pub mod shard_request;
pub(crate) mod rings;
pub(crate) mod target;
mod retry;
mod forward;
pub(crate) mod replica;
mod newer_owner;
pub(crate) mod locked;
mod closed;
mod refresh_pacer;
pub(crate) mod write_tracker;
pub(crate) mod spans;
mod conflict;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{META_SHARD, NodeId, RingId, ShardId, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{features, limits, v1};
use coracle_raft::clock::{Clock, HybridTime};
use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_server_base::activity::Activity;
use coracle_server_base::load::Loads;
use coracle_server_base::metrics::{Metrics, ReadCounters, Stage, Stages};
use coracle_server_base::shard_map::{MapCache, MapSource};
use coracle_server_base::spans::Tracer;
use coracle_storage_env::Exec;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use crate::admission::{Admission, Permit};
use crate::call::context::{Origin, RequestContext};
use crate::call::error::{self, LeaderHint};
use crate::call::growth::Growth;
use crate::call::request_ids::{IssuedId, RequestIds};
use crate::call::response::{self, payload_bytes};
use crate::call::trace::{RequestTrace, SlowLog, TraceStep};
use crate::commit::{Transactions, step, step_list};
use crate::entry::authorize::check_repeatable;
use crate::get::forward::ForwardedGets;
use crate::holds::names::Holders;
use crate::holds::scans::ScanHolds;
use crate::queue::Lines;
use refresh_pacer::RefreshPacer;
use retry::{RetryAction, RetryState};
use shard_request::{NewerOwner, ShardRequest, is_write, name_of};
use target::{AttemptHistory, RouteTarget, choose_target, leader_in, leads, reads_locally};
use write_tracker::WriteTracker;

/// Timeout for refreshing the shard map.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum lead of a read's version over this node's time. Two clocks differ by at most two bounds,
/// and a reader can push a leader one bound further.
pub(crate) const VERSION_AHEAD_MS: u64 = 4 * limits::CLOCK_BOUND.as_millis() as u64;

/// Reason why a forwarded request got no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardError {
    /// It did not leave this node.
    NotSent(String),
    /// It may have been served.
    Lost(String),
}

/// Transport for forwarded requests.
pub trait Forwarder: Send + Sync + 'static {
    /// Sends an encoded `PipelineRequest` to a node and waits for the encoded `PipelineResponse`.
    fn forward(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>>;

    /// Like [`Forwarder::forward`], for a request that may take long, and is safe to repeat.
    fn forward_wait(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>> {
        self.forward(to, body, timeout)
    }

    /// Returns the shortest recent round trip to a node, if one was measured.
    fn round_trip(&self, _to: NodeId) -> Option<Duration> {
        None
    }
}

/// Check of whether a shard currently accepts writes.
pub trait WriteGate: Send + Sync + 'static {
    /// Fails with `DISK_FULL` if a write adds data while no majority of the shard's voters has free
    /// space. Rewrites and range deletes may then get `OVERLOADED`; other deletes always pass.
    fn check(&self, shard: ShardId, growth: Growth) -> Result<(), Fault>;
}

/// Dependencies of a router.
pub struct RouterParts {
    /// This node.
    pub node: NodeId,
    /// The cached map.
    pub map: Arc<MapCache>,
    /// Source of newer shard maps.
    pub source: Arc<dyn MapSource>,
    /// The groups of this node.
    pub host: Arc<Host>,
    /// Transport to the other nodes.
    pub forwarder: Arc<dyn Forwarder>,
    /// Source of cluster time.
    pub clock: Arc<dyn Clock>,
    /// Refuses writes when disks are full.
    pub gate: Arc<dyn WriteGate>,
    /// Generator of request ids for writes that have none.
    pub ids: Arc<RequestIds>,
    /// Admission control.
    pub admission: Arc<Admission>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Load counters of the local replicas.
    pub loads: Arc<Loads>,
    /// Requests that take longer are logged (`observability.slow_request`).
    pub slow_threshold: Duration,
    /// Runs the tasks of batches over several entities.
    pub exec: Arc<dyn Exec>,
    /// The Raft lease, in which those batches count their timeouts.
    pub lease: Duration,
}

/// Entry point of a node's data plane.
pub struct Router {
    pub(crate) parts: RouterParts,
    pub(crate) stages: Stages,
    pub(crate) reads: ReadCounters,
    pub(crate) writes: WriteTracker,
    pub(crate) pacer: RefreshPacer,
    pub(crate) transactions: Transactions,
    pub(crate) scans: ScanHolds,
    pub(crate) holders: Holders,
    pub(crate) lines: Lines,
    pub(crate) forwarded_gets: parking_lot::Mutex<ForwardedGets>,
    /// Set if the node exports spans.
    pub(crate) tracer: OnceLock<Arc<Tracer>>,
    activity: Arc<Activity>,
    slow_log: SlowLog,
    /// Serializes shard map refreshes; holds the start time of the last one.
    refreshing: tokio::sync::Mutex<Option<Instant>>,
}

/// The request path, in call order.
impl Router {
    /// Serves an encoded `PipelineRequest` or `StepsRequest` from another node.
    pub fn serve_forwarded(
        self: &Arc<Self>,
        from: NodeId,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let router = self.clone();
        if step_list::is_steps_request(&body) {
            return Box::pin(async move { router.serve_steps_request(from, body).await });
        }
        Box::pin(async move {
            let size = body.len() as u64;
            let request = v1::PipelineRequest::decode(body);
            let request =
                request.map_err(|error| format!("invalid request from node {from}: {error}"))?;
            let ctx = RequestContext::forwarded(request.timeout_ms).with_features(request.needs);
            let ctx = RequestContext { keyspace_id: request.keyspace_id, ..ctx };
            let ctx = ctx.with_trace(&request.trace_context);
            let ctx = match request.operation {
                Some(Operation::Step(_)) => step::forwarded(ctx, request.timeout_ms),
                _ => ctx,
            };
            let result = match request.operation {
                // The requests that fill this node may all be waiting for the lock that it ends.
                Some(operation) if step::is_cleanup(&operation) => {
                    Box::pin(router.execute(operation, &ctx)).await
                }
                Some(wait) if shard_request::is_wait(&wait) => router.await_task(&wait, &ctx).await,
                operation => {
                    let served = router.admit_and_execute(size, operation, &ctx).await;
                    served.map(|(response, _permit)| response)
                }
            };
            Ok(response::to_pipeline(request.id, result).encode_to_vec().into())
        })
    }

    /// Admits and serves an operation. The response's bytes count against the budget until the
    /// returned permit is dropped.
    pub async fn admit_and_execute(
        &self,
        bytes: u64,
        operation: Option<Operation>,
        ctx: &RequestContext,
    ) -> Result<(Answer, Permit), Fault> {
        features::check(ctx.required_features)?;
        let mut permit = self.parts.admission.admit(bytes)?;
        let operation = operation.ok_or_else(|| {
            let message = "the operation kind is missing or unknown to this version";
            Fault::new(Reason::Unsupported, message)
        })?;
        let write = is_write(&operation);
        if write && ctx.origin == Origin::Client {
            check_repeatable(&operation)?;
        }
        let response = self.execute(operation, ctx).await?;
        if let (Answer::Scan(page), Origin::Client) = (&response, ctx.origin) {
            self.scans.record_page(page);
        }
        // Return an applied write's response even over budget: it is the caller's only proof.
        match permit.charge(payload_bytes(&response)) {
            Err(fault) if !write => Err(fault),
            _ => Ok((response, permit)),
        }
    }

    /// Serves one operation, locally or by forwarding.
    ///
    /// Rare paths are boxed, here and in the callees. A future is as large as its largest state,
    /// and one is created, moved and freed per operation.
    pub async fn execute(
        &self,
        mut operation: Operation,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        let (began, name) = (Instant::now(), name_of(&operation));
        match &operation {
            Operation::Get(v1::GetRequest { read: Some(read), .. })
            | Operation::BatchGet(v1::BatchGetRequest { read: Some(read), .. }) => {
                self.check_read_version(read)?;
            }
            _ => {}
        }
        let span = self.begin_span(ctx.trace, ctx.origin);
        let ctx = &RequestContext { trace: span.context, ..*ctx };
        let mut trace = self.new_trace(span.context);
        // Logs show only a key's length.
        let key_bytes = shard_request::first_key(&operation).map_or(0, |(_, key)| key.len());
        let result = match &mut operation {
            Operation::BatchGet(request) => self.batch_get(request, ctx, &mut trace).await,
            _ => {
                // Held until the write completes, so that the client watermark cannot pass it.
                let issued = self.assign_id(&mut operation);
                let is_own = issued.is_some();
                match self.execute_with_retries(&operation, ctx, is_own, None, &mut trace).await {
                    Err(fault) if is_own && fault.reason == Reason::RetryWindowPassed => {
                        self.repeat_under_new_id(&mut operation, fault, ctx, &mut trace).await
                    }
                    result => result,
                }
            }
        };
        let reason = result.as_ref().err().map(|fault| fault.reason);
        self.end_span(&span, name, began, reason, trace.shard);
        self.log_if_slow(name, began, reason, key_bytes, ctx, &trace);
        result
    }

    /// Assigns a request id to a write that has none.
    pub(crate) fn assign_id(&self, operation: &mut Operation) -> Option<IssuedId> {
        shard_request::request_id(operation).filter(|id| id.is_none())?;
        let map = self.parts.map.current();
        let shard = map.and_then(|map| shard_request::shard_of_first_key(&map, operation));
        let issued = self.parts.ids.issue(shard.unwrap_or(META_SHARD));
        *shard_request::request_id(operation)? = Some(issued.id);
        Some(issued)
    }

    /// Serves a single-shard operation, with retries. `failed` is the error of a first attempt that
    /// the caller made itself.
    pub(crate) fn execute_with_retries<'a>(
        &'a self,
        operation: &'a Operation,
        ctx: &'a RequestContext,
        id_assigned_here: bool,
        failed: Option<Fault>,
        trace: &'a mut RequestTrace,
    ) -> BoxFuture<'a, Result<Answer, Fault>> {
        // One allocation for each request, so that all callers share one copy of the request path.
        Box::pin(async move {
            let result = self
                .execute_with_retries_unboxed(operation, ctx, id_assigned_here, failed, trace)
                .await;
            if ctx.origin == Origin::Client {
                self.count_conflict(operation, &result);
            }
            result
        })
    }

    async fn execute_with_retries_unboxed(
        &self,
        operation: &Operation,
        ctx: &RequestContext,
        id_assigned_here: bool,
        mut failed: Option<Fault>,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let may_retry = ctx.origin != Origin::Peer && ctx.may_forward;
        let caller_routed = shard_request::has_route(operation);
        let mut retry =
            RetryState::new(is_write(operation), id_assigned_here, may_retry, caller_routed);
        let mut history = AttemptHistory::default();
        loop {
            let (failed, attempt) = (failed.take(), retry.failures());
            let mut fault =
                match self.attempt(failed, operation, ctx, &mut history, attempt, trace).await {
                    Ok(response) => return Ok(response),
                    Err(fault) => fault,
                };
            if fault.reason == Reason::KeyLocked {
                let waited =
                    Box::pin(self.outwait_locks(fault, operation, ctx, &mut history, trace));
                fault = match waited.await {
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
    pub(crate) async fn attempt(
        &self,
        failed: Option<Fault>,
        operation: &Operation,
        ctx: &RequestContext,
        history: &mut AttemptHistory,
        attempt: u32,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let result = match failed {
            Some(fault) => Err(fault),
            None => self.attempt_at(None, operation, ctx, history, attempt, trace).await,
        };
        let Err(Fault { reason: Reason::StaleRoute, .. }) = &result else { return result };
        self.refresh(ctx.deadline).await;
        match self.newer_owner(operation, ctx) {
            None => result,
            owner => {
                Box::pin(self.attempt_at(owner, operation, ctx, history, attempt, trace)).await
            }
        }
    }

    /// Makes one attempt: resolves the shard, then serves the request locally or forwards it.
    async fn attempt_at(
        &self,
        owner: Option<NewerOwner>,
        operation: &Operation,
        ctx: &RequestContext,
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
        let (map, request) = self.resolve_route(owner, operation, ctx).await?;
        trace.shard = Some(request.shard);
        let group = self.parts.host.group(request.shard);
        // Fast path: most requests arrive at the leader, so skip reading the group's status.
        let (target, local) = match group.as_deref() {
            Some(group) if history.term == 0 && group.leads() => (RouteTarget::Local, None),
            group => self.target_of(&map, &request, group, ctx, history, attempt),
        };
        match (target, group) {
            (RouteTarget::Local, Some(group)) => {
                let scope = (request.shard, request.keyspace);
                if let (Operation::Get(get), Some(leader), 0) = (operation, local, attempt)
                    && self.forwards_get(&map, get, scope, leader.node, ctx)
                    && let Some(response) = self.forward_get(get, scope, leader, ctx, trace).await
                {
                    return Ok(Answer::Get(response));
                }
                self.serve_local(&map, &group, request, ctx, trace).await
            }
            (RouteTarget::Node(node), _) if ctx.may_forward => {
                let began = Instant::now();
                let operation = shard_request::with_route(operation, &request);
                let known = target::latest_leader(Some(&map), request.shard, local);
                let late = &mut history.late_forwards;
                let response =
                    Box::pin(self.forward(node, operation, request.shard, known, late, ctx)).await;
                trace.add(TraceStep::Forward(node), began.elapsed());
                response
            }
            (_, _) => {
                let leader = local.into_iter().chain(target::hinted_leader(&map, request.shard));
                let leader = leader.filter(|leader| leader.node != self.parts.node);
                let leader = leader.max_by_key(|leader| leader.term);
                Err(error::not_leader(Some(&map), request.shard, leader))
            }
        }
    }

    /// Returns where an attempt goes, and the leader that the local replica knows.
    fn target_of(
        &self,
        map: &ShardMap,
        request: &ShardRequest,
        group: Option<&Group>,
        ctx: &RequestContext,
        history: &AttemptHistory,
        attempt: u32,
    ) -> (RouteTarget, Option<LeaderHint>) {
        let status = group.map(Group::brief_status);
        // After a restart, a replica that has had no contact with its leader would only block the
        // read.
        let would_block = self.parts.admission.is_starting() && !request.accepts_stale();
        let in_map = map.shard(request.shard).is_some();
        let relays = request.is_for_leader() && ctx.may_forward && in_map;
        // A joining replica owns no keys until it has its first entries or a snapshot.
        let has_state = group.is_some_and(|group| group.descriptor().is_some());
        let is_local = request.allows_follower()
            && has_state
            && !group.is_some_and(Group::defers_reads)
            && !relays
            && reads_locally(status.as_ref(), history, would_block);
        let target = match map.shard(request.shard) {
            _ if is_local => RouteTarget::Local,
            Some(shard) => choose_target(shard, self.parts.node, status.as_ref(), history, attempt),
            None if status.as_ref().is_some_and(leads) => RouteTarget::Local,
            None => RouteTarget::Unknown,
        };
        (target, status.as_ref().and_then(leader_in))
    }

    /// Resolves an operation against the cached shard map. Refreshes the map and tries once more if
    /// the keyspace is unknown or closed, the active version is too low, or the route disagrees.
    async fn resolve_route(
        &self,
        owner: Option<NewerOwner>,
        operation: &Operation,
        ctx: &RequestContext,
    ) -> Result<(Arc<ShardMap>, ShardRequest), Fault> {
        let resolve = |map: Arc<ShardMap>| {
            let request = shard_request::resolve(&map, operation, ctx.origin)?.with_owner(owner);
            request.check_keyspace(ctx.keyspace_id)?;
            let descriptor =
                self.parts.host.group(request.shard).and_then(|group| group.descriptor());
            let known = match &descriptor {
                Some(descriptor) => Some((RingId(descriptor.ring), descriptor.epoch)),
                None => map.shard(request.shard).map(|shard| (shard.ring, shard.epoch.0)),
            };
            // A route may name any shard, and one of another ring may hold the same position.
            if known.is_some_and(|(ring, _)| !request.is_for_ring(ring)) {
                return Err(error::stale_route(Some(&map), request.shard, None));
            }
            shard_request::check_epoch(&map, &request, known.map(|(_, epoch)| epoch))?;
            // The replica's descriptor overrides the shard map.
            let owned = descriptor.is_some_and(|descriptor| match request.position {
                Some(position) => descriptor.owns(request.keyspace.0, position),
                None => true,
            });
            if request.differs_from(&map) && !owned {
                return Err(error::stale_route(Some(&map), request.shard, None));
            }
            Ok((map, request))
        };
        let resolved = match resolve(self.current_map()?) {
            Err(Fault { reason: Reason::UnknownKeyspace | Reason::StaleRoute, .. }) => {
                self.refresh(ctx.deadline).await;
                resolve(self.current_map()?)
            }
            Err(Fault { reason: Reason::KeyspaceClosed | Reason::Unsupported, .. }) => {
                let name = shard_request::requested_keyspace(operation).unwrap_or_default();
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

    /// Sleeps for `backoff`, or until a new leader of the shard is known.
    pub(crate) async fn back_off(&self, shard: Option<ShardId>, backoff: Duration) {
        if backoff.is_zero() {
            return;
        }
        let hint = || {
            let map = self.parts.map.current()?;
            map.shard(shard?).map(|shard| (shard.leader, shard.leader_term))
        };
        let mut changes = self.parts.map.watch();
        let before = hint();
        let hinted = async { while hint() == before && changes.changed().await.is_ok() {} };
        let group = shard.and_then(|shard| self.parts.host.group(shard));
        let elected = async {
            match &group {
                Some(group) => group.next_leader().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! { () = hinted => {}, () = elected => {}, () = tokio::time::sleep(backoff) => {} }
    }

    /// Refreshes the shard map. A caller that arrives during a refresh waits for the next one, so
    /// it sees every change made before its call.
    pub async fn refresh(&self, deadline: Instant) {
        self.refresh_since(Instant::now(), deadline).await;
    }

    /// Refreshes the shard map, unless a refresh has begun since `called_at`.
    pub(crate) fn refresh_since(&self, called_at: Instant, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let refresh = async {
                let mut last = self.refreshing.lock().await;
                if last.is_none_or(|last| last < called_at) {
                    *last = Some(Instant::now());
                    self.parts.source.refresh().await;
                }
            };
            // On timeout the caller uses the cached map.
            let _ = tokio::time::timeout_at(
                deadline.min(called_at + self.timing().stretch(REFRESH_TIMEOUT, 2)),
                refresh,
            )
            .await;
        })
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

impl Router {
    /// Creates a router.
    pub fn new(parts: RouterParts) -> Arc<Router> {
        let (stages, reads) = (parts.metrics.stages(), parts.metrics.reads());
        let (slow_log, refreshing) = (SlowLog::default(), tokio::sync::Mutex::default());
        let (writes, pacer) = (WriteTracker::default(), RefreshPacer::new());
        let activity = Activity::new(&parts.metrics, parts.loads.clone(), parts.map.clone());
        Arc::new_cyclic(|router| Router {
            parts,
            stages,
            reads,
            writes,
            pacer,
            transactions: Transactions::new(router.clone()),
            scans: ScanHolds::default(),
            holders: Holders::default(),
            lines: Lines::default(),
            forwarded_gets: parking_lot::Mutex::default(),
            tracer: OnceLock::new(),
            activity,
            slow_log,
            refreshing,
        })
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.parts.node
    }

    /// Returns the node's timeouts.
    pub fn timing(&self) -> coracle_raft::lease::Timing {
        self.parts.host.timing()
    }

    /// Returns the shard map cache.
    pub fn map(&self) -> &Arc<MapCache> {
        &self.parts.map
    }

    /// Returns the cached shard map, or `NOT_INITIALIZED`.
    pub fn current_map(&self) -> Result<Arc<ShardMap>, Fault> {
        let message = "the cluster is not initialized: run `coracle init`";
        self.parts.map.current().ok_or_else(|| Fault::new(Reason::NotInitialized, message))
    }

    /// Returns the node's admission control.
    pub fn admission(&self) -> &Arc<Admission> {
        &self.parts.admission
    }

    /// Returns the node's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.parts.metrics
    }

    /// Returns the node's hot keys, slow requests and request counts.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Returns the generator of request ids.
    pub(crate) fn ids(&self) -> &Arc<RequestIds> {
        &self.parts.ids
    }

    /// Returns cluster time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.parts.clock.now_ms()
    }

    /// Rejects a read at a version that no shard can have assigned yet. If this node's clock is out
    /// of bounds, the check is left to the shard's leader.
    pub fn check_read_version(&self, read: &v1::ReadOptions) -> Result<(), Fault> {
        let version_ms = HybridTime(read.at_version).ms();
        let ahead_ms = version_ms.saturating_sub(self.now_ms());
        if ahead_ms <= VERSION_AHEAD_MS || self.parts.clock.check().is_err() {
            return Ok(());
        }
        let (version, seconds) = (read.at_version, ahead_ms / 1_000);
        let message = format!("version {version} is {seconds} s in the future");
        Err(Fault::invalid("read.at_version", message))
    }

    /// Returns the highest version at this node's current time, or 0 if its clock is out of bounds.
    pub(crate) fn newest_version(&self) -> u64 {
        let clock = &self.parts.clock;
        clock.check().map_or(0, |()| HybridTime::last_of_ms(clock.now_ms()).0)
    }

    /// Records and logs the request if it was slow.
    pub(crate) fn log_if_slow(
        &self,
        name: &str,
        began: Instant,
        failed: Option<Reason>,
        key_bytes: usize,
        ctx: &RequestContext,
        trace: &RequestTrace,
    ) {
        let took = began.elapsed();
        if took >= self.parts.slow_threshold {
            self.parts.metrics.slow_requests.inc();
            let trace_id = ctx.trace.map(|context| context.trace_id_hex());
            let mut slow = trace.to_slow(name, took, failed, ctx.origin, self.now_ms());
            slow.trace_id = trace_id.clone().unwrap_or_default();
            self.activity.add_slow(slow);
            let Some(left_out) = self.slow_log.take_line(Instant::now()) else { return };
            let (reason, origin) = (failed.map(|reason| reason.as_str()), ctx.origin);
            tracing::warn!(
                name, ?took, reason, key_bytes, ?origin, steps = %trace, left_out,
                trace_id = trace_id.as_deref(), "slow request"
            );
        }
    }
}
