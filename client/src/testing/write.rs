//! Implements writes for the fake cluster: deduplication, conditions and the update. Applies the
//! rules of the server's state machine in the same order.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::v1::condition;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{append, formats, limits, v1};
use tokio::time::Instant;

use super::group::{StoredResult, Verdict, reused_id_fault};
use super::model::{KeyLocation, KeyVersion, Model, ms_of, version_at};
use crate::topology::NodeId;

/// The last millisecond that a version can name.
const LAST_MS: u64 = u64::MAX >> 16;

/// A put, delete or batch in a common form.
pub(super) struct Write {
    keyspace: String,
    operations: Vec<v1::Operation>,
    id: Option<v1::RequestId>,
    route: Option<v1::Route>,
    answer: WriteKind,
}

/// The writes of a batch to one keyspace, before they are stored.
struct Draft<'a> {
    model: &'a Model,
    keyspace: KeyspaceId,
    version: u64,
    writes: &'a mut BTreeMap<Bytes, KeyVersion>,
}

#[derive(Clone, Copy)]
enum WriteKind {
    Put,
    Delete,
    Write,
}

impl Write {
    /// Validates and converts a put.
    pub(super) fn put(request: v1::PutRequest) -> Result<Write, Fault> {
        limits::check_put(&request)?;
        let (ttl_ms, expires_at_ms) = (request.ttl_ms, request.expires_at_ms);
        let put = v1::PutOperation { value: request.value, ttl_ms, expires_at_ms };
        let (key, condition) = (request.key, request.condition);
        Ok(Write {
            keyspace: request.keyspace,
            operations: vec![v1::Operation { key, condition, kind: Some(Kind::Put(put)) }],
            id: request.request_id,
            route: request.route,
            answer: WriteKind::Put,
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
            answer: WriteKind::Delete,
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
            answer: WriteKind::Write,
        })
    }
}

impl Model {
    /// Executes a write received by `receiver`.
    pub(super) fn write(&mut self, receiver: NodeId, write: &Write) -> Result<Answer, Fault> {
        let keyspace = self.requested_keyspace(&write.keyspace)?;
        write.operations.iter().try_for_each(|it| self.check_operation(keyspace, it))?;
        check_one_entity(keyspace, &write.operations)?;
        let first = &write.operations[0].key;
        let location = self.locate(&write.keyspace, first, write.route.as_ref())?;
        let node = self.reach_leader(receiver, location.shard)?;
        let stored = self.apply_once(location, write.id.as_ref(), |model, version| {
            let parts = write.operations.iter().map(|operation| (location.keyspace, operation));
            let results = vec![v1::OperationResult::default(); write.operations.len()];
            let mut verdict = model.evaluate(&parts.collect::<Vec<_>>(), results, version);
            if let Verdict::Applied(results) = &mut verdict {
                let parts = write.operations.iter().zip(results);
                for (operation, result) in parts.filter(|(operation, _)| is_increment(operation)) {
                    let written = model.lookup(location.keyspace, &operation.key, version);
                    result.expires_at_ms = written.map_or(0, |written| ms_of(written.expires_at));
                }
            }
            verdict
        })?;
        self.write_response(location, node, write.answer, &stored)
    }

    /// Rejects an operation that is malformed, or that the cluster's active version lacks.
    pub(super) fn check_operation(
        &self,
        keyspace: &Keyspace,
        operation: &v1::Operation,
    ) -> Result<(), Fault> {
        formats::require_for_operation(self.map.active_version(), operation)?;
        append::check_entity(keyspace, operation)?;
        check_form(operation)
    }

    /// Returns the write's stored result, or runs `evaluate` and stores its result.
    pub(super) fn apply_once(
        &mut self,
        location: KeyLocation,
        id: Option<&v1::RequestId>,
        evaluate: impl FnOnce(&mut Model, u64) -> Verdict,
    ) -> Result<StoredResult, Fault> {
        let now_ms = self.now_ms();
        if let Some((id, keyspace)) = id.zip(self.map.keyspace_by_id(location.keyspace)) {
            let checked = keyspace.check_request_id(id.birth);
            checked.map_err(|fault| fault.with(metadata::SERVER_TIME_MS, now_ms))?;
        }
        let group = self.groups.get_mut(&location.shard).expect("the shard exists");
        if let Some(id) = id {
            match group.dedup.admit(id, now_ms) {
                Ok(None) => {}
                Ok(Some(stored)) => {
                    self.duplicates += 1;
                    return Ok(StoredResult { is_duplicate: true, ..stored });
                }
                Err(fault) => {
                    let fault = fault.with(metadata::SHARD, location.shard);
                    return Err(fault.with(metadata::SERVER_TIME_MS, now_ms));
                }
            }
        }
        let version = version_at(now_ms).max(group.clock + 1);
        group.clock = version;
        let term = self.map.shard(location.shard).map_or(0, |shard| shard.leader_term);
        let position = group.append(Instant::now(), term, version);
        let verdict = evaluate(self, version);
        let stored = StoredResult { is_duplicate: false, position, version, verdict };
        if let Some(id) = id {
            let group = self.groups.get_mut(&location.shard).expect("the shard exists");
            group.dedup.store(id, stored.clone());
        }
        Ok(stored)
    }

