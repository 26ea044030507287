//! Implements the gRPC cluster service: the shard map, its updates, keyspaces and their indexes.
//! Reads come from the cache and need no quorum; only changes need the meta group (see
//! [`Keyspaces`]).

use std::sync::Arc;

use coracle_proto::entity::EntityRule;
use coracle_proto::feed::check_log_off;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{
    DEFAULT_KEYSPACE_NAME, DELETED_KEYSPACE_PREFIX, Keyspace, KeyspaceId, NodeId,
    SYSTEM_KEYSPACE_NAME, ShardMap,
};
use coracle_proto::v1::Role;
use coracle_proto::v1::cluster_service_server::ClusterService;
use coracle_proto::{cluster, index, limits, v1};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::feed::subscriptions::check_settings;
use coracle_server_request::route::Router;
use coracle_server_security::access::{ALL_KEYSPACES, Caller, Keys, Need};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status};

use super::close_signal::CloseSignal;
use super::stream_messages::respond;

mod indexes;
mod map_watch;

use map_watch::{MapSender, MapWatcher};

/// Changes the cluster's keyspaces, and reaches the replicas that fill their indexes.
pub trait Keyspaces: Send + Sync + 'static {
    /// Creates a keyspace from a validated request. Succeeds if it already exists with the same
    /// settings. With `validate_only` nothing is written.
    fn create(
        &self,
        request: v1::CreateKeyspaceRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>>;

    /// Updates a keyspace from a validated request. Succeeds if nothing changes. With
    /// `validate_only` nothing is written.
    fn update(
        &self,
        request: v1::UpdateKeyspaceRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>>;

    /// Deletes a keyspace from a validated request. Succeeds if it is already deleted and the
    /// request has its id. With `validate_only` nothing is written.
    fn delete(
        &self,
        request: v1::DeleteKeyspaceRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>>;

    /// Validates and creates an index. Succeeds if it already exists with the same definition.
    fn create_index(
        &self,
        request: v1::CreateIndexRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Index, Fault>>;

    /// Drops an index, and returns it.
    fn drop_index(
        &self,
        request: v1::DropIndexRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Index, Fault>>;

    /// Returns the statuses of a node's replicas, or none if it does not answer.
    fn replicas_on(&self, node: NodeId) -> BoxFuture<'static, Arc<[v1::GroupStatus]>>;
}

/// The cluster service of a node.
#[derive(Clone)]
pub struct ClusterApi {
    router: Arc<Router>,
    keyspaces: Arc<dyn Keyspaces>,
    maps: Arc<MapSender>,
}

impl ClusterApi {
    /// Creates the service on a router's shard map cache.
    pub fn new(router: Arc<Router>, keyspaces: Arc<dyn Keyspaces>) -> ClusterApi {
        ClusterApi { maps: Arc::new(MapSender::new(router.clone())), router, keyspaces }
    }

    /// Returns what changing a keyspace needs: the caller's role on the cluster if that suffices,
    /// else `admin` on the keyspace. An `id` of 0 selects the keyspace by its name.
    async fn need_for<'a>(
        &self,
        caller: &Caller,
        (name, id): (&'a str, u32),
        validate_only: bool,
        ctx: &RequestContext,
    ) -> Result<Need<'a>, Fault> {
        let everywhere = Need::cluster(if validate_only { Role::Monitor } else { Role::Admin });
        if caller.rights()?.passes(&everywhere) {
            return Ok(everywhere);
        }
        limits::check_keyspace_name(name)?;
        // The cached map may show a deleted keyspace of this name.
        self.router.refresh(ctx.deadline).await;
        let keyspace = if id == 0 { self.router.keyspace_id(name, ctx).await? } else { id };
        Ok(Need { role: Role::Admin, keyspace, keyspace_name: name, keys: Keys::Prefix(b"") })
    }

    /// Returns a refreshed map, and the need to scan one of its keyspaces.
    async fn need_to_scan<'a>(
        &self,
        name: &'a str,
        ctx: &RequestContext,
    ) -> Result<(Arc<ShardMap>, Need<'a>), Fault> {
        self.check_role(false)?;
        // Another node may have just created or dropped an index.
        self.router.refresh(ctx.deadline).await;
        let keyspace = self.router.keyspace_id(name, ctx).await?;
        let need =
            Need { role: Role::Scan, keyspace, keyspace_name: name, keys: Keys::Prefix(b"") };
        Ok((self.router.current_map()?, need))
    }

    /// Fails if the cached map says that the cluster is no primary, unless `is_any_role`.
    fn check_role(&self, is_any_role: bool) -> Result<(), Fault> {
        let map = self.router.map().current().filter(|_| !is_any_role);
        map.map_or(Ok(()), |map| map.check_primary())
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterApi {
    type WatchMapStream = BoxStream<'static, Result<v1::WatchMapResponse, Status>>;

    async fn watch_map(
        &self,
        request: Request<v1::WatchMapRequest>,
    ) -> Result<Response<Self::WatchMapStream>, Status> {
        let closing = CloseSignal::of(&request, self.router.admission().shutdown());
        let caller = Caller::of(&request)?.clone();
        let is_any_role = request.metadata().contains_key(cluster::ANY_ROLE);
        self.check_role(is_any_role)?;
        let from_epoch = request.get_ref().from_epoch;
        let watcher = MapWatcher::new(self.maps.clone(), from_epoch, have_epoch(&request));
        let maps = stream::unfold(watcher, |mut watcher| async move {
            let response = watcher.next().await?;
            Some((response, watcher))
        });
        // The credential may have been revoked since the previous map. An error ends the stream.
        let maps = maps.map(move |map: v1::WatchMapResponse| {
            caller.rights()?.check_known(caller.action())?;
            let changed = map.delta.as_ref().and_then(|delta| delta.changed.as_ref());
            if let Some(map) = map.map.as_ref().or(changed).filter(|_| !is_any_role) {
                cluster::check_primary(map.role(), &map.cluster_id)?;
            }
            Ok(map)
        });
        Ok(respond(maps.take_until(closing.cancelled_owned()).boxed()))
    }

    async fn get_map(
        &self,
        request: Request<v1::GetMapRequest>,
    ) -> Result<Response<v1::GetMapResponse>, Status> {
        self.router.current_map()?;
        let marked = self.router.map().marked().expect("the cache marks a map before it shows it");
        if !request.metadata().contains_key(cluster::ANY_ROLE) {
            marked.map().check_primary()?;
        }
        let v1::WatchMapResponse { map, delta } = self.maps.answer(&marked, have_epoch(&request));
        Ok(Response::new(v1::GetMapResponse { map, delta }))
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        self.check_role(request.metadata().contains_key(cluster::ANY_ROLE))?;
        let map = self.router.current_map()?;
        let live = map.keyspaces().filter(|live| !live.is_deleted());
        let mut keyspaces: Vec<v1::Keyspace> = live.map(Keyspace::to_proto).collect();
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(v1::ListKeyspacesResponse { keyspaces }))
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::CreateKeyspaceResponse>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let caller = Caller::of(&request)?.clone();
        let request = request.into_inner();
        let role = if request.validate_only { Role::Monitor } else { Role::Operate };
        let act = async {
            check_create(&request)?;
            self.check_role(false)?;
            self.router.current_map()?;
            if request.change_log_off {
                check_log_off(&request.name)?;
            }
            let _permit = self.router.admission().admit(0)?;
            self.keyspaces.create(request.clone(), ctx).await
        };
        let keyspace = caller.administer(&Need::cluster(role), &request, act).await?;
        Ok(Response::new(v1::CreateKeyspaceResponse { keyspace: Some(keyspace) }))
    }

    async fn update_keyspace(
        &self,
        request: Request<v1::UpdateKeyspaceRequest>,
    ) -> Result<Response<v1::UpdateKeyspaceResponse>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let caller = Caller::of(&request)?.clone();
        let request = request.into_inner();
        let need = self.need_for(&caller, (&request.name, 0), request.validate_only, &ctx).await?;
        let act = async {
            check_update(&request)?;
            self.check_role(false)?;
            self.router.current_map()?;
            if request.change_log_off == Some(true) {
                check_log_off(&request.name)?;
            }
            let _permit = self.router.admission().admit(0)?;
            check_settings(&self.router, &request).await?;
            self.keyspaces.update(request.clone(), ctx).await
        };
        let keyspace = caller.administer(&need, &request, act).await?;
        Ok(Response::new(v1::UpdateKeyspaceResponse { keyspace: Some(keyspace) }))
    }

    async fn delete_keyspace(
        &self,
        request: Request<v1::DeleteKeyspaceRequest>,
    ) -> Result<Response<v1::DeleteKeyspaceResponse>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let caller = Caller::of(&request)?.clone();
        let request = request.into_inner();
        let keyspace = (request.name.as_str(), request.id);
        let need = self.need_for(&caller, keyspace, request.validate_only, &ctx).await?;
        let act = async {
            check_delete(&request)?;
            self.check_role(false)?;
            self.router.current_map()?;
            let _permit = self.router.admission().admit(0)?;
            // Delete only the keyspace that the grant is on.
            let id = if need.keyspace == ALL_KEYSPACES { request.id } else { need.keyspace };
            self.keyspaces.delete(v1::DeleteKeyspaceRequest { id, ..request.clone() }, ctx).await
        };
        let keyspace = caller.administer(&need, &request, act).await?;
        Ok(Response::new(v1::DeleteKeyspaceResponse { keyspace: Some(keyspace) }))
    }

    async fn create_index(
        &self,
        request: Request<v1::CreateIndexRequest>,
    ) -> Result<Response<v1::CreateIndexResponse>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let caller = Caller::of(&request)?.clone();
        let mut request = request.into_inner();
        name_default(&mut request.keyspace);
        let (map, scan) = self.need_to_scan(&request.keyspace, &ctx).await?;
        let (rights, admin) = (caller.rights()?, Need { role: Role::Admin, ..scan });
        // Programs declare their indexes at every start. Only a change needs an administrator.
        if !rights.passes(&admin)
            && rights.passes(&scan)
            && let Some(index) = index::existing(keyspace_of(&map, &scan)?, &request)?
        {
            return Ok(Response::new(v1::CreateIndexResponse { index: Some(index) }));
        }
        let act = async {
            let _permit = self.router.admission().admit(0)?;
            self.keyspaces.create_index(request.clone(), ctx).await
        };
        let index = caller.administer(&admin, &request, act).await?;
        Ok(Response::new(v1::CreateIndexResponse { index: Some(index) }))
    }

    async fn drop_index(
        &self,
        request: Request<v1::DropIndexRequest>,
    ) -> Result<Response<v1::DropIndexResponse>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let caller = Caller::of(&request)?.clone();
        let mut request = request.into_inner();
        name_default(&mut request.keyspace);
        let (_, scan) = self.need_to_scan(&request.keyspace, &ctx).await?;
        let act = async {
            let _permit = self.router.admission().admit(0)?;
            self.keyspaces.drop_index(request.clone(), ctx).await
        };
        let index = caller.administer(&Need { role: Role::Admin, ..scan }, &request, act).await?;
        Ok(Response::new(v1::DropIndexResponse { index: Some(index) }))
    }

    async fn list_indexes(
        &self,
        request: Request<v1::ListIndexesRequest>,
    ) -> Result<Response<v1::ListIndexesResponse>, Status> {
        let ctx = RequestContext::from_metadata(request.metadata())?;
        let caller = Caller::of(&request)?.clone();
        let mut name = request.into_inner().keyspace;
        name_default(&mut name);
        let (map, scan) = self.need_to_scan(&name, &ctx).await?;
        let rights = caller.rights()?;
        if !rights.passes(&Need::cluster(Role::Monitor)) {
            rights.authorize(caller.action(), &scan)?;
        }
        let charged = rights.charge(scan.keyspace, (1, 0), false);
        charged.map_err(|fault| rights.report_refusal(caller.action(), &name, fault))?;
        let _permit = self.router.admission().admit(0)?;
        let keyspace = keyspace_of(&map, &scan)?;
        let indexes = indexes::statuses(&*self.keyspaces, self.router.node(), &map, keyspace).await;
        Ok(Response::new(v1::ListIndexesResponse { indexes }))
    }
}

