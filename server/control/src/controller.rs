//! The controller: bootstraps a cluster and reconciles its replicas with the cluster's records.
//!
//! This file dispatches cluster commands, admits joining nodes, creates initial replicas and
//! distributes the shard map.
//!
//! **Init** first writes its plan to the data directory, so a rerun after a crash uses the same
//! cluster id and node ids. **Initial replicas** are created only while their shard is *forming*.
//! The controller clears that flag with a conditional write once all of them exist, or a majority
//! exists and creation has stalled. From then on their ids are never created again: a lost replica
//! must not come back empty under the same id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, META_SHARD, Node, NodeId, ShardMapError};
use coracle_proto::{formats, layout, peer, v1};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::host::Host;
use coracle_raft::raft_status::RaftRole;
use coracle_server_base::load::Loads;
use coracle_server_base::release::Release;
use coracle_server_base::rounds::Rounds;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::decide::scale;
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use coracle_storage::ReplicaId;
use coracle_storage_env::exec::Exec;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::access::AccessControl;
use super::backup::BackupControl;
use super::compare::Comparisons;
use super::failpoints::Failpoints;
use super::interfaces::{DataPlane, IdentityStore, PeerCommands};
use super::node_backup::Uploader;
use super::nodes::run_on_peer;
use super::parts::ControllerParts;
use super::publisher::{Publisher, receive_delta, receive_map};
use super::records::Records;
use super::reply::{fault_reply, records_failure, refused, refused_for};
use super::reporter::Reporter;
use super::restore::RestoreControl;
use super::standby::StandbyWatch;

/// Timeout of a cluster command. Creating a replica syncs a few files.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a new initial replica after which a shard forms with just a majority. A node that
/// dies during init may never return; its replicas are then repaired like any lost replica.
pub(super) const FORMING_STALL_MAX: Duration = Duration::from_secs(10);
/// Interval between checks for replicas to create and maps to send.
pub(super) const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the other meta voters relay the map. Long, because most nodes have it already.
const RELAY_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for confirming the map to relay. Short, because the loop waits for it.
const RELAY_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// A command that takes this long to fail indicates a stalled node. A faster failure may concern
/// one shard only.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// Control plane of one node. Its control loops act only while the node leads the meta group.
pub struct Controller {
    /// Creates and hosts replicas.
    pub host: Arc<Host>,
    /// The meta group's records.
    pub records: Arc<Records>,
    /// The cached map.
    pub map: Arc<MapCache>,
    /// Request rates of the local replicas.
    pub loads: Arc<Loads>,
    /// The node's background rounds that fail.
    pub rounds: Arc<Rounds>,
    /// Distribution of the access policy.
    pub access: AccessControl,
    /// Scheduling and progress of backups.
    pub backup: BackupControl,
    pub(super) restore: RestoreControl,
    pub(super) standby: StandbyWatch,
    pub(super) publisher: Arc<Publisher>,
    pub(super) comparisons: Comparisons,
    pub(super) reporter: Arc<Reporter>,
    pub(super) commands: Arc<dyn PeerCommands>,
    pub(super) identity_store: Arc<dyn IdentityStore>,
    pub(super) exec: Arc<dyn Exec>,
    uploader: Arc<Uploader>,
    /// Initial replicas created so far. Cleared when this node loses meta leadership.
    pub(super) created: Mutex<BTreeSet<u64>>,
    /// Observed state of nodes and shards. Cleared when this node loses meta leadership.
    pub(super) observed: Arc<Mutex<ObservedState>>,
    /// Failpoints between control plane steps.
    pub(super) failpoints: Failpoints,
}

