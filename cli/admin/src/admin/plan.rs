//! Formats rebalance plans as text, and parses their JSON. `rebalance apply` reads the output of
//! `rebalance plan -o json`.

use std::collections::BTreeMap;

use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, bytes, duration, plural, render};
use coracle_client::admin::{Plan, PlannedMove, PlannedNode};
use coracle_client::{ClusterMap, NodeId};
use serde::Deserialize;

/// The `kind` field of a plan's JSON document.
pub const KIND: &str = "RebalancePlan";

/// Maximum number of moves listed individually. Larger plans are summarized by node pair, except
/// with `-o wide`.
const MOVES_SHOWN: usize = 12;

/// The envelope of a JSON document, for parsing.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    kind: String,
    #[serde(flatten)]
    content: serde_json::Map<String, serde_json::Value>,
}

const NODE_COLUMNS: &[Column<PlannedNode>] = &[
    Column::text("NODE", |node| format!("n{}", node.node)),
    Column::number("REPLICAS", |node| {
        change(node.replicas_before, node.replicas_after, u32::to_string)
    }),
    Column::number("LEADERS", |node| {
        change(node.leaders_before, node.leaders_after, u32::to_string)
    }),
    Column::number("DATA", |node| change(node.bytes_before, node.bytes_after, |size| bytes(*size))),
    Column::number("KEYS/S", |node| change(node.load_before, node.load_after, u64::to_string)),
];

fn change<T: PartialEq>(before: T, after: T, text: impl Fn(&T) -> String) -> String {
    match before == after {
        true => text(&before),
        false => format!("{} → {}", text(&before), text(&after)),
    }
}

/// Parses a plan's JSON document.
pub fn parse(text: &[u8]) -> Result<Plan, Failure> {
    let invalid = |why: String| {
        Failure::usage(format!("invalid plan: {why}"))
            .next("create one with: coracle rebalance plan -o json >plan.json")
    };
    let read = serde_json::from_slice::<Document>(text);
    let document = read.map_err(|error| invalid(error.to_string()))?;
    if document.kind != KIND {
        return Err(invalid(format!("it is a {}", document.kind)));
    }
    let content = serde_json::Value::Object(document.content);
    serde_json::from_value(content).map_err(|error| invalid(error.to_string()))
}

/// Returns the plan without removed nodes that hold no replicas.
pub fn without_removed_nodes(plan: &Plan, map: &ClusterMap) -> Plan {
    let mut plan = plan.clone();
    plan.nodes.retain(|planned| {
        planned.replicas_before + planned.replicas_after > 0
            || map.node(planned.node).is_none_or(|node| !node.state.has_left())
    });
    plan
}

/// Formats a plan as text.
pub fn text(plan: &Plan, wide: bool) -> String {
    let mut lines = vec![heading(plan)];
    if wide || plan.moves.len() <= MOVES_SHOWN {
        lines.extend(plan.moves.iter().map(move_line));
    } else {
        lines.extend(moves_by_node_pair(plan));
    }
    let transfers = plan.transfers.iter().take(if wide { usize::MAX } else { MOVES_SHOWN });
    lines.extend(transfers.map(|transfer| {
        let route = route(transfer.from, transfer.to);
        format!("  shard {:<5} {route}  leadership", transfer.shard.0)
    }));
    let more = plan.transfers.len().saturating_sub(MOVES_SHOWN);
    if !wide && more > 0 {
        lines.push(format!("  and {more} more leadership transfers: -o wide"));
    }
    if !plan.is_empty() && !plan.nodes.is_empty() {
        lines.push(String::new());
        lines.push(render(NODE_COLUMNS, &plan.nodes, wide, true).trim_end().to_owned());
    }
    lines.extend(plan.stalled.iter().map(|why| format!("! stalled: {why}")));
    lines.join("\n")
}

