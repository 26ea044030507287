//! Tests the findings about regions, and what a cluster with regions survives.

use coracle_proto::layout;

use super::*;

/// Builds n1 to n3 in the regions a, b and c, with a layout in this order. n1 leads.
fn spread(order: [&str; 3]) -> Snapshot {
    let mut snapshot = cluster(3);
    map(&mut snapshot).nodes.iter_mut().for_each(|node| node.region = node.zone.clone());
    let regions = order.map(str::to_owned).to_vec();
    let options = v1::LayoutOptions { regions, voters: 3, ..Default::default() };
    layout::set(map(&mut snapshot), layout::resolve(&[], &options).expect("a valid layout"));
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
fn a_long_round_trip_names_the_value_to_set() {
    let mut snapshot = spread(["a", "b", "c"]);
    status(&mut snapshot, 1).peers[0].round_trip_us = 93_000;
    assert_eq!(found(&snapshot), ["round_trip_too_long"]);
    assert!(first(&snapshot).advice.ends_with("--round-trip 110ms"));
    map(&mut snapshot).round_trip_ms = 110;
    assert_eq!(found(&snapshot), NOTHING);
}
