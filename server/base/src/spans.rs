//! Decides which requests a node traces, and queues their spans for an exporter.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_proto::peer::TracedEntry;
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::trace_context::TraceContext;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::metrics::Metrics;

/// Spans that wait for the exporter: about a second's at the highest rate. Further ones are dropped,
/// so that a dead collector delays no request.
pub const SPANS_MAX: usize = 2_048;
/// Requests traced per second, so that callers cannot spend the node's time on spans. Further ones
/// are served without.
const REQUESTS_MAX: u32 = 200;

/// The rule by which a node samples its clients' requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampler {
    /// Whether the caller decides, if it sends a context.
    pub follows_parent: bool,
    /// The share of the other requests, from 0 to 1.
    pub ratio: f64,
}

/// A finished span. No field can hold a key, a value, a principal or an error's message.
#[derive(Clone, Debug)]
pub struct Span {
    /// Its ids.
    pub context: TraceContext,
    /// Its parent's id; `None` if the trace began on this node.
    pub parent: Option<[u8; 8]>,
    /// The node that recorded it.
    pub node: NodeId,
    /// What was done.
    pub work: Work,
}

/// The content of a span.
#[derive(Clone, Debug)]
pub struct Work {
    /// A request's operation, such as `put`, or a step, such as `replicate`.
    pub name: &'static str,
    /// Whether this is a whole request, and not one of its steps.
    pub is_request: bool,
    /// Its start.
    pub began: Instant,
    /// Its duration.
    pub took: Duration,
    /// The shard, if one was reached.
    pub shard: Option<ShardId>,
    /// The index of a write's log entry.
    pub index: Option<u64>,
    /// The node to which a request was forwarded.
    pub peer: Option<NodeId>,
    /// Why a request failed.
    pub failed: Option<Reason>,
}

impl Work {
    /// Describes a step of a request.
    pub fn step(
        name: &'static str,
        shard: Option<ShardId>,
        began: Instant,
        took: Duration,
    ) -> Work {
        Work { name, is_request: false, began, took, shard, index: None, peer: None, failed: None }
    }
}

/// The exporter's end of a node's spans.
pub struct SpanQueue {
    /// The spans, in the order in which they were recorded.
    pub spans: mpsc::Receiver<Span>,
    /// Counts spans that will never reach the collector.
    pub dropped: Counter,
}

/// Creates the queue of a node's spans.
pub fn queue(metrics: &Metrics) -> (mpsc::Sender<Span>, SpanQueue) {
    let (sink, spans) = mpsc::channel(SPANS_MAX);
    (sink, SpanQueue { spans, dropped: metrics.trace_spans_dropped.clone() })
}

/// Samples and records the spans of one node. Never blocks.
pub struct Tracer {
    node: NodeId,
    sampler: Sampler,
    /// State of the generator of ids.
    random: AtomicU64,
    /// Start of the current second, and the requests traced in it.
    window: Mutex<(Instant, u32)>,
    sink: mpsc::Sender<Span>,
    entries: mpsc::Sender<TracedEntry>,
    dropped: Counter,
}

impl Tracer {
    /// Creates a tracer, and the receiver of the entries that it wants replicas to trace.
    pub fn new(
        node: NodeId,
        sampler: Sampler,
        seed: u64,
        sink: mpsc::Sender<Span>,
        metrics: &Metrics,
    ) -> (Tracer, mpsc::Receiver<TracedEntry>) {
        let (entries, receiver) = mpsc::channel(REQUESTS_MAX as usize);
        let (random, window) = (AtomicU64::new(seed), Mutex::new((Instant::now(), 0)));
        let dropped = metrics.trace_spans_dropped.clone();
        (Tracer { node, sampler, random, window, sink, entries, dropped }, receiver)
    }

    /// Returns the context for a request's work: a new, sampled one if the request gets a span, and
    /// otherwise the parent's as not sampled. The sampler judges only the requests of clients.
    pub fn begin(&self, parent: Option<TraceContext>, is_client: bool) -> Option<TraceContext> {
        let Sampler { follows_parent, ratio } = self.sampler;
        let trace_id = match parent {
            Some(parent) if follows_parent || !is_client => {
                parent.sampled.then_some(parent.trace_id)
            }
            _ if !is_client || ratio == 0.0 => None,
            _ => {
                let new_id = || (u128::from(self.draw()) << 64) | u128::from(self.draw());
                let id = parent.map_or_else(new_id, |it| u128::from_be_bytes(it.trace_id));
                // The id decides, so that all nodes and all retries agree.
                ((id as u64 as f64) <= ratio * u64::MAX as f64).then_some(id.to_be_bytes())
            }
        };
        match trace_id.filter(|_| self.admits_request()) {
            Some(trace_id) => Some(self.new_span(trace_id)),
            None => parent.map(|parent| TraceContext { sampled: false, ..parent }),
        }
    }

