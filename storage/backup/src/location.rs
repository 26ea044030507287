//! Lists the bases of a backup with what has superseded them, and selects the one that leads to a
//! wanted moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::Base;
use crate::bucket::Bucket;
use crate::catalog::{self, BaseName, COUNTER_BITS, Choice, Chosen};
use crate::delta::{Chain, Series};
use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::markers::Markers;
use crate::successor::Successor;

/// A backup in a bucket.
pub struct Location {
    /// The bucket, opened at the backup's URL.
    pub bucket: Arc<dyn Bucket>,
    /// The keys that the user gave.
    pub keys: Keys,
    /// All bases, oldest first, including incomplete ones.
    pub bases: Vec<BaseName>,
    /// Which series are superseded.
    pub markers: Markers,
    /// Where the deltas of each series without a marker end, if several clusters have bases.
    ends: BTreeMap<String, u64>,
}

/// The state of a backup that a reader asks for; by default the newest.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Wanted {
    /// The version of the base to start from. Without `at`, none of its deltas is used.
    pub base: Option<u64>,
    /// The moment.
    pub at: Option<At>,
}

/// A point in a backup's history.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum At {
    /// The newest one that the backup holds.
    Latest,
    /// A version.
    Version(u64),
    /// The end of this millisecond since 1970.
    Time(u64),
    /// A time that was given by its distance from now.
    Ago {
        /// The distance.
        span_ms: u64,
        /// The time, in milliseconds since 1970.
        ms: u64,
    },
}

