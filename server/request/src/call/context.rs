//! Derives a request's deadline, origin and routing options from its metadata.

use std::time::Duration;

use coracle_proto::credentials::ID_SECRET;
use coracle_proto::reason::Fault;
use coracle_proto::trace_context::{self, TraceContext};
use coracle_proto::{features, limits};
use coracle_server_security::access::IdSecret;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

/// Time reserved for the response, capped at a tenth of the timeout. At `grpc-timeout` tonic drops
/// the request with `CANCELLED`, which gives no outcome for a write, and a pipeline client gives up
/// at the same time. Ending earlier lets the caller learn whether the write may have been applied.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);

/// Header that disables forwarding. Set by callers that track leaders themselves, and by tests.
pub const NO_FORWARD: &str = "coracle-no-forward";

/// Header with which a scan's client promises to resume only after the last page that reached it.
/// The scan's hold then ends with the scan.
const READS_TO_END: &str = "coracle-reads-to-end";
/// Header with the same promise, from a client that takes only the first page of this stream. Its
/// value is `renewal` if the client drops that page, and otherwise `next`.
const READS_PAGE: &str = "coracle-reads-page";
/// Header from a client that takes only the first page of this stream, and promises nothing.
const READS_FIRST: &str = "coracle-reads-first";

/// What the client of a scan does with the pages of one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// It may come back with the token of any.
    Unknown,
    /// It reads the first, and may come back with its token more than once.
    First,
    /// It reads all.
    ToEnd,
    /// It reads the first, and opens another stream for the next.
    Page,
    /// It reads none, and only says that it is still at an earlier one.
    Renewal,
}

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

/// The rank of a request on an overloaded node, which refuses the lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Its caller has more in flight than the window allows.
    Low,
    /// A plain gRPC call within its window, a forwarded get or write, or the excess of a pipeline that
    /// has yet to learn of its window.
    Normal,
    /// An operation within its pipeline's window, or a part of work that a node has begun.
    High,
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
    /// What the headers of a scan promise.
    pub reading: Reading,
    /// Features required of every node on the request's path; see [`features`].
    pub required_features: u64,
    /// The id that the request's keyspace must have, because a grant on it admitted the request; 0
    /// for any. A keyspace that is created again under the same name has no grants.
    pub keyspace_id: u32,
    /// The header [`ID_SECRET`].
    pub id_secret: Option<IdSecret>,
    /// How long an overloaded node goes on admitting it.
    pub priority: Priority,
    /// Whether the request may wait for a task, which one in a pipeline may not.
    pub may_wait: bool,
    /// The span to which the request belongs, if it is part of a distributed trace.
    pub trace: Option<TraceContext>,
}

