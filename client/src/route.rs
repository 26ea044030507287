//! Caches the shard map and known leaders in an immutable, atomically swapped table, and finds the
//! shard and node for a key. `map_watcher` fetches the maps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use coracle_proto::index::Query;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{self, ReplicaRole, RingId, ShardMap};
use coracle_proto::{entity, formats, v1};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use crate::distance::ROUND_TRIP_MAX;
use crate::replica_selector::ReadableReplica;
use crate::topology::{ClusterMap, NodeId, ShardId};

mod delta;
mod rings;

/// The route cache. Readers load the current table without a lock.
pub(crate) struct Routes {
    table: ArcSwap<RouteTable>,
    /// Serializes copy-on-write updates.
    update_lock: Mutex<()>,
    changed: watch::Sender<()>,
}

/// The client's view of the cluster at one moment.
///
/// All collections are ordered, so that a seeded client is deterministic.
///
/// Invariants:
/// - the epoch of `map` never decreases, and its cluster never changes, unless
///   [`Routes::switch_to`] replaces the whole table;
/// - `leaders` holds each shard's leader of the highest term seen.
#[derive(Clone, Default)]
pub(crate) struct RouteTable {
    /// `None` until the cluster has been initialised and a node has been reached.
    map: Option<Arc<ShardMap>>,
    leaders: BTreeMap<ShardId, Leader>,
    /// Shard epochs that groups reported and the map does not have yet.
    epochs: BTreeMap<ShardId, u64>,
    /// Addresses of the nodes that have not left the cluster.
    addresses: BTreeMap<NodeId, String>,
    /// The addresses of each ring's nodes; empty while the map has only one ring.
    ring_addresses: Arc<BTreeMap<RingId, BTreeSet<String>>>,
    maps_received: u64,
}

/// The last known leader of a shard.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Leader {
    /// `None` once the node has denied being leader.
    pub(crate) node: Option<NodeId>,
    pub(crate) term: u64,
}

/// Routing information for one shard.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    /// The map that the route came from.
    pub(crate) map: Arc<ShardMap>,
    pub(crate) ring: RingId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: u64,
    pub(crate) leader: Leader,
}

/// Reason why a key has no route.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum NoRoute {
    /// There is no map yet.
    NoMap,
    /// The map has no such keyspace.
    UnknownKeyspace,
    /// The keyspace needs a newer client.
    UnsupportedKeyspace,
}

