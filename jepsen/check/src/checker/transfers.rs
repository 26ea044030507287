//! Checks transfers between entities: every view of all accounts sums to zero, each committed
//! transfer has pushed exactly one task, and the tasks explain the final balances.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FINAL_READ, LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const SUM: &str = "the balances of one version sum to zero";
const ONE_TASK: &str = "only a committed transfer pushes a task, and only one";
const EXPLAINED: &str = "the balances are those of the transfers that have a task";

/// A call of the transfer workload. All accounts begin at zero.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum TransferOp {
    /// Moves money, and pushes a task.
    Transfer {
        /// The task's unique body.
        task: u64,
        /// The account that pays.
        from: usize,
        /// The account that is paid.
        to: usize,
        /// The amount.
        amount: i64,
    },
    /// Reads all accounts at one version.
    Audit {
        /// The kind of read, such as a scan.
        by: String,
        /// The balances.
        balances: Vec<i64>,
    },
    /// Reads all accounts and tasks at one version, after the clients have stopped.
    Final {
        /// The balances.
        balances: Vec<i64>,
        /// The bodies of the tasks.
        tasks: Vec<u64>,
    },
}

/// Returns the violations in a history.
pub fn check(calls: &[Call<TransferOp>]) -> Vec<Violation> {
    let (mut found, mut last) = (Vec::new(), None);
    let mut report = |rule: &'static str, at: usize, why: String| {
        found.push(Violation { rule, key: "all".to_owned(), why, calls: vec![at as u64] });
    };
    for (at, call) in calls.iter().enumerate() {
        match &call.act {
            TransferOp::Audit { by, balances } if balances.iter().sum::<i64>() != 0 => {
                report(SUM, at, format!("{by} shows {balances:?}"));
            }
            TransferOp::Final { balances, tasks } => last = Some((at, balances, tasks)),
            _ => {}
        }
    }
    let Some((last, balances, tasks)) = last else {
        report(FINAL_READ, 0, "the history has no final read".to_owned());
        return found;
    };
    let mut pushed: BTreeMap<u64, i64> = BTreeMap::new();
    tasks.iter().for_each(|task| *pushed.entry(*task).or_default() += 1);
    let mut expected = vec![0; balances.len()];
    for (at, call) in calls.iter().enumerate() {
        let TransferOp::Transfer { task, from, to, amount } = call.act else { continue };
        let times = pushed.remove(&task).unwrap_or(0);
        if times == 0 && call.is_ok() {
            report(LOST, at, format!("task {task} is missing"));
        } else if times > i64::from(call.end != CallEnd::Fail) {
            report(ONE_TASK, at, format!("task {task} exists {times} times after {:?}", call.end));
        }
        expected[from] -= times * amount;
        expected[to] += times * amount;
    }
    if !pushed.is_empty() {
        report(ONE_TASK, last, format!("no transfer has the tasks {:?}", pushed.keys()));
    }
    if expected != *balances {
        report(EXPLAINED, last, format!("they are {balances:?} instead of {expected:?}"));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    fn rules(end: CallEnd, audit: [i64; 2], last: [i64; 2], tasks: &[u64]) -> Vec<&'static str> {
        let transfer = TransferOp::Transfer { task: 7, from: 0, to: 1, amount: 5 };
        let audit = TransferOp::Audit { by: "a scan".to_owned(), balances: audit.to_vec() };
        let last = TransferOp::Final { balances: last.to_vec(), tasks: tasks.to_vec() };
        let acts = [(end, transfer), (CallEnd::Ok, audit), (CallEnd::Ok, last)];
        let calls = acts.map(|(end, act)| call(1, [0, 1], end, act));
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn a_transfer_and_its_task_happen_together_and_once() {
        assert_eq!(rules(CallEnd::Ok, [0, 0], [-5, 5], &[7]), [""; 0]);
        assert_eq!(rules(CallEnd::Unknown, [0, 0], [0, 0], &[]), [""; 0]);
        assert_eq!(rules(CallEnd::Ok, [-5, 0], [-5, 5], &[7]), [SUM]);
        assert_eq!(rules(CallEnd::Ok, [0, 0], [0, 0], &[]), [LOST]);
        assert_eq!(rules(CallEnd::Fail, [0, 0], [-5, 5], &[7]), [ONE_TASK]);
        assert_eq!(rules(CallEnd::Unknown, [0, 0], [-10, 10], &[7, 7]), [ONE_TASK]);
        assert_eq!(rules(CallEnd::Unknown, [0, 0], [-5, 5], &[]), [EXPLAINED]);
    }
}
