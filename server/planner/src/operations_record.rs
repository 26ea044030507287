//! Defines the record of active and finished operations and of the balancer settings.
//!
//! This file only encodes and queries the record. The controller advances the operations.

use coracle_proto::{peer, rings, v1};
use prost::Message;
use v1::OperationState;

/// Finished operations to keep. The newest keeps its moves, as does the newest that moved anything,
/// for undo.
const ENDED_MAX: usize = 16;
/// Default limit on concurrent moves in the cluster.
const MOVES_AT_A_TIME: u32 = 4;
/// Default time for which a node may be unreachable before its replicas are replaced. Even a slow
/// restart takes less.
const NODE_LOST_AFTER_MS: u64 = 5 * 60 * 1_000;

/// Default maximum disk usage that moves may cause, in thousandths.
const DISK_FILL_MAX: u32 = 850;

/// Default size threshold of automatic splits. Moving a shard of this size takes half an hour.
const SPLIT_BYTES: u64 = 64 << 30;
/// The same if init chose the number of shards. There are few of them, and the balancer needs
/// smaller units than a node's whole data. Large disks raise it, see `size`.
const DEFAULT_SHARDS_SPLIT_BYTES: u64 = 16 << 30;
/// Default load threshold of automatic splits, in keys per second. Below it, one leader suffices.
const SPLIT_LOAD: u64 = 2_000;
/// Default pause between reshapes on a node. Each disturbs the node for about 150 ms, a thirtieth
/// of this.
const SPLIT_PAUSE_MS: u64 = 5_000;

/// Added to the recorded number of shards if init chose it. A controller of release 0.3 would drop
/// a new field, but keeps this sum. It subtracts 1 for each of an operator's merges, so any
/// number from half of this on has the flag.
const DEFAULT_SHARDS_FLAG: u64 = 1 << 32;

/// Request ids kept for deduplication. Retries come within seconds, and operators send few
/// requests.
const REQUESTS_MAX: usize = 64;

/// The record of operations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Operations {
    /// Active and recently finished operations, oldest first.
    pub list: Vec<v1::ClusterOperation>,
    /// Highest assigned operation id.
    pub last_id: u64,
    /// Whether automatic balancing is off, and with it automatic splits and merges.
    pub balancing_off: bool,
    /// 0 means the default.
    pub moves_at_a_time: u32,
    /// 0 means the default.
    pub down_after_ms: u64,
    /// 0 means the default.
    pub disk_fill_max: u32,
    /// Excess over a node's share, in thousandths, up to which nothing is rebalanced.
    pub threshold: u32,
    /// 0 means the default.
    pub split_bytes: u64,
    /// 0 means the default.
    pub split_load: u64,
    /// `None` means the default.
    pub split_pause_ms: Option<u64>,
    /// Initial shard count of the ring `default` plus operators' splits, but at most what their last
    /// merge left; 0 if unknown. Automatic merges never go below it.
    pub shards_requested: u64,
    /// Whether init chose the number of shards, which then follows the nodes and their work.
    pub has_default_shards: bool,
    /// Both of these for the other rings.
    pub ring_shards: Vec<peer::RingShards>,
    /// Recent operator request ids and their operations, newest last.
    pub requests: Vec<peer::AskedOperation>,
    /// The regions whose size the cluster manages.
    pub scales: Vec<peer::ScaleRecord>,
    /// Whether an operator has set the number of voters, so that surplus ones always go.
    pub sheds_voters: bool,
}

