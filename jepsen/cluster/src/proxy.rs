//! Stands between clients and one node as a gRPC proxy, and lets a script answer each call. It can
//! also end TLS, and close or silence its connections.
//!
//! The script of [`Proxies`] loses answers and duplicates writes at random. The cases that check
//! the rules of a client have scripts of their own.

mod random;

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use coracle_client::net::Stream as Socket;
use coracle_proto::limits::{MESSAGE_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder, Streaming};
use tonic::codegen::Service;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{Request as HttpRequest, Response as HttpResponse};
use tonic::metadata::MetadataMap;
use tonic::server::StreamingService;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

pub use random::{FaultCounts, FaultRates, Proxies};

/// Connect timeout. A killed node is redialled until it is back.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// HTTP/2 windows, equal to the client's so that the proxy is not a bottleneck.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Bytes that wait between a connection and its server. Beyond it, the writer waits.
const BUFFER_BYTES: usize = 64 << 10;

/// The encoded messages that answer a call, and its error.
pub type Answers = BoxStream<'static, Result<Bytes, Status>>;

/// The wait for the headers of those answers.
pub type Answering = BoxFuture<'static, Result<Response<Answers>, Status>>;

type Script = Box<dyn Fn(Head, Streaming<Bytes>) -> Answering + Send + Sync>;

/// The proxy in front of one node. Dropping it closes its listener and its connections.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    _listener: JoinSet<()>,
}

struct Shared {
    script: Script,
    tls: Mutex<Option<TlsAcceptor>>,
    /// Ends the service of the present connections. True keeps their sockets open.
    silences: watch::Sender<bool>,
}

/// All of a call but its messages.
#[derive(Clone)]
pub struct Head {
    /// The client's end of the connection.
    pub connection: SocketAddr,
    /// Whether the client has shown a certificate.
    pub has_certificate: bool,
    /// The call's metadata, which [`Head::forward`] passes on.
    pub headers: MetadataMap,
    path: PathAndQuery,
    upstream: Channel,
}

impl Proxy {
    /// Starts a proxy in plain text at `address`, whose port may be 0. The script gets each call's
    /// head and messages.
    pub async fn start(
        address: SocketAddr,
        upstream: Channel,
        script: impl Fn(Head, Streaming<Bytes>) -> Answering + Send + Sync + 'static,
    ) -> io::Result<Proxy> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let (tls, silences) = (Mutex::new(None), watch::Sender::new(false));
        let shared = Arc::new(Shared { script: Box::new(script), tls, silences });
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, upstream, shared.clone()));
        Ok(Proxy { address, shared, _listener: tasks })
    }

    /// Returns the proxy's listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Expects TLS on new connections. The node still gets plain text.
    pub fn use_tls(&self, tls: TlsAcceptor) {
        *self.shared.tls.lock() = Some(tls);
    }

    /// Closes the present connections.
    pub fn disconnect(&self) {
        self.shared.silences.send_replace(false);
    }

    /// Leaves the present connections open, but no longer reads or writes them.
    pub fn silence(&self) {
        self.shared.silences.send_replace(true);
    }
}

impl Head {
    /// Returns the name of the gRPC method, without its service.
    pub fn method(&self) -> &str {
        self.path.path().rsplit('/').next().unwrap_or_default()
    }

    /// Sends the call to the node with these messages, once the result is polled.
    pub fn forward(self, messages: impl Stream<Item = Bytes> + Send + 'static) -> Answering {
        let Head { headers, path, upstream, .. } = self;
        Box::pin(async move {
            let mut node = Grpc::new(upstream)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            let ready = node.ready().await;
            ready.map_err(|error| Status::unavailable(format!("proxy upstream: {error}")))?;
            let mut request = Request::new(messages);
            *request.metadata_mut() = headers;
            let response = node.streaming(request, path, RawCodec).await.map_err(for_client)?;
            Ok(response.map(|answers| answers.map_err(for_client).boxed()))
        })
    }
}

/// Reports a broken connection to the node with the code that a client's own would have. Only
/// such errors have a source.
fn for_client(status: Status) -> Status {
    match status.source().is_some() {
        true => Status::unavailable(format!("proxy upstream: {}", status.message())),
        false => status,
    }
}

/// Returns a channel to a node, which connects at its first use.
pub fn dial(address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|error| format!("{address}: {error}"))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    Ok(endpoint.connect_lazy())
}

async fn accept(listener: TcpListener, upstream: Channel, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, connection)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let head = Head {
            connection,
            has_certificate: false,
            headers: MetadataMap::new(),
            path: PathAndQuery::from_static("/"),
            upstream: upstream.clone(),
        };
        let handler = Handler { shared: shared.clone(), head };
        connections.spawn(handler.serve(socket, shared.silences.subscribe()));
    }
}

/// The server of one connection, or of one call on it.
#[derive(Clone)]
struct Handler {
    shared: Arc<Shared>,
    /// What is known so far of its calls.
    head: Head,
}

impl Handler {
    async fn serve(
        mut self,
        socket: TcpStream,
        mut silences: watch::Receiver<bool>,
    ) -> io::Result<()> {
        socket.set_nodelay(true)?;
        let tls = self.shared.tls.lock().clone();
        let mut socket: Box<dyn Socket> = match tls {
            Some(tls) => {
                let socket = tls.accept(socket).await?;
                self.head.has_certificate = socket.get_ref().1.peer_certificates().is_some();
                Box::new(socket)
            }
            None => Box::new(socket),
        };
        // tonic serves `far` in a task that ends once `near` is dropped.
        let (mut near, far) = tokio::io::duplex(BUFFER_BYTES);
        let server = Server::builder()
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_streams(PIPELINE_IN_FLIGHT_MAX as u32);
        let incoming = stream::iter([Ok::<_, !>(far)]);
        server.serve_with_incoming(self, incoming).await.map_err(io::Error::other)?;
        tokio::select! {
            biased;
            _ = silences.changed() => {}
            copied = copy_bidirectional(&mut socket, &mut near) => return copied.map(drop),
        }
        if *silences.borrow() {
            std::future::pending::<()>().await;
        }
        Ok(())
    }
}

impl Service<HttpRequest<Body>> for Handler {
    type Response = HttpResponse<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<HttpResponse<Body>, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        let mut handler = self.clone();
        if let Some(path) = request.uri().path_and_query() {
            handler.head.path = path.clone();
        }
        Box::pin(async move {
            // Bidirectional streaming can carry every kind of method.
            let mut server = tonic::server::Grpc::new(RawCodec)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            Ok(server.streaming(handler, request).await)
        })
    }
}

impl StreamingService<Bytes> for Handler {
    type Response = Bytes;
    type ResponseStream = Answers;
    type Future = Answering;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Answering {
        let (headers, _, messages) = request.into_parts();
        (self.shared.script)(Head { headers, ..self.head.clone() }, messages)
    }
}

/// Codec that passes messages through unchanged.
#[derive(Clone, Copy, Debug, Default)]
struct RawCodec;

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
