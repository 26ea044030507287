//! Queues the requests of one connection to a peer, and matches responses to them.
//!
//! Preserves order, enforces limits and coalesces messages. A task in `dial` sends the envelopes
//! while the connection is up. For entries and snapshots, `pacer` chooses what they hold.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::Envelope;
use coracle_proto::peer::cluster_command::Kind;
use coracle_raft::lease::Timing;
use coracle_raft::network::transport::TransportError;
use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::message::{
    Connection, IN_FLIGHT_MAX, MESSAGE_BYTES_MAX, Packer, PeerRequest, PeerResponse,
};
use super::meter::Meter;
use super::pacer::{Pacer, QueuedCall};
use super::pieces::NO_CALL;

/// How long a heartbeat waits for those of other groups: a twentieth of the heartbeat interval.
const LINGER: Duration = Duration::from_millis(5);
/// Interval of this node's status while groups exchange messages with the peer: the default
/// heartbeat interval. Heartbeats carry the status too, but busy groups omit them.
const BUSY_FACTS_INTERVAL: Duration = Duration::from_millis(100);
/// Size up to which a request may exceed its lane's byte limit by a quarter, so that one shard's
/// large requests do not lock out the other shards.
const SMALL_BYTES_MAX: usize = 64 << 10;

type CallResult = Result<PeerResponse, TransportError>;

enum Phase {
    /// The first connection attempt has not finished: requests wait for it.
    Connecting,
    Up,
    /// The last connection or attempt failed: requests fail immediately with this reason.
    Down(Arc<str>),
    /// The transport ended, or the node was forgotten.
    Closed,
}

struct PendingCall {
    bytes: usize,
    reply: oneshot::Sender<CallResult>,
    /// On a paced lane, the bytes that the connection had sent with it; `u64::MAX` before that.
    end: u64,
    /// When it was enqueued, or a receipt last found it waiting or in transit.
    moved_at: Instant,
    /// Whether it is a [`PeerRequest::Wait`].
    is_wait: bool,
}

/// Invariants:
/// - call ids increase along `queue`;
/// - every live item in `queue` has an entry in `pending`;
/// - `bytes` is the sum over `pending`;
/// - both are empty unless the phase is `Connecting` or `Up`.
struct LaneState {
    phase: Phase,
    queue: VecDeque<QueuedCall>,
    pending: BTreeMap<u64, PendingCall>,
    bytes: usize,
    last_call: u64,
    /// Requests that have timed out.
    timeouts: u64,
    /// Live items in the queue that do not linger.
    urgent: usize,
    /// Deadline for sending lingering items.
    linger_until: Option<Instant>,
    /// Whether an envelope must be sent, even an empty one.
    force_send: bool,
    /// Whether the next envelope must carry this node's status.
    with_facts: bool,
    /// When the status was last sent or requested; `None` before the first envelope.
    facts_at: Option<Instant>,
    /// Whether the lane has been used and should stay connected.
    in_use: bool,
    /// Whether to skip the backoff, because the peer is known to be up.
    skip_backoff: bool,
    /// Whether queued items stay unsent, because the connection is being replaced.
    is_held: bool,
    /// `None` unless the lane is paced and has connected.
    pacer: Option<Pacer>,
}

/// Wake-up condition of the writer.
enum Idle {
    /// A new item, or this deadline.
    Until(Instant),
    /// A new item.
    Forever,
}

/// Request queue of one outbound connection.
pub(crate) struct LaneQueue {
    connection: Connection,
    state: Mutex<LaneState>,
    wake: Notify,
    sent: Mutex<Meter>,
}

impl LaneQueue {
    pub(crate) fn new(connection: Connection) -> Self {
        let state = LaneState {
            phase: Phase::Connecting,
            queue: VecDeque::new(),
            pending: BTreeMap::new(),
            bytes: 0,
            last_call: 0,
            timeouts: 0,
            urgent: 0,
            linger_until: None,
            force_send: false,
            with_facts: false,
            facts_at: None,
            // Always keep the control connection: gossip and failure detection depend on it.
            in_use: connection == Connection::Control,
            skip_backoff: false,
            is_held: false,
            pacer: None,
        };
        let sent = Mutex::new(Meter::new(Instant::now()));
        Self { connection, state: Mutex::new(state), wake: Notify::new(), sent }
    }

