//! Answers the admin service: bootstraps a cluster, reports the node's status, and provides the
//! controller for other requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_raft::host::Host;
use coracle_raft::types::NodeId;
use coracle_server_base::identity::ClusterId;
use coracle_server_control as control;
use coracle_server_control::{ControlPlane, InitError, InitOptions};
use rand::RngExt;
use tokio::time::Instant;

use super::context::NodeContext;
use super::member::Member;
use super::peer_statuses::{self, Answer};
use super::planned_stops::PlannedStops;
use super::problems::{rounds_warning, space_warning};
use crate::rpc::admin::{Operator, not_initialized};

/// Time for a restarted meta group to elect a leader and spread its map.
const MAP_WAIT: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl Operator for NodeContext {
    async fn init(
        &self,
        options: InitOptions,
        deadline: Instant,
    ) -> Result<(v1::ShardMap, Vec<String>), InitError> {
        let _guard = self.init_lock.lock().await;
        // A map past its first epoch means that the cluster exists, even if a plan remains.
        if let Some(map) = self.map.current().filter(|map| map.epoch().0 > 1) {
            if map.all_shards().all(|shard| !shard.forming) {
                control::IdentityStore::drop_plan(&*self.data_dir);
            }
            return Err(InitError::AlreadyInitialized);
        }
        let random = {
            let mut rng = self.rng.lock();
            (ClusterId::generate(&mut *rng).as_str().to_owned(), rng.random())
        };
        let commands = self.commands();
        let store: &dyn control::IdentityStore = &*self.data_dir;
        let plan = control::plan_and_adopt(&*commands, store, &options, random, deadline).await;
        // The init may have finished and dropped its plan, before this node got the map.
        if plan.is_err() && store.identity().is_some() && store.plan().is_none() {
            let left = deadline.saturating_duration_since(Instant::now());
            self.map.wait_for_newer(1, MAP_WAIT.min(left / 2)).await;
            if self.map.current().is_some_and(|map| map.epoch().0 > 1) {
                return Err(InitError::AlreadyInitialized);
            }
        }
        let plan = plan?;
        let member = tokio::time::timeout_at(deadline, self.wait_for_member()).await;
        let member =
            member.map_err(|_| InitError::TimedOut("for this node to start".to_owned()))?;
        member.control.bootstrap(&plan, &options, deadline).await
    }

    fn control(&self) -> Result<Arc<ControlPlane>, Fault> {
        self.member().map(|member| member.control.clone()).ok_or_else(|| self.not_serving())
    }

    fn host(&self) -> Result<Arc<Host>, Fault> {
        self.member().map(|member| member.host.clone()).ok_or_else(|| self.not_serving())
    }

    fn partition_from(&self, nodes: BTreeSet<NodeId>) -> bool {
        self.transport.partition_from(nodes)
    }

    async fn status_of(&self, node: NodeId) -> Result<v1::NodeStatusResponse, Fault> {
        if node.0 == 0 || node.0 == self.transport.local_node().node {
            return Ok(self.status());
        }
        match peer_statuses::ask(&*self.commands(), node).await {
            Answer::Status(status) => Ok(*status),
            Answer::Refused | Answer::Silent => {
                Err(Fault::new(Reason::Unreachable, format!("n{} has sent no status", node.0)))
            }
        }
    }

    fn status(&self) -> v1::NodeStatusResponse {
        let local = self.transport.local_node();
        let space = self.gossip.space();
        let member = self.member();
        v1::NodeStatusResponse {
            node: Some(v1::Node {
                id: local.node,
                address: local.address,
                peer_address: local.peer_address,
                zone: local.zone,
                region: local.region,
                state: v1::NodeState::Active.into(),
                version: local.version,
                http_address: local.http_address,
                join_nonce: 0,
                weight: 0,
            }),
            cluster_id: self
                .data_dir
                .node_identity()
                .map(|identity| identity.cluster_id)
                .unwrap_or_default(),
            start_count: self
                .data_dir
                .node_identity()
                .map_or(local.start_count, |identity| identity.start_count),
            groups: member.as_deref().map(replica_statuses).unwrap_or_default(),
            peers: {
                let peers = self.transport.status().into_iter();
                let peers = peers.map(|peer| {
                    let round_trip = self.gossip.round_trip(NodeId(peer.known.node));
                    peer_status(peer, round_trip, &self.planned_stops)
                });
                peers.chain(self.unjoined_peers()).collect()
            },
            disk_free_bytes: space.map_or(0, |space| space.free_bytes),
            disk_total_bytes: space.map_or(0, |space| space.total_bytes),
            log_bytes: member.as_ref().map_or(0, |member| member.log.stats().bytes_on_disk),
            recovering: {
                let wait_reason = self.gossip.rollback().wait_reason().into_iter();
                wait_reason.chain(member.iter().flat_map(|member| damage_reports(member))).collect()
            },
            uptime_ms: self.started_at.elapsed().as_millis() as u64,
            draining: self.draining.is_cancelled(),
            problems: self.problems(),
            warnings: {
                let controller = member.as_ref().and_then(|it| it.control.controller());
                let issuers = controller.iter().flat_map(|it| it.access.warnings());
                let backups = controller.iter().flat_map(|it| it.backup.warnings());
                let own = self.access.warnings().into_iter().chain(self.vitals.audit_warning());
                let own = own.chain(controller.iter().flat_map(|it| super::scale::warnings(it)));
                let own = own.chain(self.distance_warning()).chain(self.at_rest_warnings());
                let differences = member.as_ref().and_then(|it| it.control.difference_warning());
                let own = own.chain(differences);
                let own = own.chain(controller.as_ref().and_then(|it| it.standby_warning()));
                let own = own.chain(member.as_ref().and_then(|it| it.commits.locks_warning()));
                let waits = member.as_ref().map(|it| it.host.space_waits()).unwrap_or_default();
                let own = own.chain(space_warning(&waits));
                let own = own.chain(self.results_warning());
                let own = own.chain(rounds_warning(&self.metrics.rounds.failing()));
                own.chain(issuers).chain(backups).chain(self.subscription_warnings()).collect()
            },
            vitals: Some(self.all_vitals()),
            remaining_data: member.as_deref().map(remaining_data),
            storage_key_id: self.parts.at_rest.encryption.key_id().unwrap_or_default().to_owned(),
            claim: self.claim(),
        }
    }
}

