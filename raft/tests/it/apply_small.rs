//! Tests touches, puts that keep the expiry, increments with bounds, gets and notes, in writes and
//! in prepares.

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{CurrentValue, Outcome, Reply};
use coracle_raft::command::{
    Cause, Change, Command, Condition, Lifetime, Operation, TimestampedCommand,
};

use crate::apply_harness::{
    KEYSPACE, START_MS, TestGroup, applied_version, counter, operation, put, put_for, request, when,
};
use crate::transaction_world::World;

fn write(group: &mut TestGroup, operations: Vec<Operation>) -> Reply {
    group.write(request(group.id(1, group.index), operations))
}

fn touch(key: &str, ttl_ms: u64) -> Operation {
    operation(key, Change::Touch { lifetime: Lifetime::Ttl(ttl_ms) })
}

fn put_keeping(key: &str, value: &'static str, ttl_ms: u64) -> Operation {
    operation(key, Change::PutKeepTtl { value: value.into(), lifetime: Lifetime::Ttl(ttl_ms) })
}

fn add(key: &str, by: i64) -> Operation {
    operation(key, Change::IncrementWithin { by, lifetime: Lifetime::Ttl(100), min: 0, max: 5 })
}

/// Returns whether the write was applied, and the key's state in an operation's result.
fn found(reply: &Reply, index: usize) -> (bool, Option<CurrentValue>) {
    match &reply.outcome {
        Outcome::Applied { results, .. } => (true, results[index].current.clone()),
        Outcome::ConditionFailed { results } => (false, results[index].current.clone()),
        other => panic!("{other:?}"),
    }
}

fn expires_after(group: &TestGroup, key: &str, ms: u64) -> bool {
    let end = (START_MS + ms) << 16;
    group.read_at(key, end - 1).is_some() && group.read_at(key, end).is_none()
}

#[test]
fn each_has_its_bytes_and_size() {
    let all = vec![
        when(Condition::IfPresent, touch("a", 1)),
        put_keeping("b", "v", 2),
        add("c", -3),
        operation("d", Change::Get),
        operation("e", Change::Note("n".into())),
    ];
    let write = request(TestGroup::fresh(Bounds::DEFAULT).id(1, 1), all);
    let size = write.size();
    let entry =
        TimestampedCommand { timestamp: 1, ceiling: 2, command: Command::Writes(vec![write]) };
    let bytes = entry.encode();
    let golden = b"\0\0\0\x01a\x04\x08\0\0\0\0\0\0\0\x01\
        \0\0\0\x01b\0\x09\0\0\0\0\0\0\0\x02\0\0\0\x01v\
        \0\0\0\x01c\0\x0a\xff\xff\xff\xff\xff\xff\xff\xfd\0\0\0\0\0\0\0\x64\
        \0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x05\
        \0\0\0\x01d\0\x0b\
        \0\0\0\x01e\0\x0c\0\0\0\x01n";
    assert!(bytes.ends_with(golden), "{bytes:?}");
    assert_eq!(bytes.len(), 1 + 1 + 8 + 8 + 4 + size);
    assert_eq!(TimestampedCommand::decode(&bytes), Ok(entry));
}

#[test]
fn a_note_becomes_the_result_only_if_its_write_is_applied() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let id = group.id(1, 1);
    let mut send = |condition, text: &'static str| {
        let note = operation("a", Change::Note(text.into()));
        let reply = group.write(request(id, vec![when(condition, put("a", text)), note]));
        let Outcome::Noted { note, .. } = reply.outcome else { return None };
        Some((note, reply.duplicate))
    };
    assert_eq!(send(Condition::IfPresent, "1"), None);
    assert_eq!(send(Condition::IfAbsent, "2"), Some(("2".into(), false)));
    assert_eq!(send(Condition::IfPresent, "3"), Some(("2".into(), true)));
}

