//! Coordinates a batch on its home entity's leader: prepares the participants, and proposes the
//! commit.
//!
//! The coordinator decides nothing by itself. Only the result that the home stores under the
//! request id counts, because another coordinator may be at work on the same batch. So an abort is
//! reported only once that result is a failure, and a lock is discarded only once there is a result
//! that does not list it. Every other case is left to a retry, which takes over the prepares, or to
//! `recovery`.
//!
//! A batch that meets a lock withdraws, which lets it discard its own, and waits for a `round`. The
//! node remembers the entity, so that the next batches go there at once.
//!
//! A retry sends all bytes again. So the coordinator waits for its commit as long as `pace` allows
//! for that size, and briefly repeats a commit that the home is too busy to queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::dedup::AGE_MS_MIN;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Action, Cause, Entity, Refusal, Step, StepOutcome, Vote};
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use coracle_storage_env::Mutant;
use coracle_storage_env::failpoint::Failpoint;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::Commits;
use super::ballot::{Ballot, Locked};
use super::batch::Batch;
use super::home::confirm_leadership;
use super::lanes::{Demand, Exit, ROUND_BYTES_MAX, Waiter};
use super::round::Lane;
use super::{OVERLOADED_LEASES, RETRY_PAUSE, batch_name, decision, one_entry};
use crate::call::context::RequestContext;
use crate::call::error::{self, ServeError};

/// Memory of a coordinator for each entity, besides its operations: mostly the prepare's future.
const PART_BYTES: usize = 4 << 10;

/// Weight up to which a batch within a shard is proposed without a search for its stored result,
/// like a write. That search needs a blocking thread whenever apply is writing, and would only
/// save the bytes of a rare retry, which apply recognizes too.
const UNSEARCHED_BYTES_MAX: usize = 16 << 10;

/// The reply to a commit, once its coordinator has one.
pub(super) type Pending = watch::Receiver<Option<Result<Reply, Fault>>>;

/// The end of a batch's attempt to commit by itself.
enum Attempt {
    Replied(Result<Reply, Fault>),
    /// It needs a round that reserves these entities.
    Busy(BTreeSet<Entity>),
}

impl Commits {
    /// Serves a batch on the leader of its home. `epoch` is that of the caller's route, or 0.
    pub(crate) async fn serve_commit(
        &self,
        map: &ShardMap,
        group: &Group,
        (batch, epoch): (Batch, u64),
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        let (batch, deadline) = (Arc::new(batch), ctx.deadline);
        let to_fault =
            |error: ServeError| self.router.to_api_error(map, group.shard(), group, error);
        // A home that can decide nothing must lock nothing.
        let confirmed = confirm_leadership(group, batch.home().entity(), epoch, deadline).await;
        let action = one_entry::plan(&confirmed.map_err(to_fault)?, &batch);
        if action.is_some() {
            // As for a write: a retry must not send all bytes to the followers again.
            let earlier = group.await_earlier_attempt(batch.home().id, deadline).await;
            earlier.map_err(|error| to_fault(error.into()))?;
        }
        let search = || group.stored_decision(batch.home(), deadline);
        let is_small = action.is_some() && batch.weight <= UNSEARCHED_BYTES_MAX;
        let stored = if is_small { None } else { search().await };
        let reply = match (stored, action) {
            (Some(reply), _) => reply,
            (None, Some(action)) => {
                match self.commit_in_one_entry(map, group, &batch, action, ctx).await {
                    // A retry gets its result even if the disk has filled since.
                    Err(fault) if is_small && group.leads() => search().await.ok_or(fault)?,
                    reply => reply?,
                }
            }
            (None, None) => {
                self.check_map_is_current(map, group, &batch)?;
                self.admit_part(map, group, batch.home(), deadline).await?;
                let shard = group.shard();
                let own = self.router.parts.host.group(shard);
                let own = own.ok_or_else(|| error::not_leader(Some(map), shard, None))?;
                let mut pending = self.join_coordinator(own, batch.clone(), ctx.trace);
                // After a timeout or a shutdown there is no reply.
                let _ = timeout_at(deadline, pending.changed()).await;
                let reply = pending.borrow().clone();
                reply.ok_or_else(|| error::outcome_unknown("the batch is not decided yet"))??
            }
        };
        let served = self.router.served(group, Position::default(), true);
        decision::response(&batch, reply, self.busy_items(&batch), served, map)
    }

