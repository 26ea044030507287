//! Reads which series of a backup a standby or a recovery has superseded, and decides what that
//! means for their bases and moments.

use std::collections::{BTreeMap, BTreeSet};

use crate::bucket::Bucket;
use crate::catalog::BaseName;
use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::successor::{Recovery, Successor};

/// The marker of each superseded series, or why it is unreadable, by the series' folder.
pub struct Markers(BTreeMap<String, Result<Successor, Error>>);

impl Markers {
    /// Reads the markers of the series of `bases`. Fails only if the bucket is away, because an
    /// unreadable marker must not prevent a restore.
    pub(crate) async fn read(
        bucket: &dyn Bucket,
        keys: &Keys,
        bases: &[BaseName],
    ) -> Result<Markers, Error> {
        let mut markers = BTreeMap::new();
        for series in bases.iter().map(|base| &base.series).collect::<BTreeSet<_>>() {
            match Successor::read(bucket, series, keys).await.transpose() {
                Some(Err(error @ Error::Unavailable { .. })) => return Err(error),
                found => markers.extend(found.map(|marker| (series.clone(), marker))),
            }
        }
        Ok(Markers(markers))
    }

    /// Returns the marker of a series, if it has one.
    pub fn of(&self, series: &str) -> Option<&Result<Successor, Error>> {
        self.0.get(series)
    }

    /// Returns the recovery that has ended a series.
    pub fn recovery(&self, series: &str) -> Option<&Recovery> {
        self.of(series)?.as_ref().ok()?.recovery.as_ref()
    }

    /// Returns the last version of a series that its cluster can have written before a recovery
    /// ended it, or `u64::MAX`.
    pub fn last_version(&self, series: &str) -> u64 {
        self.recovery(series).map_or(u64::MAX, |it| it.lost_before.saturating_sub(1))
    }

    /// Returns the id of the standby that has taken over from the writer of a series, there or in a
    /// later one. A cluster that begins a series after the marker may be the one in use.
    pub(crate) fn standby_of(&self, series: &str) -> Option<&str> {
        let cluster_id = layout::parse_series(series);
        let later = self.0.iter().filter(|it| it.0.as_str() >= series);
        let own = later.filter(|it| layout::parse_series(it.0) == cluster_id);
        let mut markers = own.filter_map(|(_, marker)| marker.as_ref().ok());
        markers.find(|it| it.recovery.is_none()).map(|it| it.cluster_id.as_str())
    }

    /// Returns whether a standby or a recovery has replaced one of these nodes, whose cluster wrote
    /// `series` last.
    pub fn replaces(&self, series: &str, nodes: &[u64]) -> bool {
        let own =
            self.0.keys().filter(|it| layout::parse_series(it) == layout::parse_series(series));
        let mut lost = own.filter_map(|it| self.recovery(it)).flat_map(|it| &it.lost);
        self.standby_of(series).is_some() || lost.any(|node| nodes.contains(node))
    }

    /// Returns whether a base was written by nodes that had been replaced by then.
    pub(crate) fn is_stale(&self, base: &BaseName, bases: &[BaseName]) -> bool {
        let has_begun = |standby: &str| {
            let mut own = bases.iter().filter(|it| it.complete && it.cluster_id == standby);
            own.any(|it| it.version < base.version)
        };
        base.is_stray(bases)
            || base.version > self.last_version(&base.series)
            || self.standby_of(&base.series).is_some_and(has_begun)
    }
}
