//! Serves an atomic delete-range, or one step of another, on the leader of its shard.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::token::DeleteToken;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply;
use coracle_raft::command::Entity;
use tokio::time::Instant;

use super::step::{self, PreparedStep, RangeSpec, range_too_large};
use crate::call::context::Origin;
use crate::call::error::mismatched;
use crate::call::growth::Growth;
use crate::call::response::{rejection, served_at, with_position};
use crate::call::trace::TraceStep;
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::Place;
use crate::route::replica::check_fence_is_current;

/// The delete-ranges of single shards.
pub(crate) struct RangeDeletes;

impl Feature for RangeDeletes {
    type Work = RangeSpec;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let Operation::DeleteRange(request) = operation else { return Err(mismatched()) };
        let keyspace = open_keyspace(map, &request.keyspace, origin)?;
        let spec = RangeSpec::new(map, keyspace, request)?;
        let entity = Entity { keyspace: keyspace.id.0, position: spec.position().0 };
        let place = Place::of_entity(map.ring(keyspace.ring), entity, request.only_shard);
        Ok((Place { is_one_entity: false, ..place }, spec))
    }

    async fn serve(&self, at: Replica<'_>, spec: RangeSpec) -> Result<Answer, Fault> {
        let (router, Place { shard, epoch, keyspace, .. }) = (at.router, at.place);
        let (began, deadline) = (Instant::now(), at.ctx.deadline);
        at.check_keyspace()?;
        check_fence_is_current(&at.map, &at.group, keyspace).map_err(|error| at.fault(error))?;
        router.parts.gate.check(shard, Growth::DeletesRange)?;
        let prepared = step::prepare(&at.group, &spec, epoch, deadline).await;
        let prepared = prepared.map_err(|error| router.explain(at.fault(error), keyspace))?;
        at.trace.add(TraceStep::Read, began.elapsed());
        let reply = match prepared {
            PreparedStep::Stored(reply) => reply,
            PreparedStep::Propose(write) => {
                let reply = router.write(&at.group, shard, write, deadline, at.trace).await;
                reply.map_err(|error| at.fault(error))?
            }
        };
        range_deleted(reply, &spec, at.served(), &at.map)
    }
}

/// Builds the response to an atomic delete-range or to one step.
fn range_deleted(
    reply: apply::Reply,
    spec: &RangeSpec,
    served: v1::Served,
    map: &ShardMap,
) -> Result<Answer, Fault> {
    let served = served_at(&reply, served);
    match reply.outcome {
        apply::Outcome::RangeDeleted { version, deleted, next, arc } => {
            let remaining = spec.remaining(next, arc);
            let remaining = remaining.ok_or_else(|| {
                Fault::new(Reason::Internal, "a step covered a different arc than requested")
            })?;
            Ok(Answer::DeleteRange(v1::DeleteRangeResponse {
                deleted: deleted.into(),
                done: remaining.as_ref().is_none_or(DeleteToken::is_done),
                resume_token: remaining.map_or_else(Bytes::new, |remaining| remaining.encode()),
                version,
                served: Some(served),
                steps: vec![served],
            }))
        }
        apply::Outcome::RangeTooLarge { limit } => {
            let message = format!(
                "more than {limit} keys are in the range (DELETE_RANGE_KEYS_MAX): delete it in steps, without atomic"
            );
            Err(with_position(
                range_too_large("DELETE_RANGE_KEYS_MAX", limit.into(), message),
                served,
            ))
        }
        rejected => Err(rejection(rejected, map, served)),
    }
}
