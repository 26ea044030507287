//! Says where an operation belongs: its keyspace, its ring position and its shard. Pure.

use coracle_proto::reason::{Fault, metadata};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{
    Keyspace, KeyspaceId, Ring, RingId, SYSTEM_KEYSPACE, ShardId, ShardMap,
};
use coracle_proto::v1;
use coracle_raft::command::Entity;
use coracle_raft::command::descriptor::Descriptor;

use super::keyspaces::recreated_keyspace;
use super::rings;
use crate::call::error;

/// The shard that must serve an operation.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    pub(crate) shard: ShardId,
    /// Epoch in the caller's route; 0 if none.
    pub(crate) epoch: u64,
    /// Ring position of the keys; `None` if the operation addresses the whole shard.
    pub(crate) position: Option<u64>,
    pub(crate) keyspace: KeyspaceId,
    /// The keyspace's ring; `None` if the operation has no keyspace, and any shard may serve it.
    pub(crate) ring: Option<RingId>,
    pub(crate) served_by: ServedBy,
    /// Whether the operation can follow its position to a new owner.
    pub(crate) is_one_entity: bool,
    /// Whether `shard` is such an owner, which neither the caller nor the map knows yet.
    pub(crate) is_new_owner: bool,
}

/// The replicas that may serve an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServedBy {
    Leader,
    /// Any, but a follower could only relay it to the leader.
    Relay,
    /// Any, which may first ask the leader for a read index or a fixed version.
    FreshReplica,
    /// Any, in whatever state and without a wait.
    AnyReplica,
}

impl Place {
    /// Addresses the shard in `route`, or else that of the key.
    pub(crate) fn of_key(
        map: &ShardMap,
        keyspace: &Keyspace,
        key: &[u8],
        route: Option<v1::Route>,
    ) -> Place {
        let entity = Entity { keyspace: keyspace.id.0, position: map.position_of(keyspace, key).0 };
        let place = Place::of_entity(map.ring(keyspace.ring), entity, route);
        match keyspace.id == SYSTEM_KEYSPACE && route.is_none_or(|route| route.shard == 0) {
            true => Place { shard: map.meta().id, ..place },
            false => place,
        }
    }

    /// Addresses the shard in `route`, or else the entity's in `ring`.
    pub(crate) fn of_entity(ring: Ring<'_>, entity: Entity, route: Option<v1::Route>) -> Place {
        let located =
            || v1::Route { shard: ring.locate(Position(entity.position)).id.0, shard_epoch: 0 };
        let route = route.filter(|route| route.shard != 0).unwrap_or_else(located);
        let place = Place::of_shard(route, KeyspaceId(entity.keyspace), Some(ring.id()));
        Place { position: Some(entity.position), is_one_entity: true, ..place }
    }

    /// Addresses a whole shard.
    pub(crate) fn of_shard(route: v1::Route, keyspace: KeyspaceId, ring: Option<RingId>) -> Place {
        Place {
            shard: ShardId(route.shard),
            epoch: route.shard_epoch,
            position: None,
            keyspace,
            ring,
            served_by: ServedBy::Leader,
            is_one_entity: false,
            is_new_owner: false,
        }
    }

    pub(super) fn route(&self) -> v1::Route {
        v1::Route { shard: self.shard.0, shard_epoch: self.epoch }
    }

    /// Checks the place against the map, and against the `descriptor` of the shard's local replica,
    /// which overrides it. The keyspace must be the `authorized` one, unless that is 0.
    pub(crate) fn check(
        &self,
        map: &ShardMap,
        descriptor: Option<&Descriptor>,
        authorized: u32,
    ) -> Result<(), Fault> {
        if self.ring.is_some() && ![0, self.keyspace.0].contains(&authorized) {
            return Err(recreated_keyspace());
        }
        let stale = || error::stale_route(Some(map), self.shard, None);
        let known = match descriptor {
            Some(descriptor) => Some((RingId(descriptor.ring), descriptor.epoch)),
            None => map.shard(self.shard).map(|shard| (shard.ring, shard.epoch.0)),
        };
        match known {
            // A route may name any shard, and one of another ring may hold the same position.
            Some((ring, _)) if !self.is_for_ring(ring) => return Err(stale()),
            // Newer routes are left to the leader.
            Some((_, epoch)) if (1..epoch).contains(&self.epoch) && !self.reads_keys() => {
                return Err(stale().with(metadata::EPOCH, epoch));
            }
            _ => {}
        }
        let owns = |it: &Descriptor| self.position.is_none_or(|at| it.owns(self.keyspace.0, at));
        if descriptor.is_some_and(owns) || !self.differs_from(map) { Ok(()) } else { Err(stale()) }
    }

    /// Returns whether this reads keys by ring position. Such reads are checked against the view's
    /// arc only, so an epoch mismatch caused by a membership change does not reject them.
    fn reads_keys(&self) -> bool {
        matches!(self.served_by, ServedBy::FreshReplica | ServedBy::AnyReplica)
            && self.position.is_some()
    }

    /// Returns whether the cached map assigns the key to a different shard than the caller did.
    /// Only the replica's descriptor can show which is outdated.
    pub(super) fn differs_from(&self, map: &ShardMap) -> bool {
        let located = match (self.keyspace, self.ring.zip(self.position)) {
            (SYSTEM_KEYSPACE, _) => Some(map.meta().id),
            (_, Some((ring, position))) => Some(map.ring(ring).locate(Position(position)).id),
            (_, None) => map.shard(self.shard).map(|shard| shard.id),
        };
        located != Some(self.shard)
    }

    /// Returns whether a shard of this ring may serve the operation.
    pub(super) fn is_for_ring(&self, of_shard: RingId) -> bool {
        self.ring.is_none_or(|wanted| rings::may_serve(of_shard, wanted))
    }
}
