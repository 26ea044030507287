//! Tests simulated clusters in which one node is short of disk space or crashes during an admin
//! request: the others serve, and the request takes effect once. Each test is a fixed scenario.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::{Init, OperationKind, SplitAt};
use coracle_client::{Outcome, ShardId};
use coracle_jepsen::cluster::SimCluster;
use coracle_jepsen::cluster::failpoints::Trigger;
use coracle_jepsen::cluster::net::Down;
use coracle_raft::group::Group;
use coracle_raft::raft_status::RaftRole;
use coracle_storage_env::Failpoint;
use coracle_storage_env::failpoint::FailAction;
use coracle_storage_env::fs::faulty::Loss;
use coracle_storage_env::testing::until_within;
use tokio::time::sleep;

use crate::clocks::{assert_writable, host, led_by, new_client, run};

const SECOND: Duration = Duration::from_secs(1);
/// Less than the reserve of a simulated node, 64 MiB, and more than half of it.
const BELOW_RESERVE: u64 = 48 << 20;
const AMPLE: u64 = 1 << 40;
/// Less than half of the reserve.
const NEARLY_FULL: u64 = 24 << 20;

/// Polls long enough for nodes to settle and for sequential moves.
pub(crate) async fn until(what: &str, holds: impl FnMut() -> bool) {
    until_within(what, 90 * SECOND, SECOND / 10, holds).await;
}

fn held_by(cluster: &SimCluster, at: usize) -> usize {
    host(cluster, at).groups().len()
}

#[test]
fn full_node_sheds_leaderships_and_replicas() {
    run(4, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        until("the node leads a group", || led_by(cluster, 0) > 0).await;
        let files = cluster.files(0);
        files.set_capacity(files.used_bytes() + BELOW_RESERVE);
        let before = held_by(cluster, 0);
        assert_writable(cluster).await;
        until("the node leads no group", || led_by(cluster, 0) == 0).await;
        until("replicas move to other nodes", || held_by(cluster, 0) < before).await;
        assert_writable(cluster).await;
        assert_eq!(led_by(cluster, 0), 0, "the node regains no leadership");
    });
}

#[test]
fn crash_during_init_blocks_no_shard() {
    run(3, async |cluster| {
        for at in 0..3 {
            cluster.boot(at).await.expect("the node starts");
        }
        let client = cluster.client("operator").seeds([cluster.client_address(0)]);
        let admin = client.connect_lazy().expect("a client").admin();
        let init = admin.init(Init { shards: 8, replicas: 3, nodes: 3 });
        let dies = async {
            let host = || cluster.node(2).and_then(|node| node.host());
            while host().is_none_or(|host| host.groups().len() < 5) {
                sleep(SECOND / 1_000).await;
            }
            cluster.crash(2, Down::Power, Loss::All);
        };
        let (made, ()) = tokio::join!(init, dies);
        made.expect("the others are a majority of every shard");
        assert_writable(cluster).await;
    });
}

#[test]
fn retried_split_happens_once() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "operator").await;
        let mut answered = 0;
        for shard in 1..=6 {
            sleep(15 * SECOND).await;
            // The controller records the operation and is killed before it responds.
            cluster.failpoints.arm(Trigger {
                failpoints: [Failpoint::OperationRecorded].into(),
                node: None,
                skips: 0,
                action: FailAction::End,
            });
            let map = client.admin().map().await.expect("a map");
            let whole = map.shard(ShardId(shard)).expect("the shard exists");
            let at = whole.start + (whole.end.wrapping_sub(whole.start)) / 2;
            let asked =
                client.admin().split_shard(ShardId(shard), SplitAt::Position(at), false).await;
            match asked {
                Ok(split) => {
                    answered += 1;
                    assert!(split.operation.is_some_and(|known| known.split.is_some()));
                }
                // The client was connected to the killed node.
                Err(error) => assert_eq!(error.outcome(), Outcome::Unknown, "{error}"),
            }
            let (dead, _) = cluster.failpoints.fired().expect("the failpoint fired");
            cluster.crash(dead, Down::Power, Loss::All);
            cluster.boot(dead).await.expect("the node restarts");
        }
        assert!(answered >= 2, "{answered} of 6 were answered by another node");
        let known = client.admin().operations().await.expect("a list").operations;
        let splits = known.iter().filter(|known| known.kind == OperationKind::Split);
        assert_eq!(splits.count(), 6, "each split runs once: {known:?}");
    });
}

mod long {
    use super::*;