    /// Evaluates all conditions against the prior state and applies the write if they hold.
    /// `results` has one entry per operation, which may have failed already.
    pub(super) fn evaluate(
        &mut self,
        operations: &[(KeyspaceId, &v1::Operation)],
        mut results: Vec<v1::OperationResult>,
        version: u64,
    ) -> Verdict {
        for (&(keyspace, operation), result) in operations.iter().zip(&mut results) {
            let current = self.live(keyspace, &operation.key, version);
            if !condition_holds(operation.condition.as_ref(), current) {
                result.condition_failed = true;
                result.current = current.map(|stored| stored.entry());
            }
        }
        if results.iter().any(|result| result.condition_failed) {
            omit_values(&mut results);
            return Verdict::ConditionFailed(results);
        }
        let mut all: BTreeMap<KeyspaceId, BTreeMap<Bytes, KeyVersion>> = BTreeMap::new();
        for (index, &(keyspace, operation)) in operations.iter().enumerate() {
            let (writes, result) = (all.entry(keyspace).or_default(), &mut results[index]);
            let mut draft = Draft { model: self, keyspace, version, writes };
            match draft.apply(operation, result) {
                Ok(()) if result.condition_failed => {
                    let mut alone = vec![v1::OperationResult::default(); operations.len()];
                    (alone[index].condition_failed, alone[index].current) =
                        (true, result.current.take());
                    return Verdict::ConditionFailed(alone);
                }
                Ok(()) => {}
                Err(why) => return Verdict::Invalid(why),
            }
        }
        all.into_iter().for_each(|(keyspace, writes)| self.put_all(keyspace, writes));
        omit_values(&mut results);
        Verdict::Applied(results)
    }

    fn write_response(
        &self,
        location: KeyLocation,
        node: NodeId,
        answer: WriteKind,
        stored: &StoredResult,
    ) -> Result<Answer, Fault> {
        let decided_before = stored.is_duplicate;
        let served =
            Some(v1::Served { decided_before, ..self.served(location, stored.position, node) });
        let (applied, version, results) = match &stored.verdict {
            Verdict::Applied(results) => (true, stored.version, results.clone()),
            Verdict::ConditionFailed(results) => (false, 0, results.clone()),
            Verdict::Invalid(why) => return Err(Fault::new(Reason::InvalidArgument, *why)),
            _ => return Err(reused_id_fault()),
        };
        let first = || results.first().and_then(|result| result.current.clone());
        Ok(match answer {
            WriteKind::Put => {
                Answer::Put(v1::PutResponse { applied, version, current: first(), served })
            }
            WriteKind::Delete => {
                Answer::Delete(v1::DeleteResponse { applied, version, current: first(), served })
            }
            WriteKind::Write => {
                Answer::Write(v1::WriteResponse { applied, version, results, served })
            }
        })
    }
}

fn is_increment(operation: &v1::Operation) -> bool {
    use Kind::{Increment, IncrementClearTtl, IncrementKeepTtl, IncrementWithin};
    matches!(
        operation.kind,
        Some(Increment(_) | IncrementClearTtl(_) | IncrementKeepTtl(_) | IncrementWithin(_))
    )
}

impl Draft<'_> {
    /// Adds an operation's writes, or marks its result if it fails like a condition.
    fn apply(
        &mut self,
        operation: &v1::Operation,
        result: &mut v1::OperationResult,
    ) -> Result<(), &'static str> {
        let (key, version) = (&operation.key, self.version);
        let found = self.model.live(self.keyspace, key, version).map(KeyVersion::entry);
        let expires_at = expiry(version, limits::expiry_of(operation));
        let before = self.live(key);
        let kept = before.map_or(expires_at, |stored| stored.expires_at);
        let before = before.and_then(|stored| stored.value.clone());
        let mut sum = |by, min: Option<i64>, max: Option<i64>| {
            result.counter = add(before.as_deref(), by)?;
            let bounds = min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX);
            let text = Bytes::from(result.counter.to_string());
            Ok::<_, &'static str>(bounds.contains(&result.counter).then_some(text))
        };
        // Without a value, the operation fails like a condition.
        let (value, expires_at) = match &operation.kind {
            Some(Kind::Put(put)) => (Some(put.value.clone()), expires_at),
            Some(Kind::PutKeepTtl(put)) => (Some(put.value.clone()), kept),
            Some(Kind::Touch(_)) => (before.clone(), expires_at),
            Some(Kind::Increment(it)) => (sum(it.by, None, None)?, kept),
            Some(Kind::IncrementClearTtl(it)) => (sum(it.by, None, None)?, 0),
            Some(Kind::IncrementKeepTtl(it)) => (sum(it.by, None, None)?, kept),
            Some(Kind::IncrementWithin(it)) => (sum(it.by, it.min, it.max)?, kept),
            Some(Kind::Append(it)) => return self.append(key, it, expires_at, result),
            Some(Kind::Delete(_)) => {
                self.write(key.clone(), None, 0);
                return Ok(());
            }
            Some(Kind::Get(_)) => {
                result.current = found;
                return Ok(());
            }
            Some(Kind::Check(_)) | None => return Ok(()),
        };
        match value {
            Some(value) => self.write(key.clone(), Some(value), expires_at),
            None => (result.condition_failed, result.current) = (true, found),
        }
        Ok(())
    }

    fn append(
        &mut self,
        prefix: &[u8],
        append: &v1::AppendOperation,
        expires_at: u64,
        result: &mut v1::OperationResult,
    ) -> Result<(), &'static str> {
        let counter = self.live(&append.counter);
        let kept = counter.map_or(0, |stored| stored.expires_at);
        let number = add(counter.and_then(|stored| stored.value.as_deref()), 1)?;
        let key = Bytes::from(append::key(prefix, number.unsigned_abs()));
        result.counter = number;
        result.condition_failed = number < 1 || self.live(&key).is_some();
        if result.condition_failed {
            return Ok(());
        }
        self.write(append.counter.clone(), Some(number.to_string().into()), kept);
        self.write(key, Some(append.value.clone()), expires_at);
        Ok(())
    }

    /// Returns a key's version after the operations so far, unless it is absent.
    fn live(&self, key: &Bytes) -> Option<&KeyVersion> {
        let stored = || self.model.lookup(self.keyspace, key, self.version);
        self.writes.get(key).or_else(stored).filter(|it| !it.is_absent_at(self.version))
    }

    /// Writes a value or a deletion. A value whose expiry has passed is a deletion, as on servers.
    fn write(&mut self, key: Bytes, value: Option<Bytes>, expires_at: u64) {
        let mut stored = KeyVersion { version: self.version, value, expires_at };
        if stored.is_absent_at(self.version) {
            (stored.value, stored.expires_at) = (None, 0);
        }
        self.writes.insert(key, stored);
    }
}

