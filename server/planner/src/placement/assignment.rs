//! Models an assignment of items to nodes and defines the cost that plans minimize.
//!
//! An item (a shard) needs a number of slots (replicas or a leadership) on distinct nodes. A cost
//! packs its components into one integer by priority ([`Assignment::cost`]): zones, balance, moves.
//! With [`Goal::Repair`], moves come first. Missing slots outrank all costs and are filled first.
//! The search is in [`super::flow`].
//!
//! - Zones: pairs of an item's slots that share a zone. Minimizing them spreads it evenly over the
//!   most zones.
//! - Balance: first, a node's slots outside its share rounded down and up. Then the sum over nodes
//!   of slots² ÷ weight, which is minimal when slots are proportional to weights. The cost is
//!   convex, so this is a minimum-cost flow problem.
//! - Moves: slots on nodes where the item initially had none.

use super::model::Goal;

/// Scale of the marginal balance cost `(2k + 1) × 2³² ÷ weight`. Weights have 16 bits, so distinct
/// costs stay distinct when rounded down.
const STEP_SHIFT: u32 = 32;
/// Penalty for a slot outside a node's rounded share. Exceeds any marginal cost within it.
const OUTSIDE_PENALTY: i128 = 1 << 55;
/// Bits of the moves component. Far more than a path through all nodes needs.
const MOVES_BITS: u32 = 24;
/// Bits of the balance component. Enough for the sum along any search path.
const BALANCE_BITS: u32 = 72;
/// Bits of the zones component, likewise.
const ZONES_BITS: u32 = 24;

/// A node, identified by its list index.
#[derive(Debug, Clone)]
pub(super) struct NodeSlots {
    /// Zone index.
    pub(super) zone: usize,
    /// At least 1.
    pub(super) weight: u64,
    /// Whether slots may be added or removed here.
    pub(super) open: bool,
    /// Its disk; `None` without a limit.
    pub(super) disk: Option<DiskUsage>,
    /// Number of fixed slots.
    pub(super) fixed: u64,
}

/// Usage and limit of a disk, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskUsage {
    pub(super) used: u64,
    pub(super) limit: u64,
}

impl DiskUsage {
    /// Returns whether `bytes` more fit before anything is removed.
    pub(super) fn fits(self, bytes: u64) -> bool {
        self.used.saturating_add(bytes) <= self.limit
    }

    pub(super) fn add(&mut self, bytes: u64) {
        self.used = self.used.saturating_add(bytes);
    }

    pub(super) fn remove(&mut self, bytes: u64) {
        self.used = self.used.saturating_sub(bytes);
    }
}

/// A shard and its slots.
#[derive(Debug, Clone)]
pub(super) struct Item {
    /// Number of slots needed besides the pinned ones.
    pub(super) needed: usize,
    /// Open nodes of its initial slots.
    pub(super) initial: Vec<usize>,
    /// Slots that cannot move. They still count for zones.
    pub(super) pinned: Vec<usize>,
    /// Eligibility of each node. Only open nodes are eligible.
    pub(super) eligible: Vec<bool>,
    /// Size of one slot.
    pub(super) bytes: u64,
    /// Load of one slot.
    pub(super) load: u64,
    /// Nodes of its current unpinned slots.
    pub(super) nodes: Vec<usize>,
}

/// An assignment of items to nodes.
pub(super) struct Assignment {
    pub(super) nodes: Vec<NodeSlots>,
    pub(super) items: Vec<Item>,
    /// Slots per node.
    pub(super) count: Vec<u64>,
    /// Item bytes per node.
    pub(super) bytes: Vec<u64>,
    /// Item load per node.
    pub(super) load: Vec<u64>,
    /// Each node's share of all slots, rounded down and up.
    share: Vec<(u64, u64)>,
    goal: Goal,
    /// Whether an item's slots are spread across zones.
    spread: bool,
    /// Whether a disk limit rejected any slot.
    pub(super) disk_limited: bool,
}

