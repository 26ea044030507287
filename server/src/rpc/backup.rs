//! Implements the gRPC backup service: authorizes and audits each request, and passes it to the
//! controller.
//!
//! Grants name keyspace ids, and this node's map may be old. So a request carries the ids that its
//! caller administers, and the controller checks those that it resolves against them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::BucketUrl;
use coracle_proto::peer::BackupCall;
use coracle_proto::peer::backup_call::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::Keyspace;
use coracle_proto::v1::backup_service_server::BackupService;
use coracle_proto::v1::{self, RestoreStep, Role};
use coracle_server_control::ControlPlane;
use coracle_server_request::route::Router;
use coracle_server_security::access::{ALL_KEYSPACES_NAME, Caller, Keys, Need, Rights};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Timeout of a controller request. Allows for a meta group election, yet is shorter than callers
/// wait, so that they get the cause of a failure.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(8);

/// The backup service of a node in a cluster.
pub(crate) struct BackupApi {
    pub(crate) router: Arc<Router>,
    pub(crate) control: Arc<ControlPlane>,
}

#[tonic::async_trait]
impl BackupService for BackupApi {
    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<v1::CreateBackupResponse>, Status> {
        let mut audited = request.get_ref().clone();
        if let Some(settings) = &mut audited.settings {
            settings.url = loggable_url(&settings.url);
        }
        let act = self.call(Kind::Create, request.get_ref(), BackupCall::default());
        let need = Need::cluster(Role::Operate);
        Ok(Response::new(Caller::of(&request)?.administer(&need, &audited, act).await?))
    }

    async fn list_backups(
        &self,
        request: Request<v1::ListBackupsRequest>,
    ) -> Result<Response<v1::ListBackupsResponse>, Status> {
        let act = self.call(Kind::List, request.get_ref(), BackupCall::default());
        let need = Need::cluster(Role::Monitor);
        Ok(Response::new(Caller::of(&request)?.administer(&need, request.get_ref(), act).await?))
    }

    async fn end_backup(
        &self,
        request: Request<v1::EndBackupRequest>,
    ) -> Result<Response<v1::EndBackupResponse>, Status> {
        let act = self.call(Kind::End, request.get_ref(), BackupCall::default());
        let need = Need::cluster(Role::Operate);
        Ok(Response::new(Caller::of(&request)?.administer(&need, request.get_ref(), act).await?))
    }

    async fn begin_restore(
        &self,
        request: Request<v1::BeginRestoreRequest>,
    ) -> Result<Response<v1::BeginRestoreResponse>, Status> {
        let (caller, args) = (Caller::of(&request)?, request.get_ref());
        let names: Vec<&str> = args.keyspaces.iter().map(|it| it.name.as_str()).collect();
        let (rights, call) = self.authorize_admin(caller, &names).await?;
        let act = self.call(Kind::BeginRestore, args, call);
        if args.validate_only {
            return Ok(Response::new(act.await?));
        }
        let (url, version) = (loggable_url(&args.url), args.version);
        let how = if args.in_place { "in place " } else { "" };
        let abroad = if args.accept_abroad { ", also in other regions" } else { "" };
        let detail = format!("restore version {version} of {url} {how}into {names:?}{abroad}");
        Ok(Response::new(rights.audited(caller.action(), detail, act).await?))
    }

    async fn update_restore(
        &self,
        request: Request<v1::UpdateRestoreRequest>,
    ) -> Result<Response<v1::UpdateRestoreResponse>, Status> {
        let (caller, args) = (Caller::of(&request)?, request.get_ref());
        let (rights, action) = (caller.rights()?, caller.action());
        let act = self.call(Kind::UpdateRestore, args, self.authorize_any_admin(&rights, action)?);
        let result = match args.step() {
            // Reports come every few seconds and change no keyspace, so only refusals are audited.
            RestoreStep::Progress => act.await.map_err(|fault| match fault.reason {
                Reason::NotAllowed => rights.report_refusal(action, ALL_KEYSPACES_NAME, fault),
                _ => fault,
            }),
            // The position and the message may name keys.
            step => rights.audited(action, format!("{step:?} restore {}", args.id), act).await,
        };
        Ok(Response::new(result?))
    }

