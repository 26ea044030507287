//! Checks scans against a ledger of all writes sent. A scan at version V must return exactly the
//! keys that exist at V, in order, once each, with their newest write up to V. Trusts the versions
//! of acknowledged writes, and nothing that a scan reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LOST, UNSEEN, Violation};
use crate::history::calls::{Call, End};

/// Maximum number of violations described per scan; the rest are only counted.
const TOLD_MAX: usize = 20;

/// The effect of a write: the value's fingerprint, or `None` for a delete.
pub type Left = Option<u64>;

/// A write that was acknowledged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Acknowledged {
    version: u64,
    left: Left,
    /// Time of the acknowledgement, on the caller's clock.
    at_us: u64,
}

/// The known writes of one key.
#[derive(Clone, Debug, Default)]
struct History {
    /// Sorted by version.
    acknowledged: Vec<Acknowledged>,
    /// The key's last write, if its outcome is unknown. No write follows it.
    unknown: Option<Left>,
    /// The highest version at which a scan did not show the unknown write.
    not_until: u64,
}

/// Every write, by key number.
///
/// Invariants:
/// - writes to one key are sent sequentially, so their versions increase;
/// - no write is sent for a key whose last write has an unknown outcome.
#[derive(Debug, Default)]
pub struct Ledger {
    keys: BTreeMap<u64, History>,
}

/// An entry returned by a scan.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Shown {
    /// The key's number.
    pub key: u64,
    /// The entry's version.
    pub version: u64,
    /// The value's fingerprint.
    pub value: u64,
}

/// The result of a scan.
#[derive(Clone, Debug, Default)]
pub struct Scanned {
    /// The version that the scan reported.
    pub version: u64,
    /// Start time, on the ledger's clock.
    pub began_us: u64,
    /// The entries, in the order returned.
    pub entries: Vec<Shown>,
}

/// The violations found in one scan, if any.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Verdict {
    /// Number of keys that must exist according to the ledger.
    pub expected: usize,
    /// Number of violations per rule.
    pub broken: BTreeMap<&'static str, usize>,
    /// Descriptions of the first violations.
    pub told: Vec<String>,
}

impl Verdict {
    /// Returns whether the scan is correct.
    pub fn holds(&self) -> bool {
        self.broken.is_empty()
    }

    fn add(&mut self, rule: &'static str, key: u64, why: String) {
        *self.broken.entry(rule).or_default() += 1;
        if self.told.len() < TOLD_MAX {
            self.told.push(format!("{rule}: key {key}: {why}"));
        }
    }
}

/// An operation in a history of writes and scans.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Act {
    /// Writes or deletes a key.
    Write {
        /// The key's number.
        key: u64,
        /// The write's effect.
        left: Left,
        /// The acknowledged version; 0 without a response.
        version: u64,
    },
    /// Reads all keys.
    Scan {
        /// The version that the scan reported.
        version: u64,
        /// The entries, in the order returned.
        entries: Vec<Shown>,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<Act>]) -> Vec<Violation> {
    let (mut ledger, mut scans) = (Ledger::default(), Vec::new());
    for (at, call) in calls.iter().enumerate() {
        match (&call.act, call.end) {
            (Act::Write { key, left, version }, End::Ok) => {
                ledger.acknowledge(*key, *version, *left, call.ended_us);
            }
            (Act::Write { key, left, .. }, End::Unknown) => ledger.lose(*key, *left),
            (Act::Scan { version, entries }, End::Ok) => {
                let (version, began_us, entries) = (*version, call.began_us, entries.clone());
                scans.push((at as u64, Scanned { version, began_us, entries }));
            }
            _ => {}
        }
    }
    scans.sort_by_key(|(_, scan)| scan.version);
    let mut found = Vec::new();
    for (at, scan) in &scans {
        let verdict = ledger.judge(scan);
        for rule in verdict.broken.keys() {
            let why = verdict.told.iter().find(|told| told.starts_with(rule));
            let why =
                format!("{}; {} in total", why.map_or("", String::as_str), verdict.broken[rule]);
            let rule = if ["missing", "stale"].contains(rule) { LOST } else { *rule };
            let key = format!("scan at {}", scan.version);
            found.push(Violation { rule, key, why, calls: vec![*at] });
        }
    }
    if scans.is_empty() {
        let why = "there are no scans".to_owned();
        found.push(Violation { rule: UNSEEN, key: "all".to_owned(), why, calls: Vec::new() });
    }
    found
}

impl Ledger {
    /// Records an acknowledged write.
    pub fn acknowledge(&mut self, key: u64, version: u64, left: Left, at_us: u64) {
        let history = self.keys.entry(key).or_insert_with(|| History {
            acknowledged: Vec::with_capacity(1),
            ..History::default()
        });
        history.acknowledged.push(Acknowledged { version, left, at_us });
    }

    /// Records a write with unknown outcome.
    pub fn lose(&mut self, key: u64, left: Left) {
        self.keys.entry(key).or_default().unknown = Some(left);
    }

    /// Returns whether another write may be sent for the key.
    pub fn is_open(&self, key: u64) -> bool {
        self.keys.get(&key).is_none_or(|history| history.unknown.is_none())
    }

