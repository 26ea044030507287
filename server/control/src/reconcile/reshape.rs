//! Executes splits and merges on the controller.
//!
//! Each turn probes the replicas, asks the pure decision functions for the next action, and sends
//! the command or records the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::reshape::{Action, Precondition, ReshapeChange, ReshapeFacts};
use coracle_server_planner::decide::{merge_step, reshape_records, reshape_step};
use coracle_server_planner::operations_record::has_ended;
use coracle_server_planner::record_set::RecordSet;
use coracle_server_planner::size;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use peer::ReshapeStep;
use tokio::time::Instant;

use super::auto_reshape::AutoReshape;
use super::reshape_commands::{ReshapeError, with_rules};
use super::reshape_failpoints;
use crate::controller::Controller;
use crate::failpoints::Failpoint;
use crate::publisher::PUBLISH_TIMEOUT;

/// Interval between reconciliation rounds.
const RESHAPE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks for automatic splits and merges in a large cluster.
const LARGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Poll interval within a step. Short, because stale routes are refused meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Wait for each node to prepare the child's store. It usually takes a fifth of this.
const PREPARE_CHILD_TIMEOUT: Duration = Duration::from_millis(500);
/// The same for the leader, whose requests would wait for the rest. The work has a low priority, so
/// it takes many times as long on a node that splits because it is saturated.
const PREPARE_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time slice of one operation.
const TIME_SLICE: Duration = Duration::from_secs(2);
/// Probe timeout while a shard is frozen.
const FREEZE_PROBE_TIMEOUT: Duration = Duration::from_millis(150);
/// Outright refusals by a group before the operation is cancelled.
const REFUSALS_MAX: u32 = 20;

/// In-memory reshape state.
#[derive(Default)]
struct ReshapeState {
    automatic: AutoReshape,
    /// Time of the last check for automatic splits and merges.
    checked_at: Option<Instant>,
    /// By operation.
    histories: BTreeMap<u64, CommandHistory>,
    /// Operations with a turn in flight, and [`ORPHANS`].
    in_flight: BTreeSet<u64>,
}

/// Pseudo operation id for destroying replicas whose shard is gone. Real ids start at 1.
const ORPHANS: u64 = 0;

/// One turn of an operation. Yields its id and command history.
type Turn<'a> = BoxFuture<'a, (u64, CommandHistory)>;

/// Command history of an operation.
#[derive(Debug, Clone, Copy, Default)]
struct CommandHistory {
    /// Commands sent. Rotates the target while no leader is known.
    sent: usize,
    /// Refusals since the last recorded step.
    refusals: u32,
    /// Node that refused the last command.
    refused_by: Option<u64>,
}

impl Controller {
    /// Runs splits and merges until the term ends, and then finishes their steps in flight. They
    /// advance independently, so a hung node in one cannot delay another that has frozen a shard.
    pub(crate) async fn reconcile_reshapes(&self) {
        let (mut state, mut turns) = (ReshapeState::default(), FuturesUnordered::new());
        while !self.ended.is_cancelled() {
            turns.extend(self.begin_turns(&mut state).await);
            let mut pause = std::pin::pin!(self.next_round(RESHAPE_INTERVAL));
            loop {
                tokio::select! {
                    Some((id, history)) = turns.next(), if !turns.is_empty() => {
                        state.in_flight.remove(&id);
                        state.histories.insert(id, history);
                    }
                    // Nothing else may run while a failpoint pauses.
                    _ = &mut pause, if self.failpoints.pause_ms() == 0 || turns.is_empty() => break,
                }
            }
        }
        while turns.next().await.is_some() {}
    }

