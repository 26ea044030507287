//! Represents what serves a client's calls as one function, which the checks of every call wrap.
//!
//! axum's layers would do the same, but they clone and box the whole stack below them for each
//! call.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::Request;
use axum::response::Response;
use coracle_proto::reason::Fault;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::service::Routes;

/// The future response to a call.
pub type Serving = BoxFuture<'static, Result<Response, !>>;

/// A function that serves gRPC calls. Cheap to clone.
#[derive(Clone)]
pub struct Handler(Arc<dyn Fn(Request<Body>) -> Serving + Send + Sync>);

impl Handler {
    /// Creates a handler that passes every call to `serve`.
    pub fn new(serve: impl Fn(Request<Body>) -> Serving + Send + Sync + 'static) -> Handler {
        Handler(Arc::new(serve))
    }

    /// Begins to serve a call.
    pub fn serve(&self, request: Request<Body>) -> Serving {
        (self.0)(request)
    }

    /// Adds a service whose calls skip the routing of the others.
    pub fn with_direct<S>(self, service: S) -> Handler
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = !>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send,
    {
        let prefix = format!("/{}/", S::NAME);
        Handler::new(move |request| {
            if !request.uri().path().starts_with(&prefix) {
                return self.serve(request);
            }
            // Generated services are always ready.
            let serving = service.clone().call(request);
            serving.map_ok(|response| response.map(axum::body::Body::new)).boxed()
        })
    }

    /// Refuses the calls that fail `check`, before they are read.
    pub fn checked(
        self,
        check: impl Fn(&mut Request<Body>) -> Result<(), Fault> + Send + Sync + 'static,
    ) -> Handler {
        Handler::new(move |mut request| match check(&mut request) {
            Ok(()) => self.serve(request),
            Err(fault) => std::future::ready(Ok(fault.to_status().into_http())).boxed(),
        })
    }
}

impl From<Routes> for Handler {
    fn from(routes: Routes) -> Handler {
        let router = routes.prepare().into_axum_router();
        Handler::new(move |request| router.clone().call(request).boxed())
    }
}

impl Service<Request<Body>> for Handler {
    type Response = Response;
    type Error = !;
    type Future = Serving;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Serving {
        self.serve(request)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_proto::reason::Reason;
    use tonic::Code;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;
    use crate::rpc::health::Health;

    #[tokio::test]
    async fn a_direct_service_gets_only_its_own_calls_and_is_checked() {
        let (_health, service) = Health::new().await;
        let others = Handler::from(Routes::default()).checked(|_| Err(Fault::invalid("path", "")));
        let handler = others.with_direct(service);
        let check = async |handler: Handler| {
            HealthClient::new(handler).check(HealthCheckRequest::default()).await
        };
        check(handler.clone()).await.unwrap();

        let other = Request::post("/grpc.health.v1.Healthy/Check").body(Body::empty()).unwrap();
        let response = handler.serve(other).await.unwrap();
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::InvalidArgument);

        let refusing = handler.checked(|_| Err(Fault::new(Reason::NotAllowed, "")));
        let refused = check(refusing).await.unwrap_err();
        assert_eq!(Fault::from_status(&refused).reason, Reason::NotAllowed);
    }
}
