//! Tests plans under layouts: every change between them, repairs, and a mutant.

use super::super::check::PlanError;
use super::super::model::{Goal, Groups, PlanStep, Stall};
use super::worlds::{node, shard, view};
use super::*;

const REGIONS: [&str; 4] = ["a", "b", "c", "d"];

/// Builds a layout from one letter per voter, such as `aabbc`.
fn layout(voters: &str, goal: Goal) -> PlanSettings {
    let mut regions: Vec<(String, usize)> = Vec::new();
    for run in voters.as_bytes().chunk_by(|a, b| a == b) {
        regions.push((char::from(run[0]).to_string(), run.len()));
    }
    PlanSettings { replicas: voters.len(), regions, goal, ..PlanSettings::default() }
}

/// Builds three nodes in each region, n1 to n3 in a, and two shards on each region's first nodes.
fn cluster(voters: &str) -> ClusterView {
    let nodes = (0..12_u64).map(|at| NodeView {
        region: REGIONS[at as usize / 3].to_owned(),
        ..node(at + 1, &format!("z{at}"))
    });
    let mut on = Vec::new();
    for run in voters.as_bytes().chunk_by(|a, b| a == b) {
        on.extend((1..=run.len() as u64).map(|nth| u64::from(run[0] - b'a') * 3 + nth));
    }
    view(nodes.collect(), vec![shard(0, &on), shard(1, &on)])
}

fn lose(view: &mut ClusterView, nodes: std::ops::RangeInclusive<usize>) {
    nodes.for_each(|id| view.nodes[id - 1].role = NodeRole::Lost);
}

#[test]
fn every_change_of_layout_is_safe_after_each_move_and_ends() {
    let layouts = ["aaa", "ddd", "abc", "dba", "aabbc", "ccaab", "bbddc", "ddabc"];
    for (from, to) in layouts.iter().flat_map(|from| layouts.map(|to| (*from, to))) {
        for goal in [Goal::Repair, Goal::Balance] {
            let (before, settings) = (cluster(from), layout(to, goal));
            let planned = plan(&before, &settings);
            assert_eq!(check(&before, &settings, &planned), Ok(()), "{from} to {to}, {goal:?}");
            assert_eq!(planned.stalls, [], "{from} to {to}, {goal:?}");
            let again = plan(&before.after(&planned), &layout(to, Goal::Repair));
            assert_eq!(again.moves().count(), 0, "{from} to {to}, {goal:?}");
        }
    }
}

#[test]
fn moving_the_home_copies_nothing() {
    let planned = plan(&cluster("aabbc"), &layout("bbaac", Goal::Repair));
    assert_eq!((planned.moves().count(), planned.transfers().count()), (0, 2));
    assert!(planned.transfers().all(|transfer| (4..=5).contains(&transfer.to.0)));
}

#[test]
fn a_lost_region_keeps_its_voters_until_the_layout_names_another() {
    let mut before = cluster("abc");
    lose(&mut before, 7..=9);
    let planned = plan(&before, &layout("abc", Goal::Repair));
    assert_eq!(planned.moves().count(), 0);
    let groups = Groups { shards: 1, has_meta: true };
    assert_eq!(planned.stalls, [Stall::RegionShort { region: "c".into(), wanted: 1, groups }]);
    let settings = layout("aabbd", Goal::Repair);
    let planned = plan(&before, &settings);
    assert_eq!(check(&before, &settings, &planned), Ok(()));
    let first = planned.moves().next().expect("a move");
    assert!(first.from.is_some_and(|it| it.node.0 == 7) && first.to.is_some_and(|it| it.0 > 9));
}

#[test]
fn a_shard_does_not_shrink_towards_a_region_that_is_down() {
    let mut before = cluster("aabbc");
    lose(&mut before, 10..=12);
    assert_eq!(plan(&before, &layout("abd", Goal::Repair)).moves().count(), 0);
}

#[test]
fn a_repair_stays_in_its_region_and_the_checker_finds_one_that_leaves() {
    let (mut before, settings) = (cluster("aabbc"), layout("aabbc", Goal::Repair));
    lose(&mut before, 4..=4);
    let mut planned = plan(&before, &settings);
    assert_eq!(check(&before, &settings, &planned), Ok(()));
    assert_eq!(planned.moves().map(|it| it.to).collect::<Vec<_>>(), [Some(NodeId(6)); 2]);
    for step in &mut planned.steps {
        if let PlanStep::Move(change) = step {
            change.to = Some(NodeId(8));
        }
    }
    let error = check(&before, &settings, &planned).unwrap_err();
    assert!(matches!(error, PlanError::Step { why, .. } if why.contains("leaves a region")));
}
