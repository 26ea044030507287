//! Decides which operations a keyspace above its quota refuses.
//!
//! Consumers must write in order to free space: a worker moves a task to take it, and a member
//! saves its cursors. So the keyspaces of queues and subscriptions accept writes that add no
//! lasting key. Other keyspaces do not, because the size of a replaced value is unknown here.

use std::collections::BTreeSet;

use coracle_proto::feed_keys::{QUEUES, SUBSCRIPTIONS};
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;

/// Longest TTL of an empty value that passes above a quota. Members renew their keys this way, and
/// workers claim a sweep, for at most a minute.
const MARKER_TTL_MS_MAX: u64 = 60_000;

/// Returns whether an operation counts as adding data to the keyspace of this name.
pub(super) fn grows(operation: &Operation, keyspace: &str) -> bool {
    let has_consumers = keyspace == QUEUES || keyspace == SUBSCRIPTIONS;
    match operation {
        Operation::Put(put) if has_consumers => {
            let is_marker = put.value.is_empty() && (1..=MARKER_TTL_MS_MAX).contains(&put.ttl_ms);
            !is_marker && !names_version(put.condition.as_ref())
        }
        Operation::Put(_) => true,
        Operation::Write(write) => batch_grows(write.operations.iter(), has_consumers),
        Operation::Commit(commit) => {
            let parts = commit.items.iter().filter_map(|item| match &item.kind {
                Some(v1::commit_item::Kind::Operation(part)) => Some(part),
                _ => None,
            });
            batch_grows(parts, has_consumers)
        }
        _ => false,
    }
}

fn batch_grows<'a>(
    parts: impl Iterator<Item = &'a v1::Operation> + Clone,
    has_consumers: bool,
) -> bool {
    let written = parts.clone().filter(|part| writes_value(part)).count();
    written > if has_consumers { replaced_keys(parts) } else { 0 }
}

fn writes_value(part: &v1::Operation) -> bool {
    use Kind::{Increment, IncrementKeepTtl, IncrementWithin, Put, PutKeepTtl};
    // A touch adds no key and no live byte.
    matches!(
        part.kind,
        Some(Put(_) | PutKeepTtl(_) | Increment(_) | IncrementKeepTtl(_) | IncrementWithin(_))
    )
}

/// Counts the keys that exist if the batch is applied, and that it overwrites or deletes.
fn replaced_keys<'a>(parts: impl Iterator<Item = &'a v1::Operation>) -> usize {
    let replaces = |part: &&v1::Operation| {
        matches!(part.kind, Some(Kind::Put(_) | Kind::Delete(_)))
            && names_version(part.condition.as_ref())
    };
    parts.filter(replaces).map(|part| &part.key[..]).collect::<BTreeSet<_>>().len()
}

fn names_version(condition: Option<&v1::Condition>) -> bool {
    matches!(condition, Some(v1::Condition { kind: Some(v1::condition::Kind::IfVersion(_)) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn if_version() -> Option<v1::Condition> {
        Some(v1::Condition { kind: Some(v1::condition::Kind::IfVersion(7)) })
    }

    #[test]
    fn a_batch_of_a_consumer_passes_unless_it_adds_a_key() {
        let part = |key: &'static str, kind, condition| v1::Operation {
            key: key.into(),
            condition,
            kind: Some(kind),
        };
        let put = |key, condition| part(key, Kind::Put(Default::default()), condition);
        let delete = |key, condition| part(key, Kind::Delete(Default::default()), condition);
        let check = part("a", Kind::Check(Default::default()), if_version());
        let taken = delete("a", if_version());
        for (operations, adds_key) in [
            (vec![taken.clone(), put("b", None)], false),
            (vec![check.clone(), put("b", if_version()), put("c", if_version())], false),
            (vec![delete("a", None), put("b", None)], true),
            (vec![check, put("b", None)], true),
            (vec![taken.clone(), taken, put("b", None), put("c", None)], true),
        ] {
            let write = Operation::Write(v1::WriteRequest { operations, ..Default::default() });
            let growth = [QUEUES, SUBSCRIPTIONS, "shop"].map(|keyspace| grows(&write, keyspace));
            assert_eq!(growth, [adds_key, adds_key, true], "{write:?}");
        }
    }

    #[test]
    fn a_put_of_a_consumer_passes_if_it_replaces_a_key_or_is_a_marker() {
        for (value, ttl_ms, condition, adds_key) in [
            ("task", 0, if_version(), false),
            ("", MARKER_TTL_MS_MAX, None, false),
            ("", MARKER_TTL_MS_MAX + 1, None, true),
            ("", 0, None, true),
            ("task", 1, None, true),
        ] {
            let value = value.into();
            let put = v1::PutRequest { value, ttl_ms, condition, ..Default::default() };
            let put = Operation::Put(put);
            assert_eq!((grows(&put, QUEUES), grows(&put, "shop")), (adds_key, true), "{put:?}");
        }
    }
}
