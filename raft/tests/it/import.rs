//! Tests imports on RocksDB and its compaction filter, against the history of a primary. Catches a
//! revived or lost key, a stale cached row, and a change that the log lacks.

#![allow(clippy::disallowed_methods, reason = "the store uses the real env")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{GroupState, Outcome, apply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Command, Hold, Import, ImportRecord, Settings, TimestampedCommand};
use coracle_raft::types::Position;
use coracle_storage::state::{
    FilterState, Kind, OpenState, ReplicaState, RocksEngines, StateOptions, change_records, key,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::apply_harness::{KEYSPACE, START_MS, TestGroup};
use crate::commit_notices::Harness;
use crate::learners::soon;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The standby's time, a day after the primary's history.
const NOW_S: u64 = 86_400;

fn at(seconds: u64) -> u64 {
    (START_MS + seconds * 1_000) << 16
}

fn record(key: &'static str, seconds: u64) -> ImportRecord {
    ImportRecord { key: key.into(), version: at(seconds), put: Some(("v".into(), 0)) }
}

fn import(position_s: u64, is_base: bool, records: Vec<ImportRecord>) -> Import {
    Import { keyspace: KEYSPACE, arc: (0, 0), position: at(position_s), is_base, records }
}

/// Returns puts, expiring puts and deletions, of which several may share a version.
fn history(rng: &mut SmallRng) -> Vec<ImportRecord> {
    let mut history = Vec::new();
    for seconds in 1..=200u64 {
        for key in KEYS {
            let value = Bytes::from(format!("{key}{seconds}"));
            let put = match rng.random_range(0..20) {
                0 => None,
                1 => Some((value, at(seconds + rng.random_range(1..30u64)))),
                2 => Some((value, 0)),
                _ => continue,
            };
            history.push(ImportRecord { put, ..record(key, seconds) });
        }
    }
    history
}

/// Returns the primary's live record of a key at a version.
fn live(history: &[ImportRecord], key: &str, version: u64) -> Option<ImportRecord> {
    let newest = history.iter().rfind(|it| it.key == key.as_bytes() && it.version <= version)?;
    let (_, expires_at) = newest.put.as_ref()?;
    (*expires_at == 0 || *expires_at > version).then(|| newest.clone())
}

struct Standby {
    store: ReplicaState,
    index: u64,
    rng: SmallRng,
    /// Every import so far, any of which may arrive again.
    sent: Vec<Import>,
    refused: usize,
    /// The mutant: an import that is too old is written all the same.
    accepts_late: bool,
}

impl Standby {
    fn state(&self) -> GroupState {
        GroupState::load(&mut self.store.indexed_batch()).expect("valid records")
    }

    fn entry(&mut self, command: Command) -> Option<Outcome> {
        let (mut state, mut batch) = (self.state(), self.store.indexed_batch());
        let entry = TimestampedCommand { timestamp: at(NOW_S), ceiling: 0, command }.encode();
        self.index += 1;
        let position = Position { term: 1, index: self.index };
        let applied = apply(&mut batch, &mut state, position, &entry, None).expect("a valid entry");
        state.store(&mut batch);
        self.store.write(batch.into_batch()).expect("a healthy disk");
        applied.replies.into_iter().next().map(|reply| reply.outcome)
    }

    fn flush(&self) {
        let state = self.state();
        self.store.flush().expect("a healthy disk");
        let thresholds = BTreeMap::from([(KEYSPACE, state.history.threshold(KEYSPACE))]);
        let (clock, index) = (state.clock, self.index);
        self.store.filter().set(FilterState { clock, index, thresholds, ..FilterState::default() });
    }

    /// Sends records in random order and parts, among late imports, flushes and compactions.
    fn send(&mut self, position_s: u64, is_base: bool, mut records: Vec<ImportRecord>) {
        loop {
            let mut part = Vec::new();
            for _ in 0..self.rng.random_range(1..5usize).min(records.len()) {
                part.push(records.swap_remove(self.rng.random_range(0..records.len())));
            }
            let part = import(position_s, is_base, part);
            let outcome = self.entry(Command::Import(part.clone()));
            assert!(matches!(outcome, Some(Outcome::Applied { .. })), "{part:?}: {outcome:?}");
            self.sent.push(part);
            self.disturb();
            if records.is_empty() {
                return;
            }
        }
    }

    fn disturb(&mut self) {
        let range = key::data_range(KEYSPACE, b"", None);
        match self.rng.random_range(0..12) {
            0 | 1 => self.flush(),
            2 => self.store.compact(None).expect("a healthy disk"),
            3 => self.store.compact(Some(range)).expect("a healthy disk"),
            _ => {}
        }
        let late = self.sent[self.rng.random_range(0..self.sent.len())].clone();
        match self.entry(Command::Import(late.clone())) {
            Some(Outcome::Applied { .. }) => {}
            Some(Outcome::ImportTooOld { .. }) if self.accepts_late => self.write_unchecked(&late),
            Some(Outcome::ImportTooOld { .. }) => self.refused += 1,
            other => panic!("a late import got {other:?}"),
        }
    }

    /// Writes the records that apply would write if it did not refuse the import.
    fn write_unchecked(&mut self, import: &Import) {
        let base = self.state().history.unlogged_upto(KEYSPACE);
        let mut batch = self.store.indexed_batch();
        for it in import.records.iter().filter(|it| import.is_base || it.version > base) {
            match &it.put {
                Some((value, expiry)) => batch.put(KEYSPACE, &it.key, it.version, value, *expiry),
                None => batch.delete(KEYSPACE, &it.key, it.version),
            }
        }
        self.store.write(batch.into_batch()).expect("a healthy disk");
    }

    /// Reads through the row cache up to `version_max`, and judges expiry at `version`.
    fn live(&self, key: &'static str, version_max: u64, version: u64) -> Option<ImportRecord> {
        let reader = self.store.data_reader().expect("a healthy disk");
        let found = reader.get_at(KEYSPACE, key.as_bytes(), version_max).expect("valid records");
        found.filter(|found| !found.is_absent_at(version)).map(|found| ImportRecord {
            key: key.into(),
            version: found.version,
            put: Some((found.value, found.expires_at_version)),
        })
    }

    fn send_base(&mut self, history: &[ImportRecord], seconds: u64) {
        let base = KEYS.iter().filter_map(|key| live(history, key, at(seconds)));
        self.send(seconds, true, base.collect());
        let mut lacking = Vec::new();
        for key in KEYS {
            let is_stored = self.live(key, u64::MAX, at(seconds)).is_some();
            if is_stored && live(history, key, at(seconds)).is_none() {
                lacking.push(ImportRecord { put: None, ..record(key, seconds) });
            }
        }
        self.send(seconds, true, lacking);
        assert_eq!(self.state().history.unlogged_upto(KEYSPACE), at(seconds));
    }

    fn send_changes(&mut self, history: &[ImportRecord], from_s: u64, to_s: u64) {
        let window = at(from_s) + 1..=at(to_s);
        let mut changes = history.to_vec();
        changes.retain(|change| window.contains(&change.version));
        self.send(from_s, false, changes.clone());
        let reader = self.store.data_reader().expect("a healthy disk");
        let records = change_records(reader.view(), KEYSPACE, at(from_s), at(to_s));
        let listed = records.expect("a healthy disk").flat_map(|it| it.expect("a valid record"));
        let mut listed: BTreeSet<_> = listed.map(|it| it.expect("a valid change")).collect();
        listed.retain(|(version, _)| window.contains(version));
        let wanted: BTreeSet<_> = changes.into_iter().map(|it| (it.version, it.key)).collect();
        assert_eq!(listed, wanted, "the change log from {from_s} s to {to_s} s");
    }
}

/// Follows one history. Returns the numbers of refused late imports and of dropped versions.
fn follow(seed: u64, accepts_late: bool) -> (usize, u64) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let engines = engines.expect("valid options");
    let store = ReplicaState::open(&engines, &dir.path().join("state"), OpenState { create: true });
    let mut rng = SmallRng::seed_from_u64(seed);
    let history = history(&mut rng);
    let store = store.expect("an empty directory");
    let mut standby = Standby { store, index: 0, rng, sent: Vec::new(), refused: 0, accepts_late };
    standby.entry(Command::InitDescriptor(Descriptor { shard: 1, arc: Some((0, 0)), epoch: 1 }));
    standby.entry(Command::Settings(Vec::new()));
    standby.flush();
    standby.entry(Command::BeginImports);
    standby.flush();
    let mut from_s = 0u64;
    while from_s < 200 {
        let to_s = from_s + standby.rng.random_range(1..20u64);
        let is_base = from_s == 0 || standby.rng.random_bool(0.2);
        match is_base {
            true => standby.send_base(&history, to_s),
            false => standby.send_changes(&history, from_s, to_s),
        }
        let oldest_s = if is_base { to_s } else { from_s };
        assert_eq!(standby.state().history.threshold(KEYSPACE), at(oldest_s), "seed {seed}");
        for key in KEYS {
            let newest = standby.live(key, u64::MAX, at(to_s));
            let wanted = live(&history, key, at(to_s));
            assert_eq!(newest, wanted, "a key differs: seed {seed}, newest at {to_s} s");
            for version in (oldest_s..=to_s).map(at) {
                let found = standby.live(key, version, version);
                let wanted = live(&history, key, version);
                assert_eq!(found, wanted, "a key differs: seed {seed}, version {version}");
            }
        }
        from_s = to_s;
    }
    (standby.refused, standby.store.filter().dropped())
}

