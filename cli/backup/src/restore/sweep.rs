//! Deletes the keys that the backup lacks, for `--exact` and `--replace`. After loads, their
//! versions show them. After conditional writes, one scan is compared with the backup's keys.
//!
//! Nothing is deleted before every file has passed its checks. A continued run sweeps from the
//! start, which is harmless.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::merge::Merged;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::retries::Retries;
use coracle_client::{KeyValue, Pages};
use futures_util::TryStreamExt;

use super::decide::{Expiry, Item, Step};
use super::files::base_downloads;
use super::key_index::{IndexWriter, KeyIndex};
use super::plan::Plan;
use super::position::{Counts, Cursor, RestorePosition};
use super::stop::Stop;
use super::writer::{Target, Writer};

/// Deletes the keys that are older than the first load of a complete pass, if there can be any.
pub(super) async fn sweep_older(
    plan: &Plan,
    writer: &Writer,
    position: &RefCell<RestorePosition>,
) -> Result<(), Stop> {
    let loads = position.borrow().loads.filter(|loads| plan.options.replace || loads.is_restarted);
    let Some(loads) = loads else { return Ok(()) };
    for (_, target) in plan.keyspaces.iter().zip(&writer.targets).filter(|(it, _)| !it.is_omitted) {
        let mut scan = KeyScan { target, prefix: &plan.options.prefix, pages: None, last: None };
        while let Some(mut entries) = scan.next_page().await? {
            entries.retain(|entry| entry.version.0 < loads.first_version);
            let counts = delete(writer, target, entries).await?;
            // Otherwise they are erased records, and counted as such.
            if plan.options.replace {
                position.borrow_mut().counts.deleted += counts.deleted;
            }
        }
    }
    Ok(())
}

/// Deletes keys unless they have changed since the scan.
async fn delete(
    writer: &Writer,
    target: &Target,
    entries: Vec<KeyValue>,
) -> Result<Counts, Failure> {
    let (mut items, mut steps) = (Vec::new(), Vec::new());
    for KeyValue { key, value, version, .. } in entries {
        items.push(Item { key, value, expiry: Expiry::Never, is_erased: false });
        steps.push(Step::Delete(version));
    }
    writer.pace(&items).await;
    writer.apply_all(target, &items, &steps).await
}

/// Deletes the new keys of all selected keyspaces, and counts them in the position.
pub(super) async fn sweep(
    plan: &Arc<Plan>,
    writer: &Writer,
    position: &RefCell<RestorePosition>,
) -> Result<(), Stop> {
    let mut index = index_keys(plan).await?;
    // Counted at the end, because a continued run finds these keys again.
    let mut kept = 0;
    for (selected, target) in plan.keyspaces.iter().zip(&writer.targets) {
        let mut scan = KeyScan { target, prefix: &plan.options.prefix, pages: None, last: None };
        while let Some(entries) = scan.next_page().await? {
            let (id, shared) = (selected.source.id, plan.clone());
            let compare = move || new_keys(index, &shared, id, entries);
            let (returned, mut new) = plan.environment.blocking(compare).await?;
            index = returned;
            kept += new.extract_if(.., |entry| entry.version > writer.began).count() as u64;
            let counts = delete(writer, target, new).await?;
            position.borrow_mut().counts.deleted += counts.deleted;
            kept += counts.kept;
        }
    }
    position.borrow_mut().counts.kept += kept;
    Ok(())
}

/// Reads the selected keys of the base that no delta changes, one arc after the other.
async fn index_keys(plan: &Arc<Plan>) -> Result<KeyIndex, Stop> {
    let mut index = IndexWriter::new(plan.moment.is_encrypted).map_err(temporary_file)?;
    let mut files = base_downloads(plan.clone(), 1, Cursor::default());
    while let Some(download) = files.try_next().await? {
        let (Some(records), shared) = (download.records, plan.clone()) else { continue };
        index = plan.environment.blocking(move || add_keys(index, &shared, records)).await?;
    }
    plan.environment.blocking(move || index.finish()).await.map_err(temporary_file)
}

fn add_keys(mut index: IndexWriter, plan: &Plan, records: Merged) -> Result<IndexWriter, Stop> {
    for record in records {
        let record = record?;
        if plan.index_of(record.keyspace).is_some() && record.key.starts_with(&plan.options.prefix)
        {
            index.push(record.keyspace, &record.key).map_err(temporary_file)?;
        }
    }
    Ok(index)
}

/// Keeps the entries whose keys the backup lacks.
fn new_keys(
    mut index: KeyIndex,
    plan: &Plan,
    keyspace: u32,
    entries: Vec<KeyValue>,
) -> Result<(KeyIndex, Vec<KeyValue>), Stop> {
    let mut new = Vec::new();
    for entry in entries {
        if index.contains(keyspace, &entry.key).map_err(temporary_file)? {
            continue;
        }
        let last = match &plan.changes {
            Some(changes) => changes.find(keyspace, &entry.key).map_err(temporary_file)?,
            None => None,
        };
        if last.is_none_or(|change| change.is_deletion()) {
            new.push(entry);
        }
    }
    Ok((index, new))
}

fn temporary_file(error: io::Error) -> Stop {
    let failure = Failure::io("keep the backup's keys in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them").into()
}

/// A scan of keys that continues at a newer version after an error.
struct KeyScan<'a> {
    target: &'a Target,
    prefix: &'a Bytes,
    pages: Option<Pages>,
    /// The highest key returned.
    last: Option<Bytes>,
}

impl KeyScan<'_> {
    /// Returns the next keys in ascending order, or `None` at the end.
    async fn next_page(&mut self) -> Result<Option<Vec<KeyValue>>, Failure> {
        let mut retries = Retries::new();
        loop {
            let pages = self.pages.get_or_insert_with(|| {
                let scan = self.target.handle.scan(self.last.clone().unwrap_or_default()..);
                scan.prefix(self.prefix.clone()).keys_only().pages()
            });
            let error = match pages.try_next().await {
                Ok(None) => return Ok(None),
                Ok(Some(mut page)) => {
                    page.entries.retain(|it| self.last.as_ref().is_none_or(|last| it.key > *last));
                    let Some(last) = page.entries.last() else { continue };
                    self.last = Some(last.key.clone());
                    return Ok(Some(page.entries));
                }
                Err(error) => error,
            };
            self.pages = None;
            let what = format!("scan keyspace {}", self.target.name);
            retries.after(error).await.map_err(|error| Failure::call(what, &error))?;
        }
    }
}
