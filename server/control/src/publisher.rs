//! Sends the shard map to the nodes, and tracks which map each has acknowledged. A node that takes
//! map deltas gets only what has changed since then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{MarkedMap, NodeId};
use coracle_proto::{rings, v1};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::observed::{ObservedState, has_majority};
use coracle_server_planner::record_set::RecordsError;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::interfaces::{COMMAND_TIMEOUT, CommandTarget, IdentityStore, PeerCommands};
use super::parts::ControlParts;
use super::records::Records;
use super::reply::try_again;

/// Timeout for publishing a change while a caller waits. A dead node fails immediately; a hung one
/// must not delay the caller for long.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);

/// One node's sender of the shard map. It outlasts a term, because the other meta voters relay.
pub(super) struct Publisher {
    records: Arc<Records>,
    map: Arc<MapCache>,
    commands: Arc<dyn PeerCommands>,
    identity_store: Arc<dyn IdentityStore>,
    /// The map that each node last acknowledged.
    acked_maps: Mutex<BTreeMap<u64, AckedMap>>,
}

/// The last map that a node acknowledged.
#[derive(Debug, Clone, Default)]
struct AckedMap {
    /// The node's start count at that time.
    start: u64,
    epoch: u64,
    /// Names by keyspace id.
    keyspaces: Arc<BTreeMap<u32, String>>,
}

impl Publisher {
    pub(super) fn new(parts: &ControlParts) -> Publisher {
        Publisher {
            records: parts.records.clone(),
            map: parts.map.clone(),
            commands: parts.commands.clone(),
            identity_store: parts.identity_store.clone(),
            acked_maps: Mutex::default(),
        }
    }

    /// Pushes the map to all reachable nodes, so that the caller's next request sees the change on
    /// any of them. Unreachable nodes get it when they return.
    pub(super) async fn publish(&self, map: &v1::ShardMap) {
        if let Err(error) = self.map.update_from_proto(map) {
            tracing::error!(%error, "recorded shard map is invalid");
        }
        self.broadcast_map(map, PUBLISH_TIMEOUT).await;
    }

    /// Sends the map to every node that lacks it.
    pub(super) async fn broadcast_map(&self, map: &v1::ShardMap, timeout: Duration) {
        futures_util::future::join_all(self.send_map(map, self.stale_nodes(map), timeout)).await;
    }

    /// Returns id and start count of the nodes that have not acknowledged this epoch since they
    /// started. A node may have lost a map that it received just before stopping.
    pub(super) fn stale_nodes(&self, map: &v1::ShardMap) -> Vec<(u64, u64)> {
        let local_id = self.identity_store.identity().map(|(_, node)| node.0);
        let peers = self.commands.known_nodes().into_iter();
        let starts: BTreeMap<u64, u64> = peers.map(|node| (node.node, node.start_count)).collect();
        let acked_maps = self.acked_maps.lock();
        let nodes = map.nodes.iter().map(|node| node.id).filter(|id| Some(*id) != local_id);
        let nodes = nodes.filter_map(|id| Some((id, *starts.get(&id)?)));
        let acked = |id: &u64| acked_maps.get(id).map(|acked| (acked.start, acked.epoch));
        nodes.filter(|(id, start)| acked(id) != Some((*start, map.epoch))).collect()
    }

