//! Tests a node whose disk was rolled back, and a second node on a copy of its disk. Like a machine
//! snapshot, a simulated copy leaves no local trace: only peers can detect it.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::Client;
use coracle_jepsen_check::trace::{Detail, Trace, init_logging};
use coracle_raft::types::Role;
use coracle_storage_env::fs::faulty::Loss;

use super::net::Down;
use super::tests::SETTINGS;
use super::{Settings, SimCluster, seeded_runtime};

pub(super) fn run(seed: u64, nodes: usize, test: impl AsyncFnOnce(&SimCluster, Client)) {
    init_logging();
    seeded_runtime(seed).block_on(async {
        let settings = Settings { nodes, ..SETTINGS };
        let cluster = SimCluster::new(settings, seed, Trace::begin(Detail::Silent));
        cluster.bootstrap().await.expect("a cluster");
        let client = cluster.client("load").connect().await.expect("a client");
        test(&cluster, client).await;
    });
}

pub(super) async fn put(client: &Client, numbers: std::ops::Range<u64>) {
    for n in numbers {
        client.put(format!("k{n}"), "v").await.expect("a majority is up");
    }
}

pub(super) async fn missing(client: &Client, numbers: std::ops::Range<u64>) -> Vec<u64> {
    let mut missing = Vec::new();
    for n in numbers {
        if client.get(format!("k{n}")).await.expect("a majority is up").is_none() {
            missing.push(n);
        }
    }
    missing
}

pub(super) fn replicas(cluster: &SimCluster, at: usize) -> BTreeSet<u64> {
    let host = cluster.node(at).and_then(|node| node.host());
    host.iter().flat_map(|host| host.groups()).map(|group| group.replica().0).collect()
}

/// Returns whether all replicas of a node are voters and none is in a joint configuration.
fn all_are_voters(cluster: &SimCluster, at: usize) -> bool {
    let host = cluster.node(at).and_then(|node| node.host());
    host.iter().flat_map(|host| host.groups()).all(|group| {
        let status = group.status();
        let member = status.members.get(&group.replica().0);
        member.is_some_and(|member| member.role == Role::Voter) && !status.joint
    })
}

/// Waits until the node is healthy and all its replicas have been replaced by new voters.
async fn await_rebuild(cluster: &SimCluster, at: usize, before: &BTreeSet<u64>) {
    for _ in 0..1_200 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let node = cluster.node(at).expect("the node is running");
        let now = replicas(cluster, at);
        if now.len() == before.len()
            && now.is_disjoint(before)
            && all_are_voters(cluster, at)
            && node.status().recovering.is_empty()
        {
            return;
        }
    }
    let node = cluster.node(at).expect("the node is running");
    panic!("{before:?} became {:?}: {:?}", replicas(cluster, at), node.status().recovering);
}

#[test]
fn disk_rollback_loses_no_write_and_stops_no_node() {
    // The copy is from the same start or an earlier one, and may restart repeatedly before it
    // reaches a peer.
    for (seed, restarts, isolated_boots) in [(1, 0, 0), (2, 1, 0), (3, 2, 4)] {
        run(seed, 3, async |cluster, client| {
            put(&client, 0..10).await;
            let disk_copy = cluster.files(2).fork();
            put(&client, 10..30).await;
            for _ in 0..restarts {
                cluster.crash(2, Down::Process, Loss::All);
                cluster.boot(2).await.expect("an ordinary restart");
                cluster.node(2).expect("the node is running").ready().await;
                put(&client, 30..40).await;
            }
            let before = replicas(cluster, 2);
            cluster.crash(2, Down::Process, Loss::All);
            cluster.replace_files(2, disk_copy);
            for _ in 0..isolated_boots {
                for other in [0, 1].map(|at| cluster.name(at)) {
                    cluster.net.block(&cluster.name(2), &other);
                    cluster.net.block(&other, &cluster.name(2));
                }
                cluster.boot(2).await.expect("the node starts");
                tokio::time::sleep(Duration::from_secs(3)).await;
                cluster.crash(2, Down::Process, Loss::All);
            }
            cluster.net.heal();
            cluster.boot(2).await.expect("the node starts");
            await_rebuild(cluster, 2, &before).await;
            for at in 0..3 {
                assert_eq!(cluster.stop_reason(at), None, "n{}", at + 1);
                let host = cluster.node(at).and_then(|node| node.host()).expect("a member");
                assert_eq!(host.failed(), Vec::<String>::new(), "n{}", at + 1);
            }
            // The node counts for quorums again, so the others may crash in turn.
            for at in 0..2 {
                cluster.crash(at, Down::Process, Loss::All);
                assert_eq!(missing(&client, 0..30).await, [0; 0], "seed {seed}");
                cluster.boot(at).await.expect("the node starts");
                cluster.node(at).expect("the node is running").ready().await;
            }
        });
    }
}

#[test]
fn clone_stops_and_original_continues() {
    run(4, 4, async |cluster, client| {
        put(&client, 0..10).await;
        let (original, machine) = (2, 3);
        let before = replicas(cluster, original);
        let disk_copy = cluster.files(original).fork();
        put(&client, 10..20).await;
        cluster.crash(machine, Down::Process, Loss::All);
        cluster.replace_files(machine, disk_copy);
        cluster.boot(machine).await.expect("the clone has not contacted a peer yet");
        let mut why = None;
        for _ in 0..200 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            why = cluster.stop_reason(machine);
            if why.is_some() {
                break;
            }
        }
        assert!(why.as_deref().is_some_and(|why| why.contains("another process runs")), "{why:?}");
        for _ in 0..3 {
            cluster.crash(machine, Down::Process, Loss::All);
            let refused = cluster.boot(machine).await.expect_err("the clone stays refused");
            assert!(refused.contains("must not be started"), "{refused}");
        }
        put(&client, 20..30).await;
        assert_eq!(cluster.stop_reason(original), None);
        assert_eq!(replicas(cluster, original), before);
        assert_eq!(missing(&client, 0..30).await, [0; 0]);
    });
}
