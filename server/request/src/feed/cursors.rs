//! Tracks how far a watch has come on each arc. Cursors belong to ring positions, not to shards, so
//! splits and merges do not change them.

use bytes::Bytes;
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{Ring, Shard, ShardId};
use coracle_proto::v1;
use coracle_storage_env::Mutant;

/// An arc by its first and last position, which unlike its end never wraps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Span {
    pub(super) const RING: Span = Span { first: 0, last: u64::MAX };

    /// Takes an exclusive end, where 0 means 2⁶⁴.
    pub(super) fn new(start: u64, end: u64) -> Span {
        Span { first: start, last: end.wrapping_sub(1) }
    }

    pub(super) fn at(position: u64) -> Span {
        Span { first: position, last: position }
    }

    pub(super) fn contains(self, position: u64) -> bool {
        (self.first..=self.last).contains(&position)
    }

    /// Returns a data shard's arc.
    pub(super) fn of(shard: &Shard) -> Span {
        shard.arc.map_or(Span::RING, |arc| Span::new(arc.start().0, arc.end()))
    }

    /// Returns the exclusive end; 0 means 2⁶⁴.
    pub(super) fn end(self) -> u64 {
        self.last.wrapping_add(1)
    }

    /// Returns the part that an answer with this `end` covers. A split makes it smaller.
    pub(super) fn answered(self, end: u64) -> Span {
        if Mutant::BooksAskedArc.enabled() {
            return self;
        }
        Span { last: end.wrapping_sub(1).clamp(self.first, self.last), ..self }
    }

    pub(super) fn at_version(self, version: u64) -> v1::ArcVersion {
        v1::ArcVersion { start: self.first, end: self.end(), version }
    }
}

/// Values of arcs, which are in ring order and do not overlap. They need not cover the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArcMap<T>(Vec<(Span, T)>);

impl<T: Default> Default for ArcMap<T> {
    /// Covers the ring with the default value.
    fn default() -> ArcMap<T> {
        ArcMap(vec![(Span::RING, T::default())])
    }
}

impl<T: Clone + PartialEq> ArcMap<T> {
    /// Takes arcs in ring order, without overlap.
    pub(super) fn new(arcs: Vec<(Span, T)>) -> ArcMap<T> {
        ArcMap(arcs)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Span, &T)> {
        self.0.iter().map(|(span, value)| (*span, value))
    }

    pub(super) fn covers_ring(&self) -> bool {
        let lengths = self.0.iter().map(|(arc, _)| u128::from(arc.last - arc.first) + 1);
        lengths.sum::<u128>() == 1 << 64
    }

    /// Returns the parts that lie in `span`.
    pub(super) fn within(&self, span: Span) -> impl Iterator<Item = (Span, &T)> {
        let arcs = self.0[self.index(span.first)..].iter();
        arcs.take_while(move |(arc, _)| arc.first <= span.last).map(move |(arc, value)| {
            (Span { first: arc.first.max(span.first), last: arc.last.min(span.last) }, value)
        })
    }

    /// Changes the values of the parts that lie in `span`.
    pub(super) fn update(&mut self, span: Span, mut change: impl FnMut(Span, &mut T)) {
        self.cut(span.first);
        self.cut(span.end());
        let index = self.index(span.first);
        let arcs = self.0[index..].iter_mut().take_while(|(arc, _)| arc.first <= span.last);
        arcs.for_each(|(arc, value)| change(*arc, value));
    }

    /// Joins adjacent arcs with equal values.
    pub(super) fn coalesce(&mut self) {
        self.0.dedup_by(|(arc, value), (previous, previous_value)| {
            let joins = previous.end() == arc.first && *previous_value == *value;
            if joins {
                previous.last = arc.last;
            }
            joins
        });
    }

    /// Returns the index of the first arc that does not end before `position`.
    fn index(&self, position: u64) -> usize {
        self.0.partition_point(|(arc, _)| arc.last < position)
    }