#[test]
fn imports_in_any_order_give_the_primarys_history() {
    let counts: Vec<_> = (0..6).map(|seed| follow(seed, false)).collect();
    assert!(counts.iter().any(|(refused, _)| *refused > 0), "no late import: {counts:?}");
    assert!(counts.iter().any(|(_, dropped)| *dropped > 0), "no compaction: {counts:?}");
}

#[test]
#[should_panic(expected = "a key differs")]
fn accepting_a_late_import_revives_a_key() {
    for seed in 0..30 {
        follow(seed, true);
    }
}

/// Returns a group with settings from [`NOW_S`], which has not begun imports.
fn group(arc: (u64, u64)) -> TestGroup {
    let bounds = Bounds { results: 100, result_bytes: 1 << 20, watermarks: 100 };
    let mut group = TestGroup::fresh(bounds);
    group.now_ms = START_MS + NOW_S * 1_000;
    group.entry(Command::InitDescriptor(Descriptor { shard: 1, arc: Some(arc), epoch: 1 }));
    for revision in [1, 2] {
        let settings =
            Settings { keyspace: KEYSPACE, history_ms: 60_000, revision, change_log_off: false };
        group.entry(Command::Settings(vec![settings]));
    }
    group
}

fn outcome(group: &mut TestGroup, import: Import) -> Outcome {
    group.entry(Command::Import(import)).remove(0).outcome
}

