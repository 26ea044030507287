//! Holds one run's writes of one key, and computes what they leave.

use bytes::Bytes;
use coracle_proto::v1::operation::Kind;

use crate::answer::{Entry, Version};

/// Puts, deletes, touches and increments, in the caller's order.
#[derive(Clone, Default)]
pub(super) struct KeyWrites(Vec<Kind>);

impl KeyWrites {
    /// Adds a write. An increment or a touch stays even if a put follows, because it may fail the
    /// commit. A put that keeps the TTL depends on the write before it.
    pub(super) fn push(&mut self, write: Kind) {
        if matches!(write, Kind::Put(_) | Kind::Delete(_)) && self.0.last().is_some_and(replaces) {
            self.0.pop();
        }
        self.0.push(write);
    }

    pub(super) fn kinds(&self) -> &[Kind] {
        &self.0
    }

    /// Returns whether what the writes leave is independent of the stored value.
    pub(super) fn replace_value(&self) -> bool {
        self.0.iter().any(replaces)
    }

    /// Returns what the writes make of the `stored` value. It ignores bounds, and skips an
    /// increment that has no sum. Only the commit may fail for those, since `stored` may be old.
    pub(super) fn applied_to(&self, stored: Option<Bytes>) -> Option<Entry> {
        let value = self.0.iter().fold(stored, |value, write| {
            let by = match write {
                Kind::Put(put) | Kind::PutKeepTtl(put) => return Some(put.value.clone()),
                Kind::Touch(_) => return value,
                Kind::IncrementClearTtl(increment) => increment.by,
                Kind::IncrementKeepTtl(increment) => increment.by,
                Kind::IncrementWithin(increment) => increment.by,
                _ => return None,
            };
            sum(value.as_deref().unwrap_or(b"0"), by).or(value)
        });
        value.map(|value| Entry { value, version: Version(0), expires_at_ms: None })
    }
}

fn replaces(write: &Kind) -> bool {
    matches!(write, Kind::Put(_) | Kind::PutKeepTtl(_) | Kind::Delete(_))
}

fn sum(counter: &[u8], by: i64) -> Option<Bytes> {
    let number: i64 = std::str::from_utf8(counter).ok()?.parse().ok()?;
    Some(number.checked_add(by)?.to_string().into())
}
