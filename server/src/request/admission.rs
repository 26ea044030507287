//! Admission control: limits requests and bytes in flight and open scans, and sets each request's
//! deadline. Nothing is queued: over a limit the node returns `OVERLOADED` immediately and relies
//! on the caller's backoff.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use coracle_proto::features;
use coracle_proto::limits::{self, SCAN_PAGE_BYTES};
use coracle_proto::reason::{Fault, Reason};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;

/// Retry delay sent with `OVERLOADED`: longer than most requests take, shorter than any timeout.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Time reserved for the response, capped at a tenth of the timeout. At `grpc-timeout` tonic drops
/// the request with `CANCELLED`, which gives no outcome for a write, and a pipeline client gives up
/// at the same time. Ending earlier lets the caller learn whether the write may have been applied.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);
/// Maximum number of open scans per node, active or idle: each holds a task and a stream. Further
/// scans get `OVERLOADED`.
const SCANS_OPEN_MAX: usize = 256;
/// Memory held by a scan whose reader has stalled: one page in the connection's buffer and the next
/// one. All scans together may hold half of the byte budget, so a small budget allows fewer scans.
const SCAN_PINNED_BYTES: u64 = 2 * SCAN_PAGE_BYTES as u64;
/// Header that disables forwarding. Set by callers that track leaders themselves, and by tests.
pub const NO_FORWARD: &str = "coracle-no-forward";

/// Source of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A caller of the public services.
    Client,
    /// Another node that forwarded the request; it is not forwarded again.
    Peer,
    /// This node itself, which may access the cluster's records.
    Node,
}

/// Deadline, origin and routing options of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestContext {
    /// Time at which the caller or the node gives up.
    pub deadline: Instant,
    /// The caller's overall deadline, if it set one. A scan can span many per-page deadlines.
    pub caller_deadline: Option<Instant>,
    /// Source of the request.
    pub origin: Origin,
    /// Whether the request may be forwarded to the shard's leader.
    pub may_forward: bool,
    /// Features required of every node on the request's path; see [`features`].
    pub needs: u64,
}

impl RequestContext {
    /// Builds the context of a client request from its gRPC metadata.
    pub fn from_metadata(metadata: &MetadataMap) -> Result<RequestContext, Fault> {
        let asked = match metadata.get("grpc-timeout") {
            Some(text) => Some(text.to_str().ok().and_then(parse_timeout).ok_or_else(|| {
                Fault::invalid(
                    "grpc-timeout",
                    "grpc-timeout must be digits followed by one of HMSmun",
                )
            })?),
            None => None,
        };
        let asked = asked.map(with_margin);
        let needs = match metadata.get(features::HEADER) {
            Some(text) => {
                text.to_str().ok().and_then(|text| text.parse().ok()).ok_or_else(|| {
                    Fault::invalid(
                        features::HEADER,
                        "the required features must be given as a single number",
                    )
                })?
            }
            None => 0,
        };
        features::check(needs)?;
        let may_forward = metadata.get(NO_FORWARD).is_none();
        Ok(RequestContext { may_forward, needs, ..RequestContext::client(asked) })
    }

    /// Builds the context of a client request. `None` selects the maximum timeout.
    pub fn client(asked: Option<Duration>) -> RequestContext {
        let now = Instant::now();
        // A timeout that overflows counts as none.
        let ends = asked.and_then(|asked| now.checked_add(asked));
        let deadline = now + limits::deadline(asked);
        RequestContext {
            deadline,
            caller_deadline: ends,
            origin: Origin::Client,
            may_forward: true,
            needs: 0,
        }
    }

    /// Returns the context for a scan's next page, which has its own deadline.
    pub fn next_page(self) -> RequestContext {
        let capped = Instant::now() + limits::DEADLINE_MAX;
        RequestContext {
            deadline: self.caller_deadline.map_or(capped, |ends| ends.min(capped)),
            ..self
        }
    }

    /// Returns the context for one pipelined operation. 0 selects the maximum timeout.
    pub fn pipelined(self, timeout_ms: u64) -> RequestContext {
        let asked = (timeout_ms > 0).then(|| with_margin(Duration::from_millis(timeout_ms)));
        let RequestContext { origin, may_forward, needs, .. } = self;
        RequestContext { origin, may_forward, needs, ..RequestContext::client(asked) }
    }

