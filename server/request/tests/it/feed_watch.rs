//! Tests watches on two nodes. Catches a change that is lost, repeated or out of order, a resolved
//! version or a check that claims too much, and a gap in place of an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::feed::{PAGE_BYTES_MAX, UNREAD_MAX};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Settings;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::group::{MergePlan, PrepareMerge, SplitPlan};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::feed::watch::Watch;
use coracle_storage::ReplicaId;
use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::service_commit::{commit, count_all, keys_on};
use crate::service_harness::{Node, Nodes, key_on, put, shard_map, shard_of, until};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The length of a shard's arc.
const QUARTER: u64 = 1 << 62;

/// A key and the version of its change.
type Written = (String, u64);

/// A watch, and the changes that it has delivered.
struct Reader {
    watch: Watch,
    resolved: u64,
    changes: Vec<v1::Change>,
    /// The last version of each entity, by its position.
    versions: BTreeMap<u64, u64>,
}

impl Reader {
    async fn open(node: &Node, request: v1::WatchRequest) -> Reader {
        let mut watch = open(node, request).await.expect("a valid watch");
        let first = watch.next().await.expect("the first response");
        assert!(first.changes.is_empty() && first.resolved_version > 0, "{first:?}");
        let resolved = first.resolved_version;
        Reader { watch, resolved, changes: Vec::new(), versions: BTreeMap::new() }
    }

    /// Reads a response, and checks what holds for every one.
    async fn next(&mut self) -> Result<v1::WatchResponse, Fault> {
        let response = timeout(TIMEOUT, self.watch.next()).await.expect("a response in time")?;
        for change in &response.changes {
            assert!(change.version > self.resolved, "{:?} follows its resolution", change.key);
            let previous = self.versions.insert(change.position, change.version);
            assert!(previous <= Some(change.version), "{:?} is out of order", change.key);
        }
        assert!(response.resolved_version >= self.resolved, "the resolved version fell");
        self.resolved = response.resolved_version;
        self.changes.extend_from_slice(&response.changes);
        Ok(response)
    }

    /// Reads up to the first response that `is_wanted`.
    async fn find(&mut self, is_wanted: impl Fn(&v1::WatchResponse) -> bool) -> v1::WatchResponse {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = self.next().await.expect("the watch continues");
            if is_wanted(&response) {
                return response;
            }
            assert!(Instant::now() < deadline, "timed out at version {}", self.resolved);
        }
    }

    /// Reads until all of `written` is resolved, and checks that exactly that has arrived.
    async fn expect(&mut self, written: &[Written]) {
        let newest = written.iter().map(|(_, version)| *version).max().expect("a write");
        if self.resolved < newest {
            self.find(|response| response.resolved_version >= newest).await;
        }
        let changes = self.changes.iter();
        let mut arrived: Vec<Written> = changes.map(|it| (text(&it.key), it.version)).collect();
        let mut written = written.to_vec();
        arrived.sort();
        written.sort();
        assert_eq!(arrived, written);
    }

    /// Reads until the watch ends.
    async fn fault(&mut self) -> Fault {
        let ended = async {
            loop {
                if let Err(fault) = self.next().await {
                    return fault;
                }
            }
        };
        timeout(TIMEOUT, ended).await.expect("an error in time")
    }
}

