//! Defines the features that a request can require of nodes. A forwarding node drops unknown
//! fields, so during an upgrade a newer client's option could be ignored silently. An option that
//! must not be ignored gets a feature bit, which requests set when they use it.

use crate::reason::{Fault, Reason};
use crate::v1;

/// Header with the required features as a decimal bit mask. Pipelined operations also have a field
/// for it.
pub const HEADER: &str = "coracle-needs";

/// A read sets `ReadOptions.unchanged_since`.
pub const UNCHANGED_SINCE: u64 = 1;

/// A scan sets `ScanRequest.index`.
pub const INDEX_QUERY: u64 = 2;

/// A write sets `expires_at_ms`.
pub const EXPIRES_AT: u64 = 4;

/// Features that this version supports. Bits are never reused.
pub const KNOWN: u64 = UNCHANGED_SINCE | INDEX_QUERY | EXPIRES_AT;

/// Returns the features that a put requires.
pub fn of_put(put: &v1::PutRequest) -> u64 {
    if put.expires_at_ms == 0 { 0 } else { EXPIRES_AT }
}

/// Returns the features that an operation of a batch requires.
pub fn of_operation(operation: &v1::Operation) -> u64 {
    let (_, expires_at_ms) = crate::limits::expiry_of(operation);
    if expires_at_ms == 0 { 0 } else { EXPIRES_AT }
}

/// Returns the features that the items of a `Commit` require.
pub fn of_commit(items: &[v1::CommitItem]) -> u64 {
    items.iter().fold(0, |required, item| match &item.kind {
        Some(v1::commit_item::Kind::Operation(operation)) => required | of_operation(operation),
        _ => required,
    })
}

/// Rejects a request that requires an unsupported feature.
pub fn check(required: u64) -> Result<(), Fault> {
    match required & !KNOWN {
        0 => Ok(()),
        missing => {
            let message = format!(
                "this node lacks required features {missing:#x}: finish the upgrade of the \
                 cluster first"
            );
            Err(Fault::new(Reason::Unsupported, message))
        }
    }
}
