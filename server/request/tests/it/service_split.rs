//! Tests requests across a split, on two nodes with stale maps. Catches a key that is routed to the
//! wrong half forever, a scan that misses or repeats keys, and a stale session read.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::token::{Seen, SessionToken};
use coracle_proto::v1;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::group::{Split, SplitPlan};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::import::import;
use coracle_server_request::scan::Scan;
use coracle_storage::ReplicaId;
use tokio::time::Instant;

use crate::service_harness::{Nodes, get, key_on, put, shard_map, shard_of, until};

/// The shard on node 1 that is split in the middle, and its child.
const PARENT: u64 = 2;
const CHILD: u64 = 5;

/// Splits the shard on node 1 without updating any map.
pub(crate) async fn split(nodes: &Nodes) -> Split {
    let map = ShardMap::from_proto(&shard_map(1)).expect("a valid map");
    let arc = map.shard(ShardId(PARENT)).and_then(|shard| shard.arc).expect("an arc");
    let group = nodes.one.host.group(ShardId(PARENT)).expect("the replica exists");
    let plan = SplitPlan {
        epoch: group.descriptor().expect("described").epoch,
        at: arc.middle().expect("long enough").0,
        child: ShardId(CHILD),
        replicas: [(ReplicaId(100 + PARENT), ReplicaId(100 + CHILD))].into(),
        rules: EntityRules::of(&map),
    };
    let split = group.split(plan, Instant::now() + Duration::from_secs(20)).await;
    let leads = || nodes.one.host.group(ShardId(CHILD)).is_some_and(|group| group.leads());
    until(leads).await;
    split.expect("a healthy group")
}

/// Returns the map after the split.
pub(crate) fn newer(split: &Split) -> v1::ShardMap {
    let mut map = shard_map(2);
    let parent = map.shards.iter_mut().find(|shard| shard.id == PARENT).expect("the parent");
    let (_, middle) = split.parent.arc.expect("an arc");
    let (_, end) = split.child.arc.expect("an arc");
    (parent.end, parent.epoch) = (middle, split.parent.epoch);
    let replica = v1::Replica { id: 100 + CHILD, node: 1, role: 1, ..Default::default() };
    map.shards.push(v1::Shard {
        id: CHILD,
        start: middle,
        end,
        epoch: split.child.epoch,
        replicas: vec![replica],
        ..Default::default()
    });
    map.shards[1..].sort_by_key(|shard| shard.start);
    map
}

pub(crate) fn publish_map(nodes: &Nodes, split: &Split) {
    for node in [&nodes.one, &nodes.two] {
        *node.source.newer.lock() = Some(newer(split));
    }
}

/// Returns keys that moved from shard 2 to the child.
fn keys_of_child(split: &Split) -> impl Iterator<Item = String> {
    let map = ShardMap::from_proto(&newer(split)).expect("a valid map");
    let keys = (0..).map(|n| format!("k{n:04}"));
    keys.filter(move |key| {
        let keyspace = map.keyspace("").expect("the default keyspace");
        map.locate_key(keyspace, key.as_bytes()).id.0 == CHILD
    })
}

