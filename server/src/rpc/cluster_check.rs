//! Rejects calls addressed to another cluster, before any service handles them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use coracle_proto::cluster;
use tonic::service::Routes;

/// Wraps `routes` with the cluster id check; see [`cluster::HEADER`].
pub fn require_cluster(routes: Routes, cluster_id: &str) -> Routes {
    let expected: Arc<str> = Arc::from(cluster_id);
    let check = move |request: Request, next: Next| {
        let header = request.headers().get(cluster::HEADER);
        let checked = cluster::check(header.map(|id| id.as_bytes()), &expected);
        async move {
            match checked {
                Ok(()) => next.run(request).await,
                Err(fault) => fault.to_status().into_http::<Body>(),
            }
        }
    };
    Routes::from(routes.into_axum_router().layer(from_fn(check)))
}
