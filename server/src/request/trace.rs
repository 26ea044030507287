//! Records the duration of each step of a request, and rate-limits the slow-request log.

use std::fmt;
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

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

/// The steps of one request.
#[derive(Default)]
pub(crate) struct RequestTrace {
    steps: Vec<(TraceStep, Duration)>,
    dropped: usize,
}

impl RequestTrace {
    /// Records a completed step.
    pub(crate) fn add(&mut self, step: TraceStep, elapsed: Duration) {
        if self.steps.len() == STEPS_MAX {
            self.steps.remove(0);
            self.dropped += 1;
        }
        self.steps.push((step, elapsed));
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
                TraceStep::Queue => write!(f, "{comma}queue {ms:.1} ms")?,
                TraceStep::Replicate => write!(f, "{comma}replicate {ms:.1} ms")?,
                TraceStep::Read => write!(f, "{comma}read {ms:.1} ms")?,
                TraceStep::FailedAttempt => write!(f, "{comma}tried {ms:.1} ms")?,
                TraceStep::Forward(node) => write!(f, "{comma}forwarded to n{node} {ms:.1} ms")?,
                TraceStep::Backoff => write!(f, "{comma}pause {ms:.1} ms")?,
            }
        }
        Ok(())
    }
}

/// Rate limiter for one node's slow-request log.
#[derive(Default)]
pub(super) struct SlowLog(Mutex<LogWindow>);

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
    pub(super) fn take_line(&self, now: Instant) -> Option<u64> {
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
