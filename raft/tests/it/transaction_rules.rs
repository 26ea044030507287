//! Tests each rule of the steps' apply with a fixed sequence, under the checks of
//! `transaction_world`, and shows that the mutant of each rule fails one of them or of `lock_waits`.

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_raft::apply::Outcome;
use coracle_raft::command::{
    Action, Cause, Change, Command, Condition, DeleteRange, KeyHashing, Lifetime, Operation,
    Refusal, Step, StepOutcome, TimestampedCommand, Vote, Write,
};
use coracle_raft::locks::{LOCKS_MAX, PROVISIONAL_BYTES_MAX};
use coracle_storage::state::{MetaName, key};
use coracle_storage_env::Mutant;

use crate::apply_harness::{KEYSPACE, operation, put, put_for, when};
use crate::transaction_world::{MUTANT, SPAN_MS, Shard, World, delete_entity, entity, range_check};

/// Returns two shards, of which the first has only entity 0.
pub(crate) fn two_shards() -> World {
    let mut world = World::new();
    world.split(1);
    world
}

/// Returns a batch that writes the home 0 and has this operation on a participant.
pub(crate) fn batch_with(world: &mut World, operation: Operation) -> Vec<Write> {
    world.batch(vec![vec![put("0/0", "1")], vec![operation]])
}

pub(crate) fn check(key: &str, condition: Condition) -> Operation {
    when(condition, operation(key, Change::Check))
}

fn cause<T>(result: Result<T, Refusal>) -> Option<Cause> {
    result.err().map(|refusal| refusal.cause)
}

#[test]
fn a_write_lock_keeps_out_everything_on_its_entity() {
    let mut world = two_shards();
    let batch = batch_with(&mut world, put_for("1/0", "1", 50));
    let vote = world.prepare(&batch, 1);
    let version = |vote: &Vote| vote.as_ref().expect("unlocked").version;
    assert_eq!(version(&world.prepare(&batch, 1)), version(&vote), "a repeat");
    let locked = Outcome::Locked { entity: entity(1) };
    assert_eq!(world.write(vec![put("1/1", "2")]), locked);
    assert_eq!(world.write(vec![check("1/1", Condition::IfAbsent)]), locked);
    assert_eq!(world.write(vec![delete_entity(1)]), locked);
    let other = batch_with(&mut world, put("1/1", "3"));
    assert_eq!(cause(world.prepare(&other, 1)), Some(Cause::Locked));
    let at_home = world.batch(vec![vec![put("1/1", "4")]]);
    assert_eq!(cause(world.run(&at_home)), Some(Cause::Locked));
    assert!(matches!(world.write(vec![put("2/0", "5")]), Outcome::Applied { .. }));
    world.now_ms += 1_000;
    world.commit(&batch, vec![vote]).expect("in time");
    world.check();
}

#[test]
fn a_check_lock_is_shared_until_a_key_expires() {
    let mut world = two_shards();
    world.write(vec![put_for("1/0", "7", 100)]);
    let is_seven = || check("1/0", Condition::IfValue(Bytes::from("7")));
    let (first, second) = (batch_with(&mut world, is_seven()), batch_with(&mut world, is_seven()));
    let votes = [world.prepare(&first, 1), world.prepare(&second, 1)];
    assert!(votes.iter().all(Result::is_ok));
    let locked = Outcome::Locked { entity: entity(1) };
    assert_eq!(world.write(vec![put("1/0", "8")]), locked);
    world.now_ms += 100;
    assert_eq!(world.write(vec![check("1/0", Condition::IfAbsent)]), locked);
    assert_eq!(cause(world.commit(&second, vec![votes[1].clone()])), Some(Cause::Late));
    // The home's next leader has a slower clock, but its group clock has passed the deadline.
    world.now_ms -= 50;
    assert_eq!(cause(world.commit(&first, vec![votes[0].clone()])), Some(Cause::Late));
    world.check();
}

