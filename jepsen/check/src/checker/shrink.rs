//! Minimizes a non-linearizable history. Removes only operations whose removal keeps a linearizable
//! history linearizable, so the remainder is a counterexample by itself. `search` does the
//! checking.

use std::collections::BTreeSet;

use super::search::check_key;
use crate::history::{Action, Operation, Outcome, Response};

/// Maximum number of removal attempts. Beyond it the result is still a counterexample, but not
/// minimal.
const TRIALS_MAX: usize = 20_000;

/// Returns the smallest non-linearizable subset found, sorted by start and without unneeded
/// conditions. `operations` must be a non-linearizable history of one key.
pub fn shrink(operations: &[Operation]) -> Vec<Operation> {
    let mut kept = operations.to_vec();
    cut_tail(&mut kept);
    let (mut size, mut trials) = (kept.len() / 2, 0);
    while size > 0 {
        let (mut from, mut shrunk) = (0, false);
        while from < kept.len() && trials < TRIALS_MAX {
            trials += 1;
            let removed: BTreeSet<usize> = (from..(from + size).min(kept.len())).collect();
            let trial = without(&kept, removed);
            if is_counterexample(&trial) {
                (kept, shrunk) = (trial, true);
            } else {
                from += size;
            }
        }
        // One removal may enable another.
        if !shrunk || size > 1 {
            size /= 2;
        }
    }
    kept
}

fn is_counterexample(operations: &[Operation]) -> bool {
    check_key(String::new(), operations).is_some_and(|found| found.call.is_some())
}

/// Drops the operations that started after the offending response.
fn cut_tail(operations: &mut Vec<Operation>) {
    let culprit = check_key(String::new(), operations).and_then(|found| found.call);
    let end = operations.iter().find(|op| Some(op.call) == culprit).map(|op| op.end);
    if let Some(end) = end {
        operations.retain(|op| op.begin < end);
        // Operations that complete later are still pending at that point.
        for op in operations.iter_mut().filter(|op| op.end > end) {
            if op.action.value().is_some() || op.action.is_delete() {
                (op.outcome, op.end) = (unless_failed(&op.outcome), usize::MAX);
            }
        }
        operations.retain(|op| op.end <= end || op.outcome == Outcome::Unknown);
    }
}

fn unless_failed(outcome: &Outcome) -> Outcome {
    if *outcome == Outcome::Fail { Outcome::Fail } else { Outcome::Unknown }
}

/// Removes some operations and the reads that depend on them: reads of a removed write's value,
/// and, with a removed delete, reads of an absent key. A dependent write stays but loses its
/// condition.
fn without(operations: &[Operation], mut removed: BTreeSet<usize>) -> Vec<Operation> {
    let mut values = BTreeSet::new();
    let mut versions = BTreeSet::new();
    let mut deletes = false;
    for op in removed.iter().map(|at| &operations[*at]) {
        values.extend(op.action.value());
        deletes |= op.action.is_delete();
        if let Outcome::Ok(Response::Written { version, .. }) = op.outcome {
            versions.insert(version);
        }
    }
    for (at, op) in operations.iter().enumerate() {
        if let Outcome::Ok(Response::Read { seen, .. } | Response::Mismatch { seen, .. }) =
            &op.outcome
            && seen.as_ref().map_or(deletes, |seen| {
                values.contains(seen.value.as_str()) || versions.contains(&seen.version)
            })
        {
            removed.insert(at);
        }
    }
    let kept = operations.iter().enumerate().filter(|(at, _)| !removed.contains(at));
    let mut kept: Vec<Operation> = kept.map(|(_, op)| op.clone()).collect();
    for op in &mut kept {
        let is_refused = matches!(op.outcome, Outcome::Ok(Response::Mismatch { .. }));
        let drops_condition = match &op.action {
            Action::PutIfVersion { version, .. } => versions.contains(version),
            Action::PutIfAbsent { .. } => deletes,
            _ => false,
        };
        if drops_condition && !is_refused {
            let value = op.action.value().unwrap_or_default().to_owned();
            op.action = Action::Put { value };
        }
    }
    kept
}
