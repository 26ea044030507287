//! Draws the calls of the model workload, so that they often meet an edge: a page whose last
//! key is a prefix of the next, a bound at a key, a sum at its bound, a version at an expiry.

use std::collections::{BTreeMap, VecDeque};

use coracle_storage_env::fs::faulty::SeededRng;

use crate::checker::model::COUNTER_BITS;
use crate::history::model::{Bounds, Change, Condition, Entry, ModelOp, Query, Reply, Step, Ttl};

/// `a0` is the end of the prefix `a/`. Two others differ only after the 16 bytes that a merge of
/// shards compares first.
pub(super) const ENTITIES: [&str; 5] =
    ["a/", "a0/", WIDE, "with-a-long-name-1/", "with-a-long-name-2/"];
/// This entity has more keys than a scan with a limit expects on one shard, so that it asks again.
const WIDE: &str = "many/";
const WIDE_KEYS: u64 = 100;
/// The keys of each entity, in order: neighbours, prefixes, and the lowest and the highest byte.
const NAMES: [&str; 9] = ["", "\0", "a", "a\0", "a\u{ff}", "b", COUNTERS[0], COUNTERS[1], "\u{ff}"];
const COUNTERS: [&str; 2] = ["m", "n"];
/// A page holds one to three large values, and the largest exceeds it.
const PADDINGS: [u64; 8] = [1, 1, 1, 1, 5_000, 7_000, 9_000, 17_000];
const TTLS_MS: [u64; 4] = [200, 1_000, 4_000, 30_000];
/// Number of versions kept for reads: those of the last seconds.
const VERSIONS_MAX: usize = 64;

/// What a client has seen.
#[derive(Default)]
pub(super) struct Memory {
    client: u32,
    /// The number of values drawn.
    values: u64,
    /// The last entry seen of each key.
    entries: BTreeMap<String, Entry>,
    /// Versions of writes and expiries, oldest first.
    versions: VecDeque<u64>,
    newest: u64,
    /// The version and mark of an acknowledged write to each entity.
    pub(super) marks: BTreeMap<String, (u64, String)>,
}

impl Memory {
    pub(super) fn new(client: u32) -> Memory {
        Memory { client, ..Memory::default() }
    }

    /// Remembers the entries and versions of a call's result.
    pub(super) fn learn(&mut self, act: &ModelOp) {
        match act {
            ModelOp::Batch { steps, reply: Some(Reply::Applied(version, _)) } => {
                self.newest = self.newest.max(*version);
                self.versions.push_back(*version);
                for Step { key, change, .. } in steps {
                    let Change::Put(value, Ttl::Set(ms) | Ttl::Keep(ms)) = change else { continue };
                    let expires_at_ms = ms.map(|ms| (version >> COUNTER_BITS) + ms);
                    let value = Some(value.clone());
                    self.see(key, Some(&Entry { value, version: *version, expires_at_ms }));
                }
            }
            ModelOp::Batch { steps, reply: Some(Reply::Refused(results)) } => {
                let results = steps.iter().zip(results);
                results.for_each(|(step, result)| self.see(&step.key, result.current.as_ref()));
            }
            ModelOp::Get { found, .. } => {
                found.iter().for_each(|(key, entry)| self.see(key, entry.as_ref()));
            }
            ModelOp::Scan { query, entries, .. } if !query.keys_only => {
                entries.iter().for_each(|(key, entry)| self.see(key, Some(entry)));
            }
            _ => {}
        }
        self.versions.drain(..self.versions.len().saturating_sub(VERSIONS_MAX));
    }

    fn see(&mut self, key: &str, entry: Option<&Entry>) {
        let is_newer = |entry: &&Entry| {
            self.entries.get(key).is_none_or(|known| known.version < entry.version)
        };
        if let Some(entry) = entry.filter(is_newer) {
            self.versions.extend(entry.expires_at_ms.map(|ms| ms << COUNTER_BITS));
            self.entries.insert(key.to_owned(), entry.clone());
        }
    }
}