/// Why a selected base may not lead to the state that is meant.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BaseWarning<'a> {
    /// It is the first of its cluster, and follows this base of another.
    FirstOfCluster(&'a BaseName),
    /// It is the first after a recovery that lost writes, and follows the base with this version.
    FirstAfterRecovery(u64),
    /// The newest base, which has this version, is stale and was skipped.
    SkippedStale(u64),
    /// It [is stale](Location::is_stale) itself.
    Stale,
    /// The standby with this id has taken over from its cluster.
    TakenOver(&'a str),
    /// Its series ends before the recovery at this version.
    EndsBeforeRecovery(u64),
    /// The marker of its series is unreadable.
    UnreadableMarker(&'a Error),
}

impl Wanted {
    /// Returns whether it is a base without its deltas.
    pub fn is_base_alone(self) -> bool {
        self.base.is_some() && self.at.is_none()
    }

    /// Returns whether it is the end of the deltas, wherever that lies.
    pub fn is_latest(self) -> bool {
        self.version().is_none() && !self.is_base_alone()
    }

    /// Returns the highest version that `at` includes, if it sets one.
    pub fn version(self) -> Option<u64> {
        self.at.and_then(At::version)
    }
}

impl At {
    /// Returns the highest version that it includes; `None` for [`At::Latest`].
    pub fn version(self) -> Option<u64> {
        match self {
            At::Latest => None,
            At::Version(version) => Some(version),
            At::Time(ms) | At::Ago { ms, .. } => {
                Some(ms.saturating_add(1).saturating_mul(1 << COUNTER_BITS) - 1)
            }
        }
    }
}

impl Location {
    /// Lists the bases in a bucket, and reads the markers of their series.
    pub async fn read(bucket: Arc<dyn Bucket>, keys: Keys) -> Result<Location, Error> {
        let bases = catalog::list(&*bucket).await?;
        let markers = Markers::read(&*bucket, &keys, &bases).await?;
        let mut ends = BTreeMap::new();
        if bases.iter().any(|base| base.cluster_id != bases[0].cluster_id) {
            let all: BTreeSet<&String> = bases.iter().map(|base| &base.series).collect();
            for folder in all.into_iter().filter(|it| markers.of(it).is_none()) {
                match Series::new(bucket.clone(), folder, keys.clone()).newest().await {
                    Ok(newest) => ends.extend(newest.map(|it| (folder.clone(), it.to))),
                    Err(error @ Error::Unavailable { .. }) => return Err(error),
                    Err(_) => {}
                }
            }
        }
        Ok(Location { bucket, keys, bases, markers, ends })
    }

    /// Returns whether a base was written by nodes that had been replaced by then. Only
    /// [`Wanted::base`] selects such a one.
    pub fn is_stale(&self, base: &BaseName) -> bool {
        self.markers.is_stale(base, &self.bases)
    }

    /// Lists the complete bases that are not stale, oldest first.
    pub fn usable(&self) -> impl DoubleEndedIterator<Item = &BaseName> {
        self.bases.iter().filter(|base| base.complete && !self.is_stale(base))
    }

    /// Returns the last usable base below a version.
    pub fn before(&self, version: u64) -> Option<&BaseName> {
        self.usable().rfind(|base| base.version < version)
    }

    /// Returns the longest chain that reaches the version `end`, from `after` or from a later base
    /// of the series. It has no links if there is none.
    pub async fn chain_to(&self, series: &Series, after: u64, end: u64) -> Result<Chain, Error> {
        let mut start = after;
        loop {
            let chain = series.chain(start.min(end), end).await?;
            if chain.end >= end {
                return Ok(chain);
            }
            let mut own =
                self.bases.iter().filter(|it| it.complete && it.series == series.folder());
            start = own.find(|it| it.version > chain.end).map_or(end, |it| it.version);
        }
    }

    /// Selects a complete base. Fails as [`catalog::choose`] does.
    pub fn choose(&self, wanted: Wanted) -> Result<Chosen, Error> {
        let mut bases = self.bases.clone();
        bases.retain(|base| wanted.base.is_some() || !self.is_stale(base));
        let choice = match (wanted.base, wanted.version()) {
            (Some(version), _) => Choice::Version(version),
            (None, Some(version)) => {
                let ms = version >> COUNTER_BITS;
                let is_above = bases.iter().any(|it| it.time_ms() == ms && it.version > version);
                Choice::AtOrBefore(ms.saturating_sub(u64::from(is_above)))
            }
            (None, None) => Choice::Newest,
        };
        catalog::choose(&bases, choice)
    }

    /// Lists why a selected base may not lead to the state that is meant.
    pub fn warnings(&self, base: &BaseName, wanted: Wanted) -> Vec<BaseWarning<'_>> {
        let mut warnings = Vec::new();
        let previous = self.before(base.version).filter(|_| wanted.base.is_none());
        if let Some(previous) = previous
            && previous.cluster_id != base.cluster_id
            && self.markers.standby_of(&previous.series).is_none()
        {
            warnings.push(BaseWarning::FirstOfCluster(previous));
        }
        // A version names a moment on purpose, as when it brings back lost writes.
        let is_latest = wanted.is_latest();
        if let Some(previous) = previous.filter(|it| is_latest && it.series != base.series)
            && let Some(recovery) = self.markers.recovery(&previous.series)
            && recovery.kept_upto < recovery.lost_before
        {
            warnings.push(BaseWarning::FirstAfterRecovery(previous.version));
        }
        if let Some(newest) = self.bases.iter().rfind(|it| it.complete)
            && (is_latest && wanted.base.is_none() && newest.version > base.version)
        {
            warnings.push(BaseWarning::SkippedStale(newest.version));
        }
        warnings.extend(match self.markers.of(&base.series) {
            _ if self.is_stale(base) => Some(BaseWarning::Stale),
            Some(Ok(Successor { cluster_id, recovery: None, .. })) => {
                Some(BaseWarning::TakenOver(cluster_id))
            }
            Some(Ok(Successor { recovery: Some(recovery), .. })) if is_latest => {
                Some(BaseWarning::EndsBeforeRecovery(recovery.lost_before))
            }
            Some(Err(error)) => Some(BaseWarning::UnreadableMarker(error)),
            Some(Ok(_)) | None => None,
        });
        warnings
    }

    /// Reads the manifest of a base.
    pub async fn base(&self, name: &BaseName) -> Result<Base, Error> {
        Base::open(self.bucket.clone(), &name.folder, self.keys.clone()).await
    }

    /// Returns the last base of another cluster that wrote bases while the cluster of `base`
    /// existed, unless this one continues the other, or a standby has taken over from the other.
    ///
    /// A base with such a rival must not be selected by its time. A lost cluster that returns
    /// resumes its schedule, so the newest bases hold stale data. Nor is the cluster that was
    /// restored in its place to be taken instead: that may have been a drill. For the same reason,
    /// continuing a cluster does not count if that one's deltas pass the base.
    pub fn rival(&self, base: &Base) -> Option<&BaseName> {
        let manifest = base.manifest();
        let own = self.bases.iter().filter(|name| name.cluster_id == manifest.cluster_id);
        let first_series = own.map(|name| &name.series).min()?;
        let has_gone_on = |name: &BaseName| {
            self.ends.get(&name.series).is_some_and(|end| *end > manifest.version)
        };
        // The names of series sort by time.
        let has_overlapped = |name: &BaseName| {
            name.cluster_id != manifest.continues
                && layout::series(name.time_ms(), "") > *first_series
        };
        let is_rival = |name: &&BaseName| {
            name.version < manifest.version
                && name.cluster_id != manifest.cluster_id
                && self.markers.standby_of(&name.series).is_none()
                && (has_gone_on(name) || has_overlapped(name))
        };
        self.usable().rfind(is_rival)
    }
}
