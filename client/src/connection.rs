//! Keeps two gRPC channels to a node, one for calls and one for scans, and tracks whether the node
//! is reachable.

use std::error::Error;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_proto::limits::MESSAGE_BYTES_MAX;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1::WatchMapRequest;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Status};

use crate::cluster_header::ClusterHeader;
use crate::net::{Net, Stream};

/// Wait before the first probe of an unreachable node. Short, because the node may only have
/// restarted.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);

/// Maximum wait between probes, so that a recovered node is noticed soon.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(2);

/// Idle time before a keepalive ping. With the ping timeout, it bounds how long a watch or scan
/// hangs on a node that vanished without closing the connection.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a ping may stay unanswered.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// HTTP/2 receive windows per stream and per connection. Large enough for a fast link (4 MiB at 1
/// ms is 32 Gbit/s). When they are full, the server waits.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Receive windows for scans. One scan buffers half of what a node may hold for it, and sixteen
/// readers can stall before they block the others on the connection.
const SCAN_STREAM_WINDOW: u32 = 2 << 20;
const SCAN_CONNECTION_WINDOW: u32 = 32 << 20;

/// Largest HTTP/2 response frame (the default is 16 KiB). Each frame costs both sides a system
/// call, but a large one delays other streams.
const FRAME_BYTES: u32 = 64 << 10;

/// Largest frame on the scan connection, where it delays no calls.
const SCAN_FRAME_BYTES: u32 = 256 << 10;

/// A channel that adds the cluster id to every call.
type ClusterChannel = InterceptedService<Channel, ClusterHeader>;

/// Opens connections.
pub(crate) struct Dialer {
    net: Arc<dyn Net>,
    name: String,
    connect_timeout: Duration,
    /// The cluster id, shared by all connections.
    pub(crate) cluster_header: ClusterHeader,
}

/// The channels to one node. Each connects on first use and reconnects after a break.
pub(crate) struct Connection {
    address: String,
    channel: ClusterChannel,
    /// A separate connection, because stalled scans fill its window and would block every call.
    scans: ClusterChannel,
    health: Mutex<NodeHealth>,
    went_down: Notify,
}

#[derive(Debug, Default)]
struct NodeHealth {
    /// The node failed and has answered no probe since, so calls prefer other nodes.
    is_down: bool,
    /// Failed calls and probes since the last answered call.
    failures: u32,
    /// Time of the last response of any kind.
    last_response: Option<Instant>,
}

impl Dialer {
    pub(crate) fn new(net: Arc<dyn Net>, name: &str, connect_timeout: Duration) -> Dialer {
        Dialer {
            net,
            name: name.to_owned(),
            connect_timeout,
            cluster_header: ClusterHeader::default(),
        }
    }

    /// Returns whether `address` is a `host:port`.
    pub(crate) fn is_address(address: &str) -> bool {
        let valid_port = address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        valid_port && Endpoint::from_shared(format!("http://{address}")).is_ok()
    }

    /// Creates a lazy connection. Returns `None` if `address` is not a `host:port`.
    pub(crate) fn dial(&self, address: &str) -> Option<Connection> {
        if !Dialer::is_address(address) {
            return None;
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .user_agent(self.name.clone())
            .ok()?
            .connect_timeout(self.connect_timeout)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true);
        let channel = |stream_window, connection_window, frame: u32| {
            let connector = Connector { net: self.net.clone(), address: address.to_owned() };
            let endpoint = endpoint.clone().initial_stream_window_size(stream_window);
            let endpoint = endpoint.initial_connection_window_size(connection_window);
            let endpoint = endpoint.max_frame_size(frame);
            let channel = endpoint.connect_with_connector_lazy(connector);
            InterceptedService::new(channel, self.cluster_header.clone())
        };
        Some(Connection {
            address: address.to_owned(),
            channel: channel(STREAM_WINDOW, CONNECTION_WINDOW, FRAME_BYTES),
            scans: channel(SCAN_STREAM_WINDOW, SCAN_CONNECTION_WINDOW, SCAN_FRAME_BYTES),
            health: Mutex::default(),
            went_down: Notify::new(),
        })
    }
}

