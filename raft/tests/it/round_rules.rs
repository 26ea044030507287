//! Tests each rule of rounds with a fixed sequence, under the checks of `transaction_world`.
//! `transaction_rules` shows that their mutants fail.

use coracle_raft::apply::Outcome;
use coracle_raft::command::{
    Action, Cause, Change, Condition, Lifetime, MEMBERS_MAX, Operation, Step, StepOutcome,
};
use coracle_storage::state::key;

use crate::apply_harness::{KEYSPACE, START_MS, operation, put, put_for, when};
use crate::transaction_rules::{batch_with, check, two_shards};
use crate::transaction_world::{Round, World, entity, range_check};

fn add(by: i64, ttl_ms: u64) -> Operation {
    operation("1/0", Change::IncrementKeepTtl { by, lifetime: Lifetime::Ttl(ttl_ms) })
}

/// Prepares a round in which each member has one of these operations on entity 1.
fn prepare(world: &mut World, operations: Vec<Operation>) -> Round {
    let batches = operations.into_iter().map(|it| batch_with(world, it)).collect();
    world.prepare_round(batches)
}

/// Commits a round, and describes the result of each member by its sum, if it has one.
fn commit(world: &mut World, round: &Round) -> Vec<String> {
    let describe = |outcome| match outcome {
        Outcome::Step(StepOutcome::Decided(Ok(done))) => {
            done.participants[0].counters.first().map_or("done".to_owned(), |it| it.1.to_string())
        }
        Outcome::Step(StepOutcome::Decided(Err(it))) if it.cause == Cause::Late => {
            "late".to_owned()
        }
        Outcome::Step(StepOutcome::Decided(Err(_))) => "failed".to_owned(),
        Outcome::Locked { .. } => "next".to_owned(),
        other => panic!("{other:?}"),
    };
    world.commit_round(round).into_iter().map(describe).collect()
}

#[test]
fn members_share_a_round_unless_one_outdates_another() {
    let take = |by| {
        operation(
            "1/0",
            Change::IncrementWithin { by, lifetime: Lifetime::FOREVER, min: 0, max: 9 },
        )
    };
    let claim = |key| when(Condition::IfAbsent, put(key, "1"));
    let clear = operation("1/0", Change::Increment { by: 1 });
    let add_until = |ms| {
        let lifetime = Lifetime::new(0, START_MS + ms);
        operation("1/0", Change::IncrementKeepTtl { by: 1, lifetime })
    };
    let (plain, expiring) = (Some(put("1/0", "3")), Some(put_for("1/0", "3", 9_000)));
    for (before, operations, expected) in [
        (&None, vec![add(1, 0), add(2, 0), clear.clone()], ["1", "3", "4"]),
        (&None, vec![claim("1/0"), claim("1/1"), claim("1/0")], ["done", "done", "next"]),
        (&None, vec![add(1, 0), put("1/0", "7"), add(1, 0)], ["1", "done", "next"]),
        (&None, vec![add(1, 500), add(1, 900), put("1/1", "1")], ["1", "next", "done"]),
        (
            &None,
            vec![add(i64::MIN, 0), add(-1, 0), add(i64::MAX, 0)],
            ["-9223372036854775808", "next", "-1"],
        ),
        (&None, vec![range_check(1, 0, 1), add(1, 0), range_check(1, 0, 1)], ["done", "1", "next"]),
        (&None, vec![add_until(500), add_until(900), add(1, 0)], ["1", "next", "next"]),
        (&expiring, vec![add_until(500); 3], ["4", "5", "6"]),
        (&plain, vec![take(-2), take(-2), take(-1)], ["1", "next", "0"]),
        (&plain, vec![when(Condition::IfPresent, add(1, 0)); 3], ["4", "5", "6"]),
        (&expiring, vec![add(1, 500), add(1, 0), clear.clone()], ["4", "5", "next"]),
    ] {
        let mut world = two_shards();
        before.iter().for_each(|operation| drop(world.write(vec![operation.clone()])));
        let round = prepare(&mut world, operations);
        assert_eq!(commit(&mut world, &round), expected);
        world.check();
    }
}

#[test]
fn a_member_that_fails_or_has_a_result_adds_nothing() {
    let mut world = two_shards();
    let earlier = batch_with(&mut world, add(40, 0));
    world.run(&earlier).expect("unlocked");
    world.finish(&world.records()[0]);
    let mut vote =
        || world.batch(vec![vec![when(Condition::IfAbsent, put("0/1", "1"))], vec![add(1, 0)]]);
    let batches = vec![vote(), vote(), earlier, batch_with(&mut world, add(1, 0))];
    let round = world.prepare_round(batches);
    assert_eq!(commit(&mut world, &round), ["41", "failed", "40", "42"]);
    world.check();
}

#[test]
fn a_key_that_expires_makes_only_its_own_member_late() {
    let mut world = two_shards();
    world.write(vec![put_for("1/1", "1", 100)]);
    let round = prepare(&mut world, vec![check("1/1", Condition::IfPresent), add(1, 0)]);
    world.now_ms += 100;
    assert_eq!(commit(&mut world, &round), ["late", "1"]);
    world.check();
}

