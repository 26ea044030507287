//! Draws the hash ring as plain text of a given width. Arcs run clockwise from the top, each drawn
//! with its leader's letter. Replica placement and moves are listed below the ring. Performs no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::f64::consts::TAU;

use coracle_client::topology::{Node, NodeState, Replica, Shard};
use coracle_client::{ClusterMap, NodeId, ShardId};

/// Minimum width for the ring. Narrower output has only the table.
const RING_WIDTH_MIN: usize = 56;

/// Minimum width, needed by a line about a node or a move. Narrower terminals wrap lines.
const WIDTH_MIN: usize = 48;

/// Maximum width of the ring. A wider one adds no information.
const RING_WIDTH_MAX: usize = 72;

/// Ratio of a character's width to its height.
const ASPECT: f64 = 0.45;

/// Letters assigned to nodes in id order. Further nodes get `*`.
const LETTERS: &[u8] = b"123456789abcdefghijklmnopqrstuvwxyz";

/// Input of the drawing.
pub struct RingDiagram<'a> {
    /// The shard map.
    pub map: &'a ClusterMap,
    /// The leader of each shard that has one.
    pub leaders: &'a BTreeMap<ShardId, NodeId>,
    /// The reachable nodes.
    pub reachable: &'a BTreeSet<NodeId>,
}

