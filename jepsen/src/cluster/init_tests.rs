//! Tests that any node can finish an init that was interrupted at any moment.

use std::path::Path;
use std::time::Duration;

use coracle_client::admin::Init;
use coracle_jepsen_check::trace::{Detail, Trace};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::ShardId;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::Loss;

use super::net::Down;
use super::tests::SETTINGS;
use super::{SimCluster, listen_address, seeded_runtime};

async fn boot_all(cluster: &SimCluster) {
    for at in 0..cluster.len() {
        cluster.boot(at).await.expect("the node starts");
    }
}

/// Requests an init at one node; returns `None` on timeout.
async fn init(cluster: &SimCluster, at: usize, timeout: Duration) -> Option<Result<(), String>> {
    let client = cluster.client("init").seeds([listen_address(at, 7400)]);
    let client = client.connect_lazy().expect("valid settings");
    let request = Init { shards: 4, replicas: 3, nodes: 3 };
    let result = tokio::time::timeout(timeout, client.admin().init(request)).await;
    let reason = |error: &coracle_client::Error| error.reason().unwrap_or_default().to_owned();
    result.ok().map(|result| match result {
        Err(error) if reason(&error) != "ALREADY_INITIALIZED" => Err(error.to_string()),
        _ => Ok(()),
    })
}

#[test]
fn any_node_finishes_an_interrupted_init() {
    let mut interrupted = 0;
    for seed in 0..36 {
        seeded_runtime(seed).block_on(async {
            let cluster = SimCluster::new(SETTINGS, seed, Trace::begin(Detail::Silent));
            boot_all(&cluster).await;
            let (first, second) = (seed as usize % 3, seed as usize / 3 % 3);
            let timeout = Duration::from_millis(5 + 15 * seed);
            interrupted += usize::from(init(&cluster, first, timeout).await.is_none());
            for at in 0..3 {
                cluster.crash(at, Down::Power, Loss::All);
            }
            boot_all(&cluster).await;
            let result = init(&cluster, second, Duration::from_secs(60)).await;
            assert_eq!(result, Some(Ok(())), "seed {seed}, n{} after n{}", second + 1, first + 1);
            let client = cluster.client("load").connect().await.expect("a client");
            client.put("k", "v").await.expect("the cluster serves writes");
            // A leftover plan would give a later node an old identity.
            let has_plan = |at| cluster.files(at).exists(Path::new("/data/INIT"));
            for _ in 0..100 {
                if !(0..3).any(has_plan) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            panic!("an init plan is left over, seed {seed}");
        });
    }
    assert!(interrupted > 12, "only {interrupted} inits were interrupted");
}

/// Waits until a running node's replica of the shard is in `state`, and returns that node.
async fn node_in_state(cluster: &SimCluster, shard: ShardId, state: RaftRole) -> usize {
    let state_on = |at: usize| Some(cluster.node(at)?.host()?.group(shard)?.status().state);
    for _ in 0..30_000 {
        if let Some(at) = (0..cluster.len()).find(|at| state_on(*at) == Some(state)) {
            return at;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("{shard} has no {state:?} after 30 s");
}

#[test]
fn shard_elects_a_leader_if_its_planned_leader_dies_during_init() {
    for seed in 0..20 {
        seeded_runtime(seed).block_on(async {
            let cluster = SimCluster::new(SETTINGS, seed, Trace::begin(Detail::Silent));
            boot_all(&cluster).await;
            let shard = ShardId(seed % 5);
            let crash = async {
                let planned = node_in_state(&cluster, shard, RaftRole::Candidate).await;
                // Covers crashes before and after the followers vote.
                tokio::time::sleep(Duration::from_millis(seed / 5 * 2)).await;
                cluster.crash(planned, Down::Power, Loss::All);
                node_in_state(&cluster, shard, RaftRole::Leader).await;
            };
            // Init itself fails if it runs on the crashed node.
            let _ = tokio::join!(init(&cluster, 0, Duration::from_secs(10)), crash);
        });
    }
}
