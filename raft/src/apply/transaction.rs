//! Applies the steps of a batch over several entities.
//!
//! Two shards share no log. If each simply applied its part, one could refuse after the other had
//! written. So one entry decides: the commit at the batch's first entity, its *home entity*. Every
//! other entity, a *participant*, takes an entity lock before that. Let a batch move 10 from the
//! account A to the account B:
//!
//! ```text
//! version  A (home entity)                 B (participant)
//! 100                                      prepare: checks, locks with deadline 150,
//!                                          and keeps B + 10 as a provisional write
//! 120      commit: checks, writes A - 10
//!          and a record that lists B, 100
//! 130                                      resolve: writes B + 10 at version 120, unlocks
//! 140      forget: deletes the record
//! ```
//!
//! A read of B at 125 waits for the lock, so it cannot see half of the batch. If no resolve has
//! come by 150, B cannot just unlock, because A may have committed. Its leader sends an inquiry,
//! which A applies at 151 or later. If a record lists the prepare, B resolves. Otherwise B discards
//! the lock, and a commit that follows at 160 fails as late.
//!
//! When the commit is applied, all that the batch depends on is locked or checked by that entry, so
//! the batch takes effect at that version. Four rules keep it so:
//!
//! - A step that meets a conflicting lock fails at once, so it never holds up the log.
//! - A commit lies below the deadline of every lock, and a deadline at or below the expiry of every
//!   key that was checked. An inquiry lies above the deadline, so its answer is final.
//! - Only the home entity uses the dedup table, and stores failures too. A late prepare may
//!   therefore lock again, but no record lists its version, so it is discarded.
//! - Resolve and discard name the version of the prepare.
//!
//! The proposer gives each step a version above [`Action::above`].

use std::sync::Arc;

use bytes::BytesMut;
use coracle_storage::state::IndexedBatch;
use coracle_storage_env::Mutant;

use super::change_log::EntryChanges;
use super::evaluate::{self, Failure};
use super::group_state::GroupState;
use super::history::COUNTER_BITS;
use super::reply::{ApplyError, EntryContext};
use super::result::Invalid;
use crate::command::{
    Action, Cause, Change, Committed, Decision, Entity, FailedCondition, Prepared, Refusal,
    StepOutcome, TransactionRecord, Vote, Write, put_operation,
};
use crate::locks::{LOCKS_MAX, Lock, Locks, PROVISIONAL_BYTES_MAX, ProvisionalWrite, record_name};

const RANGE_CHECK_IN_WRITE: &str = "a range check is valid only in a commit";
const DELETE_RANGE_IN_STEP: &str = "a commit cannot hold a delete-range";
const COMMITTED_TOO_EARLY: &str = "the commit version is not above the version of the prepare";

/// Validates what differs between steps and writes, independently of the state.
pub(super) fn invalid_reason(request: &Write, action: &Action) -> Option<&'static str> {
    let has = |is: fn(&Change) -> bool| request.operations.iter().any(|it| is(&it.change));
    match action {
        Action::Write => {
            has(|change| matches!(change, Change::CheckRange(_))).then_some(RANGE_CHECK_IN_WRITE)
        }
        Action::Resolve { prepared, committed } if committed <= prepared => {
            Some(COMMITTED_TOO_EARLY)
        }
        _ => has(|change| matches!(change, Change::DeleteRange(_))).then_some(DELETE_RANGE_IN_STEP),
    }
}

/// Returns whether a lock keeps out operations on one entity at `version`.
pub(super) fn meets_lock(locks: &Locks, request: &Write, version: u64) -> bool {
    locks.on(request.entity()).any(|lock| match request.only_checks() {
        true if Mutant::SharesExpiredChecks.enabled() => lock.is_write(),
        true => lock.blocks(version),
        false => lock.is_write() || !Mutant::ChecksDoNotLock.enabled(),
    })
}

/// Applies a step that stores no result: any but a commit.
pub(super) fn apply_unstored(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    (request, action): (&Write, &Action),
    version: u64,
) -> Result<StepOutcome, ApplyError> {
    let entity = request.entity();
    match *action {
        Action::Prepare { home, span_ms } => {
            let locked = prepare(batch, state, request, home, span_ms, version)?;
            let descriptor = state.descriptor.as_ref().expect("a serving group has a descriptor");
            let vote = locked.map_err(|cause| Refusal { entity, version, cause });
            return Ok(StepOutcome::Voted(vote.map(|lock| Prepared {
                entity,
                version: lock.version,
                deadline: lock.deadline,
                counters: lock.counters.clone(),
                shard: descriptor.shard,
                epoch: descriptor.epoch,
                term: context.term,
                index: context.index,
            })));
        }
        Action::Inquire { .. } => {
            let record = state.locks().record(entity, &request.id);
            return Ok(StepOutcome::Found(record.map(|record| TransactionRecord::clone(record))));
        }
        Action::Resolve { prepared, committed } => {
            let lock = match Mutant::ResolvesAnyPrepare.enabled() {
                true => state.locks().on(entity).find(|lock| lock.id == request.id),
                false => state.locks().get(entity, prepared),
            };
            if let Some(lock) = lock.cloned() {
                resolve(batch, state, &lock, committed);
            }
        }
        Action::Discard { prepared } => {
            if let Some(lock) = state.locks().get(entity, prepared).cloned() {
                state.locks.unlock(batch, &lock);
            }
        }
        Action::Forget => state.locks.forget(batch, entity, &request.id),
        Action::Write | Action::Commit { .. } => unreachable!("these store a result"),
    }
    Ok(StepOutcome::Done)
}

