//! Implements the gRPC key-value service: parses metadata, records metrics and converts errors to
//! statuses. The requests enter the data plane through its [`Door`].

use std::sync::Arc;

use coracle_proto::limits::PIPELINE_WINDOW_HEADER;
use coracle_proto::reason::{Fault, Outcome};
use coracle_proto::v1;
use coracle_proto::v1::kv_service_server::KvService;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_base::metrics::Consistency;
use coracle_server_request::admission::Share;
use coracle_server_request::call::Call;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::call::error::mismatched;
use coracle_server_request::delete_range::{self, DeleteRange, DeleteStream};
use coracle_server_request::entry::Door;
use coracle_server_request::entry::stream::StreamGuard;
use coracle_server_request::scan::{self, Scan, ScanStream};
use coracle_server_security::access::Caller;
use coracle_storage_env::Exec;
use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::arrivals::Arrivals;
use super::close_signal::CloseSignal;
use super::kv_metrics::{KvMetrics, RequestTimer, read_consistency};
use super::listener::context_of;
use super::pipeline::{self, Pipeline};
use super::request_bytes::Upload;
use super::stream_messages::{arrivals, respond};

type PartStream<T> = BoxStream<'static, Result<T, Status>>;

/// The data service of a node.
#[derive(Clone)]
pub struct Kv {
    door: Door,
    exec: Arc<dyn Exec>,
    metrics: Arc<KvMetrics>,
}

impl Kv {
    /// Creates the service; its streams run as tasks of `exec`. Both ends must allow messages of
    /// `MESSAGE_BYTES_MAX`, requests must pass through
    /// [`authenticated`](crate::rpc::authenticate::authenticated) and
    /// [`request_bytes`](crate::rpc::request_bytes), and responses through
    /// [`response_bytes`](crate::rpc::response_bytes).
    pub fn new(door: Door, exec: Arc<dyn Exec>) -> Kv {
        let metrics = Arc::new(KvMetrics::new(door.router().metrics()));
        Kv { door, exec, metrics }
    }
}

