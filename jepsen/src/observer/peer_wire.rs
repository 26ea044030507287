//! Decodes a connection between two nodes, and reports the groups' appends, votes and transfers.
//! `server/src/transport` defines the frames, and `raft/src/network/message.rs` the messages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use coracle_proto::peer::{Envelope, GroupMessage, Hello};
use coracle_raft::lease::Timing;
use prost::Message;
use tokio::time::Instant;

use super::decode::{self, MEMBERSHIP};
use super::leases::Ack;
use super::{Observer, Step, StepKind};

/// A frame's length and checksum.
const HEADER_BYTES: usize = 8;
/// The shard of a link's test. It and the next one, that of marks, name no group.
const TEST_SHARD: u64 = u64::MAX - 1;
/// One in this many entries is published as a step, because each step wakes the listeners.
const ENTRIES_PER_STEP: u64 = 64;

const APPEND: u8 = 1;
const HEARTBEAT: u8 = 2;
const VOTE: u8 = 3;
const TRANSFER: u8 = 4;
const SNAPSHOT_BEGIN: u8 = 5;
const SNAPSHOT_END: u8 = 7;

const MATCHED: u8 = 1;
const CONFLICT: u8 = 2;
const VOTED: u8 = 4;

/// A request whose response matters.
struct Call {
    kind: u8,
    shard: u64,
    to: u64,
    /// The sender's term and replica.
    vote: (u64, u64),
    sent_at: Instant,
}

/// One connection. Side 0 sends requests, and side 1 responses.
#[derive(Default)]
pub(super) struct PeerWire {
    /// By side: the start of an incomplete frame.
    buffers: [BytesMut; 2],
    /// By side: the lease from its Hello, which is its first frame.
    leases: [Option<Duration>; 2],
    /// By shard: the pieces that precede its next request.
    pieces: BTreeMap<u64, Vec<Bytes>>,
    calls: BTreeMap<u64, Call>,
    /// The bytes of complete frames that side 1 has sent, and the bytes that side 0 has read.
    responded: usize,
    received: usize,
    /// Acknowledgements in flight, each with the end of its frame.
    acks: VecDeque<(usize, Ack)>,
}

impl PeerWire {
    pub(super) fn sent(&mut self, observer: &Observer, side: usize, bytes: &[u8]) {
        self.buffers[side].extend_from_slice(bytes);
        while let Some(len) = self.buffers[side].first_chunk().map(|it| u32::from_be_bytes(*it))
            && self.buffers[side].len() >= HEADER_BYTES + len as usize
        {
            let frame = self.buffers[side].split_to(HEADER_BYTES + len as usize).freeze();
            self.responded += side * frame.len();
            let body = frame.slice(HEADER_BYTES..);
            if self.leases[side].is_none() {
                self.leases[side] = Some(match Hello::decode(body).map_or(0, |it| it.lease_ms) {
                    0 => Timing::default().lease(),
                    ms => Duration::from_millis(ms),
                });
                continue;
            }
            let messages = Envelope::decode(body).map(|it| it.messages).unwrap_or_default();
            for message in messages.into_iter().filter(|it| it.shard < TEST_SHARD) {
                match message.answer {
                    true => self.respond(observer, &message),
                    false => self.join(message).and_then(|it| self.request(observer, &it)),
                };
            }
        }
    }

    pub(super) fn received_responses(&mut self, observer: &Observer, bytes: usize) {
        self.received += bytes;
        while let Some(&(end, ack)) = self.acks.front()
            && end <= self.received
        {
            self.acks.pop_front();
            observer.with(|state| state.leases.count(ack));
        }
    }

    /// Stores a piece, or returns a request with its whole body.
    fn join(&mut self, mut message: GroupMessage) -> Option<GroupMessage> {
        if message.call == 0 && !message.body.is_empty() {
            self.pieces.entry(message.shard).or_default().push(message.body);
            return None;
        }
        if let Some(mut pieces) = self.pieces.remove(&message.shard) {
            pieces.push(message.body);
            message.body = pieces.concat().into();
        }
        (message.call != 0).then_some(message)
    }

