//! Tests the bytes and bounds of an index's steps, and indexes in running groups. `index_model` has
//! the rules of apply.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::index::{Index, hidden_keyspace};
use coracle_proto::v1;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::command::{
    Change, Command, IndexSet, IndexStep, KeyHashing, Operation, Settings, TimestampedCommand,
};
use coracle_raft::group::{Group, INDEX_STEP_KEYS, IndexProgress};
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::NodeId;
use coracle_storage::state::{KeyRange, Kind, key};

use crate::apply_harness::{KEYSPACE, TestGroup, operation, put, request};
use crate::apply_store::Store;
use crate::cluster::SHARD;
use crate::learners::soon;
use crate::ring_harness::{CHILD, Ring};

/// The rule and the seed of `ring_harness`.
const HASHING: KeyHashing = KeyHashing { rule: EntityRule::Whole, hash_seed: 7 };

pub(crate) fn definition(id: u32, fields: &[&str]) -> v1::Index {
    let fields = fields.iter().map(|field| (*field).to_owned()).collect();
    v1::Index { id, name: "i".to_owned(), fields, r#match: String::new() }
}

/// Returns settings with the shortest history.
pub(crate) fn settings_for(hashing: KeyHashing, revision: u64, all: &[v1::Index]) -> Settings {
    let parse = |it| Index::parse(it, hashing.rule).expect("a valid definition");
    let set = IndexSet { hashing, indexes: all.iter().map(parse).collect() };
    let indexes = (!all.is_empty()).then_some(set);
    Settings { keyspace: KEYSPACE, history_ms: 0, revision, change_log_off: false, indexes }
}

pub(crate) fn settings(revision: u64, all: &[v1::Index]) -> Settings {
    settings_for(HASHING, revision, all)
}

/// Returns the step that a leader with this store would propose.
pub(crate) fn next_step(store: &Store, id: u32, keys_max: u32) -> Option<IndexStep> {
    let (state, mut overlay) = (store.state(), store.overlay());
    let reader = overlay.reader().expect("a healthy disk");
    let step = state.indexes.next_step((reader.view(), state.clock), (KEYSPACE, id), keys_max);
    step.expect("a healthy disk")
}

/// Takes all steps that a leader's indexes need.
pub(crate) async fn step_to_the_end(leader: &Group) {
    for fill in leader.indexes() {
        while step(leader, fill.id).await != IndexProgress::Done {}
    }
}

async fn step(leader: &Group, id: u32) -> IndexProgress {
    leader.step_index(KEYSPACE, id, 8, soon()).await.expect("the replica leads")
}

fn write(group: &mut TestGroup, operations: Vec<Operation>) {
    group.write(request(group.id(1, group.index), operations));
}

/// Takes all steps of the index 1, and returns the keys that each has read.
fn keys_of_steps(group: &mut TestGroup) -> Vec<u64> {
    let keys_read = |group: &TestGroup| -> u64 {
        group.store.state().indexes.fills().iter().map(|fill| fill.keys_read).sum()
    };
    let mut counts = Vec::new();
    while let Some(step) = next_step(&group.store, 1, u32::MAX) {
        let before = keys_read(group);
        group.entry(Command::IndexStep(step));
        counts.push(keys_read(group) - before);
    }
    counts
}

#[test]
fn golden_bytes_of_definitions_steps_and_their_record() {
    let body = |command: Command| {
        let entry = TimestampedCommand { timestamp: 1, ceiling: 2, command };
        let bytes = entry.encode();
        assert!(bytes.len() <= entry.command.size());
        assert_eq!(TimestampedCommand::decode(&bytes), Ok(entry));
        (bytes[1], bytes[18..].to_vec())
    };
    let index = v1::Index { r#match: "*".to_owned(), ..definition(1, &["$.a"]) };
    let (one, hashing) = (&b"\0\0\0\x01"[..], &b"\x01\0\0\0\0\0\0\0\0\0\0\0\x07"[..]);
    let stored = &b"\0\0\0\x01i\0\0\0\x01\0\0\0\x03$.a\0\0\0\x01*"[..];
    let defining = Command::Settings(vec![settings(3, &[index])]);
    let revision = b"\0\0\0\0\0\0\0\x03";
    let expected = [one, one, &[0; 8], revision, &[0, 1], hashing, one, one, stored].concat();
    assert_eq!(body(defining.clone()), (21, expected));
    let (start, end) = (Bytes::from("a"), Bytes::new());
    let step = IndexStep { keyspace: 1, index: 2, clears: true, start, end, limit: 3 };
    let expected = b"\0\0\0\x01\0\0\0\x02\x01\0\0\0\x01a\0\0\0\0\0\0\0\x03".to_vec();
    assert_eq!(body(Command::IndexStep(step)), (22, expected));

    let mut group = TestGroup::new(Bounds::DEFAULT);
    let has_record = |group: &TestGroup, state: &[&[u8]]| {
        let expected = [&[1], one, hashing, one, one, &state.concat(), &[0; 8]].concat();
        assert_eq!(group.store.raw()[&key::indexes(KEYSPACE)[..]], expected);
    };
    group.entry(defining);
    for phase in [1, 2] {
        has_record(&group, &[&[1], stored, &[phase], &[0; 4]]);
        let step = next_step(&group.store, 1, 1).expect("it is not filled");
        group.entry(Command::IndexStep(step));
    }
    has_record(&group, &[&[1], stored, &[3], &group.store.state().clock.to_be_bytes()]);
    group.entry(Command::Settings(vec![settings(4, &[])]));
    has_record(&group, &[&[0], &[1], &[0; 4]]);
}

#[test]
fn a_step_is_bounded_by_keys_bytes_and_dead_keys() {
    let (most, large) = (u64::from(INDEX_STEP_KEYS), "x".repeat(600 << 10));
    for (keys, value, deleted, expected) in [
        (most + 5, "{}", 0, vec![0, most, 5]),
        (3, &large[..], 0, vec![0, 2, 1]),
        (5, &large[..], 4, vec![0, 0, 0, 1]),
    ] {
        let mut group = TestGroup::new(Bounds::DEFAULT);
        write(&mut group, (0..keys).map(|n| put(&n.to_string(), value)).collect());
        for number in 0..deleted {
            write(&mut group, vec![operation(&number.to_string(), Change::Delete)]);
        }
        group.entry(Command::Settings(vec![settings(1, &[definition(1, &["$.a"])])]));
        assert_eq!(keys_of_steps(&mut group), expected);
    }
}

#[test]
fn a_deleted_keyspace_drops_its_indexes_for_good() {
    let (mut group, indexes) = (TestGroup::new(Bounds::DEFAULT), [definition(1, &["key[0]"])]);
    write(&mut group, vec![put("a", "1")]);
    group.entry(Command::Settings(vec![settings(1, &indexes)]));
    assert_eq!(keys_of_steps(&mut group), [0, 1]);
    group.entry(Command::Settings(vec![settings(REVISION_DELETED, &indexes)]));
    assert_eq!(keys_of_steps(&mut group), [0]);
    group.now_ms += 10_000;
    group.entry(Command::Settings(vec![settings(2, &indexes)]));
    group.store.compact();
    let counts = [Kind::Indexes, Kind::Data].map(|kind| group.store.count(kind));
    assert_eq!(counts, [0, 1], "only the key is left, and its entry had its history");
}

async fn live_entries(group: Arc<Group>) -> usize {
    let count = |view: &ReadView| {
        let all = view.reader.scan(hidden_keyspace(KEYSPACE), KeyRange::all(), false, view.clock);
        all.expect("readable").count()
    };
    group.read(soon(), count).await.expect("the replica leads")
}

#[tokio::test(start_paused = true)]
async fn entries_follow_their_keys_through_a_split_in_mid_fill_and_a_merge() {
    let ring = Ring::new().await;
    ring.fill(0..40).await;
    let leader = ring.leading(SHARD).await;
    let (bytes, defining) = (leader.keyspace_bytes(KEYSPACE).await, [definition(1, &["key[0]"])]);
    leader.update_settings(vec![settings(1, &defining)]).await.expect("the replica leads");
    for _ in 0..3 {
        assert_eq!(step(&leader, 1).await, IndexProgress::Stepped);
    }
    assert!(leader.keyspace_bytes(KEYSPACE).await > bytes, "entries count towards a quota");
    drop(leader);
    ring.split().await;
    ring.fill(40..50).await;
    let mut keys_read = 0;
    for shard in [SHARD, CHILD] {
        let leader = ring.leading(shard).await;
        step_to_the_end(&leader).await;
        keys_read += leader.indexes()[0].keys_read;
    }
    assert_eq!(keys_read, 50, "each key is read once");
    ring.agree((1..=3).map(NodeId)).await;
    ring.merge().await;
    ring.agree_on(&[SHARD], (1..=3).map(NodeId)).await;
    let leader = ring.leading(SHARD).await;
    assert!(leader.indexes()[0].filled_at.is_some());
    assert_eq!(live_entries(leader).await, 50);
}
