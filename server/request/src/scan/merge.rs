//! Merges the shards' streams (lanes) in key order. Pure: reports which lanes need data, and emits
//! a key only when no lane can still produce an earlier one.
//!
//! On a run of deleted keys, a lane can advance without finding anything. Each page therefore
//! reports the last key examined. The *frontier* is the key up to which all lanes have been
//! examined.
//!
//! Each lane buffers at most the rest of one page plus the next page.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use coracle_proto::v1;

use super::page::sort_key;
use crate::call::response::entry_bytes;

/// Memory per entry in addition to its key and value; it dominates for small entries.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A k-way merge of lanes that are sorted in the same direction.
///
/// Invariants:
/// - each lane's entries, past and buffered, are in order;
/// - `order` lists exactly the non-empty lanes, the one with the next key last, each with the
///   [`leading_bytes`] of its first key;
/// - `starved` lists the empty, unfinished lanes by their last examined key;
/// - `unstarted` counts the starved lanes that have not delivered a page yet.
pub(crate) struct ScanMerge {
    reverse: bool,
    lanes: Vec<LaneBuffer>,
    order: Vec<(u128, usize)>,
    starved: BTreeSet<(Bytes, usize)>,
    unstarted: usize,
}

struct LaneBuffer {
    entries: VecDeque<v1::KeyValue>,
    bytes: usize,
    has_more: bool,
    /// Last key examined, visible or not; empty before the first page.
    examined: Bytes,
}

/// A lane delivered a duplicate or unordered key, or made no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutOfOrder;

impl ScanMerge {
    /// Creates a merge of empty lanes.
    pub(crate) fn new(lanes: usize, reverse: bool) -> ScanMerge {
        let lane = || LaneBuffer {
            entries: VecDeque::new(),
            bytes: 0,
            has_more: true,
            examined: Bytes::new(),
        };
        ScanMerge {
            reverse,
            lanes: (0..lanes).map(|_| lane()).collect(),
            order: Vec::with_capacity(lanes),
            starved: (0..lanes).map(|at| (Bytes::new(), at)).collect(),
            unstarted: lanes,
        }
    }

    /// Adds a lane's next page. If `has_more` pages follow, `examined` is the last key examined, at or
    /// after the last entry.
    pub(crate) fn push_page(
        &mut self,
        lane: usize,
        entries: Vec<v1::KeyValue>,
        has_more: bool,
        examined: Bytes,
    ) -> Result<(), OutOfOrder> {
        let buffer = &self.lanes[lane];
        assert!(buffer.has_more, "a finished lane gets no more pages");
        let in_order = buffer.examined.is_empty()
            || entries.first().is_none_or(|first| self.is_after(sort_key(first), &buffer.examined));
        let is_sorted =
            entries.is_sorted_by(|one, next| self.is_after(sort_key(next), sort_key(one)));
        if !in_order || !is_sorted {
            return Err(OutOfOrder);
        }
        if has_more {
            let entries_beyond =
                entries.last().is_some_and(|last| self.is_after(sort_key(last), &examined));
            let advanced = match buffer.examined.is_empty() {
                true => !examined.is_empty(),
                false => self.is_after(&examined, &buffer.examined),
            };
            if entries_beyond || !advanced {
                return Err(OutOfOrder);
            }
        }
        let buffer = &mut self.lanes[lane];
        let empty = buffer.entries.is_empty();
        buffer.bytes += entries.iter().map(entry_bytes).sum::<usize>();
        if empty {
            buffer.entries = entries.into();
        } else {
            buffer.entries.extend(entries);
        }
        buffer.has_more = has_more;
        let before = std::mem::replace(&mut buffer.examined, examined);
        if empty {
            self.unstarted -= usize::from(before.is_empty());
            self.starved.remove(&(before, lane));
            self.requeue(lane)?;
        }
        Ok(())
    }

    /// Returns the next entry; `None` if a lane needs data first or all lanes have finished.
    pub(crate) fn next(&mut self) -> Result<Option<v1::KeyValue>, OutOfOrder> {
        let Some(&(_, lane)) = self.order.last() else {
            return Ok(None);
        };
        let is_covered = |frontier| !self.is_after(self.head(lane), frontier);
        if self.starved() && !self.frontier().is_some_and(is_covered) {
            return Ok(None);
        }
        self.order.pop();
        let buffer = &mut self.lanes[lane];
        let entry = buffer.entries.pop_front().expect("lanes in `order` are not empty");
        buffer.bytes -= entry_bytes(&entry);
        self.requeue(lane)?;
        Ok(Some(entry))
    }

