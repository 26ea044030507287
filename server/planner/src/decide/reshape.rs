//! Defines the facts, actions, limits and conditions that split and merge decisions share.
//!
//! The decisions are pure functions of the records and of replica statuses. Each step is idempotent
//! and recorded before it runs, so every controller decides alike.
//!
//! A replica reports only committed state, possibly stale. So any replica past an epoch settles the
//! outcome of a command planned at that epoch: it was applied, or never will be.
//!
//! A **split** waits until its shard has no moves, allocates the child's ids and splits the group.
//! One change then puts both shards in the map. A **merge** colocates the right shard's replicas
//! with the left's, prepares both groups and freezes the right one for at most 500 ms. One change
//! of the records then decides: absorb or cancel. A cancel raises both epochs to fence delayed
//! commands, and the merge is retried a few times. Each attempt has its own merge id, so a
//! controller paused in one attempt cannot cancel the next.
//!
//! Splits and merges are paced on each node, because a burst raises tail latency. One queue for the
//! cluster would be too slow with many nodes.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::{peer, v1};
use peer::ReshapeStep;
use v1::{MergeStep, OperationState, SplitStep};

use crate::operations_record::has_ended;
use crate::record_set::RecordSet;
use crate::replica_status::is_lost_role;

/// Time for which the right shard may be frozen before the merge is cancelled.
pub const FREEZE_MAX_MS: u64 = 500;
/// Round trips that a freeze may take in addition. Its record, its command and the probes between
/// them take about eight.
pub const FREEZE_ROUND_TRIPS: u64 = 12;
/// Attempts before a split or merge fails.
pub const ATTEMPTS_MAX: u32 = 5;
/// Base backoff after a merge attempt was cancelled automatically; doubles each time.
pub const BACKOFF_MS: u64 = 1_000;
/// Time limit for both shards to get ready to freeze, since their repairs and other automatic
/// operations wait meanwhile. Cleanup done so far is kept.
pub const PREPARE_MAX_MS: u64 = 10 * 60_000;
/// Time limit for a merge to wait for other work on its shards, for the same reason.
pub const GATHER_MAX_MS: u64 = 60 * 60_000;
/// Maximum lag in entries of a replica that must freeze within [`FREEZE_MAX_MS`].
pub const LAG_MAX: u64 = 1_000;
/// Maximum pause between reshapes on a node, and maximum wait for one, which prevents starvation.
/// The wait covers a turn for every concurrent reshape.
pub const PAUSE_MAX_MS: u64 = 10_000;
const PAUSE_WAIT_MAX_MS: u64 = 5 * 60_000;
/// Status message during that wait.
pub const PACING_MESSAGE: &str = "splits and merges on a node run one by one, some seconds apart";
/// Bits of a merge id that hold the attempt number.
const ATTEMPT_BITS: u32 = 8;
const _: () = assert!(ATTEMPTS_MAX < 1 << ATTEMPT_BITS);

/// Observed state of an operation's replicas and nodes.
#[derive(Debug, Clone, Default)]
pub struct ReshapeFacts {
    /// Status by replica id.
    pub replicas: BTreeMap<u64, v1::GroupStatus>,
    /// Unreachable nodes.
    pub unreachable: BTreeSet<u64>,
    /// Nodes for which no merge waits: lost, or unreachable in a region that voters must leave.
    pub lost: BTreeSet<u64>,
    /// Nodes whose free disk space is below the reserve.
    pub full: BTreeSet<u64>,
    /// Stranded replicas: removed from their groups, awaiting deletion on unreachable nodes.
    pub stranded: BTreeSet<u64>,
    /// Leader node that refused the last command.
    pub refused_by: Option<u64>,
    /// Wall clock.
    pub now_ms: u64,
    /// Pause at each failpoint, in tests.
    pub failpoint_ms: u64,
    /// The longest round trip between two nodes.
    pub round_trip_ms: u64,
}

impl ReshapeFacts {
    /// Returns the status of a shard's most advanced replica.
    pub(crate) fn shard(&self, shard: u64) -> Option<&v1::GroupStatus> {
        let statuses =
            self.replicas.values().filter(|status| status.shard == shard && status.epoch > 0);
        statuses.max_by_key(|status| (status.epoch, status.applied_index))
    }

