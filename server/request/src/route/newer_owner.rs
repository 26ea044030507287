//! Finds a key's new owner before the shard map shows it. Local replicas know of a split or merge
//! as soon as they apply it.
//!
//! Applies only if the cached map agrees with the request's route. A caller with an older map gets
//! `STALE_ROUTE` and refreshes.

use std::time::Duration;

use coracle_proto::ring::Position;
use coracle_proto::shard_map::{RingId, ShardMap};
use coracle_proto::v1::Route;
use coracle_raft::group::Group;
use coracle_raft::raft_status::RaftRole;
use tokio::time::Instant;

use super::Router;
use super::attempts::Routed;
use super::place::Place;

/// Longest wait for the local child of a split to start, which usually takes a few milliseconds.
/// The request then gets `STALE_ROUTE`.
const CHILD_WAIT_MAX: Duration = Duration::from_millis(200);
/// Poll interval of that wait.
const CHILD_POLL: Duration = Duration::from_millis(10);

impl Router {
    /// Finds a local replica of another shard that now owns the operation's key.
    ///
    /// A child starts only after its parent has given up the keys, and no map shows it before that.
    /// Refused callers would fetch maps and retry at once, which takes from a busy node the time that
    /// it needs to start the child. So their requests wait here.
    pub(super) async fn await_newer_owner(&self, routed: Routed<'_>) -> Option<Route> {
        let until = Instant::now() + CHILD_WAIT_MAX.min(routed.ctx.remaining() / 2);
        loop {
            let map = self.parts.map.current()?;
            let (place, _) =
                routed.feature.prepare(&map, routed.operation, routed.ctx.origin).ok()?;
            let position =
                place.position.filter(|_| place.is_one_entity && !place.differs_from(&map))?;
            let owner = self.newer_owner(&map, &place, position);
            let may_wait = Instant::now() + CHILD_POLL <= until;
            if owner.is_some() || !may_wait || !self.has_split_off(&map, &place, position) {
                return owner;
            }
            tokio::time::sleep(CHILD_POLL).await;
        }
    }

    /// Returns whether the local replica has given up a position in a split that the map lacks.
    fn has_split_off(&self, map: &ShardMap, place: &Place, position: u64) -> bool {
        let local = self.parts.host.group(place.shard).and_then(|group| group.descriptor());
        local.zip(map.shard(place.shard)).is_some_and(|(local, mapped)| {
            local.epoch > mapped.epoch.0 && !local.owns(place.keyspace.0, position)
        })
    }

    fn newer_owner(&self, map: &ShardMap, place: &Place, position: u64) -> Option<Route> {
        let groups = self.parts.host.groups();
        let as_owner = |group: &std::sync::Arc<Group>| {
            let serves = group.shard() != place.shard && group.status().state != RaftRole::Stopped;
            let descriptor = group.descriptor().filter(|_| serves)?;
            // Epochs rise with every change of owner, so a lower epoch marks a previous owner.
            let is_later = descriptor.epoch >= place.epoch;
            let owns = is_later
                && place.is_for_ring(RingId(descriptor.ring))
                && descriptor.owns(place.keyspace.0, position);
            owns.then(|| Route { shard: group.shard().0, shard_epoch: descriptor.epoch })
        };
        let owner = newest_owner(groups.iter().filter_map(as_owner))?;
        (map.ring(place.ring?).locate(Position(position)).id.0 != owner.shard).then_some(owner)
    }
}

/// Picks the claimant with the highest epoch. A frozen replica, or one that lags behind a split,
/// has a lower epoch than the real owner.
fn newest_owner(owners: impl Iterator<Item = Route>) -> Option<Route> {
    owners.max_by_key(|owner| owner.shard_epoch)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn owner_with_the_highest_epoch_wins() {
        let owner = |shard, epoch| Route { shard, shard_epoch: epoch };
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
