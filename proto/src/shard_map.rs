//! Validates the shard map (arc → shard → replicas, plus nodes and keyspaces) and locates a key's
//! shard in it.
//!
//! A client that routes its own requests, in any language, follows these steps:
//!
//! 1. **Entity.** Apply the keyspace's rule. `whole`: the key. `delimiter`: the key up to and
//!    including the first such byte, or all of it if there is none. `prefix`: the first n bytes, or
//!    the whole key if it is shorter.
//! 2. **Position.** Hash the entity. The crate's README gives the formula and test vectors.
//! 3. **Shard.** Among the shards with the keyspace's `ring`, find the arc `[start, end)` that
//!    contains the position; `end = 0` means 2⁶⁴. Skip shard 0, the meta group, which has no arc.
//!    Try `leader_node` first, then the other voters. A read that may be stale can go to any
//!    replica that is not `joining`. A node of 0.6.0 sends other rings than `default` only if the
//!    call has the header `coracle-rings`.
//! 4. **Errors.** Read `google.rpc.ErrorInfo` with domain `coracle`. On `NOT_LEADER`, go to
//!    `leader_addr`. On `STALE_ROUTE`, fetch the map again. Unless the metadata say
//!    `outcome: not_applied`, retry a write only with the same `request_id`.
//! 5. **Cluster.** Send the map's `cluster_id` in the header `coracle-cluster`, because another
//!    cluster may take over an address. Switch to it only if its map `continues` that id, and then
//!    begin a new session.
//! 6. **Unknown values.** Let the nodes route a keyspace with an unknown entity rule, do not read
//!    from a replica with an unknown role, and use the rest of the map.
//!
//! The map is stored as one value, since even 4,096 shards take less than half of the largest one,
//! and changes are rare.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::limits::{KEYSPACES_MAX, LEARNERS_MAX, NODES_MAX, REPLICAS_MAX, RINGS_MAX, SHARDS_MAX};
use crate::reason::{Fault, Outcome, Reason};
use crate::ring::{self, Arc, Position};
use crate::{cluster, formats, rings, v1};

mod delta;
mod descriptor;
mod marked;
mod ring_view;

pub use delta::DeltaError;
use descriptor::check_count;
pub use descriptor::{
    DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME, DEFAULT_RING_ID, DELETED_KEYSPACE_PREFIX, Epoch,
    HIDDEN_BIT, Keyspace, KeyspaceId, META_SHARD, Node, NodeId, NodeState, ReadReplicas, Replica,
    ReplicaId, ReplicaRole, RingId, SYSTEM_KEYSPACE, SYSTEM_KEYSPACE_NAME, Shard, ShardId,
    ShardMapError, fenced_name, index_not_found, split_fence,
};
pub use marked::MarkedMap;
pub use ring_view::Ring;
use ring_view::{RingSpan, checked_rings};

/// Fence of a default keyspace that starts closed. Restores draw higher ones.
pub const FIRST_FENCE: u64 = 1;

/// Default voters per shard: enough to survive one failure.
const REPLICAS_DEFAULT: usize = 3;

/// A validated shard map.
///
/// Invariants:
/// - the arcs of each ring tile it exactly, so [`Ring::locate`] always finds one shard;
/// - every shard and keyspace belongs to one of the map's rings;
/// - all ids, and the names of keyspaces and rings, are unique.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardMap {
    cluster_id: String,
    hash_seed: u64,
    epoch: Epoch,
    server_time_ms: u64,
    meta: Shard,
    /// By ring and start; each has an arc.
    shards: Vec<Shard>,
    /// First position of each shard, kept apart for a compact binary search.
    starts: Vec<Position>,
    /// Index into `shards` by id.
    indexes: BTreeMap<ShardId, usize>,
    nodes: BTreeMap<NodeId, Node>,
    keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    names: BTreeMap<String, KeyspaceId>,
    /// Names of keyspaces that need a newer version. Only a client's map has any.
    unsupported: BTreeSet<String>,
    losses: Option<v1::Losses>,
    read_replicas: Vec<ReadReplicas>,
    replicas: u32,
    new_shards_from: u64,
    /// Empty if the cluster replaces none.
    continues: String,
    /// As sent: 0 if the first release wrote the map.
    active_version: u32,
    /// As sent, so that an unknown role is kept.
    role: i32,
    /// Empty unless the cluster is a standby, or has taken over by a switchover.
    standby_of: String,
    round_trip_ms: u32,
    /// As sent: the rings that have a layout.
    layouts: Vec<v1::Ring>,
    /// Every ring, by id.
    spans: Vec<RingSpan>,
    has_deltas: bool,
    /// See [`ShardMap::set_held`].
    is_held: bool,
}

