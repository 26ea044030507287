//! Checks whether a cluster has recovered from a fault, and restarts the nodes that have exited.

use std::time::Duration;

use coracle_client::admin::NodeStatus;
use tokio::time::Instant;

use crate::cluster::process::{Cluster, http_get};
use crate::testbed::moves;

/// Deadline for recovery after a fault is healed; missing it is a violation.
pub(super) const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// Longer deadline for operations in progress: on a busy machine, a merge is attempted five times
/// with growing backoff.
const WORK_MAX: Duration = Duration::from_secs(150);
/// Maximum node exits during recovery, if the fault allows any.
const EXITS_MAX: u32 = 4;
/// Maximum time since a replica's last contact; every heartbeat renews it.
const CONTACT_MAX: Duration = Duration::from_millis(500);
/// Maximum replication lag in entries; allows for entries in flight.
const LAG_MAX: u64 = 100;
const POLL: Duration = Duration::from_millis(50);

/// Starts every node that is not running.
pub(super) fn start_all(cluster: &mut Cluster) -> Result<(), String> {
    for at in 0..cluster.len() {
        if cluster.exit_reason(at).is_some() {
            cluster.kill(at)?;
        }
        if !cluster.is_running(at) {
            cluster.restart(at)?;
        }
    }
    Ok(())
}

/// Waits until every node is ready and every replica is in place and knows its leader. If exits
/// are allowed, restarts exited nodes as a supervisor would.
pub(super) async fn wait_healthy(cluster: &mut Cluster, may_exit: bool) -> Result<(), String> {
    let (began, mut exits) = (Instant::now(), 0);
    // An operation may use up the time, and end just before something harmless is seen.
    let mut earlier = String::new();
    loop {
        let (why, within) = match health_problem(cluster, 0..cluster.len()).await {
            None => return Ok(()),
            Some(Unhealthy::Degraded(why)) => (why + &earlier, RECOVERY_MAX),
            Some(Unhealthy::Busy(why)) => {
                earlier = format!("; at {:.0?}, it was busy with: {why}", began.elapsed());
                (why, WORK_MAX)
            }
        };
        if let Some(why) = (0..cluster.len()).find_map(|at| exit_reason(cluster, at)) {
            start_all(cluster)?;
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
