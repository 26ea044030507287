//! Keeps the pages of changes that were read for watches, and cuts responses from them.
//!
//! All watches of one selection share its pages. A watch can enter a page at any cursor and leaves
//! it at its end, so watches that read at different speeds come to ask for the same pages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed::{PAGE_BYTES_MAX, PAGE_CHANGES_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use prost::Message;
use tokio::time::Instant;

use super::cursors::{Cursor, Span};

/// Memory for the pages of all watches: four times what the reads that catch up return at once.
/// Beyond it the oldest pages are dropped, and read again if a watch still needs them.
const CACHE_BYTES_MAX: usize = 64 << 20;
/// How long a page waits for slower watches, which afterwards read it again.
const PAGE_AGE_MAX: Duration = Duration::from_secs(5);
/// Memory of a page and its index entries, without changes.
const PAGE_OVERHEAD_BYTES: usize = 512;
/// The tag and length that precede a change in a response.
const FRAMING_BYTES: usize = 5;

/// Identifies a selection: a keyspace, a range, and the parts of each change to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SelectionId(pub(super) u64);

/// The changes of a selection on an arc, after a cursor.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Query {
    pub(super) selection: SelectionId,
    pub(super) span: Span,
    pub(super) cursor: Cursor,
}

/// All changes of a selection on `span` after `from` and up to `to`, by version and key.
pub(super) struct Page {
    selection: SelectionId,
    pub(super) span: Span,
    from: Cursor,
    pub(super) to: Cursor,
    changes: Vec<v1::Change>,
    /// At each index, the encoded size of the changes before it. One longer than `changes`.
    offsets: Vec<usize>,
}

impl Page {
    /// Decodes a leader's answer. Fails if it does not advance the cursor, as a deposed leader's.
    pub(super) fn decode(query: &Query, answer: peer::ChangesResponse) -> Result<Page, Fault> {
        let to = Cursor::new(answer.upto, &answer.last_key);
        if to <= query.cursor {
            return Err(Fault::new(Reason::TooStale, "the replica has not reached the cursor"));
        }
        let (mut changes, mut offsets) = (Vec::with_capacity(answer.changes.len()), vec![0]);
        for encoded in answer.changes {
            offsets.push(offsets[changes.len()] + encoded.len() + FRAMING_BYTES);
            changes.push(v1::Change::decode(encoded).map_err(|error| {
                Fault::new(Reason::Internal, format!("a leader sent an invalid change: {error}"))
            })?);
        }
        let (span, from) = (query.span.answered(answer.end), query.cursor.clone());
        Ok(Page { selection: query.selection, span, from, to, changes, offsets })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let count = self.changes.len();
        PAGE_OVERHEAD_BYTES + self.offsets[count] + count * size_of::<v1::Change>()
    }

    fn key(&self, number: PageNumber) -> PageKey {
        (self.selection, self.span.first, self.to.version, number)
    }
}

/// The order in which pages were added.
pub(super) type PageNumber = u64;
/// A page's selection, first position, last complete version and number.
type PageKey = (SelectionId, u64, u64, PageNumber);

/// The recent pages of a node.
#[derive(Default)]
pub(super) struct Pages {
    by_place: BTreeMap<PageKey, Arc<Page>>,
    by_age: BTreeMap<PageNumber, (Instant, PageKey)>,
    added: PageNumber,
    bytes: usize,
}

impl Pages {
    pub(super) fn add(&mut self, page: Page, now: Instant) {
        self.bytes += page.memory_bytes();
        self.evict(now);
        self.added += 1;
        let key = page.key(self.added);
        self.by_age.insert(self.added, (now, key));
        self.by_place.insert(key, Arc::new(page));
    }

    /// Returns a page that advances the query's cursor, on its arc or on a first part of it.
    pub(super) fn find(&self, query: &Query) -> Option<(PageNumber, Arc<Page>)> {
        let Query { selection, span, cursor } = query;
        let lowest = (*selection, span.first, cursor.version, 0);
        let mut pages = self.by_place.range(lowest..=(*selection, span.first, u64::MAX, u64::MAX));
        let (key, page) = pages.find(|(_, page)| {
            page.from <= *cursor && *cursor < page.to && page.span.last <= span.last
        })?;
        Some((key.3, page.clone()))
    }

    pub(super) fn remove(&mut self, number: PageNumber) {
        let page = self.by_age.remove(&number).and_then(|(_, key)| self.by_place.remove(&key));
        self.bytes -= page.map_or(0, |page| page.memory_bytes());
    }

    /// Drops the pages beyond the limits on memory and age.
    pub(super) fn evict(&mut self, now: Instant) {
        while let Some((&number, &(added_at, _))) = self.by_age.first_key_value() {
            if self.bytes <= CACHE_BYTES_MAX && now < added_at + PAGE_AGE_MAX {
                return;
            }
            self.remove(number);
        }
    }
}