// The generated `v1::Ring` and `v1::Keyspace` have no floats, and lack the derive only because they
// contain lists.
impl Eq for ShardMap {}
impl Eq for v1::Keyspace {}

impl ShardMap {
    /// Validates an untrusted map, whose lists may be in any order. Never panics.
    pub fn from_proto(map: &v1::ShardMap) -> Result<ShardMap, ShardMapError> {
        let (map, unsupported) = ShardMap::parse(map, Shard::from_proto)?;
        unsupported.into_iter().next().map_or(Ok(map), |(_, error)| Err(error))
    }

    /// Validates a map for a client, which may be older than its cluster. A keyspace with an
    /// unsupported name or rule gets no routes, and a replica with an unknown role gets no reads.
    pub fn for_client(map: &v1::ShardMap) -> Result<ShardMap, ShardMapError> {
        let (mut map, unsupported) = ShardMap::parse(map, Shard::for_client)?;
        map.unsupported = unsupported.into_iter().map(|(name, _)| name).collect();
        Ok(map)
    }

    /// Validates a map before it is written, including the limits on counts. Current readers ignore
    /// those limits, but clients of the first release reject a whole map that exceeds one or has an
    /// unknown role or rule. None of these may change while such clients are supported.
    pub fn check_new(map: &v1::ShardMap) -> Result<(), ShardMapError> {
        check_count("shards", SHARDS_MAX + 1, map.shards.len())?;
        for shard in &map.shards {
            check_count("replicas of a shard", REPLICAS_MAX, shard.replicas.len())?;
        }
        check_count("rings", RINGS_MAX, map.rings.len())?;
        check_count("nodes", NODES_MAX, map.nodes.len())?;
        check_count("settings of read replicas", LEARNERS_MAX as usize, map.read_replicas.len())?;
        // Two more for `system` and `default`.
        check_count("keyspaces", KEYSPACES_MAX + 2, map.keyspaces.len())?;
        ShardMap::from_proto(map).map(drop)
    }

    /// Checks that a map has room for `added` more keyspaces. Fails with `TOO_LARGE`.
    pub fn check_room_for_keyspaces(map: &v1::ShardMap, added: usize) -> Result<(), Fault> {
        let created = map.keyspaces.iter().filter(|it| it.id > DEFAULT_KEYSPACE.0);
        let count = created.clone().count() + added;
        if count <= KEYSPACES_MAX {
            return Ok(());
        }
        let wait = match created.filter(|it| it.name.starts_with(DELETED_KEYSPACE_PREFIX)).count() {
            0 => String::new(),
            deleted => {
                format!("wait until the keys of deleted ones are gone ({deleted} left), or ")
            }
        };
        let message = format!(
            "the cluster would have {count} keyspaces besides default, the limit is \
             {KEYSPACES_MAX}: {wait}remove unused ones with coracle keyspace delete NAME"
        );
        Err(Fault::new(Reason::TooLarge, message))
    }

