//! Accepts connections from other nodes, dispatches their requests and sends the responses.
//!
//! Bounds the unidentified connections and the requests in progress. The read loop never waits for
//! a group.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{ClusterCommand, CommandDone, Envelope, Forward, GroupMessage};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::directory::Access;
use super::frame::{Activity, LinkError};
use super::gate::Gate;
use super::handshake::{self, Link, Reader};
use super::hub::Hub;
use super::message::{IN_FLIGHT_MAX, Item, MESSAGE_BYTES_MAX};
use super::outbox::Outbox;
use super::peer::Peer;
use crate::net::{Listener, Stream};

/// Maximum unidentified and guest connections. Further ones are closed; members' connections are
/// unaffected.
const GUESTS_MAX: usize = 128;
/// Maximum requests in progress per connection; further ones get "unreachable". A correct sender
/// observes the same limit.
const PENDING_MAX: usize = IN_FLIGHT_MAX;
/// Backoff after an accept error, usually a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts until the transport ends.
pub(crate) async fn run(hub: Arc<Hub>, mut listener: Box<dyn Listener>) {
    let guests = Arc::new(AtomicUsize::new(0));
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a peer connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(guest) = GuestSlot::enter(&guests) else {
            tracing::warn!(address, "closing a connection: {GUESTS_MAX} are already unidentified");
            continue;
        };
        let task_hub = hub.clone();
        hub.spawn("connection of a peer", async move {
            serve(&task_hub, stream, &address, guest).await;
        });
    }
}

/// Slot of an unidentified or guest connection.
struct GuestSlot(Arc<AtomicUsize>);

impl GuestSlot {
    fn enter(guests: &Arc<AtomicUsize>) -> Option<Self> {
        let place = Self(guests.clone());
        (guests.fetch_add(1, Ordering::Relaxed) < GUESTS_MAX).then_some(place)
    }
}

impl Drop for GuestSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn serve(hub: &Arc<Hub>, stream: Box<dyn Stream>, address: &str, guest: GuestSlot) {
    let mut link = match handshake::receive(hub, stream).await {
        Ok(link) => link,
        Err(why) => {
            // Omit the port, which changes with every attempt.
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            hub.note_refusal(&format!("from {host}"), &why);
            tracing::debug!(address, %why, "handshake failed");
            return;
        }
    };
    match link.access {
        Access::Guest => {
            let why = match handshake::send_hello(hub, &mut link).await {
                Ok(()) => run_connection(hub, None, &mut link).await,
                Err(why) => why,
            };
            tracing::debug!(address, %why, "guest disconnected");
        }
        Access::Member(node) => {
            drop(guest);
            let Some(peer) = hub.peer(node) else { return };
            serve_member(hub, &peer, link).await;
        }
    }
}

async fn serve_member(hub: &Arc<Hub>, peer: &Peer, mut link: Link) {
    let connection = link.connection;
    let start_count = link.from.start_count;
    let entered = hub.gates.register(peer.node, connection, start_count, &hub.ended);
    peer.note_connected();
    // The peer is up, so lanes in backoff can redial now.
    peer.skip_backoff();
    let gate = entered.gate.clone();
    let why = tokio::select! {
        biased;
        () = gate.closed.cancelled() => hub.ended_by_us(peer.node),
        // The peer was removed during the handshake, before this gate existed to be closed.
        () = peer.ended.cancelled() => LinkError::Replaced,
        why = async {
            match handshake::send_hello(hub, &mut link).await {
                Ok(()) => run_connection(hub, Some((peer, &gate)), &mut link).await,
                Err(why) => why,
            }
        } => why,
    };
    drop(entered);
    if !matches!(why, LinkError::Replaced) {
        hub.on_disconnect(peer, connection, &why);
    }
}

/// A member and the gate of its connection; None for a guest.
type Member<'a> = Option<(&'a Peer, &'a Gate)>;

/// Serves the connection until it breaks.
async fn run_connection(hub: &Arc<Hub>, member: Member<'_>, link: &mut Link) -> LinkError {
    let Link { reader, writer, pulse, from, .. } = link;
    let outbox = Outbox::default();
    let inbound = InboundConnection { hub, member, from, outbox: &outbox };
    let read = async {
        match inbound.read_requests(reader, pulse).await {
            Err(why) => why,
            Ok(never) => match never {},
        }
    };
    let write = async {
        match outbox.write_responses(hub, writer, pulse).await {
            Err(why) => why,
            Ok(never) => match never {},
        }
    };
    tokio::select! {
        biased;
        why = read => why,
        why = write => why,
        why = pulse.watch(|| outbox.force_send()) => why,
    }
}

/// The remote end of an accepted connection.
struct InboundConnection<'a> {
    hub: &'a Arc<Hub>,
    member: Member<'a>,
    from: &'a coracle_proto::peer::KnownNode,
    outbox: &'a Outbox,
}

