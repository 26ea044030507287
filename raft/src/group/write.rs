//! Passes writes and steps to the proposer, and counts them in the load histogram. The retry of an
//! unanswered write waits for that attempt and gets its stored result, without another entry.
//! Steps on busy entities take their turns (`turns`).

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::DEADLINE_MAX;
use coracle_storage_env::Mutant;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Group, Written};
use crate::apply::{Outcome, Reply};
use crate::clock::{HostServices, HybridTime};
use crate::command::{
    Action, Cause, Claim, Entity, Refusal, RequestId, Reserved, Step, StepOutcome, Write,
};
use crate::error::GroupError;
use crate::job::blocking;
use crate::lease::Timing;
use crate::locks::{Lock, Locks, record_name};
use crate::turns::Turn;
use crate::types::Position;

/// Leases for which a reservation lasts after it was asked for or granted: one for the wait, and one
/// for the round's next step. A dead coordinator delays the entity's other rounds by this time.
pub const RESERVATION_LEASES: u32 = 2;

impl Group {
    /// Proposes a write and waits until it is applied. Exactly once: a duplicate gets the original
    /// reply.
    pub async fn write(&self, request: Write, deadline: Instant) -> Result<Written, GroupError> {
        self.count_writes(slice::from_ref(&request));
        if self.proposer.has_unanswered(slice::from_ref(&request))
            && let Some(written) = Box::pin(self.earlier_result(&request, deadline)).await?
        {
            return Ok(written);
        }
        self.proposer.write(request, deadline).await
    }

    /// Like [`Group::write`] for each of `requests`, which are queued together but not atomic.
    /// Returns their results in order, once all have one.
    pub async fn write_all(
        &self,
        requests: Vec<Write>,
        deadline: Instant,
    ) -> Vec<Result<Written, GroupError>> {
        if self.proposer.has_unanswered(&requests) {
            return join_all(requests.into_iter().map(|it| self.write(it, deadline))).await;
        }
        self.count_writes(&requests);
        self.proposer.write_all(requests, deadline).await
    }

    /// Proposes a step above [`Action::above`] and waits until it is applied. Fails with
    /// [`GroupError::ClockOutOfBound`] if that version is still too far ahead at `deadline`. The
    /// caller must have checked the active version.
    ///
    /// The wait for a slow entry may outlast [`DEADLINE_MAX`], but no step is proposed after that
    /// time. Closing a keyspace relies on it.
    pub async fn step(&self, step: Step, deadline: Instant) -> Result<Written, GroupError> {
        let propose_by = deadline.min(Instant::now() + DEADLINE_MAX);
        self.wait_for_clock(step.action.above(), propose_by).await?;
        let (write, entity) = (&step.write, step.write.entity());
        let _turn = match step.action {
            Action::Reserve { claim, is_patient } => {
                let outcome = Box::pin(self.reserve(write, claim, is_patient, deadline)).await?;
                return Ok(self.without_entry(outcome));
            }
            Action::Release => {
                self.turns.release(entity, &write.id);
                return Ok(self.without_entry(Outcome::Step(StepOutcome::Done)));
            }
            Action::Prepare { home, .. } => {
                let turn = self.turns.for_prepare(entity, &write.id, !write.only_checks());
                if turn.is_none() && !self.is_repeat(write, home) {
                    let refusal = Refusal { entity, version: 0, cause: Cause::Locked };
                    return Ok(self.without_entry(Outcome::Step(StepOutcome::Voted(Err(refusal)))));
                }
                turn
            }
            Action::Resolve { prepared, .. } | Action::Discard { prepared } => {
                Some(self.turns.for_unlock(entity, prepared))
            }
            _ => None,
        };
        for part in step.action.carried().chain([write]).filter(|it| !it.operations.is_empty()) {
            self.count_writes(slice::from_ref(part));
        }
        self.proposer.step(step, propose_by, deadline).await
    }

    /// Returns whether a commit of these operations would probably meet a lock.
    pub fn is_taken(&self, write: &Write) -> bool {
        let claim = Claim { locks: false, writes: !write.only_checks() };
        self.turns.is_taken(write.entity(), claim, &self.locks_in_way(write.entity(), claim))
    }

    /// Returns the reply that a commit of `home` would get from its id's stored result. `None`
    /// proves nothing: only the commit's entry does.
    pub async fn stored_decision(&self, home: &Write, deadline: Instant) -> Option<Reply> {
        if self.state.is_surely_new(&home.id) {
            return None;
        }
        self.stored_reply(home, Action::commit(Vec::new()), deadline).await
    }

    /// Returns the locks and transaction records that this replica has applied.
    pub fn locks(&self) -> Locks {
        self.state.locks()
    }

    /// Waits until `is_over` accepts the locks and records. It is asked again after each change of
    /// them or of the descriptor. The wait does not end when the replica stops.
    pub async fn wait_for_locks(&self, mut is_over: impl FnMut(&Locks) -> bool) {
        self.state.wait_for_locks(move |locks, _| is_over(locks)).await;
    }

    /// Waits until a write that found `entity` locked should be tried again, and returns the turn
    /// to hold meanwhile. `None` if too many writes wait, or if the lock outlasts `deadline`.
    pub async fn wait_for_release(&self, entity: Entity, deadline: Instant) -> Option<Turn> {
        let (turn, before) = (self.turns.for_write(entity)?, self.descriptor());
        let released = self.state.wait_for_locks(|locks, descriptor| {
            descriptor != before.as_ref() || locks.on(entity).next().is_none()
        });
        tokio::time::timeout_at(deadline, released).await.ok()?;
        Some(turn)
    }

