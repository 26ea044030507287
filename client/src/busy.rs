//! Remembers the entities that nodes have called busy, and chooses a batch's home among them.
//!
//! The choice affects only speed. All clients make it alike (`queue-is-home` in `proto/README.md`),
//! so that the batches which want an entity meet at one leader.
//!
//! The server cannot choose, because the home must not change within a request id.

use std::collections::VecDeque;

use coracle_proto::ring::position;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use parking_lot::Mutex;

/// Entities that a client remembers: those of two full batches, and few enough to search one by
/// one. Beyond it, the one that was named longest ago is forgotten.
const BUSY_ENTITIES_MAX: usize = 256;

/// An entity of a batch. The least is the best home.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Entity<'a> {
    is_no_queue: bool,
    keyspace: &'a str,
    bytes: &'a [u8],
}

/// The hash of an entity.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) struct EntityHash(u64);

/// The busy entities, in the order in which they were last named.
#[derive(Default)]
pub(crate) struct BusyEntities(Mutex<VecDeque<EntityHash>>);

impl<'a> Entity<'a> {
    /// Takes the keyspace as a request names it: perhaps empty, or with a fence.
    pub(crate) fn new(requested: &'a str, is_queue: bool, bytes: &'a [u8]) -> Entity<'a> {
        let name = requested.split_once('@').map_or(requested, |(name, _)| name);
        let keyspace = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
        Entity { is_no_queue: !is_queue, keyspace, bytes }
    }

    pub(crate) fn hashed(&self) -> EntityHash {
        let seed = position(0, 0, self.keyspace.as_bytes()).0;
        EntityHash(position(seed, 0, self.bytes).0)
    }
}

impl BusyEntities {
    /// Returns the item to send first, if the batch writes a busy entity. That is the entity's
    /// first item, so moving it keeps the order of the operations on each key.
    pub(crate) fn home(
        &self,
        items: &[Entity<'_>],
        writes: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let busy = self.0.lock();
        if busy.is_empty() {
            return None;
        }
        let written = (0..items.len()).filter(|&item| writes(item)).map(|item| items[item]);
        let home = written.filter(|entity| busy.contains(&entity.hashed())).min()?;
        items.iter().position(|entity| *entity == home)
    }

    /// Remembers the entities that a response names, and forgets the batch's others. A response
    /// without any changes nothing, because a batch with the right home meets no rival.
    pub(crate) fn learn(&self, items: &[EntityHash], busy_items: &[u32]) {
        if busy_items.is_empty() {
            return;
        }
        let mut busy = self.0.lock();
        busy.retain(|entity| !items.contains(entity));
        busy.extend(busy_items.iter().filter_map(|&item| items.get(item as usize)));
        let excess = busy.len().saturating_sub(BUSY_ENTITIES_MAX);
        busy.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_home_is_the_smallest_busy_entity_that_is_written() {
        let items = [("", "b"), ("queues", "z/"), ("cart@7", "z"), ("default", "a"), ("", "b")];
        let items = items
            .map(|(keyspace, bytes)| Entity::new(keyspace, keyspace == "queues", bytes.as_bytes()));
        let busy = BusyEntities::default();
        let home_after = |named: &[u32]| {
            busy.learn(&items.map(|entity| entity.hashed()), named);
            busy.home(&items, |_| true)
        };
        assert_eq!(home_after(&[]), None);
        assert_eq!(home_after(&[0, 1, 2, 3]), Some(1));
        assert_eq!(home_after(&[0, 2, 3, 99]), Some(2));
        assert_eq!(home_after(&[0, 3]), Some(3));
        assert_eq!(home_after(&[]), Some(3));
        assert_eq!(busy.home(&items, |item| item == 4), Some(0));
        assert_eq!(busy.home(&items, |item| item == 1), None);
    }

    #[test]
    fn the_entity_named_longest_ago_makes_room() {
        let (busy, max) = (BusyEntities::default(), BUSY_ENTITIES_MAX as u64);
        for hash in (0..max).chain([0, max]) {
            busy.learn(&[EntityHash(hash)], &[0]);
        }
        assert!(busy.0.lock().iter().map(|hash| hash.0).eq((2..max).chain([0, max])));
    }
}
