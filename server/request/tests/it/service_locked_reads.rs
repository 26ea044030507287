//! Tests gets, scans, snapshots, polls and delete-ranges that meet a lock, and the option
//! `unchanged_since`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::PollRequest;
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};
use coracle_proto::shard_map::{NodeId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::clock::{Clock, HybridTime};
use coracle_raft::command::{self, Action, Change, Entity, Lifetime, RequestId, Step};
use coracle_raft::group::Group;
use coracle_raft::locks::Lock;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::feed_changes::{request, write};
use crate::service_harness::{Nodes, get, key_on, put, shard_map};
use crate::service_scan::{keys, pages, scan};

/// Long enough for a read that does not wait, and far below the wait for a lock.
const PAUSE: Duration = Duration::from_millis(100);

fn later() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

/// A prepared put of `new` to the key of shard 3.
struct Pending {
    group: Arc<Group>,
    lock: Arc<Lock>,
}

impl Pending {
    async fn prepare(nodes: &Nodes) -> Pending {
        let (map, key) = (ShardMap::from_proto(&shard_map(1)).unwrap(), key_on(3));
        let position = map.position_of(map.keyspace("default").unwrap(), key.as_bytes()).0;
        let created_ms = nodes.clock.now_ms();
        let id = RequestId { client: 9, sequence: 1, created_ms, lowest_unanswered: 1 };
        let change = Change::Put { value: "new".into(), lifetime: Lifetime::FOREVER };
        let operations = vec![command::Operation { key: key.into(), condition: None, change }];
        let write = command::Write { id, keyspace: 1, position, epoch: 0, operations };
        let entity = write.entity();
        let action = Action::Prepare {
            home: Entity { position: 0, ..entity },
            span_ms: 60_000,
            members: Vec::new(),
        };
        let group = nodes.two.host.group(ShardId(3)).unwrap();
        group.step(Step { write, action }, later()).await.unwrap();
        let lock = group.locks().on(entity).next().expect("the entity is locked").clone();
        Pending { group, lock }
    }

    async fn resolve(&self, committed: u64) {
        let action = Action::Resolve { prepared: self.lock.version, committed, members: 0 };
        self.group.step(Step::at(self.lock.entity, self.lock.id, action), later()).await.unwrap();
    }
}

async fn value(nodes: &Nodes, key: &str, read: v1::ReadOptions) -> Result<Option<String>, Fault> {
    let answer = nodes.two.get(v1::GetRequest { read: Some(read), ..get(key) }).await?;
    Ok(answer.entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()))
}

fn at_level(level: v1::Consistency) -> v1::ReadOptions {
    v1::ReadOptions { consistency: level.into(), max_staleness_ms: 5_000, ..Default::default() }
}

fn at_version(at_version: u64) -> v1::ReadOptions {
    v1::ReadOptions { at_version, ..Default::default() }
}

