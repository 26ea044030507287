//! Tests the start history when disks move to other machines or all are restored. `rollback_tests`
//! tests copies of one disk.

use std::path::Path;
use std::time::Duration;

use coracle_client::admin::BalancingChange;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::Loss;

use super::SimCluster;
use super::net::Down;
use super::rollback_tests::{missing, put, replicas, run};

/// Longer than any timeout after which a node stops itself.
const LONG: Duration = Duration::from_secs(40);

async fn boot_all(cluster: &SimCluster, machines: &[usize]) {
    for at in machines {
        cluster.boot(*at).await.expect("the node starts");
    }
}

#[test]
fn nodes_keep_their_identity_at_swapped_addresses() {
    // Pairs of source and target machine. In the second case node 1 stays down, and the others
    // reach node 2 at its address.
    for (seed, moves) in [(11, vec![(1, 0), (2, 1), (3, 2), (0, 3)]), (12, vec![(1, 0)])] {
        run(seed, 4, async |cluster, client| {
            // Zones belong to machines, so the balancer would move replicas after the disks are
            // swapped.
            let balancing_off = BalancingChange { automatic: Some(false), ..Default::default() };
            client.admin().set_balancing(balancing_off).await.expect("a majority is up");
            put(&client, 0..20).await;
            let before: Vec<_> = (0..4).map(|at| replicas(cluster, at)).collect();
            let mut unmoved: Vec<usize> = (0..4).collect();
            for (from, to) in &moves {
                for at in [*from, *to] {
                    if cluster.node(at).is_some() {
                        cluster.crash(at, Down::Process, Loss::All);
                    }
                }
                unmoved.retain(|at| at != from && at != to);
            }
            let disks: Vec<_> = (0..4).map(|at| cluster.files(at)).collect();
            for (from, to) in &moves {
                cluster.replace_files(*to, disks[*from].clone());
            }
            let machines: Vec<usize> = moves.iter().map(|(_, to)| *to).collect();
            boot_all(cluster, &machines).await;
            tokio::time::sleep(LONG).await;
            let operations = client.admin().operations().await.expect("a list").operations;
            let runs = moves.iter().copied().chain(unmoved.into_iter().map(|at| (at, at)));
            for (disk, at) in runs {
                assert_eq!(cluster.stop_reason(at), None, "machine {at}, seed {seed}");
                let now = replicas(cluster, at);
                assert_eq!(now, before[disk], "machine {at}, seed {seed}: {operations:?}");
            }
            assert_eq!(missing(&client, 0..20).await, [0; 0]);
        });
    }
}

/// Follows the procedure in `docs/operating.md`.
#[test]
fn restored_disks_serve_after_start_history_is_removed() {
    run(13, 3, async |cluster, client| {
        put(&client, 0..10).await;
        let mut disks = Vec::new();
        for at in 0..3 {
            disks.push(cluster.files(at).fork());
            put(&client, 10..20).await;
            // A node persists its peers' start history only periodically.
            tokio::time::sleep(Duration::from_secs(15)).await;
        }
        for (at, disk) in disks.into_iter().enumerate() {
            cluster.crash(at, Down::Process, Loss::All);
            cluster.replace_files(at, disk);
        }
        boot_all(cluster, &[0, 1, 2]).await;
        tokio::time::sleep(LONG).await;
        for at in 0..2 {
            let reasons = cluster.node(at).expect("the node is running").status().recovering;
            assert!(
                reasons.iter().any(|why| why.contains("rolled back")),
                "n{}: {reasons:?}",
                at + 1
            );
        }
        for at in 0..3 {
            cluster.crash(at, Down::Process, Loss::All);
            cluster.files(at).remove_file(Path::new("/data/STARTS")).expect("the file exists");
        }
        boot_all(cluster, &[0, 1, 2]).await;
        for at in 0..3 {
            cluster.node(at).expect("the node is running").ready().await;
        }
        assert_eq!(missing(&client, 0..10).await, [0; 0]);
    });
}
