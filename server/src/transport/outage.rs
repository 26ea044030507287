//! Records why a peer cannot be dialled, for `coracle doctor`, and whether it may still be running,
//! for the readiness probe.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::DIAL_ROUND_TRIPS;
use super::frame::LinkError;
use super::handshake::DialError;
use super::hub::Hub;
use super::peer::Peer;
use super::socket;

/// Time for which dials must fail before a peer counts as lost. A silent connection breaks after
/// 3 s, so this follows the last message by several elections.
const LOST_AFTER: Duration = Duration::from_secs(2);
/// Time for a running process to close an empty connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Handshakes in a row that must time out while small packets pass. One may meet the end of a pause.
const BLOCKED_HANDSHAKES: u32 = 2;

/// What a node knows of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// It is connected, or was a moment ago.
    Reached,
    /// Its port has refused a connection, its name is unknown, or it has given no sign of life since
    /// this node started.
    Down,
    /// It cannot be dialled, but may be running.
    Lost,
}

/// The failed dials of a control connection since it was last up.
pub(crate) struct Outage {
    since: Instant,
    /// The last failure, in words for an operator.
    pub(super) error: String,
    /// Whether a dial has shown that the process had ended. Its machine may fall silent later.
    has_ended: bool,
    /// See [`BLOCKED_HANDSHAKES`].
    blocked_handshakes: u32,
}

/// Judges a peer by its outage.
pub(super) fn reach(hub: &Hub, peer: &Peer) -> Reach {
    let lost_after = hub.timing().stretch(LOST_AFTER, DIAL_ROUND_TRIPS);
    match &*peer.outage.lock() {
        None => Reach::Reached,
        Some(outage) if outage.since.elapsed() < lost_after => Reach::Reached,
        Some(outage) if outage.blocked_handshakes >= BLOCKED_HANDSHAKES => Reach::Lost,
        Some(outage) if outage.has_ended || peer.since_contact().is_none() => Reach::Down,
        Some(_) => Reach::Lost,
    }
}

/// Records a failed dial of the control connection. If only large packets vanish, closes all
/// connections with the peer: their keepalives and small entries would pass for a working link.
pub(super) async fn record(hub: &Hub, peer: &Peer, failed: &DialError) {
    let is_blocked = match (&failed.why, &failed.dialled) {
        (LinkError::Slow(step), Some(address)) if *step != socket::CONNECTING => {
            passes_small_packets(hub, address).await
        }
        _ => false,
    };
    let has_ended = match &failed.why {
        LinkError::Io(error) => error.kind() == ErrorKind::ConnectionRefused,
        LinkError::Lookup(error) => error.kind() == ErrorKind::NotFound,
        _ => false,
    };
    let mut guard = peer.outage.lock();
    let outage = guard.get_or_insert_with(|| Outage {
        since: Instant::now(),
        error: String::new(),
        has_ended,
        blocked_handshakes: 0,
    });
    outage.error = failed.to_string();
    outage.has_ended |= has_ended;
    outage.blocked_handshakes =
        if is_blocked { outage.blocked_handshakes.saturating_add(1) } else { 0 };
    if outage.blocked_handshakes >= BLOCKED_HANDSHAKES {
        outage.error += ", although small packets pass: large ones may vanish, so check the MTU";
    }
    // Only once, or it would interrupt the handshakes from which the peer learns the same.
    if outage.blocked_handshakes == BLOCKED_HANDSHAKES {
        drop(guard);
        hub.gates.close(peer.node, u64::MAX);
        peer.redial();
    }
}

/// Returns whether the process at `address` closes a connection that carries nothing, as every
/// release does unless it hangs.
async fn passes_small_packets(hub: &Hub, address: &str) -> bool {
    let Ok(mut stream) = socket::connect(hub, address).await else { return false };
    let closed = async {
        stream.shutdown().await?;
        stream.read(&mut [0]).await
    };
    matches!(timeout(hub.timing().stretch(CLOSE_TIMEOUT, 1), closed).await, Ok(Ok(_)))
}
