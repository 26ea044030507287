//! Sets all RocksDB options and creates the resources that a node's databases share: block cache,
//! write buffer budget, rate limiter and background threads.
//!
//! Values stay in the tables. Blob files would write less, but an erased value would stay until the
//! rest of its file is garbage too, and the sizes that decide splits count only tables. Files are
//! deleted at once, because an erasure would have to wait for paced deletions.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use coracle_storage_env::exec::start_in_background;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedPinningTier, Cache, DBCompactionStyle,
    DBCompressionType, Env, LogLevel, LruCacheOptions, Options, SliceTransform,
    SstPartitionerFactory, WriteBufferManager,
};

use crate::error::Error;
use crate::state::engine::WriteWaits;
use crate::state::key::{self, Kind};
use crate::state::row_cache::RowCache;
use crate::state::write_throttle::WriteThrottle;

const MIB: u64 = 1 << 20;

/// Settings of a node's state stores. Per-database options derive from them.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct StateOptions {
    /// Total memory for rows, blocks, indexes, filters and write buffers. Exceeding it causes
    /// evictions and flushes, never stalls.
    pub memory_bytes: u64,
    /// Threads for flushes and compactions of all databases together. RocksDB keeps them per
    /// process.
    pub background_threads: u32,
    /// Total write rate of flushes and compactions, which leaves disk time for log syncs; 0 means
    /// unlimited.
    pub write_bytes_per_second: u64,
    /// Open file limit with which a database opens; a large one raises it (`rocks::share`). Above
    /// it files are closed and reopened, which costs several times as much as a read.
    pub open_files_max: u32,
    /// Limit on the sum of those limits. A database that opens beyond it keeps few files open.
    pub open_files_total: u64,
    /// Free disk space below which the node refuses writes. A requested compaction that could take
    /// the disk below it rewrites one file at a time instead.
    pub reserve_bytes: u64,
    /// Per-node seed that jitters thresholds, so that replicas do not compact at the same time.
    pub seed: u64,
}

impl Default for StateOptions {
    fn default() -> StateOptions {
        StateOptions {
            memory_bytes: 512 * MIB,
            background_threads: 4,
            write_bytes_per_second: 256 * MIB,
            open_files_max: 4_096,
            open_files_total: u64::MAX,
            reserve_bytes: 0,
            seed: 0,
        }
    }
}

impl StateOptions {
    /// Returns minimal sizes, for tests that need flushes and compactions.
    pub fn test_min() -> StateOptions {
        StateOptions {
            memory_bytes: MEMORY_BYTES_MIN,
            background_threads: 2,
            write_bytes_per_second: 0,
            open_files_max: 32,
            open_files_total: u64::MAX,
            reserve_bytes: 0,
            seed: 0,
        }
    }

    /// Returns the budget of all write buffers: a third of the memory. They are charged to the
    /// block cache to keep the total within budget.
    pub fn write_buffers_bytes(&self) -> u64 {
        self.memory_bytes / 3
    }

    /// Returns the row cache size: a quarter of the memory. A point read caches only its own bytes
    /// there, against 16 KiB in the block cache.
    pub fn row_cache_bytes(&self) -> u64 {
        self.memory_bytes / 4
    }

    /// Returns the size of a write buffer until its database is large (`rocks::share`). Larger
    /// flushes need fewer compactions, but a small database gains little beyond 32 MiB.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.lone_write_buffer_bytes().clamp(MIB / 2, 32 * MIB)
    }

    /// Returns the size at which all write buffers of a lone busy database fit into the budget
    /// above the minimum.
    pub(crate) fn lone_write_buffer_bytes(&self) -> u64 {
        let memory_bytes = self.memory_bytes.saturating_sub(MEMORY_BYTES_MIN);
        StateOptions { memory_bytes, ..*self }.write_buffers_bytes() / WRITE_BUFFERS_MAX
    }

    fn check(&self) -> Result<(), Error> {
        if self.memory_bytes < MEMORY_BYTES_MIN {
            let why =
                format!("state memory of {} bytes is below {MEMORY_BYTES_MIN}", self.memory_bytes);
            return Err(Error::invalid(why));
        }
        if self.background_threads < 2 {
            return Err(Error::invalid(
                "state stores need two background threads: one flushes, one compacts",
            ));
        }
        Ok(())
    }
}

