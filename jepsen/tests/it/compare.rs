//! Tests the comparison and the rebuilding of replicas in a simulated cluster.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::{BeginRestore, Init, NewKeyspace, RestoreKeyspace, SplitAt, Verdict};
use coracle_client::{Client, Consistency, EntityRule, ErrorKind, NodeId, ShardId};
use coracle_jepsen::cluster::SimCluster;
use coracle_jepsen::cluster::net::Down;
use coracle_proto::shard_map::DEFAULT_KEYSPACE;
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;
use coracle_raft::group::Agreement;
use coracle_storage::state::{MapEngines, OpenState, ReplicaState};
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::{Instant, sleep};

use crate::clocks::{host, new_client, run};
use crate::sick_nodes::until;

const SECOND: Duration = Duration::from_secs(1);

/// The fence of a standby's follower, or of a restore.
const FENCE: u64 = 7;

async fn start(cluster: &SimCluster) -> Client {
    cluster.bootstrap().await.expect("a cluster");
    let client = new_client(cluster, "operator").await;
    for n in 0..100 {
        client.put(format!("k{n}"), "v").await.expect("a put");
    }
    client
}

/// Returns the shard of a key in the default keyspace, and the id of the node on a machine.
fn shard_and_node(cluster: &SimCluster, key: &str, at: usize) -> (ShardId, NodeId) {
    let map = cluster.node(at).and_then(|node| node.map()).expect("a map");
    let shard = map.locate_key(map.keyspace("default").expect("it exists"), key.as_bytes());
    let local = host(cluster, at).group(shard.id).expect("a replica").replica();
    let replica = shard.replicas.iter().find(|replica| replica.id.0 == local.0);
    (shard.id, replica.expect("it is in the map").node)
}

/// Restarts a node with a key in one of its stores that no log entry wrote.
async fn plant(cluster: &SimCluster, at: usize, shard: ShardId, key: &str) {
    let replica = host(cluster, at).group(shard).expect("a replica").replica();
    cluster.stop(at, 10 * SECOND).await;
    {
        let encryption = cluster.encryption(at).expect("the directory opens");
        let engines = MapEngines::new(encryption.wrap(Arc::new(cluster.files(at))));
        let dir = PathBuf::from(format!("/data/shards/{:016x}", replica.0));
        let store = ReplicaState::open(&engines, &dir, OpenState { create: false });
        let store = store.expect("the store opens");
        let mut batch = store.indexed_batch();
        batch.put(DEFAULT_KEYSPACE.0, key.as_bytes(), 1, b"planted", 0);
        store.write(batch.into_batch()).expect("a write");
        store.flush().expect("a flush");
    }
    cluster.boot(at).await.expect("the node starts");
    sleep(5 * SECOND).await;
}

/// Compares a shard, and returns the replicas that are not equal.
async fn unequal(client: &Client, shard: ShardId) -> Vec<(NodeId, Verdict)> {
    let compared = client.admin().compare_replicas(shard).await.expect("a comparison");
    assert_eq!(compared.len(), 3, "{compared:?}");
    let verdicts = compared.iter().map(|replica| (replica.node, replica.verdict));
    verdicts.filter(|(_, verdict)| *verdict != Verdict::Equal).collect()
}

fn warns(cluster: &SimCluster, at: usize) -> bool {
    let status = cluster.node(at).expect("it runs").status();
    status.warnings.iter().any(|warning| warning.name == "replicas_differ")
}

/// Returns an import of 64 new keys into the default keyspace, at one version.
fn import_of(number: u64, version: u64) -> v1::ImportRequest {
    let record = |key: u64| v1::ImportRecord {
        key: format!("{number}/{key}").into(),
        version,
        ..Default::default()
    };
    let (keyspace_id, records) = (DEFAULT_KEYSPACE.0, (0..64).map(record).collect());
    v1::ImportRequest { keyspace_id, fence: FENCE, records, ..Default::default() }
}

/// Compares shard 1 ten times while `import` is called again and again. Returns all verdicts.
async fn compare_during(client: &Client, mut import: impl AsyncFnMut()) -> Vec<Verdict> {
    let (admin, is_done) = (client.admin(), Cell::new(false));
    let importing = async {
        while !is_done.get() {
            import().await;
        }
    };
    let comparing = async {
        let mut verdicts = Vec::new();
        for _ in 0..10 {
            for replica in admin.compare_replicas(ShardId(1)).await.expect("a comparison") {
                assert_eq!(replica.skipped.is_some(), replica.verdict == Verdict::Unknown);
                verdicts.push(replica.verdict);
            }
        }
        is_done.set(true);
        verdicts
    };
    tokio::join!(importing, comparing).1
}

