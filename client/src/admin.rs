//! Provides the admin calls: bootstrap, node status, shard map, keyspaces, leadership transfer and
//! fault injection. Each is one request and one response. `calls` sends and retries them.

mod calls;
mod status;
mod report;
mod plan;
mod reshape_progress;
mod operations;
mod jobs;
mod reshape;
mod replicas;
mod ring;
mod scale;
mod compare;
pub mod access;
mod backup;
mod import;
mod diagnosis;
mod activity;
mod recovery;
mod upgrade;
mod standby;
mod change_log;
mod indexes;

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{self, ShardMap};
use coracle_proto::v1;
use tokio::time::Instant;

pub use activity::{
    EntityConflicts, HotKey, MethodActivity, NodeActivity, ShardActivity, SlowRequest, SlowStage,
};
pub use backup::{
    Backup, BackupAdmin, BackupSettings, BeginRestore, DeltaStatus, RestoreBegun, RestoreKeyspace,
    RestoreRing, RestoreStep, UpdateRestore,
};
pub use compare::{ComparedReplica, Rebuild, Verdict};
pub use diagnosis::{Diagnosis, DiagnosisAdmin, Finding, NodeSupport, Severity};
pub use indexes::IndexInfo;
pub use jobs::{Job, JobKind};
pub use operations::{
    Balancer, Balancing, BalancingChange, ClusterOperation, Control, OperationId, OperationKind,
    OperationMove, OperationState, Operations,
};
pub use plan::{Plan, PlanOptions, PlannedMove, PlannedNode, PlannedTransfer};
pub use replicas::{ReadReplicas, ReadReplicasSet, ReplicaChange, ReplicaPlace, Replicas};
pub use report::{NodeProblem, NodeReport};
pub use reshape::{Merge, Split, SplitAt};
pub use reshape_progress::{MergeStep, ShardMerge, ShardSplit, SplitStep};
pub use ring::{Layout, RegionReplicas, RingChange, RingInfo, Survive};
pub use scale::{Scale, ScaleChange, VotersChange};
pub use status::{GroupStatus, MemberStatus, NodeStatus, PeerStatus};
pub use upgrade::{NodeUpgrade, Upgrade};

use self::calls::RpcFuture;
use crate::attempts::Effect;
use crate::cluster_header::any_cluster;
use crate::driver::Driver;
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::retry::FAST_RETRIES_MAX;
use crate::route::RouteTable;
use crate::topology::{ClusterMap, EntityRule, KeyspaceInfo, NodeId, ShardId};

/// Timeout of bootstrap, which waits for nodes and for every shard's first leader.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a compaction, which may read and write gigabytes.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Handle for admin calls. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    driver: Arc<Driver>,
}

/// Options of [`Admin::init`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Init {
    /// Number of shards; with 0, it follows the nodes.
    pub shards: u32,
    /// Voters per shard; 0 means 3, or fewer when there are fewer nodes.
    pub replicas: u32,
    /// Number of nodes to wait for; 0 means no wait.
    pub nodes: u32,
}

/// Options of [`Admin::init_for_restore`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ForRestore {
    /// Whether the default keyspace starts closed, so that nothing is served before a restore.
    pub closed: bool,
    /// Id of a lost cluster that the new one replaces. Its clients may switch to the new one.
    pub continues: Option<String>,
}

/// Result of [`Admin::init`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct Initialized {
    /// The new cluster's id.
    pub cluster_id: String,
    /// Number of shards created.
    pub shards: u32,
    /// Voters per shard.
    pub replicas: u32,
    /// Deviations from the requested options.
    pub warnings: Vec<String>,
}

/// Settings of a keyspace to create.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NewKeyspace {
    /// `[a-z0-9_-]{1,64}`.
    pub name: String,
    /// The entity rule. It cannot be changed later.
    pub entity_rule: EntityRule,
    /// How long old versions stay readable; `None` for the default.
    pub history: Option<Duration>,
    /// Validate the request without creating anything.
    pub validate_only: bool,
}

/// A keyspace, and whether it serves requests.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct KeyspaceState {
    /// Its id, name and settings.
    pub info: KeyspaceInfo,
    /// `None` if it is open. Otherwise only requests that name it as `NAME@FENCE` are served.
    pub fence: Option<u64>,
    /// Whether its change log is on.
    pub change_log: bool,
    /// The name of its ring.
    pub ring: String,
    /// The names of its indexes. See [`Admin::indexes`] for their definitions.
    pub indexes: Vec<String>,
}

/// Size of a replica's state before and after a compaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Compacted {
    /// Size before the compaction.
    pub bytes_before: u64,
    /// Size after the compaction.
    pub bytes_after: u64,
}

