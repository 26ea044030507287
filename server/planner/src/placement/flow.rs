//! Finds a minimum-cost assignment from any starting point by cancelling negative cycles.
//!
//! Slots flow from items through zones and nodes to a sink, with a convex cost per node. The flow
//! is optimal exactly when no cycle of exchanges has a negative cost. In a cycle, one item's slot
//! moves to the next node, another item's slot moves on from there, and so on; a cycle through the
//! sink changes two nodes' slot counts. The result is the global minimum by zones, balance and
//! moves (`assignment`). Tests compare it with exhaustive search.
//!
//! Only nodes and the sink are vertices: the best item that can move between two nodes represents
//! their edge. A search therefore scales with nodes², not with shards.
//!
//! Disk limits constrain each exchange separately: the incoming replica must fit before any leaves.
//! Termination then depends only on the placement, so an executed plan leaves nothing to do, but
//! its cost need not be minimal.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::assignment::Assignment;

/// Cost of an absent edge.
const NO_EDGE: i128 = i128::MAX / 4;

/// Vertex potentials that certify optimality.
pub(super) struct Proof {
    distance: Vec<i128>,
}

/// Fills missing slots and optimizes the assignment. Returns the optimality certificate.
pub(super) fn optimize(assignment: &mut Assignment) -> Proof {
    assignment.fill();
    loop {
        let mut search = Search::new(assignment);
        search.single_moves();
        let proof = search.cancel_cycles();
        // Exchanges may have freed disk space.
        if !assignment.fill() {
            return proof;
        }
    }
}

impl Proof {
    /// Returns the range of a node's slot count over all assignments that are optimal apart from
    /// moves. Requires [`super::model::Goal::Balance`].
    pub(super) fn slot_range(&self, assignment: &Assignment, node: usize) -> (u64, u64) {
        let count = assignment.count[node];
        let strip_moves = Assignment::without_moves;
        let sink = self.distance.len() - 1;
        let potential = strip_moves(self.distance[node]) - strip_moves(self.distance[sink]);
        // Complementary slackness: no optimal assignment uses an edge with positive reduced cost.
        let more = strip_moves(assignment.add_cost(node)) + potential == 0;
        let fewer = count > assignment.nodes[node].fixed
            && strip_moves(assignment.remove_cost(node)) - potential == 0;
        (count - u64::from(fewer), count + u64::from(more))
    }
}

struct Search<'a> {
    assignment: &'a mut Assignment,
    nodes: usize,
    /// Candidate exchanges per edge as packed rank and item, best first. May be stale.
    candidates: Vec<BinaryHeap<Reverse<u64>>>,
    /// Cost and item of each edge's best exchange.
    cost: Vec<i128>,
    item: Vec<usize>,
    /// Size of the smallest item that did not fit on each node.
    rejected_bytes: Vec<u64>,
}

