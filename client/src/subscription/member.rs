//! Defines the consumer's side of a member: the stream of messages, and their acknowledgement.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::partition::Partition;
use super::runner::{Runner, Shared};
use super::state::{Letter, Next, State, Ticket};
use crate::answer::Version;
use crate::client::Keyspace;
use crate::error::{Error, ErrorKind};
use crate::watch::Change;

/// One member of a subscription, as a stream of its share of the changes. It joins at the first
/// poll, waits out outages, and ends after any other error.
///
/// The next change of an entity comes once the previous one is acknowledged. A member without a
/// delivery out that is not polled while changes wait gives up its partitions until it is: after
/// the acknowledgement timeout, or 30 s without one.
///
/// Dropping it counts as a death: others take over after 10 s, and repeat the last changes. Call
/// [`Member::leave`] to avoid both.
#[must_use = "a member joins when its stream is polled"]
pub struct Member {
    /// A keyspace of the subscription's ring.
    owner: Keyspace,
    shared: Arc<Shared>,
    /// The subscription's name, until the member joins.
    name: Option<String>,
    /// The keyspace that the subscription must have, if any.
    bound_to: Option<String>,
    has_ended: bool,
    /// Stops the background task.
    stop: Option<DropGuard>,
}

/// What a member receives.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly every message is a change")]
pub enum Message {
    /// A change to acknowledge.
    Change(Delivery),
    /// Changes may have been lost, because the subscription fell behind its history. Rebuild what
    /// depends on them from a snapshot, and then call [`Member::acknowledge_gap`]. A poll before
    /// that ends the member with [`ErrorKind::VersionGone`], and the next member gets the gap.
    Gap {
        /// The partition, from 0 to 63. Each reports its own gap.
        partition: u8,
        /// The lost changes lie above this version.
        after: Version,
        /// Deliveries go on above this version.
        oldest: Version,
    },
}

/// One attempt to deliver a change. Dropping it fails it.
#[must_use = "a delivery fails unless it is acknowledged"]
pub struct Delivery {
    change: Change,
    attempt: u32,
    source: Source,
    is_answered: bool,
    shared: Arc<Shared>,
}

/// Where the answer to a delivery goes.
enum Source {
    Partition(Ticket),
    /// `None` once it is answered.
    Letter(Option<oneshot::Sender<()>>),
}

impl Member {
    /// Creates a member. With an invalid name, its stream has only that error.
    pub(super) fn new(
        owner: Keyspace,
        name: Result<String, Error>,
        bound_to: Option<String>,
    ) -> Member {
        let client = owner.client();
        let id = format!("{:016x}{:016x}", client.random(), client.random());
        let mut state = State::new(id, Instant::now());
        state.end = name.clone().err().map(Err);
        let (state, writer, reader) = (Mutex::new(state), Notify::new(), Notify::new());
        let shared = Arc::new(Shared { state, writer, reader });
        Member { owner, shared, name: name.ok(), bound_to, has_ended: false, stop: None }
    }

    /// Ends the gap that came last, once its lost changes are made up for. Without one, it does
    /// nothing.
    pub fn acknowledge_gap(&mut self) {
        self.shared.state.lock().acknowledge_gap(Instant::now());
    }

    /// Waits for the deliveries that are out, so answer or drop your own first. Then stores the
    /// cursors, and frees the partitions, which other members take within 3 s. Returns the error
    /// that has ended the stream, if any.
    pub async fn leave(self) -> Result<(), Error> {
        if self.name.is_some() {
            return Ok(());
        }
        self.shared.state.lock().wants_to_leave = true;
        self.shared.writer.notify_one();
        poll_fn(|context| {
            let mut state = self.shared.state.lock();
            state.consumer = Some(context.waker().clone());
            state.end.clone().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    fn join(&mut self, name: String) {
        let runner =
            Runner::new(self.owner.clone(), name, self.bound_to.take(), self.shared.clone());
        let stop = CancellationToken::new();
        self.stop = Some(stop.clone().drop_guard());
        self.owner.client().spawn(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = runner.run() => {}
            }
        });
    }
}

impl Stream for Member {
    type Item = Result<Message, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let member = self.get_mut();
        if member.has_ended {
            return Poll::Ready(None);
        }
        if let Some(name) = member.name.take() {
            member.join(name);
        }
        let mut state = member.shared.state.lock();
        if let Some(end) = state.end.clone() {
            member.has_ended = true;
            return Poll::Ready(end.err().map(Err));
        }
        if let Some((partition, after, oldest)) = state.gap_out {
            (member.has_ended, state.wants_to_leave) = (true, true);
            member.shared.writer.notify_one();
            let message = format!(
                "partition {partition} has lost the changes above {after} up to {oldest}: on \
                 `Message::Gap`, rebuild what depends on them from a snapshot, and call \
                 `Member::acknowledge_gap` before the next poll"
            );
            return Poll::Ready(Some(Err(Error::unsent(ErrorKind::VersionGone, message))));
        }
        let next = state.next(Instant::now());
        state.consumer = next.is_none().then(|| context.waker().clone());
        if std::mem::take(&mut state.stands_aside) || state.find(Partition::wants_count).is_some() {
            member.shared.writer.notify_one();
        }
        drop(state);
        let (change, attempt, source) = match next {
            None => return Poll::Pending,
            Some(Next::Gap { partition, after, oldest }) => {
                let (after, oldest) = (Version(after), Version(oldest));
                return Poll::Ready(Some(Ok(Message::Gap { partition, after, oldest })));
            }
            Some(Next::Change { change, attempt, ticket }) => {
                (change, attempt, Source::Partition(ticket))
            }
            Some(Next::Letter(Letter { change, acknowledge })) => {
                (change, 1, Source::Letter(Some(acknowledge)))
            }
        };
        let (change, shared) = (Change::from_wire(change), member.shared.clone());
        let delivery = Delivery { change, attempt, source, is_answered: false, shared };
        Poll::Ready(Some(Ok(Message::Change(delivery))))
    }
}

