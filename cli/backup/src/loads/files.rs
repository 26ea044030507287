//! Lists a base's files in the order in which they are loaded.
//!
//! The order is that of their first keys, so each shard receives nearly sorted records, which its
//! store compacts less often. Recorded positions count files in this order, so it must not change.

use coracle_backup::Error;
use coracle_backup::base::Base;
use coracle_backup::manifest::{ArcEntry, FileEntry};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

/// Files that are sorted together: half a terabyte, whose entries take about 15 MiB. Further arcs
/// form the next group.
const GROUP_FILES_MAX: u64 = 32_768;

/// File lists that are read at once. They are small, so latency dominates.
const LISTS_IN_FLIGHT: usize = 8;

/// Streams the files of some arcs, except the first `from`.
pub(crate) fn base_files(
    base: Base,
    arcs: Vec<ArcEntry>,
    from: u64,
) -> BoxStream<'static, Result<FileEntry, Error>> {
    stream::iter(groups(arcs, GROUP_FILES_MAX, from))
        .then(move |(arcs, skipped)| list(base.clone(), arcs, skipped))
        .map_ok(|files| stream::iter(files).map(Ok))
        .try_flatten()
        .boxed()
}

/// Divides arcs into groups. Returns those that have files after the first `from`, each with the
/// number of its files to skip.
fn groups(arcs: Vec<ArcEntry>, files_max: u64, mut from: u64) -> Vec<(Vec<ArcEntry>, u64)> {
    let mut all: Vec<(Vec<ArcEntry>, u64)> = Vec::new();
    for arc in arcs {
        let files = arc.files;
        match all.last_mut() {
            Some((group, sum)) if sum.saturating_add(files) <= files_max => {
                group.push(arc);
                *sum += files;
            }
            _ => all.push((vec![arc], files)),
        }
    }
    let mut left = Vec::new();
    for (group, files) in all {
        if from < files {
            left.push((group, from));
        }
        from = from.saturating_sub(files);
    }
    left
}

async fn list(base: Base, arcs: Vec<ArcEntry>, skipped: u64) -> Result<Vec<FileEntry>, Error> {
    let mut lists = Vec::new();
    for arc in arcs {
        let base = base.clone();
        lists.push(async move { base.files(&arc).await });
    }
    let mut files: Vec<FileEntry> =
        stream::iter(lists).buffered(LISTS_IN_FLIGHT).try_concat().await?;
    files.sort_by_cached_key(|file| {
        file.parts.first().map(|it| (it.keyspace, it.first_key.clone()))
    });
    Ok(files.into_iter().skip(skipped as usize).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_bounded_and_a_position_skips_whole_ones() {
        let shape = |from| {
            let arcs = [4, 5, 2, 30, 0, 1].map(|files| ArcEntry { files, ..ArcEntry::default() });
            let groups = groups(arcs.to_vec(), 10, from).into_iter();
            groups.map(|(arcs, skipped)| (arcs.len(), skipped)).collect::<Vec<_>>()
        };
        assert_eq!(shape(0), [(2, 0), (1, 0), (1, 0), (2, 0)]);
        assert_eq!(shape(12), [(1, 1), (2, 0)]);
        assert_eq!(shape(42), []);
    }
}
