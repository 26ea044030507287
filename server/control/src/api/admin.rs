//! Validates and answers operators' requests about replicas and nodes, on the controller.
//!
//! The resulting work is recorded as an operation. Automatic operations start in the balancer.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use coracle_server_planner::decide::balancer::{balancer_status, schedule};
use coracle_server_planner::decide::operations::{self, OperationSpec};
use coracle_server_planner::decide::outlook::repairs;
use coracle_server_planner::decide::planning::{self, make_plan, plan_rebalance, stalls_of};
use coracle_server_planner::decide::{merge_step, reshape, reshape_records, ring, scale};
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::operations_record::is_active;
use coracle_server_planner::placement::model::{Goal, Stall};

use coracle_server_planner::record_set::RecordSet;
use tokio::time::Instant;
use v1::{NodeState, OperationControl, OperationKind, OperationState, RingAction};

use crate::api::Api;
use crate::failpoints::Failpoint;
use crate::members::why_needed;
use crate::reply::{conflict, decode, encode, invalid, planner_fault};

impl Api<'_> {
    pub(super) async fn handle_plan(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::PlanRebalanceRequest = decode(bytes)?;
        let mut records = self.records.load().await?;
        let (observed, now) = (self.observed.lock().clone(), Instant::now());
        if request.decommission != 0 {
            decommission(&mut records, request.decommission, &observed, now)?;
            return encode(&v1::PlanRebalanceResponse { plan: None });
        }
        for weight in &request.weights {
            check_weight(weight)?;
            find_node(&records, weight.node).ok_or_else(|| unknown_node(weight.node))?;
        }
        let plan = Some(plan_rebalance(&records, &observed, &request, now));
        encode(&v1::PlanRebalanceResponse { plan })
    }

    pub(super) async fn handle_operations(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::ListOperationsRequest = decode(bytes)?;
        let records = self.records.load().await?;
        let wanted =
            |operation: &&v1::ClusterOperation| request.id == 0 || operation.id == request.id;
        let operations = records.operations.list.iter().rev().filter(wanted).cloned().collect();
        let jobs = self.controller.jobs(request.id).await?;
        let observed = self.observed.lock().clone();
        let (is_long, now) = (coracle_server_planner::size::is_large(&records.map), Instant::now());
        let deleting: BTreeSet<u64> = records.leaving.iter().map(|it| it.node).collect();
        let lists_all = request.id == 0;
        let status = self.controller.run_planner(is_long, move || {
            let repairs = lists_all.then(|| repairs(&records, &observed, now));
            (balancer_status(&records, &observed, now), repairs.unwrap_or_default())
        });
        let (balancing, repairs) = status.await?;
        encode(&v1::ListOperationsResponse {
            operations,
            balancing: Some(balancing),
            jobs,
            deleting_nodes: deleting.into_iter().collect(),
            repairs,
        })
    }

    pub(super) async fn handle_start(&self, bytes: Bytes, request_id: u64) -> Result<Bytes, Fault> {
        let request: v1::StartRebalanceRequest = decode(bytes)?;
        let plan = request.plan.ok_or_else(|| invalid("no plan"))?;
        let now_ms = self.records.now_ms();
        let started = self.change_once(request_id, |records| {
            let map = &records.map;
            if plan.cluster_id != map.cluster_id {
                return Err(conflict("plan is for another cluster"));
            }
            if plan.epoch != map.epoch {
                return Err(conflict(format!(
                    "plan is for shard map epoch {}, current epoch is {}: plan again",
                    plan.epoch, map.epoch
                )));
            }
            let spec = OperationSpec {
                kind: OperationKind::Rebalance,
                moves: plan.moves.clone(),
                transfers: plan.transfers.clone(),
                ..OperationSpec::default()
            };
            operations::begin(records, spec, now_ms).map_err(conflict)
        });
        let operation = Some(started.await?);
        encode(&v1::StartRebalanceResponse { operation })
    }

    pub(super) async fn handle_move(&self, bytes: Bytes, request_id: u64) -> Result<Bytes, Fault> {
        let request: v1::MoveReplicaRequest = decode(bytes)?;
        let now_ms = self.records.now_ms();
        let shard_bytes = self.observed.lock().bytes.get(&request.shard).copied().unwrap_or(0);
        let is_full = self.observed.lock().full.contains(&request.to_node);
        let started = self.change_once(request_id, |records| {
            let shard = records.map.shards.iter().find(|shard| shard.id == request.shard);
            let Some(shard) = shard else {
                let why = format!("there is no shard s{}", request.shard);
                return Err(Fault::new(Reason::UnknownShard, why));
            };
            let node = records.map.nodes.iter().find(|node| node.id == request.to_node);
            match node.map(v1::Node::state) {
                None => return Err(unknown_node(request.to_node)),
                Some(NodeState::Active) => {}
                Some(_) => return Err(conflict(format!("n{} takes no replicas", request.to_node))),
            }
            if is_full {
                let why = "its disk is under its reserve";
                return Err(conflict(format!("n{} takes no replicas: {why}", request.to_node)));
            }
            if shard.replicas.iter().any(|replica| replica.node == request.to_node) {
                return Err(conflict(format!(
                    "n{} already holds a replica of s{}",
                    request.to_node, request.shard
                )));
            }
            operations::check_move(&records.map, request.shard, request.from_node, request.to_node)
                .map_err(conflict)?;
            let moves = vec![v1::PlannedMove {
                shard: request.shard,
                from_node: request.from_node,
                to_node: request.to_node,
                bytes: shard_bytes,
            }];
            let spec =
                OperationSpec { kind: OperationKind::Move, moves, ..OperationSpec::default() };
            operations::begin(records, spec, now_ms).map_err(conflict)
        });
        let operation = Some(started.await?);
        encode(&v1::MoveReplicaResponse { operation })
    }

    pub(super) async fn handle_node_state(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetNodeStateRequest = decode(bytes)?;
        let (now, now_ms) = (Instant::now(), self.records.now_ms());
        let observed = self.observed.lock().clone();
        let is_reachable = |node| self.nodes.commands.has_contact_with(NodeId(node));
        let mut node = v1::Node::default();
        let mut started = None;
        let changed = self.records.change_or_refuse(|records| {
            match request.state() {
                NodeState::Decommissioning => decommission(records, request.node, &observed, now)?,
                _ => set_node_state(records, &request, is_reachable)?,
            }
            schedule(records, &observed, now, now_ms);
            node = find_node(records, request.node).cloned().unwrap_or_default();
            started = records.operations.active().find(|it| it.node == request.node).cloned();
            Ok(true)
        });
        let records = changed.await?;
        self.publisher.publish(&records.map).await;
        encode(&v1::SetNodeStateResponse { node: Some(node), operation: started })
    }

    pub(super) async fn handle_control(
        &self,
        bytes: Bytes,
        request_id: u64,
    ) -> Result<Bytes, Fault> {
        let request: v1::ControlOperationRequest = decode(bytes)?;
        let job = self.control_job(&request).await?;
        if job.is_some() {
            return encode(&v1::ControlOperationResponse { operation: None, job });
        }
        let now_ms = self.records.now_ms();
        let changed = self.change_once(request_id, |records| control(records, &request, now_ms));
        let operation = Some(changed.await?);
        encode(&v1::ControlOperationResponse { operation, job: None })
    }

    pub(super) async fn handle_balancing(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetBalancingRequest = decode(bytes)?;
        if request.moves_at_a_time == Some(0) || request.down_after_ms.is_some_and(|ms| ms < 10_000)
        {
            let why = "allow at least one move at a time, and 10 s before a node counts as lost";
            return Err(invalid(why));
        }
        if request.split_bytes == Some(0) || request.split_load == Some(0) {
            let why = "size and load thresholds of automatic splits must be above 0";
            return Err(invalid(why));
        }
        if request.split_pause_ms.is_some_and(|ms| ms > reshape::PAUSE_MAX_MS) {
            let why = "the pause between splits or merges on a node must be at most 10 s";
            return Err(invalid(why));
        }
        if request.disk_fill_max.is_some_and(|fill| !(1..=1_000).contains(&fill)) {
            let why = "the disk fill limit must be above 0 and at most 100 %";
            return Err(invalid(why));
        }
        let changed = self.records.change_or_refuse(|records| {
            let operations = &mut records.operations;
            operations.balancing_off = request.automatic.map_or(operations.balancing_off, |on| !on);
            operations.moves_at_a_time =
                request.moves_at_a_time.unwrap_or(operations.moves_at_a_time);
            operations.down_after_ms = request.down_after_ms.unwrap_or(operations.down_after_ms);
            operations.disk_fill_max = request.disk_fill_max.unwrap_or(operations.disk_fill_max);
            operations.threshold = request.threshold.unwrap_or(operations.threshold);
            operations.split_bytes = request.split_bytes.unwrap_or(operations.split_bytes);
            operations.split_load = request.split_load.unwrap_or(operations.split_load);
            operations.split_pause_ms = request.split_pause_ms.or(operations.split_pause_ms);
            Ok(true)
        });
        let records = changed.await?;
        let observed = self.observed.lock().clone();
        let balancing = Some(balancer_status(&records, &observed, Instant::now()));
        encode(&v1::SetBalancingResponse { balancing })
    }

    pub(super) async fn handle_node_weight(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetNodeWeightRequest = decode(bytes)?;
        let weight = request.weight.unwrap_or_default();
        check_weight(&weight)?;
        let changed = self.records.change_or_refuse(|records| {
            let node = records.map.nodes.iter_mut().find(|node| node.id == weight.node);
            let node = node.ok_or_else(|| unknown_node(weight.node))?;
            Ok(std::mem::replace(&mut node.weight, weight.weight) != weight.weight)
        });
        let records = changed.await?;
        self.publisher.publish(&records.map).await;
        let node = find_node(&records, weight.node).cloned();
        encode(&v1::SetNodeWeightResponse { node })
    }

    pub(super) async fn handle_set_ring(
        &self,
        bytes: Bytes,
        request_id: u64,
    ) -> Result<Bytes, Fault> {
        let request: v1::SetRingRequest = decode(bytes)?;
        let action = RingAction::try_from(request.action);
        let action = action.map_err(|_| invalid("this release does not know the ring action"))?;
        let backups = match action {
            RingAction::Remove => self.controller.backup.backups_of(&request.ring).await?,
            RingAction::Set | RingAction::Create => Vec::new(),
        };
        let observed = self.observed.lock().clone();
        let mut response = v1::SetRingResponse::default();
        let changed = self.records.change_or_refuse(|records| {
            let before = records.map.rings.clone();
            let set = match action {
                RingAction::Set => ring::set_layout(records, &observed, &request, Instant::now()),
                RingAction::Create => ring::create(records, &observed, &request),
                // The caller may retry after a lost reply.
                RingAction::Remove if records.operations.find_request(request_id).is_some() => {
                    return Ok(false);
                }
                RingAction::Remove => {
                    records.operations.record_request(request_id, 0);
                    ring::remove(records, &request.ring, &backups)
                }
            };
            response = set.map_err(planner_fault)?;
            Ok(!request.validate_only && before != records.map.rings)
        });
        let records = changed.await?;
        if !request.validate_only {
            self.publisher.publish(&records.map).await;
        }
        encode(&response)
    }

    /// Applies `change` to the records and returns the operation that it names. Deduplicates by
    /// `request`, since the caller may retry after a lost reply.
    pub(crate) async fn change_once(
        &self,
        request: u64,
        mut change: impl FnMut(&mut RecordSet) -> Result<u64, Fault> + Send,
    ) -> Result<v1::ClusterOperation, Fault> {
        let mut id = 0;
        let changed = self.records.change_or_refuse(|records| {
            if let Some(existing) = records.operations.find_request(request) {
                id = existing;
                return Ok(false);
            }
            id = change(records)?;
            records.operations.record_request(request, id);
            Ok(true)
        });
        let records = changed.await?;
        self.controller.failpoints.at(Failpoint::OperationRecorded, 0, 0).await;
        self.publisher.publish(&records.map).await;
        let operation = records.operations.find(id).cloned();
        operation.ok_or_else(|| Fault::new(Reason::Internal, "the operation is not recorded"))
    }
}

