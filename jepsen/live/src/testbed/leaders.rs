//! Forces a change of leaders by killing a node.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::ShardId;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::process::{Cluster, Leader};

/// Wait for the vote embargo of a restarted node: twice the default lease.
const EMBARGO: Duration = Duration::from_secs(1);

/// Kills a leader's node and restarts it once its shards have new leaders.
pub(crate) async fn kill(
    cluster: &mut Cluster,
    before: &BTreeMap<ShardId, Leader>,
    random: &mut StdRng,
) -> Result<u64, String> {
    let all: Vec<&Leader> = before.iter().filter(|(id, _)| id.0 != 0).map(|(_, led)| led).collect();
    let victim = all.get(random.random_range(0..all.len().max(1))).ok_or("no leader")?.at;
    let led: BTreeMap<_, _> =
        before.iter().filter(|(_, leads)| leads.at == victim).map(|(id, at)| (*id, *at)).collect();
    cluster.kill(victim)?;
    cluster.wait_new_leaders(&led).await?;
    cluster.restart(victim)?;
    cluster.wait_restarted(victim).await?;
    tokio::time::sleep(EMBARGO).await;
    println!("n{} killed and restarted: {} shards changed leader", victim + 1, led.len());
    Ok(led.len() as u64)
}
