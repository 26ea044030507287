//! Serves what other nodes forward.

use bytes::Bytes;
use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation::{
    BatchGet, Commit, Delete, Get, Put, Step, Write,
};
use futures_util::future::BoxFuture;
use prost::Message;

use super::Door;
use crate::call::Call;
use crate::call::context::{Priority, RequestContext};
use crate::call::response::to_pipeline;
use crate::commit::{step, step_list};
use crate::feed::peers::FeedPeers;

impl Door {
    /// Serves an encoded `PipelineRequest` from another node, or a feature's message to its peers.
    /// Those have no caller, and take their own permits for the parts that are load.
    pub fn serve_forwarded(
        &self,
        from: NodeId,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        if FeedPeers::is_feed_request(&body) {
            return self.0.feed.serve_forwarded(from, body);
        }
        let door = self.clone();
        if step_list::is_steps_request(&body) {
            return Box::pin(async move { door.0.commits.serve_steps_request(from, body).await });
        }
        Box::pin(async move {
            let request = v1::PipelineRequest::decode(body);
            let request =
                request.map_err(|error| format!("invalid request from node {from}: {error}"))?;
            let (id, keyspace_id) = (request.id, request.keyspace_id);
            let mut ctx =
                RequestContext { keyspace_id, ..RequestContext::forwarded(request.timeout_ms) };
            match request.operation {
                Some(Step(_)) => ctx = step::forwarded(ctx, request.timeout_ms),
                // No window of this node holds these back, so they must not outrank its own callers.
                Some(Get(_) | BatchGet(_) | Put(_) | Delete(_) | Write(_) | Commit(_)) => {
                    ctx.priority = Priority::Normal
                }
                _ => {}
            }
            let result = match Call::unpack(0, request, ctx) {
                Ok(call) => door.serve_lone(None, call).await,
                Err(fault) => Err(fault),
            };
            Ok(to_pipeline(id, result).encode_to_vec().into())
        })
    }
}
