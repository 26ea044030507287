//! Accepts connections from other nodes, dispatches their requests and sends the responses.
//!
//! Bounds the unidentified connections and the requests in progress. The read loop never waits for
//! a group.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{ClusterCommand, CommandDone, Envelope, Forward, GroupMessage};
use coracle_server_base::net::strangers::{Stranger, Strangers};
use coracle_server_base::net::{Listener, Stream};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::directory::LinkAccess;
use super::frame::{Activity, LinkError};
use super::gate::Gate;
use super::handshake::{self, Link, Reader};
use super::hub::Hub;
use super::message::{IN_FLIGHT_MAX, Item, MESSAGE_BYTES_MAX};
use super::outbox::Outbox;
use super::padding::Padder;
use super::peer::Peer;
use super::pieces::{self, Joiner};
use super::{link_test, socket};

/// Maximum unidentified and guest connections. A further one evicts the oldest; members'
/// connections are unaffected.
const GUESTS_MAX: usize = 128;
/// Maximum requests in progress per connection; further ones get "unreachable". A correct sender
/// observes the same limit.
const PENDING_MAX: usize = IN_FLIGHT_MAX;
/// Backoff after an accept error, usually a lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts until the transport ends.
pub(crate) async fn run(hub: Arc<Hub>, mut listener: Box<dyn Listener>) {
    let guests = Strangers::new(GUESTS_MAX);
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a peer connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let guest = guests.add_evicting();
        let task_hub = hub.clone();
        hub.spawn("connection of a peer", async move {
            serve(&task_hub, stream, &address, guest).await;
        });
    }
}

async fn serve(hub: &Arc<Hub>, stream: Box<dyn Stream>, address: &str, mut guest: Stranger) {
    let received = tokio::select! {
        biased;
        received = handshake::receive(hub, stream, address) => received,
        () = &mut guest => return,
    };
    let mut link = match received {
        Ok(link) => link,
        Err(why) => {
            // Omit the port, which changes with every attempt.
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            hub.log_refusal(&format!("from {host}"), &why);
            tracing::debug!(address, %why, "handshake failed");
            return;
        }
    };
    match link.access {
        LinkAccess::Guest => {
            let serve = async {
                match handshake::send_hello(hub, &mut link).await {
                    Ok(()) => run_connection(hub, None, &mut link).await,
                    Err(why) => why,
                }
            };
            let why = tokio::select! {
                biased;
                why = serve => why,
                () = guest => LinkError::Replaced,
            };
            tracing::debug!(address, %why, "guest disconnected");
        }
        LinkAccess::Member(node) => {
            drop(guest);
            let Some(peer) = hub.peer(node) else { return };
            serve_member(hub, &peer, link).await;
        }
    }
}

async fn serve_member(hub: &Arc<Hub>, peer: &Peer, mut link: Link) {
    let connection = link.connection;
    let start_count = link.from.start_count;
    *peer.dials_from.lock() = link.address.rsplit_once(':').map(|(host, _)| host.to_owned());
    let registration = hub.gates.register(peer.node, connection, start_count, &hub.stop);
    peer.mark_connected();
    if let Some(session) = &link.session {
        peer.record_certificate(session);
    }
    // The peer is up, so lanes in backoff can redial now.
    peer.skip_backoff();
    let gate = registration.gate.clone();
    let why = tokio::select! {
        biased;
        () = gate.closed.cancelled() => hub.close_reason(peer.node),
        // The peer was removed during the handshake, before this gate existed to be closed.
        () = peer.stop.cancelled() => LinkError::Replaced,
        why = async {
            match handshake::send_hello(hub, &mut link).await {
                Ok(()) => run_connection(hub, Some((peer, &gate)), &mut link).await,
                Err(why) => why,
            }
        } => why,
    };
    drop(registration);
    if !matches!(why, LinkError::Replaced) {
        hub.on_disconnect(peer, connection, &why);
    }
}

/// A member and the gate of its connection; None for a guest.
type Member<'a> = Option<(&'a Peer, &'a Gate)>;

/// Serves the connection until it breaks.
async fn run_connection(hub: &Arc<Hub>, member: Member<'_>, link: &mut Link) -> LinkError {
    let Link { reader, writer, activity, from, session, connection, .. } = link;
    let tested = member.filter(|_| *connection == super::Connection::Control);
    let padder = tested.map(|(peer, _)| Padder::accepted(hub, peer));
    let outbox = Outbox::default();
    let inbound = InboundConnection { hub, member, from, outbox: &outbox };
    let read = async {
        let Err(why) = inbound.read_requests(reader, activity).await;
        why
    };
    let write = async {
        // Only the sum over a peer's lanes is reported.
        let count_sent = |bytes: u64| {
            if let Some((peer, _)) = member {
                peer.lane(super::Connection::Control).count_sent(bytes);
            }
        };
        let Err(why) = outbox.write_responses(hub, writer, activity, padder, count_sent).await;
        why
    };
    tokio::select! {
        biased;
        why = socket::until_invalid(hub, session.as_ref()) => why,
        why = read => why,
        why = write => why,
        why = activity.watch(|| outbox.force_send()) => why,
    }
}

/// The remote end of an accepted connection.
struct InboundConnection<'a> {
    hub: &'a Arc<Hub>,
    member: Member<'a>,
    from: &'a coracle_proto::peer::KnownNode,
    outbox: &'a Outbox,
}

type PendingResponses = FuturesUnordered<PendingResponse>;

/// A pending response.
struct PendingResponse {
    call: u64,
    response: HandlerFuture,
}

