//! Tests which answers make a survey, which survivors a plan takes, and how the plan is shown.

use clap::Parser;
use coracle_backup::successor::{Recovery, Successor};
use coracle_cli_base::args::Cli;
use coracle_proto::credentials::Sha256;
use coracle_proto::{layout, ring, v1};

use super::compare::{StandbyView, compare};
use super::survey::Answers;
use super::*;
use crate::backup::tests::{CLUSTER, Fixture, version};

/// Builds the map of n1 to n5 at `x:1` to `x:5`, with the meta group and two shards.
fn map() -> v1::ShardMap {
    let node = |id: u64| v1::Node { id, address: format!("x:{id}"), ..Default::default() };
    let shard = |(id, start, end)| v1::Shard { id, start, end, ..Default::default() };
    v1::ShardMap {
        cluster_id: CLUSTER.to_owned(),
        epoch: 5,
        nodes: (1..=5).map(node).collect(),
        shards: [(0, 0, 0), (1, 0, 1 << 63), (2, 1 << 63, 0)].map(shard).to_vec(),
        ..Default::default()
    }
}

/// Builds a node's answer. Each replica has its shard, term, index and whether it has a majority.
fn report(node: u64, replicas: &[(u64, u64, u64, bool)]) -> v1::SurveyNodeResponse {
    let replica =
        |(shard, last_term, last_index, keeps_majority): (u64, _, _, _)| v1::SurveyedReplica {
            shard,
            replica: shard * 10 + node,
            last_term,
            last_index,
            keeps_majority,
            voter_nodes: vec![1, 4, 5],
            start: map().shards[shard as usize].start,
            end: map().shards[shard as usize].end,
            ..Default::default()
        };
    let replicas = replicas.iter().copied().map(replica).collect();
    v1::SurveyNodeResponse { node, map: Some(map()), replicas, ..Default::default() }
}

/// Builds the answers of n1 to n3. Only shard 2 has lost its majority.
fn reports() -> Vec<v1::SurveyNodeResponse> {
    let first = report(1, &[(0, 1, 9, true), (1, 1, 9, true), (2, 1, 9, false)]);
    vec![first, report(2, &[]), report(3, &[])]
}

fn lost() -> BTreeSet<u64> {
    BTreeSet::from([4, 5])
}

fn survey(reports: Vec<v1::SurveyNodeResponse>) -> Result<Survey, Failure> {
    let mut answers = Answers::default();
    for report in reports {
        answers.add(format!("x:{}", report.node), report);
    }
    let map = answers.map.take().unwrap();
    answers.into_survey(map, &lost())
}

fn plan(reports: Vec<v1::SurveyNodeResponse>) -> Result<v1::RecoveryPlan, Failure> {
    choose(&survey(reports)?, rings::DEFAULT, &lost(), 7)
}

/// Lists each planned shard with its survivor's node.
fn chosen(reports: Vec<v1::SurveyNodeResponse>) -> Vec<(u64, u64)> {
    plan(reports).unwrap().survivors.iter().map(|it| (it.shard, it.node)).collect()
}

fn assert_refused(reports: Vec<v1::SurveyNodeResponse>, text: &str) {
    let failure = plan(reports).and_then(|it| choose::check_none_empty(&it)).unwrap_err();
    let said = format!("{} {}", failure.what, failure.next.unwrap_or_default());
    assert!(said.contains(text), "{said}");
}

#[test]
fn the_highest_term_wins_and_then_the_highest_index() {
    let reports = vec![
        report(1, &[(0, 1, 9, true), (1, 2, 90, false), (2, 3, 10, false)]),
        report(2, &[(1, 3, 10, false)]),
        report(3, &[(2, 3, 11, false)]),
    ];
    assert_eq!(chosen(reports), [(1, 2), (2, 3)]);
}

#[test]
fn a_standby_is_not_recovered() {
    let mut reports = reports();
    for report in &mut reports {
        report.map = Some(v1::ShardMap { role: v1::ClusterRole::Standby.into(), ..map() });
    }
    assert_refused(reports, "this cluster is a standby");
}

