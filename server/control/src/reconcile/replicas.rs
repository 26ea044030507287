//! Reconciles replicas with the read replica settings and the moves of operations.
//!
//! The controller records the desired state, then takes one step at a time. Each step is recorded
//! first or idempotent, so the next controller can resume. Groups are the authority on membership:
//! the map copies their epochs and, once a change is complete, their voters.
//!
//! A read replica is *recorded* as joining under a fresh id, *created* on its node, *added* to its
//! group, and marked *readable* once it has caught up. A departing replica first moves from the map
//! to the `leaving` record. Then its group removes it, its node destroys it, and the record drops
//! it.
//!
//! A voter joins like a read replica. Once it has caught up, one membership change swaps it for the
//! voter that it replaces, which then leaves like any replica. A joint configuration left by a
//! failed leader is finished before anything else.
//!
//! A replica that its node cannot create, or whose lag stops falling, is abandoned after a while
//! and placed elsewhere. A damaged replica is replaced the same way, under a fresh id.
//!
//! Between a membership change and the map update, writes with the old epoch are refused. So a
//! shard's turn ends with the change, the epoch is recorded immediately, and no shard waits for
//! another's map to be published. Key reads check only the arc.
//!
//! A move swaps two voters at once, since four voters would need a quorum of three in between.

mod state;
mod liveness;
mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::balancer;
use coracle_server_planner::decide::operations::{self, Reachability};
use coracle_server_planner::decide::replica_records::{ReplicaChange, apply_change, apply_plan};
use coracle_server_planner::decide::replica_step::{MemberState, Recorded, ReplicaStep};
use coracle_server_planner::observed::UNREACHABLE_AFTER;
use coracle_server_planner::operations_record::Operations;
use coracle_server_planner::record_set::{RecordSet, RecordsError, is_voter};
use coracle_server_planner::replica_status::is_lost_role;
use coracle_server_planner::size;
use futures_util::{FutureExt, StreamExt};
use peer::MemberChange;
use tokio::time::Instant;

use super::replica_failpoints::failpoints_around;
use super::shard_job::{ShardJob, ShardOutcome};
use crate::controller::Controller;
use crate::nodes::create_command;
use crate::publisher::PUBLISH_TIMEOUT;
use schedule::{ROUND_MAX, ShardTurns};
use state::{GRACE, Reconciler};

/// Interval between reconciliation rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum replication lag of a caught-up replica.
const CAUGHT_UP_LAG: Duration = Duration::from_millis(500);
/// Maximum lag in entries. Needed because a newly elected leader knows no entry ages.
const CAUGHT_UP_ENTRIES: u64 = 1_000;

impl Controller {
    /// Runs rounds until the term ends, and then finishes the turns in flight.
    pub(crate) async fn reconcile_replicas(&self) {
        let (mut state, mut turns) = (Reconciler::default(), ShardTurns::default());
        loop {
            self.reconcile_round(&mut state, &mut turns).await;
            if !self.next_round(ROUND_INTERVAL).await {
                return turns.drain().await;
            }
        }
    }