#[test]
fn touch_changes_only_the_expiry_and_a_keeping_put_only_the_value() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    assert_eq!(found(&write(&mut group, vec![put("b", "1"), touch("a", 50)]), 1), (false, None));
    assert_eq!(group.read("b"), None);
    write(&mut group, vec![put_keeping("a", "1", 100)]);
    write(&mut group, vec![when(Condition::IfPresent, put_keeping("a", "2", 900))]);
    assert!(expires_after(&group, "a", 100));
    write(&mut group, vec![touch("a", 200)]);
    assert!(expires_after(&group, "a", 200));
    assert_eq!(group.read("a"), Some(Bytes::from("2")));
    group.now_ms += 200;
    for late in [touch("a", 0), when(Condition::IfPresent, put("a", "3"))] {
        assert_eq!(found(&write(&mut group, vec![late]), 0), (false, None));
    }
}

#[test]
fn an_absolute_expiry_that_has_passed_deletes_its_key() {
    let until = |value: &'static str, ms| {
        let lifetime = Lifetime::new(0, START_MS + ms);
        operation("a", Change::Put { value: value.into(), lifetime })
    };
    let mut group = TestGroup::new(Bounds::DEFAULT);
    group.now_ms += 10;
    write(&mut group, vec![until("1", 11)]);
    assert!(expires_after(&group, "a", 11));
    let version = applied_version(&write(&mut group, vec![until("2", 10)]));
    let stored = group.store.overlay().get_at(KEYSPACE, b"a", version).expect("a healthy disk");
    assert!(stored.is_some_and(|stored| stored.version == version && stored.tombstone));
    assert_eq!(counter(&write(&mut group, vec![until("4", 9), add("a", 1)])), Some(1));
}

#[test]
fn a_sum_out_of_bounds_fails_the_whole_write() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    assert_eq!(found(&write(&mut group, vec![add("n", -1)]), 0), (false, None));
    assert_eq!(counter(&write(&mut group, vec![add("n", 4)])), Some(4));
    let (applied, current) = found(&write(&mut group, vec![add("n", 1), add("n", 1)]), 1);
    assert_eq!((applied, current.and_then(|it| it.value)), (false, Some(Bytes::from("4"))));
    group.now_ms += 10;
    assert_eq!(counter(&write(&mut group, vec![add("n", -4)])), Some(0));
    assert!(expires_after(&group, "n", 100));
}

#[test]
fn a_retry_gets_the_replaced_value_while_the_history_has_it() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let version = applied_version(&write(&mut group, vec![put("a", "secret")]));
    let get = operation("a", Change::Get);
    let take = request(group.id(2, 1), vec![operation("a", Change::Delete), get]);
    let entry = |value| (true, Some(CurrentValue { version, expires_at: 0, value }));
    assert_eq!(found(&group.write(take.clone()), 1), entry(Some(Bytes::from("secret"))));
    write(&mut group, vec![put("a", "later")]);
    assert_eq!(found(&group.write(take.clone()), 1), entry(Some(Bytes::from("secret"))));
    let blind = request(take.id, vec![put("a", "x"), put("a", "x")]);
    assert_eq!(found(&group.write(blind), 1), entry(None), "a reused id reads nothing");
    group.now_ms += 120_000;
    write(&mut group, vec![put("b", "1")]);
    assert_eq!(found(&group.write(take), 1), entry(None));
    assert_eq!(group.read("a"), Some(Bytes::from("later")));
}

#[test]
fn a_prepare_holds_only_until_the_key_expires() {
    for operation in [touch("1/0", 900), put_keeping("1/0", "2", 0), add("1/0", 1)] {
        let mut world = World::new();
        world.split(1);
        world.write(vec![put_for("1/0", "1", 100)]);
        let batch = world.batch(vec![vec![put("0/0", "1")], vec![operation]]);
        let vote = world.prepare(&batch, 1);
        assert!(vote.is_ok(), "{vote:?}");
        world.now_ms += 100;
        let refusal = world.commit(&batch, vec![vote]).expect_err("the key has expired");
        assert_eq!(refusal.cause, Cause::Late);
    }
}