    /// Parses a map and separately returns the keyspaces that this version does not understand.
    fn parse(
        map: &v1::ShardMap,
        shard: fn(&v1::Shard) -> Result<Shard, ShardMapError>,
    ) -> Result<(ShardMap, Vec<Unsupported>), ShardMapError> {
        if map.cluster_id.is_empty() {
            let (wanted, got) = (String::new(), String::new());
            return Err(ShardMapError::Cluster { wanted, got });
        }
        let (meta, shards) = checked_shards(&map.shards, shard)?;
        let KeyspaceTable { mut keyspaces, names, unsupported } =
            checked_keyspaces(&map.keyspaces)?;
        let spans = checked_rings(&map.rings, &shards, keyspaces.values())?;
        for keyspace in keyspaces.values_mut().filter(|it| it.id != SYSTEM_KEYSPACE) {
            (keyspace.kept_upto, keyspace.lost_before) = rings::losses(map, keyspace.ring.0);
        }
        let starts = shards.iter().filter_map(|shard| shard.arc).map(Arc::start).collect();
        let indexes = shards.iter().enumerate().map(|(at, shard)| (shard.id, at)).collect();
        let checked = ShardMap {
            cluster_id: map.cluster_id.clone(),
            hash_seed: map.hash_seed,
            epoch: Epoch(map.epoch),
            server_time_ms: map.server_time_ms,
            meta,
            shards,
            starts,
            indexes,
            nodes: checked_nodes(&map.nodes)?,
            keyspaces,
            names,
            unsupported: BTreeSet::new(),
            losses: map.losses.clone(),
            read_replicas: map.read_replicas.iter().map(rule_from_proto).collect(),
            replicas: map.replicas,
            new_shards_from: map.new_shards_from,
            continues: map.continues.clone(),
            active_version: map.active_version,
            role: map.role,
            standby_of: map.standby_of.clone(),
            round_trip_ms: map.round_trip_ms,
            layouts: map.rings.clone(),
            spans,
            has_deltas: map.has_deltas,
            is_held: false,
        };
        Ok((checked, unsupported))
    }

    /// Converts to the wire form: shard 0 first, then by ring and start.
    pub fn to_proto(&self) -> v1::ShardMap {
        v1::ShardMap {
            shards: self.all_shards().map(Shard::to_proto).collect(),
            nodes: self.nodes.values().map(Node::to_proto).collect(),
            keyspaces: self.keyspaces.values().map(Keyspace::to_proto).collect(),
            ..self.own_fields()
        }
    }

    /// Converts to the wire form, without shards, nodes and keyspaces.
    fn own_fields(&self) -> v1::ShardMap {
        v1::ShardMap {
            cluster_id: self.cluster_id.clone(),
            hash_seed: self.hash_seed,
            epoch: self.epoch.0,
            shards: Vec::new(),
            nodes: Vec::new(),
            keyspaces: Vec::new(),
            losses: self.losses.clone(),
            server_time_ms: self.server_time_ms,
            read_replicas: self.read_replicas.iter().map(rule_to_proto).collect(),
            replicas: self.replicas,
            new_shards_from: self.new_shards_from,
            continues: self.continues.clone(),
            active_version: self.active_version,
            role: self.role,
            standby_of: self.standby_of.clone(),
            round_trip_ms: self.round_trip_ms,
            has_deltas: self.has_deltas,
            has_default_shards: false,
            rings: self.layouts.clone(),
        }
    }

    /// Returns the cluster id.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the id of the lost cluster that this one replaces, if any.
    pub fn continues(&self) -> Option<&str> {
        Some(self.continues.as_str()).filter(|id| !id.is_empty())
    }

    /// Returns the cluster's role. An unknown one counts as retired, and so serves nothing.
    pub fn role(&self) -> v1::ClusterRole {
        v1::ClusterRole::try_from(self.role).unwrap_or(v1::ClusterRole::Retired)
    }

    /// Fails with `NO_QUORUM` unless the cluster is a primary, and this copy is not held.
    pub fn check_primary(&self) -> Result<(), Fault> {
        cluster::check_primary(self.role(), &self.cluster_id)?;
        if self.is_held {
            let message = "this node first checks whether another cluster has taken over: try \
                           again in a few seconds";
            return Err(Fault::new(Reason::NoQuorum, message).with_outcome(Outcome::NotApplied));
        }
        Ok(())
    }