impl Routes {
    pub(crate) fn new() -> Routes {
        Routes {
            table: ArcSwap::default(),
            update_lock: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }

    pub(crate) fn table(&self) -> Arc<RouteTable> {
        self.table.load_full()
    }

    /// Like [`Routes::table`], but cheaper. Not to be held across an `await`.
    pub(crate) fn borrow_table(&self) -> Guard<Arc<RouteTable>> {
        self.table.load()
    }

    /// See [`RouteTable::stretch`].
    pub(crate) fn stretch(&self, timeout: Duration, round_trips: u32) -> Duration {
        self.table.load().stretch(timeout, round_trips)
    }

    /// Installs a node's map. An older map contributes only leader hints; another cluster's map is
    /// rejected.
    pub(crate) fn install(&self, map: &v1::ShardMap) -> Result<(), Status> {
        self.update(|table| table.install(map))
    }

    /// Returns a table for a map of another cluster, if that one continues the client's.
    pub(crate) fn successor(&self, wire: &v1::ShardMap) -> Option<RouteTable> {
        Routes::successor_of(self.table.load().cluster_id()?, wire)
    }

    /// Returns a table for a map of another cluster, if that one continues the cluster `own`.
    pub(crate) fn successor_of(own: &str, wire: &v1::ShardMap) -> Option<RouteTable> {
        if wire.continues != own || wire.cluster_id == own {
            return None;
        }
        let mut table = RouteTable::default();
        table.install(wire).ok()?;
        table.is_ready().then_some(table)
    }

    /// Replaces everything known about the cluster by a table from [`Routes::successor`].
    pub(crate) fn switch_to(&self, successor: RouteTable) {
        self.update(|table| {
            *table = RouteTable { maps_received: table.maps_received + 1, ..successor };
            Ok(())
        })
        .expect("replacing the table cannot fail");
    }

    /// Records that `node` leads the shard in `term`. `confirmed` means it just responded as
    /// leader.
    pub(crate) fn observe_leader(&self, shard: ShardId, node: NodeId, term: u64, confirmed: bool) {
        let cached = self.table.load().leader(shard);
        if cached.is_older_than(node, term, confirmed) {
            self.update(|table| {
                table.learn_leader(shard, node, term, confirmed);
                Ok(())
            })
            .expect("recording a leader cannot fail");
        }
    }

    /// Records that `node` denies leading the shard.
    pub(crate) fn observe_follower(&self, shard: ShardId, node: NodeId) {
        if self.table.load().leader(shard).node == Some(node) {
            self.update(|table| {
                let leader = table.leaders.entry(shard).or_default();
                if leader.node == Some(node) {
                    leader.node = None;
                }
                Ok(())
            })
            .expect("clearing a leader cannot fail");
        }
    }

    /// Records a group's epoch before the map has it. A changed arc is harmless, because the group
    /// checks every key against its own.
    pub(crate) fn observe_epoch(&self, shard: ShardId, epoch: u64) {
        let route = self.table.load().route_of(shard);
        if route.is_some_and(|route| route.epoch < epoch) {
            self.update(|table| {
                let cached = table.epochs.entry(shard).or_default();
                *cached = epoch.max(*cached);
                Ok(())
            })
            .expect("recording an epoch cannot fail");
        }
    }

    /// Records the address of a node that the map does not have yet.
    pub(crate) fn observe_address(&self, node: NodeId, address: &str) {
        if self.table.load().address(node).is_none() {
            self.update(|table| {
                table.addresses.entry(node).or_insert_with(|| address.to_owned());
                Ok(())
            })
            .expect("recording an address cannot fail");
        }
    }

    /// Waits until the table satisfies `condition`.
    pub(crate) async fn wait<T>(&self, condition: impl Fn(&RouteTable) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(found) = condition(&self.table.load()) {
                return found;
            }
            changed.changed().await.expect("the sender lives as long as the routes");
        }
    }

    /// Waits until the shard is gone, or has a leader newer than `known` other than `except`.
    pub(crate) async fn wait_for_new_leader(
        &self,
        shard: ShardId,
        cached: Leader,
        except: Option<NodeId>,
    ) {
        self.wait(|table| {
            let leader = table.leader(shard);
            let has_new_leader =
                leader.term > cached.term && leader.node.is_some() && leader.node != except;
            (has_new_leader || !table.has_shard(shard)).then_some(())
        })
        .await;
    }

    fn update(
        &self,
        change: impl FnOnce(&mut RouteTable) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let _guard = self.update_lock.lock();
        let mut table = RouteTable::clone(&self.table.load());
        change(&mut table)?;
        self.table.store(Arc::new(table));
        self.changed.send_replace(());
        Ok(())
    }
}

impl RouteTable {
    fn install(&mut self, wire: &v1::ShardMap) -> Result<(), Status> {
        self.maps_received += 1;
        if wire.cluster_id.is_empty() && wire.shards.is_empty() {
            // Not initialized yet; the node sends another map once it is.
            return Ok(());
        }
        let map =
            ShardMap::for_client(wire).map_err(|error| Status::internal(error.to_string()))?;
        if let Some(cached) = &self.map
            && (cached.cluster_id() != map.cluster_id() || cached.hash_seed() != map.hash_seed())
        {
            return Err(Status::failed_precondition(format!(
                "the node belongs to cluster {}, this client to {}",
                map.cluster_id(),
                cached.cluster_id()
            )));
        }
        self.adopt(map);
        Ok(())
    }

