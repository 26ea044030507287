//! Checks that a move fits on its target's disk as it starts. Its plan may be hours old, and knows
//! nothing of other operations.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::v1;
use v1::{OperationKind, OperationState};

use super::Reachability;
use crate::observed::has_majority;
use crate::record_set::RecordSet;

/// Whether a move fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    Now,
    /// It may fit once the target's other moves have ended.
    Later,
    No,
}

/// The disks, with the moves that are under way.
pub(super) struct Room<'a> {
    reach: &'a Reachability,
    /// Bytes of the joining replicas on each node. Those that have arrived count twice.
    incoming: BTreeMap<u64, u64>,
    /// Nodes that are gaining or losing a replica.
    changing: BTreeSet<u64>,
    /// The shard and node of each replica that a running repair has removed. The node's last report
    /// may still count its bytes.
    vacated: BTreeSet<(u64, u64)>,
}

impl<'a> Room<'a> {
    pub(super) fn new(records: &RecordSet, reach: &'a Reachability) -> Self {
        let leaving = records.leaving.iter().filter(|leaving| leaving.taken_by == 0);
        let changing = leaving.map(|leaving| leaving.node).collect();
        let repairs = records.operations.active().filter(|it| it.kind() == OperationKind::Repair);
        let steps = repairs.flat_map(|repair| &repair.moves);
        let removals = steps.filter(|it| it.to_node == 0 && it.state() == OperationState::Done);
        let vacated = removals.map(|step| (step.shard, step.from_node)).collect();
        let mut room = Room { reach, incoming: BTreeMap::new(), changing, vacated };
        for shard in &records.map.shards {
            // No move waits for one that is itself blocked.
            let joins = |it: &&v1::Replica| it.joining && has_majority(shard, &reach.unreachable);
            for joining in shard.replicas.iter().filter(joins) {
                let source = shard.replicas.iter().find(|it| it.id == joining.replaces);
                room.add(shard.id, source.map_or(0, |it| it.node), joining.node);
            }
        }
        room
    }

    /// Counts a move that has started.
    pub(super) fn add(&mut self, shard: u64, from_node: u64, to_node: u64) {
        let bytes = self.bytes(shard);
        let incoming = self.incoming.entry(to_node).or_default();
        *incoming = incoming.saturating_add(bytes);
        self.changing.extend([from_node, to_node]);
    }

    /// Returns whether a node has space for a replica of a shard. Every move must leave the reserve
    /// free, and one from the controller's plans their headroom, unless it restores a missing voter.
    pub(super) fn fit(
        &self,
        kind: OperationKind,
        shard: &v1::Shard,
        step: &v1::OperationMove,
    ) -> Fit {
        let node = step.to_node;
        let Some(disk) = self.reach.disks.get(&node) else { return Fit::Now };
        let restores = kind == OperationKind::Repair && step.from_node == 0;
        let is_planned = !is_requested(kind) && kind != OperationKind::Merge && !restores;
        let margin = if is_planned { disk.headroom() } else { disk.reserve };
        let incoming = self.incoming.get(&node).copied().unwrap_or(0);
        let needed = [disk.used, margin, incoming, self.bytes(shard.id)];
        // A read replica that is promoted has its data already, and a rebuild takes the room of the
        // old copy. The node still refuses a snapshot that does not fit.
        let is_there = shard.replicas.iter().any(|replica| replica.node == node)
            || (restores && self.vacated.contains(&(shard.id, node)));
        if is_there || needed.into_iter().fold(0, u64::saturating_add) <= disk.capacity {
            Fit::Now
        } else if self.changing.contains(&node) {
            Fit::Later
        } else {
            Fit::No
        }
    }

    /// Returns whether a move may start. One of the controller's own fails rather than wait without
    /// end, so that the next plan finds another node or reports the full disks.
    pub(super) fn admits(
        &self,
        kind: OperationKind,
        shard: &v1::Shard,
        step: &v1::OperationMove,
    ) -> Result<bool, String> {
        let node = step.to_node;
        match self.fit(kind, shard, step) {
            // The move fails for that reason.
            _ if self.reach.ineligible.contains_key(&node) => Ok(true),
            Fit::No if !is_requested(kind) => {
                Err(format!("n{node} lacks the disk space for s{}", shard.id))
            }
            fit => Ok(fit == Fit::Now),
        }
    }

    fn bytes(&self, shard: u64) -> u64 {
        self.reach.bytes.get(&shard).copied().unwrap_or(0)
    }
}

/// Returns whether an operator has chosen the targets, and can cancel the moves.
fn is_requested(kind: OperationKind) -> bool {
    matches!(kind, OperationKind::Rebalance | OperationKind::Move | OperationKind::Undo)
}
