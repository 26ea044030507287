//! Tests the reports and the ends of a restore, and closing and opening by an operator.

use super::*;
use crate::records::mark_deleted;
use crate::restore::record::PAUSED_AFTER_MS;

#[test]
fn reports_leave_the_map_alone_and_silence_shows_as_a_pause() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    let map = world.records.map.clone();
    world.now_ms += PAUSED_AFTER_MS - 1;
    assert_eq!(world.job(id).state(), OperationState::Running);
    world.now_ms += 1;
    assert_eq!(world.job(id).state(), OperationState::Paused);
    assert!(world.job(id).message.contains("for 30 s"));
    world.progress(id, 5).unwrap();
    assert_eq!(world.job(id).state(), OperationState::Running);

    let paused = world.step(id, 5, RestoreStep::Pause).unwrap();
    assert_eq!((paused.state(), paused.records_done), (OperationState::Paused, 10));
    assert_eq!(world.restores.list[0].position, "half", "a report without a position keeps it");
    assert_eq!(world.records.map, map);
}

#[test]
fn invalid_reports_are_refused() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    assert_refused(world.step(id, 5, RestoreStep::Unspecified), Reason::InvalidArgument, "step");
    assert_refused(world.progress(id + 1, 5), Reason::Conflict, "no restore 2");
    let (step, position) = (RestoreStep::Progress.into(), vec![0; 5_000].into());
    let large = UpdateRestoreRequest { id, fence: 5, step, position, ..Default::default() };
    assert_refused(world.report(&large), Reason::TooLarge, "position");
}

#[test]
fn finishing_opens_the_keyspaces_once() {
    let mut world = World::new();
    let id = world.begin(&request(&["orders", "users"], 5)).unwrap();
    assert_refused(world.step(id, 6, RestoreStep::Finish), Reason::Conflict, "another run");
    let done = world.step(id, 5, RestoreStep::Finish).unwrap();
    assert_eq!((done.state(), done.ended_ms), (OperationState::Done, world.now_ms));
    let (retries_from_ms, readable_from) = (TAKEN_MS + 500, OPENING_VERSION);
    let open = |name| v1::Keyspace { retries_from_ms, readable_from, ..wanted(name) };
    assert_eq!(world.keyspace("users"), v1::Keyspace { id: USERS, revision: 3, ..open("users") });
    assert_eq!(world.keyspace("orders"), v1::Keyspace { id: 3, revision: 2, ..open("orders") });

    world.set_closed("users", true).unwrap();
    let before = world.state();
    assert_eq!(world.step(id, 5, RestoreStep::Finish), Ok(done.clone()));
    assert_refused(world.progress(id, 5), Reason::Conflict, "has ended");
    assert_refused(world.step(id, 5, RestoreStep::Abandon), Reason::Conflict, "has ended");
    assert_eq!(world.cancel(id), Some(done));
    assert_eq!(world.state(), before);
}

#[test]
fn only_the_end_of_a_current_run_in_closed_keyspaces_needs_a_version() {
    let mut world = World::new();
    let closed = world.begin(&request(&["orders"], 5)).unwrap();
    let open = world.begin(&in_place(&["users"], 6)).unwrap();
    let opens = |world: &World, id: u64, fence: u64, step: RestoreStep| {
        let report = UpdateRestoreRequest { id, fence, step: step.into(), ..Default::default() };
        update::opens_keyspaces(&world.restores, &report)
    };
    assert!(opens(&world, closed, 5, RestoreStep::Finish));
    assert!(!opens(&world, closed, 5, RestoreStep::Abandon));
    assert!(!opens(&world, closed, 7, RestoreStep::Finish));
    assert!(!opens(&world, open, 6, RestoreStep::Finish));
    world.step(closed, 5, RestoreStep::Finish).unwrap();
    assert!(!opens(&world, closed, 5, RestoreStep::Finish), "a retry");
}

#[test]
fn history_that_an_operator_sets_during_a_restore_stays() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.records.map.keyspaces[0].history_ms = 7;
    world.step(id, 5, RestoreStep::Finish).unwrap();
    assert_eq!(world.keyspace("users").history_ms, 7);
}

#[test]
fn abandoning_returns_the_keyspaces_to_what_they_were() {
    let mut world = World::new();
    let users = world.keyspace("users");
    let mut longer = request(&["orders", "users"], 5);
    longer.keyspaces[1].history_ms = 2 * USERS_HISTORY_MS;
    let id = world.begin(&longer).unwrap();
    assert_eq!(world.keyspace("users").history_ms, 2 * USERS_HISTORY_MS);
    let abandoned = world.step(id, 5, RestoreStep::Abandon).unwrap();
    assert_eq!(abandoned.state(), OperationState::Failed);
    assert_eq!(world.keyspace("users"), v1::Keyspace { revision: 3, ..users });
    assert_eq!(
        (named(&world.records.map, "orders"), world.keyspace("_deleted-3").fence),
        (None, 0)
    );
    assert_eq!(world.step(id, 5, RestoreStep::Abandon), Ok(abandoned), "a retry");
}

#[test]
fn mistaken_restore_leaves_a_cancelled_one_able_to_continue() {
    let mut world = World::new();
    let first = world.begin(&request(&["users"], 5)).unwrap();
    world.progress(first, 5).unwrap();
    world.cancel(first).unwrap();
    let mistaken = world.begin(&other_request(&["users"], 6)).unwrap();
    world.step(mistaken, 6, RestoreStep::Abandon).unwrap();
    assert_eq!(world.keyspace("users").fence, 5);
    assert_eq!(world.begin(&request(&["users"], 7)), Ok(first));
}