    /// Returns whether the key exists after its last acknowledged write.
    pub fn is_there(&self, key: u64) -> bool {
        let last = self.keys.get(&key).and_then(|history| history.acknowledged.last());
        last.is_some_and(|last| last.left.is_some())
    }

    /// Counts the keys that exist after their last acknowledged write.
    pub fn present(&self) -> usize {
        self.keys.keys().filter(|key| self.is_there(**key)).count()
    }

    /// Counts the acknowledged writes and the writes with unknown outcome.
    pub fn counts(&self) -> (usize, usize) {
        let unknown = self.keys.values().filter(|history| history.unknown.is_some()).count();
        (self.keys.values().map(|history| history.acknowledged.len()).sum(), unknown)
    }

    /// Checks a scan. All writes sent before its end must have returned. If the scan shows a write
    /// with unknown outcome, that write counts as applied at the returned version from then on.
    pub fn judge(&mut self, scan: &Scanned) -> Verdict {
        let mut verdict = Verdict::default();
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
        let mut shown = BTreeMap::new();
        for entry in &scan.entries {
            if shown.insert(entry.key, *entry).is_some_and(|_| verdict.holds()) {
                verdict.add("shown twice", entry.key, "not in a row".to_owned());
            }
        }
        for (key, history) in &mut self.keys {
            let told = |write: &&Acknowledged| write.at_us < scan.began_us;
            let missed = history.acknowledged.iter().rev().find(told);
            if let Some(missed) = missed.filter(|missed| missed.version > scan.version) {
                let why = format!(
                    "version {} was acknowledged before the scan at version {} began",
                    missed.version, scan.version
                );
                verdict.add("begins too early", *key, why);
            }
            let shown = shown.remove(key);
            if let Some((rule, why)) = history.check(scan.version, shown, &mut verdict.expected) {
                verdict.add(rule, *key, why);
            }
        }
        for (key, entry) in shown {
            verdict.add("never written", key, format!("returned version {}", entry.version));
        }
        verdict
    }
}

impl History {
    /// Compares a scan's entry for this key with the expected one.
    fn check(
        &mut self,
        at: u64,
        shown: Option<Shown>,
        expected: &mut usize,
    ) -> Option<(&'static str, String)> {
        let newest = self.acknowledged.iter().rev().find(|write| write.version <= at).copied();
        let there = newest.and_then(|newest| Some((newest.version, newest.left?)));
        *expected += usize::from(there.is_some());
        let wrong = match (there, shown) {
            (None, None) => None,
            (Some((version, value)), Some(shown)) if shown.version == version => {
                (shown.value != value).then(|| ("wrong value", format!("at version {version}")))
            }
            (_, Some(shown)) if self.resolves(at, newest, shown) => {
                let (version, left) = (shown.version, Some(shown.value));
                // The write was never acknowledged, so it precedes no scan's start.
                self.acknowledged.push(Acknowledged { version, left, at_us: u64::MAX });
                self.unknown = None;
                return None;
            }
            (Some(_), None) if self.unknown == Some(None) => None,
            (Some((version, _)), None) => Some(("missing", format!("expected version {version}"))),
            (Some((version, _)), Some(shown)) if shown.version < version => {
                Some(("stale", format!("version {}, newest is {version}", shown.version)))
            }
            (Some((version, _)), Some(shown)) => {
                Some(("unknown version", format!("{}, newest is {version}", shown.version)))
            }
            (None, Some(shown)) => {
                let gone = newest
                    .map_or("not written up to the scan's version".to_owned(), |newest| {
                        format!("deleted at version {}", newest.version)
                    });
                Some(("not there", format!("returned version {}; {gone}", shown.version)))
            }
        };
        let shows_delete = self.unknown == Some(None) && shown.is_none();
        if self.unknown.is_some() && !shows_delete {
            self.not_until = at.max(self.not_until);
        }
        wrong
    }

