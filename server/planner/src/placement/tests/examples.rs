//! Tests operator scenarios: added, removed and lost nodes, zones, full disks, hot shards.

use std::time::Duration;

use super::super::model::{Disk, Goal, Groups, MoveReason, PlacementPlan, Spread, Stall};
use super::worlds::{node, shard, view};
use super::*;

fn settings(replicas: usize) -> PlanSettings {
    PlanSettings { replicas, ..PlanSettings::default() }
}

/// A balanced cluster of equal nodes.
fn cluster(zones: &[&str], shards: u64, replicas: usize) -> ClusterView {
    let nodes = zones.iter().zip(1..).map(|(zone, id)| node(id, zone)).collect();
    let empty = view(nodes, (0..shards).map(|id| shard(id, &[])).collect());
    let placed = plan(&empty, &settings(replicas));
    let mut balanced = empty.after(&placed);
    for shard in &mut balanced.shards {
        shard.leader = placed.placement[&shard.id].leader;
    }
    balanced
}

fn checked(view: &ClusterView, settings: &PlanSettings) -> PlacementPlan {
    let planned = plan(view, settings);
    check(view, settings, &planned).expect("a sound plan");
    assert!(plan(&view.after(&planned), settings).is_empty());
    planned
}

#[test]
fn new_node_gets_its_share_and_nothing_else_moves() {
    for (zones, shards) in [(3, 16), (3, 17), (4, 48), (5, 16), (7, 64), (9, 100)] {
        let mut grown = cluster(&vec!["z"; zones], shards, 3);
        grown.nodes.push(node(99, "z"));
        let planned = checked(&grown, &settings(3));
        let all = 3 * shards as usize;
        assert!(planned.copies() <= all.div_ceil(zones + 1), "{} of {all}", planned.copies());
        assert_eq!(planned.copies(), planned.lower_bound);
        assert!(planned.moves().all(|change| change.to == Some(NodeId(99))));
        assert!(planned.moves().all(|change| change.reason == MoveReason::Balance));
    }
}

#[test]
fn plan_reports_bytes_time_and_spread() {
    let mut grown = cluster(&["z"; 3], 16, 3);
    grown.nodes.push(node(4, "z"));
    let settings = PlanSettings {
        bytes_per_second: 1 << 20,
        moves_at_a_time: 4,
        move_overhead: Duration::from_secs(2),
        ..settings(3)
    };
    let planned = checked(&grown, &settings);
    assert_eq!((planned.copies(), planned.bytes), (12, 12 << 20));
    // Three rounds of four, three seconds each.
    assert_eq!(planned.estimate, Duration::from_secs(9));
    assert_eq!(planned.epoch, Epoch(42));
    let spread = |replicas, leaders| Spread { replicas, bytes: replicas, leaders, load: 1_000 };
    assert_eq!(planned.before, spread(1_333, 1_500));
    assert_eq!(planned.after, spread(1_000, 1_000));
}

#[test]
fn departing_node_loses_replicas_and_leaders() {
    let mut view = cluster(&["z"; 4], 16, 3);
    view.nodes[0].role = NodeRole::Departing;
    let held =
        view.shards.iter().filter(|shard| shard.voters.iter().any(|voter| voter.node.0 == 1));
    let held = held.count();
    for goal in [Goal::Repair, Goal::Balance] {
        let planned = checked(&view, &PlanSettings { goal, ..settings(3) });
        assert_eq!((planned.copies(), planned.lower_bound), (held, held));
        assert!(planned.moves().all(|change| change.reason == MoveReason::Leaving));
        assert!(planned.placement.values().all(|placed| !placed.voters.contains(&NodeId(1))));
        assert!(planned.moves().any(|change| change.successor.is_some()));
        assert_eq!(planned.stalls, []);
    }
}

#[test]
fn node_that_restarts_loses_its_leaders_and_nothing_else() {
    for role in [NodeRole::Cordoned, NodeRole::Unreachable] {
        let mut view = cluster(&["a", "b", "c", "d", "e"], 20, 3);
        view.nodes[2].role = role;
        let planned = checked(&view, &settings(3));
        assert_eq!(planned.copies(), 0);
        let leads = planned.placement.values().any(|placed| placed.leader == Some(NodeId(3)));
        assert!(!leads);
        // An unreachable node has no leadership to transfer.
        assert_eq!(planned.transfers().any(|t| t.from == NodeId(3)), role == NodeRole::Cordoned);
    }
}

