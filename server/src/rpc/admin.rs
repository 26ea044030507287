//! Implements the gRPC admin service: bootstrap, node status, leadership transfer, compaction and
//! fault injection. Delegates to the controller, the host and the transport.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::elastic;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::v1::admin_service_server::AdminService;
use coracle_proto::v1::{self, Role};
use coracle_raft::error::GroupError;
use coracle_raft::host::Host;
use coracle_raft::raft_status::RaftRole;
use coracle_server_base::identity::ClusterId;
use coracle_server_control::{ControlPlane, InitError, InitOptions};
use coracle_server_diagnosis::ClaimAdvice;
use coracle_server_security::access::{Caller, Need};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::rings::role_to_set;

/// Timeout of a bootstrap, which waits for nodes that are still starting.
const INIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a leadership transfer, which takes at most one election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of a controller request. Allows for a meta group election, yet is shorter than callers
/// wait, so that they get the cause of a failure.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(8);

/// The node functions behind the admin service.
#[tonic::async_trait]
pub(crate) trait Operator: Send + Sync + 'static {
    /// Bootstraps a cluster from the known nodes, resuming an earlier attempt. Returns the shard
    /// map and warnings.
    async fn init(
        &self,
        options: InitOptions,
        deadline: Instant,
    ) -> Result<(v1::ShardMap, Vec<String>), InitError>;

    /// Returns the node's control plane, or why it does not serve yet.
    fn control(&self) -> Result<Arc<ControlPlane>, Fault>;

    /// Returns the node's groups, or why it does not serve yet.
    fn host(&self) -> Result<Arc<Host>, Fault>;

    /// Partitions this node from exactly `nodes`. Returns false if fault injection is disabled.
    fn partition_from(&self, nodes: BTreeSet<NodeId>) -> bool;

    /// Returns the node's status, from local state only.
    fn status(&self) -> v1::NodeStatusResponse;

    /// Returns the status of a member, or for node 0 that of this node.
    async fn status_of(&self, node: NodeId) -> Result<v1::NodeStatusResponse, Fault>;
}

/// The admin service of a node, with or without a cluster.
#[derive(Clone)]
pub(crate) struct Admin(pub(crate) Arc<dyn Operator>);