/// RocksDB's own limit on all write buffers; never reached.
const UNLIMITED_BYTES: usize = 1 << 50;
/// Minimum memory budget. The fixed overhead of open databases would exceed a smaller one.
const MEMORY_BYTES_MIN: u64 = 16 * MIB;

/// Bits of bloom filter per key: about 1 % of the seeks for absent keys read a block.
const BLOOM_BITS: f64 = 10.0;
/// Smallest part of the block cache that has its own lock. In the files of 0.6.0 and earlier, the
/// filter is one block of up to several MiB. If it does not fit its part, every lookup reads it.
const CACHE_SHARD_BYTES_MIN: u64 = 16 * MIB;
/// Most such parts, as in RocksDB's default.
const CACHE_SHARDS_MAX: u64 = 64;
/// Larger than RocksDB's 4 KiB: fewer index entries to cache, better compression, one read on any
/// disk.
const BLOCK_BYTES: usize = 16 << 10;
/// Size of the cache with which a checkpoint is verified. The partitions of the few files that are
/// open meanwhile may exceed it.
const VERIFY_CACHE_BYTES: usize = 1 << 20;
/// Memtables per write buffer of the initial size (see [`WriteBuffer`]). Each slows down seeks.
const MEMTABLES_PER_BUFFER: u64 = 8;
/// Arena blocks per memtable. RocksDB allocates a whole block for the first record and seals the
/// memtable within the last block.
const ARENA_BLOCKS: u64 = 64;
/// Has a memtable start each search at its last insert of the same `Kind`, which suits sorted
/// batches. The option has no setter, and the hints of `WriteOptions` serve only concurrent writers.
const INSERT_HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.1";
/// RocksDB would allocate the target size for every file, and free the rest on closing. Most files
/// are far smaller, and the log's syncs wait while a file system discards those blocks.
const NO_PREALLOCATION: &str = "allow_fallocate=false";

/// Interval of the write rate's limiter. At RocksDB's 100 ms, a sync can meet a burst of 25 MiB.
const RATE_PERIOD_MICROS: i64 = 10_000;

/// Minimum memtable size. Smaller ones would be sealed after nearly every batch.
const MEMTABLE_BYTES_MIN: u64 = MIB / 4;
/// Unflushed write buffers of a database, including the active one, at which the writer waits for a
/// flush.
const WRITE_BUFFERS_MAX: u64 = 4;
/// Memtable count at which RocksDB flushes on its own and then stops writes; never reached. On a
/// full disk that flush would fail permanently, so everything the log still accepts must stay in
/// memory.
const MEMTABLES_MAX: i32 = 1 << 12;
/// Target SST file size, small enough to keep each compaction short.
const FILE_BYTES: u64 = 32 * MIB;
/// Maximum input of a compaction: one file and the ten below it. While it runs, it blocks that key
/// range and needs the space twice.
pub(crate) const COMPACTION_BYTES: u64 = 12 * FILE_BYTES;
/// Level 0 file count that triggers a compaction, chosen at random per database. A shard's replicas
/// get the same writes; with one threshold they would compact together, and no majority could
/// respond quickly.
const LEVEL_ZERO_FILES: RangeInclusive<i32> = 4..=7;
/// Minimum size that level 1 assumes for a level 0 file. A smaller level 1 would only add levels.
const LEVEL_ZERO_FILE_BYTES_MIN: u64 = 4 * MIB;
/// Write buffer fill level that triggers a flush, in percent. Chosen at random per database, so
/// that a shard's replicas do not flush together.
const FLUSHED_AT_PERCENT: RangeInclusive<u64> = 70..=100;
/// Level 0 file count at which RocksDB slows or stops writes; never reached. While compactions wait
/// for disk space, a stall would last until space is freed, and would also block reads and closing.
/// See [`WriteThrottle`].
const LEVEL_ZERO_FILES_MAX: i32 = i32::MAX;
/// The open files of a database are divided among four locks. Each has a fixed share of the limit,
/// so RocksDB's 64 would close files long before the limit is reached.
const OPEN_FILES_SHARD_BITS: i32 = 2;
/// Open files of a database that gets no share of [`StateOptions::open_files_total`]. The others
/// keep the limits with which they opened, and a lack of file handles stops the node.
const UNSHARED_FILES_MAX: u64 = 128;
/// Size limit of RocksDB's info log, per database.
const INFO_LOG_BYTES: usize = 1 << 20;
const INFO_LOGS: usize = 2;
/// Size from which a manifest is rewritten, once most of it is outdated. Every start reads it and
/// every snapshot carries it, and RocksDB would let it reach 1 GiB.
pub(crate) const MANIFEST_BYTES: usize = 64 << 10;
/// Growth of a manifest from which most of it counts as outdated. This is RocksDB's default.
pub(crate) const MANIFEST_GROWTH_PERCENT: u32 = 500;