impl NodeContext {
    /// Returns the measurements, and the settings by which the diagnosis judges them.
    fn all_vitals(&self) -> v1::NodeVitals {
        let config = &self.parts.config;
        let setting = |(name, value)| v1::SharedSetting { name: String::from(name), value };
        let conflicts = self.member().map(|member| member.router.activity().shard_conflicts());
        v1::NodeVitals {
            version: config.release().to_string(),
            disk_reserve_bytes: self.gossip.reserve_bytes(),
            cpu_limit_millicores: config.node.available_millicores(&*self.parts.fs),
            hot_shards: self.member().as_deref().map(hot_shards).unwrap_or_default(),
            conflicts: conflicts.unwrap_or_default(),
            locked_entities: self.member().map_or(0, |member| member.commits.locked_entities()),
            shared_settings: config.shared().map(setting).collect(),
            ..self.vitals.report()
        }
    }

    /// Builds the error that says why this node does not serve yet.
    pub(super) fn not_serving(&self) -> Fault {
        match self.data_dir.node_identity() {
            Some(_) if self.data_dir.is_unverified() => unverified_copy(),
            Some(_) => still_starting(),
            None => not_initialized(self.claim()),
        }
    }

    /// Lists the nodes that `init` would bootstrap a cluster with; they have no ids yet. Empty once
    /// this node is in a cluster.
    fn unjoined_peers(&self) -> Vec<v1::PeerStatus> {
        if self.data_dir.node_identity().is_some() {
            return Vec::new();
        }
        let local_address = self.transport.local_node().peer_address;
        let others = self.transport.unjoined().into_iter().map(|node| node.peer_address);
        let others: BTreeSet<String> = others.filter(|address| *address != local_address).collect();
        let status = |address| v1::PeerStatus { address, connected: true, ..Default::default() };
        others.into_iter().map(status).collect()
    }
}

/// Builds the error that sends clients to another node during log replay. It is not `TOO_STALE`, on
/// which first-release clients do not retry shard map and admin requests elsewhere.
pub(super) fn still_starting() -> Fault {
    Fault::new(
        Reason::NotLeader,
        "this node has just started and is replaying its log: try another node",
    )
}

/// Builds the error that sends clients to another node until a copy is verified. If all nodes are
/// copies, none serves the shard map, and `coracle status` shows only this.
fn unverified_copy() -> Fault {
    Fault::new(
        Reason::NotLeader,
        "this node's data directory is a copy that all other nodes must verify (old_copy): start \
         those that are down, and see its log",
    )
}

/// Lists the shards that this node leads and in which one key is hot. Expired samples of keys are
/// freed on the way, so the periodic diagnosis must reach this on every node.
fn hot_shards(member: &Member) -> Vec<u64> {
    let mut shards = member.router.activity().hot_shards();
    shards.retain(|shard| member.host.group(ShardId(*shard)).is_some_and(|group| group.leads()));
    shards
}

/// Describes the node's replicas, with their members and indexes.
pub(super) fn replica_statuses(member: &Member) -> Vec<v1::GroupStatus> {
    let mut statuses = member.control.replica_statuses(true);
    for status in &mut statuses {
        if let Some(group) = member.host.group(ShardId(status.shard)) {
            status.indexes = member.backfills.status(&group);
        }
    }
    statuses
}

fn damage_reports(member: &Member) -> Vec<String> {
    let describe = |damage: &coracle_storage::log::Damage| {
        let file = damage.file.display();
        format!("replica {}: {file} at {}: {}", damage.replica.0, damage.offset, damage.why)
    };
    // Skip replicas that have been removed since.
    let exists = |damage: &&coracle_storage::log::Damage| {
        !member.log.was_destroyed(damage.replica).unwrap_or(false)
    };
    member.damaged.iter().filter(exists).map(describe).chain(member.host.failed()).collect()
}

/// Returns a path that may hold a key or a value; empty if the node has none.
fn remaining_data(member: &Member) -> String {
    let path = member.host.remaining_data().or_else(|| member.uploader.remaining_checkpoint());
    path.map(|path| path.display().to_string()).unwrap_or_default()
}

fn peer_status(
    status: crate::transport::PeerStatus,
    round_trip: Option<std::time::Duration>,
    stops: &PlannedStops,
) -> v1::PeerStatus {
    v1::PeerStatus {
        stopping: stops.is_stopping(&status.known),
        node: status.known.node,
        address: status.known.peer_address,
        version: status.known.version,
        // The other lanes are dialled when they are first needed.
        connected: status.dialled.contains(&crate::transport::Connection::Control),
        dials_in: status.accepted.contains(&crate::transport::Connection::Control),
        silent_ms: status.since_contact.map_or(u64::MAX, |silence| silence.as_millis() as u64),
        round_trip_us: round_trip.map_or(0, |trip| trip.as_micros() as u64),
        sent_bytes_per_second: status.sent_bytes_per_second,
        lists_unreached: status.unreached.is_some(),
        unreached: status.unreached.unwrap_or_default(),
        dial_error: status.dial_error.unwrap_or_default(),
    }
}