impl NewKeyspace {
    /// Returns the default settings, in which the entity is the whole key.
    pub fn new(name: impl Into<String>) -> NewKeyspace {
        NewKeyspace {
            name: name.into(),
            entity_rule: EntityRule::Whole,
            history: None,
            validate_only: false,
        }
    }
}

impl KeyspaceState {
    /// Returns whether the keyspace refuses ordinary requests.
    pub fn is_closed(&self) -> bool {
        self.fence.is_some()
    }

    /// Takes the name of the ring from `table`. See [`Admin::table_for`].
    fn from_wire(keyspace: &v1::Keyspace, table: &RouteTable) -> Result<KeyspaceState, Error> {
        let ring = table.rings().find(|ring| ring.id().0 == keyspace.ring).map(|ring| ring.name());
        let unnamed = if keyspace.ring == 0 { DEFAULT_RING } else { "" };
        let fence = (keyspace.fence != 0).then_some(keyspace.fence);
        Ok(KeyspaceState {
            info: parse_keyspace(keyspace)?,
            fence,
            change_log: !keyspace.change_log_off,
            ring: ring.unwrap_or(unnamed).to_owned(),
            indexes: keyspace.indexes.iter().map(|index| index.name.clone()).collect(),
        })
    }
}

impl Admin {
    pub(crate) fn new(driver: Arc<Driver>) -> Admin {
        Admin { driver }
    }

    /// Bootstraps a cluster from the nodes known to the first reachable seed. Call it once per
    /// cluster.
    pub async fn init(&self, init: Init) -> Result<Initialized, Error> {
        self.init_for_restore(init, ForRestore::default()).await
    }

    /// Like [`Admin::init`], for a cluster that a restore will fill. Nodes of a release without
    /// backups ignore the options.
    pub async fn init_for_restore(
        &self,
        init: Init,
        options: ForRestore,
    ) -> Result<Initialized, Error> {
        self.init_with_layout(init, options, &Layout::default()).await
    }

    /// Like [`Admin::init_for_restore`], with the layout of the ring `default`, which overrides
    /// [`Init::replicas`]. Nodes of a release without regions ignore it.
    pub async fn init_with_layout(
        &self,
        init: Init,
        options: ForRestore,
        layout: &Layout,
    ) -> Result<Initialized, Error> {
        let (closed, continues) = (options.closed, options.continues.unwrap_or_default());
        let further = v1::InitRequest { closed, continues, ..Default::default() };
        self.init_with_wire(init, layout, further).await
    }

