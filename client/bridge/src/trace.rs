//! Carries the ids of a call's span to the Rust client. The span itself belongs to the caller's
//! language.

use coracle_client::TraceContext;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;

use crate::call::{Action, Call, Kind};

/// The calls by name that have a span, and their operations. Node.js repeats them in `tracing.js`.
const NAMED: &[(&str, &str)] = &[
    ("cachedGet", "get"),
    ("getAndPut", "put"),
    ("getAndDelete", "delete"),
    ("incrementWithin", "write"),
    ("tryIncrement", "write"),
    ("snapshot", "snapshot"),
    ("enqueue", "enqueue"),
];

tokio::task_local! {
    /// The span of the call that this task runs.
    pub(crate) static TRACE: Option<TraceContext>;
}

/// Returns the span of the running call. Background tasks have none.
pub(crate) fn current() -> Option<TraceContext> {
    TRACE.try_with(|trace| *trace).ok().flatten()
}

impl Call {
    /// Returns the operation that names the call's span, and its number of items. `None` if the
    /// call gets no span.
    pub fn traced_as(&self) -> Option<(&'static str, usize)> {
        Some(match &self.kind {
            Kind::Get(..) => ("get", 1),
            Kind::MultiGet(keys, _) | Kind::ReadIn(_, keys) => ("batch_get", keys.len()),
            Kind::Write(operation) => match operation.action {
                Action::Put { .. } | Action::PutKeepTtl { .. } => ("put", 1),
                Action::Delete => ("delete", 1),
                _ => ("write", 1),
            },
            Kind::Batch(operations) => ("batch", operations.len()),
            Kind::ScanPage(_) | Kind::List(..) | Kind::ScanIn(..) => ("scan", 1),
            Kind::DeleteRange(_) => ("delete_range", 1),
            Kind::Finish { .. } => ("commit", 1),
            Kind::Named(named) => (NAMED.iter().find(|it| it.0 == named.call)?.1, 1),
            _ => return None,
        })
    }

    /// Returns the keyspace that names the call's span.
    pub fn traced_keyspace(&self) -> &str {
        match &self.kind {
            Kind::Named(named) if named.call == "enqueue" => QUEUES,
            _ => self.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE_NAME),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::named::Named;

    #[test]
    fn a_small_operation_has_a_span_and_a_stream_has_none() {
        let traced = |call: &str| {
            let kind = Kind::Named(Named { call: call.to_owned(), arguments: Vec::new() });
            Call { keyspace: None, timeout: None, trace: None, kind }.traced_as()
        };
        assert_eq!(["getAndPut", "watch", "next"].map(traced), [Some(("put", 1)), None, None]);
    }
}
