//! Implements `coracle init` and `coracle status`.

use std::time::{Duration, Instant};

use coracle_cli_base::args::{self, Global};
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::context::{EnvVars, TIMEOUT_DEFAULT, Target, client, resolve};
use coracle_cli_base::failure::{Exit, Failure, init_command};
use coracle_cli_base::job;
use coracle_cli_base::operation_view::{OperationView, job_view, view as operation_view};
use coracle_cli_base::output::{Output, bytes, count_of, plural};
use coracle_cli_base::progress::progress;
use coracle_cli_base::quote::printable;
use coracle_cli_base::survey::STATUS_TIMEOUT;
use coracle_cli_base::world::now_ms;
use coracle_client::admin::{ClusterOperation, Init, Initialized, Job};
use coracle_client::{Client, Error, Outcome};
use coracle_proto::v1;
use coracle_server_diagnosis::{replacement_notices, running_gone_nodes};
use serde::Serialize;

use super::health::Health;
use super::layout::check_new_cluster;
use super::region::{self, RegionView};
use super::role;
use super::warnings::{self, Warning};

/// Delay between attempts to reach a server that is starting.
const CONNECT_BACKOFF: Duration = Duration::from_millis(200);

/// Delay before `init` reports what it is waiting for. If all nodes are up, it finishes sooner.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Bootstraps a cluster.
pub async fn init(init: args::Init, global: &Global, output: &Output) -> Result<(), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client_lazy(global)?;
    let args::Init { nodes, shards, closed, force, continues, standby_of, key_files, .. } = init;
    let (layout, replicas) = init.layout.for_init();
    let primary = match standby_of {
        Some(url) => Some(role::read_primary(url, key_files, output).await?),
        None => None,
    };
    let (standby_of, hash_seed) = primary.clone().unwrap_or_default();
    let further = v1::InitRequest {
        closed: closed || primary.is_some(),
        continues: continues.unwrap_or_default(),
        standby_of,
        hash_seed,
        force,
        ..Default::default()
    };
    let init = Init { shards, replicas, nodes };
    let started = Instant::now();
    let deadline = started + global.timeout.unwrap_or(TIMEOUT_DEFAULT);
    let attempt = async {
        loop {
            let result = client.admin().init_with_wire(init, &layout, further.clone()).await;
            match &result {
                Err(error) if is_starting(error) && Instant::now() < deadline => {
                    tokio::time::sleep(CONNECT_BACKOFF).await;
                }
                _ => break result,
            }
        }
    };
    let notice = async {
        tokio::time::sleep(NOTICE_DELAY).await;
        output.note(&InitBlocker::find(&client, &target, nodes).await.message());
        std::future::pending().await
    };
    // Without --timeout the call uses its own longer timeout, because nodes may still be starting.
    let timeout = global.timeout.unwrap_or(Duration::MAX);
    let result = tokio::select! {
        result = attempt => result,
        result = notice => result,
        () = tokio::time::sleep(timeout) => {
            return Err(InitBlocker::find(&client, &target, nodes).await.failure(None, started.elapsed()));
        }
    };
    let result = match result {
        Ok(result) => result,
        Err(error) if error.reason() == Some("ALREADY_INITIALIZED") => {
            let failure = Failure::change("initialize the cluster", &error);
            return Err(failure.next("nothing to do: coracle status"));
        }
        Err(error) if error.outcome() == Outcome::Unknown => {
            let blocker = InitBlocker::find(&client, &target, nodes).await;
            return Err(blocker.failure(Some(&error), started.elapsed()));
        }
        Err(error) if is_starting(&error) => {
            let failure = Failure::change("initialize the cluster", &error);
            return Err(failure
                .next("start the nodes first with coracle server, and pass one in --endpoints"));
        }
        Err(error) => return Err(Failure::change("initialize the cluster", &error)),
    };
    if primary.is_some() {
        role::check_standby(&client).await?;
    }
    print_initialized(result, (closed, primary.is_some()), output)?;
    check_new_cluster(&client, &layout).await?;
    if closed { check_closed(&client).await } else { Ok(()) }
}

/// Fails if the nodes ignored `--closed`, as those of a release without backups do.
async fn check_closed(client: &Client) -> Result<(), Failure> {
    // The cluster exists, so a failed read is no reason to fail the command.
    let keyspaces = client.admin().keyspace_states().await.unwrap_or_default();
    match keyspaces.iter().all(|keyspace| keyspace.is_closed()) {
        true => Ok(()),
        false => Err(Failure::failed("the cluster is initialized, but not closed")
            .next("upgrade the nodes, then: coracle keyspace close default")),
    }
}