#[test]
fn only_the_newest_replica_knows_whether_a_majority_remains() {
    let reports = vec![
        report(1, &[(0, 1, 9, true), (1, 1, 8, false), (2, 1, 8, true)]),
        report(2, &[(1, 1, 9, true), (2, 1, 9, false)]),
        report(3, &[]),
    ];
    assert_eq!(chosen(reports), [(2, 2)]);
}

#[test]
fn equal_replicas_spread_the_survivors() {
    let all = [(0, 1, 9, false), (1, 1, 9, false), (2, 1, 9, false)];
    let reports = vec![report(1, &all), report(2, &all), report(3, &[])];
    assert_eq!(chosen(reports), [(0, 1), (1, 2), (2, 1)]);
}

#[test]
fn equal_and_empty_replicas_go_to_a_region_with_voters() {
    let mut map = map();
    map.nodes[1].region = "fra".to_owned();
    let fra = v1::RegionReplicas { region: "fra".to_owned(), voters: 3, ..Default::default() };
    map.rings =
        vec![v1::Ring { name: "default".to_owned(), regions: vec![fra], ..Default::default() }];
    let held = [(0, 1, 9, false), (1, 1, 9, false)];
    let mut reports = vec![report(1, &held), report(2, &held), report(3, &[])];
    reports.iter_mut().for_each(|report| report.map = Some(map.clone()));
    assert_eq!(chosen(reports), [(0, 2), (1, 2), (2, 2)]);
}

#[test]
fn the_plan_has_the_newest_map_policy_and_time() {
    let mut reports = reports();
    reports[0].policy = Some(v1::Policy { revision: 3, ..Default::default() });
    reports[2].policy = Some(v1::Policy { revision: 2, ..Default::default() });
    reports[1].map = Some(v1::ShardMap { epoch: 6, ..map() });
    reports[1].time_ms = 99;
    let plan = plan(reports).unwrap();
    assert_eq!((plan.map.unwrap().epoch, plan.policy.unwrap().revision, plan.time_ms), (6, 3, 99));
}

#[test]
fn a_lost_node_must_neither_answer_nor_be_heard() {
    assert_refused([reports(), vec![report(4, &[])]].concat(), "n4 still runs at x:4");
    let mut reports = reports();
    reports[2].hears = vec![1, 5];
    assert_refused(reports, "n3 still hears n5");
}

#[test]
fn every_remaining_node_must_answer() {
    assert_refused(reports()[..2].to_vec(), "--lost n3,n4,n5");
}

#[test]
fn a_node_of_another_cluster_is_no_answer() {
    let map = Some(v1::ShardMap { cluster_id: "other".to_owned(), epoch: 9, ..map() });
    let stranger = v1::SurveyNodeResponse { map, ..report(4, &[]) };
    assert_eq!(chosen([reports(), vec![stranger]].concat()), [(2, 1)]);
}

#[test]
fn a_gone_node_with_voters_must_answer_or_be_named() {
    let mut map = v1::ShardMap { epoch: 6, ..map() };
    map.nodes[2].state = v1::NodeState::Gone.into();
    let role = v1::ReplicaRole::Voter.into();
    map.shards[1].replicas.push(v1::Replica { node: 3, role, ..Default::default() });
    let mut reports = reports();
    reports[0].map = Some(map.clone());
    assert_refused(reports[..2].to_vec(), "pass --lost n3,n4,n5");
    reports[2] = report(3, &[(2, 1, 10, false)]);
    assert_eq!(chosen(reports.clone()), [(2, 3)], "it has returned with the newest log");
    map.losses = Some(v1::Losses { nodes: vec![3], ..Default::default() });
    reports[0].map = Some(map);
    assert_refused(reports, "pass --lost n3,n4,n5");
}

#[test]
fn an_empty_replica_is_no_survivor() {
    let mut reports = reports();
    reports[0].replicas[2].voter_nodes.clear();
    assert_refused(reports.clone(), "no intact replica on the remaining nodes (2)");
    let survey = survey(reports).unwrap();
    let view = RecoveryView::of(&choose(&survey, rings::DEFAULT, &lost(), 7).unwrap(), &survey);
    assert!(view.plan().contains("ALL keys in [8000000000000000, 2^64)"), "{}", view.plan());
    assert_eq!(view.emptied, ["8000000000000000-0"]);
}

