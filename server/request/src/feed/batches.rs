//! Joins the reads of different selections, so that they share one pass over a shard's change log.
//! It does no I/O: `reads` sends the requests.
//!
//! A batch asks for one page, from its lowest cursor, with the changes that any of its reads wants.
//! Each read whose cursor lies before the page's end gets its part as a page of its own. The others
//! stay in the batch.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use coracle_proto::feed::PAGE_BYTES_MAX;
use coracle_proto::shard_map::ShardId;
use coracle_proto::{peer, v1};
use prost::Message;

use super::cursors::Span;
use super::pages::Page;
use super::registry::Read;

/// Size of a batch's ranges: some hundred reads. Further ones begin another batch.
const RANGES_BYTES_MAX: usize = 64 << 10;
/// Upper bound on the encoded size of a range and its version, without the keys.
const RANGE_OVERHEAD_BYTES: usize = 64;
/// Memory of the parts of one page, which repeat its changes where ranges overlap. The reads beyond
/// it stay in the batch.
const PARTS_BYTES_MAX: usize = 4 * PAGE_BYTES_MAX;

/// What the reads of a batch have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchKind {
    pub(super) shard: ShardId,
    pub(super) is_catching_up: bool,
    pub(super) is_shared: bool,
    keyspace: u32,
    keys_only: bool,
    with_before: bool,
    /// `None` for the ranges of single entities, which have no keys between their positions.
    span: Option<Span>,
}

impl BatchKind {
    pub(super) fn of(read: &Read, shard: ShardId) -> BatchKind {
        BatchKind {
            shard,
            is_catching_up: read.is_catching_up,
            is_shared: read.is_shared,
            keyspace: read.selection.keyspace,
            keys_only: read.selection.keys_only,
            with_before: read.selection.with_before,
            span: read.selection.position.is_none().then_some(read.query.span),
        }
    }
}

/// The batches that have not begun, oldest first, each with the size of its ranges.
#[derive(Default)]
pub(super) struct WaitingBatches(BTreeMap<BatchKind, VecDeque<(Vec<Read>, usize)>>);

impl WaitingBatches {
    /// Adds a read. Returns whether it begins a batch, which the caller must then take.
    pub(super) fn add(&mut self, kind: BatchKind, read: Read) -> bool {
        let bytes = RANGE_OVERHEAD_BYTES + read.selection.start.len() + read.selection.end.len();
        let batches = self.0.entry(kind).or_default();
        if let Some((reads, sum)) = batches.back_mut()
            && kind.is_shared
            && *sum + bytes <= RANGES_BYTES_MAX
        {
            reads.push(read);
            *sum += bytes;
            return false;
        }
        batches.push_back((vec![read], bytes));
        true
    }

    /// Takes the oldest batch of a kind, in the order of its cursors.
    pub(super) fn take(&mut self, kind: BatchKind) -> Vec<Read> {
        let batches = self.0.get_mut(&kind).expect("each batch is taken once");
        let (mut reads, _) = batches.pop_front().expect("a kind has a batch");
        if batches.is_empty() {
            self.0.remove(&kind);
        }
        reads.sort_by(|a, b| a.query.cursor.cmp(&b.query.cursor));
        reads
    }
}

/// Returns the request for a batch's page, and the ranges that it wants unless it has only one.
pub(super) fn request_of(
    batch: &[Read],
    shard: ShardId,
) -> (peer::ChangesRequest, Vec<peer::ChangesRequest>) {
    let (first, span) = (&batch[0], span_of(batch));
    let (start, end, after) = (span.first, span.end(), first.query.cursor.version);
    let mut request = peer::ChangesRequest {
        cursor: Some(peer::ShardCursor { shard: shard.0, start, end, after }),
        after_key: first.query.cursor.key.clone(),
        reach: first.target,
        ..first.selection.to_request()
    };
    if batch.len() == 1 {
        return (request, Vec::new());
    }
    let mut ranges = Vec::with_capacity(batch.len());
    for Read { query, selection, .. } in batch {
        let (start, end) = (selection.start.clone(), selection.end.clone());
        if start < request.start {
            request.start = start.clone();
        }
        if !request.end.is_empty() && (end.is_empty() || end > request.end) {
            request.end = end.clone();
        }
        let cursor = Some(peer::ShardCursor { after: query.cursor.version, ..Default::default() });
        ranges.push(peer::ChangesRequest { cursor, start, end, ..Default::default() });
    }
    (request, ranges)
}