#[tonic::async_trait]
impl AdminService for Admin {
    async fn init(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitResponse>, Status> {
        let caller = Caller::of(&request)?;
        caller.rights()?.authorize_always(caller.action(), &Need::cluster(Role::Admin))?;
        administer(&request, Role::Operate, self.run_init(request.get_ref())).await
    }

    async fn node_status(
        &self,
        request: Request<v1::NodeStatusRequest>,
    ) -> Result<Response<v1::NodeStatusResponse>, Status> {
        administer(&request, Role::Monitor, self.0.status_of(NodeId(request.get_ref().node))).await
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        administer(&request, Role::Operate, self.run_transfer_leader(request.get_ref())).await
    }

    async fn compact_shard(
        &self,
        request: Request<v1::CompactShardRequest>,
    ) -> Result<Response<v1::CompactShardResponse>, Status> {
        administer(&request, Role::Operate, self.run_compact_shard(request.get_ref())).await
    }

    async fn compare_replicas(
        &self,
        request: Request<v1::CompareReplicasRequest>,
    ) -> Result<Response<v1::CompareReplicasResponse>, Status> {
        let (args, deadline) = (*request.get_ref(), Instant::now() + CONTROLLER_TIMEOUT);
        let act = async { self.0.control()?.compare_replicas(args, deadline).await };
        administer(&request, Role::Operate, act).await
    }

    async fn rebuild_replica(
        &self,
        request: Request<v1::RebuildReplicaRequest>,
    ) -> Result<Response<v1::RebuildReplicaResponse>, Status> {
        let (args, deadline) = (*request.get_ref(), Instant::now() + CONTROLLER_TIMEOUT);
        let act = async { self.0.control()?.rebuild_replica(args, deadline).await };
        administer(&request, role_for(args.validate_only), act).await
    }

    async fn set_read_replicas(
        &self,
        request: Request<v1::SetReadReplicasRequest>,
    ) -> Result<Response<v1::SetReadReplicasResponse>, Status> {
        let args = request.get_ref();
        let act = async {
            coracle_proto::limits::check_learners(args.learners.into())?;
            let control = self.0.control()?;
            control.set_read_replicas(args.clone(), Instant::now() + CONTROLLER_TIMEOUT).await
        };
        administer(&request, role_for(args.validate_only), act).await
    }

    async fn set_ring(
        &self,
        request: Request<v1::SetRingRequest>,
    ) -> Result<Response<v1::SetRingResponse>, Status> {
        let map = self.0.control().ok().and_then(|control| control.map.current());
        let role = role_to_set(map.as_deref(), request.get_ref());
        self.call_controller(elastic::Kind::SetRing, role, request).await
    }

    async fn get_scale(
        &self,
        request: Request<v1::GetScaleRequest>,
    ) -> Result<Response<v1::GetScaleResponse>, Status> {
        self.call_controller(elastic::Kind::GetScale, Role::Monitor, request).await
    }

    async fn set_scale(
        &self,
        request: Request<v1::SetScaleRequest>,
    ) -> Result<Response<v1::SetScaleResponse>, Status> {
        let role = role_for(request.get_ref().validate_only);
        self.call_controller(elastic::Kind::SetScale, role, request).await
    }

    async fn set_voters(
        &self,
        request: Request<v1::SetVotersRequest>,
    ) -> Result<Response<v1::SetVotersResponse>, Status> {
        let role = role_for(request.get_ref().validate_only);
        self.call_controller(elastic::Kind::SetVoters, role, request).await
    }

    async fn plan_rebalance(
        &self,
        request: Request<v1::PlanRebalanceRequest>,
    ) -> Result<Response<v1::PlanRebalanceResponse>, Status> {
        self.call_controller(elastic::Kind::Plan, Role::Monitor, request).await
    }

    async fn start_rebalance(
        &self,
        request: Request<v1::StartRebalanceRequest>,
    ) -> Result<Response<v1::StartRebalanceResponse>, Status> {
        self.call_controller(elastic::Kind::Start, Role::Operate, request).await
    }

    async fn move_replica(
        &self,
        request: Request<v1::MoveReplicaRequest>,
    ) -> Result<Response<v1::MoveReplicaResponse>, Status> {
        self.call_controller(elastic::Kind::Move, Role::Operate, request).await
    }

    async fn set_node_state(
        &self,
        request: Request<v1::SetNodeStateRequest>,
    ) -> Result<Response<v1::SetNodeStateResponse>, Status> {
        self.call_controller(elastic::Kind::NodeState, Role::Operate, request).await
    }

    async fn split_shard(
        &self,
        request: Request<v1::SplitShardRequest>,
    ) -> Result<Response<v1::SplitShardResponse>, Status> {
        let role = role_for(request.get_ref().validate_only);
        self.call_controller(elastic::Kind::Split, role, request).await
    }

    async fn merge_shards(
        &self,
        request: Request<v1::MergeShardsRequest>,
    ) -> Result<Response<v1::MergeShardsResponse>, Status> {
        let role = role_for(request.get_ref().validate_only);
        self.call_controller(elastic::Kind::Merge, role, request).await
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::AddNodeResponse>, Status> {
        self.call_controller(elastic::Kind::AddNode, Role::Operate, request).await
    }

    async fn set_node_weight(
        &self,
        request: Request<v1::SetNodeWeightRequest>,
    ) -> Result<Response<v1::SetNodeWeightResponse>, Status> {
        self.call_controller(elastic::Kind::NodeWeight, Role::Operate, request).await
    }

    async fn list_operations(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsResponse>, Status> {
        self.call_controller(elastic::Kind::Operations, Role::Monitor, request).await
    }

    async fn control_operation(
        &self,
        request: Request<v1::ControlOperationRequest>,
    ) -> Result<Response<v1::ControlOperationResponse>, Status> {
        self.call_controller(elastic::Kind::Control, Role::Operate, request).await
    }

    async fn set_balancing(
        &self,
        request: Request<v1::SetBalancingRequest>,
    ) -> Result<Response<v1::SetBalancingResponse>, Status> {
        let role = role_for(*request.get_ref() == v1::SetBalancingRequest::default());
        self.call_controller(elastic::Kind::Balancing, role, request).await
    }

    async fn get_upgrade(
        &self,
        request: Request<v1::GetUpgradeRequest>,
    ) -> Result<Response<v1::GetUpgradeResponse>, Status> {
        administer(&request, Role::Monitor, async { self.0.control()?.upgrade().await }).await
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeResponse>, Status> {
        let (args, deadline) = (*request.get_ref(), Instant::now() + CONTROLLER_TIMEOUT);
        let act = async { self.0.control()?.finalize_upgrade(args, deadline).await };
        administer(&request, Role::Operate, act).await
    }

    async fn inject_fault(
        &self,
        request: Request<v1::InjectFaultRequest>,
    ) -> Result<Response<v1::InjectFaultResponse>, Status> {
        let act = async {
            let nodes = request.get_ref().cut_from.iter().copied().map(NodeId).collect();
            if !self.0.partition_from(nodes) {
                let message = "this server was not started with test.fault_injection";
                return Err(Fault::new(Reason::NotAllowed, message));
            }
            Ok(v1::InjectFaultResponse {})
        };
        administer(&request, Role::Operate, act).await
    }
}

impl Admin {
    async fn run_init(&self, args: &v1::InitRequest) -> Result<v1::InitResponse, Fault> {
        let v1::InitRequest { shards, replicas, nodes, closed, force, .. } = *args;
        let continues = parse_continues(&args.continues)?;
        let unknown = |_| Fault::invalid("standby_of", "the primary must be a lower-case UUID");
        let standby_of = parse_continues(&args.standby_of).map_err(unknown)?;
        let standby_of = standby_of.map(|primary| (primary, args.hash_seed));
        let layout = args.layout.as_ref().map(|it| coracle_proto::layout::resolve(&[], it));
        let layout = layout.transpose().map_err(|why| Fault::new(Reason::InvalidArgument, why))?;
        let layout = layout.unwrap_or_default();
        let options =
            InitOptions { shards, replicas, nodes, closed, continues, standby_of, layout, force };
        coracle_proto::limits::check_shards(options.shards.max(1)).map_err(Fault::from)?;
        let result = self.0.init(options, Instant::now() + INIT_TIMEOUT).await;
        let (map, warnings) = result.map_err(init_fault)?;
        let replicas = map.shards.iter().map(|shard| shard.replicas.len()).max().unwrap_or(0);
        Ok(v1::InitResponse {
            cluster_id: map.cluster_id,
            shards: map.shards.len().saturating_sub(1) as u32,
            replicas: replicas as u32,
            warnings,
        })
    }

    async fn run_transfer_leader(
        &self,
        args: &v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderResponse, Fault> {
        let shard = ShardId(args.shard);
        let host = self.0.host()?;
        let group = host.group(shard).ok_or_else(|| no_local_replica(shard))?;
        if group.status().state != RaftRole::Leader {
            let message =
                format!("this node does not lead shard {shard}: send the request to its leader");
            return Err(Fault::new(Reason::NotLeader, message));
        }
        let to = (args.to_node != 0).then_some(NodeId(args.to_node));
        let result = group.transfer_leadership(to, Instant::now() + TRANSFER_TIMEOUT).await;
        let leader = result.map_err(|error| {
            let message = format!("leadership transfer of shard {shard} failed: {error}");
            Fault::new(Reason::Conflict, message)
        })?;
        Ok(v1::TransferLeaderResponse { leader_node: leader.0 })
    }

    async fn run_compact_shard(
        &self,
        args: &v1::CompactShardRequest,
    ) -> Result<v1::CompactShardResponse, Fault> {
        let shard = ShardId(args.shard);
        let host = self.0.host()?;
        let group = host.group(shard).ok_or_else(|| no_local_replica(shard))?;
        let reclaimed = host.reclaim(group).await.map_err(|error| match error {
            GroupError::Overloaded { retry_after } => {
                let message = "this node is compacting a shard already";
                Fault::new(Reason::Overloaded, message).with_retry_after(retry_after)
            }
            error => {
                let message = format!("shard {shard} was not compacted: {error}");
                Fault::new(Reason::Conflict, message)
            }
        })?;
        Ok(v1::CompactShardResponse {
            bytes_before: reclaimed.before,
            bytes_after: reclaimed.after,
        })
    }

    async fn call_controller<Q: Message + Debug, A: Message + Default>(
        &self,
        kind: fn(Bytes) -> elastic::Kind,
        role: Role,
        request: Request<Q>,
    ) -> Result<Response<A>, Status> {
        let act = async {
            let args = kind(request.get_ref().encode_to_vec().into());
            let control = self.0.control()?;
            control.admin_request::<A>(args, Instant::now() + CONTROLLER_TIMEOUT).await
        };
        administer(&request, role, act).await
    }
}

/// Runs `act` if the caller has `role`. See [`Caller::administer`].
pub(super) async fn administer<Q: Debug + Sync, A>(
    request: &Request<Q>,
    role: Role,
    act: impl Future<Output = Result<A, Fault>>,
) -> Result<Response<A>, Status> {
    let need = Need::cluster(role);
    Ok(Response::new(Caller::of(request)?.administer(&need, request.get_ref(), act).await?))
}

/// Returns the role for a request that changes the cluster, unless it only reads.
fn role_for(only_reads: bool) -> Role {
    if only_reads { Role::Monitor } else { Role::Operate }
}

/// Builds the error of a node that is not in a cluster.
pub(crate) fn not_initialized(claim: Option<v1::Claim>) -> Fault {
    let message = match claim {
        Some(claim) => ClaimAdvice::of(&claim).to_string(),
        None => {
            "this node has no cluster yet: run `coracle init` on one of the nodes, or start it \
                 with the seeds of a cluster"
                .to_owned()
        }
    };
    Fault::new(Reason::NotInitialized, message).with_outcome(Outcome::NotApplied)
}

/// Parses the id of the cluster that a new one replaces; empty means none.
fn parse_continues(id: &str) -> Result<Option<ClusterId>, Fault> {
    let message = "the cluster to continue must be a lower-case UUID, as `coracle backup show` \
                   prints it";
    match id {
        "" => Ok(None),
        _ => ClusterId::parse(id).map(Some).ok_or_else(|| Fault::invalid("continues", message)),
    }
}

fn no_local_replica(shard: ShardId) -> Fault {
    Fault::new(Reason::UnknownShard, format!("shard {shard} has no replica on this node"))
}

fn init_fault(error: InitError) -> Fault {
    let reason = match error {
        InitError::AlreadyInitialized => Reason::AlreadyInitialized,
        InitError::TimedOut(_) => Reason::DeadlineNotApplied,
        InitError::Failed(_) => Reason::Conflict,
    };
    Fault::new(reason, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continued_cluster_is_named_by_its_id() {
        let id = "01234567-89ab-4def-8123-456789abcdef";
        assert_eq!(parse_continues(id).unwrap().unwrap().as_str(), id);
        assert_eq!(parse_continues(""), Ok(None));
        assert_eq!(parse_continues("prod").unwrap_err().reason, Reason::InvalidArgument);
    }
}
