//! Tests the client listener over real sockets with tonic's client.
#![allow(clippy::disallowed_methods, reason = "the tests use real sockets")]

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::extract::Request as HttpRequest;
use axum::middleware::{Next, from_fn};
use coracle_raft::lease::Timing;
use coracle_server_base::net::{Net, RealNet};
use coracle_storage_env::RealFs;
use coracle_storage_env::exec::RealExec;
use coracle_storage_env::testing::until;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, WriteHalf};
use tokio::time::{Instant, timeout};
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::http2::STREAM_WINDOW;
use super::*;
use crate::rpc::health::Health;

const LONG: Duration = Duration::from_secs(20);

struct Server {
    address: String,
    handle: ClientListener,
    closing: CancellationToken,
    retired: watch::Sender<bool>,
    /// Number of calls received.
    calls: Arc<AtomicUsize>,
}

/// Starts a health service in which each call lasts `delay`.
async fn server(connections: usize, age: Option<Duration>, delay: Duration) -> Server {
    let (_, health) = Health::new().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let slowly = move |request: HttpRequest, next: Next| {
        assert!(request.extensions().get::<Channel>().is_some_and(|plain| !plain.is_encrypted()));
        counted.fetch_add(1, Ordering::Relaxed);
        async move {
            tokio::time::sleep(delay).await;
            next.run(request).await
        }
    };
    let routes = Routes::new(health).into_axum_router().layer(from_fn(slowly));
    let listener = RealNet.listen("127.0.0.1:0").await.unwrap();
    let (address, closing) = (listener.local_address(), CancellationToken::new());
    let limiter = ConnectionLimiter::new(connections, Arc::new(RealFs));
    let retired = watch::Sender::new(false);
    let settings = Settings {
        limiter,
        age,
        seed: 7,
        tls: None,
        closing: closing.clone(),
        retired: retired.subscribe(),
    };
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let (handle, accept) =
        ClientListener::new(listener, settings, exec, Routes::from(routes).into());
    tokio::spawn(accept);
    Server { address, handle, closing, retired, calls }
}

impl Server {
    fn channel(&self) -> tonic::transport::Channel {
        Endpoint::from_shared(format!("http://{}", self.address)).unwrap().connect_lazy()
    }
}

#[tokio::test]
async fn connection_over_the_limit_is_closed_immediately() {
    let server = server(2, None, Duration::ZERO).await;
    let connect = async || RealNet.connect(&server.address).await.expect("it listens");
    let (first, mut second) = (connect().await, connect().await);
    let mut third = connect().await;
    let rejected = timeout(LONG, third.read_u8()).await.expect("closed immediately");
    assert!(rejected.is_err());
    let waits = timeout(Duration::from_millis(100), second.read_u8()).await;
    assert!(waits.is_err() || waits.is_ok_and(|first| first.is_ok()), "it is served");
    drop((first, second));
    let mut client = HealthClient::new(server.channel());
    let deadline = Instant::now() + LONG;
    while client.check(HealthCheckRequest::default()).await.is_err() {
        assert!(Instant::now() < deadline, "a slot becomes free");
    }
}

#[tokio::test]
async fn retired_cluster_disconnects_clients_but_not_commands() {
    let (of_client, of_command) =
        (server(8, None, Duration::ZERO).await, server(8, None, Duration::ZERO).await);
    let mut command = HealthClient::new(of_command.channel());
    let mut request = tonic::Request::new(HealthCheckRequest::default());
    request.metadata_mut().insert(ANY_ROLE, "1".parse().unwrap());
    command.check(request).await.unwrap();
    of_command.retired.send_replace(true);
    tokio::time::sleep(Duration::from_millis(200)).await;
    let mut client = HealthClient::new(of_client.channel());
    client.check(HealthCheckRequest::default()).await.unwrap();
    of_client.retired.send_replace(true);
    let deadline = Instant::now() + LONG;
    while !of_client.handle.is_empty() {
        assert!(Instant::now() < deadline, "the client gets GOAWAY");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!of_command.handle.is_empty());
}

