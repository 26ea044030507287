//! Checks the rules for reading the change log in a model that shares no code with the product:
//! random writes, splits, merges, clocks and late answers. Each defect must break the contract.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Positions on the ring. Each has one key.
const KEYS: usize = 8;
/// Versions per record, records per page, and versions of history.
const SPAN: u64 = 3;
const PAGE_RECORDS: usize = 2;
const HISTORY: u64 = 100;
const SKEW_MAX: u64 = 40;
const SEEDS: u64 = 300;
const STEPS: u64 = 400;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Defect {
    FixesNothing,
    IgnoresCeilings,
    SkipsUnasked,
    BooksAskedArc,
    TellsMissing,
    RunsAhead,
    CutsByLast,
    DropsChangesEarly,
}

/// A key, its version, and whether the change is a put.
type Change = (usize, u64, bool);

#[derive(Clone, Default)]
struct Shard {
    id: u64,
    arc: Range<usize>,
    clock: u64,
    /// The highest fixed version, and the highest one that the current leader respects.
    fixed: u64,
    respected: u64,
    /// The lead of the leader's clock.
    skew: u64,
    threshold: u64,
    /// Keys and versions, by first version and shard.
    records: BTreeMap<(u64, u64), Vec<(usize, u64)>>,
    /// Whether each stored version of a key is a put.
    values: BTreeMap<(usize, u64), bool>,
}

struct Answer {
    arc: Range<usize>,
    after: u64,
    upto: u64,
    changes: Vec<Change>,
}

struct Model {
    defect: Option<Defect>,
    rng: SmallRng,
    now: u64,
    /// In ring order.
    shards: Vec<Shard>,
    last_id: u64,
    written: BTreeSet<Change>,
    in_flight: Vec<Answer>,
    /// The watch: per key, the version of its last snapshot and its cursor.
    starts: [u64; KEYS],
    cursors: [u64; KEYS],
    received: Vec<Change>,
}

impl Model {
    fn new(seed: u64, defect: Option<Defect>) -> Model {
        Model {
            defect,
            rng: SmallRng::seed_from_u64(seed),
            now: 0,
            shards: vec![Shard { arc: 0..KEYS, ..Shard::default() }],
            last_id: 0,
            written: BTreeSet::new(),
            in_flight: Vec::new(),
            starts: [0; KEYS],
            cursors: [0; KEYS],
            received: Vec::new(),
        }
    }

