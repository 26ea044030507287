//! Reads and sets the fields that several kinds of operation have in common.

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::queue_request::Kind;
use coracle_proto::{queue_keys, v1};

/// Sets the route of an operation to forward, so that the receiver cannot choose another shard or
/// epoch.
pub(crate) fn with_route(operation: &Operation, route: v1::Route) -> Operation {
    let (mut operation, route) = (operation.clone(), Some(route));
    match &mut operation {
        Operation::Get(request) => request.route = route,
        Operation::Put(request) => request.route = route,
        Operation::Delete(request) => request.route = route,
        Operation::Write(request) => request.route = route,
        Operation::Commit(request) => request.route = route,
        Operation::Step(request) => request.route = route,
        Operation::Queue(request) => request.route = route,
        Operation::Scan(request) => request.only_shard = route,
        Operation::FixVersion(request) => request.route = route,
        Operation::PinVersion(request) => request.route = route,
        Operation::DeleteRange(request) => request.only_shard = route,
        // A batch has no route. Its keys belong to one shard here, and the receiver serves only
        // keys that it owns. An import names its shard.
        Operation::BatchGet(_) | Operation::ImportArc(_) => {}
    }
    operation
}

/// Returns whether the caller handles a stale route: it supplied the route, or partitions its keys
/// by shard itself.
pub(crate) fn has_route(operation: &Operation) -> bool {
    let route = match operation {
        Operation::Get(request) => &request.route,
        Operation::Put(request) => &request.route,
        Operation::Delete(request) => &request.route,
        Operation::Write(request) => &request.route,
        Operation::Commit(request) => &request.route,
        Operation::Step(request) => &request.route,
        Operation::Queue(request) => &request.route,
        Operation::Scan(request) => &request.only_shard,
        Operation::FixVersion(request) => &request.route,
        Operation::DeleteRange(request) => &request.only_shard,
        Operation::PinVersion(request) => &request.route,
        Operation::BatchGet(_) | Operation::ImportArc(_) => return true,
    };
    route.is_some_and(|route| route.shard != 0)
}

/// Returns whether an operation may change data.
pub fn is_write(operation: &Operation) -> bool {
    match operation {
        Operation::Put(_)
        | Operation::Delete(_)
        | Operation::Write(_)
        | Operation::Commit(_)
        | Operation::Step(_)
        | Operation::ImportArc(_)
        | Operation::DeleteRange(_) => true,
        Operation::Queue(request) => !request.is_wait(),
        Operation::Get(_)
        | Operation::BatchGet(_)
        | Operation::Scan(_)
        | Operation::FixVersion(_)
        // Pinning is idempotent.
        | Operation::PinVersion(_) => false,
    }
}

/// Returns whether an operation waits for a task.
pub(crate) fn is_wait(operation: &Operation) -> bool {
    matches!(operation, Operation::Queue(request) if request.is_wait())
}

/// Returns the operation's name for logs.
pub(crate) fn name_of(operation: &Operation) -> &'static str {
    match operation {
        Operation::Get(_) => "get",
        Operation::Put(_) => "put",
        Operation::Delete(_) => "delete",
        Operation::Write(_) => "write",
        Operation::Commit(_) => "commit",
        Operation::Step(_) => "step",
        Operation::BatchGet(_) => "batch_get",
        Operation::Scan(request) if request.index.is_some() => "query",
        Operation::Scan(_) => "scan",
        Operation::FixVersion(_) => "fix_version",
        Operation::DeleteRange(_) => "delete_range",
        Operation::PinVersion(_) => "pin_version",
        Operation::ImportArc(_) => "import",
        Operation::Queue(request) => match request.kind {
            Some(Kind::Take(_)) | None => "take",
            Some(Kind::Extend(_)) => "extend",
            Some(Kind::Finish(_)) => "finish",
            Some(Kind::Fail(_)) => "fail",
            Some(Kind::Wait(_)) => "wait",
        },
    }
}

/// Returns a write's request id field; `None` for a read.
pub(crate) fn request_id(operation: &mut Operation) -> Option<&mut Option<v1::RequestId>> {
    match operation {
        Operation::Put(request) => Some(&mut request.request_id),
        Operation::Delete(request) => Some(&mut request.request_id),
        Operation::Write(request) => Some(&mut request.request_id),
        Operation::Commit(request) => Some(&mut request.request_id),
        Operation::DeleteRange(request) => Some(&mut request.request_id),
        Operation::Queue(request) => request.request_id_mut(),
        _ => None,
    }
}

