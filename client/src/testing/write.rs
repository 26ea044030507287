//! Implements writes for the fake cluster: deduplication, conditions and the update. Applies the
//! rules of the server's state machine in the same order.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::v1;
use coracle_proto::v1::condition;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::Instant;

use super::model::{KeyLocation, KeyVersion, LogPosition, Model, ms_of, version_at};
use super::range::Deleted;
use crate::topology::NodeId;

/// Retention of results, as on servers. Older ids get `RETRY_WINDOW_PASSED`.
const RESULT_AGE_MS: u64 = 600_000;

/// Maximum results per shard, as on servers. Further writes get `OVERLOADED`.
const RESULTS_MAX: usize = 200_000;

/// Retry delay of that error.
const RETRY_AFTER_MS: u64 = 1_000;

/// The last millisecond that a version can name.
const LAST_MS: u64 = u64::MAX >> 16;

/// A put, delete or batch in a common form.
pub(super) struct Write {
    keyspace: String,
    operations: Vec<v1::Operation>,
    id: Option<v1::RequestId>,
    route: Option<v1::Route>,
    answer: AnswerAs,
}

#[derive(Clone, Copy)]
enum AnswerAs {
    Put,
    Delete,
    Write,
}

/// A shard's deduplication state.
#[derive(Clone, Default)]
pub(super) struct DedupTable {
    /// Results by client, sequence number and creation time.
    results: BTreeMap<(u64, u64, u64), StoredResult>,
    /// Client watermarks by client id.
    watermarks: BTreeMap<u64, u64>,
    /// Eviction watermark: ids created at or before it are rejected unless their result is stored.
    evicted_ms: u64,
}

/// Stored result of a write, which retries also get.
#[derive(Clone)]
pub(super) struct StoredResult {
    /// Whether an earlier attempt produced the result.
    pub(super) decided_before: bool,
    pub(super) step: LogPosition,
    pub(super) version: u64,
    pub(super) verdict: Verdict,
}

#[derive(Clone)]
pub(super) enum Verdict {
    Applied(Vec<v1::OperationResult>),
    ConditionFailed(Vec<v1::OperationResult>),
    Invalid(&'static str),
    /// A delete-range step was applied.
    RangeDeleted(Deleted),
    /// An atomic delete-range exceeded the key limit.
    RangeTooLarge,
}

impl DedupTable {
    /// Merges another shard's state into this one.
    pub(super) fn merge(&mut self, other: DedupTable) {
        self.results.extend(other.results);
        for (client, mark) in other.watermarks {
            let known = self.watermarks.entry(client).or_default();
            *known = mark.max(*known);
        }
        self.evicted_ms = self.evicted_ms.max(other.evicted_ms);
    }
}

impl Write {
    /// Validates and converts a put.
    pub(super) fn put(request: v1::PutRequest) -> Result<Write, Fault> {
        limits::check_put(&request)?;
        let put = v1::PutOperation { value: request.value, ttl_ms: request.ttl_ms };
        let (key, condition) = (request.key, request.condition);
        Ok(Write {
            keyspace: request.keyspace,
            operations: vec![v1::Operation { key, condition, kind: Some(Kind::Put(put)) }],
            id: request.request_id,
            route: request.route,
            answer: AnswerAs::Put,
        })
    }

    /// Validates and converts a delete.
    pub(super) fn delete(request: v1::DeleteRequest) -> Result<Write, Fault> {
        limits::check_delete(&request)?;
        let kind = Some(Kind::Delete(v1::DeleteOperation {}));
        let (key, condition) = (request.key, request.condition);
        Ok(Write {
            keyspace: request.keyspace,
            operations: vec![v1::Operation { key, condition, kind }],
            id: request.request_id,
            route: request.route,
            answer: AnswerAs::Delete,
        })
    }

    /// Validates and converts a batch.
    pub(super) fn batch(request: v1::WriteRequest) -> Result<Write, Fault> {
        limits::check_batch(&request.operations)?;
        Ok(Write {
            keyspace: request.keyspace,
            operations: request.operations,
            id: request.request_id,
            route: request.route,
            answer: AnswerAs::Write,
        })
    }
}

impl Model {
    /// Executes a write received by `asked`.
    pub(super) fn write(&mut self, asked: NodeId, write: &Write) -> Result<Answer, Fault> {
        let keyspace = self.keyspace(&write.keyspace)?;
        one_entity(keyspace, &write.operations)?;
        write.operations.iter().try_for_each(check_operation)?;
        let first = &write.operations[0].key;
        let place = self.locate(&write.keyspace, first, write.route.as_ref())?;
        let node = self.leader_from(asked, place.shard)?;
        let stored = self.decide(place, write.id.as_ref(), |model, version| {
            model.evaluate(place.keyspace, &write.operations, version)
        })?;
        self.answer(place, node, write.answer, &stored)
    }