    async fn begin_turns<'a>(&'a self, state: &mut ReshapeState) -> Vec<Turn<'a>> {
        let Ok(records) = self.records.load_shared().await else { return Vec::new() };
        let is_early = state.checked_at.is_some_and(|at| at.elapsed() < LARGE_CHECK_INTERVAL);
        if !(is_early && size::is_large(&records.map)) {
            state.checked_at = Some(Instant::now());
            self.auto_reshape(&records, &mut state.automatic).await;
        }
        let reshapes = |op: &&v1::ClusterOperation| op.split.is_some() || op.merge.is_some();
        let ids: BTreeSet<u64> =
            records.operations.active().filter(reshapes).map(|op| op.id).collect();
        state.histories.retain(|id, _| ids.contains(id));
        let mut turns: Vec<Turn<'a>> = Vec::new();
        for id in ids.into_iter().filter(|id| state.in_flight.insert(*id)) {
            let history = state.histories.get(&id).copied().unwrap_or_default();
            turns.push(async move { (id, self.advance_reshape(id, history).await) }.boxed());
        }
        if !records.leaving.is_empty() && state.in_flight.insert(ORPHANS) {
            let remove = async move {
                self.remove_orphans(&records).await;
                (ORPHANS, CommandHistory::default())
            };
            turns.push(remove.boxed());
        }
        turns
    }

    /// Destroys the replicas of shards that have left the map. Failures are retried next round.
    async fn remove_orphans(&self, records: &RecordSet) {
        let observed = self.observed.lock().clone();
        let is_orphan = |leaving: &&peer::LeavingReplica| {
            records.map.shards.iter().all(|shard| shard.id != leaving.shard)
        };
        let removals = records.leaving.iter().filter(is_orphan).map(|leaving| {
            let node = records.map.nodes.iter().find(|node| node.id == leaving.node);
            let gone = node.is_none_or(|node| node.state() == v1::NodeState::Gone);
            let is_unreachable = observed.unreachable.contains_key(&leaving.node);
            async move {
                let removed = match is_unreachable {
                    true => gone,
                    false => self.remove_orphan(records, leaving).await,
                };
                removed.then_some(leaving.replica)
            }
        });
        let removed: Vec<u64> =
            futures_util::future::join_all(removals).await.into_iter().flatten().collect();
        if removed.is_empty() {
            return;
        }
        let forgotten = self.records.change_all(|records| {
            let before = records.leaving.len();
            records.leaving.retain(|leaving| !removed.contains(&leaving.replica));
            Ok(records.leaving.len() < before)
        });
        let forgotten = forgotten.await;
        self.note_round("record destroyed replicas", &forgotten);
        if let Err(error) = forgotten {
            tracing::info!(%error, "failed to record destroyed replicas");
            return;
        }
        for replica in removed {
            self.failpoints.at(Failpoint::Forgotten, 0, replica).await;
        }
    }

    /// Destroys a replica unless the absorbing replica on its node may still need the files.
    async fn remove_orphan(&self, records: &RecordSet, leaving: &peer::LeavingReplica) -> bool {
        if let Some(needed_by) = merge_step::needed_by(records, leaving) {
            let status = self.nodes.probe(leaving.taken_by, *needed_by, PUBLISH_TIMEOUT).await;
            if !status.is_some_and(|status| merge_step::has_absorbed(leaving, &status)) {
                return false;
            }
        }
        let peer::LeavingReplica { shard, replica, node, .. } = *leaving;
        self.failpoints.at(Failpoint::Destroy, shard, replica).await;
        let sent = self.nodes.send_destroy(node, peer::DestroyReplica { shard, replica }).await;
        if sent.is_ok() {
            self.failpoints.at(Failpoint::Destroyed, shard, replica).await;
        }
        sent.is_ok()
    }

    /// Advances an operation as far as possible. Returns its updated command history.
    async fn advance_reshape(&self, id: u64, mut history: CommandHistory) -> CommandHistory {
        let deadline = Instant::now() + self.host.timing().stretch(TIME_SLICE, 24);
        while Instant::now() < deadline && !self.ended.is_cancelled() {
            let Ok(records) = self.records.load().await else { break };
            let Some(operation) = records.operations.active().find(|op| op.id == id) else {
                break;
            };
            let facts = self.observe_reshape(&records, operation, history.refused_by).await;
            let give_up = history.refusals >= REFUSALS_MAX
                && !operation.cancelling
                && !merge_step::is_committed(operation);
            let next = match give_up {
                true => Action::Record(ReshapeChange::GiveUp { why: operation.message.clone() }),
                false => reshape_step::next(&records, operation, &facts),
            };
            match next {
                Action::Wait(why) => {
                    self.record_message(id, &why).await;
                    break;
                }
                Action::Poll => tokio::time::sleep(POLL_INTERVAL).await,
                Action::Record(change) => {
                    tracing::info!(operation = id, entry = ?change, "recording reshape step");
                    (history.refusals, history.refused_by) = (0, None);
                    // Replan only after the map has the new membership.
                    let replan = matches!(change, ReshapeChange::SplitAgain { .. });
                    if !self.record_reshape(operation, &change).await || replan {
                        break;
                    }
                }
                Action::Transfer { shard, from, to } => {
                    tracing::info!(operation = id, shard, from, to, "transferring leadership");
                    let transfer = peer::HandOver { shard, to_node: to };
                    if let Err(why) = self.nodes.send_transfer(NodeId(from), transfer).await {
                        self.record_message(id, &why).await;
                        break;
                    }
                    // Give the new leader time to report its role.
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Action::Send(command) => {
                    let leader = facts.leader(command.shard).map(NodeId);
                    let to =
                        leader.or_else(|| self.guess_leader(&records, command.shard, history.sent));
                    history.sent += 1;
                    let Some(to) = to else { break };
                    if command.step() == ReshapeStep::Split {
                        self.prepare_children(&records, &command, leader).await;
                    }
                    if let Err(ReshapeError { why, refused_by }) = self
                        .send_with_failpoints(operation, to, with_rules(*command, &records))
                        .await
                    {
                        tracing::info!(operation = id, why, "reshape command failed");
                        history.refusals += u32::from(refused_by.is_some());
                        history.refused_by = refused_by;
                        self.record_message(id, &why).await;
                        break;
                    }
                }
            }
        }
        history
    }

    /// Prepares the child's stores while the parent still serves. If that fails or is slow, the
    /// split creates them and blocks the shard meanwhile.
    async fn prepare_children(
        &self,
        records: &RecordSet,
        split: &peer::Reshape,
        leader: Option<NodeId>,
    ) {
        let Some(shard) = records.map.shards.iter().find(|it| it.id == split.shard) else {
            return;
        };
        let unreachable = self.observed.lock().unreachable.clone();
        let prepare = peer::Reshape {
            shard: split.shard,
            step: ReshapeStep::Expect.into(),
            replicas: split.replicas.clone(),
            ..Default::default()
        };
        let nodes = shard.replicas.iter().map(|replica| replica.node);
        // One node at a time: the work loads a disk, and the other replicas remain a quorum. A slow
        // node continues in the background, and the split reuses its progress.
        for node in nodes.filter(|node| !unreachable.contains_key(node)) {
            let sent = self.send_reshape(NodeId(node), prepare.clone());
            let leads = leader == Some(NodeId(node));
            let timeout = if leads { PREPARE_LEADER_TIMEOUT } else { PREPARE_CHILD_TIMEOUT };
            if let Ok(Err(ReshapeError { why, .. })) =
                tokio::time::timeout(self.host.timing().stretch(timeout, 1), sent).await
            {
                tracing::info!(shard = split.shard, node, why, "failed to prepare child store");
            }
        }
    }

    /// Sends a command between its failpoints.
    async fn send_with_failpoints(
        &self,
        operation: &v1::ClusterOperation,
        to: NodeId,
        command: peer::Reshape,
    ) -> Result<(), ReshapeError> {
        let (shard, step) = (command.shard, command.step());
        tracing::info!(operation = operation.id, ?step, shard, "sending reshape command");
        let (before, after) = reshape_failpoints::failpoints_around(operation, step);
        self.failpoints.at(before, shard, 0).await;
        self.send_reshape(to, command).await?;
        self.failpoints.at(after, shard, 0).await;
        Ok(())
    }

    /// Records why an operation is waiting, if the message changed.
    async fn record_message(&self, id: u64, why: &str) {
        let recorded = self.records.change_all(|records| {
            let mut list = records.operations.list.iter_mut();
            let operation = list.find(|op| op.id == id && op.message != why);
            Ok(operation.map(|op| op.message = why.to_owned()).is_some())
        });
        if let Err(error) = recorded.await {
            tracing::debug!(%error, "failed to record operation message");
        }
    }

    async fn record_reshape(
        &self,
        operation: &v1::ClusterOperation,
        change: &ReshapeChange,
    ) -> bool {
        let (id, expected, now_ms) =
            (operation.id, Precondition::of(operation), self.records.now_ms());
        let mut applied = false;
        let changed = self.records.change_all(|records| {
            applied = reshape_records::apply_change(records, id, (expected, change), now_ms);
            Ok(applied)
        });
        let changed = changed.await;
        self.note_round("record a step of a split or merge", &changed);
        match changed {
            Ok(records) if applied => {
                self.reshape_failpoints(operation, change, &records).await;
                let cached = self.map.update_from_proto(&records.map);
                // Publish raised epochs immediately, because stale routes are refused.
                let epoch_raised = match change {
                    ReshapeChange::Split { .. } | ReshapeChange::Taken { .. } => true,
                    ReshapeChange::Back { .. } | ReshapeChange::Ended { .. } => true,
                    ReshapeChange::SplitAgain { .. } => {
                        let shard = operation.split.as_ref().map(|split| split.shard);
                        self.observed.lock().to_recheck.extend(shard);
                        true
                    }
                    _ => false,
                };
                if cached.is_ok() && epoch_raised {
                    self.publisher.publish(&records.map).await;
                }
                true
            }
            Ok(_) => true,
            Err(error) => {
                tracing::info!(%error, operation = id, "a step could not be recorded");
                false
            }
        }
    }

    /// Reaches the failpoints of a recorded change.
    async fn reshape_failpoints(
        &self,
        op: &v1::ClusterOperation,
        change: &ReshapeChange,
        records: &RecordSet,
    ) {
        let split = op.split.as_ref().map(|split| split.shard);
        let merge = op.merge.as_ref().map(|merge| merge.left);
        let shard = split.or(merge).unwrap_or(0);
        self.failpoints.at(reshape_failpoints::failpoint_after(change), shard, 0).await;
        let op = records.operations.find(op.id);
        let ended = op.is_some_and(|op| has_ended(op.state()));
        self.failpoints.at(ended.then_some(Failpoint::OperationEnded), shard, 0).await;
    }

    /// Probes the replicas that the operation's current step depends on.
    async fn observe_reshape(
        &self,
        records: &RecordSet,
        operation: &v1::ClusterOperation,
        refused_by: Option<u64>,
    ) -> ReshapeFacts {
        let (observed, now) = (self.observed.lock().clone(), Instant::now());
        let freezes = operation.merge.as_ref().is_some_and(|it| it.step() == v1::MergeStep::Freeze);
        let timeout = if freezes { FREEZE_PROBE_TIMEOUT } else { PUBLISH_TIMEOUT };
        let targets = reshape_step::to_probe(records, operation).into_iter();
        let targets =
            targets.filter(|(_, replica)| !observed.unreachable.contains_key(&replica.node));
        let probes = targets.map(|(shard, replica)| async move {
            let status = self.nodes.probe(shard, replica, timeout).await?;
            Some((replica.id, status))
        });
        let replicas = futures_util::future::join_all(probes).await.into_iter().flatten().collect();
        let nodes = records.map.nodes.iter();
        let lost = nodes.filter(|node| observed.is_node_lost(node, &records.operations, now));
        ReshapeFacts {
            replicas,
            unreachable: observed.unreachable.keys().copied().collect(),
            lost: lost.map(|node| node.id).collect(),
            full: observed.full.clone(),
            stranded: observed.stranded(&records.leaving),
            refused_by,
            now_ms: self.records.now_ms(),
            failpoint_ms: self.failpoints.pause_ms(),
            round_trip_ms: self.host.timing().round_trip.as_millis() as u64,
        }
    }
}