#[test]
fn a_commit_follows_its_prepares_although_the_home_has_a_slower_clock() {
    let mut world = two_shards();
    let batch = batch_with(&mut world, put("1/0", "1"));
    world.now_ms += 50;
    let vote = world.prepare(&batch, 1);
    let prepared = vote.as_ref().expect("unlocked").version;
    world.now_ms -= 50;
    assert!(world.commit(&batch, vec![vote]).expect("in time").version > prepared);
    world.check();
}

#[test]
fn no_commit_follows_an_inquiry() {
    let mut world = two_shards();
    let batch = batch_with(&mut world, put("1/0", "1"));
    let vote = world.prepare(&batch, 1);
    let lock = world.locks().remove(0);
    assert_eq!(lock.deadline, lock.version + (SPAN_MS << 16));
    let ending = world.inquire(&lock, 0);
    world.send(ending);
    assert_eq!(cause(world.commit(&batch, vec![vote])), Some(Cause::Late));
    world.check();
}

#[test]
fn a_failure_is_the_result_of_its_id() {
    let mut world = two_shards();
    let batch = batch_with(&mut world, put("1/0", "1"));
    let vote = world.prepare(&batch, 1);
    let refusal = Refusal { entity: entity(1), version: 0, cause: Cause::Other("why".into()) };
    assert_eq!(world.commit(&batch, vec![Err(refusal.clone())]), Err(refusal.clone()));
    assert_eq!(world.commit(&batch, vec![vote]), Err(refusal));
    let as_write = world.send(Step { write: batch[0].clone(), action: Action::Write });
    assert!(matches!(as_write, Outcome::Invalid { .. }), "{as_write:?}");
    world.check();
}

#[test]
fn a_late_prepare_is_never_resolved() {
    let mut world = two_shards();
    let batch = batch_with(
        &mut world,
        operation("1/0", Change::IncrementKeepTtl { by: 1, lifetime: Lifetime::FOREVER }),
    );
    world.run(&batch).expect("no conflict");
    let record = world.records().remove(0);
    let resolve = record.resolves().next().expect("one participant");
    world.send(resolve.clone());
    world.prepare(&batch, 1).expect("unlocked");
    world.send(resolve);
    let lock = world.locks().pop().expect("the late prepare's lock");
    let ending = world.inquire(&lock, 0);
    assert_eq!(ending.action, Action::Discard { prepared: lock.version });
    world.check();
}

#[test]
fn locks_and_records_follow_splits_and_merges() {
    let mut world = World::new();
    let parts = ["2/0", "0/0", "3/0"].map(|key| vec![put(key, "1")]);
    let batch = world.batch(parts.into());
    world.run(&batch).expect("no conflict");
    world.split(1);
    assert_eq!((world.locks().len(), world.records().len()), (2, 1));
    let lock = world.locks().remove(0);
    assert!(matches!(world.inquire(&lock, 0).action, Action::Resolve { .. }));
    world.merge(0);
    assert_eq!((world.locks().len(), world.records().len()), (2, 1));
    let Shard { store, state } = &world.shards[0];
    assert_eq!(store.state().locks(), state.locks(), "a restart loses nothing");
    assert_eq!(store.raw()[&key::meta(MetaName::FORMAT)[..]][..], [0, 0, 0, 3]);
    let hash = store.hash();
    let record = world.records().remove(0);
    world.send(Step::at(lock.entity, lock.id, Action::Discard { prepared: 0 }));
    assert_eq!(world.shards[0].store.hash(), hash, "another version names another lock");
    world.finish(&record);
    world.check();
}

fn count(key: &str) -> Operation {
    operation(key, Change::IncrementKeepTtl { by: 1, lifetime: Lifetime::FOREVER })
}

