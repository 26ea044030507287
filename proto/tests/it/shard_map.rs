//! Tests that valid maps locate every key, invalid ones get specific errors, and none panics.

use coracle_proto::reason::{Reason, metadata};
use coracle_proto::ring::{Position, TilingError, equal_arcs};
use coracle_proto::shard_map::*;
use coracle_proto::{entity::EntityRule, layout, rings, v1};
use proptest::prelude::*;

fn replica(id: u64, node: u64) -> v1::Replica {
    v1::Replica { id, node, role: v1::ReplicaRole::Voter.into(), ..Default::default() }
}

/// Builds shard `id` on nodes 1 to 3.
fn shard(id: u64, start: u64, end: u64) -> v1::Shard {
    v1::Shard {
        id,
        start,
        end,
        epoch: 1,
        replicas: (1..=3).map(|node| replica(id * 3 + node, node)).collect(),
        leader_node: 0,
        leader_term: 0,
        forming: id == 2,
        ring: 0,
    }
}

fn keyspace(id: u32, name: &str, rule: EntityRule) -> v1::Keyspace {
    v1::Keyspace {
        id,
        name: name.to_owned(),
        entity_rule: Some(rule.into()),
        history_ms: 60_000,
        revision: 2,
        fence: if id == 2 { 123 } else { 0 },
        retries_from_ms: 77,
        readable_from: 88,
        change_log_off: id == 2,
        // A field of a newer version must not make the map unusable.
        indexes: vec![v1::Index { id: 2, fields: vec!["newer".into()], ..Default::default() }],
        ring: 0,
    }
}

fn map(shards: u32) -> v1::ShardMap {
    let arcs = equal_arcs(shards).into_iter().zip(1..);
    let on_ring = arcs.map(|(arc, id)| shard(id, arc.start().0, arc.end()));
    v1::ShardMap {
        rings: Vec::new(),
        round_trip_ms: 0,
        has_deltas: false,
        has_default_shards: false,
        cluster_id: "c1".into(),
        hash_seed: 12_626_974,
        epoch: 5,
        shards: [shard(0, 0, 0)].into_iter().chain(on_ring).collect(),
        nodes: (1..=3)
            .map(|id| v1::Node {
                id,
                address: format!("n{id}:7400"),
                state: v1::NodeState::Active.into(),
                join_nonce: id + 70,
                weight: 1_500,
                ..Default::default()
            })
            .collect(),
        keyspaces: vec![
            keyspace(0, "system", EntityRule::Whole),
            keyspace(1, "default", EntityRule::Whole),
            keyspace(2, "users", EntityRule::Delimiter(b'/')),
        ],
        losses: None,
        server_time_ms: 99,
        read_replicas: vec![v1::ReadReplicas { zone: "a".into(), learners: 2 }],
        replicas: 5,
        new_shards_from: 9,
        continues: "c0".into(),
        active_version: 7,
        role: 0,
        standby_of: String::new(),
    }
}

fn checked(map: &v1::ShardMap) -> ShardMap {
    ShardMap::from_proto(map).expect("a valid map")
}

#[test]
fn keys_are_located() {
    let map = checked(&map(16));
    assert_eq!(map.default_ring().locate(Position(0)).id, ShardId(1));
    assert_eq!(map.default_ring().locate(Position(u64::MAX)).id, ShardId(16));
    assert_eq!(map.default_ring().locate(Position(0x1000_0000_0000_0000)).id, ShardId(2));
    assert_eq!(map.default_ring().locate(Position(0x0fff_ffff_ffff_ffff)).id, ShardId(1));

    // The README's vector for this seed, keyspace and entity: af5a….
    let default = map.keyspace("").expect("the default keyspace");
    assert_eq!(map.locate_key(default, b"user:42/").id, ShardId(0xa + 1));
    let users = map.keyspace("users").expect("in the map");
    assert_eq!(map.position_of(users, b"u/1"), map.position_of(users, b"u/2"));
    assert_ne!(map.position_of(default, b"u/1"), map.position_of(default, b"u/2"));
    let system = map.keyspace("system").expect("in the map");
    assert_eq!(map.locate_key(system, b"node/1").id, META_SHARD);
}

