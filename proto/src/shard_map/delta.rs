//! Applies a delta to a shard map, and checks the result against the sender's sum. So a delta
//! yields the sender's map or an error, whatever the history of either copy.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::{META_SHARD, NodeId, ReplicaRole, RingId, Shard, ShardId, ShardMap, ShardMapError};
use crate::ring::Position;
use crate::{rings, v1};

/// Why a delta does not fit a map. The receiver then needs the whole map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    /// The delta is not one of the map's cluster.
    #[error("the delta of the shard map is for another cluster")]
    Cluster,
    /// The map is older than the delta's start.
    #[error("the delta starts at epoch {since}, but the shard map has epoch {have}")]
    Gap {
        /// The map's epoch.
        have: u64,
        /// The oldest epoch that the delta fits.
        since: u64,
    },
    /// The result is no valid map.
    #[error("the delta yields an invalid {0}")]
    Invalid(#[from] ShardMapError),
    /// The result is not the sender's map.
    #[error("the delta yields a shard map with another sum than the sender's")]
    Sum,
}

impl ShardMap {
    /// Returns the sender's map, with the leaders that the delta or this map names. Returns `None`
    /// if this map is the same or newer, so that only [`v1::MapDelta::all_leaders`] can be news.
    /// The delta may be untrusted.
    pub fn apply(&self, delta: &v1::MapDelta) -> Result<Option<ShardMap>, DeltaError> {
        let is_ours =
            |it: &&v1::ShardMap| it.cluster_id == self.cluster_id && it.hash_seed == self.hash_seed;
        let changed = delta.changed.as_ref().filter(is_ours).ok_or(DeltaError::Cluster)?;
        let (have, since) = (self.epoch.0, delta.since_epoch);
        if have < since {
            return Err(DeltaError::Gap { have, since });
        }
        // After a recovery, a copy can hold another map under the sender's epoch.
        let is_same = || self.has_own_fields_of(changed) && self.sum() == delta.sum;
        if have > changed.epoch || (have == changed.epoch && is_same()) {
            return Ok(None);
        }
        let mut wire = changed.clone();
        wire.shards.extend(self.shards_beside(changed));
        if !delta.lists_all {
            let ids: BTreeSet<u64> = changed.nodes.iter().map(|it| it.id).collect();
            let kept = self.nodes().filter(|it| !ids.contains(&it.id.0));
            wire.nodes.extend(kept.map(|it| it.to_proto()));
            let ids: BTreeSet<u32> = changed.keyspaces.iter().map(|it| it.id).collect();
            let kept = self.keyspaces().filter(|it| !ids.contains(&it.id.0));
            wire.keyspaces.extend(kept.map(|it| it.to_proto()));
        }
        let mut map = ShardMap::from_proto(&wire)?;
        if map.sum() != delta.sum {
            return Err(DeltaError::Sum);
        }
        for hint in &delta.leaders {
            map.learn_leader(ShardId(hint.shard), NodeId(hint.node), hint.term);
        }
        Ok(Some(map))
    }

    /// Returns a checksum of the shards, nodes and keyspaces, without leaders.
    ///
    /// Add no field to it: programs of different versions would then disagree, and send each other
    /// whole maps.
    pub fn sum(&self) -> u64 {
        let mut input = SumInput::default();
        input
            .numbers([self.shards.len(), self.nodes.len(), self.keyspaces.len()].map(|n| n as u64));
        for shard in self.all_shards() {
            let (start, count) = (shard.arc.map_or(0, |it| it.start().0), shard.replicas.len());
            input.numbers([shard.id.0, start, shard.epoch.0, shard.forming.into(), count as u64]);
            for it in &shard.replicas {
                let (votes, learns) =
                    (it.role == ReplicaRole::Voter, it.role == ReplicaRole::Learner);
                input.numbers([it.id.0, it.node.0, it.replaces.map_or(0, |id| id.0)]);
                input
                    .0
                    .extend([votes, learns, it.joining, it.becomes_voter, it.goes].map(u8::from));
            }
        }
        for it in self.nodes() {
            input.numbers([it.id.0, it.state as u64, it.join_nonce, it.weight.into()]);
            input.texts([&it.address, &it.peer_address, &it.http_address]);
            input.texts([&it.zone, &it.region, &it.version]);
        }
        for it in self.keyspaces() {
            let rule = match v1::EntityRule::from(it.rule).kind {
                Some(v1::entity_rule::Kind::Delimiter(byte)) => [1, byte],
                Some(v1::entity_rule::Kind::Prefix(len)) => [2, len],
                _ => [0, 0],
            };
            input.numbers(rule.map(u64::from));
            input.numbers([it.id.0.into(), it.history_ms, it.revision, it.fence]);
            input.numbers([it.retries_from_ms, it.readable_from, it.change_log_off.into()]);
            input.texts([&it.name]);
        }
        xxh3_64(&input.0)
    }

    /// Returns whether `other` has this map's fields, apart from its entries and what the sending
    /// node fills in.
    pub(super) fn has_own_fields_of(&self, other: &v1::ShardMap) -> bool {
        let other = v1::ShardMap {
            shards: Vec::new(),
            nodes: Vec::new(),
            keyspaces: Vec::new(),
            server_time_ms: self.server_time_ms,
            round_trip_ms: self.round_trip_ms,
            ..other.clone()
        };
        self.own_fields() == other
    }

    /// Returns the shards that `changed` does not replace, and whose ring it still has.
    fn shards_beside(&self, changed: &v1::ShardMap) -> Vec<v1::Shard> {
        let mut replaced: BTreeSet<u64> = changed.shards.iter().map(|it| it.id).collect();
        for shard in changed.shards.iter().filter(|it| it.id != META_SHARD.0) {
            // An end of 0 means 2⁶⁴.
            let (first, last) = (Position(shard.start), Position(shard.end.wrapping_sub(1)));
            let overlapped = self.ring(RingId(shard.ring)).between(first, last);
            replaced.extend(overlapped.iter().map(|it| it.id.0));
        }
        let stays = |it: &&Shard| {
            !replaced.contains(&it.id.0) && rings::ids(changed).any(|id| id == it.ring.0)
        };
        self.all_shards().filter(stays).map(Shard::to_proto).collect()
    }
}

impl v1::MapDelta {
    /// Returns the new leaders, including those of the changed shards.
    pub fn all_leaders(&self) -> impl Iterator<Item = v1::LeaderHint> {
        let shards = self.changed.iter().flat_map(|map| &map.shards);
        let led = shards.filter(|it| it.leader_node != 0).map(|it| v1::LeaderHint {
            shard: it.id,
            node: it.leader_node,
            term: it.leader_term,
        });
        led.chain(self.leaders.iter().copied())
    }
}

/// The bytes that [`ShardMap::sum`] hashes.
#[derive(Default)]
struct SumInput(Vec<u8>);

impl SumInput {
    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            self.0.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn texts<const N: usize>(&mut self, texts: [&String; N]) {
        for text in texts {
            self.numbers([text.len() as u64]);
            self.0.extend_from_slice(text.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests;
