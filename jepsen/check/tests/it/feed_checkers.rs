//! Tests the checkers of the change feed: each accepts a correct history, and names the rule that a
//! changed one breaks.

use coracle_jepsen_check::checker::caches::{self, CacheOp};
use coracle_jepsen_check::checker::feeds::{self, FeedOp, Opening, Seen, Start};
use coracle_jepsen_check::checker::queues::{self, QueueOp};
use coracle_jepsen_check::checker::snapshots::{self, SnapshotOp};
use coracle_jepsen_check::checker::subscriptions::{self, SubscriptionOp};
use coracle_jepsen_check::checker::{FINAL_READ, LOST, Violation};
use coracle_jepsen_check::history::calls::{Call, CallEnd};

/// Returns successful calls of client 0, one a second.
fn history<A>(acts: impl IntoIterator<Item = A>) -> Vec<Call<A>> {
    let call = |(second, act): (u64, A)| {
        let began_us = second * 1_000_000;
        Call { client: 0, began_us, ended_us: began_us + 1, end: CallEnd::Ok, act }
    };
    (0..).zip(acts).map(call).collect()
}

/// A correct history with its checker.
struct Correct<A> {
    calls: Vec<Call<A>>,
    check: fn(&[Call<A>]) -> Vec<Violation>,
}

impl<A: Clone> Correct<A> {
    fn new(acts: Vec<A>, check: fn(&[Call<A>]) -> Vec<Violation>) -> Correct<A> {
        let correct = Correct { calls: history(acts), check };
        correct.allows(|_| ());
        correct
    }

    fn after(&self, change: impl FnOnce(&mut Vec<Call<A>>)) -> Vec<Violation> {
        let mut calls = self.calls.clone();
        change(&mut calls);
        (self.check)(&calls)
    }

    #[track_caller]
    fn allows(&self, change: impl FnOnce(&mut Vec<Call<A>>)) {
        let found = self.after(change);
        assert!(found.is_empty(), "{found:?}");
    }

    #[track_caller]
    fn breaks(&self, rule: &str, change: impl FnOnce(&mut Vec<Call<A>>)) {
        let found = self.after(change);
        assert!(found.iter().any(|it| it.rule.contains(rule)), "{rule:?} is not in {found:?}");
    }
}

const KEY: &str = "k:1/0";

fn seen(version: u64, value: Option<u64>, before: Option<u64>) -> Seen {
    Seen { key: KEY.to_owned(), version, value, expires_at_ms: None, before }
}

fn open(start: Start, is_calm: bool) -> FeedOp {
    let opening = Opening { prefix: "k:".to_owned(), start, with_before: true, is_calm };
    FeedOp::Open { slot: 0, opening }
}

fn resolved(changes: &[Seen], version: u64) -> FeedOp {
    FeedOp::Resolved { slot: 0, changes: changes.to_vec(), version }
}

fn scan(entries: &[Seen], version: u64) -> FeedOp {
    FeedOp::Scan { slot: 0, version, entries: entries.to_vec() }
}

/// A put, a deletion and a put. A stream starts from a snapshot after the first, and is resumed.
fn watched() -> (Correct<FeedOp>, [Seen; 2]) {
    let write = |version, value| FeedOp::Write { effects: vec![(KEY.to_owned(), value)], version };
    let changes = [seen(20, None, Some(10)), seen(30, Some(3), None)];
    let acts = vec![
        write(10, Some(1)),
        write(20, None),
        write(30, Some(3)),
        open(Start::Snapshot, false),
        resolved(&[seen(10, Some(1), None)], 15),
        open(Start::After(15), true),
        resolved(&changes, 40),
        scan(&changes[1..], 40),
        FeedOp::Wait { key: KEY.to_owned() },
        FeedOp::Gone { slot: 0, oldest: Some(41) },
    ];
    (Correct::new(acts, feeds::check), changes)
}

