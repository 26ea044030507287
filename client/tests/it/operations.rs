//! Tests the admin calls for splits, merges and the list of operations.

use coracle_client::admin::{MergeStep, OperationId, OperationKind, SplitAt, SplitStep};
use coracle_client::testing::FakeCluster;
use coracle_client::{ErrorKind, Outcome};

use crate::harness::N1;

#[tokio::test(start_paused = true)]
async fn a_call_that_needs_the_planner_is_unsupported() {
    let cluster = FakeCluster::start();
    let error = cluster.client().await.admin().drain(N1).await.expect_err("no planner");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unsupported, Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_split_merged_again_and_nothing_is_lost() {
    let cluster = FakeCluster::start();
    let kv = cluster.client().await;
    for number in 0..50 {
        kv.put(format!("k{number}"), "1").await.expect("a put");
    }
    let admin = kv.admin();
    let first = admin.map().await.expect("a map").shards[1].clone();
    let preview = admin.split_shard(first.id, SplitAt::Size, true).await.expect("a look");
    assert!(preview.operation.is_none() && preview.at > first.start);
    let begun = admin.split_shard(first.id, SplitAt::Position(preview.at), false).await;
    let begun = begun.expect("a split").operation.expect("an operation");
    let split = begun.split.clone().expect("a split");
    assert_eq!(
        (begun.kind, split.step, split.at),
        (OperationKind::Split, SplitStep::Done, preview.at)
    );
    let child = split.child.expect("the child has an id");
    let map = admin.map().await.expect("a map");
    let new_shard = map.shard(child).expect("the child is in the map");
    assert_eq!((new_shard.start, new_shard.end), (preview.at, first.end));
    let key = (0..50).map(|number| format!("k{number}"));
    let all = kv.multi_get(key.clone()).await.expect("all");
    assert!(all.iter().all(Option::is_some));
    kv.put("k7", "2").await.expect("a put");
    let position = admin.position("default", b"k7").await.expect("known").expect("a position");
    let holds = |shard: &&coracle_client::topology::Shard| {
        shard.id.0 != 0 && shard.start <= position && (shard.end == 0 || position < shard.end)
    };
    assert_eq!(map.shards.iter().filter(holds).count(), 1);
    assert_eq!(admin.position("nowhere", b"k7").await.expect("known"), None);
    let wrong = admin.merge_shards(child, first.id, false).await.expect_err("wrong order");
    assert_eq!(wrong.kind(), ErrorKind::InvalidArgument);
    let merged = admin.merge_shards(first.id, child, false).await.expect("a merge");
    let merged = merged.operation.expect("an operation");
    let merge = merged.merge.clone().expect("a merge");
    assert_eq!(merge.step, MergeStep::Done);
    assert_eq!((merge.left, merge.right), (first.id, child));
    let map = admin.map().await.expect("a map");
    assert_eq!(map.shard(first.id).expect("the left shard survives").end, first.end);
    let all = kv.multi_get(key).await.expect("all");
    assert!(all.iter().all(Option::is_some));
    let load = admin.split_shard(first.id, SplitAt::Load, false).await.expect_err("none");
    assert_eq!(load.reason(), Some("UNSUPPORTED"));
    assert_eq!(admin.operation(begun.id).await.expect("a look").as_ref(), Some(&begun));
    assert_eq!(admin.operation(OperationId(9)).await.expect("a look"), None);
    assert_eq!(admin.operations().await.expect("a list").operations, [merged, begun]);
}
