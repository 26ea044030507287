//! Brings the parts of a read of several keys to one version. The server and the client share this.
//!
//! Each part is read linearizably, and reports the span of versions at which its result holds: from
//! its keys' last change, up to the version below which its shard takes no more writes. If the spans
//! overlap, the parts show one version already, and nothing was fixed or logged for that.
//!
//! Otherwise the highest first version is the read's version, and the parts that end below it are
//! read again at it. That is later than what they returned, so no acknowledged write is lost. The
//! second round does not depend on a pause of the writers.

use crate::reason::{Fault, Reason};
use crate::v1::VersionSpan;

/// Times that a read begins, if a shard's history lacks the version of its second round. A shard
/// that was quiet for longer than its history causes that once, and so may a recovery. The next
/// second round takes no version below the error's oldest. Beyond: [`history_too_short`].
pub const READS_MAX: usize = 8;

/// Returns the versions that all parts share, or `None` if a part reports none, as a stale one does.
pub fn shared(spans: impl IntoIterator<Item = Option<VersionSpan>>) -> Option<VersionSpan> {
    spans.into_iter().try_fold(VersionSpan { first: 0, last: u64::MAX }, |shared, span| {
        let VersionSpan { first, last } = span?;
        Some(VersionSpan { first: shared.first.max(first), last: shared.last.min(last) })
    })
}

/// Returns whether a part must be read again at `version`.
pub fn ends_before(span: Option<VersionSpan>, version: u64) -> bool {
    span.is_some_and(|span| span.last < version)
}

/// Builds the error of a read that has begun [`READS_MAX`] times.
pub fn history_too_short() -> Fault {
    let message = "the keyspace's history is too short to read these keys at one version while they \
                   are written: run `coracle keyspace set NAME --history 10s`, or allow stale reads";
    Fault::new(Reason::VersionGone, message)
}