    /// Takes the leaders from a map of the client's cluster, and the rest unless it is older.
    fn adopt(&mut self, map: ShardMap) {
        for shard in map.all_shards() {
            if let Some(node) = shard.leader {
                self.learn_leader(shard.id, node, shard.leader_term, false);
            }
        }
        if self.map.as_ref().is_none_or(|cached| cached.epoch() <= map.epoch()) {
            self.addresses = map
                .nodes()
                .filter(|node| !node.address.is_empty() && is_member(&map, node.id, node.state))
                .map(|node| (node.id, node.address.clone()))
                .collect();
            self.leaders.retain(|shard, _| map.shard(*shard).is_some());
            self.epochs.retain(|shard, epoch| {
                map.shard(*shard).is_some_and(|shard| shard.epoch.0 < *epoch)
            });
            self.ring_addresses = Arc::new(rings::addresses_by_ring(&map));
            self.map = Some(Arc::new(map));
        }
    }

    fn learn_leader(&mut self, shard: ShardId, node: NodeId, term: u64, confirmed: bool) {
        let cached = self.leaders.entry(shard).or_default();
        if cached.is_older_than(node, term, confirmed) {
            *cached = Leader { node: Some(node), term };
        }
    }

    /// Lengthens a timeout by `round_trips` of the longest that the map names.
    pub(crate) fn stretch(&self, timeout: Duration, round_trips: u32) -> Duration {
        let round_trip = self.map.as_ref().map(|map| map.round_trip());
        timeout + round_trip.unwrap_or_default().min(ROUND_TRIP_MAX) * round_trips
    }

    /// Returns the number of maps received.
    pub(crate) fn maps_received(&self) -> u64 {
        self.maps_received
    }

    /// Returns whether the client has the map of an initialized cluster.
    pub(crate) fn is_ready(&self) -> bool {
        self.map.is_some()
    }

