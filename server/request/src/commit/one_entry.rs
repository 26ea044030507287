//! Serves a batch whose entities share a shard as one write, on that shard's leader.
//!
//! Each attempt chooses its path anew, by the leader's descriptor. That is safe because both paths
//! store their decision at the home, under the request id (see `coracle_raft::apply`). If a split
//! enters the log first, apply refuses the attempt, and its retry takes two phases.
//!
//! Such a batch holds no lock, so it waits for those of others like any write (`route::locked`).

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::ShardMap;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Action, Step, StepOutcome};
use coracle_raft::group::Group;

use super::Commits;
use super::batch::Batch;
use super::decision;
use crate::call::context::RequestContext;

/// Returns the commit that decides a batch by itself on its home's shard, or `None` if the batch
/// needs a coordinator.
pub(super) fn plan(descriptor: &Descriptor, batch: &Batch) -> Option<Action> {
    if batch.parts.len() == 1 {
        return None;
    }
    let others = batch.parts[1..].iter().map(|part| &part.write);
    match others.clone().find(|other| !descriptor.owns(other.keyspace, other.position)) {
        None if batch.checks_few_keys => Some(Action::commit_with(others.cloned().collect())),
        // The refusal is stored, or a delayed attempt could still be applied after a merge, when
        // the caller has written the keys again.
        Some(outside) if batch.one_shard => {
            let message = format!(
                "the batch is for one shard, but shard {} lacks some of its keys: group them again",
                descriptor.shard
            );
            let fault = Fault::new(Reason::CrossEntity, message);
            Some(Action::commit(vec![Err(decision::refusal(outside.entity(), &fault))]))
        }
        _ => None,
    }
}

impl Commits {
    /// Proposes the commit that [`plan`] has returned, and waits for its reply.
    pub(super) async fn commit_in_one_entry(
        &self,
        map: &ShardMap,
        group: &Group,
        batch: &Batch,
        action: Action,
        ctx: &RequestContext,
    ) -> Result<Reply, Fault> {
        self.check_map_is_current(map, group, batch)?;
        // A refusal writes no entity.
        let written_parts = if action.others().is_empty() { 0 } else { batch.parts.len() };
        for part in &batch.parts[..written_parts] {
            let admitted = self.admit_part(map, group, &part.write, ctx.deadline).await;
            admitted.map_err(|fault| fault.with(metadata::ITEM, part.items[0]))?;
        }
        let written = group.step(Step { write: batch.home().clone(), action }, ctx.deadline).await;
        let written =
            written.map_err(|it| self.router.to_api_error(map, group.shard(), group, it.into()))?;
        self.router.trace_write(ctx.trace, group.shard(), &written);
        if let Outcome::Step(StepOutcome::Decided(decided)) = &written.reply.outcome
            && !written.reply.duplicate
        {
            self.router.parts.metrics.transactions.with([decision::label(decided)]).inc();
        }
        Ok(written.reply)
    }
}