/// Draws the ring in `width` columns (at least 48), without a trailing newline.
pub fn draw(ring: &RingDiagram<'_>, width: usize) -> String {
    let width = width.max(WIDTH_MIN);
    let mut lines = Vec::new();
    if width >= RING_WIDTH_MIN && !arcs(ring.map).is_empty() {
        lines.extend(circle(ring, width.min(RING_WIDTH_MAX)));
        lines.push(String::new());
    }
    lines.extend(legend(ring, width));
    lines.push(String::new());
    lines.extend(table(ring, width));
    let moves = moves(ring.map);
    if !moves.is_empty() {
        lines.push(String::new());
        lines.extend(moves);
    }
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

/// Returns the data shards in ring order.
fn arcs(map: &ClusterMap) -> Vec<&Shard> {
    let mut arcs: Vec<&Shard> = map.shards.iter().filter(|shard| shard.id != ShardId(0)).collect();
    arcs.sort_by_key(|shard| shard.start);
    arcs
}

/// Converts a position to a fraction of the ring, whose size is 2^64.
fn ring_fraction(position: u64) -> f64 {
    position as f64 / (u64::MAX as f64 + 1.0)
}

/// Returns the nodes to list, omitting removed nodes that hold no replicas.
fn listed_nodes(map: &ClusterMap) -> Vec<&Node> {
    let has_replicas = |node: &Node| {
        map.shards.iter().any(|shard| shard.replicas.iter().any(|replica| replica.node == node.id))
    };
    let mut nodes: Vec<&Node> =
        map.nodes.iter().filter(|node| !node.state.has_left() || has_replicas(node)).collect();
    nodes.sort_by_key(|node| node.id);
    nodes
}

fn letter(map: &ClusterMap, node: NodeId) -> char {
    let mut ids: Vec<NodeId> = map.nodes.iter().map(|node| node.id).collect();
    ids.sort_unstable();
    let at = ids.iter().position(|id| *id == node);
    at.and_then(|at| LETTERS.get(at)).map_or('*', |letter| char::from(*letter))
}

struct Canvas {
    cells: Vec<Vec<char>>,
}

impl Canvas {
    fn put(&mut self, column: i64, row: i64, char: char) {
        let cell = usize::try_from(row).ok().and_then(|row| self.cells.get_mut(row));
        let cell = usize::try_from(column).ok().and_then(|column| cell?.get_mut(column));
        if let Some(cell) = cell {
            *cell = char;
        }
    }

    /// Writes `text`, unless it would touch other content.
    fn write(&mut self, column: i64, row: i64, text: &str) {
        let (Ok(row), Ok(column)) = (usize::try_from(row), usize::try_from(column)) else {
            return;
        };
        let length = text.chars().count();
        let around = column.saturating_sub(1)..column + length + 1;
        let Some(cells) = self.cells.get_mut(row) else {
            return;
        };
        let is_free = |at: usize| cells.get(at).is_none_or(|cell| *cell == ' ');
        if column + length > cells.len() || !around.clone().all(is_free) {
            return;
        }
        cells[column..column + length].iter_mut().zip(text.chars()).for_each(|(cell, char)| {
            *cell = char;
        });
    }
}

fn circle(ring: &RingDiagram<'_>, width: usize) -> Vec<String> {
    let arcs = arcs(ring.map);
    let label_width = arcs.iter().map(|shard| shard.id.to_string().len()).max().unwrap_or(1) + 2;
    // Leave space for a shard id on both sides.
    let radius_x = (width.saturating_sub(2 * label_width + 1) / 2) as f64;
    let radius_y = (radius_x * ASPECT).round();
    let (centre_x, centre_y) = (radius_x + label_width as f64, radius_y + 1.0);
    let rows = 2 * (centre_y as usize) + 1;
    let mut canvas = Canvas { cells: vec![vec![' '; width]; rows] };
    let cell_at = |turn: f64, offset: f64| {
        let (sin, cos) = (turn * TAU).sin_cos();
        let column = centre_x + (radius_x + 2.0 * offset) * sin;
        let row = centre_y - (radius_y + offset) * cos;
        (column.round() as i64, row.round() as i64)
    };
    // Use more steps than cells so that no cell is skipped.
    let steps = 16 * width;
    for step in 0..steps {
        let turn = step as f64 / steps as f64;
        let at = arcs.partition_point(|shard| ring_fraction(shard.start) <= turn).max(1) - 1;
        let leader = ring.leaders.get(&arcs[at].id);
        let (column, row) = cell_at(turn, 0.0);
        canvas.put(column, row, leader.map_or('?', |node| letter(ring.map, *node)));
    }
    for shard in &arcs {
        let (column, row) = cell_at(ring_fraction(shard.start), 0.0);
        canvas.put(column, row, '+');
    }
    for (at, shard) in arcs.iter().enumerate() {
        let end = arcs.get(at + 1).map_or(1.0, |next| ring_fraction(next.start));
        let turn = (ring_fraction(shard.start) + end) / 2.0;
        let (column, row) = cell_at(turn, 1.0);
        let text = shard.id.to_string();
        // Labels are right-aligned on the left side and left-aligned on the right side.
        let length = text.len() as f64;
        let column = column as f64 - length * (1.0 - (turn * TAU).sin()) / 2.0 + 0.5;
        canvas.write(column.floor() as i64, row, &text);
    }
    let moving = moves(ring.map).len();
    let captions = [
        crate::output::plural(arcs.len(), "shard", "shards"),
        format!("map epoch {}", ring.map.epoch),
        match moving {
            0 => "no moves".to_owned(),
            1 => "1 replica moving".to_owned(),
            many => format!("{many} replicas moving"),
        },
    ];
    for (line, text) in captions.iter().enumerate() {
        let column = centre_x - text.len() as f64 / 2.0 + 0.5;
        canvas.write(column as i64, centre_y as i64 - 1 + line as i64, text);
    }
    canvas.cells.iter().map(|cells| cells.iter().collect()).collect()
}

/// Lists each node's letter and state.
fn legend(ring: &RingDiagram<'_>, width: usize) -> Vec<String> {
    let text = |node: &&Node| {
        let led = ring.leaders.iter().filter(|(shard, _)| **shard != ShardId(0));
        let led = led.filter(|(_, leader)| **leader == node.id).count();
        let zone = match node.zone.as_str() {
            "" => String::new(),
            zone => format!(" zone {zone}"),
        };
        let state = match (ring.reachable.contains(&node.id), node.state) {
            (true, NodeState::Active) => String::new(),
            (true, state) => format!(", {state}"),
            (false, state) if state.has_left() => format!(", {state}"),
            (false, _) => ", unreachable".to_owned(),
        };
        format!("{} n{}{zone} leads {led}{state}", letter(ring.map, node.id), node.id)
    };
    pack_lines(&listed_nodes(ring.map).iter().map(text).collect::<Vec<_>>(), width)
}

/// Packs as many texts into each line as fit.
fn pack_lines(texts: &[String], width: usize) -> Vec<String> {
    let column = texts.iter().map(|text| text.chars().count()).max().unwrap_or(0) + 3;
    let per_line = (width / column).max(1);
    let line = |texts: &[String]| texts.iter().map(|text| format!("{text:<column$}")).collect();
    texts.chunks(per_line).map(line).collect()
}

/// Renders replica placement: one column per node if that fits, otherwise a list of names.
fn table(ring: &RingDiagram<'_>, width: usize) -> Vec<String> {
    let nodes: Vec<NodeId> = listed_nodes(ring.map).iter().map(|node| node.id).collect();
    let cell = nodes.last().map_or(0, |node| node.to_string().len()) + 3;
    let mut shards = vec![];
    shards.extend(ring.map.shards.iter().filter(|shard| shard.id == ShardId(0)));
    shards.extend(arcs(ring.map));
    let first = "SHARD   FROM              ";
    let is_wide = first.len() + nodes.len() * cell <= width;
    let mut lines = vec![match is_wide {
        true => {
            let names = nodes.iter().map(|node| format!("{:<cell$}", format!("n{node}")));
            format!("{first}{}", names.collect::<String>())
        }
        false => "SHARD   HELD BY".to_owned(),
    }];
    for shard in shards {
        let name = if shard.id == ShardId(0) { "0 meta".to_owned() } else { shard.id.to_string() };
        let from = match shard.id {
            ShardId(0) => "-".to_owned(),
            _ => format!("{:016x}", shard.start),
        };
        let symbol = |node: NodeId| {
            let replica = shard.replicas.iter().find(|replica| replica.node == node);
            replica.map_or('.', |replica| replica_symbol(ring, shard, replica))
        };
        lines.push(match is_wide {
            true => {
                let symbols = nodes.iter().map(|node| format!("{:<cell$}", symbol(*node)));
                format!("{name:<6}  {from:<16}  {}", symbols.collect::<String>())
            }
            false => {
                let holders = nodes.iter().filter(|node| symbol(**node) != '.');
                let holders: Vec<String> =
                    holders.map(|node| format!("{}n{node}", symbol(*node))).collect();
                format!("{name:<6}  {}", holders.join(" "))
            }
        });
    }
    let symbols = ["L leads", "v votes", "r reads", "+ joining", "- leaving", "! unreachable"];
    lines.push(String::new());
    lines.extend(pack_lines(&symbols.map(str::to_owned), width));
    lines
}

fn replica_symbol(ring: &RingDiagram<'_>, shard: &Shard, replica: &Replica) -> char {
    match () {
        () if !ring.reachable.contains(&replica.node) => '!',
        () if replica.joining || replica.becomes_voter => '+',
        () if is_leaving(shard, replica) => '-',
        () if ring.leaders.get(&shard.id) == Some(&replica.node) => 'L',
        () if replica.voter => 'v',
        () => 'r',
    }
}

/// Returns whether a replica is being removed.
fn is_leaving(shard: &Shard, replica: &Replica) -> bool {
    replica.goes || shard.replicas.iter().any(|other| other.replaces == Some(replica.id))
}

/// Lists the moves in progress according to the shard map.
fn moves(map: &ClusterMap) -> Vec<String> {
    let mut lines = Vec::new();
    for shard in &map.shards {
        for replica in shard.replicas.iter().filter(|it| it.joining || it.becomes_voter) {
            let from = replica.replaces.and_then(|id| {
                shard.replicas.iter().find(|other| other.id == id).map(|other| other.node)
            });
            let what = match (from, replica.becomes_voter) {
                (Some(from), _) => format!("n{from} -> n{}", replica.node),
                (None, true) => format!("new voter on n{}", replica.node),
                (None, false) => format!("new read replica on n{}", replica.node),
            };
            let phase = if replica.joining { "copying" } else { "promoting" };
            lines.push(format!("shard {}: {what}, {phase}", shard.id));
        }
        for replica in shard.replicas.iter().filter(|replica| replica.goes) {
            lines.push(format!("shard {}: removing the voter on n{}", shard.id, replica.node));
        }
    }
    lines
}