/// Checksum bytes per entry from write batch to file, so that memory corruption is detected before
/// it is written.
pub(crate) const PROTECTION_BYTES: u32 = 8;

/// Shared resources and the base options of every database.
pub(crate) struct RocksResources {
    options: Options,
    cache: Cache,
    rows: Arc<RowCache>,
    write_buffers: WriteBufferManager,
    pub(crate) settings: StateOptions,
    /// Bytes of the files of all databases.
    stored: Arc<AtomicU64>,
    /// Totals over all databases, see [`WriteBuffer`].
    written: Arc<AtomicU64>,
    deferred: Arc<AtomicU64>,
    /// See [`WriteThrottle::new`].
    sleepers: Arc<AtomicU64>,
    pub(crate) waits: Arc<Mutex<WriteWaits>>,
    /// Sum of the shares of open files given out.
    shared_files: Arc<AtomicU64>,
}

/// One database's write buffer. It consists of memtables that RocksDB seals on its own and flushes
/// together into one file. Inserts search a short skip list that fits the CPU cache, yet files are
/// as large as with one big memtable.
pub(crate) struct WriteBuffer {
    manager: WriteBufferManager,
    /// Size limit of one write buffer.
    bytes_max: AtomicU64,
    /// Percentage of that limit at which this one is flushed.
    flushed_at_percent: u64,
    /// Flushed write buffers that fill level 0.
    level_zero_files: u64,
    /// Size of a memtable, which never changes.
    memtable_max: u64,
    /// Size limit of all write buffers together.
    total_max: u64,
    /// Bytes written since the last flush started.
    pub(crate) written: SharedCounter,
    /// Bytes of deferred records (see `deferred`).
    pub(crate) deferred: SharedCounter,
    /// Upper bound on the active memtable's size. Asking RocksDB for the size takes its mutex.
    allocated_max: AtomicU64,
    pub(crate) throttle: WriteThrottle,
    /// Totals over all databases.
    waits: Arc<Mutex<WriteWaits>>,
}

impl WriteBuffer {
    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Changes the size limit, and returns the size of level 1 that suits it.
    pub(crate) fn resize(&self, bytes_max: u64) -> u64 {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        level_one_bytes(self.level_zero_files, bytes_max)
    }

    /// Returns whether to flush at a size of `bytes`. Over the global limit each writer flushes its
    /// own buffer, unless that is small (the host handles those) or it `is_flushing` already, since
    /// several flushes would stall its writes.
    pub(crate) fn is_full(&self, bytes: u64, is_flushing: impl FnOnce() -> bool) -> bool {
        let active = self.written.total() + self.deferred.total();
        let total = self.manager.get_usage() as u64 + self.deferred.total();
        // If half of the memory is already being flushed, more flushes would not help.
        let is_over_budget = active > self.total_max / 8 * 7
            || (total >= self.total_max && active >= self.total_max / 2);
        let is_small = bytes < (self.bytes_max() / 16).min(self.total_max / 128);
        let flush_at = self.bytes_max() / 100 * self.flushed_at_percent;
        bytes >= flush_at || (is_over_budget && !is_small && !is_flushing())
    }

    /// Returns whether flushes are falling behind, given the `unflushed` bytes.
    pub(crate) fn has_flush_backlog(&self, unflushed: u64) -> bool {
        unflushed >= (WRITE_BUFFERS_MAX - 1) * self.bytes_max()
    }

    /// Sleeps as the throttle demands for a write of `bytes`.
    pub(crate) fn wait_for_throttle(&self, bytes: u64) {
        let slept = self.throttle.wait(bytes);
        if !slept.is_zero() {
            self.waits.lock().throttle += slept;
        }
    }

