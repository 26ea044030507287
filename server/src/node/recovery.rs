//! Performs a node's part in recovering from a lost majority.
//!
//! `recovery.proto` lists the phases. Each finds its progress in `stored_recovery`, the local
//! groups or the map, so it can be repeated after a crash at any point.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{META_SHARD, ShardId, ShardMap};
use coracle_proto::v1::{self, RecoveryPhase};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::group::Group;
use coracle_raft::host::Rebuild;
use coracle_raft::types::{NodeId, Role};
use coracle_server_control::recovery::{LOST_MARGIN, Plan};
use coracle_storage::ReplicaId;
use coracle_storage_env::Mutant;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout};

use super::context::NodeContext;
use super::member::Member;
use super::operator::still_starting;
use crate::rpc::recovery::Recoverable;

/// Silence after which a node may be called lost: the time after which it counts as unreachable.
const HEARD_WITHIN: Duration = Duration::from_secs(5);
/// Time after which a call answers that its phase goes on, so that it outlasts no deadline.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const WORKING: &str = "its work on this phase to end";

/// The result of a phase: `None` if it is done, or what it waits for.
type Progress = Result<Option<String>, Fault>;

/// The recovery functions of a node.
pub(super) struct NodeRecovery {
    ctx: Arc<NodeContext>,
    /// Locked while a phase runs.
    state: Arc<Mutex<PhaseState>>,
}

struct PhaseState {
    /// When the replaced replicas were stopped, at the latest.
    stopped_at: Instant,
    /// The failure of a phase whose call had already answered. The next call returns it.
    unreported: Option<Fault>,
}

impl NodeRecovery {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Arc<NodeRecovery> {
        let state = PhaseState { stopped_at: Instant::now(), unreported: None };
        Arc::new(NodeRecovery { ctx, state: Arc::new(Mutex::new(state)) })
    }

    async fn run(&self, plan: &Plan, phase: RecoveryPhase, state: &mut PhaseState) -> Progress {
        let member = self.ctx.member().ok_or_else(still_starting)?;
        let stored = self.ctx.recovery.lock().clone();
        let is_stored = stored.plan.as_ref().is_some_and(|it| it.id == plan.proto.id);
        let is_recorded = self.ctx.map.epoch() >= plan.first_epoch();
        let is_newcomer = plan.map.nodes.iter().all(|node| node.id != member.identity.node.0);
        let early = || refusal(&member, "has not completed the previous phase");
        match phase {
            RecoveryPhase::Unspecified => Err(invalid("the request names no phase")),
            _ if is_stored && stored.finished => Ok(None),
            // Nodes can join once the map is recorded, and have no part in the rest.
            _ if is_newcomer && is_recorded && !is_stored => Ok(None),
            RecoveryPhase::Check if is_stored => Ok(None),
            RecoveryPhase::Check => self.check(&member, plan).await.map(|()| None),
            RecoveryPhase::ShutOut => {
                if !is_stored {
                    self.check(&member, plan).await?;
                    self.shut_out(&member, plan, stored).await?;
                    state.stopped_at = Instant::now();
                }
                let wait = self.ctx.parts.config.raft.election_timeout_max + LOST_MARGIN;
                let is_early = state.stopped_at.elapsed() < wait;
                Ok(is_early.then(|| "the old leaders' leases to end".to_owned()))
            }
            _ if !is_stored => Err(early()),
            // Repair may already have moved the new replicas away.
            RecoveryPhase::Form if is_recorded => Ok(None),
            RecoveryPhase::Form => form(&member, plan, &stored).await.map(|()| None),
            RecoveryPhase::Record => Ok(self.record(&member, plan).await),
            RecoveryPhase::Finish if !is_recorded => Err(early()),
            RecoveryPhase::Finish => self.finish(&member, plan, stored).await,
        }
    }

