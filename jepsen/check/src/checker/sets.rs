//! Checks histories of a grow-only set: each element is added once, and the whole set is read
//! periodically.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const STAYS: &str = "an element that was seen stays";
const REFUSED: &str = "a write that was refused is never seen";
const UNWRITTEN: &str = "only written data is read";

/// An operation on the set.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SetOp {
    /// Adds a unique element.
    Add(u64),
    /// Reads all elements.
    Read(Vec<u64>),
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<SetOp>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut adds: BTreeMap<u64, usize> = BTreeMap::new();
    // By element: the time from which every read must return it, and the call that proves this.
    let mut present_since: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        match &call.act {
            SetOp::Add(element) => {
                adds.insert(*element, at);
                if call.is_ok() {
                    present_since.entry(*element).or_insert((call.ended_us, at));
                }
            }
            SetOp::Read(elements) if call.is_ok() => {
                for element in elements {
                    let earliest = present_since.entry(*element).or_insert((call.ended_us, at));
                    *earliest = (*earliest).min((call.ended_us, at));
                }
            }
            SetOp::Read(_) => {}
        }
    }
    let mut reported = BTreeSet::new();
    let mut add = |rule, element: u64, why: String, calls: Vec<u64>| {
        if reported.insert((rule, element)) {
            violations.push(Violation { rule, key: element.to_string(), why, calls });
        }
    };
    for (at, read) in calls.iter().enumerate().filter(|(_, call)| call.is_ok()) {
        let SetOp::Read(elements) = &read.act else { continue };
        let returned: BTreeSet<u64> = elements.iter().copied().collect();
        for (element, (since, by)) in &present_since {
            if *since < read.began_us && !returned.contains(element) {
                let rule = if matches!(calls[*by].act, SetOp::Add(_)) { LOST } else { STAYS };
                let why = "a later read does not return the element".to_owned();
                add(rule, *element, why, vec![*by as u64, at as u64]);
            }
        }
        for element in returned {
            match adds.get(&element).map(|add| (*add, &calls[*add])) {
                Some((by, call)) if call.end == CallEnd::Fail => {
                    add(REFUSED, element, String::new(), vec![by as u64, at as u64]);
                }
                Some((_, call)) if call.began_us <= read.ended_us => {}
                _ => add(
                    UNWRITTEN,
                    element,
                    "the element was never added".to_owned(),
                    vec![at as u64],
                ),
            }
        }
    }
    let last = calls.iter().rfind(|call| call.is_ok() && matches!(call.act, SetOp::Read(_)));
    let is_add = |call: &&Call<SetOp>| call.is_ok() && matches!(call.act, SetOp::Add(_));
    let has_final_read =
        last.is_some_and(|last| calls.iter().filter(is_add).all(|add| add.is_before(last)));
    if !has_final_read {
        violations
            .push(Violation::no_final_read("no read began after the last element had been added"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::FINAL_READ;
    use crate::history::calls::call;

    fn good() -> Vec<Call<SetOp>> {
        vec![
            call(1, [1, 5], CallEnd::Ok, SetOp::Add(1)),
            call(2, [2, 30], CallEnd::Unknown, SetOp::Add(2)),
            call(2, [3, 4], CallEnd::Fail, SetOp::Add(3)),
            call(1, [8, 12], CallEnd::Ok, SetOp::Read(vec![1])),
            call(1, [9, 20], CallEnd::Ok, SetOp::Add(4)),
            call(1, [40, 50], CallEnd::Ok, SetOp::Read(vec![1, 2, 4])),
        ]
    }

    /// Returns the rules that a valid history violates if its final read returns `elements`.
    fn violated_rules(elements: &[u64]) -> Vec<&'static str> {
        let mut calls = good();
        calls[5].act = SetOp::Read(elements.to_vec());
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn lost_refused_and_unwritten_elements_are_found() {
        assert_eq!(check(&good()), []);
        assert_eq!(
            violated_rules(&[1, 4]),
            Vec::<&str>::new(),
            "the unknown write need not be applied"
        );
        assert_eq!(violated_rules(&[1, 2]), [LOST]);
        assert_eq!(violated_rules(&[1, 3, 4]), [REFUSED]);
        assert_eq!(violated_rules(&[1, 4, 9]), [UNWRITTEN]);
        assert_eq!(check(&good()[..5])[0].rule, FINAL_READ);
    }

    #[test]
    fn observed_element_must_stay() {
        let mut calls = good();
        calls[3].act = SetOp::Read(vec![1, 2]);
        calls[5].act = SetOp::Read(vec![1, 4]);
        assert_eq!(check(&calls)[0].rule, STAYS);
    }
}