#[test]
fn repairs_come_first_and_lost_quorums_are_reported() {
    let mut view = cluster(&["z"; 5], 10, 3);
    view.nodes.truncate(4);
    view.nodes.push(node(6, "z"));
    view.shards.push(shard(10, &[1, 5, 7]));
    let planned = checked(&view, &settings(3));
    assert_eq!(planned.stalls, [Stall::QuorumLost { shard: ShardId(10) }]);
    let reasons: Vec<MoveReason> = planned.moves().map(|change| change.reason).collect();
    assert!(reasons.is_sorted(), "{reasons:?}");
    assert!(reasons.contains(&MoveReason::Missing));
    let text = planned.stalls[0].to_string();
    assert!(text.starts_with("shard 10 has lost its quorum"), "{text}");
}

#[test]
fn new_zone_is_used_by_every_shard() {
    let mut view = cluster(&["a", "a", "b", "b"], 16, 3);
    view.nodes.push(node(5, "c"));
    let planned = checked(&view, &settings(3));
    assert_eq!((planned.copies(), planned.lower_bound), (16, 16));
    assert!(
        planned
            .moves()
            .all(|change| change.reason == MoveReason::Zones && change.to == Some(NodeId(5)))
    );
}

#[test]
fn weights_are_shares() {
    let mut view = cluster(&["z"; 4], 40, 2);
    view.nodes[3].weight = 2 * WEIGHT_ONE;
    let planned = checked(&view, &settings(2));
    let held = |id: u64| {
        planned.placement.values().filter(|placed| placed.voters.contains(&NodeId(id))).count()
    };
    assert_eq!([held(1), held(2), held(3), held(4)], [16, 16, 16, 32]);
    assert_eq!((planned.copies(), planned.lower_bound), (12, 12));
}

#[test]
fn too_few_nodes_are_reported_and_no_replica_is_dropped() {
    let mut view = cluster(&["a", "b", "c"], 4, 3);
    view.nodes[0].role = NodeRole::Departing;
    let planned = checked(&view, &settings(3));
    assert_eq!(planned.copies(), 0);
    let groups = Groups { shards: 3, has_meta: true };
    let few = Stall::TooFewNodes { wanted: 3, possible: 2, groups };
    assert_eq!(planned.stalls, [few, Stall::NotEmptied { node: NodeId(1), replicas: 4 }]);
    assert_eq!(
        planned.stalls[0].to_string(),
        "3 shards and the meta group get fewer than 3 replicas: only 2 nodes may hold them. Add nodes"
    );
    view.nodes.push(node(4, "a"));
    let planned = checked(&view, &settings(3));
    assert_eq!((planned.copies(), planned.stalls), (4, vec![]));
}

#[test]
fn full_disk_gets_nothing_and_is_reported() {
    let mut view = cluster(&["z"; 4], 8, 3);
    view.nodes[3].role = NodeRole::Departing;
    let disk = |used: u64| Some(Disk { capacity: 100 << 20, used: used << 20, reserve: 0 });
    view.nodes.iter_mut().for_each(|node| node.disk = disk(84));
    let planned = checked(&view, &settings(3));
    // Each of the other three nodes has space for one replica.
    assert_eq!(planned.copies(), 3);
    let full = planned.stalls.iter().find_map(|stall| match stall {
        Stall::DisksFull { replicas, fill_max: 850, nodes } => Some((*replicas, nodes.clone())),
        _ => None,
    });
    let full = full.expect("the stall is reported");
    assert_eq!(full.0, 3);
    assert_eq!(full.1[0].1, 840);
    let text = planned.stalls[0].to_string();
    assert!(text.contains("the disk of n1 is 84 % full"), "{text}");
    view.nodes[0].disk = disk(10);
    let planned = checked(&view, &settings(3));
    assert!(planned.moves().all(|change| view.node(change.to.unwrap()).is_some()), "{planned:?}");
}

#[test]
fn replication_factor_changes_are_followed() {
    let view = cluster(&["a", "b", "c", "d"], 8, 3);
    let fewer = checked(&view, &settings(1));
    assert_eq!((fewer.copies(), fewer.steps.len()), (0, 16));
    let more = checked(&view, &settings(4));
    assert_eq!((more.copies(), more.lower_bound, more.steps.len()), (8, 8, 8));
    assert!(
        more.moves().all(|change| change.from.is_none() && change.reason == MoveReason::Missing)
    );
}

#[test]
fn leaders_go_where_they_are_preferred_and_evenly() {
    let view = cluster(&["a", "a", "b", "b", "c", "c"], 24, 3);
    let settings = PlanSettings { leader_zones: vec!["b".to_owned()], ..settings(3) };
    let planned = plan_leaders(&view, &settings);
    check(&view, &settings, &planned).expect("a sound plan");
    let led = |id: u64| {
        planned.placement.values().filter(|placed| placed.leader == Some(NodeId(id))).count()
    };
    assert_eq!((led(3), led(4), planned.copies()), (12, 12, 0));
}

