//! Decides which writes add data. A keyspace above its quota refuses those, and so does a shard whose
//! disks are full.
//!
//! Consumers must write in order to free space: a worker moves a task to take it, and a member
//! saves its cursors. So the keyspaces of queues and subscriptions accept writes that add no
//! lasting key. Other keyspaces do not, because the size of a replaced value is unknown here.

use std::collections::BTreeSet;

use coracle_proto::feed_keys::{QUEUES, SUBSCRIPTIONS};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::command::{self, Change, Condition, Lifetime};
use coracle_server_base::shard_map::MapCache;

/// Longest TTL of an empty value that does not count as data. Members renew their keys this way,
/// and workers claim a sweep, for at most a minute.
const MARKER_TTL_MS_MAX: u64 = 60_000;

/// What a write does to the disk.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Growth {
    /// It counts as adding data.
    Adds,
    /// It adds no lasting key but writes a value, which takes space until the one that it replaces
    /// has left the history.
    Rewrites,
    /// It writes a tombstone for each of many keys.
    DeletesRange,
    /// It writes only the tombstones of the keys that it names.
    Deletes,
}

/// One operation of a write, as far as the rule depends on it.
#[derive(Clone)]
struct Part<'a> {
    key: &'a [u8],
    effect: Effect,
    /// Whether it has the condition `if_version`, so that its key exists if the write is applied.
    names_version: bool,
}

/// What an operation does to its key.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Effect {
    /// Puts an empty value that expires soon.
    Marks,
    /// Puts any other value.
    Puts,
    /// Writes a value that depends on the key's state.
    Updates,
    Deletes,
    /// Writes the live value again, which adds no key and no live byte.
    Touches,
    /// Writes nothing: a check or a read.
    Keeps,
}

impl Effect {
    fn of_put(value: &[u8], ttl_ms: u64) -> Effect {
        let is_marker = value.is_empty() && (1..=MARKER_TTL_MS_MAX).contains(&ttl_ms);
        if is_marker { Effect::Marks } else { Effect::Puts }
    }
}

/// Returns whether the keyspace of this name holds the queues or subscriptions of its ring.
pub(crate) fn names_consumers(cache: &MapCache, name: &str) -> bool {
    // Most names need no look at the map.
    (name.starts_with(QUEUES) || name.starts_with(SUBSCRIPTIONS))
        && cache.current().is_some_and(|map| {
            map.keyspace(name).is_some_and(|keyspace| has_consumers(&map, keyspace))
        })
}

fn has_consumers(map: &ShardMap, keyspace: &Keyspace) -> bool {
    map.is_queues(keyspace) || map.is_subscriptions(keyspace)
}

/// Returns whether a client's operation counts as adding data. `has_consumers` describes its
/// keyspace.
pub(crate) fn grows(operation: &Operation, has_consumers: bool) -> bool {
    match operation {
        Operation::Put(put) => {
            let effect = Effect::of_put(&put.value, put.ttl_ms);
            let names_version = is_if_version(put.condition.as_ref());
            parts_grow(
                std::iter::once(Part { key: &put.key, effect, names_version }),
                has_consumers,
            )
        }
        Operation::Write(write) => {
            parts_grow(write.operations.iter().map(requested), has_consumers)
        }
        Operation::Commit(commit) => {
            let parts = commit.items.iter().filter_map(|item| match &item.kind {
                Some(v1::commit_item::Kind::Operation(part)) => Some(requested(part)),
                _ => None,
            });
            parts_grow(parts, has_consumers)
        }
        _ => false,
    }
}

/// Classifies a write that a leader is about to propose.
pub(crate) fn growth_of(map: &ShardMap, write: &command::Write) -> Growth {
    let keyspace = map.keyspace_by_id(KeyspaceId(write.keyspace));
    let mut parts = write.operations.iter().map(proposed);
    if parts_grow(parts.clone(), keyspace.is_some_and(|it| has_consumers(map, it))) {
        Growth::Adds
    } else if parts.all(|part| matches!(part.effect, Effect::Deletes | Effect::Keeps)) {
        Growth::Deletes
    } else {
        Growth::Rewrites
    }
}

fn parts_grow<'a>(parts: impl Iterator<Item = Part<'a>> + Clone, has_consumers: bool) -> bool {
    use Effect::{Deletes, Marks, Puts, Updates};
    let written =
        parts.clone().filter(|part| matches!(part.effect, Marks | Puts | Updates)).count();
    if !has_consumers {
        return written > 0;
    }
    if parts.clone().map(|part| part.effect).eq([Marks]) {
        return false;
    }
    let replaced =
        parts.filter(|part| part.names_version && matches!(part.effect, Marks | Puts | Deletes));
    written > replaced.map(|part| part.key).collect::<BTreeSet<_>>().len()
}

fn requested(part: &v1::Operation) -> Part<'_> {
    use Kind::{Delete, Increment, IncrementKeepTtl, IncrementWithin, Put, PutKeepTtl};
    let effect = match &part.kind {
        Some(Put(put)) => Effect::of_put(&put.value, put.ttl_ms),
        Some(PutKeepTtl(_) | Increment(_) | IncrementKeepTtl(_) | IncrementWithin(_)) => {
            Effect::Updates
        }
        Some(Kind::IncrementClearTtl(_) | Kind::Append(_)) => Effect::Updates,
        Some(Delete(_)) => Effect::Deletes,
        Some(Kind::Touch(_)) => Effect::Touches,
        _ => Effect::Keeps,
    };
    Part { key: &part.key, effect, names_version: is_if_version(part.condition.as_ref()) }
}

fn proposed(part: &command::Operation) -> Part<'_> {
    let effect = match &part.change {
        Change::Put { value, lifetime: Lifetime::Ttl(ttl_ms) } => Effect::of_put(value, *ttl_ms),
        Change::Put { .. } => Effect::Puts,
        Change::PutKeepTtl { .. }
        | Change::Append { .. }
        | Change::Increment { .. }
        | Change::IncrementKeepTtl { .. }
        | Change::IncrementWithin { .. } => Effect::Updates,
        Change::Delete | Change::DeleteRange(_) => Effect::Deletes,
        Change::Touch { .. } => Effect::Touches,
        Change::Check | Change::CheckRange(_) | Change::Get | Change::Note(_) => Effect::Keeps,
    };
    let names_version = matches!(part.condition, Some(Condition::IfVersion(_)));
    Part { key: &part.key, effect, names_version }
}

fn is_if_version(condition: Option<&v1::Condition>) -> bool {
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
            assert_eq!((grows(&write, true), grows(&write, false)), (adds_key, true), "{write:?}");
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
            assert_eq!((grows(&put, true), grows(&put, false)), (adds_key, true), "{put:?}");
        }
    }
}
