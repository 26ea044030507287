//! Tests that a ring's keys stay on its nodes, and that its calls wait for no other ring.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::testing::{FakeCluster, address};
use coracle_client::{Client, Error, ErrorKind, Keyspace, NodeId, Operation, Outcome};
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{N1, N2, N3, refuse};

const HOME: [NodeId; 3] = [N1, N2, N3];
const US: [NodeId; 3] = [NodeId(4), NodeId(5), NodeId(6)];

/// Starts the rings `default` and `us`, and returns a client with the keyspace `users-us`.
async fn two_rings() -> (FakeCluster, Client, Keyspace) {
    let fake = FakeCluster::shape().nodes(6).ring("us", US).start();
    let kv = fake.client().await;
    let created = kv.admin().create_keyspace_in("us", NewKeyspace::new("users-us"), true).await;
    assert_eq!(created.expect("a keyspace").ring, "us");
    let users = kv.keyspace("users-us");
    (fake, kv, users)
}

/// Returns the nodes that have received requests since the last call.
fn receivers(fake: &FakeCluster) -> BTreeSet<NodeId> {
    fake.take_requests().into_iter().map(|request| request.node).collect()
}

fn assert_only_us_received(fake: &FakeCluster) {
    let nodes = receivers(fake);
    assert!(!nodes.is_empty() && nodes.iter().all(|node| US.contains(node)), "{nodes:?}");
}

async fn count(keyspace: &Keyspace) -> Result<usize, Error> {
    Ok(keyspace.scan(..).stream().try_collect::<Vec<_>>().await?.len())
}

#[tokio::test(start_paused = true)]
async fn rings_are_listed_and_a_keyspace_needs_a_known_one() {
    let (_fake, kv, _) = two_rings().await;
    let rings = kv.admin().rings().await.expect("rings");
    assert_eq!(Vec::from_iter(rings.iter().map(|it| it.name.as_str())), ["default", "us"]);
    assert_eq!(rings[1].keyspaces, ["users-us"]);
    assert_eq!(rings[1].nodes, US);
    assert_eq!(rings[1].data_regions, ["us"]);
    let refused = kv.admin().create_keyspace_in("asia", NewKeyspace::new("a"), true).await;
    assert_eq!(refused.expect_err("no such ring").kind(), ErrorKind::NotFound);
    let unnamed = kv.admin().create_keyspace(NewKeyspace::new("a")).await.expect_err("no ring");
    assert!(unnamed.to_string().contains("several rings (default, us)"), "{unnamed}");
    kv.admin().create_keyspace_in("default", NewKeyspace::new("a"), true).await.expect("named");
    kv.admin().create_keyspace(NewKeyspace::new("users-us")).await.expect("it exists");
}

