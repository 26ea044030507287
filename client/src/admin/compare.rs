//! Provides the admin calls that compare a shard's replicas and rebuild one.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::v1;

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::{NodeId, ReplicaId, ShardId};

/// First and longest wait between requests for a comparison's result.
const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(1);

/// What a comparison says about a replica.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
#[non_exhaustive]
pub enum Verdict {
    /// It was not compared.
    Unknown,
    /// It equals the largest set of replicas.
    Equal,
    /// It differs from two or more replicas that agree.
    Differs,
    /// The replicas differ, and too few agree to tell which one is wrong.
    Disputed,
}

/// One replica in the result of a comparison.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
#[non_exhaustive]
pub struct ComparedReplica {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// The verdict. An earlier difference stands until all replicas have been compared.
    pub verdict: Verdict,
    /// Its live keys.
    pub keys: u64,
    /// In how many of the 256 slices of the keys it differs.
    pub slices_differing: u32,
    /// Why it was not compared this time.
    pub skipped: Option<String>,
}

/// The plan of a rebuild.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
#[non_exhaustive]
pub struct Rebuild {
    /// The shard.
    pub shard: ShardId,
    /// The replica that is replaced.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Approximate bytes of its state.
    pub state_bytes: u64,
    /// The nodes of the other working voters.
    pub remaining_nodes: Vec<NodeId>,
    /// The replica's latest verdict.
    pub verdict: Verdict,
}

impl Admin {
    /// Compares the replicas of a shard, and waits for the result. That takes as long as reading
    /// the shard at `storage.compare_rate`; the client's timeout limits only each request.
    pub async fn compare_replicas(&self, shard: ShardId) -> Result<Vec<ComparedReplica>, Error> {
        let (mut sequence, mut pause) = (0, POLL_MIN);
        let comparison = loop {
            let request = v1::CompareReplicasRequest { shard: shard.0, sequence };
            let response = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
                node.connection().admin().compare_replicas(request).await
            });
            let response = response.await?;
            if let Some(comparison) = response.comparison {
                break comparison;
            }
            sequence = response.sequence;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(POLL_MAX);
        };
        let from_wire = |replica: v1::ComparedReplica| ComparedReplica {
            shard,
            replica: ReplicaId(replica.replica),
            node: NodeId(replica.node),
            verdict: Verdict::from_wire(replica.verdict()),
            keys: replica.keys,
            slices_differing: replica.slices_differing,
            skipped: Some(replica.message).filter(|message| !message.is_empty()),
        };
        Ok(comparison.replicas.into_iter().map(from_wire).collect())
    }

    /// Plans to replace a shard's replica on a node, and changes nothing. Fails unless the other
    /// working voters are a majority.
    pub async fn plan_rebuild(&self, shard: ShardId, node: NodeId) -> Result<Rebuild, Error> {
        let request = v1::RebuildReplicaRequest {
            shard: shard.0,
            node: node.0,
            replica: 0,
            validate_only: true,
        };
        let response = self.call_any(Effect::Read, |via: Arc<Pipeline>| async move {
            via.connection().admin().rebuild_replica(request).await
        });
        let response = response.await?;
        Ok(Rebuild {
            shard,
            replica: ReplicaId(response.replica),
            node,
            state_bytes: response.state_bytes,
            verdict: Verdict::from_wire(response.verdict()),
            remaining_nodes: response.remaining_nodes.into_iter().map(NodeId).collect(),
        })
    }

    /// Checks the plan again, and marks its replica as damaged. The controller then replaces it.
    pub async fn rebuild_replica(&self, plan: &Rebuild) -> Result<(), Error> {
        let request = v1::RebuildReplicaRequest {
            shard: plan.shard.0,
            node: plan.node.0,
            replica: plan.replica.0,
            validate_only: false,
        };
        let response = self.call_any(Effect::Change, |via: Arc<Pipeline>| async move {
            via.connection().admin().rebuild_replica(request).await
        });
        response.await.map(drop)
    }
}

impl Verdict {
    fn from_wire(verdict: v1::ReplicaVerdict) -> Verdict {
        match verdict {
            v1::ReplicaVerdict::Unspecified => Verdict::Unknown,
            v1::ReplicaVerdict::Equal => Verdict::Equal,
            v1::ReplicaVerdict::Differs => Verdict::Differs,
            v1::ReplicaVerdict::Disputed => Verdict::Disputed,
        }
    }
}
