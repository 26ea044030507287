//! Refuses a call beyond its connection's window before it is read, if the node has no capacity.
//!
//! The door would refuse it too, at twice the cost. Only a client that ignores HTTP/2's limit of
//! streams sends many such calls, and their refusals must leave time for the others.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::Response;
use coracle_server_base::metrics::Metrics;
use coracle_server_request::admission::Admission;
use coracle_server_request::call::context::Priority;
use futures_util::FutureExt;

use super::handler::Handler;
use super::kv_metrics::KvMetrics;

/// Returns `handler`, which such calls no longer reach.
pub(crate) fn refused(handler: Handler, admission: &Arc<Admission>, metrics: &Metrics) -> Handler {
    let (admission, metrics) = (admission.clone(), KvMetrics::new(metrics));
    // All these refusals are alike, so HPACK also sends them as a few indexes.
    let headers: OnceLock<HeaderMap> = OnceLock::new();
    Handler::new(move |request| {
        if request.extensions().get() == Some(&Priority::Low)
            && let Some((method, consistency)) = metrics.of_path(request.uri().path())
            && let Err(fault) = admission.check_capacity(Priority::Low, 1)
        {
            method.fail(fault.reason, consistency, Duration::ZERO);
            let encode = || fault.to_status().into_http::<()>().into_parts().0.headers;
            let mut response = Response::new(Body::empty());
            *response.headers_mut() = headers.get_or_init(encode).clone();
            return std::future::ready(Ok(response)).boxed();
        }
        handler.serve(request)
    })
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use axum::http::Request;
    use coracle_proto::reason::{Fault, Outcome, Reason};
    use coracle_raft::lease::Timing;
    use coracle_server_base::metrics::Build;
    use tokio_util::sync::CancellationToken;
    use tonic::Status;

    use super::*;

    #[tokio::test]
    async fn only_a_call_beyond_its_window_on_a_full_node_is_refused_unread() {
        let admission = Admission::new(4_000, 100, CancellationToken::new());
        let served = Handler::new(|_| std::future::ready(Ok(Status::ok("").into_http())).boxed());
        let handler = refused(served, &admission, &Metrics::new(&Build::default()));
        let refusal = async |priority: Priority| {
            let put = Request::post("/coracle.v1.KvService/Put").extension(priority);
            let response = handler.serve(put.body(Default::default()).unwrap()).await.unwrap();
            let status = Status::from_header_map(response.headers()).unwrap();
            (status.code() != tonic::Code::Ok).then(|| Fault::from_status(&status))
        };
        let _demand: Vec<_> = (0..200).map(|_| admission.admit(0).unwrap()).collect();
        assert!(refusal(Priority::Low).await.is_none());
        (0..2).for_each(|_| admission.follow_load(Duration::from_millis(100), Timing::default()));
        assert!(refusal(Priority::Normal).await.is_none());
        for _ in 0..2 {
            let fault = refusal(Priority::Low).await.unwrap();
            let expected = (Reason::Overloaded, Outcome::NotApplied, 2_000);
            assert_eq!((fault.reason, fault.outcome, fault.retry_after_ms), expected);
        }
    }
}
