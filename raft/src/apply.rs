//! Applies committed commands to a replica's state, as a pure function of entry and state.
//!
//! Apply reads only the entry and, through the pending write batch, the state: no clock,
//! configuration or randomness. All replicas therefore produce the same bytes and replies, also on
//! replay after a crash and however entries are batched.
//!
//! Delete-ranges are evaluated in `delete_range`, splits in `reshape`, merges in `merge`, and a
//! standby's imports in `import`.
//!
//! # Applying a write
//!
//! 1. The descriptor must cover the write's position and epoch, and a delete-range's fence must be
//!    below its version. Otherwise nothing is changed or stored.
//! 2. The request id must be new (see `dedup`). A duplicate gets the original result, term and
//!    index.
//! 3. The write gets its own version: the leader timestamp or the group clock plus one, whichever
//!    is higher.
//! 4. All conditions are evaluated at that version, against the state before the write. If one
//!    fails, nothing changes.
//! 5. Operations apply in order, each seeing the previous ones. They share the version, so only the
//!    last on a key is visible: a put followed by an increment leaves one number.
//! 6. From step 3 on, the result is stored in the same batch, whatever the outcome.
//! 7. Once the change log has started, each written key is listed there (see `change_log`).
//!
//! An increment parses the value as a decimal number and treats an absent, deleted or expired key
//! as 0. It writes decimal text without expiry. `IncrementKeepTtl` instead keeps the expiry of a
//! live key, and gives its own TTL to any other.

mod hold;
mod import_state;
pub mod history;
pub mod dedup;
mod change_log;
mod lineage;
mod merge_state;
mod result;
mod reply;
mod group_state;
mod delete_range;
mod import;
mod reshape;
mod merge;

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_storage::state::{self, ArcFilter, IndexedBatch, MetaName, Versioned, View, key};
use coracle_storage_env::Mutant;

use crate::command::descriptor::Descriptor;
use crate::command::{
    AbsorbShard, Change, Command, Condition, Operation, RequestId, TimestampedCommand, Write,
};
use crate::position::Position;
use crate::wire::Reader;
use change_log::EntryChanges;
use dedup::{IdStatus, WATERMARK_SEQUENCE};
use history::{COUNTER_BITS, physical_ms};
use lineage::LineageRecord;
use reply::EntryContext;
use result::{FoundVersion, Invalid, StoredResult, Verdict};

pub use group_state::{GroupState, Membership};
pub use merge::Neighbour;
pub use merge_state::MergeState;
pub use reply::{
    ApplyError, CURRENT_BYTES_MAX, CurrentValue, OperationResult, Outcome, Reply, ReshapeRefusal,
    Reshaped,
};
pub use reshape::{CHILD_START, SplitChild};

/// Retry delay after `Overloaded`. Results age out in steps of one second.
const RETRY_AFTER_MS: u64 = 1_000;
/// The highest millisecond that a version can represent.
const LAST_MS: u64 = u64::MAX >> COUNTER_BITS;

const NO_OPERATIONS: &str = "the request has no operations";
const ID_INCONSISTENT: &str = "the request id's lowest unanswered sequence exceeds its sequence";
const SEQUENCE_RESERVED: &str = "the request id uses the reserved sequence number";