    /// Sets whether the node that has this copy doubts the cluster's role. It is never sent.
    pub fn set_held(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// Returns whether the cluster has a backup of any kind.
    pub fn has_deltas(&self) -> bool {
        self.has_deltas
    }

    /// Returns whether the cluster began closed, and `default` has since been neither opened nor
    /// restored to. Missing keyspaces then count as closed, and only a restore creates them.
    pub fn awaits_restore(&self) -> bool {
        let own = self.default_ring().keyspaces();
        let mut live = own.filter(|it| it.id != SYSTEM_KEYSPACE && !it.is_deleted());
        self.role() == v1::ClusterRole::Primary
            && live.next().is_some_and(|first| first.fence == FIRST_FENCE)
            && live.next().is_none()
    }

    /// Returns the newest version of [`formats`] that nodes may write.
    pub fn active_version(&self) -> u32 {
        formats::from_wire(self.active_version)
    }

    /// Returns what recoveries have given up; `None` before the first.
    pub fn losses(&self) -> Option<&v1::Losses> {
        self.losses.as_ref()
    }

    /// Returns the seed of the position hash, fixed at init.
    pub fn hash_seed(&self) -> u64 {
        self.hash_seed
    }

    /// Returns the epoch. It rises when arcs, replicas, nodes or keyspaces change, but not leaders.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the time in milliseconds on the server that sent the map.
    pub fn server_time_ms(&self) -> u64 {
        self.server_time_ms
    }

    /// Returns the shard of a key.
    pub fn locate_key(&self, keyspace: &Keyspace, key: &[u8]) -> &Shard {
        match keyspace.id {
            SYSTEM_KEYSPACE => &self.meta,
            _ => self.ring(keyspace.ring).locate(self.position_of(keyspace, key)),
        }
    }

    /// Returns the position of a key's entity. Meaningless for [`SYSTEM_KEYSPACE`].
    pub fn position_of(&self, keyspace: &Keyspace, key: &[u8]) -> Position {
        ring::position(self.hash_seed, keyspace.id.0, keyspace.rule.entity(key))
    }

    /// Returns the shards of all rings, whose arcs overlap. See [`Ring::shards`] for those of one.
    pub fn data_shards(&self) -> &[Shard] {
        &self.shards
    }

    /// Returns the meta group.
    pub fn meta(&self) -> &Shard {
        &self.meta
    }

    /// Returns the meta group, then the other shards by ring and start.
    pub fn all_shards(&self) -> impl Iterator<Item = &Shard> {
        std::iter::once(&self.meta).chain(&self.shards)
    }

    /// Looks up a shard, including the meta group.
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        match id {
            META_SHARD => Some(&self.meta),
            _ => self.indexes.get(&id).map(|at| &self.shards[*at]),
        }
    }

    /// Returns whether the map has the shard at `epoch` or later, or knows that it was merged away.
    pub fn covers(&self, id: ShardId, epoch: u64) -> bool {
        match self.shard(id) {
            Some(shard) => epoch <= shard.epoch.0,
            None => id.0 < self.new_shards_from,
        }
    }

    /// Looks up a keyspace by name. As in requests, the empty name means `default`.
    pub fn keyspace(&self, name: &str) -> Option<&Keyspace> {
        let name = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
        self.names.get(name).and_then(|id| self.keyspaces.get(id))
    }

    /// Looks up the keyspace that a data request names, as `NAME` or `NAME@FENCE`. Also returns the
    /// request's fence, or 0, which the caller compares with the keyspace's.
    pub fn requested_keyspace(&self, requested: &str) -> Option<(&Keyspace, u64)> {
        // No name contains `@`, so a plain one costs a single lookup.
        if let Some(keyspace) = self.keyspace(requested) {
            return Some((keyspace, 0));
        }
        let (name, fence) = split_fence(requested);
        Some((self.keyspace(name)?, fence))
    }

    /// Returns whether the keyspace exists but needs a newer version.
    pub fn is_newer(&self, keyspace: &str) -> bool {
        self.unsupported.contains(keyspace)
    }

    /// Looks up a keyspace by id.
    pub fn keyspace_by_id(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.keyspaces.get(&id)
    }

