//! Tests findings, health and readiness with several rings.

use coracle_proto::layout;

use super::*;
use crate::{Regions, fellow_nodes, stop_obstacle};

/// The id of the ring `us`, and of its only shard.
const US: u64 = 2;
const NONE: [u64; 0] = [];

fn share(region: &str, voters: u32, read_replicas: u32) -> v1::RegionReplicas {
    v1::RegionReplicas { region: region.to_owned(), voters, read_replicas }
}

/// Builds `default` with the meta group and shard 1 on n1 to n3 in fra, and `us` on n4 to n6 in iad.
fn continents() -> Snapshot {
    continents_with(6, |shard| if shard == US { vec![4, 5, 6] } else { vec![1, 2, 3] })
}

fn continents_with(nodes: u64, voters: impl Fn(u64) -> Vec<u64>) -> Snapshot {
    let mut snapshot = cluster_with(nodes, 2, voters);
    let map = map(&mut snapshot);
    for node in &mut map.nodes {
        node.region = if node.id <= 3 { "fra" } else { "iad" }.to_owned();
        node.address = format!("n{}:7400", node.id);
    }
    layout::set(map, 0, vec![share("fra", 3, 0)]);
    let (name, regions) = ("us".to_owned(), vec![share("iad", 3, 0)]);
    map.rings.push(v1::Ring { id: US, name, regions, ..Default::default() });
    map.shards[2].ring = US;
    let groups = snapshot.nodes.values_mut().flat_map(|status| &mut status.groups);
    groups.filter(|group| group.shard == US).for_each(|group| group.ring = US);
    snapshot
}

fn cut_ocean(mut snapshot: Snapshot) -> Snapshot {
    let last = snapshot.nodes.len() as u64;
    (1..=3).for_each(|one| (4..=last).for_each(|other| cut(&mut snapshot, one, other)));
    snapshot
}

/// Returns what `observer` collects while the nodes in `silent` do not answer.
fn side(observer: u64, silent: &[u64]) -> Snapshot {
    let mut snapshot = Snapshot { observer: Some(observer), ..continents() };
    silent.iter().for_each(|node| kill(&mut snapshot, *node, HOUR_MS));
    snapshot
}

fn failing(snapshot: &Snapshot) -> Vec<u64> {
    let nodes = snapshot.nodes.keys().copied();
    nodes.filter(|node| stop_obstacle(&local(snapshot, *node), 0).is_some()).collect()
}

fn finding(snapshot: &Snapshot, problem: &str) -> v1::Finding {
    let findings = diagnose(snapshot).findings().to_vec();
    findings.into_iter().find(|it| it.problem == problem).expect("a cause with this name")
}

fn causes(snapshot: &Snapshot) -> Vec<String> {
    diagnose(snapshot).findings().iter().map(|it| it.problem.clone()).collect()
}

#[test]
fn two_healthy_rings_have_no_findings() {
    let mut snapshot = continents();
    map(&mut snapshot).nodes.iter_mut().for_each(|node| node.zone = format!("z{}", node.id));
    snapshot.balancing = Some(v1::Balancing::default());
    assert_eq!(found(&snapshot), NOTHING);
    (1..=6).for_each(|node| assert_eq!(found(&local(&snapshot, node)), NOTHING, "n{node}"));
    assert_eq!((failing(&snapshot), Health::of(&snapshot).survives()), (vec![], "zone"));
    let us = Regions::of_ring(&snapshot, US);
    assert_eq!((us.shards, us.shards_in_layout, us.list[0].name.as_str()), (1, 1, "iad"));
    assert_eq!((us.list[0].leaders, us.list[1].leaders, us.list[1].is_home), (1, 0, false));
    assert!(Regions::of(&snapshot).list.iter().all(|it| it.is_home && it.voters == 3));
}

#[test]
fn each_ring_survives_on_its_own() {
    let mut snapshot = continents();
    kill(&mut snapshot, 6, 60_000);
    assert_eq!(
        [0, US].map(|ring| Health::of_ring(&snapshot, ring).survives()),
        ["zone", "nothing"]
    );
    assert!(Health::of_ring(&snapshot, 0).is_healthy() && !Health::of(&snapshot).is_healthy());
    assert!(first(&snapshot).consequences[0].evidence.starts_with("ring us: 1 shard has"));
}

#[test]
fn a_cut_between_continents_isolates_nobody_and_fails_no_probe() {
    let mut snapshot = cut_ocean(continents());
    assert_eq!(fellow_nodes(map(&mut snapshot), 5), [4, 5, 6].into());
    assert_eq!(failing(&snapshot), NONE);
    (1..=3).for_each(|other| silence(&mut snapshot, 6, other, u64::MAX));
    assert_eq!(failing(&snapshot), NONE, "n6 replaces no voter of a ring in fra");
    let health = Health::of(&snapshot);
    assert!(health.sick_nodes.is_empty() && !health.is_healthy() && health.nodes_to_lose == 1);
    let advice = finding(&snapshot, "controller_unreachable").advice;
    assert!(!advice.contains("recover"), "this client hears both sides: {advice}");
}