    /// Returns the status of the self-reported leader with the highest term.
    pub(crate) fn leader_status(&self, shard: u64) -> Option<&v1::GroupStatus> {
        let is_leader = |it: &&v1::GroupStatus| it.role == "leader" && it.leader_node != 0;
        let statuses = self.replicas.values().filter(|it| it.shard == shard).filter(is_leader);
        statuses.max_by_key(|status| status.term)
    }

    /// Returns the node of a shard's leader.
    pub fn leader(&self, shard: u64) -> Option<u64> {
        self.leader_status(shard).map(|status| status.leader_node)
    }

    pub(crate) fn status(&self, replica: &v1::Replica) -> Option<&v1::GroupStatus> {
        self.replicas.get(&replica.id)
    }

    /// Returns whether a replica is reported as lost.
    pub fn is_replica_lost(&self, replica: &v1::Replica) -> bool {
        self.status(replica).is_some_and(|status| is_lost_role(&status.role))
    }
}

/// Next action of a split or merge.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Wait, for the given reason.
    Wait(String),
    /// Poll again shortly.
    Poll,
    /// Send a command to a group's leader.
    Send(Box<peer::Reshape>),
    /// Transfer a shard's leadership.
    Transfer {
        /// The shard.
        shard: u64,
        /// Current leader node.
        from: u64,
        /// Target node.
        to: u64,
    },
    /// Change the records.
    Record(ReshapeChange),
}

/// A change of the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReshapeChange {
    /// Allocates the child's ids, ignoring these replicas that await deletion on unreachable nodes.
    PlanSplit {
        /// Ids of the replicas to ignore.
        left_behind: BTreeSet<u64>,
    },
    /// Puts both halves in the map. The parent's leader node most likely leads the child too.
    Split {
        /// The parent's epoch after the split.
        epoch: u64,
        /// The child's epoch.
        child_epoch: u64,
        /// The node that leads the parent, if known.
        leader: Option<u64>,
    },
    /// Replans the split: the group has moved on to this epoch.
    SplitAgain {
        /// The group's epoch.
        epoch: u64,
    },
    /// Moves the right shard's voters and withdraws read replicas that are not colocated.
    Gather {
        /// The moves, as (source node, target node).
        moves: Vec<(u64, u64)>,
        /// The read replicas, as (shard, replica, node).
        withdraw: Vec<(u64, u64, u64)>,
    },
    /// Starts preparing both groups.
    Prepare,
    /// Starts freezing the right shard, for at most `for_ms`.
    Freeze {
        /// Longest duration of the freeze.
        for_ms: u64,
    },
    /// Commits to the merge.
    Absorb {
        /// Log index at which the right group froze.
        frozen_at: u64,
        /// The right group's epoch.
        epoch: u64,
    },
    /// Puts the merged shard in the map, after the left group absorbed the right.
    Taken {
        /// The merged shard's epoch.
        epoch: u64,
    },
    /// Notes that the absorbed data is durable on all replicas.
    Flushed,
    /// Notes that the left group has ended the merge.
    Ended {
        /// The left group's epoch.
        epoch: u64,
    },
    /// Aborts this attempt.
    Cancel {
        /// The cause, for the operator.
        why: String,
    },
    /// Notes that both groups have rolled back, at these epochs.
    Back {
        /// The left group's epoch.
        left: u64,
        /// The right group's epoch.
        right: u64,
    },
    /// Ends the operation.
    End {
        /// The final state.
        state: OperationState,
        /// How it ended, for the operator; may be empty.
        message: String,
    },
    /// Requests cancellation because a group keeps refusing.
    GiveUp {
        /// The cause, for the operator.
        why: String,
    },
}

/// Step and attempt that a change of the records requires. On a mismatch another controller was
/// faster, and the observations behind the change are stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Precondition {
    step: i32,
    attempts: u32,
}

impl Precondition {
    /// Returns an operation's current step and attempt.
    pub fn of(operation: &v1::ClusterOperation) -> Self {
        match (&operation.split, &operation.merge) {
            (Some(split), _) => Precondition { step: split.step, attempts: split.attempts },
            (None, Some(merge)) => Precondition { step: merge.step, attempts: merge.attempts },
            (None, None) => Precondition { step: 0, attempts: 0 },
        }
    }
}