    /// Joins the batch's coordinator, or starts one. It outlives the caller, whose locks would
    /// otherwise last until their deadline.
    fn join_coordinator(
        &self,
        group: Arc<Group>,
        batch: Arc<Batch>,
        trace: Option<TraceContext>,
    ) -> Pending {
        let name = batch_name(batch.home().entity(), &batch.home().id);
        let (sender, pending) = watch::channel(None);
        {
            let mut running = self.running.lock();
            if let Some(earlier) = running.get(&name) {
                return earlier.clone();
            }
            running.insert(name, pending.clone());
        }
        let bytes: usize = batch.parts.iter().map(|part| part.write.size() + PART_BYTES).sum();
        let reserved = self.router.admission().force_reserve(bytes as u64);
        self.spawn("coordinator", move |commits| async move {
            let mut ballot = Ballot::new(&commits, &batch, trace);
            let (attempt, committed) = commits.coordinate(&group, &batch, &mut ballot, trace).await;
            let answer = async {
                let reply = match attempt {
                    Attempt::Replied(reply) => reply,
                    Attempt::Busy(busy) => {
                        Box::pin(commits.join_rounds(&group, &batch, busy, trace)).await
                    }
                };
                commits.count_decision(&reply);
                commits.running.lock().remove(&name);
                sender.send_replace(Some(reply));
            };
            tokio::join!(biased; answer, ballot.finish(committed));
            drop(reserved);
        });
        pending
    }

    /// Runs both phases, unless an entity is busy. Also returns which locks have committed, if no
    /// other can any more.
    async fn coordinate(
        &self,
        group: &Arc<Group>,
        batch: &Batch,
        ballot: &mut Ballot<'_>,
        trace: Option<TraceContext>,
    ) -> (Attempt, Option<Locked>) {
        self.failpoint(Failpoint::BatchBegun, group).await;
        let mut busy = self.known_busy(group, batch);
        if !busy.is_empty() {
            return (Attempt::Busy(busy), None);
        }
        let (home, mut votes) = (batch.home(), ballot.probe().await);
        if votes.is_empty() {
            votes = ballot.prepare().await;
        }
        let refusals = votes.iter().filter_map(|vote| vote.as_ref().err());
        busy.extend(refusals.filter(|it| it.cause == Cause::Locked).map(|it| it.entity));
        busy.iter().for_each(|entity| self.busy_entities().note(*entity, Demand::Locks));
        // Without a lock, there is nothing to withdraw.
        if !busy.is_empty() && busy.len() == votes.len() {
            return (Attempt::Busy(busy), None);
        }
        let reply = ballot.meanwhile(self.decide(group, batch, (votes, true), trace)).await;
        if let Ok(Reply { outcome: Outcome::Locked { entity }, .. }) = reply {
            self.busy_entities().note(entity, Demand::Locks);
            busy.insert(entity);
            return (Attempt::Busy(busy), Some(Vec::new()));
        }
        let committed = reply.as_ref().ok().and_then(|reply| self.locks_of(reply, ballot.began));
        if let Some(record) = group.locks().record(home.entity(), &home.id) {
            self.tend_record(group, record);
        }
        (Attempt::Replied(reply), committed.or(Mutant::DiscardsUndecided.enabled().then(Vec::new)))
    }

    /// Waits in a lane until a round decides the batch, or refuses it.
    async fn join_rounds(
        &self,
        group: &Arc<Group>,
        batch: &Arc<Batch>,
        mut busy: BTreeSet<Entity>,
        trace: Option<TraceContext>,
    ) -> Result<Reply, Fault> {
        let (home, until) = (batch.home(), Instant::now() + self.timeouts(batch.weight).step);
        // An id that the home may refuse as too old would have it refuse the whole round.
        let is_old = self.router.now_ms().saturating_sub(home.id.created_ms) >= AGE_MS_MIN;
        let mut blocked = None;
        let mut is_alone = is_old || batch.weight > ROUND_BYTES_MAX || !batch.checks_few_keys;
        let refusals = loop {
            let silent = Ballot::new(self, batch, trace).probe().await;
            if !silent.is_empty() {
                break silent;
            }
            let shard = self.admit_to_rounds(group, batch).await?;
            busy.extend(self.known_busy(group, batch).into_iter().chain(blocked));
            let (sender, exit) = oneshot::channel();
            let (batch, busy) = (batch.clone(), busy.clone());
            let waiter = Waiter { batch, trace, busy, conflicts: 0, until, sender };
            let alone = is_alone.then(|| batch_name(home.entity(), &home.id));
            let new_lane = self.lanes.lock().join(&shard, waiter, alone, blocked);
            if let Some(name) = new_lane {
                let group = group.clone();
                self.start_round(Lane { name, group, shard, serial_max: 1, has_yielded: false });
            }
            match exit.await.map_err(|_| error::outcome_unknown("the node is stopping"))? {
                Exit::Replied(reply) => return reply,
                Exit::Refused(refusals) => break refusals.into_iter().map(Err).collect(),
                Exit::Again => sleep(RETRY_PAUSE).await,
                Exit::Blocked(entity) => blocked = Some(entity),
                Exit::Alone => is_alone = true,
            }
        };
        self.commit(group, batch, (refusals, false), trace).await
    }

