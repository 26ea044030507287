//! Draws the writes and queries of the index workload. Their fields take few values, so that many
//! keys are equal in an index, and bounds fall on entries.

use std::time::Duration;

use coracle_client::Operation;
use coracle_storage_env::fs::faulty::SeededRng;

use crate::checker::indexes::{
    Bound, CHANNELS, COUNTER, Definition, MESSAGES, Message, Query, Write,
};

/// The entities with documents. The channels are busy, and so have documents that are often locked.
pub(super) const ENTITIES: [&str; 12] = [
    CHANNELS[0],
    CHANNELS[1],
    "e0/",
    "e1/",
    "e2/",
    "e3/",
    "e4/",
    "e5/",
    "e6/",
    "e7/",
    "e8/",
    "e9/",
];
/// The prefix of an entity's documents.
pub(super) const DOCUMENTS: &str = "doc/";
/// The names of an entity's documents, of which some begin others.
const NAMES: [&str; 5] = ["a", "a-", "ab", "b", "00000000000000000002"];
/// The counter of all batches in bursts, which makes them meet locks and share rounds.
const TOTAL: &str = "e0/total";
const TTLS_MS: [u64; 3] = [300, 1_500, 6_000];

/// Values of one type each, as JSON. `*` stands for more bytes than an index orders.
const TEXTS: &[&str] = &[r#""""#, r#""a""#, r#""a\u0000""#, r#""ab""#, r#""*x""#, r#""*y""#];
const NUMBERS: &[&str] =
    &["-3", "0", "1.5", "2", "2.0", "1e1", "9007199254740992", "9007199254740993"];
const BOOLEANS: &[&str] = &["false", "true"];
/// Values that keep a key out of an index, and the empty text for a missing member.
const UNINDEXED: &[&str] = &["", "null", "[1]", "{}"];
const LONG_BYTES: usize = 260;

/// A batch, with its record. The appends come last, so that the client must find their home.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) operations: Vec<Operation>,
    pub(super) write: Write,
}

/// The source of one call's draws.
pub(super) struct Draw {
    pub(super) rng: SeededRng,
    /// A recent time on the nodes, if the client knows one.
    pub(super) now_ms: Option<u64>,
}

impl Draw {
    /// Returns puts of all documents of an entity.
    pub(super) fn fill(&mut self, entity: &str) -> Plan {
        let keys: Vec<String> = NAMES.map(|name| format!("{entity}{DOCUMENTS}{name}")).into();
        let operations = keys.iter().map(|key| Operation::put(key.clone(), self.value())).collect();
        Plan { operations, write: Write { keys, ..Write::default() } }
    }

    /// Returns up to three changes of documents, in one entity or in several.
    pub(super) fn changes(&mut self) -> Plan {
        let (mut plan, first) = (Plan::default(), self.pick(&ENTITIES));
        for _ in 0..=self.rng.below(3) {
            let entity = if self.rng.one_in(2) { first } else { self.pick(&ENTITIES) };
            let key = self.key(entity);
            let change = match self.rng.below(8) {
                0 => Operation::delete(key.clone()),
                1 => Operation::put_keep_ttl(key.clone(), self.value()),
                2 | 3 => Operation::touch(key.clone(), self.ttl()),
                _ => self.put(&key),
            };
            plan.operations.push(change);
            plan.write.keys.push(key);
        }
        plan
    }

    /// Returns one or two appends to a channel, after a put. With `is_busy`, the batch also counts
    /// in another entity.
    pub(super) fn appends(&mut self, is_busy: bool) -> Plan {
        let channel = self.pick(&CHANNELS);
        let entity = if self.rng.one_in(2) { channel } else { self.pick(&ENTITIES) };
        let (key, counter) = (self.key(entity), format!("{channel}{COUNTER}"));
        let mut plan = Plan { operations: vec![self.put(&key)], ..Plan::default() };
        plan.write.keys = vec![key, counter.clone()];
        plan.operations.extend(is_busy.then(|| Operation::increment(TOTAL, 1)));
        for _ in 0..=u64::from(self.rng.one_in(4)) {
            let (prefix, message) = (format!("{channel}{MESSAGES}"), self.message(channel));
            plan.operations.push(Operation::append(prefix, message.value.clone(), counter.clone()));
            plan.write.messages.push(message);
        }
        plan
    }

