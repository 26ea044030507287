//! Runs random writes, locks, imports, splits and merges on the real apply, while indexes are
//! defined, filled and dropped by late and repeated commands. Catches an index that counts as
//! filled at a version at which its entries differ from its keys, and any trace of compaction.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::entity::EntityRule;
use coracle_proto::index::{self, Index, hidden_keyspace};
use coracle_raft::apply::{Applied, state_hash};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::command::{
    AbsorbShard, Action, AnnounceMerge, Change, Command, DeleteRange, EndMerge, FreezeShard,
    Import, ImportKind, ImportRecord, IndexStep, KeyHashing, Lifetime, NO_FENCE, Operation,
    RequestId, Settings, SplitShard, Step, TimestampedCommand, Write,
};
use coracle_storage::state::{Key, KeyRange};
use coracle_storage_env::Mutant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::apply_harness::{KEYSPACE, START_MS, operation};
use crate::indexes::{definition, next_step, settings_for};
use crate::transaction_world::{Shard, assert_mutants_fail, enable_mutant};

const SEEDS: u64 = 16;
const EVENTS: usize = 400;
const ENTITIES: usize = 5;
const IDS: [u32; 2] = [1, 2];
/// The definitions that either id may have.
const FIELDS: [&[&str]; 2] = [&["$.f"], &["key[1]", "$.f"]];
const VALUES: [&str; 6] =
    [r#"{"f":1}"#, r#"{"f":1,"g":0}"#, r#"{"f":2}"#, r#"{"f":"a"}"#, "{}", "x"];
const HASHING: KeyHashing = KeyHashing { rule: EntityRule::Delimiter(b'/'), hash_seed: 7 };

/// Entries with their expiry.
type Entries = BTreeMap<Vec<u8>, u64>;

struct Run {
    rng: SmallRng,
    /// In the order of their arcs.
    shards: Vec<Shard>,
    now_ms: u64,
    /// The source of log indexes and of all ids.
    counter: u64,
    /// Every definition that an index may have.
    known: Vec<Index>,
    /// The settings of each revision.
    revisions: Vec<Settings>,
    /// The steps that any shard has taken, which may come again.
    steps: Vec<IndexStep>,
    /// The steps of an earlier run. This one then repeats them like a follower, and compacts.
    leader_steps: Option<Vec<IndexStep>>,
    /// The comparisons that have found entries.
    checks: usize,
}

fn rules() -> EntityRules {
    EntityRules {
        hash_seed: HASHING.hash_seed,
        keyspaces: BTreeMap::from([(KEYSPACE, HASHING.rule)]),
    }
}

fn holds(shard: &Shard, keyspace: u32, key: &[u8]) -> bool {
    shard.owns(rules().position(keyspace, key).expect("a valid key"))
}

/// Returns what is live in a shard's arc at a version, as `convert` makes it.
fn live(
    shard: &Shard,
    (keyspace, version): (u32, u64),
    convert: impl Fn(&[u8], &[u8]) -> Option<Vec<u8>>,
) -> Entries {
    let mut overlay = shard.store.overlay();
    let reader = overlay.reader().expect("a healthy disk");
    let all = reader.scan(keyspace, KeyRange::all(), false, version).expect("a healthy disk");
    let own = all.map(|it| it.expect("valid records")).filter(|it| holds(shard, keyspace, &it.key));
    own.filter_map(|it| Some((convert(&it.key, &it.value)?, it.expires_at_version))).collect()
}

fn entries(shard: &Shard, id: u32, version: u64) -> Entries {
    let of_index =
        |entry: &[u8], _: &[u8]| (index::id_of(entry) == Some(id)).then(|| entry.to_vec());
    live(shard, (hidden_keyspace(KEYSPACE), version), of_index)
}

impl Run {
    fn new(seed: u64, leader_steps: Option<Vec<IndexStep>>) -> Run {
        let all = IDS.iter().flat_map(|id| FIELDS.map(|fields| definition(*id, fields)));
        let known = all.map(|it| Index::parse(&it, HASHING.rule).expect("valid")).collect();
        let first = IDS.map(|id| definition(id, FIELDS[0]));
        let mut run = Run {
            rng: SmallRng::seed_from_u64(seed),
            shards: vec![Shard::new()],
            now_ms: START_MS,
            counter: 0,
            known,
            revisions: vec![settings_for(HASHING, 1, &first)],
            steps: Vec::new(),
            leader_steps,
            checks: 0,
        };
        let descriptor = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
        run.entry(0, Command::InitDescriptor(descriptor), None);
        run
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }

    fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn entry(&mut self, at: usize, command: Command, other: Option<&Shard>) -> Applied {
        self.now_ms += 1 + self.below(8) as u64;
        let (timestamp, index) = (self.now_ms << 16, self.unique());
        let entry = TimestampedCommand { timestamp, ceiling: timestamp, command }.encode();
        let applied = self.shards[at].apply(index, &entry, other);
        self.check(at);
        applied
    }

    /// Compares entries and keys now, and at an older version that is still readable.
    fn check(&mut self, at: usize) {
        let (age, shard) = ((self.below(300) as u64) << 16, &self.shards[at]);
        let (clock, oldest) = (shard.state.clock, shard.state.history.threshold(KEYSPACE));
        for version in [clock, clock.saturating_sub(age).max(oldest)] {
            let is_filled = |it: &&Index| shard.state.indexes.is_filled(KEYSPACE, it, version);
            for index in self.known.iter().filter(is_filled) {
                let expected =
                    live(shard, (KEYSPACE, version), |key, value| index.entry(key, value));
                assert_eq!(entries(shard, index.id(), version), expected, "at {version}");
                self.checks += usize::from(!expected.is_empty());
            }
        }
    }

    fn owner(&self, position: u64) -> usize {
        self.shards.iter().position(|shard| shard.owns(position)).expect("arcs cover the ring")
    }

    fn key(&mut self, entity: usize) -> String {
        format!("{entity}/{}", self.below(3))
    }

    /// Returns a write of one entity, with a few operations.
    fn write(&mut self) -> Write {
        let (entity, count) = (self.below(ENTITIES), 1 + self.below(2));
        let operations: Vec<Operation> = (0..count).map(|_| self.operation(entity)).collect();
        let (position, sequence) = (HASHING.position(KEYSPACE, &operations[0].key), self.unique());
        let id =
            RequestId { client: 1, sequence, created_ms: self.now_ms, lowest_unanswered: sequence };
        Write { id, keyspace: KEYSPACE, position, epoch: 0, operations }
    }

    fn operation(&mut self, entity: usize) -> Operation {
        let lifetime = match self.below(6) {
            0 => Lifetime::Ttl(1 + self.below(2_000) as u64),
            1 => Lifetime::new(0, self.now_ms - 50 + self.below(500) as u64),
            _ => Lifetime::FOREVER,
        };
        let value = VALUES[self.below(VALUES.len())].into();
        let change = match self.below(12) {
            0 => Change::Delete,
            1 => Change::Touch { lifetime },
            2 => Change::PutKeepTtl { value, lifetime },
            3 => Change::Append { counter: format!("{entity}/n").into(), value, lifetime },
            _ => Change::Put { value, lifetime },
        };
        operation(&self.key(entity), change)
    }

    fn send(&mut self, write: Write, action: Action) {
        self.entry(self.owner(write.position), Command::Steps(vec![Step { write, action }]), None);
    }

    fn event(&mut self) {
        let (at, mut write) = (self.below(self.shards.len()), self.write());
        match self.below(100) {
            0..22 => self.send(write, Action::Write),
            22..24 => {
                let (end, hashing) = (Default::default(), Some(HASHING));
                let range = DeleteRange { end, limit: 2, fence: NO_FENCE, atomic: false, hashing };
                write.operations.truncate(1);
                write.operations[0].change = Change::DeleteRange(range);
                self.send(write, Action::Write);
            }
            24..33 => {
                let (home, members) = (write.entity(), Vec::new());
                self.send(write, Action::Prepare { home, span_ms: 3_000, members });
            }
            33..43 => self.unlock(at),
            43..80 => {
                let id = IDS[self.below(IDS.len())];
                self.step(at, id);
            }
            80..82 if !self.steps.is_empty() => {
                let late = self.below(self.steps.len());
                self.entry(at, Command::IndexStep(self.steps[late].clone()), None);
            }
            82 => self.redefine(),
            83..88 => {
                let age = self.below(2).min(self.revisions.len() - 1);
                let settings = self.revisions[self.revisions.len() - 1 - age].clone();
                self.entry(at, Command::Settings(vec![settings]), None);
            }
            88..90 => self.import(&write),
            90..94 => self.split(write.position),
            94..99 if at > 0 => self.merge(at - 1),
            99 => self.now_ms += 6_000,
            _ => {}
        }
        if self.below(10) == 0 && self.leader_steps.is_some() {
            self.shards.iter().for_each(|shard| shard.store.compact());
        }
    }

    /// Ends a lock, usually by a commit just above its prepare.
    fn unlock(&mut self, at: usize) {
        let Some(lock) = self.shards[at].state.locks().iter().next().cloned() else { return };
        let (prepared, committed) = (lock.version, lock.version + 1);
        let action = match self.below(4) {
            0 => Action::Discard { prepared },
            _ => Action::Resolve { prepared, committed, members: 0 },
        };
        self.entry(at, Command::Steps(vec![Step::at(lock.entity, lock.id, action)]), None);
    }

    /// Takes an index's next step, and returns whether it has needed one.
    fn step(&mut self, at: usize, id: u32) -> bool {
        let Some(step) = next_step(&self.shards[at].store, id, 4) else { return false };
        let step = self.leader_steps.as_ref().map_or(step, |all| all[self.steps.len()].clone());
        self.steps.push(step.clone());
        self.entry(at, Command::IndexStep(step), None);
        true
    }

    /// Adds a revision, in which the second id is dropped or has either definition.
    fn redefine(&mut self) {
        let second = FIELDS.get(self.below(3)).map(|fields| definition(IDS[1], fields));
        let all = Vec::from_iter([definition(IDS[0], FIELDS[0])].into_iter().chain(second));
        self.revisions.push(settings_for(HASHING, self.revisions.len() as u64 + 1, &all));
    }

    fn import(&mut self, write: &Write) {
        let (at, position) = (self.owner(write.position), (self.now_ms + 1) << 16);
        let (key, value) = (write.operations[0].key.clone(), VALUES[self.below(VALUES.len())]);
        let shard = &self.shards[at];
        let import = Import {
            keyspace: KEYSPACE,
            arc: shard.descriptor().arc.expect("a data shard"),
            position,
            kind: ImportKind::Restore { revision: shard.state.history.revision(KEYSPACE) },
            records: vec![ImportRecord { key, version: position, put: Some((value.into(), 0)) }],
        };
        self.entry(at, Command::Import(import), None);
    }

    fn split(&mut self, position: u64) {
        let (at, child) = (self.owner(position), 1 + self.unique());
        let (planned, replicas) = (self.shards[at].planned(), BTreeMap::new());
        let plan = SplitShard { planned, at: position, child, replicas, rules: rules() };
        let checkpoint = self.shards[at].store.raw();
        let Some(child) = self.entry(at, Command::Split(plan), None).child else { return };
        self.shards.insert(at + 1, Shard::child(&checkpoint, child.state));
        self.check(at + 1);
    }

    fn merge(&mut self, at: usize) {
        let (merge, planned, replicas) =
            (self.unique(), self.shards[at].planned(), BTreeSet::new());
        let announce = AnnounceMerge { planned, merge, absorbs: true, replicas, rules: rules() };
        self.entry(at, Command::AnnounceMerge(announce), None);
        let freeze = FreezeShard { planned: self.shards[at + 1].planned(), merge };
        self.entry(at + 1, Command::Freeze(freeze), None);
        let (frozen_at, other) = (self.counter, self.shards.remove(at + 1));
        replace_arc(&mut self.shards[at], &other);
        let (replicas, rules) = (BTreeMap::new(), rules());
        let plan =
            AbsorbShard { planned, merge, other: other.descriptor(), frozen_at, replicas, rules };
        self.entry(at, Command::Absorb(plan), Some(&other));
        let epoch = self.shards[at].descriptor().epoch;
        self.entry(at, Command::EndMerge(EndMerge { merge, epoch }), None);
    }

    /// Brings every shard to the last revision, with its locks in place, and returns their hashes.
    fn finish(&mut self) -> Vec<u64> {
        let last = self.revisions[self.revisions.len() - 1].clone();
        let defined = last.indexes.clone().expect("the first id is always defined").indexes;
        let mut hashes = Vec::new();
        for at in 0..self.shards.len() {
            self.entry(at, Command::Settings(vec![last.clone()]), None);
            for id in IDS {
                assert!((0..100).any(|_| !self.step(at, id)), "the steps of {id} do not end");
            }
            while !self.shards[at].state.locks().is_empty() {
                self.unlock(at);
            }
            let shard = &self.shards[at];
            assert!(shard.state.filled_indexes().map(|it| it.1).eq(&defined));
            assert_eq!(shard.state.indexes.fills().len(), defined.len());
            assert_eq!(shard.store.state().indexes, shard.state.indexes, "as stored");
            let is_gone = entries(shard, IDS[1], shard.state.clock).is_empty();
            assert!(is_gone || defined.len() == IDS.len(), "a dropped index has entries");
            let mut overlay = shard.store.overlay();
            let reader = overlay.reader().expect("a healthy disk");
            hashes.push(state_hash(&reader, &shard.state, None).expect("valid records"));
        }
        hashes
    }
}

/// Gives a shard its neighbour's keys and entries, in place of those that a split has left there.
fn replace_arc(shard: &mut Shard, other: &Shard) {
    let is_moved = |raw: &[u8]| match Key::decode(raw) {
        Some(Key::Data { keyspace, key, .. }) => holds(other, keyspace, &key),
        _ => false,
    };
    let mut overlay = shard.store.overlay();
    for key in shard.store.raw().into_keys().filter(|key| is_moved(key)) {
        overlay.delete_raw(key);
    }
    for (key, value) in other.store.raw().into_iter().filter(|(key, _)| is_moved(key)) {
        overlay.put_raw(key, value);
    }
    shard.store.write(&mut shard.state, overlay);
}

#[test]
fn entries_match_their_keys() {
    enable_mutant();
    let mut checks = 0;
    for seed in 0..SEEDS {
        let mut run = |leader_steps| {
            let mut run = Run::new(seed, leader_steps);
            (0..EVENTS).for_each(|_| run.event());
            checks += run.checks;
            (run.finish(), run.steps)
        };
        let (hashes, steps) = run(None);
        assert_eq!(run(Some(steps)).0, hashes, "seed {seed}");
    }
    assert!(checks > 1_000, "only {checks} comparisons have found entries");
}

#[test]
fn each_mutant_is_found() {
    let of_entries = Mutant::OF_INDEXES.iter().filter(|it| !it.name().starts_with("appends-"));
    let cases = of_entries.map(|mutant| (*mutant, "index_model::entries_match"));
    assert_mutants_fail(&Vec::from_iter(cases));
}
