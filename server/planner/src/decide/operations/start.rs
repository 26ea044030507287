//! Chooses which pending moves start, and records their start in the map.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::limits::REPLICAS_MAX;
use coracle_proto::{peer, v1};
use coracle_storage_env::Mutant;
use v1::{NodeState, OperationKind, OperationState};

use super::room::Room;
use super::{MOVES_PER_NODE, REPLICAS_AT_REST_MAX, Reachability, check_move, is_urgent, priority};
use crate::observed::has_majority;
use crate::record_set::RecordSet;

/// Starts moves up to the concurrency limit: repairs first, then older operations.
pub(super) fn start_moves(records: &mut RecordSet, reach: &Reachability) {
    let mut slots = crate::size::moves_at_a_time(records) as usize;
    let mut inbound: BTreeMap<u64, usize> = BTreeMap::new();
    // A shard's voters change one at a time, and never during a split or merge.
    let shards = records.map.shards.iter().map(|shard| shard.id);
    let mut moving: BTreeSet<u64> =
        shards.filter(|shard| records.operations.is_reshape_locked(*shard)).collect();
    for step in records.operations.running_moves() {
        moving.insert(step.shard);
        if reach.can_proceed(&records.map, step) {
            *inbound.entry(step.to_node).or_default() += 1;
            slots = slots.saturating_sub(1);
        }
    }
    if slots == 0 {
        return;
    }
    let mut room = Room::new(records, reach);
    let mut list = std::mem::take(&mut records.operations.list);
    for (kind, step) in pending_moves(&mut list, &records.map) {
        if slots == 0 {
            break;
        }
        let count = inbound.entry(step.to_node).or_default();
        let full = step.to_node != 0 && *count >= MOVES_PER_NODE;
        if full || reach.is_briefly_down(step.to_node) || moving.contains(&step.shard) {
            // Under a layout, a shard's moves are safe only in their planned order.
            moving.extend((!records.map.rings.is_empty()).then_some(step.shard));
            continue;
        }
        let shard = records.map.shards.iter().find(|shard| shard.id == step.shard);
        if shard.is_some_and(|shard| !has_majority(shard, &reach.unreachable)) {
            moving.insert(step.shard);
            if is_urgent(kind) {
                // Replanned once the shard has a quorum, so that other repairs need not wait.
                step.state = OperationState::Cancelled.into();
                step.message = format!("no majority of s{} answers", step.shard);
            }
            continue;
        }
        // A repair removes what is broken, and preempts a move that waits here.
        let is_repair = kind == OperationKind::Repair;
        if !is_repair && shard.is_some_and(|shard| !reach.can_spare(shard, step)) {
            moving.insert(step.shard);
            continue;
        }
        if reach.cut_off.contains(&step.shard) {
            // These moves use no slots, and would all run at once when the link returns.
            continue;
        }
        let fits = shard.map_or(Ok(true), |shard| room.admits(kind, shard, step));
        match fits.and_then(|fits| Ok(fits && start_move(records, step, reach)?)) {
            Ok(true) => {
                room.add(step.shard, step.from_node, step.to_node);
                (slots, *count) = (slots - 1, *count + 1);
                moving.insert(step.shard);
                step.state = OperationState::Running.into();
            }
            Ok(false) => drop(moving.insert(step.shard)),
            Err(why) => {
                step.message = why;
                step.state = OperationState::Failed.into();
            }
        }
    }
    records.operations.list = list;
}

/// Returns the pending moves of running operations, in the order in which they may start.
fn pending_moves<'a>(
    list: &'a mut [v1::ClusterOperation],
    map: &v1::ShardMap,
) -> Vec<(OperationKind, &'a mut v1::OperationMove)> {
    let running = list.iter_mut().filter(|op| op.state() == OperationState::Running);
    let steps = running.flat_map(|operation| {
        let kind = operation.kind();
        operation.moves.iter_mut().map(move |step| (kind, step))
    });
    let mut steps: Vec<_> =
        steps.filter(|(_, step)| step.state() == OperationState::Pending).collect();
    let even = with_even_voters(map);
    steps.sort_by_key(|(kind, step)| {
        (priority(*kind), step.from_replica != 0 || !even.contains(&step.shard))
    });
    steps
}