enum HandlerFuture {
    Group(BoxFuture<'static, Result<Bytes, String>>),
    Forward(BoxFuture<'static, Result<Bytes, String>>),
    Command(BoxFuture<'static, Kind>),
}

impl Future for PendingResponse {
    type Output = Item;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Item> {
        let call = self.call;
        match &mut self.response {
            HandlerFuture::Group(response) => {
                response.poll_unpin(context).map(|response| group_response(call, response))
            }
            HandlerFuture::Forward(response) => {
                response.poll_unpin(context).map(|response| forward_response(call, response))
            }
            HandlerFuture::Command(response) => {
                response.poll_unpin(context).map(|kind| command_response(call, kind))
            }
        }
    }
}

impl InboundConnection<'_> {
    async fn read_requests(
        &self,
        reader: &mut Reader,
        activity: &Activity,
    ) -> Result<!, LinkError> {
        let (mut pending, mut joiner) = (PendingResponses::new(), Joiner::default());
        loop {
            // Backpressure: stop reading requests while responses pile up.
            let has_capacity = self.outbox.has_capacity();
            tokio::select! {
                biased;
                Some(response) = pending.next(), if !pending.is_empty() => self.outbox.push(response),
                () = self.outbox.drained.notified(), if !has_capacity => {}
                envelope = reader.next::<Envelope>(activity), if has_capacity => {
                    self.dispatch(envelope?, &mut joiner, &mut pending)?;
                }
            }
        }
    }

    /// Answers the marks among `messages`, and returns the requests that are complete.
    fn complete_requests(
        &self,
        messages: Vec<GroupMessage>,
        joiner: &mut Joiner,
    ) -> Result<Vec<GroupMessage>, LinkError> {
        let mut requests = Vec::with_capacity(messages.len());
        for message in messages {
            if pieces::is_mark(&message) {
                self.outbox.push(pieces::receipt());
            } else {
                requests.extend(joiner.join(message)?);
            }
        }
        Ok(requests)
    }

    /// Dispatches an envelope's requests in order.
    fn dispatch(
        &self,
        mut envelope: Envelope,
        joiner: &mut Joiner,
        pending: &mut PendingResponses,
    ) -> Result<(), LinkError> {
        let Some((peer, gate)) = self.member else {
            if !envelope.messages.is_empty() || !envelope.forwards.is_empty() {
                return Err(LinkError::Refused("a guest may send only cluster commands".into()));
            }
            self.dispatch_command(envelope.cluster, pending);
            return Ok(());
        };
        let with_facts = envelope.facts.is_some();
        self.hub.on_envelope(peer, self.from, &mut envelope);
        let requests = self.complete_requests(envelope.messages, joiner)?;
        gate.run_if_open(|| {
            let inbound = &self.hub.handlers().inbound;
            for request in requests {
                let call = request.call;
                if !self.reject_if_busy(pending, || group_response(call, Err(busy()))) {
                    let response = match request.shard {
                        link_test::TEST_SHARD => link_test::serve(self.hub.clone(), request),
                        _ => inbound.group_request(peer.node, request),
                    };
                    pending
                        .push(PendingResponse { call, response: HandlerFuture::Group(response) });
                }
            }
            for Forward { call, body, .. } in envelope.forwards {
                if !self.reject_if_busy(pending, || forward_response(call, Err(busy()))) {
                    let response = inbound.forward(peer.node, body);
                    pending
                        .push(PendingResponse { call, response: HandlerFuture::Forward(response) });
                }
            }
            self.dispatch_command(envelope.cluster, pending);
            if with_facts {
                self.outbox.attach_facts();
            }
        })
    }

    fn dispatch_command(&self, command: Option<ClusterCommand>, pending: &mut PendingResponses) {
        let Some(ClusterCommand { call, kind }) = command else {
            return;
        };
        let Some(kind) = kind else {
            self.outbox.push(command_response(call, failed("unknown cluster command".into())));
            return;
        };
        if !self.reject_if_busy(pending, || command_response(call, failed(busy()))) {
            let response = self.hub.handlers().inbound.command(self.from.clone(), kind);
            pending.push(PendingResponse { call, response: HandlerFuture::Command(response) });
        }
    }

    /// Rejects the request and returns true if too many are in progress.
    fn reject_if_busy(&self, pending: &PendingResponses, refusal: impl FnOnce() -> Item) -> bool {
        let busy = pending.len() >= PENDING_MAX;
        if busy {
            self.outbox.push(refusal());
        }
        busy
    }
}

fn failed(error: String) -> Kind {
    Kind::Done(CommandDone { error, ..Default::default() })
}

fn busy() -> String {
    format!("{PENDING_MAX} requests of this connection are being answered")
}

/// Splits a result into body and error text. An error's text is never empty, and a body always fits
/// a frame.
fn split_result(response: Result<Bytes, String>) -> (Bytes, String) {
    match response {
        Ok(body) if body.len() > MESSAGE_BYTES_MAX => (
            Bytes::new(),
            format!("a response of {} bytes is over {MESSAGE_BYTES_MAX}", body.len()),
        ),
        Ok(body) => (body, String::new()),
        Err(why) if why.is_empty() => (Bytes::new(), "request rejected".into()),
        Err(why) => (Bytes::new(), why),
    }
}

fn group_response(call: u64, response: Result<Bytes, String>) -> Item {
    let (body, unreachable) = split_result(response);
    Item::Group(GroupMessage { call, answer: true, body, unreachable, ..Default::default() })
}

fn forward_response(call: u64, response: Result<Bytes, String>) -> Item {
    let (body, unreachable) = split_result(response);
    Item::Forward(Forward { call, answer: true, body, unreachable })
}

fn command_response(call: u64, kind: Kind) -> Item {
    Item::Command(ClusterCommand { call, kind: Some(kind) })
}