    /// Returns the map's cluster id.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.map.as_ref().map(|map| map.cluster_id())
    }

    pub(crate) fn leader(&self, shard: ShardId) -> Leader {
        self.leaders.get(&shard).copied().unwrap_or_default()
    }

    pub(crate) fn has_shard(&self, shard: ShardId) -> bool {
        self.map.as_ref().is_some_and(|map| map.shard(shard).is_some())
    }

    /// Returns whether the map has this keyspace and it is not deleted.
    pub(crate) fn has_keyspace(&self, name: &str) -> bool {
        let cached = self.map.as_ref().and_then(|map| map.requested_keyspace(name));
        cached.is_some_and(|(keyspace, _)| !keyspace.is_deleted())
    }

    /// Turns the error for a missing keyspace into that for a closed one while the cluster awaits
    /// its restore, so that clients wait for the keyspace. Returns other errors as they are.
    pub(crate) fn closed_if_awaited(&self, fault: Fault) -> Fault {
        let awaits_restore = || self.map.as_ref().is_some_and(|map| map.awaits_restore());
        if fault.reason != Reason::UnknownKeyspace || !awaits_restore() {
            return fault;
        }
        let message = "the cluster is closed until its restore, which may create the keyspace";
        Fault::new(Reason::KeyspaceClosed, message).with_outcome(fault.outcome)
    }

    /// Returns the error of a call whose keyspace a current map cannot route.
    pub(crate) fn fault_of(&self, missing: NoRoute, keyspace: &str) -> Fault {
        if missing == NoRoute::UnsupportedKeyspace {
            let message = format!(
                "keyspace {keyspace:?} is of a kind unknown to this client: update the client"
            );
            return Fault::new(Reason::Unsupported, message);
        }
        let message = format!("no keyspace {keyspace:?}: check the name, or create it");
        self.closed_if_awaited(Fault::new(Reason::UnknownKeyspace, message))
    }

    /// Returns whether the map is newer than `epoch` and accepts the fence in `name`, or its lack.
    pub(crate) fn accepts_fence_after(&self, name: &str, epoch: u64) -> bool {
        let newer = self.map.as_ref().filter(|map| map.epoch().0 > epoch);
        let cached = newer.and_then(|map| map.requested_keyspace(name));
        cached.is_some_and(|(keyspace, fence)| keyspace.fence == fence)
    }

    pub(crate) fn address(&self, node: NodeId) -> Option<&str> {
        self.addresses.get(&node).map(String::as_str)
    }

    pub(crate) fn node_at(&self, address: &str) -> Option<NodeId> {
        self.addresses.iter().find(|(_, cached)| *cached == address).map(|(node, _)| *node)
    }

    /// Returns the region of the node at `address`, if the map has one there.
    pub(crate) fn region_at(&self, address: &str) -> Option<&str> {
        Some(self.map.as_ref()?.node(self.node_at(address)?)?.region.as_str())
    }

    pub(crate) fn has_address(&self, address: &str) -> bool {
        self.addresses.values().any(|cached| cached == address)
    }

    /// Returns all addresses, ordered by node id.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.addresses.values().cloned().collect()
    }

    /// Returns the route to the shard that holds `key`.
    pub(crate) fn route(&self, keyspace: &str, key: &[u8]) -> Result<Route, NoRoute> {
        let map = self.map.as_ref().ok_or(NoRoute::NoMap)?;
        let no_route = || match map.is_newer(shard_map::split_fence(keyspace).0) {
            true => NoRoute::UnsupportedKeyspace,
            false => NoRoute::UnknownKeyspace,
        };
        // The nodes check the fence: this map may be out of date.
        let (keyspace, _) = map.requested_keyspace(keyspace).ok_or_else(no_route)?;
        Ok(self.route_to(map, map.locate_key(keyspace, key)))
    }

    /// Returns the route for a range, or `None` if the range may span shards.
    pub(crate) fn route_of_range(&self, scan: &v1::ScanRequest) -> Option<Route> {
        let map = self.map.as_ref()?;
        let (keyspace, _) = map.requested_keyspace(&scan.keyspace)?;
        let by_prefix = keyspace.rule.entity_of_prefix(&scan.prefix);
        let entity = by_prefix.or_else(|| keyspace.rule.entity_of_range(&scan.start, &scan.end))?;
        Some(self.route_to(map, map.locate_key(keyspace, entity)))
    }

    /// Returns the route to a shard.
    pub(crate) fn route_of(&self, shard: ShardId) -> Option<Route> {
        let map = self.map.as_ref()?;
        Some(self.route_to(map, map.shard(shard)?))
    }

    fn route_to(&self, map: &Arc<ShardMap>, shard: &shard_map::Shard) -> Route {
        let reported = self.epochs.get(&shard.id).copied().unwrap_or(0);
        Route {
            map: map.clone(),
            ring: shard.ring,
            shard: shard.id,
            epoch: shard.epoch.0.max(reported),
            leader: self.leader(shard.id),
        }
    }

    /// Returns the replicas that may serve reads, excluding joining ones. `zone` and `region` are
    /// the client's.
    pub(crate) fn readable_replicas(
        &self,
        shard: ShardId,
        zone: Option<&str>,
        region: Option<&str>,
    ) -> Vec<ReadableReplica> {
        let Some(map) = &self.map else { return Vec::new() };
        let leader = self.leader(shard).node;
        let replicas = map.shard(shard).into_iter().flat_map(|shard| &shard.replicas);
        let can_be_read =
            |replica: &&shard_map::Replica| !replica.joining && replica.role != ReplicaRole::Newer;
        let readable = replicas.filter(can_be_read).filter_map(|replica| {
            let node = map.node(replica.node).filter(|node| serves_reads(node.state))?;
            let is_in_region = region.is_none_or(|region| node.region == region);
            // Another region may have a zone of the same name.
            let is_abroad = !is_in_region && !node.region.is_empty();
            Some(ReadableReplica {
                node: node.id,
                is_in_zone: zone.is_none_or(|zone| node.zone == zone && !is_abroad),
                is_in_region,
                is_leader: leader == Some(node.id),
            })
        });
        readable.collect()
    }

    /// Returns the public form of the map, with the latest known leaders.
    pub(crate) fn to_cluster_map(&self) -> ClusterMap {
        let mut map = self.map.as_deref().map(ClusterMap::of).unwrap_or_default();
        for shard in &mut map.shards {
            let leader = self.leader(shard.id);
            shard.leader = leader.node;
            shard.leader_term = leader.term;
        }
        map
    }
}

