//! Runs random batches over several entities on the real apply, with lost, late and repeated steps,
//! wrong clocks, expiry, recovery, splits and merges. Any attempt of a batch may take one entry or
//! two phases, or join a round. Catches any history that is not serial in the order of its commits.
//! `transaction_rules` and `round_rules` have the sequences that random runs rarely reach.

use bytes::Bytes;
use coracle_raft::command::{
    Action, Cause, Change, Condition, Lifetime, Operation, Refusal, Step, Vote, Write,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::apply_harness::{operation, put_for};
use crate::transaction_world::{Round, World, delete_entity, range_check};

const SEEDS: u64 = 32;
const EVENTS: usize = 330;
const ENTITIES: u64 = 5;
/// How far a leader's clock may be from the true time.
const SKEW_MS: u64 = 500;

/// A batch, with the last vote of each participant that any of its coordinators has heard.
struct Batch {
    parts: Vec<Write>,
    votes: Vec<Vote>,
}

struct Run {
    world: World,
    rng: SmallRng,
    true_ms: u64,
    batches: Vec<Batch>,
    /// Steps that may arrive at any later time, and more than once.
    in_flight: Vec<Step>,
    /// The latest round, whose steps may also arrive again.
    round: Option<Round>,
    /// Commits that report success: after two phases, in one entry, and of several in a round.
    commits: [usize; 3],
}

impl Run {
    fn below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }

    fn operation(&mut self, position: u64, number: usize) -> Operation {
        let (key, ttl_ms) = (format!("{position}/{number}"), [0, 0, 300, 1_200][self.below(4)]);
        let mut made = match self.below(9) {
            6 | 7 => operation(&key, Change::Increment { by: 2 }),
            8 => {
                let max =
                    self.world.newest(&key.clone().into()).and_then(|it| it.1.0).unwrap_or(0) + 2;
                operation(
                    &key,
                    Change::IncrementWithin { by: 1, lifetime: Lifetime::Ttl(ttl_ms), min: 0, max },
                )
            }
            0 => operation(&key, Change::Delete),
            1 => {
                operation(&key, Change::IncrementKeepTtl { by: 1, lifetime: Lifetime::Ttl(ttl_ms) })
            }
            2 | 3 => operation(&key, Change::Check),
            _ => put_for(&key, &self.world.unique().to_string(), ttl_ms),
        };
        if made.change == Change::Check || self.below(4) == 0 {
            made.condition = Some(match self.world.newest(&made.key) {
                Some((version, (Some(value), expires_at))) => match self.below(3) {
                    0 if expires_at != 0 => Condition::IfAbsent,
                    1 => Condition::IfValue(Bytes::from(value.to_string())),
                    _ => Condition::IfVersion(version),
                },
                _ => Condition::IfAbsent,
            });
        }
        made
    }

    fn operations(&mut self, position: u64) -> Vec<Operation> {
        let numbers = [0..1, 1..2, 0..2][self.below(3)].clone();
        numbers.map(|number| self.operation(position, number)).collect()
    }

    /// Adds a batch whose home is `first`.
    fn add_batch(&mut self, first: u64) {
        let mut parts = Vec::new();
        for offset in 0..[1, 2, 2, 2, 3][self.below(5)] {
            let position = (first + 2 * offset) % ENTITIES;
            parts.push(match self.below(8) {
                0 => vec![range_check(position, self.below(3) as u32, (self.true_ms - 300) << 16)],
                _ => self.operations(position),
            });
        }
        let parts = self.world.batch(parts);
        let unanswered = |part: &Write| -> Vote {
            Err(Refusal { entity: part.entity(), version: 0, cause: Cause::Unanswered })
        };
        let votes = parts[1..].iter().map(unanswered).collect();
        self.batches.push(Batch { parts, votes });
    }

    /// Prepares a round of some new batches, and of earlier ones in any state.
    fn begin_round(&mut self, home: u64) {
        (0..4).for_each(|_| self.add_batch(home));
        let batches = self.batches.iter().rev().take(7).map(|it| it.parts.clone()).collect();
        self.round = Some(self.world.prepare_round(batches));
        if self.below(2) == 0 {
            self.commit_round();
        }
    }

    fn commit_round(&mut self) {
        let Some(round) = &self.round else { return };
        self.world.commit_round(round);
        self.in_flight.extend_from_slice(&round.prepares);
        let records = self.world.records();
        self.commits[2] += usize::from(records.iter().any(|it| it.members.count_ones() > 1));
    }

    fn begin(&mut self, home: u64) {
        self.add_batch(home);
        let batch = self.batches.len() - 1;
        if self.below(4) > 0 || !self.commit_at_once(batch) {
            self.prepare(batch);
        }
    }

    /// Returns whether the batch is decided.
    fn commit_at_once(&mut self, batch: usize) -> bool {
        let decision = self.world.commit_at_once(&self.batches[batch].parts);
        self.commits[1] += usize::from(matches!(&decision, Ok(Ok(it)) if it.others_at.is_some()));
        decision.is_ok()
    }

    fn prepare(&mut self, batch: usize) {
        for part in 1..self.batches[batch].parts.len() {
            let vote = self.world.prepare(&self.batches[batch].parts, part);
            if self.below(20) > 0 {
                self.batches[batch].votes[part - 1] = vote;
            }
        }
    }

    fn commit(&mut self, batch: usize) {
        let Batch { parts, votes } = &self.batches[batch];
        let decision = self.world.try_commit(parts, votes.clone(), self.rng.random());
        self.commits[0] +=
            usize::from(matches!(&decision, Ok(Ok(it)) if !it.participants.is_empty()));
        if !matches!(decision, Ok(Ok(_))) && self.rng.random_range(0..5) > 0 {
            for prepared in votes.iter().flatten() {
                let action = Action::Discard { prepared: prepared.version };
                let step = Step::at(prepared.entity, parts[0].id, action);
                self.world.send(step.clone());
                self.in_flight.push(step);
            }
        }
    }

    fn recover(&mut self) {
        for lock in self.world.locks() {
            if lock.deadline <= (self.world.now_ms + SKEW_MS) << 16 {
                let guess = self.below(self.world.shards.len());
                let ending = self.world.inquire(&lock, guess);
                self.world.send(ending.clone());
                self.in_flight.push(ending);
            } else if let Some(ending) = self.world.recall(&lock) {
                self.world.send(ending);
            }
        }
    }

    fn event(&mut self) {
        self.true_ms += if self.below(40) == 0 { 3_000 } else { self.rng.random_range(0..80) };
        self.world.now_ms = self.true_ms - SKEW_MS + self.rng.random_range(0..=2 * SKEW_MS);
        let age = [0, 0, 0, 1, 2, 5][self.below(6)];
        let recent = (self.batches.len() - 1).saturating_sub(age);
        let position = self.rng.random_range(0..ENTITIES);
        match self.below(42) {
            0..6 => self.begin(position),
            34..37 => self.begin_round(position),
            37..40 => self.commit_round(),
            6..8 => self.prepare(recent),
            8..17 => self.commit(recent),
            17..22 => {
                for record in self.world.records() {
                    self.world.finish(&record);
                    self.in_flight.extend(record.resolves());
                }
            }
            22..25 | 40..42 => self.recover(),
            25..27 if !self.in_flight.is_empty() => {
                let late = self.in_flight.len().saturating_sub(1 + age);
                self.world.send(self.in_flight[late].clone());
            }
            27 => self.world.split(position),
            28 if self.world.shards.len() > 1 => {
                let at = self.below(self.world.shards.len() - 1);
                self.world.merge(at);
            }
            32..34 => {
                self.commit_at_once(recent);
            }
            _ => {
                let deletes = self.below(4) == 0;
                let operations =
                    if deletes { vec![delete_entity(position)] } else { self.operations(position) };
                self.world.write(operations);
            }
        }
    }
}

#[test]
fn random_batches_are_atomic_and_serial() {
    let (mut in_two_phases, mut at_once, mut shared) = (0, 0, 0);
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let (mut world, rng) = (World::new(), SmallRng::seed_from_u64(seed));
        world.split(2);
        let (true_ms, batches, in_flight) = (world.now_ms, Vec::new(), Vec::new());
        let mut run = Run { world, rng, true_ms, batches, in_flight, round: None, commits: [0; 3] };
        run.begin(0);
        (0..EVENTS).for_each(|_| run.event());
        in_two_phases += run.commits[0];
        at_once += run.commits[1];
        shared += run.commits[2];
        run.world.check();
    }
    assert!(shared > SEEDS as usize, "only {shared} rounds committed several members");
    assert!(in_two_phases > SEEDS as usize, "only {in_two_phases} batches committed in two phases");
    assert!(at_once > SEEDS as usize / 4, "only {at_once} batches committed in one entry");
}
