//! Coordinates a delete-range across the shards of a keyspace: the arcs in progress, their steps,
//! and the resume token. `shard` serves each step.
//!
//! **Fence.** A call without a token deletes nothing. It fixes a version on all shards (see
//! `fence`) and returns a token that contains it. Only calls with a token run steps, and steps skip
//! keys written above that version. A caller that loses its node can therefore resume elsewhere, or
//! restart if it has no token: late steps of the lost coordinator cannot touch anything written
//! after the token was returned. If one call both fixed the version and deleted, a delayed
//! coordinator could fix its version after another had finished, and delete newer writes.
//!
//! **Steps.** Each step is one logical write on one shard and keeps its request id across retries,
//! so it is counted once. A step whose outcome stays unknown remains in the token; repeating it is
//! harmless.
//!
//! **Splits and moves.** The token lists arcs of the ring, and each step reports its group's arc at
//! apply time. The part that a step did not cover goes to the current owner, so no key is missed.
//!
//! **Guarantees.** On completion, every key that existed at the start and was not written since is
//! deleted. A key written before the first token was returned may or may not be deleted. Later
//! writes survive, including those between an interrupted call and its resumption.
//!
//! **Slow readers.** A round runs, and counts as a request in flight, only while the caller waits
//! for it. An idle delete-range releases its request ids ([`DeleteRange::release_ids`]).

mod fence;
pub(crate) mod shard;
pub(crate) mod step;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason, Retry};
use coracle_proto::ring::{self, Position};
use coracle_proto::shard_map::{RingId, ShardId};
use coracle_proto::token::{ArcCursor, DeleteToken};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{delete_range, formats, limits, v1};
use coracle_raft::clock::HybridTime;
use futures_util::future::BoxFuture;
use futures_util::stream::StreamExt;
use prost::Message;

use crate::call::context::RequestContext;
use crate::call::error::{self, mismatched};
use crate::call::request_ids::IssuedId;
use crate::route::Router;
use crate::route::keyspaces::open_keyspace;

pub use stream::{DeleteStream, IDLE_MAX, RELEASE_AFTER, open};

/// Maximum arcs that one delete-range processes concurrently, so that one caller cannot saturate
/// all leaders' disks. The rest follow in ring order.
const ARC_CONCURRENCY: usize = 16;
/// Maximum lead of a token's version over this node's clock. A leader fixes versions at most a
/// quarter of this ahead of its own clock, and two clocks differ by at most half of it.
const VERSION_AHEAD_MS: u64 = 4 * limits::CLOCK_BOUND.as_millis() as u64;
/// Backoff after a round in which every step failed, unless the error specifies a delay.
const BACKOFF: Duration = Duration::from_millis(100);

/// A delete-range in progress. It holds no state on any shard; dropping it stops further steps.
pub struct DeleteRange {
    router: Arc<Router>,
    request: v1::DeleteRangeRequest,
    ctx: RequestContext,
    /// The keyspace's ring.
    ring: RingId,
    token: DeleteToken,
    /// Steps that may have been applied, with the open arc as sent. Only an identical step may
    /// reuse a request id.
    open_steps: BTreeMap<u64, (ArcCursor, IssuedId)>,
    deleted: u64,
    /// Version of the last applied step.
    version: u64,
    served: Option<v1::Served>,
    /// Log positions of the steps since the last progress response.
    positions: Vec<v1::Served>,
    /// Whether keys may have been deleted; errors then have an unknown outcome.
    may_have_deleted: bool,
    done: bool,
}

