//! Runs one task per lane of each peer, which connects, sends requests and receives responses.
//!
//! Reconnects with backoff. `lane` decides what to send.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::{Envelope, KnownNode};
use coracle_raft::types::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::directory::LinkAccess;
use super::frame::{Activity, LinkError};
use super::handshake::{self, DialError, Link, Reader, Writer};
use super::hub::Hub;
use super::lane::LaneQueue;
use super::message::Connection;
use super::padding::Padder;
use super::peer::Peer;
use super::renewal::Renewal;
use super::{outage, socket};

/// Reconnect backoff, doubling with each failure up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Silence after which a node counts as replaced, if it has left the cluster or a later node has
/// taken its address.
const REPLACED_AFTER: Duration = Duration::from_secs(10);
/// Backoff for a replaced node, since each attempt only disturbs its successor or the name
/// server. If the node returns, it dials this one, which ends the backoff.
const REPLACED_BACKOFF: Duration = Duration::from_secs(60);
/// Interval for sending node status, above all the clock, between nodes that share no shard and so
/// exchange no heartbeats. It is attached to the next message; an idle connection sends one every
/// half second.
const FACTS_INTERVAL: Duration = Duration::from_millis(400);
/// Names that are remembered as proven, more than a cluster has nodes. One more clears them.
const PROVEN_NAMES_MAX: usize = 2048;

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
            let guard = CloseGuard(&lane);
            let stop = peer.stop.clone();
            stop.run_until_cancelled(keep_connected(&task_hub, &peer, &lane)).await;
            drop(guard);
        });
    }
}

/// Guard that closes the lane however its task exits.
struct CloseGuard<'a>(&'a LaneQueue);

impl Drop for CloseGuard<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Keeps a lane connected, in most cases from its first use on.
async fn keep_connected(hub: &Arc<Hub>, peer: &Arc<Peer>, lane: &LaneQueue) {
    let connection = lane.connection();
    // A separate RNG per lane keeps its backoffs independent of other lanes' draws.
    let mut rng = StdRng::seed_from_u64(
        hub.seed
            ^ (peer.node.0.rotate_left(8) | connection as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15),
    );
    // Between regions, the handshake would use up the deadline of the first forwarded request.
    let is_eager = connection == Connection::Forward && !hub.timing().round_trip.is_zero();
    let mut failures = 0;
    loop {
        if !is_eager {
            lane.wait_until_used().await;
        }
        match connect(hub, peer, connection).await {
            Ok((link, closed)) => {
                failures = 0;
                peer.mark_connected();
                lane.set_up();
                if connection == Connection::Control {
                    *peer.outage.lock() = None;
                    // Exchange clock samples before anything depends on them.
                    lane.force_send();
                }
                let why = tokio::select! {
                    biased;
                    () = closed.cancelled() => hub.close_reason(peer.node),
                    why = run_and_renew(hub, peer, lane, link, &mut rng) => why,
                };
                if peer.stop.is_cancelled() {
                    return;
                }
                lane.set_down(&format!("the connection to node {} broke: {why}", peer.node));
                hub.on_disconnect(peer, connection, &why);
            }
            Err(failed) => {
                hub.log_refusal(&format!("by node {}", peer.node), &failed.why);
                lane.set_down(&format!("node {} is unreachable: {}", peer.node, failed.why));
                if connection == Connection::Control {
                    outage::record(hub, peer, &failed).await;
                }
            }
        }
        // Contact from the peer shortens the backoff, but never to zero: a connection that breaks
        // immediately would cause a busy loop.
        tokio::time::sleep(BACKOFF_MIN / 2).await;
        let pause = backoff(failures, rng.random_range(0.5..1.0));
        lane.back_off(if is_replaced(hub, peer) { REPLACED_BACKOFF } else { pause }).await;
        failures += 1;
    }
}

