//! Decides what a near cache keeps, serves and evicts. Time is an input.
//!
//! A read reserves its key's slot before it is sent, and only while the keyspace's watch is open.
//! Whatever shows that the key has changed removes the slot, so the answer finds no place.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::ring::{self, Position};
use coracle_proto::v1;

use super::moment::Moment;
use crate::answer::Entry;

/// Memory of a slot besides its key and value: its share of two trees, and two allocations.
const SLOT_BYTES: usize = 384;

/// Bits of a version below the millisecond.
const COUNTER_BITS: u32 = 16;

/// Counters of a client's near cache; all 0 without one.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct CacheStats {
    /// Cached reads that the cache answered.
    pub hits: u64,
    /// Cached reads that went to the cluster.
    pub misses: u64,
    /// Keys in the cache, absent ones included.
    pub entries: u64,
    /// Estimated memory in use. Never above the size of the cache.
    pub bytes: u64,
}

/// The cached keys of all keyspaces.
///
/// Invariants:
/// - `stats.bytes` is the sum of the slots' `bytes`, and at most `bytes_max`;
/// - `turns` lists exactly the slots, each under its `turn`;
/// - a keyspace has slots only while its watch is open.
pub(crate) struct Table {
    bytes_max: usize,
    keeps_changed: bool,
    keyspaces: BTreeMap<Arc<str>, Watched>,
    /// The order of eviction.
    turns: BTreeMap<u64, (Arc<str>, Bytes)>,
    /// The last ticket or turn.
    last_number: u64,
    stats: CacheStats,
}

/// The answer of a read, ready to be cached.
pub(crate) struct Cached {
    /// `None` if the key is absent.
    pub(crate) entry: Option<Entry>,
    pub(crate) position: Position,
    /// When the read was sent.
    pub(crate) sent: Moment,
    /// Cluster time of the answer, in milliseconds since 1970.
    pub(crate) read_ms: u64,
}

/// The result of a lookup.
#[derive(Debug, PartialEq)]
pub(crate) enum Lookup {
    /// The cached entry, or the key's absence.
    Hit(Option<Entry>),
    /// Read the key, and pass the answer to [`Table::fill`] with this ticket.
    Miss(Ticket),
    /// Read the key. The watch is not open, so the answer cannot be kept.
    Unwatched,
    /// Like `Unwatched`, and the caller must start the keyspace's watch.
    First,
}

/// Names one slot. A key that was removed gets a slot with another ticket.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Ticket(u64);

/// A keyspace that has a task for its watch.
struct Watched {
    is_open: bool,
    slots: BTreeMap<Bytes, Slot>,
    /// The shortest bound that a read has named.
    bound: Duration,
    last_read: Moment,
    /// When the last answered check was sent, and the arcs that it did not cover.
    checked: Option<(Moment, Vec<ring::Arc>)>,
    /// Time of the resolved version, which the cluster time has passed.
    resolved_ms: u64,
}

struct Slot {
    ticket: Ticket,
    turn: u64,
    bytes: usize,
    /// Whether it has served since its last turn; it then gets another.
    has_served: bool,
    /// What all reads have returned since the slot was reserved: a version, or `Some(None)` for
    /// absence. Concurrent reads have no order, so two that differ remove the slot.
    seen: Option<Option<u64>>,
    cached: Option<Cached>,
}

impl Table {
    pub(super) fn new(bytes_max: usize, keeps_changed: bool) -> Table {
        let (keyspaces, turns, stats) = Default::default();
        Table { bytes_max, keeps_changed, keyspaces, turns, last_number: 0, stats }
    }

    pub(crate) fn stats(&self) -> CacheStats {
        self.stats
    }

    /// Serves a key if it lacks nothing older than `bound`. `cluster_ms` is the cluster time.
    pub(crate) fn look_up(
        &mut self,
        keyspace: &str,
        key: &[u8],
        bound: Duration,
        (now, cluster_ms): (Moment, u64),
    ) -> Lookup {
        let lookup = match self.keyspaces.get_mut(keyspace) {
            Some(watched) => {
                (watched.bound, watched.last_read) = (watched.bound.min(bound), now);
                let found = watched.look_up(key, bound, now, cluster_ms);
                found.unwrap_or_else(|| self.reserve(keyspace, key))
            }
            None => {
                self.keyspaces.insert(keyspace.into(), Watched::new(bound, now));
                Lookup::First
            }
        };
        match lookup {
            Lookup::Hit(_) => self.stats.hits += 1,
            _ => self.stats.misses += 1,
        }
        lookup
    }

