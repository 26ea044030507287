//! Records the spans of sampled requests. On a node that exports none, each function only checks
//! that, and the caller's context travels on unchanged.

use std::sync::Arc;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::ShardId;
use coracle_proto::trace_context::TraceContext;
use coracle_raft::group::Written;
use coracle_server_base::spans::{Tracer, Work};
use tokio::time::Instant;

use super::Router;
use crate::call::context::Origin;
use crate::call::trace::RequestTrace;

/// The place of a request in its trace.
#[derive(Clone, Copy)]
pub(crate) struct RequestSpan {
    /// The parent of the request's steps, here and on other nodes.
    pub(crate) context: Option<TraceContext>,
    parent: Option<[u8; 8]>,
}

impl Router {
    /// Starts to record spans. Later calls have no effect.
    pub fn trace_with(&self, tracer: Arc<Tracer>) {
        self.tracer.get_or_init(|| tracer);
    }

    /// Decides whether an authorized request is traced.
    #[inline]
    pub(crate) fn begin_span(&self, parent: Option<TraceContext>, origin: Origin) -> RequestSpan {
        let Some(tracer) = self.tracer.get() else {
            return RequestSpan { context: parent, parent: None };
        };
        let context = tracer.begin(parent, origin == Origin::Client);
        RequestSpan { context, parent: parent.map(|parent| parent.span_id) }
    }

    /// Records the span of a request that has just ended.
    #[inline]
    pub(crate) fn end_span(
        &self,
        span: &RequestSpan,
        name: &'static str,
        began: Instant,
        failed: Option<Reason>,
        shard: Option<ShardId>,
    ) {
        if let Some((tracer, context)) = self.sampled(span.context) {
            let work = Work::step(name, shard, began, began.elapsed());
            tracer.record(context, span.parent, Work { is_request: true, failed, ..work });
        }
    }

    /// Returns an empty list of steps, which become spans below `context` if that is sampled.
    #[inline]
    pub(crate) fn new_trace(&self, context: Option<TraceContext>) -> RequestTrace {
        RequestTrace::new(self.sampled(context).map(|(tracer, it)| (tracer.clone(), it)))
    }

    /// Records the steps of a write that was just applied, and asks the replicas for theirs.
    #[inline]
    pub(crate) fn trace_write(
        &self,
        context: Option<TraceContext>,
        shard: ShardId,
        written: &Written,
    ) {
        let Some((tracer, parent)) = self.sampled(context) else { return };
        let (proposed, index) = (Instant::now() - written.replicated, written.reply.index);
        let queue = Work::step("queue", Some(shard), proposed - written.queued, written.queued);
        tracer.record_child(parent, queue);
        let replicate = Work::step("replicate", Some(shard), proposed, written.replicated);
        let replicate = tracer.record_child(parent, Work { index: Some(index), ..replicate });
        // A retry's index is that of an earlier entry, perhaps of another shard.
        if !written.reply.duplicate {
            tracer.trace_entry(replicate, shard, index);
        }
    }

    #[inline]
    fn sampled(&self, context: Option<TraceContext>) -> Option<(&Arc<Tracer>, TraceContext)> {
        let context = context.filter(|context| context.sampled)?;
        Some((self.tracer.get()?, context))
    }
}