    /// Reports a request; `None` if it is of no interest.
    fn request(&mut self, observer: &Observer, message: &GroupMessage) -> Option<()> {
        let (shard, to, kind) = (message.shard, message.to_replica, *message.body.get(1)?);
        let vote_offset = match kind {
            APPEND => 11,
            // A pre-vote promises nothing.
            VOTE if message.body.get(2) == Some(&0) => 3,
            HEARTBEAT | TRANSFER | SNAPSHOT_BEGIN | SNAPSHOT_END => 2,
            _ => return None,
        };
        let mut body = message.body.get(vote_offset..)?;
        let vote @ (term, leader) = decode::vote(&mut body)?;
        self.calls.insert(message.call, Call { kind, shard, to, vote, sent_at: Instant::now() });
        let publish =
            |kind| observer.with(|state| state.publish(Step { kind, shard, leader, peer: to }));
        if kind == VOTE {
            observer.check(|state| state.leases.campaign(shard, vote));
            return Some(());
        }
        if observer.with(|state| state.leases.lead(shard, vote))? {
            observer.check(|state| state.durability.check_vote(shard, leader, vote));
            publish(StepKind::Election);
        }
        match kind {
            APPEND => publish(step_of_append(body)?),
            TRANSFER => {
                observer.with(|state| state.leases.end_term(shard, term));
                publish(StepKind::Transfer)
            }
            SNAPSHOT_BEGIN | SNAPSHOT_END => publish(StepKind::Snapshot),
            _ => None,
        }
    }

    /// Reports a response; `None` if it is of no interest.
    fn respond(&mut self, observer: &Observer, message: &GroupMessage) -> Option<()> {
        let Call { kind, shard, to, vote, sent_at } = self.calls.remove(&message.call)?;
        let ((term, leader), mut body) = (vote, message.body.get(2..)?);
        match (kind, message.body[1]) {
            (VOTE, VOTED) if body.last() == Some(&1) => {
                observer.check(|state| state.leases.check_vote(shard, to, term));
                observer.check(|state| state.durability.check_vote(shard, to, vote));
                let step = Step { kind: StepKind::Vote, shard, leader, peer: to };
                observer.with(|state| state.publish(step))
            }
            (APPEND | HEARTBEAT, response @ (MATCHED | CONFLICT)) => {
                let leases = [self.leases[0]?, self.leases[1]?];
                let ack = Ack { follower: to, term, requested_at: sent_at, leases };
                observer.with(|state| state.leases.promise(ack));
                self.acks.push_back((self.responded, ack));
                // The response to a heartbeat waits for no sync, and commits nothing.
                let last =
                    decode::log_id(&mut body)?.filter(|_| (kind, response) == (APPEND, MATCHED))?;
                observer.check(|state| state.durability.check_append(shard, to, last));
                Some(())
            }
            _ => None,
        }
    }
}

/// Returns the first step among an append's entries. `body` begins after the vote.
fn step_of_append(mut body: &[u8]) -> Option<StepKind> {
    let (_previous, _committed) = (decode::log_id(&mut body)?, decode::log_id(&mut body)?);
    for _ in 0..body.try_get_u32().ok()? {
        let (index, len) = (decode::position(&mut body)?.index, body.try_get_u32().ok()?);
        let (payload, rest) = body.split_at_checked(len as usize)?;
        body = rest;
        match payload {
            [MEMBERSHIP, ..] => return Some(StepKind::Membership),
            // The commands from a split to the end of a merge.
            [1, 6..=11, ..] => return Some(StepKind::Reshape),
            _ if index.is_multiple_of(ENTRIES_PER_STEP) => return Some(StepKind::Append),
            _ => {}
        }
    }
    None
}
