//! Authorizes, limits and audits a client's operation before the router serves it. Forwarded
//! requests do not pass through here: the node that they entered has done this.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DEFAULT_KEYSPACE_NAME, split_fence};
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::{self, Role};
use coracle_proto::{entity, limits, queue_keys};
use coracle_server_security::access::{DataResult, Keys, Need, Rights};
use coracle_server_security::limit::Turn;

use crate::admission::Permit;
use crate::call::context::{Origin, RequestContext};
use crate::call::growth::grows;
use crate::call::response::payload_bytes;
use crate::route::Router;
use crate::route::shard_request::{self, find_keyspace, is_write, name_of};

impl Router {
    /// Serves one operation of a client, whose request has `bytes`. See
    /// [`Router::admit_and_execute`].
    pub async fn serve_client(
        &self,
        rights: &Rights,
        bytes: u64,
        mut operation: Option<Operation>,
        ctx: &RequestContext,
    ) -> Result<(Answer, Permit), Fault> {
        if let Some(Operation::Commit(request)) = operation {
            return self.serve_client_commit(rights, bytes, request, ctx).await;
        }
        let Some(known) = &mut operation else {
            return self.admit_and_execute(bytes, None, ctx).await;
        };
        if matches!(known, Operation::Queue(request) if request.waits() && !ctx.may_wait) {
            let message = "an operation in a pipeline cannot wait: call QueueService";
            return Err(Fault::invalid("wait_ms", message));
        }
        let Some(keyspace) = self.authorize(rights, known, ctx).await? else {
            return self.admit_and_execute(bytes, operation, ctx).await;
        };
        if !ctx.is_charged {
            self.charge(rights, known, keyspace, bytes)?;
        }
        let _turn = self.take_turn(rights, keyspace, bytes, ctx).await?;
        if let Some(Some(id)) = shard_request::request_id(known) {
            rights.separate_id(id, ctx.id_secret);
        }
        let audited = is_audited(rights, known, keyspace).then(|| PendingAudit::new(rights, known));
        let ctx = ctx.authorized_for(rights, keyspace);
        let served = self.admit_and_execute(bytes, operation, &ctx).await;
        if let Ok((response, _)) = &served {
            // The request of a take has paid for its first task.
            let tasks = if let Answer::Queue(queue) = response { queue.tasks.len() } else { 0 };
            let operations = tasks.saturating_sub(1) as u64;
            rights.charge_response(keyspace, (operations, payload_bytes(response)));
        }
        if let Some(mut audited) = audited {
            audited.record(&served);
        }
        served
    }

    /// Checks the caller's grants, and returns the id of the operation's keyspace if it has one.
    /// All items of a `Commit` must have the same keyspace, here and in the functions below.
    pub async fn authorize(
        &self,
        rights: &Rights,
        operation: &Operation,
        ctx: &RequestContext,
    ) -> Result<Option<u32>, Fault> {
        use Operation::{FixVersion, ImportArc, PinVersion, Step};
        if matches!(operation, FixVersion(_) | PinVersion(_) | ImportArc(_) | Step(_)) {
            // Nodes send these to each other, and they affect all keyspaces of a shard.
            rights.authorize(name_of(operation), &Need::cluster(Role::Admin))?;
        }
        check_count(operation)?;
        if let Operation::Queue(request @ v1::QueueRequest { kind: Some(_), .. }) = operation {
            queue_keys::check_name("queue", request.queue(), queue_keys::NAME_MAX)?;
        }
        let Some(name) = keyspace_name(operation) else { return Ok(None) };
        let keyspace = self.keyspace_id(name, ctx).await.map_err(|fault| match fault.reason {
            Reason::NotAllowed => rights.report_refusal(name_of(operation), name, fault),
            _ => fault,
        })?;
        check_grants(rights, operation, keyspace)?;
        Ok(Some(keyspace))
    }

    /// Charges an operation's request to the caller's limits, and to its keyspace's quota.
    pub(crate) fn charge(
        &self,
        rights: &Rights,
        operation: &Operation,
        keyspace: u32,
        bytes: u64,
    ) -> Result<(), Fault> {
        let grows = grows(operation, self.has_consumers(keyspace_name(operation).unwrap_or("")));
        charge_as(rights, operation, (keyspace, bytes), grows)
    }

    /// Waits for the caller's turn, if the node is overloaded. The request has no permit yet, so
    /// its `bytes` are reserved meanwhile.
    pub(crate) async fn take_turn(
        &self,
        rights: &Rights,
        keyspace: u32,
        bytes: u64,
        ctx: &RequestContext,
    ) -> Result<Turn, Fault> {
        if let Some(turn) = rights.account().try_turn(keyspace) {
            return Ok(turn);
        }
        let mut waiting = self.admission().force_reserve(0);
        waiting.resize(bytes)?;
        Box::pin(rights.account().turn(keyspace, ctx.deadline)).await
    }

