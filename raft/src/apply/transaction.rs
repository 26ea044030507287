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
//! A batch that has met a lock joins a round (`round`), and must first give up its own locks. But a
//! second coordinator of the batch may hold votes for them. So the batch *withdraws* at its home,
//! which from then on commits it only in a round or within one shard.
//!
//! The proposer gives each step a version above [`Action::above`].

use std::sync::Arc;

use bytes::BytesMut;
use coracle_storage::state::IndexedBatch;
use coracle_storage_env::Mutant;

use super::group_state::GroupState;
use super::history::COUNTER_BITS;
use super::key_writer::KeyWriter;
use super::reply::{ApplyError, EntryContext};
use super::result::{StoredResult, Verdict};
use super::{evaluate, round};
use crate::command::{
    Action, Cause, Change, Committed, Decision, Entity, MemberSet, Prepared, Refusal, RequestId,
    StepOutcome, TransactionRecord, Vote, Write, put_operation,
};
use crate::locks::{LOCKS_MAX, Lock, Locks, PROVISIONAL_BYTES_MAX, ProvisionalWrite, record_name};

const RANGE_CHECK_IN_WRITE: &str = "a range check is valid only in a commit";
const DELETE_RANGE_IN_STEP: &str = "a commit cannot hold a delete-range";
const APPEND_IN_PREPARE: &str = "an append must belong to the first entity of its commit";
const COMMITTED_TOO_EARLY: &str = "the commit version is not above the version of the prepare";

/// Validates what differs between steps and writes, independently of the state.
pub(super) fn invalid_reason(request: &Write, action: &Action) -> Option<&'static str> {
    let has = |is: fn(&Change) -> bool| request.operations.iter().any(|it| is(&it.change));
    match action {
        Action::Write => {
            has(|change| matches!(change, Change::CheckRange(_))).then_some(RANGE_CHECK_IN_WRITE)
        }
        Action::Prepare { .. } if has(|change| matches!(change, Change::Append { .. })) => {
            Some(APPEND_IN_PREPARE)
        }
        Action::Resolve { prepared, committed, .. } if committed <= prepared => {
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
        Action::Prepare { home, span_ms, ref members } => {
            let lock = match prepare(batch, state, (request, members), home, span_ms, version)? {
                Ok(lock) => lock,
                Err(cause) => {
                    return Ok(StepOutcome::Voted(Err(Refusal { entity, version, cause })));
                }
            };
            let descriptor = state.descriptor.as_ref().expect("a serving group has a descriptor");
            let prepared = Prepared {
                entity,
                version: lock.version,
                deadline: lock.deadline,
                counters: lock.counters.clone(),
                shard: descriptor.shard,
                epoch: descriptor.epoch,
                term: context.term,
                index: context.index,
            };
            return Ok(match lock.members.is_empty() {
                true => StepOutcome::Voted(Ok(prepared)),
                false => StepOutcome::MembersVoted(prepared, lock.members.clone()),
            });
        }
        Action::Inquire { .. } | Action::Recall => {
            let record = state.locks().record(entity, &request.id);
            return Ok(StepOutcome::Found(record.map(|record| TransactionRecord::clone(record))));
        }
        Action::Resolve { prepared, committed, members } => {
            let lock = match Mutant::ResolvesAnyPrepare.enabled() {
                true => state.locks().on(entity).find(|lock| lock.id == request.id),
                false => state.locks().get(entity, prepared),
            };
            if let Some(lock) = lock.cloned() {
                resolve(batch, state, &lock, committed, members)?;
            }
        }
        Action::Discard { prepared } => {
            if let Some(lock) = state.locks().get(entity, prepared).cloned() {
                state.locks.unlock(batch, &lock);
            }
        }
        Action::Forget => state.locks.forget(batch, entity, &request.id),
        Action::Reserve { .. } | Action::Release => {}
        Action::Write | Action::Commit { .. } | Action::CommitRound { .. } => {
            unreachable!("these store a result")
        }
    }
    Ok(StepOutcome::Done)
}

