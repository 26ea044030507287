//! Caches the dedup records of active clients, so that admitting their writes needs no store
//! lookup.
//!
//! The cache is not replicated: a replica with fewer cached records reads the store and gets the
//! same outcome. It moves into the working copy for each batch and can safely be discarded with the
//! batch.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use parking_lot::Mutex;

use super::{DROP_STEP, Mark};

/// Cached clients, sized for a group's concurrent writers. Beyond it clients are evicted
/// round-robin.
const CLIENTS_MAX: usize = 1_024;
/// Cached results of all clients: 400 KB, up to four times that with spare capacity. Beyond it the
/// client with the most keeps its newer half: overload leaves tens of thousands above the slowest
/// write, and the next write is newer than all of them.
const RESULTS_MAX: usize = 16_384;
/// Capacity below which a client's result queue is not shrunk: 1.5 KB.
const ROOM_MIN: usize = 64;
/// Results loaded per client: twice the writes that our client has in flight to a node, because the
/// slowest write on any node holds back its watermark.
pub(super) const LEARNT_MAX: usize = 2_048;

/// A group's dedup cache.
#[derive(Debug, Default)]
pub(crate) struct Recent(Mutex<Clients>);

#[derive(Debug, Default)]
struct Clients {
    /// By id.
    clients: BTreeMap<u64, Client>,
    /// Total number of cached results.
    results: usize,
    /// The client id at which round-robin eviction resumes.
    next_out: u64,
    /// Clients evicted with many results, each with the watermark that it must reach before they
    /// are reloaded: one write, to any group, per result.
    put_off: VecDeque<(u64, u64)>,
}

#[derive(Debug)]
struct Client {
    mark: Mark,
    /// The cache has exactly the results with this sequence or a higher one.
    complete_from: u64,
    /// Sorted by key.
    results: VecDeque<Stored>,
}

/// The key and size of a stored result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) sequence: u64,
    pub(super) birth_ms: u64,
    pub(super) bytes: u64,
}

/// A clone starts empty.
impl Clone for Recent {
    fn clone(&self) -> Recent {
        Recent::default()
    }
}

impl PartialEq for Recent {
    fn eq(&self, _: &Recent) -> bool {
        true
    }
}

impl Eq for Recent {}

impl Recent {
    pub(super) fn take(&self) -> Recent {
        Recent(Mutex::new(std::mem::take(&mut *self.0.lock())))
    }

    pub(super) fn mark(&self, client: u64) -> Option<Mark> {
        self.0.lock().clients.get(&client).map(|client| client.mark)
    }

    /// Returns whether the cache proves that no result with this sequence is stored.
    pub(super) fn lacks(&self, client: u64, sequence: u64) -> bool {
        self.0.lock().clients.get(&client).is_some_and(|client| {
            let at = client.results.partition_point(|known| known.sequence < sequence);
            let found = client.results.get(at).is_some_and(|known| known.sequence == sequence);
            sequence >= client.complete_from && !found
        })
    }

    /// Returns up to `max` stored results in a sequence range, or `None` if the cache does not
    /// cover it.
    pub(super) fn results(
        &self,
        client: u64,
        sequences: Range<u64>,
        max: usize,
    ) -> Option<Vec<Stored>> {
        let clients = self.0.lock();
        let Client { complete_from, results, .. } = clients.clients.get(&client)?;
        if sequences.start < *complete_from {
            return None;
        }
        let from = results.partition_point(|known| known.sequence < sequences.start);
        let found = results.range(from..).take_while(|known| known.sequence < sequences.end);
        Some(found.take(max).copied().collect())
    }

    /// Returns whether to load a client's results at this watermark. False if its newest are
    /// cached: the watermark will pass the others.
    pub(super) fn may_learn(&self, id: u64, mark: Mark) -> bool {
        let clients = self.0.lock();
        !clients.clients.contains_key(&id)
            && !clients
                .put_off
                .iter()
                .any(|(of, until)| *of == id && mark.lowest_unanswered < *until)
    }

    /// Caches a client's records. `results` must be all that have not been deleted, in order.
    pub(super) fn learn(&mut self, id: u64, mark: Mark, results: Vec<Stored>) {
        self.forget(id);
        let clients = self.0.get_mut();
        if results.len() > LEARNT_MAX {
            return clients.put_off(id, mark, results.len());
        }
        clients.results += results.len();
        let client = Client { mark, complete_from: mark.dropped_below, results: results.into() };
        clients.clients.insert(id, client);
        clients.trim();
    }

    pub(super) fn set_mark(&mut self, client: u64, mark: Mark) {
        if let Some(client) = self.0.get_mut().clients.get_mut(&client) {
            client.mark = mark;
        }
    }

    /// Records a newly stored result.
    pub(super) fn store(&mut self, client: u64, stored: Stored) {
        let clients = self.0.get_mut();
        let Some(client) = clients.clients.get_mut(&client) else { return };
        if stored.sequence < client.complete_from {
            return;
        }
        let at = client.place(stored.sequence, stored.birth_ms);
        client.results.insert(at, stored);
        clients.results += 1;
        clients.trim();
    }

    /// Removes a deleted result.
    pub(super) fn forget_result(&mut self, client: u64, (sequence, birth_ms): (u64, u64)) {
        let clients = self.0.get_mut();
        let Some(client) = clients.clients.get_mut(&client) else { return };
        let at = client.place(sequence, birth_ms);
        let found = client.results.get(at);
        if found.is_some_and(|known| (known.sequence, known.birth_ms) == (sequence, birth_ms)) {
            client.results.remove(at);
            client.give_back();
            clients.results -= 1;
        }
    }

