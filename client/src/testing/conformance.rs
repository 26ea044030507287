//! Checks a cluster's guarantees to clients. The suite runs against both fake and real clusters, so
//! a service's unit tests can rely on everything that it covers.
//!
//! Each check uses its own keys, so the cluster may hold other data. A failed check panics. The
//! suite injects no faults.
//!
//! The checks call a [`Subject`]: the Rust client, or a client in another language. They make admin
//! calls through the Rust client, and check log positions only where the subject reports them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;

use crate::admin::{Admin, NewKeyspace};
use crate::answer::{KeyValue, Version};
use crate::client::Client;
use crate::error::ErrorKind;
use crate::session::Consistency;

mod subject;
mod rust_client;
mod handle;
mod harness;
mod history;
mod appends;
mod feed;
mod indexes;
mod queues;
mod small;
mod transactions;

pub use handle::{Call, Handle};
pub use harness::KEYSPACE;
pub use subject::{
    Answer, BatchResult, Condition, Detail, Failure, Method, Operation, Request, Subject,
    WriteResult,
};

use harness::{
    Testbed, keys, mismatch, ok, refused, run_id, value, wait_until_expired, with_entities,
};

/// Runs all checks in sequence, passing each one's name to `started` first.
///
/// # Panics
/// If the cluster violates a guarantee.
pub async fn run(kv: &Client, mut started: impl FnMut(&str)) {
    let plain = Handle::new(Arc::new(kv.clone()));
    let entities = plain.keyspace(KEYSPACE);
    run_checks(&Testbed { admin: kv.admin(), plain, entities }, &mut started).await;
    started("a watch reports each write once, and resumes after a version");
    feed::watches_report_each_write(kv).await;
    started("a snapshot reads several keyspaces at one version");
    feed::snapshots_span_keyspaces(kv).await;
    started("a watch continues its snapshot");
    feed::watches_continue_snapshots(kv).await;
    started("a touch changes only the TTL, and a put can keep it");
    small::ttls_change_apart_from_values(kv).await;
    started("a write returns the entry that it replaced");
    small::writes_return_the_replaced_entry(kv).await;
    started("a counter stays within its bounds, also across entities");
    small::counters_stay_within_bounds(kv).await;
    started("an increment returns its key's expiry, even if it is refused");
    small::increments_return_the_expiry(kv).await;
    started("a list pages in both directions");
    small::lists_page_in_both_directions(kv).await;
    started("a query finds the keys from before its index, and follows every write");
    indexes::queries_follow_every_write(kv).await;
    started("an index orders values by type and value, and compares them exactly");
    indexes::values_are_ordered_and_compared_exactly(kv).await;
    started("a query by parts of the key pages in both directions, and resumes");
    indexes::queries_page_and_resume(kv).await;
    started("a wrong definition or query is refused, and an index can be replaced");
    indexes::mistakes_change_nothing(kv).await;
    started("appends number without gaps: alone, in a batch and in a transaction");
    appends::numbers_have_no_gaps_and_rise_with_versions(kv).await;
    started("an append never overwrites, and stays within its entity");
    appends::a_wrong_append_changes_nothing(kv).await;
    started("every write takes another key's expiry");
    appends::an_expiry_passes_from_key_to_key(kv).await;
    started("a transaction notices a new key in its scan, and pushes once");
    transactions::scans_exclude_phantoms_and_push_once(kv).await;
    started("a transaction without writes notices a key that came and went");
    transactions::reads_are_validated(kv).await;
    started("a transaction increments without reading, and pushes with a delay");
    transactions::increments_read_nothing(kv).await;
    started("a queue hands out its oldest due task first");
    queues::the_oldest_task_comes_first(kv).await;
    started("a push ends a wait, and so does a delayed task that comes due");
    queues::a_due_task_ends_a_wait(kv).await;
    started("an extended task stays hidden, and can be finished");
    queues::an_extended_task_is_finished(kv).await;
    started("a worker that has lost its lease cannot change the task");
    queues::a_stale_receipt_changes_nothing(kv).await;
    started("a task is dead once its last attempt fails or is abandoned");
    queues::the_last_attempt_leaves_a_dead_task(kv).await;
}

