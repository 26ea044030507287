//! Finds the bases of a backup by their names, and selects one. It reads no object.

use coracle_proto::utc::rfc3339;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::layout;

/// Concurrent listings, size checks or deletes. They move little data, so latency dominates.
pub(crate) const CALLS_MAX: usize = 8;

/// Folders that are searched for backups when a URL holds none. Each costs a listing.
const SUGGESTIONS_MAX: usize = 16;

/// Bits of a version below the millisecond.
pub(crate) const COUNTER_BITS: u32 = 16;

/// A base as its folder's name describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseName {
    /// The folder of its series.
    pub series: String,
    /// The cluster that wrote it.
    pub cluster_id: String,
    /// Its folder, relative to the backup's URL.
    pub folder: String,
    /// The version at which it holds the data.
    pub version: u64,
    /// Whether it has a manifest. Otherwise it is running, has failed, or is partly removed.
    pub complete: bool,
}

impl BaseName {
    /// Returns the time of its version, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.version >> COUNTER_BITS
    }

    /// Returns whether one of `bases` had begun a later series of its cluster by its version. Only
    /// nodes that a recovery took for lost write such a base.
    pub fn is_stray(&self, bases: &[BaseName]) -> bool {
        bases.iter().any(|other| {
            other.version <= self.version
                && other.complete
                && other.series > self.series
                && other.cluster_id == self.cluster_id
        })
    }
}

/// Formats the time of a version.
pub(crate) fn time_of(version: u64) -> String {
    rfc3339(version >> COUNTER_BITS)
}

/// A way to select a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// The newest complete one that is not [stray](BaseName::is_stray).
    Newest,
    /// The one with this version.
    Version(u64),
    /// The same among those up to this time, in milliseconds since 1970.
    AtOrBefore(u64),
}

/// A selected base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The base, which is complete.
    pub base: BaseName,
    /// Newer bases that match the choice but have no manifest, oldest first.
    pub skipped: Vec<BaseName>,
}

/// Lists the bases of all clusters, oldest first. Ignores objects and folders of other programs.
///
/// A URL without a backup gives an empty list. If its subfolders hold backups, the URL lacks the
/// backup's name, and the error lists them.
pub async fn list(bucket: &dyn Bucket) -> Result<Vec<BaseName>, Error> {
    let folders = bucket.list("").await?.folders;
    if !has_series(&folders) {
        return refuse_parent(bucket, folders).await.map(|()| Vec::new());
    }
    let series = stream::iter(folders).map(|series| bases_of(bucket, series));
    let found: Vec<_> = series.buffered(CALLS_MAX).try_concat().await?;
    let examined = stream::iter(found).map(|base| examine(bucket, base));
    let examined: Vec<_> = examined.buffered(CALLS_MAX).try_collect().await?;
    let mut bases: Vec<BaseName> = examined.into_iter().flatten().collect();
    bases.sort_by_key(|base| base.version);
    Ok(bases)
}

/// Finds out whether a base is complete. Returns `None` if only its empty folder is left.
async fn examine(bucket: &dyn Bucket, base: BaseName) -> Result<Option<BaseName>, Error> {
    match bucket.size(&layout::manifest(&base.folder)).await {
        Ok(Some(_)) => return Ok(Some(BaseName { complete: true, ..base })),
        // Ceph denies access to a missing object if the right to list is limited to a prefix.
        Ok(None) | Err(Error::Denied { .. }) => {}
        Err(error) => return Err(error),
    }
    let objects = bucket.list(&base.folder).await?.objects;
    let complete = objects.iter().any(|(name, _)| name == layout::MANIFEST);
    // Azure's hierarchical namespaces keep empty folders. In a file system, one that seems empty
    // may hold temporary files, which only the removal of the base deletes.
    let exists = !objects.is_empty() || bucket.url().is_folder();
    Ok(exists.then_some(BaseName { complete, ..base }))
}

/// Returns whether a base lacks its manifest although it was complete once, as its sign of
/// completion or a verification shows.
pub async fn has_lost_manifest(bucket: &dyn Bucket, base: &BaseName) -> Result<bool, Error> {
    // Both follow the manifest, so a base that completes meanwhile does not count.
    let verified = verifications(bucket, vec![base.series.clone()]).await?;
    let objects = bucket.list(&base.folder).await?.objects;
    let has = |wanted: &str| objects.iter().any(|(name, _)| name == wanted);
    let was_complete =
        has(layout::SIGN_OF_COMPLETION) || verified.iter().any(|it| it.version == base.version);
    // An empty folder is what a removal leaves.
    Ok(was_complete && !objects.is_empty() && !has(layout::MANIFEST))
}

