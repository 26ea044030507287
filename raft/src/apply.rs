//! Applies committed commands to a replica's state, as a pure function of entry and state.
//!
//! Apply reads only the entry and, through the pending write batch, the state: no clock,
//! configuration or randomness. All replicas therefore produce the same bytes and replies, also on
//! replay after a crash and however entries are batched.
//!
//! Operations are evaluated in `evaluate`, delete-ranges in `delete_range`, splits in `reshape`,
//! merges in `merge`, imports in `import`, and the steps of batches over several entities in
//! `transaction`. If those share a shard, `shard_commit` writes them in one step.
//! `round` lets batches on busy entities share their steps. `key_writer` writes each key with its
//! index entries, and `indexes` fills the indexes.
//!
//! # Applying a write
//!
//! 1. The descriptor must cover the write's position and epoch, and a delete-range's fence must be
//!    below its version. Otherwise nothing is changed or stored.
//! 2. The request id must be new (see `dedup`). A duplicate gets the original result, term and
//!    index.
//! 3. The write gets its own version: the leader timestamp or the group clock plus one, whichever
//!    is higher. If it meets a lock, it ends here, and no result is stored.
//! 4. All conditions are evaluated at that version, against the state before the write. If one
//!    fails, nothing changes.
//! 5. Operations apply in order, each seeing the previous ones. They share the version, so only the
//!    last on a key is visible: a put followed by an increment leaves one number.
//! 6. From step 4 on, the result is stored in the same batch, whatever the outcome. Only the
//!    failed condition of a write with a note is not.
//! 7. Once the change log has started, each written key is listed there (see `change_log`).
//!
//! An increment parses the value as a decimal number and treats an absent, deleted or expired key
//! as 0. It writes decimal text without expiry. `IncrementKeepTtl` instead keeps the expiry of a
//! live key, and gives its own TTL to any other.
//!
//! A touch of an absent key, an increment beyond its bounds and an append whose key exists fail in
//! step 5, like a condition.

mod hold;
mod import_state;
pub mod history;
pub mod dedup;
mod change_log;
mod lineage;
mod merge_state;
mod result;
mod reply;
mod lock_state;
mod index_state;
mod group_state;
mod key_writer;
mod evaluate;
mod values;
mod round;
mod transaction;
mod shard_commit;
mod delete_range;
mod import;
mod indexes;
mod reshape;
mod merge;

use std::sync::Arc;

use bytes::Bytes;
use coracle_storage::state::{self, ArcFilter, IndexedBatch, MetaName, View, key};
use coracle_storage_env::Mutant;

use crate::command::descriptor::Descriptor;
use crate::command::{
    AbsorbShard, Action, Change, Command, Entity, Operation, RequestId, Settings, SplitShard, Step,
    StepOutcome, TimestampedCommand, Write, shares_results,
};
use crate::locks::LOCKS_MAX;
use crate::position::Position;
use crate::wire::Reader;
use dedup::{IdStatus, RefusedClient, WATERMARK_SEQUENCE};
use history::{REVISION_DELETED, physical_ms};
use key_writer::KeyWriter;
use lineage::LineageRecord;
use reply::EntryContext;
use result::{StoredResult, Verdict};
use values::Values;

pub use group_state::{GroupState, Membership};
pub use index_state::{IndexFill, Indexes};
pub use indexes::INDEX_STEP_KEYS;
pub use lock_state::stored_locks;
pub use merge::Neighbour;
pub use merge_state::MergeState;
pub use reply::{
    ApplyError, CURRENT_BYTES_MAX, CurrentValue, OperationResult, Outcome, Reply, ReshapeRefusal,
    Reshaped,
};
pub use reshape::{CHILD_START, SplitChild};

/// Retry delay after `Overloaded`. Results age out in steps of one second.
const RETRY_AFTER_MS: u64 = 1_000;

/// Batch operations to expect per write: its value, its result, the removal of an older result, and
/// a share of the entry's own records.
const OPS_PER_WRITE: usize = 4;

/// The action of every request in [`Command::Writes`].
static WRITE: Action = Action::Write;