#[test]
fn new_nodes_get_leaders_under_any_load() {
    for load in 0..=120 {
        let mut view = cluster(&["z"; 3], 12, 3);
        view.nodes.extend((4..=6).map(|id| node(id, "z")));
        for shard in &mut view.shards {
            // With these leaders, the moves alone do not give one to every node.
            (shard.load, shard.leader) = (load, Some(NodeId(1 + shard.id.0 / 4)));
        }
        let planned = checked(&view, &settings(3));
        for id in 1..=6 {
            let leads = planned.placement.values().any(|it| it.leader == Some(NodeId(id)));
            assert!(leads, "n{id} leads nothing at a load of {load} per shard");
        }
    }
}

#[test]
fn hot_leaders_are_spread_and_jitter_moves_nothing() {
    // Four hot shards on four nodes, all but one led by n3.
    let voters = |id: u64| [id % 4 + 1, (id + 1) % 4 + 1, (id + 2) % 4 + 1];
    let mut view = view(
        (1..=4).map(|id| node(id, "z")).collect(),
        (0..16).map(|id| shard(id, &voters(id))).collect(),
    );
    for (at, shard) in view.shards.iter_mut().enumerate() {
        let third = shard.voters.iter().any(|voter| voter.node.0 == 3);
        shard.leader = if third { Some(NodeId(3)) } else { shard.leader };
        shard.load = if at < 4 { 1_000 } else { 50 };
    }
    let planned = checked(&view, &settings(3));
    assert!(planned.before.load > 2_500 && planned.after.load < 1_200, "{:?}", planned.after);
    assert_eq!(planned.copies(), 0);
    let mut after = view.after(&planned);
    for (at, shard) in after.shards.iter_mut().enumerate() {
        shard.load = shard.load * (98 + at as u64 % 5) / 100;
    }
    assert!(plan(&after, &settings(3)).is_empty(), "5 % is not worth a transfer");
}

#[test]
fn bytes_far_from_even_are_swapped_and_those_nearly_even_are_not() {
    let mut view = cluster(&["z"; 4], 16, 1);
    for shard in &mut view.shards {
        shard.bytes = if shard.leader == Some(NodeId(1)) { 40 << 30 } else { 10 << 30 };
    }
    let planned = checked(&view, &settings(1));
    assert!(planned.extra_copies > 0 && planned.lower_bound == 0);
    assert!(planned.before.bytes > 2_000 && planned.after.bytes <= 1_200, "{:?}", planned.after);
    for shard in &mut view.shards {
        shard.bytes = if shard.leader == Some(NodeId(1)) { 11 << 30 } else { 10 << 30 };
    }
    assert!(plan(&view, &settings(1)).is_empty());
}

#[test]
fn large_shard_stays_if_moving_it_only_swaps_two_node_totals() {
    let nodes = (1..=4).map(|id| node(id, "z")).collect();
    let mut view = view(nodes, vec![shard(0, &[2, 3, 4]), shard(1, &[1, 2, 3])]);
    // Rounded down to KiB, the large shard is smaller than the difference between n2 and n4.
    (view.shards[0].bytes, view.shards[1].bytes) = (50_000, (8 << 30) + 1_000);
    assert_eq!(checked(&view, &settings(3)).copies(), 0);
}

#[test]
fn replicas_of_hot_shards_are_spread_where_bytes_stay_even() {
    // All hot shards are on the first three of six nodes.
    let on = |id: u64| if id.is_multiple_of(2) { [1, 2, 3] } else { [4, 5, 6] };
    let mut view = view(
        (1..=6).map(|id| node(id, "z")).collect(),
        (0..16).map(|id| shard(id, &on(id))).collect(),
    );
    for (at, shard) in view.shards.iter_mut().enumerate() {
        shard.load = if at % 2 == 0 { 1_000 } else { 10 };
    }
    let load = |view: &ClusterView, id: u64| -> u64 {
        let on_node = |shard: &&ShardView| shard.voters.iter().any(|voter| voter.node.0 == id);
        view.shards.iter().filter(on_node).map(|shard| shard.load).sum()
    };
    let max_load = |view: &ClusterView| (1..=6).map(|id| load(view, id)).max();
    let planned = checked(&view, &settings(3));
    let after = view.after(&planned);
    assert!(planned.extra_copies > 0 && planned.lower_bound == 0);
    assert!(
        max_load(&view) == Some(8_000) && max_load(&after) < Some(7_000),
        "{:?}",
        max_load(&after)
    );
    assert!(plan(&after, &settings(3)).is_empty());
    // Balancing load must not unbalance bytes.
    for (at, shard) in view.shards.iter_mut().enumerate() {
        shard.bytes = if at % 2 == 0 { 10 << 30 } else { 30 << 30 };
    }
    let planned = checked(&view, &settings(3));
    assert!(planned.after.bytes <= 1_200, "{:?}", planned.after);
    for shard in &mut view.shards {
        shard.load = 0;
    }
    assert!(!plan(&view, &settings(3)).is_empty(), "bytes alone would move some");
}

