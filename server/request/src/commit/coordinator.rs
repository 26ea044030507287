//! Coordinates a batch on its home entity's leader: prepares the participants, and proposes the
//! commit.
//!
//! The coordinator decides nothing by itself. Only the result that the home stores under the
//! request id counts, because another coordinator may be at work on the same batch. So an abort is
//! reported only once that result is a failure, and a lock is discarded only once there is a result
//! that does not list it. Every other case is left to a retry, which takes over the prepares, or to
//! `recovery`.
//!
//! A retry sends all bytes again. So the coordinator waits for its commit as long as `pace` allows
//! for that size, and briefly repeats a commit that the home is too busy to queue.

use std::pin::pin;
use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Action, Cause, Entity, Refusal, Step, StepOutcome, Vote};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::Position;
use coracle_storage_env::Mutant;
use coracle_storage_env::failpoint::Failpoint;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::ballot::Ballot;
use super::batch::{Batch, Part, check_open};
use super::{RETRY_PAUSE, batch_name, decision, one_entry};
use crate::context::{Origin, RequestContext};
use crate::error::{self, ServeError};
use crate::growth::growth_of;
use crate::router::Router;

/// Leases for which a commit is repeated while the home is overloaded and participants are locked.
/// After a slow prepare on the home's own shard, the entries behind it are overdue for a moment.
const OVERLOADED_LEASES: u32 = 2;
/// Size of a batch up to which it keeps checks off its home while it prepares: half a second at
/// 1 Mbit/s. A larger one waits for them afterwards.
const EARLY_TURN_BYTES_MAX: usize = 64 << 10;
/// Memory of a coordinator for each entity, besides its operations: mostly the prepare's future.
const PART_BYTES: usize = 4 << 10;

/// The reply to a commit, once its coordinator has one.
pub(super) type Pending = watch::Receiver<Option<Result<Reply, Fault>>>;

