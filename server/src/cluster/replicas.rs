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
//! A replica that its node cannot create, or that makes no progress, is abandoned after a while and
//! placed elsewhere. A damaged replica is replaced the same way, under a fresh id.
//!
//! Between a membership change and the map update, writes with the old epoch are refused. So a
//! shard's turn ends with the change, the epoch is recorded immediately, and no shard waits for
//! another's map to be published. Key reads check only the arc.

mod patience;
mod enter;
mod step;
mod setting;
mod hold;
mod turns;
mod silence;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use futures_util::{FutureExt, StreamExt};
use peer::MemberChange;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::enter::{Change, Outlook, enter, enter_plan, is_voter};
use self::patience::Patience;
use self::step::{Home, Membership, Recorded, Seen, Step, next};
use self::turns::{ROUND_MAX, Turns};
use super::balance;
use super::knowledge::{Knowledge, SILENT};
use super::members::is_lost_role;
use super::operations::{self, Reach};
use super::{COMMAND_TIMEOUT, Cluster, PUBLISH_TIMEOUT, Target, create_command};
use crate::records::{Operations, RecordsError, Snapshot};

/// Interval between reconciliation rounds.
const TEND_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between balancer runs, each of which may plan the whole cluster.
const ACT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum of that interval in multiples of the last run's duration: large clusters plan slowly.
const ACT_TIMES: u32 = 20;
/// Time for which a joining replica's node may be unreachable before another node is tried.
const GRACE: Duration = Duration::from_secs(60);
/// Maximum replication lag of a caught-up replica.
const CAUGHT_UP_LAG: Duration = Duration::from_millis(500);
/// Maximum lag in entries. Needed because a newly elected leader knows no entry ages.
const CAUGHT_UP_ENTRIES: u64 = 1_000;

/// In-memory reconciliation state. Reset when this node loses meta leadership.
#[derive(Default)]
struct Tending {
    /// Replicas whose creation was acknowledged.
    made: BTreeSet<u64>,
    /// Last reported leader of each shard.
    leaders: BTreeMap<u64, NodeId>,
    /// Start of each shard's last turn.
    worked: BTreeMap<u64, Instant>,
    /// Shards with a turn in flight.
    under_way: BTreeSet<u64>,
    /// Nodes unreachable from this node, and since when.
    unheard: BTreeMap<u64, Instant>,
    /// The same nodes, backdated with other nodes' reports.
    silent: BTreeMap<u64, Instant>,
    /// Consecutive failed requests without a leader hint, by shard.
    failed: BTreeMap<u64, usize>,
    /// Leaving replicas that their groups have removed.
    let_go: BTreeSet<u64>,
    patience: Patience,
    /// Start and duration of the last balancer run.
    acted: Option<(Instant, Duration)>,
}

/// Input of one shard's reconciliation turn.
struct Job {
    shard: v1::Shard,
    leaving: Vec<peer::LeavingReplica>,
    /// Presumed leader. `None` without a reachable quorum, since a leader could confirm nothing.
    ask: Option<NodeId>,
    made: BTreeSet<u64>,
    homes: BTreeMap<u64, Home>,
    silent: BTreeSet<u64>,
    /// Replicas that have been joining for too long.
    stuck: BTreeSet<u64>,
}

/// Result of one shard's turn.
#[derive(Default)]
struct Outcome {
    shard: u64,
    made: Vec<u64>,
    /// Replicas that their nodes refused to create.
    refused: Vec<u64>,
    /// Matched log index of each replica.
    held: Vec<(u64, u64)>,
    /// Nodes on which a replica was abandoned, and whether it was lost rather than stuck.
    gave_up: Vec<(u64, bool)>,
    leader: Option<NodeId>,
    /// Leaving replicas that are no longer members.
    let_go: Vec<u64>,
    changes: Vec<Change>,
}

