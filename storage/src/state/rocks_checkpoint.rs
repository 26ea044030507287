//! Opens a RocksDB checkpoint for reading. It shares no cache with the node's stores, runs no
//! compaction and writes no file.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use rocksdb::{BlockBasedOptions, Cache, DB, Options, ReadOptions};

use crate::error::Error;
use crate::state::encrypted_env::EncryptedEnv;
use crate::state::engine::{Cursor, View};
use crate::state::key::{self, MetaName};
use crate::state::rocks_manifest;
use crate::state::rocks_view::{self, OpenDb, map_error};

/// Size of the checkpoint's own block cache. It holds the current block of each level, which the
/// next cursor seeks to again.
const CACHE_BYTES: usize = 2 << 20;
/// Open file limit: enough for level 0 and one file of each other level. Each open file keeps its
/// index in memory.
const OPEN_FILES_MAX: i32 = 40;

/// A checkpoint on disk. It needs no snapshot, because nothing changes it.
pub(crate) struct CheckpointView(OpenDb);

impl CheckpointView {
    pub(crate) fn open(
        dir: &Path,
        encrypted: Option<&EncryptedEnv>,
    ) -> Result<CheckpointView, Error> {
        rocks_manifest::check(dir, encrypted)?;
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&Cache::new_lru_cache(CACHE_BYTES));
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        options.set_max_open_files(OPEN_FILES_MAX);
        // With several shards, so few files would evict each other.
        options.set_table_cache_num_shard_bits(0);
        options.set_max_file_opening_threads(1);
        // Files are read in order, so the kernel should read ahead.
        options.set_advise_random_on_open(false);
        if let Some(env) = encrypted {
            env.configure(&mut options);
        }
        let db = DB::open_for_read_only(&options, dir, false);
        let db = OpenDb::new(db.map_err(|error| map_error(dir, &error))?);
        if db.get_latest(&key::meta(MetaName::DEFERRED))?.is_some() {
            return Err(Error::corruption(dir, 0, "the checkpoint lacks deferred records"));
        }
        Ok(CheckpointView(db))
    }
}

impl View for CheckpointView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.0.get_latest(key)
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let mut cursor = self.seek(from.to_vec()..key::data_prefix_end(prefix), false)?;
        cursor.next()
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        Ok(rocks_view::cursor(&self.0, ReadOptions::default(), range, reverse))
    }
}