#[test]
fn parts_are_found() {
    let map = checked(&map(4));
    assert_eq!(map.shard(META_SHARD).expect("meta").arc, None);
    assert_eq!(map.shard(ShardId(4)).expect("last").id, ShardId(4));
    assert_eq!(map.shard(ShardId(5)), None);
    assert_eq!(map.node(NodeId(3)).expect("node").address, "n3:7400");
    assert_eq!(map.node(NodeId(4)), None);
    assert_eq!(map.keyspace("default").expect("name").id, DEFAULT_KEYSPACE);
    assert_eq!(map.keyspace_by_id(KeyspaceId(2)).expect("id").name, "users");
    assert_eq!(map.keyspace("nope"), None);
    assert_eq!((map.data_shards().len(), map.all_shards().count()), (4, 5));
    assert_eq!(map.data_shards()[0].voters().count(), 3);
    assert_eq!(map.data_shards()[0].replica_on(NodeId(2)).expect("there").id, ReplicaId(5));
}

#[test]
fn a_request_may_name_a_fence() {
    let map = checked(&map(1));
    let found = |name: &str| map.requested_keyspace(name).map(|(it, fence)| (it.id.0, fence));
    assert_eq!([found("users"), found("users@5")], [Some((2, 0)), Some((2, 5))]);
    assert_eq!(found(&fenced_name("default", u64::MAX)), Some((1, u64::MAX)));
    assert_eq!([found(""), found(&fenced_name("default", 0))], [Some((1, 0)); 2]);
    assert_eq!(found("orders@5"), None);
    for fence in ["", "0", "05", "+5", "5@5", "x", "18446744073709551616"] {
        let name = format!("users@{fence}");
        assert_eq!((split_fence(&name), found(&name)), ((name.as_str(), 0), None));
    }
    assert_eq!(split_fence("@5"), ("@5", 0));
    assert_eq!(map.keyspace("users@123"), None, "only data requests have a fence");
    let is_closed = |name| map.keyspace(name).expect("in the map").is_closed();
    assert!(is_closed("users") && !is_closed("default"));
}

#[test]
fn a_map_names_the_cluster_that_it_continues() {
    assert_eq!(checked(&map(1)).continues(), Some("c0"));
    assert_eq!(checked(&v1::ShardMap { continues: String::new(), ..map(1) }).continues(), None);
}

#[test]
fn map_distinguishes_merged_from_newer_shards() {
    let map = checked(&map(4));
    let at = map.shard(ShardId(4)).expect("last").epoch.0;
    let covers = |shard, epoch| map.covers(ShardId(shard), epoch);
    assert!(covers(4, at) && covers(4, at - 1) && !covers(4, at + 1));
    assert!(covers(8, at + 1), "a merged shard is covered at any epoch");
    assert!(!covers(9, 1), "the shard may be newer than the map");
}

#[test]
fn order_on_the_wire_does_not_matter() {
    let given = map(7);
    let mut shuffled = given.clone();
    shuffled.shards.reverse();
    shuffled.keyspaces.reverse();
    shuffled.nodes.reverse();
    assert_eq!(checked(&shuffled), checked(&given));
    assert_eq!(checked(&shuffled).to_proto(), given);
}

