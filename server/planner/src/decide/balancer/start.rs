//! Starts an automatic operation, with exponential backoff after failures.

use std::time::Duration;

use coracle_proto::v1;
use v1::{OperationKind, OperationState};

use crate::decide::operations::{self, OperationSpec};
use crate::operations_record::{Operations, is_active};
use crate::record_set::RecordSet;

/// Initial backoff after a failed operation; doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
/// Maximum backoff after a failed operation.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Returns the last finished operation of this kind and node.
pub(super) fn last_ended(
    operations: &Operations,
    kind: OperationKind,
    node: u64,
) -> Option<&v1::ClusterOperation> {
    let same = |op: &&v1::ClusterOperation| op.kind() == kind && op.node == node && !is_active(op);
    operations.list.iter().rev().find(same)
}

/// Returns the number of consecutive failures, or `None` during the backoff.
pub(super) fn check_backoff(
    operations: &Operations,
    kind: OperationKind,
    node: u64,
    now_ms: u64,
) -> Option<u32> {
    backoff_after(last_ended(operations, kind, node), now_ms)
}

/// Like [`check_backoff`], for the automatic balancing of a ring.
pub(super) fn check_balance_backoff(
    operations: &Operations,
    ring: u64,
    now_ms: u64,
) -> Option<u32> {
    let same = |op: &&v1::ClusterOperation| {
        op.kind() == OperationKind::Balance && op.ring == ring && !is_active(op)
    };
    backoff_after(operations.list.iter().rev().find(same), now_ms)
}

fn backoff_after(last: Option<&v1::ClusterOperation>, now_ms: u64) -> Option<u32> {
    let Some(failed) = last.filter(|last| last.state() == OperationState::Failed) else {
        return Some(0);
    };
    let wait = BACKOFF_MIN.saturating_mul(1 << failed.failures.min(16)).min(BACKOFF_MAX);
    let wait = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    (now_ms >= failed.ended_ms.saturating_add(wait)).then(|| failed.failures.saturating_add(1))
}

/// Starts an operation. A retry replaces its failed predecessor in the history.
pub(super) fn begin(records: &mut RecordSet, spec: OperationSpec, now_ms: u64) -> bool {
    let OperationSpec { kind, node, ring, failures, .. } = spec;
    if spec.moves.is_empty() && spec.transfers.is_empty() {
        return false;
    }
    let is_repair = kind == OperationKind::Repair;
    // Record the preemption even if the repair cannot start until the preempted operations end.
    let preempted = is_repair
        && operations::check_capacity(records, &spec).is_ok()
        && operations::preempt(&mut records.operations, kind, &spec.moves);
    match operations::begin(records, spec, now_ms) {
        Ok(id) => {
            let is_older = |op: &v1::ClusterOperation| {
                op.id != id
                    && (op.kind(), op.node, op.ring) == (kind, node, ring)
                    && op.state() == OperationState::Failed
            };
            records.operations.list.retain(|op| failures == 0 || !is_older(op));
            true
        }
        Err(why) => {
            tracing::debug!(?kind, node, why, "automatic operation not started");
            preempted
        }
    }
}