/// The changes of one response, as parts of pages, so that they are copied outside any lock.
#[derive(Default)]
pub(super) struct Slices {
    parts: Vec<(Arc<Page>, Range<usize>)>,
    count: usize,
    bytes: usize,
    /// The highest version among the changes.
    pub(super) newest: u64,
}

impl Slices {
    /// Adds as many of a page's changes after `cursor` as fit in a response. Returns the new
    /// cursor, or `None` if the response is full.
    pub(super) fn add(&mut self, page: &Arc<Page>, cursor: &Cursor) -> Option<Cursor> {
        let first = page.changes.partition_point(|change| cursor.has_passed(change));
        if first == page.changes.len() {
            return Some(page.to.clone());
        }
        let offset_max = page.offsets[first] + PAGE_BYTES_MAX.saturating_sub(self.bytes);
        let by_bytes = page.offsets.partition_point(|offset| *offset <= offset_max) - 1;
        let end = by_bytes.min(first + PAGE_CHANGES_MAX - self.count);
        // A change that is larger than a response goes alone.
        let end = if self.is_empty() { end.max(first + 1) } else { end };
        let last = page.changes[first..end].last()?;
        self.count += end - first;
        self.bytes += page.offsets[end] - page.offsets[first];
        self.newest = self.newest.max(last.version);
        self.parts.push((page.clone(), first..end));
        Some(match page.changes.get(end) {
            None => page.to.clone(),
            Some(next) if next.version == last.version => Cursor::new(last.version - 1, &last.key),
            Some(next) => Cursor::new(next.version - 1, &[]),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn last(&self) -> Option<&v1::Change> {
        self.parts.last().and_then(|(page, range)| page.changes[range.clone()].last())
    }

    /// Returns the changes, whose keys and values stay shared with the pages.
    pub(super) fn into_changes(self) -> Vec<v1::Change> {
        let mut changes = Vec::with_capacity(self.count);
        for (page, range) in self.parts {
            changes.extend_from_slice(&page.changes[range]);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn query(version: u64) -> Query {
        Query { selection: SelectionId(1), span: Span::RING, cursor: Cursor::new(version, b"") }
    }

    /// Returns a page from version 10 to 20, of changes given by version, key and value size.
    fn page(changes: &[(u64, &'static str, usize)]) -> Page {
        let changes = changes.iter().map(|&(version, key, size)| {
            let entry = Some(v1::Entry { value: vec![0; size].into(), ..Default::default() });
            let change = v1::Change { key: key.into(), version, entry, ..Default::default() };
            Bytes::from(change.encode_to_vec())
        });
        let changes = changes.collect();
        let answer = peer::ChangesResponse { changes, upto: 20, ..Default::default() };
        Page::decode(&query(10), answer).unwrap()
    }

    #[test]
    fn responses_take_each_change_after_the_cursor_once() {
        let half = PAGE_BYTES_MAX / 2;
        let changes = [(11, "z", 1), (12, "a", half), (12, "b", 3 * half), (15, "a", half)];
        let (page, mut cursor) = (Arc::new(page(&changes)), Cursor::new(11, b""));
        for (key, next) in [("a", (11, "a")), ("b", (14, "")), ("a", (20, ""))] {
            let mut slices = Slices::default();
            cursor = slices.add(&page, &cursor).unwrap();
            assert_eq!(cursor, Cursor::new(next.0, next.1.as_bytes()));
            assert!(cursor == page.to || slices.add(&page, &cursor).is_none(), "it is full");
            let keys: Vec<_> = slices.into_changes().into_iter().map(|it| it.key).collect();
            assert_eq!(keys, [key]);
        }
    }

    #[test]
    fn a_page_serves_only_cursors_and_arcs_that_it_continues() {
        let (mut pages, now) = (Pages::default(), Instant::now());
        pages.add(page(&[]), now);
        let found = [9, 10, 19, 20].map(|version| pages.find(&query(version)).is_some());
        assert_eq!(found, [false, true, true, false]);
        assert!(pages.find(&Query { span: Span::new(0, 7), ..query(10) }).is_none());
        assert!(pages.find(&Query { selection: SelectionId(2), ..query(10) }).is_none());
        pages.evict(now + PAGE_AGE_MAX);
        assert!(pages.find(&query(10)).is_none());
        assert_eq!(pages.bytes, 0);
    }

    #[test]
    fn memory_is_bounded() {
        let (mut pages, now) = (Pages::default(), Instant::now());
        for _ in 0..CACHE_BYTES_MAX / PAGE_BYTES_MAX + 2 {
            pages.add(page(&[(11, "a", PAGE_BYTES_MAX)]), now);
            assert!(pages.bytes <= CACHE_BYTES_MAX);
        }
    }
}
