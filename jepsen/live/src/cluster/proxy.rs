//! Runs a gRPC proxy in front of each node that randomly drops responses and duplicates requests,
//! and counts both. Only pipeline messages are decoded.
//!
//! Clients reach the proxies through an address map. A proxy drops only responses to applied
//! writes. It sends a duplicate immediately or after a delay, to the same node or another, and
//! counts it only if a node responds.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use coracle_proto::limits::MESSAGE_BYTES_MAX;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::{cluster_service_server, kv_service_server};
use futures_util::stream::{BoxStream, StreamExt, once};
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder, Streaming};
use tonic::codegen::Service;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{Request as HttpRequest, Response as HttpResponse};
use tonic::server::{NamedService, StreamingService};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Response, Status};

const PIPELINE: &str = "/coracle.v1.KvService/Pipeline";

/// Connect timeout. A killed node is redialled until it is back.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// HTTP/2 windows, equal to the client's so that the proxy is not a bottleneck.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Maximum delay of a duplicate, so that some arrive long after the original was answered.
const COPY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Timeout after which an unanswered duplicate is not counted.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Probabilities of the proxy's faults.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FaultRates {
    /// Fraction of write responses that are dropped.
    pub drop: f64,
    /// Fraction of writes that are sent twice.
    pub duplicate: f64,
}

/// Counts of injected faults.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct FaultCounts {
    /// Dropped responses to applied writes.
    pub dropped: u64,
    /// Duplicated writes that a node answered.
    pub duplicated: u64,
    /// Duplicates answered as applied, from the stored result or because they arrived first.
    pub duplicates_applied: u64,
    /// Duplicates refused by a non-leader, or because the client had finished the write.
    pub duplicates_refused: u64,
}

/// The proxies of a cluster. Dropping this stops them.
pub struct Proxies {
    table: BTreeMap<String, String>,
    shared: Arc<ProxyState>,
    _tasks: JoinSet<()>,
}

struct ProxyState {
    rates: FaultRates,
    random: Mutex<StdRng>,
    nodes: Vec<Channel>,
    dropped: AtomicU64,
    duplicates_applied: AtomicU64,
    duplicates_refused: AtomicU64,
    counts_follower_reads: AtomicBool,
    follower_reads: AtomicU64,
}

impl Proxies {
    /// Starts one proxy for each address.
    pub async fn start(
        addresses: &[String],
        rates: FaultRates,
        seed: u64,
    ) -> Result<Proxies, String> {
        let nodes = addresses.iter().map(|address| dial(address)).collect::<Result<_, _>>()?;
        let shared = Arc::new(ProxyState::new(nodes, rates, seed));
        let (mut table, mut tasks) = (BTreeMap::new(), JoinSet::new());
        for (at, address) in addresses.iter().enumerate() {
            let failed = |error: std::io::Error| format!("proxy for {address}: {error}");
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
            let own = listener.local_addr().map_err(failed)?;
            table.insert(address.clone(), own.to_string());
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            let proxy = Proxy { shared: shared.clone(), at };
            let served = Server::builder()
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .add_service(NamedProxy::<true>(proxy.clone()))
                .add_service(NamedProxy::<false>(proxy))
                .serve_with_incoming(incoming);
            tasks.spawn(async move {
                if let Err(error) = served.await {
                    eprintln!("the proxy at {own} failed: {error}");
                }
            });
        }
        Ok(Proxies { table, shared, _tasks: tasks })
    }

    /// Returns the map from node address to proxy address.
    pub fn table(&self) -> BTreeMap<String, String> {
        self.table.clone()
    }

    /// Starts to count the gets that followers serve, at the cost of decoding every response.
    pub fn count_follower_reads(&self) {
        self.shared.counts_follower_reads.store(true, Ordering::Relaxed);
    }

    /// Returns the count since [`Proxies::count_follower_reads`].
    pub fn follower_reads(&self) -> u64 {
        self.shared.follower_reads.load(Ordering::Relaxed)
    }

    /// Returns the counts of faults so far.
    pub fn counts(&self) -> FaultCounts {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let applied = load(&self.shared.duplicates_applied);
        let refused = load(&self.shared.duplicates_refused);
        FaultCounts {
            dropped: load(&self.shared.dropped),
            duplicated: applied + refused,
            duplicates_applied: applied,
            duplicates_refused: refused,
        }
    }
}

/// Returns a channel to a node, which connects at its first use.
pub(crate) fn dial(address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|error| format!("{address}: {error}"))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    Ok(endpoint.connect_lazy())
}

impl ProxyState {
    fn new(nodes: Vec<Channel>, rates: FaultRates, seed: u64) -> ProxyState {
        ProxyState {
            rates,
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            nodes,
            dropped: AtomicU64::new(0),
            duplicates_applied: AtomicU64::new(0),
            duplicates_refused: AtomicU64::new(0),
            counts_follower_reads: AtomicBool::new(false),
            follower_reads: AtomicU64::new(0),
        }
    }

