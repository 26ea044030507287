//! Rate-limits openraft's warnings and errors. For an unreachable peer, each group logs ten times a
//! second from several call sites. Other targets and lower levels are not limited.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Filter};

/// Prefix of the log targets to limit.
const TARGET: &str = "openraft";
/// Maximum number of events logged per call site and window.
const EVENTS_MAX: u32 = 5;
/// Length of a window. Short enough to show that a problem persists and which peer it affects.
/// Excess events are only counted.
const WINDOW: Duration = Duration::from_secs(30);
/// Interval between reports of suppressed events.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The rate-limiting filter. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct LogThrottle(Arc<ThrottleState>);

#[derive(Default)]
struct ThrottleState {
    /// Window start and event count per call site. Bounded by the number of call sites in openraft.
    sites: Mutex<HashMap<Identifier, (Instant, u32)>>,
    suppressed: AtomicU64,
}

impl LogThrottle {
    fn allows(&self, metadata: &Metadata<'_>, now: Instant) -> bool {
        if !metadata.target().starts_with(TARGET) || *metadata.level() > Level::WARN {
            return true;
        }
        // A panic cannot leave the map inconsistent.
        let mut sites = self.0.sites.lock().unwrap_or_else(PoisonError::into_inner);
        let (window_start, count) = sites.entry(metadata.callsite()).or_insert((now, 0));
        if now.duration_since(*window_start) >= WINDOW {
            (*window_start, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        let allows = *count <= EVENTS_MAX;
        self.0.suppressed.fetch_add(u64::from(!allows), Ordering::Relaxed);
        allows
    }

    /// Periodically logs the number of suppressed events. Never returns.
    pub(crate) async fn report_suppressed(self) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let left_out = self.0.suppressed.swap(0, Ordering::Relaxed);
            if left_out > 0 {
                tracing::warn!(left_out, "suppressed repeated openraft log lines");
            }
        }
    }
}

impl<S: Subscriber> Filter<S> for LogThrottle {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        self.allows(event.metadata(), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tracing_subscriber::layer::{Layer, SubscriberExt};

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn only_openraft_warnings_and_errors_are_limited() {
        let (lines, throttle) = (Lines::default(), LogThrottle::default());
        let (writer, filter) = (lines.clone(), throttle.clone());
        let shown = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry().with(shown.with_filter(filter));
        tracing::subscriber::with_default(subscriber, || {
            for n in 0..100 {
                tracing::error!(target: "openraft::replication", n, "dead");
                tracing::warn!(target: "openraft", n, "alone");
                tracing::info!(target: "openraft", n, "asked for");
                tracing::error!(target: "coracle_raft", n, "own");
            }
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let count = |word: &str| text.lines().filter(|line| line.contains(word)).count();
        let most = EVENTS_MAX as usize;
        assert_eq!(["dead", "alone", "asked for", "own"].map(count), [most, most, 100, 100]);
        assert_eq!(
            throttle.0.suppressed.load(Ordering::Relaxed),
            2 * (100 - u64::from(EVENTS_MAX))
        );
    }

    #[test]
    fn limit_resets_after_the_window() {
        let throttle = LogThrottle::default();
        let mut found = None;
        let subscriber = tracing_subscriber::registry();
        tracing::subscriber::with_default(subscriber, || {
            let span = tracing::error_span!(target: "openraft", "any");
            found = span.metadata();
        });
        let (metadata, now) = (found.expect("the span is enabled"), Instant::now());
        let shown = |at: Duration| (0..9).filter(|_| throttle.allows(metadata, now + at)).count();
        assert_eq!(shown(Duration::ZERO), EVENTS_MAX as usize);
        assert_eq!(shown(WINDOW - Duration::from_millis(1)), 0);
        assert_eq!(shown(WINDOW), EVENTS_MAX as usize);
    }
}
