//! Checks histories of a work queue: no task is lost or invented, each lease has one holder, and a
//! task ends by one `done` or after ten attempts. No attempt is skipped without a cause, and in the
//! end no due task is overlooked.
//!
//! Leases run by the cluster's time, which may jump. So the rule on their stored ends is exact, and
//! those on the harness's clock are coarse.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const PUSHED: &str = "only pushed tasks are handed out";
const ONE_HOLDER: &str = "each attempt is handed out once";
const HOLDER: &str = "only the holder of the current lease ends or extends an attempt";
const HIDDEN: &str = "no task is held by two workers within a lease";
const SKIPPED: &str = "only a take that is unknown or outlasts its lease skips an attempt";
const OVERLOOKED: &str = "no due task is overlooked";
const UNSEEN: &str = "a worker's task loses an attempt only if a handler has seen it";
const DONE: &str = "a task that is done is gone";
const TEN: &str = "a task is dead after ten attempts, and no sooner";

/// Attempts after which a task or a subscription's change is given up.
pub const ATTEMPTS_MAX: u32 = 10;
/// The most tasks of one take.
pub const TASKS_MAX: usize = 2;
/// The shortest lease of a take. Many end within a run, but most retries come well before that.
pub const LEASE: Duration = Duration::from_secs(3);
/// The lease of an extension. It ends after that of its take, whatever the clocks do.
pub const EXTENSION: Duration = Duration::from_secs(6);
/// Time by which the cluster's time may gain on the harness's: twice the bound of a clock's offset,
/// and as much as that bound for the error of the median.
pub const SLACK: Duration = Duration::from_millis(1_500);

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
    /// Asks for tasks, and may have taken some that it has not received: its outcome is unknown, or
    /// it took so long that their leases may have ended before its retry.
    Doubt,
    /// Extends a lease. The call counts as failed if the lease was lost.
    Extend {
        /// The task.
        task: u64,
        /// The attempt.
        attempt: u32,
    },
    /// Reads the stored end of a lease, after its take or its extension.
    Lease {
        /// The task.
        task: u64,
        /// The attempt.
        attempt: u32,
        /// The end, in the cluster's time.
        end_ms: u64,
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
    /// Finds a task that has stayed due while the final read took all that it could get.
    Overlooked {
        /// The task.
        task: u64,
    },
    /// Runs the handler for a task with one attempt. Those have a queue of their own.
    Handle {
        /// The task.
        task: u64,
    },
    /// Ends a worker of that queue, which may still be taking one task.
    Abandon,
    /// Finds a task of that queue in the final read that has lost its attempt.
    Spent {
        /// The task.
        task: u64,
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
            | QueueOp::Extend { task, .. }
            | QueueOp::Lease { task, .. }
            | QueueOp::End { task, .. }
            | QueueOp::Overlooked { task }
            | QueueOp::Left { task, .. } => tasks.entry(task).or_default().push((at, call)),
            QueueOp::Doubt | QueueOp::Final => {}
            QueueOp::Handle { .. } | QueueOp::Abandon | QueueOp::Spent { .. } => {}
        }
    }
    let skips = tasks.iter().flat_map(|(task, of_task)| skips(*task, of_task));
    let skipping = unexplained(skips.collect(), calls);
    let violations = tasks.into_iter().filter_map(|(task, of_task)| {
        let (indexes, of_task): (Vec<u64>, Vec<&Call<QueueOp>>) = of_task.into_iter().unzip();
        let rule = broken_rule(&of_task).or(skipping.contains(&task).then_some(SKIPPED))?;
        let why = format!("{:?}", of_task.iter().map(|call| call.act).collect::<Vec<_>>());
        Some(Violation { rule, key: format!("task {task}"), why, calls: indexes })
    });
    violations.chain(unseen(calls)).collect()
}

/// Finds the tasks that have lost their only attempt unseen, unless abandoned workers explain all.
fn unseen(calls: &[Call<QueueOp>]) -> Option<Violation> {
    let (mut handled, mut spent, mut abandoned) = (BTreeSet::new(), BTreeMap::new(), 0);
    for (at, call) in (0..).zip(calls) {
        match call.act {
            QueueOp::Handle { task } => _ = handled.insert(task),
            QueueOp::Spent { task } => _ = spent.insert(task, at),
            QueueOp::Abandon => abandoned += 1,
            _ => {}
        }
    }
    spent.retain(|task, _| !handled.contains(task));
    (spent.len() > abandoned).then(|| Violation {
        rule: UNSEEN,
        key: format!("tasks {:?}", spent.keys()),
        why: format!("no handler has run, and only {abandoned} workers have ended within a take"),
        calls: spent.into_values().collect(),
    })
}

