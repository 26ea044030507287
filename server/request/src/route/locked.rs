//! Lets writes wait for entity locks, so that a stream of batches cannot starve them.
//!
//! A write waits on the shard's leader, and holds a `Turn`, for which that leader refuses new
//! prepares of the entity. A plain write waits for any lock, and is then repeated.
//!
//! A batch over several shards waits in a round instead.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::Instant;

use super::Router;
use super::attempts::Routed;
use super::target::AttemptHistory;
use crate::call::error::take_entity;
use crate::call::trace::{RequestTrace, TraceStep};

/// Leases for which a write waits. A batch whose shards work holds its locks for less.
const WAIT_LEASES: u32 = 2;

impl Router {
    /// Continues an attempt that has ended with `KEY_LOCKED`, if the lock is on this node.
    pub(crate) async fn outwait_locks(
        &self,
        mut fault: Fault,
        routed: Routed<'_>,
        history: &mut AttemptHistory,
        trace: &mut RequestTrace,
    ) -> Result<Answer, Fault> {
        let until = routed.ctx.deadline.min(Instant::now() + self.leases(WAIT_LEASES));
        // A delete-range meets one lock after another, and keeps each entity free.
        let mut turns = Vec::new();
        while let Some((shard, entity)) = take_entity(&mut fault) {
            let began = Instant::now();
            let Some(group) = self.parts.host.group(shard).filter(|_| began < until) else { break };
            let Some(turn) = group.wait_for_release(entity, until).await else { break };
            turns.push(turn);
            trace.add(TraceStep::Backoff, began.elapsed());
            match self.attempt(None, routed, history, 0, trace).await {
                Err(again) if again.reason == Reason::KeyLocked => fault = again,
                result => return result,
            }
        }
        drop(turns);
        Err(fault)
    }
}