const NO_OPERATIONS: &str = "the request has no operations";
const ID_INCONSISTENT: &str = "the request id's lowest unanswered sequence exceeds its sequence";
const ID_REUSED: &str = "the request id was used for both a write and a commit";
const ID_CLOSED: &str = "the request id has the sequence number of an earlier batch";
const SEQUENCE_RESERVED: &str = "the request id uses the reserved sequence number";

/// The effects of an entry other than its changes to the store.
#[derive(Debug, Default)]
pub struct Applied {
    /// One per write or step, in order, or one for a pin, split or merge command. Empty for other
    /// entries.
    pub replies: Vec<Reply>,
    /// The child of a split. It must exist durably before the entry's batch is written.
    pub child: Option<Box<SplitChild>>,
    /// A merge that needs its neighbour; nothing was applied yet. The caller must ingest the
    /// neighbour's keys, then apply the entry again with the neighbour.
    pub needs_neighbour: Option<Box<AbsorbShard>>,
}

/// Applies one entry to the pending batch and to `state`. `neighbour` is the group that the entry
/// absorbs, once it is available.
pub fn apply(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    Position { term, index }: Position,
    entry: &Bytes,
    neighbour: Option<&Neighbour<'_>>,
) -> Result<Applied, ApplyError> {
    let decoded =
        TimestampedCommand::decode(entry).map_err(|source| ApplyError::Decode { index, source })?;
    let context = EntryContext { timestamp: decoded.timestamp, term, index };
    let Applied { mut replies, mut child, mut needs_neighbour } = Applied::default();
    let was_frozen = state.is_frozen();
    if was_frozen && !matches!(decoded.command, Command::Thaw(_)) {
        replies = frozen_replies(state, &context, &decoded.command);
        return Ok(Applied { replies, child, needs_neighbour });
    }
    if shares_results(entry) && !Mutant::KeepsReleasedResults.enabled() {
        state.dedup.share(physical_ms(context.timestamp.max(state.clock)));
    }
    match decoded.command {
        Command::Writes(requests) => {
            let requests = requests.iter().map(|write| (write, &WRITE));
            replies = apply_requests(batch, state, &context, requests)?;
        }
        Command::Steps(steps) => {
            let requests = steps.iter().map(|step| (&step.write, &step.action));
            replies = apply_requests(batch, state, &context, requests)?;
        }
        Command::RaiseCeiling => {}
        Command::StartLog => state.start_change_log(),
        Command::Holds { read_at, holds } => state.history.set_holds(read_at, &holds),
        Command::BeginImports => import::begin(state),
        Command::Import(it) => {
            replies.push(context.reply(import::apply(batch, state, &context, it)?));
        }
        Command::EndImports => state.history.end_imports(),
        Command::InitDescriptor(descriptor) => {
            state.descriptor.get_or_insert(descriptor);
        }
        Command::Settings(settings) => update_settings(state, &context, &settings),
        Command::IndexStep(step) => indexes::step(batch, state, &context, &step)?,
        Command::Pin(pin) => {
            state.clock = state.clock.max(context.timestamp);
            let pinned = state.history.pin(&pin, physical_ms(state.clock));
            replies.push(context.reply(Outcome::Pinned(pinned)));
        }
        Command::Split(plan) => replies.push(split(batch, state, &context, &plan, &mut child)),
        Command::AnnounceMerge(plan) => {
            replies.push(context.reply(Outcome::Reshaped(merge::announce(state, &plan))));
        }
        Command::Freeze(plan) => {
            replies.push(context.reply(Outcome::Reshaped(merge::freeze(state, &context, &plan))));
        }
        Command::Thaw(plan) | Command::EndMerge(plan) => {
            replies.push(context.reply(Outcome::Reshaped(merge::end(state, &plan))));
        }
        Command::Absorb(plan) => {
            let result = match (merge::check_absorb(state, &plan), neighbour) {
                (Ok(_), None) => {
                    needs_neighbour = Some(Box::new(plan));
                    return Ok(Applied { replies, child, needs_neighbour });
                }
                (Ok(_), Some(other)) => merge::absorb(batch, state, &context, &plan, other)?,
                (Err(refused), _) => Err(refused),
            };
            replies.push(context.reply(Outcome::Reshaped(result)));
        }
    }
    if was_frozen && state.is_frozen() {
        // A refused thaw must change nothing, not even the clock: the absorbing group may read this
        // replica before or after the entry.
        return Ok(Applied { replies, child, needs_neighbour });
    }
    for state in child.iter_mut().map(|child| &mut child.state).chain([state]) {
        state.end_entry(decoded.ceiling);
    }
    Ok(Applied { replies, child, needs_neighbour })
}

