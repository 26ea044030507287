//! Surrounds a real controller on n1 with a host and scripted peers, for tests.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::{META_SHARD, NodeId};
use coracle_proto::{formats, peer, v1};
use coracle_raft::host::Host;
use coracle_raft::testing::host_options;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::faulty::FaultyFs;
use futures_util::future::{BoxFuture, join};
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::controller::Controller;
use crate::interfaces::{CommandError, CommandTarget, IdentityStore, PeerCommands};
use crate::nodes::create_command;
use crate::plane::ControlPlane;

/// The result of a command.
pub(crate) type Answered = Result<peer::CommandDone, CommandError>;

/// The behaviour of the other nodes. Whatever has it serves as [`PeerCommands`].
pub(crate) trait ScriptedPeers: Send + Sync + 'static {
    /// The number of nodes, including n1.
    const NODES: u64 = 4;

    /// Runs a command on a node. An error that `was_sent` arrives after the command's timeout.
    fn answer(&self, node: u64, command: Kind) -> Answered;

    /// Returns the time since the last contact with a node.
    fn silence(&self, _node: u64) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

impl<T: ScriptedPeers> PeerCommands for T {
    fn command(
        &self,
        to: CommandTarget,
        command: Kind,
        timeout: Duration,
    ) -> BoxFuture<'static, Answered> {
        let CommandTarget::Node(NodeId(node)) = to else { panic!("{to:?} is not a member") };
        let answer = self.answer(node, command);
        Box::pin(async move {
            if answer.as_ref().is_err_and(|error| error.was_sent) {
                tokio::time::sleep(timeout).await;
            }
            answer
        })
    }

    fn local_node(&self) -> peer::KnownNode {
        known_node(1)
    }

    fn known_nodes(&self) -> Vec<peer::KnownNode> {
        (1..=T::NODES).map(known_node).collect()
    }

    fn since_contact(&self, node: NodeId) -> Option<Duration> {
        self.silence(node.0)
    }

    fn forget(&self, _: NodeId) {}

    fn unjoined_nodes(&self) -> Vec<peer::KnownNode> {
        Vec::new()
    }

    fn seed_members(&self) -> Vec<peer::KnownNode> {
        Vec::new()
    }
}

pub(crate) fn known_node(node: u64) -> peer::KnownNode {
    peer::KnownNode { node, start_count: 1, ..Default::default() }
}

/// The control plane of n1, and the controller of its only term.
pub(crate) struct Leader {
    pub(crate) plane: ControlPlane,
    controller: Arc<Controller>,
}

impl Leader {
    /// Wraps the control plane of a node that leads the meta group.
    pub(crate) fn new(plane: ControlPlane) -> Leader {
        Leader { controller: plane.controller().expect("n1 leads"), plane }
    }

    /// Creates the meta group, whose only voter is on n1, and records the first map.
    pub(crate) async fn elect(plane: ControlPlane, map: &v1::ShardMap) -> Leader {
        let agent = &plane.nodes.local;
        let create = create_command(&map.shards[0], &map.shards[0].replicas[0], true);
        agent.create_replica(create).await.expect("a new replica");
        let elected = async {
            // The leader writes the descriptor first, and refuses the map until then.
            while plane.host.group(META_SHARD).and_then(|meta| meta.descriptor()).is_none() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(30), elected).await.expect("a sole voter elects itself");
        agent.handle_first_map(map.encode_to_vec().into()).await.expect("the first map");
        Leader::new(plane)
    }

    /// Runs all loops of the node.
    pub(crate) async fn run(&self) {
        let stop = CancellationToken::new();
        join(self.plane.run_agent(stop.clone()), self.plane.run_supervisor(stop)).await;
    }
}

impl std::ops::Deref for Leader {
    type Target = Controller;

    fn deref(&self) -> &Controller {
        &self.controller
    }
}

/// Starts a host without replicas on an empty disk.
pub(crate) async fn start_host(exec: Arc<dyn Exec>) -> Arc<Host> {
    let (options, recovery) = host_options(Arc::new(FaultyFs::new(1)), exec, Path::new("/"));
    let host = Host::new(options);
    host.open_all(&recovery).await.expect("nothing to open");
    host
}

/// The identity of n1 in cluster `c`. It stores nothing.
pub(crate) struct FirstNode;

impl IdentityStore for FirstNode {
    fn identity(&self) -> Option<(String, NodeId)> {
        Some(("c".to_owned(), NodeId(1)))
    }

    fn adopt(&self, _: &peer::Adopt) -> Result<(), String> {
        Ok(())
    }

    fn marked_version(&self) -> u32 {
        formats::FLOOR
    }

    fn mark_version(&self, _: u32) -> Result<(), String> {
        Ok(())
    }

    fn plan(&self) -> Option<Bytes> {
        None
    }

    fn store_plan(&self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn drop_plan(&self) {}
}
