//! Tests that each verdict accepts a right record, and fails on a doctored one.

use std::sync::LazyLock;

use super::contents::{Contents, Owed, Source, Stored, differences, losses};
use super::*;

/// The version of the copies.
const V: u64 = version(1_000);
const RESTORED: Source = Source::Restored { read_by_ms: 5_000 };
const ADD: Effect = Effect::Increment(1);
const UNKNOWN: Fate = Fate::Failed(Outcome::Unknown, String::new());
const REFUSED: Fate = Fate::Failed(Outcome::NotApplied, String::new());

/// Key, effect, fate, start and end.
type Line = (&'static str, Effect, Fate, [u64; 2]);
/// Key, value, version and expiry.
type Row = (&'static str, &'static str, u64, Option<u64>);

const fn version(ms: u64) -> u64 {
    ms << 16
}

fn at(ms: u64) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    *ORIGIN + Duration::from_millis(ms)
}

fn put(value: &'static str) -> Effect {
    Change::put(value).effect()
}

fn acked(version: u64) -> Fate {
    Fate::Acknowledged(Ack { version, shard: 1, ..Ack::default() })
}

fn counted(count: i64, version: u64) -> Fate {
    Fate::Acknowledged(Ack { count, version, ..Ack::default() })
}

fn record(lines: impl IntoIterator<Item = Line>) -> Record {
    let mut record = Record::new();
    for (key, effect, fate, [began, ended]) in lines {
        let request = Request { effect, fate, began: at(began), ended: at(ended) };
        record.entry(key.to_owned()).or_default().push(request);
    }
    record
}

fn found(rows: &[Row]) -> Contents {
    let entry = |&(key, value, version, expires_at_ms): &Row| {
        (key.to_owned(), Stored { value: value.into(), version, expires_at_ms })
    };
    rows.iter().map(entry).collect()
}

fn accepts(record: &Record, source: Source, rows: &[Row]) -> bool {
    differences(record, V, source, &found(rows)).is_empty()
}

#[test]
fn a_key_takes_no_write_after_one_of_unknown_outcome() {
    assert!(size_of::<Request>() <= 100, "the module's doc states the size");
    let ledger = Ledger::default();
    for (fate, is_free) in [(acked(1), true), (REFUSED, true), (UNKNOWN, false)] {
        let began = ledger.begin_if_settled("a", ADD).unwrap();
        assert_eq!(ledger.begin_if_settled("a", ADD), None, "one is in flight");
        ledger.end("a", began, fate);
        assert_eq!(ledger.of("a", is_settled), is_free);
    }
    assert_eq!((ledger.acknowledged(), ledger.failed().len()), (1, 2));
}

#[test]
fn gaps_include_both_edges_of_the_window_also_after_forgetting() {
    let ledger = Ledger::default();
    let acknowledged = [0, 10, 500, 510, 900].map(|ms| ("a", ADD, acked(ms), [ms, ms]));
    *ledger.record() = record(acknowledged.into_iter().chain([("b", ADD, UNKNOWN, [0, 300])]));
    let gap = |shard, from, to| ledger.longest_gap(shard, at(from), at(to)).as_millis();
    assert_eq!([gap(1, 100, 600), gap(1, 505, 1_000), gap(1, 950, 2_000)], [490, 390, 1_100]);
    assert_eq!((gap(2, 0, 70), ledger.since(1, at(500))), (70, 3));
    assert_eq!(times::longest_pause(&ledger.record(), at(505)).as_millis(), 390);
    ledger.forget_before(at(600));
    assert_eq!(ledger.of("a", <[Request]>::len), 2);
    assert_eq!((gap(1, 600, 1_000), ledger.acknowledged(), ledger.failed().len()), (390, 1, 1));
}

#[test]
fn progress_needs_a_recent_request_and_response_of_each_key() {
    let mut record = record([("a", ADD, acked(1), [100, 150]), ("a", ADD, UNKNOWN, [160, 900])]);
    assert_eq!(times::check_progress(&record, at(100), at(149)), Ok(()));
    assert!(times::check_progress(&record, at(101), at(149)).is_err(), "the request is too old");
    assert!(times::check_progress(&record, at(100), at(150)).is_err(), "the response is too old");
    record.insert("b".to_owned(), Vec::new());
    assert!(times::check_progress(&record, at(100), at(149)).is_err());
}

