//! Builds a node's features, and names the one that serves an operation.

use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::call::context::{Origin, RequestContext};
use crate::call::{Call, Respond};
use crate::commit::Commits;
use crate::delete_range::shard::RangeDeletes;
use crate::feed::peers::FeedPeers;
use crate::get::Gets;
use crate::holds::Holds;
use crate::import::Imports;
use crate::queue::Queues;
use crate::route::feature::AnyFeature;
use crate::route::{Router, RouterParts};
use crate::scan::shard::{Fixes, Pages};
use crate::write::Writes;

/// The router of a node, and those of its features that have a state.
pub struct Features {
    /// The way to all shards.
    pub router: Arc<Router>,
    gets: Arc<Gets>,
    /// The readers of old versions.
    pub holds: Arc<Holds>,
    /// Batches over several entities.
    pub commits: Arc<Commits>,
    /// Tasks and their workers.
    pub queues: Queues,
    /// The change logs of all shards.
    pub feed: Arc<FeedPeers>,
}

impl Features {
    /// Creates them. Without `starts_logs`, this node starts no change log and refuses watches.
    pub fn new(parts: RouterParts, starts_logs: bool) -> Arc<Features> {
        let holds = Arc::new(Holds::default());
        let named = holds.clone();
        let explain = move |router: &Router, fault, id| named.name_holders(router, fault, id);
        let router = Router::new(parts, Box::new(explain));
        let gets = Gets::new(router.clone());
        Arc::new(Features {
            commits: Commits::new(router.clone()),
            queues: Queues::new(router.clone(), gets.clone()),
            feed: FeedPeers::new(router.clone(), holds.clone(), starts_logs),
            router,
            gets,
            holds,
        })
    }

    /// Serves an operation that is admitted, or is this node's own.
    pub fn execute<'a>(
        &'a self,
        operation: &'a mut Operation,
        ctx: &'a RequestContext,
    ) -> BoxFuture<'a, Result<Answer, Fault>> {
        Box::pin(async move {
            let feature: &dyn AnyFeature = match &*operation {
                Operation::Get(_) | Operation::BatchGet(_) => {
                    return self.gets.execute(operation, ctx).await;
                }
                Operation::Queue(call) if call.is_wait() => {
                    return self.queues.await_task(operation, ctx).await;
                }
                Operation::Put(_) | Operation::Delete(_) | Operation::Write(_) => &Writes,
                Operation::Scan(_) => &Pages,
                Operation::FixVersion(_) => &Fixes,
                Operation::PinVersion(_) => &*self.holds,
                Operation::DeleteRange(_) => &RangeDeletes,
                Operation::Commit(_) | Operation::Step(_) => &*self.commits,
                Operation::Queue(_) => &self.queues,
                Operation::ImportArc(_) => &Imports,
            };
            let answer = self.router.execute_in_place(feature, operation, ctx).await?;
            // A list takes its next page at once, and then on a stream that holds the version.
            let is_list = matches!(operation, Operation::Scan(scan) if scan.ignores_version);
            if let (Answer::Scan(page), Origin::Client, false) = (&answer, ctx.origin, is_list) {
                self.holds.scans.record_page(page);
            }
            Ok(answer)
        })
    }

    /// Serves an admitted run: together as far as its feature can, and the rest alone meanwhile.
    pub(crate) async fn serve_run(&self, run: &mut [Call], respond: Respond<'_>) {
        let is_write = matches!(
            run.first().map(|call| &call.operation),
            Some(Operation::Put(_) | Operation::Delete(_) | Operation::Write(_))
        );
        let mut rest: Vec<&mut Call> = run.iter_mut().collect();
        if is_write && let Some(shared) = Writes::share(&self.router, &mut rest) {
            join(shared.serve(respond), self.serve_alone(rest, respond)).await;
        } else if let Some(shared) = self.gets.share(&mut rest) {
            let together = async { self.serve_alone(shared.serve(respond).await, respond).await };
            join(together, self.serve_alone(rest, respond)).await;
        } else {
            self.serve_alone(rest, respond).await;
        }
    }

    async fn serve_alone(&self, mut calls: Vec<&mut Call>, respond: Respond<'_>) {
        if calls.len() > 1 {
            let mut serving = FuturesUnordered::new();
            for call in calls {
                serving.push(self.serve_one(call, respond));
            }
            while serving.next().await.is_some() {}
        } else if let Some(call) = calls.pop() {
            self.serve_one(call, respond).await;
        }
    }

    async fn serve_one(&self, call: &mut Call, respond: Respond<'_>) {
        respond(vec![(call.index, self.execute(&mut call.operation, &call.ctx).await)]);
    }
}
