//! Admits nodes to the cluster.
//!
//! A node joins only the cluster that its seeds lead to, or after `coracle node add`. Nothing else
//! tells a replacement from a stranger at a reused address.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Node, NodeId};
use coracle_proto::{formats, peer, v1};
use coracle_server_base::release::Release;
use coracle_server_planner::decide::scale;
use coracle_server_planner::record_set::RecordsError;
use prost::Message;
use tokio::time::Instant;

use crate::agent::RECONCILE_INTERVAL;
use crate::api::Api;
use crate::interfaces::{CommandTarget, PROBE_TIMEOUT};
use crate::reply::{conflict, encode, try_again};

/// Wait for an added node to join. Shorter than the forwarding node's timeout.
const ADD_TIMEOUT: Duration = Duration::from_secs(3);

impl Api<'_> {
    /// Admits a node under a new id. A retry gets the same id.
    pub(super) async fn handle_join(&self, join: peer::Join) -> Result<Bytes, Fault> {
        let from = join.from.ok_or_else(|| try_again("join request has no sender"))?;
        if let Some(node) = self.address_holder(&from) {
            let why = format!(
                "n{node} runs at the peer address {}: unless it has just stopped, start this node \
                 with another --peer-advertise",
                from.peer_address
            );
            return Err(conflict(why));
        }
        let changed = self.records.change_all(|records| {
            let is_needed = scale::check_join(records, &from.region, join.slot);
            let (map, ids) = (&mut records.map, &mut records.ids);
            // The handshake may have preceded `coracle upgrade finalize`.
            let (newest, active) = (formats::from_wire(from.newest_version), map.active_version);
            if newest < active {
                return Err(format!(
                    "the cluster requires version {active}, but the joining node's program knows \
                     versions up to {newest}: upgrade it"
                ));
            }
            if map.nodes.iter().any(|node| node.join_nonce == from.start_count) {
                return Ok(false);
            }
            is_needed?;
            map.nodes.push(v1::Node {
                id: ids.next_node,
                address: from.address.clone(),
                peer_address: from.peer_address.clone(),
                zone: from.zone.clone(),
                region: from.region.clone(),
                state: v1::NodeState::Active.into(),
                version: Release::name_of_sender(&from.version),
                http_address: from.http_address.clone(),
                join_nonce: from.start_count,
                weight: 0,
            });
            let id = ids.next_node;
            ids.next_node += 1;
            scale::note_join(records, id, join.slot);
            Ok(true)
        });
        match changed.await {
            Ok(records) => {
                let entry = records.map.nodes.iter().find(|n| n.join_nonce == from.start_count);
                let adopt = peer::Adopt {
                    cluster_id: records.map.cluster_id.clone(),
                    node: entry.expect("just found or added").id,
                    hash_seed: records.map.hash_seed,
                    active_version: formats::from_wire(records.map.active_version),
                };
                encode(&adopt)
            }
            // The map is invalid if it has too many nodes.
            Err(RecordsError::Refused(why) | RecordsError::Invalid(why)) => Err(conflict(why)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the running node whose peer address a joining node claims.
    fn address_holder(&self, joining: &peer::KnownNode) -> Option<NodeId> {
        let holds = |node: &&Node| {
            node.peer_address == joining.peer_address
                && node.join_nonce != joining.start_count
                && self.nodes.commands.has_contact_with(node.id)
        };
        let map = self.controller.map.current()?;
        map.nodes().find(holds).map(|node| node.id)
    }

    /// Adds a node that was started without seed addresses. On an empty probe, it asks to
    /// join ([`crate::join_cluster`]).
    pub(super) async fn handle_add_node(
        &self,
        request: v1::AddNodeRequest,
    ) -> Result<Bytes, Fault> {
        let address = request.peer_address;
        let deadline = Instant::now() + self.controller.host.timing().stretch(ADD_TIMEOUT, 10);
        let (mut initial_ids, mut is_empty) = (None, true);
        loop {
            // While the node there has no cluster, a record with its address may be a dead member's.
            is_empty = is_empty && self.has_no_cluster(&address).await;
            let records = self.records.load().await?;
            let nodes = &records.map.nodes;
            let before: &BTreeSet<u64> =
                initial_ids.get_or_insert_with(|| nodes.iter().map(|node| node.id).collect());
            let has_joined = |node: &&v1::Node| {
                let has_left =
                    matches!(node.state(), v1::NodeState::Gone | v1::NodeState::Decommissioned);
                // The node may advertise a different address than the operator gave.
                !before.contains(&node.id)
                    || (node.peer_address == address && !has_left && !is_empty)
            };
            if let Some(node) = nodes.iter().filter(has_joined).max_by_key(|node| node.id) {
                self.publisher.publish(&records.map).await;
                return encode(&v1::AddNodeResponse { node: Some(node.clone()) });
            }
            let (target, probe) = (CommandTarget::Address(address.clone()), peer::Probe::default());
            let probed =
                self.nodes.commands.command(target, Kind::Probe(probe), PROBE_TIMEOUT).await;
            if Instant::now() >= deadline {
                let why = match probed {
                    Err(why) => format!("no node without a cluster answers at {address}: {why}"),
                    Ok(_) => format!("the node at {address} did not ask to join: see its log"),
                };
                return Err(conflict(why));
            }
            tokio::time::sleep(RECONCILE_INTERVAL).await;
        }
    }

    /// Returns whether a node without a cluster answers at `address`.
    async fn has_no_cluster(&self, address: &str) -> bool {
        let target = CommandTarget::Address(address.to_owned());
        let asked =
            self.nodes.commands.command(target, Kind::NodeStatus(Bytes::new()), PROBE_TIMEOUT);
        let done = asked.await.ok().filter(|done| done.error.is_empty());
        let status = done.and_then(|done| v1::NodeStatusResponse::decode(done.body).ok());
        status.is_some_and(|status| status.cluster_id.is_empty())
    }
}
