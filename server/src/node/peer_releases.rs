//! Checks before a start that the other nodes run compatible versions.
//!
//! The check writes nothing and leaves no trace on the other nodes. A node that it misses is
//! refused later in the handshake, which ends no process.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::peer::KnownNode;
use coracle_proto::v1;
use coracle_server_base::identity::{Identity, Peers};
use coracle_server_base::release::Release;
use futures_util::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::NodeParts;
use super::data_dir::peek_map;
use super::{Node, load_tls};
use crate::transport::{Introduction, PeerTransport, Settings};

/// Wait for the answers of one round. Short, because a hung node delays every start by this much.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The first round asks the seeds and the recorded peers, the second the nodes that those know.
const ROUNDS: usize = 2;
/// Maximum addresses per round, which bounds the open sockets. Further ones are skipped.
const ADDRESSES_MAX: usize = 256;

impl Node {
    /// Fails if another node runs a version that is two or more minor versions away, or an earlier
    /// one whose upgrade is not finalized. A removed node prevents no start, and an outdated one
    /// only a first start or an upgrade. Call it before [`Node::start`], which checks the data
    /// directory's version.
    pub async fn check_peer_releases(parts: &NodeParts) -> Result<(), String> {
        let (fs, dir) = (&*parts.fs, &parts.config.node.data_dir);
        // The start reports an unreadable directory.
        let Ok(last_use) = Identity::last_use(fs, dir) else { return Ok(()) };
        // The start would mark the directory before it fails on this file.
        let peers = Peers::load(fs, dir).map_err(|error| error.to_string())?;
        let mut start = Start {
            own: parts.config.release(),
            last: last_use.as_ref().map(|(_, release)| *release),
            clusters: last_use.iter().map(|(cluster, _)| cluster.as_str().to_owned()).collect(),
            nodes: peek_map(fs, dir).map(|map| map.nodes).unwrap_or_default(),
        };
        let is_below_floor = Identity::is_below_floor(fs, dir);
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
            if start.clusters.is_empty() {
                start.clusters = answers.iter().flatten().map(|it| it.cluster_id.clone()).collect();
            }
            for answer in answers.iter().flatten().filter(|it| start.heeds(it)) {
                check(&answer.node, start.own, is_below_floor)?;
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
    transport.set_timing(super::context::timing(parts));
    if let Some(tls) = load_tls(parts)? {
        transport.use_tls(tls);
    }
    Ok(transport)
}

/// What a starting node knows about itself and its cluster.
struct Start {
    own: Release,
    /// The release that last used the directory; `None` for a new node.
    last: Option<Release>,
    /// This node's cluster. For a new node, those of its seeds, where an empty id stands for none.
    clusters: BTreeSet<String>,
    /// The nodes of the persisted shard map.
    nodes: Vec<v1::Node>,
}

impl Start {
    /// Returns whether a node can prevent this start. Addresses are reused, so other clusters
    /// cannot.
    fn heeds(&self, answer: &Introduction) -> bool {
        self.clusters.contains(&answer.cluster_id)
            && !self.has_left(answer.node.node)
            && !self.is_restart_beside_older(&answer.node)
    }

    fn has_left(&self, id: u64) -> bool {
        match self.nodes.iter().find(|node| node.id == id) {
            Some(node) => {
                matches!(node.state(), v1::NodeState::Gone | v1::NodeState::Decommissioned)
            }
            // Ids increase, so a missing one below the highest was pruned.
            None => self.nodes.iter().any(|node| node.id > id),
        }
    }

    /// A node that missed two upgrades may return at any time. The others must still restart.
    fn is_restart_beside_older(&self, other: &KnownNode) -> bool {
        let is_far_older = |it: Release| it < self.own && it.step_towards(self.own).is_some();
        self.last.is_some_and(|last| !self.own.is_later_minor_than(last))
            && Release::of_sender(&other.version).is_some_and(is_far_older)
    }
}

/// `is_below_floor` says that this start would activate formats that nobody has finalized.
fn check(other: &KnownNode, own: Release, is_below_floor: bool) -> Result<(), String> {
    let Some(release) = Release::of_sender(&other.version) else { return Ok(()) };
    let address = other.peer_address.escape_debug();
    let node = match other.node {
        0 => format!("the node at {address}"),
        id => format!("n{id} at {address}"),
    };
    match release.step_towards(own) {
        Some(step) => Err(format!(
            "{node} runs version {release} and this program is {own}, but nodes may be only one \
             minor version apart. Install {step} first, on every node; or stop all nodes, and \
             start them with the newer version"
        )),
        None if is_below_floor && own.is_later_minor_than(release) => Err(format!(
            "{node} runs version {release}, and this node's data directory is not finalized for \
             it. Run `coracle upgrade finalize` on {release} first, or stop all nodes"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A start of 0.5.1 in cluster `c`, in which n2 is gone, n3 decommissioned and n4 pruned.
    fn start_after(last: &str) -> Start {
        use v1::NodeState::{Active, Decommissioned, Gone};
        let node = |(id, state): (u64, v1::NodeState)| v1::Node {
            id,
            state: state.into(),
            ..Default::default()
        };
        Start {
            own: Release::parse("0.5.1").unwrap(),
            last: Release::parse(last),
            clusters: BTreeSet::from(["c".to_owned()]),
            nodes: [(1, Active), (2, Gone), (3, Decommissioned), (5, Active)].map(node).to_vec(),
        }
    }

    fn answer(cluster: &str, node: u64, version: &str) -> Introduction {
        let node = KnownNode { node, version: version.to_owned(), ..Default::default() };
        Introduction { node, cluster_id: cluster.to_owned(), known: Vec::new() }
    }

    #[test]
    fn only_current_members_prevent_an_upgrade() {
        let upgrade = start_after("0.4.0");
        let mut heeded = vec![1, 2, 3, 4, 5, 6];
        heeded.retain(|node| upgrade.heeds(&answer("c", *node, "0.3.0")));
        assert_eq!(heeded, [1, 5, 6], "n6 joined after the map was stored");
        assert!(!upgrade.heeds(&answer("d", 1, "0.3.0")));
    }

    #[test]
    fn a_directory_below_the_floor_waits_until_no_earlier_release_runs() {
        let own = Release::parse("0.7.0").unwrap();
        let beside = |version, is_below| check(&answer("c", 1, version).node, own, is_below);
        let refused = beside("0.6.0", true).unwrap_err();
        assert!(refused.contains("`coracle upgrade finalize` on 0.6.0 first"), "{refused}");
        assert!(beside("0.5.0", true).unwrap_err().contains("Install 0.6 first"));
        assert_eq!((beside("0.6.0", false), beside("0.7.0", true)), (Ok(()), Ok(())));
    }

    #[test]
    fn only_a_later_version_prevents_a_restart() {
        for last in ["0.5.0", "0.5.1", "0.6.0"] {
            let restart = start_after(last);
            assert!(!restart.heeds(&answer("c", 1, "")), "{last}");
            assert!(restart.heeds(&answer("c", 1, "0.7.0")), "{last}");
        }
        assert!(start_after("").heeds(&answer("c", 1, "")), "a new node");
    }
}