/// An attempt that no worker has received, with the times between which it was made.
struct Skip {
    task: u64,
    from_us: u64,
    until_us: u64,
}

/// Returns the attempts at a task that lie between the recorded ones.
fn skips(task: u64, calls: &[(u64, &Call<QueueOp>)]) -> Vec<Skip> {
    // The attempts before each call, and after it.
    let counted = calls.iter().filter_map(|(_, call)| match call.act {
        QueueOp::Push { .. } => Some((0, 0, *call)),
        QueueOp::Take { attempt, .. } => Some((attempt.saturating_sub(1), attempt, *call)),
        QueueOp::Left { attempts, .. } => Some((attempts, attempts, *call)),
        _ => None,
    });
    let mut counted: Vec<_> = counted.filter(|(_, after, _)| *after <= ATTEMPTS_MAX).collect();
    counted.sort_by_key(|(before, after, _)| (*before, *after));
    let between = counted.windows(2).flat_map(|pair| {
        let ((_, made, earlier), (expected, _, later)) = (pair[0], pair[1]);
        let (from_us, until_us) = (earlier.began_us, later.ended_us);
        (made..expected).map(move |_| Skip { task, from_us, until_us })
    });
    between.collect()
}

/// Returns the tasks with a skip that no doubtful take explains. Each explains [`TASKS_MAX`].
fn unexplained(mut skips: Vec<Skip>, calls: &[Call<QueueOp>]) -> BTreeSet<u64> {
    let doubts =
        calls.iter().filter(|call| call.act == QueueOp::Doubt && call.end != CallEnd::Fail);
    let mut causes: Vec<(u64, u64)> = doubts
        .map(|call| (call.began_us, if call.is_ok() { call.ended_us } else { u64::MAX }))
        .flat_map(|span| [span; TASKS_MAX])
        .collect();
    // Serving the earliest skip by the cause that ends first leaves the most for the others.
    causes.sort_by_key(|(_, until_us)| *until_us);
    skips.sort_by_key(|skip| skip.until_us);
    skips.retain(|skip| {
        let fits = |&(from, until): &(u64, u64)| from <= skip.until_us && skip.from_us <= until;
        causes.iter().position(fits).map(|at| causes.remove(at)).is_none()
    });
    skips.iter().map(|skip| skip.task).collect()
}

/// Returns whether `next`, the take of the attempt `later`, came within the lease of `held`.
fn is_early(calls: &[&Call<QueueOp>], held: u32, (later, next): (u32, &Call<QueueOp>)) -> bool {
    let lasts = |call: &Call<QueueOp>, lease: Duration| {
        next.ended_us < call.began_us + (lease - SLACK).as_micros() as u64
    };
    let (mut is_early, mut end_ms, mut taken_ms) = (false, 0, u64::MAX);
    for call in calls {
        match call.act {
            QueueOp::End { attempt, .. } if attempt == held && !next.is_before(call) => {
                return false;
            }
            QueueOp::Take { attempt, .. } if attempt == held => is_early |= lasts(call, LEASE),
            QueueOp::Extend { attempt, .. } if attempt == held && call.is_ok() => {
                is_early |= lasts(call, EXTENSION);
            }
            QueueOp::Lease { attempt, end_ms: seen_ms, .. } if attempt == held => {
                end_ms = end_ms.max(seen_ms);
            }
            QueueOp::Lease { attempt, end_ms: seen_ms, .. } if attempt == later => {
                taken_ms = taken_ms.min(seen_ms.saturating_sub(LEASE.as_millis() as u64));
            }
            _ => {}
        }
    }
    is_early || taken_ms < end_ms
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
            QueueOp::Overlooked { .. } => return Some(OVERLOOKED),
            _ => {}
        }
    }
    let mut may_be_done = false;
    for call in calls.iter().copied() {
        let (attempt, is_done) = match call.act {
            QueueOp::End { attempt, is_done, .. } => (attempt, is_done),
            QueueOp::Extend { attempt, .. } => (attempt, false),
            _ => continue,
        };
        may_be_done |= is_done;
        let later: Vec<_> = takes.range(attempt + 1..).map(|(_, take)| *take).collect();
        if call.is_ok() && later.iter().any(|take| take.is_before(call)) {
            return Some(HOLDER);
        }
        if call.is_ok() && is_done && (is_left || !later.is_empty()) {
            return Some(DONE);
        }
    }
    let mut pairs = takes.keys().zip(takes.iter().skip(1));
    if pairs.any(|(held, (later, next))| is_early(calls, *held, (*later, next))) {
        return Some(HIDDEN);
    }
    let exists = push.is_ok() || !takes.is_empty();
    (exists && !may_be_done && !is_left).then_some(LOST)
}