    fn hears(&self, node: u64) -> bool {
        self.ctx.transport.since_contact(NodeId(node)).is_some_and(|age| age < HEARD_WITHIN)
    }

    /// Refuses a plan that this node has not stored and could not carry out safely.
    async fn check(&self, member: &Member, plan: &Plan) -> Result<(), Fault> {
        let local = member.identity.node.0;
        let refuse = |why: String| -> Result<(), Fault> { Err(refusal(member, &why)) };
        if plan.map.cluster_id != member.identity.cluster_id {
            return refuse("belongs to another cluster".to_owned());
        }
        let unfinished = self.ctx.unfinished_recovery();
        let is_outdated = unfinished.is_some_and(|it| it.generation >= plan.proto.generation);
        if is_outdated || self.ctx.map.epoch() >= plan.first_epoch() {
            return refuse("knows of another recovery: repeat `coracle recover`".to_owned());
        }
        if let Some(node) = plan.proto.lost.iter().find(|it| **it == local || self.hears(**it)) {
            return refuse(format!("has contact with n{node}: stop that node, or do not name it"));
        }
        // Other shards may have split since another node stored the plan, which cannot change.
        let newer = self.ctx.map.current().map(|map| map.to_proto());
        let newer = newer.filter(|map| map.epoch > plan.map.epoch);
        for group in intact_groups(member) {
            let shard = group.shard();
            if is_displaced(&group, plan) {
                // Until then, its stopped store would lack the absorbed keys.
                if group.merge_status().absorbed.is_some_and(|absorbed| !absorbed.flushed) {
                    return refuse(format!("is storing the merged shard {shard}: try again soon"));
                }
                continue;
            }
            // Under the same meta group, the other rings go on as they are.
            if ring_of(&group) != plan.proto.ring && !plan.replaces(META_SHARD.0) {
                continue;
            }
            let map = newer.as_ref().filter(|_| !plan.replaces(META_SHARD.0)).unwrap_or(&plan.map);
            let survey = member.host.survey(&group).await;
            let survey = survey.map_err(|error| unreadable(member, &group, &error))?;
            if survey.reshaping || is_ahead_of_map(&group, map) {
                return refuse(format!(
                    "has a replica of shard {shard}, which keeps its majority, in an unfinished \
                     split or merge: repeat `coracle recover` when that has ended, or, if the \
                     meta group has no majority, when the shard's replicas have caught up"
                ));
            }
            // It would not be stopped, and so could not be copied.
            if plan.groups.iter().any(|new| new.survivor.replica == group.replica().0) {
                return refuse(format!(
                    "has a replica of shard {shard} that lacks a split of that shard: repeat \
                     `coracle recover` when it has caught up or was removed"
                ));
            }
        }
        check_survivors(member, plan, &self.replicas(member, &plan.proto.lost).await?)
    }

    /// Describes the intact replicas: those that run, and those that a plan has stopped.
    async fn replicas(
        &self,
        member: &Member,
        lost: &[u64],
    ) -> Result<Vec<v1::SurveyedReplica>, Fault> {
        let stopped = self.ctx.recovery.lock().stopped.clone();
        let mut replicas: Vec<_> = stopped.into_iter().filter_map(|it| it.surveyed).collect();
        for group in intact_groups(member) {
            replicas.push(describe(member, &group, lost).await?);
        }
        Ok(replicas)
    }

