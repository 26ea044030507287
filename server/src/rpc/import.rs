//! Implements the gRPC import service, through which `coracle standby follow` fills a standby.

use std::sync::Arc;

use coracle_proto::v1::import_service_server::ImportService;
use coracle_proto::v1::{self, Role};
use coracle_server_request::context::RequestContext;
use coracle_server_request::import::import;
use coracle_server_request::router::Router;
use coracle_server_security::access::{Caller, Need};
use tonic::{Request, Response, Status};

/// The import service of a node.
pub(crate) struct ImportApi(pub(crate) Arc<Router>);

#[tonic::async_trait]
impl ImportService for ImportApi {
    async fn import(
        &self,
        request: Request<v1::ImportRequest>,
    ) -> Result<Response<v1::ImportResponse>, Status> {
        let (ctx, asked) = (RequestContext::from_metadata(request.metadata())?, request.get_ref());
        // The audit log must hold neither values nor the fence.
        let audited = v1::ImportRequest { records: Vec::new(), fence: 0, ..*asked };
        let (need, act) = (Need::cluster(Role::Admin), import(&self.0, asked, &ctx));
        Caller::of(&request)?.administer(&need, &audited, act).await?;
        Ok(Response::new(v1::ImportResponse {}))
    }
}