#[tokio::test(start_paused = true)]
async fn standby_imports_no_keyspace_that_a_split_knew_under_another_rule() {
    let nodes = Nodes::start().await;
    let mut map = newer(&split(&nodes).await);
    map.set_role(v1::ClusterRole::Standby);
    map.keyspaces[1..].iter_mut().for_each(|keyspace| keyspace.fence = 7);
    let other = Some(v1::EntityRule { kind: Some(v1::entity_rule::Kind::Delimiter(58)) });
    let younger = v1::Keyspace { id: 3, name: "younger".to_owned(), ..map.keyspaces[2].clone() };
    map.keyspaces[2].entity_rule = other;
    map.keyspaces.push(younger);
    for node in [&nodes.one, &nodes.two] {
        node.map.update_from_proto(&map).expect("a valid map");
    }
    for (keyspace_id, refusal) in [(1, None), (2, Some(Reason::Conflict)), (3, None)] {
        let base = v1::ImportRequest { position: 1 << 16, is_base: true, ..Default::default() };
        let request = v1::ImportRequest { keyspace_id, fence: 7, ..base };
        let ctx = RequestContext::internal(Duration::from_secs(10));
        let imported = import(&nodes.one.router, &request, &ctx).await;
        assert_eq!(imported.err().map(|fault| fault.reason), refusal, "keyspace {keyspace_id}");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_find_the_child_as_soon_as_the_map_knows_it() {
    let nodes = Nodes::start().await;
    for n in 0..200 {
        let key = format!("k{n:04}");
        nodes.two.put(put(&key, &key)).await.expect("a write");
    }
    let split = split(&nodes).await;
    let key = keys_of_child(&split).next().expect("a key of the child");
    assert_eq!(shard_of("", &key), PARENT, "according to the old map");
    // The group knows of the split before any map does.
    let route = Some(v1::Route { shard: PARENT, shard_epoch: 1 });
    let early = nodes.one.put(v1::PutRequest { route, ..put(&key, "early") }).await;
    let served = early.expect("the node holds the child").served;
    assert_eq!(served.map(|served| served.shard), Some(CHILD));
    for node in [&nodes.one, &nodes.two] {
        assert_eq!(node.map.current().map(|map| map.epoch().0), Some(1), "the old map");
        assert_eq!(node.value(&key).await.as_deref(), Some("early"));
    }
    nodes.one.put(put(&key, &key)).await.expect("a write");
    publish_map(&nodes, &split);
    for node in [&nodes.one, &nodes.two] {
        assert_eq!(node.value(&key).await, Some(key.clone()));
        assert_eq!(node.map.current().map(|map| map.epoch().0), Some(2), "the map is refreshed");
    }
    let answer = nodes.two.put(put(&key, "new")).await.expect("a write");
    assert_eq!(answer.served.map(|served| served.shard), Some(CHILD));
    // A request with the old route is now refused.
    let route = Some(v1::Route { shard: PARENT, shard_epoch: 1 });
    let stale = nodes.one.put(v1::PutRequest { route, ..put(&key, "x") }).await;
    assert_eq!(stale.expect_err("a stale route").reason, Reason::StaleRoute);
    for n in 0..200 {
        let other = format!("k{n:04}");
        let wanted = if other == key { "new".to_owned() } else { other.clone() };
        assert_eq!(nodes.one.value(&other).await, Some(wanted), "{other}");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scan_across_a_split_returns_each_key_once() {
    for reverse in [false, true] {
        let nodes = Nodes::start().await;
        let value = "v".repeat(200);
        let mut all: Vec<Bytes> = Vec::new();
        for n in 0..400 {
            let key = format!("k{n:04}");
            nodes.one.put(put(&key, &value)).await.expect("a write");
            all.push(key.into());
        }
        if reverse {
            all.reverse();
        }
        let request = v1::ScanRequest { page_bytes: 16 << 10, reverse, ..Default::default() };
        let call = RequestContext::client(None);
        let scan = Scan::begin(nodes.two.router.clone(), request, call).await;
        let (mut scan, mut found, mut pages) = (scan.expect("accepted"), Vec::new(), 0);
        while let Some(page) = scan.next_page().await.expect("the scan continues") {
            found.extend(page.entries.into_iter().map(|entry| entry.key));
            pages += 1;
            if pages == 1 {
                let split = split(&nodes).await;
                publish_map(&nodes, &split);
                // Later writes are invisible to the scan.
                let key = keys_of_child(&split).nth(3).expect("a key of the child");
                nodes.one.put(put(&format!("{key}-late"), &value)).await.expect("a write");
                scan.release();
            }
        }
        assert!(pages > 3, "{pages} pages");
        assert_eq!(found, all);
        nodes.stop().await;
    }
}

/// A replica that has not applied a split must not serve a session that has written to the child.
#[tokio::test(start_paused = true)]
async fn session_read_is_local_only_if_the_replica_covers_its_mark() {
    let nodes = Nodes::start().await;
    let first = key_on(PARENT);
    nodes.one.put(put(&first, "x")).await.expect("a write");
    let split = split(&nodes).await;
    let key = keys_of_child(&split).next().expect("a key of the child");
    publish_map(&nodes, &split);
    nodes.one.put(put(&key, "new")).await.expect("a write");
    // Returns whether a session with this mark is served from local state, without a read index.
    let epoch = split.child.epoch;
    let is_local = async |shard: u64, epoch: u64, route: u64| {
        let mut token = SessionToken::default();
        token.observe(ShardId(shard), Seen { epoch, index: 1_000_000 }, 0);
        let read = v1::ReadOptions {
            consistency: v1::Consistency::Session.into(),
            session: token.encode(),
            ..Default::default()
        };
        let route = Some(v1::Route { shard: CHILD, shard_epoch: route });
        let request = v1::GetRequest { read: Some(read), route, ..get(&key) };
        let answer = nodes.one.get(request).await.expect("a read");
        assert_eq!(answer.entry.map(|entry| entry.value), Some("new".into()));
        answer.served.expect("metadata").staleness_ms > 0
    };
    assert!(
        is_local(PARENT, epoch, epoch).await,
        "the parent's writes are inherited or irrelevant"
    );
    assert!(is_local(1, 1, epoch).await, "the map shows other keys for that epoch");
    assert!(!is_local(1, epoch + 1, epoch).await, "a later epoch may have owned the key");
    assert!(is_local(77, epoch, epoch).await, "that shard owned the key earlier, if at all");
    assert!(!is_local(77, epoch + 1, epoch).await, "that shard may own the key now");
    assert!(!is_local(1, 1, epoch + 1).await, "the caller's map is newer than this replica");
    nodes.stop().await;
}
