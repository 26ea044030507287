//! Tests the leader's side of the change feed and the way to it: pages, polls and snapshots.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::peer::{ChangesRequest, ChangesResponse, PollRequest, PolledShard, ShardCursor};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{NodeId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_server_request::call::response::decode_error;
use futures_util::FutureExt;
use prost::Message;
use tokio::time::{Instant, timeout};

use crate::service_harness::{Node, Nodes, key_on, put, shard_map};

/// Longer than any step takes, and shorter than the wait of a poll.
const LONG: Duration = Duration::from_secs(20);
const WAIT_MS: u64 = 30_000;

fn cursor(shard: u64, after: u64) -> ShardCursor {
    let map = ShardMap::from_proto(&shard_map(1)).unwrap();
    let arc = map.shard(ShardId(shard)).unwrap().arc.unwrap();
    ShardCursor { shard, start: arc.start().0, end: arc.end(), after }
}

/// Returns a request for a shard's changes in `default`.
pub(crate) fn request(shard: u64, after: u64) -> ChangesRequest {
    ChangesRequest { keyspace: 1, cursor: Some(cursor(shard, after)), ..Default::default() }
}

pub(crate) async fn read(node: &Node, request: ChangesRequest) -> Result<ChangesResponse, Fault> {
    node.feed.peers.changes(request, Instant::now() + LONG).await
}

pub(crate) fn versions(page: &ChangesResponse) -> Vec<u64> {
    page.changes.iter().map(|bytes| v1::Change::decode(&bytes[..]).unwrap().version).collect()
}

/// Writes a key of a shard and returns the version.
pub(crate) async fn write(node: &Node, shard: u64, value: &str) -> u64 {
    node.put(put(&key_on(shard), value)).await.unwrap().version
}

async fn snapshot(node: &Node) -> u64 {
    node.feed.snapshots.fix(&[], Instant::now() + LONG).await.unwrap()
}

/// Returns a long poll of `default` on the shards of node 2.
fn poll_request(after: u64) -> PollRequest {
    let cursors = vec![cursor(3, after), cursor(4, after)];
    PollRequest { keyspaces: vec![1], cursors, wait_ms: WAIT_MS, ..Default::default() }
}

/// Polls node 2.
async fn poll(from: &Node, request: PollRequest) -> Result<Vec<PolledShard>, Fault> {
    let polled = timeout(LONG, from.feed.peers.poll(NodeId(2), request)).await;
    polled.expect("the poll ends before its wait does").map(|response| response.shards)
}

