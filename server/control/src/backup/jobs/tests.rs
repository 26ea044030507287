//! Tests the changes of the record of backups.

use coracle_proto::limits::VALUE_BYTES_MAX;
use prost::Message;

use super::*;
use crate::backup::settings::{WITHOUT_MAX, validate};
use crate::backup::testing::{FIRST, NOW, REQUEST, VERSION, created, plan, settings};

const HOUR_MS: u64 = 3_600_000;

fn entry(backups: &Backups) -> &Entry {
    &backups.entries["main"]
}

fn request(
    backups: &mut Backups,
    valid: &ValidSettings,
    request: u64,
    id: u64,
) -> Result<v1::Job, Fault> {
    let creation = Creation { valid, request, created_ms: NOW + id };
    create(backups, &creation, id, NOW + id).map(|backup| backup.latest.unwrap())
}

fn fail_running(backups: &mut Backups, nodes: &[u64]) {
    let (id, why) = (entry(backups).attempt(), "the disk is full".to_owned());
    fail(backups, id, &Failure { why, nodes: nodes.to_vec() }, NOW);
}

fn arcs(count: u64) -> Totals {
    Totals { arcs: count, records: count, bytes: 10 * count, stored_bytes: 4 * count }
}

#[test]
fn a_base_runs_from_creation_to_completion() {
    let mut backups = created(HOUR_MS);
    assert_eq!(entry(&backups).job.url, "s3://bucket/prod/main");
    assert_eq!(entry(&backups).next_ms, NOW + HOUR_MS);
    assert!(fix(&mut backups, FIRST, VERSION, &plan()));
    assert_eq!((entry(&backups).job.parts_all, entry(&backups).job.bytes_all), (3, 300));
    allow_uploads(&mut backups, FIRST);
    assert!(add_arcs(&mut backups, FIRST, 0, arcs(3)));
    let encrypted = peer::BasePlan { key_id: "k".to_owned(), ..plan() };
    complete(&mut backups, FIRST, &encrypted, NOW + 5);
    let backup = entry(&backups).to_backup();
    let job = backup.complete.unwrap();
    assert_eq!((job.state(), job.version, job.ended_ms), (OperationState::Done, VERSION, NOW + 5));
    assert_eq!((job.bytes_done, job.bytes_all, job.stored_bytes), (30, 30, 12));
    assert!(backup.encrypted && job.message.is_empty());
    assert_eq!(backups.jobs(), [job]);
}

#[test]
fn a_new_request_never_gets_an_older_base() {
    let (mut backups, valid) = (created(0), settings("main", 0));
    for id in [0, REQUEST + 1] {
        let fault = request(&mut backups, &valid, id, 8).unwrap_err();
        assert_eq!(fault.reason, Reason::Conflict);
        assert!(fault.message.ends_with("coracle operation cancel 7"), "{}", fault.message);
    }
    assert_eq!(backups, created(0));
}

#[test]
fn a_retry_returns_its_own_job_and_starts_none() {
    let (mut backups, valid) = (created(0), settings("main", 0));
    assert_eq!(request(&mut backups, &valid, REQUEST, 8).unwrap().id, 7);
    complete(&mut backups, FIRST, &plan(), NOW);
    assert_eq!(request(&mut backups, &valid, 0, 9).unwrap().id, 9);
    let before = backups.clone();
    let retried = request(&mut backups, &valid, REQUEST, 10).unwrap();
    assert_eq!((retried.id, retried.state()), (7, OperationState::Done));
    assert_eq!(backups, before);
    assert!(request(&mut backups, &valid, 0, 11).is_err(), "id 0 is never a retry");
}

#[test]
fn creating_again_replaces_the_settings_but_not_the_place() {
    let mut backups = created(HOUR_MS);
    complete(&mut backups, FIRST, &plan(), NOW);
    let url = "s3://other".to_owned();
    let elsewhere = validate(v1::BackupSettings { url, ..settings("main", 0).settings }).unwrap();
    let fault = request(&mut backups, &elsewhere, 1, 8).unwrap_err();
    assert!(fault.message.ends_with("coracle backup end main"), "{}", fault.message);
    request(&mut backups, &settings("main", 0), 2, 9).unwrap();
    let entry = entry(&backups);
    assert_eq!((entry.created_ms, entry.next_ms, entry.settings.every_ms), (NOW, 0, 0));
    assert_eq!(entry.complete.as_ref().map(|job| job.id), Some(7));
}

