//! Tests watches: what they deliver, how they resume, and how they end.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::SplitAt;
use coracle_client::testing::{FakeCluster, Refusal};
use coracle_client::watch::Watch;
use coracle_client::{
    Change, Client, EntityRule, Error, ErrorKind, Event, ShardId, Version, WatchStream,
};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use crate::harness::{N1, N2, N3, start, until};

const SECOND: Duration = Duration::from_secs(1);

/// Opens a watch and returns it with its start.
async fn open(watch: Watch) -> (WatchStream, Version) {
    let mut events = watch.stream();
    let (changes, start) = read_to(&mut events, Version(0)).await;
    assert_eq!(changes, []);
    (events, start)
}

/// Returns the changes up to the first resolved version that is at least `version`, and that one.
async fn read_to(events: &mut WatchStream, version: Version) -> (Vec<Change>, Version) {
    let mut changes = Vec::new();
    loop {
        let event = timeout(60 * SECOND, events.try_next()).await.expect("an event in time");
        match event.expect("no error").expect("no end") {
            Event::Change(change) => changes.push(change),
            Event::Resolved(resolved) if resolved >= version => return (changes, resolved),
            Event::Resolved(_) => {}
        }
    }
}

/// Returns the events that arrive within `time`.
async fn read_for(events: &mut WatchStream, time: Duration) -> Vec<Event> {
    events.take_until(sleep(time)).try_collect().await.expect("no error")
}

/// Skips events up to the error that ends the watch.
async fn failure(events: &mut WatchStream) -> Error {
    let ending = timeout(60 * SECOND, events.try_for_each(|_| async { Ok(()) }));
    let error = ending.await.expect("the watch ends").expect_err("with an error");
    assert!(events.next().await.is_none());
    error
}

/// Writes `count` new keys, and returns them with their versions.
async fn write(kv: &Client, prefix: &str, count: usize) -> Vec<(Bytes, Version)> {
    let mut written = Vec::new();
    for number in 0..count {
        let key = Bytes::from(format!("{prefix}{number:02}"));
        written.push((key.clone(), kv.put(key, "v").await.expect("a put").version));
    }
    written
}

/// Reads up to the present, and returns the keys and versions in key order.
async fn catch_up(kv: &Client, events: &mut WatchStream) -> Vec<(Bytes, Version)> {
    let now = kv.snapshot().await.expect("a snapshot").version();
    let (changes, _) = read_to(events, now).await;
    let mut found: Vec<_> = changes.into_iter().map(|it| (it.key, it.version)).collect();
    found.sort();
    found
}

async fn key_outside(kv: &Client, shard: ShardId) -> String {
    for key in (0..100).map(|number| format!("k{number}")) {
        if kv.get(key.clone()).read().await.expect("a get").served.shard != shard {
            return key;
        }
    }
    panic!("every key is on shard {shard}");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_with_its_changes_equals_a_scan_at_each_resolved_version() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    write(&kv, "k", 9).await;
    let mut events = kv.watch("k01".."k08").with_snapshot().stream();
    let Some(Ok(Event::Change(first))) = events.next().await else { panic!("no entry") };
    let mut copy = BTreeMap::from([(first.key, first.entry.expect("present"))]);
    // These writes fall between the pages of the snapshot.
    kv.delete("k07").await.expect("a delete");
    kv.put("k05", "brief").ttl(3 * SECOND).await.expect("a put");
    kv.delete_range("k02".."k04").await.expect("a delete-range");
    let mut version = Version(0);
    for round in 0..6 {
        let (changes, resolved) = read_to(&mut events, version).await;
        for change in changes {
            match change.entry {
                Some(entry) => copy.insert(change.key, entry),
                None => copy.remove(&change.key),
            };
        }
        copy.retain(|_, entry| entry.expires_at_ms.is_none_or(|at| at > resolved.0 >> 16));
        let scan = kv.scan("k01".."k08").at(resolved).stream();
        let pairs: Vec<_> =
            scan.map_ok(|it| (it.key, it.value)).try_collect().await.expect("a scan");
        let copied: Vec<_> = copy.iter().map(|(key, it)| (key.clone(), it.value.clone())).collect();
        assert_eq!(copied, pairs, "round {round}");
        sleep(SECOND).await;
        version = kv.put("k06", round.to_string()).await.expect("a put").version;
    }
    assert!(copy.keys().eq(["k01", "k04", "k06"]), "{copy:?}");
}