    /// Returns the write's stored result, or runs `evaluate` and stores its result.
    pub(super) fn decide(
        &mut self,
        place: KeyLocation,
        id: Option<&v1::RequestId>,
        evaluate: impl FnOnce(&mut Model, u64) -> Verdict,
    ) -> Result<StoredResult, Fault> {
        let now_ms = self.now_ms();
        let group = self.groups.get_mut(&place.shard).expect("the shard exists");
        if let Some(id) = id {
            match group.dedup.admit(id, now_ms) {
                Ok(None) => {}
                Ok(Some(stored)) => {
                    self.duplicates += 1;
                    return Ok(StoredResult { decided_before: true, ..stored });
                }
                Err(fault) => {
                    let fault = fault.with(metadata::SHARD, place.shard);
                    return Err(fault.with(metadata::SERVER_TIME_MS, now_ms));
                }
            }
        }
        let version = version_at(now_ms).max(group.clock + 1);
        group.clock = version;
        let term = self.map.shard(place.shard).map_or(0, |shard| shard.leader_term);
        let step = group.append(Instant::now(), term, version);
        let verdict = evaluate(self, version);
        let stored = StoredResult { decided_before: false, step, version, verdict };
        if let Some(id) = id {
            let group = self.groups.get_mut(&place.shard).expect("the shard exists");
            group.dedup.store(id, stored.clone());
        }
        Ok(stored)
    }

    /// Evaluates all conditions against the prior state and applies the write if they hold.
    fn evaluate(
        &mut self,
        keyspace: KeyspaceId,
        operations: &[v1::Operation],
        version: u64,
    ) -> Verdict {
        let present = |model: &Model, key: &Bytes| -> Option<KeyVersion> {
            let held = model.lookup(keyspace, key, version)?;
            (!held.is_absent_at(version)).then(|| held.clone())
        };
        let mut results = vec![v1::OperationResult::default(); operations.len()];
        for (operation, result) in operations.iter().zip(&mut results) {
            let current = present(self, &operation.key);
            if !holds(operation.condition.as_ref(), current.as_ref()) {
                result.condition_failed = true;
                result.current = current.map(|held| held.entry());
            }
        }
        if results.iter().any(|result| result.condition_failed) {
            omit_values(&mut results);
            return Verdict::ConditionFailed(results);
        }
        let mut writes: BTreeMap<Bytes, KeyVersion> = BTreeMap::new();
        for (operation, result) in operations.iter().zip(&mut results) {
            let held = match operation.kind.as_ref() {
                Some(Kind::Put(put)) => KeyVersion {
                    version,
                    value: Some(put.value.clone()),
                    expires_at: expiry(version, put.ttl_ms),
                },
                Some(Kind::Delete(_)) => KeyVersion { version, value: None, expires_at: 0 },
                Some(Kind::Increment(increment)) => {
                    let before = match writes.get(&operation.key) {
                        Some(held) => held.value.clone(),
                        None => present(self, &operation.key).and_then(|held| held.value),
                    };
                    match add(before.as_deref(), increment.by) {
                        Ok(counter) => {
                            result.counter = counter;
                            let value = Some(counter.to_string().into());
                            KeyVersion { version, value, expires_at: 0 }
                        }
                        Err(why) => return Verdict::Invalid(why),
                    }
                }
                Some(Kind::Check(_)) | None => continue,
            };
            writes.insert(operation.key.clone(), held);
        }
        self.put_all(keyspace, writes);
        Verdict::Applied(results)
    }

    fn answer(
        &self,
        place: KeyLocation,
        node: NodeId,
        answer: AnswerAs,
        stored: &StoredResult,
    ) -> Result<Answer, Fault> {
        let decided_before = stored.decided_before;
        let served = Some(v1::Served { decided_before, ..self.served(place, stored.step, node) });
        let (applied, version, results) = match &stored.verdict {
            Verdict::Applied(results) => (true, stored.version, results.clone()),
            Verdict::ConditionFailed(results) => (false, 0, results.clone()),
            Verdict::Invalid(why) => return Err(Fault::new(Reason::InvalidArgument, *why)),
            Verdict::RangeDeleted(_) | Verdict::RangeTooLarge => return Err(reused_id_fault()),
        };
        let first = || results.first().and_then(|result| result.current.clone());
        Ok(match answer {
            AnswerAs::Put => {
                Answer::Put(v1::PutResponse { applied, version, current: first(), served })
            }
            AnswerAs::Delete => {
                Answer::Delete(v1::DeleteResponse { applied, version, current: first(), served })
            }
            AnswerAs::Write => {
                Answer::Write(v1::WriteResponse { applied, version, results, served })
            }
        })
    }
}

impl DedupTable {
    /// Returns `None` for a new id, the stored result for a retry, or the reason to reject the id.
    fn admit(&mut self, id: &v1::RequestId, now_ms: u64) -> Result<Option<StoredResult>, Fault> {
        if id.lowest_unanswered > id.sequence {
            let message = "the request id's lowest_unanswered exceeds its sequence";
            return Err(Fault::new(Reason::InvalidArgument, message));
        }
        let passed = || {
            let message = "the request id is too old to be deduplicated";
            Err(Fault::new(Reason::RetryWindowPassed, message))
        };
        if let Some(mark) = self.watermarks.get_mut(&id.client) {
            *mark = id.lowest_unanswered.max(*mark);
            let mark = *mark;
            if id.sequence < mark {
                return passed();
            }
            let answered = (id.client, 0, 0)..(id.client, mark, 0);
            let answered: Vec<_> = self.results.range(answered).map(|(id, _)| *id).collect();
            answered.iter().for_each(|id| drop(self.results.remove(id)));
        }
        if let Some(stored) = self.results.get(&(id.client, id.sequence, id.birth)) {
            return Ok(Some(stored.clone()));
        }
        if id.birth > now_ms + limits::CLOCK_BOUND.as_millis() as u64 {
            let message = "the request id's creation time is ahead of the shard's clock";
            return Err(Fault::new(Reason::ClockOutOfBound, message));
        }
        self.evict_before(now_ms.saturating_sub(RESULT_AGE_MS));
        if id.birth <= self.evicted_ms {
            return passed();
        }
        if self.results.len() >= RESULTS_MAX {
            let message = "the shard's result table is full of recent request ids";
            let fault = Fault::new(Reason::Overloaded, message);
            return Err(fault.with_retry_after(std::time::Duration::from_millis(RETRY_AFTER_MS)));
        }
        Ok(None)
    }