#[test]
fn later_writes_lie_above_the_last_member_of_a_full_round() {
    let mut world = two_shards();
    let round = prepare(&mut world, vec![add(1, 0); MEMBERS_MAX]);
    world.now_ms += 400;
    assert_eq!(commit(&mut world, &round).last().expect("members"), "128");
    world.now_ms -= 400;
    world.finish(&world.records()[0]);
    assert!(matches!(world.write(vec![add(1, 0)]), Outcome::Applied { .. }));
    world.check();
}

#[test]
fn a_round_commits_once_and_not_after_a_recall() {
    for is_recalled_first in [true, false] {
        let mut world = two_shards();
        let round = prepare(&mut world, vec![put("1/0", "5"), add(1, 0)]);
        if !is_recalled_first {
            assert_eq!(commit(&mut world, &round), ["done", "next"]);
        }
        let ending = world.recall(&world.locks()[0]).expect("the lock of a round");
        assert_eq!(matches!(ending.action, Action::Discard { .. }), is_recalled_first);
        world.send(ending);
        world.merge(0);
        assert_eq!(world.commit_round(&round), []);
        world.check();
    }
}

#[test]
fn a_withdrawn_batch_commits_only_in_a_round() {
    let mut world = two_shards();
    let batch = batch_with(&mut world, add(1, 0));
    let rival = world.batch(vec![vec![put("2/0", "1")], vec![put("0/1", "1")]]);
    world.run(&rival).expect("unlocked");
    let lock = world.prepare(&batch, 1).expect("unlocked");
    let (votes, withdrawn) = (vec![Ok(lock.clone())], Outcome::Locked { entity: entity(0) });
    assert_eq!(world.try_commit(&batch, votes.clone(), true), Err(Box::new(withdrawn.clone())));
    world.send(Step::at(entity(1), batch[0].id, Action::Discard { prepared: lock.version }));
    world.finish(&world.records()[0]);
    // A second coordinator still has the vote.
    assert_eq!(world.try_commit(&batch, votes.clone(), false), Err(Box::new(withdrawn)));
    let round = world.prepare_round(vec![batch.clone()]);
    assert_eq!(commit(&mut world, &round), ["1"]);
    world.commit(&batch, votes).expect("the stored result");
    world.check();
}

#[test]
fn golden_bytes_of_the_steps_the_lock_and_the_record_of_a_round() {
    let mut world = two_shards();
    let round = prepare(&mut world, vec![add(5, 0)]);
    world.commit_round(&round);
    let numbers = |all: &[u64]| all.iter().flat_map(|it| it.to_be_bytes()).collect::<Vec<u8>>();
    let at = |position| [&KEYSPACE.to_be_bytes()[..], &numbers(&[position])[..]].concat();
    let (one, zero, id) = (&[0, 0, 0, 1][..], &[0; 4][..], round.commit.write.id);
    let bounds = numbers(&[5, 1 << 63, (1 << 63) - 1]);
    let terms =
        [&[255; 8], one, zero, &numbers(&[5, 0, 0]), one, zero, zero, &bounds, one].concat();
    let (member, record) = (&round.commit.action.members()[0], world.records().remove(0));
    let (lock, own) = (&member.votes[0].0, member.commit.write.id);

    let prepare = [&[9], &at(0)[..], &numbers(&[3_000]), one, &[0], one].concat();
    assert!(round.prepares[0].encode().ends_with(&prepare));
    let place = numbers(&[lock.shard, lock.epoch, lock.term, lock.index]);
    let vote = [&at(1), &numbers(&[lock.version, lock.deadline]), zero, &place, &terms].concat();
    let write = [numbers(&[1, own.sequence, own.created_ms, 0]), at(0), numbers(&[0])].concat();
    let put = b"\0\0\0\x030/0\0\x01\0\0\0\0\0\0\0\0\0\0\0\x011";
    let commit = [&[10], one, &[0], one, &vote, &write, one, put, zero].concat();
    assert!(round.commit.encode().ends_with(&commit));
    let resolve = [vec![11], numbers(&[lock.version, record.version, 0, 1])].concat();
    assert!(record.resolves().next().expect("a participant").encode().ends_with(&resolve));

    let [home, participant] = [0, 1].map(|at| world.shards[at].store.raw());
    let stored = &participant[&key::lock(KEYSPACE, 1, lock.version)[..]];
    assert!(stored.ends_with(&[one, &[0, 1], &terms].concat()));
    let stored = &home[&key::transaction(KEYSPACE, 0, [1, id.sequence, id.created_ms])[..]];
    assert!(stored.ends_with(&numbers(&[lock.version, 0, 1])));
    let stored = &home[&key::result(1, id.sequence, id.created_ms)[..]];
    assert!(stored.ends_with(&[numbers(&[record.version]), vec![8]].concat()));
}