#[test]
fn lost_doubled_and_reordered_changes_are_found() {
    let (feed, [delete, put]) = watched();
    let (lost, reordered) = ([put.clone()], [put.clone(), delete.clone()]);
    let doubled = [delete.clone(), put.clone(), delete.clone(), put.clone()];
    feed.breaks("every change up to", |calls| calls[6].act = resolved(&lost, 40));
    feed.breaks("order", |calls| calls[6].act = resolved(&reordered, 40));
    feed.breaks("arrives once", |calls| calls[6].act = resolved(&doubled, 40));
    feed.breaks("arrives once", |calls| calls[8].act = resolved(&lost, 50));
    // The stream's snapshot is at version 15.
    let write = |version| FeedOp::Write { effects: vec![("k:2/0".to_owned(), None)], version };
    feed.breaks("above its first resolved", |calls| calls[8].act = write(15));
    feed.allows(|calls| calls[8].act = write(41));
    feed.breaks("never fall", |calls| calls[8].act = resolved(&[], 39));
    let repeated_after_a_fault = feed.after(|calls| {
        calls[5].act = open(Start::After(15), false);
        calls[6].act = resolved(&doubled, 40);
    });
    assert_eq!(repeated_after_a_fault.iter().map(|it| it.rule).collect::<Vec<_>>(), [FINAL_READ]);
}

#[test]
fn wrong_and_late_changes_are_found() {
    let (feed, [delete, put]) = watched();
    let put_as_delete = [delete.clone(), seen(30, None, None)];
    feed.breaks("equals its write", |calls| calls[6].act = resolved(&put_as_delete, 40));
    feed.breaks("equals its write", |calls| calls[2].end = CallEnd::Fail);
    feed.allows(|calls| calls[2].end = CallEnd::Unknown);
    feed.allows(|calls| calls[1].act = FeedOp::Clear { prefix: "k:1".to_owned() });
    feed.breaks("equals its write", |calls| calls[1].act = FeedOp::Clear { prefix: "k:2".into() });
    let without_before = [seen(20, None, None), put.clone()];
    feed.breaks("replaced", |calls| calls[6].act = resolved(&without_before, 40));
    feed.breaks("equals a scan", |calls| calls[7].act = scan(&[], 40));
    feed.allows(|calls| {
        calls[6].act = resolved(&[delete, Seen { expires_at_ms: Some(1), ..put }], 1 << 16);
        calls[7].act = scan(&[], 1 << 16);
        calls.pop();
    });
    feed.breaks("within 2 s", |calls| calls[8].ended_us += 2_000_000);
    feed.breaks("VERSION_GONE", |calls| calls[9].act = FeedOp::Gone { slot: 0, oldest: Some(40) });
    feed.breaks("VERSION_GONE", |calls| calls[9].act = FeedOp::Gone { slot: 0, oldest: None });
}

#[test]
fn misplaced_and_inexact_snapshots_are_found() {
    let write = |value, version| SnapshotOp::Write { key: 1, value, version };
    let read = |entry| SnapshotOp::Read { version: 15, seen: vec![(1, entry), (2, None)] };
    let take = |version| SnapshotOp::Take { version };
    let acts = vec![write(1, 10), take(15), write(2, 20), read(Some((10, 1)))];
    let snapshot = Correct::new(acts, snapshots::check);
    snapshot.breaks("covers", |calls| calls[1].act = take(9));
    snapshot.breaks("higher version", |calls| calls[1].act = take(20));
    for wrong in [None, Some((20, 2)), Some((10, 7))] {
        snapshot.breaks("state at its version", |calls| calls[3].act = read(wrong));
    }
    snapshot.allows(|calls| calls[0].end = CallEnd::Unknown);
    snapshot.breaks("state at its version", |calls| calls[0].end = CallEnd::Fail);
    snapshot.breaks(FINAL_READ, |calls| calls.truncate(3));
}

