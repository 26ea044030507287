//! Reads and writes a store without blocking, so that async tasks can apply small batches.
//!
//! Nothing here does file I/O or sleeps. The lock of the deferred records is only tried, because
//! its holder may do both.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{ErrorKind, ReadOptions, ReadTier};

use super::{ENTRY_OVERHEAD_BYTES, RocksEngine, size_of_ops};
use crate::error::Error;
use crate::state::batch::Batch;
use crate::state::changes::OverlayView;
use crate::state::deferred::{Deferred, is_deferred};
use crate::state::engine::{Cursor, View, cache_miss};
use crate::state::rocks_view::{self, OpenDb};
use crate::state::write_attempt::WriteAttempt;

/// Upper bound on a write batch's header, and on the type and lengths of one of its operations.
const FRAMING_BYTES: usize = 16;
/// Deleted entries that a cached cursor skips in one step: about 100 µs. Beyond it the cursor fails.
const SKIPPED_MAX: u64 = 1_024;

impl RocksEngine {
    /// See [`crate::state::Engine::get_cached`].
    pub(super) fn get_from_memory(&self, key: &[u8]) -> Result<Option<Option<Bytes>>, Error> {
        if is_deferred(key) {
            let Some(deferred) = self.db.deferred.try_lock() else { return Ok(None) };
            if let Some(value) = deferred.get(key) {
                return Ok(Some(value));
            }
        }
        match self.db.get_pinned_opt(key, &cached_options()) {
            Ok(value) => Ok(Some(value.map(|value| Bytes::copy_from_slice(&value)))),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(None),
            Err(error) => Err(self.db.map_error(&error)),
        }
    }

    /// See [`crate::state::Engine::view_cached`].
    pub(super) fn view_of_memory(&self) -> Option<Box<dyn View>> {
        let mut deferred = self.db.deferred.try_lock()?;
        let base = Box::new(MemoryView(self.db.clone()));
        Some(Box::new(OverlayView { changes: deferred.changes(), base }))
    }

    /// See [`crate::state::Engine::try_write`].
    pub(super) fn write_to_memory(
        &self,
        batch: Batch,
        accepted: &mut dyn FnMut(&Batch),
    ) -> Result<WriteAttempt, Error> {
        let deferred = self.db.deferred.try_lock();
        let Some(mut deferred) = deferred.filter(|deferred| self.fits(deferred, &batch)) else {
            return Ok(WriteAttempt::WouldBlock(batch));
        };
        accepted(&batch);
        let mut ops = deferred.defer(batch);
        if !ops.is_empty() {
            deferred.add_marker(&mut ops);
            self.write_buffer.add(size_of_ops(&ops));
            // RocksDB itself never delays a write (see `rocks_options`).
            self.map_fatal(self.db.write_opt(&ops, &self.write_options))?;
        }
        self.write_buffer.deferred.set(deferred.memory_bytes());
        Ok(WriteAttempt::Written)
    }

    /// Returns whether the batch needs no seal, flush, throttle or write of the deferred records.
    fn fits(&self, deferred: &Deferred, batch: &Batch) -> bool {
        // Two more for the deferral marker and the header.
        let overhead = (batch.ops.len() + 2) * (ENTRY_OVERHEAD_BYTES + FRAMING_BYTES);
        let (added, buffer) = (batch.bytes() + overhead as u64, &self.write_buffer);
        self.check_not_failed().is_ok()
            && super::may_defer(deferred)
            && !buffer.throttle.is_active()
            && buffer.surely_fits(added)
            && !buffer.is_full(buffer.written.get() + added + deferred.memory_bytes(), || false)
    }
}

fn cached_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    // Leave deleting files that became obsolete during this read to a background thread.
    options.set_background_purge_on_iterator_cleanup(true);
    options
}

/// The memtables and cached blocks. It takes no snapshot, which would need RocksDB's mutex.
struct MemoryView(Arc<OpenDb>);

impl View for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let value = self.0.get_pinned_opt(key, &cached_options());
        let value = value.map_err(|error| self.0.map_error(&error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        rocks_view::first_cached(&self.0, from, prefix)?.ok_or_else(cache_miss)
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        let mut options = cached_options();
        options.set_max_skippable_internal_keys(SKIPPED_MAX);
        Ok(rocks_view::cursor(&self.0, options, range, reverse))
    }
}

#[cfg(test)]
mod tests;