/// The effects of an entry other than its changes to the store.
#[derive(Debug, Default)]
pub struct Applied {
    /// One per write, in order, or one for a pin, split or merge step. Empty for other entries.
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
    match decoded.command {
        Command::Writes(requests) => replies = apply_writes(batch, state, &context, &requests)?,
        Command::RaiseCeiling => {}
        Command::StartLog => state.start_change_log(),
        Command::Holds { read_at, holds } => state.history.set_holds(read_at, &holds),
        Command::BeginImports => import::begin(state),
        Command::Import(it) => replies.push(context.reply(import::apply(batch, state, it))),
        Command::EndImports => state.history.end_imports(),
        Command::InitDescriptor(descriptor) => {
            state.descriptor.get_or_insert(descriptor);
        }
        Command::Settings(settings) => {
            settings.iter().for_each(|settings| state.history.update_settings(settings));
            state.clock = state.clock.max(context.timestamp);
        }
        Command::Pin(pin) => {
            state.clock = state.clock.max(context.timestamp);
            let pinned = state.history.pin(&pin, physical_ms(state.clock));
            replies.push(context.reply(Outcome::Pinned(pinned)));
        }
        Command::Split(plan) => {
            let result = reshape::split(state, &context, &plan).map(|(reshaped, new_child)| {
                // The child's keys are now out of range in this store.
                batch.delete_raw(key::meta(MetaName::IN_RANGE_SINCE));
                child = Some(Box::new(new_child));
                reshaped
            });
            replies.push(context.reply(Outcome::Reshaped(result)));
        }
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
                (Ok(_), Some(neighbour)) => {
                    merge::absorb(batch, state, &context, &plan, neighbour)?
                }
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
        state.ceiling = state.ceiling.max(decoded.ceiling).max(state.clock);
        state.history.end_entry(state.clock);
    }
    Ok(Applied { replies, child, needs_neighbour })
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
        // Except for a pin, these have no reply on success, so a reply signals refusal.
        Command::Pin(_) | Command::RaiseCeiling | Command::StartLog | Command::Holds { .. } => {
            vec![context.reply(stale)]
        }
        Command::BeginImports | Command::Import(_) | Command::EndImports => {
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

fn apply_writes(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    requests: &[Write],
) -> Result<Vec<Reply>, ApplyError> {
    let mut changes =
        state.change_log.begin_entry(state.descriptor.as_ref(), &state.history, requests.len());
    let mut replies = Vec::with_capacity(requests.len());
    for request in requests {
        replies.push(apply_write(batch, &mut changes, state, context, request)?);
    }
    changes.finish(batch);
    state.dedup.write_watermarks(batch);
    // Advance even if no write got a version. Request ids age by this clock: if it went back under
    // a leader with a slow clock, an evicted id would look recent again.
    state.clock = state.clock.max(context.timestamp);
    Ok(replies)
}

fn apply_write(
    batch: &mut IndexedBatch,
    changes: &mut EntryChanges,
    state: &mut GroupState,
    context: &EntryContext,
    request: &Write,
) -> Result<Reply, ApplyError> {
    let refused = |outcome| Ok(context.reply(outcome));
    let serves = |descriptor: &Descriptor| {
        descriptor.serves(request.keyspace, request.position, request.epoch)
    };
    if !state.descriptor.as_ref().is_some_and(serves) {
        return refused(Outcome::StaleRoute { descriptor: state.descriptor.clone() });
    }
    if let Some(why) = invalid_reason(request) {
        return refused(Outcome::Invalid { why });
    }
    let next_version = state.clock.checked_add(1);
    let next_version = next_version.ok_or(ApplyError::ClockExhausted { index: context.index })?;
    let version = context.timestamp.max(next_version);
    if delete_range::is_fence_ahead(request, version) {
        return refused(Outcome::FenceBeyondClock);
    }
    // Results also age by this time. The group clock alone would not advance within the entry if
    // the dedup table were too full to admit a write.
    let now_ms = physical_ms(context.timestamp.max(state.clock));
    match state.dedup.admit(batch, &request.id, now_ms)? {
        IdStatus::New => {}
        IdStatus::Known(bytes)
            if Mutant::SkipsDedupAfterReshape.enabled() && is_inherited(state, &bytes) => {}
        IdStatus::Known(bytes) => {
            let stored = StoredResult::decode(bytes)
                .map_err(|source| ApplyError::Record { record: "result", source })?;
            return build_reply(batch, state, request, &stored, true);
        }
        IdStatus::Expired => return refused(Outcome::RetryWindowPassed),
        IdStatus::CreatedInFuture => return refused(Outcome::CreatedInFuture),
        IdStatus::Overloaded => {
            return refused(Outcome::Overloaded { retry_after_ms: RETRY_AFTER_MS });
        }
    }
    state.clock = version;
    let verdict = match delete_range::of(request) {
        Some(range) => {
            let descriptor = state.descriptor.as_ref();
            let descriptor = descriptor.expect("a serving group has a descriptor");
            delete_range::evaluate(batch, changes, descriptor, request, range, version)?
        }
        None => match evaluate_plain_put(batch, changes, request, version) {
            Some(verdict) => verdict,
            None => evaluate(batch, changes, request, version)?,
        },
    };
    let stored = StoredResult { term: context.term, index: context.index, version, verdict };
    state.dedup.store_result(batch, &request.id, stored.encode())?;
    build_reply(batch, state, request, &stored, false)
}

/// Returns whether a result was stored before the group's last split or merge.
fn is_inherited(state: &GroupState, result: &Bytes) -> bool {
    let stored = StoredResult::decode(result.clone());
    stored.is_ok_and(|stored| state.lineage.record().inherited_at(stored.version).is_some())
}

/// Validates a write independently of the state, before its id is looked up.
fn invalid_reason(request: &Write) -> Option<&'static str> {
    if request.operations.is_empty() {
        Some(NO_OPERATIONS)
    } else if request.id.sequence == WATERMARK_SEQUENCE {
        Some(SEQUENCE_RESERVED)
    } else if request.id.lowest_unanswered > request.id.sequence {
        Some(ID_INCONSISTENT)
    } else {
        delete_range::invalid_reason(request)
    }
}

/// A key's new state.
enum KeyWrite {
    Value { value: Bytes, expires_at: u64 },
    Tombstone,
}

/// Adds a write to the batch if it is one put without a condition. Has the effect of [`evaluate`],
/// without its map of written keys.
fn evaluate_plain_put(
    batch: &mut IndexedBatch,
    changes: &mut EntryChanges,
    request: &Write,
    version: u64,
) -> Option<Verdict> {
    let [Operation { key, condition: None, change: Change::Put { value, ttl_ms } }] =
        &request.operations[..]
    else {
        return None;
    };
    batch.put(request.keyspace, key, version, value, expiry(version, *ttl_ms));
    changes.add(batch, request.keyspace, key, version);
    Some(Verdict::Applied { operations: 1, counters: Vec::new() })
}

/// Evaluates a write at its version and, if it succeeds, adds it to the batch.
fn evaluate(
    batch: &mut IndexedBatch,
    changes: &mut EntryChanges,
    request: &Write,
    version: u64,
) -> Result<Verdict, ApplyError> {
    let keyspace = request.keyspace;
    let mut failed = Vec::new();
    for (op_index, operation) in (0u32..).zip(&request.operations) {
        let Some(condition) = &operation.condition else {
            continue;
        };
        let found = live_value(batch, keyspace, &operation.key, version)?;
        if !condition_holds(condition, found.as_ref()) {
            let to_version = |found: Versioned| FoundVersion {
                version: found.version,
                expires_at: found.expires_at_version,
            };
            failed.push((op_index, found.map(to_version)));
        }
    }
    let operations = request.operations.len() as u32;
    if !failed.is_empty() {
        return Ok(Verdict::ConditionFailed { operations, failed });
    }
    let mut writes: BTreeMap<&Bytes, KeyWrite> = BTreeMap::new();
    let mut counters = Vec::new();
    for (op_index, operation) in (0u32..).zip(&request.operations) {
        let write = match &operation.change {
            Change::Put { value, ttl_ms } => {
                KeyWrite::Value { value: value.clone(), expires_at: expiry(version, *ttl_ms) }
            }
            Change::Delete => KeyWrite::Tombstone,
            Change::Increment { by } | Change::IncrementKeepTtl { by, .. } => {
                let before = match writes.get(&operation.key) {
                    Some(KeyWrite::Value { value, expires_at }) => {
                        Some((value.clone(), *expires_at))
                    }
                    Some(KeyWrite::Tombstone) => None,
                    None => live_value(batch, keyspace, &operation.key, version)?
                        .map(|found| (found.value, found.expires_at_version)),
                };
                let (before, expires_at) = before.unzip();
                let expires_at = counter_expiry(&operation.change, expires_at, version);
                match increment(before.as_deref(), *by) {
                    Ok(number) => {
                        counters.push((op_index, number));
                        KeyWrite::Value { value: number.to_string().into(), expires_at }
                    }
                    Err(invalid) => return Ok(Verdict::Invalid(invalid)),
                }
            }
            Change::Check => continue,
            Change::DeleteRange(_) => unreachable!("delete-ranges are evaluated separately"),
        };
        writes.insert(&operation.key, write);
    }
    for (key, write) in writes {
        match write {
            KeyWrite::Value { value, expires_at } => {
                batch.put(keyspace, key, version, &value, expires_at);
            }
            KeyWrite::Tombstone => batch.delete(keyspace, key, version),
        }
        changes.add(batch, keyspace, key, version);
    }
    Ok(Verdict::Applied { operations, counters })
}

/// Returns the key's live value at `version`. Deleted and expired values count as absent, including
/// their version, because some replicas may have compacted them away.
fn live_value(
    batch: &mut IndexedBatch,
    keyspace: u32,
    key: &[u8],
    version: u64,
) -> Result<Option<Versioned>, ApplyError> {
    let found = batch.get_at(keyspace, key, version)?;
    let mutant_sees = |found: &Versioned| Mutant::SeesExpiredValues.enabled() && !found.tombstone;
    Ok(found.filter(|found| !found.is_absent_at(version) || mutant_sees(found)))
}

fn condition_holds(condition: &Condition, found: Option<&Versioned>) -> bool {
    match (condition, found) {
        _ if Mutant::IgnoresConditions.enabled() => true,
        (Condition::IfAbsent, found) => found.is_none(),
        (Condition::IfVersion(version), Some(found)) => found.version == *version,
        (Condition::IfValue(value), Some(found)) => found.value == *value,
        (Condition::IfVersion(_) | Condition::IfValue(_), None) => false,
    }
}

/// Returns the version at which a value written at `version` expires: always above `version`, or 0
/// for never.
fn expiry(version: u64, ttl_ms: u64) -> u64 {
    if ttl_ms == 0 {
        return 0;
    }
    physical_ms(version).saturating_add(ttl_ms).min(LAST_MS) << COUNTER_BITS
}

/// Returns a counter's expiry after `change`. `before` is `None` unless the key is live.
fn counter_expiry(change: &Change, before: Option<u64>, version: u64) -> u64 {
    match change {
        Change::IncrementKeepTtl { ttl_ms, .. } => before.unwrap_or(expiry(version, *ttl_ms)),
        _ => 0,
    }
}

fn increment(before: Option<&[u8]>, by: i64) -> Result<i64, Invalid> {
    let before = match before {
        None => 0,
        Some(text) => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse::<i64>().ok())
            .ok_or(Invalid::CounterNotANumber)?,
    };
    before.checked_add(by).ok_or(Invalid::CounterOverflow)
}

