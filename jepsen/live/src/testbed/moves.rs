//! Provides helpers for tests of replica moves: waits for operations, checks shard map invariants,
//! and finds orphaned replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use coracle_client::admin::{
    BalancingChange, ClusterOperation, OperationId, OperationState, Plan, PlanOptions, SplitAt,
};
use coracle_client::topology::Shard;
use coracle_client::{Client, ClusterMap, ErrorKind, NodeId, ShardId};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::cluster::process::{Cluster, http_get};

pub use coracle_jepsen_check::epilogue::middle;

/// Polling interval.
const POLL: Duration = Duration::from_millis(100);
/// Interval between progress lines of an operation.
const PROGRESS: Duration = Duration::from_secs(5);
/// Timeout for operations and other background work.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which the shard map must be unchanged to count as settled; longer than a failpoint
/// delays a recorded step from reaching the nodes.
const STABLE_FOR: Duration = Duration::from_secs(1);
/// Maximum lag of a replica that counts as caught up.
const LAG_MAX: u64 = 500;
/// Interval between checks of the shard map invariants.
const MAP_POLL: Duration = Duration::from_millis(50);

/// Metric for the snapshot bytes that a node has sent.
pub(crate) const SNAPSHOT_BYTES: &str = "coracle_snapshot_sent_bytes_total";

/// The nodes that hold each shard's voters.
pub type Placement = BTreeMap<ShardId, BTreeSet<NodeId>>;

/// Returns the voter placement of a shard map.
pub fn placement(map: &ClusterMap) -> Placement {
    let voters = |shard: &Shard| {
        let voters = shard.replicas.iter().filter(|replica| replica.voter);
        voters.map(|replica| replica.node).collect()
    };
    map.shards.iter().map(|shard| (shard.id, voters(shard))).collect()
}

/// Lists violations of the shard map invariants: the arcs tile the ring, a shard has at most one
/// replica per node, and replica ids are unique.
pub fn violations(map: &ClusterMap) -> Vec<String> {
    let mut violations = Vec::new();
    let mut arcs: Vec<(u64, u64)> =
        map.shards.iter().filter(|s| s.id.0 != 0).map(|s| (s.start, s.end)).collect();
    arcs.sort_unstable();
    let whole = arcs.len() == 1 && arcs[0].0 == arcs[0].1;
    for (at, (start, end)) in arcs.iter().enumerate() {
        let next = arcs.get(at + 1).map_or(arcs[0].0, |next| next.0);
        if *end != next && !whole {
            violations
                .push(format!("the arc from {start:016x} ends at {end:016x}, next {next:016x}"));
        }
    }
    let mut ids = BTreeSet::new();
    for shard in &map.shards {
        let nodes: BTreeSet<NodeId> = shard.replicas.iter().map(|replica| replica.node).collect();
        if nodes.len() < shard.replicas.len() {
            violations.push(format!("shard {} has two replicas on a node", shard.id));
        }
        if shard.replicas.iter().any(|replica| !ids.insert(replica.id)) {
            violations.push(format!("shard {} has a duplicate replica id", shard.id));
        }
    }
    violations
}

/// Background task that checks every node's shard map.
pub struct MapWatch {
    stop: watch::Sender<bool>,
    watching: JoinHandle<(u64, BTreeSet<String>)>,
}

impl MapWatch {
    /// Starts the task. It has its own client, so that its requests do not affect the load.
    pub fn start(cluster: &Cluster) -> Result<MapWatch, String> {
        let builder = Client::builder().seeds(cluster.addresses()).name("coracle-jepsen-map");
        let client = builder.connect_lazy().map_err(|error| error.to_string())?;
        let (stop, stopped) = watch::channel(false);
        let watching = tokio::spawn(async move {
            let (mut checks, mut found) = (0, BTreeSet::new());
            while !*stopped.borrow() {
                tokio::time::sleep(MAP_POLL).await;
                for node in client.admin().cached_map().nodes {
                    let Ok(map) = client.admin().map_of(&node.address).await else { continue };
                    checks += 1;
                    found.extend(violations(&map));
                }
            }
            (checks, found)
        });
        Ok(MapWatch { stop, watching })
    }

    /// Stops the task and returns the number of maps checked and the violations.
    pub async fn stop(self) -> Result<(u64, BTreeSet<String>), String> {
        self.stop.send_replace(true);
        self.watching.await.map_err(|error| error.to_string())
    }
}

