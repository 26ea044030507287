//! Checks session histories: each client writes increasing numbers to its own keys and reads all
//! keys from any replica.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{UNSEEN, Violation};
use crate::history::calls::{Call, End};

const BACK: &str = "session reads are monotonic";
const OWN: &str = "a session reads its own writes";
const FOREIGN: &str = "only written data is read";

/// An operation in a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Act {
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
pub fn check(calls: &[Call<Act>]) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut writes: BTreeMap<(u64, u64), &Call<Act>> = BTreeMap::new();
    for call in calls {
        if let Act::Write { key, number } = call.act {
            writes.insert((key, number), call);
        }
    }
    let mut reads = 0;
    // By client and key: the newest value seen, and whether the client wrote it itself.
    let mut known: BTreeMap<(u32, u64), (u64, bool, u64)> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.is_ok()) {
        let at = at as u64;
        let (key, number, wrote) = match call.act {
            Act::Write { key, number } => (key, number, true),
            Act::Read { key, number } => (key, number, false),
        };
        let newest = known.entry((call.client, key)).or_default();
        if !wrote {
            reads += 1;
            let mut add = |rule, why, calls| {
                found.push(Violation { rule, key: format!("key {key}"), why, calls });
            };
            if number < newest.0 {
                let rule = if newest.1 { OWN } else { BACK };
                add(rule, format!("read {number} after seeing {}", newest.0), vec![newest.2, at]);
            }
            let write = writes.get(&(key, number));
            let sent =
                |write: &&Call<Act>| write.end != End::Fail && write.began_us <= call.ended_us;
            if number != 0 && !write.is_some_and(sent) {
                add(FOREIGN, format!("{number} was never written"), vec![at]);
            }
        }
        if number > newest.0 {
            *newest = (number, wrote, at);
        }
    }
    if reads == 0 {
        let why = "there are no reads".to_owned();
        found.push(Violation { rule: UNSEEN, key: "all".to_owned(), why, calls: Vec::new() });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    fn broken(reads: [u64; 3]) -> Vec<&'static str> {
        let read = |number| Act::Read { key: 7, number };
        let write = |number| Act::Write { key: 7, number };
        let calls = [
            call(1, [1, 2], End::Ok, write(1)),
            call(1, [3, 4], End::Ok, write(2)),
            call(1, [5, 6], End::Ok, read(reads[0])),
            call(1, [7, 8], End::Fail, write(3)),
            call(2, [9, 10], End::Ok, read(reads[1])),
            call(2, [11, 12], End::Ok, read(reads[2])),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn sessions_that_go_back_are_found() {
        let fine = Vec::<&str>::new();
        assert_eq!(broken([2, 0, 1]), fine, "another session may be behind");
        assert_eq!(broken([1, 0, 1]), [OWN]);
        assert_eq!(broken([2, 2, 1]), [BACK]);
        assert_eq!(broken([2, 2, 3]), [FOREIGN], "the write was refused");
        assert_eq!(broken([2, 2, 9]), [FOREIGN]);
        assert_eq!(check(&[])[0].rule, UNSEEN);
    }
}