    /// Waits until an attempt with this id has ended, if its caller left this replica without an
    /// outcome. Fails with an unknown outcome if it is still pending at `deadline`.
    pub async fn await_earlier_attempt(
        &self,
        id: RequestId,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        self.proposer.await_unanswered(id, deadline).await
    }

    /// Returns the result of an earlier attempt; `None` if the write must be proposed.
    pub async fn earlier_result(
        &self,
        request: &Write,
        deadline: Instant,
    ) -> Result<Option<Written>, GroupError> {
        let began = Instant::now();
        self.await_earlier_attempt(request.id, deadline).await?;
        // A write's response tells the client who leads.
        if !self.leads() {
            return Ok(None);
        }
        let reply = self.stored_reply(request, Action::Write, deadline).await;
        let replicated = began.elapsed();
        Ok(reply.map(|reply| Written { reply, queued: Duration::ZERO, replicated }))
    }

    async fn stored_reply(
        &self,
        request: &Write,
        action: Action,
        deadline: Instant,
    ) -> Option<Reply> {
        let (state, request) = (self.state.clone(), request.clone());
        let lookup = blocking(&*self.context.exec, move || state.stored_reply(&request, &action));
        tokio::time::timeout_at(deadline, lookup).await.ok()?.ok()?
    }

    /// Waits until the leader may put its timestamps above `version`. Like a reader, a step may
    /// take them only the clock bound ahead, or one wrong clock would expire keys on other shards.
    async fn wait_for_clock(&self, version: u64, deadline: Instant) -> Result<(), GroupError> {
        loop {
            self.raft_status.leader_term()?;
            let now = HybridTime::at_ms(HostServices::clock(&*self.context).now_ms()).0;
            let allowed = self.clock().max(now + HybridTime::BOUND);
            if version <= allowed || Mutant::SpreadsWrongClocks.enabled() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(GroupError::ClockOutOfBound);
            }
            // At most a lease, since cluster time may jump and the leader may change.
            let ahead = Duration::from_millis(HybridTime(version - allowed).ms() + 1);
            let wake = Instant::now() + ahead.min(self.timing.lease());
            tokio::time::sleep_until(wake.min(deadline)).await;
        }
    }

    /// Returns whether a prepare has its lock already.
    fn is_repeat(&self, write: &Write, home: Entity) -> bool {
        let name = record_name(home, &write.id);
        self.locks().on(write.entity()).any(|lock| record_name(lock.home, &lock.id) == name)
    }

    /// Serves [`Action::Reserve`].
    async fn reserve(
        &self,
        write: &Write,
        claim: Claim,
        is_patient: bool,
        deadline: Instant,
    ) -> Result<Outcome, GroupError> {
        // Only voters coordinate rounds, and they count in the same lease.
        let (entity, lease) = (write.entity(), self.timing.lease().max(Timing::default().lease()));
        let deadline = deadline.min(Instant::now() + lease);
        let until = || Instant::now() + lease * RESERVATION_LEASES;
        let answer = |reserved| Ok(Outcome::Step(StepOutcome::Reserved(reserved)));
        let Some(changed) = self.turns.enqueue(entity, (write.id, claim), until()) else {
            return answer(Reserved::Refused);
        };
        let mut reserved = Reserved::AtOnce;
        loop {
            self.raft_status.leader_term()?;
            let (_, descriptor) = self.state.locks_and_descriptor();
            if !descriptor.is_some_and(|it| it.owns(entity.keyspace, entity.position)) {
                return Ok(Outcome::StaleRoute { descriptor: self.descriptor() });
            }
            if self.turns.grant(entity, &write.id, || self.locks_in_way(entity, claim), until()) {
                return answer(reserved);
            }
            // A refusal for a lock that is ending would make its rivals begin again without a pause.
            let mut locks = self.locks_in_way(entity, claim);
            locks.retain(|lock| !self.turns.is_ending(entity, lock.version));
            let now_ms = HostServices::clock(&*self.context).now_ms();
            let is_old = |version| HybridTime(version).ms() + (lease.as_millis() as u64) < now_ms;
            // Recovery ends a lock soon after its deadline, if its home is well.
            if locks
                .iter()
                .any(|lock| is_old(if is_patient { lock.deadline } else { lock.version }))
            {
                return answer(Reserved::Refused);
            }
            if Instant::now() >= deadline {
                return answer(Reserved::NotYet);
            }
            reserved = Reserved::AfterWait;
            // Nothing signals an expiry, an election or a split.
            let _ = tokio::time::timeout(lease / 10, changed.notified()).await;
        }
    }

    /// Returns the locks for which apply would refuse a claim now.
    fn locks_in_way(&self, entity: Entity, claim: Claim) -> Vec<Arc<Lock>> {
        let now =
            || self.clock().max(HybridTime::at_ms(HostServices::clock(&*self.context).now_ms()).0);
        self.locks().on(entity).filter(|lock| claim.writes || lock.blocks(now())).cloned().collect()
    }

    /// Returns the result of a step that has needed no entry.
    fn without_entry(&self, outcome: Outcome) -> Written {
        let Position { term, index } = self.state.applied();
        let reply = Reply { outcome, term, index, or_earlier: false, duplicate: false };
        Written { reply, queued: Duration::ZERO, replicated: Duration::ZERO }
    }

    fn count_writes(&self, requests: &[Write]) {
        if let Some(arc) = self.descriptor().and_then(|descriptor| descriptor.arc) {
            requests.iter().for_each(|request| self.load.record_write(arc, request.position));
        }
    }
}
