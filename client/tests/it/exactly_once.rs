//! Tests write retries after a long idle period, across a merge, and next to a stuck shard.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::testing::{Act, FakeCluster, Hold};
use coracle_client::{Cas, Client, Version};
use tokio::time::sleep;

use crate::harness::{N1, refuse, start, until};

/// Returns one key per shard, in ring order.
async fn keys_of(cluster: &FakeCluster, kv: &Client) -> Vec<String> {
    let mut keys: Vec<Option<String>> = vec![None; cluster.shards().len()];
    for number in 0.. {
        let key = format!("k{number}");
        let shard = kv.put(key.clone(), "0").await.expect("a put").served.shard;
        let place = cluster.shards().iter().position(|known| *known == shard).expect("known shard");
        keys[place].get_or_insert(key);
        if keys.iter().all(Option::is_some) {
            break;
        }
    }
    cluster.take_requests();
    keys.into_iter().flatten().collect()
}

/// Groups evict a result ten minutes after its request id was created.
#[tokio::test(start_paused = true)]
async fn a_client_that_was_idle_for_long_still_writes_once() {
    let cluster = start(1, 1);
    let (kv, other) = (cluster.client().await, cluster.client().await);
    kv.increment("n", 1).await.expect("the first result");
    sleep(Duration::from_secs(3_600)).await;
    other.put("a", "1").await.expect("a put that updates the client's time");
    cluster.script(N1, [Act::LoseAnswer]);
    let again = tokio::spawn(kv.increment("n", 1).into_future());
    until(&cluster, |seen| seen.counts().lost_answers == 1).await;
    other.put("a", "2").await.expect("a put that evicts old results");
    let counter = again.await.expect("no panic").expect("the first result");
    assert_eq!((counter.value, cluster.counts().duplicates), (2, 1));
}

/// The first response is lost, and the compared value leaves the history before the retry.
#[tokio::test(start_paused = true)]
async fn condition_is_reevaluated_if_the_compared_value_is_gone() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let theirs = kv.put("k", "theirs").await.expect("a put").version;
    cluster.script(N1, [Act::LoseAnswer, refuse("VERSION_GONE")]);
    let result = kv.put("k", "mine").if_version(Version(1)).await.expect("an answer");
    let Cas::Mismatch { current: Some(current), .. } = result else { panic!("{result:?}") };
    assert_eq!((&current.value[..], current.version), (&b"theirs"[..], theirs));
}

#[tokio::test(start_paused = true)]
async fn write_keeps_its_id_across_a_merge() {
    let cluster = start(1, 2);
    let kv = cluster.client().await;
    let [left, right] = &keys_of(&cluster, &kv).await[..] else { panic!("two shards") };
    cluster.script(N1, [Act::LoseAnswer]);
    let again = tokio::spawn(kv.increment(right.clone(), 1).into_future());
    until(&cluster, |seen| seen.counts().lost_answers == 1).await;
    for _ in 0..3 {
        kv.put(left.clone(), "1").await.expect("a put that raises the client watermark");
    }
    let shards = cluster.shards();
    kv.admin().merge_shards(shards[0], shards[1], false).await.expect("neighbours merge");
    let counter = again.await.expect("no panic").expect("the first result");
    assert_eq!((counter.value, cluster.counts().duplicates), (1, 1));
    assert_eq!(cluster.shards().len(), 1);
}

/// Otherwise the healthy shard's results would accumulate until its table is full.
#[tokio::test(start_paused = true)]
async fn stuck_shard_does_not_hold_back_other_watermarks() {
    let cluster = start(1, 2);
    let kv = cluster.client().await;
    let [hangs, healthy] = &keys_of(&cluster, &kv).await[..] else { panic!("two shards") };
    let go = Hold::new();
    cluster.script(N1, [Act::Hold(go.clone())]);
    let held = tokio::spawn(kv.put(hangs.clone(), "1").into_future());
    until(&cluster, |seen| seen.requests_seen() == 1).await;
    for _ in 0..3 {
        kv.put(healthy.clone(), "1").await.expect("a put");
    }
    go.release();
    held.await.expect("no panic").expect("a put");
    let seen = cluster.take_requests();
    for write in seen.iter().filter(|seen| seen.key == *healthy) {
        let id = write.request_id.expect("a write");
        assert_eq!(write.lowest_unanswered, id.sequence, "no older write is open on this shard");
    }
    let ids = seen.iter().filter_map(|seen| seen.request_id);
    let clients: std::collections::BTreeSet<u64> = ids.map(|id| id.client).collect();
    assert_eq!(clients.len(), 2, "one client id per shard");
}

/// Equal seeds imitate two processes that resume from one memory snapshot.
#[tokio::test(start_paused = true)]
async fn a_copy_of_a_client_draws_its_own_id() {
    let cluster = start(3, 1);
    let copy = async || cluster.client_builder().seed(7).connect().await.expect("a client");
    let (first, second) = (copy().await, copy().await);
    for _ in 0..50 {
        first.increment("n", 1).await.expect("an increment");
    }
    assert_eq!(second.increment("n", 1).await.expect("under a new id").value, 51);
    assert_eq!(first.increment("n", 1).await.expect("under the old id").value, 52);
}

/// The extra write gives one copy other random numbers, as the system does after a resume.
#[tokio::test(start_paused = true)]
async fn copies_that_notice_nothing_do_not_share_a_result() {
    let cluster = start(1, 2);
    let copy = async || cluster.client_builder().seed(7).connect().await.expect("a client");
    let (first, second) = (copy().await, copy().await);
    let [other, seat] = &keys_of(&cluster, &cluster.client().await).await[..] else { panic!() };
    for kv in [&first, &second, &second] {
        kv.delete(other.clone()).await.expect("a delete");
    }
    first.delete(seat.clone()).await.expect("a delete");
    assert_eq!(second.increment(seat.clone(), 1).await.expect("an increment").value, 1);
    assert_eq!(first.increment(seat.clone(), 1).await.expect("an increment").value, 2);
}

#[tokio::test(start_paused = true)]
async fn only_new_writes_change_their_client_id_after_a_reconnect_or_a_jump_of_the_clock() {
    let cluster = start(1, 1);
    let builder = Client::builder().seeds(["n1:7400"]).net(Arc::new(cluster.clone()));
    let (seeded, real) = (cluster.client().await, builder.connect().await.expect("a client"));
    let ids_of_a_write = async |kv: &Client| -> Vec<u64> {
        kv.increment("n", 1).await.expect("an increment");
        cluster.take_requests().iter().filter_map(|it| Some(it.request_id?.client)).collect()
    };
    let (first, before_jump) = (ids_of_a_write(&seeded).await, ids_of_a_write(&real).await);
    // Only the monotonic clock is paused.
    sleep(Duration::from_secs(600)).await;
    assert_ne!(ids_of_a_write(&real).await, before_jump);
    cluster.script(N1, [Act::LoseAnswer, Act::Cut]);
    assert_eq!(ids_of_a_write(&seeded).await, first.repeat(3));
    sleep(Duration::from_secs(1)).await;
    assert_ne!(ids_of_a_write(&seeded).await, first);
    assert_eq!(seeded.get("n").await.expect("a get").expect("present").value, "5");
}