#[test]
fn a_commit_within_a_shard_writes_all_entities_or_none() {
    let mut world = World::new();
    let parts =
        vec![vec![put("0/0", "1"), count("0/1")], vec![put_for("1/0", "2", 50), count("1/1")]];
    let batch = world.batch(parts);
    let committed = world.commit_at_once(&batch).expect("unlocked").expect("no condition");
    assert_eq!(committed.counters, [(1, 1), (3, 1)]);
    assert!(world.locks().is_empty() && world.records().is_empty());
    let is_absent = || vec![check("1/0", Condition::IfAbsent)];
    let batch = world.batch(vec![vec![count("0/1")], is_absent(), vec![count("2/0")]]);
    let refusal = world.commit_at_once(&batch).expect("unlocked").expect_err("the key is live");
    assert!(refusal.entity == entity(1) && matches!(refusal.cause, Cause::Conditions(_)));
    world.now_ms += 50;
    assert_eq!(world.commit_at_once(&batch), Ok(Err(refusal)), "the stored result");
    let batch = world.batch(vec![vec![count("0/1")], is_absent()]);
    world.commit_at_once(&batch).expect("unlocked").expect("the key has expired");
    let batch = batch_with(&mut world, delete_entity(1));
    assert!(matches!(*world.commit_at_once(&batch).unwrap_err(), Outcome::Invalid { .. }));
    world.check();
}

#[test]
fn a_commit_within_a_shard_needs_every_entity_in_the_arc() {
    let mut world = two_shards();
    let batch = batch_with(&mut world, count("1/0"));
    assert!(matches!(*world.commit_at_once(&batch).unwrap_err(), Outcome::StaleRoute { .. }));
    let committed = world.run(&batch).expect("the refusal has stored nothing");
    world.merge(0);
    assert_eq!(world.commit_at_once(&batch), Ok(Ok(committed)), "a delayed attempt");
    world.check();
}

#[test]
fn a_commit_within_a_shard_waits_for_the_lock_on_any_entity() {
    let mut world = World::new();
    let holder = batch_with(&mut world, count("1/0"));
    let vote = world.prepare(&holder, 1);
    let locked = Err(Box::new(Outcome::Locked { entity: entity(1) }));
    let batches = [["2/0", "1/0"], ["1/0", "2/0"]]
        .map(|keys| world.batch(keys.map(|key| vec![count(key)]).into()));
    for batch in batches.iter().chain([&holder]) {
        assert_eq!(world.commit_at_once(batch), locked);
    }
    world.commit(&holder, vec![vote]).expect("in time");
    let record = world.records().remove(0);
    world.finish(&record);
    for batch in &batches {
        world.commit_at_once(batch).expect("unlocked").expect("no condition");
    }
    world.check();
}

#[test]
fn a_commit_within_a_shard_keeps_its_result_when_its_entities_part() {
    // The home stays with the parent, or moves to the child.
    for keys in [["0/0", "1/0"], ["1/0", "0/0"]] {
        let mut world = World::new();
        let batch = world.batch(keys.map(|key| vec![count(key)]).into());
        let decision = world.commit_at_once(&batch).expect("unlocked");
        assert!(decision.is_ok());
        world.split(1);
        assert_eq!(world.commit_at_once(&batch), Ok(decision.clone()));
        assert_eq!(world.run(&batch), decision, "a retry in two phases");
        let lock = world.locks().remove(0);
        assert_eq!(world.inquire(&lock, 0).action, Action::Discard { prepared: lock.version });
        world.merge(0);
        assert_eq!(world.commit_at_once(&batch), Ok(decision));
        world.check();
    }
}

