//! Downloads a base's files in a fixed order, ahead of their use. The last changes of the deltas
//! follow as one more group of files.
//!
//! The arcs form groups, and the arcs of a group take turns. So neighbouring files load different
//! shards, and only the file lists of one group are in memory.

use std::sync::Arc;

use coracle_backup::manifest::FileEntry;
use coracle_backup::merge::Merged;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use super::plan::{PAGES_PER_FILE, Plan};
use super::position::Cursor;
use super::stop::Stop;

/// Files, of 16 MiB each, that are downloaded before they are needed.
const DOWNLOADS_AHEAD: usize = 3;

/// A file that has passed its size and hash checks.
pub(super) struct Download {
    /// The place after this file.
    pub(super) next: Cursor,
    /// See [`Plan::bytes_of`].
    pub(super) bytes: u64,
    /// `None` if the restore needs nothing from the file.
    pub(super) records: Option<Merged>,
}

/// Streams the files from a place on.
pub(super) fn downloads(
    plan: Arc<Plan>,
    arcs_per_group: usize,
    from: Cursor,
) -> BoxStream<'static, Result<Download, Stop>> {
    let base = base_downloads(plan.clone(), arcs_per_group, from);
    let Some(changes) = plan.changes.clone() else { return base };
    let group = plan.arcs().len().div_ceil(arcs_per_group);
    let first = if from.group == group { from.file } else { 0 };
    let changed = (first..plan.changed_files()).map(move |file| {
        let pages = file * PAGES_PER_FILE..changes.pages().min((file + 1) * PAGES_PER_FILE);
        let (next, bytes) = (Cursor { group, file: file + 1 }, changes.bytes(pages.clone()));
        Ok(Download { next, bytes, records: Some(Merged::changed(changes.clone(), pages)) })
    });
    base.chain(stream::iter(changed)).boxed()
}

/// Streams the base's files from a place on, without the records that the deltas change.
pub(super) fn base_downloads(
    plan: Arc<Plan>,
    arcs_per_group: usize,
    from: Cursor,
) -> BoxStream<'static, Result<Download, Stop>> {
    let groups = plan.arcs().len().div_ceil(arcs_per_group);
    let lister = plan.clone();
    stream::iter(from.group..groups)
        .then(move |group| {
            let file = if group == from.group { from.file } else { 0 };
            list_group(lister.clone(), arcs_per_group, Cursor { group, file })
        })
        .map_ok(stream::iter)
        .try_flatten()
        .map_ok(move |(next, file)| plan.environment.spawn(download(plan.clone(), next, file)))
        .try_buffered(DOWNLOADS_AHEAD)
        .boxed()
}

/// Files, each with the place after it.
type Listed = Vec<Result<(Cursor, FileEntry), Stop>>;

/// Lists the rest of a group's files.
async fn list_group(plan: Arc<Plan>, arcs_per_group: usize, from: Cursor) -> Result<Listed, Stop> {
    let arcs = plan.arcs();
    let first = from.group * arcs_per_group;
    let mut lists = Vec::new();
    for arc in &arcs[first..arcs.len().min(first + arcs_per_group)] {
        lists.push(plan.moment.base.files(arc).await?);
    }
    let files = interleave(lists).into_iter().enumerate().skip(from.file);
    Ok(files.map(|(index, file)| Ok((Cursor { file: index + 1, ..from }, file))).collect())
}

async fn download(plan: Arc<Plan>, next: Cursor, file: FileEntry) -> Result<Download, Stop> {
    let records = match plan.needs(&file) {
        true => {
            let records = plan.moment.base.read(&file).await?;
            Some(Merged::base(records, plan.changes.clone()))
        }
        false => None,
    };
    Ok(Download { next, bytes: plan.bytes_of(&file), records })
}

/// Takes one item from each list in turn.
fn interleave<T>(lists: Vec<Vec<T>>) -> Vec<T> {
    let mut lists: Vec<_> = lists.into_iter().map(Vec::into_iter).collect();
    let mut all = Vec::new();
    while !lists.is_empty() {
        lists.retain_mut(|list| list.next().map(|item| all.push(item)).is_some());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arcs_take_turns_until_the_longest_ends() {
        assert_eq!(interleave(vec![vec![1, 3], vec![], vec![2, 4, 5, 6]]), [1, 2, 3, 4, 5, 6]);
    }
}
