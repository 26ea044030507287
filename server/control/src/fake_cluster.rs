//! Surrounds a real controller on n1 with a host and scripted peers, for tests.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{formats, peer};
use coracle_raft::host::Host;
use coracle_raft::testing::host_options;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::faulty::FaultyFs;
use futures_util::future::BoxFuture;

use crate::interfaces::{CommandError, CommandTarget, IdentityStore, PeerCommands};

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
        formats::FIRST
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
