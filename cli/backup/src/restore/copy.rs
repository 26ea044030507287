//! Copies a moment's files to the cluster by conditional writes, several at a time, and advances
//! the position over those that are complete.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_backup::Error as BucketError;
use coracle_backup::data::Record;
use coracle_backup::erasures::{Erased, version_ms};
use coracle_backup::load::renumber;
use coracle_backup::merge::Merged;
use coracle_cli_base::letters::ErasedLetters;
use coracle_proto::v1;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use super::decide::{Expiry, Item};
use super::files::{Download, downloads};
use super::plan::Plan;
use super::position::{Counts, Cursor, RestorePosition};
use super::stop::Stop;
use super::writer::Writer;

/// Files in progress, from as many arcs. With the downloads ahead, they take about 250 MiB. It
/// decides the order of the files: see `plan::ORDER_VERSION`.
const FILES_IN_FLIGHT: usize = 8;

/// Batches in progress for each file, so that one is written while another is compared.
const BATCHES_IN_FLIGHT: usize = 2;

/// Maximum records of a batch: enough to make the reads of one shard worth a request.
const BATCH_RECORDS_MAX: usize = 512;

/// Size at which a batch ends. With the limits above, it bounds the bytes in flight.
const BATCH_BYTES: u64 = 1 << 20;

/// Memory of the records that are divided by shard before batches are cut. Small records then fill
/// a batch for each of 64 shards.
const CHUNK_BYTES: u64 = 8 << 20;

/// Memory of a record besides its key and value.
const ITEM_OVERHEAD_BYTES: u64 = 96;

/// Minimum batches per second under `--rate`, so that the load is even.
const PACED_BATCHES_PER_SECOND: u64 = 20;

/// One pass over the files.
pub(super) struct Pass {
    pub(super) plan: Arc<Plan>,
    pub(super) writer: Arc<Writer>,
    /// In the order of the plan's keyspaces.
    pub(super) erased: Vec<Erased>,
    pub(super) letters: ErasedLetters,
    pub(super) renumbering: Option<v1::LoadRenumbering>,
    /// Bytes of keys and values done, including those of files in progress.
    pub(super) bytes_done: Arc<AtomicU64>,
}

/// Records of one keyspace, and of as few shards as possible.
struct Batch {
    /// Index into the plan's keyspaces.
    keyspace: usize,
    items: Vec<Item>,
    bytes: u64,
}

/// A complete file.
struct Copied {
    next: Cursor,
    bytes: u64,
    counts: Counts,
}

/// Copies the files after the position.
pub(super) async fn copy(pass: Pass, position: &RefCell<RestorePosition>) -> Result<(), Stop> {
    let (pass, from) = (Arc::new(pass), position.borrow().next);
    pass.bytes_done.store(position.borrow().bytes, Ordering::Relaxed);
    let mut files = downloads(pass.plan.clone(), FILES_IN_FLIGHT, from)
        .map_ok(|download| pass.plan.environment.spawn(copy_file(pass.clone(), download)))
        .try_buffered(FILES_IN_FLIGHT);
    while let Some(Copied { next, bytes, counts }) = files.try_next().await? {
        let mut position = position.borrow_mut();
        position.next = next;
        position.files += 1;
        position.bytes += bytes;
        position.counts.add(counts);
    }
    Ok(())
}

async fn copy_file(pass: Arc<Pass>, download: Download) -> Result<Copied, Stop> {
    let Download { next, bytes, records } = download;
    let (mut counts, mut skipped_bytes) = (Counts::default(), bytes);
    if let Some(records) = records {
        let mut batches = copy_batches(pass.clone(), records);
        while let Some((batch_bytes, batch_counts)) = batches.try_next().await? {
            counts.add(batch_counts);
            skipped_bytes = skipped_bytes.saturating_sub(batch_bytes);
            pass.bytes_done.fetch_add(batch_bytes, Ordering::Relaxed);
        }
    }
    pass.bytes_done.fetch_add(skipped_bytes, Ordering::Relaxed);
    Ok(Copied { next, bytes, counts })
}

/// Decodes and writes a file's batches, and yields the size and the counts of each.
fn copy_batches(
    pass: Arc<Pass>,
    records: Merged,
) -> BoxStream<'static, Result<(u64, Counts), Stop>> {
    let writer = pass.writer.clone();
    let decode = move |mut records: Peekable<Merged>| {
        let decoder = pass.clone();
        pass.plan.environment.blocking(move || match decoder.next_chunk(&mut records) {
            Ok(chunk) => Ok(chunk.map(|(keyspace, items)| (decoder.cut(keyspace, items), records))),
            Err(error) => Err(Stop::from(error)),
        })
    };
    stream::try_unfold(records.peekable(), decode)
        .map_ok(|batches| stream::iter(batches).map(Ok::<_, Stop>))
        .try_flatten()
        .map_ok(move |batch| write_batch(writer.clone(), batch))
        .try_buffer_unordered(BATCHES_IN_FLIGHT)
        .boxed()
}

