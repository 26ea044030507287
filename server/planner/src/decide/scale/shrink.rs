//! Checks whether a region can do with fewer nodes, by a trial plan.

use std::collections::BTreeSet;

use coracle_proto::layout;
use coracle_proto::shard_map::ShardId;
use coracle_proto::survival::Survival;
use coracle_proto::v1::NodeState;

use super::Inputs;
use super::slots::Members;
use crate::decide::planning::make_plan;
use crate::placement::model::{Goal, Stall};
use crate::record_set::{RecordSet, is_voter};

/// Checks that nothing else goes on. Only an automatic step waits for that.
pub(super) fn check_quiet(
    records: &RecordSet,
    members: &Members,
    inputs: Inputs<'_>,
) -> Result<(), String> {
    let in_service = records.map.nodes.iter().filter(|node| node.state() == NodeState::Active);
    let versions: BTreeSet<&str> = in_service.map(|node| node.version.as_str()).collect();
    let cause = if records.operations.active().next().is_some() {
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
    if members.has_lost_below(size) || !inputs.observed.is_stable(records, inputs.now) {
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
    let shares = layout::of(&records.map).iter().filter(|it| regions.contains(it.region.as_str()));
    let copies = shares.map(|it| it.voters + it.read_replicas).max().unwrap_or(0);
    if size < copies {
        return Err(format!("the layout needs {copies} nodes in this region: see coracle ring ls"));
    }
    let leaves = |node: u64| leaving.iter().any(|it| it.id == node);
    let mut trial = records.clone();
    for node in trial.map.nodes.iter_mut().filter(|node| leaves(node.id)) {
        node.state = NodeState::Decommissioning.into();
    }
    let plan = make_plan(&trial, inputs.observed, Goal::Repair, inputs.now);
    let is_stuck =
        |stall: &Stall| matches!(stall, Stall::NotEmptied { node, .. } if leaves(node.0));
    if plan.stalls.iter().any(is_stuck) {
        let why: Vec<String> = plan.stalls.iter().map(ToString::to_string).collect();
        return Err(format!("{size} nodes cannot take the replicas: {}", why.join("; ")));
    }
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