/// Disables automatic moves and splits.
pub async fn disable_balancer(client: &Client) -> Result<(), String> {
    set_balancing(client, BalancingChange { automatic: Some(false), ..BalancingChange::default() })
        .await
}

/// Changes the balancing settings.
pub async fn set_balancing(client: &Client, change: BalancingChange) -> Result<(), String> {
    let set = client.admin().set_balancing(change).await;
    set.map(drop).map_err(|error| format!("set balancing: {error}"))
}

/// Waits for a rebalance plan that has at least one move.
pub async fn wait_for_plan(client: &Client) -> Result<Plan, String> {
    let began = Instant::now();
    loop {
        let plan = client.admin().plan_rebalance(&PlanOptions::default()).await;
        let plan = plan.map_err(|error| format!("plan: {error}"))?;
        if !plan.moves.is_empty() {
            println!("        {}", plan_line(&plan));
            return Ok(plan);
        }
        if began.elapsed() >= TIMEOUT / 5 {
            return Err(format!("there is nothing to move: {:?}", plan.stalled));
        }
        tokio::time::sleep(POLL).await;
    }
}

fn plan_line(plan: &Plan) -> String {
    format!(
        "plan for epoch {}: {} moves (at least {}), {} leaders, {:.1} MiB, about {:?}",
        plan.epoch,
        plan.moves.len(),
        plan.moves_min,
        plan.transfers.len(),
        plan.bytes as f64 / f64::from(1 << 20),
        plan.estimate
    )
}

/// The arc of each shard.
pub type Arcs = BTreeMap<ShardId, (u64, u64)>;

/// Returns the current arcs.
pub async fn arcs(client: &Client) -> Result<Arcs, String> {
    let map = client.admin().map().await.map_err(|error| error.to_string())?;
    let shards = map.shards.iter().filter(|shard| shard.id.0 != 0);
    Ok(shards.map(|shard| (shard.id, (shard.start, shard.end))).collect())
}

/// Splits a shard.
pub async fn split(client: &Client, shard: ShardId, at: SplitAt) -> Result<(), String> {
    let admin = client.admin();
    let begun = retry_conflicts(|| admin.split_shard(shard, at, false)).await;
    let begun = begun.map_err(|error| format!("split shard {shard}: {error}"))?;
    let operation = begun.operation.ok_or("split returned no operation")?;
    done(client, operation.id).await
}

/// Splits a shard at the midpoint of its arc, which roughly halves its hashed keys.
pub async fn halve(client: &Client, shard: ShardId) -> Result<(), String> {
    let arcs = arcs(client).await?;
    let (start, end) = *arcs.get(&shard).ok_or_else(|| format!("shard {shard} is gone"))?;
    split(client, shard, SplitAt::Position(middle(start, end))).await
}

/// Splits the only shard of a new cluster into thirds. Unlike with `--shards 3`, their number still
/// follows the nodes.
pub async fn split_into_thirds(client: &Client) -> Result<(), String> {
    for thirds in [2, 1] {
        split(client, ShardId(1), SplitAt::Position(thirds * (u64::MAX / 3))).await?;
    }
    Ok(())
}

/// Merges two adjacent shards.
pub async fn merge(client: &Client, left: ShardId, right: ShardId) -> Result<(), String> {
    let admin = client.admin();
    let begun = retry_conflicts(|| admin.merge_shards(left, right, false)).await;
    let begun = begun.map_err(|error| format!("merge shard {right} into shard {left}: {error}"))?;
    let operation = begun.operation.ok_or("merge returned no operation")?;
    done(client, operation.id).await
}

/// Retries a request while it conflicts with shard map changes.
async fn retry_conflicts<T, A: Future<Output = Result<T, coracle_client::Error>>>(
    ask: impl Fn() -> A,
) -> Result<T, coracle_client::Error> {
    let began = Instant::now();
    loop {
        match ask().await {
            Err(error) if error.kind() == ErrorKind::Conflict && began.elapsed() < TIMEOUT / 5 => {
                tokio::time::sleep(POLL).await;
            }
            answered => return answered,
        }
    }
}

/// Waits for an operation and fails unless it succeeds.
pub async fn done(client: &Client, id: OperationId) -> Result<(), String> {
    let ended = follow(client, id).await?;
    if ended.state == OperationState::Done { Ok(()) } else { Err(line(&ended)) }
}

