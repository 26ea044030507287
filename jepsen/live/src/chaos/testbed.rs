//! Builds the testbed: the nodes with their network, disks and clocks. Chooses the target of a
//! fault and checks for recovery. The faults are in `fault`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::admin::NodeStatus;
use coracle_client::{Client, ShardId};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::Instant;

use super::clock::FakeClock;
use super::disk::{self, Disk};
use super::net::{self, TestNet};
use crate::cluster::process::{Cluster, NodeEnv, Setup, http_get};
use crate::testbed::moves;

/// Number of nodes: each shard has three replicas, so two nodes hold none of it.
pub(super) const NODES: usize = 5;
const SHARDS: u32 = 4;
/// Deadline for recovery after a fault is healed; missing it is a violation.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// Longer deadline for operations in progress: on a busy machine, a merge is attempted five times
/// with growing backoff.
const WORK_MAX: Duration = Duration::from_secs(150);
/// One injection in this many targets the meta group's leader.
const META_ONE_IN: u64 = 8;
/// Maximum node exits during recovery, if the fault allows any.
const EXITS_MAX: u32 = 4;
/// Maximum time since a replica's last contact; every heartbeat renews it.
const CONTACT_MAX: Duration = Duration::from_millis(500);
/// Maximum replication lag in entries; allows for entries in flight.
const LAG_MAX: u64 = 100;
const POLL: Duration = Duration::from_millis(50);

/// Returns the zone that a node is configured with.
pub(super) fn zone_of(at: usize) -> usize {
    at % 3
}

/// Creates a client in one of the nodes' zones.
pub(super) fn client(cluster: &Cluster, name: &str, number: u32) -> Result<Client, String> {
    builder(cluster, name, number).connect_lazy().map_err(|error| error.to_string())
}

/// Returns the builder of such a client.
pub(super) fn builder(cluster: &Cluster, name: &str, number: u32) -> coracle_client::Builder {
    let builder = Client::builder().seeds(cluster.addresses()).name(name);
    // Longer than any failover: a timed-out write has an unknown outcome, which weakens the
    // checkers.
    let builder = builder.operation_timeout(Duration::from_secs(20));
    builder.zone(format!("z{}", number % 3))
}

/// The cluster under test with its network, disks and clocks.
pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    pub(super) net: TestNet,
    pub(super) disks: Vec<Disk>,
    pub(super) clocks: Vec<FakeClock>,
}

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

impl Testbed {
    /// Creates the disks and clocks and bootstraps a cluster. Writes only under `dir`.
    pub(super) async fn build(
        dir: &Path,
        net: TestNet,
        program: Option<PathBuf>,
        settings: &[String],
    ) -> Result<Testbed, String> {
        let (mut disks, mut clocks, mut envs) = (Vec::new(), Vec::new(), Vec::new());
        for at in 0..NODES {
            let name = format!("n{}", at + 1);
            let disk = Disk::make(dir, &name, disk::BYTES)?;
            let clock = FakeClock::make(dir.join(&name).with_extension("clock"))?;
            envs.push(NodeEnv {
                address: net::address(at),
                dir: disk.folder().join("data"),
                log: dir.join(&name).with_extension("log"),
                wrapper: [net.wrapper(at), clock.wrapper()].concat(),
            });
            disks.push(disk);
            clocks.push(clock);
        }
        let mut text = vec![
            "listen.insecure=true".to_owned(),
            "observability.log_filter=info,openraft=warn".to_owned(),
        ];
        text.extend(settings.iter().cloned());
        let setup = Setup {
            program,
            nodes: NODES,
            shards: SHARDS,
            settings: text,
            envs,
            ..Setup::default()
        };
        Ok(Testbed { cluster: Cluster::start_with(setup).await?, net, disks, clocks })
    }

