//! Judges a linearizable read of one key by that key's writes, which were sent one at a time.

use tokio::time::Instant;

use super::{Request, acks, fingerprint};

/// Describes the violation if a request that began at `began` has a `version` below that of the
/// last write acknowledged before. An absent key has version 0.
pub fn stale(key: &str, writes: &[Request], began: Instant, version: u64) -> Option<String> {
    let (_, ack) = acks(writes).rfind(|(write, _)| write.ended <= began)?;
    (version < ack.version)
        .then(|| format!("{key} was acknowledged at {} but is at {version}", ack.version))
}

/// Describes the violation if a read that has just ended cannot have `found` this value and
/// version. It may return any write from the last one acknowledged before it `began`.
///
/// The writes must be puts of distinct values, and none may follow one of unknown outcome.
pub fn misread(
    key: &str,
    writes: &[Request],
    began: Instant,
    found: Option<(&[u8], u64)>,
) -> Option<String> {
    let oldest = writes.iter().rposition(|write| write.ack().is_some() && write.ended <= began);
    let Some((value, version)) = found else {
        return oldest.map(|oldest| format!("{key}: missing, but write {oldest} was acknowledged"));
    };
    let value = Some(fingerprint(value));
    let Some(at) = writes.iter().rposition(|it| it.effect.value() == value && !it.is_refused())
    else {
        return Some(format!("{key}: the value at {version} was never written, or was refused"));
    };
    if let Some(oldest) = oldest.filter(|oldest| at < *oldest) {
        return Some(format!("{key}: found write {at}, but write {oldest} was acknowledged"));
    }
    let ack = writes[at].ack().filter(|ack| ack.version != version)?;
    Some(format!("{key}: write {at} at {version}, acknowledged at {}", ack.version))
}
