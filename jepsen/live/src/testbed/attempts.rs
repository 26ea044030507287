//! Collects each request's failed attempts from the client's debug events, those whose message ends
//! in "failed".

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber, span};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

/// Tracing target of the span around each request. The span carries the request's number.
const TARGET: &str = "coracle_jepsen::request";

/// A failed attempt.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    /// Time of the failure.
    pub(super) at: Instant,
    /// The event's fields: the failure and the client's next step.
    pub(super) details: String,
}

/// Failed attempts by request number.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts(Arc<Mutex<BTreeMap<u64, Vec<Attempt>>>>);

struct Number(u64);

impl Attempts {
    /// Returns the attempts of all clients of this process. The first call installs the global
    /// subscriber.
    pub(super) fn of_process() -> Result<Attempts, String> {
        static SUBSCRIBED: OnceLock<Result<Attempts, String>> = OnceLock::new();
        SUBSCRIBED.get_or_init(Attempts::subscribe).clone()
    }

    fn subscribe() -> Result<Attempts, String> {
        let attempts = Attempts::default();
        let only = Targets::new()
            .with_target("coracle_client", Level::DEBUG)
            .with_target(TARGET, Level::INFO);
        let subscriber = tracing_subscriber::registry().with(attempts.clone().with_filter(only));
        tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())?;
        Ok(attempts)
    }

    /// Creates the span in which to run a request.
    pub(super) fn span(number: u64) -> tracing::Span {
        tracing::info_span!(target: TARGET, "request", number)
    }

    /// Removes and returns the failed attempts of a request.
    pub(super) fn take(&self, number: u64) -> Vec<Attempt> {
        self.0.lock().remove(&number).unwrap_or_default()
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Attempts {
    fn on_new_span(
        &self,
        attributes: &span::Attributes<'_>,
        id: &span::Id,
        context: Context<'_, S>,
    ) {
        let mut details = EventFields::default();
        attributes.record(&mut details);
        if let (Some(number), Some(span)) = (details.number, context.span(id)) {
            span.extensions_mut().insert(Number(number));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut details = EventFields::default();
        event.record(&mut details);
        if !details.message.ends_with("failed") {
            return;
        }
        let scope = context.event_scope(event).into_iter().flatten();
        let number_of = |span: &tracing_subscriber::registry::SpanRef<'_, S>| {
            span.extensions().get::<Number>().map(|number| number.0)
        };
        let number = scope.into_iter().find_map(|span| number_of(&span));
        if let Some(number) = number {
            let attempt = Attempt { at: Instant::now(), details: details.fields };
            self.0.lock().entry(number).or_default().push(attempt);
        }
    }
}

#[derive(Default)]
struct EventFields {
    number: Option<u64>,
    message: String,
    fields: String,
}

impl Visit for EventFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "number" {
            self.number = Some(value);
        }
        self.record_debug(field, &value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            name => {
                let _ = write!(self.fields, "{name}={value:?} ");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_are_recorded_by_request() {
        let attempts = Attempts::default();
        let subscriber = tracing_subscriber::registry().with(attempts.clone());
        tracing::subscriber::with_default(subscriber, || {
            let one = Attempts::span(1);
            one.in_scope(|| {
                tracing::debug!(target: "coracle_client", node = 3, "attempt failed");
                tracing::debug!(target: "coracle_client", "page of a scan failed");
                tracing::debug!(target: "coracle_client", "something else");
            });
            Attempts::span(2).in_scope(|| {});
        });
        let details = attempts.take(1);
        assert_eq!(details.len(), 2);
        assert!(details[0].details.contains("node=3"), "{details:?}");
        assert!(attempts.take(1).is_empty() && attempts.take(2).is_empty());
    }
}