/// Returns the reply that a retry of `request` would get from its stored result, if there is one.
/// Changes nothing.
pub(crate) fn stored_reply(
    batch: &mut IndexedBatch,
    state: &GroupState,
    request: &Write,
) -> Result<Option<Reply>, ApplyError> {
    let Write { id, keyspace, position, epoch, .. } = *request;
    let serves = state.descriptor.as_ref().is_some_and(|it| it.serves(keyspace, position, epoch));
    if !serves || state.is_frozen() || invalid_reason(request).is_some() {
        return Ok(None);
    }
    let Some(bytes) = dedup::known_result(batch, &id)? else {
        return Ok(None);
    };
    let stored = StoredResult::decode(bytes)
        .map_err(|source| ApplyError::Record { record: "result", source })?;
    build_reply(batch, state, request, &stored, true).map(Some)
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
            let mut results = vec![OperationResult::default(); *operations as usize];
            for (op_index, number) in counters {
                results[*op_index as usize].counter = Some(*number);
            }
            Outcome::Applied { version: stored.version, results }
        }
        Verdict::ConditionFailed { operations, failed } => {
            let mut results = vec![OperationResult::default(); *operations as usize];
            // Below the GC threshold, only some replicas may still have the value.
            let threshold = state.history.threshold(request.keyspace);
            let mut bytes_left = if stored.version >= threshold { CURRENT_BYTES_MAX } else { 0 };
            for (op_index, current) in failed {
                let result = &mut results[*op_index as usize];
                result.condition_failed = true;
                let Some(FoundVersion { version, expires_at }) = *current else { continue };
                let mut value = None;
                // A write that reuses the id may name a key that its caller may only write.
                if bytes_left > 0
                    && let Some(operation) = request.operations.get(*op_index as usize)
                    && operation.condition.is_some()
                {
                    let found =
                        live_value(batch, request.keyspace, &operation.key, stored.version)?;
                    value = found.filter(|found| found.version == version).map(|found| found.value);
                }
                match value.as_ref().map_or(0, Bytes::len) {
                    len if len <= bytes_left => bytes_left -= len,
                    _ => (bytes_left, value) = (0, None),
                }
                result.current = Some(CurrentValue { version, expires_at, value });
            }
            Outcome::ConditionFailed { results }
        }
        Verdict::RangeDeleted { .. } | Verdict::RangeTooLarge { .. } => {
            range_outcome(stored).expect("the verdict is a delete-range's")
        }
        Verdict::Invalid(invalid) => Outcome::Invalid { why: invalid.why() },
    };
    Ok(positioned_reply(state.lineage.record(), stored, outcome, duplicate))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_lies_above_its_version_and_never_wraps() {
        let version = (5 << COUNTER_BITS) + 9;
        assert_eq!(expiry(version, 0), 0);
        assert_eq!(expiry(version, 1), 6 << COUNTER_BITS);
        assert_eq!(expiry(version, u64::MAX), LAST_MS << COUNTER_BITS);
    }
}