fn heading(plan: &Plan) -> String {
    let epoch = plan.epoch;
    if plan.is_empty() {
        return match plan.stalled.is_empty() {
            true => format!("Nothing to move: replicas are balanced (map epoch {epoch})"),
            false => format!("Nothing can be moved (map epoch {epoch})"),
        };
    }
    let moves = plural(plan.moves.len(), "replica move", "replica moves");
    let min = match plan.moves.len() as u32 > plan.moves_min {
        true => format!(" (at least {} are needed)", plan.moves_min),
        false => String::new(),
    };
    let leaders = plural(plan.transfers.len(), "leader move", "leader moves");
    let (size, time) = (bytes(plan.bytes), duration(plan.estimate));
    let spread = match (spread(plan, |it| it.replicas_before), spread(plan, |it| it.replicas_after))
    {
        (Some(before), Some(after)) => format!("; spread {before} % → {after} %"),
        _ => String::new(),
    };
    format!("Plan for map epoch {epoch}: {moves}{min}, {leaders}, {size}, about {time}{spread}")
}

fn move_line(planned: &PlannedMove) -> String {
    format!(
        "  shard {:<5} {}  {}",
        planned.shard.0,
        route(planned.from, planned.to),
        bytes(planned.bytes)
    )
}

fn route(from: Option<NodeId>, to: Option<NodeId>) -> String {
    match (from, to) {
        (Some(from), Some(to)) => format!("n{from} → n{to}"),
        (None, Some(to)) => format!("new on n{to}"),
        (Some(from), None) => format!("off n{from}"),
        (None, None) => "nowhere".to_owned(),
    }
}

/// Summarizes the moves by source and target node.
fn moves_by_node_pair(plan: &Plan) -> Vec<String> {
    let mut pairs: BTreeMap<(Option<NodeId>, Option<NodeId>), (usize, u64)> = BTreeMap::new();
    for planned in &plan.moves {
        let pair = pairs.entry((planned.from, planned.to)).or_default();
        *pair = (pair.0 + 1, pair.1 + planned.bytes);
    }
    let mut lines = Vec::new();
    for ((from, to), (count, size)) in pairs {
        let replicas = plural(count, "replica", "replicas");
        lines.push(format!("  {}  {replicas}  {}", route(from, to), bytes(size)));
    }
    lines.push("  to list every move: -o wide".to_owned());
    lines
}

/// Returns the difference between the largest and smallest count, as a percentage of the mean.
fn spread(plan: &Plan, count: impl Fn(&PlannedNode) -> u32) -> Option<u64> {
    let counts: Vec<u64> = plan.nodes.iter().map(|node| u64::from(count(node))).collect();
    let (min, max) = (*counts.iter().min()?, *counts.iter().max()?);
    let total: u64 = counts.iter().sum();
    (total > 0).then(|| (100 * (max - min) * counts.len() as u64).div_ceil(total))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_client::topology::NodeState;

    use super::super::health::tests::map;
    use super::*;

    #[test]
    fn removed_nodes_are_omitted_from_the_plan() {
        let mut map = map();
        map.nodes[3].state = NodeState::Gone;
        let node = |id, replicas| PlannedNode {
            node: NodeId(id),
            replicas_before: replicas,
            replicas_after: replicas,
            leaders_before: 0,
            leaders_after: 0,
            bytes_before: 0,
            bytes_after: 0,
            load_before: 0,
            load_after: 0,
        };
        let plan = Plan {
            cluster_id: String::new(),
            epoch: 1,
            moves: Vec::new(),
            transfers: Vec::new(),
            nodes: vec![node(1, 5), node(2, 5), node(4, 0), node(5, 0)],
            moves_min: 0,
            bytes: 0,
            estimate: Duration::ZERO,
            stalled: Vec::new(),
        };
        let left = without_removed_nodes(&plan, &map).nodes;
        assert_eq!(left.iter().map(|node| node.node.0).collect::<Vec<_>>(), [1, 2, 5]);
    }
}
