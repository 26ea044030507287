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
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::metrics::{Consistency, Method, Metrics};
use crate::request::admission::RequestContext;
use crate::request::delete_range::{self, DeleteRange, DeleteStream};
use crate::request::router::{Router, mismatched};
use crate::request::scan::{self, Scan, ScanStream};
use crate::rpc::close_signal::CloseSignal;
use crate::rpc::pipeline;

/// The data service of a node.
#[derive(Clone)]
pub struct Kv {
    router: Arc<Router>,
    exec: Arc<dyn Exec>,
    methods: Arc<KvMetrics>,
}

/// Metric handles per method.
struct KvMetrics {
    get: Arc<Method>,
    batch_get: Arc<Method>,
    put: Arc<Method>,
    delete: Arc<Method>,
    write: Arc<Method>,
    delete_range: Arc<Method>,
    scan: Arc<Method>,
}

impl KvMetrics {
    fn new(metrics: &Metrics) -> KvMetrics {
        let method = |name| Arc::new(metrics.method(name));
        KvMetrics {
            get: method("Get"),
            batch_get: method("BatchGet"),
            put: method("Put"),
            delete: method("Delete"),
            write: method("Write"),
            delete_range: method("DeleteRange"),
            scan: method("Scan"),
        }
    }
}

impl Kv {
    /// Creates the service; its streams run as tasks of `exec`. Both ends must allow messages of
    /// `MESSAGE_BYTES_MAX`, and responses must pass through
    /// [`counted`](crate::rpc::response_bytes::counted).
    pub fn new(router: Arc<Router>, exec: Arc<dyn Exec>) -> Kv {
        let methods = Arc::new(KvMetrics::new(router.metrics()));
        Kv { router, exec, methods }
    }