    async fn reconcile_round<'a>(&'a self, state: &mut Reconciler, turns: &mut ShardTurns<'a>) {
        let loaded = self.records.load_shared().await;
        self.note_round("read the cluster's records", &loaded);
        let Ok(records) = loaded else { return };
        if state.is_resting(records.version, Instant::now()) {
            return;
        }
        self.refresh_observed(&records.map, state);
        self.observed.lock().note_records(&records, Instant::now(), self.records.now_ms());
        state.forget_gone(&records.leaving);
        let joining = {
            let observed = self.observed.lock();
            let joining = records.map.shards.iter().flat_map(|shard| {
                let bytes = observed.bytes.get(&shard.id).copied().unwrap_or(0);
                let joining = shard.replicas.iter().filter(|replica| replica.joining);
                joining.map(move |replica| (replica.id, bytes))
            });
            joining.collect()
        };
        state.backoff.track(Instant::now(), &joining);
        let planned = self.record_plan(Arc::unwrap_or_clone(records), state).await;
        self.note_round("record repairs and moves", &planned);
        let records = match planned {
            Ok(records) => records,
            Err(error) => {
                tracing::info!(%error, "read replicas could not be planned");
                return;
            }
        };
        let jobs = self.next_jobs(&records, state);
        state.in_flight.extend(jobs.iter().map(|job| job.shard.id));
        let ShardTurns { working, publishing } = turns;
        let is_idle = state.in_flight.is_empty()
            && publishing.is_empty()
            && records.operations.active().next().is_none();
        let may_rest = is_idle && size::is_large(&records.map);
        state.rests_from = may_rest.then(|| (records.version, Instant::now()));
        working.extend(jobs.into_iter().map(|job| self.reconcile_shard(job).boxed()));
        let mut round_end = std::pin::pin!(tokio::time::sleep(ROUND_MAX));
        while !(working.is_empty() && publishing.is_empty()) {
            let mut changes = tokio::select! {
                biased;
                () = self.ended.cancelled() => return,
                Some(outcome) = working.next(), if !working.is_empty() => state.apply_outcome(outcome),
                Some(()) = publishing.next(), if !publishing.is_empty() => continue,
                // A hung node delays only its own shards. Nothing else may run while a failpoint
                // pauses.
                () = &mut round_end, if self.failpoints.pause_ms() == 0 => return,
            };
            // Batch the other finished turns into the same write.
            while let Some(Some(outcome)) = working.next().now_or_never() {
                changes.extend(state.apply_outcome(outcome));
            }
            if let Some(map) = self.record_changes(&changes).await {
                self.change_failpoints(&changes).await;
                // Publish concurrently, so that a hung node does not delay other shards' changes.
                publishing.push(async move { self.publisher.publish(&map).await }.boxed());
            }
        }
    }

    /// Records the replicas to add and remove. Returns the updated records.
    async fn record_plan(
        &self,
        mut records: RecordSet,
        state: &mut Reconciler,
    ) -> Result<RecordSet, RecordsError> {
        let uploading = self.backup.departing_uploaders(&records.map).await;
        let observed = self.observed.lock().clone();
        let mut constraints = state.constraints();
        let mislabelled = observed.mislabelled(&records.map);
        constraints.avoided.nodes.extend(observed.full.iter().chain(&mislabelled));
        let (now, now_ms) = (Instant::now(), self.records.now_ms());
        let lost = records.map.nodes.iter();
        let lost = lost.filter(|node| observed.is_node_lost(node, &records.operations, now));
        let lost: BTreeSet<u64> = lost.map(|node| node.id).collect();
        constraints.shedding = &observed.full | &lost;
        constraints
            .avoided
            .targets
            .extend(observed.without_space(&records.map, &constraints.shedding));
        let balance_due = state.balance_due(&observed, now);
        let grace = self.failpoints.grace(GRACE);
        let timed_out = state.unreachable.iter().filter(|(_, since)| now - **since >= grace);
        let full = observed.full.iter().map(|node| (*node, "has a disk under its reserve"));
        let far =
            mislabelled.iter().map(|node| (*node, "is far from its region: check its --region"));
        let reach = Reachability {
            lost,
            cut_off: observed.cut_off_shards(now),
            uploading,
            damaged: observed.damaged.keys().copied().collect(),
            disks: observed.disks.clone(),
            bytes: observed.copy_sizes(),
            unreachable: state.unreachable.keys().copied().collect(),
            ineligible: full
                .chain(far)
                .chain(timed_out.map(|(node, _)| (*node, "does not answer")))
                .collect(),
        };
        let apply = Arc::new(move |records: &mut RecordSet| {
            let learners = apply_plan(records, &constraints);
            let started = balance_due && balancer::schedule(records, &observed, now, now_ms);
            operations::advance(records, &reach, now_ms) | started | learners
        });
        let (is_long, first) = (balance_due && size::is_large(&records.map), apply.clone());
        let planned = self.run_planner(is_long, move || (first(&mut records), records));
        let (changed, records) = planned.await?;
        state.balanced_at =
            if balance_due { Some((now, now.elapsed())) } else { state.balanced_at };
        if !changed {
            return Ok(records);
        }
        let mut before = Operations::default();
        // A large cluster finds its plans in the cache, unless the records have changed meanwhile.
        let applied = self.records.change_all(|records| {
            before.clone_from(&records.operations);
            Ok(apply(records))
        });
        let applied = applied.await?;
        log_messages(&before, &applied.operations);
        self.operation_failpoints(&before, &applied.operations).await;
        self.publisher.publish(&applied.map).await;
        Ok(applied)
    }

    /// Reads a group's membership and takes the next step for each of its replicas.
    async fn reconcile_shard(&self, job: ShardJob) -> ShardOutcome {
        let shard = &job.shard;
        let mut outcome = ShardOutcome { shard: shard.id, ..ShardOutcome::default() };
        let query = peer::ChangeMembers { shard: shard.id, ..Default::default() };
        let Some(target) = job.leader else {
            abandon_stuck(&job, &mut outcome);
            return outcome;
        };
        let mut group = match self.nodes.call_leader(target, query).await {
            Ok(group) => group,
            Err((why, leader)) => {
                tracing::debug!(shard = shard.id, node = target.0, why, "membership read failed");
                outcome.leader = leader;
                abandon_stuck(&job, &mut outcome);
                return outcome;
            }
        };
        outcome.leader = Some(target);
        if group.joint {
            match self.finish_joint(target, shard.id).await {
                Ok(reply) => group = reply,
                Err((why, leader)) => {
                    tracing::info!(shard = shard.id, why, "failed to leave joint configuration");
                    outcome.leader = leader;
                    return outcome;
                }
            }
        }
        if let Some(change) = voters_changed(shard, &group) {
            outcome.changes.push(change);
            return outcome;
        }
        outcome.agreed = agreed_epoch(&job, &group);
        for (replica, node, recorded) in candidates(&job, &group) {
            let member = group.members.iter().find(|member| member.replica == replica);
            outcome.matched.extend(member.copied());
            let member_state =
                member.map_or(MemberState::Absent, |it| to_member_state(it, self.host.timing()));
            if (recorded, member_state) == (Recorded::Leaving, MemberState::Absent) {
                outcome.removed.push(replica);
            }
            let lost = self.is_replica_lost(&job, recorded, member).await;
            let step = job.next_step(replica, node, recorded, member_state, lost);
            if step != ReplicaStep::Wait {
                tracing::info!(shard = shard.id, replica, node, lost, ?step, "next replica step");
            }
            if step == ReplicaStep::Withdraw && (lost || job.stuck.contains(&replica)) {
                outcome.abandoned.push((node, lost));
            }
            let (leader, member) = ((&job, target), (replica, node));
            let result = self.step_with_failpoints(step, leader, member, &mut group, &mut outcome);
            let result = result.await;
            if let Err(why) = &result {
                tracing::info!(shard = shard.id, replica, node, ?step, why, "step failed");
            }
            match step {
                // The map must get the group's new epoch before any other step.
                ReplicaStep::Add
                | ReplicaStep::Remove
                | ReplicaStep::Promote
                | ReplicaStep::Retire => break,
                // A failure on this node does not block the other replicas.
                ReplicaStep::Make if result.is_err() => outcome.refused.push(replica),
                _ => {}
            }
        }
        if group.epoch > shard.epoch {
            outcome.changes.push(ReplicaChange::Epoch { shard: shard.id, epoch: group.epoch });
        }
        outcome
    }

    /// Takes a step between its failpoints.
    async fn step_with_failpoints(
        &self,
        step: ReplicaStep,
        (job, leader): (&ShardJob, NodeId),
        target: (u64, u64),
        group: &mut v1::GroupStatus,
        outcome: &mut ShardOutcome,
    ) -> Result<(), String> {
        let (before, after) = failpoints_around(step);
        self.failpoints.at(before, job.shard.id, target.0).await;
        let changes = outcome.changes.len();
        let epoch = group.epoch;
        self.take_step(step, (job, leader), target, group, outcome).await?;
        // The step did nothing if leadership had to move first or the node is unreachable.
        let took_effect = match step {
            ReplicaStep::Promote | ReplicaStep::Retire => group.epoch > epoch,
            ReplicaStep::Make => outcome.created.contains(&target.0),
            ReplicaStep::Destroy => outcome.changes.len() > changes,
            _ => true,
        };
        self.failpoints.at(after.filter(|_| took_effect), job.shard.id, target.0).await;
        Ok(())
    }

    async fn take_step(
        &self,
        step: ReplicaStep,
        (job, target): (&ShardJob, NodeId),
        (replica, node): (u64, u64),
        group: &mut v1::GroupStatus,
        outcome: &mut ShardOutcome,
    ) -> Result<(), String> {
        let shard = job.shard.id;
        let command = |change| peer::ChangeMembers {
            shard,
            epoch: group.epoch,
            change: i32::from(change),
            replica,
            node,
            remove: 0,
        };
        match step {
            ReplicaStep::Wait => {}
            ReplicaStep::Make | ReplicaStep::Destroy if job.unreachable.contains(&node) => {}
            ReplicaStep::Make => {
                let new_replica = v1::Replica { id: replica, node, ..Default::default() };
                // The replica's log will supersede this descriptor's epoch.
                self.nodes
                    .send_create(node, create_command(&job.shard, &new_replica, false))
                    .await?;
                outcome.created.push(replica);
            }
            ReplicaStep::Add | ReplicaStep::Remove => {
                let change = match step {
                    ReplicaStep::Add => MemberChange::AddLearner,
                    _ => MemberChange::RemoveLearner,
                };
                let reply = self.nodes.call_leader(target, command(change)).await;
                *group = reply.map_err(|(why, leader)| {
                    outcome.leader = leader;
                    why
                })?;
            }
            ReplicaStep::Promote | ReplicaStep::Retire => {
                let (add, remove) = match step {
                    ReplicaStep::Promote => (replica, job.replaced_voter(replica)),
                    _ => (0, replica),
                };
                if group.epoch != job.shard.epoch {
                    // The step is based on a stale membership: update the map first.
                    return Ok(());
                }
                let voters = group.members.iter().filter(|m| m.role() == v1::ReplicaRole::Voter);
                let is_sole_voter = voters.count() == 1 && add != 0;
                if remove == group.replica && !is_sole_voter {
                    // The leader must transfer leadership before it is removed.
                    let transfer = peer::HandOver { shard, to_node: 0 };
                    return self.nodes.send_transfer(target, transfer).await;
                }
                // A sole voter is removed only after its replacement votes.
                let remove = if is_sole_voter { 0 } else { remove };
                let change = MemberChange::Voters;
                let request = peer::ChangeMembers { replica: add, remove, ..command(change) };
                *group =
                    self.nodes.call_leader(target, request).await.map_err(|(why, leader)| {
                        outcome.leader = leader;
                        why
                    })?;
                outcome.changes.extend(voters_changed(&job.shard, group));
            }
            ReplicaStep::Settle => outcome.changes.push(ReplicaChange::Settle { shard, replica }),
            ReplicaStep::Withdraw => {
                let stray = job.is_stray(replica);
                outcome.changes.push(ReplicaChange::Withdraw { shard, replica, node, stray });
            }
            ReplicaStep::Destroy => {
                self.nodes.send_destroy(node, peer::DestroyReplica { shard, replica }).await?;
                outcome.changes.push(ReplicaChange::Forget { replica });
            }
            ReplicaStep::Forget => outcome.changes.push(ReplicaChange::Forget { replica }),
        }
        Ok(())
    }

    /// Returns whether a replica is lost: its node has long reported so, or its leader has lost
    /// contact and a probe confirms that it does not run.
    async fn is_replica_lost(
        &self,
        job: &ShardJob,
        recorded: Recorded,
        member: Option<&v1::MemberStatus>,
    ) -> bool {
        let Some(member) = member else { return false };
        let expected = matches!(recorded, Recorded::Joining | Recorded::Present);
        if expected && self.observed.lock().is_replica_lost(member.replica, Instant::now()) {
            return true;
        }
        let no_contact = u128::from(member.heard_ms) >= UNREACHABLE_AFTER.as_millis();
        if !expected || !no_contact || job.unreachable.contains(&member.node) {
            return false;
        }
        let (id, node) = (member.replica, member.node);
        let replica = v1::Replica { id, node, ..Default::default() };
        let reply = self.nodes.probe(job.shard.id, replica, PUBLISH_TIMEOUT).await;
        reply.is_some_and(|reply| is_lost_role(&reply.role))
    }

    /// Records changes. Returns the map to publish, if there were any.
    async fn record_changes(&self, changes: &[ReplicaChange]) -> Option<v1::ShardMap> {
        if changes.is_empty() {
            return None;
        }
        let recorded = self.records.change_all(|records| {
            let mut changed = false;
            for change in changes {
                changed |= apply_change(records, change);
            }
            Ok(changed)
        });
        let recorded = recorded.await;
        self.note_round("record changed replicas", &recorded);
        match recorded {
            Ok(records) => Some(records.map),
            Err(error) => {
                tracing::info!(%error, "replicas could not be recorded");
                None
            }
        }
    }
}

