//! Tests keyspace deletion in a simulated cluster whose leaders crash meanwhile.

use std::time::Duration;

use coracle_client::admin::{ClusterOperation, NewKeyspace, OperationState, SplitAt};
use coracle_client::subscription::NewSubscription;
use coracle_client::{Client, ErrorKind, ShardId};
use coracle_jepsen::cluster::SimCluster;
use coracle_jepsen::cluster::net::Down;
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use coracle_storage_env::fs::faulty::Loss;
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::clocks::{assert_writable, host, led_by, new_client, run};

const KEYS: usize = 100;

/// Counts the keyspace's keys that a node still stores.
async fn held(cluster: &SimCluster, at: usize, keyspace: u32) -> usize {
    let mut held = 0;
    for group in host(cluster, at).groups() {
        held += count(&group, keyspace, false).await;
    }
    held
}

/// Counts the keyspace's live keys in a replica, or its tombstones.
async fn count(group: &Group, keyspace: u32, deleted: bool) -> usize {
    let deadline = Instant::now() + Duration::from_secs(5);
    let count = move |state: &ReadView| {
        let has = |n: &usize| {
            let key = format!("k{n}");
            let found = state.reader.get_at(keyspace, key.as_bytes(), u64::MAX);
            found.expect("readable").is_some_and(|found| found.tombstone == deleted)
        };
        (0..KEYS).filter(has).count()
    };
    group.read_local(0, deadline, count).await.expect("the read succeeds")
}

async fn is_unknown(client: &Client) -> bool {
    let read = client.keyspace("orders").get("k1").await;
    read.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

#[test]
fn a_keyspace_created_again_refuses_the_versions_of_its_predecessor() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "operator").await;
        let admin = client.admin();
        let old = admin.create_keyspace(NewKeyspace::new("orders")).await.expect("created");
        client.keyspace("orders").put("k1", "old").await.expect("a put");
        let snapshot = client.snapshot().await.expect("a snapshot");
        sleep(Duration::from_millis(100)).await;
        admin.delete_keyspace(&old, false).await.expect("deleted");
        admin.create_keyspace(NewKeyspace::new("orders")).await.expect("recreated");

        let consumer = new_client(cluster, "consumer").await;
        let orders = consumer.keyspace("orders");
        let read = snapshot.keyspace("orders").get("k1").await;
        assert_eq!(read.err().map(|error| error.kind()), Some(ErrorKind::VersionGone));
        let resumed = orders.watch(..).after(snapshot.version()).stream().try_next().await;
        assert_eq!(resumed.err().map(|error| error.kind()), Some(ErrorKind::VersionGone));
        orders.watch(..).stream().try_next().await.expect("a watch from now on");
        orders.put("k1", "new").await.expect("a put");
    });
}

#[test]
fn a_new_subscription_keeps_its_changes_through_an_outage_before_the_first_round() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "operator").await;
        let mailer = client.subscribe("mailer");
        mailer.create(NewSubscription::new("default")).await.expect("created");
        // Without a change that waits, the cursor would move on by itself.
        let waiting = client.put("order", "new").await.expect("a put").version;
        sleep(Duration::from_millis(100)).await;
        (0..3).for_each(|at| cluster.crash(at, Down::Process, Loss::All));
        sleep(Duration::from_secs(120)).await;
        for at in 0..3 {
            cluster.boot(at).await.expect("a restart");
        }
        // Right after the outage, and once the holds of watches have ended.
        for wait_s in [0, 70] {
            sleep(Duration::from_secs(wait_s)).await;
            assert_writable(cluster).await;
            let reader = new_client(cluster, "reader").await;
            let cursor = reader.subscribe("mailer").info().await.expect("its cursor").acknowledged;
            assert!(cursor < waiting, "the cursor has passed a change");
            let keys = reader.keyspace("default").scan(..).at(cursor).stream();
            keys.try_collect::<Vec<_>>().await.expect("every shard has the cursor's version");
        }
    });
}

#[test]
fn a_new_subscription_guards_the_settings_of_its_keyspace_at_once() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "operator").await;
        let (admin, mailer) = (client.admin(), client.subscribe("mailer"));
        mailer.create(NewSubscription::new("default")).await.expect("created");
        let switched = admin.set_change_log("default", false, false).await.err();
        let shortened = admin.set_history("default", Duration::ZERO, false).await.err();
        for error in [switched, shortened] {
            assert!(error.expect("a refusal").to_string().contains("subscription rm mailer"));
        }
        mailer.remove().await.expect("removed");
        admin.set_change_log("default", false, false).await.expect("nothing needs the log");
    });
}

