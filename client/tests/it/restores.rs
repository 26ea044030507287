//! Tests a client during and after a restore: closed keyspaces, and the switch to a cluster that
//! continues its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use coracle_client::net::{Connecting, Net};
use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::testing::{Act, FakeCluster, Refusal};
use coracle_client::{Client, Consistency, ErrorKind, Event, Outcome};
use futures_util::TryStreamExt;

use crate::harness::{N1, N2, N3, shape, start, until};

/// A cluster, and another one that takes over some of its addresses.
struct Clusters {
    old: FakeCluster,
    new: FakeCluster,
    /// The nodes `n1` up to this number belong to `new`.
    replaced: AtomicU32,
}

impl Net for Clusters {
    fn connect(&self, address: &str) -> Connecting {
        let replaced = self.replaced.load(Ordering::SeqCst);
        let is_new = (1..=replaced).any(|node| address == format!("n{node}:7400"));
        if is_new { self.new.connect(address) } else { self.old.connect(address) }
    }
}

impl Clusters {
    /// Returns the clusters and a client of the old one, whose map has the higher epoch and whose
    /// log is longer. Each of the two claims to continue the other.
    async fn start() -> (Arc<Clusters>, Client) {
        let old = shape(3, 1).cluster_id("old").continues("new").start();
        let new = shape(3, 2).cluster_id("new").continues("old").start();
        (0..5).for_each(|_| old.raise_epoch(old.shards()[0]));
        let clusters = Arc::new(Clusters { old, new, replaced: AtomicU32::new(0) });
        // A seed, and so a client id, that no client of the new cluster has.
        let builder = clusters.old.client_builder().seed(99).net(clusters.clone());
        let builder = builder.operation_timeout(Duration::from_secs(20));
        let kv = builder.connect().await.expect("a client");
        for key in ["a", "b", "c", "d", "e"] {
            kv.put(key, "old").await.expect("a put");
        }
        (clusters, kv)
    }

    /// Gives the first `nodes` addresses to the new cluster, and the others to the old one.
    fn replace(&self, nodes: u32) {
        self.replaced.store(nodes, Ordering::SeqCst);
        for node in [N1, N2, N3] {
            self.old.cut(node);
            self.new.cut(node);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_keyspace_serves_only_its_fence() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    cluster.close_keyspace("default", 7);
    let error = kv.put("a", "1").await.expect_err("closed");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::KeyspaceClosed, Outcome::NotApplied));
    assert_eq!((error.attempts(), error.is_retryable()), (1, false));
    let error = kv.scan(..).stream().try_next().await.expect_err("closed");
    assert_eq!(error.kind(), ErrorKind::KeyspaceClosed);

    let restore = kv.keyspace("default@7");
    for key in ["a", "b", "c"] {
        restore.put(key, "restored").await.expect("the fence");
    }
    restore.delete("c").await.expect("the fence");
    let found = restore.multi_get(["a", "b", "c"]).await.expect("the fence");
    assert_eq!(found.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, false]);
    let found: Vec<_> = restore.scan(..).stream().try_collect().await.expect("the fence");
    assert_eq!(found.len(), 2);
    let missing = kv.keyspace("orders@7").get("a").await.expect_err("no such keyspace");
    assert_eq!(missing.kind(), ErrorKind::NotFound);

    cluster.open_keyspace("default");
    assert_eq!(restore.get("a").await.expect_err("fenced").kind(), ErrorKind::KeyspaceClosed);
    assert!(kv.get("a").await.expect("open").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_refusal_from_an_older_map_is_retried() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    let closed_at = |epoch: u64| Refusal::new("KEYSPACE_CLOSED").fact("map_epoch", epoch);
    cluster.refuse(1, closed_at(0));
    kv.put("a", "1").await.expect("the client's map is newer");
    cluster.refuse(1, closed_at(2));
    assert_eq!(kv.put("a", "2").await.expect_err("closed").kind(), ErrorKind::KeyspaceClosed);
}

#[tokio::test(start_paused = true)]
async fn a_client_switches_with_an_empty_session_and_never_returns() {
    let (clusters, kv) = Clusters::start().await;
    let old_mark = kv.session_mark();
    let restorer = clusters.new.client().await;
    restorer.put("a", "restored").await.expect("a put");
    clusters.replace(3);
    assert_eq!(&kv.get("a").await.expect("a get").expect("present").value[..], b"restored");
    let session = kv.with_consistency(Consistency::Session);
    assert_eq!(session.multi_get(["b", "c", "d", "e"]).await.expect("no old index").len(), 4);
    kv.put("b", "new").await.expect("a put");
    restorer.take_in(&kv.session_mark()).expect("a mark of the new cluster");
    for client in [&kv, &restorer] {
        let error = client.take_in(&old_mark).expect_err("a mark of the old cluster");
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
    }
    session.get("b").await.expect("the session is unharmed").expect("present");

    clusters.old.take_requests();
    clusters.replace(0);
    // A write on a connection whose break is not noticed yet would have an unknown outcome.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let error = kv.put("a", "back").await.expect_err("only the old cluster is there");
    assert_eq!(error.outcome(), Outcome::NotApplied);
    assert_eq!(clusters.old.take_requests(), []);
}

