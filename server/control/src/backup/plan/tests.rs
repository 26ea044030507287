//! Tests the choice of keyspaces and nodes.

use super::*;
use crate::backup::testing::keyspace;

const INDEX: u64 = 5_000;

/// Builds the arcs of s1 to s`count`.
fn ring(count: u64) -> Vec<FixedArc> {
    let end = |shard| if shard == count { 0 } else { shard * 10 };
    let arc = |shard| FixedArc { shard, start: (shard - 1) * 10, end: end(shard), index: INDEX };
    (1..=count).map(arc).collect()
}

/// Builds the reports of n1 to n3, which are caught up on shards of these sizes in GiB. n1 leads
/// all of them. `edit` gets each node's id and statuses.
fn reports(
    sizes: &[u64],
    edit: impl Fn(u64, &mut v1::GroupStatus),
) -> BTreeMap<u64, peer::NodeReport> {
    let report = |node| {
        let replicas = (1..).zip(sizes).map(|(shard, size)| {
            let mut status = v1::GroupStatus {
                shard,
                role: if node == 1 { "leader" } else { "follower" }.to_owned(),
                leader_node: 1,
                applied_index: INDEX,
                state_bytes: size << 30,
                ..Default::default()
            };
            edit(node, &mut status);
            status.encode_to_vec().into()
        });
        (node, peer::NodeReport { replicas: replicas.collect(), ..Default::default() })
    };
    (1..=3).map(report).collect()
}

fn nodes(count: u64, reports: &BTreeMap<u64, peer::NodeReport>, avoided: &[u64]) -> Vec<u64> {
    assign(&ring(count), reports, avoided).unwrap().iter().map(|arc| arc.node).collect()
}

#[test]
fn followers_share_the_arcs_by_bytes() {
    assert_eq!(nodes(4, &reports(&[1, 1, 9, 1], |_, _| {}), &[]), [3, 3, 2, 3]);
    assert_eq!(nodes(4, &reports(&[0; 4], |_, _| {}), &[]), [2, 3, 2, 3], "empty arcs too");
}

#[test]
fn an_unfit_follower_yields_to_the_other_and_then_to_the_leader() {
    let defects: [fn(&mut v1::GroupStatus); 4] = [
        |status| status.applied_index = INDEX - CAUGHT_UP_ENTRIES - 1,
        |status| status.leader_node = 0,
        |status| status.role = "recovering".to_owned(),
        |status| status.role = "learner".to_owned(),
    ];
    for defect in defects {
        for (unfit, expected) in [(2..=2, [3, 3]), (2..=3, [1, 1])] {
            let reports = reports(&[1, 1], |node, status| {
                if unfit.contains(&node) {
                    defect(status);
                }
            });
            assert_eq!(nodes(2, &reports, &[]), expected);
        }
    }
}

#[test]
fn failed_and_full_nodes_are_the_last_resort() {
    let mut reports = reports(&[1, 1], |_, _| {});
    assert_eq!(nodes(2, &reports, &[2]), [3, 3]);
    assert_eq!(nodes(2, &reports, &[2, 3]), [1, 1]);
    assert_eq!(nodes(2, &reports, &[1, 2, 3]), [2, 3]);
    let full = reports.get_mut(&3).unwrap();
    (full.disk_total_bytes, full.disk_free_bytes) = (1_000, 149);
    assert_eq!(nodes(2, &reports, &[]), [2, 2]);
    assert_eq!(nodes(2, &reports, &[1, 2]), [3, 3], "a large disk has room beyond 85 %");
}

#[test]
fn a_shard_without_a_reporting_voter_fails_the_attempt() {
    let failure = assign(&ring(2), &reports(&[1], |_, _| {}), &[]).unwrap_err();
    assert_eq!(failure.why, "no voter of s2 answers");
}

#[test]
fn the_arcs_must_cover_the_ring_once() {
    let reports = reports(&[1; 3], |_, _| {});
    let covers = |edit: fn(&mut Vec<FixedArc>)| {
        let mut arcs = ring(3);
        edit(&mut arcs);
        assign(&arcs, &reports, &[]).is_ok()
    };
    assert!(covers(|arcs| arcs.reverse()));
    assert!(!covers(|arcs| arcs.clear()));
    assert!(!covers(|arcs| arcs[0].start = 1) && !covers(|arcs| arcs[2].end = 30));
    assert!(!covers(|arcs| arcs[0].end = 9) && !covers(|arcs| arcs[0].end = 20));
    assert!(!covers(|arcs| *arcs = [ring(1), ring(2)].concat()), "the ring twice");
}

fn closed(id: u32, name: &str, fence: u64) -> v1::Keyspace {
    v1::Keyspace { fence, ..keyspace(id, name) }
}

#[test]
fn a_base_holds_all_complete_user_data() {
    let keyspaces = [
        closed(6, "closed-by-operator", 41),
        keyspace(0, "system"),
        keyspace(1, "default"),
        keyspace(2, "_deleted-2"),
        keyspace(3, "cache"),
        closed(4, "restoring", 42),
    ];
    let selection = select(&keyspaces, &["cache".to_owned()], &[0, 42].into());
    let ids: Vec<u32> = selection.keyspaces.iter().map(|keyspace| keyspace.id).collect();
    assert_eq!(ids, [1, 6]);
    assert_eq!(selection.without, ["cache", "restoring"]);
}

#[test]
fn a_keyspace_may_be_created_but_not_restored_while_the_version_is_fixed() {
    let selection = |keyspaces: &[v1::Keyspace]| select(keyspaces, &[], &[42].into());
    let restored = v1::Keyspace { retries_from_ms: 9, ..keyspace(2, "users") };
    let is_stable = |before: &[v1::Keyspace], after: v1::Keyspace| {
        check_selection(&selection(before), &selection(&[after])).is_ok()
    };
    assert!(is_stable(&[], keyspace(2, "users")));
    assert!(is_stable(std::slice::from_ref(&restored), restored.clone()));
    assert!(is_stable(&[keyspace(2, "users")], closed(2, "users", 42)), "it is left out");
    assert!(!is_stable(&[closed(2, "users", 42)], restored.clone()));
    assert!(!is_stable(&[keyspace(2, "users")], restored));
}

#[test]
fn a_keyspace_deleted_before_the_last_checkpoint_fails_the_attempt() {
    let planned = [keyspace(2, "users")];
    assert!(check_not_deleted(&planned, &[keyspace(2, "users"), keyspace(3, "new")]).is_ok());
    assert!(check_not_deleted(&planned, &[keyspace(2, "_deleted-2")]).is_err());
    assert!(check_not_deleted(&planned, &[keyspace(3, "users")]).is_err(), "another of that name");
}
