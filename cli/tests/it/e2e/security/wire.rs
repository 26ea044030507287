//! Calls one node over gRPC, with any credential and any request. The client library would route
//! to the leader, validate requests, and try other nodes after a refusal.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use coracle_proto::credentials::NODE_NAME;
use coracle_proto::reason::{Fault, Reason, Retry, metadata};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::stream::{self, Stream};
use hyper_util::rt::TokioIo;
use prost::Message;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::Uri;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

/// Longest wait for anything, sized for a loaded machine.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);

/// Pause before a transient error is retried.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// Flow-control window of a stream. It is small, so that a node cannot finish an unread scan.
const STREAM_WINDOW: u32 = 64 << 10;

/// A TCP connection, with or without TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// One port of a node, and how to connect to it.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) address: SocketAddr,
    /// `None` for plain text.
    pub(super) tls: Option<ClientConfig>,
}

impl Dialer {
    pub(super) async fn connect(self) -> io::Result<Box<dyn Socket>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let Some(config) = self.tls else { return Ok(Box::new(stream)) };
        let name = NODE_NAME.try_into().unwrap();
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.connect().await.map(TokioIo::new) })
    }
}

/// A gRPC connection to one node. It is opened by the first call.
pub(super) struct Wire {
    channel: Channel,
    token: Option<String>,
}

impl Wire {
    pub(super) fn new(mut dialer: Dialer, token: Option<&str>) -> Wire {
        if let Some(tls) = &mut dialer.tls {
            tls.alpn_protocols = vec![b"h2".to_vec()];
        }
        let endpoint = Endpoint::from_shared(format!("http://{}", dialer.address)).unwrap();
        let endpoint = endpoint.initial_stream_window_size(STREAM_WINDOW);
        Wire { channel: endpoint.connect_with_connector_lazy(dialer), token: token.map(Into::into) }
    }

