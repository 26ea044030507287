//! Implements plans, moves and node states for the fake cluster. Operations complete instantly, and
//! plans balance only voter counts. Requests that need background work fail as unsupported.

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::v1;

use super::model::Model;
use crate::topology::NodeId;

/// Maximum retained operations. As on servers, the oldest are dropped.
const RETAINED_MAX: usize = 100;

/// A move of one voter.
#[derive(Clone, Copy)]
struct VoterMove {
    shard: u64,
    from: u64,
    to: u64,
}

impl VoterMove {
    fn planned(self) -> v1::PlannedMove {
        let VoterMove { shard, from, to } = self;
        v1::PlannedMove { shard, from_node: from, to_node: to, bytes: 0 }
    }
}

impl Model {
    /// Plans moves that empty leaving nodes and even out voter counts.
    pub(super) fn plan_rebalance(&self, moves_max: u32) -> Result<v1::RebalancePlan, Fault> {
        self.check_initialized()?;
        let map = self.wire_map();
        let mut after = map.clone();
        let (mut steps, mut stalled) = (Vec::new(), Vec::new());
        let leaving = map.nodes.iter().filter(is_leaving);
        for node in leaving.map(|node| node.id) {
            for shard in voter_shards(&map, node) {
                match pick_target(&after, shard, node) {
                    Some(to) => {
                        steps.push(apply_move(&mut after, VoterMove { shard, from: node, to }))
                    }
                    None => {
                        stalled.push(format!("no node can take n{node}'s voter of shard {shard}"))
                    }
                }
            }
        }
        while let Some(step) = balancing_move(&after) {
            steps.push(apply_move(&mut after, step));
        }
        let moves_min = moves_min(&map, steps.len());
        if moves_max > 0 && steps.len() > moves_max as usize {
            steps.truncate(moves_max as usize);
            after = map.clone();
            for step in &steps {
                apply_move(&mut after, *step);
            }
        }
        Ok(v1::RebalancePlan {
            cluster_id: map.cluster_id.clone(),
            epoch: map.epoch,
            moves: steps.into_iter().map(VoterMove::planned).collect(),
            nodes: map.nodes.iter().map(|node| planned_node(node.id, &map, &after)).collect(),
            moves_min,
            stalled,
            ..Default::default()
        })
    }

    pub(super) fn start_rebalance(
        &mut self,
        plan: &v1::RebalancePlan,
    ) -> Result<v1::ClusterOperation, Fault> {
        self.check_initialized()?;
        let map = self.wire_map();
        if plan.cluster_id != map.cluster_id {
            return Err(Fault::new(Reason::Conflict, "plan is for another cluster"));
        }
        if plan.epoch != map.epoch {
            let message = format!(
                "plan is for shard map epoch {}, current epoch is {}: plan again",
                plan.epoch, map.epoch
            );
            return Err(Fault::new(Reason::Conflict, message).with(metadata::MAP_EPOCH, map.epoch));
        }
        if !plan.transfers.is_empty() {
            let message = "the fake cluster does not support planned leadership transfers";
            return Err(Fault::new(Reason::Unsupported, message));
        }
        let step = |planned: &v1::PlannedMove| VoterMove {
            shard: planned.shard,
            from: planned.from_node,
            to: planned.to_node,
        };
        let steps: Vec<VoterMove> = plan.moves.iter().map(step).collect();
        self.apply_moves(v1::OperationKind::Rebalance, &steps)
    }

    pub(super) fn move_replica(
        &mut self,
        request: &v1::MoveReplicaRequest,
    ) -> Result<v1::ClusterOperation, Fault> {
        self.check_initialized()?;
        let v1::MoveReplicaRequest { shard, from_node: from, to_node: to } = *request;
        self.apply_moves(v1::OperationKind::Move, &[VoterMove { shard, from, to }])
    }

