//! Provides shards that run the real apply, for the tests of batches over several entities.
//!
//! A serial reference executes each batch when its commit is applied. The world panics if a batch
//! commits that the reference refuses, if an id gets two results, or if the two differ in the end.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{Applied, GroupState, Neighbour, Outcome, Reply, apply, stored_locks};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::command::{
    AbsorbShard, Action, AnnounceMerge, Change, Command, Condition, Decision, DeleteRange,
    EndMerge, Entity, FreezeShard, Lifetime, Member, NO_FENCE, Operation, PlannedState, RangeCheck,
    RequestId, SplitShard, Step, StepOutcome, TimestampedCommand, TransactionRecord, Vote, Write,
};
use coracle_raft::locks::Lock;
use coracle_raft::types::Position;
use coracle_storage::state::{Key, Kind, change_records};
use coracle_storage_env::Mutant;

use crate::apply_harness::{KEYSPACE, START_MS, operation};
use crate::apply_store::{Raw, Store};

/// The environment variable that names a mutant for the whole process.
pub(crate) const MUTANT: &str = "CORACLE_MODEL_MUTANT";
/// Time from a prepare to its commit deadline.
pub(crate) const SPAN_MS: u64 = 3_000;

/// One version of a key: its number unless it is deleted, and its expiry version.
type Cell = (Option<i64>, u64);

pub(crate) struct Shard {
    pub(crate) store: Store,
    pub(crate) state: GroupState,
}

/// A round whose participants have voted.
#[derive(Clone)]
pub(crate) struct Round {
    batches: Vec<Vec<Write>>,
    pub(crate) prepares: Vec<Step>,
    pub(crate) commit: Step,
}

/// Entity `e` lies at position `e`, and has the keys `e/0` and `e/1`.
pub(crate) struct World {
    /// In the order of their arcs.
    pub(crate) shards: Vec<Shard>,
    /// The clock of whichever leader proposes next.
    pub(crate) now_ms: u64,
    /// The source of log indexes and of all ids.
    counter: u64,
    results: BTreeMap<u64, Outcome>,
    reference: BTreeMap<(Bytes, u64), Cell>,
    /// The versions that a batch has seen as expired.
    expired: BTreeSet<(Bytes, u64)>,
}

pub(crate) fn entity(position: u64) -> Entity {
    Entity { keyspace: KEYSPACE, position }
}

/// Returns a check that an entity has this many live keys, none newer than `version`.
pub(crate) fn range_check(position: u64, keys: u32, version: u64) -> Operation {
    let range = RangeCheck { end: format!("{position}0").into(), keys, version };
    operation(&format!("{position}/"), Change::CheckRange(range))
}

/// Returns an atomic deletion of an entity.
pub(crate) fn delete_entity(position: u64) -> Operation {
    let end = format!("{position}0").into();
    let range = DeleteRange { end, limit: 9, fence: NO_FENCE, atomic: true, hashing: None };
    operation(&format!("{position}/"), Change::DeleteRange(range))
}

fn keys_of(position: u64) -> [Bytes; 2] {
    [0, 1].map(|number| Bytes::from(format!("{position}/{number}")))
}

fn position_of(key: &[u8]) -> u64 {
    u64::from(key[0] - b'0')
}

fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).expect("a number")
}

fn rules() -> EntityRules {
    EntityRules { hash_seed: 7, keyspaces: BTreeMap::new() }
}

impl Shard {
    pub(crate) fn new() -> Shard {
        let store = Store::with_rows(Bounds::DEFAULT);
        Shard { state: store.state(), store }
    }

    /// Creates the child of a split from its parent's records.
    pub(crate) fn child(checkpoint: &Raw, mut state: GroupState) -> Shard {
        let store = Store::from_raw(checkpoint, Bounds::DEFAULT);
        store.write(&mut state, store.overlay());
        let child = Shard { state: store.state(), store };
        child.check_locks();
        child
    }

