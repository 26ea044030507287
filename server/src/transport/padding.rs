//! Pads frames beyond one packet, so that a link that drops only large packets counts as broken.
//!
//! Heartbeats would pass such a link, and keep a leader in place that no large write reaches. A
//! padded frame blocks its connection instead, which then falls silent and is closed. The Hellos
//! of members are padded too, so it stays closed; `outage` then closes the other connections.
//!
//! A node tests its peers in turn, so the cost does not grow with their number. It tests a link at
//! once if one of its connections breaks, or if another node has lost that peer.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::Envelope;
use tokio::time::Instant;

use super::hub::Hub;
use super::peer::Peer;

/// Time between a node's tests of any two peers: 750 bytes a second on an ordinary network.
const TURN: Duration = Duration::from_secs(2);
/// The longest padding, which exceeds a jumbo frame.
const PADDING_BYTES_MAX: usize = 9216;

/// Returns padding that fills a packet of the largest size.
pub(super) fn full_packet(hub: &Hub) -> Bytes {
    static ZEROS: [u8; PADDING_BYTES_MAX] = [0; PADDING_BYTES_MAX];
    Bytes::from_static(&ZEROS[..hub.net.segment_bytes().min(PADDING_BYTES_MAX)])
}

/// The schedule of the padding in one direction of a control connection.
pub(super) struct Padder<'a> {
    hub: &'a Hub,
    peer: &'a Peer,
    /// The value of [`Peer::suspicions`] at the last padding.
    suspicions: u64,
    /// The peer's next turn; `None` on an accepted connection, since the dialled one takes it.
    turn_at: Option<Instant>,
}

impl<'a> Padder<'a> {
    pub(super) fn accepted(hub: &'a Hub, peer: &'a Peer) -> Self {
        Padder { hub, peer, suspicions: peer.suspicions(), turn_at: None }
    }

    /// The turns of a node that has just started are spread, and so are those of its peers for it.
    pub(super) fn dialled(hub: &'a Hub, peer: &'a Peer) -> Self {
        let ids = hub.directory(|directory| directory.local().node).wrapping_add(peer.node.0);
        let place = ids % (hub.peers().len() as u64).max(1);
        let turn_at = Some(Instant::now() + TURN * (place as u32 + 1));
        Padder { turn_at, ..Padder::accepted(hub, peer) }
    }

    /// Pads the envelope if a test is due.
    pub(super) fn pad(&mut self, envelope: &mut Envelope) {
        let (now, suspicions) = (Instant::now(), self.peer.suspicions());
        let turn_at = self.turn_at.as_mut().filter(|at| **at <= now);
        if turn_at.is_some() || suspicions != self.suspicions {
            envelope.padding = full_packet(self.hub);
            self.suspicions = suspicions;
        }
        if let Some(at) = turn_at {
            *at = now + TURN * self.hub.peers().len() as u32;
        }
    }
}
