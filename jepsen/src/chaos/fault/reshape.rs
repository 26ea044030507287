//! Kills a leader during a move, split or merge. The operation must still complete or roll back.

use std::time::Duration;

use coracle_client::admin::SplitAt;
use coracle_client::{Client, Error, ErrorKind, NodeId, ShardId};
use coracle_storage::fs::faulty::Dice;
use tokio::time::Instant;

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::site::{NODES, Site, Target, zone_of};
use crate::measure::moves::{Arcs, arcs, middle};

/// Range of the random delay before the kill; it spans the steps of an operation.
const WORK_MS: u64 = 1_000;
/// Time limit for retrying a request that conflicts with a shard map change.
const PATIENCE: Duration = Duration::from_secs(10);

enum What {
    Move,
    Split,
    Merge,
}

struct Reshape(What);

pub(super) fn moves() -> Box<dyn Fault> {
    Box::new(Reshape(What::Move))
}

pub(super) fn split() -> Box<dyn Fault> {
    Box::new(Reshape(What::Split))
}

pub(super) fn merge() -> Box<dyn Fault> {
    Box::new(Reshape(What::Merge))
}

impl Fault for Reshape {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let mut dice = Dice::new(target.luck);
            let client = site.cluster.client().clone();
            let begun = Instant::now();
            let (shard, what) = loop {
                match self.begin(&client, target, &mut dice).await {
                    Ok(begun) => break begun,
                    Err(Begin::Conflict) if begun.elapsed() < PATIENCE => {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    Err(Begin::Conflict) => {
                        return Err("the shard map keeps changing".to_owned().into());
                    }
                    Err(Begin::Failed(why)) => return Err(why.into()),
                }
            };
            let after = Duration::from_millis(dice.below(WORK_MS));
            tokio::time::sleep(after).await;
            let leader = site.cluster.leaders().await.get(&shard).map(|leads| leads.at);
            let leader = leader.unwrap_or(target.at);
            site.cluster.kill(leader)?;
            Installed::by(format!("{what}; n{} killed after {after:.0?}", leader + 1))
        })
    }

    fn heal<'a>(&'a mut self, _: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

enum Begin {
    Conflict,
    Failed(String),
}

impl From<Error> for Begin {
    fn from(error: Error) -> Begin {
        match error.kind() {
            ErrorKind::Conflict => Begin::Conflict,
            _ => Begin::Failed(error.to_string()),
        }
    }
}

impl Reshape {
    /// Starts the operation. Returns its shard and a description once it is recorded.
    async fn begin(
        &self,
        client: &Client,
        target: &Target,
        dice: &mut Dice,
    ) -> Result<(ShardId, String), Begin> {
        let admin = client.admin();
        if let What::Move = self.0 {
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
            let Some((from, to)) = moves.get(dice.below(moves.len().max(1) as u64) as usize) else {
                return Err(Begin::Failed("no move preserves zone diversity".to_owned()));
            };
            let (from, to) = (NodeId(*from as u64 + 1), NodeId(*to as u64 + 1));
            admin.move_replica(target.shard, from, to).await?;
            return Ok((target.shard, format!("shard {} from n{from} to n{to}", target.shard)));
        }
        let arcs = arcs(client).await.map_err(Begin::Failed)?;
        let drawn = dice.below(arcs.len() as u64) as usize;
        let (shard, (start, end)) = arcs
            .iter()
            .nth(drawn)
            .map(|(id, arc)| (*id, *arc))
            .ok_or_else(|| Begin::Failed("there are no shards".to_owned()))?;
        if let What::Split = self.0 {
            admin.split_shard(shard, SplitAt::Position(middle(start, end)), false).await?;
            return Ok((shard, format!("split of shard {shard}")));
        }
        let right = behind(&arcs, end).filter(|right| *right != shard);
        let right = right.ok_or_else(|| Begin::Failed("there is only one shard".to_owned()))?;
        admin.merge_shards(shard, right, false).await.map_err(|error| match error.kind() {
            // A split or merge since the map was read has made the shards non-adjacent.
            ErrorKind::InvalidArgument => Begin::Conflict,
            _ => error.into(),
        })?;
        Ok((shard, format!("merge of shards {shard} and {right}")))
    }
}

/// Returns the shard whose arc starts at `end`.
fn behind(arcs: &Arcs, end: u64) -> Option<ShardId> {
    arcs.iter().find(|(_, (start, _))| *start == end).map(|(shard, _)| *shard)
}
