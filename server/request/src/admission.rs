//! Limits the requests and bytes in flight and the open scans. Nothing is queued: over a limit the
//! node returns `OVERLOADED` immediately and relies on the caller's backoff.
//!
//! Requests share the runtime with Raft. When they delay its timers, the node admits fewer of them,
//! so that heartbeats and votes stay in time. Long before that, it shrinks the `window` of its
//! pipelines, so that their callers send nothing that it would have to refuse.

mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use coracle_proto::limits::{PIPELINE_IN_FLIGHT_MAX, SCAN_PAGE_BYTES};
use coracle_proto::reason::{Fault, Reason};
use coracle_raft::lease::Timing;
use coracle_server_base::lateness::TICK;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use window::{LATENCY_TARGET, Load, Window};

use crate::call::context::Origin;

/// Retry delay sent with `OVERLOADED`: longer than most requests take, shorter than any timeout.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The delay for operations beyond a window. A refusal costs a fifth of a put, so a call with the
/// default timeout should come back at most twice.
const EXCESS_RETRY_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of active scans per node. Further scans get `OVERLOADED`.
const SCANS_ACTIVE_MAX: usize = 256;
/// Memory held by a scan whose reader has just stalled: one page in the connection's buffer and the
/// next one. Active scans may hold half of the byte budget, so a small budget allows fewer.
const STALLED_SCAN_BYTES: u64 = 2 * SCAN_PAGE_BYTES as u64;
/// Open scans, active or paused, for each one that may be active. A paused one holds a task, a
/// stream, and at most a page that the node drops if it needs the room. Further scans get
/// `OVERLOADED`.
const OPEN_PER_ACTIVE_SCAN: usize = 16;
/// Lateness of timers from which requests give way: a heartbeat interval, and a fifth of the lease.
/// A saturated node with enough processor time stays far below it.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// Requests in flight that delay never refuses. They fill batches, and a tenth of a core serves
/// them within their timeouts. If timers stay late with so few, requests are not the cause.
const REQUESTS_MIN: usize = 256;