fn unknown_node(id: u64) -> Fault {
    Fault::new(Reason::UnknownNode, format!("there is no n{id}"))
}

/// Checks that a weight fits 16 bits, which lets shares be compared exactly.
fn check_weight(weight: &v1::NodeWeight) -> Result<(), Fault> {
    match weight.weight {
        1..=0xffff => Ok(()),
        _ => Err(invalid("weight must be between 0.001 and 65.535")),
    }
}

fn find_node(records: &RecordSet, id: u64) -> Option<&v1::Node> {
    records.map.nodes.iter().find(|node| node.id == id)
}

/// Records a node's new state if the transition is allowed.
fn set_node_state(
    records: &mut RecordSet,
    request: &v1::SetNodeStateRequest,
    is_reachable: impl Fn(u64) -> bool,
) -> Result<(), Fault> {
    use NodeState::{Active, Decommissioned, Decommissioning, Draining, Gone};
    let id = request.node;
    if matches!(request.state(), Active | Draining) {
        scale::check_return(records, id).map_err(conflict)?;
    }
    let index = records.map.nodes.iter().position(|node| node.id == id);
    let index = index.ok_or_else(|| unknown_node(id))?;
    match (records.map.nodes[index].state(), request.state()) {
        (Gone, wanted) if wanted != Gone => {
            return Err(conflict(format!(
                "n{id} is gone for good: restart it with an empty data directory"
            )));
        }
        (_, Active | Draining | Decommissioning) => {}
        (Decommissioned, Gone) => {}
        (_, Gone) if is_reachable(id) => {
            return Err(conflict(format!("n{id} is reachable: decommission it instead")));
        }
        (Gone, Gone) => {}
        (_, Gone) => {
            let ids = records.map.nodes.iter().map(|node| node.id);
            let silent = ids.filter(|id| !is_reachable(*id)).collect();
            if let Some(why) = why_needed(&records.map, id, &silent) {
                return Err(conflict(why));
            }
        }
        (_, other) => {
            let why = format!("node state cannot be set to {}", other.as_str_name());
            return Err(invalid(why));
        }
    }
    let node = &mut records.map.nodes[index];
    let is_emptied = node.state() == Decommissioned && request.state() == Decommissioning;
    if !is_emptied {
        node.state = request.state;
    }
    if matches!(request.state(), Active | Draining) {
        let decommissions = records.operations.list.iter_mut().filter(|operation| {
            is_active(operation)
                && operation.node == id
                && operation.kind() == OperationKind::Decommission
        });
        decommissions.for_each(|operation| operation.cancelling = true);
    }
    Ok(())
}

