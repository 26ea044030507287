//! Implements a fake node's gRPC services by delegating to the cluster model.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::{
    PIPELINE_IN_FLIGHT_MAX, PIPELINE_PROGRESS_INTERVAL, PIPELINE_WINDOW_HEADER,
};
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_proto::v1::admin_service_server::AdminService;
use coracle_proto::v1::cluster_service_server::ClusterService;
use coracle_proto::v1::kv_service_server::KvService;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::Notify;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::FakeCluster;
use super::faults::{Act, Refusal};
use super::model::Model;
use super::range::DeleteCursor;
use super::rings::view_for;
use super::scan::ScanCursor;
use crate::topology::NodeId;

/// One node of a fake cluster.
#[derive(Clone)]
pub(super) struct FakeNode {
    pub(super) id: NodeId,
    pub(super) cluster: FakeCluster,
    /// Notified at each large read from the connection.
    pub(super) arrivals: Arc<Notify>,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A call with a streamed response.
trait Cursor: Send + 'static {
    type Answer: Send + 'static;

    fn is_done(&self) -> bool;

    fn next(&mut self, model: &mut Model) -> Result<Self::Answer, Fault>;

    /// Sets the outcome of an error that ends the stream at this point.
    fn with_outcome(&self, fault: Fault) -> Fault;
}

impl Cursor for ScanCursor {
    type Answer = v1::ScanResponse;

    fn is_done(&self) -> bool {
        self.done
    }

    fn next(&mut self, model: &mut Model) -> Result<v1::ScanResponse, Fault> {
        Ok(model.next_page(self))
    }

    fn with_outcome(&self, fault: Fault) -> Fault {
        fault
    }
}

impl Cursor for DeleteCursor {
    type Answer = v1::DeleteRangeResponse;

    fn is_done(&self) -> bool {
        self.done
    }

    fn next(&mut self, model: &mut Model) -> Result<v1::DeleteRangeResponse, Fault> {
        model.next_progress(self)
    }

    fn with_outcome(&self, fault: Fault) -> Fault {
        DeleteCursor::with_outcome(self, fault)
    }
}

/// The point at which the test ends a stream.
enum StreamEnd {
    Natural,
    /// After this many responses.
    After(usize, StreamFault),
}

/// The way in which the test ends a stream.
enum StreamFault {
    Cut,
    Refused(Refusal),
}

impl StreamEnd {
    /// Counts one response, or returns the scripted failure if it is due.
    fn count_down(self) -> Result<StreamEnd, StreamFault> {
        match self {
            StreamEnd::Natural => Ok(StreamEnd::Natural),
            StreamEnd::After(0, fault) => Err(fault),
            StreamEnd::After(remaining, fault) => Ok(StreamEnd::After(remaining - 1, fault)),
        }
    }
}

impl FakeNode {
    /// Serves one unary operation.
    async fn unary<T>(
        &self,
        operation: Operation,
        extract: impl FnOnce(Answer) -> Option<T>,
    ) -> Result<Response<T>, Status> {
        let answer = match self.cluster.serve(self.id, operation).await {
            Some(Answer::Error(error)) => return Err(Fault::from_pipeline(&error).to_status()),
            Some(answer) => answer,
            None => std::future::pending().await,
        };
        let mismatched = || {
            let fault = Fault::new(Reason::Internal, "the response does not match the request");
            fault.with_outcome(Outcome::Unknown).to_status()
        };
        extract(answer).map(Response::new).ok_or_else(mismatched)
    }

    /// Serves one pipelined operation. Returns `None` if no response is to be sent.
    async fn pipelined(self, request: v1::PipelineRequest) -> Option<v1::PipelineResponse> {
        let v1::PipelineRequest { id, operation, .. } = request;
        let result = match operation {
            Some(operation) => self.cluster.serve(self.id, operation).await,
            None => {
                let message = "the operation kind is missing or unknown to this version";
                Some(Answer::Error(Fault::new(Reason::Unsupported, message).to_pipeline()))
            }
        };
        Some(v1::PipelineResponse { id, result: Some(result?) })
    }

