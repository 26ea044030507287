//! Tells a planned stop from a failure: a stopping node announces it, and its peers remember that
//! until it starts again. Only the diagnosis uses this.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{KnownNode, Stopping};
use coracle_raft::types::NodeId;
use coracle_server_control::{CommandTarget, PeerCommands};
use futures_util::future::join_all;
use parking_lot::Mutex;

/// Time for the peers to acknowledge the announcement. It allows for a distant peer, and is all
/// that a hung one adds to the stop.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(300);

/// Announces this node's stop. A peer that misses it reports the node as down sooner.
pub(super) async fn announce(commands: &dyn PeerCommands) {
    let (local, mut sent) = (commands.local_node().node, Vec::new());
    for peer in commands.known_nodes().iter().filter(|peer| peer.node != local) {
        let to = CommandTarget::Node(NodeId(peer.node));
        sent.push(commands.command(to, Kind::Stopping(Stopping {}), ANNOUNCE_TIMEOUT));
    }
    join_all(sent).await;
}

/// For each peer that announced its stop, its start count at that time.
#[derive(Default)]
pub(crate) struct PlannedStops(Mutex<BTreeMap<u64, u64>>);

impl PlannedStops {
    /// Records an announcement. Keeps only those of `peers`, which bounds their number.
    pub(super) fn record(&self, from: &KnownNode, peers: &[KnownNode]) {
        let mut stops = self.0.lock();
        let start_count = stops.entry(from.node).or_default();
        *start_count = from.start_count.max(*start_count);
        stops.retain(|node, _| peers.iter().any(|peer| peer.node == *node));
    }

    /// Returns whether the peer has announced its stop and not started since.
    pub(super) fn is_stopping(&self, peer: &KnownNode) -> bool {
        self.0.lock().get(&peer.node) == Some(&peer.start_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_holds_until_the_next_start() {
        let known = |node, start_count| KnownNode { node, start_count, ..Default::default() };
        let (stops, peers) = (PlannedStops::default(), [known(2, 5), known(3, 1)]);
        stops.record(&known(2, 5), &peers);
        stops.record(&known(2, 4), &peers);
        stops.record(&known(9, 1), &peers);
        assert!(stops.is_stopping(&known(2, 5)));
        for other in [known(2, 6), known(3, 1), known(9, 1)] {
            assert!(!stops.is_stopping(&other), "{other:?}");
        }
    }
}