/// Applies the settings of keyspaces with their indexes, except those that are outdated.
fn update_settings(state: &mut GroupState, context: &EntryContext, all: &[Settings]) {
    for settings in all {
        if state.history.update_settings(settings) {
            let indexes =
                settings.indexes.as_ref().filter(|_| settings.revision != REVISION_DELETED);
            state.indexes.define(settings.keyspace, indexes);
        }
    }
    state.clock = state.clock.max(context.timestamp);
}

/// Applies a split and, unless it is refused, sets `child`.
fn split(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    plan: &SplitShard,
    child: &mut Option<Box<SplitChild>>,
) -> Reply {
    let result = reshape::split(state, context, plan).map(|(reshaped, new_child)| {
        // The child's keys are now out of range in this store.
        batch.delete_raw(key::meta(MetaName::IN_RANGE_SINCE));
        *child = Some(Box::new(new_child));
        reshaped
    });
    context.reply(Outcome::Reshaped(result))
}

/// Hashes all data visible through `reader` at the group clock, in a full scan. `group` must be at
/// the reader's log position. Replicas at the same index get the same hash, regardless of
/// compaction.
pub fn state_hash(
    reader: &state::Reader<'_>,
    group: &GroupState,
    arc: Option<&ArcFilter>,
) -> Result<u64, ApplyError> {
    Ok(reader.state_hash(arc, group.clock)?)
}

/// Returns a frozen group's replies to an entry, which has no effect.
fn frozen_replies(state: &mut GroupState, context: &EntryContext, command: &Command) -> Vec<Reply> {
    let stale = Outcome::StaleRoute { descriptor: state.descriptor.clone() };
    match command {
        Command::Writes(requests) => {
            requests.iter().map(|_| context.reply(stale.clone())).collect()
        }
        Command::Steps(steps) => steps.iter().map(|_| context.reply(stale.clone())).collect(),
        // Except for a pin, these have no reply on success, so a reply signals refusal.
        Command::Pin(_) | Command::RaiseCeiling | Command::StartLog | Command::Holds { .. } => {
            vec![context.reply(stale)]
        }
        Command::BeginImports
        | Command::Import(_)
        | Command::EndImports
        | Command::IndexStep(_) => {
            vec![context.reply(stale)]
        }
        Command::InitDescriptor(_) | Command::Settings(_) => Vec::new(),
        Command::Freeze(plan) => {
            vec![context.reply(Outcome::Reshaped(merge::freeze(state, context, plan)))]
        }
        Command::AnnounceMerge(plan) => {
            vec![context.reply(Outcome::Reshaped(merge::announce(state, plan)))]
        }
        Command::Split(_) | Command::Absorb(_) | Command::EndMerge(_) | Command::Thaw(_) => {
            vec![context.reply(Outcome::Reshaped(Err(ReshapeRefusal::Merging)))]
        }
    }
}

/// Applies an entry's writes and steps in order.
fn apply_requests<'a>(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    requests: impl ExactSizeIterator<Item = (&'a Write, &'a Action)>,
) -> Result<Vec<Reply>, ApplyError> {
    let mut writer = KeyWriter::for_entry(state, requests.len());
    let mut replies = Vec::with_capacity(requests.len());
    batch.reserve(OPS_PER_WRITE * requests.len());
    for request in requests {
        replies.push(apply_request(batch, &mut writer, state, context, request)?);
    }
    writer.finish(batch);
    state.dedup.write_watermarks(batch);
    // Advance even if no write got a version. Request ids age by this clock: if it went back under
    // a leader with a slow clock, an evicted id would look recent again.
    state.clock = state.clock.max(context.timestamp);
    Ok(replies)
}