/// Returns the shards with an even number of voters, which get their next voter first. Two voters
/// must both be up, so a growing one-node cluster should leave that state quickly.
fn with_even_voters(map: &v1::ShardMap) -> BTreeSet<u64> {
    let voters = |shard: &v1::Shard| {
        shard.replicas.iter().filter(|it| it.role() == v1::ReplicaRole::Voter).count()
    };
    let even = map.shards.iter().filter(|shard| voters(shard).is_multiple_of(2));
    even.map(|shard| shard.id).collect()
}

/// Records the start of a move. Returns false if it must wait, and an error if it can never start.
fn start_move(
    records: &mut RecordSet,
    step: &mut v1::OperationMove,
    reach: &Reachability,
) -> Result<bool, String> {
    if let Some(why) = reach.ineligible.get(&step.to_node) {
        return Err(format!("n{} {why}", step.to_node));
    }
    if !Mutant::RepairsAbroad.enabled() && !Mutant::PlansByDefaultLayout.enabled() {
        check_move(&records.map, step.shard, step.from_node, step.to_node)?;
    }
    let on_target = |leaving: &peer::LeavingReplica| {
        leaving.shard == step.shard && leaving.node == step.to_node
    };
    let target_is_active = records.map.nodes.iter().any(|node| {
        node.id == step.to_node
            && matches!(node.state(), NodeState::Active | NodeState::Unspecified)
    });
    let target_has_leaving = records.leaving.iter().any(on_target);
    let shard = records.map.shards.iter_mut().find(|shard| shard.id == step.shard);
    let shard = shard.ok_or_else(|| format!("there is no shard s{} any more", step.shard))?;
    if step.from_replica != 0 && shard.replicas.iter().all(|r| r.id != step.from_replica) {
        return Err(format!("the replica on n{} is already gone", step.from_node));
    }
    let is_changing = |replica: &v1::Replica| replica.becomes_voter || replica.goes;
    if shard.forming || shard.replicas.iter().any(is_changing) || target_has_leaving {
        return Ok(false);
    }
    if step.to_node == 0 {
        let outgoing = shard.replicas.iter_mut().find(|replica| replica.id == step.from_replica);
        outgoing.ok_or("the replica is already gone")?.goes = true;
    } else {
        if !target_is_active {
            return Err(format!("n{} takes no replicas", step.to_node));
        }
        let is_full = shard.replicas.len() > REPLICAS_AT_REST_MAX;
        let existing = shard.replicas.iter_mut().find(|replica| replica.node == step.to_node);
        let id = existing.as_ref().map_or(records.ids.next_replica, |replica| replica.id);
        let incoming = v1::Replica {
            id,
            node: step.to_node,
            role: v1::ReplicaRole::Learner.into(),
            joining: true,
            becomes_voter: true,
            replaces: step.from_replica,
            goes: false,
        };
        match existing {
            // A read replica already has the data: promote it. A new read replica may be added
            // later.
            Some(replica) if replica.role() == v1::ReplicaRole::Learner && !replica.joining => {
                *replica = incoming;
            }
            Some(_) => {
                let (node, shard) = (step.to_node, step.shard);
                return Err(format!("n{node} already holds a replica of s{shard}"));
            }
            None if is_full => {
                return Err(format!(
                    "s{} already has the maximum of {REPLICAS_MAX} replicas",
                    shard.id
                ));
            }
            None => {
                shard.replicas.push(incoming);
                records.ids.next_replica += 1;
            }
        }
        step.to_replica = id;
    }
    step.attempts += 1;
    step.message.clear();
    Ok(true)
}
