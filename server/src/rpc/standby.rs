//! Implements the gRPC standby service: authorizes and audits each request, and passes it to the
//! controller.

use coracle_proto::peer::BackupCall;
use coracle_proto::peer::backup_call::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::v1::standby_service_server::StandbyService;
use coracle_proto::v1::{self, Role};
use coracle_server_security::access::{Caller, Need};
use tonic::{Request, Response, Status};

use super::backup::BackupApi;

/// The standby service of a node in a cluster.
pub(crate) struct StandbyApi(pub(crate) BackupApi);

#[tonic::async_trait]
impl StandbyService for StandbyApi {
    async fn get_standby(
        &self,
        request: Request<v1::GetStandbyRequest>,
    ) -> Result<Response<v1::GetStandbyResponse>, Status> {
        let act = self.0.call(Kind::GetStandby, request.get_ref(), BackupCall::default());
        let need = Need::cluster(Role::Monitor);
        Ok(Response::new(Caller::of(&request)?.administer(&need, request.get_ref(), act).await?))
    }

    async fn change_standby(
        &self,
        request: Request<v1::ChangeStandbyRequest>,
    ) -> Result<Response<v1::ChangeStandbyResponse>, Status> {
        let (caller, args) = (Caller::of(&request)?, request.get_ref());
        let (rights, action) = (caller.rights()?, caller.action());
        rights.authorize(action, &Need::cluster(Role::Admin))?;
        check_admitted(caller, args.step.as_ref())?;
        let act = self.0.call(Kind::ChangeStandby, args, BackupCall::default());
        let result = match audit_detail(args.step.as_ref()) {
            Some(detail) => rights.audited(action, detail, act).await,
            None => act.await,
        };
        Ok(Response::new(result?))
    }
}

/// Refuses a promotion whose caller could not go on under the policy that the standby will adopt.
/// Only the node that the request has entered knows the credential.
fn check_admitted(caller: &Caller, step: Option<&Step>) -> Result<(), Fault> {
    if let Some(Step::CheckOpen(v1::CheckOpenStep {
        policy: Some(policy), needs_caller: true, ..
    })) = step
        && !caller.passes_under(policy.clone(), &Need::cluster(Role::Admin))
    {
        let message = "it will adopt the primary's access policy, which does not admit you as an \
                       administrator, so no backup could be started: use a credential that both \
                       clusters accept, such as --credentials node.pem, or pass --no-backup";
        return Err(Fault::new(Reason::Conflict, message));
    }
    Ok(())
}

/// Describes a step without its URL, position or policy, which may hold secrets or keys. Returns
/// `None` for a report, which comes every few seconds and changes no keyspace.
fn audit_detail(step: Option<&Step>) -> Option<String> {
    Some(match step {
        Some(Step::Progress(_)) => return None,
        Some(Step::Follow(step)) => format!("follow, attempt {}", step.attempt),
        Some(Step::Mirror(step)) => format!("mirror {} keyspaces", step.keyspaces.len()),
        Some(Step::Decide(step)) => format!("{step:?}"),
        Some(Step::Erasures(step)) => format!("record {} erasures", step.erasures.len()),
        Some(Step::Open(_)) => "open the standby".to_owned(),
        Some(Step::Abort(attempt)) => format!("abort attempt {attempt}"),
        Some(Step::Retire(step)) => format!("retire for attempt {}", step.attempt),
        Some(Step::Reopen(attempt)) => format!("reopen after attempt {attempt}"),
        Some(Step::CheckOpen(_)) => "check the opening".to_owned(),
        Some(Step::CheckBackup(_)) => "check the new backup".to_owned(),
        Some(Step::CheckRetire(_)) => "check the retirement".to_owned(),
        Some(Step::Store(step)) => format!("store the state of version {}", step.version),
        Some(Step::Load(_)) => "load the stored state".to_owned(),
        None => "no step".to_owned(),
    })
}
