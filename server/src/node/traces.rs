//! Turns on a node's spans, tells the members of a shard about its sampled entries, and records the
//! spans of the local replicas.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::TracedEntry;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::ShardId;
use coracle_proto::trace_context::TraceContext;
use coracle_raft::host::Host;
use coracle_raft::observer::EntryWork;
use coracle_server_base::spans::{self, Sampler, Span, SpanQueue, Tracer, Work};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Node;
use super::context::NodeContext;
use crate::transport::Target;

/// Time for a replica to sync and apply a sampled entry. After it, unfinished work gets no span.
const ENTRY_WAIT: Duration = Duration::from_secs(10);
/// Interval of the search for finished entries, in which a busy node forgets none of them.
const POLL: Duration = Duration::from_millis(100);
/// Timeout of a command to a member.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
/// Commands in flight to all members, which keeps room for the controller's. Beyond it, a member
/// is not told.
const COMMANDS_MAX: usize = 128;

impl Node {
    /// Starts to record spans, and returns their queue. Call it at most once.
    pub fn trace(&self, sampler: Sampler) -> SpanQueue {
        let (ctx, (sink, queue)) = (self.ctx.clone(), spans::queue(&self.ctx.metrics));
        ctx.entry_times.enable();
        let task = async move {
            ctx.stop.run_until_cancelled(run(&ctx, sampler, sink)).await;
        };
        self.ctx.parts.exec.spawn("traces", Box::pin(task));
        queue
    }
}

impl NodeContext {
    /// Has the spans of a sampled entry recorded, if this node exports any.
    pub(super) fn want_spans(&self, asked_at: Instant, entry: TracedEntry) {
        if !self.entry_times.want(asked_at, entry) {
            self.metrics.trace_spans_dropped.inc();
        }
    }
}

async fn run(ctx: &NodeContext, sampler: Sampler, sink: mpsc::Sender<Span>) {
    let member = ctx.wait_for_member().await;
    let (own, seed) = (member.router.node(), ctx.draw("span ids"));
    let (tracer, mut sampled) = Tracer::new(own, sampler, seed, sink, &ctx.metrics);
    let tracer = Arc::new(tracer);
    member.router.trace_with(tracer.clone());
    let (mut commands, mut poll) = (FuturesUnordered::new(), interval(POLL));
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            // A lost command only costs spans.
            Some(_) = commands.next() => {}
            _ = poll.tick() => record_finished(ctx, &member.host, &tracer),
            Some(entry) = sampled.recv() => {
                let Some(group) = member.host.group(ShardId(entry.shard)) else { continue };
                for node in group.status().members.values().map(|it| it.node) {
                    if node == own {
                        ctx.want_spans(Instant::now(), entry.clone());
                    } else if commands.len() < COMMANDS_MAX {
                        let (to, command) = (Target::Node(node), Kind::TracedEntry(entry.clone()));
                        commands.push(ctx.transport.command(to, command, COMMAND_TIMEOUT));
                    } else {
                        ctx.metrics.trace_spans_dropped.inc();
                    }
                }
            }
        }
    }
}

/// Records the spans of the wanted entries that are synced and applied, or whose time is up.
fn record_finished(ctx: &NodeContext, host: &Host, tracer: &Tracer) {
    for (asked_at, entry) in ctx.entry_times.take_wanted() {
        let (shard, index) = (ShardId(entry.shard), entry.index);
        let Some(parent) = TraceContext::decode(&entry.trace_context) else { continue };
        let Some(group) = host.group(shard) else { continue };
        let found = [("log sync", EntryWork::Sync), ("apply", EntryWork::Apply)]
            .map(|(name, work)| (name, ctx.entry_times.find(group.replica(), work, index)));
        if found.iter().any(|(_, times)| times.is_none()) && asked_at.elapsed() < ENTRY_WAIT {
            ctx.want_spans(asked_at, entry);
            continue;
        }
        for (name, times) in found {
            let Some((began, took)) = times else {
                ctx.metrics.trace_spans_dropped.inc();
                continue;
            };
            let work = Work::step(name, Some(shard), began, took);
            tracer.record_child(parent, Work { index: Some(index), ..work });
        }
    }
}
