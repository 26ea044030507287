//! Queues and writes the responses of one accepted connection.
//!
//! The queue is ordered and bounded. `accept` handles the requests.

use std::collections::VecDeque;

use coracle_proto::peer::Envelope;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::frame::{Activity, LinkError};
use super::handshake::Writer;
use super::hub::Hub;
use super::message::{IN_FLIGHT_MAX, Item, Packer};
use super::padding::Padder;

/// Maximum number and bytes of queued responses. At either limit the connection is not read.
const OUTBOX_MAX: usize = 2 * IN_FLIGHT_MAX;
const OUTBOX_BYTES_MAX: usize = 32 << 20;

/// Queue of responses to write.
#[derive(Default)]
pub(crate) struct Outbox {
    state: Mutex<OutboxState>,
    wake: Notify,
    /// Notified when the queue drops below its limits.
    pub(crate) drained: Notify,
}

#[derive(Default)]
struct OutboxState {
    items: VecDeque<Item>,
    bytes: usize,
    /// Whether the next envelope carries this node's status, in reply to the peer's.
    with_facts: bool,
    /// Whether an envelope must be sent, even an empty one.
    force_send: bool,
}

impl Outbox {
    pub(crate) fn push(&self, item: Item) {
        let mut state = self.state.lock();
        state.bytes += item.bytes();
        state.items.push_back(item);
        drop(state);
        self.wake.notify_one();
    }

    /// Attaches this node's status to the next response or keepalive.
    pub(crate) fn attach_facts(&self) {
        self.state.lock().with_facts = true;
    }

    pub(crate) fn force_send(&self) {
        self.state.lock().force_send = true;
        self.wake.notify_one();
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.state.lock().has_capacity()
    }

    pub(crate) async fn write_responses(
        &self,
        hub: &Hub,
        writer: &mut Writer,
        activity: &Activity,
        mut padder: Option<Padder<'_>>,
        count_sent: impl Fn(u64),
    ) -> Result<!, LinkError> {
        loop {
            let (mut envelope, with_facts) = loop {
                if let Some(taken) = self.take() {
                    break taken;
                }
                self.wake.notified().await;
                // Yield so that requests from one message or one sync are answered in one envelope.
                tokio::task::yield_now().await;
            };
            if with_facts {
                envelope.facts = Some(hub.handlers().events.facts());
            }
            if let Some(padder) = &mut padder {
                padder.pad(&mut envelope);
            }
            // Read last, so that it covers everything that this envelope acknowledges.
            envelope.log_end = hub.handlers().events.log_end();
            writer.send(&envelope, activity).await?;
            count_sent(activity.take_sent_bytes());
        }
    }

    fn take(&self) -> Option<(Envelope, bool)> {
        let mut state = self.state.lock();
        if state.items.is_empty() && !state.force_send {
            return None;
        }
        let had_capacity = state.has_capacity();
        let mut packer = Packer::default();
        while let Some(item) = state.items.pop_front() {
            if !packer.fits(&item) {
                state.items.push_front(item);
                break;
            }
            state.bytes -= item.bytes();
            packer.add(item);
        }
        state.force_send = false;
        let with_facts = std::mem::take(&mut state.with_facts);
        if !had_capacity && state.has_capacity() {
            self.drained.notify_one();
        }
        Some((packer.envelope, with_facts))
    }
}

impl OutboxState {
    fn has_capacity(&self) -> bool {
        self.items.len() < OUTBOX_MAX && self.bytes < OUTBOX_BYTES_MAX
    }
}
