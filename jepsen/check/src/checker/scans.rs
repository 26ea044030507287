//! Checks scans against a ledger of all writes sent. A scan at version V must return exactly the
//! keys that exist at V, in order, once each, with their newest write up to V. Trusts the versions
//! of acknowledged writes, and nothing that a scan reports.
//!
//! V must cover every write acknowledged before the scan began. A write with unknown outcome may
//! appear or not, but always at the same version.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::ledger::{self, Record, Request};

/// Maximum number of violations described per scan; the rest are only counted.
const REPORTED_MAX: usize = 20;

/// The effect of a write: the value's fingerprint, or `None` for a delete.
pub type Effect = Option<u64>;

/// A write that was acknowledged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Acknowledged {
    version: u64,
    effect: Effect,
    /// Time of the acknowledgement, on the checker's clock.
    at_us: u64,
}

/// The known writes of one key.
#[derive(Clone, Debug)]
struct KeyHistory {
    /// Sorted by version.
    acknowledged: Vec<Acknowledged>,
    /// The key's last write, if its outcome is unknown. No write follows it.
    unknown: Option<Effect>,
    /// The highest version at which a scan did not show the unknown write.
    unseen_until: u64,
}

/// The checker of a record's scans, which remembers what they showed of unknown writes.
///
/// Invariants of the record:
/// - writes to one key are sent sequentially, so their versions increase;
/// - no write is sent for a key whose last write has an unknown outcome.
#[derive(Debug)]
pub struct ScanChecker {
    /// The start of the checker's clock.
    origin: Instant,
    /// The keys that have had a write with unknown outcome, by number.
    unsettled: BTreeMap<u64, KeyHistory>,
}

/// An entry returned by a scan.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ScanEntry {
    /// The key's number.
    pub key: u64,
    /// The entry's version.
    pub version: u64,
    /// The value's fingerprint.
    pub value: u64,
}

/// The result of a scan.
#[derive(Clone, Debug, Default)]
pub struct ObservedScan {
    /// The version that the scan reported.
    pub version: u64,
    /// Start time, on the checker's clock.
    pub began_us: u64,
    /// The entries, in the order returned.
    pub entries: Vec<ScanEntry>,
}

/// The violations found in one scan, if any.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ScanVerdict {
    /// Number of keys that must exist according to the ledger.
    pub expected: usize,
    /// Number of violations per rule.
    pub violations: BTreeMap<&'static str, usize>,
    /// Descriptions of the first violations.
    pub reported: Vec<String>,
}

impl ScanVerdict {
    /// Returns whether the scan is correct.
    pub fn is_valid(&self) -> bool {
        self.violations.is_empty()
    }

    fn add(&mut self, rule: &'static str, key: u64, why: String) {
        *self.violations.entry(rule).or_default() += 1;
        if self.reported.len() < REPORTED_MAX {
            self.reported.push(format!("{rule}: key {key}: {why}"));
        }
    }
}

/// Returns the 16-byte key for `number`. Keys sort in numeric order.
pub fn key(number: u64) -> String {
    format!("k{number:015}")
}

