//! Tests the findings about regions, and what a cluster with regions survives.

use coracle_proto::layout;

use super::*;

/// Builds n1 to n3 in the regions a, b and c, with a layout in this order. n1 leads.
fn spread(order: [&str; 3]) -> Snapshot {
    let mut snapshot = cluster(3);
    map(&mut snapshot).nodes.iter_mut().for_each(|node| node.region = node.zone.clone());
    let regions = order.map(str::to_owned).to_vec();
    let options = v1::LayoutOptions { regions, voters: 3, ..Default::default() };
    layout::set(map(&mut snapshot), 0, layout::resolve(&[], &options).expect("a valid layout"));
    snapshot
}

fn has(snapshot: &Snapshot, problem: &str) -> bool {
    found(snapshot).iter().any(|line| line.starts_with(problem))
}

#[test]
fn a_lost_region_is_one_finding_and_ends_the_tolerance() {
    let mut snapshot = spread(["a", "b", "c"]);
    assert_eq!(found(&snapshot), NOTHING);
    assert!(Health::of(&snapshot).summary().contains("any 1 region"));
    assert_eq!(Health::of(&cluster(3)).survives(), "zone");
    kill(&mut snapshot, 3, HOUR_MS);
    assert!(has(&snapshot, "region_down") && !has(&snapshot, "layout_unmet"));
    assert_eq!(Health::of(&snapshot).survives(), "nothing");
}

#[test]
fn leaders_are_away_only_while_an_earlier_region_could_lead() {
    let mut snapshot = spread(["b", "a", "c"]);
    assert_eq!(found(&snapshot), ["leaders_away"]);
    kill(&mut snapshot, 2, 60_000);
    assert!(!has(&snapshot, "leaders_away"));
}

#[test]
fn voters_outside_the_layout_are_found() {
    assert_eq!(found(&spread(["a", "b", "d"])), ["layout_unmet"]);
}

#[test]
fn the_advice_for_an_unmet_layout_names_what_it_waits_for() {
    let mut snapshot = spread(["a", "b", "c"]);
    map(&mut snapshot).nodes[2].region = "b".to_owned();
    assert!(!Health::of(&snapshot).summary().contains("any 1 region"));
    let advice = |snapshot: &Snapshot| {
        let findings = diagnose(snapshot).findings().to_vec();
        findings.into_iter().find(|it| it.problem == "layout_unmet").expect("a finding").advice
    };
    assert!(advice(&snapshot).starts_with("start a node with --region c"));
    let spare = v1::Node { id: 4, region: "c".to_owned(), ..map(&mut snapshot).nodes[0].clone() };
    map(&mut snapshot).nodes.push(spare);
    let state = v1::OperationState::Paused.into();
    snapshot.operations.push(v1::ClusterOperation { id: 7, state, ..Default::default() });
    assert!(advice(&snapshot).ends_with("coracle rebalance resume 7"));
}

#[test]
fn an_empty_node_outside_the_regions_of_the_ring_is_named() {
    let mut snapshot = cluster(4);
    map(&mut snapshot).nodes.iter_mut().for_each(|node| node.region = "fra".to_owned());
    assert!(!has(&snapshot, "settings_differ"));
    map(&mut snapshot).nodes[3].region = "fr".to_owned();
    assert!(has(&snapshot, "settings_differ n4"), "without a layout");
    let home = v1::RegionReplicas { region: "fra".to_owned(), voters: 3, read_replicas: 0 };
    layout::set(map(&mut snapshot), 0, vec![home]);
    assert!(has(&snapshot, "settings_differ n4"), "with a layout");
}

#[test]
fn a_long_round_trip_advises_only_what_can_be_done() {
    let remedy = |snapshot: &mut Snapshot, round_trip_ms: u64| {
        status(snapshot, 1).peers[0].round_trip_us = round_trip_ms * 1_000;
        crate::Regions::of(snapshot).too_distant(|_| true).expect("too distant").1
    };
    let mut snapshot = spread(["a", "b", "c"]);
    assert_eq!(remedy(&mut snapshot, 372), "restart the nodes one by one with --round-trip 400ms");
    assert!(remedy(&mut snapshot, 450).starts_with("choose closer regions"));
    kill(&mut snapshot, 3, 60_000);
    assert!(remedy(&mut snapshot, 80).starts_with("a restart could stop shards now"));
}