#[tonic::async_trait]
impl KvService for Kv {
    type DeleteRangeStream = PartStream<v1::DeleteRangeResponse>;
    type ScanStream = PartStream<v1::ScanResponse>;
    type PipelineStream = PartStream<v1::PipelineResponses>;

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        self.unary(request, Operation::Get, |response| match response {
            Answer::Get(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        self.unary(request, Operation::BatchGet, |response| match response {
            Answer::BatchGet(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        self.unary(request, Operation::Put, |response| match response {
            Answer::Put(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        self.unary(request, Operation::Delete, |response| match response {
            Answer::Delete(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteResponse>, Status> {
        self.unary(request, Operation::Write, |response| match response {
            Answer::Write(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.unary(request, Operation::Commit, |response| match response {
            Answer::Commit(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        let timer = RequestTimer::begin(
            self.metrics.delete_range.clone(),
            Consistency::None,
            Instant::now(),
        );
        let begin = async {
            let guard = self.guard(&request, Operation::DeleteRange).await?;
            let rights = Caller::of(&request)?.rights()?;
            let mut request = request.into_inner();
            request
                .request_id
                .iter_mut()
                .for_each(|id| rights.separate_id(id, guard.ctx.id_secret));
            let delete = DeleteRange::begin(self.door.router().clone(), request, guard.ctx).await?;
            Ok((delete_range::open(delete, &*self.exec), guard))
        };
        stream_of(begin.await, timer)
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let consistency = read_consistency(request.get_ref().read.as_ref());
        let timer = RequestTimer::begin(self.metrics.scan.clone(), consistency, Instant::now());
        let begin = async {
            let guard = self.guard(&request, Operation::Scan).await?;
            let request = v1::ScanRequest { index: guard.query(), ..request.into_inner() };
            let scan = Scan::begin(self.door.router().clone(), request, guard.ctx).await?;
            Ok((scan::open(scan, self.door.features().holds.clone(), &self.exec), guard))
        };
        stream_of(begin.await, timer)
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequests>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let closing = CloseSignal::of(&request, self.door.router().admission().shutdown());
        let caller = Caller::of(&request)?.clone();
        let pipeline = Pipeline {
            caller,
            door: self.door.clone(),
            metrics: self.metrics.clone(),
            share: Share::new(self.door.router().admission().clone()),
            keeps_window: request.metadata().contains_key(PIPELINE_WINDOW_HEADER),
            arrivals: request.extensions().get::<Arrivals>().cloned().unwrap_or_default(),
        };
        let requests = arrivals(Upload::of(&request)?);
        let responses = pipeline::open(pipeline, &*self.exec, requests, ctx, closing);
        Ok(respond(responses))
    }
}

impl Kv {
    /// Admits the request of a stream.
    async fn guard<T: Clone>(
        &self,
        request: &Request<T>,
        operation: fn(T) -> Operation,
    ) -> Result<StreamGuard, Fault> {
        let call = Call::lone(operation(request.get_ref().clone()), context_of(request)?);
        self.door.open_stream(Caller::of(request)?.clone(), call).await
    }

    /// Serves a unary request and records its metrics.
    async fn unary<T, A>(
        &self,
        request: Request<T>,
        operation: impl FnOnce(T) -> Operation,
        extract: impl FnOnce(Answer) -> Option<A>,
    ) -> Result<Response<A>, Status> {
        let (ctx, rights) = (context_of(&request), Caller::of(&request)?.rights()?);
        let operation = operation(request.into_inner());
        let timer = self.metrics.start_timer(&operation, Instant::now());
        let served = async {
            let response = self.door.serve(&rights, Call::lone(operation, ctx?)).await?;
            extract(response).ok_or_else(mismatched)
        };
        timer.end(served.await).map(Response::new).map_err(Status::from)
    }
}

/// A streamed response whose parts are produced on demand.
trait PartSource: Send + 'static {
    type Part: Message;

    /// Whether producing a part may change data.
    const WRITES: bool;

    /// Returns whether no part follows this one.
    fn is_last(part: &Self::Part) -> bool;

    /// Returns the next part, or `None` after the last.
    fn next_part(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Fault>> + Send;
}

impl PartSource for ScanStream {
    type Part = v1::ScanResponse;

    const WRITES: bool = false;

    fn is_last(part: &Self::Part) -> bool {
        part.done
    }

    fn next_part(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Fault>> + Send {
        self.next()
    }
}

impl PartSource for DeleteStream {
    type Part = v1::DeleteRangeResponse;

    const WRITES: bool = true;

    fn is_last(part: &Self::Part) -> bool {
        part.done
    }

    fn next_part(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Fault>> + Send {
        self.next()
    }
}

/// Turns the parts into a stream that counts as one request.
fn stream_of<P: PartSource>(
    opened: Result<(P, StreamGuard), Fault>,
    timer: RequestTimer,
) -> Result<Response<PartStream<P::Part>>, Status> {
    let (parts, guard) = match opened {
        Ok(opened) => opened,
        Err(fault) => return timer.end(Err(fault)).map_err(Status::from),
    };
    let next = |state: Option<(GuardedParts<P>, RequestTimer)>| async move {
        let (mut parts, timer) = state?;
        match parts.next().await {
            Ok(Some(part)) => Some((Ok(part), Some((parts, timer)))),
            Ok(None) => {
                // Record the success; the returned value is not needed.
                let _ = timer.end(Ok(()));
                None
            }
            Err(fault) => {
                let status = fault.to_status();
                let _ = timer.end(Err::<(), _>(fault));
                Some((Err(status), None))
            }
        }
    };
    let parts = GuardedParts { parts, guard, is_first: true, is_done: false };
    Ok(respond(stream::unfold(Some((parts, timer)), next).boxed()))
}

/// The parts of a stream, each under its access checks.
struct GuardedParts<P> {
    parts: P,
    guard: StreamGuard,
    is_first: bool,
    /// Whether the last part was returned. The end of the stream is never refused.
    is_done: bool,
}

impl<P: PartSource> GuardedParts<P> {
    async fn next(&mut self) -> Result<Option<P::Part>, Fault> {
        if self.is_done {
            return Ok(None);
        }
        let is_first = std::mem::take(&mut self.is_first);
        let turn = self.guard.before_part(is_first).await;
        let _turn = turn.map_err(|fault| match P::WRITES && !is_first {
            true => fault.with_outcome(Outcome::Unknown),
            false => fault,
        })?;
        let part = self.parts.next_part().await?;
        if let Some(part) = &part {
            self.guard.after_part(is_first, part.encoded_len() as u64);
            self.is_done = P::is_last(part);
        }
        Ok(part)
    }
}