/// Withdraws joining replicas that are stuck or on dead nodes, which needs no reply from the group.
fn abandon_stuck(job: &ShardJob, outcome: &mut ShardOutcome) {
    for (replica, node, recorded) in candidates(job, &v1::GroupStatus::default()) {
        if job.next_step(replica, node, recorded, MemberState::NotRead, false)
            == ReplicaStep::Withdraw
        {
            let (shard, stray) = (job.shard.id, false);
            outcome.changes.push(ReplicaChange::Withdraw { shard, replica, node, stray });
            if job.stuck.contains(&replica) {
                outcome.abandoned.push((node, false));
            }
        }
    }
}

/// Returns the replicas that may need a step. Leaving ones come first, since a joining one may need
/// their node.
fn candidates(job: &ShardJob, group: &v1::GroupStatus) -> Vec<(u64, u64, Recorded)> {
    let leaving =
        job.leaving.iter().map(|leaving| (leaving.replica, leaving.node, Recorded::Leaving));
    let listed = job.shard.replicas.iter().filter(|replica| !is_voter(replica) || replica.goes);
    let listed = listed.map(|replica| {
        let recorded = match (replica.joining, replica.goes) {
            (true, _) => Recorded::Joining,
            (false, true) => Recorded::Retiring,
            (false, false) => Recorded::Present,
        };
        (replica.id, replica.node, recorded)
    });
    let listed: Vec<_> = leaving.chain(listed).collect();
    let strays = group.members.iter().filter(|member| {
        member.role() == v1::ReplicaRole::Learner
            && listed.iter().all(|(replica, _, _)| *replica != member.replica)
    });
    let strays = strays.map(|member| (member.replica, member.node, Recorded::Unknown));
    let strays: Vec<_> = strays.collect();
    listed.into_iter().chain(strays).collect()
}