impl Operations {
    /// Encodes the record.
    pub fn to_proto(&self) -> peer::Operations {
        peer::Operations {
            operations: self.list.iter().map(|op| op.encode_to_vec().into()).collect(),
            last_id: self.last_id,
            manual: self.balancing_off,
            moves_at_a_time: self.moves_at_a_time,
            down_after_ms: self.down_after_ms,
            disk_fill_max: self.disk_fill_max,
            threshold: self.threshold,
            split_bytes: self.split_bytes,
            split_load: self.split_load,
            shards_asked: self.shards_requested
                + u64::from(self.has_default_shards) * DEFAULT_SHARDS_FLAG,
            split_pause_ms: self.split_pause_ms,
            asked: self.requests.clone(),
            scales: self.scales.clone(),
            sheds_voters: self.sheds_voters,
            ring_shards: self.ring_shards.clone(),
        }
    }

    /// Decodes the record.
    pub fn from_proto(record: peer::Operations) -> Result<Self, prost::DecodeError> {
        let list = record.operations.into_iter().map(v1::ClusterOperation::decode);
        let has_default_shards = record.shards_asked >= DEFAULT_SHARDS_FLAG / 2;
        Ok(Self {
            list: list.collect::<Result<_, _>>()?,
            last_id: record.last_id,
            balancing_off: record.manual,
            moves_at_a_time: record.moves_at_a_time,
            down_after_ms: record.down_after_ms,
            disk_fill_max: record.disk_fill_max,
            threshold: record.threshold,
            split_bytes: record.split_bytes,
            split_load: record.split_load,
            shards_requested: match has_default_shards {
                true => record.shards_asked.saturating_sub(DEFAULT_SHARDS_FLAG).max(1),
                false => record.shards_asked,
            },
            has_default_shards,
            split_pause_ms: record.split_pause_ms,
            requests: record.asked,
            scales: record.scales,
            sheds_voters: record.sheds_voters,
            ring_shards: record.ring_shards,
        })
    }

    /// Returns the number of shards that was asked for in a ring. If a recovery has lost it, the
    /// shards follow the nodes and never merge.
    pub fn shards_asked(&self, ring: u64) -> peer::RingShards {
        let (requested, is_default) = (self.shards_requested, self.has_default_shards);
        match self.ring_shards.iter().find(|it| it.ring == ring) {
            _ if ring == rings::DEFAULT => peer::RingShards { ring, requested, is_default },
            Some(asked) => *asked,
            None => peer::RingShards { ring, requested: 0, is_default: true },
        }
    }

    /// Records the number of shards that is asked for in a ring.
    pub(crate) fn ask_shards(&mut self, asked: peer::RingShards) {
        if asked.ring == rings::DEFAULT {
            (self.shards_requested, self.has_default_shards) = (asked.requested, asked.is_default);
        } else {
            self.ring_shards.retain(|it| it.ring != asked.ring);
            self.ring_shards.push(asked);
        }
    }

    /// Returns the operation of an already handled request. Id 0 never matches.
    pub fn find_request(&self, request: u64) -> Option<u64> {
        let entry = self.requests.iter().find(|entry| request != 0 && entry.request == request);
        entry.map(|entry| entry.operation)
    }

    /// Records the operation of a request, for deduplication.
    pub fn record_request(&mut self, request: u64, operation: u64) {
        if request != 0 {
            self.requests.push(peer::AskedOperation { request, operation });
            self.requests.drain(..self.requests.len().saturating_sub(REQUESTS_MAX));
        }
    }

    /// Returns the limit on concurrent moves in a small cluster; `size` has that of any.
    pub fn moves_at_a_time(&self) -> u32 {
        if self.moves_at_a_time == 0 { MOVES_AT_A_TIME } else { self.moves_at_a_time }
    }

    /// Returns how long a node may be unreachable before its replicas are replaced.
    pub fn down_after_ms(&self) -> u64 {
        if self.down_after_ms == 0 { NODE_LOST_AFTER_MS } else { self.down_after_ms }
    }

    /// Returns the maximum disk usage that moves may cause, in thousandths. Compactions and
    /// checkpoints need the rest.
    pub fn disk_fill_max(&self) -> u32 {
        if self.disk_fill_max == 0 { DISK_FILL_MAX } else { self.disk_fill_max }
    }

