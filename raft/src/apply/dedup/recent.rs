//! Caches the dedup records of active clients, so that admitting their writes needs no store
//! lookup.
//!
//! The cache is not replicated: a replica with fewer cached records reads the store and gets the
//! same outcome. It moves into the working copy for each batch and can safely be discarded with the
//! batch.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use parking_lot::Mutex;

use super::shares::{RefusedClient, Share};

/// Advance of a client watermark that triggers deleting the results below it, until the table is
/// shared.
pub(super) const DROP_STEP: u64 = 64;
/// Cached clients, sized for a group's concurrent writers: 900 KB. Beyond it clients are evicted
/// round-robin, and their next write reads the store.
const CLIENTS_MAX: usize = 4_096;
/// Cached results of all clients: 400 KB, up to four times that with spare capacity. Beyond it the
/// client with the most keeps its newer half: overload leaves tens of thousands above the slowest
/// write, and the next write is newer than all of them.
const RESULTS_MAX: usize = 16_384;
/// Capacity below which a client's result queue is not shrunk: 1.5 KB.
const CAPACITY_MIN: usize = 64;
/// Results loaded per client: twice the writes that our client has in flight to a node, because the
/// slowest write on any node holds back its watermark.
pub(super) const LOADED_MAX: usize = 2_048;

/// A client's watermark record.
///
/// Invariants:
/// - no result stored since this record was created remains with a sequence in `..dropped_below`
/// - no result of the client was created after `newest_ms`
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct ClientWatermark {
    pub(super) lowest_unanswered: u64,
    /// At most `lowest_unanswered`: results below were dropped.
    pub(super) dropped_below: u64,
    /// End of the minute of the newest creation time. This is the record's key in the age index,
    /// and evicting the record raises the eviction watermark to it.
    pub(super) newest_ms: u64,
    /// Empty until the table is shared.
    pub(super) share: Share,
}

/// A group's dedup cache.
#[derive(Debug, Default)]
pub(crate) struct DedupCache(Mutex<Clients>);

#[derive(Debug, Default)]
struct Clients {
    /// By id.
    clients: BTreeMap<u64, CachedClient>,
    /// Total number of cached results.
    results: usize,
    /// The client id at which round-robin eviction resumes.
    next_evicted: u64,
    /// Clients evicted with many results, each with the number that it must release before they are
    /// reloaded.
    deferred: BTreeMap<u64, usize>,
    /// See [`super::Dedup::refused`].
    refused: Option<RefusedClient>,
}

#[derive(Debug)]
struct CachedClient {
    watermark: ClientWatermark,
    /// The cache has exactly the results with this sequence or a higher one.
    complete_from: u64,
    /// Sorted by key.
    results: VecDeque<ResultInfo>,
}

/// The key and size of a stored result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResultInfo {
    pub(super) sequence: u64,
    pub(super) created_ms: u64,
    pub(super) bytes: u64,
}

/// A clone starts empty.
impl Clone for DedupCache {
    fn clone(&self) -> DedupCache {
        DedupCache::default()
    }
}

impl PartialEq for DedupCache {
    fn eq(&self, _: &DedupCache) -> bool {
        true
    }
}

impl Eq for DedupCache {}

impl DedupCache {
    pub(super) fn take(&self) -> DedupCache {
        DedupCache(Mutex::new(std::mem::take(&mut *self.0.lock())))
    }

    pub(super) fn refused(&self) -> Option<RefusedClient> {
        self.0.lock().refused
    }

    pub(super) fn note_refused(&mut self, refused: RefusedClient) {
        let noted = &mut self.0.get_mut().refused;
        *noted = noted.filter(|earlier| earlier.outweighs(&refused)).or(Some(refused));
    }

    pub(super) fn watermark(&mut self, client: u64) -> Option<ClientWatermark> {
        self.0.get_mut().clients.get(&client).map(|client| client.watermark)
    }

    /// Returns whether the cache proves that no result with this sequence is stored.
    pub(super) fn proves_absent(&mut self, client: u64, sequence: u64) -> bool {
        self.0.get_mut().clients.get(&client).is_some_and(|client| {
            let at = client.index_of(sequence, 0);
            let found = client.results.get(at).is_some_and(|info| info.sequence == sequence);
            sequence >= client.complete_from && !found
        })
    }