    pub(super) fn message(&mut self, channel: &str) -> Message {
        Message { channel: channel.to_owned(), value: self.value(), number: 0 }
    }

    /// Returns a query for a new version.
    pub(super) fn query(&mut self, index: String) -> Query {
        let fields = Definition::of(&index).fields;
        let mut query = Query { index, left_out: self.rng.one_in(12), ..Query::default() };
        query.limit = self.rng.one_in(2).then(|| self.pick(&[1, 2, 7, 40, 130]));
        (query.reverse, query.keys_only) = (self.rng.one_in(2), self.rng.one_in(8));
        if query.left_out {
            return query;
        }
        let (equal, rest) = fields.split_at(self.rng.below(fields.len() as u64 + 1) as usize);
        for field in equal {
            let values = self.values_of(field);
            query.equal.push(self.literal(values));
        }
        if let Some(field) = rest.first() {
            let values = self.values_of(field);
            let mut places = [(); 2].map(|()| self.rng.below(values.len() as u64) as usize);
            places.sort_unstable();
            [query.lower, query.upper] = places.map(|at| {
                let (value, is_exclusive) = (expand(values[at]), self.rng.one_in(2));
                self.rng.one_in(3).then_some(Bound { value, is_exclusive })
            });
        }
        query
    }

    pub(super) fn key(&mut self, entity: &str) -> String {
        format!("{entity}{DOCUMENTS}{}", self.pick(&NAMES))
    }

    /// Returns a unique value, which is mostly a JSON object.
    pub(super) fn value(&mut self) -> String {
        let id = self.rng.next_u64();
        if self.rng.one_in(16) {
            return format!("no JSON {id}");
        }
        let [author, rank, tag] = ["author", "rank", "tag"].map(|name| {
            let values = if self.rng.one_in(8) { UNINDEXED } else { self.values_of(name) };
            let value = self.literal(values);
            if value.is_empty() { value } else { format!(r#""{name}":{value},"#) }
        });
        format!(r#"{{{author}{rank}"meta":{{{tag}"id":"{id}"}}}}"#)
    }

    pub(super) fn ttl(&mut self) -> Option<Duration> {
        (!self.rng.one_in(3)).then(|| Duration::from_millis(self.pick(&TTLS_MS)))
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize]
    }

    /// Returns a put that lasts, has a TTL, or has an absolute expiry, which may have passed.
    fn put(&mut self, key: &str) -> Operation {
        let put = Operation::put(key.to_owned(), self.value());
        match self.rng.below(6) {
            0 => self.ttl().into_iter().fold(put, Operation::ttl),
            1 => put.expires_at_ms(self.now_ms.map(|now| now - 500 + self.rng.below(4_000))),
            _ => put,
        }
    }

    /// Returns ascending values of one type that a field or member may have.
    fn values_of(&mut self, field: &str) -> &'static [&'static str] {
        match field {
            "entity" => &[r#""c0""#, r#""c1""#, r#""e0""#, r#""e5""#],
            "key[2]" => self.pick(&[&[r#""a""#, r#""a-""#, r#""b""#][..], &["2", "9", "40"][..]]),
            _ if self.rng.one_in(8) => self.pick(&[TEXTS, NUMBERS, BOOLEANS]),
            _ if field.ends_with("author") => TEXTS,
            _ if field.ends_with("rank") => NUMBERS,
            _ => BOOLEANS,
        }
    }

    fn literal(&mut self, values: &[&str]) -> String {
        expand(self.pick(values))
    }
}

fn expand(literal: &str) -> String {
    literal.replace('*', &"l".repeat(LONG_BYTES))
}