    /// Checks that the replica accepts the entities that a round would write there without a
    /// prepare. Returns its descriptor.
    async fn admit_to_rounds(&self, group: &Group, batch: &Batch) -> Result<Descriptor, Fault> {
        let (map, deadline) = (self.router.current_map()?, Instant::now() + self.timeouts(0).wait);
        let shard = confirm_leadership(group, batch.home().entity(), 0, deadline).await;
        let shard =
            shard.map_err(|error| self.router.to_api_error(&map, group.shard(), group, error))?;
        for part in &batch.parts[1..] {
            if batch.is_local(&shard, part.write.entity()) {
                self.admit_part(&map, group, &part.write, deadline).await?;
            }
        }
        Ok(shard)
    }

    /// Returns the entities at which a batch would probably meet a lock.
    fn known_busy(&self, group: &Group, batch: &Batch) -> BTreeSet<Entity> {
        let home = group.is_taken(batch.home()).then(|| batch.home().entity());
        let (busy, entities) =
            (self.busy_entities(), batch.parts.iter().map(|it| it.write.entity()));
        entities.filter(|entity| busy.has(*entity, Demand::Locks)).chain(home).collect()
    }

    /// Returns an item of each entity that would be a good home.
    fn busy_items(&self, batch: &Batch) -> Vec<u32> {
        let busy = self.busy_entities();
        let is_busy = |entity| busy.has(entity, Demand::Locks) || busy.has(entity, Demand::Commits);
        let parts = batch.parts.iter().filter(|part| is_busy(part.write.entity()));
        parts.map(|part| part.items[0] as u32).collect()
    }

    fn count_decision(&self, reply: &Result<Reply, Fault>) {
        let outcome = match reply {
            Ok(Reply { duplicate: true, .. }) => return,
            Ok(Reply { outcome: Outcome::Step(StepOutcome::Decided(it)), .. }) => {
                decision::label(it)
            }
            _ => "undecided",
        };
        self.router.parts.metrics.transactions.with([outcome]).inc();
    }

    /// Runs the second phase, and returns the reply to the commit.
    async fn decide(
        &self,
        group: &Group,
        batch: &Batch,
        (mut votes, withdraws): (Vec<Vote>, bool),
        trace: Option<TraceContext>,
    ) -> Result<Reply, Fault> {
        self.failpoint(Failpoint::BatchPrepared, group).await;
        if Mutant::CommitsUnprepared.enabled() {
            votes.retain(|vote| !matches!(vote, Err(Refusal { cause: Cause::Unanswered, .. })));
        }
        let has_locks = votes.iter().any(Result::is_ok);
        let until = Instant::now() + self.router.leases(OVERLOADED_LEASES);
        let reply = loop {
            let reply = self.commit(group, batch, (votes.clone(), withdraws), trace).await;
            let is_overloaded = matches!(reply, Err(Fault { reason: Reason::Overloaded, .. }));
            if !is_overloaded || !has_locks || Instant::now() >= until {
                break reply;
            }
            sleep(RETRY_PAUSE).await;
        };
        self.failpoint(Failpoint::BatchDecided, group).await;
        reply
    }

    /// Proposes the commit, which stores a failure if any of `votes` is a refusal, unless that is
    /// for a lock and the batch `withdraws`.
    async fn commit(
        &self,
        group: &Group,
        batch: &Batch,
        (mut votes, withdraws): (Vec<Vote>, bool),
        trace: Option<TraceContext>,
    ) -> Result<Reply, Fault> {
        // Before the map is read: see `await_older_requests`.
        let _tracked = self.router.writes.begin();
        votes.extend(self.check_again(group, batch)?.map(Err));
        // Any other refusal, even a false condition, would claim that it was never applied.
        if votes.iter().any(decision::predates_restore) {
            votes.retain(decision::predates_restore);
        }
        if Mutant::ReportsUnstoredAbort.enabled()
            && let Some(Err(refusal)) = votes.iter().find(|vote| vote.is_err())
        {
            let outcome = Outcome::Step(StepOutcome::Decided(Err(refusal.clone())));
            return Ok(Reply { outcome, term: 0, index: 0, or_earlier: false, duplicate: false });
        }
        let action = Action::Commit { votes, others: Vec::new(), withdraws };
        let step = Step { write: batch.home().clone(), action };
        let written = self.propose_commit(group, step, batch.home().size()).await?;
        self.router.trace_write(trace, group.shard(), &written);
        Ok(written.reply)
    }
}
