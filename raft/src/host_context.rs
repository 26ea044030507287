//! Defines the context that the host passes to each group at start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use coracle_storage::log::Log;
use coracle_storage::state::Engines;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::batch_interval::BatchInterval;
use crate::clock::{Clock, HostServices};
use crate::lease::{Timing, VoteEmbargo};
use crate::network::snapshot::SnapshotSlots;
use crate::network::transport::Transport;
use crate::node_delay::NodeDelay;
use crate::observer::Observer;
use crate::runtime::Ticks;
use crate::state_machine::local_groups::LocalGroupsRef;

/// Resources shared by all groups of a node.
pub(crate) struct HostContext {
    pub(crate) timing: Timing,
    /// See [`Host::honour_earlier_lease`](crate::host::Host::honour_earlier_lease).
    pub(crate) earlier_lease: Mutex<Duration>,
    pub(crate) ticks: Ticks,
    pub(crate) batch_interval: Arc<BatchInterval>,
    pub(crate) log: Log,
    pub(crate) engines: Arc<dyn Engines>,
    pub(crate) exec: Arc<dyn Exec>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) snapshot_slots: Arc<SnapshotSlots>,
    /// See [`Host::set_disk_reserve`](crate::host::Host::set_disk_reserve).
    pub(crate) reserve_bytes: AtomicU64,
    /// See [`Host::raise_active_version`](crate::host::Host::raise_active_version).
    pub(crate) active_version: AtomicU32,
    pub(crate) stop: CancellationToken,
    pub(crate) healthy: AtomicBool,
    /// See [`Host::decline_transfers`](crate::host::Host::decline_transfers).
    pub(crate) leaving: AtomicBool,
    /// See [`Host::rank_leaders`](crate::host::Host::rank_leaders).
    pub(crate) leader_ranks: Mutex<crate::successor::LeaderRanks>,
    /// End of the period in which the node declines transfers, after one of its leaders resigned.
    pub(crate) declines_until: Mutex<Option<Instant>>,
    pub(crate) delay: Mutex<NodeDelay>,
    pub(crate) id_ranges: AtomicU64,
    pub(crate) local_groups: Arc<LocalGroupsRef>,
}

impl HostServices for HostContext {
    fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    fn observer(&self) -> Arc<dyn Observer> {
        self.observer.clone()
    }

    fn healthy(&self) -> bool {
        self.healthy.load(Ordering::Acquire)
    }

    fn log_has_space(&self) -> bool {
        self.log.has_queue_space() && self.log.accepts_entries()
    }

    fn entry_bytes_max(&self) -> u64 {
        self.log.entry_bytes_max()
    }

    fn active_version(&self) -> u32 {
        self.active_version.load(Ordering::Relaxed)
    }

    fn batch_interval(&self) -> Arc<BatchInterval> {
        self.batch_interval.clone()
    }

    fn timing(&self) -> Timing {
        self.timing
    }

    fn exec(&self) -> Arc<dyn Exec> {
        self.exec.clone()
    }
}

impl HostContext {
    /// Returns the vote embargo of a replica that starts now.
    pub(crate) fn embargo(&self, has_restarted: bool) -> VoteEmbargo {
        match has_restarted {
            true => VoteEmbargo::after_restart(self.timing.lease().max(*self.earlier_lease.lock())),
            false => VoteEmbargo::none(),
        }
    }

    /// Returns whether a leader on this node can accept writes: its clock is in bound and its log
    /// has space.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.clock.check().is_ok() && self.log.accepts_entries()
    }

    /// Returns whether the node is about to stop, recently failed to replicate as a leader, or is
    /// slower than its peers.
    pub(crate) fn declines_transfers(&self) -> bool {
        self.leaving.load(Ordering::Acquire)
            || self.has_resigned()
            || self.delay.lock().declines_transfers(Instant::now())
    }

    /// Returns whether the node recently failed to replicate as a leader.
    pub(crate) fn has_resigned(&self) -> bool {
        self.declines_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Returns the start of an id range that no group has used, in this process or an earlier one.
    pub(crate) fn next_id_range(&self) -> u64 {
        self.id_ranges.fetch_add(1, Ordering::Relaxed) << 24
    }
}