    /// Returns whether the entry can be the write with unknown outcome.
    fn resolves(&self, at: u64, newest: Option<Acknowledged>, shown: Shown) -> bool {
        let last = self.acknowledged.last().map_or(0, |last| last.version);
        let is_last = newest.map_or(0, |newest| newest.version) == last;
        let after = last.max(self.not_until);
        let fits = is_last && shown.version > after && shown.version <= at;
        fits && self.unknown == Some(Some(shown.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a ledger of ten keys written at versions 100 to 109. Key 3 is overwritten at 120, 4
    /// deleted at 121, 5 deleted and rewritten, 6 overwritten after the scan's version.
    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        (0..10).for_each(|key| ledger.acknowledge(key, 100 + key, Some(key), 1));
        ledger.acknowledge(3, 120, Some(33), 2);
        ledger.acknowledge(4, 121, None, 2);
        ledger.acknowledge(5, 122, None, 2);
        ledger.acknowledge(5, 123, Some(55), 2);
        ledger.acknowledge(6, 300, Some(66), 9);
        ledger
    }

    fn right() -> Scanned {
        let shown = |key: u64| match key {
            3 => Some(Shown { key, version: 120, value: 33 }),
            4 => None,
            5 => Some(Shown { key, version: 123, value: 55 }),
            _ => Some(Shown { key, version: 100 + key, value: key }),
        };
        Scanned { version: 200, began_us: 5, entries: (0..10).filter_map(shown).collect() }
    }

    /// Returns the rules that a correct scan violates after `plant` has modified it.
    fn found(plant: impl FnOnce(&mut Scanned)) -> Vec<&'static str> {
        let mut scan = right();
        plant(&mut scan);
        ledger().judge(&scan).broken.into_keys().collect()
    }

    #[test]
    fn right_scan_holds_and_planted_faults_are_found() {
        let verdict = ledger().judge(&right());
        assert!(verdict.holds(), "{verdict:?}");
        assert_eq!(verdict.expected, 9);
        assert_eq!(found(|scan| scan.entries.retain(|entry| entry.key != 7)), ["missing"]);
        assert_eq!(found(|scan| scan.entries.truncate(4)), ["missing"]);
        assert_eq!(found(|scan| scan.entries.insert(2, scan.entries[2])), ["shown twice"]);
        assert_eq!(found(|scan| scan.entries.swap(2, 3)), ["out of order"]);
        let again = |scan: &mut Scanned| scan.entries.push(scan.entries[1]);
        assert_eq!(found(again), ["out of order"]);
        let stale = Shown { key: 3, version: 103, value: 3 };
        assert_eq!(found(|scan| scan.entries[3] = stale), ["stale"]);
        assert_eq!(found(|scan| scan.entries[3].value = 3), ["wrong value"]);
        let gone = Shown { key: 4, version: 104, value: 4 };
        assert_eq!(found(|scan| scan.entries.insert(4, gone)), ["not there"]);
        let later = Shown { key: 6, version: 300, value: 66 };
        assert_eq!(found(|scan| scan.entries[5] = later), ["unknown version"]);
        let foreign = Shown { key: 77, version: 150, value: 1 };
        assert_eq!(found(|scan| scan.entries.push(foreign)), ["never written"]);
        assert_eq!(found(|scan| scan.began_us = 10), ["begins too early"]);
    }

    #[test]
    fn a_history_is_judged_whole() {
        use crate::history::calls::call;
        let write = |key, version| Act::Write { key, left: Some(key), version };
        let scan = |keys: &[u64]| {
            let shown = |key: &u64| Shown { key: *key, version: 10 + *key, value: *key };
            Act::Scan { version: 20, entries: keys.iter().map(shown).collect() }
        };
        let broken = |keys: &[u64]| {
            let calls = [
                call(1, [1, 2], End::Ok, write(1, 11)),
                call(1, [3, 4], End::Ok, write(2, 12)),
                call(1, [5, 6], End::Unknown, write(3, 0)),
                call(1, [5, 6], End::Fail, write(4, 0)),
                call(2, [7, 8], End::Ok, scan(keys)),
            ];
            check(&calls).iter().map(|violation| violation.rule).collect::<Vec<_>>()
        };
        assert_eq!((broken(&[1, 2]), broken(&[1, 2, 3])), (Vec::new(), Vec::new()));
        assert_eq!(broken(&[1]), [LOST]);
        assert_eq!(broken(&[1, 2, 4]), ["never written"]);
        assert_eq!(check(&[])[0].rule, UNSEEN);
    }

    #[test]
    fn unknown_write_may_be_there_or_not_but_only_at_one_version() {
        let with = |version, value| {
            let mut scan = right();
            scan.entries[2] = Shown { key: 2, version, value };
            scan
        };
        let mut ledger = ledger();
        ledger.lose(2, Some(22));
        assert!(!ledger.is_open(2) && ledger.judge(&right()).holds(), "not applied so far");
        assert!(!ledger.judge(&with(150, 22)).holds(), "a scan at 200 did not show it");
        let later = |version, value| Scanned { version: 220, ..with(version, value) };
        assert!(!ledger.judge(&later(210, 23)).holds(), "another value");
        let mut ledger = self::tests::ledger();
        ledger.lose(2, Some(22));
        ledger.judge(&right());
        assert!(
            !ledger.judge(&Scanned { version: 205, ..with(210, 22) }).holds(),
            "above the scan's version"
        );
        assert!(ledger.judge(&later(210, 22)).holds(), "applied");
        assert!(ledger.judge(&later(210, 22)).holds());
        assert!(!ledger.judge(&later(211, 22)).holds(), "applied at one version only");
        let without = Scanned { version: 230, ..right() };
        assert_eq!(ledger.judge(&without).broken.into_keys().collect::<Vec<_>>(), ["stale"]);
    }

    #[test]
    fn unknown_delete_may_have_deleted() {
        let mut ledger = ledger();
        ledger.lose(2, None);
        let mut without = right();
        without.entries.remove(2);
        assert!(ledger.judge(&right()).holds() && ledger.judge(&without).holds());
        assert_eq!(ledger.counts(), (15, 1));
        assert!(ledger.is_there(3) && !ledger.is_there(4));
    }
}