#[test]
fn truncated_plan_reports_its_own_result() {
    let mut view = cluster(&["a", "b", "c", "a", "b"], 16, 3);
    view.nodes.push(node(6, "c"));
    view.shards.iter_mut().for_each(|shard| shard.bytes = 1 << 30);
    let whole = checked(&view, &settings(3));
    assert!(whole.moves().count() > 3 && whole.bytes == (whole.copies() as u64) << 30);
    let three = truncate_plan(&view, &whole, &settings(3), 3);
    assert_eq!((three.moves().count(), three.bytes, three.lower_bound), (3, 3 << 30, 3));
    assert!(three.estimate < whole.estimate && three.estimate > std::time::Duration::ZERO);
    let after = view.after(&three);
    for shard in &after.shards {
        let mut voters: Vec<NodeId> = shard.voters.iter().map(|voter| voter.node).collect();
        voters.sort_unstable();
        let placed = &three.placement[&shard.id];
        assert_eq!((&voters, shard.leader), (&placed.voters, placed.leader), "final placement");
        assert!(placed.leader.is_some_and(|leader| voters.contains(&leader)));
    }
    let held = after.shards.iter().flat_map(|shard| &shard.voters);
    assert_eq!(held.filter(|voter| voter.node.0 == 6).count(), 3);
    assert_eq!(truncate_plan(&view, &whole, &settings(3), 99), whole);
}

#[test]
fn plan_towards_undoes_a_plan() {
    let mut view = cluster(&["a", "b", "c", "a", "b"], 16, 3);
    view.nodes.push(node(6, "c"));
    let planned = checked(&view, &settings(3));
    assert!(planned.copies() > 0);
    let before: std::collections::BTreeMap<_, _> = view
        .shards
        .iter()
        .map(|shard| {
            let voters = shard.voters.iter().map(|voter| voter.node).collect();
            (shard.id, super::super::model::ShardPlacement { voters, leader: shard.leader })
        })
        .collect();
    let after = view.after(&planned);
    let undone = after.after(&plan_towards(&after, &before, &settings(3)));
    for (was, is) in view.shards.iter().zip(&undone.shards) {
        let nodes = |shard: &ShardView| {
            let mut nodes: Vec<NodeId> = shard.voters.iter().map(|voter| voter.node).collect();
            nodes.sort_unstable();
            nodes
        };
        assert_eq!((nodes(was), was.leader), (nodes(is), is.leader));
    }
}

#[test]
fn first_placement_spreads_replicas_and_leaders() {
    let candidate = |(zone, id): (&&str, u64)| Candidate {
        node: NodeId(id),
        zone: (*zone).to_owned(),
        region: String::new(),
    };
    let settings = PlanSettings::default();
    let candidates: Vec<Candidate> =
        ["a", "b", "c", "a", "b"].iter().zip(1..).map(candidate).collect();
    let placed = place(&candidates, 17, &settings);
    let count = |of: &dyn Fn(&Vec<NodeId>, NodeId) -> bool, id| {
        placed.iter().filter(|voters| of(voters, NodeId(id))).count()
    };
    for voters in &placed {
        let zones: std::collections::BTreeSet<&str> =
            voters.iter().map(|node| candidates[node.0 as usize - 1].zone.as_str()).collect();
        assert_eq!((voters.len(), zones.len()), (3, 3));
    }
    // Zone c has one node, which therefore holds every shard.
    let held: Vec<usize> =
        (1..=5).map(|id| count(&|voters, id| voters.contains(&id), id)).collect();
    assert!(held[2] == 17 && held.iter().all(|held| [8, 9, 17].contains(held)), "{held:?}");
    let led: Vec<usize> = (1..=5).map(|id| count(&|voters, id| voters[0] == id, id)).collect();
    assert!(led.iter().all(|led| [3, 4].contains(led)), "{led:?}");
    assert!(place(&candidates[..2], 4, &settings).iter().all(|voters| voters.len() == 2));
    assert!(place(&candidates[..1], 4, &settings).iter().all(|voters| voters.len() == 1));
}

#[test]
fn hundred_nodes_and_ten_thousand_shards_are_planned_for() {
    let zones: Vec<String> = (0..100).map(|id| format!("z{}", id % 4)).collect();
    let zones: Vec<&str> = zones.iter().map(String::as_str).collect();
    let mut view = cluster(&zones, 10_000, 3);
    view.nodes.push(node(101, "z0"));
    view.nodes[7].role = NodeRole::Departing;
    let planned = plan(&view, &settings(3));
    assert!(planned.stalls.is_empty() && planned.after.replicas <= 1_010, "{:?}", planned.after);
    assert!(planned.copies() >= planned.lower_bound && planned.copies() < 2 * planned.lower_bound);
    assert!(plan(&view.after(&planned), &settings(3)).is_empty());
}
