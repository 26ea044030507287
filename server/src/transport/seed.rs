//! Contacts nodes known only by address: discovers seeds and sends one-off commands.
//!
//! Uses short-lived guest connections, which carry only gossip and cluster commands.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{ClusterCommand, Envelope};
use coracle_raft::network::transport::TransportError;
use coracle_raft::types::NodeId;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::frame::LinkError;
use super::handshake::{self, Link};
use super::hub::Hub;
use super::message::Connection;

/// Interval between attempts at a seed, and between the handshakes of a node without a cluster.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter initial intervals until a node answers, so that nodes started together find each other
/// quickly.
const FIRST_INTERVALS_MS: [u64; 4] = [50, 100, 200, 400];
/// Time after which a failing seed is dialled only this often, unless a member is missing. It may
/// name a node that was removed.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Keepalive interval while a command waits for its response.
const KEEPALIVE: Duration = Duration::from_millis(500);

/// Dials all nodes at `address` until those that answer are members of this cluster and known
/// peers. A name can resolve to a changing set of nodes, so it is resolved every time, and reaching
/// this node itself does not end the search.
pub(crate) async fn run(hub: Arc<Hub>, address: String) {
    let mut intervals = FIRST_INTERVALS_MS.iter();
    let mut answered_at = Instant::now();
    loop {
        let contact = dial_all(&hub, &address).await;
        if contact.is_ok() {
            answered_at = Instant::now();
        }
        match contact {
            Ok(SeedContact::Member) => return,
            Ok(SeedContact::NonMember) => intervals = [].iter(),
            Ok(SeedContact::Unresolved) => {}
            // No other node can appear at this node's own advertised address.
            Err(LinkError::Myself) if hub.directory(|d| d.local().peer_address == address) => {
                return;
            }
            Err(why) => hub.log_refusal(&address, &why),
        }
        let interval = intervals.next().map_or(DIAL_INTERVAL, |ms| Duration::from_millis(*ms));
        // Retry after the pause, or as soon as the node gets its identity.
        let _ = timeout(interval, hub.identity_set.notified()).await;
        if hub.guarded.lock().contains(&address) {
            continue;
        }
        let due = Instant::now() + IDLE_INTERVAL;
        while answered_at.elapsed() >= IDLE_INTERVAL && Instant::now() < due && misses_nobody(&hub)
        {
            sleep(DIAL_INTERVAL).await;
        }
    }
}

/// Returns whether this node has peers, and reaches all that have not left the cluster.
fn misses_nobody(hub: &Hub) -> bool {
    let has_left = |node: u64| hub.handlers().events.has_left(NodeId(node));
    !hub.peers().is_empty() && hub.unreached().into_iter().all(has_left)
}

/// Result of dialling a seed.
enum SeedContact {
    /// Only members of this node's cluster.
    Member,
    /// A node without a cluster, any node while this one has none, or a copy at a new address.
    NonMember,
    /// The seed's name has no addresses yet.
    Unresolved,
}

/// Shakes hands with each address of a seed. Fails if every handshake fails.
async fn dial_all(hub: &Arc<Hub>, address: &str) -> Result<SeedContact, LinkError> {
    let (mut contact, mut last_error) = (SeedContact::Unresolved, None);
    for resolved in handshake::resolve(hub, address).await?.addresses {
        match handshake::dial_one(hub, &resolved, 0, Connection::Control).await {
            Ok(Link { from, .. }) => {
                hub.clear_refusal(address);
                // Keep dialling a copy: its new address is recorded only once it replaces the
                // original.
                let address_matches = hub.directory(|directory| {
                    directory.choose_cluster_of(&from);
                    let known = directory.get(NodeId(from.node));
                    known.is_some_and(|known| known.peer_address == from.peer_address)
                });
                // One member does not end the search, because it gossips no copy's address.
                contact = match contact {
                    SeedContact::Unresolved | SeedContact::Member if address_matches => {
                        SeedContact::Member
                    }
                    _ => SeedContact::NonMember,
                };
            }
            Err(LinkError::Myself) if last_error.is_some() => {}
            Err(why) => last_error = Some(why),
        }
    }
    match (contact, last_error) {
        (SeedContact::Unresolved, Some(why)) => Err(why),
        (contact, _) => Ok(contact),
    }
}

/// Sends a cluster command to the node at `address`.
pub(crate) async fn command(
    hub: &Arc<Hub>,
    address: &str,
    kind: Kind,
    time_limit: Duration,
) -> Result<Kind, TransportError> {
    match timeout(time_limit, send_command(hub, address, kind)).await {
        Ok(Ok(kind)) => Ok(kind),
        Ok(Err(why)) => Err(TransportError::Unreachable(format!("{address}: {why}"))),
        Err(_) => Err(TransportError::Timeout(time_limit)),
    }
}

async fn send_command(hub: &Arc<Hub>, address: &str, kind: Kind) -> Result<Kind, LinkError> {
    let Link { mut reader, mut writer, activity, from, .. } =
        handshake::dial(hub, address, 0, Connection::Control).await.map_err(|failed| failed.why)?;
    // Gossip also lists dead members, whose addresses another cluster may have by now.
    let is_for_member = matches!(kind, Kind::Join(_) | Kind::NodeStatus(_));
    if is_for_member && hub.directory(|directory| directory.is_stranger(&from)) {
        return Err(LinkError::Refused("it is not in the cluster that this node joins".to_owned()));
    }
    let request = ClusterCommand { call: 1, kind: Some(kind) };
    let mut envelope = Envelope { cluster: Some(request), ..Default::default() };
    loop {
        writer.send(&envelope, &activity).await?;
        envelope = Envelope::default();
        let keepalive_at = Instant::now() + KEEPALIVE;
        while let Ok(response) = timeout_at(keepalive_at, reader.next::<Envelope>(&activity)).await
        {
            let Some(response) = response?.cluster else {
                continue;
            };
            return response
                .kind
                .ok_or_else(|| LinkError::Malformed("unknown response kind".into()));
        }
    }
}
