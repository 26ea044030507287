//! Chooses the fence of a delete-range: the one version up to which it deletes, fixed on every
//! shard before the first step.
//!
//! Each shard's leader fixes a version that covers all acknowledged writes. The highest becomes the
//! fence and is then fixed on the other shards. On every shard, writes acknowledged before the call
//! are at or below it, and writes after it is returned are above it.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::RingId;
use coracle_proto::token::DeleteToken;
use coracle_proto::{ring, v1};

use crate::call::context::RequestContext;
use crate::call::error::{self, mismatched};
use crate::route::Router;
use crate::scan::fix_version::{self, ShardVersion};

/// Maximum attempts while shards keep changing; the last error is then returned.
const ATTEMPTS_MAX: u32 = 8;
/// Backoff unit between attempts: about the time a split takes to reach the shard map.
const BACKOFF: Duration = Duration::from_millis(50);

/// Fixes and returns the fence version for the arcs in `token`.
pub(super) async fn fix(
    router: &Arc<Router>,
    ring: RingId,
    token: &DeleteToken,
    ctx: &RequestContext,
) -> Result<u64, Fault> {
    for attempt in 1.. {
        match try_fix(router, ring, token, ctx).await {
            Err(fault) if fault.reason == Reason::StaleRoute && attempt < ATTEMPTS_MAX => {
                if ctx.remaining() <= BACKOFF * attempt {
                    return Err(fault);
                }
                router.refresh(ctx.deadline).await;
                tokio::time::sleep(BACKOFF * (attempt - 1)).await;
            }
            result => return result,
        }
    }
    unreachable!("the last attempt returns")
}

async fn try_fix(
    router: &Arc<Router>,
    ring: RingId,
    token: &DeleteToken,
    ctx: &RequestContext,
) -> Result<u64, Fault> {
    let versions = match token.open_arcs.first() {
        None => {
            fix_version::fix_on_ring(router, ring, |_, _| v1::FixVersionRequest::default(), ctx)
                .await?
        }
        Some(open_arc) => vec![fix_on_arc(router, ring, open_arc.arc, ctx).await?],
    };
    let version = versions.iter().map(|(_, fixed)| fixed.version).max();
    let version = version.filter(|version| *version > 0).ok_or_else(mismatched)?;
    // Use the epochs from the first responses, so that a split cannot hide a shard.
    let lower = versions.iter().filter(|(_, fixed)| fixed.version < version);
    let request = |(shard, fixed): &ShardVersion| {
        let route = Some(v1::Route { shard: *shard, shard_epoch: fixed.epoch });
        v1::FixVersionRequest { route, version, ..Default::default() }
    };
    fix_version::fix(router, lower.map(request).collect(), ctx).await?;
    Ok(version)
}

/// Fixes a version on the shard that owns the whole of `arc`.
async fn fix_on_arc(
    router: &Arc<Router>,
    ring: RingId,
    arc: ring::Arc,
    ctx: &RequestContext,
) -> Result<ShardVersion, Fault> {
    let map = router.current_map()?;
    let shard = map.ring(ring).locate(arc.start()).id;
    let route = Some(v1::Route { shard: shard.0, shard_epoch: 0 });
    let request = v1::FixVersionRequest { route, ..Default::default() };
    let fixed = fix_version::fix(router, vec![request], ctx).await?.pop();
    let covers = |(_, fixed): &ShardVersion| {
        let owned = ring::Arc::new(fixed.start, fixed.end);
        owned.is_some_and(|owned| owned.contains(arc.start()) && owned.contains(arc.last()))
    };
    fixed.filter(covers).ok_or_else(|| error::stale_route(Some(&map), shard, None))
}