    /// Runs a flush that holds up a write, and counts its time.
    #[allow(clippy::disallowed_methods, reason = "RocksDB waits in real time")]
    pub(crate) fn count_flush_wait<T>(&self, flush: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let flushed = flush();
        self.waits.lock().flush += began.elapsed();
        flushed
    }

    /// Counts a write to the memtable.
    pub(crate) fn add(&self, bytes: u64) {
        self.written.set(self.written.get() + bytes);
        // More than `may_seal` assumes, so that errors of the estimate cannot add up.
        self.allocated_max.fetch_add(2 * bytes, Ordering::Relaxed);
    }

    /// Records the active memtable's size as RocksDB reports it, if it does.
    pub(crate) fn set_allocated(&self, bytes: Option<u64>) {
        let bytes = bytes.unwrap_or(self.memtable_max);
        self.allocated_max.store(bytes, Ordering::Relaxed);
    }

    /// Returns whether RocksDB seals no memtable when `added` more bytes are written. If false, a
    /// new [`WriteBuffer::set_allocated`] may change the answer.
    pub(crate) fn surely_fits(&self, added: u64) -> bool {
        !self.may_seal(self.allocated_max.load(Ordering::Relaxed), added)
    }

    /// Returns whether RocksDB may seal a memtable of `allocated` bytes after `added` more are
    /// written.
    ///
    /// It does not while half an arena block more fits. At most a quarter of a block stays unused,
    /// since larger records get their own blocks. That gives a margin of two blocks, plus one that
    /// a new memtable has allocated but not yet reported.
    ///
    /// Assumes a single writer, so that blocks are not sharded, and that RocksDB counts blocks at
    /// their requested size (`ROCKSDB_MALLOC_USABLE_SIZE` is off).
    pub(crate) fn may_seal(&self, allocated: u64, added: u64) -> bool {
        allocated + added / 3 * 4 + 3 * (self.memtable_max / ARENA_BLOCKS) > self.memtable_max
    }
}

/// One database's count, which also feeds a total over all databases.
pub(crate) struct SharedCounter {
    local: AtomicU64,
    total: Arc<AtomicU64>,
}

impl SharedCounter {
    fn new(total: &Arc<AtomicU64>) -> SharedCounter {
        SharedCounter { local: AtomicU64::new(0), total: total.clone() }
    }

    pub(crate) fn set(&self, bytes: u64) {
        let before = self.local.swap(bytes, Ordering::Relaxed);
        self.total.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.local.load(Ordering::Relaxed)
    }

    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }
}

