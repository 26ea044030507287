//! Keeps the gRPC channels to a node, separate ones for calls, scans and watches, and passes
//! what happens on them to the node's judge (see `node_health`).

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::credentials::ID_SECRET;
use coracle_proto::limits::{MESSAGE_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX};
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1::access_service_client::AccessServiceClient;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::backup_service_client::BackupServiceClient;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::diagnosis_service_client::DiagnosisServiceClient;
use coracle_proto::v1::feed_service_client::FeedServiceClient;
use coracle_proto::v1::import_service_client::ImportServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::queue_service_client::QueueServiceClient;
use coracle_proto::v1::recovery_service_client::RecoveryServiceClient;
use coracle_proto::v1::standby_service_client::StandbyServiceClient;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;
use tonic::{ConnectError, Request, Status};

use crate::cluster_header::{ClusterHeader, Era};
use crate::connector::{ConnectTimeout, Connector, Encryption};
use crate::liveness::{IDLE_PING_INTERVAL, Liveness, PING_INTERVAL, PING_TIMEOUT, TrackedChannel};
use crate::net::Net;
use crate::node_health::{Event, NodeHealth, Verdict};
use crate::renewal::Renewal;
use crate::tls::HandshakeError;

mod prober;

/// HTTP/2 receive windows per stream and per connection. Large enough for a fast link (4 MiB at 1
/// ms is 32 Gbit/s). When they are full, the server waits.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Receive windows for scans. One scan buffers half of what a node may hold for it, and the
/// connection has room for nearly all its streams, so that a reader that stalls blocks no other.
const SCAN_STREAM_WINDOW: u32 = 2 << 20;
const SCAN_CONNECTION_WINDOW: u32 = SCAN_STREAM_WINDOW * 1_000;

/// Watches on one channel. A node accepts no more than `PIPELINE_IN_FLIGHT_MAX` streams on a
/// connection, and some may still be closing. Further watches get another channel.
const CHANNEL_WATCHES_MAX: usize = PIPELINE_IN_FLIGHT_MAX - 24;

/// Receive windows for watches. One buffers a full response, and the connection has room for all
/// of them, so that a reader that stalls never blocks another.
const WATCH_STREAM_WINDOW: u32 = 1 << 20;
const WATCH_CONNECTION_WINDOW: u32 = WATCH_STREAM_WINDOW * PIPELINE_IN_FLIGHT_MAX as u32;

/// Largest HTTP/2 response frame (the default is 16 KiB). Each frame costs both sides a system
/// call, but a large one delays other streams.
const FRAME_BYTES: u32 = 64 << 10;

/// Largest frame on the scan connection, where it delays no calls.
const SCAN_FRAME_BYTES: u32 = 256 << 10;

/// Streams that the client resets for an error: no limit. h2 counts them over a connection's life,
/// and includes late frames of cancelled scans and watches. At its default of 1,024, it would close
/// the connection with all other calls.
const ERROR_RESETS_MAX: Option<usize> = None;

/// A channel that adds [`CallHeaders`] to every call.
type ClusterChannel = InterceptedService<TrackedChannel, CallHeaders>;

/// The headers of every call on a connection.
#[derive(Clone)]
pub(crate) struct CallHeaders {
    cluster: ClusterHeader,
    /// The bearer token. Set only if the connection uses TLS.
    authorization: Option<AsciiMetadataValue>,
    /// See [`ID_SECRET`]. Set only if the connection uses TLS.
    id_secret: Option<AsciiMetadataValue>,
    /// See [`Dialer::any_role`].
    any_role: bool,
}

