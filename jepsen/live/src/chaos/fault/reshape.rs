//! Kills a leader during a move, split or merge. The operation must still complete or roll back.

use std::time::Duration;

use coracle_client::admin::SplitAt;
use coracle_client::{Client, Error, ErrorKind, NodeId, ShardId};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::Instant;

use super::{InjectError, Installed};
use crate::chaos::target::{NODES, Target, zone_of};
use crate::testbed::Testbed;
use crate::testbed::moves::{Arcs, arcs, middle};

/// Range of the random delay before the kill; it spans the steps of an operation.
const WORK_MS: u64 = 1_000;
/// Time limit for retrying a request that conflicts with a shard map change.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// The operation during which a leader is killed.
#[derive(Clone, Copy)]
pub(super) enum Reshape {
    Move,
    Split,
    Merge,
}

/// Begins an operation, and kills the leader of its shard after a random time.
pub(super) async fn inject(
    testbed: &mut Testbed,
    target: &Target,
    kind: Reshape,
) -> Result<Installed, InjectError> {
    let mut rng = SeededRng::new(target.seed);
    let client = testbed.cluster.client().clone();
    let begun = Instant::now();
    let (shard, what) = loop {
        match kind.begin(&client, target, &mut rng).await {
            Ok(begun) => break begun,
            Err(BeginError::Conflict) if begun.elapsed() < RETRY_MAX => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(BeginError::Conflict) => {
                return Err("the shard map keeps changing".to_owned().into());
            }
            Err(BeginError::Failed(why)) => return Err(why.into()),
        }
    };
    let after = Duration::from_millis(rng.below(WORK_MS));
    tokio::time::sleep(after).await;
    let leader = testbed.cluster.leaders().await.get(&shard).map(|leads| leads.at);
    let leader = leader.unwrap_or(target.at);
    testbed.cluster.kill(leader)?;
    Installed::confirmed(format!("{what}; n{} killed after {after:.0?}", leader + 1))
}

enum BeginError {
    Conflict,
    Failed(String),
}

impl From<Error> for BeginError {
    fn from(error: Error) -> BeginError {
        match error.kind() {
            ErrorKind::Conflict => BeginError::Conflict,
            _ => BeginError::Failed(error.to_string()),
        }
    }
}

impl Reshape {
    /// Starts the operation. Returns its shard and a description once it is recorded.
    async fn begin(
        self,
        client: &Client,
        target: &Target,
        rng: &mut SeededRng,
    ) -> Result<(ShardId, String), BeginError> {
        let admin = client.admin();
        if let Reshape::Move = self {
            let holders = [&[target.at], &target.followers[..]].concat();
            // With two replicas in one zone, a zone failure would lose the majority.
            let is_apart = |from: usize, to: usize| {
                holders.iter().all(|at| *at == from || zone_of(*at) != zone_of(to))
            };
            let free = (0..NODES).filter(|at| !holders.contains(at));
            let moves: Vec<(usize, usize)> = free
                .flat_map(|to| holders.iter().map(move |from| (*from, to)))
                .filter(|(from, to)| is_apart(*from, *to))
                .collect();
            let Some((from, to)) = moves.get(rng.below(moves.len().max(1) as u64) as usize) else {
                return Err(BeginError::Failed("no move preserves zone diversity".to_owned()));
            };
            let (from, to) = (NodeId(*from as u64 + 1), NodeId(*to as u64 + 1));
            admin.move_replica(target.shard, from, to).await?;
            return Ok((target.shard, format!("shard {} from n{from} to n{to}", target.shard)));
        }
        let arcs = arcs(client).await.map_err(BeginError::Failed)?;
        let drawn = rng.below(arcs.len() as u64) as usize;
        let (shard, (start, end)) = arcs
            .iter()
            .nth(drawn)
            .map(|(id, arc)| (*id, *arc))
            .ok_or_else(|| BeginError::Failed("there are no shards".to_owned()))?;
        if let Reshape::Split = self {
            admin.split_shard(shard, SplitAt::Position(middle(start, end)), false).await?;
            return Ok((shard, format!("split of shard {shard}")));
        }
        let right = starting_at(&arcs, end).filter(|right| *right != shard);
        let right =
            right.ok_or_else(|| BeginError::Failed("there is only one shard".to_owned()))?;
        admin.merge_shards(shard, right, false).await.map_err(|error| match error.kind() {
            // A split or merge since the map was read has made the shards non-adjacent.
            ErrorKind::InvalidArgument => BeginError::Conflict,
            _ => error.into(),
        })?;
        Ok((shard, format!("merge of shards {shard} and {right}")))
    }
}

/// Returns the shard whose arc starts at `end`.
fn starting_at(arcs: &Arcs, end: u64) -> Option<ShardId> {
    arcs.iter().find(|(_, (start, _))| *start == end).map(|(shard, _)| *shard)
}