fn since(unchanged_since: u64) -> v1::ReadOptions {
    v1::ReadOptions { unchanged_since, ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn gets_wait_for_a_lock_unless_they_accept_any_state_or_an_earlier_one() {
    let (nodes, key) = (Nodes::start().await, key_on(3));
    let old = write(&nodes.two, 3, "old").await;
    let pending = Pending::prepare(&nodes).await;
    for read in [at_level(v1::Consistency::Any), at_version(old)] {
        assert_eq!(value(&nodes, &key, read).await, Ok(Some("old".to_owned())));
    }
    let committed = pending.lock.version + 1;
    let reads = [
        at_level(v1::Consistency::Linearizable),
        at_level(v1::Consistency::Session),
        at_level(v1::Consistency::Bounded),
        at_version(committed),
    ];
    {
        let mut gets = pin!(join_all(reads.map(|read| value(&nodes, &key, read))));
        timeout(PAUSE, &mut gets).await.expect_err("they wait");
        pending.resolve(committed).await;
        assert_eq!(gets.await, vec![Ok(Some("new".to_owned())); 4]);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scans_and_snapshots_include_a_batch_from_a_faster_clock() {
    let nodes = Nodes::start().await;
    let pending = Pending::prepare(&nodes).await;
    let rows = v1::ScanRequest { keyspace: "rows".to_owned(), ..scan() };
    pages(&nodes.one, rows).await.expect("another keyspace does not wait");
    let committed = pending.group.clock() + HybridTime::at_ms(300).0;
    {
        let snapshot = nodes.one.feed.snapshots.fix(&[], later());
        let mut both = pin!(futures_util::future::join(pages(&nodes.one, scan()), snapshot));
        timeout(PAUSE, &mut both).await.expect_err("they wait");
        pending.resolve(committed).await;
        let (scanned, version) = both.await;
        assert_eq!(keys(&scanned.unwrap()), [key_on(3)]);
        assert!(version.unwrap() >= committed);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_short_scan_waits_for_a_batch_and_includes_it() {
    let (nodes, key) = (Nodes::start().await, key_on(3));
    let pending = Pending::prepare(&nodes).await;
    let (start, end) = (key.clone().into(), format!("{key}\0").into());
    let request = v1::ScanRequest { start, end, ignores_version: true, ..scan() };
    {
        let mut scanned = pin!(pages(&nodes.two, request));
        timeout(PAUSE, &mut scanned).await.expect_err("it waits");
        pending.resolve(pending.group.clock() + HybridTime::at_ms(300).0).await;
        assert_eq!(keys(&scanned.await.unwrap()), [key]);
    }
    nodes.stop().await;
}

/// Erasures and the cleanup of deleted keyspaces are such delete-ranges.
#[tokio::test(start_paused = true)]
async fn a_delete_range_waits_for_a_batch_and_deletes_its_key() {
    let nodes = Nodes::start().await;
    let pending = Pending::prepare(&nodes).await;
    {
        let mut deleting = pin!(async {
            let mut request = v1::DeleteRangeRequest { all: true, ..Default::default() };
            // The first call only returns a token, and the second deletes.
            for _ in 0..2 {
                let (router, ctx) = (nodes.one.router.clone(), RequestContext::client(None));
                let mut delete = DeleteRange::begin(router, request.clone(), ctx).await.unwrap();
                while let Some(progress) = delete.next_round().await.unwrap() {
                    request.resume_token = progress.resume_token;
                }
            }
        });
        timeout(PAUSE, &mut deleting).await.expect_err("it waits");
        pending.resolve(pending.lock.version + 1).await;
        deleting.await;
    }
    assert_eq!(nodes.two.value(&key_on(3)).await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_poll_does_not_confirm_a_locked_shard() {
    let nodes = Nodes::start().await;
    let after = write(&nodes.two, 3, "old").await;
    let pending = Pending::prepare(&nodes).await;
    let cursors = vec![request(3, after).cursor.unwrap()];
    let poll = PollRequest { keyspaces: vec![1], cursors, confirm: true, ..Default::default() };
    let peers = &nodes.one.feed.peers;
    let locked = peers.poll(NodeId(2), poll.clone()).await.unwrap().shards.remove(0);
    assert_eq!((locked.unconfirmed, locked.upto), (true, pending.lock.version - 1));
    pending.resolve(pending.lock.version + 1).await;
    let free = peers.poll(NodeId(2), poll).await.unwrap().shards.remove(0);
    assert_eq!((free.unconfirmed, free.keys.len()), (false, 1));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unchanged_since_sees_an_expiry_and_a_key_that_came_and_went() {
    let nodes = Nodes::start().await;
    let lasting = v1::PutRequest { ttl_ms: 10_000, ..put("k", "v") };
    let version = nodes.two.put(lasting).await.unwrap().version;
    assert_eq!(value(&nodes, "k", since(version)).await, Ok(Some("v".to_owned())));
    let written = value(&nodes, "k", since(version - 1)).await.unwrap_err();
    assert_eq!(written.number(metadata::VERSION), Some(version));

    let row = |key: &str| v1::PutRequest { keyspace: "rows".to_owned(), ..put(key, "v") };
    let scan_since = |prefix: &'static str, version| {
        let (keyspace, read) = ("rows".to_owned(), Some(since(version)));
        pages(&nodes.one, v1::ScanRequest { keyspace, prefix: prefix.into(), read, ..scan() })
    };
    let first = nodes.two.put(row("r/1")).await.unwrap().version;
    assert_eq!(keys(&scan_since("r/", first).await.unwrap()), ["r/1"]);
    nodes.two.put(row("r/2")).await.unwrap();
    let delete =
        v1::DeleteRequest { keyspace: "rows".to_owned(), key: "r/2".into(), ..Default::default() };
    nodes.two.execute(Operation::Delete(delete)).await.unwrap();
    let gone = scan_since("r/", first).await.unwrap_err();
    assert_eq!(gone.text(metadata::KEY), Some("r/2"));
    assert_eq!(scan_since("r", first).await.unwrap_err().reason, Reason::CrossEntity);

    nodes.clock.advance(Duration::from_secs(11));
    let expired = value(&nodes, "k", since(version)).await.unwrap_err();
    assert_eq!(expired.abort_cause(), Some(AbortCause::Changed), "{expired}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_outwaits_a_lock_that_a_get_gives_up_on() {
    let nodes = Nodes::start().await;
    let pending = Pending::prepare(&nodes).await;
    {
        let mut snapshot = pin!(nodes.one.feed.snapshots.fix(&[], later()));
        timeout(PAUSE, &mut snapshot).await.expect_err("it waits");
        let refused = nodes.two.get(get(&key_on(3))).await.unwrap_err();
        assert_eq!(refused.reason, Reason::KeyLocked, "{refused}");
        pending.resolve(pending.lock.version + 1).await;
        assert!(snapshot.await.unwrap() > pending.lock.version);
    }
    nodes.stop().await;
}

/// Reads the keys of these shards through node one. Returns their values, and the versions at which
/// they hold.
async fn batch_get(nodes: &Nodes, shards: [u64; 2]) -> (Vec<bytes::Bytes>, v1::VersionSpan) {
    let keys = shards.map(|shard| key_on(shard).into()).into();
    let request = Operation::BatchGet(v1::BatchGetRequest { keys, ..Default::default() });
    let Ok(Answer::BatchGet(found)) = nodes.one.execute(request).await else { panic!("no answer") };
    let values = found.items.into_iter().map(|item| item.entry.unwrap().value);
    (values.collect(), found.versions.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_batch_get_reads_a_shard_again_that_was_written_while_another_was_locked() {
    let nodes = Nodes::start().await;
    write(&nodes.one, 1, "old").await;
    write(&nodes.two, 3, "old").await;
    let pending = Pending::prepare(&nodes).await;
    let mut reading = Box::pin(batch_get(&nodes, [1, 3]));
    timeout(PAUSE, &mut reading).await.unwrap_err();
    nodes.clock.advance(PAUSE);
    let committed = write(&nodes.one, 1, "new").await;
    pending.resolve(committed).await;
    let (values, versions) = reading.await;
    assert_eq!(values, ["new", "new"]);
    assert_eq!(versions.first, committed);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_get_brings_a_quiet_shard_to_its_version_once() {
    let nodes = Nodes::start().await;
    write(&nodes.one, 1, "early").await;
    nodes.clock.advance(Duration::from_secs(100));
    let late = write(&nodes.two, 3, "late").await;
    // The first shard's history begins after that write once it logs anything.
    nodes.clock.advance(Duration::from_secs(100));
    assert_eq!(batch_get(&nodes, [1, 3]).await.0, ["early", "late"]);
    let quiet = nodes.one.host.group(ShardId(1)).unwrap();
    let clock = quiet.clock();
    nodes.clock.advance(Duration::from_secs(100));
    let (_, versions) = batch_get(&nodes, [1, 3]).await;
    assert_eq!((versions.first, quiet.clock()), (late, clock));
    nodes.stop().await;
}
