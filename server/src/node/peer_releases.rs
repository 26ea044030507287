//! Checks before a start that the other nodes run compatible versions.
//!
//! The check writes nothing and leaves no trace on the other nodes. A node that it misses is
//! refused later in the handshake, which ends no process.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::peer::KnownNode;
use futures_util::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::NodeParts;
use super::{Node, load_tls};
use crate::identity::{ClusterId, Identity, Peers};
use crate::release::Release;
use crate::transport::{Introduction, PeerTransport, Settings};

/// Wait for the answers of one round. Short, because a hung node delays every start by this much.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The first round asks the seeds and the recorded peers, the second the nodes that those know.
const ROUNDS: usize = 2;
/// Maximum addresses per round, which bounds the open sockets. Further ones are skipped.
const ADDRESSES_MAX: usize = 256;

impl Node {
    /// Fails if another node runs a version that is two or more minor versions away. Call it before
    /// [`Node::start`], which checks the data directory's version.
    pub async fn check_peer_releases(parts: &NodeParts) -> Result<(), String> {
        let (fs, dir) = (&*parts.fs, &parts.config.node.data_dir);
        // The start reports an unreadable directory.
        let (Ok(cluster), Ok(peers)) = (Identity::cluster_of(fs, dir), Peers::load(fs, dir)) else {
            return Ok(());
        };
        let seeds = parts.config.cluster.join.iter().map(ToString::to_string);
        let recorded = peers.iter().map(|(_, peer)| peer.peer_address.clone());
        let mut pending: BTreeSet<String> = seeds.chain(recorded).collect();
        let mut asked = BTreeSet::new();
        let transport = idle_transport(parts)?;
        for _ in 0..ROUNDS {
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            let inquiries: Vec<_> = pending
                .iter()
                .take(ADDRESSES_MAX)
                .map(|it| transport.inquire(it, deadline))
                .collect();
            let answers = join_all(inquiries).await;
            asked.append(&mut pending);
            for answer in answers.iter().flatten().filter(|it| counts(it, cluster.as_ref())) {
                check(&answer.node, parts.config.release())?;
                let known = answer.known.iter().map(|known| known.peer_address.clone());
                pending.extend(known.filter(|address| !asked.contains(address)));
            }
        }
        Ok(())
    }
}

/// Builds a transport that is never started, and serves only for inquiries.
fn idle_transport(parts: &NodeParts) -> Result<PeerTransport, String> {
    let settings = Settings {
        cluster_id: String::new(),
        local: KnownNode { incarnation: 1, ..Default::default() },
        known_peers: Vec::new(),
        seed: parts.seed,
        fault_injection: false,
    };
    let (net, exec) = (parts.net.clone(), parts.exec.clone());
    let transport = PeerTransport::new(settings, net, exec, CancellationToken::new());
    if let Some(tls) = load_tls(parts)? {
        transport.use_tls(tls);
    }
    Ok(transport)
}

/// Returns whether a node can prevent this start. Addresses are reused, so a member heeds only its
/// own cluster.
fn counts(answer: &Introduction, cluster: Option<&ClusterId>) -> bool {
    cluster.is_none_or(|cluster| cluster.as_str() == answer.cluster_id)
}

fn check(other: &KnownNode, own: Release) -> Result<(), String> {
    let Some(release) = Release::of_sender(&other.version) else { return Ok(()) };
    let Some(step) = release.step_towards(own) else { return Ok(()) };
    let address = other.peer_address.escape_debug();
    let node = match other.node {
        0 => format!("the node at {address}"),
        id => format!("n{id} at {address}"),
    };
    Err(format!(
        "{node} runs version {release} and this program is {own}, but nodes may be only one minor \
         version apart. Install {step} first, on every node; or stop that node if its version is \
         the mistake"
    ))
}
