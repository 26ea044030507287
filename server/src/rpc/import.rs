//! Implements the gRPC import service, through which a restore or a follower fills a cluster.

use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1::import_service_server::ImportService;
use coracle_proto::v1::{self, Role};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::entry::Door;
use coracle_server_security::access::{Caller, Need};
use tonic::{Request, Response, Status};

use super::load::{Audited, Loads};

/// The import service of a node.
pub(crate) struct ImportApi(pub(crate) Door, pub(crate) Loads);

#[tonic::async_trait]
impl ImportService for ImportApi {
    async fn import(
        &self,
        request: Request<v1::ImportRequest>,
    ) -> Result<Response<v1::ImportResponse>, Status> {
        let (ctx, asked) = (RequestContext::from_metadata(request.metadata())?, request.get_ref());
        // The audit log must hold neither values nor the fence.
        let audited = v1::ImportRequest { records: Vec::new(), fence: 0, ..*asked };
        let (caller, router, id) =
            (Caller::of(&request)?, self.0.router(), KeyspaceId(asked.keyspace_id));
        let (mut need, map) = (Need::cluster(Role::Admin), router.map().current());
        if asked.is_restore {
            let keyspace = map.as_ref().and_then(|map| map.keyspace_by_id(id));
            need.keyspace = id.0;
            need.keyspace_name = keyspace.map_or("KEYSPACE", |it| it.name.as_str());
        }
        let act = self.0.import(caller, asked, &ctx);
        Ok(Response::new(caller.administer(&need, &audited, act).await?))
    }

    async fn load(
        &self,
        request: Request<v1::LoadRequest>,
    ) -> Result<Response<v1::LoadResponse>, Status> {
        let (ctx, asked) = (RequestContext::from_metadata(request.metadata())?, request.get_ref());
        // The node's credentials read every keyspace of a backup, so a grant on one is not enough.
        let (need, caller) = (Need::cluster(Role::Admin), Caller::of(&request)?);
        let act = self.1.run(asked, caller, ctx);
        Ok(Response::new(caller.administer(&need, &Audited(asked), act).await?))
    }
}
