//! Implements `coracle replica`: lists replicas with their lag, and sets the number of read
//! replicas. `compare` compares and rebuilds them.

mod compare;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use coracle_cli_base::args::{Global, Replica};
use coracle_cli_base::cluster_state::{self, ClusterState};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output};
use coracle_client::admin::{ReadReplicas, ReadReplicasSet, ReplicaChange, ReplicaPlace, Replicas};
use coracle_client::{Client, NodeId, ShardId};
use serde::Serialize;

/// Polling interval while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// JSON form of a replica.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaView {
    shard: u64,
    /// Absent unless there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<String>,
    replica: u64,
    node: u64,
    zone: String,
    /// One of voter, learner, joining (a learner that will become a voter).
    role: &'static str,
    /// One of leader, following, joining, missing, damaged, down.
    state: &'static str,
    /// Lag reported by the leader. `None` if no leader has heard the replica.
    lag_entries: Option<u64>,
    lag_ms: Option<u64>,
}

/// Columns of the replicas table.
pub const COLUMNS: &[Column<ReplicaView>] = &[
    Column::text("SHARD", |replica| match replica.shard {
        0 => "0 meta".to_owned(),
        shard => shard.to_string(),
    }),
    Column::text("RING", |it: &ReplicaView| it.ring.clone().unwrap_or_default()).optional(),
    Column::number("REPLICA", |replica| replica.replica.to_string()),
    Column::text("NODE", |replica| format!("n{}", replica.node)),
    Column::text("ZONE", |replica| or_dash(replica.zone.clone())),
    Column::text("ROLE", |replica| replica.role.to_owned()),
    Column::text("STATE", |replica| replica.state.to_owned()),
    Column::number("LAG", |replica| or_dash(text(replica.lag_entries))),
    Column::number("LAG MS", |replica| or_dash(text(replica.lag_ms))),
];

