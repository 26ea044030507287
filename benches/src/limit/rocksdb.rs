//! Benchmarks plain RocksDB: a typical configuration with a write-ahead log, the same keys and
//! values, and no Coracle code.

use std::path::Path;
use std::sync::Arc;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use rocksdb::{BlockBasedOptions, Cache, DB, Options, ReadOptions, WriteBatch, WriteOptions};
use tempfile::TempDir;

use crate::answer_check;
use crate::failure::Failure;
use crate::tally::Tally;
use crate::workload::{Workload, key, scattered};

/// Block cache size: the memory budget of a benchmarked node.
const CACHE_BYTES: usize = 2 << 30;

/// Keys per write batch during the initial load.
const LOAD_BATCH: u64 = 1_000;

/// A preloaded database. Dropping it removes its files.
pub struct PlainRocksDb {
    db: Arc<DB>,
    workload: Workload,
    _dir: TempDir,
}

fn options() -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(CACHE_BYTES));
    table.set_bloom_filter(10.0, false);
    table.set_format_version(6);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(32 << 20);
    options
}

fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

/// Writes every key once. `order` maps a position and the number of keys to a key's number.
fn write_all(db: &DB, workload: &Workload, order: fn(u64, u64) -> u64) -> Result<(), Failure> {
    let (mut choices, keys) = (workload.generator(0), workload.keys);
    for first in (0..keys).step_by(LOAD_BATCH as usize) {
        let mut batch = WriteBatch::default();
        for number in (first..(first + LOAD_BATCH).min(keys)).map(|at| order(at, keys)) {
            batch.put(key(number), choices.value(&answer_check::loaded(number)));
        }
        db.write(&batch).map_err(Failure::of("load RocksDB"))?;
    }
    Ok(())
}

impl PlainRocksDb {
    /// Creates a database that holds the workload's keys, each overwritten once in scattered order.
    pub fn load(dir: &Path, workload: &Workload) -> Result<PlainRocksDb, Failure> {
        let dir = tempfile::Builder::new().prefix("coracle-bench-rocksdb-").tempdir_in(dir);
        let dir = dir.map_err(Failure::of("make a directory"))?;
        let db = DB::open(&options(), dir.path()).map_err(Failure::of("open RocksDB"))?;
        write_all(&db, workload, |position, _| position)?;
        db.flush().map_err(Failure::of("flush RocksDB"))?;
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        write_all(&db, workload, scattered)?;
        Ok(PlainRocksDb { db: Arc::new(db), workload: workload.clone(), _dir: dir })
    }

    /// Reads keys from `threads` threads and returns their combined rate.
    pub fn gets(&self, threads: usize, window: Duration) -> Result<f64, Failure> {
        rate(threads, window, |thread| {
            let (db, mut choices) = (self.db.clone(), self.workload.generator(thread));
            move || {
                let found = db.get_pinned(key(choices.number())).map_err(Failure::of("read"))?;
                match found {
                    Some(value) => {
                        std::hint::black_box(&*value);
                        Ok(1)
                    }
                    None => Err(Failure::new("RocksDB has lost a key")),
                }
            }
        })
    }

    /// Writes synced batches of `batch` puts from `threads` threads and returns puts per second.
    pub fn puts(&self, threads: usize, batch: usize, window: Duration) -> Result<f64, Failure> {
        rate(threads, window, |thread| writer(self.db.clone(), &self.workload, thread, batch))
    }

    /// Scans all keys with one iterator and returns the bytes of keys and values.
    pub fn scan(&self) -> Result<u64, Failure> {
        let mut bytes = 0;
        let mut iterator = self.db.raw_iterator_opt(ReadOptions::default());
        iterator.seek_to_first();
        while let Some((key, value)) = iterator.item() {
            bytes += key.len() + std::hint::black_box(value).len();
            iterator.next();
        }
        iterator.status().map_err(Failure::of("scan"))?;
        Ok(bytes as u64)
    }
}

/// Models three replicas without overhead: three databases, each written by one thread in synced
/// batches of `batch` puts. Returns puts per second per database.
pub fn three_replicas(
    dir: &Path,
    workload: &Workload,
    batch: usize,
    window: Duration,
) -> Result<f64, Failure> {
    let dir = tempfile::Builder::new().prefix("coracle-bench-rocksdb-").tempdir_in(dir);
    let dir = dir.map_err(Failure::of("make a directory"))?;
    let open = |at: usize| DB::open(&options(), dir.path().join(at.to_string())).map(Arc::new);
    let dbs = (0..3).map(open).collect::<Result<Vec<_>, _>>();
    let dbs = dbs.map_err(Failure::of("open RocksDB"))?;
    let all = rate(3, window, |thread| writer(dbs[thread].clone(), workload, thread, batch))?;
    Ok(all / 3.0)
}

fn writer(
    db: Arc<DB>,
    workload: &Workload,
    thread: usize,
    puts: usize,
) -> impl FnMut() -> Result<u64, Failure> + use<> {
    let (mut choices, options) = (workload.generator(thread), synced());
    move || {
        let mut batch = WriteBatch::default();
        for _ in 0..puts {
            let number = choices.number();
            batch.put(key(number), choices.value(&answer_check::loaded(number)));
        }
        db.write_opt(&batch, &options).map_err(Failure::of("write"))?;
        Ok(puts as u64)
    }
}

/// Runs a step repeatedly on `threads` threads for `window` and returns their combined rate.
fn rate<F: FnMut() -> Result<u64, Failure> + Send>(
    threads: usize,
    window: Duration,
    make: impl Fn(usize) -> F,
) -> Result<f64, Failure> {
    let ready = Barrier::new(threads);
    let one = |mut step: F| {
        ready.wait();
        let (began, mut done) = (Instant::now(), 0);
        while began.elapsed() < window {
            done += step()?;
        }
        Ok::<f64, Failure>(done as f64 / began.elapsed().as_secs_f64())
    };
    let rates = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..threads).map(make).map(|step| scope.spawn(move || one(step))).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|_| Err(Failure::new("a thread panicked")))
        };
        threads.into_iter().map(join).collect::<Vec<_>>()
    });
    rates.into_iter().sum()
}

/// Measures the latency of a put without group commit: one thread, one sync per put.
pub fn single_puts(plain: &PlainRocksDb, window: Duration) -> Result<Tally, Failure> {
    let mut write = writer(plain.db.clone(), &plain.workload, 0, 1);
    let (began, mut tally) = (Instant::now(), Tally::default());
    while began.elapsed() < window {
        let one = Instant::now();
        write()?;
        tally.record(one.elapsed(), None);
    }
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{Distribution, Mix};

    #[test]
    fn all_benchmarks_run_and_clean_up() {
        let dir = tempfile::tempdir().unwrap();
        let workload = Workload::new(Mix::reads(0), Distribution::Uniform, 2_500, 64, 1).unwrap();
        let window = Duration::from_millis(20);
        let plain = PlainRocksDb::load(dir.path(), &workload).unwrap();
        assert!(plain.gets(2, window).unwrap() > 0.0);
        assert!(plain.puts(2, 10, window).unwrap() > 0.0);
        assert_eq!(plain.scan().unwrap(), 2_500 * (16 + 64), "each key is scanned once");
        assert!(single_puts(&plain, window).unwrap().ok > 0);
        drop(plain);
        assert!(three_replicas(dir.path(), &workload, 10, window).unwrap() > 0.0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
