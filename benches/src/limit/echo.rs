//! Measures the gRPC limit of this machine: callers send pipeline frames to a server that stores
//! nothing, and makes up the values of gets.

use std::net::SocketAddr;
use std::time::Duration;

use coracle_proto::limits::MESSAGE_BYTES_MAX;
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::kv_service_server::{KvService, KvServiceServer};
use coracle_proto::v1::pipeline_request::Operation;
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::answer_check;
use crate::failure::Failure;
use crate::peer::etcd::dial;
use crate::workload::{Generator, OpKind, Workload, key};

/// A server that stores nothing.
#[derive(Clone, Copy)]
struct EchoService {
    value_bytes: usize,
}

impl EchoService {
    /// Returns a value that names its key, so that the caller checks it like any other.
    fn got(self, request: &v1::GetRequest) -> v1::GetResponse {
        let digits = request.key.iter().filter(|byte| byte.is_ascii_digit());
        let number = digits.fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
        let mut value = answer_check::loaded(number).to_vec();
        value.resize(self.value_bytes, 0);
        let entry = v1::Entry { value: value.into(), ..Default::default() };
        v1::GetResponse { entry: Some(entry), served: None }
    }

    fn answer(self, request: v1::PipelineRequest) -> v1::PipelineResponse {
        let result = match &request.operation {
            Some(Operation::Get(get)) => Some(v1::pipeline_response::Result::Get(self.got(get))),
            _ => None,
        };
        v1::PipelineResponse { id: request.id, result }
    }
}

type Answer<T> = Result<Response<T>, Status>;

fn unsupported<T>() -> Answer<T> {
    Err(Status::unimplemented("not supported by the echo server"))
}

#[tonic::async_trait]
impl KvService for EchoService {
    type DeleteRangeStream = BoxStream<'static, Result<v1::DeleteRangeResponse, Status>>;
    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;
    type PipelineStream = BoxStream<'static, Result<v1::PipelineResponses, Status>>;

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        Ok(Response::new(self.got(request.get_ref())))
    }

    async fn put(&self, _: Request<v1::PutRequest>) -> Answer<v1::PutResponse> {
        Ok(Response::new(v1::PutResponse::default()))
    }

    async fn batch_get(&self, _: Request<v1::BatchGetRequest>) -> Answer<v1::BatchGetResponse> {
        unsupported()
    }

    async fn delete(&self, _: Request<v1::DeleteRequest>) -> Answer<v1::DeleteResponse> {
        unsupported()
    }

    async fn write(&self, _: Request<v1::WriteRequest>) -> Answer<v1::WriteResponse> {
        unsupported()
    }

    async fn commit(&self, _: Request<v1::CommitRequest>) -> Answer<v1::CommitResponse> {
        unsupported()
    }

    async fn delete_range(
        &self,
        _: Request<v1::DeleteRangeRequest>,
    ) -> Answer<Self::DeleteRangeStream> {
        unsupported()
    }

    async fn scan(&self, _: Request<v1::ScanRequest>) -> Answer<Self::ScanStream> {
        unsupported()
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequests>>,
    ) -> Answer<Self::PipelineStream> {
        let service = *self;
        let echo = move |batch: v1::PipelineRequests| {
            let responses = batch.requests.into_iter().map(|it| service.answer(it)).collect();
            v1::PipelineResponses { responses, window: 0 }
        };
        let answers = request.into_inner().map(move |batch| batch.map(echo));
        Ok(Response::new(answers.boxed()))
    }
}

/// Serves until the process exits.
pub async fn serve(address: SocketAddr, value_bytes: usize) -> Result<(), Failure> {
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(Failure::of(format!("listen on {address}")))?;
    let echo = EchoService { value_bytes };
    let service = KvServiceServer::new(echo).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let served = Server::builder().add_service(service).serve_with_incoming(incoming).await;
    served.map_err(Failure::of("serve"))
}

/// Options for sending frames.
#[derive(Clone, Copy, Debug)]
pub struct FrameOptions {
    /// Number of streams. Each models one node and has its own connection.
    pub streams: usize,
    /// Frames in flight per stream.
    pub in_flight: usize,
    /// Operations per frame.
    pub operations: usize,
    /// Operation type: get or put.
    pub kind: OpKind,
    /// Measurement time.
    pub window: Duration,
}