    /// Starts a call. `method` is a path, or `Service/Method` within the package `coracle.v1`.
    async fn open(
        &self,
        method: &str,
        requests: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Responses, Fault> {
        let package = if method.starts_with('/') { "" } else { "/coracle.v1." };
        let path = format!("{package}{method}").parse().unwrap();
        let mut request = Request::new(requests);
        if let Some(token) = &self.token {
            let header = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", header);
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        let call = async {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            grpc.streaming(request, path, Encoded).await
        };
        Ok(Responses(in_time(call).await?.into_inner()))
    }

    /// Sends an encoded request once. Returns the first response, and the stream of the others.
    pub(super) async fn begin<A: Message + Default>(
        &self,
        method: &str,
        request: Vec<u8>,
    ) -> Result<(A, Responses), Fault> {
        let mut responses = self.open(method, stream::iter([Bytes::from(request)])).await?;
        let first = responses.next().await?;
        Ok((first.unwrap_or_else(|| panic!("{method} sent no response")), responses))
    }

    /// Sends a request once, and returns the first response.
    pub(super) async fn attempt<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, Fault> {
        Ok(self.begin(method, request.encode_to_vec()).await?.0)
    }

    /// Like [`Wire::attempt`], but retries transient errors.
    pub(super) async fn call<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, Fault> {
        retried(async || self.attempt(method, request).await).await
    }

    /// Reads a key of the keyspace `shop`.
    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, Fault> {
        let response: v1::GetResponse = self.call("KvService/Get", &get(key)).await?;
        Ok(response.entry.map(|entry| entry.value))
    }

    /// Writes a key of the keyspace `shop`.
    pub(super) async fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<(), Fault> {
        self.call("KvService/Put", &put(key, value)).await
    }

    /// Returns all entries of a scan.
    pub(super) async fn scan(&self, scan: &v1::ScanRequest) -> Result<Vec<v1::KeyValue>, Fault> {
        retried(async || {
            let (first, mut pages): (v1::ScanResponse, _) =
                self.begin("KvService/Scan", scan.encode_to_vec()).await?;
            let mut entries = first.entries;
            while let Some(page) = pages.next::<v1::ScanResponse>().await? {
                entries.extend(page.entries);
            }
            Ok(entries)
        })
        .await
    }

    /// Opens a pipeline.
    pub(super) async fn pipeline(&self) -> Result<Pipeline, Fault> {
        let (requests, mut receiver) = mpsc::channel(1);
        let sent = stream::poll_fn(move |context| receiver.poll_recv(context));
        Ok(Pipeline { requests, responses: self.open("KvService/Pipeline", sent).await? })
    }
}

/// The responses of a call.
pub(super) struct Responses(Streaming<Bytes>);

impl Responses {
    pub(super) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Fault> {
        Ok(in_time(self.0.message()).await?.map(|encoded| A::decode(encoded).unwrap()))
    }
}

/// An open pipeline.
pub(super) struct Pipeline {
    requests: mpsc::Sender<Bytes>,
    responses: Responses,
}

impl Pipeline {
    /// Sends the operations in one message, and returns their results in order. Repeats the message
    /// after a transient error.
    pub(super) async fn send(&mut self, operations: &[Operation]) -> Vec<Result<Answer, Fault>> {
        let message = Bytes::from(pipelined(operations).encode_to_vec());
        let results = retried(async || {
            self.requests.send(message.clone()).await.unwrap();
            let mut responses = Vec::new();
            while responses.len() < operations.len() {
                let next: Option<v1::PipelineResponses> = self.responses.next().await.unwrap();
                responses.extend(next.expect("the pipeline stays open").responses);
            }
            responses.sort_by_key(|response| response.id);
            let results: Vec<_> = responses.into_iter().map(result_of).collect();
            let mut faults = results.iter().filter_map(|result| result.as_ref().err());
            faults.find(|fault| is_transient(fault)).cloned().map_or(Ok(results), Err)
        });
        results.await.unwrap()
    }
}

/// Builds a pipeline message.
pub(super) fn pipelined(operations: &[Operation]) -> v1::PipelineRequests {
    let request = |(id, operation): (u64, &Operation)| v1::PipelineRequest {
        id,
        operation: Some(operation.clone()),
        ..Default::default()
    };
    v1::PipelineRequests { requests: (1..).zip(operations).map(request).collect() }
}

pub(super) fn result_of(response: v1::PipelineResponse) -> Result<Answer, Fault> {
    match response.result.unwrap() {
        Answer::Error(error) => Err(Fault::from_pipeline(&error)),
        answer => Ok(answer),
    }
}

pub(super) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

/// Builds a get in the keyspace `shop`.
pub(super) fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { keyspace: "shop".into(), key: bytes(key), ..Default::default() }
}

/// Builds a put in the keyspace `shop`.
pub(super) fn put(key: &str, value: impl AsRef<[u8]>) -> v1::PutRequest {
    let (key, value) = (bytes(key), bytes(value));
    v1::PutRequest { keyspace: "shop".into(), key, value, ..Default::default() }
}

/// Builds a delete in the keyspace `shop`.
pub(super) fn delete(key: &str) -> v1::DeleteRequest {
    v1::DeleteRequest { keyspace: "shop".into(), key: bytes(key), ..Default::default() }
}

/// Builds a batch get in the keyspace `shop`.
pub(super) fn batch_get(keys: &[&str]) -> v1::BatchGetRequest {
    let keys = keys.iter().map(bytes).collect();
    v1::BatchGetRequest { keyspace: "shop".into(), keys, read: None }
}

/// Builds a scan in the keyspace `shop`.
pub(super) fn scan(prefix: &str) -> v1::ScanRequest {
    v1::ScanRequest { keyspace: "shop".into(), prefix: bytes(prefix), ..Default::default() }
}

/// Builds a watch in the keyspace `shop`.
pub(super) fn watch(prefix: &str) -> v1::WatchRequest {
    v1::WatchRequest { keyspace: "shop".into(), prefix: bytes(prefix), ..Default::default() }
}

/// Builds an atomic delete-range in the keyspace `shop`.
pub(super) fn delete_range(prefix: &str) -> v1::DeleteRangeRequest {
    let (keyspace, prefix) = ("shop".into(), bytes(prefix));
    v1::DeleteRangeRequest { keyspace, prefix, atomic: true, ..Default::default() }
}

/// Returns a request id that no other write has.
pub(super) fn new_id() -> Option<v1::RequestId> {
    let birth = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    Some(v1::RequestId { client: rand::random(), sequence: 1, birth, lowest_unanswered: 1 })
}

pub(super) fn push(queue: &str, body: impl AsRef<[u8]>) -> v1::PushRequest {
    v1::PushRequest {
        queue: queue.into(),
        body: bytes(body),
        request_id: new_id(),
        ..Default::default()
    }
}

pub(super) fn take(queue: &str) -> v1::TakeRequest {
    v1::TakeRequest { queue: queue.into(), request_id: new_id(), ..Default::default() }
}

/// Asserts that a request failed for `reason`, with a message that contains `cause`.
#[track_caller]
pub(super) fn refused<T: Debug>(result: Result<T, Fault>, reason: Reason, cause: &str) -> Fault {
    let fault = result.expect_err("the request is refused");
    assert!(fault.reason == reason && fault.message.contains(cause), "not {cause:?}: {fault:?}");
    fault
}

/// Repeats `attempt` while elections, startup or load make it fail.
pub(super) async fn retried<T>(
    mut attempt: impl AsyncFnMut() -> Result<T, Fault>,
) -> Result<T, Fault> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match attempt().await {
            Err(fault) if is_transient(&fault) && Instant::now() < deadline => {}
            result => return result,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns whether the error comes from the connection, and not from a node.
pub(super) fn is_from_transport(fault: &Fault) -> bool {
    fault.text(metadata::RECEIVED).is_some()
}

fn is_transient(fault: &Fault) -> bool {
    match fault.reason {
        Reason::RateLimited => false,
        Reason::NotInitialized | Reason::DeadlineNotApplied => true,
        _ => fault.retry() != Retry::Never || is_from_transport(fault),
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Fault> {
    let result = tokio::time::timeout(DEADLINE, call).await.expect("the node answers in time");
    result.map_err(|status| Fault::from_status(&status))
}

/// The codec of messages that are already encoded.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Encoded;
    type Decoder = Encoded;

    fn encoder(&mut self) -> Encoded {
        Encoded
    }

    fn decoder(&mut self) -> Encoded {
        Encoded
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
