//! Defines the epilogue, with which every scenario and every simulated disaster ends: what operators
//! do after a mishap must still work. The cluster creates a keyspace, splits a shard, merges it,
//! takes in a node, makes a backup and restarts a node. `coracle doctor` must then find nothing.
//!
//! Real and simulated clusters differ only in their [`Site`]. Of several rings, the steps use the
//! one that [`ring::scope`] names.

use std::time::Duration;

use coracle_client::admin::{
    BackupSettings, BalancingChange, ClusterOperation, MergeStep, NewKeyspace, OperationState,
    SplitAt,
};
use coracle_client::topology::{Node, NodeState, Shard};
use coracle_client::{Admin, Client, ClusterMap, Error, NodeId, ShardId};
use coracle_proto::layout::DEFAULT_RING;
use futures_util::future::try_join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::ledger::contents;
use crate::ring;

/// The name of the keyspace, of the backup, and of its folder.
pub const NAME: &str = "epilogue";

/// The environment variable whose value 0 omits the epilogue.
const VARIABLE: &str = "CORACLE_EPILOGUE";

/// Keys in the new keyspace; enough for both halves of a split to have some.
const KEYS: usize = 64;

/// Deadline of each wait; many elections on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between two attempts.
const POLL: Duration = Duration::from_millis(300);

/// The findings of `doctor` that describe the harness or its machine, and not the cluster.
const EXCUSED: &[&str] = &[
    // The nodes share their processors and their disk with each other, and with their keys.
    "cpu_starved",
    "capacity_low",
    "key_beside_data",
    // Plain and encrypted nodes and backups are mixed on purpose.
    "not_encrypted",
    // It reports for five minutes what the scenario has done to the leaders.
    "leader_flapping",
    // The workloads fail some work on purpose, and their clients have stopped.
    "dead_letters",
    "dead_tasks",
    "queue_late",
    "subscription_stalled",
    "subscription_late",
];

/// The machines of a cluster, and its operator's terminal.
pub trait Site {
    /// Reports that a step is done.
    fn report(&self, step: &str);

    /// Starts an empty node that joins the cluster, and returns its client address.
    fn start_node(&mut self, zone: &str) -> impl Future<Output = Result<String, String>>;

    /// Stops a node that has lived through the scenario gracefully, and starts it again.
    fn restart_node(&mut self) -> impl Future<Output = Result<(), String>>;

    /// Returns what `coracle doctor --output json` prints.
    fn doctor(&self) -> impl Future<Output = Result<String, String>>;
}

/// What `doctor` prints.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Diagnosis {
    nodes: u32,
    nodes_heard: u32,
    findings: Vec<Finding>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Finding {
    problem: String,
    severity: String,
    subject: String,
    evidence: String,
    consequences: Vec<Finding>,
}

/// Returns whether runs end with the epilogue. Most tests of CI have no time for it.
pub fn is_wanted() -> bool {
    std::env::var_os(VARIABLE).is_none_or(|value| value != "0")
}

/// Runs the steps up to the first that fails. The nodes must allow backups to the URL `bucket`.
pub async fn run(site: &mut impl Site, client: &Client, bucket: &str) -> Result<(), String> {
    let admin = client.admin();
    let created = create_keyspace(client).await;
    conclude(site, "creates a keyspace", created)?;
    let halves = split(&admin).await;
    let [left, right] = conclude(site, "splits a shard", halves)?;
    let merged = merge(&admin, left, right).await;
    conclude(site, "merges two shards", merged)?;
    let grown = take_in_nodes(site, &admin).await;
    conclude(site, "takes in a node", grown)?;
    let backed_up = back_up(&admin, bucket).await;
    conclude(site, "makes a backup", backed_up)?;
    let restarted = site.restart_node().await;
    conclude(site, "restarts a node", restarted)?;
    let kept = check_keys(client).await;
    conclude(site, "keeps the new keys", kept)?;
    let healthy = eventually(async || judge(&site.doctor().await?)).await;
    conclude(site, "is healthy", healthy)
}

/// Returns the midpoint of an arc.
pub fn middle(start: u64, end: u64) -> u64 {
    // An end of 0 is 2^64, and an arc may be the whole ring.
    start.wrapping_add(end.wrapping_sub(start).wrapping_sub(1) / 2 + 1)
}

fn conclude<T>(site: &impl Site, step: &str, result: Result<T, String>) -> Result<T, String> {
    let step = format!("in the epilogue, the cluster {step}");
    result.inspect(|_| site.report(&step)).map_err(|why| format!("{step}: {why}"))
}

async fn create_keyspace(client: &Client) -> Result<(), String> {
    let admin = client.admin();
    // The balancer could merge the halves of the split by itself.
    set_balancer(&admin, false).await?;
    eventually(async || ring::create_keyspace(client, NewKeyspace::new(NAME)).await.map_err(text))
        .await?;
    let keyspace = client.keyspace(NAME);
    let put = async |key: usize| keyspace.put(key.to_string(), key.to_string()).await;
    eventually(async || try_join_all((0..KEYS).map(&put)).await.map(drop).map_err(text)).await
}