    /// Sends the map to the nodes that lack it. At most one map is in flight per node, so that a
    /// distant or hung node gets no duplicates.
    pub(super) fn push_map<'a>(
        &'a self,
        map: &v1::ShardMap,
        in_flight: &mut BTreeSet<u64>,
    ) -> Vec<BoxFuture<'a, u64>> {
        let stale = self.stale_nodes(map).into_iter();
        let stale = stale.filter(|(node, _)| in_flight.insert(*node)).collect();
        self.send_map(map, stale, COMMAND_TIMEOUT)
    }

    /// Sends the map to `nodes`. Each future yields its node id, even on failure.
    fn send_map<'a>(
        &'a self,
        map: &v1::ShardMap,
        nodes: Vec<(u64, u64)>,
        timeout: Duration,
    ) -> Vec<BoxFuture<'a, u64>> {
        if nodes.is_empty() {
            return Vec::new();
        }
        let (epoch, bytes) = (map.epoch, Bytes::from(map.encode_to_vec()));
        let names = map.keyspaces.iter().map(|keyspace| (keyspace.id, keyspace.name.clone()));
        let keyspaces: Arc<BTreeMap<u32, String>> = Arc::new(names.collect());
        // The cache may be ahead of a map that a quorum has confirmed.
        let marked = self.map.marked().filter(|marked| marked.map().epoch().0 == epoch);
        let send_map = nodes.into_iter().map(|(id, start)| {
            let delta = marked.as_ref().and_then(|marked| self.delta_for(id, start, marked));
            let (keyspaces, whole) = (keyspaces.clone(), bytes.clone());
            let send = move |kind: Kind| {
                self.commands.command(CommandTarget::Node(NodeId(id)), kind, timeout)
            };
            let is_delta = delta.is_some();
            let call = send(delta.map_or_else(|| Kind::Map(whole.clone()), Kind::MapDelta));
            async move {
                let mut result = call.await;
                if is_delta && result.as_ref().is_ok_and(|done| !done.error.is_empty()) {
                    tracing::debug!(node = id, "the node refused a delta and gets the whole map");
                    result = send(Kind::Map(whole)).await;
                }
                if let Ok(done) = result
                    && done.error.is_empty()
                {
                    let sent = AckedMap { start, epoch, keyspaces };
                    let mut acked_maps = self.acked_maps.lock();
                    // An older map may still be in flight.
                    let acked = acked_maps.entry(id).or_default();
                    if (acked.start, acked.epoch) < (start, epoch) {
                        *acked = sent;
                    }
                }
                id
            }
            .boxed()
        });
        send_map.collect()
    }

    /// Returns the encoded delta from the map that the node has acknowledged since its start, or
    /// `None` if it needs the whole map.
    fn delta_for(&self, node: u64, start: u64, marked: &MarkedMap) -> Option<Bytes> {
        let acked = self.acked_maps.lock().get(&node).cloned();
        let acked = acked.filter(|acked| acked.start == start)?;
        Some(marked.since_epoch(acked.epoch)?.encode_to_vec().into())
    }

    /// Sends the map to the nodes that lack it, if a deletion is pending. The error is retryable.
    pub(super) async fn publish_deletions(&self) -> Result<(), RecordsError> {
        let map = self.records.load().await?.map;
        if map.keyspaces.iter().any(|keyspace| keyspace.revision == REVISION_DELETED) {
            self.broadcast_map(&map, PUBLISH_TIMEOUT).await;
        }
        Ok(())
    }

    /// Refuses a name while a node may still serve a deleted keyspace by it. That node would send
    /// writes for a new keyspace of that name to the deleted one, where they would be lost.
    pub(super) fn check_name_is_free(
        &self,
        map: &v1::ShardMap,
        name: &str,
        observed: &Mutex<ObservedState>,
    ) -> Result<(), Fault> {
        for (node, start) in self.stale_nodes(map) {
            let acked = self.acked_maps.lock().get(&node).cloned();
            let acked = acked.filter(|acked| acked.start == start).unwrap_or_default();
            let deleted = map.keyspaces.iter().filter(|it| it.revision == REVISION_DELETED);
            // A map that the node has not acknowledged may have given the id any name.
            for old in deleted.filter(|it| acked.keyspaces.get(&it.id).is_none_or(|it| it == name))
            {
                // A node that only others reach can still lead shards, and gets new maps late.
                if self.commands.has_contact_with(NodeId(node))
                    || observed.lock().may_have_contact(node, Instant::now())
                {
                    let why = format!("n{node} has not yet acknowledged a keyspace deletion");
                    return Err(try_again(why));
                }
                if rings::nodes(map, old.ring).contains(&node)
                    && self.may_serve_apart(map, old.ring)
                {
                    let why = format!(
                        "ring {} is out of reach, and may still serve a deleted keyspace, whose name \
                         may be {name}: repeat this once it is back or recovered; see coracle doctor",
                        rings::name(map, old.ring)
                    );
                    return Err(Fault::new(Reason::Conflict, why));
                }
            }
        }
        Ok(())
    }

    /// Returns whether a ring may be cut off, with the majority of a shard on the other side.
    fn may_serve_apart(&self, map: &v1::ShardMap, ring: u64) -> bool {
        let local_id = self.identity_store.identity().map(|(_, node)| node.0);
        let is_silent =
            |id: &u64| Some(*id) != local_id && !self.commands.has_contact_with(NodeId(*id));
        let silent = rings::nodes(map, ring).into_iter().filter(is_silent).collect();
        rings::has_several(map) && rings::shards(map, ring).any(|it| !has_majority(it, &silent))
    }
}

/// Applies an encoded map from the controller, and returns the body of the acknowledgement.
pub(super) fn receive_map(cache: &MapCache, bytes: Bytes) -> Result<Bytes, String> {
    let map = v1::ShardMap::decode(bytes).map_err(|error| error.to_string())?;
    cache.update_from_proto(&map).map_err(|error| error.to_string())?;
    Ok(Bytes::new())
}

/// Like [`receive_map`], for an encoded delta.
pub(super) fn receive_delta(cache: &MapCache, bytes: Bytes) -> Result<Bytes, String> {
    let delta = v1::MapDelta::decode(bytes).map_err(|error| error.to_string())?;
    cache.apply(&delta).map_err(|error| error.to_string())?;
    Ok(Bytes::new())
}
