//! Decides which bases and deltas a retention no longer needs, and removes them.
//!
//! Each cluster's bases are judged separately, so a new cluster that writes to the same URL never
//! displaces the bases from which it was restored. The series of one cluster count as one history,
//! so a recovery changes no base's lifetime. A stray base displaces no other.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_proto::utc::calendar_day;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::base::Base;
use crate::bucket::Bucket;
use crate::catalog::{self, BaseName, CALLS_MAX};
use crate::delta::Series;
use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::manifest::JSON_BYTES_MAX;

/// Complete bases that stay whatever their age, so that one damaged base is not the only one.
const COMPLETE_MIN: usize = 2;

/// How far a base's time may lie ahead of this machine's clock. Beyond it, one of the two clocks
/// is wrong: the base stays, and does not count as a reason to remove another.
const AHEAD_MAX_MS: u64 = 60_000;

/// Which complete bases stay, besides the newest two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// All bases of this period stay, and the last one before it. 0 keeps only the newest two.
    pub keep_ms: u64,
    /// The first base of this many calendar months (UTC) stays, counting the current month.
    pub keep_monthly: u32,
}

/// The restores whose bases a pruning must keep.
pub trait Restores: Sync {
    /// Returns whether a restore that began before this call needs the base of this version.
    fn need(&self, version: u64) -> BoxFuture<'_, Result<bool, Error>>;
}

/// Returns the bases to remove, oldest first.
///
/// Periods and months count back from a cluster's newest complete base, or from `now_ms` if that is
/// earlier. So neither a clock that is far ahead nor backups that have stopped shorten the history.
/// An incomplete base goes once a newer one is complete, since until then it may be running.
/// A stray base goes once it precedes the period.
pub fn plan(bases: &[BaseName], retention: Retention, now_ms: u64) -> Vec<BaseName> {
    let (firsts, mut all) = (catalog::first_of_each_series(bases), Vec::new());
    for (cluster_id, mut own) in by_cluster(bases, now_ms) {
        all.extend(expired(&own, retention, now_ms).into_iter().cloned());
        own.retain(|base| base.complete);
        let Some(oldest) = own.get(kept_from(&own, retention, now_ms)) else { continue };
        let older = bases.iter().filter(|base| base.version < oldest.version);
        all.extend(older.filter(|it| it.cluster_id == cluster_id && it.is_stray(&firsts)).cloned());
    }
    all.sort_by_key(|base| base.version);
    all
}

fn is_ahead(ms: u64, now_ms: u64) -> bool {
    ms > now_ms.saturating_add(AHEAD_MAX_MS)
}

/// Groups the bases that are neither stray nor dated in the future, oldest first.
fn by_cluster(bases: &[BaseName], now_ms: u64) -> BTreeMap<&str, Vec<&BaseName>> {
    let mut clusters = BTreeMap::<&str, Vec<&BaseName>>::new();
    let firsts = catalog::first_of_each_series(bases);
    for base in bases.iter().filter(|it| !is_ahead(it.time_ms(), now_ms) && !it.is_stray(&firsts)) {
        clusters.entry(base.cluster_id.as_str()).or_default().push(base);
    }
    clusters.values_mut().for_each(|bases| bases.sort_by_key(|base| base.version));
    clusters
}

/// Applies the retention to one cluster's bases, which are sorted.
fn expired<'a>(bases: &[&'a BaseName], retention: Retention, now_ms: u64) -> Vec<&'a BaseName> {
    let complete: Vec<_> = bases.iter().copied().filter(|base| base.complete).collect();
    let Some(newest) = complete.last() else { return Vec::new() };
    let end_ms = now_ms.min(newest.time_ms());
    let kept_from = kept_from(&complete, retention, now_ms);

    let mut expired = Vec::new();
    let mut previous_month = None;
    for base in &complete[..kept_from] {
        let of_base = month(base.time_ms());
        let is_first = previous_month.replace(of_base) != Some(of_base);
        if !is_first || of_base + u64::from(retention.keep_monthly) <= month(end_ms) {
            expired.push(*base);
        }
    }
    let is_abandoned = |base: &&BaseName| !base.complete && base.version < newest.version;
    expired.extend(bases.iter().copied().filter(is_abandoned));
    expired
}

/// Returns the index from which all of a cluster's complete bases stay, with their deltas.
fn kept_from(complete: &[&BaseName], retention: Retention, now_ms: u64) -> usize {
    let end_ms = complete.last().map_or(now_ms, |newest| now_ms.min(newest.time_ms()));
    let start_ms = end_ms.saturating_sub(retention.keep_ms);
    let last_before = complete.partition_point(|base| base.time_ms() < start_ms).saturating_sub(1);
    last_before.min(complete.len().saturating_sub(COMPLETE_MIN))
}