    /// Returns the size threshold of automatic splits in a small ring; `size` has that of any.
    pub fn split_bytes(&self, ring: u64) -> u64 {
        match self.split_bytes {
            0 if self.shards_asked(ring).is_default => DEFAULT_SHARDS_SPLIT_BYTES,
            0 => SPLIT_BYTES,
            bytes => bytes,
        }
    }

    /// Returns the load threshold of automatic splits, in keys per second.
    pub fn split_load(&self) -> u64 {
        if self.split_load == 0 { SPLIT_LOAD } else { self.split_load }
    }

    /// Returns the pause between the end of a reshape and the next one on any of its nodes.
    pub fn split_pause_ms(&self) -> u64 {
        self.split_pause_ms.unwrap_or(SPLIT_PAUSE_MS)
    }

    /// Returns the running and paused operations.
    pub fn active(&self) -> impl Iterator<Item = &v1::ClusterOperation> {
        self.list.iter().filter(|operation| is_active(operation))
    }

    /// Returns the running and paused splits.
    pub(crate) fn active_splits(&self) -> impl Iterator<Item = &v1::ShardSplit> {
        self.active().filter_map(|operation| operation.split.as_ref())
    }

    /// Returns the operation with this id, active or ended.
    pub fn find(&self, id: u64) -> Option<&v1::ClusterOperation> {
        self.list.iter().find(|operation| operation.id == id)
    }

    /// Returns whether a shard has a pending or running move, split or merge.
    pub fn is_busy(&self, shard: u64) -> bool {
        self.has_open_move(shard) || self.active().any(|operation| reshapes(operation, shard))
    }

    /// Returns whether a move, split or merge blocks a shard's repair. A pending split does not: it
    /// waits for moves itself.
    pub(crate) fn blocks_repair(&self, shard: u64) -> bool {
        let is_pending = |op: &v1::ClusterOperation| op.split.is_some() && !locks_membership(op);
        self.has_open_move(shard) || self.active().any(|op| reshapes(op, shard) && !is_pending(op))
    }

    /// Returns whether a shard has a pending or running move.
    pub(crate) fn has_open_move(&self, shard: u64) -> bool {
        let mut moves = self.active().flat_map(|operation| &operation.moves);
        moves.any(|step| step.shard == shard && !has_ended(step.state()))
    }

    /// Returns whether a split or merge has locked a shard's membership and alone controls its arc
    /// and epoch.
    pub fn is_reshape_locked(&self, shard: u64) -> bool {
        self.active().any(|operation| reshapes(operation, shard) && locks_membership(operation))
    }

    /// Returns whether a shard has an active split or merge, at any step.
    pub(crate) fn has_reshape(&self, shard: u64) -> bool {
        self.active().any(|operation| reshapes(operation, shard))
    }

    /// Returns whether a shard has a running move.
    pub(crate) fn is_moving(&self, shard: u64) -> bool {
        self.running_moves().any(|step| step.shard == shard)
    }

    pub(crate) fn running_moves(&self) -> impl Iterator<Item = &v1::OperationMove> {
        let moves = self.active().flat_map(|operation| &operation.moves);
        moves.filter(|step| step.state() == OperationState::Running)
    }

    pub(crate) fn prune_history(&mut self) {
        let ended = self.list.iter().filter(|operation| !is_active(operation)).count();
        let mut surplus = ended.saturating_sub(ENDED_MAX);
        self.list.retain(|operation| {
            let is_pruned = surplus > 0 && !is_active(operation);
            surplus -= usize::from(is_pruned);
            !is_pruned
        });
        let has_moved = |operation: &&v1::ClusterOperation| {
            let mut moves = operation.moves.iter();
            !is_active(operation) && moves.any(|step| step.state() == OperationState::Done)
        };
        let undoable = self.list.iter().rev().find(has_moved).map(|operation| operation.id);
        let mut ended = self.list.iter_mut().filter(|operation| !is_active(operation));
        ended.next_back();
        ended.filter(|operation| Some(operation.id) != undoable).for_each(|operation| {
            // Keep failed voter replacements, so that only their shards back off.
            let replaces_voters =
                operation.kind() == v1::OperationKind::Repair && operation.node == 0;
            operation
                .moves
                .retain(|step| replaces_voters && step.state() == OperationState::Failed);
            operation.transfers.clear();
        });
    }
}