impl Router {
    /// Serves a batch on the leader of its home. `epoch` is that of the caller's route, or 0.
    pub(crate) async fn serve_commit(
        &self,
        map: &ShardMap,
        group: &Group,
        (batch, epoch): (Batch, u64),
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        let (batch, deadline) = (Arc::new(batch), ctx.deadline);
        let to_fault = |error: ServeError| self.to_api_error(map, group.shard(), group, error);
        // A home that can decide nothing must lock nothing.
        let confirmed = confirm_leadership(group, batch.home().entity(), epoch, deadline).await;
        let action = one_entry::plan(map, &confirmed.map_err(to_fault)?, &batch);
        if action.is_some() {
            // As for a write: a retry must not send all bytes to the followers again.
            let earlier = group.await_earlier_attempt(batch.home().id, deadline).await;
            earlier.map_err(|error| to_fault(error.into()))?;
        }
        let reply = match (group.stored_decision(batch.home(), deadline).await, action) {
            (Some(reply), _) => reply,
            (None, Some(action)) => {
                self.check_map_is_current(map, group, &batch)?;
                self.commit_in_one_entry(map, group, &batch, action, ctx).await?
            }
            (None, None) => {
                self.check_map_is_current(map, group, &batch)?;
                self.admit_part(map, group, batch.home(), deadline).await?;
                let shard = group.shard();
                let own = self.parts.host.group(shard);
                let own = own.ok_or_else(|| error::not_leader(Some(map), shard, None))?;
                let mut pending = self.join_coordinator(own, batch.clone(), ctx.trace);
                // After a timeout or a shutdown there is no reply.
                let _ = timeout_at(deadline, pending.changed()).await;
                let reply = pending.borrow().clone();
                reply.ok_or_else(|| error::outcome_unknown("the batch is not decided yet"))??
            }
        };
        decision::response(&batch, reply, self.served(group, Position::default(), true), map)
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
            let mut running = self.transactions.running.lock();
            if let Some(earlier) = running.get(&name) {
                return earlier.clone();
            }
            running.insert(name, pending.clone());
        }
        let bytes: usize = batch.parts.iter().map(|part| part.write.size() + PART_BYTES).sum();
        let reserved = self.admission().force_reserve(bytes as u64);
        self.spawn("coordinator", move |router| async move {
            let mut ballot = Ballot::new(&router, &batch, trace);
            let (reply, committed) = router.coordinate(&group, &batch, &mut ballot, trace).await;
            router.transactions.running.lock().remove(&name);
            sender.send_replace(Some(reply));
            ballot.finish(committed).await;
            drop(reserved);
        });
        pending
    }

    /// Runs both phases. Returns the reply to the commit, and the locks that the stored result
    /// lists, if there is one.
    async fn coordinate(
        &self,
        group: &Arc<Group>,
        batch: &Batch,
        ballot: &mut Ballot<'_>,
        trace: Option<TraceContext>,
    ) -> (Result<Reply, Fault>, Option<Vec<(Entity, u64)>>) {
        self.failpoint(Failpoint::BatchBegun, group).await;
        let (home, mut votes) = (batch.home(), ballot.probe().await);
        let (mut _turn, mut began) = (None, Instant::now());
        if votes.is_empty() {
            let bytes: usize = batch.parts.iter().map(|part| part.write.size()).sum();
            if bytes <= EARLY_TURN_BYTES_MAX {
                _turn = self.outwait_checks(group, home).await;
            }
            began = Instant::now();
            votes = ballot.prepare().await;
            if bytes > EARLY_TURN_BYTES_MAX && votes.iter().all(Result::is_ok) {
                self.outwait_checks_briefly(group, home, self.timeouts(0).span).await;
            }
        }
        let mut decided = pin!(self.decide(group, batch, votes, trace));
        let reply = loop {
            // Late steps must be polled meanwhile, because others may wait for what they hold.
            tokio::select! {
                biased;
                reply = &mut decided => break reply,
                Some(_) = ballot.next_response() => {}
            }
        };
        let decision = match &reply {
            Ok(Reply { outcome: Outcome::Step(StepOutcome::Decided(it)), .. }) => Some(it),
            _ => None,
        };
        let outcome = decision.map_or("undecided", decision::label);
        if !reply.as_ref().is_ok_and(|reply| reply.duplicate) {
            self.parts.metrics.transactions.with([outcome]).inc();
        }
        if matches!(decision, Some(Err(Refusal { cause: Cause::Late, .. }))) {
            // The commit's own wait for an entry counts against the span too.
            self.transactions.pace.lock().record_time(began.elapsed(), Instant::now());
        }
        let committed = match decision {
            Some(Ok(done)) => {
                Some(done.participants.iter().map(|it| (it.entity, it.version)).collect())
            }
            Some(Err(_)) => Some(Vec::new()),
            None => Mutant::DiscardsUndecided.enabled().then(Vec::new),
        };
        if let Some(record) = group.locks().record(home.entity(), &home.id) {
            self.tend_record(group, record);
        }
        (reply, committed)
    }

    /// Runs the second phase, and returns the reply to the commit.
    async fn decide(
        &self,
        group: &Group,
        batch: &Batch,
        mut votes: Vec<Vote>,
        trace: Option<TraceContext>,
    ) -> Result<Reply, Fault> {
        self.failpoint(Failpoint::BatchPrepared, group).await;
        if Mutant::CommitsUnprepared.enabled() {
            votes.retain(|vote| !matches!(vote, Err(Refusal { cause: Cause::Unanswered, .. })));
        }
        let has_locks = votes.iter().any(Result::is_ok);
        let until = Instant::now() + self.leases(OVERLOADED_LEASES);
        let reply = loop {
            let reply = self.commit(group, batch, votes.clone(), trace).await;
            let is_overloaded = matches!(reply, Err(Fault { reason: Reason::Overloaded, .. }));
            if !is_overloaded || !has_locks || Instant::now() >= until {
                break reply;
            }
            sleep(RETRY_PAUSE).await;
        };
        self.failpoint(Failpoint::BatchDecided, group).await;
        reply
    }

    /// Proposes the commit, which stores a failure if any of `votes` is a refusal.
    async fn commit(
        &self,
        group: &Group,
        batch: &Batch,
        mut votes: Vec<Vote>,
        trace: Option<TraceContext>,
    ) -> Result<Reply, Fault> {
        // Before the map is read: see `await_older_requests`.
        let _tracked = self.writes.begin();
        let map = self.current_map()?;
        self.check_map_is_current(&map, group, batch)?;
        votes.extend(self.check_still_open(&map, group, batch).err().map(Err));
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
        let step = Step { write: batch.home().clone(), action: Action::commit(votes) };
        let deadline = Instant::now() + self.timeouts(batch.home().size()).wait;
        match group.step(step, deadline).await {
            Ok(written) => {
                self.trace_write(trace, group.shard(), &written);
                Ok(written.reply)
            }
            // The deadline is this task's, so the caller's may allow another attempt.
            Err(GroupError::Expired) => Err(error::no_quorum(Some(&*map), group.shard())),
            Err(error) => Err(self.to_api_error(&map, group.shard(), group, error.into())),
        }
    }

    /// Refuses an attempt, and stores nothing, if the group knows newer settings of any keyspace
    /// than `map`. The node may have missed a restore whose backup holds the batch: it would apply
    /// the batch again, or store an abort after which the client does.
    fn check_map_is_current(
        &self,
        map: &ShardMap,
        group: &Group,
        batch: &Batch,
    ) -> Result<(), Fault> {
        let ids = batch.parts.iter().map(|part| KeyspaceId(part.write.keyspace));
        let mut keyspaces = ids.filter_map(|id| map.keyspace_by_id(id));
        if keyspaces.all(|keyspace| group.settings_revision(keyspace.id.0) <= keyspace.revision) {
            return Ok(());
        }
        let stale = ServeError::StaleRoute(group.descriptor());
        Err(self.to_api_error(map, group.shard(), group, stale))
    }

    /// Checks all keyspaces again. The commit version is that of the participants' writes too, and
    /// must not exceed the version at which one of their keyspaces closes.
    fn check_still_open(
        &self,
        map: &ShardMap,
        group: &Group,
        batch: &Batch,
    ) -> Result<(), Refusal> {
        for Part { keyspace, write, .. } in &batch.parts {
            check_open(map, keyspace, Some(write.keyspace), &write.id, Origin::Node)
                .map_err(|fault| decision::refusal(write.entity(), &fault))?;
        }
        let home = batch.home();
        self.check_writable(map, group, KeyspaceId(home.keyspace), growth_of(map, home))
            .map_err(|fault| decision::refusal(home.entity(), &fault))
    }
}

/// Checks that the replica leads with a quorum, and holds the home. Returns its descriptor.
async fn confirm_leadership(
    group: &Group,
    home: Entity,
    epoch: u64,
    deadline: Instant,
) -> Result<Descriptor, ServeError> {
    let read_fn = |view: &ReadView| view.descriptor.clone();
    let descriptor = group.read_cached_first(deadline, read_fn).await?;
    if !group.leads() {
        return Err(GroupError::NotLeader { leader: None }.into());
    }
    match descriptor {
        Some(descriptor) if descriptor.serves(home.keyspace, home.position, epoch) => {
            Ok(descriptor)
        }
        descriptor => Err(ServeError::StaleRoute(descriptor)),
    }
}
