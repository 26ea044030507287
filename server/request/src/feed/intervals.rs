//! Finds the key ranges that contain a key, in an interval tree.

use std::cmp::Ordering;

use bytes::Bytes;

/// Key ranges with unique ids. The tree is a treap in the order of start and id, whose priorities
/// are hashes of the ids: no order of insertion makes it deep, and it needs no randomness.
#[derive(Default)]
pub(super) struct Intervals {
    root: Tree,
}

impl Intervals {
    /// Adds the range `[start, end)`. An empty `end` is unbounded.
    pub(super) fn insert(&mut self, id: u64, start: Bytes, end: Bytes) {
        let end = if end.is_empty() { End::Unbounded } else { End::Before(end) };
        let (left, right) = split(self.root.take(), &start, id);
        let node = Node { id, start, highest: end.clone(), end, left: None, right: None };
        self.root = join(join(left, Some(Box::new(node))), right);
    }

    /// Removes the range that was added with this id and start.
    pub(super) fn remove(&mut self, id: u64, start: &[u8]) {
        let (left, rest) = split(self.root.take(), start, id);
        let (_removed, right) = split(rest, start, id + 1);
        self.root = join(left, right);
    }

    /// Calls `found` with the id of each range that contains `key`.
    pub(super) fn containing(&self, key: &[u8], mut found: impl FnMut(u64)) {
        visit(self.root.as_deref(), key, &mut found);
    }
}

type Tree = Option<Box<Node>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < &end[..],
            End::Unbounded => true,
        }
    }
}

struct Node {
    id: u64,
    start: Bytes,
    end: End,
    /// The highest end in this subtree.
    highest: End,
    left: Tree,
    right: Tree,
}

impl Node {
    /// Mixes the id as SplitMix64 does.
    fn priority(&self) -> u64 {
        let mixed = self.id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
    }

    fn update_highest(&mut self) {
        let children = self.left.iter().chain(&self.right).map(|child| &child.highest);
        self.highest = children.fold(&self.end, Ord::max).clone();
    }
}

/// Splits a tree into the nodes below `(start, id)` and the others.
fn split(tree: Tree, start: &[u8], id: u64) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.start[..].cmp(start).then(node.id.cmp(&id)) == Ordering::Less {
        let (below, rest) = split(node.right.take(), start, id);
        node.right = below;
        node.update_highest();
        (Some(node), rest)
    } else {
        let (below, rest) = split(node.left.take(), start, id);
        node.left = rest;
        node.update_highest();
        (below, Some(node))
    }
}

/// Joins two trees. All nodes of `left` are below those of `right`.
fn join(left: Tree, right: Tree) -> Tree {
    let (mut left, mut right) = match (left, right) {
        (Some(left), Some(right)) => (left, right),
        (left, right) => return left.or(right),
    };
    let mut root = if left.priority() > right.priority() {
        left.right = join(left.right.take(), Some(right));
        left
    } else {
        right.left = join(Some(left), right.left.take());
        right
    };
    root.update_highest();
    Some(root)
}

fn visit(node: Option<&Node>, key: &[u8], found: &mut impl FnMut(u64)) {
    let Some(node) = node.filter(|node| node.highest.is_above(key)) else { return };
    visit(node.left.as_deref(), key, found);
    if &node.start[..] <= key {
        if node.end.is_above(key) {
            found(node.id);
        }
        visit(node.right.as_deref(), key, found);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn depth(node: Option<&Node>) -> usize {
        node.map_or(0, |node| 1 + depth(node.left.as_deref()).max(depth(node.right.as_deref())))
    }

    #[test]
    fn finds_what_a_linear_search_finds() {
        let bound = |n: u64| Bytes::from(if n == 0 { Vec::new() } else { vec![n as u8] });
        let (mut tree, mut ranges) = (Intervals::default(), BTreeMap::new());
        for id in 0..300 {
            let (start, end) = (bound(id * 7 % 13), bound(id * 5 % 17));
            tree.insert(id, start.clone(), end.clone());
            ranges.insert(id, (start, end));
            if id % 3 == 2 {
                let (start, _) = ranges.remove(&(id / 2)).unwrap();
                tree.remove(id / 2, &start);
            }
            for key in (1..18).map(bound) {
                let mut found = Vec::new();
                tree.containing(&key, |id| found.push(id));
                found.sort_unstable();
                let all = ranges.iter();
                let all = all.filter(|(_, it)| it.0 <= key && (it.1.is_empty() || key < it.1));
                assert_eq!(found, all.map(|(id, _)| *id).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn sorted_insertions_keep_the_tree_shallow() {
        let mut tree = Intervals::default();
        for id in 0..10_000_u64 {
            tree.insert(id, Bytes::copy_from_slice(&id.to_be_bytes()), Bytes::new());
        }
        assert!(depth(tree.root.as_deref()) < 60);
    }
}
