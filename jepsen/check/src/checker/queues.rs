//! Checks histories of a work queue: no task is lost or invented, each lease has one holder, and a
//! task ends by one `done` or after ten attempts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const PUSHED: &str = "only pushed tasks are handed out";
const ONE_HOLDER: &str = "each attempt is handed out once";
const LEASE: &str = "only the holder of the current lease ends an attempt";
const DONE: &str = "a task that is done is gone";
const TEN: &str = "a task is dead after ten attempts, and no sooner";

/// Attempts after which a task or a subscription's change is given up.
pub const ATTEMPTS_MAX: u32 = 10;

/// An operation of the queue workload. A task is named by its body, a unique number.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueOp {
    /// Pushes a task.
    Push {
        /// The task.
        task: u64,
    },
    /// Takes a task.
    Take {
        /// The task.
        task: u64,
        /// The attempt, from 1.
        attempt: u32,
    },
    /// Ends an attempt. The call counts as failed if the lease was lost.
    End {
        /// The task.
        task: u64,
        /// The attempt.
        attempt: u32,
        /// Whether by `done`, and not by `retry_after`.
        is_done: bool,
    },
    /// Finds a task in the final read.
    Left {
        /// The task.
        task: u64,
        /// Its attempts.
        attempts: u32,
        /// Whether it is a dead letter.
        is_dead: bool,
    },
    /// Completes the final read.
    Final,
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<QueueOp>]) -> Vec<Violation> {
    if !calls.iter().any(|call| call.act == QueueOp::Final) {
        return vec![Violation::no_final_read("the remaining tasks were not read")];
    }
    let mut tasks: BTreeMap<u64, Vec<(u64, &Call<QueueOp>)>> = BTreeMap::new();
    for (at, call) in (0..).zip(calls).filter(|(_, call)| call.end != CallEnd::Fail) {
        match call.act {
            QueueOp::Push { task }
            | QueueOp::Take { task, .. }
            | QueueOp::End { task, .. }
            | QueueOp::Left { task, .. } => tasks.entry(task).or_default().push((at, call)),
            QueueOp::Final => {}
        }
    }
    let violations = tasks.into_iter().filter_map(|(task, of_task)| {
        let (indexes, of_task): (Vec<u64>, Vec<&Call<QueueOp>>) = of_task.into_iter().unzip();
        let rule = broken_rule(&of_task)?;
        let why = format!("{:?}", of_task.iter().map(|call| call.act).collect::<Vec<_>>());
        Some(Violation { rule, key: format!("task {task}"), why, calls: indexes })
    });
    violations.collect()
}

/// Checks the calls of one task that may have taken effect.
fn broken_rule(calls: &[&Call<QueueOp>]) -> Option<&'static str> {
    let Some(push) = calls.iter().find(|call| matches!(call.act, QueueOp::Push { .. })) else {
        return Some(PUSHED);
    };
    let mut takes: BTreeMap<u32, &Call<QueueOp>> = BTreeMap::new();
    let mut is_left = false;
    for call in calls.iter().copied() {
        match call.act {
            QueueOp::Take { attempt, .. } if attempt > ATTEMPTS_MAX => return Some(TEN),
            QueueOp::Take { attempt, .. } if takes.contains_key(&attempt) => {
                return Some(ONE_HOLDER);
            }
            QueueOp::Take { attempt, .. } => {
                takes.insert(attempt, call);
            }
            QueueOp::Left { attempts, is_dead: true, .. } if attempts != ATTEMPTS_MAX => {
                return Some(TEN);
            }
            QueueOp::Left { .. } => is_left = true,
            _ => {}
        }
    }
    let mut may_be_done = false;
    for call in calls.iter().copied() {
        let QueueOp::End { attempt, is_done, .. } = call.act else { continue };
        may_be_done |= is_done;
        let later: Vec<_> = takes.range(attempt + 1..).map(|(_, take)| *take).collect();
        if call.is_ok() && later.iter().any(|take| take.is_before(call)) {
            return Some(LEASE);
        }
        if call.is_ok() && is_done && (is_left || !later.is_empty()) {
            return Some(DONE);
        }
    }
    let exists = push.is_ok() || !takes.is_empty();
    (exists && !may_be_done && !is_left).then_some(LOST)
}
