//! Tests what apply writes to the change log, and that splits, merges, crashes and snapshots lose
//! and double nothing.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::sync::atomic::Ordering;

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::change_log::{ChangePage, ChangeQuery, ChangesError, read_changes};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{
    Change, Command, Condition, DeleteRange, NO_FENCE, Settings, TimestampedCommand, Write,
};
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::state::{Kind, change_records};
use coracle_storage_env::Failpoint;

use crate::apply_harness::{
    KEYSPACE, START_MS, TestGroup, applied_version, increment, operation, put, request, when,
};
use crate::apply_store::{Payload, Store};
use crate::cluster::SHARD;
use crate::learners::{FOURTH, soon, until};
use crate::ring_harness::{AT, CHILD, Ring, position, rules};
use crate::split::stop_at;

const FORMAT_KEY: &[u8] = b"\x01\x01";
const START_KEY: &[u8] = b"\x01\x10";
const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns each logged change as `key@counter`.
fn logged(store: &Store, keyspace: u32) -> Vec<String> {
    let mut overlay = store.overlay();
    let reader = overlay.reader().expect("a healthy disk");
    let records = change_records(reader.view(), keyspace, 0, u64::MAX).expect("a healthy disk");
    let changes = records.flat_map(|record| record.expect("a valid record"));
    let changes = changes.map(|change| change.expect("a valid record"));
    changes.map(|(version, key)| format!("{}@{}", key.escape_ascii(), version & 0xffff)).collect()
}

#[test]
fn golden_start_changes_the_format_once() {
    let entry = TimestampedCommand { timestamp: 1, ceiling: 2, command: Command::StartLog };
    assert_eq!(hex(&entry.encode()), "010d00000000000000010000000000000002");

    let mut group = TestGroup::new(Bounds::DEFAULT);
    let before = applied_version(&group.write(request(group.id(1, 1), vec![put("a", "v")])));
    let raw = group.store.raw();
    assert!(!raw.contains_key(FORMAT_KEY) && !raw.contains_key(START_KEY));
    assert_eq!(group.store.count(Kind::Change), 0);
    for sequence in [2, 3] {
        group.now_ms += 1;
        assert!(group.entry(Command::StartLog).is_empty());
        group.write(request(group.id(1, sequence), vec![put("b", "v")]));
    }
    let raw = group.store.raw();
    assert_eq!(hex(&raw[FORMAT_KEY]), "00000002");
    assert_eq!(hex(&raw[START_KEY]), format!("01{before:016x}"));
    assert_eq!(logged(&group.store, KEYSPACE), ["b@0", "b@0"]);
}

#[test]
fn a_keyspace_whose_log_is_off_gets_no_records() {
    let switch = |revision, change_log_off| {
        Command::Settings(vec![Settings {
            keyspace: KEYSPACE,
            history_ms: 60_000,
            revision,
            change_log_off,
            indexes: None,
        }])
    };
    let kind = |command| TimestampedCommand { timestamp: 1, ceiling: 2, command }.encode()[1];
    assert_eq!((kind(switch(1, false)), kind(switch(1, true))), (4, 15));

    let mut group = TestGroup::new(Bounds::DEFAULT);
    group.entry(Command::StartLog);
    group.entry(switch(1, true));
    group.write(Write { keyspace: 2, ..request(group.id(1, 1), vec![put("other", "v")]) });
    let unlogged = applied_version(&group.write(request(group.id(1, 2), vec![put("a", "v")])));
    assert_eq!((logged(&group.store, KEYSPACE).len(), logged(&group.store, 2).len()), (0, 1));
    assert_eq!(group.store.state().history.unlogged_upto(KEYSPACE), unlogged);

    group.entry(switch(2, false));
    group.now_ms += 1;
    group.write(request(group.id(1, 3), vec![put("b", "v")]));
    assert_eq!(logged(&group.store, KEYSPACE), ["b@0"]);
    let history = group.store.state().history;
    assert_eq!((history.unlogged_upto(KEYSPACE), history.unlogged_upto(2)), (unlogged, 0));
}

#[test]
fn meta_group_has_no_log() {
    let mut meta = TestGroup::fresh(Bounds::DEFAULT);
    meta.entry(Command::InitDescriptor(Descriptor { shard: 0, ring: 0, arc: None, epoch: 1 }));
    meta.entry(Command::StartLog);
    assert_eq!(meta.store.state().change_log_from(), None);
}

