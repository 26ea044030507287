//! Fixes a version on several shards and checks that they cover the ring. Scans, backups and
//! snapshots use it.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Ring, RingId, Shard};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{ring, v1};
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::shard::Fixes;
use crate::call::context::{Origin, RequestContext};
use crate::call::error::{self, mismatched};
use crate::route::{FAN_OUT_MAX, Router};

/// Attempts while shards keep changing; the last error is then returned.
const ATTEMPTS_MAX: u32 = 8;
/// Backoff unit between attempts: about the time a split takes to reach the shard map.
const BACKOFF: Duration = Duration::from_millis(50);

/// A shard's id and its response.
pub(crate) type ShardVersion = (u64, v1::FixVersionResponse);

/// Sends each request to its shard. Returns the responses in ring order.
pub(crate) async fn fix(
    router: &Arc<Router>,
    requests: Vec<v1::FixVersionRequest>,
    ctx: &RequestContext,
) -> Result<Vec<ShardVersion>, Fault> {
    let send = |request: v1::FixVersionRequest| async move {
        let shard = request.route.map_or(0, |route| route.shard);
        loop {
            match router.execute(&Fixes, Operation::FixVersion(request.clone()), ctx).await {
                Ok(Answer::FixVersion(fixed)) => return Ok((shard, fixed)),
                Ok(_) => return Err(mismatched()),
                Err(fault) if outwaits(&fault, ctx) => tokio::time::sleep(BACKOFF).await,
                Err(fault) => return Err(fault),
            }
        }
    };
    let responses = stream::iter(requests.into_iter().map(send)).buffer_unordered(FAN_OUT_MAX);
    let mut fixed: Vec<ShardVersion> = responses.try_collect().await?;
    fixed.sort_by_key(|(_, fixed)| fixed.start);
    Ok(fixed)
}

/// Returns whether to ask again after a wait for locks. Those of a dead coordinator outlast one
/// wait, and a node's own request has no client that would repeat it.
fn outwaits(fault: &Fault, ctx: &RequestContext) -> bool {
    fault.reason == Reason::KeyLocked && ctx.origin == Origin::Node && ctx.remaining() > BACKOFF
}

/// Sends a request to every shard of a ring. Fails with `STALE_ROUTE` if the reported arcs do not
/// tile it.
pub(crate) async fn fix_on_ring(
    router: &Arc<Router>,
    ring: RingId,
    request: impl Fn(Ring<'_>, &Shard) -> v1::FixVersionRequest,
    ctx: &RequestContext,
) -> Result<Vec<ShardVersion>, Fault> {
    let map = router.current_map()?;
    let ring = map.ring(ring);
    let route = |shard: &Shard| Some(v1::Route { shard: shard.id.0, shard_epoch: 0 });
    let request_for = |shard| v1::FixVersionRequest { route: route(shard), ..request(ring, shard) };
    let fixed = fix(router, ring.shards().iter().map(request_for).collect(), ctx).await?;
    let arcs: Option<Vec<_>> =
        fixed.iter().map(|(_, fixed)| ring::Arc::new(fixed.start, fixed.end)).collect();
    let tiled = arcs.is_some_and(|arcs| ring::check_tiling(arcs).is_ok());
    if !tiled {
        let first = ring.shards().first().map_or(map.meta().id, |shard| shard.id);
        return Err(error::stale_route(Some(&map), first, None));
    }
    Ok(fixed)
}

/// Lets each leader in `rings` fix a version that covers its acknowledged writes, then fixes the
/// highest, and at least `from`, on their other shards. Returns it, and the responses ordered by
/// the starts of their arcs.
pub fn fix_everywhere<'a>(
    router: &'a Arc<Router>,
    rings: &'a [RingId],
    from: u64,
    ctx: &'a RequestContext,
) -> BoxFuture<'a, Result<(u64, Vec<ShardVersion>), Fault>> {
    Box::pin(fix_everywhere_unboxed(router, rings, from, ctx))
}

async fn fix_everywhere_unboxed(
    router: &Arc<Router>,
    rings: &[RingId],
    from: u64,
    ctx: &RequestContext,
) -> Result<(u64, Vec<ShardVersion>), Fault> {
    let mut rounds = Vec::new();
    for ring in rings {
        rounds.push(fix_on_ring(router, *ring, |_, _| v1::FixVersionRequest::default(), ctx));
    }
    let first: Vec<ShardVersion> = try_join_all(rounds).await?.into_iter().flatten().collect();
    let version = first.iter().map(|(_, fixed)| fixed.version).fold(from, u64::max);
    let (mut requests, mut fixed) = (Vec::new(), Vec::new());
    for (shard, response) in first {
        if response.version == version {
            fixed.push((shard, response));
        } else {
            // With the epoch of the first response, a split cannot hide a shard.
            let route = Some(v1::Route { shard, shard_epoch: response.epoch });
            requests.push(v1::FixVersionRequest { route, version, ..Default::default() });
        }
    }
    fixed.extend(fix(router, requests, ctx).await?);
    fixed.sort_by_key(|(_, fixed)| fixed.start);
    Ok((version, fixed))
}

/// Repeats work on all shards under a newer map while it fails with `STALE_ROUTE`.
pub async fn retry_stale_routes<T, F: Future<Output = Result<T, Fault>>>(
    router: &Router,
    ctx: &RequestContext,
    work: impl Fn() -> F,
) -> Result<T, Fault> {
    let mut attempt = 1;
    loop {
        match work().await {
            Err(fault) if fault.reason == Reason::StaleRoute && attempt < ATTEMPTS_MAX => {}
            result => return result,
        }
        router.refresh(ctx.deadline).await;
        tokio::time::sleep(BACKOFF * attempt).await;
        attempt += 1;
    }
}
