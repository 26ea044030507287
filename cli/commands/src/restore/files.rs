//! Downloads a base's files in a fixed order, ahead of their use.
//!
//! The arcs form groups, and the arcs of a group take turns. So neighbouring files load different
//! shards, and only the file lists of one group are in memory.

use std::sync::Arc;

use coracle_backup::data::Records;
use coracle_backup::manifest::FileEntry;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use super::plan::Plan;
use super::position::Cursor;
use super::retry::{Stop, fetch};
use super::task::spawn;

/// Files, of 16 MiB each, that are downloaded before they are needed.
const DOWNLOADS_AHEAD: usize = 3;

/// A file that has passed its size and hash checks.
pub(super) struct Download {
    /// The place after this file.
    pub(super) next: Cursor,
    /// See [`Plan::bytes_of`].
    pub(super) bytes: u64,
    /// `None` if the restore needs nothing from the file.
    pub(super) records: Option<Records>,
}

/// Streams the files from a place on.
pub(super) fn downloads(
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
        .map_ok(move |(next, file)| spawn(download(plan.clone(), next, file)))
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
        lists.push(fetch(|| plan.base.files(arc)).await?);
    }
    let files = interleave(lists).into_iter().enumerate().skip(from.file);
    Ok(files.map(|(index, file)| Ok((Cursor { file: index + 1, ..from }, file))).collect())
}

async fn download(plan: Arc<Plan>, next: Cursor, file: FileEntry) -> Result<Download, Stop> {
    let records = match plan.needs(&file) {
        true => Some(fetch(|| plan.base.read(&file)).await?),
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