    /// Streams the responses of a scan or delete-range, producing each on demand.
    fn responses<W: Cursor>(&self, cursor: W, end: StreamEnd) -> ResponseStream<W::Answer> {
        let start = (self.clone(), Some(cursor), end);
        let answers = stream::unfold(start, |(node, cursor, end)| async move {
            let mut cursor = cursor.filter(|cursor| !cursor.is_done())?;
            let end = match end.count_down() {
                Ok(end) => end,
                Err(StreamFault::Cut) => {
                    // Let earlier responses arrive first.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    node.cluster.cut(node.id);
                    std::future::pending().await
                }
                Err(StreamFault::Refused(refusal)) => {
                    node.cluster.state.lock().log.counts.refused += 1;
                    let status = cursor.with_outcome(refusal.0).to_status();
                    return Some((Err(status), (node, None, StreamEnd::Natural)));
                }
            };
            let answer = cursor.next(&mut node.cluster.state.lock().model);
            let cursor = answer.is_ok().then_some(cursor);
            Some((answer.map_err(Status::from), (node, cursor, end)))
        });
        Box::pin(answers)
    }

    /// Starts a scan or delete-range under the test's scripted action.
    async fn start_stream<W: Cursor>(
        &self,
        operation: Operation,
        begin: impl FnOnce(&mut Model) -> Result<W, Fault>,
    ) -> Result<Response<ResponseStream<W::Answer>>, Status> {
        let act = self.cluster.next_stream_action(self.id, &operation).await;
        let end = match act {
            Act::Refuse(refusal) => return Err(refusal.0.to_status()),
            Act::LoseRequest => return std::future::pending().await,
            Act::Cut => StreamEnd::After(0, StreamFault::Cut),
            Act::CutAfterPages(pages) => StreamEnd::After(pages, StreamFault::Cut),
            Act::RefuseAfterPages(pages, ref refusal) => {
                StreamEnd::After(pages, StreamFault::Refused(refusal.clone()))
            }
            Act::Serve | Act::Delay(_) | Act::Hold(_) | Act::LoseAnswer | Act::ApplyAndCut => {
                StreamEnd::Natural
            }
        };
        let mut cursor = begin(&mut self.cluster.state.lock().model).map_err(Status::from)?;
        if matches!(act, Act::LoseAnswer | Act::ApplyAndCut) {
            // Produce the first response and drop it.
            drop(cursor.next(&mut self.cluster.state.lock().model));
            if matches!(act, Act::ApplyAndCut) {
                self.cluster.cut(self.id);
            }
            return std::future::pending().await;
        }
        Ok(Response::new(self.responses(cursor, end)))
    }
}

