//! Reads the changes of a part's arcs from the change feed, each once.
//!
//! An arc has one page in flight, and after a split each half goes on from its own place. So a key's
//! changes arrive in the order of their versions, also across splits and merges.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_backup::delta::Change;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use tokio::sync::mpsc;

use super::feed::{ChangeFeed, FeedPlace, KeyspaceArc};
use super::span::Tally;

/// Pages of about 1 MiB that are being read or wait for their file; further reads wait.
pub(super) const PAGES_MAX: usize = 16;

/// The places from which a part has yet to read.
pub(super) struct Places {
    /// By version, keyspace and position. The oldest goes first, so that all advance together.
    waiting: BTreeMap<(u64, u32, u64), FeedPlace>,
    /// The keyspaces of which a shard has dropped changes. They are read no further.
    pub(super) gone: BTreeSet<u32>,
}

impl Places {
    /// Begins each arc at its own version, or at `after` if that is higher.
    pub(super) fn new(arcs: &[peer::PartArc], after: u64) -> Places {
        let mut places = Places { waiting: BTreeMap::new(), gone: BTreeSet::new() };
        for it in arcs {
            let arc = KeyspaceArc { keyspace: it.keyspace, start: it.start, end: it.end };
            places.push(FeedPlace { arc, after: it.after.max(after), after_key: Bytes::new() });
        }
        places
    }

    /// Counts the changes up to the part's end, and sends them on. Fails with `TOO_LARGE` as soon as
    /// the tally is.
    pub(super) async fn read(
        &mut self,
        feed: &dyn ChangeFeed,
        part: &peer::WritePart,
        tally: &mut Tally,
        pages: mpsc::Sender<Vec<Change>>,
    ) -> Result<(), Fault> {
        let (pages, mut reads) = (&pages, FuturesUnordered::new());
        loop {
            while reads.len() < PAGES_MAX
                && let Some(place) = self.pop(part.to)
            {
                // The room comes first, or a slow bucket would let reads in flight time out.
                reads.push(async move {
                    let room = pages.reserve().await;
                    let page = feed.changes(place.clone(), part.to, false).await;
                    (room, place, page)
                });
            }
            let Some((room, place, page)) = reads.next().await else { return Ok(()) };
            let changes = self.accept(place, page, part.to)?;
            for change in &changes {
                tally.count(change, part.to, part.delta_bytes_max);
            }
            if tally.is_too_large() {
                return Err(Fault::new(Reason::TooLarge, "the delta must end earlier"));
            }
            if !changes.is_empty() {
                room.expect("the receiver outlives the reads").send(changes);
            }
        }
    }

    /// Returns the version before the first change, or `upto` if there is none until then. Reads no
    /// values. Returns 0 if a shard has dropped changes.
    pub(super) async fn quiet_upto(
        mut self,
        feed: &dyn ChangeFeed,
        mut upto: u64,
    ) -> Result<u64, Fault> {
        let mut reads = FuturesUnordered::new();
        loop {
            while reads.len() < PAGES_MAX
                && let Some(place) = self.pop(upto)
            {
                let page = feed.changes(place.clone(), upto, true);
                reads.push(async move { (place, page.await) });
            }
            let Some((place, page)) = reads.next().await else { break };
            if let Some(first) = self.accept(place, page, upto)?.first() {
                upto = first.version - 1;
            }
        }
        Ok(if self.gone.is_empty() { upto } else { 0 })
    }

    fn push(&mut self, place: FeedPlace) {
        self.waiting.insert((place.after, place.arc.keyspace, place.arc.start), place);
    }

    /// Takes the oldest place that has not reached `upto`.
    fn pop(&mut self, upto: u64) -> Option<FeedPlace> {
        loop {
            let (_, place) = self.waiting.pop_first()?;
            if place.after < upto && !self.gone.contains(&place.arc.keyspace) {
                return Some(place);
            }
        }
    }

    /// Moves `place` past the page that follows it, and returns that page's changes up to `upto`.
    fn accept(
        &mut self,
        place: FeedPlace,
        page: Result<peer::ChangesResponse, Fault>,
        upto: u64,
    ) -> Result<Vec<Change>, Fault> {
        let keyspace = place.arc.keyspace;
        let page = match page {
            Err(fault) if fault.reason == Reason::VersionGone => {
                self.gone.insert(keyspace);
                return Ok(Vec::new());
            }
            page => page?,
        };
        let arc = KeyspaceArc { end: page.end, ..place.arc };
        let next = FeedPlace { arc, after: page.upto, after_key: page.last_key };
        if next == place && place.after < upto {
            let message = format!("a shard's changes do not reach version {upto} yet");
            return Err(Fault::new(Reason::NoQuorum, message));
        }
        self.push(next);
        if page.end != place.arc.end {
            // The shard was split.
            self.push(FeedPlace { arc: KeyspaceArc { start: page.end, ..place.arc }, ..place });
        }
        let mut changes = Vec::with_capacity(page.changes.len());
        for encoded in &page.changes {
            changes.push(decode(keyspace, encoded)?);
        }
        Ok(changes)
    }
}

/// Copies a change out of its page, so that it does not keep all of that in memory.
fn decode(keyspace: u32, encoded: &[u8]) -> Result<Change, Fault> {
    let v1::Change { key, version, entry, .. } = v1::Change::decode(encoded).map_err(|error| {
        Fault::new(Reason::Internal, format!("a shard sent an invalid change: {error}"))
    })?;
    let expires_at_ms = entry.as_ref().map_or(0, |entry| entry.expires_at_ms);
    Ok(Change { keyspace, key, value: entry.map(|entry| entry.value), version, expires_at_ms })
}
