//! Tests beginning, continuing and refusing a restore.

use coracle_proto::limits::KEYSPACES_MAX;
use coracle_server_planner::placement::model::Disk;

use super::*;
use crate::restore::begin::UNFINISHED_MAX;
use crate::restore::record::{KEYSPACE_ENTRIES_MAX, RESTORES_MAX, keyspace_entries};

#[test]
fn missing_keyspaces_are_created_closed_and_existing_ones_are_closed() {
    let mut world = World::new();
    world.records.operations.last_id = 6;
    assert_eq!(world.record_begin(&request(&["orders", "users"], 5)), Ok(7));
    let closed = |name| v1::Keyspace { fence: 5, retries_from_ms: TAKEN_MS + 500, ..wanted(name) };
    assert_eq!(world.keyspace("orders"), v1::Keyspace { id: 3, revision: 1, ..closed("orders") });
    let (id, history_ms) = (USERS, USERS_HISTORY_MS);
    let users = v1::Keyspace { id, history_ms, revision: 2, ..closed("users") };
    assert_eq!(world.keyspace("users"), users, "its history is not shortened yet");
    let pending = |keyspace, was_open| peer::PendingFence { keyspace, epoch: 2, was_open };
    assert_eq!(world.restores.pending, [pending(USERS, true), pending(3, false)]);
    let job = world.job(7);
    assert_eq!((job.state(), job.attempts), (OperationState::Running, 1));
    assert_eq!((job.kind(), job.url.as_str()), (v1::JobKind::Restore, "s3://backups/main"));

    let before = world.state();
    world.now_ms += 1;
    assert_eq!(world.record_begin(&request(&["orders", "users"], 5)), Ok(7));
    assert_eq!(world.state(), before, "a retry changes nothing");
}

#[test]
fn missing_keyspaces_must_fit_into_the_cluster() {
    let mut world = World::new();
    let ids = USERS + 1..USERS + KEYSPACES_MAX as u32 - 1;
    world.records.ids.next_keyspace = ids.end;
    let others = ids.map(|id| v1::Keyspace { id, ..wanted(&format!("k{id}")) });
    world.records.map.keyspaces.extend(others);
    let refused = world.begin(&request(&["a", "b", "users"], 5));
    assert_refused(refused, Reason::TooLarge, "1001 keyspaces");
    world.begin(&request(&["a", "users"], 5)).unwrap();
}

#[test]
fn invalid_requests_are_refused() {
    let refused = |request: BeginRestoreRequest| begin::check(&request).unwrap_err().reason;
    let valid = request(&["users"], 5);
    assert_eq!(refused(request(&["users"], 0)), Reason::InvalidArgument);
    assert_eq!(refused(request(&[], 5)), Reason::InvalidArgument);
    assert_eq!(refused(request(&["a", "a"], 5)), Reason::InvalidArgument);
    assert_eq!(refused(request(&["users@5"], 5)), Reason::InvalidArgument);
    assert_eq!(refused(request(&["system"], 5)), Reason::NotAllowed);
    assert_eq!(refused(request(&["_deleted-2"], 5)), Reason::NotAllowed);
    for (bytes, reason) in [(0, Reason::InvalidArgument), (65, Reason::TooLarge)] {
        let fingerprint = vec![1; bytes].into();
        assert_eq!(refused(BeginRestoreRequest { fingerprint, ..valid.clone() }), reason);
    }
    let mut endless = valid.clone();
    endless.keyspaces[0].history_ms = u64::MAX;
    assert_eq!(refused(endless), Reason::TooLarge);

    let mut world = World::new();
    let url = "s3://id:secret@backups/main".to_owned();
    let id = world.begin(&BeginRestoreRequest { url, ..valid }).unwrap();
    assert_eq!(world.job(id).url, "", "credentials are not recorded");
}

