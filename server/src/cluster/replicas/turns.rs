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

use super::enter::{is_tended, is_voter};
use super::step::Home;
use super::{GRACE, Job, Outcome, Tending};
use crate::cluster::Cluster;
use crate::cluster::knowledge::has_majority;
use crate::records::Snapshot;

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
const UNDER_WAY_MAX: usize = 64;

/// Work in flight. It outlives a round if nodes hang.
#[derive(Default)]
pub(super) struct Turns<'a> {
    pub(super) working: FuturesUnordered<BoxFuture<'a, Outcome>>,
    /// Maps being published.
    pub(super) telling: FuturesUnordered<BoxFuture<'a, ()>>,
}

impl Turns<'_> {
    /// Waits for all work and discards the results. The next controller rediscovers them.
    pub(super) async fn end(&mut self) {
        while self.working.next().await.is_some() {}
        while self.telling.next().await.is_some() {}
    }
}

impl Cluster {
    /// Returns the turns of this round.
    pub(super) fn jobs(&self, snapshot: &Snapshot, tending: &mut Tending) -> Vec<Job> {
        if tending.under_way.len() + SHARDS_AT_ONCE > UNDER_WAY_MAX {
            return Vec::new();
        }
        let now = Instant::now();
        let silent: BTreeSet<u64> = tending.silent.keys().copied().collect();
        let (full, left_behind) = {
            let known = self.knowledge.lock();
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
            let worked = tending.worked.get(&shard.id);
            worked.is_none_or(|at| now.duration_since(*at) >= AUDIT_INTERVAL)
        };
        // A split or merge manages its shards' arcs, epochs and members itself.
        let shards = snapshot.map.shards.iter().filter(|shard| {
            is_tended(shard)
                && !snapshot.operations.is_reshaped(shard.id)
                && !tending.under_way.contains(&shard.id)
        });
        let mut due: Vec<&v1::Shard> =
            shards.filter(|shard| has_work(shard) || audit_due(shard)).collect();
        due.sort_by_key(|shard| tending.worked.get(&shard.id).copied());
        let due = in_turn(due.into_iter().partition(|shard| has_work(shard)));
        let grace = self.holding.patience(GRACE);
        let homes: BTreeMap<u64, Home> =
            snapshot.map.nodes.iter().map(|node| (node.id, tending.home(node, grace))).collect();
        let mut stuck = tending.patience.stuck(now);
        // A replica cannot catch up on a full node: try another.
        let replicas = due.iter().flat_map(|shard| &shard.replicas);
        let nowhere = replicas.filter(|it| it.joining && full.contains(&it.node));
        stuck.extend(nowhere.map(|replica| replica.id));
        let mut jobs = Vec::new();
        for shard in due {
            let leaving = snapshot.leaving.iter().filter(|leaving| leaving.shard == shard.id);
            tending.worked.insert(shard.id, now);
            jobs.push(Job {
                ask: may_be_led(shard, &silent).then(|| self.whom_to_ask(shard, tending)),
                leaving: leaving.copied().collect(),
                made: tending.made.clone(),
                homes: homes.clone(),
                silent: silent.clone(),
                stuck: stuck.clone(),
                shard: shard.clone(),
            });
        }
        jobs
    }

    /// Returns the last known leader or, after a failure, the next voter, which can redirect.
    fn whom_to_ask(&self, shard: &v1::Shard, tending: &Tending) -> NodeId {
        let failed = tending.failed.get(&shard.id).copied().unwrap_or(0);
        let told = tending.leaders.get(&shard.id).copied();
        let hint = || self.map.current()?.shard(ShardId(shard.id))?.leader;
        let voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        let voters: Vec<NodeId> = voters.map(|replica| NodeId(replica.node)).collect();
        let any = voters[failed % voters.len()];
        told.or_else(|| hint().filter(|_| failed == 0)).unwrap_or(any)
    }
}

impl Tending {
    fn home(&self, node: &v1::Node, grace: Duration) -> Home {
        match (node.state(), self.silent.get(&node.id)) {
            // A removed node that is still reachable can delete its replicas.
            (v1::NodeState::Gone | v1::NodeState::Decommissioned, Some(_)) => Home::Gone,
            (_, Some(since)) if since.elapsed() >= grace => Home::Silent,
            _ => Home::Hoped,
        }
    }
}

/// Returns whether a quorum may be reachable. A joining replica may already vote before the map
/// shows it.
fn may_be_led(shard: &v1::Shard, silent: &BTreeSet<u64>) -> bool {
    let voters = shard.replicas.iter().filter(|replica| is_voter(replica)).count();
    let may_vote = |replica: &&v1::Replica| is_voter(replica) || replica.becomes_voter;
    let heard = shard.replicas.iter().filter(may_vote).filter(|it| !silent.contains(&it.node));
    2 * heard.count() > voters
}

/// Selects this round's shards from two ordered lists. Pending work goes first: a move needs
/// several turns, and with a thousand shards audits would take every slot.
fn in_turn<T>((mut work, mut looks): (Vec<T>, Vec<T>)) -> Vec<T> {
    work.truncate(SHARDS_AT_ONCE - looks.len().min(AUDITS_AT_ONCE));
    looks.truncate(SHARDS_AT_ONCE - work.len());
    work.append(&mut looks);
    work
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_goes_before_looks_and_leaves_them_some_turns() {
        let shards = |from: usize, count: usize| (from..from + count).collect::<Vec<_>>();
        let turns = |work, looks| in_turn((shards(0, work), shards(1_000, looks)));
        assert_eq!(turns(3, 4_096), [shards(0, 3), shards(1_000, 13)].concat());
        assert_eq!(turns(400, 4_096), [shards(0, 12), shards(1_000, 4)].concat());
        assert_eq!(turns(400, 1), [shards(0, 15), shards(1_000, 1)].concat());
        assert_eq!(turns(2, 1), [shards(0, 2), shards(1_000, 1)].concat());
    }
}