    /// Adds the operation's required features to those of its stream.
    pub fn with_features(self, needs: u64) -> RequestContext {
        RequestContext { needs: self.needs | needs, ..self }
    }

    /// Builds the context of a request forwarded by another node.
    pub fn forwarded(timeout_ms: u64) -> RequestContext {
        RequestContext {
            origin: Origin::Peer,
            may_forward: false,
            ..RequestContext::client(None).pipelined(timeout_ms)
        }
    }

    /// Builds the context of an internal request.
    pub fn internal(timeout: Duration) -> RequestContext {
        RequestContext { origin: Origin::Node, ..RequestContext::client(Some(timeout)) }
    }

    /// Returns the time left until the deadline.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Subtracts the time reserved for the response.
fn with_margin(asked: Duration) -> Duration {
    asked - (asked / 10).min(RESPONSE_MARGIN)
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3_600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Counters and limits for the work in flight on a node.
///
/// Invariant: `requests`, `bytes` and `scans` are the sums over all live permits, reservations and
/// scan slots.
pub struct Admission {
    requests_max: usize,
    bytes_max: u64,
    scans_max: usize,
    requests: AtomicUsize,
    bytes: AtomicU64,
    scans: AtomicUsize,
    ending: CancellationToken,
    starting: AtomicBool,
}

impl Admission {
    /// Takes `limits.requests_in_flight`, `limits.request_bytes_in_flight`, and the shutdown signal
    /// after which long-running requests are left to other nodes.
    pub fn new(requests_max: usize, bytes_max: u64, ending: CancellationToken) -> Arc<Admission> {
        let affordable = usize::try_from(bytes_max / 2 / SCAN_PINNED_BYTES).unwrap_or(usize::MAX);
        Arc::new(Admission {
            requests_max,
            bytes_max,
            scans_max: affordable.clamp(1, SCANS_OPEN_MAX),
            requests: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
            scans: AtomicUsize::new(0),
            ending,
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

    /// Admits a request of `bytes` until the permit is dropped. Also succeeds during shutdown: a
    /// late request has nowhere else to go and is forwarded to the new leader.
    pub fn admit(self: &Arc<Self>, bytes: u64) -> Result<Permit, Fault> {
        self.admit_all(1, bytes)
    }

    /// Admits one part of a long-running request: a scan page or a delete-range step. Rejects
    /// clients during shutdown; they resume on another node with their last token.
    pub fn admit_part(self: &Arc<Self>, bytes: u64, origin: Origin) -> Result<Permit, Fault> {
        if origin == Origin::Client && self.ending.is_cancelled() {
            return Err(Fault::new(Reason::Draining, "this node is shutting down"));
        }
        self.admit(bytes)
    }

    /// Like [`admit`](Self::admit), for several requests that are served as one batch.
    pub fn admit_all(self: &Arc<Self>, requests: usize, bytes: u64) -> Result<Permit, Fault> {
        let add = |now: usize| Some(now + requests).filter(|sum| *sum <= self.requests_max);
        let added = self.requests.fetch_update(Ordering::AcqRel, Ordering::Acquire, add);
        added.map_err(|_| overloaded("limits.requests_in_flight"))?;
        let mut permit = Permit { requests, charge: self.account(0) };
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
        if self.scans.fetch_add(1, Ordering::AcqRel) >= self.scans_max {
            self.scans.fetch_sub(1, Ordering::AcqRel);
            return Err(overloaded(&format!("{} open scans", self.scans_max)));
        }
        Ok(ScanSlot { admission: self.clone() })
    }

    /// Accounts for bytes that are already allocated, even over the limit. New requests get
    /// correspondingly less.
    pub fn account(self: &Arc<Self>, bytes: u64) -> Reservation {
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

    /// Returns the limit on open scans.
    pub fn scans_max(&self) -> usize {
        self.scans_max
    }

    /// Returns the token that is cancelled when shutdown ends streams.
    pub fn ending(&self) -> &CancellationToken {
        &self.ending
    }
}

/// Reservation in the byte budget, released on drop.
pub struct Reservation {
    admission: Arc<Admission>,
    bytes: u64,
}

impl Reservation {
    /// Resizes the reservation. Shrinking always succeeds.
    pub fn set(&mut self, bytes: u64) -> Result<(), Fault> {
        let Some(more) = bytes.checked_sub(self.bytes) else {
            self.admission.bytes.fetch_sub(self.bytes - bytes, Ordering::AcqRel);
            self.bytes = bytes;
            return Ok(());
        };
        let max = self.admission.bytes_max;
        let add = |held: u64| held.checked_add(more).filter(|sum| more == 0 || *sum <= max);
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
        self.charge.set(self.charge.bytes.saturating_add(bytes))
    }

    /// Ends the request, and reserves `answer_bytes` until the response is consumed.
    pub fn end(self, answer_bytes: u64) -> Reservation {
        self.charge.admission.account(answer_bytes)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.charge.admission.requests.fetch_sub(self.requests, Ordering::AcqRel);
    }
}

/// Slot of one open scan, released on drop.
pub struct ScanSlot {
    admission: Arc<Admission>,
}

impl Drop for ScanSlot {
    fn drop(&mut self) {
        self.admission.scans.fetch_sub(1, Ordering::AcqRel);
    }
}

fn overloaded(limit: &str) -> Fault {
    let message = format!("this node is at its limit ({limit})");
    Fault::new(Reason::Overloaded, message).with_retry_after(RETRY_AFTER)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    #[test]
    fn parses_grpc_timeouts() {
        let cases = [
            ("1H", Some(3_600_000_000)),
            ("2M", Some(120_000_000)),
            ("3S", Some(3_000_000)),
            ("99999999m", Some(99_999_999_000)),
            ("5u", Some(5)),
            ("7000n", Some(7)),
            ("100000000m", None),
            ("m", None),
            ("", None),
            ("1", None),
            ("-1m", None),
            ("+1m", None),
            ("1ms", None),
            ("1µ", None),
        ];
        for (text, micros) in cases {
            assert_eq!(parse_timeout(text), micros.map(Duration::from_micros), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_is_capped_and_ends_before_tonics() {
        let call = |timeout: &'static str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", timeout.parse().unwrap());
            RequestContext::from_metadata(&metadata)
        };
        assert_eq!(call("1S").unwrap().remaining(), Duration::from_millis(980));
        assert_eq!(call("100m").unwrap().remaining(), Duration::from_millis(90));
        let long = call("1H").unwrap();
        assert_eq!(long.remaining(), limits::DEADLINE_MAX);
        tokio::time::advance(Duration::from_secs(3_590)).await;
        assert_eq!(long.next_page().remaining(), Duration::from_secs(10) - RESPONSE_MARGIN);
        assert_eq!(call("soon").unwrap_err().reason, Reason::InvalidArgument);
        let none = RequestContext::from_metadata(&MetadataMap::new()).unwrap();
        assert_eq!((none.remaining(), none.may_forward), (limits::DEADLINE_MAX, true));
        let mut metadata = MetadataMap::new();
        metadata.insert(NO_FORWARD, "1".parse().unwrap());
        assert!(!RequestContext::from_metadata(&metadata).unwrap().may_forward);
        assert_eq!(RequestContext::forwarded(10).remaining(), Duration::from_millis(9));
    }

    #[test]
    fn limits_are_enforced_and_permits_are_released() {
        let ending = CancellationToken::new();
        let admission = Admission::new(2, 100, ending.clone());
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
        let answer = admission.admit(30).unwrap().end(7);
        assert_eq!(admission.in_flight(), (0, 7));
        let mut held = admission.account(200);
        assert_eq!(admission.in_flight(), (0, 207), "allocated bytes count even over the limit");
        assert!(admission.admit(0).is_ok() && held.set(201).is_err());
        held.set(90).unwrap();
        assert!(held.set(94).is_err() && held.set(93).is_ok());
        drop((held, answer));
        assert_eq!(admission.in_flight(), (0, 0));
        assert!(admission.admit_part(0, Origin::Client).is_ok());
        ending.cancel();
        assert_eq!(admission.admit_part(0, Origin::Client).err().unwrap().reason, Reason::Draining);
        assert!(admission.admit(0).is_ok(), "a late call is served");
        assert!(admission.admit_part(0, Origin::Peer).is_ok());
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
        assert_eq!(open(u64::MAX), SCANS_OPEN_MAX);
        assert_eq!(open(64 << 20), 16);
        assert_eq!(open(0), 1);
    }
}