#[test]
fn existing_keyspace_must_have_the_same_entity_rule() {
    for mut request in [request(&["users"], 5), in_place(&["users"], 5)] {
        request.keyspaces[0].entity_rule = Some(EntityRule::Delimiter(b'/').into());
        assert_refused(World::new().begin(&request), Reason::KeyspaceExists, "--as");
    }
}

#[test]
fn caller_must_administer_the_ids_that_the_controller_resolves() {
    let mut world = World::new();
    world.call = peer::BackupCall { admin_of: vec![9], ..Default::default() };
    assert_refused(world.begin(&request(&["users"], 5)), Reason::NotAllowed, "grant admin users");
    assert_refused(world.set_closed("users", true), Reason::NotAllowed, "grant admin users");
    world.call.admin_of = vec![USERS, USERS + 1];
    let creating = world.begin(&request(&["users", "orders"], 5));
    assert_refused(creating, Reason::NotAllowed, "grant admin '*'");
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.progress(id, 5).unwrap();
    world.call.admin_of = vec![9];
    assert_refused(world.step(id, 5, RestoreStep::Finish), Reason::NotAllowed, "users");
}

#[test]
fn fingerprint_alone_takes_over_no_restore() {
    let mut world = World::new();
    let first = world.begin(&request(&["orders"], 5)).unwrap();
    assert_refused(world.begin(&request(&["users"], 5)), Reason::InvalidArgument, "this fence");
    assert_ne!(world.begin(&request(&["users"], 6)), Ok(first));
    assert_eq!((world.keyspace("orders").fence, world.keyspace("users").fence), (5, 6));
}

#[test]
fn fence_of_another_closed_keyspace_is_refused() {
    let mut world = World::new();
    let fence = world.set_closed("users", true).unwrap().fence;
    let taken = request(&["orders"], fence);
    assert_refused(world.begin(&taken), Reason::InvalidArgument, "draw another");
}

#[test]
fn restore_waits_for_the_clock_unless_lower_versions_are_accepted() {
    let mut world = World::new();
    world.now_ms = TAKEN_MS - 90_001;
    let waiting = request(&["users"], 5);
    let text = "wait 91 s, or accept that with --lower-versions";
    assert_refused(world.begin(&waiting), Reason::Conflict, text);
    world.begin(&BeginRestoreRequest { lower_versions: true, ..waiting }).unwrap();
    assert_eq!(world.keyspace("users").retries_from_ms, world.now_ms, "new ids must pass");

    world.now_ms = TAKEN_MS + 100;
    world.begin(&request(&["orders"], 6)).unwrap();
    assert_eq!(world.keyspace("orders").retries_from_ms, TAKEN_MS + 500);
}

#[test]
fn older_backup_does_not_admit_retries_that_a_newer_one_refused() {
    let mut world = World::new();
    world.records.map.keyspaces[0].retries_from_ms = TAKEN_MS + 9_000;
    world.begin(&request(&["users"], 5)).unwrap();
    assert_eq!(world.keyspace("users").retries_from_ms, TAKEN_MS + 9_000);
}

#[test]
fn restore_that_cannot_fit_is_refused() {
    const GIB: u64 = 1 << 30;
    let mut world = World::new();
    // Each disk has 1 GiB below its limit of 85 %.
    let disk = Disk { capacity: 20 * GIB, used: 16 * GIB, reserve: 0 };
    let sized = |bytes_all, stored_bytes| BeginRestoreRequest {
        bytes_all,
        stored_bytes,
        ..request(&["users"], 5)
    };
    world.observed.disks = [(1, disk), (2, disk), (3, disk)].into();
    assert_refused(world.begin(&sized(2 * GIB, 0)), Reason::DiskFull, "6144 MiB for 3 replicas");
    assert_refused(world.begin(&sized(9 * GIB, GIB + 1)), Reason::DiskFull, "--disk-max");
    world.begin(&sized(9 * GIB, GIB)).unwrap();

    let mut world = World::new();
    world.observed.disks = [(1, disk), (2, disk)].into();
    world.begin(&sized(9 * GIB, 0)).expect("the disk of n3 is unknown");
}