impl Drop for SharedCounter {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Returns the memtable size for a write buffer of `bytes_max`.
fn memtable_bytes(bytes_max: u64) -> u64 {
    (bytes_max / MEMTABLES_PER_BUFFER).max(MEMTABLE_BYTES_MIN)
}

/// Sizes level 1 like a full level 0. A smaller one would trigger compaction before the file count
/// does. A larger one would cost writes: each level 0 compaction rewrites all of it.
fn level_one_bytes(level_zero_files: u64, write_buffer_bytes: u64) -> u64 {
    level_zero_files * write_buffer_bytes.max(LEVEL_ZERO_FILE_BYTES_MIN)
}

impl RocksResources {
    pub(crate) fn new(settings: &StateOptions, mut env: Env) -> Result<RocksResources, Error> {
        settings.check()?;
        let rows = RowCache::new(settings.row_cache_bytes(), settings.seed);
        // RocksDB's clock cache is slower: 87,000 gets/s against 104,000 to 117,000. Lending this
        // cache the unused memory of the row cache and the log index costs 240 MiB and does not
        // speed up scans (254 against 251 MB/s): they are limited by old versions that await level
        // 0 compaction.
        let cache = block_cache(settings.memory_bytes - settings.row_cache_bytes());
        // No stalls: the host bounds unflushed state by flushing the replica with the oldest log
        // entries. A stall here would block apply and all reads that wait for it.
        let write_buffers = WriteBufferManager::new_write_buffer_manager_with_cache(
            UNLIMITED_BYTES,
            false,
            cache.clone(),
        );
        let bytes_max = settings.write_buffer_bytes();
        let flushers = (settings.background_threads / 4).max(1);
        env.set_high_priority_background_threads(flushers as i32);
        // Compactions are background work: no request waits for one.
        // One thread gives the same mean throughput as three on two cores, with an earlier,
        // shallower dip.
        let compactors = (settings.background_threads - flushers) as i32;
        start_in_background(|| env.set_low_priority_background_threads(compactors));

        let named = format!("{INSERT_HINTS};{NO_PREALLOCATION}");
        let mut options = Options::default()
            .get_options_from_string(named.as_str())
            .map_err(|error| Error::invalid(format!("RocksDB refuses {named}: {error}")))?;
        options.set_env(&env);
        options.set_write_buffer_manager(&write_buffers);
        if settings.write_bytes_per_second > 0 {
            // Clones of the options share the limiter. The fairness of 10 is RocksDB's default.
            // The auto-tuned limiter follows the load too slowly to spread compactions.
            options.set_ratelimiter(settings.write_bytes_per_second as i64, RATE_PERIOD_MICROS, 10);
        }
        options.set_max_background_jobs(settings.background_threads as i32);
        options.set_table_cache_num_shard_bits(OPEN_FILES_SHARD_BITS);
        let memtable_bytes = memtable_bytes(bytes_max);
        options.set_write_buffer_size(memtable_bytes as usize);
        options.set_arena_block_size((memtable_bytes / ARENA_BLOCKS) as usize);
        // Only explicit flushes.
        options.set_max_write_buffer_number(MEMTABLES_MAX);
        options.set_min_write_buffer_number_to_merge(MEMTABLES_MAX - 1);
        set_integrity(&mut options);
        set_lsm_options(&mut options);
        options.set_block_based_table_factory(&table_options(&cache));
        options.set_prefix_extractor(SliceTransform::create(
            "coracle.prefix.1",
            prefix,
            Some(has_prefix),
        ));
        Ok(RocksResources {
            options,
            cache,
            rows,
            write_buffers,
            settings: *settings,
            stored: Arc::default(),
            written: Arc::default(),
            deferred: Arc::default(),
            sleepers: Arc::default(),
            waits: Arc::default(),
            shared_files: Arc::default(),
        })
    }

    /// Returns the base options for the database in `dir`; resources stay shared.
    pub(crate) fn options(&self, dir: &Path) -> Options {
        let mut options = self.options.clone();
        let (files, _) = self.jittered_triggers(dir);
        options.set_level_zero_file_num_compaction_trigger(files);
        let bytes = level_one_bytes(files as u64, self.settings.write_buffer_bytes());
        options.set_max_bytes_for_level_base(bytes);
        options
    }

    /// Returns the counter for the bytes of another database's files.
    pub(crate) fn count_stored(&self) -> SharedCounter {
        SharedCounter::new(&self.stored)
    }

    /// Returns the open file limit of another database, and the share to hold while it is open.
    pub(crate) fn share_files(&self) -> (i32, SharedCounter) {
        let each = u64::from(self.settings.open_files_max);
        let share = SharedCounter::new(&self.shared_files);
        share.set(each);
        if share.total() <= self.settings.open_files_total {
            return (each as i32, share);
        }
        share.set(0);
        (each.min(UNSHARED_FILES_MAX) as i32, share)
    }

    /// Picks the values of [`LEVEL_ZERO_FILES`] and [`FLUSHED_AT_PERCENT`] for the database in
    /// `dir`.
    fn jittered_triggers(&self, dir: &Path) -> (i32, u64) {
        let dir = u64::from(crc32fast::hash(dir.as_os_str().as_encoded_bytes()));
        let mut rng = SmallRng::seed_from_u64(self.settings.seed ^ dir);
        (rng.random_range(LEVEL_ZERO_FILES), rng.random_range(FLUSHED_AT_PERCENT))
    }

    pub(crate) fn rows(&self) -> &Arc<RowCache> {
        &self.rows
    }

    pub(crate) fn cache_bytes_used(&self) -> u64 {
        self.cache.get_usage() as u64
    }

    pub(crate) fn write_buffer_bytes_used(&self) -> u64 {
        self.write_buffers.get_usage() as u64 + self.deferred.load(Ordering::Relaxed)
    }