    /// Chooses the leader of one of `shards`, or occasionally of the meta group. The same seed
    /// gives the same choice, as far as the cluster's state allows.
    pub(super) async fn target(
        &self,
        rng: &mut SeededRng,
        shards: &BTreeSet<ShardId>,
    ) -> Result<Target, String> {
        let (seed, drawn, began) = (rng.next_u64(), rng.next_u64(), Instant::now());
        let meta = BTreeSet::from([ShardId(0)]);
        let shards = if rng.one_in(META_ONE_IN) { &meta } else { shards };
        loop {
            let leaders = self.cluster.leaders().await.into_iter();
            let leaders: Vec<_> = leaders.filter(|(shard, _)| shards.contains(shard)).collect();
            if !leaders.is_empty() {
                let (shard, leads) = leaders[(drawn % leaders.len() as u64) as usize];
                let followers = self.followers(shard, leads.at).await?;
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

    async fn followers(&self, shard: ShardId, leader: usize) -> Result<Vec<usize>, String> {
        let status = self.cluster.status(leader).await?;
        let group = status.groups.into_iter().find(|group| group.shard == shard);
        let members = group.map(|group| group.members).unwrap_or_default();
        let voters = members.iter().filter(|member| member.voter && member.node != status.node.id);
        // Node ids were assigned in address order.
        Ok(voters.map(|member| member.node.0 as usize - 1).collect())
    }

    /// Returns all nodes except `at`.
    pub(super) fn others(&self, at: usize) -> Vec<usize> {
        (0..NODES).filter(|other| *other != at).collect()
    }

    /// Starts every node that is not running.
    pub(super) fn start_all(&mut self) -> Result<(), String> {
        for at in 0..NODES {
            if self.cluster.exit_reason(at).is_some() {
                self.cluster.kill(at)?;
            }
            if !self.cluster.is_running(at) {
                self.cluster.restart(at)?;
            }
        }
        Ok(())
    }

    /// Returns a one-line reason if the node has exited on its own.
    pub(super) fn exit_reason(&mut self, at: usize) -> Option<String> {
        exit_reason(&mut self.cluster, at)
    }

    /// Waits until every node is ready and every replica is in place and knows its leader. If exits
    /// are allowed, restarts exited nodes as a supervisor would.
    pub(super) async fn wait_healthy(&mut self, may_exit: bool) -> Result<(), String> {
        let (began, mut exits) = (Instant::now(), 0);
        // An operation may use up the time, and end just before something harmless is seen.
        let mut earlier = String::new();
        loop {
            let (why, within) = match health_problem(&self.cluster, 0..NODES).await {
                None => return Ok(()),
                Some(Unhealthy::Degraded(why)) => (why + &earlier, RECOVERY_MAX),
                Some(Unhealthy::Busy(why)) => {
                    earlier = format!("; at {:.0?}, it was busy with: {why}", began.elapsed());
                    (why, WORK_MAX)
                }
            };
            if let Some(why) = (0..NODES).find_map(|at| self.exit_reason(at)) {
                self.start_all()?;
                exits += 1;
                if !may_exit {
                    return Err(why);
                }
                if exits > EXITS_MAX {
                    return Err(format!("crash loop: {why}"));
                }
            }
            if began.elapsed() >= within {
                return Err(format!("still unhealthy after {within:?}: {why}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Returns a one-line reason if the node has exited on its own.
pub(super) fn exit_reason(cluster: &mut Cluster, at: usize) -> Option<String> {
    let text = cluster.exit_reason(at)?;
    let errors: Vec<&str> = text.lines().filter(|line| line.contains("ERROR")).collect();
    let last = errors.last().copied().or(text.lines().last()).unwrap_or_default();
    Some(format!("n{} exited on its own: {last}", at + 1))
}

/// The reason a cluster is not healthy yet.
pub(super) enum Unhealthy {
    /// A node or a shard is degraded.
    Degraded(String),
    /// An operation is still in progress.
    Busy(String),
}

impl From<Unhealthy> for String {
    fn from(health_problem: Unhealthy) -> String {
        let (Unhealthy::Degraded(why) | Unhealthy::Busy(why)) = health_problem;
        why
    }
}

/// Returns the first health problem of `nodes` or of any shard.
pub(super) async fn health_problem(
    cluster: &Cluster,
    nodes: impl IntoIterator<Item = usize>,
) -> Option<Unhealthy> {
    if let Some(why) = node_problem(cluster, nodes).await {
        return Some(Unhealthy::Degraded(why));
    }
    let admin = cluster.client().admin();
    let (map, work) = match (admin.map().await, admin.operations().await) {
        (Ok(map), Ok(work)) => (map, work),
        (Err(error), _) | (_, Err(error)) => return Some(Unhealthy::Degraded(error.to_string())),
    };
    if let Some(operation) = work.operations.iter().find(|known| !known.has_ended()) {
        return Some(Unhealthy::Busy(moves::line(operation)));
    }
    let voters = |shard: &&coracle_client::topology::Shard| {
        shard.replicas.iter().filter(|replica| replica.voter).count() != map.voters_wanted
            || shard.replicas.iter().any(|replica| replica.joining || replica.goes)
    };
    let shard = map.shards.iter().find(voters)?;
    Some(Unhealthy::Degraded(format!("shard {} is not fully replicated", shard.id)))
}

/// Returns the first health problem of `nodes`.
async fn node_problem(cluster: &Cluster, nodes: impl IntoIterator<Item = usize>) -> Option<String> {
    for at in nodes {
        let name = format!("n{}", at + 1);
        if let Err(why) = http_get(cluster.http(at), "/readyz").await {
            return Some(format!("{name} is not ready: {why}"));
        }
        match cluster.status(at).await {
            Err(why) => return Some(why),
            Ok(status) => {
                if let Some(replica) = status.recovering.first() {
                    return Some(format!("{name} recovers {replica}"));
                }
                if let Some(group) = status.groups.iter().find(|group| group.leader.is_none()) {
                    return Some(format!("{name} knows no leader of shard {}", group.shard));
                }
                if let Some(why) = lagging_replica(&status) {
                    return Some(why);
                }
            }
        }
    }
    None
}

/// Finds an unreachable or lagging replica in the groups that this node leads. Connections take a
/// moment to recover from a fault; until then, the next fault would hit a group without redundancy.
fn lagging_replica(status: &NodeStatus) -> Option<String> {
    let led = status.groups.iter().filter(|group| group.role == "leader");
    let mut members =
        led.flat_map(|group| group.members.iter().map(move |member| (group.shard, member)));
    let (shard, member) = members.find(|(_, member)| {
        let silent = member.heard.is_none_or(|contact| contact > CONTACT_MAX);
        member.node != status.node.id && (silent || member.lag_entries > LAG_MAX)
    })?;
    Some(format!("n{} lags behind in shard {shard}: {member:?}", member.node))
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // Always thaw: a process blocked on a frozen disk cannot even be killed.
        for disk in &self.disks {
            disk.thaw();
        }
    }
}
