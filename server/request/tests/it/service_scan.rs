//! Tests scans over four shards on two nodes: order, bounds, a single version, resuming, and long
//! runs of tombstones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::scan::{PAGE_TIME, Scan};

use crate::service_harness::{Node, Nodes, key_on, put, shard_of};

/// Returns all pages of a scan.
pub(crate) async fn pages(
    node: &Node,
    request: v1::ScanRequest,
) -> Result<Vec<v1::ScanResponse>, Fault> {
    let mut scan = Scan::begin(node.router.clone(), request, RequestContext::client(None)).await?;
    let mut pages = Vec::new();
    while let Some(page) = scan.next_page().await? {
        pages.push(page);
    }
    Ok(pages)
}

pub(crate) fn keys(pages: &[v1::ScanResponse]) -> Vec<Bytes> {
    pages.iter().flat_map(|page| &page.entries).map(|entry| entry.key.clone()).collect()
}

/// Writes keys of `default` across all shards, and returns them with their values.
pub(crate) async fn fill(node: &Node, count: usize) -> BTreeMap<Bytes, Bytes> {
    let mut all = BTreeMap::new();
    let value = "v".repeat(200);
    for number in 0..count {
        let key = format!("k{number:04}");
        node.put(put(&key, &format!("{value}{number}"))).await.unwrap();
        all.insert(key.into(), format!("{value}{number}").into());
    }
    all
}

