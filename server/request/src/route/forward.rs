//! Forwards an operation to another node, and decides when to stop waiting for the response.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_base::metrics::Stage;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::target::{latest_leader, leader_in};
use super::{ForwardError, Router};
use crate::admission::admit_wait;
use crate::call::context::RequestContext;
use crate::call::error::{self, LeaderHint};
use crate::call::fields::is_wait;
use crate::call::response;

/// Time reserved for the response of a forwarded request to travel back.
const FORWARD_MARGIN: Duration = Duration::from_millis(10);
/// That time for an attempt that ends before the caller's deadline. Even over a slow link, the
/// response then shows that the node lives.
const ATTEMPT_MARGIN: Duration = Duration::from_millis(400);
/// Timeout of one forwarded attempt, after which it counts as lost. A paused or partitioned node
/// never responds, and its shards have new leaders by then.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Times that the timeout doubles, once for each attempt that a live node could not finish. If that
/// node stops, a new leader or the broken connection ends the attempt.
const DOUBLINGS_MAX: u32 = 2;
/// Wait before checking for a new leader; nearly all responses arrive sooner.
const LEADER_CHECK_DELAY: Duration = Duration::from_millis(100);
/// Waits that a node forwards at once: half of what a connection to another node carries.
pub(super) const FORWARDED_WAITS_MAX: usize = 2_048;

impl Router {
    /// Forwards an operation. Without a response its outcome is unknown. `known` is the shard's
    /// latest known leader. `late` counts the attempts that needed more time.
    pub(crate) async fn forward(
        &self,
        to: NodeId,
        operation: Operation,
        shard: ShardId,
        known: Option<LeaderHint>,
        late: &mut u32,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        let (began, timing) = (Instant::now(), self.timing());
        let waits = is_wait(&operation);
        let limit = match operation {
            // Unlike a write, a step that is sent again does not join its first attempt.
            Operation::Step(_) => Duration::MAX,
            _ if waits => Duration::MAX,
            _ => timing.stretch(FORWARD_TIMEOUT, 4) * (1u32 << (*late).min(DOUBLINGS_MAX)),
        };
        let remaining = ctx.remaining().min(limit);
        let margin = if remaining == limit { ATTEMPT_MARGIN } else { FORWARD_MARGIN };
        // The leader may be near, so a short deadline is still worth an attempt, unless the response
        // is known to come too late.
        let mut travel = remaining / 4;
        if travel < timing.round_trip {
            travel = travel.max(self.parts.forwarder.round_trip(to).unwrap_or_default());
        }
        let margin = margin + timing.round_trip.min(travel);
        let Some(timeout) = remaining.checked_sub(margin).filter(|remaining| !remaining.is_zero())
        else {
            self.stages.count_expired(Stage::Queue);
            return Err(error::expired());
        };
        let timeout_ms = (timeout.as_millis() as u64).max(1);
        let (needs, operation) = (ctx.required_features, Some(operation));
        let keyspace_id = ctx.keyspace_id;
        let trace_context = ctx.trace.map(TraceContext::encode).unwrap_or_default();
        let request =
            v1::PipelineRequest { id: 0, timeout_ms, needs, keyspace_id, trace_context, operation };
        self.parts.metrics.forwarded_requests.inc();
        let body = Bytes::from(request.encode_to_vec());
        let forwarded = match waits {
            true => self.forward_wait(to, body, remaining)?,
            false => self.parts.forwarder.forward(to, body, remaining),
        };
        let result = tokio::select! {
            biased;
            result = forwarded => result,
            () = self.leader_changed_from(known, shard, to) => {
                Err(ForwardError::Lost("the shard has a new leader".to_owned()))
            }
        };
        let unreachable = |message: String| {
            Fault::new(Reason::Unreachable, message)
                .with(metadata::NODE, to)
                .with(metadata::SHARD, shard)
        };
        let body = result.map_err(|error| match error {
            ForwardError::NotSent(why) => unreachable(format!("node {to} is unreachable: {why}"))
                .with_outcome(Outcome::NotApplied),
            ForwardError::Lost(why) => unreachable(format!("no response from node {to}: {why}")),
        })?;
        let response = v1::PipelineResponse::decode(body);
        let response = response
            .map_err(|error| unreachable(format!("invalid response from node {to}: {error}")))?;
        response::from_pipeline(response).map_err(|fault| {
            *late += u32::from(began.elapsed() >= limit / 2);
            if fault.reason == Reason::DeadlineNotApplied && remaining == limit {
                // Only this attempt's time is up, not the caller's.
                return unreachable(format!(
                    "node {to} did not serve the request within {remaining:?}"
                ))
                .with_outcome(fault.outcome);
            }
            // The node just started or is partitioned from its group. Other voters may know the
            // leader.
            let no_leader = fault.reason == Reason::NotLeader && error::leader_of(&fault).is_none();
            match no_leader || matches!(fault.reason, Reason::Draining | Reason::TooStale) {
                true => fault.with(metadata::NODE, to).with(metadata::SHARD, shard),
                false => fault,
            }
        })
    }

    /// Sends a wait to the leader. That node does not learn if the caller leaves, so the wait keeps
    /// its permit until the answer comes.
    fn forward_wait(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<BoxFuture<'static, Result<Bytes, ForwardError>>, Fault> {
        let permit = admit_wait(&self.forwarded_waits)?;
        let forwarded = self.parts.forwarder.forward_wait(to, body, timeout);
        let (sender, answer) = oneshot::channel();
        self.spawn("forwarded wait", async move {
            drop((sender.send(forwarded.await), permit));
        });
        let stopped = |_| Err(ForwardError::Lost("this node is shutting down".to_owned()));
        Ok(Box::pin(async move { answer.await.unwrap_or_else(stopped) }))
    }

    /// Waits until a new leader other than `target` is known. A partitioned node never responds, and
    /// its successor knows the write's outcome. The leader known at the start does not count: it
    /// was skipped on purpose.
    pub(crate) async fn leader_changed(&self, shard: ShardId, target: NodeId) {
        self.leader_changed_from(self.known_leader(shard), shard, target).await;
    }

    fn known_leader(&self, shard: ShardId) -> Option<LeaderHint> {
        let local = self.parts.host.group(shard).and_then(|group| leader_in(&group.status()));
        latest_leader(self.parts.map.current().as_deref(), shard, local)
    }

    async fn leader_changed_from(&self, before: Option<LeaderHint>, shard: ShardId, to: NodeId) {
        tokio::time::sleep(LEADER_CHECK_DELAY).await;
        while self.known_leader(shard).is_none_or(|it| it.node == to || Some(it) == before) {
            self.back_off(Some(shard), LEADER_CHECK_DELAY).await;
        }
    }
}