    /// Keeps the answer of a linearizable read, unless the key has changed since its lookup.
    pub(crate) fn fill(&mut self, keyspace: &str, key: &[u8], ticket: Ticket, cached: Cached) {
        self.observe_read(keyspace, key, cached.entry.as_ref().map(|entry| entry.version.0));
        let value_bytes = cached.entry.as_ref().map_or(0, |entry| entry.value.len());
        let bytes = SLOT_BYTES + key.len() + value_bytes;
        if bytes > self.bytes_max {
            return self.remove(keyspace, key);
        }
        let Some(slot) = self.slot(keyspace, key).filter(|slot| slot.ticket == ticket) else {
            return;
        };
        let is_new = slot.cached.replace(cached).is_none();
        let old_bytes = std::mem::replace(&mut slot.bytes, bytes);
        self.stats.entries += u64::from(is_new);
        self.stats.bytes = self.stats.bytes - old_bytes as u64 + bytes as u64;
        self.evict();
    }

    /// Records that any read of this client returned `version`; `None` for absence.
    pub(super) fn observe_read(&mut self, keyspace: &str, key: &[u8], version: Option<u64>) {
        let slot = self.slot(keyspace, key);
        if slot.is_some_and(|slot| *slot.seen.get_or_insert(version) != version) {
            self.remove(keyspace, key);
        }
    }

    /// Removes changed keys, except those that were read after the change.
    pub(super) fn observe_changes(&mut self, keyspace: &str, changes: &[v1::Change]) {
        let keeps_changed = self.keeps_changed;
        for change in changes {
            let Some(slot) = self.slot(keyspace, &change.key) else { continue };
            let is_included = slot.seen.flatten().is_some_and(|seen| seen >= change.version);
            let is_kept = is_included || (keeps_changed && slot.cached.is_none());
            if !is_kept {
                self.remove(keyspace, &change.key);
            }
        }
    }

    /// Applies a response of the keyspace's watch. `check_sent` is the time of the check that it
    /// answers, if any.
    pub(crate) fn observe_response(
        &mut self,
        keyspace: &str,
        response: &v1::WatchResponse,
        check_sent: Option<Moment>,
    ) {
        self.observe_changes(keyspace, &response.changes);
        let Some(watched) = self.keyspaces.get_mut(keyspace) else { return };
        (watched.is_open, watched.resolved_ms) = (true, response.resolved_version >> COUNTER_BITS);
        if let Some(sent) = check_sent {
            let arc = |arc: &v1::ArcVersion| ring::Arc::new(arc.start, arc.end);
            let unchecked = response.unchecked.iter().map(|it| arc(it).unwrap_or(ring::Arc::RING));
            watched.checked = Some((sent, unchecked.collect()));
        }
    }

    /// Empties a keyspace whose watch has ended. It keeps nothing until the next response.
    pub(crate) fn close(&mut self, keyspace: &str) {
        self.remove_range(keyspace, &[], None);
        if let Some(watched) = self.keyspaces.get_mut(keyspace) {
            (watched.is_open, watched.checked, watched.resolved_ms) = (false, None, 0);
        }
    }

    /// Forgets a keyspace whose task ends. Its next lookup is the first again.
    pub(crate) fn forget(&mut self, keyspace: &str) {
        self.close(keyspace);
        self.keyspaces.remove(keyspace);
    }

    /// Returns the shortest bound of a keyspace's reads, and the time of the last one.
    pub(crate) fn demand(&self, keyspace: &str) -> Option<(Duration, Moment)> {
        self.keyspaces.get(keyspace).map(|watched| (watched.bound, watched.last_read))
    }

    pub(super) fn remove(&mut self, keyspace: &str, key: &[u8]) {
        let watched = self.keyspaces.get_mut(keyspace);
        let Some(slot) = watched.and_then(|watched| watched.slots.remove(key)) else { return };
        self.turns.remove(&slot.turn);
        self.stats.bytes -= slot.bytes as u64;
        self.stats.entries -= u64::from(slot.cached.is_some());
    }