/// Runs the checks of [`run`], except those that need the Rust client, through `subject`, which is
/// a client of the cluster of `admin`. They use only keyspaces that begin with `name`, so runs with
/// different names can share a cluster.
///
/// # Panics
/// If the cluster or the subject violates a guarantee.
pub async fn run_subject(
    admin: Admin,
    subject: Arc<dyn Subject>,
    name: &str,
    started: impl FnMut(&str),
) {
    let entities = Handle::new(subject).keyspace(name);
    let plain = entities.keyspace(&format!("{name}-plain"));
    ok(admin.create_keyspace(NewKeyspace::new(plain.name())).await);
    run_checks(&Testbed { admin, plain, entities }, started).await;
}

async fn run_checks(testbed: &Testbed, mut started: impl FnMut(&str)) {
    ok(testbed.admin.create_keyspace(with_entities(testbed.entities.name())).await);
    started("versions rise with every write of a key");
    versions_rise(testbed).await;
    started("a failed condition returns the current entry");
    conditional_writes(testbed).await;
    started("a batch is atomic");
    batches_are_atomic(testbed).await;
    started("a batch over several entities is atomic too");
    batches_span_entities(testbed).await;
    started("counters are decimal and reject other values");
    decimal_counters(testbed).await;
    started("a counter keeps its TTL, and gets one when it is created");
    counters_with_ttl(testbed).await;
    started("increments from many tasks add up");
    increments_add_up(testbed).await;
    started("expired keys are absent for reads, conditions and scans");
    expired_keys_are_absent(testbed).await;
    started("a multi-get returns keys in request order");
    multi_get_keeps_order(testbed).await;
    started("a scan shows a range in key order, in both directions");
    range_scans(testbed).await;
    started("a scan reads one version despite concurrent writes");
    scans_read_one_version(testbed).await;
    started("a scan continues after its resume token");
    scans_resume(testbed).await;
    started("a stepwise delete-range deletes exactly its range");
    history::stepwise_delete_range(testbed).await;
    started("a delete-range within one entity can be atomic");
    history::atomic_delete_range(testbed).await;
    started("an atomic delete-range rejects too many keys");
    history::atomic_delete_range_limit(testbed).await;
    started("a read at a version returns the value at that version");
    history::historical_reads(testbed).await;
    started("a scan at a version returns the state at that version");
    history::historical_scans(testbed).await;
    started("a longer history does not restore dropped versions");
    history::history_is_set(testbed).await;
    if testbed.plain.has(Detail::Sessions) {
        started("a session reads its own writes and exports its mark");
        session_reads(testbed).await;
    }
    started("a read after a write's mark includes that write");
    reads_after_writes(testbed).await;
    started("a request that exceeds a limit is not applied");
    limits_are_enforced(testbed).await;
    started("keyspaces are isolated and keep their entity rule");
    keyspaces_are_isolated(testbed).await;
}

async fn versions_rise(testbed: &Testbed) {
    let kv = &testbed.plain;
    let mut last = Version(0);
    for round in 0..20u32 {
        let written = match round % 4 {
            3 => ok(kv.delete("conformance-version").await),
            _ => ok(kv.put("conformance-version", round.to_string()).await),
        };
        assert!(written.version > last, "{} after {last}", written.version);
        last = written.version;
        let (entry, served) = ok(kv.get("conformance-version").read().await);
        let expected = (round % 4 != 3).then_some(last);
        assert_eq!(entry.map(|entry| entry.version), expected, "round {round}");
        if let Some((read, written)) = served.zip(written.served) {
            assert!(read.index >= written.index, "a read is not behind the write");
        }
    }
    let again = ok(kv.delete("conformance-version").await);
    assert!(again.version > last, "deleting an absent key is a write too");
}

async fn conditional_writes(testbed: &Testbed) {
    let kv = &testbed.plain;
    let key = "conformance-condition";
    ok(kv.delete(key).await);
    let written = ok(kv.put(key, "a").if_absent().await);
    assert!(written.applied, "the key was deleted, found {:?}", written.current);
    let first = written.version;
    let current = mismatch(ok(kv.put(key, "b").if_absent().await)).expect("present");
    assert_eq!((&current.value[..], current.version), (&b"a"[..], first));
    assert!(!ok(kv.put(key, "b").if_version(Version(first.0 + 1)).await).applied);
    assert!(!ok(kv.put(key, "b").if_value("x").await).applied);
    assert!(!ok(kv.delete(key).if_value("x").await).applied);
    assert!(!ok(kv.delete(key).if_version(Version(first.0 - 1)).await).applied);
    let unchanged = ok(kv.get(key).await).expect("the key still exists");
    assert_eq!((&unchanged.value[..], unchanged.version), (&b"a"[..], first));
    assert!(ok(kv.put(key, "b").if_version(first).await).applied);
    assert!(!ok(kv.put(key, "c").if_version(first).await).applied, "only once");
    assert!(ok(kv.put(key, "c").if_value("b").await).applied);
    assert!(ok(kv.delete(key).if_value("c").await).applied);
    assert_eq!(mismatch(ok(kv.put(key, "d").if_version(first).await)), None, "the key is absent");
    assert_eq!(mismatch(ok(kv.put(key, "d").if_value("c").await)), None);
}

