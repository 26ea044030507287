//! Implements the gRPC feed service: authorizes, limits and audits watches and snapshots.
//! [`coracle_server_request::feed`] serves them.
//!
//! A watch counts as one request until it is open. Afterwards it holds no permit and no turn, so
//! idle watches neither delay a shutdown nor look like load.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed::RESOLVED_INTERVAL;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::feed_service_server::FeedService;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_base::metrics::{Consistency, Method};
use coracle_server_request::call::Call;
use coracle_server_request::entry::Door;
use coracle_server_request::entry::stream::StreamGuard;
use coracle_server_request::feed::snapshot::Snapshots;
use coracle_server_request::feed::watch::{Watch, Watches};
use coracle_server_security::access::Caller;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::close_signal::CloseSignal;
use super::kv_metrics::RequestTimer;
use super::listener::context_of;
use super::request_bytes::Upload;
use super::stream_messages::{self, respond};

/// Longest silence of a watch that is over its rate limit. It then repeats its resolved version, or
/// the client would take the node for dead.
const SILENCE_MAX: Duration = Duration::from_secs(RESOLVED_INTERVAL.as_secs() / 2);

/// The feed service of a node.
#[derive(Clone)]
pub struct Feed {
    door: Door,
    watches: Arc<Watches>,
    snapshots: Arc<Snapshots>,
    watch_metrics: Arc<Method>,
    snapshot_metrics: Arc<Method>,
}

impl Feed {
    /// Creates the service. It needs the same wrappers and message sizes as
    /// [`Kv`](crate::rpc::kv::Kv).
    pub fn new(door: Door, watches: Arc<Watches>, snapshots: Arc<Snapshots>) -> Feed {
        let watch_metrics = Arc::new(door.router().metrics().method("Watch"));
        let snapshot_metrics = Arc::new(door.router().metrics().method("Snapshot"));
        Feed { door, watches, snapshots, watch_metrics, snapshot_metrics }
    }

    /// Reads the first request, authorizes it as a scan of its range, and opens the watch.
    async fn open(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Result<OpenWatch, Fault> {
        let ctx = context_of(&request)?;
        let caller = Caller::of(&request)?.clone();
        let mut requests = stream_messages::requests(Upload::of(&request)?);
        let first = tokio::time::timeout_at(ctx.deadline, requests.try_next()).await;
        let first = first.unwrap_or(Ok(None))?.ok_or_else(|| {
            Fault::invalid("request", "no request arrived: send one that opens the watch")
        })?;
        let guard = self.door.open_stream(caller, Call::lone(as_scan(&first), ctx)).await?;
        let watch = self.watches.open(first, guard.ctx).await?;
        Ok(OpenWatch {
            watch,
            guard,
            requests: Some(requests),
            has_charged: false,
            progress: v1::WatchResponse::default(),
        })
    }

    async fn fix(&self, request: Request<v1::SnapshotRequest>) -> Result<u64, Fault> {
        let ctx = context_of(&request)?;
        let _permit = self.door.admit_snapshot(Caller::of(&request)?, &ctx)?;
        self.snapshots.fix(&request.get_ref().rings, ctx.deadline).await
    }
}

#[tonic::async_trait]
impl FeedService for Feed {
    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let timer = RequestTimer::begin(&*self.watch_metrics, Consistency::None, Instant::now());
        let closing = CloseSignal::of(&request, self.door.router().admission().shutdown());
        let opened = until_closed(&closing, self.open(request)).await;
        let watch = timer.end(opened)?;
        let next = |state: Option<(OpenWatch, CancellationToken)>| async move {
            let (mut watch, closing) = state?;
            let response = until_closed(&closing, watch.next()).await;
            Some(match response {
                Ok(response) => (Ok(response), Some((watch, closing))),
                Err(fault) => (Err(fault.to_status()), None),
            })
        };
        Ok(respond(stream::unfold(Some((watch, closing)), next).boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<v1::SnapshotRequest>,
    ) -> Result<Response<v1::SnapshotResponse>, Status> {
        let timer = RequestTimer::begin(&*self.snapshot_metrics, Consistency::None, Instant::now());
        let version = timer.end(self.fix(request).await)?;
        Ok(Response::new(v1::SnapshotResponse { version }))
    }
}

/// A watch with its caller's checks and limits.
///
/// Over a rate limit, it pauses instead of ending as a scan does. A client resumes from its
/// resolved version, which may lie many pages back, so it could receive the same pages for ever.
struct OpenWatch {
    watch: Watch,
    guard: StreamGuard,
    /// `None` once the caller has closed its side.
    requests: Option<BoxStream<'static, Result<v1::WatchRequest, Fault>>>,
    /// Whether changes were sent since the rate limits last had no debt.
    has_charged: bool,
    /// The resolved version and arcs of the last response with changes, to repeat in a pause.
    progress: v1::WatchResponse,
}

impl OpenWatch {
    /// Returns the next response, if the caller may still have it.
    async fn next(&mut self) -> Result<v1::WatchResponse, Fault> {
        let silent_until = Instant::now() + SILENCE_MAX;
        while self.has_charged {
            let (debt, now) = (self.guard.debt()?, Instant::now());
            if debt.is_zero() {
                self.has_charged = false;
            } else if now < silent_until {
                tokio::time::sleep(debt.min(silent_until - now)).await;
            } else {
                self.guard.check()?;
                return Ok(self.progress.clone());
            }
        }
        let response = self.receive().await?;
        self.guard.check()?;
        if !response.changes.is_empty() {
            self.guard.after_part(false, response.encoded_len() as u64);
            self.has_charged = true;
            self.progress.resolved_version = response.resolved_version;
            self.progress.arcs.clone_from(&response.arcs);
        }
        Ok(response)
    }

