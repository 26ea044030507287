//! Tells the cluster that a slow reader still makes progress.
//!
//! Shards keep a scan's version for five minutes after each page that a node sends. A reader can
//! take longer over the pages that it already has. So the client asks for a small page now and
//! then, and drops it.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use coracle_proto::v1;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::Page;
use crate::driver::Driver;
use crate::resume::{Reading, ResumingCall};

/// Time after which a reader that has not waited for a page renews: half of the default history.
const INTERVAL: Duration = Duration::from_secs(30);
/// Longest time for which a renewal holds up the reader.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The renewals of one scan's version.
pub(super) struct Renewal {
    driver: Arc<Driver>,
    /// The request for the smallest page after the reader's last one.
    request: v1::ScanRequest,
    /// `None` unless the reader has a page, and more follow.
    due: Option<Instant>,
    running: Option<BoxFuture<'static, ()>>,
}

impl Renewal {
    pub(super) fn new(driver: Arc<Driver>, request: &v1::ScanRequest) -> Renewal {
        let request = v1::ScanRequest { page_bytes: 1, page_entries: 1, ..request.clone() };
        Renewal { driver, request, due: None, running: None }
    }

    /// Records the page that the reader has got. Without one, the reader waits for the node, which
    /// thus sees its progress, or the scan has ended.
    pub(super) fn follow(&mut self, page: Option<&Page>) {
        match page.filter(|page| !page.is_last) {
            Some(page) => {
                self.request.resume_token = page.resume_token.clone();
                self.due.get_or_insert_with(|| Instant::now() + INTERVAL);
            }
            None => self.due = None,
        }
    }

    /// Renews the version if that is due. An error is left to the next page.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.running.is_none() && self.due.is_some_and(|due| Instant::now() >= due) {
            let mut call = ResumingCall::new(self.driver.clone(), TIMEOUT, self.request.clone());
            call.reading = Some(Reading::Renewal);
            self.running = Some(Box::pin(async move { drop(call.next().await) }));
        }
        if let Some(running) = &mut self.running {
            ready!(running.as_mut().poll(context));
            (self.running, self.due) = (None, Some(Instant::now() + INTERVAL));
        }
        Poll::Ready(())
    }
}