    /// Applies an entry. `other` is the neighbour that it absorbs.
    pub(crate) fn apply(&mut self, index: u64, entry: &Bytes, other: Option<&Shard>) -> Applied {
        let mut theirs = other.map(|other| other.store.overlay());
        let reader = theirs.as_mut().map(|theirs| theirs.reader().expect("a healthy disk"));
        let neighbour = other
            .zip(reader.as_ref())
            .map(|(other, reader)| Neighbour { state: &other.state, view: reader.view() });
        let (mut overlay, position) = (self.store.overlay(), Position { term: 1, index });
        let applied = apply(&mut overlay, &mut self.state, position, entry, neighbour.as_ref());
        let applied = applied.expect("a valid entry");
        self.store.write(&mut self.state, overlay);
        self.check_locks();
        applied
    }

    /// Copies a neighbour's keys. Nothing is compacted, so keys outside an arc are only copies of
    /// their owner's.
    pub(crate) fn ingest(&mut self, other: &Shard) {
        let mut overlay = self.store.overlay();
        for (key, value) in other.store.raw() {
            if key[0] >= Kind::Data as u8 {
                overlay.put_raw(key, value);
            }
        }
        self.store.write(&mut self.state, overlay);
    }

    pub(crate) fn descriptor(&self) -> Descriptor {
        self.state.descriptor.clone().expect("a described shard")
    }

    pub(crate) fn owns(&self, position: u64) -> bool {
        self.descriptor().owns(KEYSPACE, position)
    }

    pub(crate) fn planned(&self) -> PlannedState {
        PlannedState { epoch: self.descriptor().epoch, membership: Position::default() }
    }

    fn check_locks(&self) {
        let mut overlay = self.store.overlay();
        let reader = overlay.reader().expect("a healthy disk");
        let stored = stored_locks(reader.view()).expect("valid records");
        assert_eq!(&stored, self.state.locks(), "the store and the memory differ");
        let homes = stored.records().map(|record| record.home);
        for entity in stored.iter().map(|lock| lock.entity).chain(homes) {
            assert!(self.owns(entity.position), "{entity:?} is outside the arc");
        }
    }
}

/// Enables the mutant that [`MUTANT`] names, if any.
pub(crate) fn enable_mutant() {
    if let Ok(name) = std::env::var(MUTANT) {
        Mutant::from_name(&name).expect("a known mutant").enable();
    }
}

/// Asserts that each test fails with its mutant. The tests must call [`enable_mutant`].
#[allow(clippy::disallowed_methods, reason = "a mutant is enabled for a whole process")]
pub(crate) fn assert_mutants_fail(cases: &[(Mutant, &str)]) {
    // Release builds have no mutants.
    for (mutant, test) in cases.iter().filter(|_| cfg!(debug_assertions)) {
        let mut command = std::process::Command::new(std::env::current_exe().expect("a binary"));
        let output = command.arg(test).env(MUTANT, mutant.name()).output().expect("it runs");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("test result: FAILED"), "{test} misses {mutant:?}:\n{report}");
    }
}

