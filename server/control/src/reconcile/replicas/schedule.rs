//! Schedules the shards to reconcile next and picks the node to contact for each.
//!
//! A shard without pending work still gets a periodic audit. It costs no message if the shard's
//! leader reports the epoch at which the last turn found the group as recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::replica_records::is_formed;
use coracle_server_planner::decide::replica_step::NodeLiveness;
use coracle_server_planner::observed::has_majority;
use coracle_server_planner::record_set::{RecordSet, is_voter};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::state::{GRACE, Reconciler};
use crate::controller::Controller;
use crate::reconcile::shard_job::{ShardJob, ShardOutcome};

/// Shards reconciled per round. Each costs a request to its leader.
const SHARDS_AT_ONCE: usize = 16;
/// Slots per round reserved for due audits, so that pending work cannot starve them.
const AUDITS_AT_ONCE: usize = 4;
/// Interval between audits of an idle shard, which detect delayed commands.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a group is questioned even if its reports agree with the map.
const AGREED_FOR: Duration = Duration::from_secs(600);

/// Maximum wait for a round's turns before the next round, since a hung node delays each of its
/// turns.
pub(super) const ROUND_MAX: Duration = Duration::from_millis(500);
/// Maximum turns in flight. Only hung nodes cause more than [`SHARDS_AT_ONCE`].
const IN_FLIGHT_MAX: usize = 64;

/// Work in flight. It outlives a round if nodes hang.
#[derive(Default)]
pub(super) struct ShardTurns<'a> {
    pub(super) working: FuturesUnordered<BoxFuture<'a, ShardOutcome>>,
    /// Maps being published.
    pub(super) publishing: FuturesUnordered<BoxFuture<'a, ()>>,
}

impl ShardTurns<'_> {
    /// Waits for all work and discards the results. The next controller rediscovers them.
    pub(super) async fn drain(&mut self) {
        while self.working.next().await.is_some() {}
        while self.publishing.next().await.is_some() {}
    }
}

impl Controller {
    /// Returns the turns of this round.
    pub(super) fn next_jobs(&self, records: &RecordSet, state: &mut Reconciler) -> Vec<ShardJob> {
        if state.in_flight.len() + SHARDS_AT_ONCE > IN_FLIGHT_MAX {
            return Vec::new();
        }
        let now = Instant::now();
        self.audit_by_reports(&records.map, state, now);
        let unreachable: BTreeSet<u64> = state.unreachable.keys().copied().collect();
        let (full, stranded) = {
            let observed = self.observed.lock();
            (observed.full.clone(), observed.stranded(&records.leaving))
        };
        let is_pending = |leaving: &&peer::LeavingReplica| !stranded.contains(&leaving.replica);
        let leaving: BTreeSet<u64> =
            records.leaving.iter().filter(is_pending).map(|leaving| leaving.shard).collect();
        let has_work = |shard: &v1::Shard| {
            has_majority(shard, &unreachable)
                && (leaving.contains(&shard.id)
                    || shard.replicas.iter().any(|replica| replica.joining || replica.goes))
        };
        // A split or merge manages its shards' arcs, epochs and members itself.
        let shards = records.map.shards.iter().filter(|shard| {
            is_formed(shard)
                && !records.operations.is_reshape_locked(shard.id)
                && !state.in_flight.contains(&shard.id)
        });
        let mut due: Vec<&v1::Shard> =
            shards.filter(|shard| has_work(shard) || is_audit_due(state, shard, now)).collect();
        due.sort_by_key(|shard| state.last_turn.get(&shard.id).copied());
        let due = select_round(due.into_iter().partition(|shard| has_work(shard)));
        let grace = self.failpoints.grace(GRACE);
        let liveness: BTreeMap<u64, NodeLiveness> =
            records.map.nodes.iter().map(|node| (node.id, state.liveness(node, grace))).collect();
        let mut stuck = state.backoff.stuck(now);
        // A replica cannot catch up on a full node: try another.
        let replicas = due.iter().flat_map(|shard| &shard.replicas);
        let on_full_node = replicas.filter(|it| it.joining && full.contains(&it.node));
        stuck.extend(on_full_node.map(|replica| replica.id));
        let mut jobs = Vec::new();
        for shard in due {
            let leaving = records.leaving.iter().filter(|leaving| leaving.shard == shard.id);
            state.last_turn.insert(shard.id, now);
            jobs.push(ShardJob {
                leader: may_have_quorum(shard, &unreachable)
                    .then(|| self.presumed_leader(shard, state)),
                leaving: leaving.copied().collect(),
                created: state.created.clone(),
                liveness: liveness.clone(),
                unreachable: unreachable.clone(),
                stuck: stuck.clone(),
                shard: shard.clone(),
            });
        }
        jobs
    }

