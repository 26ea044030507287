//! Tests the wait for an index, and its queries through pages and failures. The conformance suite
//! tests what they find.

use std::time::Duration;

use coracle_client::scan::Scan;
use coracle_client::testing::{Act, FakeCluster};
use coracle_client::{Client, ErrorKind, KeyPart, KeyValue, key, split_key};
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::harness::{N1, N2, N3, start};

const FIELDS: [&str; 2] = ["$.author", "$.at"];

/// Writes the keys 0 to 19 with falling times. Ada has the even ones.
async fn filled() -> (FakeCluster, Client) {
    let cluster = start(3, 4);
    let kv = cluster.client().await;
    for number in 0..20_u64 {
        let author = if number % 2 == 0 { "ada" } else { "bob" };
        let message = format!(r#"{{"author": "{author}", "at": {}}}"#, 100 - number);
        kv.put(key!("msg", number), message).await.expect("a put");
    }
    assert!(kv.create_index("by-author", FIELDS).await.expect("an index").filled);
    (cluster, kv)
}

fn numbers(entries: &[KeyValue]) -> Vec<u64> {
    let number = |entry: &KeyValue| match split_key(&entry.key)[1] {
        KeyPart::Number(number) => number,
        KeyPart::Text(_) => panic!("{entry:?}"),
    };
    entries.iter().map(number).collect()
}

async fn found(scan: Scan) -> Vec<u64> {
    numbers(&scan.stream().try_collect::<Vec<_>>().await.expect("a query"))
}

#[tokio::test(start_paused = true)]
async fn values_and_bounds_keep_their_types() {
    let (_cluster, kv) = filled().await;
    let index = kv.index("by-author");
    assert_eq!(found(index.scan(("ada", 96))).await, [4]);
    assert!(found(index.scan(["ada", "96"])).await.is_empty());
    assert_eq!(found(index.scan("ada").gt(94).lte(98.0)).await, [4, 2]);
    assert_eq!(found(index.scan("ada").gte(94).lt(98).reverse()).await, [4, 6]);
    assert_eq!(found(index.scan(()).gt("ada").limit(2)).await, [19, 17]);
    for wrong in [kv.scan(..).gt(1), index.scan(f64::NAN), index.scan("ada").prefix("msg/")] {
        assert_eq!(wrong.list(1, None).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    }
    let missing = kv.index("by-autor").list("ada", 1, None).await.unwrap_err();
    assert_eq!((missing.kind(), missing.reason()), (ErrorKind::NotFound, Some("INDEX_NOT_FOUND")));
}

#[tokio::test(start_paused = true)]
async fn a_cursor_pages_in_its_direction_and_outlives_its_key() {
    let (_cluster, kv) = filled().await;
    let index = kv.index("by-author");
    let first = index.list("ada", 5, None).await.unwrap();
    let cursor = first.cursor.as_deref();
    assert_eq!(numbers(&first.entries), [18, 16, 14, 12, 10]);
    kv.delete(key!("msg", 10)).await.unwrap();
    let second = index.list("ada", 5, cursor).await.unwrap();
    assert_eq!((numbers(&second.entries), second.cursor), (vec![8, 6, 4, 2, 0], None));

    let reverse = || index.scan("bob").reverse();
    let newest = reverse().list(3, None).await.unwrap();
    let older = reverse().list(3, newest.cursor.as_deref()).await.unwrap();
    assert_eq!([numbers(&newest.entries), numbers(&older.entries)], [[1, 3, 5], [7, 9, 11]]);
    for other in [index.scan("ada").reverse(), index.scan("bob"), kv.scan(..)] {
        assert_eq!(other.list(5, cursor).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_of_a_snapshot_resumes_on_other_nodes() {
    let (cluster, kv) = filled().await;
    let snapshot = kv.snapshot().await.unwrap();
    kv.put(key!("msg", 2), "no JSON").await.unwrap();
    assert_eq!(found(kv.index("by-author").left_out()).await, [2]);
    for node in [N1, N2, N3] {
        cluster.script(node, [Act::CutAfterPages(1), Act::CutAfterPages(1)]);
    }
    let all = found(snapshot.index("by-author").scan("ada").reverse()).await;
    assert_eq!(all, Vec::from_iter((0..20).step_by(2)));
}

#[tokio::test(start_paused = true)]
async fn a_definition_may_be_repeated_but_not_changed() {
    let (_cluster, kv) = filled().await;
    let again = kv.create_index("by-author", FIELDS).await.unwrap();
    assert_eq!(kv.indexes().await.unwrap(), [again]);
    let began = Instant::now();
    let other = kv.create_index("by-author", FIELDS).matching("msg/*").await.unwrap_err();
    assert!(other.kind() == ErrorKind::Conflict && began.elapsed().as_secs() == 0, "{other}");
    assert!(kv.drop_index("by-author").await.unwrap());
    assert!(!kv.drop_index("by-author").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_wait_outlasts_timeouts_and_an_outage_and_can_be_repeated() {
    let (cluster, kv) = filled().await;
    cluster.hold_fills();
    let create = || kv.create_index("by-time", ["$.at"]);
    let early = create().timeout(Duration::from_secs(1)).await.unwrap_err();
    assert!(early.kind() == ErrorKind::IndexNotFilled && early.is_retryable(), "{early}");
    let query = kv.index("by-time").list((), 1, None).await.unwrap_err();
    assert_eq!(query.kind(), ErrorKind::IndexNotFilled);

    let faults = async {
        sleep(Duration::from_secs(60)).await;
        [N1, N2, N3].into_iter().for_each(|node| cluster.stop(node));
        sleep(kv.operation_timeout() * 2).await;
        [N1, N2, N3].into_iter().for_each(|node| cluster.restart(node));
        sleep(Duration::from_secs(60)).await;
        cluster.finish_fills();
    };
    let (reports, ()) = tokio::join!(create().stream().try_collect::<Vec<_>>(), faults);
    let reports = reports.unwrap();
    let (last, earlier) = reports.split_last().unwrap();
    assert!(last.filled && earlier.len() > 60 && earlier.iter().all(|report| !report.filled));
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_if_its_index_is_replaced() {
    let (cluster, kv) = filled().await;
    cluster.hold_fills();
    let mut reports = kv.create_index("by-time", ["$.at"]).stream();
    assert!(!reports.try_next().await.unwrap().unwrap().filled);
    assert!(kv.drop_index("by-time").await.unwrap());
    cluster.finish_fills();
    kv.create_index("by-time", ["$.author"]).await.unwrap();
    assert_eq!(reports.try_next().await.unwrap_err().kind(), ErrorKind::NotFound);
}
