//! Lists deltas by their names, and links them into a chain.

use futures_util::future::try_join_all;

use super::{DeltaName, Series};
use crate::catalog::{COUNTER_BITS, time_of};
use crate::error::Error;
use crate::layout;

/// Folders that are listed at once. A day has 1,440 small ones, so latency dominates.
const LISTINGS_MAX: usize = 20;

/// Hours that are listed without asking first whether they were pruned. A standby's polls cover no
/// more, and so make no extra call.
const UNCHECKED_HOURS_MAX: usize = 2;

/// A minute, as versions.
const MINUTE: u64 = 60_000 << COUNTER_BITS;

/// How far a listing looks beyond its range for a delta that covers a hole: an hour, as versions.
/// Writers cut a backlog into far shorter deltas. Beyond it, the hole counts as one.
const LOOKAHEAD: u64 = 3_600_000 << COUNTER_BITS;

/// Deltas that hold every change above `after` and up to `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The version after which it begins.
    pub after: u64,
    /// The version that it reaches: the requested one, or less if the deltas end or have a hole.
    pub end: u64,
    /// The deltas, ascending. Neighbours may overlap.
    pub links: Vec<DeltaName>,
    /// Why it ends early although later deltas exist: [`Error::Missing`] names the delta that would
    /// close the hole, and [`Error::Invalid`] says that none was written.
    pub hole: Option<Error>,
}

impl Series {
    /// Lists the chain from `after` towards `up_to`, which may be `u64::MAX`. The caller checks how
    /// far it reaches.
    pub async fn chain(&self, after: u64, up_to: u64) -> Result<Chain, Error> {
        let mut chain = Chain { after, end: after, ..Chain::default() };
        for name in self.list(after, up_to).await? {
            if chain.end >= up_to {
                break;
            }
            if name.from > chain.end {
                chain.hole = Some(self.hole(chain.end, name).await?);
                break;
            }
            chain.links.push(name);
            chain.end = name.to.min(up_to);
        }
        Ok(chain)
    }

    /// Returns the newest delta, whose state has the newest erasures and policy.
    pub async fn newest(&self) -> Result<Option<DeltaName>, Error> {
        Ok(self.last_minute().await?.into_iter().max())
    }