    /// Creates the write buffer accounting for the database in `dir`.
    pub(crate) fn write_buffer(&self, dir: &Path) -> WriteBuffer {
        let bytes_max = self.settings.write_buffer_bytes();
        let (files, flushed_at_percent) = self.jittered_triggers(dir);
        WriteBuffer {
            manager: self.write_buffers.clone(),
            bytes_max: AtomicU64::new(bytes_max),
            flushed_at_percent,
            level_zero_files: files as u64,
            memtable_max: memtable_bytes(bytes_max),
            total_max: self.settings.write_buffers_bytes(),
            written: SharedCounter::new(&self.written),
            deferred: SharedCounter::new(&self.deferred),
            allocated_max: AtomicU64::new(memtable_bytes(bytes_max)),
            throttle: WriteThrottle::new(self.sleepers.clone()),
            waits: self.waits.clone(),
        }
    }
}

fn set_integrity(options: &mut Options) {
    options.set_paranoid_checks(true);
    options.set_memtable_protection_bytes_per_key(PROTECTION_BYTES);
    // No flush on close: it would make crash tests pass trivially and write to stores that are
    // being discarded.
    options.set_avoid_flush_during_shutdown(true);
    // A failed flush is never retried: what the first attempt left on disk is unknown.
    options.set_max_bgerror_resume_count(0);
    // The WAL is disabled; these settings only rule out its unsafe modes should one ever be
    // written.
    options.set_recycle_log_file_num(0);
    options.set_wal_bytes_per_sync(0);
    // At `Info`, each new file adds kilobytes, which outweigh the data of a small store.
    options.set_log_level(LogLevel::Warn);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(INFO_LOGS);
    options.set_max_manifest_file_size(MANIFEST_BYTES);
}

fn set_lsm_options(options: &mut Options) {
    options.set_compaction_style(DBCompactionStyle::Level);
    options.set_level_compaction_dynamic_level_bytes(true);
    // Level 0 is compressed too: leaving it uncompressed has no measurable effect on puts.
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_max_compaction_bytes(COMPACTION_BYTES);
    // Compactions write one `Kind` per file. A file that also had `Meta` or change records would
    // overlap much of the next level, and so could never move there without being rewritten.
    options.set_sst_partitioner_factory(&SstPartitionerFactory::fixed_prefix(size_of::<Kind>()));
    options.set_level_zero_slowdown_writes_trigger(LEVEL_ZERO_FILES_MAX);
    options.set_level_zero_stop_writes_trigger(LEVEL_ZERO_FILES_MAX);
    // RocksDB must never delay a write: async threads make some of them. `WriteThrottle` limits the
    // backlog instead. With any limit here, RocksDB would also give a database only one compaction
    // thread until it is far behind.
    options.set_soft_pending_compaction_bytes_limit(0);
    options.set_hard_pending_compaction_bytes_limit(0);
    // The compaction filter is correct only with a single pass over a compaction's keys (see
    // `filter`).
    options.set_max_subcompactions(1);
    options.set_bytes_per_sync(MIB);
    // A node opens its stores concurrently. RocksDB's default of 16 threads each would starve other
    // processes of CPU.
    options.set_max_file_opening_threads(2);
    // Only `first` asks for prefix seeks; every other iterator sees all keys.
    options.set_prefix_seek_opt_in_only(true);
    // Allocated up front for each memtable: at least eight bits per record when it is full.
    options.set_memtable_prefix_bloom_ratio(0.01);
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(BLOCK_BYTES);
    table.set_bloom_filter(BLOOM_BITS, false);
    table.set_whole_key_filtering(false);
    // Indexes and filters count against the budget as well.
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // A file of tiny values has a filter of many MiB. In partitions, a lookup reads and caches only
    // one block of it. The lists of the partitions stay in memory while their file is open.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(BLOCK_BYTES);
    table.set_pin_top_level_index_and_filter(true);
    table
}

/// Returns the table options for verifying a checkpoint, with a new cache so that its files are
/// read. RocksDB's verification skips the partitions of filters, unless it has to pin them.
pub(crate) fn verifying_table_options() -> BlockBasedOptions {
    let mut table = table_options(&Cache::new_lru_cache(VERIFY_CACHE_BYTES));
    table.set_partition_pinning_tier(BlockBasedPinningTier::All);
    table
}

fn block_cache(bytes: u64) -> Cache {
    let mut options = LruCacheOptions::default();
    options.set_capacity(bytes as usize);
    options.set_num_shard_bits(cache_shard_bits(bytes) as i32);
    Cache::new_lru_cache_opts(&options)
}

fn cache_shard_bits(bytes: u64) -> u32 {
    (bytes / CACHE_SHARD_BYTES_MIN).clamp(1, CACHE_SHARDS_MAX).ilog2()
}

/// Extracts the bloom filter prefix. For data keys it is everything before the version, so one seek
/// finds the newest version; for results, client watermarks and `Meta` records it is the whole key.
/// It is idempotent and preserves key order.
fn prefix(physical: &[u8]) -> &[u8] {
    match key::data_prefix_len(physical) {
        Some(len) => &physical[..len],
        None => physical,
    }
}

fn has_prefix(physical: &[u8]) -> bool {
    const WHOLE: [u8; 3] = [Kind::Meta as u8, Kind::Result as u8, Kind::Watermark as u8];
    physical.first().is_some_and(|kind| WHOLE.contains(kind))
        || key::data_prefix_len(physical).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_fit_the_budget() {
        for memory_bytes in [MEMORY_BYTES_MIN, 100 * MIB, 64 << 30] {
            let options = StateOptions { memory_bytes, ..StateOptions::default() };
            assert!(options.check().is_ok());
            let unflushed = WRITE_BUFFERS_MAX * options.write_buffer_bytes();
            assert!(unflushed <= options.write_buffers_bytes());
            assert!(
                options.write_buffers_bytes() + options.row_cache_bytes() < options.memory_bytes
            );
        }
        assert!(StateOptions { memory_bytes: MIB, ..StateOptions::default() }.check().is_err());
        assert!(StateOptions { background_threads: 1, ..StateOptions::default() }.check().is_err());
    }

    #[test]
    fn each_part_of_a_small_block_cache_holds_a_large_old_filter() {
        assert_eq!([12, 80, 1_024, 65_536].map(|mib| cache_shard_bits(mib * MIB)), [0, 2, 6, 6]);
    }

    #[test]
    fn later_stores_keep_few_files_open_until_a_share_is_free() {
        let (open_files_max, open_files_total) = (1_000, 2_500);
        let options = StateOptions { open_files_max, open_files_total, ..StateOptions::test_min() };
        let resources = RocksResources::new(&options, Env::mem_env().unwrap()).unwrap();
        let [first, second, third] = [(); 3].map(|()| resources.share_files());
        assert_eq!([first.0, second.0, third.0], [1_000, 1_000, 128]);
        drop(first);
        let [fourth, fifth] = [(); 2].map(|()| resources.share_files());
        assert_eq!([fourth.0, fifth.0], [1_000, 128]);
    }

    /// A slow machine only lengthens the time.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the throttle sleeps on real threads")]
    fn throttled_stores_share_one_write_rate() {
        let resources = RocksResources::new(&StateOptions::test_min(), Env::mem_env().unwrap());
        let resources = resources.unwrap();
        let buffers = [(); 16].map(|()| resources.write_buffer(Path::new("store")));
        let began = std::time::Instant::now();
        std::thread::scope(|scope| {
            for buffer in &buffers {
                buffer.throttle.set_backlog(24, 0);
                scope.spawn(|| (0..8).for_each(|_| buffer.wait_for_throttle(MIB / 4)));
            }
        });
        // 32 MiB take a second at the shared rate, and 63 ms at a rate for each store.
        assert!(began.elapsed().as_millis() >= 500, "{:?}", began.elapsed());
        assert!(resources.waits.lock().throttle.as_millis() >= 500);
        assert_eq!(resources.sleepers.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn prefix_of_a_prefix_is_itself() {
        let data = key::data(3, b"a\0b", 9);
        for physical in [&data[..], &key::watermark(1), &key::result(1, 2, 3)] {
            assert!(has_prefix(physical));
            assert!(has_prefix(prefix(physical)));
            assert_eq!(prefix(prefix(physical)), prefix(physical));
        }
        assert_eq!(prefix(&data), key::data_prefix(3, b"a\0b"));
        assert!(!has_prefix(&key::result_age(1, 2, 3)));
        assert!(!has_prefix(b"\x10\0\0"));
    }
}