impl Assignment {
    /// Starts every item on its initial nodes and drops surplus slots.
    pub(super) fn new(
        nodes: Vec<NodeSlots>,
        items: Vec<Item>,
        goal: Goal,
        spread: bool,
    ) -> Assignment {
        let slots: u64 = items.iter().map(|item| item.needed as u64).sum();
        let open = || nodes.iter().filter(|node| node.open);
        let slots = slots + open().map(|node| node.fixed).sum::<u64>();
        let weights: u64 = open().map(|node| node.weight).sum::<u64>().max(1);
        let share = |node: &NodeSlots| match node.open {
            true => (slots * node.weight / weights, (slots * node.weight).div_ceil(weights)),
            false => (0, 0),
        };
        let mut this = Assignment {
            count: nodes.iter().map(|node| node.fixed).collect(),
            bytes: vec![0; nodes.len()],
            load: vec![0; nodes.len()],
            share: nodes.iter().map(share).collect(),
            nodes,
            items,
            goal,
            spread,
            disk_limited: false,
        };
        for item in 0..this.items.len() {
            for node in this.items[item].initial.clone() {
                this.items[item].nodes.push(node);
                this.count[node] += 1;
                this.bytes[node] += this.items[item].bytes;
                this.load[node] += this.items[item].load;
            }
            while this.items[item].nodes.len() > this.items[item].needed {
                let assigned = this.items[item].nodes.clone();
                let cheapest =
                    assigned.into_iter().min_by_key(|node| (this.removal_cost(item, *node), *node));
                this.remove(item, cheapest.expect("the item has surplus slots"));
            }
        }
        this
    }

    /// Packs the components into one cost, by priority.
    fn cost(&self, zones: i64, balance: i128, moves: i64) -> i128 {
        let (zones, moves) = (i128::from(zones), i128::from(moves));
        match self.goal {
            Goal::Balance => {
                (zones << (BALANCE_BITS + MOVES_BITS)) + (balance << MOVES_BITS) + moves
            }
            Goal::Repair => {
                (moves << (BALANCE_BITS + ZONES_BITS)) + (zones << BALANCE_BITS) + balance
            }
        }
    }

    /// Strips the moves from a [`Goal::Balance`] cost. Monotonic.
    pub(super) fn without_moves(cost: i128) -> i128 {
        (cost + (1 << (MOVES_BITS - 1))) >> MOVES_BITS
    }

    /// Returns the marginal balance cost of one slot beyond `slots`. Increases with `slots`.
    fn marginal_cost(&self, node: usize, slots: u64) -> i128 {
        let (floor, ceil) = self.share[node];
        let step = (i128::from(2 * slots + 1) << STEP_SHIFT) / i128::from(self.nodes[node].weight);
        match slots {
            below if below < floor => step - OUTSIDE_PENALTY,
            above if above >= ceil => step + OUTSIDE_PENALTY,
            _ => step,
        }
    }

    /// Returns the balance cost of adding a slot to a node.
    pub(super) fn add_cost(&self, node: usize) -> i128 {
        self.cost(0, self.marginal_cost(node, self.count[node]), 0)
    }

    /// Returns the balance cost of removing a slot from a node, which must have one.
    pub(super) fn remove_cost(&self, node: usize) -> i128 {
        self.cost(0, -self.marginal_cost(node, self.count[node] - 1), 0)
    }

    fn in_zone(&self, item: usize, zone: usize) -> i64 {
        let item = &self.items[item];
        let slots = item.nodes.iter().chain(&item.pinned);
        slots.filter(|node| self.nodes[**node].zone == zone).count() as i64
    }

    fn is_new(&self, item: usize, node: usize) -> i64 {
        i64::from(!self.items[item].initial.contains(&node))
    }

    /// Returns the changes in zone pairs and moves if a slot moves from `a` to `b`. Both are small.
    pub(super) fn move_delta(&self, item: usize, a: usize, b: usize) -> (i64, i64) {
        let (from, to) = (self.nodes[a].zone, self.nodes[b].zone);
        let zones = match self.spread && from != to {
            true => self.in_zone(item, to) - self.in_zone(item, from) + 1,
            false => 0,
        };
        (zones, self.is_new(item, b) - self.is_new(item, a))
    }

    /// Returns the cost of moving a slot from `a` to `b`, excluding balance.
    pub(super) fn exchange_cost(&self, item: usize, a: usize, b: usize) -> i128 {
        let (zones, moves) = self.move_delta(item, a, b);
        self.cost(zones, 0, moves)
    }

    /// Returns a 16-bit sort key of an exchange; lower is better.
    pub(super) fn rank(&self, item: usize, a: usize, b: usize) -> u64 {
        let (zones, moves) = self.move_delta(item, a, b);
        let (zones, moves) = ((zones + 100) as u64, (moves + 1) as u64);
        match self.goal {
            Goal::Balance => zones << 2 | moves,
            Goal::Repair => moves << 8 | zones,
        }
    }

