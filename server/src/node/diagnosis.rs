//! Collects the snapshots that [`coracle_server_diagnosis`] judges: periodically for `coracle_problem`, and
//! on request for `coracle doctor`.
//!
//! A periodic snapshot holds only the node's own status, so it costs no message. The controller's
//! is complete, as a requested one is: some problems show only in a comparison of nodes or in the
//! cluster's records.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::elastic;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::NodeId;
use coracle_proto::v1::{self, NodeState};
use coracle_server_base::activity::Activity;
use coracle_server_diagnosis::{Problem, Snapshot, diagnose};
use futures_util::FutureExt;
use futures_util::future::{Shared, join, join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::alerts::Alerts;
use super::context::NodeContext;
use super::health::NodeHealth;
use super::operator::still_starting;
use super::peer_statuses::{self, ANSWER_TIMEOUT, Answer};
use super::planned_stops;
use crate::rpc::admin::Operator;
use crate::rpc::diagnosis::Diagnosed;
use crate::rpc::http::Probe;

/// Interval of the periodic diagnosis. A problem is exported after two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Rounds per complete snapshot on the controller of a large cluster, where one has megabytes.
const LARGE_ROUNDS: u64 = 3;
/// Time for which callers share one collection, so that their number does not load the cluster.
const SHARED_FOR: Duration = Duration::from_secs(2);

/// A requested diagnosis, which may still be in progress.
type Collection = Shared<oneshot::Receiver<v1::DiagnoseResponse>>;

/// The latest collection, and when it began.
type Latest<T> = Mutex<Option<(Instant, T)>>;

/// Returns the latest collection if it is recent, and otherwise one from `begin`.
fn recent_or<T: Clone>(latest: &Latest<T>, begin: impl FnOnce() -> T) -> T {
    let mut latest = latest.lock();
    match &*latest {
        Some((began, collection)) if began.elapsed() < SHARED_FOR => collection.clone(),
        _ => latest.insert((Instant::now(), begin())).1.clone(),
    }
}

/// The node behind the diagnosis service.
pub(super) struct NodeDiagnosis {
    ctx: Arc<NodeContext>,
    latest: Latest<Collection>,
}

impl NodeDiagnosis {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Arc<NodeDiagnosis> {
        Arc::new(NodeDiagnosis { ctx, latest: Mutex::default() })
    }

    /// Begins a collection. It is a task, so it outlasts a caller that disconnects.
    fn collect(&self) -> Collection {
        let (ctx, (sender, receiver)) = (self.ctx.clone(), oneshot::channel());
        let collect = async move {
            let complete = ctx.complete(ctx.local_snapshot());
            if let Some(snapshot) = ctx.stop.run_until_cancelled(complete).await {
                let _ = sender.send(diagnose(&snapshot).to_response());
            }
        };
        self.ctx.parts.exec.spawn("collect statuses", Box::pin(collect));
        receiver.shared()
    }
}

#[tonic::async_trait]
impl Diagnosed for NodeDiagnosis {
    async fn diagnose(&self) -> Result<v1::DiagnoseResponse, Fault> {
        if self.ctx.is_opening() {
            return Err(still_starting());
        }
        if self.ctx.map.current().is_none() {
            // There is no node to ask, and a shared answer could outlast `init`.
            return Ok(diagnose(&self.ctx.local_snapshot()).to_response());
        }
        let stopping = |_| Fault::new(Reason::NotLeader, "this node is stopping: try another node");
        recent_or(&self.latest, || self.collect()).await.map_err(stopping)
    }

    fn activity(&self) -> Option<Arc<Activity>> {
        self.ctx.member().map(|member| member.router.activity().clone())
    }

    /// Settings name the files of secrets but hold none, and bucket URLs cannot contain any.
    fn settings(&self) -> String {
        self.ctx.parts.config.show(true, false)
    }

    fn metrics(&self) -> String {
        NodeHealth(self.ctx.clone()).metrics()
    }
}

impl NodeContext {
    /// Keeps the vitals, the history and `coracle_problem` up to date, until the node ends.
    pub(super) async fn watch_problems(self: Arc<Self>) {
        let mut alerts = Alerts::new(self.metrics.problem.clone());
        let rounds = async {
            let mut problems = Vec::new();
            for round in 0..u64::MAX {
                tokio::time::sleep(ROUND_INTERVAL).await;
                self.vitals.sample();
                self.vitals.sample_links(&self.transport.slow_links());
                let mut snapshot = self.local_snapshot();
                let leads =
                    self.member().is_some_and(|member| member.control.controller().is_some());
                let is_large = snapshot.map.as_ref().is_some_and(coracle_server_control::is_large);
                // A skipped round leaves the alerts as they are.
                let is_skipped = leads && is_large && !round.is_multiple_of(LARGE_ROUNDS);
                if leads && !is_skipped {
                    snapshot = self.complete(snapshot).await;
                }
                let snapshot = Arc::new(snapshot);
                let found = match self.is_opening() {
                    true => Some(Vec::<(Problem, String, u64)>::new()),
                    false if is_skipped => None,
                    false if is_large => {
                        let (snapshot, (sender, receiver)) = (snapshot.clone(), oneshot::channel());
                        let judge = move || drop(sender.send(diagnose(&snapshot).alerts()));
                        self.parts.exec.background(Box::new(judge));
                        receiver.await.ok()
                    }
                    false => Some(diagnose(&snapshot).alerts()),
                };
                if let Some(found) = &found {
                    problems = found.iter().map(|it| it.0.name()).collect();
                    super::scale::note_problems(&self, found.iter().map(|it| it.0));
                }
                let status = snapshot.observer.and_then(|node| snapshot.nodes.get(&node));
                if let Some((member, status)) = self.member().zip(status) {
                    member.router.activity().observe(
                        self.gossip.clocks.cluster_ms(),
                        status,
                        &problems,
                    );
                }
                let Some(found) = found else { continue };
                let cluster_id = self.data_dir.node_identity().map(|identity| identity.cluster_id);
                alerts.export(&cluster_id.unwrap_or_default(), found);
            }
        };
        let _: Option<()> = self.stop.run_until_cancelled(rounds).await;
    }

    /// Tells the peers that this node's stop is planned. An unverified copy stays silent: its peers
    /// would take it for the original.
    pub(super) async fn announce_stop(&self) {
        if self.member().is_some() {
            planned_stops::announce(&*self.commands()).await;
        }
    }

    /// Returns whether the node is opening its log and replicas. It may not have contacted its
    /// peers yet, and would take itself for isolated.
    fn is_opening(&self) -> bool {
        let has_cluster = self.data_dir.node_identity().is_some();
        has_cluster && self.member().is_none() && !self.data_dir.is_unverified()
    }

    /// Takes a snapshot of what this node knows without asking.
    pub(super) fn local_snapshot(&self) -> Snapshot {
        let local = self.transport.local_node().node;
        let round_trip = self.member().map(|member| member.host.timing().round_trip);
        let round_trip_ms = round_trip.unwrap_or_default().as_millis() as u32;
        Snapshot {
            observer: Some(local),
            map: self.map.current().map(|map| v1::ShardMap { round_trip_ms, ..map.to_proto() }),
            nodes: [(local, self.status())].into(),
            now_ms: self.gossip.clocks.cluster_ms(),
            ..Snapshot::default()
        }
    }

    /// Adds the statuses of all nodes and the controller's records to a local snapshot, as far as
    /// they arrive in time.
    async fn complete(&self, mut snapshot: Snapshot) -> Snapshot {
        let Some(map) = &snapshot.map else { return snapshot };
        let (commands, mut asked) = (self.commands(), Vec::new());
        for node in &map.nodes {
            let has_left = matches!(node.state(), NodeState::Gone | NodeState::Decommissioned);
            let is_asked = !has_left || commands.has_contact_with(NodeId(node.id));
            if is_asked && Some(node.id) != snapshot.observer {
                let answer = peer_statuses::ask(&*commands, NodeId(node.id));
                asked.push(async move { (node.id, answer.await) });
            }
        }
        let (answers, listed) = join(join_all(asked), self.list_operations()).await;
        for (node, answer) in answers {
            match answer {
                Answer::Status(status) => {
                    snapshot.nodes.insert(node, *status);
                }
                Answer::Silent => {
                    snapshot.unanswered.insert(node);
                }
                Answer::Refused => {}
            }
        }
        snapshot.add_operations(listed.unwrap_or_default());
        snapshot
    }

    /// Asks the controller for operations and balancing. They are unknown without a meta quorum.
    async fn list_operations(&self) -> Option<v1::ListOperationsResponse> {
        let all = elastic::Kind::Operations(Bytes::new());
        let control = self.control().ok()?;
        control.admin_request(all, Instant::now() + ANSWER_TIMEOUT).await.ok()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_collection_for_two_seconds_from_its_start() {
        let (latest, mut answers) = (Latest::<u32>::default(), Vec::new());
        for second in 0..5 {
            answers.push(recent_or(&latest, || second));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(answers, [0, 0, 2, 2, 4]);
    }
}
