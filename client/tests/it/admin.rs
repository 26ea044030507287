//! Tests the admin calls for bootstrap, maps, keyspaces, leadership and node status.

use std::time::Duration;

use coracle_client::admin::{Init, NewKeyspace};
use coracle_client::testing::{Act, Refusal, address};
use coracle_client::topology::NodeState;
use coracle_client::{EntityRule, ErrorKind, NodeId, Outcome, ShardId};

use crate::harness::{N1, N2, N3, elect, shape, start};

#[tokio::test(start_paused = true)]
async fn map_calls_return_the_topology() {
    let cluster = start(3, 4);
    let admin = cluster.client().await.admin();
    for map in [admin.map().await, admin.map_of("n2:7400").await, Ok(admin.cached_map())] {
        let map = map.expect("a map");
        assert_eq!((map.cluster_id.as_str(), map.epoch), ("fake", 1));
        assert_eq!((map.shards.len(), map.nodes.len()), (5, 3));
        assert_eq!(map.shard(ShardId(4)).expect("shard 4").end, 0);
        assert_eq!(map.shard(ShardId(1)).expect("shard 1").leader, Some(NodeId(1)));
        assert_eq!(map.node(NodeId(3)).expect("node 3").state, NodeState::Active);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_keyspace_can_be_used_at_once() {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    let admin = kv.admin();
    let made = admin.create_keyspace(NewKeyspace {
        entity_rule: EntityRule::Delimiter(b'/'),
        ..NewKeyspace::new("orders")
    });
    assert_eq!(made.await.expect("made").entity_rule, EntityRule::Delimiter(b'/'));
    let before = cluster.take_requests().len();
    kv.keyspace("orders").put("7/a", "1").await.expect("a put");
    assert_eq!((before, cluster.take_requests().len()), (0, 1));
    let names: Vec<_> =
        admin.keyspaces().await.expect("a list").into_iter().map(|info| info.name).collect();
    assert_eq!(names, ["default", "orders"]);
    let bad = admin.create_keyspace(NewKeyspace::new("Orders!")).await.expect_err("a bad name");
    assert_eq!(bad.kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_beyond_the_limit_is_too_large() {
    let cluster = start(1, 1);
    for number in 0..1_000 {
        cluster.create_keyspace(&format!("k{number}"), EntityRule::Whole);
    }
    let admin = cluster.client().await.admin();
    let refused = admin.create_keyspace(NewKeyspace::new("more")).await.expect_err("no room");
    assert_eq!(refused.kind(), ErrorKind::TooLarge);
    admin.create_keyspace(NewKeyspace::new("k0")).await.expect("a retry needs no room");
}

#[tokio::test(start_paused = true)]
async fn init_skips_dead_seeds_and_is_not_retried() {
    let cluster = shape(3, 1).before_init().start();
    cluster.stop(N1);
    cluster.stop(N2);
    let kv = cluster.client_builder().connect_lazy().expect("a client");
    let made = kv.admin().init(Init { shards: 8, ..Init::default() }).await.expect("made");
    assert_eq!((made.cluster_id.as_str(), made.shards), ("fake", 8));
    cluster.script(N3, [Act::Cut]);
    let lost = kv.admin().init(Init::default()).await.expect_err("the answer is lost");
    assert_eq!(lost.outcome(), Outcome::Unknown, "{lost}");
    let again = kv.admin().init(Init::default()).await.expect_err("already initialized");
    assert_eq!((again.kind(), again.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn dead_nodes_do_not_hide_the_refusal_of_a_running_one() {
    let cluster = shape(3, 1).before_init().start();
    cluster.stop(N1);
    cluster.stop(N2);
    let kv = cluster.client_builder().connect_lazy().expect("a client");
    // The order of the nodes is random.
    for _ in 0..10 {
        cluster.script(N3, [Act::Refuse(Refusal::new("NO_QUORUM"))]);
        let error = kv.admin().init(Init::default()).await.expect_err("refused");
        assert!(error.to_string().contains("NO_QUORUM"), "{error}");
        assert_eq!(error.outcome(), Outcome::NotApplied);
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_idempotent_change_has_an_unknown_outcome() {
    let frozen = async || {
        let cluster = start(1, 1);
        let kv = cluster.client().await;
        cluster.freeze(N1);
        kv.admin()
    };
    let errors = [
        frozen().await.mark_gone(N2).await.expect_err("no answer"),
        frozen().await.set_node_weight(N1, 500).await.expect_err("no answer"),
        frozen().await.set_read_replicas("", 1, false).await.expect_err("no answer"),
    ];
    for error in errors {
        assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    }
    let validated = frozen().await.set_read_replicas("", 1, true).await.expect_err("no answer");
    assert_eq!(validated.outcome(), Outcome::NotApplied, "{validated}");
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_finds_the_leader() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    elect(&cluster, Some(N2));
    let leads = kv.admin().transfer_leader(ShardId(1), Some(NodeId(3))).await.expect("done");
    assert_eq!(leads, NodeId(3));
    let none = kv.admin().transfer_leader(ShardId(99), None).await.expect_err("no such shard");
    assert_eq!(none.kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn node_calls_go_to_the_given_address() {
    let cluster = start(3, 1);
    let kv = cluster.client().await;
    cluster.advance(Duration::from_millis(1_500));
    let status = kv.admin().node_status(&address(N2)).await.expect("a status");
    assert_eq!(status.node.id, N2);
    assert!(status.uptime >= Duration::from_millis(1_500), "{:?}", status.uptime);
    let refused = kv.admin().inject_fault(&address(N2), &[NodeId(1)]).await.expect_err("refused");
    assert_eq!(refused.kind(), ErrorKind::NotAllowed);
    cluster.stop(N2);
    // Until the client notices the break, a request may still be sent and have an unknown outcome.
    tokio::time::sleep(Duration::from_millis(1)).await;
    let dead = kv.admin().inject_fault(&address(N2), &[]).await.expect_err("dead");
    assert_eq!((dead.kind(), dead.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
    let nonsense = kv.admin().node_status("nonsense").await.expect_err("invalid address");
    assert_eq!(nonsense.kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn new_cluster_has_nothing_to_finalize() {
    let cluster = start(3, 4);
    let admin = cluster.client().await.admin();
    let upgrade = admin.upgrade().await.expect("a status");
    let active = upgrade.active_version;
    assert!(active > 1 && upgrade.nodes.len() == 3 && !upgrade.can_finalize(), "{upgrade:?}");
    assert_eq!(admin.finalize_upgrade(active).await.expect("idempotent"), active);
    let unknown = admin.finalize_upgrade(active + 1).await.expect_err("no node knows it");
    assert_eq!((unknown.kind(), unknown.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
}