/// Polls an operation until it ends, and prints its progress.
pub async fn follow(client: &Client, id: OperationId) -> Result<ClusterOperation, String> {
    let (began, mut printed) = (Instant::now(), Instant::now());
    loop {
        let last = match client.admin().operation(id).await {
            Ok(Some(operation)) if operation.has_ended() => {
                let took = began.elapsed().as_secs_f64();
                println!("        {} {took:.1} s", line(&operation));
                return Ok(operation);
            }
            Ok(Some(operation)) => line(&operation),
            Ok(None) => return Err(format!("unknown operation {id}")),
            Err(error) => format!("operation {id}: {error}"),
        };
        if printed.elapsed() >= PROGRESS {
            printed = Instant::now();
            println!("        {last}");
        }
        if began.elapsed() >= TIMEOUT {
            return Err(format!("operation {id} timed out: {last}"));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Formats an operation as one line.
pub fn line(operation: &ClusterOperation) -> String {
    let (done, all) = operation.bytes();
    let (moved, mib) = (operation.moves_done, |bytes: u64| bytes as f64 / f64::from(1 << 20));
    let mut line = format!(
        "operation {}: {}, {}, {moved}/{} moves, {:.1}/{:.1} MiB",
        operation.id,
        operation.kind,
        operation.state,
        operation.moves_all,
        mib(done),
        mib(all)
    );
    let steps = operation.moves.iter().map(|step| &step.message);
    for message in steps.chain([&operation.message]).filter(|message| !message.is_empty()).take(3) {
        line.push_str(&format!("; {message}"));
    }
    line
}

/// Returns the shard map if all reachable nodes have the same one; updates reach them at different
/// times.
async fn agreed_map(client: &Client) -> Result<ClusterMap, String> {
    let mut newest: Option<ClusterMap> = None;
    for node in client.admin().cached_map().nodes {
        let Ok(map) = client.admin().map_of(&node.address).await else { continue };
        match &newest {
            Some(known) if known.epoch != map.epoch => {
                return Err(format!("nodes have epochs {} and {}", known.epoch, map.epoch));
            }
            _ => newest = Some(map),
        }
    }
    newest.ok_or_else(|| "no node is reachable".to_owned())
}

/// Waits until no operation is in progress, no replica is joining or leaving, and the shard map is
/// stable. Records reach the nodes with a delay, which failpoints extend.
pub async fn settle(client: &Client) -> Result<ClusterMap, String> {
    let (began, mut since) = (Instant::now(), None);
    loop {
        // Read the operations first, so that the maps include the effects of those that have ended.
        let operations = client.admin().operations().await.map_err(|error| error.to_string());
        let why = match (operations, agreed_map(client).await) {
            (Ok(operations), Ok(map)) => {
                let mut replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
                let moves = replicas.any(|replica| replica.joining || replica.goes);
                let active = operations.operations.iter().find(|known| !known.has_ended());
                match (moves, active) {
                    (false, None) => {
                        let (epoch, at) = *since.get_or_insert((map.epoch, Instant::now()));
                        match epoch == map.epoch {
                            true if at.elapsed() >= STABLE_FOR => return Ok(map),
                            true => {}
                            false => since = None,
                        }
                        "the map has just changed".to_owned()
                    }
                    (_, Some(operation)) => line(operation),
                    (true, None) => "a replica is joining or leaving".to_owned(),
                }
            }
            (Err(why), _) | (_, Err(why)) => why,
        };
        if began.elapsed() >= TIMEOUT {
            return Err(format!("the cluster does not settle: {why}"));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until a restarted node is ready and its replicas have nearly caught up with their leaders.
pub async fn caught_up(cluster: &mut Cluster, at: usize) -> Result<(), String> {
    cluster.wait_restarted(at).await?;
    cluster.wait_ready(at).await?;
    let (began, node) = (Instant::now(), cluster.status(at).await?.node.id);
    loop {
        let mut near = 0;
        let mut far = 0;
        for other in (0..cluster.len()).filter(|other| cluster.is_running(*other)) {
            let groups = cluster.status(other).await.map(|status| status.groups);
            let members = groups.unwrap_or_default().into_iter().flat_map(|group| group.members);
            for member in members.filter(|member| member.node == node) {
                let is_near = member.lag_entries <= LAG_MAX && member.matched_index > 0;
                *(if is_near { &mut near } else { &mut far }) += 1;
            }
        }
        let own = cluster.status(at).await?.groups.len();
        if far == 0 && near >= own {
            return Ok(());
        }
        if began.elapsed() >= TIMEOUT {
            return Err(format!("n{}: {near} replicas are up to date, {far} not", at + 1));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until the nodes hold exactly the replicas in the shard map. Returns the differences that
/// remain after `timeout`.
pub async fn wait_no_orphans(cluster: &Cluster, timeout: Duration) -> Result<Vec<String>, String> {
    let began = Instant::now();
    loop {
        let found = orphans(cluster).await?;
        if found.is_empty() || began.elapsed() >= timeout {
            return Ok(found);
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn orphans(cluster: &Cluster) -> Result<Vec<String>, String> {
    let map = cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    let mut found = Vec::new();
    for at in (0..cluster.len()).filter(|at| cluster.is_running(*at)) {
        let status = cluster.status(at).await?;
        let own = status.node.id;
        let mut wanted = BTreeSet::new();
        for shard in &map.shards {
            let here = shard.replicas.iter().filter(|replica| replica.node == own);
            wanted.extend(here.map(|replica| (shard.id, replica.id)));
        }
        let has: BTreeSet<_> =
            status.groups.iter().map(|group| (group.shard, group.replica)).collect();
        for (shard, replica) in has.difference(&wanted) {
            found.push(format!("n{own} runs orphaned replica {replica} of shard {shard}"));
        }
        for (shard, replica) in wanted.difference(&has) {
            found.push(format!("n{own} does not run replica {replica} of shard {shard}"));
        }
        let names: BTreeSet<String> =
            wanted.iter().map(|(_, replica)| format!("{:016x}", replica.0)).collect();
        let dir = cluster.dir(at).join("shards");
        let entries = fs::read_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        for entry in entries {
            let name = entry.map_err(|error| error.to_string())?.file_name();
            let name = name.to_string_lossy();
            if !names.contains(name.as_ref()) {
                found.push(format!("n{own} has the orphaned directory shards/{name}"));
            }
        }
    }
    Ok(found)
}

/// Sums a counter metric over all running nodes.
pub async fn metric_sum(cluster: &Cluster, metric: &str) -> Result<u64, String> {
    let mut sum = 0.0;
    for at in (0..cluster.len()).filter(|at| cluster.is_running(*at)) {
        let text = http_get(cluster.http(at), "/metrics").await?;
        let values = text.lines().filter_map(|line| line.strip_prefix(metric));
        sum += values.filter_map(|value| value.trim().parse::<f64>().ok()).sum::<f64>();
    }
    Ok(sum as u64)
}

#[cfg(test)]
mod tests {
    use coracle_client::topology::{Replica, ReplicaId};

    use super::*;

    fn map(arcs: &[(u64, u64)]) -> ClusterMap {
        let replica = |id| Replica {
            id: ReplicaId(id),
            node: NodeId(id % 10),
            voter: true,
            joining: false,
            becomes_voter: false,
            replaces: None,
            goes: false,
        };
        let shards = arcs.iter().zip(1..).map(|((start, end), id)| Shard {
            id: ShardId(id),
            start: *start,
            end: *end,
            epoch: 1,
            replicas: (1..=3).map(|node| replica(id * 10 + node)).collect(),
            leader: None,
            leader_term: 0,
        });
        ClusterMap { shards: shards.collect(), ..ClusterMap::default() }
    }

    #[test]
    fn the_middle_of_an_arc_is_inside_it() {
        assert_eq!(middle(0, 0), 1 << 63, "the whole ring");
        assert_eq!(middle(10, 12), 11);
        assert_eq!(middle(u64::MAX - 1, 0), u64::MAX);
    }

    #[test]
    fn invalid_maps_are_detected() {
        assert_eq!(violations(&map(&[(0, 7), (7, 9), (9, 0)])), Vec::<String>::new());
        assert_eq!(violations(&map(&[(5, 9), (9, 5)])), Vec::<String>::new(), "wraps around");
        assert_eq!(violations(&map(&[(0, 0)])), Vec::<String>::new(), "a single shard");
        assert_eq!(violations(&map(&[(0, 7), (8, 0)])).len(), 1, "a gap");
        assert_eq!(violations(&map(&[(0, 8), (7, 0)])).len(), 1, "an overlap");
        let mut twice = map(&[(0, 7), (7, 0)]);
        twice.shards[0].replicas[1].node = twice.shards[0].replicas[0].node;
        twice.shards[1].replicas[0].id = twice.shards[1].replicas[1].id;
        assert_eq!(violations(&twice).len(), 2);
    }
}
