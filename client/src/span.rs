//! Opens the span of a call, by OpenTelemetry's conventions for databases. It never holds a key, a
//! value or an error's message.

use std::fmt;
use std::sync::Arc;

use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::queue_request::Kind;
use parking_lot::Mutex;
use tracing::field::Empty;

/// See `Builder::trace_context`.
#[derive(Clone)]
pub(crate) struct ContextSource(pub(crate) Arc<dyn Fn() -> Option<TraceContext> + Send + Sync>);

/// The span around all attempts of a call. It ends when dropped.
pub(crate) struct CallSpan {
    span: tracing::Span,
    /// What the nodes get as their parent.
    context: Option<TraceContext>,
    /// The address of the latest attempt.
    address: Mutex<String>,
}

impl ContextSource {
    /// Opens the span of a pipelined operation.
    pub(crate) fn begin_operation(&self, operation: &Operation, keyspace: &str) -> Box<CallSpan> {
        let (name, items) = match operation {
            Operation::Get(_) => ("get", 1),
            Operation::Put(_) => ("put", 1),
            Operation::Delete(_) => ("delete", 1),
            Operation::BatchGet(it) => ("batch_get", it.keys.len()),
            Operation::Write(it) => ("write", it.operations.len()),
            Operation::Commit(it) => ("commit", it.items.len()),
            Operation::DeleteRange(_) => ("delete_range", 1),
            Operation::Scan(_) => ("scan", 1),
            Operation::Queue(it) => match it.kind {
                Some(Kind::Take(_)) => ("take", 1),
                Some(Kind::Extend(_)) => ("extend", 1),
                Some(Kind::Finish(_)) => ("finish", 1),
                Some(Kind::Fail(_)) => ("fail", 1),
                Some(Kind::Wait(_)) | None => ("wait", 1),
            },
            _ => ("request", 1),
        };
        self.begin(name, keyspace, items)
    }

    pub(crate) fn begin(&self, operation: &str, keyspace: &str, items: usize) -> Box<CallSpan> {
        let span = tracing::info_span!(
            "coracle",
            "otel.name" = %format_args!("{operation} {keyspace}"),
            "otel.kind" = "client",
            "otel.status_code" = Empty,
            "db.system.name" = "coracle",
            "db.namespace" = keyspace,
            "db.operation.name" = operation,
            "db.operation.batch.size" = (items > 1).then_some(items as i64),
            "db.response.status_code" = Empty,
            "error.type" = Empty,
            "server.address" = Empty,
            "server.port" = Empty,
        );
        let context = span.in_scope(|| (self.0)());
        Box::new(CallSpan { span, context, address: Mutex::default() })
    }
}

impl fmt::Debug for ContextSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContextSource")
    }
}

impl CallSpan {
    /// Notes an attempt's node, and returns the context to send to it.
    pub(crate) fn attempt(&self, address: &str) -> Option<TraceContext> {
        if !self.span.is_disabled() {
            address.clone_into(&mut *self.address.lock());
        }
        self.context
    }

    /// Marks the call as failed with a node's `reason`, or else with `kind`.
    pub(crate) fn fail(&self, reason: Option<&str>, kind: &str) {
        self.span.record("otel.status_code", "error");
        self.span.record("error.type", reason.unwrap_or(kind));
        self.span.record("db.response.status_code", reason);
    }
}

impl Drop for CallSpan {
    fn drop(&mut self) {
        if let Some((host, port)) = self.address.get_mut().rsplit_once(':') {
            self.span.record("server.address", host.trim_matches(['[', ']']));
            self.span.record("server.port", port.parse::<i64>().ok());
        }
    }
}
