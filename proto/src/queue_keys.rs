//! Defines the keys of a queue, and the limits of its name and tasks.

use bytes::Bytes;

use crate::reason::{Fault, Reason};

/// Size of a task's body, which every take writes again. A larger push fails.
pub const BODY_BYTES_MAX: usize = 64 << 10;

/// Length of a queue's name, as of a keyspace's.
pub const NAME_MAX: usize = 64;

/// The latest due time that fits the 16 digits of a key. Longer delays end there.
pub const DUE_MS_MAX: u64 = 9_999_999_999_999_999;

/// The part of a key after the queue's name. The `u128` is a task's id.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum QueueKey {
    /// `NAME/due/TIME/ID`: a task that workers may take from that time on.
    Due(u64, u128),
    /// `NAME/dead/ID`: a task that has used up its attempts.
    Dead(u128),
    /// `NAME/lease/ID`, with a TTL: where an extension has moved the task.
    Lease(u128),
    /// `NAME/created`, empty: shows that a queue without tasks exists.
    Created,
}

impl QueueKey {
    /// Returns the key in the queue of this name.
    pub fn encode(self, queue: &str) -> Bytes {
        Bytes::from(match self {
            QueueKey::Due(due_ms, id) => {
                format!("{queue}/due/{:016}/{id:032x}", due_ms.min(DUE_MS_MAX))
            }
            QueueKey::Dead(id) => format!("{queue}/dead/{id:032x}"),
            QueueKey::Lease(id) => format!("{queue}/lease/{id:032x}"),
            QueueKey::Created => format!("{queue}/created"),
        })
    }

    /// Splits a key into the queue's name and the rest. `None` for any other key.
    pub fn parse(key: &[u8]) -> Option<(&str, QueueKey)> {
        let (queue, rest) = std::str::from_utf8(key).ok()?.split_once('/')?;
        let rest = match rest.split_once('/') {
            Some(("due", task)) => {
                let is_time = |time: &str| time.len() == 16 && !time.starts_with('+');
                let (due_ms, id) = task.split_once('/').filter(|(time, _)| is_time(time))?;
                QueueKey::Due(due_ms.parse().ok()?, parse_id(id)?)
            }
            Some(("dead", id)) => QueueKey::Dead(parse_id(id)?),
            Some(("lease", id)) => QueueKey::Lease(parse_id(id)?),
            None if rest == "created" => QueueKey::Created,
            _ => return None,
        };
        Some((queue, rest))
    }
}

/// Parses a task's id: 32 hexadecimal digits.
pub fn parse_id(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32 && !text.starts_with('+'))
}

/// Returns the due time and id in the key of a task that is not dead.
pub fn parse_due(key: &[u8]) -> Option<(u64, u128)> {
    match QueueKey::parse(key)? {
        (_, QueueKey::Due(due_ms, id)) => Some((due_ms, id)),
        _ => None,
    }
}

/// Returns whether a key shows that its queue exists: it is a task, or [`QueueKey::Created`].
pub fn shows_queue(key: &[u8]) -> bool {
    QueueKey::parse(key).is_some_and(|(_, key)| !matches!(key, QueueKey::Lease(_)))
}

/// Returns the prefix of all keys of a queue, which is their entity.
pub fn prefix(queue: &str) -> Bytes {
    format!("{queue}/").into()
}

/// Checks that a name is `[a-z0-9_-]{1,len_max}`. `noun` is `queue` or `subscription`.
pub fn check_name(noun: &'static str, name: &str, len_max: usize) -> Result<(), Fault> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    if (1..=len_max).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let name: String = name.chars().take(2 * len_max).collect();
    let message = format!("{noun} name {name:?} must be 1 to {len_max} of a-z, 0-9, _ and -");
    Err(Fault::invalid(noun, message))
}

/// Checks the size of a task's body.
pub fn check_body(body: &[u8]) -> Result<(), Fault> {
    if body.len() <= BODY_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "task is {} bytes, must be at most {BODY_BYTES_MAX}: store the data under a key, and push \
         that key",
        body.len()
    );
    Err(Fault::new(Reason::TooLarge, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_documented_layout() {
        let (id, digits) = (0xab, "000000000000000000000000000000ab");
        for (key, text) in [
            (QueueKey::Due(12, id), format!("q/due/0000000000000012/{digits}")),
            (QueueKey::Dead(id), format!("q/dead/{digits}")),
            (QueueKey::Lease(id), format!("q/lease/{digits}")),
            (QueueKey::Created, "q/created".to_owned()),
        ] {
            assert_eq!(key.encode("q"), text);
            assert_eq!(QueueKey::parse(text.as_bytes()), Some(("q", key)));
        }
        assert_eq!(parse_due(&QueueKey::Due(u64::MAX, id).encode("q")), Some((DUE_MS_MAX, id)));
        assert_eq!(parse_id("ab"), None);
    }
}