/// Sends the workload's operations to an echo server and returns operations per second.
pub async fn frames(
    address: SocketAddr,
    workload: &Workload,
    frames: FrameOptions,
) -> Result<f64, Failure> {
    let mut streams = JoinSet::new();
    let began = Instant::now();
    for at in 0..frames.streams {
        let client = KvServiceClient::new(dial(address)?);
        let client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        streams.spawn(run_stream(client, workload.generator(at), frames));
    }
    let mut done = 0;
    while let Some(stream) = streams.join_next().await {
        let stream = stream.map_err(Failure::of("echo"))?;
        done += stream.map_err(Failure::of("echo"))?;
    }
    Ok(done as f64 / began.elapsed().as_secs_f64())
}

async fn run_stream(
    mut client: KvServiceClient<tonic::transport::Channel>,
    mut choices: Generator,
    frames: FrameOptions,
) -> Result<u64, Status> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let next = |mut receiver: mpsc::UnboundedReceiver<v1::PipelineRequests>| async {
        receiver.recv().await.map(|frame| (frame, receiver))
    };
    for _ in 0..frames.in_flight {
        let _ = sender.send(frame(&mut choices, frames));
    }
    let mut answers = client.pipeline(stream::unfold(receiver, next)).await?.into_inner();
    let (end, mut done) = (Instant::now() + frames.window, 0);
    while Instant::now() < end {
        let Some(batch) = answers.message().await? else { break };
        done += batch.responses.len() as u64;
        let _ = sender.send(frame(&mut choices, frames));
    }
    Ok(done)
}

/// Builds a pipeline frame as the client would, with one buffer per key and value.
fn frame(choices: &mut Generator, frames: FrameOptions) -> v1::PipelineRequests {
    let request = |id| {
        let (number, keyspace) = (choices.number(), "default".to_owned());
        let route = Some(v1::Route { shard: 1 + number % 16, shard_epoch: 1 });
        let operation = match frames.kind {
            OpKind::Get => Operation::Get(v1::GetRequest {
                keyspace,
                key: key(number),
                route,
                ..Default::default()
            }),
            _ => Operation::Put(v1::PutRequest {
                keyspace,
                key: key(number),
                value: choices.value(&answer_check::loaded(number)),
                request_id: Some(v1::RequestId {
                    client: u64::MAX,
                    sequence: number,
                    birth: 1_700_000_000_000,
                    lowest_unanswered: number,
                }),
                route,
                ..Default::default()
            }),
        };
        v1::PipelineRequest {
            id,
            timeout_ms: 1_000,
            needs: 0,
            keyspace_id: 0,
            trace_context: Default::default(),
            operation: Some(operation),
        }
    };
    v1::PipelineRequests { requests: (0..frames.operations as u64).map(request).collect() }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::process::free_ports;
    use crate::workload::{Distribution, Mix};

    #[test]
    fn a_get_returns_a_whole_value_that_passes_the_check() {
        let request = v1::GetRequest { key: key(1_203), ..Default::default() };
        let value = EchoService { value_bytes: 256 }.got(&request).entry.unwrap().value;
        assert_eq!(value.len(), 256);
        assert_eq!(answer_check::AnswerChecker::new(0).check(1_203, 0, Some(&value)), Ok(()));
    }

    #[tokio::test]
    async fn every_operation_is_echoed() {
        let address = free_ports(Ipv4Addr::LOCALHOST.into(), 1).unwrap()[0];
        let serving = tokio::spawn(serve(address, 64));
        let workload = Workload::new(Mix::reads(0), Distribution::Uniform, 100, 64, 1).unwrap();
        let window = Duration::from_millis(50);
        for kind in [OpKind::Get, OpKind::Put] {
            let opts = FrameOptions { streams: 2, in_flight: 2, operations: 10, kind, window };
            let mut echoed = frames(address, &workload, opts).await;
            // The server may not be listening yet.
            while echoed.is_err() && !serving.is_finished() {
                tokio::task::yield_now().await;
                echoed = frames(address, &workload, opts).await;
            }
            assert!(echoed.unwrap() > 10.0);
        }
        serving.abort();
    }
}
