//! Tests queries and backfills over four shards on two nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, ShardId};
use coracle_proto::v1::field_value::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::{index, v1};
use coracle_server_request::call::Call;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::scan::Scan;
use tokio::time::{Instant, sleep};

use crate::service_commit::{batch, commit, item};
use crate::service_harness::{Node, Nodes, key_on, open_rights, put, shard_map, shard_of, until};
use crate::service_scan::{keys, pages};
use crate::service_split::{newer, split};

const NAME: &str = "ranks";

/// Adds the index [`NAME`] to a keyspace of a map.
fn with_index(mut map: v1::ShardMap, keyspace: u32, fields: &[&str]) -> v1::ShardMap {
    let fields = fields.iter().map(|field| (*field).to_owned()).collect();
    let request = v1::CreateIndexRequest { name: NAME.to_owned(), fields, ..Default::default() };
    index::create(&mut map, KeyspaceId(keyspace), &request).unwrap();
    map
}

fn ranked(map: v1::ShardMap) -> v1::ShardMap {
    with_index(map, 1, &["$.team", "$.rank"])
}

fn value(team: usize, rank: usize) -> String {
    format!(r#"{{"team":{team},"rank":{rank},"text":"{}"}}"#, "v".repeat(200))
}

/// Writes keys of two teams, whose ranks fall as the keys rise. Returns team 0 by rank.
async fn write_teams(node: &Node, count: usize) -> Vec<Bytes> {
    for n in 0..count {
        node.put(put(&format!("k{n:04}"), &value(n % 2, count - n))).await.unwrap();
    }
    (0..count).rev().filter(|n| n % 2 == 0).map(|n| format!("k{n:04}").into()).collect()
}

fn number(number: usize) -> v1::FieldValue {
    v1::FieldValue { kind: Some(Kind::Number(number.to_string())) }
}

fn query(index: v1::IndexQuery) -> v1::ScanRequest {
    let index = Some(Box::new(v1::IndexQuery { name: NAME.to_owned(), ..index }));
    v1::ScanRequest { index, page_bytes: 16 << 10, ..Default::default() }
}

fn of_team(team: usize) -> v1::IndexQuery {
    v1::IndexQuery { equal: vec![number(team)], ..Default::default() }
}

fn at(at_version: u64, request: v1::ScanRequest) -> v1::ScanRequest {
    v1::ScanRequest { read: Some(v1::ReadOptions { at_version, ..Default::default() }), ..request }
}

async fn found(node: &Node, request: v1::ScanRequest) -> Result<Vec<Bytes>, Fault> {
    pages(node, request).await.map(|pages| keys(&pages))
}

fn fill_of(node: &Node, shard: u64) -> v1::IndexFill {
    node.backfills.status(&node.host.group(ShardId(shard)).unwrap()).remove(0)
}

#[tokio::test(start_paused = true)]
async fn a_query_merges_all_shards_by_position_in_both_directions() {
    let nodes = Nodes::start().await;
    let all = write_teams(&nodes.one, 400).await;
    nodes.one.put(put("plain", "no JSON")).await.unwrap();
    nodes.adopt(&ranked(shard_map(2))).await;
    nodes.until_filled().await;
    for reverse in [false, true] {
        let expected: Vec<Bytes> =
            if reverse { all.iter().rev().cloned().collect() } else { all.clone() };
        let request = |index| v1::ScanRequest { reverse, ..query(index) };
        let whole = pages(&nodes.two, request(of_team(0))).await.unwrap();
        assert!(whole.len() > 2 && keys(&whole) == expected, "{:?}", keys(&whole));
        let resume_token = whole[0].resume_token.clone();
        let rest = found(&nodes.one, v1::ScanRequest { resume_token, ..request(of_team(0)) }).await;
        assert_eq!(rest.unwrap(), expected[whole[0].entries.len()..]);

        let after = whole[0].entries[4].position.clone();
        let next = request(v1::IndexQuery { after, ..of_team(0) });
        let next = v1::ScanRequest { limit: 20, keys_only: true, ..next };
        let next = pages(&nodes.one, next).await.unwrap();
        assert_eq!(keys(&next), expected[5..25]);
        assert!(next[0].entries[0].entry.as_ref().unwrap().value.is_empty());
    }
    // The ranks of team 0 are 2, 4, 6 and so on.
    let bound = |rank, exclusive| Some(v1::FieldBound { value: Some(number(rank)), exclusive });
    let between = v1::IndexQuery { lower: bound(8, true), upper: bound(14, false), ..of_team(0) };
    assert_eq!(found(&nodes.one, query(between)).await.unwrap(), all[4..7]);
    let left_out = v1::IndexQuery { left_out: true, ..Default::default() };
    assert_eq!(found(&nodes.one, query(left_out)).await.unwrap(), ["plain"]);
    assert_eq!(nodes.one.metrics.index_strays.get() + nodes.two.metrics.index_strays.get(), 0);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_query_sees_its_version_and_every_acknowledged_batch() {
    let (nodes, [home, other]) = (Nodes::start().await, [1, 3].map(key_on));
    let unfilled = nodes.one.put(put(&home, &value(0, 1))).await.unwrap().version;
    let began = Instant::now();
    nodes.adopt(&ranked(shard_map(2))).await;
    nodes.until_filled().await;
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    let before = pages(&nodes.one, query(of_team(0))).await.unwrap()[0].version;

    // The participant's lock outlasts the answer.
    nodes.net.step_delay_ms.store(100, Ordering::SeqCst);
    let join = |key: &str, rank| {
        let put = v1::PutOperation { value: value(1, rank).into(), ..Default::default() };
        item(key, v1::operation::Kind::Put(put), None)
    };
    commit(&nodes.one, batch(vec![join(&home, 2), join(&other, 1)])).await.unwrap();
    assert_eq!(found(&nodes.two, query(of_team(1))).await.unwrap(), [other, home.clone()]);
    assert!(found(&nodes.two, query(of_team(0))).await.unwrap().is_empty());
    assert_eq!(found(&nodes.two, at(before, query(of_team(0)))).await.unwrap(), [home]);
    let refused = found(&nodes.two, at(unfilled, query(of_team(0)))).await.unwrap_err();
    assert_eq!(refused.reason, Reason::IndexNotFilled);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_query_of_one_entity_needs_only_its_shard() {
    let nodes = Nodes::start().await;
    let entity = (0..).map(|n| format!("e{n}")).find(|it| shard_of("rows", &format!("{it}/")) == 1);
    let entity = entity.unwrap();
    let [first, second] = ["b", "a"].map(|row| format!("{entity}/{row}"));
    for (rank, key) in [first.as_str(), second.as_str(), "other/a"].into_iter().enumerate() {
        let write = v1::PutRequest { keyspace: "rows".to_owned(), ..put(key, &value(0, rank)) };
        nodes.one.put(write).await.unwrap();
    }
    nodes.adopt(&with_index(shard_map(2), 2, &["entity", "$.rank"])).await;
    nodes.until_filled().await;
    nodes.net.cut.store(true, Ordering::SeqCst);
    let equal = vec![v1::FieldValue { kind: Some(Kind::Text(entity.into())) }];
    let request = query(v1::IndexQuery { equal, ..Default::default() });
    let request = v1::ScanRequest { keyspace: "rows".to_owned(), ..request };
    assert_eq!(found(&nodes.one, request).await.unwrap(), [first, second]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_index_is_unknown_only_if_the_controller_agrees() {
    let nodes = Nodes::start().await;
    let unreachable = Err(Fault::new(Reason::Unreachable, "a test"));
    for (answer, reason) in [
        (Ok(Some(2)), Reason::StaleRoute),
        (unreachable, Reason::StaleRoute),
        (Ok(None), Reason::IndexNotFound),
    ] {
        *nodes.two.source.index_id.lock() = Some(answer);
        let call = Call::lone(Operation::Scan(query(of_team(0))), RequestContext::client(None));
        assert_eq!(nodes.two.door.check(&open_rights(), call).await.unwrap_err().reason, reason);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_fill_waits_for_an_open_keyspace_and_for_disk_space_but_a_drop_does_not() {
    let nodes = Nodes::start().await;
    let all = write_teams(&nodes.one, 100).await;
    let reason = async || found(&nodes.two, query(of_team(0))).await.unwrap_err().reason;
    assert_eq!(reason().await, Reason::IndexNotFound);
    let mut map = ranked(shard_map(2));
    map.keyspaces[1].fence = 7;
    nodes.adopt(&map).await;
    sleep(Duration::from_secs(2)).await;
    let fill = fill_of(&nodes.one, 1);
    assert!(!fill.filled && fill.stalled_ms == 0 && fill.waits_for.contains("closed"), "{fill:?}");

    nodes.one.gate.0.store(true, Ordering::SeqCst);
    (map.epoch, map.keyspaces[1].fence) = (3, 0);
    nodes.adopt(&map).await;
    sleep(Duration::from_secs(2)).await;
    let fill = fill_of(&nodes.one, 1);
    assert!(
        (1_000..3_000).contains(&fill.stalled_ms) && fill.waits_for.contains("disk"),
        "{fill:?}"
    );
    assert!(fill_of(&nodes.two, 3).filled);
    assert_eq!(reason().await, Reason::IndexNotFilled);
    nodes.one.gate.0.store(false, Ordering::SeqCst);
    nodes.until_filled().await;
    assert_eq!(found(&nodes.two, query(of_team(0))).await.unwrap(), all);

    nodes.one.gate.0.store(true, Ordering::SeqCst);
    map.epoch = 4;
    index::remove(&mut map, KeyspaceId(1), NAME).unwrap();
    nodes.adopt(&map).await;
    assert_eq!(reason().await, Reason::IndexNotFound);
    until(|| nodes.one.host.groups().iter().all(|group| group.indexes().is_empty())).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_fill_waits_while_its_keyspace_is_above_its_quota_but_a_drop_does_not() {
    let nodes = Nodes::start().await;
    let all = write_teams(&nodes.one, 100).await;
    let quota = |id| v1::Limit {
        name: format!("size-{id}"),
        keyspace: Some(v1::KeyspaceRef { id, ..Default::default() }),
        stored_bytes: 1,
        ..Default::default()
    };
    let limits = &nodes.one.limits;
    limits.configure(&[quota(1), quota(2)], 2);
    limits.set_over_quota(&[1]);
    let mut map = ranked(shard_map(2));
    nodes.adopt(&map).await;
    sleep(Duration::from_secs(2)).await;
    let fill = fill_of(&nodes.one, 1);
    assert!(!fill.filled && fill.keys_read == 0 && fill.stalled_ms > 0, "{fill:?}");
    assert!(fill.waits_for.contains("limit size-1"), "{fill:?}");

    // The quota of another keyspace does not matter.
    limits.set_over_quota(&[2]);
    nodes.until_filled().await;
    limits.set_over_quota(&[1]);
    assert_eq!(found(&nodes.one, query(of_team(0))).await.unwrap(), all);

    map.epoch = 3;
    index::remove(&mut map, KeyspaceId(1), NAME).unwrap();
    nodes.adopt(&map).await;
    until(|| nodes.one.host.groups().iter().all(|group| group.indexes().is_empty())).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_query_that_was_admitted_for_one_index_reads_no_other_of_its_name() {
    let nodes = Nodes::start().await;
    let mut map = ranked(shard_map(2));
    index::remove(&mut map, KeyspaceId(1), NAME).unwrap();
    nodes.adopt(&ranked(map)).await;
    nodes.until_filled().await;
    let for_id = async |id| found(&nodes.one, query(v1::IndexQuery { id, ..of_team(0) })).await;
    assert_eq!(for_id(1).await.unwrap_err().reason, Reason::StaleRoute);
    for_id(3).await.unwrap();
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_may_lack_a_restore_does_not_call_its_index_filled() {
    let nodes = Nodes::start().await;
    let mut map = ranked(shard_map(2));
    nodes.adopt(&map).await;
    nodes.until_filled().await;
    map.epoch = 3;
    map.keyspaces[1].revision += 1;
    map.keyspaces[1].readable_from = u64::MAX;
    nodes.one.map.update_from_proto(&map).unwrap();
    assert!(!fill_of(&nodes.one, 1).filled);
    nodes.adopt(&map).await;
    assert!(fill_of(&nodes.one, 1).filled);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn both_halves_of_a_split_finish_its_fill() {
    let nodes = Nodes::start().await;
    let all = write_teams(&nodes.one, 400).await;
    nodes.adopt(&ranked(shard_map(2))).await;
    until(|| fill_of(&nodes.one, 2).keys_read > 0).await;
    nodes.one.gate.0.store(true, Ordering::SeqCst);
    let split = split(&nodes).await;
    assert!(!fill_of(&nodes.one, 2).filled && !fill_of(&nodes.one, 5).filled);
    nodes.adopt(&ranked(v1::ShardMap { epoch: 3, ..newer(&split) })).await;
    nodes.one.gate.0.store(false, Ordering::SeqCst);
    nodes.until_filled().await;
    assert_eq!(found(&nodes.two, query(of_team(0))).await.unwrap(), all);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_query_across_a_split_returns_each_key_once() {
    let nodes = Nodes::start().await;
    nodes.adopt(&ranked(shard_map(2))).await;
    nodes.until_filled().await;
    let all = write_teams(&nodes.one, 400).await;
    let (router, ctx) = (nodes.two.router.clone(), RequestContext::client(None));
    let mut scan = Scan::begin(router, query(of_team(0)), ctx).await.unwrap();
    let mut read = vec![scan.next_page().await.unwrap().unwrap()];
    let split = split(&nodes).await;
    nodes.adopt(&ranked(v1::ShardMap { epoch: 3, ..newer(&split) })).await;
    nodes.one.put(put("late", &value(0, 999))).await.unwrap();
    scan.release();
    while let Some(page) = scan.next_page().await.unwrap() {
        read.push(page);
    }
    assert!(read.len() > 2 && keys(&read) == all, "{:?}", keys(&read));
    nodes.stop().await;
}
