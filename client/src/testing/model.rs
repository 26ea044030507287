//! Holds a fake cluster's state: shard map, clock and all versions of all keys. Nothing here waits
//! or sends. `write`, `read`, `scan`, `range` and `queue` implement the requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::feed::check_log_off;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::ring::equal_arcs;
use coracle_proto::shard_map::{
    DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME, Keyspace, KeyspaceId, Ring, Shard, ShardMap,
    split_fence,
};
use coracle_proto::v1;
use coracle_proto::{feed_keys, limits, rings};
use tokio::time::Instant;

use super::addresses::address;
use super::change_log::ChangeLog;
use super::group::{FakeGroup, LogPosition};
use super::index::Fills;
use super::queue::QueueMemory;
use super::rings::add_rings;
use super::shape::Shape;
use crate::topology::{NodeId, ShardId};

/// Initial clock in milliseconds since 1970. Constant, so that test runs are reproducible.
const START_MS: u64 = 1_700_000_000_000;

/// Bits of a version below the millisecond.
const COUNTER_BITS: u32 = 16;

/// Minimum history of every keyspace, as on servers.
const HISTORY_MS_MIN: u64 = 5_000;

/// Retry delay for a shard without a leader, as on servers.
const NO_QUORUM_RETRY: Duration = Duration::from_millis(200);

/// The single state shared by all nodes. Each replica exposes it up to its own log position.
pub(super) struct Model {
    /// The map in wire form, without the server time.
    wire: v1::ShardMap,
    /// The validated form of the map.
    pub(super) map: ShardMap,
    pub(super) groups: BTreeMap<ShardId, FakeGroup>,
    pub(super) keys: BTreeMap<(KeyspaceId, Bytes), Vec<KeyVersion>>,
    pub(super) changes: ChangeLog,
    /// By the queue's keyspace and name.
    pub(super) queues: BTreeMap<(KeyspaceId, String), QueueMemory>,
    pub(super) fills: Fills,
    /// Id of the next keyspace. Ids are never reused.
    next_keyspace: u32,
    /// GC threshold at the last change of history or holds. Neither lowers it.
    gc_thresholds: BTreeMap<KeyspaceId, u64>,
    pub(super) down: BTreeSet<NodeId>,
    pub(super) lags: BTreeMap<NodeId, Duration>,
    pub(super) shape: Shape,
    pub(super) initialized: bool,
    pub(super) forwards: bool,
    pub(super) page_entries: usize,
    started: Instant,
    advanced: Duration,
    pub(super) forwarded: u64,
    pub(super) duplicates: u64,
    /// The splits and merges, oldest first.
    pub(super) operations: Vec<v1::ClusterOperation>,
}

/// One version of a key.
#[derive(Clone)]
pub(super) struct KeyVersion {
    pub(super) version: u64,
    /// `None` for a deletion.
    pub(super) value: Option<Bytes>,
    /// 0 for never.
    pub(super) expires_at: u64,
}

/// The keyspace and shard of a key.
#[derive(Clone, Copy)]
pub(super) struct KeyLocation {
    pub(super) keyspace: KeyspaceId,
    pub(super) shard: ShardId,
}

impl KeyVersion {
    /// Returns whether this is a tombstone or has expired at `version`.
    pub(super) fn is_absent_at(&self, version: u64) -> bool {
        self.value.is_none() || (self.expires_at != 0 && self.expires_at <= version)
    }

    pub(super) fn entry(&self) -> v1::Entry {
        v1::Entry {
            value: self.value.clone().unwrap_or_default(),
            version: self.version,
            expires_at_ms: ms_of(self.expires_at),
        }
    }
}