    /// Counts bytes towards [`Self::sent_per_second`].
    pub(crate) fn count_sent(&self, bytes: u64) {
        self.sent.lock().record(bytes, Instant::now());
    }

    pub(crate) fn sent_per_second(&self) -> u64 {
        self.sent.lock().per_second(Instant::now())
    }

    pub(crate) fn connection(&self) -> Connection {
        self.connection
    }

    pub(crate) fn is_up(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Up)
    }

    /// Returns the number and bytes of unanswered requests.
    pub(crate) fn in_flight(&self) -> [u64; 2] {
        let state = self.state.lock();
        [state.pending.len() as u64, state.bytes as u64]
    }

    /// Returns how many requests have timed out.
    pub(crate) fn timeouts(&self) -> u64 {
        self.state.lock().timeouts
    }

    /// Returns the bytes per second of a paced lane whose link is congested.
    pub(crate) fn congested_rate(&self) -> Option<u64> {
        let state = self.state.lock();
        let pacer = state.pacer.as_ref().filter(|_| matches!(state.phase, Phase::Up))?;
        pacer.window.congested_rate(Instant::now())
    }

    /// Enqueues a request and returns a handle for its response. Dropping the handle cancels the
    /// request if it is still unsent.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        request: PeerRequest,
        timeout: Duration,
        timing: Timing,
    ) -> Result<ResponseHandle, TransportError> {
        let now = Instant::now();
        let lingers = matches!(request, PeerRequest::Group { lingers: true, .. });
        let is_wait = matches!(request, PeerRequest::Wait(_));
        let (reply, response) = oneshot::channel();
        let (call, wake) = {
            let mut state = self.state.lock();
            let call = state.last_call + 1;
            let item = request.into_item(call);
            let bytes = item.bytes();
            state.check(bytes, self.connection, timing)?;
            state.last_call = call;
            state.bytes += bytes;
            let pending = PendingCall { bytes, reply, end: u64::MAX, moved_at: now, is_wait };
            state.pending.insert(call, pending);
            state.queue.push_back(QueuedCall { call, lingers, item: Some(item), offset: 0 });
            let wake = state.record_queued(lingers, now);
            (call, wake)
        };
        if wake {
            self.wake.notify_one();
        }
        let deadline = now + timeout;
        Ok(ResponseHandle { lane: self.clone(), call, response, deadline, timeout, open: true })
    }

    /// Waits until the lane needs a connection.
    pub(crate) async fn wait_until_used(&self) {
        while !self.state.lock().in_use {
            self.wake.notified().await;
        }
    }

    /// Sleeps for `backoff`, or until the peer is known to be up.
    pub(crate) async fn back_off(&self, backoff: Duration) {
        let until = Instant::now() + backoff;
        while !std::mem::take(&mut self.state.lock().skip_backoff) {
            if tokio::time::timeout_at(until, self.wake.notified()).await.is_err() {
                return;
            }
        }
    }

    /// Ends the reconnect backoff.
    pub(crate) fn skip_backoff(&self) {
        self.state.lock().skip_backoff = true;
        self.wake.notify_one();
    }

    /// Forces an envelope even if nothing is queued, for gossip or as a keepalive.
    pub(crate) fn force_send(&self) {
        self.state.lock().force_send = true;
        self.wake.notify_one();
    }

    /// Forces an envelope with this node's status, unless one left within [`BUSY_FACTS_INTERVAL`].
    pub(crate) fn request_facts(&self) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if state.facts_at.is_some_and(|at| now >= at + BUSY_FACTS_INTERVAL) {
            state.facts_at = Some(now);
            state.with_facts = true;
            drop(state);
            self.force_send();
        }
    }

    /// Records that an envelope carries this node's status.
    pub(crate) fn record_facts(&self, now: Instant) {
        self.state.lock().facts_at = Some(now);
    }

    /// Keeps queued and new requests unsent until the result is dropped. Keepalives continue.
    pub(crate) fn hold(&self) -> Hold<'_> {
        self.state.lock().is_held = true;
        Hold(self)
    }

    pub(crate) fn set_up(&self) {
        let mut state = self.state.lock();
        state.skip_backoff = false;
        if !matches!(state.phase, Phase::Closed) {
            state.phase = Phase::Up;
        }
    }

    /// Prepares for a new connection, which has carried no marks or pieces. All lanes of a node
    /// get the same `origin`.
    pub(crate) fn begin_connection(&self, origin: Instant) {
        let mut state = self.state.lock();
        state.pacer = self.connection.is_paced().then(|| Pacer::new(origin));
        for queued in &mut state.queue {
            queued.offset = 0;
        }
    }

    /// Fails all pending requests; unsent ones get `NotSent`.
    pub(crate) fn set_down(&self, why: &str) {
        self.fail_all(Phase::Down(why.into()), why);
    }

    pub(crate) fn close(&self) {
        self.fail_all(Phase::Closed, "the transport to this node has ended");
    }

    fn fail_all(&self, phase: Phase, why: &str) {
        let (pending, queue) = {
            let mut state = self.state.lock();
            if !matches!(state.phase, Phase::Closed) {
                state.phase = phase;
            }
            state.bytes = 0;
            state.urgent = 0;
            state.linger_until = None;
            state.force_send = false;
            (std::mem::take(&mut state.pending), std::mem::take(&mut state.queue))
        };
        for (call, pending) in pending {
            let error = match queue.binary_search_by_key(&call, |queued| queued.call) {
                Ok(_) => TransportError::NotSent(why.to_owned()),
                Err(_) => TransportError::Unreachable(why.to_owned()),
            };
            // The caller may have timed out.
            let _ = pending.reply.send(Err(error));
        }
    }

    /// Waits for the next envelope to send; also returns whether it must carry this node's status,
    /// as one with heartbeats does. Cancel safe.
    pub(crate) async fn next_envelope(&self) -> (Envelope, bool) {
        loop {
            let taken = self.state.lock().take(Instant::now());
            match taken {
                Ok(envelope) => return envelope,
                Err(Idle::Until(until)) => {
                    // Check again after either a timeout or a wake-up.
                    let _ = tokio::time::timeout_at(until, self.wake.notified()).await;
                }
                Err(Idle::Forever) => {
                    self.wake.notified().await;
                    // One sync or message wakes many groups. Yield so that their requests share the
                    // envelope.
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Delivers an envelope's responses to their callers, and drops late ones.
    pub(crate) fn deliver_responses(&self, envelope: Envelope) {
        let Envelope { messages, forwards, cluster, .. } = envelope;
        let count = messages.len() + forwards.len() + usize::from(cluster.is_some());
        if count == 0 {
            return;
        }
        for _ in messages.iter().filter(|message| message.call == NO_CALL) {
            if self.state.lock().on_receipt(Instant::now()) {
                self.wake.notify_one();
            }
        }
        let groups = messages.into_iter().map(|m| (m.call, bytes_response(m.body, m.unreachable)));
        let forwards =
            forwards.into_iter().map(|m| (m.call, bytes_response(m.body, m.unreachable)));
        let commands = cluster.into_iter().map(|c| (c.call, command_response(c.kind)));
        let mut completed = Vec::with_capacity(count);
        {
            let mut state = self.state.lock();
            for (call, response) in groups.chain(forwards).chain(commands) {
                if let Some(pending) = state.pending.remove(&call) {
                    state.bytes -= pending.bytes;
                    completed.push((pending.reply, response));
                }
            }
        }
        for (pending, response) in completed {
            // The caller may have timed out.
            let _ = pending.send(response);
        }
    }
}

/// A pause in sending, during which a lane changes its connection.
pub(crate) struct Hold<'a>(&'a LaneQueue);

impl Hold<'_> {
    /// Returns whether a sent request other than a wait awaits its response.
    pub(crate) fn has_unanswered(&self) -> bool {
        let state = self.0.state.lock();
        state.pending.iter().any(|(call, it)| !it.is_wait && state.position(*call).is_none())
    }

    /// Fails the sent requests, because their connection is gone. The others stay queued.
    pub(crate) fn fail_unanswered(&self, why: &str) {
        let mut state = self.0.state.lock();
        let pending = std::mem::take(&mut state.pending).into_iter();
        let (unsent, sent): (BTreeMap<_, _>, BTreeMap<_, _>) =
            pending.partition(|(call, _)| state.position(*call).is_some());
        state.pending = unsent;
        state.bytes -= sent.values().map(|pending| pending.bytes).sum::<usize>();
        drop(state);
        for pending in sent.into_values() {
            // The caller may have timed out.
            let _ = pending.reply.send(Err(TransportError::Unreachable(why.to_owned())));
        }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.state.lock().is_held = false;
        self.0.wake.notify_one();
    }
}

fn bytes_response(body: Bytes, unreachable: String) -> CallResult {
    if unreachable.is_empty() {
        Ok(PeerResponse::Bytes(body))
    } else {
        Err(TransportError::Unreachable(unreachable))
    }
}

fn command_response(kind: Option<Kind>) -> CallResult {
    match kind {
        Some(kind) => Ok(PeerResponse::Command(kind)),
        None => Err(TransportError::Unreachable("unknown response to a cluster command".into())),
    }
}

impl LaneState {
    fn check(
        &self,
        bytes: usize,
        connection: Connection,
        timing: Timing,
    ) -> Result<(), TransportError> {
        let refuse = |why: String| Err(TransportError::NotSent(why));
        match &self.phase {
            Phase::Connecting | Phase::Up => {}
            Phase::Down(why) => return refuse(why.to_string()),
            Phase::Closed => return refuse("the transport to this node has ended".into()),
        }
        if bytes > MESSAGE_BYTES_MAX {
            return refuse(format!("a message of {bytes} bytes is over {MESSAGE_BYTES_MAX}"));
        }
        // Only the window of chunks grows with the round trip. The other lanes are wide enough.
        let bytes_max = match connection {
            Connection::Bulk => timing.widen(connection.bytes_max()),
            _ => connection.bytes_max(),
        };
        let reserve = if bytes <= SMALL_BYTES_MAX { bytes_max / 4 } else { 0 };
        // An empty lane accepts one message over its byte limit.
        if self.bytes > 0 && self.bytes + bytes > bytes_max + reserve {
            return refuse(format!("{connection:?} has {} bytes in flight", self.bytes));
        }
        if self.pending.len() >= IN_FLIGHT_MAX || self.queue.len() >= IN_FLIGHT_MAX {
            return refuse(format!("{connection:?} has {IN_FLIGHT_MAX} requests in flight"));
        }
        Ok(())
    }

    /// Accounts for a queued item. Returns whether to wake the writer.
    fn record_queued(&mut self, lingers: bool, now: Instant) -> bool {
        let first = !std::mem::replace(&mut self.in_use, true);
        if !lingers {
            self.urgent += 1;
            return true;
        }
        let first_to_linger = self.linger_until.is_none();
        self.linger_until.get_or_insert(now + LINGER);
        first || first_to_linger
    }

    /// Returns the place of a call in the queue; `None` once it has been sent.
    fn position(&self, call: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&call, |queued| queued.call).ok()
    }

    /// Handles a receipt. Returns whether to wake the writer.
    fn on_receipt(&mut self, now: Instant) -> bool {
        let Some(pacer) = &mut self.pacer else { return false };
        for pending in self.pending.values_mut() {
            if pacer.window.is_in_transit(pending.end) {
                pending.moved_at = now;
            }
        }
        pacer.on_receipt(self.urgent > 0, now);
        self.urgent > 0
    }

    /// Returns a new deadline for a call of a paced lane that has had less than `timeout` since it
    /// arrived. The time in transit needs no limit: the peer closes a connection that carries
    /// nothing.
    fn later_deadline(&self, call: u64, timeout: Duration, now: Instant) -> Option<Instant> {
        if Mutant::TimesOutByAge.enabled() {
            return None;
        }
        let (pacer, pending) = (self.pacer.as_ref()?, self.pending.get(&call)?);
        let since = if pacer.window.is_in_transit(pending.end) { now } else { pending.moved_at };
        Some(since + timeout).filter(|deadline| *deadline > now)
    }

    fn take(&mut self, now: Instant) -> Result<(Envelope, bool), Idle> {
        self.drop_cancelled();
        if self.is_held {
            let is_forced = std::mem::take(&mut self.force_send);
            return is_forced.then(|| (Envelope::default(), false)).ok_or(Idle::Forever);
        }
        if !self.force_send && self.urgent == 0 {
            match self.linger_until {
                Some(until) if until > now => return Err(Idle::Until(until)),
                Some(_) => {}
                None => return Err(Idle::Forever),
            }
        }
        let is_forced = std::mem::take(&mut self.force_send);
        if let Some(pacer) = &mut self.pacer {
            let (envelope, calls) = pacer.take(&mut self.queue, now);
            self.urgent -= calls.len();
            for call in calls {
                self.pending.entry(call).and_modify(|pending| pending.end = pacer.window.sent());
            }
            let is_due = is_forced || !envelope.messages.is_empty();
            return is_due.then_some((envelope, false)).ok_or(Idle::Forever);
        }
        let mut packer = Packer::default();
        let mut with_facts = std::mem::take(&mut self.with_facts);
        while let Some(front) = self.queue.front() {
            if front.item.as_ref().is_some_and(|item| !packer.fits(item)) {
                break;
            }
            let Some(QueuedCall { lingers, item: Some(item), .. }) = self.queue.pop_front() else {
                continue;
            };
            with_facts |= lingers;
            self.urgent -= usize::from(!lingers);
            packer.add(item);
        }
        self.drop_cancelled();
        Ok((packer.envelope, with_facts))
    }

    fn drop_cancelled(&mut self) {
        while self.queue.front().is_some_and(|front| front.item.is_none()) {
            self.queue.pop_front();
        }
        if self.queue.is_empty() {
            self.linger_until = None;
        }
    }

    /// Cancels a request. Returns true if it was unsent, in which case it never will be sent.
    fn cancel(&mut self, call: u64) -> bool {
        let Some(pending) = self.pending.remove(&call) else {
            return false;
        };
        self.bytes -= pending.bytes;
        let Some(at) = self.position(call) else {
            return false;
        };
        let queued = &mut self.queue[at];
        if let Some(pacer) = &mut self.pacer {
            pacer.cancel(queued);
        }
        if queued.item.take().is_some() && !queued.lingers {
            self.urgent -= 1;
        }
        true
    }
}

