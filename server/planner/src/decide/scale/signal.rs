//! Computes the size that a node passes on to its autoscaler.

use coracle_proto::peer::ScaleQuery;
use coracle_proto::v1;

use super::slots::Members;
use super::{Inputs, membership};
use crate::record_set::RecordSet;

/// Returns the wanted and the target number for a node's autoscaler, under the node's region. Fails
/// unless the number is known to include every node of that autoscaler that may hold a replica.
pub fn signal(
    records: &RecordSet,
    query: ScaleQuery,
    inputs: Inputs<'_>,
) -> Result<v1::Scale, String> {
    let node = records.map.nodes.iter().find(|node| node.id == query.node);
    let node = node.ok_or_else(|| format!("there is no n{}", query.node))?;
    let (wanted, target) = match membership::size_of(records, node.id) {
        Some(scale) => {
            Members::of(records, scale, inputs).check_doubts(scale.wanted)?;
            (scale.wanted, scale.target)
        }
        None => {
            let size = slots_in_use(records, node, query.default_nodes, inputs)?;
            (size, size)
        }
    };
    Ok(v1::Scale { region: node.region.clone(), wanted, target, ..Default::default() })
}

/// Returns the number of slots that a region without a size uses, but at least `least`.
fn slots_in_use(
    records: &RecordSet,
    asking: &v1::Node,
    least: u32,
    inputs: Inputs<'_>,
) -> Result<u32, String> {
    let advice = "run coracle scale to, or coracle scale auto";
    for scale in &records.operations.scales {
        if membership::doubtful(records, scale, inputs).iter().any(|it| it.id == asking.id) {
            Members::of(records, scale, inputs).check_slots()?;
        }
    }
    let mut nodes = membership::live_nodes(records, inputs);
    nodes.retain(|node| membership::size_of(records, node.id).is_none());
    if least == 0 || nodes.iter().all(|node| node.id != asking.id) {
        return Err(format!("no size is set: {advice}"));
    }
    let end = |node: &v1::Node| Some(inputs.observed.scale.slots.get(&node.id)?.saturating_add(1));
    let own = nodes.iter().filter(|node| node.region == asking.region);
    let size = own.filter_map(|node| end(node)).fold(least, u32::max);
    // Nothing records which machines belong together, and a rollout may be renaming their region.
    match nodes.iter().find(|node| end(node).is_none_or(|end| end > size)) {
        Some(node) => {
            Err(format!("no size is set, and {size} slots may exclude n{}: {advice}", node.id))
        }
        None => Ok(size),
    }
}
