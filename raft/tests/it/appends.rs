//! Tests appends in writes, commits and rounds. `apply_histories` has them in random writes.

use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::command::{
    Action, Cause, Change, Command, Condition, Lifetime, Operation, Step, StepOutcome,
    TimestampedCommand, Write,
};
use coracle_storage_env::Mutant;

use crate::apply_harness::{
    KEYSPACE, START_MS, TestGroup, increment, operation, put, put_for, request, when,
};
use crate::transaction_rules::two_shards;
use crate::transaction_world::{SPAN_MS, World, assert_mutants_fail};

fn append(value: &'static str) -> Operation {
    let (counter, lifetime) = ("0/last".into(), Lifetime::FOREVER);
    operation("0/m/", Change::Append { counter, value: value.into(), lifetime })
}

fn key(number: u64) -> String {
    format!("0/m/{number:020}")
}

/// Returns the version and the numbers of a batch that has committed.
fn committed(outcome: &Outcome) -> Option<(u64, Vec<i64>)> {
    match outcome {
        Outcome::Applied { version, results } => {
            Some((*version, results.iter().filter_map(|it| it.counter).collect()))
        }
        Outcome::Step(StepOutcome::Decided(Ok(it))) => {
            Some((it.version, it.counters.iter().map(|(_, number)| *number).collect()))
        }
        _ => None,
    }
}

/// Applies a step twice, and returns the outcome, which must be the same.
fn send_twice(world: &mut World, write: &Write, action: Action) -> Outcome {
    let step = Step { write: write.clone(), action };
    let outcome = world.send(step.clone());
    assert_eq!(world.send(step), outcome, "a retry");
    outcome
}

#[test]
fn numbers_have_no_gaps_and_rise_with_the_versions_on_every_path() {
    let mut world = two_shards();
    let batch = |world: &mut World, home| world.batch(vec![home, vec![increment("1/0", 1)]]);
    let alone = world.batch(vec![vec![append("1"), append("2")]]);
    let mut outcomes = vec![send_twice(&mut world, &alone[0], Action::Write)];

    let in_two_phases = batch(&mut world, vec![append("3")]);
    let votes = vec![world.prepare(&in_two_phases, 1)];
    outcomes.push(send_twice(&mut world, &in_two_phases[0], Action::commit(votes)));
    world.finish(&world.records()[0]);

    let failing = vec![append("none"), when(Condition::IfPresent, put("0/absent", "1"))];
    let homes = [vec![append("4")], failing, vec![append("5")], vec![append("6")]];
    let members = Vec::from(homes.map(|home| batch(&mut world, home)));
    let round = world.prepare_round(members);
    let Outcome::Round(replies) = world.send(round.commit) else { panic!("no round") };
    outcomes.extend(replies.into_iter().map(|reply| reply.outcome));
    world.finish(&world.records()[0]);

    world.merge(0);
    let on_one_shard = world.batch(vec![vec![append("7")], vec![put("1/1", "1")]]);
    let action = Action::commit_with(on_one_shard[1..].to_vec());
    outcomes.push(send_twice(&mut world, &on_one_shard[0], action));

    let drawn = outcomes.iter().filter_map(committed);
    let drawn =
        drawn.flat_map(|(version, numbers)| numbers.into_iter().map(move |it| (version, it)));
    let drawn = Vec::from_iter(drawn);
    assert!(drawn.is_sorted() && drawn.iter().map(|it| it.1).eq(1..=7), "{drawn:?}");
    for (version, number) in drawn {
        let found = world.shards[0].store.read(KEYSPACE, key(number as u64).as_bytes(), u64::MAX);
        assert_eq!(found, Some((version, number.to_string().into())));
    }
}

#[test]
fn each_mutant_is_found() {
    let mutants = [Mutant::AppendsRepeatNumbers, Mutant::AppendsSkipNumbers];
    assert_mutants_fail(&mutants.map(|mutant| (mutant, "appends::numbers_have_no_gaps")));
}

#[test]
fn an_append_overwrites_nothing_and_its_counter_keeps_its_expiry() {
    let mut group = TestGroup::new(Bounds::DEFAULT);
    let mut write = |operations| group.write(request(group.id(1, group.index), operations));
    let found = |reply: Reply| match reply.outcome {
        Outcome::ConditionFailed { results } => results.last().map(|it| it.current.is_some()),
        _ => None,
    };
    write(vec![put(&key(1), "first")]);
    assert_eq!(found(write(vec![append("again")])), Some(false));
    assert_eq!(found(write(vec![put("0/last", "-1"), append("zero")])), Some(false));
    let invalid = write(vec![put("0/last", "text"), append("none")]).outcome;
    assert!(matches!(invalid, Outcome::Invalid { .. }), "{invalid:?}");
    let second = write(vec![put_for("0/last", "1", 100), append("second")]);
    assert_eq!(committed(&second.outcome).map(|it| it.1), Some(vec![2]));
    let late = |key: &str| group.read_at(key, (START_MS + 100) << 16);
    assert_eq!([late(&key(1)), late(&key(2))], [Some("first".into()), Some("second".into())]);
    assert_eq!((group.read("0/last"), late("0/last")), (Some("2".into()), None));
}

#[test]
fn only_the_home_appends() {
    let mut world = two_shards();
    let batch = world.batch(vec![vec![put("1/0", "1")], vec![append("1")]]);
    let action = Action::Prepare { home: batch[0].entity(), span_ms: SPAN_MS, members: Vec::new() };
    let outcome = world.send(Step { write: batch[1].clone(), action });
    assert!(matches!(outcome, Outcome::Invalid { .. }) && world.locks().is_empty(), "{outcome:?}");

    let batch = world.batch(vec![vec![put("0/last", "-1"), append("1")], vec![put("1/0", "1")]]);
    let cause = world.run(&batch).expect_err("the number is below 1").cause;
    assert!(matches!(&cause, Cause::Conditions(failed) if failed[0].operation == 1), "{cause:?}");
}

#[test]
fn golden_bytes_of_an_append_and_an_absolute_expiry() {
    let append = |lifetime| Change::Append { counter: "c".into(), value: "v".into(), lifetime };
    let until = Lifetime::new(0, 0x0102);
    let operations = vec![
        operation("a", append(Lifetime::Ttl(3))),
        operation("b", append(until)),
        operation("c", Change::Put { value: "v".into(), lifetime: until }),
        operation("d", Change::Touch { lifetime: until }),
    ];
    let write = request(TestGroup::fresh(Bounds::DEFAULT).id(1, 1), operations);
    let entry =
        TimestampedCommand { timestamp: 1, ceiling: 2, command: Command::Writes(vec![write]) };
    let golden = b"\0\0\0\x01a\0\x0d\0\0\0\x01c\0\0\0\0\0\0\0\x03\0\0\0\x01v\
        \0\0\0\x01b\0\x8d\0\0\0\x01c\0\0\0\0\x01\x02\0\0\0\0\0\x01v\
        \0\0\0\x01c\0\x81\0\0\0\0\x01\x02\0\0\0\0\0\x01v\
        \0\0\0\x01d\0\x88\0\0\0\0\x01\x02\0\0";
    let bytes = entry.encode();
    assert!(bytes.ends_with(golden) && bytes.len() == entry.command.size(), "{bytes:?}");
    assert_eq!(TimestampedCommand::decode(&bytes), Ok(entry));
}