#[test]
fn events_of_an_ended_attempt_change_nothing() {
    let ends: [fn(&mut Backups); 4] = [
        |backups| fail_running(backups, &[]),
        |backups| drop(cancel(backups, FIRST.job, NOW)),
        |backups| drop(end(backups, "main", NOW)),
        |backups| complete(backups, FIRST, &plan(), NOW),
    ];
    for end_attempt in ends {
        let mut backups = created(0);
        end_attempt(&mut backups);
        let before = backups.clone();
        assert!(!fix(&mut backups, FIRST, VERSION, &plan()));
        allow_uploads(&mut backups, FIRST);
        assert!(!add_arcs(&mut backups, FIRST, 0, arcs(1)));
        fail(&mut backups, FIRST, &Failure::new("late"), NOW + 1);
        complete(&mut backups, FIRST, &plan(), NOW + 1);
        assert_eq!(backups, before);
    }
}

#[test]
fn repeated_steps_count_once() {
    let mut backups = created(0);
    assert!(fix(&mut backups, FIRST, VERSION, &plan()));
    assert!(!fix(&mut backups, FIRST, VERSION + 1, &plan()));
    assert!(add_arcs(&mut backups, FIRST, 0, arcs(2)));
    assert!(!add_arcs(&mut backups, FIRST, 0, arcs(2)));
    assert_eq!((entry(&backups).job.version, entry(&backups).job.bytes_done), (VERSION, 20));
}

#[test]
fn a_failed_attempt_starts_over_without_its_progress() {
    let mut backups = created(0);
    fix(&mut backups, FIRST, VERSION, &plan());
    allow_uploads(&mut backups, FIRST);
    add_arcs(&mut backups, FIRST, 0, arcs(1));
    fail_running(&mut backups, &[2, 3]);
    fail_running(&mut backups, &[2]);
    let entry = entry(&backups);
    assert_eq!(entry.attempt(), AttemptId { job: 7, attempt: 3 });
    assert_eq!((entry.job.version, entry.job.parts_done, entry.job.bytes_done), (0, 0, 0));
    assert_eq!(entry.job.message, "attempt 2 failed: the disk is full");
    assert_eq!((entry.not_before_ms, entry.last_version), (NOW + 2_000, VERSION));
    assert_eq!(entry.avoided, [2]);
    assert!(entry.is_running() && !entry.has_checkpoints);
}

#[test]
fn a_single_base_fails_for_good_and_a_scheduled_one_follows_soon() {
    for (every_ms, next_ms) in [(0, 0), (24 * HOUR_MS, NOW + 32_000)] {
        let mut backups = created(every_ms);
        for _ in 0..ATTEMPTS_MAX {
            assert!(entry(&backups).is_running());
            fail_running(&mut backups, &[]);
        }
        let entry = entry(&backups);
        assert_eq!((entry.job.state(), entry.next_ms), (OperationState::Failed, next_ms));
        assert!(entry.job.message.ends_with("the disk is full"));
    }
}

#[test]
fn the_backoff_is_capped_and_ends_with_a_complete_base() {
    let mut backups = created(HOUR_MS);
    for id in 8..30 {
        (0..ATTEMPTS_MAX).for_each(|n| fail_running(&mut backups, &[10 * id + u64::from(n)]));
        assert!(entry(&backups).next_ms <= NOW + BACKOFF_MS_MAX);
        start_next(&mut backups, id - 1, id, NOW);
    }
    assert_eq!((backups.ended.len(), entry(&backups).avoided.len()), (ENDED_MAX, AVOIDED_MAX));
    complete(&mut backups, AttemptId { job: 29, attempt: 1 }, &plan(), NOW);
    assert_eq!((entry(&backups).failures, entry(&backups).avoided.len()), (0, 0));
}

#[test]
fn a_scheduled_base_starts_once() {
    let mut backups = created(HOUR_MS);
    start_next(&mut backups, 7, 8, NOW + HOUR_MS);
    assert_eq!(entry(&backups).job.id, 7, "the first one still runs");
    complete(&mut backups, FIRST, &plan(), NOW);
    start_next(&mut backups, 7, 9, NOW + HOUR_MS);
    start_next(&mut backups, 7, 10, NOW + HOUR_MS);
    let entry = entry(&backups);
    assert_eq!((entry.job.id, entry.next_ms), (9, NOW + 2 * HOUR_MS));
    assert_eq!(entry.job.url, "s3://bucket/prod/main");
}

#[test]
fn cancelling_is_idempotent_and_postpones_an_overdue_base() {
    let mut backups = created(HOUR_MS);
    assert_eq!(cancel(&mut backups, 6, NOW), None);
    let job = cancel(&mut backups, 7, NOW + 2 * HOUR_MS).unwrap();
    assert_eq!(job.state(), OperationState::Cancelled);
    assert_eq!(cancel(&mut backups, 7, NOW + 9 * HOUR_MS), Some(job));
    assert_eq!(entry(&backups).next_ms, NOW + 3 * HOUR_MS);
}