/// Numbers the calendar months consecutively.
fn month(ms: u64) -> u64 {
    let (year, month, _) = calendar_day(ms);
    year * 12 + month
}

/// Removes the bases of [`plan`], and returns them. Also removes the deltas before the period's
/// oldest base, and outdated probes and records of verification. The bases that `restores` need
/// stay whatever their age, with all later deltas. A dry run checks only the bucket, and removes
/// nothing.
///
/// A cluster passes the series that it writes as `writer`, and so prunes only that and its earlier
/// ones. A later one belongs to a recovery that has taken its nodes for lost.
///
/// Fails before removing anything if an object of an affected cluster's newest complete base is
/// missing or has the wrong size; the error names it. After an interruption, call it again.
pub async fn prune(
    bucket: Arc<dyn Bucket>,
    keys: &Keys,
    retention: Retention,
    writer: Option<&str>,
    restores: Option<&dyn Restores>,
    now_ms: u64,
    dry_run: bool,
) -> Result<Vec<BaseName>, Error> {
    let mut bases = catalog::list(&*bucket).await?;
    bases.retain(|base| may_prune(writer, &base.series));
    let expired = plan(&bases, retention, now_ms);
    let newest = newest_complete(&bases, now_ms);
    for base in &newest {
        if expired.iter().any(|old| old.cluster_id == base.cluster_id) {
            check_present(&Base::open(Arc::clone(&bucket), &base.folder, keys.clone()).await?)
                .await?;
        }
    }
    if dry_run {
        return Ok(expired);
    }
    let mut removed = Vec::new();
    for base in expired {
        if let Some(restores) = restores
            && !withdraw(&*bucket, &base, restores).await?
        {
            continue;
        }
        match remove_objects(&*bucket, &base).await {
            Ok(()) => removed.push(base),
            // An immutable bucket may lock objects for the whole period. Only a failed attempt
            // expires before its end, and must not keep the older deltas from going.
            Err(error @ Error::Denied { .. })
                if !base.complete && now_ms.saturating_sub(base.time_ms()) < retention.keep_ms =>
            {
                tracing::warn!(%error, "cannot remove the files of a failed base yet");
            }
            Err(error) => return Err(error),
        }
    }
    bases.retain(|base| !removed.contains(base));
    remove_deltas(&bucket, &bases, retention, (writer, restores), now_ms).await?;
    for base in &newest {
        // The caller must still learn which bases are gone. The next run tries again.
        if let Err(error) = remove_markers(&*bucket, base, &bases, &removed, now_ms).await {
            tracing::warn!(%error, "cannot remove a backup's old probes and verifications");
        }
    }
    Ok(removed)
}

fn may_prune(writer: Option<&str>, series: &str) -> bool {
    writer.is_none_or(|own| {
        series <= own && layout::parse_series(series) == layout::parse_series(own)
    })
}

/// Removes the deltas of each cluster that precede its period and the bases that restores need.
async fn remove_deltas(
    bucket: &Arc<dyn Bucket>,
    bases: &[BaseName],
    retention: Retention,
    (writer, restores): (Option<&str>, Option<&dyn Restores>),
    now_ms: u64,
) -> Result<(), Error> {
    let clusters = by_cluster(bases, now_ms);
    for series in Series::all(bucket, &Keys::default()).await? {
        let own = layout::parse_series(series.folder()).and_then(|id| clusters.get(id));
        let mut complete = own.cloned().unwrap_or_default();
        complete.retain(|base| base.complete);
        if complete.is_empty()
            || !may_prune(writer, series.folder())
            || !series.has_deltas().await?
        {
            continue;
        }
        let first = kept_from(&complete, retention, now_ms);
        let mut version = complete[first].version;
        for older in &complete[..first] {
            if let Some(restores) = restores
                && restores.need(older.version).await?
            {
                version = version.min(older.version);
            }
        }
        series.remove_up_to(version).await?;
    }
    Ok(())
}

/// Deletes a base's manifest unless a restore needs the base. Returns whether its files may go.
///
/// A restore first begins and then looks for the manifest; this first deletes the manifest and then
/// looks for restores. So at least one of them notices the other.
async fn withdraw(
    bucket: &dyn Bucket,
    base: &BaseName,
    restores: &dyn Restores,
) -> Result<bool, Error> {
    if restores.need(base.version).await? {
        return Ok(false);
    }
    if !base.complete {
        return Ok(true);
    }
    let name = layout::manifest(&base.folder);
    let manifest = match bucket.get(&name, JSON_BYTES_MAX).await {
        Ok(manifest) => manifest,
        Err(error @ Error::Unavailable { .. }) => return Err(error),
        // No restore can read it either, for example in an archive's storage class.
        Err(_) => return Ok(true),
    };
    bucket.delete(&name).await?;
    let is_needed = restores.need(base.version).await;
    if is_needed != Ok(false) {
        bucket.put(&name, manifest).await?;
    }
    Ok(!is_needed?)
}

