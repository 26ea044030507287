//! Collects the votes of a batch's participants for its coordinator.
//!
//! - A prepare is awaited for as long as `pace` allows, since its shard may only be slow. A shard
//!   that shows no leader for about an election counts as unavailable.
//! - If a shard has left its last step unanswered, the next batch first sends it a *probe*, and
//!   locks nothing until that is applied. So a dead shard holds up healthy entities only once. The
//!   probe is a discard that names no lock, which every release applies without effect.
//! - After a refusal, the other votes are awaited only for a lease in all, plus the time for their
//!   bytes, behind which a repeat would queue. They may have a better reason, such as a restore.
//! - Every vote that is missing counts as a refusal. Its prepare goes on, so that its lock can be
//!   discarded, and so that `pace` learns how long it took.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::ring::Position;
use coracle_proto::shard_map::ShardId;
use coracle_proto::trace_context::TraceContext;
use coracle_raft::command::{Action, Cause, Entity, Refusal, Step, StepOutcome, Vote};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use super::batch::{Batch, Part};
use super::pace::Timeouts;
use super::{RETRY_PAUSE, decision};
use crate::error;
use crate::router::Router;

/// Leases after which a step that the router has given up on is not sent again. With the router's
/// own retries, they cover an election.
const RETRY_LEASES: u32 = 2;

/// A part's index in its batch, and its vote. A probe that was applied has none.
type Response = (usize, Option<Vote>);

/// The prepares and probes of one coordinator.
pub(super) struct Ballot<'a> {
    router: &'a Router,
    batch: &'a Batch,
    trace: Option<TraceContext>,
    open: FuturesUnordered<BoxFuture<'a, Response>>,
    /// The entity and version of each lock whose vote has come.
    locks: Vec<(Entity, u64)>,
}

impl<'a> Ballot<'a> {
    pub(super) fn new(router: &'a Router, batch: &'a Batch, trace: Option<TraceContext>) -> Self {
        Ballot { router, batch, trace, open: FuturesUnordered::new(), locks: Vec::new() }
    }

    /// Probes the participants' silent shards. Returns a refusal for each that stays silent.
    pub(super) async fn probe(&mut self) -> Vec<Vote> {
        let (router, batch, mut silent) = (self.router, self.batch, BTreeMap::new());
        for (at, part) in batch.parts.iter().enumerate().skip(1) {
            if let Some(shard) = router.shard_of_entity(part.write.entity())
                && router.transactions.pace.lock().is_silent(shard, Instant::now())
            {
                silent.insert(shard, at);
            }
        }
        // No prepare has the version 0.
        let probe = |at: usize| (at, self.discard_of(batch.parts[at].write.entity(), 0));
        let probes = silent.into_values().map(probe).collect();
        self.collect(probes, router.timeouts(0)).await
    }

    /// Has all participants prepare, and returns one vote for each.
    pub(super) async fn prepare(&mut self) -> Vec<Vote> {
        let (parts, home) = (&self.batch.parts, self.batch.home().entity());
        let timeouts = self.router.timeouts(parts[1..].iter().map(|it| it.write.size()).sum());
        let action = Action::Prepare { home, span_ms: timeouts.span.as_millis() as u64 };
        let prepare = |at: usize| Step { write: parts[at].write.clone(), action: action.clone() };
        let prepares = (1..parts.len()).map(|at| (at, prepare(at))).collect();
        self.collect(prepares, timeouts).await
    }

    /// Waits for the next response. `None` once all steps have ended. Cancelling it loses nothing.
    pub(super) async fn next_response(&mut self) -> Option<Response> {
        let response = self.open.next().await?;
        if let (_, Some(Ok(prepared))) = &response {
            self.locks.push((prepared.entity, prepared.version));
        }
        Some(response)
    }

