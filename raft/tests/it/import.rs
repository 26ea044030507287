//! Tests imports on RocksDB and its compaction filter, against the history of a primary and the
//! state of a backup. Catches a revived or lost key, a stale cached row, and a change that the log
//! lacks.

#![allow(clippy::disallowed_methods, reason = "the store uses the real env")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{Applied, GroupState, Neighbour, Outcome, apply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::command::{
    AbsorbShard, AnnounceMerge, Change, Command, EndMerge, FreezeShard, Hold, Import, ImportKind,
    ImportRecord, Lifetime, Operation, PlannedState, RequestId, Settings, SplitShard,
    TimestampedCommand, Write,
};
use coracle_raft::types::Position;
use coracle_storage::state::{
    FilterState, Kind, OpenState, ReplicaState, RocksEngines, StateOptions, change_records, key,
};
use coracle_storage_env::Mutant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::apply_harness::{KEYSPACE, START_MS, TestGroup};
use crate::commit_notices::Harness;
use crate::learners::soon;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The standby's time, a day after the primary's history.
const NOW_S: u64 = 86_400;
/// The variable that makes the model of restores run with its mutant.
const MUTANT: &str = "CORACLE_IMPORT_MUTANT";

fn at(seconds: u64) -> u64 {
    (START_MS + seconds * 1_000) << 16
}

fn record(key: &'static str, seconds: u64) -> ImportRecord {
    ImportRecord { key: key.into(), version: at(seconds), put: Some(("v".into(), 0)) }
}

