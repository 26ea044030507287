//! Finds a key's new owner before the shard map shows it. Local replicas know of a split or merge
//! as soon as they apply it.
//!
//! Applies only if the cached map agrees with the request's route. A caller with an older map gets
//! `STALE_ROUTE` and refreshes.

use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::group::Group;
use coracle_raft::raft_status::RaftRole;

use crate::request::admission::RequestContext;
use crate::request::router::Router;
use crate::request::shard_request::{self, ReadConsistency, ShardOp, ShardRequest};

/// A shard that owns a key according to its replica's descriptor.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct NewerOwner {
    shard: ShardId,
    epoch: u64,
}

impl Router {
    /// Finds a local replica of another shard that now owns the operation's key.
    pub(super) fn newer_owner(
        &self,
        operation: &Operation,
        call: &RequestContext,
    ) -> Option<NewerOwner> {
        let map = self.parts.map.current()?;
        let plan = shard_request::plan(&map, operation, call.origin).ok()?;
        let position = plan.position.filter(|_| plan.has_one_key() && !plan.differs_from(&map))?;
        let groups = self.parts.host.groups();
        let holds = |group: &std::sync::Arc<Group>| {
            let serves = group.shard() != plan.shard && group.status().state != RaftRole::Stopped;
            let descriptor = group.descriptor().filter(|_| serves)?;
            // Epochs rise with every change of owner, so a lower epoch marks a previous owner.
            let is_later = descriptor.epoch >= plan.epoch;
            let owns = is_later && descriptor.owns(plan.keyspace.0, position);
            owns.then(|| NewerOwner { shard: group.shard(), epoch: descriptor.epoch })
        };
        let held = newest_owner(groups.iter().filter_map(holds))?;
        differs_from_map(&map, held.shard, position).then_some(held)
    }
}

/// Picks the claimant with the highest epoch. A frozen replica, or one that lags behind a split,
/// has a lower epoch than the real owner.
fn newest_owner(held: impl Iterator<Item = NewerOwner>) -> Option<NewerOwner> {
    held.max_by_key(|held| held.epoch)
}

/// Returns whether the shard map assigns `position` to a different shard.
fn differs_from_map(map: &ShardMap, shard: ShardId, position: u64) -> bool {
    map.locate(coracle_proto::ring::Position(position)).id != shard
}

impl ShardRequest {
    fn has_one_key(&self) -> bool {
        matches!(self.task, ShardOp::Get(_) | ShardOp::UnroutedWrite { .. })
    }

    /// Redirects the request to the key's new owner, if any.
    pub(super) fn with_owner(self, held: Option<NewerOwner>) -> ShardRequest {
        let Some(NewerOwner { shard, epoch }) = held else { return self };
        let mut plan = ShardRequest { shard, epoch, ..self };
        match &mut plan.task {
            ShardOp::UnroutedWrite { request, .. } => request.epoch = epoch,
            // The session's index refers to the old shard's log.
            ShardOp::Get(lookup) => {
                if let ReadConsistency::Session { expiry_from: judged_from, .. } = lookup.freshness
                {
                    lookup.freshness = ReadConsistency::Newest { expiry_from: judged_from };
                }
            }
            _ => {}
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_with_the_highest_epoch_wins() {
        let held = |shard, epoch| NewerOwner { shard: ShardId(shard), epoch };
        // s2 is frozen but not yet removed, s1 has merged it, and s3 lags behind both.
        let all = [held(3, 2), held(1, 9), held(2, 8)];
        assert_eq!(newest_owner(all.into_iter()), Some(held(1, 9)));
        assert_eq!(
            newest_owner([held(1, 4), held(17, 5)].into_iter()),
            Some(held(17, 5)),
            "a child"
        );
        assert_eq!(newest_owner(std::iter::empty()), None);
    }
}