/// Returns the participant's lock, which is new unless the step is a repeat.
fn prepare(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    request: &Write,
    home: Entity,
    span_ms: u64,
    version: u64,
) -> Result<Result<Arc<Lock>, Cause>, ApplyError> {
    let (entity, locks, mut content) = (request.entity(), state.locks(), BytesMut::new());
    request.operations.iter().for_each(|operation| put_operation(&mut content, operation));
    let (name, checksum) = (record_name(home, &request.id), crc32fast::hash(&content));
    let is_same =
        |lock: &Lock| record_name(lock.home, &lock.id) == name && lock.checksum == checksum;
    if let Some(lock) = locks.on(entity).find(|lock| is_same(lock)) {
        return Ok(Ok(lock.clone()));
    }
    if meets_lock(locks, request, version) && !Mutant::PreparesPastLocks.enabled() {
        return Ok(Err(Cause::Locked));
    }
    let effects = match evaluate::effects(batch, request, version)? {
        Ok(effects) => effects,
        Err(failure) => return Ok(Err(cause(failure))),
    };
    let mut deadline = version.saturating_add(span_ms.saturating_mul(1 << COUNTER_BITS));
    if !Mutant::DeadlineIgnoresExpiry.enabled() {
        deadline = deadline.min(effects.expiry);
    }
    let writes = effects.writes.into_iter().map(|(key, (value, lifetime))| ProvisionalWrite {
        key: key.clone(),
        value,
        lifetime,
    });
    let (id, expiry, counters) = (request.id, effects.expiry, effects.counters);
    let writes = writes.collect();
    let lock = Lock { entity, version, id, home, deadline, expiry, checksum, counters, writes };
    if locks.len() >= LOCKS_MAX || locks.provisional_bytes() + lock.bytes() > PROVISIONAL_BYTES_MAX
    {
        return Ok(Err(Cause::Overloaded));
    }
    state.locks.lock(batch, &lock);
    Ok(Ok(Arc::new(lock)))
}

/// Decides a batch whose id is new and, if it commits, writes the home's keys and the record.
pub(super) fn commit(
    batch: &mut IndexedBatch,
    changes: &mut EntryChanges,
    state: &mut GroupState,
    request: &Write,
    votes: &[Vote],
    version: u64,
) -> Result<Decision, ApplyError> {
    // A false condition is final, while another attempt could only run into it.
    let refusals = votes.iter().filter_map(|vote| vote.as_ref().err());
    if let Some(refusal) = refusals.min_by_key(|it| !matches!(it.cause, Cause::Conditions(_))) {
        return Ok(Err(refusal.clone()));
    }
    let refused = |entity, cause| Ok(Err(Refusal { entity, version, cause }));
    let participants: Vec<Prepared> = votes.iter().flatten().cloned().collect();
    if let Some(late) = participants.iter().find(|prepared| prepared.deadline <= version)
        && !Mutant::CommitsLate.enabled()
    {
        return refused(late.entity, Cause::Late);
    }
    let home = request.entity();
    if meets_lock(state.locks(), request, version) && !Mutant::CommitsPastLocks.enabled() {
        return refused(home, Cause::Locked);
    }
    if !participants.is_empty() && state.locks().records().len() >= LOCKS_MAX {
        return refused(home, Cause::Overloaded);
    }
    let effects = match evaluate::effects(batch, request, version)? {
        Ok(effects) => effects,
        Err(failure) => return refused(home, cause(failure)),
    };
    effects.write(batch, changes, request.keyspace, version);
    if !participants.is_empty() {
        let participants = participants.iter().map(|it| (it.entity, it.version)).collect();
        let record = TransactionRecord { id: request.id, home, version, participants };
        state.locks.record(batch, Arc::new(record));
    }
    Ok(Ok(Committed { version, counters: effects.counters, participants, others_at: None }))
}

/// Writes a lock's keys at the commit version, and ends it.
fn resolve(batch: &mut IndexedBatch, state: &mut GroupState, lock: &Lock, committed: u64) {
    // Other change records of this shard may begin at the same version, as with imports.
    let mut changes = state.change_log.begin_import(&state.history, lock.writes.len());
    let keyspace = lock.entity.keyspace;
    for ProvisionalWrite { key, value, lifetime } in &lock.writes {
        evaluate::write_key(batch, keyspace, key, value.as_deref(), *lifetime, committed);
        changes.add(batch, keyspace, key, committed);
    }
    changes.finish(batch);
    state.locks.unlock(batch, lock);
}

pub(super) fn cause(failure: Failure) -> Cause {
    match failure {
        Failure::Conditions(failed) => {
            let failed = failed.into_iter().map(|(operation, found)| FailedCondition {
                operation,
                found: found.map(|found| (found.version, found.expires_at)),
            });
            Cause::Conditions(failed.collect())
        }
        Failure::Invalid(Invalid::CounterNotANumber) => Cause::NotANumber,
        Failure::Invalid(Invalid::CounterOverflow) => Cause::Overflow,
    }
}
