//! Evaluates the node's health for both HTTP and gRPC.
//!
//! *Liveness* fails if a restart would help. *Readiness* says whether to send requests to this
//! node. *Strict* readiness also says whether another node may stop.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::{NodeId, NodeState, Ring, Shard, ShardMap};
use coracle_proto::v1::{AccessMode, Role};
use coracle_server_diagnosis::{ClaimAdvice, stop_obstacle};
use coracle_server_security::access::{Caller, Need};
use coracle_server_security::tls::Channel;
use futures_util::future::BoxFuture;

use super::catch_up::CATCH_UP_MAX;
use super::context::{NodeContext, NodeParts};
use super::own_rings::own_rings;
use super::{gauges, memory};
use crate::rpc::health::{Health, HealthStatus};
use crate::rpc::http::{Check, Probe};
use crate::transport::Reach;

/// Update interval of the gRPC health service. HTTP evaluates on each request.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a node searches for a cluster before it assumes a new one. Seeds in an existing cluster
/// answer within a second.
const DISCOVERY_TIME: Duration = Duration::from_secs(5);

/// Message for a node that was declared gone and then restarted with its old data.
const GONE_MESSAGE: &str = "this node was given up (coracle node gone), and gets no replicas: stop it, and start it with an empty data directory";

/// Message for a node that [`is_cut_off`].
const CUT_OFF_MESSAGE: &str =
    "reaches no shard's quorum, and the other nodes may serve without it: coracle doctor";

/// Health probe of a node.
pub(crate) struct NodeHealth(pub(crate) Arc<NodeContext>);