#[test]
fn reads_return_only_acknowledged_or_in_flight_writes() {
    let record = record([
        ("a", put("2"), acked(20), [0, 1]),
        ("a", put("3"), acked(30), [2, 3]),
        ("a", put("4"), REFUSED, [4, 5]),
        ("a", put("5"), Fate::Pending, [6, 6]),
    ]);
    let is_right = |began, value: &str, version| {
        reads::misread("a", &record["a"], at(began), Some((value.as_bytes(), version))).is_none()
    };
    assert!(is_right(9, "3", 30) && is_right(9, "5", 55) && is_right(2, "2", 20));
    assert!(!is_right(9, "2", 20), "older than the acknowledged write");
    assert!(!is_right(9, "4", 40), "refused");
    assert!(!is_right(9, "6", 60), "never sent");
    assert!(!is_right(9, "3", 31), "applied twice");
    assert!(reads::misread("a", &record["a"], at(9), None).is_some(), "lost");
    let is_stale = |began, version| reads::stale("a", &record["a"], at(began), version).is_some();
    assert!(is_stale(9, 29) && is_stale(2, 0) && !is_stale(9, 30) && !is_stale(2, 20));
}

#[test]
fn concurrent_increments_count_once_in_any_order() {
    let with_last = |count| {
        record([
            ("n", ADD, counted(3, 0), [0, 5]),
            ("n", ADD, counted(1, 0), [1, 6]),
            ("n", ADD, UNKNOWN, [2, 7]),
            ("n", ADD, REFUSED, [3, 4]),
            ("n", ADD, counted(count, 0), [8, 9]),
        ])
    };
    let is_right = |count| counters::wrong_results("n", &with_last(count)["n"]).is_empty();
    assert_eq!([0, 2, 3, 4, 5].map(is_right), [false, false, false, true, false]);
    let is_total = |value: &str| {
        let is_acknowledged = |it: &Request| it.ack().is_some();
        counters::miscount("n", &with_last(4)["n"], is_acknowledged, Some(value.as_bytes()))
            .is_none()
    };
    assert_eq!(["2", "3", "4", "5", "x"].map(is_total), [false, true, true, false, false]);
}

#[test]
fn known_increments_return_each_value_up_to_the_total_once() {
    let wrong = |counts: &[i64], total: &str| {
        let record = record(counts.iter().map(|count| ("n", ADD, counted(*count, 0), [0, 1])));
        counters::violations("n", &record["n"], Some(total.as_bytes())).len()
    };
    assert_eq!(wrong(&[2, 1, 3], "3"), 0);
    assert_eq!(wrong(&[1, 3], "3"), 2, "one was applied twice");
    assert_eq!(wrong(&[1, 2, 3], "2"), 1, "an acknowledged one is lost");
    assert_eq!(wrong(&[1, 1], "2"), 1, "two returned the same value");
    assert_eq!(counters::violations("n", &[], Some(b"1".as_slice())).len(), 1, "none was sent");
}

#[test]
fn the_values_of_one_writer_show_losses_and_duplicates() {
    // One increment a millisecond; 0 stands for an unknown outcome.
    let counter = |values: &[i64]| {
        record((1_u64..).zip(values).map(|(ms, &value)| {
            ("n", ADD, if value == 0 { UNKNOWN } else { counted(value, ms) }, [ms, ms])
        }))
    };
    assert!(counters::faults(&counter(&[1, 0, 3, 0, 4]), None).is_empty());
    assert!(counters::faults(&counter(&[1, 0, 3, 5]), None)[0].contains("twice"));
    let fallen = counter(&[1, 2, 3, 4, 0, 2, 3]);
    assert!(counters::faults(&fallen, None)[0].contains("lost"));
    assert!(counters::faults(&fallen, Some(at(5))).is_empty());
    assert_eq!(counters::time_lost(&fallen, at(5)).as_millis(), 3);
    assert_eq!(counters::faults(&counter(&[1, 2, 1, 1]), Some(at(2))).len(), 1);
    let fates = [counted(1, 9), counted(2, 9), REFUSED];
    let doctored = record(fates.map(|fate| ("n", ADD, fate, [0, 0])));
    assert_eq!(counters::faults(&doctored, None).len(), 2, "a version and a refusal");
}

#[test]
fn a_backup_holds_exactly_the_writes_up_to_its_version() {
    let record = record([
        ("a", put("old"), acked(version(1)), [0, 1]),
        ("b", put("gone"), acked(version(1)), [0, 1]),
        ("n", Effect::Increment(5), acked(version(1)), [0, 1]),
        ("a", put("new"), acked(V), [2, 3]),
        ("b", Effect::Delete, acked(V), [2, 3]),
        ("n", Effect::Increment(-7), acked(V), [2, 3]),
        ("a", put("late"), acked(V + 1), [4, 5]),
        ("c", put("x"), REFUSED, [4, 5]),
    ]);
    let (a, n) = (("a", "new", V, None), ("n", "-2", V, None));
    assert!(accepts(&record, Source::Backup, &[a, n]));
    for wrong in [
        vec![a],
        vec![("a", "old", version(1), None), n],
        vec![("a", "late", V + 1, None), n],
        vec![("a", "new", V - 1, None), n],
        vec![("a", "new", V, Some(9_000)), n],
        vec![a, ("n", "-9", V, None)],
        vec![a, n, ("b", "gone", version(1), None)],
        vec![a, n, ("c", "x", V, None)],
        vec![a, n, ("other", "x", V, None)],
    ] {
        assert!(!accepts(&record, Source::Backup, &wrong), "{wrong:?}");
    }
}

