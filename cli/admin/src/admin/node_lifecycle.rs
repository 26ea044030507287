//! Implements the node lifecycle commands: `coracle node add`, `weight`, `drain`, `undrain`,
//! `decommission` and `gone`.
//!
//! A decommission that costs the tolerance of a lost zone only warns, because it is the remedy for
//! a failing disk, and `undrain` reverses it.

use std::time::{Duration, Instant};

use coracle_cli_base::args::{Global, Node};
use coracle_cli_base::cluster_state::{self, ClusterState};
use coracle_cli_base::context::{Target, client};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::operation_view::{OperationView, view};
use coracle_cli_base::output::{Output, bytes, duration, plural};
use coracle_cli_base::quote::printable;
use coracle_cli_base::survey::STATUS_TIMEOUT;
use coracle_cli_base::wait::{WaitMessages, WaitState};
use coracle_cli_base::world::now_ms;
use coracle_cli_base::{prompt, wait};
use coracle_client::admin::ClusterOperation;
use coracle_client::topology::{NodeState, Replica};
use coracle_client::{Client, ClusterMap, Error, ErrorKind, NodeId};
use coracle_server_diagnosis::zone_warning;
use serde::Serialize;

use super::node_log;
use super::operation::start_failure;

/// Time for a decommissioned node to delete its last files. One that cannot may still be stopped.
const DELETE_WAIT: Duration = Duration::from_secs(15);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LifecycleView {
    node: u64,
    state: String,
    /// The started operation. `None` if nothing had to move.
    operation: Option<OperationView>,
    /// Whether the node has confirmed that no file has a value. Only after a decommission.
    #[serde(skip_serializing_if = "Option::is_none")]
    holds_no_data: Option<bool>,
}

