//! Tests the scans that one shard answers like a get, and when they need a fixed version after all.

use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::clock::{Clock, HybridTime};

use crate::service_harness::{Nodes, get, one_shard_map, put};
use crate::service_scan::{fill, keys, pages, scan};
use crate::service_split::split;

/// Far beyond the lead of the version ceiling.
const QUIET: Duration = Duration::from_secs(10);

fn short() -> v1::ScanRequest {
    v1::ScanRequest { ignores_version: true, ..Default::default() }
}

fn last_index(nodes: &Nodes) -> Option<u64> {
    nodes.one.host.group(ShardId(2)).unwrap().status().last_index
}

#[tokio::test(start_paused = true)]
async fn short_reads_of_a_quiet_shard_write_nothing() {
    let nodes = Nodes::start_with_one_shard().await;
    let all: Vec<_> = fill(&nodes.one, 20).await.into_keys().collect();
    let row = v1::PutRequest { keyspace: "rows".to_owned(), ttl_ms: 3_600_000, ..put("a/1", "v") };
    nodes.one.put(row).await.unwrap();
    nodes.clock.advance(QUIET);
    let before = last_index(&nodes);
    let levels = [
        v1::Consistency::Linearizable,
        v1::Consistency::Session,
        v1::Consistency::Bounded,
        v1::Consistency::Any,
    ];
    for (node, level) in
        [&nodes.one, &nodes.two].into_iter().flat_map(|it| levels.map(|at| (it, at)))
    {
        let (consistency, max_staleness_ms) = (level.into(), 5_000);
        let read = Some(v1::ReadOptions { consistency, max_staleness_ms, ..Default::default() });
        let request = v1::ScanRequest { read, ..short() };
        assert_eq!(keys(&pages(node, request.clone()).await.unwrap()), all);
        let limited = v1::ScanRequest { limit: 5, ..request.clone() };
        assert_eq!(keys(&pages(node, limited).await.unwrap()), all[..5]);
        let (keyspace, prefix) = ("rows".to_owned(), "a/".into());
        let entity = v1::ScanRequest { keyspace, prefix, ..request };
        let (keyspace, read) = (entity.keyspace.clone(), entity.read.clone());
        assert_eq!(keys(&pages(node, entity).await.unwrap()), ["a/1"]);
        let found = node.get(v1::GetRequest { keyspace, read, ..get("a/1") }).await.unwrap();
        assert!(found.entry.is_some());
    }
    let batch = v1::BatchGetRequest { keys: all, ..Default::default() };
    nodes.one.execute(Operation::BatchGet(batch)).await.unwrap();
    assert_eq!(last_index(&nodes), before);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_get_of_a_key_that_expired_before_the_last_write_writes_nothing() {
    let nodes = Nodes::start_with_one_shard().await;
    nodes.one.put(v1::PutRequest { ttl_ms: 1_000, ..put("a", "v") }).await.unwrap();
    nodes.clock.advance(QUIET);
    let written = nodes.one.put(put("b", "v")).await.unwrap().version;
    nodes.clock.advance(QUIET);
    let before = last_index(&nodes);
    let found = nodes.one.get(get("a")).await.unwrap();
    assert_eq!((found.entry, last_index(&nodes)), (None, before));
    assert!(found.served.unwrap().judged_at >= written, "a session never sees it again");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_key_that_was_read_as_expired_stays_so_if_the_clocks_are_set_back() {
    let nodes = Nodes::start_with_one_shard().await;
    nodes.one.put(v1::PutRequest { ttl_ms: 8_000, ..put("a", "v") }).await.unwrap();
    nodes.clock.advance(QUIET);
    assert_eq!(nodes.one.value("a").await, None);
    nodes.clock.set_back(QUIET);
    assert_eq!(nodes.one.value("a").await, None);
    assert!(keys(&pages(&nodes.one, short()).await.unwrap()).is_empty());
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_list_of_one_entity_guides_a_split_and_one_of_several_counts_against_it() {
    let nodes = Nodes::start_with_one_shard().await;
    fill(&nodes.one, 36).await;
    let row = v1::PutRequest { keyspace: "rows".to_owned(), ..put("a/1", "v") };
    nodes.one.put(row).await.unwrap();
    let entity = v1::ScanRequest { keyspace: "rows".to_owned(), prefix: "a/".into(), ..short() };
    pages(&nodes.one, entity).await.unwrap();
    assert_eq!(nodes.one.loads.counts(ShardId(2)).batched, 0);
    pages(&nodes.one, short()).await.unwrap();
    assert_eq!(nodes.one.loads.counts(ShardId(2)).batched, 10);
    let group = nodes.one.host.group(ShardId(2)).unwrap();
    let load = group.split_points(Default::default()).await.unwrap().load;
    assert_eq!(load.iter().map(|bucket| bucket.reads).sum::<u64>(), 5);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_version_that_a_caller_or_a_second_page_needs_is_new() {
    let nodes = Nodes::start_with_one_shard().await;
    let all: Vec<_> = fill(&nodes.one, 200).await.into_keys().collect();
    let seen = v1::ScanRequest { limit: 5, ..scan() };
    let long = v1::ScanRequest { ignores_version: true, ..scan() };
    for (request, count) in [(seen, 5), (long, 200)] {
        nodes.clock.advance(QUIET);
        let now = HybridTime::at_ms(nodes.clock.now_ms()).0;
        let found = pages(&nodes.two, request).await.unwrap();
        assert_eq!(keys(&found), all[..count]);
        assert!(found.iter().all(|page| page.version >= now && page.version == found[0].version));
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_short_scan_omits_what_has_expired_since_the_last_write() {
    let nodes = Nodes::start_with_one_shard().await;
    for (key, ttl_ms) in [("a", 1_000), ("b", 11_000), ("c", 0)] {
        nodes.one.put(v1::PutRequest { ttl_ms, ..put(key, "v") }).await.unwrap();
    }
    nodes.clock.advance(QUIET);
    assert_eq!(keys(&pages(&nodes.one, short()).await.unwrap()), ["b", "c"]);
    let soon = v1::ScanRequest { start: "b".into(), ..short() };
    assert_eq!(keys(&pages(&nodes.one, soon).await.unwrap()), ["b", "c"]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_short_scan_of_a_ring_misses_no_key_after_a_split() {
    let nodes = Nodes::start_with_one_shard().await;
    let all: Vec<_> = fill(&nodes.one, 40).await.into_keys().collect();
    let split = split(&nodes).await;
    for node in [&nodes.one, &nodes.two] {
        assert_eq!(pages(node, short()).await.unwrap_err().reason, Reason::StaleRoute);
    }
    let (mut map, (middle, _)) = (one_shard_map(2), split.child.arc.unwrap());
    (map.shards[1].end, map.shards[1].epoch) = (middle, split.parent.epoch);
    let replicas = vec![v1::Replica { id: 105, node: 1, role: 1, ..Default::default() }];
    let (start, epoch) = (middle, split.child.epoch);
    map.shards.push(v1::Shard { id: 5, start, epoch, replicas, ..Default::default() });
    // The scan begins under the old map.
    *nodes.one.source.newer.lock() = Some(map);
    assert_eq!(keys(&pages(&nodes.one, short()).await.unwrap()), all);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn seeks_past_old_versions_skip_no_key() {
    let nodes = Nodes::start_with_one_shard().await;
    let versions = [12, 1, 2, 3, 12, 1, 1, 2];
    for (number, count) in versions.into_iter().enumerate() {
        for version in 1..=count {
            nodes.one.put(put(&format!("k{number}"), &version.to_string())).await.unwrap();
        }
    }
    let found = pages(&nodes.one, short()).await.unwrap().remove(0).entries;
    let values: Vec<_> = found.into_iter().map(|found| found.entry.unwrap().value).collect();
    assert_eq!(values, versions.map(|count| count.to_string()));
    nodes.stop().await;
}