#[test]
fn exactly_the_written_keys_are_logged_however_entries_are_batched() {
    let group = TestGroup::new(Bounds::DEFAULT);
    let write = |sequence, operations| request(group.id(1, sequence), operations);
    let range =
        DeleteRange { end: Bytes::new(), limit: 9, fence: NO_FENCE, atomic: false, hashing: None };
    let commands = [
        Command::InitDescriptor(Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 1 }),
        Command::StartLog,
        Command::Writes(vec![
            write(1, vec![put("b", "1"), put("a", "text"), increment("b", 1)]),
            write(2, vec![put("failed", "v"), when(Condition::IfAbsent, put("a", "v"))]),
            Write { keyspace: 2, ..write(3, vec![put("other", "v")]) },
            write(4, vec![operation("absent", Change::Delete), operation("a", Change::Check)]),
            write(5, vec![put("invalid", "v"), increment("a", 1)]),
        ]),
        Command::Writes(vec![write(1, vec![put("repeated", "v")])]),
        Command::Writes(vec![write(6, vec![operation("a", Change::DeleteRange(range))])]),
    ];
    let entry = |(index, command): (u64, Command)| {
        let timestamp = START_MS << 16;
        let entry = TimestampedCommand { timestamp, ceiling: timestamp, command };
        (1, index, Payload::Command(entry.encode()))
    };
    let log: Vec<_> = (1..).zip(commands).map(entry).collect();
    let (mut together, mut apart) = (Store::new(Bounds::DEFAULT), Store::new(Bounds::DEFAULT));
    together.apply(&log).expect("valid entries");
    for entry in log.chunks(1) {
        apart.apply(entry).expect("a valid entry");
    }
    assert_eq!(logged(&together, KEYSPACE), ["a@0", "b@0", "absent@3", "a@5", "b@5"]);
    assert_eq!(logged(&together, 2), ["other@2"]);
    assert_eq!(together.count(Kind::Change), 3, "one record per entry and keyspace");
    assert_eq!(together.raw(), apart.raw());
}

/// A change's version and key, and whether it is a put.
type Listed = (u64, Bytes, bool);

/// Returns a ring with one unlogged write. A group has its descriptor only by its first write.
async fn described_ring() -> Ring {
    let ring = Ring::new().await;
    ring.put("before", "v").await;
    ring
}

async fn start(ring: &Ring, shard: ShardId) -> u64 {
    let group = ring.leading(shard).await;
    group.start_change_log().await.expect("the replica leads");
    group.change_log_from().expect("the log has started")
}

fn page(view: &ReadView, arc: (u64, u64), after: u64) -> Result<ChangePage, ChangesError> {
    let query = ChangeQuery { keyspace: KEYSPACE, arc, after, ..ChangeQuery::default() };
    read_changes(view, &query, &|keyspace: u32, key: &[u8]| rules().position(keyspace, key))
}

async fn read(
    ring: &Ring,
    shard: ShardId,
    arc: (u64, u64),
    after: u64,
) -> Result<ChangePage, ChangesError> {
    let read = move |view: &ReadView| page(view, arc, after);
    ring.leading(shard).await.read(soon(), read).await.expect("the replica leads")
}

/// Puts keys on both sides of the ring's middle, and deletes some again.
async fn change_keys(ring: &Ring, written: &mut Vec<Listed>) {
    for n in 0..10 {
        let key = format!("k{n}");
        written.push((applied_version(&ring.put(&key, "v").await.1), key.clone().into(), true));
        if n % 3 == 0 {
            let (_, reply) = ring.write(&ring.request(&key, Change::Delete)).await;
            written.push((applied_version(&reply), key.into(), false));
        }
    }
    written.sort();
}

fn listed(page: ChangePage) -> Vec<Listed> {
    page.changes.into_iter().map(|it| (it.version, it.key, it.entry.is_some())).collect()
}

/// Asserts that a node's replica has format 2, and a log that starts at `from` and lists exactly
/// the written changes of its arc.
async fn expect_log(ring: &Ring, node: NodeId, shard: ShardId, from: u64, written: &[Listed]) {
    let leader = ring.leading(shard).await;
    let index = leader.read(soon(), |view: &ReadView| view.position.index).await;
    let index = index.expect("the replica leads");
    let descriptor = leader.descriptor().expect("described");
    let arc = descriptor.arc.expect("a data shard");
    let look = move |view: &ReadView| {
        let format = view.reader.view().get(FORMAT_KEY).expect("a healthy disk");
        (format, view.change_log_from, page(view, arc, from).map(listed))
    };
    let found = ring.caught_up(node, shard).await.read_local(index, soon(), look).await;
    let mut owned = written.to_vec();
    owned.retain(|(_, key, _)| descriptor.owns(KEYSPACE, position(&String::from_utf8_lossy(key))));
    let expected = (Some(Bytes::from_static(&[0, 0, 0, 2])), Some(from), Ok(owned));
    assert_eq!(found.expect("the replica runs"), expected, "{shard} on {node}");
}

