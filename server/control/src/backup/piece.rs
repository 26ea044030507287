//! Reads the changes of one delta from all shards, within a limit of memory.
//!
//! Every version below a fixed one is a consistent cut. So a delta that grows too large simply ends
//! earlier, and the next one reads the rest again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;

use super::feed::{ChangeFeed, FeedPlace, KeyspaceArc};

/// Memory for the changes of one delta: a round of 40,000 small puts per second. Beyond: it ends
/// earlier, though never within a version.
pub(super) const BYTES_MAX: usize = 32 << 20;
/// Memory that a change takes besides its encoding.
const CHANGE_BYTES: usize = 128;
/// Pages of at most 1 MiB that are read at a time; further ones wait.
const READS_MAX: usize = 16;
/// Number of ends that a shortened piece may have. The requested end, which differs in each round,
/// chooses one. Otherwise the rounds would repeat a name that a write-once bucket may have taken.
const END_SPREAD: u64 = 251;

/// The changes of a ring up to a version.
#[derive(Debug, Default)]
pub(super) struct Piece {
    /// The version at which it ends.
    pub(super) to: u64,
    /// The changes with their keyspaces, in no particular order.
    pub(super) changes: Vec<(u32, v1::Change)>,
    /// The keyspaces of which a shard no longer has all changes. `changes` has none of them.
    pub(super) gone: BTreeSet<u32>,
    bytes: usize,
}

impl Piece {
    /// Reads the changes of `arcs` up to a version, which is at most `to`. `after` has the version
    /// above which a keyspace's changes are wanted. `to` must not exceed a fixed version.
    pub(super) async fn read(
        feed: &dyn ChangeFeed,
        arcs: Vec<KeyspaceArc>,
        after: &BTreeMap<u32, u64>,
        to: u64,
    ) -> Result<Piece, Fault> {
        let mut piece = Piece { to, ..Piece::default() };
        let mut waiting = Vec::new();
        for arc in arcs {
            if let Some(&after) = after.get(&arc.keyspace) {
                waiting.push(FeedPlace { arc, after, after_key: Bytes::new() });
            }
        }
        let mut reads = FuturesUnordered::new();
        loop {
            while reads.len() < READS_MAX
                && let Some(place) = waiting.pop()
            {
                if place.after < piece.to && !piece.gone.contains(&place.arc.keyspace) {
                    let page = feed.changes(place.clone(), to);
                    reads.push(async move { (place, page.await) });
                }
            }
            let Some((place, page)) = reads.next().await else { break };
            match page {
                Ok(page) => waiting.extend(piece.add_page(place, page)?),
                Err(fault) if fault.reason == Reason::VersionGone => {
                    piece.gone.insert(place.arc.keyspace);
                }
                Err(fault) => return Err(fault),
            }
        }
        if piece.to < to {
            piece.end_earlier(to % END_SPREAD);
        }
        piece.changes.retain(|(keyspace, _)| !piece.gone.contains(keyspace));
        Ok(piece)
    }

    /// Adds the page that follows `place`, and returns where to read on.
    fn add_page(
        &mut self,
        place: FeedPlace,
        page: peer::ChangesResponse,
    ) -> Result<Vec<FeedPlace>, Fault> {
        for encoded in &page.changes {
            // From a slice it is copied, so that it does not keep its whole page in memory.
            let change = v1::Change::decode(&encoded[..]).map_err(|error| {
                Fault::new(Reason::Internal, format!("a shard sent an invalid change: {error}"))
            })?;
            if change.version <= self.to {
                self.bytes += bytes_of(&change);
                self.changes.push((place.arc.keyspace, change));
            }
        }
        self.shorten(BYTES_MAX);
        let arc = KeyspaceArc { end: page.end, ..place.arc };
        let next = FeedPlace { arc, after: page.upto, after_key: page.last_key };
        if next == place {
            let message = format!("a shard's changes do not reach version {} yet", self.to);
            return Err(Fault::new(Reason::NoQuorum, message));
        }
        if page.end == place.arc.end {
            return Ok(vec![next]);
        }
        // The shard was split.
        Ok(vec![next, FeedPlace { arc: KeyspaceArc { start: page.end, ..place.arc }, ..place }])
    }

    /// Ends up to `versions` earlier, but keeps the oldest change.
    fn end_earlier(&mut self, versions: u64) {
        let oldest = self.changes.iter().map(|(_, it)| it.version).min();
        self.to = self.to.saturating_sub(versions).max(oldest.unwrap_or(self.to));
        self.changes.retain(|(_, change)| change.version <= self.to);
    }

    /// Drops the newest quarter of the changes until the rest fits, or has only one version.
    fn shorten(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max {
            let mut versions: Vec<u64> = self.changes.iter().map(|(_, it)| it.version).collect();
            versions.sort_unstable();
            let dropped = versions[versions.len() * 3 / 4];
            self.to = (dropped - 1).max(versions[0]);
            self.changes.retain(|(_, change)| change.version <= self.to);
            self.bytes = self.changes.iter().map(|(_, change)| bytes_of(change)).sum();
            if self.to == versions[0] {
                return;
            }
        }
    }
}

fn bytes_of(change: &v1::Change) -> usize {
    change.encoded_len() + CHANGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the end and the number of changes of a piece with room for `room` changes.
    fn shortened(versions: &[u64], room: usize) -> (u64, usize) {
        let change = |version: &u64| (1, v1::Change { version: *version, ..Default::default() });
        let changes: Vec<(u32, v1::Change)> = versions.iter().map(change).collect();
        let each = bytes_of(&changes[0].1);
        let mut piece = Piece { to: 99, bytes: each * changes.len(), changes, ..Piece::default() };
        piece.shorten(each * room);
        (piece.to, piece.changes.len())
    }

    #[test]
    fn an_earlier_end_drops_later_changes_but_never_all() {
        let ended = |by: u64| {
            let change = |version| (1, v1::Change { version, ..Default::default() });
            let mut piece =
                Piece { to: 29, changes: [20, 10].map(change).into(), ..Piece::default() };
            piece.end_earlier(by);
            (piece.to, piece.changes.len())
        };
        assert_eq!([0, 9, 10, 250].map(ended), [(29, 2), (20, 2), (19, 1), (10, 1)]);
    }

    #[test]
    fn a_large_piece_ends_earlier_but_keeps_a_version_whole() {
        assert_eq!(shortened(&[40, 10, 30, 20], 4), (99, 4));
        assert_eq!(shortened(&[40, 10, 30, 20], 2), (29, 2));
        assert_eq!(shortened(&[10, 20, 20, 20], 2), (19, 1));
        assert_eq!(shortened(&[10, 10, 10, 10, 20], 2), (10, 4));
    }
}
