//! Implements the traits through which groups, router, control plane and services reach the
//! transport, the metrics and each other.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{self, KnownNode};
use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_raft::network::transport::{
    Address, Lane, LinkTest, ResponseFuture, SlowLink, Transport, TransportError,
};
use coracle_raft::observer::{self, Observer};
use coracle_raft::types::NodeId;
use coracle_server_base::metrics::{Metrics, ReadCounters, ReadServed, Stage, Stages};
use coracle_server_control::{CommandError, CommandTarget, ControlPlane, PeerCommands};
use coracle_server_diagnosis::ClaimAdvice;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::route::{ForwardError, Forwarder};
use coracle_storage::ReplicaId;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::context::NodeContext;
use super::entry_times::EntryTimes;
use super::gossip::Gossip;
use super::operator::replica_statuses;
use super::peer_fills::PeerFills;
use crate::rpc::admin::Operator;
use crate::rpc::cluster::Keyspaces;
use crate::transport::PeerTransport;

/// Transport that sends nothing until all groups are open. The node serves no requests before that,
/// so a replica elected earlier would be an unavailable leader.
pub(super) struct GatedTransport {
    pub(super) transport: PeerTransport,
    pub(super) all_open: Arc<AtomicBool>,
}

impl Transport for GatedTransport {
    fn ask(
        &self,
        to: Address,
        lane: Lane,
        request: Bytes,
        timeout: std::time::Duration,
    ) -> ResponseFuture {
        if self.all_open.load(Ordering::Acquire) {
            return self.transport.ask(to, lane, request, timeout);
        }
        let why = "this node is still starting".to_owned();
        Box::pin(std::future::ready(Err(TransportError::NotSent(why))))
    }

    fn lease_of(&self, node: NodeId) -> std::time::Duration {
        self.transport.lease_of(node)
    }

    fn widen(&self, window: usize) -> usize {
        self.transport.widen(window)
    }

    fn slow_links(&self) -> Vec<SlowLink> {
        self.transport.slow_links()
    }

    fn test_link(&self, test: LinkTest) -> BoxFuture<'static, Option<bool>> {
        self.transport.test_link(test)
    }
}

/// Observer that records group events as metrics, and for traces.
pub(super) struct GroupMetrics {
    pub(super) stages: Stages,
    pub(super) reads: ReadCounters,
    pub(super) entry_times: Arc<EntryTimes>,
    pub(super) metrics: Arc<Metrics>,
}

impl Observer for GroupMetrics {
    fn stage(&self, stage: observer::Stage, elapsed: std::time::Duration) {
        let stage = match stage {
            observer::Stage::Queue => Stage::Queue,
            observer::Stage::Propose => Stage::Propose,
            observer::Stage::Replicate => Stage::Replicate,
            observer::Stage::Apply => Stage::Apply,
        };
        self.stages.observe(stage, elapsed);
    }

    fn elected(&self) {
        self.metrics.raft_elections.inc();
    }

    fn deposed(&self) {
        self.metrics.raft_lost_leaderships.inc();
    }

    fn read_indexes(&self, path: observer::ReadPath, reads: usize) {
        let served = match path {
            observer::ReadPath::Lease => ReadServed::Lease,
            observer::ReadPath::Quorum => ReadServed::Heartbeats,
            observer::ReadPath::FromLeader => ReadServed::Asked,
            observer::ReadPath::Bounded => ReadServed::Bounded,
        };
        self.reads.count(served, reads as u64);
    }

    fn times_entries(&self) -> bool {
        self.entry_times.is_enabled()
    }

    fn entries(
        &self,
        replica: ReplicaId,
        work: observer::EntryWork,
        indexes: RangeInclusive<u64>,
        began: Instant,
    ) {
        self.entry_times.record(replica, work, indexes, began);
    }
}

/// Request forwarding over the transport.
pub(super) struct ForwardOverTransport(pub(super) PeerTransport, pub(super) Arc<Gossip>);