/// The source of one call's draws.
pub(super) struct Draw<'a> {
    pub(super) rng: &'a mut SeededRng,
    pub(super) memory: &'a mut Memory,
}

impl Draw<'_> {
    /// Returns puts of all keys of an entity.
    pub(super) fn fill(&mut self, entity: &str) -> Vec<Step> {
        keys_of(entity).into_iter().map(|key| self.put(key)).collect()
    }

    /// Returns one operation, a few that may share keys, or puts of neighbouring keys.
    pub(super) fn batch(&mut self) -> Vec<Step> {
        let (entity, other) = (self.pick(&ENTITIES), self.pick(&ENTITIES));
        match self.rng.below(16) {
            0..=5 => vec![self.step(entity)],
            6 | 7 => {
                let keys = keys_of(entity);
                let first = self.rng.below(keys.len() as u64) as usize;
                keys.into_iter().skip(first).take(8).map(|key| self.put(key)).collect()
            }
            8 => {
                let mut steps = [entity, other, entity, other].map(|it| self.step(it)).to_vec();
                // A commit takes no get, and only its writes order it among those of an entity.
                for step in &mut steps {
                    if matches!(step.change, Change::Get | Change::Check) {
                        *step = self.put(step.key.clone());
                    }
                }
                steps
            }
            _ => {
                let mut steps = vec![self.step(entity)];
                for _ in 0..=self.rng.below(3) {
                    let key = match self.rng.one_in(2) {
                        true => steps[0].key.clone(),
                        false => self.key(entity),
                    };
                    steps.push(self.step_on(key, 6));
                }
                let get = Step { key: steps[0].key.clone(), condition: None, change: Change::Get };
                steps.extend(self.rng.one_in(2).then_some(get));
                let first = self.rng.below(steps.len() as u64) as usize;
                steps.rotate_left(first);
                steps
            }
        }
    }

    /// Returns a short range of one entity, or rarely all of a small one.
    pub(super) fn bounds_to_delete(&mut self) -> Bounds {
        let entity = self.pick(&ENTITIES);
        let (keys, prefix) = (keys_of(entity), entity.to_owned());
        let first = self.rng.below(keys.len() as u64) as usize;
        match entity != WIDE && self.rng.one_in(4) {
            true => Bounds { prefix: prefix + self.pick(&["", "a"]), ..Bounds::default() },
            false => {
                let end = keys.get(first + 1 + self.rng.below(3) as usize).cloned();
                Bounds { start: keys[first].clone(), end, prefix }
            }
        }
    }

    /// Returns three keys, which may repeat.
    pub(super) fn keys_to_get(&mut self, of_any_entity: bool) -> Vec<String> {
        let first = self.pick(&ENTITIES);
        let key = |_| {
            let entity = if of_any_entity { self.pick(&ENTITIES) } else { first };
            self.key(entity)
        };
        (0..3).map(key).collect()
    }

    /// Returns the version of a write or an expiry that has passed, or the one just below it.
    pub(super) fn old_version(&mut self) -> Option<u64> {
        let Memory { versions, newest, .. } = &*self.memory;
        let passed: Vec<u64> = versions.iter().copied().filter(|it| it <= newest).collect();
        (!passed.is_empty()).then(|| self.pick(&passed) - self.rng.below(2))
    }

    /// Returns a scan of one entity or of several.
    pub(super) fn query(&mut self) -> Query {
        let (entity, other) = (self.pick(&ENTITIES), self.pick(&ENTITIES));
        let (prefix, other) = match self.rng.below(10) {
            0..=2 => (entity.to_owned(), entity),
            3 => (self.key(entity), entity),
            4 => (entity[..1].to_owned(), other),
            _ => (String::new(), other),
        };
        let mut keys = [self.key(entity), self.key(other)];
        keys.sort();
        let [start, end] = keys.map(|key| self.rng.one_in(3).then_some(key));
        let limit = match self.rng.below(8) {
            0 | 1 => Some(1 + self.rng.below(8)),
            2 | 3 => Some(10 + self.rng.below(60)),
            // Nodes read ahead only for more than 128 keys.
            4 => Some(130),
            _ => None,
        };
        Query {
            bounds: Bounds { start: start.unwrap_or_default(), end, prefix },
            limit,
            reverse: self.rng.one_in(2),
            keys_only: self.rng.one_in(8),
            at: self.old_version().filter(|_| self.rng.one_in(4)),
        }
    }

    fn step(&mut self, entity: &str) -> Step {
        let key = self.key(entity);
        self.step_on(key, 2)
    }

    fn step_on(&mut self, key: String, condition_one_in: u64) -> Step {
        let is_counter = is_counter(&key);
        let change = match self.rng.below(16) {
            0 | 1 => Change::Touch(self.ttl_ms()),
            2 => Change::Delete,
            3 => Change::Get,
            4 => Change::Check,
            // Invalid, unless the key is absent or holds a number.
            5 if self.rng.one_in(3) => Change::Increment(self.pick(&[1, i64::MAX])),
            5 | 6 if is_counter => Change::Increment(self.pick(&[-1, 2])),
            7..=13 if is_counter => Change::IncrementKeepTtl {
                by: self.pick(&[-2, -1, 1, 2]),
                ttl_ms: self.ttl_ms(),
                within: self.pick(&[None, Some([0, 3]), Some([-1, 1]), Some([0, i64::MAX])]),
            },
            7..=10 => Change::Put(self.value(&key), Ttl::Keep(self.ttl_ms())),
            _ => Change::Put(self.value(&key), Ttl::Set(self.ttl_ms())),
        };
        let has_condition = change == Change::Check || self.rng.one_in(condition_one_in);
        Step { condition: has_condition.then(|| self.condition(&key)), key, change }
    }

    fn put(&mut self, key: String) -> Step {
        let ttl = Ttl::Set(self.ttl_ms().filter(|_| self.rng.one_in(3)));
        Step { change: Change::Put(self.value(&key), ttl), condition: None, key }
    }

    /// Returns a condition that held when the key was last seen, or nearly held.
    fn condition(&mut self, key: &str) -> Condition {
        let known = self.memory.entries.get(key).cloned();
        let (value, version) = known.map_or((None, 1), |entry| (entry.value, entry.version));
        match (self.rng.below(8), value) {
            (0 | 1, _) => Condition::Version(version),
            (2..=4, Some(value)) => Condition::Value(value),
            (5, Some(value)) => Condition::Value(value.split('+').take(1).collect()),
            (6, _) => Condition::Absent,
            _ => Condition::Present,
        }
    }

    /// Returns a small number for a counter, and otherwise a unique value.
    fn value(&mut self, key: &str) -> String {
        if is_counter(key) {
            return self.rng.below(4).to_string();
        }
        self.memory.values += 1;
        let padding = if key.starts_with(WIDE) { 300 } else { self.pick(&PADDINGS) };
        format!("c{}-{}+{padding}", self.memory.client, self.memory.values)
    }

    fn ttl_ms(&mut self) -> Option<u64> {
        (!self.rng.one_in(3)).then(|| self.pick(&TTLS_MS))
    }

    fn key(&mut self, entity: &str) -> String {
        match self.rng.below(4) {
            0 => format!("{entity}{}", self.pick(&COUNTERS)),
            1 if entity == WIDE => format!("{entity}c{:02}", self.rng.below(WIDE_KEYS)),
            _ => format!("{entity}{}", self.pick(&NAMES)),
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize]
    }
}

/// Returns an entity's keys, in order.
fn keys_of(entity: &str) -> Vec<String> {
    let mut keys = NAMES.map(|name| format!("{entity}{name}")).to_vec();
    keys.extend((0..WIDE_KEYS).filter(|_| entity == WIDE).map(|at| format!("{entity}c{at:02}")));
    keys.sort();
    keys
}

fn is_counter(key: &str) -> bool {
    COUNTERS.iter().any(|name| key.ends_with(name))
}