impl Model {
    pub(super) fn new(shape: &Shape) -> Model {
        let mut wire = initial_map(shape);
        add_rings(&mut wire, shape);
        let map = ShardMap::from_proto(&wire).expect("the shape was checked");
        let groups = map.all_shards().map(|shard| (shard.id, FakeGroup::default())).collect();
        Model {
            wire,
            map,
            groups,
            keys: BTreeMap::new(),
            changes: ChangeLog::default(),
            queues: BTreeMap::new(),
            fills: Fills::default(),
            next_keyspace: DEFAULT_KEYSPACE.0 + 1,
            gc_thresholds: BTreeMap::new(),
            down: BTreeSet::new(),
            lags: BTreeMap::new(),
            shape: shape.clone(),
            initialized: shape.initialized,
            forwards: shape.forwards,
            page_entries: shape.page_entries.min(limits::SCAN_PAGE_ENTRIES),
            started: Instant::now(),
            advanced: Duration::ZERO,
            forwarded: 0,
            duplicates: 0,
            operations: Vec::new(),
        }
    }

    /// Returns the cluster time, including the test's manual advances.
    pub(super) fn now_ms(&self) -> u64 {
        let elapsed = Instant::now().saturating_duration_since(self.started) + self.advanced;
        START_MS + elapsed.as_millis() as u64
    }

    /// Returns the cluster time as a version.
    pub(super) fn now_version(&self) -> u64 {
        version_at(self.now_ms())
    }

    pub(super) fn advance(&mut self, by: Duration) {
        self.advanced += by;
        self.changes.wake();
    }

    /// Returns the cluster's uptime.
    pub(super) fn uptime_ms(&self) -> u64 {
        self.now_ms() - START_MS
    }

    /// Returns the map as a node serves it; empty before init.
    pub(super) fn wire_map(&self) -> v1::ShardMap {
        if !self.initialized {
            return v1::ShardMap { server_time_ms: self.now_ms(), ..Default::default() };
        }
        v1::ShardMap { server_time_ms: self.now_ms(), ..self.wire.clone() }
    }

    pub(super) fn change_map<T>(&mut self, change: impl FnOnce(&mut v1::ShardMap) -> T) -> T {
        let result = change(&mut self.wire);
        self.map = ShardMap::from_proto(&self.wire).expect("the changed map is valid");
        result
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.map.nodes().map(|node| node.id).collect()
    }