    /// Removes the keys from `start` up to `end`, which is higher or unbounded.
    pub(super) fn remove_range(&mut self, keyspace: &str, start: &[u8], end: Option<&[u8]>) {
        let Some(watched) = self.keyspaces.get(keyspace) else { return };
        let range = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let keys: Vec<_> = watched.slots.range::<[u8], _>(range).map(|it| it.0.clone()).collect();
        keys.iter().for_each(|key| self.remove(keyspace, key));
    }

    fn slot(&mut self, keyspace: &str, key: &[u8]) -> Option<&mut Slot> {
        self.keyspaces.get_mut(keyspace)?.slots.get_mut(key)
    }

    fn reserve(&mut self, keyspace: &str, key: &[u8]) -> Lookup {
        let Some((name, _)) = self.keyspaces.get_key_value(keyspace) else {
            return Lookup::Unwatched;
        };
        self.last_number += 1;
        let (turn, ticket) = (self.last_number, Ticket(self.last_number));
        let (key, bytes) = (Bytes::copy_from_slice(key), SLOT_BYTES + key.len());
        self.turns.insert(turn, (name.clone(), key.clone()));
        let slot = Slot { ticket, turn, bytes, has_served: false, seen: None, cached: None };
        self.keyspaces.get_mut(keyspace).expect("found above").slots.insert(key, slot);
        self.stats.bytes += bytes as u64;
        self.evict();
        Lookup::Miss(ticket)
    }

    /// Evicts by the second-chance rule, under which a hit only sets a flag.
    fn evict(&mut self) {
        while self.stats.bytes > self.bytes_max as u64
            && let Some((_, (keyspace, key))) = self.turns.pop_first()
        {
            self.last_number += 1;
            let turn = self.last_number;
            let slot = self.slot(&keyspace, &key).expect("`turns` lists exactly the slots");
            if std::mem::take(&mut slot.has_served) {
                slot.turn = turn;
                self.turns.insert(turn, (keyspace, key));
            } else {
                self.remove(&keyspace, &key);
            }
        }
    }
}

impl Watched {
    fn new(bound: Duration, now: Moment) -> Watched {
        let slots = BTreeMap::new();
        Watched { is_open: false, slots, bound, last_read: now, checked: None, resolved_ms: 0 }
    }

    /// Returns `None` if the key needs a slot.
    fn look_up(
        &mut self,
        key: &[u8],
        bound: Duration,
        now: Moment,
        cluster_ms: u64,
    ) -> Option<Lookup> {
        if !self.is_open {
            return Some(Lookup::Unwatched);
        }
        let slot = self.slots.get_mut(key)?;
        let Some(cached) = &slot.cached else { return Some(Lookup::Miss(slot.ticket)) };
        let is_checked = self.checked.as_ref().is_some_and(|(sent, unchecked)| {
            now.since(*sent) < bound && !unchecked.iter().any(|arc| arc.contains(cached.position))
        });
        let is_fresh = is_checked || now.since(cached.sent) < bound;
        if !is_fresh || cached.may_have_expired(now, cluster_ms.max(self.resolved_ms)) {
            return Some(Lookup::Miss(slot.ticket));
        }
        slot.has_served = true;
        Some(Lookup::Hit(cached.entry.clone()))
    }
}

