//! Lets a program that runs many commands, such as the console, give them all one cluster, one
//! client and one set of answers from the nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_client::admin::NodeActivity;
use coracle_client::{Client, ClusterMap, Error, NodeId};
use coracle_proto::v1;

use crate::context::Target;
use crate::failure::{Exit, Failure};

tokio::task_local! {
    static PINNED: Arc<Pinned>;
}

/// A cluster that commands use whatever their options and the contexts file say.
pub struct Pinned {
    /// The cluster.
    pub target: Target,
    /// Its client.
    pub client: Client,
    answers: Mutex<Answers>,
}

/// What commands use instead of asking the nodes. The program keeps it current.
#[derive(Default)]
pub struct Answers {
    /// The newest shard map, parsed and as it was sent, or why there is none.
    pub maps: Option<Result<(ClusterMap, v1::ShardMap), Error>>,
    /// The nodes that have answered or timed out.
    pub nodes: BTreeMap<NodeId, NodeAnswers>,
}

/// The latest answers of one node. `None` means that it gave none in time.
#[derive(Clone, Default)]
pub struct NodeAnswers {
    /// Its status.
    pub status: Option<Result<v1::NodeStatusResponse, Error>>,
    /// Its activity.
    pub activity: Option<Result<NodeActivity, Error>>,
    /// The activity before that one, for rates.
    pub earlier_activity: Option<NodeActivity>,
}

impl Pinned {
    /// Pins a cluster, with no answers yet.
    pub fn new(target: Target, client: Client) -> Arc<Pinned> {
        Arc::new(Pinned { target, client, answers: Mutex::default() })
    }

    /// Runs a command against this cluster.
    pub async fn run<F: Future>(self: Arc<Self>, command: F) -> F::Output {
        PINNED.scope(self, command).await
    }

    /// Returns the cluster of the calling command, if it runs in [`Pinned::run`].
    pub(crate) fn current() -> Option<Arc<Pinned>> {
        PINNED.try_with(Arc::clone).ok()
    }

    /// Locks the answers.
    pub fn answers(&self) -> MutexGuard<'_, Answers> {
        // Each answer is replaced as a whole, so a panic leaves none half written.
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Answers {
    /// Returns the shard map, parsed and as it was sent.
    pub fn maps(&self) -> Result<&(ClusterMap, v1::ShardMap), Failure> {
        match &self.maps {
            Some(Ok(maps)) => Ok(maps),
            Some(Err(error)) => Err(Failure::call("read the shard map", error)),
            None => Err(Failure::new(Exit::Unreachable, "no node has sent the shard map yet")
                .next("coracle doctor shows the cause")),
        }
    }
}