/// Returns, for each cluster, the base on which its plan relies.
fn newest_complete(bases: &[BaseName], now_ms: u64) -> Vec<BaseName> {
    let clusters = by_cluster(bases, now_ms).into_values();
    clusters.filter_map(|bases| bases.into_iter().rfind(|base| base.complete)).cloned().collect()
}

/// Reads a base's file lists, and checks that each data file exists with its size.
async fn check_present(base: &Base) -> Result<(), Error> {
    let listing = base.bucket().list(base.folder()).await?;
    let sizes: BTreeMap<_, _> = listing.objects.into_iter().collect();
    for arc in &base.manifest().arcs {
        for file in base.files(arc).await? {
            let (name, expected) = (&file.object.name, file.object.size);
            let object = base.bucket().url().object(name);
            match name.rsplit_once('/').and_then(|(_, last)| sizes.get(last)) {
                None => return Err(Error::Missing { object }),
                Some(size) if *size != expected => {
                    let why = format!("it has {size} bytes, but was written with {expected}");
                    return Err(Error::Damaged { object, why });
                }
                Some(_) => {}
            }
        }
    }
    Ok(())
}

/// Removes one base without any check. The last base of a series takes the series' probes and records
/// of verification with it. After an interruption, call it again.
pub async fn remove(bucket: &dyn Bucket, base: &BaseName) -> Result<(), Error> {
    remove_objects(bucket, base).await?;
    if !catalog::has_bases(bucket, base.series.clone()).await? {
        empty_folder(bucket, &layout::probes(&base.series)).await?;
        empty_folder(bucket, &layout::verifications(&base.series)).await?;
    }
    Ok(())
}

/// Like [`remove`], for an operator: the last base of a series also takes its sign of a mount. A
/// cluster that removes a failed first base still needs that sign for its deltas.
pub async fn remove_with_sign(bucket: &dyn Bucket, base: &BaseName) -> Result<(), Error> {
    remove(bucket, base).await?;
    if bucket.url().is_folder() && !catalog::has_bases(bucket, base.series.clone()).await? {
        bucket.delete(&layout::sign_of_mount(&base.series)).await?;
    }
    Ok(())
}

async fn remove_objects(bucket: &dyn Bucket, base: &BaseName) -> Result<(), Error> {
    // First, so that an interruption leaves an incomplete base and not a damaged one.
    bucket.delete(&layout::manifest(&base.folder)).await?;
    empty_folder(bucket, &base.folder).await
}

/// Removes the outdated probes and verifications of the cluster that wrote `newest`.
async fn remove_markers(
    bucket: &dyn Bucket,
    newest: &BaseName,
    kept: &[BaseName],
    removed: &[BaseName],
    now_ms: u64,
) -> Result<(), Error> {
    let mut all_series = catalog::series_of(bucket, &newest.cluster_id).await?;
    all_series.retain(|it| *it <= newest.series || removed.iter().any(|base| base.series == *it));
    for series in &all_series {
        // Probes carry no time, and those of a new series may be in use.
        if *series < newest.series || removed.iter().any(|base| base.series == *series) {
            empty_folder(bucket, &layout::probes(series)).await?;
        }
    }
    let mut verifications = catalog::verifications(bucket, all_series).await?;
    verifications.retain(|verification| !is_ahead(verification.ms, now_ms));
    // Each base keeps its latest one. The latest of all outlives its base, for the metric.
    let mut unseen: BTreeSet<u64> = kept.iter().map(|base| base.version).collect();
    let mut outdated = Vec::new();
    for (age, verification) in verifications.into_iter().rev().enumerate() {
        if !unseen.remove(&verification.version) && age > 0 {
            outdated.push(verification.name);
        }
    }
    delete_all(bucket, outdated).await
}

pub(crate) async fn empty_folder(bucket: &dyn Bucket, folder: &str) -> Result<(), Error> {
    let objects = bucket.list(folder).await?.objects;
    let names = objects.into_iter().map(|(name, _)| format!("{folder}/{name}")).collect();
    delete_all(bucket, names).await
}

pub(crate) async fn delete_all(bucket: &dyn Bucket, names: Vec<String>) -> Result<(), Error> {
    let deletes = stream::iter(names).map(|name| async move { bucket.delete(&name).await });
    deletes.buffered(CALLS_MAX).try_collect().await
}
