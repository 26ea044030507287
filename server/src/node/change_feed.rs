//! Connects continuous backups to the change feed, which the control plane must not import.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_proto::peer::{ChangesRequest, ChangesResponse, PollRequest, PolledShard, ShardCursor};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{DEFAULT_RING_ID, KeyspaceId, NodeId, RingId};
use coracle_server_control::{ChangeFeed, ControlPlane, FeedPlace, KeyspaceArc};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::feed::peers::FeedPeers;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::scan::fix_version::retry_stale_routes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::timeout;

/// Time for a node to say what has changed. Beyond it, anything may have on its shards.
const POLL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time to read one page. It outlasts an election.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Lets the node read changes for deltas, and hold those that no delta has yet.
pub(super) fn connect(
    control: &Arc<ControlPlane>,
    peers: &Arc<FeedPeers>,
    retention: &Arc<Retention>,
) {
    let feed = LocalFeed { peers: Arc::downgrade(peers), retention: Arc::downgrade(retention) };
    control.set_change_feed(Arc::new(feed));
    let control = control.clone();
    retention.holds.set_backup_cursor(Arc::new(move |ring| {
        let control = control.clone();
        async move { control.backup_cursor(ring).await }.boxed()
    }));
}

/// Its references are weak, because both hold the control plane.
struct LocalFeed {
    peers: Weak<FeedPeers>,
    retention: Weak<Retention>,
}

impl ChangeFeed for LocalFeed {
    fn changed(
        &self,
        ring: RingId,
        keyspaces: Vec<u32>,
        after: u64,
    ) -> BoxFuture<'static, Result<Vec<KeyspaceArc>, Fault>> {
        let peers = self.peers.upgrade();
        async move {
            let peers = peers.ok_or_else(stopping)?;
            changed(&peers, ring, &keyspaces, after).await
        }
        .boxed()
    }

    fn changes(
        &self,
        place: FeedPlace,
        upto: u64,
        keys_only: bool,
    ) -> BoxFuture<'static, Result<ChangesResponse, Fault>> {
        let peers = self.peers.upgrade();
        async move {
            let (peers, ctx) =
                (peers.ok_or_else(stopping)?, RequestContext::internal(PAGE_TIMEOUT));
            let attempt = || read_page(&peers, &place, upto, keys_only, &ctx);
            retry_stale_routes(peers.router(), &ctx, attempt).await
        }
        .boxed()
    }

    fn renew_holds(&self, ring: RingId) -> BoxFuture<'static, Result<(), Fault>> {
        let retention = self.retention.upgrade();
        async move { retention.ok_or_else(stopping)?.round_for_backup(ring).await }.boxed()
    }
}

/// Polls the leader of each of a ring's shards once.
async fn changed(
    peers: &FeedPeers,
    ring: RingId,
    keyspaces: &[u32],
    after: u64,
) -> Result<Vec<KeyspaceArc>, Fault> {
    let map = peers.router().current_map()?;
    let shards = map.ring(ring).shards();
    // An empty answer would say that nothing has changed.
    if shards.is_empty() {
        return Err(not_in_map(&format!("ring {}", ring.0)));
    }
    let mut by_leader = BTreeMap::<Option<NodeId>, Vec<ShardCursor>>::new();
    for shard in shards {
        let Some(arc) = shard.arc else { continue };
        let cursor = ShardCursor { shard: shard.id.0, start: arc.start().0, end: arc.end(), after };
        by_leader.entry(peers.leader_of(shard.id, None)).or_default().push(cursor);
    }
    let mut polls = Vec::new();
    for (node, cursors) in by_leader {
        polls.push(changed_on(peers, node, cursors, keyspaces));
    }
    Ok(join_all(polls).await.concat())
}

async fn changed_on(
    peers: &FeedPeers,
    node: Option<NodeId>,
    cursors: Vec<ShardCursor>,
    keyspaces: &[u32],
) -> Vec<KeyspaceArc> {
    let request = PollRequest {
        keyspaces: keyspaces.to_vec(),
        cursors: cursors.clone(),
        confirm: true,
        ..Default::default()
    };
    let within = peers.router().timing().stretch(POLL_TIMEOUT, 3);
    let mut answers = Vec::new();
    if let Some(node) = node
        && let Ok(Ok(response)) = timeout(within, peers.poll(node, request)).await
    {
        answers = response.shards;
    }
    let mut arcs = Vec::new();
    for (at, cursor) in cursors.iter().enumerate() {
        let arc = |keyspace| KeyspaceArc { keyspace, start: cursor.start, end: cursor.end };
        arcs.extend(changed_keyspaces(cursor, answers.get(at), keyspaces).into_iter().map(arc));
    }
    arcs
}

/// Returns the keyspaces that an answer names, or all if it does not list the whole arc's keys.
fn changed_keyspaces(
    cursor: &ShardCursor,
    answer: Option<&PolledShard>,
    all: &[u32],
) -> BTreeSet<u32> {
    let answer = answer.filter(|it| !it.unconfirmed);
    match answer.filter(|it| it.error.is_empty() && !it.skipped && it.end == cursor.end) {
        Some(answer) => answer.keys.iter().map(|key| key.keyspace).collect(),
        None => all.iter().copied().collect(),
    }
}

async fn read_page(
    peers: &FeedPeers,
    place: &FeedPlace,
    upto: u64,
    keys_only: bool,
    ctx: &RequestContext,
) -> Result<ChangesResponse, Fault> {
    let KeyspaceArc { keyspace, start, end } = place.arc;
    let map = peers.router().current_map()?;
    let ring = match map.keyspace_by_id(KeyspaceId(keyspace)) {
        Some(keyspace) => keyspace.ring,
        None if map.has_rings() => return Err(not_in_map(&format!("keyspace {keyspace}"))),
        None => DEFAULT_RING_ID,
    };
    let shard = map.ring(ring).locate(Position(start)).id.0;
    let request = ChangesRequest {
        keyspace,
        cursor: Some(ShardCursor { shard, start, end, after: place.after }),
        after_key: place.after_key.clone(),
        keys_only,
        reach: upto,
        upto,
        ..Default::default()
    };
    peers.changes(request, ctx.deadline).await
}

fn not_in_map(what: &str) -> Fault {
    Fault::new(Reason::StaleRoute, format!("this node's shard map has no {what}"))
}

fn stopping() -> Fault {
    Fault::new(Reason::Draining, "the node is stopping")
}

#[cfg(test)]
mod tests {
    use coracle_proto::peer::ChangedKey;

    use super::*;

    #[test]
    fn only_a_full_answer_spares_a_keyspace_the_read() {
        let cursor = ShardCursor { shard: 1, start: 0, end: 9, after: 5 };
        let keys = vec![ChangedKey { keyspace: 2, ..Default::default() }];
        let full = PolledShard { end: 9, keys, ..Default::default() };
        assert_eq!(changed_keyspaces(&cursor, Some(&full), &[1, 2]), BTreeSet::from([2]));
        for answer in [
            None,
            Some(PolledShard { end: 4, ..full.clone() }),
            Some(PolledShard { skipped: true, ..full.clone() }),
            Some(PolledShard { unconfirmed: true, ..full.clone() }),
            Some(PolledShard { error: "no leader".into(), ..full }),
        ] {
            assert_eq!(changed_keyspaces(&cursor, answer.as_ref(), &[1, 2]).len(), 2, "{answer:?}");
        }
    }
}