impl NodeHealth {
    /// Keeps gRPC's health service up to date, until the node ends.
    pub(crate) async fn publish(&self, health: Health) {
        let draining = &self.0.draining;
        let (mut published, mut warned) = (None, false);
        loop {
            if !warned && self.is_gone() {
                tracing::warn!("{GONE_MESSAGE}");
                warned = true;
            }
            let status = HealthStatus {
                alive: self.live().is_ok(),
                ready: self.ready().iter().all(|check| check.ok),
                stopping: draining.is_cancelled(),
            };
            if published.replace(status) != Some(status) {
                health.set(status).await;
            }
            tokio::select! {
                () = self.0.stop.cancelled() => return,
                () = draining.cancelled(), if !status.stopping => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns whether the shard map lists this running node as gone.
    fn is_gone(&self) -> bool {
        let (identity, map) = (self.0.data_dir.node_identity(), self.0.map.current());
        let node = identity.and_then(|identity| Some(map.as_ref()?.node(identity.node)?.state));
        node == Some(NodeState::Gone)
    }

    /// Returns a failed check if the node [`is_cut_off`].
    fn cut_off_check(&self) -> Option<Check> {
        let (local, map) = (self.0.member()?.identity.node, self.0.map.current()?);
        is_cut_off(&map, local, |node| self.0.transport.reach(node)).then(|| Check {
            name: "connected",
            ok: false,
            detail: CUT_OFF_MESSAGE.to_owned(),
        })
    }

    /// Checks that the node is in a cluster or exempt from that; see [`JoinState::is_ready`].
    fn join_check(&self) -> Check {
        let ctx = &self.0;
        let cluster = ctx.data_dir.node_identity().map(|identity| identity.cluster_id);
        let claim = ctx.claim();
        let state = match (&cluster, ctx.member(), &claim) {
            (_, Some(_), _) => JoinState::Member,
            (Some(_), ..) if ctx.unverified_log.lock().is_some() => JoinState::Copied,
            (Some(_), ..) => JoinState::Opening,
            (.., Some(claim)) if claim.is_joining => JoinState::Joining,
            (.., Some(_)) => JoinState::Dialled,
            _ => JoinState::Alone { has_seeds: !ctx.parts.config.cluster.join.is_empty() },
        };
        let ok = state.is_ready(ctx.started_at.elapsed()) && !ctx.awaits_auto_init();
        let detail = match state {
            JoinState::Member | JoinState::Opening => cluster.unwrap_or_default(),
            JoinState::Copied => {
                "its data directory is a copy: waiting for other nodes to verify it".to_owned()
            }
            JoinState::Joining | JoinState::Dialled => {
                claim.map(|claim| ClaimAdvice::of(&claim).to_string()).unwrap_or_default()
            }
            JoinState::Alone { .. } if ok => "there is no cluster yet: coracle init".to_owned(),
            JoinState::Alone { .. } => "searching for a cluster".to_owned(),
        };
        Check { name: "joined", ok, detail }
    }
}

/// Returns whether `local` reaches the quorum of no shard of its own rings, while the nodes that it
/// has lost may have one. Clients are then better off elsewhere.
///
/// Nodes that are down form no quorum. So the nodes of a cluster that is starting, or whose other
/// processes have ended, stay ready, and a StatefulSet goes on to start the rest. A node with only
/// read replicas stays ready too, for its `any` reads.
fn is_cut_off(map: &ShardMap, local: NodeId, reach: impl Fn(NodeId) -> Reach) -> bool {
    let rings = own_rings(map, local);
    let shards = || rings.iter().copied().flat_map(Ring::shards);
    let reach = |node| if node == local { Reach::Reached } else { reach(node) };
    let has_quorum = |shard: &Shard, of: Reach| {
        shard.voters().filter(|voter| reach(voter.node) == of).count() * 2 > shard.voters().count()
    };
    let reads_alone = || {
        shards().flat_map(|shard| &shard.replicas).any(|replica| replica.node == local)
            && !shards().flat_map(Shard::voters).any(|voter| voter.node == local)
    };
    !shards().any(|shard| has_quorum(shard, Reach::Reached))
        && shards().any(|shard| has_quorum(shard, Reach::Lost))
        && !reads_alone()
}

/// Progress of a node towards cluster membership.
#[derive(Clone, Copy, Debug)]
enum JoinState {
    /// An active member.
    Member,
    /// Opening its log and replicas, which needs no other node.
    Opening,
    /// Waiting for peers to verify its copied data directory.
    Copied,
    /// Has found a cluster and is asking to join.
    Joining,
    /// Is dialled by a cluster that it joins only after `coracle node add`.
    Dialled,
    /// Has found no cluster.
    Alone { has_seeds: bool },
}

impl JoinState {
    /// Returns whether the node is ready: it may get requests, and the next node may start.
    ///
    /// A StatefulSet starts the next pod only when the previous one is ready, and `init` needs all
    /// pods. So a node is ready while no cluster exists; no other node could serve either. If a
    /// cluster exists, a new node is ready once it has joined, or after [`CATCH_UP_MAX`], since it
    /// may be waiting for pods that start after it.
    fn is_ready(self, uptime: Duration) -> bool {
        match self {
            JoinState::Member => true,
            JoinState::Opening | JoinState::Dialled => false,
            JoinState::Copied | JoinState::Joining => uptime > CATCH_UP_MAX,
            JoinState::Alone { has_seeds } => !has_seeds || uptime > DISCOVERY_TIME,
        }
    }
}

impl Probe for NodeHealth {
    fn live(&self) -> Result<(), String> {
        match self.0.member() {
            // A restart does not help a log that is waiting for free space.
            Some(member) if !member.host.healthy() && !member.log.stats().waits_for_space => {
                Err("the log's disk has not finished a sync for a second".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn ready(&self) -> Vec<Check> {
        let member = self.0.member();
        let remaining = member.as_ref().map_or(0, |member| member.catch_up.remaining());
        let obstacle = match (self.0.draining.is_cancelled(), self.0.map.is_held()) {
            (true, _) => Some("stopping"),
            (false, true) => Some("checking whether another cluster has taken over"),
            (false, false) => None,
        };
        let gone = Check { name: "given up", ok: false, detail: GONE_MESSAGE.to_owned() };
        let gone = self.is_gone().then_some(gone);
        let checks = [
            self.join_check(),
            Check {
                name: "caught up",
                ok: remaining == 0,
                detail: match remaining {
                    0 => "yes".to_owned(),
                    remaining => {
                        format!("{remaining} replicas are catching up or cannot be elected yet")
                    }
                },
            },
            // A full disk never fails readiness: reads and the deletes that free space must
            // continue, and in a balanced cluster all disks fill up together.
            Check {
                name: "disk",
                ok: true,
                detail: match self.0.gossip.disk_full() {
                    true => "under its reserve: serving only reads and deletes",
                    false => "enough free space",
                }
                .to_owned(),
            },
            Check {
                name: "serving",
                ok: obstacle.is_none(),
                detail: obstacle.unwrap_or("yes").to_owned(),
            },
        ];
        checks.into_iter().chain(gone).chain(self.cut_off_check()).collect()
    }

    fn strict(&self) -> Check {
        let ctx = &self.0;
        let obstacle = match ctx.member().map(|member| member.catch_up.behind()) {
            Some(behind) => stop_obstacle(&ctx.local_snapshot(), behind),
            // An empty node that reaches nobody may stand in for a voter that has lost its disk.
            None => Some("not yet a member of a cluster".to_owned()),
        };
        let ok = obstacle.is_none();
        Check { name: "strict", ok, detail: obstacle.unwrap_or_else(|| "yes".to_owned()) }
    }

    fn primary(&self) -> Check {
        let map = self.0.member().and_then(|member| member.router.map().current());
        let obstacle = match map {
            Some(map) => map.check_primary().err().map(|fault| fault.message),
            None => Some("the node has no shard map yet".to_owned()),
        };
        let ok = obstacle.is_none();
        Check { name: "primary", ok, detail: obstacle.unwrap_or_else(|| "yes".to_owned()) }
    }

    fn scale(&self, default_nodes: u32) -> BoxFuture<'_, Result<(u32, u32), String>> {
        Box::pin(async move {
            let member = self.0.member().ok_or("the node is not yet a member of a cluster")?;
            let scale = member.control.own_scale(default_nodes).await?;
            Ok::<_, String>((scale.wanted, scale.target))
        })
    }

    fn metrics(&self) -> String {
        let NodeParts { fs, engines, .. } = &self.0.parts;
        gauges::collect_process(&self.0.metrics, &**fs, &self.0.parts.config.node);
        gauges::collect_waits(&self.0.metrics, engines.write_waits());
        self.0.access.collect_metrics();
        if let Some(member) = self.0.member() {
            let (clocks, space) = (&self.0.gossip.clocks, self.0.gossip.space());
            gauges::collect(&self.0.metrics, &member, clocks, space);
            let round_trip = |peer| self.0.gossip.round_trip(peer);
            gauges::collect_links(&self.0.metrics, &self.0.transport.status(), round_trip);
            let (_, requests) = member.router.admission().in_flight();
            memory::observe(&self.0.metrics, &member.log, &**engines, requests);
        }
        self.0.metrics.render()
    }

    fn shows_names(&self, channel: Channel, header: Option<&[u8]>) -> bool {
        let access = &self.0.access;
        if !access.protection().requires_tls() && access.mode() != AccessMode::Enforced {
            return true;
        }
        // Without a header, each scrape would count as a refusal.
        let rights = || Caller::new(access, "Metrics", channel, header)?.rights();
        header.is_some()
            && rights().is_ok_and(|rights| rights.passes(&Need::cluster(Role::Monitor)))
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;
    use crate::node::own_rings::tests::two_rings;

    #[test]
    fn node_is_cut_off_only_if_the_others_may_serve_without_it() {
        use Reach::{Down, Lost, Reached};
        // Nodes 1 to 3 vote, node 4 has a read replica, and node 5 has nothing.
        let shard = |id| {
            let replica = |node| {
                let role = if node < 4 { v1::ReplicaRole::Voter } else { v1::ReplicaRole::Learner };
                v1::Replica { id: id * 10 + node, node, role: role.into(), ..Default::default() }
            };
            v1::Shard {
                id,
                epoch: 1,
                replicas: (1..=4).map(replica).collect(),
                ..Default::default()
            }
        };
        let shards = vec![shard(0), shard(1)];
        let map = v1::ShardMap { cluster_id: "c".to_owned(), shards, ..Default::default() };
        let map = ShardMap::from_proto(&map).unwrap();
        for (local, voters, expected) in [
            (1, [Reached, Lost, Lost], true),
            (1, [Reached, Reached, Lost], false),
            (1, [Reached, Down, Lost], false),
            (1, [Reached, Down, Down], false),
            (4, [Lost; 3], false),
            (5, [Reached, Lost, Lost], true),
            (5, [Down; 3], false),
        ] {
            let found = is_cut_off(&map, NodeId(local), |node| voters[node.0 as usize - 1]);
            assert_eq!(found, expected, "n{local}: {voters:?}");
        }
    }

    #[test]
    fn only_its_own_ring_decides_whether_a_node_is_cut_off() {
        let is_cut_off = |local, lost: &[u64], others| {
            let reach = |node: NodeId| if lost.contains(&node.0) { Reach::Lost } else { others };
            is_cut_off(&two_rings(), NodeId(local), reach)
        };
        assert!(!is_cut_off(4, &[1, 2, 3], Reach::Reached));
        assert!(!is_cut_off(4, &[1, 2, 3], Reach::Down), "its ring starts during a cut");
        assert!(is_cut_off(4, &[5, 6], Reach::Reached));
    }

    #[test]
    fn node_that_waits_for_later_nodes_eventually_reports_ready() {
        let ready = |state: JoinState| {
            [1, 10, 31].map(|uptime| state.is_ready(Duration::from_secs(uptime)))
        };
        // All nodes were copied, or this node lost its disk and too few others are running to admit
        // it.
        assert_eq!(ready(JoinState::Copied), [false, false, true]);
        assert_eq!(ready(JoinState::Joining), [false, false, true]);
        assert_eq!(ready(JoinState::Opening), [false; 3], "needs no other node");
        assert_eq!(ready(JoinState::Dialled), [false; 3], "no later node helps");
        assert_eq!(ready(JoinState::Alone { has_seeds: true }), [false, true, true]);
        assert_eq!(ready(JoinState::Alone { has_seeds: false }), [true; 3]);
        assert_eq!(ready(JoinState::Member), [true; 3]);
    }
}
