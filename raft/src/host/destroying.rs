//! Tracks the callers that wait for each replica destruction in progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_storage::{Error, ReplicaId};
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub(super) type Waiter = oneshot::Sender<Result<(), Arc<Error>>>;

/// Destructions in progress and their waiters.
#[derive(Default)]
pub(super) struct Destroying(Mutex<BTreeMap<ReplicaId, Vec<Waiter>>>);

impl Destroying {
    /// Registers a waiter. Returns true for the first, which runs the destruction.
    pub(super) fn join(&self, replica: ReplicaId, waiter: Waiter) -> bool {
        let mut destroying = self.0.lock();
        let first = !destroying.contains_key(&replica);
        let waiters = destroying.entry(replica).or_default();
        // Drop cancelled waiters to bound the list.
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        first
    }

    pub(super) fn end(&self, replica: ReplicaId) -> Vec<Waiter> {
        self.0.lock().remove(&replica).unwrap_or_default()
    }
}