/// Returns whether an operation splits or merges a shard.
fn reshapes(operation: &v1::ClusterOperation, shard: u64) -> bool {
    let split = operation.split.as_ref().is_some_and(|split| split.shard == shard);
    let merge = operation.merge.as_ref();
    split || merge.is_some_and(|merge| merge.left == shard || merge.right == shard)
}

/// Returns whether a reshape has reached a step that forbids membership changes.
fn locks_membership(operation: &v1::ClusterOperation) -> bool {
    let split = operation.split.as_ref();
    split.is_some_and(|split| split.step() == v1::SplitStep::Split)
        || operation.merge.as_ref().is_some_and(|merge| merge.step() > v1::MergeStep::Gather)
}

/// Returns whether an operation is running or paused.
pub fn is_active(operation: &v1::ClusterOperation) -> bool {
    matches!(operation.state(), OperationState::Running | OperationState::Paused)
}

/// Returns whether the state of an operation or move is final.
pub fn has_ended(state: OperationState) -> bool {
    use OperationState::{Cancelled, Done, Failed};
    matches!(state, Done | Cancelled | Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_operation_with_moves_stays_undoable() {
        let ended = |id, state: OperationState| {
            let moves = vec![v1::OperationMove { state: state.into(), ..Default::default() }];
            v1::ClusterOperation { id, state: state.into(), moves, ..Default::default() }
        };
        let mut operations = Operations::default();
        let with_moves = |operations: &Operations| {
            let with_moves =
                operations.list.iter().filter(|with_moves| !with_moves.moves.is_empty());
            with_moves.map(|with_moves| with_moves.id).collect::<Vec<_>>()
        };
        for (id, state, kept) in [
            (1, OperationState::Done, vec![1]),
            (2, OperationState::Cancelled, vec![1, 2]),
            (3, OperationState::Cancelled, vec![1, 3]),
            (4, OperationState::Done, vec![4]),
        ] {
            operations.list.push(ended(id, state));
            operations.prune_history();
            assert_eq!(with_moves(&operations), kept);
        }
    }

    #[test]
    fn recent_nonzero_request_ids_are_remembered() {
        let mut operations = Operations::default();
        operations.record_request(0, 1);
        assert_eq!((operations.find_request(0), operations.requests.len()), (None, 0));
        for request in 1..=100 {
            operations.record_request(request, request + 7);
        }
        assert_eq!(operations.find_request(100), Some(107));
        assert_eq!((operations.find_request(36), operations.find_request(37)), (None, Some(44)));
        assert_eq!(Operations::from_proto(operations.to_proto()), Ok(operations));
    }

    #[test]
    fn default_shards_outlast_an_operators_reshapes_under_an_older_controller() {
        let chosen = Operations { shards_requested: 3, ..Operations::default() };
        let default = Operations { has_default_shards: true, ..chosen.clone() };
        assert_eq!(chosen.to_proto().shards_asked, 3);
        assert_eq!([chosen.split_bytes(0), default.split_bytes(0)], [64 << 30, 16 << 30]);
        for (change, shards_requested) in [(1, 4), (-1, 2), (-3, 1), (-9, 1)] {
            let mut record = default.to_proto();
            record.shards_asked = record.shards_asked.saturating_add_signed(change);
            let expected = Operations { shards_requested, ..default.clone() };
            assert_eq!(Operations::from_proto(record), Ok(expected));
        }
    }
}
