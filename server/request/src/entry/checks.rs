//! Checks a client's operation against its caller's grants and limits.

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::{self, Role};
use coracle_proto::{limits, queue_keys};
use coracle_server_security::access::{Keys, Need, Rights};

use super::grants::{check_grants, keyspace_name};
use crate::call::Call;
use crate::call::context::RequestContext;
use crate::call::error::mismatched;
use crate::call::fields::{name_of, request_id};
use crate::call::growth::{grows, names_consumers};
use crate::call::request_ids::missing_request_id;
use crate::route::Router;
use crate::scan::query;

/// The keyspaces of a run, by their ids.
#[derive(Default)]
pub(super) struct Keyspaces {
    /// That of its operations, or of a commit's first item. `None` if they name none.
    pub(super) first: Option<u32>,
    /// A commit's items, as one operation for each of their keyspaces.
    shares: Vec<(Operation, u32)>,
    /// A query, as the scan of all keys that it may return.
    pub(super) scan: Option<Box<Operation>>,
}

impl Keyspaces {
    /// Looks up the keyspaces of a run's first call. A commit has its run to itself, and keeps
    /// their ids if grants on them admit it. So has a query, which keeps the id of its index.
    pub(super) async fn of(
        router: &Router,
        rights: &Rights,
        Call { operation, bytes, ctx, .. }: &mut Call,
    ) -> Result<Keyspaces, Fault> {
        let Operation::Commit(commit) = operation else {
            let first = keyspace_of(router, rights, operation, ctx).await?;
            let bound = match operation {
                Operation::Scan(scan) if scan.index.is_some() => {
                    let bound = Box::pin(query::bind(router, scan, ctx)).await;
                    Some(bound.map(|scan| Box::new(Operation::Scan(scan))))
                }
                _ => None,
            };
            if let (Some(Err(_)), Some(keyspace)) = (&bound, first) {
                check_failed_query(router, rights, operation, keyspace, *bytes)?;
            }
            let scan = bound.transpose()?;
            return Ok(Keyspaces { first, shares: Vec::new(), scan });
        };
        limits::check_commit(&commit.items)?;
        let mut by_name: BTreeMap<&str, v1::CommitRequest> = BTreeMap::new();
        for item in &commit.items {
            by_name.entry(&item.keyspace).or_default().items.push(item.clone());
        }
        let (mut by_id, mut shares) = (BTreeMap::new(), Vec::new());
        for (name, share) in by_name {
            let share = Operation::Commit(share);
            let id = keyspace_of(router, rights, &share, ctx).await?.ok_or_else(mismatched)?;
            by_id.insert(name, id);
            shares.push((share, id));
        }
        let ids: Vec<u32> = commit.items.iter().map(|item| by_id[&*item.keyspace]).collect();
        let first = ids.first().copied();
        commit.keyspace_ids = if rights.is_restricted() { ids } else { Vec::new() };
        Ok(Keyspaces { first, shares, scan: None })
    }

    /// Returns what an operation does in each keyspace.
    pub(super) fn parts<'a>(
        &'a self,
        operation: &'a Operation,
    ) -> impl Iterator<Item = (&'a Operation, u32)> {
        let operation = self.scan.as_deref().unwrap_or(operation);
        let whole = self.first.filter(|_| self.shares.is_empty()).map(|id| (operation, id));
        whole.into_iter().chain(self.shares.iter().map(|(share, id)| (share, *id)))
    }
}

/// Returns the id of an operation's keyspace, if it has one.
async fn keyspace_of(
    router: &Router,
    rights: &Rights,
    operation: &Operation,
    ctx: &RequestContext,
) -> Result<Option<u32>, Fault> {
    let Some(name) = keyspace_name(operation) else { return Ok(None) };
    router.keyspace_id(name, ctx).await.map(Some).map_err(|fault| match fault.reason {
        Reason::NotAllowed => rights.report_refusal(name_of(operation), name, fault),
        _ => fault,
    })
}

/// Checks and charges a query that has no valid range. Any grant to scan in its keyspace suffices to
/// learn what is wrong with it.
fn check_failed_query(
    router: &Router,
    rights: &Rights,
    query: &Operation,
    keyspace: u32,
    bytes: u64,
) -> Result<(), Fault> {
    if !rights.scans_some_of(keyspace) {
        let (keyspace_name, keys) = (keyspace_name(query).unwrap_or(""), Keys::Prefix(b""));
        let need = Need { role: Role::Scan, keyspace, keyspace_name, keys };
        rights.authorize(name_of(query), &need)?;
    }
    charge(router, rights, query, keyspace, bytes)
}

/// Checks a call's grants, charges it to its caller's limits, and binds it to both.
pub(super) fn check_call(
    router: &Router,
    rights: &Rights,
    keyspaces: &Keyspaces,
    Call { operation, bytes, ctx, .. }: &mut Call,
) -> Result<(), Fault> {
    use Operation::{FixVersion, ImportArc, PinVersion, Queue, Step};
    match &*operation {
        // Nodes send these to each other, and they affect all keyspaces of a shard.
        FixVersion(_) | PinVersion(_) | ImportArc(_) | Step(_) => {
            rights.authorize(name_of(operation), &Need::cluster(Role::Admin))?;
        }
        Queue(request) if request.waits() && !ctx.may_wait => {
            let message = "an operation in a pipeline cannot wait: call QueueService";
            return Err(Fault::invalid("wait_ms", message));
        }
        Queue(request) if request.kind.is_some() => {
            queue_keys::check_name("queue", request.queue(), queue_keys::NAME_MAX)?;
        }
        _ => check_count(operation)?,
    }
    keyspaces.parts(operation).try_for_each(|(part, id)| check_grants(rights, part, id))?;
    check_repeatable(operation)?;
    let is_divided = !keyspaces.shares.is_empty();
    for (part, id) in keyspaces.parts(operation) {
        charge(
            router,
            rights,
            part,
            id,
            if is_divided { part.encoded_len() as u64 } else { *bytes },
        )?;
    }
    if let Some(Some(id)) = request_id(operation) {
        rights.separate_id(id, ctx.id_secret);
    }
    if let Some(keyspace) = keyspaces.first.filter(|_| !is_divided && rights.is_restricted()) {
        ctx.keyspace_id = keyspace;
    }
    Ok(())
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
fn check_repeatable(operation: &Operation) -> Result<(), Fault> {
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

/// Charges an operation's request to the caller's limits, and to its keyspace's quota.
fn charge(
    router: &Router,
    rights: &Rights,
    operation: &Operation,
    keyspace: u32,
    bytes: u64,
) -> Result<(), Fault> {
    let operations = match operation {
        Operation::Write(write) => write.operations.len(),
        Operation::Commit(commit) => commit.items.len(),
        Operation::BatchGet(batch) => batch.keys.len(),
        _ => 1,
    };
    let name = keyspace_name(operation).unwrap_or("");
    let grows = grows(operation, names_consumers(router.map(), name));
    rights
        .charge(keyspace, (operations as u64, bytes), grows)
        .map_err(|fault| rights.report_refusal(name_of(operation), name, fault))
}
