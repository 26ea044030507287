//! Runs one task per lane of each peer, which connects, sends requests and receives responses.
//!
//! Reconnects with backoff. `lane` decides what to send.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::{Envelope, KnownNode};
use coracle_raft::types::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::directory::Access;
use super::frame::{Activity, LinkError};
use super::handshake::{self, Link, Reader, Writer};
use super::hub::Hub;
use super::lane::Lane;
use super::message::Connection;
use super::peer::Peer;

/// Reconnect backoff, doubling with each failure up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Interval for sending node status, above all the clock, between nodes that share no shard and so
/// exchange no heartbeats. It is attached to the next message; an idle connection sends one every
/// half second.
const FACTS_INTERVAL: Duration = Duration::from_millis(400);

impl Hub {
    /// Creates a peer for every known node.
    pub(crate) fn add_peers(self: &Arc<Self>) {
        let nodes: Vec<_> = self.directory(|d| d.nodes().map(|known| NodeId(known.node)).collect());
        for node in nodes {
            self.add_peer(node);
        }
    }

    /// Creates the peer of a known node and starts its tasks, unless it exists.
    pub(super) fn add_peer(self: &Arc<Self>, node: NodeId) {
        if let Some(peer) = self.insert_peer(node) {
            spawn(self, &peer);
        }
    }
}

/// Starts the tasks of a peer.
fn spawn(hub: &Arc<Hub>, peer: &Arc<Peer>) {
    for lane in peer.lanes() {
        let (task_hub, peer, lane) = (hub.clone(), peer.clone(), lane.clone());
        hub.spawn("connection to a peer", async move {
            let closes = CloseGuard(&lane);
            let ended = peer.ended.clone();
            ended.run_until_cancelled(keep_connected(&task_hub, &peer, &lane)).await;
            drop(closes);
        });
    }
}

/// Guard that closes the lane however its task exits.
struct CloseGuard<'a>(&'a Lane);

impl Drop for CloseGuard<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Keeps a lane connected from its first use on.
async fn keep_connected(hub: &Arc<Hub>, peer: &Arc<Peer>, lane: &Lane) {
    let connection = lane.connection();
    // A separate RNG per lane keeps its backoffs independent of other lanes' draws.
    let mut rng = StdRng::seed_from_u64(
        hub.seed
            ^ (peer.node.0.rotate_left(8) | connection as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15),
    );
    let mut failures = 0;
    loop {
        lane.wanted().await;
        match connect(hub, peer, connection).await {
            Ok((mut link, closed)) => {
                failures = 0;
                peer.note_connected();
                lane.up();
                if connection == Connection::Control {
                    // Exchange clock samples before anything depends on them.
                    lane.force_send();
                }
                let why = tokio::select! {
                    biased;
                    () = closed.cancelled() => hub.ended_by_us(peer.node),
                    why = run_connection(hub, peer, lane, &mut link) => why,
                };
                if peer.ended.is_cancelled() {
                    return;
                }
                lane.down(&format!("the connection to node {} broke: {why}", peer.node));
                hub.on_disconnect(peer, connection, &why);
            }
            Err(why) => {
                hub.note_refusal(&format!("by node {}", peer.node), &why);
                lane.down(&format!("node {} is unreachable: {why}", peer.node));
            }
        }
        // Contact from the peer shortens the backoff, but never to zero: a connection that breaks
        // immediately would cause a busy loop.
        tokio::time::sleep(PAUSE_MIN / 2).await;
        lane.back_off(pause(failures, rng.random_range(0.5..1.0))).await;
        failures += 1;
    }
}

/// Computes the exponential backoff between `PAUSE_MIN` and `PAUSE_MAX`. The jitter `draw` keeps
/// nodes from dialling in lockstep.
fn pause(failures: u32, draw: f64) -> Duration {
    PAUSE_MIN.saturating_mul(1 << failures.min(10)).min(PAUSE_MAX).mul_f64(draw)
}

/// Connects to the peer's latest start. Also returns the token that closes the connection from this
/// side.
async fn connect(
    hub: &Arc<Hub>,
    peer: &Peer,
    connection: Connection,
) -> Result<(Link, CancellationToken), LinkError> {
    if hub.is_cut(peer.node) {
        return Err(LinkError::Cut);
    }
    let address =
        hub.directory(|directory| directory.get(peer.node).map(|known| known.peer_address.clone()));
    let Some(address) = address else {
        return Err(LinkError::Refused("the node was forgotten".into()));
    };
    let link = handshake::dial(hub, &address, peer.node.0, connection).await?;
    if link.access != Access::Member(peer.node) {
        let why = format!("{address} and this node are not both members of the cluster yet");
        return Err(LinkError::Refused(why));
    }
    // Take the token before checking the conditions that cancel it, so that no change is missed.
    let closed = peer.close_token();
    let newest = hub.directory(|directory| {
        directory.get(peer.node).is_some_and(|known| known.start_count == link.from.start_count)
    });
    if !newest || hub.is_cut(peer.node) {
        return Err(hub.ended_by_us(peer.node));
    }
    hub.clear_refusal(&format!("by node {}", peer.node));
    Ok((link, closed))
}

/// Runs the connection until it breaks.
async fn run_connection(hub: &Arc<Hub>, peer: &Peer, lane: &Lane, link: &mut Link) -> LinkError {
    let Link { reader, writer, pulse, gossiped, from, .. } = link;
    let read = async {
        match read_responses(hub, (peer, from), lane, reader, pulse).await {
            Err(why) => why,
            Ok(never) => match never {},
        }
    };
    let write = async {
        match write_requests(hub, lane, writer, pulse, *gossiped).await {
            Err(why) => why,
            Ok(never) => match never {},
        }
    };
    tokio::select! {
        biased;
        why = read => why,
        why = write => why,
        why = pulse.watch(|| lane.force_send()) => why,
    }
}

async fn read_responses(
    hub: &Arc<Hub>,
    (peer, from): (&Peer, &KnownNode),
    lane: &Lane,
    reader: &mut Reader,
    pulse: &Activity,
) -> Result<Infallible, LinkError> {
    loop {
        let mut envelope: Envelope = reader.next(pulse).await?;
        hub.on_envelope(peer, from, &mut envelope);
        lane.answered(envelope);
    }
}

async fn write_requests(
    hub: &Arc<Hub>,
    lane: &Lane,
    writer: &mut Writer,
    pulse: &Activity,
    mut gossiped: u64,
) -> Result<Infallible, LinkError> {
    let is_control = lane.connection() == Connection::Control;
    let mut facts_due = Instant::now();
    loop {
        let (mut envelope, heartbeats) = lane.next_envelope().await;
        let now = Instant::now();
        if heartbeats || (is_control && now >= facts_due) {
            envelope.facts = Some(hub.handlers().events.facts());
            facts_due = now + FACTS_INTERVAL;
        }
        if is_control {
            (envelope.known, gossiped) =
                hub.directory(|directory| directory.changed_since(gossiped));
        }
        envelope.log_end = hub.handlers().events.log_end();
        writer.send(&envelope, pulse).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_and_are_bounded() {
        let at = |failures| pause(failures, 1.0).as_millis();
        assert_eq!([at(0), at(1), at(4), at(5), at(1000)], [20, 40, 320, 500, 500]);
        assert_eq!(pause(0, 0.5), PAUSE_MIN / 2);
    }
}