/// Opens connections.
pub(crate) struct Dialer {
    pub(crate) net: Arc<dyn Net>,
    name: String,
    connect_timeout: Duration,
    /// Limit up to which that timeout doubles.
    pub(crate) connect_timeout_max: Duration,
    /// The longest round trip that the map names.
    pub(crate) round_trip: Arc<Mutex<Duration>>,
    /// `None` if the client has no credentials, and so uses plain text.
    renewal: Option<Arc<Renewal>>,
    /// The same on all connections, whatever their credentials.
    id_secret: Option<AsciiMetadataValue>,
    /// The header of new connections.
    cluster_header: Mutex<ClusterHeader>,
    /// Whether calls accept the map of a cluster that is no primary.
    pub(crate) any_role: bool,
}

/// The channels to one node. Each connects on first use and reconnects after a break.
pub(crate) struct Connection {
    address: String,
    /// Generation of the credentials, which are fixed for the life of the channels.
    generation: u64,
    /// Fixed as well, so that every response is known to come from one cluster.
    cluster_header: ClusterHeader,
    channel: ClusterChannel,
    liveness: Arc<Liveness>,
    /// A separate connection, because stalled scans fill its window and would block every call.
    scans: ClusterChannel,
    scan_liveness: Arc<Liveness>,
    /// The channels for watches, created on demand. Each [`WatchSlot`] holds one reference.
    watches: Mutex<Vec<Arc<ClusterChannel>>>,
    factory: ChannelFactory,
    health: Mutex<NodeHealth>,
    went_down: Notify,
    /// Held during a probe for a long attempt, so that such attempts share it.
    probing: tokio::sync::Mutex<()>,
}

/// The place of one watch, or one wait for a task, on a channel. Dropping it frees the place.
pub(crate) struct WatchSlot(Arc<ClusterChannel>);

/// What all channels to one node have in common.
struct ChannelFactory {
    endpoint: Endpoint,
    connector: Connector,
    headers: CallHeaders,
}

impl Dialer {
    pub(crate) fn new(
        net: Arc<dyn Net>,
        name: &str,
        connect_timeout: Duration,
        renewal: Option<Arc<Renewal>>,
        id_secret: u64,
    ) -> Dialer {
        Dialer {
            net,
            name: name.to_owned(),
            connect_timeout,
            connect_timeout_max: connect_timeout,
            round_trip: Arc::default(),
            id_secret: renewal.is_some().then(|| sensitive_header(id_secret)),
            renewal,
            cluster_header: Mutex::default(),
            any_role: false,
        }
    }

    /// Returns the header of new connections.
    pub(crate) fn cluster_header(&self) -> ClusterHeader {
        self.cluster_header.lock().clone()
    }

    /// Addresses new connections to another cluster, and returns their era.
    pub(crate) fn switch_to(&self, map: &coracle_proto::v1::ShardMap) -> Era {
        let mut header = self.cluster_header.lock();
        *header = header.successor(map);
        header.era()
    }

    /// Returns the generation of the credentials; always 0 without credentials.
    pub(crate) fn generation(&self) -> u64 {
        self.renewal.as_deref().map_or(0, Renewal::generation)
    }

    /// Completes when the credentials are newer than `generation`.
    pub(crate) async fn renewed(&self, generation: u64) {
        match &self.renewal {
            Some(renewal) => renewal.renewed(generation).await,
            None => std::future::pending().await,
        }
    }

    /// Requests a read of the credentials' files without waiting for it.
    pub(crate) fn request_read(&self) {
        if let Some(renewal) = &self.renewal {
            renewal.request_read();
        }
    }

    /// Returns whether the credentials are newer than `generation`, if necessary after a read.
    pub(crate) async fn renew(&self, generation: u64, until: Instant) -> bool {
        match &self.renewal {
            Some(renewal) => renewal.renew(generation, until).await,
            None => false,
        }
    }