    pub(super) fn set_node_state(
        &mut self,
        request: &v1::SetNodeStateRequest,
    ) -> Result<v1::SetNodeStateResponse, Fault> {
        self.check_initialized()?;
        let (node, state) = (NodeId(request.node), request.state());
        let entry = self.map.node(node).ok_or_else(|| unknown_node(node.0))?.to_proto();
        if entry.state() == v1::NodeState::Gone {
            return Err(Fault::new(
                Reason::Conflict,
                "the node is gone for good: restart it with an empty data directory",
            ));
        }
        let operation = match state {
            v1::NodeState::Active => {
                self.set_state(node, state);
                None
            }
            v1::NodeState::Draining => {
                self.set_state(node, state);
                self.drain_leaders(node);
                None
            }
            v1::NodeState::Decommissioning => {
                let operation = self.evacuate(node, v1::OperationKind::Decommission)?;
                self.set_state(node, v1::NodeState::Decommissioned);
                operation
            }
            v1::NodeState::Gone if !self.down.contains(&node) => {
                return Err(Fault::new(
                    Reason::Conflict,
                    "the node is reachable: decommission it instead",
                ));
            }
            v1::NodeState::Gone => {
                self.check_quorums(node)?;
                let operation = self.evacuate(node, v1::OperationKind::Repair)?;
                self.set_state(node, state);
                operation
            }
            _ => {
                let message = "state must be active, draining, decommissioning or gone";
                return Err(Fault::invalid("state", message));
            }
        };
        let node = self.map.node(node).map(|node| node.to_proto());
        Ok(v1::SetNodeStateResponse { node, operation })
    }

    /// Transfers a node's leaderships to other live voters where possible.
    fn drain_leaders(&mut self, node: NodeId) {
        let led = self.map.all_shards().filter(|shard| shard.leader == Some(node));
        let next = led.filter_map(|shard| {
            let mut others = shard.voters().map(|voter| voter.node);
            let next = others.find(|other| *other != node && !self.down.contains(other));
            next.map(|next| (shard.id, next))
        });
        for (shard, next) in next.collect::<Vec<_>>() {
            self.elect(shard, Some(next));
        }
    }

    /// Checks that the lost node's shards have the quorum needed to replace a voter.
    fn check_quorums(&self, lost: NodeId) -> Result<(), Fault> {
        for shard in self.map.all_shards().filter(|shard| shard.replica_on(lost).is_some()) {
            let live = shard.voters().filter(|voter| !self.down.contains(&voter.node)).count();
            if live <= shard.voters().count() / 2 {
                let message = format!(
                    "shard {} has lost its quorum: its members cannot change before a majority \
                     is back",
                    shard.id
                );
                return Err(Fault::new(Reason::NoQuorum, message).with(metadata::SHARD, shard.id));
            }
        }
        Ok(())
    }

    /// Finds an existing member. A fake cluster has no outside nodes to add.
    pub(super) fn node_at(&self, peer_address: &str) -> Result<v1::Node, Fault> {
        self.check_initialized()?;
        let mut nodes = self.map.nodes().map(|node| node.to_proto());
        nodes.find(|node| node.peer_address == peer_address).ok_or_else(|| {
            let message = format!("no node without a cluster answers at {peer_address}");
            Fault::new(Reason::Conflict, message)
        })
    }

    pub(super) fn set_node_weight(
        &mut self,
        request: &v1::SetNodeWeightRequest,
    ) -> Result<v1::Node, Fault> {
        self.check_initialized()?;
        let requested = request.weight.unwrap_or_default();
        if !(1..=0xffff).contains(&requested.weight) {
            return Err(Fault::invalid("weight", "weight must be between 0.001 and 65.535"));
        }
        let node = NodeId(requested.node);
        self.map.node(node).ok_or_else(|| unknown_node(node.0))?;
        self.change_map(|map| {
            let mut nodes = map.nodes.iter_mut();
            nodes.find(|entry| entry.id == requested.node).into_iter().for_each(|entry| {
                entry.weight = requested.weight;
            });
        });
        let node = self.map.node(node).ok_or_else(|| unknown_node(node.0))?;
        Ok(node.to_proto())
    }

    /// Moves all replicas off a node, or fails without moving any.
    fn evacuate(
        &mut self,
        node: NodeId,
        kind: v1::OperationKind,
    ) -> Result<Option<v1::ClusterOperation>, Fault> {
        let mut after = self.wire_map();
        let mut steps = Vec::new();
        for shard in voter_shards(&after, node.0) {
            let Some(to) = pick_target(&after, shard, node.0) else {
                let message = format!(
                    "no node can take n{node}'s voter of shard {shard}, and a fake cluster does not wait for one"
                );
                return Err(Fault::new(Reason::Unsupported, message));
            };
            steps.push(apply_move(&mut after, VoterMove { shard, from: node.0, to }));
        }
        let operation = match steps.is_empty() {
            true => None,
            false => Some(self.apply_moves(kind, &steps)?),
        };
        self.change_map(|map| {
            for shard in &mut map.shards {
                shard.replicas.retain(|replica| replica.node != node.0);
            }
        });
        Ok(operation.map(|operation| self.update_operation(operation.id, |it| it.node = node.0)))
    }

