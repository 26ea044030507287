//! Reports and raises the cluster's active version (see [`formats`]).
//!
//! The controller finalizes an upgrade in three steps:
//!
//! 1. It asks every node which versions it knows. A refusal at this step changes nothing.
//! 2. Every node marks its data directory. Older programs then refuse to start on it, and the node
//!    refuses older peers.
//! 3. It raises the version in the shard map, in a write that requires every member of that map to
//!    be marked. A node that joins later gets the version with its identity.
//!
//! Invariant: the active version never exceeds the version with which a member confirmed its mark.
//! Each step can be repeated, so after a crash the operator just runs the command again.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{NodeId, ShardMap};
use coracle_proto::{formats, peer, v1};
use coracle_server_planner::observed::UNREACHABLE_AFTER;
use futures_util::future::join_all;

use crate::api::Api;
use crate::nodes::Nodes;
use crate::reply::{encode, try_again};

/// Timeout of a node's report, which needs no I/O. A node that misses it counts as silent.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of marking a directory, which syncs four files. With a report and the write of the map,
/// it must fit the timeout of a command.
const MARK_TIMEOUT: Duration = Duration::from_millis(2_500);

/// A node's report, or why there is none.
struct Answer {
    node: u64,
    has_left: bool,
    report: Result<peer::VersionReport, String>,
}

impl Answer {
    /// Returns why this node prevents activating `version`, and the remedy.
    fn obstacle(&self, version: u32) -> Option<String> {
        let id = self.node;
        let why = match &self.report {
            Ok(report) if report.newest_version >= version => return None,
            Ok(report) => {
                format!("runs a program that knows versions up to {}", report.newest_version)
            }
            Err(why) => format!("did not confirm ({why})"),
        };
        Some(match (&self.report, self.has_left) {
            (_, true) => format!("n{id} has left the cluster but is still up, and {why}: stop it"),
            (Ok(_), false) => format!("n{id} {why}: upgrade it"),
            (Err(_), false) => format!(
                "n{id} {why}: start it with the new release, or if it is lost: coracle node gone \
                 n{id}"
            ),
        })
    }
}

impl Api<'_> {
    pub(super) async fn handle_finalize(
        &self,
        request: v1::FinalizeUpgradeRequest,
    ) -> Result<Bytes, Fault> {
        let mut map = self.records.load().await?.map;
        if let Some(version) = version_to_activate(self.nodes, &map, request.version).await? {
            let marked = mark_nodes(self.nodes, &map, version).await?;
            let changed = self.records.change_or_refuse(|records| {
                activate(&mut records.map, version, &marked).map_err(try_again)
            });
            map = changed.await?.map;
            tracing::info!(version, "finalized the upgrade");
        }
        self.publisher.publish(&map).await;
        let active_version = formats::from_wire(map.active_version);
        encode(&v1::FinalizeUpgradeResponse { active_version })
    }
}

/// Returns the active version of `map`, and what each node knows.
pub(crate) async fn status(nodes: &Nodes, map: &ShardMap) -> v1::GetUpgradeResponse {
    summarize(map.active_version(), &ask_nodes(nodes, &map.to_proto(), 0).await)
}

/// Returns the `requested` version, or for 0 the newest, if it is not active yet. Fails unless
/// every node knows it.
pub(crate) async fn version_to_activate(
    nodes: &Nodes,
    map: &v1::ShardMap,
    requested: u32,
) -> Result<Option<u32>, Fault> {
    let active = formats::from_wire(map.active_version);
    let answers = ask_nodes(nodes, map, 0).await;
    let version = if requested == 0 { newest_version(active, &answers) } else { requested };
    if version <= active {
        return Ok(None);
    }
    check_answers(&answers, version, "cannot finalize yet")?;
    Ok(Some(version))
}

/// Has every node mark its directory, and returns their ids.
async fn mark_nodes(
    nodes: &Nodes,
    map: &v1::ShardMap,
    version: u32,
) -> Result<BTreeSet<u64>, Fault> {
    let answers = ask_nodes(nodes, map, version).await;
    let what = "finalizing is incomplete, and some nodes may refuse older programs already; \
                    repeat it after this";
    check_answers(&answers, version, what)?;
    Ok(answers.iter().map(|answer| answer.node).collect())
}

/// Sends a [`peer::MarkVersion`] to the members, and to the nodes that have left but still run,
/// because those forward clients' requests.
async fn ask_nodes(nodes: &Nodes, map: &v1::ShardMap, version: u32) -> Vec<Answer> {
    let runs = |node: &v1::Node| {
        nodes.commands.since_contact(NodeId(node.id)).is_some_and(|age| age < UNREACHABLE_AFTER)
    };
    let within = if version == 0 { REPORT_TIMEOUT } else { MARK_TIMEOUT };
    let mut answers = Vec::new();
    for node in map.nodes.iter().filter(|node| !has_left(node) || runs(node)) {
        let (node, has_left) = (node.id, has_left(node));
        let mark = Kind::MarkVersion(peer::MarkVersion { version });
        let asked = nodes.ask(NodeId(node), mark, within);
        answers.push(async move { Answer { node, has_left, report: asked.await } });
    }
    join_all(answers).await
}