    /// Returns whether `address` is a `host:port`.
    pub(crate) fn is_address(address: &str) -> bool {
        let valid_port = address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        // A URL would parse too, with its scheme as the host.
        let is_url = address.contains("://");
        valid_port && !is_url && Endpoint::from_shared(format!("http://{address}")).is_ok()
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
            .http2_max_local_error_reset_streams(ERROR_RESETS_MAX)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true);
        let (net, cluster) = (self.net.clone(), self.cluster_header());
        let (min, max) = (self.connect_timeout, self.connect_timeout_max);
        let timeout = Arc::new(ConnectTimeout::new(min, max, self.round_trip.clone()));
        let mut connector = Connector {
            net,
            address: address.to_owned(),
            timeout,
            encryption: None,
            liveness: None,
        };
        let (id_secret, any_role) = (self.id_secret.clone(), self.any_role);
        let mut headers = CallHeaders { cluster, authorization: None, id_secret, any_role };
        let (endpoint, generation) = match self.renewal.clone() {
            Some(renewal) => {
                let secrets = renewal.secrets();
                connector.encryption = Some(Encryption { tls: secrets.tls, renewal });
                headers.authorization = secrets.authorization;
                // Only the origin says `https`: in the URI, it would select tonic's own TLS.
                (endpoint.origin(format!("https://{address}").parse().ok()?), secrets.generation)
            }
            None => (endpoint, 0),
        };
        let factory = ChannelFactory { endpoint, connector, headers };
        let (liveness, scan_liveness) = (Arc::<Liveness>::default(), Arc::<Liveness>::default());
        Some(Connection {
            address: address.to_owned(),
            generation,
            cluster_header: factory.headers.cluster.clone(),
            channel: factory.channel(
                STREAM_WINDOW,
                CONNECTION_WINDOW,
                FRAME_BYTES,
                Some(&liveness),
            ),
            liveness,
            scans: factory.channel(
                SCAN_STREAM_WINDOW,
                SCAN_CONNECTION_WINDOW,
                SCAN_FRAME_BYTES,
                Some(&scan_liveness),
            ),
            scan_liveness,
            watches: Mutex::default(),
            factory,
            health: Mutex::default(),
            went_down: Notify::new(),
            probing: tokio::sync::Mutex::default(),
        })
    }
}

impl ChannelFactory {
    /// Creates a channel. Without `liveness` it pings often, which suits watches: they always wait,
    /// and a ping is cheaper than a probe.
    fn channel(
        &self,
        stream_window: u32,
        connection_window: u32,
        frame: u32,
        liveness: Option<&Arc<Liveness>>,
    ) -> ClusterChannel {
        let endpoint = self.endpoint.clone().initial_stream_window_size(stream_window);
        let endpoint = endpoint.initial_connection_window_size(connection_window);
        let interval = if liveness.is_some() { IDLE_PING_INTERVAL } else { PING_INTERVAL };
        let endpoint = endpoint.max_frame_size(frame).http2_keep_alive_interval(interval);
        let connector = Connector { liveness: liveness.cloned(), ..self.connector.clone() };
        let channel = endpoint.connect_with_connector_lazy(connector);
        let channel = TrackedChannel { channel, liveness: liveness.cloned().unwrap_or_default() };
        InterceptedService::new(channel, self.headers.clone())
    }
}

impl WatchSlot {
    pub(crate) fn feed(&self) -> FeedServiceClient<ClusterChannel> {
        let channel = ClusterChannel::clone(&self.0);
        FeedServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn queues(&self) -> QueueServiceClient<ClusterChannel> {
        QueueServiceClient::new(ClusterChannel::clone(&self.0))
    }
}

fn sensitive_header(secret: u64) -> AsciiMetadataValue {
    let mut secret = AsciiMetadataValue::from(secret);
    secret.set_sensitive(true);
    secret
}

impl Interceptor for CallHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.authorization {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if let Some(secret) = &self.id_secret {
            request.metadata_mut().insert(ID_SECRET, secret.clone());
        }
        if self.any_role {
            let value = AsciiMetadataValue::from_static("1");
            request.metadata_mut().insert(coracle_proto::cluster::ANY_ROLE, value);
        }
        let value = AsciiMetadataValue::from_static("1");
        request.metadata_mut().insert(coracle_proto::cluster::RINGS, value);
        self.cluster.call(request)
    }
}