impl Controller {
    /// Creates the controller of a node that has just started. It runs no loop yet.
    pub fn new(parts: ControllerParts) -> Controller {
        let loads = Loads::new();
        let observed = Arc::new(Mutex::new(ObservedState::default()));
        let publisher = Arc::new(Publisher::new(&parts, observed.clone()));
        let reporter = Arc::new(Reporter::new(&parts, loads.clone()));
        Controller {
            access: AccessControl::new(&parts),
            backup: BackupControl::new(&parts, reporter.clone()),
            restore: RestoreControl::new(&parts, publisher.clone(), observed.clone()),
            standby: StandbyWatch::new(parts.metrics.clone()),
            failpoints: Failpoints::new(parts.hold_steps, parts.exec.clone()),
            rounds: parts.metrics.rounds.clone(),
            comparisons: Comparisons::new(parts.uploader.hasher()),
            host: parts.host,
            records: parts.records,
            map: parts.map,
            commands: parts.commands,
            identity_store: parts.identity_store,
            exec: parts.exec,
            uploader: parts.uploader,
            created: Mutex::default(),
            loads,
            publisher,
            reporter,
            observed,
        }
    }

    /// Connects the data plane, which is built after the controller. Later calls have no effect.
    pub fn set_data_plane(&self, data_plane: Arc<dyn DataPlane>) {
        self.backup.set_data_plane(data_plane.clone());
        self.restore.set_data_plane(data_plane);
    }

    pub(super) async fn handle_first_map(&self, bytes: Bytes) -> Result<(), RecordsError> {
        let map = v1::ShardMap::decode(bytes)
            .map_err(|error| RecordsError::Refused(format!("not a shard map: {error}")))?;
        let next = |ids: &mut dyn Iterator<Item = u64>| ids.max().unwrap_or(0) + 1;
        let ids = peer::IdCounters {
            next_node: next(&mut map.nodes.iter().map(|node| node.id)),
            next_replica: next(
                &mut map.shards.iter().flat_map(|s| s.replicas.iter().map(|replica| replica.id)),
            ),
            next_shard: next(&mut map.shards.iter().map(|shard| shard.id)),
            next_keyspace: DEFAULT_KEYSPACE.0 + 1,
        };
        self.records.write_first(map, ids, self.access.first_policy()).await
    }

