//! Detects a stalled or hung log disk by probing it with syncs.
//!
//! A node whose syncs stall must not lead, because its heartbeats would prevent the election of a
//! healthy replica. It stops heartbeats and campaigns, which ends its leases, and transfers
//! leadership without touching the disk. A hung disk stops the process, because its I/O will never
//! complete.
//!
//! Time is counted in ticks, so a pause of the process or its machine does not count against the
//! disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_storage::log::Log;

/// Sync latency at which a disk counts as stalled.
pub const STALL: Duration = Duration::from_secs(1);
/// Sync latency at which a disk counts as hung and the process stops.
pub const HANG: Duration = Duration::from_secs(20);
/// Interval between probes. An idle log also uses them to mark its durable end.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The health of the log's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskHealth {
    /// Syncs complete in time.
    Healthy,
    /// No sync has completed for [`STALL`].
    Stalled,
    /// No sync has completed for [`HANG`].
    Hung,
}

/// Probes the log's disk, one probe at a time.
pub(crate) struct DiskProbe {
    log: Log,
    in_flight: Arc<AtomicBool>,
    /// The log's completed syncs at the last tick.
    syncs: u64,
    /// Time for which the probe has waited without any sync completing. On a busy log it waits for
    /// two syncs, so its own latency would overstate the disk's.
    waited: Duration,
}

impl DiskProbe {
    pub(crate) fn new(log: Log) -> Self {
        Self { log, in_flight: Arc::default(), syncs: 0, waited: Duration::ZERO }
    }

    /// Starts a probe unless one is in flight, and returns the disk's health. Call it every
    /// [`PROBE_INTERVAL`].
    pub(crate) fn tick(&mut self) -> DiskHealth {
        let (syncs, _) = self.log.syncs();
        let has_synced = std::mem::replace(&mut self.syncs, syncs) != syncs;
        let was_in_flight = self.in_flight.swap(true, Ordering::AcqRel);
        self.waited = match was_in_flight && !has_synced {
            true => self.waited + PROBE_INTERVAL,
            false => Duration::ZERO,
        };
        if !was_in_flight {
            let in_flight = self.in_flight.clone();
            self.log.probe(Box::new(move |result| {
                // A failed probe stays in flight, so the disk never counts as healthy again.
                in_flight.store(result.is_err(), Ordering::Release);
            }));
        }
        if self.log.stats().waits_for_space {
            // A full disk is not hung. It counts as stalled until a sync completes.
            self.waited = STALL;
            self.log.retry();
        }
        if self.waited >= HANG {
            DiskHealth::Hung
        } else if self.waited >= STALL {
            DiskHealth::Stalled
        } else {
            DiskHealth::Healthy
        }
    }
}
