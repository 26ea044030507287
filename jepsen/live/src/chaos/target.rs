//! Chooses the node and the shard that a fault of a campaign hits.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::ShardId;
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::Instant;

use super::health::RECOVERY_MAX;
use crate::cluster::process::Cluster;

/// Number of nodes: each shard has three replicas, so two nodes hold none of it.
pub(super) const NODES: usize = 5;
/// One injection in this many targets the meta group's leader.
const META_ONE_IN: u64 = 8;
const POLL: Duration = Duration::from_millis(50);

/// Target of an injection.
#[derive(Clone, Debug)]
pub(super) struct Target {
    /// The targeted shard.
    pub(super) shard: ShardId,
    /// Process index of the shard's leader.
    pub(super) at: usize,
    /// Process indexes of the other voters.
    pub(super) followers: Vec<usize>,
    /// Seed for the fault's own random choices.
    pub(super) seed: u64,
}

impl Target {
    /// Chooses the leader of one of `shards`, or occasionally of the meta group. The same seed
    /// gives the same choice, as far as the cluster's state allows.
    pub(super) async fn choose(
        cluster: &Cluster,
        rng: &mut SeededRng,
        shards: &BTreeSet<ShardId>,
    ) -> Result<Target, String> {
        let (seed, drawn, began) = (rng.next_u64(), rng.next_u64(), Instant::now());
        let meta = BTreeSet::from([ShardId(0)]);
        let shards = if rng.one_in(META_ONE_IN) { &meta } else { shards };
        loop {
            let leaders = cluster.leaders().await.into_iter();
            let leaders: Vec<_> = leaders.filter(|(shard, _)| shards.contains(shard)).collect();
            if !leaders.is_empty() {
                let (shard, leads) = leaders[(drawn % leaders.len() as u64) as usize];
                let followers = followers(cluster, shard, leads.at).await?;
                if !followers.is_empty() {
                    return Ok(Target { shard, at: leads.at, followers, seed });
                }
            }
            if began.elapsed() >= RECOVERY_MAX {
                return Err("no shard has a leader and followers".to_owned());
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Returns the zone that a node is configured with.
pub(super) fn zone_of(at: usize) -> usize {
    at % 3
}

async fn followers(cluster: &Cluster, shard: ShardId, leader: usize) -> Result<Vec<usize>, String> {
    let status = cluster.status(leader).await?;
    let group = status.groups.into_iter().find(|group| group.shard == shard);
    let members = group.map(|group| group.members).unwrap_or_default();
    let voters = members.iter().filter(|member| member.voter && member.node != status.node.id);
    // Node ids were assigned in address order.
    Ok(voters.map(|member| member.node.0 as usize - 1).collect())
}
