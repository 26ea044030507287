//! Provides the handles through which the request path updates its series without lookups by name.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Reason;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use super::{Family, Gauge, Metrics};

/// Stages of a request, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Waiting for a pipeline slot after the message was read. A batch of gets counts once.
    Admission,
    /// Waiting in the shard's proposal queue.
    Queue,
    /// Building the entry and submitting it to the log.
    Propose,
    /// The log's write and sync.
    LogSync,
    /// Replicating to a majority.
    Replicate,
    /// Applying to the state machine.
    Apply,
    /// Reading the state.
    Read,
}

impl Stage {
    /// All stages.
    pub const ALL: [Stage; 7] = [
        Stage::Admission,
        Stage::Queue,
        Stage::Propose,
        Stage::LogSync,
        Stage::Replicate,
        Stage::Apply,
        Stage::Read,
    ];

    /// Returns the name used in labels and in the slow-request log.
    pub const fn as_str(self) -> &'static str {
        match self {
            Stage::Admission => "admission",
            Stage::Queue => "queue",
            Stage::Propose => "propose",
            Stage::LogSync => "log_sync",
            Stage::Replicate => "replicate",
            Stage::Apply => "apply",
            Stage::Read => "read",
        }
    }
}

/// Way in which a replica established that its state is fresh enough for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadServed {
    /// Leader with a valid lease.
    Lease,
    /// Leader, confirmed by a round of heartbeats.
    Heartbeats,
    /// Read index obtained from the leader.
    Asked,
    /// An earlier read index was recent enough for a bounded read.
    Bounded,
    /// The replica has applied the session mark.
    Session,
    /// No freshness was required.
    Any,
}

impl ReadServed {
    const ALL: [ReadServed; 6] = [
        ReadServed::Lease,
        ReadServed::Heartbeats,
        ReadServed::Asked,
        ReadServed::Bounded,
        ReadServed::Session,
        ReadServed::Any,
    ];

    const fn as_str(self) -> &'static str {
        match self {
            ReadServed::Lease => "lease",
            ReadServed::Heartbeats => "heartbeats",
            ReadServed::Asked => "asked",
            ReadServed::Bounded => "bounded",
            ReadServed::Session => "session",
            ReadServed::Any => "any",
        }
    }
}

/// The handles of the counters of reads.
#[derive(Clone, Debug)]
pub struct ReadCounters([Counter; ReadServed::ALL.len()]);

impl ReadCounters {
    /// Counts `reads` served in the way `how`.
    pub fn count(&self, how: ReadServed, reads: u64) {
        self.0[how as usize].inc_by(reads);
    }
}

/// Consistency label of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consistency {
    /// Not a read.
    None,
    /// The latest state.
    Linearizable,
    /// Not behind the session mark.
    Session,
    /// Bounded staleness.
    Bounded,
    /// Unbounded staleness.
    Any,
}

impl Consistency {
    const ALL: [Consistency; 5] = [
        Consistency::None,
        Consistency::Linearizable,
        Consistency::Session,
        Consistency::Bounded,
        Consistency::Any,
    ];

    const fn as_str(self) -> &'static str {
        match self {
            Consistency::None => "",
            Consistency::Linearizable => "linearizable",
            Consistency::Session => "session",
            Consistency::Bounded => "bounded",
            Consistency::Any => "any",
        }
    }
}

impl Metrics {
    /// Returns the handles of one gRPC method, for the caller to keep.
    pub fn method(&self, method: &'static str) -> Method {
        // Prometheus's `increase` misses the first burst of a series that begins above zero.
        for reason in Reason::ALL.iter().filter(|reason| reason.is_service_failure()) {
            self.requests.with([method, code_name(reason.code()), reason.as_str()]);
        }
        Method {
            ok: self.requests.with([method, "OK", ""]),
            durations: Consistency::ALL.map(|consistency| LazyHistogram {
                family: self.request_duration_seconds.clone(),
                labels: [method, consistency.as_str()],
                handle: Arc::default(),
            }),
            method,
            requests: self.requests.clone(),
            in_flight: self.requests_in_flight.clone(),
        }
    }

    /// Returns the handles of the read counters, for the caller to keep.
    pub fn reads(&self) -> ReadCounters {
        ReadCounters(ReadServed::ALL.map(|how| self.reads.with([how.as_str()])))
    }

    /// Returns the handles of all stages, for the caller to keep.
    pub fn stages(&self) -> Stages {
        Stages(Stage::ALL.map(|stage| StageMetrics {
            duration: self.stage_duration_seconds.with([stage.as_str()]),
            dropped: self.deadline_dropped.with([stage.as_str()]),
        }))
    }

    /// Returns the number of completed requests, and of those among them that failed with `reason`.
    pub fn requests_completed(&self, reason: Reason) -> (u64, u64) {
        let (mut all, mut failed) = (0, 0);
        self.requests.for_each(|[_, _, label], counter| {
            let count = counter.get();
            all += count;
            failed += if label == reason.as_str() { count } else { 0 };
        });
        (all, failed)
    }
}

/// The handles of one gRPC method.
#[derive(Clone, Debug)]
pub struct Method {
    method: &'static str,
    ok: Counter,
    requests: Family<Counter, 3>,
    durations: [LazyHistogram; Consistency::ALL.len()],
    in_flight: Gauge,
}

/// A series created on first use, so that `Put`, for example, has none per consistency level.
#[derive(Clone, Debug)]
struct LazyHistogram {
    family: Family<Histogram, 2>,
    labels: [&'static str; 2],
    handle: Arc<std::sync::OnceLock<Histogram>>,
}

impl LazyHistogram {
    fn get(&self) -> &Histogram {
        self.handle.get_or_init(|| self.family.with(self.labels))
    }
}

impl Method {
    /// Returns the gauge of its requests in flight.
    pub fn in_flight(&self) -> &Gauge {
        &self.in_flight
    }

    /// Records a successful request.
    pub fn succeed(&self, consistency: Consistency, elapsed: Duration) {
        self.ok.inc();
        self.durations[consistency as usize].get().observe(elapsed.as_secs_f64());
    }

    /// Records a request that failed with `reason`.
    pub fn fail(&self, reason: Reason, consistency: Consistency, elapsed: Duration) {
        self.record_failure(code_name(reason.code()), reason.as_str(), consistency, elapsed);
    }

    /// Records a request that its caller cancelled.
    pub fn cancel(&self, consistency: Consistency, elapsed: Duration) {
        self.record_failure("CANCELLED", "", consistency, elapsed);
    }

    fn record_failure(
        &self,
        code: &str,
        reason: &str,
        consistency: Consistency,
        elapsed: Duration,
    ) {
        self.requests.with([self.method, code, reason]).inc();
        self.durations[consistency as usize].get().observe(elapsed.as_secs_f64());
    }
}

/// The handles of all stages.
#[derive(Clone, Debug)]
pub struct Stages([StageMetrics; Stage::ALL.len()]);

#[derive(Clone, Debug)]
struct StageMetrics {
    duration: Histogram,
    dropped: Counter,
}

impl Stages {
    /// Records the duration of a stage.
    pub fn observe(&self, stage: Stage, elapsed: Duration) {
        self.0[stage as usize].duration.observe(elapsed.as_secs_f64());
    }

    /// Records a request that reached `stage` after its deadline.
    pub fn count_expired(&self, stage: Stage) {
        self.0[stage as usize].dropped.inc();
    }
}

/// Returns the canonical gRPC name of a status code.
fn code_name(code: tonic::Code) -> &'static str {
    use tonic::Code;
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
