//! Defines the features that a request can require of nodes. A forwarding node drops unknown
//! fields, so during an upgrade a newer client's option could be ignored silently. An option that
//! must not be ignored gets a feature bit, which requests set when they use it.

use crate::reason::{Fault, Reason};

/// Header with the required features as a decimal bit mask. Pipelined operations also have a field
/// for it.
pub const HEADER: &str = "coracle-needs";

/// A read sets `ReadOptions.unchanged_since`.
pub const UNCHANGED_SINCE: u64 = 1;

/// Features that this version supports. Bits are never reused.
pub const KNOWN: u64 = UNCHANGED_SINCE;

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
