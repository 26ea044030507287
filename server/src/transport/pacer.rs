//! Fills the envelopes of a connection for entries or snapshots, as fast as its `window` allows.
//!
//! Each shard's requests keep their order. A request that is larger than an envelope leaves in
//! `pieces`, and the shards take turns, so that it delays no other shard's small requests.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use coracle_proto::peer::{Envelope, GroupMessage};
use tokio::time::Instant;

use super::message::{Item, MESSAGE_OVERHEAD_BYTES, Packer};
use super::pieces;
use super::window::Window;

/// A request that has not been sent completely.
pub(super) struct QueuedCall {
    pub(super) call: u64,
    pub(super) lingers: bool,
    /// `None` if the request was cancelled.
    pub(super) item: Option<Item>,
    /// Bytes of its body that the current connection has sent as pieces.
    pub(super) offset: usize,
}

impl QueuedCall {
    fn message(&self) -> Option<&GroupMessage> {
        match &self.item {
            Some(Item::Group(message)) => Some(message),
            _ => None,
        }
    }

    fn bytes_left(&self) -> usize {
        self.item.as_ref().map_or(0, |item| item.bytes() - self.offset)
    }
}

/// The sending state of one connection.
pub(super) struct Pacer {
    pub(super) window: Window,
    /// Whether a receipt has come. Until then, no request is cut into pieces.
    has_receipt: bool,
    /// The shard that sent the last piece.
    turn: u64,
    /// Shards whose pieces the peer must discard.
    cancelled: Vec<u64>,
}

impl Pacer {
    pub(super) fn new(origin: Instant) -> Self {
        Self { window: Window::new(origin), has_receipt: false, turn: 0, cancelled: Vec::new() }
    }

    /// Removes what may leave now from `queue`, whose front is not cancelled. Returns it, and the
    /// calls that it completes. The envelope is empty if all requests wait for a receipt.
    pub(super) fn take(
        &mut self,
        queue: &mut VecDeque<QueuedCall>,
        now: Instant,
    ) -> (Envelope, Vec<u64>) {
        let (mut packer, mut calls) = (Packer::default(), Vec::new());
        for shard in self.cancelled.drain(..) {
            packer.add(pieces::piece(shard, Bytes::new()));
        }
        if queue.is_empty() {
            return (packer.envelope, calls);
        }
        let Some(budget) = self.window.budget(now) else { return (packer.envelope, calls) };
        // The position of each shard's first request that does not fit.
        let mut waiting = BTreeMap::new();
        for (at, queued) in queue.iter_mut().enumerate() {
            let Some(shard) = queued.message().map(|message| message.shard) else { continue };
            if waiting.contains_key(&shard) || packer.bytes() + queued.bytes_left() > budget {
                waiting.entry(shard).or_insert(at);
            } else if let Some(Item::Group(mut message)) = queued.item.take() {
                message.body = message.body.slice(queued.offset..);
                packer.add(Item::Group(message));
                calls.push(queued.call);
            }
        }
        // The others soon reach the front, and leave whole.
        waiting.retain(|_, at| self.has_receipt && queue[*at].bytes_left() > budget);
        let next = waiting.iter().find(|(shard, _)| **shard > self.turn);
        if let Some((shard, at)) = next.or(waiting.first_key_value()) {
            // At least half an envelope, so that small requests cannot starve a large one.
            let room = budget.saturating_sub(packer.bytes());
            let len = room.max(budget / 2) - MESSAGE_OVERHEAD_BYTES;
            let queued = &mut queue[*at];
            let body = &queued.message().expect("a waiting request is not cancelled").body;
            packer.add(pieces::piece(*shard, body.slice(queued.offset..queued.offset + len)));
            queued.offset += len;
            self.turn = *shard;
        }
        queue.retain(|queued| queued.item.is_some());
        // With nothing to send, a mark fetches the first receipt.
        let may_mark = packer.bytes() > 0 || !self.window.is_in_transit(u64::MAX);
        if may_mark && self.window.record_sent(packer.bytes(), !queue.is_empty(), now) {
            packer.add(pieces::mark());
        }
        (packer.envelope, calls)
    }

    /// Handles the response to a mark.
    pub(super) fn on_receipt(&mut self, more_waits: bool, now: Instant) {
        self.has_receipt = true;
        self.window.record_receipt(more_waits, now);
    }

    /// Makes the next envelope discard the pieces of a request that is being cancelled.
    pub(super) fn cancel(&mut self, queued: &QueuedCall) {
        if let Some(message) = queued.message().filter(|_| queued.offset > 0) {
            self.cancelled.push(message.shard);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn discards_may_exceed_an_envelope() {
        let (now, body) = (Instant::now(), Bytes::from(vec![1; 1 << 20]));
        let item = Some(Item::Group(GroupMessage { call: 1, body, ..Default::default() }));
        let mut queue = VecDeque::from([QueuedCall { call: 1, lingers: false, item, offset: 0 }]);
        let cancelled = (1..100).collect();
        let mut pacer = Pacer { has_receipt: true, cancelled, ..Pacer::new(now) };
        pacer.take(&mut queue, now);
        assert!((1..2048).contains(&queue[0].offset), "{}", queue[0].offset);
    }
}
