//! Tests nodes with wrong clocks in virtual time: one wrong clock does not stop the cluster, and
//! cluster time keeps advancing after a correction. Each test is a fixed scenario.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Error};
use coracle_jepsen::cluster::net::Down;
use coracle_jepsen::cluster::{Settings, SimCluster, seeded_runtime};
use coracle_jepsen_check::trace::{Detail, Trace, init_logging};
use coracle_raft::clock::HybridTime;
use coracle_raft::host::Host;
use coracle_server_base::clock::Clock;
use coracle_storage_env::fs::faulty::Loss;
use coracle_storage_env::testing::until_within;
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn run<T>(nodes: usize, test: impl AsyncFnOnce(&SimCluster) -> T) -> T {
    init_logging();
    seeded_runtime(7).block_on(async {
        let cluster = SimCluster::new(Settings::healthy(nodes, 8), 7, Trace::begin(Detail::Silent));
        test(&cluster).await
    })
}

/// Writes and deletes forty keys, each with a new client, as the CLI does.
pub(crate) async fn assert_writable(cluster: &SimCluster) {
    for n in 0..40 {
        let client = new_client(cluster, &format!("writer {n}")).await;
        let key = format!("k{n}");
        client.put(key.clone(), "v").await.unwrap_or_else(|error| panic!("put {n}: {error}"));
        client.delete(key).await.unwrap_or_else(|error| panic!("delete {n}: {error}"));
        client.close().await;
    }
}

thread_local! {
    /// Number of clients that this thread's test has created.
    static CLIENTS: Cell<u64> = const { Cell::new(0) };
}

/// Connects a client under a unique name, because the name determines its id.
pub(crate) async fn new_client(cluster: &SimCluster, name: &str) -> Client {
    let number = CLIENTS.replace(CLIENTS.get() + 1);
    cluster.client(&format!("{name}, {number}")).connect().await.expect("a client")
}

/// Asserts that keys with a TTL of one second exist for that second and expire soon after.
async fn assert_ttl_is_exact(client: &Client) -> Result<(), Error> {
    for n in 0..16 {
        let key = format!("t{n}");
        client.put(key.clone(), "v").ttl(SECOND).await?;
        let written_at = Instant::now();
        assert!(client.get(key.clone()).await?.is_some(), "{key} exists");
        sleep(Duration::from_millis(800).saturating_sub(written_at.elapsed())).await;
        assert!(client.get(key.clone()).await?.is_some(), "{key} exists for a second");
        sleep(Duration::from_millis(1_200).saturating_sub(written_at.elapsed())).await;
        assert!(client.get(key.clone()).await?.is_none(), "{key} is gone after a second");
    }
    Ok(())
}

pub(crate) fn host(cluster: &SimCluster, at: usize) -> Arc<Host> {
    cluster.node(at).and_then(|node| node.host()).expect("a member")
}

/// Returns the number of groups that a node leads.
pub(crate) fn led_by(cluster: &SimCluster, at: usize) -> usize {
    host(cluster, at).groups().iter().filter(|group| group.leads()).count()
}

/// Returns how far the highest group clock is ahead of a correct clock.
fn ahead_ms(cluster: &SimCluster, right: usize) -> i64 {
    let now_ms = cluster.clock(right).now_ms() as i64;
    let groups = (0..cluster.len()).flat_map(|at| host(cluster, at).groups());
    let clocks = groups.map(|group| group.clock());
    clocks.map(|clock| HybridTime(clock).ms() as i64 - now_ms).max().expect("groups")
}

async fn until(what: &str, holds: impl FnMut() -> bool) {
    until_within(what, 20 * SECOND, Duration::from_millis(20), holds).await;
}

async fn move_leaders_to_first(cluster: &SimCluster) {
    let first = host(cluster, 0).groups().remove(0);
    let own = first.status().members[&first.replica().0].node;
    for group in (1..3).flat_map(|at| host(cluster, at).groups()) {
        if group.leads() {
            let deadline = Instant::now() + 5 * SECOND;
            group
                .transfer_leadership(Some(own), deadline)
                .await
                .expect("leadership is transferred");
        }
    }
}