#[async_trait]
impl KvService for FakeNode {
    type ScanStream = ResponseStream<v1::ScanResponse>;
    type DeleteRangeStream = ResponseStream<v1::DeleteRangeResponse>;
    type PipelineStream = ResponseStream<v1::PipelineResponses>;

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        self.unary(Operation::Get(request.into_inner()), |answer| match answer {
            Answer::Get(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        self.unary(Operation::BatchGet(request.into_inner()), |answer| match answer {
            Answer::BatchGet(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        self.unary(Operation::Put(request.into_inner()), |answer| match answer {
            Answer::Put(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        self.unary(Operation::Delete(request.into_inner()), |answer| match answer {
            Answer::Delete(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteResponse>, Status> {
        self.unary(Operation::Write(request.into_inner()), |answer| match answer {
            Answer::Write(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.unary(Operation::Commit(request.into_inner()), |answer| match answer {
            Answer::Commit(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let scan = request.into_inner();
        let operation = Operation::Scan(scan.clone());
        self.start_stream(operation, |model| model.begin_scan(self.id, scan)).await
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        let range = request.into_inner();
        let operation = Operation::DeleteRange(range.clone());
        self.start_stream(operation, |model| model.begin_delete_range(self.id, range)).await
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequests>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let (node, cluster) = (self.clone(), self.cluster.clone());
        let arrivals =
            request.metadata().contains_key(PIPELINE_WINDOW_HEADER).then(|| self.arrivals.clone());
        let reports = stream::unfold(arrivals, |arrivals| async move {
            arrivals.as_ref()?.notified().await;
            tokio::time::sleep(PIPELINE_PROGRESS_INTERVAL).await;
            Some((Vec::new(), arrivals))
        });
        let answers = request
            .into_inner()
            .take_while(|request| std::future::ready(request.is_ok()))
            .filter_map(|request| std::future::ready(request.ok()))
            .flat_map(|batch| stream::iter(batch.requests))
            .map(move |request| node.clone().pipelined(request))
            .buffer_unordered(PIPELINE_IN_FLIGHT_MAX)
            .filter_map(std::future::ready)
            .map(|response| vec![response]);
        let messages = stream::select(answers, reports).map(move |responses| {
            Ok(v1::PipelineResponses { responses, window: cluster.state.lock().faults.window })
        });
        Ok(Response::new(Box::pin(messages)))
    }
}

#[async_trait]
impl ClusterService for FakeNode {
    type WatchMapStream = ResponseStream<v1::WatchMapResponse>;

    async fn watch_map(
        &self,
        request: Request<v1::WatchMapRequest>,
    ) -> Result<Response<Self::WatchMapStream>, Status> {
        let maps = WatchStream::new(self.cluster.published.subscribe());
        let maps = maps.map(view_for(request.metadata()));
        let maps = maps.map(|map| Ok(v1::WatchMapResponse { map: Some(map), delta: None }));
        Ok(Response::new(Box::pin(maps)))
    }

    async fn get_map(
        &self,
        request: Request<v1::GetMapRequest>,
    ) -> Result<Response<v1::GetMapResponse>, Status> {
        let map = Some(view_for(request.metadata())(self.cluster.state.lock().model.wire_map()));
        Ok(Response::new(v1::GetMapResponse { map, delta: None }))
    }

    async fn list_keyspaces(
        &self,
        _: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        let mut keyspaces = self.cluster.state.lock().model.wire_map().keyspaces;
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(v1::ListKeyspacesResponse { keyspaces }))
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::CreateKeyspaceResponse>, Status> {
        let result = self.cluster.change(|model| model.create_keyspace(&request.into_inner()));
        Ok(Response::new(v1::CreateKeyspaceResponse { keyspace: Some(result?) }))
    }

    async fn update_keyspace(
        &self,
        request: Request<v1::UpdateKeyspaceRequest>,
    ) -> Result<Response<v1::UpdateKeyspaceResponse>, Status> {
        let changed = self.cluster.change(|model| model.update_keyspace(&request.into_inner()));
        Ok(Response::new(v1::UpdateKeyspaceResponse { keyspace: Some(changed?) }))
    }

    async fn delete_keyspace(
        &self,
        request: Request<v1::DeleteKeyspaceRequest>,
    ) -> Result<Response<v1::DeleteKeyspaceResponse>, Status> {
        let deleted = self.cluster.change(|model| model.delete_keyspace(&request.into_inner()));
        Ok(Response::new(v1::DeleteKeyspaceResponse { keyspace: Some(deleted?) }))
    }

    async fn create_index(
        &self,
        request: Request<v1::CreateIndexRequest>,
    ) -> Result<Response<v1::CreateIndexResponse>, Status> {
        let created = self.cluster.change(|model| model.create_index(request.get_ref()));
        Ok(Response::new(v1::CreateIndexResponse { index: Some(created?) }))
    }

    async fn drop_index(
        &self,
        request: Request<v1::DropIndexRequest>,
    ) -> Result<Response<v1::DropIndexResponse>, Status> {
        let dropped = self.cluster.change(|model| model.drop_index(request.get_ref()));
        Ok(Response::new(v1::DropIndexResponse { index: Some(dropped?) }))
    }

    async fn list_indexes(
        &self,
        request: Request<v1::ListIndexesRequest>,
    ) -> Result<Response<v1::ListIndexesResponse>, Status> {
        let indexes = self.cluster.state.lock().model.list_indexes(&request.get_ref().keyspace)?;
        Ok(Response::new(v1::ListIndexesResponse { indexes }))
    }
}

#[async_trait]
impl AdminService for FakeNode {
    async fn init(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitResponse>, Status> {
        match self.cluster.next_init_action(self.id) {
            Some(Act::Refuse(refusal)) => return Err(refusal.0.to_status()),
            Some(Act::Cut) => {
                self.cluster.cut(self.id);
                std::future::pending::<()>().await;
            }
            _ => {}
        }
        let result = self.cluster.change(|model| model.init(request.into_inner()));
        Ok(Response::new(result?))
    }

    async fn node_status(
        &self,
        request: Request<v1::NodeStatusRequest>,
    ) -> Result<Response<v1::NodeStatusResponse>, Status> {
        let mut state = self.cluster.state.lock();
        let map = state.model.wire_map();
        let asked = request.get_ref().node;
        let id = if asked == 0 { self.id } else { NodeId(asked) };
        if id != self.id && !(state.model.nodes().contains(&id) && state.links.of(id).is_up) {
            return Err(Fault::new(Reason::Unreachable, "the node has sent no status").into());
        }
        let node = map.nodes.into_iter().find(|node| node.id == id.0);
        let (cluster_id, uptime_ms) = (map.cluster_id, state.model.uptime_ms());
        let status = v1::NodeStatusResponse { node, cluster_id, uptime_ms, ..Default::default() };
        Ok(Response::new(status))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let leader = self.cluster.change(|model| model.transfer_leader(self.id, request))?;
        Ok(Response::new(v1::TransferLeaderResponse { leader_node: leader.0 }))
    }

    async fn compare_replicas(
        &self,
        _: Request<v1::CompareReplicasRequest>,
    ) -> Result<Response<v1::CompareReplicasResponse>, Status> {
        Err(Fault::new(Reason::Unsupported, "the in-memory cluster has no stores").into())
    }

    async fn rebuild_replica(
        &self,
        _: Request<v1::RebuildReplicaRequest>,
    ) -> Result<Response<v1::RebuildReplicaResponse>, Status> {
        Err(Fault::new(Reason::Unsupported, "the in-memory cluster has no stores").into())
    }

    async fn compact_shard(
        &self,
        _: Request<v1::CompactShardRequest>,
    ) -> Result<Response<v1::CompactShardResponse>, Status> {
        Err(Fault::new(Reason::Unsupported, "the fake cluster has no disks").to_status())
    }

    async fn set_read_replicas(
        &self,
        _: Request<v1::SetReadReplicasRequest>,
    ) -> Result<Response<v1::SetReadReplicasResponse>, Status> {
        let message = "the fake cluster's read replicas are fixed by its shape";
        Err(Fault::new(Reason::Unsupported, message).to_status())
    }

    async fn plan_rebalance(
        &self,
        _: Request<v1::PlanRebalanceRequest>,
    ) -> Result<Response<v1::PlanRebalanceResponse>, Status> {
        Err(no_planner())
    }

    async fn start_rebalance(
        &self,
        _: Request<v1::StartRebalanceRequest>,
    ) -> Result<Response<v1::StartRebalanceResponse>, Status> {
        Err(no_planner())
    }

    async fn move_replica(
        &self,
        _: Request<v1::MoveReplicaRequest>,
    ) -> Result<Response<v1::MoveReplicaResponse>, Status> {
        Err(no_planner())
    }

    async fn set_node_state(
        &self,
        _: Request<v1::SetNodeStateRequest>,
    ) -> Result<Response<v1::SetNodeStateResponse>, Status> {
        Err(no_planner())
    }

    async fn list_operations(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsResponse>, Status> {
        let id = request.into_inner().id;
        let list = self.cluster.state.lock().model.list_operations(id)?;
        Ok(Response::new(list))
    }

    async fn control_operation(
        &self,
        _: Request<v1::ControlOperationRequest>,
    ) -> Result<Response<v1::ControlOperationResponse>, Status> {
        Err(no_planner())
    }

    async fn split_shard(
        &self,
        request: Request<v1::SplitShardRequest>,
    ) -> Result<Response<v1::SplitShardResponse>, Status> {
        let request = request.into_inner();
        Ok(Response::new(self.cluster.change(|model| model.split_shard(&request))?))
    }

    async fn merge_shards(
        &self,
        request: Request<v1::MergeShardsRequest>,
    ) -> Result<Response<v1::MergeShardsResponse>, Status> {
        let request = request.into_inner();
        Ok(Response::new(self.cluster.change(|model| model.merge_shards(&request))?))
    }

    async fn add_node(
        &self,
        _: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::AddNodeResponse>, Status> {
        Err(no_planner())
    }

    async fn set_ring(
        &self,
        _: Request<v1::SetRingRequest>,
    ) -> Result<Response<v1::SetRingResponse>, Status> {
        Err(Status::unimplemented("the in-memory cluster has no regions"))
    }

    async fn get_scale(
        &self,
        _: Request<v1::GetScaleRequest>,
    ) -> Result<Response<v1::GetScaleResponse>, Status> {
        Err(Status::unimplemented("the in-memory cluster does not scale"))
    }

    async fn set_scale(
        &self,
        _: Request<v1::SetScaleRequest>,
    ) -> Result<Response<v1::SetScaleResponse>, Status> {
        Err(Status::unimplemented("the in-memory cluster does not scale"))
    }

    async fn set_voters(
        &self,
        _: Request<v1::SetVotersRequest>,
    ) -> Result<Response<v1::SetVotersResponse>, Status> {
        Err(Status::unimplemented("the in-memory cluster does not scale"))
    }

    async fn set_node_weight(
        &self,
        _: Request<v1::SetNodeWeightRequest>,
    ) -> Result<Response<v1::SetNodeWeightResponse>, Status> {
        Err(no_planner())
    }

    async fn get_upgrade(
        &self,
        _: Request<v1::GetUpgradeRequest>,
    ) -> Result<Response<v1::GetUpgradeResponse>, Status> {
        let map = self.cluster.state.lock().model.wire_map();
        let version = map.active_version;
        let upgraded = |node: &v1::Node| v1::NodeUpgrade {
            node: node.id,
            newest_version: version,
            marked_version: version,
            obstacle: String::new(),
        };
        Ok(Response::new(v1::GetUpgradeResponse {
            active_version: version,
            newest_version: version,
            nodes: map.nodes.iter().map(upgraded).collect(),
        }))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeResponse>, Status> {
        let active_version = self.cluster.state.lock().model.wire_map().active_version;
        if request.get_ref().version > active_version {
            let message = format!("the nodes know versions up to {active_version}");
            return Err(Fault::new(Reason::Conflict, message).into());
        }
        Ok(Response::new(v1::FinalizeUpgradeResponse { active_version }))
    }

    async fn set_balancing(
        &self,
        _: Request<v1::SetBalancingRequest>,
    ) -> Result<Response<v1::SetBalancingResponse>, Status> {
        Err(no_planner())
    }

    async fn inject_fault(
        &self,
        _: Request<v1::InjectFaultRequest>,
    ) -> Result<Response<v1::InjectFaultResponse>, Status> {
        Err(Fault::new(Reason::NotAllowed, "this server was not started with test.fault_injection")
            .to_status())
    }
}

/// Refuses a call that needs the server's planner.
fn no_planner() -> Status {
    let message = "the in-memory cluster has no planner: use a real one, such as `coracle demo`";
    Fault::new(Reason::Unsupported, message).to_status()
}