    /// Looks up a client's keyspace, open or closed, in a refreshed map if the cached one lacks it.
    pub async fn keyspace_id(&self, name: &str, ctx: &RequestContext) -> Result<u32, Fault> {
        let find = || match find_keyspace(&*self.current_map()?, name, Origin::Client)? {
            (keyspace, 0) => Ok(keyspace.id.0),
            _ => Err(Fault::invalid("keyspace", "only reads and writes name a fence: omit it")),
        };
        match find() {
            Err(Fault { reason: Reason::UnknownKeyspace, .. }) => {
                self.refresh(ctx.deadline).await;
                find()
            }
            found => found,
        }
    }
}

/// Rejects a batch with too many keys, before each is checked, charged and audited. A million of
/// them would leave a shared limit in debt for hours.
fn check_count(operation: &Operation) -> Result<(), limits::LimitError> {
    match operation {
        Operation::BatchGet(batch) if batch.keys.len() > limits::BATCH_GET_KEYS_MAX => {
            limits::check_batch_get(&batch.keys)
        }
        Operation::Write(write) if write.operations.len() > limits::BATCH_OPERATIONS_MAX => {
            limits::check_batch(&write.operations)
        }
        _ => Ok(()),
    }
}

/// Refuses a client's write without a request id, if its repetition by a library or a proxy would
/// change more, or report another result.
pub(crate) fn check_repeatable(operation: &Operation) -> Result<(), Fault> {
    use v1::operation::Kind::{Delete, Put, PutKeepTtl, Touch};
    use v1::queue_request::Kind::Take;
    let is_plain = |part: &v1::Operation| {
        // A missing kind has an error of its own.
        let sets = matches!(part.kind, Some(Put(_) | PutKeepTtl(_) | Delete(_) | Touch(_)) | None);
        sets && part.condition.is_none()
    };
    let is_plain_item = |item: &v1::CommitItem| match &item.kind {
        Some(Kind::Operation(part)) => is_plain(part),
        kind => kind.is_none(),
    };
    let is_safe = match operation {
        Operation::Put(it) => it.request_id.is_some() || it.condition.is_none(),
        Operation::Delete(it) => it.request_id.is_some() || it.condition.is_none(),
        Operation::Write(it) => it.request_id.is_some() || it.operations.iter().all(is_plain),
        Operation::Commit(it) => it.request_id.is_some() || it.items.iter().all(is_plain_item),
        Operation::Queue(v1::QueueRequest { kind: Some(Take(it)), .. }) => it.request_id.is_some(),
        _ => true,
    };
    if is_safe { Ok(()) } else { Err(missing_request_id()) }
}

/// Builds the error for a write that needs a request id.
pub(crate) fn missing_request_id() -> Fault {
    let message = "increments, conditional writes, pushes and takes need a request id, or a \
                   retry could apply them twice or misreport them: set request_id to a random \
                   client, sequence 1, lowest_unanswered 1, and the server_time_ms of GetMap as birth";
    Fault::invalid("request_id", message)
}

/// Returns the name of an operation's keyspace, without a fence and with the default spelled out.
pub fn keyspace_name(operation: &Operation) -> Option<&str> {
    let (name, _) = split_fence(shard_request::requested_keyspace(operation)?);
    Some(if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name })
}

/// Checks that the caller has every role that an operation needs in the keyspace with this id.
pub fn check_grants(rights: &Rights, operation: &Operation, keyspace: u32) -> Result<(), Fault> {
    let (action, keyspace_name) = (name_of(operation), keyspace_name(operation).unwrap_or(""));
    for_each_need(operation, |role, keys| {
        rights.authorize(action, &Need { role, keyspace, keyspace_name, keys })
    })
}

/// Returns whether a batch may serve an operation: the caller has every role that it needs, and no
/// rule audits it. Reports nothing, because the single-operation path serves all others.
pub(crate) fn may_batch(rights: &Rights, operation: &Operation, keyspace: u32) -> bool {
    let granted = for_each_need(operation, |role, keys| {
        rights.passes(&Need { role, keyspace, keyspace_name: "", keys }).then_some(()).ok_or(())
    });
    granted.is_ok() && !is_audited(rights, operation, keyspace)
}

