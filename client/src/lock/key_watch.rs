//! Reads one key again whenever it may have changed or expired. A watch only shortens the wait, so
//! this also works without a change log or the right to watch.
//!
//! The watches of a lock's waiters form a line on their node, and only the first gets changes.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed::LINE_PATIENCE;
use coracle_proto::v1;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::answer::Entry;
use crate::error::{Error, ErrorKind};
use crate::request::{CallContext, Get};
use crate::watch::{OnOutage, RawWatch};

/// Time between reads without an open watch, and after a failed read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time between reads with an open watch, which stalls silently during an outage.
const WATCHED_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time that a queued waiter leaves to those ahead when it finds the lock free. If the lock is free
/// then too, the line is stuck, and the waiter tries out of turn.
const OUT_OF_TURN_WAIT: Duration = LINE_PATIENCE.saturating_mul(2);

/// Shortest wait for an expiry. The client only estimates the cluster's time.
const EXPIRY_WAIT_MIN: Duration = Duration::from_millis(20);

/// Wait after a watch has failed. The usual causes, a setting or a grant, seldom change.
const REOPEN_AFTER: Duration = Duration::from_secs(30);

/// A sequence of linearizable reads of one key.
pub(crate) struct KeyWatch {
    context: CallContext,
    key: Bytes,
    in_line: bool,
    changes: Option<RawWatch>,
    standing: Standing,
    /// When to start a watch if there is none.
    open_at: Instant,
    /// When to read again if no change arrives; `None` before the first read.
    read_at: Option<Instant>,
}

/// What the watch reports from now on.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Standing {
    /// Nothing yet, or nothing since it has failed.
    Closed,
    /// That the waiters ahead have left.
    Queued,
    /// Every write.
    Open,
}

/// A place among the waiters of a lock, until it is dropped. Not a stable API.
#[doc(hidden)]
pub struct Waiter(KeyWatch);

/// Returns whether a caller that waits anyway should wait for this error to pass.
pub(crate) fn is_passing(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unavailable
            | ErrorKind::Overloaded
            | ErrorKind::TimedOut
            | ErrorKind::RateLimited
            | ErrorKind::RetryWindowPassed
    )
}

impl KeyWatch {
    pub(crate) fn new(context: CallContext, key: Bytes) -> KeyWatch {
        let (standing, open_at) = (Standing::Closed, Instant::now());
        KeyWatch { context, key, in_line: false, changes: None, standing, open_at, read_at: None }
    }

    /// Reads the key: at once the first time, later when it may have changed.
    pub(crate) async fn next(&mut self) -> Result<Option<Entry>, Error> {
        if let Some(read_at) = self.read_at {
            self.wait(read_at).await;
        }
        let read = Get::new(self.context.clone(), self.key.clone()).await;
        let is_watched = self.standing != Standing::Closed && read.is_ok();
        let mut wait = if is_watched { WATCHED_POLL_INTERVAL } else { POLL_INTERVAL };
        if self.standing == Standing::Queued {
            // An expiry is left to the first of the line too.
            if matches!(read, Ok(None)) {
                wait = OUT_OF_TURN_WAIT;
            }
        } else if let Ok(Some(Entry { expires_at_ms: Some(expires_at_ms), .. })) = &read {
            let now_ms = self.context.driver.watcher.session.cluster_time_ms();
            let until_expiry = Duration::from_millis(expires_at_ms.saturating_sub(now_ms));
            wait = wait.min(until_expiry.max(EXPIRY_WAIT_MIN));
        }
        self.read_at = Some(Instant::now() + wait);
        read
    }

    async fn wait(&mut self, until: Instant) {
        if self.changes.is_none() && Instant::now() >= self.open_at {
            let request = v1::WatchRequest {
                start: self.key.clone(),
                end: [&self.key[..], &b"\0"[..]].concat().into(),
                keys_only: true,
                in_line: self.in_line,
                ..Default::default()
            };
            self.changes = Some(RawWatch::new(self.context.clone(), request, OnOutage::Wait));
        }
        while let Some(changes) = self.changes.as_mut() {
            let Ok(response) = timeout_at(until, changes.next()).await else { return };
            match response {
                Ok(response) if response.is_queued => self.standing = Standing::Queued,
                Ok(response) if response.changes.is_empty() && self.standing == Standing::Open => {}
                // A write between the last read and the start of the watch, or of its turn, is not
                // reported, so the first response of any kind calls for a read.
                Ok(_) => {
                    self.standing = Standing::Open;
                    return;
                }
                Err(_) => {
                    (self.changes, self.standing) = (None, Standing::Closed);
                    self.open_at = Instant::now() + REOPEN_AFTER;
                    return;
                }
            }
        }
        sleep_until(until).await;
    }
}

impl Waiter {
    pub(super) fn new(context: CallContext, key: Bytes) -> Waiter {
        Waiter(KeyWatch { in_line: true, ..KeyWatch::new(context, key) })
    }

    /// Returns whether to try the lock: at once the first time, later when it may have become free.
    /// Reading first keeps the waiters' failed attempts out of the shard's log.
    pub async fn is_free(&mut self) -> Result<bool, Error> {
        let is_free = self.0.next().await?.is_none();
        if is_free && self.0.standing == Standing::Queued {
            return Ok(self.0.next().await?.is_none());
        }
        Ok(is_free)
    }
}
