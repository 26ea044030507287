//! Reads one key again whenever it may have changed or expired. A watch only shortens the wait, so
//! this also works without a change log or the right to watch.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::answer::Entry;
use crate::error::{Error, ErrorKind};
use crate::request::{CallContext, Get};
use crate::watch::{Event, Watch, WatchStream};

/// Time between reads without an open watch, and after a failed read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time between reads with an open watch, which stalls silently during an outage.
const WATCHED_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Shortest wait for an expiry. The client only estimates the cluster's time.
const EXPIRY_WAIT_MIN: Duration = Duration::from_millis(20);

/// Wait after a watch has failed. The usual causes, a setting or a grant, seldom change.
const REOPEN_AFTER: Duration = Duration::from_secs(30);

/// A sequence of linearizable reads of one key.
pub(crate) struct KeyWatch {
    context: CallContext,
    key: Bytes,
    changes: Option<WatchStream>,
    /// Whether `changes` reports every write from now on.
    is_open: bool,
    /// When to start a watch if there is none.
    open_at: Instant,
    /// When to read again if no change arrives; `None` before the first read.
    read_at: Option<Instant>,
}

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
        let open_at = Instant::now();
        KeyWatch { context, key, changes: None, is_open: false, open_at, read_at: None }
    }

    /// Reads the key: at once the first time, later when it may have changed.
    pub(crate) async fn next(&mut self) -> Result<Option<Entry>, Error> {
        if let Some(read_at) = self.read_at {
            self.wait(read_at).await;
        }
        let read = Get::new(self.context.clone(), self.key.clone()).await;
        let is_watched = self.is_open && read.is_ok();
        let mut wait = if is_watched { WATCHED_POLL_INTERVAL } else { POLL_INTERVAL };
        if let Ok(Some(Entry { expires_at_ms: Some(expires_at_ms), .. })) = &read {
            let now_ms = self.context.driver.watcher.session.cluster_time_ms();
            let until_expiry = Duration::from_millis(expires_at_ms.saturating_sub(now_ms));
            wait = wait.min(until_expiry.max(EXPIRY_WAIT_MIN));
        }
        self.read_at = Some(Instant::now() + wait);
        read
    }

    async fn wait(&mut self, until: Instant) {
        if self.changes.is_none() && Instant::now() >= self.open_at {
            let end = Bytes::from([&self.key[..], &b"\0"[..]].concat());
            let watch = Watch::new(self.context.clone(), self.key.clone()..end);
            self.changes = Some(watch.keys_only().stream());
        }
        while let Some(changes) = self.changes.as_mut() {
            let Ok(event) = timeout_at(until, changes.next()).await else { return };
            match event {
                Some(Ok(Event::Resolved(_))) if self.is_open => {}
                // A write between the last read and the start of the watch is not reported, so the
                // first event of any kind calls for a read.
                Some(Ok(_)) => {
                    self.is_open = true;
                    return;
                }
                Some(Err(_)) | None => {
                    (self.changes, self.is_open) = (None, false);
                    self.open_at = Instant::now() + REOPEN_AFTER;
                    return;
                }
            }
        }
        sleep_until(until).await;
    }
}