#[test]
fn threshold_waits_for_imports_and_then_for_holds() {
    let mut group = group((0, 0));
    let threshold = |group: &TestGroup| group.store.state().history.threshold(KEYSPACE);
    assert_eq!(threshold(&group), at(NOW_S - 60));
    group.entry(Command::BeginImports);
    assert_eq!(threshold(&group), 0);
    outcome(&mut group, import(10, true, vec![record("a", 5)]));
    let hold = Hold { keyspace: KEYSPACE, version: at(15), keep_ms: 2 * NOW_S * 1_000 };
    group.entry(Command::Holds { read_at: 1, holds: vec![hold] });
    assert_eq!(threshold(&group), at(10));
    outcome(&mut group, import(20, false, vec![record("a", NOW_S + 1)]));
    assert_eq!((threshold(&group), group.store.state().clock), (at(15), at(NOW_S + 1)));
    group.entry(Command::EndImports);
    assert_eq!(threshold(&group), at(15));
    group.entry(Command::Holds { read_at: 2, holds: Vec::new() });
    group.entry(Command::BeginImports);
    assert_eq!(threshold(&group), at(NOW_S - 59), "imports never begin again");
    assert_eq!(group.store.state().history.unlogged_upto(KEYSPACE), at(10));
    let late = outcome(&mut group, import(NOW_S, false, Vec::new()));
    assert!(matches!(late, Outcome::Invalid { .. }), "{late:?}");
}