    /// Returns whether a lane needs data before all buffered entries can be emitted.
    pub(crate) fn starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Returns the key up to which no lane can deliver further entries. `None` if a lane has no
    /// page yet, or none is starved.
    pub(crate) fn frontier(&self) -> Option<&Bytes> {
        let slowest = if self.reverse { self.starved.last() } else { self.starved.first() };
        slowest.filter(|_| self.unstarted == 0).map(|(examined, _)| examined)
    }

    fn is_after(&self, key: &Bytes, other: &Bytes) -> bool {
        if self.reverse { key < other } else { key > other }
    }

    /// Returns the unfinished lanes that are empty or buffer less than `low` bytes, so that they
    /// are refilled together.
    pub(crate) fn needs_refill(&self, low: usize) -> Vec<usize> {
        let needs_refill =
            |lane: &LaneBuffer| lane.has_more && (lane.entries.is_empty() || lane.bytes < low);
        let lanes = self.lanes.iter().enumerate();
        lanes.filter(|(_, lane)| needs_refill(lane)).map(|(at, _)| at).collect()
    }

    /// Returns the number of buffered entries.
    pub(crate) fn buffered(&self) -> usize {
        self.lanes.iter().map(|lane| lane.entries.len()).sum()
    }

    /// Returns the memory used by buffered entries.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let bytes = |lane: &LaneBuffer| lane.bytes + lane.entries.len() * ENTRY_OVERHEAD_BYTES;
        self.lanes.iter().map(bytes).sum()
    }

    fn head(&self, lane: usize) -> &Bytes {
        sort_key(self.lanes[lane].entries.front().expect("lanes in `order` are not empty"))
    }

    /// Inserts a lane into `order` by its first key, or into `starved` if it is empty.
    fn requeue(&mut self, lane: usize) -> Result<(), OutOfOrder> {
        let LaneBuffer { entries, has_more, examined, .. } = &self.lanes[lane];
        let Some(first) = entries.front().map(sort_key) else {
            if *has_more {
                self.starved.insert((examined.clone(), lane));
            }
            return Ok(());
        };
        let leading = leading_bytes(first);
        let position = |(other_leading, other): &(u128, usize)| {
            let order = leading.cmp(other_leading).then_with(|| first.cmp(self.head(*other)));
            if self.reverse { order.reverse() } else { order }
        };
        match self.order.binary_search_by(position) {
            Ok(_) => Err(OutOfOrder),
            Err(at) => {
                self.order.insert(at, (leading, lane));
                Ok(())
            }
        }
    }
}

