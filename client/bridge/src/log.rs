//! Writes the Rust client's warnings to standard error. The engine's thread must not call the
//! language, so it cannot use that language's logging.

use std::fmt::{self, Write as _};
use std::io::Write as _;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// The environment variable with the level: `off`, `warn` (the default), `info` or `debug`.
const LEVEL_VARIABLE: &str = "CORACLE_CLIENT_LOG";

/// Starts logging, unless it has begun. A native module has its own copy of `tracing`, so this
/// affects no other library.
pub(crate) fn install() {
    let level = std::env::var(LEVEL_VARIABLE).ok().filter(|level| !level.is_empty());
    let level = level.and_then(|level| level.parse().ok()).unwrap_or(LevelFilter::WARN);
    if !tracing::dispatcher::has_been_set() {
        drop(tracing::subscriber::set_global_default(StandardError(level)));
    }
}

/// A subscriber to the client's events up to a level. It ignores spans.
struct StandardError(LevelFilter);

/// The text of one event.
struct Line(String);

impl Subscriber for StandardError {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= self.0
            && metadata.target().starts_with("coracle")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.0)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(format!("coracle {}:", event.metadata().level()));
        event.record(&mut line);
        line.0.push('\n');
        // A daemon may have closed standard error.
        drop(std::io::stderr().write_all(line.0.as_bytes()));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