    /// Like [`Admin::init`], with a layout and the request's further fields. Not a stable API.
    #[doc(hidden)]
    pub async fn init_with_wire(
        &self,
        init: Init,
        layout: &Layout,
        further: v1::InitRequest,
    ) -> Result<Initialized, Error> {
        limits::check_shards(init.shards)?;
        let Init { shards, replicas, nodes } = init;
        let layout = layout.to_wire();
        let request = v1::InitRequest { shards, replicas, nodes, layout, ..further };
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().admin().init(request).await }
        };
        let response = self.call_any_within(INIT_TIMEOUT, INIT_TIMEOUT, Effect::Change, call);
        let v1::InitResponse { cluster_id, shards, replicas, warnings } = response.await?;
        Ok(Initialized { cluster_id, shards, replicas, warnings })
    }

    /// Returns a node's own status. Needs no quorum.
    pub async fn node_status(&self, address: &str) -> Result<NodeStatus, Error> {
        Ok(self.node_report(address).await?.status)
    }

    /// Fetches the shard map from any node.
    pub async fn map(&self) -> Result<ClusterMap, Error> {
        let map = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        parse_map(map.await?.map)
    }

    /// Fetches the shard map from one node, even if it belongs to another cluster.
    pub async fn map_of(&self, address: &str) -> Result<ClusterMap, Error> {
        let map =
            self.call_node(address, self.timeout(), false, |node: Arc<Pipeline>| async move {
                node.connection().cluster().get_map(any_cluster(v1::GetMapRequest {})).await
            });
        parse_map(map.await?.map)
    }

    /// Returns the client's cached map, which is empty until the first map arrives.
    pub fn cached_map(&self) -> ClusterMap {
        self.driver.watcher.routes.table().to_cluster_map()
    }

    /// Lists the keyspaces by name. Like the map, omits those that need a newer client.
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceInfo>, Error> {
        Ok(self.keyspace_states().await?.into_iter().map(|state| state.info).collect())
    }

    /// Like [`Admin::keyspaces`], and says which ones are closed.
    pub async fn keyspace_states(&self) -> Result<Vec<KeyspaceState>, Error> {
        let list = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().cluster().list_keyspaces(v1::ListKeyspacesRequest {}).await
        });
        let keyspaces = list.await?.keyspaces;
        Ok(supported_keyspaces(&keyspaces, &*self.table_for(&keyspaces).await))
    }

    /// Creates a keyspace and waits until this client can use it. In a cluster with several rings, a
    /// new one needs [`Admin::create_keyspace_in`].
    pub async fn create_keyspace(&self, new: NewKeyspace) -> Result<KeyspaceInfo, Error> {
        parse_keyspace(&self.create("", new, false).await?)
    }

    async fn create(
        &self,
        ring: &str,
        new: NewKeyspace,
        change_log_off: bool,
    ) -> Result<v1::Keyspace, Error> {
        limits::check_keyspace_name(&new.name)?;
        let history_ms = new.history.map_or(0, |history| history.as_millis() as u64);
        limits::check_history(history_ms)?;
        self.ring_field(ring).await?;
        let request = v1::CreateKeyspaceRequest {
            name: new.name.clone(),
            entity_rule: Some(new.entity_rule.into()),
            history_ms,
            has_history: new.history.is_some(),
            validate_only: new.validate_only,
            change_log_off,
            ring: ring.to_owned(),
        };
        let deadline = Instant::now() + self.timeout();
        let created = self.call_any(Effect::Change, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().create_keyspace(request).await }
        });
        let created = created.await?.keyspace.unwrap_or_default();
        if !new.validate_only {
            let is_known = self.driver.watcher.wait_for_keyspace(&new.name, deadline).await;
            if !is_known {
                let message = format!("created keyspace {:?}, but no map shows it yet", new.name);
                let fault = Fault::new(Reason::Unreachable, message);
                return Err(Error::from_fault(fault.with_outcome(Outcome::Applied), 1, true));
            }
        }
        Ok(created)
    }

    /// Sets how long a keyspace keeps old versions readable. A longer history does not restore
    /// versions that are already gone. The shards adopt the setting shortly afterwards.
    pub async fn set_history(
        &self,
        keyspace_name: &str,
        history: Duration,
        validate_only: bool,
    ) -> Result<KeyspaceInfo, Error> {
        limits::check_keyspace_name(keyspace_name)?;
        let history_ms = history.as_millis() as u64;
        limits::check_history(history_ms)?;
        let request = v1::UpdateKeyspaceRequest {
            name: keyspace_name.to_owned(),
            history_ms,
            has_history: true,
            change_log_off: None,
            validate_only,
        };
        let changed = self.call_any(Effect::Change, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().update_keyspace(request).await }
        });
        parse_keyspace(&changed.await?.keyspace.unwrap_or_default())
    }

    /// Deletes the listed keyspace and all its keys. Succeeds if it is already gone, and leaves a
    /// newer keyspace of the same name alone. The name is free immediately; the id is never reused.
    /// Disk space is reclaimed within minutes. With `validate_only`, nothing is deleted.
    pub async fn delete_keyspace(
        &self,
        keyspace: &KeyspaceInfo,
        validate_only: bool,
    ) -> Result<(), Error> {
        let (name, id) = (keyspace.name.clone(), keyspace.id);
        let request = v1::DeleteKeyspaceRequest { name, id, validate_only };
        let deleted = self.call_any(Effect::Change, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().delete_keyspace(request).await }
        });
        deleted.await.map(drop)
    }

    /// Compacts a shard's replica on one node, dropping superseded versions, tombstones and expired
    /// values. Run it on the leader's node first, because the other replicas follow the leader's
    /// clock. It rewrites the whole replica; a node runs one at a time.
    pub async fn compact_shard(&self, address: &str, shard: ShardId) -> Result<Compacted, Error> {
        let request = v1::CompactShardRequest { shard: shard.0 };
        let response =
            self.call_node(address, COMPACT_TIMEOUT, false, |node: Arc<Pipeline>| async move {
                node.connection().admin().compact_shard(request).await
            });
        let v1::CompactShardResponse { bytes_before, bytes_after } = response.await?;
        Ok(Compacted { bytes_before, bytes_after })
    }

    /// Transfers a shard's leadership to a voter on another node; `None` lets the leader choose.
    /// Returns the new leader.
    pub async fn transfer_leader(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Result<NodeId, Error> {
        let deadline = Instant::now() + self.timeout();
        self.driver.ready(deadline).await?;
        let request =
            v1::TransferLeaderRequest { shard: shard.0, to_node: to.map_or(0, |node| node.0) };
        let routes = &self.driver.watcher.routes;
        if routes.table().route_of(shard).is_none() {
            // The shard may be newer than the cached map.
            self.driver.refresh_map(deadline).await;
        }
        let mut redirects = 0;
        loop {
            let table = routes.table();
            let unknown = || Fault::new(Reason::UnknownShard, format!("no shard {shard}"));
            let route =
                table.route_of(shard).ok_or_else(|| Error::from_fault(unknown(), 0, false))?;
            let pool = &self.driver.watcher.pool;
            let usable = |node| table.address(node).is_some_and(|address| pool.is_usable(address));
            let node = route.choose_node(redirects as usize, None, usable);
            let address = node.and_then(|node| table.address(node)).unwrap_or_default();
            let remaining = deadline.saturating_duration_since(Instant::now());
            let result =
                self.call_node(address, remaining, true, |node: Arc<Pipeline>| async move {
                    node.connection().admin().transfer_leader(request).await
                });
            let fault = match result.await {
                Ok(response) => return Ok(NodeId(response.leader_node)),
                Err(error) => error.fault().cloned().ok_or(error)?,
            };
            redirects += 1;
            if fault.reason != Reason::NotLeader || redirects > FAST_RETRIES_MAX {
                return Err(Error::from_fault(fault, redirects, true));
            }
            if let Some(node) = node {
                routes.observe_follower(shard, node);
            }
            if let (Some(leader), Some(term)) =
                (fault.number(metadata::LEADER_NODE), fault.number(metadata::LEADER_TERM))
            {
                routes.observe_leader(shard, NodeId(leader), term, false);
            }
        }
    }

    /// Partitions a node from the given peers in both directions; an empty list heals the
    /// partition. The server must run with fault injection enabled.
    pub async fn inject_fault(&self, address: &str, cut_from: &[NodeId]) -> Result<(), Error> {
        let cut_from: Vec<u64> = cut_from.iter().map(|node| node.0).collect();
        let request = v1::InjectFaultRequest { cut_from };
        let response = self.call_node(address, self.timeout(), true, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().admin().inject_fault(request).await }
        });
        let v1::InjectFaultResponse {} = response.await?;
        Ok(())
    }
}