impl Connection {
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn kv(&self) -> KvServiceClient<ClusterChannel> {
        KvServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn scans(&self) -> KvServiceClient<ClusterChannel> {
        KvServiceClient::new(self.scans.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn cluster(&self) -> ClusterServiceClient<ClusterChannel> {
        ClusterServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<ClusterChannel> {
        AdminServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Records a response from the node, including an error response.
    pub(crate) fn record_response(&self) {
        let mut health = self.health.lock();
        (health.is_down, health.failures) = (false, 0);
        health.last_response = Some(Instant::now());
    }

    /// Marks the node down after a failed connect, a broken connection or a timeout.
    pub(crate) fn mark_down(&self) {
        let mut health = self.health.lock();
        // Many calls may notice the same break; count it once.
        if health.is_down {
            return;
        }
        (health.is_down, health.failures) = (true, health.failures.saturating_add(1));
        drop(health);
        tracing::debug!(node = %self.address, "node is unreachable");
        self.went_down.notify_waiters();
    }

    /// Returns whether the node is believed to be reachable.
    pub(crate) fn is_usable(&self) -> bool {
        !self.health.lock().is_down
    }

    /// Probes the node whenever it is down, so that calls need not. Never returns.
    pub(crate) async fn probe(&self) {
        loop {
            let mut went_down = pin!(self.went_down.notified());
            went_down.as_mut().enable();
            if self.is_usable() {
                went_down.await;
            }
            while !self.is_usable() {
                let failures = self.health.lock().failures.clamp(1, 8);
                sleep(PROBE_DELAY_MIN.saturating_mul(1 << (failures - 1)).min(PROBE_DELAY_MAX))
                    .await;
                let is_reachable = self.probe_once().await;
                let mut health = self.health.lock();
                // Keep the backoff: a node that answers probes may still fail calls.
                match is_reachable {
                    true => health.is_down = false,
                    false if health.is_down => health.failures = health.failures.saturating_add(1),
                    // A call was answered meanwhile.
                    false => {}
                }
            }
        }
    }

    async fn probe_once(&self) -> bool {
        // The cheapest request: the node accepts it immediately and has no such map to send.
        let request = WatchMapRequest { from_epoch: u64::MAX };
        let result = timeout(PING_TIMEOUT, self.cluster().watch_map(request)).await;
        result.is_ok_and(|answer| answer.is_ok())
    }

    /// Returns whether the node has sent no response since `since`.
    pub(crate) fn is_silent_since(&self, since: Instant) -> bool {
        self.health.lock().last_response.is_none_or(|at| at < since)
    }

    /// Completes when the node is next marked down.
    pub(crate) async fn went_down(&self) {
        self.went_down.notified().await;
    }
}

/// Converts the status of a failed call outside the pipeline. A status with a source error comes
/// from the local transport, whatever its code. If the connect failed, nothing was applied.
pub(crate) fn fault_of(status: &Status, address: &str) -> Fault {
    let Some(cause) = status.source() else {
        return Fault::from_status(status);
    };
    let outcome = match is_connect_error(cause) {
        true => Outcome::NotApplied,
        false => Outcome::Unknown,
    };
    let message = format!("no answer from {address}: {}", status.message());
    Fault::new(Reason::Unreachable, message).with_outcome(outcome)
}

fn is_connect_error(mut cause: &(dyn Error + 'static)) -> bool {
    loop {
        if cause.is::<ConnectError>() {
            return true;
        }
        match cause.source() {
            Some(source) => cause = source,
            None => return false,
        }
    }
}

/// Adapter from `Net` to tonic's connector. Ignores tonic's `Uri`, which repeats the address.
#[derive(Clone)]
struct Connector {
    net: Arc<dyn Net>,
    address: String,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, io::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), io::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connecting = self.net.connect(&self.address);
        Box::pin(async move { connecting.await.map(TokioIo::new) })
    }
}
