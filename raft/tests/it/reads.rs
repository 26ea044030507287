//! Tests follower reads. Catches a read index older than its request, a read served before its
//! index is applied, and a violated staleness bound. The server tests arcs and expiry.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::clock::HybridTime;
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::NodeId;
use coracle_storage_env::testing;
use tokio::time::Instant;

use crate::cluster::{Env, READ_INDEX, SHARD, TestCluster};

fn soon(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

fn lookup(key: &'static str, version: u64) -> impl FnOnce(&ReadView) -> Option<Bytes> + Send {
    move |state| {
        let found = state.reader.get_at(1, key.as_bytes(), version).expect("readable");
        found.map(|found| found.value)
    }
}

fn newest(key: &'static str) -> impl FnOnce(&ReadView) -> Option<Bytes> + Send {
    lookup(key, u64::MAX)
}

fn version(reply: &Reply) -> u64 {
    match reply.outcome {
        Outcome::Applied { version, .. } => version,
        _ => panic!("{reply:?}"),
    }
}

/// Retries a read until it succeeds: a follower may briefly lose its leader.
async fn read(group: &Group, key: &'static str) -> Option<Bytes> {
    let until = soon(20_000);
    loop {
        match group.read(soon(2_000), newest(key)).await {
            Ok(found) => return found,
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn follower_read_waits_for_acknowledged_writes() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    let (id, follower) = cluster.follower().await;
    assert_eq!(read(&follower, "k0").await.as_deref(), Some(&b"v0"[..]));
    for n in 1..20 {
        cluster.net.held.lock().insert(id);
        let value = format!("v{n}");
        cluster.put("k0", &value).await;
        let held = follower.clone();
        let local = held.read_local(0, soon(1_000), newest("k0")).await.expect("readable");
        assert_ne!(local.as_deref(), Some(value.as_bytes()), "the follower lags");
        let asked = tokio::spawn(async move { held.read(soon(5_000), newest("k0")).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(!asked.is_finished(), "the read must wait for the entry");
        cluster.net.held.lock().clear();
        match asked.await.expect("no panic") {
            Ok(found) => assert_eq!(found.as_deref(), Some(value.as_bytes())),
            // On a busy machine the entries may arrive too late, but the old value must never be
            // returned.
            Err(error) => assert_eq!(error, GroupError::TooStale),
        }
        assert_eq!(read(&follower, "k0").await.as_deref(), Some(value.as_bytes()));
    }
    cluster.net.held.lock().insert(id);
    cluster.put("k0", "last").await;
    let late = follower.read(soon(5_000), newest("k0")).await;
    assert!(matches!(late, Err(GroupError::TooStale | GroupError::NotLeader { .. })), "{late:?}");
}

#[tokio::test(start_paused = true)]
async fn follower_notices_that_it_stays_behind() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "old").await;
    let (id, follower) = cluster.follower().await;
    cluster.net.held.lock().insert(id);
    cluster.put("k0", "new").await;
    let until = soon(20_000);
    while !follower.stays_behind(Duration::from_millis(1_500)).await {
        assert!(Instant::now() < until, "the follower lacks an entry");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.net.held.lock().clear();
    assert!(!follower.stays_behind(Duration::from_secs(20)).await);
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_returns_no_read_index() {
    let mut cluster = TestCluster::of(5).await;
    cluster.put("k0", "old").await;
    let (led, old) = cluster.leader().expect("a leader");
    let (with, follower) = cluster.follower().await;
    assert_eq!(read(&follower, "k0").await.as_deref(), Some(&b"old"[..]));
    let asked = |from: NodeId| {
        let answer = cluster.nodes[&led].host.handle_request(
            from,
            SHARD,
            old.replica(),
            Bytes::from_static(READ_INDEX),
        );
        async move { answer.await.expect("the replica exists") }
    };
    assert_eq!(asked(with).await[..2], [1, 9], "the leader returns a read index");
    // Partition the leader with one follower; the majority elects a new leader.
    cluster.net.partitioned.lock().extend([led, with]);
    cluster.await_new_leader(led).await;
    assert_eq!(old.status().state, RaftRole::Leader, "the old leader has not stepped down");
    assert_eq!(asked(with).await[..3], [1, 11, 1], "the lease has expired");
    let stale = follower.read(soon(2_000), newest("k0")).await;
    assert!(matches!(stale, Err(GroupError::NotLeader { .. })), "{stale:?}");
    let stale = follower.fix_version(None).await;
    assert!(matches!(stale, Err(GroupError::NotLeader { .. })), "{stale:?}");
    let bound = Duration::from_millis(300);
    let stale = follower.read_bounded(bound, soon(2_000), newest("k0")).await;
    assert_eq!(stale.expect_err("no leader confirms freshness"), GroupError::TooStale);
    cluster.net.partitioned.lock().clear();
    cluster.put("k0", "new").await;
    assert_eq!(read(&follower, "k0").await.as_deref(), Some(&b"new"[..]));
}

/// A hot key is served by cached reads, and never older than its last acknowledged write. The reads
/// race with apply, so the test uses threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_read_sees_acknowledged_writes() {
    let mut cluster = TestCluster::on(Env::Real).await;
    cluster.put("k0", "first").await;
    let (_, follower) = cluster.follower().await;
    let lookup = |state: &ReadView| {
        let found = state.reader.get_at(1, b"k0", u64::MAX)?;
        Ok::<_, coracle_storage::Error>((found.map(|it| it.value), state.reader.is_cache_only()))
    };
    let mut from_memory = 0;
    for write in 0..100 {
        let value = format!("v{write}");
        cluster.put("k0", &value).await;
        let until = soon(20_000);
        let (found, cached) = loop {
            match follower.read_cached_first(soon(2_000), lookup).await {
                Ok(found) => break found.expect("a cache miss falls back to a view"),
                Err(error) => assert!(Instant::now() < until, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert_eq!(found.as_deref(), Some(value.as_bytes()));
        from_memory += u32::from(cached);
    }
    assert!(from_memory > 0, "no read was cached");
}

#[tokio::test(start_paused = true)]
async fn bounded_read_reuses_a_recent_read_index() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "old").await;
    let (id, follower) = cluster.follower().await;
    assert_eq!(read(&follower, "k0").await.as_deref(), Some(&b"old"[..]));
    let minute = Duration::from_secs(60);
    let requests = || cluster.net.read_indexes.load(Ordering::SeqCst);
    let before = requests();
    for _ in 0..100 {
        let found = follower.read_bounded(minute, soon(2_000), newest("k0")).await;
        let (found, age) = found.expect("served locally");
        assert_eq!(found.as_deref(), Some(&b"old"[..]));
        assert!(age < minute, "{age:?}");
    }
    assert_eq!(requests(), before, "a minute has not passed");
    // Past half of the bound, a read refreshes the read index in the background, so that later
    // reads need not wait.
    let bound = Duration::from_secs(2);
    assert_eq!(read(&follower, "k0").await.as_deref(), Some(&b"old"[..]));
    tokio::time::sleep(bound * 6 / 10).await;
    let before = requests();
    let found = follower.read_bounded(bound, soon(2_000), newest("k0")).await;
    assert!(found.expect("the leader is reachable").1 <= bound);
    let until = soon(20_000);
    while requests() == before {
        assert!(Instant::now() < until, "the read index is not refreshed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // An isolated follower serves within the bound and reports its staleness.
    assert_eq!(read(&follower, "k0").await.as_deref(), Some(&b"old"[..]));
    let known = Instant::now();
    cluster.net.cut.lock().insert(id);
    cluster.put("k0", "new").await;
    let found = follower.read_bounded(minute, soon(2_000), newest("k0")).await;
    assert_eq!(found.expect("within the bound").0.as_deref(), Some(&b"old"[..]));
    let bound = Duration::from_millis(200);
    tokio::time::sleep_until(known + bound).await;
    let found = follower.read_bounded(bound, soon(5_000), newest("k0")).await;
    assert_eq!(found.expect_err("too old"), GroupError::TooStale);
    let found = follower.read_bounded(minute, soon(2_000), newest("k0")).await;
    let (_, age) = found.expect("within the bound");
    assert!(age >= bound, "{age:?}");
    cluster.net.cut.lock().clear();
    let until = soon(20_000);
    loop {
        assert!(Instant::now() < until, "the follower does not recover");
        let found = follower.read_bounded(bound, soon(1_000), newest("k0")).await;
        if let Ok((found, age)) = found {
            assert_eq!(found.as_deref(), Some(&b"new"[..]));
            assert!(age <= bound, "{age:?}");
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_that_a_follower_has_fixed_holds_for_every_later_write() {
    let mut cluster = TestCluster::new().await;
    for n in 0..20 {
        let written = cluster.put("k0", &format!("v{n}")).await;
        let (_, follower) = cluster.follower().await;
        let fixed = follower.fix_version(None).await.expect("the leader is reachable");
        assert!(fixed.version >= version(&written), "covers acknowledged writes");
        // Some versions exceed the version ceiling, so an entry must commit first.
        let ahead = HybridTime::at_ms(testing::now_ms() + (n % 4) * 100).0;
        let ahead = follower.fix_version(Some(fixed.version.max(ahead))).await;
        let fixed = ahead.expect("within the clock's bound");
        let later = cluster.put("k0", "later").await;
        assert!(version(&later) > fixed.version, "above the fixed version");
        let found = follower.read_at(fixed, soon(5_000), lookup("k0", fixed.version)).await;
        assert_eq!(found.expect("served locally").as_deref(), Some(format!("v{n}").as_bytes()));
    }
    let (_, follower) = cluster.follower().await;
    let far = follower.fix_version(Some(u64::MAX / 2)).await;
    assert_eq!(far.expect_err("beyond every clock"), GroupError::ClockOutOfBound);
}

#[tokio::test(start_paused = true)]
async fn leader_fixes_the_proposed_version_unless_it_is_too_low() {
    let mut cluster = TestCluster::new().await;
    let written = cluster.put("k0", "old").await;
    let (_, leader) = cluster.leader().expect("a leader");
    let too_low = leader.fix_version_from(1).await.expect("the replica leads");
    assert!(too_low.version >= version(&written), "covers acknowledged writes");
    let proposed = HybridTime::last_of_ms(testing::now_ms() + 5).0;
    let fixed = leader.fix_version_from(proposed).await.expect("the replica leads");
    assert_eq!(fixed.version, proposed);
    let again = leader.fix_version_from(proposed - 1).await.expect("the replica leads");
    assert_eq!(again.version, proposed, "expired keys must stay expired");
    let later = cluster.put("k0", "later").await;
    assert!(version(&later) > proposed, "above the fixed version");
    let found = leader.read_at(fixed, soon(5_000), lookup("k0", fixed.version)).await;
    assert_eq!(found.expect("served locally").as_deref(), Some(&b"old"[..]));
    let above = leader.fix_version_from(proposed).await.expect("the replica leads");
    assert!(above.version >= version(&later), "covers acknowledged writes");
    let (_, follower) = cluster.follower().await;
    let elsewhere = follower.fix_version_from(proposed).await;
    assert!(matches!(elsewhere, Err(GroupError::NotLeader { .. })), "{elsewhere:?}");
}

#[tokio::test(start_paused = true)]
async fn reads_of_all_replicas_follow_the_writes_over_leader_changes() {
    let mut cluster = TestCluster::new().await;
    cluster.put("k0", "v0").await;
    for n in 1..60 {
        if n % 20 == 0 {
            let (led, group) = cluster.leader().expect("a leader");
            let handed = group.transfer_leadership(None, soon(5_000)).await;
            assert!(handed.is_ok() || led == cluster.leader().expect("a leader").0, "{handed:?}");
        }
        let value = format!("v{n}");
        cluster.put("k0", &value).await;
        let groups = cluster.nodes.values().map(|node| node.host.group(SHARD).expect("there"));
        let all: Vec<_> = groups
            .map(|group: Arc<Group>| tokio::spawn(async move { read(&group, "k0").await }))
            .collect();
        for one in all {
            let found = one.await.expect("no panic");
            assert_eq!(found.as_deref(), Some(value.as_bytes()), "acknowledged before the read");
        }
    }
}