    /// Returns whether the cache has all results of a client, and this sequence is unanswered.
    pub(super) fn is_complete_without(&self, client: u64, sequence: u64) -> bool {
        self.0.lock().clients.get(&client).is_some_and(|client| {
            let next = client.results.get(client.index_of(sequence, 0));
            client.complete_from <= sequence.min(client.watermark.dropped_below)
                && sequence >= client.watermark.lowest_unanswered
                && next.is_none_or(|info| info.sequence != sequence)
        })
    }

    /// Returns up to `max` stored results in a sequence range, or `None` if the cache does not
    /// cover it.
    pub(super) fn results(
        &self,
        client: u64,
        sequences: Range<u64>,
        max: usize,
    ) -> Option<Vec<ResultInfo>> {
        let clients = self.0.lock();
        let CachedClient { complete_from, results, .. } = clients.clients.get(&client)?;
        if sequences.start < *complete_from {
            return None;
        }
        let from = results.partition_point(|info| info.sequence < sequences.start);
        let found = results.range(from..).take_while(|info| info.sequence < sequences.end);
        Some(found.take(max).copied().collect())
    }

    /// Counts the results that a client has `released`, and returns whether to load the others.
    /// False if its newest are cached: the watermark will pass the rest.
    pub(super) fn should_load(&mut self, id: u64, released: usize) -> bool {
        let clients = self.0.get_mut();
        if let Some(left) = clients.deferred.remove(&id).filter(|left| *left > released) {
            clients.deferred.insert(id, left - released);
            return false;
        }
        !clients.clients.contains_key(&id)
    }

    /// Caches a client's records. `results` must be all that have not been deleted, in order.
    pub(super) fn load(&mut self, id: u64, watermark: ClientWatermark, results: Vec<ResultInfo>) {
        self.remove_client(id);
        let clients = self.0.get_mut();
        if results.len() > LOADED_MAX {
            return clients.defer(id, results.len());
        }
        clients.results += results.len();
        let client = CachedClient {
            watermark,
            complete_from: watermark.dropped_below,
            results: results.into(),
        };
        clients.clients.insert(id, client);
        clients.trim();
    }

    pub(super) fn set_watermark(&mut self, client: u64, watermark: ClientWatermark) {
        if let Some(client) = self.0.get_mut().clients.get_mut(&client) {
            client.watermark = watermark;
        }
    }

    /// Records a newly stored result.
    pub(super) fn store(&mut self, client: u64, stored: ResultInfo) {
        let clients = self.0.get_mut();
        let Some(client) = clients.clients.get_mut(&client) else { return };
        if stored.sequence < client.complete_from {
            return;
        }
        let at = client.index_of(stored.sequence, stored.created_ms);
        client.results.insert(at, stored);
        clients.results += 1;
        clients.trim();
    }

    /// Removes a deleted result.
    pub(super) fn remove_result(&mut self, client: u64, (sequence, created_ms): (u64, u64)) {
        let clients = self.0.get_mut();
        let Some(client) = clients.clients.get_mut(&client) else { return };
        let at = client.index_of(sequence, created_ms);
        let found = client.results.get(at);
        if found.is_some_and(|info| (info.sequence, info.created_ms) == (sequence, created_ms)) {
            client.results.remove(at);
            client.shrink();
            clients.results -= 1;
        }
    }

    pub(super) fn remove_client(&mut self, client: u64) {
        let clients = self.0.get_mut();
        if let Some(client) = clients.clients.remove(&client) {
            clients.results -= client.results.len();
        }
    }
}

impl CachedClient {
    /// Returns a result's index or insertion point. Tries the ends first, where most are.
    fn index_of(&self, sequence: u64, created_ms: u64) -> usize {
        let key = (sequence, created_ms);
        let is_before = |info: &ResultInfo| (info.sequence, info.created_ms) < key;
        if self.results.back().is_none_or(is_before) {
            self.results.len()
        } else if self.results.front().is_some_and(is_before) {
            self.results.partition_point(is_before)
        } else {
            0
        }
    }

    /// Keeps the newer half of the results and returns the number removed.
    fn halve(&mut self) -> usize {
        let Some(ResultInfo { sequence, .. }) = self.results.get(self.results.len() / 2) else {
            return 0;
        };
        // Results that share a sequence are kept or removed together.
        self.complete_from = sequence + 1;
        let older = self.index_of(self.complete_from, 0);
        let removed = self.results.drain(..older).len();
        self.shrink();
        removed
    }

    /// Halves the capacity if it is mostly unused.
    fn shrink(&mut self) {
        let capacity = self.results.capacity();
        if capacity > CAPACITY_MIN && self.results.len() <= capacity / 4 {
            self.results.shrink_to(capacity / 2);
        }
    }
}