    pub(super) fn forget(&mut self, client: u64) {
        let clients = self.0.get_mut();
        if let Some(client) = clients.clients.remove(&client) {
            clients.results -= client.results.len();
        }
    }
}

impl Client {
    /// Returns a result's index or insertion point.
    fn place(&self, sequence: u64, birth_ms: u64) -> usize {
        let key = (sequence, birth_ms);
        self.results.partition_point(|known| (known.sequence, known.birth_ms) < key)
    }

    /// Keeps the newer half of the results and returns the number removed.
    fn halve(&mut self) -> usize {
        let Some(Stored { sequence, .. }) = self.results.get(self.results.len() / 2) else {
            return 0;
        };
        // Results that share a sequence are kept or removed together.
        self.complete_from = sequence + 1;
        let older = self.place(self.complete_from, 0);
        let gone = self.results.drain(..older).len();
        self.give_back();
        gone
    }

    /// Halves the capacity if it is mostly unused.
    fn give_back(&mut self) {
        let capacity = self.results.capacity();
        if capacity > ROOM_MIN && self.results.len() <= capacity / 4 {
            self.results.shrink_to(capacity / 2);
        }
    }
}

impl Clients {
    fn trim(&mut self) {
        while self.clients.len() > CLIENTS_MAX {
            let next = self.clients.range(self.next_out..).next().or(self.clients.iter().next());
            let id = *next.expect("the cache is not empty").0;
            self.next_out = id.wrapping_add(1);
            let Client { mark, results, .. } =
                self.clients.remove(&id).expect("the client was just found");
            self.results -= results.len();
            self.put_off(id, mark, results.len());
        }
        while self.results > RESULTS_MAX {
            let most = self.clients.values_mut().max_by_key(|client| client.results.len());
            self.results -= most.expect("some client has results").halve();
        }
    }

    fn put_off(&mut self, id: u64, mark: Mark, results: usize) {
        // The watermark advances further than this before the next load anyway.
        if (results as u64) < DROP_STEP {
            return;
        }
        self.put_off.retain(|(of, _)| *of != id);
        self.put_off.push_back((id, mark.lowest_unanswered.saturating_add(results as u64)));
        if self.put_off.len() > CLIENTS_MAX {
            self.put_off.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn mark(lowest_unanswered: u64) -> Mark {
        Mark { lowest_unanswered, dropped_below: lowest_unanswered, newest_ms: 1 }
    }

    fn results(sequences: Range<u64>) -> Vec<Stored> {
        sequences.map(|sequence| Stored { sequence, birth_ms: 1, bytes: 100 }).collect()
    }

    #[test]
    fn results_are_read_again_after_as_many_writes() {
        let (mut recent, max) = (Recent::default(), LEARNT_MAX as u64);
        recent.learn(1, mark(0), results(0..max + 1));
        assert!(!recent.lacks(1, 0), "a client above the load limit is not cached");
        assert!(!recent.may_learn(1, mark(max)));
        assert!(recent.may_learn(1, mark(max + 1)));
        assert!(recent.may_learn(2, mark(0)));

        // One client too many: one is evicted, and reloaded once its watermark has advanced by its
        // number of results.
        for id in 1..=CLIENTS_MAX as u64 + 1 {
            recent.learn(id, mark(0), results(0..if id == 1 { 100 } else { 0 }));
        }
        assert!(recent.mark(1).is_none() && recent.results(1, 0..1, 1).is_none());
        assert!(!recent.may_learn(1, mark(99)) && recent.may_learn(1, mark(100)));
        assert!(recent.lacks(2, 0) && recent.lacks(CLIENTS_MAX as u64 + 1, 0));
    }

    /// Compares with a model: every answer is correct, and the newest results stay cached at any
    /// count.
    #[test]
    fn of_too_many_results_the_newest_are_at_hand() {
        let (mut recent, mut all) = (Recent::default(), std::collections::BTreeSet::new());
        let mut random = SmallRng::seed_from_u64(1);
        recent.learn(1, mark(0), Vec::new());
        recent.learn(2, mark(0), results(0..100));
        let count = 3 * RESULTS_MAX as u64;
        for at in 0..count {
            // Nearly in order, with some sequences repeated at other creation times.
            let (sequence, birth_ms) = (at + random.random_range(0..50), random.random_range(1..3));
            if all.insert((sequence, birth_ms)) {
                recent.store(1, Stored { sequence, birth_ms, bytes: 100 });
            }
            if random.random_ratio(1, 4) {
                let old = *all.iter().nth(random.random_range(0..all.len().min(30))).unwrap();
                all.remove(&old);
                recent.forget_result(1, old);
            }
            let asked = random.random_range(0..at + 100);
            let is_stored = |sequence| all.range((sequence, 0)..(sequence + 1, 0)).next().is_some();
            assert!(!recent.lacks(1, asked) || !is_stored(asked), "{asked} is stored");
            assert!(recent.lacks(1, at + 50), "{at}: a higher sequence is known to be new");
            if let Some(found) = recent.results(1, asked..asked + 64, 8) {
                let found: Vec<_> = found.iter().map(|it| (it.sequence, it.birth_ms)).collect();
                let stored = all.range((asked, 0)..(asked + 64, 0)).take(8).copied();
                assert_eq!(found, stored.collect::<Vec<_>>(), "{asked}");
            }
        }
        assert!(all.len() > RESULTS_MAX && recent.results(1, 0..64, 8).is_none());
        assert!(!recent.may_learn(1, mark(count)), "the watermark will pass the uncached results");
        assert_eq!(recent.results(2, 0..200, 200).unwrap().len(), 100, "other clients stay cached");
    }
}
