//! Tests each step of following, promoting and retiring, and its refusals.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{FIRST_FENCE, NodeId, ShardMap};
use coracle_proto::{formats, peer, v1};
use coracle_raft::clock::HybridTime;
use coracle_server_planner::operations_record::Operations;
use coracle_server_planner::record_set::RecordSet;
use coracle_server_planner::testing;
use v1::{ClusterRole, StandbyRecord};

use super::record::check_keyspaces_kept;
use super::{checks, follow, gate, roles, watch};
use crate::backup::testing::add_ring;

const FENCE: u64 = 10;
const ATTEMPT: u64 = 77;

struct World {
    all: RecordSet,
    record: StandbyRecord,
}

fn at(ms: u64) -> u64 {
    HybridTime::at_ms(ms).0
}

fn keyspace(id: u32, name: &str) -> v1::Keyspace {
    v1::Keyspace { id, name: name.to_owned(), history_ms: 60_000, ..Default::default() }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Fault>, why: &str) {
    let fault = result.unwrap_err();
    assert!(fault.reason == Reason::Conflict && fault.message.contains(why), "{fault}");
}

impl World {
    fn new(role: ClusterRole) -> World {
        let map = v1::ShardMap {
            cluster_id: "own".to_owned(),
            hash_seed: 7,
            epoch: 3,
            role: role.into(),
            standby_of: "east".to_owned(),
            keyspaces: vec![v1::Keyspace { fence: FIRST_FENCE, ..keyspace(1, "default") }],
            ..Default::default()
        };
        let ids = peer::IdCounters { next_keyspace: 2, ..Default::default() };
        let operations = Operations::default();
        let all = RecordSet { map, ids, leaving: Vec::new(), operations, version: 1 };
        World { all, record: StandbyRecord::default() }
    }

    /// Returns a standby in a promotion, with a base at 1 s and all changes up to 5 s.
    fn promoting() -> World {
        let mut world = World::new(ClusterRole::Standby);
        world.follow(FENCE, ATTEMPT).unwrap();
        let closed = v1::Keyspace { fence: 9, ..keyspace(4, "frozen") };
        world.mirror(&[keyspace(1, "default"), closed], &[]).unwrap();
        let step = v1::ProgressStep { applied: at(5_000), base: at(1_000), ..Default::default() };
        follow::progress(&mut world.record, &step, 5_000).unwrap();
        world
    }

    fn follow(&mut self, fence: u64, attempt: u64) -> Result<(), Fault> {
        let cluster_id = "east".to_owned();
        let step = v1::FollowStep { cluster_id, hash_seed: 7, attempt, ..Default::default() };
        follow::follow(&mut self.all.map, &mut self.record, fence, &step)
    }

    fn mirror(&mut self, keyspaces: &[v1::Keyspace], without: &[&str]) -> Result<(), Fault> {
        let without = without.iter().map(|name| (*name).to_owned()).collect();
        let step = v1::MirrorStep { keyspaces: keyspaces.to_vec(), without };
        follow::mirror(&mut self.all, &mut self.record, FENCE, &step)
    }

    fn decide(&mut self, final_version: u64, lost: bool) -> Result<(), Fault> {
        roles::decide(&mut self.record, &v1::DecideStep { final_version, lost }, 8_000)
    }

    fn open(&mut self, ms: u64) -> Result<(), Fault> {
        roles::open(&mut self.all, &mut self.record, FENCE, at(ms))
    }

    fn retire(&mut self, attempt: u64, epoch: u64) -> Result<(), Fault> {
        let step = v1::RetireStep { attempt, successor: "west".to_owned(), epoch };
        roles::retire(&mut self.all.map, &mut self.record, &step)
    }

    fn reopen(&mut self, attempt: u64) -> Result<(), Fault> {
        roles::reopen(&mut self.all.map, &mut self.record, attempt)
    }

    fn names(&self) -> Vec<&str> {
        self.all.map.keyspaces.iter().map(|it| it.name.as_str()).collect()
    }
}

