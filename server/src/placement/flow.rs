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
const NONE: i128 = i128::MAX / 4;

/// Vertex potentials that certify optimality.
pub(super) struct Proof {
    distance: Vec<i128>,
}

/// Fills missing slots and optimizes the assignment. Returns the optimality certificate.
pub(super) fn settle(assignment: &mut Assignment) -> Proof {
    assignment.fill();
    loop {
        let mut search = Search::new(assignment);
        search.single_moves();
        let proof = search.rings();
        // Exchanges may have freed disk space.
        if !assignment.fill() {
            return proof;
        }
    }
}

impl Proof {
    /// Returns the range of a node's slot count over all assignments that are optimal apart from
    /// moves. Requires [`super::model::Goal::Balance`].
    pub(super) fn seats(&self, assignment: &Assignment, node: usize) -> (u64, u64) {
        let count = assignment.count[node];
        let part = Assignment::without_moves;
        let sink = self.distance.len() - 1;
        let ahead = part(self.distance[node]) - part(self.distance[sink]);
        // Complementary slackness: no optimal assignment uses an edge with positive reduced cost.
        let more = part(assignment.up(node)) + ahead == 0;
        let fewer = count > assignment.nodes[node].base && part(assignment.down(node)) - ahead == 0;
        (count - u64::from(fewer), count + u64::from(more))
    }
}

struct Search<'a> {
    all: &'a mut Assignment,
    nodes: usize,
    /// Candidate exchanges per edge as packed rank and item, best first. May be stale.
    waiting: Vec<BinaryHeap<Reverse<u64>>>,
    /// Cost and item of each edge's best exchange.
    cost: Vec<i128>,
    item: Vec<usize>,
    /// Size of the smallest item that did not fit on each node.
    refused: Vec<u64>,
}