/// Lists the start of each new group's arc, and its survivor.
fn parts(reports: Vec<v1::SurveyNodeResponse>) -> Vec<(u64, u64)> {
    plan(reports).unwrap().survivors.iter().map(|it| (it.start, it.replica)).collect()
}

#[test]
fn each_half_of_an_unfinished_split_takes_its_newest_replica() {
    let (half, at) = (1 << 63, 3 << 62);
    let mut reports = reports();
    reports[0].replicas[2].splits_at = vec![at];
    assert_eq!(parts(reports.clone()), [(half, 21), (at, 21)], "the split is only logged");
    let parent =
        v1::SurveyedReplica { epoch: 1, ..report(2, &[(2, 1, 8, false)]).replicas[0].clone() };
    let child =
        v1::SurveyedReplica { shard: 3, replica: 32, last_term: 0, start: at, ..parent.clone() };
    reports[1].replicas = vec![v1::SurveyedReplica { end: at, ..parent }, child];
    assert_eq!(parts(reports), [(half, 21), (at, 32)], "n2 has applied it");
}

#[test]
fn a_reshaping_shard_is_rebuilt_together_with_the_meta_group() {
    for (has_meta, voters, rebuilt) in
        [(false, [1, 2, 4], true), (true, [1, 2, 4], false), (false, [1, 2, 3], true)]
    {
        let mut reports = reports();
        reports[0].replicas[0].keeps_majority = has_meta;
        let replica = &mut reports[0].replicas[1];
        (replica.reshaping, replica.voter_nodes) = (true, voters.to_vec());
        assert_eq!(chosen(reports).contains(&(1, 1)), rebuilt, "{has_meta}, {voters:?}");
    }
}

#[test]
fn the_survivor_of_a_group_with_a_spare_voter_is_chosen_again_once_all_are_stopped() {
    let answers = |indexes: [u64; 3], unfinished: Option<&v1::RecoveryPlan>| {
        let mut reports = reports();
        reports[0].replicas[0].keeps_majority = false;
        reports[0].replicas.remove(1);
        for (own, index) in reports.iter_mut().zip(indexes) {
            let mut replica =
                report(own.node, &[(1, 1, index, unfinished.is_none())]).replicas.remove(0);
            (replica.reshaping, replica.voter_nodes) = (true, vec![1, 2, 3]);
            own.replicas.push(replica);
            own.unfinished = unfinished.cloned();
        }
        reports
    };
    let first = plan(answers([9, 8, 8], None)).unwrap();
    assert_eq!(first.survivors[1].node, 1);
    let serving = survey(answers([9, 8, 8], None)).unwrap();
    assert_eq!(choose::stopped_in_turn(&serving, &first), [1, 2, 3].into());
    assert_eq!(plan(answers([12, 12, 11], Some(&first))).unwrap(), first);
    let second = plan(answers([10, 12, 11], Some(&first))).unwrap();
    assert_eq!((second.generation, second.survivors[1].node), (1, 2));
    assert_eq!(plan(answers([10, 12, 11], Some(&second))).unwrap(), second);
}

#[test]
fn a_merged_replica_is_newer_than_the_frozen_one_whatever_the_map_says() {
    let mut reports = reports();
    reports[0].replicas[1].keeps_majority = false;
    let mut merged = reports.clone();
    (merged[0].replicas[1].end, merged[0].replicas[1].epoch) = (0, 1);
    assert_eq!(parts(merged), [(0, 11), (1 << 63, 11)]);
    let mut map = v1::ShardMap { epoch: 6, ..map() };
    map.shards.pop();
    map.shards[1].end = 0;
    reports[0].map = Some(map);
    assert_eq!(parts(reports), [(0, 11), (1 << 63, 21)], "the survivor lags");
}