#[test]
fn indexes_are_mirrored_once_the_standby_knows_them() {
    let index = |id, field: &str| v1::Index {
        id,
        name: format!("i{id}"),
        fields: vec![field.to_owned()],
        ..Default::default()
    };
    let mut world = World::new(ClusterRole::Standby);
    world.follow(FENCE, 0).unwrap();
    let mut mirror = |active_version, indexes: &[v1::Index]| {
        world.all.map.active_version = active_version;
        let indexes = indexes.to_vec();
        let users = v1::Keyspace { indexes, ..keyspace(2, "users") };
        world.mirror(&[users], &[]).unwrap();
        let own = &world.all.map.keyspaces[1];
        (own.indexes.iter().map(|it| it.id).collect::<Vec<_>>(), own.revision)
    };
    let both = [index(5, "$.age"), index(6, "of a later release")];
    assert_eq!(mirror(formats::FLOOR, &both), (vec![], 1));
    for _ in 0..2 {
        assert_eq!(mirror(formats::INDEXES, &both), (vec![5], 5));
    }
    assert_eq!(mirror(formats::INDEXES, &[]), (vec![], 6));
}

#[test]
fn only_the_latest_follower_of_the_right_primary_passes() {
    assert_refused(World::new(ClusterRole::Primary).follow(FENCE, 0), "is no standby");
    let mut world = World::new(ClusterRole::Standby);
    for fence in [FENCE, FENCE, 11] {
        world.follow(fence, 0).unwrap();
    }
    let default = &world.all.map.keyspaces[0];
    assert_eq!((default.fence, default.revision), (11, 2), "a retry changes nothing");
    assert_refused(world.follow(FENCE, 0), "taken over");
    assert_refused(world.mirror(&[], &[]), "taken over");
    world.follow(12, ATTEMPT).unwrap();
    assert_refused(world.follow(13, 0), "a promotion has begun");
    world.follow(14, ATTEMPT).unwrap();
    world.all.map.hash_seed = 8;
    assert_refused(world.follow(15, ATTEMPT), "another one");
}

#[test]
fn keyspaces_keep_the_primarys_ids_and_stay_closed() {
    let mut world = World::new(ClusterRole::Standby);
    world.follow(FENCE, 0).unwrap();
    world.mirror(&[keyspace(5, "users"), keyspace(6, "orders")], &[]).unwrap();
    let longer = [v1::Keyspace { history_ms: 90_000, ..keyspace(5, "users") }];
    for _ in 0..2 {
        world.mirror(&longer, &["orders"]).unwrap();
    }
    assert_eq!(world.names(), ["default", "users", "orders"]);
    let mirrored = v1::Keyspace { fence: FENCE, revision: 2, ..longer[0].clone() };
    assert_eq!(world.all.map.keyspaces[1], mirrored);
    world.mirror(&[keyspace(9, "users")], &[]).unwrap();
    assert_eq!(world.names(), ["default", "_deleted-5", "_deleted-6", "users"]);
    assert_eq!(world.all.ids.next_keyspace, 10);
    assert_refused(world.mirror(&[keyspace(6, "orders")], &[]), "has deleted keyspace orders");
}

#[test]
fn a_switchover_opens_only_after_the_last_write_and_keeps_cursors() {
    let mut world = World::promoting();
    assert_refused(world.open(6_000), "not decided");
    assert_refused(world.decide(0, false), "has not reached");
    assert_refused(world.decide(at(5_001), false), "has not reached");
    world.decide(at(5_000), false).unwrap();
    assert_refused(roles::abort(&world.all.map, &mut world.record, ATTEMPT), "is decided");
    assert_refused(world.open(5_999), "has gone on");
    world.open(6_000).unwrap();
    let map = &world.all.map;
    assert_eq!((map.role(), map.continues.as_str()), (ClusterRole::Primary, "east"));
    assert_eq!(map.standby_of, "east", "clients see that no write was lost");
    assert_eq!(map.losses, None);
    let shown = map.keyspaces.iter().map(|it| (it.fence, it.readable_from, it.retries_from_ms));
    assert_eq!(shown.collect::<Vec<_>>(), [(0, at(1_000), 5_501), (ATTEMPT, at(1_000), 5_501)]);
    assert_refused(world.follow(11, ATTEMPT), "is no standby");
}

