//! Checks session histories: each client writes increasing numbers to its own keys and reads all
//! keys from any replica.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Violation;
use crate::history::calls::{Call, CallEnd};

const MONOTONIC: &str = "session reads are monotonic";
const READ_YOUR_WRITES: &str = "a session reads its own writes";
const UNWRITTEN: &str = "only written data is read";

/// An operation in a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SessionOp {
    /// Writes the next number.
    Write {
        /// The key's number.
        key: u64,
        /// The value; higher than all earlier values of the key.
        number: u64,
    },
    /// Reads a key.
    Read {
        /// The key's number.
        key: u64,
        /// The value read; 0 if absent.
        number: u64,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it. Each client's calls must
/// be sequential.
pub fn check(calls: &[Call<SessionOp>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut writes: BTreeMap<(u64, u64), &Call<SessionOp>> = BTreeMap::new();
    for call in calls {
        if let SessionOp::Write { key, number } = call.act {
            writes.insert((key, number), call);
        }
    }
    let mut reads = 0;
    // By client and key: the newest value seen, and whether the client wrote it itself.
    let mut newest_seen: BTreeMap<(u32, u64), (u64, bool, u64)> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.is_ok()) {
        let at = at as u64;
        let (key, number, wrote) = match call.act {
            SessionOp::Write { key, number } => (key, number, true),
            SessionOp::Read { key, number } => (key, number, false),
        };
        let newest = newest_seen.entry((call.client, key)).or_default();
        if !wrote {
            reads += 1;
            let mut add = |rule, why, calls| {
                violations.push(Violation { rule, key: format!("key {key}"), why, calls });
            };
            if number < newest.0 {
                let rule = if newest.1 { READ_YOUR_WRITES } else { MONOTONIC };
                add(rule, format!("read {number} after seeing {}", newest.0), vec![newest.2, at]);
            }
            let write = writes.get(&(key, number));
            let sent = |write: &&Call<SessionOp>| {
                write.end != CallEnd::Fail && write.began_us <= call.ended_us
            };
            if number != 0 && !write.is_some_and(sent) {
                add(UNWRITTEN, format!("{number} was never written"), vec![at]);
            }
        }
        if number > newest.0 {
            *newest = (number, wrote, at);
        }
    }
    if reads == 0 {
        violations.push(Violation::no_final_read("there are no reads"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::FINAL_READ;
    use crate::history::calls::call;

    fn violated_rules(reads: [u64; 3]) -> Vec<&'static str> {
        let read = |number| SessionOp::Read { key: 7, number };
        let write = |number| SessionOp::Write { key: 7, number };
        let calls = [
            call(1, [1, 2], CallEnd::Ok, write(1)),
            call(1, [3, 4], CallEnd::Ok, write(2)),
            call(1, [5, 6], CallEnd::Ok, read(reads[0])),
            call(1, [7, 8], CallEnd::Fail, write(3)),
            call(2, [9, 10], CallEnd::Ok, read(reads[1])),
            call(2, [11, 12], CallEnd::Ok, read(reads[2])),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn non_monotonic_sessions_are_found() {
        let fine = Vec::<&str>::new();
        assert_eq!(violated_rules([2, 0, 1]), fine, "another session may be behind");
        assert_eq!(violated_rules([1, 0, 1]), [READ_YOUR_WRITES]);
        assert_eq!(violated_rules([2, 2, 1]), [MONOTONIC]);
        assert_eq!(violated_rules([2, 2, 3]), [UNWRITTEN], "the write was refused");
        assert_eq!(violated_rules([2, 2, 9]), [UNWRITTEN]);
        assert_eq!(check(&[])[0].rule, FINAL_READ);
    }
}