    fn chance(&self, share: f64) -> bool {
        share > 0.0 && self.random.lock().random::<f64>() < share
    }

    fn note_follower_reads(&self, message: &Bytes) {
        if !self.counts_follower_reads.load(Ordering::Relaxed) {
            return;
        }
        for answer in v1::PipelineResponses::decode(message.clone()).unwrap_or_default().responses {
            if let Some(Answer::Get(get)) = answer.result
                && get.served.is_some_and(|served| !served.leader)
            {
                self.follower_reads.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Randomly drops responses from a message; `None` if none remain.
    fn drop_responses(&self, message: Bytes) -> Option<Bytes> {
        if self.rates.drop <= 0.0 {
            return Some(message);
        }
        let Ok(mut answers) = v1::PipelineResponses::decode(message.clone()) else {
            return Some(message);
        };
        let before = answers.responses.len();
        answers
            .responses
            .retain(|answer| !(is_applied(answer) == Some(true) && self.chance(self.rates.drop)));
        let dropped = before - answers.responses.len();
        self.dropped.fetch_add(dropped as u64, Ordering::Relaxed);
        match (dropped, answers.responses.is_empty()) {
            (0, _) => Some(message),
            (_, true) => None,
            (_, false) => Some(answers.encode_to_vec().into()),
        }
    }

    /// Randomly resends writes of a message, to the same node or another.
    fn maybe_duplicate(self: &Arc<Self>, at: usize, message: &Bytes) {
        if self.rates.duplicate <= 0.0 {
            return;
        }
        let requests = v1::PipelineRequests::decode(message.clone()).unwrap_or_default().requests;
        for request in requests {
            if is_write(&request) && self.chance(self.rates.duplicate) {
                self.spawn_duplicate(at, v1::PipelineRequests { requests: vec![request] });
            }
        }
    }

    fn spawn_duplicate(self: &Arc<Self>, at: usize, request: v1::PipelineRequests) {
        let (delay, elsewhere) = {
            let mut random = self.random.lock();
            let delay = match random.random::<bool>() {
                true => COPY_DELAY_MAX.mul_f64(random.random::<f64>()),
                false => Duration::ZERO,
            };
            (delay, random.random_range(0..4 * self.nodes.len()))
        };
        // A quarter of the duplicates go to a random node, the rest to the original one.
        let at = if elsewhere < self.nodes.len() { elsewhere } else { at };
        let (shared, request) = (self.clone(), Bytes::from(request.encode_to_vec()));
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let copy = shared.send_duplicate(at, request);
            let counter = match tokio::time::timeout(COPY_TIMEOUT, copy).await {
                Ok(Some(true)) => &shared.duplicates_applied,
                Ok(Some(false)) => &shared.duplicates_refused,
                // The duplicate may not have arrived.
                Ok(None) | Err(_) => return,
            };
            counter.fetch_add(1, Ordering::Relaxed);
        });
    }

    /// Sends a duplicate and returns whether it is reported as applied; `None` without a response.
    async fn send_duplicate(&self, at: usize, request: Bytes) -> Option<bool> {
        let mut node = Grpc::new(self.nodes[at].clone());
        node.ready().await.ok()?;
        let one = Request::new(once(std::future::ready(request)));
        let answers =
            node.streaming(one, PathAndQuery::from_static(PIPELINE), RawCodec).await.ok()?;
        let answer = answers.into_inner().message().await.ok()??;
        let answers = v1::PipelineResponses::decode(answer).ok()?;
        answers.responses.first().and_then(is_applied)
    }
}

/// Compacts a node's replica of a shard. Returns false if the server does not support this.
pub async fn compact(address: &str, shard: u64) -> Result<bool, String> {
    let mut node = Grpc::new(dial(address)?);
    node.ready().await.map_err(|error| format!("{address}: {error}"))?;
    let path = PathAndQuery::from_static("/coracle.v1.AdminService/CompactShard");
    // A message whose first field is the shard.
    let request = Request::new(Bytes::from(shard.encode_to_vec()));
    match node.unary(request, path, RawCodec).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::Unimplemented => Ok(false),
        Err(status) => Err(format!("compact shard {shard} on {address}: {status}")),
    }
}

fn is_write(request: &v1::PipelineRequest) -> bool {
    matches!(
        request.operation,
        Some(Operation::Put(_) | Operation::Delete(_) | Operation::Write(_))
    )
}

/// Returns whether a response reports an applied write; `None` if it does not answer a write.
fn is_applied(answer: &v1::PipelineResponse) -> Option<bool> {
    match answer.result.as_ref()? {
        Answer::Put(put) => Some(put.applied),
        Answer::Delete(delete) => Some(delete.applied),
        Answer::Write(write) => Some(write.applied),
        Answer::Error(_) => Some(false),
        _ => None,
    }
}

/// The proxy in front of one node.
#[derive(Clone)]
struct Proxy {
    shared: Arc<ProxyState>,
    at: usize,
}