#[test]
fn the_probes_guard_each_rings_quorum_during_a_cut() {
    let mut snapshot = cut_ocean(continents());
    cut(&mut snapshot, 5, 6);
    assert_eq!(failing(&snapshot), [6]);
    let short = |shard| match shard {
        0 => vec![1, 2, 3],
        1 => vec![1, 2],
        _ => vec![4, 5],
    };
    assert_eq!(failing(&continents_with(6, short)), [3, 6], "each region has its own vacancy");
    assert_eq!(failing(&cut_ocean(continents_with(6, short))), [3, 6]);
}

#[test]
fn a_silent_ring_probably_still_serves() {
    let europe = side(1, &[4, 5, 6]);
    for snapshot in [&europe, &local(&europe, 1)] {
        assert_eq!(causes(snapshot), ["region_down"]);
        assert_eq!(alerts(snapshot), ["region_down/=1"]);
    }
    let advice = first(&europe).advice;
    assert!(advice.starts_with("ring us probably still serves"), "{advice}");
    assert!(advice.contains("in iad with coracle doctor --endpoints n4:7400"), "{advice}");
    assert!(advice.ends_with("coracle recover --ring us --lost n4,n5,n6 --dry-run"), "{advice}");
}

#[test]
fn the_side_without_the_meta_group_says_what_it_lacks() {
    let america = side(4, &[1, 2, 3]);
    for snapshot in [&america, &local(&america, 4)] {
        assert_eq!(causes(snapshot), ["region_down", "controller_unreachable"]);
    }
    let advice = first(&america).advice;
    assert!(advice.starts_with("ring default probably") && !advice.contains("recover"), "{advice}");
    let advice = finding(&america, "controller_unreachable").advice;
    assert!(advice.ends_with("coracle recover --ring us --lost n1,n2,n3 --dry-run"), "{advice}");
    let second = side(4, &[1, 2, 3, 6]);
    assert!(!finding(&second, "node_down").advice.contains("recover"), "us has its quorum");
}

#[test]
fn a_lost_quorum_names_its_ring_and_only_its_nodes() {
    let recovery = "coracle recover --ring us --lost n5,n6 --dry-run";
    assert!(finding(&side(1, &[3, 5, 6]), "node_down").advice.ends_with(recovery));
    assert!(finding(&side(4, &[1, 2, 3, 5, 6]), "isolated").advice.ends_with(recovery));
}

#[test]
fn a_replica_abroad_is_found_in_the_map_or_on_its_node() {
    let mut snapshot = continents();
    add_learner(&mut snapshot, 4);
    let evidence = "ring default: 1 replica outside its regions, on n4 in iad";
    assert_eq!(found(&snapshot), ["replica_abroad"]);
    assert_eq!(first(&snapshot).evidence, evidence);
    map(&mut snapshot).shards[1].replicas.pop();
    assert_eq!(first(&snapshot).evidence, evidence, "n4 has not deleted it");
    layout::set(map(&mut snapshot), 0, vec![share("fra", 3, 0), share("iad", 0, 1)]);
    assert_eq!(found(&snapshot), NOTHING);
}

#[test]
fn regions_may_allow_different_buckets() {
    let mut snapshot = continents();
    let allow = |snapshot: &mut Snapshot, node: u64, value: &str| {
        let (name, value) = ("backup.allow".to_owned(), value.to_owned());
        vitals_of(snapshot, node).shared_settings = vec![v1::SharedSetting { name, value }];
    };
    (1..=6).for_each(|node| allow(&mut snapshot, node, if node <= 3 { "eu" } else { "us" }));
    assert_eq!(found(&snapshot), NOTHING);
    allow(&mut snapshot, 6, "eu");
    assert_eq!(first(&snapshot).evidence, "backup.allow is eu on n6 and us on n4, n5");
}

#[test]
fn a_spare_node_abroad_offers_no_decommission() {
    let mut snapshot =
        continents_with(7, |shard| if shard == US { vec![4, 5, 6] } else { vec![1, 2, 3] });
    report(&mut snapshot, 6, "disk_full");
    assert_eq!(first(&snapshot).command, "coracle node decommission n6 --wait");
    report(&mut snapshot, 3, "disk_full");
    assert_eq!((first(&snapshot).subject.as_str(), first(&snapshot).command.as_str()), ("n3", ""));
}

#[test]
fn a_ring_without_a_backup_holds_up_no_restart() {
    let mut snapshot = continents();
    let warning = node_problem("ring_without_backup", "ring us has keyspaces but no backup");
    status(&mut snapshot, 1).warnings.push(warning);
    assert_eq!(alerts(&snapshot), ["ring_without_backup/=1"]);
    assert!(Problem::RingWithoutBackup.is_backlog());
}