    /// Stores the plan, and stops the replicas of the shards that it replaces.
    async fn shut_out(
        &self,
        member: &Member,
        plan: &Plan,
        before: v1::StoredRecovery,
    ) -> Result<(), Fault> {
        let mut stopped = before.stopped;
        let mut intact = intact_groups(member);
        intact.retain(|group| is_displaced(group, plan));
        for group in intact {
            let surveyed = describe(member, &group, &plan.proto.lost).await?;
            let (shard, replica) = (surveyed.shard, surveyed.replica);
            let surveyed = Some(v1::SurveyedReplica { keeps_majority: false, ..surveyed });
            stopped.push(v1::StoppedReplica { shard, replica, surveyed });
        }
        // These are damaged, or have no keys yet.
        let mut others = member.host.groups();
        others.retain(|group| is_displaced(group, plan));
        let mut others: Vec<_> = others.iter().map(|it| (it.shard().0, it.replica().0)).collect();
        for old in plan.map.shards.iter().filter(|shard| plan.replaces(shard.id)) {
            let local = old.replicas.iter().filter(|it| it.node == member.identity.node.0);
            others.extend(local.map(|it| (old.id, it.id)));
        }
        for (shard, replica) in others {
            if stopped.iter().all(|it| it.replica != replica) {
                stopped.push(v1::StoppedReplica { shard, replica, surveyed: None });
            }
        }
        let mut shut_out = [before.shut_out, plan.proto.lost.clone()].concat();
        shut_out.sort_unstable();
        shut_out.dedup();
        let stored = v1::StoredRecovery {
            plan: Some(plan.proto.clone()),
            finished: false,
            shut_out,
            stopped,
        };
        self.store(member, stored).await?;
        tracing::warn!(lost = ?plan.proto.lost, "a recovery has shut out the lost nodes");
        member.control.records.set_withheld(self.ctx.awaits_recovered_map());
        self.ctx.stop_replaced_replicas(&member.host).await;
        Ok(())
    }

    /// Records the new map if this node leads the meta group. Returns what it waits for.
    async fn record(&self, member: &Member, plan: &Plan) -> Option<String> {
        let records = &member.control.records;
        if self.ctx.map.epoch() < plan.first_epoch() {
            let recorded = records.record_recovery(plan).await.map_err(|error| error.to_string());
            let cache = |map: v1::ShardMap| {
                self.ctx.map.update_from_proto(&map).map_err(|it| it.to_string())
            };
            if let Err(why) = recorded.and_then(cache) {
                return Some(format!("the new shard map ({why})"));
            }
        }
        records.set_withheld(false);
        None
    }

    /// Destroys the replaced replicas, which would keep the log from being purged.
    async fn finish(&self, member: &Member, plan: &Plan, stored: v1::StoredRecovery) -> Progress {
        member.control.records.set_withheld(false);
        // After this phase, the command says that the shards serve.
        if member.control.is_hold_pending() {
            return Ok(Some("its check whether another cluster has taken over".to_owned()));
        }
        for old in &stored.stopped {
            let destroyed = member.host.destroy(ShardId(old.shard), ReplicaId(old.replica)).await;
            destroyed.map_err(|error| {
                refusal(member, &format!("cannot remove replica {}: {error}", old.replica))
            })?;
        }
        let plan = Some(v1::RecoveryPlan { id: plan.proto.id, ..Default::default() });
        let shut_out = stored.shut_out;
        self.store(member, v1::StoredRecovery { plan, finished: true, shut_out, stopped: vec![] })
            .await?;
        Ok(None)
    }

    async fn store(&self, member: &Member, stored: v1::StoredRecovery) -> Result<(), Fault> {
        self.ctx.store_recovery(stored).await.map_err(|why| {
            refusal(member, &format!("cannot write {why}. Mend that, and repeat `coracle recover`"))
        })
    }
}

#[tonic::async_trait]
impl Recoverable for NodeRecovery {
    async fn survey(&self, lost: &[u64]) -> Result<v1::SurveyNodeResponse, Fault> {
        let member = self.ctx.member().ok_or_else(still_starting)?;
        let replicas = self.replicas(&member, lost).await?;
        let backups = member.control.records.local_backup_urls().await;
        let (backups, backup_rings) = backups.into_iter().unzip();
        let peers = self.ctx.transport.peers().into_iter().map(|peer| peer.node);
        Ok(v1::SurveyNodeResponse {
            node: member.identity.node.0,
            map: self.ctx.map.current().map(|map| map.to_proto()),
            policy: Some(v1::Policy::clone(&self.ctx.access.policy())),
            time_ms: self.ctx.gossip.clocks.cluster_ms(),
            hears: peers.filter(|node| self.hears(*node)).collect(),
            replicas,
            unfinished: self.ctx.unfinished_recovery(),
            backups,
            backup_rings,
        })
    }

