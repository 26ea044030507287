//! Adds the cluster id header to every call, once the first shard map has supplied the id.

use std::sync::{Arc, OnceLock};

use coracle_proto::cluster;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// The cluster id, shared by all connections of a client.
#[derive(Clone, Default)]
pub(crate) struct ClusterHeader(Arc<OnceLock<AsciiMetadataValue>>);

impl ClusterHeader {
    /// Sets the cluster id. It never changes afterwards.
    pub(crate) fn set(&self, cluster_id: &str) {
        if self.0.get().is_none()
            && let Ok(id) = cluster_id.parse()
        {
            self.0.get_or_init(|| id);
        }
    }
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
        let header = self.0.get().filter(|_| request.extensions().get::<AnyCluster>().is_none());
        if let Some(id) = header {
            request.metadata_mut().insert(cluster::HEADER, id.clone());
        }
        Ok(request)
    }
}