#[test]
fn bad_maps_are_refused_by_name() {
    type Change = fn(&mut v1::ShardMap);
    let cases: [(&str, Change); 21] = [
        ("cluster id is", |map| map.cluster_id.clear()),
        ("no arc covers position 4000000000000000", |map| drop(map.shards.remove(2))),
        ("no arc covers position c000000000000000", |map| drop(map.shards.pop())),
        ("two arcs cover", |map| map.shards[2].start -= 1),
        ("no arc covers position 4000000000000000", |map| map.shards[2].start += 1),
        ("arc is empty or wraps", |map| map.shards[2].end = 5),
        ("meta group is missing", |map| drop(map.shards.remove(0))),
        ("meta group has no arc", |map| map.shards[0].end = 9),
        ("duplicate shard id", |map| map.shards[2].id = 1),
        ("duplicate replica id", |map| map.shards[2].replicas[0].id = 4),
        ("two of its replicas", |map| map.shards[2].replicas[0].node = 2),
        ("no id or no node", |map| map.shards[2].replicas[0].id = 0),
        ("no id or no node", |map| map.shards[2].replicas[0].node = 0),
        ("no known role", |map| map.shards[2].replicas[0].role = 9),
        ("no voter", |map| map.shards[2].replicas.clear()),
        ("node 2: duplicate", |map| map.nodes[0].id = 2),
        ("node 0: ids start", |map| map.nodes[0].id = 0),
        ("duplicate id or name", |map| map.keyspaces.push(keyspace(3, "users", EntityRule::Whole))),
        ("reserved ids", |map| map.keyspaces[1].name = "system".into()),
        ("keyspace name has 0x55", |map| map.keyspaces[2].name = "Users".into()),
        ("entity rule is missing", |map| map.keyspaces[2].entity_rule = None),
    ];
    for (expected, change) in cases {
        let mut map = map(4);
        change(&mut map);
        let error = match ShardMap::from_proto(&map) {
            Err(error) => error.to_string(),
            Ok(_) => panic!("accepted: {expected}"),
        };
        assert!(error.contains(expected), "{error:?} does not contain {expected:?}");
    }
}

#[test]
fn a_full_map_refuses_a_keyspace_with_the_next_step() {
    let mut full = map(4);
    full.keyspaces.truncate(2);
    full.keyspaces.extend((2..1_002).map(|id| keyspace(id, &format!("k{id}"), EntityRule::Whole)));
    assert_eq!(ShardMap::check_room_for_keyspaces(&full, 0), Ok(()));
    let fault = ShardMap::check_room_for_keyspaces(&full, 1).unwrap_err();
    assert_eq!(fault.reason, Reason::TooLarge);
    assert_eq!(
        fault.message,
        "the cluster would have 1001 keyspaces besides default, the limit is 1000: remove unused \
         ones with coracle keyspace delete NAME"
    );
    full.keyspaces[2].name = Keyspace::deleted_name(KeyspaceId(2));
    let fault = ShardMap::check_room_for_keyspaces(&full, 1).unwrap_err();
    assert!(fault.message.contains("deleted ones are gone (1 left)"), "{fault}");
}

/// Clients of the first release reject a whole map that exceeds one of these limits.
#[test]
fn count_limits_match_the_first_release_and_bind_only_writers() {
    type Fill = fn(&mut v1::ShardMap, u64);
    let cases: [(&str, u64, Fill); 5] = [
        ("shards", 4_097, |given, count| given.shards = map(count as u32 - 1).shards),
        ("nodes", 1_000, |map, count| {
            let node = map.nodes[0].clone();
            map.nodes = (1..=count).map(|id| v1::Node { id, ..node.clone() }).collect();
        }),
        ("keyspaces", 1_002, |map, count| {
            let more = 2..count as u32;
            map.keyspaces.truncate(2);
            let named = more.map(|id| keyspace(id, &format!("k{id}"), EntityRule::Whole));
            map.keyspaces.extend(named);
        }),
        ("replicas of a shard", 32, |map, count| {
            map.shards[1].replicas = (1..=count).map(|id| replica(id + 90, id)).collect();
        }),
        ("settings of read replicas", 8, |map, count| {
            map.read_replicas = vec![Default::default(); count as usize];
        }),
    ];
    for (what, max, fill) in cases {
        let mut full = map(4);
        fill(&mut full, max);
        assert_eq!(ShardMap::check_new(&full), Ok(()), "{max} {what}");
        fill(&mut full, max + 1);
        let beyond = ShardMapError::TooMany { what, max: max as usize, got: max as usize + 1 };
        assert_eq!(ShardMap::check_new(&full), Err(beyond));
        assert!(ShardMap::from_proto(&full).is_ok() && ShardMap::for_client(&full).is_ok());
    }
}