fn import(position_s: u64, is_base: bool, records: Vec<ImportRecord>) -> Import {
    let kind = if is_base { ImportKind::Base } else { ImportKind::Changes };
    Import { keyspace: KEYSPACE, arc: (0, 0), position: at(position_s), kind, records }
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
        let is_base = import.kind == ImportKind::Base;
        for it in import.records.iter().filter(|it| is_base || it.version > base) {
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
    standby.entry(Command::InitDescriptor(Descriptor {
        shard: 1,
        ring: 0,
        arc: Some((0, 0)),
        epoch: 1,
    }));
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
    group.entry(Command::InitDescriptor(Descriptor {
        shard: 1,
        ring: 0,
        arc: Some(arc),
        epoch: 1,
    }));
    for revision in [1, 2] {
        let settings = Settings {
            keyspace: KEYSPACE,
            history_ms: 60_000,
            revision,
            change_log_off: false,
            indexes: None,
        };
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
    let import =
        Import { keyspace: 2, arc: (3, 4), position: 5, kind: ImportKind::Changes, records };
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

/// The history that groups keep in the model of restores.
const HISTORY_S: u64 = 20;
const MIDDLE: u64 = 1 << 63;

fn rules() -> EntityRules {
    EntityRules { hash_seed: 7, keyspaces: BTreeMap::from([(KEYSPACE, EntityRule::Whole)]) }
}

fn position_of(key: &[u8]) -> u64 {
    rules().position(KEYSPACE, key).expect("a known keyspace")
}

fn holds((start, end): (u64, u64), key: &[u8]) -> bool {
    (start..=end.wrapping_sub(1)).contains(&position_of(key))
}

fn restore(revision: u64, version: u64, records: Vec<ImportRecord>) -> Import {
    let records = records.into_iter().map(|it| ImportRecord { version, ..it }).collect();
    let kind = ImportKind::Restore { revision };
    Import { keyspace: KEYSPACE, arc: (0, 0), position: version, kind, records }
}

fn settings(revision: u64) -> Command {
    let (keyspace, history_ms) = (KEYSPACE, HISTORY_S * 1_000);
    Command::Settings(vec![Settings {
        keyspace,
        history_ms,
        revision,
        change_log_off: false,
        indexes: None,
    }])
}

struct Shard {
    store: ReplicaState,
    state: GroupState,
    index: u64,
}

impl Shard {
    fn descriptor(&self) -> Descriptor {
        self.state.descriptor.clone().expect("a descriptor")
    }

    fn arc(&self) -> (u64, u64) {
        self.descriptor().arc.expect("an arc")
    }

    fn planned(&self) -> PlannedState {
        PlannedState { epoch: self.descriptor().epoch, membership: self.state.membership.at }
    }

    fn run(&mut self, now_s: u64, command: Command, neighbour: Option<&Neighbour<'_>>) -> Applied {
        let mut batch = self.store.indexed_batch();
        let entry = TimestampedCommand { timestamp: at(now_s), ceiling: 0, command }.encode();
        self.index += 1;
        let position = Position { term: 1, index: self.index };
        let applied = apply(&mut batch, &mut self.state, position, &entry, neighbour);
        self.state.store(&mut batch);
        self.store.write(batch.into_batch()).expect("a healthy disk");
        applied.expect("a valid entry")
    }

    fn reshape(
        &mut self,
        now_s: u64,
        command: Command,
        neighbour: Option<&Neighbour<'_>>,
    ) -> Applied {
        let applied = self.run(now_s, command, neighbour);
        assert!(matches!(applied.replies[0].outcome, Outcome::Reshaped(Ok(_))), "{applied:?}");
        applied
    }

    fn compact(&self, is_full: bool) {
        self.store.flush().expect("a healthy disk");
        let thresholds = BTreeMap::from([(KEYSPACE, self.state.history.threshold(KEYSPACE))]);
        let (clock, index) = (self.state.clock, self.index);
        self.store.filter().set(FilterState { clock, index, thresholds, ..FilterState::default() });
        let range = (!is_full).then(|| key::data_range(KEYSPACE, b"", None));
        self.store.compact(range).expect("a healthy disk");
    }
}

/// A ring of one or two shards that restores fill.
struct Target {
    engines: RocksEngines,
    dir: PathBuf,
    /// The stores so far.
    stores: u64,
    shards: Vec<Shard>,
    rng: SmallRng,
    now_s: u64,
    revision: u64,
    /// The highest version that the present run has given to a load.
    last_version: u64,
    /// Every part so far, delivered or not, any of which may arrive later.
    sent: Vec<Import>,
    /// The late parts that were too old, and those of another revision or arc.
    refused: [usize; 2],
    reshapes: usize,
}

impl Target {
    fn new_store(&mut self) -> ReplicaState {
        self.stores += 1;
        let dir = self.dir.join(self.stores.to_string());
        let store = ReplicaState::open(&self.engines, &dir, OpenState { create: true });
        store.expect("an empty directory")
    }

    /// Copies the versions that `from` still has of the keys in an arc.
    fn copy(&self, from: &ReplicaState, to: &ReplicaState, arc: (u64, u64)) {
        let (reader, mut batch) = (from.data_reader().expect("a healthy disk"), to.indexed_batch());
        let records = self.sent.iter().flat_map(|part| &part.records);
        let written: BTreeSet<_> = records.map(|it| (&it.key, it.version)).collect();
        for (key, version) in written.into_iter().filter(|(key, _)| holds(arc, key)) {
            match reader.get_version(KEYSPACE, key, version).expect("valid records") {
                Some(it) if it.tombstone => batch.delete(KEYSPACE, key, version),
                Some(it) => batch.put(KEYSPACE, key, version, &it.value, it.expires_at_version),
                None => {}
            }
        }
        to.write(batch.into_batch()).expect("a healthy disk");
    }

    fn split(&mut self) {
        let mut parent = self.shards.remove(0);
        let (planned, child, replicas) = (parent.planned(), 100 + self.stores, BTreeMap::new());
        let plan = SplitShard { planned, at: MIDDLE, child, replicas, rules: rules() };
        let child = parent.reshape(self.now_s, Command::Split(plan), None).child.expect("a child");
        for state in [parent.state, child.state] {
            let half = Shard { store: self.new_store(), state, index: parent.index };
            self.copy(&parent.store, &half.store, half.arc());
            self.shards.push(half);
        }
    }

    fn merge(&mut self) {
        let (mut left, mut right) = (self.shards.remove(0), self.shards.remove(0));
        let (now_s, merge) = (self.now_s, self.stores);
        let (planned, replicas) = (left.planned(), BTreeSet::new());
        let announce = AnnounceMerge { planned, merge, absorbs: true, replicas, rules: rules() };
        left.reshape(now_s, Command::AnnounceMerge(announce), None);
        let freeze = FreezeShard { planned: right.planned(), merge };
        right.reshape(now_s, Command::Freeze(freeze), None);
        self.copy(&right.store, &left.store, right.arc());
        let (other, frozen_at, replicas) = (right.descriptor(), right.index, BTreeMap::new());
        let plan = AbsorbShard { planned, merge, other, frozen_at, replicas, rules: rules() };
        let mut records = right.store.indexed_batch();
        let reader = records.reader().expect("a healthy disk");
        let neighbour = Neighbour { state: &right.state, view: reader.view() };
        left.reshape(now_s, Command::Absorb(plan), Some(&neighbour));
        let end = EndMerge { merge, epoch: left.descriptor().epoch };
        left.reshape(now_s, Command::EndMerge(end), None);
        self.shards.push(left);
    }

    /// Sends a part to the shard that holds the start of its arc.
    fn deliver(&mut self, part: &Import) -> Outcome {
        let shard = self.shards.iter_mut().rfind(|shard| shard.arc().0 <= part.arc.0);
        let command = Command::Import(part.clone());
        shard.expect("a ring").run(self.now_s, command, None).replies.remove(0).outcome
    }

    /// Divides a load among the shards.
    fn divide(&mut self, load: &Import) -> Vec<Import> {
        let mut parts = Vec::new();
        for arc in self.shards.iter().map(Shard::arc) {
            let mut part = Import { arc, ..load.clone() };
            part.records.retain(|record| holds(arc, &record.key));
            parts.push(part);
        }
        self.sent.extend(parts.iter().filter(|part| !part.records.is_empty()).cloned());
        parts
    }

    /// Changes the fence, as a new run and the opening do.
    fn raise_revision(&mut self) {
        (self.revision, self.last_version) = (self.revision + 1, 0);
        for shard in &mut self.shards {
            shard.run(self.now_s, settings(self.revision), None);
        }
    }

    /// Returns the version above which a run's next loads lie.
    fn present_version(&mut self) -> u64 {
        let mut highest = 0;
        for part in self.divide(&restore(self.revision, 0, Vec::new())) {
            let Outcome::Applied { version, .. } = self.deliver(&part) else { panic!("{part:?}") };
            highest = highest.max(version);
        }
        highest
    }

    /// Lets time pass, among compactions, late parts and, if it may, splits and merges.
    fn disturb(&mut self, may_reshape: bool) {
        let shard = self.rng.random_range(0..self.shards.len());
        match self.rng.random_range(0..16) {
            0..4 => self.shards[shard].compact(self.rng.random_bool(0.5)),
            4 if may_reshape => {
                self.reshapes += 1;
                if self.shards.len() == 1 { self.split() } else { self.merge() }
            }
            5 => {
                self.now_s += self.rng.random_range(1..2 * HISTORY_S);
                self.shards[shard].run(self.now_s, Command::Settings(Vec::new()), None);
            }
            _ => {}
        }
        for _ in 0..self.sent.len().min(3) {
            let late = self.sent[self.rng.random_range(0..self.sent.len())].clone();
            match self.deliver(&late) {
                Outcome::Applied { .. } => {}
                Outcome::ImportTooOld { .. } => self.refused[0] += 1,
                Outcome::StaleRoute { .. } => self.refused[1] += 1,
                other => panic!("a late import got {other:?}"),
            }
        }
    }

    /// Loads some files at fresh versions and in any order. Returns how many of the first ones are
    /// complete. After a failure, the others' parts may arrive at any time.
    fn load(&mut self, files: &[Vec<ImportRecord>]) -> usize {
        let first = self.present_version().max(self.last_version) + 1;
        self.last_version = first + files.len() as u64;
        let load = |(file, version): (&Vec<_>, u64)| restore(self.revision, version, file.clone());
        let loads: Vec<Import> = files.iter().zip(first..).map(load).collect();
        for load in &loads {
            self.divide(load);
        }
        let mut left: Vec<usize> = (0..loads.len()).collect();
        while !left.is_empty() && !self.rng.random_bool(0.1) {
            let chosen = self.rng.random_range(0..left.len());
            let parts = self.divide(&loads[left[chosen]]);
            if !parts.iter().all(|part| matches!(self.deliver(part), Outcome::Applied { .. })) {
                break;
            }
            left.remove(chosen);
            self.disturb(true);
        }
        left.first().copied().unwrap_or(files.len())
    }

    fn write(&mut self, sequence: u64, key: &'static str, value: Option<Bytes>) {
        let created_ms = START_MS + self.now_s * 1_000;
        let id = RequestId { client: 1, sequence, created_ms, lowest_unanswered: 0 };
        let change = value
            .map_or(Change::Delete, |value| Change::Put { value, lifetime: Lifetime::FOREVER });
        let operations = vec![Operation { key: key.into(), condition: None, change }];
        let position = position_of(key.as_bytes());
        let write = Write { id, keyspace: KEYSPACE, position, epoch: 0, operations };
        let shard = self.shards.iter_mut().find(|shard| holds(shard.arc(), key.as_bytes()));
        let applied = shard.expect("a ring").run(self.now_s, Command::Writes(vec![write]), None);
        assert!(matches!(applied.replies[0].outcome, Outcome::Applied { .. }), "{applied:?}");
    }

    /// Returns the live keys, read through the row cache.
    fn values(&self) -> BTreeMap<Bytes, Bytes> {
        let mut values = BTreeMap::new();
        for shard in &self.shards {
            let reader = shard.store.data_reader().expect("a healthy disk");
            for key in KEYS.iter().map(|key| key.as_bytes()).filter(|key| holds(shard.arc(), key)) {
                let found = reader.get_at(KEYSPACE, key, u64::MAX).expect("valid records");
                let live = found.filter(|found| !found.is_absent_at(shard.state.clock));
                values.extend(live.map(|live| (Bytes::from_static(key), live.value)));
            }
        }
        values
    }
}

/// Returns the files of a backup, each with a key at most once, and the state that they give.
fn backup(rng: &mut SmallRng) -> (Vec<Vec<ImportRecord>>, BTreeMap<Bytes, Bytes>) {
    let (mut files, mut values) = (vec![Vec::new(); 12], BTreeMap::new());
    for (number, file) in files.iter_mut().enumerate() {
        for key in KEYS {
            let value = Bytes::from(format!("{key}{number}"));
            let put = match rng.random_range(0..6) {
                0 => Some((value, 0)),
                1 => None,
                _ => continue,
            };
            values.remove(key.as_bytes());
            values.extend(put.clone().map(|(value, _)| (Bytes::from(key), value)));
            file.push(ImportRecord { put, ..record(key, 0) });
        }
    }
    (files, values)
}

/// Restores one backup in several runs, opens the keyspace and writes to it. Returns the numbers of
/// late parts that were too old, of other refused ones, and of splits and merges.
fn restore_and_open(seed: u64) -> [usize; 3] {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let mut rng = SmallRng::seed_from_u64(seed);
    let (files, mut wanted) = backup(&mut rng);
    let mut target = Target {
        engines: engines.expect("valid options"),
        dir: dir.path().to_owned(),
        stores: 0,
        shards: Vec::new(),
        rng,
        now_s: NOW_S,
        revision: 0,
        last_version: 0,
        sent: Vec::new(),
        refused: [0; 2],
        reshapes: 0,
    };
    let store = target.new_store();
    let state = GroupState::load(&mut store.indexed_batch()).expect("an empty store");
    let (mut shard, arc) = (Shard { store, state, index: 0 }, Some((0, 0)));
    shard.run(
        NOW_S,
        Command::InitDescriptor(Descriptor { shard: 1, ring: 0, arc, epoch: 1 }),
        None,
    );
    target.shards.push(shard);
    target.raise_revision();
    let mut position = 0;
    while position < files.len() {
        // A run that goes on takes fresh versions under its fence.
        if target.rng.random_bool(0.2) {
            target.raise_revision();
        }
        position += target.load(&files[position..]);
    }
    // The run stalls until compactions have dropped its deletions.
    target.now_s += 2 * HISTORY_S;
    for shard in &mut target.shards {
        shard.run(target.now_s, Command::Settings(Vec::new()), None);
        shard.compact(true);
    }
    for late in target.sent.clone() {
        target.deliver(&late);
        assert_eq!(target.values(), wanted, "a key differs: seed {seed}, after {late:?}");
    }
    for _ in 0..10 {
        target.disturb(true);
        assert_eq!(target.values(), wanted, "a key differs: seed {seed}, before the opening");
    }
    target.raise_revision();
    for sequence in 1..20 {
        let key = KEYS[target.rng.random_range(0..KEYS.len())];
        let value = target.rng.random_bool(0.5).then(|| Bytes::from(format!("new{sequence}")));
        target.write(sequence, key, value.clone());
        wanted.remove(key.as_bytes());
        wanted.extend(value.map(|value| (Bytes::from(key), value)));
        target.disturb(false);
        assert_eq!(target.values(), wanted, "a key differs: seed {seed}, write {sequence}");
    }
    [target.refused[0], target.refused[1], target.reshapes]
}

#[test]
fn restores_give_the_backups_state_whatever_arrives_late() {
    let is_mutant = std::env::var_os(MUTANT).is_some() && Mutant::ImportPassesThreshold.enable();
    let counts: Vec<_> = (0..8).map(restore_and_open).collect();
    let occurs = |event: usize| counts.iter().any(|counts| counts[event] > 0);
    assert!(is_mutant || (0..3).all(occurs), "too old, stale, reshapes: {counts:?}");
}

#[test]
fn the_model_detects_an_import_that_passes_the_threshold() {
    if !cfg!(debug_assertions) {
        return;
    }
    // A mutant is enabled for a whole process.
    let mut model = std::process::Command::new(std::env::current_exe().expect("this program"));
    model.args(["--exact", "import::restores_give_the_backups_state_whatever_arrives_late"]);
    let output = model.env(MUTANT, "1").output().expect("the test starts");
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(printed.contains("a key differs"), "{printed}");
}

#[test]
fn a_restores_import_needs_the_revision_and_a_version_above_the_threshold() {
    let (mut group, threshold) = (group((0, 0)), at(NOW_S - 60));
    let part = |revision, version| restore(revision, version, vec![record("a", 0)]);
    let unlogged_upto = |group: &TestGroup| group.store.state().history.unlogged_upto(KEYSPACE);
    for revision in [0, 1, 3] {
        let refused = outcome(&mut group, part(revision, at(NOW_S)));
        assert!(matches!(refused, Outcome::StaleRoute { .. }), "{refused:?}");
    }
    let refused = outcome(&mut group, part(2, threshold));
    assert_eq!(refused, Outcome::ImportTooOld { oldest: threshold + 1 });
    let begun = outcome(&mut group, restore(2, 0, Vec::new()));
    assert_eq!(begun, Outcome::Applied { version: at(NOW_S) + 1, results: Vec::new() });
    assert_eq!((group.store.count(Kind::Data), unlogged_upto(&group)), (0, 0));

    outcome(&mut group, part(2, threshold + 1));
    assert_eq!((group.store.count(Kind::Data), unlogged_upto(&group)), (1, at(NOW_S) + 2));
    outcome(&mut group, part(2, at(NOW_S) + 9));
    assert_eq!(group.store.state().clock, at(NOW_S) + 10, "later writes hide it");
    group.entry(settings(3));
    assert_eq!(unlogged_upto(&group), at(NOW_S) + 10, "the gap outlasts the opening");
}

#[tokio::test(start_paused = true)]
async fn reading_back_counts_the_records_that_differ() {
    let harness = Harness::start().await;
    let settings = Settings {
        keyspace: KEYSPACE,
        history_ms: 60_000,
        revision: 9,
        change_log_off: false,
        indexes: None,
    };
    harness.leader.update_settings(vec![settings]).await.expect("a healthy group");
    let records = vec![record("a", 0), ImportRecord { put: None, ..record("b", 0) }];
    let part = restore(9, harness.leader.clock() + 1, records);
    assert_eq!(harness.leader.read_back(part.clone(), soon()).await.ok(), Some(2));
    let outcome = harness.leader.import(part.clone()).await;
    assert!(matches!(outcome, Ok(Outcome::Applied { .. })), "{outcome:?}");
    for (put, wrong) in [(Some(("v", 0)), 0), (Some(("w", 0)), 1), (Some(("v", 7)), 1), (None, 1)] {
        let mut wanted = part.clone();
        wanted.records[0].put = put.map(|(value, expires_at)| (Bytes::from(value), expires_at));
        assert_eq!(harness.leader.read_back(wanted, soon()).await.ok(), Some(wrong), "{put:?}");
    }
}

#[test]
fn golden_import_of_a_restore() {
    let deletion = ImportRecord { key: "d".into(), version: 0, put: None };
    let import = Import { keyspace: 2, arc: (3, 4), ..restore(6, 5, vec![deletion]) };
    let entry = TimestampedCommand { timestamp: 0, ceiling: 0, command: Command::Import(import) };
    let number = |last: u8| [0, 0, 0, 0, 0, 0, 0, last];
    let parts: [&[u8]; 11] = [
        &[1, 17],
        &[0; 16],
        &[0, 0, 0, 2],
        &number(3),
        &number(4),
        &number(5),
        &[2],
        &number(6),
        &[0, 0, 0, 1],
        b"\0\0\0\x01d",
        &[0],
    ];
    assert_eq!(entry.encode(), parts.concat());
    assert_eq!(TimestampedCommand::decode(&entry.encode()), Ok(entry));
}
