//! Sends a command to the agent of a node, which may be this one.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, rings, v1};
use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;

use crate::agent::Agent;
use crate::interfaces::{
    COMMAND_TIMEOUT, CommandError, CommandTarget, IdentityStore, PeerCommands,
};
use crate::parts::ControlParts;
use crate::publisher::PUBLISH_TIMEOUT;
use crate::reply::refused;

/// Wait for a node to store a map and propose its settings.
const STORE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The agents of all nodes.
pub(crate) struct Nodes {
    /// This node's agent.
    pub(crate) local: Agent,
    /// Transport to the others.
    pub(crate) commands: Arc<dyn PeerCommands>,
    identity_store: Arc<dyn IdentityStore>,
    /// Rounds of upload updates since this node started, whichever controller sent them.
    pub(crate) upload_rounds: AtomicU64,
    /// Held while a superseded cluster's retirement is completed or taken back. It outlasts a term,
    /// because a request of an ended one can write again once this node is re-elected.
    pub(crate) retiring: tokio::sync::Mutex<()>,
}

impl Nodes {
    pub(crate) fn new(parts: &ControlParts, local: Agent) -> Nodes {
        let (commands, identity_store) = (parts.commands.clone(), parts.identity_store.clone());
        let retiring = tokio::sync::Mutex::new(());
        Nodes { local, commands, identity_store, upload_rounds: AtomicU64::new(0), retiring }
    }

    /// Sends a command and waits for the reply. `Err` is a transport failure, not the node's
    /// refusal.
    ///
    /// A timeout would cancel a local command half way, whereas a peer finishes it. So on this node
    /// it applies only to the commands that may hang.
    pub(crate) async fn send(
        &self,
        node: NodeId,
        command: Kind,
        within: Duration,
    ) -> Result<peer::CommandDone, CommandError> {
        if !self.identity_store.is_local(node) {
            return self.commands.command(CommandTarget::Node(node), command, within).await;
        }
        let why = match command {
            Kind::MarkVersion(_) => "its disk is slow",
            Kind::AwaitMap(_) => "it is still storing the shard map, or serving older writes",
            Kind::CheckBucket(_) | Kind::BackupCall(_) => "it does not answer",
            _ => return Ok(self.local.execute(command).await),
        };
        let within = self.local.host.timing().stretch(within, 2);
        let done = timeout(within, self.local.execute(command)).await;
        Ok(done.unwrap_or_else(|_| refused(why.to_owned())))
    }

    /// Sends a command and decodes the reply, which `()` ignores. The error is the node's refusal,
    /// or the failure of the transport.
    pub(crate) async fn ask<A: Message + Default>(
        &self,
        node: NodeId,
        command: Kind,
        within: Duration,
    ) -> Result<A, String> {
        let done = self.send(node, command, within).await?;
        if !done.error.is_empty() {
            return Err(done.error);
        }
        A::decode(done.body).map_err(|error| error.to_string())
    }

    /// Has a ring's reachable nodes store `map` and propose its keyspace settings, and waits a short
    /// time for that. Reconciliation makes up for any failure.
    pub(crate) async fn store_on_ring(&self, map: &v1::ShardMap, ring: u64) {
        let command = Kind::AwaitMap(peer::AwaitMap { map: map.encode_to_vec().into() });
        let nodes = rings::nodes(map, ring).into_iter().map(NodeId);
        let reachable = nodes.filter(|node| self.commands.has_contact_with(*node));
        join_all(reachable.map(|node| self.ask::<()>(node, command.clone(), STORE_TIMEOUT))).await;
    }

    /// Asks a node to create a replica.
    pub(crate) async fn send_create(
        &self,
        node: u64,
        create: peer::CreateReplica,
    ) -> Result<(), String> {
        self.ask(NodeId(node), Kind::Create(create), COMMAND_TIMEOUT).await
    }

    /// Asks a node to destroy a replica permanently.
    pub(crate) async fn send_destroy(
        &self,
        node: u64,
        destroy: peer::DestroyReplica,
    ) -> Result<(), String> {
        // On a slow disk the deletion continues in the background, so other shards need not wait.
        self.ask(NodeId(node), Kind::DestroyReplica(destroy), PUBLISH_TIMEOUT).await
    }

    /// Asks a node to transfer a shard's leadership.
    pub(crate) async fn send_transfer(
        &self,
        node: NodeId,
        transfer: peer::HandOver,
    ) -> Result<(), String> {
        self.ask(node, Kind::HandOver(transfer), COMMAND_TIMEOUT).await
    }

    /// Sends a membership command to a group's leader. The error carries a leader hint, if any.
    pub(crate) async fn call_leader(
        &self,
        node: NodeId,
        request: peer::ChangeMembers,
    ) -> Result<v1::GroupStatus, (String, Option<NodeId>)> {
        let reply = self.send(node, Kind::ChangeMembers(request), COMMAND_TIMEOUT).await;
        let reply = reply.map_err(|error| (error.why, None))?;
        if !reply.error.is_empty() {
            let hint = (reply.ask_node != 0).then_some(NodeId(reply.ask_node));
            return Err((reply.error, hint));
        }
        v1::GroupStatus::decode(reply.body).map_err(|error| (error.to_string(), None))
    }

    /// Fetches a replica's status. Returns `None` if its node is starting or times out.
    pub(crate) async fn probe(
        &self,
        shard: u64,
        replica: v1::Replica,
        within: Duration,
    ) -> Option<v1::GroupStatus> {
        let probe = Kind::Probe(peer::Probe { shard, replica: replica.id, ..Default::default() });
        let status: v1::GroupStatus = self.ask(NodeId(replica.node), probe, within).await.ok()?;
        (status.replica == replica.id).then_some(status)
    }
}

pub(crate) fn create_command(
    shard: &v1::Shard,
    replica: &v1::Replica,
    initialize: bool,
) -> peer::CreateReplica {
    peer::CreateReplica {
        shard: shard.id,
        replica: replica.id,
        descriptor: shard.encode_to_vec().into(),
        initialize,
    }
}