    pub(super) fn list_operations(&self, id: u64) -> Result<v1::ListOperationsResponse, Fault> {
        self.check_initialized()?;
        let newest_first = self.admin.operations.iter().rev();
        let matching = newest_first.filter(|operation| id == 0 || operation.id == id);
        Ok(v1::ListOperationsResponse {
            operations: matching.cloned().collect(),
            balancing: Some(self.balancing()),
            jobs: Vec::new(),
            deleting_nodes: Vec::new(),
            repairs: Vec::new(),
        })
    }

    pub(super) fn control_operation(
        &mut self,
        request: &v1::ControlOperationRequest,
    ) -> Result<v1::ClusterOperation, Fault> {
        self.check_initialized()?;
        let operations = &self.admin.operations;
        let undone = |id: u64| operations.iter().any(|operation| operation.undoes == id);
        let can_be_undone = |operation: &v1::ClusterOperation| {
            use v1::OperationKind::{Merge, Move, Rebalance, Split};
            matches!(operation.kind(), Move | Rebalance | Split | Merge) && !undone(operation.id)
        };
        if request.id != 0 && !operations.iter().any(|entry| entry.id == request.id) {
            let message =
                format!("there is no operation {}, or it has left the history", request.id);
            return Err(Fault::invalid("id", message));
        }
        match request.control() {
            v1::OperationControl::Unspecified => {
                Err(Fault::invalid("control", "no control action given"))
            }
            v1::OperationControl::Undo => {
                let is_target = |entry: &&v1::ClusterOperation| match request.id {
                    0 => can_be_undone(entry),
                    id => entry.id == id && can_be_undone(entry),
                };
                let found = operations.iter().rev().find(is_target).cloned();
                let none = || Fault::new(Reason::Conflict, "there is nothing to undo");
                self.undo(&found.ok_or_else(none)?)
            }
            _ => Err(Fault::new(Reason::Conflict, "no operation is in progress")),
        }
    }

    fn undo(&mut self, operation: &v1::ClusterOperation) -> Result<v1::ClusterOperation, Fault> {
        if let Some(split) = &operation.split {
            let (left, right) = (split.shard, split.child);
            let request = v1::MergeShardsRequest { left, right, validate_only: false };
            let inverse = self.merge_shards(&request)?.operation.unwrap_or_default();
            return Ok(self.update_operation(inverse.id, |it| it.undoes = operation.id));
        }
        if let Some(merge) = &operation.merge {
            let (shard, at) = (merge.left, Some(merge.boundary));
            let request = v1::SplitShardRequest { shard, at, ..Default::default() };
            let inverse = self.split_shard(&request)?.operation.unwrap_or_default();
            return Ok(self.update_operation(inverse.id, |it| it.undoes = operation.id));
        }
        let reverse = |step: &v1::OperationMove| VoterMove {
            shard: step.shard,
            from: step.to_node,
            to: step.from_node,
        };
        let steps: Vec<VoterMove> = operation.moves.iter().rev().map(reverse).collect();
        let inverse = self.apply_moves(v1::OperationKind::Undo, &steps)?;
        Ok(self.update_operation(inverse.id, |it| it.undoes = operation.id))
    }

    pub(super) fn set_balancing(
        &mut self,
        request: &v1::SetBalancingRequest,
    ) -> Result<v1::Balancing, Fault> {
        self.check_initialized()?;
        if request.automatic == Some(true) {
            let message = "the fake cluster does not support automatic balancing";
            return Err(Fault::new(Reason::Unsupported, message));
        }
        if request.moves_at_a_time == Some(0) {
            let message = "moves_at_a_time must be positive: pause operations instead";
            return Err(Fault::invalid("moves_at_a_time", message));
        }
        let admin = &mut self.admin;
        admin.moves_at_a_time = request.moves_at_a_time.unwrap_or(admin.moves_at_a_time);
        admin.down_after_ms = request.down_after_ms.unwrap_or(admin.down_after_ms);
        admin.disk_fill_max = request.disk_fill_max.unwrap_or(admin.disk_fill_max);
        admin.threshold = request.threshold.unwrap_or(admin.threshold);
        admin.split_bytes = request.split_bytes.unwrap_or(admin.split_bytes);
        admin.split_load = request.split_load.unwrap_or(admin.split_load);
        admin.split_pause_ms = request.split_pause_ms.unwrap_or(admin.split_pause_ms);
        Ok(self.balancing())
    }

