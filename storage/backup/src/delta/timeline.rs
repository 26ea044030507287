//! Finds the versions of a series that can be restored, and the gaps between them.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::{DeltaName, Series, State};
use crate::catalog::{BaseName, CALLS_MAX};
use crate::error::Error;
use crate::layout;
use crate::manifest::{JSON_BYTES_MAX, read_json};
use crate::object::{Kind, Reader};

/// Versions that a base and an unbroken chain cover, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The version of its first base.
    pub from: u64,
    /// The end of its last delta.
    pub to: u64,
}

/// Versions that cannot be restored, both ends excluded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The last version that can.
    pub from: u64,
    /// The base that ends the gap; `None` if there is none yet.
    pub to: Option<u64>,
    /// The keyspace's name; `None` for all keyspaces.
    pub keyspace: Option<String>,
}

/// What the deltas of a series add to its bases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The spans, oldest first. Single keyspaces may have gaps within them.
    pub spans: Vec<Span>,
    /// The gaps after the first span's start, oldest first.
    pub gaps: Vec<Gap>,
    /// Names of the keyspaces that have no change log in the newest state.
    pub unlogged: Vec<String>,
    /// Why a state could not be read, so that gaps of single keyspaces may be unknown.
    pub unread: Option<Error>,
}

impl Series {
    /// Lists all deltas and reads all states. `bases` may include incomplete ones and those of
    /// other series. It does not notice damage within a delta.
    pub async fn timeline(&self, bases: &[BaseName]) -> Result<Timeline, Error> {
        let own = bases.iter().filter(|base| base.complete && base.series == *self.folder);
        let bases: BTreeSet<u64> = own.map(|base| base.version).collect();
        let mut timeline = spans(&self.list(0, u64::MAX).await?, &bases);
        let Some(start) = timeline.spans.first().map(|span| span.from) else { return Ok(timeline) };
        let mut seen = BTreeSet::new();
        for hour in self.hours_of(0, u64::MAX).await? {
            let objects = self.bucket.list(&hour).await?.objects.into_iter();
            let states = objects.filter_map(|(last, _)| {
                Some((layout::parse_delta_state(&last)?, format!("{hour}/{last}")))
            });
            let states: Vec<(u64, String)> = states.collect();
            // Nodes that may not read put a state each minute.
            for some in states.chunks(CALLS_MAX) {
                let reads: Vec<_> = some.iter().map(|(_, name)| self.read_state(name)).collect();
                for ((from, _), read) in some.iter().zip(join_all(reads).await) {
                    match read {
                        Ok(state) => timeline.add(&state, start.max(*from), &bases, &mut seen),
                        Err(error @ Error::Unavailable { .. }) => return Err(error),
                        Err(error) => timeline.unread = Some(error),
                    }
                }
            }
        }
        timeline.gaps.sort_by_key(|gap| gap.from);
        Ok(timeline)
    }

    async fn read_state(&self, name: &str) -> Result<State, Error> {
        let stored = self.bucket.get(name, JSON_BYTES_MAX).await?;
        read_json(&mut Reader::open(stored, Kind::State, name, &self.keys, &self.url(name))?)
    }
}

impl Timeline {
    /// Adds the gaps of a state that holds after `from`. `seen` has the keyspaces of earlier
    /// states, each with its `since`.
    fn add(
        &mut self,
        state: &State,
        from: u64,
        bases: &BTreeSet<u64>,
        seen: &mut BTreeSet<(u32, u64)>,
    ) {
        self.unlogged.clear();
        for keyspace in &state.keyspaces {
            let Some(since) = state.since(keyspace.id) else {
                self.unlogged.push(keyspace.name.clone());
                continue;
            };
            let to = bases.range(since..).next().copied();
            let is_new = seen.insert((keyspace.id, since)) && to.is_none_or(|to| to > from);
            let covers = |gap: &Gap| gap.keyspace.is_none() && gap.from <= from && gap.to == to;
            if is_new && !self.gaps.iter().any(covers) {
                self.gaps.push(Gap { from, to, keyspace: Some(keyspace.name.clone()) });
            }
        }
    }
}

/// Returns the spans of linked deltas, and the gaps that their holes cause.
fn spans(links: &[DeltaName], bases: &BTreeSet<u64>) -> Timeline {
    let mut timeline = Timeline::default();
    for run in links.chunk_by(|earlier, later| later.from <= earlier.to) {
        let (from, to) = (run[0].from, run[run.len() - 1].to);
        timeline.spans.extend(bases.range(from..to).next().map(|base| Span { from: *base, to }));
    }
    let newest = links.last().map_or(0, |name| name.to);
    for (at, span) in timeline.spans.iter().enumerate().filter(|(_, span)| span.to < newest) {
        let to = timeline.spans.get(at + 1).map(|next| next.from);
        timeline.gaps.push(Gap { from: span.to, to, keyspace: None });
    }
    timeline
}