#[derive(Serialize)]
struct WeightView {
    node: u64,
    /// Weight relative to other nodes.
    weight: f64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DryRunView {
    node: u64,
    state: String,
    leaders: usize,
    voters: usize,
    learners: usize,
    state_bytes: u64,
}

/// Runs a node lifecycle subcommand.
pub(super) async fn run(command: Node, global: &Global, output: &Output) -> Result<(), Failure> {
    let (target, client) = client(global).await?;
    match command {
        Node::Ls { .. } | Node::Trust { .. } => Ok(()),
        Node::Log(log) => node_log::run(&client, log, output).await,
        Node::Add { address } => {
            let added = match client.admin().add_node(&address).await {
                Ok(added) => added,
                Err(error) => return Err(add_failure(&client, &address, &error).await),
            };
            let view = node_view(added.id, added.state, None);
            output.item("Node", &view, || {
                format!("n{} is in the cluster. Next: coracle rebalance plan", added.id)
            })
        }
        Node::Weight { node, weight } => {
            let updated = client.admin().set_node_weight(node, weight).await;
            let what = format!("set the weight of n{node}");
            let updated = updated.map_err(|error| start_failure(what, &error))?;
            let view = WeightView { node: node.0, weight: f64::from(updated.weight) / 1_000.0 };
            output.item("NodeWeight", &view, || {
                format!("n{node} now has weight {}. Next: coracle rebalance plan", view.weight)
            })
        }
        Node::Drain { node, wait } => drain(&client, node, wait, global, output).await,
        Node::Undrain { node } => {
            let updated = client.admin().undrain(node).await;
            let updated =
                updated.map_err(|error| start_failure(format!("undrain n{node}"), &error))?;
            output.item("Node", &node_view(node, updated.state, None), || {
                format!("n{node} is {} again. Next: coracle rebalance plan", updated.state)
            })
        }
        Node::Decommission { node, dry_run: true, .. } => {
            preview_decommission(&client, node, output).await
        }
        Node::Decommission { node, wait, .. } => {
            let warning = decommission_warning(&client, node).await;
            let started = client.admin().decommission(node).await;
            let what = format!("decommission n{node}");
            let (updated, operation) = started.map_err(|error| start_failure(what, &error))?;
            if let Some(warning) = warning {
                output.note(&format!("{warning}. To cancel: coracle node undrain n{node}"));
            }
            follow_decommission(&client, (node, updated.state, operation), wait, global, output)
                .await
        }
        Node::Gone { node, yes_i_mean, wait } => {
            let confirmed = yes_i_mean.as_deref();
            mark_gone(&target, &client, node, confirmed, wait, global, output).await
        }
    }
}

/// Builds the error for a failed `node add`. The usual cause is passing the client address instead
/// of the peer address.
async fn add_failure(client: &Client, address: &str, error: &Error) -> Failure {
    if error.kind() != ErrorKind::Conflict {
        return start_failure(format!("add {address}"), error);
    }
    let status = tokio::time::timeout(STATUS_TIMEOUT, client.admin().node_status(address)).await;
    let Ok(Ok(status)) = status else {
        return start_failure(format!("add {address}"), error).next(
            "check that the node is running, is not in a cluster, and has this --peer-listen \
             address",
        );
    };
    let peer_address = status.node.peer_address;
    let what =
        format!("{address} is the client address of a node; its peer address is {peer_address}");
    Failure::new(Exit::Precondition, what).next(match status.cluster_id.is_empty() {
        true => format!("coracle node add {peer_address}"),
        false => "the node already belongs to a cluster: coracle node ls".to_owned(),
    })
}

fn node_view(node: NodeId, state: NodeState, started: Option<&ClusterOperation>) -> LifecycleView {
    let operation = started.map(|started| view(started, now_ms()));
    LifecycleView { node: node.0, state: state.to_string(), operation, holds_no_data: None }
}

async fn drain(
    client: &Client,
    node: NodeId,
    wait: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let start = Instant::now();
    let before = match wait {
        true => leader_count(&ClusterState::fetch(client).await?, node),
        false => 0,
    };
    let updated = client.admin().drain(node).await;
    let updated = updated.map_err(|error| start_failure(format!("drain n{node}"), &error))?;
    let view = node_view(node, updated.state, None);
    if !wait {
        return output.item("Node", &view, || {
            format!(
                "n{node} is transferring its leaderships. Next: coracle node ls, coracle \
                 node undrain n{node}"
            )
        });
    }
    let messages = WaitMessages {
        what: format!("draining n{node}"),
        hint: format!(
            "keep waiting with coracle node drain n{node} --wait, or cancel with coracle \
             node undrain n{node}"
        ),
    };
    wait::until(&messages, global, output, async || {
        let cluster = ClusterState::fetch(client).await?;
        Ok(match leader_count(&cluster, node) {
            0 => WaitState::Done(()),
            remaining => WaitState::Pending(plural(remaining, "leader left", "leaders left")),
        })
    })
    .await?;
    output.item("Node", &view, || {
        let (moved, took) = (plural(before, "leader", "leaders"), duration(start.elapsed()));
        format!("Draining n{node}: {moved} moved, 0 left ({took}). Next: coracle node decommission n{node}, or coracle node undrain n{node}")
    })
}

/// Counts the shards that a node leads, according to the nodes' reports.
fn leader_count(cluster: &ClusterState, node: NodeId) -> usize {
    let leads = |shard: &&coracle_client::topology::Shard| {
        cluster_state::leader(shard, &cluster.nodes) == Some(node)
    };
    cluster.map.shards.iter().filter(leads).count()
}

/// Returns a warning if the cluster needs `node` to tolerate the loss of a zone, or for a second
/// copy of its data.
async fn decommission_warning(client: &Client, node: NodeId) -> Option<String> {
    let (known, map) = client.admin().diagnosis().map_with_wire().await.ok()?;
    let members = known.nodes.iter();
    let members =
        members.filter(|it| !matches!(it.state, NodeState::Decommissioned | NodeState::Gone));
    let members: Vec<NodeId> = members.map(|it| it.id).collect();
    if members.len() == 2 && members.contains(&node) {
        return Some(format!("warning: without n{node}, one node holds the only copy of the data"));
    }
    zone_warning(map, node.0).map(|warning| printable(&format!("warning: {warning}")))
}

async fn preview_decommission(
    client: &Client,
    node: NodeId,
    output: &Output,
) -> Result<(), Failure> {
    let cluster = &ClusterState::fetch(client).await?;
    let member = cluster.map.node(node).ok_or_else(|| unknown_node(node))?;
    match client.admin().check_decommission(node).await {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Conflict => {
            return Err(start_failure(format!("decommission n{node}"), &error));
        }
        // What the node holds is known even without a controller.
        Err(error) => {
            output.note(&printable(&format!("warning: cannot check that n{node} may go: {error}")));
        }
    }
    if let Some(warning) = decommission_warning(client, node).await {
        output.note(&warning);
    }
    let replicas = cluster.map.shards.iter().flat_map(|shard| &shard.replicas);
    let hosted = replicas.filter(|replica| replica.node == node).copied();
    let (voters, learners): (Vec<Replica>, Vec<Replica>) =
        hosted.partition(|replica| replica.voter);
    let status = cluster.nodes.get(&node);
    let groups = status.map(|status| status.groups.as_slice()).unwrap_or_default();
    let view = DryRunView {
        node: node.0,
        state: member.state.to_string(),
        leaders: leader_count(cluster, node),
        voters: voters.len(),
        learners: learners.len(),
        state_bytes: groups.iter().map(|group| group.state_bytes).sum(),
    };
    output.item("NodeHolds", &view, || {
        let DryRunView { leaders, voters, learners, state_bytes, .. } = &view;
        format!(
            "n{node} would give up {} and {} ({}), and {}",
            plural(*voters, "voter", "voters"),
            plural(*learners, "read replica", "read replicas"),
            bytes(*state_bytes),
            plural(*leaders, "leadership", "leaderships")
        )
    })
}

fn unknown_node(node: NodeId) -> Failure {
    Failure::failed(format!("node n{node} does not exist")).next("coracle node ls")
}

/// Reports the started decommission. With `wait`, waits until the node holds no replicas.
async fn follow_decommission(
    client: &Client,
    (node, state, started): (NodeId, NodeState, Option<ClusterOperation>),
    wait: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let view = node_view(node, state, started.as_ref());
    if !wait && state == NodeState::Decommissioned {
        let cluster = ClusterState::fetch(client).await.ok();
        let remaining = cluster.and_then(|cluster| remaining_data(&cluster, node));
        return report_decommissioned(node, remaining.as_deref(), output);
    }
    if !wait {
        return output.item("Node", &view, || match &started {
            Some(started) => format!(
                "n{node} is {state}: operation {} has {}. Next: coracle operation watch {}, and wait for it before you stop n{node}",
                started.id,
                plural(started.moves_all, "move", "moves"),
                started.id
            ),
            None => format!("n{node} is {state}. Next: coracle node ls"),
        });
    }
    if let Some(started) = &started {
        wait::operation(client, started.id, global, output, |_| Ok(())).await?;
    }
    let messages = WaitMessages {
        what: format!("decommissioning n{node}"),
        hint: format!(
            "keep waiting with coracle node decommission n{node} --wait, or cancel with \
             coracle node undrain n{node}"
        ),
    };
    let mut emptied_at = None;
    let remaining = wait::until(&messages, global, output, async || {
        let cluster = ClusterState::fetch(client).await?;
        let member = cluster.map.node(node).ok_or_else(|| unknown_node(node))?;
        if member.state == NodeState::Active {
            let failure = Failure::new(Exit::Precondition, format!("n{node} is active again"));
            return Err(failure.next("the decommission was cancelled: coracle node ls"));
        }
        Ok(match replica_count(&cluster, node) {
            0 if member.state == NodeState::Decommissioned => {
                let waits = emptied_at.get_or_insert_with(Instant::now).elapsed() < DELETE_WAIT;
                match remaining_data(&cluster, node) {
                    Some(path) if waits && !path.is_empty() => {
                        WaitState::Pending(printable(&format!("deleting {path}")))
                    }
                    remaining => WaitState::Done(remaining),
                }
            }
            0 => WaitState::Pending(format!("no replicas left, still {}", member.state)),
            remaining => WaitState::Pending(plural(remaining, "replica left", "replicas left")),
        })
    })
    .await?;
    report_decommissioned(node, remaining.as_deref(), output)
}

/// Returns a path on the node that may hold a value, which is empty if there is none. Returns
/// `None` if the node does not say.
fn remaining_data(cluster: &ClusterState, node: NodeId) -> Option<String> {
    cluster.snapshot.nodes.get(&node.0)?.remaining_data.clone()
}

fn report_decommissioned(
    node: NodeId,
    remaining: Option<&str>,
    output: &Output,
) -> Result<(), Failure> {
    let holds_no_data = Some(remaining == Some(""));
    let view = LifecycleView { holds_no_data, ..node_view(node, NodeState::Decommissioned, None) };
    output.item("Node", &view, || safe_to_stop(node, remaining))
}

fn safe_to_stop(node: NodeId, remaining: Option<&str>) -> String {
    let doubt = match remaining {
        Some("") => return format!("n{node} holds no data; safe to stop"),
        Some(path) => printable(&format!("{path} on it may still hold values")),
        None => "it has not confirmed that its files hold no values: it did not answer, or runs \
                 release 0.3 or earlier"
            .to_owned(),
    };
    format!(
        "n{node} is decommissioned and safe to stop, but {doubt}. Next: stop it and erase its data \
         directory"
    )
}

/// Counts a node's replicas: the larger of the shard map's count and the node's own.
fn replica_count(cluster: &ClusterState, node: NodeId) -> usize {
    let replicas = cluster.map.shards.iter().flat_map(|shard| &shard.replicas);
    let mapped = replicas.filter(|replica| replica.node == node).count();
    mapped.max(cluster.nodes.get(&node).map_or(0, |status| status.groups.len()))
}

async fn mark_gone(
    target: &Target,
    client: &Client,
    node: NodeId,
    confirmed: Option<&str>,
    wait: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let cluster = ClusterState::fetch(client).await?;
    if cluster.map.node(node).is_none() {
        return Err(unknown_node(node));
    }
    if cluster.nodes.contains_key(&node) {
        let failure = Failure::new(Exit::Precondition, format!("n{node} is still reachable"));
        return Err(failure.next(format!("to remove it: coracle node decommission n{node}")));
    }
    let lost = shards_without_quorum(&cluster.map, &cluster, node);
    if !lost.is_empty() {
        output.note(&format!(
            "warning: without n{node} these shards have no quorum: {}",
            lost.join(", ")
        ));
    }
    let what = format!("this removes n{node} permanently: data stored only there is lost");
    prompt::confirm_cluster(target, &cluster.map.cluster_id, &what, confirmed, output).await?;
    let updated = client.admin().mark_gone(node).await;
    let (updated, operation) = updated.map_err(|error| {
        with_reachable_hint(start_failure(format!("mark n{node} as gone"), &error), node)
    })?;
    if let Some(started) = operation.as_ref().filter(|_| wait) {
        let ended = wait::operation(client, started.id, global, output, |_| Ok(())).await?;
        let view = node_view(node, updated.state, Some(&ended));
        return output.item("Node", &view, || {
            format!(
                "n{node} is gone; its {} replicas were rebuilt on other nodes",
                ended.moves_done
            )
        });
    }
    output.item("Node", &node_view(node, updated.state, operation.as_ref()), || match &operation {
        Some(started) => format!(
            "n{node} is gone: operation {} rebuilds its replicas on other nodes. Next: \
             coracle operation watch {}",
            started.id, started.id
        ),
        None if replica_count(&cluster, node) > 0 => format!(
            "n{node} is gone; no other node can take its replicas yet. Next: start another node with --join"
        ),
        None => format!("n{node} is gone; it held no replicas"),
    })
}

/// Explains the controller's refusal to mark a node as gone, unless that names a recovery. It counts
/// a node as reachable for some seconds after its last contact.
fn with_reachable_hint(failure: Failure, node: NodeId) -> Failure {
    if failure.exit != Exit::Precondition {
        return failure;
    }
    if failure.what.contains("coracle recover") {
        return failure.next("see docs/disaster.md");
    }
    failure.next(format!(
        "if n{node} has just stopped, repeat the command in a few seconds; if it is running: \
         coracle node decommission n{node}"
    ))
}

/// Returns the node's shards that have no quorum among the reachable nodes.
fn shards_without_quorum(map: &ClusterMap, cluster: &ClusterState, node: NodeId) -> Vec<String> {
    let lost = map.shards.iter().filter(|shard| {
        let voters: Vec<NodeId> = cluster_state::voters(shard).collect();
        let live = voters.iter().filter(|voter| cluster.nodes.contains_key(voter)).count();
        voters.contains(&node) && live <= voters.len() / 2
    });
    lost.map(|shard| shard.id.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_confirms_it_holds_no_data() {
        let said = |remaining| safe_to_stop(NodeId(3), remaining);
        assert_eq!(said(Some("")), "n3 holds no data; safe to stop");
        for (remaining, why) in [(Some("/d/log/1.log"), "/d/log/1.log"), (None, "not confirmed")] {
            let said = said(remaining);
            assert!(said.contains(why) && said.contains("erase"), "{said}");
            assert!(!said.contains("holds no data"), "{said}");
        }
    }

    #[test]
    fn refusal_of_a_node_that_just_stopped_suggests_a_retry() {
        let hint = |exit| {
            let failure = Failure::new(exit, "in any words");
            with_reachable_hint(failure, NodeId(3)).next.unwrap_or_default()
        };
        assert!(hint(Exit::Precondition).contains("in a few seconds"));
        assert_eq!(hint(Exit::Unreachable), "");
    }
}
