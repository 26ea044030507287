//! Rate-limits the slow-request log.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum lines per second. Under overload all requests are slow, and logging each would slow them
/// further and fill the disk. `coracle_slow_requests_total` counts all of them.
const LINES_MAX: u64 = 10;
const SECOND: Duration = Duration::from_secs(1);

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