#[test]
fn restore_that_may_have_written_cannot_be_abandoned() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.progress(id, 5).unwrap();
    assert_refused(world.step(id, 5, RestoreStep::Abandon), Reason::Conflict, "may have written");

    // This run records its first position, writes, and dies before it reports any record.
    let id = world.begin(&request(&["orders"], 6)).unwrap();
    let (step, position) = (RestoreStep::Progress.into(), "start".into());
    let start = UpdateRestoreRequest { id, fence: 6, step, position, ..Default::default() };
    world.report(&start).unwrap();
    world.begin(&request(&["orders"], 7)).unwrap();
    assert_refused(world.step(id, 7, RestoreStep::Abandon), Reason::Conflict, "may have written");
}

#[test]
fn cancelling_stops_the_run_and_leaves_the_keyspaces_closed() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    assert_eq!(world.cancel(id + 1), None);
    let job = world.cancel(id).unwrap();
    assert_eq!(job.state(), OperationState::Cancelled);
    assert!(job.message.contains("again to continue, or: coracle keyspace delete users"));
    assert_refused(world.progress(id, 5), Reason::Conflict, "cancelled");
    assert_refused(world.step(id, 5, RestoreStep::Finish), Reason::Conflict, "cancelled");
    assert_refused(world.begin(&request(&["users"], 5)), Reason::Conflict, "cancelled");
    assert_eq!(world.keyspace("users").fence, 5);
}

#[test]
fn opening_or_deleting_a_keyspace_ends_its_restore() {
    let mut world = World::new();
    let id = world.begin(&request(&["orders", "users"], 5)).unwrap();
    assert_eq!(world.set_closed("users", true).unwrap().fence, 5, "it is closed already");
    assert_eq!(world.job(id).state(), OperationState::Running);
    world.set_closed("users", false).unwrap();
    let text = "keyspace users was opened; the other keyspaces stay closed";
    assert_refused(world.step(id, 5, RestoreStep::Finish), Reason::Conflict, text);
    assert_eq!(world.keyspace("orders").fence, 5);

    let id = world.record_begin(&other_request(&["users"], 6)).unwrap();
    mark_deleted(&mut world.records.map.keyspaces[0]);
    world.restores.settle(&world.records.map, world.now_ms);
    assert_eq!(world.job(id).state(), OperationState::Cancelled);
    assert_eq!(world.job(id).message, "keyspace users was deleted");
    assert!(world.restores.pending.is_empty());
}

#[test]
fn a_keyspace_whose_opening_has_failed_stays_known_while_many_others_open() {
    let mut world = World::new();
    let others: Vec<String> = (0..40).map(|number| format!("other{number}")).collect();
    let names: Vec<&str> = ["users"].into_iter().chain(others.iter().map(String::as_str)).collect();
    world.begin(&request(&names, 5)).unwrap();
    for (name, fence) in names.into_iter().chain(["users"]).zip(100..) {
        let request = v1::SetKeyspaceClosedRequest { name: name.to_owned(), closed: false };
        let stopped = world.change(|records, restores, ctx| {
            update::stop_imports(&mut records.map, restores, &request, fence, ctx)
        });
        assert!(stopped.unwrap().is_some(), "{name} may hold imports");
        world.restores.pending.clear();
        if name != "users" {
            world.set_closed(name, false).unwrap();
        }
    }
}

#[test]
fn closing_and_opening_are_idempotent_and_raise_the_revision() {
    let mut world = World::new();
    assert_refused(world.set_closed("orders", true), Reason::UnknownKeyspace, "orders");
    assert_refused(world.set_closed("system", true), Reason::NotAllowed, "reserved");
    for (closed, expected) in [(false, (0, 1)), (true, (99, 2)), (true, (99, 2)), (false, (0, 3))] {
        let keyspace = world.set_closed("users", closed).unwrap();
        assert_eq!((keyspace.fence, keyspace.revision), expected);
        assert_eq!(world.restores.pending.len(), usize::from(closed));
    }
}

#[test]
fn erasures_get_the_ids_of_the_restored_keyspaces() {
    let mut world = World::new();
    let id = world.begin(&request(&["orders"], 5)).unwrap();
    let resolve = |name: &str, hash_bytes: usize, count: usize| {
        let erasure = v1::Erasure {
            keyspace: Some(v1::KeyspaceRef { name: name.to_owned(), id: USERS }),
            prefix_length: 4,
            prefix_hash: vec![1; hash_bytes].into(),
            erased_at_ms: 1,
        };
        let erasures = vec![erasure; count];
        update::erasures(
            &world.restores,
            &UpdateRestoreRequest { id, erasures, ..Default::default() },
        )
    };
    let resolved = resolve("orders", 32, 1).unwrap();
    assert_eq!(resolved[0].keyspace.as_ref().unwrap().id, 3);
    assert_refused(resolve("users", 32, 1), Reason::InvalidArgument, "no keyspace of restore 1");
    assert_refused(resolve("orders", 31, 1), Reason::InvalidArgument, "SHA-256");
    assert_refused(resolve("orders", 32, 1_001), Reason::InvalidArgument, "at most 1000");
}

#[test]
fn erasures_are_dated_no_later_than_their_restore() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    let erasure = |erased_at_ms: u64| v1::Erasure {
        keyspace: Some(v1::KeyspaceRef { name: "users".to_owned(), id: USERS }),
        prefix_length: 4,
        prefix_hash: vec![1; 32].into(),
        erased_at_ms,
    };
    let erasures = vec![erasure(TAKEN_MS), erasure(u64::MAX)];
    let report = UpdateRestoreRequest { id, erasures, ..Default::default() };
    let resolved = update::erasures(&world.restores, &report).unwrap();
    assert_eq!(resolved, [erasure(TAKEN_MS), erasure(world.now_ms)]);
}