    async fn set_keyspace_closed(
        &self,
        request: Request<v1::SetKeyspaceClosedRequest>,
    ) -> Result<Response<v1::SetKeyspaceClosedResponse>, Status> {
        let (caller, args) = (Caller::of(&request)?, request.get_ref());
        let (rights, call) = self.authorize_admin(caller, &[args.name.as_str()]).await?;
        let (detail, act) = (format!("{args:?}"), self.call(Kind::SetClosed, args, call));
        Ok(Response::new(rights.audited(caller.action(), detail, act).await?))
    }
}

impl BackupApi {
    /// Checks that the caller administers the named keyspaces, or the cluster if one is missing.
    /// Returns its rights, and a call that states them.
    async fn authorize_admin(
        &self,
        caller: &Caller,
        names: &[&str],
    ) -> Result<(Arc<Rights>, BackupCall), Fault> {
        let (rights, everywhere) = (caller.rights()?, Need::cluster(Role::Admin));
        let mut call = BackupCall { is_admin: is_admin(&rights), ..Default::default() };
        if rights.passes(&everywhere) {
            return Ok((rights, call));
        }
        // The cached map may show a deleted keyspace of such a name.
        self.router.refresh(Instant::now() + CONTROLLER_TIMEOUT).await;
        let map = self.router.current_map()?;
        let found: Option<Vec<&Keyspace>> = names.iter().map(|name| map.keyspace(name)).collect();
        let Some(keyspaces) = found.filter(|found| !found.is_empty()) else {
            rights.authorize(caller.action(), &everywhere)?;
            return Ok((rights, call));
        };
        for keyspace in keyspaces {
            rights.authorize(caller.action(), &admin_of(keyspace))?;
            call.admin_of.push(keyspace.id.0);
        }
        Ok((rights, call))
    }

    /// Checks that the caller administers some keyspace, and returns a call that lists them all.
    /// Only the controller knows the keyspaces of a restore.
    fn authorize_any_admin(
        &self,
        rights: &Rights,
        action: &'static str,
    ) -> Result<BackupCall, Fault> {
        let everywhere = Need::cluster(Role::Admin);
        let mut call = BackupCall { is_admin: is_admin(rights), ..Default::default() };
        if !rights.passes(&everywhere) {
            let map = self.router.current_map()?;
            let administered = map.keyspaces().filter(|keyspace| rights.has(&admin_of(keyspace)));
            call.admin_of = administered.map(|keyspace| keyspace.id.0).collect();
        }
        if call.admin_of.is_empty() {
            rights.authorize(action, &everywhere)?;
        }
        Ok(call)
    }

    pub(super) async fn call<A: Message + Default>(
        &self,
        kind: fn(Bytes) -> Kind,
        request: &impl Message,
        call: BackupCall,
    ) -> Result<A, Fault> {
        let _permit = self.router.admission().admit(request.encoded_len() as u64)?;
        let call = BackupCall { kind: Some(kind(request.encode_to_vec().into())), ..call };
        self.control.backup_call(call, Instant::now() + CONTROLLER_TIMEOUT).await
    }
}

/// Returns whether the controller may skip its check. It must in mode `observe`, which refuses
/// nothing.
fn is_admin(rights: &Rights) -> bool {
    !rights.is_restricted() || rights.has(&Need::cluster(Role::Admin))
}

fn admin_of(keyspace: &Keyspace) -> Need<'_> {
    let (id, keyspace_name) = (keyspace.id.0, keyspace.name.as_str());
    Need { role: Role::Admin, keyspace: id, keyspace_name, keys: Keys::Prefix(b"") }
}

/// Returns a URL for the audit log. A valid one holds no credentials; an invalid one may.
fn loggable_url(url: &str) -> String {
    BucketUrl::parse(url).map_or_else(|_| "an invalid URL".to_owned(), |url| url.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_a_url_stay_out_of_the_audit_log() {
        assert_eq!(loggable_url("s3://backups/prod"), "s3://backups/prod");
        assert_eq!(loggable_url("s3://id:secret@backups/prod"), "an invalid URL");
    }
}