    /// Waits for the watch's next response, and passes the caller's checks on meanwhile.
    async fn receive(&mut self) -> Result<v1::WatchResponse, Fault> {
        while let Some(requests) = &mut self.requests {
            // Requests come first, or a busy watch would never see a check.
            let request = tokio::select! {
                biased;
                request = requests.try_next() => request,
                response = self.watch.next() => return response,
            };
            match request? {
                Some(request) => {
                    if let Some(number) = check_of(&request)? {
                        self.watch.check(number);
                    }
                }
                None => self.requests = None,
            }
        }
        self.watch.next().await
    }
}

/// Runs `work` unless the connection closes first, at shutdown or at its age limit.
async fn until_closed<T>(
    closing: &CancellationToken,
    work: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    tokio::select! {
        biased;
        () = closing.cancelled() => {
            let message = "this connection is closing: resume the watch from its resolved version";
            Err(Fault::new(Reason::Draining, message))
        }
        result = work => result,
    }
}

/// Returns the scan that needs the same grant as the watch.
fn as_scan(request: &v1::WatchRequest) -> Operation {
    Operation::Scan(v1::ScanRequest {
        keyspace: request.keyspace.clone(),
        start: request.start.clone(),
        end: request.end.clone(),
        prefix: request.prefix.clone(),
        ..Default::default()
    })
}

/// Returns the check in a request that follows the first one, if it has any.
fn check_of(request: &v1::WatchRequest) -> Result<Option<u64>, Fault> {
    let check = request.check;
    if *request != (v1::WatchRequest { check, ..Default::default() }) {
        let message = "after the first request, send only checks: another range needs another \
                       stream";
        return Err(Fault::invalid("check", message));
    }
    Ok((check > 0).then_some(check))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_requests_carry_only_a_check() {
        let check = v1::WatchRequest { check: 7, ..Default::default() };
        assert_eq!(check_of(&check), Ok(Some(7)));
        assert_eq!(check_of(&v1::WatchRequest::default()), Ok(None));
        let with_range = v1::WatchRequest { prefix: "a".into(), ..check };
        assert_eq!(check_of(&with_range).unwrap_err().reason, Reason::InvalidArgument);
    }
}
