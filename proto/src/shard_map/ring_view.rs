//! Validates the rings of a shard map, and locates positions in one of them.
//!
//! Dividing one ring into bands would keep arcs unique, but freeing a band would move data.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{
    DEFAULT_KEYSPACE, DEFAULT_RING_ID, Keyspace, Node, NodeId, RingId, Shard, ShardMap,
    ShardMapError,
};
use crate::layout::DEFAULT_RING;
use crate::ring::{Position, check_tiling};
use crate::{feed_keys, v1};

/// A ring's place among the shards of its map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RingSpan {
    id: RingId,
    shards: Range<usize>,
}

/// One ring of a shard map: shards whose arcs cover all positions, and their layout.
#[derive(Clone, Copy, Debug)]
pub struct Ring<'a> {
    map: &'a ShardMap,
    id: RingId,
    shards: &'a [Shard],
    starts: &'a [Position],
}

impl ShardMap {
    /// Returns a ring. One that the map lacks, such as that of a keyspace which has been deleted
    /// since, has no name, no layout and no shards.
    pub fn ring(&self, id: RingId) -> Ring<'_> {
        let span = self.spans.iter().find(|span| span.id == id);
        let range = span.map_or(0..0, |span| span.shards.clone());
        Ring { map: self, id, shards: &self.shards[range.clone()], starts: &self.starts[range] }
    }

    /// Returns the ring `default`.
    pub fn default_ring(&self) -> Ring<'_> {
        self.ring(DEFAULT_RING_ID)
    }

    /// Looks up a ring by name. The empty name means `default`.
    pub fn ring_named(&self, name: &str) -> Option<Ring<'_>> {
        let name = if name.is_empty() { DEFAULT_RING } else { name };
        self.rings().find(|ring| ring.name() == name)
    }

    /// Returns the rings by id, and so `default` first.
    pub fn rings(&self) -> impl Iterator<Item = Ring<'_>> {
        self.spans.iter().map(|span| self.ring(span.id))
    }

    /// Returns whether there is a ring other than `default`.
    pub fn has_rings(&self) -> bool {
        self.spans.len() > 1
    }

    /// Returns whether a keyspace holds the queues of its ring.
    pub fn is_queues(&self, keyspace: &Keyspace) -> bool {
        feed_keys::is_name_in(feed_keys::QUEUES, self.ring(keyspace.ring).name(), &keyspace.name)
    }

    /// Returns whether a keyspace holds the subscriptions of its ring.
    pub fn is_subscriptions(&self, keyspace: &Keyspace) -> bool {
        let ring = self.ring(keyspace.ring).name();
        feed_keys::is_name_in(feed_keys::SUBSCRIPTIONS, ring, &keyspace.name)
    }
}

impl<'a> Ring<'a> {
    /// Returns its id.
    pub fn id(self) -> RingId {
        self.id
    }

    /// Returns its name.
    pub fn name(self) -> &'a str {
        match self.id {
            DEFAULT_RING_ID => DEFAULT_RING,
            _ => self.entry().map_or("", |ring| &ring.name),
        }
    }

    /// Returns its [`layout`](crate::layout). Only that of `default` can be empty.
    pub fn layout(self) -> &'a [v1::RegionReplicas] {
        self.entry().map_or(&[], |ring| &ring.regions)
    }

    /// Returns its shards in the order of their arcs.
    pub fn shards(self) -> &'a [Shard] {
        self.shards
    }

    /// Returns the shard at a position. If the map lacks the ring, that is the meta group, which
    /// refuses the key as a stale route.
    pub fn locate(self, position: Position) -> &'a Shard {
        self.index_of(position).map_or(&self.map.meta, |index| &self.shards[index])
    }

    /// Returns the shards that hold a position from `first` up to and including `last`.
    pub fn between(self, first: Position, last: Position) -> &'a [Shard] {
        let indexes = self.index_of(first).zip(self.index_of(last));
        indexes.and_then(|(first, last)| self.shards.get(first..=last)).unwrap_or_default()
    }

    /// Returns its keyspaces by id. Those of `default` include `system`.
    pub fn keyspaces(self) -> impl Iterator<Item = &'a Keyspace> {
        self.map.keyspaces().filter(move |keyspace| keyspace.ring == self.id)
    }

    /// Returns the keyspace of its queues, once that exists.
    pub fn queues(self) -> Option<&'a Keyspace> {
        self.own_keyspace(feed_keys::QUEUES)
    }

    /// Returns the keyspace of its subscriptions, once that exists.
    pub fn subscriptions(self) -> Option<&'a Keyspace> {
        self.own_keyspace(feed_keys::SUBSCRIPTIONS)
    }

    /// Returns whether a node may see the ring's keys: it is in a region of the layout, or still
    /// holds a replica. While the cluster has only one ring, every node may.
    pub fn includes(self, node: NodeId) -> bool {
        let region = self.map.region_of(node);
        !self.map.has_rings()
            || self.layout().iter().any(|it| it.region == region)
            || self.shards.iter().any(|shard| shard.replica_on(node).is_some())
    }

    /// Returns the nodes that it [includes](Ring::includes), by id.
    pub fn nodes(self) -> impl Iterator<Item = &'a Node> {
        self.map.nodes().filter(move |node| self.includes(node.id))
    }

    fn entry(self) -> Option<&'a v1::Ring> {
        self.map.layouts.iter().find(|ring| ring.id == self.id.0)
    }

    fn own_keyspace(self, base: &str) -> Option<&'a Keyspace> {
        let keyspace = self.map.keyspace(&feed_keys::name_in(base, self.name()));
        keyspace.filter(|keyspace| keyspace.ring == self.id)
    }

    fn index_of(self, position: Position) -> Option<usize> {
        self.starts.partition_point(|start| *start <= position).checked_sub(1)
    }
}

/// Checks that each ring is tiled, and that nothing belongs to an unknown one. `shards` are sorted
/// by ring and start.
pub(super) fn checked_rings<'a>(
    layouts: &[v1::Ring],
    shards: &[Shard],
    mut keyspaces: impl Iterator<Item = &'a Keyspace>,
) -> Result<Vec<RingSpan>, ShardMapError> {
    let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
    for ring in layouts {
        let id = RingId(ring.id);
        let invalid = |why| Err(ShardMapError::Ring { id, why });
        if !ids.insert(id) || !names.insert(&ring.name) {
            return invalid("duplicate id or name");
        }
        if ring.name.is_empty() || (ring.name == DEFAULT_RING) != (id == DEFAULT_RING_ID) {
            return invalid("every ring needs a name, and only that of ring 0 is default");
        }
    }
    ids.insert(DEFAULT_RING_ID);
    if let Some(shard) = shards.iter().find(|shard| !ids.contains(&shard.ring)) {
        return Err(ShardMapError::Shard { id: shard.id, why: "its ring is unknown" });
    }
    let is_misplaced = |it: &&Keyspace| {
        !ids.contains(&it.ring) || (it.id <= DEFAULT_KEYSPACE && it.ring != DEFAULT_RING_ID)
    };
    if let Some(keyspace) = keyspaces.find(is_misplaced) {
        let why = "its ring is unknown, or must be default";
        return Err(ShardMapError::Keyspace { id: keyspace.id, why });
    }
    let span = |id: RingId| {
        let start = shards.partition_point(|shard| shard.ring < id);
        let end = shards.partition_point(|shard| shard.ring <= id);
        check_tiling(shards[start..end].iter().filter_map(|shard| shard.arc))?;
        Ok(RingSpan { id, shards: start..end })
    };
    ids.into_iter().map(span).collect()
}
