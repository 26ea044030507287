//! Makes pending fences effective, so that no request without them is applied any more.
//!
//! 1. Each node of the keyspaces' ring stores the map, and waits for the writes that it admitted
//!    under an older one.
//! 2. A version is fixed on all shards of that ring. A write that was proposed and then timed out
//!    is now either applied or lost for good.
//! 3. The fences are recorded as confirmed.
//!
//! Every step can be repeated, and the last one spares a retry the others.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{NodeId, RingId};
use coracle_proto::{peer, rings, v1};
use futures_util::future::join_all;
use prost::Message;

use super::checks::ring_of;
use super::state::RestoreControl;
use crate::agent::AWAIT_TIMEOUT;
use crate::members::silent_members;

/// Timeout of a probe, which needs no I/O. A node that misses it counts as silent.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl RestoreControl {
    /// Probes the reachable nodes, and returns those that responded. Runs on the controller.
    pub(crate) async fn responsive_nodes(&self) -> Result<BTreeSet<u64>, Fault> {
        let map = self.records.load().await?.map;
        let is_reachable = |node: &u64| self.nodes.commands.has_contact_with(NodeId(*node));
        let nodes: Vec<u64> = map.nodes.iter().map(|node| node.id).filter(is_reachable).collect();
        let probes = nodes.into_iter().map(|node| async move {
            let probe = Kind::CheckBucket(peer::CheckBucket::default());
            let result = self.nodes.ask(NodeId(node), probe, PROBE_TIMEOUT).await;
            result.ok().map(|()| node)
        });
        Ok(join_all(probes).await.into_iter().flatten().collect())
    }

    /// Confirms `fences`, which `map` has in one ring. `responsive` must have all its members if
    /// a keyspace was open. Later writes get versions above `version`.
    pub(super) async fn confirm_fences(
        &self,
        map: &v1::ShardMap,
        fences: &[peer::PendingFence],
        responsive: &BTreeSet<u64>,
        version: u64,
    ) -> Result<(), Fault> {
        let Some(first) = fences.first() else { return Ok(()) };
        self.drain_older_requests(map, ring_of(map, first.keyspace), responsive, version)
            .await
            .map_err(|why| {
                let message = format!("closing is recorded but not confirmed, so try again: {why}");
                Fault::new(Reason::OutcomeUnknown, message)
            })?;
        // A fence that has changed since has another epoch, and stays pending.
        let confirmed = self.records.change_restores(|_, restores| {
            restores.pending.retain(|pending| !fences.contains(pending));
            Ok(())
        });
        confirmed.await.map(drop)
    }

    /// Performs steps 1 and 2.
    pub(crate) async fn drain_older_requests(
        &self,
        map: &v1::ShardMap,
        ring: RingId,
        responsive: &BTreeSet<u64>,
        version: u64,
    ) -> Result<(), String> {
        let command = peer::AwaitMap { map: Bytes::from(map.encode_to_vec()) };
        if rings::has_several(map) {
            // The other nodes only forward the caller's next requests, and need not confirm.
            self.publisher.publish(map).await;
        }
        let mut waits = Vec::new();
        for &node in responsive.intersection(&rings::nodes(map, ring.0)) {
            let command = Kind::AwaitMap(command.clone());
            waits.push(async move {
                let done = self.nodes.ask(NodeId(node), command, AWAIT_TIMEOUT).await;
                done.map_err(|why| format!("n{node}: {why}"))
            });
        }
        join_all(waits).await.into_iter().collect::<Result<(), String>>()?;
        let fixing = self.started_data_plane()?.fix_version(ring, Vec::new(), version);
        fixing.await.map_err(|fault| fault.message)?;
        // Every leader has just answered. One that has returned meanwhile may have an old map.
        if !silent_members(map, ring, responsive).is_empty() {
            let now_responsive = self.responsive_nodes().await.map_err(|fault| fault.message)?;
            let concerned = rings::nodes(map, ring.0);
            if let Some(node) =
                now_responsive.difference(responsive).find(|it| concerned.contains(it))
            {
                return Err(format!("n{node} has just returned"));
            }
        }
        Ok(())
    }
}
