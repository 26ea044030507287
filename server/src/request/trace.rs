//! Records the duration of each step of a request, and rate-limits the slow-request log.

use std::fmt;
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum steps kept. After many retries, the last steps show what blocked the request.
const KEPT_MAX: usize = 12;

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
    Tried,
    /// The request was forwarded to this peer.
    Forward(NodeId),
    /// Backoff between attempts.
    Pause,
}

/// The steps of one request.
#[derive(Default)]
pub(crate) struct RequestTrace {
    steps: Vec<(TraceStep, Duration)>,
    dropped: usize,
}

impl RequestTrace {
    /// Records a completed step.
    pub(crate) fn add(&mut self, step: TraceStep, took: Duration) {
        if self.steps.len() == KEPT_MAX {
            self.steps.remove(0);
            self.dropped += 1;
        }
        self.steps.push((step, took));
    }
}

impl fmt::Display for RequestTrace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.dropped > 0 {
            write!(f, "{} earlier, ", self.dropped)?;
        }
        for (at, (step, took)) in self.steps.iter().enumerate() {
            let comma = if at > 0 { ", " } else { "" };
            let ms = took.as_secs_f64() * 1e3;
            match step {
                TraceStep::Queue => write!(f, "{comma}queue {ms:.1} ms")?,
                TraceStep::Replicate => write!(f, "{comma}replicate {ms:.1} ms")?,
                TraceStep::Read => write!(f, "{comma}read {ms:.1} ms")?,
                TraceStep::Tried => write!(f, "{comma}tried {ms:.1} ms")?,
                TraceStep::Forward(node) => write!(f, "{comma}forwarded to n{node} {ms:.1} ms")?,
                TraceStep::Pause => write!(f, "{comma}pause {ms:.1} ms")?,
            }
        }
        Ok(())
    }
}

/// Rate limiter for one node's slow-request log.
#[derive(Default)]
pub(super) struct SlowLog(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    /// Start of the current one-second window.
    since: Option<Instant>,
    /// Lines logged in this window.
    written: u64,
    /// Requests suppressed since the last line.
    left_out: u64,
}

impl SlowLog {
    /// If another line is allowed, returns the number suppressed since the last one.
    pub(super) fn take_line(&self, now: Instant) -> Option<u64> {
        let mut lines = self.0.lock();
        if lines.since.is_none_or(|since| now.saturating_duration_since(since) >= SECOND) {
            (lines.since, lines.written) = (Some(now), 0);
        }
        if lines.written == LINES_MAX {
            lines.left_out += 1;
            return None;
        }
        lines.written += 1;
        Some(std::mem::take(&mut lines.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_steps_are_shown_in_order() {
        let mut steps = RequestTrace::default();
        steps.add(TraceStep::Forward(NodeId(3)), Duration::from_micros(2_500));
        steps.add(TraceStep::Queue, Duration::from_millis(1));
        assert_eq!(steps.to_string(), "forwarded to n3 2.5 ms, queue 1.0 ms");
        for _ in 0..KEPT_MAX {
            steps.add(TraceStep::Pause, Duration::from_millis(20));
        }
        let text = steps.to_string();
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