impl DeleteRange {
    /// Validates and admits a delete-range. Deletes nothing yet.
    pub fn begin(
        router: Arc<Router>,
        request: v1::DeleteRangeRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<DeleteRange, Fault>> {
        Box::pin(Self::begin_unboxed(router, request, ctx))
    }

    async fn begin_unboxed(
        router: Arc<Router>,
        request: v1::DeleteRangeRequest,
        ctx: RequestContext,
    ) -> Result<DeleteRange, Fault> {
        if !request.atomic && request.request_id.is_some() {
            let message =
                "a non-atomic delete-range assigns a request id to each step: omit request_id";
            return Err(Fault::invalid("request_id", message));
        }
        // A node that is shutting down would not reach the second step.
        router.admission().admit_part(request.encoded_len() as u64, ctx.origin)?;
        router.check_fence(&request.keyspace, &ctx).await?;
        let (ring, token) = match initial_token(&router, &request, &ctx) {
            Err(Fault { reason: Reason::UnknownKeyspace | Reason::StaleRoute, .. }) => {
                router.refresh(ctx.deadline).await;
                initial_token(&router, &request, &ctx)?
            }
            initial => initial?,
        };
        Ok(DeleteRange {
            router,
            ctx,
            ring,
            token,
            open_steps: BTreeMap::new(),
            deleted: 0,
            version: 0,
            served: None,
            positions: Vec::new(),
            may_have_deleted: false,
            done: false,
            request: v1::DeleteRangeRequest { resume_token: Bytes::new(), ..request },
        })
    }

    /// Returns the next progress response, or `None` after the last. An error ends this call; the
    /// last token resumes it on any node.
    pub fn next_round(&mut self) -> BoxFuture<'_, Result<Option<v1::DeleteRangeResponse>, Fault>> {
        Box::pin(async move {
            let round = self.until_progress().await;
            round.map_err(|fault| match self.may_have_deleted {
                true => fault.with_outcome(Outcome::Unknown),
                false => fault,
            })
        })
    }

    async fn until_progress(&mut self) -> Result<Option<v1::DeleteRangeResponse>, Fault> {
        if self.done {
            return Ok(None);
        }
        // During shutdown the caller resumes on another node with its last token.
        let bytes = (self.request.encoded_len() + self.token_bytes()) as u64;
        let _permit = self.router.admission().admit_part(bytes, self.ctx.origin)?;
        let ctx = self.ctx.next_page();
        if self.request.atomic && !self.token.is_done() {
            let operation = Operation::DeleteRange(self.request.clone());
            let response = self.router.execute(&shard::RangeDeletes, operation, &ctx).await;
            self.done = true;
            return match response? {
                Answer::DeleteRange(response) => Ok(Some(response)),
                _ => Err(mismatched()),
            };
        }
        if self.token.version == 0 && !self.token.is_done() {
            self.token.version = fence::fix(&self.router, self.ring, &self.token, &ctx).await?;
            let first = self.progress();
            // The caller must have the token before anything is deleted under its version.
            self.done = true;
            return Ok(Some(first));
        }
        // Otherwise the steps would be rejected until the deadline.
        let version_ms_max = self.router.now_ms() + VERSION_AHEAD_MS;
        if HybridTime(self.token.version).ms() > version_ms_max {
            let message = "the token's version is ahead of every clock";
            return Err(Fault::new(Reason::ClockOutOfBound, message));
        }
        loop {
            let round = self.run_round(&ctx).await?;
            let Some(failed) = round else { break };
            let retry_after = Duration::from_millis(failed.retry_after_ms);
            let backoff = if retry_after.is_zero() { BACKOFF } else { retry_after };
            if backoff >= ctx.remaining() {
                return Err(failed);
            }
            tokio::time::sleep(backoff).await;
        }
        Ok(Some(self.progress()))
    }

    /// Releases the request ids held between rounds. A step that may have been applied is repeated
    /// under a new id, which affects only the count.
    pub fn release_ids(&mut self) {
        self.open_steps.clear();
    }

    fn token_bytes(&self) -> usize {
        self.token.open_arcs.iter().map(|open_arc| open_arc.from.len()).sum()
    }

    fn progress(&mut self) -> v1::DeleteRangeResponse {
        self.done = self.token.is_done();
        // No version is fixed for an empty range.
        let has_token = self.token.version > 0;
        v1::DeleteRangeResponse {
            deleted: self.deleted,
            resume_token: if has_token { self.token.encode() } else { Bytes::new() },
            done: self.done,
            version: self.version,
            served: self.served,
            steps: std::mem::take(&mut self.positions),
        }
    }