impl Cached {
    /// Returns whether the leader, whose clock may be ahead, could find the entry expired. No
    /// change reports that.
    fn may_have_expired(&self, now: Moment, cluster_ms: u64) -> bool {
        let Some(expires_at_ms) = self.entry.as_ref().and_then(|entry| entry.expires_at_ms) else {
            return false;
        };
        let by_own_clocks = u128::from(self.read_ms) + now.since(self.sent).as_millis();
        by_own_clocks.max(cluster_ms.into()) + CLOCK_BOUND.as_millis() >= expires_at_ms.into()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::answer::Version;

    const BOUND: Duration = Duration::from_secs(1);

    /// A table whose keyspace `k` is open, and its clocks.
    struct Fixture {
        table: Table,
        now: Moment,
    }

    fn entry(version: u64) -> Option<Entry> {
        Some(Entry { value: Bytes::new(), version: Version(version), expires_at_ms: None })
    }

    impl Fixture {
        fn new(slots: usize, keeps_changed: bool) -> Fixture {
            let table = Table::new(slots * (SLOT_BYTES + 1), keeps_changed);
            let now = Moment { monotonic: Instant::now(), wall: Duration::from_secs(100) };
            let mut fixture = Fixture { table, now };
            assert_eq!(fixture.look_up(b"a"), Lookup::First);
            assert_eq!(fixture.look_up(b"a"), Lookup::Unwatched);
            fixture.table.observe_response("k", &v1::WatchResponse::default(), None);
            fixture
        }

        fn look_up(&mut self, key: &[u8]) -> Lookup {
            self.table.look_up("k", key, BOUND, (self.now, 0))
        }

        #[track_caller]
        fn miss(&mut self, key: &[u8]) -> Ticket {
            let Lookup::Miss(ticket) = self.look_up(key) else { panic!("not a miss") };
            ticket
        }

        fn fill(&mut self, key: &[u8], ticket: Ticket, version: u64) {
            let (entry, position) = (entry(version), Position(7));
            self.table.fill(
                "k",
                key,
                ticket,
                Cached { entry, position, sent: self.now, read_ms: 0 },
            );
        }

        fn read(&mut self, key: &[u8], version: u64) {
            let ticket = self.miss(key);
            self.fill(key, ticket, version);
        }

        fn change(&mut self, version: u64) {
            let change = v1::Change { key: "a".into(), version, ..Default::default() };
            self.table.observe_changes("k", &[change]);
        }
    }

    #[test]
    fn answer_is_dropped_if_its_key_changed_during_the_read() {
        for keeps_changed in [false, true] {
            let mut cache = Fixture::new(4, keeps_changed);
            let ticket = cache.miss(b"a");
            cache.change(2);
            cache.miss(b"a");
            cache.fill(b"a", ticket, 1);
            assert_eq!(cache.look_up(b"a") == Lookup::Hit(entry(1)), keeps_changed);
        }
    }

    #[test]
    fn late_answer_does_not_replace_a_newer_one() {
        let mut cache = Fixture::new(4, false);
        let (first, second) = (cache.miss(b"a"), cache.miss(b"a"));
        cache.fill(b"a", first, 2);
        cache.fill(b"a", second, 1);
        cache.miss(b"a");
    }

    #[test]
    fn change_that_the_entry_includes_keeps_it() {
        let mut cache = Fixture::new(4, false);
        cache.read(b"a", 2);
        cache.change(2);
        assert_eq!(cache.look_up(b"a"), Lookup::Hit(entry(2)));
        cache.change(3);
        cache.miss(b"a");
    }

    #[test]
    fn either_clock_ages_an_entry_and_a_check_counts_from_its_sending() {
        let suspended = |now: Moment| Moment { wall: now.wall + BOUND, ..now };
        let set_back = |now: Moment| Moment { monotonic: now.monotonic + BOUND, wall: BOUND };
        for later in [suspended, set_back] {
            let (mut cache, response) = (Fixture::new(4, false), v1::WatchResponse::default());
            cache.read(b"a", 1);
            let sent = cache.now;
            cache.now = later(sent);
            cache.table.observe_response("k", &response, Some(sent));
            cache.miss(b"a");
            cache.table.observe_response("k", &response, Some(cache.now));
            assert_eq!(cache.look_up(b"a"), Lookup::Hit(entry(1)));
        }
    }

    #[test]
    fn eviction_spares_a_key_that_has_served() {
        let mut cache = Fixture::new(2, false);
        cache.read(b"a", 1);
        cache.read(b"b", 1);
        assert_eq!(cache.look_up(b"a"), Lookup::Hit(entry(1)));
        cache.read(b"c", 1);
        assert_eq!(cache.look_up(b"a"), Lookup::Hit(entry(1)));
        assert_eq!(cache.table.stats().entries, 2);
        cache.miss(b"b");
        cache.table.close("k");
        let stats = cache.table.stats();
        assert_eq!((stats.entries, stats.bytes, cache.table.turns.len()), (0, 0, 0));
    }
}