#[tokio::test(start_paused = true)]
async fn a_surviving_node_of_the_old_cluster_does_not_hold_the_client() {
    let (clusters, kv) = Clusters::start().await;
    clusters.replace(2);
    kv.put("f", "new").await.expect("a put");
    assert!(clusters.new.client().await.get("f").await.expect("a get").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_continues_another_one_is_refused() {
    let old = shape(3, 1).cluster_id("old").start();
    let new = shape(3, 1).cluster_id("new").continues("another").start();
    let clusters = Arc::new(Clusters { old, new, replaced: AtomicU32::new(0) });
    let kv = clusters.old.client_builder().net(clusters.clone()).connect().await.expect("a client");
    clusters.replace(3);
    kv.put("a", "1").await.expect_err("the client's cluster is gone");
    assert_eq!(clusters.new.take_requests(), []);
}

#[tokio::test(start_paused = true)]
async fn a_write_keeps_its_id_if_the_backup_may_hold_it() {
    for (act, is_applied) in [(Act::LoseAnswer, true), (Act::Refuse(pause()), false)] {
        let (clusters, kv) = Clusters::start().await;
        clusters.old.take_requests();
        clusters.old.script(N1, [act]);
        let lose_cluster = async {
            until(&clusters.old, |old| old.requests_seen() == 1).await;
            // The backup is taken after the attempt, and a refusal reaches the client.
            tokio::time::sleep(Duration::from_millis(10)).await;
            clusters.new.open_keyspace("default");
            clusters.replace(3);
        };
        let (result, ()) = tokio::join!(async { kv.increment("n", 1).await }, lose_cluster);
        let first_id = clusters.old.take_requests()[0].request_id;
        let resent = clusters.new.take_requests();
        assert_eq!(resent[0].request_id, first_id);
        match is_applied {
            true => {
                let error = result.expect_err("the backup may hold it");
                assert_eq!(error.kind(), ErrorKind::RetryWindowPassed);
                assert_eq!(error.outcome(), Outcome::Unknown);
                assert!(resent.iter().all(|request| request.request_id == first_id));
            }
            false => assert_eq!(result.expect("a new id").value, 1),
        }
    }
}

/// Returns a refusal after which the client waits for a while.
fn pause() -> Refusal {
    Refusal::overloaded(Duration::from_millis(500))
}

#[tokio::test(start_paused = true)]
async fn a_scan_does_not_resume_in_the_new_cluster() {
    let (clusters, kv) = Clusters::start().await;
    for node in [N1, N2, N3] {
        clusters.old.script(node, [Act::RefuseAfterPages(1, pause())]);
    }
    let mut pages = kv.scan(..).pages();
    pages.try_next().await.expect("a page").expect("the first page");
    clusters.replace(3);
    let error = pages.try_next().await.expect_err("its version means nothing there");
    assert_eq!(error.kind(), ErrorKind::VersionGone);
    assert_eq!(clusters.new.take_requests(), []);
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_resume_in_the_new_cluster() {
    let (clusters, kv) = Clusters::start().await;
    let mut events = kv.watch(..).stream();
    events.try_next().await.expect("the start");
    clusters.replace(3);
    let error = events.try_next().await.expect_err("its version means nothing there");
    assert_eq!(error.kind(), ErrorKind::VersionGone);
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_after_a_switchover() {
    let (clusters, kv) = Clusters::start().await;
    clusters.new.mark_switchover();
    let mut events = kv.watch(..).stream();
    events.try_next().await.expect("the start");
    clusters.replace(3);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let written = kv.put("f", "new").await.expect("a put");
    assert_eq!(kv.known_cluster().expect("a map").id(), "new");
    loop {
        match events.try_next().await.expect("the watch goes on").expect("an event") {
            Event::Change(change) => break assert_eq!(change.version, written.version),
            Event::Resolved(version) => assert!(version < written.version, "it missed the put"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_goes_on_from_the_stored_cursors_after_a_failover() {
    let (clusters, kv) = Clusters::start().await;
    let other = clusters.new.client().await;
    let mailer = kv.subscribe("mailer");
    for subscription in [&mailer, &other.subscribe("mailer")] {
        subscription.create(NewSubscription::new("default")).await.expect("a subscription");
    }
    let second = Duration::from_secs(1);
    tokio::time::sleep(second).await;
    let written = other.put("f", "new").await.expect("a put");
    let mut member = mailer.stream();
    // The member passes that version in the old cluster.
    assert!(tokio::time::timeout(15 * second, member.try_next()).await.is_err(), "no change");
    clusters.replace(3);
    let next = tokio::time::timeout(60 * second, member.try_next()).await.expect("a message");
    match next.expect("the member goes on").expect("no end") {
        Message::Change(delivery) => assert_eq!(delivery.change().version, written.version),
        gap => panic!("{gap:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_seed_without_a_cluster_does_not_hold_a_client() {
    let (old, new) = (shape(3, 1).start(), shape(3, 1).before_init().start());
    let clusters = Arc::new(Clusters { old, new, replaced: AtomicU32::new(2) });
    for seed in 0..8 {
        let builder = clusters.old.client_builder().seed(seed).net(clusters.clone());
        builder.connect().await.expect("the third seed has a map");
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_keyspace_is_closed_while_the_cluster_awaits_its_restore() {
    let cluster = start(3, 4);
    cluster.close_keyspace("default", 1);
    let kv = cluster.client().await;
    let orders = kv.keyspace("orders");
    assert_eq!(orders.get("a").await.expect_err("closed").kind(), ErrorKind::KeyspaceClosed);
    let error = orders.scan(..).stream().try_next().await.expect_err("closed");
    assert_eq!(error.kind(), ErrorKind::KeyspaceClosed);
}