/// Waits for an operation to end and returns it.
async fn ended(client: &Client, begun: Option<ClusterOperation>) -> ClusterOperation {
    let (id, deadline) = (begun.expect("started").id, Instant::now() + Duration::from_secs(120));
    loop {
        let known =
            client.admin().operation(id).await.expect("a list").expect("the operation exists");
        if known.ended_ms.is_some() {
            return known;
        }
        assert!(Instant::now() < deadline, "{known:?}");
        sleep(Duration::from_secs(1)).await;
    }
}

mod long {
    use super::*;

    #[test]
    fn a_deleted_keyspace_leaves_nothing_behind_and_its_name_is_free() {
        run(3, async |cluster| {
            cluster.bootstrap().await.expect("a cluster");
            let client = new_client(cluster, "operator").await;
            let admin = client.admin();
            let old = admin.create_keyspace(NewKeyspace::new("orders")).await.expect("created");
            for n in 0..KEYS {
                client.keyspace("orders").put(format!("k{n}"), "v").await.expect("a put");
            }
            // Followers apply the last puts once their commit notices arrive.
            sleep(Duration::from_millis(100)).await;
            assert_eq!(held(cluster, 0, old.id).await, KEYS);

            admin.delete_keyspace(&old, true).await.expect("the dry run succeeds");
            assert!(client.keyspace("orders").get("k1").await.expect("a read").is_some());
            admin.delete_keyspace(&old, false).await.expect("deleted");
            assert!(is_unknown(&new_client(cluster, "reader").await).await);
            let new = admin.create_keyspace(NewKeyspace::new("orders")).await.expect("recreated");
            assert!(new.id > old.id, "{new:?}, {old:?}");
            admin.delete_keyspace(&old, false).await.expect("deletion is idempotent");
            assert_eq!(client.keyspace("orders").get("k1").await.expect("a read"), None);
            client.keyspace("orders").put("k1", "new").await.expect("a put");
            assert!(
                admin.keyspaces().await.expect("a list").iter().all(|there| there.id != old.id)
            );

            // Crash the node that does most of the deletion.
            let busiest = (0..3).max_by_key(|at| led_by(cluster, *at)).expect("three nodes");
            sleep(Duration::from_secs(61)).await;
            cluster.crash(busiest, Down::Power, Loss::All);
            cluster.boot(busiest).await.expect("the node starts");
            sleep(Duration::from_secs(150)).await;
            for at in 0..3 {
                assert_eq!(held(cluster, at, old.id).await, 0, "n{}", at + 1);
            }
            let read = client.keyspace("orders").get("k1").await.expect("a read");
            assert_eq!(read.expect("the new keyspace is intact").value, "new");
            let map = admin.cached_map();
            assert!(map.keyspaces.iter().any(|there| there.id == new.id));
        });
    }

    #[test]
    fn shards_merge_with_tombstones_of_a_deleted_keyspace() {
        run(3, async |cluster| {
            cluster.bootstrap().await.expect("a cluster");
            let client = new_client(cluster, "operator").await;
            let admin = client.admin();
            let map = admin.map().await.expect("a map");
            let whole = map.shard(ShardId(1)).expect("the shard exists");
            let at = whole.start + (whole.end.wrapping_sub(whole.start)) / 2;
            let split = admin.split_shard(ShardId(1), SplitAt::Position(at), false).await;
            let split = ended(&client, split.expect("the split starts").operation).await;
            let child = split.split.and_then(|split| split.child).expect("the child exists");
            // Let both halves drop their out-of-range keys, so that the merge does not compact them
            // again.
            sleep(Duration::from_secs(60)).await;

            let old = admin.create_keyspace(NewKeyspace::new("orders")).await.expect("created");
            for n in 0..KEYS {
                client.keyspace("orders").put(format!("k{n}"), "v").await.expect("a put");
            }
            admin.delete_keyspace(&old, false).await.expect("deleted");
            sleep(Duration::from_secs(90)).await;
            assert_eq!(held(cluster, 0, old.id).await, 0);
            let right = host(cluster, 0).group(child).expect("the replica exists");
            assert!(count(&right, old.id, true).await > 0, "the merge must encounter tombstones");

            let merge =
                admin.merge_shards(ShardId(1), child, false).await.expect("the merge starts");
            let merge = ended(&client, merge.operation).await;
            assert_eq!(merge.state, OperationState::Done, "{merge:?}");
            assert_writable(cluster).await;
        });
    }
}