impl Proxy {
    async fn forward(
        self,
        path: PathAndQuery,
        request: Request<Streaming<Bytes>>,
    ) -> Result<Response<BoxStream<'static, Result<Bytes, Status>>>, Status> {
        let is_pipeline = path.path() == PIPELINE;
        let (metadata, _, asked) = request.into_parts();
        let (shared, at) = (self.shared.clone(), self.at);
        // Treat a client error as the end of its stream.
        let asked = asked.take_while(|message| std::future::ready(message.is_ok()));
        let asked = asked.filter_map(|message| std::future::ready(message.ok()));
        let asked = asked.inspect(move |message| {
            if is_pipeline {
                shared.maybe_duplicate(at, message);
            }
        });
        let mut node = Grpc::new(self.shared.nodes[self.at].clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let ready = node.ready().await;
        ready.map_err(|error| Status::unavailable(format!("proxy upstream: {error}")))?;
        let mut upstream_request = Request::new(asked);
        *upstream_request.metadata_mut() = metadata;
        let (metadata, answers, extensions) =
            node.streaming(upstream_request, path, RawCodec).await?.into_parts();
        let shared = self.shared;
        let answers = answers.filter_map(move |answer| {
            let left = match answer {
                Ok(message) if is_pipeline => {
                    shared.note_follower_reads(&message);
                    shared.drop_responses(message).map(Ok)
                }
                answer => Some(answer),
            };
            std::future::ready(left)
        });
        Ok(Response::from_parts(metadata, answers.boxed(), extensions))
    }
}

/// A proxy registered as one gRPC service: `true` for the KV service, `false` for the cluster
/// service.
#[derive(Clone)]
struct NamedProxy<const KV: bool>(Proxy);

impl NamedService for NamedProxy<true> {
    const NAME: &'static str = kv_service_server::SERVICE_NAME;
}

impl NamedService for NamedProxy<false> {
    const NAME: &'static str = cluster_service_server::SERVICE_NAME;
}

impl<const KV: bool> Service<HttpRequest<Body>> for NamedProxy<KV> {
    type Response = HttpResponse<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        let path = request.uri().path_and_query().cloned();
        let path = path.unwrap_or(PathAndQuery::from_static("/"));
        let forward = Forward { proxy: self.0.clone(), path };
        Box::pin(async move {
            // Bidirectional streaming can carry every kind of method.
            let mut server = tonic::server::Grpc::new(RawCodec)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            Ok(server.streaming(forward, request).await)
        })
    }
}

struct Forward {
    proxy: Proxy,
    path: PathAndQuery,
}

type Answers = BoxStream<'static, Result<Bytes, Status>>;

impl StreamingService<Bytes> for Forward {
    type Response = Bytes;
    type ResponseStream = Answers;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Answers>, Status>> + Send>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        Box::pin(self.proxy.clone().forward(self.path.clone(), request))
    }
}

/// Codec that passes messages through unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(rates: FaultRates) -> ProxyState {
        ProxyState::new(Vec::new(), rates, 1)
    }

    #[test]
    fn only_responses_to_applied_writes_are_dropped() {
        let write = |applied| v1::WriteResponse { applied, ..Default::default() };
        let results = [
            Answer::Write(write(true)),
            Answer::Write(write(false)),
            Answer::Error(Default::default()),
            Answer::Get(Default::default()),
            Answer::Write(write(true)),
        ];
        let answers = results.into_iter().zip(1..);
        let answers = answers.map(|(result, id)| v1::PipelineResponse { id, result: Some(result) });
        let message = v1::PipelineResponses { responses: answers.collect(), window: 0 };
        let message = Bytes::from(message.encode_to_vec());
        let none = shared(FaultRates::default());
        assert_eq!(none.drop_responses(message.clone()), Some(message.clone()));
        let all = shared(FaultRates { drop: 1.0, ..FaultRates::default() });
        let left = all.drop_responses(message.clone()).expect("some responses remain");
        let left = v1::PipelineResponses::decode(left).expect("a message").responses;
        assert_eq!(left.iter().map(|answer| answer.id).collect::<Vec<_>>(), [2, 3, 4]);
        assert_eq!(all.dropped.load(Ordering::Relaxed), 2);
        let applied = v1::PipelineResponses {
            responses: vec![v1::PipelineResponse {
                id: 1,
                result: Some(Answer::Write(write(true))),
            }],
            window: 0,
        };
        assert_eq!(all.drop_responses(applied.encode_to_vec().into()), None, "nothing is left");
    }

    #[test]
    fn only_writes_are_duplicated() {
        let request = |operation| v1::PipelineRequest {
            id: 1,
            timeout_ms: 1,
            needs: 0,
            keyspace_id: 0,
            trace_context: Default::default(),
            operation: Some(operation),
        };
        assert!(is_write(&request(Operation::Write(Default::default()))));
        assert!(!is_write(&request(Operation::Get(Default::default()))));
    }
}
