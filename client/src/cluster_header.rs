//! Adds the cluster id header to every call, once the first shard map has supplied the id, and
//! collects the addresses at which another cluster has refused it.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use coracle_proto::cluster;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::ShardMap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Number of times that a client has switched to a cluster that continues its own. Log positions,
/// leaders and resume tokens are valid only in the era of the connection that delivered them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Era {
    switches: u64,
    /// The switches to a cluster that may lack writes: all but switchovers.
    losses: u64,
}

impl Era {
    /// Returns whether the changes of one era continue those of the other, version by version.
    pub(crate) fn shares_history(self, other: Era) -> bool {
        self.losses == other.losses
    }
}

/// The cluster id, shared by all connections of one era.
#[derive(Clone, Default)]
pub(crate) struct ClusterHeader(Arc<Shared>);

#[derive(Default)]
struct Shared {
    era: Era,
    id: OnceLock<AsciiMetadataValue>,
    /// Addresses that belong to another cluster: at most the map's nodes and the seeds.
    foreign: Mutex<BTreeSet<String>>,
    found_foreign: Notify,
}

impl ClusterHeader {
    /// Sets the cluster id. It never changes afterwards.
    pub(crate) fn set(&self, cluster_id: &str) {
        if self.0.id.get().is_none()
            && let Ok(id) = cluster_id.parse()
        {
            self.0.id.get_or_init(|| id);
        }
    }

    /// Returns the header of the next era, whose cluster has this map.
    pub(crate) fn successor(&self, map: &ShardMap) -> ClusterHeader {
        let Era { switches, losses } = self.0.era;
        let era = Era { switches: switches + 1, losses: losses + u64::from(!is_switchover(map)) };
        let header = ClusterHeader(Arc::new(Shared { era, ..Shared::default() }));
        header.set(&map.cluster_id);
        header
    }

    pub(crate) fn era(&self) -> Era {
        self.0.era
    }

    /// Records `address` if its error says that it belongs to another cluster.
    pub(crate) fn observe_error(&self, address: &str, status: &Status) {
        if Fault::from_status(status).reason == Reason::WrongCluster {
            self.0.foreign.lock().insert(address.to_owned());
            self.0.found_foreign.notify_one();
        }
    }

    /// Waits for addresses that belong to another cluster, and takes them.
    pub(crate) async fn take_foreign(&self) -> BTreeSet<String> {
        loop {
            let addresses = std::mem::take(&mut *self.0.foreign.lock());
            if !addresses.is_empty() {
                return addresses;
            }
            self.0.found_foreign.notified().await;
        }
    }
}

/// Returns whether a cluster has every write of the one that it continues, with the same version.
pub(crate) fn is_switchover(map: &ShardMap) -> bool {
    !map.continues.is_empty() && map.standby_of == map.continues
}

/// Request extension that suppresses the header.
#[derive(Clone, Copy)]
struct AnyCluster;

/// Builds a request that a node of any cluster may answer.
pub(crate) fn any_cluster<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(AnyCluster);
    request
}

impl Interceptor for ClusterHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let header = self.0.id.get().filter(|_| request.extensions().get::<AnyCluster>().is_none());
        if let Some(id) = header {
            request.metadata_mut().insert(cluster::HEADER, id.clone());
        }
        Ok(request)
    }
}