/// Returns for each read of a batch its part of the answer, if it gets one; `None` if the answer is
/// malformed.
pub(super) fn divide(batch: &[Read], answer: &peer::ChangesResponse) -> Option<Vec<Option<Page>>> {
    let decoded = answer.changes.iter().map(|encoded| v1::Change::decode(encoded.clone()));
    let changes = decoded.collect::<Result<Vec<_>, _>>().ok()?;
    let mut by_key: Vec<usize> = (0..changes.len()).collect();
    by_key.sort_by_key(|index| &changes[*index].key);
    let below = |key: &Bytes| by_key.partition_point(|index| changes[*index].key < *key);
    let (answered, mut bytes) = (span_of(batch).answered(answer.end), 0);
    let part_of = |Read { query, selection, .. }: &Read| {
        if bytes > PARTS_BYTES_MAX || !answered.contains(query.span.first) {
            return None;
        }
        let end = if selection.end.is_empty() { by_key.len() } else { below(&selection.end) };
        let mut own = by_key[below(&selection.start)..end].to_vec();
        own.retain(|index| {
            let change = &changes[*index];
            query.span.contains(change.position) && !query.cursor.has_passed(change)
        });
        own.sort_unstable();
        // As slices, the changes would keep the whole answer in memory, and uncounted.
        let copies = own.iter().map(|index| Bytes::copy_from_slice(&answer.changes[*index]));
        let (changes, last_key) = (copies.collect(), answer.last_key.clone());
        let page = Page::decode(query, peer::ChangesResponse { changes, last_key, ..*answer });
        page.ok().inspect(|page| bytes += page.memory_bytes())
    };
    Some(batch.iter().map(part_of).collect())
}

/// Returns the arc from a batch's first position to its last.
fn span_of(batch: &[Read]) -> Span {
    batch.iter().fold(batch[0].query.span, |span, read| Span {
        first: span.first.min(read.query.span.first),
        last: span.last.max(read.query.span.last),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::cursors::Cursor;
    use super::super::pages::{Query, SelectionId, Slices};
    use super::super::registry::Selection;
    use super::*;

    fn read(start: &'static str, end: &'static str, span: Span, after: u64) -> Read {
        let query = Query { selection: SelectionId(1), span, cursor: Cursor::new(after, b"") };
        let selection = Selection { start: start.into(), end: end.into(), ..Selection::default() };
        Read { query, selection, target: 99, is_catching_up: true, is_shared: true }
    }

    /// Returns a page up to version 20 and position 100, of changes by version, key and position.
    fn answer(changes: &[(u64, &'static str, u64)], value_bytes: usize) -> peer::ChangesResponse {
        let changes = changes.iter().map(|&(version, key, position)| {
            let value = vec![0; value_bytes].into();
            let entry = Some(v1::Entry { value, ..Default::default() });
            let change =
                v1::Change { key: key.into(), version, position, entry, ..Default::default() };
            Bytes::from(change.encode_to_vec())
        });
        let changes = changes.collect();
        peer::ChangesResponse { end: 100, changes, upto: 20, ..Default::default() }
    }

    fn versions(page: Page) -> Vec<u64> {
        let mut slices = Slices::default();
        slices.add(&Arc::new(page), &Cursor::default());
        slices.into_changes().iter().map(|change| change.version).collect()
    }

    #[test]
    fn a_read_gets_its_own_changes_in_order_and_no_page_that_the_answer_does_not_cover() {
        let batch = [
            read("b", "d", Span::RING, 10),
            read("a", "", Span::at(7), 10),
            read("x", "y", Span::RING, 10),
            read("b", "d", Span::RING, 12),
            read("b", "d", Span::at(100), 12),
            read("b", "d", Span::RING, 20),
        ];
        let (request, ranges) = request_of(&batch, ShardId(1));
        assert_eq!((request.start, request.end, ranges.len()), ("a".into(), "".into(), 6));
        let changes = [(11, "c", 5), (12, "b", 7), (13, "d", 7), (14, "b", 7)];
        let parts = divide(&batch, &answer(&changes, 1)).unwrap();
        assert_eq!(parts[0].as_ref().unwrap().span, Span::new(0, 100));
        let parts: Vec<_> = parts.into_iter().map(|part| part.map(versions)).collect();
        let served = [vec![11, 12, 14], vec![12, 13, 14], vec![], vec![14]].map(Some);
        assert_eq!((&parts[..4], &parts[4..]), (&served[..], &[None, None][..]));
    }

    #[test]
    fn batches_and_the_parts_of_overlapping_ranges_are_bounded() {
        let (mut waiting, read) = (WaitingBatches::default(), || read("", "", Span::RING, 10));
        let (kind, full) =
            (BatchKind::of(&read(), ShardId(1)), RANGES_BYTES_MAX / RANGE_OVERHEAD_BYTES);
        assert_eq!((0..=full).filter(|_| waiting.add(kind, read())).count(), 2);
        let batch = waiting.take(kind);
        assert_eq!((batch.len(), waiting.take(kind).len(), waiting.0.len()), (full, 1, 0));
        let parts = divide(&batch, &answer(&[(11, "a", 5)], PAGE_BYTES_MAX)).unwrap();
        assert_eq!(parts.iter().flatten().count(), PARTS_BYTES_MAX / PAGE_BYTES_MAX);
    }
}