impl Cluster {
    /// Runs the control loops, which act while this node leads the meta group.
    pub async fn tend_replicas(&self, stop: CancellationToken) {
        let (survey, spread) = (self.survey(&stop), self.spread_leaders(&stop));
        let (tend, reshape) = (self.tend_all(&stop), self.reshape_all(&stop));
        // The loops are independent, so a hung node or an election in one does not delay the
        // others.
        futures_util::future::join4(tend, survey, spread, reshape).await;
    }

    async fn tend_all(&self, stop: &CancellationToken) {
        let (mut tending, mut turns) = (Tending::default(), Turns::default());
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(TEND_INTERVAL) => {}
            }
            let leads = self.leads_meta();
            if !leads {
                tending = Tending::default();
                *self.knowledge.lock() = Knowledge::default();
            }
            let act = async {
                match leads {
                    true => self.tend(&mut tending, &mut turns).await,
                    // Let in-flight turns finish instead of cancelling them between steps.
                    false => turns.end().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = act => {}
            }
        }
    }

    async fn tend<'a>(&'a self, tending: &mut Tending, turns: &mut Turns<'a>) {
        let Ok(snapshot) = self.records.load().await else {
            return;
        };
        self.knowledge.lock().note(&snapshot.operations);
        self.note_silence(&snapshot.map, tending);
        tending.forget_gone(&snapshot.leaving);
        let joining = {
            let known = self.knowledge.lock();
            let joining = snapshot.map.shards.iter().flat_map(|shard| {
                let bytes = known.bytes.get(&shard.id).copied().unwrap_or(0);
                let joining = shard.replicas.iter().filter(|replica| replica.joining);
                joining.map(move |replica| (replica.id, bytes))
            });
            joining.collect()
        };
        tending.patience.follow(Instant::now(), &joining);
        let snapshot = match self.record_plan(snapshot, tending).await {
            Ok(snapshot) => snapshot,
            Err(error) => {
                tracing::info!(%error, "read replicas could not be planned");
                return;
            }
        };
        let jobs = self.jobs(&snapshot, tending);
        tending.under_way.extend(jobs.iter().map(|job| job.shard.id));
        let Turns { working, telling } = turns;
        working.extend(jobs.into_iter().map(|job| self.work_on(job).boxed()));
        let mut over = std::pin::pin!(tokio::time::sleep(ROUND_MAX));
        while !(working.is_empty() && telling.is_empty()) {
            let mut changes = tokio::select! {
                biased;
                Some(outcome) = working.next(), if !working.is_empty() => tending.learn(outcome),
                Some(()) = telling.next(), if !telling.is_empty() => continue,
                // A hung node delays only its own shards. Nothing else may run while a failpoint
                // pauses.
                () = &mut over, if self.holding.ms() == 0 => return,
            };
            // Batch the other finished turns into the same write.
            while let Some(Some(outcome)) = working.next().now_or_never() {
                changes.extend(tending.learn(outcome));
            }
            if let Some(map) = self.record(&changes).await {
                self.hold_at_changes(&changes).await;
                // Publish concurrently, so that a hung node does not delay other shards' changes.
                telling.push(async move { self.publish(&map).await }.boxed());
            }
        }
    }

    /// Records the replicas to add and remove. Returns the updated records.
    async fn record_plan(
        &self,
        snapshot: Snapshot,
        tending: &mut Tending,
    ) -> Result<Snapshot, RecordsError> {
        let known = self.knowledge.lock().clone();
        let mut outlook = tending.outlook();
        outlook.avoided.nodes.extend(&known.full);
        let (now, now_ms) = (Instant::now(), self.records.now_ms());
        let lost = snapshot.map.nodes.iter();
        let lost = lost.filter(|node| known.lost(node, &snapshot.operations, now));
        let lost: BTreeSet<u64> = lost.map(|node| node.id).collect();
        outlook.left = &known.full | &lost;
        outlook.avoided.places.extend(known.tight(&snapshot.map, &outlook.left));
        let acts = tending.acts(&known, now);
        let grace = self.holding.patience(GRACE);
        let given_up = tending.silent.iter().filter(|(_, since)| now - **since >= grace);
        let full = known.full.iter().map(|node| (*node, "has a disk under its reserve"));
        let reach = Reach {
            lost,
            silent: tending.silent.keys().copied().collect(),
            closed: full.chain(given_up.map(|(node, _)| (*node, "does not answer"))).collect(),
        };
        let enter = |snapshot: &mut Snapshot| {
            let learners = enter_plan(snapshot, &outlook);
            let begun = acts && balance::act(snapshot, &known, now, now_ms);
            operations::advance(snapshot, &reach, now_ms) | begun | learners
        };
        let mut snapshot = snapshot;
        let is_new = enter(&mut snapshot);
        tending.acted = if acts { Some((now, now.elapsed())) } else { tending.acted };
        if !is_new {
            return Ok(snapshot);
        }
        let mut before = Operations::default();
        let entered = self.records.change_all(|snapshot| {
            before.clone_from(&snapshot.operations);
            Ok(enter(snapshot))
        });
        let entered = entered.await?;
        self.hold_at_operations(&before, &entered.operations).await;
        self.publish(&entered.map).await;
        Ok(entered)
    }

    /// Reads a group's membership and takes the next step for each of its replicas.
    async fn work_on(&self, job: Job) -> Outcome {
        let shard = &job.shard;
        let mut outcome = Outcome { shard: shard.id, ..Outcome::default() };
        let look = peer::ChangeMembers { shard: shard.id, ..Default::default() };
        let Some(ask) = job.ask else {
            given_up(&job, &mut outcome);
            return outcome;
        };
        let mut group = match self.ask_leader(ask, look).await {
            Ok(group) => group,
            Err((why, leader)) => {
                tracing::debug!(shard = shard.id, node = ask.0, why, "membership read failed");
                outcome.leader = leader;
                given_up(&job, &mut outcome);
                return outcome;
            }
        };
        outcome.leader = Some(ask);
        if group.joint {
            match self.finish_held(ask, shard.id).await {
                Ok(told) => group = told,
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
        for (replica, node, recorded) in concerned(&job, &group) {
            let member = group.members.iter().find(|member| member.replica == replica);
            outcome.held.extend(member.map(|member| (replica, member.matched_index)));
            let is = member.map_or(Membership::Absent, membership);
            if (recorded, is) == (Recorded::Leaving, Membership::Absent) {
                outcome.let_go.push(replica);
            }
            let lost = match member {
                Some(member) => self.is_lost(&job, recorded, member).await,
                None => false,
            };
            let step = job.next(replica, node, recorded, is, lost);
            if step != Step::Wait {
                tracing::info!(shard = shard.id, replica, node, lost, ?step, "a replica");
            }
            if step == Step::Withdraw && (lost || job.stuck.contains(&replica)) {
                outcome.gave_up.push((node, lost));
            }
            let taken =
                self.take_held(step, (&job, ask), (replica, node), &mut group, &mut outcome);
            let taken = taken.await;
            if let Err(why) = &taken {
                tracing::info!(shard = shard.id, replica, node, ?step, why, "step failed");
            }
            match step {
                // The map must get the group's new epoch before any other step.
                Step::Add | Step::Remove | Step::Promote | Step::Retire => break,
                // A failure on this node does not block the other replicas.
                Step::Make if taken.is_err() => outcome.refused.push(replica),
                _ => {}
            }
        }
        if group.epoch > shard.epoch {
            outcome.changes.push(Change::Epoch { shard: shard.id, epoch: group.epoch });
        }
        outcome
    }

    async fn take(
        &self,
        step: Step,
        (job, ask): (&Job, NodeId),
        (replica, node): (u64, u64),
        group: &mut v1::GroupStatus,
        outcome: &mut Outcome,
    ) -> Result<(), String> {
        let shard = job.shard.id;
        let changed = |change| peer::ChangeMembers {
            shard,
            epoch: group.epoch,
            change: i32::from(change),
            replica,
            node,
            remove: 0,
        };
        match step {
            Step::Wait => {}
            Step::Make | Step::Destroy if job.silent.contains(&node) => {}
            Step::Make => {
                let made = v1::Replica { id: replica, node, ..Default::default() };
                // The replica's log will supersede this descriptor's epoch.
                self.tell_create(node, create_command(&job.shard, &made, false)).await?;
                outcome.made.push(replica);
            }
            Step::Add | Step::Remove => {
                let change = match step {
                    Step::Add => MemberChange::AddLearner,
                    _ => MemberChange::RemoveLearner,
                };
                let told = self.ask_leader(ask, changed(change)).await;
                *group = told.map_err(|(why, leader)| {
                    outcome.leader = leader;
                    why
                })?;
            }
            Step::Promote | Step::Retire => {
                let (comes, goes) = match step {
                    Step::Promote => (replica, job.replaced_by(replica)),
                    _ => (0, replica),
                };
                if group.epoch != job.shard.epoch {
                    // The step is based on a stale membership: update the map first.
                    return Ok(());
                }
                let voters = group.members.iter().filter(|m| m.role() == v1::ReplicaRole::Voter);
                let is_alone = voters.count() == 1 && comes != 0;
                if goes == group.replica && !is_alone {
                    // The leader must transfer leadership before it is removed.
                    let hand_over = peer::HandOver { shard, to_node: 0 };
                    return self.tell_hand_over(ask, hand_over).await;
                }
                // A sole voter is removed only after its replacement votes.
                let goes = if is_alone { 0 } else { goes };
                let change = MemberChange::Voters;
                let asked = peer::ChangeMembers { replica: comes, remove: goes, ..changed(change) };
                *group = self.ask_leader(ask, asked).await.map_err(|(why, leader)| {
                    outcome.leader = leader;
                    why
                })?;
                outcome.changes.extend(voters_changed(&job.shard, group));
            }
            Step::Settle => outcome.changes.push(Change::Settle { shard, replica }),
            Step::Withdraw => {
                let stray = job.is_stray(replica);
                outcome.changes.push(Change::Withdraw { shard, replica, node, stray });
            }
            Step::Destroy => {
                self.tell_destroy(node, peer::DestroyReplica { shard, replica }).await?;
                outcome.changes.push(Change::Forget { replica });
            }
            Step::Forget => outcome.changes.push(Change::Forget { replica }),
        }
        Ok(())
    }

    /// Returns whether a replica is lost: its node has long reported so, or its leader has lost
    /// contact and a probe confirms that it does not run.
    async fn is_lost(&self, job: &Job, recorded: Recorded, member: &v1::MemberStatus) -> bool {
        let expected = matches!(recorded, Recorded::Joining | Recorded::Present);
        if expected && self.knowledge.lock().is_lost(member.replica, Instant::now()) {
            return true;
        }
        let unheard = u128::from(member.heard_ms) >= SILENT.as_millis();
        if !expected || !unheard || job.silent.contains(&member.node) {
            return false;
        }
        let (id, node) = (member.replica, member.node);
        let replica = v1::Replica { id, node, ..Default::default() };
        let told = self.probe(job.shard.id, replica, PUBLISH_TIMEOUT).await;
        told.is_some_and(|told| is_lost_role(&told.role))
    }

    /// Sends a membership command to a group's leader. The error carries a leader hint, if any.
    async fn ask_leader(
        &self,
        node: NodeId,
        asked: peer::ChangeMembers,
    ) -> Result<v1::GroupStatus, (String, Option<NodeId>)> {
        let own = self.membership.identity().is_some_and(|(_, own)| own == node);
        let answer = match own {
            true => Ok(self.change_members(asked).await),
            false => {
                let kind = Kind::ChangeMembers(asked);
                self.commands.command(Target::Node(node), kind, COMMAND_TIMEOUT).await
            }
        };
        let told = answer.map_err(|lost| (lost.why, None))?;
        if !told.error.is_empty() {
            let instead = (told.ask_node != 0).then_some(NodeId(told.ask_node));
            return Err((told.error, instead));
        }
        v1::GroupStatus::decode(told.body).map_err(|error| (error.to_string(), None))
    }

    /// Records changes. Returns the map to publish, if there were any.
    async fn record(&self, changes: &[Change]) -> Option<v1::ShardMap> {
        if changes.is_empty() {
            return None;
        }
        let recorded = self.records.change_all(|snapshot| {
            let mut changed = false;
            for change in changes {
                changed |= enter(snapshot, change);
            }
            Ok(changed)
        });
        match recorded.await {
            Ok(snapshot) => Some(snapshot.map),
            Err(error) => {
                tracing::info!(%error, "replicas could not be recorded");
                None
            }
        }
    }
}

impl Job {
    fn next(
        &self,
        replica: u64,
        node: u64,
        recorded: Recorded,
        member: Membership,
        lost: bool,
    ) -> Step {
        let home = self.homes.get(&node).copied().unwrap_or(Home::Gone);
        let (made, stuck) = (self.made.contains(&replica), self.stuck.contains(&replica));
        let becomes_voter = self.becomes_voter(replica);
        next(Seen { recorded, member, home, made, lost, stuck, becomes_voter })
    }

    /// Returns the voter that a replica replaces, or 0.
    fn replaced_by(&self, replica: u64) -> u64 {
        let replica = self.shard.replicas.iter().find(|known| known.id == replica);
        replica.map_or(0, |replica| replica.replaces)
    }

    fn becomes_voter(&self, replica: u64) -> bool {
        self.shard.replicas.iter().any(|known| known.id == replica && known.becomes_voter)
    }

    fn is_stray(&self, replica: u64) -> bool {
        !self.shard.replicas.iter().any(|known| known.id == replica)
    }
}

impl Tending {
    /// Absorbs the result of a shard's turn. Returns the changes to record.
    fn learn(&mut self, outcome: Outcome) -> Vec<Change> {
        let (now, shard) = (Instant::now(), outcome.shard);
        self.under_way.remove(&shard);
        outcome.made.iter().for_each(|replica| self.patience.asked(now, *replica, false));
        outcome.refused.iter().for_each(|replica| self.patience.asked(now, *replica, true));
        for (replica, matched) in outcome.held {
            self.patience.holds(now, replica, matched);
        }
        for (node, lost) in outcome.gave_up {
            self.patience.gave_up(now, shard, node, lost);
        }
        self.made.extend(outcome.made);
        self.let_go.extend(outcome.let_go);
        match outcome.leader {
            Some(leader) => {
                self.leaders.insert(shard, leader);
                self.failed.remove(&shard);
            }
            None => {
                self.leaders.remove(&shard);
                *self.failed.entry(shard).or_default() += 1;
            }
        }
        outcome.changes
    }

    /// Returns whether the balancer is due. A new controller waits for node reports, to learn which
    /// disks are full.
    fn acts(&self, known: &Knowledge, now: Instant) -> bool {
        let is_early = self.acted.is_some_and(|(at, took)| {
            now.duration_since(at) < ACT_INTERVAL.max(took.saturating_mul(ACT_TIMES))
        });
        !is_early && !known.reported.is_empty()
    }

    /// Drops replicas that are no longer in the `leaving` record.
    fn forget_gone(&mut self, leaving: &[peer::LeavingReplica]) {
        let leaving: BTreeSet<u64> = leaving.iter().map(|leaving| leaving.replica).collect();
        self.let_go.retain(|replica| leaving.contains(replica));
    }

    fn outlook(&self) -> Outlook {
        let now = Instant::now();
        Outlook {
            silent: self.silent.clone(),
            avoided: self.patience.avoided(now),
            stalled: self.patience.stalled(now),
            ..Outlook::default()
        }
    }
}

/// Withdraws joining replicas that are stuck or on dead nodes, which needs no reply from the group.
fn given_up(job: &Job, outcome: &mut Outcome) {
    for (replica, node, recorded) in concerned(job, &v1::GroupStatus::default()) {
        if job.next(replica, node, recorded, Membership::NotAsked, false) == Step::Withdraw {
            let (shard, stray) = (job.shard.id, false);
            outcome.changes.push(Change::Withdraw { shard, replica, node, stray });
            if job.stuck.contains(&replica) {
                outcome.gave_up.push((node, false));
            }
        }
    }
}

/// Returns the replicas that may need a step. Leaving ones come first, since a joining one may need
/// their node.
fn concerned(job: &Job, group: &v1::GroupStatus) -> Vec<(u64, u64, Recorded)> {
    let leaving =
        job.leaving.iter().map(|leaving| (leaving.replica, leaving.node, Recorded::Leaving));
    let known = job.shard.replicas.iter().filter(|replica| !is_voter(replica) || replica.goes);
    let known = known.map(|replica| {
        let recorded = match (replica.joining, replica.goes) {
            (true, _) => Recorded::Joining,
            (false, true) => Recorded::Going,
            (false, false) => Recorded::Present,
        };
        (replica.id, replica.node, recorded)
    });
    let known: Vec<_> = leaving.chain(known).collect();
    let strays = group.members.iter().filter(|member| {
        member.role() == v1::ReplicaRole::Learner
            && known.iter().all(|(replica, _, _)| *replica != member.replica)
    });
    let strays = strays.map(|member| (member.replica, member.node, Recorded::Unknown));
    let strays: Vec<_> = strays.collect();
    known.into_iter().chain(strays).collect()
}

/// Returns the map change needed to match the group's quorum-confirmed voters.
fn voters_changed(shard: &v1::Shard, group: &v1::GroupStatus) -> Option<Change> {
    if group.joint || group.epoch < shard.epoch {
        return None;
    }
    let voters = group.members.iter().filter(|member| member.role() == v1::ReplicaRole::Voter);
    let voters: BTreeSet<(u64, u64)> = voters.map(|voter| (voter.replica, voter.node)).collect();
    let known = shard.replicas.iter().filter(|replica| is_voter(replica));
    let known: BTreeSet<(u64, u64)> = known.map(|replica| (replica.id, replica.node)).collect();
    let voters_differ = !voters.is_empty() && voters != known;
    voters_differ.then(|| Change::Voters {
        shard: shard.id,
        epoch: group.epoch,
        voters: voters.into_iter().collect(),
    })
}

fn membership(member: &v1::MemberStatus) -> Membership {
    if member.role() == v1::ReplicaRole::Voter {
        return Membership::Voter;
    }
    let near = member.lag_entries <= CAUGHT_UP_ENTRIES
        && u128::from(member.lag_ms) <= CAUGHT_UP_LAG.as_millis();
    // The lag of a learner that has never responded is unknown.
    Membership::Learner { caught_up: member.matched_index > 0 && near }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_controller_begins_nothing_before_nodes_have_said_how_they_are() {
        let (mut tending, mut known, now) =
            (Tending::default(), Knowledge::default(), Instant::now());
        assert!(!tending.acts(&known, now));
        known.learn(1, &peer::NodeReport::default(), now);
        assert!(tending.acts(&known, now));
        tending.acted = Some((now, Duration::ZERO));
        assert!(!tending.acts(&known, now), "it has just run");
        assert!(tending.acts(&known, now + ACT_INTERVAL));
        // Otherwise planning a large cluster would occupy a whole core.
        tending.acted = Some((now, ACT_INTERVAL));
        assert!(!tending.acts(&known, now + 19 * ACT_INTERVAL));
        assert!(tending.acts(&known, now + 20 * ACT_INTERVAL));
    }
}