/// Returns the participant's lock, which is new unless the step is a repeat.
fn prepare(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    (request, members): (&Write, &[(u8, u32)]),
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
    let deadline = version.saturating_add(span_ms.saturating_mul(1 << COUNTER_BITS));
    let mut lock = Lock {
        entity,
        version,
        id: request.id,
        home,
        deadline,
        expiry: u64::MAX,
        checksum,
        counters: Vec::new(),
        writes: Vec::new(),
        members: Vec::new(),
    };
    if members.is_empty() {
        let effects = match evaluate::effects(batch, request, version)? {
            Ok(effects) => effects,
            Err(failure) => return Ok(Err(failure.into())),
        };
        if !Mutant::DeadlineIgnoresExpiry.enabled() {
            lock.deadline = deadline.min(effects.expiry);
        }
        (lock.expiry, lock.counters) = (effects.expiry, effects.counters);
        for (key, (value, lifetime)) in effects.writes {
            lock.writes.push(ProvisionalWrite { key, value, lifetime });
        }
    } else {
        round::prepare(batch, request, members, &mut lock)?;
    }
    if locks.len() >= LOCKS_MAX || locks.provisional_bytes() + lock.bytes() > PROVISIONAL_BYTES_MAX
    {
        return Ok(Err(Cause::Overloaded));
    }
    state.locks.lock(batch, &lock);
    Ok(Ok(Arc::new(lock)))
}

/// Decides a batch whose id is new and, if it commits, writes the home's keys and the record.
fn commit(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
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
    if let Some(refusal) = refuse_late(&participants, version) {
        return Ok(Err(refusal));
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
        Err(failure) => return refused(home, failure.into()),
    };
    effects.write(batch, writer, request.keyspace, version)?;
    if !participants.is_empty() {
        let participants = participants.iter().map(|it| (it.entity, it.version)).collect();
        let record = TransactionRecord { id: request.id, home, version, participants, members: 0 };
        state.locks.record(batch, Arc::new(record));
    }
    Ok(Ok(Committed { version, counters: effects.counters, participants, others_at: None }))
}

/// Stores that an id, which has no result, can commit no more.
pub(super) fn close(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    id: &RequestId,
    version: u64,
) -> Result<(), ApplyError> {
    let EntryContext { term, index, .. } = *context;
    let stored = StoredResult { term, index, version, verdict: Verdict::Closed };
    if !Mutant::CommitsWithdrawn.enabled() {
        state.dedup.store_result(batch, id, stored.encode())?;
    }
    Ok(())
}

/// Like [`commit`], but yields a locked entity instead of a decision if the batch withdraws, or
/// would commit although it has withdrawn.
pub(super) fn commit_or_withdraw(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    state: &mut GroupState,
    context: &EntryContext,
    (request, votes, withdraws): (&Write, &[Vote], bool),
    version: u64,
) -> Result<Result<Decision, Entity>, ApplyError> {
    // A stored result never changes, so the withdrawal needs an id of its own. This one cannot be
    // removed without expiring the batch's id too.
    let marker = RequestId { created_ms: request.id.created_ms.saturating_add(1), ..request.id };
    let found = state.dedup.result(batch, &marker)?.map(StoredResult::decode).transpose();
    let found = found.map_err(|source| ApplyError::Record { record: "result", source })?;
    let has_withdrawn = found.as_ref().is_some_and(|it| it.verdict == Verdict::Closed);
    if has_withdrawn && votes.iter().all(Result::is_ok) {
        return Ok(Err(request.entity()));
    }
    // A caller that repeats its sequence numbers may have used the marker's id.
    let withdraws = withdraws && (found.is_none() || has_withdrawn);
    match commit(batch, writer, state, request, votes, version)? {
        Err(Refusal { entity, cause: Cause::Locked, .. }) if withdraws => {
            if !has_withdrawn {
                close(batch, state, context, &marker, version)?;
            }
            Ok(Err(entity))
        }
        decision => Ok(Ok(decision)),
    }
}

/// Returns the refusal of a commit at `version`, if that is too late for a participant.
pub(super) fn refuse_late(participants: &[Prepared], version: u64) -> Option<Refusal> {
    let late = participants.iter().find(|prepared| prepared.deadline <= version)?;
    let refusal = Refusal { entity: late.entity, version, cause: Cause::Late };
    (!Mutant::CommitsLate.enabled()).then_some(refusal)
}

/// Writes a lock's keys at the commit version, or those of a round's `members` at theirs, and ends it.
fn resolve(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    lock: &Lock,
    committed: u64,
    members: MemberSet,
) -> Result<(), ApplyError> {
    let mut writer = KeyWriter::for_resolve(state, lock);
    let mut write = |ProvisionalWrite { key, value, lifetime }: &ProvisionalWrite, version| {
        writer.write(batch, (lock.entity.keyspace, key), (value.as_deref(), *lifetime), version)
    };
    if lock.members.is_empty() {
        lock.writes.iter().try_for_each(|it| write(it, committed))?;
    }
    for (number, it) in round::writes_of(lock, members) {
        write(&it, committed + u64::from(number))?;
    }
    writer.finish(batch);
    state.locks.unlock(batch, lock);
    Ok(())
}