/// Returns the first 16 bytes of a key, padded with zeros. Where these differ they sort as their
/// keys do, and comparing them reads no lane's memory.
fn leading_bytes(key: &[u8]) -> u128 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
    u128::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &[&'static str]) -> Vec<v1::KeyValue> {
        keys.iter()
            .map(|key| v1::KeyValue {
                key: Bytes::from_static(key.as_bytes()),
                ..Default::default()
            })
            .collect()
    }

    /// Adds a page whose last examined key is its last entry.
    fn push_page(merge: &mut ScanMerge, lane: usize, keys: &[&'static str], has_more: bool) {
        let examined = keys.last().copied().unwrap_or_default();
        merge.push_page(lane, page(keys), has_more, examined.into()).unwrap();
    }

    fn drain(merge: &mut ScanMerge) -> Vec<String> {
        let mut keys = Vec::new();
        while let Some(entry) = merge.next().unwrap() {
            keys.push(String::from_utf8_lossy(&entry.key).into_owned());
        }
        keys
    }

    #[test]
    fn lanes_come_out_in_order_and_wait_for_each_other() {
        let mut merge = ScanMerge::new(3, false);
        push_page(&mut merge, 0, &["b", "d"], true);
        push_page(&mut merge, 1, &["a", "c", "e"], false);
        assert!(merge.starved() && drain(&mut merge).is_empty(), "lane 2 has no page yet");
        push_page(&mut merge, 2, &[], false);
        assert_eq!(drain(&mut merge), ["a", "b", "c", "d"]);
        assert!(merge.starved(), "lane 0 may have a key before e");
        assert_eq!(merge.needs_refill(usize::MAX), [0]);
        push_page(&mut merge, 0, &["f"], false);
        assert_eq!(drain(&mut merge), ["e", "f"]);
        assert!(!merge.starved() && merge.buffered_bytes() == 0);
    }

    #[test]
    fn empty_page_that_is_not_the_last_keeps_its_lane_starved() {
        let mut merge = ScanMerge::new(2, false);
        push_page(&mut merge, 0, &["b"], false);
        merge.push_page(1, page(&[]), true, "a".into()).unwrap();
        assert!(merge.starved() && drain(&mut merge).is_empty());
        push_page(&mut merge, 1, &["aa"], false);
        assert_eq!(drain(&mut merge), ["aa", "b"]);
    }

    #[test]
    fn reverse_gives_the_last_first() {
        let mut merge = ScanMerge::new(2, true);
        push_page(&mut merge, 0, &["d", "b"], false);
        push_page(&mut merge, 1, &["c"], false);
        assert_eq!(drain(&mut merge), ["d", "c", "b"]);
    }

    #[test]
    fn keys_with_equal_leading_bytes_come_out_in_order() {
        let long = ["sixteen bytes ok", "sixteen bytes ok1", "sixteen bytes ok2"];
        let mut keys = [["a", "a\0", "a\0\0"], long].concat();
        for reverse in [false, true] {
            let mut merge = ScanMerge::new(keys.len(), reverse);
            for lane in [4, 1, 3, 0, 5, 2] {
                push_page(&mut merge, lane, &[keys[lane]], false);
            }
            assert_eq!(drain(&mut merge), keys);
            keys.reverse();
        }
    }

    #[test]
    fn duplicate_and_unordered_keys_are_rejected() {
        let mut merge = ScanMerge::new(2, false);
        push_page(&mut merge, 0, &["a"], false);
        assert_eq!(merge.push_page(1, page(&["a"]), false, "a".into()), Err(OutOfOrder));
        for keys in [["b", "a"], ["b", "b"]] {
            let mut merge = ScanMerge::new(1, false);
            assert_eq!(merge.push_page(0, page(&keys), false, Bytes::new()), Err(OutOfOrder));
        }
        let mut merge = ScanMerge::new(1, false);
        merge.push_page(0, page(&["a"]), true, "c".into()).unwrap();
        let repeated = merge.push_page(0, page(&["c"]), false, Bytes::new());
        assert_eq!(repeated, Err(OutOfOrder), "c was already examined");
    }

    #[test]
    fn entries_up_to_the_frontier_are_emitted_despite_an_empty_lane() {
        for reverse in [false, true] {
            let ordered = |keys: [&'static str; 5]| {
                let mut keys = keys;
                if reverse {
                    keys.reverse();
                }
                keys
            };
            let [a, b, c, d, e] = ordered(["a", "b", "c", "d", "e"]);
            let mut merge = ScanMerge::new(3, reverse);
            push_page(&mut merge, 0, &[a, c, e], false);
            assert_eq!(merge.frontier(), None);
            merge.push_page(1, page(&[]), true, c.into()).unwrap();
            assert!(merge.frontier().is_none() && drain(&mut merge).is_empty());
            merge.push_page(2, page(&[b]), true, d.into()).unwrap();
            assert_eq!(drain(&mut merge), [a, b, c], "all lanes examined these");
            assert_eq!(merge.frontier(), Some(&Bytes::from(c)), "the minimum of both lanes");
            merge.push_page(1, page(&[]), true, e.into()).unwrap();
            assert!(drain(&mut merge).is_empty());
            assert_eq!(merge.frontier(), Some(&Bytes::from(d)));
            merge.push_page(2, page(&[]), false, Bytes::new()).unwrap();
            assert_eq!(drain(&mut merge), [e]);
            merge.push_page(1, page(&[]), false, Bytes::new()).unwrap();
            assert!(!merge.starved() && merge.frontier().is_none());
        }
    }

    /// Builds one page as a scan does, with at most `refills` refills. Returns the keys, the
    /// position, and whether it is the last page.
    fn one_page(
        merge: &mut ScanMerge,
        rest: &mut [VecDeque<(Bytes, bool)>],
        mut refills: usize,
        mut random: impl FnMut(usize) -> usize,
    ) -> (Vec<Bytes>, Option<Bytes>, bool) {
        let mut found: Vec<Bytes> = Vec::new();
        let drained = loop {
            if found.len() == 5 {
                break false;
            } else if let Some(entry) = merge.next().unwrap() {
                found.push(entry.key);
            } else if !merge.starved() || refills == 0 {
                break true;
            } else {
                refills -= 1;
                for lane in merge.needs_refill(2) {
                    let from = &mut rest[lane];
                    let passed: Vec<_> = from.drain(..from.len().min(1 + random(6))).collect();
                    let examined = passed.last().map(|(key, _)| key.clone()).unwrap_or_default();
                    let visible = passed.into_iter().filter(|(_, visible)| *visible);
                    let entries = visible
                        .map(|(key, _)| v1::KeyValue { key, ..Default::default() })
                        .collect();
                    merge.push_page(lane, entries, !from.is_empty(), examined).unwrap();
                }
            }
        };
        let examined = merge.frontier().filter(|_| drained).cloned();
        let position = examined.or_else(|| found.last().cloned());
        (found, position, drained && !merge.starved())
    }

    #[test]
    fn every_key_is_emitted_once_in_order_across_resumes() {
        let mut state = 7u64;
        let mut random = |below: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % below
        };
        for round in 0..300 {
            let reverse = round % 2 == 1;
            let mut lanes = [const { Vec::new() }; 3];
            let mut expected = Vec::new();
            for number in 0..60 {
                let number = if reverse { 59 - number } else { number };
                let (key, visible) = (Bytes::from(format!("{number:02}")), random(4) == 0);
                expected.extend(visible.then(|| key.clone()));
                lanes[random(3)].push((key, visible));
            }
            let (mut found, mut position, mut done) = (Vec::new(), None::<Bytes>, false);
            while !done {
                // A new scan resumes after the last page.
                let is_left = |key: &Bytes| {
                    let from = position.as_ref();
                    from.is_none_or(|from| if reverse { key < from } else { key > from })
                };
                let left = |lane: &Vec<(Bytes, bool)>| {
                    lane.iter().filter(|(key, _)| is_left(key)).cloned().collect()
                };
                let mut rest: Vec<VecDeque<_>> = lanes.iter().map(left).collect();
                let mut merge = ScanMerge::new(3, reverse);
                for _ in 0..=random(3) {
                    let refills = 1 + random(3);
                    let page = one_page(&mut merge, &mut rest, refills, &mut random);
                    found.extend(page.0);
                    assert!(page.2 || page.1.is_some(), "every page makes progress");
                    (position, done) = (page.1.or(position), page.2);
                    if done {
                        break;
                    }
                }
            }
            assert_eq!(found, expected, "round {round}");
        }
    }

    #[test]
    fn page_without_progress_or_past_its_position_is_rejected() {
        for (reverse, before, after) in [(false, "a", "b"), (true, "b", "a")] {
            let mut merge = ScanMerge::new(1, reverse);
            assert_eq!(merge.push_page(0, page(&[]), true, Bytes::new()), Err(OutOfOrder));
            assert_eq!(merge.push_page(0, page(&[after]), true, before.into()), Err(OutOfOrder));
            merge.push_page(0, page(&[]), true, before.into()).unwrap();
            assert_eq!(merge.push_page(0, page(&[]), true, before.into()), Err(OutOfOrder));
            merge.push_page(0, page(&[]), true, after.into()).unwrap();
        }
    }

    #[test]
    fn only_low_lanes_are_refilled() {
        let mut merge = ScanMerge::new(3, false);
        push_page(&mut merge, 0, &["a", "b", "c"], true);
        push_page(&mut merge, 1, &["d"], true);
        push_page(&mut merge, 2, &["e"], false);
        assert_eq!(merge.needs_refill(2), [1]);
        assert_eq!(merge.needs_refill(9), [0, 1]);
        assert_eq!(merge.buffered_bytes(), 5 * (1 + ENTRY_OVERHEAD_BYTES));
    }
}