fn print_initialized(
    result: Initialized,
    (closed, is_standby): (bool, bool),
    output: &Output,
) -> Result<(), Failure> {
    for warning in &result.warnings {
        output.note(&format!("warning: {}", printable(warning)));
    }
    output.item("Cluster", &result, || {
        let Initialized { cluster_id, shards, replicas, .. } = &result;
        let shards = count_of(u64::from(*shards), "shard");
        let replicas = count_of(u64::from(*replicas), "replica");
        let next = match closed {
            _ if is_standby => ", a standby. Next: coracle standby follow URL",
            true => ", closed. Next: coracle restore URL --all",
            false => ". Next: coracle status",
        };
        format!("cluster {cluster_id}: {shards} × {replicas}{next}")
    })
}

/// Returns whether the server may not be listening yet, or is still opening its log: `init` often
/// runs right after the servers are launched.
fn is_starting(error: &Error) -> bool {
    matches!(error.reason(), Some("UNREACHABLE" | "NOT_LEADER"))
        && error.outcome() == Outcome::NotApplied
}

/// The reason why bootstrap has not finished.
#[derive(Debug, Eq, PartialEq)]
enum InitBlocker {
    /// No node responds.
    Unreachable { endpoints: String },
    /// The contacted node has discovered too few peers.
    TooFewNodes {
        wanted: u32,
        endpoint: String,
        peer_address: String,
        /// The discovered peers.
        others: Vec<String>,
    },
    /// All nodes are discovered, but some shards have no leader yet.
    NoLeaders { endpoint: String },
}

