//! Defines the cluster's records as one value, which decisions read and edit.

use std::collections::BTreeSet;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::{peer, rings, v1};

use crate::operations_record::{Operations, has_ended};

/// The records, as read at one version.
#[derive(Debug, Clone)]
pub struct RecordSet {
    /// Shards, nodes, keyspaces.
    pub map: v1::ShardMap,
    /// The next ids.
    pub ids: peer::IdCounters,
    /// Replicas that are out of the map but not yet destroyed.
    pub leaving: Vec<peer::LeavingReplica>,
    /// Operations and balancer settings.
    pub operations: Operations,
    /// The version of `map` that was read.
    pub version: u64,
}

impl RecordSet {
    /// Returns a ring's shards, and with those of `default` the meta group, which has its layout.
    pub fn groups_of(&self, ring: u64) -> impl Iterator<Item = &v1::Shard> + Clone {
        self.map.shards.iter().filter(move |shard| shard.ring == ring)
    }

    /// Returns the nodes in a ring's regions, and those with a replica of its groups. With one ring,
    /// these are all nodes.
    pub fn nodes_of(&self, ring: u64) -> impl Iterator<Item = &v1::Node> + Clone {
        let inside = rings::has_several(&self.map).then(|| {
            let mut inside = rings::nodes(&self.map, ring);
            let meta = self.groups_of(ring).filter(|shard| shard.id == 0);
            inside.extend(meta.flat_map(|meta| &meta.replicas).map(|replica| replica.node));
            inside
        });
        self.map
            .nodes
            .iter()
            .filter(move |it| inside.as_ref().is_none_or(|ids| ids.contains(&it.id)))
    }

    /// Returns the rings that have a replica on a node, or the only ring.
    pub fn rings_on(&self, node: u64) -> BTreeSet<u64> {
        if !rings::has_several(&self.map) {
            return BTreeSet::from([rings::DEFAULT]);
        }
        let is_there = |shard: &&v1::Shard| shard.replicas.iter().any(|it| it.node == node);
        self.map.shards.iter().filter(is_there).map(|shard| shard.ring).collect()
    }

    /// Returns the active operations that have work left in a ring. Only these make it wait, so that
    /// a ring that is cut off holds up no other. With one ring, these are all.
    pub fn active_in(&self, ring: u64) -> Vec<&v1::ClusterOperation> {
        let mut active: Vec<_> = self.operations.active().collect();
        if active.is_empty() || !rings::has_several(&self.map) {
            return active;
        }
        let shards: BTreeSet<u64> = self.groups_of(ring).map(|shard| shard.id).collect();
        active.retain(|operation| {
            shards_ahead(operation).any(|shard| shards.contains(&shard))
                || (operation.node != 0 && self.rings_on(operation.node).contains(&ring))
        });
        active
    }

    /// Returns the running and paused splits of a ring.
    pub(crate) fn splits_in(&self, ring: u64) -> Vec<&v1::ShardSplit> {
        self.active_in(ring).into_iter().filter_map(|operation| operation.split.as_ref()).collect()
    }

    /// Returns the lowest shard id that may still appear: that of a pending split's child, or the
    /// next unassigned one.
    fn first_new_shard(&self) -> u64 {
        let splits = self.operations.active_splits();
        let in_progress = splits.filter(|split| split.step() == v1::SplitStep::Split);
        in_progress.map(|split| split.child).fold(self.ids.next_shard, u64::min)
    }

    /// Gives an edited map its epoch, and validates it.
    pub fn begin_epoch(&mut self) -> Result<(), RecordsError> {
        self.map.epoch += 1;
        self.map.new_shards_from = self.first_new_shard();
        // An invalid map would block every later update too.
        ShardMap::check_new(&self.map).map_err(|error| RecordsError::Invalid(error.to_string()))
    }
}

/// Returns the shards of an operation's next steps. Its transfers follow all of its moves.
fn shards_ahead(operation: &v1::ClusterOperation) -> impl Iterator<Item = u64> {
    let moves = operation.moves.iter().filter(|step| !has_ended(step.state()));
    let has_moves = moves.clone().next().is_some();
    let transfers = operation.transfers.iter().filter(move |_| !has_moves);
    let split = operation.split.as_ref().map(|split| split.shard);
    let merge = operation.merge.as_ref().map(|merge| merge.left);
    moves.map(|step| step.shard).chain(transfers.map(|step| step.shard)).chain(split).chain(merge)
}

/// Failure to read or update the records.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RecordsError {
    /// This node does not hold, or does not lead, the meta group.
    #[error("this node does not lead the meta group")]
    NotLeader,
    /// There is no map yet.
    #[error("the cluster has no map yet")]
    NoMap,
    /// The change does not apply to the current records.
    #[error("{0}")]
    Refused(String),
    /// The result would be an invalid shard map, which every node would reject.
    #[error("{0}")]
    Invalid(String),
    /// The meta group could not be read, or rejected the write.
    #[error("the meta group: {0}")]
    Unavailable(String),
    /// The write was proposed, and its outcome is unknown.
    #[error("the meta group has not answered: {0}")]
    Unknown(String),
}

impl From<RecordsError> for Fault {
    fn from(error: RecordsError) -> Fault {
        let reason = match error {
            RecordsError::Refused(_) => Reason::Conflict,
            RecordsError::Invalid(_) => Reason::InvalidArgument,
            RecordsError::Unknown(_) => Reason::OutcomeUnknown,
            RecordsError::NotLeader | RecordsError::NoMap | RecordsError::Unavailable(_) => {
                Reason::NoQuorum
            }
        };
        Fault::new(reason, error.to_string())
    }
}

/// Returns whether the map records a replica as a voter.
pub fn is_voter(replica: &v1::Replica) -> bool {
    replica.role() == v1::ReplicaRole::Voter
}

#[cfg(test)]
mod tests {
    use v1::{OperationState, SplitStep};

    use super::*;

    #[test]
    fn child_of_a_running_split_may_still_appear() {
        let first = |state: OperationState, step: SplitStep| {
            let split = v1::ShardSplit { child: 7, step: step.into(), ..Default::default() };
            let split = v1::ClusterOperation {
                state: state.into(),
                split: Some(split),
                ..Default::default()
            };
            let records = RecordSet {
                map: v1::ShardMap::default(),
                ids: peer::IdCounters { next_shard: 9, ..Default::default() },
                leaving: Vec::new(),
                operations: Operations { list: vec![split], ..Operations::default() },
                version: 1,
            };
            records.first_new_shard()
        };
        assert_eq!(first(OperationState::Running, SplitStep::Split), 7);
        assert_eq!(first(OperationState::Paused, SplitStep::Split), 7);
        assert_eq!(first(OperationState::Running, SplitStep::Plan), 9, "id 7 was abandoned");
        assert_eq!(first(OperationState::Done, SplitStep::Done), 9, "it is in the map, or gone");
    }
}