fn is_replaced(hub: &Hub, peer: &Peer) -> bool {
    let peers = hub.peers();
    let runs = |node: NodeId| {
        peers.get(&node).and_then(|it| it.since_contact()).is_some_and(|age| age < REPLACED_AFTER)
    };
    // An empty node counts as claimed only while it is dialled, and that must not come and go.
    let is_guarded = || {
        let address = hub.directory(|it| it.get(peer.node).map(|known| known.peer_address.clone()));
        let empty = hub.directory(|directory| directory.unjoined(Instant::now()));
        address.is_some_and(|address| {
            hub.guarded.lock().contains(&address)
                || empty.iter().any(|node| node.peer_address == address)
        })
    };
    peer.since_contact().unwrap_or_else(|| peer.age()) >= REPLACED_AFTER
        && ((hub.handlers().events.has_left(peer.node) && !is_guarded())
            || hub.directory(|directory| directory.has_successor(peer.node, runs)))
}

/// Computes the exponential backoff between `BACKOFF_MIN` and `BACKOFF_MAX`. The jitter `jitter` keeps
/// nodes from dialling in lockstep.
fn backoff(failures: u32, jitter: f64) -> Duration {
    BACKOFF_MIN.saturating_mul(1 << failures.min(10)).min(BACKOFF_MAX).mul_f64(jitter)
}

/// Connects to the peer's latest start. Also returns the token that closes the connection from this
/// side.
async fn connect(
    hub: &Arc<Hub>,
    peer: &Peer,
    connection: Connection,
) -> Result<(Link, CancellationToken), DialError> {
    if hub.is_partitioned(peer.node) {
        return Err(LinkError::Cut.into());
    }
    let advertised = || {
        hub.directory(|directory| directory.get(peer.node).map(|known| known.peer_address.clone()))
    };
    let Some(address) = advertised() else {
        return Err(LinkError::Refused("the node was forgotten".into()).into());
    };
    let checked = |link: Link| check_link(hub, peer, &link, &address).map(|closed| (link, closed));
    let dialled = handshake::dial(hub, &address, peer.node.0, connection).await;
    let (link, closed) = match dialled.and_then(|link| Ok(checked(link)?)) {
        Ok((link, closed)) => {
            prove_name(hub, &address, &link);
            (link, closed)
        }
        Err(failed) => {
            let source = source_address(hub, peer, &address);
            let Some(source) = source.filter(|it| Some(it) != failed.dialled.as_ref()) else {
                return Err(failed);
            };
            let dialled = handshake::dial_one(hub, &source, peer.node.0, connection).await;
            dialled.and_then(checked).map_err(|_| failed)?
        }
    };
    // A restarted node may answer at its old address. A connection to that would hide a wrong new
    // one until it breaks.
    if advertised() != Some(address) {
        return Err(LinkError::Replaced.into());
    }
    Ok((link, closed))
}

/// Records that an advertised address has led to a member, if it is a name.
fn prove_name(hub: &Hub, advertised: &str, link: &Link) {
    if link.address != advertised {
        let mut names = hub.proven_names.lock();
        if names.len() >= PROVEN_NAMES_MAX {
            names.clear();
        }
        names.insert(advertised.to_owned(), link.address.clone());
    }
}

/// Returns the address from which the peer is connected, for use while a cache has the old address
/// of its name. A name that has never worked gets none: it may be wrong, which must not be hidden.
/// Nor does a peer without a connection, whose address may be another process's by now.
fn source_address(hub: &Hub, peer: &Peer, name: &str) -> Option<String> {
    let port = hub.proven_names.lock().get(name)?.rsplit_once(':')?.1.to_owned();
    let host = peer.dials_from.lock().clone()?;
    hub.gates.lanes_of(peer.node).contains(&Connection::Control).then(|| format!("{host}:{port}"))
}

/// Checks that `link` leads to the peer's latest start. Returns the token that closes it.
fn check_link(
    hub: &Hub,
    peer: &Peer,
    link: &Link,
    address: &str,
) -> Result<CancellationToken, LinkError> {
    if link.access != LinkAccess::Member(peer.node) {
        let why = format!("{address} and this node are not both members of the cluster yet");
        return Err(LinkError::Refused(why));
    }
    // Take the token before checking the conditions that cancel it, so that no change is missed.
    let closed = peer.close_token();
    let is_latest = hub.directory(|directory| {
        directory.get(peer.node).is_some_and(|known| known.start_count == link.from.start_count)
    });
    if !is_latest || hub.is_partitioned(peer.node) {
        return Err(hub.close_reason(peer.node));
    }
    hub.clear_refusal(&format!("by node {}", peer.node));
    Ok(closed)
}

