//! Finds a key's new owner before the shard map shows it. Local replicas know of a split or merge
//! as soon as they apply it.
//!
//! Applies only if the cached map agrees with the request's route. A caller with an older map gets
//! `STALE_ROUTE` and refreshes.

use coracle_proto::ring::Position;
use coracle_proto::shard_map::RingId;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::group::Group;
use coracle_raft::raft_status::RaftRole;

use super::Router;
use super::shard_request::{self, NewerOwner};
use crate::call::context::RequestContext;

impl Router {
    /// Finds a local replica of another shard that now owns the operation's key.
    pub(crate) fn newer_owner(
        &self,
        operation: &Operation,
        ctx: &RequestContext,
    ) -> Option<NewerOwner> {
        let map = self.parts.map.current()?;
        let request = shard_request::resolve(&map, operation, ctx.origin).ok()?;
        let position = request
            .position
            .filter(|_| request.is_single_entity() && !request.differs_from(&map))?;
        let groups = self.parts.host.groups();
        let as_owner = |group: &std::sync::Arc<Group>| {
            let serves =
                group.shard() != request.shard && group.status().state != RaftRole::Stopped;
            let descriptor = group.descriptor().filter(|_| serves)?;
            // Epochs rise with every change of owner, so a lower epoch marks a previous owner.
            let is_later = descriptor.epoch >= request.epoch;
            let owns = is_later
                && request.is_for_ring(RingId(descriptor.ring))
                && descriptor.owns(request.keyspace.0, position);
            owns.then(|| NewerOwner { shard: group.shard(), epoch: descriptor.epoch })
        };
        let owner = newest_owner(groups.iter().filter_map(as_owner))?;
        (map.ring(request.ring?).locate(Position(position)).id != owner.shard).then_some(owner)
    }
}

/// Picks the claimant with the highest epoch. A frozen replica, or one that lags behind a split,
/// has a lower epoch than the real owner.
fn newest_owner(owners: impl Iterator<Item = NewerOwner>) -> Option<NewerOwner> {
    owners.max_by_key(|owner| owner.epoch)
}

#[cfg(test)]
mod tests {
    use coracle_proto::shard_map::ShardId;

    use super::*;

    #[test]
    fn owner_with_the_highest_epoch_wins() {
        let owner = |shard, epoch| NewerOwner { shard: ShardId(shard), epoch };
        // s2 is frozen but not yet removed, s1 has merged it, and s3 lags behind both.
        let all = [owner(3, 2), owner(1, 9), owner(2, 8)];
        assert_eq!(newest_owner(all.into_iter()), Some(owner(1, 9)));
        assert_eq!(
            newest_owner([owner(1, 4), owner(17, 5)].into_iter()),
            Some(owner(17, 5)),
            "a child"
        );
        assert_eq!(newest_owner(std::iter::empty()), None);
    }
}
