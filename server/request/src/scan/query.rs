//! Ties a query to one index. Its name can come to stand for another definition, under which the
//! caller's grants or the other shards' pages would mean something else.

use std::time::Duration;

use coracle_proto::index::Query;
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, ShardMap};
use coracle_proto::v1;

use crate::call::context::RequestContext;
use crate::route::Router;
use crate::route::keyspaces::open_keyspace;

/// Wait of a node that is behind for the controller's next push of the map.
const PUSH_WAIT: Duration = Duration::from_millis(250);

/// Sets the id of a query's index. Returns the scan that its caller must be allowed: that of its
/// entity, or else of all keys.
pub(crate) async fn bind(
    router: &Router,
    request: &mut v1::ScanRequest,
    ctx: &RequestContext,
) -> Result<v1::ScanRequest, Fault> {
    limits::check_scan(request)?;
    router.check_fence(&request.keyspace, ctx).await?;
    let find = || {
        let map = router.current_map()?;
        Query::of(open_keyspace(&map, &request.keyspace, ctx.origin)?, request)
    };
    let query = match find() {
        Err(Fault { reason: Reason::IndexNotFound, .. }) => find_new(router, ctx, find).await?,
        // A newer index of that name may have other fields.
        Err(Fault { reason: Reason::InvalidArgument, .. })
            if router.parts.source.may_be_behind() =>
        {
            find_new(router, ctx, find).await?
        }
        found => found?,
    };
    if let Some((index, query)) = request.index.as_mut().zip(query.as_ref()) {
        index.id = query.index().id();
    }
    let prefix = query.as_ref().and_then(Query::entity).unwrap_or_default().to_vec().into();
    Ok(v1::ScanRequest { prefix, ..request.clone() })
}

/// Looks again for an index that may be new. A node that cannot get the newest map fails with
/// `STALE_ROUTE`, because no client retries `INDEX_NOT_FOUND` or `INVALID_ARGUMENT`.
async fn find_new(
    router: &Router,
    ctx: &RequestContext,
    find: impl Fn() -> Result<Option<Query>, Fault>,
) -> Result<Option<Query>, Fault> {
    router.refresh(ctx.deadline).await;
    let mut has_waited = false;
    loop {
        // Both are read before the lookup, so that a map that arrives after it is not missed.
        let (epoch, may_be_behind) = (router.map().epoch(), router.parts.source.may_be_behind());
        match find() {
            Err(Fault { reason: Reason::IndexNotFound | Reason::InvalidArgument, .. })
                if may_be_behind => {}
            found => return found,
        }
        if has_waited {
            let message =
                "this node knows no index for this query, but its map may be old: try again";
            return Err(Fault::new(Reason::StaleRoute, message).with(metadata::MAP_EPOCH, epoch));
        }
        router.map().wait_for_newer(epoch, PUSH_WAIT.min(ctx.remaining())).await;
        has_waited = true;
    }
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