/// Runs the connection, and those that replace it as `renewal` describes, until one breaks.
async fn run_and_renew(
    hub: &Arc<Hub>,
    peer: &Peer,
    lane: &LaneQueue,
    mut link: Link,
    rng: &mut StdRng,
) -> LinkError {
    loop {
        let mut renewal = Renewal::new(link.address.clone(), link.session.clone());
        let replacement = {
            let mut running = pin!(run_connection(hub, peer, lane, &mut link));
            loop {
                let (socket, hold) = tokio::select! {
                    biased;
                    why = &mut running => return why,
                    prepared = renewal.prepare(hub, (peer, lane), rng) => prepared,
                };
                // The old connection is not polled meanwhile: the peer closes it before it replies.
                let greeted = handshake::greet(hub, socket, peer.node.0, lane.connection()).await;
                match greeted.and_then(|new| check_link(hub, peer, &new, &new.address).map(|_| new))
                {
                    Ok(new) => {
                        hold.fail_unanswered("the connection was replaced for a new certificate");
                        break new;
                    }
                    Err(why) => hub.log_refusal(&format!("by node {}", peer.node), &why),
                }
            }
        };
        link = replacement;
        tracing::debug!(node = %peer.node, connection = ?lane.connection(), "connection renewed");
    }
}

/// Runs the connection until it breaks.
async fn run_connection(
    hub: &Arc<Hub>,
    peer: &Peer,
    lane: &LaneQueue,
    link: &mut Link,
) -> LinkError {
    let Link { reader, writer, activity, gossip_version, from, session, .. } = link;
    lane.begin_connection(hub.started);
    let read = async {
        let Err(why) = read_responses(hub, (peer, from), lane, reader, activity).await;
        why
    };
    let write = async {
        let Err(why) = write_requests(hub, peer, lane, writer, activity, *gossip_version).await;
        why
    };
    tokio::select! {
        biased;
        why = socket::until_invalid(hub, session.as_ref()) => why,
        why = read => why,
        why = write => why,
        why = activity.watch(|| lane.force_send()) => why,
    }
}

async fn read_responses(
    hub: &Arc<Hub>,
    (peer, from): (&Peer, &KnownNode),
    lane: &LaneQueue,
    reader: &mut Reader,
    activity: &Activity,
) -> Result<!, LinkError> {
    loop {
        let mut envelope: Envelope = reader.next(activity).await?;
        hub.on_envelope(peer, from, &mut envelope);
        lane.deliver_responses(envelope);
    }
}

async fn write_requests(
    hub: &Arc<Hub>,
    peer: &Peer,
    lane: &LaneQueue,
    writer: &mut Writer,
    activity: &Activity,
    mut gossip_version: u64,
) -> Result<!, LinkError> {
    let is_control = lane.connection() == Connection::Control;
    let mut facts_due = Instant::now();
    let mut links_due = facts_due;
    let mut padder = Padder::dialled(hub, peer);
    loop {
        let (mut envelope, with_facts) = lane.next_envelope().await;
        let now = Instant::now();
        if with_facts || (is_control && now >= facts_due) {
            let facts = envelope.facts.insert(hub.handlers().events.facts());
            if is_control && now >= links_due {
                (facts.unreached, facts.lists_unreached) = (hub.unreached(), true);
                links_due = now + FACTS_INTERVAL;
            }
            facts_due = now + FACTS_INTERVAL;
            lane.record_facts(now);
        }
        if is_control {
            (envelope.known, gossip_version) =
                hub.directory(|directory| directory.changed_since(gossip_version));
            padder.pad(&mut envelope);
        }
        envelope.log_end = hub.handlers().events.log_end();
        writer.send(&envelope, activity).await?;
        lane.count_sent(activity.take_sent_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_is_bounded() {
        let at = |failures| backoff(failures, 1.0).as_millis();
        assert_eq!([at(0), at(1), at(4), at(5), at(1000)], [20, 40, 320, 500, 500]);
        assert_eq!(backoff(0, 0.5), BACKOFF_MIN / 2);
    }
}
