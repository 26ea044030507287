//! Implements the gRPC key-value service: parses metadata, records metrics and converts errors to
//! statuses. [`crate::request::router`] serves the requests.

use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_proto::v1::kv_service_server::KvService;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_storage::Exec;
use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use super::close_signal::CloseSignal;
use super::kv_metrics::{KvMetrics, RequestTimer, consistency_of, read_consistency};
use super::pipeline::{self, Pipeline};
use crate::metrics::{Consistency, Method};
use crate::request::context::RequestContext;
use crate::request::delete_range::{self, DeleteRange, DeleteStream};
use crate::request::error::mismatched;
use crate::request::router::Router;
use crate::request::scan::{self, Scan, ScanStream};

/// The data service of a node.
#[derive(Clone)]
pub struct Kv {
    router: Arc<Router>,
    exec: Arc<dyn Exec>,
    metrics: Arc<KvMetrics>,
}

impl Kv {
    /// Creates the service; its streams run as tasks of `exec`. Both ends must allow messages of
    /// `MESSAGE_BYTES_MAX`, and responses must pass through
    /// [`counted`](crate::rpc::response_bytes::counted).
    pub fn new(router: Arc<Router>, exec: Arc<dyn Exec>) -> Kv {
        let metrics = Arc::new(KvMetrics::new(router.metrics()));
        Kv { router, exec, metrics }
    }
}

#[tonic::async_trait]
impl KvService for Kv {
    type DeleteRangeStream = BoxStream<'static, Result<v1::DeleteRangeResponse, Status>>;
    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;
    type PipelineStream = BoxStream<'static, Result<v1::PipelineResponses, Status>>;

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        self.unary(request, &self.metrics.get, Operation::Get, |response| match response {
            Answer::Get(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        self.unary(request, &self.metrics.batch_get, Operation::BatchGet, |response| match response
        {
            Answer::BatchGet(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        self.unary(request, &self.metrics.put, Operation::Put, |response| match response {
            Answer::Put(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        self.unary(request, &self.metrics.delete, Operation::Delete, |response| match response {
            Answer::Delete(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteResponse>, Status> {
        self.unary(request, &self.metrics.write, Operation::Write, |response| match response {
            Answer::Write(response) => Some(response),
            _ => None,
        })
        .await
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let timer = RequestTimer::begin(&self.metrics.delete_range, Consistency::None, 1);
        let result = DeleteRange::begin(self.router.clone(), request.into_inner(), ctx).await;
        let delete = match result {
            Ok(delete) => delete,
            Err(fault) => return timer.end(Err(fault)).map_err(Status::from),
        };
        Ok(Response::new(stream_of(delete_range::open(delete, &*self.exec), timer)))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let request = request.into_inner();
        let timer =
            RequestTimer::begin(&self.metrics.scan, read_consistency(request.read.as_ref()), 1);
        let scan = match Scan::begin(self.router.clone(), request, ctx).await {
            Ok(scan) => scan,
            Err(fault) => return timer.end(Err(fault)).map_err(Status::from),
        };
        let opened = scan::open(scan, &*self.exec, Some(scan::pins()));
        Ok(Response::new(stream_of(opened, timer)))
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequests>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let closing = CloseSignal::of(&request, self.router.admission().shutdown());
        let requests = request.into_inner();
        let pipeline = Pipeline { router: self.router.clone(), metrics: self.metrics.clone() };
        let responses = pipeline::open(pipeline, &*self.exec, requests, ctx, closing);
        Ok(Response::new(responses))
    }
}

impl Kv {
    /// Passes a unary request to the router and records its metrics.
    async fn unary<T: Message, A>(
        &self,
        request: Request<T>,
        method: &Arc<Method>,
        operation: impl FnOnce(T) -> Operation,
        extract: impl FnOnce(Answer) -> Option<A>,
    ) -> Result<Response<A>, Status> {
        let size = request.get_ref().encoded_len() as u64;
        let ctx = RequestContext::from_metadata(request.metadata());
        let operation = operation(request.into_inner());
        let timer = RequestTimer::begin(method, consistency_of(&operation), 1);
        let served = async {
            let (response, _permit) =
                self.router.admit_and_execute(size, Some(operation), &ctx?).await?;
            extract(response).ok_or_else(mismatched)
        };
        timer.end(served.await).map(Response::new).map_err(Status::from)
    }
}

/// A streamed response whose parts are produced on demand.
trait PartSource: Send + 'static {
    type Part: Send;

    /// Returns the next part, or `None` after the last.
    fn next_part(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Fault>> + Send;
}

impl PartSource for ScanStream {
    type Part = v1::ScanResponse;

    fn next_part(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Fault>> + Send {
        self.next()
    }
}

impl PartSource for DeleteStream {
    type Part = v1::DeleteRangeResponse;

    fn next_part(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Fault>> + Send {
        self.next()
    }
}

/// Turns the parts into a stream that counts as one request.
fn stream_of<P: PartSource>(
    parts: P,
    timer: RequestTimer,
) -> BoxStream<'static, Result<P::Part, Status>> {
    let next = |state: Option<(P, RequestTimer)>| async move {
        let (mut parts, timer) = state?;
        match parts.next_part().await {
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
    stream::unfold(Some((parts, timer)), next).boxed()
}
