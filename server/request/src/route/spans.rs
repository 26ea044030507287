//! Records the spans of sampled requests, and logs slow ones. On a node that exports no spans, the
//! caller's context travels on unchanged.

use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardId;
use coracle_proto::trace_context::TraceContext;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::group::Written;
use coracle_server_base::spans::{Tracer, Work};
use tokio::time::Instant;

use super::Router;
use crate::call::context::{Origin, RequestContext};
use crate::call::fields::{first_key, name_of};
use crate::call::trace::RequestTrace;

/// The place of a request in its trace.
#[derive(Clone, Copy)]
pub(crate) struct RequestSpan {
    /// The parent of the request's steps, here and on other nodes.
    pub(crate) context: Option<TraceContext>,
    parent: Option<[u8; 8]>,
}

/// An operation that is being served.
pub(crate) struct Observed {
    /// Its context, under its own span.
    pub(crate) ctx: RequestContext,
    pub(crate) trace: RequestTrace,
    name: &'static str,
    began: Instant,
    /// Logs show only a key's length.
    key_bytes: usize,
    span: RequestSpan,
}

impl Router {
    /// Begins the span and the trace of an operation.
    pub(crate) fn observe(
        &self,
        operation: &Operation,
        ctx: &RequestContext,
        began: Instant,
    ) -> Observed {
        let span = self.begin_span(ctx.trace, ctx.origin);
        Observed {
            ctx: RequestContext { trace: span.context, ..*ctx },
            trace: self.new_trace(span.context),
            name: name_of(operation),
            began,
            key_bytes: first_key(operation).map_or(0, |(_, key)| key.len()),
            span,
        }
    }

    /// Ends an operation's span, and logs it if it was slow.
    pub(crate) fn conclude(&self, observed: &Observed, result: &Result<Answer, Fault>) {
        let Observed { ctx, trace, name, began, key_bytes, span } = observed;
        let reason = result.as_ref().err().map(|fault| fault.reason);
        self.end_span(span, name, *began, reason, trace.shard);
        self.log_if_slow(name, *began, reason, *key_bytes, ctx, trace);
    }

    /// Records and logs the request if it was slow.
    pub(crate) fn log_if_slow(
        &self,
        name: &str,
        began: Instant,
        failed: Option<Reason>,
        key_bytes: usize,
        ctx: &RequestContext,
        trace: &RequestTrace,
    ) {
        let took = began.elapsed();
        if took >= self.parts.slow_threshold {
            self.parts.metrics.slow_requests.inc();
            let trace_id = ctx.trace.map(|context| context.trace_id_hex());
            let mut slow = trace.to_slow(name, took, failed, ctx.origin, self.now_ms());
            slow.trace_id = trace_id.clone().unwrap_or_default();
            self.activity.add_slow(slow);
            let Some(left_out) = self.slow_log.take_line(Instant::now()) else { return };
            let (reason, origin) = (failed.map(|reason| reason.as_str()), ctx.origin);
            tracing::warn!(
                name, ?took, reason, key_bytes, ?origin, steps = %trace, left_out,
                trace_id = trace_id.as_deref(), "slow request"
            );
        }
    }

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
