//! Checks counter histories: reads, and increments by one that return the new value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FINAL_READ, LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const ONCE: &str = "an increment counts once";
const MONOTONIC: &str = "a counter never decreases";

/// An operation on a counter.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CounterOp {
    /// Adds one.
    Add {
        /// The counter's number.
        key: u64,
        /// The returned value; 0 without a response.
        value: u64,
    },
    /// Reads the counter.
    Read {
        /// The counter's number.
        key: u64,
        /// The value read.
        value: u64,
    },
}

impl CounterOp {
    fn key(self) -> u64 {
        match self {
            CounterOp::Add { key, .. } | CounterOp::Read { key, .. } => key,
        }
    }
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<CounterOp>]) -> Vec<Violation> {
    let mut keys: BTreeMap<u64, Vec<(u64, &Call<CounterOp>)>> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        keys.entry(call.act.key()).or_default().push((at as u64, call));
    }
    keys.iter().flat_map(|(key, calls)| check_one(*key, calls)).collect()
}

fn check_one(key: u64, calls: &[(u64, &Call<CounterOp>)]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut add = |rule, why: String, calls: Vec<u64>| {
        violations.push(Violation { rule, key: key.to_string(), why, calls });
    };
    let count = |end: CallEnd| {
        let adds = calls.iter().filter(|(_, call)| matches!(call.act, CounterOp::Add { .. }));
        adds.filter(|(_, call)| call.end == end).count() as u64
    };
    let (acknowledged, unknown) = (count(CallEnd::Ok), count(CallEnd::Unknown));
    // Walk responses by end time and calls by start time, to find the highest value returned before
    // each call.
    let mut by_end: Vec<_> = calls.iter().filter(|(_, call)| call.is_ok()).collect();
    let mut by_start = by_end.clone();
    by_end.sort_by_key(|(_, call)| call.ended_us);
    by_start.sort_by_key(|(_, call)| call.began_us);
    let (mut by_end, mut highest) = (by_end.into_iter().peekable(), (0, 0));
    let mut returned: BTreeMap<u64, u64> = BTreeMap::new();
    for (at, call) in by_start {
        while let Some((by, before)) = by_end.next_if(|(_, before)| before.is_before(call)) {
            let (CounterOp::Add { value, .. } | CounterOp::Read { value, .. }) = before.act;
            highest = highest.max((value, *by));
        }
        let (value, min) = match call.act {
            CounterOp::Add { value, .. } => (value, highest.0 + 1),
            CounterOp::Read { value, .. } => (value, highest.0),
        };
        if value < min {
            let why = format!("returned {value} after {} had been returned", highest.0);
            add(MONOTONIC, why, vec![highest.1, *at]);
        }
        if let CounterOp::Add { value, .. } = call.act
            && let Some(other) = returned.insert(value, *at)
        {
            add(ONCE, format!("two increments returned {value}"), vec![other, *at]);
        }
    }
    let last = calls.iter().filter(|(_, call)| call.is_ok()).max_by_key(|(_, call)| call.began_us);
    let adds = || calls.iter().filter(|(_, call)| matches!(call.act, CounterOp::Add { .. }));
    match last {
        Some((at, last))
            if adds().all(|(_, add)| !add.is_ok() || add.is_before(last))
                && let CounterOp::Read { value, .. } = last.act =>
        {
            let why = format!("{value}; {acknowledged} acknowledged, {unknown} unknown");
            if value < acknowledged {
                add(LOST, why, vec![*at]);
            } else if value > acknowledged + unknown {
                add(ONCE, why, vec![*at]);
            }
        }
        _ => add(FINAL_READ, "no read began after the last increment".to_owned(), Vec::new()),
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    /// Checks two acknowledged increments, one with unknown outcome, and a final read.
    fn violated_rules(second: u64, last: u64) -> Vec<&'static str> {
        let add = |value| CounterOp::Add { key: 7, value };
        let calls = [
            call(1, [1, 5], CallEnd::Ok, add(1)),
            call(2, [2, 30], CallEnd::Unknown, add(0)),
            call(2, [3, 4], CallEnd::Fail, add(0)),
            call(1, [9, 20], CallEnd::Ok, add(second)),
            call(1, [40, 50], CallEnd::Ok, CounterOp::Read { key: 7, value: last }),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn the_sum_is_exact() {
        let fine = Vec::<&str>::new();
        assert_eq!(violated_rules(2, 2), fine);
        assert_eq!(violated_rules(3, 3), fine, "the unknown write was applied");
        assert_eq!(violated_rules(2, 3), fine, "the unknown write was applied later");
        assert_eq!(violated_rules(2, 4), [ONCE]);
        assert_eq!(violated_rules(2, 1), [MONOTONIC, LOST]);
        assert_eq!(violated_rules(1, 2), [MONOTONIC, ONCE]);
    }

    #[test]
    fn missing_final_read_fails() {
        let calls = [call(1, [1, 5], CallEnd::Ok, CounterOp::Add { key: 7, value: 1 })];
        assert_eq!(check(&calls)[0].rule, FINAL_READ);
    }
}