#[tokio::test(start_paused = true)]
async fn keys_stay_in_their_ring_even_while_all_its_nodes_are_down() {
    let (fake, kv, users) = two_rings().await;
    for key in 0..20 {
        users.put(format!("k{key}"), "v").await.expect("a put");
        assert_eq!(count(&users).await.expect("a scan"), key + 1);
    }
    assert_only_us_received(&fake);
    US.into_iter().for_each(|node| fake.stop(node));
    users.put("k", "v").await.expect_err("the ring is down");
    users.from_any_replica().get("k").await.expect_err("the ring is down");
    users.multi_get(["a", "b", "c"]).await.expect_err("the ring is down");
    users.delete_range("a".."z").await.expect_err("the ring is down");
    count(&users).await.expect_err("the ring is down");
    assert_eq!(receivers(&fake), BTreeSet::new());
    kv.put("k", "v").await.expect("the other ring serves");
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_moves_on_only_within_its_ring() {
    let (fake, _kv, users) = two_rings().await;
    for key in 0..10 {
        US.into_iter().for_each(|node| fake.script(node, [refuse("UNAUTHENTICATED")]));
        drop(users.put(format!("k{key}"), "v").await);
    }
    assert_only_us_received(&fake);
}

#[tokio::test(start_paused = true)]
async fn a_scan_waits_for_a_map_with_its_keyspace() {
    let (fake, kv, _) = two_rings().await;
    let seeded_abroad = fake.client_builder().seeds([address(N1)]).connect_lazy().expect("seeds");
    assert_eq!(count(&seeded_abroad.keyspace("users-us")).await.expect("a scan"), 0);
    fake.hold_map();
    let admin = seeded_abroad.admin();
    admin.create_keyspace_in("us", NewKeyspace::new("new"), true).await.expect("a keyspace");
    assert_eq!(count(&kv.keyspace("new")).await.expect("a scan"), 0);
    assert_only_us_received(&fake);
    assert_eq!(count(&kv.keyspace("none")).await.expect_err("missing").kind(), ErrorKind::NotFound);
    assert_eq!(receivers(&fake), BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn a_write_over_two_rings_is_not_sent_but_a_read_is() {
    let (fake, kv, users) = two_rings().await;
    let both = [Operation::put("a", "1"), Operation::put("b", "1").keyspace("users-us")];
    let of_batch = kv.batch(both).await.expect_err("two rings");
    let mut runs = 0;
    let writing = kv.transact(|tx| {
        runs += 1;
        async move {
            tx.put("a", "1")?;
            tx.keyspace("users-us").put("b", "1")
        }
    });
    for error in [of_batch, writing.await.expect_err("two rings")] {
        assert_eq!(error.reason(), Some("CROSS_RING"), "{error}");
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        assert_eq!(error.outcome(), Outcome::NotApplied);
    }
    assert_eq!((runs, receivers(&fake)), (1, BTreeSet::new()));
    users.put("b", "2").await.expect("a put");
    let reading = kv.transact(|tx| async move {
        Ok::<_, Error>((tx.get("a").await?, tx.keyspace("users-us").get("b").await?))
    });
    let (a, b) = reading.await.expect("a read-only transaction");
    assert_eq!((a.is_some(), b.is_some()), (false, true));
}

#[tokio::test(start_paused = true)]
async fn each_ring_has_its_own_queues_and_subscriptions() {
    let (fake, kv, users) = two_rings().await;
    let (unnamed, default) = (kv.subscribe("all"), || NewSubscription::new("default"));
    for refused in [kv.queue("mail").create().await, unnamed.create(default()).await.map(drop)] {
        assert_eq!(refused.expect_err("no ring is named").kind(), ErrorKind::InvalidArgument);
    }
    assert!(kv.keyspace("default").subscribe("all").create(default()).await.expect("a new one"));
    assert!(!unnamed.create(default()).await.expect("an existing subscription"));
    kv.keyspace("default").queue("mail").create().await.expect("a queue");
    kv.queue("mail").create().await.expect("an existing queue");
    let refused = users.queue("mail").push("0").await.expect_err("it is in another ring");
    assert_eq!(refused.kind(), ErrorKind::NotFound);
    fake.take_requests();
    let mail = users.queue("mail");
    mail.create().await.expect("a queue");
    mail.push("1").await.expect("a push");
    assert!(users.batch([Operation::push("mail", "2")]).await.expect("a batch").applied.is_some());
    let pushing = kv.transact(|tx| async move { tx.keyspace("users-us").push("mail", "3") });
    pushing.await.expect("a transaction");
    assert_eq!(users.queues().await.expect("a listing")[0].due, 3);
    let task = mail.take().await.expect("a task");
    assert!(task.done().await.expect("an answer"));

    let new = || NewSubscription::new("users-us");
    assert!(users.subscribe("index").create(new()).await.expect("a subscription"));
    users.put("ann", "1").await.expect("a put");
    let message = users.subscribe("index").stream().next().await;
    assert!(matches!(message, Some(Ok(Message::Change(it))) if it.change().key == "ann"));
    assert_only_us_received(&fake);

    assert_eq!(kv.queue("mail").info().await.expect("a count").due, 0);
    let refused = kv.subscribe("index").create(new()).await.expect_err("another ring");
    assert_eq!(refused.kind(), ErrorKind::InvalidArgument);
    let rings = kv.admin().rings().await.expect("rings");
    assert_eq!(rings[1].keyspaces, ["users-us", "queues-us", "subscriptions-us"]);
}

#[tokio::test(start_paused = true)]
async fn local_calls_do_not_wait_behind_a_cut_link() {
    let (fake, kv, users) = two_rings().await;
    users.queue("mail").create().await.expect("a queue");
    let default = kv.admin().rings().await.expect("rings").remove(0);
    default.shards.into_iter().for_each(|shard| fake.silence(shard));
    HOME.into_iter().for_each(|node| fake.freeze(node));
    sleep(Duration::from_millis(10)).await;
    let began = Instant::now();
    for round in 0..10 {
        users.put("ann", "1").await.expect("a put");
        users.queue("mail").create().await.expect("an existing queue");
        users.snapshot().await.expect("a snapshot of the ring");
        let first = users.watch(..).with_snapshot().stream().next().await;
        assert!(matches!(first, Some(Ok(_))), "round {round}");
        let missing = kv.keyspace("none").get("k").await.expect_err("no such keyspace");
        assert_eq!(missing.kind(), ErrorKind::NotFound);
    }
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    let of_all = timeout(Duration::from_secs(60), kv.snapshot()).await.expect("an end");
    assert!(of_all.is_err(), "a snapshot of all rings needs the other one");
}
