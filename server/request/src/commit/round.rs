//! Coordinates the rounds of a lane, on the leader of their members' homes.
//!
//! 1. The round reserves its busy entities, one after another. Every round does so in the same
//!    order, and holds no lock meanwhile, so no cycle of waits can form.
//! 2. It takes the batches that have gathered by then, and has all entities on other shards prepare
//!    at once. None of those prepares waits. A member that meets a lock after all goes back into the
//!    lane, and its next round reserves that entity too.
//! 3. One commit decides the other members (`coracle_raft::apply`).
//!
//! The commit is proposed once. If that fails, the coordinator recalls the round to learn which locks
//! it may discard. If the coordinator has died, the participants do so (`recovery`).

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::RingId;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{
    Action, Cause, Claim, Entity, Member, Refusal, RequestId, Reserved, Step, StepOutcome, Vote,
    Write,
};
use coracle_raft::group::{Group, RESERVATION_LEASES};
use coracle_storage_env::Mutant;
use coracle_storage_env::failpoint::Failpoint;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep};

use super::Commits;
use super::ballot::{Ballot, Locked};
use super::batch::{Batch, Part};
use super::lanes::{Claims, Demand, Exit, LaneName, Waiter};
use super::{OVERLOADED_LEASES, RETRY_PAUSE, batch_name};
use crate::call::request_ids::required_id;

/// The entries for which the oldest round waits at an entity: a rival's three, and a plain write.
const TURN_ENTRIES: u32 = 4;

/// What one round of a lane passes to the next.
#[derive(Clone)]
pub(super) struct Lane {
    pub(super) name: LaneName,
    pub(super) group: Arc<Group>,
    /// The home shard as the lane's batches have found it.
    pub(super) shard: Descriptor,
    /// The serial batches that a round may take: one more than the last has decided. Taking all
    /// would evaluate each of them once for every one that commits.
    pub(super) serial_max: usize,
    /// Whether the last round has lost its reservations. If this one gave them up too, a rival whose
    /// locks are merely slow could starve the lane.
    pub(super) has_yielded: bool,
}

struct Round<'a> {
    commits: &'a Commits,
    lane: &'a Lane,
    id: RequestId,
    /// The reservations that no lock has used up.
    reserved: Claims,
    /// When they were last extended; `None` once one of them is lost.
    renewed: Option<Instant>,
    /// Whether it has several members.
    is_shared: bool,
    /// The members for the next round.
    postponed: Vec<Waiter>,
}