impl Forwarder for ForwardOverTransport {
    fn forward(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>> {
        self.0.forward(to, body, timeout).map(forwarded).boxed()
    }

    fn forward_wait(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>> {
        self.0.forward_wait(to, body, timeout).map(forwarded).boxed()
    }

    fn round_trip(&self, to: NodeId) -> Option<std::time::Duration> {
        self.1.round_trip(to)
    }
}

fn forwarded(response: Result<Bytes, TransportError>) -> Result<Bytes, ForwardError> {
    response.map_err(|error| match error {
        TransportError::NotSent(why) => ForwardError::NotSent(why),
        other => ForwardError::Lost(other.to_string()),
    })
}

/// Cluster commands over the transport.
pub(super) struct CommandsOverTransport(pub(super) PeerTransport, pub(super) Arc<Gossip>);

impl PeerCommands for CommandsOverTransport {
    fn command(
        &self,
        to: CommandTarget,
        command: Kind,
        timeout: std::time::Duration,
    ) -> BoxFuture<'static, Result<peer::CommandDone, CommandError>> {
        let target = match to {
            CommandTarget::Node(node) => crate::transport::Target::Node(node),
            CommandTarget::Address(address) => crate::transport::Target::Address(address),
        };
        let response = self.0.command(target, command, timeout);
        let done = |kind| match kind {
            Ok(Kind::Done(done)) => Ok(done),
            Ok(_) => {
                let why = "received a command instead of a response".to_owned();
                Err(CommandError { why, was_sent: true })
            }
            Err(error) => {
                let was_sent = !matches!(error, TransportError::NotSent(_));
                Err(CommandError { why: error.to_string(), was_sent })
            }
        };
        response.map(done).boxed()
    }

    fn local_node(&self) -> KnownNode {
        self.0.local_node()
    }

    fn known_nodes(&self) -> Vec<KnownNode> {
        let mut nodes = self.0.peers();
        let local = self.0.local_node();
        if local.node != 0 {
            nodes.push(local);
        }
        nodes
    }

    fn since_contact(&self, node: NodeId) -> Option<std::time::Duration> {
        if self.0.local_node().node == node.0 {
            return Some(std::time::Duration::ZERO);
        }
        self.0.since_contact(node)
    }

    fn round_trip(&self, node: NodeId) -> Option<std::time::Duration> {
        self.1.round_trip(node)
    }

    fn forget(&self, node: NodeId) {
        self.0.forget(node);
    }

    fn seed_members(&self) -> Vec<KnownNode> {
        self.0.chosen_targets()
    }

    fn met_members(&self) -> Vec<KnownNode> {
        self.0.join_targets()
    }

    fn claim_advice(&self) -> Option<String> {
        self.0.claim().map(|claim| ClaimAdvice::of(&claim).to_string())
    }

    fn unjoined_nodes(&self) -> Vec<KnownNode> {
        let mut unjoined = self.0.unjoined();
        let local = self.0.local_node();
        if local.node == 0 {
            unjoined.push(local);
        }
        unjoined
    }
}

/// Creates and changes keyspaces through the meta group's leader, and asks nodes for their replicas.
pub(super) struct ControllerKeyspaces(
    pub(super) Arc<ControlPlane>,
    pub(super) Arc<NodeContext>,
    pub(super) Arc<PeerFills>,
);

impl Keyspaces for ControllerKeyspaces {
    fn create(
        &self,
        request: v1::CreateKeyspaceRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let control = self.0.clone();
        let deadline = Instant::now() + ctx.remaining();
        async move { control.create_keyspace(request, deadline).await }.boxed()
    }

    fn update(
        &self,
        request: v1::UpdateKeyspaceRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let control = self.0.clone();
        let deadline = Instant::now() + ctx.remaining();
        async move { control.update_keyspace(request, deadline).await }.boxed()
    }

    fn delete(
        &self,
        request: v1::DeleteKeyspaceRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let control = self.0.clone();
        let deadline = Instant::now() + ctx.remaining();
        async move { control.delete_keyspace(request, deadline).await }.boxed()
    }

    fn create_index(
        &self,
        request: v1::CreateIndexRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Index, Fault>> {
        let control = self.0.clone();
        async move { control.create_index(request, ctx.deadline).await }.boxed()
    }

    fn drop_index(
        &self,
        request: v1::DropIndexRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Index, Fault>> {
        let control = self.0.clone();
        async move { control.drop_index(request, ctx.deadline).await }.boxed()
    }

    fn replicas_on(&self, node: NodeId) -> BoxFuture<'static, Arc<[v1::GroupStatus]>> {
        let (ctx, fills, called_at) = (self.1.clone(), self.2.clone(), Instant::now());
        async move {
            match ctx.member().filter(|member| member.identity.node == node) {
                Some(member) => Arc::from(replica_statuses(&member)),
                None => {
                    let fetch = async { ctx.status_of(node).await.ok().map(|it| it.groups) };
                    fills.get(node, called_at, fetch).await
                }
            }
        }
        .boxed()
    }
}