#[test]
fn ending_a_backup_cancels_its_base_and_keeps_the_job() {
    let mut backups = created(HOUR_MS);
    let job = end(&mut backups, "main", NOW).unwrap().latest.unwrap();
    assert_eq!(job.state(), OperationState::Cancelled);
    assert_eq!(end(&mut backups, "main", NOW), None);
    assert_eq!(backups.jobs(), [job]);
}

#[test]
fn a_complete_job_names_keyspaces_that_were_left_out_unasked() {
    let mut backups = created(0);
    backups.entries.get_mut("main").unwrap().settings.without = vec!["cache".to_owned()];
    let without = vec!["cache".to_owned(), "users".to_owned()];
    complete(&mut backups, FIRST, &peer::BasePlan { without, ..plan() }, NOW);
    assert!(entry(&backups).job.message.ends_with("unfinished: users"));
}

#[test]
fn pruning_stays_due_if_a_base_was_completed_meanwhile() {
    let mut backups = created(0);
    complete(&mut backups, FIRST, &plan(), NOW);
    let mut entry = entry(&backups).clone();
    pruned(&mut entry, 6, &Ok(()), NOW);
    assert!(entry.prune_due && entry.pruned_ms == NOW);
    pruned(&mut entry, 7, &Err("no access".to_owned()), NOW + 1);
    assert_eq!((entry.prune_due, entry.pruned_ms), (false, NOW));
    assert_eq!(
        (entry.prune_error.as_str(), entry.job.state()),
        ("no access", OperationState::Done)
    );
}

#[test]
fn reported_progress_is_added_only_to_the_record_that_it_follows() {
    let mut backups = created(0);
    fix(&mut backups, FIRST, VERSION, &plan());
    add_arcs(&mut backups, FIRST, 0, arcs(1));
    let shown = |as_of| {
        let mut job = entry(&backups).job.clone();
        add_progress(&mut job, &Progress { as_of, bytes: 5, bytes_all: 50, ..Progress::default() });
        (job.bytes_done, job.bytes_all)
    };
    assert_eq!([(1, 1), (1, 0), (2, 1)].map(shown), [(15, 60), (10, 300), (10, 300)]);
}

#[test]
fn a_time_from_a_clock_that_ran_ahead_counts_as_reached() {
    let remaining = |at_ms| remaining_ms(at_ms, 100, NOW);
    assert_eq!([NOW - 1, NOW + 100, NOW + 101].map(remaining), [0, 100, 0]);
}

#[test]
fn the_largest_record_fits_half_a_value_and_survives_encoding() {
    let mut backups = Backups::default();
    let largest = |n: usize| {
        let without = (0..WITHOUT_MAX).map(|keyspace| format!("{keyspace:064}")).collect();
        let (name, url) = (format!("{n:064}"), "/abcdefghi".repeat(73));
        validate(v1::BackupSettings { name, url, without, ..Default::default() }).unwrap()
    };
    let long = Failure { why: "é".repeat(MESSAGE_BYTES_MAX), nodes: (1..100).collect() };
    for n in 0..BACKUPS_MAX {
        let (valid, job) = (largest(n), 2 * n as u64 + 1);
        request(&mut backups, &valid, job, job).unwrap();
        complete(&mut backups, AttemptId { job, attempt: 1 }, &plan(), NOW);
        request(&mut backups, &valid, job + 1, job + 1).unwrap();
        fail(&mut backups, AttemptId { job: job + 1, attempt: 1 }, &long, NOW);
        let entry = backups.entries.get_mut(&valid.settings.name).unwrap();
        pruned(entry, job, &Err(long.why.clone()), NOW);
    }
    let refused = request(&mut backups, &largest(BACKUPS_MAX), 0, 999).unwrap_err();
    assert_eq!(refused.reason, Reason::Conflict);
    assert_eq!(backups.jobs().len(), 2 * BACKUPS_MAX, "no backup loses its jobs to the others");
    let record = backups.to_proto();
    assert!(record.encoded_len() < VALUE_BYTES_MAX / 2, "{}", record.encoded_len());
    assert_eq!(Backups::from_proto(record, backups.owing_to_proto(), 0).unwrap(), backups);
}

#[test]
fn a_node_that_keeps_failing_is_avoided_after_all_have_failed() {
    let mut backups = created(0);
    fail_running(&mut backups, &[1, 2]);
    fail_running(&mut backups, &[3]);
    assert_eq!(entry(&backups).avoided, [1, 2, 3]);
    fail_running(&mut backups, &[3]);
    assert_eq!(entry(&backups).avoided, [3]);
}
