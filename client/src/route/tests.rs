//! Tests how the route table follows maps and hints, and which nodes it offers.

use super::*;

const SHARD: ShardId = ShardId(1);
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

pub(super) fn map(cluster: &str, epoch: u64, leader: NodeId, term: u64) -> v1::ShardMap {
    let shard = |id: u64| v1::Shard {
        id,
        epoch,
        replicas: [A, B, C]
            .map(|node| v1::Replica {
                id: id * 10 + node.0,
                node: node.0,
                role: v1::ReplicaRole::Voter.into(),
                ..Default::default()
            })
            .to_vec(),
        leader_node: leader.0,
        leader_term: term,
        ..Default::default()
    };
    let node = |id: NodeId| v1::Node {
        id: id.0,
        address: format!("node-{id}:7400"),
        state: v1::NodeState::Active.into(),
        ..Default::default()
    };
    v1::ShardMap {
        cluster_id: cluster.to_owned(),
        epoch,
        shards: vec![shard(0), shard(1)],
        nodes: vec![node(A), node(B), node(C)],
        keyspaces: vec![v1::Keyspace {
            id: 1,
            name: "default".to_owned(),
            entity_rule: Some(coracle_proto::entity::EntityRule::Whole.into()),
            history_ms: 0,
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn leader(routes: &Routes) -> Option<NodeId> {
    routes.table().leader(SHARD).node
}

#[test]
fn timeouts_grow_by_the_round_trip_of_the_map() {
    let (routes, second) = (Routes::new(), Duration::from_secs(1));
    assert_eq!(routes.stretch(second, 4), second);
    let distant = v1::ShardMap { round_trip_ms: 250, ..map("c", 1, A, 1) };
    routes.install(&distant).expect("a map");
    assert_eq!([routes.stretch(second, 4), routes.stretch(second, 0)], [second * 2, second]);
}

#[test]
fn the_higher_term_leads() {
    let routes = Routes::new();
    routes.install(&map("c", 1, A, 5)).expect("a first map");
    assert_eq!(leader(&routes), Some(A));
    routes.observe_leader(SHARD, B, 4, true);
    assert_eq!(leader(&routes), Some(A), "an older term changes nothing");
    routes.observe_leader(SHARD, B, 5, false);
    assert_eq!(leader(&routes), Some(A), "nor does a hint of the same term");
    routes.observe_leader(SHARD, B, 0, false);
    assert_eq!(leader(&routes), Some(A), "nor a guess");
    routes.observe_leader(SHARD, B, 6, false);
    assert_eq!(leader(&routes), Some(B));
    routes.install(&map("c", 2, A, 5)).expect("a newer map");
    assert_eq!(leader(&routes), Some(B), "a newer map with an older term loses");
    routes.install(&map("c", 1, C, 7)).expect("an older map");
    assert_eq!(leader(&routes), Some(C), "an older map with a newer term wins");
    assert_eq!(routes.table().to_cluster_map().epoch, 2, "the newer map is kept");
}

#[test]
fn denied_leader_hint_is_dropped() {
    let routes = Routes::new();
    routes.install(&map("c", 1, A, 5)).expect("a first map");
    routes.observe_follower(SHARD, B);
    assert_eq!(leader(&routes), Some(A), "B was not the cached leader");
    routes.observe_follower(SHARD, A);
    assert_eq!(leader(&routes), None);
    routes.install(&map("c", 1, A, 5)).expect("the same map");
    assert_eq!(leader(&routes), None, "the map repeats the denied hint");
    routes.observe_leader(SHARD, A, 5, true);
    assert_eq!(leader(&routes), Some(A), "until it answers as the leader");
}

#[test]
fn reported_epoch_overrides_an_older_map() {
    let routes = Routes::new();
    routes.observe_epoch(SHARD, 9);
    routes.install(&map("c", 5, A, 5)).expect("a first map");
    let epoch = || routes.table().route_of(SHARD).expect("a route").epoch;
    assert_eq!(epoch(), 5, "epochs of unknown shards are ignored");
    routes.observe_epoch(SHARD, 4);
    assert_eq!(epoch(), 5, "an older epoch is ignored");
    routes.observe_epoch(SHARD, 7);
    assert_eq!(epoch(), 7);
    routes.install(&map("c", 6, A, 5)).expect("a newer map, still behind the group");
    assert_eq!(epoch(), 7);
    routes.install(&map("c", 8, A, 5)).expect("a map that has caught up");
    assert_eq!(epoch(), 8);
    assert!(routes.table().epochs.is_empty(), "the override is dropped");
}

#[test]
fn another_clusters_map_is_refused() {
    let routes = Routes::new();
    routes.install(&v1::ShardMap::default()).expect("a node before init is no error");
    assert!(!routes.table().is_ready());
    routes.install(&map("c", 5, A, 5)).expect("a first map");
    assert!(routes.install(&map("other", 6, B, 9)).is_err());
    assert_eq!(leader(&routes), Some(A));
    let route = routes.table().route("default", b"key").expect("a route");
    assert_eq!((route.shard, route.epoch), (SHARD, 5));
    assert_eq!(routes.table().route("none", b"key").err(), Some(NoRoute::UnknownKeyspace));
}

#[test]
fn asks_the_leader_then_the_others_in_turn() {
    let map = ShardMap::from_proto(&map("c", 1, A, 5)).expect("a valid map");
    let route = Route {
        ring: shard_map::DEFAULT_RING_ID,
        map: map.into(),
        shard: SHARD,
        epoch: 1,
        leader: Leader { node: Some(A), term: 5 },
    };
    let all = |_| true;
    assert_eq!(route.choose_node(0, None, all), Some(A));
    assert_eq!(route.choose_node(7, None, all), Some(A), "whatever the turn");
    assert_eq!(route.choose_node(0, Some(A), all), Some(B));
    assert_eq!(route.choose_node(2, Some(A), all), Some(C));
    assert_eq!(route.choose_node(0, None, |node| node == C), Some(C), "only C is usable");
    assert_eq!(route.choose_node(0, Some(C), |node| node == C), Some(A), "not twice in a row");
    assert_eq!(route.choose_node(1, None, |_| false), Some(B), "picks a node even if all are down");
    let no_voters = Route { leader: Leader::default(), shard: ShardId(9), ..route };
    assert_eq!(no_voters.choose_node(3, None, all), None);
}

#[test]
fn a_gone_node_has_an_address_while_it_votes() {
    let (routes, mut wire) = (Routes::new(), map("c", 1, A, 5));
    wire.nodes[2].set_state(v1::NodeState::Gone);
    routes.install(&wire).expect("a map");
    assert_eq!(routes.table().addresses().len(), 3);
    wire.epoch += 1;
    wire.shards.iter_mut().for_each(|shard| shard.replicas.truncate(2));
    routes.install(&wire).expect("a map");
    assert_eq!(routes.table().addresses().len(), 2);
}

#[test]
fn only_serving_nodes_have_readable_replicas() {
    use v1::NodeState::{Active, Decommissioned, Down, Draining, Gone, Joining};
    let routes = Routes::new();
    let mut wire = map("c", 1, A, 5);
    let states = [Active, Draining, Joining, Down, Gone, Decommissioned];
    for shard in &mut wire.shards {
        shard.replicas = (1..=6)
            .map(|node| v1::Replica {
                id: shard.id * 10 + node,
                node,
                role: match node {
                    1 | 3 => v1::ReplicaRole::Voter.into(),
                    _ => v1::ReplicaRole::Learner.into(),
                },
                ..Default::default()
            })
            .collect();
    }
    wire.nodes = (1..=6)
        .zip(states)
        .map(|(id, state)| v1::Node {
            id,
            state: state.into(),
            zone: format!("z{id}"),
            ..Default::default()
        })
        .collect();
    routes.install(&wire).expect("a map");
    let readable = routes.table().readable_replicas(SHARD, Some("z2"), None);
    let actual: Vec<_> =
        readable.iter().map(|entry| (entry.node, entry.is_in_zone, entry.is_leader)).collect();
    assert_eq!(actual, [(A, false, true), (B, true, false)], "voters and learners alike");
    let anywhere = routes.table().readable_replicas(SHARD, None, None);
    assert!(anywhere.iter().all(|entry| entry.is_in_zone), "without a zone all are near");
    for (region, is_near) in [("", true), ("fra", true), ("ams", false)] {
        wire.epoch += 1;
        wire.nodes[1].region = region.to_owned();
        routes.install(&wire).expect("a map");
        let readable = routes.table().readable_replicas(SHARD, Some("z2"), Some("fra"));
        assert_eq!(readable[1].is_in_zone, is_near, "z2 of {region:?}");
    }
    // A joining replica serves no reads, whatever its node's state.
    wire.epoch += 1;
    for shard in &mut wire.shards {
        shard.replicas[1].joining = true;
    }
    routes.install(&wire).expect("a map");
    let nodes =
        |entry: Vec<ReadableReplica>| entry.iter().map(|entry| entry.node).collect::<Vec<_>>();
    assert_eq!(nodes(routes.table().readable_replicas(SHARD, Some("z2"), None)), [A]);
    let public_map = routes.table().to_cluster_map();
    let replicas = &public_map.shard(SHARD).expect("the shard is in the map").replicas;
    let joining = replicas.iter().filter(|replica| replica.joining).map(|entry| entry.node);
    assert_eq!(joining.collect::<Vec<_>>(), [B], "the public map marks it as joining");
}

#[tokio::test]
async fn new_leader_wakes_waiting_calls() {
    let routes = Arc::new(Routes::new());
    routes.install(&map("c", 1, A, 5)).expect("a first map");
    let cached = routes.table().leader(SHARD);
    let waiting = tokio::spawn({
        let routes = routes.clone();
        async move { routes.wait_for_new_leader(SHARD, cached, Some(A)).await }
    });
    tokio::task::yield_now().await;
    routes.observe_leader(SHARD, A, 6, true);
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished(), "the same node was re-elected");
    routes.observe_leader(SHARD, C, 7, false);
    waiting.await.expect("the wait ends");
}