impl Delivery {
    /// Returns the change.
    pub fn change(&self) -> &Change {
        &self.change
    }

    /// Returns the number of this attempt, from 1. A first attempt that ends with its member's
    /// death is not counted.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns whether this is a dead letter that comes once more, by
    /// [`Subscription::redeliver`](super::Subscription::redeliver). Later changes of its entity may
    /// have come before it.
    pub fn is_dead_letter(&self) -> bool {
        matches!(self.source, Source::Letter(_))
    }

    /// Allows at least until `timeout` from now, up to a day, in spite of an `ack_timeout`. Returns
    /// false if the delivery has timed out, or the member lacks its lease.
    pub fn extend(&self, timeout: Duration) -> bool {
        match &self.source {
            Source::Partition(ticket) => {
                self.shared.state.lock().extend(ticket, timeout, Instant::now())
            }
            // It has no timeout.
            Source::Letter(_) => true,
        }
    }

    /// Acknowledges the change. The member stores that within 2 s, unless it loses the partition.
    /// One that comes too late is only logged: the change comes again, and an outage must not end
    /// the member.
    pub fn ack(self) {
        if let Err(error) = self.try_ack() {
            tracing::warn!(%error, "an acknowledgement does not count");
        }
    }

    /// Like [`Delivery::ack`], but fails with [`ErrorKind::Conflict`] if it has no effect, because
    /// the change was handed out again, or the member has lost the partition.
    pub fn try_ack(mut self) -> Result<(), Error> {
        if self.answer(true) { Ok(()) } else { Err(self.late_error()) }
    }

    /// Fails the attempt. The change comes again after the subscription's backoff. If the attempts
    /// are limited, it becomes a dead letter in the queue `NAME-failed` after the last.
    pub fn fail(self) {}

    fn late_error(&self) -> Error {
        let message = format!(
            "the acknowledgement of version {} came too late, so the change may be handled again, \
             or later ones may have overtaken it: its ack_timeout has passed, or its member has \
             lost the partition. Raise a timeout that is too short with `coracle subscription set \
             --ack-timeout`",
            self.change.version
        );
        Error::unsent(ErrorKind::Conflict, message)
    }

    /// Ends the delivery, and returns whether the answer counts.
    fn answer(&mut self, is_ack: bool) -> bool {
        self.is_answered = true;
        let ticket = match &mut self.source {
            Source::Partition(ticket) => &*ticket,
            Source::Letter(acknowledge) => {
                // The member may have ended. The letter then stays.
                return acknowledge.take().is_some_and(|it| !is_ack || it.send(()).is_ok());
            }
        };
        let mut state = self.shared.state.lock();
        let (was_full, generation) = (!state.has_room(), state.generation);
        let counts = state.settle(ticket, is_ack, Instant::now());
        if !is_ack || self.attempt > 1 || state.find(Partition::is_leaving).is_some() {
            self.shared.writer.notify_one();
        }
        let has_resumed = state.generation != generation;
        drop(state);
        if was_full || has_resumed {
            self.shared.reader.notify_one();
        }
        self.shared.wake_consumer();
        counts
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if !self.is_answered {
            self.answer(false);
        }
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = out.debug_struct("Delivery");
        out.field("change", &self.change).field("attempt", &self.attempt).finish_non_exhaustive()
    }
}