    #[test]
    fn returning_node_is_rebuilt_if_that_makes_room_and_the_others_have_a_quorum() {
        run(3, async |cluster| {
            for at in 0..3 {
                cluster.boot(at).await.expect("the node starts");
            }
            let client = cluster.client("operator").connect_lazy().expect("a client");
            let made = client.admin().init(Init { shards: 1, replicas: 3, nodes: 3 }).await;
            made.expect("a cluster of three");
            let fill = async |keys: std::ops::Range<u32>| {
                for key in keys {
                    client.put(format!("k{key}"), vec![7; 512 << 10]).await.expect("a put");
                }
                sleep(5 * SECOND).await;
            };
            let group = |at| host(cluster, at).group(ShardId(1));
            // Above half of the reserve, a copy may fit alone, but not beside another.
            fill(0..80).await;
            let old = group(2).expect("a replica").replica();
            cluster.stop(2, 10 * SECOND).await;
            fill(80..104).await;
            let files = cluster.files(2);
            let leave_free = |mib: u64| files.set_capacity(files.used_bytes() + (mib << 20));
            // The shard has grown by 12 MiB, and the reserve is 64 MiB.
            leave_free(56);
            cluster.boot(2).await.expect("the node starts");
            sleep(25 * SECOND).await;
            assert_eq!(group(2).map(|group| group.replica()), Some(old), "a new one would not fit");
            let warnings = cluster.node(2).expect("it runs").status().warnings;
            let says_so =
                warnings.iter().any(|it| it.name == "waiting_for_space" && it.shards == [1]);
            assert!(says_so, "{warnings:?}");

            let follower = usize::from(group(0).expect("a replica").leads());
            cluster.crash(follower, Down::Process, Loss::Nothing);
            sleep(6 * SECOND).await;
            leave_free(80);
            sleep(25 * SECOND).await;
            assert_eq!(
                group(2).map(|group| group.replica()),
                Some(old),
                "the others lack a quorum"
            );

            cluster.boot(follower).await.expect("the node restarts");
            let votes =
                |it: Arc<Group>| it.replica() != old && it.status().state == RaftRole::Follower;
            until("a new replica votes", || group(2).is_some_and(votes)).await;
            cluster.crash(follower, Down::Process, Loss::Nothing);
            client.put("k", "v").await.expect("the new replica completes the quorum");
        });
    }

    #[test]
    fn new_node_below_its_reserve_gets_no_replica() {
        run(4, async |cluster| {
            for at in 0..3 {
                cluster.boot(at).await.expect("the node starts");
            }
            let client = cluster.client("operator").connect_lazy().expect("a client");
            let made = client.admin().init(Init { shards: 8, replicas: 3, nodes: 3 }).await;
            made.expect("a cluster of three");
            cluster.files(3).set_capacity(BELOW_RESERVE);
            cluster.boot(3).await.expect("the node starts");
            until("the node joins", || cluster.node(3).is_some_and(|node| node.host().is_some()))
                .await;
            sleep(60 * SECOND).await;
            assert_eq!(held_by(cluster, 3), 0, "the node has no free space");
            assert_writable(cluster).await;
            cluster.files(3).set_capacity(AMPLE);
            // It shares its zone with one node; together they hold one replica of each of nine shards.
            until("the node gets its share", || held_by(cluster, 3) >= 4).await;
            assert_writable(cluster).await;
        });
    }

    #[test]
    fn lost_replica_is_rebuilt_despite_a_nearly_full_peer() {
        run(3, async |cluster| {
            cluster.bootstrap().await.expect("a cluster");
            let files = cluster.files(0);
            files.set_capacity(files.used_bytes() + NEARLY_FULL);
            until("the node leads no group", || led_by(cluster, 0) == 0).await;
            // The node refuses entries for one second in ten, and lags from then on.
            for _ in 0..12 {
                assert_writable(cluster).await;
                sleep(SECOND).await;
            }
            let lost: Vec<_> = host(cluster, 2).groups().iter().map(|it| it.replica()).collect();
            host(cluster, 2).quarantine(&lost, "dropped by a test").await;
            // Writes need free space on a majority of the voters.
            let votes = |group: &&Arc<Group>| group.status().state != RaftRole::Learner;
            let voting = || host(cluster, 2).groups().iter().filter(votes).count();
            until("the replicas are rebuilt", || voting() == lost.len()).await;
            sleep(5 * SECOND).await;
            assert_writable(cluster).await;
        });
    }
}
