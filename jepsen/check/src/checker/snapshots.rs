//! Checks histories of snapshots: each lies between the writes before and after it, and every read
//! returns the state at its version, in any keyspace.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Violation;
use crate::history::calls::{Call, CallEnd};

const COVERS: &str = "a snapshot covers every write acknowledged before it";
const FIXED: &str = "a write after a snapshot gets a higher version";
const EXACT: &str = "a snapshot's read returns the state at its version";

/// An operation of the snapshot workload. Keys are numbered across keyspaces.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotOp {
    /// Writes a unique value.
    Write {
        /// The key's number.
        key: u64,
        /// The value.
        value: u64,
        /// The acknowledged version; 0 without a response.
        version: u64,
    },
    /// Takes a snapshot.
    Take {
        /// Its version.
        version: u64,
    },
    /// Reads keys from a snapshot.
    Read {
        /// The snapshot's version.
        version: u64,
        /// Each key, with the version and value found.
        seen: Vec<(u64, Option<(u64, u64)>)>,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<SnapshotOp>]) -> Vec<Violation> {
    // Values by key and version. A read adds a write whose outcome was unknown.
    let mut known: BTreeMap<(u64, u64), u64> = BTreeMap::new();
    let (mut unknown, mut acknowledged) = (BTreeSet::new(), Vec::new());
    for call in calls {
        let SnapshotOp::Write { key, value, version } = call.act else { continue };
        if call.is_ok() {
            known.insert((key, version), value);
            acknowledged.push((call, key, version));
        } else if call.end == CallEnd::Unknown {
            unknown.insert((key, value));
        }
    }
    let mut has_final_read = false;
    for call in calls {
        let SnapshotOp::Read { seen, .. } = &call.act else { continue };
        has_final_read |= call.client == 0;
        for (key, entry) in seen {
            if let Some((version, value)) = *entry
                && unknown.remove(&(*key, value))
            {
                known.entry((*key, version)).or_insert(value);
            }
        }
    }
    let mut violations = Vec::new();
    for (at, call) in (0..).zip(calls) {
        let mut add = |rule, key: u64, why| {
            violations.push(Violation { rule, key: key.to_string(), why, calls: vec![at] });
        };
        match &call.act {
            SnapshotOp::Write { .. } => {}
            SnapshotOp::Take { version } => {
                for (write, key, written) in &acknowledged {
                    let why = || format!("written at {written}, snapshot at {version}");
                    if write.is_before(call) && written > version {
                        add(COVERS, *key, why());
                    } else if call.is_before(*write) && written <= version {
                        add(FIXED, *key, why());
                    }
                }
            }
            SnapshotOp::Read { version, seen } => {
                for (key, entry) in seen {
                    let last = known.range((*key, 0)..=(*key, *version)).next_back();
                    let expected = last.map(|((_, written), value)| (*written, *value));
                    if *entry != expected {
                        add(EXACT, *key, format!("at {version}: {entry:?}, not {expected:?}"));
                    }
                }
            }
        }
    }
    if !has_final_read {
        violations.push(Violation::no_final_read("no snapshot was read after the faults"));
    }
    violations
}