/// Handle for the response to an enqueued request.
pub(crate) struct ResponseHandle {
    lane: Arc<LaneQueue>,
    call: u64,
    response: oneshot::Receiver<CallResult>,
    deadline: Instant,
    timeout: Duration,
    /// Whether the lane may still hold the call.
    open: bool,
}

impl ResponseHandle {
    /// Waits for the response. On timeout, the error says whether the request was sent.
    pub(crate) async fn response(mut self) -> CallResult {
        loop {
            if let Ok(response) = tokio::time::timeout_at(self.deadline, &mut self.response).await {
                self.open = false;
                return response.unwrap_or_else(|_| {
                    Err(TransportError::Unreachable("the transport has ended".into()))
                });
            }
            let mut state = self.lane.state.lock();
            if let Some(later) = state.later_deadline(self.call, self.timeout, Instant::now()) {
                self.deadline = later;
                continue;
            }
            self.open = false;
            state.timeouts += 1;
            tracing::debug!(timeout = ?self.timeout, "a request to a peer timed out");
            return Err(match state.cancel(self.call) {
                true => TransportError::NotSent(format!("still queued after {:?}", self.timeout)),
                false => TransportError::Timeout(self.timeout),
            });
        }
    }
}

impl Drop for ResponseHandle {
    fn drop(&mut self) {
        if self.open {
            self.lane.state.lock().cancel(self.call);
        }
    }
}