async fn check_keys(client: &Client) -> Result<(), String> {
    let found = eventually(async || contents::scan(client, NAME).await).await?;
    let right = found.iter().filter(|(key, stored)| stored.value == key.as_bytes()).count();
    match (right, found.len()) {
        (KEYS, KEYS) => Ok(()),
        (_, all) => Err(format!("of {KEYS}, it has {all}, and {right} are right")),
    }
}

/// Halves the widest shard, and returns the halves.
async fn split(admin: &Admin) -> Result<[ShardId; 2], String> {
    let map = wait_for_map(admin, |map| Ok(map.clone())).await?;
    let widest = shards(&map).max_by_key(|it| it.end.wrapping_sub(it.start).wrapping_sub(1));
    let Shard { id, start, end, .. } = *widest.ok_or("the map has no shard")?;
    let at = middle(start, end);
    let begin = async || admin.split_shard(id, SplitAt::Position(at), false).await;
    operate(admin, async || begin().await.map(|it| it.operation)).await?;
    wait_for_map(admin, |map| {
        let right = shards(map).find(|shard| shard.start == at);
        right.map(|right| [id, right.id]).ok_or_else(|| "the map lacks the new shard".to_owned())
    })
    .await
}

/// Merges two shards. The controller may at first give up for a mishap that has just ended.
async fn merge(admin: &Admin, left: ShardId, right: ShardId) -> Result<(), String> {
    let begin = async || admin.merge_shards(left, right, false).await.map(|it| it.operation);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let ended = await_end(admin, &begin).await?;
        let has_begun = ended.merge.as_ref().is_none_or(|it| it.step != MergeStep::Gather);
        if ended.state == OperationState::Done || has_begun || Instant::now() >= deadline {
            return require_done(&ended);
        }
        sleep(POLL).await;
    }
}

/// Adds one node, or as many as the shards lack, and sees that the last one gets a replica.
async fn take_in_nodes(site: &mut impl Site, admin: &Admin) -> Result<(), String> {
    let mut map = wait_for_map(admin, |map| Ok(map.clone())).await?;
    let newcomer = loop {
        let address = site.start_node(&emptiest_zone(&map)).await?;
        let id;
        (id, map) = wait_for_map(admin, |map| {
            let node = active(map).find(|node| node.address == address);
            node.map(|it| (it.id, map.clone())).ok_or_else(|| format!("{address} has not joined"))
        })
        .await?;
        if active(&map).count() >= map.voters_wanted {
            break id;
        }
    };
    wait_for_map(admin, |map| {
        let lacking = shards(map).find(|shard| voters(map, shard).count() < map.voters_wanted);
        lacking.map_or(Ok(()), |it| Err(format!("a shard lacks voters: {it:?}")))
    })
    .await?;
    if let Some(moving) = eventually(async || begin_move_to(admin, newcomer).await).await? {
        operate(admin, async || Ok(Some(moving.clone()))).await?;
    }
    set_balancer(admin, true).await
}

/// Begins to move a voter to a node, unless a repair has given it a voter or a read replica. The
/// balancer would leave a small cluster as it is.
async fn begin_move_to(admin: &Admin, to: NodeId) -> Result<Option<ClusterOperation>, String> {
    let map = map_of_ring(admin).await?;
    if shards(&map).flat_map(|shard| &shard.replicas).any(|it| it.node == to && !it.joining) {
        return Ok(None);
    }
    let held = shards(&map).flat_map(|shard| voters(&map, shard).map(|node| (shard.id, node)));
    let zone = |node: NodeId| map.node(node).map(|node| &node.zone);
    let source = held.max_by_key(|(_, node)| zone(*node) == zone(to));
    let (shard, from) = source.ok_or("no shard has a voter")?;
    admin.move_replica(shard, from, to).await.map(Some).map_err(text)
}

/// Returns the zone with the fewest active nodes, among those that the cluster has ever had.
fn emptiest_zone(map: &ClusterMap) -> String {
    let zones = map.nodes.iter().map(|node| &node.zone);
    let emptiest = zones.min_by_key(|zone| active(map).filter(|it| it.zone == **zone).count());
    emptiest.cloned().unwrap_or_default()
}

async fn back_up(admin: &Admin, bucket: &str) -> Result<(), String> {
    let (backups, mut settings) = (admin.backups(), BackupSettings::new(NAME, bucket));
    settings.ring = ring::other().unwrap_or_default().to_owned();
    settings.accept_plain = true;
    eventually(async || backups.create(&settings).await.map_err(text)).await?;
    eventually(async || {
        let all = backups.list().await.map_err(text)?;
        match all.iter().find(|backup| backup.settings.name == NAME) {
            Some(backup) if backup.complete.is_some() => Ok(()),
            other => Err(format!("it has no complete base: {other:?}")),
        }
    })
    .await
}

