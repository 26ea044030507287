//! Remembers the moments that `coracle backup export` has given, and checks that it gives them
//! again. Also damages objects.
//!
//! An export reads a copy of the buckets, so it takes no time and sees one state. In an intact copy
//! every moment must be restorable. With the damage, it may be refused but must not differ.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::catalog::{self, BaseName, Choice};
use coracle_backup::{BucketUrl, Buckets, MemoryBuckets};
use coracle_raft::clock::HybridTime;
use coracle_storage_env::fs::faulty::SeededRng;

use super::writes::{Keys, require_same};
use crate::cluster::operator::Operator;
use crate::disaster::load::KEYSPACE;
use crate::disaster::text;

const RULE: &str = "a moment that was restorable stays restorable, with the same content";

/// The name of the object that ends a series.
pub(super) const MARKER: &str = "successor.crb";

/// The moments that were restorable, and the damage to their objects.
pub(super) struct Moments {
    buckets: Arc<MemoryBuckets>,
    /// By the backup's URL and the version.
    known: BTreeMap<(String, u64), Moment>,
    /// The former bytes of the damaged objects, by their URLs.
    damaged: BTreeMap<String, Bytes>,
}

struct Moment {
    keys: Keys,
    /// The base whose pruning ends it.
    base: BaseName,
}

/// The result of an export.
struct Export {
    version: u64,
    keys: Keys,
    has_warned: bool,
}

impl Moments {
    pub(super) fn new(buckets: Arc<MemoryBuckets>) -> Moments {
        Moments { buckets, known: BTreeMap::new(), damaged: BTreeMap::new() }
    }

    /// Exports the moment `at` of a backup, and remembers it. Returns its version and keys.
    pub(super) async fn remember(
        &mut self,
        operator: &Operator<'_>,
        url: &str,
        at: &str,
    ) -> Result<(u64, Keys), String> {
        let intact = self.copy(true);
        let Export { version, keys, .. } = export(operator, &intact, url, at).await?;
        let choice = Choice::AtOrBefore(HybridTime(version).ms());
        let base = catalog::choose(&bases(&intact, url).await?, choice).map_err(text)?.base;
        self.known.entry((url.to_owned(), version)).or_insert(Moment { keys: keys.clone(), base });
        Ok((version, keys))
    }

    /// Remembers the moment at `version` and returns its keys, or `None` if the newest series begins
    /// later. Fails until the backup has come that far.
    pub(super) async fn reach(
        &mut self,
        operator: &Operator<'_>,
        url: &str,
        cluster_id: &str,
        version: u64,
    ) -> Result<Option<Keys>, String> {
        let intact = self.copy(true);
        let newest = export(operator, &intact, url, "latest").await?.version;
        if newest < version {
            return Err(format!("its newest moment is {newest}"));
        }
        let bases = bases(&intact, url).await?;
        // A retired primary's deltas can pass the version before its successor has a base.
        if !bases.iter().any(|it| it.complete && it.series.contains(cluster_id)) {
            return Err(format!("cluster {cluster_id} has no complete base"));
        }
        let series = bases.iter().map(|it| &it.series).max();
        if !bases
            .iter()
            .any(|it| it.complete && Some(&it.series) == series && it.version <= version)
        {
            return Ok(None);
        }
        // A base may have overtaken the deltas, and then this fails until the next of them.
        Ok(Some(self.remember(operator, url, &version.to_string()).await?.1))
    }

    /// Exports every moment again. Returns their number, and how many needed an older base.
    pub(super) async fn check(&self, operator: &Operator<'_>) -> Result<(u64, u64), String> {
        let (intact, damaged, mut detours) = (self.copy(true), self.copy(false), 0);
        for ((url, version), moment) in &self.known {
            let (at, failed) = (version.to_string(), |why| format!("{RULE}: at {version}, {why}"));
            let found = export(operator, &intact, url, &at).await.map_err(failed)?;
            require_same(&moment.keys, &found.keys).map_err(failed)?;
            if !self.damaged.keys().any(|object| object.starts_with(url)) {
                continue;
            }
            let failed = |why| failed(format!("with damage, {why}"));
            match export(operator, &damaged, url, &at).await {
                Ok(found) if found.version == *version || !found.has_warned => {
                    require_same(&moment.keys, &found.keys).map_err(failed)?;
                }
                _ => {
                    let Some(base) = self.detour(&intact, url, moment).await? else { continue };
                    let at = format!("{at} --base {base}");
                    let found = export(operator, &damaged, url, &at).await.map_err(failed)?;
                    require_same(&moment.keys, &found.keys).map_err(failed)?;
                    detours += 1;
                }
            }
        }
        Ok((self.known.len() as u64, detours))
    }

