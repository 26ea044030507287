//! Ties a query to one index. Its name can come to stand for another definition, under which the
//! caller's grants or the other shards' pages would mean something else.

use std::time::Duration;

use coracle_proto::index::Query;
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, ShardMap};
use coracle_proto::v1;
use tokio::time::Instant;

use crate::call::context::RequestContext;
use crate::route::Router;
use crate::route::keyspaces::open_keyspace;

/// Wait of a node that is behind for the controller's next push of the map.
const PUSH_WAIT: Duration = Duration::from_millis(250);
/// Wait for the controller to confirm a refusal. The caller then has time to try another node.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Sets the id of a query's index. Returns the scan that its caller must be allowed: that of its
/// entity, or else of all keys.
pub(crate) async fn bind(
    router: &Router,
    request: &mut v1::ScanRequest,
    ctx: &RequestContext,
) -> Result<v1::ScanRequest, Fault> {
    limits::check_scan(request)?;
    router.check_fence(&request.keyspace, ctx).await?;
    let query = match (find(router, request, ctx), &request.index) {
        (Err(fault), Some(index)) if may_be_outdated(&fault) => {
            Box::pin(find_new(router, request, &index.name, ctx)).await?
        }
        (found, _) => found?,
    };
    if let Some((index, query)) = request.index.as_mut().zip(query.as_ref()) {
        index.id = query.index().id();
    }
    let prefix = query.as_ref().and_then(Query::entity).unwrap_or_default().to_vec().into();
    Ok(v1::ScanRequest { prefix, ..request.clone() })
}

fn find(
    router: &Router,
    request: &v1::ScanRequest,
    ctx: &RequestContext,
) -> Result<Option<Query>, Fault> {
    Query::of(open_keyspace(&*router.current_map()?, &request.keyspace, ctx.origin)?, request)
}

/// Returns whether a newer map may accept the query: it may have the index, or other fields for it.
fn may_be_outdated(fault: &Fault) -> bool {
    matches!(fault.reason, Reason::IndexNotFound | Reason::InvalidArgument)
}

/// Looks again for an index that may be new. No client retries a refusal, and a restarted node can have
/// an old map without any sign of it. So the controller must agree, or the error is `STALE_ROUTE`.
async fn find_new(
    router: &Router,
    request: &v1::ScanRequest,
    name: &str,
    ctx: &RequestContext,
) -> Result<Option<Query>, Fault> {
    router.refresh(ctx.deadline).await;
    let map = router.current_map()?;
    let keyspace = open_keyspace(&map, &request.keyspace, ctx.origin)?;
    let refusal = match Query::of(keyspace, request) {
        Err(fault) if may_be_outdated(&fault) => fault,
        found => return found,
    };
    let (known, epoch) = (keyspace.index(name).ok().map(|index| index.id), map.epoch().0);
    let deadline = ctx.deadline.min(Instant::now() + router.timing().stretch(LOOKUP_TIMEOUT, 2));
    match router.parts.source.index_id(&keyspace.name, name, deadline).await {
        Ok(newest) if newest == known => return Err(refusal),
        // A wrong bound needs no controller, unless its index was just replaced.
        Err(_) if known.is_some() => return find(router, request, ctx),
        _ => router.map().wait_for_newer(epoch, PUSH_WAIT.min(ctx.remaining())).await,
    };
    find(router, request, ctx).map_err(|fault| {
        if !may_be_outdated(&fault) {
            return fault;
        }
        let message = "this node knows no index for this query, but its map may be old: try again";
        Fault::new(Reason::StaleRoute, message).with(metadata::MAP_EPOCH, map.epoch())
    })
}

/// Validates a request's query, if it has one. Fails with `STALE_ROUTE` if the node that has bound it
/// knew a newer index, or another of that name.
pub(super) fn of(
    map: &ShardMap,
    keyspace: &Keyspace,
    request: &v1::ScanRequest,
) -> Result<Option<Query>, Fault> {
    // An index's id is the revision that has created it.
    let differs = |asked: &v1::IndexQuery| match keyspace.index(&asked.name) {
        Ok(index) => ![0, index.id].contains(&asked.id),
        Err(_) => u64::from(asked.id) > keyspace.revision,
    };
    if request.index.as_deref().is_some_and(differs) {
        let message = "the index has just been created or dropped: try again";
        return Err(Fault::new(Reason::StaleRoute, message).with(metadata::MAP_EPOCH, map.epoch()));
    }
    Query::of(keyspace, request)
}
