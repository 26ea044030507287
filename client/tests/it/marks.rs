//! Tests reads after a write's mark, with genuine, damaged, old and forged marks.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_client::admin::SplitAt;
use coracle_client::testing::{FakeCluster, Refusal};
use coracle_client::{Client, Consistency, ErrorKind, Operation, Read, Served, Written};
use coracle_proto::token::{Seen, SessionToken};

use crate::harness::{N1, N2, N3};

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts one shard, and returns a writer and a reader whose nearest replica is the follower `N2`.
async fn start() -> (FakeCluster, Client, Client) {
    let fake = FakeCluster::shape().shards(1).led_by(N1).zones(["a", "b", "c"]).start();
    let writer = fake.client().await;
    let reader = fake.client_builder().zone("b").connect().await.expect("a client");
    writer.put("k", "old").await.expect("a put");
    (fake, writer, reader)
}

async fn read_after(kv: &Client, mark: &str) -> (String, Served) {
    let Read { entry, served } = kv.get("k").after_write(mark).read().await.expect("a get");
    (String::from_utf8_lossy(&entry.expect("present").value).into_owned(), served)
}

#[tokio::test(start_paused = true)]
async fn follower_serves_once_it_has_the_write() {
    let (fake, writer, reader) = start().await;
    fake.hold_back(N2, Duration::from_millis(50));
    let written = writer.put("k", "new").await.expect("a put");
    let (value, served) = read_after(&reader, &written.mark()).await;
    assert_eq!((&*value, served.node), ("new", N2));

    let batch = writer.batch([Operation::put("k", "newer")]).await.expect("a batch");
    assert_eq!(read_after(&reader, &batch.mark().expect("applied")).await.0, "newer");
    let failed = writer.batch([Operation::check("k").if_absent()]).await.expect("a batch");
    assert_eq!(failed.mark(), None);
}

#[tokio::test(start_paused = true)]
async fn mark_outlasts_lag_leader_changes_splits_and_merges() {
    let (fake, writer, reader) = start().await;
    fake.hold_back(N2, HOUR);
    let first = writer.put("k", "first").await.expect("a put").mark();
    assert_eq!(read_after(&reader, &first).await.0, "first");
    let left = fake.shards()[0];
    fake.move_leader(left, N3);
    assert_eq!(read_after(&reader, &first).await.0, "first");

    // The key moves to the child, and back with the merge.
    writer.admin().split_shard(left, SplitAt::Position(1), false).await.expect("a split");
    assert_eq!(read_after(&reader, &first).await.0, "first");
    let second = writer.put("k", "second").await.expect("a put");
    assert_ne!(second.served.shard, left);
    assert_eq!(read_after(&reader, &second.mark()).await.0, "second");
    writer.admin().merge_shards(left, second.served.shard, false).await.expect("a merge");
    assert_eq!(read_after(&reader, &second.mark()).await.0, "second");
}

#[tokio::test(start_paused = true)]
async fn leader_serves_without_a_usable_mark() {
    let (fake, writer, reader) = start().await;
    fake.hold_back(N2, HOUR);
    let written = writer.put("k", "new").await.expect("a put");
    let served = Served { shard: coracle_client::ShardId(99), index: 0, ..written.served };
    let of_another_shard = Written { served, ..written }.mark();
    let reader = reader.with_consistency(Consistency::Any).from_any_replica();
    for mark in ["", "é", &written.mark()[1..], &"A".repeat(52), &of_another_shard] {
        fake.take_requests();
        assert_eq!(read_after(&reader, mark).await.0, "new", "{mark:?}");
        let asked: Vec<_> = fake.take_requests().iter().map(|request| request.node).collect();
        assert_eq!(asked, [N1], "{mark:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn forged_mark_fails_no_read_and_stays_out_of_the_session() {
    let (fake, writer, reader) = start().await;
    let written = writer.put("k", "new").ttl(HOUR).await.expect("a put");
    let forge = |index| {
        let mut token = SessionToken::default();
        token.observe(written.served.shard, Seen { epoch: u64::MAX, index }, u64::MAX);
        URL_SAFE_NO_PAD.encode(token.encode())
    };
    let reader = reader.with_consistency(Consistency::Session);
    for index in [0, u64::MAX] {
        assert_eq!(read_after(&reader, &forge(index)).await.0, "new");
    }
    // Servers refuse an index beyond the leader's log.
    fake.refuse(1, Refusal::new("INVALID_ARGUMENT"));
    assert_eq!(read_after(&reader, &forge(u64::MAX)).await.0, "new");
    // They also wait for the index, perhaps for longer than the call may take.
    fake.delay_node(N2, Duration::from_millis(250));
    let hurried = reader.get("k").after_write(&forge(u64::MAX)).timeout(Duration::from_millis(100));
    assert!(hurried.await.expect("a get").is_some());
    fake.delay_node(N2, Duration::ZERO);

    let read = reader.get("k").read().await.expect("a session read");
    assert_eq!((read.entry.is_some(), read.served.node), (true, N2));
}

#[tokio::test(start_paused = true)]
async fn old_mark_allows_a_stale_read_unless_the_level_forbids_it() {
    let (fake, writer, reader) = start().await;
    let old = writer.put("k", "old").await.expect("a put");
    tokio::time::advance(Duration::from_secs(2)).await;
    fake.hold_back(N2, Duration::from_secs(1));
    reader.put("k", "new").await.expect("a put");
    assert_eq!(read_after(&reader, &old.mark()).await.0, "old");
    for level in [Consistency::Session, Consistency::Bounded(Duration::from_micros(1))] {
        assert_eq!(read_after(&reader.with_consistency(level), &old.mark()).await.0, "new");
    }
    let both = reader.get("k").at(old.version).after_write(&old.mark()).await;
    assert_eq!(both.expect_err("contradictory").kind(), ErrorKind::InvalidArgument);
}
