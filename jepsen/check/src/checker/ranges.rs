//! Checks histories of ranges that are deleted in steps while other clients write into them. Each
//! key is written once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const DELETED: &str = "a delete-range removes all earlier writes";
const UNWRITTEN: &str = "only written data is read";

/// An operation on a range.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RangeOp {
    /// Writes a key that no other operation writes.
    Write {
        /// The range's number.
        range: u64,
        /// The key's number.
        key: u64,
    },
    /// Deletes all keys in a range.
    Clear {
        /// The range's number.
        range: u64,
        /// When the client learned that the fence was fixed: later writes survive. If it never did,
        /// the time at which the call ended.
        fixed_us: u64,
    },
    /// Reads a range.
    Scan {
        /// The range's number.
        range: u64,
        /// The numbers of the returned keys.
        keys: Vec<u64>,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<RangeOp>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut writes: BTreeMap<(u64, u64), (u64, &Call<RangeOp>)> = BTreeMap::new();
    let mut clears: Vec<Clear<'_>> = Vec::new();
    for (at, call) in (0..).zip(calls) {
        match call.act {
            RangeOp::Write { range, key } => drop(writes.insert((range, key), (at, call))),
            RangeOp::Clear { range, fixed_us } => clears.push(Clear { at, range, fixed_us, call }),
            RangeOp::Scan { .. } => {}
        }
    }
    let mut scans = 0;
    for (at, scan) in (0..).zip(calls).filter(|(_, call)| call.is_ok()) {
        let RangeOp::Scan { range, keys } = &scan.act else { continue };
        scans += 1;
        let mut add = |rule, key: u64, why: &str, calls| {
            let key = format!("key {range}/{key}");
            violations.push(Violation { rule, key, why: why.to_owned(), calls });
        };
        let of_range = || clears.iter().filter(|clear| clear.range == *range);
        for key in keys {
            let written = writes.get(&(*range, *key));
            let sent = written
                .filter(|(_, write)| write.end != CallEnd::Fail && write.began_us <= scan.ended_us);
            let Some((by, write)) = sent else {
                add(UNWRITTEN, *key, "the key was never written", vec![at]);
                continue;
            };
            // A write with unknown outcome may have been applied later.
            let mut covering = of_range().filter(|clear| {
                write.is_ok()
                    && clear.call.is_ok()
                    && write.is_before(clear.call)
                    && clear.call.is_before(scan)
            });
            if let Some(clear) = covering.next() {
                add(DELETED, *key, "the key still exists", vec![*by, clear.at, at]);
            }
        }
        for ((_, key), (by, write)) in writes.range((*range, 0)..=(*range, u64::MAX)) {
            let is_missing = write.is_ok() && write.is_before(scan) && !keys.contains(key);
            let may_be_deleted = |clear: &Clear<'_>| {
                clear.call.began_us <= scan.ended_us && write.began_us <= clear.fixed_us
            };
            if is_missing && !of_range().any(may_be_deleted) {
                add(LOST, *key, "no delete-range explains the missing key", vec![*by, at]);
            }
        }
    }
    if scans == 0 {
        violations.push(Violation::no_final_read("there are no scans"));
    }
    violations
}

struct Clear<'a> {
    at: u64,
    range: u64,
    fixed_us: u64,
    call: &'a Call<RangeOp>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::FINAL_READ;
    use crate::history::calls::call;

    /// Writes key 1, deletes its range, writes key 2 during the delete, then scans.
    fn violated_rules(deleted: CallEnd, keys: &[u64]) -> Vec<&'static str> {
        let write = |key| RangeOp::Write { range: 7, key };
        let calls = [
            call(2, [1, 2], CallEnd::Ok, write(1)),
            call(1, [3, 10], deleted, RangeOp::Clear { range: 7, fixed_us: 5 }),
            call(2, [6, 7], CallEnd::Ok, write(2)),
            call(2, [8, 9], CallEnd::Fail, write(3)),
            call(1, [11, 12], CallEnd::Ok, RangeOp::Scan { range: 7, keys: keys.to_vec() }),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn surviving_and_wrongly_deleted_keys_are_found() {
        let fine = Vec::<&str>::new();
        assert_eq!(violated_rules(CallEnd::Ok, &[2]), fine);
        assert_eq!(violated_rules(CallEnd::Ok, &[1, 2]), [DELETED]);
        assert_eq!(violated_rules(CallEnd::Ok, &[]), [LOST], "key 2 was written after the fence");
        assert_eq!(
            violated_rules(CallEnd::Unknown, &[1, 2]),
            fine,
            "the delete-range did not finish"
        );
        assert_eq!(violated_rules(CallEnd::Unknown, &[2]), fine);
        assert_eq!(violated_rules(CallEnd::Ok, &[2, 3]), [UNWRITTEN], "the write was refused");
        assert_eq!(check(&[])[0].rule, FINAL_READ);
    }
}