    /// Records a span whose ids came from [`Tracer::begin`].
    pub fn record(&self, context: TraceContext, parent: Option<[u8; 8]>, work: Work) {
        if self.sink.try_send(Span { context, parent, node: self.node, work }).is_err() {
            self.count_dropped();
        }
    }

    /// Records a span below `parent`, and returns its context.
    pub fn record_child(&self, parent: TraceContext, work: Work) -> TraceContext {
        let context = self.new_span(parent.trace_id);
        self.record(context, Some(parent.span_id), work);
        context
    }

    /// Has all replicas record their work on a committed entry below `parent`.
    pub fn trace_entry(&self, parent: TraceContext, shard: ShardId, index: u64) {
        let entry = TracedEntry { shard: shard.0, index, trace_context: parent.encode() };
        if self.entries.try_send(entry).is_err() {
            self.count_dropped();
        }
    }

    fn count_dropped(&self) {
        self.dropped.inc();
    }

    fn admits_request(&self) -> bool {
        let (now, mut window) = (Instant::now(), self.window.lock());
        if now.saturating_duration_since(window.0) >= Duration::from_secs(1) {
            *window = (now, 0);
        }
        if window.1 == REQUESTS_MAX {
            self.count_dropped();
            return false;
        }
        window.1 += 1;
        true
    }

    fn new_span(&self, trace_id: [u8; 16]) -> TraceContext {
        TraceContext { trace_id, span_id: self.draw().to_be_bytes(), sampled: true }
    }

    /// Returns a number other than 0. SplitMix64 needs no lock, and every request may draw.
    fn draw(&self) -> u64 {
        let mut bits = self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: TraceContext = TraceContext { trace_id: [1; 16], span_id: [2; 8], sampled: true };

    fn tracer(follows_parent: bool, ratio: f64) -> (Tracer, SpanQueue) {
        let metrics = Metrics::new(&crate::metrics::Build::default());
        let (sink, queue) = queue(&metrics);
        (Tracer::new(NodeId(1), Sampler { follows_parent, ratio }, 7, sink, &metrics).0, queue)
    }

    fn samples(tracer: &Tracer, parent: Option<TraceContext>, is_client: bool) -> bool {
        tracer.begin(parent, is_client).is_some_and(|context| context.sampled)
    }

    #[test]
    fn the_sampler_judges_only_clients() {
        let unsampled = Some(TraceContext { sampled: false, ..PARENT });
        let (by_parent, _) = tracer(true, 0.0);
        assert!(samples(&by_parent, Some(PARENT), true) && !samples(&by_parent, None, true));
        assert_eq!(by_parent.begin(unsampled, true), unsampled);
        let (always, _) = tracer(false, 1.0);
        assert!(samples(&always, None, true) && samples(&always, unsampled, true));
        assert!(!samples(&always, None, false) && !samples(&always, unsampled, false));
        let (never, _) = tracer(false, 0.0);
        assert_eq!(never.begin(Some(PARENT), true), unsampled);
        let (some, _) = tracer(true, 0.01);
        let sampled = (0..10_000).filter(|_| samples(&some, None, true)).count();
        assert!((50..150).contains(&sampled), "{sampled}");
    }

    #[test]
    fn requests_and_spans_beyond_the_limits_are_counted() {
        let (tracer, queue) = tracer(true, 0.0);
        // A window that starts in the future cannot end during the test.
        tracer.window.lock().0 += Duration::from_secs(3_600);
        let sampled = (0..REQUESTS_MAX + 3).filter(|_| samples(&tracer, Some(PARENT), true));
        assert_eq!((sampled.count(), queue.dropped.get()), (REQUESTS_MAX as usize, 3));
        for _ in 0..SPANS_MAX + 2 {
            tracer.record_child(PARENT, Work::step("read", None, Instant::now(), Duration::ZERO));
        }
        assert_eq!((queue.spans.len(), queue.dropped.get()), (SPANS_MAX, 5));
    }
}
