//! Holds the in-memory state that replica reconciliation keeps between rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::replica_backoff::ReplicaBackoff;
use coracle_server_planner::decide::replica_records::{Constraints, ReplicaChange};
use coracle_server_planner::decide::replica_step::NodeLiveness;
use coracle_server_planner::observed::ObservedState;
use tokio::time::Instant;

use crate::reconcile::shard_job::ShardOutcome;

/// Minimum interval between balancer runs, each of which may plan the whole cluster.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum of that interval in multiples of the last run's duration: large clusters plan slowly.
const BALANCE_IDLE_FACTOR: u32 = 20;
/// Interval between the rounds of a large cluster that has no work and whose records stay the same.
const REST: Duration = Duration::from_secs(1);
/// Time for which a joining replica's node may be unreachable before another node is tried.
pub(super) const GRACE: Duration = Duration::from_secs(60);

/// In-memory reconciliation state.
#[derive(Default)]
pub(super) struct Reconciler {
    /// Replicas whose creation was acknowledged.
    pub(super) created: BTreeSet<u64>,
    /// Last reported leader of each shard.
    pub(super) leaders: BTreeMap<u64, NodeId>,
    /// Start of each shard's last turn.
    pub(super) last_turn: BTreeMap<u64, Instant>,
    /// Shards whose last turn found them as recorded, with their epoch and the time.
    pub(super) agreed: BTreeMap<u64, (u64, Instant)>,
    /// Version of the records and end of the last round, if the next ones may be skipped.
    pub(super) rests_from: Option<(u64, Instant)>,
    /// Shards with a turn in flight.
    pub(super) in_flight: BTreeSet<u64>,
    /// Nodes unreachable from this node, and since when.
    pub(super) no_contact: BTreeMap<u64, Instant>,
    /// The same nodes, backdated with other nodes' reports.
    pub(super) unreachable: BTreeMap<u64, Instant>,
    /// Consecutive failed requests without a leader hint, by shard.
    pub(super) failures: BTreeMap<u64, usize>,
    /// Leaving replicas that their groups have removed.
    pub(super) removed: BTreeSet<u64>,
    pub(super) backoff: ReplicaBackoff,
    /// Start and duration of the last balancer run.
    pub(super) balanced_at: Option<(Instant, Duration)>,
}

impl Reconciler {
    /// Applies the result of a shard's turn. Returns the changes to record.
    pub(super) fn apply_outcome(&mut self, outcome: ShardOutcome) -> Vec<ReplicaChange> {
        let (now, shard) = (Instant::now(), outcome.shard);
        self.in_flight.remove(&shard);
        self.agreed.remove(&shard);
        self.agreed.extend(outcome.agreed.map(|epoch| (shard, (epoch, now))));
        outcome.created.iter().for_each(|replica| self.backoff.note_create(now, *replica, false));
        outcome.refused.iter().for_each(|replica| self.backoff.note_create(now, *replica, true));
        for member in outcome.matched {
            self.backoff.note_matched(
                now,
                member.replica,
                member.matched_index,
                member.lag_entries,
            );
            self.backoff.note_snapshot(now, member.replica, member.snapshot_bytes);
        }
        for (node, lost) in outcome.abandoned {
            self.backoff.note_abandoned(now, shard, node, lost);
        }
        self.created.extend(outcome.created);
        self.removed.extend(outcome.removed);
        match outcome.leader {
            Some(leader) => {
                self.leaders.insert(shard, leader);
                self.failures.remove(&shard);
            }
            None => {
                self.leaders.remove(&shard);
                *self.failures.entry(shard).or_default() += 1;
            }
        }
        outcome.changes
    }

    /// Returns whether to skip a round that has read this version of the records.
    pub(super) fn is_resting(&self, version: u64, now: Instant) -> bool {
        self.rests_from.is_some_and(|(seen, at)| seen == version && now.duration_since(at) < REST)
    }

    /// Returns whether the balancer is due. A new controller waits for node reports, to learn which
    /// disks are full.
    pub(super) fn balance_due(&self, observed: &ObservedState, now: Instant) -> bool {
        let is_early = self.balanced_at.is_some_and(|(at, took)| {
            now.duration_since(at) < BALANCE_INTERVAL.max(took.saturating_mul(BALANCE_IDLE_FACTOR))
        });
        !is_early && !observed.reported_at.is_empty()
    }

    /// Drops replicas that are no longer in the `leaving` record.
    pub(super) fn forget_gone(&mut self, leaving: &[peer::LeavingReplica]) {
        let leaving: BTreeSet<u64> = leaving.iter().map(|leaving| leaving.replica).collect();
        self.removed.retain(|replica| leaving.contains(replica));
    }

    pub(super) fn liveness(&self, node: &v1::Node, grace: Duration) -> NodeLiveness {
        match (node.state(), self.unreachable.get(&node.id)) {
            // A node that is still reachable can delete its replicas. So can a decommissioned one
            // later, and it must, because it may return to service.
            (v1::NodeState::Gone, Some(_)) => NodeLiveness::Gone,
            (_, Some(since)) if since.elapsed() >= grace => NodeLiveness::Unreachable,
            _ => NodeLiveness::Live,
        }
    }

    pub(super) fn constraints(&self) -> Constraints {
        let now = Instant::now();
        Constraints {
            unreachable: self.unreachable.clone(),
            avoided: self.backoff.avoided(now),
            stalled: self.backoff.stalled(now),
            ..Constraints::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_gone_need_not_delete_its_replicas() {
        let unreachable = [(1, Instant::now())].into();
        let state = Reconciler { unreachable, ..Reconciler::default() };
        let liveness = |of: v1::NodeState| {
            let node = v1::Node { id: 1, state: of.into(), ..Default::default() };
            state.liveness(&node, Duration::ZERO)
        };
        assert_eq!(liveness(v1::NodeState::Gone), NodeLiveness::Gone);
        assert_eq!(liveness(v1::NodeState::Decommissioned), NodeLiveness::Unreachable);
    }

    #[test]
    fn new_controller_waits_for_node_reports() {
        let (mut state, mut observed, now) =
            (Reconciler::default(), ObservedState::default(), Instant::now());
        assert!(!state.balance_due(&observed, now));
        observed.apply_report(1, &peer::NodeReport::default(), now);
        assert!(state.balance_due(&observed, now));
        state.balanced_at = Some((now, Duration::ZERO));
        assert!(!state.balance_due(&observed, now), "it has just run");
        assert!(state.balance_due(&observed, now + BALANCE_INTERVAL));
        // Otherwise planning a large cluster would occupy a whole core.
        state.balanced_at = Some((now, BALANCE_INTERVAL));
        assert!(!state.balance_due(&observed, now + 19 * BALANCE_INTERVAL));
        assert!(state.balance_due(&observed, now + 20 * BALANCE_INTERVAL));
    }
}
