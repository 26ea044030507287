//! Decides who may lock a busy entity next, in the memory of its leader.
//!
//! Apply refuses whatever meets a lock, so nothing here is needed for safety, and a new leader
//! starts empty. Without it, rivals would race for each release, and most would lose.
//!
//! - A plain write that has met a lock holds a [`Turn`] until it is applied. It goes first.
//! - A round *reserves* the entity before it locks anything. The oldest gets it once the entity is
//!   free, or the end of its lock is already on the way into the log. Its prepare uses the
//!   reservation up. A reservation that is not asked for again expires, as its node may have died.
//! - A prepare without a reservation is refused while either of those waits.
//!
//! Waiting here costs no entry, uses up no lock's deadline, and delays no reader.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::command::{Claim, Entity, RequestId};
use crate::locks::Lock;

/// Writes per group that wait for a release. Each wakes at every change of the locks.
const WRITERS_MAX: usize = 1_000;
/// Reservations per group: a few for each of a thousand shards. Further rounds are refused.
const RESERVATIONS_MAX: usize = 4_096;

/// The waiting writes and rounds of one group. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<Table>>);

/// A write or a step that is under way at an entity, for as long as this value exists.
pub struct Turn {
    turns: Turns,
    entity: Entity,
    activity: Activity,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Write,
    Prepare {
        writes: bool,
    },
    /// The resolve or discard of the lock with this version.
    Unlock(u64),
}

#[derive(Default)]
struct Table {
    /// Invariant: no line is empty.
    lines: BTreeMap<Entity, Line>,
    writers: usize,
    reservations: usize,
}

#[derive(Default)]
struct Line {
    /// The number of turns of each kind.
    active: BTreeMap<Activity, usize>,
    /// Oldest first.
    reservations: Vec<Reservation>,
}

struct Reservation {
    round: RequestId,
    claim: Claim,
    is_granted: bool,
    until: Instant,
    /// Signals that something has left the line.
    changed: Arc<Notify>,
}

impl Turns {
    /// Returns the turn of a write that has found the entity locked, unless too many wait.
    pub(crate) fn for_write(&self, entity: Entity) -> Option<Turn> {
        let mut table = self.0.lock();
        (table.writers < WRITERS_MAX).then(|| self.begin(&mut table, entity, Activity::Write))
    }

    /// Returns the turn of a prepare, unless others go first.
    pub(crate) fn for_prepare(&self, entity: Entity, id: &RequestId, writes: bool) -> Option<Turn> {
        let (mut table, claim) = (self.0.lock(), Claim { locks: true, writes });
        let is_next = !table.lines.contains_key(&entity)
            || table.update(entity, |line| {
                let own = line.place_of(id).map(|at| line.reservations.remove(at));
                let has_rival = line.reservations.iter().any(|it| it.claim.excludes(claim));
                own.is_some_and(|own| own.is_granted) || (!has_rival && line.writers() == 0)
            });
        is_next.then(|| self.begin(&mut table, entity, Activity::Prepare { writes }))
    }

    /// Returns the turn of a step that ends the lock of the prepare at `version`.
    pub(crate) fn for_unlock(&self, entity: Entity, version: u64) -> Turn {
        self.begin(&mut self.0.lock(), entity, Activity::Unlock(version))
    }

    /// Returns whether the end of a lock is on the way into the log.
    pub(crate) fn is_ending(&self, entity: Entity, version: u64) -> bool {
        let table = self.0.lock();
        table
            .lines
            .get(&entity)
            .is_some_and(|it| it.active.contains_key(&Activity::Unlock(version)))
    }

    /// Gives a round a place in the entity's line, or lets it keep its place, up to `until`.
    /// Returns the signal to call [`Turns::grant`] again, or `None` if too many rounds wait.
    pub(crate) fn enqueue(
        &self,
        entity: Entity,
        (round, claim): (RequestId, Claim),
        until: Instant,
    ) -> Option<Arc<Notify>> {
        let mut table = self.0.lock();
        if table.reservations >= RESERVATIONS_MAX {
            for entity in Vec::from_iter(table.lines.keys().copied()) {
                table.update(entity, |_| ());
            }
        }
        let is_full = table.reservations >= RESERVATIONS_MAX;
        table.update(entity, |line| {
            if let Some(at) = line.place_of(&round) {
                line.reservations[at].until = until;
                return Some(line.reservations[at].changed.clone());
            }
            let changed = (!is_full).then(Arc::default)?;
            let at =
                line.reservations.partition_point(|it| it.round.created_ms <= round.created_ms);
            let reservation = Reservation { round, claim, is_granted: false, until, changed };
            line.reservations.insert(at, reservation);
            Some(line.reservations[at].changed.clone())
        })
    }

    /// Grants a round's reservation up to `until`, if nothing is in its way. Such `locks` are read
    /// last, or a prepare could be missed between its turn and its lock.
    pub(crate) fn grant(
        &self,
        entity: Entity,
        round: &RequestId,
        locks: impl FnOnce() -> Vec<Arc<Lock>>,
        until: Instant,
    ) -> bool {
        self.0.lock().update(entity, |line| {
            let Some(at) = line.place_of(round) else { return false };
            let Reservation { claim, is_granted, .. } = line.reservations[at];
            let is_next = is_granted || !line.is_blocked(at, claim, &locks());
            if is_next {
                (line.reservations[at].is_granted, line.reservations[at].until) = (true, until);
            }
            is_next
        })
    }

    /// Ends a round's reservation, if it has one.
    pub(crate) fn release(&self, entity: Entity, round: &RequestId) {
        self.0.lock().update(entity, |line| {
            if let Some(at) = line.place_of(round) {
                line.reservations.remove(at);
                line.wake();
            }
        });
    }