#[test]
fn closing_an_open_keyspace_needs_every_member() {
    let mut world = World::new();
    world.responsive.remove(&3);
    let closing = request(&["orders", "users"], 5);
    assert_refused(world.begin(&closing), Reason::Conflict, "coracle node gone n3");
    assert_refused(world.set_closed("users", true), Reason::Conflict, "coracle node gone n3");
    world.begin(&in_place(&["users"], 4)).unwrap();
    for (fence, state) in [(5, v1::NodeState::Gone), (6, v1::NodeState::Decommissioned)] {
        world.records.map.nodes[2].state = state.into();
        world.begin(&other_request(&["users"], fence)).unwrap();
        world.set_closed("users", false).unwrap();
    }
}

#[test]
fn creating_taking_over_and_opening_need_no_silent_node() {
    let mut world = World::new();
    world.set_closed("users", true).unwrap();
    world.restores.pending.clear();
    world.responsive.remove(&3);
    let id = world.record_begin(&request(&["orders", "users"], 5)).unwrap();
    assert_eq!(world.record_begin(&request(&["orders", "users"], 6)), Ok(id));
    world.step(id, 6, RestoreStep::Finish).unwrap();
    assert_eq!((world.keyspace("users").fence, world.restores.pending.len()), (0, 0));
}

#[test]
fn unconfirmed_closing_still_needs_every_member() {
    let mut world = World::new();
    world.set_closed("users", true).unwrap();
    world.record_begin(&request(&["users"], 5)).unwrap();
    // n3 stops before it has either map.
    world.responsive.remove(&3);
    let text = "coracle keyspace open users";
    assert_refused(world.begin(&request(&["users"], 5)), Reason::Conflict, text);
    assert_refused(world.begin(&request(&["users"], 6)), Reason::Conflict, text);
    assert_refused(world.set_closed("users", true), Reason::Conflict, text);
    assert_eq!(world.set_closed("users", false).unwrap().fence, 0);
}

#[test]
fn another_run_continues_under_its_own_fence() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.progress(id, 5).unwrap();
    let revision = world.keyspace("users").revision;
    assert_eq!(world.record_begin(&request(&["users"], 6)), Ok(id));
    let users = world.keyspace("users");
    assert_eq!((users.fence, users.revision), (6, revision + 1));
    assert_eq!(world.restores.pending.len(), 1);
    assert_eq!(world.restores.list[0].position, "half");
    assert_eq!((world.job(id).attempts, world.job(id).records_done), (2, 10));
    assert_refused(world.progress(id, 5), Reason::Conflict, "another run");
}

#[test]
fn delayed_request_of_an_earlier_run_changes_nothing() {
    let mut world = World::new();
    world.call.received_ms = world.now_ms;
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.begin(&request(&["users"], 6)).unwrap();
    assert_refused(world.begin(&request(&["users"], 5)), Reason::Conflict, "another run");
    // The controller has never seen this fence.
    world.call.received_ms -= 1;
    assert_refused(world.begin(&request(&["users"], 4)), Reason::Conflict, "began after");
    assert_refused(world.set_closed("users", false), Reason::Conflict, "began after");
    world.step(id, 6, RestoreStep::Finish).unwrap();
    for fence in [4, 5, 6] {
        assert_refused(world.begin(&request(&["users"], fence)), Reason::Conflict, "restore 1");
    }
    world.call.received_ms += 2;
    assert_eq!(world.begin(&request(&["users"], 7)), Ok(id + 1), "a new command");
}

#[test]
fn node_with_a_fast_clock_blocks_no_later_run() {
    let mut world = World::new();
    world.call.received_ms = 2 * world.now_ms;
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.call.received_ms = world.now_ms;
    assert_eq!(world.begin(&request(&["users"], 6)), Ok(id));
}

