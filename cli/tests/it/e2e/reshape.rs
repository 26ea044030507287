//! Splits and merges shards of real processes under load while the controller is killed. No
//! acknowledged write is lost, keys are where the shard map says, scans return each key once, and
//! removed replicas leave no files.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use coracle_client::admin::{OperationKind, OperationState};
use coracle_client::{Client, ShardId};
use futures_util::{FutureExt, StreamExt};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::{Fixture, MANY_SHARDS, Writers, until};
use crate::offline::{coracle, text};

const TIMEOUT: Duration = Duration::from_secs(120);
const KEYS: usize = 400;

async fn shards(client: &Client) -> BTreeSet<ShardId> {
    let map = client.admin().map().await.expect("the shard map");
    map.shards.iter().map(|shard| shard.id).collect()
}

async fn assert_all_keys(client: &Client) {
    let found: Vec<_> = client.scan(..).prefix("fixed/").stream().collect().await;
    let keys: Vec<_> = found.into_iter().map(|entry| entry.expect("scan succeeds").key).collect();
    let unique: BTreeSet<_> = keys.iter().cloned().collect();
    assert_eq!((keys.len(), unique.len()), (KEYS, KEYS));
}

/// Returns the shard with the most keys, and the position and name of its median key.
///
/// The hash seed is random. A split at an arbitrary key can leave too few keys for another split.
async fn median_key(client: &Client) -> (ShardId, u64, String) {
    let map = client.admin().map().await.expect("a shard map");
    let mut by_shard = BTreeMap::<ShardId, Vec<(u64, String)>>::new();
    for key in (0..KEYS).map(|number| format!("fixed/{number}")) {
        let position = client.admin().position("default", key.as_bytes()).await.unwrap().unwrap();
        let before = map.shards.iter().filter(|shard| shard.id.0 != 0 && shard.start <= position);
        let owner = before.max_by_key(|shard| shard.start).expect("the arcs tile the ring");
        by_shard.entry(owner.id).or_default().push((position, key));
    }
    let (shard, mut keys) = by_shard.into_iter().max_by_key(|(_, keys)| keys.len()).unwrap();
    keys.sort();
    let (position, key) = keys.swap_remove(keys.len() / 2);
    (shard, position, key)
}