/// Counters and limits for the work in flight on a node.
///
/// Invariant: `requests`, `bytes`, `scans` and `scans_active` are the sums over all live permits,
/// reservations and scan slots.
pub struct Admission {
    requests_max: usize,
    /// Requests in flight from which the node refuses more because its timers run late. It has no
    /// effect from `requests_max` on.
    requests_paced: AtomicUsize,
    /// Whether the previous timer was late.
    was_late: AtomicBool,
    window: Mutex<Window>,
    /// The size of `window`, readable without the lock.
    window_size: AtomicUsize,
    /// Likewise, [`Window::is_enforced`].
    is_enforced: AtomicBool,
    /// Requests that have ended since the last tick.
    finished: AtomicUsize,
    /// Pipelines that have an operation in flight.
    pipelines: AtomicUsize,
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
        Arc::new(Admission {
            requests_max,
            requests_paced: AtomicUsize::new(requests_max),
            was_late: AtomicBool::new(false),
            window: Mutex::new(Window::new(PIPELINE_IN_FLIGHT_MAX)),
            window_size: AtomicUsize::new(PIPELINE_IN_FLIGHT_MAX),
            is_enforced: AtomicBool::new(false),
            finished: AtomicUsize::new(0),
            pipelines: AtomicUsize::new(0),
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

    /// Adapts the limit on requests to how `late` a periodic timer fired.
    ///
    /// From the second late timer in a row, each takes a quarter off the requests in flight; a
    /// single one may have met a pause. Each timer that is well in time adds an eighth.
    pub fn follow_delay(&self, late: Duration) {
        let was_late = self.was_late.swap(late >= DELAY_MAX, Ordering::Relaxed);
        let (limit, in_flight) = (self.requests_paced.load(Ordering::Relaxed), self.in_flight().0);
        let next = if late < DELAY_MAX / 2 {
            limit.saturating_add(limit / 8)
        } else if late >= DELAY_MAX && was_late && in_flight > REQUESTS_MIN {
            (limit.min(in_flight) / 4 * 3).max(REQUESTS_MIN)
        } else {
            limit
        };
        self.requests_paced.store(next.min(self.requests_max), Ordering::Relaxed);
    }

    /// Adapts the window of pipelines to the load, at a timer that fired `late`.
    pub fn follow_load(&self, late: Duration, timing: Timing) {
        let mut window = self.window.lock();
        let size = window.follow(Load {
            elapsed: TICK + late,
            late,
            // A forwarded write takes three round trips.
            target: timing.stretch(LATENCY_TARGET, 3),
            finished: self.finished.swap(0, Ordering::Relaxed),
            in_flight: self.in_flight().0,
            pipelines: self.pipelines.load(Ordering::Relaxed),
        });
        self.window_size.store(size, Ordering::Relaxed);
        self.is_enforced.store(window.is_enforced(), Ordering::Relaxed);
    }

    /// Returns the operations that each pipeline may have in flight, if the load limits them.
    pub fn window(&self) -> Option<usize> {
        Some(self.window_size.load(Ordering::Relaxed)).filter(|size| *size < PIPELINE_IN_FLIGHT_MAX)
    }

    /// Admits a request of `bytes` until the permit is dropped. Also succeeds during shutdown: a
    /// late request has nowhere else to go and is forwarded to the new leader.
    pub fn admit(self: &Arc<Self>, bytes: u64) -> Result<Permit, Fault> {
        self.admit_all(1, bytes)
    }

    /// Admits one part of a long-running request: a scan page or a delete-range step. Rejects
    /// clients during shutdown; they resume on another node with their last token. Delay refuses
    /// no part, because that would end work that is half done.
    pub fn admit_part(self: &Arc<Self>, bytes: u64, origin: Origin) -> Result<Permit, Fault> {
        if origin == Origin::Client && self.shutdown.is_cancelled() {
            return Err(Fault::new(Reason::Draining, "this node is shutting down"));
        }
        self.take_permit(1, bytes)
    }

    /// Like [`admit`](Self::admit), for several requests that are served as one batch.
    pub fn admit_all(self: &Arc<Self>, requests: usize, bytes: u64) -> Result<Permit, Fault> {
        // A batch may exceed the paced limit, since its requests would cost more one by one.
        self.check_pace()?;
        self.take_permit(requests, bytes)
    }

    /// Fails if the node lacks the processor time for another request. A caller may check this
    /// before it spends any on the request.
    pub fn check_pace(&self) -> Result<(), Fault> {
        let paced = self.requests_paced.load(Ordering::Relaxed);
        if paced < self.requests_max && self.requests.load(Ordering::Acquire) >= paced {
            return Err(overloaded(&format!("{paced} requests while it lacks processor time")));
        }
        Ok(())
    }

    fn take_permit(self: &Arc<Self>, requests: usize, bytes: u64) -> Result<Permit, Fault> {
        let add = |current: usize| Some(current + requests).filter(|sum| *sum <= self.requests_max);
        let added = self.requests.fetch_update(Ordering::AcqRel, Ordering::Acquire, add);
        added.map_err(|_| overloaded("limits.requests_in_flight"))?;
        let mut permit = Permit { requests, charge: self.force_reserve(0) };
        permit.charge(bytes)?;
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
        let charged = self.admission.bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, add);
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

/// Admission of one request or batch, released on drop.
pub struct Permit {
    requests: usize,
    charge: Reservation,
}

impl Permit {
    /// Adds the response's bytes to the reservation.
    pub fn charge(&mut self, bytes: u64) -> Result<(), Fault> {
        self.charge.resize(self.charge.bytes.saturating_add(bytes))
    }

    /// Ends the request, and reserves `response_bytes` until the response is consumed.
    pub fn end(self, response_bytes: u64) -> Reservation {
        self.charge.admission.force_reserve(response_bytes)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.charge.admission.requests.fetch_sub(self.requests, Ordering::AcqRel);
        self.charge.admission.finished.fetch_add(self.requests, Ordering::Relaxed);
    }
}

/// The operations that one pipeline has in flight. While it has any, it shares the node.
pub struct Share {
    admission: Arc<Admission>,
    operations: AtomicUsize,
}

/// Operations of a [`Share`], which end on drop.
pub struct Running<'a> {
    share: &'a Share,
    operations: usize,
}

impl Share {
    /// Creates the share of a new pipeline.
    pub fn new(admission: Arc<Admission>) -> Share {
        Share { admission, operations: AtomicUsize::new(0) }
    }

    /// Counts at least one operation as in flight.
    pub fn begin(&self, operations: usize) -> Running<'_> {
        if self.operations.fetch_add(operations, Ordering::Relaxed) == 0 {
            self.admission.pipelines.fetch_add(1, Ordering::Relaxed);
        }
        Running { share: self, operations }
    }

    /// Returns how many more operations to accept from a caller that ignores the window, and the
    /// error for the rest. `None` while such callers limit themselves well enough.
    pub fn room(&self) -> Option<(usize, Fault)> {
        let is_enforced = self.admission.is_enforced.load(Ordering::Relaxed);
        let window = self.admission.window().filter(|_| is_enforced)?;
        let fault = overloaded(&format!("{window} operations of each pipeline"));
        let room = window.saturating_sub(self.operations.load(Ordering::Relaxed));
        Some((room, fault.with_retry_after(EXCESS_RETRY_AFTER)))
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if self.share.operations.fetch_sub(self.operations, Ordering::Relaxed) == self.operations {
            self.share.admission.pipelines.fetch_sub(1, Ordering::Relaxed);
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
        let added = scans_active.fetch_update(Ordering::AcqRel, Ordering::Acquire, add);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_enforced_and_permits_are_released() {
        let shutdown = CancellationToken::new();
        let admission = Admission::new(2, 100, shutdown.clone());
        let mut first = admission.admit(60).unwrap();
        let refused = admission.admit(41).err().unwrap();
        assert_eq!((refused.reason, refused.retry_after_ms), (Reason::Overloaded, 100));
        assert_eq!(admission.in_flight(), (1, 60));
        let second = admission.admit(40).unwrap();
        assert!(admission.admit(0).is_err(), "two are in flight");
        drop(second);
        assert!(first.charge(41).is_err());
        first.charge(40).unwrap();
        assert_eq!(admission.in_flight(), (1, 100));
        drop(first);
        assert_eq!(admission.in_flight(), (0, 0));
        let response = admission.admit(30).unwrap().end(7);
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

    /// Returns how many requests are admitted after timers with these delays, which all found
    /// `offered` requests, or as many as were admitted.
    fn admitted_after(admission: &Arc<Admission>, offered: usize, delays_ms: &[u64]) -> usize {
        let admit = || std::iter::from_fn(|| admission.admit(0).ok());
        for delay_ms in delays_ms {
            let _permits: Vec<Permit> = admit().take(offered).collect();
            admission.follow_delay(Duration::from_millis(*delay_ms));
        }
        let permits: Vec<Permit> = admit().collect();
        permits.len()
    }

    #[test]
    fn late_timers_lower_the_limit_to_a_floor_until_they_are_in_time() {
        let admission = Admission::new(4_000, 100, CancellationToken::new());
        assert_eq!(admitted_after(&admission, 2_000, &[150, 150]), 1_500);
        assert_eq!(admitted_after(&admission, 2_000, &[900; 20]), REQUESTS_MIN);
        let batch = admission.admit_all(1_000, 0).unwrap();
        assert_eq!(admission.admit(0).err().unwrap().reason, Reason::Overloaded);
        assert!(admission.admit_part(0, Origin::Client).is_ok());
        drop(batch);
        assert_eq!(admitted_after(&admission, 0, &[1; 30]), 4_000);
    }

    #[test]
    fn saturation_pauses_and_other_programs_leave_the_limit() {
        let admission = Admission::new(4_000, 100, CancellationToken::new());
        assert_eq!(admitted_after(&admission, 4_000, &[99; 5]), 4_000);
        assert_eq!(admitted_after(&admission, 4_000, &[60_000, 70, 60_000, 70]), 4_000);
        assert_eq!(admitted_after(&admission, REQUESTS_MIN, &[900; 5]), 4_000);
    }

    #[test]
    fn busy_pipelines_share_a_saturated_node() {
        let admission = Admission::new(4_000, 100, CancellationToken::new());
        let shares: Vec<Share> = (0..100).map(|_| Share::new(admission.clone())).collect();
        let running: Vec<_> =
            shares[..40].iter().flat_map(|it| [it.begin(1), it.begin(1)]).collect();
        let _permit = admission.admit_all(1_000, 0).unwrap();
        assert!(admission.window().is_none() && shares[0].room().is_none());
        admission.follow_load(Duration::from_millis(20), Timing::default());
        assert_eq!(admission.window(), Some(3), "idle pipelines get no part");
        assert!(shares[0].room().is_none(), "it may be only a failover");
        admission.follow_load(Duration::from_secs(3), Timing::default());
        let (room, refusal) = shares[0].room().unwrap();
        assert_eq!((room, refusal.reason, refusal.retry_after_ms), (1, Reason::Overloaded, 2_000));
        drop(running);
        assert_eq!(admission.pipelines.load(Ordering::Relaxed), 0);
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
