//! Checks histories of cached reads: an answer lacks nothing that was acknowledged longer than its
//! bound before it, and nothing that its client has written or read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Violation;
use crate::history::calls::{Call, CallEnd};

const BOUNDED: &str = "a cached read is no staler than its bound";
const OWN: &str = "a cached read lacks nothing that its client has written or read";

/// An operation of the cached workload.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheOp {
    /// Puts or deletes a key.
    Write {
        /// The key's number.
        key: u64,
        /// Whether it deletes.
        is_delete: bool,
        /// The acknowledged version; 0 without a response.
        version: u64,
    },
    /// Reads a key through the near cache.
    Read {
        /// The key's number.
        key: u64,
        /// The bound.
        bound_ms: u64,
        /// The entry's version; `None` if the key was absent.
        version: Option<u64>,
    },
}

/// The result of checking a history.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The violations; their `calls` are indexes into the history.
    pub violations: Vec<Violation>,
    /// The longest time from a write's acknowledgement to a read that lacked it.
    pub age_us_max: u64,
}

/// Checks a history, whose calls may be in any order.
pub fn check(calls: &[Call<CacheOp>]) -> Verdict {
    let mut written: BTreeMap<u64, Versions> = BTreeMap::new();
    let mut observed: BTreeMap<(u32, u64), Versions> = BTreeMap::new();
    let mut deletes: BTreeMap<u64, Vec<(u64, u64)>> = BTreeMap::new();
    for call in calls.iter().filter(|call| call.end != CallEnd::Fail) {
        let (key, version) = match call.act {
            CacheOp::Read { key, version, .. } => (key, version),
            CacheOp::Write { key, is_delete, version } => {
                let version = call.is_ok().then_some(version);
                if is_delete {
                    let delete = (call.began_us, version.unwrap_or(u64::MAX));
                    deletes.entry(key).or_default().push(delete);
                }
                written.entry(key).or_default().0.extend(version.map(|it| (it, call.ended_us)));
                (key, version)
            }
        };
        let own = observed.entry((call.client, key)).or_default();
        own.0.extend(version.map(|version| (version, call.ended_us)));
    }
    written.values_mut().chain(observed.values_mut()).for_each(Versions::index);
    let mut verdict = Verdict::default();
    for (at, call) in (0..).zip(calls).filter(|(_, call)| call.is_ok()) {
        let CacheOp::Read { key, bound_ms, version } = call.act else { continue };
        // An absence has no version, so it counts as the newest deletion that can have caused it.
        let version = version.unwrap_or_else(|| {
            let begun = deletes.get(&key).into_iter().flatten().filter(|it| it.0 <= call.ended_us);
            begun.map(|(_, version)| *version).max().unwrap_or(0)
        });
        let age_in = |versions: Option<&Versions>| {
            let replaced_us = versions.and_then(|versions| versions.first_above(version));
            replaced_us.map_or(0, |replaced_us| call.began_us.saturating_sub(replaced_us))
        };
        let age_us = age_in(written.get(&key));
        verdict.age_us_max = verdict.age_us_max.max(age_us);
        let rule = if age_us > bound_ms * 1_000 {
            BOUNDED
        } else if age_in(observed.get(&(call.client, key))) > 0 {
            OWN
        } else {
            continue;
        };
        let why = format!("version {version}, replaced {} ms before", age_us / 1_000);
        verdict.violations.push(Violation { rule, key: key.to_string(), why, calls: vec![at] });
    }
    verdict
}

/// Versions of one key, each with the time at which it became known.
#[derive(Default)]
struct Versions(Vec<(u64, u64)>);

impl Versions {
    /// Sorts by version, and lowers each time to the earliest of the higher versions.
    fn index(&mut self) {
        self.0.sort_unstable();
        let mut earliest_us = u64::MAX;
        for (_, known_us) in self.0.iter_mut().rev() {
            earliest_us = earliest_us.min(*known_us);
            *known_us = earliest_us;
        }
    }

    /// Returns when a higher version first became known.
    fn first_above(&self, version: u64) -> Option<u64> {
        let at = self.0.partition_point(|(known, _)| *known <= version);
        self.0.get(at).map(|(_, known_us)| *known_us)
    }
}