    /// Returns whether the node is eligible and has no slot of the item yet.
    pub(super) fn admits(&self, item: usize, node: usize) -> bool {
        self.items[item].eligible[node] && !self.items[item].nodes.contains(&node)
    }

    /// Returns whether the item fits on the node's disk.
    pub(super) fn fits(&self, item: usize, node: usize) -> bool {
        self.nodes[node].disk.is_none_or(|disk| disk.fits(self.items[item].bytes))
    }

    /// Returns the cost of removing a slot; negative is an improvement.
    fn removal_cost(&self, item: usize, node: usize) -> i128 {
        let zones = match self.spread {
            true => 1 - self.in_zone(item, self.nodes[node].zone),
            false => 0,
        };
        let balance = -self.marginal_cost(node, self.count[node] - 1);
        self.cost(zones, balance, -self.is_new(item, node))
    }

    /// Fills missing slots greedily, breaking ties by bytes and shared items. Returns whether any
    /// was filled. [`super::flow`] then optimizes.
    pub(super) fn fill(&mut self) -> bool {
        let mut order: Vec<usize> = (0..self.items.len()).collect();
        order.retain(|item| self.items[*item].nodes.len() < self.items[*item].needed);
        // Largest first: small items fit more easily later.
        order.sort_by_key(|item| (std::cmp::Reverse(self.items[*item].bytes), *item));
        let mut shared_items = self.shared_items();
        let mut filled = false;
        for item in order {
            while self.items[item].nodes.len() < self.items[item].needed {
                let admitting: Vec<usize> =
                    (0..self.nodes.len()).filter(|node| self.admits(item, *node)).collect();
                let free = admitting.iter().copied().filter(|node| self.fits(item, *node));
                let cost = |node: &usize| {
                    let zones = match self.spread {
                        true => self.in_zone(item, self.nodes[*node].zone),
                        false => 0,
                    };
                    let balance = self.marginal_cost(*node, self.count[*node]);
                    let share = u128::from(self.bytes[*node]) << 16;
                    let share = share / u128::from(self.nodes[*node].weight);
                    // Diverse replica sets spread a lost node's repair over many sources and
                    // targets.
                    let others = self.items[item].nodes.iter();
                    let overlap: u32 = others.map(|other| shared_items[*other][*node]).sum();
                    (self.cost(zones, balance, self.is_new(item, *node)), share, overlap, *node)
                };
                let Some(node) = free.min_by_key(cost) else {
                    self.disk_limited |= !admitting.is_empty();
                    break;
                };
                for other in &self.items[item].nodes {
                    shared_items[*other][node] += 1;
                    shared_items[node][*other] += 1;
                }
                self.add(item, node);
                filled = true;
            }
        }
        filled
    }

    /// Counts the items that each pair of nodes shares.
    fn shared_items(&self) -> Vec<Vec<u32>> {
        let mut shared_items = vec![vec![0; self.nodes.len()]; self.nodes.len()];
        for item in &self.items {
            for (at, a) in item.nodes.iter().enumerate() {
                for b in &item.nodes[..at] {
                    shared_items[*a][*b] += 1;
                    shared_items[*b][*a] += 1;
                }
            }
        }
        shared_items
    }

    /// Adds a slot.
    pub(super) fn add(&mut self, item: usize, node: usize) {
        let bytes = self.items[item].bytes;
        self.items[item].nodes.push(node);
        self.count[node] += 1;
        self.bytes[node] += bytes;
        self.load[node] += self.items[item].load;
        self.nodes[node].disk.iter_mut().for_each(|disk| disk.add(bytes));
    }

    /// Removes a slot.
    pub(super) fn remove(&mut self, item: usize, node: usize) {
        let bytes = self.items[item].bytes;
        self.items[item].nodes.retain(|assigned| *assigned != node);
        self.count[node] -= 1;
        self.bytes[node] -= bytes;
        self.load[node] -= self.items[item].load;
        self.nodes[node].disk.iter_mut().for_each(|disk| disk.remove(bytes));
    }

    /// Moves a slot from `a` to `b`.
    pub(super) fn move_slot(&mut self, item: usize, a: usize, b: usize) {
        self.add(item, b);
        self.remove(item, a);
    }

    /// Counts the slots that are not on their initial nodes.
    pub(super) fn moved(&self) -> usize {
        let added =
            |item: &Item| item.nodes.iter().filter(|node| !item.initial.contains(node)).count();
        self.items.iter().map(added).sum()
    }
}