#[test]
fn old_client_skips_unknown_parts() {
    let mut newer = map(4);
    newer.keyspaces[2].entity_rule = Some(v1::EntityRule { kind: None });
    newer.keyspaces.push(keyspace(3, "Über", EntityRule::Whole));
    newer.keyspaces.push(keyspace(4, "orders", EntityRule::Whole));
    newer.shards[1].replicas[0].role = 9;
    for replica in &mut newer.shards[2].replicas {
        replica.role = 9;
    }
    (newer.shards[2].leader_node, newer.shards[2].leader_term) = (1, 3);
    ShardMap::from_proto(&newer).expect_err("nodes would drop the unknown parts on write");
    let read = ShardMap::for_client(&newer).expect("a map");
    assert!(read.keyspace("users").is_none() && read.is_newer("users") && read.is_newer("Über"));
    assert!(read.keyspace("orders").is_some() && !read.is_newer("orders"));
    let [first, second] = &read.data_shards()[..2] else { panic!("four shards") };
    assert_eq!((first.replicas.len(), first.voters().count()), (3, 2));
    assert_eq!((second.voters().count(), second.leader), (0, Some(NodeId(1))), "hint is kept");
    // A map that is invalid in every version is still rejected.
    newer.shards.pop();
    ShardMap::for_client(&newer).expect_err("a gap");
}

#[test]
fn incomplete_maps_are_rejected() {
    let mut renamed = map(1);
    renamed.keyspaces[2].id = 0;
    renamed.keyspaces.remove(0);
    assert!(ShardMap::from_proto(&renamed).is_err(), "id 0 under another name");
    let empty = v1::ShardMap { cluster_id: "c".into(), ..Default::default() };
    assert!(ShardMap::from_proto(&empty).is_err());
    let mut no_arcs = map(1);
    no_arcs.shards.truncate(1);
    let gap = ShardMapError::Tiling(TilingError::Gap(Position(0)));
    assert_eq!(ShardMap::from_proto(&no_arcs), Err(gap));
}

#[test]
fn states_of_a_newer_version_are_no_error() {
    let mut map = map(1);
    map.nodes[0].state = 77;
    assert_eq!(checked(&map).node(NodeId(1)).expect("node").state, NodeState::Unspecified);
}

#[test]
fn the_higher_term_leads() {
    let mut map = checked(&map(2));
    let id = ShardId(2);
    let leader = |map: &ShardMap| map.shard(id).map(|shard| (shard.leader, shard.leader_term));
    assert_eq!(leader(&map), Some((None, 0)));
    assert!(map.learn_leader(id, NodeId(1), 4));
    assert!(!map.learn_leader(id, NodeId(2), 4), "one leader per term");
    assert!(!map.learn_leader(id, NodeId(2), 3), "older");
    assert!(!map.learn_leader(id, NodeId(9), 8), "no replica there");
    assert!(!map.learn_leader(ShardId(9), NodeId(1), 8), "no such shard");
    assert_eq!(leader(&map), Some((Some(NodeId(1)), 4)));
    assert!(map.learn_leader(id, NodeId(2), 5));
    assert!(map.learn_leader(META_SHARD, NodeId(3), 1));
    assert_eq!(map.meta().leader, Some(NodeId(3)));
    assert_eq!(checked(&map.to_proto()), map);
}

#[test]
fn merging_keeps_the_newer_map_and_the_newer_leaders() {
    let old = map(2);
    let mut new = map(4);
    new.epoch = 6;
    new.server_time_ms = 50;
    let (mut old, mut new) = (checked(&old), checked(&new));
    old.learn_leader(ShardId(1), NodeId(1), 7);
    new.learn_leader(ShardId(1), NodeId(2), 3);
    new.learn_leader(ShardId(3), NodeId(3), 2);

    for (mut into, other, changes) in [(old.clone(), new.clone(), true), (new, old.clone(), true)] {
        assert_eq!(into.merge(other.clone()), Ok(changes));
        assert_eq!((into.epoch(), into.data_shards().len()), (Epoch(6), 4));
        assert_eq!(into.shard(ShardId(1)).expect("there").leader, Some(NodeId(1)));
        assert_eq!(into.shard(ShardId(3)).expect("there").leader, Some(NodeId(3)));
        assert_eq!(into.server_time_ms(), 99);
        assert_eq!(into.merge(other), Ok(false), "nothing new the second time");
    }

    // A leader whose replica has left is not carried over.
    let mut moved = map(2);
    moved.epoch = 7;
    moved.shards[1].replicas.remove(0);
    assert_eq!(old.merge(checked(&moved)), Ok(true));
    assert_eq!(old.shard(ShardId(1)).expect("there").leader, None);

    let mut foreign = map(2);
    foreign.cluster_id = "c2".into();
    let before = old.clone();
    assert!(matches!(old.merge(checked(&foreign)), Err(ShardMapError::Cluster { .. })));
    assert_eq!(old, before);
}

