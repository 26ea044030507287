//! Rejects calls addressed to another cluster, before any service handles them.

use coracle_proto::cluster;

use super::handler::Handler;

/// Wraps `handler` with the cluster id check; see [`cluster::HEADER`].
pub fn require_cluster(handler: Handler, cluster_id: &str) -> Handler {
    let expected = cluster_id.to_owned();
    handler.checked(move |request| {
        let header = request.headers().get(cluster::HEADER);
        cluster::check(header.map(|id| id.as_bytes()), &expected)
    })
}
