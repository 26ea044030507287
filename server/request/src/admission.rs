//! Limits the requests and bytes in flight and the open scans. Nothing is queued: over a limit the
//! node returns `OVERLOADED` immediately and relies on the caller's backoff.
//!
//! Requests share the runtime with Raft, so a saturated node holds only as many as it can finish in
//! time: its capacity. It first shrinks the `window` of its callers, so that they send nothing that it
//! would have to refuse. If the overload lasts, it refuses requests by their [`Priority`].

mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use coracle_proto::limits::{PIPELINE_IN_FLIGHT_MAX, SCAN_PAGE_BYTES};
use coracle_proto::reason::{Fault, Reason};
use coracle_raft::lease::Timing;
use coracle_server_base::lateness::TICK;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use window::{LATENCY_TARGET, Limits, Load, Window};

use crate::call::context::{Origin, Priority};

/// Retry delay sent with `OVERLOADED`: longer than most requests take, shorter than any timeout.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The delay for operations beyond a window. A refusal costs a fifth of a put, so a call with the
/// default timeout should come back at most twice.
const EXCESS_RETRY_AFTER: Duration = Duration::from_secs(2);
/// Retry delay of a wait that is refused.
const WAIT_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of active scans per node. Further scans get `OVERLOADED`.
const SCANS_ACTIVE_MAX: usize = 256;
/// Memory held by a scan whose reader has just stalled: one page in the connection's buffer and the
/// next one. Active scans may hold half of the byte budget, so a small budget allows fewer.
const STALLED_SCAN_BYTES: u64 = 2 * SCAN_PAGE_BYTES as u64;
/// Open scans, active or paused, for each one that may be active. A paused one holds a task, a
/// stream, and at most a page that the node drops if it needs the room. Further scans get
/// `OVERLOADED`.
const OPEN_PER_ACTIVE_SCAN: usize = 16;

/// Counters and limits for the work in flight on a node.
///
/// Invariant: `requests`, `bytes`, `scans` and `scans_active` are the sums over all live permits,
/// reservations and scan slots.
pub struct Admission {
    requests_max: usize,
    window: Mutex<Window>,
    /// The [`Limits`] of `window`, readable without the lock.
    window_size: AtomicUsize,
    tolerated: AtomicUsize,
    enforced_capacity: AtomicUsize,
    /// Requests that have ended since the last tick.
    finished: AtomicUsize,
    /// Requests that were refused for lack of room since the last tick.
    refused: AtomicUsize,
    /// Pipelines and connections that have an operation in flight.
    callers: AtomicUsize,
    /// Those that have begun one since the last tick.
    recent_callers: AtomicUsize,
    /// The number of the current tick, from 1.
    tick: AtomicU64,
    bytes_max: u64,
    scans_max: usize,
    requests: AtomicUsize,
    bytes: AtomicU64,
    scans: AtomicUsize,
    scans_active: AtomicUsize,
    shutdown: CancellationToken,
    starting: AtomicBool,
}

impl Admission {
    /// Takes `limits.requests_in_flight`, `limits.request_bytes_in_flight`, and the shutdown signal
    /// after which long-running requests are left to other nodes.
    pub fn new(requests_max: usize, bytes_max: u64, shutdown: CancellationToken) -> Arc<Admission> {
        let affordable = usize::try_from(bytes_max / 2 / STALLED_SCAN_BYTES).unwrap_or(usize::MAX);
        // So that the limits of all priorities lie within `requests_max`.
        let capacity_max = requests_max.div_ceil(4);
        Arc::new(Admission {
            requests_max,
            window: Mutex::new(Window::new(PIPELINE_IN_FLIGHT_MAX, capacity_max)),
            window_size: AtomicUsize::new(PIPELINE_IN_FLIGHT_MAX),
            tolerated: AtomicUsize::new(PIPELINE_IN_FLIGHT_MAX),
            enforced_capacity: AtomicUsize::new(usize::MAX),
            finished: AtomicUsize::new(0),
            refused: AtomicUsize::new(0),
            callers: AtomicUsize::new(0),
            recent_callers: AtomicUsize::new(0),
            tick: AtomicU64::new(1),
            bytes_max,
            scans_max: affordable.clamp(1, SCANS_ACTIVE_MAX),
            requests: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
            scans: AtomicUsize::new(0),
            scans_active: AtomicUsize::new(0),
            shutdown,
            starting: AtomicBool::new(false),
        })
    }