#[tokio::test(start_paused = true)]
async fn leader_changes_splits_and_merges_repeat_and_lose_nothing() {
    let cluster = start(3, 2);
    let (kv, shard) = (cluster.client().await, cluster.shards()[0]);
    let (mut events, _) = open(kv.watch(..)).await;
    let mut written = write(&kv, "a", 8).await;
    cluster.move_leader(shard, N2);
    written.extend(write(&kv, "b", 8).await);
    kv.admin().split_shard(shard, SplitAt::Size, false).await.expect("a split");
    written.extend(write(&kv, "c", 8).await);
    let shards = cluster.shards();
    kv.admin().merge_shards(shards[1], shards[2], false).await.expect("a merge");
    written.extend(write(&kv, "d", 8).await);
    assert_eq!(catch_up(&kv, &mut events).await, written);
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_elsewhere_when_its_node_stops_or_freezes() {
    let cluster = FakeCluster::start();
    let kv = cluster.client().await;
    let (mut events, _) = open(kv.watch(..)).await;
    for node in [N1, N2, N3] {
        cluster.fail_over(node);
        sleep(SECOND).await;
        let written = write(&kv, "stop", 6).await;
        assert_eq!(catch_up(&kv, &mut events).await, written, "node {node} stopped");
        cluster.restart(node);
    }
    for node in [N1, N2, N3] {
        cluster.freeze(node);
        let written = write(&kv, "freeze", 6).await;
        assert_eq!(catch_up(&kv, &mut events).await, written, "node {node} froze");
        cluster.thaw(node);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_shard_holds_resolved_back_and_other_arcs_resume_where_they_were() {
    let cluster = start(3, 4);
    let (kv, stuck) = (cluster.client().await, cluster.shards()[1]);
    let key = key_outside(&kv, stuck).await;
    let (mut events, _) = open(kv.watch(..)).await;
    cluster.silence(stuck);
    sleep(6 * SECOND).await;
    read_for(&mut events, SECOND).await;
    let version = kv.put(key, "v").await.expect("a put").version;
    let found = read_for(&mut events, SECOND).await;
    assert!(matches!(&found[..], [Event::Change(it)] if it.version == version), "{found:?}");

    [N1, N2, N3].into_iter().for_each(|node| cluster.cut(node));
    assert_eq!(read_for(&mut events, 12 * SECOND).await, []);
    assert_eq!(failure(&mut kv.watch(..).stream()).await.reason(), Some("NO_QUORUM"));
    cluster.unsilence(stuck);
    assert_eq!(read_to(&mut events, version).await.0, []);
}

#[tokio::test(start_paused = true)]
async fn a_version_beyond_history_is_gone_and_names_the_oldest() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    let version = kv.put("a", "1").await.expect("a put").version;
    cluster.advance(61 * SECOND);
    let error = failure(&mut kv.watch(..).after(version).stream()).await;
    assert_eq!((error.kind(), error.attempts()), (ErrorKind::VersionGone, 1));
    assert!(error.oldest_version() > Some(version), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_resume_in_a_new_keyspace_of_the_same_name() {
    let cluster = start(3, 1);
    cluster.create_keyspace("other", EntityRule::Whole);
    let kv = cluster.client().await;
    let delete = async || {
        let keyspaces = kv.admin().keyspaces().await.expect("a list");
        let other = keyspaces.iter().find(|it| it.name == "other").expect("it exists");
        kv.admin().delete_keyspace(other, false).await.expect("a deletion");
    };
    let (mut deleted, _) = open(kv.keyspace("other").watch(..)).await;
    delete().await;
    assert_eq!(failure(&mut deleted).await.kind(), ErrorKind::NotFound);

    cluster.create_keyspace("other", EntityRule::Whole);
    sleep(SECOND).await;
    let (mut replaced, _) = open(kv.keyspace("other").watch(..)).await;
    [N1, N2, N3].into_iter().for_each(|node| cluster.cut(node));
    sleep(SECOND).await;
    delete().await;
    cluster.create_keyspace("other", EntityRule::Whole);
    sleep(SECOND).await;
    assert!(failure(&mut replaced).await.to_string().contains("deleted and created again"));
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_an_open_watch_only_if_it_has_a_timeout() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    let (mut hasty, _) = open(kv.watch(..).timeout(5 * SECOND)).await;
    let (mut patient, _) = open(kv.watch(..)).await;
    cluster.refuse_watches(Some(Refusal::overloaded(SECOND)));
    [N1, N2, N3].into_iter().for_each(|node| cluster.cut(node));
    assert_eq!(failure(&mut hasty).await.kind(), ErrorKind::Overloaded);
    assert_eq!(failure(&mut kv.watch(..).stream()).await.kind(), ErrorKind::Overloaded);
    let written = write(&kv, "a", 3).await;
    assert_eq!(read_for(&mut patient, 20 * SECOND).await, []);
    cluster.refuse_watches(None);
    assert_eq!(catch_up(&kv, &mut patient).await, written);
}

#[tokio::test(start_paused = true)]
async fn refused_watches_go_on_and_leave_tokens_for_other_calls() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let opened = join_all((0..200).map(|_| open(kv.watch(..).timeout(10 * SECOND)))).await;
    let mut watches: Vec<_> = opened.into_iter().map(|(events, _)| events).collect();
    cluster.refuse_watches(Some(Refusal::new("OVERLOADED")));
    cluster.cut(N1);
    join_all(watches.iter_mut().map(|events| read_for(events, SECOND))).await;
    cluster.refuse(3, Refusal::new("OVERLOADED"));
    assert_eq!(kv.get("a").await.expect("tokens are left"), None);
    cluster.refuse_watches(None);
    let written = write(&kv, "a", 1).await;
    for changes in join_all(watches.iter_mut().map(|events| catch_up(&kv, events))).await {
        assert_eq!(changes, written);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_watches_fail_without_a_request() {
    let kv = start(1, 1).client().await;
    for watch in [
        kv.watch(..).after(Version(0)),
        kv.watch(..).after(Version(1)).with_snapshot(),
        kv.watch(..""),
        kv.watch("b"..).prefix("a"),
    ] {
        let error = failure(&mut watch.stream()).await;
        assert_eq!((error.kind(), error.attempts()), (ErrorKind::InvalidArgument, 0), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_keeps_its_client_alive_until_it_is_closed() {
    let cluster = start(1, 1);
    let (kv, other) = (cluster.client().await, cluster.client().await);
    let (mut events, _) = open(cluster.client().await.watch(..)).await;
    let written = write(&kv, "a", 1).await;
    assert_eq!(catch_up(&kv, &mut events).await, written);
    let (mut closed, _) = open(other.watch(..)).await;
    other.close().await;
    assert_eq!(failure(&mut closed).await.kind(), ErrorKind::Closed);
    drop((kv, events, closed));
    until(&cluster, |cluster| cluster.connections() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn watches_beyond_a_connections_streams_get_another() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    let _first = join_all((0..1_000).map(|_| open(kv.watch(..)))).await;
    let connections = cluster.connections();
    let _next = open(kv.watch(..)).await;
    assert_eq!(cluster.connections(), connections + 1);
}