#[test]
fn refused_import_writes_nothing() {
    let mut group = group((0, 9));
    let part = |position_s, is_base, seconds| Import {
        arc: (0, 9),
        ..import(position_s, is_base, vec![record("a", seconds)])
    };
    let is_invalid = |outcome: Outcome| matches!(outcome, Outcome::Invalid { .. });
    assert!(is_invalid(outcome(&mut group, part(10, true, 5))), "imports have not begun");
    group.entry(Command::BeginImports);
    outcome(&mut group, Import { records: Vec::new(), ..part(10, true, 5) });
    assert!(is_invalid(outcome(&mut group, part(10, true, 11))));
    assert!(is_invalid(outcome(&mut group, part(10, false, 10))));
    assert_eq!(outcome(&mut group, part(9, true, 5)), Outcome::ImportTooOld { oldest: at(10) });
    let wider = outcome(&mut group, Import { arc: (0, 10), ..part(10, true, 5) });
    assert!(matches!(wider, Outcome::StaleRoute { .. }), "{wider:?}");
    let covered = outcome(&mut group, part(5, false, 7));
    assert!(matches!(covered, Outcome::Applied { .. }), "{covered:?}");
    assert_eq!(group.store.count(Kind::Data), 0);
}

#[tokio::test(start_paused = true)]
async fn a_follower_reads_an_old_version_only_with_the_imports_below_its_clock() {
    let harness = Harness::start().await;
    let old = |version| ImportRecord { version, ..record("a", 0) };
    for version in [9, 5] {
        let part = Import { position: 1, ..import(0, false, vec![old(version)]) };
        let outcome = harness.leader.import(part).await;
        assert!(matches!(outcome, Ok(Outcome::Applied { .. })), "{outcome:?}");
    }
    let imported = harness.leader.read_local(0, soon(), |view| view.position.index).await;
    let fixed = harness.follower.fix_version(Some(5)).await.expect("a healthy group");
    assert!(fixed.index >= imported.expect("the leader runs"), "{fixed:?}");
}

#[test]
fn golden_import() {
    let put = ImportRecord { key: "k".into(), version: 6, put: Some(("v".into(), 7)) };
    let deletion = ImportRecord { key: "d".into(), version: 8, put: None };
    let records = vec![put, deletion];
    let import = Import { keyspace: 2, arc: (3, 4), position: 5, is_base: false, records };
    let entry = TimestampedCommand { timestamp: 0, ceiling: 0, command: Command::Import(import) };
    let number = |last: u8| [0, 0, 0, 0, 0, 0, 0, last];
    let parts: [&[u8]; 15] = [
        &[1, 17],
        &[0; 16],
        &[0, 0, 0, 2],
        &number(3),
        &number(4),
        &number(5),
        &[0],
        &[0, 0, 0, 2],
        b"\0\0\0\x01k",
        &number(6),
        b"\x01\0\0\0\x01v",
        &number(7),
        b"\0\0\0\x01d",
        &number(8),
        &[0],
    ];
    assert_eq!(entry.encode(), parts.concat());
    assert_eq!(TimestampedCommand::decode(&entry.encode()), Ok(entry));
}
