//! Converts the operations and conditions of a request into those of the log. Pure.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::Keyspace;
use coracle_proto::v1;
use coracle_raft::command::{self, Change, Condition};

pub(super) fn single_operation(
    key: &Bytes,
    condition: Option<&v1::Condition>,
    change: Change,
) -> Result<Vec<command::Operation>, Fault> {
    let condition = condition.map(condition_of).transpose()?;
    Ok(vec![command::Operation { key: key.clone(), condition, change }])
}

/// Converts an operation of a batch.
pub(crate) fn operation_of(operation: &v1::Operation) -> Result<command::Operation, Fault> {
    use v1::operation::Kind;
    let change = match &operation.kind {
        Some(Kind::Put(put)) => Change::Put { value: put.value.clone(), ttl_ms: put.ttl_ms },
        Some(Kind::Delete(_)) => Change::Delete,
        Some(Kind::Increment(increment)) => {
            Change::IncrementKeepTtl { by: increment.by, ttl_ms: 0 }
        }
        Some(Kind::IncrementKeepTtl(increment)) => {
            Change::IncrementKeepTtl { by: increment.by, ttl_ms: increment.ttl_ms }
        }
        Some(Kind::IncrementClearTtl(increment)) => Change::Increment { by: increment.by },
        Some(Kind::Check(_)) => Change::Check,
        Some(Kind::Touch(touch)) => Change::Touch { ttl_ms: touch.ttl_ms },
        Some(Kind::PutKeepTtl(put)) => {
            Change::PutKeepTtl { value: put.value.clone(), ttl_ms: put.ttl_ms }
        }
        Some(Kind::IncrementWithin(increment)) => {
            let (min, max) = (increment.min.unwrap_or(i64::MIN), increment.max.unwrap_or(i64::MAX));
            if min > max {
                return Err(Fault::invalid("increment_within.min", "min is above max"));
            }
            Change::IncrementWithin { by: increment.by, ttl_ms: increment.ttl_ms, min, max }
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
