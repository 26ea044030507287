//! Records the duration of each step of a request, and rate-limits the slow-request log.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1;
use coracle_server_base::spans::{Tracer, Work};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::context::Origin;

/// Maximum steps kept. After many retries, the last steps show what blocked the request.
const STEPS_MAX: usize = 12;

/// Maximum lines per second. Under overload all requests are slow, and logging each would slow them
/// further and fill the disk. `coracle_slow_requests_total` counts all of them.
const LINES_MAX: u64 = 10;
const SECOND: Duration = Duration::from_secs(1);

/// One timed step of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TraceStep {
    /// A write waited in its shard's queue.
    Queue,
    /// Its entry was synced by a majority, and applied.
    Replicate,
    /// The state was read, once the replica was known to be fresh enough.
    Read,
    /// A local attempt failed.
    FailedAttempt,
    /// The request was forwarded to this peer.
    Forward(NodeId),
    /// Backoff between attempts.
    Backoff,
}

impl TraceStep {
    fn name(self) -> &'static str {
        match self {
            TraceStep::Queue => "queue",
            TraceStep::Replicate => "replicate",
            TraceStep::Read => "read",
            TraceStep::FailedAttempt => "tried",
            TraceStep::Forward(_) => "forwarded",
            TraceStep::Backoff => "pause",
        }
    }
}

/// The steps of one request.
#[derive(Default)]
pub(crate) struct RequestTrace {
    /// The shard of the last attempt.
    pub(crate) shard: Option<ShardId>,
    steps: Vec<(TraceStep, Duration)>,
    dropped: usize,
    /// The parent of the steps' spans, if the request is sampled.
    sampled: Option<(Arc<Tracer>, TraceContext)>,
}

impl RequestTrace {
    pub(crate) fn new(sampled: Option<(Arc<Tracer>, TraceContext)>) -> RequestTrace {
        RequestTrace { shard: None, steps: Vec::new(), dropped: 0, sampled }
    }

    /// Returns the request's span, if this node records it.
    pub(crate) fn context(&self) -> Option<TraceContext> {
        self.sampled.as_ref().map(|(_, context)| *context)
    }

    #[cold]
    fn record_span(&self, step: TraceStep, took: Duration) {
        let Some((tracer, parent)) = &self.sampled else { return };
        let (name, peer) = match step {
            // `Router::trace_write` records these, with their entry.
            TraceStep::Queue | TraceStep::Replicate => return,
            TraceStep::Read => ("read", None),
            TraceStep::FailedAttempt => ("failed attempt", None),
            TraceStep::Forward(node) => ("forward", Some(node)),
            TraceStep::Backoff => ("pause", None),
        };
        let work = Work::step(name, self.shard, Instant::now() - took, took);
        tracer.record_child(*parent, Work { peer, ..work });
    }

    /// Records a step that has just ended.
    pub(crate) fn add(&mut self, step: TraceStep, elapsed: Duration) {
        if self.sampled.is_some() {
            self.record_span(step, elapsed);
        }
        if self.steps.len() == STEPS_MAX {
            self.steps.remove(0);
            self.dropped += 1;
        }
        self.steps.push((step, elapsed));
    }

    /// Describes the request for `coracle top slow`. An error's message may quote keys, so only its
    /// reason is kept.
    pub(crate) fn to_slow(
        &self,
        operation: &str,
        took: Duration,
        failed: Option<Reason>,
        origin: Origin,
        ended_ms: u64,
    ) -> v1::SlowRequest {
        let stage = |(step, elapsed): &(TraceStep, Duration)| v1::SlowStage {
            name: step.name().to_owned(),
            node: if let TraceStep::Forward(node) = step { node.0 } else { 0 },
            took_us: elapsed.as_micros() as u64,
        };
        let origin = match origin {
            Origin::Client => "client",
            Origin::Peer => "peer",
            Origin::Node => "node",
        };
        v1::SlowRequest {
            ended_ms,
            operation: operation.to_owned(),
            shard: self.shard.map(|shard| shard.0),
            took_us: took.as_micros() as u64,
            reason: failed.map_or("", Reason::as_str).to_owned(),
            origin: origin.to_owned(),
            stages: self.steps.iter().map(stage).collect(),
            stages_omitted: self.dropped as u32,
            trace_id: String::new(),
        }
    }
}

impl fmt::Display for RequestTrace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.dropped > 0 {
            write!(f, "{} earlier, ", self.dropped)?;
        }
        for (at, (step, elapsed)) in self.steps.iter().enumerate() {
            let comma = if at > 0 { ", " } else { "" };
            let ms = elapsed.as_secs_f64() * 1e3;
            match step {
                TraceStep::Forward(node) => write!(f, "{comma}forwarded to n{node} {ms:.1} ms")?,
                _ => write!(f, "{comma}{} {ms:.1} ms", step.name())?,
            }
        }
        Ok(())
    }
}

/// Rate limiter for one node's slow-request log.
#[derive(Default)]
pub(crate) struct SlowLog(Mutex<LogWindow>);

#[derive(Default)]
struct LogWindow {
    /// Start of the current one-second window.
    since: Option<Instant>,
    /// Lines logged in this window.
    written: u64,
    /// Requests suppressed since the last line.
    suppressed: u64,
}

impl SlowLog {
    /// If another line is allowed, returns the number suppressed since the last one.
    pub(crate) fn take_line(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock();
        if window.since.is_none_or(|since| now.saturating_duration_since(since) >= SECOND) {
            (window.since, window.written) = (Some(now), 0);
        }
        if window.written == LINES_MAX {
            window.suppressed += 1;
            return None;
        }
        window.written += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_steps_are_shown_in_order() {
        let mut trace = RequestTrace::default();
        trace.add(TraceStep::Forward(NodeId(3)), Duration::from_micros(2_500));
        trace.add(TraceStep::Queue, Duration::from_millis(1));
        assert_eq!(trace.to_string(), "forwarded to n3 2.5 ms, queue 1.0 ms");
        for _ in 0..STEPS_MAX {
            trace.add(TraceStep::Backoff, Duration::from_millis(20));
        }
        let text = trace.to_string();
        assert!(text.starts_with("2 earlier, pause 20.0 ms, pause"), "{text}");
    }

    #[test]
    fn a_slow_request_names_its_stages() {
        let mut trace = RequestTrace { shard: Some(ShardId(7)), ..RequestTrace::default() };
        trace.add(TraceStep::Backoff, Duration::from_millis(1));
        trace.add(TraceStep::Forward(NodeId(3)), Duration::from_millis(2));
        let took = Duration::from_millis(4);
        let slow = trace.to_slow("put", took, Some(Reason::NoQuorum), Origin::Client, 9);
        assert_eq!((slow.shard, slow.took_us, &*slow.reason), (Some(7), 4_000, "NO_QUORUM"));
        let stages = slow.stages.iter().map(|stage| (&*stage.name, stage.node, stage.took_us));
        assert_eq!(stages.collect::<Vec<_>>(), [("pause", 0, 1_000), ("forwarded", 3, 2_000)]);
    }

    #[test]
    fn suppressed_count_is_reported_with_the_next_line() {
        let (log, now) = (SlowLog::default(), Instant::now());
        for _ in 0..LINES_MAX {
            assert_eq!(log.take_line(now), Some(0));
        }
        assert_eq!([log.take_line(now), log.take_line(now + SECOND / 2)], [None, None]);
        assert_eq!(log.take_line(now + SECOND), Some(2));
        assert_eq!(log.take_line(now + SECOND), Some(0));
    }
}
