//! Filters log lines by the configured filter, or by a temporary level.
//!
//! The temporary level applies only to Coracle's own lines, which contain no key, value or token.
//! Libraries make no such promise: they print frames, headers and Raft messages. The audit log is
//! exempt too, so that an operator can neither silence it nor turn it on this way.
//!
//! `tracing` caches each statement's verdict and the highest enabled level, and a change renews
//! both. A disabled statement thus costs what it does with a fixed filter.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_server_security::audit::LOG_TARGET as AUDIT_TARGET;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Context, Layer};

/// The values of a temporary level.
const LEVELS: [Option<Level>; 6] = [
    None,
    Some(Level::ERROR),
    Some(Level::WARN),
    Some(Level::INFO),
    Some(Level::DEBUG),
    Some(Level::TRACE),
];

/// Returns whether a line comes from Coracle itself, and is not an audit line.
pub(super) fn is_own(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("coracle") && metadata.target() != AUDIT_TARGET
}

/// A level that overrides the configured filter, as an index into [`LEVELS`]. Clones share it.
#[derive(Clone, Default)]
pub(super) struct TemporaryLevel(Arc<AtomicUsize>);

impl TemporaryLevel {
    /// Sets the level, or returns to the configured filter.
    pub(super) fn set(&self, level: Option<Level>) {
        let index = LEVELS.iter().position(|known| *known == level);
        self.0.store(index.expect("every level is listed"), Ordering::SeqCst);
        tracing::callsite::rebuild_interest_cache();
    }

    pub(super) fn get(&self) -> Option<Level> {
        LEVELS[self.0.load(Ordering::SeqCst)]
    }
}

/// The filter of all log lines.
pub(super) struct AdjustableFilter {
    configured: EnvFilter,
    level: TemporaryLevel,
}

impl AdjustableFilter {
    pub(super) fn new(configured: EnvFilter, level: TemporaryLevel) -> AdjustableFilter {
        AdjustableFilter { configured, level }
    }

    /// Returns whether the temporary level enables a line, or `None` if it does not apply.
    fn verdict(&self, metadata: &Metadata<'_>) -> Option<bool> {
        let level = self.level.get().filter(|_| is_own(metadata))?;
        Some(*metadata.level() <= level)
    }
}

impl<S: Subscriber> Layer<S> for AdjustableFilter {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        match self.verdict(metadata) {
            // A cached verdict could outlast a level that ends during this registration.
            Some(_) => Interest::sometimes(),
            None => Layer::<S>::register_callsite(&self.configured, metadata),
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>, context: Context<'_, S>) -> bool {
        self.verdict(metadata).unwrap_or_else(|| self.configured.enabled(metadata, context))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let temporary = LevelFilter::from(self.level.get());
        self.configured.max_level_hint().map(|configured| configured.max(temporary))
    }

    // The configured filter may select by span.

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        self.configured.on_new_span(attributes, id, context);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.configured.on_record(id, values, context);
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        self.configured.on_enter(id, context);
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        self.configured.on_exit(id, context);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        self.configured.on_close(id, context);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Mutex, OnceLock};

    use tracing::subscriber::NoSubscriber;
    use tracing::{Dispatch, Event};
    use tracing_subscriber::Registry;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Must precede a change of the level. While a process has at most one subscriber, `tracing`
    /// asks only the calling thread's, which would disable the statements of concurrent tests.
    pub(in crate::logging) fn protect_other_tests() {
        static IDLE: OnceLock<[Dispatch; 2]> = OnceLock::new();
        IDLE.get_or_init(|| [(); 2].map(|()| Dispatch::new(NoSubscriber::default())));
    }

    /// Collects the target and level of each line.
    #[derive(Clone, Default)]
    struct Seen(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Seen {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let metadata = event.metadata();
            self.0.lock().unwrap().push(format!("{} {}", metadata.target(), metadata.level()));
        }
    }

    fn filter(level: &TemporaryLevel) -> AdjustableFilter {
        AdjustableFilter::new(EnvFilter::new("info,coracle_raft=warn"), level.clone())
    }

    #[test]
    fn a_temporary_level_spares_libraries_and_the_audit_log() {
        protect_other_tests();
        let (level, seen) = (TemporaryLevel::default(), Seen::default());
        let subscriber = Registry::default().with(filter(&level)).with(seen.clone());
        let logged_at = |temporary| {
            level.set(temporary);
            tracing::info!(target: "coracle_server", "");
            tracing::trace!(target: "coracle_raft", "");
            tracing::debug!(target: "openraft", "");
            tracing::trace!(target: "h2", "");
            tracing::info!(target: AUDIT_TARGET, "");
            std::mem::take(&mut *seen.0.lock().unwrap())
        };
        tracing::subscriber::with_default(subscriber, || {
            let (info, audit) = ("coracle_server INFO", "coracle::audit INFO");
            assert_eq!(logged_at(None), [info, audit]);
            assert_eq!(logged_at(Some(Level::TRACE)), [info, "coracle_raft TRACE", audit]);
            assert_eq!(logged_at(Some(Level::ERROR)), [audit]);
            assert_eq!(logged_at(None), [info, audit]);
        });
    }

    #[test]
    fn the_highest_enabled_level_rises_only_meanwhile() {
        protect_other_tests();
        let level = TemporaryLevel::default();
        let highest = |temporary| {
            level.set(temporary);
            Layer::<Registry>::max_level_hint(&filter(&level))
        };
        assert_eq!(highest(Some(Level::DEBUG)), Some(LevelFilter::DEBUG));
        assert_eq!(highest(Some(Level::ERROR)), Some(LevelFilter::INFO));
        assert_eq!(highest(None), Some(LevelFilter::INFO));
    }
}