#[test]
fn stale_cached_reads_are_found() {
    let write = |is_delete, version| CacheOp::Write { key: 1, is_delete, version };
    let read = |version| CacheOp::Read { key: 1, bound_ms: 1_500, version };
    let acts = vec![write(false, 10), write(false, 20), read(Some(20)), read(Some(20))];
    let cache = Correct::new(acts, |calls| caches::check(calls).violations);
    let mut by_another = cache.calls.clone();
    (by_another[2].client, by_another[2].act) = (1, read(Some(10)));
    let verdict = caches::check(&by_another);
    assert_eq!((verdict.violations.len(), verdict.age_us_max), (0, 999_999));
    cache.breaks("its client", |calls| calls[2].act = read(Some(10)));
    cache.breaks("bound", |calls| (calls[3].client, calls[3].act) = (1, read(Some(10))));
    cache.breaks("bound", |calls| calls[3].act = read(None));
    cache.breaks("its client", |calls| {
        calls[1].end = CallEnd::Unknown;
        calls[3].act = read(Some(10));
    });
    cache.allows(|calls| (calls[2].act, calls[3].act) = (write(true, 30), read(None)));
}

/// Returns a correct history whose calls are one lease apart.
fn correct_queue(acts: Vec<QueueOp>) -> Correct<QueueOp> {
    let mut correct = Correct { calls: history(acts), check: queues::check };
    for call in &mut correct.calls {
        move_to(call, call.began_us / 1_000 * queues::LEASE.as_secs());
    }
    correct.allows(|_| ());
    correct
}

fn move_to(call: &mut Call<QueueOp>, time_ms: u64) {
    (call.began_us, call.ended_us) = (time_ms * 1_000, time_ms * 1_000 + 1);
}

#[test]
fn lost_tasks_and_shared_leases_are_found() {
    let take = |attempt| QueueOp::Take { task: 1, attempt };
    let done = |attempt| QueueOp::End { task: 1, attempt, is_done: true };
    let left = |attempts, is_dead| QueueOp::Left { task: 1, attempts, is_dead };
    let acts = vec![QueueOp::Push { task: 1 }, take(1), take(2), done(2), QueueOp::Final];
    let queue = correct_queue(acts);
    queue.breaks("only pushed", |calls| calls[0].end = CallEnd::Fail);
    queue.breaks("handed out once", |calls| calls[1].act = take(2));
    queue.breaks("current lease", |calls| calls[3].act = done(1));
    queue.breaks("is gone", |calls| (calls[2].act, calls[3].act) = (done(1), take(2)));
    queue.breaks("is gone", |calls| calls.extend(history([left(2, false)])));
    queue.breaks(LOST, |calls| calls[3].end = CallEnd::Fail);
    queue.allows(|calls| calls[3].end = CallEnd::Unknown);
    queue.allows(|calls| {
        let mut acts = vec![QueueOp::Push { task: 1 }];
        acts.extend((1..=10).map(take).chain([left(10, true), QueueOp::Final]));
        *calls = correct_queue(acts).calls;
    });
    let (spent, handle) = (QueueOp::Spent { task: 2 }, QueueOp::Handle { task: 2 });
    queue.breaks("has seen it", |calls| calls.extend(history([spent])));
    queue.allows(|calls| calls.extend(history([handle, spent])));
    queue.allows(|calls| calls.extend(history([QueueOp::Abandon, spent])));
    queue.breaks("ten attempts", |calls| calls[3].act = left(9, true));
    queue.breaks("ten attempts", |calls| calls[2].act = take(11));
    queue.breaks(FINAL_READ, |calls| calls.truncate(4));
}

