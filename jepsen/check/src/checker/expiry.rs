//! Checks histories of expiring keys: each key is written once with a TTL, and all keys are
//! scanned. The version rules are exact: a key exists from its version until TTL milliseconds
//! later. The rules on the harness's clock are coarse, and detect runaway cluster time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const EXPIRED: &str = "an expired key is absent";
const UNWRITTEN: &str = "only written data is read";
const REFUSED: &str = "a write that was refused is never seen";
const ON_TIME: &str = "keys expire on time";

/// A version's upper bits are milliseconds.
const COUNTER_BITS: u32 = 16;
/// Allowed difference between cluster time and harness time: twice the clock offset bound, plus the
/// lag of a scan's version.
const SLACK_US: u64 = 2_000_000;

/// An operation on expiring keys.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExpiryOp {
    /// Writes a key that no other operation writes.
    Write {
        /// The key's number.
        key: u64,
        /// Its time to live.
        ttl_ms: u64,
        /// The acknowledged version; 0 without a response.
        version: u64,
    },
    /// Checks whether a key is absent, as a client does to take a lock.
    Ask {
        /// The key's number.
        key: u64,
        /// The version at which the key was absent; `None` if it existed.
        free_at: Option<u64>,
    },
    /// Reads all keys.
    Scan {
        /// The scan's version.
        version: u64,
        /// Numbers and versions of the returned keys.
        shown: Vec<(u64, u64)>,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<ExpiryOp>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut writes: BTreeMap<u64, TtlWrite> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        if let ExpiryOp::Write { key, ttl_ms, version } = call.act {
            writes.insert(key, TtlWrite { at: at as u64, call, ttl_ms, version });
        }
    }
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.is_ok()) {
        let ExpiryOp::Ask { key, free_at } = call.act else { continue };
        let Some(write) = writes.get(&key).filter(|write| write.call.is_ok()) else { continue };
        if let Some((rule, why)) = write.check_absence(call, free_at) {
            let (key, calls) = (format!("key {key}"), vec![write.at, at as u64]);
            violations.push(Violation { rule, key, why, calls });
        }
    }
    let mut scans = 0;
    for (at, scan) in calls.iter().enumerate().filter(|(_, call)| call.is_ok()) {
        let ExpiryOp::Scan { version, shown } = &scan.act else { continue };
        scans += 1;
        let shown: BTreeMap<u64, u64> = shown.iter().copied().collect();
        for (key, write) in &writes {
            if let Some((rule, why)) = write.check_scan(scan, *version, shown.get(key).copied()) {
                let (key, calls) = (format!("key {key}"), vec![write.at, at as u64]);
                violations.push(Violation { rule, key, why, calls });
            }
        }
        for key in shown.keys().filter(|key| !writes.contains_key(key)) {
            let (key, calls) = (format!("key {key}"), vec![at as u64]);
            violations.push(Violation { rule: UNWRITTEN, key, why: String::new(), calls });
        }
    }
    if scans == 0 {
        violations.push(Violation::no_final_read("there are no scans"));
    }
    violations
}

struct TtlWrite<'a> {
    at: u64,
    call: &'a Call<ExpiryOp>,
    ttl_ms: u64,
    version: u64,
}

