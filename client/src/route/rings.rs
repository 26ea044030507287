//! Finds a keyspace's ring in the route table, and the addresses that may see the ring's keys.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{Keyspace, KeyspaceId, Ring, RingId, ShardMap};

use super::{Route, RouteTable};

impl RouteTable {
    /// Returns whether the map has a ring other than `default`.
    pub(crate) fn has_rings(&self) -> bool {
        !self.ring_addresses.is_empty()
    }

    /// Returns the map's rings, `default` first.
    pub(crate) fn rings(&self) -> impl Iterator<Item = Ring<'_>> {
        self.map.iter().flat_map(|map| map.rings())
    }

    /// Returns the ring of a keyspace, as a request names it.
    pub(crate) fn ring_of(&self, keyspace: &str) -> Option<RingId> {
        self.keyspace(keyspace).map(|keyspace| keyspace.ring)
    }

    /// Returns the ring of the keyspace with this id.
    pub(crate) fn ring_of_id(&self, keyspace: KeyspaceId) -> Option<RingId> {
        Some(self.map.as_ref()?.keyspace_by_id(keyspace)?.ring)
    }

    /// Returns whether a keyspace holds the queues of its ring.
    pub(crate) fn is_queues(&self, keyspace: &str) -> bool {
        self.map.as_ref().zip(self.keyspace(keyspace)).is_some_and(|(map, it)| map.is_queues(it))
    }

    /// Returns whether a ring's keys may be sent to `address`. With several rings, they never go to
    /// an address that the map lacks, such as a load balancer's, because it may lead anywhere.
    pub(crate) fn is_in_ring(&self, ring: RingId, address: &str) -> bool {
        !self.has_rings() || self.ring_addresses.get(&ring).is_some_and(|it| it.contains(address))
    }

    fn keyspace(&self, requested: &str) -> Option<&Keyspace> {
        Some(self.map.as_ref()?.requested_keyspace(requested)?.0)
    }
}

impl Route {
    /// Returns the name of the shard's ring.
    pub(crate) fn ring_name(&self) -> &str {
        self.map.ring(self.ring).name()
    }
}

/// Returns the addresses of the nodes that each ring includes; nothing if there is only one ring.
pub(super) fn addresses_by_ring(map: &ShardMap) -> BTreeMap<RingId, BTreeSet<String>> {
    let addresses = |ring: Ring<'_>| ring.nodes().map(|node| node.address.clone()).collect();
    map.rings().filter(|_| map.has_rings()).map(|ring| (ring.id(), addresses(ring))).collect()
}