#[test]
fn clock_jump_sheds_all_leaderships() {
    for wrong_ms in [1_500, DAY_MS, -DAY_MS] {
        run(3, async |cluster| {
            cluster.bootstrap().await.expect("a cluster");
            move_leaders_to_first(cluster).await;
            // Longer than a silent peer's clock reading is kept.
            sleep(16 * SECOND).await;
            assert_eq!(led_by(cluster, 0), 9, "the node leads all groups");
            cluster.clock(0).jump(wrong_ms);
            assert_writable(cluster).await;
            until("the node leads no group", || led_by(cluster, 0) == 0).await;
            sleep(10 * SECOND).await;
            assert_eq!(led_by(cluster, 0), 0, "the node regains no leadership");
            assert!(ahead_ms(cluster, 1) < 1_000, "no group clock ran ahead");
        });
    }
}

#[test]
fn partitioned_wrong_clock_does_not_advance_cluster_time() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        move_leaders_to_first(cluster).await;
        let client = new_client(cluster, "before").await;
        client.put("short", "v").ttl(Duration::from_secs(3_600)).await.expect("a put");
        client.close().await;
        for other in [1, 2].map(|at| cluster.name(at)) {
            cluster.net.block(&cluster.name(0), &other);
            cluster.net.block(&other, &cluster.name(0));
        }
        cluster.clock(0).jump(DAY_MS);
        // Wait until the node's readings of its peers' clocks expire.
        sleep(16 * SECOND).await;
        assert_eq!(led_by(cluster, 0), 9, "the node has not stepped down");
        for group in host(cluster, 0).groups() {
            group.fix_version(None).await.expect_err("the leader has no quorum");
        }
        cluster.net.heal();
        until("the node steps down", || led_by(cluster, 0) == 0).await;
        sleep(2 * SECOND).await;
        assert_writable(cluster).await;
        assert!(ahead_ms(cluster, 1) < 1_000, "no group clock ran ahead");
        let client = new_client(cluster, "after").await;
        assert!(client.get("short").await.expect("served").is_some(), "the key has not expired");
        client.close().await;
    });
}

#[test]
fn full_restart_checks_clocks_before_timestamping() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "before").await;
        client.put("short", "v").ttl(Duration::from_secs(600)).await.expect("a put");
        client.close().await;
        for wrong in [0, 1, 2] {
            for at in 0..3 {
                cluster.crash(at, Down::Process, Loss::All);
            }
            cluster.clock(wrong).jump(HOUR_MS);
            // The wrong node boots first, and may lead before it knows the other clocks.
            for at in [wrong, (wrong + 1) % 3, (wrong + 2) % 3] {
                cluster.boot(at).await.expect("the node starts");
            }
            assert_writable(cluster).await;
            assert!(ahead_ms(cluster, (wrong + 1) % 3) < 1_000, "no group clock ran ahead");
            let client = new_client(cluster, "after").await;
            let found = client.get("short").await.expect("served");
            assert!(found.is_some(), "the key has not expired");
            client.close().await;
            cluster.clock(wrong).correct();
        }
    });
}

#[test]
fn joining_wrong_clock_does_not_advance_cluster_time() {
    seeded_runtime(7).block_on(async {
        let mut cluster = SimCluster::new(Settings::healthy(3, 8), 7, Trace::begin(Detail::Silent));
        cluster.bootstrap().await.expect("a cluster");
        let at = cluster.add_machine();
        cluster.set(at, "cluster.join", cluster.peer_address(0));
        cluster.clock(at).jump(7 * DAY_MS);
        cluster.boot(at).await.expect("a start");
        sleep(15 * SECOND).await;
        assert_writable(&cluster).await;
        cluster.clock(at).correct();
        until("the node has joined", || cluster.node(at).and_then(|it| it.host()).is_some()).await;
        assert!(ahead_ms(&cluster, 0) < 1_000, "no group clock ran ahead");
    });
}

#[test]
fn of_two_nodes_the_one_that_jumps_is_the_wrong_one() {
    run(2, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        sleep(2 * SECOND).await;
        cluster.clock(1).jump(HOUR_MS);
        assert_writable(cluster).await;
        until("the node leads no group", || led_by(cluster, 1) == 0).await;
        assert!(ahead_ms(cluster, 0) < 1_000, "no group clock ran ahead");
    });
}