    fn has(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    fn step(&mut self) {
        self.now += 1;
        let at = self.rng.random_range(0..self.shards.len());
        match self.rng.random_range(0..100_u32) {
            0..25 => self.write(at),
            25..31 => self.fix(at),
            31..36 => self.elect(at),
            36..39 => self.split(at),
            39..42 => self.ingest(at),
            42..45 => self.merge(at),
            45..50 => self.compact(at),
            50..75 => self.ask(),
            _ => self.deliver(),
        }
    }

    fn write(&mut self, at: usize) {
        let shard = &mut self.shards[at];
        let first = (self.now + shard.skew).max(shard.clock.max(shard.respected) + 1);
        for version in first..first + self.rng.random_range(1..=SPAN) {
            let (key, is_put) =
                (self.rng.random_range(shard.arc.clone()), self.rng.random_bool(0.7));
            shard.records.entry((first, shard.id)).or_default().push((key, version));
            shard.values.insert((key, version), is_put);
            shard.clock = version;
            self.written.insert((key, version, is_put));
        }
    }

    fn fix(&mut self, at: usize) {
        let binds = !self.has(Defect::FixesNothing);
        let shard = &mut self.shards[at];
        shard.fixed = shard.fixed.max(self.now + shard.skew);
        if binds {
            shard.respected = shard.fixed;
        }
    }

    fn elect(&mut self, at: usize) {
        let forgets = self.has(Defect::IgnoresCeilings);
        let shard = &mut self.shards[at];
        shard.skew = self.rng.random_range(0..SKEW_MAX);
        if forgets {
            shard.respected = 0;
        }
    }

    fn split(&mut self, at: usize) {
        let Range { start, end } = self.shards[at].arc.clone();
        if end - start < 2 {
            return;
        }
        let middle = self.rng.random_range(start + 1..end);
        self.last_id += 1;
        let child = Shard { id: self.last_id, arc: middle..end, ..self.shards[at].clone() };
        self.shards[at].arc.end = middle;
        self.shards.insert(at + 1, child);
    }

    /// Copies the right neighbour's log and keys, as the first step of a merge.
    fn ingest(&mut self, at: usize) {
        let Some(Shard { records, values, .. }) = self.shards.get(at + 1).cloned() else { return };
        self.shards[at].records.extend(records);
        self.shards[at].values.extend(values);
    }

    fn merge(&mut self, at: usize) {
        if at + 1 == self.shards.len() {
            return;
        }
        self.ingest(at);
        let right = self.shards.remove(at + 1);
        let left = &mut self.shards[at];
        left.arc.end = right.arc.end;
        left.clock = left.clock.max(left.fixed).max(right.clock).max(right.fixed) + 1;
        left.threshold = left.threshold.max(right.threshold);
    }

    fn compact(&mut self, at: usize) {
        let drops_early = self.has(Defect::DropsChangesEarly);
        let Shard { arc, clock, threshold, records, values, .. } = &mut self.shards[at];
        *threshold = (*threshold).max(clock.saturating_sub(HISTORY));
        records.retain(|(first, _), _| first + SPAN - 1 > *threshold);
        values.retain(|(key, version), _| arc.contains(key) && *version > *threshold);
        if drops_early {
            let is_kept = |change: &(usize, u64)| {
                change.1 > *threshold + HISTORY / 2 || values.get(change) != Some(&false)
            };
            records.values_mut().for_each(|changes| changes.retain(is_kept));
        }
    }

    /// Asks for a run of keys with equal cursors, from the shard that holds its first key.
    fn ask(&mut self) {
        let key = self.rng.random_range(0..KEYS);
        let after = self.cursors[key];
        let start = (0..key).rfind(|key| self.cursors[*key] != after).map_or(0, |key| key + 1);
        let end = (key..KEYS).find(|key| self.cursors[*key] != after).unwrap_or(KEYS);
        let at = self.shards.iter().position(|shard| shard.arc.contains(&start));
        let at = at.expect("the shards cover the ring");
        let view = self.shards[at].clone();
        let held = start..end.min(view.arc.end);
        if after < view.threshold {
            // The version is gone, so the watch starts these keys from a snapshot.
            self.starts[held.clone()].fill(view.clock);
            self.cursors[held.clone()].fill(view.clock);
            return self.received.retain(|(key, ..)| !held.contains(key));
        }
        if self.rng.random_bool(0.05) {
            self.split(at);
            self.compact(at);
        }
        let live = &self.shards[at];
        if (live.arc != view.arc || after < live.threshold) && !self.has(Defect::TellsMissing) {
            return;
        }
        let (upto, mut listed) = self.page(&view, after);
        listed.retain(|(key, version)| held.contains(key) && (after + 1..=upto).contains(version));
        let is_put = |change: &(usize, u64)| live.values.get(change) == Some(&true);
        let mut changes: Vec<Change> = listed.iter().map(|it| (it.0, it.1, is_put(it))).collect();
        if self.rng.random_bool(0.1) {
            // A poll that began before the watch lacks its keyspace, and so its changes.
            if !self.has(Defect::SkipsUnasked) {
                return;
            }
            changes.clear();
        }
        let arc = if self.has(Defect::BooksAskedArc) { start..end } else { held };
        self.in_flight.push(Answer { arc, after, upto, changes });
    }

    /// Returns the version up to which a page is complete, and the contents of its records.
    fn page(&self, view: &Shard, after: u64) -> (u64, Vec<(usize, u64)>) {
        let mut listed: Vec<(usize, u64)> = Vec::new();
        let last = |listed: &[(usize, u64)]| listed.iter().map(|it| it.1).fold(after, u64::max);
        let records = view.records.range(((after + 1).saturating_sub(SPAN - 1), 0)..);
        for (count, ((first, _), changes)) in records.enumerate() {
            if *first > view.clock && !self.has(Defect::RunsAhead) {
                break;
            }
            if count >= PAGE_RECORDS && first - 1 > after {
                let upto = if self.has(Defect::CutsByLast) { last(&listed) } else { first - 1 };
                return (upto, listed);
            }
            listed.extend(changes);
        }
        let ahead = if self.has(Defect::RunsAhead) { last(&listed) } else { after };
        (view.clock.max(view.fixed).max(ahead), listed)
    }

    /// Delivers any answer. It counts only if the cursors have not moved since its request.
    fn deliver(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let index = self.rng.random_range(0..self.in_flight.len());
        let Answer { arc, after, upto, changes } = self.in_flight.swap_remove(index);
        let cursors = &mut self.cursors[arc];
        if cursors.iter().all(|cursor| *cursor == after) {
            cursors.fill(upto);
            self.received.extend(changes);
        }
    }

    /// Returns whether each key has received exactly its changes up to its cursor, in order.
    fn keeps_the_contract(&self) -> bool {
        let is_due = |(key, version, _): &&Change| {
            self.starts[*key] < *version && *version <= self.cursors[*key]
        };
        let mut received = self.received.clone();
        received.sort_by_key(|(key, ..)| *key);
        received.iter().eq(self.written.iter().filter(is_due))
    }
}

/// Returns the number of changes that the watch has at the end; `None` if it broke the contract.
fn run(seed: u64, defect: Option<Defect>) -> Option<usize> {
    let mut model = Model::new(seed, defect);
    for step in 1..=STEPS {
        model.step();
        if step.is_multiple_of(10) && !model.keeps_the_contract() {
            return None;
        }
    }
    Some(model.received.len())
}

#[test]
fn rules_deliver_each_change_exactly_once() {
    let received = |seed| run(seed, None).unwrap_or_else(|| panic!("seed {seed}"));
    let received: usize = (0..SEEDS).map(received).sum();
    assert!(received > 5 * SEEDS as usize, "only {received} changes were checked");
}

#[test]
fn each_defect_breaks_the_contract() {
    for defect in [
        Defect::FixesNothing,
        Defect::IgnoresCeilings,
        Defect::SkipsUnasked,
        Defect::BooksAskedArc,
        Defect::TellsMissing,
        Defect::RunsAhead,
        Defect::CutsByLast,
        Defect::DropsChangesEarly,
    ] {
        assert!((0..SEEDS).any(|seed| run(seed, Some(defect)).is_none()), "{defect:?}");
    }
}
