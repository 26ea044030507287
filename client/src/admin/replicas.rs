//! Provides the admin calls that list replicas and configure read replicas.

use std::sync::Arc;

use coracle_proto::v1;

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::{NodeId, ReplicaId, ShardId};

/// A replica as the shard map records it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReplicaPlace {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Whether it counts for the quorum.
    pub voter: bool,
    /// Whether the replica is still catching up.
    pub joining: bool,
    /// Whether this learner will be promoted to voter.
    pub becomes_voter: bool,
}

/// Desired number of read replicas per shard in one zone.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ReadReplicas {
    /// The zone. Empty means any node, in addition to the per-zone settings.
    pub zone: String,
    /// Read replicas per shard.
    pub learners: u32,
}

/// All replicas and the read replica settings.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Replicas {
    /// The settings.
    pub read_replicas: Vec<ReadReplicas>,
    /// All replicas, by shard as in the map.
    pub places: Vec<ReplicaPlace>,
}

/// A read replica to add or remove.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ReplicaChange {
    /// The shard.
    pub shard: ShardId,
    /// The node.
    pub node: NodeId,
    /// The replica, once it has an id.
    pub replica: Option<ReplicaId>,
}

/// Effect of a read replica setting.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ReadReplicasSet {
    /// Replicas that will be created.
    pub made: Vec<ReplicaChange>,
    /// Replicas that will be removed.
    pub removed: Vec<ReplicaChange>,
    /// Cases in which there will be fewer replicas than requested.
    pub warnings: Vec<String>,
}

impl Admin {
    /// Fetches all replicas and the read replica settings from any node.
    pub async fn replicas(&self) -> Result<Replicas, Error> {
        let map = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        let map = map.await?.map.unwrap_or_default();
        let place = |shard: ShardId, replica: &v1::Replica| ReplicaPlace {
            shard,
            replica: ReplicaId(replica.id),
            node: NodeId(replica.node),
            voter: replica.role() == v1::ReplicaRole::Voter,
            joining: replica.joining,
            becomes_voter: replica.becomes_voter,
        };
        let places = map.shards.iter().flat_map(|shard| {
            shard.replicas.iter().map(|replica| place(ShardId(shard.id), replica))
        });
        let rules = map.read_replicas.iter();
        let rule = |rule: &v1::ReadReplicas| ReadReplicas {
            zone: rule.zone.clone(),
            learners: rule.learners,
        };
        Ok(Replicas { read_replicas: rules.map(rule).collect(), places: places.collect() })
    }

    /// Sets the number of read replicas per shard in a zone. An empty zone means any node, in
    /// addition to the per-zone settings. Returns once the setting is recorded; replicas are
    /// created and removed afterwards. With `validate_only`, only reports the changes.
    pub async fn set_read_replicas(
        &self,
        zone: &str,
        learners: u32,
        validate_only: bool,
    ) -> Result<ReadReplicasSet, Error> {
        coracle_proto::limits::check_learners(learners.into())?;
        let call = |node: Arc<Pipeline>| {
            let zone = zone.to_owned();
            let request = v1::SetReadReplicasRequest { zone, learners, validate_only };
            async move { node.connection().admin().set_read_replicas(request).await }
        };
        let response = match validate_only {
            true => self.call_any(Effect::Read, call).await?,
            false => self.call_any(Effect::IdempotentChange, call).await?,
        };
        Ok(ReadReplicasSet {
            made: response.made.iter().map(ReplicaChange::from_wire).collect(),
            removed: response.removed.iter().map(ReplicaChange::from_wire).collect(),
            warnings: response.warnings,
        })
    }
}

impl ReplicaChange {
    fn from_wire(change: &v1::ReplicaChange) -> ReplicaChange {
        ReplicaChange {
            shard: ShardId(change.shard),
            node: NodeId(change.node),
            replica: (change.replica != 0).then_some(ReplicaId(change.replica)),
        }
    }
}