impl TtlWrite<'_> {
    fn expiry_version(&self, version: u64) -> u64 {
        ((version >> COUNTER_BITS) + self.ttl_ms) << COUNTER_BITS
    }

    /// Checks a later absence check against this acknowledged write.
    fn check_absence(
        &self,
        probe: &Call<ExpiryOp>,
        free_at: Option<u64>,
    ) -> Option<(&'static str, String)> {
        let expired_us = self.call.ended_us + self.ttl_ms * 1_000 + SLACK_US;
        match free_at {
            Some(at) if self.version <= at && at < self.expiry_version(self.version) => {
                Some((LOST, format!("written at version {}, absent at {at}", self.version)))
            }
            None if probe.began_us > expired_us => {
                Some((ON_TIME, "the key is not free long after its TTL".to_owned()))
            }
            _ => None,
        }
    }

    /// Checks one scan against this write.
    fn check_scan(
        &self,
        scan: &Call<ExpiryOp>,
        scan_version: u64,
        returned: Option<u64>,
    ) -> Option<(&'static str, String)> {
        let ttl_us = self.ttl_ms * 1_000;
        let (began, ended) = (self.call.began_us, self.call.ended_us);
        let Some(version) = returned else {
            let is_live =
                self.version <= scan_version && scan_version < self.expiry_version(self.version);
            let early = ended < scan.began_us && scan.ended_us + SLACK_US < began + ttl_us;
            return match self.call.is_ok() {
                true if is_live => Some((
                    LOST,
                    format!("written at version {}, missing at {scan_version}", self.version),
                )),
                true if early => {
                    Some((ON_TIME, "the key is absent long before its TTL ends".to_owned()))
                }
                _ => None,
            };
        };
        if self.call.end == CallEnd::Fail {
            return Some((REFUSED, String::new()));
        }
        if self.call.is_ok() && version != self.version {
            return Some((UNWRITTEN, format!("version {version}, not {}", self.version)));
        }
        if scan_version >= self.expiry_version(version) {
            return Some((
                EXPIRED,
                format!("written at version {version}, returned at {scan_version}"),
            ));
        }
        let late = scan.began_us > ended.saturating_add(ttl_us + SLACK_US);
        (self.call.is_ok() && late)
            .then(|| (ON_TIME, "the key exists long after its TTL".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::FINAL_READ;
    use crate::history::calls::call;

    const fn at_ms(ms: u64) -> u64 {
        ms << COUNTER_BITS
    }

    /// Checks a scan at the given time and version against a key written at 1,000 ms with a TTL of
    /// 5 s.
    fn violated_rules(scan_ms: u64, version_ms: u64, shown: Option<u64>) -> Vec<&'static str> {
        let write = ExpiryOp::Write { key: 1, ttl_ms: 5_000, version: at_ms(1_000) + 7 };
        let shown = shown.map(|ms| (1, at_ms(ms) + 7)).into_iter().collect();
        let scan = ExpiryOp::Scan { version: at_ms(version_ms), shown };
        let scanned = [scan_ms * 1_000, scan_ms * 1_000 + 500];
        let calls = [
            call(1, [1_000_000, 1_002_000], CallEnd::Ok, write),
            call(2, scanned, CallEnd::Ok, scan),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn a_key_is_free_when_it_has_expired_and_not_before() {
        let probe = |probe_ms: u64, free_ms: Option<u64>| {
            let write = ExpiryOp::Write { key: 1, ttl_ms: 5_000, version: at_ms(1_000) + 7 };
            let ask = ExpiryOp::Ask { key: 1, free_at: free_ms.map(at_ms) };
            let scan = ExpiryOp::Scan { version: at_ms(9_000), shown: Vec::new() };
            let probe = [probe_ms * 1_000, probe_ms * 1_000 + 500];
            let calls = [
                call(1, [1_000_000, 1_002_000], CallEnd::Ok, write),
                call(1, probe, CallEnd::Ok, ask),
                call(2, [9_000_000, 9_000_500], CallEnd::Ok, scan),
            ];
            check(&calls).iter().map(|violation| violation.rule).collect::<Vec<_>>()
        };
        assert_eq!(probe(6_000, Some(6_000)), [""; 0]);
        assert_eq!(probe(7_000, None), [""; 0], "clocks may differ");
        assert_eq!(probe(5_999, Some(5_999)), [LOST]);
        assert_eq!(probe(8_100, None), [ON_TIME]);
    }

    #[test]
    fn early_and_late_expiry_are_found() {
        let fine = Vec::<&str>::new();
        assert_eq!(violated_rules(2_000, 2_000, Some(1_000)), fine);
        assert_eq!(violated_rules(5_999, 5_999, Some(1_000)), fine);
        assert_eq!(violated_rules(6_000, 6_000, None), fine);
        assert_eq!(violated_rules(2_000, 2_000, None), [LOST]);
        assert_eq!(violated_rules(5_999, 5_999, None), [LOST]);
        assert_eq!(violated_rules(6_000, 6_000, Some(1_000)), [EXPIRED]);
        assert_eq!(violated_rules(2_000, 2_000, Some(1_001)), [UNWRITTEN]);
        assert_eq!(violated_rules(2_000, 9_000, None), [ON_TIME], "cluster time has run ahead");
        assert_eq!(
            violated_rules(9_000, 2_000, Some(1_000)),
            [ON_TIME],
            "cluster time has stopped"
        );
        assert_eq!(check(&[])[0].rule, FINAL_READ);
    }
}