    fn balancing(&self) -> v1::Balancing {
        v1::Balancing {
            state: v1::BalancerState::Off.into(),
            reasons: Vec::new(),
            causes: Vec::new(),
            automatic: false,
            moves_at_a_time: self.admin.moves_at_a_time,
            down_after_ms: self.admin.down_after_ms,
            disk_fill_max: self.admin.disk_fill_max,
            threshold: self.admin.threshold,
            split_bytes: self.admin.split_bytes,
            split_load: self.admin.split_load,
            split_pause_ms: self.admin.split_pause_ms,
        }
    }

    /// Applies and records all moves, or none if one is invalid.
    fn apply_moves(
        &mut self,
        kind: v1::OperationKind,
        steps: &[VoterMove],
    ) -> Result<v1::ClusterOperation, Fault> {
        let mut after = self.wire_map();
        let mut moves = Vec::new();
        for step in steps {
            check_move(&after, *step)?;
            let from_replica = replica_on(&after, step.shard, step.from);
            apply_move(&mut after, *step);
            moves.push(v1::OperationMove {
                shard: step.shard,
                from_replica,
                from_node: step.from,
                to_replica: replica_on(&after, step.shard, step.to),
                to_node: step.to,
                state: v1::OperationState::Done.into(),
                attempts: 1,
                ..Default::default()
            });
        }
        self.change_map(|map| *map = v1::ShardMap { server_time_ms: 0, ..after });
        let count = moves.len() as u32;
        Ok(self.record(v1::ClusterOperation {
            kind: kind.into(),
            moves,
            moves_done: count,
            moves_all: count,
            ..Default::default()
        }))
    }

    /// Records a completed operation under a new id.
    pub(super) fn record(&mut self, operation: v1::ClusterOperation) -> v1::ClusterOperation {
        self.admin.last_id += 1;
        let now = self.now_ms();
        let operation = v1::ClusterOperation {
            id: self.admin.last_id,
            state: v1::OperationState::Done.into(),
            began_ms: now,
            ended_ms: now,
            ..operation
        };
        self.admin.operations.push(operation.clone());
        let excess = self.admin.operations.len().saturating_sub(RETAINED_MAX);
        self.admin.operations.drain(..excess);
        operation
    }

    fn update_operation(
        &mut self,
        id: u64,
        update: impl FnOnce(&mut v1::ClusterOperation),
    ) -> v1::ClusterOperation {
        let mut all = self.admin.operations.iter_mut();
        let operation = all.find(|entry| entry.id == id).expect("just recorded");
        update(operation);
        operation.clone()
    }
}

fn unknown_node(node: u64) -> Fault {
    let message = format!("there is no n{node}");
    Fault::new(Reason::UnknownNode, message).with(metadata::NODE, node)
}

/// Validates a move.
fn check_move(map: &v1::ShardMap, step: VoterMove) -> Result<(), Fault> {
    let VoterMove { shard, from, to } = step;
    let Some(entry) = map.shards.iter().find(|entry| entry.id == shard) else {
        let message = format!("there is no shard s{shard}");
        return Err(Fault::new(Reason::UnknownShard, message).with(metadata::SHARD, shard));
    };
    for node in [from, to] {
        if !map.nodes.iter().any(|entry| entry.id == node) {
            return Err(unknown_node(node));
        }
    }
    let is_voter = |replica: &v1::Replica| replica.role() == v1::ReplicaRole::Voter;
    if !entry.replicas.iter().any(|replica| replica.node == from && is_voter(replica)) {
        let message = format!("no voter of s{shard} is on n{from}");
        return Err(Fault::new(Reason::Conflict, message));
    }
    if entry.replicas.iter().any(|replica| replica.node == to) {
        let message = format!("n{to} already holds a replica of s{shard}");
        return Err(Fault::new(Reason::Conflict, message));
    }
    if !map.nodes.iter().any(|entry| entry.id == to && accepts_replicas(entry)) {
        let message = format!("n{to} takes no replicas: it is leaving");
        return Err(Fault::new(Reason::Conflict, message));
    }
    Ok(())
}