impl Clients {
    fn trim(&mut self) {
        while self.clients.len() > CLIENTS_MAX {
            let next =
                self.clients.range(self.next_evicted..).next().or(self.clients.iter().next());
            let id = *next.expect("the cache is not empty").0;
            self.next_evicted = id.wrapping_add(1);
            let CachedClient { results, .. } =
                self.clients.remove(&id).expect("the client was just found");
            self.results -= results.len();
            self.defer(id, results.len());
        }
        while self.results > RESULTS_MAX {
            let largest = self.clients.values_mut().max_by_key(|client| client.results.len());
            self.results -= largest.expect("some client has results").halve();
        }
    }

    /// Delays a client's next load until it costs about one read for each released result.
    fn defer(&mut self, id: u64, results: usize) {
        if (results as u64) < DROP_STEP {
            return;
        }
        if self.deferred.len() == CLIENTS_MAX {
            self.deferred.pop_first();
        }
        self.deferred.insert(id, results);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn watermark(lowest_unanswered: u64) -> ClientWatermark {
        let share = Share::default();
        ClientWatermark { lowest_unanswered, dropped_below: lowest_unanswered, newest_ms: 1, share }
    }

    fn results(sequences: Range<u64>) -> Vec<ResultInfo> {
        sequences.map(|sequence| ResultInfo { sequence, created_ms: 1, bytes: 100 }).collect()
    }

    #[test]
    fn reload_waits_one_write_per_result() {
        let (mut cache, max) = (DedupCache::default(), LOADED_MAX as u64);
        cache.load(1, watermark(0), results(0..max + 1));
        assert!(!cache.proves_absent(1, 0), "a client above the load limit is not cached");
        assert!(!cache.should_load(1, LOADED_MAX));
        assert!(cache.should_load(1, 1));
        assert!(cache.should_load(2, 0));

        // One client too many: one is evicted, and reloaded once it has released as many results.
        for id in 1..=CLIENTS_MAX as u64 + 1 {
            cache.load(id, watermark(0), results(0..if id == 1 { 100 } else { 0 }));
        }
        assert!(cache.watermark(1).is_none() && cache.results(1, 0..1, 1).is_none());
        assert!(!cache.should_load(1, 99) && cache.should_load(1, 1));
        assert!(cache.proves_absent(2, 0) && cache.proves_absent(CLIENTS_MAX as u64 + 1, 0));
    }

    /// Compares with a model: every answer is correct, and the newest results stay cached at any
    /// count.
    #[test]
    fn newest_results_stay_cached() {
        let (mut cache, mut all) = (DedupCache::default(), std::collections::BTreeSet::new());
        let mut random = SmallRng::seed_from_u64(1);
        cache.load(1, watermark(0), Vec::new());
        cache.load(2, watermark(0), results(0..100));
        let count = 3 * RESULTS_MAX as u64;
        for at in 0..count {
            // Nearly in order, with some sequences repeated at other creation times.
            let (sequence, created_ms) =
                (at + random.random_range(0..50), random.random_range(1..3));
            if all.insert((sequence, created_ms)) {
                cache.store(1, ResultInfo { sequence, created_ms, bytes: 100 });
            }
            if random.random_ratio(1, 4) {
                let old = *all.iter().nth(random.random_range(0..all.len().min(30))).unwrap();
                all.remove(&old);
                cache.remove_result(1, old);
            }
            let probe = random.random_range(0..at + 100);
            let is_stored = |sequence| all.range((sequence, 0)..(sequence + 1, 0)).next().is_some();
            assert!(!cache.proves_absent(1, probe) || !is_stored(probe), "{probe} is stored");
            assert!(cache.proves_absent(1, at + 50), "{at}: a higher sequence is known to be new");
            if let Some(found) = cache.results(1, probe..probe + 64, 8) {
                let found: Vec<_> = found.iter().map(|it| (it.sequence, it.created_ms)).collect();
                let stored = all.range((probe, 0)..(probe + 64, 0)).take(8).copied();
                assert_eq!(found, stored.collect::<Vec<_>>(), "{probe}");
            }
        }
        assert!(all.len() > RESULTS_MAX && cache.results(1, 0..64, 8).is_none());
        assert!(!cache.should_load(1, 1), "the watermark will pass the uncached results");
        assert_eq!(cache.results(2, 0..200, 200).unwrap().len(), 100, "other clients stay cached");
    }
}
