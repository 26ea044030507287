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
use std::pin::pin;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{RingId, ShardId};
use coracle_proto::trace_context::TraceContext;
use coracle_raft::command::{
    Action, Cause, Entity, Prepared, Refusal, Step, StepOutcome, Terms, Vote,
};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use super::Commits;
use super::batch::{Batch, Part};
use super::pace::Timeouts;
use super::{RETRY_PAUSE, decision};
use crate::call::error;
use crate::route::rings;

/// Leases after which a step that the router has given up on is not sent again. With the router's
/// own retries, they cover an election.
const RETRY_LEASES: u32 = 2;

/// The entity and version of some locks.
pub(super) type Locked = Vec<(Entity, u64)>;

/// A part's index in its batch, and the answer to its step.
type Response = (usize, Result<StepOutcome, Refusal>);

/// The prepares and probes of one coordinator.
pub(super) struct Ballot<'a> {
    commits: &'a Commits,
    batch: &'a Batch,
    trace: Option<TraceContext>,
    /// When the latest steps were sent.
    pub(super) began: Instant,
    open: FuturesUnordered<BoxFuture<'a, Response>>,
    /// The locks whose votes have come.
    locks: Locked,
    /// In a round, the answers of each of those for its members.
    members: BTreeMap<(Entity, u8), Result<Terms, Cause>>,
}

impl<'a> Ballot<'a> {
    pub(super) fn new(commits: &'a Commits, batch: &'a Batch, trace: Option<TraceContext>) -> Self {
        let (open, locks, members) = Default::default();
        Ballot { commits, batch, trace, began: Instant::now(), open, locks, members }
    }

    /// Probes the participants' silent shards. Returns a refusal for each that stays silent.
    pub(super) async fn probe(&mut self) -> Vec<Vote> {
        let (commits, batch) = (self.commits, self.batch);
        // No prepare has the version 0.
        let probe = |at: usize| (at, self.discard_of(batch.parts[at].write.entity(), 0));
        let probes = commits.silent_parts(batch).into_iter().map(probe).collect();
        self.collect(probes, commits.timeouts(0)).await
    }

    /// Has all participants prepare, and returns one vote for each.
    pub(super) async fn prepare(&mut self) -> Vec<Vote> {
        let (parts, home) = (&self.batch.parts, self.batch.home().entity());
        let mut timeouts = self.commits.timeouts(parts[1..].iter().map(|it| it.write.size()).sum());
        if parts.iter().flat_map(|part| &part.members).any(|(number, _)| *number > 0) {
            // A refusal or a missing vote may concern only some members of a round. The others
            // need all their own votes, and then the time to commit.
            timeouts.span = timeouts.wait + timeouts.span / 2;
            timeouts.refused = timeouts.wait;
        }
        let span_ms = timeouts.span.as_millis() as u64;
        let prepare = |Part { write, members, .. }: &Part| {
            let action = Action::Prepare { home, span_ms, members: members.clone() };
            Step { write: write.clone(), action }
        };
        let prepares = (1..parts.len()).map(|at| (at, prepare(&parts[at]))).collect();
        self.collect(prepares, timeouts).await
    }

    /// Returns the answer for a member that came with the `lock` of its round.
    pub(super) fn terms(&self, lock: &Prepared, member: u8) -> Result<Terms, Refusal> {
        let Prepared { entity, version, .. } = *lock;
        let terms = self.members.get(&(entity, member)).cloned().unwrap_or(Err(Cause::Unanswered));
        terms.map_err(|cause| Refusal { entity, version, cause })
    }

