//! Writes to a store without blocking, so that async tasks can apply small batches.
//!
//! Nothing here does file I/O or sleeps. The lock of the deferred records is only tried, because
//! its holder may do both.

use super::{ENTRY_OVERHEAD_BYTES, RocksEngine, size_of_ops};
use crate::error::Error;
use crate::state::batch::{Batch, BatchOp};
use crate::state::deferred::Deferred;
use crate::state::write_attempt::WriteAttempt;

/// Upper bound on a write batch's header, and on the type and lengths of one of its operations.
const FRAMING_BYTES: usize = 16;

impl RocksEngine {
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

    /// Returns whether the batch needs no seal, flush or throttle, and no write, copy or sort of
    /// the deferred records.
    fn fits(&self, deferred: &Deferred, batch: &Batch) -> bool {
        // Two more for the deferral marker and the header.
        let overhead = (batch.ops.len() + 2) * (ENTRY_OVERHEAD_BYTES + FRAMING_BYTES);
        let (added, buffer) = (batch.bytes() + overhead as u64, &self.write_buffer);
        self.check_not_failed().is_ok()
            && super::may_defer(deferred)
            && !deferred.is_shared()
            && !batch.ops.iter().any(|op| matches!(op, BatchOp::DeleteRange(..)))
            && !buffer.throttle.is_active()
            && buffer.surely_fits(added)
            && !buffer.is_full(buffer.written.get() + added + deferred.memory_bytes(), || false)
    }
}

#[cfg(test)]
mod tests;
