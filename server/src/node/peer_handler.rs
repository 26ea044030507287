//! Dispatches requests from other nodes to the groups, the data plane, the controller or the node.

use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{self, GroupMessage, KnownNode};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardId;
use coracle_raft::types::NodeId;
use coracle_server_control::IdentityStore;
use coracle_server_diagnosis::ClaimAdvice;
use coracle_server_request::call::response::to_pipeline;
use coracle_storage::ReplicaId;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;

use super::context::NodeContext;
use crate::rpc::admin::Operator;
use crate::transport::Inbound;

/// Handler of requests from other nodes, also before this node is in a cluster.
pub(crate) struct PeerHandler(pub(crate) Arc<NodeContext>);

impl Inbound for PeerHandler {
    fn group_request(
        &self,
        from: NodeId,
        request: GroupMessage,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let Some(member) = self.0.member() else {
            return std::future::ready(Err("this node is still starting".to_owned())).boxed();
        };
        let (shard, replica) = (ShardId(request.shard), ReplicaId(request.to_replica));
        if !self.0.gossip.accepts_message(shard, &request.body) {
            let why =
                "this node's disk is nearly full and the other voters have free space".to_owned();
            return std::future::ready(Err(why)).boxed();
        }
        let response = member.host.handle_request(from, shard, replica, request.body);
        response.map(|response| response.map_err(|error| error.to_string())).boxed()
    }

    fn forward(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        match self.0.member() {
            Some(member) => member.door.serve_forwarded(from, body),
            None => std::future::ready(Ok(not_serving_yet())).boxed(),
        }
    }

    fn command(&self, from: KnownNode, command: Kind) -> BoxFuture<'static, Kind> {
        let ctx = self.0.clone();
        async move {
            let done = match (ctx.member(), command) {
                (_, Kind::NodeStatus(_)) => {
                    let body = ctx.status().encode_to_vec().into();
                    peer::CommandDone { body, ..Default::default() }
                }
                (_, Kind::Stopping(_)) => {
                    ctx.planned_stops.record(&from, &ctx.transport.peers());
                    peer::CommandDone::default()
                }
                (_, Kind::TracedEntry(entry)) => {
                    ctx.want_spans(tokio::time::Instant::now(), entry);
                    peer::CommandDone::default()
                }
                (Some(member), command) => member.control.handle_command(command).await,
                (None, Kind::Adopt(adopt)) => {
                    let error = ctx.data_dir.adopt(&adopt).err().unwrap_or_default();
                    peer::CommandDone { error, ..Default::default() }
                }
                (None, Kind::Probe(probe)) => {
                    // A member of any release sends an empty probe only for `coracle node add`.
                    if probe == peer::Probe::default() {
                        ctx.transport.choose_cluster_of(&from);
                    }
                    let plan = probe.plan.then(|| ctx.data_dir.plan()).flatten();
                    // This stops an init that another node would extend to this one.
                    let error = ctx.claim().map(|claim| ClaimAdvice::of(&claim).to_string());
                    let (body, error) = (plan.unwrap_or_default(), error.unwrap_or_default());
                    peer::CommandDone { body, error, ..Default::default() }
                }
                (None, _) => peer::CommandDone {
                    error: "this node is still starting".to_owned(),
                    ..Default::default()
                },
            };
            Kind::Done(done)
        }
        .boxed()
    }
}

/// Builds the response to a request forwarded before the replicas are open. A transport error would
/// leave a write's outcome unknown.
fn not_serving_yet() -> Bytes {
    let fault = Fault::new(Reason::NotLeader, "this node is still starting");
    to_pipeline(0, Err(fault)).encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use coracle_proto::reason::Outcome;
    use coracle_proto::v1;

    use super::*;

    #[test]
    fn a_write_that_meets_a_starting_node_was_not_applied() {
        let response = v1::PipelineResponse::decode(not_serving_yet()).expect("a response");
        let Some(v1::pipeline_response::Result::Error(error)) = response.result else {
            panic!("expected an error, got {response:?}")
        };
        let fault = Fault::from_pipeline(&error);
        assert_eq!((fault.reason, fault.outcome), (Reason::NotLeader, Outcome::NotApplied));
    }
}
