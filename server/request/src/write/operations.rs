//! Converts the operations and conditions of a request into those of the log. Pure.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, ShardMap};
use coracle_proto::{append, formats, v1};
use coracle_raft::command::{self, Change, Condition, Lifetime};

pub(super) fn single_operation(
    key: &Bytes,
    condition: Option<&v1::Condition>,
    change: Change,
) -> Result<Vec<command::Operation>, Fault> {
    let condition = condition.map(condition_of).transpose()?;
    Ok(vec![command::Operation { key: key.clone(), condition, change }])
}

/// Checks and converts an operation of a caller's batch. The node that a request enters does so
/// before it forwards, so no earlier release gets a field that it would ignore.
pub(crate) fn checked_operation(
    map: &ShardMap,
    keyspace: &Keyspace,
    operation: &v1::Operation,
) -> Result<command::Operation, Fault> {
    formats::require_for_operation(map.active_version(), operation)?;
    append::check_entity(keyspace, operation)?;
    operation_of(operation)
}

/// Converts an operation of a batch.
pub(crate) fn operation_of(operation: &v1::Operation) -> Result<command::Operation, Fault> {
    use v1::operation::Kind;
    let change = match &operation.kind {
        Some(Kind::Put(put)) => {
            let lifetime = Lifetime::new(put.ttl_ms, put.expires_at_ms);
            Change::Put { value: put.value.clone(), lifetime }
        }
        Some(Kind::Delete(_)) => Change::Delete,
        Some(Kind::Increment(increment)) => {
            Change::IncrementKeepTtl { by: increment.by, lifetime: Lifetime::FOREVER }
        }
        Some(Kind::IncrementKeepTtl(increment)) => {
            let lifetime = Lifetime::new(increment.ttl_ms, increment.expires_at_ms);
            Change::IncrementKeepTtl { by: increment.by, lifetime }
        }
        Some(Kind::IncrementClearTtl(increment)) => Change::Increment { by: increment.by },
        Some(Kind::Check(_)) => Change::Check,
        Some(Kind::Touch(touch)) => {
            Change::Touch { lifetime: Lifetime::new(touch.ttl_ms, touch.expires_at_ms) }
        }
        Some(Kind::PutKeepTtl(put)) => {
            let lifetime = Lifetime::new(put.ttl_ms, put.expires_at_ms);
            Change::PutKeepTtl { value: put.value.clone(), lifetime }
        }
        Some(Kind::IncrementWithin(increment)) => {
            let (min, max) = (increment.min.unwrap_or(i64::MIN), increment.max.unwrap_or(i64::MAX));
            if min > max {
                return Err(Fault::invalid("increment_within.min", "min is above max"));
            }
            let lifetime = Lifetime::new(increment.ttl_ms, increment.expires_at_ms);
            Change::IncrementWithin { by: increment.by, lifetime, min, max }
        }
        Some(Kind::Append(it)) => {
            let lifetime = Lifetime::new(it.ttl_ms, it.expires_at_ms);
            Change::Append { counter: it.counter.clone(), value: it.value.clone(), lifetime }
        }
        Some(Kind::Get(_)) => Change::Get,
        None => {
            let message = "the operation kind is missing or unknown to this version";
            return Err(Fault::invalid("operations.kind", message));
        }
    };
    let condition = operation.condition.as_ref().map(condition_of).transpose()?;
    Ok(command::Operation { key: operation.key.clone(), condition, change })
}

/// Converts a condition. An unknown kind is an error: ignoring it would make the write
/// unconditional.
fn condition_of(condition: &v1::Condition) -> Result<Condition, Fault> {
    use v1::condition::Kind;
    match &condition.kind {
        Some(Kind::IfAbsent(true)) => Ok(Condition::IfAbsent),
        Some(Kind::IfVersion(version)) => Ok(Condition::IfVersion(*version)),
        Some(Kind::IfValue(value)) => Ok(Condition::IfValue(value.clone())),
        Some(Kind::IfPresent(true)) => Ok(Condition::IfPresent),
        Some(Kind::IfPresent(false)) => {
            Err(Fault::invalid("condition.if_present", "if_present must be true or unset"))
        }
        Some(Kind::IfAbsent(false)) => {
            Err(Fault::invalid("condition.if_absent", "if_absent must be true or unset"))
        }
        None => {
            let message = "the condition kind is missing or unknown to this version";
            Err(Fault::invalid("condition.kind", message))
        }
    }
}

/// Checks that all operations of an atomic batch belong to one entity.
pub(super) fn check_one_entity(
    keyspace: &Keyspace,
    operations: &[v1::Operation],
) -> Result<(), Fault> {
    let Some(first) = operations.first() else {
        return Ok(());
    };
    let entity = keyspace.rule.entity(&first.key);
    let other = operations.iter().find(|other| keyspace.rule.entity(&other.key) != entity);
    let Some(other) = other else { return Ok(()) };
    let quote = |key: &[u8]| {
        let prefix = &key[..key.len().min(64)];
        let more = if key.len() > prefix.len() { "…" } else { "" };
        format!("\"{}{more}\"", prefix.escape_ascii())
    };
    let message = format!(
        "the keys {} and {} belong to different entities of keyspace {}",
        quote(&first.key),
        quote(&other.key),
        keyspace.name
    );
    Err(Fault::new(Reason::CrossEntity, message)
        .with(metadata::KEYSPACE, &keyspace.name)
        .with(metadata::FIELD, "operations"))
}