impl Leader {
    /// Returns whether the hint that `node` leads in `term` replaces this one. A term has one
    /// leader, so an equal term wins only if the node just responded as leader: a stored result may
    /// carry an older term than the node's. A guess (term 0) wins only if nothing is known.
    fn is_older_than(self, node: NodeId, term: u64, confirmed: bool) -> bool {
        let is_unknown = self.node.is_none() && self.term == 0;
        term > self.term
            || is_unknown
            || (term == self.term && self.node != Some(node) && confirmed)
    }
}

impl Route {
    /// Picks the leader, or else the voters in turn. Skips `avoid` and unusable nodes if possible.
    pub(crate) fn choose_node(
        &self,
        rotation: usize,
        avoid: Option<NodeId>,
        usable: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if let Some(leader) = self.leader.node
            && Some(leader) != avoid
            && usable(leader)
        {
            return Some(leader);
        }
        let replicas = self.map.shard(self.shard).into_iter().flat_map(|shard| shard.voters());
        let voters: Vec<NodeId> = replicas.map(|replica| replica.node).collect();
        let count = voters.len();
        let rotated = || (0..count).map(|offset| voters[(rotation % count + offset) % count]);
        rotated()
            .find(|node| Some(*node) != avoid && usable(*node))
            .or_else(|| rotated().find(|node| Some(*node) != avoid))
            .or_else(|| rotated().next())
            .or(self.leader.node)
    }
}

/// Returns the key by which to route a page whose keys all lie on one shard: their entity, or an
/// empty key in a ring of one shard. `None` if they may not, or if the cluster has no short scans.
pub(crate) fn key_on_one_shard(map: &ShardMap, scan: &v1::ScanRequest) -> Option<Bytes> {
    if map.active_version() < formats::SHORT_SCANS {
        return None;
    }
    let (keyspace, _) = map.requested_keyspace(&scan.keyspace)?;
    let entity = match Query::of(keyspace, scan).ok()? {
        Some(query) => query.entity().map(Bytes::copy_from_slice),
        None => {
            let (start, end) = entity::bounds(&scan.start, &scan.end, &scan.prefix)?;
            let entity = keyspace.rule.entity_of_range(&start, &end.unwrap_or_default());
            entity.map(Bytes::copy_from_slice)
        }
    };
    entity.or_else(|| (map.ring(keyspace.ring).shards().len() == 1).then(Bytes::new))
}

/// Returns whether a node in this state can serve reads.
fn serves_reads(state: v1::NodeState) -> bool {
    use v1::NodeState::{Active, Decommissioning, Draining, Unspecified};
    matches!(state, Active | Draining | Decommissioning | Unspecified)
}

/// Returns whether a node may serve requests. One that was declared gone can return, and then lead a
/// shard until its voter is replaced.
fn is_member(map: &ShardMap, node: NodeId, state: v1::NodeState) -> bool {
    let shards = || map.rings().flat_map(|ring| ring.shards());
    match state {
        v1::NodeState::Decommissioned => false,
        v1::NodeState::Gone => {
            let is_shut_out = map.losses().is_some_and(|losses| losses.nodes.contains(&node.0));
            !is_shut_out && shards().any(|shard| shard.voters().any(|voter| voter.node == node))
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests;
