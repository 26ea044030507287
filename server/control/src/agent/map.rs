//! Keeps this node's shard map current, and relays it to nodes that the controller does not reach.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, NodeId, RingId, ShardMapError};
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tokio::time::{Instant, timeout};

use crate::agent::{Agent, RECONCILE_INTERVAL};
use crate::keyspace_settings::adopt_settings;
use crate::leadership::Term;

/// Interval at which the other meta voters relay the map. Long, because most nodes have it already.
const RELAY_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for confirming the map to relay. Short, because the loop waits for it.
const RELAY_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Wait for a node to store the map and finish its older writes. Nearly all take milliseconds;
/// for the others, the caller retries.
pub(crate) const AWAIT_TIMEOUT: Duration = Duration::from_secs(3);

impl Agent {
    /// Refreshes the cached map from the local meta replica, and passes the records on to the
    /// controller. On the other meta voters, it relays the map.
    pub(crate) async fn follow_map(&self) {
        let (mut sending, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        let (mut relayed_at, mut merged) = (Instant::now(), None);
        loop {
            let mut pause = std::pin::pin!(self.host.next_round(RECONCILE_INTERVAL));
            loop {
                tokio::select! {
                    () = &mut pause => break,
                    Some(node) = sending.next(), if !sending.is_empty() => {
                        in_flight.remove(&node);
                    }
                }
            }
            // First, while the map still names a leader that has just been deposed.
            self.note_silences();
            self.learn_leaders();
            self.rank_successors();
            self.forget_pruned();
            if relayed_at.elapsed() >= RELAY_INTERVAL {
                relayed_at = Instant::now();
                if let Some(map) = self.map_to_relay().await {
                    sending.extend(self.publisher.push_map(&map, &mut in_flight));
                }
            }
            let Some(records) = self.records.load_local().await else {
                continue;
            };
            let cached = self.cache_recorded_map(&records, &mut merged);
            self.rounds.record("use the recorded shard map", &cached);
            match cached {
                Ok(()) => drop(self.local_records.send_replace(Some(records))),
                Err(error) => tracing::error!(%error, "recorded shard map is invalid"),
            }
        }
    }

    /// Merges the recorded map into the cache. Validating a large one takes milliseconds, so that
    /// is skipped while the records' version and the cache's change are those in `merged`. Equal
    /// epochs would not suffice: after a recovery, the cache can have another map under the same.
    pub(crate) fn cache_recorded_map(
        &self,
        records: &RecordSet,
        merged: &mut Option<(u64, u64)>,
    ) -> Result<(), ShardMapError> {
        let state = self.map.marked().map(|marked| (records.version, marked.change()));
        if state.is_none() || state != *merged {
            self.map.update_from_proto(&records.map)?;
            *merged = state;
        }
        Ok(())
    }

    /// Returns the map on a meta voter other than the controller, if some node may lack it. A node
    /// that is cut off from the controller alone still leads shards, and gets new maps only so.
    ///
    /// Relays nothing without a meta quorum. Most nodes may have been rolled back, and a newer map
    /// would make them destroy the last copies of replicas that it omits.
    pub(crate) async fn map_to_relay(&self) -> Option<v1::ShardMap> {
        let (map, (_, local_id)) = (self.map.current()?, self.identity_store.identity()?);
        let votes = map.meta().voters().any(|voter| voter.node == local_id);
        let leads = Term::led_by(&self.host).is_some();
        if !votes || leads || self.publisher.stale_nodes(&map.to_proto()).is_empty() {
            return None;
        }
        let within = self.host.timing().stretch(RELAY_READ_TIMEOUT, 3);
        let confirmed = self.records.load_confirmed(Instant::now() + within).await;
        confirmed.map(|records| records.map)
    }

    /// Disconnects the nodes that were pruned from the map.
    fn forget_pruned(&self) {
        let Some(map) = self.map.current() else { return };
        let nodes: BTreeSet<u64> = map.nodes().map(|node| node.id.0).collect();
        let local_id = self.commands.local_node().node;
        for node in pruned_nodes(&nodes, &self.commands.known_nodes())
            .into_iter()
            .filter(|it| *it != local_id)
        {
            tracing::info!(node, "forgetting a node that was removed from the cluster");
            self.commands.forget(NodeId(node));
        }
    }

    fn learn_leaders(&self) {
        for group in self.host.groups() {
            let status = group.brief_status();
            if let Some(leader) = status.leader {
                self.map.observe_leader(group.shard(), status.term, leader);
            }
        }
    }

    /// Records the first map of a new cluster, if this node leads the meta group.
    pub(crate) async fn handle_first_map(&self, bytes: Bytes) -> Result<(), RecordsError> {
        let map = v1::ShardMap::decode(bytes)
            .map_err(|error| RecordsError::Refused(format!("not a shard map: {error}")))?;
        let next = |ids: &mut dyn Iterator<Item = u64>| ids.max().unwrap_or(0) + 1;
        let ids = peer::IdCounters {
            next_node: next(&mut map.nodes.iter().map(|node| node.id)),
            next_replica: next(
                &mut map.shards.iter().flat_map(|s| s.replicas.iter().map(|replica| replica.id)),
            ),
            next_shard: next(&mut map.shards.iter().map(|shard| shard.id)),
            next_keyspace: DEFAULT_KEYSPACE.0 + 1,
        };
        self.records.write_first(map, ids, self.first_policy()).await
    }

    /// Applies and stores a map on this node, and waits for the writes that it admitted earlier.
    pub(super) async fn handle_await_map(&self, command: peer::AwaitMap) -> Result<(), String> {
        let map = v1::ShardMap::decode(command.map).map_err(|error| error.to_string())?;
        self.map.update_from_proto(&map).map_err(|error| error.to_string())?;
        let data_plane = self.data_plane().map_err(|fault| fault.message)?;
        let (stored, finished, ()) = futures_util::future::join3(
            timeout(AWAIT_TIMEOUT, data_plane.store_map()),
            timeout(AWAIT_TIMEOUT, data_plane.await_older_requests()),
            adopt_settings(&self.host, &self.map),
        )
        .await;
        stored.map_err(|_| "it is still storing the shard map".to_owned())??;
        finished.map_err(|_| "it is still serving older writes".to_owned())
    }

    /// Applies the controller's map, and updates the holds of a ring's shards that this node leads.
    pub(super) async fn renew_holds(&self, map: Bytes, ring: u64) -> Result<(), Fault> {
        let invalid = |why: String| Fault::new(Reason::Internal, format!("not a shard map: {why}"));
        let map = v1::ShardMap::decode(map).map_err(|error| invalid(error.to_string()))?;
        self.map.update_from_proto(&map).map_err(|error| invalid(error.to_string()))?;
        self.feed()?.renew_holds(RingId(ring)).await
    }
}

/// Returns the known nodes that were pruned. Ids increase, so a missing id below the map's highest
/// cannot be a new node.
fn pruned_nodes(map: &BTreeSet<u64>, peer: &[peer::KnownNode]) -> Vec<u64> {
    let last = map.last().copied().unwrap_or(0);
    let peer = peer.iter().map(|peer| peer.node);
    peer.filter(|node| *node != 0 && *node < last && !map.contains(node)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruned_nodes_are_found_among_known_nodes() {
        let peers = [1, 2, 9, 0, 4].map(|node| peer::KnownNode { node, ..Default::default() });
        // n4 was pruned, n9 has just joined, and this node has never contacted most others.
        let map = BTreeSet::from([1, 2, 3, 5, 6, 7, 8]);
        assert_eq!(pruned_nodes(&map, &peers), [4]);
    }
}
