//! Sends the shard map to the nodes, and records the floor, formed shards and changed addresses
//! in it.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, rings, v1};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::controller::Controller;
use crate::forming::{FORMING_STALL_MAX, Forming};

/// Time after which a round records the shards that it has formed, and leaves the rest to the next.
/// The other rings wait for new maps meanwhile.
const FORMING_SLICE: Duration = Duration::from_secs(1);

impl Controller {
    /// Runs a round whenever the agent has read the local records.
    pub(crate) async fn distribute_map(&self) {
        let (mut sending, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        let mut forming = Forming::new(&self.nodes);
        loop {
            // A new subscription omits the records that were read during the last round.
            let mut local_records = self.nodes.local.local_records.subscribe();
            loop {
                tokio::select! {
                    biased;
                    () = self.ended.cancelled() => return,
                    Some(node) = sending.next(), if !sending.is_empty() => {
                        in_flight.remove(&node);
                    }
                    _ = local_records.changed() => break,
                }
            }
            let Some(records) = local_records.borrow().clone() else { continue };
            self.record_floor(&records.map).await;
            self.form_shards(&records.map, &mut forming).await;
            self.refresh_addresses(&records.map).await;
            // See `Agent::map_to_relay` for the danger of a map without a quorum.
            if self.term.is_confirmed(&self.host) {
                sending.extend(self.publisher.push_map(&records.map, &mut in_flight));
            }
        }
    }

    /// Creates the initial replicas of forming shards; see [`Forming`].
    pub(crate) async fn form_shards(&self, map: &v1::ShardMap, forming: &mut Forming<'_>) {
        let stall_max = self.host.timing().stretch(FORMING_STALL_MAX, 24);
        let (late, began) = (forming.late_rings(map, stall_max), Instant::now());
        let (mut complete, mut stalled) = (BTreeSet::new(), BTreeSet::new());
        let has_rings = rings::has_several(map);
        for shard in map.shards.iter().filter(|shard| shard.forming) {
            if has_rings {
                if !complete.is_empty() && began.elapsed() >= FORMING_SLICE {
                    break;
                }
                // A ring that is cut off must cost the others no timeouts.
                let nodes = shard.replicas.iter().map(|replica| replica.node);
                stalled
                    .extend(nodes.filter(|it| !self.nodes.commands.has_contact_with(NodeId(*it))));
            }
            match forming.form_shard(shard, late.contains(&shard.ring), &mut stalled).await {
                Ok(()) => drop(complete.insert(shard.id)),
                Err(why) => {
                    tracing::info!(shard = shard.id, why, "initial replicas not created yet")
                }
            }
        }
        if complete.is_empty() {
            return;
        }
        let formed = self.records.change(|map, _| {
            let mut changed = false;
            for shard in map.shards.iter_mut().filter(|shard| complete.contains(&shard.id)) {
                changed |= std::mem::replace(&mut shard.forming, false);
            }
            Ok(changed)
        });
        let formed = formed.await;
        self.note_round("record formed shards", &formed);
        if let Err(error) = formed {
            tracing::info!(%error, "failed to record formed shards");
        }
    }

    /// Records the new addresses, zones, regions and versions of nodes that restarted.
    async fn refresh_addresses(&self, map: &v1::ShardMap) {
        let peer = self.nodes.commands.known_nodes();
        let moved = |node: &v1::Node| {
            let peer = peer.iter().find(|peer| peer.node == node.id)?;
            // The file of peers has no regions, so an empty one may just be unknown.
            let region = if peer.region.is_empty() { &node.region } else { &peer.region };
            let same = peer.address == node.address
                && peer.peer_address == node.peer_address
                && peer.http_address == node.http_address
                && peer.zone == node.zone
                && *region == node.region
                && (peer.version.is_empty() || peer.version == node.version);
            (!same).then(|| peer::KnownNode { region: region.clone(), ..peer.clone() })
        };
        if map.nodes.iter().all(|node| moved(node).is_none()) {
            return;
        }
        let changed = self.records.change(|map, _| {
            let mut changed = false;
            for node in &mut map.nodes {
                if let Some(peer) = moved(node) {
                    node.address = peer.address;
                    node.peer_address = peer.peer_address;
                    node.http_address = peer.http_address;
                    node.zone = peer.zone;
                    node.region = peer.region;
                    if !peer.version.is_empty() {
                        node.version = peer.version;
                    }
                    changed = true;
                }
            }
            Ok(changed)
        });
        let changed = changed.await;
        self.note_round("record the nodes' addresses", &changed);
        if let Err(error) = changed {
            tracing::info!(%error, "failed to record node addresses");
        }
    }
}