    /// Returns whether replicas are still catching up after a restart. Callers should then prefer
    /// another node.
    pub fn is_starting(&self) -> bool {
        self.starting.load(Ordering::Acquire)
    }

    /// Sets whether replicas are still catching up after a restart.
    pub fn set_starting(&self, starting: bool) {
        self.starting.store(starting, Ordering::Release);
    }

    /// Adapts the window and the capacity to the load, at a timer that fired `late`.
    pub fn follow_load(&self, late: Duration, timing: Timing) {
        let Limits { size, tolerated, enforced_capacity } = self.window.lock().follow(Load {
            elapsed: TICK + late,
            late,
            // A forwarded write takes three round trips.
            target: timing.stretch(LATENCY_TARGET, 3),
            finished: self.finished.swap(0, Ordering::Relaxed),
            demand: self.in_flight().0 + self.refused.swap(0, Ordering::Relaxed),
            callers: self.callers.load(Ordering::Relaxed),
            recent_callers: self.recent_callers.swap(0, Ordering::Relaxed),
        });
        self.tick.fetch_add(1, Ordering::Relaxed);
        self.window_size.store(size, Ordering::Relaxed);
        self.tolerated.store(tolerated, Ordering::Relaxed);
        self.enforced_capacity.store(enforced_capacity.unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns the operations that each caller may have in flight, if the load limits them.
    pub fn window(&self) -> Option<usize> {
        Some(self.window_size.load(Ordering::Relaxed)).filter(|size| *size < PIPELINE_IN_FLIGHT_MAX)
    }

    /// Admits a request of `bytes` until the permit is dropped. Also succeeds during shutdown: a
    /// late request has nowhere else to go and is forwarded to the new leader.
    pub fn admit(self: &Arc<Self>, bytes: u64) -> Result<Permit, Fault> {
        self.check_capacity(Priority::High, 1)?;
        self.admit_up_to(1, bytes)
    }

    /// Admits one part of a long-running request: a scan page or a delete-range step. Rejects
    /// clients during shutdown; they resume on another node with their last token. The capacity
    /// limits no part, because that would end work that is half done.
    pub fn admit_part(self: &Arc<Self>, bytes: u64, origin: Origin) -> Result<Permit, Fault> {
        if origin == Origin::Client && self.shutdown.is_cancelled() {
            return Err(Fault::new(Reason::Draining, "this node is shutting down"));
        }
        self.admit_up_to(1, bytes)
    }

    /// Fails if the node lacks the processor time for further `requests` of this priority. They may
    /// take it beyond its limit, since they would cost more one by one.
    pub fn check_capacity(&self, priority: Priority, requests: usize) -> Result<(), Fault> {
        // Callers within their windows and their peers' forwards can add up to twice the capacity. That
        // needs no refusal, unless the window is already at its minimum of one operation.
        let spare = usize::from(self.window_size.load(Ordering::Relaxed) > 1);
        let (times, retry_after) = match priority {
            Priority::Low => (1, EXCESS_RETRY_AFTER),
            Priority::Normal => (2 + spare, RETRY_AFTER),
            Priority::High => (3 + spare, RETRY_AFTER),
        };
        let limit = self.enforced_capacity.load(Ordering::Relaxed).saturating_mul(times);
        if self.requests.load(Ordering::Acquire) < limit {
            return Ok(());
        }
        self.refused.fetch_add(requests, Ordering::Relaxed);
        Err(overloaded("processor time").with_retry_after(retry_after))
    }

    /// Admits as many of `requests` as `limits.requests_in_flight` allows, and at least one.
    pub(crate) fn admit_up_to(
        self: &Arc<Self>,
        requests: usize,
        bytes: u64,
    ) -> Result<Permit, Fault> {
        let room = |current: usize| requests.min(self.requests_max.saturating_sub(current));
        let add = |current| Some(current + room(current)).filter(|sum| *sum > current);
        let before = self.requests.try_update(Ordering::AcqRel, Ordering::Acquire, add);
        let admitted = before.map_or(0, room);
        if admitted < requests {
            self.refused.fetch_add(requests - admitted, Ordering::Relaxed);
        }
        before.map_err(|_| too_many_requests())?;
        let mut permit = Permit { requests: admitted, charge: self.force_reserve(0) };
        permit.charge.resize(bytes)?;
        Ok(permit)
    }

    /// Reserves a scan slot until the guard is dropped. A node that is still catching up rejects
    /// client scans, which another node can serve immediately.
    pub fn open_scan(self: &Arc<Self>, origin: Origin) -> Result<ScanSlot, Fault> {
        if origin == Origin::Client && self.is_starting() {
            let message = "this node has just started and has not caught up yet: try another node";
            return Err(Fault::new(Reason::TooStale, message));
        }
        let mut slot = ScanSlot { admission: self.clone(), is_active: false };
        let open_max = self.scans_max * OPEN_PER_ACTIVE_SCAN;
        if self.scans.fetch_add(1, Ordering::AcqRel) >= open_max {
            return Err(overloaded(&format!("{open_max} open scans, including paused ones")));
        }
        slot.activate()?;
        Ok(slot)
    }

    /// Accounts for bytes that are already allocated, even over the limit. New requests get
    /// correspondingly less.
    pub fn force_reserve(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        Reservation { admission: self.clone(), bytes }
    }

    /// Returns the requests and bytes in flight.
    pub fn in_flight(&self) -> (usize, u64) {
        (self.requests.load(Ordering::Acquire), self.bytes.load(Ordering::Acquire))
    }

    /// Returns the number of open scans.
    pub fn scans_open(&self) -> usize {
        self.scans.load(Ordering::Acquire)
    }

    /// Returns the limit on active scans.
    pub fn scans_max(&self) -> usize {
        self.scans_max
    }

    /// Returns the token that is cancelled when shutdown ends streams.
    pub fn shutdown(&self) -> &CancellationToken {
        &self.shutdown
    }
}

/// Reservation in the byte budget, released on drop.
pub struct Reservation {
    admission: Arc<Admission>,
    bytes: u64,
}

impl Reservation {
    /// Returns its size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds bytes that are already allocated, even over the limit.
    pub(crate) fn force_add(&mut self, bytes: u64) {
        self.admission.bytes.fetch_add(bytes, Ordering::AcqRel);
        self.bytes += bytes;
    }

    /// Resizes the reservation. Shrinking always succeeds.
    pub fn resize(&mut self, bytes: u64) -> Result<(), Fault> {
        let Some(extra) = bytes.checked_sub(self.bytes) else {
            self.admission.bytes.fetch_sub(self.bytes - bytes, Ordering::AcqRel);
            self.bytes = bytes;
            return Ok(());
        };
        let max = self.admission.bytes_max;
        let add =
            |reserved: u64| reserved.checked_add(extra).filter(|sum| extra == 0 || *sum <= max);
        let charged = self.admission.bytes.try_update(Ordering::AcqRel, Ordering::Acquire, add);
        charged.map_err(|_| overloaded("limits.request_bytes_in_flight"))?;
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.admission.bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// Admission of one request or run, released on drop.
pub struct Permit {
    requests: usize,
    charge: Reservation,
}

impl Permit {
    /// Returns the number of its requests that have not ended.
    pub(crate) fn requests(&self) -> usize {
        self.requests
    }

    /// Ends some of its requests. The bytes of all stay reserved.
    pub(crate) fn finish(&mut self, requests: usize) {
        self.requests -= requests;
        self.charge.admission.requests.fetch_sub(requests, Ordering::AcqRel);
        self.charge.admission.finished.fetch_add(requests, Ordering::Relaxed);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.finish(self.requests);
    }
}

/// The operations that one pipeline or connection has in flight. While it has any, it shares the
/// node.
pub struct Share {
    admission: Arc<Admission>,
    operations: AtomicUsize,
    /// The tick in which it last began one.
    tick: AtomicU64,
}

/// Operations of a [`Share`], which end on drop.
pub struct Running {
    share: Arc<Share>,
    operations: usize,
}

impl Share {
    /// Creates the share of a new caller.
    pub fn new(admission: Arc<Admission>) -> Arc<Share> {
        Arc::new(Share { admission, operations: 0.into(), tick: 0.into() })
    }

    /// Counts at least one operation as in flight.
    pub fn begin(self: &Arc<Self>, operations: usize) -> Running {
        if self.operations.fetch_add(operations, Ordering::Relaxed) == 0 {
            self.admission.callers.fetch_add(1, Ordering::Relaxed);
        }
        let tick = self.admission.tick.load(Ordering::Relaxed);
        if self.tick.swap(tick, Ordering::Relaxed) != tick {
            self.admission.recent_callers.fetch_add(1, Ordering::Relaxed);
        }
        Running { share: self.clone(), operations }
    }

    /// Returns the operations in flight.
    pub fn operations(&self) -> usize {
        self.operations.load(Ordering::Relaxed)
    }

    /// Returns [`Admission::window`].
    pub fn window(&self) -> Option<usize> {
        self.admission.window()
    }

    /// Returns whether the caller has as much in flight as any recent window has allowed.
    pub fn has_filled_window(&self) -> bool {
        self.operations() >= self.admission.tolerated.load(Ordering::Relaxed)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.share.operations.fetch_sub(self.operations, Ordering::Relaxed) == self.operations {
            self.share.admission.callers.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Slot of one open scan, released on drop.
pub struct ScanSlot {
    admission: Arc<Admission>,
    is_active: bool,
}

impl ScanSlot {
    /// Counts the scan as active, unless it is.
    pub(crate) fn activate(&mut self) -> Result<(), Fault> {
        let Admission { scans_active, scans_max, bytes_max, .. } = &*self.admission;
        if self.is_active {
            return Ok(());
        }
        // The node drops the pages of paused scans only after some seconds. Until then, further
        // scans must leave room for other requests.
        let has_many = self.admission.scans_open() > *scans_max;
        if has_many && self.admission.in_flight().1 > bytes_max / 4 * 3 {
            return Err(overloaded("open scans and limits.request_bytes_in_flight"));
        }
        let add = |active: usize| Some(active + 1).filter(|sum| sum <= scans_max);
        let added = scans_active.try_update(Ordering::AcqRel, Ordering::Acquire, add);
        added.map_err(|_| overloaded(&format!("{scans_max} open scans that are being read")))?;
        self.is_active = true;
        Ok(())
    }

    /// Counts the scan as paused. It must hold no prefetched data.
    pub(crate) fn pause(&mut self) {
        if std::mem::take(&mut self.is_active) {
            self.admission.scans_active.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Drop for ScanSlot {
    fn drop(&mut self) {
        self.pause();
        self.admission.scans.fetch_sub(1, Ordering::AcqRel);
    }
}

fn overloaded(limit: &str) -> Fault {
    let message = format!("this node is at its limit ({limit})");
    Fault::new(Reason::Overloaded, message).with_retry_after(RETRY_AFTER)
}

/// Returns one of the `permits` for waits.
pub(crate) fn admit_wait(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Fault> {
    let message = "too many workers wait on this node: use fewer, and take several tasks at once";
    let refusal = |_| Fault::new(Reason::Overloaded, message).with_retry_after(WAIT_RETRY_AFTER);
    permits.clone().try_acquire_owned().map_err(refusal)
}

/// Builds the error for a request beyond `limits.requests_in_flight`.
pub(crate) fn too_many_requests() -> Fault {
    overloaded("limits.requests_in_flight")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_enforced_and_permits_are_released() {
        let shutdown = CancellationToken::new();
        let admission = Admission::new(2, 100, shutdown.clone());
        let first = admission.admit(60).unwrap();
        let refused = admission.admit(41).err().unwrap();
        assert_eq!((refused.reason, refused.retry_after_ms), (Reason::Overloaded, 100));
        assert_eq!(admission.in_flight(), (1, 60));
        let second = admission.admit(40).unwrap();
        assert!(admission.admit(0).is_err(), "two are in flight");
        drop(second);
        assert_eq!(admission.admit_up_to(64, 0).unwrap().requests(), 1, "only one more fits");
        drop(first);
        assert_eq!(admission.in_flight(), (0, 0));
        let response = admission.force_reserve(7);
        assert_eq!(admission.in_flight(), (0, 7));
        let mut reserved = admission.force_reserve(200);
        assert_eq!(admission.in_flight(), (0, 207), "allocated bytes count even over the limit");
        assert!(admission.admit(0).is_ok() && reserved.resize(201).is_err());
        reserved.resize(90).unwrap();
        assert!(reserved.resize(94).is_err() && reserved.resize(93).is_ok());
        drop((reserved, response));
        assert_eq!(admission.in_flight(), (0, 0));
        assert!(admission.admit_part(0, Origin::Client).is_ok());
        shutdown.cancel();
        assert_eq!(admission.admit_part(0, Origin::Client).err().unwrap().reason, Reason::Draining);
        assert!(admission.admit(0).is_ok(), "a late call is served");
        assert!(admission.admit_part(0, Origin::Peer).is_ok());
    }

    #[test]
    fn busy_callers_share_a_saturated_node_which_refuses_by_priority() {
        let admission = Admission::new(4_000, 100, CancellationToken::new());
        let shares: Vec<_> = (0..100).map(|_| Share::new(admission.clone())).collect();
        let running: Vec<_> =
            shares[..40].iter().flat_map(|it| [it.begin(1), it.begin(3)]).collect();
        let mut permit = admission.admit_up_to(1_000, 0).unwrap();
        let admitted = || {
            let all = [Priority::Low, Priority::Normal, Priority::High];
            all.into_iter().filter(|it| admission.check_capacity(*it, 1).is_ok()).count()
        };
        let tick = || admission.follow_load(Duration::from_millis(20), Timing::default());
        assert!(admission.window().is_none());
        tick();
        assert_eq!(admission.window(), Some(3), "idle callers get no part");
        assert!(!shares[0].has_filled_window(), "it cannot know yet");
        assert_eq!(admitted(), 3, "it may be only a burst or a failover");
        (0..20).for_each(|_| tick());
        assert!(shares[0].has_filled_window() && !shares[99].has_filled_window());
        let refusal = admission.check_capacity(Priority::Low, 1).unwrap_err();
        assert_eq!((refusal.reason, refusal.retry_after_ms), (Reason::Overloaded, 2_000));
        assert!(admission.admit(0).is_err() && admission.admit_part(0, Origin::Client).is_ok());
        for (finished, priorities) in [(488, 0), (1, 1), (128, 2), (256, 3)] {
            permit.finish(finished);
            assert_eq!(admitted(), priorities, "with {} in flight", permit.requests());
        }
        drop(running);
        assert_eq!(admission.callers.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn paused_scans_have_a_higher_limit_and_leave_room_for_requests() {
        let admission = Admission::new(9, 48 << 20, CancellationToken::new());
        let paused = || {
            let mut slot = admission.open_scan(Origin::Client).ok()?;
            slot.pause();
            Some(slot)
        };
        let mut slots: Vec<_> = std::iter::from_fn(paused).collect();
        assert_eq!((slots.len(), admission.scans_open()), (192, 192));
        let unread = admission.force_reserve(37 << 20);
        assert!(slots[0].activate().is_err());
        drop(unread);
        assert_eq!(slots.iter_mut().filter_map(|slot| slot.activate().ok()).count(), 12);
        drop(slots);
        let _unread = admission.force_reserve(37 << 20);
        assert_eq!(std::iter::from_fn(paused).collect::<Vec<_>>().len(), 12);
    }

    #[test]
    fn open_scans_are_bounded_by_number_and_by_the_byte_budget() {
        let open = |bytes_max| {
            let admission = Admission::new(9, bytes_max, CancellationToken::new());
            let slots: Vec<_> =
                std::iter::from_fn(|| admission.open_scan(Origin::Client).ok()).collect();
            assert_eq!(admission.scans_open(), slots.len());
            let refused = admission.open_scan(Origin::Client).err().unwrap();
            assert_eq!(refused.reason, Reason::Overloaded);
            let opened = slots.len();
            drop(slots);
            assert_eq!(admission.scans_open(), 0);
            opened
        };
        assert_eq!(open(u64::MAX), SCANS_ACTIVE_MAX);
        assert_eq!(open(64 << 20), 16);
        assert_eq!(open(0), 1);
    }
}