fn has_left(node: &v1::Node) -> bool {
    matches!(node.state(), v1::NodeState::Gone | v1::NodeState::Decommissioned)
}

fn newest_version(active: u32, answers: &[Answer]) -> u32 {
    let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    reports.map(|report| report.newest_version).fold(active, u32::max)
}

fn summarize(active_version: u32, answers: &[Answer]) -> v1::GetUpgradeResponse {
    let newest = newest_version(active_version, answers);
    let node = |answer: &Answer| {
        let report = answer.report.clone().unwrap_or_default();
        let obstacle = answer.obstacle(newest).filter(|_| newest > active_version);
        v1::NodeUpgrade {
            node: answer.node,
            newest_version: report.newest_version,
            marked_version: report.marked_version,
            obstacle: obstacle.unwrap_or_default(),
        }
    };
    let nodes = answers.iter().map(node).collect();
    v1::GetUpgradeResponse { active_version, newest_version: newest, nodes }
}

/// Fails if a node prevents activating `version`. The message begins with `what`.
fn check_answers(answers: &[Answer], version: u32, what: &str) -> Result<(), Fault> {
    /// Nodes named in an error, which must fit a gRPC trailer.
    const NAMED_MAX: usize = 5;
    let mut obstacles: Vec<String> = answers.iter().filter_map(|it| it.obstacle(version)).collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    if obstacles.len() > NAMED_MAX {
        let more = obstacles.split_off(NAMED_MAX).len();
        obstacles.push(format!("coracle upgrade status lists {more} more"));
    }
    Err(Fault::new(Reason::Conflict, format!("{what}: {}", obstacles.join("; "))))
}

/// Raises the map's active version if every member is `marked`. Returns whether the map changed.
fn activate(map: &mut v1::ShardMap, version: u32, marked: &BTreeSet<u64>) -> Result<bool, String> {
    if map.active_version >= version {
        return Ok(false);
    }
    if let Some(node) = map.nodes.iter().find(|node| !has_left(node) && !marked.contains(&node.id))
    {
        return Err(format!("n{} joined while the upgrade was finalized: try again", node.id));
    }
    map.active_version = version;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(node: u64, newest: Option<u32>) -> Answer {
        let report = |newest_version| peer::VersionReport { newest_version, marked_version: 1 };
        Answer { node, has_left: false, report: newest.map(report).ok_or("no answer".to_owned()) }
    }

    #[test]
    fn refusal_names_each_node_and_its_remedy() {
        let removed = Answer { has_left: true, ..answer(4, Some(1)) };
        let answers = [answer(1, Some(2)), answer(2, Some(1)), answer(3, None), removed];
        assert_eq!(check_answers(&answers[..1], 2, "no"), Ok(()));
        assert_eq!(
            check_answers(&answers, 2, "no").unwrap_err().message,
            "no: n2 runs a program that knows versions up to 1: upgrade it; n3 did not confirm (no \
             answer): start it with the new release, or if it is lost: coracle node gone n3; n4 \
             has left the cluster but is still up, and runs a program that knows versions up to \
             1: stop it"
        );
        let many: Vec<Answer> = (1..=9).map(|node| answer(node, None)).collect();
        assert!(check_answers(&many, 2, "no").unwrap_err().message.ends_with("lists 4 more"));
    }

    #[test]
    fn silent_node_is_an_obstacle_only_if_there_is_a_version_to_activate() {
        let answers = [answer(1, Some(2)), answer(2, None)];
        assert!(summarize(1, &answers).nodes[1].obstacle.starts_with("n2 did not confirm"));
        assert_eq!(summarize(2, &answers).nodes[1].obstacle, "");
    }

    #[test]
    fn node_that_joined_after_the_marking_prevents_the_write() {
        let node =
            |id, state: v1::NodeState| v1::Node { id, state: state.into(), ..Default::default() };
        let nodes = vec![node(1, v1::NodeState::Active), node(2, v1::NodeState::Gone)];
        let mut map = v1::ShardMap { nodes, ..Default::default() };
        map.nodes.push(node(3, v1::NodeState::Active));
        assert!(activate(&mut map, 3, &BTreeSet::from([1])).unwrap_err().starts_with("n3 joined"));
        assert_eq!(map.active_version, 0);
        let all = BTreeSet::from([1, 3]);
        assert_eq!(activate(&mut map, 3, &all), Ok(true));
        assert_eq!(activate(&mut map, 2, &all), Ok(false));
        assert_eq!(map.active_version, 3, "it never falls");
    }
}