impl<'a> Search<'a> {
    fn new(all: &'a mut Assignment) -> Search<'a> {
        let nodes = all.nodes.len();
        let edges = nodes * nodes;
        let mut waiting: Vec<Vec<Reverse<u64>>> = vec![Vec::new(); edges];
        for item in 0..all.items.len() {
            for a in &all.items[item].on {
                for b in (0..nodes).filter(|b| all.admits(item, *b)) {
                    waiting[a * nodes + b].push(Reverse(all.rank(item, *a, b) << 32 | item as u64));
                }
            }
        }
        let mut search = Search {
            all,
            nodes,
            waiting: waiting.into_iter().map(BinaryHeap::from).collect(),
            cost: vec![NONE; edges],
            item: vec![0; edges],
            refused: vec![u64::MAX; nodes],
        };
        for edge in 0..edges {
            search.refresh(edge / nodes, edge % nodes);
        }
        search
    }

    /// Recomputes an edge's best exchange.
    fn refresh(&mut self, a: usize, b: usize) {
        let edge = a * self.nodes + b;
        self.cost[edge] = NONE;
        while let Some(Reverse(first)) = self.waiting[edge].peek() {
            let (rank, item) = (first >> 32, (first & u64::from(u32::MAX)) as usize);
            let stands = self.all.items[item].on.contains(&a)
                && self.all.admits(item, b)
                && self.all.rank(item, a, b) == rank;
            if stands && self.all.fits(item, b) {
                self.cost[edge] = self.all.exchange(item, a, b);
                self.item[edge] = item;
                return;
            }
            if stands {
                self.all.refused = true;
                self.refused[b] = self.refused[b].min(self.all.items[item].bytes);
            }
            self.waiting[edge].pop();
        }
    }

    fn wait(&mut self, item: usize, a: usize, b: usize) {
        if self.all.admits(item, b) {
            let entry = self.all.rank(item, a, b) << 32 | item as u64;
            self.waiting[a * self.nodes + b].push(Reverse(entry));
        }
    }

    /// Applies an exchange.
    fn exchange(&mut self, item: usize, a: usize, b: usize) {
        self.all.exchange_seat(item, a, b);
        for from in self.all.items[item].on.clone() {
            for to in 0..self.nodes {
                self.wait(item, from, to);
                self.refresh(from, to);
            }
        }
        (0..self.nodes).for_each(|to| self.refresh(a, to));
        for node in [a, b] {
            if self.all.nodes[node].disk.is_some() {
                self.room_changed(node);
            }
        }
    }

    fn room_changed(&mut self, node: usize) {
        let refused = self.refused[node];
        let fits = self.all.nodes[node].disk.is_some_and(|disk| disk.fits(refused));
        if refused != u64::MAX && fits {
            self.refused[node] = u64::MAX;
            for item in 0..self.all.items.len() {
                for from in self.all.items[item].on.clone() {
                    self.wait(item, from, node);
                }
            }
        }
        (0..self.nodes).for_each(|from| self.refresh(from, node));
    }

    /// Cancels three-edge cycles, best first. They are most of the work and the fastest to find.
    fn single_moves(&mut self) {
        loop {
            let down: Vec<i128> = (0..self.nodes).map(|node| self.down(node)).collect();
            let up: Vec<i128> = (0..self.nodes).map(|node| self.up(node)).collect();
            let mut best = (0, 0, 0);
            for a in (0..self.nodes).filter(|a| down[*a] != NONE) {
                for (b, up) in up.iter().enumerate() {
                    let cost = self.cost[a * self.nodes + b];
                    if cost != NONE && *up != NONE && down[a] + cost + up < best.0 {
                        best = (down[a] + cost + up, a, b);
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

    fn up(&self, node: usize) -> i128 {
        if self.all.nodes[node].open { self.all.up(node) } else { NONE }
    }

    fn down(&self, node: usize) -> i128 {
        let place = &self.all.nodes[node];
        let some = place.open && self.all.count[node] > place.base;
        if some { self.all.down(node) } else { NONE }
    }

    /// Returns an edge's cost. The sink is the last vertex.
    fn edge(&self, from: usize, to: usize) -> i128 {
        match (from == self.nodes, to == self.nodes) {
            (true, true) => NONE,
            (true, false) => self.down(to),
            (false, true) => self.up(from),
            (false, false) => self.cost[from * self.nodes + to],
        }
    }

    /// Cancels negative cycles until none remains.
    fn rings(&mut self) -> Proof {
        loop {
            match self.ring() {
                Ok(ring) => self.carry_out(ring),
                Err(proof) => return proof,
            }
        }
    }

    /// Finds a negative cycle with Bellman-Ford, or proves that there is none.
    fn ring(&self) -> Result<Vec<usize>, Proof> {
        let vertices = self.nodes + 1;
        let mut distance = vec![0_i128; vertices];
        let mut before = vec![usize::MAX; vertices];
        let down: Vec<i128> = (0..self.nodes).map(|node| self.down(node)).collect();
        loop {
            let mut nearer = false;
            for from in 0..vertices {
                let costs = match from == self.nodes {
                    true => &down[..],
                    false => &self.cost[from * self.nodes..(from + 1) * self.nodes],
                };
                let here = distance[from];
                for (to, cost) in costs.iter().enumerate() {
                    if *cost != NONE && here + cost < distance[to] {
                        (distance[to], before[to], nearer) = (here + cost, from, true);
                    }
                }
                let cost = if from < self.nodes { self.up(from) } else { NONE };
                if cost != NONE && here + cost < distance[self.nodes] {
                    (distance[self.nodes], before[self.nodes], nearer) = (here + cost, from, true);
                }
            }
            if !nearer {
                return Err(Proof { distance });
            }
            // Any cycle in the predecessor graph is negative.
            if let Some(ring) = ring_of(&before) {
                return Ok(ring);
            }
        }
    }

    /// Applies a negative cycle, or a negative part of it.
    fn carry_out(&mut self, mut ring: Vec<usize>) {
        let mut items: Vec<usize> = Vec::with_capacity(ring.len());
        for (at, from) in ring.iter().enumerate() {
            let to = ring[(at + 1) % ring.len()];
            let real = *from != self.nodes && to != self.nodes;
            items.push(if real { self.item[from * self.nodes + to] } else { usize::MAX });
        }
        // If an item crosses zones twice, each crossing was priced without the other. Split the
        // cycle at that item; one of the two parts is negative.
        while let Some((i, j)) = self.twice(&ring, &items) {
            let inner: Vec<usize> = ring.drain(i + 1..=j).collect();
            // Both parts continue with that item: the outer from i to the head of j, the inner from
            // j to the head of i.
            let inner_items: Vec<usize> = items.drain(i + 1..=j).collect();
            if self.price(&inner, &inner_items) < 0 {
                (ring, items) = (inner, inner_items);
            }
        }
        assert!(self.price(&ring, &items) < 0, "an applied cycle must have negative cost");
        for (at, item) in items.iter().enumerate() {
            if *item != usize::MAX {
                self.exchange(*item, ring[at], ring[(at + 1) % ring.len()]);
            }
        }
    }

    fn twice(&self, ring: &[usize], items: &[usize]) -> Option<(usize, usize)> {
        let zone = |at: usize| self.all.nodes[ring[at % ring.len()]].zone;
        let crosses = |at: usize| items[at] != usize::MAX && zone(at) != zone(at + 1);
        (0..ring.len()).filter(|i| crosses(*i)).find_map(|i| {
            let same = |j: &usize| items[*j] == items[i] && crosses(*j);
            (i + 1..ring.len()).find(same).map(|j| (i, j))
        })
    }

    fn price(&self, ring: &[usize], items: &[usize]) -> i128 {
        let edge = |at: usize| {
            let (from, to) = (ring[at], ring[(at + 1) % ring.len()]);
            match items[at] {
                usize::MAX => self.edge(from, to),
                item => self.all.exchange(item, from, to),
            }
        };
        (0..ring.len()).map(edge).sum()
    }
}

/// Returns a cycle of the predecessor graph, in edge order.
fn ring_of(before: &[usize]) -> Option<Vec<usize>> {
    let mut seen = vec![usize::MAX; before.len()];
    for start in 0..before.len() {
        let mut at = start;
        while at != usize::MAX && seen[at] == usize::MAX {
            seen[at] = start;
            at = before[at];
        }
        if at != usize::MAX && seen[at] == start {
            let mut ring = vec![at];
            let mut back = before[at];
            while back != at {
                ring.push(back);
                back = before[back];
            }
            ring.reverse();
            return Some(ring);
        }
    }
    None
}