#[tokio::test]
async fn stalled_stream_does_not_block_its_connection() {
    let server = server(8, None, Duration::ZERO).await;
    let hold = async |request: HttpRequest| {
        let _unread = request;
        std::future::pending::<()>().await;
    };
    let (_, health) = Health::new().await;
    let routes = Routes::new(health).into_axum_router().route("/hold", axum::routing::post(hold));
    server.handle.set_routes(Routes::from(routes).into());
    let channel = server.channel();
    let mut client = HealthClient::new(channel.clone());
    client.check(HealthCheckRequest::default()).await.unwrap();
    let body = http_body_util::Full::new(bytes::Bytes::from(vec![0; 2 * STREAM_WINDOW as usize]));
    let request = Request::post("/hold").body(tonic::body::Body::new(body)).unwrap();
    let mut stalled = channel.clone();
    std::future::poll_fn(|context| stalled.poll_ready(context)).await.unwrap();
    let stalled = tokio::spawn(stalled.call(request));
    // These follow the stalled stream on the same connection.
    for _ in 0..100 {
        let answer = timeout(LONG, client.check(HealthCheckRequest::default())).await;
        answer.expect("not blocked by the stalled stream").unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(!stalled.is_finished());
    stalled.abort();
}

#[tokio::test]
async fn a_saturated_node_holds_calls_back_in_their_client_until_it_has_room() {
    let server = server(8, None, Duration::ZERO).await;
    let admission = Admission::new(4_000, 100, CancellationToken::new());
    server.handle.follow_window(&admission);
    let (begun, ends) = (server.calls.clone(), Arc::new(tokio::sync::Semaphore::new(0)));
    let waiting = ends.clone();
    server.handle.set_routes(Handler::new(move |_| {
        let waiting = waiting.clone();
        begun.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            waiting.acquire().await.unwrap().forget();
            Ok(tonic::Status::ok("").into_http())
        })
    }));
    let (channel, mut calls) = (server.channel(), tokio::task::JoinSet::new());
    let mut send = |count: usize, method: &str| {
        for _ in 0..count {
            let request = Request::post(format!("/coracle.v1.{method}"));
            let (request, mut channel) =
                (request.body(Default::default()).unwrap(), channel.clone());
            calls.spawn(async move {
                std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
                channel.call(request).await.unwrap().status()
            });
        }
    };
    let settles_at = async |count: usize| {
        until("the calls begin", || server.calls.load(Ordering::Relaxed) >= count).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(server.calls.load(Ordering::Relaxed), count);
    };
    send(200, "KvService/Get");
    settles_at(200).await;
    let demand = (0..1_000).map(|_| admission.admit(0).unwrap()).collect::<Vec<_>>();
    admission.follow_load(Duration::from_millis(20), Timing::default());
    assert_eq!(admission.window(), Some(128));
    // The first response carries the limit.
    ends.add_permits(1);
    settles_at(200).await;
    ends.add_permits(99);
    settles_at(200).await;
    // Waits come on top of the window, even if they fill it.
    send(50, "QueueService/Wait");
    settles_at(250).await;
    send(300, "KvService/Get");
    settles_at(250 + 28).await;
    drop(demand);
    (0..20).for_each(|_| admission.follow_load(Duration::ZERO, Timing::default()));
    settles_at(550).await;
    ends.add_permits(450);
    assert!(timeout(LONG, calls.join_all()).await.unwrap().iter().all(|it| it.is_success()));
}

/// Serves one connection without a listener.
fn spawn_serve(stream: Box<dyn Stream>, handler: Handler) {
    let slot = ConnectionLimiter::new(1, Arc::new(RealFs)).try_acquire().unwrap();
    let (address, stranger, age, closing) = Default::default();
    let (_, retired) = watch::channel(false);
    let admitted = Admitted { address, slot, stranger, age, jitter: 1.0, closing, retired };
    let current = Arc::new(ArcSwap::from_pointee(handler));
    let routes = SharedRoutes { current, admission: NodeAdmission::default() };
    tokio::spawn(serve(stream, Channel::plain(), admitted, routes));
}

/// A writer that records the size of each write.
struct Recorded(WriteHalf<DuplexStream>, Arc<Mutex<Vec<usize>>>);

