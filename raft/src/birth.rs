//! Gives a state machine access to the node's other groups, for splits and merges.
//!
//! A parent requests its child before writing the split's batch, and an absorbing group requests
//! its frozen neighbour. The host implements both. `Point::SPLIT` and `Point::MERGE` list the
//! steps.

use std::sync::{Arc, OnceLock, Weak};

use coracle_storage::state::ReplicaState;
use coracle_storage::{Error, ReplicaId};
use futures_util::future::BoxFuture;

use crate::apply::GroupState;
use crate::descriptor::Descriptor;
use crate::types::{ShardId, StoredMembership};

/// A request to create a split child's replica.
pub(crate) struct Birth {
    /// The child's descriptor, including its shard id.
    pub(crate) descriptor: Descriptor,
    pub(crate) replica: ReplicaId,
    pub(crate) state: GroupState,
    pub(crate) membership: StoredMembership,
    /// The local parent replica, and its store before the split.
    pub(crate) of: ReplicaId,
    pub(crate) store: ReplicaState,
}

/// Starts a child that already exists durably. Called after the parent's batch is written.
pub(crate) type Start = Box<dyn FnOnce() + Send>;

/// A local frozen replica, as the absorbing group reads it.
pub(crate) struct Sealed {
    pub(crate) state: GroupState,
    pub(crate) store: ReplicaState,
}

/// Creates split children and finds merge neighbours.
pub(crate) trait Nursery: Send + Sync {
    /// Creates a child's replica; durable when it returns. Returns `None` if it already exists, was
    /// destroyed, or the node has another replica of its shard.
    fn bear(self: Arc<Self>, birth: Birth) -> BoxFuture<'static, Result<Option<Start>, Error>>;

    /// Waits until a local replica is frozen for `merge`. Fails if the replica is not running.
    fn sealed(
        self: Arc<Self>,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> BoxFuture<'static, Result<Sealed, Error>>;
}

/// A weak handle to the host, set before any group starts.
#[derive(Default)]
pub(crate) struct Births {
    nursery: OnceLock<Weak<dyn Nursery>>,
}

impl Births {
    pub(crate) fn set_nursery(&self, nursery: Weak<dyn Nursery>) {
        assert!(self.nursery.set(nursery).is_ok(), "a node has one host");
    }

    pub(crate) async fn bear(&self, birth: Birth) -> Result<Option<Start>, Error> {
        match self.nursery.get().and_then(Weak::upgrade) {
            Some(nursery) => nursery.bear(birth).await,
            None => Err(Error::invalid("the node is stopping")),
        }
    }

    /// See [`Nursery::sealed`].
    pub(crate) async fn sealed(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        merge: u64,
    ) -> Result<Sealed, Error> {
        match self.nursery.get().and_then(Weak::upgrade) {
            Some(nursery) => nursery.sealed(shard, replica, merge).await,
            None => Err(Error::invalid("the node is stopping")),
        }
    }
}
