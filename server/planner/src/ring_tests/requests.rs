//! Tests the creation, change and removal of rings, and the ring of a new keyspace.

use coracle_proto::limits::{RINGS_MAX, SHARDS_MAX};
use coracle_proto::reason::Reason;

use super::*;
use crate::decide::ring::{create, of_new_keyspace, remove, set_layout};

fn request(ring: &str, region: &str) -> v1::SetRingRequest {
    let layout = Some(v1::LayoutOptions { regions: vec![region.to_owned()], ..Default::default() });
    v1::SetRingRequest { ring: ring.to_owned(), layout, ..Default::default() }
}

fn keyspace(name: &str, ring: u64) -> v1::Keyspace {
    v1::Keyspace { id: 7, name: name.to_owned(), ring, ..Default::default() }
}

#[test]
fn a_new_ring_forms_in_its_regions_and_changes_no_other_plan() {
    let (mut records, mut observed, now) = world();
    let before =
        (records.map.shards.clone(), make_plan(&records, DEFAULT, &observed, Goal::Balance, now));
    observed.unreachable.insert(8, now);
    records.map.has_deltas = true;
    let response = create(&mut records, &observed, &request("ca", "iad")).unwrap();
    assert_eq!((response.ring.unwrap().id, response.warnings.len()), (5, 1));
    let (old, new) = records.map.shards.split_at(5);
    assert_eq!((old, new.len(), new[0].id), (&before.0[..], 8, 5));
    for shard in new {
        let hosts: BTreeSet<u64> = shard.replicas.iter().map(|it| it.node).collect();
        assert_eq!((shard.ring, shard.forming, hosts), (5, true, [5, 6, 7].into()));
    }
    assert_eq!(make_plan(&records, DEFAULT, &observed, Goal::Balance, now), before.1);
    assert!(make_plan(&records, 5, &observed, Goal::Balance, now).is_empty());
    records.begin_epoch().unwrap();
    assert_eq!((records.ids.next_shard, records.ids.next_replica), (13, 1_024));

    let created = records.map.clone();
    create(&mut records, &observed, &request("ca", "iad")).unwrap();
    assert_eq!(records.map, created, "a retry changes nothing");
    let early = set_layout(&mut records, &observed, &request("ca", "fra"), now);
    assert!(early.unwrap_err().1.contains("still creates its shards"));
}

#[test]
fn an_impossible_ring_is_refused_with_the_next_step() {
    type Change = fn(&mut RecordSet, &mut ObservedState, &mut v1::SetRingRequest);
    let cases: [(Change, &str); 9] = [
        (|_, _, it| it.ring = "Canada".to_owned(), "cannot name a ring"),
        (|_, _, it| *it = request("us", "fra"), "coracle ring set us"),
        (|_, _, it| *it = request("ca", "aid"), "the regions are fra, iad"),
        (|records, _, _| records.map.set_role(v1::ClusterRole::Standby), "standby status"),
        (|records, _, _| records.map.rings.clear(), "coracle ring set --regions fra"),
        (|records, _, _| records.map.keyspaces.push(keyspace("queues-ca", 0)), "queues-ca"),
        (|_, _, it| it.shards = SHARDS_MAX as u32 - 3, "--shards"),
        (|_, observed, _| observed.full.extend([5, 6]), "the disk of n6"),
        (
            |records, _, _| records.map.rings.resize(RINGS_MAX, records.map.rings[1].clone()),
            "ring rm",
        ),
    ];
    for (change, expected) in cases {
        let ((mut records, mut observed, _), mut asked) = (world(), request("ca", "iad"));
        change(&mut records, &mut observed, &mut asked);
        let (reason, why) = create(&mut records, &observed, &asked).unwrap_err();
        assert!(why.contains(expected), "{expected}: {why}");
        assert_eq!(reason == Reason::TooLarge, expected == "ring rm", "{why}");
    }
}

#[test]
fn a_new_layout_names_the_keyspaces_that_it_copies_and_stops_only_its_rings_balancing() {
    let (mut records, observed, now) = world();
    records.map.keyspaces.extend([keyspace("users-us", US), keyspace("users-eu", DEFAULT)]);
    schedule(&mut records, &observed, now, NOW_MS);
    let response = set_layout(&mut records, &observed, &request("us", "fra"), now).unwrap();
    assert_eq!((response.copies, response.ring.unwrap().id), (6, US));
    assert_eq!(response.warnings, ["this copies all keys of these keyspaces to fra: users-us"]);
    assert_eq!(
        records.operations.active().map(|it| it.cancelling).collect::<Vec<_>>(),
        [false, true]
    );
}

#[test]
fn a_ring_is_removed_once_nothing_uses_it() {
    let (mut records, _, _) = world();
    let refusal = |records: &RecordSet, backups: &[String]| {
        remove(&mut records.clone(), "us", backups).unwrap_err().1
    };
    let deleted = format!("{}7", coracle_proto::shard_map::DELETED_KEYSPACE_PREFIX);
    for (name, expected) in
        [("users", "delete users"), ("queues-us", "its queues"), (&deleted, "still removes")]
    {
        records.map.keyspaces = vec![keyspace(name, US)];
        assert!(refusal(&records, &[]).contains(expected), "{name}");
    }
    records.map.keyspaces.clear();
    assert!(refusal(&records, &["daily".to_owned()]).ends_with("coracle backup end daily"));
    let mut busy = records.clone();
    begin_move(&mut busy, US, 5, 8).unwrap();
    assert!(refusal(&busy, &[]).ends_with("coracle operation cancel 1"));
    assert!(remove(&mut records, "default", &[]).is_err());

    begin_move(&mut records, 1, 1, 4).unwrap();
    remove(&mut records, "us", &[]).unwrap();
    records.begin_epoch().unwrap();
    assert!(!rings::has_several(&records.map));
    let leaving: Vec<u64> = records.leaving.iter().map(|it| it.replica).collect();
    assert_eq!(leaving, [35, 36, 37, 45, 46, 47]);
}

#[test]
fn the_keyspaces_of_queues_and_subscriptions_belong_to_their_ring() {
    let (records, _, _) = world();
    let ring_of = |name: &str, ring: &str| {
        let (name, ring) = (name.to_owned(), ring.to_owned());
        of_new_keyspace(
            &records.map,
            &v1::CreateKeyspaceRequest { name, ring, ..Default::default() },
        )
        .ok()
    };
    assert_eq!(
        [ring_of("queues-us", "us"), ring_of("queues", "default")],
        [Some(US), Some(DEFAULT)]
    );
    assert_eq!([ring_of("subscriptions-us", ""), ring_of("queues", "us")], [None, None]);
    assert_eq!(ring_of("queues-uk", "us"), Some(US), "no ring has that name");
}

#[test]
fn with_several_rings_only_an_existing_keyspace_needs_no_name() {
    let mut map = world().0.map;
    let request = v1::CreateKeyspaceRequest { name: "orders".to_owned(), ..Default::default() };
    map.active_version = coracle_proto::formats::SAFE_DEFAULTS - 1;
    assert_eq!(of_new_keyspace(&map, &request), Ok(DEFAULT), "during an upgrade");
    map.active_version += 1;
    assert!(of_new_keyspace(&map, &request).unwrap_err().contains("create orders --ring RING"));
    map.keyspaces.push(v1::Keyspace { name: request.name.clone(), ring: US, ..Default::default() });
    assert_eq!(of_new_keyspace(&map, &request), Ok(US));
}