/// Returns the epoch of a group with the recorded voters, if it needs no step and no new record.
fn agreed_epoch(job: &ShardJob, group: &v1::GroupStatus) -> Option<u64> {
    let agrees = !group.joint && group.epoch == job.shard.epoch;
    (agrees && candidates(job, group).is_empty()).then_some(group.epoch)
}

/// Returns the map change needed to match the group's quorum-confirmed voters.
fn voters_changed(shard: &v1::Shard, group: &v1::GroupStatus) -> Option<ReplicaChange> {
    if group.joint || group.epoch < shard.epoch {
        return None;
    }
    let voters = group.members.iter().filter(|member| member.role() == v1::ReplicaRole::Voter);
    let voters: BTreeSet<(u64, u64)> = voters.map(|voter| (voter.replica, voter.node)).collect();
    let recorded = shard.replicas.iter().filter(|replica| is_voter(replica));
    let recorded: BTreeSet<(u64, u64)> =
        recorded.map(|replica| (replica.id, replica.node)).collect();
    let voters_differ = !voters.is_empty() && voters != recorded;
    voters_differ.then(|| ReplicaChange::Voters {
        shard: shard.id,
        epoch: group.epoch,
        voters: voters.into_iter().collect(),
    })
}

fn to_member_state(member: &v1::MemberStatus, timing: coracle_raft::lease::Timing) -> MemberState {
    if member.role() == v1::ReplicaRole::Voter {
        return MemberState::Voter;
    }
    let within_lag = member.lag_entries <= timing.widen(CAUGHT_UP_ENTRIES as usize) as u64
        && u128::from(member.lag_ms) <= timing.stretch(CAUGHT_UP_LAG, 2).as_millis();
    // The lag of a learner that has never responded is unknown.
    MemberState::Learner { caught_up: member.matched_index > 0 && within_lag }
}

/// Logs what operations have begun to wait for, such as disk space, or why they have failed.
fn log_messages(before: &Operations, after: &Operations) {
    for v1::ClusterOperation { id, message, .. } in &after.list {
        if !message.is_empty() && before.find(*id).is_none_or(|old| old.message != *message) {
            tracing::info!("operation {id}: {message}. Next: coracle operation watch {id}");
        }
    }
}
