//! Applies an operator's bounds of the size, and keeps excluded nodes out of service.

use std::collections::BTreeSet;

use coracle_proto::limits::NODES_MAX;
use coracle_proto::peer::ScaleRecord;
use coracle_proto::reason::Reason;
use coracle_proto::v1;

use super::slots::{self, Members, TOLERANCE_DIVISOR};
use super::{Inputs, decide_region, membership, shrink};
use crate::record_set::RecordSet;

type Refusal = (Reason, String);

/// Records the bounds of a region's size and takes the first step, or refuses them.
pub fn set_size(
    records: &mut RecordSet,
    request: &v1::SetScaleRequest,
    inputs: Inputs<'_>,
) -> Result<v1::SetScaleResponse, Refusal> {
    let (region, min, max) = (region_of(records, &request.region)?, request.min, request.max);
    let (map, scales) = (&records.map, &records.operations.scales);
    let has_node_there = |it: &ScaleRecord| membership::regions(map, it).contains(region.as_str());
    let at = scales.iter().position(|it| it.region == region);
    let at = at.or_else(|| scales.iter().position(has_node_there));
    let known = at.map(|at| records.operations.scales.remove(at));
    if (min, max) == (0, 0) {
        return Ok(v1::SetScaleResponse::default());
    }
    if min == 0 || min > max || max as usize > NODES_MAX {
        let why = format!("a size is 1 to {NODES_MAX} nodes, and --min is at most --max");
        return Err((Reason::InvalidArgument, why));
    }
    let mut scale = known.unwrap_or_else(|| ScaleRecord { region, ..Default::default() });
    slots::record(records, &mut scale, inputs);
    let members = Members::of(records, &scale, inputs);
    if at.is_none() || max < scale.target {
        members.check_slots().map_err(|why| (Reason::Conflict, why))?;
    }
    if at.is_none() {
        (scale.target, scale.wanted) = (members.end(), members.end());
    }
    // With a node down, a plan says little. The decision then waits for that node.
    if max < scale.target.min(members.end()) && members.all.iter().all(|it| it.is_up) {
        shrink::check_plan(records, &members, max, inputs)
            .map_err(|why| (Reason::Conflict, why))?;
    }
    let (mut warnings, wanted) = (Vec::new(), scale.wanted);
    let change = wanted.clamp(min, max).abs_diff(wanted);
    if change > 0 && change <= wanted / TOLERANCE_DIVISOR {
        warnings.push("an autoscaler may ignore a change of a tenth or less".to_owned());
    }
    if records.operations.balancing_off && max > wanted {
        warnings
            .push("balancing is off, so new nodes stay empty: see coracle rebalance".to_owned());
    }
    (scale.min, scale.max) = (min, max);
    let status = decide_region(records, &mut scale, inputs).status;
    records.operations.scales.push(scale);
    let size = status.target.min(max);
    let leaving = members.all.iter().filter(|it| it.is_beyond(size)).map(|it| it.id).collect();
    Ok(v1::SetScaleResponse { scale: Some(status), leaving, warnings })
}

/// Returns the region that a request means.
fn region_of(records: &RecordSet, named: &str) -> Result<String, Refusal> {
    let has_size = records.operations.scales.iter().any(|it| it.region == named);
    let nodes = records.map.nodes.iter().filter(|node| !membership::is_removed(node));
    let regions: BTreeSet<&str> = nodes.map(|node| node.region.as_str()).collect();
    match regions.first() {
        _ if has_size || regions.contains(named) => Ok(named.to_owned()),
        Some(only) if named.is_empty() && regions.len() == 1 => Ok((*only).to_owned()),
        _ => {
            let why = "each region has its own size: pass --region with one of coracle region ls";
            Err((Reason::InvalidArgument, why.to_owned()))
        }
    }
}

/// Refuses to put a node back into service whose machine an autoscaler may remove at any time.
pub fn check_return(records: &RecordSet, node: u64) -> Result<(), String> {
    let is_excluded = |it: &ScaleRecord| membership::slot_of(it, node) >= Some(it.wanted);
    match records.operations.scales.iter().any(is_excluded) {
        true => Err(format!("the slot of n{node} is not wanted: grow with coracle scale to")),
        false => Ok(()),
    }
}