    /// Returns whether a new reservation would have to wait.
    pub(crate) fn is_taken(&self, entity: Entity, claim: Claim, locks: &[Arc<Lock>]) -> bool {
        let is_blocked = |line: &mut Line| line.is_blocked(usize::MAX, claim, locks);
        self.0.lock().update(entity, is_blocked)
    }

    fn begin(&self, table: &mut Table, entity: Entity, activity: Activity) -> Turn {
        table.update(entity, |line| {
            *line.active.entry(activity).or_default() += 1;
            if matches!(activity, Activity::Unlock(_)) {
                line.wake();
            }
        });
        Turn { turns: self.clone(), entity, activity }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.0.lock().update(self.entity, |line| match line.active.remove(&self.activity) {
            Some(count @ 2..) => drop(line.active.insert(self.activity, count - 1)),
            _ => line.wake(),
        });
    }
}

impl Table {
    /// Drops a line's expired reservations, changes it, and keeps the table's sums.
    fn update<T>(&mut self, entity: Entity, change: impl FnOnce(&mut Line) -> T) -> T {
        let line = self.lines.entry(entity).or_default();
        self.writers -= line.writers();
        self.reservations -= line.reservations.len();
        if !line.reservations.is_empty() {
            let now = Instant::now();
            line.reservations.retain(|it| now < it.until);
        }
        let result = change(line);
        self.writers += line.writers();
        self.reservations += line.reservations.len();
        if line.active.is_empty() && line.reservations.is_empty() {
            self.lines.remove(&entity);
        }
        result
    }
}

impl Line {
    fn writers(&self) -> usize {
        self.active.get(&Activity::Write).copied().unwrap_or(0)
    }

    /// Ignores the creation time, which falls if an older batch joins the round.
    fn place_of(&self, id: &RequestId) -> Option<usize> {
        let is_own = |round: RequestId| (round.client, round.sequence) == (id.client, id.sequence);
        self.reservations.iter().position(|it| is_own(it.round))
    }

    /// Returns whether a claim must wait, at this place in the line and with these locks in its way.
    fn is_blocked(&self, place: usize, claim: Claim, locks: &[Arc<Lock>]) -> bool {
        let mut rivals = self.reservations.iter().enumerate();
        let prepares = |writes| self.active.contains_key(&Activity::Prepare { writes });
        rivals.any(|(at, it)| (at < place || it.is_granted) && it.claim.excludes(claim))
            || (claim.locks && self.writers() > 0)
            || prepares(true)
            || (claim.writes && prepares(false))
            || locks.iter().any(|lock| !self.active.contains_key(&Activity::Unlock(lock.version)))
    }

    /// Wakes the first round that waits, and those behind it that it does not exclude.
    fn wake(&self) {
        let mut waiting = self.reservations.iter().filter(|it| !it.is_granted);
        let Some(first) = waiting.next() else { return };
        first.changed.notify_one();
        waiting.filter(|it| !it.claim.excludes(first.claim)).for_each(|it| it.changed.notify_one());
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "`tokio::test` blocks on the test")]
mod tests {
    use std::time::Duration;

    use super::*;

    const ENTITY: Entity = Entity { keyspace: 1, position: 5 };
    const LOCK: Claim = Claim { locks: true, writes: true };
    const COMMIT: Claim = Claim { locks: false, writes: true };
    const SECOND: Duration = Duration::from_secs(1);

    fn id(age: u64) -> RequestId {
        RequestId { client: 1, sequence: age, created_ms: age, lowest_unanswered: 0 }
    }

    fn reserve(turns: &Turns, age: u64, claim: Claim) -> bool {
        let until = Instant::now() + SECOND;
        turns.enqueue(ENTITY, (id(age), claim), until).unwrap();
        turns.grant(ENTITY, &id(age), Vec::new, until)
    }

    #[tokio::test(start_paused = true)]
    async fn writes_go_first_then_the_oldest_round_and_then_other_prepares() {
        let turns = Turns::default();
        let write = turns.for_write(ENTITY);
        assert_eq!([3, 2].map(|age| reserve(&turns, age, LOCK)), [false, false]);
        drop(write);
        assert_eq!([3, 2, 1].map(|age| reserve(&turns, age, LOCK)), [false, true, false]);
        assert!(turns.for_prepare(ENTITY, &id(9), true).is_none());
        let prepare = turns.for_prepare(ENTITY, &id(2), true).unwrap();
        assert!(!reserve(&turns, 1, LOCK));
        drop(prepare);
        assert!(reserve(&turns, 1, LOCK));
        turns.release(ENTITY, &id(1));
        turns.release(ENTITY, &id(3));
        assert!(turns.for_prepare(ENTITY, &id(9), true).is_some());
        assert!(turns.0.lock().lines.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn commits_share_an_entity_but_pass_no_round_that_waits_to_lock_it() {
        let turns = Turns::default();
        let claims = [(1, COMMIT), (2, COMMIT), (3, LOCK), (4, COMMIT)];
        assert_eq!(claims.map(|it| reserve(&turns, it.0, it.1)), [true, true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_reservations_expire_and_make_room() {
        let (turns, until) = (Turns::default(), Instant::now() + SECOND);
        let enqueue = |position| turns.enqueue(Entity { position, ..ENTITY }, (id(1), LOCK), until);
        assert_eq!((0..).map_while(enqueue).count(), RESERVATIONS_MAX);
        tokio::time::advance(SECOND).await;
        assert!(reserve(&turns, 2, LOCK));
        assert_eq!(turns.0.lock().lines.len(), 1);
    }
}
