//! Tests the splits and moves of a modelled cluster whose data and nodes grow.

mod model;

use std::time::Duration;

use coracle_proto::limits::SHARDS_MAX;
use coracle_proto::v1::NodeState;
use model::{Model, STEP};

const GIB: u64 = 1 << 30;
const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_shard_just_above_the_split_size_splits_once() {
    // A cleanup may never happen, for lack of space.
    for cleanup in [Duration::from_secs(1_024), 9 * HOUR] {
        let mut model = Model::new(3 * 17 * GIB);
        (model.records.operations.split_bytes, model.cleanup) = (16 * GIB, cleanup);
        model.run(Duration::from_secs(60));
        assert_eq!(model.shards().count(), 6, "the halves do not delay their parents' neighbours");
        model.replace_controller();
        model.run(HOUR);
        assert_eq!(model.shards().count(), 6);
        assert!(model.samples <= 9 + 6 * 61, "each half is sampled once a minute");
        model.data *= 2;
        model.run(HOUR);
        assert_eq!(model.shards().count(), 12, "the halves have reached the size themselves");
    }
}

/// Runs until the cluster is at rest. Each node in turn is down for four minutes.
fn settle_with_outages(model: &mut Model) {
    let deadline = model.now + 12 * HOUR;
    while !model.is_at_rest() {
        assert!(model.now < deadline, "{} shards: {:?}", model.shards().count(), model.used());
        let nodes = &model.records.map.nodes;
        let is_active = |node: u64| nodes[node as usize - 1].state() == NodeState::Active;
        let last = model.down.iter().find(|(node, _)| is_active(**node));
        if last.is_none_or(|(_, since)| model.now - *since >= 48 * STEP) {
            let last = last.map_or(0, |(node, _)| *node);
            let mut next = (last..).map(|node| node % nodes.len() as u64 + 1);
            model.down.retain(|node, _| *node != last);
            model.down.extend(next.find(|node| is_active(*node)).map(|node| (node, model.now)));
        }
        model.step();
    }
}

/// `CORACLE_MODEL_NODES=200` runs the full form, which ends with 100 TB.
#[test]
fn a_cluster_grows_while_some_node_is_always_down() {
    let last = std::env::var("CORACLE_MODEL_NODES").map_or(12, |it| it.parse().expect("a number"));
    let mut model = Model::new(40 * GIB);
    let sizes = [6, 12, 25, 50, 100, 200].into_iter().take_while(|nodes| *nodes <= last);
    for (lost, nodes) in (1..).zip(sizes) {
        // One more node is lost for good at each size.
        model.grow_to(nodes + lost);
        model.records.map.nodes[lost as usize - 1].set_state(NodeState::Gone);
        model.down.insert(lost, model.now);
        settle_with_outages(&mut model);
        model.data = nodes * 500_000_000_000;
        settle_with_outages(&mut model);
        let shards = model.shards().count();
        println!("{nodes} nodes: {shards} shards, {} GiB copied", model.copied / GIB);
        assert!(shards < SHARDS_MAX);
    }
}

#[test]
fn replacing_nodes_leaves_the_number_of_shards_as_it_was() {
    for (nodes, shards, dead) in [(3, 3, 0), (3, 3, 1), (6, 12, 0), (6, 12, 2)] {
        let mut model = Model::new(9 * GIB);
        model.grow_to(nodes);
        model.run(HOUR / 4);
        assert_eq!(model.shards().count(), shards);
        model.down.extend((1..=dead).map(|at| (at * 3, model.now)));
        model.grow_to(nodes + dead.max(1));
        model.run(HOUR / 4);
        model.replace_controller();
        model.run(HOUR);
        if dead == 0 {
            model.records.map.nodes[2].set_state(NodeState::Decommissioning);
            model.run(HOUR / 4);
            assert!(!model.used().contains_key(&3));
        }
        model.now += 24 * HOUR;
        model.run(HOUR / 4);
        assert_eq!(model.shards().count(), shards, "{nodes} nodes, of which {dead} have died");
    }
}

#[test]
fn one_more_node_gets_its_shards_after_a_day() {
    let mut model = Model::new(9 * GIB);
    model.grow_to(4);
    model.run(HOUR / 4);
    assert_eq!((model.shards().count(), model.used().len()), (3, 4), "it takes replicas at once");
    model.now += 24 * HOUR;
    model.run(HOUR / 4);
    assert_eq!(model.shards().count(), 8);
}

#[test]
fn a_growing_cluster_copies_no_byte_twice() {
    // The shards split for the nodes, for their size, or both.
    for (data_gib, nodes) in [(12, 6), (40, 12), (51, 4), (51, 6), (400, 6)] {
        let mut model = Model::new(data_gib * GIB);
        model.records.operations.split_bytes = 16 * GIB;
        // The disks are three quarters full.
        (model.capacity, model.cleanup) = (model.data / 3 * 4, HOUR / 6);
        model.grow_to(nodes);
        model.run(HOUR);
        assert!(model.is_at_rest(), "{data_gib} GiB on {nodes} nodes: {:?}", model.used());
        let on_new_nodes: u64 = model.used().range(4..).map(|(_, bytes)| bytes).sum();
        assert_eq!(model.copied, on_new_nodes, "{data_gib} GiB on {nodes} nodes");
    }
}

#[test]
fn moves_do_not_wait_for_a_cleanup_that_never_comes() {
    let mut model = Model::new(12 * GIB);
    model.cleanup = 24 * HOUR;
    model.grow_to(6);
    model.run(HOUR);
    assert!(model.is_at_rest());
}
