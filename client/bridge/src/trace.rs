//! Carries the ids of a call's span to the Rust client. The span itself belongs to the caller's
//! language.

use coracle_client::TraceContext;

use crate::call::{Action, Call, Kind};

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
                Action::Put { .. } => ("put", 1),
                Action::Delete => ("delete", 1),
                _ => ("write", 1),
            },
            Kind::Batch(operations) => ("batch", operations.len()),
            Kind::ScanPage(_) | Kind::ScanIn(..) => ("scan", 1),
            Kind::DeleteRange(_) => ("delete_range", 1),
            Kind::Finish { .. } => ("commit", 1),
            _ => return None,
        })
    }
}