/// Spells out the keyspace that an empty name stands for.
fn name_default(keyspace: &mut String) {
    if keyspace.is_empty() {
        keyspace.push_str(DEFAULT_KEYSPACE_NAME);
    }
}

/// Returns the keyspace of a need, unless it was deleted since.
fn keyspace_of<'a>(map: &'a ShardMap, need: &Need<'_>) -> Result<&'a Keyspace, Fault> {
    let keyspace = map.keyspace_by_id(KeyspaceId(need.keyspace));
    keyspace.ok_or_else(|| Fault::new(Reason::UnknownKeyspace, "the keyspace was just deleted"))
}

/// Returns the epoch of the caller's map, if the caller takes deltas.
fn have_epoch<T>(request: &Request<T>) -> Option<u64> {
    request.metadata().get(cluster::HAVE_EPOCH)?.to_str().ok()?.parse().ok()
}

/// Validates a create request, independently of existing keyspaces.
fn check_create(request: &v1::CreateKeyspaceRequest) -> Result<(), Fault> {
    limits::check_keyspace_name(&request.name)?;
    if request.name.starts_with(DELETED_KEYSPACE_PREFIX) {
        let message = format!(
            "names that begin with {DELETED_KEYSPACE_PREFIX} are reserved for deleted \
                 keyspaces"
        );
        return Err(Fault::invalid("keyspace", message));
    }
    limits::check_history(request.history_ms)?;
    let rule = EntityRule::from_request(request.entity_rule.as_ref());
    rule.map(drop).map_err(|error| Fault::invalid("entity_rule", error.to_string()))
}

/// Validates an update request, independently of existing keyspaces.
fn check_update(request: &v1::UpdateKeyspaceRequest) -> Result<(), Fault> {
    limits::check_keyspace_name(&request.name)?;
    limits::check_history(request.history_ms)?;
    if request.name == SYSTEM_KEYSPACE_NAME {
        let message = "the keyspace system is reserved for the cluster";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    if !request.has_history && request.history_ms == 0 && request.change_log_off.is_none() {
        return Err(Fault::invalid("history_ms", "the request names no setting to change"));
    }
    Ok(())
}

/// Validates a delete request, independently of existing keyspaces.
fn check_delete(request: &v1::DeleteKeyspaceRequest) -> Result<(), Fault> {
    limits::check_keyspace_name(&request.name)?;
    let message = match request.name.as_str() {
        SYSTEM_KEYSPACE_NAME => "the keyspace system is reserved for the cluster",
        DEFAULT_KEYSPACE_NAME => {
            "the keyspace default cannot be deleted: delete its keys with delete-range"
        }
        _ => return Ok(()),
    };
    Err(Fault::new(Reason::NotAllowed, message))
}