async fn batches_are_atomic(testbed: &Testbed) {
    let kv = &testbed.entities;
    for key in ["b/1", "b/2", "b/3", "b/n"] {
        ok(kv.delete(key).await);
    }
    let done = ok(kv
        .batch([
            Operation::put("b/1", "one").if_absent(),
            Operation::put("b/2", "two"),
            Operation::increment("b/n", 5),
            Operation::increment("b/n", -2),
            Operation::check("b/3").if_absent(),
        ])
        .await);
    let version = done.applied.expect("all conditions hold");
    assert_eq!(done.results.len(), 5);
    assert_eq!((done.results[2].counter, done.results[3].counter), (5, 3));
    for key in ["b/1", "b/2", "b/n"] {
        let entry = ok(kv.get(key).await).expect("the key was written");
        assert_eq!(entry.version, version, "{key}: one version for all");
    }
    assert_eq!(value(kv, "b/n").await.as_deref(), Some(&b"3"[..]), "the last write wins");
    let failed = ok(kv
        .batch([
            Operation::put("b/2", "changed"),
            Operation::delete("b/1").if_value("other"),
            Operation::put("b/3", "new"),
            Operation::check("b/3").if_value("x"),
        ])
        .await);
    assert_eq!(failed.applied, None);
    let failures: Vec<_> = failed.results.iter().map(|result| result.condition_failed).collect();
    assert_eq!(failures, [false, true, false, true], "each failed condition is reported");
    let current = failed.results[1].current.as_ref().expect("the current entry");
    assert_eq!((&current.value[..], current.version), (&b"one"[..], version));
    assert_eq!(failed.results[3].current, None, "the key was absent");
    assert_eq!(value(kv, "b/2").await.as_deref(), Some(&b"two"[..]), "nothing has changed");
    assert_eq!(value(kv, "b/3").await, None);
}

async fn batches_span_entities(testbed: &Testbed) {
    for kv in [&testbed.entities, &testbed.plain] {
        let done = ok(kv.batch([Operation::put("e1/a", "1"), Operation::put("e2/b", "1")]).await);
        let stale = [Operation::put("e1/a", "2"), Operation::put("e2/b", "2").if_absent()];
        let failed = ok(kv.batch(stale).await);
        assert!(failed.applied.is_none() && failed.results[1].condition_failed, "{failed:?}");
        for key in ["e1/a", "e2/b"] {
            let entry = ok(kv.get(key).await).expect("the key was written");
            assert_eq!(Some(entry.version), done.applied, "{key}: one version for all");
        }
        ok(kv.batch([Operation::delete("e1/a"), Operation::delete("e2/b")]).await);
    }
}

async fn decimal_counters(testbed: &Testbed) {
    let kv = &testbed.plain;
    let key = "conformance-counter";
    ok(kv.delete(key).await);
    assert_eq!(ok(kv.increment(key, 7).await), 7, "absent counts as 0");
    assert_eq!(ok(kv.increment(key, -10).await), -3);
    assert_eq!(value(kv, key).await.as_deref(), Some(&b"-3"[..]), "kept as decimal text");
    ok(kv.put(key, "40").await);
    assert_eq!(ok(kv.increment(key, 2).await), 42);
    ok(kv.put(key, "1").ttl(Duration::from_secs(3_600)).await);
    assert_eq!(ok(kv.increment(key, 1).await), 2);
    assert_eq!(ok(kv.get(key).await).expect("there").expires_at_ms, None, "TTL is cleared");
    ok(kv.put(key, i64::MAX.to_string()).await);
    refused(kv.increment(key, 1).await, ErrorKind::InvalidArgument);
    ok(kv.put(key, "many").await);
    refused(kv.increment(key, 1).await, ErrorKind::InvalidArgument);
    assert_eq!(value(kv, key).await.as_deref(), Some(&b"many"[..]), "the value is unchanged");
}

