//! Repeats operations that consist of several calls, such as transfers and votes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use coracle_client::Error;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use crate::failure::Failure;
use crate::schedule::offset;
use crate::tally::Tally;

/// Repeats each caller's operation for `window`, and counts them all in `tally`. Returns how many
/// succeeded within the window, because contended operations can end long after it.
pub(super) async fn run<F>(
    callers: Vec<F>,
    window: Duration,
    tally: &mut Tally,
) -> Result<u64, Failure>
where
    F: Fn() -> BoxFuture<'static, Result<(), String>> + Send + 'static,
{
    run_at(0, callers, window, tally).await
}

/// Like [`run`], but all callers together begin at most `rate` operations a second, unless that is
/// 0. A latency counts from when the operation begins.
pub(super) async fn run_at<F>(
    rate: u64,
    callers: Vec<F>,
    window: Duration,
    tally: &mut Tally,
) -> Result<u64, Failure>
where
    F: Fn() -> BoxFuture<'static, Result<(), String>> + Send + 'static,
{
    let (begin, next) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let (end, mut tasks) = (begin + window, JoinSet::new());
    for operation in callers {
        let next = next.clone();
        tasks.spawn(async move {
            let (mut tally, mut answered) = (Tally::default(), 0_u64);
            while Instant::now() < end {
                if rate > 0 {
                    let due = begin + offset(next.fetch_add(1, Relaxed), rate);
                    if due >= end {
                        break;
                    }
                    tokio::time::sleep_until(due.into()).await;
                }
                let (began, pending) = (Instant::now(), operation());
                let result = pending.await;
                answered += u64::from(result.is_ok() && Instant::now() < end);
                tally.record(began.elapsed(), result.err());
            }
            (tally, answered)
        });
    }
    let mut answered = 0;
    while let Some(ended) = tasks.join_next().await {
        let (own, count) = ended.map_err(Failure::of("a caller"))?;
        tally.add(&own);
        answered += count;
    }
    Ok(answered)
}

/// Names an error in a tally.
pub(super) fn label(error: Error) -> String {
    format!("{:?}", error.kind())
}