fn apply_request(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    state: &mut GroupState,
    context: &EntryContext,
    (request, action): (&Write, &Action),
) -> Result<Reply, ApplyError> {
    if let Some(outcome) = refuse_misplaced(state, request, action) {
        return Ok(context.reply(outcome));
    }
    let version = context.next_version(state.clock)?;
    let last = version.checked_add(action.further_versions());
    last.ok_or(ApplyError::ClockExhausted { index: context.index })?;
    let step = (request, action);
    match action {
        Action::Write | Action::Commit { .. } => {
            return apply_once(batch, state, context, step, version, |batch, state| {
                decide(batch, writer, state, context, step, version)
            });
        }
        Action::CommitRound { .. } | Action::Recall => match admit(batch, state, context, request)?
        {
            IdStatus::New => transaction::close(batch, state, context, &request.id, version)?,
            IdStatus::Known(_) | IdStatus::Expired if *action == Action::Recall => {}
            status => return Ok(context.reply(refusal_of(&status))),
        },
        _ => {}
    }
    state.clock = version;
    Ok(context.reply(match action {
        Action::CommitRound { .. } => commit_round(batch, writer, state, context, step, version)?,
        _ => Outcome::Step(transaction::apply_unstored(batch, state, context, step, version)?),
    }))
}

/// Returns the refusal of a request that is for another group, or for none.
fn refuse_misplaced(state: &GroupState, request: &Write, action: &Action) -> Option<Outcome> {
    let serves = |descriptor: &Descriptor| {
        descriptor.serves(request.keyspace, request.position, request.epoch)
            || (Mutant::InquiresAnywhere.enabled() && matches!(action, Action::Inquire { .. }))
    };
    if !state.descriptor.as_ref().is_some_and(serves) {
        return Some(Outcome::StaleRoute { descriptor: state.descriptor.clone() });
    }
    invalid_reason(request, action).map(|why| Outcome::Invalid { why })
}

fn admit(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    request: &Write,
) -> Result<IdStatus, ApplyError> {
    // Results also age by this time. The group clock alone would not advance within the entry if
    // the dedup table were too full to admit a write.
    let now_ms = physical_ms(context.timestamp.max(state.clock));
    let status = state.dedup.admit(batch, &request.id, now_ms)?;
    if let IdStatus::Overloaded { results } = status {
        let (client, keyspace) = (request.id.client, request.keyspace);
        state.dedup.note_refused(RefusedClient { client, keyspace, results, at_ms: now_ms });
    }
    Ok(status)
}

/// Returns the outcome for an id that cannot get a result.
fn refusal_of(status: &IdStatus) -> Outcome {
    match status {
        IdStatus::New => unreachable!("a new id is not refused"),
        IdStatus::Known(_) => Outcome::Invalid { why: ID_CLOSED },
        IdStatus::Expired => Outcome::RetryWindowPassed,
        IdStatus::CreatedInFuture => Outcome::CreatedInFuture,
        IdStatus::Overloaded { .. } => Outcome::Overloaded { retry_after_ms: RETRY_AFTER_MS },
    }
}