    pub(super) fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.map.shard(shard)?.leader
    }

    /// Starts a new term with the given leader, or with none.
    pub(super) fn elect(&mut self, shard: ShardId, node: Option<NodeId>) {
        let descriptor =
            self.map.shard(shard).unwrap_or_else(|| panic!("there is no shard s{shard}"));
        let is_voter = |node: NodeId| descriptor.voters().any(|voter| voter.node == node);
        assert!(node.is_none_or(is_voter), "{node:?} is not a voter of shard {shard}");
        self.change_map(|map| {
            let shards = map.shards.iter_mut().filter(|other| other.id == shard.0);
            for shard in shards {
                shard.leader_node = node.map_or(0, |node| node.0);
                shard.leader_term += 1;
            }
        });
    }

    /// Raises the epoch of a shard, as a split or a change of replicas does.
    pub(super) fn raise_epoch(&mut self, shard: ShardId) {
        self.change_map(|map| {
            map.epoch += 1;
            map.shards
                .iter_mut()
                .filter(|other| other.id == shard.0)
                .for_each(|shard| shard.epoch += 1);
        });
    }

    /// Sets a node's state in the map.
    pub(super) fn set_state(&mut self, node: NodeId, state: v1::NodeState) {
        self.change_map(|map| {
            map.epoch += 1;
            map.nodes
                .iter_mut()
                .filter(|other| other.id == node.0)
                .for_each(|node| node.state = state.into());
        });
    }

    pub(super) fn create_keyspace(
        &mut self,
        request: &v1::CreateKeyspaceRequest,
    ) -> Result<v1::Keyspace, Fault> {
        limits::check_keyspace_name(&request.name)?;
        limits::check_history(request.history_ms)?;
        if request.change_log_off {
            check_log_off(&request.name)?;
        }
        let rule = EntityRule::from_request(request.entity_rule.as_ref())?;
        let history_ms = match request.has_history || request.history_ms > 0 {
            true => request.history_ms,
            false => limits::HISTORY_DEFAULT.as_millis() as u64,
        };
        let ring =
            rings::requested(&self.wire, request).map_err(|why| Fault::invalid("ring", why))?;
        if let Some(existing) = self.map.keyspace(&request.name) {
            let same = existing.rule == rule
                && existing.ring.0 == ring
                && existing.history_ms == history_ms
                && existing.change_log_off == request.change_log_off;
            let message = "a keyspace of this name exists with other settings";
            let exists = Fault::new(Reason::KeyspaceExists, message);
            return if same { Ok(existing.to_proto()) } else { Err(exists) };
        }
        ShardMap::check_room_for_keyspaces(&self.wire, 1)?;
        let created = v1::Keyspace {
            id: self.next_keyspace,
            name: request.name.clone(),
            entity_rule: Some(rule.into()),
            history_ms,
            revision: 1,
            ring,
            change_log_off: request.change_log_off,
            ..Default::default()
        };
        if !request.validate_only {
            self.next_keyspace += 1;
            self.change_map(|map| {
                map.epoch += 1;
                map.keyspaces.push(created.clone());
            });
        }
        Ok(created)
    }

    pub(super) fn update_keyspace(
        &mut self,
        request: &v1::UpdateKeyspaceRequest,
    ) -> Result<v1::Keyspace, Fault> {
        limits::check_history(request.history_ms)?;
        let mut changed = self.keyspace(&request.name)?.to_proto();
        let sets_history = request.has_history || request.history_ms > 0;
        let history_ms = if sets_history { request.history_ms } else { changed.history_ms };
        let was_off = changed.change_log_off;
        let is_off = request.change_log_off.unwrap_or(was_off);
        if is_off {
            check_log_off(&request.name)?;
        }
        if (history_ms, is_off) == (changed.history_ms, was_off) {
            return Ok(changed);
        }
        (changed.history_ms, changed.revision) = (history_ms, changed.revision + 1);
        changed.change_log_off = is_off;
        if !request.validate_only {
            let id = KeyspaceId(changed.id);
            self.gc_thresholds.insert(id, self.gc_threshold(id));
            if is_off != was_off {
                let clock = self.groups.values().map(|group| group.clock).max().unwrap_or(0);
                self.changes.restart(id, clock);
            }
            self.change_map(|map| {
                map.epoch += 1;
                let existing = map.keyspaces.iter_mut().find(|existing| existing.id == changed.id);
                *existing.expect("found above") = changed.clone();
            });
        }
        Ok(changed)
    }

    pub(super) fn delete_keyspace(
        &mut self,
        request: &v1::DeleteKeyspaceRequest,
    ) -> Result<v1::Keyspace, Fault> {
        let deleted = match self.keyspace(&request.name) {
            Ok(existing) if [0, existing.id.0].contains(&request.id) => existing.to_proto(),
            _ if request.id != 0 && request.id < self.next_keyspace => {
                return Ok(v1::Keyspace { id: request.id, ..v1::Keyspace::default() });
            }
            Ok(_) => return Err(Fault::new(Reason::UnknownKeyspace, "no keyspace has this id")),
            Err(fault) => return Err(fault),
        };
        if deleted.id == DEFAULT_KEYSPACE.0 {
            return Err(Fault::new(
                Reason::NotAllowed,
                "the keyspace default cannot be deleted: delete its keys with delete-range",
            ));
        }
        if !request.validate_only {
            self.keys.retain(|(keyspace, _), _| keyspace.0 != deleted.id);
            self.change_map(|map| {
                map.epoch += 1;
                map.keyspaces.retain(|existing| existing.id != deleted.id);
            });
            self.changes.remove(KeyspaceId(deleted.id));
            self.update_holds();
        }
        Ok(deleted)
    }

    /// Looks up a keyspace by name.
    pub(super) fn keyspace(&self, name: &str) -> Result<&Keyspace, Fault> {
        let Some(keyspace) = self.map.keyspace(name) else {
            let message = format!("no keyspace {name:?}: check the name, or create it");
            return Err(Fault::new(Reason::UnknownKeyspace, message).with(metadata::KEYSPACE, name));
        };
        Ok(keyspace)
    }

    /// Looks up the keyspace of a data request, and checks its fence.
    pub(super) fn requested_keyspace(&self, requested: &str) -> Result<&Keyspace, Fault> {
        let (name, fence) = split_fence(requested);
        let keyspace = self.keyspace(name)?;
        keyspace.check_fence(fence)?;
        Ok(keyspace)
    }

    /// Returns the ring of the keyspace of a data request.
    pub(super) fn requested_ring(&self, requested: &str) -> Result<Ring<'_>, Fault> {
        Ok(self.map.ring(self.requested_keyspace(requested)?.ring))
    }

    /// Changes a keyspace's record in the map.
    pub(super) fn change_keyspace(&mut self, name: &str, change: impl FnOnce(&mut v1::Keyspace)) {
        self.change_map(|map| {
            map.epoch += 1;
            let found = map.keyspaces.iter_mut().find(|keyspace| keyspace.name == name);
            change(found.unwrap_or_else(|| panic!("there is no keyspace {name:?}")));
        });
    }

    /// Locates a key and checks the caller's route.
    pub(super) fn locate(
        &self,
        keyspace: &str,
        key: &[u8],
        route: Option<&v1::Route>,
    ) -> Result<KeyLocation, Fault> {
        let keyspace = self.requested_keyspace(keyspace)?;
        let shard = self.map.locate_key(keyspace, key);
        self.check_route(shard, route)?;
        Ok(KeyLocation { keyspace: keyspace.id, shard: shard.id })
    }

    /// Checks that the caller's route, if any, names this shard at its current epoch.
    pub(super) fn check_route(
        &self,
        shard: &Shard,
        route: Option<&v1::Route>,
    ) -> Result<(), Fault> {
        let is_current = |route: &v1::Route| {
            let epoch = route.shard_epoch;
            route.shard == shard.id.0 && (epoch == 0 || epoch == shard.epoch.0)
        };
        if !route.filter(|route| route.shard != 0).is_none_or(is_current) {
            let message = "the route's epoch does not match, or the shard does not own the key";
            return Err(Fault::new(Reason::StaleRoute, message)
                .with(metadata::SHARD, shard.id)
                .with(metadata::EPOCH, shard.epoch.0));
        }
        Ok(())
    }

    /// Returns the shard's leader if `asked` is the leader or can forward to it.
    pub(super) fn reach_leader(
        &mut self,
        receiver: NodeId,
        shard: ShardId,
    ) -> Result<NodeId, Fault> {
        let descriptor = self.map.shard(shard).expect("the shard exists");
        match descriptor.leader {
            Some(leader) if leader == receiver => Ok(leader),
            Some(leader) if self.forwards && !self.down.contains(&leader) => {
                self.forwarded += 1;
                Ok(leader)
            }
            _ if self.forwards => {
                let message = "the shard has no leader, or its leader cannot reach a majority";
                Err(Fault::new(Reason::NoQuorum, message)
                    .with(metadata::SHARD, shard)
                    .with_retry_after(NO_QUORUM_RETRY))
            }
            _ => Err(not_leader(descriptor)),
        }
    }

    /// Adds the shard's leader hint to an error.
    pub(super) fn with_leader_hint(&self, fault: Fault, shard: ShardId) -> Fault {
        match self.map.shard(shard) {
            Some(shard) => add_leader_hint(fault.with(metadata::SHARD, shard.id), shard),
            None => fault,
        }
    }

    /// Returns whether the node holds a replica of the shard.
    pub(super) fn has_replica(&self, node: NodeId, shard: ShardId) -> bool {
        self.map.shard(shard).is_some_and(|shard| shard.replica_on(node).is_some())
    }

    /// Returns the applied position of a node's replica.
    pub(super) fn applied(&self, node: NodeId, shard: ShardId) -> LogPosition {
        let group = &self.groups[&shard];
        match self.lag(node, shard) {
            Duration::ZERO => group.last,
            lag => group.applied_with_lag(lag, Instant::now()),
        }
    }

    /// Returns the lag of a node's replica. Leaders never lag.
    pub(super) fn lag(&self, node: NodeId, shard: ShardId) -> Duration {
        match self.leader(shard) == Some(node) {
            true => Duration::ZERO,
            false => self.lags.get(&node).copied().unwrap_or_default(),
        }
    }

    /// Returns a key's newest version up to `version`, even if deleted or expired.
    pub(super) fn lookup(
        &self,
        keyspace: KeyspaceId,
        key: &Bytes,
        version: u64,
    ) -> Option<&KeyVersion> {
        let versions = self.keys.get(&(keyspace, key.clone()))?;
        versions.iter().rev().find(|stored| stored.version <= version)
    }

    /// Returns a key's version at `version`, unless it is deleted or has expired.
    pub(super) fn live(
        &self,
        keyspace: KeyspaceId,
        key: &Bytes,
        version: u64,
    ) -> Option<&KeyVersion> {
        self.lookup(keyspace, key, version).filter(|stored| !stored.is_absent_at(version))
    }

    pub(super) fn served(
        &self,
        location: KeyLocation,
        position: LogPosition,
        node: NodeId,
    ) -> v1::Served {
        v1::Served {
            shard: location.shard.0,
            term: position.term,
            index: position.index,
            node: node.0,
            leader: true,
            staleness_ms: 0,
            server_time_ms: self.now_ms(),
            judged_at: 0,
            decided_before: false,
            or_earlier: false,
            shard_epoch: self.map.shard(location.shard).map_or(0, |shard| shard.epoch.0),
        }
    }

    /// Returns the keyspace's GC threshold.
    pub(super) fn gc_threshold(&self, keyspace: KeyspaceId) -> u64 {
        let ago = |ms: u64| version_at(self.now_ms().saturating_sub(ms));
        let held = self.changes.holds(keyspace).map(|(version, keep_ms)| version.max(ago(keep_ms)));
        let previous = self.gc_thresholds.get(&keyspace).copied().unwrap_or_default();
        held.fold(ago(self.history_ms(keyspace)), u64::min).max(previous)
    }

    /// Returns the keyspace's history, or the minimum if that is longer.
    pub(super) fn history_ms(&self, keyspace: KeyspaceId) -> u64 {
        let history_ms = self.map.keyspace_by_id(keyspace).map_or(0, |found| found.history_ms);
        history_ms.max(HISTORY_MS_MIN)
    }

    /// Reads the subscriptions' cursors, which hold history. Servers do so every 10 s.
    fn update_holds(&mut self) {
        let keyspaces = self.map.keyspaces().map(|keyspace| keyspace.id);
        self.gc_thresholds = keyspaces.map(|id| (id, self.gc_threshold(id))).collect();
        let range = |id: KeyspaceId| (id, Bytes::new())..(KeyspaceId(id.0 + 1), Bytes::new());
        let progress = |keyspace: &Keyspace| {
            feed_keys::progress(self.keys.range(range(keyspace.id)).filter_map(
                |((_, key), versions)| Some((&key[..], versions.last()?.value.as_deref()?)),
            ))
        };
        let keyspaces = self.map.rings().filter_map(Ring::subscriptions);
        self.changes.subscriptions = keyspaces.flat_map(progress).collect();
    }

    /// Describes a write that is about to be stored.
    fn change_of(&self, keyspace: KeyspaceId, key: &Bytes, stored: &KeyVersion) -> v1::Change {
        let version = stored.version;
        let before = self.live(keyspace, key, version);
        let keyspace = self.map.keyspace_by_id(keyspace).expect("the keyspace exists");
        v1::Change {
            key: key.clone(),
            version,
            entry: stored.value.is_some().then(|| stored.entry()),
            before: before.map(KeyVersion::entry),
            before_left_out: false,
            position: self.map.position_of(keyspace, key).0,
        }
    }

    /// Writes new versions of keys, logs them, and drops versions that are no longer readable.
    pub(super) fn put_all(
        &mut self,
        keyspace: KeyspaceId,
        writes: impl IntoIterator<Item = (Bytes, KeyVersion)>,
    ) {
        let gc_threshold = self.gc_threshold(keyspace);
        for (key, stored) in writes {
            let change = self.change_of(keyspace, &key, &stored);
            self.changes.append(keyspace, change, gc_threshold);
            let versions = self.keys.entry((keyspace, key)).or_default();
            versions.push(stored);
            // Keep the version that a read at the GC threshold sees.
            let reachable = versions.iter().rposition(|stored| stored.version <= gc_threshold);
            versions.drain(..reachable.unwrap_or(0));
        }
        if self.map.keyspace_by_id(keyspace).is_some_and(|found| self.map.is_subscriptions(found)) {
            self.update_holds();
        }
    }
}