    async fn advance(
        self: Arc<Self>,
        request: v1::AdvanceRecoveryRequest,
    ) -> Result<v1::AdvanceRecoveryResponse, Fault> {
        let phase = request.phase();
        let plan = Plan::new(request.plan.unwrap_or_default()).map_err(invalid)?;
        let answer = |waits_for: Option<String>| v1::AdvanceRecoveryResponse {
            done: waits_for.is_none(),
            waits_for: waits_for.unwrap_or_default(),
        };
        let Ok(mut state) = self.state.clone().try_lock_owned() else {
            return Ok(answer(Some(WORKING.to_owned())));
        };
        if let Some(fault) = state.unreported.take() {
            return Err(fault);
        }
        let (exec, (sender, result)) = (self.ctx.parts.exec.clone(), oneshot::channel());
        let run = async move {
            let progress = self.run(&plan, phase, &mut state).await;
            if sender.is_closed() {
                state.unreported = progress.err();
            } else {
                // Unlock first, so that the caller's next call is not turned away.
                drop(state);
                let _ = sender.send(progress);
            }
        };
        exec.spawn("recovery", Box::pin(run));
        match timeout(ANSWER_WITHIN, result).await {
            Ok(Ok(progress)) => progress.map(answer),
            _ => Ok(answer(Some(WORKING.to_owned()))),
        }
    }
}

/// Refuses a plan unless each survivor on this node is among the intact `replicas`, and covers the
/// arc of its new group.
fn check_survivors(
    member: &Member,
    plan: &Plan,
    replicas: &[v1::SurveyedReplica],
) -> Result<(), Fault> {
    for new in plan.groups.iter().filter(|new| new.survivor.node == member.identity.node.0) {
        let v1::Survivor { shard, replica, .. } = new.survivor;
        let holds_arc = |it: &v1::SurveyedReplica| {
            (it.shard == META_SHARD.0) == (shard == META_SHARD.0)
                && (it.ring == new.shard.ring || Mutant::RecoversAcrossRings.enabled())
                && it.start <= new.shard.start
                && new.shard.end.wrapping_sub(1) <= it.end.wrapping_sub(1)
        };
        if replica != 0 && !replicas.iter().any(|it| it.replica == replica && holds_arc(it)) {
            let why = format!(
                "has no intact replica {replica} with the arc of shard {shard}: repeat `coracle \
                 recover`"
            );
            return Err(refusal(member, &why));
        }
    }
    Ok(())
}

/// Builds the new groups whose survivors are on this node.
async fn form(member: &Member, plan: &Plan, stored: &v1::StoredRecovery) -> Result<(), Fault> {
    let node = member.identity.node;
    let intact = stored.stopped.iter().filter(|it| it.surveyed.is_some());
    let intact: Vec<ReplicaId> = intact.map(|it| ReplicaId(it.replica)).collect();
    let map = ShardMap::from_proto(&plan.map).map_err(|error| invalid(error.to_string()))?;
    for new in plan.groups.iter().filter(|new| new.survivor.node == node.0) {
        let rebuild = Rebuild {
            survivor: Some(ReplicaId(new.survivor.replica)).filter(|id| id.0 != 0),
            intact: intact.clone(),
            replica: ReplicaId(new.replica),
            node,
            descriptor: descriptor_of(&new.shard),
            rules: EntityRules::of(&map),
            lost_until_ms: plan.lost_until_ms(),
        };
        member.host.rebuild(rebuild).await.map_err(|error| {
            let why = format!(
                "cannot rebuild shard {}: {error}. Mend that, and repeat `coracle recover`",
                new.survivor.shard
            );
            refusal(member, &why)
        })?;
    }
    Ok(())
}