/// Returns an operation's keyspace and first key; for a range, the longer of start and prefix.
/// Returns `None` if it has no keys.
pub(crate) fn first_key(operation: &Operation) -> Option<(&str, &Bytes)> {
    let longer = |a, b| std::cmp::max_by_key(a, b, |bound: &&Bytes| bound.len());
    Some(match operation {
        Operation::Get(request) => (&request.keyspace, &request.key),
        Operation::Put(request) => (&request.keyspace, &request.key),
        Operation::Delete(request) => (&request.keyspace, &request.key),
        Operation::Write(request) => (&request.keyspace, &request.operations.first()?.key),
        Operation::BatchGet(request) => (&request.keyspace, request.keys.first()?),
        Operation::Scan(request) => (&request.keyspace, longer(&request.start, &request.prefix)),
        Operation::DeleteRange(request) => {
            (&request.keyspace, longer(&request.start, &request.prefix))
        }
        Operation::Commit(request) => {
            let item = request.items.first()?;
            match item.kind.as_ref()? {
                v1::commit_item::Kind::Operation(first) => (&item.keyspace, &first.key),
                v1::commit_item::Kind::RangeCheck(range) => {
                    (&item.keyspace, longer(&range.start, &range.prefix))
                }
            }
        }
        Operation::FixVersion(_)
        | Operation::PinVersion(_)
        | Operation::ImportArc(_)
        | Operation::Queue(_)
        | Operation::Step(_) => {
            return None;
        }
    })
}

/// Returns the keyspace that an operation reads or writes, as the request names it. For a
/// `Commit`, it is that of the home.
pub(crate) fn requested_keyspace(operation: &Operation) -> Option<&str> {
    let name = match operation {
        Operation::Get(request) => &request.keyspace,
        Operation::BatchGet(request) => &request.keyspace,
        Operation::Put(request) => &request.keyspace,
        Operation::Delete(request) => &request.keyspace,
        Operation::Write(request) => &request.keyspace,
        Operation::Scan(request) => &request.keyspace,
        Operation::DeleteRange(request) => &request.keyspace,
        Operation::FixVersion(request) => &request.page.as_ref()?.keyspace,
        Operation::ImportArc(request) => &request.keyspace,
        Operation::Commit(request) => &request.items.first()?.keyspace,
        Operation::Queue(request) => queue_keyspace(request),
        Operation::PinVersion(_) | Operation::Step(_) => return None,
    };
    Some(name)
}

/// Returns the keyspace that the field `keyspace` of a queue's call stands for.
pub fn queue_keyspace_name(field: &str) -> &str {
    if field.is_empty() { QUEUES } else { field }
}

/// Returns the keyspace of a queue's call.
pub(crate) fn queue_keyspace(request: &v1::QueueRequest) -> &str {
    queue_keyspace_name(match &request.kind {
        Some(Kind::Take(v1::TakeRequest { keyspace, .. }))
        | Some(Kind::Extend(v1::ExtendRequest { keyspace, .. }))
        | Some(Kind::Finish(v1::FinishRequest { keyspace, .. }))
        | Some(Kind::Fail(v1::FailRequest { keyspace, .. }))
        | Some(Kind::Wait(v1::WaitRequest { keyspace, .. })) => keyspace,
        None => "",
    })
}

/// Returns the shard that a get or a write within one entity names, or else that of its first key.
pub(crate) fn shard_of(map: Option<&ShardMap>, operation: &Operation) -> Option<ShardId> {
    let route = match operation {
        Operation::Get(request) => request.route,
        Operation::Put(request) => request.route,
        Operation::Delete(request) => request.route,
        Operation::Write(request) => request.route,
        _ => return None,
    };
    let named = route.map(|route| route.shard).filter(|shard| *shard != 0).map(ShardId);
    named.or_else(|| shard_of_first_key(map?, operation))
}

/// Returns the shard of the operation's first key.
pub(crate) fn shard_of_first_key(map: &ShardMap, operation: &Operation) -> Option<ShardId> {
    let locate = |(keyspace, key): (&str, &Bytes)| {
        Some(map.locate_key(map.requested_keyspace(keyspace)?.0, key).id)
    };
    match operation {
        Operation::Queue(request) => {
            locate((queue_keyspace(request), &queue_keys::prefix(request.queue())))
        }
        _ => locate(first_key(operation)?),
    }
}