    /// Splits the arc that contains `at`, unless it begins there.
    fn cut(&mut self, at: u64) {
        let index = self.index(at);
        let Some((arc, value)) = self.0.get_mut(index).filter(|(arc, _)| arc.first < at) else {
            return;
        };
        let second = (Span { first: at, last: arc.last }, value.clone());
        arc.last = at - 1;
        self.0.insert(index + 1, second);
    }
}

/// A place in the order of changes: after all up to `version`, and after those of the next version
/// up to `key`, unless that is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cursor {
    pub(super) version: u64,
    pub(super) key: Bytes,
}

impl Cursor {
    /// Copies the key, which may be a slice of a whole page.
    pub(super) fn new(version: u64, key: &[u8]) -> Cursor {
        Cursor { version, key: Bytes::copy_from_slice(key) }
    }

    pub(super) fn has_passed(&self, change: &v1::Change) -> bool {
        (change.version.saturating_sub(1), &change.key) <= (self.version, &self.key)
    }
}

/// For each arc, the version up to which the notifier has marked all watches.
pub(super) type Frontier = ArcMap<u64>;

/// An arc of one shard on which a watch must read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unread {
    pub(super) span: Span,
    pub(super) shard: ShardId,
    pub(super) cursor: Cursor,
    /// The version that the cursor must reach.
    pub(super) target: u64,
}

