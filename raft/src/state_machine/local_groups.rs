//! Gives a state machine access to the node's other groups, for splits and merges.
//!
//! A parent requests its child before writing the split's batch, and an absorbing group requests
//! its frozen neighbour. The host implements both. `Failpoint::SPLIT` and `Failpoint::MERGE` list
//! the steps.

use std::sync::{Arc, OnceLock, Weak};

use coracle_storage::state::ReplicaState;
use coracle_storage::{Error, ReplicaId};
use futures_util::future::BoxFuture;

use crate::apply::GroupState;
use crate::command::descriptor::Descriptor;
use crate::types::{ShardId, StoredMembership};

/// A request to create a split child's replica.
pub(crate) struct ChildSpec {
    /// The child's descriptor, including its shard id.
    pub(crate) descriptor: Descriptor,
    pub(crate) replica: ReplicaId,
    pub(crate) state: GroupState,
    /// The estimated size of its keys.
    pub(crate) arc_bytes: u64,
    pub(crate) membership: StoredMembership,
    /// The local parent replica, and its store before the split.
    pub(crate) parent: ReplicaId,
    pub(crate) store: ReplicaState,
}

/// Starts a child that already exists durably. Called after the parent's batch is written.
pub(crate) type StartChild = Box<dyn FnOnce() + Send>;

/// A local frozen replica, as the absorbing group reads it.
pub(crate) struct FrozenReplica {
    pub(crate) state: GroupState,
    pub(crate) store: ReplicaState,
}

/// Creates split children and finds merge neighbours.
pub(crate) trait LocalGroups: Send + Sync {
    /// Creates a child's replica; durable when it returns. Returns `None` if it already exists, was
    /// destroyed, or the node has another replica of its shard.
    fn create_child(
        self: Arc<Self>,
        spec: ChildSpec,
    ) -> BoxFuture<'static, Result<Option<StartChild>, Error>>;

    /// Waits until a local replica is frozen for `merge`. Fails if the replica is not running.
    fn wait_frozen(
        self: Arc<Self>,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> BoxFuture<'static, Result<FrozenReplica, Error>>;
}

/// A weak handle to the host, set before any group starts.
#[derive(Default)]
pub(crate) struct LocalGroupsRef {
    host: OnceLock<Weak<dyn LocalGroups>>,
}

impl LocalGroupsRef {
    pub(crate) fn set_host(&self, host: Weak<dyn LocalGroups>) {
        assert!(self.host.set(host).is_ok(), "a node has one host");
    }

    pub(crate) async fn create_child(&self, spec: ChildSpec) -> Result<Option<StartChild>, Error> {
        match self.host.get().and_then(Weak::upgrade) {
            Some(host) => host.create_child(spec).await,
            None => Err(Error::invalid("the node is stopping")),
        }
    }

    /// See [`LocalGroups::wait_frozen`].
    pub(crate) async fn wait_frozen(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> Result<FrozenReplica, Error> {
        match self.host.get().and_then(Weak::upgrade) {
            Some(host) => host.wait_frozen(shard, replica, merge).await,
            None => Err(Error::invalid("the node is stopping")),
        }
    }
}