    /// Waits for the steps that are still open. If the home has stored a decision, `committed` has
    /// the locks that it lists, and every other lock is discarded as soon as its vote is known.
    pub(super) async fn finish(mut self, committed: Option<Vec<(Entity, u64)>>) {
        let (router, trace, mut sent) = (self.router, self.trace, FuturesUnordered::new());
        loop {
            for lock in std::mem::take(&mut self.locks) {
                if committed.as_ref().is_some_and(|committed| !committed.contains(&lock)) {
                    let step = self.discard_of(lock.0, lock.1);
                    // Recovery ends the locks that this misses.
                    sent.push(async move { drop(router.send_cleanup(&step, trace).await) });
                }
            }
            tokio::select! {
                biased;
                Some(_) = self.next_response() => {}
                Some(()) = sent.next() => {}
                else => return,
            }
        }
    }

    /// Sends each step for the part with its index. Returns the votes in the order of the parts,
    /// and then a refusal for each part that has not responded.
    async fn collect(&mut self, steps: Vec<(usize, Step)>, timeouts: Timeouts) -> Vec<Vote> {
        let (router, batch, trace, began) = (self.router, self.batch, self.trace, Instant::now());
        let (mut missing, mut votes, mut is_refused) = (BTreeMap::new(), BTreeMap::new(), false);
        for (at, step) in steps {
            missing.insert(at, step.write.entity());
            let asked = router.ask(&batch.parts[at], step, timeouts.step, trace);
            self.open.push(Box::pin(async move { (at, asked.await) }));
        }
        while !missing.is_empty() {
            let wait = if is_refused { timeouts.refused } else { timeouts.wait };
            let Ok(Some((at, vote))) = timeout_at(began + wait, self.next_response()).await else {
                break;
            };
            missing.remove(&at);
            is_refused |= matches!(vote, Some(Err(_)));
            votes.insert(at, vote);
        }
        if !is_refused {
            missing.values().for_each(|entity| router.record_silence(*entity));
        }
        let unanswered = |entity| Err(Refusal { entity, version: 0, cause: Cause::Unanswered });
        votes.into_values().flatten().chain(missing.into_values().map(unanswered)).collect()
    }

    fn discard_of(&self, entity: Entity, prepared: u64) -> Step {
        Step::at(entity, self.batch.home().id, Action::Discard { prepared })
    }
}

impl Router {
    /// Sends a prepare or a probe until it is answered, or its shard counts as unavailable.
    async fn ask(
        &self,
        part: &Part,
        step: Step,
        timeout: Duration,
        trace: Option<TraceContext>,
    ) -> Option<Vote> {
        let (entity, began) = (part.write.entity(), Instant::now());
        let vote = loop {
            let fault = match self.send_step(&step, &part.keyspace, began + timeout, trace).await {
                Ok(StepOutcome::Voted(vote)) => break Some(vote),
                Ok(StepOutcome::Done) if step.action.is_cleanup() => break None,
                Ok(_) => error::mismatched(),
                Err(fault) => fault,
            };
            let is_final = decision::keeps_reason(&fault) || fault.reason == Reason::Overloaded;
            if is_final || began.elapsed() >= self.leases(RETRY_LEASES) {
                let refusal = decision::refusal(entity, &fault);
                if refusal.cause == Cause::Unanswered {
                    self.record_silence(entity);
                }
                return Some(Err(refusal));
            }
            sleep(RETRY_PAUSE).await;
        };
        if let Some(shard) = self.shard_of_entity(entity) {
            self.transactions.pace.lock().record_answer(shard, began.elapsed(), Instant::now());
        }
        vote
    }

    fn record_silence(&self, entity: Entity) {
        if let Some(shard) = self.shard_of_entity(entity) {
            self.transactions.pace.lock().record_silence(shard, Instant::now());
        }
    }

    pub(super) fn shard_of_entity(&self, entity: Entity) -> Option<ShardId> {
        Some(self.parts.map.current()?.locate(Position(entity.position)).id)
    }
}
