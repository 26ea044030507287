//! Checks histories of append-only lists. An append rewrites the whole list with a compare-and-set.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{FINAL_READ, LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const ORDER: &str = "all readers of a list see one order";
const ONCE: &str = "an element is appended once";
const MONOTONIC: &str = "a list never gets shorter";
const REFUSED: &str = "a write that was refused is never seen";

/// An operation on a list.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListOp {
    /// Appends a unique element.
    Append {
        /// The list's number.
        list: u64,
        /// The element.
        element: u64,
    },
    /// Reads the list.
    Read {
        /// The list's number.
        list: u64,
        /// All elements, in order.
        elements: Vec<u64>,
    },
}

impl ListOp {
    fn list(&self) -> u64 {
        match self {
            ListOp::Append { list, .. } | ListOp::Read { list, .. } => *list,
        }
    }
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<ListOp>]) -> Vec<Violation> {
    let mut lists: BTreeMap<u64, Vec<(u64, &Call<ListOp>)>> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        lists.entry(call.act.list()).or_default().push((at as u64, call));
    }
    lists.iter().flat_map(|(list, calls)| check_one(*list, calls)).collect()
}

fn check_one(list: u64, calls: &[(u64, &Call<ListOp>)]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut add = |rule, why: String, calls: Vec<u64>| {
        violations.push(Violation { rule, key: format!("list {list}"), why, calls });
    };
    let reads: Vec<(u64, &Call<ListOp>, &[u64])> = calls
        .iter()
        .filter_map(|(at, call)| match &call.act {
            ListOp::Read { elements, .. } if call.is_ok() => Some((*at, *call, &elements[..])),
            _ => None,
        })
        .collect();
    let Some((longest_at, _, longest)) = reads.iter().max_by_key(|(.., elements)| elements.len())
    else {
        add(FINAL_READ, "the list was never read".to_owned(), Vec::new());
        return violations;
    };
    let mut indexes = BTreeMap::new();
    for (index, element) in longest.iter().enumerate() {
        if *indexes.entry(*element).or_insert(index) != index {
            add(ONCE, format!("{element} appears twice"), vec![*longest_at]);
        }
    }
    for (at, _, elements) in &reads {
        if !longest.starts_with(elements) {
            add(
                ORDER,
                format!("{elements:?} is not a prefix of {longest:?}"),
                vec![*at, *longest_at],
            );
        }
    }
    // Each response gives a lower bound on the list's length.
    let mut lengths: Vec<(u64, usize, u64)> = Vec::new();
    let mut sent = BTreeSet::new();
    for (at, call) in calls {
        let ListOp::Append { element, .. } = &call.act else { continue };
        sent.insert(*element);
        match (call.end, indexes.get(element)) {
            (CallEnd::Ok, Some(index)) => lengths.push((call.ended_us, index + 1, *at)),
            (CallEnd::Ok, None) => {
                add(LOST, format!("{element} is missing"), vec![*at, *longest_at])
            }
            (CallEnd::Fail, Some(_)) => add(REFUSED, element.to_string(), vec![*at, *longest_at]),
            _ => {}
        }
    }
    for element in indexes.keys().filter(|element| !sent.contains(element)) {
        add(ORDER, format!("{element} was never appended"), vec![*longest_at]);
    }
    lengths.extend(reads.iter().map(|(at, read, seen)| (read.ended_us, seen.len(), *at)));
    lengths.sort_unstable();
    let mut by_start = reads.clone();
    by_start.sort_by_key(|(_, read, _)| read.began_us);
    let (mut before, mut min_len) = (lengths.iter().peekable(), (0, 0));
    for (at, read, elements) in by_start {
        while let Some((_, length, by)) = before.next_if(|(ended, ..)| *ended < read.began_us) {
            min_len = min_len.max((*length, *by));
        }
        if elements.len() < min_len.0 {
            let why = format!("{} elements, previously {}", elements.len(), min_len.0);
            add(MONOTONIC, why, vec![min_len.1, at]);
        }
    }
    let last = reads.iter().map(|(_, read, _)| read.began_us).max().unwrap_or_default();
    if calls.iter().any(|(_, call)| {
        call.is_ok() && matches!(call.act, ListOp::Append { .. }) && call.ended_us >= last
    }) {
        add(FINAL_READ, "no read began after the last append".to_owned(), Vec::new());
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    fn violated_rules(first: &[u64], last: &[u64]) -> Vec<&'static str> {
        let append = |element| ListOp::Append { list: 1, element };
        let read = |elements: &[u64]| ListOp::Read { list: 1, elements: elements.to_vec() };
        let calls = [
            call(1, [1, 5], CallEnd::Ok, append(1)),
            call(2, [2, 30], CallEnd::Unknown, append(2)),
            call(2, [3, 4], CallEnd::Fail, append(3)),
            call(1, [6, 8], CallEnd::Ok, append(4)),
            call(1, [10, 20], CallEnd::Ok, read(first)),
            call(1, [40, 50], CallEnd::Ok, read(last)),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn lost_reordered_and_doubled_elements_are_found() {
        let fine = Vec::<&str>::new();
        assert_eq!(violated_rules(&[1, 4], &[1, 4]), fine);
        assert_eq!(
            violated_rules(&[1, 4], &[1, 4, 2]),
            fine,
            "the unknown append was applied late"
        );
        assert_eq!(violated_rules(&[1], &[1, 4]), [MONOTONIC]);
        assert_eq!(violated_rules(&[1, 4], &[4, 1, 2]), [ORDER]);
        assert_eq!(violated_rules(&[1], &[1]), [LOST]);
        assert_eq!(violated_rules(&[1, 4], &[1, 4, 3]), [REFUSED]);
        assert_eq!(violated_rules(&[1, 4], &[1, 4, 1]), [ONCE]);
        assert_eq!(violated_rules(&[1, 4], &[1, 4, 9]), [ORDER]);
    }

    #[test]
    fn missing_final_read_fails() {
        let calls = [call(1, [1, 5], CallEnd::Ok, ListOp::Append { list: 1, element: 1 })];
        assert_eq!(check(&calls)[0].rule, FINAL_READ);
    }
}