#[track_caller]
fn assert_skipped_without_alarm(verdicts: &[Verdict]) {
    let is_calm = verdicts.iter().all(|it| matches!(it, Verdict::Equal | Verdict::Unknown));
    assert!(is_calm && verdicts.contains(&Verdict::Unknown), "{verdicts:?}");
}

#[test]
fn a_standby_is_skipped_during_a_base_and_compared_while_it_follows() {
    const PRIMARY: &str = "0a1b2c3d-0000-4000-8000-000000000001";
    const BASE: u64 = 1_000;
    run(3, async |cluster| {
        for at in 0..3 {
            cluster.boot(at).await.expect("the node starts");
        }
        let client = cluster.client("follower").any_role().connect_lazy().expect("a client");
        let (admin, init) = (client.admin(), Init { shards: 1, replicas: 3, nodes: 3 });
        admin.init_standby(init, PRIMARY, 42).await.expect("a standby");
        sleep(5 * SECOND).await;
        let cluster_id = PRIMARY.to_owned();
        let follow = v1::FollowStep { cluster_id, hash_seed: 42, ..Default::default() };
        admin.change_standby(FENCE, Step::Follow(follow)).await.expect("the fence");

        let mut number = 0;
        let base = async || {
            number += 1;
            let part = v1::ImportRequest { position: BASE, is_base: true, ..import_of(number, 9) };
            admin.import(part).await.expect("a part of the base");
        };
        assert_skipped_without_alarm(&compare_during(&client, base).await);
        assert_eq!(unequal(&client, ShardId(1)).await, []);

        let mut delta = async || {
            number += 1;
            let applied = BASE + number;
            let changes = v1::ImportRequest { position: BASE, ..import_of(number, applied) };
            admin.import(changes).await.expect("a delta");
            let progress = v1::ProgressStep { applied, base: BASE, ..Default::default() };
            admin.change_standby(FENCE, Step::Progress(progress)).await.expect("a report");
        };
        delta().await;
        assert_eq!(compare_during(&client, &mut delta).await, [Verdict::Equal; 30]);

        plant(cluster, 2, ShardId(1), "planted").await;
        let verdicts = compare_during(&client, &mut delta).await;
        let count = |verdict: Verdict| verdicts.iter().filter(|it| **it == verdict).count();
        assert_eq!((count(Verdict::Equal), count(Verdict::Differs)), (20, 10), "{verdicts:?}");
    });
}

#[test]
fn a_restore_that_begins_during_a_comparison_raises_no_alarm() {
    run(3, async |cluster| {
        let client = start(cluster).await;
        let admin = client.admin();
        let (name, history) = ("copy".to_owned(), 60 * SECOND);
        let begin = BeginRestore {
            version: 1,
            fingerprint: "copy".into(),
            keyspaces: vec![RestoreKeyspace { name, entity_rule: EntityRule::Whole, history }],
            fence: FENCE,
            ..BeginRestore::default()
        };
        let (mut begun, mut number) = (None, 0);
        let mut load = async || {
            if begun.is_none() {
                let keyspaces =
                    admin.backups().begin_restore(&begin).await.expect("begun").keyspaces;
                let id = keyspaces[0].info.id;
                begun = Some((id, admin.restore_version(id, FENCE).await.expect("a version")));
            }
            let (keyspace_id, first) = begun.expect("it has begun");
            number += 1;
            let (position, keys) = (first + number, import_of(number, 0));
            let load = v1::ImportRequest { keyspace_id, position, is_restore: true, ..keys };
            admin.import(load).await.expect("a load");
        };
        let mut verdicts = compare_during(&client, &mut load).await;
        verdicts.extend(compare_during(&client, &mut load).await);
        assert_skipped_without_alarm(&verdicts);
        assert_eq!(unequal(&client, ShardId(1)).await, []);
    });
}