#[tokio::test(start_paused = true)]
async fn split_and_merge_keep_each_change_once() {
    let (ring, mut written) = (described_ring().await, Vec::new());
    assert_eq!(read(&ring, SHARD, (0, 0), 0).await, Err(ChangesError::NotStarted));
    let from = start(&ring, SHARD).await;
    change_keys(&ring, &mut written).await;
    ring.split().await;
    change_keys(&ring, &mut written).await;

    let is_lower = |(_, key, _): &Listed| position(&String::from_utf8_lossy(key)) < AT;
    let (lower, upper): (Vec<Listed>, Vec<Listed>) = written.iter().cloned().partition(is_lower);
    assert!(!lower.is_empty() && !upper.is_empty());
    let parent = read(&ring, SHARD, (0, 0), from).await.expect("the parent keeps its log");
    assert_eq!((parent.end, listed(parent)), (AT, lower));
    assert_eq!(read(&ring, CHILD, (AT, 0), from).await.map(listed), Ok(upper));
    assert_eq!(read(&ring, SHARD, (AT, 0), from).await, Err(ChangesError::Moved));

    ring.merge().await;
    change_keys(&ring, &mut written).await;
    assert_eq!(read(&ring, SHARD, (0, 0), from).await.map(listed), Ok(written));
}

async fn switch_log(ring: &Ring, shard: ShardId, revision: u64, change_log_off: bool) {
    let settings = Settings {
        keyspace: KEYSPACE,
        history_ms: 600_000,
        revision,
        change_log_off,
        indexes: None,
    };
    ring.leading(shard).await.update_settings(vec![settings]).await.expect("the replica leads");
}

#[tokio::test(start_paused = true)]
async fn both_halves_of_a_split_keep_a_log_off_and_remember_its_gap() {
    let (ring, mut unlogged) = (described_ring().await, Vec::new());
    let from = start(&ring, SHARD).await;
    switch_log(&ring, SHARD, 1, true).await;
    ring.split().await;
    change_keys(&ring, &mut unlogged).await;
    for (shard, arc) in [(SHARD, (0, AT)), (CHILD, (AT, 0))] {
        let is_owned = |key: &[u8]| (position(&String::from_utf8_lossy(key)) < AT) == (arc.0 == 0);
        let last = unlogged.iter().rfind(|(_, key, _)| is_owned(key)).expect("a key on each").0;
        switch_log(&ring, shard, 2, false).await;
        let gone = read(&ring, shard, arc, from).await;
        let Err(ChangesError::Gone { oldest }) = gone else { panic!("{shard}: {gone:?}") };
        assert!(oldest >= last, "{shard}");
        assert_eq!(read(&ring, shard, arc, oldest).await.map(listed), Ok(Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn merge_with_a_shard_without_a_log_needs_a_new_start() {
    let ring = described_ring().await;
    ring.split().await;
    let first = start(&ring, SHARD).await;
    change_keys(&ring, &mut Vec::new()).await;
    ring.merge().await;
    assert_eq!(read(&ring, SHARD, (0, 0), first).await, Err(ChangesError::NotStarted));
    let oldest = start(&ring, SHARD).await;
    assert_eq!(read(&ring, SHARD, (0, 0), first).await, Err(ChangesError::Gone { oldest }));
    assert_eq!(read(&ring, SHARD, (0, 0), oldest).await.map(listed), Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn child_prepared_before_the_start_has_the_log_even_after_a_crash() {
    let (mut ring, mut written) = (described_ring().await, Vec::new());
    ring.prepare_children().await;
    // These changes reach the prepared stores only through the backlog.
    let from = start(&ring, SHARD).await;
    change_keys(&ring, &mut written).await;
    ring.split().await;
    for crashes in [false, true] {
        if crashes {
            for node in VOTERS {
                ring.cluster.stop(node).await;
            }
            for node in VOTERS {
                ring.cluster.restart(node, 2).await;
            }
        }
        change_keys(&ring, &mut written).await;
        for node in VOTERS {
            expect_log(&ring, node, SHARD, from, &written).await;
            expect_log(&ring, node, CHILD, from, &written).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn merged_log_survives_a_crash_after_the_ingest_and_travels_in_a_snapshot() {
    let (mut ring, mut written) = (described_ring().await, Vec::new());
    let from = start(&ring, SHARD).await;
    change_keys(&ring, &mut written).await;
    ring.split().await;
    change_keys(&ring, &mut written).await;

    let led = ring.leading(SHARD).await.status().leader;
    let crashed = VOTERS.into_iter().find(|node| led != Some(*node)).expect("three nodes");
    let (failpoint, reached) = stop_at(Failpoint::NeighbourIngested);
    ring.cluster.nodes[&crashed].set_failpoint(failpoint);
    tokio::select! {
        () = ring.merge() => panic!("the merge ended without {crashed}"),
        () = until("the neighbour is ingested", || reached.load(Ordering::SeqCst)) => {}
    }
    ring.cluster.stop(crashed).await;
    ring.cluster.restart(crashed, 2).await;
    ring.merge().await;

    // A new replica has no neighbour to absorb, so it cannot replay the entries.
    let snapshots = ring.cluster.net.snapshots.load(Ordering::SeqCst);
    drop(ring.cluster.make_learner().await);
    ring.cluster.add_learner().await;
    ring.caught_up(FOURTH, SHARD).await;
    assert!(ring.cluster.net.snapshots.load(Ordering::SeqCst) > snapshots);
    change_keys(&ring, &mut written).await;
    for node in VOTERS.into_iter().chain([FOURTH]) {
        expect_log(&ring, node, SHARD, from, &written).await;
    }
}