    /// Returns the version of an intact base from which intact deltas lead to a moment.
    async fn detour(
        &self,
        intact: &MemoryBuckets,
        url: &str,
        moment: &Moment,
    ) -> Result<Option<u64>, String> {
        let is_intact = |folder: &str| !self.damaged.keys().any(|object| object.contains(folder));
        let BaseName { series, version, .. } = &moment.base;
        let mut bases = bases(intact, url).await?;
        bases.retain(|it| it.complete && it.series == *series && it.version <= *version);
        let base = bases.iter().rfind(|it| is_intact(&it.folder)).map(|it| it.version);
        Ok(base.filter(|_| is_intact(&coracle_backup::layout::deltas(series))))
    }

    /// Flips a bit in a marker, a delta or an object of a base, or removes the last. Returns its URL.
    /// The others are not removed, because nothing shows that they are missing.
    pub(super) fn damage(&mut self, url: &str, rng: &mut SeededRng) -> Option<String> {
        let mut objects = Vec::from_iter(self.buckets.objects());
        objects.retain(|(name, _)| name.starts_with(url) && !self.damaged.contains_key(name));
        let has_marker = objects.iter().any(|(name, _)| name.ends_with(MARKER));
        let kind = match rng.below(4) {
            0 if has_marker => MARKER,
            1 => "/delta/",
            _ => "/base/",
        };
        objects.retain(|(name, _)| name.contains(kind));
        let (name, bytes) = objects.get(rng.below(objects.len().max(1) as u64) as usize)?.clone();
        // A base's object `complete` has no bit to flip.
        if kind == "/base/" && (rng.one_in(2) || bytes.is_empty()) {
            self.buckets.remove(&name);
        } else {
            let mut flipped = bytes.to_vec();
            flipped[rng.below(bytes.len() as u64) as usize] ^= 1;
            self.buckets.insert(&name, flipped);
        }
        self.damaged.insert(name.clone(), bytes);
        Some(name)
    }

    /// Returns whether an object is damaged.
    pub(super) fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// Puts back a good copy of each damaged object.
    pub(super) fn repair(&mut self) {
        for (name, bytes) in std::mem::take(&mut self.damaged) {
            self.buckets.insert(&name, bytes);
        }
    }

    /// Forgets the moments of a backup whose bases are gone, and returns their number.
    pub(super) async fn forget_pruned(&mut self, url: &str) -> Result<u64, String> {
        let (bases, before) = (bases(&self.copy(true), url).await?, self.known.len());
        self.known.retain(|(own, _), moment| own != url || bases.contains(&moment.base));
        Ok((before - self.known.len()) as u64)
    }

    fn copy(&self, is_intact: bool) -> Arc<MemoryBuckets> {
        let (copy, mut objects) = (MemoryBuckets::default(), self.buckets.objects());
        if is_intact {
            objects.extend(self.damaged.clone());
        }
        objects.into_iter().for_each(|(name, bytes)| copy.insert(&name, bytes));
        Arc::new(copy)
    }
}

async fn bases(buckets: &MemoryBuckets, url: &str) -> Result<Vec<BaseName>, String> {
    let bucket = buckets.open(&BucketUrl::parse(url).map_err(text)?).map_err(text)?;
    catalog::list(&*bucket).await.map_err(text)
}

async fn export(
    operator: &Operator<'_>,
    buckets: &Arc<MemoryBuckets>,
    url: &str,
    at: &str,
) -> Result<Export, String> {
    let line = format!("backup export {url} -k {KEYSPACE} --format tsv --at {at}");
    let printed = operator.read(&line, buckets).await?;
    let summary = printed.messages.rsplit_once("at version ");
    let version = summary.and_then(|(_, version)| version.trim_end().parse().ok());
    let version = version.expect("an export ends by naming its version");
    let key = |line: &str| match line.split_once('\t') {
        Some((key, value)) if key == value => key.to_owned(),
        // It then matches no key that was written.
        _ => line.to_owned(),
    };
    let keys = printed.data.lines().map(key).collect();
    Ok(Export { version, keys, has_warned: printed.messages.contains("warning") })
}
