//! Converts the stored result of a batch into its response, and errors into refusals that can be
//! stored. Pure.

use bytes::Bytes;
use coracle_proto::reason::{AbortCause, Fault, Outcome, Reason, metadata};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::{self, Reply};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Cause, Committed, Decision, Entity, Refusal, StepOutcome, Vote};
use prost::Message;

use super::batch::Batch;
use crate::call::response::{rejection, served_at, with_position};

/// Returns whether an error would meet the batch under a new id too. Any other must become an
/// abort: stored under its own reason, it would have clients retry the same id for ever.
fn is_lasting(fault: &Fault) -> bool {
    use Reason::{
        CrossEntity, DiskFull, InvalidArgument, KeyspaceClosed, TooLarge, UnknownKeyspace,
    };
    matches!(
        fault.reason,
        CrossEntity | DiskFull | InvalidArgument | KeyspaceClosed | TooLarge | UnknownKeyspace
    )
}

/// Returns whether an error is stored under its own reason. An abort would let the client repeat a
/// batch that a restored backup may hold already.
pub(super) fn keeps_reason(fault: &Fault) -> bool {
    is_lasting(fault) || fault.reason == Reason::RetryWindowPassed
}

/// Returns whether a vote says that the batch is older than a restore of one of its keyspaces.
pub(super) fn predates_restore(vote: &Vote) -> bool {
    let Err(Refusal { cause: Cause::Other(bytes), .. }) = vote else { return false };
    v1::PipelineError::decode(bytes.clone())
        .is_ok_and(|error| Fault::from_pipeline(&error).reason == Reason::RetryWindowPassed)
}

/// Returns the vote of an entity at which the batch has met an error.
pub(super) fn refusal(entity: Entity, fault: &Fault) -> Refusal {
    let cause = match fault.reason {
        _ if keeps_reason(fault) => Cause::Other(fault.to_pipeline().encode_to_vec().into()),
        Reason::Overloaded | Reason::WriteStalled => Cause::Overloaded,
        _ => Cause::Unanswered,
    };
    Refusal { entity, version: 0, cause }
}

/// Returns the label under which the metric of transactions counts a decision.
pub(super) fn label(decision: &Decision) -> &'static str {
    match decision {
        Ok(_) => "committed",
        Err(Refusal { cause: Cause::Conditions(_), .. }) => "condition_failed",
        Err(_) => "aborted",
    }
}

/// Builds the response from the reply to a commit, and completes `served` with its log position.
pub(super) fn response(
    batch: &Batch,
    reply: Reply,
    busy_items: Vec<u32>,
    served: v1::Served,
    map: &ShardMap,
) -> Result<Answer, Fault> {
    let served = served_at(&reply, served);
    let decision = match reply.outcome {
        apply::Outcome::Step(StepOutcome::Decided(decision)) => decision,
        rejected @ apply::Outcome::Locked { entity } => {
            return Err(at_entity(rejection(rejected, map, served), batch, entity, map));
        }
        rejected => return Err(rejection(rejected, map, served)),
    };
    let items: usize = batch.parts.iter().map(|part| part.items.len()).sum();
    let results = vec![v1::OperationResult::default(); items];
    let mut response =
        v1::CommitResponse { results, served: vec![served], busy_items, ..Default::default() };
    match decision {
        Ok(committed) => add_commit(&mut response, batch, &committed, served),
        Err(Refusal { entity, version, cause: Cause::Conditions(failures) }) => {
            response.failed_at = version;
            for failed in failures {
                let Some(item) = item_of(batch, entity, failed.operation) else { continue };
                let current = failed.found.map(|(version, expires_at)| v1::Entry {
                    value: Bytes::new(),
                    version,
                    expires_at_ms: HybridTime(expires_at).ms(),
                });
                let result = &mut response.results[item];
                (result.condition_failed, result.value_left_out) = (true, current.is_some());
                result.current = current;
            }
        }
        Err(refusal) => return Err(error_of(batch, refusal, served, map)),
    }
    Ok(Answer::Commit(response))
}