async fn counters_with_ttl(testbed: &Testbed) {
    let kv = &testbed.entities;
    let (key, hour) = ("c/n", Duration::from_secs(3_600));
    let stored = async || ok(kv.get(key).await).expect("the counter exists");
    let in_an_hour = |version: Version| Some((version.0 >> 16) + 3_600_000);
    ok(kv.delete(key).await);
    assert_eq!(ok(kv.increment(key, 1).ttl(hour).await), 1);
    let created = stored().await;
    assert_eq!(created.expires_at_ms, in_an_hour(created.version), "a new counter gets the TTL");
    assert_eq!(ok(kv.increment(key, 1).ttl(2 * hour).await), 2);
    assert_eq!(stored().await.expires_at_ms, created.expires_at_ms, "counted from the first");
    assert_eq!(ok(kv.increment(key, 1).keep_ttl().await), 3);
    assert_eq!(stored().await.expires_at_ms, created.expires_at_ms, "the TTL is kept");

    ok(kv.delete(key).await);
    assert_eq!(ok(kv.increment(key, 1).keep_ttl().await), 1);
    assert_eq!(ok(kv.increment(key, 1).ttl(hour).await), 2);
    assert_eq!(stored().await.expires_at_ms, None, "only a new counter gets a TTL");

    ok(kv.delete(key).await);
    let creates = Operation { ttl: Some(hour), ..Operation::increment(key, 4) };
    let keeps = Operation { keep_ttl: true, ..Operation::increment(key, 1) };
    let done = ok(kv.batch([creates, keeps]).await);
    assert_eq!((done.results[0].counter, done.results[1].counter), (4, 5));
    assert_eq!(stored().await.expires_at_ms, done.applied.and_then(in_an_hour), "in a batch too");

    ok(kv.delete(key).await);
    assert_eq!(ok(kv.increment(key, 9).ttl(Duration::from_millis(100)).await), 9);
    wait_until_expired(kv, key).await;
    assert_eq!(ok(kv.increment(key, 1).ttl(hour).await), 1, "an expired counter starts again");
    let again = stored().await;
    assert_eq!(again.expires_at_ms, in_an_hour(again.version), "with a new TTL");
    ok(kv.delete(key).await);
}

async fn increments_add_up(testbed: &Testbed) {
    let kv = &testbed.plain;
    let key = "conformance-sum";
    ok(kv.delete(key).await);
    let add = |_| async { ok(kv.increment(key, 1).await) };
    let mut seen = futures_util::future::join_all((0..100).map(add)).await;
    seen.sort_unstable();
    assert_eq!(seen, (1..=100).collect::<Vec<i64>>(), "each increment sees a distinct sum");
    assert_eq!(value(kv, key).await.as_deref(), Some(&b"100"[..]));
}

async fn expired_keys_are_absent(testbed: &Testbed) {
    let kv = &testbed.entities;
    let ttl = Duration::from_millis(1_200);
    for key in ["t/short", "t/long", "t/kept"] {
        ok(kv.delete(key).await);
    }
    ok(kv.put("t/short", "x").ttl(ttl).await);
    ok(kv.put("t/long", "x").ttl(Duration::from_secs(3_600)).await);
    ok(kv.put("t/kept", "x").ttl(ttl).await);
    ok(kv.put("t/kept", "y").await);
    let entry = ok(kv.get("t/short").await).expect("not expired yet");
    let version_ms = entry.version.0 >> 16;
    assert_eq!(entry.expires_at_ms, Some(version_ms + 1_200), "counted from the version");
    assert_eq!(ok(kv.get("t/kept").await).expect("there").expires_at_ms, None);
    wait_until_expired(kv, "t/short").await;
    let current = mismatch(ok(kv.put("t/long", "y").if_absent().await)).expect("present");
    let version_ms = current.version.0 >> 16;
    assert_eq!(current.expires_at_ms, Some(version_ms + 3_600_000), "same as in a read");
    let keys = keys(&kv.scan(..).prefix("t/").await);
    assert_eq!(keys, ["t/kept", "t/long"]);
    let session = kv.with_consistency(Consistency::Session);
    assert_eq!(value(&session, "t/short").await, None, "gone for sessions too");
    let again = ok(kv.put("t/short", "z").if_absent().await);
    assert!(again.applied, "an expired key satisfies if_absent");
    assert_eq!(ok(kv.increment("t/n", 1).await), 1);
    ok(kv.delete("t/n").await);
}