    /// Handles a command from another node.
    pub fn handle_command(&self, command: Kind) -> BoxFuture<'_, peer::CommandDone> {
        // The future contains every handler. Without the box, each caller's crate would check and
        // compile all of them again.
        Box::pin(self.dispatch(command))
    }

    async fn dispatch(&self, command: Kind) -> peer::CommandDone {
        let result = match command {
            Kind::Adopt(adopt) => self.identity_store.adopt(&adopt).map(|()| Bytes::new()),
            Kind::Create(create) => self.create_replica(create).await.map(|()| Bytes::new()),
            Kind::Map(bytes) => receive_map(&self.map, bytes),
            Kind::MapDelta(bytes) => receive_delta(&self.map, bytes),
            Kind::FirstMap(bytes) => return self.reply(self.handle_first_map(bytes).await),
            Kind::Join(join) => return self.handle_join(join).await,
            Kind::CreateKeyspace(bytes) => {
                return self.respond(self.handle_create_keyspace(bytes).await);
            }
            Kind::UpdateKeyspace(bytes) => {
                return self.respond(self.handle_update_keyspace(bytes).await);
            }
            Kind::DeleteKeyspace(bytes) => {
                return self.respond(self.handle_delete_keyspace(bytes).await);
            }
            Kind::SetReadReplicas(bytes) => {
                return self.respond(self.handle_set_read_replicas(bytes).await);
            }
            Kind::ChangeMembers(request) => return self.change_members(request).await,
            Kind::DestroyReplica(request) => {
                self.handle_destroy(request).await.map(|()| Bytes::new())
            }
            Kind::HandOver(request) => self.handle_transfer(request).await.map(|()| Bytes::new()),
            Kind::Elastic(request) => return self.respond(self.handle_admin(request).await),
            Kind::Probe(probe) => return self.handle_probe(probe),
            Kind::Reshape(request) => return self.handle_reshape(request).await,
            Kind::Compare(command) => return Box::pin(self.handle_compare(command)).await,
            Kind::AccessUpdate(update) => {
                self.access.handle_access_update(update).await.map(|it| it.encode_to_vec().into())
            }
            Kind::AccessCall(call) => {
                return self.respond(Box::pin(self.access.handle_access_call(call)).await);
            }
            Kind::BackupCall(call) => return self.respond(self.handle_backup_call(call).await),
            Kind::UploadUpdate(update) => Ok(self.uploader.update(update).encode_to_vec().into()),
            Kind::CheckBucket(check) => {
                self.uploader.check(check).await.map(|it| it.encode_to_vec().into())
            }
            Kind::AwaitMap(command) => {
                self.restore.handle_await_map(command).await.map(|()| Bytes::new())
            }
            Kind::MarkVersion(mark) => {
                self.handle_mark_version(mark).await.map(|it| it.encode_to_vec().into())
            }
            Kind::NodeStatus(_) | Kind::Stopping(_) | Kind::TracedEntry(_) => {
                Err("this command is for the node, not for its controller".to_owned())
            }
            Kind::Done(_) => Err("expected a command, got a reply".to_owned()),
        };
        match result {
            Ok(body) => peer::CommandDone { body, ..Default::default() },
            Err(error) => peer::CommandDone { error, ..Default::default() },
        }
    }

    /// Converts the result of an operator's request to a reply.
    pub(super) fn respond(&self, result: Result<Bytes, Fault>) -> peer::CommandDone {
        match result {
            Ok(body) => peer::CommandDone { body, ..Default::default() },
            Err(fault) => fault_reply(fault, self.meta_leader()),
        }
    }

    /// Converts the result of a records access to a reply. An error names the meta leader.
    pub(super) fn reply(&self, result: Result<(), RecordsError>) -> peer::CommandDone {
        match result {
            Ok(()) => peer::CommandDone::default(),
            Err(error) => records_failure(&error, self.meta_leader()),
        }
    }

    /// Records the result of a round's access to the records.
    pub(super) fn note_round<T>(&self, task: &'static str, result: &Result<T, RecordsError>) {
        self.rounds.record(task, &round_result(result));
    }

    pub(super) async fn create_replica(&self, create: peer::CreateReplica) -> Result<(), String> {
        let shard = v1::Shard::decode(create.descriptor).map_err(|error| error.to_string())?;
        let arc = (shard.id != META_SHARD.0).then_some((shard.start, shard.end));
        let initial = Descriptor { shard: shard.id, arc, epoch: shard.epoch };
        if !initial.is_valid() {
            return Err(format!("invalid descriptor for s{}", shard.id));
        }
        let members: BTreeMap<u64, NodeId> =
            shard.replicas.iter().map(|r| (r.id, NodeId(r.node))).collect();
        // The replica list of a forming shard never changes, so all replicas get the same entry 0.
        let bootstrap = (shard.forming && !create.initialize).then(|| members.clone());
        let group = self.host.create_with_members(ReplicaId(create.replica), initial, bootstrap);
        let group = group.await.map_err(|error| error.to_string())?;
        if create.initialize {
            group.initialize(members).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Admits a node under a new id. A retry gets the same id.
    async fn handle_join(&self, join: peer::Join) -> peer::CommandDone {
        let Some(from) = join.from else {
            return refused("join request has no sender".to_owned());
        };
        if let Some(node) = self.address_holder(&from) {
            let why = format!(
                "n{node} runs at the peer address {}: unless it has just stopped, start this node \
                 with another --peer-advertise",
                from.peer_address
            );
            return refused_for(Reason::Conflict, &why);
        }
        let changed = self.records.change_all(|records| {
            let is_needed = scale::check_join(records, &from.region, join.slot);
            let (map, ids) = (&mut records.map, &mut records.ids);
            // The handshake may have preceded `coracle upgrade finalize`.
            let (newest, active) = (formats::from_wire(from.newest_version), map.active_version);
            if newest < active {
                return Err(format!(
                    "the cluster requires version {active}, but the joining node's program knows \
                     versions up to {newest}: upgrade it"
                ));
            }
            if map.nodes.iter().any(|node| node.join_nonce == from.start_count) {
                return Ok(false);
            }
            is_needed.and_then(|()| layout::check_region(map, &from.region))?;
            map.nodes.push(v1::Node {
                id: ids.next_node,
                address: from.address.clone(),
                peer_address: from.peer_address.clone(),
                zone: from.zone.clone(),
                region: from.region.clone(),
                state: v1::NodeState::Active.into(),
                version: Release::name_of_sender(&from.version),
                http_address: from.http_address.clone(),
                join_nonce: from.start_count,
                weight: 0,
            });
            let id = ids.next_node;
            ids.next_node += 1;
            scale::note_join(records, id, join.slot);
            Ok(true)
        });
        match changed.await {
            Ok(records) => {
                let entry = records.map.nodes.iter().find(|n| n.join_nonce == from.start_count);
                let adopt = peer::Adopt {
                    cluster_id: records.map.cluster_id.clone(),
                    node: entry.expect("just found or added").id,
                    hash_seed: records.map.hash_seed,
                    active_version: records.map.active_version,
                };
                let body = adopt.encode_to_vec().into();
                peer::CommandDone { body, ..Default::default() }
            }
            // The map is invalid if it has too many nodes.
            Err(RecordsError::Refused(why) | RecordsError::Invalid(why)) => {
                refused_for(Reason::Conflict, &why)
            }
            Err(error) => self.reply(Err(error)),
        }
    }

    /// Returns the running node whose peer address a joining node claims.
    fn address_holder(&self, joining: &peer::KnownNode) -> Option<NodeId> {
        let holds = |node: &&Node| {
            node.peer_address == joining.peer_address
                && node.join_nonce != joining.start_count
                && self.commands.has_contact_with(node.id)
        };
        let map = self.map.current()?;
        map.nodes().find(holds).map(|node| node.id)
    }

    /// Refreshes the cached map from the local meta replica. On the controller, also creates
    /// initial replicas and distributes the map. The other meta voters relay it.
    pub fn reconcile(&self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(self.reconcile_unboxed(stop))
    }

    async fn reconcile_unboxed(&self, stop: CancellationToken) {
        let (mut sending, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        // Number of replicas created, and when it last changed.
        let mut progress = (0, Instant::now());
        let (mut relayed_at, mut merged) = (Instant::now(), None);
        loop {
            let mut pause = std::pin::pin!(self.host.next_round(RECONCILE_INTERVAL));
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = &mut pause => break,
                    Some(node) = sending.next(), if !sending.is_empty() => {
                        in_flight.remove(&node);
                    }
                }
            }
            // First, while the map still names a leader that has just been deposed.
            self.note_silences();
            self.learn_leaders();
            self.rank_successors();
            self.forget_pruned();
            if relayed_at.elapsed() >= RELAY_INTERVAL {
                relayed_at = Instant::now();
                if let Some(map) = self.map_to_relay().await {
                    sending.extend(self.push_map(&map, &mut in_flight));
                }
            }
            let Some(records) = self.records.load_local().await else {
                continue;
            };
            let cached = self.cache_recorded_map(&records, &mut merged);
            self.rounds.record("use the recorded shard map", &cached);
            if let Err(error) = cached {
                tracing::error!(%error, "recorded shard map is invalid");
                continue;
            }
            let group = self.host.group(META_SHARD);
            if group.is_none_or(|group| group.brief_status().state != RaftRole::Leader) {
                self.created.lock().clear();
                progress = (0, Instant::now());
                continue;
            }
            let count = self.created.lock().len();
            if progress.0 != count {
                progress = (count, Instant::now());
            }
            self.form_shards(
                &records.map,
                progress.1.elapsed() >= self.host.timing().stretch(FORMING_STALL_MAX, 24),
            )
            .await;
            self.refresh_addresses(&records.map).await;
            // A leader keeps its role without a quorum. See `map_to_relay` for the danger.
            if self.host.group(META_SHARD).is_some_and(|group| !group.leads_without_quorum()) {
                sending.extend(self.push_map(&records.map, &mut in_flight));
            }
        }
    }

    /// Merges the recorded map into the cache. Validating a large one takes milliseconds, so that
    /// is skipped while the records' version and the cache's change are those in `merged`. Equal
    /// epochs would not suffice: after a recovery, the cache can have another map under the same.
    fn cache_recorded_map(
        &self,
        records: &RecordSet,
        merged: &mut Option<(u64, u64)>,
    ) -> Result<(), ShardMapError> {
        let state = self.map.marked().map(|marked| (records.version, marked.change()));
        if state.is_none() || state != *merged {
            self.map.update_from_proto(&records.map)?;
            *merged = state;
        }
        Ok(())
    }

    /// Returns the map on a meta voter other than the controller, if some node may lack it. A node
    /// that is cut off from the controller alone still leads shards, and gets new maps only so.
    ///
    /// Relays nothing without a meta quorum. Most nodes may have been rolled back, and a newer map
    /// would make them destroy the last copies of replicas that it omits.
    async fn map_to_relay(&self) -> Option<v1::ShardMap> {
        let (map, (_, local_id)) = (self.map.current()?, self.identity_store.identity()?);
        let votes = map.meta().voters().any(|voter| voter.node == local_id);
        if !votes || self.leads_meta() || self.publisher.stale_nodes(&map.to_proto()).is_empty() {
            return None;
        }
        let within = self.host.timing().stretch(RELAY_READ_TIMEOUT, 3);
        let confirmed = self.records.load_confirmed(Instant::now() + within).await;
        confirmed.map(|records| records.map)
    }

    /// Sends the map to the nodes that lack it. At most one map is in flight per node, so that a
    /// distant or hung node gets no duplicates.
    fn push_map<'a>(
        &'a self,
        map: &v1::ShardMap,
        in_flight: &mut BTreeSet<u64>,
    ) -> Vec<BoxFuture<'a, u64>> {
        let stale = self.publisher.stale_nodes(map).into_iter();
        let stale = stale.filter(|(node, _)| in_flight.insert(*node)).collect();
        self.publisher.send_map(map, stale, COMMAND_TIMEOUT)
    }

    /// Disconnects the nodes that were pruned from the map.
    fn forget_pruned(&self) {
        let Some(map) = self.map.current() else { return };
        let nodes: BTreeSet<u64> = map.nodes().map(|node| node.id.0).collect();
        let local_id = self.commands.local_node().node;
        for node in pruned_nodes(&nodes, &self.commands.known_nodes())
            .into_iter()
            .filter(|it| *it != local_id)
        {
            tracing::info!(node, "forgetting a node that was removed from the cluster");
            self.commands.forget(NodeId(node));
        }
    }

    fn learn_leaders(&self) {
        for group in self.host.groups() {
            let status = group.brief_status();
            if let Some(leader) = status.leader {
                self.map.observe_leader(group.shard(), status.term, leader);
            }
        }
    }

    /// Creates the initial replicas of forming shards; see [`Controller::form_shard`].
    pub(super) async fn form_shards(&self, map: &v1::ShardMap, is_late: bool) {
        let (mut complete, mut stalled) = (BTreeSet::new(), BTreeSet::new());
        for shard in map.shards.iter().filter(|shard| shard.forming) {
            match self.form_shard(shard, is_late, &mut stalled).await {
                Ok(()) => drop(complete.insert(shard.id)),
                Err(why) => {
                    tracing::info!(shard = shard.id, why, "initial replicas not created yet")
                }
            }
        }
        if complete.is_empty() {
            return;
        }
        let formed = self.records.change(|map, _| {
            let mut changed = false;
            for shard in map.shards.iter_mut().filter(|shard| complete.contains(&shard.id)) {
                changed |= std::mem::replace(&mut shard.forming, false);
            }
            Ok(changed)
        });
        let formed = formed.await;
        self.note_round("record formed shards", &formed);
        if let Err(error) = formed {
            tracing::info!(%error, "failed to record formed shards");
        }
    }

    /// Creates a shard's initial replicas and initializes its group. The error lists missing
    /// replicas. If `is_late`, a majority suffices.
    pub(super) async fn form_shard(
        &self,
        shard: &v1::Shard,
        is_late: bool,
        stalled: &mut BTreeSet<u64>,
    ) -> Result<(), String> {
        let Some(first) = shard.replicas.first() else { return Ok(()) };
        let (mut created, mut missing) = (Vec::new(), Vec::new());
        // The initializing replica comes last, so that the others can already vote.
        for replica in shard.replicas[1..].iter().chain([first]) {
            if !self.created.lock().contains(&replica.id) {
                let create = create_command(shard, replica, replica.id == first.id);
                if let Err(why) = self.try_create(replica.node, create, stalled).await {
                    missing.push(format!("n{}: {why}", replica.node));
                    continue;
                }
                self.created.lock().insert(replica.id);
            }
            created.push(replica);
        }
        if missing.is_empty() {
            return Ok(());
        }
        if !is_late || 2 * created.len() <= shard.replicas.len() {
            return Err(missing.join("; "));
        }
        // Followers on release 431e8ab start with empty logs: without the first replica, none would
        // campaign.
        self.try_create(created[0].node, create_command(shard, created[0], true), stalled).await
    }

    /// Creates a replica unless its node is in `stalled`, and adds the node if the command fails
    /// slowly. A node that hangs then costs one timeout per round, not one per shard.
    async fn try_create(
        &self,
        node: u64,
        create: peer::CreateReplica,
        stalled: &mut BTreeSet<u64>,
    ) -> Result<(), String> {
        if stalled.contains(&node) {
            return Err("skipped after a timeout on another shard".to_owned());
        }
        let started = Instant::now();
        let created = self.send_create(node, create).await;
        if created.is_err() && started.elapsed() >= self.host.timing().stretch(STALLED_AFTER, 2) {
            stalled.insert(node);
        }
        created
    }

    pub(super) async fn send_create(
        &self,
        node: u64,
        create: peer::CreateReplica,
    ) -> Result<(), String> {
        if self.identity_store.is_local(NodeId(node)) {
            return self.create_replica(create).await;
        }
        run_on_peer(&*self.commands, NodeId(node), Kind::Create(create), COMMAND_TIMEOUT).await
    }

    /// Records the new addresses, zones, regions and versions of nodes that restarted.
    async fn refresh_addresses(&self, map: &v1::ShardMap) {
        let peer = self.commands.known_nodes();
        let moved = |node: &v1::Node| {
            let peer = peer.iter().find(|peer| peer.node == node.id)?;
            // The file of peers has no regions, so an empty one may just be unknown.
            let is_named =
                !peer.region.is_empty() && layout::check_region(map, &peer.region).is_ok();
            let region = if is_named { &peer.region } else { &node.region };
            let same = peer.address == node.address
                && peer.peer_address == node.peer_address
                && peer.http_address == node.http_address
                && peer.zone == node.zone
                && *region == node.region
                && (peer.version.is_empty() || peer.version == node.version);
            (!same).then(|| peer::KnownNode { region: region.clone(), ..peer.clone() })
        };
        if map.nodes.iter().all(|node| moved(node).is_none()) {
            return;
        }
        let changed = self.records.change(|map, _| {
            let mut changed = false;
            for node in &mut map.nodes {
                if let Some(peer) = moved(node) {
                    node.address = peer.address;
                    node.peer_address = peer.peer_address;
                    node.http_address = peer.http_address;
                    node.zone = peer.zone;
                    node.region = peer.region;
                    if !peer.version.is_empty() {
                        node.version = peer.version;
                    }
                    changed = true;
                }
            }
            Ok(changed)
        });
        let changed = changed.await;
        self.note_round("record the nodes' addresses", &changed);
        if let Err(error) = changed {
            tracing::info!(%error, "failed to record node addresses");
        }
    }
}

pub(super) fn create_command(
    shard: &v1::Shard,
    replica: &v1::Replica,
    initialize: bool,
) -> peer::CreateReplica {
    peer::CreateReplica {
        shard: shard.id,
        replica: replica.id,
        descriptor: shard.encode_to_vec().into(),
        initialize,
    }
}

/// Returns the known nodes that were pruned. Ids increase, so a missing id below the map's highest
/// cannot be a new node.
fn pruned_nodes(map: &BTreeSet<u64>, peer: &[peer::KnownNode]) -> Vec<u64> {
    let last = map.last().copied().unwrap_or(0);
    let peer = peer.iter().map(|peer| peer.node);
    peer.filter(|node| *node != 0 && *node < last && !map.contains(node)).collect()
}

/// Judges a round's access to the records. A node that is no longer the controller has not failed.
pub(super) fn round_result<T>(result: &Result<T, RecordsError>) -> Result<(), &RecordsError> {
    match result {
        Ok(_) | Err(RecordsError::NotLeader) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