#[test]
fn restored_keyspace_refuses_only_versions_from_before_its_opening() {
    let restored = Keyspace::from_proto(&keyspace(3, "users", EntityRule::Whole)).unwrap();
    for version in [0, 88, u64::MAX] {
        restored.check_version(version).unwrap();
    }
    for version in [1, 87] {
        let fault = restored.check_version(version).unwrap_err();
        assert_eq!(fault.reason, Reason::VersionGone);
        assert_eq!(fault.number(metadata::OLDEST_VERSION), Some(88));
    }
    Keyspace { readable_from: 0, ..restored }.check_version(1).unwrap();
}

proptest! {
    #[test]
    fn the_located_shard_holds_the_position(
        mut cuts in prop::collection::btree_set(1_u64.., 0..40),
        probes in prop::collection::vec(any::<u64>(), 20),
    ) {
        cuts.insert(0);
        let starts: Vec<u64> = cuts.iter().copied().collect();
        let mut given = map(1);
        given.shards.truncate(1);
        for (at, start) in starts.iter().enumerate() {
            let end = starts.get(at + 1).copied().unwrap_or(0);
            given.shards.push(shard(at as u64 + 1, *start, end));
        }
        let map = checked(&given);
        let edges = starts.iter().flat_map(|start| [*start, start.wrapping_sub(1)]);
        for probe in probes.into_iter().chain(edges).map(Position) {
            prop_assert!(map.default_ring().locate(probe).contains(DEFAULT_RING_ID, probe));
            let holding = map.all_shards().filter(|shard| shard.contains(DEFAULT_RING_ID, probe)).count();
            prop_assert_eq!(holding, 1);
        }
        prop_assert_eq!(map.to_proto(), given);
    }

    /// Small numbers make ids collide and arcs touch. Every accepted map must support lookups.
    #[test]
    fn no_map_panics(
        shards in prop::collection::vec(
            (0..4_u64, 0..4_u64, 0..4_u64, prop::collection::vec((0..9_u64, 0..4_u64, 0..4), 0..4)),
            0..5,
        ),
        probe: u64,
    ) {
        let shards = shards.into_iter().map(|(id, start, end, replicas)| {
            let replicas = replicas.into_iter().map(|(id, node, role)| {
                let (joining, becomes_voter) = (id % 2 == 0, id % 4 == 0);
                let (replaces, goes) = (if becomes_voter { id + 100 } else { 0 }, id % 3 == 0);
                v1::Replica { id, node, role, joining, becomes_voter, replaces, goes }
            });
            v1::Shard { replicas: replicas.collect(), ..shard(id, start, end) }
        });
        let given = v1::ShardMap { shards: shards.collect(), ..map(1) };
        if let Ok(map) = ShardMap::from_proto(&given) {
            prop_assert!(map.default_ring().locate(Position(probe)).contains(DEFAULT_RING_ID, Position(probe)));
        }
    }
}

#[test]
fn map_of_the_first_release_is_at_the_floor() {
    assert_eq!(checked(&map(1)).active_version(), 7);
    assert_eq!(checked(&v1::ShardMap { active_version: 0, ..map(1) }).active_version(), 6);
}