#[test]
fn golden_bytes_of_a_commit_within_a_shard_and_its_decision() {
    let mut world = World::new();
    let batch = world.batch(vec![vec![operation("0/0", Change::Delete)], vec![count("1/0")]]);
    let numbers = |all: &[u64]| all.iter().flat_map(|it| it.to_be_bytes()).collect::<Vec<u8>>();
    let at = |position| [&KEYSPACE.to_be_bytes()[..], &numbers(&[position])[..]].concat();
    let action = Action::commit_with(batch[1..].to_vec());
    let (step, id) = (Step { write: batch[0].clone(), action }, batch[0].id);
    let head = [vec![1], numbers(&[1, id.sequence, id.created_ms, 0]), at(0), numbers(&[0])];
    let home = b"\0\0\0\x01\0\0\0\x030/0\0\x02\x07\0\0\0\0\0\0\0\x01".to_vec();
    let other = [at(1), b"\0\0\0\x01\0\0\0\x031/0\0\x06".to_vec(), numbers(&[1, 0])];
    assert_eq!(step.encode(), [head.concat(), home, other.concat()].concat());
    let entry =
        TimestampedCommand { timestamp: 1, ceiling: 1, command: Command::Steps(vec![step]) };
    assert_eq!(entry.encode().len(), entry.command.size());

    let committed = world.commit_at_once(&batch).expect("unlocked").expect("no condition");
    let index = committed.others_at.expect("it has written another entity").index;
    let counters = [vec![0, 0, 0, 1, 0, 0, 0, 1], numbers(&[1]), vec![0; 4]].concat();
    let bytes =
        [vec![1, 2, 2], numbers(&[committed.version]), counters, numbers(&[1, 1, 1, index])];
    assert_eq!(StepOutcome::Decided(Ok(committed)).encode(), bytes.concat());
}

#[test]
fn a_range_check_notices_new_replaced_and_missing_keys() {
    let mut world = two_shards();
    let Outcome::Applied { version, .. } = world.write(vec![put("1/0", "1")]) else {
        panic!("an unlocked entity")
    };
    let holds = |world: &mut World, keys| {
        let batch = world.batch(vec![vec![range_check(1, keys, version)]]);
        world.run(&batch).is_ok()
    };
    assert_eq!([0, 1, 2].map(|keys| holds(&mut world, keys)), [false, true, false]);
    world.write(vec![operation("1/0", Change::Delete), put("1/1", "2")]);
    assert!(!holds(&mut world, 1));
    assert!(matches!(world.write(vec![range_check(1, 1, u64::MAX)]), Outcome::Invalid { .. }));
    world.check();
}

#[test]
fn a_range_across_entities_meets_only_the_locks_that_concern_it() {
    let mut world = World::new();
    let hashing = KeyHashing { rule: EntityRule::Whole, hash_seed: 7 };
    world.write(vec![put("2/0", "1")]);
    let mut batch = batch_with(&mut world, put("1/0", "1"));
    let prepared = world.prepare(&batch, 1).expect("unlocked").version;
    batch[1].position = hashing.position(KEYSPACE, b"2/0");
    batch[1].operations = vec![operation("2/0", Change::Check)];
    world.prepare(&batch, 1).expect("unlocked");
    let mut locked = |position, fence| {
        let mut deletion = delete_entity(position);
        let Change::DeleteRange(range) = deletion.change else { unreachable!("a delete-range") };
        let range = DeleteRange { fence, atomic: false, hashing: Some(hashing), ..range };
        deletion.change = Change::DeleteRange(range);
        matches!(world.write(vec![deletion]), Outcome::Locked { .. })
    };
    assert!(locked(1, prepared + 1), "a key may yet appear at the fence");
    assert!(!locked(1, prepared));
    assert!(locked(2, prepared), "a checked key");
    assert!(!locked(3, prepared + 1));
}

#[test]
fn golden_bytes_of_a_step_its_lock_and_its_record() {
    let mut world = World::new();
    let batch = batch_with(&mut world, put_for("1/0", "7", 9));
    let committed = world.run(&batch).expect("no conflict");
    let (id, prepared) = (batch[0].id, &committed.participants[0]);
    let numbers = |all: &[u64]| all.iter().flat_map(|it| it.to_be_bytes()).collect::<Vec<u8>>();
    let at = |position| [&KEYSPACE.to_be_bytes()[..], &numbers(&[position])[..]].concat();
    let (id_bytes, one) = (numbers(&[1, id.sequence, id.created_ms, 0]), vec![0, 0, 0, 1]);
    let (p, c) = (numbers(&[prepared.version]), numbers(&[committed.version]));

    let step = world.records()[0].resolves().next().expect("one participant");
    let head = [vec![1], id_bytes.clone(), at(1), numbers(&[0])].concat();
    assert_eq!(step.encode(), [head, vec![0, 0, 0, 0, 3], p.clone(), c.clone()].concat());

    let raw = world.shards[0].store.raw();
    let record = &raw[&key::transaction(KEYSPACE, 0, [1, id.sequence, id.created_ms])[..]];
    assert_eq!(*record, [vec![1], id_bytes.clone(), at(0), c, one, at(1), p.clone()].concat());

    let content = b"\0\0\0\x031/0\0\x01\0\0\0\0\0\0\0\x09\0\0\0\x017";
    let checksum = crc32fast::hash(content).to_be_bytes().to_vec();
    let writes = b"\0\0\0\0\0\0\0\x01\0\0\0\x031/0\x01\0\0\0\x017\0\0\0\0\0\0\0\0\x09".to_vec();
    let times = numbers(&[prepared.deadline, u64::MAX]);
    let lock = [vec![1], at(1), p, id_bytes, at(0), times, checksum, writes].concat();
    assert_eq!(raw[&key::lock(KEYSPACE, 1, prepared.version)[..]], lock);
}

