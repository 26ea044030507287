//! Asks the cluster what it can lose, as an operator, a rollout and an autoscaler do: with the real
//! `coracle status`, and by HTTP.

use std::time::Duration;

use coracle_proto::shard_map::ReplicaId;
use coracle_storage_env::fs::faulty::SeededRng;
use serde::Deserialize;
use tokio::time::sleep;

use super::Story;
use super::world::{MACHINES, World};

const NODES: &str = "nodes that status spares";
const ZONE: &str = "zone that status spares";
const REGION: &str = "region that status spares";
const PROBED: &str = "node whose probes pass";
const UNWANTED: &str = "nodes that are not wanted";

/// The names under which reports count the claims that were tested.
pub const CLAIMS: [&str; 5] = [NODES, ZONE, REGION, PROBED, UNWANTED];

/// The longest pause before a question. Most are shorter, because small shards move in a moment.
const PAUSE_MS_MAX: u64 = 1_600;

/// Who makes a claim.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Source {
    /// `coracle status` names nodes, a zone or a region that may be lost.
    Status,
    /// If `/readyz?strict` passes on all nodes, one of them may stop.
    Probe,
    /// The nodes beyond the wanted number of `/scale` may be removed.
    Scale,
}

/// Machines that the cluster says it can lose together.
pub(super) struct Claim {
    /// One of [`CLAIMS`].
    pub(super) name: &'static str,
    pub(super) machines: Vec<usize>,
}

/// The fault tolerance in the JSON of `coracle status`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    pub(super) nodes_to_lose: usize,
    zone_to_lose: bool,
    survives: String,
}

impl Source {
    pub(super) fn draw(world: World, rng: &mut SeededRng) -> Source {
        match rng.below(6) {
            0..2 => Source::Probe,
            2 if world == World::Zones => Source::Scale,
            _ => Source::Status,
        }
    }
}

impl Story<'_> {
    /// Asks at random moments, and returns the first claim. A shrink gets time to empty its nodes.
    pub(super) async fn wait_for_claim(&self, source: Source) -> Result<Option<Claim>, String> {
        for _ in 0..if source == Source::Scale { 50 } else { 5 } {
            sleep(Duration::from_millis(self.below(PAUSE_MS_MAX >> self.below(4)))).await;
            let before = (self.voters(), self.changing_replicas());
            let claim = match source {
                Source::Status => self.status().await.ok().and_then(|it| self.spared(&it)),
                Source::Probe => {
                    let claim = |()| Claim { name: PROBED, machines: self.draw_victims(1) };
                    self.all_probes_pass().await.ok().map(claim)
                }
                Source::Scale => self.unwanted().await?,
            };
            // An answer may take seconds, and says nothing about later voters.
            if claim.is_some() && (self.voters(), self.changing_replicas()) == before {
                return Ok(claim);
            }
        }
        Ok(None)
    }

    /// Returns the replicas that are about to gain or lose a vote. The map announces that before
    /// the group changes its voters, and shows the new voters only afterwards.
    fn changing_replicas(&self) -> Vec<ReplicaId> {
        let Some(map) = self.map() else { return Vec::new() };
        let replicas = map.all_shards().flat_map(|shard| &shard.replicas);
        replicas.filter(|it| it.goes || it.becomes_voter).map(|it| it.id).collect()
    }

    /// Draws one of the losses that a status allows.
    fn spared(&self, status: &Status) -> Option<Claim> {
        let victim = *self.draw_victims(1).first()?;
        let (name, machines) = match self.below(3) {
            0.. if status.nodes_to_lose == 0 && !status.zone_to_lose => return None,
            1.. if status.survives == "region" => (REGION, self.world.domain(victim)),
            1.. if status.zone_to_lose => (ZONE, self.world.zone(victim)),
            _ => (NODES, self.draw_victims(status.nodes_to_lose)),
        };
        (!machines.is_empty()).then_some(Claim { name, machines })
    }

    /// Returns the nodes beyond the wanted number. Fails if one of them still has a voter.
    async fn unwanted(&self) -> Result<Option<Claim>, String> {
        let before = self.voting_machines();
        let Some(wanted) = self.wanted().await else { return Ok(None) };
        // The answer held at some moment between the two looks.
        if let Some(slot) = before.intersection(&self.voting_machines()).find(|it| **it >= wanted) {
            let rule = "the wanted number excludes no node with a replica";
            return Err(format!("{rule}: {wanted} are wanted, but slot {slot} has one"));
        }
        let machines: Vec<usize> = (wanted..self.pods.get()).collect();
        Ok((!machines.is_empty()).then_some(Claim { name: UNWANTED, machines }))
    }

    /// Draws running machines with voters. It mostly spares the ends of broken links, because they
    /// are then left to find a majority.
    fn draw_victims(&self, count: usize) -> Vec<usize> {
        let (cut, spares_ends) = (self.cut.borrow(), self.below(4) > 0);
        let voting = self.voting_machines().into_iter();
        let running = voting.filter(|at| self.run.cluster.node(*at).is_some());
        let mut drawn: Vec<(bool, u64, usize)> =
            running.map(|at| (spares_ends && cut.contains(&at), self.below(1 << 32), at)).collect();
        drawn.sort_unstable();
        drawn.into_iter().take(count).map(|(.., at)| at).collect()
    }

    /// Runs `coracle status`, which prints its result also if it finds a problem.
    pub(super) async fn status(&self) -> Result<Status, String> {
        let addresses: Vec<String> =
            (0..self.pods.get()).map(|at| self.run.cluster.client_address(at)).collect();
        let line = format!("status -o json --endpoints {}", addresses.join(","));
        let printed = self.operator.output_of(&line).await;
        let status: Status = serde_json::from_str(&printed.data)
            .map_err(|error| format!("coracle {line}: {error}: {}", printed.messages))?;
        self.run.trace.event(format_args!("{status:?}"));
        Ok(status)
    }

    /// Fails unless the strict probe passes on every machine that should run a node.
    pub(super) async fn all_probes_pass(&self) -> Result<(), String> {
        let probes = (0..self.pods.get()).map(|at| self.run.cluster.http_get(at, "/readyz?strict"));
        futures_util::future::join_all(probes).await.into_iter().try_for_each(|it| it.map(drop))
    }

    /// Asks a random node for the wanted number, as the chart's Service does.
    pub(super) async fn wanted(&self) -> Option<usize> {
        if self.world != World::Zones {
            return None;
        }
        let body = self
            .run
            .cluster
            .http_get(self.below(self.pods.get() as u64) as usize, "/scale")
            .await
            .ok()?;
        let sizes: serde_json::Value = serde_json::from_str(&body).ok()?;
        Some((sizes["wanted"].as_u64()? as usize).min(MACHINES))
    }
}