impl InitBlocker {
    async fn find(client: &Client, target: &Target, wanted: u32) -> InitBlocker {
        let admin = client.admin();
        for endpoint in &target.endpoints {
            let status = admin.node_status(endpoint);
            let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, status).await else {
                continue;
            };
            let endpoint = endpoint.clone();
            let is_short = status.peers.len() + 1 < wanted as usize;
            return match status.cluster_id.is_empty() && is_short {
                true => InitBlocker::TooFewNodes {
                    wanted,
                    endpoint,
                    peer_address: status.node.peer_address,
                    others: status.peers.into_iter().map(|peer| peer.address).collect(),
                },
                false => InitBlocker::NoLeaders { endpoint },
            };
        }
        InitBlocker::Unreachable { endpoints: target.describe() }
    }

    fn message(&self) -> String {
        match self {
            InitBlocker::Unreachable { endpoints } => {
                format!("waiting for a node to respond at {endpoints}")
            }
            InitBlocker::TooFewNodes { wanted, endpoint, peer_address, others } => {
                let discovered = match others.len() {
                    0 => format!(
                        "waiting for {endpoint} to discover {wanted} nodes, including itself"
                    ),
                    count => format!(
                        "{} of {wanted} nodes known: {peer_address}, {}",
                        count + 1,
                        others.join(", ")
                    ),
                };
                format!("{discovered}. Start the others with: coracle server --join {peer_address}")
            }
            InitBlocker::NoLeaders { endpoint } => {
                format!(
                    "{endpoint} is initializing the cluster: waiting for all shards to elect \
                     a leader"
                )
            }
        }
    }

    /// Builds the error for a failed call or an expired `--timeout`.
    fn failure(&self, error: Option<&Error>, waited: Duration) -> Failure {
        let call = || match error {
            Some(error) => Failure::change("initialize the cluster", error),
            None => Failure::new(
                Exit::Unreachable,
                format!("the cluster is not initialized after {} s", waited.as_secs()),
            ),
        };
        match self {
            InitBlocker::TooFewNodes { wanted, endpoint, peer_address, others } => {
                let discovered = match others.len() {
                    0 => format!("fewer than {wanted} nodes"),
                    count => format!("{} of {wanted} nodes", count + 1),
                };
                let seconds = waited.as_secs();
                let what = format!(
                    "there is no cluster yet: after {seconds} s {endpoint} found {discovered}"
                );
                Failure::new(Exit::Unreachable, what).next(format!(
                    "start the other nodes with --join {peer_address} and rerun the command; \
                     to use only the running nodes: {}",
                    init_command(&(others.len() + 1).to_string(), endpoint)
                ))
            }
            InitBlocker::NoLeaders { endpoint } => call().next(format!(
                "rerun the command against the same node to resume: --endpoints {endpoint}"
            )),
            InitBlocker::Unreachable { .. } => {
                call().next("check that the node is running, then rerun the command to resume")
            }
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusView {
    cluster_id: String,
    map_epoch: u64,
    nodes: usize,
    nodes_answering: usize,
    shards: usize,
    /// Total over all shards.
    read_replicas: usize,
    keyspaces: usize,
    /// Absent unless there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rings: Vec<String>,
    closed_keyspaces: Vec<String>,
    /// Absent for a primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<&'static str>,
    /// Whether `coracle upgrade finalize` is due.
    can_finalize: bool,
    state_bytes: u64,
    log_bytes: u64,
    /// Operations in progress. `None` if the controller could not be queried.
    operations: Option<Vec<OperationView>>,
    #[serde(skip)]
    moving: Vec<String>,
    /// Progress of backups and restores.
    #[serde(skip)]
    copying: Vec<String>,
    /// Replacement notices for unreachable nodes.
    #[serde(skip)]
    outlook: Vec<String>,
    /// Whether automatic balancing is turned off.
    #[serde(skip)]
    is_manual: bool,
    /// These do not affect the exit code.
    warnings: Vec<Warning>,
    /// Empty if no node names a region.
    regions: Vec<RegionView>,
    #[serde(flatten)]
    health: Health,
}

/// Prints the cluster's health. Exits with code 4 if there is any problem.
pub async fn status(global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let (mut cluster, reported) = ClusterState::fetch_with_warnings(&client).await?;
    check_reached(&cluster)?;
    // This fails without the meta group. The rest of the status is still worth printing.
    let admin = client.admin();
    let list = tokio::time::timeout(STATUS_TIMEOUT, admin.operations_with_wire());
    let role = role::other_role(&client);
    let (list, closed_keyspaces, can_finalize, role) =
        tokio::join!(list, closed_keyspaces(&client), can_finalize(&client), role);
    let list = list.ok().and_then(Result::ok).map(|(list, jobs, wire)| {
        cluster.snapshot.add_operations(wire);
        (list, jobs)
    });
    let (health, regions) = (Health::of(&cluster), region::views(&cluster));
    let (list, jobs) = list.unzip();
    let jobs: Vec<Job> = jobs.into_iter().flatten().filter(|job| !job.has_ended()).collect();
    let balancing = list.as_ref().map(|list| list.balancing.clone());
    let notices = health.is_available().then(|| replacement_notices(&cluster.snapshot));
    let mut notices = notices.unwrap_or_default();
    let returned = running_gone_nodes(&cluster.snapshot);
    notices.extend(returned.iter().cloned());
    let ClusterState { map, nodes, snapshot } = cluster;
    let active: Option<Vec<ClusterOperation>> = list.map(|list| {
        list.operations.into_iter().filter(|operation| !operation.has_ended()).collect()
    });
    let now = now_ms();
    let groups = nodes.values().flat_map(|status| &status.groups);
    let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
    // Removed nodes do not count as missing.
    let members = map.nodes.iter().filter(|node| !node.state.has_left());
    let view = StatusView {
        nodes: members.clone().count(),
        nodes_answering: members.filter(|node| nodes.contains_key(&node.id)).count(),
        // The meta group holds no user keys.
        shards: map.shards.len().saturating_sub(1),
        read_replicas: replicas.filter(|replica| !replica.voter).count(),
        keyspaces: map.keyspaces.len(),
        rings: snapshot.map.as_ref().map(coracle_cli_base::rings::labels).unwrap_or_default(),
        state_bytes: groups.map(|group| group.state_bytes).sum(),
        log_bytes: nodes.values().map(|status| status.log_bytes).sum(),
        moving: active.iter().flatten().map(|active| operation_line(active, now)).collect(),
        copying: jobs.iter().map(|job| job_line(job, now)).collect(),
        closed_keyspaces,
        role,
        can_finalize,
        operations: active.map(|active| {
            let operations = active.iter().map(|active| operation_view(active, now));
            operations.chain(jobs.iter().map(|job| job_view(job, now))).collect()
        }),
        outlook: notices,
        is_manual: balancing.is_some_and(|balancing| !balancing.automatic),
        warnings: warnings::merge(reported),
        cluster_id: map.cluster_id,
        map_epoch: map.epoch,
        regions,
        health,
    };
    output.item("ClusterStatus", &view, || status_text(&view))?;
    match view.health.verdict() {
        _ if view.role == Some(role::RETIRED) => {
            Err(Failure::new(Exit::Unhealthy, "this cluster has retired, and serves no clients")
                .next("coracle standby status names its successor"))
        }
        None if !returned.is_empty() => {
            let what = "all keys are available, but a node marked as gone is running";
            Err(Failure::new(Exit::Unhealthy, what)
                .next("coracle node ls --all shows what it holds"))
        }
        None => Ok(()),
        Some((what, next)) => Err(Failure::new(Exit::Unhealthy, what).next(next)),
    }
}

/// Fails if no node answered at its advertised address. An endpoint has sent the map, so the silence
/// says nothing about the cluster's health.
fn check_reached(cluster: &ClusterState) -> Result<(), Failure> {
    let Some(node) = cluster.map.nodes.first().filter(|_| cluster.nodes.is_empty()) else {
        return Ok(());
    };
    let what = format!(
        "an endpoint answers, but no node does at its advertised address, such as {}",
        printable(&node.address)
    );
    Err(Failure::new(Exit::Unreachable, what)
        .next("coracle doctor works through a tunnel or a load balancer"))
}

/// Returns the names of the closed keyspaces, or none if no node lists them in time.
async fn closed_keyspaces(client: &Client) -> Vec<String> {
    let listed = tokio::time::timeout(STATUS_TIMEOUT, client.admin().keyspace_states()).await;
    let keyspaces = listed.ok().and_then(Result::ok).unwrap_or_default().into_iter();
    keyspaces.filter(|keyspace| keyspace.is_closed()).map(|keyspace| keyspace.info.name).collect()
}

/// Returns whether an upgrade only awaits finalizing; false if no node says so in time.
async fn can_finalize(client: &Client) -> bool {
    let upgrade = tokio::time::timeout(STATUS_TIMEOUT, client.admin().upgrade()).await;
    upgrade.is_ok_and(|upgrade| upgrade.is_ok_and(|upgrade| upgrade.can_finalize()))
}

fn job_line(job: &Job, now: u64) -> String {
    format!("operation {} ({}): {}", job.id, job.kind, job::progress(job, now))
}

fn operation_line(active: &ClusterOperation, now: u64) -> String {
    let node = active.node.map_or_else(String::new, |node| format!(" of n{node}"));
    format!("operation {} ({}{node}): {}", active.id, active.kind, progress(active, now))
}

fn status_text(view: &StatusView) -> String {
    let mut lines = vec![
        view.health.summary(),
        String::new(),
        format!("cluster    {}  (map epoch {})", view.cluster_id, view.map_epoch),
        format!("nodes      {} of {} reachable", view.nodes_answering, view.nodes),
        match view.read_replicas {
            0 => format!("shards     {}", view.shards),
            learners => format!(
                "shards     {}, {}",
                view.shards,
                plural(learners, "read replica", "read replicas")
            ),
        },
        format!("keyspaces  {}", view.keyspaces),
        format!(
            "data       {} in all replicas together, log {}",
            bytes(view.state_bytes),
            bytes(view.log_bytes)
        ),
    ];
    if !view.rings.is_empty() {
        lines.insert(4, format!("rings      {}: see coracle ring ls", view.rings.join(", ")));
    }
    if !view.regions.is_empty() {
        let regions: Vec<String> = view.regions.iter().map(RegionView::summary).collect();
        lines.insert(2, format!("regions    {}", regions.join(", ")));
    }
    let names = |ids: &[u64]| ids.iter().map(|id| format!("n{id}")).collect::<Vec<_>>().join(", ");
    if !view.health.draining_nodes.is_empty() {
        lines.push(format!("draining   {}", names(&view.health.draining_nodes)));
    }
    if !view.health.decommissioning_nodes.is_empty() {
        let leaving = names(&view.health.decommissioning_nodes);
        lines.push(format!("leaving    {leaving}: keep running until decommissioned"));
    }
    match view.health.joining_replicas {
        0 => {}
        count => lines
            .push(format!("moving     {}", plural(count, "replica joining", "replicas joining"))),
    }
    lines.extend(view.moving.iter().map(|text| format!("moving     {text}")));
    lines.extend(view.copying.iter().map(|text| format!("copying    {text}")));
    if let Some(role) = view.role {
        lines.push(format!("role       {role}: serves no clients; see coracle standby status"));
    } else if !view.closed_keyspaces.is_empty() {
        let closed = view.closed_keyspaces.join(", ");
        lines.push(format!("closed     {closed}: until a restore ends, or coracle keyspace open"));
    }
    if view.can_finalize {
        let hint = "upgrade    all nodes are upgraded; to end it: coracle upgrade finalize";
        lines.push(hint.to_owned());
    }
    if view.is_manual {
        lines.push("balancing  off; to enable: coracle rebalance set --automatic on".to_owned());
    }
    let mut problems = view.health.problems();
    problems.extend_from_slice(&view.outlook);
    if !problems.is_empty() {
        lines.push(String::new());
        lines.extend(problems.iter().map(|problem| format!("! {}", printable(problem))));
    }
    if !view.warnings.is_empty() {
        lines.push(String::new());
        lines.extend(view.warnings.iter().map(Warning::line));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_reports_its_blocker_and_a_remedy() {
        let (endpoint, peer_address) = ("n1:7400".to_owned(), "n1:7500".to_owned());
        let others = vec!["n2:7500".to_owned()];
        let two = InitBlocker::TooFewNodes {
            wanted: 3,
            endpoint: endpoint.clone(),
            peer_address: peer_address.clone(),
            others,
        };
        let message = two.message();
        assert!(
            message.starts_with("2 of 3 nodes known: n1:7500, n2:7500. Start the others"),
            "{message}"
        );
        let next = two.failure(None, Duration::from_secs(3)).next.unwrap_or_default();
        assert!(next.contains("coracle init --nodes 2"), "{next}");
        let blocker =
            InitBlocker::TooFewNodes { wanted: 3, endpoint, peer_address, others: Vec::new() };
        let message = blocker.message();
        assert!(message.contains("3 nodes") && message.contains("--join n1:7500"), "{message}");
        let error = Client::builder().connect_lazy().err().expect("there are no seeds");
        let failure = blocker.failure(Some(&error), Duration::from_secs(30));
        assert_eq!(failure.exit, Exit::Unreachable, "nothing was written: the outcome is known");
        assert!(failure.what.contains("no cluster yet") && failure.what.contains("30 s"));
        let next = failure.next.unwrap_or_default();
        assert!(
            next.contains("--join n1:7500") && next.contains("coracle init --nodes 1"),
            "{next}"
        );
        let leaders = InitBlocker::NoLeaders { endpoint: "n1:7400".to_owned() };
        assert!(leaders.message().contains("leader"), "{}", leaders.message());
    }

    #[test]
    fn status_gives_no_verdict_if_it_reaches_no_advertised_address() {
        use super::super::health::tests::cluster;
        assert_eq!(check_reached(&cluster(&[4])), Ok(()));
        let failure = check_reached(&cluster(&[])).unwrap_err();
        assert!(failure.exit == Exit::Unreachable && failure.what.ends_with("x:1"), "{failure:?}");
    }

    #[test]
    fn status_says_how_to_turn_balancing_on_again() {
        let mut view = StatusView {
            cluster_id: "c".to_owned(),
            can_finalize: false,
            map_epoch: 1,
            nodes: 3,
            nodes_answering: 3,
            shards: 16,
            read_replicas: 0,
            rings: Vec::new(),
            keyspaces: 1,
            closed_keyspaces: Vec::new(),
            role: None,
            copying: Vec::new(),
            state_bytes: 0,
            log_bytes: 0,
            operations: None,
            moving: Vec::new(),
            outlook: vec!["n2 is silent".to_owned()],
            is_manual: false,
            warnings: Vec::new(),
            regions: Vec::new(),
            health: Health::default(),
        };
        let on = status_text(&view);
        assert!(!on.contains("balancing") && on.ends_with("! n2 is silent"), "{on}");
        view.is_manual = true;
        assert!(status_text(&view).contains("coracle rebalance set --automatic on"));
        view.read_replicas = 1;
        assert!(status_text(&view).contains("16, 1 read replica\n"));
        view.closed_keyspaces.push("users".to_owned());
        assert!(!on.contains("closed") && status_text(&view).contains("closed     users"));
    }
}