    /// Returns all deltas that end in the newest one's minute or in the minute before, ascending.
    /// Unlike a chain, it includes those that lie within others.
    pub async fn recent(&self) -> Result<Vec<DeltaName>, Error> {
        let mut names = self.last_minute().await?;
        if let Some(earlier) = names.first().and_then(|name| name.to.checked_sub(MINUTE)) {
            names.extend(self.names_in(&layout::delta_minute(&self.folder, earlier)).await?);
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Lists the last minute that has deltas.
    async fn last_minute(&self) -> Result<Vec<DeltaName>, Error> {
        let mut hours = self.hours().await?;
        let Some(last) = hours.pop() else { return Ok(Vec::new()) };
        if let Some(names) = self.last_minute_in(&last).await? {
            return Ok(names);
        }
        for hour in self.without_pruned(hours).await?.into_iter().rev() {
            if let Some(names) = self.last_minute_in(&hour).await? {
                return Ok(names);
            }
        }
        Ok(Vec::new())
    }

    async fn last_minute_in(&self, hour: &str) -> Result<Option<Vec<DeltaName>>, Error> {
        for minute in self.subfolders(hour).await?.into_iter().rev() {
            let names = self.names_in(&minute).await?;
            if !names.is_empty() {
                return Ok(Some(names));
            }
        }
        Ok(None)
    }

    /// Lists the deltas that end above `after`, at least until one begins at or above `up_to`. Both
    /// their beginnings and their ends ascend: one that lies within another is left out, unless
    /// `up_to` can be reached without the other. So no later delta changes what a version holds.
    pub(crate) async fn list(&self, after: u64, up_to: u64) -> Result<Vec<DeltaName>, Error> {
        let first_minute = layout::delta_minute(&self.folder, after);
        let mut links = Vec::new();
        for hour in self.hours_of(after, u64::MAX).await? {
            let mut minutes = self.subfolders(&hour).await?;
            minutes.retain(|minute| *minute >= first_minute);
            for some in minutes.chunks(LISTINGS_MAX) {
                let listings: Vec<_> = some.iter().map(|minute| self.names_in(minute)).collect();
                let mut names = try_join_all(listings).await?.concat();
                names.retain(|name| name.to > after);
                names.sort_unstable();
                for name in names {
                    // A longer delta may have a gap that the shorter ones lack.
                    if name.from >= up_to || !covers(&links, after, up_to) {
                        link(&mut links, name);
                    }
                }
                if is_enough(&links, after, up_to) {
                    return Ok(links);
                }
            }
        }
        Ok(links)
    }

    /// Explains why no delta covers the versions between `end` and `next`.
    pub(super) async fn hole(&self, end: u64, next: DeltaName) -> Result<Error, Error> {
        match self.open(next).await {
            Ok(delta) if delta.begins => Ok(Error::Invalid(format!(
                "the backup has a gap: it wrote no deltas from {} to {}",
                time_of(end),
                time_of(next.from)
            ))),
            Err(error @ Error::Unavailable { .. }) => Err(error),
            _ => Ok(self.missing(end, next.from)),
        }
    }

    /// Names the delta that would cover these versions. Several may have done so.
    pub(super) fn missing(&self, from: u64, to: u64) -> Error {
        Error::Missing { object: self.url(&layout::delta(&self.folder, from, to)) }
    }

    /// Lists the folders of hours, oldest first.
    pub(super) async fn hours(&self) -> Result<Vec<String>, Error> {
        self.subfolders(&layout::deltas(&self.folder)).await
    }

    /// Lists the folders of the hours from that of `first` to that of `last`, oldest first, without
    /// most of those that pruning has emptied.
    pub(super) async fn hours_of(&self, first: u64, last: u64) -> Result<Vec<String>, Error> {
        let wanted =
            layout::delta_hour(&self.folder, first)..=layout::delta_hour(&self.folder, last);
        let mut hours = self.hours().await?;
        hours.retain(|hour| wanted.contains(hour));
        self.without_pruned(hours).await
    }

    /// Leaves out the emptied folders that a hierarchical namespace keeps: half a million a year.
    /// Pruning goes from old to new, so this goes back only until a whole batch of hours is empty.
    async fn without_pruned(&self, hours: Vec<String>) -> Result<Vec<String>, Error> {
        if hours.len() <= UNCHECKED_HOURS_MAX || !self.is_pruned(&hours[0]).await? {
            return Ok(hours);
        }
        let mut kept = Vec::new();
        for some in hours.rchunks(LISTINGS_MAX) {
            let checks: Vec<_> = some.iter().map(|hour| self.is_pruned(hour)).collect();
            let are_pruned = try_join_all(checks).await?;
            if !are_pruned.contains(&false) {
                break;
            }
            let others = some.iter().zip(are_pruned).filter(|(_, is_pruned)| !is_pruned);
            kept.extend(others.map(|(hour, _)| hour.clone()));
        }
        kept.sort_unstable();
        Ok(kept)
    }

    /// Returns whether an hour lacks what pruning deletes last: its states and its last minute.
    async fn is_pruned(&self, hour: &str) -> Result<bool, Error> {
        let listing = self.bucket.list(hour).await?;
        match listing.folders.last() {
            Some(minute) if listing.objects.is_empty() => {
                Ok(self.bucket.list(&format!("{hour}/{minute}")).await?.objects.is_empty())
            }
            _ => Ok(listing.objects.is_empty()),
        }
    }

    pub(super) async fn subfolders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let folders = self.bucket.list(folder).await?.folders;
        Ok(folders.iter().map(|last| format!("{folder}/{last}")).collect())
    }

    async fn names_in(&self, minute: &str) -> Result<Vec<DeltaName>, Error> {
        let objects = self.bucket.list(minute).await?.objects;
        let names = objects.iter().filter_map(|(last, _)| layout::parse_delta(last));
        let names = names.map(|(from, to)| DeltaName { from, to });
        Ok(names.filter(|name| layout::delta_minute(&self.folder, name.to) == minute).collect())
    }
}

/// Returns whether later deltas are of no use for the versions from `after` to `up_to`.
fn is_enough(links: &[DeltaName], after: u64, up_to: u64) -> bool {
    let Some(last) = links.last().filter(|last| last.from >= up_to) else { return false };
    last.from - up_to >= LOOKAHEAD || covers(links, after, up_to)
}

/// Returns whether the deltas lead from `after` to `up_to` without a hole.
fn covers(links: &[DeltaName], after: u64, up_to: u64) -> bool {
    let extend = |end: u64, name: &DeltaName| if name.from <= end { name.to } else { end };
    links.last().is_some_and(|last| last.to >= up_to) && links.iter().fold(after, extend) >= up_to
}

/// Adds a delta that sorts after all others, and drops those that lie within another.
fn link(links: &mut Vec<DeltaName>, name: DeltaName) {
    if links.last().is_some_and(|last| last.to == name.to) {
        return;
    }
    while links.last().is_some_and(|last| last.from >= name.from) {
        links.pop();
    }
    links.push(name);
}
