//! Accounts for response bytes that are encoded but not yet sent, which a slow client leaves in its
//! connection's buffer. They need no separate limit: a stream holds at most two messages plus
//! HTTP/2's buffers, and streams are limited.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use axum::middleware::map_response;
use bytes::Bytes;
use coracle_server_request::admission::{Admission, Reservation};
use http_body_util::BodyExt;
use tonic::service::Routes;

/// Wraps `routes` so that responses count against the byte budget until they are written to the
/// socket or their stream ends.
pub fn counted(routes: Routes, admission: &Arc<Admission>) -> Routes {
    let admission = admission.clone();
    let count = move |response: Response<Body>| {
        let admission = admission.clone();
        async move {
            response.map(|body| {
                let reserve = move |data: Bytes| {
                    let reservation = admission.force_reserve(data.len() as u64);
                    Bytes::from_owner(ReservedChunk { data, _reservation: reservation })
                };
                Body::new(body.map_frame(move |frame| frame.map_data(&reserve)))
            })
        }
    };
    Routes::from(routes.into_axum_router().layer(map_response(count)))
}

/// A response chunk with its reservation. The connection drops it after writing it.
struct ReservedChunk {
    data: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