    /// Passes the due audits of the shards whose leaders report no change.
    fn audit_by_reports(&self, map: &v1::ShardMap, state: &mut Reconciler, now: Instant) {
        let Some(hints) = self.map.current() else { return };
        let observed = self.observed.lock();
        for shard in &map.shards {
            // The hint has the highest term. A deposed leader may not know it, and report as before.
            let still_leads = |leader: NodeId| {
                hints.shard(ShardId(shard.id)).and_then(|it| it.leader) == Some(leader)
                    && observed.leads_as_recorded(leader.0, shard, now)
            };
            if is_audit_due(state, shard, now)
                && agreed_leader(state, shard, now).is_some_and(still_leads)
            {
                state.last_turn.insert(shard.id, now);
            }
        }
    }

    /// Returns the last known leader or, after a failure, the next voter, which can redirect.
    fn presumed_leader(&self, shard: &v1::Shard, state: &Reconciler) -> NodeId {
        let failures = state.failures.get(&shard.id).copied().unwrap_or(0);
        let reported = state.leaders.get(&shard.id).copied();
        let hint = || self.map.current()?.shard(ShardId(shard.id))?.leader;
        let voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        let voters: Vec<NodeId> = voters.map(|replica| NodeId(replica.node)).collect();
        let fallback = voters[failures % voters.len()];
        reported.or_else(|| hint().filter(|_| failures == 0)).unwrap_or(fallback)
    }
}

fn is_audit_due(state: &Reconciler, shard: &v1::Shard, now: Instant) -> bool {
    state.last_turn.get(&shard.id).is_none_or(|at| now.duration_since(*at) >= AUDIT_INTERVAL)
}

/// Returns the leader that recently confirmed the members that the map has now. Only a turn tells
/// whether a read replica is lost, so a shard with one has none.
fn agreed_leader(state: &Reconciler, shard: &v1::Shard, now: Instant) -> Option<NodeId> {
    let (epoch, at) = *state.agreed.get(&shard.id)?;
    let is_current = epoch == shard.epoch
        && now.duration_since(at) < AGREED_FOR
        && shard.replicas.iter().all(|replica| is_voter(replica) && !replica.goes);
    state.leaders.get(&shard.id).copied().filter(|_| is_current)
}

/// Returns whether a quorum may be reachable. A joining replica may already vote before the map
/// shows it.
fn may_have_quorum(shard: &v1::Shard, unreachable: &BTreeSet<u64>) -> bool {
    let voters = shard.replicas.iter().filter(|replica| is_voter(replica)).count();
    let may_vote = |replica: &&v1::Replica| is_voter(replica) || replica.becomes_voter;
    let reachable =
        shard.replicas.iter().filter(may_vote).filter(|it| !unreachable.contains(&it.node));
    2 * reachable.count() > voters
}

/// Selects this round's shards from two ordered lists. Pending work goes first: a move needs
/// several turns, and with a thousand shards audits would take every slot.
fn select_round<T>((mut work, mut audits): (Vec<T>, Vec<T>)) -> Vec<T> {
    work.truncate(SHARDS_AT_ONCE - audits.len().min(AUDITS_AT_ONCE));
    audits.truncate(SHARDS_AT_ONCE - work.len());
    work.append(&mut audits);
    work
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_other_turn_or_change_of_the_map_ends_an_agreement() {
        let (mut state, shard) = (Reconciler::default(), coracle_server_planner::testing::shard(5));
        let leader = Some(NodeId(2));
        let turn = |agreed| ShardOutcome { shard: 5, leader, agreed, ..ShardOutcome::default() };
        state.apply_outcome(turn(Some(1)));
        let now = Instant::now();
        assert_eq!(agreed_leader(&state, &shard, now), leader);
        assert_eq!(agreed_leader(&state, &shard, now + AGREED_FOR), None);
        assert_eq!(agreed_leader(&state, &v1::Shard { epoch: 2, ..shard.clone() }, now), None);
        let mut moving = shard.clone();
        moving.replicas[0].goes = true;
        assert_eq!(agreed_leader(&state, &moving, now), None);
        state.apply_outcome(turn(None));
        assert_eq!(agreed_leader(&state, &shard, now), None);
    }

    #[test]
    fn work_precedes_audits_without_starving_them() {
        let shards = |from: usize, count: usize| (from..from + count).collect::<Vec<_>>();
        let turns = |work, audits| select_round((shards(0, work), shards(1_000, audits)));
        assert_eq!(turns(3, 4_096), [shards(0, 3), shards(1_000, 13)].concat());
        assert_eq!(turns(400, 4_096), [shards(0, 12), shards(1_000, 4)].concat());
        assert_eq!(turns(400, 1), [shards(0, 15), shards(1_000, 1)].concat());
        assert_eq!(turns(2, 1), [shards(0, 2), shards(1_000, 1)].concat());
    }
}