/// Returns a map with four shards in `default` at fra, and two in the ring `us` at iad.
fn two_rings() -> v1::ShardMap {
    let mut wire = map(4);
    let home = |region: &str| {
        vec![v1::RegionReplicas { region: region.to_owned(), voters: 3, read_replicas: 0 }]
    };
    wire.nodes.iter_mut().for_each(|node| node.region = "fra".to_owned());
    wire.nodes.extend((4..=6).map(|id| v1::Node {
        id,
        region: "iad".into(),
        ..Default::default()
    }));
    layout::set(&mut wire, rings::DEFAULT, home("fra"));
    wire.rings.push(v1::Ring {
        id: 7,
        name: "us".into(),
        regions: home("iad"),
        ..Default::default()
    });
    for (arc, id) in equal_arcs(2).into_iter().zip(7..) {
        let mut abroad = v1::Shard { ring: 7, ..shard(id, arc.start().0, arc.end()) };
        abroad.replicas.iter_mut().for_each(|replica| replica.node += 3);
        wire.shards.push(abroad);
    }
    wire.keyspaces.push(v1::Keyspace { ring: 7, ..keyspace(3, "queues-us", EntityRule::Whole) });
    wire
}

#[test]
fn key_is_located_in_the_ring_of_its_keyspace() {
    let map = checked(&two_rings());
    let (users, queues) = (map.keyspace("users").unwrap(), map.keyspace("queues-us").unwrap());
    for key in 0..=u8::MAX {
        assert_eq!(map.locate_key(users, &[key]).ring, DEFAULT_RING_ID);
        assert_eq!(map.locate_key(queues, &[key]).ring, RingId(7));
    }
    let us = map.ring_named("us").unwrap();
    assert_eq!((us.queues(), map.default_ring().queues()), (Some(queues), None));
    assert_eq!(us.nodes().map(|node| node.id.0).collect::<Vec<_>>(), [4, 5, 6]);
    assert_eq!(map.ring(RingId(8)).locate(Position(0)).id, META_SHARD);
    assert_eq!(map.to_proto(), two_rings());
}

#[test]
fn each_ring_must_be_tiled_and_known() {
    let changes: [fn(&mut v1::ShardMap); 6] = [
        |map| drop(map.shards.pop()),
        |map| drop(map.rings.pop()),
        |map| map.keyspaces[3].ring = 8,
        |map| map.keyspaces[1].ring = 7,
        |map| map.shards[0].ring = 7,
        |map| map.rings[1].name = "default".to_owned(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut wire = two_rings();
        change(&mut wire);
        assert!(ShardMap::from_proto(&wire).is_err(), "change {number}");
    }
}

#[test]
fn loss_concerns_only_the_keyspaces_of_its_ring() {
    let mut wire = two_rings();
    wire.losses = Some(v1::Losses { lost_before: 500, ..Default::default() });
    wire.rings[1].lost_before = 900;
    let map = checked(&wire);
    let lost_before = |name| map.keyspace(name).unwrap().lost_before;
    assert_eq!((lost_before("users"), lost_before("queues-us")), (500, 900));
}

#[test]
fn caller_that_knows_no_rings_gets_only_default() {
    let mut wire = two_rings();
    rings::keep_default(&mut wire);
    let map = checked(&wire);
    assert!(!map.has_rings() && map.keyspace("queues-us").is_none());
    assert_eq!((map.data_shards().len(), map.nodes().count()), (4, 3));
}

#[test]
fn delta_adds_changes_and_removes_a_ring_without_touching_another() {
    let (mut alone, mut moved) = (two_rings(), two_rings());
    rings::keep_default(&mut alone);
    moved.shards[5].epoch += 1;
    let mut sender = MarkedMap::new(checked(&alone).into());
    let mut receiver = checked(&alone);
    for (mut wire, epoch) in [two_rings(), moved, alone].into_iter().zip(6..) {
        wire.epoch = epoch;
        sender = sender.next(checked(&wire).into());
        let delta = sender.since_epoch(epoch - 1).unwrap();
        assert!(delta.changed.as_ref().unwrap().shards.iter().all(|shard| shard.ring == 7));
        receiver = receiver.apply(&delta).unwrap().unwrap();
        assert_eq!(receiver.to_proto(), wire);
    }
}
