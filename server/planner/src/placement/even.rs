//! Balances bytes, then load, by swapping replicas without unbalancing counts.
//!
//! This is bin packing, so the search is heuristic. Swaps that add no moves are made whenever they
//! help. Extra moves are made only while the fullest node exceeds its share by the slack and a swap
//! helps it. Both conditions depend only on the placement, so an executed plan leaves nothing to
//! do. A swap for load never pushes a node beyond its share of bytes.

use super::assignment::Assignment;
use super::model::{Goal, PlanSettings};

/// Swap partners tried per replica, nearest to the ideal size.
const PARTNERS: usize = 8;
/// Maximum move-free swaps per plan. Later ones gain little, and each scans all replicas.
const FREE_SWAPS_MAX: usize = 128;
/// Move-free swaps stop when the fullest node is within the slack divided by this.
const FREE_SLACK_DIVISOR: u32 = 4;
/// Load slack of replicas, in multiples of the leaders' slack. Load fluctuates more than bytes, and
/// leadership transfers balance it first without copying.
const LOAD_SLACK_FACTOR: u32 = 3;

/// The quantity to balance.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quantity {
    Bytes,
    Load,
}

/// Tolerated excess over a node's share: in thousandths of it, and absolute.
#[derive(Clone, Copy)]
struct Slack {
    permille: u32,
    absolute: u64,
}

/// A move of one slot from `a` to `b`, optionally with another slot moving back.
struct Swap {
    out: usize,
    back: Option<usize>,
    b: usize,
    moves: i64,
    /// Scaled change in the sum over nodes of (bytes or load)² ÷ weight; negative.
    delta: i128,
}

/// Balances bytes, then load.
pub(super) fn even_out(assignment: &mut Assignment, settings: &PlanSettings) {
    let bytes = Slack { permille: settings.bytes_slack, absolute: settings.bytes_slack_min };
    SwapSearch { assignment, by: Quantity::Bytes, bytes_slack: bytes }.run(settings.goal, bytes);
    let loads: u128 = assignment.items.iter().map(|item| u128::from(item.load)).sum();
    let search = SwapSearch { assignment, by: Quantity::Load, bytes_slack: bytes };
    let bytes_are_even = open_nodes(search.assignment).all(|node| {
        !exceeds_share(
            search.assignment,
            Quantity::Bytes,
            node,
            search.assignment.bytes[node],
            bytes,
        )
    });
    // Otherwise the next plan would resume balancing bytes.
    if bytes_are_even && loads > u128::from(settings.load_slack_min) {
        let load = Slack {
            permille: settings.load_slack * LOAD_SLACK_FACTOR,
            absolute: settings.load_slack_min,
        };
        search.run(settings.goal, load);
    }
}

struct SwapSearch<'a> {
    assignment: &'a mut Assignment,
    by: Quantity,
    /// Slack for bytes, which also applies while balancing load.
    bytes_slack: Slack,
}