/// Decides the members of a round whose id was new, and stores its record.
fn commit_round(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    state: &mut GroupState,
    context: &EntryContext,
    (request, action): (&Write, &Action),
    first: u64,
) -> Result<Outcome, ApplyError> {
    if state.locks().records().len() >= LOCKS_MAX {
        return Ok(Outcome::Overloaded { retry_after_ms: RETRY_AFTER_MS });
    }
    let (mut tally, mut replies) = (round::Tally::default(), Vec::new());
    for member in action.members() {
        let (Step { write, action }, version) = (&member.commit, first + u64::from(member.number));
        let decide = |batch: &mut IndexedBatch, state: &mut GroupState| {
            let locked = shard_commit::find_locked(state, write, action.others(), version);
            let participants = match locked.map_or_else(|| tally.participants(member), Err) {
                Ok(participants) => participants,
                Err(entity) => return Ok(Err(entity)),
            };
            let parts = (write, action.others());
            let mut decision = match transaction::refuse_late(&participants, version) {
                Some(refusal) => Err(refusal),
                None => shard_commit::apply(batch, writer, state, context, parts, version)?,
            };
            if let Ok(committed) = &mut decision {
                committed.participants = participants;
                tally.add(member);
            }
            Ok(Ok(Verdict::Decided(decision)))
        };
        replies.push(match refuse_misplaced(state, write, action) {
            Some(outcome) => context.reply(outcome),
            None => apply_once(batch, state, context, (write, action), version, decide)?,
        });
    }
    if let Some(record) = tally.into_record(request.id, request.entity(), first) {
        state.locks.record(batch, Arc::new(record));
    }
    Ok(Outcome::Round(replies))
}

/// Stores the verdict of `decide` for a write or commit whose id is new, and replies with the id's
/// result. If `decide` yields a locked entity, nothing is stored.
fn apply_once(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    (request, action): (&Write, &Action),
    version: u64,
    decide: impl FnOnce(
        &mut IndexedBatch,
        &mut GroupState,
    ) -> Result<Result<Verdict, Entity>, ApplyError>,
) -> Result<Reply, ApplyError> {
    let refused = |outcome| Ok(context.reply(outcome));
    if delete_range::is_fence_ahead(request, version) {
        return refused(Outcome::FenceBeyondClock);
    }
    match admit(batch, state, context, request)? {
        IdStatus::New => {}
        IdStatus::Known(bytes)
            if Mutant::SkipsDedupAfterReshape.enabled() && is_inherited(state, &bytes) => {}
        IdStatus::Known(bytes) if recommits(state, &bytes) => {}
        IdStatus::Known(bytes) => return retry_reply(batch, state, (request, action), bytes),
        status => return refused(refusal_of(&status)),
    }
    // After the lookup, so that a retry finds its result although a split has parted its entities.
    if !shard_commit::is_in_arc(state, action.others()) {
        return refused(Outcome::StaleRoute { descriptor: state.descriptor.clone() });
    }
    state.clock = version;
    let verdict = match decide(batch, state)? {
        Ok(verdict) => verdict,
        Err(entity) => return refused(Outcome::Locked { entity }),
    };
    let stored = StoredResult { term: context.term, index: context.index, version, verdict };
    let is_stored = match stored.verdict {
        Verdict::ConditionFailed { .. } => request.note().is_none(),
        Verdict::Decided(Err(_)) => !Mutant::ForgetsAborts.enabled(),
        _ => true,
    };
    if is_stored {
        state.dedup.store_result(batch, &request.id, stored.encode())?;
    }
    build_reply(batch, state, request, &stored, false)
}

/// Evaluates a write or commit whose id is new and, if it succeeds, adds it to the batch. A write
/// or a commit within a shard that meets a lock has no verdict, but yields the locked entity.
fn decide(
    batch: &mut IndexedBatch,
    writer: &mut KeyWriter,
    state: &mut GroupState,
    context: &EntryContext,
    (request, action): (&Write, &Action),
    version: u64,
) -> Result<Result<Verdict, Entity>, ApplyError> {
    if let others @ [_, ..] = action.others() {
        if let Some(entity) = shard_commit::find_locked(state, request, others, version) {
            return Ok(Err(entity));
        }
        let parts = (request, others);
        let decision = shard_commit::apply(batch, writer, state, context, parts, version)?;
        return Ok(Ok(Verdict::Decided(decision)));
    }
    if let Action::Commit { votes, withdraws, .. } = action {
        let step = (request, &votes[..], *withdraws);
        let decided = transaction::commit_or_withdraw(batch, writer, state, context, step, version);
        return Ok(decided?.map(Verdict::Decided));
    }
    if let Some(range) = delete_range::of(request) {
        return delete_range::evaluate(batch, writer, state, request, range, version);
    }
    if transaction::meets_lock(state.locks(), request, version)
        && !Mutant::WritesPastLocks.enabled()
    {
        return Ok(Err(request.entity()));
    }
    evaluate::write(batch, writer, request, version).map(Ok)
}