impl Connection {
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns the generation of the connection's credentials.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the era of the cluster that this connection addresses.
    pub(crate) fn era(&self) -> Era {
        self.cluster_header.era()
    }

    pub(crate) fn kv(&self) -> KvServiceClient<ClusterChannel> {
        KvServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn scans(&self) -> KvServiceClient<ClusterChannel> {
        KvServiceClient::new(self.scans.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns the client for snapshots. A watch needs a [`Connection::watch_slot`].
    pub(crate) fn feed(&self) -> FeedServiceClient<ClusterChannel> {
        FeedServiceClient::new(self.channel.clone())
    }

    /// Takes a place on the first channel for watches that has one.
    pub(crate) fn watch_slot(&self) -> WatchSlot {
        let mut channels = self.watches.lock();
        if let Some(free) = channels.iter().find(|it| Arc::strong_count(it) <= CHANNEL_WATCHES_MAX)
        {
            return WatchSlot(free.clone());
        }
        let channel =
            self.factory.channel(WATCH_STREAM_WINDOW, WATCH_CONNECTION_WINDOW, FRAME_BYTES, None);
        let channel = Arc::new(channel);
        channels.push(channel.clone());
        WatchSlot(channel)
    }

    pub(crate) fn cluster(&self) -> ClusterServiceClient<ClusterChannel> {
        ClusterServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<ClusterChannel> {
        AdminServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn standby(&self) -> StandbyServiceClient<ClusterChannel> {
        StandbyServiceClient::new(self.channel.clone())
    }

    pub(crate) fn access(&self) -> AccessServiceClient<ClusterChannel> {
        AccessServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn backup(&self) -> BackupServiceClient<ClusterChannel> {
        BackupServiceClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn diagnosis(&self) -> DiagnosisServiceClient<ClusterChannel> {
        DiagnosisServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn import(&self) -> ImportServiceClient<ClusterChannel> {
        ImportServiceClient::new(self.channel.clone())
    }

    pub(crate) fn recovery(&self) -> RecoveryServiceClient<ClusterChannel> {
        RecoveryServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Records that the pipeline is about to send operations.
    pub(crate) fn record_request(&self) {
        self.liveness.record_request();
    }

    /// Returns when part of a large response to the pipeline last arrived.
    pub(crate) fn progress_at(&self) -> Option<Instant> {
        self.liveness.progress_at()
    }

    /// Returns when part of a scan's page last arrived.
    pub(crate) fn scan_progress_at(&self) -> Option<Instant> {
        self.scan_liveness.progress_at()
    }

    /// Tells the node's judge what has happened.
    pub(crate) fn report(&self, event: Event) {
        let mut health = self.health.lock();
        let was_down = health.verdict() == Verdict::Down;
        health.observe(event, Instant::now());
        if health.verdict() == Verdict::Down && !was_down {
            drop(health);
            tracing::debug!(node = %self.address, "node is unreachable");
            self.went_down.notify_waiters();
        }
    }

    /// Reports the error that a call got in place of a response. A node's own `UNREACHABLE`, which
    /// has details, concerns one of its peers.
    pub(crate) fn report_error(&self, status: &Status) {
        let reason = fault_of(status, &self.address).reason;
        let is_broken = reason == Reason::Unreachable && status.details().is_empty();
        self.report_end(status, is_broken || reason == Reason::WrongCluster);
    }

    /// Reports the error that has ended a stream. It says nothing against the node unless the
    /// stream `was_owing` a response.
    pub(crate) fn report_end(&self, status: &Status, was_owing: bool) {
        self.cluster_header.observe_error(&self.address, status);
        if refusal_of(status).is_some() {
            self.report(Event::Answered);
        } else if was_owing {
            self.report(Event::Broke);
        }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.health.lock().verdict()
    }

    /// Returns whether the node is believed to be reachable.
    pub(crate) fn is_usable(&self) -> bool {
        self.verdict() != Verdict::Down
    }

    /// Returns whether the node has sent no response since `since`.
    pub(crate) fn is_silent_since(&self, since: Instant) -> bool {
        self.health.lock().last_response().is_none_or(|at| at < since)
    }

    /// Returns whether the node has ever responded.
    pub(crate) fn has_responded(&self) -> bool {
        self.last_response().is_some()
    }

    /// Returns when the node last responded.
    pub(crate) fn last_response(&self) -> Option<Instant> {
        self.health.lock().last_response()
    }

    /// Completes when the node is next marked down.
    pub(crate) async fn went_down(&self) {
        self.went_down.notified().await;
    }
}

/// Converts the status of a failed call outside the pipeline. A status with a source error comes
/// from the local transport, whatever its code. If the connect failed, nothing was applied.
pub(crate) fn fault_of(status: &Status, address: &str) -> Fault {
    // A node drops the rest of a response that is not read in time. gRPC then hides its status.
    if status.code() == tonic::Code::Internal && status.message().starts_with("Unexpected EOF") {
        let message = format!("{address} has dropped a response that was not read in time");
        return Fault::new(Reason::Overloaded, message).with_outcome(Outcome::Unknown);
    }
    if status.source().is_none() {
        return Fault::from_status(status);
    }
    let outcome = match is_connect_error(status) {
        true => Outcome::NotApplied,
        false => Outcome::Unknown,
    };
    Fault::new(Reason::Unreachable, unreachable_message(status, address)).with_outcome(outcome)
}

/// Returns whether a call failed because no connection could be opened.
fn is_connect_error(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<ConnectError>())
}

/// Describes a connection that failed or broke.
pub(crate) fn unreachable_message(status: &Status, address: &str) -> String {
    match is_tls_mismatch(status) {
        true => format!("cannot connect to {address}: {}", status.message()),
        false => format!("no answer from {address}: {}", status.message()),
    }
}

/// Returns the node's error if it refused this caller. Such a node is reachable.
pub(crate) fn refusal_of(status: &Status) -> Option<Fault> {
    let fault = status.source().is_none().then(|| Fault::from_status(status))?;
    let is_refusal = matches!(
        fault.reason,
        Reason::Unauthenticated | Reason::NotAllowed | Reason::RateLimited | Reason::QuotaExceeded
    );
    is_refusal.then_some(fault)
}

/// Returns the error if it lasts until credentials or policy change: the node does not accept the
/// client, or the client does not accept the node.
pub(crate) fn rejection_of(status: &Status, address: &str) -> Option<Fault> {
    if is_tls_mismatch(status) {
        return Some(fault_of(status, address));
    }
    let fault = refusal_of(status).filter(|fault| fault.reason != Reason::RateLimited)?;
    Some(Fault { message: format!("{address} refuses this client: {}", fault.message), ..fault })
}

fn is_tls_mismatch(status: &Status) -> bool {
    causes(status).any(|cause| matches!(cause.downcast_ref(), Some(HandshakeError::Mismatch(_))))
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&cause| cause.source())
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use tonic::codec::{DecodeBuf, Decoder, Streaming};
    use tonic::codegen::http::StatusCode;

    use super::*;

    struct NoMessage;

    impl Decoder for NoMessage {
        type Item = ();
        type Error = Status;

        fn decode(&mut self, _: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
            panic!("no message is whole")
        }
    }

    #[tokio::test]
    async fn a_response_that_ends_within_a_message_may_be_asked_for_again() {
        let body = Full::new(bytes::Bytes::from_static(&[0, 0, 0, 0, 5, 1, 2]));
        let mut response = Streaming::new_response(NoMessage, body, StatusCode::OK, None, None);
        let fault = fault_of(&response.message().await.unwrap_err(), "n1:7400");
        assert_eq!((fault.reason, fault.outcome), (Reason::Overloaded, Outcome::Unknown));
    }
}
