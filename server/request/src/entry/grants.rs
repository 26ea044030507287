//! Derives the roles that an operation needs, and checks them against its caller's grants.

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE_NAME, split_fence};
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::{self, Role};
use coracle_proto::{entity, queue_keys};
use coracle_server_security::access::{Keys, Need, Rights};

use crate::call::fields::{name_of, requested_keyspace};

/// Returns the name of an operation's keyspace, without a fence and with the default spelled out.
pub(super) fn keyspace_name(operation: &Operation) -> Option<&str> {
    let (name, _) = split_fence(requested_keyspace(operation)?);
    Some(if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name })
}

/// Checks that the caller has every role that an operation needs in the keyspace with this id. All
/// items of a `Commit` must be of that keyspace.
pub(super) fn check_grants(
    rights: &Rights,
    operation: &Operation,
    keyspace: u32,
) -> Result<(), Fault> {
    let (action, keyspace_name) = (name_of(operation), keyspace_name(operation).unwrap_or(""));
    for_each_need(operation, |role, keys| {
        rights.authorize(action, &Need { role, keyspace, keyspace_name, keys })
    })
}

/// Calls `check` with each role that an operation needs, and the keys that it needs it on.
pub(super) fn for_each_need<E>(
    operation: &Operation,
    mut check: impl FnMut(Role, Keys<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut on_key =
        |key: &[u8], writes: bool, reads: bool| key_needs(key, writes, reads, &mut check);
    let (role, bounds) = match operation {
        Operation::Get(get) => return on_key(&get.key, false, true),
        Operation::BatchGet(batch) if batch.keys.is_empty() => return on_key(b"", false, true),
        Operation::BatchGet(batch) => {
            return batch.keys.iter().try_for_each(|key| on_key(key, false, true));
        }
        // A failed condition returns the current value.
        Operation::Put(put) => return on_key(&put.key, true, put.condition.is_some()),
        Operation::Delete(delete) => return on_key(&delete.key, true, delete.condition.is_some()),
        Operation::Write(write) if write.operations.is_empty() => return on_key(b"", true, false),
        Operation::Write(write) => {
            return write.operations.iter().try_for_each(|part| part_needs(part, &mut check));
        }
        Operation::Commit(commit) => {
            return commit.items.iter().try_for_each(|item| match &item.kind {
                Some(Kind::Operation(part)) => part_needs(part, &mut check),
                Some(Kind::RangeCheck(it)) => {
                    range_need(Role::Scan, [&it.start, &it.end, &it.prefix], &mut check)
                }
                None => check(Role::Write, Keys::One(b"")),
            });
        }
        Operation::Queue(request) => {
            let roles = match request.settlement() {
                Some(_) => &[Role::Write, Role::Read][..],
                None if request.is_wait() => &[Role::Scan],
                None => &[Role::Write, Role::Read, Role::Scan],
            };
            let prefix = queue_keys::prefix(request.queue());
            return roles.iter().try_for_each(|role| check(*role, Keys::Prefix(&prefix)));
        }
        Operation::Scan(scan) => (Role::Scan, [&scan.start, &scan.end, &scan.prefix]),
        Operation::DeleteRange(range) => {
            let bounds = [&range.start, &range.end, &range.prefix];
            range_need(Role::Write, bounds, &mut check)?;
            if range.atomic {
                return Ok(());
            }
            // The tokens of the steps hold names of keys.
            (Role::Scan, bounds)
        }
        Operation::FixVersion(_) | Operation::PinVersion(_) => return Ok(()),
        Operation::ImportArc(_) | Operation::Step(_) => return Ok(()),
    };
    range_need(role, bounds, &mut check)
}

fn key_needs<E>(
    key: &[u8],
    writes: bool,
    reads: bool,
    check: &mut impl FnMut(Role, Keys<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let roles = [(Role::Write, writes), (Role::Read, reads)].into_iter();
    roles.filter(|(_, is_needed)| *is_needed).try_for_each(|(it, _)| check(it, Keys::One(key)))
}

fn part_needs<E>(
    part: &v1::Operation,
    check: &mut impl FnMut(Role, Keys<'_>) -> Result<(), E>,
) -> Result<(), E> {
    use v1::operation::Kind::{Append, Check, Delete, Get, Put, PutKeepTtl};
    if let Some(Append(append)) = &part.kind {
        check(Role::Write, Keys::Prefix(&part.key))?;
        // Its number reveals the counter.
        return key_needs(&append.counter, true, true, check);
    }
    let is_blind = matches!(part.kind, Some(Put(_) | PutKeepTtl(_) | Delete(_)));
    let writes = !matches!(part.kind, Some(Check(_) | Get(_)));
    key_needs(&part.key, writes, !is_blind || part.condition.is_some(), check)
}

fn range_need<E>(
    role: Role,
    [start, end, prefix]: [&Bytes; 3],
    check: &mut impl FnMut(Role, Keys<'_>) -> Result<(), E>,
) -> Result<(), E> {
    match entity::bounds(start, end, prefix) {
        Some((start, end)) => check(role, Keys::Range(&start, end.as_deref())),
        None => check(role, Keys::One(start.max(prefix))),
    }
}

#[cfg(test)]
mod tests {
    use v1::operation::Kind;

    use super::*;

    fn needs(operation: Operation) -> Vec<String> {
        let mut needs = Vec::new();
        let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
        let list = |role: Role, keys: Keys<'_>| {
            needs.push(match keys {
                Keys::One(key) | Keys::Prefix(key) => format!("{role:?} {}", text(key)),
                Keys::Range(start, end) => {
                    format!("{role:?} {}..{}", text(start), text(end.unwrap_or_default()))
                }
            });
            Ok::<(), Fault>(())
        };
        for_each_need(&operation, list).unwrap();
        needs
    }

    #[test]
    fn every_write_that_returns_a_value_needs_read() {
        let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
        let put = v1::PutRequest { key: "a".into(), ..Default::default() };
        assert_eq!(needs(Operation::Put(put.clone())), ["Write a"]);
        let put = v1::PutRequest { condition: condition.clone(), ..put };
        assert_eq!(needs(Operation::Put(put)), ["Write a", "Read a"]);
        let part = |key: &'static str, kind, condition| v1::Operation {
            key: key.into(),
            condition,
            kind: Some(kind),
        };
        let operations = vec![
            part("a", Kind::Put(Default::default()), None),
            part("b", Kind::Delete(Default::default()), condition.clone()),
            part("c", Kind::Increment(Default::default()), None),
            part("d", Kind::Check(Default::default()), condition),
        ];
        assert_eq!(
            needs(Operation::Write(v1::WriteRequest { operations, ..Default::default() })),
            ["Write a", "Write b", "Read b", "Write c", "Read c", "Read d"]
        );
        let operations = vec![part("e", Kind::IncrementKeepTtl(Default::default()), None)];
        let write = Operation::Write(v1::WriteRequest { operations, ..Default::default() });
        assert_eq!(needs(write), ["Write e", "Read e"]);
        let operations = vec![
            part("f", Kind::Get(Default::default()), None),
            part("g", Kind::PutKeepTtl(Default::default()), None),
            part("h", Kind::Touch(Default::default()), None),
            part("i", Kind::IncrementWithin(Default::default()), None),
        ];
        let write = Operation::Write(v1::WriteRequest { operations, ..Default::default() });
        assert_eq!(needs(write), ["Read f", "Write g", "Write h", "Read h", "Write i", "Read i"]);
        let append = v1::AppendOperation { counter: "j/last".into(), ..Default::default() };
        let operations = vec![part("j/msg/", Kind::Append(append), None)];
        let write = Operation::Write(v1::WriteRequest { operations, ..Default::default() });
        assert_eq!(needs(write), ["Write j/msg/", "Write j/last", "Read j/last"]);
    }

    #[test]
    fn a_commit_needs_the_roles_of_each_item() {
        use v1::commit_item::Kind::{Operation as Part, RangeCheck};
        let kind = Some(Kind::Increment(Default::default()));
        let kinds = [
            Part(v1::Operation { key: "a".into(), condition: None, kind }),
            RangeCheck(v1::RangeCheck { prefix: "m/".into(), ..Default::default() }),
        ];
        let items = kinds.map(|it| v1::CommitItem { kind: Some(it), ..Default::default() }).into();
        let commit = Operation::Commit(v1::CommitRequest { items, ..Default::default() });
        assert!(crate::call::growth::grows(&commit, false));
        assert_eq!(needs(commit), ["Write a", "Read a", "Scan m/..m0"]);
    }

    #[test]
    fn a_range_needs_the_intersection_of_its_bounds() {
        let scan = |start: &'static str, end: &'static str, prefix: &'static str| {
            let (start, end, prefix) = (start.into(), end.into(), prefix.into());
            needs(Operation::Scan(v1::ScanRequest { start, end, prefix, ..Default::default() }))
        };
        assert_eq!(scan("", "", ""), ["Scan .."]);
        assert_eq!(scan("a", "z", "m/"), ["Scan m/..m0"]);
        assert_eq!(scan("m/5", "", ""), ["Scan m/5.."]);
        assert_eq!(scan("b", "a", ""), ["Scan b"], "an empty range");
    }
}
