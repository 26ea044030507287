//! Tests counters that keep or get a TTL.

use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::{Client, ErrorKind, Operation};

const MINUTE: Duration = Duration::from_secs(60);

async fn expiry(kv: &Client) -> Option<u64> {
    kv.get("n").await.expect("a get").expect("present").expires_at_ms
}

#[tokio::test(start_paused = true)]
async fn ttl_counts_from_the_first_increment() {
    let fake = FakeCluster::start();
    let kv = fake.client().await;
    let count = async || kv.increment("n", 1).ttl(MINUTE).await.expect("an increment").value;
    assert_eq!(count().await, 1);
    let first = expiry(&kv).await.expect("a TTL");
    fake.advance(MINUTE / 2);
    fake.lose_answers(1);
    assert_eq!(count().await, 2);
    assert_eq!(kv.increment("n", 1).await.expect("an increment").value, 3);
    assert_eq!(expiry(&kv).await, Some(first));
    fake.advance(MINUTE / 2);
    assert_eq!(count().await, 1);
    assert!(expiry(&kv).await >= Some(first + 60_000));

    kv.increment("n", 1).clear_ttl().await.expect("an increment");
    assert_eq!((count().await, expiry(&kv).await), (3, None));
}

#[tokio::test(start_paused = true)]
async fn increment_sees_the_earlier_operations_of_its_batch() {
    let fake = FakeCluster::start();
    let kv = fake.client().await;
    let run = async |first: Operation, second: Operation| {
        let outcome = kv.batch([first, second]).await.expect("a batch");
        (outcome.results[1].counter, expiry(&kv).await.is_some())
    };
    let add = || Operation::increment("n", 1);
    assert_eq!(run(Operation::put("n", "5").ttl(MINUTE), add().keep_ttl()).await, (6, true));
    assert_eq!(run(Operation::put("n", "5"), add().ttl(MINUTE)).await, (6, false));
    assert_eq!(run(Operation::delete("n"), add().ttl(MINUTE).keep_ttl()).await, (1, true));
}

#[tokio::test(start_paused = true)]
async fn rate_limit_ends_although_its_key_was_permanent() {
    let fake = FakeCluster::start();
    let kv = fake.client().await;
    for limit in [0, 9] {
        kv.put("n", "1").await.expect("a put");
        kv.increment("n", 1).ttl(MINUTE).within(..=limit).await.expect("an increment");
        assert_eq!(expiry(&kv).await, None, "a stock stays");
        let counted = kv.increment("n", 1).ttl(MINUTE).try_within(..=limit).await.unwrap();
        assert_eq!(counted.counter.map(|counter| counter.value), (limit == 9).then_some(3));
        assert!(counted.expires_at_ms.is_some() && counted.expires_at_ms == expiry(&kv).await);
        fake.advance(MINUTE);
        assert_eq!(kv.get("n").await.expect("a get"), None);
    }
}

#[tokio::test(start_paused = true)]
async fn ttl_out_of_range_is_not_sent() {
    let fake = FakeCluster::start();
    let kv = fake.client().await;
    let zero = kv.increment("n", 1).ttl(Duration::ZERO).await.expect_err("zero");
    assert_eq!(zero.kind(), ErrorKind::InvalidArgument);
    let long = kv.increment("n", 1).ttl(Duration::MAX).await.expect_err("too long");
    assert!(long.to_string().contains("TTL_MAX"), "{long}");
    assert_eq!(fake.requests_seen(), 0);
}