fn text(number: Option<u64>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SetView {
    zone: String,
    learners: u32,
    dry_run: bool,
    #[serde(flatten)]
    changes: ReadReplicasSet,
}

const RULE_COLUMNS: &[Column<ReadReplicas>] = &[
    Column::text("ZONE", |rule| match rule.zone.as_str() {
        "" => "any".to_owned(),
        zone => zone.to_owned(),
    }),
    Column::number("READ REPLICAS PER SHARD", |rule| rule.learners.to_string()),
];

/// Runs a `replica` subcommand.
pub async fn run(command: Replica, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    match command {
        Replica::Ls { shard } => list(&client, shard, output).await,
        Replica::Compare { shard } => compare::compare(&client, shard, output).await,
        Replica::Rebuild { shard, node, dry_run, yes } => {
            compare::rebuild(&client, (shard, node), dry_run, yes, output).await
        }
        Replica::Set { learners: None, .. } => {
            output.list("ReadReplicasList", RULE_COLUMNS, &rules(&client).await?)
        }
        Replica::Set { learners: Some(learners), zone, dry_run, wait } => {
            if learners > 0 {
                check_zone(&client, &zone).await?;
            }
            let request = (&*zone, learners, dry_run);
            if !wait {
                return set(&client, request, output).await;
            }
            let deadline = global.timeout.map(|timeout| Instant::now() + timeout);
            // An election may be in progress. With --wait, retry until it is over.
            while let Err(failure) = set(&client, request, output).await {
                if !is_transient(&failure)
                    || deadline.is_some_and(|deadline| Instant::now() >= deadline)
                {
                    return Err(failure);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            wait_for(&client, &zone, learners, deadline, output).await
        }
    }
}

async fn list(client: &Client, shard: Option<ShardId>, output: &Output) -> Result<(), Failure> {
    let (cluster, replicas) = fetch(client).await?;
    if let Some(shard) = shard.filter(|shard| cluster.map.shard(*shard).is_none()) {
        return Err(Failure::usage(format!("shard {shard} does not exist"))
            .next("coracle shard ls lists the shards"));
    }
    let selected =
        replicas.places.iter().filter(|placed| shard.is_none_or(|id| placed.shard == id));
    let views: Vec<ReplicaView> = selected.map(|placed| view(placed, &cluster)).collect();
    output.list("ReplicaList", COLUMNS, &views)
}

/// Fetches the cluster state and the replicas in the shard map.
pub async fn fetch(client: &Client) -> Result<(ClusterState, Replicas), Failure> {
    let cluster = ClusterState::fetch(client).await?;
    let replicas = client.admin().replicas().await;
    let replicas = replicas.map_err(|error| Failure::call("read the shard map", &error))?;
    Ok((cluster, replicas))
}

/// Derives a replica's role, state and lag.
pub fn view(placed: &ReplicaPlace, cluster: &ClusterState) -> ReplicaView {
    let shard = cluster.map.shard(placed.shard);
    let leader = shard.and_then(|shard| cluster_state::leader(shard, &cluster.nodes));
    let group = |node: NodeId| {
        cluster.nodes.get(&node)?.groups.iter().find(|group| group.shard == placed.shard)
    };
    let members = shard.map(|shard| cluster.members(shard)).unwrap_or_default();
    let member = members.iter().find(|member| member.replica == placed.replica.0);
    let (lag_entries, lag_ms) = member.and_then(cluster_state::lag).unzip();
    let reported = group(placed.node).filter(|group| group.replica == placed.replica);
    let (exists, role) = (reported.is_some(), reported.map_or("", |group| group.role.as_str()));
    ReplicaView {
        shard: placed.shard.0,
        ring: cluster.ring_label(placed.shard),
        replica: placed.replica.0,
        node: placed.node.0,
        zone: cluster.map.node(placed.node).map(|node| node.zone.clone()).unwrap_or_default(),
        role: match (placed.voter, placed.becomes_voter) {
            (true, _) => "voter",
            (false, true) => "joining",
            (false, false) => "learner",
        },
        state: match () {
            () if !cluster.nodes.contains_key(&placed.node) => "down",
            () if role == "recovering" || role == "stopped" => "damaged",
            () if placed.joining => "joining",
            () if !exists => "missing",
            () if leader == Some(placed.node) => "leader",
            () => "following",
        },
        lag_entries,
        lag_ms,
    }
}

/// Returns the configured number of read replicas per zone.
async fn rules(client: &Client) -> Result<Vec<ReadReplicas>, Failure> {
    let replicas = client.admin().replicas().await;
    let replicas = replicas.map_err(|error| Failure::call("read the shard map", &error))?;
    let nonzero = replicas.read_replicas.into_iter().filter(|rule| rule.learners > 0);
    Ok(nonzero.collect())
}

/// Rejects an unknown zone. A mistyped one would get no replicas and cause a permanent warning.
async fn check_zone(client: &Client, zone: &str) -> Result<(), Failure> {
    if zone.is_empty() {
        return Ok(());
    }
    let map = client.admin().map().await;
    let map = map.map_err(|error| Failure::call("read the shard map", &error))?;
    let members = map.nodes.iter().filter(|node| !node.state.has_left());
    let zones: BTreeSet<&str> = members.map(|node| node.zone.as_str()).collect();
    if zones.contains(zone) {
        return Ok(());
    }
    let zones: Vec<&str> = zones.into_iter().filter(|zone| !zone.is_empty()).collect();
    let what = match zones.as_slice() {
        [] => format!("no node is in zone {zone}; no zones are configured"),
        zones => format!("no node is in zone {zone}; known zones: {}", zones.join(", ")),
    };
    Err(Failure::usage(what)
        .next(format!("start a node there first: coracle server --zone {zone}")))
}

/// Returns whether a retry may succeed.
fn is_transient(failure: &Failure) -> bool {
    matches!(failure.exit, Exit::Unreachable | Exit::Overloaded)
}

async fn set(
    client: &Client,
    (zone, learners, dry_run): (&str, u32, bool),
    output: &Output,
) -> Result<(), Failure> {
    let response = client.admin().set_read_replicas(zone, learners, dry_run).await;
    let response = response.map_err(|error| Failure::change("set the read replicas", &error))?;
    for warning in &response.warnings {
        output.note(&format!("warning: {warning}"));
    }
    let view = SetView { zone: zone.to_owned(), learners, dry_run, changes: response };
    // Each zone has a separate setting.
    let zone_rules = match learners == 0 && zone.is_empty() && !output.is_json() {
        true => rules(client).await?,
        false => Vec::new(),
    };
    output.item("ReadReplicas", &view, || {
        let location = if zone.is_empty() { "any zone".to_owned() } else { format!("zone {zone}") };
        let (created, removed) = (view.changes.made.len(), view.changes.removed.len());
        let verb = if dry_run { "would be" } else { "will be" };
        let noun = if learners == 1 { "read replica" } else { "read replicas" };
        let mut lines = vec![format!(
            "{learners} {noun} per shard in {location}: {created} {verb} created, {removed} removed"
        )];
        let name = |sign: char, change: &ReplicaChange| {
            format!("{sign} shard {} on n{}", change.shard, change.node)
        };
        if dry_run {
            lines.extend(view.changes.made.iter().map(|change| name('+', change)));
            lines.extend(view.changes.removed.iter().map(|change| name('-', change)));
        } else if created + removed > 0 {
            lines.push("Next: coracle replica ls".to_owned());
        }
        lines.extend(zone_rules.iter().filter(|rule| !rule.zone.is_empty()).map(|rule| {
            let ReadReplicas { zone, learners } = rule;
            let remove = format!("coracle replica set --read-replicas 0 --zone {zone}");
            format!("zone {zone} keeps {learners}: {remove}")
        }));
        lines.join("\n")
    })
}

/// Waits until all new read replicas can serve reads and all removed ones are deleted from their
/// nodes.
async fn wait_for(
    client: &Client,
    zone: &str,
    learners: u32,
    deadline: Option<Instant>,
    output: &Output,
) -> Result<(), Failure> {
    let mut progress = output.progress();
    loop {
        let pending = match pending_changes(client, zone, learners).await {
            Ok(pending) if pending.is_empty() => return Ok(()),
            Ok(pending) => pending,
            // An election or a node restart is in progress.
            Err(failure) if is_transient(&failure) => failure.what,
            Err(failure) => return Err(failure),
        };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let what = format!("the read replica change has not finished: {pending}");
            return Err(Failure::new(Exit::Unhealthy, what)
                .next("it continues in the background; coracle replica ls shows the progress"));
        }
        progress.update(|| format!("read replicas: {pending}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn pending_changes(client: &Client, zone: &str, learners: u32) -> Result<String, Failure> {
    let planned = client.admin().set_read_replicas(zone, learners, true).await;
    let planned = planned.map_err(|error| Failure::call("check the read replicas", &error))?;
    let (cluster, replicas) = fetch(client).await?;
    // Future voters are added by operations, not by this setting.
    let joining = replicas.places.iter().filter(|placed| placed.joining && !placed.becomes_voter);
    let groups = cluster.nodes.values().flat_map(|status| &status.groups);
    let leaving = groups
        .filter(|group| !replicas.places.iter().any(|placed| placed.replica == group.replica));
    let counts = [
        (planned.made.len(), "to be created"),
        (joining.count(), "joining"),
        (planned.removed.len() + leaving.count(), "to be removed"),
    ];
    let parts = counts.iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = parts.map(|(count, what)| format!("{count} {what}")).collect();
    Ok(parts.join(", "))
}
