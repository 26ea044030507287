//! Lets writes wait for entity locks, so that a stream of batches cannot starve them.
//!
//! A write waits on the shard's leader, and holds a `Turn`, for which that leader refuses new
//! prepares of the entity. A plain write waits for any lock, and is then repeated.
//!
//! A batch over several shards waits in a round instead.

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::command::Entity;
use tokio::time::Instant;

use super::Router;
use super::target::AttemptHistory;
use crate::call::context::RequestContext;
use crate::call::trace::{RequestTrace, TraceStep};

/// Leases for which a write waits. A batch whose shards work holds its locks for less.
const WAIT_LEASES: u32 = 2;

/// Metadata that names the entity on a local replica. The wait removes it, so an error from another
/// node never has it.
const ENTITY: &str = "entity";

/// Builds the error for a write that a local replica has refused because of a lock.
pub(crate) fn locked(shard: ShardId, entity: Entity) -> Fault {
    let message =
        "a batch over several entities has locked the key: retry with the same request id";
    Fault::new(Reason::KeyLocked, message)
        .with(metadata::SHARD, shard)
        .with(ENTITY, format!("{}/{}", entity.keyspace, entity.position))
}

fn take_entity(fault: &mut Fault) -> Option<(ShardId, Entity)> {
    let text = fault.metadata.remove(ENTITY)?;
    let (keyspace, position) = text.split_once('/')?;
    let entity = Entity { keyspace: keyspace.parse().ok()?, position: position.parse().ok()? };
    Some((ShardId(fault.number(metadata::SHARD)?), entity))
}

impl Router {
    /// Continues an attempt that has ended with `KEY_LOCKED`, if the lock is on this node.
    pub(crate) async fn outwait_locks(
        &self,
        mut fault: Fault,
        operation: &Operation,
        ctx: &RequestContext,
        history: &mut AttemptHistory,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let until = ctx.deadline.min(Instant::now() + self.leases(WAIT_LEASES));
        // A delete-range meets one lock after another, and keeps each entity free.
        let mut turns = Vec::new();
        while let Some((shard, entity)) = take_entity(&mut fault) {
            let began = Instant::now();
            let Some(group) = self.parts.host.group(shard).filter(|_| began < until) else { break };
            let Some(turn) = group.wait_for_release(entity, until).await else { break };
            turns.push(turn);
            trace.add(TraceStep::Backoff, began.elapsed());
            match self.attempt(None, operation, ctx, history, 0, trace).await {
                Err(again) if again.reason == Reason::KeyLocked => fault = again,
                result => return result,
            }
        }
        drop(turns);
        Err(fault)
    }
}