type Answers = FuturesUnordered<PendingResponse>;

/// A pending response.
struct PendingResponse {
    call: u64,
    answer: Answer,
}

enum Answer {
    Group(BoxFuture<'static, Result<Bytes, String>>),
    Forward(BoxFuture<'static, Result<Bytes, String>>),
    Command(BoxFuture<'static, Kind>),
}

impl Future for PendingResponse {
    type Output = Item;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Item> {
        let call = self.call;
        match &mut self.answer {
            Answer::Group(answer) => {
                answer.poll_unpin(context).map(|answer| group_answer(call, answer))
            }
            Answer::Forward(answer) => {
                answer.poll_unpin(context).map(|answer| forward_answer(call, answer))
            }
            Answer::Command(answer) => {
                answer.poll_unpin(context).map(|kind| command_answer(call, kind))
            }
        }
    }
}

impl InboundConnection<'_> {
    async fn read_requests(
        &self,
        reader: &mut Reader,
        pulse: &Activity,
    ) -> Result<Infallible, LinkError> {
        let mut answers = Answers::new();
        loop {
            // Backpressure: stop reading requests while responses pile up.
            let room = self.outbox.has_capacity();
            tokio::select! {
                biased;
                Some(answer) = answers.next(), if !answers.is_empty() => self.outbox.push(answer),
                () = self.outbox.drained.notified(), if !room => {}
                envelope = reader.next::<Envelope>(pulse), if room => {
                    self.dispatch(envelope?, &mut answers)?;
                }
            }
        }
    }

    /// Dispatches an envelope's requests in order.
    fn dispatch(&self, mut envelope: Envelope, answers: &mut Answers) -> Result<(), LinkError> {
        let Some((peer, gate)) = self.member else {
            if !envelope.messages.is_empty() || !envelope.forwards.is_empty() {
                return Err(LinkError::Refused("a guest may send only cluster commands".into()));
            }
            self.dispatch_command(envelope.cluster, answers);
            return Ok(());
        };
        let with_facts = envelope.facts.is_some();
        self.hub.on_envelope(peer, self.from, &mut envelope);
        gate.pass(|| {
            let inbound = &self.hub.handlers().inbound;
            for request in envelope.messages {
                let call = request.call;
                if !self.busy(answers, || group_answer(call, Err(busy()))) {
                    let answer = inbound.question(peer.node, request);
                    answers.push(PendingResponse { call, answer: Answer::Group(answer) });
                }
            }
            for Forward { call, body, .. } in envelope.forwards {
                if !self.busy(answers, || forward_answer(call, Err(busy()))) {
                    let answer = inbound.forward(peer.node, body);
                    answers.push(PendingResponse { call, answer: Answer::Forward(answer) });
                }
            }
            self.dispatch_command(envelope.cluster, answers);
            if with_facts {
                self.outbox.owe_facts();
            }
        })
    }

    fn dispatch_command(&self, command: Option<ClusterCommand>, answers: &mut Answers) {
        let Some(ClusterCommand { call, kind }) = command else {
            return;
        };
        let Some(kind) = kind else {
            self.outbox.push(command_answer(call, failed("unknown cluster command".into())));
            return;
        };
        if !self.busy(answers, || command_answer(call, failed(busy()))) {
            let answer = self.hub.handlers().inbound.command(self.from.clone(), kind);
            answers.push(PendingResponse { call, answer: Answer::Command(answer) });
        }
    }

    /// Rejects the request and returns true if too many are in progress.
    fn busy(&self, answers: &Answers, refusal: impl FnOnce() -> Item) -> bool {
        let busy = answers.len() >= PENDING_MAX;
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
fn parts(answer: Result<Bytes, String>) -> (Bytes, String) {
    match answer {
        Ok(body) if body.len() > MESSAGE_BYTES_MAX => (
            Bytes::new(),
            format!("a response of {} bytes is over {MESSAGE_BYTES_MAX}", body.len()),
        ),
        Ok(body) => (body, String::new()),
        Err(why) if why.is_empty() => (Bytes::new(), "request rejected".into()),
        Err(why) => (Bytes::new(), why),
    }
}

fn group_answer(call: u64, answer: Result<Bytes, String>) -> Item {
    let (body, unreachable) = parts(answer);
    Item::Group(GroupMessage { call, answer: true, body, unreachable, ..Default::default() })
}

fn forward_answer(call: u64, answer: Result<Bytes, String>) -> Item {
    let (body, unreachable) = parts(answer);
    Item::Forward(Forward { call, answer: true, body, unreachable })
}

fn command_answer(call: u64, kind: Kind) -> Item {
    Item::Command(ClusterCommand { call, kind: Some(kind) })
}