/// Fails unless `doctor` has heard every node, and nothing needs action.
fn judge(printed: &str) -> Result<(), String> {
    let Diagnosis { nodes, nodes_heard, mut findings } =
        serde_json::from_str(printed).map_err(|error| format!("{error} in {printed}"))?;
    let mut problems = Vec::new();
    while let Some(Finding { problem, severity, subject, evidence, consequences }) = findings.pop()
    {
        // The nodes log only warnings, or nothing, which hides their audit events.
        let is_hidden = problem == "audit_lost" && evidence.contains("observability.log_filter");
        if severity != "info" && !is_hidden && !EXCUSED.contains(&problem.as_str()) {
            problems.push(format!("{problem} {subject}: {evidence}"));
        }
        findings.extend(consequences);
    }
    if nodes_heard < nodes.max(1) {
        problems.push(format!("{nodes_heard} of {nodes} nodes answer"));
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}

/// Begins an operation, which must succeed.
async fn operate(
    admin: &Admin,
    begin: impl AsyncFn() -> Result<Option<ClusterOperation>, Error>,
) -> Result<(), String> {
    require_done(&await_end(admin, begin).await?)
}

/// Begins an operation, and returns it once it has ended.
async fn await_end(
    admin: &Admin,
    begin: impl AsyncFn() -> Result<Option<ClusterOperation>, Error>,
) -> Result<ClusterOperation, String> {
    let id = eventually(async || begin().await.map_err(text)).await?.ok_or("nothing began")?.id;
    let ended = eventually(async || match admin.operation(id).await.map_err(text)? {
        Some(operation) if operation.has_ended() => Ok(operation),
        other => Err(format!("it does not end: {other:?}")),
    });
    ended.await
}

fn require_done(ended: &ClusterOperation) -> Result<(), String> {
    if ended.state == OperationState::Done { Ok(()) } else { Err(format!("{ended:?}")) }
}

async fn set_balancer(admin: &Admin, is_on: bool) -> Result<(), String> {
    let change = || BalancingChange { automatic: Some(is_on), ..BalancingChange::default() };
    eventually(async || admin.set_balancing(change()).await.map(drop).map_err(text)).await
}

async fn wait_for_map<T>(
    admin: &Admin,
    read: impl Fn(&ClusterMap) -> Result<T, String>,
) -> Result<T, String> {
    eventually(async || read(&map_of_ring(admin).await?)).await
}

/// Returns the map with only the shards, the nodes and the number of voters of the ring.
async fn map_of_ring(admin: &Admin) -> Result<ClusterMap, String> {
    let mut map = admin.map().await.map_err(text)?;
    // Each ring has one shard that begins at 0.
    if shards(&map).filter(|shard| shard.start == 0).count() > 1 {
        let (name, all) =
            (ring::other().unwrap_or(DEFAULT_RING), admin.rings().await.map_err(text)?);
        let own = all.iter().find(|it| it.name == name).ok_or("the map lacks the ring")?;
        map.shards.retain(|shard| own.shards.contains(&shard.id));
        map.nodes.retain(|node| own.nodes.contains(&node.id));
        map.voters_wanted = own.regions.iter().map(|region| region.voters as usize).sum();
    }
    Ok(map)
}

/// Repeats an attempt until it succeeds. After [`TIMEOUT`], fails with its last error.
async fn eventually<T>(attempt: impl AsyncFn() -> Result<T, String>) -> Result<T, String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL).await,
            ended => return ended,
        }
    }
}

/// Returns the shards other than the meta group.
fn shards(map: &ClusterMap) -> impl Iterator<Item = &Shard> {
    map.shards.iter().filter(|shard| shard.id.0 != 0)
}

fn active(map: &ClusterMap) -> impl Iterator<Item = &Node> {
    map.nodes.iter().filter(|node| node.state == NodeState::Active)
}

/// Returns the active nodes on which a shard has a voter.
fn voters(map: &ClusterMap, shard: &Shard) -> impl Iterator<Item = NodeId> {
    let nodes = shard.replicas.iter().filter(|it| it.voter && !it.joining).map(|it| it.node);
    nodes.filter(move |node| active(map).any(|it| it.id == *node))
}

fn text(error: Error) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_excused_finding_hides_neither_its_consequences_nor_a_silent_node() {
        let of = |heard: u32, findings: Value| {
            judge(&json!({"nodes": 3, "nodesHeard": heard, "findings": findings}).to_string())
        };
        let starved = |then: Value| json!([{"problem": "cpu_starved", "consequences": [then]}]);
        assert_eq!(of(3, starved(json!({"problem": "hot_key", "severity": "info"}))), Ok(()));
        assert!(of(3, starved(json!({"problem": "no_leader", "severity": "critical"}))).is_err());
        let lost = |why: &str| of(3, json!([{"problem": "audit_lost", "evidence": why}]));
        assert!(lost("observability.log_filter hides them").is_ok() && lost("disk full").is_err());
        assert!(of(2, json!([])).is_err() && judge("").is_err());
    }
}