    /// Returns the keyspaces in id order.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces.values()
    }

    /// Returns the desired read replicas per shard of `default`, by zone.
    pub fn read_replicas(&self) -> &[ReadReplicas] {
        &self.read_replicas
    }

    /// Returns the desired voters of the meta group and of the shards of `default`, given enough
    /// nodes.
    pub fn replicas(&self) -> usize {
        if self.replicas == 0 { REPLICAS_DEFAULT } else { self.replicas as usize }
    }

    /// Returns the longest round trip between nodes that the cluster's timeouts allow for.
    pub fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms.into())
    }

    /// Returns a node's region; empty if it names none or is unknown.
    pub fn region_of(&self, id: NodeId) -> &str {
        self.node(id).map_or("", |node| node.region.as_str())
    }

    /// Looks up a node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Returns the nodes in id order.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Applies a leader hint; see [`Shard::learn_leader`]. Returns false for an unknown shard.
    pub fn learn_leader(&mut self, shard: ShardId, node: NodeId, term: u64) -> bool {
        let found = match shard {
            META_SHARD => Some(&mut self.meta),
            _ => self.indexes.get(&shard).map(|at| &mut self.shards[*at]),
        };
        found.is_some_and(|shard| shard.learn_leader(node, term))
    }

    /// Merges another map of the same cluster. The higher epoch wins, `other` on a tie, and each
    /// shard keeps the leader with the higher term. Returns whether anything but the server time
    /// changed.
    pub fn merge(&mut self, other: ShardMap) -> Result<bool, ShardMapError> {
        if other.cluster_id != self.cluster_id || other.hash_seed != self.hash_seed {
            let (wanted, got) = (self.cluster_id.clone(), other.cluster_id);
            return Err(ShardMapError::Cluster { wanted, got });
        }
        let server_time_ms = self.server_time_ms.max(other.server_time_ms);
        let other_wins = other.epoch >= self.epoch;
        let (mut merged, hints) = if other_wins { (other, &*self) } else { (self.clone(), &other) };
        for hint in hints.all_shards() {
            if let Some(leader) = hint.leader {
                merged.learn_leader(hint.id, leader, hint.leader_term);
            }
        }
        merged.server_time_ms = self.server_time_ms;
        let changed = merged != *self;
        merged.server_time_ms = server_time_ms;
        *self = merged;
        Ok(changed)
    }
}

/// Validates the shards. Returns the meta group, and the others by ring and start.
fn checked_shards(
    protos: &[v1::Shard],
    parse_shard: fn(&v1::Shard) -> Result<Shard, ShardMapError>,
) -> Result<(Shard, Vec<Shard>), ShardMapError> {
    let mut meta = None;
    let mut shards = Vec::with_capacity(protos.len());
    let (mut ids, mut replicas) = (BTreeSet::new(), BTreeSet::new());
    for shard in protos {
        let shard = parse_shard(shard)?;
        let invalid = |why| ShardMapError::Shard { id: shard.id, why };
        if !ids.insert(shard.id) {
            return Err(invalid("duplicate shard id"));
        }
        if !shard.replicas.iter().all(|replica| replicas.insert(replica.id)) {
            return Err(invalid("duplicate replica id"));
        }
        match shard.id {
            META_SHARD => meta = Some(shard),
            _ => shards.push(shard),
        }
    }
    let why = "the meta group is missing";
    let meta = meta.ok_or(ShardMapError::Shard { id: META_SHARD, why })?;
    shards.sort_by_key(|shard| (shard.ring, shard.arc.map(Arc::start)));
    Ok((meta, shards))
}

fn checked_nodes(protos: &[v1::Node]) -> Result<BTreeMap<NodeId, Node>, ShardMapError> {
    let mut nodes = BTreeMap::new();
    for node in protos {
        let node = Node::from_proto(node)?;
        let id = node.id;
        if nodes.insert(id, node).is_some() {
            return Err(ShardMapError::Node { id, why: "duplicate node id" });
        }
    }
    Ok(nodes)
}

fn rule_from_proto(rule: &v1::ReadReplicas) -> ReadReplicas {
    ReadReplicas { zone: rule.zone.clone(), learners: rule.learners }
}

fn rule_to_proto(rule: &ReadReplicas) -> v1::ReadReplicas {
    v1::ReadReplicas { zone: rule.zone.clone(), learners: rule.learners }
}

/// A keyspace's name and the reason why this version cannot parse it.
type Unsupported = (String, ShardMapError);

struct KeyspaceTable {
    keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    names: BTreeMap<String, KeyspaceId>,
    unsupported: Vec<Unsupported>,
}

fn checked_keyspaces(protos: &[v1::Keyspace]) -> Result<KeyspaceTable, ShardMapError> {
    let (mut keyspaces, mut names) = (BTreeMap::new(), BTreeMap::new());
    let mut unsupported = Vec::new();
    for keyspace in protos {
        let keyspace = match Keyspace::from_proto(keyspace) {
            Ok(keyspace) => keyspace,
            Err(error) => {
                unsupported.push((keyspace.name.clone(), error));
                continue;
            }
        };
        let id = keyspace.id;
        let duplicate_name = names.insert(keyspace.name.clone(), id).is_some();
        if keyspaces.insert(id, keyspace).is_some() || duplicate_name {
            return Err(ShardMapError::Keyspace { id, why: "duplicate id or name" });
        }
    }
    Ok(KeyspaceTable { keyspaces, names, unsupported })
}
