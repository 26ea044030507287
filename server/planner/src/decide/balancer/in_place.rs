//! Decides whether a voter that no disk has room for may be rebuilt on its own node.
//!
//! A plan counts the old copy as used space, and keeps within the limits of moves. A rebuild gives
//! that copy up first, and needs only the reserve, as a replica that catches up does. Its shard has
//! a voter less meanwhile, so a node rebuilds one replica at a time, and only if it will fit.

use coracle_proto::v1;
use v1::{NodeState, OperationKind, OperationState};

use crate::observed::{HYSTERESIS_DIVISOR, ObservedState, OldCopy};
use crate::operations_record::has_ended;
use crate::record_set::RecordSet;

/// Returns the addition that follows the `removal` of a voter, if the removal makes room for it.
/// `planned` are the moves that are about to be recorded.
pub(super) fn rebuild(
    records: &RecordSet,
    observed: &ObservedState,
    removal: &v1::PlannedMove,
    planned: &[v1::PlannedMove],
) -> Option<v1::PlannedMove> {
    let (shard, node) = (find_shard(records, removal.shard)?, removal.from_node);
    let old = shard.replicas.iter().find(|replica| replica.node == node)?;
    let mut copy = *observed.old_copies.get(&old.id)?;
    if observed.inherited_bytes.get(&shard.id).is_some_and(|bytes| *bytes > 0) {
        // The other half of its split links the same files.
        copy.freed_bytes = 0;
    }
    let is_open = |step: &v1::OperationMove| step.to_node == node && !has_ended(step.state());
    let is_busy = additions(records).any(is_open) || planned.iter().any(|it| it.to_node == node);
    addition(records, observed, shard, node, copy).filter(|_| !is_busy)
}

/// Returns the additions to `short` shards that a repair has tried in vain, and that fit now. No
/// plan may want them, although their old copies are gone.
pub(super) fn resume<'a>(
    records: &RecordSet,
    observed: &ObservedState,
    short: impl Iterator<Item = &'a v1::Shard>,
) -> Vec<v1::PlannedMove> {
    let resumed = short.filter(|it| !records.operations.has_open_move(it.id)).filter_map(|shard| {
        let is_abandoned = |step: &&v1::OperationMove| {
            step.shard == shard.id
                && step.state() != OperationState::Done
                && shard.replicas.iter().all(|replica| replica.node != step.to_node)
        };
        let node = additions(records).filter(is_abandoned).last()?.to_node;
        addition(records, observed, shard, node, OldCopy::default())
    });
    resumed.collect()
}

/// Returns the moves of past and present repairs that add a voter without replacing one.
fn additions(records: &RecordSet) -> impl Iterator<Item = &v1::OperationMove> {
    let repairs = records.operations.list.iter().filter(|it| it.kind() == OperationKind::Repair);
    repairs.flat_map(|repair| &repair.moves).filter(|step| step.from_node == 0)
}

/// Returns the addition of a voter on `node`, if it fits above the reserve once `old` is gone.
fn addition(
    records: &RecordSet,
    observed: &ObservedState,
    shard: &v1::Shard,
    node: u64,
    old: OldCopy,
) -> Option<v1::PlannedMove> {
    let is_active =
        records.map.nodes.iter().any(|it| it.id == node && it.state() == NodeState::Active);
    let is_avoided = observed.avoided_nodes.contains(&node)
        || observed.avoided_targets.contains(&(shard.id, node));
    // The first release does not report its reserve.
    let disk = observed.disks.get(&node).filter(|disk| disk.reserve > 0)?;
    let bytes = observed.copy_size(shard.id)?.max(old.needed_bytes);
    // A full node takes no replica until it is well above its reserve.
    let bytes_min =
        if observed.full.contains(&node) { disk.reserve / HYSTERESIS_DIVISOR } else { 0 };
    // The node's other replicas catch up in the freed space, and keep what they have grown by.
    let others = records.map.shards.iter().filter(|other| other.id != shard.id);
    let others = others.flat_map(|other| &other.replicas).filter(|replica| replica.node == node);
    let growth = others.filter_map(|replica| observed.old_copies.get(&replica.id));
    let growth = growth.map(|copy| copy.needed_bytes.saturating_sub(copy.freed_bytes));
    let needed = growth.chain([disk.used, disk.reserve, bytes.max(bytes_min)]);
    let fits = needed.fold(0, u64::saturating_add) <= disk.capacity.saturating_add(old.freed_bytes);
    let addition = v1::PlannedMove { shard: shard.id, from_node: 0, to_node: node, bytes };
    (fits && is_active && !is_avoided && observed.is_available(node)).then_some(addition)
}

fn find_shard(records: &RecordSet, id: u64) -> Option<&v1::Shard> {
    records.map.shards.iter().find(|shard| shard.id == id)
}