/// Rejects a malformed operation.
fn check_form(operation: &v1::Operation) -> Result<(), Fault> {
    use condition::Kind::{IfAbsent, IfPresent};
    if let Some(Kind::IncrementWithin(increment)) = &operation.kind
        && increment.min.zip(increment.max).is_some_and(|(min, max)| min > max)
    {
        return Err(Fault::invalid("increment_within.min", "min is above max"));
    }
    if operation.kind.is_none() {
        let message = "the operation kind is missing or unknown to this version";
        return Err(Fault::invalid("operations.kind", message));
    }
    match operation.condition.as_ref().map(|condition| &condition.kind) {
        Some(Some(IfAbsent(false))) => {
            Err(Fault::invalid("condition.if_absent", "if_absent must be true or unset"))
        }
        Some(Some(IfPresent(false))) => {
            Err(Fault::invalid("condition.if_present", "if_present must be true or unset"))
        }
        Some(None) => {
            let message = "the condition kind is missing or unknown to this version";
            Err(Fault::invalid("condition.kind", message))
        }
        _ => Ok(()),
    }
}

/// Checks that all operations of a batch belong to one entity.
fn check_one_entity(keyspace: &Keyspace, operations: &[v1::Operation]) -> Result<(), Fault> {
    let Some(first) = operations.first() else { return Ok(()) };
    let entity = keyspace.rule.entity(&first.key);
    let other = operations.iter().find(|other| keyspace.rule.entity(&other.key) != entity);
    let Some(other) = other else { return Ok(()) };
    let message = format!(
        "the keys \"{}\" and \"{}\" belong to different entities of keyspace {}",
        first.key.escape_ascii(),
        other.key.escape_ascii(),
        keyspace.name
    );
    Err(Fault::new(Reason::CrossEntity, message)
        .with_outcome(Outcome::NotApplied)
        .with(metadata::KEYSPACE, &keyspace.name)
        .with(metadata::FIELD, "operations"))
}

fn condition_holds(condition: Option<&v1::Condition>, current: Option<&KeyVersion>) -> bool {
    match condition.and_then(|condition| condition.kind.as_ref()) {
        None => true,
        Some(condition::Kind::IfAbsent(_)) => current.is_none(),
        Some(condition::Kind::IfPresent(_)) => current.is_some(),
        Some(condition::Kind::IfVersion(version)) => {
            current.is_some_and(|stored| stored.version == *version)
        }
        Some(condition::Kind::IfValue(value)) => {
            current.is_some_and(|stored| stored.value.as_ref() == Some(value))
        }
    }
}

/// Omits and flags the current values that exceed the response limit.
fn omit_values(results: &mut [v1::OperationResult]) {
    let mut budget = limits::BATCH_CURRENT_BYTES_MAX;
    for result in results {
        let Some(current) = &mut result.current else { continue };
        match budget.checked_sub(current.value.len()) {
            Some(remaining) => budget = remaining,
            None => (current.value, result.value_left_out) = (Bytes::new(), true),
        }
    }
}

/// Returns the version at which a value written at `version` expires; 0 for never.
fn expiry(version: u64, (ttl_ms, expires_at_ms): (u64, u64)) -> u64 {
    match ttl_ms {
        0 => version_at(expires_at_ms),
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
    before.checked_add(by).ok_or("the increment overflows a 64-bit integer")
}
