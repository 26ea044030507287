//! Lists the versions of what a cluster writes to its disks and sends between its nodes.
//!
//! A cluster uses only formats up to its *active version*, which the shard map names. So during an
//! upgrade the previous release can read everything, and can come back. `coracle upgrade finalize`
//! raises the active version once every node knows the next one. It never falls.
//!
//! Every cluster is at least at the [`FLOOR`], whatever its map says. A starting node marks its
//! directory with the floor, which keeps out the programs that do not know it. So only newer
//! versions have gates. Each release raises the floor, and deletes its predecessor's gates.
//!
//! Reaching the floor needs no finalizing, for which every member must answer: a cluster must
//! serve, or be recovered, while some are missing.

use crate::reason::{Fault, Reason};
use crate::{limits, v1};

/// The newest version of the previous release, which needs no finalizing.
pub const FLOOR: u32 = 6;
/// Adds the writes that share a shard's results among clients, the release of a task, and two holds.
/// Refuses what clients of 0.6.0 cannot say that they mean: an open delete-range, and a new keyspace
/// without a ring.
pub const SAFE_DEFAULTS: u32 = 7;
/// Adds the release of a task, which a leader of 0.6.0 would take for a failure.
pub const TASK_RELEASE: u32 = 7;
/// Adds indexes: their definitions in the map and the log, and their entries in the stores.
pub const INDEXES: u32 = 7;
/// Adds the append.
pub const APPENDS: u32 = 7;
/// Adds the writes with an absolute expiry.
pub const EXPIRES_AT: u32 = 7;
/// Adds the messages that send a snapshot file by file, so that it can resume.
pub const RESUMED_SNAPSHOTS: u32 = 7;
/// Adds the page of changes for several ranges, to which a leader of 0.6.0 adds the keys between.
pub const SHARED_PAGES: u32 = 7;
/// Adds the page of a whole ring, which a node of 0.6.0 would serve from a shard that has split.
pub const SHORT_SCANS: u32 = 7;
/// The newest version that this program knows.
pub const NEWEST: u32 = SAFE_DEFAULTS;

/// Reads an active or marked version, and raises it to the floor. It must not be used to decide
/// whether a peer knows the floor.
pub fn from_wire(version: u32) -> u32 {
    version.max(FLOOR)
}

/// Refuses `what`, a singular noun phrase, if the `active` version is below the `needed` one.
pub fn require(active: u32, needed: u32, what: &str) -> Result<(), Fault> {
    let active = from_wire(active);
    if active >= needed {
        return Ok(());
    }
    let message = format!(
        "{what} needs active version {needed}, and the cluster is at {active}: upgrade every node, \
         then run `coracle upgrade finalize`"
    );
    Err(Fault::new(Reason::Unsupported, message))
}

/// Refuses a put that the `active` version cannot store.
pub fn require_for_put(active: u32, put: &v1::PutRequest) -> Result<(), Fault> {
    require_for_expiry(active, put.expires_at_ms)
}

/// Refuses an operation of a batch that the `active` version cannot store.
pub fn require_for_operation(active: u32, operation: &v1::Operation) -> Result<(), Fault> {
    if let Some(v1::operation::Kind::Append(_)) = operation.kind {
        require(active, APPENDS, "an append")?;
    }
    require_for_expiry(active, limits::expiry_of(operation).1)
}

fn require_for_expiry(active: u32, expires_at_ms: u64) -> Result<(), Fault> {
    match expires_at_ms {
        0 => Ok(()),
        _ => require(active, EXPIRES_AT, "an absolute expiry"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_is_refused_until_its_version_is_active() {
        assert_eq!(require(0, FLOOR, "a put"), Ok(()));
        assert_eq!(require(NEWEST, NEWEST, "a release"), Ok(()));
        let fault = require(0, NEWEST, "a release").unwrap_err();
        assert_eq!(fault.reason, Reason::Unsupported);
        assert!(fault.message.contains("is at 6") && fault.message.contains("upgrade finalize"));
    }
}