/// Builds the reply to a write or commit whose id has the stored result `bytes`.
fn retry_reply(
    batch: &mut IndexedBatch,
    state: &GroupState,
    (request, action): (&Write, &Action),
    bytes: Bytes,
) -> Result<Reply, ApplyError> {
    let stored = StoredResult::decode(bytes)
        .map_err(|source| ApplyError::Record { record: "result", source })?;
    if matches!(stored.verdict, Verdict::Decided(_)) != matches!(action, Action::Commit { .. }) {
        let outcome = Outcome::Invalid { why: ID_REUSED };
        return Ok(positioned_reply(state.lineage.record(), &stored, outcome, true));
    }
    build_reply(batch, state, request, &stored, true)
}

/// Returns whether a result was stored before the group's last split or merge.
fn is_inherited(state: &GroupState, result: &Bytes) -> bool {
    let stored = StoredResult::decode(result.clone());
    stored.is_ok_and(|stored| state.lineage.record().inherited_at(stored.version).is_some())
}

/// Returns whether a mutant overlooks this result of a commit within a shard.
fn recommits(state: &GroupState, result: &Bytes) -> bool {
    let has_others =
        |it: StoredResult| matches!(it.verdict, Verdict::Decided(Ok(it)) if it.others_at.is_some());
    Mutant::RecommitsAfterSplit.enabled()
        && is_inherited(state, result)
        && StoredResult::decode(result.clone()).is_ok_and(has_others)
}

/// Validates a write or step independently of the state, before its id is looked up.
fn invalid_reason(request: &Write, action: &Action) -> Option<&'static str> {
    if request.operations.is_empty() && action.members().is_empty() && !action.is_cleanup() {
        Some(NO_OPERATIONS)
    } else if request.id.sequence == WATERMARK_SEQUENCE {
        Some(SEQUENCE_RESERVED)
    } else if request.id.lowest_unanswered > request.id.sequence {
        Some(ID_INCONSISTENT)
    } else {
        transaction::invalid_reason(request, action)
            .or_else(|| shard_commit::invalid_reason(action))
            .or_else(|| round::invalid_reason(request, action))
            .or_else(|| delete_range::invalid_reason(request))
    }
}

/// Returns the reply that a retry of `request` would get from its stored result, if there is one.
/// Changes nothing.
pub(crate) fn stored_reply(
    batch: &mut IndexedBatch,
    state: &GroupState,
    request: &Write,
    action: &Action,
) -> Result<Option<Reply>, ApplyError> {
    let Write { id, keyspace, position, epoch, .. } = *request;
    let serves = state.descriptor.as_ref().is_some_and(|it| it.serves(keyspace, position, epoch));
    if !serves || state.is_frozen() || invalid_reason(request, action).is_some() {
        return Ok(None);
    }
    match dedup::peek(batch, &id)? {
        Some(IdStatus::Known(bytes)) if !recommits(state, &bytes) => {
            retry_reply(batch, state, (request, action), bytes).map(Some)
        }
        // A late copy of a batch would lock its participants in vain, and until their deadline.
        Some(IdStatus::Expired) if *action != Action::Write => {
            let outcome = Outcome::RetryWindowPassed;
            Ok(Some(Reply { outcome, term: 0, index: 0, or_earlier: false, duplicate: false }))
        }
        _ => Ok(None),
    }
}

/// Returns the stored reply of the delete-range with this id, as a retry would get it. `None` if
/// there is none, or if the id belongs to another kind of write.
pub fn stored_range_reply(state: &dyn View, id: &RequestId) -> Result<Option<Reply>, ApplyError> {
    let Some(bytes) = state.get(&key::result(id.client, id.sequence, id.created_ms))? else {
        return Ok(None);
    };
    let stored = StoredResult::decode(bytes)
        .map_err(|source| ApplyError::Record { record: "result", source })?;
    let lineage = match state.get(&key::meta(MetaName::LINEAGE))? {
        Some(bytes) => LineageRecord::get(&mut Reader::new(bytes))
            .map_err(|source| ApplyError::Record { record: "lineage", source })?,
        None => LineageRecord::default(),
    };
    let outcome = range_outcome(&stored);
    Ok(outcome.map(|outcome| positioned_reply(&lineage, &stored, outcome, true)))
}