impl Commits {
    /// Starts a lane's next round, which starts the one after it.
    pub(super) fn start_round(&self, lane: Lane) {
        self.spawn("round", move |commits| -> BoxFuture<'static, ()> {
            Box::pin(async move { commits.run_round(lane).await })
        });
    }

    async fn run_round(&self, lane: Lane) {
        self.dismiss_waiters(&lane, lane.name.entity);
        let lanes = &self.lanes;
        let Some((claims, created_ms)) = lanes.lock().plan(lane.name, &lane.shard) else { return };
        let issued = self.router.parts.ids.issue(lane.group.shard());
        let id = RequestId { created_ms, ..required_id(Some(&issued.id)).expect("it has an id") };
        let (reserved, postponed) = Default::default();
        let mut round = Round {
            commits: self,
            lane: &lane,
            id,
            reserved,
            renewed: Some(Instant::now()),
            is_shared: false,
            postponed,
        };
        let members = round.gather(claims).await;
        if members.is_empty() {
            self.start_round(Lane { has_yielded: round.renewed.is_none(), ..lane.clone() });
            return round.release().await;
        }
        let count_serial = |members: &[Waiter]| members.iter().filter(|it| it.is_serial()).count();
        let serial = count_serial(&members);
        let trace = members.iter().find_map(|it| it.trace.filter(|trace| trace.sampled));
        let merged = round.merge(&members);
        let (home, mut ballot) = (merged.home().entity(), Ballot::new(self, &merged, trace));
        let name = batch_name(home, &round.id);
        self.rounds.lock().insert(name);
        let votes = ballot.prepare().await;
        let (began, is_overtaken) = (ballot.began, round.is_overtaken(&votes));
        let ready = round.sort_by_votes(members, votes, &ballot);
        let committed = ballot.meanwhile(round.commit(home, ready, began)).await;
        self.rounds.lock().remove(&name);
        drop(issued);
        if let Some(record) = lane.group.locks().record(home, &round.id) {
            self.tend_record(&lane.group, record);
        }
        let serial_max = 1 + serial.saturating_sub(count_serial(&round.postponed));
        round.postponed.drain(..).for_each(|waiter| lanes.lock().insert(lane.name, waiter));
        let next = async {
            if is_overtaken {
                sleep(RETRY_PAUSE).await;
            }
            self.start_round(Lane { serial_max, has_yielded: false, ..lane.clone() });
        };
        let finish = async {
            let committed = match committed {
                None => ballot.meanwhile(round.recall(home)).await,
                known => known,
            };
            ballot.finish(committed).await;
        };
        tokio::join!(biased; next, round.release(), finish);
    }

    /// Sends away the batches that the lane's next round cannot serve.
    fn dismiss_waiters(&self, Lane { name, group, shard, .. }: &Lane, awaited: Option<Entity>) {
        let has_changed = !group.leads() || group.descriptor().as_ref() != Some(shard);
        let now = Instant::now();
        let leaves = |waiter: &Waiter| {
            has_changed || waiter.until <= now || !self.silent_parts(&waiter.batch).is_empty()
        };
        let dismissed = self.lanes.lock().take_if(*name, leaves);
        for waiter in dismissed {
            match waiter.until <= now {
                true => waiter.give_up(awaited, Cause::Locked),
                false => waiter.leave(Exit::Again),
            }
        }
    }
}