#[test]
fn unfinished_restore_holds_its_keyspaces_until_it_is_cancelled() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.step(id, 5, RestoreStep::Pause).unwrap();
    let other = other_request(&["orders", "users"], 6);
    assert_refused(world.begin(&other), Reason::Conflict, "coracle operation cancel 1");
    world.cancel(id).unwrap();
    assert_eq!(world.begin(&other), Ok(id + 1));
    assert_refused(world.begin(&request(&["users"], 7)), Reason::Conflict, "operation cancel 2");
}

#[test]
fn cancelled_restore_continues_only_while_it_has_closed_its_keyspaces() {
    let mut world = World::new();
    let id = world.begin(&request(&["users"], 5)).unwrap();
    world.progress(id, 5).unwrap();
    world.cancel(id).unwrap();
    assert_eq!(world.begin(&request(&["users"], 6)), Ok(id));
    let job = world.job(id);
    assert_eq!((job.state(), job.ended_ms, job.message.as_str()), (OperationState::Running, 0, ""));
    assert_eq!(world.restores.list[0].position, "half");

    world.cancel(id).unwrap();
    world.set_closed("users", false).unwrap();
    world.set_closed("users", true).unwrap();
    assert_eq!(world.begin(&request(&["users"], 7)), Ok(id + 1), "clients may have written");
    assert!(world.restores.list[1].position.is_empty());
}

#[test]
fn restore_in_place_is_only_a_job() {
    let mut world = World::new();
    let map = world.records.map.clone();
    assert_refused(world.begin(&in_place(&["orders"], 5)), Reason::UnknownKeyspace, "orders");
    let id = world.record_begin(&in_place(&["users"], 5)).unwrap();
    assert_eq!(world.record_begin(&in_place(&["users"], 6)), Ok(id));
    world.cancel(id).unwrap();
    assert_eq!(world.record_begin(&in_place(&["users"], 7)), Ok(id + 1));
    let job = world.step(id + 1, 7, RestoreStep::Finish).unwrap();
    assert_eq!((job.kind(), job.state()), (v1::JobKind::RestoreInPlace, OperationState::Done));
    assert_eq!((&world.records.map, world.restores.pending.len()), (&map, 0));

    let id = world.begin(&in_place(&["users"], 8)).unwrap();
    world.set_closed("users", true).unwrap();
    assert_eq!(world.job(id).message, "keyspace users was closed");
    assert_refused(world.begin(&in_place(&["users"], 9)), Reason::KeyspaceClosed, "open users");
}

#[test]
fn record_is_bounded_and_keeps_what_can_continue() {
    let mut world = World::new();
    let cancelled = world.begin(&request(&["orders"], 1_000)).unwrap();
    world.cancel(cancelled).unwrap();
    for fence in 1..=2 * RESTORES_MAX as u64 {
        let id = world.begin(&other_request(&["users"], fence)).unwrap();
        world.step(id, fence, RestoreStep::Finish).unwrap();
    }
    assert_eq!(world.restores.list.len(), RESTORES_MAX);
    for fence in 1_001..1_100 {
        assert_eq!(world.begin(&request(&["orders"], fence)), Ok(cancelled));
    }
    assert_eq!(world.restores.list[0].earlier_fences.len(), 16);

    let mut begin = |n: u64| world.begin(&other_request(&[&format!("k{n}")], 2_000 + n));
    for n in 1..UNFINISHED_MAX as u64 {
        begin(n).unwrap();
    }
    assert_refused(begin(99), Reason::Conflict, "16 restores are unfinished");
}

#[test]
fn record_is_bounded_in_keyspaces_too() {
    let names: Vec<String> = (0..900).map(|n| format!("k{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut world = World::new();
    for fence in 1..=5 {
        let id = world.begin(&request(&names, fence)).unwrap();
        world.step(id, fence, RestoreStep::Finish).unwrap();
    }
    assert_eq!(world.restores.list.len(), 4);
    assert!(keyspace_entries(&world.restores.list) <= KEYSPACE_ENTRIES_MAX);
}
