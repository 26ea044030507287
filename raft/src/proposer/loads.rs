//! Loads the keys that queued writes will read, while the store's reads wait for a slow disk.
//!
//! Apply takes one entry after the other, so each entry with a cold key would wait for the disk in
//! turn. Loads in the queue overlap instead. A write stays in the queue until its load has ended,
//! and the writes behind it stay too, which keeps their order. Apply still reads every key, so a
//! load changes no result.

use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_storage_env::exec::Exec;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::command::{Action, Write};
use crate::state_machine::AppliedState;

/// Unfinished loads of a group: twice the threads that read the disk, for which they queue with
/// gets. Further writes leave their keys to apply.
const LOADS_MAX: usize = 256;
/// Wait of a write for its load: several reads of a slow disk. Then it is proposed anyway, so that
/// a disk that hangs shows in apply, which makes the leader transfer its leadership.
pub(super) const LOAD_WAIT_MAX: Duration = Duration::from_millis(50);

/// Starts the loads of one group.
pub(super) struct Loader {
    state: AppliedState,
    exec: Arc<dyn Exec>,
    /// Wakes the proposer task.
    wake: Arc<Notify>,
    slots: Arc<Semaphore>,
}

/// A write's handle of its load. The default stands for no load.
#[derive(Default)]
pub(super) struct Load(pub(super) Weak<()>);

impl Load {
    /// Returns the time until which a write that was `queued` then still waits, if it does.
    pub(super) fn delays_until(&self, queued: Instant, now: Instant) -> Option<Instant> {
        let until = (self.0.strong_count() > 0).then(|| queued + LOAD_WAIT_MAX);
        until.filter(|until| now < *until)
    }
}

/// What a job holds until it has run or is discarded.
struct Running {
    marker: Option<Arc<()>>,
    wake: Arc<Notify>,
    _slot: OwnedSemaphorePermit,
}

impl Running {
    /// Returns whether the write is still queued.
    fn is_wanted(&self) -> bool {
        self.marker.as_ref().is_some_and(|marker| Arc::weak_count(marker) > 0)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The task must find the load ended when it wakes.
        self.marker = None;
        self.wake.notify_one();
    }
}

impl Loader {
    pub(super) fn new(state: AppliedState, exec: Arc<dyn Exec>, wake: Arc<Notify>) -> Loader {
        Loader { state, exec, wake, slots: Arc::new(Semaphore::new(LOADS_MAX)) }
    }

    /// Starts to load the cold keys of a write, if it has any.
    pub(super) fn start(&self, write: &Write, action: &Action) -> Load {
        let lookups = self.state.cold_lookups(write, action);
        if lookups.is_empty() {
            return Load::default();
        }
        let Ok(_slot) = self.slots.clone().try_acquire_owned() else { return Load::default() };
        let (marker, state) = (Arc::new(()), self.state.clone());
        let load = Load(Arc::downgrade(&marker));
        let running = Running { marker: Some(marker), wake: self.wake.clone(), _slot };
        self.exec.disk_read(Box::new(move || {
            if running.is_wanted() {
                state.load(lookups);
            }
        }));
        load
    }
}