/// Imports all keys again and again, from before a command until after it. The last values win.
async fn import_during(bench: &Fixture, client: &Client, command: &[&str]) {
    let endpoints = bench.endpoints();
    let args = ["import", "-", "--format", "tsv", "--replace", "--endpoints", &endpoints];
    let mut import = Command::from(coracle(bench.home.path(), &args));
    import.stdin(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut import = import.spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    let lines = |value: &str| -> String {
        (0..KEYS).map(|number| format!("fixed/{number}\t{value}\n")).collect()
    };
    input.write_all(lines("first").as_bytes()).await.unwrap();
    until("the import writes", TIMEOUT, async || {
        client.get("fixed/0").await.is_ok_and(|entry| entry.is_some_and(|it| it.value == "first"))
    })
    .await;
    let mut running = Box::pin(bench.expect(command, 0));
    while running.as_mut().now_or_never().is_none() {
        input.write_all(lines("earlier").as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    input.write_all(lines("last").as_bytes()).await.unwrap();
    drop(input);
    let output = import.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let found: Vec<_> = client.scan(..).prefix("fixed/").stream().collect().await;
    let values: Vec<_> = found.into_iter().map(|entry| entry.unwrap().value).collect();
    assert_eq!(values, ["last"; KEYS]);
}

/// Returns whether the nodes have as many replica directories as the shard map has replicas.
async fn has_no_leftovers(bench: &mut Fixture, client: &Client) -> bool {
    let map = client.admin().map().await.expect("the shard map");
    bench.directories() == map.shards.iter().map(|shard| shard.replicas.len()).sum::<usize>()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn splits_and_merges_survive_a_controller_kill() {
    let mut bench = Fixture::start_with_shards(3, MANY_SHARDS).await;
    bench.expect(&["rebalance", "set", "--automatic", "off"], 0).await;
    let client = bench.new_client();
    for number in 0..KEYS {
        client.put(format!("fixed/{number}"), "x").await.expect("a put");
    }
    let load = Writers::start(&client, 1, 200);
    let before = shards(&client).await;

    // A dry run reports the split point and changes nothing.
    let (dry, _) = bench.expect(&["shard", "split", "1", "--dry-run", "-o", "json"], 0).await;
    let dry: serde_json::Value = serde_json::from_str(&dry).expect("JSON");
    let at = dry["at"].as_str().expect("a position").to_owned();
    assert_eq!(shards(&client).await, before);
    let (done, _) =
        bench.expect(&["shard", "split", "1", "--at", &at, "--wait", "--timeout", "50s"], 0).await;
    assert!(done.contains("is done"), "{done}");
    let after = shards(&client).await;
    assert_eq!(after.len(), before.len() + 1);
    assert_all_keys(&client).await;

    // Check the exit codes of invalid requests, then split at a key.
    bench.expect(&["shard", "split", "99"], 1).await;
    bench.expect(&["shard", "split", "1", "--at", "nowhere"], 2).await;
    bench.expect(&["shard", "merge", "1", "1"], 2).await;
    let (holder, position, key) = median_key(&client).await;
    let holder = holder.to_string();
    import_during(&bench, &client, &["shard", "split", &holder, "--key", &key, "--wait"]).await;
    let map = client.admin().map().await.expect("the shard map");
    assert!(map.shards.iter().any(|shard| shard.start == position));

    // Start several splits and kill the controller.
    let controller = bench.meta_leader().await;
    let some: Vec<String> = after.iter().skip(2).take(6).map(|shard| shard.0.to_string()).collect();
    for shard in &some {
        bench.expect(&["shard", "split", shard], 0).await;
    }
    bench.kill(controller).await;
    bench.cluster.restart(&[controller]).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    until("all splits ended", TIMEOUT, async || {
        let Ok(list) = client.admin().operations().await else { return false };
        list.operations.iter().all(|operation| operation.has_ended())
    })
    .await;
    let list = client.admin().operations().await.expect("the operation list");
    let splits = list.operations.iter().filter(|it| it.kind == OperationKind::Split);
    assert!(splits.clone().all(|it| it.state == OperationState::Done), "{list:?}");
    assert_eq!(shards(&client).await.len(), before.len() + 2 + some.len());
    assert_all_keys(&client).await;
    until("every replica has its directory", TIMEOUT, async || {
        has_no_leftovers(&mut bench, &client).await
    })
    .await;
    merged_again(&mut bench, &client, &some).await;
    assert_eq!(shards(&client).await.len(), before.len() + 2);
    load.assert_no_loss().await;
    bench.stop().await;
}

/// Merges each of `lefts` with its right neighbour while the controller is killed.
async fn merged_again(bench: &mut Fixture, client: &Client, lefts: &[String]) {
    let before = client.admin().map().await.expect("the shard map");
    let find = |id: &str| before.shards.iter().find(|shard| shard.id.0.to_string() == id);
    let right = |left: &String| {
        let end = find(left).expect("the shard exists").end;
        let mut rights = before.shards.iter().filter(|it| it.id.0 != 0 && it.start == end);
        rights.next().expect("it has a neighbour").id
    };
    let pairs: Vec<(&String, ShardId)> = lefts.iter().map(|left| (left, right(left))).collect();
    let first = pairs[0];
    bench.expect(&["shard", "merge", first.0, &first.1.0.to_string(), "--dry-run"], 0).await;
    for (left, right) in &pairs {
        bench.expect(&["shard", "merge", left, &right.0.to_string()], 0).await;
    }
    bench.restart_controller().await;
    until("all are merged", TIMEOUT, async || {
        let Ok(list) = client.admin().operations().await else { return false };
        if !list.operations.iter().all(|operation| operation.has_ended()) {
            return false;
        }
        let there = shards(client).await;
        let open = pairs.iter().filter(|(_, right)| there.contains(right));
        let open: Vec<_> = open.map(|(left, right)| (left.parse::<u64>(), *right)).collect();
        // Retry merges whose freeze timed out on every attempt, which happens on a busy machine.
        for (left, right) in &open {
            let left = ShardId(*left.as_ref().expect("a number"));
            let asked = client.admin().merge_shards(left, *right, false).await;
            drop(asked);
        }
        open.is_empty()
    })
    .await;
    assert_all_keys(client).await;
    until("the merged replicas left no files", TIMEOUT, async || {
        has_no_leftovers(bench, client).await
    })
    .await;
}