    /// Runs `work`, and polls the late steps meanwhile, because others may wait for what they hold.
    pub(super) async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                Some(_) = self.next_response() => {}
            }
        }
    }

    /// Waits for the next part's vote, of which an applied probe has none. `None` once all steps
    /// have ended. Cancelling it loses nothing.
    async fn next_response(&mut self) -> Option<(usize, Option<Vote>)> {
        let (at, answer) = self.open.next().await?;
        let vote = match answer {
            Ok(StepOutcome::Voted(vote)) => Some(vote),
            Ok(StepOutcome::MembersVoted(lock, votes)) => {
                self.members
                    .extend(votes.into_iter().map(|it| ((lock.entity, it.number), it.terms)));
                Some(Ok(lock))
            }
            Ok(_) => None,
            Err(refusal) => Some(Err(refusal)),
        };
        if let Some(Ok(prepared)) = &vote {
            self.locks.push((prepared.entity, prepared.version));
        }
        Some((at, vote))
    }

    /// Waits for the steps that are still open. If the home has stored a decision, `committed` has
    /// the locks that it lists, and every other lock is discarded as soon as its vote is known.
    pub(super) async fn finish(mut self, committed: Option<Locked>) {
        let (commits, trace, mut sent) = (self.commits, self.trace, FuturesUnordered::new());
        let ring = self.batch.ring;
        loop {
            for lock in std::mem::take(&mut self.locks) {
                if committed.as_ref().is_some_and(|committed| !committed.contains(&lock)) {
                    let step = self.discard_of(lock.0, lock.1);
                    // Recovery ends the locks that this misses.
                    sent.push(async move { drop(commits.send_cleanup(&step, ring, trace).await) });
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
        let (commits, batch, trace, began) = (self.commits, self.batch, self.trace, Instant::now());
        let (mut missing, mut votes, mut is_refused) = (BTreeMap::new(), BTreeMap::new(), false);
        for (at, step) in steps {
            missing.insert(at, step.write.entity());
            self.open.push(Box::pin(async move {
                let place = (batch.ring, batch.parts[at].keyspace.as_str());
                (at, commits.ask(place, &step, timeouts.step, trace).await)
            }));
        }
        self.began = began;
        while !missing.is_empty() {
            let wait = if is_refused { timeouts.refused } else { timeouts.wait };
            let Ok(Some((at, vote))) = timeout_at(began + wait, self.next_response()).await else {
                break;
            };
            missing.remove(&at);
            is_refused |= matches!(vote, Some(Err(_)));
            votes.insert(at, vote);
        }
        if !is_refused || timeouts.refused >= timeouts.wait {
            missing.values().for_each(|entity| commits.record_silence(batch.ring, *entity));
        }
        let unanswered = |entity| Err(Refusal { entity, version: 0, cause: Cause::Unanswered });
        votes.into_values().flatten().chain(missing.into_values().map(unanswered)).collect()
    }

    fn discard_of(&self, entity: Entity, prepared: u64) -> Step {
        Step::at(entity, self.batch.home().id, Action::Discard { prepared })
    }
}

impl Commits {
    /// Returns the index of one participant on each silent shard of a batch.
    pub(super) fn silent_parts(&self, batch: &Batch) -> Vec<usize> {
        let (pace, mut silent) = (self.pace.lock(), BTreeMap::new());
        for (at, part) in batch.parts.iter().enumerate().skip(1).filter(|_| pace.has_silent()) {
            if let Some(shard) = self.shard_of_entity(batch.ring, part.write.entity())
                && pace.is_silent(shard, Instant::now())
            {
                silent.insert(shard, at);
            }
        }
        silent.into_values().collect()
    }

    /// Sends a prepare, a probe or a reservation until it is answered, or its shard counts as
    /// unavailable.
    pub(super) async fn ask(
        &self,
        (ring, keyspace): (RingId, &str),
        step: &Step,
        timeout: Duration,
        trace: Option<TraceContext>,
    ) -> Result<StepOutcome, Refusal> {
        let (entity, began) = (step.write.entity(), Instant::now());
        let outcome = loop {
            let fault = match self.send_step(step, (ring, keyspace), began + timeout, trace).await {
                Ok(it @ (StepOutcome::Voted(_) | StepOutcome::MembersVoted(..))) => break it,
                Ok(outcome) if step.action.is_cleanup() => break outcome,
                Ok(_) => error::mismatched(),
                Err(fault) => fault,
            };
            let is_final = decision::keeps_reason(&fault) || fault.reason == Reason::Overloaded;
            if is_final || began.elapsed() >= self.router.leases(RETRY_LEASES) {
                let refusal = decision::refusal(entity, &fault);
                if refusal.cause == Cause::Unanswered {
                    self.record_silence(ring, entity);
                }
                return Err(refusal);
            }
            sleep(RETRY_PAUSE).await;
        };
        // An answer from the leader's memory says nothing about its log.
        let has_entry = !matches!(step.action, Action::Reserve { .. } | Action::Release);
        if let Some(shard) = self.shard_of_entity(ring, entity).filter(|_| has_entry) {
            self.pace.lock().record_answer(shard, began.elapsed(), Instant::now());
        }
        Ok(outcome)
    }

    fn record_silence(&self, ring: RingId, entity: Entity) {
        if let Some(shard) = self.shard_of_entity(ring, entity) {
            self.pace.lock().record_silence(shard, Instant::now());
        }
    }

    /// Returns the shard of an entity that takes part in a batch of `ring`.
    pub(super) fn shard_of_entity(&self, ring: RingId, entity: Entity) -> Option<ShardId> {
        let map = self.router.parts.map.current()?;
        Some(rings::of_entity(&map, entity, ring).locate(Position(entity.position)).id)
    }
}
