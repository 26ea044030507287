//! Checks whether a region can do with fewer nodes, by a trial plan for each of its rings.

use std::collections::BTreeSet;

use coracle_proto::layout;
use coracle_proto::shard_map::ShardId;
use coracle_proto::survival::Survival;
use coracle_proto::v1::NodeState;

use super::Inputs;
use super::slots::Members;
use crate::decide::planning::{make_plan, stalls_of};
use crate::placement::model::{Goal, PlacementPlan, Stall};
use crate::record_set::{RecordSet, is_voter};

/// Checks that nothing else goes on. Only an automatic step waits for that.
pub(super) fn check_quiet(
    records: &RecordSet,
    members: &Members,
    inputs: Inputs<'_>,
) -> Result<(), String> {
    let in_service = records.map.nodes.iter().filter(|node| node.state() == NodeState::Active);
    let versions: BTreeSet<&str> = in_service.map(|node| node.version.as_str()).collect();
    let is_busy = |ring: u64| !records.active_in(ring).is_empty();
    let cause = if members.rings(records).into_iter().any(is_busy) {
        "an operation"
    } else if inputs.has_job {
        "a backup or restore"
    } else if versions.len() > 1 {
        "an upgrade"
    } else if members.all.iter().any(|it| inputs.observed.full.contains(&it.id)) {
        "a full disk"
    } else if let Some(problem) = inputs.observed.scale.problem {
        return Err(format!("shrinking waits because of {problem}: see coracle doctor"));
    } else {
        return Ok(());
    };
    Err(format!("shrinking waits because of {cause}"))
}

/// Checks that the nodes from slot `size` on can be emptied now.
pub(super) fn check(
    records: &RecordSet,
    members: &Members,
    size: u32,
    inputs: Inputs<'_>,
) -> Result<(), String> {
    members.check_slots()?;
    // Growth that has brought no node yet can always be taken back.
    if members.end() <= size {
        return Ok(());
    }
    let is_stable = |ring: u64| inputs.observed.is_stable(records, ring, inputs.now);
    if members.has_lost_below(size) || !members.rings(records).into_iter().all(is_stable) {
        return Err("shrinking waits until all nodes and replicas work: see coracle doctor".into());
    }
    check_plan(records, members, size, inputs)
}

/// Checks that the slots below `size` keep every zone, every voter and the disk limits.
pub(super) fn check_plan(
    records: &RecordSet,
    members: &Members,
    size: u32,
    inputs: Inputs<'_>,
) -> Result<(), String> {
    let (leaving, staying): (Vec<_>, Vec<_>) =
        members.all.iter().partition(|it| it.is_beyond(size));
    if let Some(last) = leaving.iter().find(|it| staying.iter().all(|other| other.zone != it.zone))
    {
        return Err(format!("zone {} has no node in the first {size} slots", last.zone));
    }
    // The plan places only voters.
    let regions: BTreeSet<&str> =
        members.all.iter().map(|it| layout::region_of(&records.map, it.id)).collect();
    let shares = records.map.rings.iter().flat_map(|ring| &ring.regions);
    let shares = shares.filter(|it| regions.contains(it.region.as_str()));
    let copies = shares.map(|it| it.voters + it.read_replicas).max().unwrap_or(0);
    if size < copies {
        return Err(format!("the layout needs {copies} nodes in this region: see coracle ring ls"));
    }
    let leaves = |node: u64| leaving.iter().any(|it| it.id == node);
    let mut trial = records.clone();
    for node in trial.map.nodes.iter_mut().filter(|node| leaves(node.id)) {
        node.state = NodeState::Decommissioning.into();
    }
    let is_stuck =
        |stall: &Stall| matches!(stall, Stall::NotEmptied { node, .. } if leaves(node.0));
    let mut observed = inputs.observed.clone();
    for ring in members.rings(records) {
        let plan = make_plan(&trial, ring, &observed, Goal::Repair, inputs.now);
        if plan.stalls.iter().any(is_stuck) {
            let why = stalls_of(&records.map, ring, &plan).join("; ");
            return Err(format!("{size} nodes cannot take the replicas: {why}"));
        }
        check_zones(records, &plan, size)?;
        // The next ring gets only the space that this one leaves.
        for step in plan.moves() {
            if let Some(disk) = step.to.and_then(|node| observed.disks.get_mut(&node.0)) {
                disk.used = disk.used.saturating_add(step.bytes);
            }
        }
    }
    Ok(())
}

/// Checks that the shards that survive a zone still do after a plan.
fn check_zones(records: &RecordSet, plan: &PlacementPlan, size: u32) -> Result<(), String> {
    let zones = layout::zones(&records.map.nodes);
    let survives_zone = |nodes: &[u64]| Survival::of(nodes, &zones, |_| true, |_, _| true).zone;
    for shard in &records.map.shards {
        let Some(placed) = plan.placement.get(&ShardId(shard.id)) else { continue };
        let voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        let before: Vec<u64> = voters.map(|voter| voter.node).collect();
        let after: Vec<u64> = placed.voters.iter().map(|node| node.0).collect();
        if survives_zone(&before) && !survives_zone(&after) {
            return Err(format!("on {size} nodes, s{} would not survive a zone", shard.id));
        }
    }
    Ok(())
}