#[test]
fn an_unfinished_plan_is_continued_unchanged() {
    let stored = v1::RecoveryPlan { id: 1, ..plan(reports()).unwrap() };
    let mut reports = reports();
    reports[0].replicas.pop();
    reports[1].unfinished = Some(stored.clone());
    assert_eq!(plan(reports.clone()).unwrap(), stored);
    reports[1].unfinished = Some(v1::RecoveryPlan { lost: vec![4, 6], ..stored });
    assert_refused(reports, "finish it first: coracle recover --lost n4,n6");
}

#[test]
fn a_further_loss_replaces_an_unfinished_plan_and_keeps_what_that_has_formed() {
    let stored = v1::RecoveryPlan { id: 1, lost: vec![4], ..plan(reports()).unwrap() };
    let mut reports = reports();
    reports[1].unfinished = Some(stored);
    let next = plan(reports.clone()).unwrap();
    assert_eq!((next.id, next.generation, &next.lost), (7, 1, &vec![4, 5]));

    reports[1].replicas = report(2, &[(0, 9, 1, true), (2, 9, 1, true)]).replicas;
    for formed in &mut reports[1].replicas {
        (formed.voter_nodes, formed.epoch, formed.clock) = (vec![2], 9, 99);
    }
    reports[1].replicas[1].shard = 9;
    assert_eq!(chosen(reports.clone()), [(0, 2), (2, 2)]);
    assert_eq!(plan(reports.clone()).unwrap().kept_upto, 0);
    reports[2].hears = vec![5];
    assert_refused(reports.clone(), "n3 still hears n5");
    reports[0].unfinished = Some(next.clone());
    assert_eq!(plan(reports).unwrap(), next);
}

#[test]
fn an_unfinished_plan_is_continued_after_its_lost_nodes_have_left_the_map() {
    let stored = plan(reports()).unwrap();
    let mut map = v1::ShardMap { epoch: 6, ..map() };
    map.nodes.truncate(3);
    let mut reports = reports();
    reports[0].map = Some(map);
    assert_refused(reports.clone(), "n4 does not exist");
    reports[1].unfinished = Some(stored.clone());
    assert_eq!(plan(reports).unwrap(), stored);
}

#[test]
fn a_replica_that_differs_survives_only_with_the_newest_log_and_a_warning() {
    for (index, node) in [(9, 2), (8, 1)] {
        let mut reports = reports();
        reports[1] = report(2, &[(2, 1, index, false)]);
        let survey = Survey { differing: BTreeSet::from([21]), ..survey(reports).unwrap() };
        let plan = choose(&survey, rings::DEFAULT, &lost(), 7).unwrap();
        assert_eq!(plan.survivors[0].node, node);
        let text = RecoveryView::of(&plan, &survey).plan();
        assert_eq!(text.contains("shard 2 on n1 differed"), node == 1, "{text}");
    }
}