    fn store(&mut self, id: &v1::RequestId, stored: StoredResult) {
        self.watermarks.entry(id.client).or_insert(id.lowest_unanswered);
        self.results.insert((id.client, id.sequence, id.birth), stored);
    }

    /// Evicts old results and raises the eviction watermark.
    fn evict_before(&mut self, horizon_ms: u64) {
        let mut evicted_ms = self.evicted_ms;
        self.results.retain(|(_, _, birth), _| {
            let young = *birth >= horizon_ms;
            if !young {
                evicted_ms = evicted_ms.max(*birth);
            }
            young
        });
        self.evicted_ms = evicted_ms;
    }
}

/// Returns the error for a request id shared by a delete-range and another write.
pub(super) fn reused_id_fault() -> Fault {
    let message = "the request id was already used for a different write";
    Fault::invalid("request_id", message)
}

/// Rejects a malformed operation.
fn check_operation(operation: &v1::Operation) -> Result<(), Fault> {
    use condition::Kind::IfAbsent;
    if operation.kind.is_none() {
        let message = "operation kind is missing or unknown to this version";
        return Err(Fault::invalid("operations.kind", message));
    }
    match operation.condition.as_ref().map(|condition| &condition.kind) {
        Some(Some(IfAbsent(false))) => {
            Err(Fault::invalid("condition.if_absent", "if_absent must be true or unset"))
        }
        Some(None) => {
            let message = "condition kind is missing or unknown to this version";
            Err(Fault::invalid("condition.kind", message))
        }
        _ => Ok(()),
    }
}

/// Checks that all operations of a batch belong to one entity.
fn one_entity(keyspace: &Keyspace, operations: &[v1::Operation]) -> Result<(), Fault> {
    let Some(first) = operations.first() else { return Ok(()) };
    let entity = keyspace.rule.entity(&first.key);
    let other = operations.iter().find(|other| keyspace.rule.entity(&other.key) != entity);
    let Some(other) = other else { return Ok(()) };
    let message = format!(
        "keys \"{}\" and \"{}\" belong to different entities of keyspace {}",
        first.key.escape_ascii(),
        other.key.escape_ascii(),
        keyspace.name
    );
    Err(Fault::new(Reason::CrossEntity, message)
        .with_outcome(Outcome::NotApplied)
        .with(metadata::KEYSPACE, &keyspace.name)
        .with(metadata::FIELD, "operations"))
}

fn holds(condition: Option<&v1::Condition>, current: Option<&KeyVersion>) -> bool {
    match condition.and_then(|condition| condition.kind.as_ref()) {
        None => true,
        Some(condition::Kind::IfAbsent(_)) => current.is_none(),
        Some(condition::Kind::IfVersion(version)) => {
            current.is_some_and(|held| held.version == *version)
        }
        Some(condition::Kind::IfValue(value)) => {
            current.is_some_and(|held| held.value.as_ref() == Some(value))
        }
    }
}

/// Omits and flags the current values that exceed the response limit.
fn omit_values(results: &mut [v1::OperationResult]) {
    let mut budget = limits::BATCH_CURRENT_BYTES_MAX;
    for result in results {
        let Some(current) = &mut result.current else { continue };
        match budget.checked_sub(current.value.len()) {
            Some(left) => budget = left,
            None => (current.value, result.value_left_out) = (Bytes::new(), true),
        }
    }
}

/// Returns the version at which a value written at `version` expires; 0 for never.
fn expiry(version: u64, ttl_ms: u64) -> u64 {
    match ttl_ms {
        0 => 0,
        ttl_ms => version_at(ms_of(version).saturating_add(ttl_ms).min(LAST_MS)),
    }
}

fn add(before: Option<&[u8]>, by: i64) -> Result<i64, &'static str> {
    let before = match before {
        None => 0,
        Some(text) => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse::<i64>().ok())
            .ok_or("the value to increment is not a 64-bit decimal number")?,
    };
    before.checked_add(by).ok_or("the counter would overflow")
}
