//! Tests which ring a restore fills, and what it refuses.

use super::*;
use crate::backup::testing::{US, add_ring};

/// Returns a cluster with `users` in `default`, which is in fra, and the ring `us` in iad.
fn world() -> World {
    let mut world = World::new();
    add_ring(&mut world.records.map);
    world
}

fn filling(ring: &str, regions: &[&str], request: BeginRestoreRequest) -> BeginRestoreRequest {
    let regions = regions.iter().map(|it| (*it).to_owned()).collect();
    BeginRestoreRequest { ring: ring.to_owned(), regions, ..request }
}

#[test]
fn each_ring_is_filled_in_turn_and_gets_its_missing_keyspaces() {
    let mut world = world();
    world.begin(&filling("us", &["iad", "sfo"], request(&["orders", "queues-us"], 5))).unwrap();
    world.begin(&filling("", &["fra"], other_request(&["users", "carts"], 6))).unwrap();
    let rings = ["orders", "queues-us", "users", "carts"].map(|name| world.keyspace(name).ring);
    assert_eq!(rings, [US, US, 0, 0]);
}

#[test]
fn a_restore_takes_no_keyspace_of_another_ring() {
    let mut world = world();
    let unknown = world.begin(&filling("su", &[], request(&["orders"], 5)));
    assert_refused(unknown, Reason::InvalidArgument, "--ring NAME");
    for asked in
        [request(&["orders", "users"], 5), in_place(&["users"], 5), request(&["queues"], 5)]
    {
        let refused = world.begin(&filling("us", &[], asked));
        assert_refused(refused, Reason::KeyspaceExists, "belongs to ring default");
    }
    let reserved = world.begin(&request(&["subscriptions-us"], 5));
    assert_refused(reserved, Reason::KeyspaceExists, "belongs to ring us");
}

#[test]
fn other_regions_than_those_of_the_backup_must_be_accepted() {
    let abroad = filling("", &["iad"], request(&["orders"], 5));
    let expected = "belongs in iad, but ring default would store it in fra";
    assert_refused(world().begin(&abroad), Reason::Conflict, expected);
    assert_refused(World::new().begin(&abroad), Reason::Conflict, "an unnamed region");
    world().begin(&BeginRestoreRequest { accept_abroad: true, ..abroad }).unwrap();
    world().begin(&filling("us", &[], request(&["orders"], 5))).expect("the backup names none");
}

#[test]
fn closing_needs_only_the_nodes_of_the_ring() {
    let mut world = world();
    world.begin(&filling("us", &[], request(&["orders"], 5))).unwrap();
    world.set_closed("orders", false).unwrap();
    world.responsive = coracle_proto::rings::nodes(&world.records.map, 0);
    world.set_closed("users", true).unwrap();
    // Declaring the silent ring's nodes gone would give up intact data.
    assert_refused(world.set_closed("orders", true), Reason::Conflict, "recover --ring us --lost");
}