#[test]
fn a_failover_opens_above_its_decision_and_lets_only_cursors_pass() {
    let mut world = World::promoting();
    world.decide(0, true).unwrap();
    assert_refused(world.open(8_999), "has gone on");
    world.open(9_000).unwrap();
    assert_eq!(world.all.map.keyspaces[0].readable_from, at(1_000));
    let losses = v1::Losses { nodes: Vec::new(), kept_upto: at(5_000), lost_before: at(9_000) };
    assert_eq!(world.all.map.losses, Some(losses));
    assert_eq!((world.all.map.continues.as_str(), world.all.map.standby_of.as_str()), ("east", ""));
}

#[test]
fn a_late_report_does_not_set_the_position_back() {
    let mut record = World::promoting().record;
    for (position, ms) in [("2", 7_000), ("3", 7_000), ("2", 7_000), ("1", 6_000)] {
        let (position, applied) = (position.into(), at(ms));
        let step = v1::ProgressStep { position, applied, ..Default::default() };
        follow::progress(&mut record, &step, 8_000).unwrap();
    }
    assert_eq!(&record.position[..], b"3");
}

#[test]
fn a_standby_stays_outdated_until_a_follower_moves_its_position() {
    let mut record = World::promoting().record;
    let mut report = |position: &'static str, outdated: &str| {
        let (position, outdated, applied) = (position.into(), outdated.to_owned(), at(5_000));
        let step = v1::ProgressStep { position, outdated, applied, ..Default::default() };
        follow::progress(&mut record, &step, 6_000).unwrap();
        watch::behind(&record, 6_000).map(|problem| problem.detail)
    };
    let outdated = Some("the standby is outdated: taken over".to_owned());
    assert_eq!(report("2", "taken over"), outdated);
    assert_eq!([report("", ""), report("1", "")], [outdated.clone(), outdated]);
    assert_eq!(report("3", ""), None);
}

#[test]
fn a_switchover_needs_current_deltas() {
    let current = v1::DeltaStatus { cursor: at(5_000), ..Default::default() };
    checks::check_deltas(&current, 65_000).unwrap();
    assert_refused(checks::check_deltas(&current, 65_001), "lack more than the last minute");
    let failing = v1::DeltaStatus { error: "the bucket is full".to_owned(), ..current.clone() };
    assert_refused(checks::check_deltas(&failing, 5_000), "the bucket is full");
    let with_gap = v1::DeltaStatus { gaps: vec!["users".to_owned()], ..current };
    assert_refused(checks::check_deltas(&with_gap, 5_000), "users have a gap");
}

#[test]
fn a_promotion_needs_a_majority_of_each_shard_and_a_right_clock() {
    let replicas = (1..=3).map(|id| testing::voter(id, id)).collect();
    let shard = v1::Shard { id: 4, replicas, ..Default::default() };
    let map = testing::records([shard].into_iter(), 3).map;
    checks::check_majorities(&map, &[1, 2].into()).unwrap();
    assert_refused(checks::check_majorities(&map, &[1].into()), "s4 of the standby");
    assert_eq!(checks::clock_wait(7_000, 5_000).unwrap().as_secs(), 2);
    assert_refused(checks::clock_wait(9_000, 5_000), "is 4 s behind");
}

#[test]
fn a_recovered_standby_only_aborts() {
    let mut world = World::promoting();
    world.all.map.losses = Some(v1::Losses { nodes: vec![2], ..Default::default() });
    world.follow(FENCE, ATTEMPT).expect("no shard has lost writes");
    world.all.map.losses = Some(v1::Losses { lost_before: at(6_000), ..Default::default() });
    assert_refused(world.follow(11, ATTEMPT), "in a recovery");
    assert_refused(world.open(9_000), "in a recovery");
    roles::abort(&world.all.map, &mut world.record, ATTEMPT).unwrap();
}