impl<'a> Search<'a> {
    fn new(assignment: &'a mut Assignment) -> Search<'a> {
        let nodes = assignment.nodes.len();
        let edges = nodes * nodes;
        let mut candidates: Vec<Vec<Reverse<u64>>> = vec![Vec::new(); edges];
        for item in 0..assignment.items.len() {
            for a in &assignment.items[item].nodes {
                for b in (0..nodes).filter(|b| assignment.admits(item, *b)) {
                    candidates[a * nodes + b]
                        .push(Reverse(assignment.rank(item, *a, b) << 32 | item as u64));
                }
            }
        }
        let mut search = Search {
            assignment,
            nodes,
            candidates: candidates.into_iter().map(BinaryHeap::from).collect(),
            cost: vec![NO_EDGE; edges],
            item: vec![0; edges],
            rejected_bytes: vec![u64::MAX; nodes],
        };
        for edge in 0..edges {
            search.refresh(edge / nodes, edge % nodes);
        }
        search
    }

    /// Recomputes an edge's best exchange.
    fn refresh(&mut self, a: usize, b: usize) {
        let edge = a * self.nodes + b;
        self.cost[edge] = NO_EDGE;
        while let Some(Reverse(first)) = self.candidates[edge].peek() {
            let (rank, item) = (first >> 32, (first & u64::from(u32::MAX)) as usize);
            let is_current = self.assignment.items[item].nodes.contains(&a)
                && self.assignment.admits(item, b)
                && self.assignment.rank(item, a, b) == rank;
            if is_current && self.assignment.fits(item, b) {
                self.cost[edge] = self.assignment.exchange_cost(item, a, b);
                self.item[edge] = item;
                return;
            }
            if is_current {
                self.assignment.disk_limited = true;
                self.rejected_bytes[b] =
                    self.rejected_bytes[b].min(self.assignment.items[item].bytes);
            }
            self.candidates[edge].pop();
        }
    }

    fn enqueue(&mut self, item: usize, a: usize, b: usize) {
        if self.assignment.admits(item, b) {
            let entry = self.assignment.rank(item, a, b) << 32 | item as u64;
            self.candidates[a * self.nodes + b].push(Reverse(entry));
        }
    }

    /// Applies an exchange.
    fn exchange(&mut self, item: usize, a: usize, b: usize) {
        self.assignment.move_slot(item, a, b);
        for from in self.assignment.items[item].nodes.clone() {
            for to in 0..self.nodes {
                self.enqueue(item, from, to);
                self.refresh(from, to);
            }
        }
        (0..self.nodes).for_each(|to| self.refresh(a, to));
        for node in [a, b] {
            if self.assignment.nodes[node].disk.is_some() {
                self.space_changed(node);
            }
        }
    }

    fn space_changed(&mut self, node: usize) {
        let rejected = self.rejected_bytes[node];
        let fits = self.assignment.nodes[node].disk.is_some_and(|disk| disk.fits(rejected));
        if rejected != u64::MAX && fits {
            self.rejected_bytes[node] = u64::MAX;
            for item in 0..self.assignment.items.len() {
                for from in self.assignment.items[item].nodes.clone() {
                    self.enqueue(item, from, node);
                }
            }
        }
        (0..self.nodes).for_each(|from| self.refresh(from, node));
    }

    /// Cancels three-edge cycles, best first. They are most of the work and the fastest to find.
    fn single_moves(&mut self) {
        loop {
            let from_sink: Vec<i128> =
                (0..self.nodes).map(|node| self.cost_from_sink(node)).collect();
            let to_sink: Vec<i128> = (0..self.nodes).map(|node| self.cost_to_sink(node)).collect();
            let mut best = (0, 0, 0);
            for a in (0..self.nodes).filter(|a| from_sink[*a] != NO_EDGE) {
                for (b, to_sink) in to_sink.iter().enumerate() {
                    let cost = self.cost[a * self.nodes + b];
                    if cost != NO_EDGE
                        && *to_sink != NO_EDGE
                        && from_sink[a] + cost + to_sink < best.0
                    {
                        best = (from_sink[a] + cost + to_sink, a, b);
                    }
                }
            }
            let (cost, a, b) = best;
            if cost == 0 {
                return;
            }
            self.exchange(self.item[a * self.nodes + b], a, b);
        }
    }

    fn cost_to_sink(&self, node: usize) -> i128 {
        if self.assignment.nodes[node].open { self.assignment.add_cost(node) } else { NO_EDGE }
    }

    fn cost_from_sink(&self, node: usize) -> i128 {
        let slots = &self.assignment.nodes[node];
        let can_remove = slots.open && self.assignment.count[node] > slots.fixed;
        if can_remove { self.assignment.remove_cost(node) } else { NO_EDGE }
    }

    /// Returns an edge's cost. The sink is the last vertex.
    fn edge(&self, from: usize, to: usize) -> i128 {
        match (from == self.nodes, to == self.nodes) {
            (true, true) => NO_EDGE,
            (true, false) => self.cost_from_sink(to),
            (false, true) => self.cost_to_sink(from),
            (false, false) => self.cost[from * self.nodes + to],
        }
    }

    /// Cancels negative cycles until none remains.
    fn cancel_cycles(&mut self) -> Proof {
        loop {
            match self.negative_cycle() {
                Ok(cycle) => self.apply_cycle(cycle),
                Err(proof) => return proof,
            }
        }
    }

    /// Finds a negative cycle with Bellman-Ford, or proves that there is none.
    fn negative_cycle(&self) -> Result<Vec<usize>, Proof> {
        let vertices = self.nodes + 1;
        let mut distance = vec![0_i128; vertices];
        let mut parent = vec![usize::MAX; vertices];
        let from_sink: Vec<i128> = (0..self.nodes).map(|node| self.cost_from_sink(node)).collect();
        loop {
            let mut relaxed = false;
            for from in 0..vertices {
                let costs = match from == self.nodes {
                    true => &from_sink[..],
                    false => &self.cost[from * self.nodes..(from + 1) * self.nodes],
                };
                let base = distance[from];
                for (to, cost) in costs.iter().enumerate() {
                    if *cost != NO_EDGE && base + cost < distance[to] {
                        (distance[to], parent[to], relaxed) = (base + cost, from, true);
                    }
                }
                let cost = if from < self.nodes { self.cost_to_sink(from) } else { NO_EDGE };
                if cost != NO_EDGE && base + cost < distance[self.nodes] {
                    (distance[self.nodes], parent[self.nodes], relaxed) = (base + cost, from, true);
                }
            }
            if !relaxed {
                return Err(Proof { distance });
            }
            // Any cycle in the predecessor graph is negative.
            if let Some(cycle) = find_cycle(&parent) {
                return Ok(cycle);
            }
        }
    }

    /// Applies a negative cycle, or a negative part of it.
    fn apply_cycle(&mut self, mut cycle: Vec<usize>) {
        let mut items: Vec<usize> = Vec::with_capacity(cycle.len());
        for (at, from) in cycle.iter().enumerate() {
            let to = cycle[(at + 1) % cycle.len()];
            let is_exchange = *from != self.nodes && to != self.nodes;
            items.push(if is_exchange { self.item[from * self.nodes + to] } else { usize::MAX });
        }
        // If an item crosses zones twice, each crossing was priced without the other. Split the
        // cycle at that item; one of the two parts is negative.
        while let Some((i, j)) = self.double_crossing(&cycle, &items) {
            let inner: Vec<usize> = cycle.drain(i + 1..=j).collect();
            // Both parts continue with that item: the outer from i to the head of j, the inner from
            // j to the head of i.
            let inner_items: Vec<usize> = items.drain(i + 1..=j).collect();
            if self.cycle_cost(&inner, &inner_items) < 0 {
                (cycle, items) = (inner, inner_items);
            }
        }
        assert!(self.cycle_cost(&cycle, &items) < 0, "an applied cycle must have negative cost");
        for (at, item) in items.iter().enumerate() {
            if *item != usize::MAX {
                self.exchange(*item, cycle[at], cycle[(at + 1) % cycle.len()]);
            }
        }
    }

    fn double_crossing(&self, cycle: &[usize], items: &[usize]) -> Option<(usize, usize)> {
        let zone = |at: usize| self.assignment.nodes[cycle[at % cycle.len()]].zone;
        let crosses = |at: usize| items[at] != usize::MAX && zone(at) != zone(at + 1);
        (0..cycle.len()).filter(|i| crosses(*i)).find_map(|i| {
            let same = |j: &usize| items[*j] == items[i] && crosses(*j);
            (i + 1..cycle.len()).find(same).map(|j| (i, j))
        })
    }

    fn cycle_cost(&self, cycle: &[usize], items: &[usize]) -> i128 {
        let edge = |at: usize| {
            let (from, to) = (cycle[at], cycle[(at + 1) % cycle.len()]);
            match items[at] {
                usize::MAX => self.edge(from, to),
                item => self.assignment.exchange_cost(item, from, to),
            }
        };
        (0..cycle.len()).map(edge).sum()
    }
}

/// Returns a cycle of the predecessor graph, in edge order.
fn find_cycle(parent: &[usize]) -> Option<Vec<usize>> {
    let mut seen = vec![usize::MAX; parent.len()];
    for start in 0..parent.len() {
        let mut at = start;
        while at != usize::MAX && seen[at] == usize::MAX {
            seen[at] = start;
            at = parent[at];
        }
        if at != usize::MAX && seen[at] == start {
            let mut cycle = vec![at];
            let mut back = parent[at];
            while back != at {
                cycle.push(back);
                back = parent[back];
            }
            cycle.reverse();
            return Some(cycle);
        }
    }
    None
}
