//! Runs a [`Scan`] as a task behind a client stream. The task builds pages on demand, drops
//! prefetched data when the reader stalls, records the reader's progress, and ends the scan
//! if the reader does not return. A stream that is not polled could do none of this.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_storage_env::Exec;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Scan;
use crate::call::context::Reading;
use crate::holds::Holds;
use crate::holds::renewal::{CHECK_INTERVAL, is_old};
use crate::holds::scans::ScanId;
use crate::route::Router;

/// Idle time after which a scan drops prefetched data and counts as paused. Longer than any client
/// round trip, so an active reader never waits for a reread.
pub const RELEASE_AFTER: Duration = Duration::from_secs(1);
/// Idle time after which a scan ends and frees its slot. Far longer than a live reader
/// pauses, and as long as the shards keep its version.
pub const IDLE_MAX: Duration = crate::holds::scans::KEEP;

type PageResult = Result<Option<v1::ScanResponse>, Fault>;

/// The reader's handle to a scan. Dropping it ends the scan.
pub struct ScanStream {
    requests: mpsc::Sender<oneshot::Sender<PageResult>>,
    /// The error with which the task ended the scan, if it did.
    error: oneshot::Receiver<Fault>,
    /// Whether the reader takes only the first page, and opens another stream for the next.
    is_single_page: bool,
    finished: bool,
}

/// Starts a scan's task. A scan idle for [`IDLE_MAX`] fails with `OVERLOADED` and can be resumed.
pub fn open(mut scan: Scan, holds: Arc<Holds>, exec: &Arc<dyn Exec>) -> ScanStream {
    scan.exec = Some(exec.clone());
    let (requests, receiver) = mpsc::channel(1);
    let (error_sender, error) = oneshot::channel();
    let is_single_page = !matches!(scan.ctx.reading, Reading::Unknown | Reading::ToEnd);
    exec.spawn("scan", Box::pin(run(scan, holds, ReaderChannels { receiver, error_sender })));
    ScanStream { requests, error, is_single_page, finished: false }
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
        self.finished = self.is_single_page || is_last(&page);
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

/// Tells the node's holds how far a stream's reader has come (see `holds::scans`).
///
/// Pages that were sent may never be read: a client can take the first, close the stream, and come
/// back with its token. So only its [`Reading`] tells whether the last page ends the scan.
struct Progress {
    router: Arc<Router>,
    holds: Arc<Holds>,
    /// Its version is that of the last page.
    id: ScanId,
    reading: Reading,
    is_resumed: bool,
    /// Whether the scan may be short, whose version no hold must keep.
    ignores_version: bool,
    /// Whether the scan may be open, through this stream or an earlier one.
    is_open: bool,
    has_page: bool,
    /// Whether the stream has sent an entry. No reader stops at an empty page.
    has_sent: bool,
}

impl Progress {
    fn on_page(&mut self, page: &v1::ScanResponse) {
        let is_first = !std::mem::replace(&mut self.has_page, true);
        self.id.version = page.version;
        let is_end = match self.reading {
            _ if page.done && is_first && self.ignores_version => true,
            Reading::Unknown | Reading::First => page.done && !self.has_sent && !self.is_resumed,
            Reading::ToEnd | Reading::Page => page.done,
            Reading::Renewal => false,
        };
        self.has_sent |= !page.entries.is_empty();
        let may_return = matches!(self.reading, Reading::Unknown | Reading::First);
        if is_end {
            self.end(is_old(&self.router, self.id.keyspace, page.version));
        } else if may_return && (self.has_sent || self.is_resumed) {
            self.holds.scans.record_token(self.id.keyspace.0, page.version);
        } else {
            self.keep_open();
        }
    }

    fn keep_open(&mut self) {
        let is_new = !std::mem::replace(&mut self.is_open, true);
        self.holds.scans.keep_open(self.id, is_new);
    }

    fn end(&mut self, lingers: bool) {
        if self.is_open {
            self.holds.scans.end(self.id, lingers);
        }
    }
}

async fn run(scan: Scan, holds: Arc<Holds>, reader: ReaderChannels) {
    let ScanToken { keyspace, version, digest, .. } = scan.token;
    let (router, versions) = (scan.router.clone(), scan.version());
    let is_resumed = !scan.request.resume_token.is_empty();
    let progress = Mutex::new(Progress {
        router: router.clone(),
        holds,
        id: ScanId { keyspace, version, digest },
        reading: scan.ctx.reading,
        is_resumed,
        ignores_version: scan.request.ignores_version,
        is_open: is_resumed,
        has_page: false,
        has_sent: false,
    });
    // The first page of a large range can take longer than the history.
    let hold_when_old = async {
        let version = when_old(&router, keyspace, versions).await;
        {
            let mut progress = progress.lock();
            if !progress.has_page {
                progress.id.version = version;
                progress.keep_open();
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = serve(scan, reader, &progress) => {}
        () = hold_when_old => {}
    }
}

/// Builds pages on demand until the scan is done or the reader is gone. After two consecutive pages
/// the reader probably continues, so the next is prefetched while the last is in transit.
async fn serve(mut scan: Scan, reader: ReaderChannels, progress: &Mutex<Progress>) {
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
        match &page {
            Ok(Some(page)) => progress.lock().on_page(page),
            Err(fault) if fault.reason == Reason::VersionGone => progress.lock().end(false),
            _ => {}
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

/// Returns the scan's version once it is old.
async fn when_old(
    router: &Router,
    keyspace: KeyspaceId,
    versions: watch::Receiver<Option<u64>>,
) -> u64 {
    loop {
        sleep(CHECK_INTERVAL).await;
        let version = *versions.borrow();
        if let Some(version) = version.filter(|version| is_old(router, keyspace, *version)) {
            return version;
        }
    }
}
