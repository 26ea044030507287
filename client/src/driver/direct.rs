//! Sends a linearizable get straight to its shard's known leader, without the state of a retry
//! loop. Nearly all gets end here. One that fails or is slow becomes the first attempt of a
//! [`RetryLoop`], so both paths have the same timeouts, retries and errors.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::{Instant, timeout_at};

use super::{Call, Driver, RetryLoop};
use crate::error::Error;
use crate::pipeline::InFlight;
use crate::route::Route;
use crate::stats::Counters;
use crate::topology::NodeId;

/// Wait after which a get moves to the retry loop, which also watches for a new leader. Far longer
/// than a healthy get, and far shorter than an election.
const DIRECT_WAIT_MAX: Duration = Duration::from_millis(50);

/// A get whose first attempt is in flight.
pub(crate) struct DirectGet {
    route: Route,
    node: NodeId,
    began: Instant,
    /// Time allowed for the attempt.
    limit: Duration,
    in_flight: InFlight,
}

impl Driver {
    /// Sends a linearizable get. Returns `None`, and has sent nothing, if the call has to wait for
    /// anything or to choose a node, or if the client has spans or a near cache.
    pub(crate) fn send_direct(
        &self,
        keyspace: &str,
        key: &Bytes,
        timeout: Option<Duration>,
    ) -> Option<DirectGet> {
        let (settings, watcher) = (&self.settings, &self.watcher);
        if settings.trace.is_some() || self.cache.is_some() || self.is_closed() {
            return None;
        }
        let (table, distance) = (watcher.routes.borrow_table(), &watcher.distance);
        let timeout = timeout.unwrap_or_else(|| {
            table.stretch(settings.operation_timeout, distance.operation_round_trips)
        });
        let limit =
            table.stretch(settings.attempt_timeout, distance.attempt_round_trips).min(timeout);
        let route = table.route(keyspace, key).ok()?;
        let node = route.leader.node?;
        let pipeline = watcher.pool.get(table.address(node)?)?;
        if limit.is_zero() || !pipeline.connection().is_usable() {
            return None;
        }
        let began = Instant::now();
        let slot = pipeline.limiter().try_acquire_at(Some(route.shard), began)?;
        watcher.budget(Some(route.ring)).credit_call();
        Counters::add(&self.counters.calls);
        Counters::add(&self.counters.requests);
        watcher.idleness.record_call(began);
        let get = Operation::Get(v1::GetRequest {
            keyspace: keyspace.to_owned(),
            key: key.clone(),
            read: None,
            route: Some(v1::Route { shard: route.shard.0, shard_epoch: route.epoch }),
        });
        let in_flight = pipeline.submit(slot, get, (began, limit), None);
        Some(DirectGet { route, node, began, limit, in_flight })
    }

    /// Waits briefly for the response. After `None`, [`Driver::resume`] must finish the call.
    pub(crate) async fn await_direct(&self, get: &mut DirectGet) -> Option<v1::GetResponse> {
        let until = get.began + get.limit.min(DIRECT_WAIT_MAX);
        let (response, received_at) = timeout_at(until, get.in_flight.got()).await.ok()??;
        self.selector.record(get.node, received_at - get.began, received_at);
        if let Some(served) = &response.served {
            let version = response.entry.as_ref().map_or(0, |entry| entry.version);
            let era = get.in_flight.pipeline().connection().era();
            self.watcher.observe_in(era, || self.observe_served(served, version));
        }
        Some(response)
    }

    /// Runs `call` to completion, with `get` as its first attempt.
    pub(crate) async fn resume(&self, call: Call, get: DirectGet) -> Result<Answer, Error> {
        let DirectGet { route, node, began, in_flight, .. } = get;
        let mut retry_loop = RetryLoop::new(self, call, began);
        (retry_loop.attempts.count, retry_loop.attempts.ring) = (1, Some(route.ring));
        let failed = {
            let pipeline = in_flight.pipeline().clone();
            retry_loop.attempts.refusals.begin_attempt(pipeline.connection().generation());
            let result =
                retry_loop.await_answer(Some(&route), node, &pipeline, in_flight, began).await;
            retry_loop.lengthen_if_slow(&pipeline, began, &result);
            match retry_loop.end_attempt(&route, node, &pipeline, began, result) {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            }
        };
        retry_loop.handle_failure(&route, failed).await?;
        retry_loop.run().await
    }
}