fn parse_map(map: Option<v1::ShardMap>) -> Result<ClusterMap, Error> {
    let map = map.unwrap_or_default();
    if map.cluster_id.is_empty() {
        let fault = Fault::new(Reason::NotInitialized, "the cluster is not initialized");
        return Err(Error::from_fault(fault, 1, false));
    }
    ShardMap::for_client(&map).map(|map| ClusterMap::of(&map)).map_err(invalid_map)
}

fn supported_keyspaces(keyspaces: &[v1::Keyspace], table: &RouteTable) -> Vec<KeyspaceState> {
    keyspaces.iter().filter_map(|wire| KeyspaceState::from_wire(wire, table).ok()).collect()
}

fn parse_keyspace(keyspace: &v1::Keyspace) -> Result<KeyspaceInfo, Error> {
    let parsed = shard_map::Keyspace::from_proto(keyspace).map_err(invalid_map)?;
    Ok(KeyspaceInfo::of(&parsed))
}

fn invalid_map(error: shard_map::ShardMapError) -> Error {
    Error::from_fault(Fault::new(Reason::Internal, error.to_string()), 1, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cluster_for_a_restore_starts_closed_only_on_request() {
        for closed in [false, true] {
            let cluster = crate::testing::FakeCluster::shape().before_init().start();
            let client = cluster.client_builder().connect_lazy().unwrap();
            let admin = client.admin();
            let options = ForRestore { closed, continues: None };
            admin.init_for_restore(Init::default(), options).await.unwrap();
            let keyspaces = admin.keyspace_states().await.unwrap();
            let default = keyspaces.iter().find(|it| it.info.name == "default").unwrap();
            assert_eq!(default.is_closed(), closed);
        }
    }

    #[test]
    fn unsupported_keyspace_does_not_hide_others() {
        let named = |id, name: &str, entity_rule| v1::Keyspace {
            id,
            name: name.to_owned(),
            entity_rule: Some(entity_rule),
            ..Default::default()
        };
        let newer = v1::EntityRule { kind: None };
        let keyspaces = [named(1, "default", EntityRule::Whole.into()), named(2, "newer", newer)];
        let keyspaces = supported_keyspaces(&keyspaces, &RouteTable::default());
        assert_eq!(
            keyspaces.iter().map(|keyspace| &keyspace.info.name[..]).collect::<Vec<_>>(),
            ["default"]
        );
    }
}
