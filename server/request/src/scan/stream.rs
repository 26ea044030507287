//! Runs a [`Scan`] as a task behind a client stream. The task builds pages on demand, drops
//! prefetched data when the reader stalls, keeps the version pinned through [`Pins`], and ends the
//! scan if the reader does not return. A stream that is not polled could do none of this.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::Shard;
use coracle_proto::v1;
use coracle_storage_env::Exec;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::Scan;
use crate::context::RequestContext;
use crate::router::Router;

/// Idle time after which a scan drops prefetched data. Longer than any client round trip, so an
/// active reader never waits for a reread.
pub const RELEASE_AFTER: Duration = Duration::from_secs(1);
/// Idle time after which a scan ends and frees its scarce slot. Far longer than a live reader
/// pauses, and half of a pin's maximum lifetime, so a prompt resume still finds its version.
pub const IDLE_MAX: Duration = Duration::from_secs(300);
/// Interval for checking whether the version needs a pin; short relative to any retention.
const PIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for pinning. A shard in an election is retried at the next check.
const PIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The pins that one scan holds on its shards.
pub trait Pins: Send {
    /// Pins a keyspace's version on `shards` if that is due. Called repeatedly during the scan.
    /// Returns `STALE_ROUTE` if the shards have changed.
    fn pin_if_due<'a>(
        &'a mut self,
        router: &'a Arc<Router>,
        shards: &'a [v1::Route],
        keyspace: &'a str,
        version: u64,
        ctx: &'a RequestContext,
    ) -> BoxFuture<'a, Result<(), Fault>>;
}

/// Factory for a scan's initial pin state.
pub type PinsFactory = Arc<dyn Fn() -> Box<dyn Pins> + Send + Sync>;

type PageResult = Result<Option<v1::ScanResponse>, Fault>;

/// The reader's handle to a scan. Dropping it ends the scan.
pub struct ScanStream {
    requests: mpsc::Sender<oneshot::Sender<PageResult>>,
    /// The error with which the task ended the scan, if it did.
    error: oneshot::Receiver<Fault>,
    finished: bool,
}

/// Starts a scan's task. Without `pins`, a scan that outlives its keyspace's retention fails with
/// `VERSION_GONE`. A scan idle for [`IDLE_MAX`] fails with `OVERLOADED` and can be resumed.
pub fn open(mut scan: Scan, exec: &Arc<dyn Exec>, pins: Option<PinsFactory>) -> ScanStream {
    scan.exec = Some(exec.clone());
    let (requests, receiver) = mpsc::channel(1);
    let (error_sender, error) = oneshot::channel();
    exec.spawn("scan", Box::pin(run(scan, ReaderChannels { receiver, error_sender }, pins)));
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

async fn run(scan: Scan, reader: ReaderChannels, pins: Option<PinsFactory>) {
    let Some(pins) = pins.filter(|_| scan.pinnable()) else {
        return serve(scan, reader).await;
    };
    let (router, keyspace) = (scan.router.clone(), scan.request.keyspace.clone());
    let pinned = keep_pinned(router, keyspace, scan.version(), pins);
    tokio::select! {
        () = serve(scan, reader) => {}
        () = pinned => {}
    }
}

/// Builds pages on demand until the scan is done or the reader is gone. After two consecutive pages
/// the reader probably continues, so the next is prefetched while the last is in transit.
async fn serve(mut scan: Scan, ReaderChannels { mut receiver, mut error_sender }: ReaderChannels) {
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

/// Keeps the scan's version pinned on all shards once it is known. Never returns: if the version is
/// gone, the next page reports that.
async fn keep_pinned(
    router: Arc<Router>,
    keyspace: String,
    versions: watch::Receiver<Option<u64>>,
    new_pins: PinsFactory,
) {
    let mut pins = new_pins();
    loop {
        tokio::time::sleep(PIN_CHECK_INTERVAL).await;
        let version = *versions.borrow();
        let (Some(version), Ok(map)) = (version, router.current_map()) else { continue };
        let route = |shard: &Shard| v1::Route { shard: shard.id.0, shard_epoch: shard.epoch.0 };
        let shards: Vec<v1::Route> = map.shards().iter().map(route).collect();
        let ctx = RequestContext::internal(PIN_TIMEOUT);
        let Err(fault) = pins.pin_if_due(&router, &shards, &keyspace, version, &ctx).await else {
            continue;
        };
        tracing::debug!(version, %fault, "a scan's version could not be pinned");
        if fault.reason == Reason::StaleRoute {
            router.refresh(ctx.deadline).await;
            pins = new_pins();
        }
    }
}