impl RequestContext {
    /// Builds the context of a client request from its gRPC metadata.
    pub fn from_metadata(metadata: &MetadataMap) -> Result<RequestContext, Fault> {
        let timeout = match metadata.get("grpc-timeout") {
            Some(text) => Some(text.to_str().ok().and_then(parse_timeout).ok_or_else(|| {
                Fault::invalid(
                    "grpc-timeout",
                    "grpc-timeout must be digits followed by one of HMSmun",
                )
            })?),
            None => None,
        };
        let timeout = timeout.map(with_margin);
        let required_features = match metadata.get(features::HEADER) {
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
        features::check(required_features)?;
        let may_forward = metadata.get(NO_FORWARD).is_none();
        let reading = match metadata.get(READS_PAGE) {
            Some(value) if value == "next" => Reading::Page,
            Some(_) => Reading::Renewal,
            None if metadata.contains_key(READS_TO_END) => Reading::ToEnd,
            None if metadata.contains_key(READS_FIRST) => Reading::First,
            None => Reading::Unknown,
        };
        let id_secret = metadata.get(ID_SECRET).map(|text| IdSecret::of(text.as_bytes()));
        let ctx = RequestContext::client(timeout);
        let trace = metadata.get(trace_context::HEADER);
        let trace = trace.and_then(|text| TraceContext::parse(text.to_str().ok()?));
        Ok(RequestContext { may_forward, reading, required_features, id_secret, trace, ..ctx })
    }

    /// Builds the context of a client request. `None` selects the maximum timeout.
    pub fn client(timeout: Option<Duration>) -> RequestContext {
        let (deadline, caller_deadline) = deadlines(Instant::now(), timeout);
        RequestContext {
            deadline,
            caller_deadline,
            origin: Origin::Client,
            may_forward: true,
            reading: Reading::Unknown,
            required_features: 0,
            keyspace_id: 0,
            id_secret: None,
            priority: Priority::High,
            may_wait: false,
            trace: None,
        }
    }

    /// Returns the context for a scan's next page, which has its own deadline.
    pub fn next_page(self) -> RequestContext {
        let capped = Instant::now() + limits::DEADLINE_MAX;
        RequestContext {
            deadline: self
                .caller_deadline
                .map_or(capped, |caller_deadline| caller_deadline.min(capped)),
            ..self
        }
    }

    /// Returns the context for a pipelined operation that begins `now`. 0 selects the maximum
    /// timeout.
    pub fn pipelined(self, now: Instant, timeout_ms: u64) -> RequestContext {
        let timeout = (timeout_ms > 0).then(|| with_margin(Duration::from_millis(timeout_ms)));
        let (deadline, caller_deadline) = deadlines(now, timeout);
        // A stream serves many traces, so its own header does not count.
        RequestContext { deadline, caller_deadline, trace: None, ..self }
    }

    /// Sets the span from the field of a pipelined or forwarded operation.
    #[inline]
    pub fn with_trace(self, trace_context: &[u8]) -> RequestContext {
        RequestContext { trace: TraceContext::decode(trace_context), ..self }
    }

    /// Adds the operation's required features to those of its stream.
    pub fn with_features(self, required_features: u64) -> RequestContext {
        RequestContext { required_features: self.required_features | required_features, ..self }
    }

    /// Builds the context of a request forwarded by another node.
    pub fn forwarded(timeout_ms: u64) -> RequestContext {
        RequestContext {
            origin: Origin::Peer,
            may_forward: false,
            ..RequestContext::client(None).pipelined(Instant::now(), timeout_ms)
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

/// Returns the node's deadline, and the caller's. A timeout that overflows counts as none.
fn deadlines(now: Instant, timeout: Option<Duration>) -> (Instant, Option<Instant>) {
    (now + limits::deadline(timeout), timeout.and_then(|timeout| now.checked_add(timeout)))
}

/// Subtracts the time reserved for the response.
fn with_margin(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(RESPONSE_MARGIN)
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

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_proto::reason::Reason;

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

    /// The node must respond before the client's deadline, or a pipelined write that was not applied
    /// always ends with an unknown outcome.
    #[tokio::test(start_paused = true)]
    async fn deadline_is_capped_and_ends_before_tonics() {
        let ctx = |timeout: &'static str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", timeout.parse().unwrap());
            RequestContext::from_metadata(&metadata)
        };
        assert_eq!(ctx("1S").unwrap().remaining(), Duration::from_millis(980));
        assert_eq!(ctx("100m").unwrap().remaining(), Duration::from_millis(90));
        let long = ctx("1H").unwrap();
        assert_eq!(long.remaining(), limits::DEADLINE_MAX);
        tokio::time::advance(Duration::from_secs(3_590)).await;
        assert_eq!(long.next_page().remaining(), Duration::from_secs(10) - RESPONSE_MARGIN);
        assert_eq!(ctx("soon").unwrap_err().reason, Reason::InvalidArgument);
        let none = RequestContext::from_metadata(&MetadataMap::new()).unwrap();
        assert_eq!((none.remaining(), none.may_forward), (limits::DEADLINE_MAX, true));
        let mut metadata = MetadataMap::new();
        metadata.insert(NO_FORWARD, "1".parse().unwrap());
        assert!(!RequestContext::from_metadata(&metadata).unwrap().may_forward);
        assert_eq!(RequestContext::forwarded(10).remaining(), Duration::from_millis(9));
    }
}