/// Returns the first version of a millisecond.
pub(super) fn version_at(ms: u64) -> u64 {
    ms << COUNTER_BITS
}

/// Returns the millisecond of a version.
pub(super) fn ms_of(version: u64) -> u64 {
    version >> COUNTER_BITS
}

fn not_leader(shard: &Shard) -> Fault {
    let fault = Fault::new(Reason::NotLeader, "this node does not lead the shard");
    add_leader_hint(fault.with(metadata::SHARD, shard.id), shard)
}

fn add_leader_hint(fault: Fault, shard: &Shard) -> Fault {
    match shard.leader {
        Some(leader) => fault
            .with(metadata::LEADER_NODE, leader)
            .with(metadata::LEADER_ADDR, address(leader))
            .with(metadata::LEADER_TERM, shard.leader_term),
        None => fault,
    }
}

/// Builds the initial map: equal arcs, with a replica of each shard on every node but the spares.
fn initial_map(shape: &Shape) -> v1::ShardMap {
    let replica_nodes = shape.nodes - shape.spares;
    let voters = shape.voters.unwrap_or(replica_nodes).min(replica_nodes);
    let replica = |shard: u64, node: u64| v1::Replica {
        id: shard * limits::NODES_MAX as u64 + node,
        node,
        role: match node <= u64::from(voters) {
            true => v1::ReplicaRole::Voter.into(),
            false => v1::ReplicaRole::Learner.into(),
        },
        ..Default::default()
    };
    let shard = |id: u64, (start, end): (u64, u64)| v1::Shard {
        id,
        start,
        end,
        epoch: 1,
        replicas: (1..=u64::from(replica_nodes)).map(|node| replica(id, node)).collect(),
        leader_node: match shape.leader {
            Some(leader) => leader.0,
            None => 1 + id % u64::from(voters),
        },
        leader_term: 1,
        ..Default::default()
    };
    let zone = |node: u64| match shape.zones.len() {
        0 => String::new(),
        count => shape.zones[(node as usize - 1) % count].clone(),
    };
    let node = |id: u64| v1::Node {
        id,
        address: address(NodeId(id)),
        zone: zone(id),
        state: v1::NodeState::Active.into(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Default::default()
    };
    let keyspace = |id: KeyspaceId, name: &str| v1::Keyspace {
        id: id.0,
        name: name.to_owned(),
        entity_rule: Some(EntityRule::Whole.into()),
        history_ms: limits::HISTORY_DEFAULT.as_millis() as u64,
        ..Default::default()
    };
    let arcs = equal_arcs(shape.shards).into_iter().map(|arc| (arc.start().0, arc.end()));
    let arcs = std::iter::once((0, 0)).chain(arcs).enumerate();
    v1::ShardMap {
        cluster_id: shape.cluster_id.clone(),
        hash_seed: 42,
        epoch: 1,
        shards: arcs.map(|(id, arc)| shard(id as u64, arc)).collect(),
        nodes: (1..=u64::from(shape.nodes)).map(node).collect(),
        keyspaces: vec![keyspace(DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME)],
        losses: None,
        server_time_ms: 0,
        read_replicas: Vec::new(),
        replicas: voters,
        new_shards_from: 0,
        continues: shape.continues.clone(),
        active_version: coracle_proto::formats::NEWEST,
        role: 0,
        standby_of: String::new(),
        round_trip_ms: 0,
        has_deltas: false,
        has_default_shards: false,
        rings: Vec::new(),
    }
}