/// Records that a node is decommissioning, unless the other nodes cannot take its replicas.
fn decommission(
    records: &mut RecordSet,
    id: u64,
    observed: &ObservedState,
    now: Instant,
) -> Result<(), Fault> {
    let request = v1::SetNodeStateRequest { node: id, state: NodeState::Decommissioning.into() };
    set_node_state(records, &request, |_| true)?;
    for ring in records.rings_on(id) {
        let plan = make_plan(records, ring, observed, Goal::Repair, now);
        // A plan has no place on a node that is still copying the shard. The decommission waits.
        let mut replicas = records.map.shards.iter().flat_map(|shard| &shard.replicas);
        let awaits_copies = planning::replaces_single_node(&records.map)
            && replicas.any(|replica| replica.becomes_voter && replica.node != id)
            && !plan.stalls.iter().any(|stall| matches!(stall, Stall::DisksFull { .. }));
        let stays = |stall: &Stall| matches!(stall, Stall::NotEmptied { node, .. } if node.0 == id);
        if !awaits_copies && plan.stalls.iter().any(stays) {
            let why = stalls_of(&records.map, ring, &plan).join("; ");
            return Err(conflict(format!("n{id} can't be emptied: {why}")));
        }
    }
    Ok(())
}

/// Starts the operation that undoes a finished one.
fn begin_undo(
    records: &mut RecordSet,
    found: &v1::ClusterOperation,
    now_ms: u64,
) -> Result<u64, Fault> {
    if is_active(found) {
        let why = format!("operation {} is in progress: cancel it first", found.id);
        return Err(conflict(why));
    }
    if found.split.is_some() || found.merge.is_some() {
        records.operations.balancing_off = true;
        return reshape_records::begin_undo(records, found, now_ms).map_err(conflict);
    }
    let spec = operations::reversed(found);
    if spec.moves.is_empty() {
        let why = match found.moves_done > 0 {
            true => "cannot be undone: a later operation has moved replicas",
            false => "moved nothing",
        };
        return Err(conflict(format!("operation {} {why}", found.id)));
    }
    // Otherwise the balancer would redo the moves.
    records.operations.balancing_off = true;
    operations::begin(records, spec, now_ms).map_err(conflict)
}