async fn describe(
    member: &Member,
    group: &Group,
    lost: &[u64],
) -> Result<v1::SurveyedReplica, Fault> {
    let (clock, locks, settled) = (group.clock(), group.locks(), settled_clock(group));
    let survey = member.host.survey(group).await;
    let survey = survey.map_err(|error| unreadable(member, group, &error))?;
    let voters = group.status().members.into_values().filter(|it| it.role == Role::Voter);
    let absorbed = survey.absorbs.and_then(|shard| member.host.group(shard));
    let (start, end) = survey.descriptor.as_ref().and_then(|it| it.arc).unwrap_or_default();
    Ok(v1::SurveyedReplica {
        shard: group.shard().0,
        ring: survey.descriptor.as_ref().map_or(0, |it| it.ring),
        replica: group.replica().0,
        last_term: survey.last.term,
        last_index: survey.last.index,
        clock_ms: HybridTime(clock).ms(),
        clock: absorbed.map_or(settled, |other| settled.min(settled_clock(&other))),
        pending_batch_parts: (locks.len() + locks.records().len()) as u64,
        voter_nodes: voters.map(|voter| voter.node.0).collect(),
        keeps_majority: group.has_majority_without(lost),
        reshaping: survey.reshaping,
        start,
        end,
        epoch: survey.descriptor.map_or(0, |it| it.epoch),
        splits_at: survey.splits_at,
    })
}

/// Returns the version up to which a replica has applied every committed write.
fn settled_clock(group: &Group) -> u64 {
    let clock = group.clock();
    group.locks().oldest_write().map_or(clock, |lock| clock.min(lock - 1))
}

/// Returns whether one of the plan's groups takes the place of a replica's.
fn is_displaced(group: &Group, plan: &Plan) -> bool {
    match group.descriptor().and_then(|it| it.arc) {
        Some((start, _)) => plan.displaces(group.shard().0, ring_of(group), start),
        None => plan.replaces(group.shard().0),
    }
}

fn ring_of(group: &Group) -> u64 {
    group.descriptor().map_or(0, |it| it.ring)
}

/// Returns the local replicas that could be survivors.
fn intact_groups(member: &Member) -> Vec<Arc<Group>> {
    let mut groups = member.host.groups();
    groups.retain(|group| {
        group.descriptor().is_some() && !group.is_damaged() && group.status().failed.is_none()
    });
    groups
}

/// Returns whether a replica has applied a split or merge that the map lacks.
fn is_ahead_of_map(group: &Group, map: &v1::ShardMap) -> bool {
    let Some(local) = group.descriptor() else { return false };
    match map.shards.iter().find(|shard| shard.id == local.shard) {
        Some(shard) => local.epoch > shard.epoch && local.arc != descriptor_of(shard).arc,
        None => local.shard >= map.new_shards_from,
    }
}

fn descriptor_of(shard: &v1::Shard) -> Descriptor {
    let arc = (shard.id != META_SHARD.0).then_some((shard.start, shard.end));
    Descriptor { shard: shard.id, ring: shard.ring, arc, epoch: shard.epoch }
}

/// Builds a refusal whose subject is this node.
fn refusal(member: &Member, predicate: &str) -> Fault {
    Fault::new(Reason::Conflict, format!("n{} {predicate}", member.identity.node))
}

fn unreadable(member: &Member, group: &Group, error: &coracle_storage::Error) -> Fault {
    let shard = group.shard();
    refusal(member, &format!("cannot read the log of shard {shard}: {error}. Repeat the command"))
}

fn invalid(why: impl Into<String>) -> Fault {
    Fault::new(Reason::InvalidArgument, why)
}
