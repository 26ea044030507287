//! Applies a batch whose entities all lie on one shard, in a single commit that locks nothing.
//!
//! The commit carries the operations of every entity. It is refused like a write, without a result,
//! if any of them lies outside the arc or is locked. Otherwise all are evaluated and written at one
//! version.
//!
//! Splits and merges can make one attempt of a batch take this path, and another the two phases of
//! `transaction`. Both end in a commit at the home entity, which first looks up the request id, and
//! stores its decision under that id. Results follow the home through splits and merges, so the
//! first commit that stores one decides for all attempts:
//!
//! - If this path comes first, a later attempt in two phases may still lock its participants. Its
//!   commit finds the result, and no record lists those locks, so they are discarded.
//! - If the prepares come first, this path meets their locks, and waits until they are discarded or
//!   their commit has stored a result. It passes only the check locks of entities that it checks.

use std::iter::once;

use coracle_storage::state::IndexedBatch;
use coracle_storage_env::Mutant;

use super::evaluate::{self, Failure};
use super::group_state::GroupState;
use super::key_writer::KeyWriter;
use super::reply::{ApplyError, EntryContext};
use super::transaction::meets_lock;
use crate::command::{
    Action, Cause, Change, Committed, Decision, Entity, LogPlace, Refusal, Write,
};

const VOTES_AND_OTHERS: &str = "a commit has either votes or the operations of other entities";
const OTHER_INVALID: &str = "each entity of a commit needs operations, and none is a delete-range";

/// Validates the other entities of a commit, independently of the state.
pub(super) fn invalid_reason(action: &Action) -> Option<&'static str> {
    let Action::Commit { votes, others, .. } = action else { return None };
    let is_invalid = |other: &Write| {
        let mut changes = other.operations.iter().map(|operation| &operation.change);
        other.operations.is_empty() || changes.any(|it| matches!(it, Change::DeleteRange(_)))
    };
    if !votes.is_empty() && !others.is_empty() {
        return Some(VOTES_AND_OTHERS);
    }
    others.iter().any(is_invalid).then_some(OTHER_INVALID)
}

/// Returns whether the group owns all of a commit's other entities.
pub(super) fn is_in_arc(state: &GroupState, others: &[Write]) -> bool {
    let descriptor = state.descriptor.as_ref();
    let is_owned = |it: &Write| descriptor.is_some_and(|own| own.owns(it.keyspace, it.position));
    others.iter().all(is_owned) || Mutant::ChecksOnlyHomeArc.enabled()
}

/// Returns the first entity whose lock keeps out the commit at `version`.
pub(super) fn find_locked(
    state: &GroupState,
    home: &Write,
    others: &[Write],
    version: u64,
) -> Option<Entity> {
    let others = others.iter().filter(|_| !Mutant::ChecksOnlyHomeLocks.enabled());
    let mut parts = once(home).chain(others);
    parts.find(|part| meets_lock(state.locks(), part, version)).map(Write::entity)
}

/// Decides a batch whose id is new and whose entities are unlocked. If it commits, writes all keys.
pub(super) fn apply(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    state: &GroupState,
    context: &EntryContext,
    (home, others): (&Write, &[Write]),
    version: u64,
) -> Result<Decision, ApplyError> {
    let (mut evaluated, mut invalid) = (Vec::with_capacity(1 + others.len()), None);
    for part in once(home).chain(others) {
        let refusal = |failure: Failure| Refusal {
            entity: part.entity(),
            version,
            cause: Cause::from(failure),
        };
        match evaluate::effects(batch, part, version)? {
            Ok(effects) => evaluated.push((part, effects)),
            Err(failure @ Failure::Conditions(_)) => return Ok(Err(refusal(failure))),
            // As within one entity, a false condition takes precedence.
            Err(failure) => invalid = invalid.or(Some(refusal(failure))),
        }
    }
    if let Some(refusal) = invalid {
        return Ok(Err(refusal));
    }
    let (mut counters, mut first) = (Vec::new(), 0);
    for (part, effects) in evaluated {
        effects.write(batch, writer, part.keyspace, version)?;
        counters.extend(effects.counters.iter().map(|&(index, number)| (first + index, number)));
        first += part.operations.len() as u32;
    }
    let descriptor = state.descriptor.as_ref().expect("a serving group has a descriptor");
    let (shard, epoch) = (descriptor.shard, descriptor.epoch);
    let others_at = Some(LogPlace { shard, epoch, term: context.term, index: context.index });
    Ok(Ok(Committed { version, counters, participants: Vec::new(), others_at }))
}