/// Returns the outcome of a stored result if it belongs to a delete-range.
fn range_outcome(stored: &StoredResult) -> Option<Outcome> {
    match &stored.verdict {
        Verdict::RangeDeleted { deleted, next, arc } => Some(Outcome::RangeDeleted {
            version: stored.version,
            deleted: *deleted,
            next: next.clone(),
            arc: *arc,
        }),
        Verdict::RangeTooLarge { limit } => Some(Outcome::RangeTooLarge { limit: *limit }),
        _ => None,
    }
}

/// Builds the reply from a stored result, identically for the first attempt and for retries.
fn build_reply(
    batch: &mut IndexedBatch,
    state: &GroupState,
    request: &Write,
    stored: &StoredResult,
    duplicate: bool,
) -> Result<Reply, ApplyError> {
    let outcome = match &stored.verdict {
        Verdict::Applied { operations, counters } => {
            let mut results = counted(*operations, counters);
            values::add_expiries(batch, state, request, stored.version, &mut results)?;
            Outcome::Applied { version: stored.version, results }
        }
        Verdict::Fetched { operations, counters, found } => {
            let mut results = counted(*operations, counters);
            values::add_expiries(batch, state, request, stored.version, &mut results)?;
            // The write may have replaced the values at its own version.
            let mut values = Values::new(state, request, stored.version.saturating_sub(1));
            for &(op_index, found) in found {
                let is_get = |operation: &Operation| matches!(operation.change, Change::Get);
                let current = values.read(batch, op_index, found, is_get)?;
                results[op_index as usize].current = Some(current);
            }
            Outcome::Applied { version: stored.version, results }
        }
        Verdict::ConditionFailed { operations, failed } => {
            let mut results = counted(*operations, &[]);
            let mut values = Values::new(state, request, stored.version);
            for &(op_index, found) in failed {
                let result = &mut results[op_index as usize];
                result.condition_failed = true;
                let Some(found) = found else { continue };
                let compares = |operation: &Operation| {
                    operation.condition.is_some()
                        || matches!(operation.change, Change::IncrementWithin { .. })
                };
                result.current = Some(values.read(batch, op_index, found, compares)?);
            }
            Outcome::ConditionFailed { results }
        }
        Verdict::RangeDeleted { .. } | Verdict::RangeTooLarge { .. } => {
            range_outcome(stored).expect("the verdict is a delete-range's")
        }
        Verdict::Noted(note) => Outcome::Noted { version: stored.version, note: note.clone() },
        Verdict::Closed => Outcome::Invalid { why: ID_CLOSED },
        Verdict::Invalid(invalid) => Outcome::Invalid { why: invalid.why() },
        Verdict::Decided(decision) => Outcome::Step(StepOutcome::Decided(decision.clone())),
    };
    Ok(positioned_reply(state.lineage.record(), stored, outcome, duplicate))
}

/// Returns one result per operation, with the new value of each increment.
fn counted(operations: u32, counters: &[(u32, i64)]) -> Vec<OperationResult> {
    let mut results = vec![OperationResult::default(); operations as usize];
    for (op_index, number) in counters {
        results[*op_index as usize].counter = Some(*number);
    }
    results
}

/// Builds a reply with a position in this group's log, even if another group applied the write.
fn positioned_reply(
    lineage: &LineageRecord,
    stored: &StoredResult,
    outcome: Outcome,
    duplicate: bool,
) -> Reply {
    let inherited_at = lineage.inherited_at(stored.version);
    let original = Position { term: stored.term, index: stored.index };
    let Position { term, index } = inherited_at.unwrap_or(original);
    Reply { outcome, term, index, or_earlier: inherited_at.is_some(), duplicate }
}
