//! Contacts nodes known only by address: discovers seeds and sends one-off commands.
//!
//! Uses short-lived guest connections, which carry only gossip and cluster commands.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{ClusterCommand, Envelope};
use coracle_raft::network::transport::TransportError;
use coracle_raft::types::NodeId;
use tokio::time::{Instant, timeout, timeout_at};

use super::frame::LinkError;
use super::handshake::{self, Link};
use super::hub::Hub;
use super::message::Connection;

/// Interval between attempts at a seed, and between the handshakes of a node without a cluster.
const PAUSE: Duration = Duration::from_secs(1);
/// Shorter initial intervals until a node answers, so that nodes started together find each other
/// quickly.
const FIRST_PAUSES_MS: [u64; 4] = [50, 100, 200, 400];
/// Keepalive interval while a command waits for its response.
const KEEPALIVE: Duration = Duration::from_millis(500);

/// Dials all nodes at `address` until a member of this cluster answers and becomes a known peer. A
/// name can resolve to a changing set of nodes, so it is resolved every time, and reaching this
/// node itself does not end the search.
pub(crate) async fn run(hub: Arc<Hub>, address: String) {
    let mut pauses = FIRST_PAUSES_MS.iter();
    loop {
        match dial_all(&hub, &address).await {
            Ok(SeedContact::Member) => return,
            Ok(SeedContact::NonMember) => pauses = [].iter(),
            Ok(SeedContact::Unresolved) => {}
            // No other node can appear at this node's own advertised address.
            Err(LinkError::Myself) if hub.directory(|d| d.own().peer_address == address) => return,
            Err(why) => hub.note_refusal(&address, &why),
        }
        let pause = pauses.next().map_or(PAUSE, |ms| Duration::from_millis(*ms));
        // Retry after the pause, or as soon as the node gets its identity.
        let _ = timeout(pause, hub.identity_given.notified()).await;
    }
}

/// Result of dialling a seed.
enum SeedContact {
    /// A member of this node's cluster.
    Member,
    /// A node without a cluster, any node while this one has none, or a copy at a new address.
    NonMember,
    /// The seed's name has no addresses yet.
    Unresolved,
}

/// Shakes hands with each address of a seed. Fails if every handshake fails.
async fn dial_all(hub: &Arc<Hub>, address: &str) -> Result<SeedContact, LinkError> {
    let (mut met, mut failed) = (SeedContact::Unresolved, None);
    for one in handshake::resolve(hub, address).await? {
        match handshake::dial_one(hub, &one, 0, Connection::Control).await {
            Ok(Link { from, .. }) => {
                hub.clear_refusal(address);
                // Keep dialling a copy: its new address is recorded only once it replaces the
                // original.
                let is_known_there = hub.directory(|directory| {
                    let known = directory.get(NodeId(from.node));
                    known.is_some_and(|known| known.peer_address == from.peer_address)
                });
                if is_known_there {
                    return Ok(SeedContact::Member);
                }
                met = SeedContact::NonMember;
            }
            Err(LinkError::Myself) if failed.is_some() => {}
            Err(why) => failed = Some(why),
        }
    }
    match (met, failed) {
        (SeedContact::Unresolved, Some(why)) => Err(why),
        (met, _) => Ok(met),
    }
}

/// Sends a cluster command to the node at `address`.
pub(crate) async fn command(
    hub: &Arc<Hub>,
    address: &str,
    kind: Kind,
    within: Duration,
) -> Result<Kind, TransportError> {
    match timeout(within, ask(hub, address, kind)).await {
        Ok(Ok(kind)) => Ok(kind),
        Ok(Err(why)) => Err(TransportError::Unreachable(format!("{address}: {why}"))),
        Err(_) => Err(TransportError::Timeout(within)),
    }
}

async fn ask(hub: &Arc<Hub>, address: &str, kind: Kind) -> Result<Kind, LinkError> {
    let Link { mut reader, mut writer, pulse, .. } =
        handshake::dial(hub, address, 0, Connection::Control).await?;
    let question = ClusterCommand { call: 1, kind: Some(kind) };
    let mut envelope = Envelope { cluster: Some(question), ..Default::default() };
    loop {
        writer.send(&envelope, &pulse).await?;
        envelope = Envelope::default();
        let quiet_until = Instant::now() + KEEPALIVE;
        while let Ok(answer) = timeout_at(quiet_until, reader.next::<Envelope>(&pulse)).await {
            let Some(answer) = answer?.cluster else {
                continue;
            };
            return answer.kind.ok_or_else(|| LinkError::Malformed("unknown response kind".into()));
        }
    }
}