#[test]
fn takes_within_a_lease_and_overlooked_tasks_are_found() {
    let (task, rule) = (1, "within a lease");
    let take = |attempt| QueueOp::Take { task, attempt };
    let lease = |attempt, end_ms| QueueOp::Lease { task, attempt, end_ms };
    let left = QueueOp::Left { task, attempts: 2, is_dead: false };
    let first = [QueueOp::Push { task }, take(1), lease(1, 50_000)];
    let queue =
        correct_queue([&first[..], &[take(2), lease(2, 53_000), left, QueueOp::Final]].concat());
    queue.breaks(rule, |calls| calls[4].act = lease(2, 52_999));
    queue.breaks(rule, |calls| move_to(&mut calls[3], 4_400));
    queue.allows(|calls| move_to(&mut calls[3], 4_500));

    let add = |calls: &mut Vec<Call<QueueOp>>, act, end, time_ms| {
        calls.push(Call { act, end, ..calls[0] });
        move_to(calls.last_mut().unwrap(), time_ms);
    };
    let extend = QueueOp::Extend { task, attempt: 1 };
    queue.breaks(rule, |calls| add(calls, extend, CallEnd::Ok, 5_000));
    queue.allows(|calls| add(calls, extend, CallEnd::Unknown, 5_000));
    queue.allows(|calls| add(calls, extend, CallEnd::Ok, 4_000));
    queue.breaks(rule, |calls| add(calls, lease(1, 50_001), CallEnd::Ok, 4_000));
    queue.breaks("current lease", |calls| add(calls, extend, CallEnd::Ok, 10_000));

    let failed_at = |end, time_ms| {
        move |calls: &mut Vec<Call<QueueOp>>| {
            calls[4].act = lease(2, 51_000);
            add(calls, QueueOp::End { task, attempt: 1, is_done: false }, end, time_ms);
        }
    };
    queue.allows(failed_at(CallEnd::Unknown, 8_000));
    queue.breaks(rule, failed_at(CallEnd::Unknown, 10_000));
    queue.breaks(rule, failed_at(CallEnd::Fail, 8_000));
    queue.breaks("overlooked", |calls| calls[4].act = QueueOp::Overlooked { task });
}

#[test]
fn attempts_that_are_skipped_without_a_cause_are_found() {
    let (task, rule) = (1, "skips an attempt");
    let take = |attempt| QueueOp::Take { task, attempt };
    let left = |attempts| QueueOp::Left { task, attempts, is_dead: false };
    let acts = vec![QueueOp::Push { task }, QueueOp::Doubt, take(2), left(2), QueueOp::Final];
    let queue = correct_queue(acts);
    queue.breaks(rule, |calls| calls[1].end = CallEnd::Fail);
    queue.breaks(rule, |calls| move_to(&mut calls[1], 7_000));
    queue.allows(|calls| (calls[2].act, calls[3].act) = (take(3), left(3)));
    queue.breaks(rule, |calls| (calls[2].act, calls[3].act) = (take(4), left(4)));
    // Only a take with an unknown outcome may act after its end.
    queue.breaks(rule, |calls| calls[3].act = left(3));
    queue.allows(|calls| (calls[1].end, calls[3].act) = (CallEnd::Unknown, left(3)));
}

#[test]
fn undelivered_and_repeated_changes_are_found() {
    use SubscriptionOp::{Dead, Deliver, Final, Gap, Join, Write};
    let write = |version| Write { key: 1, version };
    let acked = |version, attempt| Deliver { key: 1, version, attempt, is_acknowledged: true };
    let failed = Deliver { key: 1, version: 20, attempt: 1, is_acknowledged: false };
    let acts = vec![write(10), write(20), Join, acked(10, 1), failed, acked(20, 2), Final];
    let group = Correct::new(acts, subscriptions::check);
    group.breaks("until it is acknowledged", |calls| calls[5].act = failed);
    group.allows(|calls| calls[5].act = Dead { key: 1, version: 20 });
    let gap_at = |second: u64, oldest| {
        move |calls: &mut Vec<Call<SubscriptionOp>>| {
            (calls[5].ended_us, calls[5].act) = (second * 1_000_000, Gap { after: 10, oldest });
        }
    };
    group.allows(gap_at(60, 20));
    group.allows(gap_at(60, 32_000 << 16));
    group.breaks("history has passed", gap_at(50, 20));
    group.breaks("history has passed", gap_at(60, 40_000 << 16));
    group.breaks("until it is", |calls| calls[5].act = Gap { after: 10, oldest: 19 });
    group.breaks("in order", |calls| calls.swap(3, 4));
    group.breaks("only written", |calls| calls[0].end = CallEnd::Fail);
    group.breaks("at most ten", |calls| calls[5].act = acked(20, 11));
    group.breaks("come again", |calls| calls[4].act = acked(10, 2));
    group.allows(|calls| (calls[3].client, calls[4].act) = (1, acked(10, 2)));
    group.breaks(FINAL_READ, |calls| calls.truncate(6));
}