async fn multi_get_keeps_order(testbed: &Testbed) {
    let kv = &testbed.plain;
    for number in 0..10 {
        ok(kv.put(format!("conformance-many-{number}"), number.to_string()).await);
    }
    let wanted = [9, 3, 3, 11, 0];
    let got = ok(kv.multi_get(wanted.map(|number| format!("conformance-many-{number}"))).await);
    let got: Vec<_> = got.into_iter().map(|entry| entry.map(|entry| entry.value)).collect();
    let expected = [Some("9"), Some("3"), Some("3"), None, Some("0")];
    assert_eq!(got, expected.map(|value| value.map(Bytes::from)));
}

async fn range_scans(testbed: &Testbed) {
    let kv = &testbed.entities;
    // Several entities, so that the keys span shards.
    let all: Vec<String> = (0..30).map(|number| format!("s{number:02}/k")).collect();
    for key in &all {
        ok(kv.put(key.clone(), key.clone()).await);
    }
    let scanned = async |scan: Call<Vec<KeyValue>>| keys(&scan.await);
    let range = || kv.scan("s00/k".."s99");
    assert_eq!(scanned(range()).await, all);
    let reverse: Vec<String> = all.iter().rev().cloned().collect();
    assert_eq!(scanned(range().reverse()).await, reverse);
    assert_eq!(scanned(range().reverse().limit(3)).await, reverse[..3]);
    assert_eq!(scanned(range().limit(7)).await, all[..7]);
    assert_eq!(scanned(kv.scan("s05/k".."s08/k")).await, all[5..8], "the end is exclusive");
    assert_eq!(scanned(kv.scan(..).prefix("s1")).await, all[10..20]);
    assert_eq!(scanned(kv.scan("s07/".."s08").prefix("s07/")).await, all[7..8], "one entity");
    assert!(scanned(kv.scan("s08".."s05")).await.is_empty());
    let pairs: Vec<KeyValue> = ok(range().keys_only().await);
    assert!(pairs.iter().all(|pair| pair.value.is_empty() && pair.version > Version(0)));
}

async fn scans_read_one_version(testbed: &Testbed) {
    let kv = &testbed.entities;
    // Several entities, with values large enough for several pages.
    let key = |number: u32| format!("v{number}/k");
    let padding = "x".repeat(300 << 10);
    for number in 0..10 {
        ok(kv.put(key(number), format!("before{padding}")).await);
    }
    let mut pages = kv.scan("v".."w").pages();
    let first = ok(pages.try_next().await).expect("a page");
    let mut entries = first.entries;
    assert!(entries.len() < 10, "a page holds 1 MiB at most");
    for number in 0..10 {
        let written = ok(kv.put(key(number), "after").await);
        assert!(written.version > first.version, "later writes get higher versions");
    }
    ok(kv.put("v99/k", "after").await);
    while let Some(page) = ok(pages.try_next().await) {
        assert_eq!(page.version, first.version, "one version throughout");
        entries.extend(page.entries);
    }
    assert_eq!(entries.len(), 10, "later inserts are invisible");
    assert!(entries.iter().all(|pair| pair.value.starts_with(b"before")), "so are later updates");
    let now: Vec<KeyValue> = ok(kv.scan("v".."w").await);
    assert_eq!(now.len(), 11, "a new scan sees the new state");
    assert!(now.iter().all(|pair| pair.value == "after"));
    ok(kv.delete("v99/k").await);
}

async fn scans_resume(testbed: &Testbed) {
    let kv = &testbed.entities;
    // Large enough for several pages.
    let big = Bytes::from(vec![b'x'; 400 << 10]);
    let all: Vec<String> = (0..8).map(|number| format!("r/{number}")).collect();
    for key in &all {
        ok(kv.put(key.clone(), big.clone()).await);
    }
    let scan = || kv.scan(..).prefix("r/");
    let (mut found, mut token, mut version) = (Vec::new(), Bytes::new(), None);
    loop {
        let mut pages = scan().resume(token.clone()).pages();
        let Some(page) = ok(pages.try_next().await) else { break };
        found.extend(keys(&Ok(page.entries.clone())));
        assert_eq!(*version.get_or_insert(page.version), page.version, "one version throughout");
        if !page.is_last || kv.has(Detail::TokenOnLastPage) {
            token = page.resume_token;
        }
        // Writes between pages must not affect the rest of the scan.
        ok(kv.put("r/0", "changed").await);
        ok(kv.put("r/9", "new").await);
        if found.len() >= all.len() || page.is_last {
            break;
        }
    }
    assert_eq!(found, all, "no gaps and no duplicates");
    let other = kv.scan(..).prefix("s").resume(token).pages().try_next().await;
    refused(other.map(|_| ()), ErrorKind::InvalidArgument);
    for key in all.iter().map(String::as_str).chain(["r/9"]) {
        ok(kv.delete(key.to_owned()).await);
    }
}