/// Returns whether a rule audits an operation. A write that needs `read` or `scan` counts as a
/// read too, because it reveals what is stored.
pub fn is_audited(rights: &Rights, operation: &Operation, keyspace: u32) -> bool {
    let stop_at_read = |role: Role, _: Keys<'_>| if role == Role::Write { Ok(()) } else { Err(()) };
    rights.audits(keyspace, is_write(operation))
        || (rights.audits(keyspace, false) && for_each_need(operation, stop_at_read).is_err())
}

/// Calls `check` with each role that an operation needs, and the keys that it needs it on.
fn for_each_need<E>(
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
    use v1::operation::Kind::{Check, Delete, Get, Put, PutKeepTtl};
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

/// Charges the request that opens a stream, and so adds no data, to the caller's limits.
pub fn charge(
    rights: &Rights,
    operation: &Operation,
    keyspace: u32,
    bytes: u64,
) -> Result<(), Fault> {
    charge_as(rights, operation, (keyspace, bytes), false)
}

fn charge_as(
    rights: &Rights,
    operation: &Operation,
    (keyspace, bytes): (u32, u64),
    grows: bool,
) -> Result<(), Fault> {
    let operations = match operation {
        Operation::Write(write) => write.operations.len(),
        Operation::Commit(commit) => commit.items.len(),
        Operation::BatchGet(batch) => batch.keys.len(),
        _ => 1,
    };
    let name = keyspace_name(operation).unwrap_or("");
    rights
        .charge(keyspace, (operations as u64, bytes), grows)
        .map_err(|fault| rights.report_refusal(name_of(operation), name, fault))
}

/// An operation that is audited when this is dropped: a write outlives a caller that cancels it.
pub(crate) struct PendingAudit<'a> {
    rights: &'a Rights,
    operation: Operation,
    result: DataResult,
}

impl<'a> PendingAudit<'a> {
    /// Boxed, to keep the future of every other operation small.
    pub(crate) fn new(rights: &'a Rights, operation: &Operation) -> Box<PendingAudit<'a>> {
        let result =
            DataResult::Failed(Fault::new(Reason::OutcomeUnknown, "the caller disconnected"));
        Box::new(PendingAudit { rights, operation: operation.clone(), result })
    }

    /// Sets the result that the audit log gets.
    pub(crate) fn record(&mut self, served: &Result<(Answer, Permit), Fault>) {
        self.result = match served {
            Ok((
                Answer::Put(v1::PutResponse { applied: false, .. })
                | Answer::Delete(v1::DeleteResponse { applied: false, .. })
                | Answer::Write(v1::WriteResponse { applied: false, .. })
                | Answer::Queue(v1::QueueResponse { applied: false, .. })
                | Answer::Commit(v1::CommitResponse { applied: false, .. }),
                _,
            )) => DataResult::ConditionFailed,
            Ok(_) => DataResult::Served,
            Err(fault) => DataResult::Failed(fault.clone()),
        };
    }
}

impl Drop for PendingAudit<'_> {
    fn drop(&mut self) {
        audit(self.rights, &self.operation, &self.result);
    }
}

/// Writes an operation's keys to the audit log; for a range, its start, end and prefix.
pub fn audit(rights: &Rights, operation: &Operation, result: &DataResult) {
    let of_scan = |scan: &v1::ScanRequest| [&scan.start, &scan.end, &scan.prefix].map(Bytes::clone);
    let keys = match operation {
        Operation::Get(v1::GetRequest { key, .. })
        | Operation::Put(v1::PutRequest { key, .. })
        | Operation::Delete(v1::DeleteRequest { key, .. }) => vec![key.clone()],
        Operation::BatchGet(batch) => batch.keys.clone(),
        Operation::Write(write) => write.operations.iter().map(|part| part.key.clone()).collect(),
        Operation::Scan(scan) => of_scan(scan).to_vec(),
        Operation::FixVersion(fix) => fix.page.as_deref().into_iter().flat_map(of_scan).collect(),
        Operation::DeleteRange(it) => [&it.start, &it.end, &it.prefix].map(Bytes::clone).to_vec(),
        Operation::Commit(commit) => {
            let keys_of = |item: &v1::CommitItem| match &item.kind {
                Some(Kind::Operation(part)) => vec![part.key.clone()],
                Some(Kind::RangeCheck(it)) => {
                    [&it.start, &it.end, &it.prefix].map(Bytes::clone).to_vec()
                }
                None => Vec::new(),
            };
            commit.items.iter().flat_map(keys_of).collect()
        }
        Operation::Queue(request) => vec![queue_keys::prefix(request.queue())],
        Operation::PinVersion(_) | Operation::ImportArc(_) | Operation::Step(_) => Vec::new(),
    };
    rights.audit_data((name_of(operation), keyspace_name(operation).unwrap_or("")), keys, result);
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
        assert!(grows(&commit, false));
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