#[test]
fn a_batch_of_unknown_outcome_is_whole_or_absent() {
    let after = |first| {
        let batch = ["u/a", "u/b"].map(|key| (key, put("2"), UNKNOWN, [2, 3]));
        record([("u/a", put("1"), acked(first), [0, 1])].into_iter().chain(batch))
    };
    let holds = |first, rows: &[Row]| accepts(&after(first), Source::Backup, rows);
    let both = |version| [("u/a", "2", version, None), ("u/b", "2", version, None)];
    let (old, [a, b]) = (("u/a", "1", 10, None), both(20));
    assert!(holds(10, &[old]) && holds(10, &[a, b]));
    assert!(!holds(10, &[a]) && !holds(10, &[old, b]) && !holds(10, &both(V + 1)));
    assert!(holds(V + 1, &[]) && !holds(V + 1, &[a, b]));
}

#[test]
fn only_the_last_write_or_an_unknown_one_explains_a_key() {
    let record = record([
        ("k", put("a"), acked(10), [0, 1]),
        ("k", put("b"), UNKNOWN, [2, 3]),
        ("k", Effect::Delete, acked(20), [4, 5]),
        ("k", put("c"), UNKNOWN, [6, 7]),
    ]);
    let holds = |entry: Option<(u64, &'static str)>, at| {
        let row = entry.map(|(version, value)| ("k", value, version, None));
        differences(&record, at, Source::Backup, &found(row.as_slice())).is_empty()
    };
    assert!(holds(None, 9) && holds(Some((10, "a")), 19) && holds(None, 20));
    assert!(holds(Some((25, "b")), 30) && holds(Some((25, "c")), 30));
    assert!(!holds(None, 10) && !holds(Some((10, "a")), 9) && !holds(Some((10, "a")), 20));
    assert!(!holds(Some((15, "b")), 30) && !holds(Some((25, "d")), 30));
}

#[test]
fn restored_keys_have_higher_versions_and_never_expire_early() {
    let effect = Change::Put { value: "1".into(), ttl_ms: Some(9_900) }.effect();
    let record = record([("a", effect, acked(version(100)), [0, 1])]);
    let holds = |version, end| accepts(&record, RESTORED, &[("a", "1", version, end)]);
    assert!(holds(V + 1, Some(10_000)) && holds(V + 1, Some(40_000)));
    assert!(!holds(V + 1, Some(9_999)) && !holds(V + 1, Some(40_001)) && !holds(V + 1, None));
    assert!(!holds(V, Some(10_000)));
    assert!(!accepts(&record, Source::Restored { read_by_ms: 9_999 }, &[]));
    assert!(accepts(&record, Source::Restored { read_by_ms: 10_000 }, &[]));
    assert!(!accepts(&record, Source::Backup, &[("a", "1", version(100), Some(10_001))]));
}

#[test]
fn a_recovery_keeps_what_it_owes_and_adds_nothing() {
    let puts = [("a", acked(5)), ("b", acked(6)), ("c", acked(7)), ("d", REFUSED)];
    let puts = puts.map(|(key, fate)| (key, put(key), fate, [0, 1]));
    let increments = [acked(4), UNKNOWN, REFUSED].map(|fate| ("n", ADD, fate, [0, 1]));
    let record = record(puts.into_iter().chain(increments));
    let owed = |_: &str, write: &Request| match write.ack().map(|ack| ack.version) {
        Some(4 | 5) => Owed::Effect,
        Some(7) => Owed::Version,
        _ => Owed::Nothing,
    };
    let judge = |rows: &[(&'static str, &'static str)], version| {
        let rows: Vec<Row> = rows.iter().map(|&(key, value)| (key, value, version, None)).collect();
        losses(&record, owed, &found(&rows))
    };
    assert_eq!(judge(&[("a", "a"), ("c", "c"), ("n", "2")], 7), Vec::<String>::new());
    assert_eq!(judge(&[], 7).len(), 3, "a, c and the counter are lost");
    let expected = [
        "a holds \"x\"",
        "c is at 8, but was acknowledged at 7",
        "n is 3, not 1 to 2",
        "d was refused",
        "e was never written",
    ];
    assert_eq!(judge(&[("a", "x"), ("c", "c"), ("d", "d"), ("e", "e"), ("n", "3")], 8), expected);
}