impl World {
    /// Creates one shard that owns the whole ring and logs its changes.
    pub(crate) fn new() -> World {
        enable_mutant();
        let shards = vec![Shard::new()];
        let (results, reference, expired) = Default::default();
        let mut world = World { shards, now_ms: START_MS, counter: 1, results, reference, expired };
        let descriptor = Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 };
        world.entry(0, Command::InitDescriptor(descriptor), 0, None);
        world.entry(0, Command::StartLog, 0, None);
        world
    }

    pub(crate) fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Returns the parts of a new batch, the home first. Each list is for one entity.
    pub(crate) fn batch(&mut self, parts: Vec<Vec<Operation>>) -> Vec<Write> {
        // No leader's clock is more than a second behind this one.
        let (sequence, created_ms) = (self.unique(), self.now_ms - 1_000);
        let id = RequestId { client: 1, sequence, created_ms, lowest_unanswered: 0 };
        let part = |operations: Vec<Operation>| {
            let position = position_of(&operations[0].key);
            Write { id, keyspace: KEYSPACE, position, epoch: 0, operations }
        };
        parts.into_iter().map(part).collect()
    }

    fn entry(&mut self, at: usize, command: Command, above: u64, other: Option<&Shard>) -> Applied {
        let (timestamp, index) = ((self.now_ms << 16).max(above + 1), self.unique());
        let size = matches!(command, Command::Steps(_)).then(|| command.size());
        let entry = TimestampedCommand { timestamp, ceiling: timestamp, command }.encode();
        assert!(size.is_none_or(|size| size == entry.len()), "steps misreport their size");
        self.shards[at].apply(index, &entry, other)
    }

    fn owner(&self, position: u64) -> usize {
        self.shards.iter().position(|shard| shard.owns(position)).expect("arcs cover the ring")
    }

    fn send_to(&mut self, at: usize, step: Step) -> Reply {
        assert_eq!(Step::decode(step.encode()).as_ref(), Ok(&step));
        let above = step.action.above();
        let reply = self.entry(at, Command::Steps(vec![step]), above, None).replies.remove(0);
        if let Outcome::Step(outcome) = &reply.outcome {
            assert_eq!(StepOutcome::decode(outcome.encode()).as_ref(), Ok(outcome));
        }
        reply
    }

    /// Applies a step on the shard that owns its entity.
    pub(crate) fn send(&mut self, step: Step) -> Outcome {
        self.send_to(self.owner(step.write.position), step).outcome
    }

    /// Applies many steps on the first shard, in few entries and without the reference.
    pub(crate) fn fill(&mut self, steps: &[Step]) {
        for steps in steps.chunks(1_000) {
            self.entry(0, Command::Steps(steps.to_vec()), 0, None);
        }
    }

    pub(crate) fn prepare(&mut self, batch: &[Write], part: usize) -> Vote {
        let action =
            Action::Prepare { home: batch[0].entity(), span_ms: SPAN_MS, members: Vec::new() };
        match self.send(Step { write: batch[part].clone(), action }) {
            Outcome::Step(StepOutcome::Voted(vote)) => vote,
            other => panic!("no vote: {other:?}"),
        }
    }

    pub(crate) fn commit(&mut self, batch: &[Write], votes: Vec<Vote>) -> Decision {
        self.decide(batch, Action::commit(votes)).expect("a decision")
    }

    /// Like [`World::commit`], but fails with the outcome if no result is stored.
    pub(crate) fn try_commit(
        &mut self,
        batch: &[Write],
        votes: Vec<Vote>,
        withdraws: bool,
    ) -> Result<Decision, Box<Outcome>> {
        self.decide(batch, Action::Commit { votes, others: Vec::new(), withdraws })
    }

    /// Prepares those batches as a round whose homes share a shard with the first.
    pub(crate) fn prepare_round(&mut self, mut batches: Vec<Vec<Write>>) -> Round {
        let (home, id) =
            (batches[0][0].entity(), RequestId { sequence: self.unique(), ..batches[0][0].id });
        let shard = self.shards[self.owner(home.position)].descriptor();
        let is_local = |part: &Write| shard.owns(KEYSPACE, part.position);
        batches.retain(|batch| is_local(&batch[0]));
        let mut prepares = BTreeMap::new();
        for (number, batch) in (0u8..).zip(&batches) {
            for part in batch.iter().filter(|part| !is_local(part)) {
                let action = Action::Prepare { home, span_ms: SPAN_MS, members: Vec::new() };
                let step =
                    prepares.entry(part.position).or_insert(Step::at(part.entity(), id, action));
                let Action::Prepare { members, .. } = &mut step.action else { unreachable!() };
                members.push((number, part.operations.len() as u32));
                step.write.operations.extend_from_slice(&part.operations);
            }
        }
        let mut accepted = BTreeMap::new();
        for (&position, step) in &prepares {
            if let Outcome::Step(StepOutcome::MembersVoted(lock, votes)) = self.send(step.clone()) {
                let votes = votes.into_iter().filter_map(|it| Some((it.number, it.terms.ok()?)));
                accepted.extend(
                    votes.map(|(number, terms)| ((position, number), (lock.clone(), terms))),
                );
            }
        }
        let member = |(number, batch): (u8, &Vec<Write>)| {
            let (others, locked): (Vec<_>, Vec<_>) = batch[1..].iter().cloned().partition(is_local);
            let votes = locked.iter().map(|part| accepted.remove(&(part.position, number)));
            let commit = Step { write: batch[0].clone(), action: Action::commit_with(others) };
            Some(Member { number, commit, votes: votes.collect::<Option<_>>()? })
        };
        let members = (0u8..).zip(&batches).filter_map(member).collect();
        let commit = Step::at(home, id, Action::CommitRound { members });
        Round { batches, prepares: prepares.into_values().collect(), commit }
    }

    /// Returns the outcome of each member in a round's commit, or none if that is refused.
    pub(crate) fn commit_round(&mut self, round: &Round) -> Vec<Outcome> {
        let Outcome::Round(replies) = self.send(round.commit.clone()) else { return Vec::new() };
        let outcomes: Vec<Outcome> = replies.into_iter().map(|reply| reply.outcome).collect();
        for (member, outcome) in round.commit.action.members().iter().zip(&outcomes) {
            if !matches!(outcome, Outcome::StaleRoute { .. }) {
                let _ =
                    self.note_decision(&round.batches[usize::from(member.number)], outcome.clone());
            }
        }
        outcomes
    }

    /// Returns the step that ends a lock before its deadline, if it is a round's.
    pub(crate) fn recall(&mut self, lock: &Lock) -> Option<Step> {
        match self.send(lock.recall()?) {
            Outcome::Step(StepOutcome::Found(found)) => Some(lock.ending(found.as_ref())),
            other => panic!("no answer: {other:?}"),
        }
    }

    /// Sends the whole batch to its home's shard. Fails with the outcome if no result is stored.
    pub(crate) fn commit_at_once(&mut self, batch: &[Write]) -> Result<Decision, Box<Outcome>> {
        self.decide(batch, Action::commit_with(batch[1..].to_vec()))
    }

    fn decide(&mut self, batch: &[Write], action: Action) -> Result<Decision, Box<Outcome>> {
        let outcome = self.send(Step { write: batch[0].clone(), action });
        self.note_decision(batch, outcome)
    }

    /// Executes a batch on the reference if this outcome is its first result, and a success.
    fn note_decision(
        &mut self,
        batch: &[Write],
        outcome: Outcome,
    ) -> Result<Decision, Box<Outcome>> {
        let Outcome::Step(StepOutcome::Decided(decision)) = outcome.clone() else {
            assert!(!self.results.contains_key(&batch[0].id.sequence), "a result is lost");
            return Err(Box::new(outcome));
        };
        if self.note_result(&batch[0], &outcome)
            && let Ok(committed) = &decision
        {
            let (mut expected, mut first) = (Vec::new(), 0);
            for part in batch {
                let counters = self.execute(part, committed.version);
                match committed.participants.iter().find(|it| it.entity == part.entity()) {
                    Some(prepared) => assert_eq!(prepared.counters, counters),
                    None => {
                        expected.extend(counters.iter().map(|it| (first + it.0, it.1)));
                        first += part.operations.len() as u32;
                    }
                }
            }
            assert_eq!(committed.counters, expected);
        }
        Ok(decision)
    }

    /// Prepares all participants and commits.
    pub(crate) fn run(&mut self, batch: &[Write]) -> Decision {
        let votes = (1..batch.len()).map(|part| self.prepare(batch, part)).collect();
        self.commit(batch, votes)
    }

    /// Applies an ordinary write under a new id.
    pub(crate) fn write(&mut self, operations: Vec<Operation>) -> Outcome {
        let write = self.batch(vec![operations]).remove(0);
        let (at, command) = (self.owner(write.position), Command::Writes(vec![write.clone()]));
        let outcome = self.entry(at, command, 0, None).replies.remove(0).outcome;
        if let Outcome::Applied { version, .. } | Outcome::RangeDeleted { version, .. } = outcome {
            self.execute(&write, version);
        }
        outcome
    }

    /// Asks about a lock, first on the shard `guess`, and returns the step that ends it.
    pub(crate) fn inquire(&mut self, lock: &Lock, guess: usize) -> Step {
        let mut outcome = self.send_to(guess, lock.inquiry()).outcome;
        if matches!(outcome, Outcome::StaleRoute { .. }) {
            outcome = self.send(lock.inquiry());
        }
        let Outcome::Step(StepOutcome::Found(found)) = outcome else {
            panic!("no answer: {outcome:?}")
        };
        lock.ending(found.as_ref())
    }

    pub(crate) fn locks(&self) -> Vec<Lock> {
        let locks = self.shards.iter().flat_map(|shard| shard.state.locks().iter());
        locks.map(|lock| Lock::clone(lock)).collect()
    }

    pub(crate) fn records(&self) -> Vec<TransactionRecord> {
        let records = self.shards.iter().flat_map(|shard| shard.state.locks().records());
        records.map(|record| TransactionRecord::clone(record)).collect()
    }

    /// Resolves a record's participants, and deletes it.
    pub(crate) fn finish(&mut self, record: &TransactionRecord) {
        for step in record.resolves().chain([Step::at(record.home, record.id, Action::Forget)]) {
            assert_eq!(self.send(step), Outcome::Step(StepOutcome::Done));
        }
    }

    /// Begins a shard at `position`, unless one begins there.
    pub(crate) fn split(&mut self, position: u64) {
        let (at, child) = (self.owner(position), self.unique());
        let (planned, replicas) = (self.shards[at].planned(), BTreeMap::new());
        let plan = SplitShard { planned, at: position, child, replicas, rules: rules() };
        let checkpoint = self.shards[at].store.raw();
        let Some(child) = self.entry(at, Command::Split(plan), 0, None).child else { return };
        self.shards.insert(at + 1, Shard::child(&checkpoint, child.state));
    }

    /// Lets the shard `at` absorb the next.
    pub(crate) fn merge(&mut self, at: usize) {
        let (merge, planned, replicas) =
            (self.unique(), self.shards[at].planned(), BTreeSet::new());
        let announce = AnnounceMerge { planned, merge, absorbs: true, replicas, rules: rules() };
        self.entry(at, Command::AnnounceMerge(announce), 0, None);
        let freeze = FreezeShard { planned: self.shards[at + 1].planned(), merge };
        self.entry(at + 1, Command::Freeze(freeze), 0, None);
        let (frozen_at, other) = (self.counter, self.shards.remove(at + 1));
        let shard = &mut self.shards[at];
        shard.ingest(&other);
        let plan = AbsorbShard {
            planned: shard.planned(),
            merge,
            other: other.descriptor(),
            frozen_at,
            replicas: BTreeMap::new(),
            rules: rules(),
        };
        let replies = self.entry(at, Command::Absorb(plan), 0, Some(&other)).replies;
        assert!(matches!(replies[0].outcome, Outcome::Reshaped(Ok(_))), "{replies:?}");
        let epoch = self.shards[at].descriptor().epoch;
        self.entry(at, Command::EndMerge(EndMerge { merge, epoch }), 0, None);
    }

    /// Ends all records and locks, and compares the keys and the change log with the reference.
    pub(crate) fn check(mut self) {
        for record in self.records() {
            self.finish(&record);
        }
        for lock in self.locks() {
            let ending = self.inquire(&lock, 0);
            self.send(ending);
        }
        assert!(self.locks().is_empty() && self.records().is_empty(), "a lock or record stays");
        let (mut stored, mut logged) = (BTreeMap::new(), BTreeSet::new());
        for shard in &self.shards {
            let mut overlay = shard.store.overlay();
            for raw in shard.store.raw().keys() {
                if let Some(Key::Data { key, version, .. }) = Key::decode(raw)
                    && shard.owns(position_of(&key))
                {
                    let found = overlay.get_at(KEYSPACE, &key, version).expect("a healthy disk");
                    let found = found.expect("a listed version");
                    let value = (!found.tombstone).then(|| number(&found.value));
                    stored.insert((Bytes::from(key), version), (value, found.expires_at_version));
                }
            }
            let reader = overlay.reader().expect("a healthy disk");
            for record in change_records(reader.view(), KEYSPACE, 0, u64::MAX).expect("readable") {
                for change in record.expect("a valid record") {
                    let (version, key) = change.expect("a valid change");
                    logged.insert((key, version));
                }
            }
        }
        assert_eq!(stored, self.reference, "a batch is not atomic");
        assert!(logged.iter().eq(self.reference.keys()), "the change log differs");
    }

    /// Returns whether this is the id's first result.
    fn note_result(&mut self, write: &Write, outcome: &Outcome) -> bool {
        let first = self.results.insert(write.id.sequence, outcome.clone());
        assert!(first.as_ref().is_none_or(|first| first == outcome), "{first:?}, then {outcome:?}");
        first.is_none()
    }

    /// Returns the reference's newest version of a key.
    pub(crate) fn newest(&self, key: &Bytes) -> Option<(u64, Cell)> {
        let mut versions = self.reference.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        versions.next_back().map(|((_, version), cell)| (*version, *cell))
    }

    /// Returns the version, number and expiry of a key that is live at `at`.
    fn read(&mut self, key: &Bytes, at: u64) -> Option<(u64, i64, u64)> {
        let (version, (value, expires_at)) = self.newest(key)?;
        if (1..=at).contains(&expires_at) {
            self.expired.insert((key.clone(), version));
            return None;
        }
        assert!(!self.expired.contains(&(key.clone(), version)), "{key:?} lives after its expiry");
        Some((version, value?, expires_at))
    }

    /// Executes a part, with one change per key and ranges over its whole entity, on the reference.
    /// Returns its counters.
    fn execute(&mut self, part: &Write, at: u64) -> Vec<(u32, i64)> {
        let keys = keys_of(part.position);
        for key in &keys {
            assert!(self.newest(key).is_none_or(|(version, _)| version < at), "versions fall");
        }
        let expiry = |lifetime: Lifetime| match lifetime {
            Lifetime::Ttl(ttl_ms @ 1..) => ((at >> 16) + ttl_ms) << 16,
            Lifetime::Ttl(number) | Lifetime::Until(number) => number,
        };
        let (mut writes, mut counters) = (Vec::new(), Vec::new());
        for (index, Operation { key, condition, change }) in (0u32..).zip(&part.operations) {
            if let Some(condition) = condition {
                let found = self.read(key, at);
                let holds = match condition {
                    Condition::IfAbsent => found.is_none(),
                    Condition::IfPresent => found.is_some(),
                    Condition::IfVersion(version) => found.is_some_and(|it| it.0 == *version),
                    Condition::IfValue(value) => found.is_some_and(|it| it.1 == number(value)),
                };
                assert!(holds, "{condition:?} is false for {key:?} at the commit version");
            }
            match change {
                Change::Put { value, lifetime } => {
                    writes.push((key, (Some(number(value)), expiry(*lifetime))));
                }
                Change::Delete => writes.push((key, (None, 0))),
                Change::Check => {}
                Change::Touch { .. }
                | Change::PutKeepTtl { .. }
                | Change::Append { .. }
                | Change::Get
                | Change::Note(_) => {
                    unreachable!("`apply_small` and `appends` test these")
                }
                Change::Increment { by } => {
                    let sum = self.read(key, at).map_or(0, |it| it.1) + by;
                    counters.push((index, sum));
                    writes.push((key, (Some(sum), 0)));
                }
                Change::IncrementKeepTtl { by, lifetime }
                | Change::IncrementWithin { by, lifetime, .. } => {
                    let (_, before, kept) = self.read(key, at).unwrap_or((0, 0, expiry(*lifetime)));
                    if let Change::IncrementWithin { min, max, .. } = *change {
                        assert!((min..=max).contains(&(before + by)), "a sum passes its bounds");
                    }
                    counters.push((index, before + by));
                    writes.push((key, (Some(before + by), kept)));
                }
                Change::DeleteRange(_) => {
                    let live = keys.iter().filter(|key| self.read(key, at).is_some());
                    writes.extend(live.map(|key| (key, (None, 0))));
                }
                Change::CheckRange(range) => {
                    let live: Vec<_> = keys.iter().filter_map(|key| self.read(key, at)).collect();
                    assert_eq!(live.len(), range.keys as usize, "a phantom");
                    assert!(live.iter().all(|it| it.0 <= range.version), "a newer key");
                }
            }
        }
        self.reference.extend(writes.into_iter().map(|(key, cell)| ((key.clone(), at), cell)));
        counters
    }
}