impl Round<'_> {
    /// Reserves the entities, and returns the members. Returns none if the lane must begin again.
    async fn gather(&mut self, claims: Claims) -> Vec<Waiter> {
        let mut claims = Vec::from_iter(claims);
        if Mutant::ReservesOutOfOrder.enabled() {
            // The home comes first in a batch.
            claims.sort_by_key(|(_, claim)| claim.locks);
        }
        for (entity, claim) in claims {
            let is_granted = self.reserve(entity, claim).await;
            self.renew().await;
            self.reserved.extend(is_granted.then_some((entity, claim)));
            // To wait for a lost reservation now would break the order.
            if self.renewed.is_none() {
                return Vec::new();
            }
        }
        let Lane { name, shard, serial_max, .. } = self.lane;
        self.commits.lanes.lock().take_members(*name, shard, &self.reserved, *serial_max)
    }

    /// Returns true once the round has the entity, or false once the batches that need it have left.
    async fn reserve(&mut self, entity: Entity, claim: Claim) -> bool {
        let (lanes, name) = (&self.commits.lanes, self.lane.name);
        let (mut is_in_line, mut has_old_lock, began) = (false, false, Instant::now());
        let cause = loop {
            let (is_needed, is_needed_by_all) = lanes.lock().needs(name, entity);
            if !is_needed {
                break None;
            }
            let may_wait = is_needed_by_all || name.entity == Some(entity);
            let is_patient = has_old_lock && may_wait;
            let answer = self.ask(entity, Action::Reserve { claim, is_patient }).await;
            is_in_line = answer.is_ok();
            let reserved = match answer {
                Ok(StepOutcome::Reserved(Reserved::AtOnce)) => return true,
                Ok(StepOutcome::Reserved(reserved)) => reserved,
                other => break Some(other.err().unwrap_or(Cause::Unanswered)),
            };
            self.commits.busy_entities().note(entity, Demand::Locks);
            // On slow shards, every turn takes long.
            let slowest = self.commits.pace.lock().slowest(Instant::now());
            let is_stuck = began.elapsed() >= slowest * TURN_ENTRIES;
            let is_late =
                is_stuck && began.elapsed() >= self.commits.router.leases(RESERVATION_LEASES);
            match reserved {
                Reserved::AtOnce | Reserved::AfterWait => return true,
                // A shard whose log hangs shows no lock.
                Reserved::NotYet if is_late && !may_wait => break None,
                Reserved::NotYet => self.commits.dismiss_waiters(self.lane, Some(entity)),
                Reserved::Refused if may_wait && !is_patient => has_old_lock = true,
                Reserved::Refused => break is_patient.then_some(Cause::Locked),
            }
            // A round behind an old lock lets its other entities go: at once, or else when they expire.
            if has_old_lock && !self.lane.has_yielded && !self.reserved.is_empty() {
                self.release().await;
                (self.reserved, self.renewed) = (Claims::new(), None);
            } else if !(may_wait && (is_late || (has_old_lock && is_stuck))) {
                self.renew().await;
            }
        };
        let leaving = lanes.lock().take_if(name, |waiter| waiter.busy.contains(&entity));
        for waiter in leaving {
            match &cause {
                Some(cause) => waiter.give_up(Some(entity), cause.clone()),
                None => waiter.leave(Exit::Blocked(entity)),
            }
        }
        if is_in_line {
            // Otherwise the reservation expires.
            let _ = self.ask(entity, Action::Release).await;
        }
        false
    }

    /// Extends the reservations that would not outlast the wait for another.
    async fn renew(&mut self) {
        let (Some(renewed), now) = (self.renewed, Instant::now()) else { return };
        if self.reserved.is_empty() {
            self.renewed = Some(now);
        } else if now >= renewed + self.commits.router.leases(RESERVATION_LEASES) {
            self.renewed = None;
        } else if now >= renewed + self.commits.router.leases(1) / 2 {
            let mut asked = Vec::new();
            for (&entity, &claim) in &self.reserved {
                asked.push(self.ask(entity, Action::Reserve { claim, is_patient: false }));
            }
            let (answers, kept) =
                (join_all(asked).await, Ok(StepOutcome::Reserved(Reserved::AtOnce)));
            self.renewed = answers.iter().all(|answer| *answer == kept).then_some(now);
        }
    }

    async fn ask(&self, entity: Entity, action: Action) -> Result<StepOutcome, Cause> {
        let (step, timeout) = (Step::at(entity, self.id, action), self.commits.timeouts(0).span);
        let place = (RingId(self.lane.shard.ring), "");
        self.commits.ask(place, &step, timeout, None).await.map_err(|refusal| refusal.cause)
    }

    /// Ends the reservations that are left. One that this misses expires.
    async fn release(&self) {
        let mut sent = Vec::new();
        for entity in self.reserved.keys() {
            sent.push(self.ask(*entity, Action::Release));
        }
        join_all(sent).await;
    }

    /// Returns the round as one batch, whose home has no operations. Notes the shared entities.
    fn merge(&mut self, members: &[Waiter]) -> Batch {
        // So a participant refuses the round if any member is older than a restore.
        let created = members.iter().map(|member| member.batch.home().id.created_ms);
        self.id.created_ms = created.min().expect("a round has members");
        self.is_shared = members.len() > 1;
        let empty = |part: &Part| {
            let write = Write { id: self.id, operations: Vec::new(), ..part.write };
            Part { keyspace: part.keyspace.clone(), write, items: Vec::new(), members: Vec::new() }
        };
        let (mut participants, mut writers) = (BTreeMap::new(), BTreeMap::new());
        for (number, Waiter { batch, .. }) in (0u8..).zip(members) {
            for part in &batch.parts {
                let (entity, operations) = (part.write.entity(), &part.write.operations);
                *writers.entry(entity).or_insert(0) += usize::from(!part.write.only_checks());
                if !batch.is_local(&self.lane.shard, entity) {
                    let merged = participants.entry(entity).or_insert_with(|| empty(part));
                    merged.write.operations.extend_from_slice(operations);
                    merged.members.push((number, operations.len() as u32));
                }
            }
        }
        let mut busy = self.commits.busy_entities();
        for (entity, _) in writers.into_iter().filter(|(_, writers)| *writers > 1) {
            let is_locked = participants.contains_key(&entity);
            busy.note(entity, if is_locked { Demand::Locks } else { Demand::Commits });
        }
        let mut parts = vec![empty(&members[0].batch.parts[0])];
        parts.extend(participants.into_values());
        Batch::new(parts, members[0].batch.ring, false)
    }

    /// Returns whether a rival has taken an entity in spite of its reservation. A prepare that a leader
    /// cannot propose uses its reservation up, so two lanes could overtake each other without end.
    fn is_overtaken(&self, votes: &[Vote]) -> bool {
        let mut refusals = votes.iter().filter_map(|vote| vote.as_ref().err());
        refusals.any(|it| it.cause == Cause::Locked && self.reserved.contains_key(&it.entity))
    }

    /// Returns the members that all their participants have accepted, and sends the others away.
    fn sort_by_votes(
        &mut self,
        members: Vec<Waiter>,
        votes: Vec<Vote>,
        ballot: &Ballot<'_>,
    ) -> Vec<(Waiter, Member)> {
        let entity_of = |vote: &Vote| vote.as_ref().map_or_else(|it| it.entity, |it| it.entity);
        let votes: BTreeMap<Entity, Vote> =
            votes.into_iter().map(|it| (entity_of(&it), it)).collect();
        self.reserved.retain(|entity, _| !matches!(votes.get(entity), Some(Ok(_))));
        let mut ready = Vec::with_capacity(members.len());
        for (number, waiter) in (0u8..).zip(members) {
            let (mut others, mut accepted, mut refusals) = (Vec::new(), Vec::new(), Vec::new());
            for Part { write, .. } in &waiter.batch.parts[1..] {
                match votes.get(&write.entity()) {
                    None => others.push(write.clone()),
                    Some(Err(refusal)) => refusals.push(refusal.clone()),
                    Some(Ok(lock)) => match ballot.terms(lock, number) {
                        Ok(terms) => accepted.push((lock.clone(), terms)),
                        Err(refusal) => refusals.push(refusal),
                    },
                }
            }
            if refusals.is_empty() {
                let (write, action) = (waiter.batch.home().clone(), Action::commit_with(others));
                ready.push((
                    waiter,
                    Member { number, commit: Step { write, action }, votes: accepted },
                ));
            } else {
                self.send_away(waiter, refusals);
            }
        }
        ready
    }

    fn send_away(&mut self, mut waiter: Waiter, mut refusals: Vec<Refusal>) {
        for Refusal { entity, .. } in refusals.extract_if(.., |it| it.cause == Cause::Locked) {
            self.commits.busy_entities().note(entity, Demand::Locks);
            waiter.busy.insert(entity);
        }
        // Apply reports an overload if the members' provisional writes are too large together.
        let may_be_anothers = |it: &Refusal| {
            matches!((&it.cause, it.version), (Cause::Other(_), _) | (Cause::Overloaded, 1..))
        };
        if refusals.is_empty() {
            self.postponed.push(waiter);
        } else if self.is_shared && refusals.iter().any(may_be_anothers) {
            waiter.leave(Exit::Alone);
        } else if self.is_shared && refusals.iter().all(|it| it.cause == Cause::Unanswered) {
            // It has had less time than it would alone. A probe tells slow from dead.
            waiter.leave(Exit::Again);
        } else {
            waiter.leave(Exit::Refused(refusals));
        }
    }

    /// Proposes the commit and answers the members. Returns the locks that have committed, unless
    /// the commit has failed. The prepares have started at `began`.
    async fn commit(
        &mut self,
        home: Entity,
        ready: Vec<(Waiter, Member)>,
        began: Instant,
    ) -> Option<Locked> {
        let (commits, group) = (self.commits, &self.lane.group);
        commits.failpoint(Failpoint::BatchPrepared, group).await;
        // Before the map is read: see `await_older_requests`.
        let tracked = commits.router.writes.begin();
        let (mut waiters, mut members) = (Vec::new(), Vec::new());
        for (waiter, member) in ready {
            match commits.check_again(group, &waiter.batch) {
                Err(fault) => waiter.leave(Exit::Replied(Err(fault))),
                Ok(Some(refusal)) => waiter.leave(Exit::Refused(vec![refusal])),
                Ok(None) => {
                    waiters.push(waiter);
                    members.push(member);
                }
            }
        }
        if members.is_empty() {
            return Some(Vec::new());
        }
        let bytes = waiters.iter().map(|waiter| waiter.batch.weight).sum();
        let step = Step::at(home, self.id, Action::CommitRound { members });
        let until = Instant::now() + commits.router.leases(OVERLOADED_LEASES);
        let written = loop {
            match commits.propose_commit(group, step.clone(), bytes).await {
                Err(Fault { reason: Reason::Overloaded, .. }) if Instant::now() < until => {}
                written => break written,
            }
            sleep(RETRY_PAUSE).await;
        };
        drop(tracked);
        commits.failpoint(Failpoint::BatchDecided, group).await;
        if let Ok(written) = &written {
            waiters
                .iter()
                .for_each(|it| commits.router.trace_write(it.trace, group.shard(), written));
        }
        match written.map(|written| written.reply) {
            Ok(Reply { outcome: Outcome::Round(replies), .. }) => {
                Some(self.answer(waiters, replies, began))
            }
            failed => {
                waiters.into_iter().for_each(|waiter| self.fail(waiter, &failed));
                Mutant::DiscardsUndecided.enabled().then(Vec::new)
            }
        }
    }

    /// Returns the locks that have committed and may still exist, if the home answers.
    async fn recall(&self, home: Entity) -> Option<Locked> {
        let recall = Step::at(home, self.id, Action::Recall);
        match self.commits.send_cleanup(&recall, RingId(self.lane.shard.ring), None).await {
            Ok(StepOutcome::Found(record)) => Some(record.map_or(Vec::new(), |it| it.participants)),
            _ => None,
        }
    }

    /// Passes on each member's reply, and returns the locks that they list.
    fn answer(&mut self, waiters: Vec<Waiter>, replies: Vec<Reply>, began: Instant) -> Locked {
        let (metrics, mut committed) = (&self.commits.router.parts.metrics, Vec::new());
        metrics.transaction_rounds.inc();
        for (mut waiter, reply) in waiters.into_iter().zip(replies) {
            match reply.outcome {
                Outcome::Locked { entity } if waiter.batch.is_local(&self.lane.shard, entity) => {
                    let refusal = Refusal { entity, version: 0, cause: Cause::Locked };
                    self.send_away(waiter, vec![refusal]);
                }
                Outcome::Locked { entity } => {
                    waiter.conflicts += 1;
                    waiter.busy.insert(entity);
                    self.postponed.push(waiter);
                }
                _ => {
                    metrics.transaction_round_members.inc();
                    committed.extend(self.commits.locks_of(&reply, began).into_iter().flatten());
                    waiter.leave(Exit::Replied(Ok(reply)));
                }
            }
        }
        committed
    }

    /// Answers a member of a round whose commit has failed as a whole.
    fn fail(&self, waiter: Waiter, failed: &Result<Reply, Fault>) {
        match failed.as_ref().map(|reply| &reply.outcome) {
            Err(_) | Ok(Outcome::StaleRoute { .. } | Outcome::Overloaded { .. }) => {
                waiter.leave(Exit::Replied(failed.clone()));
            }
            // The round's id was recalled or is too old, which says nothing about the member's.
            Ok(_) if self.is_shared => waiter.leave(Exit::Alone),
            Ok(_) => waiter.give_up(self.lane.name.entity, Cause::Late),
        }
    }
}