impl SwapSearch<'_> {
    fn run(self, goal: Goal, slack: Slack) {
        let mut free_swaps = 0;
        while let Some(a) = self.fullest() {
            let is_overfull = goal == Goal::Balance && self.exceeds(a, slack);
            free_swaps += usize::from(!is_overfull);
            // Stop when nearly balanced: the rest would take many small swaps.
            let free_slack = Slack { permille: slack.permille / FREE_SLACK_DIVISOR, absolute: 0 };
            if free_swaps > FREE_SWAPS_MAX || !self.exceeds(a, free_slack) {
                return;
            }
            let Some(swap) = self.best_swap(a, is_overfull) else { return };
            self.assignment.move_slot(swap.out, a, swap.b);
            if let Some(back) = swap.back {
                self.assignment.move_slot(back, swap.b, a);
            }
        }
    }

    /// Returns an item's bytes or load.
    fn size(&self, item: usize) -> u64 {
        let item = &self.assignment.items[item];
        if self.by == Quantity::Bytes { item.bytes } else { item.load }
    }

    fn total(&self, node: usize) -> u64 {
        node_total(self.assignment, self.by, node)
    }

    /// Returns a node's total divided by its weight, in fixed point.
    fn fullness(&self, node: usize) -> u128 {
        (u128::from(self.total(node)) << 16) / u128::from(self.assignment.nodes[node].weight)
    }

    fn fullest(&self) -> Option<usize> {
        let key = |node: &usize| (self.fullness(*node), std::cmp::Reverse(*node));
        open_nodes(self.assignment).max_by_key(key)
    }

    /// Returns whether a node exceeds its share by more than `slack`.
    fn exceeds(&self, node: usize, slack: Slack) -> bool {
        exceeds_share(self.assignment, self.by, node, self.total(node), slack)
    }

    /// Returns the best swap that relieves `a`: fewest moves, then largest gain.
    fn best_swap(&self, a: usize, extra_moves: bool) -> Option<Swap> {
        let assignment = &*self.assignment;
        let mut slots: Vec<Vec<usize>> = vec![Vec::new(); assignment.nodes.len()];
        for (at, item) in assignment.items.iter().enumerate() {
            item.nodes.iter().for_each(|node| slots[*node].push(at));
        }
        for list in &mut slots {
            list.sort_by_key(|item| (self.size(*item), *item));
        }
        let mut best: Option<Swap> = None;
        let mut consider = |swap: Swap| {
            let allowed =
                swap.delta < 0 && (extra_moves || swap.moves <= 0) && self.keeps_bytes(a, &swap);
            let better = best.as_ref().is_none_or(|best| {
                (swap.moves.max(0), swap.delta) < (best.moves.max(0), best.delta)
            });
            if allowed && better {
                best = Some(swap);
            }
        };
        for b in open_nodes(assignment).filter(|b| self.fullness(*b) < self.fullness(a)) {
            let added = slots[b].iter().copied().filter(|item| is_new(assignment, *item, b));
            let added: Vec<usize> = added.collect();
            for out in slots[a].iter().copied().filter(|item| can_place(assignment, *item, b)) {
                self.one_way_move(out, a, b).into_iter().for_each(&mut consider);
                self.swaps_with(out, a, b, &added).for_each(&mut consider);
                if extra_moves || is_new(assignment, out, a) {
                    self.swaps_with(out, a, b, &slots[b]).for_each(&mut consider);
                }
            }
        }
        best
    }

    /// Returns whether a swap for load keeps both nodes within their shares of bytes.
    fn keeps_bytes(&self, a: usize, swap: &Swap) -> bool {
        if self.by == Quantity::Bytes {
            return true;
        }
        let bytes = |item: usize| self.assignment.items[item].bytes;
        let (out, back) = (bytes(swap.out), swap.back.map_or(0, bytes));
        let after = |node: usize, added: u64, removed: u64| {
            let total = self.assignment.bytes[node].saturating_add(added).saturating_sub(removed);
            !exceeds_share(self.assignment, Quantity::Bytes, node, total, self.bytes_slack)
        };
        after(a, back, out) && after(swap.b, out, back)
    }

    /// Returns a one-way move if it leaves counts equally balanced.
    fn one_way_move(&self, out: usize, a: usize, b: usize) -> Option<Swap> {
        let (zones, moves) = self.assignment.move_delta(out, a, b);
        if zones != 0 || self.assignment.add_cost(b) + self.assignment.remove_cost(a) != 0 {
            return None;
        }
        let delta = self.cost_delta(a, b, i128::from(self.size(out)));
        Some(Swap { out, back: None, b, moves, delta })
    }

    /// Returns swaps of an item on `a` with items on `b`, from a list sorted by size.
    fn swaps_with<'a>(
        &'a self,
        out: usize,
        a: usize,
        b: usize,
        list: &'a [usize],
    ) -> impl Iterator<Item = Swap> + 'a {
        let assignment = &*self.assignment;
        let size = |item: usize| i128::from(self.size(item));
        let weight = |node: usize| i128::from(assignment.nodes[node].weight);
        let total = |node: usize| i128::from(self.total(node));
        // The net amount that would equalize `a` and `b`.
        let ideal = (total(a) * weight(b) - total(b) * weight(a)) / (weight(a) + weight(b));
        let wanted = size(out) - ideal;
        let at = list.partition_point(|item| size(*item) < wanted);
        let (from, to) = (at.saturating_sub(PARTNERS / 2), (at + PARTNERS / 2).min(list.len()));
        list[from..to].iter().copied().filter_map(move |back| {
            let (zones, moves) = assignment.move_delta(out, a, b);
            if back == out || !can_place(assignment, back, a) {
                return None;
            }
            let (zones_back, moves_back) = assignment.move_delta(back, b, a);
            let delta = self.cost_delta(a, b, size(out) - size(back));
            let moves = moves + moves_back;
            (zones + zones_back == 0).then_some(Swap { out, back: Some(back), b, moves, delta })
        })
    }

    /// Returns the change in the sum of total² ÷ weight if `size` moves from `a` to `b`, times both
    /// weights.
    fn cost_delta(&self, a: usize, b: usize, size: i128) -> i128 {
        let weight = |node: usize| i128::from(self.assignment.nodes[node].weight);
        let total = |node: usize| i128::from(self.total(node));
        // The sign must be exact. Otherwise a swap and its reverse can both look like gains, and
        // `run` never ends.
        let slope = weight(b) * (size - 2 * total(a)) + weight(a) * (size + 2 * total(b));
        // Moving less than 1 KiB is no gain.
        let shift = if self.by == Quantity::Bytes { 10 } else { 0 };
        slope.saturating_mul(size >> shift)
    }
}

fn open_nodes(assignment: &Assignment) -> impl Iterator<Item = usize> {
    (0..assignment.nodes.len()).filter(|node| assignment.nodes[*node].open)
}

fn node_total(assignment: &Assignment, by: Quantity, node: usize) -> u64 {
    if by == Quantity::Bytes { assignment.bytes[node] } else { assignment.load[node] }
}

/// Returns whether the total `amount` exceeds a node's share by more than `slack`.
fn exceeds_share(
    assignment: &Assignment,
    by: Quantity,
    node: usize,
    amount: u64,
    slack: Slack,
) -> bool {
    let sum: u128 =
        open_nodes(assignment).map(|node| u128::from(node_total(assignment, by, node))).sum();
    let weights: u64 = open_nodes(assignment).map(|node| assignment.nodes[node].weight).sum();
    let share = sum * u128::from(assignment.nodes[node].weight) / u128::from(weights.max(1));
    let relative = share * u128::from(slack.permille) / 1_000;
    u128::from(amount) > share + relative.max(u128::from(slack.absolute))
}

fn is_new(assignment: &Assignment, item: usize, node: usize) -> bool {
    !assignment.items[item].initial.contains(&node)
}

fn can_place(assignment: &Assignment, item: usize, node: usize) -> bool {
    assignment.admits(item, node) && assignment.fits(item, node)
}