#[test]
fn replicas_are_equal_under_writes_expiry_and_a_keyspace_deletion() {
    run(3, async |cluster| {
        let client = start(cluster).await;
        let admin = client.admin();
        let doomed = admin.create_keyspace(NewKeyspace::new("doomed")).await.expect("created");
        client.keyspace("doomed").put("k", "v").await.expect("a put");
        let is_done = Cell::new(false);
        let write = async {
            let mut n = 0;
            while !is_done.get() {
                n += 1;
                let put = client.put(format!("t{}", n % 200), "v").ttl(SECOND);
                put.await.expect("a put");
                if n == 50 {
                    admin.delete_keyspace(&doomed, false).await.expect("deleted");
                }
            }
        };
        let compare = async {
            let mut keys = 0;
            for shard in (1..=8).chain(1..=8).map(ShardId) {
                let compared = admin.compare_replicas(shard).await.expect("a comparison");
                assert!(compared.iter().all(|it| it.verdict == Verdict::Equal), "{compared:?}");
                keys += compared[0].keys;
            }
            is_done.set(true);
            keys
        };
        let ((), keys) = tokio::join!(write, compare);
        assert!(keys >= 200, "each of two passes reads all lasting keys, but they read {keys}");
    });
}

#[test]
fn a_split_and_a_missing_node_raise_no_alarm() {
    run(3, async |cluster| {
        let client = start(cluster).await;
        let (admin, (shard, node)) = (client.admin(), shard_and_node(cluster, "k1", 2));
        let map = cluster.node(0).and_then(|node| node.map()).expect("a map");
        let middle = map.shard(shard).and_then(|it| it.arc?.middle()).expect("a wide arc");
        admin.split_shard(shard, SplitAt::Position(middle.0), false).await.expect("a split");
        let end = Instant::now() + 10 * SECOND;
        while Instant::now() < end {
            for replica in admin.compare_replicas(shard).await.expect("a comparison") {
                assert!(
                    matches!(replica.verdict, Verdict::Equal | Verdict::Unknown),
                    "{replica:?}"
                );
            }
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(unequal(&client, shard).await, []);

        let (_, other) = shard_and_node(cluster, "k1", 1);
        cluster.crash(2, Down::Process, Loss::All);
        sleep(10 * SECOND).await;
        assert_eq!(unequal(&client, shard).await, [(node, Verdict::Unknown)]);
        assert!(!warns(cluster, 0) && !warns(cluster, 1));
        let refused = admin.plan_rebuild(shard, other).await.expect_err("one voter would be left");
        assert!(refused.to_string().contains("would lack a majority"), "{refused}");
    });
}

#[test]
fn a_replica_that_differs_is_named_until_it_is_rebuilt() {
    run(3, async |cluster| {
        let client = start(cluster).await;
        let (admin, (shard, node)) = (client.admin(), shard_and_node(cluster, "planted", 2));
        let (_, healthy) = shard_and_node(cluster, "planted", 1);
        plant(cluster, 2, shard, "planted").await;
        assert_eq!(unequal(&client, shard).await, [(node, Verdict::Differs)]);
        until("the node reports the problem", || warns(cluster, 2)).await;

        // The verdict outlives the controller and the replica's process.
        (0..3).for_each(|at| cluster.crash(at, Down::Process, Loss::Nothing));
        for at in 0..3 {
            cluster.boot(at).await.expect("a restart");
        }
        until("the mark returns", || warns(cluster, 2)).await;
        sleep(5 * SECOND).await;
        let group = host(cluster, 2).group(shard).expect("a replica");
        assert_eq!((group.agreement(), group.leads()), (Agreement::Differs, false));
        assert!(!group.is_damaged() && !warns(cluster, 0) && !warns(cluster, 1));
        let old = group.replica();
        drop(group);
        let reader = cluster.client_of("reader", vec![cluster.client_address(2)]).connect().await;
        let reader = reader.expect("a client").from_any_replica();
        for consistency in [Consistency::Any, Consistency::Linearizable].repeat(20) {
            let found = reader.with_consistency(consistency).get("planted").await;
            assert_eq!(found.expect("a read"), None);
        }

        let refused = admin.plan_rebuild(shard, healthy).await.expect_err("the wrong replica");
        assert_eq!(refused.kind(), ErrorKind::Conflict, "{refused}");
        let plan = admin.plan_rebuild(shard, node).await.expect("a plan");
        assert_eq!((plan.verdict, plan.remaining_nodes.len()), (Verdict::Differs, 2));
        admin.rebuild_replica(&plan).await.expect("marked");
        until("a new replica votes", || {
            let map = cluster.node(0).and_then(|node| node.map()).expect("a map");
            let voters = map.shard(shard).expect("the shard").voters();
            voters.filter(|voter| voter.id.0 != old.0).count() == 3
        })
        .await;
        sleep(5 * SECOND).await;
        assert_eq!(unequal(&client, shard).await, []);
        assert!(!warns(cluster, 2));
        admin.rebuild_replica(&plan).await.expect_err("the plan names the old replica");
    });
}