#[test]
fn an_aborted_attempt_is_never_decided() {
    let mut world = World::promoting();
    roles::abort(&world.all.map, &mut world.record, ATTEMPT).unwrap();
    assert_refused(follow::check_follower(&world.all.map, &world.record, FENCE), "aborted");
    assert_refused(world.follow(11, ATTEMPT), "aborted");
    world.follow(12, 0).unwrap();
    assert_refused(world.decide(at(5_000), false), "no promotion");
}

#[test]
fn a_primary_retires_and_reopens_for_one_attempt_only() {
    assert_refused(World::new(ClusterRole::Standby).retire(ATTEMPT, 3), "not a primary");
    assert_refused(World::new(ClusterRole::Standby).reopen(ATTEMPT), "not a primary");
    let mut world = World::new(ClusterRole::Primary);
    assert_refused(world.retire(ATTEMPT, 2), "map has changed");
    world.retire(ATTEMPT, 3).unwrap();
    world.retire(ATTEMPT, 2).expect("a retry");
    assert_eq!(world.all.map.role(), ClusterRole::Retired);
    assert_refused(world.retire(78, 3), "another promotion");
    assert_refused(world.reopen(78), "another promotion");
    assert_eq!(check_keyspaces_kept(&[], &world.all.map).unwrap_err().reason, Reason::NoQuorum);
    check_keyspaces_kept(&world.all.map.keyspaces, &world.all.map).unwrap();
    world.reopen(ATTEMPT).unwrap();
    assert_eq!(world.all.map.role(), ClusterRole::Primary);
    assert_refused(roles::confirm(&mut world.record, ATTEMPT, 5), "aborted");
    assert_refused(world.retire(ATTEMPT, 3), "aborted");
}

#[test]
fn a_primary_with_a_successor_never_reopens() {
    let mut world = World::new(ClusterRole::Primary);
    world.retire(ATTEMPT, 3).unwrap();
    roles::confirm(&mut world.record, ATTEMPT, 5).unwrap();
    roles::supersede(&mut world.all.map, &mut world.record, "west");
    assert_eq!(world.record.retirement.as_ref().unwrap().final_version, 5);
    assert_refused(world.reopen(ATTEMPT), "for good");
    roles::supersede(&mut world.all.map, &mut world.record, "north");
    assert_refused(world.retire(ATTEMPT, 3), "north has taken over");
}

#[test]
fn a_standby_is_behind_after_a_minute_or_without_a_base() {
    let record = World::promoting().record;
    assert_eq!(watch::behind(&record, 65_000), None);
    let detail = watch::behind(&record, 65_001).unwrap().detail;
    assert_eq!(detail, "the standby lacks the last minute, and no follower reports");
    assert!(watch::behind(&StandbyRecord::default(), 0).is_some());
}

#[test]
fn a_cluster_with_several_rings_has_no_standby() {
    let mut standby = World::new(ClusterRole::Standby);
    let (cluster_id, ring) = ("east".to_owned(), "default".to_owned());
    let step = v1::FollowStep { cluster_id, hash_seed: 7, ring, ..Default::default() };
    let followed = follow::follow(&mut standby.all.map, &mut standby.record, FENCE, &step);
    assert_refused(followed, "covers only ring default");

    let (mut primary, mut promoting) = (World::new(ClusterRole::Primary), World::promoting());
    for world in [&mut primary, &mut promoting] {
        world.all.map.rings.push(v1::Ring { id: 5, name: "us".to_owned(), ..Default::default() });
    }
    assert_refused(primary.retire(ATTEMPT, 3), "has several rings");
    promoting.decide(0, true).unwrap();
    assert_refused(promoting.open(9_000), "has several rings");
}

#[test]
fn with_several_rings_only_nodes_near_the_meta_group_hold_requests() {
    let mut map = testing::records([0, 1].into_iter().map(testing::shard), 3).map;
    let are_far = |map: &v1::ShardMap| {
        let map = ShardMap::from_proto(map).unwrap();
        [1, 2].map(|node| gate::is_far_from_meta(&map, NodeId(node)))
    };
    assert_eq!(are_far(&map), [false, false]);
    add_ring(&mut map);
    assert_eq!(are_far(&map), [false, true]);
}
