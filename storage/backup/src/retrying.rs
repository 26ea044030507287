//! Repeats the calls to a bucket during an outage, so that its users need no loops of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::bucket::{Bucket, Listing};
use crate::error::Error;
use crate::url::BucketUrl;

/// How long a call is repeated if the bucket has not answered yet, since its address may be wrong,
/// or not since another call gave up.
const UNHEARD_MAX: Duration = Duration::from_secs(3);

/// First pause before a call is repeated. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Longest pause. It is short, because writes may be waiting for a promotion.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A bucket whose calls are [`Error::Unavailable`] only after a long outage.
pub struct Retrying {
    bucket: Arc<dyn Bucket>,
    outage_max: Duration,
    /// Whether the call that ended last had an answer.
    is_heard: AtomicBool,
}

impl Retrying {
    /// Wraps a bucket. Each call is repeated for at most `outage_max`.
    pub fn new(bucket: Arc<dyn Bucket>, outage_max: Duration) -> Retrying {
        Retrying { bucket, outage_max, is_heard: AtomicBool::new(false) }
    }

    fn repeat<'a, T: Send + 'a>(
        &'a self,
        attempt: impl Fn() -> BoxFuture<'a, Result<T, Error>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Error>> {
        Box::pin(async move {
            let (began, mut pause) = (Instant::now(), PAUSE_MIN);
            let mut failing_since = None;
            loop {
                let result = attempt().await;
                let is_answer = !matches!(result, Err(Error::Unavailable { .. }));
                // A single attempt may take longer than `outage_max`, and then gets a second one.
                let is_over = match self.is_heard.load(Ordering::Relaxed) {
                    true => {
                        failing_since.get_or_insert_with(Instant::now).elapsed() >= self.outage_max
                    }
                    false => began.elapsed() >= UNHEARD_MAX,
                };
                if is_answer || is_over {
                    self.is_heard.store(is_answer, Ordering::Relaxed);
                    return result;
                }
                sleep(pause).await;
                pause = PAUSE_MAX.min(pause * 2);
            }
        })
    }
}

impl Bucket for Retrying {
    fn url(&self) -> &BucketUrl {
        self.bucket.url()
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        self.repeat(move || self.bucket.put(name, bytes.clone()))
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.repeat(move || self.bucket.get(name, bytes_max))
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        self.repeat(move || self.bucket.list(folder))
    }

    fn size<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        self.repeat(move || self.bucket.size(name))
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        self.repeat(move || self.bucket.delete(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Buckets, MemoryBuckets};

    #[tokio::test(start_paused = true)]
    async fn only_a_bucket_that_has_answered_is_awaited_for_long() {
        let store = MemoryBuckets::default();
        let bucket = store.open(&BucketUrl::parse("s3://bk").unwrap()).unwrap();
        let bucket = Retrying::new(bucket, Duration::from_secs(60));
        let seconds_to_fail = async || {
            let began = Instant::now();
            store.set_unavailable(true);
            assert!(matches!(bucket.list("").await, Err(Error::Unavailable { .. })));
            began.elapsed().as_secs()
        };
        assert_eq!(seconds_to_fail().await, 3);

        store.set_unavailable(false);
        store.lose_put_answers(2);
        bucket.put("a", "data".into()).await.unwrap();
        let calls = store.calls();
        assert!(matches!(bucket.get("b", 4).await, Err(Error::Missing { .. })));
        assert_eq!(store.calls(), calls + 1, "an answer is final");

        store.set_unavailable(true);
        let outage = async {
            sleep(Duration::from_secs(50)).await;
            store.set_unavailable(false);
        };
        assert_eq!(tokio::join!(bucket.get("a", 4), outage).0.unwrap(), "data");
        assert_eq!([seconds_to_fail().await, seconds_to_fail().await], [60, 3]);
    }
}
