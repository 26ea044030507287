//! Writes accesses to data into the audit log.

use bytes::Bytes;
use coracle_proto::queue_keys;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::{self, Role};
use coracle_server_security::access::{DataResult, Keys, Rights};

use super::grants::{for_each_need, keyspace_name};
use crate::call::fields::{is_write, name_of};

/// Returns whether a rule audits an operation. A write that needs `read` or `scan` counts as a
/// read too, because it reveals what is stored.
pub(super) fn is_audited(rights: &Rights, operation: &Operation, keyspace: u32) -> bool {
    let stop_at_read = |role: Role, _: Keys<'_>| if role == Role::Write { Ok(()) } else { Err(()) };
    rights.audits(keyspace, is_write(operation))
        || (rights.audits(keyspace, false) && for_each_need(operation, stop_at_read).is_err())
}

/// An operation that is audited when this is dropped: a write outlives a caller that cancels it.
pub(super) struct PendingAudit<'a> {
    rights: &'a Rights,
    operation: Operation,
    result: DataResult,
}

impl<'a> PendingAudit<'a> {
    pub(super) fn new(rights: &'a Rights, operation: &Operation) -> PendingAudit<'a> {
        let result =
            DataResult::Failed(Fault::new(Reason::OutcomeUnknown, "the caller disconnected"));
        PendingAudit { rights, operation: operation.clone(), result }
    }

    /// Sets the result that the audit log gets.
    pub(super) fn record(&mut self, served: &Result<Answer, Fault>) {
        self.result = match served {
            Ok(
                Answer::Put(v1::PutResponse { applied: false, .. })
                | Answer::Delete(v1::DeleteResponse { applied: false, .. })
                | Answer::Write(v1::WriteResponse { applied: false, .. })
                | Answer::Queue(v1::QueueResponse { applied: false, .. })
                | Answer::Commit(v1::CommitResponse { applied: false, .. }),
            ) => DataResult::ConditionFailed,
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

/// Writes an operation's keys to the audit log; for a range, its start, end and prefix; for an
/// append, its prefix and counter.
pub(super) fn audit(rights: &Rights, operation: &Operation, result: &DataResult) {
    let of_scan = |scan: &v1::ScanRequest| [&scan.start, &scan.end, &scan.prefix].map(Bytes::clone);
    let of_part = |part: &v1::Operation| match &part.kind {
        Some(v1::operation::Kind::Append(it)) => vec![part.key.clone(), it.counter.clone()],
        _ => vec![part.key.clone()],
    };
    let keys = match operation {
        Operation::Get(v1::GetRequest { key, .. })
        | Operation::Put(v1::PutRequest { key, .. })
        | Operation::Delete(v1::DeleteRequest { key, .. }) => vec![key.clone()],
        Operation::BatchGet(batch) => batch.keys.clone(),
        Operation::Write(write) => write.operations.iter().flat_map(of_part).collect(),
        Operation::Scan(scan) => of_scan(scan).to_vec(),
        Operation::FixVersion(fix) => fix.page.as_deref().into_iter().flat_map(of_scan).collect(),
        Operation::DeleteRange(it) => [&it.start, &it.end, &it.prefix].map(Bytes::clone).to_vec(),
        Operation::Commit(commit) => {
            let keys_of = |item: &v1::CommitItem| match &item.kind {
                Some(Kind::Operation(part)) => of_part(part),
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