/// Builds n1 to n3 in the layout's regions a, b and c, and the empty n4 in `region`.
fn with_spare(region: &str) -> Snapshot {
    let mut snapshot = cluster(4);
    for (node, region) in map(&mut snapshot).nodes.iter_mut().zip(["a", "b", "c", region]) {
        node.region = region.to_owned();
    }
    let regions = layout::of(map(&mut spread(["a", "b", "c"])), 0).to_vec();
    layout::set(map(&mut snapshot), 0, regions);
    snapshot
}

#[test]
fn a_decommission_is_offered_only_with_a_spare_node_in_the_region() {
    for (region, command) in [("c", "coracle node decommission n3 --wait"), ("a", "")] {
        let mut snapshot = with_spare(region);
        report(&mut snapshot, 3, "disk_full");
        assert_eq!(first(&snapshot).command, command);
    }
}

#[test]
fn a_broken_link_to_a_new_region_is_named() {
    let mut snapshot = with_spare("d");
    cut(&mut snapshot, 2, 4);
    let regions = crate::Regions::of(&snapshot);
    let named = regions.broken_link(|region| region != "c").expect("b and d count");
    assert!(named.starts_with("n2 in b has no contact with n4 in d"), "{named}");
    assert_eq!(regions.broken_link(|region| region != "d"), None);
}

#[test]
fn a_long_round_trip_names_the_value_to_set() {
    let mut snapshot = spread(["a", "b", "c"]);
    status(&mut snapshot, 1).peers[0].round_trip_us = 93_000;
    assert_eq!(found(&snapshot), ["round_trip_too_long"]);
    assert!(first(&snapshot).advice.ends_with("--round-trip 110ms"));
    map(&mut snapshot).round_trip_ms = 110;
    assert_eq!(found(&snapshot), NOTHING);
}

/// Lets a node measure `ms` to a peer.
fn measure(snapshot: &mut Snapshot, from: u64, to: u64, ms: u64) {
    let peer = status(snapshot, from).peers.iter_mut().find(|peer| peer.node == to);
    peer.expect("a peer").round_trip_us = ms * 1_000;
}

fn set_voter_round_trip(snapshot: &mut Snapshot, node: u64, value: &str) {
    let (name, value) = ("raft.voter_round_trip".to_owned(), value.to_owned());
    let vitals = status(snapshot, node).vitals.get_or_insert_default();
    vitals.shared_settings = vec![v1::SharedSetting { name, value }];
}

#[test]
fn distant_voters_name_the_voter_round_trip_of_the_node_that_has_one() {
    let mut snapshot = spread(["a", "b", "c"]);
    map(&mut snapshot).round_trip_ms = 150;
    measure(&mut snapshot, 1, 2, 40);
    set_voter_round_trip(&mut snapshot, 3, "0ms");
    assert_eq!(found(&snapshot), NOTHING, "n1 reports no such setting");
    set_voter_round_trip(&mut snapshot, 1, "0ms");
    assert_eq!(found(&snapshot), ["round_trip_too_long"]);
    assert!(first(&snapshot).advice.ends_with("one by one with --voter-round-trip 50ms"));
    (1..=3).for_each(|node| set_voter_round_trip(&mut snapshot, node, "30ms"));
    assert_eq!(found(&snapshot), NOTHING);
    measure(&mut snapshot, 1, 2, 200);
    assert!(first(&snapshot).advice.ends_with("--round-trip 220ms --voter-round-trip 220ms"));
}

#[test]
fn a_distant_read_replica_needs_only_the_round_trip() {
    let mut snapshot = with_spare("d");
    map(&mut snapshot).round_trip_ms = 150;
    for shard in &mut map(&mut snapshot).shards {
        let role = v1::ReplicaRole::Learner.into();
        shard.replicas.push(v1::Replica { node: 4, role, ..Default::default() });
    }
    (1..=4).for_each(|node| set_voter_round_trip(&mut snapshot, node, "0ms"));
    measure(&mut snapshot, 1, 4, 140);
    measure(&mut snapshot, 4, 1, 140);
    assert!(!has(&snapshot, "round_trip_too_long"));
    let regions = crate::Regions::of(&snapshot);
    assert_eq!(regions.too_distant_to_vote(|region| region != "d"), None);
    let (_, remedy) = regions.too_distant_to_vote(|_| true).expect("d is too far to vote");
    assert!(remedy.ends_with("--voter-round-trip 160ms"), "{remedy}");
}