/// Parses the number of a key.
pub fn number(key: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(key).ok()?.strip_prefix('k').filter(|it| it.len() == 15)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

impl ScanChecker {
    /// Creates a checker whose clock starts at `origin`, before the first write.
    pub fn new(origin: Instant) -> ScanChecker {
        ScanChecker { origin, unsettled: BTreeMap::new() }
    }

    /// Returns a moment on the checker's clock.
    pub fn time_us(&self, moment: Instant) -> u64 {
        (moment - self.origin).as_micros() as u64
    }

    fn history(&self, writes: &[Request]) -> KeyHistory {
        let acknowledged = ledger::acks(writes).map(|(write, ack)| Acknowledged {
            version: ack.version,
            effect: write.effect.value(),
            at_us: self.time_us(write.ended),
        });
        let unknown = writes.iter().rfind(|write| write.is_unknown()).map(|it| it.effect.value());
        KeyHistory { acknowledged: acknowledged.collect(), unknown, unseen_until: 0 }
    }

    /// Checks a scan. All writes sent before its end must have returned. If the scan shows a write
    /// with unknown outcome, that write counts as applied at the returned version from then on.
    pub fn check_scan(&mut self, record: &Record, scan: &ObservedScan) -> ScanVerdict {
        let mut verdict = ScanVerdict::default();
        for pair in scan.entries.windows(2) {
            let key = pair[1].key;
            match pair[0].key.cmp(&key) {
                std::cmp::Ordering::Less => {}
                std::cmp::Ordering::Equal => verdict.add("shown twice", key, "in a row".to_owned()),
                std::cmp::Ordering::Greater => {
                    verdict.add("out of order", key, format!("after key {}", pair[0].key));
                }
            }
        }
        let mut returned = BTreeMap::new();
        for entry in &scan.entries {
            if returned.insert(entry.key, *entry).is_some_and(|_| verdict.is_valid()) {
                verdict.add("shown twice", entry.key, "not in a row".to_owned());
            }
        }
        for (name, writes) in record {
            let Some(key) = number(name.as_bytes()) else { continue };
            let mut recorded = self.history(writes);
            let history = match recorded.unknown {
                Some(_) => self.unsettled.entry(key).or_insert(recorded),
                None => &mut recorded,
            };
            let precedes_scan = |write: &&Acknowledged| write.at_us < scan.began_us;
            let missed = history.acknowledged.iter().rev().find(precedes_scan);
            if let Some(missed) = missed.filter(|missed| missed.version > scan.version) {
                let why = format!(
                    "version {} was acknowledged before the scan at version {} began",
                    missed.version, scan.version
                );
                verdict.add("begins too early", key, why);
            }
            let returned = returned.remove(&key);
            if let Some((rule, why)) = history.check(scan.version, returned, &mut verdict.expected)
            {
                verdict.add(rule, key, why);
            }
        }
        for (key, entry) in returned {
            verdict.add("never written", key, format!("returned version {}", entry.version));
        }
        verdict
    }
}

impl KeyHistory {
    /// Compares a scan's entry for this key with the expected one.
    fn check(
        &mut self,
        at: u64,
        returned: Option<ScanEntry>,
        expected: &mut usize,
    ) -> Option<(&'static str, String)> {
        let newest = self.acknowledged.iter().rev().find(|write| write.version <= at).copied();
        let live = newest.and_then(|newest| Some((newest.version, newest.effect?)));
        *expected += usize::from(live.is_some());
        let violation = match (live, returned) {
            (None, None) => None,
            (Some((version, value)), Some(returned)) if returned.version == version => {
                (returned.value != value).then(|| ("wrong value", format!("at version {version}")))
            }
            (_, Some(returned)) if self.matches_unknown(at, newest, returned) => {
                let (version, effect) = (returned.version, Some(returned.value));
                // The write was never acknowledged, so it precedes no scan's start.
                self.acknowledged.push(Acknowledged { version, effect, at_us: u64::MAX });
                self.unknown = None;
                return None;
            }
            (Some(_), None) if self.unknown == Some(None) => None,
            (Some((version, _)), None) => Some(("missing", format!("expected version {version}"))),
            (Some((version, _)), Some(returned)) if returned.version < version => {
                Some(("stale", format!("version {}, newest is {version}", returned.version)))
            }
            (Some((version, _)), Some(returned)) => {
                Some(("unknown version", format!("{}, newest is {version}", returned.version)))
            }
            (None, Some(returned)) => {
                let gone = newest
                    .map_or("not written up to the scan's version".to_owned(), |newest| {
                        format!("deleted at version {}", newest.version)
                    });
                Some(("not there", format!("returned version {}; {gone}", returned.version)))
            }
        };
        let shows_delete = self.unknown == Some(None) && returned.is_none();
        if self.unknown.is_some() && !shows_delete {
            self.unseen_until = at.max(self.unseen_until);
        }
        violation
    }

    /// Returns whether the entry can be the write with unknown outcome.
    fn matches_unknown(&self, at: u64, newest: Option<Acknowledged>, returned: ScanEntry) -> bool {
        let last = self.acknowledged.last().map_or(0, |last| last.version);
        let is_last = newest.map_or(0, |newest| newest.version) == last;
        let after = last.max(self.unseen_until);
        let in_range = is_last && returned.version > after && returned.version <= at;
        in_range && self.unknown == Some(Some(returned.value))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ledger::{Ack, Fate};

    /// Returns a check against ten keys written at versions 100 to 109. Key 3 is overwritten at
    /// 120, 4 deleted at 121, 5 deleted and rewritten, 6 overwritten after the scan's version. Key
    /// 2 may have an `unknown` write.
    fn checker(unknown: Option<Effect>) -> impl FnMut(&ObservedScan) -> ScanVerdict {
        let (mut checker, mut record) = (ScanChecker::new(Instant::now()), Record::new());
        let mut add = |number, version: Option<u64>, effect: Effect, at_us| {
            let put = |value| ledger::Effect::Put { value, ttl_ms: None };
            let acknowledged = |version| Fate::Acknowledged(Ack { version, ..Ack::default() });
            let ended = checker.origin + Duration::from_micros(at_us);
            record.entry(key(number)).or_default().push(Request {
                effect: effect.map_or(ledger::Effect::Delete, put),
                fate: version.map_or(Fate::Pending, acknowledged),
                began: ended,
                ended,
            });
        };
        (0..10).for_each(|key| add(key, Some(100 + key), Some(key), 1));
        add(3, Some(120), Some(33), 2);
        add(4, Some(121), None, 2);
        add(5, Some(122), None, 2);
        add(5, Some(123), Some(55), 2);
        add(6, Some(300), Some(66), 9);
        if let Some(effect) = unknown {
            add(2, None, effect, 9);
        }
        move |scan: &ObservedScan| checker.check_scan(&record, scan)
    }

    fn valid_scan() -> ObservedScan {
        let returned = |key: u64| match key {
            3 => Some(ScanEntry { key, version: 120, value: 33 }),
            4 => None,
            5 => Some(ScanEntry { key, version: 123, value: 55 }),
            _ => Some(ScanEntry { key, version: 100 + key, value: key }),
        };
        ObservedScan { version: 200, began_us: 5, entries: (0..10).filter_map(returned).collect() }
    }

    /// Returns the rules that a correct scan violates after `mutate` has modified it.
    fn violated_rules(mutate: impl FnOnce(&mut ObservedScan)) -> Vec<&'static str> {
        let mut scan = valid_scan();
        mutate(&mut scan);
        checker(None)(&scan).violations.into_keys().collect()
    }

    #[test]
    fn right_scan_holds_and_planted_faults_are_found() {
        let verdict = checker(None)(&valid_scan());
        assert!(verdict.is_valid(), "{verdict:?}");
        assert_eq!(verdict.expected, 9);
        assert_eq!(violated_rules(|scan| scan.entries.retain(|entry| entry.key != 7)), ["missing"]);
        assert_eq!(violated_rules(|scan| scan.entries.truncate(4)), ["missing"]);
        assert_eq!(violated_rules(|scan| scan.entries.insert(2, scan.entries[2])), ["shown twice"]);
        assert_eq!(violated_rules(|scan| scan.entries.swap(2, 3)), ["out of order"]);
        let again = |scan: &mut ObservedScan| scan.entries.push(scan.entries[1]);
        assert_eq!(violated_rules(again), ["out of order"]);
        let stale = ScanEntry { key: 3, version: 103, value: 3 };
        assert_eq!(violated_rules(|scan| scan.entries[3] = stale), ["stale"]);
        assert_eq!(violated_rules(|scan| scan.entries[3].value = 3), ["wrong value"]);
        let gone = ScanEntry { key: 4, version: 104, value: 4 };
        assert_eq!(violated_rules(|scan| scan.entries.insert(4, gone)), ["not there"]);
        let later = ScanEntry { key: 6, version: 300, value: 66 };
        assert_eq!(violated_rules(|scan| scan.entries[5] = later), ["unknown version"]);
        let unwritten = ScanEntry { key: 77, version: 150, value: 1 };
        assert_eq!(violated_rules(|scan| scan.entries.push(unwritten)), ["never written"]);
        assert_eq!(violated_rules(|scan| scan.began_us = 10), ["begins too early"]);
    }

    #[test]
    fn unknown_write_may_be_there_or_not_but_only_at_one_version() {
        let with = |version, value| {
            let mut scan = valid_scan();
            scan.entries[2] = ScanEntry { key: 2, version, value };
            scan
        };
        let mut judge = checker(Some(Some(22)));
        assert!(judge(&valid_scan()).is_valid(), "not applied so far");
        assert!(!judge(&with(150, 22)).is_valid(), "a scan at 200 did not show it");
        let later = |version, value| ObservedScan { version: 220, ..with(version, value) };
        assert!(!judge(&later(210, 23)).is_valid(), "another value");
        let mut judge = checker(Some(Some(22)));
        judge(&valid_scan());
        assert!(
            !judge(&ObservedScan { version: 205, ..with(210, 22) }).is_valid(),
            "above the scan's version"
        );
        assert!(judge(&later(210, 22)).is_valid(), "applied");
        assert!(judge(&later(210, 22)).is_valid());
        assert!(!judge(&later(211, 22)).is_valid(), "applied at one version only");
        let without = ObservedScan { version: 230, ..valid_scan() };
        assert_eq!(judge(&without).violations.into_keys().collect::<Vec<_>>(), ["stale"]);
    }

    #[test]
    fn unknown_delete_may_have_deleted() {
        let mut judge = checker(Some(None));
        let mut without = valid_scan();
        without.entries.remove(2);
        assert!(judge(&valid_scan()).is_valid() && judge(&without).is_valid());
    }

    #[test]
    fn keys_have_sixteen_bytes_and_sort_numerically() {
        assert_eq!((key(7).len(), number(key(7).as_bytes())), (16, Some(7)));
        assert!(key(999) < key(1_000));
        for foreign in ["k7", "x000000000000007", "k00000000000000x", ""] {
            assert_eq!(number(foreign.as_bytes()), None, "{foreign}");
        }
    }
}