#[test]
fn time_advances_when_the_only_clock_is_set_back() {
    for wrong_ms in [3_000, 2 * HOUR_MS, 3 * DAY_MS] {
        run(1, async |cluster| {
            cluster.clock(0).jump(wrong_ms);
            cluster.bootstrap().await.expect("a cluster");
            let client = new_client(cluster, "before").await;
            let first = client.put("a", "1").await.expect("a put").version;
            client.put("long", "v").ttl(Duration::from_secs(60)).await.expect("a put");
            client.close().await;
            cluster.crash(0, Down::Process, Loss::All);
            cluster.clock(0).correct();
            cluster.boot(0).await.expect("the node starts");
            assert_time_works(cluster, first).await;
            // The same without a restart.
            cluster.clock(0).jump(wrong_ms);
            let client = new_client(cluster, "again").await;
            let second = client.put("a", "2").await.expect("a put").version;
            client.close().await;
            cluster.clock(0).correct();
            assert_time_works(cluster, second).await;
        });
    }
}

#[test]
fn time_advances_when_all_clocks_are_set_back() {
    run(5, async |cluster| {
        (0..5).for_each(|at| cluster.clock(at).jump(HOUR_MS));
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "before").await;
        let first = client.put("a", "1").await.expect("a put").version;
        client.close().await;
        for at in 0..5 {
            cluster.clock(at).correct();
            assert_writable(cluster).await;
        }
        assert_time_works(cluster, first).await;
        for at in 0..5 {
            cluster.crash(at, Down::Process, Loss::All);
            cluster.boot(at).await.expect("the node starts");
        }
        assert_time_works(cluster, first).await;
    });
}

/// Asserts that all time-dependent features work, for new clients and for one that has used other
/// shards.
async fn assert_time_works(cluster: &SimCluster, version: coracle_client::Version) {
    assert_writable(cluster).await;
    let client = new_client(cluster, "after").await;
    let written = client.put("a", "3").await.expect("a put");
    assert!(written.version > version, "versions never decrease");
    assert_ttl_is_exact(&client).await.expect("served");
    for n in 0..30 {
        client.put(format!("{}/{n}", written.version.0), "v").await.expect("a put");
    }
    let scan = || client.scan(..).prefix(format!("{}/", written.version.0));
    let found: Vec<_> = scan().stream().try_collect().await.expect("a scan");
    assert_eq!(found.len(), 30);
    let past = scan().at(written.version).stream().try_collect::<Vec<_>>().await;
    assert_eq!(past.expect("a historical scan").len(), 0, "the keys are newer");
    let old = client.get("a").at(written.version).await.expect("kept").expect("the key existed");
    assert_eq!(&old.value[..], b"3");
    client.close().await;
}

mod long {
    use super::*;

    #[test]
    fn initially_wrong_clock_does_not_stop_the_cluster() {
        for wrong_ms in [2_000, -2_000, DAY_MS, -DAY_MS] {
            for at in 0..3 {
                run(3, async |cluster| {
                    cluster.clock(at).jump(wrong_ms);
                    cluster.bootstrap().await.unwrap_or_else(|why| panic!("{wrong_ms} ms: {why}"));
                    assert_writable(cluster).await;
                    until("the node leads no group", || led_by(cluster, at) == 0).await;
                    assert!(ahead_ms(cluster, (at + 1) % 3) < 1_000, "no group clock ran ahead");
                    cluster.clock(at).correct();
                    assert_ttl_is_exact(&new_client(cluster, "after").await).await.expect("served");
                });
            }
        }
    }

    #[test]
    fn idle_time_survives_a_restart() {
        run(1, async |cluster| {
            cluster.clock(0).jump(2 * HOUR_MS);
            cluster.bootstrap().await.expect("a cluster");
            cluster.clock(0).correct();
            let client = new_client(cluster, "before").await;
            client.put("k", "v").ttl(Duration::from_secs(600)).await.expect("a put");
            client.close().await;
            sleep(Duration::from_secs(540)).await;
            cluster.crash(0, Down::Process, Loss::All);
            cluster.boot(0).await.expect("the node starts");
            let client = new_client(cluster, "after").await;
            assert!(client.get("k").await.expect("served").is_some(), "a minute is left");
            sleep(Duration::from_secs(180)).await;
            assert!(client.get("k").await.expect("served").is_none(), "the key has expired");
            client.close().await;
        });
    }
}
