//! Deletes the files of change records that have left the history.
//!
//! Compactions give change records files of their own (see `rocks_options`). New records sort after
//! all older ones of their keyspace, so a file of one keyspace rarely overlaps another. RocksDB
//! moves such files to lower levels without calling the compaction filter (facebook/rocksdb#1394).
//! A range deletion would also remove them, but would void the row cache.

use std::collections::BTreeSet;

use rocksdb::LiveFile;

use super::RocksEngine;
use crate::error::Error;
use crate::state::key;

impl RocksEngine {
    /// See [`Engine::delete_old_change_files`](crate::state::Engine::delete_old_change_files).
    pub(super) fn delete_old_files(&self) -> Result<(), Error> {
        let state = self.filter.state();
        let old_keyspace = |file: LiveFile| {
            let (keyspace, _) = key::split_change(&file.start_key?)?;
            let (last_keyspace, last) = key::split_change(&file.end_key?)?;
            let is_old = last_keyspace == keyspace && last < state.records_kept_from(keyspace);
            is_old.then_some(keyspace)
        };
        let files = self.map_err(self.db.live_files())?;
        let keyspaces: BTreeSet<u32> = files.into_iter().filter_map(old_keyspace).collect();
        for keyspace in keyspaces {
            // RocksDB skips level 0 and files that are being compacted.
            let old = key::change_range(keyspace, 0..state.records_kept_from(keyspace));
            self.map_err(self.db.delete_file_in_range(&old.start, &old.end))?;
        }
        Ok(())
    }
}