/// The cursors of one watch. On an arc it is either *behind*, with a target above its cursor, and
/// must read; or it *follows*, and is complete up to the frontier without any work.
///
/// Invariants:
/// - no change of the range lies above both cursor and target, and at or below the frontier;
/// - a cursor with a key is behind.
pub(super) struct Cursors(ArcMap<Place>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Place {
    cursor: Cursor,
    /// 0 while the watch follows.
    target: u64,
}

impl Place {
    fn is_behind(&self) -> bool {
        self.target > self.cursor.version
    }
}

impl Cursors {
    /// Starts after the version of each arc, and behind wherever the frontier has passed that.
    pub(super) fn new(start: &ArcMap<u64>, frontier: &Frontier) -> Cursors {
        let place = |version| Place { cursor: Cursor::new(version, &[]), target: 0 };
        let places = start.iter().map(|(span, version)| (span, place(*version)));
        let mut cursors = Cursors(ArcMap::new(places.collect()));
        for (span, version) in frontier.iter() {
            cursors.mark(span, 0, *version);
        }
        cursors
    }

    /// Records that the range may have changed above `unchanged` and up to `target`. Call it before
    /// raising the frontier, with `unchanged` at or above it. Returns whether a target rose.
    pub(super) fn mark(&mut self, span: Span, unchanged: u64, target: u64) -> bool {
        let is_new = |place: &Place| target > place.target.max(place.cursor.version);
        if target <= unchanged || !self.0.within(span).any(|(_, place)| is_new(place)) {
            return false;
        }
        self.0.update(span, |_, place| {
            if is_new(place) {
                if !place.is_behind() {
                    place.cursor.version = place.cursor.version.max(unchanged);
                }
                place.target = target;
            }
        });
        true
    }

    /// Records that the changes of `span` up to `cursor` were sent.
    pub(super) fn advance(&mut self, span: Span, cursor: &Cursor) {
        self.0.update(span, |_, place| {
            place.cursor = cursor.clone();
            if !cursor.key.is_empty() {
                place.target = place.target.max(cursor.version + 1);
            } else if !place.is_behind() {
                place.target = 0;
            }
        });
    }

    /// Returns the watched arcs.
    pub(super) fn spans(&self) -> impl Iterator<Item = Span> {
        self.0.iter().map(|(span, _)| span)
    }

    pub(super) fn is_behind(&self) -> bool {
        self.0.iter().any(|(_, place)| place.is_behind())
    }

    /// Returns whether the watch must read from `cursor` at the first position of `span`.
    pub(super) fn waits_at(&self, span: Span, cursor: &Cursor) -> bool {
        let first = self.0.within(span).next();
        first.is_some_and(|(_, place)| place.is_behind() && place.cursor == *cursor)
    }

    /// Returns the arcs to read, cut at the shards of `ring`, with the oldest cursor first.
    pub(super) fn unread(&self, ring: Ring<'_>) -> Vec<Unread> {
        let mut unread = Vec::new();
        for (mut rest, place) in self.0.iter().filter(|(_, place)| place.is_behind()) {
            loop {
                let shard = ring.locate(Position(rest.first));
                let span = Span { last: Span::of(shard).last.min(rest.last), ..rest };
                let (cursor, target) = (place.cursor.clone(), place.target);
                unread.push(Unread { span, shard: shard.id, cursor, target });
                if span.last == rest.last {
                    break;
                }
                rest.first = span.end();
            }
        }
        unread.sort_by_key(|unread| unread.cursor.version);
        unread
    }

    /// Returns the version up to which each watched arc is complete. None of them ever falls.
    pub(super) fn complete(&self, frontier: &Frontier) -> ArcMap<u64> {
        let mut complete = Vec::new();
        for (span, place) in self.0.iter() {
            let own = place.cursor.version;
            if place.is_behind() {
                complete.push((span, own));
            } else {
                complete.extend(frontier.within(span).map(|(part, seen)| (part, own.max(*seen))));
            }
        }
        let mut complete = ArcMap::new(complete);
        complete.coalesce();
        complete
    }

    /// Forgets the cursors that the frontier has passed, so that an idle watch keeps one for the
    /// whole ring, however many shards there are.
    pub(super) fn compact(&mut self, frontier: &Frontier) {
        self.0.update(Span::RING, |span, place| {
            let own = place.cursor.version;
            if !place.is_behind() && own > 0 && frontier.within(span).all(|(_, seen)| *seen >= own)
            {
                *place = Place::default();
            }
        });
        self.0.coalesce();
        if self.0.0.len() == 1 {
            self.0.0.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW: Span = Span { first: 0, last: 99 };
    const HIGH: Span = Span { first: 100, last: u64::MAX };

    fn halves(low: u64, high: u64) -> ArcMap<u64> {
        ArcMap::new(vec![(LOW, low), (HIGH, high)])
    }

    #[test]
    fn updates_cut_arcs_and_skip_holes() {
        let span = |first, last| Span { first, last };
        let mut arcs = ArcMap::new(vec![(span(0, 9), 1), (span(20, u64::MAX), 1)]);
        arcs.update(span(5, 29), |_, value| *value = 2);
        let cut = [(span(0, 4), 1), (span(5, 9), 2), (span(20, 29), 2), (span(30, u64::MAX), 1)];
        assert_eq!(arcs.0, cut);
        arcs.update(Span::RING, |_, value| *value = 3);
        arcs.coalesce();
        assert_eq!(arcs.0, [(span(0, 9), 3), (span(20, u64::MAX), 3)]);
    }

    #[test]
    fn a_watch_follows_the_frontier_only_where_it_has_nothing_to_read() {
        let mut cursors = Cursors::new(&halves(10, 10), &halves(5, 20));
        assert_eq!(cursors.complete(&halves(30, 31)), halves(30, 10));
        assert!(cursors.mark(HIGH, 34, 35), "the target rises and the cursor stays");
        cursors.advance(HIGH, &Cursor::new(20, b""));
        assert_eq!(cursors.complete(&halves(30, 40)), halves(30, 20));
        cursors.advance(HIGH, &Cursor::new(44, b"within a batch"));
        assert_eq!(cursors.complete(&halves(30, 50)), halves(30, 44));
        cursors.advance(HIGH, &Cursor::new(45, b""));
        assert!(!cursors.mark(HIGH, 40, 45), "it has read this change already");
        cursors.compact(&halves(30, 40));
        assert_eq!(cursors.complete(&halves(30, 40)), halves(30, 45));
        cursors.compact(&halves(30, 50));
        assert_eq!((cursors.0.0.len(), cursors.complete(&halves(30, 50))), (1, halves(30, 50)));
    }
}