async fn write_batch(writer: Arc<Writer>, batch: Batch) -> Result<(u64, Counts), Stop> {
    let counts = writer.restore(&writer.targets[batch.keyspace], batch.items).await?;
    Ok((batch.bytes, counts))
}

impl Pass {
    /// Decodes the next selected records of one keyspace, and returns them after its index; `None`
    /// at the end of the file.
    fn next_chunk(
        &self,
        records: &mut Peekable<Merged>,
    ) -> Result<Option<(usize, Vec<Item>)>, BucketError> {
        let options = &self.plan.options;
        let renew_from = options.renew_ttl.then(|| self.plan.version());
        let (mut items, mut bytes) = (Vec::new(), 0);
        while let Some(record) = records.next() {
            let Record { keyspace: id, key, value, version, expires_at_ms } = record?;
            let Some(keyspace) = self.plan.index_of_record(id, &key) else { continue };
            bytes += (key.len() + value.len()) as u64 + ITEM_OVERHEAD_BYTES;
            let is_erased = self.erased[keyspace].covers(&key, version)
                || (self.plan.holds_queues(keyspace) && self.letters.covers_entry(&key, &value));
            // A record may have expired between its write and the moment.
            let renew_from = renew_from.filter(|moment| expires_at_ms > version_ms(*moment));
            let expiry = Expiry::of(expires_at_ms, renew_from);
            let value = match &self.renumbering {
                Some(renumbering) => renumber(renumbering, id, &key, value),
                None => value,
            };
            items.push(Item { key, value, expiry, is_erased });
            // Keys of other arcs lie between the selected ones.
            let is_skipped = |next: &Result<Record, BucketError>| {
                next.as_ref().is_ok_and(|it| {
                    it.keyspace == id && self.plan.index_of_record(id, &it.key).is_none()
                })
            };
            while !options.arcs.is_empty() && records.next_if(is_skipped).is_some() {}
            let continues = matches!(
                records.peek(),
                Some(Ok(next)) if next.keyspace == id && next.key.starts_with(&options.prefix)
            );
            if !continues || bytes >= CHUNK_BYTES {
                return Ok(Some((keyspace, items)));
            }
        }
        Ok(None)
    }

    /// Divides records by shard, and then cuts them into batches.
    fn cut(&self, keyspace: usize, mut items: Vec<Item>) -> Vec<Batch> {
        if items.len() > BATCH_RECORDS_MAX {
            let handle = &self.writer.targets[keyspace].handle;
            sort_by_shard(&mut items, BATCH_RECORDS_MAX, |item| handle.shard_of(&item.key));
        }
        let paced = self.plan.options.bytes_per_second.map(|rate| rate / PACED_BATCHES_PER_SECOND);
        let bytes_max = paced.map_or(BATCH_BYTES, |paced| paced.min(BATCH_BYTES));
        let mut batches: Vec<Batch> = Vec::new();
        for item in items {
            let bytes = (item.key.len() + item.value.len()) as u64;
            match batches.last_mut() {
                Some(batch) if batch.items.len() < BATCH_RECORDS_MAX && batch.bytes < bytes_max => {
                    batch.items.push(item);
                    batch.bytes += bytes;
                }
                _ => batches.push(Batch { keyspace, items: vec![item], bytes }),
            }
        }
        batches
    }
}

/// Orders records so that the shards take turns, each with up to `turn` records.
fn sort_by_shard<T, S: Copy + Ord>(records: &mut [T], turn: usize, shard_of: impl Fn(&T) -> S) {
    let mut counts = BTreeMap::<S, usize>::new();
    records.sort_by_cached_key(|record| {
        let shard = shard_of(record);
        let count = counts.entry(shard).or_default();
        *count += 1;
        ((*count - 1) / turn, shard)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_gets_full_batches_in_turn() {
        let mut records: Vec<u32> = (0..13).collect();
        sort_by_shard(&mut records, 2, |record| record % 3);
        assert_eq!(records, [0, 3, 1, 4, 2, 5, 6, 9, 7, 10, 8, 11, 12]);
    }
}