/// Returns the action that ends an operation as failed.
pub fn failed(why: impl Into<String>) -> Action {
    Action::Record(ReshapeChange::End { state: OperationState::Failed, message: why.into() })
}

pub(crate) fn cancelled() -> Action {
    Action::Record(ReshapeChange::End { state: OperationState::Cancelled, message: String::new() })
}

pub(crate) fn wait(why: impl Into<String>) -> Action {
    Action::Wait(why.into())
}

/// Returns the recorded shard with this id.
pub fn find(records: &RecordSet, id: u64) -> Option<&v1::Shard> {
    records.map.shards.iter().find(|shard| shard.id == id)
}

/// Returns whether a shard has joining or leaving replicas. Former members on unreachable nodes do
/// not count.
pub(crate) fn is_changing(
    records: &RecordSet,
    shard: &v1::Shard,
    stranded: &BTreeSet<u64>,
) -> bool {
    let in_transition =
        |replica: &v1::Replica| replica.joining || replica.becomes_voter || replica.goes;
    let leaves = |leaving: &peer::LeavingReplica| {
        leaving.shard == shard.id && !stranded.contains(&leaving.replica)
    };
    shard.forming || shard.replicas.iter().any(in_transition) || records.leaving.iter().any(leaves)
}

/// Returns whether an operation must wait because one of its nodes is reshaping other shards or
/// just did. A reshape creates stores and triggers compactions and route refreshes; an unbroken
/// series would slow every request.
pub(crate) fn must_pace(
    records: &RecordSet,
    operation: &v1::ClusterOperation,
    now_ms: u64,
) -> bool {
    let Some(shard) = shard_of(records, operation) else { return false };
    let pause_ms = records.operations.split_pause_ms();
    let disturbs = |op: &&v1::ClusterOperation| {
        let splits = op.split.as_ref().is_some_and(|split| split.step() == SplitStep::Split);
        let merges = op.merge.as_ref().is_some_and(|merge| {
            matches!(merge.step(), MergeStep::Freeze | MergeStep::Absorb | MergeStep::Flush)
        });
        // Another controller's clock may have been ahead.
        let ago = now_ms.checked_sub(op.ended_ms);
        match op.state() {
            OperationState::Done => ago.is_some_and(|ago| ago < pause_ms),
            state => (splits || merges) && !has_ended(state),
        }
    };
    let is_host = |node: u64| shard.replicas.iter().any(|replica| replica.node == node);
    let others = records.operations.list.iter().filter(disturbs);
    let mut others = others.filter_map(|op| shard_of(records, op));
    let since = match &operation.merge {
        Some(merge) => merge.freeze_until_ms.saturating_sub(PREPARE_MAX_MS),
        None => operation.began_ms,
    };
    now_ms < since.saturating_add(PAUSE_WAIT_MAX_MS)
        && others.any(|other| other.replicas.iter().any(|replica| is_host(replica.node)))
}

/// Returns the parent of a split or the left shard of a merge.
fn shard_of<'a>(records: &'a RecordSet, op: &v1::ClusterOperation) -> Option<&'a v1::Shard> {
    match (&op.split, &op.merge) {
        (Some(split), _) => find(records, split.shard),
        (None, merge) => find(records, merge.as_ref()?.left),
    }
}

/// Returns whether a position is inside an arc and after its start.
pub fn is_inside(shard: &v1::Shard, at: u64) -> bool {
    at > shard.start && (shard.end == 0 || at < shard.end)
}

pub(crate) fn has_open_moves(operation: &v1::ClusterOperation) -> bool {
    operation.moves.iter().any(|step| !has_ended(step.state()))
}

pub(crate) fn is_paused(operation: &v1::ClusterOperation) -> bool {
    operation.state() == OperationState::Paused
}

pub(crate) fn command(
    operation: &v1::ClusterOperation,
    shard: u64,
    step: ReshapeStep,
    epoch: u64,
) -> peer::Reshape {
    let (step, operation) = (step.into(), attempt_id(operation));
    peer::Reshape { shard, step, epoch, operation, ..Default::default() }
}

/// Returns the unique, increasing id under which groups know this attempt.
pub fn attempt_id(operation: &v1::ClusterOperation) -> u64 {
    operation.id << ATTEMPT_BITS | u64::from(Precondition::of(operation).attempts)
}