impl AsyncWrite for Recorded {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.1.lock().push(slices.iter().map(|slice| slice.len()).sum());
        Pin::new(&mut self.0).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_response_takes_one_write_and_a_large_one_two() {
    let handler = Handler::new(|request| {
        let bytes = request.uri().path()[1..].parse().unwrap();
        let trailers = std::future::ready(Some(Ok(axum::http::HeaderMap::new())));
        let body = Body::from(vec![0_u8; bytes]).with_trailers(trailers);
        Box::pin(std::future::ready(Ok(Response::new(Body::new(body)))))
    });
    let (client, server) = tokio::io::duplex(1 << 20);
    let ((reader, writer), writes) = (tokio::io::split(server), Arc::new(Mutex::default()));
    let stream = Box::new(tokio::io::join(reader, Recorded(writer, writes.clone())));
    spawn_serve(stream, handler);
    let opened = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
    let (mut sender, connection) = opened.await.unwrap();
    tokio::spawn(connection);
    let mut writes_of = async |bytes: usize| {
        let request = Request::post(format!("http://node/{bytes}")).body(Body::empty()).unwrap();
        sender.send_request(request).await.unwrap().collect().await.unwrap();
        std::mem::take(&mut *writes.lock()).len()
    };
    // The first call also exchanges the settings.
    writes_of(1).await;
    assert_eq!([writes_of(1_000).await, writes_of(10_000).await], [1, 2]);
}

#[tokio::test]
async fn aged_connection_closes_after_its_call_completes() {
    let server = server(8, Some(Duration::from_millis(100)), Duration::from_millis(400)).await;
    let mut client = HealthClient::new(server.channel());
    client.check(HealthCheckRequest::default()).await.expect("the call outlives the age limit");
    until("the connection is closed", || server.handle.is_empty()).await;
}

#[tokio::test]
async fn shutdown_closes_the_listener_and_finishes_calls() {
    let server = server(8, None, Duration::from_millis(300)).await;
    let mut client = HealthClient::new(server.channel());
    let end = async {
        until("the call has arrived", || server.calls.load(Ordering::Relaxed) == 1).await;
        server.closing.cancel();
        let deadline = Instant::now() + LONG;
        while RealNet.connect(&server.address).await.is_ok() {
            assert!(Instant::now() < deadline, "it still listens");
        }
    };
    let (answer, ()) = tokio::join!(client.check(HealthCheckRequest::default()), end);
    answer.expect("the call in flight completes");
    until("all connections are closed", || server.handle.is_empty()).await;
}

#[test]
fn encrypted_connections_have_a_maximum_age() {
    let (short, long) = (Some(Duration::from_secs(5)), Some(Duration::from_secs(7_200)));
    let (plain, encrypted) = (Channel::plain(), Channel::encrypted(None));
    assert_eq!([None, long].map(|age| age_max(age, &plain)), [None, long]);
    let built_in = Some(ENCRYPTED_AGE_MAX);
    let ages = [None, long, short].map(|age| age_max(age, &encrypted));
    assert_eq!(ages, [built_in, built_in, short]);
    let refused = Channel::encrypted(Some(Err("expired".to_owned())));
    assert_eq!(age_max(None, &refused), Some(REFUSED_AGE_MAX));
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat()
}

/// Returns the frames of a health check, in the order of gRPC's C core.
fn call_frames(stream: u32) -> Vec<u8> {
    // HPACK: POST and http by index; path, authority and content type as literals.
    let headers =
        b"\x83\x86\x04\x1c/grpc.health.v1.Health/Check\x01\x01n\x0f\x10\x10application/grpc";
    let (end_headers, end_stream) = (4, 1);
    let window = frame(WINDOW_UPDATE, 0, stream, &5_u32.to_be_bytes());
    let message = frame(DATA, end_stream, stream, &[0; 5]);
    [frame(HEADERS, end_headers, stream, headers), window, message].concat()
}

/// Returns the type, stream and payload of the next frame, or `None` once the server has closed.
async fn read_frame(from: &mut Box<dyn Stream>) -> Option<(u8, u32, Vec<u8>)> {
    let first = timeout(LONG, from.read_u32()).await.expect("a frame or the end").ok()?;
    let (_flags, stream) = (from.read_u8().await.ok()?, from.read_u32().await.ok()?);
    let mut payload = vec![0; first as usize >> 8];
    from.read_exact(&mut payload).await.ok()?;
    Some((first as u8, stream, payload))
}

#[tokio::test]
async fn call_sent_behind_the_acknowledgement_of_goaway_is_served() {
    let server = server(8, Some(Duration::from_millis(100)), Duration::ZERO).await;
    let mut client = RealNet.connect(&server.address).await.expect("it listens");
    client.write_all(&preface()).await.unwrap();
    let (mut answered, mut goaway) = (false, Vec::new());
    while let Some((kind, stream, payload)) = read_frame(&mut client).await {
        match kind {
            PING => {
                let ack_and_call = [frame(PING, 1, 0, &payload), call_frames(1)].concat();
                client.write_all(&ack_and_call).await.unwrap();
            }
            DATA => answered |= stream == 1,
            GOAWAY => goaway = payload,
            _ => {}
        }
    }
    assert_eq!(goaway, [0, 0, 0, 1, 0, 0, 0, 0], "stream 1 is the last, and there is no error");
    assert!(answered);
}

#[tokio::test]
async fn calls_that_time_out_during_a_stall_leave_their_connection_open() {
    const CANCEL: u32 = 8;
    const PATIENT: u32 = 60_001;
    let (client, server) = tokio::io::duplex(1 << 20);
    let mut client: Box<dyn Stream> = Box::new(client);
    client.write_all(&preface()).await.unwrap();
    // The shortest call: POST, http and the path `/` by index.
    let timed_out = |stream| {
        let reset = frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
        [frame(HEADERS, 4, stream, b"\x83\x86\x84"), reset]
    };
    let calls = (1..PATIENT).step_by(2).flat_map(timed_out).chain([call_frames(PATIENT)]);
    client.write_all(&calls.collect::<Vec<_>>().concat()).await.unwrap();
    spawn_serve(Box::new(server), Routes::new(Health::new().await.1).into());
    loop {
        let (kind, stream, payload) = read_frame(&mut client).await.expect("it stays open");
        assert_ne!(kind, GOAWAY, "{}", payload.escape_ascii());
        if (kind, stream) == (DATA, PATIENT) {
            break;
        }
    }
}