#[test]
fn the_plan_shows_each_arc_with_the_time_of_its_last_write() {
    let mut reports = reports();
    reports[0].replicas[2].clock_ms = 1_000;
    reports[0].replicas[1].pending_batch_parts = 3;
    let survey = survey(reports).unwrap();
    let view = RecoveryView::of(&choose(&survey, rings::DEFAULT, &lost(), 7).unwrap(), &survey);
    let text = view.plan();
    for part in ["Without n4,n5", "[8000000000000000, 2^64)  n1", "00:00:01", "1 other shard"] {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
    assert!(text.contains("unfinished batches on shard 1: 3."), "{text}");
    let json = serde_json::to_value(&view).unwrap();
    assert_eq!(json["state"].as_str(), Some("planned"));
    assert_eq!(json["groups"][0]["lastWriteMs"].as_u64(), Some(1_000));
}

/// Plans the recovery of both shards from survivors with this clock, and compares a backup.
async fn compared(backup: &Fixture, clock: u64) -> RecoveryView {
    let mut reports = reports();
    reports[0].time_ms = version(9) >> 16;
    for replica in &mut reports[0].replicas {
        (replica.keeps_majority, replica.clock) = (false, clock);
    }
    let survey = survey(reports).unwrap();
    let mut view = RecoveryView::of(&choose(&survey, rings::DEFAULT, &lost(), 7).unwrap(), &survey);
    assert!(view.plan().contains("No backup was compared"), "{}", view.plan());
    view.comparison.backups.push(compare(backup.location(), &view.kept).await);
    let (name, url) = ("west".to_owned(), backup.location().url);
    let standby = StandbyView { name, url, version: Some(version(3)), error: None };
    view.comparison.standby = Some(standby);
    view
}

#[tokio::test]
async fn the_plan_says_what_the_backup_and_the_standby_hold_beyond_the_survivors() {
    let backup = Fixture::new(&[1]);
    for day in [2, 3, 4] {
        backup.add_delta(day).await;
    }
    let current = compared(&backup, version(4)).await;
    assert_eq!(current.plan().matches("no write that a survivor lacks").count(), 2);
    assert!(!RecoveryView { state: State::Recovered, ..current }.outcome().contains("restore"));
    assert!(compared(&backup, version(0)).await.plan().contains("HOLDS 3"), "before the deltas");
    assert!(compared(&Fixture::new(&[1]), version(0)).await.plan().contains("MAY HOLD"));
    assert!(compared(&Fixture::new(&[]), version(2)).await.plan().contains("was not compared"));

    let lagging = compared(&backup, version(2)).await;
    let plan = lagging.plan();
    assert!(plan.contains("HOLDS 2 writes") && plan.contains("west standby promote"), "{plan}");
    let outcome = RecoveryView { state: State::Recovered, ..lagging }.outcome();
    let (url, kept, last) = (backup.location().url, version(2), version(4));
    let changes = format!("coracle backup changes {url} -k users --after {kept} --before {last}");
    assert!(outcome.contains(&format!("coracle restore {url} -k users --at {last}")), "{outcome}");
    assert!(outcome.contains(&changes) && !outcome.contains("erased"), "{outcome}");
    for command in outcome.lines().filter(|line| line.starts_with("  coracle")) {
        Cli::try_parse_from(command.split_whitespace()).unwrap();
    }

    // Only the arc that lacks a write gets back the keys that were deleted since.
    let is_low = ring::position(0, 2, b"day4").0 < 1 << 63;
    let arc = if is_low { "0-8000000000000000" } else { "8000000000000000-0" };
    let one = RecoveryView { state: State::Recovered, ..compared(&backup, version(3)).await };
    let restore = format!("coracle restore {url} --all --in-place --arc {arc} --at {last}");
    assert!(one.outcome().contains(&restore), "{}", one.outcome());
}

#[tokio::test]
async fn the_plan_says_if_the_remaining_nodes_were_replaced() {
    let recovery = |lost| Successor {
        cluster_id: CLUSTER.to_owned(),
        confirmed: false,
        recovery: Some(Recovery {
            lost: vec![lost],
            lost_before: version(2),
            ..Recovery::default()
        }),
    };
    let other = *lost().first().unwrap();
    let markers =
        [(Successor::standby("west"), true), (recovery(1), true), (recovery(other), false)];
    for (marker, is_replaced) in markers {
        let backup = Fixture::new(&[1]);
        backup.supersede(marker).await;
        backup.add_delta(2).await;
        backup.add_delta(3).await;
        let view = compared(&backup, version(1)).await;
        assert_eq!(view.plan().contains("REPLACED"), is_replaced, "{}", view.plan());
        if !is_replaced {
            assert_eq!(view.comparison.backups[0].version, Some(version(2) - 1));
        }
    }
}

#[tokio::test]
async fn a_recovery_that_loses_the_deletions_of_an_erasure_says_so() {
    let backup = Fixture::new(&[1]);
    let erasure = v1::Erasure {
        keyspace: Some(v1::KeyspaceRef { name: "users".to_owned(), id: 2 }),
        prefix_length: 3,
        prefix_hash: Sha256::of(b"day").0.to_vec().into(),
        erased_at_ms: version(2) >> 16,
    };
    backup.add_delta_with(2, vec![erasure]).await;
    let view = RecoveryView { state: State::Recovered, ..compared(&backup, version(1)).await };
    assert!(view.outcome().contains("1 erased key may be BACK"), "{}", view.outcome());
}

#[test]
fn the_lost_nodes_must_be_named() {
    let parses = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
    assert!(parses("coracle recover --lost n2,3 --dry-run"));
    assert!(!parses("coracle recover") && !parses("coracle recover --lost n2,"));
}

const US: u64 = 3;

/// Builds a map with the ring `us`, whose one shard has the id 3. `fra` and `iad` are the nodes of
/// these regions, and hold all replicas of `default` and of `us`.
fn two_rings(fra: &[u64], iad: &[u64]) -> v1::ShardMap {
    let mut map = v1::ShardMap { new_shards_from: US + 1, ..map() };
    map.shards.push(v1::Shard { id: US, ring: US, ..Default::default() });
    map.rings.push(v1::Ring { id: US, name: "us".to_owned(), ..Default::default() });
    for (ring, nodes, region) in [(US, iad, "iad"), (rings::DEFAULT, fra, "fra")] {
        let voter = |node: &u64| v1::Replica { node: *node, role: 1, ..Default::default() };
        for shard in map.shards.iter_mut().filter(|it| it.ring == ring) {
            shard.replicas = nodes.iter().map(voter).collect();
        }
        for node in map.nodes.iter_mut().filter(|it| nodes.contains(&it.id)) {
            node.region = region.to_owned();
        }
        let region = v1::RegionReplicas { region: region.to_owned(), voters: 3, read_replicas: 0 };
        layout::set(&mut map, ring, vec![region]);
    }
    map
}

/// Builds a replica of the ring `us`, which covers all positions and has the highest epoch.
fn american(node: u64, keeps_majority: bool) -> v1::SurveyedReplica {
    let like = report(node, &[(0, 9, 99, keeps_majority)]).replicas.remove(0);
    let (replica, voter_nodes) = (30 + node, vec![1, 2, 3]);
    v1::SurveyedReplica { shard: US, ring: US, replica, epoch: 9, voter_nodes, ..like }
}

fn survey_of(map: &v1::ShardMap, mut reports: Vec<v1::SurveyNodeResponse>) -> Survey {
    reports.iter_mut().for_each(|report| report.map = Some(map.clone()));
    survey(reports).unwrap()
}

/// Lists the shard, node and replica of each survivor in the plan for a ring.
fn chosen_in(survey: &Survey, ring: u64) -> Vec<(u64, u64, u64)> {
    let plan = choose(survey, ring, &lost(), 7).unwrap();
    plan.survivors.iter().map(|it| (it.shard, it.node, it.replica)).collect()
}

#[test]
fn only_several_rings_need_a_name() {
    let several = two_rings(&[1], &[2]);
    assert_eq!(choose_ring(&map(), None).unwrap(), rings::DEFAULT);
    assert_eq!(choose_ring(&several, Some("us")).unwrap(), US);
    assert!(choose_ring(&several, None).unwrap_err().what.contains("default, us"));
    assert!(choose_ring(&several, Some("eu")).unwrap_err().what.contains("no ring"));
}

#[test]
fn rings_that_share_nodes_are_recovered_apart_and_each_from_its_own_replicas() {
    let mut reports = reports();
    reports[0]
        .replicas
        .push(v1::SurveyedReplica { splits_at: vec![3 << 62], ..american(1, false) });
    let survey = survey_of(&two_rings(&[1, 4, 5], &[1, 4, 5]), reports.clone());
    assert_eq!(chosen_in(&survey, rings::DEFAULT), [(2, 1, 21)]);
    assert_eq!(chosen_in(&survey, US), [(US, 1, 31), (US, 1, 31)]);

    let plan = choose(&survey, rings::DEFAULT, &lost(), 7).unwrap();
    let done = RecoveryView { state: State::Recovered, ..RecoveryView::of(&plan, &survey) };
    assert!(
        done.outcome().contains("coracle recover --ring us --lost n4,n5"),
        "{}",
        done.outcome()
    );
    reports[1].unfinished = Some(plan);
    let refused = choose(&survey_of(&survey.map, reports), US, &lost(), 7).unwrap_err();
    assert!(refused.next.unwrap().contains("recover --ring default --lost n4,n5"));
}

#[test]
fn an_empty_shard_begins_only_in_its_rings_regions() {
    let mut map = two_rings(&[1, 2], &[4, 5]);
    let refused = choose(&survey_of(&map, reports()), US, &lost(), 7).unwrap_err();
    assert!(refused.next.unwrap().starts_with("start new nodes in iad"));
    map.nodes[2].region = "iad".to_owned();
    let mut reports = reports();
    // A leftover in another region is no survivor.
    reports[0].replicas.push(american(1, false));
    let survey = survey_of(&map, reports);
    assert_eq!(chosen_in(&survey, US), [(US, 3, 0)]);
    let plan = choose(&survey, US, &lost(), 7).unwrap();
    assert!(choose::check_none_empty(&plan).is_err());
    let done = RecoveryView { state: State::Recovered, ..RecoveryView::of(&plan, &survey) };
    assert!(done.outcome().contains("--arc 0-0 --at TIME --ring us"), "{}", done.outcome());
}

/// Builds the answers of n1 to n3, which hold only the ring `us`.
fn american_reports() -> Vec<v1::SurveyNodeResponse> {
    let one =
        |node| v1::SurveyNodeResponse { replicas: vec![american(node, true)], ..report(node, &[]) };
    (1..=3).map(one).collect()
}

#[test]
fn the_surviving_ring_gets_the_meta_group_and_a_warning_about_the_silent_one() {
    let survey = survey_of(&two_rings(&[4, 5], &[1, 2, 3]), american_reports());
    assert_eq!(chosen_in(&survey, US), [(0, 1, 0)]);
    let plan = choose(&survey, US, &lost(), 7).unwrap();
    choose::check_none_empty(&plan).unwrap();
    let text = RecoveryView::of(&plan, &survey).plan();
    assert!(text.contains("No voter of ring default answers"), "{text}");
    let refused = choose(&survey, rings::DEFAULT, &lost(), 7).unwrap_err();
    assert!(refused.next.unwrap().contains("first run this command with --ring us"));
}

#[test]
fn another_rings_shard_is_rebuilt_only_if_the_lost_meta_group_would_never_end_its_reshape() {
    for (has_meta, reshaping, rebuilt) in
        [(false, true, true), (true, true, false), (false, false, false)]
    {
        let mut reports = reports();
        reports[0].replicas[0].keeps_majority = has_meta;
        reports[0].replicas.push(v1::SurveyedReplica { reshaping, ..american(1, false) });
        let survey = survey_of(&two_rings(&[1, 4, 5], &[1, 4, 5]), reports);
        let found = chosen_in(&survey, rings::DEFAULT).contains(&(US, 1, 31));
        assert_eq!(found, rebuilt, "{has_meta}, {reshaping}");
    }
}

#[test]
fn a_later_plan_rebuilds_the_other_rings_shard_that_the_unfinished_one_has_stopped() {
    let map = two_rings(&[1, 4, 5], &[1, 4, 5]);
    let survivors = vec![v1::Survivor { shard: US, node: 5, replica: 35, start: 0, end: 0 }];
    let mut reports = reports();
    reports[0].replicas.push(american(1, false));
    reports[0].unfinished = Some(v1::RecoveryPlan {
        lost: vec![4],
        map: Some(map.clone()),
        survivors,
        ..Default::default()
    });
    assert_eq!(chosen_in(&survey_of(&map, reports), rings::DEFAULT), [(2, 1, 21), (US, 1, 31)]);
}

#[test]
fn only_the_rings_own_backups_are_compared() {
    let mut reports = reports();
    reports[0].backups = ["eu", "us", "old"].map(str::to_owned).to_vec();
    reports[0].backup_rings = ["", "us"].map(str::to_owned).to_vec();
    let survey = survey(reports).unwrap();
    assert_eq!(survey.backups(Some("default")), ["eu", "old"]);
    assert_eq!(survey.backups(Some("us")), ["us"]);
    assert_eq!(survey.backups(None).len(), 3);
}
