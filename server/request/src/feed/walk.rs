//! Reads the keyspaces of subscriptions and queues for a node's background rounds.

use std::ops::ControlFlow;
use std::sync::Arc;

use coracle_proto::entity::EntityRule;
use coracle_proto::peer::{ChangesRequest, ShardCursor};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Keyspace, KeyspaceId, Ring, Shard};
use coracle_proto::v1;
use tokio::time::Instant;

use super::peers::FeedPeers;
use crate::call::context::RequestContext;
use crate::route::Router;
use crate::scan::Scan;

/// The entity rule of both keyspaces: each subscription or queue is one entity.
pub(super) const RULE: EntityRule = EntityRule::Delimiter(b'/');
/// Length of the name of a subscription or queue. Keys with a longer one belong to none.
pub(super) const NAME_MAX: usize = 64;

/// Returns the keyspace of a ring's subscriptions. One with another entity rule holds an
/// application's data.
pub(super) fn subscriptions(ring: Ring<'_>) -> Option<&Keyspace> {
    ring.subscriptions().filter(|keyspace| keyspace.rule == RULE)
}

/// Likewise returns the keyspace of its queues.
pub(super) fn queues(ring: Ring<'_>) -> Option<&Keyspace> {
    ring.queues().filter(|keyspace| keyspace.rule == RULE)
}

/// Passes the entries of a scan to `visitor` until it breaks. Returns the scan's version, and
/// whether the visitor saw all entries without breaking.
pub(super) async fn visit(
    router: &Arc<Router>,
    request: v1::ScanRequest,
    ctx: RequestContext,
    mut visitor: impl FnMut(v1::KeyValue) -> ControlFlow<()> + Send,
) -> Result<(u64, bool), Fault> {
    let mut scan = Scan::begin(router.clone(), request, ctx).await?;
    let mut version = 0;
    while let Some(page) = scan.next_page().await? {
        version = page.version;
        if page.entries.into_iter().try_for_each(&mut visitor).is_break() {
            return Ok((version, false));
        }
    }
    Ok((version, true))
}

/// Returns the request for the keys of a keyspace that changed in a data shard above a version.
pub(super) fn changes_of(shard: &Shard, keyspace: KeyspaceId, after: u64) -> ChangesRequest {
    let (start, end) = shard.arc.map_or((0, 0), |arc| (arc.start().0, arc.end()));
    ChangesRequest {
        keyspace: keyspace.0,
        cursor: Some(ShardCursor { shard: shard.id.0, start, end, after }),
        keys_only: true,
        ..Default::default()
    }
}

/// Returns whether a shard reports none of the changes that `request` asks for. Unlike a scan, this
/// costs a quiet shard no log entry.
pub(super) async fn is_unchanged(
    peers: &FeedPeers,
    request: ChangesRequest,
    deadline: Instant,
) -> bool {
    let end = request.cursor.as_ref().map(|cursor| cursor.end);
    let page = peers.changes(request, deadline).await;
    page.is_ok_and(|page| Some(page.end) == end && page.changes.is_empty() && !page.more)
}
