//! Keeps operations in the order of their ids. They mostly leave in that order too, which a queue
//! does with fewer copies and allocations than a tree.

use std::collections::VecDeque;

/// Items in ascending order of id.
pub(super) struct ById<T>(VecDeque<(u64, T)>);

impl<T> Default for ById<T> {
    fn default() -> ById<T> {
        ById(VecDeque::new())
    }
}

impl<T> ById<T> {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds an item whose id is above all others.
    pub(super) fn push(&mut self, id: u64, item: T) {
        debug_assert!(self.0.back().is_none_or(|(last, _)| *last < id), "ids ascend");
        self.0.push_back((id, item));
    }

    pub(super) fn pop_first(&mut self) -> Option<(u64, T)> {
        self.0.pop_front()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.position(id).is_some()
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        self.0.remove(self.position(id)?).map(|(_, item)| item)
    }

    fn position(&self, id: u64) -> Option<usize> {
        if self.0.front()?.0 == id {
            return Some(0);
        }
        self.0.binary_search_by_key(&id, |(id, _)| *id).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_leave_in_any_order() {
        let mut items = ById::default();
        (1..=5).for_each(|id| items.push(id, id * 10));
        let removed = [3, 3, 1, 5, 0, 6].map(|id| items.remove(id));
        assert_eq!(removed, [Some(30), None, Some(10), Some(50), None, None]);
        assert!(items.contains(4) && !items.contains(3));
        assert_eq!((items.pop_first(), items.len()), (Some((2, 20)), 1));
    }
}