    /// Runs one step on each active arc. Returns the last error if no step was applied.
    async fn run_round(&mut self, ctx: &RequestContext) -> Result<Option<Fault>, Fault> {
        let token = &mut self.token;
        let map = self.router.current_map()?;
        let ring = map.ring(self.ring);
        if ring.shards().is_empty() {
            return Err(Fault::new(Reason::UnknownKeyspace, "the keyspace was deleted"));
        }
        while token.open_arcs.len() < ARC_CONCURRENCY
            && let Some(rest) = token.rest
        {
            let arc = ring.locate(Position(rest)).arc;
            token.open_next_arc(arc.expect("a shard of the ring has an arc"));
        }
        if token.open_arcs.is_empty() {
            return Ok(None);
        }
        let mut steps = Vec::new();
        for open_arc in &token.open_arcs {
            let start = open_arc.arc.start().0;
            let is_retry = self.open_steps.get(&start).is_some_and(|(sent, _)| sent == open_arc);
            if !is_retry {
                let shard = ring.locate(open_arc.arc.start()).id;
                self.open_steps.insert(start, (open_arc.clone(), self.router.ids().issue(shard)));
            }
            let (open_arc, issued) = &self.open_steps[&start];
            let step_token =
                DeleteToken { open_arcs: vec![open_arc.clone()], rest: None, ..token.clone() };
            steps.push((
                start,
                v1::DeleteRangeRequest {
                    request_id: Some(issued.id),
                    resume_token: step_token.encode(),
                    // The router looks up the owner of the open arc's start on every attempt.
                    only_shard: None,
                    ..self.request.clone()
                },
            ));
        }
        let router = &self.router;
        let send = |(start, request): (u64, v1::DeleteRangeRequest)| async move {
            (
                start,
                router.execute(&shard::RangeDeletes, Operation::DeleteRange(request), ctx).await,
            )
        };
        let responses: Vec<_> = futures_util::stream::iter(steps.into_iter().map(send))
            .buffer_unordered(ARC_CONCURRENCY)
            .collect()
            .await;
        // Check all steps first: a permanent error returns before the remaining responses are
        // handled.
        self.may_have_deleted |= responses.iter().any(|(_, response)| {
            !matches!(response, Err(Fault { outcome: Outcome::NotApplied, .. }))
        });
        let (mut failed, mut applied) = (None, false);
        for (start, response) in responses {
            match response {
                Ok(Answer::DeleteRange(step)) => {
                    self.record_step(start, step)?;
                    applied = true;
                }
                Ok(_) => return Err(mismatched()),
                Err(fault) => failed = Some(self.check_retryable(start, fault)?),
            }
        }
        Ok(failed.filter(|_| !applied))
    }

    /// Advances an open arc past an applied step.
    fn record_step(&mut self, start: u64, step: v1::DeleteRangeResponse) -> Result<(), Fault> {
        let remaining = DeleteToken::decode(&step.resume_token).map_err(|_| mismatched())?;
        let sent = self.open_steps.remove(&start).map(|(open_arc, _)| open_arc);
        self.deleted += step.deleted;
        (self.version, self.served) = (step.version, step.served);
        self.positions.extend(step.served);
        // An open arc that was merged with its neighbour meanwhile covers more than this step did.
        // It is not advanced; repeating the step is harmless.
        if sent.is_some_and(|sent| self.token.open_arcs.contains(&sent)) {
            self.token.replace(start, remaining.open_arcs);
        }
        Ok(())
    }

    /// Returns `Ok` if a failed step can be retried, in this round or through the token.
    fn check_retryable(&mut self, start: u64, fault: Fault) -> Result<Fault, Fault> {
        if fault.reason == Reason::RetryWindowPassed {
            // Whatever the outcome, the remaining keys are deleted under a new id.
            self.open_steps.remove(&start);
            return Ok(fault);
        }
        match fault.retry() {
            Retry::Never if fault.reason != Reason::DeadlineNotApplied => Err(fault),
            _ => Ok(fault),
        }
    }
}

/// Returns the keyspace's ring, and the request's token or an initial one. For an atomic request
/// that only indicates whether the range is empty.
fn initial_token(
    router: &Router,
    request: &v1::DeleteRangeRequest,
    ctx: &RequestContext,
) -> Result<(RingId, DeleteToken), Fault> {
    let map = router.current_map()?;
    let keyspace = open_keyspace(&map, &request.keyspace, ctx.origin)?;
    // Clients of the previous release cannot set `all`, and must work during an upgrade.
    if map.active_version() >= formats::SAFE_DEFAULTS {
        delete_range::check_bounded(request, "set `all`, which needs a client of 0.7.0 or later")?;
    }
    let Some(range) = delete_range::read(&map, keyspace, request)? else {
        let token = DeleteToken { rest: None, ..DeleteToken::begin(request, keyspace.id) };
        return Ok((keyspace.ring, token));
    };
    let token = range.begun(keyspace, request, |route| {
        let id = ShardId(route.shard);
        let target = map.shard(id).filter(|shard| [0, shard.epoch.0].contains(&route.shard_epoch));
        let arc: Option<ring::Arc> =
            target.filter(|shard| shard.ring == keyspace.ring).and_then(|shard| shard.arc);
        arc.ok_or_else(|| error::stale_route(Some(&map), id, None))
    })?;
    Ok((keyspace.ring, token))
}
