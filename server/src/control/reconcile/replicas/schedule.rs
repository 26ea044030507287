//! Schedules the shards to reconcile next and picks the node to contact for each.
//!
//! A shard without pending work still gets a periodic audit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::{peer, v1};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::state::{GRACE, Reconciler};
use crate::control::controller::Controller;
use crate::control::decide::replica_records::is_formed;
use crate::control::decide::replica_step::NodeLiveness;
use crate::control::observed::has_majority;
use crate::control::reconcile::shard_job::{ShardJob, ShardOutcome};
use crate::control::records::{RecordSet, is_voter};

/// Shards reconciled per round. Each costs a request to its leader.
const SHARDS_AT_ONCE: usize = 16;
/// Slots per round reserved for due audits, so that pending work cannot starve them.
const AUDITS_AT_ONCE: usize = 4;
/// Interval between audits of an idle shard, which detect delayed commands.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);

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
    pub(super) async fn end(&mut self) {
        while self.working.next().await.is_some() {}
        while self.publishing.next().await.is_some() {}
    }
}

impl Controller {
    /// Returns the turns of this round.
    pub(super) fn jobs(&self, snapshot: &RecordSet, state: &mut Reconciler) -> Vec<ShardJob> {
        if state.in_flight.len() + SHARDS_AT_ONCE > IN_FLIGHT_MAX {
            return Vec::new();
        }
        let now = Instant::now();
        let silent: BTreeSet<u64> = state.silent.keys().copied().collect();
        let (full, left_behind) = {
            let known = self.observed.lock();
            (known.full.clone(), known.left_behind(&snapshot.leaving))
        };
        let leaves = |leaving: &&peer::LeavingReplica| !left_behind.contains(&leaving.replica);
        let leaving: BTreeSet<u64> =
            snapshot.leaving.iter().filter(leaves).map(|leaving| leaving.shard).collect();
        let has_work = |shard: &v1::Shard| {
            has_majority(shard, &silent)
                && (leaving.contains(&shard.id)
                    || shard.replicas.iter().any(|replica| replica.joining || replica.goes))
        };
        let audit_due = |shard: &v1::Shard| {
            let worked = state.worked.get(&shard.id);
            worked.is_none_or(|at| now.duration_since(*at) >= AUDIT_INTERVAL)
        };
        // A split or merge manages its shards' arcs, epochs and members itself.
        let shards = snapshot.map.shards.iter().filter(|shard| {
            is_formed(shard)
                && !snapshot.operations.is_reshaped(shard.id)
                && !state.in_flight.contains(&shard.id)
        });
        let mut due: Vec<&v1::Shard> =
            shards.filter(|shard| has_work(shard) || audit_due(shard)).collect();
        due.sort_by_key(|shard| state.worked.get(&shard.id).copied());
        let due = select_round(due.into_iter().partition(|shard| has_work(shard)));
        let grace = self.failpoints.grace(GRACE);
        let liveness: BTreeMap<u64, NodeLiveness> =
            snapshot.map.nodes.iter().map(|node| (node.id, state.liveness(node, grace))).collect();
        let mut stuck = state.backoff.stuck(now);
        // A replica cannot catch up on a full node: try another.
        let replicas = due.iter().flat_map(|shard| &shard.replicas);
        let nowhere = replicas.filter(|it| it.joining && full.contains(&it.node));
        stuck.extend(nowhere.map(|replica| replica.id));
        let mut jobs = Vec::new();
        for shard in due {
            let leaving = snapshot.leaving.iter().filter(|leaving| leaving.shard == shard.id);
            state.worked.insert(shard.id, now);
            jobs.push(ShardJob {
                ask: may_have_quorum(shard, &silent).then(|| self.presumed_leader(shard, state)),
                leaving: leaving.copied().collect(),
                made: state.made.clone(),
                liveness: liveness.clone(),
                silent: silent.clone(),
                stuck: stuck.clone(),
                shard: shard.clone(),
            });
        }
        jobs
    }

    /// Returns the last known leader or, after a failure, the next voter, which can redirect.
    fn presumed_leader(&self, shard: &v1::Shard, state: &Reconciler) -> NodeId {
        let failed = state.failed.get(&shard.id).copied().unwrap_or(0);
        let reported = state.leaders.get(&shard.id).copied();
        let hint = || self.map.current()?.shard(ShardId(shard.id))?.leader;
        let voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        let voters: Vec<NodeId> = voters.map(|replica| NodeId(replica.node)).collect();
        let any = voters[failed % voters.len()];
        reported.or_else(|| hint().filter(|_| failed == 0)).unwrap_or(any)
    }
}

/// Returns whether a quorum may be reachable. A joining replica may already vote before the map
/// shows it.
fn may_have_quorum(shard: &v1::Shard, silent: &BTreeSet<u64>) -> bool {
    let voters = shard.replicas.iter().filter(|replica| is_voter(replica)).count();
    let may_vote = |replica: &&v1::Replica| is_voter(replica) || replica.becomes_voter;
    let heard = shard.replicas.iter().filter(may_vote).filter(|it| !silent.contains(&it.node));
    2 * heard.count() > voters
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
    fn work_precedes_audits_without_starving_them() {
        let shards = |from: usize, count: usize| (from..from + count).collect::<Vec<_>>();
        let turns = |work, audits| select_round((shards(0, work), shards(1_000, audits)));
        assert_eq!(turns(3, 4_096), [shards(0, 3), shards(1_000, 13)].concat());
        assert_eq!(turns(400, 4_096), [shards(0, 12), shards(1_000, 4)].concat());
        assert_eq!(turns(400, 1), [shards(0, 15), shards(1_000, 1)].concat());
        assert_eq!(turns(2, 1), [shards(0, 2), shards(1_000, 1)].concat());
    }
}