pub(crate) fn control(
    records: &mut RecordSet,
    request: &v1::ControlOperationRequest,
    now_ms: u64,
) -> Result<u64, Fault> {
    let undo = request.control() == OperationControl::Undo;
    let list = &records.operations.list;
    let is_match = |operation: &&v1::ClusterOperation| match request.id {
        0 => is_active(operation) != undo,
        id => operation.id == id,
    };
    let found = match undo {
        true => list.iter().rev().find(is_match),
        false => list.iter().find(is_match),
    };
    let Some(found) = found.cloned() else {
        return Err(conflict(match request.id {
            0 => "no operation that this applies to".to_owned(),
            id => format!("there is no operation {id}, or it has left the history"),
        }));
    };
    let ended = || conflict(format!("operation {} has ended", found.id));
    let state = match request.control() {
        OperationControl::Undo => return begin_undo(records, &found, now_ms),
        _ if !is_active(&found) => return Err(ended()),
        OperationControl::Pause => OperationState::Paused,
        OperationControl::Resume | OperationControl::Cancel => OperationState::Running,
        OperationControl::Unspecified => {
            return Err(invalid("no control action given"));
        }
    };
    if found.kind() == OperationKind::Decommission && request.control() == OperationControl::Cancel
    {
        // Otherwise the operation would restart. The same holds for balancing below.
        let nodes = records
            .map
            .nodes
            .iter_mut()
            .filter(|node| node.id == found.node && node.state() == NodeState::Decommissioning);
        nodes.for_each(|node| node.state = NodeState::Active.into());
    }
    if found.kind() == OperationKind::Balance && request.control() == OperationControl::Cancel {
        records.operations.balancing_off = true;
    }
    if request.control() == OperationControl::Cancel && merge_step::is_committed(&found) {
        let why = format!("operation {} can no longer be cancelled", found.id);
        return Err(conflict(why));
    }
    let list = &mut records.operations.list;
    let operation = list.iter_mut().find(|operation| operation.id == found.id);
    let operation = operation.ok_or_else(ended)?;
    operation.state = state.into();
    operation.cancelling |= request.control() == OperationControl::Cancel;
    Ok(found.id)
}

#[cfg(test)]
mod tests;
