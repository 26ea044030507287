//! Defines task ids, the keys of a queue and the limits of a task. Queues and batches both push.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use coracle_proto::v1;
use prost::Message;

use crate::error::{Error, ErrorKind};

/// Size of a task's body, which every take writes again. A larger push fails.
pub const BODY_BYTES_MAX: usize = 64 << 10;

/// Length of a queue's name, as of a keyspace's.
pub(crate) const NAME_MAX: usize = 64;

/// The latest due time that fits the 16 digits of a key. Longer delays end there.
const DUE_MS_MAX: u64 = 9_999_999_999_999_999;

/// The random id of a task. Its text is 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct TaskId(pub u128);

/// The part of a key after the queue's name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum QueueKey {
    /// `NAME/due/TIME/ID`: a task that workers may take from that time on.
    Due(u64, TaskId),
    /// `NAME/dead/ID`: a task that has used up its attempts.
    Dead(TaskId),
    /// `NAME/created`, empty: keeps a queue without tasks in the list.
    Created,
    /// `NAME/sweep`, empty and with a TTL: its writer looks for tasks that were written late.
    Sweep,
}

impl fmt::Display for TaskId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:032x}", self.0)
    }
}

impl FromStr for TaskId {
    type Err = Error;

    fn from_str(text: &str) -> Result<TaskId, Error> {
        match u128::from_str_radix(text, 16) {
            Ok(id) if text.len() == 32 && !text.starts_with('+') => Ok(TaskId(id)),
            _ => Err(Error::invalid(format!("task id {text:?} is not 32 hexadecimal digits"))),
        }
    }
}

impl QueueKey {
    pub(crate) fn encode(self, queue: &str) -> Bytes {
        Bytes::from(match self {
            QueueKey::Due(due_ms, id) => format!("{queue}/due/{:016}/{id}", due_ms.min(DUE_MS_MAX)),
            QueueKey::Dead(id) => format!("{queue}/dead/{id}"),
            QueueKey::Created => format!("{queue}/created"),
            QueueKey::Sweep => format!("{queue}/sweep"),
        })
    }

    /// Splits a key into the queue's name and the rest. `None` for any other key.
    pub(crate) fn parse(key: &[u8]) -> Option<(&str, QueueKey)> {
        let (queue, rest) = std::str::from_utf8(key).ok()?.split_once('/')?;
        let rest = match rest.split_once('/') {
            Some(("due", task)) => {
                let (due_ms, id) = task.split_once('/').filter(|(time, _)| time.len() == 16)?;
                QueueKey::Due(due_ms.parse().ok()?, id.parse().ok()?)
            }
            Some(("dead", id)) => QueueKey::Dead(id.parse().ok()?),
            None if rest == "created" => QueueKey::Created,
            None if rest == "sweep" => QueueKey::Sweep,
            _ => return None,
        };
        Some((queue, rest))
    }
}

/// Returns the due time and id in the key of a waiting task.
pub(crate) fn parse_due(key: &[u8]) -> Option<(u64, TaskId)> {
    match QueueKey::parse(key)? {
        (_, QueueKey::Due(due_ms, id)) => Some((due_ms, id)),
        _ => None,
    }
}

/// Checks that a name is `[a-z0-9_-]{1,len_max}`.
pub(crate) fn check_name(noun: &str, name: &str, len_max: usize) -> Result<(), Error> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    if (1..=len_max).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(Error::invalid(format!("{noun} name {name:?} must be 1 to {len_max} of a-z, 0-9, _ and -")))
}

/// Checks the size of a task's body.
pub(crate) fn check_body(body: &[u8]) -> Result<(), Error> {
    if body.len() <= BODY_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "task is {} bytes, must be at most {BODY_BYTES_MAX}: store the data under a key, and push \
         that key",
        body.len()
    );
    Err(Error::unsent(ErrorKind::TooLarge, message))
}

/// Returns the value of a task that nobody has taken.
pub(crate) fn new_record(body: Bytes, created_ms: u64) -> Bytes {
    v1::TaskRecord { body, attempts: 0, created_ms }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_documented_layout() {
        let (id, digits) = (TaskId(0xab), "000000000000000000000000000000ab");
        for (key, text) in [
            (QueueKey::Due(12, id), format!("q/due/0000000000000012/{digits}")),
            (QueueKey::Dead(id), format!("q/dead/{digits}")),
            (QueueKey::Created, "q/created".to_owned()),
            (QueueKey::Sweep, "q/sweep".to_owned()),
        ] {
            assert_eq!(key.encode("q"), text);
            assert_eq!(QueueKey::parse(text.as_bytes()), Some(("q", key)));
        }
        assert_eq!(parse_due(&QueueKey::Due(u64::MAX, id).encode("q")), Some((DUE_MS_MAX, id)));
        assert!("ab".parse::<TaskId>().is_err());
    }
}