/// Moves a voter instantly, with a new replica id and epoch. Leadership moves with it.
fn apply_move(map: &mut v1::ShardMap, step: VoterMove) -> VoterMove {
    let VoterMove { shard, from, to } = step;
    let ids = map.shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.id);
    let id = 1 + ids.max().unwrap_or(0);
    map.epoch += 1;
    for entry in map.shards.iter_mut().filter(|entry| entry.id == shard) {
        entry.epoch += 1;
        for replica in entry.replicas.iter_mut().filter(|replica| replica.node == from) {
            (replica.id, replica.node) = (id, to);
        }
        if entry.leader_node == from {
            (entry.leader_node, entry.leader_term) = (to, entry.leader_term + 1);
        }
    }
    step
}

fn replica_on(map: &v1::ShardMap, shard: u64, node: u64) -> u64 {
    let shard = map.shards.iter().find(|entry| entry.id == shard);
    let mut replicas = shard.into_iter().flat_map(|shard| &shard.replicas);
    replicas.find(|replica| replica.node == node).map_or(0, |replica| replica.id)
}

fn accepts_replicas(node: &v1::Node) -> bool {
    matches!(node.state(), v1::NodeState::Active | v1::NodeState::Joining)
}

fn is_leaving(node: &&v1::Node) -> bool {
    use v1::NodeState::{Decommissioned, Decommissioning, Gone};
    matches!(node.state(), Decommissioning | Decommissioned | Gone)
}

/// Returns the shards that have a voter on `node`.
fn voter_shards(map: &v1::ShardMap, node: u64) -> Vec<u64> {
    let has_voter = |shard: &&v1::Shard| {
        let mut replicas = shard.replicas.iter();
        replicas.any(|replica| replica.node == node && replica.role() == v1::ReplicaRole::Voter)
    };
    map.shards.iter().filter(has_voter).map(|shard| shard.id).collect()
}

/// Counts the voters on each node that accepts replicas.
fn voter_counts(map: &v1::ShardMap) -> BTreeMap<u64, usize> {
    let eligible = map.nodes.iter().filter(|node| accepts_replicas(node));
    eligible.map(|node| (node.id, voter_shards(map, node.id).len())).collect()
}

fn has_replica(map: &v1::ShardMap, shard: u64, node: u64) -> bool {
    replica_on(map, shard, node) != 0
}

/// Returns the eligible node with the fewest voters.
fn pick_target(map: &v1::ShardMap, shard: u64, from: u64) -> Option<u64> {
    let counts = voter_counts(map);
    let eligible =
        counts.iter().filter(|(node, _)| **node != from && !has_replica(map, shard, **node));
    eligible.min_by_key(|(node, count)| (**count, **node)).map(|(node, _)| *node)
}

/// Finds a move to a node with at least two fewer voters.
fn balancing_move(map: &v1::ShardMap) -> Option<VoterMove> {
    let counts = voter_counts(map);
    let mut pairs: Vec<(u64, u64, usize)> = Vec::new();
    for (from, many) in &counts {
        let fewer = counts.iter().filter(|(_, few)| **few + 2 <= *many);
        pairs.extend(fewer.map(|(to, few)| (*from, *to, many - few)));
    }
    pairs.sort_by_key(|(from, to, gap)| (usize::MAX - gap, *from, *to));
    pairs.into_iter().find_map(|(from, to, _)| {
        let shard =
            voter_shards(map, from).into_iter().find(|shard| !has_replica(map, *shard, to))?;
        Some(VoterMove { shard, from, to })
    })
}

/// Returns a lower bound on moves: voters on leaving nodes or above an even share must move. Capped
/// at `planned`, which is lower if no node can take them.
fn moves_min(map: &v1::ShardMap, planned: usize) -> u32 {
    let all: usize = map.nodes.iter().map(|node| voter_shards(map, node.id).len()).sum();
    let counts = voter_counts(map);
    let leaving = all - counts.values().sum::<usize>();
    let share_max = all.div_ceil(counts.len().max(1));
    let above: usize = counts.values().map(|count| count.saturating_sub(share_max)).sum();
    let share_min = all / counts.len().max(1);
    let below: usize = counts.values().map(|count| share_min.saturating_sub(*count)).sum();
    (leaving + above).max(below).min(planned) as u32
}

fn planned_node(node: u64, before: &v1::ShardMap, after: &v1::ShardMap) -> v1::PlannedNode {
    let leaders = |map: &v1::ShardMap| {
        map.shards.iter().filter(|shard| shard.leader_node == node).count() as u32
    };
    v1::PlannedNode {
        node,
        replicas_before: voter_shards(before, node).len() as u32,
        replicas_after: voter_shards(after, node).len() as u32,
        leaders_before: leaders(before),
        leaders_after: leaders(after),
        ..Default::default()
    }
}
