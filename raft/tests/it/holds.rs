//! Tests how holds move the GC threshold, and pins their bytes.

use coracle_raft::apply::Outcome;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::history::{PinOutcome, RETENTION_MS};
use coracle_raft::command::{Command, Hold, Pin, TimestampedCommand};
use coracle_storage::state::{MetaName, key};

use crate::apply_harness::{KEYSPACE, START_MS, TestGroup, applied_version, put, request};
use crate::change_log::hex;

const KEEP_MS: u64 = 500_000;

/// Returns a group whose clock is at the start, with a hold there that was read at version 7.
fn held() -> TestGroup {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    advance(&mut group, 0);
    hold(&mut group, 7, START_MS);
    group
}

fn hold(group: &mut TestGroup, read_at: u64, ms: u64) {
    let holds = vec![Hold { keyspace: KEYSPACE, version: ms << 16, keep_ms: KEEP_MS }];
    assert!(group.entry(Command::Holds { read_at, holds }).is_empty());
}

fn advance(group: &mut TestGroup, ms: u64) {
    group.now_ms += ms;
    group.entry(Command::Settings(Vec::new()));
}

fn threshold_ms(group: &TestGroup) -> u64 {
    group.store.state().history.threshold(KEYSPACE) >> 16
}

#[test]
fn threshold_waits_at_the_hold_for_at_most_its_time() {
    let mut group = held();
    assert_eq!(threshold_ms(&group), START_MS - RETENTION_MS, "a hold shortens no history");
    advance(&mut group, KEEP_MS);
    assert_eq!(threshold_ms(&group), START_MS);
    let other = group.store.state().history.threshold(KEYSPACE + 1);
    assert_eq!(other >> 16, group.now_ms - RETENTION_MS);
    advance(&mut group, 9);
    assert_eq!(threshold_ms(&group), START_MS + 9);
}

#[test]
fn held_versions_survive_compaction_until_the_release() {
    let mut group = held();
    let old = applied_version(&group.write(request(group.id(1, 1), vec![put("k", "old")])));
    group.write(request(group.id(1, 2), vec![put("k", "new")]));
    advance(&mut group, 3 * RETENTION_MS);
    group.store.compact();
    assert_eq!(group.read_at("k", old), Some("old".into()));
    group.entry(Command::Holds { read_at: 8, holds: Vec::new() });
    group.store.compact();
    assert_eq!(group.read_at("k", old), None);
}

#[test]
fn older_reading_changes_nothing_and_no_hold_lowers_the_threshold() {
    let mut group = held();
    advance(&mut group, 3 * RETENTION_MS);
    hold(&mut group, 6, START_MS + 50);
    assert_eq!(threshold_ms(&group), START_MS);
    hold(&mut group, 7, START_MS + 50);
    assert_eq!(threshold_ms(&group), START_MS + 50);
    hold(&mut group, 8, START_MS);
    assert_eq!(threshold_ms(&group), START_MS + 50);
}

#[test]
fn pin_of_a_held_version_outlasts_the_hold() {
    let mut group = held();
    advance(&mut group, 3 * RETENTION_MS);
    let (version, until_ms) = ((START_MS + 5) << 16, group.now_ms + 1_000);
    let replies = group.entry(Command::Pin(Pin { keyspace: KEYSPACE, version, until_ms }));
    assert_eq!(replies[0].outcome, Outcome::Pinned(PinOutcome::Held { until_ms }));
    group.entry(Command::Holds { read_at: 8, holds: Vec::new() });
    assert_eq!(threshold_ms(&group), START_MS + 5);
}

#[test]
fn golden_holds() {
    let holds = vec![Hold { keyspace: 4, version: 5, keep_ms: 6 }];
    let command = Command::Holds { read_at: 3, holds };
    let body = "0000000000000003000000010000000400000000000000050000000000000006";
    let entry = TimestampedCommand { timestamp: 1, ceiling: 2, command: command.clone() };
    assert_eq!(hex(&entry.encode()), format!("010e00000000000000010000000000000002{body}"));

    let mut group = TestGroup::new(Bounds::DEFAULT);
    group.now_ms = RETENTION_MS + 1;
    advance(&mut group, 0);
    let record = key::meta(MetaName::HOLDS);
    assert!(!group.store.raw().contains_key(&record[..]));
    group.entry(command);
    assert_eq!(hex(&group.store.raw()[&b"\x01\x11"[..]]), format!("01{body}0000000000010000"));
}