pub(crate) fn scan() -> v1::ScanRequest {
    v1::ScanRequest { page_bytes: 16 << 10, ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn keys_of_all_shards_come_in_order_whole_and_within_bounds() {
    let nodes = Nodes::start().await;
    let all = fill(&nodes.one, 400).await;
    let found = pages(&nodes.two, scan()).await.unwrap();
    assert!(found.len() > 3, "{} pages", found.len());
    assert_eq!(keys(&found), all.keys().cloned().collect::<Vec<_>>());
    assert!(
        found.iter().flat_map(|page| &page.entries).all(|found| {
            found.entry.as_ref().is_some_and(|entry| entry.value == all[&found.key])
        })
    );
    assert!(found.iter().all(|page| page.version == found[0].version && page.version > 0));
    let seen: BTreeSet<_> =
        found.iter().flat_map(|page| &page.steps).map(|at| (at.shard, at.index > 0)).collect();
    assert_eq!(seen.len(), 4, "the pages report a position for each shard: {seen:?}");
    let done: Vec<_> = found.iter().map(|page| page.done).collect();
    assert!(done.iter().rev().skip(1).all(|done| !done) && done.last() == Some(&true));

    let cases = [
        (
            v1::ScanRequest { start: "k0100".into(), end: "k0200".into(), ..scan() },
            "k0100",
            "k0200",
        ),
        (v1::ScanRequest { prefix: "k01".into(), ..scan() }, "k01", "k02"),
        (v1::ScanRequest { prefix: "k01".into(), start: "k0150".into(), ..scan() }, "k0150", "k02"),
        (v1::ScanRequest { prefix: "k01".into(), end: "k0110".into(), ..scan() }, "k01", "k0110"),
        (v1::ScanRequest { start: "k2".into(), end: "k1".into(), ..scan() }, "k2", "k2"),
        (v1::ScanRequest { keys_only: true, ..scan() }, "", "z"),
    ];
    for (request, from, to) in cases {
        let expected: Vec<_> =
            all.keys().filter(|key| *key >= from && *key < to).cloned().collect();
        let limited: Vec<_> = expected.iter().take(25).cloned().collect();
        let keys_only = request.keys_only;
        let reversed: Vec<_> = expected.iter().rev().cloned().collect();
        let found = pages(&nodes.one, request.clone()).await.unwrap();
        assert_eq!(keys(&found), expected, "{request:?}");
        let mut entries = found.iter().flat_map(|page| &page.entries);
        assert!(entries.all(|found| {
            found.entry.as_ref().is_some_and(|entry| entry.value.is_empty() == keys_only)
        }));
        let backwards = v1::ScanRequest { reverse: true, ..request.clone() };
        assert_eq!(keys(&pages(&nodes.one, backwards).await.unwrap()), reversed, "{request:?}");
        let limit = v1::ScanRequest { limit: 25, ..request.clone() };
        assert_eq!(keys(&pages(&nodes.two, limit).await.unwrap()), limited, "{request:?}");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn consecutive_keys_of_one_shard_are_all_returned() {
    let nodes = Nodes::start().await;
    let together = (0..).map(|n| format!("k{n:04}")).filter(|key| shard_of("", key) == 2);
    let keys_there: Vec<String> = together.take(60).collect();
    for key in &keys_there {
        nodes.one.put(put(key, "v")).await.unwrap();
    }
    // One shard supplies far more than its share of the keys.
    for limit in [1, 2, 50, 100] {
        let found = pages(&nodes.one, v1::ScanRequest { limit, ..scan() }).await.unwrap();
        let wanted: Vec<_> = keys_there.iter().take(limit as usize).cloned().collect();
        assert_eq!(keys(&found), wanted);
    }
    let by_seven = v1::ScanRequest { page_entries: 7, ..scan() };
    let found = pages(&nodes.two, by_seven).await.unwrap();
    assert!(found.iter().all(|page| page.entries.len() <= 7));
    assert_eq!(keys(&found), keys_there);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scan_resumes_anywhere_at_its_version_with_nothing_missing_or_twice() {
    let nodes = Nodes::start().await;
    let all = fill(&nodes.one, 200).await;
    for reverse in [false, true] {
        let request = v1::ScanRequest { reverse, limit: 150, ..scan() };
        let mut found = Vec::new();
        let mut token = Bytes::new();
        for turn in 0.. {
            assert!(turn < 1_000, "the scan terminates");
            let node = if turn % 2 == 0 { &nodes.one } else { &nodes.two };
            let resumed = v1::ScanRequest { resume_token: token, ..request.clone() };
            let call = RequestContext::client(None);
            let mut scan = Scan::begin(node.router.clone(), resumed, call).await.unwrap();
            let Some(page) = scan.next_page().await.unwrap() else {
                break;
            };
            token = page.resume_token.clone();
            let done = page.done;
            found.push(page);
            // The scan must not see concurrent writes.
            let late = format!("k0{turn:03}x");
            nodes.one.put(put(&late, "late")).await.unwrap();
            nodes.two.put(put("k0100", "changed")).await.unwrap();
            if done {
                break;
            }
        }
        let mut expected: Vec<_> = all.keys().cloned().collect();
        if reverse {
            // Written during the first scan, before the second.
            let late: Vec<_> = keys(&pages(&nodes.one, scan()).await.unwrap());
            expected = late.into_iter().rev().collect();
            let seen = keys(&found);
            let of_first: Vec<_> = seen.iter().filter(|key| all.contains_key(*key)).collect();
            assert!(of_first.is_sorted_by(|a, b| a > b));
            assert_eq!(seen.len(), 150);
            assert!(seen.iter().all(|key| expected.contains(key)));
        } else {
            assert_eq!(keys(&found), expected[..150]);
        }
        assert!(found.iter().all(|page| page.version == found[0].version));
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scan_with_nothing_left_ends_with_a_last_page() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 3).await;
    let mut requests = vec![
        v1::ScanRequest { prefix: "k".into(), start: "m".into(), ..scan() },
        v1::ScanRequest {
            keyspace: "rows".into(),
            start: "r/2".into(),
            end: "r/1".into(),
            ..scan()
        },
    ];
    // The first page of one exhausts the limit, that of the other the range.
    for request in [
        v1::ScanRequest { limit: 2, ..scan() },
        v1::ScanRequest { start: "k0000".into(), reverse: true, page_entries: 3, ..scan() },
    ] {
        let first = pages(&nodes.one, request.clone()).await.unwrap().remove(0);
        requests.push(v1::ScanRequest { resume_token: first.resume_token, ..request });
    }
    for request in requests {
        let found = pages(&nodes.two, request.clone()).await.unwrap();
        assert!(found.last().is_some_and(|page| page.done && page.version > 0), "{request:?}");
        assert!(keys(&found).is_empty(), "{request:?}");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn read_ahead_returns_each_key_once() {
    let nodes = Nodes::start().await;
    let all: Vec<_> = fill(&nodes.one, 200).await.into_keys().collect();
    for only in [None, Some(3)] {
        let only_shard = only.map(|shard| v1::Route { shard, shard_epoch: 1 });
        let request = v1::ScanRequest { page_entries: 7, only_shard, ..scan() };
        let call = RequestContext::client(None);
        let mut scan = Scan::begin(nodes.two.router.clone(), request, call).await.unwrap();
        let mut found = Vec::new();
        for turn in 0.. {
            let Some(page) = scan.next_page().await.unwrap() else { break };
            found.push(page);
            if turn % 4 > 0 {
                assert!(scan.prefetch().await);
            }
            if turn % 4 == 2 {
                scan.release();
            }
        }
        let here = |key: &&Bytes| {
            only.is_none_or(|shard| shard_of("", std::str::from_utf8(key).unwrap()) == shard)
        };
        let expected: Vec<_> = all.iter().filter(here).cloned().collect();
        assert!(found.len() > 5 && keys(&found) == expected, "{only:?}: {:?}", keys(&found));
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scan_holds_every_write_acknowledged_before_it() {
    let nodes = Nodes::start().await;
    for round in 0..20 {
        for shard in 1..=4 {
            let node = if round % 2 == 0 { &nodes.one } else { &nodes.two };
            node.put(put(&key_on(shard), &round.to_string())).await.unwrap();
        }
        let found = pages(&nodes.two, scan()).await.unwrap();
        let values = found.iter().flat_map(|page| &page.entries);
        let values: Vec<_> =
            values.map(|found| found.entry.as_ref().unwrap().value.clone()).collect();
        assert_eq!(values, vec![Bytes::from(round.to_string()); 4]);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn short_scan_sends_one_request_per_shard() {
    let nodes = Nodes::start().await;
    let all = fill(&nodes.one, 40).await;
    for _ in 0..10 {
        nodes.one.put(put("k0007", "changed")).await.unwrap();
        // After a scan, a write's version may be slightly ahead of the clock.
        tokio::time::sleep(Duration::from_millis(5)).await;
        let before = nodes.net.forwards.load(Ordering::SeqCst);
        let found = pages(&nodes.two, scan()).await.unwrap();
        assert_eq!(keys(&found).len(), all.len());
        let asked = nodes.net.forwards.load(Ordering::SeqCst) - before;
        assert_eq!(asked, 2, "two of the four shards are led elsewhere");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn entity_scan_reads_one_shard_and_pages_through_tombstones() {
    let nodes = Nodes::start().await;
    let row = |number: usize| Bytes::from(format!("r/{number:06}"));
    for number in (0..36_000).step_by(1_000) {
        write_rows(&nodes.one, number, gone).await;
    }
    write_rows(&nodes.one, 36_000, value).await;
    nodes.one.put(v1::PutRequest { keyspace: "rows".into(), ..put("s/1", "other") }).await.unwrap();

    let rows = v1::ScanRequest { keyspace: "rows".into(), prefix: "r/".into(), ..scan() };
    let found = pages(&nodes.two, rows.clone()).await.unwrap();
    assert!(found[0].entries.is_empty() && !found[0].done, "the tombstones end a page");
    let expected: Vec<_> = (36_000..37_000).map(row).collect();
    assert_eq!(keys(&found), expected);
    let shard = shard_of("rows", "r/");
    assert!(found.iter().all(|page| page.served.is_some_and(|served| served.shard == shard)));
    assert!(found.iter().all(|page| page.version == found[0].version));
    let again = pages(&nodes.two, rows.clone()).await.unwrap();
    assert!(!again[0].entries.is_empty(), "the next scan seeks past them");
    assert_eq!(keys(&again), expected);

    let backwards = v1::ScanRequest { reverse: true, limit: 3, ..rows };
    let found = pages(&nodes.one, backwards).await.unwrap();
    assert_eq!(keys(&found), expected.iter().rev().take(3).cloned().collect::<Vec<_>>());
    let every = v1::ScanRequest { keyspace: "rows".into(), ..scan() };
    let found = keys(&pages(&nodes.one, every).await.unwrap());
    assert_eq!((found.len(), found.last()), (1_001, Some(&Bytes::from("s/1"))));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn skipping_tombstones_hides_no_older_or_newer_version() {
    for reverse in [false, true] {
        let nodes = Nodes::start().await;
        let (keyspace, prefix) = ("rows".to_owned(), Bytes::from("r/"));
        let rows = v1::ScanRequest { keyspace, prefix, reverse, ..scan() };
        let with = |read| pages(&nodes.one, v1::ScanRequest { read, ..rows.clone() });
        let at = |at_version| with(Some(v1::ReadOptions { at_version, ..Default::default() }));
        let row = |key| v1::PutRequest { keyspace: "rows".into(), ..put(key, "v") };
        write_rows(&nodes.one, 0, value).await;
        let before = with(None).await.unwrap()[0].version;
        // More than `STEPS_BEFORE_SEEK` versions, so that a reverse scan never sees the newest.
        for _ in 0..20 {
            nodes.one.put(row("r/000700")).await.unwrap();
        }
        write_rows(&nodes.one, 0, gone).await;
        let empty = nodes.one.put(row("s/")).await.unwrap().version;
        let mut revived = vec!["r/000300", "r/000700"];
        for key in &revived {
            nodes.one.put(row(key)).await.unwrap();
        }
        if reverse {
            revived.reverse();
        }
        for _ in 0..2 {
            assert!(keys(&at(empty).await.unwrap()).is_empty());
            assert_eq!(keys(&with(None).await.unwrap()), revived);
            assert_eq!(keys(&at(before).await.unwrap()).len(), 1_000);
        }
        nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn expired_keys_are_not_skipped_at_an_earlier_version() {
    let nodes = Nodes::start().await;
    let rows = v1::ScanRequest { keyspace: "rows".into(), prefix: "r/".into(), ..scan() };
    let brief =
        || v1::operation::Kind::Put(v1::PutOperation { ttl_ms: 1_000, ..Default::default() });
    write_rows(&nodes.one, 0, brief).await;
    let at_version = pages(&nodes.one, rows.clone()).await.unwrap()[0].version;
    nodes.clock.advance(Duration::from_secs(2));
    assert!(keys(&pages(&nodes.one, rows.clone()).await.unwrap()).is_empty());
    let read = Some(v1::ReadOptions { at_version, ..Default::default() });
    let earlier = pages(&nodes.one, v1::ScanRequest { read, ..rows }).await.unwrap();
    assert_eq!(keys(&earlier).len(), 1_000);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn check_for_changes_skips_no_tombstone() {
    let nodes = Nodes::start().await;
    let (keyspace, prefix) = ("rows".to_owned(), Bytes::from("r/"));
    let rows = v1::ScanRequest { keyspace, prefix, ..scan() };
    write_rows(&nodes.one, 0, gone).await;
    let unchanged_since = pages(&nodes.one, rows.clone()).await.unwrap()[0].version;
    let (keyspace, key) = ("rows".to_owned(), Bytes::from("r/000501"));
    let put = v1::PutRequest { keyspace: keyspace.clone(), ..put("r/000501", "v") };
    nodes.one.put(put).await.unwrap();
    let delete = v1::DeleteRequest { keyspace, key, ..Default::default() };
    nodes.one.execute(Operation::Delete(delete)).await.unwrap();
    // By then a scan joins the runs around that key.
    for _ in 0..40 {
        nodes
            .one
            .put(v1::PutRequest {
                keyspace: "rows".into(),
                key: "r/z".into(),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let rows = v1::ScanRequest { end: "r/z".into(), ..rows };
    pages(&nodes.one, rows.clone()).await.unwrap();
    let read = Some(v1::ReadOptions { unchanged_since, ..Default::default() });
    let changed = pages(&nodes.one, v1::ScanRequest { read, ..rows }).await.unwrap_err();
    assert_eq!(changed.text(metadata::KEY), Some("r/000501"));
    nodes.stop().await;
}

fn value() -> v1::operation::Kind {
    v1::operation::Kind::Put(v1::PutOperation { value: "v".into(), ..Default::default() })
}

fn gone() -> v1::operation::Kind {
    v1::operation::Kind::Delete(v1::DeleteOperation {})
}

/// Puts or deletes a thousand rows of the entity `r` at once.
async fn write_rows(node: &Node, first: usize, kind: fn() -> v1::operation::Kind) {
    let operations = (first..first + 1_000).map(|number| v1::Operation {
        key: format!("r/{number:06}").into(),
        condition: None,
        kind: Some(kind()),
    });
    let operations = operations.collect();
    let write = v1::WriteRequest { keyspace: "rows".into(), operations, ..Default::default() };
    node.execute(Operation::Write(write)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn tombstones_are_skipped_in_resumable_time_limited_pages() {
    let nodes = Nodes::start().await;
    // More than three shard pages of tombstones, which no scan has passed yet.
    let delete_all = async || {
        for first in (0..100_000).step_by(1_000) {
            write_rows(&nodes.one, first, gone).await;
        }
    };
    let around = ["a", "b", "c", "d", "q", "s", "t", "u", "v"].map(|row| format!("{row}/1"));
    for key in &around {
        nodes.one.put(v1::PutRequest { keyspace: "rows".into(), ..put(key, "v") }).await.unwrap();
    }
    let mut expected: Vec<_> = around.iter().map(|key| Bytes::from(key.clone())).collect();
    // Each shard page of tombstones exceeds the time limit of a scan page.
    nodes.net.page_delay_ms.store(2 * PAGE_TIME.as_millis() as u64, Ordering::SeqCst);
    let away = if shard_of("rows", "r/") <= 2 { &nodes.two } else { &nodes.one };
    for reverse in [false, true] {
        let request = v1::ScanRequest { keyspace: "rows".into(), reverse, ..scan() };
        let (mut found, mut token) = (Vec::new(), Bytes::new());
        delete_all().await;
        loop {
            let resumed = v1::ScanRequest { resume_token: token.clone(), ..request.clone() };
            let call = RequestContext::client(None);
            let mut scan = Scan::begin(away.router.clone(), resumed, call).await.unwrap();
            let page = scan.next_page().await.unwrap().unwrap();
            assert_ne!(page.resume_token, token, "every page makes progress");
            token = page.resume_token.clone();
            let done = page.done;
            found.push(page);
            if done {
                break;
            }
        }
        assert!(found.len() >= 4, "{} pages", found.len());
        assert!(found.iter().any(|page| page.entries.is_empty() && !page.done));
        assert_eq!(keys(&found), expected);
        assert!(found.iter().all(|page| page.version == found[0].version));
        if reverse {
            delete_all().await;
        }
        let whole = pages(away, request).await.unwrap();
        assert_eq!(keys(&whole), expected, "on one stream");
        expected.reverse();
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn page_needs_a_shard_and_fixed_version_reports_the_arc() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 40).await;
    let route = |shard, shard_epoch| Some(v1::Route { shard, shard_epoch });
    let one = v1::ScanRequest { only_shard: route(3, 1), ..scan() };
    let found = keys(&pages(&nodes.one, one.clone()).await.unwrap());
    assert!(!found.is_empty());
    assert!(found.iter().all(|key| shard_of("", std::str::from_utf8(key).unwrap()) == 3));
    let stale = v1::ScanRequest { only_shard: route(3, 9), ..one };
    assert_eq!(pages(&nodes.one, stale).await.unwrap_err().reason, Reason::StaleRoute);
    let nowhere = nodes.one.execute(Operation::Scan(scan())).await.unwrap_err();
    assert_eq!(nowhere.reason, Reason::InvalidArgument);

    let fix = |version| {
        let question = v1::FixVersionRequest { route: route(2, 0), version, ..Default::default() };
        nodes.two.execute(Operation::FixVersion(question))
    };
    let Answer::FixVersion(first) = fix(0).await.unwrap() else { panic!("a version") };
    assert_eq!((first.start, first.end, first.epoch), (1 << 62, 2 << 62, 1));
    let key = key_on(2);
    let written = nodes.one.put(put(&key, "later")).await.unwrap();
    assert!(written.version > first.version, "no later write gets a version that was fixed");
    let far = fix(first.version + (3_600_000 << 16)).await.unwrap_err();
    assert_eq!(far.reason, Reason::ClockOutOfBound);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn token_of_another_scan_is_refused() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 200).await;
    let found = pages(&nodes.one, scan()).await.unwrap();
    let token = found[0].resume_token.clone();
    for other in [
        v1::ScanRequest { prefix: "k".into(), ..scan() },
        v1::ScanRequest { reverse: true, ..scan() },
        v1::ScanRequest { keyspace: "rows".into(), ..scan() },
    ] {
        let other = v1::ScanRequest { resume_token: token.clone(), ..other };
        assert_eq!(pages(&nodes.one, other).await.unwrap_err().reason, Reason::InvalidArgument);
    }
    let damaged = v1::ScanRequest { resume_token: token.slice(1..), ..scan() };
    assert_eq!(pages(&nodes.one, damaged).await.unwrap_err().reason, Reason::InvalidArgument);
    let last = found.last().unwrap().resume_token.clone();
    let over = v1::ScanRequest { resume_token: last, ..scan() };
    assert!(keys(&pages(&nodes.one, over).await.unwrap()).is_empty());
    nodes.stop().await;
}