#[tokio::test(start_paused = true)]
async fn any_node_reads_the_same_changes_despite_lost_responses() {
    let nodes = Nodes::start().await;
    let start = snapshot(&nodes.one).await;
    let (first, second) = (write(&nodes.one, 3, "a").await, write(&nodes.one, 3, "b").await);
    let request = ChangesRequest { with_before: true, ..request(3, start) };
    let page = read(&nodes.two, request.clone()).await.unwrap();
    assert_eq!(versions(&page), [first, second]);
    assert!(page.upto >= second && !page.more);
    let early = read(&nodes.one, ChangesRequest { upto: first, ..request.clone() }).await.unwrap();
    assert_eq!((versions(&early), early.upto, early.more), (vec![first], first, false));
    let change = v1::Change::decode(&page.changes[1][..]).unwrap();
    assert_eq!(change.key, key_on(3));
    assert_eq!([change.before.unwrap().value, change.entry.unwrap().value], ["a", "b"]);

    nodes.net.lose.store(2, Ordering::SeqCst);
    assert_eq!(read(&nodes.one, request.clone()).await, Ok(page));
    nodes.net.cut.store(true, Ordering::SeqCst);
    let soon = Instant::now() + Duration::from_millis(100);
    let fault = nodes.one.feed.peers.changes(request, soon).await.unwrap_err();
    assert_eq!((fault.reason, fault.number(metadata::SHARD)), (Reason::NoQuorum, Some(3)));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_quiet_shard_reaches_a_snapshot_and_later_writes_lie_above_it() {
    let nodes = Nodes::start().await;
    let old = write(&nodes.one, 3, "a").await;
    nodes.clock.advance(Duration::from_secs(1));
    let acknowledged = write(&nodes.one, 1, "a").await;
    let (one, two) = tokio::join!(snapshot(&nodes.one), snapshot(&nodes.one));
    assert!(one.min(two) >= acknowledged);
    assert_eq!(read(&nodes.one, request(3, old)).await.unwrap().upto, old);
    let reaching = ChangesRequest { reach: one, ..request(3, old) };
    assert_eq!(read(&nodes.one, reaching).await.unwrap().upto, one);
    assert_eq!(read(&nodes.one, request(3, old)).await.unwrap().upto, one, "it is remembered");
    for shard in 1..=4 {
        assert!(write(&nodes.two, shard, "b").await > one.max(two));
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_that_cannot_be_served_name_their_reason() {
    let nodes = Nodes::start().await;
    let start = write(&nodes.one, 3, "a").await;
    let at = |cursor| ChangesRequest { cursor: Some(cursor), ..request(3, start) };
    let cases = [
        (at(ShardCursor { shard: 4, ..cursor(3, start) }), Reason::StaleRoute),
        (at(ShardCursor { shard: 77, ..cursor(3, start) }), Reason::StaleRoute),
        (at(ShardCursor { shard: 0, ..cursor(3, start) }), Reason::InvalidArgument),
        (ChangesRequest { cursor: None, ..request(3, start) }, Reason::InvalidArgument),
        (ChangesRequest { keyspace: 0, ..request(3, start) }, Reason::InvalidArgument),
        (ChangesRequest { keyspace: 9, ..request(3, start) }, Reason::UnknownKeyspace),
    ];
    for (request, reason) in cases {
        assert_eq!(read(&nodes.one, request).await.unwrap_err().reason, reason);
    }

    nodes.clock.advance(Duration::from_secs(120));
    let newest = write(&nodes.one, 3, "b").await;
    let fault = read(&nodes.one, request(3, start)).await.unwrap_err();
    assert_eq!(fault.reason, Reason::VersionGone);
    let oldest = fault.number(metadata::OLDEST_VERSION).unwrap();
    assert_eq!(versions(&read(&nodes.one, request(3, oldest)).await.unwrap()), [newest]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_poll_waits_for_a_key_of_its_keyspaces_and_ends_at_shutdown() {
    let nodes = Nodes::start().await;
    let start = snapshot(&nodes.one).await;
    let writes = async {
        for row in 0..16 {
            let put = put(&format!("{row}/a"), "x");
            nodes.one.put(v1::PutRequest { keyspace: "rows".to_owned(), ..put }).await.unwrap();
        }
        write(&nodes.one, 4, "a").await
    };
    let (shards, version) = tokio::join!(poll(&nodes.one, poll_request(start)), writes);
    let shards = shards.unwrap();
    assert!(shards[0].keys.is_empty() && !shards[0].skipped && shards[1].upto >= version);
    let keys: Vec<_> = shards[1].keys.iter().map(|key| (key.key.clone(), key.version)).collect();
    assert_eq!(keys, [(bytes::Bytes::from(key_on(4)), version)]);

    let mut waiting = Box::pin(poll(&nodes.two, poll_request(version)));
    assert!((&mut waiting).now_or_never().is_none());
    assert_eq!(nodes.two.router.admission().in_flight(), (0, 0));
    nodes.two.draining.cancel();
    assert_eq!(waiting.await.unwrap_err().reason, Reason::Draining);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_small_answer_brings_the_pages_that_reads_would_return() {
    let nodes = Nodes::start().await;
    let start = snapshot(&nodes.one).await;
    write(&nodes.one, 4, "a").await;
    let version = write(&nodes.one, 4, "b").await;
    let changed = ChangesRequest { with_before: true, ..request(4, start) };
    let unchanged = ChangesRequest { end: key_on(4).into(), ..changed.clone() };
    let pages_after = async |after: u64| {
        let (peers, selections) = (&nodes.one.feed.peers, vec![unchanged.clone(), changed.clone()]);
        peers.poll_with_pages(NodeId(2), poll_request(after), selections).await.unwrap().1
    };
    let pages = pages_after(start).await;
    assert_eq!((pages.len(), pages[0].cursor, pages[0].selection), (1, 1, 1));
    assert_eq!(pages[0].page, read(&nodes.one, changed.clone()).await.unwrap());

    let large = write(&nodes.one, 4, &"v".repeat(100 << 10)).await;
    assert!(pages_after(version).await.is_empty(), "the page is too large");
    let small = write(&nodes.one, 4, "c").await;
    assert!(pages_after(large).await.is_empty(), "the replaced entry is too large");
    for _ in 0..20 {
        write(&nodes.one, 4, "d").await;
    }
    assert!(pages_after(small).await.is_empty(), "the keys are too many");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_poll_fixes_quiet_shards_and_answers_each_arc_by_itself() {
    let nodes = Nodes::start().await;
    let start = snapshot(&nodes.one).await;
    nodes.clock.advance(Duration::from_secs(1));
    let elsewhere = write(&nodes.one, 1, "a").await;
    let fixing = PollRequest { fix_below: elsewhere, ..poll_request(start) };
    for shard in poll(&nodes.one, fixing).await.unwrap() {
        assert!(shard.upto >= elsewhere && shard.keys.is_empty() && !shard.skipped, "{shard:?}");
    }

    let version = write(&nodes.one, 3, "a").await;
    let cursors = vec![cursor(1, start), cursor(3, 0)];
    let mixed = PollRequest { cursors, confirm: true, ..poll_request(start) };
    let shards = poll(&nodes.one, mixed).await.unwrap();
    assert_eq!(decode_error(&shards[0].error).reason, Reason::NotLeader);
    assert!(shards[1].skipped && shards[1].keys.is_empty() && shards[1].upto >= version);
    nodes.stop().await;
}
