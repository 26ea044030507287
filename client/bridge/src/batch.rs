//! Translates a write to the Rust client's operation, for batches and transactions.

use crate::call::{Action, Condition, Operation};
use crate::settings::set;

pub(crate) fn batch_operation(
    Operation { keyspace, key, action, condition, expires_at_ms }: Operation,
) -> coracle_client::Operation {
    use coracle_client::Operation;
    let operation = match action {
        Action::Put { value, ttl } => set(Operation::put(key, value), ttl, Operation::ttl),
        Action::PutKeepTtl { value, ttl } => {
            set(Operation::put_keep_ttl(key, value), ttl, Operation::ttl)
        }
        Action::Touch(ttl) => Operation::touch(key, ttl),
        Action::Delete => Operation::delete(key),
        Action::Increment { by, keep_ttl: false, .. } => Operation::increment(key, by).clear_ttl(),
        Action::Increment { by, ttl, keep_ttl: true, bounds: [None, None] } => {
            set(Operation::increment(key, by), ttl, Operation::ttl)
        }
        Action::Increment { by, ttl, keep_ttl: true, bounds: [min, max] } => {
            let bounds = min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX);
            set(Operation::increment(key, by).within(bounds), ttl, Operation::ttl)
        }
        Action::Append { counter, value, ttl } => {
            set(Operation::append(key, value, counter), ttl, Operation::ttl)
        }
        Action::Check => Operation::check(key),
        Action::Push(body, delay) => {
            Operation::push_after(String::from_utf8_lossy(&key), body, delay)
        }
    };
    let operation = set(operation, keyspace, Operation::keyspace);
    let operation = set(operation, expires_at_ms, Operation::expires_at_ms);
    match condition {
        None => operation,
        Some(Condition::Absent) => operation.if_absent(),
        Some(Condition::Present) => operation.if_present(),
        Some(Condition::Version(version)) => operation.if_version(version),
        Some(Condition::Value(value)) => operation.if_value(value),
    }
}