async fn open(node: &Node, request: v1::WatchRequest) -> Result<Watch, Fault> {
    node.feed.watches.open(request, RequestContext::client(None)).await
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

fn prefix(prefix: &'static str) -> v1::WatchRequest {
    v1::WatchRequest { prefix: prefix.into(), ..Default::default() }
}

fn only(key: &str) -> v1::WatchRequest {
    let (start, end) = (key.to_owned().into(), format!("{key}\0").into());
    v1::WatchRequest { start, end, ..Default::default() }
}

fn after(after_version: u64) -> v1::WatchRequest {
    v1::WatchRequest { after_version, ..Default::default() }
}

async fn write(node: &Node, key: &str, value: &str) -> Written {
    (key.to_owned(), node.put(put(key, value)).await.expect("a write").version)
}

/// Writes the keys `k00` to `k39`, which lie all over the ring.
async fn write_keys(node: &Node) -> Vec<Written> {
    let mut written = Vec::new();
    for number in 0..40 {
        written.push(write(node, &format!("k{number:02}"), "v").await);
    }
    written
}

async fn snapshot(node: &Node) -> u64 {
    node.feed.snapshots.fix(&[], Instant::now() + TIMEOUT).await.expect("a quorum")
}

fn rules() -> EntityRules {
    EntityRules::of(&ShardMap::from_proto(&shard_map(1)).expect("a valid map"))
}

/// Splits shard 2 in the middle, into itself and shard 5. Returns the map that says so.
async fn split(node: &Node) -> v1::ShardMap {
    let (group, at) = (node.host.group(ShardId(2)).unwrap(), QUARTER + QUARTER / 2);
    let plan = SplitPlan {
        epoch: group.descriptor().unwrap().epoch,
        at,
        child: ShardId(5),
        replicas: [(ReplicaId(102), ReplicaId(105))].into(),
        rules: rules(),
    };
    let split = group.split(plan, Instant::now() + TIMEOUT).await.expect("a healthy group");
    until(|| node.host.group(ShardId(5)).is_some_and(|group| group.leads())).await;
    let mut map = shard_map(2);
    let replicas = vec![v1::Replica { id: 105, node: 1, role: 1, ..Default::default() }];
    let epoch = split.child.epoch;
    map.shards.push(v1::Shard { id: 5, start: at, epoch, replicas, ..map.shards[2].clone() });
    (map.shards[2].end, map.shards[2].epoch) = (at, split.parent.epoch);
    map.new_shards_from = 6;
    map
}

/// Merges shard 2 into shard 1. Returns the map that says so.
async fn merge(node: &Node) -> v1::ShardMap {
    let [left, right] = [1, 2].map(|shard| node.host.group(ShardId(shard)).unwrap());
    let (merge, deadline) = (7, Instant::now() + TIMEOUT);
    for (group, other, absorbs) in [(&left, ShardId(2), true), (&right, ShardId(1), false)] {
        let (epoch, replicas) = (group.descriptor().unwrap().epoch, [group.replica()].into());
        let plan = PrepareMerge { merge, epoch, other, absorbs, replicas, rules: rules() };
        group.prepare_merge(plan, deadline).await.expect("a healthy group");
    }
    until(|| right.merge_status().clean_epoch.is_some()).await;
    let frozen = right.freeze(merge, right.descriptor().unwrap().epoch, deadline).await.unwrap();
    let plan = MergePlan {
        merge,
        epoch: left.descriptor().unwrap().epoch,
        other: right.descriptor().unwrap(),
        frozen_at: frozen.index,
        replicas: [(left.replica(), right.replica())].into(),
        rules: rules(),
    };
    let merged = left.absorb(plan, deadline).await.expect("a frozen neighbour");
    let mut map = shard_map(2);
    map.shards.remove(2);
    (map.shards[1].end, map.shards[1].epoch) = (2 * QUARTER, merged.epoch);
    map
}

#[tokio::test(start_paused = true)]
async fn each_change_of_the_range_arrives_once_and_in_order_before_it_is_resolved() {
    let nodes = Nodes::start().await;
    write(&nodes.one, "k10", "before the watch").await;
    let mut all = Reader::open(&nodes.one, prefix("k")).await;
    let mut equal = Reader::open(&nodes.one, prefix("k")).await;
    let keys_only = v1::WatchRequest { keys_only: true, ..prefix("k1") };
    let mut some = Reader::open(&nodes.two, keys_only).await;
    write(&nodes.two, "outside", "v").await;
    let writes = async { [write_keys(&nodes.one).await, write_keys(&nodes.two).await].concat() };
    // One watch reads during the writes, the others only afterwards.
    let reads = async {
        while all.changes.len() < 80 {
            all.find(|response| !response.changes.is_empty()).await;
        }
    };
    let (mut written, ()) = tokio::join!(writes, reads);
    all.expect(&written).await;
    equal.expect(&written).await;
    assert!(all.changes.iter().all(|change| change.entry.as_ref().unwrap().value == "v"));
    written.retain(|(key, _)| key.starts_with("k1"));
    some.expect(&written).await;
    assert!(some.changes.iter().all(|change| change.entry.as_ref().unwrap().value.is_empty()));
    assert_eq!(nodes.one.metrics.watch_changes.get(), 160);
    drop((all, equal));
    assert_eq!((nodes.one.feed.watches.count(), nodes.two.feed.watches.count()), (0, 1));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn all_keys_of_a_batch_within_a_shard_arrive_at_its_version() {
    let (nodes, keys) = (Nodes::start().await, keys_on(2, 3));
    let mut all = Reader::open(&nodes.one, prefix("k")).await;
    let mut last = Reader::open(&nodes.two, only(&keys[2])).await;
    let answer = commit(&nodes.one, count_all(&keys)).await.unwrap();
    assert_eq!(answer.served.len(), 1, "it takes one entry");
    let written: Vec<Written> = keys.into_iter().map(|key| (key, answer.version)).collect();
    all.expect(&written).await;
    last.expect(&written[2..]).await;
    assert_eq!(all.versions.len(), 3, "each change has the position of its own entity");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_on_another_node_after_a_version_or_after_those_of_its_arcs() {
    let nodes = Nodes::start().await;
    let (start, older) = (snapshot(&nodes.one).await, write_keys(&nodes.one).await);
    let (middle, newer) = (snapshot(&nodes.one).await, write_keys(&nodes.one).await);
    Reader::open(&nodes.two, after(middle)).await.expect(&newer).await;

    let arc = |shard: u64, version: u64| v1::ArcVersion {
        start: (shard - 1) * QUARTER,
        end: shard * QUARTER,
        version,
    };
    let request = v1::WatchRequest { arcs: vec![arc(1, 0), arc(3, middle)], ..after(start) };
    let shard = |it: &Written| shard_of("", &it.0);
    let older = older.into_iter().filter(|it| shard(it) == 1);
    let newer = newer.into_iter().filter(|it| [1, 3].contains(&shard(it)));
    Reader::open(&nodes.two, request).await.expect(&older.chain(newer).collect::<Vec<_>>()).await;

    let future = open(&nodes.two, after(middle + HybridTime::at_ms(3_600_000).0)).await;
    assert_eq!(future.err().map(|fault| fault.reason), Some(Reason::InvalidArgument));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watches_that_resume_together_share_their_reads() {
    let (nodes, mut written) = (Nodes::start().await, Vec::new());
    let mut starts = Vec::new();
    for _ in 0..3 {
        starts.push(snapshot(&nodes.one).await);
        written.extend(write_keys(&nodes.one).await);
        nodes.clock.advance(Duration::from_secs(2));
    }
    let (before, mut readers) = (nodes.net.forwards.load(Ordering::SeqCst), Vec::new());
    for number in 0..240 {
        // Single keys, and prefixes of ten keys or of none.
        let (key, after_version) = (format!("k{:02}", number % 80), starts[number % 3]);
        let (request, start) = match number % 80 {
            0..40 => (only(&key), key),
            40..44 => (prefix(""), format!("k{}", number % 4)),
            _ => (prefix(""), key),
        };
        let request = v1::WatchRequest { prefix: start.clone().into(), after_version, ..request };
        let own = written.iter().filter(|it| it.0.starts_with(&start) && it.1 > after_version);
        readers.push((Reader::open(&nodes.two, request).await, own.cloned().collect::<Vec<_>>()));
    }
    let newest = written.last().unwrap().1;
    join_all(readers.iter_mut().map(|(reader, own)| async move {
        reader.find(|response| response.resolved_version >= newest).await;
        let arrived = reader.changes.iter().map(|it| (text(&it.key), it.version));
        let mut arrived: Vec<Written> = arrived.collect();
        arrived.sort();
        own.sort();
        assert_eq!(arrived, *own);
    }))
    .await;
    let requests = nodes.net.forwards.load(Ordering::SeqCst) - before;
    assert!(requests < 100, "{requests} requests, where reads of their own take 300");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_line_passes_a_first_watch_that_stays_after_a_deletion() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let request = v1::WatchRequest { in_line: true, ..only(&key) };
    let mut first = Reader::open(&nodes.one, request.clone()).await;
    let mut second = Reader::open(&nodes.one, request).await;
    first.expect(&[write(&nodes.one, &key, "held").await]).await;
    let delete = v1::DeleteRequest { key: key.clone().into(), ..Default::default() };
    nodes.one.execute(v1::pipeline_request::Operation::Delete(delete)).await.expect("a write");
    first.find(|response| !response.changes.is_empty()).await;
    second.find(|response| !response.is_queued).await;
    second.changes.clear();
    second.expect(&[write(&nodes.one, &key, "held again").await]).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_split_or_a_merge_breaks_no_watch() {
    for splits in [true, false] {
        let nodes = Nodes::start().await;
        let mut live = Reader::open(&nodes.two, prefix("k")).await;
        let mut unread = Reader::open(&nodes.two, prefix("k")).await;
        let mut single = Vec::new();
        for number in 0..40 {
            let key = format!("k{number:02}");
            single.push((Reader::open(&nodes.two, only(&key)).await, key));
        }
        let mut written = write_keys(&nodes.one).await;
        live.expect(&written).await;
        written.extend(write_keys(&nodes.one).await);
        let map = if splits { split(&nodes.one).await } else { merge(&nodes.one).await };
        nodes.one.map.update_from_proto(&map).unwrap();
        written.extend(write_keys(&nodes.one).await);
        // The watches' node learns of it only now, and only by asking.
        *nodes.two.source.newer.lock() = Some(map);
        live.expect(&written).await;
        unread.expect(&written).await;
        for (mut reader, key) in single {
            let own: Vec<_> = written.iter().filter(|it| it.0 == key).cloned().collect();
            reader.expect(&own).await;
        }
        nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_beside_idle_watches_cause_no_polls_and_no_reads() {
    let (nodes, busy) = (Nodes::start().await, format!("{}/", "x".repeat(1_000)));
    let keys = (0..).map(|number| format!("{busy}{number}"));
    let keys: Vec<_> = keys.filter(|key| shard_of("", key) == 3).take(1_200).collect();
    let mut of_prefix = Reader::open(&nodes.one, prefix("key-")).await;
    let mut of_key = Reader::open(&nodes.one, only(&key_on(3))).await;
    sleep(Duration::from_secs(1)).await;
    let before = nodes.net.forwards.load(Ordering::SeqCst);
    for key in &keys {
        write(&nodes.two, key, "v").await;
        sleep(Duration::from_millis(2)).await;
    }
    // Only a quarter of a MiB of keys ends a poll, so that no later one has to skip them.
    let polls = nodes.net.forwards.load(Ordering::SeqCst) - before;
    assert!((4..=8).contains(&polls), "{polls} polls");
    let written = [write(&nodes.two, &key_on(3), "v").await];
    of_prefix.expect(&written).await;
    of_key.expect(&written).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_one_key_needs_no_other_shard() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let mut reader = Reader::open(&nodes.one, only(&key)).await;
    let opened = reader.resolved;
    let idle = reader.find(|_| true).await.resolved_version;
    assert!(idle > opened && nodes.one.feed.watches.lag() < Duration::from_secs(10));
    reader.expect(&[write(&nodes.one, &key, "v").await]).await;
    reader.watch.check(1);
    assert!(reader.find(|response| response.checked == 1).await.unchecked.is_empty());
    assert_eq!(nodes.net.forwards.load(Ordering::SeqCst), 0);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_watch_gets_its_first_change_promptly() {
    let (nodes, mut readers) = (Nodes::start().await, Vec::new());
    let keys = (0..).map(|number| format!("key-{number}"));
    for key in keys.filter(|key| shard_of("", key) > 2).take(20) {
        let mut reader = Reader::open(&nodes.one, only(&key)).await;
        let (_, version) = write(&nodes.two, &key, "v").await;
        let written_at = Instant::now();
        let changes = reader.find(|response| !response.changes.is_empty()).await.changes;
        assert_eq!(changes.iter().map(|it| it.version).collect::<Vec<_>>(), [version]);
        let delay = written_at.elapsed();
        assert!(delay < Duration::from_millis(50), "{key} after {delay:?}");
        readers.push(reader);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_watches_do_not_starve_an_open_one_on_a_slow_link() {
    let (nodes, key) = (Nodes::start().await, key_on(3));
    let mut reader = Reader::open(&nodes.one, only(&key)).await;
    let (opened, mut others) = (reader.resolved, Vec::new());
    nodes.net.feed_delay_ms.store(600, Ordering::SeqCst);
    let open_others = async {
        for number in 0..100 {
            let request = v1::WatchRequest { prefix: format!("x{number}").into(), ..after(opened) };
            others.push(Reader::open(&nodes.one, request).await);
            sleep(Duration::from_millis(100)).await;
        }
    };
    let follow = async {
        sleep(Duration::from_secs(2)).await;
        reader.expect(&[write(&nodes.two, &key, "v").await]).await;
    };
    tokio::select! {
        () = open_others => panic!("the change has not arrived within 8 s"),
        () = follow => {}
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_is_down_for_all_ends_no_watch_of_its_key() {
    let (nodes, key) = (Nodes::start().await, key_on(3));
    let mut reader = Reader::open(&nodes.one, only(&key)).await;
    nodes.net.cut.store(true, Ordering::SeqCst);
    let written = [write(&nodes.two, &key, "v").await];
    sleep(Duration::from_secs(30)).await;
    nodes.net.cut.store(false, Ordering::SeqCst);
    reader.expect(&written).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_shard_holds_back_only_the_resolved_version_and_its_own_checks() {
    let nodes = Nodes::start().await;
    let start = snapshot(&nodes.one).await;
    nodes.net.cut.store(true, Ordering::SeqCst);
    let mut reader = Reader::open(&nodes.one, after(start)).await;
    nodes.clock.advance(Duration::from_secs(8));
    let far = write(&nodes.two, &key_on(3), "v").await;
    let near = write(&nodes.one, &key_on(1), "v").await;
    let response = reader.find(|response| !response.changes.is_empty()).await;
    assert_eq!((response.changes.len(), response.resolved_version), (1, start));
    assert!(response.arcs[0].start == 0 && response.arcs[0].version >= near.1, "{response:?}");
    reader.watch.check(1);
    let unchecked = reader.find(|response| response.checked == 1).await.unchecked;
    assert!(unchecked.last().is_some_and(|arc| arc.start <= 2 * QUARTER && arc.end == 0));
    assert!(nodes.one.feed.watches.lag() > Duration::ZERO);
    nodes.net.cut.store(false, Ordering::SeqCst);
    reader.expect(&[far, near]).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_check_is_answered_after_the_changes_that_were_acknowledged_before_it() {
    let nodes = Nodes::start().await;
    let mut reader = Reader::open(&nodes.one, prefix("k")).await;
    let deadline = Instant::now() + TIMEOUT;
    // On a busy machine a leader may miss a round.
    for number in 1.. {
        let written = write_keys(&nodes.two).await;
        reader.watch.check(number);
        if reader.find(|response| response.checked == number).await.unchecked.is_empty() {
            assert_eq!(reader.changes.len(), number as usize * written.len());
            break;
        }
        assert!(Instant::now() < deadline, "no round reached all leaders");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_version_beyond_the_history_is_an_error_and_no_gap() {
    let nodes = Nodes::start().await;
    let (start, key) = (snapshot(&nodes.one).await, key_on(3));
    let (_, lost) = write(&nodes.one, &key, "old").await;
    nodes.clock.advance(Duration::from_secs(600));
    write(&nodes.one, &key, "new").await;
    let arcs = vec![v1::ArcVersion { start: 2 * QUARTER, end: 3 * QUARTER, version: start }];
    let mut reader = Reader::open(&nodes.one, v1::WatchRequest { arcs, ..after(0) }).await;
    let fault = reader.fault().await;
    assert_eq!(fault.reason, Reason::VersionGone, "{fault}");
    assert!(fault.number(metadata::OLDEST_VERSION) > Some(lost), "{fault:?}");
    assert_eq!((reader.resolved, reader.changes.len()), (start, 0));
    assert_eq!(nodes.one.feed.watches.count(), 0);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_longer_than_the_history_costs_an_open_watch_nothing() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let retention = Retention::new(nodes.one.feed.peers.clone(), Arc::new(|_| None));
    let (mut reader, mut written) = (Reader::open(&nodes.two, prefix("k")).await, Vec::new());
    // Its arrival shows that the shard has been polled.
    reader.expect(&[write(&nodes.one, &key, "received").await]).await;
    retention.holds.hold_for_watches().await;
    let resolved = reader.resolved;
    drop(reader);
    written.push(write(&nodes.one, &key, "not received").await);
    nodes.clock.advance(Duration::from_secs(3_600));
    written.push(write(&nodes.one, &key, "first after the outage").await);
    retention.holds.hold_for_watches().await;
    Reader::open(&nodes.two, after(resolved)).await.expect(&written).await;

    // Soon the keyspace has its usual history again.
    let group = nodes.one.host.group(ShardId(1)).unwrap();
    for _ in 0..13 {
        nodes.clock.advance(Duration::from_secs(5));
        retention.holds.hold_for_watches().await;
    }
    assert!(group.threshold(1) > written[0].1, "{:?}", group.holds());
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_reaches_no_leader_ends_its_watches_and_refuses_new_ones() {
    for request in [prefix("k"), only(&key_on(1))] {
        cut_off_watch(request).await;
    }
}

async fn cut_off_watch(request: v1::WatchRequest) {
    let nodes = Nodes::start().await;
    let mut reader = Reader::open(&nodes.one, request).await;
    // Without its replicas, node 1 finds no leader of shards 1 and 2 either.
    nodes.net.cut.store(true, Ordering::SeqCst);
    nodes.one.host.shutdown().await;
    for _ in 0..60 {
        if nodes.one.feed.watches.count() > 0 {
            nodes.advance_timers(Duration::from_millis(500)).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    assert_eq!(reader.fault().await.reason, Reason::NoQuorum);
    let refused = open(&nodes.one, after(reader.resolved)).await;
    assert_eq!(refused.err().map(|fault| fault.reason), Some(Reason::NoQuorum));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_cursor_that_cannot_have_seen_lost_writes_passes_a_recovery() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let passing = |version| v1::WatchRequest { passes_loss: true, ..after(version) };
    let mut plain = Reader::open(&nodes.two, after(0)).await;
    let kept_upto = plain.resolved;
    let mut running = Reader::open(&nodes.two, passing(kept_upto)).await;
    let written = [write(&nodes.one, &key, "a").await, write(&nodes.one, &key, "b").await];
    let (doubtful, lost_before) = (written[0].1, written[1].1);
    let losses = Some(v1::Losses { nodes: Vec::new(), lost_before, kept_upto });
    let map = v1::ShardMap { losses, ..shard_map(2) };
    for node in [&nodes.one, &nodes.two] {
        node.map.update_from_proto(&map).expect("a valid map");
    }
    assert_eq!(plain.fault().await.reason, Reason::VersionGone);
    assert_eq!(running.fault().await.reason, Reason::NoQuorum);
    for request in [after(kept_upto), passing(doubtful)] {
        let refused = open(&nodes.two, request).await.err().expect("it may have seen lost writes");
        assert_eq!(refused.reason, Reason::VersionGone, "{refused}");
    }
    Reader::open(&nodes.two, passing(kept_upto)).await.expect(&written).await;
    nodes.stop().await;
}

/// Sets the change log of the keyspace `default` in the nodes' maps and on shard 1.
async fn switch_log(nodes: &Nodes, revision: u64, off_in_map: bool, change_log_off: bool) {
    let mut map = shard_map(1 + revision);
    (map.keyspaces[1].revision, map.keyspaces[1].change_log_off) = (revision, off_in_map);
    for node in [&nodes.one, &nodes.two] {
        node.map.update_from_proto(&map).expect("a valid map");
    }
    let settings =
        Settings { keyspace: 1, history_ms: 60_000, revision, change_log_off, indexes: None };
    let group = nodes.one.host.group(ShardId(1)).expect("node 1 has shard 1");
    group.update_settings(vec![settings]).await.expect("the replica leads");
}

#[tokio::test(start_paused = true)]
async fn a_log_that_is_switched_off_ends_watches_and_leaves_no_gap() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let mut reader = Reader::open(&nodes.two, after(0)).await;
    let rows = v1::WatchRequest { keyspace: "rows".into(), ..after(0) };
    let mut other = Reader::open(&nodes.two, rows).await;
    // The shard alone must prevent the gap, because a node's map can lag.
    switch_log(&nodes, 1, false, true).await;
    let (_, unlogged) = write(&nodes.one, &key, "unlogged").await;
    assert_eq!(reader.fault().await.reason, Reason::VersionGone);
    assert!(reader.resolved < unlogged && reader.changes.is_empty());

    switch_log(&nodes, 2, true, true).await;
    let refused = open(&nodes.two, after(0)).await.err().expect("the log is off");
    assert_eq!(refused.reason, Reason::Unsupported);
    assert!(refused.message.contains("keyspace set default --change-log on"), "{refused}");

    switch_log(&nodes, 3, false, false).await;
    let mut resumed = Reader::open(&nodes.two, after(reader.resolved)).await;
    assert_eq!(resumed.fault().await.reason, Reason::VersionGone);
    assert!(resumed.resolved < unlogged);
    let mut fresh = Reader::open(&nodes.two, after(0)).await;
    fresh.expect(&[write(&nodes.one, &key, "logged").await]).await;
    let row = v1::PutRequest { keyspace: "rows".into(), ..put("a/b", "v") };
    other.expect(&[("a/b".to_owned(), nodes.one.put(row).await.unwrap().version)]).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_delete_range_is_one_deletion_per_key_and_expiry_is_no_change() {
    let nodes = Nodes::start().await;
    write_keys(&nodes.one).await;
    let request = v1::WatchRequest { with_before: true, ..prefix("k") };
    let mut reader = Reader::open(&nodes.two, request).await;
    let brief = v1::PutRequest { ttl_ms: 1_000, ..put("k-brief", "v") };
    nodes.one.put(brief).await.unwrap();
    let mut request = v1::DeleteRangeRequest { prefix: "k1".into(), ..Default::default() };
    // The first call only returns a token, and the second deletes.
    for _ in 0..2 {
        let (router, ctx) = (nodes.one.router.clone(), RequestContext::client(None));
        let mut delete = DeleteRange::begin(router, request.clone(), ctx).await.unwrap();
        while let Some(progress) = delete.next_round().await.unwrap() {
            request.resume_token = progress.resume_token;
        }
    }
    nodes.clock.advance(Duration::from_secs(3));
    let (_, last) = write(&nodes.one, "k99", "v").await;
    reader.find(|response| response.resolved_version >= last).await;
    reader.changes.sort_by_key(|change| change.key.clone());
    let [brief, deletions @ .., _] = &reader.changes[..] else { panic!("{:?}", reader.changes) };
    assert!(brief.key == "k-brief" && brief.entry.as_ref().unwrap().expires_at_ms > 0);
    let keys: Vec<_> = deletions.iter().map(|change| text(&change.key)).collect();
    assert_eq!(keys, (10..20).map(|number| format!("k{number}")).collect::<Vec<_>>());
    for change in deletions {
        assert!(change.entry.is_none() && change.before.as_ref().unwrap().value == "v");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_arrives_in_bounded_responses_although_calls_are_cancelled() {
    let nodes = Nodes::start().await;
    let mut reader = Reader::open(&nodes.one, prefix("k")).await;
    let (value, mut written) = ("v".repeat(100 << 10), Vec::new());
    for shard in (1..=4).cycle().take(48) {
        written.push(write(&nodes.one, &key_on(shard), &value).await);
    }
    while reader.changes.len() < written.len() {
        let response = match reader.next().now_or_never() {
            Some(response) => response.unwrap(),
            None => reader.find(|response| !response.changes.is_empty()).await,
        };
        assert!(response.changes.len() * value.len() <= PAGE_BYTES_MAX);
    }
    reader.expect(&written).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_nobody_reads_ends_and_frees_its_place() {
    let nodes = Nodes::start().await;
    let mut reader = Reader::open(&nodes.one, prefix("k")).await;
    nodes.advance_timers(UNREAD_MAX).await;
    until(|| nodes.one.feed.watches.count() == 0).await;
    assert_eq!(reader.next().await.unwrap_err().reason, Reason::Overloaded);
    assert_eq!(nodes.one.feed.watches.lag(), Duration::ZERO);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_ends_with_its_keyspace_or_its_node() {
    let nodes = Nodes::start().await;
    let rows = || v1::WatchRequest { keyspace: "rows".to_owned(), ..Default::default() };
    let other_id = RequestContext { keyspace_id: 9, ..RequestContext::client(None) };
    let refused = nodes.one.feed.watches.open(rows(), other_id).await;
    assert_eq!(refused.err().map(|fault| fault.reason), Some(Reason::StaleRoute));
    let system = open(&nodes.one, v1::WatchRequest { keyspace: "system".to_owned(), ..rows() });
    assert_eq!(system.await.err().map(|fault| fault.reason), Some(Reason::NotAllowed));

    for (epoch, reason) in
        [(2, Reason::KeyspaceClosed), (4, Reason::VersionGone), (6, Reason::UnknownKeyspace)]
    {
        let mut reader = Reader::open(&nodes.one, rows()).await;
        let mut map = shard_map(epoch);
        match reason {
            Reason::KeyspaceClosed => map.keyspaces[2].fence = 5,
            Reason::VersionGone => map.keyspaces[2].readable_from = reader.resolved + 1,
            _ => map.keyspaces[2].id = 3,
        }
        nodes.one.map.update_from_proto(&map).unwrap();
        assert_eq!(reader.fault().await.reason, reason);
        nodes.one.map.update_from_proto(&shard_map(epoch + 1)).unwrap();
    }

    let mut reader = Reader::open(&nodes.one, rows()).await;
    let (fault, ()) = tokio::join!(reader.fault(), async { nodes.one.draining.cancel() });
    assert_eq!(fault.reason, Reason::Draining);
    nodes.stop().await;
}
