//! Defines the context that the host passes to each group at start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use coracle_storage::exec::Exec;
use coracle_storage::log::Log;
use coracle_storage::state::Engines;
use tokio_util::sync::CancellationToken;

use crate::birth::Births;
use crate::clock::{Circumstances, Clock};
use crate::lease::Timing;
use crate::observer::Observer;
use crate::runtime::Ticks;
use crate::snapshot::SnapshotSlots;
use crate::transport::Transport;

/// Resources shared by all groups of a node.
pub(crate) struct Environment {
    pub(crate) timing: Timing,
    pub(crate) ticks: Ticks,
    pub(crate) log: Log,
    pub(crate) engines: Arc<dyn Engines>,
    pub(crate) exec: Arc<dyn Exec>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) slots: Arc<SnapshotSlots>,
    pub(crate) stop: CancellationToken,
    pub(crate) healthy: AtomicBool,
    /// See [`Host::take_no_leads`](crate::host::Host::take_no_leads).
    pub(crate) leaving: AtomicBool,
    pub(crate) numbers: AtomicU64,
    pub(crate) births: Arc<Births>,
}

impl Circumstances for Environment {
    fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    fn observer(&self) -> Arc<dyn Observer> {
        self.observer.clone()
    }

    fn healthy(&self) -> bool {
        self.healthy.load(Ordering::Acquire)
    }

    fn log_has_room(&self) -> bool {
        self.log.has_room() && self.log.takes_entries()
    }

    fn timing(&self) -> Timing {
        self.timing
    }

    fn exec(&self) -> Arc<dyn Exec> {
        self.exec.clone()
    }
}

impl Environment {
    /// Returns whether a leader on this node can accept writes: its clock is in bound and its log
    /// has space.
    pub(crate) fn takes_writes(&self) -> bool {
        self.clock.check().is_ok() && self.log.takes_entries()
    }

    /// Returns the start of an id range that no group has used, in this process or an earlier one.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) << 24
    }
}