#[test]
fn provisional_writes_are_limited() {
    let mut world = World::new();
    let value = Bytes::from(vec![b'1'; PROVISIONAL_BYTES_MAX]);
    let large = batch_with(
        &mut world,
        operation("1/0", Change::Put { value, lifetime: Lifetime::FOREVER }),
    );
    assert_eq!(cause(world.prepare(&large, 1)), Some(Cause::Overloaded));
    world.check();
}

#[test]
fn locks_are_limited() {
    let mut world = World::new();
    let (held, next) =
        (batch_with(&mut world, put("1/0", "1")), batch_with(&mut world, put("2/0", "1")));
    let vote = world.prepare(&held, 1).expect("unlocked");
    let action = Action::Prepare { home: entity(0), span_ms: SPAN_MS, members: Vec::new() };
    let at =
        |position| Step { write: Write { position, ..held[1].clone() }, action: action.clone() };
    world.fill(&(10..).take(LOCKS_MAX - 1).map(at).collect::<Vec<_>>());
    assert_eq!(world.locks().len(), 10_000);
    assert_eq!(cause(world.prepare(&next, 1)), Some(Cause::Overloaded));
    assert_eq!(world.prepare(&held, 1).expect("a repeat needs no room").version, vote.version);
    world.send(Step::at(entity(1), held[1].id, Action::Discard { prepared: vote.version }));
    assert_eq!(cause(world.prepare(&next, 1)), None);
}

#[test]
fn records_are_limited() {
    let mut world = World::new();
    let refused = batch_with(&mut world, put("1/0", "1"));
    let votes = vec![world.prepare(&refused, 1)];
    let commit = |_| Step {
        write: world.batch(vec![vec![check("3/0", Condition::IfAbsent)]]).remove(0),
        action: Action::commit(votes.clone()),
    };
    let commits: Vec<Step> = (0..LOCKS_MAX).map(commit).collect();
    world.fill(&commits);
    assert_eq!(world.records().len(), 10_000);
    assert_eq!(cause(world.commit(&refused, votes)), Some(Cause::Overloaded));
    let alone = world.batch(vec![vec![put("0/1", "1")]]);
    assert_eq!(cause(world.run(&alone)), None, "one entity needs no record");
    world.send(Step::at(entity(3), commits[0].write.id, Action::Forget));
    let next = batch_with(&mut world, put("2/0", "1"));
    assert_eq!(cause(world.run(&next)), None);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a mutant is enabled for a whole process")]
fn each_mutant_fails_a_rule() {
    // Release builds have no mutants.
    for mutant in Mutant::OF_STEPS.iter().filter(|_| cfg!(debug_assertions)) {
        let output = std::process::Command::new(std::env::current_exe().expect("the test binary"))
            .args(["transaction_rules::", "round_rules::", "lock_waits::"])
            .args(["--skip", "each_mutant", "--skip", "are_limited"])
            .env(MUTANT, mutant.name())
            .env("RUST_BACKTRACE", "0")
            .output()
            .expect("the test binary runs");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("test result: FAILED"), "{mutant:?} goes unnoticed:\n{report}");
    }
}