fn add_commit(
    response: &mut v1::CommitResponse,
    batch: &Batch,
    done: &Committed,
    home: v1::Served,
) {
    (response.applied, response.version) = (true, done.version);
    let has_voted = |entity| done.participants.iter().any(|prepared| prepared.entity == entity);
    let unlocked = batch.parts.iter().filter(|part| !has_voted(part.write.entity()));
    let items: Vec<&usize> = unlocked.flat_map(|part| &part.items).collect();
    for &(operation, value) in &done.counters {
        if let Some(&&item) = items.get(operation as usize) {
            response.results[item].counter = value;
        }
    }
    for prepared in &done.participants {
        for &(operation, value) in &prepared.counters {
            if let Some(item) = item_of(batch, prepared.entity, operation) {
                response.results[item].counter = value;
            }
        }
    }
    response.served.extend(done.participants.iter().map(|prepared| v1::Served {
        shard: prepared.shard,
        shard_epoch: prepared.epoch,
        term: prepared.term,
        index: prepared.index,
        server_time_ms: home.server_time_ms,
        ..Default::default()
    }));
    // The other entities may have stayed in that log when the home left it.
    let earlier =
        done.others_at.filter(|at| (at.shard, at.epoch) != (home.shard, home.shard_epoch));
    response.served.extend(earlier.map(|at| v1::Served {
        shard: at.shard,
        shard_epoch: at.epoch,
        term: at.term,
        index: at.index,
        server_time_ms: home.server_time_ms,
        ..Default::default()
    }));
}

/// Returns an operation's index in the request. It has none if the id was used for another batch.
fn item_of(batch: &Batch, entity: Entity, operation: u32) -> Option<usize> {
    batch.part(entity)?.items.get(operation as usize).copied()
}

fn error_of(batch: &Batch, refusal: Refusal, served: v1::Served, map: &ShardMap) -> Fault {
    let decided = |fault: Fault| with_position(fault, served).with_outcome(Outcome::NotApplied);
    let invalid = |message: &str| decided(Fault::new(Reason::InvalidArgument, message));
    let shard = map.ring(batch.ring).locate(Position(refusal.entity.position)).id;
    let abort = |cause: AbortCause, what: &str| {
        let message = format!("the batch was aborted, because shard {shard} {what}");
        Fault::aborted(cause, message).with(metadata::SHARD, shard)
    };
    let fault = match refusal.cause {
        Cause::NotANumber => invalid("a value to increment is not a 64-bit decimal number"),
        Cause::Overflow => invalid("an increment overflows"),
        Cause::Other(bytes) => {
            match v1::PipelineError::decode(bytes).map(|it| Fault::from_pipeline(&it)) {
                // It says nothing about the attempts before the restore.
                Ok(fault) if fault.reason == Reason::RetryWindowPassed => {
                    fault.with_outcome(Outcome::Unknown)
                }
                Ok(fault) => decided(fault),
                Err(_) => abort(AbortCause::Unavailable, "has refused it"),
            }
        }
        Cause::Locked => {
            let named = at_entity(abort(AbortCause::Locked, ""), batch, refusal.entity, map);
            let key = named.text(metadata::KEY).unwrap_or_default();
            abort(
                AbortCause::Locked,
                &format!("has locked the entity of \"{key}\" for another batch"),
            )
        }
        Cause::Late => abort(AbortCause::Unavailable, "could not wait for the commit any longer"),
        Cause::Overloaded => abort(AbortCause::Unavailable, "is overloaded"),
        Cause::Unanswered => abort(AbortCause::Unavailable, "is unavailable or too slow"),
        Cause::Conditions(_) => unreachable!("handled by the caller"),
    };
    at_entity(fault, batch, refusal.entity, map)
}

/// Adds the batch's first item on an entity to an error.
fn at_entity(fault: Fault, batch: &Batch, entity: Entity, map: &ShardMap) -> Fault {
    let Some(part) = batch.part(entity) else { return fault };
    let name = map.requested_keyspace(&part.keyspace).map_or("", |(it, _)| it.name.as_str());
    let fault = fault.with(metadata::ITEM, part.items[0]).with(metadata::KEYSPACE, name);
    fault.with_key(&part.write.operations[0].key)
}
