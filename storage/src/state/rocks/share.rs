//! Fits a store's write buffer, first level and open file limit to its share of the node.
//!
//! Compactions rewrite each byte several times for every tenfold between the first level and the
//! last. Eight stores have eight write buffers and first levels, so one store with the same data
//! needs larger ones to cost as little. A store's share is its part of the bytes of all stores, so
//! it falls when a shard splits or another arrives.
//!
//! Memtables keep their size, because deferred records rely on knowing when RocksDB seals one.

use super::RocksEngine;
use crate::state::rocks_options::{RocksResources, SharedCounter, StateOptions};

/// Largest write buffer. A checkpoint waits for its flush, a crash replays it, and each seek
/// checks all its memtables.
const WRITE_BUFFER_BYTES_MAX: u64 = 128 << 20;
/// Bytes of a store for each byte to which its write buffer grows. The first level thus stays
/// below half of the store.
const STORED_PER_BUFFERED: u64 = 16;
/// Free bytes above the reserve for each byte to which a write buffer grows. A compaction of level
/// 0 needs the space of up to 14 buffers, and waits if it does not fit.
const FREE_PER_BUFFERED: u64 = 64;
/// Bytes of a store for each file that it may keep open. Most files are below their target size,
/// and the cleanup after a split halves them.
const BYTES_PER_OPEN_FILE: u64 = 12 << 20;

/// What a store holds of the node's resources.
pub(super) struct Share {
    settings: StateOptions,
    /// Bytes of its files at the last check.
    stored: SharedCounter,
    /// Its part of [`StateOptions::open_files_total`].
    files: SharedCounter,
    /// The open file limit with which it opened.
    open_files_min: u64,
}

impl Share {
    pub(super) fn new(resources: &RocksResources) -> Share {
        let (open_files, files) = resources.share_files();
        let (settings, stored) = (resources.settings, resources.count_stored());
        Share { settings, stored, files, open_files_min: open_files as u64 }
    }

    /// Returns the open file limit.
    pub(super) fn open_files(&self) -> u64 {
        self.files.get().max(self.open_files_min)
    }

    /// Returns the open file limit that suits the store's size. A quarter of the node's limit stays
    /// for stores that open later.
    fn wanted_open_files(&self) -> u64 {
        let unused = (self.settings.open_files_total / 4 * 3).saturating_sub(self.files.total());
        let needed = self.stored.get() / BYTES_PER_OPEN_FILE;
        needed.min(self.files.get() + unused).max(self.open_files_min)
    }

    /// Returns the size of the write buffer that suits the store. Only a large one asks for the
    /// disk's `free_bytes`.
    fn wanted_buffer_bytes(&self, free_bytes: impl FnOnce() -> u64) -> u64 {
        let (stored, least) = (self.stored.get(), self.settings.write_buffer_bytes());
        let part = stored as f64 / self.stored.total().max(stored).max(1) as f64;
        let by_memory = (self.settings.lone_write_buffer_bytes() as f64 * part) as u64;
        let bytes = by_memory.min(stored / STORED_PER_BUFFERED).min(WRITE_BUFFER_BYTES_MAX);
        if bytes <= least {
            return least;
        }
        let spare = free_bytes().saturating_sub(self.settings.reserve_bytes);
        bytes.min(spare / FREE_PER_BUFFERED).max(least)
    }
}

impl RocksEngine {
    /// Adapts the store to the `stored_bytes` of its files. Blocks.
    pub(super) fn follow_share(&self, stored_bytes: u64) -> Result<(), rocksdb::Error> {
        let (share, buffer) = (&self.share, &self.write_buffer);
        share.stored.set(stored_bytes);
        let free_bytes = || self.space.as_ref().map_or(u64::MAX, |it| it.free_bytes(&self.dir));
        let buffer_bytes = share.wanted_buffer_bytes(free_bytes);
        if is_worth_a_change(buffer.bytes_max(), buffer_bytes) {
            let level_bytes = buffer.resize(buffer_bytes).to_string();
            self.db.set_options(&[("max_bytes_for_level_base", level_bytes.as_str())])?;
        }
        let files = share.wanted_open_files();
        if is_worth_a_change(share.open_files(), files) {
            share.files.set(files);
            self.db.set_db_options(&[("max_open_files", files.to_string().as_str())])?;
        }
        Ok(())
    }
}

/// Returns whether two sizes differ by more than a quarter. A store's size changes with every
/// compaction, and RocksDB writes a file for every change of its options.
fn is_worth_a_change(current: u64, wanted: u64) -> bool {
    current.abs_diff(wanted) > current / 4
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use coracle_storage_env::fs::RealFs;

    use super::super::RocksEngines;
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    /// Opens two stores on a node that has memory for one write buffer of 128 MiB.
    fn stores(open_files_total: u64) -> [RocksEngine; 2] {
        let (memory_bytes, open_files_max) = (1_552 * MIB, 1_000);
        let least = StateOptions::test_min();
        let options = StateOptions { memory_bytes, open_files_max, open_files_total, ..least };
        let engines = RocksEngines::in_memory(&options, Arc::new(RealFs), Arc::new(|_| {}));
        let engines = engines.expect("valid options");
        ["/1", "/2"].map(|dir| engines.open_db(Path::new(dir), true).expect("a new store"))
    }

    /// Returns the MiB of the write buffer and the open file limit at a size.
    fn at(store: &RocksEngine, stored_bytes: u64) -> (u64, u64) {
        store.follow_share(stored_bytes).expect("RocksDB takes the options");
        (store.write_buffer.bytes_max() / MIB, store.share.open_files())
    }

    #[test]
    fn lone_store_takes_the_node_and_gives_it_back_after_a_split() {
        let [parent, child] = stores(u64::MAX);
        assert_eq!(at(&parent, 100 * MIB), (32, 1_000));
        assert_eq!(at(&parent, GIB), (64, 1_000));
        assert_eq!(at(&parent, GIB + 100 * MIB), (64, 1_000), "a small growth changes nothing");
        assert_eq!(at(&parent, 120 * GIB), (128, 10_240));
        at(&child, 60 * GIB);
        assert_eq!([&parent, &child].map(|store| at(store, 60 * GIB)), [(64, 5_120); 2]);
        drop(child);
        assert_eq!(at(&parent, 60 * GIB), (128, 5_120));
    }

    #[test]
    fn growth_leaves_file_handles_and_disk_space() {
        let [first, second] = stores(8_000);
        assert_eq!(at(&first, 120 * GIB), (128, 5_000));
        assert_eq!(at(&second, 120 * GIB), (64, 1_000));
        let by_space = [0, 3 * GIB, 99 * GIB].map(|free| first.share.wanted_buffer_bytes(|| free));
        assert_eq!(by_space, [32 * MIB, 48 * MIB, 64 * MIB]);
    }
}
