//! Flushes a replica's state and publishes what the flush made durable.

use std::io;
use std::sync::atomic::Ordering;

use coracle_storage::state::{FilterState, ReplicaState};
use coracle_storage_env::Mutant;

use super::applied_state::{AppliedState, no_store};
use super::live_state::{DurableProgress, LiveState};

/// A pending flush and the state that it will make durable.
pub(crate) struct PendingFlush {
    state: AppliedState,
    /// Keeps the store open.
    store: ReplicaState,
    filter: FilterState,
    durable: DurableProgress,
}

impl AppliedState {
    /// Flushes the state and publishes it as durable to compaction and the controller.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let pending = self.pending_flush(&self.0.current.read())?;
        pending.run().map(|_| ())
    }

    /// Captures the current state for a later flush.
    pub(super) fn pending_flush(&self, current: &LiveState) -> io::Result<PendingFlush> {
        let store = current.store.clone().ok_or_else(no_store)?;
        let (filter, durable) = (current.filter(), current.progress());
        Ok(PendingFlush { state: self.clone(), store, filter, durable })
    }
}

impl PendingFlush {
    /// Flushes, and returns whether this made an absorb durable. Blocks.
    pub(crate) fn run(self) -> io::Result<bool> {
        let flushed = flush(&self.store, self.filter);
        let disk_full = matches!(flushed, Err(coracle_storage::Error::Full { .. }));
        self.state.0.disk_full.store(disk_full, Ordering::Release);
        flushed.map_err(io::Error::other)?;
        let mut current = self.state.0.current.write();
        if current.store.is_none() {
            // The store is closing.
            return Ok(false);
        }
        let before = current.durable.absorbed;
        current.record_flush(self.durable);
        if current.may_resume_compaction() {
            self.store.filter().set_paused(false);
        }
        *self.state.0.summary.write() = current.summary();
        Ok(current.durable.absorbed != before)
    }
}

/// Flushes the state, then installs the compaction `filter` captured before the flush.
fn flush(store: &ReplicaState, filter: FilterState) -> Result<(), coracle_storage::Error> {
    if !Mutant::PurgesBeyondFlush.enabled() {
        store.flush()?;
    }
    // Only durable state may drive compaction: replay after a crash must evaluate every condition
    // as before.
    store.filter().set(filter);
    if let Err(error) = store.engine().delete_old_change_files() {
        // The state is durable, and the next flush or a compaction removes these records.
        tracing::warn!(%error, "failed to delete old files of the change log");
    }
    Ok(())
}
