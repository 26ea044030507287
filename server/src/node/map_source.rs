//! Finds out what a newer shard map says than the cached one.

use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_server_base::shard_map::MapSource;
use coracle_server_control::ControlPlane;
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// The source of a node's maps.
pub(super) struct NodeMapSource {
    control: Arc<ControlPlane>,
    /// The latest question to the controller. A node asks one at a time, however many calls it gets.
    lookup: Mutex<Option<Lookup>>,
}

struct Lookup {
    request: v1::DropIndexRequest,
    began: Instant,
    id: Option<u32>,
}

impl NodeMapSource {
    pub(super) fn new(control: Arc<ControlPlane>) -> NodeMapSource {
        NodeMapSource { control, lookup: Mutex::new(None) }
    }

    /// Asks the controller, unless the same lookup has begun since this call.
    async fn look_up(
        &self,
        request: v1::DropIndexRequest,
        deadline: Instant,
    ) -> Result<Option<u32>, Fault> {
        let called_at = Instant::now();
        let Ok(mut last) = timeout_at(deadline, self.lookup.lock()).await else {
            return Err(Fault::new(Reason::Overloaded, "other lookups wait for the controller"));
        };
        if let Some(it) = last.as_ref().filter(|it| it.request == request && it.began > called_at) {
            return Ok(it.id);
        }
        let began = Instant::now();
        let id = match self.control.drop_index(request.clone(), deadline).await {
            Ok(index) => Some(index.id),
            // Neither the keyspace `system` nor an older active version has indexes.
            Err(Fault {
                reason: Reason::IndexNotFound | Reason::UnknownKeyspace | Reason::Unsupported,
                ..
            }) => None,
            Err(fault) => return Err(fault),
        };
        *last = Some(Lookup { request, began, id });
        Ok(id)
    }
}

impl MapSource for NodeMapSource {
    /// Rereads the local meta replica, if there is one. The controller pushes maps to all nodes anyway.
    fn refresh(&self) -> BoxFuture<'static, ()> {
        let control = self.control.clone();
        Box::pin(async move {
            if let Some(records) = control.records.load_local().await
                && let Err(error) = control.map.update_from_proto(&records.map)
            {
                tracing::error!(%error, "the stored shard map is invalid");
            }
        })
    }

    fn index_id<'a>(
        &'a self,
        keyspace: &'a str,
        name: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<u32>, Fault>> {
        let (keyspace, name) = (keyspace.to_owned(), name.to_owned());
        // Such a request only finds the index.
        let request = v1::DropIndexRequest { keyspace, name, id: 0, validate_only: true };
        Box::pin(self.look_up(request, deadline))
    }
}
