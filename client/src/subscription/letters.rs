//! Defines dead letters: the changes that have used up their attempts, as tasks of the queue
//! `NAME-failed`.

use bytes::Bytes;
use coracle_proto::{limits, v1};
use prost::Message;

use crate::answer::Version;
use crate::client::Keyspace;
use crate::queue::{Queue, TaskId, WaitingTask};
use crate::watch::Change;

/// Size of a letter: that of a value, less the other fields of its task. A larger one leaves out
/// the replaced value, and then the change.
const LETTER_BYTES_MAX: usize = limits::VALUE_BYTES_MAX - 64;

/// A change that has used up its attempts.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The id of its task in the queue `NAME-failed`.
    pub id: TaskId,
    /// When the member gave up, in milliseconds since 1970.
    pub created_ms: u64,
    /// The change's key.
    pub key: Bytes,
    /// The change's version.
    pub version: Version,
    /// The change with its value. `None` if that has nearly 1 MiB, or a member of 0.2.0 gave up.
    pub change: Option<Change>,
}

impl DeadLetter {
    /// Returns `None` for a task that is no letter.
    pub(super) fn of(task: WaitingTask) -> Option<DeadLetter> {
        let failed = v1::FailedChange::decode(task.body).ok()?;
        Some(DeadLetter {
            id: task.id,
            created_ms: task.created_ms,
            key: failed.key,
            version: Version(failed.version),
            change: failed.change.map(Change::from_wire),
        })
    }
}

/// Returns the queue of a subscription's dead letters, in the ring of `owner`.
pub(super) fn queue(owner: &Keyspace, subscription: &str) -> Queue {
    owner.queue(format!("{subscription}-failed"))
}

/// Returns the body of the task for a change, with as much of it as fits.
pub(super) fn encode(keyspace: String, change: v1::Change) -> Bytes {
    let (key, version) = (change.key.clone(), change.version);
    let mut failed = v1::FailedChange { keyspace, key, version, change: Some(change) };
    if failed.encoded_len() > LETTER_BYTES_MAX
        && let Some(change) = &mut failed.change
        && let Some(before) = &mut change.before
    {
        before.value = Bytes::new();
        change.before_left_out = true;
    }
    if failed.encoded_len() > LETTER_BYTES_MAX {
        failed.change = None;
    }
    failed.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_letter_keeps_what_fits_into_a_value() {
        let left_out = |bytes: usize| {
            let entry = Some(v1::Entry { value: vec![0; bytes].into(), ..Default::default() });
            let change = v1::Change { before: entry.clone(), entry, ..Default::default() };
            let body = encode("orders".to_owned(), change);
            let (attempts, created_ms, taken_ms) = (u32::MAX, u64::MAX, u64::MAX);
            let task =
                v1::TaskRecord { body, attempts, created_ms, taken_ms, reason: String::new() };
            assert!(task.encoded_len() <= limits::VALUE_BYTES_MAX);
            v1::FailedChange::decode(task.body).unwrap().change.map(|it| it.before_left_out)
        };
        assert_eq!([400 << 10, 900 << 10, 1 << 20].map(left_out), [Some(false), Some(true), None]);
    }
}
