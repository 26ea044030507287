//! Runs a [`Scan`] as a task behind a client stream. The task builds pages on demand, drops
//! prefetched data when the reader stalls, records the reader's progress, and ends the scan
//! if the reader does not return. A stream that is not polled could do none of this.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1;
use coracle_storage_env::Exec;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Scan;
use super::renewal::{CHECK_INTERVAL, is_old};
use crate::router::Router;

/// Idle time after which a scan drops prefetched data and counts as paused. Longer than any client
/// round trip, so an active reader never waits for a reread.
pub const RELEASE_AFTER: Duration = Duration::from_secs(1);
/// Idle time after which a scan ends and frees its slot. Far longer than a live reader
/// pauses, and as long as the shards keep its version.
pub const IDLE_MAX: Duration = crate::scan_holds::KEEP;

type PageResult = Result<Option<v1::ScanResponse>, Fault>;

/// The reader's handle to a scan. Dropping it ends the scan.
pub struct ScanStream {
    requests: mpsc::Sender<oneshot::Sender<PageResult>>,
    /// The error with which the task ended the scan, if it did.
    error: oneshot::Receiver<Fault>,
    finished: bool,
}

/// Starts a scan's task. A scan idle for [`IDLE_MAX`] fails with `OVERLOADED` and can be resumed.
pub fn open(mut scan: Scan, exec: &Arc<dyn Exec>) -> ScanStream {
    scan.exec = Some(exec.clone());
    let (requests, receiver) = mpsc::channel(1);
    let (error_sender, error) = oneshot::channel();
    exec.spawn("scan", Box::pin(run(scan, ReaderChannels { receiver, error_sender })));
    ScanStream { requests, error, finished: false }
}

impl ScanStream {
    /// Returns the next page; `None` after the last page or an error.
    pub async fn next(&mut self) -> Result<Option<v1::ScanResponse>, Fault> {
        if self.finished {
            return Ok(None);
        }
        let (reply, response) = oneshot::channel();
        // If the task has ended, the receive below fails.
        let _ = self.requests.send(reply).await;
        let page = response.await.unwrap_or_else(|_| {
            // A task that left no error was cancelled, as on shutdown.
            let stopped = |_| Fault::new(Reason::Draining, "this node is shutting down");
            Err(self.error.try_recv().unwrap_or_else(stopped).with_outcome(Outcome::NotApplied))
        });
        self.finished = is_last(&page);
        page
    }
}

/// Returns whether this result ends the stream.
fn is_last(page: &PageResult) -> bool {
    !matches!(page, Ok(Some(page)) if !page.done)
}

/// The task's channels to the reader.
struct ReaderChannels {
    receiver: mpsc::Receiver<oneshot::Sender<PageResult>>,
    error_sender: oneshot::Sender<Fault>,
}

/// Decides which of a stream's pages keep its version (see `scan_holds`).
///
/// Pages that were sent may never be read: a client can take the first, close the stream, and come
/// back with its token. So only a scan of one page keeps nothing, or one whose client reads to the
/// end and is done before the version is old.
struct Progress {
    router: Arc<Router>,
    keyspace: KeyspaceId,
    reads_to_end: bool,
    /// Whether the scan has had a page, on this stream or another.
    has_begun: bool,
    /// The version to record if the stream ends before the scan.
    unrecorded: Option<u64>,
}

impl Progress {
    fn on_page(&mut self, page: &v1::ScanResponse) {
        let has_several = std::mem::replace(&mut self.has_begun, true) || !page.done;
        // No reader spends time on an empty page.
        let may_wait = self.reads_to_end || page.entries.is_empty() || page.done;
        self.unrecorded = None;
        if has_several && (!may_wait || is_old(&self.router, self.keyspace, page.version)) {
            self.router.scans.record(self.keyspace.0, page.version);
        } else if !page.done {
            self.unrecorded = Some(page.version);
        }
    }
}

async fn run(scan: Scan, reader: ReaderChannels) {
    let (router, keyspace, version) = (scan.router.clone(), scan.token.keyspace, scan.version());
    let mut progress = Progress {
        router: router.clone(),
        keyspace,
        reads_to_end: scan.ctx.reads_to_end,
        has_begun: !scan.request.resume_token.is_empty(),
        unrecorded: None,
    };
    tokio::select! {
        () = serve(scan, reader, &mut progress) => {}
        () = record_when_old(&router, keyspace, version) => {}
    }
    if let Some(version) = progress.unrecorded {
        router.scans.record(keyspace.0, version);
    }
}

/// Builds pages on demand until the scan is done or the reader is gone. After two consecutive pages
/// the reader probably continues, so the next is prefetched while the last is in transit.
async fn serve(mut scan: Scan, reader: ReaderChannels, progress: &mut Progress) {
    let ReaderChannels { mut receiver, mut error_sender } = reader;
    let mut consecutive = 0;
    loop {
        if consecutive > 1 {
            let prefetched = tokio::select! {
                prefetched = timeout(RELEASE_AFTER, scan.prefetch()) => prefetched.unwrap_or(false),
                () = error_sender.closed() => return,
            };
            if !prefetched {
                scan.release();
                consecutive = 0;
            }
        }
        let since = Instant::now();
        let reply = match timeout_at(since + RELEASE_AFTER, receiver.recv()).await {
            Ok(reply) => reply,
            Err(_) => {
                scan.release();
                scan.slot.pause();
                consecutive = 0;
                let Ok(reply) = timeout_at(since + IDLE_MAX, receiver.recv()).await else {
                    // The reader may be gone by now.
                    let _ = error_sender.send(idle_timeout());
                    return;
                };
                reply
            }
        };
        let Some(mut reply) = reply else { return };
        let page = tokio::select! {
            page = scan.next_page() => page,
            () = reply.closed() => return,
        };
        if let Ok(Some(page)) = &page {
            progress.on_page(page);
        }
        let finished = is_last(&page);
        // An undelivered page would leave a gap, so the scan ends in both cases.
        if reply.send(page).is_err() || finished {
            return;
        }
        consecutive += 1;
    }
}

/// Builds the error for a reader that returns too late. Clients resume automatically.
fn idle_timeout() -> Fault {
    let message = format!(
        "the scan was closed after {} s without a read: continue with the resume token of \
         the last page",
        IDLE_MAX.as_secs()
    );
    Fault::new(Reason::Overloaded, message)
}

/// Records the version once it is old, for a scan whose reader has paused or whose first page is
/// slow. Never returns.
async fn record_when_old(
    router: &Router,
    keyspace: KeyspaceId,
    versions: watch::Receiver<Option<u64>>,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let version = *versions.borrow();
        if let Some(version) = version.filter(|version| is_old(router, keyspace, *version)) {
            router.scans.record(keyspace.0, version);
            return std::future::pending().await;
        }
    }
}