async fn session_reads(testbed: &Testbed) {
    let session = testbed.plain.with_consistency(Consistency::Session);
    let run_id = run_id();
    for round in 0..50u32 {
        let key = format!("conformance-session-{}", round % 7);
        let value = format!("{run_id}-{round}");
        ok(session.put(key.clone(), value.clone()).await);
        let (entry, served) = ok(session.get(key.clone()).read().await);
        let entry = entry.expect("the session sees its own write");
        assert_eq!(entry.value, value, "served by {served:?}");
        let mark = ok(session.session_mark().await);
        ok(session.take_in(mark).await);
        let many = ok(session.multi_get([key]).await);
        assert_eq!(many[0].as_ref().map(|entry| &entry.value[..]), Some(value.as_bytes()));
    }
    let damaged = session.take_in("no mark").await;
    refused(damaged, ErrorKind::InvalidArgument);
}

async fn reads_after_writes(testbed: &Testbed) {
    let kv = &testbed.entities;
    for round in 0..24u32 {
        // Several entities, so that the keys span shards.
        let (key, value) = (format!("m{}/k", round % 8), Bytes::from(round.to_string()));
        let (mark, expected) = match round % 3 {
            0 => (ok(kv.put(key.clone(), value.clone()).await).mark, Some(value)),
            1 => {
                (ok(kv.batch([Operation::put(key.clone(), value.clone())]).await).mark, Some(value))
            }
            _ => (ok(kv.delete(key.clone()).await).mark, None),
        };
        let mark = mark.expect("an applied write has a mark");
        let is_url_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
        assert!(!mark.is_empty() && mark.bytes().all(is_url_safe), "{mark:?} fits into a cookie");
        let entry = ok(kv.get(key.clone()).after_write(&mark).await);
        assert_eq!(entry.map(|entry| entry.value), expected, "round {round}");

        let newest = ok(kv.put(key.clone(), "newer").await).version;
        for damaged in ["", "no mark", &mark[..mark.len() / 2]] {
            let (entry, served) = ok(kv.get(key.clone()).after_write(damaged).read().await);
            assert_eq!(entry.map(|entry| entry.version), Some(newest), "after {damaged:?}");
            assert!(served.is_none_or(|served| served.leader), "the leader answers: {served:?}");
        }
    }
    assert_eq!(ok(kv.put("m0/k", "x").if_absent().await).mark, None, "nothing was written");
    assert_eq!(ok(kv.batch([Operation::check("m0/k").if_absent()]).await).mark, None);
}

async fn limits_are_enforced(testbed: &Testbed) {
    let kv = &testbed.plain;
    refused(kv.put("", "v").await, ErrorKind::InvalidArgument);
    refused(kv.put(vec![b'k'; 4_097], "v").await, ErrorKind::TooLarge);
    refused(kv.put("conformance-limit", vec![0; (1 << 20) + 1]).await, ErrorKind::TooLarge);
    refused(kv.batch([]).await, ErrorKind::InvalidArgument);
    let longest = vec![b'k'; 4_096];
    let largest = Bytes::from(vec![7; 1 << 20]);
    ok(kv.put(longest.clone(), largest.clone()).await);
    let entry = ok(kv.get(longest.clone()).await).expect("the largest allowed entry");
    assert_eq!(entry.value, largest);
    ok(kv.delete(longest).await);
    ok(kv.put("conformance-limit", "").await);
    let empty = ok(kv.get("conformance-limit").await).expect("an empty value is a value");
    assert!(empty.value.is_empty());
}

async fn keyspaces_are_isolated(testbed: &Testbed) {
    let (kv, other) = (&testbed.plain, &testbed.entities);
    ok(kv.put("conformance-apart", "here").await);
    ok(other.delete("conformance-apart").await);
    assert_eq!(value(kv, "conformance-apart").await.as_deref(), Some(&b"here"[..]));
    assert_eq!(value(other, "conformance-apart").await, None);
    ok(testbed.admin.create_keyspace(with_entities(other.name())).await);
    let differs = testbed.admin.create_keyspace(NewKeyspace::new(other.name())).await;
    refused(differs, ErrorKind::Conflict);
    refused(kv.keyspace("conformance-none").get("k").await, ErrorKind::NotFound);
    refused(kv.keyspace("system").put("k", "v").await, ErrorKind::NotFound);
}
