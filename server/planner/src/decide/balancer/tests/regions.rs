//! Tests the plans and operations of clusters with regions.

use super::*;
use crate::decide::replica_records::{Constraints, plan_learners};

/// Builds [`world`] with a node for each letter of `regions`. All zones have the same name.
fn spread(regions: &str) -> (RecordSet, ObservedState, Instant) {
    let (mut records, observed, now) = world(regions.len() as u64 - 3);
    for (node, region) in records.map.nodes.iter_mut().zip(regions.chars()) {
        (node.zone, node.region) = ("default".to_owned(), region.to_string());
    }
    (records, observed, now)
}

/// Sets a layout of (region, voters). Regions without voters get a read replica.
fn set_layout(records: &mut RecordSet, regions: &[(&str, u32)]) {
    let regions = regions.iter().map(|(region, voters)| v1::RegionReplicas {
        region: (*region).to_owned(),
        voters: *voters,
        read_replicas: u32::from(*voters == 0),
    });
    layout::set(&mut records.map, 0, regions.collect());
}

#[test]
fn a_lost_region_is_replaced_while_a_decommission_is_paused() {
    let (mut records, mut observed, now) = spread("abcad");
    set_layout(&mut records, &[("a", 1), ("b", 1), ("c", 1)]);
    records.map.nodes[0].state = NodeState::Decommissioning.into();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    records.operations.list[0].state = OperationState::Paused.into();
    observed.unreachable.insert(3, now);
    observed.note_dropped(&records.map);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "c may return");
    set_layout(&mut records, &[("a", 1), ("b", 1), ("d", 1)]);
    observed.note_dropped(&records.map);
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let [paused, repair] = records.operations.list.as_slice() else { panic!("two operations") };
    assert_eq!((paused.state(), repair.kind()), (OperationState::Paused, OperationKind::Repair));
    assert_eq!(routes(repair), Vec::from_iter((0..=SHARDS).map(|shard| (shard, 3, 5))));
}

#[test]
fn an_unreachable_node_is_lost_while_its_replicas_must_leave_its_region() {
    let (mut records, mut observed, now) = spread("aaabc");
    observed.unreachable = [(1, now), (4, now)].into();
    let mut lost = |regions: &[(&str, u32)]| {
        set_layout(&mut records, regions);
        observed.note_dropped(&records.map);
        let nodes = records.map.nodes.iter();
        let lost = nodes.filter(|node| observed.is_node_lost(node, &records.operations, now));
        lost.map(|node| node.id).collect::<Vec<_>>()
    };
    assert_eq!(lost(&[("b", 2), ("c", 1)]), [1]);
    assert_eq!(lost(&[("b", 2), ("c", 1), ("a", 0)]), [1]);
    assert_eq!(lost(&[("a", 3), ("b", 0)]), [0; 0], "the layout is met");
    assert_eq!(lost(&[("a", 3)]), [0; 0], "n4 is empty");
    assert_eq!(lost(&[]), [0; 0], "no layout");
}

#[test]
fn voters_follow_a_corrected_region_once_the_layout_has_a_node_for_them() {
    let (mut records, observed, now) = spread("abbd");
    set_layout(&mut records, &[("a", 1), ("b", 1), ("c", 1)]);
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "no shard shrinks");
    records.map.nodes[3].region = "c".to_owned();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    let moves = routes(&only_active(&records));
    assert_eq!(moves.len() as u64, SHARDS + 1);
    assert!(moves.iter().all(|(_, from, to)| [2, 3].contains(from) && *to == 4), "{moves:?}");
}

#[test]
fn zones_of_one_name_in_three_regions_each_keep_a_voter() {
    let (records, observed, now) = spread("abca");
    let plan = make_plan(&records, 0, &observed, Goal::Balance, now);
    let moves = moves_of(&plan);
    assert!(!moves.is_empty() && moves.iter().all(|step| step.from_node == 1), "{moves:?}");
}

#[test]
fn naming_a_region_node_by_node_splits_no_zone() {
    let (mut records, observed, now) = world(3);
    for (node, zone) in records.map.nodes.iter_mut().zip("xyzxxx".chars()) {
        node.zone = zone.to_string();
    }
    for named in [0, 3, 1, 4, 2, 5] {
        records.map.nodes[named].region = "a".to_owned();
        let moves = moves_of(&make_plan(&records, 0, &observed, Goal::Balance, now));
        assert!(moves.iter().all(|step| step.from_node == 1), "{moves:?}");
    }
}

#[test]
fn read_replicas_of_a_zone_stay_out_of_its_namesake_abroad() {
    let (mut records, ..) = spread("aaab");
    records.map.read_replicas.push(v1::ReadReplicas { zone: "default".to_owned(), learners: 1 });
    assert_eq!(plan_learners(&records, 0, &Constraints::default()).add, []);
    records.map.nodes[..3].iter_mut().for_each(|node| node.zone = "home".to_owned());
    assert_eq!(plan_learners(&records, 0, &Constraints::default()).add.len() as u64, SHARDS);
}