    async fn unary<T: Message, A>(
        &self,
        request: Request<T>,
        method: &Arc<Method>,
        operation: impl FnOnce(T) -> Operation,
        take: impl FnOnce(Answer) -> Option<A>,
    ) -> Result<Response<A>, Status> {
        let size = request.get_ref().encoded_len() as u64;
        let call = RequestContext::from_metadata(request.metadata());
        let operation = operation(request.into_inner());
        let counted = RequestTimer::begin(method, consistency_of(&operation), 1);
        let served = async {
            let (answer, _permit) =
                self.router.admit_and_execute(size, Some(operation), &call?).await?;
            take(answer).ok_or_else(mismatched)
        };
        counted.end(served.await).map(Response::new).map_err(Status::from)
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
        self.unary(request, &self.methods.get, Operation::Get, |answer| match answer {
            Answer::Get(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        self.unary(request, &self.methods.batch_get, Operation::BatchGet, |answer| match answer {
            Answer::BatchGet(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        self.unary(request, &self.methods.put, Operation::Put, |answer| match answer {
            Answer::Put(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        self.unary(request, &self.methods.delete, Operation::Delete, |answer| match answer {
            Answer::Delete(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteResponse>, Status> {
        self.unary(request, &self.methods.write, Operation::Write, |answer| match answer {
            Answer::Write(answer) => Some(answer),
            _ => None,
        })
        .await
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        let call = RequestContext::from_metadata(request.metadata())?;
        let counted = RequestTimer::begin(&self.methods.delete_range, Consistency::None, 1);
        let begun = DeleteRange::begin(self.router.clone(), request.into_inner(), call).await;
        let delete = match begun {
            Ok(delete) => delete,
            Err(fault) => return counted.end(Err(fault)).map_err(Status::from),
        };
        Ok(Response::new(stream_of(delete_range::open(delete, &*self.exec), counted)))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let call = RequestContext::from_metadata(request.metadata())?;
        let request = request.into_inner();
        let counted =
            RequestTimer::begin(&self.methods.scan, read_consistency(request.read.as_ref()), 1);
        let scan = match Scan::begin(self.router.clone(), request, call).await {
            Ok(scan) => scan,
            Err(fault) => return counted.end(Err(fault)).map_err(Status::from),
        };
        let opened = scan::open(scan, &*self.exec, Some(scan::pins()));
        Ok(Response::new(stream_of(opened, counted)))
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequests>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let call = RequestContext::from_metadata(request.metadata())?;
        let ending = CloseSignal::of(&request, self.router.admission().ending());
        let requests = request.into_inner();
        let answers = pipeline::answers(self.clone(), &*self.exec, requests, call, ending);
        Ok(Response::new(answers))
    }
}

impl Kv {
    /// The router behind the service.
    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Starts measuring a pipelined operation under its unary method's name.
    pub(crate) fn counted(&self, operation: &Operation) -> RequestTimer {
        let method = match operation {
            Operation::Get(_) => &self.methods.get,
            Operation::BatchGet(_) => &self.methods.batch_get,
            Operation::Put(_) => &self.methods.put,
            Operation::Delete(_) => &self.methods.delete,
            Operation::Write(_) => &self.methods.write,
            Operation::DeleteRange(_) => &self.methods.delete_range,
            Operation::Scan(_) | Operation::FixVersion(_) | Operation::PinVersion(_) => {
                &self.methods.scan
            }
        };
        RequestTimer::begin(method, consistency_of(operation), 1)
    }

    /// Starts measuring a batch of gets, each of which counts as one request.
    pub(crate) fn counted_gets(&self, requests: usize) -> RequestTimer {
        RequestTimer::begin(&self.methods.get, Consistency::Linearizable, requests)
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
    counted: RequestTimer,
) -> BoxStream<'static, Result<P::Part, Status>> {
    let next = |state: Option<(P, RequestTimer)>| async move {
        let (mut parts, counted) = state?;
        match parts.next_part().await {
            Ok(Some(part)) => Some((Ok(part), Some((parts, counted)))),
            Ok(None) => {
                // Record the success; the returned value is not needed.
                let _ = counted.end(Ok(()));
                None
            }
            Err(fault) => {
                let status = fault.to_status();
                let _ = counted.end(Err::<(), _>(fault));
                Some((Err(status), None))
            }
        }
    };
    stream::unfold(Some((parts, counted)), next).boxed()
}

/// Metrics guard for one request or batch. Dropping it unfinished records a cancellation.
pub(crate) struct RequestTimer {
    method: Arc<Method>,
    consistency: Consistency,
    requests: usize,
    began: Instant,
    ended: bool,
    _in_flight: crate::metrics::InFlight,
}

impl RequestTimer {
    fn begin(method: &Arc<Method>, consistency: Consistency, requests: usize) -> RequestTimer {
        let (_in_flight, began) = (method.begin(requests), Instant::now());
        let method = method.clone();
        RequestTimer { method, consistency, requests, began, ended: false, _in_flight }
    }

    /// Records nothing, because another path serves and counts these requests.
    pub(crate) fn discard(mut self) {
        self.ended = true;
    }

    pub(crate) fn end<T>(mut self, result: Result<T, Fault>) -> Result<T, Fault> {
        self.ended = true;
        let took = self.began.elapsed();
        for _ in 0..self.requests {
            match &result {
                Ok(_) => self.method.succeed(self.consistency, took),
                Err(fault) => self.method.fail(fault.sent_as(), self.consistency, took),
            }
        }
        result
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        if !self.ended {
            let took = self.began.elapsed();
            (0..self.requests).for_each(|_| self.method.cancel(self.consistency, took));
        }
    }
}

fn consistency_of(operation: &Operation) -> Consistency {
    match operation {
        Operation::Get(request) => read_consistency(request.read.as_ref()),
        Operation::BatchGet(request) => read_consistency(request.read.as_ref()),
        Operation::Scan(request) => read_consistency(request.read.as_ref()),
        _ => Consistency::None,
    }
}

fn read_consistency(read: Option<&v1::ReadOptions>) -> Consistency {
    match read.map(v1::ReadOptions::consistency) {
        Some(v1::Consistency::Session) => Consistency::Session,
        Some(v1::Consistency::Bounded) => Consistency::Bounded,
        Some(v1::Consistency::Any) => Consistency::Any,
        _ => Consistency::Linearizable,
    }
}