/// Returns whether a series has a base, complete or not.
pub(crate) async fn has_bases(bucket: &dyn Bucket, series: String) -> Result<bool, Error> {
    // Old bases go first, so a remaining one is likely among the newest.
    for base in bases_of(bucket, series).await?.into_iter().rev() {
        if examine(bucket, base).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_series(folders: &[String]) -> bool {
    folders.iter().any(|folder| layout::parse_series(folder).is_some())
}

/// Lists the bases of one series, all as incomplete.
async fn bases_of(bucket: &dyn Bucket, series: String) -> Result<Vec<BaseName>, Error> {
    let Some(cluster_id) = layout::parse_series(&series) else { return Ok(Vec::new()) };
    let folders = bucket.list(&layout::bases(&series)).await?.folders;
    let versions = folders.iter().filter_map(|folder| layout::parse_version(folder));
    let name = |version| BaseName {
        series: series.clone(),
        cluster_id: cluster_id.to_owned(),
        folder: layout::base(&series, version),
        version,
        complete: false,
    };
    Ok(versions.map(name).collect())
}

async fn refuse_parent(bucket: &dyn Bucket, folders: Vec<String>) -> Result<(), Error> {
    let mut found = Vec::new();
    for folder in folders.into_iter().take(SUGGESTIONS_MAX) {
        match bucket.list(&folder).await {
            Ok(listing) if has_series(&listing.folders) => found.push(bucket.url().object(&folder)),
            Err(error @ Error::Unavailable { .. }) => return Err(error),
            // A folder of another program may be unreadable, as `lost+found` is.
            _ => {}
        }
    }
    if found.is_empty() {
        return Ok(());
    }
    let (url, found) = (bucket.url(), found.join(" or "));
    Err(Error::Invalid(format!(
        "there is no backup at {url}; add the backup's name to the URL: {found}"
    )))
}

/// Selects a complete base. Within a cluster, a later series goes before a later version. If only
/// incomplete bases match, the error is [`Error::Missing`] and names the manifest of the newest.
pub fn choose(bases: &[BaseName], choice: Choice) -> Result<Chosen, Error> {
    let firsts = first_of_each_series(bases);
    let matches = |base: &&BaseName| match choice {
        Choice::Newest => !base.is_stray(&firsts),
        Choice::Version(version) => base.version == version,
        Choice::AtOrBefore(ms) => base.time_ms() <= ms && !base.is_stray(&firsts),
    };
    let mut matching: Vec<_> = bases.iter().filter(matches).cloned().collect();
    matching.sort_by_key(|base| base.version);
    if let Some(at) = matching.iter().rposition(|base| base.complete) {
        let skipped = matching.split_off(at + 1);
        return Ok(Chosen { base: matching.swap_remove(at), skipped });
    }
    if let Some(newest) = matching.last() {
        return Err(Error::Missing { object: layout::manifest(&newest.folder) });
    }
    let oldest = bases.iter().filter(|base| base.complete).map(BaseName::time_ms).min();
    Err(Error::Invalid(match (choice, oldest) {
        (Choice::Version(version), _) => format!("there is no base with version {version}"),
        (Choice::AtOrBefore(ms), Some(oldest)) => {
            format!("there is no base up to {}; the oldest is of {}", rfc3339(ms), rfc3339(oldest))
        }
        _ => "there is no complete base".to_owned(),
    }))
}

/// Returns the oldest complete base of each series. These alone decide which bases are stray.
pub(crate) fn first_of_each_series(bases: &[BaseName]) -> Vec<BaseName> {
    let mut firsts: Vec<&BaseName> = bases.iter().filter(|base| base.complete).collect();
    firsts.sort_by(|a, b| (&a.series, a.version).cmp(&(&b.series, b.version)));
    firsts.dedup_by(|later, first| later.series == first.series);
    firsts.into_iter().cloned().collect()
}

/// Returns when a base of this cluster last passed a verification.
pub async fn verified_ms(bucket: &dyn Bucket, cluster_id: &str) -> Result<Option<u64>, Error> {
    let found = verifications(bucket, series_of(bucket, cluster_id).await?).await?;
    Ok(found.last().map(|verification| verification.ms))
}

/// A record that a base passed a verification.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Verification {
    pub(crate) ms: u64,
    pub(crate) version: u64,
    /// The object, relative to the backup's URL.
    pub(crate) name: String,
}

/// Lists the series of one cluster, oldest first.
pub async fn series_of(bucket: &dyn Bucket, cluster_id: &str) -> Result<Vec<String>, Error> {
    let mut folders = bucket.list("").await?.folders;
    folders.retain(|folder| layout::parse_series(folder) == Some(cluster_id));
    Ok(folders)
}

/// Lists the verifications in some series, oldest first.
pub(crate) async fn verifications(
    bucket: &dyn Bucket,
    series: Vec<String>,
) -> Result<Vec<Verification>, Error> {
    let listings = stream::iter(series).map(|series| async move {
        let folder = layout::verifications(&series);
        let objects = bucket.list(&folder).await?.objects;
        let parsed = objects.into_iter().filter_map(|(name, _)| {
            let (ms, version) = layout::parse_verified(&name)?;
            Some(Verification { ms, version, name: format!("{folder}/{name}") })
        });
        Ok::<Vec<_>, Error>(parsed.collect())
    });
    let mut found: Vec<_> = listings.buffered(CALLS_MAX).try_concat().await?;
    found.sort_unstable();
    Ok(found)
}
