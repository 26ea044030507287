//! Tests that the comparisons accept the right data and nothing else.

use super::*;
use crate::testbed::contents::{disallowed, exactly};

/// The base's version.
const V: u64 = at(1_000);
const RESTORED: Source = Source::Restored { read_by_ms: 5_000 };

const fn at(ms: u64) -> u64 {
    ms << 16
}

fn put(key: &str, value: &'static str, ttl_ms: Option<u64>) -> (String, Change) {
    (key.to_owned(), Change::Put { value: value.into(), ttl_ms })
}

/// The changes of one write, by key.
type Changes = Vec<(String, Change)>;

/// Returns a ledger with one unit.
fn ledger(writes: Vec<(Option<u64>, Changes)>) -> Ledger {
    let mut ledger = Ledger::default();
    for (version, changes) in writes {
        ledger.record("k", "unit", Write { changes, version });
    }
    ledger
}

/// Key, value, version and expiry.
type Row = (&'static str, &'static str, u64, Option<u64>);

fn contents(rows: &[Row]) -> Contents {
    let entry = |&(key, value, version, expires_at_ms): &Row| {
        (key.to_owned(), Stored { value: value.into(), version, expires_at_ms })
    };
    rows.iter().map(entry).collect()
}

fn accepts(ledger: &Ledger, source: Source, rows: &[Row]) -> bool {
    ledger.differences("k", V, source, &contents(rows)).is_empty()
}

#[test]
fn a_base_holds_exactly_the_writes_up_to_its_version() {
    let add = |by| ("n".to_owned(), Change::Increment(by));
    let ledger = ledger(vec![
        (Some(at(1)), vec![put("a", "old", None), put("b", "gone", None), add(5)]),
        (Some(V), vec![put("a", "new", None), ("b".to_owned(), Change::Delete), add(-7)]),
        (Some(V + 1), vec![put("a", "late", None)]),
    ]);
    let (a, n) = (("a", "new", V, None), ("n", "-2", V, None));
    assert!(accepts(&ledger, Source::Base, &[a, n]));
    for wrong in [
        vec![a],
        vec![("a", "old", at(1), None), n],
        vec![("a", "late", V + 1, None), n],
        vec![("a", "new", V - 1, None), n],
        vec![("a", "new", V, Some(9_000)), n],
        vec![a, ("n", "-9", V, None)],
        vec![a, n, ("b", "gone", at(1), None)],
        vec![a, n, ("other", "x", V, None)],
    ] {
        assert!(!accepts(&ledger, Source::Base, &wrong), "{wrong:?}");
    }
    assert_eq!(ledger.highest_version(), V + 1);
}

#[test]
fn a_write_of_unknown_outcome_is_whole_or_absent() {
    let batch = (None, vec![put("a", "2", None), put("b", "2", None)]);
    let open = ledger(vec![(Some(at(1)), vec![put("a", "1", None)]), batch.clone()]);
    let (old, a, b) = (("a", "1", at(1), None), ("a", "2", at(2), None), ("b", "2", at(2), None));
    assert!(accepts(&open, Source::Base, &[old]));
    assert!(accepts(&open, Source::Base, &[a, b]));
    assert!(!accepts(&open, Source::Base, &[a]));
    assert!(!accepts(&open, Source::Base, &[old, b]));
    assert!(!accepts(&open, Source::Base, &[("a", "2", V + 1, None), ("b", "2", V + 1, None)]));

    let after_the_base = ledger(vec![(Some(V + 1), vec![put("a", "1", None)]), batch]);
    assert!(accepts(&after_the_base, Source::Base, &[]));
    assert!(!accepts(&after_the_base, Source::Base, &[a, b]));
}

#[test]
fn restored_keys_have_higher_versions_and_never_expire_early() {
    let ledger = ledger(vec![(Some(at(100)), vec![put("a", "1", Some(9_900))])]);
    let with = |version, end| accepts(&ledger, RESTORED, &[("a", "1", version, end)]);
    assert!(with(V + 1, Some(10_000)) && with(V + 1, Some(40_000)));
    assert!(!with(V + 1, Some(9_999)) && !with(V + 1, Some(40_001)) && !with(V + 1, None));
    assert!(!with(V, Some(10_000)));
    assert!(!accepts(&ledger, Source::Restored { read_by_ms: 9_999 }, &[]));
    assert!(accepts(&ledger, Source::Restored { read_by_ms: 10_000 }, &[]));
    assert!(!accepts(&ledger, Source::Base, &[("a", "1", at(100), Some(10_001))]));
}

#[test]
fn only_allowed_values_pass() {
    let mut allowed = exactly(&contents(&[("a", "1", 0, None)]));
    allowed.insert("b".to_owned(), vec![None, Some("2".into())]);
    let count = |rows: &[Row]| disallowed(&allowed, &contents(rows)).len();
    let a = ("a", "1", 7, None);
    assert_eq!([count(&[a]), count(&[a, ("b", "2", 7, None)])], [0, 0]);
    assert_eq!(count(&[("b", "3", 7, None), ("c", "1", 7, None)]), 3);
}
